//! Finds the limits of the masters: three real ones serve simulated workers and mounts.
//!
//! The cluster grows in stages. The growth of the leader's memory and CPU time in each stage gives
//! the cost of one worker, mount or lease. A writer's recall, a storm of new mounts, a ring change
//! and the death of the leader follow. Each kind of mount gets new masters.

mod clients;
mod holder;

pub(crate) use clients::until_done;

use crate::proc::cpu_seconds;
use anyhow::{Context, Result, ensure};
use clients::Crowd;
use efc_client::master::MasterClient;
use efc_testkit::port::Port;
use efc_testkit::process::{Guarded, START_TIMEOUT, proc_bytes, program, scratch};
use serde::Serialize;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

/// Mounts start in groups of this size, except in the storm.
const GROUP: u64 = 250;
const STAGE_TIMEOUT: Duration = Duration::from_secs(180);

/// What the simulated mounts are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum MountKind {
    /// Read-write and strict. Each leases directories of its own.
    #[default]
    Strict,
    /// Read-only, with the default consistency. All lease the same directories.
    ReadOnly,
    /// Read-only with `consistency=ttl`. Each has a session, and no leases.
    Ttl,
}

/// The size of the simulated cluster.
#[derive(Debug, Clone, Copy, clap::Args, Serialize)]
pub struct ClusterSize {
    /// Number of workers.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    pub workers: u64,
    /// Number of mounts before the storm.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub mounts: u64,
    /// Number of leases that each of them holds.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(2..=1000))]
    pub leases: u64,
    /// Number of mounts that start at the same moment.
    #[arg(long, default_value_t = 2000)]
    pub storm: u64,
    /// How long to measure each steady state.
    #[arg(long, default_value_t = 20)]
    pub seconds: u64,
}

/// What the masters use in a steady state.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Footprint {
    /// The leader's private memory.
    pub bytes: u64,
    /// The leader's CPU seconds per second.
    pub cores: f64,
    /// The same for the busier follower.
    pub follower_cores: f64,
    /// The mounts' messages about sessions and leases, per second.
    pub requests: f64,
}

/// The cost of an event.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Recovery {
    /// Until every client had got over it.
    pub seconds: f64,
    /// The CPU time of all masters meanwhile, including their steady load.
    pub cpu_seconds: f64,
}

/// The cost of creating a file in a directory that mounts have read.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Recall {
    /// How many mounts have given up their lease.
    pub holders: u64,
    /// How long the writer has waited for its own.
    pub writer_seconds: f64,
    /// Until all had their leases again. They ask with their next renewal.
    pub recovery: Recovery,
}

/// The result of a run.
#[derive(Debug, Serialize)]
pub struct MastersCost {
    /// What the mounts were.
    pub kind: MountKind,
    /// Without clients.
    pub idle: Footprint,
    /// With the workers.
    pub workers: Footprint,
    /// With the mounts too, each of which holds one lease unless it takes none.
    pub mounts: Footprint,
    /// With all their leases.
    pub leases: Footprint,
    /// One writer among them.
    pub recall: Recall,
    /// Until each new mount has the ring, a session and a lease.
    pub storm: Recovery,
    /// From the start of one more worker until every client has the new ring.
    pub ring_change: Recovery,
    /// From SIGKILL to the leader until all leases are confirmed, and a new one is granted.
    pub leader_change: Recovery,
    /// How often the masters have ended the session of a mount or the membership of a worker.
    pub evictions: u64,
}

fn start_masters(dir: &Path, addrs: &[String]) -> Result<Vec<Guarded>> {
    let peers = Vec::from_iter(addrs.iter().zip(1..).map(|(addr, node)| format!("{node}={addr}"))).join(",");
    let start = |(addr, node): (&String, u32)| {
        let mut command = Command::new(program("efc")?);
        command.args(["master", "--node-id", &node.to_string(), "--listen", addr, "--http", "127.0.0.1:0"]);
        command.args(["--peers", &peers, "--data-dir"]).arg(dir.join(node.to_string()));
        Guarded::spawn(&format!("master{node}"), command, dir)
    };
    addrs.iter().zip(1..).map(start).collect()
}

