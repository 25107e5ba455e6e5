//! The part of the lease engine that queues the requests of sessions (mounts), grants leases and
//! handles releases. If a request conflicts with a lease, the engine *recalls* the lease, which
//! asks its holder to release it.
//!
//! Each directory has a FIFO queue. Later requests may overtake a request only if it is *barred*
//! (blocked) by a subtree lease that another session holds or has requested.
//!
//! Strict FIFO order could deadlock. Suppose that session A holds a subtree, and session B requests
//! a directory in it. B waits for A. If A then needs the same directory to finish its work, A would
//! queue behind B.
//!
//! A request for a file is normally satisfied with a lease on its directory. If the request reaches
//! the front of the queue and conflicts with a holder, the file is *split off*. The file then has
//! its own holders and queue, so it no longer blocks the directory. The directory's holders keep an
//! *implied* hold on the file until they release either the file or the directory.
//!
//! A holder can also ask for a split, so that a busy file does not delay a recall of its directory.
//! If the file is still *unflushed* then, later grants of the directory say so.

use super::engine::{Due, Engine, EventContext};
use super::table::{Hold, Queue, Recall, Waiter, conflicting_holders, forbids};
use efc_common::id::SessionId;
use efc_common::lease::{
    DirKey, FileKey, GrantNumber, LeaseNotice, LeaseSpec, Mode, Peek, Peeked, RefusalReason, RequestId, Scope,
};
use std::time::Duration;

impl Engine {
    /// Grants, queues or refuses a request for a lease.
    pub(super) fn acquire(
        &mut self,
        t: &mut EventContext<'_>,
        session: SessionId,
        request: RequestId,
        want: LeaseSpec,
    ) {
        if let Some((scope, mode)) = self.covered_by(session, &want) {
            // The request is a duplicate, or the grant was lost. The session may also have released
            // the lease and requested it again, with the release still in flight. Grant with a new
            // number, so that the late release matches only the old grant.
            return self.grant(t, session, request, want.scope, scope, mode);
        }
        if self.sessions.get(&session).is_some_and(|s| s.waits.contains(&want)) {
            if let Some(waiter) = self.waiter_mut(session, &want) {
                waiter.request = request;
            }
            return;
        }
        if let Some(reason) = self.exceeded_limit(session, &want) {
            return self.refuse(t, session, request, want.scope, reason);
        }
        self.arrivals += 1;
        let waiter = Waiter { arrival: self.arrivals, session, request, want: want.clone() };
        if let Some(s) = self.sessions.get_mut(&session) {
            s.waits.insert(want.clone());
        }
        match &want.scope {
            Scope::Subtree(prefix) => return self.queue_subtree(t, prefix.clone(), waiter),
            Scope::Dir(key) | Scope::File(key, _) => {
                self.queued.insert(key.clone());
                self.queue_mut(&want.scope).waiters.push_back(waiter);
            }
        }
        self.advance(t, &want.scope);
    }

    /// Returns the session's existing lease that satisfies `want`, unless it is implied or being
    /// recalled.
    fn covered_by(&self, session: SessionId, want: &LeaseSpec) -> Option<(Scope, Mode)> {
        let scope = match &want.scope {
            Scope::File(dir, file) if self.split(dir, file).is_none() => Scope::Dir(dir.clone()),
            other => other.clone(),
        };
        let hold = self.hold(session, &scope)?;
        (hold.mode.covers(want.mode) && !hold.implied && hold.recall.is_none()).then_some((scope, hold.mode))
    }

    fn exceeded_limit(&self, session: SessionId, want: &LeaseSpec) -> Option<RefusalReason> {
        let s = self.sessions.get(&session)?;
        if s.waits.len() >= self.bounds.session_waits
            || s.holds.len() >= 2 * self.bounds.session_leases
            || self.grants.len() >= 2 * self.bounds.leases
        {
            return Some(RefusalReason::TooMany);
        }
        let full = match &want.scope {
            Scope::Subtree(_) => self.subtrees.len() >= self.bounds.subtrees,
            scope => self.queue(scope).is_some_and(|q| q.waiters.len() >= self.bounds.queue),
        };
        full.then_some(RefusalReason::QueueFull)
    }

    fn queue(&self, scope: &Scope) -> Option<&Queue> {
        let dir = self.dirs.get(scope.dir())?;
        match scope {
            Scope::File(_, f) => Some(dir.files.get(f).map_or(&dir.queue, |s| &s.queue)),
            _ => Some(&dir.queue),
        }
    }

