//! `efc status`: shows the health of the cluster.
//!
//! It fetches the leader's view of the master group, and then contacts each master to check that it
//! responds. Its other warnings are the leader's alerts, which the dashboard shows too.

use crate::context::Context;
use crate::output::fields;
use crate::table::TextTable;
use efc_client::master::{MasterClient, NO_LEADER_CURE};
use efc_common::cli::warn;
use efc_common::{Error, Kind, Result};
use efc_proto::control::{Alert, StatusReply};
use futures::future::join_all;
use serde::Serialize;
use std::time::Duration;

/// The time limit for one master to respond.
const MASTER_TIMEOUT: Duration = Duration::from_secs(2);

/// The JSON output of `efc status`.
#[derive(Debug, Serialize)]
pub(crate) struct StatusReport {
    /// Cluster id.
    cluster: String,
    /// Software version of the master that replied.
    version: String,
    /// Node id of the leader, or null if there is no leader.
    leader: Option<u64>,
    /// Address of the leader, or empty if there is no leader.
    leader_addr: String,
    /// Raft term.
    term: u64,
    /// Index of the last log entry.
    last_log: u64,
    /// Index of the last applied entry.
    applied: u64,
    masters: Vec<MasterRow>,
    /// Epoch of the worker ring.
    ring_epoch: u64,
    /// The number of workers in the ring.
    workers: u64,
    datasets: u64,
    sessions: u64,
    /// One sentence for each problem found.
    warnings: Vec<String>,
}

/// One master in the JSON output of `efc status` and `efc masters`.
#[derive(Debug, Serialize)]
pub(crate) struct MasterRow {
    /// Node id.
    node: u64,
    /// `host:port`.
    addr: String,
    /// `leader`, `voter` or `learner`.
    role: &'static str,
    /// The number of log entries by which this master trails the leader, according to the leader.
    /// Null if no leader responded.
    lag: Option<u64>,
    /// The index of the last applied entry, according to this master. Null if it did not respond.
    applied: Option<u64>,
    /// The error if this master did not respond.
    error: Option<String>,
}

pub(crate) async fn run(context: &Context, check: bool) -> Result<()> {
    let report = fetch_status(&context.master()?).await?;
    for w in &report.warnings {
        warn(w);
    }
    context.print(&report, table)?;
    if check && !report.warnings.is_empty() {
        return Err(Error::new(Kind::Unavailable, "the cluster is not healthy; see the warnings above"));
    }
    Ok(())
}

/// Returns a warning for each of the leader's alerts that this command cannot see by itself.
async fn alerts(client: &MasterClient) -> Result<Vec<String>> {
    let is_own = |alert: &Alert| alert.cause.starts_with("master-") || alert.cause == "no-leader";
    let all = client.list_alerts().await?.into_iter().filter(|alert| !alert.is_notice && !is_own(alert));
    let subject = |alert: &Alert| if alert.subject.is_empty() { String::new() } else { format!("{}: ", alert.subject) };
    Ok(all.map(|alert| format!("{}{} {}", subject(&alert), alert.text, alert.cure)).collect())
}

