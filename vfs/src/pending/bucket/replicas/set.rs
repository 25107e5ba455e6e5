//! Chooses the workers of a replica set, and keeps the masters' record of them true.
//!
//! The masters may only name workers that have every acknowledged file. A set that a worker has
//! failed therefore takes no more files, and a new one is chosen when it is empty.

use efc_client::master::MasterClient;
use efc_client::peers::Peers;
use efc_common::error::Context as _;
use efc_common::id::{Incarnation, SessionId, WorkerId};
use efc_common::lease::DirKey;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::control::ReplicaSet;
use efc_proto::data::{Attach, Replicate, replicate::Step};
use futures::future::join_all;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{OnceCell, oneshot};
use tokio::time::Instant;

/// How long an empty set stays open. While it is, the mount's death holds up others for a moment.
pub(super) const IDLE: Duration = Duration::from_secs(30);
/// How long files go straight to the store after no set could be opened.
const PAUSE: Duration = Duration::from_secs(10);
/// How many workers may refuse before a mount gives up.
const SPARE_WORKERS: usize = 4;
/// The store is the better choice if the masters take longer than this.
const MASTERS_TIMEOUT: Duration = Duration::from_secs(3);

/// What a mount needs to replicate its files.
pub(crate) struct Replication {
    /// The number of other hosts that hold each file.
    pub(crate) count: usize,
    pub(crate) peers: Peers,
    pub(crate) master: MasterClient,
    /// The mounted directory.
    pub(crate) root: DirKey,
    /// Returns the session, unless its leases have expired.
    pub(crate) session: Box<dyn Fn() -> Option<(SessionId, Incarnation)> + Send + Sync>,
    /// The session of an earlier mount process, for which the masters may know a set.
    pub(crate) predecessor: Option<SessionId>,
}

/// A set that the masters may know. Each file in it holds a reference.
pub(super) struct OpenSet {
    /// Unset until the masters have described the set of a predecessor.
    id: OnceCell<u64>,
    /// `None` for the set of a predecessor.
    session: Option<SessionId>,
    workers: Mutex<Vec<WorkerId>>,
    has_failed: AtomicBool,
}

/// The current set of a mount.
pub(super) struct Sets {
    how: Replication,
    tasks: TaskGroup,
    /// With the time of its last use. Locked while a set is opened or closed.
    current: tokio::sync::Mutex<Option<(Arc<OpenSet>, Instant)>>,
    paused_until: Mutex<Instant>,
}

fn no_session() -> Error {
    Error::new(Kind::Unavailable, "the mount has no session with the masters")
}

impl OpenSet {
    fn new(id: u64, session: Option<SessionId>, workers: Vec<WorkerId>) -> Arc<OpenSet> {
        let id = OnceCell::new_with(session.map(|_| id));
        Arc::new(OpenSet { id, session, workers: workers.into(), has_failed: session.is_none().into() })
    }
}

impl Sets {
    pub(super) fn new(how: Replication, tasks: TaskGroup) -> Arc<Sets> {
        let current = how.predecessor.map(|_| (OpenSet::new(0, None, Vec::new()), Instant::now())).into();
        let how = Replication { master: how.master.with_deadline(MASTERS_TIMEOUT), ..how };
        Arc::new(Sets { how, tasks, current, paused_until: Instant::now().into() })
    }

    /// Returns the set of the predecessor. Call this first.
    pub(super) fn inherited(&self) -> Option<Arc<OpenSet>> {
        self.current.try_lock().ok()?.as_ref().map(|(set, _)| set.clone())
    }

    pub(super) fn is_ready(&self) -> bool {
        *self.paused_until.lock() <= Instant::now()
            && self.how.peers.replica_hosts(0, self.how.count).len() == self.how.count
    }

    /// Returns whether what `set` holds now would be uploaded after this host's death.
    pub(super) fn is_sound(&self, set: &OpenSet) -> bool {
        !set.has_failed.load(Relaxed) && (self.how.session)().map(|(session, _)| session) == set.session
    }

