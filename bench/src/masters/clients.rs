//! Simulated workers and mounts. Each has its own connection, and makes the calls of a real one.

use super::ClusterSize;
use anyhow::Result;
use efc_client::lease::{LeaseLink, LinkEvent, SessionIdentity};
use efc_client::master::MasterClient;
use efc_common::id::{Incarnation, RingEpoch, SourceId};
use efc_common::lease::{Claim, DirKey, GrantNumber, LeaseNotice, LeaseRequest, LeaseSpec, RequestId, Scope};
use efc_common::task::TaskGroup;
use efc_proto::control::{RegisterWorkerRequest, WorkerInfo, WorkerLoad, WorkerState};
use efc_proto::telemetry::{ReportRequest, Reporter};
use nix::sched::{CloneFlags, unshare};
use std::collections::BTreeMap;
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
    /// How many should run, and how many have started.
    pub(super) workers: AtomicU64,
    pub(super) workers_up: AtomicU64,
    pub(super) mounts: AtomicU64,
    pub(super) mounts_up: AtomicU64,
    /// Until this is set, a mount takes one lease.
    pub(super) takes_all_leases: AtomicBool,
    pub(super) granted: AtomicU64,
    pub(super) evictions: AtomicU64,
    pub(super) has_ended: AtomicBool,
    /// The ring epoch of each worker and then each mount, or `u64::MAX` before it starts.
    epochs: Vec<AtomicU64>,
    /// The last term in which all leases of each mount were confirmed, likewise.
    terms: Vec<AtomicU64>,
}

impl Crowd {
    pub(super) fn start(addrs: Vec<String>, size: ClusterSize) -> Arc<Crowd> {
        let unset = |count| (0..count).map(|_| u64::MAX.into()).collect();
        let mounts = size.mounts + size.storm + 1;
        let crowd =
            Arc::new(Crowd { epochs: unset(size.workers + 1 + mounts), terms: unset(mounts), ..Crowd::default() });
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
        let who = SessionIdentity { client: format!("gpu-node-{number}:1:/mnt/datasets"), dataset: "dataset-0".into() };
        let (link, mut events) = LeaseLink::start(master.clone(), who, None, &tasks);
        let mut holder =
            Holder { crowd: &self, number, all: size.leases, link, held: BTreeMap::new(), term: 0, is_up: false };
        holder.link.open();
        let hold = async {
            while let Some(event) = events.recv().await {
                holder.handle(event);
            }
        };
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

/// The leases of one mount, each on a directory of its own.
struct Holder<'a> {
    crowd: &'a Crowd,
    number: u64,
    all: u64,
    link: LeaseLink,
    held: BTreeMap<Scope, Claim>,
    /// The term of the leader that has been sent the claims.
    term: u64,
    is_up: bool,
}

impl Holder<'_> {
    fn handle(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::Opened { incarnation, welcome, .. } => {
                self.term = welcome.term;
                self.ask(incarnation, welcome.term);
            }
            LinkEvent::Renewed { incarnation, term, .. } => self.ask(incarnation, term),
            LinkEvent::Refused { .. } => {
                self.crowd.evictions.fetch_add(1, Relaxed);
                self.held.clear();
                self.link.open();
            }
            LinkEvent::Lease { notice: LeaseNotice::Grant { scope, mode, number, exceptions, .. }, .. } => {
                let is_new = self
                    .held
                    .insert(scope.clone(), Claim { scope, mode, number, exceptions, is_unflushed: false })
                    .is_none();
                self.crowd.granted.fetch_add(is_new.into(), Relaxed);
                self.crowd.mounts_up.fetch_add((!std::mem::replace(&mut self.is_up, true)).into(), Relaxed);
                if self.unconfirmed().next().is_none() {
                    self.crowd.terms[self.number as usize].store(self.term, Relaxed);
                }
            }
            _ => {}
        }
    }

    fn unconfirmed(&self) -> impl Iterator<Item = &Claim> {
        self.held.values().filter(|claim| claim.number <= GrantNumber::before(self.term))
    }

    /// Claims the leases from an earlier leader, and requests the missing ones.
    fn ask(&mut self, incarnation: Incarnation, term: u64) {
        let (is_new, request) = (std::mem::replace(&mut self.term, term) != term, RequestId(term));
        let claims = Vec::from_iter(self.unconfirmed().cloned());
        if is_new || !claims.is_empty() {
            self.link
                .send(incarnation, LeaseRequest::Reclaim { request, term, claims, part: 0, parts: 1, locks: vec![] });
        }
        let count = if self.is_up && self.crowd.takes_all_leases.load(Relaxed) { self.all } else { 1 };
        if (self.held.len() as u64) < count {
            let dir = |n| {
                DirKey::new(SourceId([1; 16]), format!("jobs/trainer-{}/checkpoints/step-{n}/", self.number).as_bytes())
            };
            let wants =
                (0..count).flat_map(dir).map(LeaseSpec::read).filter(|want| !self.held.contains_key(&want.scope));
            self.link.send(incarnation, LeaseRequest::Acquire { request, wants: wants.collect() });
        }
    }
}
