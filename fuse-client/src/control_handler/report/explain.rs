//! Builds the replies to `efc why`, which explains slow calls, and `efc bundle`, which collects
//! diagnostics. Both work even if the masters are down.

use crate::control_handler::ControlHandler;
use crate::source::Source;
use crate::telemetry::calls::{diagnose_calls, diagnose_quick_calls};
use crate::telemetry::causes::{diagnose_limits, diagnose_origin, replace_symptoms, suggests_broken_origin};
use crate::telemetry::diagnose::{FormerRing, describe, diagnose};
use crate::telemetry::threads::{name_pods, openers};
use efc_catalog::warm::WarmTarget;
use efc_client::peers::{FileRef, Peers};
use efc_common::id::WorkerId;
use efc_common::node::FileKind;
use efc_common::source::SourceKind;
use efc_common::units::now_us;
use efc_common::{Error, Kind, Result, log};
use efc_proto::data::{Managed, manage::Action};
use efc_proto::telemetry::{CallSample, Diagnosis, Explanation, Placement, ReadSample, Stages};
use efc_vfs::Vfs;
use efc_vfs::read::activity::RememberedRead;
use efc_vfs::waits::TimedCall;
use futures::future::join_all;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// These commands are used when something hangs, so every step has a short timeout.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
const SAMPLES_SHOWN: usize = 10;

impl ControlHandler {
    fn former_ring(&self, source: &Source) -> FormerRing {
        let (departed, received_at) = &*self.telemetry.departed.lock();
        FormerRing::new(&source.cluster.ring.current(), &source.cluster.peers.zone().name, departed, *received_at)
    }

    /// Returns why a source is slow. Reads that have ended get no diagnosis.
    ///
    /// A limit or a broken origin makes every kind of call slow, so it replaces what those show.
    /// The origin is tested if calls are in trouble, or if somebody `is_asking`.
    pub(super) async fn diagnoses(&self, source: &Source, is_asking: bool) -> Vec<Diagnosis> {
        let activity = &source.vfs.source().activity;
        let dataset = source.dataset();
        let mut symptoms = diagnose_calls(dataset, &activity.waits.slow_calls(), &Vfs::backlog([&source.vfs]));
        if activity.is_reading() {
            let fetches = activity.fetches();
            let obstacle = source.vfs.prefetch_obstacle();
            symptoms.extend(diagnose(dataset, &fetches, obstacle, activity.stalled_for(), &self.former_ring(source)));
        }
        if is_asking && symptoms.is_empty() {
            symptoms.extend(diagnose_quick_calls(dataset, &activity.waits.quick_calls()));
        }
        let mut causes =
            diagnose_limits(dataset, source.vfs.source().limit_in_the_way(), &source.vfs.volume_limits_in_the_way());
        // The cache serves a snapshot or a repository without its origin.
        let needs_origin = source.snapshot.is_none() && source.kind != SourceKind::Hub;
        if is_asking && needs_origin || symptoms.iter().any(suggests_broken_origin) {
            causes.extend(source.probe_origin(STEP_TIMEOUT).await.map(|e| diagnose_origin(dataset, source.kind, &e)));
        }
        replace_symptoms(causes, symptoms)
    }

    /// Explains a source, or all of them, to a user who may see only `file`.
    pub(crate) async fn explain_to_user(&self, vfs: Option<&Vfs>, file: Option<FileRef>) -> Explanation {
        let mut why = Explanation { node: self.telemetry.reporter.node.clone(), ..Default::default() };
        let mut sources = self.sources.all();
        sources.retain(|(_, source)| vfs.is_none_or(|vfs| Arc::ptr_eq(vfs.source(), source.vfs.source())));
        why.diagnoses = join_all(sources.iter().map(|(_, source)| self.diagnoses(source, true))).await.concat();
        if let Some((vfs, file)) = vfs.zip(file) {
            why.size = Some(file.size);
            why.placements = timeout(STEP_TIMEOUT, placements(vfs.source().peers(), &file)).await.unwrap_or_default();
        }
        why
    }

