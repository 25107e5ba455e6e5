//! The Events page, which lists joins, failures, failovers, conflicts, rejected credentials and
//! operator changes, newest first.

use crate::dashboard::query::Visit;
use crate::dashboard::ui;
use crate::dashboard::{Dashboard, Rendered};
use crate::telemetry::history::Series;
use efc_common::Result;
use efc_common::events::EventKind;
use efc_proto::telemetry::Event;
use maud::html;

pub(in crate::dashboard) fn page(dashboard: &Dashboard, visit: &Visit) -> Result<Rendered> {
    dashboard.telemetry.store_events()?;
    let mut events: Vec<Event> = dashboard.telemetry.history.newest_first([Series::Changes, Series::Events])?;
    let kind = visit.field("kind");
    events.retain(|e| ["", &e.kind].contains(&kind) && visit.finds(&[&e.text, &e.author]));
    if visit.wants_json() {
        return Rendered::json(&events);
    }
    let class = |event: &Event| match event.kind.as_str() {
        "death" | "failure" | "refusal" => "critical",
        "failover" | "conflict" => "warning",
        "change" => "notice",
        _ => "",
    };
    let rows = html! {
        @for event in &events[visit.shown(events.len())] {
            tr id={ "event-" (event.at_us) } {
                td { (ui::time(event.at_us)) }
                td { span.badge.(class(event)) { (event.kind) } }
                td.text { (event.text) @if !event.link.is_empty() { " " a href=(event.link) { "Show" } } }
                td { (event.author) }
            }
        }
    };
    let kinds = [&[("", "all")], &EventKind::ALL.map(|kind| (kind.name(), kind.name()))[..]].concat();
    Ok(Rendered::Html(html! {
        (ui::heading("Events", 5, ui::choices(visit, "Kind of event", "kind", &kinds)))
        div.toolbar { (ui::search(visit, "Text or author")) }
        section.card #events {
            (ui::table("Events", &["Time", "Kind", "What happened", "Author"], rows, "No events found."))
            (ui::pager(visit, events.len()))
        }
    }))
}
