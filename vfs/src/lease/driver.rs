//! Drives the [`LeaseTable`] state machine and performs its I/O.
//!
//! File operations get a [`LeaseGuard`] from [`Leases`] before they use cached data or change the
//! origin. When the masters recall a lease, the table waits for its guards. The driver then flushes
//! and invalidates the lease's data through [`LeasedCache`].
//!
//! One mutex protects the table. The effects of each event are applied in order under that mutex,
//! and none of them blocks. Flushes and invalidations run as separate tasks, with at most one for
//! each recalled lease and a limit on overall concurrency.

mod guard;
mod peek;

pub use guard::LeaseGuard;

use super::event::{Admission, AdmissionFailure, Effect, Event, InvalidationTarget, OpId, RecallId};
use super::table::{Counts, LeaseTable, LeaseUse, TableConfig};
use crate::journal::Journal;
use crate::lock::{InheritedLocks, LockTracker};
use crate::validity::GrantCount;
use crate::waits::LeaseWait;
use async_trait::async_trait;
use efc_client::lease::{LeaseLink, LinkEvent, SessionIdentity, StandIn};
use efc_client::master::MasterClient;
use efc_common::hint::{Hint, Renamed};
use efc_common::id::{Incarnation, SessionId};
use efc_common::lease::{
    DirKey, FileKey, LeaseNotice, LeaseRequest, LeaseSpec, Mode, Moment, Peeked, RequestId, Scope,
};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, stream};
use guard::{GuardKind, GuardState, LeaseWaiter};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior};

const TICK: Duration = Duration::from_millis(100);
/// The maximum number of queued hints (reports of changed paths). Further hints are discarded.
const HINT_QUEUE_LEN: usize = 1024;
/// How long hints are collected into one batch.
const HINT_BATCH_DELAY: Duration = Duration::from_millis(100);
/// How long a rename may hold up the grants behind it.
const RENAME_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a recall waits for a file to be split off, before it flushes the file instead.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of concurrent flushes and invalidations.
const CONCURRENT_RECALLS: usize = 64;
/// How long the masters must be unreachable to count as away. An election is usually over by then.
const AWAY_AFTER: Duration = Duration::from_secs(2);

/// The data that leases protect: the caches of this process and the kernel, and unflushed changes.
#[async_trait]
pub trait LeasedCache: Send + Sync + 'static {
    /// Flushes all changes in `scope`, or gives up on them. No such change may reach the origin
    /// after this returns, except under a guard or a file's own lease.
    async fn flush(&self, scope: &Scope);
    /// Invalidates the names, attributes and pages in `scope`.
    async fn invalidate(&self, scope: &Scope);
    /// Runs before [`LeasedCache::invalidate`] if another mount may be about to change `scope`.
    async fn preserve(&self, _scope: &Scope) {}
    /// Runs after the mount has given up `scope` although no other mount wants to change it.
    async fn yielded(&self, _scope: &Scope) {}
    /// Invalidates what readers loaded while they bypassed the recall of `scope`. This must not
    /// wait for the kernel.
    async fn invalidate_bypassed(&self, _scope: &Scope) {}
    /// Tells another mount about the changes to a `file`. This must not wait.
    fn peek(&self, _file: &Scope) -> Peeked {
        Peeked::Flushed
    }
    /// Invalidates the paths that an object store reports as changed.
    async fn apply_hints(&self, _hints: Vec<Hint>) {}
    /// Applies a rename by another mount. Later grants wait for it, so it must need no lease.
    async fn renamed(&self, _renamed: &Renamed) {}
    /// Runs once it is certain that the masters have ended a session, and were not just away.
    async fn session_ended(&self) {}
    /// Invalidates everything, because the session has ended. This is called a second time if
    /// operations of that session were still running, and after [`Leases::falls_back`].
    async fn invalidate_all(&self);
}

