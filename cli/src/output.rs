//! Formats the values in a command's human-readable result.

use crate::table::TextTable;

/// Formats `name value` lines with the values aligned.
pub(crate) fn fields(rows: &[(&str, String)]) -> String {
    let mut t = TextTable::new(&[]);
    for (k, v) in rows {
        t.row([(*k).to_string(), v.clone()]);
    }
    t.to_string()
}

/// Formats the age of a Unix timestamp, for example `5 min ago`.
pub(crate) fn ago(then_ms: u64) -> String {
    format!("{} ago", span((efc_common::units::now_us() / 1000).saturating_sub(then_ms)))
}

/// Formats a duration in a single unit, for example `90 s` or `2 h`.
pub(crate) fn span(ms: u64) -> String {
    match ms / 1000 {
        0 => format!("{ms} ms"),
        s @ 1..=119 => format!("{s} s"),
        s @ 120..=7199 => format!("{} min", s / 60),
        s @ 7200..=172_799 => format!("{} h", s / 3600),
        s => format!("{} d", s / 86400),
    }
}

/// Formats `part` as a percentage of `whole`, or as `-` if `whole` is zero.
pub(crate) fn percent(part: u64, whole: u64) -> String {
    if whole == 0 {
        return "-".into();
    }
    format!("{:.1}%", 100.0 * part as f64 / whole as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_percentages_and_fields_are_formatted() {
        assert_eq!([12, 90_000, 300_000, 7_200_000, 864_000_000].map(span), ["12 ms", "90 s", "5 min", "2 h", "10 d"]);
        assert_eq!([percent(1, 8), percent(0, 0)], ["12.5%", "-"]);
        assert_eq!(fields(&[("a", "1".into()), ("long", "2".into())]), "a     1\nlong  2\n");
    }
}
