//! The leader's table of advisory locks. It does no I/O and reads no clock.
//!
//! A session (a mount) sends the lock state of one owner on one file, as described in
//! [`efc_common::lock`]. An *owner* is a process or an open file. The lease server passes the state
//! to [`LockTable::update`] and delivers the resulting notices.
//!
//! The table is not replicated, so a new leader starts with an empty one. During the *reclaim*,
//! sessions report their leases and locks to the new leader. Nothing is granted until every session
//! has reported or a lease period has passed ([`LockTable::open`]). As with leases, two sessions
//! therefore never hold conflicting locks, even if an old leader has not noticed that it was
//! replaced.
//!
//! When a mount process is replaced, its session starts a new lifetime, called an incarnation
//! ([`LockTable::begin_incarnation`]). The session's locks stay reserved until their owners report
//! again or a deadline passes.
//!
//! Waiting requests are granted in order of arrival, as soon as no held lock conflicts with them.
//! They do not block later requests. When a request starts to wait, the table searches the wait-for
//! graph for a deadlock.

use efc_common::id::SessionId;
use efc_common::lease::Moment;
use efc_common::lock::{
    LOCKS_MAX, Lock, LockFile, LockNotice, LockOwner, LockRequest, LockSet, LockState, Verdict, WaitMode,
};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

/// The maximum number of locks and requests per session, across all owners and files.
const ENTRIES_MAX: usize = 100_000;

/// Identifies a lock owner across the cluster.
type OwnerId = (SessionId, LockOwner);
/// Collects the notices to send, each with its recipient.
type Outbox<'a> = &'a mut Vec<(SessionId, LockNotice)>;

/// The locks and requests of one owner on one file.
#[derive(Default)]
struct OwnerLocks {
    pid: u32,
    /// The locks that the session has reported as held.
    held: LockSet,
    /// Granted requests, by id, that the session has not yet reported as held.
    granted: Vec<(u64, Lock)>,
    waits: Vec<LockRequest>,
    /// The combination of `held` and `granted`. Conflicts are checked against this set.
    effective: LockSet,
    /// Whether the owner has yet to report in its session's current incarnation.
    unclaimed: bool,
}

impl OwnerLocks {
    /// Applies a state whose `held` describes `spans`, and returns whether `effective` is the same.
    fn update(&mut self, spans: Vec<Lock>, held: Vec<Lock>, wanted: &BTreeSet<u64>) -> bool {
        let granted = Vec::from_iter(self.granted.iter().map(|(_, lock)| *lock));
        // Others may share what a grant has made shared, even if its request is cancelled.
        let lowered = Vec::from_iter(granted.iter().flat_map(|lock| self.held.parts_of(*lock)));
        self.held.replace(&[], lowered);
        self.held.replace(&spans, held);
        self.granted.retain(|(id, _)| wanted.contains(id));
        self.waits.retain(|want| wanted.contains(&want.id));
        let touched = LockSet::from_iter(spans.iter().chain(&granted).map(|lock| Lock::span(lock.start, lock.end)));
        let before = self.effective.within(touched.locks());
        let now = self.held.within(touched.locks()).into_iter().chain(self.granted.iter().map(|(_, lock)| *lock));
        self.effective.replace(touched.locks(), now);
        self.effective.within(touched.locks()) == before
    }

    fn is_empty(&self) -> bool {
        self.effective.is_empty() && self.waits.is_empty()
    }

    fn entries(&self) -> usize {
        self.held.locks().len() + self.granted.len() + self.waits.len()
    }
}

#[derive(Default)]
struct FileLocks {
    owners: BTreeMap<OwnerId, OwnerLocks>,
    /// The owners and ids of waiting requests, in order of arrival.
    queue: VecDeque<(OwnerId, u64)>,
}

impl FileLocks {
    /// Returns the first lock of another owner that conflicts with `lock`, along with that owner.
    fn first_conflict(&self, who: OwnerId, lock: &Lock) -> Option<(OwnerId, Lock)> {
        let others = self.owners.iter().filter(|(other, _)| **other != who);
        others.into_iter().find_map(|(other, owned)| Some((*other, owned.effective.first_conflict(lock)?)))
    }

