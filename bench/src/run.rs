//! Runs each read test on each tool (a file system under test).
//!
//! Every test starts on a fresh mount with an empty cache, and repeats its workload in several
//! phases as the caches warm up. Counters are sampled before and after each [`Phase`].
//!
//! The tools take turns within a test, and their order rotates each round. If the machine becomes
//! slower or busier, all tools are affected equally.

use crate::ballast::Ballast;
use crate::data::BenchData;
use crate::proc::{cpu_seconds, descendants, drop_caches, stolen_seconds};
use crate::tool::{Kind, MountEnv, Tool, ToolMount, mount, start};
use crate::work::{self, Tally};
use anyhow::{Context, Result};
use efc_testkit::process::program;
use efc_testkit::{FuseGuard, S3Ro, S3RoStats, S3Target};
use serde::Serialize;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// The number of threads in the random read tests.
const RANDOM_JOBS: usize = 4;
/// The time limit for one phase.
const PHASE_TIMEOUT: Duration = Duration::from_secs(900);

/// A read workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Test {
    /// Read the large file sequentially with one reader.
    Seq,
    /// Read all small files in listing order with several readers.
    Small,
    /// Read all small files in shuffled order with several readers.
    Shuffled,
    /// Random 4 KiB reads by 4 jobs.
    Rand4k,
    /// Random 256 KiB reads by 4 jobs.
    Rand256k,
    /// `find` with sizes over the directory of small files.
    Find,
    /// `find` with sizes over the tree.
    Findtree,
}

impl Test {
    /// All tests, in the order in which they run.
    pub const ALL: [Test; 7] =
        [Test::Seq, Test::Small, Test::Shuffled, Test::Rand4k, Test::Rand256k, Test::Find, Test::Findtree];

    /// Returns whether the test reads at random offsets.
    pub fn is_random(self) -> bool {
        matches!(self, Test::Rand4k | Test::Rand256k)
    }
}

/// A pass over a test's workload, named after the state of the caches when it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// All caches are empty.
    Cold,
    /// A second mount joins the cluster after the first mount has read everything.
    Second,
    /// The data is in the tool's own cache, but not in the kernel's.
    Warm,
    /// The data is also in the kernel's caches.
    Hot,
}

/// The result of one phase.
#[derive(Debug, Clone, Serialize)]
pub struct Measurement {
    /// The name of the tool.
    pub tool: String,
    /// The test that ran.
    pub test: Test,
    /// The phase of the test.
    pub phase: Phase,
    /// The round, counted from 0.
    pub round: usize,
    /// The number of files (small, find) or reads (random).
    pub ops: u64,
    /// Bytes read.
    pub bytes: u64,
    /// Wall-clock seconds.
    pub seconds: f64,
    /// The 99th percentile latency of an operation in microseconds.
    pub p99_us: u64,
    /// User and system CPU seconds of all the tool's processes.
    pub daemon_cpu_s: f64,
    /// The requests that the S3 server handled during the phase.
    pub origin: S3RoStats,
    /// FUSE requests by operation. Only EFC reports them.
    pub fuse_requests: Option<BTreeMap<String, u64>>,
    /// The one-minute load average at the start of the phase, as an indication of noise.
    pub load: f64,
    /// CPU seconds that the host of this virtual machine withheld during the phase.
    pub stolen_s: f64,
}

/// The settings of a benchmark run.
#[derive(Debug, Clone)]
pub struct RunSettings {
    /// The working directory for data, caches and mountpoints.
    pub dir: PathBuf,
    /// The tools to compare, with EFC first.
    pub tools: Vec<Tool>,
    /// The tests to run.
    pub tests: Vec<Test>,
    /// The tests that the tools after the first one skip.
    pub peers_skip: Vec<Test>,
    /// The number of times to run each test.
    pub rounds: usize,
    /// The duration of a random read phase.
    pub random: Duration,
    /// The number of threads that read the small files.
    pub readers: usize,
    /// The phases to measure. [`Phase::Cold`] runs even if it is not listed.
    pub phases: Vec<Phase>,
}

/// The size of a phase's [`Ballast`] (pre-faulted memory), as a multiple of the large file's size.
/// It covers two cache tiers, the page cache and buffers.
const BALLAST: u64 = 6;

/// Returns the machine's one-minute load average.
pub fn load() -> f64 {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().and_then(|l| l.parse().ok()).unwrap_or(0.0)
}

/// Runs all tests, and passes each result to `done` as soon as its test has finished.
///
/// # Errors
/// Stops at the first failure of any tool, including a read that returns wrong data.
pub fn run(
    settings: &RunSettings,
    server: &S3Ro,
    data: &Arc<BenchData>,
    mut done: impl FnMut(&Measurement),
) -> Result<Vec<Measurement>> {
    let mut all = Vec::new();
    for round in 0..settings.rounds {
        for test in &settings.tests {
            for i in 0..settings.tools.len() {
                let index = (i + round) % settings.tools.len();
                if index > 0 && settings.peers_skip.contains(test) {
                    continue;
                }
                let tool = &settings.tools[index];
                let mut test_run = TestRun { settings, server, data, tool, test: *test, round };
                let measured = test_run.run().with_context(|| format!("{} in test {test:?}", tool.name))?;
                measured.iter().for_each(&mut done);
                all.extend(measured);
            }
        }
    }
    Ok(all)
}

/// One test on one tool in one round.
struct TestRun<'a> {
    settings: &'a RunSettings,
    server: &'a S3Ro,
    data: &'a Arc<BenchData>,
    tool: &'a Tool,
    test: Test,
    round: usize,
}