    /// Returns the queue for `scope`. A file uses its directory's queue unless it is split off.
    fn queue_mut(&mut self, scope: &Scope) -> &mut Queue {
        let dir = self.dirs.entry(scope.dir().clone()).or_default();
        match scope {
            Scope::File(_, f) => dir.files.get_mut(f).map_or(&mut dir.queue, |s| &mut s.queue),
            _ => &mut dir.queue,
        }
    }

    pub(super) fn waiter_mut(&mut self, session: SessionId, want: &LeaseSpec) -> Option<&mut Waiter> {
        let same = |w: &&mut Waiter| w.session == session && w.want == *want;
        match &want.scope {
            Scope::Subtree(_) => self.subtrees.iter_mut().filter_map(|s| s.waiter.as_mut()).find(same),
            scope => {
                let dir = self.dirs.get_mut(scope.dir())?;
                let own = match scope {
                    Scope::File(_, f) => dir.files.get_mut(f).map(|s| &mut s.queue.waiters),
                    _ => None,
                };
                // Also search the directory's queue, because the request may predate the split.
                own.into_iter().flatten().chain(&mut dir.queue.waiters).find(same)
            }
        }
    }

    /// Cancels waiting requests. All are removed before any queue advances. Otherwise, removing the
    /// first request could unblock and grant the second.
    pub(super) fn cancel(&mut self, t: &mut EventContext<'_>, session: SessionId, wants: &[LeaseSpec]) {
        let waited: Vec<&LeaseSpec> = wants.iter().filter(|want| self.remove_waiter(session, want)).collect();
        for want in waited {
            match &want.scope {
                Scope::Subtree(prefix) => self.advance_below(t, prefix),
                Scope::Dir(key) | Scope::File(key, _) => self.advance_all(t, key),
            }
        }
    }

    fn remove_waiter(&mut self, session: SessionId, want: &LeaseSpec) -> bool {
        let waits = self.sessions.get_mut(&session).is_some_and(|s| s.waits.remove(want));
        let others = |w: &Waiter| w.session != session || w.want != *want;
        if let Scope::Subtree(_) = &want.scope {
            self.subtrees.retain(|s| s.waiter.as_ref().is_none_or(others));
        } else if waits && let Some(dir) = self.dirs.get_mut(want.scope.dir()) {
            dir.queue.waiters.retain(others);
            if let Scope::File(_, f) = &want.scope
                && let Some(split) = dir.files.get_mut(f)
            {
                split.queue.waiters.retain(others);
            }
        }
        waits
    }

    /// Gives a session its own lease on a file that it holds through the directory.
    pub(super) fn split_for(&mut self, t: &mut EventContext<'_>, session: SessionId, scope: Scope) {
        if !self.serves() {
            return;
        }
        let Scope::File(key, file) = &scope else { return };
        let Some(dir) = self.dirs.get_mut(key).filter(|dir| dir.holders.contains_key(&session)) else { return };
        if !dir.files.contains_key(file) && dir.files.len() < self.bounds.splits {
            dir.split(file);
        }
        // A hold that is not implied is granted again, because its first grant may be lost.
        let Some(mode) = self.hold(session, &scope).map(|hold| hold.mode) else { return };
        self.grant(t, session, RequestId(0), scope.clone(), scope.clone(), mode);
        self.queue_mut(&scope).recalled_for = None;
        self.advance(t, &scope);
    }

    /// Passes a question to the exclusive holder of its file, or that holder's answer back. Whoever
    /// does not hold the file has flushed it.
    pub(super) fn relay(&self, t: &mut EventContext<'_>, sender: SessionId, peek: Peek) {
        let Scope::File(key, file) = &peek.scope else { return };
        let holders = self.dirs.get(key).map(|dir| dir.files.get(file).map_or(&dir.holders, |split| &split.holders));
        let holder = holders.and_then(|all| all.iter().next()).filter(|(_, hold)| hold.mode == Mode::Exclusive);
        let asker = if peek.answer.is_none() { sender } else { peek.asker };
        let (to, answer) = match (holder.map(|(session, _)| *session), peek.answer) {
            (Some(holder), None) if holder != sender => (holder, None),
            (Some(holder), Some(answer)) if holder == sender => (asker, Some(answer)),
            _ => (asker, Some(Peeked::Flushed)),
        };
        self.notify(t, to, LeaseNotice::Peek(Peek { asker, answer, ..peek }));
    }

