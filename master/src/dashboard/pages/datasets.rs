//! The Datasets page, which shows the size, cached fraction, pins and warm-ups of datasets and
//! mounted sources.
//!
//! The size and the cached fraction come from a measurement, which opening the page renews. Where
//! that has not seen all files, the latest snapshot supplies the size.

use super::workloads::hit_rate_cell;
use crate::dashboard::query::{Visit, link};
use crate::dashboard::ui::{self, action, cell, count, percent, quoted};
use crate::dashboard::{Dashboard, Rendered};
use crate::state::{Dataset, Share};
use crate::telemetry::Telemetry;
use crate::telemetry::history::Series;
use crate::telemetry::rounds::Survey;
use efc_common::source::SourceSpec;
use efc_common::units::{now_us, show_bytes, show_micros};
use efc_common::usage::Usage;
use efc_common::{Error, Kind, Result};
use efc_proto::telemetry::Job;
use efc_proto::telemetry::job::State;
use efc_proto::usage::RowFilter;
use maud::{Html, html};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long the page waits for its measurements.
const PATIENCE: Duration = Duration::from_secs(2);
const JOBS_SHOWN: usize = 20;

/// A dataset, or a source that is mounted by its URL.
#[derive(Default)]
struct DatasetRow {
    dataset: Option<Dataset>,
    /// The name, the files and the bytes of the latest snapshot.
    snapshot: Option<(String, u64, u64)>,
    mounts: u64,
    /// The mount point of one of the mounts that use this dataset or source.
    mountpoint: String,
    usage: Usage,
}

fn rows(telemetry: &Telemetry, visit: &Visit) -> Result<Vec<(String, DatasetRow)>> {
    let mut rows: BTreeMap<String, DatasetRow> = BTreeMap::new();
    for (name, dataset) in telemetry.node.read(|s| s.datasets().clone()) {
        let snapshot =
            telemetry.node.read(|s| s.snapshots_of(&name).last().map(|s| (s.name.clone(), s.files, s.bytes)));
        rows.insert(name, DatasetRow { dataset: Some(dataset), snapshot, ..DatasetRow::default() });
    }
    for mount in telemetry.mounts() {
        for name in &mount.status.datasets {
            let row = rows.entry(name.clone()).or_default();
            row.mounts += 1;
            row.mountpoint.clone_from(&mount.reporter.mountpoint);
        }
    }
    for (workload, usage) in
        telemetry.history.sums(Series::Datasets, &visit.period(telemetry)?.times, RowFilter::ALL)?.0.rows()
    {
        rows.entry(workload.dataset.into()).and_modify(|row| row.usage = usage);
    }
    Ok(rows.into_iter().filter(|(name, _)| ["", name].contains(&visit.field("id"))).collect())
}

pub(in crate::dashboard) async fn page(dashboard: &Dashboard, visit: &Visit) -> Result<Rendered> {
    let telemetry = &dashboard.telemetry;
    let all = dashboard.blocking(|| rows(telemetry, visit)).await?;
    let id = visit.field("id");
    if all.is_empty() && !id.is_empty() {
        return Err(Error::new(Kind::NotFound, format!("there is no dataset `{id}`")));
    }
    let names = Vec::from_iter(all[visit.shown(all.len())].iter().map(|(name, _)| name.clone()));
    let survey = telemetry.survey(&names, PATIENCE).await;
    dashboard.blocking(|| render(telemetry, visit, &all, survey)).await
}

