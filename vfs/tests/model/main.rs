//! A seeded model test of the whole file system.
//!
//! Several real [`efc_vfs::Vfs`] share a bucket or a NAS in memory, on a paused clock. Applications
//! use them through a model of the kernel's caches. Meanwhile replies are held back and overtake
//! each other, another program changes the origin, an operator refreshes paths, leases are
//! recalled, sessions are lost, leaders change and mount processes die.
//!
//! The test checks the promises of `docs/reference/semantics.md`:
//!
//! - No answer is older than the mount's consistency, its own changes and its refreshes allow.
//! - Every change succeeds once, and reaches the origin.
//! - An open file never turns into another file.
//! - A name may become a symbolic link or an empty directory, but a node never changes its kind.
//! - A renamed directory takes its files along, also those that are open or not yet stored.
//! - Of several writers of one file, none loses its data, and a loser is told.
//! - Every call ends.
//!
//! A second test lets all mounts open, remove and replace one file (see `world/removals.rs`).
//!
//! A third one reads a changing file through a model of the page cache (see `world/pages.rs`):
//!
//! - No read fails, shows zeros that the file never had, or is older than a strict mount allows.
//! - The size of a log never goes back.
//! - A file that has lost its name keeps its pages.
//!
//! A fourth one checks that a bucket holds whole checkpoints and logs (see `world/drafts.rs`).
//!
//! A fifth one loads whole files on read-only mounts, writers and mounts that only look, while the
//! files are replaced, rewritten and moved, also from outside (see `world/versions.rs`). A program
//! gets one version with its size, or an error. It is the newest, unless the mount asks for less.
//!
//! All of them leave out workers, locks, quotas and users' hard links.
//!
//! A failure prints its seed. `EFC_SIM_SEED=n` replays that seed and prints its events, and
//! `EFC_SIM_LOG=debug` adds the log. `EFC_SIM_SEEDS=n` sets the number of seeds.

mod bucket;
mod chance;
mod history;
mod kernel;
mod loads;
mod masters;
mod nas;
mod process;
mod store;
mod world;

use std::iter::repeat_with;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const SEEDS: u64 = 200;
const MAIN_TEST: &str = "mounts_keep_their_promises_whatever_happens";
const REMOVALS_TEST: &str = "open_files_outlast_their_removal";
const PAGES_TEST: &str = "the_page_cache_shows_only_what_the_file_has_held";
const DRAFTS_TEST: &str = "a_checkpoint_is_whole_or_absent";
const VERSIONS_TEST: &str = "a_reader_gets_one_whole_version";
/// Events that the seeds must contain, so that the checks cannot pass for lack of trouble.
const TROUBLE: [&str; 16] = [
    "Dirty(Some",
    "renames the directory",
    ".efc-conflict-",
    "kind: Symlink",
    "kind: Directory",
    "holds back",
    "outside:",
    "refreshed",
    "Recall",
    "fences",
    "in the middle of a write",
    "elects",
    "takes over",
    "resends",
    "defers a write",
    "defers with write-back",
];

fn env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

/// Runs a seed of a test and returns its events. Each seed gets a process, because tokio's random
/// choices depend on how many runtimes the process has had.
fn events_of(test: &str, seed: u64) -> String {
    let mut run = Command::new(std::env::current_exe().expect("the test program"));
    run.args(["--exact", test, "--nocapture"]).env("EFC_SIM_SEED", seed.to_string());
    let output = run.output().expect("run the test program");
    assert!(output.status.success(), "EFC_SIM_SEED={seed}: {}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().filter(|line| line.starts_with('@')).flat_map(|line| [line, "\n"]).collect()
}

/// Is the body of `test`. Runs `world` with the chosen seed, or else with many, whose events must
/// include each `trouble`.
fn explore(test: &str, world: impl AsyncFnOnce() + Send + 'static, trouble: &[&str]) {
    if let Some(seed) = env("EFC_SIM_SEED") {
        return chance::simulate(seed, world);
    }
    let seeds = env("EFC_SIM_SEEDS").unwrap_or(SEEDS);
    let (counts, next) = (Vec::from_iter(trouble.iter().map(|event| (event, AtomicU64::new(0)))), AtomicU64::new(0));
    let run_seeds = || {
        for seed in repeat_with(|| next.fetch_add(1, Relaxed)).take_while(|seed| *seed < seeds) {
            let events = events_of(test, seed);
            for (event, count) in &counts {
                count.fetch_add(events.matches(*event).count() as u64, Relaxed);
            }
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(run_seeds))));
    println!("{seeds} seeds: {counts:?}");
    assert!(counts.iter().all(|(_, count)| count.load(Relaxed) >= seeds / 10), "{counts:?}");
}

#[test]
fn mounts_keep_their_promises_whatever_happens() {
    explore(MAIN_TEST, world::run, &TROUBLE);
}

#[test]
fn open_files_outlast_their_removal() {
    explore(REMOVALS_TEST, world::removals::run, &["has read", "has removed", "origin: link", "holds back"]);
}

#[test]
fn the_page_cache_shows_only_what_the_file_has_held() {
    let trouble = ["lowers its size", "raises its size", "last attempt", "gets no data", "mapped file", "the log"];
    explore(PAGES_TEST, world::pages::run, &trouble);
}

#[test]
fn a_checkpoint_is_whole_or_absent() {
    let of_jobs = ["killed Some", "duplicate", "loses a child", "abandons", "kills a logger", "has loaded"];
    let of_mounts = ["failed true", "goes down", "fences", "takes over"];
    explore(DRAFTS_TEST, world::drafts::run, &[&of_jobs[..], &of_mounts].concat());
}

#[test]
fn a_reader_gets_one_whole_version() {
    let trouble =
        ["renames the folder", "replaces", "shortens", "outside:", "Stale", "takes over", "loses the masters"];
    explore(VERSIONS_TEST, world::versions::run, &trouble);
}

/// Longer runs have found faults with these. A change of timing can make a seed miss its race.
#[test]
fn the_seeds_of_former_faults_pass() {
    let seeds = [
        138, 1136, 1435, 2037, 2691, 3812, 3907, 3919, 4106, 6466, 10056, 10493, 10808, 10996, 11906, 13144, 15314,
        16750,
    ];
    for seed in seeds {
        assert!(events_of(MAIN_TEST, seed).contains("origin:"));
    }
    for seed in [4311, 8294, 11949, 13000, 17489, 18625] {
        assert!(events_of(PAGES_TEST, seed).contains("origin:"));
    }
}

#[test]
fn a_seed_replays_exactly() {
    for seed in 0..10 {
        assert!(
            events_of(MAIN_TEST, seed) == events_of(MAIN_TEST, seed),
            "EFC_SIM_SEED={seed} differs between two runs"
        );
    }
    assert!(events_of(MAIN_TEST, 0) != events_of(MAIN_TEST, 1));
}
