//! Exports the dashboard's counters in the Prometheus text format.
//!
//! The process-wide metrics recorder never removes a series, so it would grow as pods come and go.
//! This module therefore writes the per-workload series itself, and drops a workload once it has
//! been idle for an hour.

use super::Telemetry;
use super::frames::{HOUR_US, MINUTE_US};
use super::history::Series;
use efc_common::amount::Amount;
use efc_common::metrics::TABLE;
use efc_common::usage::{LABELS, ReadTier, Usage, WaitKind, Workload};
use efc_common::{Result, units};
use efc_proto::telemetry::{JobProgress, Reporter};
use efc_proto::usage::{RowFilter, UsageSums};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;

/// Prometheus must not make the masters list every dataset for each scrape.
const SURVEY_EVERY_US: u64 = 5 * MINUTE_US;

/// Appends one metric with its help text. Each sample is a label string and a value.
fn write_samples(text: &mut String, name: &str, samples: impl IntoIterator<Item = (String, f64)>) {
    // Writing to a String cannot fail.
    for metric in TABLE.iter().filter(|m| m.name == name) {
        let kind = format!("{:?}", metric.series).to_lowercase();
        let _ = writeln!(text, "# HELP {name} {}\n# TYPE {name} {kind}", metric.help);
    }
    for (labels, value) in samples {
        let _ = writeln!(text, "{name}{{{labels}}} {value}");
    }
}

/// Like [`write_samples`], but omits zeros.
fn write_metric(text: &mut String, name: &str, samples: impl IntoIterator<Item = (String, f64)>) {
    write_samples(text, name, samples.into_iter().filter(|(_, value)| *value > 0.0));
}

fn cached_ratio(progress: &JobProgress) -> f64 {
    if progress.bytes_total == 0 {
        f64::from(progress.failed == 0)
    } else {
        progress.bytes as f64 / progress.bytes_total as f64
    }
}

