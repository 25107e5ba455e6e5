//! The lease server, which connects the [`Engine`] and the advisory lock table to the gRPC streams
//! of the sessions. A session is one mount's registration with the masters.
//!
//! Messages, session changes and timer ticks are all handled under one briefly held lock. Outgoing
//! messages go to the stream's [`Outbox`]. Work that needs the other masters is left to the `tasks`
//! module.
//!
//! All state belongs to one *leader epoch*, a period of leadership. The epoch's number is committed
//! through Raft ([`crate::state::Command::StartEpoch`]) and serves as the engine's term. The Raft
//! term is not enough, because a leader that restarts quickly keeps its term but loses its memory.
//!
//! A replaced leader must not extend leases. A session's renewal is therefore acknowledged only
//! after a *proof* of leadership, which is a linearizable read that finds no later epoch. Likewise,
//! the expiry of a silent session only takes effect in the epoch that proposed it.
//!
//! Sessions start and end in the order of the Raft log. The server receives these changes through a
//! bounded channel. If the channel overflows, the server abandons its epoch, and the `coordinator`
//! task starts a new epoch.
//!
//! The lock table starts granting after the engine does, once the silent sessions have ended. Both
//! end a session at the same time. When a session starts a new incarnation (lifetime), its locks
//! stay reserved for one lease period.

use super::outbox::{Backlog, Outbox, OutgoingMessage};
use super::{Bounds, Effect, Engine, Event};
use crate::lock::LockTable;
use crate::raft::RaftNode;
use crate::state::{SessionChange, State};
use efc_common::hint::Hint;
use efc_common::id::{Incarnation, SessionId};
use efc_common::lease::{DirKey, LeaseNotice, LeaseRequest, LeaseTimings, Moment};
use efc_common::lock::{LockNotice, LockState};
use efc_common::metrics::{counter, gauge};
use efc_common::{Error, Kind, Result};
use efc_proto::lease::{ClientMessage, ServerMessage, Welcome};
use futures::stream::BoxStream;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;
use tokio::sync::{Notify, broadcast};
use tokio::time::Instant;

/// The maximum interval between timer ticks.
const TICK_MAX: Duration = Duration::from_millis(250);

/// A clock that skips the time during which this process was stalled. Otherwise, sessions could be
/// fenced (forcibly ended) just because the process was unable to receive their renewals.
struct Clock {
    now: Moment,
    last: Instant,
    /// The most that the clock advances between two readings. A longer gap counts as a stall.
    step: Duration,
}

impl Clock {
    fn read(&mut self) -> Moment {
        let now = Instant::now();
        self.now += (now - std::mem::replace(&mut self.last, now)).min(self.step);
        self.now
    }
}

/// The sending side of a session's current stream.
struct SessionStream {
    id: u64,
    incarnation: Incarnation,
    out: Outbox,
}

/// Identifies a connected stream in calls to the lease server.
pub(crate) struct StreamHandle {
    pub(crate) session: SessionId,
    pub(crate) incarnation: Incarnation,
    id: u64,
    pub(crate) backlog: Backlog,
}

/// A renewal that is waiting for a proof of leadership.
struct Renewal {
    stream: u64,
    number: u64,
}

/// The requests that one proof of leadership will satisfy.
pub(super) struct ProofBatch {
    pub(super) epoch: u64,
    renewals: HashMap<SessionId, Renewal>,
    /// Whether the engine is also waiting for the proof.
    engine: bool,
}

/// The directories that hold the replicated writes of mounts that are dead, or may be.
struct Bars {
    /// See [`State::barred`].
    orphaned: Vec<DirKey>,
    /// The sessions with replica sets that this leader has yet to hear from. It does not know their
    /// leases, and may begin to grant others just before they expire.
    unheard: BTreeMap<SessionId, DirKey>,
    /// Whether the engine lacks a change.
    has_changed: bool,
}

impl Bars {
    fn of(state: &State) -> Bars {
        let unheard = state.sessions().values().filter_map(|s| Some((s.id, s.replicas.as_ref()?.dir()?)));
        Bars { orphaned: state.barred(), unheard: unheard.collect(), has_changed: true }
    }

    fn heard(&mut self, session: SessionId) {
        self.has_changed |= self.unheard.remove(&session).is_some();
    }

    fn take_change(&mut self) -> Option<Event> {
        let all = self.orphaned.iter().chain(self.unheard.values());
        std::mem::take(&mut self.has_changed).then(|| Event::Barred(all.cloned().collect()))
    }
}

