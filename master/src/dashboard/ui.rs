//! HTML components that the dashboard's pages share. The `maud` templates escape every value, and
//! nothing here bypasses that.
//!
//! The content security policy forbids inline styles and scripts. Bars are therefore drawn in SVG,
//! and `assets/script.js` attaches behaviour to `data-` attributes.

use super::query::{PERIODS, Period, ROWS_SHOWN, Visit, link};
use super::web::{ASSETS, LOGIN_PATH};
use super::{ACTION_PATH, PAGES, actions};
use crate::telemetry::frames::{Point, SECOND_US};
use crate::telemetry::{LEVELS, Severity};
use efc_common::id::{ContentId, hex};
use efc_common::units::{now_us, show_bytes, show_micros};
use efc_common::usage::{ReadTier, WaitKind};
use maud::{DOCTYPE, Html, html};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::LazyLock;

/// A hash of the assets. It is added to their URLs so that browsers do not use outdated copies.
static ASSET_VERSION: LazyLock<String> =
    LazyLock::new(|| hex(&ContentId::of(&ASSETS.map(|(.., text)| text.as_bytes())).0[..4]));

/// Wraps the content of a page in a complete HTML document.
pub(super) fn layout(visit: &Visit, main: &Html) -> Html {
    let title = PAGES.iter().find(|(path, _)| *path == visit.path).map(|(_, title)| title);
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { @if let Some(title) = title { (title) " · " } "EFC" }
                link rel="icon" href="/assets/icon.svg";
                link rel="stylesheet" href={ "/assets/style.css?" (*ASSET_VERSION) };
                script src={ "/assets/script.js?" (*ASSET_VERSION) } {}
            }
            body {
                a.skip href="#main" { "Skip to the content" }
                (header(visit))
                main #main {
                    @if let Some(text) = actions::confirmation(visit.field("done")) {
                        p.banner.good role="status" { (text) }
                    }
                    (main)
                }
                footer {
                    "EFC " (env!("CARGO_PKG_VERSION")) " · " a href="/assets/licenses.txt" { "Licences" }
                    @if visit.signed_in { " · Signed in as " (visit.visitor) }
                }
            }
        }
    }
}

fn header(visit: &Visit) -> Html {
    let period = ["period", "until"].map(|name| (name, visit.field(name)));
    html! {
        header {
            a.brand href="/" { img src="/assets/icon.svg" alt="" width="24" height="24"; "EFC" }
            nav aria-label="Pages" {
                @for (path, title) in PAGES {
                    a href=(link(path, period)) aria-current=[(path == visit.path).then_some("page")] { (title) }
                }
            }
            div.tools {
                span #offline.badge.critical role="status" {}
                @if !visit.operator && !visit.visitor.is_empty() { span.badge { "Read-only" } }
                button #pause type="button" aria-pressed="false" { "Pause" }
                button #theme type="button" { "Theme" }
                @if visit.signed_in {
                    form method="post" action=(LOGIN_PATH) { button { "Sign out" } }
                } @else if !visit.operator && !visit.visitor.is_empty() {
                    a.button href=(LOGIN_PATH) { "Sign in" }
                }
            }
        }
    }
}

/// Renders the page title with `tools` beside it. The page refreshes itself every `refresh`
/// seconds.
pub(super) fn heading(title: &str, refresh: u32, tools: Html) -> Html {
    html! { div.heading data-refresh=(refresh) { h1 { (title) } (tools) } }
}

/// Shows the parts of `text` between backticks as code.
pub(super) fn prose(text: &str) -> Html {
    html! { @for (i, part) in text.split('`').enumerate() { @if i % 2 == 1 { code { (part) } } @else { (part) } } }
}

/// Renders an error message as a sentence, with a capital letter and a full stop.
pub(super) fn sentence(message: &str) -> Html {
    let (first, rest) = message.split_at(message.ceil_char_boundary(1));
    prose(&format!("{}{}.", first.to_uppercase(), rest.trim_end_matches('.')))
}

/// Quotes a word for the shell. Names come from other hosts and operators paste the commands, so an
/// unquoted name could inject shell code.
pub(super) fn quoted(word: &str) -> String {
    if !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "/:=._-".contains(c)) {
        return word.into();
    }
    // Also break up braces, which could be mistaken for the `{NAME}` placeholders of `action`.
    format!("'{}'", word.replace(char::is_control, "?").replace('\'', r"'\''").replace('{', "{''"))
}

/// Renders a shell command with a copy button.
pub(super) fn command(text: &str) -> Html {
    html! { span.command { code data-command=(text) { (text) } button type="button" data-copy { "Copy" } } }
}