    fn blockers(&self, who: OwnerId, lock: &Lock) -> impl Iterator<Item = OwnerId> {
        self.owners
            .iter()
            .filter(move |(o, owned)| **o != who && owned.effective.first_conflict(lock).is_some())
            .map(|(o, _)| *o)
    }
}

impl FileLocks {
    /// Makes one pass over the queue and grants every request without a conflict. Returns whether
    /// any was granted.
    fn grant_some(&mut self, name: &LockFile, out: Outbox<'_>) -> bool {
        let mut left = VecDeque::new();
        let mut some = false;
        // Most of the queue waits for the same owner, so check that one first.
        let mut blocker = None;
        for (who, id) in std::mem::take(&mut self.queue) {
            let waits = self.owners.get(&who).and_then(|o| o.waits.iter().find(|w| w.id == id)).copied();
            // Skip a request that has been cancelled.
            let Some(want) = waits else { continue };
            let blocks =
                |other: &OwnerId| *other != who && self.owners[other].effective.first_conflict(&want.lock).is_some();
            blocker = blocker.filter(blocks).or_else(|| Some(self.first_conflict(who, &want.lock)?.0));
            if blocker.is_some() {
                left.push_back((who, id));
                continue;
            }
            if let Some(owned) = self.owners.get_mut(&who) {
                owned.waits.retain(|w| w.id != id);
                owned.granted.push((id, want.lock));
                owned.effective.set(want.lock);
                out.push(resolved(name, who, id, Verdict::Granted));
                some = true;
            }
        }
        self.queue = left;
        some
    }
}

fn resolved(file: &LockFile, (session, owner): OwnerId, id: u64, verdict: Verdict) -> (SessionId, LockNotice) {
    (session, LockNotice::Resolved { file: file.clone(), owner, id, verdict })
}

/// All advisory locks and waiting lock requests in the cluster.
#[derive(Default)]
pub(crate) struct LockTable {
    files: HashMap<LockFile, FileLocks>,
    /// The files on which each owner holds or requests locks.
    by_owner: BTreeMap<OwnerId, BTreeSet<LockFile>>,
    /// The number of locks and requests of each session.
    entries: HashMap<SessionId, usize>,
    /// For each session with a new incarnation, the deadline by which its owners must report their
    /// locks.
    claims: BTreeMap<SessionId, Moment>,
    /// Whether the reclaim has ended, so that locks can be granted.
    open: bool,
}

impl LockTable {
    /// Replaces the state of one owner on one file, and handles its new requests.
    ///
    /// During the reclaim, the table accepts every lock that the session reports as held. After
    /// that, it accepts only the byte ranges that it has already recorded for this owner.
    pub(crate) fn update(&mut self, session: SessionId, state: LockState, out: Outbox<'_>) {
        let LockState { file: name, owner, pid, version, spans, held, wants } = state;
        let who = (session, owner);
        let file = self.files.entry(name.clone()).or_default();
        let owned = file.owners.entry(who).or_default();
        let before = owned.entries();
        let known = match self.open {
            true => held.into_iter().flat_map(|l| owned.effective.parts_of(l)).collect(),
            false => held,
        };
        owned.pid = pid;
        owned.unclaimed = false;
        let wanted: BTreeSet<u64> = wants.iter().map(|want| want.id).collect();
        let is_same = owned.update(spans.unwrap_or_else(|| vec![Lock::WHOLE]), known, &wanted);
        let waits: BTreeSet<u64> = owned.waits.iter().map(|w| w.id).collect();
        let granted: BTreeSet<u64> = owned.granted.iter().map(|(id, _)| *id).collect();
        let after = owned.entries();
        let sum = self.entries.entry(session).or_default();
        *sum = *sum + after - before;
        self.by_owner.entry(who).or_default().insert(name.clone());
        // Every waiter repeats its state each second, which must not cost a pass over the queue.
        let is_repeated = is_same && after > 0 && after == before && wants.iter().all(|want| waits.contains(&want.id));
        for want in wants {
            if granted.contains(&want.id) {
                // The grant may have been lost, so resend it.
                out.push(resolved(&name, who, want.id, Verdict::Granted));
            } else if !waits.contains(&want.id) {
                self.handle_request(&name, who, want, out);
            }
        }
        out.push((session, LockNotice::Acknowledged { file: name.clone(), owner, version, takes_spans: true }));
        if !is_repeated {
            self.progress(&name, out);
        }
    }

