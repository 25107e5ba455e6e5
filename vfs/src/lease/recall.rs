//! The part of the lease table that handles grants, refusals and recalls from the masters.
//!
//! Messages can be duplicated, delayed or reordered. Each grant therefore has an increasing number,
//! and a recall names the number that it takes back. The table remembers the highest released
//! number and ignores late grants up to that number.
//!
//! A lease covers a *scope*: a directory, file or subtree. A directory's lease also covers its
//! files, apart from the grant's `exceptions`.
//!
//! Running operations hold guards on a lease, so a recall proceeds in steps:
//!
//! 1. New guards are refused.
//! 2. When the exclusive guards are gone, changes are flushed.
//! 3. If the recall is a downgrade, the lease becomes shared and the recall ends.
//! 4. When the shared guards are gone too, cached data is invalidated.
//! 5. If readers bypassed the recall, the data that they loaded is invalidated once they finish.
//! 6. The lease is released.
//!
//! Nothing here blocks. Each step ends with an event that starts the next one.

use super::directory::{DirLeases, DirLeasesKey, HeldLease, Recall, Tenure};
use super::event::{Effect, InvalidationTarget, RecallId};
use super::table::LeaseTable;
use efc_common::lease::{
    FileKey, GrantNumber, LeaseNotice, LeaseRequest, LeaseSpec, Mode, Moment, RefusalReason, RequestId, Scope,
};
use std::collections::HashSet;
use std::time::Duration;

/// A grant received from the leader.
struct Grant {
    scope: Scope,
    mode: Mode,
    number: GrantNumber,
    exceptions: Vec<FileKey>,
    unflushed: Vec<FileKey>,
    quiet: Duration,
    /// Whether the grant matches a request that was still pending.
    requested: bool,
}

impl LeaseTable {
    pub(super) fn on_notice(&mut self, now: Moment, notice: LeaseNotice, out: &mut Vec<Effect>) {
        match notice {
            LeaseNotice::Grant { request, requested: asked, scope, mode, number, exceptions, unflushed, quiet }
                if number.term() == self.term =>
            {
                let key = DirLeasesKey::of(&scope);
                let requested = self.resolve_requests(request, &asked);
                self.on_grant(now, Grant { scope, mode, number, exceptions, unflushed, quiet, requested }, out);
                self.confirm();
                self.wake(now, &key, out);
                self.enforce_lease_limit(now, out);
            }
            // The sender is no longer the leader, or has not renewed this session yet. The request
            // will be resent.
            LeaseNotice::Grant { .. } => {}
            LeaseNotice::Recall { scope, number, keep_shared } if number.term() >= self.term => {
                self.on_recall(now, scope, number, keep_shared, out);
            }
            LeaseNotice::Recall { .. } | LeaseNotice::Peek(_) => {}
            LeaseNotice::Refuse { request, requested: asked, reason } => {
                self.on_refusal(now, request, asked, reason, out)
            }
        }
    }

    /// Removes the pending requests that a grant resolves, and returns whether there were any.
    fn resolve_requests(&mut self, request: RequestId, asked: &Scope) -> bool {
        let Some(dir_leases) = self.dirs.get_mut(&DirLeasesKey::of(asked)) else { return false };
        let before = dir_leases.pending.len();
        dir_leases.pending.retain(|want, q| want.scope != *asked || q.request != request);
        dir_leases.pending.len() < before
    }

    fn on_grant(&mut self, now: Moment, grant: Grant, out: &mut Vec<Effect>) {
        let Grant { scope, mode, number, exceptions, unflushed, quiet, requested: answers } = grant;
        let key = DirLeasesKey::of(&scope);
        let dir_leases = self.dirs.entry(key.clone()).or_default();
        let over = dir_leases.obsolete_up_to(&scope);
        let had = dir_leases.lease_mut(&scope).held;
        if number <= over || had.is_some_and(|h| h.number >= number) {
            return self.tidy(&key);
        }
        if dir_leases.effective_lease(&scope).is_none() && !answers {
            // The lease is no longer wanted. Record its number, because an older grant may still be
            // in flight.
            let number = dir_leases.mark_released(&scope, number);
            self.send_release(&scope, number, false, out);
            return self.tidy(&key);
        }
        self.grants.0 += 1;
        let since = Tenure { grants: self.grants, quiet_from: now.saturating_sub(quiet) };
        let losing = dir_leases.accept(&scope, HeldLease { mode, number, since }, exceptions);
        dir_leases.used = now;
        dir_leases.lease_mut(&scope).used = now;
        if had.is_none() {
            self.leases += 1;
        }
        self.add_to_lru(now, &key);
        self.unconfirmed.remove(&scope);
        for file in losing {
            let scope = Scope::File(scope.dir().clone(), file);
            // The masters still count the file as held, in the former mode.
            if self.is_implied_open_lease(&scope) && had.is_some_and(|had| had.mode.covers(mode)) {
                continue;
            }
            self.begin_release(now, &scope, number, false, out);
            // Another mount may want to change the file, and this grant may have overtaken that
            // recall. The release answers the recall too, so preserve open files as for one.
            if let Some(recall) = self.current_recall(&scope) {
                recall.demanded = true;
            }
        }
        self.note_unflushed(now, &scope, unflushed, out);
    }

