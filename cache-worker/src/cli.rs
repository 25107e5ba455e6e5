//! The `efc worker` command. It parses the arguments, starts a [`Worker`], reports readiness, and
//! stops the worker on a signal.

use crate::store::{DiskTier, MemoryTier, Policy, StoreConfig};
use crate::{ConfiguredSources, Connector, Worker, WorkerConfig};
use clap::Args;
use efc_client::peers::host_name;
use efc_common::cli::{LogArgs, ServiceArgs, absolute_path, report_ready, set_process_name, warn};
use efc_common::error::Context;
use efc_common::host::{check_memory, doubt_disk};
use efc_common::parent::Parent;
use efc_common::units::{parse_bytes, parse_duration, show_bytes};
use efc_common::{Error, Kind, Result};
use efc_trust::TrustArgs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// The part of `--memory-limit` that is reserved for code, stacks, connections and tables.
const BASE_BYTES: u64 = 32 << 20;
/// The default of `--inflight` on a small host.
const INFLIGHT_BYTES: u64 = 256 << 20;
/// How long requests in flight may take to finish when another process replaces this one.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of threads for blocking work, such as tier reads and writes.
const BLOCKING_THREADS: usize = 64;

const EXAMPLES: &str = "\
Examples:
  Run a worker for the mounts on one machine:
    efc worker --cache-memory 4GiB --unix /run/efc/worker.sock

  Run a worker in a cluster:
    efc worker --master m1:7480,m2:7480,m3:7480 --listen 0.0.0.0:7100 --advertise $HOSTNAME \\
               --cache-memory 16GiB --cache-dir /ssd/efc --cache-size 500GiB --http 0.0.0.0:7101 --pki /etc/efc/pki

On SIGTERM, the worker leaves the cluster. It hands its data over to the other workers, the
hottest first, for up to --drain-timeout.

On SIGUSR2, the worker exits within a second but stays in the cluster, so that you can start a
new version with the same --id. The new process reuses the disk cache. It also reuses the memory
cache if --cache-memory names a directory.";

/// Arguments of `efc worker`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct WorkerArgs {
    /// Stable name of this worker, which determines its share of the cache [default: the name in
    /// its certificate, or else the host name]
    #[arg(long)]
    id: Option<String>,
    /// Addresses of one or more masters; omit to run standalone
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', env = "EFC_MASTER")]
    master: Vec<String>,
    /// Address of the data plane; port 0 picks a free port
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7100")]
    listen: String,
    /// Address to advertise to clients, if different from --listen
    #[arg(long, value_name = "HOST[:PORT]")]
    advertise: Option<String>,
    /// Unix socket for this user's mounts on this host; it is faster than TCP and allows local
    /// sources
    #[arg(long, value_name = "PATH")]
    unix: Option<PathBuf>,
    /// Address of /metrics (Prometheus), /healthz and /stats (JSON)
    #[arg(long, value_name = "HOST:PORT")]
    http: Option<String>,
    /// Size of the memory tier (0 disables it); add a tmpfs directory to keep its data across
    /// restarts
    #[arg(long = "cache-memory", value_name = "SIZE[:DIR]", default_value = "1GiB")]
    memory: String,
    /// Dedicated directory of a disk tier, with its quota if that is not --cache-size; may be
    /// repeated
    #[arg(long = "cache-dir", value_name = "DIR[:SIZE]")]
    disk: Vec<String>,
    /// Quota of each --cache-dir
    #[arg(long, value_name = "SIZE", default_value = "10GiB", requires = "disk")]
    cache_size: String,
    /// Encrypt the disk tiers with secrets stored by the masters
    #[arg(long, requires = "master")]
    encrypt: bool,
    /// Eviction policy: scan (resists scans), arc or lru
    #[arg(long, default_value = "scan")]
    policy: String,
    /// Availability zone; each zone caches the data for its own mounts [default: the content of
    /// /run/efc/node/zone, or else none]
    #[arg(long, default_value = "", hide_default_value = true)]
    zone: String,
    /// Memory for data in flight from origins and disks to clients [default: 256MiB for each 16
    /// cores and 64GiB of memory, from 256MiB to 2GiB]
    #[arg(long, value_name = "SIZE")]
    inflight: Option<String>,
    /// Memory for directory listings
    #[arg(long, value_name = "SIZE", default_value = "128MiB")]
    listings: String,
    /// Memory limit of the whole process; the memory tier and other budgets shrink to fit
    #[arg(long, value_name = "SIZE")]
    memory_limit: Option<String>,
    /// Most bytes per second to send to other hosts, a little below the speed of the link; shares
    /// divide it by their weights (0 means no limit and no weights)
    #[arg(long, value_name = "SIZE", default_value = "0")]
    bandwidth: String,
    /// Let TCP clients attach sources that read this host's files (file://)
    #[arg(long)]
    allow_local_sources: bool,
    /// See [`WorkerConfig::configured_sources`].
    #[arg(skip)]
    pub configured_sources: Option<ConfiguredSources>,
    /// How long to hand data over and keep serving after SIGTERM
    #[arg(long, default_value = "30s")]
    drain_timeout: String,
    #[command(flatten)]
    trust: TrustArgs,
    #[command(flatten)]
    service: ServiceArgs,
    #[command(flatten)]
    log: LogArgs,
}

