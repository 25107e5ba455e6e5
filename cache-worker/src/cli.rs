//! `efc worker`: parses the arguments, starts [`Worker`], says when it is ready, and stops it on a
//! signal.

use crate::store::{DiskTier, MemoryTier, Policy, StoreConfig};
use crate::{Connector, Worker, WorkerConfig};
use clap::Args;
use efc_client::peers::host_name;
use efc_common::cli::{LogArgs, ReadyLine, ServiceArgs, raise_descriptor_limit, set_process_name};
use efc_common::error::Context;
use efc_common::parent::Parent;
use efc_common::units::{parse_bytes, parse_duration, show_bytes};
use efc_common::{Error, Kind, Result};
use efc_trust::TrustArgs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// What the process needs beside its budgets: code, stacks, connections, tables.
const BASE_BYTES: u64 = 32 << 20;
/// How long requests under way may take to finish when another process replaces this one.
const WAY_PATIENCE: Duration = Duration::from_secs(1);
/// Threads for blocking work: tier reads and writes.
const BLOCKING_THREADS: usize = 64;

const EXAMPLES: &str = "\
Examples:
  A worker for the mounts of one machine:
    efc worker --memory 4GiB --unix /run/efc/worker.sock

  A worker of a cluster:
    efc worker --master m1:7480,m2:7480,m3:7480 --listen 0.0.0.0:7100 --advertise $HOSTNAME \\
               --memory 16GiB --disk /ssd/efc:500GiB --http 0.0.0.0:7101 --pki /etc/efc/pki

SIGTERM makes the worker leave the cluster: others take over its share and fill it from the origin. SIGUSR2 ends it at once but
keeps its place, for a new version that is started with the same --id. The new process finds what was cached on disk, and in
memory if --memory names a directory.";

/// Arguments of `efc worker`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct WorkerArgs {
    /// Stable name of this worker in the cluster; its share of the cache follows the name [default:
    /// host name]
    #[arg(long)]
    id: Option<String>,
    /// Masters to register with, any of them; without it the worker stands alone
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', env = "EFC_MASTER")]
    master: Vec<String>,
    /// Address of the data plane; port 0 takes a free one
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7100")]
    listen: String,
    /// Address that clients are told, if not the one listened on
    #[arg(long, value_name = "HOST[:PORT]")]
    advertise: Option<String>,
    /// Unix socket for mounts of the same user on this host: faster, and trusted with sources of
    /// the host itself
    #[arg(long, value_name = "PATH")]
    unix: Option<PathBuf>,
    /// Address of /metrics (Prometheus), /healthz and /stats (JSON)
    #[arg(long, value_name = "HOST:PORT")]
    http: Option<String>,
    /// Memory tier: its size, and a directory on tmpfs if it shall survive a restart of the worker;
    /// 0 for none
    #[arg(long, value_name = "SIZE[:DIR]", default_value = "1GiB")]
    memory: String,
    /// Disk tier: a directory of its own and the bytes it may take; may be given several times
    #[arg(long, value_name = "PATH:SIZE")]
    disk: Vec<String>,
    /// Encrypt what is cached on disks, with secrets that the masters keep
    #[arg(long, requires = "master")]
    encrypt: bool,
    /// Eviction policy: scan (resists scans), arc or lru
    #[arg(long, default_value = "scan")]
    policy: String,
    /// Forget what was cached longer ago than this (for example 12h); 0 for never
    #[arg(long, default_value = "0")]
    ttl: String,
    /// Failure zone
    #[arg(long, default_value = "")]
    zone: String,
    /// Range requests to origins at once
    #[arg(long, default_value_t = 128)]
    fetch_concurrency: usize,
    /// Memory for bytes on their way from origins and disks to clients
    #[arg(long, value_name = "SIZE", default_value = "256MiB")]
    inflight: String,
    /// Memory for directory listings
    #[arg(long, value_name = "SIZE", default_value = "128MiB")]
    listings: String,
    /// Limit of the whole process, memory tier included: the other budgets are cut to fit
    #[arg(long, value_name = "SIZE")]
    memory_limit: Option<String>,
    /// One request to an origin, its retries included, is given up after this
    #[arg(long, default_value = "90s")]
    fetch_deadline: String,
    /// Let TCP clients attach sources that read this host's files (file://) or run its programs
    /// (secret process:)
    #[arg(long)]
    allow_local_sources: bool,
    /// On SIGTERM: serve on for at most this long while clients go to other workers
    #[arg(long, default_value = "30s")]
    drain_timeout: String,
    #[command(flatten)]
    trust: TrustArgs,
    #[command(flatten)]
    service: ServiceArgs,
    #[command(flatten)]
    log: LogArgs,
}

