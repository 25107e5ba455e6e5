//! `efc warmup`: loads files into the workers' cache before they are read.
//!
//! No file data passes through this process. The workers fetch it from the origin and report the
//! amount. Cached data is not fetched again, so repeating the command is cheap. The command
//! fails unless all the data is still cached when it ends.
//!
//! This process walks datasets and URLs itself. For a path in a mount, it delegates the warm-up to
//! the mount process, which has the keys. With `--background`, the masters take care of it.

mod jobs;

use crate::as_user::{self, UserFile};
use crate::context::Context;
use crate::data_path::{self, DataPath, Root, Sources, StoreArgs};
use crate::dataset::{DatasetFile, DatasetSource, each_file};
use crate::mounts::{self, WarmupUpdate};
use crate::progress::{Failure, Progress};
use clap::Args;
use efc_catalog::job::track;
use efc_catalog::trace::TraceName;
use efc_catalog::warm::{Loaded, Walk, WarmTarget, part_of};
use efc_client::peers::Replicas;
use efc_common::cli::warn;
use efc_common::read_list::{WHOLE, parse_line, pieces};
use efc_common::task::TaskGroup;
use efc_common::text_file::TextFile;
use efc_common::units::show_bytes;
use efc_common::{Error, Kind, Result};
use efc_fuse::control::Request;
use efc_fuse::questions::Question;
use efc_proto::data::manage::Action;
use efc_proto::telemetry::{Job, JobProgress};
use futures::StreamExt;
use futures::stream::{BoxStream, iter};
use serde::Serialize;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

const EXAMPLES: &str = "Examples:\n  efc warmup dataset://images/train\n  efc warmup /mnt/images/train\n  efc \
    warmup --list-from files.txt --concurrency 64\n  efc warmup dataset://images --dry-run --json\n  efc warmup \
    --trace start-up dataset://envs\n  efc warmup --everywhere dataset://models/llama\n  efc \
    warmup --background dataset://images\n  efc warmup --list";

const CONCURRENCY: usize = 32;
/// The arguments that describe a warm-up, and so do not go with those about an existing one.
const NEW_WARM_UP: [&str; 5] = ["paths", "list_from", "dry_run", "trace", "background"];

/// Arguments of `efc warmup`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct WarmupArgs {
    /// Files or directories to load recursively: paths in a mount, dataset://NAME/PATH, or URLs.
    #[arg(required_unless_present_any = ["list_from", "cancel", "list", "follow"])]
    paths: Vec<OsString>,
    /// Read more paths from a file (`-` for stdin), one per line. A tab, an offset, a tab and a
    /// length after a path limit it to those bytes. Lines starting with # are skipped.
    #[arg(long, value_name = "FILE")]
    list_from: Option<PathBuf>,
    #[command(flatten)]
    store: StoreArgs,
    /// How many 4 MiB blocks of a dataset or a URL to load at a time (default: 32).
    #[arg(short = 'j', long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=4096))]
    concurrency: Option<u16>,
    /// Keep each block on this many workers. One of them fetches it, and the others copy it.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    replicas: u32,
    /// Keep each block on every worker, so that each host reads it from its own.
    #[arg(long, conflicts_with = "replicas")]
    everywhere: bool,
    /// Only count files, bytes and the requests the origin would get.
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Load only the ranges that a mount with `-o record=NAME` has read below the paths.
    #[arg(long, value_name = "NAME", conflicts_with = "dry_run")]
    trace: Option<TraceName>,
    /// Hand the warm-up to the masters, and print its number. It outlasts this command.
    #[arg(long, conflicts_with_all = ["list_from", "dry_run", "trace", "concurrency"])]
    background: bool,
    /// List the latest warm-ups.
    #[arg(long, group = "job", conflicts_with_all = NEW_WARM_UP)]
    list: bool,
    /// Show the progress of a warm-up until it ends.
    #[arg(long, value_name = "JOB", group = "job", conflicts_with_all = NEW_WARM_UP)]
    follow: Option<u64>,
    /// Cancel a running warm-up.
    #[arg(long, value_name = "JOB", group = "job", conflicts_with_all = NEW_WARM_UP)]
    cancel: Option<u64>,
}

impl WarmupArgs {
    fn replicas(&self) -> Replicas {
        if self.everywhere { Replicas::EVERYWHERE } else { Replicas(self.replicas) }
    }
}

