//! Holds a [`Ballast`] for the Python benchmarks.

use clap::Parser;
use efc_bench::ballast::Ballast;

/// Keep memory that the host backs free for a benchmark, until this program is killed.
#[derive(Parser)]
struct Args {
    /// How much, in GiB.
    gib: u64,
}

fn main() {
    let _ballast = Ballast::new(Args::parse().gib << 30);
    println!("ready");
    loop {
        std::thread::park();
    }
}
