//! Protects a test run from hung FUSE mounts.
//!
//! An unresponsive FUSE mount blocks every process that touches it, even `ps`. [`FuseGuard`]
//! detaches the mount and aborts its connection on drop. [`FuseGuard::with_timeout`] runs code that
//! accesses the mount on a separate thread.
//!
//! This module never accesses the mount itself. It reads connection numbers from
//! `/proc/self/mountinfo`.

use anyhow::{Context, Result, anyhow};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use std::fs;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

const CONNECTIONS: &str = "/sys/fs/fuse/connections";
/// How long blocked calls may take to return after an abort.
const ABORT_GRACE: Duration = Duration::from_secs(5);

/// Cleans up the FUSE mounts at a mount point on drop. Create it before mounting anything there.
#[derive(Debug)]
pub struct FuseGuard {
    mountpoint: PathBuf,
}

impl FuseGuard {
    /// Guards a mount point, creating the directory if necessary.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or resolved.
    pub fn new(mountpoint: &Path) -> Result<FuseGuard> {
        fs::create_dir_all(mountpoint).with_context(|| format!("create {}", mountpoint.display()))?;
        let mountpoint = mountpoint.canonicalize().with_context(|| mountpoint.display().to_string())?;
        Ok(FuseGuard { mountpoint })
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mountpoint
    }

    /// Returns whether a FUSE file system is mounted here.
    pub fn is_mounted(&self) -> bool {
        !self.connections().is_empty()
    }

    /// Returns the numbers of the FUSE connections mounted here, with the topmost one last.
    pub fn connections(&self) -> Vec<u64> {
        let text = fs::read("/proc/self/mountinfo").unwrap_or_default();
        text.split(|b| *b == b'\n').filter_map(|line| connection_of(line, &self.mountpoint)).collect()
    }

    /// Aborts the connections. All blocked calls fail, and the FUSE daemon sees its device close.
    ///
    /// # Errors
    /// Fails if the FUSE control file system cannot be mounted or written.
    pub fn abort(&self) -> Result<()> {
        self.connections().into_iter().try_for_each(abort)
    }

    /// Runs `f`, which may access the mount, and waits at most `limit` for it. A panic in `f`
    /// propagates to the caller.
    ///
    /// # Errors
    /// Fails on timeout, after aborting the connection to unblock `f`.
    pub fn with_timeout<T: Send + 'static>(
        &self,
        limit: Duration,
        f: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let (tx, rx) = mpsc::channel();
        let thread = std::thread::Builder::new().name("on-the-mount".into()).spawn(move || {
            let result = f();
            // The receiver is gone if it has timed out.
            let _ = tx.send(result);
        })?;
        match rx.recv_timeout(limit) {
            Ok(result) => Ok(result),
            Err(mpsc::RecvTimeoutError::Disconnected) => match thread.join() {
                Err(panic) => std::panic::resume_unwind(panic),
                Ok(()) => Err(anyhow!("the thread on {} ended without a result", self.mountpoint.display())),
            },
            Err(mpsc::RecvTimeoutError::Timeout) => {
                self.abort()?;
                let ended = match rx.recv_timeout(ABORT_GRACE) {
                    Err(mpsc::RecvTimeoutError::Timeout) => "and did not end after an abort either",
                    _ => "and ended after the connection was aborted",
                };
                Err(anyhow!("work on {} took longer than {limit:?} {ended}", self.mountpoint.display()))
            }
        }
    }
}

impl Drop for FuseGuard {
    fn drop(&mut self) {
        // Mounts may be stacked. Bound the loop in case a foreign mount cannot be removed.
        for _ in 0..8 {
            let connections = self.connections();
            if connections.is_empty() {
                return;
            }
            let detached = umount2(&self.mountpoint, MntFlags::MNT_DETACH);
            for connection in connections {
                // A healthy daemon may already have closed its connection.
                let _ = abort(connection);
            }
            if detached.is_err() {
                return;
            }
        }
    }
}

/// Removes the FUSE mounts that a killed test left under `directory`. Accessing one of them could
/// hang.
pub(crate) fn release_below(directory: &Path) {
    let text = fs::read("/proc/self/mountinfo").unwrap_or_default();
    for line in text.split(|b| *b == b'\n') {
        let path = line.split(|b| *b == b' ').nth(4).map(unescape).unwrap_or_default();
        let mountpoint = PathBuf::from(std::ffi::OsString::from_vec(path));
        if mountpoint.starts_with(directory) {
            drop(FuseGuard { mountpoint });
        }
    }
}

