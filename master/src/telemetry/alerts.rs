//! Computes the cluster's current alerts for `efc status`, the dashboard and the metrics.
//!
//! Mounts diagnose their own slow calls. This module combines their diagnoses with problems that
//! only the masters can see.

use super::Telemetry;
use super::frames::MINUTE_US;
use super::history::Series;
use super::reports::LiveMount;
use crate::state::WorkerRecord;
use crate::status::status_reply;
use efc_client::master::NO_LEADER_CURE;
use efc_common::Result;
use efc_common::units::{now_us, show_bytes};
use efc_proto::control::StatusReply;
use efc_proto::telemetry::Diagnosis;
use efc_proto::usage::RowFilter;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How many further holders the alert about certificates names.
const HOLDERS_NAMED: usize = 20;
/// A volume counts as full from this percentage of its quota.
const FULL_PERCENT: i64 = 95;

/// How urgent an alert is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// A part of the cluster has failed.
    Critical,
    /// Workloads are slowed down until an operator acts.
    Warning,
    /// The problem will resolve itself, or an operator wants it so.
    Notice,
}

impl Severity {
    /// Returns the severity of a mount's diagnosis.
    pub(crate) fn of(diagnosis: &Diagnosis) -> Severity {
        match diagnosis.cause.as_str() {
            "cold" | "evicted" | "locked" | "rate-limit" => Severity::Notice,
            _ => Severity::Warning,
        }
    }
}

/// A current problem in the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Alert {
    /// The urgency of the problem.
    pub severity: Severity,
    /// A stable name for scripts.
    pub cause: String,
    /// The affected dataset and mounts. Empty if the problem is not specific to any.
    pub subject: String,
    /// A description of the problem.
    pub text: String,
    /// The suggested fix.
    pub cure: String,
    /// The page with the details.
    pub link: String,
}

impl From<Alert> for efc_proto::control::Alert {
    fn from(Alert { severity, cause, subject, text, cure, .. }: Alert) -> Self {
        Self { cause, subject, text, cure, is_notice: severity == Severity::Notice }
    }
}

fn alert(severity: Severity, cause: &str, text: String, cure: &str, link: &str) -> Alert {
    Alert { severity, cause: cause.into(), subject: String::new(), text, cure: cure.into(), link: link.into() }
}

fn and_others(first: &LiveMount, count: usize) -> String {
    if count == 1 { first.title() } else { format!("{} and {} more", first.title(), count - 1) }
}

/// Returns whether it is safe to advise draining a slow worker that this many `mounts` avoid.
/// `healthy` and `all` are each a number of workers and their capacity.
///
/// One mount's word proves nothing, since its own link may be bad. If many workers are slow, they
/// share a cause that a drain does not remove. Three quarters of the cluster must stay in any case,
/// however often the advice is followed.
fn may_drain(mounts: u32, healthy: (usize, f64), all: (usize, f64)) -> bool {
    mounts >= 2 && 4 * healthy.0 >= 3 * all.0 && 4.0 * healthy.1 >= 3.0 * all.1
}

fn size_of<'a>(workers: impl Iterator<Item = &'a WorkerRecord>) -> (usize, f64) {
    workers.fold((0, 0.0), |(count, bytes), worker| (count + 1, bytes + worker.capacity_bytes as f64))
}

impl Telemetry {
    /// Returns all alerts, most severe first. Blocks on disk I/O.
    pub(crate) fn alerts(&self) -> Result<Vec<Alert>> {
        let mut alerts = [self.master_alerts(), self.worker_alerts(), self.mount_alerts(), self.data_alerts()].concat();
        alerts.extend(self.certificate_alert());
        let now = now_us();
        let errors = self.history.sums(Series::Datasets, &(now - 5 * MINUTE_US..now), RowFilter::ALL)?.0.total().errors;
        if errors > 0 {
            let text = format!("Applications got errors: {errors} in the last 5 minutes.");
            alerts.push(alert(
                Severity::Critical,
                "errors",
                text,
                "`efc top --sort errors` names their mounts. Read the logs of those.",
                "/workloads?period=5m&sort=errors",
            ));
        }
        alerts.sort_by_key(|alert| alert.severity);
        Ok(alerts)
    }

    /// Calls `visit` with the end and the holder of each certificate that this master knows of.
    fn each_certificate(&self, mut visit: impl FnMut(u64, &dyn std::fmt::Display)) {
        let view = self.node.view();
        visit(self.node.trust().certificate_end(), &format_args!("master {}", view.node));
        if !view.leads {
            return;
        }
        for status in self.other_masters.lock().values().flatten().filter(|status| !status.leader) {
            visit(status.certificates_end, &format_args!("master {}", status.node));
        }
        for process in self.latest.lock().processes.values() {
            visit(process.certificate_end, &process.title);
        }
    }

