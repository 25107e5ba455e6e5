//! The Nodes page, which shows the workers with their cache tiers and the masters with their Raft
//! status.

use crate::dashboard::query::Visit;
use crate::dashboard::ui::{self, action, cell, count, percent, quoted};
use crate::dashboard::{Dashboard, Rendered};
use crate::state::WorkerRecord;
use crate::status::status_reply;
use crate::telemetry::Telemetry;
use efc_common::units::show_bytes;
use efc_proto::data::CacheStats;
use maud::{Html, html};

pub(in crate::dashboard) fn page(dashboard: &Dashboard, visit: &Visit) -> Rendered {
    let telemetry = &dashboard.telemetry;
    let mut workers = telemetry.node.read(|s| Vec::from_iter(s.workers().cloned()));
    let ring_bytes: f64 = workers.iter().filter(|w| w.in_ring()).map(|w| w.capacity_bytes as f64).sum();
    workers.retain(|w| [&w.id.0, &w.host, &w.zone].iter().any(|text| text.contains(visit.field("q"))));
    workers.sort_by_key(WorkerRecord::in_ring);
    let stats = |w: &WorkerRecord| {
        if w.gone {
            return Default::default();
        }
        telemetry.latest.lock().workers.get(&w.id.0).cloned().unwrap_or_default()
    };
    let avoided = telemetry.avoided_workers();
    let row = |w: &WorkerRecord| {
        let version = telemetry.latest.lock().version_of(&w.id.0).unwrap_or_default();
        worker_row(visit, w, (&stats(w), &version), ring_bytes, avoided.contains_key(&w.id.0))
    };
    let rows = html! { @for w in &workers[visit.shown(workers.len())] { (row(w)) } };
    let columns = [
        "Worker",
        "State",
        "Version",
        "Zone",
        "#Ring share",
        "Tiers",
        "#Evictions",
        "#Prefetch used",
        "Disks",
        "Action",
    ];
    Rendered::Html(html! {
        (ui::heading("Nodes", 5, ui::search(visit, "Worker, host or zone")))
        section.card #workers {
            h2 { "Workers" }
            (ui::table("Workers", &columns, rows, "No workers found. Start one with `efc worker --master HOST:PORT`."))
            (ui::pager(visit, workers.len()))
        }
        section.card #masters { h2 { "Masters" } (master_table(telemetry)) }
    })
}

fn worker_row(
    visit: &Visit,
    worker: &WorkerRecord,
    (stats, version): (&CacheStats, &str),
    ring_bytes: f64,
    is_avoided: bool,
) -> Html {
    let (verb, button) = match worker {
        WorkerRecord { gone: true, .. } => ("forget", "Forget"),
        WorkerRecord { draining: true, .. } => ("undrain", "Undrain"),
        _ => ("drain", "Drain"),
    };
    let id = worker.id.0.as_str();
    html! {
        tr {
            th scope="row" { (id) small { (worker.addr) } }
            td {
                @if worker.gone { span.badge.critical { "gone" } }
                @else if worker.is_draining() { span.badge.warning { "drained" } }
                @else if is_avoided { span.badge.warning { "degraded" } }
                @else { span.badge.good { "live" } }
            }
            td { (version) }
            td { @if worker.zone.is_empty() { span.muted { "–" } } @else { (worker.zone) } }
            td.number { (percent(worker.in_ring().then(|| worker.capacity_bytes as f64 / ring_bytes))) }
            td {
                @for tier in &stats.tiers {
                    div title=(tier.name) {
                        (ui::gauge(tier.used, tier.capacity)) " "
                        span.muted {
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
            td { (action(visit, verb, id, button, html! {}, &format!("efc workers {verb} {}", quoted(id)))) }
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
