//! The part of the lease table that handles session renewal, session loss, leader changes and
//! timers.
//!
//! Leases are valid only while the mount's session with the masters is renewed. The mount counts a
//! renewal from when it *sent* the request. The leader starts counting later, when the request has
//! arrived. The leases therefore expire here before the leader can reassign them.
//!
//! A new leader does not know which leases the mount holds, so the mount *reclaims* them by sending
//! a claim for each. Until the leader has confirmed every claim, all leases keep the expiry time
//! that they had under the old leader.
//!
//! Timers resend requests and release idle leases. They also limit how long an operation may hold
//! on to (*pin*) some leases while it waits for others.

use super::directory::DirLeasesKey;
use super::event::{Effect, InvalidationTarget, RecallId};
use super::table::{LeaseTable, SessionPhase};
use efc_common::id::Incarnation;
use efc_common::lease::{Claim, LeaseRequest, Moment, RequestId, Scope};

/// How many of the least recently used directories to check for one that can be released.
const EVICTION_ATTEMPTS: usize = 8;

impl LeaseTable {
    pub(super) fn session_up(&mut self, incarnation: Incarnation, term: u64, sent: Moment) {
        if self.phase != SessionPhase::None {
            return;
        }
        self.phase = SessionPhase::Up(incarnation);
        // The term can decrease if the masters have lost their state or were replaced.
        self.term = term;
        self.until = sent + self.config.times.validity();
    }

    pub(super) fn renewed(
        &mut self,
        now: Moment,
        incarnation: Incarnation,
        term: u64,
        sent: Moment,
        out: &mut Vec<Effect>,
    ) {
        if self.phase != SessionPhase::Up(incarnation) || term < self.term {
            return;
        }
        let until = sent + self.config.times.validity();
        if term == self.term {
            self.until = self.until.max(until);
            return;
        }
        if now >= self.valid_until() {
            return;
        }
        self.unconfirmed_until = Some(self.valid_until());
        self.term = term;
        self.until = until;
        self.unconfirmed =
            self.dirs.iter().flat_map(|(key, dir_leases)| dir_leases.held(key)).map(|(scope, _)| scope).collect();
        self.claim(now, out);
        self.confirm();
        self.schedule_resends(now);
    }

    /// Reports all unconfirmed leases to the leader.
    fn claim(&mut self, now: Moment, out: &mut Vec<Effect>) {
        self.requests += 1;
        self.claim_next = now + self.config.times.resend_interval;
        let request = RequestId(self.requests);
        let term = self.term;
        let claims: Vec<Claim> = self.unconfirmed.iter().filter_map(|scope| self.claim_of(scope)).collect();
        let mut chunks: Vec<_> = claims.chunks(self.config.claims_max.max(1)).map(<[Claim]>::to_vec).collect();
        if chunks.is_empty() {
            // The leader also needs to know that the mount holds no leases.
            chunks.push(Vec::new());
        }
        let parts = chunks.len();
        for (part, claims) in chunks.into_iter().enumerate() {
            out.push(Effect::Send(LeaseRequest::Reclaim { request, term, claims, part, parts, locks: Vec::new() }));
        }
    }

    /// Builds the claim for a held lease. A lease that is being recalled is still held, so it is
    /// claimed too.
    fn claim_of(&self, scope: &Scope) -> Option<Claim> {
        let dir_leases = self.dirs.get(&DirLeasesKey::of(scope))?;
        let (held, is_unflushed) = dir_leases.lease(scope).and_then(|lease| Some((lease.held?, lease.is_unflushed)))?;
        let exceptions = match scope {
            Scope::Dir(_) => dir_leases.excluded.keys().cloned().collect(),
            Scope::File(..) | Scope::Subtree(_) => Vec::new(),
        };
        Some(Claim { scope: scope.clone(), mode: held.mode, number: held.number, exceptions, is_unflushed })
    }

    /// Stops applying the old leader's expiry time once every lease has been confirmed or released.
    pub(super) fn confirm(&mut self) {
        if self.unconfirmed.is_empty() {
            self.unconfirmed_until = None;
        }
    }

    fn schedule_resends(&mut self, now: Moment) {
        for (_, want) in std::mem::take(&mut self.resends_due) {
            if let Some(q) = self.dirs.get_mut(&DirLeasesKey::of(&want.scope)).and_then(|r| r.pending.get_mut(&want)) {
                q.next = now;
                self.resends_due.insert((now, want));
            }
        }
    }

    pub(super) fn expire(&mut self, now: Moment, out: &mut Vec<Effect>) {
        if matches!(self.phase, SessionPhase::Up(_)) && now >= self.valid_until() {
            self.lose_session(out);
        }
    }