/// The lease server's state during one period of leadership.
struct LeaderEpoch {
    number: u64,
    times: LeaseTimings,
    engine: Engine,
    locks: LockTable,
    bars: Bars,
    /// The sessions from earlier epochs that have not reported their locks, until the table opens.
    unreported: BTreeSet<SessionId>,
    clock: Clock,
    session_changes: broadcast::Receiver<SessionChange>,
    streams: HashMap<SessionId, SessionStream>,
    renewals: HashMap<SessionId, Renewal>,
    /// Whether the engine has requested a proof.
    prove: bool,
    /// The sessions that are waiting to be fenced.
    fences: BTreeMap<SessionId, Incarnation>,
    /// When the timer task will next wake up.
    next_tick: Moment,
}

#[derive(Default)]
struct LeaseServerState {
    epoch: Option<LeaderEpoch>,
    /// The id of the most recently connected stream.
    streams: u64,
    closed: bool,
}

/// Serves leases and advisory locks while this master is the leader.
pub(crate) struct LeaseServer {
    times: LeaseTimings,
    inner: Mutex<LeaseServerState>,
    /// Wakes the timer task when a timer is due before the task's next tick.
    pub(super) timers: Notify,
    /// Wakes the task that proves leadership.
    pub(super) proofs: Notify,
    /// Wakes the task that fences sessions.
    pub(super) fences: Notify,
}

fn closed() -> Error {
    Error::new(Kind::Unavailable, "this master is not currently granting leases; try again")
}

impl LeaseServer {
    /// Creates a server for leases that last `lease`. It serves nothing until it is opened.
    pub(crate) fn new(lease: Duration) -> Self {
        LeaseServer {
            times: times(lease),
            inner: Mutex::default(),
            timers: Notify::new(),
            proofs: Notify::new(),
            fences: Notify::new(),
        }
    }

    /// Returns the configured lease period.
    pub(crate) fn lease(&self) -> Duration {
        self.times.lease
    }

    /// Returns whether the server is open for the leader epoch `number`.
    pub(crate) fn is_in_epoch(&self, number: u64) -> bool {
        self.inner.lock().epoch.as_ref().is_some_and(|o| o.number == number)
    }

    /// Starts the leader epoch `number` with empty tables. The existing sessions must then reclaim
    /// their leases.
    pub(crate) fn open(&self, node: &RaftNode, number: u64) {
        let mut inner = self.inner.lock();
        if inner.closed {
            return;
        }
        let ((sessions, longest, bars), session_changes) = node.read_and_follow(|s| {
            let leasing = || s.sessions().values().filter(|s| s.lease_ms > 0);
            let sessions: Vec<_> = leasing().map(|s| (s.id, s.incarnation)).collect();
            (sessions, Duration::from_millis(leasing().map(|s| s.lease_ms).max().unwrap_or(0)), Bars::of(s))
        });
        // An earlier leader may have promised a longer lease period than ours. Sessions still rely
        // on that promise, so use the longest period.
        let times = times(self.times.lease.max(longest));
        let clock = Clock { now: Moment::ZERO, last: Instant::now(), step: times.lease / 4 };
        tracing::info!(epoch = number, sessions = sessions.len(), "the lease server has started");
        let mut epoch = LeaderEpoch {
            number,
            times,
            engine: Engine::new(times, Bounds::default()),
            locks: LockTable::default(),
            bars,
            unreported: sessions.iter().map(|(session, _)| *session).collect(),
            clock,
            session_changes,
            streams: HashMap::new(),
            renewals: HashMap::new(),
            prove: false,
            fences: BTreeMap::new(),
            next_tick: Moment::MAX,
        };
        self.feed(&mut epoch, Event::EpochStarted { term: number, sessions }, 0);
        if let Some(old) = inner.epoch.replace(epoch) {
            end_streams(&old, &closed());
        }
    }

    /// Ends the current leader epoch, if any, and closes all streams with the error `why`.
    pub(crate) fn leave(&self, why: &Error) {
        if let Some(old) = self.inner.lock().epoch.take() {
            end_streams(&old, why);
        }
    }

    /// Shuts the server down permanently.
    pub(super) fn close(&self) {
        self.inner.lock().closed = true;
        self.leave(&Error::new(Kind::Unavailable, "this master is stopping"));
    }

    /// Returns the epoch number and lease timings to send to a newly opened session.
    ///
    /// # Errors
    /// [`Kind::Unavailable`] if no leader epoch is open.
    pub(crate) fn welcome(&self) -> Result<Welcome> {
        self.inner.lock().epoch.as_ref().map(LeaderEpoch::welcome).ok_or_else(closed)
    }

