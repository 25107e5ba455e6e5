//! The Workloads page, which shows how long each pod waited, and how much it read and wrote. It
//! supports filtering, sorting and drill-down.

use super::{mounts, overview};
use crate::dashboard::query::{Period, Visit, link};
use crate::dashboard::ui::{self, count, percent};
use crate::dashboard::{Dashboard, Rendered};
use crate::telemetry::history::Series;
use crate::telemetry::{LEVELS, Telemetry};
use efc_common::units::{show_bytes, show_micros};
use efc_common::usage::{LABELS, ReadTier, Usage, WaitKind, Workload};
use efc_common::{Error, Kind, Result};
use efc_proto::usage::RowFilter;
use maud::{Html, html};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::ops::Range;

/// A column of the table of workloads, on this page and in `efc top`.
#[derive(Debug, Clone, Copy)]
pub enum Column {
    /// The time of all waits.
    Waited,
    /// The age of the oldest call that was waiting when the period ended.
    Waiting,
    /// The time of one kind of wait.
    Wait(WaitKind),
    /// The longest call.
    Stall,
    /// The number of failed calls.
    Errors,
    /// The share of the fetched bytes that the cache served.
    HitRate,
    /// The bytes written.
    Written,
    /// The bytes fetched from workers and the origin.
    Fetched,
    /// The bytes that one tier served.
    Tier(ReadTier),
}

impl Column {
    /// Returns the columns about waits, and those about tiers. One table could not show all.
    fn views() -> [Vec<Column>; 2] {
        use Column::*;
        let waits = [&[Waited, Waiting][..], &WaitKind::ALL.map(Wait), &[Stall, Errors, HitRate, Written]].concat();
        [waits, [&[Fetched][..], &ReadTier::ALL.map(Tier)].concat()]
    }

    /// Returns the columns that are shown together with the one called `sort`.
    pub fn beside(sort: &str) -> Vec<Column> {
        let [waits, tiers] = Column::views();
        if tiers.iter().any(|column| column.names().0 == sort) { tiers } else { waits }
    }

    /// Returns the name by which to sort, and the title.
    pub fn names(self) -> (&'static str, &'static str) {
        match self {
            Column::Waited => ("wait", "Waited"),
            Column::Waiting => ("waiting", "Still waiting"),
            Column::Wait(kind) => (kind.name(), kind.title()),
            Column::Stall => ("stall", "Longest stall"),
            Column::Errors => ("errors", "Errors"),
            Column::HitRate => ("hit_rate", "Hit rate"),
            Column::Written => ("written", "Written"),
            Column::Fetched => ("fetched", "Fetched"),
            Column::Tier(tier) => (tier.name(), tier.title()),
        }
    }

    fn value(self, usage: &Usage) -> u64 {
        match self {
            Column::Waited => usage.wait_us(),
            Column::Waiting => usage.waiting_us,
            Column::Wait(kind) => usage.waited[kind],
            Column::Stall => usage.stall_us,
            Column::Errors => usage.errors,
            Column::HitRate => (usage.hit_rate().unwrap_or(1.0) * 1e6) as u64,
            Column::Written => usage.written_bytes,
            Column::Fetched => usage.fetched_bytes(),
            Column::Tier(tier) => usage[tier].bytes,
        }
    }

    /// Formats the value, or returns `None` if there is nothing to show.
    pub fn text(self, usage: &Usage) -> Option<String> {
        match (self, self.value(usage)) {
            (Column::HitRate, _) => usage.hit_rate().map(|rate| percent(Some(rate))),
            (Column::Tier(tier @ ReadTier::PageCache), _) => Some(overview::show_tier_bytes(usage, tier)),
            (_, 0) => None,
            (Column::Errors, errors) => Some(count(errors)),
            (Column::Written | Column::Fetched | Column::Tier(_), bytes) => Some(show_bytes(bytes)),
            (_, us) => Some(show_micros(us)),
        }
    }

