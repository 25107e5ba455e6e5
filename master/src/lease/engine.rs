//! The lease engine's entry point, session tracking and timers.
//!
//! The engine is a pure state machine. The lease server (`server.rs`) feeds it [`Event`]s and
//! executes the resulting [`Effect`]s. The engine's state is not replicated. A new leader rebuilds
//! the state from *claims*, in which sessions report the leases that they hold. This step is called
//! the *reclaim*.
//!
//! A session is one mount's registration, and an *incarnation* is one lifetime of a session. To
//! *fence* an incarnation is to end it so that others can get its leases. A *recall* asks a holder
//! to release a lease. A *split* file is leased separately from its directory. `term` is the number
//! of the leader epoch (one period of leadership), not the Raft term.
//!
//! All timers live in one ordered set and are never cancelled. Each is checked against the current
//! state when it fires, so a renewal does not have to touch the set.

use super::quiet::LastChanges;
use super::subtree::{Subtree, SubtreeState};
use super::table::{Dir, Hold, Split};
use efc_common::id::{Incarnation, SessionId};
use efc_common::lease::{
    DirKey, FileKey, GrantNumber, LeaseNotice, LeaseRequest, LeaseSpec, LeaseTimings, Mode, Moment, RefusalReason,
    RequestId, Scope,
};
use std::collections::{BTreeMap, BTreeSet};

/// Limits on the number of leases and waiting requests.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// The maximum number of requests in the queue of one directory or split file.
    pub queue: usize,
    /// The maximum number of split files per directory. Beyond it, a request for a file is treated
    /// as a request for the directory.
    pub splits: usize,
    /// The maximum number of subtree leases, held or requested.
    pub subtrees: usize,
    /// The maximum number of waiting requests per session.
    pub session_waits: usize,
    /// The soft limit on leases per session. Above it, the oldest lease is recalled. At twice the
    /// limit, requests are refused.
    pub session_leases: usize,
    /// Like `session_leases`, but for all sessions together.
    pub leases: usize,
}

impl Default for Bounds {
    fn default() -> Self {
        Bounds {
            queue: 1024,
            splits: 1024,
            subtrees: 256,
            session_waits: 4096,
            session_leases: 100_000,
            leases: 2_000_000,
        }
    }
}

/// An input to the engine.
#[derive(Debug, Clone)]
pub enum Event {
    /// This master has become the leader. The engine resets and waits for the sessions' claims.
    EpochStarted {
        /// The number of the new leader epoch, which is higher than all earlier ones.
        term: u64,
        /// The sessions that already exist and may hold leases.
        sessions: Vec<(SessionId, Incarnation)>,
    },
    /// A check that started after [`Effect::Prove`] has confirmed that this master is the leader.
    Proved {
        /// The term that was confirmed.
        term: u64,
    },
    /// Raft has committed a new incarnation of a session.
    ///
    /// The new incarnation inherits the exclusive leases of directories and files, because it may
    /// have inherited their unflushed changes. It learns of them only by asking, or by a recall.
    ///
    /// After a leader change, the engine waits for each session to report its leases and locks. If
    /// the old incarnation had not reported yet, the engine waits for the new one, which may still
    /// hold locks.
    SessionUp {
        /// The session that has started.
        session: SessionId,
        /// The new incarnation.
        incarnation: Incarnation,
    },
    /// A session has sent a renewal.
    Renewed {
        /// The sender.
        session: SessionId,
        /// The sender's incarnation.
        incarnation: Incarnation,
    },
    /// Raft has committed the end of an incarnation, either at the session's request or after
    /// [`Effect::Fence`].
    SessionEnded {
        /// The session that has ended.
        session: SessionId,
        /// The incarnation that has ended.
        incarnation: Incarnation,
    },
    /// A session has sent a lease message.
    Received {
        /// The sender.
        session: SessionId,
        /// The sender's incarnation.
        incarnation: Incarnation,
        /// The message.
        message: LeaseRequest,
    },
    /// No lease may be granted in or above these directories until the next such event. Workers
    /// are uploading the files that dead mounts have left there.
    Barred(Vec<DirKey>),
    /// Time has passed.
    Tick,
}

