//! `efc undo`: brings back what a bucket with versioning had at an earlier time.

use crate::context::Context;
use crate::data_path::{DataPath, Located, Root, StoreArgs, source_of};
use crate::mounts;
use crate::sync_job::{CONCURRENCY, SyncJob, run_once};
use efc_common::cli::absolute_path;
use efc_common::node::Time;
use efc_common::units::parse_duration;
use efc_common::{Error, Kind, Result};
use efc_fuse::control::{self, Request, RunningMount};
use efc_sync::{SyncOptions, SyncSide};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use serde::de::IgnoredAny;
use std::ffi::OsString;
use std::path::Path;

const HELP: &str = "\
Examples:
  efc undo dataset://images/train --as-of 10m --dry-run
  efc undo /mnt/images/labels.json --as-of '2027-01-09 14:30'
  efc undo s3://bucket/run7 --as-of 2027-01-09T06:30:00Z --delete

Files that were removed or changed come back with their modes and links. The store copies them, and erases no version.";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct UndoArgs {
    /// A file or directory: dataset://NAME/PATH, a path in a mount, or a URL
    path: String,
    /// The time to go back to: an age such as 10m, a local time, or a time with its zone
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    as_of: Timestamp,
    /// Also delete what did not exist at that time
    #[arg(long)]
    delete: bool,
    /// Show what would be done, and change nothing
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Name each path that is changed
    #[arg(short, long)]
    verbose: bool,
    #[command(flatten)]
    store: StoreArgs,
}

fn parse_time(text: &str) -> std::result::Result<Timestamp, &'static str> {
    let now = Timestamp::now();
    let local = || TimeZone::system().to_timestamp(text.parse::<DateTime>().ok()?).ok();
    // A bare number could be a year or an hour.
    let ago =
        || if text.ends_with(char::is_alphabetic) { now.checked_sub(parse_duration(text).ok()?).ok() } else { None };
    match text.parse().ok().or_else(local).or_else(ago) {
        Some(time) if time <= now => Ok(time),
        Some(_) => Err("this time is in the future"),
        None => Err("use a form such as 10m, '2027-01-09 14:30' or 2027-01-09T06:30:00Z"),
    }
}

/// Follows the links above a path, as far as those directories exist. A link itself is undone as
/// a link.
fn without_links_above(text: &str) -> Result<OsString> {
    if text.contains("://") {
        return Ok(text.into());
    }
    let path = absolute_path(text)?;
    let resolve = |above: &Path| Some(fs_err::canonicalize(above).ok()?.join(path.strip_prefix(above).ok()?));
    Ok(path.ancestors().skip(1).find_map(resolve).unwrap_or_else(|| path.clone()).into())
}

/// Moves the top of `found` up to that of its dataset, whose leases and quotas count from there.
/// The URL of a store may end in a file.
fn from_the_top(mut found: Located) -> Result<Located> {
    let mut top = None;
    if let Some(dataset) = &found.dataset {
        for mount in &dataset.mounts {
            let source = source_of(&dataset.name, mount)?;
            if source.contains(&found.spec) && (top.is_none() || mount.path == found.at) {
                top = Some((source, mount.path.clone()));
            }
        }
    } else if let Some((above, _)) = found.address().split().filter(|_| found.below.is_empty()) {
        top = Some((above.spec, String::new()));
    }
    if let Some((source, at)) = top {
        found.below.splice(..0, found.spec.names().skip(source.names().count()).map(String::from));
        found.spec.path = source.path;
        found.at = at;
    }
    found.spec.mirror = None;
    Ok(found)
}

async fn undo(job: &SyncJob<'_>, path: &DataPath, args: &UndoArgs) -> Result<()> {
    let mut found = from_the_top(path.locate(job.context, &args.store).await?)?;
    if found.snapshot.is_some() {
        let text = "a snapshot does not change; `efc sync dataset://NAME@SNAPSHOT dataset://NAME` restores its files";
        return Err(Error::new(Kind::Invalid, text));
    }
    let below = std::mem::take(&mut found.below);
    let mut side = SyncSide::connect(found.address(), false).await?;
    side.admitter = match found.dataset {
        Some(_) => job.admitter(&found).await?,
        None => job.admitter_of_url(&found.spec).await?,
    };
    job.add_workers(&mut side, &found, true).await?;
    let UndoArgs { dry_run, delete, as_of, .. } = *args;
    let options =
        SyncOptions { dry_run, delete, stop: job.stop.clone(), concurrency: CONCURRENCY, ..Default::default() };
    let time = Time { secs: as_of.as_second(), nanos: as_of.subsec_nanosecond().unsigned_abs() };
    efc_sync::undo(&side, &below, time, &options, &job.tally)
        .await
        .map_err(|e| e.with("path", path).with("time", as_of))
}

pub(crate) async fn run(context: Context, args: UndoArgs) -> Result<()> {
    let path = DataPath::parse_with(&mounts::table()?, &without_links_above(&args.path)?)?;
    let work = async |job: &SyncJob<'_>| undo(job, &path, &args).await;
    let Root::Mount(mountpoint) = &path.root else { return run_once(&context, args.dry_run, args.verbose, work).await };
    let mount: RunningMount = control::query(mountpoint, &Request::Status).await?;
    // A deletion that still waits in the mount would follow the undo.
    control::query::<IgnoredAny>(mountpoint, &Request::Sync).await?;
    let relative = path.relative();
    let above = Path::new(&relative).ancestors().skip(1).find(|dir| mountpoint.join(dir).is_dir());
    let outcome = run_once(&context.in_cluster(mount.masters), args.dry_run, args.verbose, work).await;
    if !args.dry_run {
        let path = above.map(|dir| dir.display().to_string()).unwrap_or_default();
        control::query::<IgnoredAny>(mountpoint, &Request::Refresh { path, advances: false }).await?;
    }
    outcome
}
