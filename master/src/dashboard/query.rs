//! Reads the parameters of a dashboard request, and builds links to the same page with other
//! parameters.

use crate::telemetry::frames::{DAY_US, HOUR_US, MINUTE_US, SECOND_US};
use crate::telemetry::history::Series;
use crate::telemetry::{LEVELS, Telemetry};
use efc_common::units::now_us;
use efc_common::{Error, Kind, Result};
use efc_proto::telemetry::PageRequest;
use efc_proto::usage::RowFilter;
use std::collections::BTreeMap;
use std::ops::{Deref, Range};

/// The selectable periods. Each has a name, a length, and the index into [`LEVELS`] of the
/// resolution for its charts.
pub(super) const PERIODS: [(&str, u64, usize); 6] = [
    ("5m", 5 * MINUTE_US, 0),
    ("1h", HOUR_US, 0),
    ("6h", 6 * HOUR_US, 1),
    ("24h", DAY_US, 2),
    ("7d", 7 * DAY_US, 3),
    ("30d", 30 * DAY_US, 3),
];
/// Tables show this many rows at a time.
pub(super) const ROWS_SHOWN: usize = 100;

/// The time range that a page shows.
pub(super) struct Period {
    pub(super) name: &'static str,
    pub(super) times: Range<u64>,
    pub(super) level: usize,
    /// Whether the period ends now, and so advances with each refresh.
    pub(super) is_current: bool,
}

/// A request for a dashboard page, including the visitor's identity.
pub(super) struct Visit(pub(super) PageRequest);

impl Deref for Visit {
    type Target = PageRequest;

    fn deref(&self) -> &PageRequest {
        &self.0
    }
}

/// Builds a URL from a path and query fields. A later field overrides an earlier one of the same
/// name, and empty fields are omitted.
pub(super) fn link<'a>(path: &str, fields: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let mut all = BTreeMap::new();
    all.extend(fields);
    all.retain(|_, value| !value.is_empty());
    if all.is_empty() {
        path.into()
    } else {
        format!("{path}?{}", serde_urlencoded::to_string(all).unwrap_or_default())
    }
}

/// Returns the shortest period that shows all traffic of the last hour. If there was none, returns
/// the shortest period that shows any. `bytes_within` returns the traffic in a period's length.
fn fitting_period(bytes_within: impl Fn(u64) -> Result<u64>) -> Result<&'static str> {
    let wanted = bytes_within(HOUR_US)?.max(1);
    for (name, length, _) in PERIODS {
        if bytes_within(length)? >= wanted {
            return Ok(name);
        }
    }
    Ok(PERIODS[0].0)
}

impl Visit {
    /// Returns a field of the query or form, or an empty string if it is missing.
    pub(super) fn field(&self, name: &str) -> &str {
        self.fields.get(name).map_or("", |value| value.trim())
    }

    /// Returns the new value of a form's field, unless it is still the one that the page showed.
    /// Somebody else may have changed the setting since.
    pub(super) fn edited(&self, name: &str) -> Option<&str> {
        Some(self.field(name)).filter(|value| *value != self.field(&format!("was_{name}")))
    }

    /// Returns whether any of `texts` contains what the visitor has searched for, in any case.
    pub(super) fn finds(&self, texts: &[&str]) -> bool {
        let wanted = self.field("q").to_lowercase();
        texts.iter().any(|text| text.to_lowercase().contains(&wanted))
    }

    pub(super) fn wants_json(&self) -> bool {
        self.field("format") == "json"
    }

    /// Returns a link to this page with some fields changed. Paging and the confirmation message
    /// are reset.
    pub(super) fn with(&self, changes: &[(&str, &str)]) -> String {
        let fields = self.fields.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        link(&self.path, fields.chain([("skip", ""), ("done", "")]).chain(changes.iter().copied()))
    }

    /// Returns the range of rows to show from a table with `rows` rows.
    pub(super) fn shown(&self, rows: usize) -> Range<usize> {
        let skip = self.field("skip").parse().unwrap_or(0).min(rows);
        skip..rows.min(skip + ROWS_SHOWN)
    }

    /// Returns the period that the visitor chose, or else one that fits the data.
    pub(super) fn period(&self, telemetry: &Telemetry) -> Result<Period> {
        let now = LEVELS[0].start_of(now_us());
        let asked = match self.field("period") {
            "" => fitting_period(|length| {
                let sums = telemetry.history.sums(Series::Datasets, &(now - length..now), RowFilter::ALL)?;
                let total = sums.0.total();
                Ok(total.fetched_bytes().saturating_add(total.written_bytes))
            })?,
            name => name,
        };
        let Some((name, length, level)) = PERIODS.into_iter().find(|(name, ..)| *name == asked) else {
            let all = PERIODS.map(|(name, ..)| name).join(", ");
            return Err(Error::new(Kind::Invalid, format!("`{asked}` is not a period; choose one of {all}")));
        };
        let end = self
            .field("until")
            .parse()
            .map_or(now, |seconds: u64| seconds.saturating_mul(SECOND_US).min(now).max(length));
        Ok(Period { name, times: end - length..end, level, is_current: end == now })
    }

    /// Fails unless the visitor has the `admin` role. `what` describes the action in the error
    /// message.
    pub(super) fn require_operator(&self, what: &str) -> Result<()> {
        let refused = || Error::new(Kind::PermissionDenied, format!("only the role `admin` may {what}"));
        self.operator.then_some(()).ok_or_else(refused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_period_fits_the_reads() {
        for (minutes_ago, period) in [(&[][..], "5m"), (&[1, 4, 600], "5m"), (&[1, 20, 600], "1h"), (&[600], "24h")] {
            let reads_within = |length| Ok(minutes_ago.iter().filter(|m| **m * MINUTE_US <= length).count() as u64);
            assert_eq!(fitting_period(reads_within).expect("a period"), period, "{minutes_ago:?}");
        }
    }
}