fn cpu_of(master: &Guarded) -> f64 {
    cpu_seconds(&[master.pid() as i32].into())
}

/// The masters and their clients.
struct MasterTrio {
    /// The leader comes first.
    masters: Vec<Guarded>,
    crowd: Arc<Crowd>,
}

impl Drop for MasterTrio {
    fn drop(&mut self) {
        self.crowd.has_ended.store(true, Relaxed);
    }
}

impl MasterTrio {
    fn footprint(&self, what: &str, seconds: u64) -> Result<Footprint> {
        let before = Vec::from_iter(self.masters.iter().map(cpu_of));
        let requests_before = self.crowd.requests.load(Relaxed);
        std::thread::sleep(Duration::from_secs(seconds));
        let requests = (self.crowd.requests.load(Relaxed) - requests_before) as f64 / seconds.max(1) as f64;
        let cores = |at: usize| (cpu_of(&self.masters[at]) - before[at]) / seconds.max(1) as f64;
        let bytes = proc_bytes(&format!("/proc/{}/status", self.masters[0].pid()), "RssAnon")?;
        let footprint = Footprint { bytes, cores: cores(0), follower_cores: cores(1).max(cores(2)), requests };
        eprintln!("{what}: {} MiB, {:.3} cores", bytes >> 20, footprint.cores);
        Ok(footprint)
    }

