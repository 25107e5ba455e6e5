//! Defines the [`LeaseTable`] and admits operations to run under its leases.
//!
//! A lease is the right to cache (shared) or change (exclusive) a *scope*: a directory, file or
//! subtree. The masters recall a lease when another mount needs it.
//!
//! An operation is admitted once it has a guard ([`LeaseUse`]) for each lease that it needs. Guards
//! delay a recall until the operation is done. A missing lease is requested from the masters only
//! once, however many operations wait for it. The table does no I/O and returns [`Effect`]s to its
//! driver instead.
//!
//! An operation takes its guards one directory at a time, in key order, and takes all or none
//! within a directory. It keeps (*pins*) those guards for a limited time while it waits for the
//! next directory. Without pinning, two mounts that rename between directories A and B could starve
//! each other. Each would lose A while it waits for B, and then lose B while it waits for A.

use super::directory::{DirLeases, DirLeasesKey, PendingRequest, Tenure};
use super::event::{Admission, AdmissionFailure, Effect, Event, InvalidationTarget, OpId, RecallId};
use crate::validity::GrantCount;
use efc_common::id::{Incarnation, SourceId};
use efc_common::lease::{DirKey, LeaseRequest, LeaseSpec, LeaseTimings, Mode, Moment, RequestId, Scope};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

/// The settings of a [`LeaseTable`].
#[derive(Debug, Clone, Copy)]
pub struct TableConfig {
    /// The protocol timings agreed with the masters.
    pub times: LeaseTimings,
    /// How long a lease may be unused before it is released.
    pub idle: Duration,
    /// The number of leases above which the least recently used ones are released.
    pub leases_max: usize,
    /// The maximum number of waiting operations. Further operations fail.
    pub waiting_max: usize,
    /// The maximum number of held leases that one message reports to a new leader.
    pub claims_max: usize,
    /// How long an operation keeps its guards in one directory while it waits for another
    /// directory.
    pub pin: Duration,
    /// The key space of the open leases. They must have no gap, so a reader never ends one.
    pub opens: Option<SourceId>,
}

impl Default for TableConfig {
    fn default() -> Self {
        TableConfig {
            times: LeaseTimings::default(),
            idle: Duration::from_secs(60),
            leases_max: 50_000,
            waiting_max: 65_536,
            claims_max: 1000,
            pin: Duration::from_secs(1),
            opens: None,
        }
    }
}

/// A guard for one lease that an operation uses. Return it to [`LeaseTable::done`].
#[derive(Debug)]
#[must_use = "a guard that is not passed to `done` blocks recalls"]
pub struct LeaseUse {
    want: LeaseSpec,
    pub(super) since: Tenure,
    generation: u64,
    /// Whether this guard on a directory is also a shared guard on each of its files.
    pub(super) has_files: bool,
}

/// Lease statistics for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// The number of held leases.
    pub leases: usize,
    /// The number of waiting operations.
    pub waiting: usize,
    /// The number of outstanding guards, including readers that bypass a recall.
    pub running: usize,
}

/// A waiting or running operation that did not take the fast path, [`LeaseTable::try_admit`].
#[derive(Debug)]
pub(super) struct LeaseOp {
    /// The required leases, grouped by directory and sorted by key.
    needs: Vec<(DirLeasesKey, Vec<LeaseSpec>)>,
    /// The number of leading groups in `needs` that are already guarded.
    pinned: usize,
    pub(super) guards: Vec<LeaseUse>,
    /// The directory in whose queue the operation waits. `None` if it runs or waits for a session.
    queued_at: Option<DirLeasesKey>,
    running: bool,
}

impl LeaseOp {
    /// Returns the required leases that are not guarded yet.
    pub(super) fn missing(&self) -> &[(DirLeasesKey, Vec<LeaseSpec>)] {
        &self.needs[self.pinned..]
    }

    fn only_reads(&self) -> bool {
        self.needs.iter().flat_map(|(_, w)| w).all(|w| w.mode == Mode::Shared)
    }
}

/// The state of the mount's session with the masters.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) enum SessionPhase {
    /// There is no session, and the previous one has been cleaned up.
    #[default]
    None,
    Up(Incarnation),
    /// The session was lost and the caches are being invalidated.
    Ending {
        incarnation: Incarnation,
        /// The invalidation in flight, if any.
        invalidation: Option<RecallId>,
        /// Whether a second invalidation is needed, because operations were still running.
        again: bool,
    },
}

