//! `efc dirty`, which lists files whose changes have not reached the origin yet.

use super::DirtyArgs;
use crate::control::{self, DirtyReply, Request};
use efc_common::Result;
use efc_common::cli::absolute_path;
use efc_common::printable::printable;
use efc_common::units::show_bytes;
use std::path::PathBuf;

/// Prints the dirty files of a mount, after discarding one if `--discard` is given.
pub fn dirty(args: &DirtyArgs) -> Result<()> {
    let mountpoint = absolute_path(&args.report.mountpoint)?;
    // Shell completion produces paths that include the mountpoint, so accept those too.
    let below = |path: &String| match absolute_path(path).map(|p| p.strip_prefix(&mountpoint).map(Into::into)) {
        Ok(Ok(below)) => below,
        _ => PathBuf::from(path),
    };
    let discard = args.discard.as_ref().map(|path| below(path).to_string_lossy().into_owned());
    let DirtyReply { files, lost, .. } = control::ask(&mountpoint, &Request::Dirty { discard, ended: Vec::new() })?;
    args.report.output.print(&serde_json::json!({ "files": files, "lost": lost }), |_| {
        let lines = files.iter().map(|f| {
            let error = f.error.as_ref().map_or(String::new(), |e| format!(": {e}"));
            printable(&format!("{:>10}  {}{error}", show_bytes(f.bytes), f.path)) + "\n"
        });
        format!("{}{} files have changes that are not uploaded yet", String::from_iter(lines), files.len())
    })
}
