//! Remembers which workers have changed lately, so that a poll for the ring gets only those.
//!
//! Every mount and every worker polls. Whole rings would make each change cost the product of their
//! number and the number of workers.

use super::State;
use efc_common::id::{RingEpoch, WorkerId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};

const CHANGES_MAX: usize = 256;

/// The latest changes to the ring.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RingLog {
    /// The log has every change after this epoch. `None` until the first change.
    complete_after: Option<RingEpoch>,
    changes: VecDeque<(RingEpoch, WorkerId)>,
}

impl RingLog {
    /// Records that `epoch` differs from the one before it in the worker `id`.
    pub(super) fn push(&mut self, epoch: RingEpoch, id: &WorkerId) {
        self.complete_after.get_or_insert(RingEpoch(epoch.0 - 1));
        self.changes.push_back((epoch, id.clone()));
        if self.changes.len() > CHANGES_MAX {
            self.complete_after = self.changes.pop_front().map(|(epoch, _)| epoch);
        }
    }
}

impl State {
    /// Returns the workers that have joined, left or changed since `known`, if that is recent.
    pub(crate) fn ring_changes(&self, known: RingEpoch) -> Option<BTreeSet<&WorkerId>> {
        let log = &self.ring_log;
        let since = log.changes.iter().rev().take_while(|(epoch, _)| *epoch > known);
        (known >= log.complete_after.unwrap_or(self.epoch)).then(|| since.map(|(_, id)| id).collect())
    }
}