/// Returns the connection number if a mountinfo line describes a FUSE mount at `mountpoint`. The
/// connection number is the device number in the kernel's own encoding.
fn connection_of(line: &[u8], mountpoint: &Path) -> Option<u64> {
    let fields: Vec<&[u8]> = line.split(|b| *b == b' ').collect();
    let kind = fields.iter().position(|f| *f == b"-").and_then(|i| fields.get(i + 1))?;
    if !matches!(kind.split(|b| *b == b'.').next(), Some(b"fuse" | b"fuseblk"))
        || unescape(fields.get(4)?) != mountpoint.as_os_str().as_bytes()
    {
        return None;
    }
    let (major, minor) = std::str::from_utf8(fields.get(2)?).ok()?.split_once(':')?;
    Some(major.parse::<u64>().ok()? << 20 | minor.parse::<u64>().ok()?)
}

/// Decodes the octal escapes that mountinfo uses for spaces, tabs, newlines and backslashes.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut i = 0;
    while i < field.len() {
        let octal = field
            .get(i + 1..i + 4)
            .and_then(|d| std::str::from_utf8(d).ok())
            .and_then(|d| u8::from_str_radix(d, 8).ok());
        match octal {
            Some(byte) if field[i] == b'\\' => {
                out.push(byte);
                i += 4;
            }
            _ => {
                out.push(field[i]);
                i += 1;
            }
        }
    }
    out
}

/// Aborts a FUSE connection by its number, if it exists.
///
/// # Errors
/// Fails if the control file system cannot be mounted or written.
pub fn abort(connection: u64) -> Result<()> {
    let control = Path::new(CONNECTIONS);
    let has_entries = fs::read_dir(control).is_ok_and(|mut d| d.next().is_some());
    if !has_entries {
        mount(Some("none"), control, Some("fusectl"), MsFlags::empty(), None::<&str>)
            .with_context(|| format!("mount the FUSE control file system at {CONNECTIONS}"))?;
    }
    match fs::write(control.join(connection.to_string()).join("abort"), "1") {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(()),
        other => other.with_context(|| format!("abort FUSE connection {connection}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;

    /// Mounts a FUSE file system that never replies, not even to INIT.
    fn dead_mount(guard: &FuseGuard) -> fs::File {
        let device = fs::File::options().read(true).write(true).open("/dev/fuse").unwrap();
        let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", device.as_raw_fd());
        mount(Some("efc-testkit"), guard.path(), Some("fuse"), MsFlags::empty(), Some(options.as_str())).unwrap();
        device
    }

    #[test]
    fn a_hung_mount_is_aborted_and_detached() {
        let dir = crate::scratch("fuse").unwrap();
        let guard = FuseGuard::new(&dir.path().join("m n")).unwrap();
        assert!(!guard.is_mounted());
        assert_eq!(guard.with_timeout(Duration::from_secs(5), || 7).unwrap(), 7);
        let _device = dead_mount(&guard);
        assert_eq!(guard.connections().len(), 1);
        let path = guard.path().to_path_buf();
        let e = guard.with_timeout(Duration::from_millis(200), move || fs::read_dir(path).is_ok()).unwrap_err();
        assert!(e.to_string().contains("ended after the connection was aborted"), "{e}");
        drop(guard);
        let again = FuseGuard::new(&dir.path().join("m n")).unwrap();
        assert!(!again.is_mounted());
    }

    #[test]
    fn an_aborted_mount_is_detached_too() {
        let dir = crate::scratch("fuse").unwrap();
        let guard = FuseGuard::new(&dir.path().join("m")).unwrap();
        let path = guard.path().to_path_buf();
        let _device = dead_mount(&guard);
        guard.abort().unwrap();
        assert!(guard.is_mounted());
        drop(guard);
        assert!(!FuseGuard { mountpoint: path }.is_mounted());
    }

    #[test]
    #[should_panic(expected = "on purpose")]
    fn a_panic_on_the_mount_reaches_the_test() {
        let dir = crate::scratch("fuse").unwrap();
        let guard = FuseGuard::new(dir.path()).unwrap();
        let _ = guard.with_timeout(Duration::from_secs(5), || panic!("on purpose"));
    }

    #[test]
    fn connection_numbers_are_parsed_from_mountinfo() {
        let line = br"36 35 0:87 / /mnt/a\040b rw,nosuid - fuse.efc efc rw,user_id=0";
        assert_eq!(connection_of(line, Path::new("/mnt/a b")), Some(87));
        assert_eq!(connection_of(line, Path::new("/mnt/a")), None);
        assert_eq!(connection_of(b"36 35 0:87 / /mnt rw - tmpfs tmpfs rw", Path::new("/mnt")), None);
        assert_eq!(connection_of(b"36 35 0:87 / /mnt rw - fusectl none rw", Path::new("/mnt")), None);
        assert_eq!(connection_of(b"", Path::new("/mnt")), None);
    }
}
