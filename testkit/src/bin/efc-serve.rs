//! Runs a third-party test server in the foreground, for use by scripts.
//!
//! It prints the connection settings as `name=value` lines, followed by `ready=1`. It stops the
//! server on SIGTERM or SIGINT, or when its parent process dies.

use anyhow::Result;
use clap::{Parser, Subcommand};
use efc_testkit::{Ganesha, Moto, S3Target, Weed};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{SigSet, Signal};
use std::io::Write;
use std::path::PathBuf;

/// Runs a third-party test server on free loopback ports until it is interrupted.
#[derive(Parser)]
struct ServeArgs {
    #[command(subcommand)]
    server: Server,
}

#[derive(Subcommand)]
enum Server {
    /// Run SeaweedFS as an S3 server
    Weed,
    /// Run moto as an S3 server
    Moto,
    /// Export a directory with nfs-ganesha
    Ganesha {
        /// Directory to export
        dir: PathBuf,
    },
}

fn main() -> Result<()> {
    let args = ServeArgs::parse();
    let mut stops = SigSet::empty();
    stops.add(Signal::SIGTERM);
    stops.add(Signal::SIGINT);
    // Block the signals before any thread starts, so that only `wait` receives them.
    stops.thread_block()?;
    set_pdeathsig(Signal::SIGTERM)?;
    match args.server {
        Server::Weed => {
            let server = Weed::start()?;
            serve(&s3_lines(&server.target()), &stops)
        }
        Server::Moto => {
            let server = Moto::start()?;
            serve(&s3_lines(&server.target()), &stops)
        }
        Server::Ganesha { dir } => {
            let server = Ganesha::start(&dir)?;
            serve(&[("url", server.url()), ("mount_port", server.mount_port().to_string())], &stops)
        }
    }
}

fn s3_lines(target: &S3Target) -> [(&'static str, String); 4] {
    [
        ("endpoint", target.endpoint.clone()),
        ("region", target.region.clone()),
        ("key_id", target.key_id.clone()),
        ("secret", target.secret.clone()),
    ]
}

fn serve(lines: &[(&str, String)], stops: &SigSet) -> Result<()> {
    let mut out = std::io::stdout().lock();
    for (name, value) in lines {
        writeln!(out, "{name}={value}")?;
    }
    writeln!(out, "ready=1")?;
    out.flush()?;
    stops.wait()?;
    Ok(())
}
