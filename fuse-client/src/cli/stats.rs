//! `efc stats`, `efc logs` and `efc bundle`.

use super::StatsArgs;
use crate::control::{self, Request};
use crate::stats::Stats;
use efc_common::cli::Output;
use efc_common::{Error, Kind, Result};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::time::Duration;

/// Shows the statistics of a mount once, or again and again with `--watch`.
pub fn stats(args: &StatsArgs) -> Result<()> {
    let mountpoint = super::mount::absolute(&args.mountpoint)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    loop {
        let stats: Stats = runtime.block_on(control::ask_for(&mountpoint, &Request::Stats))?;
        let text = if args.output == Output::Json {
            serde_json::to_string_pretty(&stats).map_err(|e| Error::new(Kind::Io, "write json").caused_by(e))?
        } else {
            stats.table()
        };
        match args.watch {
            None => {
                println!("{}", text.trim_end());
                return Ok(());
            }
            Some(seconds) => {
                // Clears the screen and goes home.
                print!("\x1b[2J\x1b[H{text}");
                std::thread::sleep(Duration::from_secs(seconds.max(1)));
            }
        }
    }
}

/// Prints the text that a mount answers to `request`.
pub fn print(mountpoint: &Path, request: &Request) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let text: String = runtime.block_on(control::ask_for(&super::mount::absolute(mountpoint)?, request))?;
    match writeln!(std::io::stdout(), "{}", text.trim_end()) {
        Err(e) if e.kind() != ErrorKind::BrokenPipe => Err(e.into()),
        _ => Ok(()),
    }
}
