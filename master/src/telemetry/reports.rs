//! Receives the telemetry reports of mounts and workers (the *reporters*), and keeps the latest
//! status of each.
//!
//! The reported counters accumulate in the open *frame*, which is stored in the history every ten
//! seconds. The statuses are only kept in memory. After a leader change, the next reports restore
//! them within ten seconds.

use super::Telemetry;
use super::frames::{LEVELS, SECOND_US};
use crate::status::worker_info;
use efc_common::events::{self, EventKind};
use efc_common::id::{ContentId, Incarnation, WorkerId, hex};
use efc_common::source::RATES;
use efc_common::units::now_us;
use efc_common::usage::{Usage, Workload};
use efc_common::{Error, Kind, Result};
use efc_proto::control::WorkerInfo;
use efc_proto::data::CacheStats;
use efc_proto::telemetry::{Backlog, DepartedWorker, MountStatus, ReportReply, ReportRequest, Reporter, UsageTable};
use efc_proto::usage::UsageSums;
use efc_trust::{Peer, Role};
use prost::Message;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A mount is shown as silent if it has not reported for this long.
const SILENT_AFTER: Duration = Duration::from_secs(35);
const FORGET_AFTER: Duration = Duration::from_secs(300);
/// How long cache misses may be attributed to a worker that has left.
const DEPARTED_FOR: Duration = Duration::from_secs(3600);
/// The most departed workers that a reply names.
const DEPARTED_MAX: usize = 32;
/// The most mounts and workers that may report.
const MOUNTS_MAX: usize = 32_000;
const STATUS_BYTES_MAX: usize = 32 << 10;
/// The maximum length of each list in a mount's status.
const ITEMS_MAX: usize = 256;
const LABEL_BYTES_MAX: usize = 256;

/// The latest status of a mount.
pub(crate) struct LiveMount {
    pub(crate) id: String,
    pub(crate) reporter: Reporter,
    pub(crate) status: MountStatus,
    pub(crate) is_tenant: bool,
    pub(crate) reported_at: Instant,
}

impl LiveMount {
    pub(crate) fn title(&self) -> String {
        title(&self.reporter)
    }

    /// Returns whether the mount exposes the whole dataset or source, rather than one directory of
    /// it.
    pub(crate) fn has_all_of(&self, dataset: &String) -> bool {
        let named = self.status.source.strip_prefix("dataset://");
        self.status.datasets.contains(dataset) && named.is_none_or(|name| name.trim_end_matches('/') == dataset)
    }

    /// Returns the value of one of the mount's options.
    pub(crate) fn option(&self, name: &str) -> Option<&str> {
        self.status.options.iter().rev().find_map(|option| option.strip_prefix(name)?.strip_prefix('='))
    }

    pub(super) fn is_rate_limited(&self) -> bool {
        RATES.iter().filter_map(|name| self.option(name)).any(|rate| rate != "0")
    }

    pub(crate) fn backlog(&self) -> Backlog {
        self.status.backlog.unwrap_or_default()
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.reported_at.elapsed() > SILENT_AFTER
    }
}

fn title(reporter: &Reporter) -> String {
    match reporter {
        Reporter { worker, .. } if !worker.is_empty() => format!("worker {worker}"),
        Reporter { pod, .. } if !pod.is_empty() => pod.clone(),
        Reporter { node, mountpoint, .. } => format!("{node}:{mountpoint}"),
    }
}

/// What the latest report of a mount or a worker says about its process.
pub(crate) struct Process {
    /// The id of that report, so that it is counted only once if it is resent.
    report: u64,
    reported_at: Instant,
    pub(super) title: String,
    version: String,
    /// When its certificate expires, in Unix seconds. 0 if that is no concern of the operator.
    pub(super) certificate_end: u64,
}

#[derive(Default)]
pub(crate) struct LatestReports {
    pub(crate) mounts: BTreeMap<String, Arc<LiveMount>>,
    pub(crate) workers: HashMap<String, CacheStats>,
    /// The capacity of each worker that has left the ring, and when it left.
    pub(crate) departed: BTreeMap<String, (u64, Instant)>,
    /// When each worker said that it stops on purpose, unless it has reported since.
    pub(super) stopped: HashMap<String, Instant>,
    /// By the id of the reporter.
    pub(super) processes: HashMap<String, Process>,
    /// The counters for the next frame.
    pub(super) open_frame: UsageSums,
}