struct DriverState {
    table: LeaseTable,
    /// The reply channels of the operations that wait for admission.
    waiters: HashMap<OpId, oneshot::Sender<Result<GuardState>>>,
    /// The reply channels of this mount's questions about other mounts' files.
    peeks: HashMap<RequestId, oneshot::Sender<Peeked>>,
    ops: u64,
    /// The session, if there is one, and the incarnation (one lifetime of it) that messages name.
    session: Option<(SessionId, Incarnation)>,
    /// Whether this process has ever had one.
    had_session: bool,
    closed: bool,
    /// Since when the mount has been trying to reach a leader.
    unreachable_since: Option<Instant>,
    /// Whether anything may have been cached without a lease.
    has_fallen_back: bool,
    /// The scopes that were recalled before this process had asked for the leases that it has
    /// inherited, each with whether it has been flushed. `None` once it has them all.
    inherited: Option<HashMap<Scope, bool>>,
}

impl DriverState {
    fn are_masters_away(&self) -> bool {
        self.unreachable_since.is_some_and(|since| since.elapsed() >= AWAY_AFTER)
    }
}

/// Carries the session and its locks from one mount process to the next.
pub struct Succession {
    /// The session and last incarnation of the previous process, if there was one.
    pub last: Option<(SessionId, Incarnation)>,
    /// Keeps that incarnation alive.
    pub stand_in: Option<StandIn>,
    /// Saves the current session and incarnation for a successor.
    pub keep: Box<dyn Fn(SessionId, Incarnation) + Send + Sync>,
    /// The journal for advisory locks.
    pub journal: Arc<Journal>,
    /// The locks that the previous process held.
    pub locks: Vec<InheritedLocks>,
    /// Whether the previous process has had no session, and so has let the kernel cache by the TTL.
    pub has_unleased_cache: bool,
}

struct LeaseDriver {
    /// The instant from which every [`Moment`] is measured.
    base: Instant,
    inner: Mutex<DriverState>,
    link: Arc<LeaseLink>,
    locks: LockTracker,
    last: Option<(SessionId, Incarnation)>,
    stand_in: Option<StandIn>,
    keep: Option<Box<dyn Fn(SessionId, Incarnation) + Send + Sync>>,
    cache: Arc<dyn LeasedCache>,
    hints: mpsc::Sender<Hint>,
    /// The renames of other mounts, and the grants that have arrived behind them.
    ordered: mpsc::Sender<LinkEvent>,
    /// How many of those have not been handled completely.
    ordered_count: AtomicUsize,
    tasks: TaskGroup,
    /// Needed to spawn tasks when a guard is dropped on a FUSE request thread.
    runtime: tokio::runtime::Handle,
    recall_slots: Semaphore,
    /// Signalled when a guard is dropped during shutdown.
    idle: Notify,
}

/// A cloneable handle to the leases of a mount.
#[derive(Clone)]
pub struct Leases {
    shared: Arc<LeaseDriver>,
}

impl Leases {
    /// Spawns the tasks that maintain the session on the current runtime. Operations wait until
    /// [`Leases::begin`] has opened the session.
    pub fn start(
        master: MasterClient,
        who: SessionIdentity,
        config: TableConfig,
        cache: Arc<dyn LeasedCache>,
        tasks: &TaskGroup,
        succession: Option<Succession>,
    ) -> Leases {
        let has_fallen_back = succession.as_ref().is_some_and(|s| s.has_unleased_cache);
        let (last, stand_in, keep, journal, locks) = match succession {
            Some(s) => (s.last, s.stand_in, Some(s.keep), Some(s.journal), s.locks),
            None => (None, None, None, None, Vec::new()),
        };
        let (link, news) = LeaseLink::start(master, who, last, tasks);
        let link = Arc::new(link);
        let table = LeaseTable::new(config);
        let inner = DriverState {
            table,
            waiters: HashMap::default(),
            peeks: HashMap::default(),
            ops: 0,
            session: None,
            had_session: false,
            closed: false,
            unreachable_since: None,
            has_fallen_back,
            inherited: None,
        };
        let (hints, hinted) = mpsc::channel(HINT_QUEUE_LEN);
        let (ordered, in_order) = mpsc::channel(HINT_QUEUE_LEN);
        let shared = Arc::new(LeaseDriver {
            base: Instant::now(),
            inner: Mutex::new(inner),
            locks: LockTracker::new(Some(link.clone()), journal, locks),
            link,
            last,
            stand_in,
            keep,
            cache,
            hints,
            ordered,
            ordered_count: AtomicUsize::new(0),
            tasks: tasks.clone(),
            runtime: tokio::runtime::Handle::current(),
            recall_slots: Semaphore::new(CONCURRENT_RECALLS),
            idle: Notify::new(),
        });
        tasks.spawn(listen(shared.clone(), news));
        tasks.spawn(follow_renames(shared.clone(), in_order));
        tasks.spawn(process_hints(shared.cache.clone(), hinted));
        Leases { shared }
    }

