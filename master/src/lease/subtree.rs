//! Subtree leases, which let one session (mount) rename everything under a prefix. No other session
//! may hold a lease there in the meantime.
//!
//! The number of subtree leases is small and bounded, so the engine keeps them in a list in order
//! of arrival. Among overlapping requests of different sessions, only the first is *active*.
//!
//! An active request *recalls* other sessions' leases under its prefix, which asks the holders to
//! release them. It also *bars* (blocks) other sessions' later requests there. The active request
//! keeps a set of the directories that are still in use. A release then only has to update that
//! set, instead of scanning the subtree again.

use super::engine::{Engine, EventContext};
use super::table::{Hold, Waiter};
use efc_common::id::SessionId;
use efc_common::lease::{DirKey, Scope};
use std::collections::BTreeSet;

#[derive(Debug)]
pub(super) enum SubtreeState {
    /// Queued behind an overlapping subtree.
    Waiting,
    /// Will be granted once other sessions have released these directories.
    Active(BTreeSet<DirKey>),
    Held(Hold),
}

/// A requested or granted subtree lease.
#[derive(Debug)]
pub(super) struct Subtree {
    pub(super) session: SessionId,
    pub(super) prefix: DirKey,
    pub(super) state: SubtreeState,
    /// The request, or `None` once it has been granted.
    pub(super) waiter: Option<Waiter>,
}

impl Subtree {
    pub(super) fn held(&self) -> Option<&Hold> {
        match &self.state {
            SubtreeState::Held(hold) => Some(hold),
            SubtreeState::Waiting | SubtreeState::Active(_) => None,
        }
    }

    fn overlaps(&self, other: &DirKey) -> bool {
        self.prefix.is_in(other) || other.is_in(&self.prefix)
    }

    fn is_ready(&self, barred: &[DirKey]) -> bool {
        matches!(&self.state, SubtreeState::Active(blockers) if blockers.is_empty())
            && !barred.iter().any(|prefix| self.overlaps(prefix))
    }

    fn arrival(&self) -> u64 {
        self.waiter.as_ref().map_or(0, |w| w.arrival)
    }
}

impl Engine {
    pub(super) fn queue_subtree(&mut self, t: &mut EventContext<'_>, prefix: DirKey, waiter: Waiter) {
        let session = waiter.session;
        self.subtrees.push(Subtree { session, prefix, state: SubtreeState::Waiting, waiter: Some(waiter) });
        self.advance_subtrees(t);
    }

    pub(super) fn is_in_barred_prefix(&self, key: &DirKey) -> bool {
        self.barred.iter().any(|prefix| key.is_in(prefix))
    }

    /// Returns whether a request for `key` is blocked by a barred prefix, by another session's
    /// subtree lease, or by an active subtree request that arrived earlier.
    pub(super) fn is_barred(&self, key: &DirKey, session: SessionId, arrival: u64) -> bool {
        if self.is_in_barred_prefix(key) {
            return true;
        }
        self.subtrees.iter().filter(|s| s.session != session && key.is_in(&s.prefix)).any(|s| match s.state {
            SubtreeState::Held(_) => true,
            SubtreeState::Active(_) => s.arrival() < arrival,
            SubtreeState::Waiting => false,
        })
    }

    /// Recalls the subtree leases that keep `session` out of the directory `key`.
    pub(super) fn recall_bars(&mut self, t: &mut EventContext<'_>, key: &DirKey, session: SessionId) {
        let bars = self.subtrees.iter().filter(|s| s.held().is_some() && s.session != session && key.is_in(&s.prefix));
        let bars: Vec<_> = bars.map(|s| (s.session, Scope::Subtree(s.prefix.clone()))).collect();
        for (holder, scope) in &bars {
            self.recall(t, *holder, scope, false);
        }
    }

    pub(super) fn is_wanted_by_subtree(&self, session: SessionId, scope: &Scope) -> bool {
        let wants = |s: &Subtree| matches!(s.state, SubtreeState::Active(_)) && s.session != session;
        !matches!(scope, Scope::Subtree(_)) && self.subtrees.iter().any(|s| wants(s) && scope.dir().is_in(&s.prefix))
    }

    /// Activates the subtree requests that are next, and grants those that nothing blocks.
    pub(super) fn advance_subtrees(&mut self, t: &mut EventContext<'_>) {
        if !self.serves() {
            return;
        }
        self.activate_waiting(t);
        while let Some(ready) = self.subtrees.iter().position(|s| s.is_ready(&self.barred)) {
            self.grant_subtree(t, ready);
            // Later requests may need the new lease to be recalled.
            self.activate_waiting(t);
        }
    }