/// Renders a form that posts an action, next to the equivalent shell command `same_as`. The browser
/// replaces each `{NAME}` in the command with the value of that field.
pub(super) fn action(visit: &Visit, name: &str, id: &str, button: &str, fields: Html, same_as: &str) -> Html {
    let is_drastic = matches!(name, "delete" | "drain" | "forget" | "unpin" | "upgrade");
    let effect = if name == "forget" { "This also revokes the worker's certificate. " } else { "" };
    html! {
        form.fields id={ (name) "-" (id) } method="post" action=(ACTION_PATH)
            data-confirm=[is_drastic.then(|| format!("{button}? {effect}This is the same as:\n{same_as}"))] {
            input type="hidden" name="do" value=(name);
            input type="hidden" name="id" value=(id);
            (fields)
            button.primary[!is_drastic] disabled[!visit.operator] { (button) }
            (command(same_as))
        }
    }
}

/// Renders a field that edits a setting. See [`Visit::edited`]. `flag` precedes its value in the
/// shell command, where an emptied field stands for 0.
pub(super) fn setting(title: &str, name: &str, value: &str, flag: &str, if_empty: &str) -> Html {
    html! {
        label { (title) input name=(name) value=(value) placeholder=(if_empty) data-flag=(flag) data-was=(value); }
        input type="hidden" name={ "was_" (name) } value=(value);
    }
}

/// Renders the fields for the rate limits. `value` returns the current one of each option.
pub(super) fn limits<'a>(prefix: &str, value: impl Fn(&str) -> Option<&'a str>) -> Html {
    html! {
        @for (title, name) in [("Bytes/s", "bandwidth"), ("Requests/s", "request_rate")] {
            (setting(title, name, value(name).filter(|rate| *rate != "0").unwrap_or(""), &format!("{prefix}{name}="), "no limit"))
        }
    }
}

/// Renders a table that scrolls sideways on a narrow screen. A leading `#` in a title marks a
/// numeric column.
pub(super) fn table(label: &str, columns: &[&str], rows: Html, if_empty: &str) -> Html {
    let head =
        html! { @for c in columns { th.number[c.starts_with('#')] scope="col" { (c.trim_start_matches('#')) } } };
    table_with(label, head, rows, if_empty)
}

pub(super) fn table_with(label: &str, head: Html, rows: Html, if_empty: &str) -> Html {
    html! {
        @if is_empty(&rows) { p.empty { (prose(if_empty)) } } @else {
            div.scroll role="group" aria-label=(label) tabindex="0" { table { thead { tr { (head) } } tbody { (rows) } } }
        }
    }
}

/// Returns whether a template has rendered nothing. `maud` shows the text only to its owner.
pub(super) fn is_empty(html: &Html) -> bool {
    html.clone().into_string().is_empty()
}

/// Renders the Previous and Next links of a long table.
pub(super) fn pager(visit: &Visit, rows: usize) -> Html {
    let Range { start, end } = visit.shown(rows);
    let from = |row: usize| visit.with(&[("skip", &row.to_string())]);
    html! {
        @if end - start < rows {
            p.pager {
                @if start > 0 { a.button href=(from(start.saturating_sub(ROWS_SHOWN))) { "Previous" } }
                (count(start as u64 + 1)) " to " (count(end as u64)) " of " (count(rows as u64))
                @if end < rows { a.button href=(from(end)) { "Next" } }
            }
        }
    }
}

/// Renders a search box that preserves the page's other query fields.
pub(super) fn search(visit: &Visit, hint: &str) -> Html {
    html! {
        form.search #search role="search" action=(visit.path) {
            @for (name, value) in visit.fields.iter().filter(|(name, _)| !["q", "skip", "done"].contains(&name.as_str())) {
                input type="hidden" name=(name) value=(value);
            }
            input type="search" name="q" value=(visit.field("q")) placeholder=(hint) aria-label=(hint);
            button { "Filter" }
        }
    }
}

/// Renders links that set `field` to one of several values. `all` holds (value, title) pairs.
pub(super) fn choices(visit: &Visit, label: &str, field: &str, all: &[(&str, &str)]) -> Html {
    html! {
        nav.choices aria-label=(label) {
            @for (value, title) in all {
                a href=(visit.with(&[(field, value)])) aria-current=[(visit.field(field) == *value).then_some("true")] { (title) }
            }
        }
    }
}

pub(super) fn period_picker(visit: &Visit, period: &Period) -> Html {
    let Range { start, end } = period.times;
    let until = |us: u64| visit.with(&[("period", period.name), ("until", &(us / SECOND_US).to_string())]);
    html! {
        nav.choices aria-label="Period" {
            a href=(until(start)) aria-label="Earlier" { "‹" }
            @for (name, ..) in PERIODS {
                a href=(visit.with(&[("period", name)])) aria-current=[(name == period.name).then_some("true")] { (name) }
            }
            @if !period.is_current {
                a href=(until(2 * end - start)) aria-label="Later" { "›" }
                a href=(visit.with(&[("until", "")])) { "Now" }
            }
        }
    }
}

