//! Runs the read-only S3 benchmark server as a standalone program.

use anyhow::Result;
use clap::Parser;
use efc_testkit::S3Ro;
use std::path::PathBuf;
use std::time::Duration;

/// Serves the directories under DIR as read-only S3 buckets, using as little CPU as possible.
///
/// The first line of output is the endpoint. GET /-/stats shows the counters and GET /-/reset
/// resets them.
#[derive(Parser)]
struct S3RoArgs {
    /// Directory whose sub-directories are the buckets
    dir: PathBuf,
    /// Port on 127.0.0.1 (0 picks a free one)
    #[arg(long, default_value_t = 0)]
    port: u16,
    /// Milliseconds to wait before each response
    #[arg(long, default_value_t = 0.0)]
    latency_ms: f64,
}

fn main() -> Result<()> {
    let args = S3RoArgs::parse();
    let latency = Duration::try_from_secs_f64(args.latency_ms / 1000.0)?;
    let server = S3Ro::start_on(&args.dir, latency, args.port)?;
    println!("{}", server.endpoint());
    server.join();
    Ok(())
}