impl TestRun<'_> {
    fn fresh_env(&self, name: &str) -> Result<MountEnv> {
        let dir = self.settings.dir.join(name);
        if dir.exists() {
            fs::remove_dir_all(&dir).with_context(|| format!("remove {}", dir.display()))?;
        }
        fs::create_dir_all(&dir)?;
        Ok(mount_env(self.settings, self.server, dir))
    }

    fn run(&mut self) -> Result<Vec<Measurement>> {
        let env = self.fresh_env("node")?;
        drop_caches()?;
        let mounted = mount(self.tool, &env)?;
        let mut all = vec![self.measure(&mounted, Phase::Cold)?];
        if self.settings.phases.contains(&Phase::Second) && self.tool.is_efc() && !self.test.is_random() {
            all.push(self.second(&mounted)?);
        }
        for phase in [Phase::Warm, Phase::Hot].into_iter().filter(|phase| self.settings.phases.contains(phase)) {
            if self.test.is_random() {
                self.fill(&mounted)?;
            }
            if phase == Phase::Warm {
                drop_caches()?;
            }
            all.push(self.measure(&mounted, phase)?);
        }
        mounted.unmount()?;
        fs::remove_dir_all(&env.dir).with_context(|| format!("remove {}", env.dir.display()))?;
        Ok(all)
    }

    /// Loads the large file into the caches by reading it. The read is not measured.
    fn fill(&self, mounted: &ToolMount) -> Result<()> {
        let (path, data) = (mounted.path().to_path_buf(), self.data.clone());
        mounted.with_timeout(PHASE_TIMEOUT, move || work::sequential(&path, &data)).map(drop)
    }

    /// Measures a second mount that joins the cluster of `first`.
    fn second(&self, first: &ToolMount) -> Result<Measurement> {
        let env = self.fresh_env("node2")?;
        let mut options = match &self.tool.kind {
            Kind::Efc(efc) => efc.options.clone(),
            _ => Vec::new(),
        };
        options.retain(|o| !o.starts_with("cache_") && !o.starts_with("data_dir"));
        options.push(format!("endpoint={},master={}", env.endpoint, first.efc_master()?));
        let guard = Arc::new(FuseGuard::new(&env.dir.join("mnt"))?);
        let mut command = Command::new(program("efc")?);
        command.arg("mount").arg("s3://data").arg(guard.path()).arg("-f");
        command.arg("--log-file").arg(env.dir.join("efc.log"));
        for option in &options {
            command.arg("-o").arg(option);
        }
        command.envs(S3Target::default().env());
        let mut second = start("efc-second", command, guard, &env, descendants())?;
        // The first mount's worker serves these reads, so its CPU time counts too.
        second.pids.extend(&first.pids);
        let measured = self.measure(&second, Phase::Second);
        second.pids = second.pids.difference(&first.pids).copied().collect();
        second.unmount()?;
        fs::remove_dir_all(&env.dir).with_context(|| format!("remove {}", env.dir.display()))?;
        measured
    }

    fn work(&self, mounted: &ToolMount, phase: Phase) -> Result<Tally> {
        let (test, settings, data) = (self.test, self.settings.clone(), self.data.clone());
        let path = mounted.path().to_path_buf();
        // The offsets differ between phases, but are the same for all rounds and tools.
        let seed = 0x6566_6300 + phase as u64;
        let random = move |size| work::random(&path, &data, size, RANDOM_JOBS, settings.random, seed);
        let (path, data) = (mounted.path().to_path_buf(), self.data.clone());
        let readers = self.settings.readers;
        mounted.with_timeout(PHASE_TIMEOUT, move || match test {
            Test::Seq => work::sequential(&path, &data),
            Test::Small | Test::Shuffled => work::small(&path, &data, readers, test == Test::Shuffled),
            Test::Rand4k => random(4 << 10),
            Test::Rand256k => random(256 << 10),
            Test::Find => work::find(&path, &data, false),
            Test::Findtree => work::find(&path, &data, true),
        })
    }

    fn measure(&self, mounted: &ToolMount, phase: Phase) -> Result<Measurement> {
        let fuse = || if self.tool.is_efc() { mounted.fuse_requests().map(Some) } else { Ok(None) };
        let ballast = (phase != Phase::Hot).then(|| Ballast::new(BALLAST * self.data.plan.big_bytes));
        let before = fuse()?;
        let load = load();
        self.server.reset_stats();
        let (cpu, stolen) = (cpu_seconds(&mounted.pids), stolen_seconds());
        let tally = self.work(mounted, phase).with_context(|| format!("phase {phase:?}"))?;
        let (daemon_cpu_s, stolen_s) = (cpu_seconds(&mounted.pids) - cpu, stolen_seconds() - stolen);
        drop(ballast);
        let origin = self.server.stats();
        let fuse_requests = fuse()?.zip(before).map(|(after, before)| {
            let since = |(op, n): (String, u64)| {
                let n = n - before.get(&op).copied().unwrap_or(0).min(n);
                (n > 0).then_some((op, n))
            };
            after.into_iter().filter_map(since).collect()
        });
        Ok(Measurement {
            tool: self.tool.name.clone(),
            test: self.test,
            phase,
            round: self.round,
            ops: tally.ops,
            bytes: tally.bytes,
            seconds: tally.seconds,
            p99_us: tally.p99_us,
            daemon_cpu_s,
            origin,
            fuse_requests,
            load,
            stolen_s,
        })
    }
}

/// Returns the environment for a mount that keeps its files in `dir`.
pub fn mount_env(settings: &RunSettings, server: &S3Ro, dir: PathBuf) -> MountEnv {
    MountEnv {
        dir,
        endpoint: server.endpoint(),
        origin: settings.dir.join("origin"),
        juicefs_meta: settings.dir.join("juicefs.db"),
    }
}
