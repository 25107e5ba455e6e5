//! Turns measurements into a report.
//!
//! The report has a table for each test and EFC's ratio to each *peer* (another file system). It
//! also lists the *floors*, which are the performance targets that EFC must reach.
//!
//! Each number is the median over all rounds. A ratio above 1 always means that EFC is better.

use crate::floors::Floor;
use crate::run::{Measurement, Phase, Test};
use efc_testkit::S3RoStats;
use serde::Serialize;
use std::fmt::Write as _;

/// The medians for one file system in one phase of a test.
#[derive(Debug, Clone, Serialize)]
pub struct Row {
    /// The name of the file system.
    pub tool: String,
    /// The test that ran.
    pub test: Test,
    /// The phase of the test.
    pub phase: Phase,
    /// The number of rounds measured.
    pub rounds: usize,
    /// The test's main result: MiB/s (seq), files/s (small, find) or reads/s (random).
    pub rate: f64,
    /// MiB read per second.
    pub mib_per_s: f64,
    /// The 99th percentile latency of an operation in microseconds.
    pub p99_us: f64,
    /// Daemon CPU seconds per GiB of the large file, or per 10,000 files.
    pub cpu_s: f64,
    /// GETs per file.
    pub get_per_file: f64,
    /// HEADs per file.
    pub head_per_file: f64,
    /// The total number of LISTs.
    pub lists: f64,
    /// Bytes fetched from the origin per byte read.
    pub fetched_per_byte: f64,
    /// FUSE requests per file, or per read in the random tests. Only EFC reports them.
    pub fuse_per_file: Option<f64>,
}

/// A comparison of EFC with one peer.
#[derive(Debug, Clone, Serialize)]
pub struct Ratio {
    /// The name of the peer.
    pub peer: String,
    /// The test that ran.
    pub test: Test,
    /// The phase of the test.
    pub phase: Phase,
    /// EFC's rate divided by the peer's. Above 1, EFC is faster.
    pub rate: f64,
    /// The peer's CPU time divided by EFC's. Above 1, EFC uses less. `None` if EFC used less than
    /// one clock tick.
    pub cpu: Option<f64>,
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => 0.0,
        n if n % 2 == 1 => values[n / 2],
        n => (values[n / 2 - 1] + values[n / 2]) / 2.0,
    }
}

/// Summarises the measurements in rows, sorted by test, phase and first appearance of the tool.
pub fn rows(all: &[Measurement]) -> Vec<Row> {
    let mut keys: Vec<(Test, Phase, &str)> = Vec::new();
    for m in all.iter().filter(|m| m.round == 0) {
        keys.push((m.test, m.phase, &m.tool));
    }
    keys.sort_by_key(|(test, phase, _)| (*test, *phase));
    let row = |(test, phase, tool): (Test, Phase, &str)| {
        let of: Vec<&Measurement> =
            all.iter().filter(|m| (m.test, m.phase, m.tool.as_str()) == (test, phase, tool)).collect();
        let mid = |f: &dyn Fn(&Measurement) -> f64| median(of.iter().map(|m| f(m)).collect());
        let files = |m: &Measurement| if test.is_random() { 1.0 } else { m.ops.max(1) as f64 };
        let served = |f: fn(&S3RoStats) -> u64| mid(&|m| f(&m.origin) as f64 / files(m));
        let mib = |m: &Measurement| m.bytes as f64 / (1 << 20) as f64;
        Row {
            tool: tool.into(),
            test,
            phase,
            rounds: of.len(),
            rate: mid(&|m| if test == Test::Seq { mib(m) / m.seconds } else { m.ops as f64 / m.seconds }),
            mib_per_s: mid(&|m| mib(m) / m.seconds),
            p99_us: mid(&|m| m.p99_us as f64),
            cpu_s: mid(&|m| match test == Test::Seq || test.is_random() {
                true => m.daemon_cpu_s * 1024.0 / mib(m),
                false => m.daemon_cpu_s * 10_000.0 / files(m),
            }),
            get_per_file: served(|s| s.get),
            head_per_file: served(|s| s.head),
            lists: mid(&|m| m.origin.list as f64),
            fetched_per_byte: mid(&|m| if m.bytes == 0 { 0.0 } else { m.origin.bytes as f64 / m.bytes as f64 }),
            fuse_per_file: of.first().and_then(|m| m.fuse_requests.as_ref()).map(|_| {
                mid(&|m| m.fuse_requests.iter().flat_map(|f| f.values()).sum::<u64>() as f64 / m.ops.max(1) as f64)
            }),
        }
    };
    keys.into_iter().map(row).collect()
}

/// Compares the tool named `efc` with every other tool in each phase.
pub fn ratios(rows: &[Row]) -> Vec<Ratio> {
    let mut out = Vec::new();
    for efc in rows.iter().filter(|r| r.tool == "efc") {
        for peer in rows.iter().filter(|r| r.tool != "efc" && (r.test, r.phase) == (efc.test, efc.phase)) {
            out.push(Ratio {
                peer: peer.tool.clone(),
                test: efc.test,
                phase: efc.phase,
                rate: efc.rate / peer.rate.max(1e-9),
                cpu: (efc.cpu_s > 0.0).then(|| peer.cpu_s / efc.cpu_s),
            });
        }
    }
    out
}