    /// Processes session changes, which hands the leases of ended sessions to their waiters.
    pub(crate) fn follow_sessions(&self) {
        self.catch_up(&mut self.inner.lock());
    }

    /// Processes session changes and expired timers, and updates the metrics. Returns the delay
    /// until the next tick.
    pub(crate) fn tick(&self) -> Duration {
        let mut inner = self.inner.lock();
        if self.catch_up(&mut inner).is_none() {
            return TICK_MAX;
        }
        let Some(epoch) = inner.epoch.as_mut() else { return TICK_MAX };
        self.feed(epoch, Event::Tick, 0);
        let now = epoch.clock.now;
        if !epoch.engine.is_fencing() {
            epoch.change_locks(|locks, out| locks.end_unclaimed(now, out));
        }
        let counts = epoch.engine.counts();
        gauge!("efc_master_leases").set(counts.leases as f64);
        gauge!("efc_master_lease_waits").set(counts.waiting as f64);
        let (locks, waiting) = epoch.locks.counts();
        gauge!("efc_master_locks").set(locks as f64);
        gauge!("efc_master_lock_waits").set(waiting as f64);
        let pulse = TICK_MAX.min(epoch.times.lease / 8);
        let due = epoch.engine.next_due().map_or(pulse, |at| at.saturating_sub(epoch.clock.now).min(pulse));
        epoch.next_tick = epoch.clock.now + due;
        due
    }

    /// Registers a stream for a session, replacing any older one. Returns its handle and its
    /// outgoing messages.
    ///
    /// # Errors
    /// [`Kind::Unavailable`] if no leader epoch is open.
    pub(crate) fn connect(
        &self,
        session: SessionId,
        incarnation: Incarnation,
    ) -> Result<(StreamHandle, BoxStream<'static, OutgoingMessage>)> {
        let mut inner = self.inner.lock();
        self.catch_up(&mut inner).ok_or_else(closed)?;
        inner.streams += 1;
        let id = inner.streams;
        let epoch = inner.epoch.as_mut().ok_or_else(closed)?;
        let (out, answers) = Outbox::new();
        let handle = StreamHandle { session, incarnation, id, backlog: out.backlog() };
        if let Some(old) = epoch.streams.insert(session, SessionStream { id, incarnation, out }) {
            old.out.fail(&Error::new(Kind::Cancelled, "another stream took over"));
        }
        let welcome = ServerMessage::Welcome(epoch.welcome());
        epoch.send(session, &welcome);
        Ok((handle, answers))
    }

    /// Unregisters a stream that has ended, unless a newer one has replaced it. The session is told
    /// of the `error`, if there is one.
    pub(crate) fn disconnect(&self, handle: &StreamHandle, error: Option<&Error>) {
        if let Some(epoch) = self.inner.lock().epoch.as_mut()
            && epoch.streams.get(&handle.session).is_some_and(|s| s.id == handle.id)
            && let Some(stream) = epoch.streams.remove(&handle.session)
            && let Some(error) = error
        {
            stream.out.fail(error);
        }
    }

    /// Handles a message from a session.
    ///
    /// # Errors
    /// [`Kind::Cancelled`] if the stream is no longer registered, [`Kind::Invalid`] for a second
    /// `Hello`, or [`Kind::Unavailable`] if no leader epoch is open.
    pub(crate) fn receive(&self, handle: &StreamHandle, up: ClientMessage) -> Result<()> {
        let mut inner = self.inner.lock();
        self.catch_up(&mut inner).ok_or_else(closed)?;
        let epoch = inner.epoch.as_mut().ok_or_else(closed)?;
        if epoch.streams.get(&handle.session).is_none_or(|s| s.id != handle.id) {
            return Err(Error::new(Kind::Cancelled, "this stream is no longer registered with the lease server"));
        }
        let session = handle.session;
        let incarnation = handle.incarnation;
        match up {
            ClientMessage::Hello { .. } => {
                return Err(Error::new(Kind::Invalid, "a lease stream may send Hello only once"));
            }
            ClientMessage::Renew { renewal } => self.feed(epoch, Event::Renewed { session, incarnation }, renewal),
            ClientMessage::Lease(mut message) => {
                if let LeaseRequest::Reclaim { term, locks, .. } = &mut message
                    && *term == epoch.number
                {
                    let locks = std::mem::take(locks);
                    epoch.receive_locks(session, incarnation, locks);
                    if epoch.engine.is_up(session, incarnation) {
                        epoch.unreported.remove(&session);
                        epoch.bars.heard(session);
                    }
                }
                self.feed(epoch, Event::Received { session, incarnation, message }, 0);
            }
            ClientMessage::Locks(state) => epoch.receive_locks(session, incarnation, vec![state]),
        }
        Ok(())
    }