    fn send_release(&self, scope: &Scope, number: GrantNumber, keep_shared: bool, out: &mut Vec<Effect>) {
        let files = match scope {
            Scope::Dir(_) => self.dirs.get(&DirLeasesKey::of(scope)).map(|d| &d.files),
            _ => None,
        };
        let unflushed =
            files.into_iter().flatten().filter(|(_, lease)| lease.is_unflushed).map(|(file, _)| file.clone());
        let scope = scope.clone();
        let unflushed = unflushed.collect();
        out.push(Effect::Send(LeaseRequest::Release { scope, number, keep_shared, unflushed }));
    }

    fn on_recall(&mut self, now: Moment, scope: Scope, number: GrantNumber, keep_shared: bool, out: &mut Vec<Effect>) {
        if self.splits_on_recall(&scope, number, keep_shared) {
            return out.push(Effect::Send(LeaseRequest::Split { scope }));
        }
        let key = DirLeasesKey::of(&scope);
        let current = self.dirs.get(&key).and_then(|r| r.effective_lease(&scope));
        match current {
            // A newer grant has replaced the recalled one.
            Some(held) if held.number > number => {}
            Some(_) => {
                // The masters end a session that ignores a recall for too long, so ask for more
                // time. That is safe while the recall waits for operations or flushes, which time
                // out by themselves. An invalidation can hang in the kernel for ever, so it gets
                // none.
                let recall = self.dirs.get(&key).and_then(|r| r.lease(&scope)).and_then(|l| l.recall.as_ref());
                if recall.is_some_and(|r| !r.invalidating || r.invalidated || self.preparing > 0) {
                    out.push(Effect::Send(LeaseRequest::Delay { scope: scope.clone() }));
                    self.split_busy_files(&scope, out);
                }
                self.begin_release(now, &scope, number, keep_shared, out);
                if let Some(recall) = self.current_recall(&scope) {
                    recall.demanded |= !keep_shared;
                }
            }
            None => {
                let number = self.dirs.get_mut(&key).map_or(number, |d| d.mark_released(&scope, number));
                self.send_release(&scope, number, false, out);
                self.tidy(&key);
            }
        }
    }

    fn on_refusal(
        &mut self,
        now: Moment,
        request: RequestId,
        asked: Scope,
        reason: RefusalReason,
        out: &mut Vec<Effect>,
    ) {
        match reason {
            RefusalReason::Fenced => self.lose_session(out),
            RefusalReason::Conflict => {
                if self.unconfirmed.contains(&asked)
                    && let Some(held) = self.dirs.get(&DirLeasesKey::of(&asked)).and_then(|r| r.effective_lease(&asked))
                {
                    self.begin_release(now, &asked, held.number, false, out);
                }
            }
            // The request stays pending and will be resent. Readers can run uncached in the
            // meantime.
            RefusalReason::Unknown | RefusalReason::QueueFull | RefusalReason::TooMany => {
                self.bypass_refused(now, request, &asked, out)
            }
        }
    }

    /// Starts releasing or downgrading a lease. If a recall is already in progress, a full release
    /// overrides a downgrade.
    pub(super) fn begin_release(
        &mut self,
        now: Moment,
        scope: &Scope,
        number: GrantNumber,
        keep_shared: bool,
        out: &mut Vec<Effect>,
    ) {
        self.recalls += 1;
        let id = RecallId(self.recalls);
        let Some(dir_leases) = self.dirs.get_mut(&DirLeasesKey::of(scope)) else { return };
        // A file that is covered only by its directory's lease cannot be downgraded separately.
        let own = dir_leases.lease(scope).is_some_and(|l| l.held.is_some());
        let keep_shared = keep_shared && own;
        let lease = dir_leases.lease_mut(scope);
        let recall = lease.recall.get_or_insert(Recall { id, number, keep_shared, ..Recall::default() });
        recall.number = recall.number.max(number);
        recall.keep_shared &= keep_shared;
        self.advance(now, scope, out);
        self.bypass_recalled(now, &DirLeasesKey::of(scope), out);
    }