    /// Records which of its files a session leaves unflushed, as it stops changing their directory.
    pub(super) fn note_unflushed(&mut self, session: SessionId, scope: &Scope, number: GrantNumber, files: &[FileKey]) {
        let is_ending = self.hold(session, scope).map(|h| h.number <= number && h.mode == Mode::Exclusive);
        // A new leader may have got the files' claims, but not that of the directory.
        let is_news = matches!(scope, Scope::Dir(_)) && is_ending.unwrap_or(!files.is_empty());
        if !is_news {
            return;
        }
        let Some(dir) = self.dirs.get_mut(scope.dir()) else { return };
        for (file, split) in &mut dir.files {
            if let Some(hold) = split.holders.get_mut(&session) {
                hold.is_unflushed = !hold.implied && hold.mode == Mode::Exclusive && files.contains(file);
            }
        }
    }

    pub(super) fn release(
        &mut self,
        t: &mut EventContext<'_>,
        session: SessionId,
        scope: &Scope,
        number: GrantNumber,
        keep_shared: bool,
    ) {
        self.note_end_of_changes(t, session, scope);
        let Some(hold) = self.hold_mut(session, scope).filter(|h| h.number <= number) else { return };
        if keep_shared {
            if hold.implied || matches!(scope, Scope::Subtree(_)) {
                return;
            }
            hold.mode = Mode::Shared;
            hold.is_unflushed = false;
            hold.recall.take_if(|r| r.keep_shared);
            self.weaken_implied(session, scope);
        } else {
            let given = hold.number;
            let implied = hold.implied;
            if !implied {
                self.forget(session, given);
            }
            self.remove_hold(session, scope);
        }
        match scope {
            Scope::Subtree(prefix) => self.advance_below(t, prefix),
            Scope::Dir(key) => self.advance_all(t, key),
            Scope::File(..) => self.advance(t, scope),
        }
    }

    /// Call this before the session's hold on `scope` ends or is downgraded.
    pub(super) fn note_end_of_changes(&mut self, t: &EventContext<'_>, session: SessionId, scope: &Scope) {
        if self.hold(session, scope).is_some_and(|hold| hold.mode == Mode::Exclusive) {
            self.changes.record(scope, t.now);
        }
    }

    /// Downgrades the session's implied holds after its directory lease was downgraded to shared.
    fn weaken_implied(&mut self, session: SessionId, scope: &Scope) {
        let Scope::Dir(key) = scope else { return };
        let Some(dir) = self.dirs.get_mut(key) else { return };
        let holds = dir.files.values_mut().filter_map(|s| s.holders.get_mut(&session));
        for h in holds.filter(|h| h.implied) {
            h.mode = Mode::Shared;
        }
    }

    fn forget(&mut self, session: SessionId, number: GrantNumber) {
        self.grants.remove(&number);
        if let Some(s) = self.sessions.get_mut(&session) {
            s.holds.remove(&number);
        }
    }

    /// Removes a hold. For a directory, also removes the session's implied holds on its files.
    pub(super) fn remove_hold(&mut self, session: SessionId, scope: &Scope) {
        if let Scope::Subtree(prefix) = scope {
            self.subtrees.retain(|s| s.session != session || s.prefix != *prefix || s.held().is_none());
            return;
        }
        let Some(dir) = self.dirs.get_mut(scope.dir()) else { return };
        if let Scope::File(_, f) = scope {
            dir.files.get_mut(f).and_then(|s| s.holders.remove(&session));
            return;
        }
        dir.holders.remove(&session);
        for split in dir.files.values_mut() {
            if split.holders.get(&session).is_some_and(|h| h.implied) {
                split.holders.remove(&session);
            }
        }
    }

    /// Advances the queue of a directory or split file after its holders or waiters have changed.
    pub(super) fn advance(&mut self, t: &mut EventContext<'_>, scope: &Scope) {
        if !self.serves() {
            return;
        }
        match scope {
            Scope::File(dir, file) if self.split(dir, file).is_some() => self.advance_file(t, dir, file),
            other => self.advance_dir(t, other.dir()),
        }
        self.tidy(t, scope.dir());
    }

    /// Advances the queues of a directory and of all its split files.
    pub(super) fn advance_all(&mut self, t: &mut EventContext<'_>, key: &DirKey) {
        if !self.serves() {
            return;
        }
        self.advance_dir(t, key);
        let waited = |d: &super::table::Dir| -> Vec<FileKey> {
            d.files.iter().filter(|(_, s)| !s.queue.is_empty()).map(|(f, _)| f.clone()).collect()
        };
        for file in self.dirs.get(key).map(waited).unwrap_or_default() {
            self.advance_file(t, key, &file);
        }
        self.tidy(t, key);
    }