/// Renders a timestamp, which the browser converts to the local time zone.
pub(super) fn time(at_us: u64) -> Html {
    html! { span.time data-time=(at_us / 1000) { (show_micros(now_us().saturating_sub(at_us))) " ago" } }
}

/// Formats a number with thousands separators.
pub(super) fn count(n: u64) -> String {
    if n < 1000 { n.to_string() } else { format!("{},{:03}", count(n / 1000), n % 1000) }
}

/// Formats a fraction as a percentage. It rounds down, so 100% really means all.
pub(super) fn percent(share: Option<f64>) -> String {
    share.filter(|share| share.is_finite()).map_or("–".into(), |share| format!("{}%", (share * 100.0).floor()))
}

/// Renders a numeric table cell, with a dash for zero. The `<data>` element holds the exact value.
pub(super) fn cell(value: u64, show: fn(u64) -> String) -> Html {
    html! { td.number { data value=(value) { @if value == 0 { span.muted { "–" } } @else { (show(value)) } } } }
}

/// Renders a stacked bar. Each part has a CSS class and a size.
pub(super) fn bar(parts: &[(&str, u64)], whole: u64) -> Html {
    let share = |size: u64| 100.0 * size as f64 / whole.max(1) as f64;
    html! {
        svg.bar viewBox="0 0 100 1" preserveAspectRatio="none" aria-hidden="true" {
            @for (i, (class, size)) in parts.iter().enumerate().filter(|(_, part)| part.1 > 0) {
                @let before: f64 = parts[..i].iter().map(|part| share(part.1)).sum();
                rect class=(class) x=(format!("{before:.1}")) width=(format!("{:.1}", share(*size))) height="1" {}
            }
        }
    }
}

/// Renders a bar and a label for `used` out of `whole` bytes.
pub(super) fn gauge(used: u64, whole: u64) -> Html {
    html! { span.gauge { (bar(&[("used", used)], whole)) (show_bytes(used)) " of " (show_bytes(whole)) } }
}

pub(super) fn tile(title: &str, value: &str, note: Html) -> Html {
    html! { div.tile { dt { (title) } dd.value { (value) } dd.note { (note) } } }
}

pub(super) fn severity_class(severity: Severity) -> &'static str {
    match severity {
        Severity::Critical => "critical",
        Severity::Warning => "warning",
        Severity::Notice => "notice",
    }
}

/// Returns the throughput and the wait times at each step of a period. Steps without data are
/// `null`.
pub(super) fn chart_data(points: &BTreeMap<u64, Point>, period: &Period) -> Value {
    let layer = |name: &str, title: &str, unit: &str, of: &dyn Fn(&Point) -> u64| {
        let rates = Vec::from_iter(points.values().map(|p| of(p).checked_div(p.seconds)));
        json!({ "name": name, "title": title, unit: rates })
    };
    json!({
        "start": points.keys().next().map_or(0, |at| at / SECOND_US),
        "step": LEVELS[period.level].span_us / SECOND_US,
        "tiers": ReadTier::FETCHED.map(|t| layer(t.name(), t.title(), "bytes_per_s", &|p| p.usage[t].bytes)),
        "writes": [layer("write", "Written", "bytes_per_s", &|p| p.usage.written_bytes)],
        "waits": WaitKind::ALL.map(|k| layer(k.name(), k.title(), "wait_us_per_s", &|p| p.usage.waited[k])),
    })
}

pub(super) fn charts(data: &Value) -> Html {
    let all = [
        ("wait", "Threads waiting"),
        ("share", "Hit rate by tier"),
        ("read", "Read throughput"),
        ("written", "Write throughput"),
    ];
    html! {
        div.charts #charts data-points=(data) {
            @for (kind, title) in all {
                section.card {
                    h2 { (title) }
                    div.chart id={ "chart-" (kind) } data-chart=(kind) role="img"
                        aria-label={ (title) " over time. The tables on this page have the totals." } {}
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_shell_reads_a_quoted_word_back() {
        for word in ["/mnt/a", "", "a b", "'; echo x #", "$(id)`id`", "{path}"] {
            let script = format!("printf %s {}", super::quoted(word).replace("{path}", "'"));
            let out = std::process::Command::new("sh").args(["-c", &script]).output().expect("sh");
            assert_eq!(String::from_utf8_lossy(&out.stdout), word);
        }
    }
}
