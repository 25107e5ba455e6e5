//! The Mounts page. It lists all mounts, or shows one mount with tools to inspect and change it.

use crate::dashboard::query::{Visit, link};
use crate::dashboard::ui::{self, action, cell, count, quoted, severity_class};
use crate::dashboard::{Dashboard, Rendered};
use crate::telemetry::history::Series;
use crate::telemetry::reports::LiveMount;
use crate::telemetry::{Severity, Telemetry};
use efc_common::units::{show_bytes, show_micros};
use efc_common::{Error, Kind, Result};
use efc_proto::telemetry::order::Action;
use efc_proto::usage::RowFilter;
use maud::{Html, html};
use std::collections::HashMap;
use std::sync::Arc;

pub(in crate::dashboard) fn find(telemetry: &Telemetry, id: &str) -> Result<Arc<LiveMount>> {
    let missing = || Error::new(Kind::NotFound, "this mount is gone, or has not yet reported to the current leader");
    telemetry.latest.lock().mounts.get(id).cloned().ok_or_else(missing)
}

pub(in crate::dashboard) fn link_to(mount: &LiveMount) -> String {
    link("/mounts", [("id", mount.id.as_str())])
}

/// Renders where a Pod's mount is. The title of any other says that already.
pub(super) fn place(mount: &LiveMount) -> Html {
    html! { @if !mount.reporter.pod.is_empty() { small { (mount.reporter.node) ":" (mount.reporter.mountpoint) } } }
}

pub(super) fn name_cell(mount: &LiveMount) -> Html {
    html! {
        th.name scope="row" {
            a href=(link_to(mount)) { (mount.title()) }
            (place(mount))
        }
    }
}

/// Renders a badge with the mount's most severe diagnosis, linked to the explanation.
pub(super) fn state(mount: &LiveMount) -> Html {
    let (class, text) = match mount.status.diagnoses.iter().min_by_key(|d| Severity::of(d)) {
        _ if mount.is_silent() => ("critical", "silent".into()),
        Some(worst) => (severity_class(Severity::of(worst)), worst.cause.replace('-', " ")),
        None => ("good", "healthy".into()),
    };
    html! { a.badge.(class) href=(link("/why", [("id", mount.id.as_str())])) { (text) } }
}

/// Returns the mounts that match the search field `q`, with unhealthy mounts first.
pub(super) fn matching(telemetry: &Telemetry, visit: &Visit) -> Vec<Arc<LiveMount>> {
    let mut mounts = telemetry.mounts();
    mounts.retain(|m| {
        visit.finds(&[&m.title(), &m.reporter.node, &m.reporter.mountpoint, &m.status.source, &m.status.version])
    });
    mounts.sort_by_cached_key(|m| (!m.is_silent(), m.status.diagnoses.is_empty(), m.title()));
    mounts
}

pub(in crate::dashboard) async fn page(dashboard: &Dashboard, visit: &Visit) -> Result<Rendered> {
    let telemetry = &dashboard.telemetry;
    if visit.field("id").is_empty() {
        let mounts = matching(telemetry, visit);
        let table = dashboard.blocking(|| table(telemetry, visit, &mounts[visit.shown(mounts.len())])).await?;
        return Ok(Rendered::Html(html! {
            (ui::heading("Mounts", 5, ui::search(visit, "Pod, node, source or version")))
            section.card { (table) (ui::pager(visit, mounts.len())) }
        }));
    }
    let mount = find(telemetry, visit.field("id"))?;
    let output = match visit.field("show") {
        "stats" => Some(telemetry.order(&mount.id, Action::Stats, "").await?),
        "logs" => {
            visit.require_operator("read logs, because they name files")?;
            Some(telemetry.order(&mount.id, Action::Logs, "").await?)
        }
        "bundle" => {
            visit.require_operator("download a bundle, because it names files")?;
            return telemetry.order(&mount.id, Action::Bundle, "").await.map(Rendered::Json);
        }
        _ => None,
    };
    let table = dashboard.blocking(|| table(telemetry, visit, std::slice::from_ref(&mount))).await?;
    let workloads =
        link("/workloads", [("node", mount.reporter.node.as_str()), ("mountpoint", &mount.reporter.mountpoint)]);
    Ok(Rendered::Html(html! {
        (ui::heading(&mount.title(), 3, html! { a.button href=(workloads) { "Its workloads" } }))
        section.card {
            (table)
            p.options { "Options: " @for option in &mount.status.options { code { (option) } " " } }
        }
        @if let Some(output) = output {
            section.card #output {
                h2 { @if visit.field("show") == "logs" { "Log" } @else { "Live statistics" } a href=(link_to(&mount)) { "Close" } }
                pre tabindex="0" { (output) }
            }
        }
        div.pair { (inspect(visit, &mount)) (change(visit, &mount)) }
        p.note { "Run these commands on the node " code { (mount.reporter.node) } "." }
    }))
}