/// Tracks the leases that a mount holds or waits for. [`crate::lease`] explains how to drive it.
#[derive(Default)]
pub struct LeaseTable {
    pub(super) config: TableConfig,
    pub(super) phase: SessionPhase,
    /// Increases whenever a session is lost, so that guards from old sessions can be recognized.
    pub(super) generation: u64,
    /// The number of the leader epoch (one period of leadership) that the table follows.
    pub(super) term: u64,
    /// When the session expires unless it is renewed again.
    pub(super) until: Moment,
    /// The expiry time under the previous leader, which applies while any lease is unconfirmed.
    pub(super) unconfirmed_until: Option<Moment>,
    /// The held leases that a new leader has not confirmed yet.
    pub(super) unconfirmed: BTreeSet<Scope>,
    pub(super) claim_next: Moment,
    pub(super) dirs: HashMap<DirLeasesKey, DirLeases>,
    pub(super) ops: BTreeMap<OpId, LeaseOp>,
    /// The recalls that each uncached reader bypasses. `None` for a reader of a lost session.
    pub(super) bypassing: HashMap<OpId, Option<Vec<(Scope, RecallId)>>>,
    /// The number of grants accepted so far.
    pub(super) grants: GrantCount,
    pub(super) waiting: usize,
    /// Operations that wait because there is no session, or because they write and the session must
    /// be renewed first.
    pub(super) awaiting_session: BTreeSet<OpId>,
    pub(super) running: usize,
    /// The number of outstanding guards from lost sessions.
    pub(super) running_old: usize,
    pub(super) leases: usize,
    pub(super) resends_due: BTreeSet<(Moment, LeaseSpec)>,
    pub(super) pins_due: BTreeSet<(Moment, OpId)>,
    /// The directories in least recently used order.
    pub(super) by_use: BTreeSet<(Moment, DirLeasesKey)>,
    pub(super) requests: u64,
    pub(super) recalls: u64,
    /// The number of invalidations that wait for their turn or preserve open files. Others may have
    /// to wait for the same files.
    pub(super) preparing: usize,
}

impl LeaseTable {
    /// Creates a table without a session.
    pub fn new(config: TableConfig) -> Self {
        LeaseTable { config, ..LeaseTable::default() }
    }

    /// Handles an event and appends its effects to `out`. `now` must never decrease.
    pub fn on(&mut self, now: Moment, event: Event, out: &mut Vec<Effect>) {
        // Apply a renewal before the expiry check. A renewal can still extend expired leases if the
        // table has not acted on the expiry yet.
        if let Event::Renewed { incarnation, term, sent } = event {
            self.renewed(now, incarnation, term, sent, out);
        }
        // Cancel first, so that the expiry below cannot admit a cancelled operation.
        if let Event::GiveUp { op } = event {
            self.give_up(now, op, out);
        }
        self.expire(now, out);
        match event {
            Event::SessionUp { incarnation, term, sent } => self.session_up(incarnation, term, sent),
            Event::Inherited { incarnation } => self.inherited(incarnation, out),
            Event::Renewed { .. } | Event::GiveUp { .. } => {}
            Event::SessionRefused { incarnation } if self.phase == SessionPhase::Up(incarnation) => {
                self.lose_session(out)
            }
            Event::Notice { incarnation, notice } if self.phase == SessionPhase::Up(incarnation) => {
                self.on_notice(now, notice, out)
            }
            Event::SessionRefused { .. } | Event::Notice { .. } => {}
            Event::Acquire { op, needs } => self.add_operation(now, op, needs, out),
            Event::Done { op } => {
                for guard in self.ops.remove(&op).map(|op| op.guards).unwrap_or_default() {
                    self.done(now, guard, out);
                }
                self.finish_bypass(now, op, out);
            }
            Event::Flushed { recall, scope } => self.on_flushed(now, recall, &scope, out),
            Event::Invalidated { recall, target } => match target {
                InvalidationTarget::Scope(scope) => self.on_invalidated(now, recall, &scope, out),
                InvalidationTarget::Bypassed(scope) => self.leave_recall(now, recall, &scope, out),
                InvalidationTarget::All => self.on_all_invalidated(recall, out),
            },
            Event::Close => self.close(now, out),
            Event::Tick => self.tick(now, out),
        }
        if matches!(self.phase, SessionPhase::Up(_)) && !self.expires_soon(now) {
            for op in std::mem::take(&mut self.awaiting_session) {
                self.attempt(now, op, out);
            }
        }
    }

