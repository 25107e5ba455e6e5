//! `efc stats`, `efc logs` and `efc bundle`.

use super::StatsArgs;
use crate::control::{self, Request};
use crate::kernel::parse_mountinfo;
use crate::questions::{self, Question};
use crate::stats::Stats;
use efc_common::Result;
use efc_common::cli::print_line;
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::time::Duration;

/// Prints the statistics of a mount, repeatedly if `--watch` is given.
pub fn stats(args: &StatsArgs) -> Result<()> {
    let mountpoint = efc_source::spec::absolute(&args.report.mountpoint)?;
    loop {
        let stats = fetch(&mountpoint)?;
        let text = args.report.output.format(&stats, Stats::table)?;
        let Some(seconds) = args.watch else { return print_line(text.trim_end()) };
        // Clear the screen and move the cursor to the top left.
        match write!(std::io::stdout(), "\x1b[2J\x1b[H{text}") {
            Err(e) if e.kind() == ErrorKind::BrokenPipe => return Ok(()),
            written => written?,
        }
        std::thread::sleep(Duration::from_secs(seconds.max(1)));
    }
}

fn fetch(path: &Path) -> Result<Stats> {
    let table = parse_mountinfo(&fs_err::read("/proc/self/mountinfo")?);
    let mut above = table.iter().filter(|mount| mount.is_ours() && path.starts_with(&mount.mountpoint));
    if above.next_back().is_none_or(|mount| control::may_control(&mount.mountpoint)) {
        return control::ask(path, &Request::Stats);
    }
    Ok(Stats { mountpoint: path.display().to_string(), ..questions::ask_about(path.into(), Question::Stats)? })
}

/// Sends `request` to a mount and prints the text of the reply.
pub fn print(mountpoint: &Path, request: &Request) -> Result<()> {
    let text: String = control::ask(&efc_source::spec::absolute(mountpoint)?, request)?;
    print_line(text.trim_end())
}
