//! Lets a user make room while the server refuses one of that user's files.
//!
//! With `writeback`, removals and truncations wait for the large files that were closed before
//! them. Otherwise a program could delete its old checkpoint while the new one is not stored. On a
//! full server, that order would block for ever:
//!
//! 1. The server refuses the new checkpoint for lack of space.
//! 2. The user removes old files to make room.
//! 3. The removals wait for the checkpoint.
//!
//! Removals and truncations may therefore overtake a refused file once a program has received its
//! error. No other change may, because it could mark the missing data as complete.

use super::LogCore;
use super::op::{Effect, Operation};
use super::queue::{Key, Step};
use super::state::LogState;
use bytes::Bytes;
use efc_backend::tree::Change;
use efc_common::order::Class;
use efc_common::{Error, Result};
use std::sync::Arc;

impl LogState {
    /// Records that a program has got an error for the nodes `ids`.
    fn note_reported(&mut self, ids: &[u64]) {
        for step in self.queue.steps.values_mut() {
            step.is_reported |= ids.contains(&step.id);
        }
    }

    /// Returns whether the node `id` has operations, and a program has got an error for them all.
    pub(super) fn is_reported(&self, id: u64) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.steps > 0 && node.batch.is_empty())
            && self.queue.steps.values().all(|step| step.id != id || step.is_reported)
    }

    /// Returns whether a marker or a removal waits for the node `id`. Without the node, it would go
    /// ahead as if the data had arrived.
    pub(super) fn is_relied_on(&self, id: u64) -> bool {
        self.queue.holds_up(id, |step| {
            let is =
                |class| step.operations.back().is_some_and(|last| step.holds.contains(&Key::class(&last.actor, class)));
            is(Class::Marker) || is(Class::Removal)
        })
    }

    /// Returns whether a truncation to `size` may drop the operations of the node `id`. A marker or
    /// a removal that waits for them would go ahead as if the data had arrived.
    fn may_cut_off(&self, id: u64, size: u64) -> bool {
        let is_undone = |operation: &Operation| match &operation.effect {
            Effect::Write(window) => window.ranges().all(|range| range.start >= size),
            other => matches!(other, Effect::SetAttr(Change { mode: None, uid: None, gid: None, .. })),
        };
        self.is_reported(id) && self.operations(id).all(is_undone) && !self.queue.holds_up(id, |_| true)
    }
}

impl LogCore {
    fn dir_prefix(&self, dir: &Bytes) -> Option<String> {
        let path = self.owner.get()?.dir_path(dir).filter(|path| path.starts_with('/'))?;
        Some(format!("{}/", path.trim_end_matches('/')))
    }

    /// Returns the path of a step's directory, which ends in a slash.
    fn dir_of(&self, state: &LogState, step: &Step) -> Option<String> {
        if let Some((at, _)) = step.operations.front().and_then(|first| first.names().pop()) {
            return self.dir_prefix(&at.dir);
        }
        let path = self.owner.get()?.path(state.nodes.get(&step.id)?.inode)?;
        path.rsplit_once('/').map(|(dir, _)| format!("{dir}/"))
    }

    /// Records that `write`, `close` or `fsync` of the file at `locator` fails.
    pub(super) fn reported(&self, locator: &Bytes) {
        let mut state = self.state.lock();
        let id = state.id_of(locator);
        state.note_reported(id.as_slice());
    }

    /// Waits for the steps that may be in or below `dir`, for its `fsync`. An error counts as
    /// reported only for the files in `dir`, because those further down may be another program's.
    pub(super) async fn sync_below(self: &Arc<Self>, dir: &Bytes) -> Result<()> {
        let top = self.dir_prefix(dir);
        let mut inside = Vec::new();
        let select = |state: &mut LogState| {
            let mut needs = Vec::from_iter(state.id_of(dir).map(Key::node));
            for step in state.queue.steps.values() {
                match self.dir_of(state, step).zip(top.as_deref()) {
                    Some((at, top)) if !at.starts_with(top) => continue,
                    Some((at, top)) if at == top => inside.push(step.id),
                    _ => {}
                }
                needs.push(Key::node(step.id));
            }
            needs
        };
        let outcome = self.wait(select).await;
        outcome.inspect_err(|_| self.state.lock().note_reported(&inside))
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
