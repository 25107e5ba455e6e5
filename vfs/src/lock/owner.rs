//! The locks of one owner on one file, and their forms for the masters and for the journal.

use super::Descriptor;
use bytes::Bytes;
use efc_common::lock::{LOCKS_MAX, Lock, LockFile, LockOwner, LockRequest, LockSet, LockState, SPANS_MAX, Verdict};
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result};
use efc_proto::lock::{state_in, state_out};
use efc_proto::{convert, state};
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// How many ranges a grant can add to those of its owner, by changing the middle of one.
pub(super) const RANGES_PER_GRANT: usize = 2;
/// A state with no more ranges than this is always whole.
const WHOLE_MAX: usize = 16;

/// Identifies one lock owner on one file.
pub(crate) type Key = (LockFile, LockOwner);

pub(super) struct PendingLock {
    pub(super) request: LockRequest,
    pub(super) reply: oneshot::Sender<Verdict>,
    /// How many of the states that were sent have listed this request.
    pub(super) times_sent: u32,
}

/// The locks and pending requests of one owner on one file.
#[derive(Default)]
pub(super) struct OwnerLocks {
    pub(super) pid: u32,
    /// The locks end when the process closes this descriptor. It is polled through `/proc`, because
    /// the kernel does not report the close.
    pub(super) watched: Option<Descriptor>,
    pub(super) version: u64,
    /// The highest version that the masters have acknowledged.
    pub(super) acked: u64,
    pub(super) sent_at: Option<Instant>,
    pub(super) held: LockSet,
    /// Where `held` may differ from what the masters have, each with the last version without that
    /// change. `None` until they have acknowledged a whole state.
    changed: Option<Vec<(u64, Lock)>>,
    /// The last version that was made before the masters came to need a whole state.
    whole_after: u64,
    pub(super) wants: BTreeMap<u64, PendingLock>,
    /// The handles that the owner has locked through. Closing the last one releases its locks.
    pub(super) handles: BTreeSet<u64>,
    /// Tasks that wait for a version to be acknowledged. Dropping a sender wakes its task.
    pub(super) listeners: Vec<(u64, oneshot::Sender<()>)>,
    /// The file and its user at a NAS that may have locks of this owner.
    pub(super) at_server: Option<(Bytes, Actor)>,
}

impl OwnerLocks {
    /// Returns the locks within `spans`, or all of them.
    fn state(&self, key: &Key, spans: Option<LockSet>) -> LockState {
        let all = self.held.locks();
        let spans = spans.filter(|_| all.len() > WHOLE_MAX).map(|spans| spans.locks().to_vec());
        let held = spans.as_ref().map(|spans| self.held.within(spans)).filter(|held| held.len() < all.len());
        LockState {
            file: key.0.clone(),
            owner: key.1,
            pid: self.pid,
            version: self.version,
            spans: spans.filter(|_| held.is_some()),
            held: held.unwrap_or_else(|| all.to_vec()),
            wants: self.wants.values().map(|p| p.request).collect(),
        }
    }

    /// Returns the state, and records that it is being sent.
    pub(super) fn report(&mut self, key: &Key) -> LockState {
        self.sent_at = Some(Instant::now());
        for want in self.wants.values_mut() {
            want.times_sent = want.times_sent.saturating_add(1);
        }
        self.state(key, self.changed.as_ref().map(|changed| changed.iter().map(|(_, span)| *span).collect()))
    }

    /// Records that `held` has changed within `span`.
    pub(super) fn note_change(&mut self, span: Lock) {
        match &mut self.changed {
            Some(changed) if changed.len() < SPANS_MAX => {
                changed.push((self.version, Lock::span(span.start, span.end)))
            }
            _ => self.report_whole(),
        }
    }

    /// Makes the states whole, until the masters have acknowledged a new one.
    pub(super) fn report_whole(&mut self) {
        self.changed = None;
        self.whole_after = self.version;
    }

