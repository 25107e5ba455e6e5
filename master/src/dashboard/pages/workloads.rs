//! The Workloads page, which shows how much each pod read from each dataset and cache tier. It
//! supports filtering, sorting and drill-down.

use super::{mounts, overview};
use crate::dashboard::query::{Period, Visit, link};
use crate::dashboard::ui::{self, cell, count, percent};
use crate::dashboard::{Dashboard, Rendered};
use crate::telemetry::Telemetry;
use crate::telemetry::history::Series;
use efc_common::units::show_micros;
use efc_common::usage::{LABELS, ReadTier, Usage, Workload};
use efc_common::{Error, Kind, Result};
use efc_proto::usage::RowFilter;
use maud::{Markup, html};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// A column's name, title and sort key.
type Column = (&'static str, &'static str, fn(&Usage) -> u64);

const COLUMNS: [Column; 9] = [
    ("wait", "Waited", Usage::wait_us),
    ("hit_rate", "Hit rate", |u| (u.hit_rate().unwrap_or(1.0) * 1e6) as u64),
    ("page_cache", "Page cache", |u| u[ReadTier::PageCache].bytes),
    ("client", "Read-ahead", |u| u[ReadTier::Client].bytes),
    ("local_worker", "Local worker", |u| u[ReadTier::LocalWorker].bytes),
    ("remote_worker", "Remote worker", |u| u[ReadTier::RemoteWorker].bytes),
    ("origin", "Origin", |u| u[ReadTier::Origin].bytes),
    ("stall", "Longest stall", |u| u.stall_us),
    ("errors", "Errors", |u| u.errors),
];
const NOTHING_READ: &str = "No reads in this period. Mounts report every 10 seconds.";

/// The workloads page as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub struct Workloads {
    /// The time range that the numbers cover, in Unix microseconds.
    pub covered_us: Range<u64>,
    /// The sum of all rows.
    pub total: Usage,
    /// The workloads that match the filter, in the chosen order.
    pub rows: Vec<WorkloadRow>,
}

/// The usage of one workload during a period.
#[derive(Debug, Serialize, Deserialize)]
pub struct WorkloadRow {
    /// The labels that identify the workload.
    pub workload: Workload,
    /// The workload's counters.
    pub usage: Usage,
}

fn filter(visit: &Visit) -> RowFilter<'_> {
    RowFilter { exact: LABELS.map(|name| visit.field(name)), text: visit.field("q") }
}

/// Returns the column to sort by, and whether the order is ascending.
fn order(visit: &Visit) -> Result<(Column, bool)> {
    let asked = Some(visit.field("sort")).filter(|name| !name.is_empty()).unwrap_or("wait");
    let unknown = || {
        Error::new(
            Kind::Invalid,
            format!("cannot sort by `{asked}`; choose one of {}", COLUMNS.map(|c| c.0).join(", ")),
        )
    };
    Ok((COLUMNS.into_iter().find(|(name, ..)| *name == asked).ok_or_else(unknown)?, visit.field("order") == "asc"))
}

pub(super) fn select(telemetry: &Telemetry, visit: &Visit, period: &Period) -> Result<Workloads> {
    let ((_, _, key), ascending) = order(visit)?;
    let (sums, covered_us) = telemetry.history.sums(Series::Workloads, &period.times, filter(visit))?;
    // Skip the rows of workers, about preloaded data and mirrors, which belong to no workload.
    let is_of_workers =
        |w: &Workload<&str>, u: &Usage| w.dataset.is_empty() || u.mirror_bytes > 0 || u.unmirrored_bytes > 0;
    let mut rows =
        Vec::from_iter(sums.rows().filter(|(w, usage)| !is_of_workers(w, usage) || usage.fetched_bytes() > 0));
    rows.sort_by_cached_key(|(workload, usage)| (if ascending { key(usage) } else { !key(usage) }, *workload));
    let rows = rows.into_iter().map(|(w, usage)| WorkloadRow { workload: w.map(|label| label.to_string()), usage });
    Ok(Workloads { covered_us, total: sums.total(), rows: rows.collect() })
}

