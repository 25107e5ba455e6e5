//! What the leader knows from the latest reports. It is only in memory, because every mount and
//! worker reports to a new leader within ten seconds.

use super::Telemetry;
use super::frames::{LEVELS, SECOND_US};
use efc_common::events::{self, EventKind};
use efc_common::id::{ContentId, WorkerId, hex};
use efc_common::units::now_us;
use efc_common::{Error, Kind, Result};
use efc_proto::data::CacheStats;
use efc_proto::telemetry::{DepartedWorker, MountStatus, ReportReply, ReportRequest, Reporter, UsageTable};
use efc_proto::usage::UsageSums;
use efc_trust::{Peer, Role};
use prost::Message;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A mount that has not reported for this long is shown as silent, and later forgotten.
const SILENT_AFTER: Duration = Duration::from_secs(35);
const FORGET_AFTER: Duration = Duration::from_secs(300);
/// After this time, misses are no longer blamed on a worker that left.
const DEPARTED_FOR: Duration = Duration::from_secs(3600);
const MOUNTS_MAX: usize = 10_000;
const STATUS_BYTES_MAX: usize = 32 << 10;
/// The longest list in a status.
const ITEMS_MAX: usize = 256;
const LABEL_BYTES_MAX: usize = 256;

/// A mount as it last reported.
pub(crate) struct LiveMount {
    pub(crate) id: String,
    pub(crate) reporter: Reporter,
    pub(crate) status: MountStatus,
    pub(crate) is_tenant: bool,
    pub(crate) heard: Instant,
}

impl LiveMount {
    pub(crate) fn title(&self) -> String {
        title(&self.reporter)
    }

    /// Whether it shows this dataset or source, and not only a directory of it.
    pub(crate) fn has_all_of(&self, dataset: &String) -> bool {
        let named = self.status.source.strip_prefix("dataset://");
        self.status.datasets.contains(dataset) && named.is_none_or(|name| name.trim_end_matches('/') == dataset)
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.heard.elapsed() > SILENT_AFTER
    }
}

fn title(reporter: &Reporter) -> String {
    match reporter {
        Reporter { worker, .. } if !worker.is_empty() => format!("worker {worker}"),
        Reporter { pod, .. } if !pod.is_empty() => pod.clone(),
        Reporter { node, mountpoint, .. } => format!("{node}:{mountpoint}"),
    }
}

#[derive(Default)]
pub(crate) struct LatestReports {
    pub(crate) mounts: BTreeMap<String, Arc<LiveMount>>,
    pub(crate) workers: HashMap<String, CacheStats>,
    /// The capacity of each worker that has left the ring, and when it left.
    pub(crate) departed: BTreeMap<String, (u64, Instant)>,
    /// The id of each reporter's latest report.
    counted: HashMap<String, (u64, Instant)>,
    /// The counters for the next frame.
    pub(super) open_frame: UsageSums,
}

impl LatestReports {
    pub(super) fn forget_old(&mut self) {
        self.mounts.retain(|_, mount| mount.heard.elapsed() < FORGET_AFTER);
        self.counted.retain(|_, (_, heard)| heard.elapsed() < FORGET_AFTER);
        self.workers.retain(|worker, _| self.counted.contains_key(&worker_address(worker)));
        self.departed.retain(|_, (_, left)| left.elapsed() < DEPARTED_FOR);
    }
}

/// Where the orders for a worker go.
pub(super) fn worker_address(worker: &str) -> String {
    format!("worker/{worker}")
}

/// The id of a reporter. A tenant's certificate is part of it, so that a tenant cannot speak for
/// the mounts of others or take their orders.
pub(super) fn address(peer: &Peer, reporter: &Reporter) -> Result<String> {
    let Reporter { node, mountpoint, pod, worker } = reporter;
    if worker.is_empty() && peer.is_one_of(&[Role::Client, Role::Tenant]) {
        let tenant = if peer.is_tenant() { format!("{} {:?}", peer.name, peer.datasets) } else { String::new() };
        return Ok(hex(&ContentId::of(&[node, mountpoint, pod, &tenant].map(String::as_bytes)).0));
    }
    let refused = || Error::new(Kind::PermissionDenied, "workers and mounts may report only as what they are");
    (!worker.is_empty() && peer.is_one_of(&[Role::Worker])).then(|| worker_address(worker)).ok_or_else(refused)
}