/// Fetches the status of the group, and then that of each master.
pub(crate) async fn fetch_status(client: &MasterClient) -> Result<StatusReport> {
    let group = client.status().await?;
    let masters = members(client, &group).await;
    let mut warnings: Vec<String> = Vec::new();
    if group.leader_node == 0 {
        warnings.push(format!("there is no leader, so nothing can be changed. {NO_LEADER_CURE}"));
    }
    for m in &masters {
        if let Some(e) = &m.error {
            warnings.push(format!("master {} at {} does not answer: {e}", m.node, m.addr));
        }
    }
    match if group.leader { Some(alerts(client).await) } else { None } {
        Some(Ok(alerts)) => warnings.extend(alerts),
        failed => {
            // Tenants and workers may not see the alerts.
            let unexpected = failed.and_then(Result::err).filter(|e| !e.is(Kind::PermissionDenied));
            warnings.extend(unexpected.map(|e| format!("the leader does not tell its alerts: {e}")));
            let end = efc_trust::ends_soon(group.certificates_end);
            warnings.extend(end.map(|when| format!("a certificate of the cluster {when}")));
        }
    }
    if let Some(when) = efc_trust::ends_soon(client.trust().certificate_end()) {
        warnings.push(format!("your own certificate {when}"));
    }
    // An address on the command line may be an alias for a member of the group. Warn about an
    // unlisted address only if it does not respond.
    let unlisted: Vec<String> = client.addrs().into_iter().filter(|a| masters.iter().all(|m| m.addr != *a)).collect();
    let brief = client.with_deadline(MASTER_TIMEOUT);
    for (addr, reply) in join_all(unlisted.iter().map(async |a| (a, brief.status_of(a).await))).await {
        if let Err(e) = reply {
            warnings.push(format!("{addr} was given as a master but does not answer: {e}"));
        }
    }
    Ok(StatusReport {
        cluster: group.cluster,
        version: group.version,
        leader: Some(group.leader_node).filter(|n| *n != 0),
        leader_addr: group.leader_addr,
        term: group.term,
        last_log: group.last_log,
        applied: group.applied,
        masters,
        ring_epoch: group.ring_epoch,
        workers: group.workers,
        datasets: group.datasets,
        sessions: group.sessions,
        warnings,
    })
}

/// Contacts each master in `group`, and returns their status sorted by node id.
pub(crate) async fn members(client: &MasterClient, group: &StatusReply) -> Vec<MasterRow> {
    let brief = client.with_deadline(MASTER_TIMEOUT);
    let mut masters = join_all(group.masters.iter().map(async |m| {
        let reply = match tokio::time::timeout(MASTER_TIMEOUT, brief.status_of(&m.addr)).await {
            Ok(Ok(s)) if s.is_disk_stuck => Err("its disk is stuck".into()),
            Ok(Ok(s)) if s.node == m.node => Ok(s.applied),
            Ok(Ok(s)) => Err(format!("the address belongs to node {}", s.node)),
            Ok(Err(e)) => Err(e.to_string()),
            Err(_) => Err(format!("no reply within {} s", MASTER_TIMEOUT.as_secs())),
        };
        let leads = m.node == group.leader_node;
        let lag = if leads { 0 } else { group.last_log.saturating_sub(m.matched) };
        MasterRow {
            node: m.node,
            addr: m.addr.clone(),
            role: if leads {
                "leader"
            } else if m.voter {
                "voter"
            } else {
                "learner"
            },
            // Only the leader tracks the progress of the other masters.
            lag: group.leader.then_some(lag),
            applied: reply.as_ref().ok().copied(),
            error: reply.err(),
        }
    }))
    .await;
    masters.sort_by_key(|m| m.node);
    masters
}

/// Formats the masters as a table.
pub(crate) fn masters_table(masters: &[MasterRow]) -> String {
    let mut t = TextTable::new(&["NODE", "ADDRESS", "ROLE", "LAG", "APPLIED", "ANSWERS"]);
    let number = |n: Option<u64>| n.map_or("-".into(), |n| n.to_string());
    for m in masters {
        let answers = if m.error.is_none() { "yes" } else { "no" };
        t.row([m.node.to_string(), m.addr.clone(), m.role.into(), number(m.lag), number(m.applied), answers.into()]);
    }
    t.to_string()
}

fn table(r: &StatusReport) -> String {
    let leader = r.leader.map_or("none".into(), |n| format!("{n} ({})", r.leader_addr));
    let head = fields(&[
        ("cluster", r.cluster.clone()),
        ("version", r.version.clone()),
        ("leader", leader),
        ("term", r.term.to_string()),
        ("log", format!("{} ({} applied)", r.last_log, r.applied)),
        ("ring epoch", r.ring_epoch.to_string()),
        ("workers", r.workers.to_string()),
        ("datasets", r.datasets.to_string()),
        ("sessions", r.sessions.to_string()),
    ]);
    format!("{head}\n{}", masters_table(&r.masters))
}
