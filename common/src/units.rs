//! Parses and formats human-readable sizes and durations, such as `4GiB` and `250ms`.

use crate::{Error, Kind, Result};
use std::time::Duration;

/// Parses a size such as `4096` or `1.5GiB` into bytes.
///
/// The unit is optional and case-insensitive. `KiB`, `MiB`, `GiB` and `TiB` are powers of 1024, and
/// so are their short forms, such as `G` and Kubernetes' `Gi`. `KB`, `MB`, `GB` and `TB` are powers
/// of 1000, and `B` means bytes.
///
/// # Errors
/// [`Kind::Invalid`] if `text` is not a size.
pub fn parse_bytes(text: &str) -> Result<u64> {
    let bad = || Error::new(Kind::Invalid, format!("`{text}` is not a size; use a value such as 512MiB or 4GiB"));
    let t = text.trim();
    let split = t.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(t.len());
    let (number, unit) = t.split_at(split);
    let value: f64 = number.parse().map_err(|_| bad())?;
    let scale: u64 = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" | "ki" | "kib" => 1 << 10,
        "m" | "mi" | "mib" => 1 << 20,
        "g" | "gi" | "gib" => 1 << 30,
        "t" | "ti" | "tib" => 1 << 40,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        _ => return Err(bad()),
    };
    let bytes = value * scale as f64;
    if !(0.0..=u64::MAX as f64 / 2.0).contains(&bytes) {
        return Err(bad());
    }
    Ok(bytes as u64)
}

/// Converts `bytes` to the smallest binary unit, up to TiB, in which the value is below 1024.
/// Returns the value and the unit.
pub fn scaled(bytes: u64) -> (f64, &'static str) {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    (value, UNITS[unit])
}

/// Formats a size with a binary unit and at most one decimal place, such as `1.5 GiB`.
pub fn show_bytes(bytes: u64) -> String {
    let (value, unit) = scaled(bytes);
    if value.fract() < 0.05 { format!("{value:.0} {unit}") } else { format!("{value:.1} {unit}") }
}

/// Formats a duration given in microseconds, such as `4.2 ms` or `17 min`.
pub fn show_micros(us: u64) -> String {
    let (scale, unit) = match us {
        0..1_000 => return format!("{us} µs"),
        1_000..1_000_000 => (1e3, "ms"),
        1_000_000..120_000_000 => (1e6, "s"),
        120_000_000..7_200_000_000 => (60e6, "min"),
        7_200_000_000..172_800_000_000 => (3600e6, "h"),
        _ => (86_400e6, "d"),
    };
    let value = us as f64 / scale;
    format!("{value:.*} {unit}", usize::from(value < 9.95))
}

/// Returns the current Unix time in microseconds.
pub fn now_us() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64)
}

/// Parses a duration with an optional unit: `ms`, `s`, `m`, `h` or `d`. The default is seconds.
///
/// # Errors
/// [`Kind::Invalid`] if `text` is not a duration.
pub fn parse_duration(text: &str) -> Result<Duration> {
    let bad = || Error::new(Kind::Invalid, format!("`{text}` is not a duration; use a value such as 500ms, 10s or 5m"));
    let t = text.trim();
    let split = t.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(t.len());
    let (number, unit) = t.split_at(split);
    let value: f64 = number.parse().map_err(|_| bad())?;
    let scale = match unit.trim() {
        "ms" => 0.001,
        "" | "s" => 1.0,
        "m" => 60.0,
        "h" => 3600.0,
        "d" => 86400.0,
        _ => return Err(bad()),
    };
    let seconds = value * scale;
    if !(0.0..1e10).contains(&seconds) {
        return Err(bad());
    }
    Ok(Duration::from_secs_f64(seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_parsed_and_formatted() {
        for (text, want) in
            [("0", 0), ("4096", 4096), ("4k", 4096), ("1.5GiB", 3 << 29), ("2 MB", 2_000_000), ("16TiB", 16 << 40)]
        {
            assert_eq!(parse_bytes(text).expect(text), want, "{text}");
        }
        for text in ["", "GiB", "-1", "4 parsecs", "1e99", "99999999999TiB"] {
            assert!(parse_bytes(text).is_err_and(|e| e.is(Kind::Invalid)), "{text}");
        }
        assert_eq!((show_bytes(1023), show_bytes(3 << 29)), ("1023 B".into(), "1.5 GiB".into()));
    }

    #[test]
    fn durations_are_parsed() {
        for (text, ms) in [("250ms", 250), ("10", 10_000), ("10s", 10_000), ("1.5m", 90_000), ("1d", 86_400_000)] {
            assert_eq!(parse_duration(text).expect(text), Duration::from_millis(ms), "{text}");
        }
        for text in ["", "s", "-1s", "5 weeks", "1e99"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }
}