impl LatestReports {
    /// Returns the software version of a worker that has reported lately.
    pub(crate) fn version_of(&self, worker: &str) -> Option<String> {
        Some(self.processes.get(&worker_address(worker))?.version.clone())
    }

    pub(super) fn forget_old(&mut self) {
        self.mounts.retain(|_, mount| mount.reported_at.elapsed() < FORGET_AFTER);
        self.processes.retain(|_, process| process.reported_at.elapsed() < FORGET_AFTER);
        self.stopped.retain(|_, at| at.elapsed() < 2 * DEPARTED_FOR);
        self.workers.retain(|worker, _| self.processes.contains_key(&worker_address(worker)));
        self.departed.retain(|_, (_, left)| left.elapsed() < DEPARTED_FOR);
    }
}

/// Returns the reporter id of a worker. The dashboard sends its commands to this id.
pub(super) fn worker_address(worker: &str) -> String {
    format!("worker/{worker}")
}

/// Returns the id of a reporter. That of a mount includes its `owner`, so nobody can impersonate it
/// or receive the dashboard's commands for it.
pub(super) fn address(peer: &Peer, owner: &str, reporter: &Reporter) -> Result<String> {
    let Reporter { node, mountpoint, pod, worker } = reporter;
    if worker.is_empty() && peer.is_one_of(&[Role::Client, Role::Tenant]) {
        return Ok(hex(&ContentId::of(&[node, mountpoint, pod, owner].map(str::as_bytes)).0));
    }
    let refused = || Error::new(Kind::PermissionDenied, "a worker cannot report as a mount, nor a mount as a worker");
    (!worker.is_empty() && peer.is_one_of(&[Role::Worker])).then(|| worker_address(worker)).ok_or_else(refused)
}

fn check_size(report: &ReportRequest, usage: &UsageTable) -> Result<()> {
    let mut lists =
        report.mount.iter().flat_map(|m| [m.options.len(), m.datasets.len(), m.diagnoses.len(), m.avoided.len()]);
    let fits = lists.all(|len| len <= ITEMS_MAX) && usage.rows().nth(UsageSums::ROWS_MAX).is_none();
    (fits && report.encoded_len() <= STATUS_BYTES_MAX)
        .then_some(())
        .ok_or_else(|| Error::new(Kind::Invalid, "the report is too long"))
}

/// Returns the delay until a reporter's next report, which is due shortly before a frame closes.
/// Each frame then gets one report from every reporter, and little is lost if the leader crashes.
/// Many `reporters` use more of the frame, because a burst would delay Raft's heartbeats.
fn until_next_report(reporters: usize) -> Duration {
    let now = now_us();
    let tick = LEVELS[0];
    let window = (reporters as u64 * 4000).clamp(2 * SECOND_US, 17 * SECOND_US / 2);
    let due = tick.start_of(now + window + 3 * SECOND_US / 2) + 9 * SECOND_US - rand::random_range(0..window);
    Duration::from_micros(due - now)
}