/// An action that the engine's caller must perform.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "nearly all effects are notices")]
pub enum Effect {
    /// Send a notice to a session.
    Notify {
        /// The recipient.
        session: SessionId,
        /// The recipient's incarnation.
        incarnation: Incarnation,
        /// The notice to send.
        notice: LeaseNotice,
    },
    /// Acknowledge a renewal after proving, with a Raft quorum, that this master still leads. The
    /// proof must start after the renewal arrived, because this master may have been replaced since
    /// an earlier proof.
    Renew {
        /// The session that sent the renewal.
        session: SessionId,
        /// The session's incarnation.
        incarnation: Incarnation,
    },
    /// Refuse a renewal.
    RefuseRenewal {
        /// The session that sent the renewal.
        session: SessionId,
        /// The session's incarnation.
        incarnation: Incarnation,
        /// The reason for the refusal.
        reason: RefusalReason,
    },
    /// Commit the end of an incarnation through Raft, then report [`Event::SessionEnded`]. The
    /// effect repeats until then.
    Fence {
        /// The session that stopped renewing or ignored a recall.
        session: SessionId,
        /// The incarnation to end.
        incarnation: Incarnation,
    },
    /// Prove that this master still leads, then report [`Event::Proved`]. The effect repeats until
    /// then.
    Prove {
        /// The term to confirm.
        term: u64,
    },
}

/// The sizes of the engine's tables, for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// Sessions that may hold leases.
    pub sessions: usize,
    /// Leases held.
    pub leases: usize,
    /// Requests that are waiting.
    pub waiting: usize,
}

/// The startup phases of a new leader, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// The engine accepts claims and queues new requests.
    Claims,
    /// All sessions have reclaimed, or their time is up. The engine waits for a proof of
    /// leadership.
    Proof,
    Serving,
}

/// A timer. It may be obsolete by the time it fires.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Due {
    Phase,
    Session(SessionId),
    Recall(SessionId, Scope),
}

pub(super) struct SessionLeases {
    pub(super) incarnation: Incarnation,
    /// The session is fenced unless it renews by this time.
    deadline: Moment,
    /// Whether the engine has decided to fence the session. The decision is final.
    ending: bool,
    pub(super) holds: BTreeMap<GrantNumber, Scope>,
    pub(super) waits: BTreeSet<LeaseSpec>,
    /// The highest grant number recalled so far because the session held too many leases.
    pub(super) shed: GrantNumber,
}

/// The current time and the output list during one call to [`Engine::on`].
pub(super) struct EventContext<'a> {
    pub(super) now: Moment,
    pub(super) out: &'a mut Vec<Effect>,
}

/// Tracks the holders and waiters of all leases, and decides on grants and recalls.
pub struct Engine {
    pub(super) times: LeaseTimings,
    pub(super) bounds: Bounds,
    pub(super) term: u64,
    pub(super) phase: Phase,
    /// The number of the latest grant.
    pub(super) number: GrantNumber,
    /// The counter that orders requests by arrival.
    pub(super) arrivals: u64,
    pub(super) sessions: BTreeMap<SessionId, SessionLeases>,
    /// The sessions that have not finished reclaiming, each with its latest reclaim request and the
    /// parts received so far.
    pub(super) pending_reclaims: BTreeMap<SessionId, (RequestId, BTreeSet<usize>)>,
    pub(super) dirs: BTreeMap<DirKey, Dir>,
    /// The directories in which requests are waiting, for the directory itself or for a file.
    pub(super) queued: BTreeSet<DirKey>,
    pub(super) subtrees: Vec<Subtree>,
    /// See [`Event::Barred`].
    pub(super) barred: Vec<DirKey>,
    pub(super) changes: LastChanges,
    /// The number of sessions that are about to be fenced.
    ending: usize,
    /// All leases, oldest first.
    pub(super) grants: BTreeMap<GrantNumber, SessionId>,
    /// The highest grant number recalled so far because the cluster held too many leases.
    pub(super) shed: GrantNumber,
    due: BTreeSet<(Moment, Due)>,
}

impl Engine {
    /// Creates an engine without sessions. [`Event::EpochStarted`] activates it.
    pub fn new(times: LeaseTimings, bounds: Bounds) -> Self {
        Engine {
            times,
            bounds,
            term: 0,
            phase: Phase::Claims,
            number: GrantNumber::default(),
            arrivals: 0,
            sessions: BTreeMap::new(),
            pending_reclaims: BTreeMap::new(),
            dirs: BTreeMap::new(),
            queued: BTreeSet::new(),
            subtrees: Vec::new(),
            barred: Vec::new(),
            changes: LastChanges::default(),
            ending: 0,
            grants: BTreeMap::new(),
            shed: GrantNumber::default(),
            due: BTreeSet::new(),
        }
    }

