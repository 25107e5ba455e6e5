//! Pools connections to cache workers and tracks which workers are down.
//!
//! Each worker in the ring has a [`Remote`] with a circuit breaker. The circuit opens if the worker
//! is unreachable or its connection breaks twice in a row. While it is open, requests skip the
//! worker, and a background task probes it until it responds or leaves the ring.
//!
//! The circuit of a worker that lags opens too. A probe cannot tell whether that has ended, so the
//! worker gets requests again after a pause, which doubles each time.
//!
//! One task does all the TLS of a connection, and clouds limit each connection's rate. A worker on
//! another host therefore gets *extra* connections while all others are busy. They are optional: a
//! failure to open one costs no request, and idle ones are closed.

use super::PeersOptions;
use crate::ring::RingWatch;
use crate::wire::{Connection, Endpoint, Identity};
use efc_common::backoff::Backoff;
use efc_common::error::Context;
use efc_common::id::{RingEpoch, WorkerId};
use efc_common::policy::CachePolicy;
use efc_common::ring::Member;
use efc_common::source::{SourceSpec, StaticKeys};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, try_join_all};
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, timeout};

/// The number by which requests refer to the pool's source. Every new connection registers
/// (attaches) the source with its worker under this number.
pub(super) const SLOT: u32 = 1;
/// The initial delay between probes of an open circuit. It doubles up to [`PROBE_DELAY_MAX`].
const PROBE_DELAY_MIN: Duration = Duration::from_millis(250);
const PROBE_DELAY_MAX: Duration = Duration::from_secs(10);
/// The first and the longest pause for a worker that lags.
const AVOID_MIN: Duration = Duration::from_secs(2);
const AVOID_MAX: Duration = Duration::from_secs(60);
/// At most one worker in this many is avoided, and at least one may be. If more of them lag, the
/// fault is probably ours, and their data would all come from the origin.
const AVOIDED_ONE_IN: usize = 4;
/// The most connections to one worker, including the extra ones.
const CONNECTIONS_MAX: usize = 32;
/// A connection is busy from this load on.
const BUSY_BYTES: usize = 1 << 20;
/// How long a request waits for an extra connection, before it queues on a busy one.
const EXTRA_WAIT: Duration = Duration::from_millis(20);
/// An extra connection is closed after this long without a reply. A failed one is not tried again
/// for as long.
const EXTRA_IDLE: Duration = Duration::from_secs(10);

/// A source, the keys with which workers reach it, and how they cache it.
#[derive(Clone)]
pub(super) struct KeyedSource {
    pub(super) spec: SourceSpec,
    pub(super) keys: Option<StaticKeys>,
    pub(super) cache: CachePolicy,
}

impl KeyedSource {
    pub(super) fn new(spec: SourceSpec, keys: Option<StaticKeys>, cache: CachePolicy, options: &PeersOptions) -> Self {
        // A worker that applied the limit would also delay all who wait for the same fetch.
        KeyedSource { spec: if options.throttle.is_some() { spec.without_rates() } else { spec }, keys, cache }
    }
}

/// The settings that all connections of a pool share.
struct PoolSettings {
    ring: Arc<RingWatch>,
    /// The connections between workers have none.
    source: RwLock<Option<KeyedSource>>,
    me: Identity,
    options: PeersOptions,
    tasks: TaskGroup,
}

impl PoolSettings {
    fn identity(&self) -> Identity {
        let cluster = self.ring.cluster().map_or_else(|| self.me.cluster.clone(), |cluster| (*cluster).clone());
        Identity { cluster, ..self.me.clone() }
    }
}

/// Holds a [`Remote`] for each ring member that has been used.
pub(super) struct Pool {
    settings: Arc<PoolSettings>,
    remotes: Mutex<(RingEpoch, HashMap<WorkerId, Arc<Remote>>)>,
}

impl Pool {
    pub(super) fn new(
        ring: Arc<RingWatch>,
        source: Option<KeyedSource>,
        me: Identity,
        options: PeersOptions,
        tasks: TaskGroup,
    ) -> Self {
        let settings = Arc::new(PoolSettings { ring, source: RwLock::new(source), me, options, tasks });
        Pool { settings, remotes: Mutex::default() }
    }

    pub(super) fn identity(&self) -> Identity {
        self.settings.identity()
    }

    /// Replaces the source and keys that new connections register with their workers.
    pub(super) fn replace_source(&self, source: KeyedSource) {
        *self.settings.source.write() = Some(source);
        // Discard the pooled connections, so that the next request attaches the new source.
        self.remotes.lock().1.clear();
    }

    pub(super) fn source(&self) -> Option<KeyedSource> {
        self.settings.source.read().clone()
    }