/// Runs a worker until it receives a stop signal or its parent process exits.
///
/// # Errors
/// Returns [`Kind::Invalid`] for invalid or conflicting arguments, or the error that prevented the
/// worker from starting.
pub fn run(args: WorkerArgs) -> Result<()> {
    efc_common::alloc::tune(4 << 20, 16 << 20);
    set_process_name(c"efc-worker");
    args.log.install()?;
    let config = config(&args)?;
    let drain = parse_duration(&args.drain_timeout).context("--drain-timeout")?;
    let metrics = efc_common::metrics::install()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS)
        .thread_name("efc-worker")
        .build()?;
    runtime.block_on(async {
        tokio::spawn(efc_common::alloc::keep_trimmed());
        let parent = args.service.watch_parent()?;
        serve(config, drain, Arc::new(move || metrics.render()), parent).await
    })
}

async fn serve(
    config: WorkerConfig,
    drain: Duration,
    metrics: Arc<dyn Fn() -> String + Send + Sync>,
    mut parent: Parent,
) -> Result<()> {
    let mut term = signal(SignalKind::terminate())?;
    let mut int = signal(SignalKind::interrupt())?;
    let mut usr2 = signal(SignalKind::user_defined2())?;
    let id = config.id.clone();
    let connect: Connector =
        Arc::new(|spec, keys| Box::pin(async move { efc_backend::connect(&spec, keys.as_ref()).await }));
    let starting = Worker::start(config, connect, Some(metrics));
    let worker = tokio::select! {
        w = starting => w?,
        _ = term.recv() => return Ok(()),
        _ = int.recv() => return Ok(()),
        () = parent.exited() => return Ok(()),
    };
    tracing::info!(id, addr = worker.addr(), "serving");
    report_ready(&serde_json::json!({
        "data": worker.addr(),
        "unix": worker.unix().map(|p| p.display().to_string()).unwrap_or_default(),
        "http": worker.http().map(|a| a.to_string()).unwrap_or_default(),
        "id": id,
    }));
    let why = tokio::select! {
        _ = term.recv() => "SIGTERM",
        _ = int.recv() => "SIGINT",
        () = parent.exited() => "the parent process exited",
        _ = usr2.recv() => {
            tracing::info!("exiting immediately so that another process with this id can take over");
            worker.stop_for_replacement(REPLACEMENT_TIMEOUT).await;
            return Ok(());
        }
    };
    tracing::info!(why, "stopping");
    tokio::select! {
        () = worker.stop(drain) => {}
        // A second signal skips the graceful shutdown.
        _ = term.recv() => {}
        _ = int.recv() => {}
    }
    Ok(())
}

