//! The Overview page, which shows the waits, the traffic, the estimated savings and the current
//! alerts.

use super::workloads;
use crate::dashboard::query::{Visit, link};
use crate::dashboard::ui::{self, cell, count, percent, prose, severity_class, tile};
use crate::dashboard::{Dashboard, Prices, Rendered};
use crate::telemetry::frames::SECOND_US;
use crate::telemetry::history::Series;
use crate::telemetry::{Alert, Severity, Telemetry};
use efc_common::Result;
use efc_common::units::{show_bytes, show_micros};
use efc_common::usage::{ReadTier, Usage, WaitKind};
use efc_proto::usage::RowFilter;
use maud::{Html, html};
use serde::{Deserialize, Serialize};

const ALERTS_SHOWN: usize = 12;
const WORKLOADS_SHOWN: usize = 5;

/// The overview as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub struct Overview {
    /// A summary of the hit rate, the waits and the most severe alert.
    pub health: String,
    /// The current alerts, most severe first.
    pub alerts: Vec<Alert>,
    /// The total usage during the period.
    pub usage: Usage,
    /// An estimate of what the origin would have charged for the cache hits, minus the price of
    /// the traffic between zones. It can be negative.
    pub saved_dollars: f64,
    /// The number of workers in the ring, which assigns blocks of files to workers.
    pub workers: usize,
    /// The bytes cached on those workers.
    pub used_bytes: u64,
    /// The total capacity of those workers.
    pub capacity_bytes: u64,
    /// The size of the changes that mounts have and origins lack, in bytes.
    pub pending_bytes: u64,
    /// The age of the oldest of those changes, in microseconds.
    pub pending_age_us: u64,
    /// The data of the charts.
    pub timeline: serde_json::Value,
}

fn health(usage: &Usage, alerts: &[Alert]) -> String {
    let served = match usage.hit_rate() {
        None => "Mounts fetched nothing in this period.".into(),
        rate => format!(
            "The workers' cache served {} of the {} that mounts fetched, not counting the kernel's page cache.",
            percent(rate),
            show_bytes(usage.fetched_bytes())
        ),
    };
    let waited = match WaitKind::ALL.into_iter().max_by_key(|kind| usage.waited[*kind]) {
        Some(kind) if usage.wait_us() >= SECOND_US => {
            let all = show_micros(usage.wait_us());
            let most = show_micros(usage.waited[kind]);
            format!(" Applications waited {all}, of which {most} for {}.", kind.title().to_lowercase())
        }
        _ => String::new(),
    };
    format!("{served}{waited} {}", alerts.first().map_or("Nothing needs attention.", |alert| &alert.text))
}

/// Returns the used bytes and the capacity of each worker in the ring. On a worker with disks, only
/// the disks count, because the memory holds copies of their data.
fn capacities(telemetry: &Telemetry) -> Vec<(u64, u64)> {
    let workers = telemetry.node.read(|s| Vec::from_iter(s.workers().filter(|w| w.in_ring()).cloned()));
    let latest = telemetry.latest.lock();
    let used = |id: &String| {
        let tiers = latest.workers.get(id).map_or(&[][..], |stats| &stats.tiers);
        tiers.iter().filter(|tier| tiers.len() == 1 || tier.name != "memory").map(|tier| tier.used).sum()
    };
    workers.iter().map(|w| (used(&w.id.0), w.capacity_bytes)).collect()
}

pub(in crate::dashboard) fn page(dashboard: &Dashboard, visit: &Visit) -> Result<Rendered> {
    let telemetry = &dashboard.telemetry;
    let prices = dashboard.prices;
    let period = visit.period(&dashboard.telemetry)?;
    let usage = telemetry.history.sums(Series::Datasets, &period.times, RowFilter::ALL)?.0.total();
    let points = telemetry.history.timeline(Series::Datasets, &period.times, period.level, RowFilter::ALL)?;
    let alerts = telemetry.alerts()?;
    let workers = capacities(telemetry);
    let backlogs = Vec::from_iter(telemetry.mounts().iter().map(|mount| mount.backlog()));
    let overview = Overview {
        health: health(&usage, &alerts),
        alerts,
        usage,
        saved_dollars: prices.saved(&usage),
        workers: workers.len(),
        used_bytes: workers.iter().map(|(used, _)| used).sum(),
        capacity_bytes: workers.iter().map(|(_, capacity)| capacity).sum(),
        pending_bytes: backlogs.iter().fold(0, |sum, backlog| sum.saturating_add(backlog.bytes)),
        pending_age_us: backlogs.iter().map(|backlog| backlog.age_us).max().unwrap_or(0),
        timeline: ui::chart_data(&points, &period),
    };
    if visit.wants_json() {
        return Rendered::json(&overview);
    }
    let slowest = workloads::select(telemetry, visit, &period)?.rows;
    let all_workloads = link("/workloads", ["period", "until"].map(|name| (name, visit.field(name))));
    Ok(Rendered::Html(html! {
        (ui::heading("Overview", 5, ui::period_picker(visit, &period)))
        p.banner.health.(overview.alerts.first().map_or("good", |a| severity_class(a.severity))) { (overview.health) }
        (tiles(&overview, prices))
        @if !overview.alerts.is_empty() { (alert_list(&overview.alerts)) }
        (ui::charts(&overview.timeline))
        div.pair {
            section.card { h2 { "Tiers" } (tier_table(&usage)) }
            section.card {
                h2 { "Who waits longest" a href=(all_workloads) { "All workloads" } }
                (workloads::short_table(visit, &slowest[..slowest.len().min(WORKLOADS_SHOWN)]))
            }
        }
        (ui::command(&format!("efc top --period {}", period.name)))
    }))
}

