//! Checks a run against the *floors*, the performance targets that EFC must reach.
//!
//! A floor is checked only if the run contains its test, phase, latency and peer. The floors assume
//! the default scale and two cores.

use crate::report::{Ratio, Row};
use crate::run::Phase::{self, Cold, Warm};
use crate::run::Test::{self, Find, Rand4k, Seq, Shuffled, Small};
use Bound::{AtLeast, AtMost};
use serde::Serialize;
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

/// Evaluates the floors that apply to a run whose store had a latency of `latency_ms`.
pub fn floors(rows: &[Row], ratios: &[Ratio], latency_ms: f64) -> Vec<Floor> {
    let mut floors = Vec::new();
    for row in rows.iter().filter(|row| row.tool == "efc") {
        let mut check = |what: &str, measured: f64, bound: Bound| {
            let reached = match bound {
                AtLeast(limit) => measured >= limit,
                AtMost(limit) => measured <= limit,
            };
            let what = format!("{:?} {:?}", row.test, row.phase).to_lowercase() + ": " + what;
            floors.push(Floor { what, measured, bound, reached });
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
