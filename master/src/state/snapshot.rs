//! The names of the datasets' snapshots (decision 0043). Their indexes are in a store.

use super::command::RefusalKind;
use super::{CommandOutcome, State};
use serde::{Deserialize, Serialize};

/// The limit for the records of all snapshots, which keeps the state small.
const BYTES_MAX: usize = 32 << 20;

/// See [`efc_proto::control::Snapshot`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotRecord {
    pub(crate) dataset: String,
    pub(crate) name: String,
    pub(crate) digest: String,
    pub(crate) created_ms: u64,
    pub(crate) files: u64,
    pub(crate) bytes: u64,
    pub(crate) index_json: String,
    pub(crate) manifest_json: String,
}

impl State {
    /// Returns the snapshots of a dataset, in the order of their creation.
    pub(crate) fn snapshots_of(&self, dataset: &str) -> &[SnapshotRecord] {
        self.snapshots.get(dataset).map_or(&[], Vec::as_slice)
    }

    pub(super) fn create_snapshot(&mut self, new: &SnapshotRecord) -> CommandOutcome {
        let SnapshotRecord { dataset, name, .. } = new;
        let bytes = self.snapshots.values().flatten().map(|s| 256 + s.index_json.len() + s.manifest_json.len());
        let (why, text) = match self.snapshots_of(dataset).iter().find(|old| old.name == *name) {
            Some(old) if old == new => return CommandOutcome::Done,
            Some(_) => (RefusalKind::AlreadyExists, format!("dataset `{dataset}` has a snapshot `{name}` already")),
            None if !self.datasets.contains_key(dataset) => {
                (RefusalKind::NotFound, format!("dataset `{dataset}` does not exist"))
            }
            None if bytes.sum::<usize>() >= BYTES_MAX => {
                (RefusalKind::Exhausted, "the cluster has too many snapshots; delete some".into())
            }
            None => {
                self.snapshots.entry(dataset.clone()).or_default().push(new.clone());
                return CommandOutcome::Done;
            }
        };
        CommandOutcome::refused(why, text)
    }

    pub(super) fn delete_snapshot(&mut self, dataset: &str, name: &str) -> CommandOutcome {
        let mounted = efc_common::snapshot::join(dataset, name);
        if let Some(session) = self.sessions.values().find(|session| session.dataset == mounted) {
            let text = format!("{mounted} is mounted by {}; unmount it first", session.client);
            return CommandOutcome::refused(RefusalKind::Busy, text);
        }
        match self.snapshots.get_mut(dataset).and_then(|all| all.extract_if(.., |s| s.name == name).next()) {
            Some(_) => {
                self.remove_pins_if(|pin| pin.target.dataset == dataset && pin.target.snapshot == name);
                CommandOutcome::Done
            }
            None => CommandOutcome::refused(RefusalKind::NotFound, format!("there is no snapshot {mounted}")),
        }
    }
}