/// Runs a worker until a signal, or the end of its parent, stops it.
///
/// # Errors
/// [`Kind::Invalid`] for arguments that do not fit together, else what keeps the worker from
/// serving.
pub fn run(args: WorkerArgs) -> Result<()> {
    efc_common::alloc::tune(Some(4 << 20), 16 << 20);
    set_process_name(c"efc-worker");
    args.log.install()?;
    raise_descriptor_limit()?;
    let config = config(&args)?;
    let drain = parse_duration(&args.drain_timeout).context("--drain-timeout")?;
    let ready = args.service.ready_line()?;
    let metrics = efc_common::metrics::install()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS)
        .thread_name("efc-worker")
        .build()?;
    runtime.block_on(async {
        let parent = args.service.watch_parent()?;
        serve(config, drain, ready, Arc::new(move || metrics.render()), parent).await
    })
}

async fn serve(
    config: WorkerConfig,
    drain: Duration,
    ready: ReadyLine,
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
        () = parent.ended() => return Ok(()),
    };
    tracing::info!(id, addr = worker.addr(), "serving");
    ready.say(&serde_json::json!({
        "data": worker.addr(),
        "unix": worker.unix().map(|p| p.display().to_string()).unwrap_or_default(),
        "http": worker.http().map(|a| a.to_string()).unwrap_or_default(),
        "id": id,
    }))?;
    let why = tokio::select! {
        _ = term.recv() => "SIGTERM",
        _ = int.recv() => "SIGINT",
        () = parent.ended() => "the process that started it has ended",
        _ = usr2.recv() => {
            tracing::info!("ending at once, to be replaced by another process of this name");
            worker.make_way(WAY_PATIENCE).await;
            return Ok(());
        }
    };
    tracing::info!(why, "stopping");
    tokio::select! {
        () = worker.stop(drain) => {}
        // A second signal: now.
        _ = term.recv() => {}
        _ = int.recv() => {}
    }
    Ok(())
}

/// An error about one argument, with what to write instead.
fn invalid(text: String) -> Error {
    Error::new(Kind::Invalid, text)
}

fn config(args: &WorkerArgs) -> Result<WorkerConfig> {
    let mut memory = match args.memory.split_once(':') {
        Some((size, dir)) => (parse_bytes(size).context("--memory")?, Some(PathBuf::from(dir))),
        None => (parse_bytes(&args.memory).context("--memory")?, None),
    };
    let mut disks = Vec::new();
    for text in &args.disk {
        let (path, size) = text.rsplit_once(':').ok_or_else(|| invalid(format!("--disk {text}: write PATH:SIZE")))?;
        disks.push(DiskTier { path: path.into(), quota_bytes: parse_bytes(size).context("--disk")? });
    }
    let mut inflight = parse_bytes(&args.inflight).context("--inflight")?;
    let mut listings = parse_bytes(&args.listings).context("--listings")?;
    if let Some(limit) = &args.memory_limit {
        let limit = parse_bytes(limit).context("--memory-limit")?;
        let smallest = BASE_BYTES + (32 << 20);
        if limit < smallest {
            return Err(invalid(format!("--memory-limit is too small; give it at least {}", show_bytes(smallest))));
        }
        let room = limit - BASE_BYTES;
        inflight = inflight.min(room / 8);
        listings = listings.min(room / 8);
        let rest = room - inflight - listings;
        if memory.0 == 0 && disks.is_empty() {
            return Err(invalid("no tier; give --memory or --disk".into()));
        }
        memory.0 = memory.0.min(rest);
    }
    let memory = (memory.0 > 0).then_some(MemoryTier { quota_bytes: memory.0, path: memory.1 });
    let ttl = parse_duration(&args.ttl).context("--ttl")?;
    let policy = match args.policy.as_str() {
        "scan" => Policy::ScanResistant,
        "arc" => Policy::Arc,
        "lru" => Policy::Lru,
        other => return Err(invalid(format!("--policy {other} is unknown; use scan, arc or lru"))),
    };
    let encrypt = args.encrypt;
    let store = StoreConfig { memory, disks, policy, encrypt, ttl: (!ttl.is_zero()).then_some(ttl) };
    let id = args.id.clone().unwrap_or_else(host_name);
    if id.is_empty() {
        return Err(invalid("the host has no name; give --id".into()));
    }
    let mut c = WorkerConfig::new(id, store);
    c.masters = args.master.iter().filter(|m| !m.is_empty()).cloned().collect();
    c.listen.clone_from(&args.listen);
    c.advertise.clone_from(&args.advertise);
    // Clients open it by this name, wherever they run.
    c.unix = args.unix.as_ref().map(std::path::absolute).transpose().context("--unix")?;
    c.http.clone_from(&args.http);
    c.zone.clone_from(&args.zone);
    c.fetch_concurrency = args.fetch_concurrency;
    c.inflight_bytes = inflight;
    c.listing_bytes = listings;
    c.fetch_deadline = parse_duration(&args.fetch_deadline).context("--fetch-deadline")?;
    c.allow_local_sources = args.allow_local_sources;
    c.trust = args.trust.load()?;
    Ok(c)
}