    /// Returns whether the leases are about to expire. Expiry would fail a change in flight, so new
    /// changes wait for a renewal or the next session.
    fn expires_soon(&self, now: Moment) -> bool {
        now + self.config.times.validity() / 8 >= self.valid_until()
    }

    /// Adopts the timings of a new session. Call this before [`Event::SessionUp`], because it has
    /// no effect during a session.
    pub fn set_timings(&mut self, times: LeaseTimings) {
        if self.phase == SessionPhase::None {
            self.config.times = times;
        }
    }

    /// Returns when the held leases expire, or zero if there is no session.
    pub fn valid_until(&self) -> Moment {
        match self.phase {
            SessionPhase::Up(_) => self.unconfirmed_until.map_or(self.until, |b| b.min(self.until)),
            _ => Moment::ZERO,
        }
    }

    /// Returns whether exactly this scope is leased. For a file, its directory's lease does not
    /// count.
    pub fn has(&self, scope: &Scope) -> bool {
        self.dirs.get(&DirLeasesKey::of(scope)).and_then(|r| r.lease(scope)).is_some_and(|l| l.held.is_some())
    }

    /// Returns when a lease in the directory `key` was last granted or used.
    pub(super) fn last_use(&self, key: &DirKey) -> Option<Moment> {
        Some(self.dirs.get(&DirLeasesKey { key: key.clone(), is_dir: true })?.used)
    }

    /// Returns the numbers of leases and operations.
    pub fn counts(&self) -> Counts {
        let running = self.running + self.running_old + self.bypassing.values().flatten().count();
        Counts { leases: self.leases, waiting: self.waiting, running }
    }

    /// Admits an operation immediately if a held lease covers `need`.
    pub fn try_admit(&mut self, now: Moment, need: &LeaseSpec) -> Option<LeaseUse> {
        if now >= self.valid_until() || (need.mode == Mode::Exclusive && self.expires_soon(now)) {
            return None;
        }
        let since = self.dirs.get(&DirLeasesKey::of(&need.scope))?.cover(need)?;
        self.use_lease(now, need, since)
    }

    /// Like [`LeaseTable::try_admit`] for reading the directory `key`. If its lease covers all
    /// files alike, the guard holds for them too.
    pub fn try_admit_listing(&mut self, now: Moment, key: DirKey) -> Option<LeaseUse> {
        let need = LeaseSpec::read(key);
        let guard = self.try_admit(now, &need)?;
        let dir_leases = self.dirs.get_mut(&DirLeasesKey::of(&need.scope)).filter(|leases| leases.has_all_files());
        let has_files = dir_leases.map(|leases| leases.guards_of_all += 1).is_some();
        Some(LeaseUse { has_files, ..guard })
    }

    /// Returns a guard for `need` without checking that a lease covers it.
    pub(super) fn use_lease(&mut self, now: Moment, need: &LeaseSpec, since: Tenure) -> Option<LeaseUse> {
        let dir_leases = self.dirs.get_mut(&DirLeasesKey::of(&need.scope))?;
        dir_leases.count(now, need, true);
        dir_leases.used = now;
        self.running += 1;
        Some(LeaseUse { want: need.clone(), since, generation: self.generation, has_files: false })
    }

    /// Releases a guard. Returns false if its lease has expired, in which case data read under it
    /// must not be cached.
    pub fn done(&mut self, now: Moment, guard: LeaseUse, out: &mut Vec<Effect>) -> bool {
        let key = DirLeasesKey::of(&guard.want.scope);
        let valid = self.release_guard(now, guard, out);
        if !key.is_dir && self.dirs.get(&key).is_some_and(|r| !r.is_busy()) {
            // Release a subtree lease immediately. It covers no cached data, is unlikely to be
            // reused, and the masters allow only a few.
            self.release_directory(now, &key, out);
        }
        valid
    }

    /// Releases those guards of the running operation `id` whose scope is `unneeded`.
    pub(super) fn narrow(&mut self, now: Moment, id: OpId, unneeded: impl Fn(&Scope) -> bool, out: &mut Vec<Effect>) {
        let Some(op) = self.ops.get_mut(&id) else { return };
        let guards = op.guards.extract_if(.., |guard| unneeded(&guard.want.scope)).collect();
        self.release_guards(now, guards, out);
    }