fn render(telemetry: &Telemetry, visit: &Visit, all: &[(String, DatasetRow)], survey: Survey) -> Result<Rendered> {
    let id = visit.field("id");
    let shown = &all[visit.shown(all.len())];
    let jobs = telemetry.jobs()?;
    let mut listed = Vec::from_iter(jobs.iter().filter(|job| ["", &job.dataset].contains(&id)));
    listed.sort_by_key(|job| job.state() != State::Running);
    listed.truncate(JOBS_SHOWN);
    let refresh = if survey.is_pending || listed.iter().any(|job| job.state() == State::Running) { 1 } else { 5 };
    let hit_rate = format!("#Hit rate ({})", visit.period(telemetry)?.name);
    let columns = ["Dataset", "#Size", "#Files", "#Cached", "Measured", &hit_rate, "#Mounts", "Freshness"];
    let measured = shown.iter().zip(survey.measurements);
    let rows = html! { @for ((name, row), job) in measured { (dataset_row(visit, name, row, job)) } };
    let jobs = html! { @for job in listed { (job_row(visit, job)) } };
    Ok(Rendered::Html(html! {
        (ui::heading(if id.is_empty() { "Datasets" } else { id }, refresh, html! {}))
        section.card #datasets {
            (ui::table("Datasets", &columns, rows, "There are no datasets yet.")) (ui::pager(visit, all.len()))
        }
        (pins(telemetry, visit)) (mirrors(telemetry, id)?) (shares(telemetry, id)) (snapshots(telemetry, id))
        section.card #jobs {
            h2 { "Warm-ups" }
            (ui::table("Warm-ups", &["Job", "State", "Progress", "#Rate", "#Time left", "Started"], jobs,
                "No warm-ups yet. Start one on the page of a dataset, or with `efc warmup`."))
        }
        @if id.is_empty() { (create_form(visit)) } @else { (actions(visit, id, &all[0].1)) }
    }))
}

