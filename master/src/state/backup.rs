//! What a backup holds, and how the state recovers after some of its history is lost.
//!
//! A backup holds what nobody can tell new masters again: datasets, snapshots, shares, pins,
//! volumes, revocations and spent join tokens. Workers and sessions register by themselves. The
//! datasets' encryption secrets are left out, because they protect only caches, and deleting a
//! dataset must destroy its secret.
//!
//! Running mounts and workers may know ids that were handed out after the backup, or that never
//! reached the survivor of a rebuild. Both kinds of recovery therefore leave a gap in the counters.

use super::command::RefusalKind;
use super::{CommandOutcome, Dataset, PinRecord, Share, SnapshotRecord, SpentToken, State, VolumeRecord};
use efc_common::policy::PinMark;
use efc_common::{Error, Kind, Result};
use serde::{Deserialize, Serialize};

/// The gap in a counter of ids.
const ID_GAP: u64 = 1_000_000;
/// The gap in the leader epoch. It is smaller, because a grant number has only 24 bits for it.
const LEADER_EPOCH_GAP: u64 = 10_000;
/// Larger ids in a backup are refused, so that no counter can overflow.
const ID_MAX: u64 = 1 << 52;
/// A part ends after the item that reaches this size. Each part becomes one Raft entry.
const PART_BYTES: usize = 128 << 10;

/// One record of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Item {
    Dataset(Dataset),
    Volume(VolumeRecord),
    Revocation { role: String, name: String, at_us: u64 },
    SpentToken(SpentToken),
    Share(Share),
    Snapshot(SnapshotRecord),
    Pin(PinRecord),
}

/// How far a restore has come.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// Identifies the backup. Empty if none was ever restored.
    pub(crate) backup: String,
    /// Identifies one run of `efc restore`, which may send a part twice.
    pub(crate) attempt: u64,
    pub(crate) is_finished: bool,
}

/// Encodes items as one or more JSON arrays.
pub(crate) fn to_parts(items: &[Item]) -> Result<Vec<String>> {
    let mut parts = Vec::new();
    let mut texts = Vec::new();
    let mut bytes = 0;
    for item in items {
        if bytes >= PART_BYTES {
            parts.push(format!("[{}]", texts.join(",")));
            texts = Vec::new();
            bytes = 0;
        }
        let text =
            serde_json::to_string(item).map_err(|e| Error::new(Kind::Io, "cannot encode a backup").caused_by(e))?;
        bytes += text.len();
        texts.push(text);
    }
    parts.push(format!("[{}]", texts.join(",")));
    Ok(parts)
}

/// Decodes one result of [`to_parts`].
pub(crate) fn from_part(part: &str) -> Result<Vec<Item>> {
    let unreadable = || Error::new(Kind::Invalid, "the masters cannot read this backup; upgrade them to its version");
    let items: Vec<Item> = serde_json::from_str(part).map_err(|e| unreadable().caused_by(e))?;
    let is_valid = |item: &Item| match item {
        Item::Dataset(Dataset { id, .. }) | Item::Volume(VolumeRecord { id, .. }) => (1..ID_MAX).contains(id),
        Item::Revocation { at_us, .. } => *at_us < u64::MAX / 2,
        Item::SpentToken(token) => token.expires < u64::MAX / 2,
        Item::Pin(pin) => (1..PinMark::DATASET_TAGS).contains(&pin.tag),
        Item::Share(_) | Item::Snapshot(_) => true,
    };
    if items.iter().all(is_valid) { Ok(items) } else { Err(unreadable()) }
}

impl State {
    /// Returns the content of a backup.
    pub(crate) fn backup(&self) -> Vec<Item> {
        // A revocation is never dated before an earlier one, so they must be restored in order.
        let mut revocations: Vec<_> = self.certificates.revocations().collect();
        revocations.sort_by_key(|(_, _, at_us)| *at_us);
        let revocation =
            |(role, name, at_us): (&str, &str, u64)| Item::Revocation { role: role.into(), name: name.into(), at_us };
        (revocations.into_iter().map(revocation))
            .chain(self.certificates.spent.iter().cloned().map(Item::SpentToken))
            .chain(self.datasets.values().cloned().map(Item::Dataset))
            .chain(self.snapshots.values().flatten().cloned().map(Item::Snapshot))
            .chain(self.shares().cloned().map(Item::Share))
            .chain(self.path_pins().cloned().map(Item::Pin))
            .chain(self.volumes.values().map(|volume| Item::Volume(volume.without_reports())))
            .collect()
    }

