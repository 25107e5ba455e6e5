//! What `efc sync` and `efc undo` share: the way into a dataset, the progress and the report.

use crate::context::Context;
use crate::data_path::Located;
use crate::output::span;
use crate::progress::{Failure, Progress, interrupted};
use efc_backend::direct::ChangeAdmitter;
use efc_client::cluster::ClusterView;
use efc_client::peers::{Peers, PeersOptions};
use efc_common::cli::warn;
use efc_common::error::Context as _;
use efc_common::printable::printable;
use efc_common::source::{SecretRef, SourceSpec};
use efc_common::task::TaskGroup;
use efc_common::units::show_bytes;
use efc_common::{Error, Kind, Result};
use efc_proto::convert::cache_policy;
use efc_source::RunningSource;
use efc_source::options::escaped;
use efc_sync::{CancellationToken, Observer, Remark, SyncAction, SyncSide, TreeAddress};
use efc_trust::Role;
use parking_lot::Mutex;
use serde::Serialize;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// How many files each process copies at a time, by default.
pub(crate) const CONCURRENCY: usize = 32;
/// How long a worker may take for one file.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(7 * 86_400);
/// How long an interrupted run may take to remove its unfinished copies.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);
const LINKS_NAMED: u64 = 20;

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

pub(crate) struct Tally {
    pub(crate) progress: Progress,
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
    pub(crate) fn address(&self) -> TreeAddress {
        TreeAddress { spec: self.spec.clone(), below: self.below.clone(), is_dataset: self.dataset.is_some() }
    }
}

/// What all parts of one run share.
pub(crate) struct SyncJob<'a> {
    pub(crate) context: &'a Context,
    dry_run: bool,
    /// Those of the destination's dataset, which hold its leases.
    sources: Mutex<Vec<(String, RunningSource)>>,
    pub(crate) cluster: Option<ClusterView>,
    tasks: TaskGroup,
    pub(crate) tally: Tally,
    pub(crate) stop: CancellationToken,
}

impl SyncJob<'_> {
    pub(crate) async fn add_workers(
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
    pub(crate) async fn admitter(&self, to: &Located) -> Result<Option<Arc<dyn ChangeAdmitter>>> {
        if self.dry_run {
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
        self.join(&format!("dataset://{}{}", dataset.name, to.at), &[]).await
    }

    /// Like [`SyncJob::admitter`], for a store that the cluster's mounts may name by its URL.
    pub(crate) async fn admitter_of_url(&self, spec: &SourceSpec) -> Result<Option<Arc<dyn ChangeAdmitter>>> {
        if self.dry_run || self.cluster.is_none() {
            return Ok(None);
        }
        let secret = match &spec.secret {
            SecretRef::Passwd(file) => format!("passwd_file={file}"),
            secret => format!("secret={secret}"),
        };
        let options = spec.options.iter().map(|(name, value)| format!("{name}={value}")).chain([secret]);
        self.join(&spec.url(), &Vec::from_iter(options.map(|option| escaped(&option)))).await
    }

    async fn join(&self, url: &str, options: &[String]) -> Result<Option<Arc<dyn ChangeAdmitter>>> {
        let started = self.context.start_sources(url, options).await.context(format!("cannot open {url}"))?;
        let top = started.iter().find(|(path, _)| path == "/").map(|(_, source)| source.vfs.clone());
        *self.sources.lock() = started;
        Ok(top.map(|vfs| Arc::new(vfs) as _))
    }
}

/// Runs `work`, shows its progress, and prints what it has changed.
pub(crate) async fn run_once(
    context: &Context,
    dry_run: bool,
    verbose: bool,
    work: impl AsyncFnOnce(&SyncJob<'_>) -> Result<()>,
) -> Result<()> {
    let is_verbose = verbose || dry_run;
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
        dry_run,
        sources: Mutex::default(),
        cluster,
        tasks: TaskGroup::new(),
        tally,
        stop: CancellationToken::default(),
    };
    let mut work = Box::pin(work(&job));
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
        dry_run,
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
        let start = if dry_run { "dry run: " } else { "" };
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