/// Returns an error for an invalid argument. `text` should explain how to fix it.
fn invalid(text: String) -> Error {
    Error::new(Kind::Invalid, text)
}

fn config(args: &WorkerArgs) -> Result<WorkerConfig> {
    let mut memory = match args.memory.split_once(':') {
        Some((size, dir)) => (parse_bytes(size).context("--cache-memory")?, Some(PathBuf::from(dir))),
        None => (parse_bytes(&args.memory).context("--cache-memory")?, None),
    };
    let mut disks = Vec::new();
    for text in &args.disk {
        let (path, size) = text.rsplit_once(':').unwrap_or((text, &args.cache_size));
        disks.push(DiskTier {
            path: path.into(),
            quota_bytes: parse_bytes(size).context(format!("the quota of {path}"))?,
        });
    }
    let mut inflight = match &args.inflight {
        Some(size) => parse_bytes(size).context("--inflight")?,
        None => INFLIGHT_BYTES * efc_common::host::scale(),
    };
    let mut listings = parse_bytes(&args.listings).context("--listings")?;
    if let Some(limit) = &args.memory_limit {
        let limit = parse_bytes(limit).context("--memory-limit")?;
        let smallest = BASE_BYTES + (32 << 20);
        if limit < smallest {
            return Err(invalid(format!("--memory-limit is too small; set it to at least {}", show_bytes(smallest))));
        }
        let available = limit - BASE_BYTES;
        inflight = inflight.min(available / 8);
        listings = listings.min(available / 8);
        // Idle connections to origins keep read buffers as large as their last responses, which
        // together were once in flight.
        let idle_buffers = inflight;
        // Freed buffers leave gaps in the heap, which stay resident until the next trim.
        let heap_gaps = inflight;
        let rest = available - inflight - idle_buffers - heap_gaps - listings;
        if memory.0 == 0 && disks.is_empty() {
            return Err(invalid("no tier is configured; set --cache-memory or --cache-dir".into()));
        }
        memory.0 = memory.0.min(rest);
    }
    check_memory("--cache-memory", memory.0)?;
    let doubts = disks.iter().filter_map(|disk| doubt_disk("the quota of --cache-dir", &disk.path, disk.quota_bytes));
    for doubt in doubts {
        warn(&doubt);
    }
    let memory = (memory.0 > 0).then_some(MemoryTier { quota_bytes: memory.0, path: memory.1 });
    let policy = match args.policy.as_str() {
        "scan" => Policy::ScanResistant,
        "arc" => Policy::Arc,
        "lru" => Policy::Lru,
        other => return Err(invalid(format!("--policy {other} is unknown; use scan, arc or lru"))),
    };
    let store = StoreConfig { memory, disks, policy, encrypt: args.encrypt };
    let trust = args.trust.load()?;
    let certified = trust.own().map(|own| own.name.clone()).filter(|name| !name.is_empty());
    let id = args.id.clone().or(certified).unwrap_or_else(host_name);
    if id.is_empty() {
        return Err(invalid("the host has no name; set --id".into()));
    }
    let mut c = WorkerConfig::new(id, store);
    c.bandwidth = parse_bytes(&args.bandwidth).context("--bandwidth")?;
    c.masters = args.master.iter().filter(|m| !m.is_empty()).cloned().collect();
    c.listen.clone_from(&args.listen);
    c.advertise.clone_from(&args.advertise);
    // Clients have their own working directories, so the path must be absolute.
    c.unix = args.unix.as_ref().map(absolute_path).transpose().context("--unix")?;
    c.http.clone_from(&args.http);
    c.zone.clone_from(&args.zone);
    c.inflight_bytes = inflight;
    c.listing_bytes = listings;
    c.hedge_after = efc_common::hedge::configured_after()?;
    c.allow_local_sources = args.allow_local_sources;
    c.configured_sources.clone_from(&args.configured_sources);
    c.trust = trust;
    Ok(c)
}