    /// Returns when the first certificate expires, in Unix seconds, or 0 if there is none.
    pub(crate) fn first_certificate_end(&self) -> u64 {
        let mut first = 0;
        self.each_certificate(|end, _| {
            if end != 0 && (first == 0 || end < first) {
                first = end;
            }
        });
        first
    }

    fn certificate_alert(&self) -> Option<Alert> {
        let mut ending = Vec::new();
        self.each_certificate(|end, holder| {
            if let Some(when) = efc_trust::ends_soon(end) {
                ending.push((end, holder.to_string(), when));
            }
        });
        ending.sort();
        let (_, first, when) = ending.first()?;
        let mut text = format!("The certificate of {first} {when}.");
        if ending.len() > 1 {
            let others = Vec::from_iter(ending[1..].iter().take(HOLDERS_NAMED).map(|(_, holder, _)| holder.as_str()));
            let more = ending.len() - 1 - others.len();
            let more = if more > 0 { format!(" and {more} more") } else { String::new() };
            text += &format!(" Those of {}{more} end soon too.", others.join(", "));
        }
        let cure = "Renew them, as the security guide shows. Afterwards, nothing can mount or restart with them.";
        Some(alert(Severity::Warning, "certificate-ends", text, cure, "/nodes"))
    }

    fn master_alerts(&self) -> Vec<Alert> {
        let mut alerts = Vec::new();
        let leads = self.node.view().leads;
        if !leads {
            let text = "This master cannot reach a leader, so these pages show only the history.".into();
            alerts.push(alert(Severity::Critical, "no-leader", text, NO_LEADER_CURE, "/nodes"));
        }
        for (node, _) in self.other_masters.lock().iter().filter(|(_, status)| status.is_none()) {
            let cure = match leads {
                true => format!(
                    "Restart it. Only if it is gone for good, run `efc masters remove {node}` and add another master."
                ),
                false => "Check its host and the network. This master may be the one that is cut off.".into(),
            };
            alerts.push(alert(
                Severity::Critical,
                "master-down",
                format!("Master {node} does not answer."),
                &cure,
                "/nodes",
            ));
        }
        let is_stuck = |status: &&StatusReply| status.is_disk_stuck;
        let own = status_reply(&self.node);
        for status in self.other_masters.lock().values().flatten().chain([&own]).filter(is_stuck) {
            let text = format!("The disk of master {} does not answer.", status.node);
            alerts.push(alert(
                Severity::Critical,
                "master-stuck",
                text,
                "Repair the disk, or replace the master.",
                "/nodes",
            ));
        }
        alerts
    }

    fn worker_alerts(&self) -> Vec<Alert> {
        let mut alerts = Vec::new();
        let mut raise = |severity, cause, text, cure: &str| alerts.push(alert(severity, cause, text, cure, "/nodes"));
        let workers = self.node.read(|s| Vec::from_iter(s.workers().cloned()));
        if !workers.iter().any(|w| w.in_ring()) {
            let text = "No worker is in the ring, so all reads go to the origin.".into();
            raise(Severity::Critical, "no-workers", text, "Start one with `efc worker`, or undrain one.");
        }
        let avoided = self.avoided_workers();
        let healthy = size_of(workers.iter().filter(|w| w.in_ring() && !avoided.contains_key(&w.id.0)));
        let all = size_of(workers.iter());
        let has_orphans = self.node.read(|s| s.orphan_count() > 0);
        let latest = self.latest.lock();
        for worker in &workers {
            let id = &worker.id.0;
            if worker.gone && !worker.is_draining() && (worker.has_expired || latest.departed.contains_key(id)) {
                let cure = match has_orphans {
                    true => "Restart it with its disks. They may have the only copy of a dead mount's files.".into(),
                    false => format!("Restart it. If it is gone for good, run `efc workers forget {id}`."),
                };
                if latest.stopped.contains_key(id) && !has_orphans {
                    // An autoscaler removes nodes every day.
                    raise(Severity::Notice, "worker-stopped", format!("Worker {id} was stopped."), &cure);
                } else {
                    raise(Severity::Critical, "worker-gone", format!("Worker {id} is down."), &cure);
                }
            }
            if let Some(mounts) = avoided.get(id)
                && worker.in_ring()
            {
                let text = format!("Worker {id} is slow or unreachable. Mounts that avoid it: {mounts}.");
                let cure = match may_drain(*mounts, healthy, all) {
                    true => format!("Check its host and its data port, or run `efc workers drain {id}`."),
                    false => "Check the network, and the load on its host and on those of the mounts.".into(),
                };
                raise(Severity::Warning, "worker-degraded", text, &cure);
            }
            if worker.gone {
                continue;
            }
            let Some(stats) = latest.workers.get(id) else { continue };
            for tier in stats.tiers.iter().filter(|tier| tier.ejected) {
                let text = format!("Worker {id} stopped using {} after I/O errors.", tier.name);
                raise(Severity::Critical, "disk-failed", text, "Repair the disk and restart the worker.");
            }
            for tier in stats.tiers.iter().filter(|tier| tier.lacking > 0 && !tier.ejected) {
                let lacking = efc_common::units::show_bytes(tier.lacking);
                let text =
                    format!("Worker {id} cannot use {lacking} of {}, because its file system is full.", tier.name);
                raise(Severity::Warning, "disk-full", text, "Free some space there, or lower the quota.");
            }
            if stats.tiers.iter().any(|tier| tier.pinned > tier.capacity / 100 * 85) {
                let cure = "Release some with `efc cache unpin`, or give the worker more capacity.";
                raise(Severity::Warning, "pinned-full", format!("Worker {id} is full of pinned data."), cure);
            }
        }
        alerts
    }