    fn release_guard(&mut self, now: Moment, guard: LeaseUse, out: &mut Vec<Effect>) -> bool {
        if guard.generation != self.generation {
            self.running_old = self.running_old.saturating_sub(1);
            self.advance_cleanup(out);
            return false;
        }
        self.running = self.running.saturating_sub(1);
        let key = DirLeasesKey::of(&guard.want.scope);
        let Some(dir_leases) = self.dirs.get_mut(&key) else { return false };
        dir_leases.count(now, &guard.want, false);
        let mut recalled = Vec::new();
        if guard.has_files {
            dir_leases.guards_of_all = dir_leases.guards_of_all.saturating_sub(1);
            let files = dir_leases.files.iter().filter(|(_, lease)| lease.recall.is_some());
            recalled.extend(files.map(|(file, _)| Scope::File(key.key.clone(), file.clone())));
        }
        if dir_leases.lease.recall.is_some() {
            self.advance(now, &key.scope(), out);
        }
        for file in recalled {
            self.advance(now, &file, out);
        }
        if let Scope::File(..) = guard.want.scope {
            self.advance(now, &guard.want.scope, out);
        }
        now < self.valid_until()
    }

    pub(super) fn release_guards(&mut self, now: Moment, guards: Vec<LeaseUse>, out: &mut Vec<Effect>) {
        for guard in guards {
            self.release_guard(now, guard, out);
        }
    }

    fn add_operation(&mut self, now: Moment, op: OpId, needs: Vec<LeaseSpec>, out: &mut Vec<Effect>) {
        if self.waiting >= self.config.waiting_max {
            return out.push(Effect::Fail { op, why: AdmissionFailure::TooMany });
        }
        let mut dirs: BTreeMap<DirLeasesKey, Vec<LeaseSpec>> = BTreeMap::new();
        for need in needs {
            dirs.entry(DirLeasesKey::of(&need.scope)).or_default().push(need);
        }
        let needs = dirs.into_iter().collect();
        let waits = LeaseOp { needs, pinned: 0, guards: Vec::new(), queued_at: None, running: false };
        if self.ops.insert(op, waits).is_none() {
            self.waiting += 1;
        }
        self.attempt(now, op, out);
    }

    /// Takes as many of an operation's guards as possible, then admits or queues the operation.
    pub(super) fn attempt(&mut self, now: Moment, id: OpId, out: &mut Vec<Effect>) {
        let Some(mut op) = self.ops.remove(&id) else { return };
        op.queued_at = None;
        if !matches!(self.phase, SessionPhase::Up(_)) || (!op.only_reads() && self.expires_soon(now)) {
            self.awaiting_session.insert(id);
            self.ops.insert(id, op);
            // The guards taken so far must not delay a recall.
            self.unpin(now, id, out);
            if matches!(self.phase, SessionPhase::Ending { invalidation: Some(_), .. }) {
                self.bypass_without_session(out);
            }
            return;
        }
        while let Some((key, needs)) = op.needs.get(op.pinned) {
            let Some(guards) = self.guard_all(now, key, needs) else { break };
            op.guards.extend(guards);
            op.pinned += 1;
        }
        if op.pinned == op.needs.len() {
            op.running = true;
            self.waiting -= 1;
            self.ops.insert(id, op);
            return out.push(Effect::Admit { op: id, how: Admission::Leased { until: self.valid_until() } });
        }
        if op.only_reads() && op.missing().iter().any(|n| self.may_bypass(n)) {
            return self.admit_bypass(now, id, op, out);
        }
        self.enqueue(now, id, op, out);
    }

    fn guard_all(&mut self, now: Moment, key: &DirLeasesKey, needs: &[LeaseSpec]) -> Option<Vec<LeaseUse>> {
        if now >= self.valid_until() {
            return None;
        }
        let dir_leases = self.dirs.get_mut(key)?;
        let covers: Option<Vec<Tenure>> = needs.iter().map(|n| dir_leases.cover(n)).collect();
        dir_leases.used = now;
        needs.iter().zip(covers?).map(|(need, since)| self.use_lease(now, need, since)).collect()
    }

    /// Queues an operation at the first directory where it lacks a lease, and requests all its
    /// missing leases.
    fn enqueue(&mut self, now: Moment, id: OpId, mut op: LeaseOp, out: &mut Vec<Effect>) {
        let mut wants = Vec::new();
        for (i, (key, needs)) in op.needs.iter().enumerate().skip(op.pinned) {
            let dir_leases = self.dirs.entry(key.clone()).or_default();
            if i == op.pinned {
                dir_leases.waiters.push_back(id);
                op.queued_at = Some(key.clone());
            }
            // A lease that is being recalled is requested again only after its release.
            let open = |n: &&LeaseSpec| {
                dir_leases.cover(n).is_none() && !dir_leases.is_being_recalled(n) && !dir_leases.pending.contains_key(n)
            };
            wants.extend(needs.iter().filter(open).cloned());
        }
        if op.pinned > 0 {
            self.pins_due.insert((now + self.config.pin, id));
        }
        self.ops.insert(id, op);
        self.request_leases(now, wants, out);
    }