/// Renders the pins, or only those of one dataset. Only operators see their paths.
fn pins(telemetry: &Telemetry, visit: &Visit) -> Html {
    let records = telemetry.pin_records();
    let rows = html! {
        @for record in records.iter().filter(|pin| ["", &pin.target.dataset].contains(&visit.field("id"))) {
            @let pin = telemetry.describe_pin(record);
            @let p = pin.progress.clone().unwrap_or_default();
            @let class = match pin.state() { "cached" => "good", "incomplete" => "critical", _ => "notice" };
            tr {
                th.name scope="row" {
                    @if visit.operator {
                        (pin.url) @for error in &p.errors { small { (error) } }
                        @if !pin.author.is_empty() {
                            (action(visit, "unpin", &pin.tag.to_string(), "Unpin", html! {}, &format!("efc cache unpin {}", quoted(&pin.url))))
                        }
                    } @else { "In " (record.target.dataset) }
                }
                td { span.badge.(class) { (pin.state()) } }
                td { (ui::gauge(p.bytes, p.bytes_total)) } (cell(p.files_total, count))
                td { @if pin.checked_us > 0 { (ui::time(pin.checked_us)) } small { (pin.author) } }
            }
        }
    };
    let columns = ["Pin", "State", "Cached", "#Files", "Checked"];
    html! { @if !ui::is_empty(&rows) { section.card #pins { h2 { "Pins" } (ui::table("Pins", &columns, rows, "")) } } }
}

/// Renders the status of the mirrors of the dataset `id`, if it has any.
fn mirrors(telemetry: &Telemetry, id: &str) -> Result<Html> {
    let dataset = telemetry.node.read(|s| s.datasets().get(id).cloned());
    let Some(status) = dataset.map_or(Ok(None), |d| telemetry.mirror_status(&d))? else { return Ok(html! {}) };
    let ago = |ms: u64| format!("{} ago", show_micros(now_us().saturating_sub(ms.saturating_mul(1000))));
    Ok(html! {
        section.card #mirror {
            h2 { "Mirror" }
            @for (label, text) in status.describe(id, ago) { p { (label) ": " (text) } }
        }
    })
}

/// Renders the shares, or only that of the dataset `id`. Renders nothing if there are none.
fn shares(telemetry: &Telemetry, id: &str) -> Html {
    let is_shown = |share: &&Share| id.is_empty() || share.datasets.iter().any(|name| name == id);
    let (all, workers) = telemetry.node.read(|s| {
        let workers = s.workers().filter(|w| w.in_ring()).map(|w| (w.id.0.clone(), w.capacity_bytes));
        (Vec::from_iter(s.shares().filter(is_shown).cloned()), Vec::from_iter(workers))
    });
    let pool = workers.iter().map(|(_, capacity)| capacity).sum::<u64>();
    let latest = telemetry.latest.lock();
    let stats = Vec::from_iter(workers.iter().filter_map(|(id, _)| latest.workers.get(id)));
    let rows = html! {
        @for share in &all {
            @let used = stats.iter().filter_map(|stats| stats.share_bytes.get(&share.name)).sum();
            tr {
                th.name scope="row" { (share.name) small { (share.datasets.join(", ")) } }
                td { (ui::gauge(used, if share.limit_bytes == 0 { pool } else { share.limit_bytes })) }
                (cell(share.reserve_bytes, show_bytes)) (cell(share.limit_bytes, show_bytes))
                (cell(share.weight.into(), count))
            }
        }
    };
    let columns = ["Share", "Used", "#Reserved", "#Limit", "#Weight"];
    html! { @if !all.is_empty() { section.card #shares { h2 { "Shares" } (ui::table("Shares", &columns, rows, "")) } } }
}

/// Renders the latest snapshots of the dataset `id`, if it has any.
fn snapshots(telemetry: &Telemetry, id: &str) -> Html {
    let rows = telemetry.node.read(|s| html! {
        @for one in s.snapshots_of(id).iter().rev().take(JOBS_SHOWN) {
            tr {
                th.name scope="row" { (one.name) small { (one.digest) } }
                (cell(one.bytes, show_bytes)) (cell(one.files, count)) td { (ui::time(one.created_ms.saturating_mul(1000))) }
            }
        }
    });
    let columns = ["Snapshot", "#Size", "#Files", "Created"];
    html! {
        @if !ui::is_empty(&rows) {
            section.card #snapshots { h2 { "Snapshots" } (ui::table("Snapshots", &columns, rows, "")) }
        }
    }
}

fn freshness(dataset: Option<&Dataset>) -> String {
    match dataset.map(|d| d.consistency.as_str()) {
        None => "set by each mount".into(),
        Some("immutable") => "never revalidated".into(),
        Some(other) if other.starts_with("cto") => "close-to-open".into(),
        Some(other) => other.strip_prefix("ttl=").map_or("strict".into(), |ttl| format!("at most {ttl} s old")),
    }
}

fn dataset_row(visit: &Visit, name: &str, row: &DatasetRow, measurement: Option<Job>) -> Html {
    let mounts = row.dataset.iter().flat_map(|d| &d.mounts);
    let sources = mounts.filter_map(|m| serde_json::from_str::<SourceSpec>(&m.source_json).ok());
    html! {
        tr {
            th.name scope="row" {
                a href=(link("/datasets", [("id", name)])) { (name) }
                @for source in sources.take(3) { small { (source.url()) } }
            }
            @let measured = measurement.as_ref().map(|job| (job, job.progress.clone().unwrap_or_default()));
            @let is_whole = measured.as_ref().is_some_and(|(_, p)| p.all_found && p.failed == 0);
            @let snapshot = if is_whole { None } else { row.snapshot.as_ref() };
            @match (measured, snapshot) {
                (measured, Some((snapshot, files, bytes))) => {
                    td.number { (show_bytes(*bytes)) } td.number { (count(*files)) }
                    td.number { @if let Some((_, p)) = measured { "≈ " (percent(Some(p.bytes as f64 / p.bytes_total as f64))) } }
                    td { "snapshot " (snapshot) }
                }
                (Some((job, p)), _) if job.state() == State::Done || p.files > 0 => {
                    @let bound = if is_whole { "" } else { "≥ " };
                    td.number { (bound) (show_bytes(p.bytes_total)) }
                    td.number { (bound) (count(p.files_total)) }
                    td.number { span.gauge {
                        (percent(Some(p.bytes as f64 / p.bytes_total as f64))) (ui::bar(&[("used", p.bytes)], p.bytes_total))
                    } }
                    td { (ui::time(job.updated_us)) }
                }
                (Some((job, _)), _) => { td.name colspan="4" { "It could not be measured." (first_error(visit, job)) } }
                (None, _) => { td.muted colspan="4" { "Measuring…" } }
            }
            (hit_rate_cell(&row.usage)) (cell(row.mounts, count)) td { (freshness(row.dataset.as_ref())) }
        }
    }
}

/// Renders a job's errors. Only operators see them, because they contain file names.
fn first_error(visit: &Visit, job: &Job) -> Html {
    html! { @if visit.operator { @for error in job.progress.iter().flat_map(|p| &p.errors) { small { (error) } } } }
}

fn job_row(visit: &Visit, job: &Job) -> Html {
    let p = job.progress.clone().unwrap_or_default();
    let is_running = job.state() == State::Running;
    let (done, whole) = if job.measure { (p.files, p.files_total) } else { (p.bytes, p.bytes_total) };
    let per_us = done as f64 / job.updated_us.saturating_sub(job.id).max(1) as f64;
    let left_us = if is_running && done > 0 { (whole.saturating_sub(done) as f64 / per_us) as u64 } else { 0 };
    let class = match job.state() {
        State::Running => "notice",
        State::Done => "good",
        State::Cancelled => "",
        State::Failed => "critical",
    };
    html! {
        tr id={ "job-" (job.id) } {
            th.name scope="row" {
                (if job.measure { "Measure " } else { "Warm up " }) (job.dataset)
                @if visit.operator { (job.path.trim_end_matches('/')) }
                (first_error(visit, job))
                @if is_running {
                    (action(visit, "cancel", &job.id.to_string(), "Cancel", html! {}, &format!("efc warmup --cancel {}", job.id)))
                }
            }
            td { span.badge.(class) { (job.state_name()) } }
            td {
                (ui::gauge(p.bytes, p.bytes_total))
                small {
                    (count(p.files)) " of " (count(p.files_total)) " files" @if !p.all_found { " so far" }
                    @if p.failed > 0 { ", " (count(p.failed)) " failed" }
                }
            }
            (cell(if job.measure { 0 } else { (per_us * 1e6) as u64 }, |rate| format!("{}/s", show_bytes(rate))))
            (cell(left_us, if p.all_found { show_micros } else { |us| format!("≥ {}", show_micros(us)) }))
            td { (ui::time(job.id)) small { (job.author) } }
        }
    }
}

fn create_form(visit: &Visit) -> Html {
    let fields = html! {
        label { "Name" input name="name" required placeholder="images"; }
        label.wide { "Source" input name="source" required placeholder="s3://bucket/images"; }
        label.wide { "Options, separated by spaces" input name="options" data-flag="-o" placeholder="endpoint=https://…"; }
        label { "Credentials" input name="secret" required value="env"; }
        label { "Consistency" input name="consistency" required value="ttl=60"; }
    };
    let command = "efc dataset create {name} {source} --secret {secret} --consistency {consistency} {options}";
    html! { section.card.stack { h2 { "New dataset" } (action(visit, "create", "", "Create", fields, command)) } }
}

fn edit_form(visit: &Visit, dataset: &Dataset) -> Html {
    // The sources of a dataset can have different credentials and limits.
    let only = if let [mount] = &dataset.mounts[..] { SourceSpec::from_record(&mount.source_json).ok() } else { None };
    let ttl = Some(dataset.cache_ttl_seconds).filter(|seconds| *seconds > 0).map_or_default(|s| format!("{s}s"));
    let fields = html! {
        (ui::setting("Cached data expires after", "ttl", &ttl, "--ttl=", "never"))
        @if let Some(spec) = &only {
            (ui::setting("Credentials", "secret", &spec.secret.to_string(), "--secret=", "env"))
            (ui::limits("-o ", |name| spec.option(name)))
        }
        label.check { input type="checkbox" name="pin" checked[dataset.cache_pin]; "Keep all of it cached" }
        input type="hidden" name="was_pin" value=(if dataset.cache_pin { "on" } else { "" });
    };
    let of_source = if only.is_some() { " {secret} {bandwidth} {request_rate}" } else { "" };
    action(
        visit,
        "edit",
        &dataset.name,
        "Save",
        fields,
        &format!("efc dataset set {} {{pin}} {{ttl}}{of_source}", dataset.name),
    )
}

fn actions(visit: &Visit, name: &str, row: &DatasetRow) -> Html {
    let root = quoted(&row.dataset.as_ref().map_or(row.mountpoint.clone(), |_| format!("dataset://{name}")));
    let path = html! { label { "Path" input name="path" placeholder="everything"; } };
    html! {
        section.card.stack {
            h2 { "Actions" a href=(link("/workloads", [("dataset", name)])) { "Who reads it" } }
            (action(visit, "warm", name, "Warm up", path.clone(), &format!("efc warmup --background {root}/{{path}}")))
            @if let Some(dataset) = &row.dataset {
                (action(visit, "pin", name, "Pin", path, &format!("efc cache pin {root}/{{path}}")))
                (edit_form(visit, dataset))
                (action(visit, "measure", name, "Measure all files", html! {}, &format!("efc cache stat {root}")))
                (action(visit, "delete", name, "Delete", html! {}, &format!("efc dataset delete {name}")))
            }
        }
    }
}
