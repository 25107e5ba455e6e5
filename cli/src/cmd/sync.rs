//! `efc sync`: copies between any two sources, or fills a dataset's mirror.

use crate::context::Context;
use crate::data_path::{DataPath, Located, StoreArgs, source_of};
use crate::progress::interrupted;
use crate::sync_job::{CONCURRENCY, SyncJob, run_once};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use efc_catalog::snapshot::open_tree;
use efc_client::cluster::ClusterView;
use efc_common::cli::absolute_path;
use efc_common::cli::warn;
use efc_common::source::{SourceKind, SourceSpec, kind_of};
use efc_common::units::{now_us, parse_bytes, parse_duration};
use efc_common::{Error, Kind, Result};
use efc_proto::control::Dataset;
use efc_proto::telemetry::MirrorRun;
use efc_sync::{PathFilter, SyncOptions, SyncRun, SyncSide, Versions};
use std::collections::BTreeMap;
use std::time::Duration;

const HELP: &str = "\
Examples:
  efc sync nfs://nas/export/images s3://bucket/images --dry-run
  efc sync ./out s3://bucket/out --exclude '*.tmp' --delete
  efc sync ~/.cache/huggingface/hub/models--gpt2/snapshots/607a30d s3://bucket/gpt2 --follow-links
  efc sync s3://a/x s3://b/x -o endpoint=https://s3.example.com
  efc sync hf://openai-community/gpt2 oss://bucket/gpt2 --destination-option region=cn-hangzhou
  efc sync dataset://images@v1 dataset://images --include train/2026
  efc sync dataset://images --mirror --every 1h --master m1:7480

A file is copied if its size or its time differs. After an interruption, run the command again. With --master, the
workers copy the files, unless one side is a local directory. A path in a mount counts as one.

-o is for the side that is the URL of a store, or for both if they are of one kind.";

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

/// One run of the command.
struct Copying<'a> {
    job: &'a SyncJob<'a>,
    args: &'a SyncArgs,
}

impl Copying<'_> {
    async fn locate(&self, text: &str, options: &[String]) -> Result<Located> {
        // A path in a mount is copied through that mount, which holds the leases.
        let url = if text.contains("://") { text.into() } else { format!("file://{}", absolute_path(text)?.display()) };
        let store = store_kind(text).map_or(&StoreArgs::default(), |_| &self.args.store).with(options);
        let found = DataPath::parse(url)?.locate(self.job.context, &store).await?;
        if !found.below.is_empty() && (found.snapshot.is_some() || self.args.mirror) {
            let text = format!("`{text}`: a snapshot or a mirror is copied whole; use --include for a part");
            return Err(Error::new(Kind::Invalid, text));
        }
        Ok(found)
    }

    /// Returns the snapshot that `from` names, or else all that its dataset has.
    async fn snapshots(&self, from: &Located, side: &SyncSide) -> Result<Vec<Versions>> {
        let (Some(dataset), Some(ClusterView { master, .. })) = (&from.dataset, &self.job.cluster) else {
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
            let tree = open_tree(&snapshot, &side.spec, &side.origin, None).await?;
            let packs = if snapshot.index_json.is_empty() { tree.index().manifest().pack_nodes() } else { Vec::new() };
            sets.push(Versions { tree, packs, is_copied: from.snapshot.is_some() });
        }
        Ok(sets)
    }

    /// Describes the dataset of `from`, as the owner of `mirror`.
    ///
    /// Fails if any dataset shows the mirror, because its users could read and change the copies.
    async fn mirror_owner(&self, from: &Located, mirror: &SourceSpec) -> Result<String> {
        let (Some(own), Some(cluster)) = (&from.dataset, &self.job.cluster) else {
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
        let (Some(dataset), Some(cluster)) = (&from.dataset, &self.job.cluster) else { return };
        let failed = self.job.tally.progress.failures().0;
        let elapsed = self.job.tally.progress.elapsed();
        let began_ms = now_us().saturating_sub(elapsed.as_micros() as u64) / 1000;
        let is_whole = self.args.filters.0.is_empty() && from.snapshot.is_none();
        let is_complete = is_whole && is_ok && failed == 0 && !self.job.stop.is_cancelled();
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
        let workers = match &self.job.cluster {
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
        destination.admitter = self.job.admitter(&to).await?;
        self.job.add_workers(&mut source, &from, workers > 0).await?;
        self.job.add_workers(&mut destination, &to, !to.spec.kind.is_local()).await?;
        let SyncArgs { dry_run, delete, checksum, ignore_checksums: ignores_checksums, .. } = *args;
        let concurrency = args.concurrency.map_or(CONCURRENCY * workers.max(1), usize::from);
        let stop = self.job.stop.clone();
        let options = SyncOptions { dry_run, delete, checksum, ignores_checksums, stop, filter, concurrency };
        let mut sets = self.snapshots(&from, &source).await?;
        if from.snapshot.is_none() {
            sets.insert(0, Versions { tree: source.origin.backend.clone(), packs: Vec::new(), is_copied: true });
        } else if !args.mirror {
            source.origin.backend = sets[0].tree.clone();
            source.origin.objects = None;
        }
        let run = SyncRun::new(&source, &destination, &options, &self.job.tally)?;
        if args.mirror {
            let outcome = run.fill_mirror(&self.mirror_owner(&from, &to.spec).await?, &sets).await;
            self.record_mirror_run(&from, &to.spec, outcome.is_ok()).await;
            outcome
        } else {
            run.copy_tree().await
        }
    }
}

pub(crate) async fn run(context: &Context, args: SyncArgs) -> Result<()> {
    args.check_options()?;
    let args = &args;
    let once = || run_once(context, args.dry_run, args.verbose, async |job| Copying { job, args }.run().await);
    let Some(pause) = args.every else { return once().await };
    loop {
        match once().await {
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
