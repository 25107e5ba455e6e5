//! Checks a run against the *floors*, the performance targets that EFC must reach.
//!
//! A floor is checked only if the run contains its test, phase, latency and peer. The floors assume
//! the default scale and two cores.

use crate::report::{Ratio, Row};
use crate::run::Phase::{self, Cold, Warm};
use crate::run::Test::{self, Find, Rand4k, Seq, Shuffled, Small};
use Bound::{AtLeast, AtMost};
use serde::Serialize;
use serde_json::Value;
use std::fmt;

/// The lowest ratio of EFC's rate to that of the named peer.
const RATIOS: [(&str, Test, Phase, f64); 8] = [
    ("juicefs", Seq, Cold, 1.0),
    ("juicefs", Seq, Warm, 1.2),
    ("juicefs", Small, Cold, 2.0),
    ("juicefs", Small, Warm, 2.0),
    ("juicefs", Rand4k, Cold, 1.0),
    ("juicefs", Find, Cold, 5.0),
    ("ossfs2", Seq, Cold, 1.1),
    ("s3fs", Rand4k, Warm, 1.0),
];
/// The store's latency in milliseconds, and the lowest rate of cold small files per second.
const SMALL_FILE_RATES: [(f64, f64); 3] = [(0.0, 3000.0), (5.0, 2000.0), (20.0, 1800.0)];

/// The limit that a floor sets.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Bound {
    /// The lowest value that passes.
    AtLeast(f64),
    /// The highest value that passes.
    AtMost(f64),
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AtLeast(limit) => write!(f, "at least {limit}"),
            AtMost(limit) => write!(f, "at most {limit}"),
        }
    }
}

/// A performance target, with the measured result.
#[derive(Debug, Clone, Serialize)]
pub struct Floor {
    /// A description of the target.
    pub what: String,
    /// The measured value.
    pub measured: f64,
    /// The required value.
    pub bound: Bound,
    /// Whether EFC met the target.
    pub reached: bool,
}

impl Floor {
    /// Compares a result with its bound.
    pub fn new(what: impl Into<String>, measured: f64, bound: Bound) -> Floor {
        let reached = match bound {
            AtLeast(limit) => measured >= limit,
            AtMost(limit) => measured <= limit,
        };
        Floor { what: what.into(), measured, bound, reached }
    }
}

/// Checks the `floors` of a result, or of each result in an array.
///
/// # Errors
/// Names every floor that was missed.
pub fn enforce(result: &Value) -> anyhow::Result<()> {
    let runs = result.as_array().map_or(std::slice::from_ref(result), Vec::as_slice);
    let floors = runs.iter().filter_map(|run| run["floors"].as_array()).flatten();
    let missed = Vec::from_iter(floors.filter(|f| f["reached"] != true).filter_map(|f| f["what"].as_str()));
    anyhow::ensure!(missed.is_empty(), "EFC has missed these floors: {}", missed.join("; "));
    Ok(())
}

/// Evaluates the floors that apply to a run whose store had a latency of `latency_ms`.
pub fn floors(rows: &[Row], ratios: &[Ratio], latency_ms: f64) -> Vec<Floor> {
    let mut floors = Vec::new();
    for row in rows.iter().filter(|row| row.tool == "efc") {
        let mut check = |what: &str, measured: f64, bound: Bound| {
            let what = format!("{:?} {:?}", row.test, row.phase).to_lowercase() + ": " + what;
            floors.push(Floor::new(what, measured, bound));
        };
        for (peer, test, phase, least) in RATIOS.into_iter().filter(|r| (r.1, r.2) == (row.test, row.phase)) {
            if let Some(ratio) = ratios.iter().find(|r| (r.peer.as_str(), r.test, r.phase) == (peer, test, phase)) {
                check(&format!("rate against {peer}"), ratio.rate, AtLeast(least));
            }
        }
        match (row.test, row.phase) {
            (Seq, Cold) if latency_ms == 0.0 => check("CPU seconds per GiB", row.cpu_s, AtMost(1.3)),
            (Small | Shuffled, Cold) => {
                if let Some((_, least)) = SMALL_FILE_RATES.iter().find(|(ms, _)| *ms == latency_ms) {
                    check("files per second", row.rate, AtLeast(*least));
                }
                if latency_ms == 0.0 {
                    check("CPU seconds per 10,000 files", row.cpu_s, AtMost(4.0));
                }
                check("GETs per file", row.get_per_file, AtMost(1.0));
                check("HEADs per file", row.head_per_file, AtMost(0.0));
                check("LISTs", row.lists, AtMost(11.0));
            }
            (Rand4k, Cold) => check("bytes fetched per byte read", row.fetched_per_byte, AtMost(70.0)),
            _ => {}
        }
    }
    floors
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_missed_floor_fails_the_run() {
        let run = |measured| json!({ "floors": [Floor::new("rate", measured, AtLeast(2.0))] });
        assert!(enforce(&run(2.0)).is_ok());
        for result in [run(1.9), run(f64::NAN), json!([run(3.0), run(1.0)])] {
            assert!(enforce(&result).is_err_and(|e| e.to_string().ends_with("rate")));
        }
    }
}