impl Telemetry {
    /// Validates and records a report.
    ///
    /// # Errors
    /// [`Kind::PermissionDenied`] if the caller may not report as this reporter or for these
    /// datasets. [`Kind::Exhausted`] or [`Kind::Invalid`] if the report would use too much memory.
    pub(crate) fn take_report(&self, peer: &Peer, owner: &str, mut report: ReportRequest) -> Result<ReportReply> {
        let usage = report.usage.take().unwrap_or_default();
        let events = std::mem::take(&mut report.events);
        check_size(&report, &usage)?;
        let reporter = report.reporter.unwrap_or_default();
        let status = report.mount.unwrap_or_default();
        let id = address(peer, owner, &reporter)?;
        let named = status.datasets.iter().chain(status.diagnoses.iter().map(|d| &d.dataset)).map(String::as_str);
        for dataset in named.chain(usage.rows().map(|(w, _)| w.dataset)) {
            peer.check_dataset(dataset, false)?;
        }

        let mut latest = self.latest.lock();
        // Reserve half of the slots for reporters that are not tenants.
        let max = if peer.is_tenant() { MOUNTS_MAX / 2 } else { MOUNTS_MAX };
        if latest.processes.len() >= max && !latest.processes.contains_key(&id) {
            return Err(Error::new(Kind::Exhausted, "too many mounts are reporting").with("max", max));
        }
        let reported_at = Instant::now();
        let label = |text: &str| text[..text.floor_char_boundary(LABEL_BYTES_MAX)].to_string();
        let process = Process {
            report: report.id,
            reported_at,
            title: label(&title(&reporter)),
            version: label(&report.version),
            // A tenant's word must not become an alert.
            certificate_end: if peer.is_tenant() || report.last { 0 } else { report.certificate_end },
        };
        if latest.processes.insert(id.clone(), process).is_none_or(|before| before.report != report.id) {
            for (workload, counted) in usage.rows() {
                latest
                    .open_frame
                    .add(workload.map(|label| &label[..label.floor_char_boundary(LABEL_BYTES_MAX)]), counted);
            }
            let mut traffic = Usage::default();
            traffic.downloaded_bytes = report.downloaded_bytes;
            traffic.downloads = report.downloads;
            traffic.cross_zone_bytes = report.cross_zone_bytes;
            let requests = report.store_requests.unwrap_or_default();
            traffic.store_heads = requests.heads;
            traffic.store_lists = requests.lists;
            traffic.store_writes = requests.writes;
            if traffic != Usage::default() {
                latest.open_frame.add(Workload::default(), traffic);
            }
            let link = if reporter.worker.is_empty() { format!("/mounts?id={id}") } else { "/nodes".into() };
            for event in events.iter().take(events::QUEUE_MAX) {
                // Ignore `Change` events, which record operator actions. Only a master can verify
                // who the operator was.
                if let Some(kind) =
                    EventKind::ALL.into_iter().find(|k| k.name() == event.kind && *k != EventKind::Change)
                {
                    self.event(kind, &format!("{}: {}", title(&reporter), event.text), &link);
                }
            }
        }
        if !reporter.worker.is_empty() {
            if report.last {
                latest.stopped.insert(reporter.worker.clone(), reported_at);
            } else {
                latest.stopped.remove(&reporter.worker);
            }
            latest.workers.insert(reporter.worker, report.worker.unwrap_or_default());
        } else if report.last {
            latest.mounts.remove(&id);
        } else {
            latest.mounts.insert(
                id.clone(),
                Arc::new(LiveMount { id, reporter, status, is_tenant: peer.is_tenant(), reported_at }),
            );
        }
        // A drained worker is out of the ring too, but it is not down.
        let is_gone = |id: &String| self.node.read(|s| s.worker(&WorkerId(id.clone())).is_none_or(|w| w.gone));
        let departed =
            latest.departed.iter().filter(|(id, _)| is_gone(id)).map(|(id, (capacity_bytes, left))| DepartedWorker {
                id: id.clone(),
                capacity_bytes: *capacity_bytes,
                ago_ms: left.elapsed().as_millis() as u64,
                zone: self.node.read(|s| s.worker(&WorkerId(id.clone())).map(|w| w.zone.clone()).unwrap_or_default()),
            });
        Ok(ReportReply {
            next_ms: until_next_report(latest.processes.len()).as_millis() as u64,
            departed: departed.take(DEPARTED_MAX).collect(),
        })
    }

    /// Returns how many mounts avoid each worker. A tenant's word does not count.
    pub(crate) fn avoided_workers(&self) -> HashMap<String, u32> {
        let mut counts = HashMap::new();
        for mount in self.latest.lock().mounts.values().filter(|mount| !mount.is_tenant && !mount.is_silent()) {
            for id in &mount.status.avoided {
                *counts.entry(id.clone()).or_default() += 1;
            }
        }
        counts
    }

    /// Returns all workers, with what the leader knows about them.
    pub(crate) fn workers(&self) -> Vec<WorkerInfo> {
        let mut workers = self.node.read(|s| {
            let is_needed = |id| s.orphans_of(id).next().is_some();
            Vec::from_iter(s.workers().map(|w| WorkerInfo { is_needed: is_needed(&w.id), ..worker_info(w) }))
        });
        let avoided = self.avoided_workers();
        for w in &mut workers {
            w.avoided_by = avoided.get(&w.id).copied().unwrap_or(0);
            let id = WorkerId(w.id.clone());
            if let Some((silent, load)) = self.heartbeats.of_worker(&id, Incarnation(w.incarnation)) {
                w.silent_ms = silent.as_millis() as u64;
                w.load = load;
            }
        }
        workers
    }

    /// Returns all mounts that have reported recently.
    pub(crate) fn mounts(&self) -> Vec<Arc<LiveMount>> {
        self.latest.lock().mounts.values().cloned().collect()
    }
}
