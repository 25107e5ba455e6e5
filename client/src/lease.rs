//! Carries a mount's lease and lock messages to and from the leading master
//! (`docs/design/leases.md`).
//!
//! A lease is a right to cache or change part of the file system. Leases belong to a session, which
//! is the mount's registration with the masters. Each lifetime of a session is an incarnation.
//!
//! The mount holds a [`LeaseLink`], which controls a background task. The task opens the session,
//! keeps one stream to the leader, renews the session, and looks for a new leader when replies
//! stop. It contains no lease policy. The mount decides which leases to request or release, and
//! when an incarnation is over.
//!
//! Delivery is best effort, so messages may be lost while the leader is unreachable. The mount's
//! lease table and the lease server both resend important messages.
//!
//! The task starts a new incarnation only on request, because only the mount knows when the old one
//! has no origin operations in flight. The masters resume a session only if the request names its
//! latest incarnation. That incarnation may belong to a predecessor, an earlier mount process that
//! crashed. If the session has ended or is unknown, the task opens a new session.
//!
//! A successor can take longer than a lease to get that far. A [`StandIn`] renews the predecessor's
//! incarnation meanwhile, so that the session and its locks survive.
//!
//! A mount that takes no leases needs no stream. It calls [`SessionIdentity::keep_session`].

use crate::channel::error_from_status;
use crate::master::MasterClient;
use efc_common::backoff::Backoff;
use efc_common::hint::Hint;
use efc_common::id::{Incarnation, SessionId};
use efc_common::lease::{LeaseNotice, LeaseRequest};
use efc_common::lock::{LockNotice, LockState};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::control::{LeaseClientMessage, LeaseServerMessage};
use efc_proto::lease::{ClientMessage, LIST_MAX, ServerMessage, Welcome, down_from_wire, up_to_wire};
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Streaming;

/// The maximum number of queued outgoing messages. Further messages are discarded.
const UP_QUEUE: usize = 8192;
/// The maximum number of events queued for the mount.
const DOWN_QUEUE: usize = 1024;
/// The capacity of the queue that feeds the gRPC stream.
const STREAM_QUEUE: usize = 64;
/// The maximum number of unacknowledged renewals to track. Older ones are forgotten.
const RENEWALS_MAX: usize = 16;
/// How long the leader may take to accept a stream.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(2);
/// The initial retry delay. It doubles up to [`BACKOFF_MAX`], with jitter.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// A predecessor may crash after opening an incarnation but before recording its number. This is
/// the maximum number of consecutive incarnations that can be missed in that way.
const UNRECORDED_MAX: u32 = 3;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a mount without leases waits before it repeats a failed session call.
const SESSION_PAUSE: Duration = Duration::from_secs(2);
/// The longest lease period that a [`StandIn`] assumes.
const USUAL_LEASE: Duration = Duration::from_secs(10);
/// How long a [`StandIn`] puts recalls off. A hung kernel must not hold up other mounts for good.
const CLEANUP_MAX: Duration = Duration::from_secs(30);

/// An event from the lease task. The mount receives events in order.
#[derive(Debug, Clone)]
pub enum LinkEvent {
    /// A new incarnation was opened in response to [`LeaseLink::open`].
    Opened {
        /// The id of the session.
        session: SessionId,
        /// The new incarnation.
        incarnation: Incarnation,
        /// Whether this incarnation continues the previous session. If so, the leader expects the
        /// mount to reclaim that session's advisory locks with [`LeaseRequest::Reclaim`].
        resumed: bool,
        /// The leader epoch and the lease timings.
        welcome: Welcome,
        /// When the open request was sent.
        sent: Instant,
    },
    /// The leader acknowledged a renewal.
    Renewed {
        /// The incarnation that was renewed.
        incarnation: Incarnation,
        /// The leader epoch.
        term: u64,
        /// When the renewal was sent.
        sent: Instant,
    },
    /// The masters rejected an incarnation because it has ended.
    Refused {
        /// The rejected incarnation.
        incarnation: Incarnation,
    },
    /// The stream to the leader has failed, and the task is looking for a leader again.
    Disconnected,
    /// The leader sent a notice about advisory locks.
    Lock {
        /// The incarnation that the notice is addressed to.
        incarnation: Incarnation,
        /// The leader's notice.
        notice: LockNotice,
    },
    /// Something changed at the origin.
    Hint(Hint),
    /// The leader granted, recalled or refused a lease.
    Lease {
        /// The incarnation that the notice is addressed to.
        incarnation: Incarnation,
        /// The leader's notice.
        notice: LeaseNotice,
    },
}