    /// Returns the median of `time` over the connections to all workers but `remote`.
    pub(super) fn median_of_others(&self, remote: &Remote, time: fn(&Connection) -> Duration) -> Option<Duration> {
        let remotes = self.remotes.lock();
        let others = remotes.1.values().filter(|other| other.member.id != remote.member.id);
        let mut times = Vec::from_iter(others.flat_map(|other| other.connections()).map(|conn| time(&conn)));
        times.sort_unstable();
        times.get(times.len() / 2).copied()
    }

    /// Stops using a worker that lags, unless too many are avoided. Its requests fail over.
    pub(super) fn avoid(&self, remote: &Arc<Remote>) {
        let remotes = self.remotes.lock();
        let open = remotes.1.values().filter(|other| other.circuit_open.load(Relaxed)).count();
        let most = (self.settings.ring.current().members().len() / AVOIDED_ONE_IN).max(1);
        if open >= most || remote.circuit_open.swap(true, Relaxed) {
            return;
        }
        let mut lagged = remote.lagged.lock();
        let again = lagged.filter(|(at, pause)| at.elapsed() < *pause + AVOID_MAX);
        let pause = again.map_or(AVOID_MIN, |(_, pause)| AVOID_MAX.min(2 * pause));
        *lagged = Some((Instant::now(), pause));
        remote.log("cache worker is much slower than the others; avoiding it for a while", &format_args!("{pause:?}"));
        let slow = || Error::new(Kind::Unavailable, "worker is too slow").with("worker", &remote.member.id);
        for conn in &remote.connections() {
            conn.close(slow());
        }
        remote.probe_after(pause);
    }

    /// Returns the workers that are unreachable, or have lagged recently.
    pub(super) fn avoided(&self) -> Vec<WorkerId> {
        let is_avoided = |remote: &&Arc<Remote>| {
            remote.circuit_open.load(Relaxed) || remote.lagged.lock().is_some_and(|(at, _)| at.elapsed() < AVOID_MAX)
        };
        self.remotes.lock().1.values().filter(is_avoided).map(|remote| remote.member.id.clone()).collect()
    }

    /// Returns the [`Remote`] for `member`, creating a new one if the member's address has changed.
    /// Also discards workers that have left the ring.
    pub(super) fn remote(&self, member: &Member) -> Arc<Remote> {
        let ring = self.settings.ring.current();
        let mut remotes = self.remotes.lock();
        if remotes.0 != ring.epoch() {
            remotes.0 = ring.epoch();
            let members: HashMap<&WorkerId, &Member> = ring.members().iter().map(|m| (&m.id, m)).collect();
            remotes.1.retain(|id, r| members.get(id).is_some_and(|m| r.same_address(m)));
        }
        if let Some(r) = remotes.1.get(&member.id).filter(|r| r.same_address(member)) {
            return r.clone();
        }
        let r = Arc::new(Remote::new(self.settings.clone(), member.clone()));
        remotes.1.insert(member.id.clone(), r.clone());
        r
    }
}

type Connecting = Shared<BoxFuture<'static, std::result::Result<Arc<Connection>, Arc<Error>>>>;

enum PooledConnection {
    Empty,
    Connecting(Connecting),
    Ready(Arc<Connection>),
}

/// The connections and circuit breaker for one worker.
pub(super) struct Remote {
    settings: Arc<PoolSettings>,
    member: Member,
    unix: Option<PathBuf>,
    slots: Vec<Mutex<PooledConnection>>,
    extras: Mutex<Vec<Arc<Connection>>>,
    /// One permit for each extra connection that is open, opening or has just failed.
    extra_permits: Arc<Semaphore>,
    turn: AtomicUsize,
    circuit_open: AtomicBool,
    /// Whether the circuit is open because the worker has another protocol version.
    is_foreign: AtomicBool,
    /// When the worker last lagged, and for how long it was avoided then.
    lagged: Mutex<Option<(Instant, Duration)>>,
}

impl Remote {
    fn new(settings: Arc<PoolSettings>, member: Member) -> Self {
        let unix = settings.options.is_beside(&member).then(|| PathBuf::from(&member.unix));
        let slots: Vec<_> =
            (0..settings.options.connections_per_worker.max(1)).map(|_| Mutex::new(PooledConnection::Empty)).collect();
        // A worker on this host shares its memory, so its connections carry little.
        let extras_max = if unix.is_some() { 0 } else { CONNECTIONS_MAX.saturating_sub(slots.len()) };
        Remote {
            settings,
            member,
            unix,
            slots,
            extras: Mutex::default(),
            extra_permits: Arc::new(Semaphore::new(extras_max)),
            turn: AtomicUsize::new(0),
            circuit_open: AtomicBool::new(false),
            is_foreign: AtomicBool::new(false),
            lagged: Mutex::new(None),
        }
    }