    /// Starts granting requests. Called once the sessions have reclaimed their locks.
    pub(crate) fn open(&mut self, out: Outbox<'_>) {
        if self.open {
            return;
        }
        self.open = true;
        let waiting: Vec<LockFile> =
            self.files.iter().filter(|(_, f)| !f.queue.is_empty()).map(|(name, _)| name.clone()).collect();
        for name in waiting {
            let Some(file) = self.files.get_mut(&name) else { continue };
            for (who, id) in std::mem::take(&mut file.queue) {
                if let Some(want) = self.take_wait(&name, who, id) {
                    self.handle_request(&name, who, want, out);
                }
            }
            self.progress(&name, out);
        }
    }

    /// Starts a new incarnation of a session. Its waiting requests are dropped, and its locks stay
    /// reserved up to the deadline `until`. [`LockTable::end_unclaimed`] enforces that deadline.
    pub(crate) fn begin_incarnation(&mut self, session: SessionId, until: Moment, out: Outbox<'_>) {
        self.claims.insert(session, until);
        self.replace(session, out, |owned| {
            // Treat granted locks as held, because the session may have received the grants.
            let pid = owned.pid;
            let held = owned.effective.clone();
            let has = std::mem::take(&mut owned.effective);
            *owned = OwnerLocks { pid, held, effective: has, unclaimed: true, ..OwnerLocks::default() };
        });
    }

    /// Returns whether a new incarnation of `session` still has time to report its locks.
    pub(crate) fn awaits(&self, session: SessionId) -> bool {
        self.claims.contains_key(&session)
    }

    /// Releases the locks of owners that did not report in time after their session started a new
    /// incarnation.
    pub(crate) fn end_unclaimed(&mut self, now: Moment, out: Outbox<'_>) {
        let due: Vec<SessionId> = self.claims.iter().filter(|(_, until)| **until <= now).map(|(s, _)| *s).collect();
        for session in due {
            self.claims.remove(&session);
            self.replace(session, out, |owned| {
                if owned.unclaimed {
                    *owned = OwnerLocks::default();
                }
            });
        }
    }

    /// Removes all locks and requests of a session that has ended.
    pub(crate) fn end(&mut self, session: SessionId, out: Outbox<'_>) {
        self.replace(session, out, |owned| *owned = OwnerLocks::default());
        self.claims.remove(&session);
        self.entries.remove(&session);
    }

    /// Returns the number of held locks and the number of waiting requests.
    pub(crate) fn counts(&self) -> (usize, usize) {
        let owned = || self.files.values().flat_map(|f| f.owners.values());
        (owned().map(|o| o.effective.locks().len()).sum(), owned().map(|o| o.waits.len()).sum())
    }

    /// Applies `change` to each owner of `session` on each file, then grants any requests that this
    /// unblocks.
    fn replace(&mut self, session: SessionId, out: Outbox<'_>, mut change: impl FnMut(&mut OwnerLocks)) {
        let owners = self.by_owner.range((session, LockOwner(0))..=(session, LockOwner(u64::MAX)));
        let all: Vec<(OwnerId, LockFile)> =
            owners.flat_map(|(w, files)| files.iter().map(|f| (*w, f.clone()))).collect();
        for (who, name) in all {
            let Some(file) = self.files.get_mut(&name) else { continue };
            if let Some(owned) = file.owners.get_mut(&who) {
                let before = owned.entries();
                change(owned);
                let sum = self.entries.entry(session).or_default();
                *sum = *sum + owned.entries() - before;
                let waits = |id: u64| owned.waits.iter().any(|w| w.id == id);
                file.queue.retain(|(other, id)| *other != who || waits(*id));
            }
            self.progress(&name, out);
        }
    }

    fn take_wait(&mut self, name: &LockFile, who: OwnerId, id: u64) -> Option<LockRequest> {
        let owned = self.files.get_mut(name)?.owners.get_mut(&who)?;
        let at = owned.waits.iter().position(|w| w.id == id)?;
        *self.entries.entry(who.0).or_default() -= 1;
        Some(owned.waits.swap_remove(at))
    }

