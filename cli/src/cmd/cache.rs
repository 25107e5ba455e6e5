//! `efc cache`: shows the content of the workers' caches, and evicts, pins or unpins files.
//!
//! Directories are processed recursively. Workers store files as 256 KiB *segments* in memory and
//! disk *tiers*.

mod pins;

use crate::as_user::{self, UserFile};
use crate::context::Context;
use crate::data_path::{DataPath, StoreArgs};
use crate::dataset::{DatasetFile, cluster_of, each_file};
use crate::output::percent;
use crate::progress::{Failure, Progress};
use crate::table::TextTable;
use clap::{Args, Subcommand};
use efc_common::cli::warn;
use efc_common::read_list::WHOLE;
use efc_common::units::show_bytes;
use efc_common::{Error, Kind, Result};
use efc_fuse::questions::Question;
use efc_proto::control::WorkerInfo;
use efc_proto::data::{self, manage::Action};
use efc_proto::frame::Message;
use futures::StreamExt;
use futures::stream::BoxStream;
use serde::Serialize;
use std::ffi::OsString;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The number of files to process concurrently. Each file takes one request to every worker.
const CONCURRENT_FILES: usize = 32;

#[derive(Debug, Subcommand)]
pub(crate) enum CacheCommand {
    /// Show cache usage by worker and tier, or how much of the given paths is cached.
    #[command(
        after_help = "Examples:\n  efc cache stat\n  efc cache stat dataset://images/train\n  efc cache stat /mnt/train"
    )]
    Stat(PathsArgs),
    /// Remove data from the cache; the next read fetches it again.
    #[command(after_help = "Examples:\n  efc cache evict dataset://images/old\n  efc cache evict --all")]
    Evict(PathsOrAll),
    /// Keep files cached. The cluster loads what is missing, also after a failure or a change.
    #[command(after_help = "Example: efc cache pin dataset://models/llama")]
    #[command(mut_arg("paths", |paths| paths.required(true)))]
    Pin(PathsArgs),
    /// List the pins, and how much of each is cached.
    #[command(after_help = "Example: efc cache pins --json")]
    Pins,
    /// Remove the pins at and below some paths. Their data stays until its space is needed.
    #[command(after_help = "Examples:\n  efc cache unpin dataset://models/llama\n  efc cache unpin --all")]
    #[command(mut_arg("all", |all| all.help("Remove the pins of all paths. Pinned datasets stay pinned")))]
    Unpin(PathsOrAll),
}

#[derive(Debug, Args)]
#[command(mut_arg("options", |arg| arg.requires("paths")), mut_arg("secret", |arg| arg.requires("paths")))]
pub(crate) struct PathsArgs {
    /// Files or directories: paths in a mount, dataset://NAME/PATH, or URLs.
    paths: Vec<OsString>,
    #[command(flatten)]
    store: StoreArgs,
}

#[derive(Debug, Args)]
pub(crate) struct PathsOrAll {
    #[command(flatten)]
    of: PathsArgs,
    /// Evict all unpinned data from every worker.
    #[arg(long, required_unless_present = "paths", conflicts_with_all = ["paths", "options", "secret"])]
    all: bool,
}

/// The JSON output of `efc cache stat` without a path, and of `efc cache evict --all` after the
/// eviction.
#[derive(Debug, Serialize)]
struct CacheReport {
    /// The live and draining workers, sorted by id.
    workers: Vec<WorkerCache>,
    /// The total capacity of all tiers of the workers that replied.
    capacity_bytes: u64,
    /// The bytes used in those tiers.
    used_bytes: u64,
    /// The segments stored in those tiers.
    segments: u64,
    /// The bytes pinned in those tiers.
    pinned_bytes: u64,
}

/// One worker's cache.
#[derive(Debug, Default, Serialize)]
struct WorkerCache {
    id: String,
    /// `live` or `draining`.
    state: &'static str,
    /// The error if the request failed. All counters are then 0.
    error: Option<String>,
    /// Memory first, then disks.
    tiers: Vec<Tier>,
    /// Lookups that found their segment since the worker started.
    hits: u64,
    /// Lookups that did not find their segment.
    misses: u64,
    served_memory_bytes: u64,
    served_disk_bytes: u64,
    /// Bytes served as they arrived from the origin.
    served_origin_bytes: u64,
    /// Requests sent to origins.
    origin_requests: u64,
    /// Segments discarded because of a checksum mismatch.
    corrupt: u64,
    /// Segments removed from a tier for any reason.
    evictions: u64,
}

/// One tier of a worker.
#[derive(Debug, Serialize)]
struct Tier {
    /// `memory`, or `disk:PATH`.
    name: String,
    capacity_bytes: u64,
    used_bytes: u64,
    segments: u64,
    pinned_bytes: u64,
    /// The part of `used_bytes` that holds copies of other workers' data.
    copy_bytes: u64,
    /// Whether the tier was disabled after an I/O error.
    ejected: bool,
    /// The part of `capacity_bytes` for which the file system has had no room.
    lacking_bytes: u64,
}