    /// Ends the session and discards all leases.
    ///
    /// Caches are invalidated immediately, so that the kernel stops serving them. Running
    /// operations may cache more data, so a second invalidation follows when they have finished.
    pub(super) fn lose_session(&mut self, out: &mut Vec<Effect>) {
        let SessionPhase::Up(incarnation) = self.phase else { return };
        self.generation += 1;
        self.running_old += std::mem::take(&mut self.running);
        self.dirs.clear();
        self.resends_due.clear();
        self.pins_due.clear();
        self.by_use.clear();
        self.unconfirmed.clear();
        self.leases = 0;
        self.unconfirmed_until = None;
        self.reset_waiters();
        let old = self.running_old > 0;
        for bypassed in self.bypassing.values_mut() {
            self.running_old += usize::from(bypassed.take().is_some());
        }
        self.invalidate_all(incarnation, old, out);
    }

    /// Invalidates the data that the kernel cached under the previous mount process, before the
    /// session is reopened with a new incarnation number.
    pub(super) fn inherited(&mut self, incarnation: Incarnation, out: &mut Vec<Effect>) {
        if self.phase == SessionPhase::None {
            self.invalidate_all(incarnation, false, out);
        }
    }

    fn invalidate_all(&mut self, incarnation: Incarnation, again: bool, out: &mut Vec<Effect>) {
        self.recalls += 1;
        let recall = RecallId(self.recalls);
        out.push(Effect::Invalidate { recall, target: InvalidationTarget::All });
        self.phase = SessionPhase::Ending { incarnation, invalidation: Some(recall), again };
        self.bypass_without_session(out);
    }

    pub(super) fn on_all_invalidated(&mut self, id: RecallId, out: &mut Vec<Effect>) {
        if let SessionPhase::Ending { invalidation: drop, .. } = &mut self.phase
            && *drop == Some(id)
        {
            *drop = None;
            self.advance_cleanup(out);
        }
    }

    /// Continues the cleanup of a lost session once its invalidation and operations have finished.
    pub(super) fn advance_cleanup(&mut self, out: &mut Vec<Effect>) {
        let SessionPhase::Ending { incarnation, invalidation: None, again } = self.phase else { return };
        if self.running_old > 0 {
            return;
        }
        if again {
            return self.invalidate_all(incarnation, false, out);
        }
        self.phase = SessionPhase::None;
        out.push(Effect::SessionLost { incarnation });
    }

    pub(super) fn tick(&mut self, now: Moment, out: &mut Vec<Effect>) {
        while let Some((at, want)) = self.resends_due.first().cloned().filter(|(at, _)| *at <= now) {
            self.resends_due.pop_first();
            self.resend_request(now, at, want, out);
        }
        while let Some((_, op)) = self.pins_due.first().copied().filter(|(at, _)| *at <= now) {
            self.pins_due.pop_first();
            if self.waits(op) {
                self.unpin(now, op, out);
                self.attempt(now, op, out);
            }
        }
        if !self.unconfirmed.is_empty() && now >= self.claim_next {
            self.claim(now, out);
        }
        while self.by_use.first().is_some_and(|(at, _)| *at + self.config.idle <= now) {
            self.try_release_oldest(now, out);
        }
    }

    /// Adds a directory to the LRU order unless it is already in it.
    pub(super) fn add_to_lru(&mut self, at: Moment, key: &DirLeasesKey) {
        if let Some(dir_leases) = self.dirs.get_mut(key)
            && dir_leases.lru_time.is_none()
        {
            dir_leases.lru_time = Some(at);
            self.by_use.insert((at, key.clone()));
        }
    }

    /// Tries to release the leases of one directory if the table exceeds `leases_max`.
    pub(super) fn enforce_lease_limit(&mut self, now: Moment, out: &mut Vec<Effect>) {
        if self.leases > self.config.leases_max {
            let mut looks = 0..EVICTION_ATTEMPTS;
            while looks.next().is_some() && !self.try_release_oldest(now, out) {}
        }
    }

    /// Starts releasing the leases of the least recently used directory. Returns false and requeues
    /// the directory if it is busy or has been used since it was queued.
    ///
    /// Its unused files are released even then. Otherwise, a directory that several mounts keep
    /// changing would collect a lease for every name that it has ever had.
    fn try_release_oldest(&mut self, now: Moment, out: &mut Vec<Effect>) -> bool {
        let Some((at, key)) = self.by_use.pop_first() else { return true };
        let Some(dir_leases) = self.dirs.get_mut(&key) else { return false };
        dir_leases.lru_time = None;
        let requeue_at = if dir_leases.used > at { Some(dir_leases.used) } else { dir_leases.is_busy().then_some(now) };
        let Some(requeue_at) = requeue_at else {
            self.release_directory(now, &key, out);
            return true;
        };
        let unused = dir_leases.unused_files(now, self.config.idle);
        self.add_to_lru(requeue_at, &key);
        for (file, number) in unused {
            self.begin_release(now, &Scope::File(key.key.clone(), file), number, false, out);
        }
        false
    }
}