    /// Explains the calls on a file or a directory. `path` is relative to the root of the mount.
    pub(crate) async fn explain(&self, path: &str) -> Explanation {
        // Send a usage report, because the masters' reply lists the workers that have left.
        self.telemetry.flush(false).await;
        let reporter = self.telemetry.reporter.clone();
        let path = format!("/{}", path.trim_matches('/'));
        let mut why = Explanation {
            node: reporter.node,
            mountpoint: reporter.mountpoint,
            path: path.clone(),
            ..Default::default()
        };
        let pause_us = self.supervisor.as_ref().and_then(|held| held.takeovers().1).map_or(0, |e| e.pause_ms * 1000);
        let sources = self.sources_at(&path);
        why.backlog = Some(Vfs::backlog(sources.iter().map(|(_, source, _)| &source.vfs)));
        let trees = self.trees_at(&path);
        let locate = async {
            let ([tree], [(_, source, _)]) = (&trees[..], &sources[..]) else { return };
            let late = |_| Err(Error::new(Kind::Timeout, "the origin or a worker does not answer"));
            if let Err(e) = timeout(STEP_TIMEOUT, locate(tree, source, &mut why)).await.unwrap_or_else(late) {
                why.lookup_error = e.to_string();
            }
        };
        let (found, ()) =
            tokio::join!(join_all(sources.iter().map(|(_, source, _)| self.diagnoses(source, true))), locate);
        why.diagnoses = found.concat();
        for (at, source, _) in &sources {
            let calls = source.vfs.source().activity.waits.slow_calls();
            let calls = calls.iter().map(|timed| call_sample(timed, at, &source.vfs));
            // A lookup in a directory above the path delays it too.
            let is_related = |at: &String| Path::new(at).starts_with(&path) || Path::new(&path).starts_with(at);
            why.calls.extend(calls.filter(|call| is_related(&call.path)));
            let ring = self.former_ring(source);
            for (shown, reads) in
                [&mut why.slowest, &mut why.misses].into_iter().zip(source.vfs.source().activity.samples())
            {
                let samples = reads.into_iter().map(|read| sample(read, at, &ring, pause_us));
                shown.extend(samples.filter(|sample| Path::new(&sample.path).starts_with(&path)));
            }
        }
        why.calls.sort_by_key(|call| Reverse((call.is_waiting, !call.error.is_empty(), call.total_us)));
        why.calls.truncate(SAMPLES_SHOWN);
        why.slowest.sort_by_key(|sample| Reverse(sample.total_us));
        why.slowest.truncate(SAMPLES_SHOWN);
        why.misses.sort_by_key(|sample| Reverse(sample.at_us));
        why.misses.truncate(SAMPLES_SHOWN);
        let mountpoint = self.mountpoint.clone();
        let device = self.telemetry.device;
        let mut calls = why.calls.clone();
        let search = tokio::task::spawn_blocking(move || {
            name_pods(&mountpoint, &mut calls);
            (calls, openers(&mountpoint, device, Path::new(&path)))
        });
        if let Ok(Ok(found)) = timeout(STEP_TIMEOUT, search).await {
            (why.calls, why.openers) = found;
        }
        why
    }

    /// Collects the diagnostics for a bug report. They include file names, but no keys or file
    /// contents.
    pub(crate) async fn bundle(&self) -> Value {
        let (stats, why) = tokio::join!(self.stats(), self.explain(""));
        json!({
            "version": env!("CARGO_PKG_VERSION"),
            "kernel": rustix::system::uname().release().to_string_lossy(),
            "options": self.telemetry.options(),
            "stats": stats,
            "why": why,
            "history": self.supervisor.as_ref().map(|held| held.events()),
            "metrics": self.metrics().lines().filter(|line| line.starts_with("efc_")).collect::<Vec<_>>(),
            "log": log::tail().lines().collect::<Vec<_>>(),
        })
    }
}

/// Asks each worker how much of a file it has, and the source how it is read.
async fn locate(tree: &WarmTarget, source: &Source, why: &mut Explanation) -> Result<()> {
    let node = tree.resolve().await?;
    if node.attr.kind != FileKind::File {
        return Ok(());
    }
    why.size = Some(node.attr.size);
    let file = tree.peers.file(node, &tree.root.locator, tree.path.as_bytes());
    why.read_path = source.vfs.read_path(&tree.path, &file).await;
    why.placements = placements(&tree.peers, &file).await;
    Ok(())
}

async fn placements(peers: &Peers, file: &FileRef) -> Vec<Placement> {
    let placement = |(worker, reply): (WorkerId, Result<Managed>)| {
        let error = reply.as_ref().err().map(ToString::to_string).unwrap_or_default();
        let Managed { bytes, pinned_bytes, .. } = reply.unwrap_or_default();
        (bytes > 0 || !error.is_empty()).then_some(Placement { worker: worker.0, bytes, pinned_bytes, error })
    };
    peers.manage_each(file, Action::Stat).await.into_iter().filter_map(placement).collect()
}

/// Describes a call of the source that appears `at` a path in the mount.
fn call_sample(timed: &TimedCall, at: &str, vfs: &Vfs) -> CallSample {
    CallSample {
        at_us: now_us().saturating_sub(timed.begun.elapsed().as_micros() as u64),
        operation: timed.call.operation.into(),
        path: vfs.path_of(timed.call.node).map(|path| format!("{at}{path}")).unwrap_or_default(),
        total_us: timed.total.as_micros() as u64,
        lease_us: timed.for_leases.as_micros() as u64,
        is_waiting: timed.is_waiting,
        error: timed.error.map(|kind| kind.name().into()).unwrap_or_default(),
        thread: timed.call.thread,
        pod: String::new(),
    }
}

/// Splits the duration of a read into stages.
///
/// A read-ahead fetch starts before the read that waits for it, so the fetch can take longer than
/// the read. Its stages are then scaled down to the duration of the read.
///
/// FUSE requests have no timestamp, so the time in the kernel's queue is usually unknown. The
/// exception is a request that was resent to a new mount process. It counts as having waited for
/// `pause_us`, the time during which no process served the mount.
fn sample(
    RememberedRead { call, fetch, sample }: RememberedRead,
    at: &str,
    ring: &FormerRing,
    pause_us: u64,
) -> ReadSample {
    let times = fetch.as_ref().map(|f| f.stages.times()).unwrap_or_default();
    let scale = (sample.total_us as f64 / times.iter().sum::<u64>().max(1) as f64).min(1.0);
    let times @ [_, _, ring_us, memory_us, disk_us, origin_us, retries_us] = times.map(|us| (us as f64 * scale) as u64);
    let client_us = sample.total_us.saturating_sub(times.iter().sum());
    let kernel_us = if call.resent { pause_us } else { 0 };
    ReadSample {
        path: format!("{at}{}", sample.path),
        total_us: sample.total_us + kernel_us,
        stages: Some(Stages { kernel_us, client_us, ring_us, memory_us, disk_us, origin_us, retries_us }),
        miss: fetch.and_then(|f| ring.reason(&f)).map(describe).unwrap_or_default(),
        ..sample
    }
}