/// The JSON output of `efc warmup`.
#[derive(Debug, Serialize)]
struct WarmupReport {
    /// Whether the files were only counted.
    dry_run: bool,
    /// Whether Ctrl-C interrupted the warm-up.
    cancelled: bool,
    /// Files that are now fully cached. Always 0 in a dry run.
    files: u64,
    /// Files found.
    files_total: u64,
    /// Bytes that are now cached. Always 0 in a dry run.
    bytes: u64,
    /// Bytes found.
    bytes_total: u64,
    /// Bytes that were fetched from the origin for this command.
    origin_bytes: u64,
    /// The part of `bytes` that was already cached.
    cached_bytes: u64,
    /// The number of range requests needed to load these files into an empty cache. Null with a
    /// trace, or if a mount process did any of the work.
    gets_max: Option<u64>,
    /// The duration of the warm-up.
    seconds: f64,
    /// The number of paths that failed.
    failed: u64,
    /// The first 10,000 failures.
    errors: Vec<Failure>,
}

/// The paths to warm up.
#[derive(Debug, Default, PartialEq)]
struct Targets {
    /// Datasets and URLs.
    direct: Vec<DataPath>,
    /// Paths in each mount, by mountpoint.
    mounts: BTreeMap<PathBuf, RangesOf<String>>,
    /// Paths in the mounts of other users.
    foreign: Vec<(PathBuf, Vec<Range<u64>>)>,
}

/// Paths with the ranges to load of each. Their order keeps the files of a directory together.
type RangesOf<Path> = BTreeMap<Path, Vec<Range<u64>>>;

pub(crate) async fn run(context: &Context, args: WarmupArgs) -> Result<()> {
    match args {
        WarmupArgs { list: true, .. } => return jobs::list(context).await,
        WarmupArgs { follow: Some(job), .. } => return jobs::follow(context, job).await,
        WarmupArgs { cancel: Some(job), .. } => return jobs::cancel(context, job).await,
        WarmupArgs { background: true, .. } => return jobs::start(context, &args).await,
        _ => {}
    }
    let mut paths = args.list_from.as_deref().map(read_list).transpose()?.unwrap_or_default();
    paths.extend(args.paths.iter().map(|path| (data_path::follow_links(path), vec![WHOLE])));
    let targets = group_paths(paths)?;
    if targets.direct.is_empty() {
        args.store.refuse_for("a warm-up through a mount")?;
        if args.concurrency.is_some() {
            warn("--concurrency has no effect on a warm-up through a mount");
        }
    }
    if !targets.foreign.is_empty() && (args.trace.is_some() || args.replicas().0 > 1) {
        let text = "only the user who has mounted it may use --trace, --replicas or --everywhere on a mount";
        return Err(Error::new(Kind::PermissionDenied, text));
    }
    let progress = Progress::new();
    let cancelled = match &args.trace {
        Some(trace) => progress.drive(replay(context, &targets, trace, &args, &progress)).await?,
        None => progress.drive(warm(context, &targets, &args, &progress)).await?,
    };
    let blocks_counted = args.trace.is_none() && targets.mounts.is_empty() || args.dry_run;
    let report = report(&progress, args.dry_run, cancelled, blocks_counted);
    context.print(&report, show)?;
    progress.verdict(cancelled, "warmed")
}

async fn warm(context: &Context, targets: &Targets, args: &WarmupArgs, progress: &Progress) -> Result<()> {
    let dry_run = args.dry_run;
    let replicas = args.replicas();
    if !targets.direct.is_empty() {
        let cluster = context.cluster().await?;
        if cluster.ring.is_empty() && !dry_run {
            let what = "the cluster has no live cache worker to warm; start one with `efc worker` (`efc \
                workers` lists all workers)";
            return Err(Error::new(Kind::Unavailable, what));
        }
        let work = async |files: BoxStream<'static, DatasetFile>| match dry_run {
            true => files.for_each(async |_| ()).await,
            false => fill(files, args.concurrency.map_or(CONCURRENCY, usize::from), replicas, progress).await,
        };
        let walk = each_file((context, &args.store), &cluster, &targets.direct, progress, work);
        if dry_run {
            walk.await;
        } else {
            let tracked = track(&cluster.master, job_for(&targets.direct), || progress.for_dashboard(), walk).await;
            tracked.ok_or_else(|| Error::new(Kind::Cancelled, "an operator has cancelled the warm-up"))?;
        }
    }
    for (mountpoint, paths) in &targets.mounts {
        if dry_run {
            count_mounted(mountpoint, paths, progress);
            continue;
        }
        warm_mounted(mountpoint, paths, args, progress).await;
    }
    if !targets.foreign.is_empty() {
        let warm = async |file: &UserFile| if dry_run { Ok(()) } else { warm_as_user(file, progress).await };
        as_user::each_file(targets.foreign.clone(), progress, warm).await;
    }
    Ok(())
}