    /// Grants, denies or queues a new request.
    fn handle_request(&mut self, name: &LockFile, who: OwnerId, want: LockRequest, out: Outbox<'_>) {
        let mut resolve = |verdict| out.push(resolved(name, who, want.id, verdict));
        if self.open && name.is_any() && want.wait_mode == WaitMode::Test {
            let mut of_source = self.files.iter().filter(|(other, _)| other.as_bytes().starts_with(name.as_bytes()));
            let held = of_source.find_map(|(_, file)| file.first_conflict(who, &want.lock));
            return resolve(held.map_or(Verdict::Granted, |(_, by)| Verdict::Denied { by, pid: 0 }));
        }
        let Some(file) = self.files.get_mut(name) else { return };
        let against = if self.open { file.first_conflict(who, &want.lock) } else { None };
        if self.open && against.is_none() && want.wait_mode == WaitMode::Test {
            return resolve(Verdict::Granted);
        }
        if let Some((holder, by)) = against {
            if want.wait_mode != WaitMode::Wait {
                let pid = if holder.0 == who.0 { file.owners.get(&holder).map_or(0, |o| o.pid) } else { 0 };
                return resolve(Verdict::Denied { by, pid });
            }
            if self.would_deadlock(name, who, &want.lock) {
                return resolve(Verdict::Deadlock);
            }
        }
        let entries = self.entries.entry(who.0).or_default();
        if *entries >= ENTRIES_MAX {
            return resolve(Verdict::TooMany);
        }
        let Some(file) = self.files.get_mut(name) else {
            return resolve(Verdict::TooMany);
        };
        let owned = file.owners.entry(who).or_default();
        if owned.entries() >= LOCKS_MAX {
            return resolve(Verdict::TooMany);
        }
        *entries += 1;
        if self.open && against.is_none() {
            owned.granted.push((want.id, want.lock));
            owned.effective.set(want.lock);
            return resolve(Verdict::Granted);
        }
        owned.waits.push(want);
        file.queue.push_back((who, want.id));
    }

    /// Grants the waiting requests that no longer conflict, and removes empty entries.
    fn progress(&mut self, name: &LockFile, out: Outbox<'_>) {
        let Some(file) = self.files.get_mut(name) else { return };
        // Repeat, because a grant may downgrade an exclusive lock that blocked an earlier request.
        while self.open && file.grant_some(name, out) {}
        let by_owner = &mut self.by_owner;
        let mut idle = Vec::new();
        file.owners.retain(|who, owned| {
            if owned.is_empty() {
                idle.push(*who);
            }
            !owned.is_empty()
        });
        for who in idle {
            if let Some(files) = by_owner.get_mut(&who) {
                files.remove(name);
                if files.is_empty() {
                    by_owner.remove(&who);
                }
            }
        }
        if file.owners.is_empty() {
            self.files.remove(name);
        }
    }