    fn cell(self, usage: &Usage) -> Html {
        let data = html! {
            data value=(self.value(usage)) {
                @match (self, self.text(usage)) {
                    (Column::Waiting, Some(text)) => span.badge.warning { (text) },
                    (Column::Errors, Some(text)) => span.badge.critical { (text) },
                    (_, Some(text)) => (text),
                    (_, None) => span.muted { "–" },
                }
            }
        };
        let bar = match self {
            Column::Waited => ui::bar(&WaitKind::ALL.map(|kind| (kind.name(), usage.waited[kind])), usage.wait_us()),
            Column::HitRate => return hit_rate_cell(usage),
            _ => return html! { td.number { (data) } },
        };
        html! { td.number { span.gauge { (data) (bar) } } }
    }
}

const NOTHING_DONE: &str = "No activity in this period. Mounts report every 10 seconds.";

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
    let all = Column::views().concat();
    let Some(column) = all.iter().find(|column| column.names().0 == asked) else {
        let names = Vec::from_iter(all.iter().map(|column| column.names().0)).join(", ");
        return Err(Error::new(Kind::Invalid, format!("cannot sort by `{asked}`; choose one of {names}")));
    };
    Ok((*column, visit.field("order") == "asc"))
}

pub(super) fn select(telemetry: &Telemetry, visit: &Visit, period: &Period) -> Result<Workloads> {
    let (column, ascending) = order(visit)?;
    let (sums, covered_us) = telemetry.history.sums(Series::Workloads, &period.times, filter(visit))?;
    let last_frame = period.times.end - LEVELS[0].span_us..period.times.end;
    let (last, _) = telemetry.history.sums(Series::Workloads, &last_frame, filter(visit))?;
    let waiting: HashMap<_, _> = last.rows().map(|(workload, usage)| (workload, usage.waiting_us)).collect();
    // Skip the rows about origin traffic and mirrors, which belong to no workload.
    let is_workload = |w: &Workload<&str>, u: &Usage| !w.node.is_empty() || u.fetched_bytes() > 0 || u.wait_us() > 0;
    let mut rows = Vec::from_iter(sums.rows().filter(|(w, usage)| is_workload(w, usage)));
    let mut total = sums.total();
    for (workload, usage) in &mut rows {
        usage.waiting_us = waiting.get(workload).copied().unwrap_or(0);
    }
    total.waiting_us = last.total().waiting_us;
    let key = |usage: &Usage| if ascending { column.value(usage) } else { !column.value(usage) };
    rows.sort_by_cached_key(|(workload, usage)| (key(usage), *workload));
    let rows = rows.into_iter().map(|(w, usage)| WorkloadRow { workload: w.map(|label| label.to_string()), usage });
    Ok(Workloads { covered_us, total, rows: rows.collect() })
}