    fn data_alerts(&self) -> Vec<Alert> {
        let datasets = std::collections::BTreeSet::from_iter(self.failing_pins().map(|pin| pin.target.dataset));
        let incomplete = datasets.into_iter().map(|dataset| {
            let text = format!("A pin in {dataset} is not fully cached.");
            alert(Severity::Warning, "pin-incomplete", text, "`efc cache pins` shows the reason.", "/datasets")
        });
        let is_near =
            |used: i64, quota: i64| quota > 0 && i128::from(used) * 100 >= i128::from(quota) * i128::from(FULL_PERCENT);
        let full = self.node.read(|s| {
            let full =
                s.volumes().filter(|v| is_near(v.used.bytes, v.limit.bytes) || is_near(v.used.files, v.limit.files));
            Vec::from_iter(full.map(|volume| volume.name.clone()))
        });
        let full = full.first().map(|first| {
            let more = if full.len() > 1 { format!(", and so have {} more", full.len() - 1) } else { String::new() };
            let text = format!("Volume {first} has used {FULL_PERCENT}% of its quota or more{more}.");
            alert(Severity::Warning, "volume-full", text, "Remove files, or raise it with `efc volume set`.", "/")
        });
        incomplete.chain(full).collect()
    }

    fn mount_alerts(&self) -> Vec<Alert> {
        let (silent, mounts): (Vec<_>, Vec<_>) = self.mounts().into_iter().partition(|mount| mount.is_silent());
        let mut groups = BTreeMap::new();
        for mount in &mounts {
            for diagnosis in &mount.status.diagnoses {
                groups.entry((&diagnosis.dataset, &diagnosis.cause)).or_insert((diagnosis, mount, 0)).2 += 1;
            }
        }
        let diagnosed = groups.into_values().map(|(d, mount, count)| {
            // Text from a tenant (a client restricted to named datasets) is untrusted. It must not
            // become the dashboard's headline or a command that an operator runs.
            let [cause, text, cure] = match mount.is_tenant {
                true => [
                    "tenant-slow",
                    "The mount of a tenant reports a problem.",
                    "See the mount's page for the reported reason.",
                ],
                false => [&d.cause, &d.text, &d.cure].map(String::as_str),
            };
            let subject = format!("{} on {}", d.dataset, and_others(mount, count));
            Alert { subject, ..alert(Severity::of(d), cause, text.into(), cure, &format!("/why?id={}", mount.id)) }
        });
        let pending = silent.iter().fold(0, |sum: u64, mount| sum.saturating_add(mount.backlog().bytes));
        let cure = match pending {
            0 => "Check its node and its network.".into(),
            _ => format!(
                "Check its node and its network. Keep the node, because the origin lacks {}.",
                show_bytes(pending)
            ),
        };
        let silence = silent.first().map(|first| Alert {
            subject: and_others(first, silent.len()),
            ..alert(Severity::Warning, "mount-silent", "A mount has stopped reporting.".into(), &cure, "/mounts")
        });
        diagnosed.chain(silence).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::may_drain;

    #[test]
    fn a_drain_is_advised_only_if_most_of_the_cluster_stays() {
        let equal = |workers: usize| (workers, workers as f64);
        let advised = |healthy, all| may_drain(2, equal(healthy), equal(all));
        assert_eq!([advised(0, 1), advised(0, 2), advised(1, 2), advised(2, 3), advised(50, 100)], [false; 5]);
        assert!(advised(3, 4) && advised(98, 100));
        assert!(!may_drain(1, equal(99), equal(100)), "one mount's word is not enough");
        assert!(!may_drain(2, equal(9), (10, 20.0)), "the slow worker has most of the capacity");
    }
}