async fn warm_as_user(file: &UserFile, progress: &Progress) -> Result<()> {
    let count = |question, fetched| {
        let Question::Warm(range) = question else { return };
        progress.bytes.fetch_add(range.end - range.start, Ordering::Relaxed);
        progress.origin_bytes.fetch_add(fetched, Ordering::Relaxed);
    };
    file.ask(pieces(&file.ranges, file.size).map(Question::Warm), count).await?;
    progress.files.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

async fn replay(
    context: &Context,
    targets: &Targets,
    trace: &TraceName,
    args: &WarmupArgs,
    progress: &Progress,
) -> Result<()> {
    let replicas = args.replicas();
    for path in &targets.direct {
        let cluster = context.cluster().await?;
        let tasks = TaskGroup::new();
        let _stop = tasks.token().drop_guard();
        let ring = cluster.watch(&tasks);
        // A trace is in the source, and names its files by their paths.
        let sources = Sources { snapshot: None, ..path.root.sources(context, &args.store).await? };
        let mut trees = Vec::new();
        for place in &sources.places {
            let at = place.path.trim_end_matches('/');
            let Some(part) = part_of(at, &data_path::show(&path.parts)) else { continue };
            let source = DatasetSource::open(&cluster, &ring, &sources, place).await?;
            let names = source.catalog.clone();
            let peers = source.peers.clone();
            let root = source.backend.root().await?;
            trees.push(WarmTarget { names, peers, root, at: at.into(), path: part });
        }
        let walk = Walk::of(Some(trace.clone()), replicas);
        let top = PathBuf::from(path.root.to_string());
        let mut tracker = WarmupTracker::new(&top, progress);
        walk.run_showing(&trees, |counts| tracker.add(WarmupUpdate { counts, done: false })).await;
        tracker.add(WarmupUpdate { counts: walk.progress(), done: true });
    }
    for (mountpoint, paths) in &targets.mounts {
        warm_mounted(mountpoint, paths, args, progress).await;
    }
    Ok(())
}

/// Describes a warm-up of `paths` for the dashboard. `paths` must not be empty.
fn job_for(paths: &[DataPath]) -> Job {
    let more = if paths.len() > 1 { format!(" and {} more", paths.len() - 1) } else { String::new() };
    let dataset = match &paths[0].root {
        Root::Dataset(name) => efc_common::snapshot::split(name).0.into(),
        root => root.to_string(),
    };
    Job { dataset, path: data_path::show(&paths[0].parts) + &more, ..Job::default() }
}

/// A file whose blocks are being loaded.
struct Filling {
    found: DatasetFile,
    blocks_left: AtomicU64,
    failed: AtomicBool,
}

async fn fill(files: BoxStream<'static, DatasetFile>, concurrency: usize, replicas: Replicas, progress: &Progress) {
    let blocks = files.flat_map(|found| {
        let mut ranges: Vec<Range<u64>> = pieces(&found.ranges, found.file.size).collect();
        if ranges.is_empty() {
            // Give an empty file one empty range, so that `fill_block` counts it as completed.
            ranges.push(0..0);
        }
        let left = AtomicU64::new(ranges.len() as u64);
        let file = Arc::new(Filling { found, blocks_left: left, failed: AtomicBool::new(false) });
        iter(ranges.into_iter().map(move |r| (file.clone(), r)))
    });
    let loaded = Loaded::default();
    blocks
        .for_each_concurrent(concurrency, async |(file, range)| {
            fill_block(&file, range, replicas, progress, &loaded).await
        })
        .await;
    if let Some(lost) = loaded.check().await {
        progress.files.fetch_sub(lost.files, Ordering::Relaxed);
        progress.bytes.fetch_sub(lost.bytes, Ordering::Relaxed);
        progress.fail(&lost.path, &lost.error);
    }
}

async fn fill_block(file: &Filling, range: Range<u64>, replicas: Replicas, progress: &Progress, loaded: &Loaded) {
    let bytes = range.end - range.start;
    let DatasetFile { path, origin, file: version, ranges } = &file.found;
    if bytes > 0 && !file.failed.load(Ordering::Relaxed) {
        match origin.peers.fill_all_zones(version, range, replicas).await {
            Ok(from_origin) => {
                progress.bytes.fetch_add(bytes, Ordering::Relaxed);
                progress.origin_bytes.fetch_add(from_origin, Ordering::Relaxed);
            }
            // Report only the first failure of each file.
            Err(e) if !file.failed.swap(true, Ordering::Relaxed) => progress.fail(path, &explain(e)),
            Err(_) => {}
        }
    }
    // The last block to finish completes the file. `AcqRel` ensures that the last block sees
    // `failed` if any other block has set the flag.
    if file.blocks_left.fetch_sub(1, Ordering::AcqRel) > 1 || file.failed.load(Ordering::Relaxed) {
        return;
    }
    if origin.pin
        && let Err(e) = origin.peers.manage(version, Action::Pin).await
    {
        return progress.fail(path, &e);
    }
    if let Err(e) = efc_catalog::warm::finish(&origin.peers, version, ranges, replicas).await {
        return progress.fail(path, &e);
    }
    loaded.add(path, &origin.peers, version, ranges);
    progress.files.fetch_add(1, Ordering::Relaxed);
}

fn explain(e: Error) -> Error {
    match e.kind() {
        Kind::Stale => {
            Error::new(Kind::Stale, "the file changed since its directory was listed; run the warm-up again")
        }
        _ => e,
    }
}

async fn warm_mounted(mountpoint: &Path, paths: &RangesOf<String>, args: &WarmupArgs, progress: &Progress) {
    // Ranges would double the size of a long list of whole files.
    let is_whole = paths.values().all(|ranges| ranges.contains(&WHOLE));
    let request = Request::Warm {
        paths: paths.keys().cloned().collect(),
        ranges: if is_whole { Vec::new() } else { paths.values().cloned().collect() },
        trace: args.trace.as_ref().map(TraceName::to_string),
        replicas: args.replicas().0,
    };
    let mut tracker = WarmupTracker::new(mountpoint, progress);
    if let Err(e) = mounts::warm(mountpoint, request, |line| tracker.add(line)).await {
        progress.fail(&mountpoint.display().to_string(), &e);
    }
}

/// Applies the cumulative updates of one warm-up to a [`Progress`], which may cover several
/// warm-ups.
struct WarmupTracker<'a> {
    mountpoint: &'a Path,
    progress: &'a Progress,
    before: JobProgress,
}