/// The JSON output of `efc cache stat|evict|pin|unpin PATH...`.
#[derive(Debug, Serialize)]
struct FilesReport {
    /// `stat`, `evict`, `pin` or `unpin`.
    action: &'static str,
    /// Files found.
    files: u64,
    /// The total size of the files found.
    bytes: u64,
    /// Files that were fully cached in every zone, so that the action covered every byte.
    files_whole: u64,
    /// Cached segments that the action covered. A segment counts for each worker that holds it
    /// after a ring change or a warm-up with replicas.
    segments: u64,
    /// The size of those segments, up to that of each file. It is the mean over the zones.
    cached_bytes: u64,
    /// The part of `cached_bytes` that is now pinned.
    pinned_bytes: u64,
    /// The pins that were added or removed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pins: Vec<String>,
    /// The number of paths that failed.
    failed: u64,
    /// The first 10,000 failures.
    errors: Vec<Failure>,
}

pub(crate) async fn run(context: &Context, command: CacheCommand) -> Result<()> {
    match command {
        CacheCommand::Stat(a) if a.paths.is_empty() => run_on_workers(context, data::CacheStat {}.into()).await,
        CacheCommand::Evict(a) if a.all => run_on_workers(context, data::EvictAll {}.into()).await,
        CacheCommand::Stat(a) => run_on_files(context, "stat", Action::Stat, &a).await,
        CacheCommand::Evict(a) => run_on_files(context, "evict", Action::Evict, &a.of).await,
        CacheCommand::Pin(a) => run_on_files(context, "pin", Action::Pin, &a).await,
        CacheCommand::Pins => pins::list(context).await,
        CacheCommand::Unpin(a) if a.all => pins::remove_all(context).await,
        CacheCommand::Unpin(a) => run_on_files(context, "unpin", Action::Unpin, &a.of).await,
    }
}

/// Sends `request` to every running worker, and prints the counters in the replies.
async fn run_on_workers(context: &Context, request: Message) -> Result<()> {
    let all: Vec<WorkerCache> =
        context.cluster().await?.ask_workers(&request).await?.into_iter().map(|(w, a)| worker(&w, a)).collect();
    let sum = |of: fn(&Tier) -> u64| all.iter().flat_map(|w| &w.tiers).map(of).sum();
    let report = CacheReport {
        capacity_bytes: sum(|t| t.capacity_bytes),
        used_bytes: sum(|t| t.used_bytes),
        segments: sum(|t| t.segments),
        pinned_bytes: sum(|t| t.pinned_bytes),
        workers: all,
    };
    let silent: Vec<&WorkerCache> = report.workers.iter().filter(|w| w.error.is_some()).collect();
    for w in &silent {
        warn(&format!("worker {}: {}", w.id, w.error.as_deref().unwrap_or_default()));
    }
    context.print(&report, workers_table)?;
    match (silent.len(), report.workers.len(), matches!(request, Message::EvictAll(_))) {
        (0, ..) => Ok(()),
        (n, all, true) => Err(Error::new(
            Kind::Unavailable,
            format!("{n} of {all} workers did not respond and still hold their data"),
        )),
        (n, all, false) if n == all => Err(Error::new(Kind::Unavailable, "no worker responds")),
        _ => Ok(()),
    }
}

fn worker(w: &WorkerInfo, reply: Result<data::CacheStats>) -> WorkerCache {
    let known =
        WorkerCache { id: w.id.clone(), state: super::workers::state_name(w.state()), ..WorkerCache::default() };
    let s = match reply {
        Ok(s) => s,
        Err(e) => return WorkerCache { error: Some(e.to_string()), ..known },
    };
    let tier = |t: data::TierStats| Tier {
        name: t.name,
        capacity_bytes: t.capacity,
        used_bytes: t.used,
        segments: t.segments,
        pinned_bytes: t.pinned,
        copy_bytes: t.copies,
        ejected: t.ejected,
        lacking_bytes: t.lacking,
    };
    WorkerCache {
        tiers: s.tiers.into_iter().map(tier).collect(),
        hits: s.hits,
        misses: s.misses,
        served_memory_bytes: s.served_memory_bytes,
        served_disk_bytes: s.served_disk_bytes,
        served_origin_bytes: s.served_origin_bytes,
        origin_requests: s.origin_requests,
        corrupt: s.corrupt,
        evictions: s.evictions,
        ..known
    }
}