    pub(super) async fn describe_source(&self) -> Result<Attach> {
        self.how.peers.describe_source().await
    }

    /// Returns a set that takes files.
    pub(super) async fn open(&self) -> Result<Arc<OpenSet>> {
        let mut current = self.current.lock().await;
        let (session, _) = (self.how.session)().ok_or_else(no_session)?;
        if let Some((set, used)) = &mut *current {
            if self.is_sound(set) {
                *used = Instant::now();
                return Ok(set.clone());
            }
            if Arc::strong_count(set) > 1 && set.session.is_none_or(|of| of == session) {
                return Err(Error::new(Kind::Busy, "the files of a failed replica set are still being uploaded"));
            }
        }
        if *self.paused_until.lock() > Instant::now() {
            return Err(Error::new(Kind::Unavailable, "too few workers have room for replicas"));
        }
        let opened = self.choose(session, &mut current).await;
        opened.inspect_err(|e| {
            tracing::warn!(error = %e, "cannot replicate writes, so close and fsync wait for the store");
            *self.paused_until.lock() = Instant::now() + PAUSE;
        })
    }

    async fn choose(&self, session: SessionId, current: &mut Option<(Arc<OpenSet>, Instant)>) -> Result<Arc<OpenSet>> {
        let id = rand::random();
        let count = self.how.count;
        let mut workers = Vec::new();
        let mut refusal = None;
        for worker in self.how.peers.replica_hosts(id, count + SPARE_WORKERS) {
            if workers.len() < count {
                match self.how.peers.replicate(&worker, self.request(Some(session), id, Step::Open(true))).await {
                    Ok(()) => workers.push(worker),
                    Err(e) => refusal = Some(e),
                }
            }
        }
        if workers.len() < count {
            let text = format!("write_replicas={count}, but only {} other hosts can take replicas", workers.len());
            return Err(refusal.into_iter().fold(Error::new(Kind::Unavailable, text), Error::caused_by));
        }
        // If the answer is lost, the masters may know the set, so it must be closed like any other.
        let set = OpenSet::new(id, Some(session), workers.clone());
        set.has_failed.store(true, Relaxed);
        *current = Some((set.clone(), Instant::now()));
        self.record(&set, workers).await?;
        set.has_failed.store(false, Relaxed);
        Ok(set)
    }

    fn request(&self, session: Option<SessionId>, set: u64, step: Step) -> Replicate {
        Replicate {
            session: session.map_or(0, |id| id.0),
            set,
            step: Some(step),
            key: self.how.master.key_for_workers(),
        }
    }

    /// Tells the masters who holds `set`. That of an ended session is theirs to look after.
    async fn record(&self, set: &OpenSet, workers: Vec<WorkerId>) -> Result<()> {
        let (session, incarnation) = (self.how.session)().ok_or_else(no_session)?;
        if set.session.is_some_and(|of| of != session) {
            return Ok(());
        }
        let prefix = self.how.root.as_bytes().clone();
        let workers = workers.into_iter().map(|id| id.0).collect();
        let session = session.0;
        let incarnation = incarnation.0;
        let id = set.id.get().copied().unwrap_or(0);
        let wire = ReplicaSet { session, incarnation, id, prefix, workers, uploaded: false };
        self.how.master.set_replicas(&wire).await
    }

    /// Asks the masters for the workers of a predecessor's set, and returns its id.
    async fn learn(&self, set: &OpenSet) -> Result<u64> {
        let session = self.how.predecessor.ok_or_else(no_session)?;
        let known = match self.how.master.get_replicas(session.0, 0).await {
            // The session has ended, so its set is the masters' to look after.
            Err(e) if e.is(Kind::NotFound) => ReplicaSet::default(),
            known => known?,
        };
        *set.workers.lock() = known.workers.into_iter().map(WorkerId).collect();
        Ok(known.id)
    }

