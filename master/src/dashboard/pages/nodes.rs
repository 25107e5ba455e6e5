//! The Nodes page, which shows the workers with their cache tiers and the masters with their Raft
//! status.

use crate::dashboard::query::Visit;
use crate::dashboard::ui::{self, action, cell, count, percent, quoted};
use crate::dashboard::{Dashboard, Rendered};
use crate::status::status_reply;
use crate::telemetry::Telemetry;
use efc_common::units::show_bytes;
use efc_proto::control::WorkerInfo;
use efc_proto::control::WorkerState::{WorkerDraining, WorkerGone, WorkerLive};
use efc_proto::data::CacheStats;
use maud::{Html, html};
use std::collections::{HashMap, HashSet};

pub(in crate::dashboard) fn page(dashboard: &Dashboard, visit: &Visit) -> Rendered {
    let telemetry = &dashboard.telemetry;
    let mut workers = telemetry.workers();
    // A zone's workers divide all data among themselves. Those without one are in the whole ring.
    let mut ring_bytes = HashMap::<String, f64>::new();
    for w in workers.iter().filter(|w| w.state() == WorkerLive) {
        for zone in HashSet::from([w.zone.as_str(), ""]) {
            *ring_bytes.entry(zone.into()).or_default() += w.capacity_bytes as f64;
        }
    }
    workers.retain(|w| visit.finds(&[&w.id, &w.host, &w.zone]));
    workers.sort_by_key(|w| w.state() == WorkerLive);
    let row = |w: &WorkerInfo| {
        let latest = telemetry.latest.lock();
        let stats = latest.workers.get(&w.id).filter(|_| w.state() != WorkerGone).cloned().unwrap_or_default();
        let version = latest.version_of(&w.id).unwrap_or_default();
        let share =
            ring_bytes.get(&w.zone).filter(|_| w.state() == WorkerLive).map(|all| w.capacity_bytes as f64 / all);
        worker_row(visit, w, &stats, &version, share)
    };
    let rows = html! { @for w in &workers[visit.shown(workers.len())] { (row(w)) } };
    let is_draining = workers.iter().any(|w| w.state() == WorkerDraining && !w.is_safe_to_stop());
    let columns =
        ["Worker", "State", "Version", "Zone", "#Ring share", "Tiers", "#Evictions", "#Prefetch used", "Disks"];
    Rendered::Html(html! {
        (ui::heading("Nodes", if is_draining { 1 } else { 5 }, ui::search(visit, "Worker, host or zone")))
        section.card #workers {
            h2 { "Workers" }
            (ui::table("Workers", &columns, rows, "No workers found. Start one with `efc worker --master HOST:PORT`."))
            (ui::pager(visit, workers.len()))
        }
        section.card #masters { h2 { "Masters" } (master_table(telemetry)) }
    })
}

fn worker_row(visit: &Visit, worker: &WorkerInfo, stats: &CacheStats, version: &str, share: Option<f64>) -> Html {
    let (verb, button, class) = match worker.state() {
        WorkerGone => ("forget", "Forget", "critical"),
        WorkerDraining => ("undrain", "Undrain", if worker.is_safe_to_stop() { "notice" } else { "warning" }),
        _ => ("drain", "Drain", if worker.avoided_by > 0 { "warning" } else { "good" }),
    };
    let id = worker.id.as_str();
    html! {
        tr {
            th.name scope="row" {
                (id) small { (worker.addr) }
                (action(visit, verb, id, button, html! {}, &format!("efc workers {verb} {}", quoted(id))))
            }
            td.name {
                span.badge.(class) { (worker.describe_state()) }
                @if let Some(warning) = worker.handover().and_then(|handover| handover.warning()) { small { (warning) } }
            }
            td { (version) }
            td { @if worker.zone.is_empty() { span.muted { "–" } } @else { (worker.zone) } }
            td.number { (percent(share)) }
            td {
                @for tier in &stats.tiers {
                    div title=(tier.name) {
                        (ui::gauge(tier.used, tier.capacity))
                        small {
                            (if tier.name == "memory" { "memory" } else { "disk" })
                            @if tier.pinned > 0 { ", " (show_bytes(tier.pinned)) " pinned" }
                            @if tier.copies > 0 { ", " (show_bytes(tier.copies)) " of copies" }
                        }
                    }
                }
            }
            (cell(stats.evictions, count))
            td.number {
                @let prefetch = stats.prefetch.filter(|prefetch| prefetch.fetched_bytes > 0);
                (percent(prefetch.map(|prefetch| prefetch.used_bytes as f64 / prefetch.fetched_bytes as f64)))
                @if let Some(prefetch) = prefetch { small { "of " (show_bytes(prefetch.fetched_bytes)) } }
            }
            td {
                @if stats.tiers.iter().any(|tier| tier.ejected) { span.badge.critical { "failed" } }
                @else if stats.corrupt > 0 { span.badge.warning { (count(stats.corrupt)) " checksum errors" } }
                @else if stats.tiers.iter().any(|tier| tier.name != "memory") { span.badge.good { "healthy" } }
                @else { span.muted { "–" } }
            }
        }
    }
}

fn master_table(telemetry: &Telemetry) -> Html {
    let own = status_reply(&telemetry.node);
    let mut all = telemetry.other_masters.lock().clone();
    all.insert(own.node, Some(own.clone()));
    let rows = html! {
        @for master in &own.masters {
            @let status = all.remove(&master.node).flatten().unwrap_or_default();
            tr {
                th scope="row" { "Master " (master.node) small { (master.addr) } }
                td {
                    @if status.node == 0 { span.badge.critical { "no answer" } }
                    @else if status.leader { span.badge.good { "leader" } }
                    @else { span.badge { (if master.voter { "follower" } else { "learner" }) } }
                }
                td { (status.version) }
                @for index in [status.term, status.last_log, status.applied, status.snapshot] { (cell(index, count)) }
            }
        }
    };
    let columns = ["Master", "Role", "Version", "#Term", "#Last log entry", "#Applied", "#Snapshot"];
    ui::table("Masters", &columns, rows, "This master has not joined a group yet.")
}