    pub(super) fn on_flushed(&mut self, now: Moment, id: RecallId, scope: &Scope, out: &mut Vec<Effect>) {
        if let Some(recall) = self.recall_mut(id, scope) {
            recall.flushed = true;
            self.advance(now, scope, out);
        }
    }

    pub(super) fn recall_mut(&mut self, id: RecallId, scope: &Scope) -> Option<&mut Recall> {
        self.current_recall(scope).filter(|r| r.id == id)
    }

    fn current_recall(&mut self, scope: &Scope) -> Option<&mut Recall> {
        let dir_leases = self.dirs.get_mut(&DirLeasesKey::of(scope))?;
        dir_leases.lease(scope)?;
        dir_leases.lease_mut(scope).recall.as_mut()
    }

    /// Starts the next step of the recall of `scope`, if that step is ready.
    pub(super) fn advance(&mut self, now: Moment, scope: &Scope, out: &mut Vec<Effect>) {
        let Some(dir_leases) = self.dirs.get_mut(&DirLeasesKey::of(scope)) else { return };
        if dir_leases.lease(scope).is_none_or(|lease| lease.recall.is_none()) {
            return;
        }
        // The directory's lease may have been released during a file's recall. The file then has no
        // effective lease, and that release has already flushed it.
        let changes = dir_leases.effective_lease(scope).is_some_and(|h| h.mode == Mode::Exclusive);
        let running = dir_leases.running(scope);
        let lease = dir_leases.lease_mut(scope);
        let Some(recall) = lease.recall.as_mut() else { return };
        let id = recall.id;
        if running.exclusive > 0 {
            return;
        }
        if !recall.flushed && changes {
            if !std::mem::replace(&mut recall.flushing, true) {
                out.push(Effect::Flush { recall: id, scope: scope.clone() });
            }
            return;
        }
        if recall.keep_shared {
            let number = recall.number;
            lease.recall = None;
            return self.downgraded(now, scope, number, out);
        }
        if running.shared == 0 && !std::mem::replace(&mut recall.invalidating, true) {
            out.push(Effect::Invalidate { recall: id, target: InvalidationTarget::Scope(scope.clone()) });
        }
    }

    fn downgraded(&mut self, now: Moment, scope: &Scope, number: GrantNumber, out: &mut Vec<Effect>) {
        let key = DirLeasesKey::of(scope);
        let Some(dir_leases) = self.dirs.get_mut(&key) else { return };
        let lease = dir_leases.lease_mut(scope);
        lease.is_unflushed = false;
        if let Some(held) = &mut lease.held {
            // The recall may have overtaken the exclusive grant that it refers to. Adopt the
            // recall's number, so that the late grant is ignored and cannot undo the downgrade.
            let number = held.number.max(number);
            *held = HeldLease { mode: Mode::Shared, number, ..*held };
            self.send_release(scope, number, true, out);
        }
        self.wake(now, &key, out);
    }

    pub(super) fn on_invalidated(&mut self, now: Moment, id: RecallId, scope: &Scope, out: &mut Vec<Effect>) {
        if let Some(recall) = self.recall_mut(id, scope).filter(|r| r.invalidating) {
            recall.invalidated = true;
            self.release(now, scope, out);
        }
    }

    /// Releases a recalled lease once its data is invalidated and the readers that bypassed the
    /// recall (ran uncached instead of waiting) have finished.
    pub(super) fn release(&mut self, now: Moment, scope: &Scope, out: &mut Vec<Effect>) {
        let Some(recall) = self.current_recall(scope).filter(|r| r.invalidated && r.bypassing == 0) else {
            return;
        };
        let id = recall.id;
        let number = recall.number;
        if recall.needs_cleanup {
            recall.needs_cleanup = false;
            recall.bypassing = 1;
            return out.push(Effect::Invalidate { recall: id, target: InvalidationTarget::Bypassed(scope.clone()) });
        }
        let key = DirLeasesKey::of(scope);
        let Some(dir_leases) = self.dirs.get_mut(&key) else { return };
        let held = dir_leases.effective_lease(scope);
        let lease = dir_leases.lease_mut(scope);
        lease.recall = None;
        lease.is_unflushed = false;
        if lease.held.take().is_some() {
            self.leases -= 1;
        }
        let number = dir_leases.mark_released(scope, held.map_or(number, |h| h.number.max(number)));
        self.send_release(scope, number, false, out);
        self.unconfirmed.remove(scope);
        self.confirm();
        self.wake(now, &key, out);
    }