    /// Opens the session. Call this once invalidations can be sent to the kernel.
    ///
    /// If this process replaced an earlier mount process, all caches are invalidated first. The
    /// kernel still caches data under the leases of the previous process. Reopening the session
    /// ends the shared ones, and other mounts may then change the data. The masters keep the
    /// exclusive ones, and `unflushed` says which of those cover inherited changes.
    pub fn begin(&self, unflushed: Vec<LeaseSpec>) {
        if !unflushed.is_empty() {
            self.shared.inner.lock().inherited = Some(HashMap::new());
            let leases = self.clone();
            self.shared.tasks.spawn(async move {
                let take = async |need| drop(leases.guard(vec![need]).await);
                stream::iter(unflushed).for_each_concurrent(CONCURRENT_RECALLS, take).await;
                leases.shared.inner.lock().inherited = None;
            });
        }
        if let Some(stand_in) = &self.shared.stand_in {
            stand_in.begin_cleanup();
        }
        match self.shared.last {
            None => self.shared.open_session(&mut self.shared.inner.lock()),
            Some((_, incarnation)) => self.shared.feed(&mut self.shared.inner.lock(), Event::Inherited { incarnation }),
        }
    }

    /// Acquires one guard for all of `needs`.
    ///
    /// This can wait indefinitely for a session or for other mounts, so callers should add a
    /// timeout. Dropping the future cancels the request.
    ///
    /// # Errors
    /// Returns [`Kind::Exhausted`] if too many operations are waiting, and [`Kind::Cancelled`] if
    /// the mount shuts down.
    pub async fn guard(&self, needs: Vec<LeaseSpec>) -> Result<LeaseGuard> {
        if let [need] = &needs[..]
            && let Some(guard) = self.try_guard(need)
        {
            return Ok(guard);
        }
        let _counted = LeaseWait::begin();
        let mut wait = {
            let mut inner = self.shared.inner.lock();
            if inner.closed {
                return Err(closed());
            }
            inner.ops += 1;
            let op = OpId(inner.ops);
            let (tx, rx) = oneshot::channel();
            inner.waiters.insert(op, tx);
            let wait = LeaseWaiter { shared: self.shared.clone(), op, reply: rx, finished: false };
            self.shared.feed(&mut inner, Event::Acquire { op, needs });
            wait
        };
        let answer = (&mut wait.reply).await;
        wait.finished = true;
        let GuardState { how, generation, grants } = answer.map_err(|_| closed())??;
        Ok(LeaseGuard { shared: self.shared.clone(), kind: GuardKind::Op(wait.op), how, generation, grants })
    }

    /// Returns a guard if the lease is already held. Never waits or sends a request.
    pub fn try_guard(&self, need: &LeaseSpec) -> Option<LeaseGuard> {
        self.try_admit(|table, now| table.try_admit(now, need))
    }

    /// Like [`Leases::try_guard`] for reading the directory `key`. See [`LeaseGuard::has_files`].
    pub(crate) fn try_guard_listing(&self, key: DirKey) -> Option<LeaseGuard> {
        self.try_admit(|table, now| table.try_admit_listing(now, key))
    }

    fn try_admit(&self, admit: impl FnOnce(&mut LeaseTable, Moment) -> Option<LeaseUse>) -> Option<LeaseGuard> {
        let mut inner = self.shared.inner.lock();
        if inner.closed {
            return None;
        }
        let lease = admit(&mut inner.table, self.shared.now())?;
        Some(self.quick_guard(&inner, lease))
    }

