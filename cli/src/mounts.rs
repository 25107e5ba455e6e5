//! Local paths inside an EFC mount: which mount they are in, and warm-ups by the process that
//! serves it.
//!
//! A path is looked up as text first, so that a mount that hangs is not touched.

use efc_common::error::Context as _;
use efc_common::{Error, Kind, Result};
use efc_fuse::control::{self, Request};
use efc_fuse::kernel::is_efc;
use efc_proto::telemetry::JobProgress;
use serde::Deserialize;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// A path inside an EFC mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Located {
    /// Where the file system as a whole is mounted.
    pub(crate) mountpoint: PathBuf,
    /// The path in it, relative to its root; empty for the root.
    pub(crate) path: String,
}

/// A line of `/proc/self/mountinfo`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Mount {
    device: Vec<u8>,
    root: PathBuf,
    point: PathBuf,
    ours: bool,
}

/// The EFC mount that `path` is in.
///
/// # Errors
/// [`Kind::Invalid`] for a path that is in none, or whose name is not UTF-8.
pub(crate) fn locate(path: &Path) -> Result<Located> {
    let table = std::fs::read("/proc/self/mountinfo").map_err(Error::from).context("/proc/self/mountinfo")?;
    let mounts = parse_mountinfo(&table);
    let plain = std::path::absolute(path)?;
    if let Some(found) = find(&mounts, &plain) {
        return found;
    }
    // It may lead into a mount by a symbolic link.
    let real = plain.canonicalize().map_err(Error::from).context(format!("{} cannot be found", path.display()))?;
    find(&mounts, &real).unwrap_or_else(|| {
        let what = format!("{} is not inside an EFC mount; give a path in one, or dataset://name/path", path.display());
        Err(Error::new(Kind::Invalid, what))
    })
}

/// The mount on top at `path`, if it is ours; bind mounts are followed to the mount they show a
/// part of.
fn find(mounts: &[Mount], path: &Path) -> Option<Result<Located>> {
    // A later line of the same depth lies on top.
    let top = mounts.iter().filter(|m| path.starts_with(&m.point)).max_by_key(|m| m.point.components().count())?;
    if !top.ours || path.components().any(|c| c == std::path::Component::ParentDir) {
        return None;
    }
    let whole = |m: &&Mount| m.ours && m.device == top.device && m.root == Path::new("/");
    let mountpoint = mounts.iter().rev().find(whole).map_or_else(|| top.point.clone(), |m| m.point.clone());
    let below = path.strip_prefix(&top.point).unwrap_or(Path::new(""));
    let inside = top.root.strip_prefix("/").unwrap_or(&top.root).join(below);
    let inside = inside.as_os_str().as_bytes();
    let inside = inside.strip_suffix(b"/").unwrap_or(inside);
    Some(match std::str::from_utf8(inside) {
        Ok(p) => Ok(Located { mountpoint, path: p.into() }),
        Err(_) => {
            let what = format!("{} is not UTF-8; warm up the directory it is in", path.display());
            Err(Error::new(Kind::Invalid, what))
        }
    })
}

fn parse_mountinfo(table: &[u8]) -> Vec<Mount> {
    let mount = |line: &[u8]| {
        let fields: Vec<&[u8]> = line.split(|b| *b == b' ').collect();
        let dash = fields.iter().position(|f| *f == b"-")?;
        let path = |i: usize| fields.get(i).map(|f| PathBuf::from(unescape(f)));
        Some(Mount {
            device: fields.get(2)?.to_vec(),
            root: path(3)?,
            point: path(4)?,
            ours: is_efc(std::str::from_utf8(fields.get(dash + 1)?).ok()?),
        })
    };
    table.split(|b| *b == b'\n').filter_map(mount).collect()
}