    /// Starts releasing all leases of a directory voluntarily.
    pub(super) fn release_directory(&mut self, now: Moment, key: &DirLeasesKey, out: &mut Vec<Effect>) {
        let held: Vec<(Scope, HeldLease)> = self.dirs.get(key).map(|r| r.held(key).collect()).unwrap_or_default();
        for (scope, held) in held {
            self.begin_release(now, &scope, held.number, false, out);
        }
    }

    /// Resends the request for `want` if it is still pending and scheduled for `at`.
    pub(super) fn resend_request(&mut self, now: Moment, at: Moment, want: LeaseSpec, out: &mut Vec<Effect>) {
        let next = now + self.config.times.resend_interval;
        let Some(dir_leases) = self.dirs.get_mut(&DirLeasesKey::of(&want.scope)) else { return };
        let Some(pending) = dir_leases.pending.get_mut(&want).filter(|q| q.next == at) else { return };
        pending.next = next;
        let request = pending.request;
        self.resends_due.insert((next, want.clone()));
        out.push(Effect::Send(LeaseRequest::Acquire { request, wants: vec![want] }));
    }
}

impl DirLeases {
    /// Returns the highest grant number to ignore for `scope`.
    ///
    /// `excluded` records which file leases were released, but a new grant of the directory erases
    /// the older records. If an older grant of a file arrives afterwards, the table cannot tell
    /// whether it was already released, and ignores it. Ignoring a valid grant is harmless: the
    /// mount asks again and gets a newer one.
    fn obsolete_up_to(&self, scope: &Scope) -> GrantNumber {
        let Scope::File(_, file) = scope else { return self.lease.floor };
        let dir = self.lease.held.map_or(self.lease.floor, |h| h.number.max(self.lease.floor));
        self.excluded.get(file).map_or(dir, |n| dir.max(*n))
    }

    /// Records a grant. Returns the files that the directory's lease covered before but now
    /// excludes.
    fn accept(&mut self, scope: &Scope, mut held: HeldLease, exceptions: Vec<FileKey>) -> Vec<FileKey> {
        let number = held.number;
        let known = self.lease(scope).and_then(|l| l.held);
        let had = self.lease.held.is_some();
        if let Scope::File(_, file) = scope {
            held.since = known.map_or(held.since, |h| h.since);
            self.excluded.insert(file.clone(), number);
            self.lease_mut(scope).held = Some(held);
            return Vec::new();
        }
        let excepted: HashSet<&FileKey> = exceptions.iter().collect();
        let joins = self.excluded.iter().any(|(file, n)| *n < number && !excepted.contains(file));
        if !joins && let Some(known) = known {
            held.since = known.since;
        }
        self.lease.held = Some(held);
        let own = |dir_leases: &DirLeases, f: &FileKey| dir_leases.files.get(f).is_some_and(|l| l.held.is_some());
        let was_covered: Vec<FileKey> =
            exceptions.iter().filter(|f| had && !self.excluded.contains_key(*f) && !own(self, f)).cloned().collect();
        self.excluded.retain(|_, n| *n >= number);
        for file in exceptions.into_iter().filter(|f| !was_covered.contains(f)) {
            let known = self.excluded.entry(file).or_default();
            *known = number.max(*known);
        }
        was_covered
    }

    /// Marks the grants of `scope` up to `number` as released, and returns the highest released
    /// number.
    fn mark_released(&mut self, scope: &Scope, number: GrantNumber) -> GrantNumber {
        match scope {
            Scope::File(_, file) => {
                let dir = self.lease.held.map_or(number, |h| h.number.max(number));
                let known = self.excluded.entry(file.clone()).or_default();
                *known = (*known).max(dir);
                *known
            }
            _ => {
                self.unflushed_elsewhere.clear();
                self.lease.floor = self.lease.floor.max(number);
                let floor = self.lease.floor;
                self.excluded.retain(|_, n| *n > floor);
                floor
            }
        }
    }
}