pub(in crate::dashboard) fn page(dashboard: &Dashboard, visit: &Visit) -> Result<Rendered> {
    let (telemetry, period) = (&dashboard.telemetry, visit.period(&dashboard.telemetry)?);
    let workloads = select(telemetry, visit, &period)?;
    if visit.wants_json() {
        return Rendered::json(&workloads);
    }
    let chosen = Vec::from_iter(LABELS.into_iter().chain(["q"]).filter(|name| !visit.field(name).is_empty()));
    let detail = if chosen.iter().all(|name| *name == "dataset") { Series::Datasets } else { Series::Workloads };
    let points = telemetry.history.timeline(detail, &period.times, period.level, filter(visit))?;
    let narrowed = chosen.last().map(|name| format!(" --filter {}", ui::quoted(visit.field(name)))).unwrap_or_default();
    let ((sort, ..), ascending) = order(visit)?;
    Ok(Rendered::Html(html! {
        (ui::heading("Workloads", 5, ui::period_picker(visit, &period)))
        div.toolbar {
            (ui::search(visit, "Pod, namespace, dataset, node or PV"))
            @for name in &chosen {
                a.chip href=(visit.with(&[(name, "")])) title="Remove this filter" {
                    @if *name != "q" { (name) ": " } (visit.field(name)) " ×"
                }
            }
        }
        section.card #workloads {
            (full_table(visit, &workloads, sort, ascending))
            (ui::pager(visit, workloads.rows.len()))
            p.note { "From " (ui::time(workloads.covered_us.start)) " to " (ui::time(workloads.covered_us.end)) }
        }
        (ui::charts(&ui::chart_data(&points, &period)))
        div.pair {
            section.card #tiers { h2 { "Tiers" } (overview::tier_table(&workloads.total)) }
            @if !chosen.is_empty() { section.card { h2 { "Mounts" } (mounts_behind(telemetry, &workloads.rows)) } }
        }
        (ui::command(&format!("efc top --period {} --sort {sort}{narrowed}", period.name)))
    }))
}

fn mounts_behind(telemetry: &Telemetry, rows: &[WorkloadRow]) -> Markup {
    let (rows, mut all) = (&rows[..rows.len().min(10)], telemetry.mounts());
    all.retain(|m| {
        rows.iter().any(|row| row.workload.node == m.reporter.node && row.workload.mountpoint == m.reporter.mountpoint)
    });
    let rows = html! { @for mount in &all { tr { (mounts::name_cell(mount)) td { (mounts::state(mount)) } } } };
    ui::table("Mounts", &["Mount", "State"], rows, "These workloads have no mount any more.")
}

/// Renders the workload and dataset cells of a row. Each name links to this page, filtered by that
/// name.
fn name_cells(visit: &Visit, w: &Workload) -> Markup {
    let kept = LABELS.into_iter().chain(["period", "until"]).map(|name| (name, visit.field(name)));
    let only = |labels: &[(&str, &str)]| link("/workloads", [Vec::from_iter(kept.clone()), labels.to_vec()].concat());
    let own: [(&str, &str); 2] = match w.pod.is_empty() {
        true => [("node", &w.node), ("mountpoint", &w.mountpoint)],
        false => [("namespace", &w.namespace), ("pod", &w.pod)],
    };
    html! {
        th.name scope="row" {
            a href=(only(&own)) { (w.title()) }
            @if !w.pod.is_empty() { small { (w.node) @if !w.pv.is_empty() { " · " (w.pv) } } }
        }
        td.name { @if !w.dataset.is_empty() { a href=(only(&[("dataset", &w.dataset)])) { (w.dataset) } } }
    }
}

/// Renders the hit rate, with a bar that shows each tier's share.
pub(super) fn hit_rate_cell(usage: &Usage) -> Markup {
    let parts = ReadTier::FETCHED.map(|tier| (tier.name(), usage[tier].bytes));
    html! { td.number { span.gauge { (percent(usage.hit_rate())) (ui::bar(&parts, usage.fetched_bytes())) } } }
}

fn full_table(visit: &Visit, workloads: &Workloads, sort: &str, ascending: bool) -> Markup {
    let direction = if ascending { "ascending" } else { "descending" };
    let head = html! {
        th scope="col" { "Workload" } th scope="col" { "Dataset" }
        @for (name, title, _) in COLUMNS {
            th.number scope="col" aria-sort=[(name == sort).then_some(direction)] {
                a href=(visit.with(&[("sort", name), ("order", if name == sort && !ascending { "asc" } else { "" })])) { (title) }
            }
        }
    };
    let numbers = |usage: &Usage| {
        html! {
            (cell(usage.wait_us(), show_micros)) (hit_rate_cell(usage))
            @for tier in ReadTier::ALL { (overview::tier_bytes_cell(usage, tier)) }
            (cell(usage.stall_us, show_micros)) (cell(usage.errors, count))
        }
    };
    let rows = html! {
        @for row in &workloads.rows[visit.shown(workloads.rows.len())] { tr { (name_cells(visit, &row.workload)) (numbers(&row.usage)) } }
        @if workloads.rows.len() > 1 { tr.total { th scope="row" { "Total" } td {} (numbers(&workloads.total)) } }
    };
    ui::table_with("Workloads", head, rows, NOTHING_READ)
}

pub(super) fn short_table(visit: &Visit, rows: &[WorkloadRow]) -> Markup {
    let rows = html! {
        @for WorkloadRow { workload, usage } in rows {
            tr { (name_cells(visit, workload)) (cell(usage.wait_us(), show_micros)) (hit_rate_cell(usage)) }
        }
    };
    ui::table("Workloads", &["Workload", "Dataset", "#Waited", "#Hit rate"], rows, NOTHING_READ)
}