impl WarmupTracker<'_> {
    /// Creates a tracker that reports failed paths under `mountpoint`.
    fn new<'a>(mountpoint: &'a Path, progress: &'a Progress) -> WarmupTracker<'a> {
        WarmupTracker { mountpoint, progress, before: JobProgress::default() }
    }

    /// Adds the progress made since the previous update.
    fn add(&mut self, WarmupUpdate { counts: update, done }: WarmupUpdate) {
        let progress = self.progress;
        let before = &self.before;
        let add = |to: &AtomicU64, now: u64, then: u64| to.fetch_add(now.saturating_sub(then), Ordering::Relaxed);
        // These two fall at the end of a warm-up whose data was evicted again.
        progress.files.fetch_add(update.files.wrapping_sub(before.files), Ordering::Relaxed);
        progress.bytes.fetch_add(update.bytes.wrapping_sub(before.bytes), Ordering::Relaxed);
        add(&progress.files_total, update.files_total, before.files_total);
        add(&progress.bytes_total, update.bytes_total, before.bytes_total);
        add(&progress.origin_bytes, update.origin_bytes, before.origin_bytes);
        let new = update.errors.iter().filter(|e| !before.errors.contains(e));
        for e in new {
            progress.fail_text(Failure { path: self.mountpoint.display().to_string(), error: e.clone() });
        }
        if done {
            progress.count_unlisted_failures(update.failed.saturating_sub(update.errors.len() as u64));
        }
        self.before = update;
    }
}

/// Counts files by walking the mounted file system. This blocks the thread, which is acceptable
/// because a dry run has no other work.
fn count_mounted(mountpoint: &Path, paths: &RangesOf<String>, progress: &Progress) {
    for (top, ranges) in paths {
        as_user::walk(&mountpoint.join(top), &mut |path, size| {
            match size {
                Ok(size) => progress.found(ranges, size),
                Err(e) => progress.fail(&path.display().to_string(), &e),
            }
            true
        });
    }
}

/// The limit of a list, which suffices for ten million paths.
const LIST_BYTES_MAX: u64 = 2 << 30;
const PATH_BYTES_MAX: usize = 4096;

/// Reads the paths in a `--list-from` file.
fn read_list(file: &Path) -> Result<RangesOf<OsString>> {
    let list = TextFile::from_argument(file, LIST_BYTES_MAX)?;
    let mut paths = RangesOf::new();
    for (number, line) in list.byte_lines() {
        let (path, range) = parse_line(line).map_err(|e| list.error_at(number, e))?;
        if path.len() > PATH_BYTES_MAX {
            return Err(list.error_at(number, "this is too long for a path"));
        }
        paths.entry(OsStr::from_bytes(path).into()).or_default().push(range);
    }
    Ok(paths)
}