    /// Like [`Leases::try_guard`], but also checks that data cached earlier is still valid. `since`
    /// is the value of [`LeaseGuard::grants`] when the data was cached. The lease must have been
    /// held continuously from then on.
    pub fn try_guard_since(&self, need: &LeaseSpec, since: GrantCount) -> Option<LeaseGuard> {
        self.try_guard(need).filter(|guard| guard.was_held_at(since))
    }

    /// Returns whether the masters are away and the session has ended. The caller may then cache
    /// without leases, and the next session begins with [`LeasedCache::invalidate_all`].
    pub(crate) fn falls_back(&self) -> bool {
        let mut inner = self.shared.inner.lock();
        let falls_back = inner.session.is_none() && inner.are_masters_away();
        inner.has_fallen_back |= falls_back;
        falls_back
    }

    /// Waits until the masters are away. The session may last a little longer.
    pub(crate) async fn await_absence(&self) {
        while !self.shared.inner.lock().are_masters_away() {
            tokio::time::sleep(TICK).await;
        }
    }

    /// Returns for how long no lease in the directory `key` has been granted or used.
    pub(crate) fn unused_for(&self, key: &DirKey) -> Duration {
        let used = self.shared.inner.lock().table.last_use(key);
        used.map_or(Duration::ZERO, |used| self.shared.now().saturating_sub(used))
    }

    fn quick_guard(&self, DriverState { table, .. }: &DriverState, lease: LeaseUse) -> LeaseGuard {
        let how = Admission::Leased { until: table.valid_until() };
        let kind = GuardKind::Quick(Some(lease));
        LeaseGuard { shared: self.shared.clone(), kind, how, generation: table.generation, grants: table.grants }
    }

    /// Returns a guard under which the flush of a `file` may outlast [`LeasedCache::flush`] of its
    /// directory. Returns `None` if the mount lacks the file's exclusive lease.
    pub(crate) fn guard_flush(&self, file: &Scope) -> Option<LeaseGuard> {
        let inner = &mut *self.shared.inner.lock();
        let lease = inner.table.guard_flush(self.shared.now(), file)?;
        Some(self.quick_guard(inner, lease))
    }

    /// Splits off a `file` that has such a guard. Returns whether it may stay unflushed.
    pub(crate) async fn split(&self, file: &Scope) -> bool {
        {
            let inner = &mut *self.shared.inner.lock();
            let mut effects = Vec::new();
            if !inner.table.split(file, &mut effects) {
                return false;
            }
            self.shared.apply_effects(inner, effects);
        }
        let own = self.guard(vec![LeaseSpec { scope: file.clone(), mode: Mode::Exclusive }]);
        matches!(tokio::time::timeout(SPLIT_TIMEOUT, own).await, Ok(Ok(_)))
    }

    /// Records which `files` the flush of their directory has not waited for.
    pub(crate) fn leave_unflushed(&self, dir: &DirKey, files: &[FileKey]) {
        self.shared.inner.lock().table.leave_unflushed(dir, files);
    }

    /// Returns the files in `dir` that other mounts have left unflushed, and that the origin may
    /// have lacked `at` that time. `None` stands for any time.
    pub(crate) fn unflushed_elsewhere(&self, dir: &DirKey, at: Option<Instant>) -> Vec<FileKey> {
        self.shared.inner.lock().table.unflushed_elsewhere(dir, at.map_or(Moment::ZERO, |at| self.shared.moment(at)))
    }

    /// Returns when the held leases expire. A time in the past means that none is valid.
    pub fn valid_until(&self) -> Instant {
        self.shared.base + self.shared.inner.lock().table.valid_until()
    }

    /// Returns the session and its incarnation, unless its leases have expired.
    pub fn session(&self) -> Option<(SessionId, Incarnation)> {
        let inner = self.shared.inner.lock();
        let session = inner.session?;
        let is_valid = self.shared.base + inner.table.valid_until() > Instant::now();
        is_valid.then_some(session)
    }