/// Identifies the mount that opens a session.
#[derive(Debug, Clone)]
pub struct SessionIdentity {
    /// The name under which the masters list the session, as `host:pid:mountpoint`.
    pub client: String,
    /// The mounted dataset.
    pub dataset: String,
}

impl SessionIdentity {
    /// Opens the session of a mount that takes no leases, and renews it until `tasks` stops.
    ///
    /// Reads do not depend on the session, so a failure is only logged, once per outage.
    pub async fn keep_session(self, master: MasterClient, tasks: TaskGroup) {
        let mut session: Option<(SessionId, Incarnation, Duration)> = None;
        let mut failing = false;
        loop {
            let outcome = match session {
                None => master.open_session(&self.client, &self.dataset, None, false).await.map(|s| {
                    // Allow three renewal attempts before the session expires.
                    let every = Duration::from_millis(s.expire_ms.max(300)) / 3;
                    Some((SessionId(s.session), Incarnation(s.incarnation), every))
                }),
                Some((id, incarnation, _)) => match master.keep_session(id, incarnation).await {
                    // The session expired while the masters were unreachable. Open a new one.
                    Err(e) if matches!(e.kind(), Kind::Stale | Kind::NotFound) => Ok(None),
                    renewed => renewed.map(|_| session),
                },
            };
            let pause = match outcome {
                Ok(current) => {
                    if std::mem::take(&mut failing) {
                        tracing::info!("the masters are reachable again");
                    }
                    session = current;
                    session.map_or(Duration::ZERO, |(_, _, every)| every)
                }
                Err(e) => {
                    if !std::mem::replace(&mut failing, true) {
                        tracing::warn!(error = %e, "masters do not answer; reads continue");
                    }
                    SESSION_PAUSE
                }
            };
            tokio::select! {
                _ = tasks.stopped() => break,
                _ = sleep(pause) => {}
            }
        }
        close_session(&master, session.map(|(id, incarnation, _)| (id, incarnation))).await;
    }
}

/// Closes a session, if there is one. If the call is lost, the session expires later.
async fn close_session(master: &MasterClient, session: Option<(SessionId, Incarnation)>) {
    if let Some((session, incarnation)) = session {
        let _ = timeout(CLOSE_TIMEOUT, master.close_session(session, incarnation)).await;
    }
}

/// A mount's handle to its lease task.
#[derive(Debug)]
pub struct LeaseLink {
    outgoing: mpsc::Sender<(Incarnation, ClientMessage)>,
    control: watch::Sender<LinkControl>,
}

/// The mount's instructions to the lease task.
#[derive(Debug, Default)]
struct LinkControl {
    /// The number of incarnations requested so far.
    open_requests: u64,
    /// Whether to close the session.
    close: bool,
}

impl LeaseLink {
    /// Spawns the lease task in `tasks`, and returns its handle and its events.
    ///
    /// No session is opened until [`LeaseLink::open`] is called. If a predecessor process left a
    /// session behind, pass it as `last` to resume it.
    ///
    /// If `tasks` is cancelled or the handle is dropped, the task stops without closing the
    /// session, because the mount may still rely on its leases.
    pub fn start(
        master: MasterClient,
        identity: SessionIdentity,
        last: Option<(SessionId, Incarnation)>,
        tasks: &TaskGroup,
    ) -> (LeaseLink, mpsc::Receiver<LinkEvent>) {
        let (link, events, task) = LeaseLink::new(master, identity, last);
        tasks.spawn(task.run());
        (link, events)
    }

