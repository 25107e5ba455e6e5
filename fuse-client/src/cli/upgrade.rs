//! `efc upgrade`, which replaces the process of a running mount, and `efc history`, which lists
//! past replacements.

use super::{HistoryArgs, UpgradeArgs};
use crate::supervisor::channel::Event;
use crate::supervisor::replace::{events, replace_program};
use efc_common::cli::{Output, absolute_path, print_line};
use efc_common::{Error, Kind, Result};
use efc_source::options::with_absolute_paths;
use efc_source::spec::absolute;
use std::time::{Duration, UNIX_EPOCH};

/// Runs `efc upgrade`.
pub fn upgrade(args: &UpgradeArgs) -> Result<()> {
    let mountpoint = absolute(&args.mountpoint)?;
    let program = args.binary.as_ref().map(absolute_path).transpose()?;
    let event = replace_program(&mountpoint, program, &with_absolute_paths(&args.options)?)?;
    if args.output == Output::Json {
        print_line(json(&event)?)?;
    } else {
        print_line(format!(
            "{}: served by {} (process {}) after a pause of {} ms",
            mountpoint.display(),
            event.text,
            event.pid,
            event.pause_ms
        ))?;
    }
    Ok(())
}

/// Prints the crashes, hangs and upgrades of a mount.
pub fn history(args: &HistoryArgs) -> Result<()> {
    let mountpoint = absolute(&args.mountpoint)?;
    let all = events(&mountpoint)?;
    if args.output == Output::Json {
        print_line(serde_json::json!({ "mountpoint": mountpoint, "events": all }))?;
        return Ok(());
    }
    if all.is_empty() {
        print_line(format!("{}: the mount process has never been replaced", mountpoint.display()))?;
    }
    for e in all {
        let pid = if e.pid == 0 { String::new() } else { format!(", new process {}", e.pid) };
        let at = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(e.at));
        print_line(format!("{at}  {:<14} pause {} ms{pid}  {}", e.what, e.pause_ms, e.text))?;
    }
    Ok(())
}

fn json(event: &Event) -> Result<String> {
    serde_json::to_string(event).map_err(|e| Error::new(Kind::Io, "cannot serialize the event").caused_by(e))
}