    /// Returns the healthy connections.
    pub(super) fn connections(&self) -> Vec<Arc<Connection>> {
        let ready = |slot: &Mutex<PooledConnection>| match &*slot.lock() {
            PooledConnection::Ready(conn) if conn.broken().is_none() => Some(conn.clone()),
            _ => None,
        };
        let mut all = Vec::from_iter(self.slots.iter().filter_map(ready));
        all.extend(self.extras.lock().iter().filter(|conn| conn.broken().is_none()).cloned());
        all
    }

    fn same_address(&self, m: &Member) -> bool {
        (&self.member.addr, &self.member.unix, &self.member.host) == (&m.addr, &m.unix, &m.host)
    }

    /// Returns whether the worker is on this host.
    pub(super) fn local(&self) -> bool {
        !self.member.host.is_empty() && self.member.host == self.settings.options.host
    }

    /// Returns whether the worker is on this host, and has a Unix socket.
    pub(super) fn is_beside(&self) -> bool {
        self.unix.is_some()
    }

    /// Checks that the worker can currently be used.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] while its circuit is open.
    pub(super) fn check_circuit(&self) -> Result<()> {
        if self.circuit_open.load(Relaxed) {
            return Err(
                Error::new(Kind::Unavailable, "worker is marked as unreachable").with("worker", &self.member.id)
            );
        }
        Ok(())
    }

    /// Returns whether the worker is known to have another protocol version.
    pub(super) fn is_foreign(&self) -> bool {
        self.is_foreign.load(Relaxed)
    }

    /// Records why a connection could not be made.
    fn note_refusal(&self, why: &Error) {
        let is_foreign = why.is(Kind::Unsupported);
        if !self.is_foreign.swap(is_foreign, Relaxed) && is_foreign {
            self.log("cache worker has another version; reading without it until both are upgraded", why);
        }
    }

    /// Opens the circuit and starts the probe, unless it is open already.
    pub(super) fn trip(self: &Arc<Self>, why: &Error) {
        if self.circuit_open.swap(true, Relaxed) {
            return;
        }
        if !self.is_foreign() {
            self.log("cache worker does not answer; failing over to other workers until it recovers", why);
        }
        self.probe_after(Duration::ZERO);
    }

    /// Logs a fault. The workers need not repeat the warnings of the mounts.
    fn log(&self, text: &str, detail: &dyn std::fmt::Display) {
        match self.settings.source.read().is_some() {
            true => tracing::warn!(worker = %self.member.id, addr = self.member.addr, %detail, "{text}"),
            false => tracing::info!(worker = %self.member.id, addr = self.member.addr, %detail, "{text}"),
        }
    }

    fn probe_after(self: &Arc<Self>, pause: Duration) {
        for slot in &self.slots {
            *slot.lock() = PooledConnection::Empty;
        }
        self.extras.lock().clear();
        self.settings.tasks.spawn(probe(Arc::downgrade(self), pause));
    }

    /// Returns the connection that can take a request soonest, if `usual` is busy.
    async fn least_loaded(self: &Arc<Self>, usual: Arc<Connection>) -> Arc<Connection> {
        if usual.load_bytes() < BUSY_BYTES {
            return usual;
        }
        // Take the first one with room, so that the later ones become idle when the demand falls.
        let all = self.connections();
        if let Some(free) = all.iter().find(|conn| conn.load_bytes() < BUSY_BYTES) {
            return free.clone();
        }
        if let Ok(permit) = self.extra_permits.clone().try_acquire_owned() {
            let (opened, extra) = oneshot::channel();
            let connecting = connect(self.settings.clone(), self.member.clone(), None);
            self.settings.tasks.spawn(keep_extra(Arc::downgrade(self), connecting, opened, permit));
            if let Ok(Ok(extra)) = timeout(EXTRA_WAIT, extra).await {
                return extra;
            }
        }
        self.connections().into_iter().min_by_key(|conn| conn.load_bytes()).unwrap_or(usual)
    }

    /// Returns a connection and whether it is new. If `fresh` is set, an established connection is
    /// not reused. Opens the circuit if connecting fails.
    pub(super) async fn connection(self: &Arc<Self>, fresh: bool) -> Result<(Arc<Connection>, bool)> {
        let (conn, is_new) = self.next_pooled(fresh).await?;
        if is_new {
            return Ok((conn, true));
        }
        Ok((self.least_loaded(conn).await, false))
    }