    fn wait(&self, what: &str, mut is_done: impl FnMut() -> bool) -> Result<Recovery> {
        let (begun, before) = (Instant::now(), self.masters.iter().map(cpu_of).sum::<f64>());
        while !is_done() {
            ensure!(begun.elapsed() < STAGE_TIMEOUT, "gave up on {what}: {}", self.masters[0].log_tail());
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(Recovery {
            seconds: begun.elapsed().as_secs_f64(),
            cpu_seconds: self.masters.iter().map(cpu_of).sum::<f64>() - before,
        })
    }

    fn grow(&self, what: &str, (wanted, up): (&AtomicU64, &AtomicU64), count: u64) -> Result<Recovery> {
        let count = wanted.fetch_add(count, Relaxed) + count;
        self.wait(what, || up.load(Relaxed) >= count)
    }

    /// Lets a writer recall a directory from the mounts, which hold `leases` in all.
    fn recall(&self, runtime: &Runtime, writer: MasterClient, leases: u64) -> Result<Recall> {
        let writing = runtime.spawn(holder::write_once(self.crowd.kind, writer));
        let recovery = self.wait("the recall", || writing.is_finished() && self.crowd.held.load(Relaxed) >= leases)?;
        let waited = runtime.block_on(writing)?.context("the writer has lost its session")?;
        Ok(Recall { holders: self.crowd.recalls.load(Relaxed), writer_seconds: waited.as_secs_f64(), recovery })
    }
}

/// Measures a cluster of the given size, whose mounts are all of one `kind`.
///
/// # Errors
/// Fails if the masters do not start, or if the clients do not get what they need within minutes.
pub fn run(size: ClusterSize, kind: MountKind) -> Result<MastersCost> {
    efc_common::cli::raise_descriptor_limit()?;
    let (dir, ports, runtime) = (scratch("masters")?, Port::lease_many::<3>()?, Runtime::new()?);
    let mut addrs = ports.each_ref().map(|port| format!("127.0.0.1:{}", port.number())).to_vec();
    let (mut masters, client) =
        (start_masters(dir.path(), &addrs)?, MasterClient::new(addrs.clone(), &Default::default())?);
    let status = || runtime.block_on(client.status()).ok().filter(|status| status.leader);
    masters[0].wait_until("a leader", START_TIMEOUT, || status().is_some())?;
    let first = status().context("the leader has gone")?;
    masters.swap(0, first.node as usize - 1);
    addrs.swap(0, first.node as usize - 1);
    let crowd = Crowd::start(addrs, size, kind);
    let mut group = MasterTrio { masters, crowd: crowd.clone() };
    let has_leases = kind != MountKind::Ttl;
    let (workers, mounts) = ((&crowd.workers, &crowd.workers_up), (&crowd.mounts, &crowd.mounts_up));

    let idle = group.footprint("idle", size.seconds / 4)?;
    group.grow("the workers", workers, size.workers)?;
    let with_workers = group.footprint("with workers", size.seconds)?;
    for done in (0..size.mounts).step_by(GROUP as usize) {
        group.grow("the mounts", mounts, GROUP.min(size.mounts - done))?;
    }
    let with_mounts = group.footprint("with mounts", size.seconds)?;
    crowd.takes_all_leases.store(true, Relaxed);
    let all_leases = if has_leases { size.mounts * size.leases } else { 0 };
    group.wait("the leases", || crowd.held.load(Relaxed) >= all_leases)?;
    let leases = group.footprint("with leases", size.seconds)?;
    ensure!(status().is_some_and(|now| now.term == first.term), "the load has caused an election");

    let recall = group.recall(&runtime, client.clone(), all_leases)?;
    let storm = group.grow("the storm", mounts, size.storm)?;
    let old = status().context("the storm has left no leader")?;
    crowd.workers.fetch_add(1, Relaxed);
    let ring_change = group.wait("the new ring", || crowd.oldest_ring() > old.ring_epoch)?;
    let old_term = crowd.oldest_term();
    group.masters.remove(0).kill_hard();
    let count = crowd.mounts.fetch_add(1, Relaxed) + 1;
    let is_confirmed = || !has_leases || crowd.oldest_term() > old_term;
    let leader_change = group.wait("a new leader", || crowd.mounts_up.load(Relaxed) >= count && is_confirmed())?;
    std::thread::sleep(Duration::from_secs(size.seconds));
    let (workers, mounts, evictions) = (with_workers, with_mounts, crowd.evictions.load(Relaxed));
    Ok(MastersCost { kind, idle, workers, mounts, leases, recall, storm, ring_change, leader_change, evictions })
}

impl MastersCost {
    /// Prints the costs of the cluster `size`.
    pub fn print(&self, size: ClusterSize) {
        let stages = [
            ("worker", size.workers, self.idle, self.workers),
            ("mount", size.mounts, self.workers, self.mounts),
            ("lease", size.mounts * (size.leases - 1), self.mounts, self.leases),
        ];
        println!("{:?} mounts", self.kind);
        for (what, count, before, after) in stages {
            if what == "lease" && self.kind == MountKind::Ttl {
                continue;
            }
            let bytes = after.bytes.saturating_sub(before.bytes) / count;
            let micros = (after.cores - before.cores) * 1e6 / count as f64;
            println!("each {what:<7}{bytes:>8} bytes and {micros:>6.1} us of CPU time per second at the leader");
        }
        let requests = self.leases.requests / size.mounts as f64;
        println!("each mount sends {requests:.2} messages per second about its session and its leases");
        let Recall { holders, writer_seconds, recovery } = self.recall;
        println!("a writer waits {:.0} ms for {holders} mounts", writer_seconds * 1e3);
        let events = [
            ("recall", recovery),
            ("storm", self.storm),
            ("ring change", self.ring_change),
            ("leader change", self.leader_change),
        ];
        for (what, cost) in events {
            println!("{what:<14}{:>6.1} s, and {:.1} s of CPU time", cost.seconds, cost.cpu_seconds);
        }
        println!("{} sessions or workers were evicted", self.evictions);
    }
}

/// Prints how long the storm of read-only mounts took beside that of strict ones, if both have run.
pub fn compare_storms(costs: &[MastersCost]) {
    let storm = |kind| costs.iter().find(|cost| cost.kind == kind).map(|cost| cost.storm);
    if let (Some(read_only), Some(strict)) = (storm(MountKind::ReadOnly), storm(MountKind::Strict)) {
        let ratio = read_only.seconds / strict.seconds;
        let cpu_ratio = read_only.cpu_seconds / strict.cpu_seconds;
        println!("beside strict mounts, a storm of read-only ones takes {ratio:.2} times as long");
        println!("and {cpu_ratio:.2} times the CPU time");
    }
}