    fn advance_dir(&mut self, t: &mut EventContext<'_>, key: &DirKey) {
        while let Some((at, waiter)) = self.candidate(t, &Scope::Dir(key.clone())) {
            let Some(dir) = self.dirs.get_mut(key) else { return };
            let blocked = forbids(&dir.holders, waiter.session, waiter.want.mode);
            if let Scope::File(_, file) = &waiter.want.scope {
                if blocked && !dir.files.contains_key(file) && dir.files.len() < self.bounds.splits {
                    dir.split(file);
                }
                if let Some(split) = dir.files.get_mut(file) {
                    if let Some(w) = dir.queue.waiters.remove(at) {
                        split.queue.insert(w);
                    }
                    self.advance_file(t, key, file);
                    continue;
                }
            }
            if blocked {
                return self.recall_for(t, &Scope::Dir(key.clone()), at);
            }
            self.serve_waiter(t, Scope::Dir(key.clone()), at);
        }
    }

    fn advance_file(&mut self, t: &mut EventContext<'_>, key: &DirKey, file: &FileKey) {
        let scope = Scope::File(key.clone(), file.clone());
        while let Some((at, waiter)) = self.candidate(t, &scope) {
            let Some(split) = self.split(key, file) else { return };
            if forbids(&split.holders, waiter.session, waiter.want.mode) {
                return self.recall_for(t, &scope, at);
            }
            self.serve_waiter(t, scope.clone(), at);
        }
    }

    /// Returns the first waiter that is not barred by a subtree, and its index in the queue.
    /// Recalls the subtree leases that bar earlier waiters.
    fn candidate(&mut self, t: &mut EventContext<'_>, scope: &Scope) -> Option<(usize, Waiter)> {
        let barred = |w: &Waiter| self.is_barred(scope.dir(), w.session, w.arrival);
        let queue = &self.queue(scope)?.waiters;
        let at = queue.iter().position(|w| !barred(w));
        let found = at.map(|i| (i, queue[i].clone()));
        let passed: Vec<SessionId> = queue.iter().take(at.unwrap_or(queue.len())).map(|w| w.session).collect();
        for session in passed {
            self.recall_bars(t, scope.dir(), session);
        }
        found
    }

    /// Recalls the leases that conflict with the waiter at index `at`, unless that was already
    /// done.
    fn recall_for(&mut self, t: &mut EventContext<'_>, scope: &Scope, at: usize) {
        let queue = self.queue_mut(scope);
        let Some(waiter) = queue.waiters.get(at) else { return };
        let session = waiter.session;
        let mode = waiter.want.mode;
        if queue.recalled_for.replace(waiter.arrival) == Some(waiter.arrival) {
            return;
        }
        let Some(dir) = self.dirs.get(scope.dir()) else { return };
        let holders = match scope {
            Scope::File(_, f) => dir.files.get(f).map_or(&dir.holders, |s| &s.holders),
            _ => &dir.holders,
        };
        for holder in conflicting_holders(holders, session, mode) {
            self.recall(t, holder, scope, mode == Mode::Shared);
        }
    }

    fn serve_waiter(&mut self, t: &mut EventContext<'_>, scope: Scope, at: usize) {
        let queue = self.queue_mut(&scope);
        let Some(waiter) = queue.waiters.remove(at) else { return };
        queue.recalled_for = None;
        if let Some(s) = self.sessions.get_mut(&waiter.session) {
            s.waits.remove(&waiter.want);
        }
        self.grant(t, waiter.session, waiter.request, waiter.want.scope, scope, waiter.want.mode);
    }