    /// Returns whether exactly this scope is leased. For a file, its directory's lease does not
    /// count.
    pub fn has(&self, scope: &Scope) -> bool {
        self.shared.inner.lock().table.has(scope)
    }

    /// Returns the tracker of advisory locks.
    pub(crate) fn locks(&self) -> &LockTracker {
        &self.shared.locks
    }

    /// Returns the numbers of leases and operations.
    pub fn counts(&self) -> Counts {
        self.shared.inner.lock().table.counts()
    }

    /// Closes the session at shutdown. All changes must already be flushed.
    ///
    /// Rejects new operations, waits for running ones and invalidates the caches. It then notifies
    /// the masters, so that they can reassign the leases immediately. If operations are still
    /// running after `timeout`, the session is left to expire instead.
    pub async fn close(&self, timeout: Duration) {
        {
            let mut inner = self.shared.inner.lock();
            inner.closed = true;
            self.shared.feed(&mut inner, Event::Close);
        }
        let ended = async {
            while self.counts().running > 0 {
                self.shared.idle.notified().await;
            }
        };
        if tokio::time::timeout(timeout, ended).await.is_ok() {
            self.shared.cache.invalidate_all().await;
            self.shared.link.close().await;
        }
    }

    /// Returns whether a rename hint has yet to be applied.
    pub(crate) fn has_renames(&self) -> bool {
        self.shared.ordered_count.load(SeqCst) > 0
    }
}

fn closed() -> Error {
    Error::new(Kind::Cancelled, "the mount is shutting down")
}

impl LeaseDriver {
    fn now(&self) -> Moment {
        self.base.elapsed()
    }

    fn moment(&self, at: Instant) -> Moment {
        at.saturating_duration_since(self.base)
    }

    fn open_session(&self, inner: &mut DriverState) {
        inner.unreachable_since.get_or_insert_with(Instant::now);
        self.link.open();
    }

    fn feed(self: &Arc<Self>, inner: &mut DriverState, event: Event) {
        let mut effects = Vec::new();
        inner.table.on(self.now(), event, &mut effects);
        self.apply_effects(inner, effects);
    }

    fn apply_effects(self: &Arc<Self>, inner: &mut DriverState, effects: Vec<Effect>) {
        let _entered = self.runtime.enter();
        for effect in effects {
            match effect {
                Effect::Send(message) => {
                    if let Some((_, incarnation)) = inner.session {
                        // Send failures are ignored, because the protocol repeats lost messages.
                        match message {
                            LeaseRequest::Reclaim { .. } => self.locks.send_with_locks(incarnation, message),
                            _ => drop(self.link.send(incarnation, message)),
                        }
                    }
                }
                // If the waiter was cancelled, `LeaseWaiter::drop` finishes the operation.
                Effect::Admit { op, how } => {
                    let generation = inner.table.generation;
                    let grants = inner.table.grants;
                    drop(inner.waiters.remove(&op).map(|w| w.send(Ok(GuardState { how, generation, grants }))));
                }
                Effect::Fail { op, why } => {
                    let error = match why {
                        AdmissionFailure::TooMany => {
                            Error::new(Kind::Exhausted, "too many operations are waiting for leases")
                        }
                        AdmissionFailure::Closed => closed(),
                    };
                    drop(inner.waiters.remove(&op).map(|w| w.send(Err(error))));
                }
                Effect::Flush { recall, scope } => self.tasks.spawn(self.clone().flush(recall, scope)),
                Effect::Invalidate { recall, target: what } => self.tasks.spawn(self.clone().invalidate(recall, what)),
                Effect::SessionLost { incarnation } => {
                    if inner.session.take().is_some() {
                        tracing::warn!(%incarnation, "the session with the masters was lost; all cached data \
                            was invalidated");
                        self.locks.doubt();
                    }
                    if !inner.closed {
                        self.open_session(inner);
                    }
                }
            }
        }
    }

    async fn flush(self: Arc<Self>, recall: RecallId, scope: Scope) {
        // The semaphore is never closed.
        let _turn = self.recall_slots.acquire().await;
        self.cache.flush(&scope).await;
        self.feed(&mut self.inner.lock(), Event::Flushed { recall, scope });
    }