fn workers_table(r: &CacheReport) -> String {
    let mut t = TextTable::new(&["WORKER", "TIER", "CAPACITY", "USED", "USED%", "SEGMENTS", "PINNED", "COPIES"]);
    for w in &r.workers {
        for tier in &w.tiers {
            let name = if tier.ejected {
                format!("{} (out of use)", tier.name)
            } else if tier.lacking_bytes > 0 {
                format!("{} (no room for {})", tier.name, show_bytes(tier.lacking_bytes))
            } else {
                tier.name.clone()
            };
            t.row([
                w.id.clone(),
                name,
                show_bytes(tier.capacity_bytes),
                show_bytes(tier.used_bytes),
                percent(tier.used_bytes, tier.capacity_bytes),
                tier.segments.to_string(),
                show_bytes(tier.pinned_bytes),
                show_bytes(tier.copy_bytes),
            ]);
        }
    }
    let mut served = TextTable::new(&[
        "WORKER",
        "HIT RATE",
        "FROM MEMORY",
        "FROM DISK",
        "FROM ORIGIN",
        "GETS",
        "EVICTED",
        "CORRUPT",
    ]);
    for w in r.workers.iter().filter(|w| w.error.is_none()) {
        served.row([
            w.id.clone(),
            percent(w.hits, w.hits + w.misses),
            show_bytes(w.served_memory_bytes),
            show_bytes(w.served_disk_bytes),
            show_bytes(w.served_origin_bytes),
            w.origin_requests.to_string(),
            w.evictions.to_string(),
            w.corrupt.to_string(),
        ]);
    }
    format!("{t}\n{served}")
}

async fn run_on_files(context: &Context, name: &'static str, action: Action, args: &PathsArgs) -> Result<()> {
    let paths = args.paths.iter().map(DataPath::parse).collect::<Result<Vec<_>>>()?;
    let progress = Progress::new();
    let sum: [AtomicU64; 3] = Default::default();
    let mut pins = Vec::new();
    let cancelled = if action == Action::Stat && paths.iter().all(|path| path.root.is_foreign()) {
        progress.drive(stat_as_user(args, &sum, &progress)).await?
    } else {
        let cluster = cluster_of(context, &paths).await?;
        if cluster.ring.is_empty() && action != Action::Unpin {
            return Err(Error::new(
                Kind::Unavailable,
                "the cluster has no live cache worker; `efc workers` lists all workers",
            ));
        }
        let store = (context, &args.store);
        let mut walks = vec![(paths.clone(), None)];
        if matches!(action, Action::Pin | Action::Unpin) {
            (walks, pins) = pins::change(store, &cluster, paths, action).await?;
        }
        let work = async {
            for (paths, pin) in walks {
                let manage = async |mut found: DatasetFile| {
                    found.file.pin = pin;
                    manage(&found, action, &sum, &progress).await;
                };
                let work = async |files: BoxStream<'static, DatasetFile>| {
                    files.for_each_concurrent(CONCURRENT_FILES, manage).await
                };
                each_file(store, &cluster, &paths, &progress, work).await;
            }
            Ok(())
        };
        progress.drive(work).await?
    };
    let (failed, errors) = progress.failures();
    let report = FilesReport {
        action: name,
        files: progress.files_total.load(Relaxed),
        bytes: progress.bytes_total.load(Relaxed),
        files_whole: progress.files.load(Relaxed),
        segments: sum[0].load(Relaxed),
        cached_bytes: sum[1].load(Relaxed),
        pinned_bytes: sum[2].load(Relaxed),
        pins,
        failed,
        errors,
    };
    context.print(&report, files_text)?;
    progress.verdict(cancelled, "managed")
}

async fn stat_as_user(args: &PathsArgs, sum: &[AtomicU64; 3], progress: &Progress) -> Result<()> {
    let paths = args.paths.iter().map(|path| (path.into(), vec![WHOLE])).collect();
    let stat = async |file: &UserFile| {
        file.ask([Question::Cached].into_iter(), |_, found| count(file.size, found, sum, progress)).await
    };
    as_user::each_file(paths, progress, stat).await;
    Ok(())
}

/// Applies `action` to one file.
async fn manage(found: &DatasetFile, action: Action, sum: &[AtomicU64; 3], progress: &Progress) {
    match found.origin.peers.manage(&found.file, action).await {
        Ok(m) => count(found.file.size, [m.segments, m.bytes, m.pinned_bytes], sum, progress),
        Err(e) => progress.fail(&found.path, &e),
    }
}

/// Adds the segments, the cached bytes and the pinned bytes of a file to `sum`.
fn count(size: u64, found: [u64; 3], sum: &[AtomicU64; 3], progress: &Progress) {
    for (total, amount) in sum.iter().zip(found) {
        total.fetch_add(amount, Relaxed);
    }
    progress.bytes.fetch_add(size, Relaxed);
    progress.files.fetch_add(u64::from(found[1] >= size), Relaxed);
}

fn files_text(r: &FilesReport) -> String {
    let did = match r.action {
        "evict" => "evicted",
        "pin" => "pinned",
        "unpin" => "unpinned",
        _ => "cached",
    };
    let pinned =
        if r.action == "stat" { format!(", {} of it pinned", show_bytes(r.pinned_bytes)) } else { String::new() };
    let next = match r.action {
        "pin" if r.cached_bytes < r.bytes => "\nthe cluster is loading the rest; `efc cache pins` shows its progress",
        _ => "",
    };
    format!(
        "{} files of {}: {did} {} ({}) in {} segments{pinned}; {} complete files{next}",
        r.files,
        show_bytes(r.bytes),
        show_bytes(r.cached_bytes),
        percent(r.cached_bytes, r.bytes),
        r.segments,
        r.files_whole,
    )
}