fn check_size(report: &ReportRequest, usage: &UsageTable) -> Result<()> {
    let mut lists = report.mount.iter().flat_map(|m| [m.options.len(), m.datasets.len(), m.diagnoses.len()]);
    let fits = lists.all(|len| len <= ITEMS_MAX) && usage.rows().nth(UsageSums::ROWS_MAX).is_none();
    (fits && report.encoded_len() <= STATUS_BYTES_MAX)
        .then_some(())
        .ok_or_else(|| Error::new(Kind::Invalid, "the report is too long"))
}

/// Reports are asked for shortly before a frame closes. So each frame gets one from every reporter,
/// and a leader that dies takes few counts with it.
fn until_next_report() -> Duration {
    let (now, tick) = (now_us(), LEVELS[0]);
    let due = tick.start_of(now + 7 * SECOND_US / 2) + 7 * SECOND_US + rand::random_range(0..2 * SECOND_US);
    Duration::from_micros(due - now)
}

impl Telemetry {
    /// Takes a report in.
    ///
    /// # Errors
    /// [`Kind::PermissionDenied`] if it speaks for somebody else, and [`Kind::Exhausted`] or
    /// [`Kind::Invalid`] if it would take too much memory.
    pub(crate) fn take_report(&self, peer: &Peer, mut report: ReportRequest) -> Result<ReportReply> {
        let (usage, events) = (report.usage.take().unwrap_or_default(), std::mem::take(&mut report.events));
        check_size(&report, &usage)?;
        let (reporter, status) = (report.reporter.unwrap_or_default(), report.mount.unwrap_or_default());
        let id = address(peer, &reporter)?;
        let named = status.datasets.iter().chain(status.diagnoses.iter().map(|d| &d.dataset)).map(String::as_str);
        named.chain(usage.rows().map(|(w, _)| w.dataset)).try_for_each(|dataset| peer.check_dataset(dataset, false))?;

        let mut latest = self.latest.lock();
        // Tenants must leave room for everybody else.
        let max = if peer.is_tenant() { MOUNTS_MAX / 2 } else { MOUNTS_MAX };
        if latest.counted.len() >= max && !latest.counted.contains_key(&id) {
            return Err(Error::new(Kind::Exhausted, "too many mounts report").with("max", max));
        }
        let heard = Instant::now();
        if latest.counted.insert(id.clone(), (report.id, heard)).is_none_or(|(before, _)| before != report.id) {
            for (workload, counted) in usage.rows() {
                latest
                    .open_frame
                    .add(workload.map(|label| &label[..label.floor_char_boundary(LABEL_BYTES_MAX)]), counted);
            }
            let link = if reporter.worker.is_empty() { format!("/mounts?id={id}") } else { "/nodes".into() };
            for event in events.iter().take(events::QUEUE_MAX) {
                // Only a master can vouch for the author of a change.
                if let Some(kind) =
                    EventKind::ALL.into_iter().find(|k| k.name() == event.kind && *k != EventKind::Change)
                {
                    self.event(kind, &format!("{}: {}", title(&reporter), event.text), &link);
                }
            }
        }
        if !reporter.worker.is_empty() {
            latest.workers.insert(reporter.worker, report.worker.unwrap_or_default());
        } else if report.last {
            latest.mounts.remove(&id);
        } else {
            latest
                .mounts
                .insert(id.clone(), Arc::new(LiveMount { id, reporter, status, is_tenant: peer.is_tenant(), heard }));
        }
        // A drained worker is out of the ring too, but it is not down.
        let is_gone = |id: &String| self.node.read(|s| s.worker(&WorkerId(id.clone())).is_none_or(|w| w.gone));
        let departed =
            latest.departed.iter().filter(|(id, _)| is_gone(id)).map(|(id, (capacity_bytes, left))| DepartedWorker {
                id: id.clone(),
                capacity_bytes: *capacity_bytes,
                ago_ms: left.elapsed().as_millis() as u64,
            });
        Ok(ReportReply { next_ms: until_next_report().as_millis() as u64, departed: departed.collect() })
    }

    /// All mounts that have reported lately.
    pub(crate) fn mounts(&self) -> Vec<Arc<LiveMount>> {
        self.latest.lock().mounts.values().cloned().collect()
    }
}
