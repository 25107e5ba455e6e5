//! Mounts and unmounts FUSE file systems with /dev/fuse, mount(2) and umount2(2), and aborts the
//! connections of mounts that hang.
//!
//! Any access to a FUSE mount hangs if its daemon hangs. This module therefore finds mounts in
//! `/proc/self/mountinfo` and resolves paths only up to the mount point's parent. The few calls
//! that must access a mount run on a separate thread with a timeout.
//!
//! Dropping a [`Mount`] does not unmount it, because another process may have taken it over.

use efc_source::options::is_efc;
use efc_source::spec::MountSpec;
use fs_err as fs;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use efc_common::{Error, Kind, Result};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::fs::{AtFlags, CWD, StatVfs, StatxFlags, statvfs, statx};
use rustix::thread::{CapabilitySet, capabilities};

use super::mountinfo::{MountInfo, VIEW, find, image_of_view, mount_infos};
use super::session::{Session, SessionConfig};
use super::settings::raise_read_ahead;
use super::{FileSystem, block, fusermount};

const DEVICE: &str = "/dev/fuse";
const CONNECTIONS: &str = "/sys/fs/fuse/connections";
/// How long to wait when probing a mount. A closed connection fails immediately, so this can be
/// short.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The parameters of a new mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountConfig {
    /// The directory to mount on.
    pub mountpoint: PathBuf,
    /// The name shown in the first column of `mount` and `df`.
    pub source: String,
    /// The part of the file system type after `fuse.` (see [`is_efc`]).
    pub subtype: String,
    /// Whether the mount is read-only.
    pub read_only: bool,
    /// Whether users other than the mounting user may access the mount.
    pub allow_other: bool,
    /// Whether the kernel checks permissions against modes and owners.
    pub default_permissions: bool,
    /// Whether executing programs from the mount is forbidden.
    pub no_exec: bool,
    /// If set, the mount gets a block device where possible, so that umount(2) and syncfs(2) wait
    /// for its process. The path is a directory for temporary files.
    pub block_scratch: Option<PathBuf>,
}

impl MountConfig {
    /// Returns what the kernel needs to know about a mount.
    pub(crate) fn of(spec: &MountSpec) -> MountConfig {
        let options = &spec.options;
        MountConfig {
            mountpoint: spec.mountpoint.clone(),
            source: options.fsname.clone().unwrap_or_else(|| spec.source.clone()),
            subtype: options.subtype.clone(),
            read_only: !options.read_write,
            allow_other: options.allow_other,
            default_permissions: options.default_permissions,
            no_exec: options.no_exec,
            block_scratch: None,
        }
    }
}

impl MountConfig {
    /// Returns the options that control access, each with a leading comma.
    pub(super) fn access_options(&self) -> String {
        let options = [(self.allow_other, ",allow_other"), (self.default_permissions, ",default_permissions")];
        options.into_iter().filter_map(|(is_set, option)| is_set.then_some(option)).collect()
    }
}

/// The subtype of a mount served by a sidecar, an unprivileged container in an application's pod.
pub const SIDECAR_SUBTYPE: &str = "efc-sidecar";

/// Identifies a FUSE mount or an EROFS view in this mount namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    mountpoint: PathBuf,
    device: (u32, u32),
    by_sidecar: bool,
    /// For a view, the mount point of the FUSE mount that has its image.
    image: Option<PathBuf>,
}

/// The result of an unmount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unmounted {
    /// The mount is gone.
    Clean,
    /// The mount was detached from the directory tree. It exists until its last open file is
    /// closed.
    Detached,
    /// The mount had already been unmounted.
    NotMounted,
}