fn tiles(overview: &Overview, prices: Prices) -> Html {
    let Overview { usage, used_bytes, capacity_bytes, pending_bytes, pending_age_us, .. } = *overview;
    let (bytes, requests) = usage.saved();
    let dollars = show_dollars(overview.saved_dollars);
    let rates = format!("At ${}/GiB and ${:.2}/M requests", prices.price_per_gib, prices.price_per_million_requests);
    let full = percent(Some(used_bytes as f64 / capacity_bytes as f64));
    html! {
        dl.tiles {
            (tile("Time lost waiting", &show_micros(usage.wait_us()), html! { "longest stall " (show_micros(usage.stall_us)) }))
            (tile("Hit rate", &percent(usage.hit_rate()), html! { "of " (show_bytes(usage.fetched_bytes())) " fetched" }))
            (tile("Origin traffic", &show_bytes(usage.downloaded_bytes), html! { (count(usage.downloads)) " reads, with prefetch" }))
            @let others = usage.store_heads.saturating_add(usage.store_lists).saturating_add(usage.store_writes);
            @if others > 0 {
                (tile("Requests to stores", &count(others.saturating_add(usage.downloads)), html! {
                    (count(usage.downloads)) " GET, " (count(usage.store_heads)) " HEAD, "
                    (count(usage.store_lists)) " LIST, " (count(usage.store_writes)) " writes"
                }))
            }
            (tile("Estimated savings", &dollars, html! {
                span title=(rates) { (show_bytes(bytes)) " and " (count(requests)) " requests" }
            }))
            @if usage.cross_zone_bytes > 0 {
                (tile("Between zones", &show_bytes(usage.cross_zone_bytes), html! {
                    (show_dollars(prices.of_cross_zone_traffic(&usage))) " off the savings"
                }))
            }
            (tile("Pending now", &show_bytes(pending_bytes), html! {
                @if pending_age_us > 0 { "for up to " (show_micros(pending_age_us)) ", " }
                (show_bytes(usage.written_bytes)) " written"
            }))
            (tile("Cache in use", &full, html! { (show_bytes(used_bytes)) " of " (show_bytes(capacity_bytes)) }))
        }
    }
}

fn show_dollars(dollars: f64) -> String {
    let sign = if dollars <= -0.005 { "−" } else { "" };
    format!("{sign}${:.2}", dollars.abs())
}

fn alert_list(alerts: &[Alert]) -> Html {
    html! {
        section.card #alerts {
            h2 { "Alerts" }
            ul.findings {
                @for alert in alerts.iter().take(ALERTS_SHOWN) {
                    (finding(alert.severity, &alert.text, &alert.cure, html! {
                        a href=(alert.link) { @if alert.subject.is_empty() { "Details" } @else { (alert.subject) } }
                    }))
                }
            }
            @if alerts.len() > ALERTS_SHOWN { p { a href="/mounts" { (alerts.len() - ALERTS_SHOWN) " more" } } }
        }
    }
}

/// Renders one item in a list of alerts or diagnoses.
pub(super) fn finding(severity: Severity, text: &str, cure: &str, subject: Html) -> Html {
    let class = severity_class(severity);
    html! { li { span.badge.(class) { (class) } div { strong { (text) } " " (subject) p.muted { (prose(cure)) } } } }
}

/// Formats the bytes that a tier served.
///
/// The kernel only reveals page cache reads for threads that live long enough to be watched. A tiny
/// estimate is their reads of other files, and would suggest that the page cache served nothing.
pub(super) fn show_tier_bytes(usage: &Usage, tier: ReadTier) -> String {
    match (tier, usage[tier].bytes) {
        (ReadTier::PageCache, bytes) if bytes <= usage.fetched_bytes() / 100 => "not counted".into(),
        (ReadTier::PageCache, bytes) => format!("about {}", show_bytes(bytes)),
        (_, bytes) => show_bytes(bytes),
    }
}

fn tier_bytes_cell(usage: &Usage, tier: ReadTier) -> Html {
    match tier {
        ReadTier::PageCache => {
            html! { td.number { data value=(usage[tier].bytes) { (show_tier_bytes(usage, tier)) } } }
        }
        _ => cell(usage[tier].bytes, show_bytes),
    }
}

/// Renders the bytes, requests and wait time of each tier.
pub(super) fn tier_table(usage: &Usage) -> Html {
    let rows = html! {
        @for tier in ReadTier::ALL {
            tr {
                th scope="row" { span.swatch.(tier.name()) {} (tier.title()) }
                (tier_bytes_cell(usage, tier)) (cell(usage[tier].requests, count)) (cell(usage[tier].wait_us, show_micros))
            }
        }
    };
    html! {
        (ui::table("Tiers", &["Tier", "#Bytes", "#Requests", "#Waited"], rows, ""))
        p.note {
            "The hit rate is the share of fetched bytes that the workers had cached. "
            "The kernel does not report reads from its page cache, so they are only estimated for long-running threads. "
            "Read-ahead bytes also count in the tier that they came from."
        }
    }
}
