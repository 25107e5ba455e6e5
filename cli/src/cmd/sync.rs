//! `efc sync`: copies between any two sources, or fills a dataset's mirror.

use crate::context::Context;
use crate::data_path::{DataPath, Located, StoreArgs, source_of};
use crate::dataset::open_snapshot;
use crate::output::span;
use crate::progress::{Failure, Progress, interrupted};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use efc_backend::direct::ChangeAdmitter;
use efc_client::cluster::ClusterView;
use efc_client::peers::{Peers, PeersOptions};
use efc_common::cli::absolute_path;
use efc_common::cli::warn;
use efc_common::error::Context as _;
use efc_common::printable::printable;
use efc_common::source::{SourceKind, SourceSpec, kind_of};
use efc_common::task::TaskGroup;
use efc_common::units::{now_us, parse_bytes, parse_duration, show_bytes};
use efc_common::{Error, Kind, Result};
use efc_proto::control::Dataset;
use efc_proto::convert::cache_policy;
use efc_proto::telemetry::MirrorRun;
use efc_source::RunningSource;
use efc_sync::{
    CancellationToken, Observer, PathFilter, Remark, SyncAction, SyncOptions, SyncRun, SyncSide, TreeAddress, Versions,
};
use efc_trust::Role;
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

const HELP: &str = "\
Examples:
  efc sync nfs://nas/export/images s3://bucket/images --dry-run
  efc sync ./out s3://bucket/out --exclude '*.tmp' --delete
  efc sync ~/.cache/huggingface/hub/models--gpt2/snapshots/607a30d s3://bucket/gpt2 --follow-links
  efc sync s3://a/x s3://b/x -o endpoint=https://s3.example.com
  efc sync hf://openai-community/gpt2 oss://bucket/gpt2 --destination-option region=cn-hangzhou
  efc sync dataset://images --mirror --every 1h --master m1:7480

A file is copied if its size or its time differs. After an interruption, run the command again. With --master, the
workers copy the files, unless one side is a local directory. A path in a mount counts as one.

-o is for the side that is the URL of a store, or for both if they are of one kind.";
/// How long a worker may take for one file.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(7 * 86_400);
/// The default for each process that copies.
const CONCURRENCY: usize = 32;
/// How long an interrupted run may take to remove its unfinished copies.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);
const LINKS_NAMED: u64 = 20;

/// The filters in the order of the command line, each with whether it includes.
#[derive(Debug)]
struct FilterArgs(Vec<(bool, String)>);