    /// Handles an event, fires expired timers, and appends the effects to `out`. `now` must never
    /// decrease.
    pub fn on(&mut self, now: Moment, event: Event, out: &mut Vec<Effect>) {
        let t = &mut EventContext { now, out };
        match event {
            Event::EpochStarted { term, sessions } => self.start_epoch(t, term, sessions),
            Event::Proved { term } if term == self.term && self.phase == Phase::Proof => self.serve(t),
            Event::Proved { .. } => {}
            Event::SessionUp { session, incarnation } => self.session_up(t, session, incarnation),
            Event::Renewed { session, incarnation } => self.renewed(t, session, incarnation),
            Event::SessionEnded { session, incarnation } => {
                if self.sessions.get(&session).is_some_and(|s| s.incarnation <= incarnation) {
                    self.end(t, session);
                }
            }
            Event::Received { session, incarnation, message } => self.handle_message(t, session, incarnation, message),
            Event::Barred(prefixes) => {
                for prefix in std::mem::replace(&mut self.barred, prefixes) {
                    self.changes.record(&Scope::Subtree(prefix.clone()), now);
                    self.advance_below(t, &prefix);
                }
            }
            Event::Tick => {}
        }
        self.run_due(t);
    }

    /// Returns when the next [`Event::Tick`] is needed, or `None` if no timer is set.
    pub fn next_due(&self) -> Option<Moment> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Returns the numbers of sessions, leases and waiting requests.
    pub fn counts(&self) -> Counts {
        let waiting = self.sessions.values().map(|s| s.waits.len()).sum();
        Counts { sessions: self.sessions.len(), leases: self.grants.len(), waiting }
    }

    pub(super) fn schedule(&mut self, at: Moment, due: Due) {
        self.due.insert((at, due));
    }

    fn start_epoch(&mut self, t: &mut EventContext<'_>, term: u64, sessions: Vec<(SessionId, Incarnation)>) {
        *self = Engine::new(self.times, self.bounds);
        self.term = term;
        self.number = GrantNumber::before(term);
        for (session, incarnation) in sessions {
            self.insert_session(t.now, session, incarnation);
            self.pending_reclaims.insert(session, Default::default());
        }
        self.schedule(t.now + self.times.lease, Due::Phase);
        self.close_claims_if_complete(t);
    }

    /// Ends the claim phase early if every session has finished reclaiming.
    pub(super) fn close_claims_if_complete(&mut self, t: &mut EventContext<'_>) {
        if self.phase == Phase::Claims && self.pending_reclaims.is_empty() {
            self.close_claims(t);
        }
    }

    fn close_claims(&mut self, t: &mut EventContext<'_>) {
        self.phase = Phase::Proof;
        t.out.push(Effect::Prove { term: self.term });
        self.schedule(t.now + self.times.resend_interval, Due::Phase);
    }

    fn serve(&mut self, t: &mut EventContext<'_>) {
        self.phase = Phase::Serving;
        self.changes.since = t.now;
        self.pending_reclaims.clear();
        self.advance_subtrees(t);
        for key in self.dirs.keys().cloned().collect::<Vec<_>>() {
            self.advance_all(t, &key);
        }
    }

    fn insert_session(&mut self, now: Moment, session: SessionId, incarnation: Incarnation) {
        let deadline = now + self.times.lease;
        let shed = GrantNumber::before(self.term);
        let holds = BTreeMap::new();
        let waits = BTreeSet::new();
        self.sessions.insert(session, SessionLeases { incarnation, deadline, ending: false, holds, waits, shed });
        self.schedule(deadline, Due::Session(session));
    }

    fn session_up(&mut self, t: &mut EventContext<'_>, session: SessionId, incarnation: Incarnation) {
        if self.sessions.get(&session).is_some_and(|known| known.incarnation >= incarnation) {
            return;
        }
        let is_sound = self.sessions.get(&session).is_some_and(|known| !known.ending);
        let (kept, ended) = self.take_holds(t, session).into_iter().partition(|(_, scope)| {
            let is_exclusive = self.hold(session, scope).is_some_and(|hold| hold.mode == Mode::Exclusive);
            is_sound && is_exclusive && !matches!(scope, Scope::Subtree(_))
        });
        // The new incarnation numbers its requests from the start.
        self.pending_reclaims.entry(session).and_modify(|claims| *claims = Default::default());
        self.insert_session(t.now, session, incarnation);
        self.sessions.entry(session).and_modify(|new| new.holds = kept);
        self.end_holds(t, session, ended);
    }

    /// Returns whether this incarnation is current and may hold leases and locks.
    pub fn is_up(&self, session: SessionId, incarnation: Incarnation) -> bool {
        self.refusal_reason(session, incarnation).is_none()
    }

    /// Returns whether the reclaim has ended and the engine grants new leases.
    pub fn serves(&self) -> bool {
        self.phase == Phase::Serving
    }

