//! `efc upgrade`, which replaces the process of a running mount, and `efc history`, which lists
//! past replacements.

use super::{ReportArgs, UpgradeArgs};
use crate::launch::doubts_of;
use crate::supervisor::channel::Event;
use crate::supervisor::replace::{events, replace_program};
use efc_common::Result;
use efc_common::cli::{absolute_path, warn};
use efc_source::options::with_absolute_paths;
use efc_source::spec::absolute;
use std::time::{Duration, UNIX_EPOCH};

/// Runs `efc upgrade`.
pub fn upgrade(args: &UpgradeArgs) -> Result<()> {
    let mountpoint = absolute(&args.report.mountpoint)?;
    let program = args.binary.as_ref().map(absolute_path).transpose()?;
    let event = replace_program(&mountpoint, program, &with_absolute_paths(&args.options)?)?;
    if !args.options.is_empty() {
        for doubt in doubts_of(&mountpoint) {
            warn(&doubt);
        }
    }
    args.report.output.print(&event, |Event { text, pid, pause_ms, .. }| {
        format!("{}: served by {text} (process {pid}) after a pause of {pause_ms} ms", mountpoint.display())
    })
}

/// Prints the crashes, hangs and upgrades of a mount.
pub fn history(args: &ReportArgs) -> Result<()> {
    let mountpoint = absolute(&args.mountpoint)?;
    let all = events(&mountpoint)?;
    let line = |e: &Event| {
        let pid = if e.pid == 0 { String::new() } else { format!(", new process {}", e.pid) };
        let at = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(e.at));
        format!("{at}  {:<14} pause {} ms{pid}  {}\n", e.what, e.pause_ms, e.text)
    };
    args.output.print(&serde_json::json!({ "mountpoint": mountpoint, "events": all }), |_| match all.is_empty() {
        true => format!("{}: the mount process has never been replaced", mountpoint.display()),
        false => all.iter().map(line).collect(),
    })
}