    fn request_leases(&mut self, now: Moment, wants: Vec<LeaseSpec>, out: &mut Vec<Effect>) {
        if wants.is_empty() {
            return;
        }
        self.requests += 1;
        let request = RequestId(self.requests);
        let next = now + self.config.times.resend_interval;
        for want in &wants {
            let dir_leases = self.dirs.entry(DirLeasesKey::of(&want.scope)).or_default();
            dir_leases.pending.insert(want.clone(), PendingRequest { request, next });
            self.resends_due.insert((next, want.clone()));
        }
        out.push(Effect::Send(LeaseRequest::Acquire { request, wants }));
    }

    /// Retries the operations that wait for a directory, in order.
    pub(super) fn wake(&mut self, now: Moment, key: &DirLeasesKey, out: &mut Vec<Effect>) {
        let Some(dir_leases) = self.dirs.get_mut(key) else { return };
        for op in std::mem::take(&mut dir_leases.waiters) {
            self.attempt(now, op, out);
        }
        self.tidy(key);
    }

    pub(super) fn tidy(&mut self, key: &DirLeasesKey) {
        if let Some(dir_leases) = self.dirs.get_mut(key)
            && dir_leases.tidy()
        {
            if let Some(at) = dir_leases.lru_time {
                self.by_use.remove(&(at, key.clone()));
            }
            self.dirs.remove(key);
        }
    }

    /// Releases the guards of a waiting operation and removes it from its directory's queue.
    pub(super) fn unpin(&mut self, now: Moment, id: OpId, out: &mut Vec<Effect>) {
        let Some(op) = self.ops.get_mut(&id).filter(|o| !o.running) else { return };
        op.pinned = 0;
        let guards = std::mem::take(&mut op.guards);
        let queued = op.queued_at.take();
        if let Some(dir_leases) = queued.and_then(|key| self.dirs.get_mut(&key)) {
            dir_leases.waiters.retain(|p| *p != id);
        }
        self.release_guards(now, guards, out);
    }

    fn give_up(&mut self, now: Moment, id: OpId, out: &mut Vec<Effect>) {
        let Some(op) = self.ops.get(&id).filter(|o| !o.running) else { return };
        let dirs: Vec<DirLeasesKey> = op.needs.iter().map(|(key, _)| key.clone()).collect();
        self.unpin(now, id, out);
        self.awaiting_session.remove(&id);
        self.ops.remove(&id);
        self.waiting -= 1;
        for key in dirs {
            let Some(dir_leases) = self.dirs.get_mut(&key) else { continue };
            if dir_leases.waiters.is_empty() && !dir_leases.pending.is_empty() {
                // If an operation queued elsewhere also needs these leases, it requests them again.
                let wants = std::mem::take(&mut dir_leases.pending).into_keys().collect();
                out.push(Effect::Send(LeaseRequest::Cancel { wants }));
            }
            self.tidy(&key);
        }
    }

    fn close(&mut self, now: Moment, out: &mut Vec<Effect>) {
        let waiting: Vec<OpId> = self.ops.iter().filter(|(_, o)| !o.running).map(|(&id, _)| id).collect();
        for op in waiting {
            self.give_up(now, op, out);
            out.push(Effect::Fail { op, why: AdmissionFailure::Closed });
        }
    }

    pub(super) fn waits(&self, id: OpId) -> bool {
        self.ops.get(&id).is_some_and(|o| !o.running)
    }

    pub(super) fn only_reads(&self, id: OpId) -> bool {
        self.ops.get(&id).is_some_and(LeaseOp::only_reads)
    }

    /// Clears the guards of all waiting operations after a session loss, and makes them wait for
    /// the next session.
    pub(super) fn reset_waiters(&mut self) {
        self.awaiting_session.clear();
        for (&id, op) in self.ops.iter_mut().filter(|(_, o)| !o.running) {
            op.pinned = 0;
            op.queued_at = None;
            self.running_old -= op.guards.len().min(self.running_old);
            op.guards.clear();
            self.awaiting_session.insert(id);
        }
    }
}