    /// Returns whether a session is about to be fenced. It may still be resumed instead.
    pub fn is_fencing(&self) -> bool {
        self.ending > 0
    }

    /// Returns the reason to refuse this incarnation's messages, or `None` if they are accepted.
    fn refusal_reason(&self, session: SessionId, incarnation: Incarnation) -> Option<RefusalReason> {
        match self.sessions.get(&session) {
            Some(s) if s.incarnation > incarnation || s.incarnation == incarnation && s.ending => {
                Some(RefusalReason::Fenced)
            }
            Some(s) if s.incarnation == incarnation => None,
            _ => Some(RefusalReason::Unknown),
        }
    }

    fn renewed(&mut self, t: &mut EventContext<'_>, session: SessionId, incarnation: Incarnation) {
        if let Some(reason) = self.refusal_reason(session, incarnation) {
            t.out.push(Effect::RefuseRenewal { session, incarnation, reason });
            return;
        }
        if let Some(s) = self.sessions.get_mut(&session) {
            s.deadline = t.now + self.times.lease;
            t.out.push(Effect::Renew { session, incarnation });
        }
    }

    fn handle_message(
        &mut self,
        t: &mut EventContext<'_>,
        session: SessionId,
        incarnation: Incarnation,
        message: LeaseRequest,
    ) {
        let objection = self.refusal_reason(session, incarnation);
        match (message, objection) {
            (LeaseRequest::Acquire { request, wants }, Some(reason)) => {
                let refuse = |w: LeaseSpec| LeaseNotice::Refuse { request, requested: w.scope, reason };
                t.out.extend(wants.into_iter().map(|w| Effect::Notify { session, incarnation, notice: refuse(w) }));
            }
            (LeaseRequest::Acquire { request, wants }, None) => {
                for w in wants {
                    self.acquire(t, session, request, w);
                }
            }
            (LeaseRequest::Cancel { wants }, None) => self.cancel(t, session, &wants),
            (LeaseRequest::Split { scope }, None) => self.split_for(t, session, scope),
            (LeaseRequest::Peek(peek), None) if self.serves() => self.relay(t, session, peek),
            (LeaseRequest::Delay { scope }, None) => {
                if let Some(recall) = self.hold_mut(session, &scope).and_then(|h| h.recall.as_mut()) {
                    recall.unanswered_since = t.now;
                }
            }
            // Accept releases even from a session that is about to be fenced.
            (LeaseRequest::Release { scope, number, keep_shared, unflushed }, None | Some(RefusalReason::Fenced))
                if self.sessions.get(&session).is_some_and(|s| s.incarnation == incarnation) =>
            {
                self.note_unflushed(session, &scope, number, &unflushed);
                self.release(t, session, &scope, number, keep_shared);
            }
            (LeaseRequest::Reclaim { request, term, claims, part, parts, .. }, None) if term == self.term => {
                self.reclaim(t, session, request, claims);
                self.note_part(t, session, request, part, parts);
            }
            _ => {}
        }
    }

    fn end(&mut self, t: &mut EventContext<'_>, session: SessionId) {
        let holds = self.take_holds(t, session);
        self.end_holds(t, session, holds);
        self.pending_reclaims.remove(&session);
        self.close_claims_if_complete(t);
    }

    /// Removes a session with its requests, and returns its leases.
    fn take_holds(&mut self, t: &mut EventContext<'_>, session: SessionId) -> BTreeMap<GrantNumber, Scope> {
        self.drop_waits(t, session);
        let Some(ended) = self.sessions.remove(&session) else { return BTreeMap::new() };
        self.ending -= usize::from(ended.ending);
        ended.holds
    }

    /// Ends leases, and serves the waiters that this unblocks.
    fn end_holds(&mut self, t: &mut EventContext<'_>, session: SessionId, holds: BTreeMap<GrantNumber, Scope>) {
        let mut touched = BTreeSet::new();
        for (number, scope) in holds {
            self.grants.remove(&number);
            self.note_end_of_changes(t, session, &scope);
            self.remove_hold(session, &scope);
            match scope {
                Scope::Dir(key) | Scope::File(key, _) => drop(touched.insert(key)),
                Scope::Subtree(prefix) => self.advance_below(t, &prefix),
            }
        }
        for key in &touched {
            self.advance_all(t, key);
        }
    }

    fn drop_waits(&mut self, t: &mut EventContext<'_>, session: SessionId) -> Vec<(RequestId, LeaseSpec)> {
        let waits: Vec<LeaseSpec> =
            self.sessions.get(&session).map(|s| s.waits.iter().cloned().collect()).unwrap_or_default();
        let request = |w: &LeaseSpec| Some((self.waiter_mut(session, w)?.request, w.clone()));
        let requests = waits.iter().filter_map(request).collect();
        self.cancel(t, session, &waits);
        requests
    }