/// Mounts `fs` and starts serving it. `keep` receives the connection as early as possible, so that
/// it can pass a copy to the supervisor process. That copy keeps the connection open if this
/// process dies.
///
/// # Errors
/// Returns the errors of [`Mount::new`], `keep` and [`Session::start`]. Nothing stays mounted after
/// a failure.
pub fn serve(
    fs: Arc<dyn FileSystem>,
    mount: &MountConfig,
    session: &SessionConfig,
    keep: impl FnOnce(BorrowedFd<'_>) -> Result<()>,
) -> Result<(Arc<Session>, Mount)> {
    let (mounted, fd) = Mount::new(mount, keep)?;
    match Session::start(fs, fd, mounted.device(), session) {
        Ok(running) => {
            mounted.apply_read_ahead(session);
            Ok((running, mounted))
        }
        Err(e) => {
            if let Err(left) = mounted.unmount(true) {
                tracing::error!(mountpoint = %mounted.mountpoint.display(), error = %left, "cannot unmount \
                    after the session failed to start");
            }
            Err(e)
        }
    }
}

/// Checks that `mountpoint` can be mounted on and returns its absolute path. Also checks /dev/fuse,
/// so that a command can fail early.
///
/// Dead EFC mounts at that path are detached, so the user need not remove them by hand. An existing
/// non-FUSE mount is accepted if it is empty, because Kubernetes provides mount points to
/// containers as bind mounts.
///
/// # Errors
/// See [`Mount::new`].
pub fn check(mountpoint: &Path) -> Result<PathBuf> {
    let mountpoint = resolve(mountpoint)?;
    let shown = mountpoint.display();
    while let Some(there) = find(&mountpoint)? {
        if !there.is_served() && is_empty(&mountpoint)? {
            break;
        }
        if !there.is_ours() || !there.mount().is_dead() {
            let text =
                format!("{shown} is already a mount point ({} from {}); unmount it first", there.fs_type, there.source);
            return Err(Error::new(Kind::Busy, text));
        }
        tracing::warn!(mountpoint = %shown, "detaching a dead mount at the mount point");
        there.mount().unmount(true)?;
    }
    match fs::metadata(&mountpoint) {
        Ok(m) if m.is_dir() => {}
        Ok(_) => return Err(Error::new(Kind::NotADirectory, format!("mountpoint {shown} is not a directory"))),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            return Err(Error::new(Kind::NotFound, format!("mountpoint {shown} does not exist; create the directory")));
        }
        Err(e) => return Err(Error::from(e).with("mountpoint", shown)),
    }
    open_device()?;
    Ok(mountpoint)
}

/// Detaches every mount at `mountpoint` without waiting for its users.
///
/// # Errors
/// Returns [`Kind::NotFound`] if the path cannot be resolved, or [`Kind::PermissionDenied`] if the
/// caller may not unmount.
pub fn detach_all(mountpoint: &Path) -> Result<()> {
    let mountpoint = resolve(mountpoint)?;
    while let Some(there) = find(&mountpoint)? {
        // A request that the sidecar has not answered would block the unmount.
        if there.mount().is_served_by_sidecar() {
            there.mount().abort()?;
        }
        umount2(&mountpoint, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)
            .map_err(|e| Error::from(std::io::Error::from(e)).with("mountpoint", mountpoint.display()))?;
    }
    Ok(())
}

/// Returns the statfs(2) data of the file system at `path`, or `None` if it does not respond within
/// `timeout`.
///
/// # Errors
/// Returns the error of the system call.
pub fn usage(path: &Path, timeout: Duration) -> Result<Option<StatVfs>> {
    let path = path.to_path_buf();
    let result = run_with_timeout(timeout, move || statvfs(&path).map_err(std::io::Error::from))?;
    Ok(result.transpose()?)
}