    /// Activates each waiting request that no other subtree blocks. For the rest, recalls the
    /// blocking subtree leases.
    fn activate_waiting(&mut self, t: &mut EventContext<'_>) {
        for i in 0..self.subtrees.len() {
            let session = self.subtrees[i].session;
            let prefix = self.subtrees[i].prefix.clone();
            if !matches!(self.subtrees[i].state, SubtreeState::Waiting) {
                continue;
            }
            let in_the_way = |(j, s): (usize, &Subtree)| {
                s.session != session && s.overlaps(&prefix) && (s.held().is_some() || j < i)
            };
            let before: Vec<_> = self.subtrees.iter().enumerate().filter(|&x| in_the_way(x)).map(|(j, _)| j).collect();
            if before.is_empty() {
                self.activate(t, i);
                continue;
            }
            for j in before {
                let holder = self.subtrees[j].session;
                let scope = Scope::Subtree(self.subtrees[j].prefix.clone());
                self.recall(t, holder, &scope, false);
            }
        }
    }

    fn activate(&mut self, t: &mut EventContext<'_>, i: usize) {
        let session = self.subtrees[i].session;
        let arrival = self.subtrees[i].arrival();
        let prefix = self.subtrees[i].prefix.clone();
        let below = self.dirs.range(prefix.clone()..).take_while(|(k, _)| k.is_in(&prefix));
        let blockers: BTreeSet<DirKey> =
            below.filter(|(_, d)| d.is_used_by_others(session, arrival)).map(|(k, _)| k.clone()).collect();
        let mut holds = Vec::new();
        for key in &blockers {
            let Some(dir) = self.dirs.get(key) else { continue };
            holds.extend(dir.all_holds().filter(|(s, _)| *s != session).map(|(s, file)| match file {
                Some(f) => (s, Scope::File(key.clone(), f.clone())),
                None => (s, Scope::Dir(key.clone())),
            }));
        }
        self.subtrees[i].state = SubtreeState::Active(blockers);
        for (holder, scope) in &holds {
            self.recall(t, *holder, scope, false);
        }
    }

    fn grant_subtree(&mut self, t: &mut EventContext<'_>, i: usize) {
        let Some(waiter) = self.subtrees[i].waiter.clone() else { return };
        if let Some(s) = self.sessions.get_mut(&waiter.session) {
            s.waits.remove(&waiter.want);
        }
        let scope = waiter.want.scope.clone();
        self.grant(t, waiter.session, waiter.request, scope.clone(), scope, waiter.want.mode);
        // Let the requests that queued up under the prefix recall the new lease.
        if let Some(first) = self.subtrees.iter().find(|s| s.held().is_some_and(|h| h.number == self.number)) {
            let prefix = first.prefix.clone();
            self.advance_queued(t, &prefix);
        }
    }

    /// Stores a granted subtree lease. It replaces the session's active request and any subtree
    /// lease that the session already holds on the prefix.
    pub(super) fn hold_subtree(&mut self, session: SessionId, prefix: &DirKey, hold: Hold) {
        let own = |s: &Subtree| s.session == session && s.prefix == *prefix;
        self.subtrees.retain(|s| !own(s) || s.held().is_none());
        let waiting = self.subtrees.iter().position(|s| own(s) && matches!(s.state, SubtreeState::Active(_)));
        let held = Subtree { session, prefix: prefix.clone(), state: SubtreeState::Held(hold), waiter: None };
        match waiting {
            Some(i) => self.subtrees[i] = held,
            None => self.subtrees.push(held),
        }
    }

    /// Updates the active subtree requests after the holders or waiters of the directory `key` have
    /// changed.
    pub(super) fn note_subtrees(&mut self, t: &mut EventContext<'_>, key: &DirKey) {
        let mut ready = false;
        for s in &mut self.subtrees {
            let session = s.session;
            let arrival = s.arrival();
            if let SubtreeState::Active(blockers) = &mut s.state
                && blockers.contains(key)
                && !self.dirs.get(key).is_some_and(|d| d.is_used_by_others(session, arrival))
            {
                blockers.remove(key);
                ready |= blockers.is_empty();
            }
        }
        if ready {
            self.advance_subtrees(t);
        }
    }

    /// Advances the requests that were blocked by a subtree. Call this after the subtree has been
    /// released or cancelled.
    pub(super) fn advance_below(&mut self, t: &mut EventContext<'_>, prefix: &DirKey) {
        self.advance_subtrees(t);
        self.advance_queued(t, prefix);
    }

    fn advance_queued(&mut self, t: &mut EventContext<'_>, prefix: &DirKey) {
        let below = self.queued.range(prefix.clone()..).take_while(|k| k.is_in(prefix));
        for key in below.cloned().collect::<Vec<_>>() {
            self.advance_all(t, &key);
        }
    }
}
