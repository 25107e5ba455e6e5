//! Exports the dashboard's counters in the Prometheus text format.
//!
//! The process-wide metrics recorder never removes a series, so it would grow as pods come and go.
//! This module therefore writes the per-workload series itself, and drops a workload once it has
//! been idle for an hour.

use super::Telemetry;
use super::frames::{HOUR_US, MINUTE_US};
use super::history::Series;
use efc_common::metrics::TABLE;
use efc_common::usage::{LABELS, ReadTier, Usage, WaitKind, Workload};
use efc_common::{Result, units};
use efc_proto::telemetry::Reporter;
use efc_proto::usage::{RowFilter, UsageSums};
use std::collections::BTreeMap;
use std::fmt::Write;

/// Appends one metric with its help text. Each sample is a label string and a value. Zero values
/// are omitted.
fn write_metric(text: &mut String, name: &str, samples: impl IntoIterator<Item = (String, f64)>) {
    // Writing to a String cannot fail.
    for metric in TABLE.iter().filter(|m| m.name == name) {
        let kind = format!("{:?}", metric.series).to_lowercase();
        let _ = writeln!(text, "# HELP {name} {}\n# TYPE {name} {kind}", metric.help);
    }
    for (labels, value) in samples.into_iter().filter(|(_, value)| *value > 0.0) {
        let _ = writeln!(text, "{name}{{{labels}}} {value}");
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
    pub(crate) fn export(&self, text: &mut String) -> Result<()> {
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
        let mut alerts = BTreeMap::new();
        for alert in &self.alerts()? {
            *alerts.entry(label("cause", &alert.cause)).or_default() += 1.0;
        }
        write_metric(text, "efc_master_alerts", alerts);
        Ok(())
    }

    pub(super) fn forget_idle_workloads(&self, now: u64) -> Result<()> {
        let (active, _) = self.history.sums(Series::Workloads, &(now - HOUR_US..now), RowFilter::ALL)?;
        let mut exported = self.exported.lock();
        *exported = exported.rows().filter(|(workload, _)| active.contains(*workload)).collect();
        Ok(())
    }
}