impl Mount {
    /// Opens a connection, passes it to `keep`, and mounts it. Without CAP_SYS_ADMIN, `fusermount3`
    /// opens and mounts it.
    ///
    /// Requests queue up on the returned descriptor until a session serves it. Closing all copies
    /// of the descriptor leaves a dead mount in the directory tree.
    ///
    /// # Errors
    /// - [`Kind::NotFound`] or [`Kind::NotADirectory`] if the mount point is not a directory.
    /// - [`Kind::Busy`] if something is already mounted there.
    /// - [`Kind::Unsupported`] if /dev/fuse or the kernel's FUSE support is missing.
    /// - [`Kind::PermissionDenied`] if the caller may not mount.
    /// - [`Kind::Invalid`] if the source name is invalid.
    pub fn new(config: &MountConfig, keep: impl FnOnce(BorrowedFd<'_>) -> Result<()>) -> Result<(Mount, OwnedFd)> {
        let mountpoint = check(&config.mountpoint)?;
        let shown = mountpoint.display();
        if config.source.is_empty() || config.source.contains('\0') {
            return Err(Error::new(Kind::Invalid, "the source name of a mount must not be empty or contain NUL"));
        }
        let fd = if is_privileged() {
            let fd = open_device()?;
            keep(fd.as_fd())?;
            mount_connection(config, &mountpoint, fd.as_fd())?;
            fd
        } else {
            let fd = fusermount::mount(config, &mountpoint)?;
            keep(fd.as_fd()).or_else(|e| fusermount::unmount(&mountpoint, true).and(Err(e)))?;
            fd
        };
        match find(&mountpoint)? {
            Some(there) => Ok((there.mount(), fd)),
            None => Err(Error::new(Kind::Io, format!("{shown} was mounted but is not in /proc/self/mountinfo"))),
        }
    }

    /// Returns the FUSE mount that is currently at `mountpoint`.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if no FUSE file system is mounted there.
    pub fn existing(mountpoint: &Path) -> Result<Mount> {
        let mountpoint = resolve(mountpoint)?;
        match find(&mountpoint)? {
            Some(there) if there.is_served() => Ok(there.mount()),
            _ => Err(Error::new(Kind::NotFound, format!("no FUSE mount at {}", mountpoint.display()))),
        }
    }

    /// Identifies a mount by its original mount point and its [`Mount::device`]. The mount may
    /// since have been detached with files still open, and another mount may have replaced it.
    ///
    /// # Errors
    /// Fails if the mount point cannot be resolved.
    pub fn with_device(mountpoint: &Path, device: (u32, u32)) -> Result<Mount> {
        Ok(Mount { mountpoint: resolve(mountpoint)?, device, by_sidecar: false, image: None })
    }

    /// Checks that the mount responds, by requesting its root's attributes from a separate thread.
    ///
    /// # Errors
    /// Returns the mount's error, or [`Kind::Timeout`] if it does not respond within `timeout`.
    pub fn probe(&self, timeout: Duration) -> Result<()> {
        match stat_root(&self.mountpoint, timeout)? {
            Some(result) => result.map_err(|e| Error::from(e).with("mountpoint", self.mountpoint.display())),
            None => Err(Error::new(Kind::Timeout, format!("{} did not answer", self.mountpoint.display()))),
        }
    }

    /// Returns whether the connection has closed, so that the mount can never be served again. A
    /// mount that merely hangs counts as alive.
    pub fn is_dead(&self) -> bool {
        let is_closed = |mount: &Mount| mount.probe(PROBE_TIMEOUT).is_err_and(|e| e.is(Kind::Unavailable));
        if self.image.is_some() { self.below_view().as_ref().is_none_or(is_closed) } else { is_closed(self) }
    }

    /// Returns the FUSE mount that serves this view, unless it has gone.
    pub(crate) fn below_view(&self) -> Option<Mount> {
        let image = self.image.as_ref()?;
        // Another mount may have taken the directory since.
        find(&image.with_file_name(VIEW)).ok()?.filter(|view| view.device == self.device)?;
        Mount::existing(image).ok()
    }

    /// Returns whether a pod's sidecar serves the mount. A sidecar is untrusted and may never
    /// reply, so a process that accesses such a mount may block forever, even after SIGKILL.
    pub fn is_served_by_sidecar(&self) -> bool {
        self.by_sidecar
    }

    /// Returns the device number (`st_dev`) as `(major, minor)`.
    pub fn device(&self) -> (u32, u32) {
        self.device
    }

    /// Returns the absolute path of the mount point.
    pub fn mountpoint(&self) -> &Path {
        &self.mountpoint
    }

    /// Returns the mount's number in `/sys/fs/fuse/connections`, which is its device number in the
    /// kernel's own encoding.
    pub fn connection(&self) -> u32 {
        self.device.0 << 20 | self.device.1
    }

    /// Returns whether this mount is still at its mount point.
    ///
    /// # Errors
    /// Fails if `/proc/self/mountinfo` cannot be read.
    pub fn is_mounted(&self) -> Result<bool> {
        Ok(find(&self.mountpoint)?.is_some_and(|m| m.device == self.device))
    }

    /// Lists all mounts of this file system in this mount namespace, including bind mounts. Each
    /// pair holds a mount point and the directory of the file system that is visible there.
    ///
    /// # Errors
    /// Fails if `/proc/self/mountinfo` cannot be read.
    pub fn mountpoints(&self) -> Result<Vec<(PathBuf, PathBuf)>> {
        let all = mount_infos()?.into_iter().filter(|m| m.device == self.device);
        Ok(all.map(|m| (m.mountpoint, m.root)).collect())
    }

    /// Unmounts the file system. If it is in use and `detach` is set, it is detached immediately
    /// and exists until its last open file is closed.
    ///
    /// # Errors
    /// Returns [`Kind::Busy`] if the mount is in use and `detach` is not set, or
    /// [`Kind::PermissionDenied`] if the caller may not unmount.
    pub fn unmount(&self, detach: bool) -> Result<Unmounted> {
        // Never unmount a different mount that has replaced this one.
        if !self.is_mounted()? {
            return Ok(Unmounted::NotMounted);
        }
        let shown = self.mountpoint.display();
        match self.try_unmount(false) {
            Err(e) if e.is(Kind::Busy) && detach => self.try_unmount(true),
            Err(e) if e.is(Kind::Busy) => Err(Error::new(
                Kind::Busy,
                format!(
                    "{shown} is in use; close its open files (`fuser -vm {shown}` lists the processes), or \
                     detach it: efc umount --lazy {shown}"
                ),
            )),
            other => other,
        }
    }

    fn try_unmount(&self, detach: bool) -> Result<Unmounted> {
        let (flags, how) = match detach {
            true => (MntFlags::MNT_DETACH, Unmounted::Detached),
            false => (MntFlags::empty(), Unmounted::Clean),
        };
        match umount2(&self.mountpoint, flags | MntFlags::UMOUNT_NOFOLLOW) {
            Ok(()) => Ok(how),
            Err(Errno::EPERM) if !is_privileged() => fusermount::unmount(&self.mountpoint, detach).map(|()| how),
            Err(Errno::EBUSY) => Err(Error::new(Kind::Busy, "the mount is in use")),
            Err(Errno::EINVAL) => Ok(Unmounted::NotMounted),
            Err(e) => Err(Error::from(std::io::Error::from(e)).with("mountpoint", self.mountpoint.display())),
        }
    }

    /// Aborts the connection, which fails all pending and future requests even if no daemon is
    /// running. The mount stays in the directory tree until it is unmounted.
    ///
    /// # Errors
    /// Fails if the connection's control directory cannot be accessed.
    pub fn abort(&self) -> Result<()> {
        abort_connection(self.below_view().as_ref().unwrap_or(self).connection())
    }

    /// Raises the kernel's read-ahead for this mount to the value configured in `session`, if any.
    pub fn apply_read_ahead(&self, session: &SessionConfig) {
        if let Some(kib) = session.bdi_read_ahead_kb {
            raise_read_ahead(self.device, kib);
        }
    }
}

/// Returns whether the directory is empty. A directory that cannot be read in time counts as not
/// empty.
fn is_empty(directory: &Path) -> Result<bool> {
    let path = directory.to_path_buf();
    let result = run_with_timeout(PROBE_TIMEOUT, move || Ok(fs::read_dir(path)?.next().is_none()))?;
    Ok(result.is_some_and(|result| result.unwrap_or(false)))
}

/// Requests the attributes of a mount's root. Returns `None` on timeout.
fn stat_root(mountpoint: &Path, timeout: Duration) -> Result<Option<std::io::Result<()>>> {
    let path = mountpoint.to_path_buf();
    // Bypass the kernel's attribute cache, which would also answer for a dead mount.
    let stat = move || statx(CWD, &path, AtFlags::STATX_FORCE_SYNC, StatxFlags::TYPE).map(drop);
    run_with_timeout(timeout, move || stat().map_err(std::io::Error::from))
}

/// Uses a separate thread to run an operation that may hang (see [`drop_thread_fds`]). Returns
/// `None` on timeout.
fn run_with_timeout<T: Send + 'static>(
    timeout: Duration,
    operation: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<Option<std::io::Result<T>>> {
    let (tx, rx) = std::sync::mpsc::channel();
    let run = move || {
        // The caller may have timed out already.
        let _ = tx.send(drop_thread_fds().and_then(|()| operation()));
    };
    std::thread::Builder::new().name("efc-check".into()).spawn(run)?;
    Ok(rx.recv_timeout(timeout).ok())
}

/// Gives the calling thread its own, empty descriptor table. Call this in a thread that is about to
/// access a mount.
///
/// If the process is killed, such a thread keeps waiting in the kernel for the mount's reply, and
/// its descriptors stay open. Closing the last /dev/fuse descriptor would end the wait. A thread
/// that held that descriptor itself would therefore wait forever.
///
/// # Errors
/// Returns the error of unshare(2) or close_range(2).
pub fn drop_thread_fds() -> std::io::Result<()> {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_FILES)?;
    // SAFETY: This affects only the thread's private table. The descriptors stay open for all other
    // threads, and this thread does not use them again.
    match unsafe { libc::close_range(0, libc::c_uint::MAX, 0) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

/// Aborts the connection with the given number. Mounts the `fusectl` file system first if
/// necessary.
///
/// # Errors
/// Fails if the connection's control directory cannot be accessed. It is not an error if the
/// connection is already gone.
pub fn abort_connection(connection: u32) -> Result<()> {
    let base = Path::new(CONNECTIONS);
    if find(base)?.is_none() {
        mount(None::<&str>, base, Some("fusectl"), MsFlags::empty(), None::<&str>)
            .map_err(|e| Error::from(std::io::Error::from(e)).with("path", CONNECTIONS))?;
    }
    match fs::write(base.join(connection.to_string()).join("abort"), b"1") {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(Error::from(e).with("connection", connection)),
        _ => Ok(()),
    }
}

/// Returns whether this process may call mount(2), possibly only in its own user namespace.
fn is_privileged() -> bool {
    capabilities(None).is_ok_and(|c| c.effective.contains(CapabilitySet::SYS_ADMIN))
}

/// Calls mount(2) for the connection `fd`.
fn mount_connection(config: &MountConfig, mountpoint: &Path, fd: BorrowedFd<'_>) -> Result<()> {
    let mut flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    flags.set(MsFlags::MS_RDONLY, config.read_only);
    flags.set(MsFlags::MS_NOEXEC, config.no_exec);
    let fd = fd.as_raw_fd();
    let uid = nix::unistd::geteuid();
    let gid = nix::unistd::getegid();
    let options = format!("fd={fd},rootmode={:o},user_id={uid},group_id={gid}", libc::S_IFDIR);
    let mount_as = |kind: &str, source: &Path, more: &str| {
        let fs_type = format!("{kind}.{}", config.subtype);
        let options = options.clone() + &config.access_options();
        mount(Some(source), mountpoint, Some(fs_type.as_str()), flags, Some((options + more).as_str()))
    };
    if let Some(scratch) = &config.block_scratch {
        match block::with_device(&config.source, scratch, |device| mount_as("fuseblk", device, ",blksize=4096")) {
            Ok(()) => return Ok(()),
            Err(e) => tracing::info!(error = %e, "the mount has no loop device, so umount(8) and `sync -f` will not \
                wait for uploads; `efc umount` and `sync DIRECTORY` will"),
        }
    }
    mount_as("fuse", Path::new(&config.source), "").map_err(|e| mount_error(e, mountpoint))
}

/// Opens the FUSE device with close-on-exec set.
#[expect(clippy::disallowed_methods, reason = "fs_err hides the errno")]
pub(super) fn open_device() -> Result<OwnedFd> {
    match std::fs::OpenOptions::new().read(true).write(true).open(DEVICE) {
        Ok(file) => Ok(file.into()),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound || e.raw_os_error() == Some(libc::ENODEV) => {
            let text = "no /dev/fuse: load the module (modprobe fuse), or pass the device into the container";
            Err(Error::new(Kind::Unsupported, text).caused_by(e))
        }
        Err(e) if e.kind() == std::io::ErrorKind::PermissionDenied => {
            let text = "no permission to open /dev/fuse: give it mode 0666, and in a container allow the device \
                (char 10:229)";
            Err(Error::new(Kind::PermissionDenied, text).caused_by(e))
        }
        Err(e) => Err(Error::from(e).with("path", DEVICE)),
    }
}

fn mount_error(e: Errno, mountpoint: &Path) -> Error {
    let shown = mountpoint.display();
    let (kind, text) = match e {
        Errno::EPERM | Errno::EACCES => {
            (Kind::PermissionDenied, format!("mounting on {shown} needs root (CAP_SYS_ADMIN)"))
        }
        Errno::EBUSY => (Kind::Busy, format!("{shown} is busy")),
        Errno::ENODEV => (Kind::Unsupported, "this kernel has no FUSE; load the module (modprobe fuse)".to_string()),
        Errno::ENOENT => (Kind::NotFound, format!("mountpoint {shown} does not exist")),
        Errno::ENOTDIR => (Kind::NotADirectory, format!("mountpoint {shown} is not a directory")),
        _ => (Kind::Io, format!("mounting on {shown} failed")),
    };
    Error::new(kind, text).caused_by(std::io::Error::from(e))
}

/// Returns the absolute path with all symbolic links resolved. If the last component is a
/// directory, it is not accessed, because it may be a mount that hangs.
fn resolve(path: &Path) -> Result<PathBuf> {
    let missing = |e: std::io::Error| match e.kind() {
        std::io::ErrorKind::NotFound => {
            Error::new(Kind::NotFound, format!("mountpoint {} does not exist; create the directory", path.display()))
        }
        _ => Error::from(e).with("mountpoint", path.display()),
    };
    let absolute = efc_common::cli::absolute_path(path)?;
    let (Some(parent), Some(name)) = (absolute.parent(), absolute.file_name()) else {
        return Err(Error::new(Kind::Invalid, "the root directory cannot be a mountpoint"));
    };
    let direct = fs::canonicalize(parent).map_err(missing)?.join(name);
    // `readlink` on a directory fails in the kernel without a request to the mounted file system.
    match fs::read_link(&direct) {
        Ok(_) => fs::canonicalize(&direct).map_err(missing),
        Err(_) => Ok(direct),
    }
}

impl MountInfo {
    /// Returns whether this is an EFC mount, or the EROFS view of one.
    pub fn is_ours(&self) -> bool {
        is_efc(&self.fs_type) || self.mount().image.is_some()
    }

    fn mount(&self) -> Mount {
        let by_sidecar = self.fs_type.strip_prefix("fuse.") == Some(SIDECAR_SUBTYPE);
        let image = image_of_view(&self.fs_type, Path::new(&self.source));
        Mount { mountpoint: self.mountpoint.clone(), device: self.device, by_sidecar, image }
    }

    /// Returns whether this is a FUSE mount, or a view of one.
    fn is_served(&self) -> bool {
        self.fs_type.starts_with("fuse") || self.mount().image.is_some()
    }
}

/// Returns all EFC mounts that are visible to this process.
///
/// # Errors
/// Fails if `/proc/self/mountinfo` cannot be read.
pub(crate) fn efc_mounts() -> Result<Vec<Mount>> {
    Ok(mount_infos()?.iter().filter(|m| is_efc(&m.fs_type)).map(MountInfo::mount).collect())
}

/// Returns a name for the directory at `path` that is the same in all containers on the host. The
/// name consists of the device number and the path within that file system. FUSE mounts are
/// ignored.
///
/// # Errors
/// Fails if `/proc/self/mountinfo` cannot be read.
pub(crate) fn location_on_host(path: &Path) -> Result<String> {
    let path = resolve(path)?;
    let above = |m: &MountInfo| path.starts_with(&m.mountpoint) && !m.fs_type.starts_with("fuse");
    let below = mount_infos()?.into_iter().filter(above).max_by_key(|m| m.mountpoint.components().count());
    let below = below.ok_or_else(|| {
        Error::new(Kind::NotFound, format!("cannot find the file system that contains {}", path.display()))
    })?;
    let inside = path.strip_prefix(&below.mountpoint).unwrap_or(Path::new(""));
    Ok(format!("{}:{} {}", below.device.0, below.device.1, below.root.join(inside).display()))
}