    async fn invalidate(self: Arc<Self>, recall: RecallId, target: InvalidationTarget) {
        let mut yielded = None;
        match &target {
            InvalidationTarget::Scope(scope) => {
                self.inner.lock().table.preparing += 1;
                let _turn = self.recall_slots.acquire().await;
                let demanded = self.inner.lock().table.recall_mut(recall, scope).is_some_and(|r| r.demanded);
                if demanded {
                    self.cache.preserve(scope).await;
                } else {
                    yielded = Some(scope.clone());
                }
                self.inner.lock().table.preparing -= 1;
                self.cache.invalidate(scope).await;
            }
            InvalidationTarget::Bypassed(scope) => self.cache.invalidate_bypassed(scope).await,
            // Bypass the concurrency limit, because the leases have already expired.
            InvalidationTarget::All => self.cache.invalidate_all().await,
        }
        self.feed(&mut self.inner.lock(), Event::Invalidated { recall, target });
        if let Some(scope) = yielded {
            self.cache.yielded(&scope).await;
        }
    }

    /// Handles a message, or queues it behind a rename hint that is still being checked.
    ///
    /// Another mount renames a directory, sends the hint and releases its leases. If this mount
    /// used the next grant before it had applied the hint, an operation would use the directory's
    /// old locator. Grants therefore wait. Renewals and most recalls do not.
    fn receive(self: &Arc<Self>, news: LinkEvent) {
        let is_ordered = match &news {
            LinkEvent::Lease { incarnation, notice: LeaseNotice::Peek(peek) } => {
                return self.on_peek(*incarnation, peek);
            }
            LinkEvent::Lease { notice: LeaseNotice::Recall { scope, .. }, .. } if !self.may_recall(scope) => return,
            // The table would answer this recall by asking for a split. That grant would be queued
            // behind the rename hint, so its own recall would arrive first and cause another split.
            // Ask the masters for more time instead.
            LinkEvent::Lease { notice: LeaseNotice::Recall { scope, number, keep_shared }, .. }
                if self.ordered_count.load(SeqCst) > 0
                    && self.inner.lock().table.splits_on_recall(scope, *number, *keep_shared) =>
            {
                let delay = Effect::Send(LeaseRequest::Delay { scope: scope.clone() });
                return self.apply_effects(&mut self.inner.lock(), vec![delay]);
            }
            LinkEvent::Hint(hint) => hint.renamed.is_some(),
            LinkEvent::Lease { notice: LeaseNotice::Grant { .. }, .. } => self.ordered_count.load(SeqCst) > 0,
            _ => false,
        };
        if !is_ordered {
            return self.on_message(news);
        }
        // If the queue is full, the message is lost, and the table asks for a grant again.
        if let Ok(place) = self.ordered.try_reserve() {
            self.ordered_count.fetch_add(1, SeqCst);
            place.send(news);
        }
    }

    /// Returns whether a recall may be passed to the table.
    ///
    /// After a takeover, the masters still count the predecessor's exclusive leases as held, but
    /// the table does not know them yet. It would release such a lease at once, and another mount
    /// would miss the inherited dirty files. This therefore flushes the scope first. The masters
    /// repeat the recall meanwhile.
    fn may_recall(self: &Arc<Self>, scope: &Scope) -> bool {
        let inner = &mut *self.inner.lock();
        let Some(recalled) = &mut inner.inherited else { return true };
        match recalled.get(scope) {
            Some(true) => return true,
            Some(false) => self.apply_effects(inner, vec![Effect::Send(LeaseRequest::Delay { scope: scope.clone() })]),
            None => {
                recalled.insert(scope.clone(), false);
                let shared = self.clone();
                let scope = scope.clone();
                self.tasks.spawn(async move {
                    shared.cache.flush(&scope).await;
                    shared.inner.lock().inherited.as_mut().map(|recalled| recalled.insert(scope, true));
                });
            }
        }
        false
    }

