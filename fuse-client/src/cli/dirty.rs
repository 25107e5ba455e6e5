//! `efc dirty`, which lists files whose changes have not reached the origin yet.

use super::DirtyArgs;
use crate::control::{self, DirtyReply, Request};
use efc_common::Result;
use efc_common::cli::{Output, absolute_path, print_line};
use efc_common::units::show_bytes;
use std::path::PathBuf;

/// Prints the dirty files of a mount, after discarding one if `--discard` is given.
pub fn dirty(args: &DirtyArgs) -> Result<()> {
    let mountpoint = absolute_path(&args.mountpoint)?;
    // Shell completion produces paths that include the mountpoint, so accept those too.
    let below = |path: &String| match absolute_path(path).map(|p| p.strip_prefix(&mountpoint).map(Into::into)) {
        Ok(Ok(below)) => below,
        _ => PathBuf::from(path),
    };
    let discard = args.discard.as_ref().map(|path| below(path).to_string_lossy().into_owned());
    let DirtyReply { files, lost, .. } = control::ask(&mountpoint, &Request::Dirty { discard, ended: Vec::new() })?;
    if args.output == Output::Json {
        return print_line(serde_json::json!({ "files": files, "lost": lost }));
    }
    for f in &files {
        print_line(format!(
            "{:>10}  {}{}",
            show_bytes(f.bytes),
            f.path,
            f.error.as_ref().map_or(String::new(), |e| format!(": {e}"))
        ))?;
    }
    print_line(format!("{} files have changes that are not uploaded yet", files.len()))?;
    Ok(())
}