    /// Returns whether the session of `set` has ended, and the workers have uploaded its files.
    pub(super) async fn was_uploaded(&self, set: &OpenSet) -> Result<bool> {
        let has_ended = set.session.is_some() && (self.how.session)().map(|(session, _)| session) != set.session;
        if !has_ended {
            return Ok(false);
        }
        let Some(id) = set.id.get() else { return Ok(false) };
        let known = self.how.master.get_replicas(0, *id).await;
        Ok(known.context("cannot learn whether workers have uploaded the file")?.uploaded)
    }

    /// Sends `step` to every worker of `set`, and returns those that failed.
    async fn send_each(&self, set: &OpenSet, step: Step) -> Vec<(WorkerId, Error)> {
        let Ok(id) = set.id.get_or_try_init(|| self.learn(set)).await else { return Vec::new() };
        let request = &self.request(set.session, *id, step);
        let send = |worker: WorkerId| async move {
            let e = self.how.peers.replicate(&worker, request.clone()).await.err()?;
            if !e.is(Kind::NoSpace) && !set.has_failed.swap(true, Relaxed) {
                tracing::warn!(%worker, error = %e, "a worker has failed to hold this mount's replicas");
            }
            Some((worker, e))
        };
        let workers = set.workers.lock().clone();
        join_all(workers.into_iter().map(send)).await.into_iter().flatten().collect()
    }

    /// Sends `step` to every worker of `set`.
    pub(super) async fn send(&self, set: &OpenSet, step: Step) -> Result<()> {
        self.send_each(set, step).await.into_iter().next().map_or(Ok(()), |(_, e)| Err(e))
    }

    /// Like `send`, but holds `turn` until the step has ended, even if the caller stops waiting.
    pub(super) async fn take_step(
        self: &Arc<Self>,
        set: &Arc<OpenSet>,
        step: Step,
        turn: Arc<tokio::sync::Mutex<()>>,
    ) -> Result<()> {
        let me = self.clone();
        let set = set.clone();
        let turn = turn.lock_owned().await;
        let (done, outcome) = oneshot::channel();
        self.tasks.spawn(async move {
            let is_release = matches!(step, Step::Release(_));
            let failed = me.send_each(&set, step).await;
            if is_release && !failed.is_empty() {
                me.expel(&set, &failed).await;
            }
            drop((set, turn));
            drop(done.send(failed.into_iter().next().map_or(Ok(()), |(_, e)| Err(e))));
        });
        outcome.await.map_err(|_| Error::new(Kind::Cancelled, "the mount is stopping"))?
    }

    /// Keeps workers with a stale replica from uploading it. The last workers stay, because a file
    /// that comes back is better than one that is lost.
    async fn expel(&self, set: &OpenSet, failed: &[(WorkerId, Error)]) {
        set.has_failed.store(true, Relaxed);
        let _alone = self.current.lock().await;
        let mut workers = set.workers.lock().clone();
        let before = workers.len();
        workers.retain(|worker| failed.iter().all(|(id, _)| id != worker));
        if (1..before).contains(&workers.len()) && self.record(set, workers.clone()).await.is_ok() {
            *set.workers.lock() = workers;
        }
    }

    /// Closes an empty set that has failed, or has not been used for the time `idle`.
    pub(super) async fn close_if_unused(&self, idle: Duration) {
        let mut current = self.current.lock().await;
        let is_due = |set: &OpenSet, used: &Instant| set.has_failed.load(Relaxed) || used.elapsed() >= idle;
        let unused = current.as_ref().filter(|(set, used)| Arc::strong_count(set) == 1 && is_due(set, used));
        let Some((set, _)) = unused else { return };
        set.has_failed.store(true, Relaxed);
        _ = set.id.get_or_try_init(|| self.learn(set)).await;
        if self.record(set, Vec::new()).await.is_ok() {
            // A worker that misses this learns it from the masters.
            self.send_each(set, Step::Close(true)).await;
            *current = None;
        }
    }
}
