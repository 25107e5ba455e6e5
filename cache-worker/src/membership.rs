//! Manages the worker's registration with the masters.
//!
//! The worker registers at startup, reports its load in heartbeats, and deregisters at shutdown.
//! Each registration starts a new session, called an incarnation. If the masters report that the
//! incarnation has expired, the worker registers again.
//!
//! A worker that cannot reach the masters keeps serving. Until contact is restored, it may drop out
//! of the ring, which assigns blocks of files to workers.

use crate::server::Server;
use efc_client::master::MasterClient;
use efc_common::id::{Incarnation, RingEpoch};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result, Retry};
use efc_proto::control::{RegisterWorkerRequest, WorkerInfo, WorkerLoad, WorkerState};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The delay between registration attempts.
const REGISTER_PAUSE: Duration = Duration::from_secs(1);
/// The timeout for drain and leave requests. It can be short, because the masters also notice when
/// heartbeats stop.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);
/// The lower bound on the heartbeat interval that a master can request.
const HEARTBEAT_MIN: Duration = Duration::from_millis(50);

/// The worker's registration with the masters.
pub(crate) struct Membership {
    master: MasterClient,
    server: Arc<Server>,
    info: WorkerInfo,
    /// The current incarnation and heartbeat interval. Both are zero before the first registration.
    registration: Mutex<(Incarnation, Duration)>,
    /// The zone of the last registration.
    registered_zone: Mutex<String>,
}

impl Membership {
    pub(crate) fn new(master: MasterClient, server: Arc<Server>, info: WorkerInfo) -> Arc<Self> {
        Arc::new(Membership { master, server, info, registration: Mutex::default(), registered_zone: Mutex::default() })
    }

    /// Returns the configured zone, or else the host's. That may be found after the worker's start.
    fn zone(&self) -> String {
        if !self.info.zone.is_empty() {
            return self.info.zone.clone();
        }
        efc_common::host::zone().unwrap_or_else(|| self.registered_zone.lock().clone())
    }

    /// Makes one attempt to register and join the ring.
    pub(crate) async fn register(&self) -> Result<()> {
        // Fetch the datasets' encryption secrets first, so that encrypted disks are readable when
        // clients arrive.
        self.refresh_secrets(|_| true).await?;
        let zone = self.zone();
        let info = WorkerInfo { zone: zone.clone(), ..self.info.clone() };
        let reply = self.master.register_worker(RegisterWorkerRequest { worker: Some(info) }).await?;
        *self.registered_zone.lock() = zone;
        let was = self.server.cluster();
        if !was.is_empty() && was != reply.cluster {
            // The masters have lost their state, or their addresses now point to different masters.
            // The cache stays valid, because its keys do not depend on the cluster.
            tracing::warn!(%was, now = %reply.cluster, "the masters belong to another cluster now");
        }
        let every = Duration::from_millis(reply.heartbeat_ms).max(HEARTBEAT_MIN);
        *self.registration.lock() = (Incarnation(reply.incarnation), every);
        let ring = reply.ring.unwrap_or_default();
        self.server.set_cluster(&reply.cluster, ring.epoch);
        let worker = &self.info.id;
        let incarnation = reply.incarnation;
        tracing::info!(worker, incarnation, cluster = reply.cluster, "registered");
        if !ring.members.iter().any(|w| w.id == *worker) {
            tracing::warn!(
                "an administrator has drained this worker; run `efc workers undrain {worker}` to return it to the ring"
            );
        }
        Ok(())
    }

    /// Spawns the heartbeat loop in `tasks`.
    pub(crate) fn spawn_heartbeats(self: &Arc<Self>, tasks: &TaskGroup) {
        let me = self.clone();
        tasks.spawn(async move {
            let mut failing = false;
            loop {
                let (incarnation, every) = me.registration();
                tokio::time::sleep(every).await;
                match me.heartbeat(incarnation).await {
                    Ok(()) => {
                        if std::mem::take(&mut failing) {
                            tracing::info!("the masters are reachable again");
                        }
                    }
                    Err(e) => {
                        if !std::mem::replace(&mut failing, true) {
                            tracing::warn!(error = %e, "heartbeat failed; continuing to serve");
                        }
                    }
                }
            }
        });
    }