    fn run_due(&mut self, t: &mut EventContext<'_>) {
        while let Some((at, _)) = self.due.first()
            && *at <= t.now
        {
            let Some((at, due)) = self.due.pop_first() else { return };
            match due {
                Due::Phase => match self.phase {
                    Phase::Claims | Phase::Proof => self.close_claims(t),
                    Phase::Serving => {}
                },
                Due::Session(session) => self.session_due(t, session),
                Due::Recall(session, scope) => self.recall_due(t, at, session, &scope),
            }
        }
    }

    fn session_due(&mut self, t: &mut EventContext<'_>, session: SessionId) {
        let Some(s) = self.sessions.get(&session) else { return };
        let deadline = s.deadline;
        let incarnation = s.incarnation;
        if deadline > t.now {
            return self.schedule(deadline, Due::Session(session));
        }
        self.mark_for_fencing(t, session);
        t.out.push(Effect::Fence { session, incarnation });
        self.schedule(t.now + self.times.resend_interval, Due::Session(session));
    }

    /// Marks a session for fencing, and refuses its waiting and future requests.
    ///
    /// The session may keep using its leases until its last renewal expires. `session_due`
    /// therefore fences the session only at that deadline.
    fn mark_for_fencing(&mut self, t: &mut EventContext<'_>, session: SessionId) {
        for want in self.drop_waits(t, session) {
            self.refuse(t, session, want.0, want.1.scope, RefusalReason::Fenced);
        }
        if let Some(s) = self.sessions.get_mut(&session) {
            self.ending += usize::from(!std::mem::replace(&mut s.ending, true));
        }
    }

    /// Sends or resends a recall. If the recall has timed out, marks the session for fencing
    /// instead.
    fn recall_due(&mut self, t: &mut EventContext<'_>, at: Moment, session: SessionId, scope: &Scope) {
        let timeout = self.times.recall_timeout;
        let resend_interval = self.times.resend_interval;
        let Some(incarnation) = self.sessions.get(&session).filter(|s| !s.ending).map(|s| s.incarnation) else {
            return;
        };
        let Some(hold) = self.hold_mut(session, scope) else { return };
        let number = hold.number;
        let Some(recall) = hold.recall.as_mut().filter(|r| r.next == at) else { return };
        if t.now >= recall.unanswered_since + timeout {
            return self.mark_for_fencing(t, session);
        }
        recall.next = t.now + resend_interval;
        let notice = LeaseNotice::Recall { scope: scope.clone(), number, keep_shared: recall.keep_shared };
        t.out.push(Effect::Notify { session, incarnation, notice });
        self.schedule(t.now + resend_interval, Due::Recall(session, scope.clone()));
    }

    pub(super) fn split(&self, dir: &DirKey, file: &FileKey) -> Option<&Split> {
        self.dirs.get(dir)?.files.get(file)
    }

    pub(super) fn hold(&self, session: SessionId, scope: &Scope) -> Option<&Hold> {
        match scope {
            Scope::Dir(d) => self.dirs.get(d)?.holders.get(&session),
            Scope::File(d, f) => self.split(d, f)?.holders.get(&session),
            Scope::Subtree(p) => {
                self.subtrees.iter().filter(|s| s.session == session && s.prefix == *p).find_map(Subtree::held)
            }
        }
    }

    pub(super) fn hold_mut(&mut self, session: SessionId, scope: &Scope) -> Option<&mut Hold> {
        match scope {
            Scope::Dir(d) => self.dirs.get_mut(d)?.holders.get_mut(&session),
            Scope::File(d, f) => self.dirs.get_mut(d)?.files.get_mut(f)?.holders.get_mut(&session),
            Scope::Subtree(p) => {
                let mut own = self.subtrees.iter_mut().filter(|s| s.session == session && s.prefix == *p);
                own.find_map(|s| if let SubtreeState::Held(hold) = &mut s.state { Some(hold) } else { None })
            }
        }
    }

    pub(super) fn notify(&self, t: &mut EventContext<'_>, session: SessionId, notice: LeaseNotice) {
        if let Some(s) = self.sessions.get(&session) {
            t.out.push(Effect::Notify { session, incarnation: s.incarnation, notice });
        }
    }

    pub(super) fn refuse(
        &self,
        t: &mut EventContext<'_>,
        session: SessionId,
        request: RequestId,
        requested: Scope,
        reason: RefusalReason,
    ) {
        self.notify(t, session, LeaseNotice::Refuse { request, requested, reason });
    }
}