    fn new(
        master: MasterClient,
        identity: SessionIdentity,
        last: Option<(SessionId, Incarnation)>,
    ) -> (LeaseLink, mpsc::Receiver<LinkEvent>, LeaseTask) {
        let (outgoing, outgoing_rx) = mpsc::channel(UP_QUEUE);
        let (events, events_rx) = mpsc::channel(DOWN_QUEUE);
        let (control, control_rx) = watch::channel(LinkControl::default());
        let task = LeaseTask {
            master,
            identity,
            outgoing_rx,
            control_rx,
            events,
            last,
            unrecorded: last.map_or(0, |_| UNRECORDED_MAX),
        };
        (LeaseLink { outgoing, control }, events_rx, task)
    }

    /// Requests a new incarnation. The caller must already have invalidated everything cached under
    /// the previous incarnation, and no operation of that incarnation may still be in flight.
    pub fn open(&self) {
        self.control.send_modify(|w| w.open_requests += 1);
    }

    /// Closes the session, which releases its leases immediately, and stops the task. Call this
    /// only when the mount no longer relies on any lease.
    ///
    /// If the close request is lost, other mounts just wait until the leases expire.
    pub async fn close(&self) {
        self.control.send_modify(|w| w.close = true);
        let _ = timeout(CLOSE_TIMEOUT, self.control.closed()).await;
    }

    /// Queues a lease request for `incarnation`. Returns `false` if it could not be queued.
    pub fn send(&self, incarnation: Incarnation, request: LeaseRequest) -> bool {
        split_request(request)
            .into_iter()
            .all(|request| self.outgoing.try_send((incarnation, ClientMessage::Lease(request))).is_ok())
    }

    /// Queues a report of the advisory locks that one lock owner holds and requests. Returns
    /// `false` if it could not be queued.
    pub fn send_locks(&self, incarnation: Incarnation, state: LockState) -> bool {
        self.outgoing.try_send((incarnation, ClientMessage::Locks(state))).is_ok()
    }
}

/// Renews a predecessor's incarnation until the next one begins, or the session ends.
///
/// The kernel still caches data under the predecessor's leases, so none of them is released.
#[derive(Debug)]
pub struct StandIn {
    cleanup_end: Arc<OnceLock<Instant>>,
}

impl StandIn {
    /// Spawns the task that renews `last`.
    pub fn start(
        master: MasterClient,
        identity: SessionIdentity,
        (session, incarnation): (SessionId, Incarnation),
        tasks: &TaskGroup,
    ) -> StandIn {
        let (link, mut events, mut task) = LeaseLink::new(master, identity, None);
        let cleanup_end = Arc::new(OnceLock::new());
        let end = cleanup_end.clone();
        let put_off_recalls = async move {
            while let Some(event) = events.recv().await {
                if let LinkEvent::Lease { notice: LeaseNotice::Recall { scope, .. }, .. } = event
                    && end.get().is_some_and(|end| Instant::now() < *end)
                {
                    link.send(incarnation, LeaseRequest::Delay { scope });
                }
            }
        };
        tasks.spawn(async move {
            tokio::select! {
                () = task.stay_connected(SessionIncarnation { session, incarnation, lease: USUAL_LEASE }) => {}
                () = put_off_recalls => {}
            }
        });
        StandIn { cleanup_end }
    }

    /// Makes recalls wait, because the successor has begun to invalidate the kernel's caches. Until
    /// then it may be cut off from the origin, so a recall ends the session after a lease period.
    pub fn begin_cleanup(&self) {
        self.cleanup_end.get_or_init(|| Instant::now() + CLEANUP_MAX);
    }
}

/// Splits a request whose list is too long for one message.
fn split_request(ask: LeaseRequest) -> Vec<LeaseRequest> {
    match ask {
        LeaseRequest::Acquire { request, wants } if wants.len() > LIST_MAX => {
            wants.chunks(LIST_MAX).map(|w| LeaseRequest::Acquire { request, wants: w.to_vec() }).collect()
        }
        LeaseRequest::Cancel { wants } if wants.len() > LIST_MAX => {
            wants.chunks(LIST_MAX).map(|w| LeaseRequest::Cancel { wants: w.to_vec() }).collect()
        }
        ask => vec![ask],
    }
}