    /// Sends hints (notices of changes at the origin) to every session whose queue is less than
    /// half full. Returns the number of recipients.
    pub(crate) fn hint(&self, hints: &[Hint]) -> u64 {
        let mut inner = self.inner.lock();
        let Some(epoch) = inner.epoch.as_mut() else { return 0 };
        let recipients: Vec<SessionId> =
            epoch.streams.iter().filter(|(_, s)| s.out.has_room()).map(|(id, _)| *id).collect();
        for session in &recipients {
            for hint in hints {
                epoch.send(*session, &ServerMessage::Hint(hint.clone()));
            }
        }
        recipients.len() as u64
    }

    /// Takes the requests that are waiting for a proof of leadership, if there are any.
    pub(super) fn to_prove(&self) -> Option<ProofBatch> {
        let mut inner = self.inner.lock();
        let epoch = inner.epoch.as_mut()?;
        let renewals = std::mem::take(&mut epoch.renewals);
        let engine = std::mem::take(&mut epoch.prove);
        (engine || !renewals.is_empty()).then_some(ProofBatch { epoch: epoch.number, renewals, engine })
    }

    /// Completes a batch after a successful proof. The proof must have started after
    /// [`LeaseServer::to_prove`] returned the batch.
    pub(super) fn proved(&self, batch: ProofBatch) {
        let mut inner = self.inner.lock();
        let Some(epoch) = inner.epoch.as_mut().filter(|o| o.number == batch.epoch) else { return };
        for (session, renewal) in batch.renewals {
            if epoch.streams.get(&session).is_some_and(|s| s.id == renewal.stream) {
                epoch.send(session, &ServerMessage::Renewed { renewal: renewal.number });
            }
        }
        if batch.engine {
            self.feed(epoch, Event::Proved { term: batch.epoch }, 0);
        }
    }

    /// Takes the sessions that need to be fenced, and returns them with the current epoch number.
    pub(super) fn to_fence(&self) -> Option<(u64, BTreeMap<SessionId, Incarnation>)> {
        let mut inner = self.inner.lock();
        let epoch = inner.epoch.as_mut()?;
        Some((epoch.number, std::mem::take(&mut epoch.fences)))
    }

    /// Passes pending session changes to the engine and the lock table. Returns `None` if no epoch
    /// is open, or if changes were missed and the epoch had to end.
    fn catch_up(&self, inner: &mut LeaseServerState) -> Option<()> {
        let epoch = inner.epoch.as_mut()?;
        loop {
            match epoch.session_changes.try_recv() {
                Ok(SessionChange::Begun(session, incarnation)) => {
                    let until = epoch.clock.read() + epoch.times.lease;
                    epoch.change_locks(|locks, out| locks.begin_incarnation(session, until, out));
                    epoch.bars.heard(session);
                    self.feed(epoch, Event::SessionUp { session, incarnation }, 0);
                }
                Ok(SessionChange::Ended(session, incarnation)) => {
                    epoch.bars.heard(session);
                    self.feed(epoch, Event::SessionEnded { session, incarnation }, 0);
                    epoch.change_locks(|locks, out| locks.end(session, out));
                }
                Ok(SessionChange::Barred(prefixes)) => {
                    epoch.bars.orphaned = prefixes;
                    epoch.bars.has_changed = true;
                    self.feed(epoch, Event::Tick, 0);
                }
                Err(broadcast::error::TryRecvError::Empty) => return Some(()),
                Err(_) => {
                    tracing::warn!(epoch = epoch.number, "missed some session changes; starting a new leader epoch");
                    if let Some(old) = inner.epoch.take() {
                        end_streams(&old, &closed());
                    }
                    return None;
                }
            }
        }
    }

    /// Passes an event to the engine and executes the effects. `renewal` is the renewal's number if
    /// the event is a renewal, and otherwise 0.
    fn feed(&self, epoch: &mut LeaderEpoch, event: Event, renewal: u64) {
        let mut effects = Vec::new();
        let now = epoch.clock.read();
        // Bars matter only once the engine grants leases.
        if (epoch.engine.serves() || matches!(event, Event::Proved { .. }))
            && let Some(bars) = epoch.bars.take_change()
        {
            epoch.engine.on(now, bars, &mut effects);
        }
        epoch.engine.on(now, event, &mut effects);
        for effect in effects {
            self.carry_out(epoch, effect, renewal);
        }
        if epoch.engine.serves() {
            let late = epoch.late_reporters();
            if !late.is_empty() {
                epoch.fences.extend(late);
                self.fences.notify_one();
            } else if !epoch.may_hear_of_locks() {
                epoch.unreported.clear();
                epoch.change_locks(LockTable::open);
            }
        }
        if epoch.engine.next_due().is_some_and(|at| at < epoch.next_tick) {
            // Suppress further wake-ups until the timer task has run.
            epoch.next_tick = Moment::ZERO;
            self.timers.notify_one();
        }
    }