    /// Like [`Remote::connection`], for the connections that are always kept.
    async fn next_pooled(self: &Arc<Self>, fresh: bool) -> Result<(Arc<Connection>, bool)> {
        self.check_circuit()?;
        let slot = &self.slots[self.turn.fetch_add(1, Relaxed) % self.slots.len()];
        let connecting = {
            let mut s = slot.lock();
            match &*s {
                PooledConnection::Ready(c) if !fresh && c.broken().is_none() => return Ok((c.clone(), false)),
                PooledConnection::Connecting(f) => f.clone(),
                _ => {
                    let f = connect(self.settings.clone(), self.member.clone(), self.unix.clone()).boxed().shared();
                    *s = PooledConnection::Connecting(f.clone());
                    f
                }
            }
        };
        let outcome = connecting.clone().await;
        let mut s = slot.lock();
        if matches!(&*s, PooledConnection::Connecting(f) if f.ptr_eq(&connecting)) {
            *s = outcome.as_ref().map_or(PooledConnection::Empty, |c| PooledConnection::Ready(c.clone()));
        }
        drop(s);
        match outcome {
            Ok(c) => Ok((c, true)),
            Err(e) => {
                self.note_refusal(&e);
                self.trip(&e);
                // Report every cause as `Unavailable`, so that the caller tries the next owner or
                // the origin.
                Err(Error::new(Kind::Unavailable, "worker cannot be used")
                    .with("worker", &self.member.id)
                    .caused_by(e.share()))
            }
        }
    }
}

async fn connect(
    settings: Arc<PoolSettings>,
    member: Member,
    unix: Option<PathBuf>,
) -> std::result::Result<Arc<Connection>, Arc<Error>> {
    let limit = settings.options.connect;
    let tcp = Endpoint::Tcp(member.addr.clone());
    let me = settings.identity();
    let attempt = async {
        let conn = match unix.filter(|p| p.exists()).map(Endpoint::Unix) {
            Some(path) => match Connection::open(&path, &me, limit).await {
                Ok(c) => c,
                Err(e) => {
                    tracing::debug!(error = %e, "cannot connect to the worker's unix socket; trying TCP");
                    Connection::open(&tcp, &me, limit).await?
                }
            },
            None => Connection::open(&tcp, &me, limit).await?,
        };
        conn.peer().check_worker(&member.id.0)?;
        let Some(KeyedSource { spec, keys, cache }) = settings.source.read().clone() else { return Ok(conn) };
        let id = conn.attach(SLOT, &spec, keys.as_ref(), cache, limit).await.context("attach source")?;
        if id != spec.cache_id() {
            return Err(Error::new(Kind::Corrupt, "worker computed a different id for the source").with("id", id));
        }
        Ok(conn)
    };
    attempt.await.map_err(Arc::new)
}

/// Adds an extra connection to `remote`, sends it to `opened`, and removes it once it is idle.
async fn keep_extra(
    remote: Weak<Remote>,
    connecting: impl Future<Output = std::result::Result<Arc<Connection>, Arc<Error>>>,
    opened: oneshot::Sender<Arc<Connection>>,
    _permit: OwnedSemaphorePermit,
) {
    let conn = match connecting.await {
        Ok(conn) => conn,
        Err(e) => {
            tracing::debug!(error = %e, "cannot open an extra connection to a worker");
            drop(opened);
            return tokio::time::sleep(EXTRA_IDLE).await;
        }
    };
    if let Some(remote) = remote.upgrade() {
        remote.extras.lock().push(conn.clone());
    }
    let kept = Arc::downgrade(&conn);
    _ = opened.send(conn);
    let is_in_use =
        |conn: Arc<Connection>| conn.broken().is_none() && (conn.load_bytes() > 0 || conn.silent_for() < EXTRA_IDLE);
    while kept.upgrade().is_some_and(is_in_use) {
        tokio::time::sleep(EXTRA_IDLE / 10).await;
    }
    if let Some(remote) = remote.upgrade() {
        remote.extras.lock().retain(|conn| !std::ptr::eq(Arc::as_ptr(conn), kept.as_ptr()));
    }
}

/// Retries connecting after `pause`, and closes the circuit on success. Stops if the [`Remote`] is
/// dropped.
async fn probe(remote: Weak<Remote>, pause: Duration) {
    tokio::time::sleep(pause).await;
    let mut backoff = Backoff::new(PROBE_DELAY_MIN, PROBE_DELAY_MAX);
    loop {
        tokio::time::sleep(backoff.pause()).await;
        let Some(r) = remote.upgrade() else { return };
        // A request that has to connect cannot be hedged, so all connections are made here.
        match try_join_all(r.slots.iter().map(|_| connect(r.settings.clone(), r.member.clone(), r.unix.clone()))).await
        {
            Ok(all) => {
                for (slot, conn) in r.slots.iter().zip(all) {
                    *slot.lock() = PooledConnection::Ready(conn);
                }
                r.is_foreign.store(false, Relaxed);
                r.circuit_open.store(false, Relaxed);
                tracing::info!(worker = %r.member.id, "cache worker is reachable again");
                return;
            }
            Err(e) => {
                r.note_refusal(&e);
                tracing::debug!(worker = %r.member.id, error = %e, "cache worker is still unreachable");
            }
        }
    }
}
