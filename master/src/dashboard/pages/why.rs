//! The "Why is it slow?" page. Each mount diagnoses its own calls, and this page requests and
//! displays the results.

use super::mounts;
use super::overview::finding;
use crate::dashboard::query::Visit;
use crate::dashboard::ui::{self, cell, quoted};
use crate::dashboard::{Dashboard, Rendered};
use crate::telemetry::reports::LiveMount;
use crate::telemetry::{Severity, Telemetry};
use efc_common::units::{show_bytes, show_micros};
use efc_common::{Error, Kind, Result};
use efc_proto::telemetry::order::Action;
use efc_proto::telemetry::{CallSample, Explanation, ReadSample, Stages};
use futures::future::join_all;
use maud::{Html, html};

/// The maximum number of mounts to query, since a dataset may have thousands. Unhealthy mounts are
/// queried first.
const MOUNTS_ASKED: usize = 8;

/// Returns `path` relative to the root of `mount`, if it starts with the mount's source or mount
/// point.
fn inside<'a>(mount: &LiveMount, path: &'a str) -> Option<&'a str> {
    let below = |top: &String| {
        path.strip_prefix(top.trim_end_matches('/')).filter(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    // A tenant (a client restricted to named datasets) could report a false source or mount point
    // to intercept queries about other users' paths. So only match the tenant's own dataset.
    if mount.is_tenant {
        let name = mount.status.datasets.first()?;
        below(&format!("dataset://{name}"))
    } else {
        below(&mount.status.source).or_else(|| below(&mount.reporter.mountpoint))
    }
}

/// Requests an explanation from a mount, and removes the parts that the visitor must not see.
async fn request_explanation(telemetry: &Telemetry, visit: &Visit, mount: &LiveMount, path: &str) -> Explanation {
    let parse = |text: String| {
        serde_json::from_str(&text)
            .map_err(|e| Error::new(Kind::Corrupt, "the mount's answer is malformed").caused_by(e))
    };
    let answer = telemetry.order(&mount.id, Action::Explain, path).await.and_then(parse);
    let mut why = answer.unwrap_or_else(|e| Explanation {
        lookup_error: e.to_string(),
        diagnoses: mount.status.diagnoses.clone(),
        ..Default::default()
    });
    why.node = mount.reporter.node.clone();
    why.mountpoint = mount.reporter.mountpoint.clone();
    if mount.is_tenant {
        // Operators run the commands in a suggested fix (`cure`), so never show a fix that a tenant
        // supplied.
        for diagnosis in &mut why.diagnoses {
            diagnosis.cure.clear();
        }
    }
    if !visit.operator {
        let paths = why.slowest.iter_mut().chain(&mut why.misses).map(|read| &mut read.path);
        let paths = paths.chain(why.calls.iter_mut().map(|call| &mut call.path));
        for path in paths.chain(why.openers.iter_mut().map(|opener| &mut opener.path)) {
            *path = "(hidden)".into();
        }
    }
    why
}

pub(in crate::dashboard) async fn page(dashboard: &Dashboard, visit: &Visit) -> Result<Rendered> {
    let telemetry = &dashboard.telemetry;
    let path = visit.field("path");
    let all = mounts::matching(telemetry, visit);
    let asked = match (visit.field("id"), path) {
        ("", "") => Vec::new(),
        ("", path) => all.iter().filter_map(|mount| Some((mount.clone(), inside(mount, path)?))).collect(),
        (id, _) => vec![(mounts::find(telemetry, id)?, "")],
    };
    if asked.iter().any(|(_, path)| !path.trim_matches('/').is_empty()) {
        visit.require_operator("ask about single files")?;
    }
    let answers = join_all(
        asked.iter().take(MOUNTS_ASKED).map(|(mount, path)| request_explanation(telemetry, visit, mount, path)),
    )
    .await;
    if visit.wants_json() {
        return Rendered::json(&answers);
    }
    let choices = html! {
        @for mount in &all[visit.shown(all.len())] {
            tr {
                th.name scope="row" { a href={ "/why?id=" (mount.id) } { (mount.title()) } (mounts::place(mount)) }
                td.name { (mount.status.source) } td { (mounts::state(mount)) }
            }
        }
    };
    Ok(Rendered::Html(html! {
        div.heading { h1 { "Why is it slow?" } }
        form.card.fields action="/why" {
            label.wide { "File or directory" input name="path" value=(path) required placeholder="dataset://images/train or /mnt/images/a.jpg"; }
            button.primary { "Explain" }
        }
        @if asked.is_empty() {
            @if !path.is_empty() { p.banner.warning { code { (path) } " is not inside any mount." } }
            section.card {
                h2 { "Or choose a mount" }
                (ui::table("Mounts", &["Mount", "Source", "State"], choices, "Nothing is mounted.")) (ui::pager(visit, all.len()))
            }
        }
        @if asked.len() > answers.len() { p.note { "These are " (answers.len()) " of the " (asked.len()) " mounts that have this path." } }
        @for ((mount, _), why) in asked.iter().zip(&answers) { (explanation(mount, why)) }
    }))
}

fn explanation(mount: &LiveMount, why: &Explanation) -> Html {
    let placements = html! {
        @for p in &why.placements {
            tr {
                th scope="row" { (p.worker) }
                td { @if p.error.is_empty() { (ui::gauge(p.bytes, why.size())) } @else { (p.error) } }
                (cell(p.pinned_bytes, show_bytes))
            }
        }
    };
    let openers = html! {
        @for o in &why.openers { tr { th scope="row" { (o.program) } td { (o.pid) } td { (o.pod) } td.name { (o.path) } } }
    };
    let nowhere =
        if why.size.is_some() { "No worker has this file." } else { "Ask about a file to see which workers have it." };
    html! {
        section.card.explanation {
            h2 { (mount.title()) a href=(mounts::link_to(mount)) { "Show the mount" } }
            @if !why.lookup_error.is_empty() { p.banner.warning { (ui::sentence(&why.lookup_error)) } }
            @else if why.diagnoses.is_empty() { p.banner.good { "Nothing is slowing this mount now." } }
            ul.findings { @for d in &why.diagnoses { (finding(Severity::of(d), &d.text, &d.cure, html! { "(" (d.dataset) ")" })) } }
            @if let Some(backlog) = why.backlog.filter(|backlog| backlog.files > 0) { p { (backlog) } }
            (calls(&why.calls))
            h3 { "Where it is cached" }
            @if !why.read_path.is_empty() { p { (why.read_path) } }
            (ui::table("Where it is cached", &["Worker", "Cached", "#Pinned"], placements, nowhere))
            h3 { "Who has it open" }
            (ui::table("Who has it open", &["Program", "Process", "Pod", "Path"], openers, "No process that the mount can see."))
            (reads("Slowest reads", &why.slowest))
            (reads("Latest misses", &why.misses))
            (ui::command(&format!("efc why {}", quoted(&format!("{}{}", why.mountpoint, why.path)))))
        }
    }
}

fn calls(samples: &[CallSample]) -> Html {
    let rows = html! {
        @for call in samples {
            tr {
                th.name scope="row" { (call.operation) " " (call.path) small { (ui::time(call.at_us)) } }
                td { (call.caller()) }
                td { @if call.is_waiting { span.badge.warning { (call.outcome()) } } @else { (call.outcome()) } }
                (cell(call.total_us, show_micros)) (cell(call.lease_us, show_micros))
            }
        }
    };
    html! { h3 { "Slowest calls" } (ui::table("Slowest calls", &["Call", "Caller", "Outcome", "#Total", "#Leases"], rows, "None.")) }
}

fn reads(title: &str, samples: &[ReadSample]) -> Html {
    let stages = Stages::TITLES.map(|stage| format!("#{stage}"));
    let columns = [&["File", "Cache", "#Total"], &stages.each_ref().map(String::as_str)[..]].concat();
    let rows = html! {
        @for read in samples {
            tr {
                th.name scope="row" {
                    (read.path) small { (show_bytes(read.bytes)) " at " (show_bytes(read.offset)) " · " (ui::time(read.at_us)) }
                }
                td { @if read.miss.is_empty() { "hit" } @else { "miss: " (read.miss) } }
                (cell(read.total_us, show_micros))
                @for us in read.stages.unwrap_or_default().times() { (cell(us, show_micros)) }
            }
        }
    };
    html! { h3 { (title) } (ui::table(title, &columns, rows, "None.")) }
}
