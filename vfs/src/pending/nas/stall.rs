//! Decides which changes may pass a step that is *stalled*: the server refuses it, or it waits for
//! such a step.
//!
//! The order of `writeback` would otherwise stop all work of a user, even the removal that makes
//! room. Two things must still hold. Nothing may announce the missing data. And a program that
//! believes its new checkpoint to be saved must not destroy the old one, wherever that is.

use super::LogCore;
use super::op::{Effect, Operation};
use super::queue::{Key, Step};
use super::state::LogState;
use bytes::Bytes;
use efc_backend::tree::Change;
use efc_common::{Error, Result};
use std::sync::Arc;

/// The harm that a change could do by passing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Act {
    /// A removal or a truncation.
    Destroy,
    /// A marker, a link or a rename, which may also replace a file.
    Publish,
    /// It may vouch for the files beside and below it, as a new file does if it stays empty.
    Vouch,
    /// Anything else.
    Edit,
}

/// What matters about a change that wants to pass.
#[derive(Debug)]
pub(super) struct Passer {
    pub(super) act: Act,
    /// The number of its first operation.
    pub(super) number: u64,
    /// The paths of its directories, which end in a slash. There are none if one is unknown.
    pub(super) dirs: Vec<String>,
}

impl Passer {
    /// Returns whether `other` may be beside or below this change, which could then announce it.
    fn is_over(&self, other: &Passer) -> bool {
        self.dirs.is_empty()
            || other.dirs.is_empty()
            || self.dirs.iter().any(|dir| other.dirs.iter().any(|theirs| theirs.starts_with(dir.as_str())))
    }

    pub(super) fn may_pass(&self, stalled: &Step) -> bool {
        let is_aware = stalled.reported_at.is_some_and(|at| at < self.number);
        let is_elsewhere = !self.is_over(&stalled.passer);
        match self.act {
            // A marker must go before the data below it is replaced.
            _ if stalled.passer.act == Act::Destroy => is_elsewhere && !stalled.passer.is_over(self),
            Act::Destroy => is_aware,
            Act::Publish => is_aware && is_elsewhere,
            Act::Vouch => is_elsewhere,
            Act::Edit => is_aware || is_elsewhere,
        }
    }
}

/// A call that waits for the server, with the locators of what it concerns.
pub(super) enum Direct {
    InDirs(Act, Vec<Bytes>),
    OnNode(Act, Bytes),
}

impl LogState {
    /// Records that a program has got an error for the steps that `wanted` selects.
    fn note_reported(&mut self, wanted: impl Fn(&Step) -> bool) {
        for step in self.queue.steps.values_mut().filter(|step| wanted(step)) {
            step.reported_at.get_or_insert(self.last_number);
        }
    }

    /// Returns whether the node `id` has operations, and a program has got an error for them all.
    pub(super) fn is_reported(&self, id: u64) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.steps > 0 && node.batch.is_empty())
            && self.queue.steps.values().all(|step| step.id != id || step.reported_at.is_some())
    }

    /// Returns whether a truncation to `size` may drop the operations of the node `id`. A marker or
    /// a removal that waits for them would go ahead as if the data had arrived.
    fn may_cut_off(&self, id: u64, size: u64) -> bool {
        let is_undone = |operation: &Operation| match &operation.effect {
            Effect::Write(window) => window.ranges().all(|range| range.start >= size),
            other => matches!(other, Effect::SetAttr(Change { mode: None, uid: None, gid: None, .. })),
        };
        self.is_reported(id) && self.operations(id).all(is_undone) && !self.queue.holds_up_others(id)
    }
}

impl LogCore {
    fn dir_prefix(&self, dir: &Bytes) -> Option<String> {
        let path = self.owner.get()?.dir_path(dir).filter(|path| path.starts_with('/'))?;
        Some(format!("{}/", path.trim_end_matches('/')))
    }

    fn parent_prefix(&self, inode: u64) -> Option<String> {
        let path = self.owner.get()?.path(inode)?;
        path.rsplit_once('/').map(|(dir, _)| format!("{dir}/"))
    }

    /// Updates the directories of the steps. They matter only while the server refuses one.
    pub(super) fn locate_steps(&self, state: &mut LogState) {
        if state.queue.refused == 0 {
            return;
        }
        for step in state.queue.steps.values_mut() {
            let dir = match step.operations.front().and_then(|first| first.names().pop()) {
                Some((at, _)) => self.dir_prefix(&at.dir),
                None => state.nodes.get(&step.id).and_then(|node| self.parent_prefix(node.inode)),
            };
            if let Some(dir) = dir {
                step.passer.dirs = vec![dir];
            }
        }
    }

    /// Returns whether a call must wait for a step before `end` that holds one of the keys `needs`.
    ///
    /// # Errors
    /// Returns the error of a failed step that stands in the way.
    pub(super) fn is_held(&self, end: u64, needs: &[Key], call: Option<&Direct>) -> Result<bool> {
        let state = self.state.lock();
        let passer = call.filter(|_| state.queue.refused > 0).map(|call| {
            let (act, dirs) = match call {
                Direct::InDirs(act, dirs) => {
                    (*act, dirs.iter().map(|dir| self.dir_prefix(dir)).collect::<Option<Vec<_>>>())
                }
                Direct::OnNode(act, locator) => {
                    let node = state.id_of(locator).and_then(|id| state.nodes.get(&id));
                    (*act, node.and_then(|node| self.parent_prefix(node.inode)).map(|dir| vec![dir]))
                }
            };
            Passer { act, number: u64::MAX, dirs: dirs.unwrap_or_default() }
        });
        state.queue.is_held(end, needs, passer.as_ref())
    }

    /// Records that `write`, `close` or `fsync` of the file at `locator` fails.
    pub(super) fn reported(&self, locator: &Bytes) {
        let mut state = self.state.lock();
        let id = state.id_of(locator);
        state.note_reported(|step| Some(step.id) == id);
    }

    /// Records that `fsync` of `dir` fails. The files further down may be another program's.
    pub(super) fn reported_in(&self, dir: &Bytes) {
        let Some(dir) = self.dir_prefix(dir) else { return };
        self.state.lock().note_reported(|step| step.passer.dirs.contains(&dir));
    }

    /// Gives up the refused writes that a truncation to `size` makes needless.
    ///
    /// # Errors
    /// Returns `refusal` if the truncation must wait for them after all.
    pub(super) async fn cut_off(self: &Arc<Self>, locator: &Bytes, size: u64, refusal: Error) -> Result<()> {
        let abandoned = {
            let mut state = self.state.lock();
            let id = state.id_of(locator).filter(|id| !state.queue.is_sending(*id) && state.may_cut_off(*id, size));
            let Some(id) = id else { return Err(refusal) };
            let abandoned = self.abandon(&mut state, id);
            self.start_steps(&mut state);
            abandoned
        };
        self.progress.send_replace(());
        self.set_aside(abandoned, refusal).await;
        Ok(())
    }
}