    fn carry_out(&self, epoch: &mut LeaderEpoch, effect: Effect, renewal: u64) {
        match effect {
            Effect::Notify { session, incarnation, notice } => {
                match notice {
                    LeaseNotice::Grant { .. } => counter!("efc_master_lease_grants_total").increment(1),
                    LeaseNotice::Recall { .. } => counter!("efc_master_lease_recalls_total").increment(1),
                    // One session's flood must not crowd out another's grants.
                    LeaseNotice::Peek(_) if !epoch.streams.get(&session).is_some_and(|s| s.out.has_room()) => return,
                    LeaseNotice::Refuse { .. } | LeaseNotice::Peek(_) => {}
                }
                // Discard the notice if this incarnation has no stream. This is safe, because the
                // session resends unanswered requests and the engine resends unanswered recalls.
                if epoch.streams.get(&session).is_some_and(|s| s.incarnation == incarnation) {
                    epoch.send(session, &ServerMessage::Lease(notice));
                }
            }
            Effect::Renew { session, .. } => {
                if let Some(stream) = epoch.streams.get(&session).map(|s| s.id) {
                    epoch.renewals.insert(session, Renewal { stream, number: renewal });
                    self.proofs.notify_one();
                }
            }
            Effect::RefuseRenewal { session, reason, .. } => {
                epoch.send(session, &ServerMessage::NotRenewed { renewal, reason });
            }
            Effect::Fence { session, incarnation } => {
                epoch.fences.insert(session, incarnation);
                self.fences.notify_one();
            }
            Effect::Prove { .. } => {
                epoch.prove = true;
                self.proofs.notify_one();
            }
        }
    }
}

impl LeaderEpoch {
    fn welcome(&self) -> Welcome {
        Welcome { term: self.number, lease: self.times.lease, margin: self.times.margin }
    }

    /// Returns the sessions that are being renewed but have not reported their locks in time, as
    /// during a slow takeover. They must end before their locks can go to others.
    fn late_reporters(&self) -> Vec<(SessionId, Incarnation)> {
        let connected = self.unreported.iter().filter_map(|id| Some((*id, self.streams.get(id)?.incarnation)));
        connected.filter(|(id, incarnation)| self.engine.is_up(*id, *incarnation) && !self.locks.awaits(*id)).collect()
    }

    /// Returns whether a session may still report locks from an earlier epoch. A mount keeps its
    /// locks if its session is resumed, so they must not be granted before it has really ended.
    fn may_hear_of_locks(&self) -> bool {
        !self.unreported.is_empty()
            && (self.engine.is_fencing() || self.unreported.iter().any(|session| self.locks.awaits(*session)))
    }

    fn receive_locks(&mut self, session: SessionId, incarnation: Incarnation, states: Vec<LockState>) {
        // An incarnation that has ended may not hold locks.
        if self.engine.is_up(session, incarnation) {
            self.change_locks(|locks, out| {
                for state in states {
                    locks.update(session, state, out);
                }
            });
        }
    }

    fn change_locks(&mut self, change: impl FnOnce(&mut LockTable, &mut Vec<(SessionId, LockNotice)>)) {
        let mut out = Vec::new();
        change(&mut self.locks, &mut out);
        for (session, notice) in out {
            self.send(session, &ServerMessage::Lock(notice));
        }
    }

    /// Queues a message for a session, if it is connected.
    fn send(&self, session: SessionId, down: &ServerMessage) {
        if let Some(stream) = self.streams.get(&session) {
            stream.out.send(down);
        }
    }
}

fn end_streams(epoch: &LeaderEpoch, why: &Error) {
    for stream in epoch.streams.values() {
        stream.out.fail(why);
    }
    gauge!("efc_master_leases").set(0.0);
    gauge!("efc_master_lease_waits").set(0.0);
    gauge!("efc_master_locks").set(0.0);
    gauge!("efc_master_lock_waits").set(0.0);
}

/// Derives all timings from the lease period. Clients stop using their leases a fifth of that
/// period early.
fn times(lease: Duration) -> LeaseTimings {
    Welcome { term: 0, lease, margin: lease / 5 }.times()
}