/// The reason why a lease stream ended.
enum StreamEnd {
    /// The mount requested a new incarnation, or closed or dropped the link.
    Interrupted,
    /// The masters rejected this incarnation.
    Refused,
    /// The stream failed, and the task should look for the leader again.
    Failed(Error),
}

impl From<Error> for StreamEnd {
    fn from(e: Error) -> StreamEnd {
        match e.kind() {
            Kind::NotFound | Kind::Stale => StreamEnd::Refused,
            _ => StreamEnd::Failed(e),
        }
    }
}

/// One incarnation of a session, with its lease duration.
#[derive(Clone, Copy)]
struct SessionIncarnation {
    session: SessionId,
    incarnation: Incarnation,
    lease: Duration,
}

/// The background task behind a [`LeaseLink`].
struct LeaseTask {
    master: MasterClient,
    identity: SessionIdentity,
    outgoing_rx: mpsc::Receiver<(Incarnation, ClientMessage)>,
    control_rx: watch::Receiver<LinkControl>,
    events: mpsc::Sender<LinkEvent>,
    last: Option<(SessionId, Incarnation)>,
    /// How many more incarnation numbers after `last` to try, in case a predecessor opened them
    /// without recording them.
    unrecorded: u32,
}

/// An open lease stream to the leader.
struct LeaderStream {
    up: mpsc::Sender<LeaseClientMessage>,
    down: Streaming<LeaseServerMessage>,
    welcome: Welcome,
    /// The number and send time of each unacknowledged renewal, oldest first.
    renewals: VecDeque<(u64, Instant)>,
    /// When a renewal was last acknowledged, or else when the stream started.
    last_ack: Instant,
}

impl LeaseTask {
    /// Runs one incarnation per open request, until the mount closes or drops the link.
    async fn run(mut self) {
        while self.control_rx.changed().await.is_ok() && !self.events.is_closed() {
            if self.control_rx.borrow_and_update().close {
                return close_session(&self.master, self.last).await;
            }
            let mut pause = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
            let mut warned = false;
            let current = loop {
                match self.open().await {
                    Ok(current) => break Some(current),
                    Err(e) if e.is(Kind::Stale) && self.last.is_some() => {
                        tracing::info!(error = %e, "the predecessor opened an incarnation that it did not \
                            record; trying the next one");
                    }
                    Err(e) => {
                        if !std::mem::replace(&mut warned, true) {
                            tracing::warn!(error = %e, "cannot open a session with the masters; retrying");
                        }
                        tokio::select! {
                            () = sleep(pause.jittered()) => {}
                            () = interrupted(&self.control_rx) => break None,
                        }
                    }
                }
            };
            let Some(current) = current else { continue };
            self.last = Some((current.session, current.incarnation));
            self.stay_connected(current).await;
        }
    }

    async fn open(&mut self) -> Result<SessionIncarnation> {
        let sent = Instant::now();
        let reply = match self.master.open_session(&self.identity.client, &self.identity.dataset, self.last, true).await
        {
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => {
                // A predecessor may have crashed between opening an incarnation and recording its
                // number.
                let try_next = e.is(Kind::Stale) && self.unrecorded > 0;
                self.unrecorded = self.unrecorded.saturating_sub(1);
                self.last = match self.last {
                    Some((session, current)) if try_next => Some((session, Incarnation(current.0 + 1))),
                    _ => None,
                };
                return Err(e);
            }
            reply => reply?,
        };
        self.unrecorded = 0;
        let welcome = Welcome::new(reply.term, reply.expire_ms, reply.margin_ms)?;
        let current = SessionIncarnation {
            session: SessionId(reply.session),
            incarnation: Incarnation(reply.incarnation),
            lease: welcome.lease,
        };
        let SessionIncarnation { session, incarnation, .. } = current;
        let resumed = self.last.is_some_and(|(last, _)| last == session);
        self.emit(LinkEvent::Opened { session, incarnation, resumed, welcome, sent }).await?;
        Ok(current)
    }

    async fn emit(&self, event: LinkEvent) -> Result<()> {
        self.events
            .send(event)
            .await
            .map_err(|_| Error::new(Kind::Cancelled, "the receiver of lease events was dropped"))
    }