    async fn heartbeat(&self, incarnation: Incarnation) -> Result<()> {
        let stats = self.load().await;
        let service = &self.server.service;
        let pins = service.store.pin_tags();
        match self.master.heartbeat(&self.info.id, incarnation, stats).await {
            Ok(reply) => {
                self.server.set_epoch(reply.epoch);
                let zone = self.zone();
                let has_new_zone = reply.state() == WorkerState::WorkerLive && zone != *self.registered_zone.lock();
                if reply.state() == WorkerState::WorkerGone || has_new_zone {
                    return self.register_until_done().await;
                }
                if reply.has_orphans {
                    service.replicas.orphaned.notify_one();
                }
                if reply.last_revocation_us > self.master.trust().last_revocation_us() {
                    // The revocations arrive with the ring.
                    self.master.get_ring(RingEpoch(0), "", Duration::ZERO).await?;
                }
                self.server.datasets.follow_list(service, self.server.cluster(), reply.datasets, pins).await;
                self.refresh_secrets(|seen| seen != Some(reply.datasets)).await
            }
            Err(e) if e.is(Kind::Stale) || e.is(Kind::NotFound) => {
                self.check_id_conflict().await?;
                tracing::warn!(error = %e, "the masters removed this worker; registering again");
                self.register_until_done().await
            }
            Err(e) => Err(e),
        }
    }

    async fn refresh_secrets(&self, is_due: impl FnOnce(Option<u64>) -> bool + Send) -> Result<()> {
        self.server.datasets.refresh_secrets(&self.server.service.store, is_due).await
    }

    /// Checks that no other worker uses this worker's id. Two workers with one id would keep
    /// pushing each other out of the ring. To prevent that, the worker that was pushed out does not
    /// register again while the other is alive.
    ///
    /// # Errors
    /// Returns [`Kind::AlreadyExists`] if another worker uses the id.
    async fn check_id_conflict(&self) -> Result<()> {
        let ours = &self.info;
        let is_other = |w: &WorkerInfo| w.id == ours.id && w.addr != ours.addr && w.state() != WorkerState::WorkerGone;
        match self.master.list_workers().await?.workers.into_iter().find(is_other) {
            None => Ok(()),
            Some(other) => {
                let id = &ours.id;
                let addr = other.addr;
                let text = format!("another worker registered as `{id}` from {addr}: give each one its own --id");
                Err(Error::new(Kind::AlreadyExists, text))
            }
        }
    }

    /// Registers, retrying until the masters respond.
    ///
    /// # Errors
    /// Fails if the masters reject the worker for a reason that a retry cannot fix.
    pub(crate) async fn register_until_done(&self) -> Result<()> {
        let mut warned = false;
        while let Err(e) = self.register().await {
            if e.retry() == Retry::Never {
                return Err(e);
            }
            if !std::mem::replace(&mut warned, true) {
                tracing::warn!(error = %e, "cannot register with the masters; serving requests while retrying");
            }
            tokio::time::sleep(REGISTER_PAUSE).await;
        }
        Ok(())
    }

    async fn load(&self) -> WorkerLoad {
        let service = &self.server.service;
        let s = service.cache_stats().await;
        WorkerLoad {
            used_bytes: s.tiers.iter().map(|t| t.used).sum(),
            segments: s.tiers.iter().map(|t| t.segments).sum(),
            served_bytes: s.served_memory_bytes + s.served_disk_bytes + s.served_origin_bytes,
            hits: s.hits,
            misses: s.misses,
            origin_bytes: service.fetcher.origins.bytes.load(Relaxed),
            connections: self.server.connections() as u64,
            handover: service.fetcher.neighbours.get().and_then(|neighbours| neighbours.handover()),
            removals: service.removals.load(Relaxed),
        }
    }

    fn registration(&self) -> (Incarnation, Duration) {
        *self.registration.lock()
    }

    /// Leaves the ring. The worker stays registered and keeps serving.
    pub(crate) async fn drain(&self) -> Result<()> {
        let incarnation = self.registration().0;
        let reply = self.master.with_deadline(LEAVE_TIMEOUT).drain_worker(&self.info.id, incarnation).await?;
        self.server.set_epoch(reply.epoch);
        Ok(())
    }

    /// Deregisters the worker.
    pub(crate) async fn leave(&self) -> Result<()> {
        let incarnation = self.registration().0;
        self.master.with_deadline(LEAVE_TIMEOUT).leave_worker(&self.info.id, incarnation).await.map(|_| ())
    }
}
