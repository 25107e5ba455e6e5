//! A deterministic simulation of the lease protocol (see docs/design/leases.md).
//!
//! The real lease engines of the master and the client run in one thread, with a simulated network,
//! clock and origin. Messages are lost, delayed, duplicated and reordered. Networks partition,
//! clocks drift, clients crash or pause, and leaders are deposed without noticing.
//!
//! The simulation checks three properties:
//!
//! - Data that a client serves from its cache matches the origin.
//! - When a client changes something, no other client holds a valid lease on it.
//! - Every operation completes once the faults stop.
//!
//! A failure prints its seed. `EFC_SIM_SEED=n` runs only that seed, `EFC_SIM_SEEDS=n` sets the
//! number of seeds, and `EFC_SIM_LOG=1` prints the events. One test injects protocol bugs to prove
//! that the checks can fail.

mod client;
mod net;
mod origin;
mod world;

use efc_e2e::sized;
use world::{InjectedBug, SimReport, World};

fn env(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|v| v.parse().ok())
}

fn run(seed: u64, broken: Option<InjectedBug>) -> SimReport {
    World::new(seed, broken).run()
}

#[test]
fn clients_never_serve_stale_data_and_every_operation_completes() {
    let seeds = match env("EFC_SIM_SEED") {
        Some(one) => one..one + 1,
        None => 0..env("EFC_SIM_SEEDS").unwrap_or(sized(150, 30)),
    };
    let (begun, count) = (std::time::Instant::now(), seeds.end - seeds.start);
    let mut sum = SimReport::default();
    for seed in seeds {
        let outcome = run(seed, None);
        assert!(outcome.violation.is_none(), "EFC_SIM_SEED={seed}: {}", outcome.violation.unwrap_or_default());
        sum.add(&outcome);
    }
    println!("{count} seeds in {:?}: {sum:?}", begun.elapsed());
    // Make sure that the runs actually exercised the protocol.
    let each = |n: u64| n > count * 2;
    assert!(each(sum.hits) && each(sum.changes) && each(sum.recalls), "{sum:?}");
}

#[test]
fn the_same_seed_reproduces_the_same_run() {
    for seed in 0..5 {
        let (a, b) = (run(seed, None), run(seed, None));
        assert_eq!((a.trace, a.events), (b.trace, b.events), "seed {seed}");
    }
    assert_ne!(run(0, None).trace, run(1, None).trace);
}

#[test]
fn injected_bugs_are_detected() {
    for broken in InjectedBug::ALL {
        let caught = (0..400).find(|&seed| run(seed, Some(broken)).violation.is_some());
        println!("{broken:?}: caught with seed {caught:?}");
        assert!(caught.is_some(), "{broken:?} was not noticed");
    }
}