    /// Keeps a stream open to the current leader until the incarnation ends.
    async fn stay_connected(&mut self, current: SessionIncarnation) {
        // A new leader waits only one lease duration for sessions to reconnect.
        let pause_max = (current.lease / 20).clamp(BACKOFF_MIN, BACKOFF_MAX);
        let mut pause = Backoff::new(BACKOFF_MIN, pause_max);
        loop {
            let ended = match self.connect(current).await {
                Ok(stream) => {
                    pause = Backoff::new(BACKOFF_MIN, pause_max);
                    self.exchange(current, stream).await
                }
                Err(end) => end,
            };
            // Leases expire, so the stream comes back before the other calls do.
            let is_redirect =
                matches!(&ended, StreamEnd::Failed(e) if e.is(Kind::NotLeader)) && self.master.leader().is_some();
            let spread = if is_redirect { Duration::ZERO } else { self.master.retry_jitter() / 3 };
            match ended {
                StreamEnd::Interrupted => return,
                StreamEnd::Refused => {
                    let _ = self.emit(LinkEvent::Refused { incarnation: current.incarnation }).await;
                    return;
                }
                StreamEnd::Failed(e) => {
                    tracing::debug!(error = %e, "the lease stream failed; reconnecting");
                    // Every further attempt repeats the news, so a full queue may drop it.
                    let _ = self.events.try_send(LinkEvent::Disconnected);
                }
            }
            tokio::select! {
                () = sleep(pause.jittered().max(spread.min(current.lease / 5))) => {}
                _ = interrupted(&self.control_rx) => return,
            }
        }
    }

    async fn connect(&mut self, current: SessionIncarnation) -> std::result::Result<LeaderStream, StreamEnd> {
        let (up, queue) = mpsc::channel(STREAM_QUEUE);
        let hello = ClientMessage::Hello { session: current.session, incarnation: current.incarnation };
        let _ = up.try_send(up_to_wire(&hello));
        let began = Instant::now();
        let entering = async {
            let mut down = self.master.open_lease_stream(queue).await?;
            let first = down.message().await.map_err(|s| error_from_status(&s))?;
            match first.map(down_from_wire).transpose()? {
                Some(ServerMessage::Welcome(w)) => Ok((down, w)),
                _ => Err(Error::new(Kind::Corrupt, "the leader's first message was not a welcome")),
            }
        };
        let entered = tokio::select! {
            e = timeout(WELCOME_TIMEOUT.min(current.lease / 4), entering) => e,
            () = interrupted(&self.control_rx) => return Err(StreamEnd::Interrupted),
        };
        let late = |_| {
            self.master.forget_leader();
            Error::new(Kind::Timeout, "no leader accepted the lease stream in time")
        };
        let (down, welcome) = entered.map_err(late)??;
        Ok(LeaderStream { up, down, welcome, renewals: VecDeque::new(), last_ack: began })
    }

    /// Forwards messages in both directions and sends renewals until the stream ends.
    async fn exchange(&mut self, current: SessionIncarnation, mut s: LeaderStream) -> StreamEnd {
        let every = current.lease.min(s.welcome.lease) / 3;
        let mut number = 0;
        let mut next = Instant::now();
        loop {
            // After two unacknowledged renewals, assume that the leader has changed.
            let silent = s.last_ack + 2 * every;
            let step = tokio::select! {
                () = interrupted(&self.control_rx) => return StreamEnd::Interrupted,
                word = s.down.message() => match word {
                    Ok(Some(word)) => self.receive(current, &mut s, word).await,
                    Ok(None) => Err(Error::new(Kind::Unavailable, "the leader closed the stream").into()),
                    Err(status) => {
                        let e = error_from_status(&status);
                        self.master.record_stream_error(&e);
                        Err(StreamEnd::from(e))
                    }
                },
                () = sleep_until(next) => {
                    number += 1;
                    next = Instant::now() + every;
                    s.renewals.push_back((number, Instant::now()));
                    if s.renewals.len() > RENEWALS_MAX {
                        s.renewals.pop_front();
                    }
                    send(&s.up, &ClientMessage::Renew { renewal: number }, silent).await
                }
                () = sleep_until(silent) => {
                    self.master.forget_leader();
                    Err(Error::new(Kind::Timeout, "the leader is not acknowledging renewals").into())
                }
                Some((incarnation, up)) = self.outgoing_rx.recv() => match incarnation == current.incarnation {
                    true => {
                        tracing::trace!(word = ?up, "sending");
                        send(&s.up, &up, silent).await
                    }
                    false => Ok(()),
                },
            };
            if let Err(end) = step {
                return end;
            }
        }
    }

