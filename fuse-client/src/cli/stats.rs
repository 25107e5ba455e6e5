//! `efc stats`, `efc logs` and `efc bundle`.

use super::StatsArgs;
use crate::control::{self, Request};
use crate::stats::Stats;
use efc_common::cli::{Output, print_line};
use efc_common::{Error, Kind, Result};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::time::Duration;

/// Prints the statistics of a mount, repeatedly if `--watch` is given.
pub fn stats(args: &StatsArgs) -> Result<()> {
    let mountpoint = efc_source::spec::absolute(&args.mountpoint)?;
    loop {
        let stats: Stats = control::ask(&mountpoint, &Request::Stats)?;
        let text = if args.output == Output::Json {
            serde_json::to_string_pretty(&stats).map_err(|e| Error::new(Kind::Io, "write json").caused_by(e))?
        } else {
            stats.table()
        };
        let Some(seconds) = args.watch else { return print_line(text.trim_end()) };
        // Clear the screen and move the cursor to the top left.
        match write!(std::io::stdout(), "\x1b[2J\x1b[H{text}") {
            Err(e) if e.kind() == ErrorKind::BrokenPipe => return Ok(()),
            written => written?,
        }
        std::thread::sleep(Duration::from_secs(seconds.max(1)));
    }
}

/// Sends `request` to a mount and prints the text of the reply.
pub fn print(mountpoint: &Path, request: &Request) -> Result<()> {
    let text: String = control::ask(&efc_source::spec::absolute(mountpoint)?, request)?;
    print_line(text.trim_end())
}