    /// Grants a lease with a new number, replacing any hold that the session already has on
    /// `scope`.
    pub(super) fn grant(
        &mut self,
        t: &mut EventContext<'_>,
        session: SessionId,
        request: RequestId,
        requested: Scope,
        scope: Scope,
        mode: Mode,
    ) {
        let old = self.hold(session, &scope).cloned();
        let mut mode = mode;
        let mut since = t.now;
        let is_unflushed = old.as_ref().is_some_and(|old| old.is_unflushed);
        if let Some(old) = old {
            if !old.implied {
                self.forget(session, old.number);
            }
            // Never downgrade here, because the session may have changes in flight under its
            // current lease.
            mode = mode.max(old.mode);
            if old.mode == Mode::Exclusive {
                since = old.since;
            }
        }
        self.number = self.number.next();
        let number = self.number;
        let hold = Hold { mode, number, since, implied: false, recall: None, is_unflushed };
        let mut exceptions = Vec::new();
        let mut unflushed = Vec::new();
        match &scope {
            Scope::Dir(key) => {
                let dir = self.dirs.entry(key.clone()).or_default();
                dir.holders.insert(session, hold);
                exceptions = dir.exceptions();
                unflushed = dir.unflushed(session);
            }
            Scope::File(key, file) => {
                let files = &mut self.dirs.entry(key.clone()).or_default().files;
                files.entry(file.clone()).or_default().holders.insert(session, hold);
                unflushed.extend(is_unflushed.then(|| file.clone()));
            }
            Scope::Subtree(prefix) => self.hold_subtree(session, prefix, hold),
        }
        self.grants.insert(number, session);
        if let Some(s) = self.sessions.get_mut(&session) {
            s.holds.insert(number, scope.clone());
        }
        let is_known = self.serves() && mode == Mode::Shared;
        let quiet = if is_known { t.now.saturating_sub(self.changes.of(scope.dir())) } else { Duration::ZERO };
        self.notify(
            t,
            session,
            LeaseNotice::Grant { request, requested, scope: scope.clone(), mode, number, exceptions, unflushed, quiet },
        );
        self.shed_oldest(t, session);
        if self.is_wanted_by_subtree(session, &scope) {
            self.recall(t, session, &scope, false);
        }
    }

    /// Recalls the session's oldest lease if it holds too many, and the oldest lease overall if the
    /// cluster holds too many.
    fn shed_oldest(&mut self, t: &mut EventContext<'_>, session: SessionId) {
        if let Some(s) = self.sessions.get_mut(&session)
            && s.holds.len() > self.bounds.session_leases
            && let Some((&number, scope)) = s.holds.range(s.shed.next()..).next()
        {
            s.shed = number;
            let scope = scope.clone();
            self.recall(t, session, &scope, false);
        }
        if self.grants.len() > self.bounds.leases
            && let Some((&number, &holder)) =
                self.grants.range(self.shed.max(GrantNumber::before(self.term)).next()..).next()
        {
            self.shed = number;
            if let Some(scope) = self.sessions.get(&holder).and_then(|s| s.holds.get(&number)).cloned() {
                self.recall(t, holder, &scope, false);
            }
        }
    }

    /// Starts a recall. If a downgrade is already pending and `keep_shared` is false, turns it into
    /// a full recall.
    ///
    /// An implied hold cannot be downgraded, so its holder releases it or asks for a split.
    /// `keep_shared` still tells the holder that the waiter only reads.
    pub(super) fn recall(&mut self, t: &mut EventContext<'_>, session: SessionId, scope: &Scope, keep_shared: bool) {
        let min_hold = self.times.min_hold;
        let Some(hold) = self.hold_mut(session, scope) else { return };
        let at = match hold.mode {
            Mode::Exclusive => t.now.max(hold.since + min_hold),
            Mode::Shared => t.now,
        };
        match &mut hold.recall {
            Some(r) if r.keep_shared && !keep_shared => {
                r.keep_shared = false;
                r.next = at;
            }
            Some(_) => return,
            none => *none = Some(Recall { keep_shared, unanswered_since: at, next: at }),
        }
        self.schedule(at, Due::Recall(session, scope.clone()));
    }

    /// Removes entries without holders or waiters, and updates the subtree requests that wait for
    /// this directory.
    fn tidy(&mut self, t: &mut EventContext<'_>, key: &DirKey) {
        let is_barred = self.is_in_barred_prefix(key);
        if let Some(dir) = self.dirs.get_mut(key) {
            // Merge a split file back into its directory if the file has no waiters, all its holds
            // are implied, and none is being recalled. In a barred directory, that would give a
            // dead mount's file to the directory's holders before the workers have uploaded it.
            if dir.holders.is_empty() || !is_barred {
                dir.files
                    .retain(|_, s| !s.queue.is_empty() || s.holders.values().any(|h| !h.implied || h.recall.is_some()));
            }
            if dir.queue.is_empty() && dir.files.values().all(|s| s.queue.is_empty()) {
                self.queued.remove(key);
            }
            if dir.is_idle() {
                self.dirs.remove(key);
            }
        }
        self.note_subtrees(t, key);
    }
}