    /// Records that the masters have the state with this `version`.
    pub(super) fn acknowledge(&mut self, version: u64, takes_spans: bool) {
        self.acked = self.acked.max(version);
        let acked = self.acked;
        self.listeners.retain(|(at, tx)| *at > acked && !tx.is_closed());
        match &mut self.changed {
            Some(changed) => changed.retain(|(before, _)| *before >= version),
            None if takes_spans && version > self.whole_after => self.changed = Some(Vec::new()),
            None => {}
        }
    }

    /// Returns whether the masters would accept the state with `more` ranges, even if they grant
    /// every request. They close a stream that carries a larger one.
    pub(super) fn has_room_for(&self, more: usize) -> bool {
        self.held.locks().len() + self.wants.len() * RANGES_PER_GRANT + more <= LOCKS_MAX
    }

    pub(super) fn may_unlock(&self, start: u64, end: u64) -> bool {
        !self.held.would_split(start, end) || self.has_room_for(1)
    }

    /// Returns the journal record for the locks within `spans`.
    pub(super) fn wire(&self, key: &Key, spans: &[Lock]) -> state::Locks {
        let state = LockState { wants: Vec::new(), ..self.state(key, Some(spans.iter().copied().collect())) };
        let Descriptor { number, inode } = self.watched.unwrap_or_default();
        let handles = self.handles.iter().copied().collect();
        let (locator, actor) = self.at_server.clone().unwrap_or_default();
        let user = convert::actor_to_wire(&actor);
        state::Locks { state: Some(state_out(&state)), handles, descriptor: number, inode, locator, user }
    }

    pub(super) fn has_closed(&self) -> bool {
        !self.held.is_empty() && self.watched.is_some_and(|descriptor| descriptor.is_closed_in(self.pid))
    }

    pub(super) fn is_idle(&self) -> bool {
        self.held.is_empty() && self.wants.is_empty() && self.acked >= self.version && self.at_server.is_none()
    }
}

/// The locks that the previous mount process held for one owner on one file.
pub struct InheritedLocks {
    pub(super) key: Key,
    pub(super) owner: OwnerLocks,
}

impl InheritedLocks {
    /// Decodes a journal record.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if the record is malformed.
    pub(crate) fn new(locks: &state::Locks) -> Result<InheritedLocks> {
        let bad = || Error::new(Kind::Corrupt, "cannot decode the locks of the previous mount process");
        let state = state_in(locks.state.clone().ok_or_else(bad)?).map_err(|e| bad().caused_by(e))?;
        let held = state.held.into_iter().collect();
        let handles = locks.handles.iter().copied().collect();
        let watched = Some(Descriptor { number: locks.descriptor, inode: locks.inode }).filter(|d| d.inode != 0);
        let actor = convert::actor_from_wire(locks.user.as_ref());
        let at_server = (!locks.locator.is_empty()).then(|| (locks.locator.clone(), actor));
        let owner = OwnerLocks { pid: state.pid, watched, held, handles, at_server, ..OwnerLocks::default() };
        Ok(InheritedLocks { key: (state.file, state.owner), owner })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_common::id::SourceId;

    #[test]
    fn a_state_has_only_the_ranges_that_the_masters_may_lack() {
        let key = (LockFile::any_of(SourceId([0; 16])), LockOwner(1));
        let held = (0..100).map(|n| Lock::span(2 * n, 2 * n)).collect();
        let mut owner = OwnerLocks { version: 1, held, ..Default::default() };
        owner.acknowledge(1, false);
        assert_eq!(owner.report(&key).held.len(), 100);
        owner.acknowledge(1, true);
        owner.note_change(Lock::span(4, 4));
        // This may acknowledge a copy that was sent before the change.
        owner.acknowledge(1, true);
        assert_eq!(owner.report(&key).held, [Lock::span(4, 4)]);
        owner.version = 2;
        owner.acknowledge(2, true);
        assert_eq!(owner.report(&key).spans, Some(Vec::new()));
        owner.report_whole();
        owner.acknowledge(2, true);
        assert_eq!(owner.report(&key).spans, None);
    }
}
