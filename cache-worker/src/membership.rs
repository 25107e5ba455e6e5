//! The worker's place in the cluster: registers with the masters, sends heartbeats with its load, registers again when told that its
//! life is over, and takes its leave. Without masters the worker serves on: only the ring forgets it until they are back.

use crate::server::Server;
use efc_client::master::MasterClient;
use efc_common::id::Incarnation;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result, Retry};
use efc_proto::control::{RegisterWorkerRequest, WorkerInfo, WorkerLoad, WorkerState};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Pause between attempts to register.
const REGISTER_PAUSE: Duration = Duration::from_secs(1);
/// A goodbye that does not arrive is replaced by silence.
const LEAVE_DEADLINE: Duration = Duration::from_secs(3);
/// Shortest heartbeat interval we let a master ask of us.
const HEARTBEAT_MIN: Duration = Duration::from_millis(50);

/// Our standing with the masters.
pub(crate) struct Membership {
    master: MasterClient,
    server: Arc<Server>,
    info: WorkerInfo,
    /// Of the current life; 0 before the first.
    life: Mutex<(Incarnation, Duration)>,
}

impl Membership {
    pub(crate) fn new(master: MasterClient, server: Arc<Server>, info: WorkerInfo) -> Arc<Self> {
        Arc::new(Membership { master, server, info, life: Mutex::default() })
    }

    /// Enters the ring.
    pub(crate) async fn register(&self) -> Result<()> {
        // First, so that what is on disks can be read when clients come.
        self.learn_secrets(|_| true).await?;
        let reply = self.master.register_worker(RegisterWorkerRequest { worker: Some(self.info.clone()) }).await?;
        let was = self.server.cluster();
        if !was.is_empty() && was != reply.cluster {
            // They have lost their state, or their addresses lead to others. The cache stays valid,
            // because its keys do not depend on the cluster.
            tracing::warn!(%was, now = %reply.cluster, "the masters belong to another cluster now");
        }
        let every = Duration::from_millis(reply.heartbeat_ms).max(HEARTBEAT_MIN);
        *self.life.lock() = (Incarnation(reply.incarnation), every);
        let ring = reply.ring.unwrap_or_default();
        self.server.set_cluster(&reply.cluster, ring.epoch);
        let (worker, incarnation) = (&self.info.id, reply.incarnation);
        tracing::info!(worker, incarnation, cluster = reply.cluster, "registered");
        if !ring.members.iter().any(|w| w.id == *worker) {
            tracing::warn!(
                "an administrator keeps this worker out of the ring: `efc workers undrain {worker}` ends that"
            );
        }
        Ok(())
    }

    /// Keeps the membership alive in a task of `tasks`.
    pub(crate) fn keep(self: &Arc<Self>, tasks: &TaskGroup) {
        let me = self.clone();
        tasks.spawn(async move {
            let mut out = false;
            loop {
                let (life, every) = me.life();
                tokio::time::sleep(every).await;
                match me.beat(life).await {
                    Ok(()) => {
                        if std::mem::take(&mut out) {
                            tracing::info!("the masters answer again");
                        }
                    }
                    Err(e) => {
                        if !std::mem::replace(&mut out, true) {
                            tracing::warn!(error = %e, "heartbeat failed; serving on");
                        }
                    }
                }
            }
        });
    }

    async fn beat(&self, life: Incarnation) -> Result<()> {
        let stats = self.load().await;
        match self.master.heartbeat(&self.info.id, life, stats).await {
            Ok(reply) => {
                self.server.set_epoch(reply.epoch);
                if reply.state() == WorkerState::WorkerGone {
                    return self.register_until_done().await;
                }
                self.learn_secrets(|seen| seen != Some(reply.datasets)).await
            }
            Err(e) if e.is(Kind::Stale) || e.is(Kind::NotFound) => {
                self.give_way().await?;
                tracing::warn!(error = %e, "the masters took this worker out; registering again");
                self.register_until_done().await
            }
            Err(e) => Err(e),
        }
    }

    async fn learn_secrets(&self, is_due: impl FnOnce(Option<u64>) -> bool + Send) -> Result<()> {
        self.server.datasets().learn_secrets(&self.server.service().store, is_due).await
    }

    /// Makes sure that no other worker uses our id. Two that do would push each other out of the ring
    /// again and again, so the one that registered last keeps its place.
    ///
    /// # Errors
    /// [`Kind::AlreadyExists`] when there is another.
    async fn give_way(&self) -> Result<()> {
        let ours = &self.info;
        let is_other = |w: &WorkerInfo| w.id == ours.id && w.addr != ours.addr && w.state() != WorkerState::WorkerGone;
        match self.master.list_workers().await?.workers.into_iter().find(is_other) {
            None => Ok(()),
            Some(other) => {
                let (id, addr) = (&ours.id, other.addr);
                let text = format!("another worker registered as `{id}` from {addr}: give each one its own --id");
                Err(Error::new(Kind::AlreadyExists, text))
            }
        }
    }

    /// Registers, however long the masters take to answer.
    ///
    /// # Errors
    /// Why they refuse us: another try would be refused, too.
    pub(crate) async fn register_until_done(&self) -> Result<()> {
        let mut told = false;
        while let Err(e) = self.register().await {
            if e.retry() == Retry::Never {
                return Err(e);
            }
            if !std::mem::replace(&mut told, true) {
                tracing::warn!(error = %e, "cannot register with the masters; serving, and trying on");
            }
            tokio::time::sleep(REGISTER_PAUSE).await;
        }
        Ok(())
    }

    async fn load(&self) -> WorkerLoad {
        let service = self.server.service();
        let s = service.cache_stats().await;
        WorkerLoad {
            used_bytes: s.tiers.iter().map(|t| t.used).sum(),
            segments: s.tiers.iter().map(|t| t.segments).sum(),
            served_bytes: s.served_memory_bytes + s.served_disk_bytes + s.served_origin_bytes,
            hits: s.hits,
            misses: s.misses,
            origin_bytes: service.fetcher.bytes.load(Relaxed),
            connections: self.server.connections() as u64,
        }
    }

    fn life(&self) -> (Incarnation, Duration) {
        *self.life.lock()
    }

    /// Leaves the ring but goes on serving.
    pub(crate) async fn drain(&self) -> Result<()> {
        let life = self.life().0;
        let reply = self.master.with_deadline(LEAVE_DEADLINE).drain_worker(&self.info.id, life).await?;
        self.server.set_epoch(reply.epoch);
        Ok(())
    }

    /// Says goodbye.
    pub(crate) async fn leave(&self) -> Result<()> {
        let life = self.life().0;
        self.master.with_deadline(LEAVE_DEADLINE).leave_worker(&self.info.id, life).await.map(|_| ())
    }
}