fn group_paths(paths: RangesOf<OsString>) -> Result<Targets> {
    let mut targets = Targets::default();
    let table = mounts::table()?;
    let mut is_foreign = BTreeMap::new();
    for (text, ranges) in paths {
        let path = DataPath::parse_with(&table, &text)?;
        match &path.root {
            Root::Mount(at) if *is_foreign.entry(at.clone()).or_insert_with(|| path.root.is_foreign()) => {
                targets.foreign.push((text.into(), ranges));
            }
            Root::Mount(at) => {
                targets.mounts.entry(at.clone()).or_default().entry(path.relative()).or_default().extend(ranges);
            }
            _ => targets.direct.push(DataPath { ranges, ..path }),
        }
    }
    if targets == Targets::default() {
        return Err(Error::new(Kind::Invalid, "the list contains no paths; write one path per line"));
    }
    Ok(targets)
}

fn report(p: &Progress, dry_run: bool, cancelled: bool, blocks_counted: bool) -> WarmupReport {
    let get = |n: &AtomicU64| n.load(Ordering::Relaxed);
    let (failed, errors) = p.failures();
    WarmupReport {
        dry_run,
        cancelled,
        files: get(&p.files),
        files_total: get(&p.files_total),
        bytes: get(&p.bytes),
        bytes_total: get(&p.bytes_total),
        origin_bytes: get(&p.origin_bytes),
        cached_bytes: get(&p.bytes).saturating_sub(get(&p.origin_bytes)),
        gets_max: blocks_counted.then(|| get(&p.blocks_total)),
        seconds: p.elapsed().as_secs_f64(),
        failed,
        errors,
    }
}

fn show(r: &WarmupReport) -> String {
    if r.dry_run {
        let gets = r.gets_max.unwrap_or_default();
        let files = r.files_total;
        let bytes = show_bytes(r.bytes_total);
        return format!("{files} files, {bytes}; loading them into an empty cache needs at most {gets} GETs");
    }
    format!(
        "warmed {} of {} files, {}: {} from the origin, {} cached already, in {:.1} s ({}/s)",
        r.files,
        r.files_total,
        show_bytes(r.bytes),
        show_bytes(r.origin_bytes),
        show_bytes(r.cached_bytes),
        r.seconds,
        show_bytes((r.bytes as f64 / r.seconds.max(0.001)) as u64),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_files_are_read_and_grouped() {
        let dir = tempfile::tempdir().expect("dir");
        let list = dir.path().join("list");
        std::fs::write(&list, "# all\ndataset://x/a b\r\n\ndataset://y\t1\t2\ndataset://y\t7\t1").expect("write");
        let whole = |paths: &[&str]| group_paths(paths.iter().map(|path| (path.into(), vec![WHOLE])).collect());
        let targets = group_paths(read_list(&list).expect("read")).expect("group");
        let shown: Vec<String> = targets.direct.iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["dataset://x/a b", "dataset://y/"]);
        assert_eq!(targets.direct[1].ranges, [1..3, 7..8]);
        assert!(whole(&[]).is_err_and(|e| e.is(Kind::Invalid)));
        assert!(whole(&["/proc"]).is_err_and(|e| e.to_string().contains("EFC mount")));
        assert!(read_list(&dir.path().join("none")).is_err_and(|e| e.is(Kind::NotFound)));
    }

    #[test]
    fn an_update_from_a_mount_adds_its_counts_and_failures() {
        let p = Progress::new();
        let line = serde_json::json!({ "files": 2, "failed": 3, "errors": ["no"], "done": true });
        WarmupTracker::new(Path::new("/mnt"), &p).add(serde_json::from_value(line).expect("an update"));
        assert_eq!(p.files.load(Ordering::Relaxed), 2);
        assert_eq!(p.failures(), (3, vec![Failure { path: "/mnt".into(), error: "no".into() }]));
    }

    #[test]
    fn a_tree_is_counted_through_the_file_system() {
        let dir = tempfile::tempdir().expect("dir");
        std::fs::create_dir(dir.path().join("d")).expect("dir");
        std::fs::write(dir.path().join("d/a"), b"12345").expect("write");
        std::fs::write(dir.path().join("b"), b"").expect("write");
        let p = Progress::new();
        count_mounted(dir.path(), &["d", "b", "none"].map(|path| (path.into(), vec![WHOLE])).into(), &p);
        let r = report(&p, true, false, true);
        assert_eq!((r.files_total, r.bytes_total, r.gets_max, r.failed), (2, 5, Some(1), 1));
        assert_eq!(show(&r), "2 files, 5 B; loading them into an empty cache needs at most 1 GETs");
    }
}
