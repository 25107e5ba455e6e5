//! Simulated workers and mounts. Each has its own connection, and makes the calls of a real one.

use super::holder::hold;
use super::{ClusterSize, MountKind};
use anyhow::Result;
use efc_client::master::MasterClient;
use efc_common::id::{Incarnation, RingEpoch};
use efc_common::task::TaskGroup;
use efc_proto::control::{RegisterWorkerRequest, WorkerInfo, WorkerLoad, WorkerState};
use efc_proto::telemetry::{ReportRequest, Reporter};
use nix::sched::{CloneFlags, unshare};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::sleep;

/// Each thread has its own table of descriptors, because one process may have too few.
const THREADS: u64 = 3;
const RING_POLL: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The clients. The threads share only atomics, because they cannot use each other's descriptors.
#[derive(Default)]
pub(super) struct Crowd {
    pub(super) kind: MountKind,
    /// How many should run, and how many have started.
    pub(super) workers: AtomicU64,
    pub(super) workers_up: AtomicU64,
    pub(super) mounts: AtomicU64,
    pub(super) mounts_up: AtomicU64,
    /// Until this is set, a mount takes one lease.
    pub(super) takes_all_leases: AtomicBool,
    /// How many leases the mounts hold now, and how many they have given up.
    pub(super) held: AtomicU64,
    pub(super) recalls: AtomicU64,
    /// Counts the mounts' messages about sessions and leases.
    pub(super) requests: AtomicU64,
    pub(super) evictions: AtomicU64,
    pub(super) has_ended: AtomicBool,
    /// The ring epoch of each worker and then each mount, or `u64::MAX` before it starts.
    epochs: Vec<AtomicU64>,
    /// The last term in which all leases of each mount were confirmed, likewise.
    pub(super) terms: Vec<AtomicU64>,
}

impl Crowd {
    pub(super) fn start(addrs: Vec<String>, size: ClusterSize, kind: MountKind) -> Arc<Crowd> {
        let unset = |count| (0..count).map(|_| u64::MAX.into()).collect();
        let mounts = size.mounts + size.storm + 1;
        let epochs = unset(size.workers + 1 + mounts);
        let crowd = Arc::new(Crowd { kind, epochs, terms: unset(mounts), ..Crowd::default() });
        for thread in 0..THREADS {
            let (crowd, addrs) = (crowd.clone(), addrs.clone());
            std::thread::spawn(move || crowd.run(thread, &addrs, size).inspect_err(|e| eprintln!("{e:#}")));
        }
        crowd
    }

    pub(super) fn oldest_ring(&self) -> u64 {
        self.epochs.iter().map(|epoch| epoch.load(Relaxed)).min().unwrap_or(0)
    }

    pub(super) fn oldest_term(&self) -> u64 {
        self.terms.iter().map(|term| term.load(Relaxed)).min().unwrap_or(0)
    }

    fn run(self: Arc<Self>, thread: u64, addrs: &[String], size: ClusterSize) -> Result<()> {
        unshare(CloneFlags::CLONE_FILES)?;
        let (runtime, tasks) = (tokio::runtime::Builder::new_current_thread().enable_all().build()?, TaskGroup::new());
        let connect = || MasterClient::new(addrs.to_vec(), &Default::default());
        let (mut worker, mut mount) = (thread, thread);
        runtime.block_on(async {
            while !self.has_ended.load(Relaxed) {
                while worker < self.workers.load(Relaxed) {
                    tasks.spawn(self.clone().work(connect()?, worker));
                    worker += THREADS;
                }
                while mount < self.mounts.load(Relaxed) {
                    tasks.spawn(self.clone().mount(connect()?, mount, size, tasks.clone()));
                    mount += THREADS;
                }
                sleep(Duration::from_millis(10)).await;
            }
            Ok(())
        })
    }

    async fn work(self: Arc<Self>, master: MasterClient, number: u64) {
        let (id, addr) = (format!("gpu-node-{number}"), format!("10.{}.{}.1:7100", number >> 8, number & 255));
        let (host, unix) = (id.clone(), "/run/efc/worker.sock".into());
        let worker = WorkerInfo { id: id.clone(), addr, host, unix, capacity_bytes: 1 << 40, ..Default::default() };
        let stay_registered = async {
            let mut registrations = &self.workers_up;
            loop {
                let register = || master.register_worker(RegisterWorkerRequest { worker: Some(worker.clone()) });
                let reply = until_done(register).await;
                let (incarnation, pause) = (Incarnation(reply.incarnation), Duration::from_millis(reply.heartbeat_ms));
                drop(reply);
                registrations.fetch_add(1, Relaxed);
                // Each further registration follows an eviction.
                registrations = &self.evictions;
                loop {
                    sleep(pause).await;
                    match master.heartbeat(&id, incarnation, WorkerLoad::default()).await {
                        Ok(reply) if reply.state() == WorkerState::WorkerGone => break,
                        Err(e) if !e.is(efc_common::Kind::Unavailable) => break,
                        _ => {}
                    }
                }
            }
        };
        let reporter = Reporter { node: id.clone(), worker: id.clone(), ..Reporter::default() };
        let follow = async { self.follow_ring(&master, number, first_ring(&master).await).await };
        tokio::join!(
            stay_registered,
            follow,
            crate::dashboard::keep_reporting(&master, reporter, ReportRequest::default)
        );
    }

    async fn mount(self: Arc<Self>, master: MasterClient, number: u64, size: ClusterSize, tasks: TaskGroup) {
        let ring = first_ring(&master).await;
        let hold = hold(&self, &master, number, size, &tasks);
        let report = crate::dashboard::simulate_mount(&master, crate::dashboard::workloads(number as usize, 1));
        tokio::join!(hold, self.follow_ring(&master, size.workers + 1 + number, ring), report);
    }

    async fn follow_ring(&self, master: &MasterClient, client: u64, (mut epoch, cluster): (u64, String)) {
        loop {
            self.epochs[client as usize].store(epoch, Relaxed);
            epoch =
                until_done(|| master.get_ring_changes(RingEpoch(epoch), &cluster, RING_POLL)).await.epoch.max(epoch);
        }
    }
}

/// Repeats a call until it succeeds.
pub(crate) async fn until_done<T, F: Future<Output = efc_common::Result<T>>>(call: impl Fn() -> F) -> T {
    loop {
        match call().await {
            Ok(reply) => return reply,
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    }
}

/// Fetches the whole ring, and returns its epoch and cluster.
async fn first_ring(master: &MasterClient) -> (u64, String) {
    let ring = until_done(|| master.get_ring(RingEpoch(0), "", Duration::ZERO)).await;
    (ring.epoch, ring.cluster)
}