    async fn receive(
        &mut self,
        current: SessionIncarnation,
        s: &mut LeaderStream,
        word: LeaseServerMessage,
    ) -> std::result::Result<(), StreamEnd> {
        let incarnation = current.incarnation;
        let word = down_from_wire(word)?;
        tracing::trace!(?word, "received");
        match word {
            ServerMessage::Welcome(_) => {
                return Err(Error::new(Kind::Corrupt, "the leader sent a second welcome").into());
            }
            ServerMessage::Lease(notice) => self.emit(LinkEvent::Lease { incarnation, notice }).await?,
            ServerMessage::Lock(notice) => self.emit(LinkEvent::Lock { incarnation, notice }).await?,
            ServerMessage::Hint(hint) => self.emit(LinkEvent::Hint(hint)).await?,
            ServerMessage::NotRenewed { .. } => return Err(StreamEnd::Refused),
            ServerMessage::Renewed { renewal } => {
                s.last_ack = Instant::now();
                while let Some((number, sent)) = s.renewals.front().copied().filter(|(n, _)| *n <= renewal) {
                    s.renewals.pop_front();
                    if number == renewal {
                        self.emit(LinkEvent::Renewed { incarnation, term: s.welcome.term, sent }).await?;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Completes when the mount sends a new instruction or drops the link. The instruction is not
/// marked as seen.
async fn interrupted(control: &watch::Receiver<LinkControl>) {
    // The clone starts at the original's version, and waiting on it leaves the original unchanged.
    // An error means that the link was dropped.
    let _ = control.clone().changed().await;
}

/// Sends a message on the stream. Fails if the leader has not accepted it by `until`.
async fn send(
    up: &mpsc::Sender<LeaseClientMessage>,
    message: &ClientMessage,
    until: Instant,
) -> std::result::Result<(), StreamEnd> {
    match tokio::time::timeout_at(until, up.send(up_to_wire(message))).await {
        Ok(Ok(())) => Ok(()),
        _ => Err(Error::new(Kind::Unavailable, "the leader is not reading the lease stream").into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_common::id::SourceId;
    use efc_common::lease::{DirKey, LeaseSpec, RequestId};

    #[test]
    fn long_lists_are_split_into_several_messages() {
        let want = LeaseSpec::read(DirKey::new(SourceId([0; 16]), b"a/").expect("short"));
        for (n, messages) in [(0, 1), (LIST_MAX, 1), (LIST_MAX + 1, 2), (2 * LIST_MAX, 2)] {
            let wants = vec![want.clone(); n];
            let acquire = split_request(LeaseRequest::Acquire { request: RequestId(1), wants: wants.clone() });
            let sum: usize =
                acquire.iter().map(|a| if let LeaseRequest::Acquire { wants, .. } = a { wants.len() } else { 0 }).sum();
            assert_eq!(
                (acquire.len(), sum, split_request(LeaseRequest::Cancel { wants }).len()),
                (messages, n, messages)
            );
        }
    }

    #[tokio::test]
    async fn link_retries_without_masters_and_stops_when_closed() {
        let tasks = TaskGroup::new();
        let master = MasterClient::new(vec!["127.0.0.1:1".into()], &efc_trust::Trust::default()).expect("client");
        let who = SessionIdentity { client: "c".into(), dataset: "d".into() };
        let (link, mut news) = LeaseLink::start(master.with_deadline(Duration::from_millis(50)), who, None, &tasks);
        link.open();
        assert!(timeout(Duration::from_millis(200), news.recv()).await.is_err());
        link.close().await;
        assert!(news.recv().await.is_none());
        assert!(tasks.shutdown(Duration::from_secs(5)).await);
    }
}