impl FromArgMatches for FilterArgs {
    fn from_arg_matches(matches: &ArgMatches) -> std::result::Result<Self, clap::Error> {
        let of = |flag| {
            let patterns = matches.get_many::<String>(flag).into_iter().flatten();
            matches
                .indices_of(flag)
                .into_iter()
                .flatten()
                .zip(patterns.map(move |glob| (flag == "include", glob.clone())))
        };
        Ok(FilterArgs(BTreeMap::from_iter(of("include").chain(of("exclude"))).into_values().collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> std::result::Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|filters| *self = filters)
    }
}

impl Args for FilterArgs {
    fn augment_args(command: Command) -> Command {
        let flag = |name: &'static str, help: &'static str| {
            Arg::new(name).long(name).value_name("GLOB").action(ArgAction::Append).help(help)
        };
        command
            .arg(flag(
                "include",
                "Look only at these paths, such as '*.jpg' or train/2026. After --exclude, take them back in",
            ))
            .arg(flag("exclude", "Neither copy nor delete these paths. The last filter that matches decides"))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(crate) struct SyncArgs {
    /// A directory, a file, the URL of either, or dataset://NAME[@SNAPSHOT][/PATH]
    source: String,
    /// A directory, the URL of a source, or dataset://NAME[/PATH]
    #[arg(required_unless_present = "mirror")]
    destination: Option<String>,
    /// Fill the mirror of the dataset SOURCE, instead of a destination
    #[arg(long, conflicts_with_all = ["destination", "follow_links"])]
    mirror: bool,
    #[command(flatten)]
    store: StoreArgs,
    /// Like -o, for the source only
    #[arg(long, value_name = "OPTIONS")]
    source_option: Vec<String>,
    /// Like -o, for the destination only
    #[arg(long, value_name = "OPTIONS", conflicts_with = "mirror")]
    destination_option: Vec<String>,
    /// Show what would be done, and change nothing
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Delete what the source lacks. Nothing is deleted if a path fails or the source has no files
    #[arg(long)]
    delete: bool,
    /// Compare the content of files of equal size, instead of their times. With --mirror, check all
    /// copies
    #[arg(long)]
    checksum: bool,
    /// Accept downloads that differ from the checksums of the source
    #[arg(long)]
    ignore_checksums: bool,
    /// Copy what symbolic links point to, instead of the links
    #[arg(short = 'L', long)]
    follow_links: bool,
    #[command(flatten)]
    filters: FilterArgs,
    /// The most bytes per second to read from the source in total, such as 100MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    bandwidth: Option<u64>,
    /// How many files to copy at a time (default: 32 for each worker)
    #[arg(short = 'j', long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    concurrency: Option<u16>,
    /// Keep running, and start again after this pause, such as 1h
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    every: Option<Duration>,
    /// Name each path that is changed
    #[arg(short, long)]
    verbose: bool,
}

impl SyncArgs {
    /// Fails unless `-o` means one kind of store. Its endpoint would get the other kind's keys.
    fn check_options(&self) -> Result<()> {
        match [Some(&self.source), self.destination.as_ref()].map(|side| store_kind(side?)) {
            [None, None] => self.store.refuse_for("a directory or a dataset"),
            [Some(from), Some(to)] if from != to && self.store.is_given()? => {
                let text = "the two stores are of different kinds, so -o cannot be for both; use --source-option \
                            and --destination-option";
                Err(Error::new(Kind::Invalid, text))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the kind of store that a side names by its URL.
fn store_kind(side: &str) -> Option<SourceKind> {
    kind_of(side).filter(|kind| !kind.is_local())
}

/// The JSON output.
#[derive(Debug, Serialize)]
struct SyncReport {
    dry_run: bool,
    copied: u64,
    bytes: u64,
    updated: u64,
    deleted: u64,
    unchanged: u64,
    failed: u64,
    /// Paths that left the source during the run.
    vanished: u64,
    /// Downloads that were not compared with a checksum of the source.
    unverified: u64,
    /// Symbolic links that lead out of the source.
    outside_links: u64,
    elapsed_ms: u64,
    /// Only with `--dry-run` or `--verbose`.
    changes: Vec<PathChange>,
    failures: Vec<Failure>,
}

#[derive(Debug, Serialize)]
struct PathChange {
    action: &'static str,
    path: String,
}

struct Tally {
    progress: Progress,
    /// By [`SyncAction`].
    counts: [AtomicU64; 4],
    /// By [`Remark`].
    remarks: [AtomicU64; 3],
    is_verbose: bool,
    /// Collects the changes for JSON. Text is printed at once.
    changes: Option<Mutex<Vec<PathChange>>>,
}

fn shown(path: &[u8]) -> String {
    if path.is_empty() { "/".into() } else { String::from_utf8_lossy(path).into() }
}

impl Observer for Tally {
    fn found(&self, bytes: u64) {
        self.progress.found(&[efc_common::read_list::WHOLE], bytes);
    }

    fn all_found(&self) {
        self.progress.all_found();
    }

    fn copied(&self, bytes: u64) {
        self.progress.bytes.fetch_add(bytes, Relaxed);
    }

    fn given_up(&self, bytes: u64, copied: u64) {
        let Progress { files_total, bytes_total, bytes: done, .. } = &self.progress;
        for (sum, n) in [(files_total, 1), (bytes_total, bytes), (done, copied)] {
            sum.fetch_sub(n, Relaxed);
        }
    }

    fn remarked(&self, remark: Remark, path: &[u8]) {
        if self.remarks[remark as usize].fetch_add(1, Relaxed) < LINKS_NAMED && remark == Remark::LeavesTree {
            let path = printable(&shown(path)).to_string();
            warn(&format!("{path} is a link that leads out of the source; --follow-links copies its target instead"));
        }
    }

    fn acted(&self, action: SyncAction, path: &[u8]) {
        self.counts[action as usize].fetch_add(1, Relaxed);
        self.progress.files.fetch_add((action == SyncAction::Copy).into(), Relaxed);
        if !self.is_verbose {
            return;
        }
        let Some(action) = ["copy", "update", "delete"].get(action as usize) else { return };
        match &self.changes {
            Some(changes) => changes.lock().push(PathChange { action, path: shown(path) }),
            // A closed pipe must not end the run.
            None => _ = writeln!(std::io::stdout(), "{action:<6} {}", printable(&shown(path))),
        }
    }

    fn failed(&self, path: &[u8], error: &Error) {
        self.progress.fail(&shown(path), error);
    }
}

impl Located {
    fn address(&self) -> TreeAddress {
        TreeAddress { spec: self.spec.clone(), below: self.below.clone(), is_dataset: self.dataset.is_some() }
    }
}

/// What all parts of one run share.
struct SyncJob<'a> {
    context: &'a Context,
    args: &'a SyncArgs,
    /// Those of the destination's dataset, which hold its leases.
    sources: Mutex<Vec<(String, RunningSource)>>,
    cluster: Option<ClusterView>,
    tasks: TaskGroup,
    tally: Tally,
    stop: CancellationToken,
}

impl SyncJob<'_> {
    async fn locate(&self, text: &str, options: &[String]) -> Result<Located> {
        // A path in a mount is copied through that mount, which holds the leases.
        let url = if text.contains("://") { text.into() } else { format!("file://{}", absolute_path(text)?.display()) };
        let store = store_kind(text).map_or(&StoreArgs::default(), |_| &self.args.store).with(options);
        let found = DataPath::parse(url)?.locate(self.context, &store).await?;
        if !found.below.is_empty() && (found.snapshot.is_some() || self.args.mirror) {
            let text = format!("`{text}`: a snapshot or a mirror is copied whole; use --include for a part");
            return Err(Error::new(Kind::Invalid, text));
        }
        Ok(found)
    }

    async fn add_workers(
        &self,
        side: &mut SyncSide,
        Located { dataset, .. }: &Located,
        has_workers: bool,
    ) -> Result<()> {
        if let Some(cluster) = &self.cluster
            && has_workers
        {
            let cache = dataset.as_ref().map(cache_policy).unwrap_or_default();
            let options = PeersOptions { cache, deadline: TRANSFER_TIMEOUT, ..Default::default() };
            let keys = side.origin.keys_to_send().await?;
            let workers = Peers::new(cluster.watch(&self.tasks), side.spec.clone(), keys, cluster.me.clone(), options);
            side.workers = Some(workers);
        }
        Ok(())
    }

    /// Joins the cluster as a mount of the destination would, if that is in a dataset.
    async fn admitter(&self, to: &Located) -> Result<Option<Arc<dyn ChangeAdmitter>>> {
        if self.args.dry_run {
            return Ok(None);
        }
        let Some(dataset) = &to.dataset else { return Ok(None) };
        if let Some(own) = self.context.trust.load()?.own() {
            own.check_dataset(&dataset.name, true)?;
            if !own.is_one_of(&[Role::Admin, Role::Client, Role::Tenant]) {
                let text =
                    format!("the certificate of {own} cannot write to a dataset; pass that of an admin or a client");
                return Err(Error::new(Kind::PermissionDenied, text));
            }
        }
        let url = format!("dataset://{}{}", dataset.name, to.at);
        let started = self.context.start_sources(&url).await.context(format!("cannot open {url}"))?;
        let top = started.iter().find(|(path, _)| path == "/").map(|(_, source)| source.vfs.clone());
        *self.sources.lock() = started;
        Ok(top.map(|vfs| Arc::new(vfs) as _))
    }

    /// Returns the snapshot that `from` names, or else all that its dataset has.
    async fn snapshots(&self, from: &Located, side: &SyncSide) -> Result<Vec<Versions>> {
        let (Some(dataset), Some(ClusterView { master, .. })) = (&from.dataset, &self.cluster) else {
            return Ok(Vec::new());
        };
        let all = match &from.snapshot {
            Some(wanted) => vec![master.get_snapshot(&dataset.name, wanted).await?],
            None if self.args.mirror && self.args.delete => master.list_snapshots(&dataset.name).await?,
            None => Vec::new(),
        };
        let mut sets = Vec::new();
        for snapshot in all {
            let snapshot = master.get_snapshot(&dataset.name, &snapshot.name).await?;
            let tree = open_snapshot(&snapshot, &side.spec, &side.origin, None).await?;
            let packs = if snapshot.index_json.is_empty() { tree.index().manifest().pack_nodes() } else { Vec::new() };
            sets.push(Versions { tree, packs, is_copied: from.snapshot.is_some() });
        }
        Ok(sets)
    }

    /// Describes the dataset of `from`, as the owner of `mirror`.
    ///
    /// Fails if any dataset shows the mirror, because its users could read and change the copies.
    async fn mirror_owner(&self, from: &Located, mirror: &SourceSpec) -> Result<String> {
        let (Some(own), Some(cluster)) = (&from.dataset, &self.cluster) else {
            return Err(Error::new(Kind::Invalid, "only a dataset has a mirror"));
        };
        for Dataset { name, mounts, .. } in cluster.master.list_datasets().await? {
            if mounts.iter().flat_map(|mount| source_of(&name, mount)).any(|source| source.contains(mirror)) {
                let text = format!("the mirror {} lies inside dataset `{name}`; choose a prefix outside", mirror.url());
                return Err(Error::new(Kind::Invalid, text));
            }
        }
        Ok(format!("dataset {} in cluster {}", own.name, cluster.me.cluster))
    }

    /// Tells the masters about the run. The copies are useful even if that fails.
    async fn record_mirror_run(&self, from: &Located, mirror: &SourceSpec, is_ok: bool) {
        if self.args.dry_run {
            return;
        }
        let (Some(dataset), Some(cluster)) = (&from.dataset, &self.cluster) else { return };
        let failed = self.tally.progress.failures().0;
        let elapsed = self.tally.progress.elapsed();
        let began_ms = now_us().saturating_sub(elapsed.as_micros() as u64) / 1000;
        let is_whole = self.args.filters.0.is_empty() && from.snapshot.is_none();
        let is_complete = is_whole && is_ok && failed == 0 && !self.stop.is_cancelled();
        let is_filled = |spec: SourceSpec| spec.url() == from.spec.url() && spec.mirror.as_deref() == Some(mirror);
        for mount in dataset.mounts.iter().filter(|mount| source_of(&dataset.name, mount).is_ok_and(is_filled)) {
            let run = MirrorRun {
                dataset: dataset.id,
                path: mount.path.clone(),
                began_ms,
                is_complete,
                failed,
                complete_ms: 0,
            };
            if let Err(e) = cluster.master.record_mirror_run(&run).await {
                warn(&format!("the masters have not recorded this run: {e}"));
            }
        }
    }

    async fn run(&self) -> Result<()> {
        let args = self.args;
        let invalid = |text: &str| Error::new(Kind::Invalid, text);
        let mut from = self.locate(&args.source, &args.source_option).await?;
        // A snapshot names exact versions, so its mirror can stand in for a source that is down.
        let mirror = if from.snapshot.is_some() && !args.mirror { None } else { from.spec.mirror.take() };
        let to = match (&args.destination, mirror) {
            (Some(destination), _) => {
                let to = self.locate(destination, &args.destination_option).await?;
                Located { spec: SourceSpec { mirror: None, ..to.spec }, ..to }
            }
            (None, Some(mirror)) => {
                Located { spec: *mirror, below: Vec::new(), dataset: None, at: String::new(), snapshot: None }
            }
            (None, None) => {
                return Err(invalid("the source has no mirror; give a dataset one with `efc dataset create --mirror`"));
            }
        };
        if to.snapshot.is_some() || args.mirror && args.delete && from.snapshot.is_some() {
            return Err(invalid("a snapshot cannot be the destination, and --mirror --delete is for a whole dataset"));
        }
        if from.snapshot.is_some() {
            from.spec.allow_old_versions();
        }
        // Workers would look for a snapshot's links at the source.
        let is_remote =
            !from.spec.kind.is_local() && !to.spec.kind.is_local() && (args.mirror || from.snapshot.is_none());
        let workers = match &self.cluster {
            Some(cluster) if is_remote => cluster.ring.members().len(),
            _ => 0,
        };
        if let Some(bytes) = args.bandwidth.filter(|bytes| *bytes > 0) {
            from.spec.options.insert("bandwidth".into(), bytes.div_ceil(workers.max(1) as u64).to_string());
        }
        let filter = PathFilter::new(&args.filters.0)?;
        let mut source = match args.mirror || from.snapshot.is_some() {
            true => SyncSide::connect(from.address(), args.follow_links).await?,
            false => SyncSide::find(from.address(), args.follow_links).await?,
        };
        // A destination that ends in the name of a single file is that file.
        let above = to.address().split().filter(|(_, name)| Some(name) == source.only.as_ref());
        let mut destination = SyncSide::connect(above.map_or_else(|| to.address(), |(above, _)| above), false).await?;
        destination.admitter = self.admitter(&to).await?;
        self.add_workers(&mut source, &from, workers > 0).await?;
        self.add_workers(&mut destination, &to, !to.spec.kind.is_local()).await?;
        let SyncArgs { dry_run, delete, checksum, ignore_checksums: ignores_checksums, .. } = *args;
        let concurrency = args.concurrency.map_or(CONCURRENCY * workers.max(1), usize::from);
        let stop = self.stop.clone();
        let options = SyncOptions { dry_run, delete, checksum, ignores_checksums, stop, filter, concurrency };
        let mut sets = self.snapshots(&from, &source).await?;
        if from.snapshot.is_none() {
            sets.insert(0, Versions { tree: source.origin.backend.clone(), packs: Vec::new(), is_copied: true });
        } else if !args.mirror {
            source.origin.backend = sets[0].tree.clone();
            source.origin.objects = None;
        }
        let run = SyncRun::new(&source, &destination, &options, &self.tally)?;
        if args.mirror {
            let outcome = run.fill_mirror(&self.mirror_owner(&from, &to.spec).await?, &sets).await;
            self.record_mirror_run(&from, &to.spec, outcome.is_ok()).await;
            outcome
        } else {
            run.copy_tree().await
        }
    }
}

async fn once(context: &Context, args: &SyncArgs) -> Result<()> {
    let is_verbose = args.verbose || args.dry_run;
    let changes = context.is_json().then(Mutex::default);
    let tally = Tally {
        progress: Progress::new(),
        counts: Default::default(),
        remarks: Default::default(),
        is_verbose,
        changes,
    };
    let cluster = if context.has_masters() { Some(context.cluster().await?) } else { None };
    let job = SyncJob {
        context,
        args,
        sources: Mutex::default(),
        cluster,
        tasks: TaskGroup::new(),
        tally,
        stop: CancellationToken::default(),
    };
    let mut work = Box::pin(job.run());
    let outcome = job.tally.progress.drive(&mut work).await;
    if matches!(outcome, Ok(true)) {
        job.stop.cancel();
        tokio::select! {
            _ = tokio::time::timeout(CLEANUP_TIMEOUT, &mut work) => {}
            _ = interrupted() => {}
        }
    }
    drop(work);
    job.tasks.cancel();
    for (_, source) in job.sources.into_inner() {
        source.shut_down().await?;
    }
    let Tally { progress, counts, remarks, changes, .. } = job.tally;
    let cancelled = outcome?;
    let [vanished, unverified, outside_links] = remarks.map(AtomicU64::into_inner);
    let [copied, updated, deleted, unchanged] = counts.map(AtomicU64::into_inner);
    let (failed, failures) = progress.failures();
    let bytes = if failed == 0 && !cancelled { &progress.bytes_total } else { &progress.bytes }.load(Relaxed);
    let elapsed_ms = progress.elapsed().as_millis() as u64;
    let changes = changes.unwrap_or_default().into_inner();
    let report = SyncReport {
        dry_run: args.dry_run,
        copied,
        bytes,
        updated,
        deleted,
        unchanged,
        failed,
        vanished,
        unverified,
        outside_links,
        elapsed_ms,
        changes,
        failures,
    };
    context.print(&report, |_| {
        let start = if args.dry_run { "dry run: " } else { "" };
        let bytes = show_bytes(bytes);
        let time = span(elapsed_ms);
        let remarks = [
            (vanished, "vanished from the source"),
            (unverified, "copied without a checksum from the source"),
            (outside_links, "links lead out of the source"),
        ];
        let remarks = String::from_iter(remarks.iter().filter(|(n, _)| *n > 0).map(|(n, text)| format!("; {n} {text}")));
        format!(
            "{start}{copied} copied ({bytes}), {updated} updated, {deleted} deleted, {unchanged} unchanged, in {time}{remarks}"
        )
    })?;
    progress.verdict(cancelled, "synchronized")
}

pub(crate) async fn run(context: &Context, args: SyncArgs) -> Result<()> {
    args.check_options()?;
    let Some(pause) = args.every else { return once(context, &args).await };
    loop {
        match once(context, &args).await {
            Err(e) if e.is(Kind::Invalid) || e.is(Kind::Cancelled) => return Err(e),
            Err(e) => warn(&e.to_string()),
            Ok(()) => {}
        }
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            _ = interrupted() => return Ok(()),
        }
    }
}