/// Undoes the kernel's `\ooo` for space, tab, newline and backslash.
fn unescape(field: &[u8]) -> OsString {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((first, tail)) = rest.split_first() {
        let octal = |d: &[u8]| std::str::from_utf8(d).ok().and_then(|t| u8::from_str_radix(t, 8).ok());
        match tail.get(..3).and_then(octal).filter(|_| *first == b'\\') {
            Some(byte) => {
                out.push(byte);
                rest = &tail[3..];
            }
            None => {
                out.push(*first);
                rest = tail;
            }
        }
    }
    OsString::from_vec(out)
}

/// A progress line of a warm-up by a mount process: totals so far.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct WarmLine {
    /// Files done.
    pub(crate) files: u64,
    /// Files found.
    pub(crate) files_total: u64,
    /// Bytes done.
    pub(crate) bytes: u64,
    /// Bytes found.
    pub(crate) bytes_total: u64,
    /// Bytes that came from the origin.
    pub(crate) origin_bytes: u64,
    /// Paths that failed so far.
    pub(crate) failed: u64,
    /// Some of them: texts, or objects with `path` and `error`.
    pub(crate) errors: Vec<serde_json::Value>,
    /// The last line.
    pub(crate) done: bool,
}

impl From<JobProgress> for WarmLine {
    fn from(
        JobProgress { files, files_total, bytes, bytes_total, origin_bytes, failed, errors, .. }: JobProgress,
    ) -> WarmLine {
        let errors = errors.into_iter().map(Into::into).collect();
        WarmLine { files, files_total, bytes, bytes_total, origin_bytes, failed, errors, done: false }
    }
}

/// Has the process behind `mountpoint` warm `paths`, and hands each progress line to `each`.
/// Dropping the future ends the work there.
///
/// # Errors
/// Those of [`control::ask`]; [`Kind::Io`] when the process ended before it was done.
pub(crate) async fn warm(mountpoint: &Path, paths: &[String], mut each: impl FnMut(WarmLine)) -> Result<()> {
    let mut outcome = Err(Error::new(Kind::Io, "the mount process ended before the warm-up was done"));
    let request = Request::Warm { paths: paths.to_vec() };
    let asked = control::ask(mountpoint, &request, |value| match serde_json::from_value::<WarmLine>(value) {
        Ok(line) => {
            if line.done {
                outcome = Ok(());
            }
            each(line);
        }
        Err(e) => outcome = Err(Error::new(Kind::Corrupt, "the mount process is of another version").caused_by(e)),
    });
    asked.await.context(mountpoint.display().to_string())?;
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &[u8] = b"20 1 8:1 / / rw - ext4 /dev/a rw\n\
        36 20 0:52 / /mnt/a\\040b rw,nosuid shared:7 - fuse.efc oss://b ro\n\
        37 20 0:52 /sub /bind rw - fuse.efc oss://b ro\n\
        38 36 0:60 / /mnt/a\\040b/x rw - tmpfs tmpfs rw\n\
        garbage\n";

    #[test]
    fn paths_find_their_mount() {
        let mounts = parse_mountinfo(TABLE);
        assert_eq!(mounts.len(), 4);
        let at = |p: &str| find(&mounts, Path::new(p)).map(|l| l.map(|l| (l.mountpoint, l.path)).expect("UTF-8"));
        let point = PathBuf::from("/mnt/a b");
        assert_eq!(at("/mnt/a b"), Some((point.clone(), String::new())));
        assert_eq!(at("/mnt/a b/c/d"), Some((point.clone(), "c/d".into())));
        assert_eq!(at("/bind/y"), Some((point.clone(), "sub/y".into())));
        assert_eq!(at("/bind"), Some((point, "sub".into())));
        assert_eq!([at("/mnt/a b/x/y"), at("/mnt"), at("/mnt/a bc"), at("/mnt/a b/../c")], [None, None, None, None]);
        let odd = PathBuf::from(OsString::from_vec(b"/mnt/a b/\xff".to_vec()));
        assert!(find(&mounts, &odd).is_some_and(|l| l.is_err_and(|e| e.is(Kind::Invalid))));
        assert!(locate(Path::new("/proc")).is_err_and(|e| e.is(Kind::Invalid)));
    }
}