fn table(telemetry: &Telemetry, visit: &Visit, mounts: &[Arc<LiveMount>]) -> Result<Html> {
    let period = visit.period(telemetry)?;
    let mut stalls: HashMap<(&str, &str), u64> =
        mounts.iter().map(|m| ((&*m.reporter.node, &*m.reporter.mountpoint), 0)).collect();
    let (sums, _) = telemetry.history.sums(Series::Workloads, &period.times, RowFilter::ALL)?;
    for (w, usage) in sums.rows() {
        stalls.entry((w.node, w.mountpoint)).and_modify(|stall| *stall = usage.stall_us.max(*stall));
    }
    let rows = html! {
        @for mount in mounts {
            @let status = &mount.status;
            tr {
                (name_cell(mount)) td.name { (status.source) } td { (state(mount)) } td { (status.version) }
                (cell(status.leases, count)) (cell(status.dirty_files, count))
                (cell(mount.backlog().bytes, show_bytes)) (cell(mount.backlog().age_us, show_micros))
                (cell(stalls[&(&*mount.reporter.node, &*mount.reporter.mountpoint)], show_micros))
                td {
                    @if status.last_failover_us == 0 { span.muted { "never" } } @else {
                        (ui::time(status.last_failover_us))
                        small { "paused " (count(status.last_pause_ms)) " ms · " (status.failovers) " in total" }
                    }
                }
            }
        }
    };
    let stall = format!("#Longest stall ({})", period.name);
    let columns = [
        "Mount",
        "Source",
        "State",
        "Version",
        "#Leases",
        "#Dirty files",
        "#Pending",
        "#Oldest change",
        &stall,
        "Last failover",
    ];
    Ok(ui::table("Mounts", &columns, rows, "No mounts found. Add one with `efc mount SOURCE DIR -o master=HOST:PORT`."))
}

fn inspect(visit: &Visit, mount: &LiveMount) -> Html {
    let at = quoted(&mount.reporter.mountpoint);
    let show = |what| visit.with(&[("show", what)]);
    let tools = [
        ("Why is it slow?", link("/why", [("id", mount.id.as_str())]), format!("efc why {at}"), true),
        ("Live statistics", show("stats"), format!("efc stats {at} --watch 2"), true),
        ("Log", show("logs"), format!("efc logs {at}"), visit.operator),
        ("Debug bundle", show("bundle"), format!("efc bundle {at} > bundle.json"), visit.operator),
    ];
    html! {
        section.card.stack {
            h2 { "Inspect" }
            @for (title, href, command, allowed) in tools {
                div.fields {
                    @if allowed {
                        a.button href=(href) download=[(href == show("bundle")).then_some("bundle.json")] { (title) }
                    } @else { button disabled { (title) } }
                    (ui::command(&command))
                }
            }
        }
    }
}

fn change(visit: &Visit, mount: &LiveMount) -> Html {
    let at = quoted(&mount.reporter.mountpoint);
    let id = mount.id.as_str();
    let path = html! { label { "Path in the mount" input name="path" placeholder="everything"; } };
    let limits = ui::limits("", |name| mount.option(name));
    let set = format!("efc set {at} {{bandwidth}} {{request_rate}}");
    html! {
        section.card.stack {
            h2 { "Change" }
            (action(visit, "refresh", id, "Refresh", path, &format!("efc refresh {at}/{{path}}")))
            (action(visit, "limit", id, "Set limits", limits, &set))
            (action(visit, "upgrade", id, "Upgrade to the installed program", html! {}, &format!("efc upgrade {at}")))
        }
    }
}
