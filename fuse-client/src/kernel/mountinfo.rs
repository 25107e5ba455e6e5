//! Reads the mount table from `/proc/PID/mountinfo` (see proc(5)). Nothing here sends a request to
//! a mounted file system, so it is safe to use on a mount that hangs.

use efc_common::Result;
use fs_err as fs;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// The name of the directory beside a shared mount's own, at which its EROFS view is mounted.
pub(crate) const VIEW: &str = "view";

/// One line of `/proc/PID/mountinfo`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountInfo {
    /// The major and minor number of the file system.
    pub device: (u32, u32),
    /// The directory within the file system that is visible at the mount point.
    pub root: PathBuf,
    /// Where it is mounted.
    pub mountpoint: PathBuf,
    /// The type, such as `fuse.efc`.
    pub fs_type: String,
    pub(super) source: String,
    /// The file system's options, separated by commas.
    pub(crate) options: String,
}

/// Returns the mount point of the FUSE mount that serves an EROFS view, given the view's type and
/// source in the mount table. Returns `None` for any other mount.
pub(super) fn image_of_view(fs_type: &str, source: &Path) -> Option<PathBuf> {
    let shared = crate::dirs::shared_mounts();
    if fs_type != "erofs" {
        return None;
    }
    let key = source.strip_prefix(&shared).ok()?.iter().next()?;
    Some(shared.join(key).join("mnt"))
}

/// Returns the topmost mount at exactly this path.
pub(super) fn find(mountpoint: &Path) -> Result<Option<MountInfo>> {
    if mounted_at_by_statx(mountpoint) == Some(None) {
        return Ok(None);
    }
    let text = fs::read("/proc/self/mountinfo")?;
    let is_there = |line: &&[u8]| {
        let field = line.split(|b| *b == b' ').nth(4);
        field.is_some_and(|field| unescape(field) == mountpoint.as_os_str().as_bytes())
    };
    // Later mounts hide earlier ones, so search from the end.
    Ok(text.split(|b| *b == b'\n').rev().find(is_there).and_then(parse_line))
}

/// Returns the device number of the mount at exactly this path, if there is one.
///
/// # Errors
/// Fails if `/proc/self/mountinfo` is needed and cannot be read.
pub(crate) fn mounted_at(path: &Path) -> Result<Option<(u32, u32)>> {
    match mounted_at_by_statx(path) {
        Some(device) => Ok(device),
        None => Ok(find(path)?.map(|there| there.device)),
    }
}

/// The fast path of [`mounted_at`]. Hosts can have hundreds of mounts, which makes the mount table
/// slow to read. statx(2) identifies a mount point without a request to the file system. Returns
/// `None` if statx cannot decide, as on Linux before 5.8.
fn mounted_at_by_statx(path: &Path) -> Option<Option<(u32, u32)>> {
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
    match statx(CWD, path, flags, StatxFlags::empty()) {
        Ok(stat) if stat.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT) => {
            let is_root = stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT);
            Some(is_root.then_some((stat.stx_dev_major, stat.stx_dev_minor)))
        }
        Err(rustix::io::Errno::NOENT) => Some(None),
        _ => None,
    }
}

/// Returns all mounts that are visible to this process.
///
/// # Errors
/// Fails if the mount table cannot be read.
pub(super) fn mount_infos() -> Result<Vec<MountInfo>> {
    mounts_of("/proc/self")
}

/// Returns all mounts that are visible to the process whose `/proc` directory is `process`.
///
/// # Errors
/// Fails if the mount table cannot be read.
pub(crate) fn mounts_of(process: &str) -> Result<Vec<MountInfo>> {
    let path = format!("{process}/mountinfo");
    let text = fs::read(&path)?;
    Ok(parse_mountinfo(&text))
}

/// Parses a mount table, and skips its malformed lines.
pub fn parse_mountinfo(table: &[u8]) -> Vec<MountInfo> {
    table.split(|b| *b == b'\n').filter_map(parse_line).collect()
}

/// Parses one line in the format of proc_pid_mountinfo(5), for example:
/// `36 35 98:0 /root /mount/point rw,noatime master:1 - ext3 /dev/root rw,errors=continue`
fn parse_line(line: &[u8]) -> Option<MountInfo> {
    let mut fields = line.split(|b| *b == b' ');
    let device = std::str::from_utf8(fields.nth(2)?).ok()?;
    let (major, minor) = device.split_once(':')?;
    let root = unescape(fields.next()?);
    let mountpoint = unescape(fields.next()?);
    let mut rest = fields.skip_while(|f| *f != b"-").skip(1);
    Some(MountInfo {
        device: (major.parse().ok()?, minor.parse().ok()?),
        root: PathBuf::from(OsString::from_vec(root)),
        mountpoint: PathBuf::from(OsString::from_vec(mountpoint)),
        fs_type: String::from_utf8_lossy(rest.next()?).into_owned(),
        source: String::from_utf8_lossy(&unescape(rest.next()?)).into_owned(),
        options: String::from_utf8_lossy(rest.next().unwrap_or_default()).into_owned(),
    })
}

/// Decodes the three-digit octal escapes that stand for spaces, tabs, newlines and backslashes.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&b, tail)) = rest.split_first() {
        let octal = (b == b'\\').then(|| tail.get(..3)).flatten().and_then(|d| std::str::from_utf8(d).ok());
        match octal.and_then(|d| u8::from_str_radix(d, 8).ok()) {
            Some(code) => {
                out.push(code);
                rest = &tail[3..];
            }
            None => {
                out.push(b);
                rest = tail;
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountinfo_lines_are_read_with_their_escapes() {
        let line = b"36 35 0:52 / /mnt/a\\040b\\134c rw,nosuid shared:7 master:1 - fuse.efc oss://b\\040x ro,user_id=0";
        let m = parse_line(line).expect("parses");
        assert_eq!(m.device, (0, 52));
        assert_eq!(m.mountpoint, Path::new("/mnt/a b\\c"));
        assert_eq!((m.fs_type.as_str(), m.source.as_str()), ("fuse.efc", "oss://b x"));
        assert_eq!(parse_line(b""), None);
        assert_eq!(parse_line(b"36 35 0:x / /mnt rw - a b c"), None);
    }
}