/// Returns a test's title, the unit of its rate, and the unit of its CPU cost.
fn title(test: Test) -> (&'static str, &'static str, &'static str) {
    match test {
        Test::Seq => ("sequential read of the large file", "MiB/s", "CPU s/GiB"),
        Test::Small => ("small files: open, read, close", "files/s", "CPU s/10k"),
        Test::Shuffled => ("small files in shuffled order", "files/s", "CPU s/10k"),
        Test::Rand4k => ("random 4 KiB", "reads/s", "CPU s/GiB"),
        Test::Rand256k => ("random 256 KiB", "reads/s", "CPU s/GiB"),
        Test::Find => ("find with sizes, one directory", "files/s", "CPU s/10k"),
        Test::Findtree => ("find with sizes, tree", "files/s", "CPU s/10k"),
    }
}

fn number(n: f64) -> String {
    match n {
        0.0 => "0".into(),
        n if n < 10.0 => format!("{n:.2}"),
        n if n < 100.0 => format!("{n:.1}"),
        n => format!("{n:.0}"),
    }
}

/// Formats the results as human-readable tables.
pub fn table(rows: &[Row], ratios: &[Ratio], floors: &[Floor]) -> String {
    let mut t = String::new();
    // Writing to a String cannot fail.
    let mut line = |text: String| {
        let _ = writeln!(t, "{}", text.trim_end());
    };
    let mut last = None;
    for r in rows {
        let (name, unit, cpu) = title(r.test);
        if last != Some(r.test) {
            line(format!(
                "\n{name:<35}{unit:>10}{:>9}{cpu:>11}{:>10}{:>10}{:>7}{:>10}{:>10}  EFC/peer: rate, CPU saved",
                "p99 us", "GET/file", "HEAD/file", "LISTs", "B/B read", "FUSE/file"
            ));
            last = Some(r.test);
        }
        let fuse = r.fuse_per_file.map_or("-".into(), number);
        let phase = format!("{:?}", r.phase).to_lowercase();
        let ratio = ratios.iter().find(|x| x.peer == r.tool && (x.test, x.phase) == (r.test, r.phase));
        let ratio = ratio.map_or(String::new(), |x| {
            format!("{}x, {}", number(x.rate), x.cpu.map_or("-".into(), |c| number(c) + "x"))
        });
        // Per-file request counts mean nothing in a random read test, so show them as 0.
        let per = |n: f64| number(if r.test.is_random() { 0.0 } else { n });
        line(format!(
            "  {phase:<8}{:<25}{:>10}{:>9}{:>11}{:>10}{:>10}{:>7}{:>10}{:>10}  {ratio}",
            r.tool,
            number(r.rate),
            number(r.p99_us),
            number(r.cpu_s),
            per(r.get_per_file),
            per(r.head_per_file),
            number(r.lists),
            number(r.fetched_per_byte),
            fuse
        ));
    }
    if !floors.is_empty() {
        line("\nfloors".into());
    }
    for f in floors {
        let verdict = if f.reached { "reached" } else { "MISSED" };
        line(format!("  {:<54}{:>8}  {:<15}{verdict}", f.what, number(f.measured), f.bound.to_string()));
    }
    t
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::floors::floors;

    fn measured(tool: &str, round: usize, seconds: f64, cpu: f64) -> Measurement {
        Measurement {
            tool: tool.into(),
            test: Test::Small,
            phase: Phase::Cold,
            round,
            ops: 1000,
            bytes: 1 << 30,
            seconds,
            p99_us: 5,
            daemon_cpu_s: cpu,
            origin: S3RoStats { serial: 0, get: 1000, head: 2000, list: 2, other: 0, bytes: 1 << 31 },
            fuse_requests: (tool == "efc").then(|| [("read".to_string(), 3000)].into()),
            load: 0.0,
            stolen_s: 0.0,
        }
    }

    #[test]
    fn report_computes_medians_ratios_and_floors() {
        let all = [
            measured("efc", 0, 1.0, 0.5),
            measured("juicefs", 0, 3.0, 2.0),
            measured("efc", 1, 9.0, 0.5),
            measured("juicefs", 1, 3.0, 2.0),
            measured("efc", 2, 1.0, 0.5),
        ];
        let rows = rows(&all);
        assert_eq!(rows.len(), 2);
        let efc = &rows[0];
        assert_eq!((efc.rate, efc.rounds, efc.cpu_s), (1000.0, 3, 5.0));
        assert_eq!((efc.get_per_file, efc.head_per_file, efc.lists), (1.0, 2.0, 2.0));
        assert_eq!((efc.fetched_per_byte, efc.fuse_per_file, rows[1].fuse_per_file), (2.0, Some(3.0), None));
        let ratios = ratios(&rows);
        assert_eq!(ratios.len(), 1);
        assert!((ratios[0].rate - 3.0).abs() < 1e-9 && ratios[0].cpu == Some(4.0));
        let floors = floors(&rows, &ratios, 1.0);
        let verdicts = Vec::from_iter(floors.iter().map(|f| (f.what.as_str(), f.reached)));
        let (rate, gets) = ("small cold: rate against juicefs", "small cold: GETs per file");
        assert_eq!(
            verdicts,
            [(rate, true), (gets, true), ("small cold: HEADs per file", false), ("small cold: LISTs", true)]
        );
        let text = table(&rows, &ratios, &floors);
        assert!(text.contains("3.00x, 4.00x") && text.contains("reached"), "{text}");
    }

    #[test]
    fn a_missed_floor_is_reported() {
        let rows = rows(&[measured("efc", 0, 2.0, 0.0), measured("juicefs", 0, 3.0, 2.0)]);
        let ratios = ratios(&rows);
        let floors = floors(&rows, &ratios, 0.0);
        assert!(!floors[0].reached && table(&rows, &ratios, &floors).contains("MISSED"));
    }
}