    pub(super) fn restore(&mut self, progress: &Progress, items: &[Item]) -> CommandOutcome {
        let last = &self.last_restore;
        let is_same = !last.backup.is_empty() && last.backup == progress.backup;
        if is_same && last.is_finished && last.attempt == progress.attempt {
            return CommandOutcome::Done;
        }
        let datasets = self.datasets.len();
        let volumes = self.volumes.len();
        let goes_on = is_same && !last.is_finished;
        if datasets + volumes > 0 && !goes_on {
            let text = format!(
                "cluster {} has {datasets} datasets and {volumes} volumes of its own; restore into new masters, or \
                 delete these first",
                self.cluster
            );
            return CommandOutcome::refused(RefusalKind::AlreadyExists, text);
        }
        for item in items {
            self.restore_item(item);
        }
        self.last_restore = progress.clone();
        // These changes also make mounts and workers fetch the revocations and the lists again.
        self.epoch.0 += 1;
        self.last_dataset += ID_GAP;
        self.volume_changes += ID_GAP;
        CommandOutcome::Done
    }

    /// Adds an item unless it is there already.
    fn restore_item(&mut self, item: &Item) {
        match item {
            Item::Dataset(dataset) => {
                self.last_dataset = self.last_dataset.max(dataset.id);
                self.datasets.entry(dataset.name.clone()).or_insert_with(|| dataset.clone());
            }
            Item::Volume(volume) => {
                self.volume_changes = self.volume_changes.max(volume.id);
                self.volumes.entry(volume.id).or_insert_with(|| volume.clone());
            }
            Item::Share(share) => _ = self.shares.insert(share.name.clone(), share.clone()),
            Item::Pin(pin) => {
                self.last_pin = self.last_pin.max(pin.tag);
                self.pins.insert(pin.tag, pin.clone());
            }
            Item::Snapshot(snapshot) => _ = self.create_snapshot(snapshot),
            Item::Revocation { role, name, at_us } => self.certificates.restore(role, name, *at_us),
            Item::SpentToken(token) if self.certificates.is_spent(&token.serial) => {}
            Item::SpentToken(token) => self.certificates.spent.push(token.clone()),
        }
    }

    pub(super) fn skip_lost_numbers(&mut self) -> CommandOutcome {
        let State { epoch, last_incarnation, last_dataset, last_session, volume_changes, .. } = self;
        for counter in [&mut epoch.0, last_incarnation, last_dataset, last_session, volume_changes] {
            *counter += ID_GAP;
        }
        self.leader_epoch += LEADER_EPOCH_GAP;
        self.ring_log = Default::default();
        CommandOutcome::Done
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Command;
    use efc_trust::at_rest::Secret;

    fn create(state: &mut State, name: &str) -> u64 {
        let name = name.to_string();
        let consistency = "x".repeat(1000);
        let dataset = Dataset {
            name,
            id: 0,
            mounts: Vec::new(),
            consistency,
            cache_ttl_seconds: 0,
            cache_pin: false,
            created_ms: 1,
            revision: 0,
        };
        match state.apply(&Command::CreateDataset(dataset)) {
            CommandOutcome::Dataset(made) => made.id,
            other => panic!("{other:?}"),
        }
    }

    /// Returns whether the part was accepted.
    fn send(state: &mut State, parts: &[String], index: usize, backup: &str, attempt: u64) -> bool {
        let progress = Progress { backup: backup.into(), attempt, is_finished: index + 1 == parts.len() };
        let items = from_part(&parts[index]).expect("a part");
        state.apply(&Command::Restore { progress, items }) == CommandOutcome::Done
    }

    #[test]
    fn an_interrupted_restore_goes_on_and_no_other_is_accepted() {
        let mut old = State::default();
        (0..300).for_each(|i| _ = create(&mut old, &format!("d{i}")));
        old.revoke(&["worker".into()], "z", 10);
        old.revoke(&["worker".into()], "a", 20);
        old.apply(&Command::MakeSecrets(vec![(1, Secret::random())]));
        let parts = to_parts(&old.backup()).expect("parts");
        assert_eq!(parts.len(), 3);
        let later = create(&mut old.clone(), "later");
        let mut new = State::default();

        assert!(send(&mut new, &parts, 0, "b", 1));
        let before = new.clone();
        assert!(!send(&mut new, &parts, 1, "other", 2) && new == before);
        assert!([0, 1, 1, 2, 2].into_iter().all(|index| send(&mut new, &parts, index, "b", 3)));
        assert_eq!(new.backup(), old.backup());
        assert!(new.secrets().is_empty());
        assert!(!send(&mut new, &parts, 0, "b", 4), "a finished restore is not repeated");
        assert!(create(&mut new, "next") > later, "a mount may still use the id of a lost dataset");
    }
}