    fn on_message(self: &Arc<Self>, news: LinkEvent) {
        let mut inner = self.inner.lock();
        let event = match news {
            LinkEvent::Opened { session, incarnation, welcome, sent, resumed } => {
                inner.session = Some((session, incarnation));
                inner.unreachable_since = None;
                let has_fallen_back = std::mem::take(&mut inner.has_fallen_back);
                if let Some(keep) = &self.keep {
                    keep(session, incarnation);
                }
                let had_session = std::mem::replace(&mut inner.had_session, true);
                if !resumed && had_session {
                    let driver = self.clone();
                    self.tasks.spawn(async move { driver.cache.session_ended().await });
                }
                if !resumed {
                    self.locks.lost();
                }
                self.locks.opened(incarnation);
                // A new leader waits for every surviving session to reclaim (report) its leases. A
                // new incarnation holds no leases, so it reports only its locks.
                let request = RequestId(0);
                let term = welcome.term;
                let driver = self.clone();
                let reclaim = move || {
                    let message =
                        LeaseRequest::Reclaim { request, term, claims: vec![], part: 0, parts: 1, locks: vec![] };
                    if resumed {
                        driver.locks.send_with_locks(incarnation, message);
                    }
                };
                if has_fallen_back {
                    // Writers must wait until nothing is left that was cached without leases.
                    let cache = self.cache.clone();
                    self.tasks.spawn(async move {
                        cache.invalidate_all().await;
                        reclaim();
                    });
                } else {
                    reclaim();
                }
                inner.table.set_timings(welcome.times());
                Event::SessionUp { incarnation, term: welcome.term, sent: self.moment(sent) }
            }
            LinkEvent::Disconnected => {
                inner.unreachable_since.get_or_insert_with(Instant::now);
                return;
            }
            LinkEvent::Renewed { incarnation, term, sent } => {
                inner.unreachable_since = None;
                Event::Renewed { incarnation, term, sent: self.moment(sent) }
            }
            LinkEvent::Refused { incarnation } => Event::SessionRefused { incarnation },
            LinkEvent::Lease { incarnation, notice } => Event::Notice { incarnation, notice },
            LinkEvent::Lock { incarnation, notice } => return self.locks.on_notice(incarnation, notice),
            // If the queue is full, the hint is lost and the change is noticed later.
            LinkEvent::Hint(hint) => return drop(self.hints.try_send(hint)),
        };
        self.feed(&mut inner, event);
    }
}

/// Applies hints in batches, because each batch can invalidate many of the kernel's cached names.
async fn process_hints(cache: Arc<dyn LeasedCache>, mut hinted: mpsc::Receiver<Hint>) {
    while let Some(first) = hinted.recv().await {
        tokio::time::sleep(HINT_BATCH_DELAY).await;
        let mut all = vec![first];
        while let Ok(more) = hinted.try_recv() {
            all.push(more);
        }
        cache.apply_hints(all).await;
    }
}

/// Applies renames, and handles the grants behind each one afterwards.
async fn follow_renames(shared: Arc<LeaseDriver>, mut in_order: mpsc::Receiver<LinkEvent>) {
    while let Some(news) = in_order.recv().await {
        match &news {
            LinkEvent::Hint(Hint { renamed: Some(renamed), .. }) => {
                // After a timeout, the directory appears to be removed.
                let _ = tokio::time::timeout(RENAME_TIMEOUT, shared.cache.renamed(renamed)).await;
            }
            _ => shared.on_message(news),
        }
        shared.ordered_count.fetch_sub(1, SeqCst);
    }
}

/// Feeds messages from the masters and timer ticks to the table until the link closes.
async fn listen(shared: Arc<LeaseDriver>, mut news: mpsc::Receiver<LinkEvent>) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            // Handle messages first, so that a tick cannot expire a session whose renewal has
            // arrived.
            biased;
            message = news.recv() => match message {
                Some(message) => shared.receive(message),
                None => return,
            },
            _ = ticks.tick() => {
                shared.locks.tick();
                shared.feed(&mut shared.inner.lock(), Event::Tick);
            }
        }
    }
}