fn label(name: &str, value: &str) -> String {
    format!("{name}=\"{}\"", value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n"))
}

fn labelled(sums: &UsageSums) -> Vec<(String, Usage)> {
    let labels =
        |w: Workload<&str>| Vec::from_iter(LABELS.iter().zip(w.labels()).map(|(name, value)| label(name, value)));
    sums.rows().map(|(workload, usage)| (labels(workload).join(","), usage)).collect()
}

impl Telemetry {
    /// Appends the dashboard's metrics to `text`. Only the leader exports workloads and alerts,
    /// except for the alert that there is none. Blocks on disk I/O.
    pub(crate) fn export(self: &Arc<Self>, text: &mut String) -> Result<()> {
        write_metric(text, "efc_master_history_bytes", [(String::new(), self.history.bytes() as f64)]);
        let view = self.node.view();
        if !view.leads {
            let no_leader = view.leader.is_none().then(|| (label("cause", "no-leader"), 1.0));
            write_metric(text, "efc_master_alerts", no_leader);
            return Ok(());
        }
        let rows = labelled(&self.exported.lock());
        let now = units::now_us();
        let by_tier = |value: fn(&Usage, ReadTier) -> f64| {
            rows.iter().flat_map(move |(labels, usage)| {
                ReadTier::ALL.map(|t| (format!("{labels},tier=\"{}\"", t.name()), value(usage, t)))
            })
        };
        write_metric(text, "efc_workload_bytes_total", by_tier(|u, t| u[t].bytes as f64));
        write_metric(text, "efc_workload_requests_total", by_tier(|u, t| u[t].requests as f64));
        let waits = rows.iter().flat_map(|(labels, usage)| {
            WaitKind::ALL.map(|kind| (format!("{labels},kind=\"{}\"", kind.name()), usage.waited[kind] as f64 / 1e6))
        });
        write_metric(text, "efc_workload_wait_seconds_total", waits);
        write_metric(
            text,
            "efc_workload_written_bytes_total",
            rows.iter().map(|(l, u)| (l.clone(), u.written_bytes as f64)),
        );
        write_metric(text, "efc_workload_errors_total", rows.iter().map(|(l, u)| (l.clone(), u.errors as f64)));
        write_metric(text, "efc_workload_failovers_total", rows.iter().map(|(l, u)| (l.clone(), u.failovers as f64)));
        let lately = labelled(&self.history.sums(Series::Workloads, &(now - MINUTE_US..now), RowFilter::ALL)?.0);
        write_metric(
            text,
            "efc_workload_stall_seconds_max",
            lately.into_iter().map(|(l, u)| (l, u.stall_us as f64 / 1e6)),
        );
        let total = self.exported.lock().total();
        write_metric(text, "efc_downloaded_bytes_total", [(String::new(), total.downloaded_bytes as f64)]);
        write_metric(text, "efc_downloads_total", [(String::new(), total.downloads as f64)]);
        write_metric(text, "efc_cross_zone_bytes_total", [(String::new(), total.cross_zone_bytes as f64)]);
        // Two owners may report the same labels, and Prometheus refuses a repeated series.
        let backlogs = BTreeMap::from_iter(self.mounts().iter().map(|mount| {
            let Reporter { node, mountpoint, pod, .. } = &mount.reporter;
            ([label("node", node), label("mountpoint", mountpoint), label("pod", pod)].join(","), mount.backlog())
        }));
        write_metric(text, "efc_mount_pending_bytes", backlogs.iter().map(|(l, b)| (l.clone(), b.bytes as f64)));
        write_metric(
            text,
            "efc_mount_pending_seconds_max",
            backlogs.iter().map(|(l, b)| (l.clone(), b.age_us as f64 / 1e6)),
        );
        self.export_data(text);
        let mut alerts = BTreeMap::new();
        for alert in &self.alerts()? {
            *alerts.entry(label("cause", &alert.cause)).or_default() += 1.0;
        }
        write_metric(text, "efc_master_alerts", alerts);
        Ok(())
    }

    /// Appends how much of each dataset and pin is cached, and how full each volume is.
    fn export_data(self: &Arc<Self>, text: &mut String) {
        let datasets = self.node.read(|s| Vec::from_iter(s.datasets().keys().cloned()));
        self.start_surveys(&datasets, SURVEY_EVERY_US, units::now_us());
        let measured = |name: &String| self.measurement(name)?.progress.filter(|p| p.files > 0 || p.failed == 0);
        let shares = datasets.iter().filter_map(|name| Some((label("dataset", name), cached_ratio(&measured(name)?))));
        write_samples(text, "efc_dataset_cached_ratio", shares);
        // A pin's path could be the name of a file, which not every reader of metrics may see.
        let pins = self.pin_records().into_iter().filter_map(|pin| {
            let labels = [label("dataset", &pin.target.dataset), label("pin", &pin.tag.to_string())];
            Some((labels.join(","), cached_ratio(&self.describe_pin(&pin).progress?)))
        });
        write_samples(text, "efc_pin_cached_ratio", pins);
        let running = self.node.read(|s| Vec::from_iter(s.workers().filter(|w| !w.gone).map(|w| w.id.0.clone())));
        let pinned = running.iter().filter_map(|id| {
            let bytes = self.latest.lock().workers.get(id)?.tiers.iter().map(|tier| tier.pinned as f64).sum();
            Some((label("worker", id), bytes))
        });
        write_samples(text, "efc_pinned_bytes", pinned);
        let volumes =
            self.node.read(|s| Vec::from_iter(s.volumes().map(|v| (label("volume", &v.name), v.used, v.limit))));
        let each = |value: fn(Amount, Amount) -> i64| {
            volumes.iter().map(move |(l, used, quota)| (l.clone(), value(*used, *quota) as f64))
        };
        write_samples(text, "efc_volume_used_bytes", each(|used, _| used.bytes));
        write_samples(text, "efc_volume_used_files", each(|used, _| used.files));
        write_metric(text, "efc_volume_quota_bytes", each(|_, quota| quota.bytes));
        write_metric(text, "efc_volume_quota_files", each(|_, quota| quota.files));
    }

    pub(super) fn forget_idle_workloads(&self, now: u64) -> Result<()> {
        let (active, _) = self.history.sums(Series::Workloads, &(now - HOUR_US..now), RowFilter::ALL)?;
        let mut exported = self.exported.lock();
        *exported = exported.rows().filter(|(workload, _)| active.contains(*workload)).collect();
        Ok(())
    }
}
