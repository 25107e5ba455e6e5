//! Locates the `efc` executable. All processes of a mount and of its embedded cluster run this same
//! program.

use efc_common::Result;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// A path to the running executable that works even if its file was removed or replaced.
pub const RUNNING: &str = "/proc/self/exe";

/// Returns the path from which this program was started. Another version may have replaced the file
/// since.
///
/// # Errors
/// Fails if /proc is not mounted.
pub fn path() -> Result<PathBuf> {
    let path = std::env::current_exe()?;
    // The kernel appends this to the name of a file that was removed or replaced (fs/d_path.c).
    let name = path.as_os_str().as_bytes().strip_suffix(b" (deleted)");
    Ok(name.map_or_else(|| path.clone(), |name| PathBuf::from(OsStr::from_bytes(name))))
}

/// Returns the executable to use for a new process: the file at [`path`] if it exists, or else the
/// running executable.
pub fn to_start() -> PathBuf {
    path().ok().filter(|p| p.exists()).unwrap_or_else(|| RUNNING.into())
}
