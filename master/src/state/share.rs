//! Shares, which divide the pool between groups of datasets (decision 0042).
//!
//! The masters only keep the definitions. Each worker applies them to its own tiers.

use super::command::RefusalKind;
use super::{CommandOutcome, State};
use serde::{Deserialize, Serialize};

/// A worker looks at every share for each eviction.
const SHARES_MAX: usize = 256;

/// A part of the pool. See [`efc_proto::control::Share`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Share {
    pub(crate) name: String,
    pub(crate) datasets: Vec<String>,
    pub(crate) reserve_bytes: u64,
    pub(crate) limit_bytes: u64,
    pub(crate) weight: u32,
}

impl State {
    /// Returns the shares in order of their names.
    pub(crate) fn shares(&self) -> impl Iterator<Item = &Share> {
        self.shares.values()
    }

    pub(super) fn set_share(&mut self, share: &Share) -> CommandOutcome {
        for dataset in &share.datasets {
            if !self.datasets.contains_key(dataset) {
                let text = format!("dataset `{dataset}` does not exist; name the share's datasets with --dataset");
                return CommandOutcome::refused(RefusalKind::NotFound, text);
            }
            if let Some(other) = self.shares().find(|s| s.name != share.name && s.datasets.contains(dataset)) {
                let text = format!("dataset `{dataset}` already belongs to the share `{}`", other.name);
                return CommandOutcome::refused(RefusalKind::AlreadyExists, text);
            }
        }
        if self.shares.len() >= SHARES_MAX && !self.shares.contains_key(&share.name) {
            let text = format!("the cluster has {SHARES_MAX} shares already");
            return CommandOutcome::refused(RefusalKind::Exhausted, text);
        }
        self.shares.insert(share.name.clone(), share.clone());
        self.share_changes += 1;
        CommandOutcome::Done
    }

    pub(super) fn delete_share(&mut self, name: &str) -> CommandOutcome {
        if self.shares.remove(name).is_none() {
            return CommandOutcome::refused(RefusalKind::NotFound, format!("share `{name}` does not exist"));
        }
        self.share_changes += 1;
        CommandOutcome::Done
    }

    /// Takes a deleted dataset out of its share.
    pub(super) fn leave_share(&mut self, dataset: &str) {
        for share in self.shares.values_mut() {
            share.datasets.retain(|name| name != dataset);
        }
    }
}
