//! `efc dirty`, which lists files whose changes have not reached the origin yet.

use super::DirtyArgs;
use crate::control::{self, Request};
use efc_common::cli::{Output, absolute_path, print_line};
use efc_common::units::show_bytes;
use efc_common::{Error, Kind, Result};
use efc_vfs::Dirty;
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
    let answer: serde_json::Value = control::ask(&mountpoint, &Request::Dirty { discard })?;
    if args.output == Output::Json {
        print_line(answer)?;
        return Ok(());
    }
    let files: Vec<Dirty> = serde_json::from_value(answer["files"].clone())
        .map_err(|e| Error::new(Kind::Corrupt, "the mount process sent an invalid reply").caused_by(e))?;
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