    /// Returns whether `who` would end up waiting for itself if it waited for `lock`.
    fn would_deadlock(&self, name: &LockFile, who: OwnerId, lock: &Lock) -> bool {
        let Some(file) = self.files.get(name) else { return false };
        let mut next: Vec<OwnerId> = file.blockers(who, lock).collect();
        let mut seen = BTreeSet::new();
        while let Some(owner) = next.pop() {
            if owner == who {
                return true;
            }
            if !seen.insert(owner) {
                continue;
            }
            for file in self.by_owner.get(&owner).into_iter().flatten().filter_map(|name| self.files.get(name)) {
                let waits = file.owners.get(&owner).map_or(&[][..], |o| &o.waits);
                for w in waits {
                    next.extend(file.blockers(owner, &w.lock));
                }
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_common::id::SourceId;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn file(n: u8) -> LockFile {
        LockFile::new(SourceId([0; 16]), &[n]).expect("the file id should be short enough")
    }

    fn lock(start: u64, end: u64, exclusive: bool) -> Lock {
        Lock { start, end, exclusive }
    }

    const LEASE: Moment = Moment::from_secs(10);

    /// Simulates the client side of several sessions, each with one owner.
    struct Sim {
        table: LockTable,
        now: Moment,
        ids: u64,
        /// The held locks and pending requests as the client sees them, by session and file.
        known: BTreeMap<(u64, u8), (LockSet, Vec<LockRequest>)>,
        /// The (session, file) pairs that have not been reported in the current incarnation.
        silent: BTreeSet<(u64, u8)>,
        verdicts: BTreeMap<u64, Verdict>,
    }

    impl Sim {
        fn new() -> Sim {
            let mut table = LockTable::default();
            table.open(&mut Vec::new());
            Sim {
                table,
                now: Moment::ZERO,
                ids: 0,
                known: BTreeMap::new(),
                silent: BTreeSet::new(),
                verdicts: BTreeMap::new(),
            }
        }

        fn state(&self, s: u64, f: u8) -> LockState {
            let (held, wants) = self.known.get(&(s, f)).cloned().unwrap_or_default();
            let held = held.locks().to_vec();
            LockState { file: file(f), owner: LockOwner(s), pid: s as u32, version: 1, spans: None, held, wants }
        }

        fn send_state(&mut self, s: u64, f: u8) {
            let mut out = Vec::new();
            self.table.update(SessionId(s), self.state(s, f), &mut out);
            self.silent.remove(&(s, f));
            self.receive(out);
        }

        /// Simulates a new mount process that takes over the locks of its predecessor.
        fn begin_incarnation(&mut self, s: u64) {
            for (key, (_, wants)) in self.known.iter_mut().filter(|(key, _)| key.0 == s) {
                wants.clear();
                self.silent.insert(*key);
            }
            let mut out = Vec::new();
            self.table.begin_incarnation(SessionId(s), self.now + LEASE, &mut out);
            self.receive(out);
        }

        fn pass(&mut self, time: Moment) {
            self.now += time;
            let mut out = Vec::new();
            self.table.end_unclaimed(self.now, &mut out);
            let over: Vec<u64> = self.silent.iter().map(|(s, _)| *s).collect();
            for s in over.into_iter().filter(|s| !self.table.claims.contains_key(&SessionId(*s))) {
                self.known.retain(|key, _| key.0 != s || !self.silent.contains(key));
                self.silent.retain(|key| key.0 != s);
            }
            self.receive(out);
        }

        fn receive(&mut self, out: Vec<(SessionId, LockNotice)>) {
            for (_, notice) in out {
                let LockNotice::Resolved { id, verdict, .. } = notice else { continue };
                self.verdicts.insert(id, verdict);
                for (held, wants) in self.known.values_mut() {
                    let Some(at) = wants.iter().position(|w| w.id == id) else { continue };
                    let want = wants.remove(at);
                    if verdict == Verdict::Granted && want.wait_mode != WaitMode::Test {
                        held.set(want.lock);
                    }
                }
            }
        }

        fn want(&mut self, s: u64, f: u8, lock: Lock, wait_mode: WaitMode) -> u64 {
            self.ids += 1;
            let want = LockRequest { id: self.ids, lock, wait_mode };
            self.known.entry((s, f)).or_default().1.push(want);
            self.send_state(s, f);
            self.ids
        }

        fn unlock(&mut self, s: u64, f: u8, start: u64, end: u64) {
            self.known.entry((s, f)).or_default().0.clear(start, end);
            self.send_state(s, f);
        }

        fn verdict(&self, id: u64) -> Option<Verdict> {
            self.verdicts.get(&id).copied()
        }
    }

    #[test]
    fn conflicting_requests_are_denied_or_wait_for_the_unlock() {
        let mut sim = Sim::new();
        let a = sim.want(1, 0, lock(0, 9, true), WaitMode::Try);
        let b = sim.want(2, 0, lock(10, 19, true), WaitMode::Try);
        assert_eq!((sim.verdict(a), sim.verdict(b)), (Some(Verdict::Granted), Some(Verdict::Granted)));
        let denied = Verdict::Denied { by: lock(0, 9, true), pid: 0 };
        let c = sim.want(2, 0, lock(5, 6, false), WaitMode::Try);
        let d = sim.want(2, 0, lock(5, 6, false), WaitMode::Test);
        assert_eq!((sim.verdict(c), sim.verdict(d)), (Some(denied), Some(denied)));
        let e = sim.want(2, 0, lock(5, 6, false), WaitMode::Wait);
        let f = sim.want(3, 0, lock(4, 8, false), WaitMode::Wait);
        sim.unlock(1, 0, 0, 5);
        assert_eq!((sim.verdict(e), sim.verdict(f)), (None, None));
        sim.unlock(1, 0, 6, 7);
        assert_eq!((sim.verdict(e), sim.verdict(f)), (Some(Verdict::Granted), None));
        let mut out = Vec::new();
        sim.table.end(SessionId(1), &mut out);
        sim.receive(out);
        assert_eq!(sim.verdict(f), Some(Verdict::Granted));
        sim.unlock(2, 0, 0, u64::MAX);
        sim.unlock(3, 0, 0, u64::MAX);
        assert_eq!((sim.table.counts(), sim.table.files.len(), sim.table.by_owner.len()), ((0, 0), 0, 0));
    }

    #[test]
    fn a_request_that_would_deadlock_is_refused() {
        let mut sim = Sim::new();
        for s in 1..=3 {
            sim.want(s, s as u8, lock(0, 0, true), WaitMode::Try);
        }
        assert_eq!(sim.want(1, 2, lock(0, 0, true), WaitMode::Wait), 4);
        assert_eq!(sim.want(2, 3, lock(0, 0, false), WaitMode::Wait), 5);
        let closing = sim.want(3, 1, lock(0, 5, false), WaitMode::Wait);
        assert_eq!((sim.verdict(4), sim.verdict(5), sim.verdict(closing)), (None, None, Some(Verdict::Deadlock)));
        sim.unlock(3, 3, 0, 0);
        assert_eq!((sim.verdict(5), sim.verdict(4)), (Some(Verdict::Granted), None));
    }

    #[test]
    fn a_lost_grant_is_resent_and_a_cancelled_grant_is_released() {
        let mut sim = Sim::new();
        let want = LockRequest { id: 1, lock: lock(0, 9, true), wait_mode: WaitMode::Wait };
        sim.known.insert((1, 0), (LockSet::default(), vec![want]));
        let mut out = Vec::new();
        for _ in 0..2 {
            out.clear();
            sim.table.update(SessionId(1), sim.state(1, 0), &mut out);
            assert_eq!(out[0], resolved(&file(0), (SessionId(1), LockOwner(1)), 1, Verdict::Granted));
        }
        let waits = sim.want(2, 0, lock(0, 0, false), WaitMode::Wait);
        sim.known.insert((1, 0), Default::default());
        sim.send_state(1, 0);
        assert_eq!(sim.verdict(waits), Some(Verdict::Granted));
    }

    #[test]
    fn a_new_leader_grants_nothing_before_all_have_claimed() {
        let mut sim = Sim::new();
        sim.want(1, 0, lock(0, 9, true), WaitMode::Try);
        sim.table = LockTable::default();
        let test = sim.want(2, 0, lock(0, 0, false), WaitMode::Test);
        let wait = sim.want(2, 0, lock(0, 0, false), WaitMode::Wait);
        assert_eq!((sim.verdict(test), sim.verdict(wait)), (None, None));
        sim.send_state(1, 0);
        let mut out = Vec::new();
        sim.table.open(&mut out);
        sim.receive(out);
        assert_eq!(sim.verdict(test), Some(Verdict::Denied { by: lock(0, 9, true), pid: 0 }));
        assert_eq!(sim.verdict(wait), None);
        sim.unlock(1, 0, 0, 9);
        assert_eq!(sim.verdict(wait), Some(Verdict::Granted));
        // After the reclaim, the table ignores reported locks that it never granted.
        sim.known.entry((3, 0)).or_default().0.set(lock(0, 100, true));
        sim.send_state(3, 0);
        let other = sim.want(1, 0, lock(50, 60, true), WaitMode::Try);
        assert_eq!(sim.verdict(other), Some(Verdict::Granted));
    }

    #[test]
    fn a_new_incarnation_can_reclaim_its_locks() {
        let mut sim = Sim::new();
        sim.want(1, 0, lock(0, 9, true), WaitMode::Try);
        let first = sim.want(2, 0, lock(0, 0, false), WaitMode::Wait);
        sim.begin_incarnation(1);
        let denied = Verdict::Denied { by: lock(0, 9, true), pid: 0 };
        let tried = sim.want(3, 0, lock(9, 9, false), WaitMode::Try);
        assert_eq!((sim.verdict(first), sim.verdict(tried)), (None, Some(denied)));
        // The reported lock omits part of the old lock and also extends beyond it.
        sim.pass(LEASE / 2);
        sim.known.insert((1, 0), Default::default());
        sim.known.entry((1, 0)).or_default().0.set(lock(5, 20, true));
        sim.send_state(1, 0);
        assert_eq!(sim.verdict(first), Some(Verdict::Granted));
        sim.pass(LEASE);
        let more = sim.want(3, 0, lock(10, 20, true), WaitMode::Try);
        let tried = sim.want(3, 0, lock(9, 9, false), WaitMode::Try);
        let denied = Verdict::Denied { by: lock(5, 9, true), pid: 0 };
        assert_eq!((sim.verdict(more), sim.verdict(tried)), (Some(Verdict::Granted), Some(denied)));
    }

    #[test]
    fn unclaimed_locks_are_released_at_the_deadline() {
        let mut sim = Sim::new();
        sim.want(1, 0, lock(0, 9, true), WaitMode::Try);
        sim.want(1, 1, lock(0, 9, true), WaitMode::Try);
        sim.begin_incarnation(1);
        sim.send_state(1, 1);
        sim.pass(LEASE / 2);
        // The successor process crashes too.
        sim.begin_incarnation(1);
        sim.send_state(1, 1);
        let waits = sim.want(2, 0, lock(5, 5, true), WaitMode::Wait);
        sim.pass(LEASE - Moment::from_millis(1));
        assert_eq!(sim.verdict(waits), None);
        sim.pass(Moment::from_millis(1));
        let claimed = sim.want(2, 1, lock(5, 5, true), WaitMode::Wait);
        assert_eq!((sim.verdict(waits), sim.verdict(claimed)), (Some(Verdict::Granted), None));
        // It is too late to claim the released lock.
        sim.known.entry((1, 0)).or_default().0.set(lock(0, 9, true));
        sim.send_state(1, 0);
        let rest = sim.want(2, 0, lock(0, 9, true), WaitMode::Try);
        assert_eq!(sim.verdict(rest), Some(Verdict::Granted));
    }

    #[test]
    fn an_unreceived_grant_is_released_when_the_new_incarnation_reports() {
        let mut sim = Sim::new();
        sim.want(1, 0, lock(0, 9, true), WaitMode::Try);
        let mut state = sim.state(1, 0);
        state.wants.push(LockRequest { id: 90, lock: lock(20, 29, true), wait_mode: WaitMode::Try });
        sim.table.update(SessionId(1), state, &mut Vec::new());
        sim.begin_incarnation(1);
        let waits = sim.want(2, 0, lock(20, 20, true), WaitMode::Wait);
        assert_eq!(sim.verdict(waits), None, "session 1 may have received the grant, so it must stay reserved");
        sim.send_state(1, 0);
        let tried = sim.want(2, 0, lock(0, 0, true), WaitMode::Try);
        let denied = Verdict::Denied { by: lock(0, 9, true), pid: 0 };
        assert_eq!((sim.verdict(waits), sim.verdict(tried)), (Some(Verdict::Granted), Some(denied)));
    }

    #[test]
    fn a_new_incarnation_drops_waiting_requests() {
        let mut sim = Sim::new();
        sim.want(2, 0, lock(0, 9, true), WaitMode::Try);
        let old = sim.want(1, 0, lock(0, 0, true), WaitMode::Wait);
        let waits = sim.want(3, 0, lock(0, 0, true), WaitMode::Wait);
        sim.begin_incarnation(1);
        assert_eq!(sim.table.counts(), (1, 1));
        // The new incarnation may reuse request ids.
        let again = LockRequest { id: old, lock: lock(5, 5, true), wait_mode: WaitMode::Wait };
        sim.known.entry((1, 0)).or_default().1.push(again);
        sim.send_state(1, 0);
        sim.unlock(2, 0, 0, 4);
        assert_eq!((sim.verdict(old), sim.verdict(waits)), (None, Some(Verdict::Granted)));
        sim.unlock(2, 0, 5, 9);
        assert_eq!((sim.verdict(old), sim.table.counts()), (Some(Verdict::Granted), (2, 0)));
    }

    #[test]
    fn resending_a_downgrade_keeps_the_surrounding_lock() {
        let mut sim = Sim::new();
        sim.want(1, 0, lock(0, 9, true), WaitMode::Try);
        let mut state = sim.state(1, 0);
        state.wants.push(LockRequest { id: 90, lock: lock(4, 5, false), wait_mode: WaitMode::Wait });
        for _ in 0..2 {
            sim.table.update(SessionId(1), state.clone(), &mut Vec::new());
        }
        let weaker = sim.want(2, 0, lock(4, 5, false), WaitMode::Try);
        let around = sim.want(2, 0, lock(6, 6, false), WaitMode::Try);
        let denied = Verdict::Denied { by: lock(6, 9, true), pid: 0 };
        assert_eq!((sim.verdict(weaker), sim.verdict(around)), (Some(Verdict::Granted), Some(denied)));
    }

    proptest! {
        #[test]
        fn partial_states_lead_to_the_same_table_as_whole_ones(steps in vec((0u64..12, 0u64..12, 0u8..4), 1..40)) {
            let (mut whole, mut partial) = (Sim::new(), Sim::new());
            let mut changed = Vec::new();
            for (id, (a, b, what)) in (1..).zip(steps) {
                let l = lock(a.min(b), a.max(b), what == 0);
                let held = &mut whole.known.entry((1, 0)).or_default().0;
                let mut wants = vec![LockRequest { id, lock: l, wait_mode: WaitMode::Try }];
                if what == 2 {
                    held.clear(l.start, l.end);
                    changed.push(l);
                    wants.clear();
                }
                let within = held.within(&changed);
                let state = LockState { wants, ..whole.state(1, 0) };
                let part = LockState { spans: Some(std::mem::take(&mut changed)), held: within, ..state.clone() };
                whole.table.update(SessionId(1), state, &mut Vec::new());
                partial.table.update(SessionId(1), part, &mut Vec::new());
                // The last kind of request is cancelled before its grant arrives.
                if what < 2 {
                    whole.known.entry((1, 0)).or_default().0.set(l);
                    changed.push(l);
                }
                let of = |sim: &Sim| Some(sim.table.files.get(&file(0))?.owners.values().next()?.effective.clone());
                prop_assert_eq!(of(&whole), of(&partial));
            }
        }

        #[test]
        fn held_locks_never_conflict_and_requests_only_wait_for_conflicts(
            steps in vec((1u64..5, 0u8..2, 0u64..8, 0u64..8, any::<bool>(), 0u8..10), 1..60)
        ) {
            let mut sim = Sim::new();
            for (s, f, a, b, exclusive, what) in steps {
                let l = lock(a.min(b), a.max(b), exclusive);
                match what {
                    0..=2 => drop(sim.want(s, f, l, WaitMode::Wait)),
                    3 => drop(sim.want(s, f, l, WaitMode::Try)),
                    4..=5 => sim.unlock(s, f, l.start, l.end),
                    6 => {
                        sim.known.entry((s, f)).or_default().1.clear();
                        sim.send_state(s, f);
                    }
                    7 => {
                        let mut out = Vec::new();
                        sim.table.end(SessionId(s), &mut out);
                        sim.known.retain(|(session, _), _| *session != s);
                        sim.silent.retain(|(session, _)| *session != s);
                        sim.receive(out);
                    }
                    8 => sim.begin_incarnation(s),
                    _ => sim.pass(LEASE / 2),
                }
                for ((s, f), (held, wants)) in &sim.known {
                    for ((t, g), (others, _)) in &sim.known {
                        let clash = f == g && s != t && held.locks().iter().any(|l| others.first_conflict(l).is_some());
                        prop_assert!(!clash, "sessions {s} and {t} hold conflicting locks on file {f}");
                    }
                    for want in wants {
                        let blocked = sim.known.iter().any(|((t, g), (o, _))| g == f && t != s && o.first_conflict(&want.lock).is_some());
                        prop_assert!(blocked, "session {s} waits on file {f} without a conflict: {want:?}");
                    }
                }
                let sums: usize = sim.table.files.values().flat_map(|f| f.owners.values()).map(OwnerLocks::entries).sum();
                prop_assert_eq!(sim.table.entries.values().sum::<usize>(), sums);
            }
        }
    }
}
