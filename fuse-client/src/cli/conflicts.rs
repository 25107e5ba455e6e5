//! `efc conflicts`, which lists the conflict files below a directory.

use super::ConflictsArgs;
use efc_common::Result;
use efc_common::own_names::original_of_conflict;
use efc_common::printable::printable;
use efc_common::units::show_bytes;
use serde::Serialize;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

#[derive(Serialize)]
struct Conflict {
    path: String,
    /// The path of the file whose name it has lost.
    original: String,
    bytes: u64,
}

/// Prints the conflict files. Any mount may have made them, so only a walk can find them all.
pub(super) fn conflicts(args: &ConflictsArgs) -> Result<()> {
    let found = find(&args.path)?;
    args.output.print(&serde_json::json!({ "conflicts": found }), |_| {
        let lines = found.iter().map(|file| format!("{:>10}  {}\n", show_bytes(file.bytes), printable(&file.path)));
        format!("{}{} conflict files", String::from_iter(lines), found.len())
    })
}

fn find(top: &Path) -> Result<Vec<Conflict>> {
    let mut found = Vec::new();
    let mut dirs = vec![top.to_path_buf()];
    while let Some(dir) = dirs.pop() {
        for entry in fs_err::read_dir(&dir)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                dirs.push(entry.path());
            } else if let Some(original) = original_of_conflict(entry.file_name().as_bytes()) {
                found.push(Conflict {
                    path: entry.path().to_string_lossy().into(),
                    original: dir.join(OsStr::from_bytes(original)).to_string_lossy().into(),
                    bytes: entry.metadata()?.len(),
                });
            }
        }
    }
    found.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(found)
}