pub(in crate::dashboard) fn page(dashboard: &Dashboard, visit: &Visit) -> Result<Rendered> {
    let telemetry = &dashboard.telemetry;
    let period = visit.period(&dashboard.telemetry)?;
    let workloads = select(telemetry, visit, &period)?;
    if visit.wants_json() {
        return Rendered::json(&workloads);
    }
    let chosen = Vec::from_iter(LABELS.into_iter().chain(["q"]).filter(|name| !visit.field(name).is_empty()));
    let detail = if chosen.iter().all(|name| *name == "dataset") { Series::Datasets } else { Series::Workloads };
    let points = telemetry.history.timeline(detail, &period.times, period.level, filter(visit))?;
    let narrowed = chosen.last().map(|name| format!(" --filter {}", ui::quoted(visit.field(name)))).unwrap_or_default();
    let (column, ascending) = order(visit)?;
    let (sort, _) = column.names();
    Ok(Rendered::Html(html! {
        (ui::heading("Workloads", 5, ui::period_picker(visit, &period)))
        div.toolbar {
            (ui::search(visit, "Pod, namespace, dataset, node or PV"))
            nav.choices aria-label="Columns" {
                @for (first, title) in [("wait", "Waits"), ("fetched", "Tiers")] {
                    @let is_shown = Column::beside(sort)[0].names().0 == first;
                    a href=(visit.with(&[("sort", first), ("order", "")])) aria-current=[is_shown.then_some("true")] { (title) }
                }
            }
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

fn mounts_behind(telemetry: &Telemetry, rows: &[WorkloadRow]) -> Html {
    let rows = &rows[..rows.len().min(10)];
    let mut all = telemetry.mounts();
    all.retain(|m| {
        rows.iter().any(|row| row.workload.node == m.reporter.node && row.workload.mountpoint == m.reporter.mountpoint)
    });
    let rows = html! { @for mount in &all { tr { (mounts::name_cell(mount)) td { (mounts::state(mount)) } } } };
    ui::table("Mounts", &["Mount", "State"], rows, "These workloads have no mount any more.")
}

/// Renders the workload and dataset cells of a row. Each name links to this page, filtered by that
/// name.
fn name_cells(visit: &Visit, w: &Workload) -> Html {
    let kept = LABELS.into_iter().chain(["period", "until"]).map(|name| (name, visit.field(name)));
    let only = |labels: &[(&str, &str)]| link("/workloads", [Vec::from_iter(kept.clone()), labels.to_vec()].concat());
    let own: [(&str, &str); 2] = match w.pod.is_empty() {
        true => [("node", &w.node), ("mountpoint", &w.mountpoint)],
        false => [("namespace", &w.namespace), ("pod", &w.pod)],
    };
    html! {
        th.name scope="row" {
            a href=(only(&own)) { (w.title()) }
            @if !w.pod.is_empty() { small { (w.node) @if w.pv.is_empty() { ":" (w.mountpoint) } @else { " · " (w.pv) } } }
        }
        td.name { @if !w.dataset.is_empty() { a href=(only(&[("dataset", &w.dataset)])) { (w.dataset) } } }
    }
}

/// Renders the hit rate, with a bar that shows each tier's share.
pub(super) fn hit_rate_cell(usage: &Usage) -> Html {
    let parts = ReadTier::FETCHED.map(|tier| (tier.name(), usage[tier].bytes));
    html! { td.number { span.gauge { (percent(usage.hit_rate())) (ui::bar(&parts, usage.fetched_bytes())) } } }
}

fn full_table(visit: &Visit, workloads: &Workloads, sort: &str, ascending: bool) -> Html {
    let direction = if ascending { "ascending" } else { "descending" };
    let columns = Column::beside(sort);
    let head = html! {
        th scope="col" { "Workload" } th scope="col" { "Dataset" }
        @for (name, title) in columns.iter().map(|column| column.names()) {
            th.number scope="col" aria-sort=[(name == sort).then_some(direction)] {
                a href=(visit.with(&[("sort", name), ("order", if name == sort && !ascending { "asc" } else { "" })])) { (title) }
            }
        }
    };
    let numbers = |usage: &Usage| html! { @for column in &columns { (column.cell(usage)) } };
    let rows = html! {
        @for row in &workloads.rows[visit.shown(workloads.rows.len())] { tr { (name_cells(visit, &row.workload)) (numbers(&row.usage)) } }
        @if workloads.rows.len() > 1 { tr.total { th scope="row" { "Total" } td {} (numbers(&workloads.total)) } }
    };
    ui::table_with("Workloads", head, rows, NOTHING_DONE)
}

pub(super) fn short_table(visit: &Visit, rows: &[WorkloadRow]) -> Html {
    let rows = html! {
        @for WorkloadRow { workload, usage } in rows {
            tr { (name_cells(visit, workload)) @for column in [Column::Waited, Column::Waiting] { (column.cell(usage)) } }
        }
    };
    ui::table("Workloads", &["Workload", "Dataset", "#Waited", "#Still waiting"], rows, NOTHING_DONE)
}
