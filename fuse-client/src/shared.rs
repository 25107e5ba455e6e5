//! Shared mounts, which let all users of a source on a host use one mount (`-o subpath=DIR`).
//!
//! EFC mounts the source in a private directory and gives each user a bind mount of a subdirectory.
//! A thousand pods that mount a thousand directories of a dataset thus need only one mount process,
//! one metadata cache and one session with the masters.
//!
//! ```text
//! /run/efc/shared/KEY/lock    locked (flock) to mount, bind or unmount, or by a serving container
//! /run/efc/shared/KEY/used    locked while bind mounts exist (only if a container runs the mount)
//! /run/efc/shared/KEY/mnt     the mount point
//! /run/efc/shared/KEY/view    with `erofs`, the mount of the image in `mnt`, which the users get
//! ```
//! KEY is a hash of the source and its options, so different options get different mounts. The
//! supervisor (the process that keeps a mount alive) unmounts a shared mount shortly after its last
//! bind mount is removed.
//!
//! A mount of the latest snapshot or of a Hub's branch stays on its version. A new user first asks
//! it whether a newer one exists, because the mount has the credentials to find out. If so, the
//! user turns to the shared mount whose KEY also includes that version.
//!
//! Only root may enter `shared`. A mount there shows the whole source with its user's keys, and is
//! writable even if the bind mounts are not.

use crate::control::{self, Request};
use crate::dirs::{create_private, shared_mounts};
use crate::kernel::{Mount, VIEW, mount_erofs, mounted_at};
use efc_common::id::{ContentId, hex};
use efc_common::{Error, Kind, Result};
use efc_source::options::MountOptions;
use efc_source::options::all_but;
use efc_source::spec::MountSpec;
use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MsFlags, mount};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat, openat2};
use serde_json::Value;
use std::fs::File;
use std::io::ErrorKind;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tracing::{info, warn};

/// The name of the one file in a mount with `erofs`.
pub(crate) const IMAGE_NAME: &str = "image";
/// How long a shared mount stays after its last bind mount is removed, in case a new user arrives.
const LINGER: Duration = Duration::from_secs(1);
/// How long a shared mount may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How much of that time it may spend looking for a newer version.
pub(crate) const VERSION_TIMEOUT: Duration = Duration::from_secs(20);
/// How many shared mounts a new user tries, each of which may be outdated or about to stop.
const ATTEMPTS_MAX: usize = 16;
const PAUSE: Duration = Duration::from_millis(10);
/// How long an unmount keeps the lock, so that the next mount waits for the old process to exit. A
/// process that takes longer is still serving users in another mount namespace, possibly forever.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The directory that contains a shared mount's mount point and lock files.
#[derive(Debug, Clone)]
pub struct SharedMountDir {
    dir: PathBuf,
}

impl SharedMountDir {
    /// Returns the directory for `source` mounted with `options`.
    pub fn for_source(source: &str, options: &[String]) -> SharedMountDir {
        let parts: Vec<&[u8]> =
            [source].into_iter().chain(options.iter().map(String::as_str)).map(str::as_bytes).collect();
        SharedMountDir { dir: shared_mounts().join(hex(&ContentId::of(&parts).0[..8])) }
    }

    /// Returns the directory of the shared mount for `spec`. All `subpath=` mounts with the same
    /// source and options are bind mounts of that one mount.
    pub fn of(spec: &MountSpec) -> SharedMountDir {
        SharedMountDir::for_source(&spec.source, &all_but(&spec.option_texts, "subpath"))
    }

    /// Returns the directory that contains `mountpoint`, if that is the private mount point of a
    /// shared mount.
    pub fn from_mountpoint(mountpoint: &Path) -> Option<SharedMountDir> {
        control::shared_dir_of(mountpoint).map(|dir| SharedMountDir { dir: dir.into() })
    }

    /// Returns the private mount point.
    pub fn mountpoint(&self) -> PathBuf {
        self.dir.join("mnt")
    }

    fn view(&self) -> PathBuf {
        self.dir.join(VIEW)
    }

    /// Returns the certificate directory for a mount whose container has its own certificate.
    pub(crate) fn certificate(&self) -> PathBuf {
        self.dir.join("pki")
    }

    /// Returns the path of the directory, which contains only this mount's files.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Tries to take the exclusive lock, which stops other processes from serving or unmounting the
    /// mount. Returns `None` if another process holds the lock.
    ///
    /// # Errors
    /// Fails if the directory or the lock file cannot be created.
    pub(crate) fn try_acquire(&self) -> Result<Option<Flock<File>>> {
        self.lock("lock", FlockArg::LockExclusiveNonblock)
    }

    /// Takes the exclusive lock, waiting for its current holder if necessary.
    ///
    /// # Errors
    /// Fails if the directory or the lock file cannot be created.
    pub(crate) fn acquire(&self) -> Result<Flock<File>> {
        self.lock("lock", FlockArg::LockExclusive)?
            .ok_or_else(|| Error::new(Kind::Busy, "another process has locked the mount"))
    }

    /// Waits for the exclusive lock without creating any files. Returns `None` if the mount's
    /// directory has already been removed.
    ///
    /// # Errors
    /// Fails if the lock file exists but cannot be opened.
    pub(crate) fn acquire_if_exists(&self) -> Result<Option<Flock<File>>> {
        match fs_err::File::open(self.dir.join("lock")) {
            Ok(file) => Ok(Flock::lock(file.into_file(), FlockArg::LockExclusive).ok()),
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e.into()),
        }
    }

    /// Returns whether any pod on this host uses the mount. Only the supervisor can see the bind
    /// mounts, so this checks whether [`UsageMonitor::update_marker`] has locked the `used` file.
    pub(crate) fn is_used(&self) -> bool {
        self.lock("used", FlockArg::LockExclusiveNonblock).is_ok_and(|free| free.is_none())
    }

    /// Creates and locks the file `name`. Returns `None` if `how` is non-blocking and another
    /// process holds the lock.
    fn lock(&self, name: &str, how: FlockArg) -> Result<Option<Flock<File>>> {
        let path = self.dir.join(name);
        let with = |e: std::io::Error| Error::from(e).with("path", path.display());
        create_private(&shared_mounts())?;
        loop {
            fs_err::create_dir_all(&self.dir)?;
            let file = match fs_err::File::create(&path) {
                Err(e) if e.kind() == ErrorKind::NotFound => continue,
                made => made?.into_file(),
            };
            let held = match Flock::lock(file, how) {
                Ok(held) => held,
                Err((_, nix::Error::EWOULDBLOCK)) => return Ok(None),
                Err((_, e)) => return Err(with(e.into())),
            };
            // [`UsageMonitor::clean_up`] may have removed the file in the meantime. If so, retry.
            let ours = held.metadata().map_err(with)?.ino();
            if fs_err::metadata(&path).is_ok_and(|there| there.ino() == ours) {
                return Ok(Some(held));
            }
        }
    }

    /// Bind-mounts the subdirectory of `options` at `mountpoint`, from this shared mount or from
    /// the one for a newer version. Calls `start` first if that is not running, and returns it.
    ///
    /// # Errors
    /// Returns the error of `start`, [`Kind::NotFound`] if the source has no such directory, or
    /// [`Kind::PermissionDenied`] if the caller may not mount.
    pub fn bind(
        mut self,
        options: &MountOptions,
        mountpoint: &Path,
        start: impl Fn(&Path) -> Result<()>,
    ) -> Result<SharedMountDir> {
        let sub = options.subpath.as_deref().unwrap_or_default();
        for _ in 0..ATTEMPTS_MAX {
            // A shared lock prevents an unmount until the bind mount exists, but allows concurrent
            // binds.
            let held = self.lock("lock", FlockArg::LockShared)?;
            if let Some(reply) = ask(&self.mountpoint(), &refresh(sub))? {
                if let Some(version) = newer_version(&reply)? {
                    self = SharedMountDir::for_source(&self.dir.to_string_lossy(), &[version]);
                    continue;
                }
                if !self.lacks_view(options)? {
                    return self.bind_below(options, sub, mountpoint).map(|()| self);
                }
            }
            drop(held);
            let _held = self.acquire()?;
            // Another process may have started the mount meanwhile, with an older version.
            let is_new = ask(&self.mountpoint(), &Request::Status)?.is_none();
            if is_new {
                self.start_afresh(&start)?;
            }
            if self.lacks_view(options)? {
                fs_err::create_dir_all(self.view())?;
                let image = self.mountpoint().join(IMAGE_NAME);
                mount_erofs(&image, &self.dir.join("device"), &self.view(), options.no_exec)?;
            }
            if is_new {
                return self.bind_below(options, sub, mountpoint).map(|()| self);
            }
        }
        Err(Error::new(Kind::Unavailable, "the shared mount keeps stopping, or its source keeps changing"))
    }

    fn lacks_view(&self, options: &MountOptions) -> Result<bool> {
        Ok(options.erofs && mounted_at(&self.view())?.is_none())
    }

    fn start_afresh(&self, start: impl Fn(&Path) -> Result<()>) -> Result<()> {
        let root = self.mountpoint();
        for dead in [&self.view(), &root].into_iter().flat_map(|path| Mount::existing(path)) {
            dead.unmount(true)?;
        }
        fs_err::create_dir_all(&root)?;
        start(&root)?;
        let stopped = || Error::new(Kind::Unavailable, "the shared mount stopped immediately after it started");
        ask(&root, &Request::Status)?.map(drop).ok_or_else(stopped)
    }

    fn bind_below(&self, options: &MountOptions, sub: &str, mountpoint: &Path) -> Result<()> {
        let dir = open_below(&if options.erofs { self.view() } else { self.mountpoint() }, sub)?;
        let from = format!("/proc/self/fd/{}", dir.as_raw_fd());
        mount(Some(from.as_str()), mountpoint, None::<&str>, MsFlags::MS_BIND, None::<&str>).map_err(|e| match e {
            nix::Error::EPERM => Error::new(Kind::PermissionDenied, "subpath= creates a bind mount, which needs root"),
            e => Error::from(std::io::Error::from(e)).with("mountpoint", mountpoint.display()),
        })
    }
}

fn no_directory(sub: &str, e: std::io::Error) -> Error {
    if e.raw_os_error() == Some(libc::ELOOP) {
        let text = format!("subpath={sub} leads through a symbolic link; name the directory itself");
        return Error::new(Kind::NotFound, text).caused_by(e);
    }
    // These errors mean that the path leaves the source, does not exist or is not a directory.
    let none = [libc::EXDEV, libc::ENOENT, libc::ENOTDIR].map(Some).contains(&e.raw_os_error());
    if none {
        return Error::new(Kind::NotFound, format!("subpath={sub}: the source has no such directory")).caused_by(e);
    }
    Error::from(e).with("subpath", sub)
}

/// Returns the request that keeps a new user of `sub` from seeing state that was cached for others.
fn refresh(sub: &str) -> Request {
    let is_plain = sub.split('/').all(|name| !matches!(name, "." | ".."));
    Request::Refresh { path: if is_plain { sub } else { "" }.into(), advances: false }
}

/// Returns the newer version that the reply to [`refresh`] names.
fn newer_version(reply: &Value) -> Result<Option<String>> {
    if let Some(why) = reply["newer"]["Err"].as_str() {
        return Err(Error::new(Kind::Unavailable, format!("cannot find the latest version of the source: {why}")));
    }
    Ok(reply["newer"]["Ok"].as_str().map(String::from))
}

/// Returns the reply of a shared mount, or `None` if no process serves it. Waits if that is being
/// replaced.
///
/// Kubelet requests hundreds of volumes at once when a node starts. This function therefore avoids
/// the mount table, which is slow to read.
///
/// # Errors
/// Returns [`Kind::Timeout`] if the mount is alive but does not respond.
fn ask(root: &Path, question: &Request) -> Result<Option<Value>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let begun = Instant::now();
    let late = || Error::new(Kind::Timeout, "the mount does not answer");
    while mounted_at(root)?.is_some() {
        let left = RESPONSE_TIMEOUT.checked_sub(begun.elapsed()).ok_or_else(late)?;
        let request = async { tokio::time::timeout(left, control::query(root, question)).await };
        let reply = runtime.block_on(request).map_err(|_| late())?;
        // A process can still reply on its control socket after its FUSE connection has closed.
        // Such a mount can never be served again.
        if !is_alive(root, left)? {
            return Ok(None);
        }
        match reply {
            Ok(reply) => return Ok(Some(reply)),
            // The mount process is being replaced, and the new one is not listening yet.
            Err(e) if e.is(Kind::NotFound) || e.is(Kind::Unavailable) => {}
            Err(e) => return Err(e),
        }
        std::thread::sleep(PAUSE);
    }
    Ok(None)
}

/// Returns `true` if the mount responds, and `false` if it is gone or its connection has closed.
fn is_alive(root: &Path, timeout: Duration) -> Result<bool> {
    let Some(device) = mounted_at(root)? else { return Ok(false) };
    match Mount::with_device(root, device)?.probe(timeout) {
        Err(e) if e.is(Kind::Unavailable) => Ok(false),
        result => result.map(|()| true),
    }
}

fn open_below(root: &Path, sub: &str) -> Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let top = openat(CWD, root, flags, Mode::empty()).map_err(std::io::Error::from)?;
    let below = Path::new(".").join(sub.trim_start_matches('/'));
    // Whoever can write to the source could plant a link to another team's directory.
    let no_way_out = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    openat2(&top, &below, flags, Mode::empty(), no_way_out).map_err(|e| no_directory(sub, e.into()))
}

/// Returns whether the mount table has changed since this descriptor was last polled.
pub(crate) fn has_changed(mounts: &File) -> bool {
    let mut changed = [PollFd::new(mounts.as_fd(), PollFlags::POLLPRI)];
    poll(&mut changed, PollTimeout::ZERO).is_ok_and(|n| n > 0)
}

/// Tracks whether a shared mount has any bind mounts. The mount's supervisor polls it.
pub struct UsageMonitor {
    location: SharedMountDir,
    /// `/proc/self/mountinfo`, on which the kernel signals every mount and unmount.
    mounts: File,
    /// The time since which the mount has had no bind mounts.
    idle: Option<Instant>,
    /// The monitored mount. It is remembered because a different mount may later use the same path.
    mount: Option<Mount>,
    /// The time of the unmount, and the lock that delays the next mount until the mount process
    /// exits or `EXIT_TIMEOUT` passes.
    unmounted: Option<(Instant, Option<Flock<File>>)>,
    /// The lock on the `used` file, held while the mount has bind mounts.
    used: Option<Flock<File>>,
    /// A second descriptor like `mounts`, which [`Self::update_marker`] opens on its first call.
    changes: Option<File>,
}

impl UsageMonitor {
    /// Creates a monitor for `mountpoint`, or returns `None` if it is not a shared mount.
    ///
    /// # Errors
    /// Fails if the mount table cannot be opened.
    pub fn for_mountpoint(mountpoint: &Path) -> Result<Option<UsageMonitor>> {
        let Some(location) = SharedMountDir::from_mountpoint(mountpoint) else { return Ok(None) };
        let mounts = fs_err::File::open("/proc/self/mountinfo")?.into_file();
        let idle = Some(Instant::now());
        Ok(Some(UsageMonitor { location, mounts, idle, mount: None, unmounted: None, used: None, changes: None }))
    }

    /// Unmounts the mount once it is no longer used. Call this periodically.
    pub fn check(&mut self) {
        if let Some((since, held)) = &mut self.unmounted {
            if since.elapsed() > EXIT_TIMEOUT {
                *held = None;
            }
            return;
        }
        if !has_changed(&self.mounts) && self.idle.is_none_or(|t| t.elapsed() < LINGER) {
            return;
        }
        match self.unmount_if_unused() {
            Ok(()) => {}
            Err(e) => warn!(error = %e, "cannot unmount an unused shared mount"),
        }
    }

    /// Locks the `used` file while the mount has bind mounts. The mount's container reads this
    /// marker with [`SharedMountDir::is_used`].
    ///
    /// # Errors
    /// Fails if the mount table cannot be read.
    pub(crate) fn update_marker(&mut self) -> Result<()> {
        match &self.changes {
            Some(changes) if !has_changed(changes) => return Ok(()),
            Some(_) => {}
            None => self.changes = Some(fs_err::File::open("/proc/self/mountinfo")?.into_file()),
        }
        let is_used = Mount::existing(&self.location.mountpoint())?.mountpoints()?.len() > 1;
        if is_used != self.used.is_some() {
            self.used = if is_used { self.location.lock("used", FlockArg::LockShared)? } else { None };
        }
        Ok(())
    }

    /// Detaches a view that has lost its mount process, because it may hold a loop device.
    pub(crate) fn detach_dead_view(&self) {
        let Ok(view) = Mount::existing(&self.location.view()) else { return };
        // Whoever holds the lock replaces the view.
        if let Ok(Some(_held)) = self.location.try_acquire()
            && view.is_dead()
            && let Err(e) = view.below_view().iter().chain([&view]).try_for_each(|dead| dead.unmount(true).map(drop))
        {
            warn!(error = %e, "cannot unmount the view");
        }
    }

    /// Removes the files and directories of a mount that has stopped.
    pub(crate) fn clean_up(self) {
        let held = self.unmounted.and_then(|(_, held)| held).or_else(|| self.location.try_acquire().ok().flatten());
        // If another process holds the lock, it is reusing the directory.
        let Some(_held) = held else { return };
        let mountpoint = self.location.mountpoint();
        // Errors are ignored, because missing files and leftovers are both harmless.
        let _ = fs_err::remove_file(control::socket_path(&mountpoint));
        let _ = fs_err::remove_dir(mountpoint);
        let _ = Mount::existing(&self.location.view()).map(|view| view.unmount(true));
        let _ = fs_err::remove_dir(self.location.view());
        let _ = fs_err::remove_dir_all(self.location.certificate());
        for name in ["used", "lock"] {
            let _ = fs_err::remove_file(self.location.dir.join(name));
        }
        let _ = fs_err::remove_dir(&self.location.dir);
    }

    fn unmount_if_unused(&mut self) -> Result<()> {
        if self.mount.is_none() {
            self.mount = Mount::existing(&self.location.mountpoint()).ok();
        }
        let Some(mount) = self.mount.as_ref().filter(|m| m.is_mounted().unwrap_or(false)) else { return Ok(()) };
        let view = || Mount::existing(&self.location.view()).ok();
        let is_bound = || Ok::<_, Error>(view().as_ref().unwrap_or(mount).mountpoints()?.len() > 1);
        if is_bound()? {
            self.idle = None;
            return Ok(());
        }
        if self.idle.get_or_insert_with(Instant::now).elapsed() < LINGER {
            return Ok(());
        }
        // Restart the idle timer, so that a failed attempt is not repeated immediately.
        self.idle = Some(Instant::now());
        let Some(held) = self.location.try_acquire()? else { return Ok(()) };
        if !is_bound()? {
            info!("the shared mount has no bind mounts left; unmounting it");
            view().map(|view| view.unmount(false)).transpose()?;
            match mount.unmount(false) {
                // A loop device closes its image a little later.
                Err(e) if e.is(Kind::Busy) && self.location.view().exists() => return Ok(()),
                unmounted => unmounted?,
            };
            self.unmounted = Some((Instant::now(), Some(held)));
        }
        Ok(())
    }
}

/// Returns the path at which users see `mountpoint`.
///
/// A shared mount lives at an internal path, and users reach it through bind mounts. If the
/// `known_as` option is set, its value replaces that internal path at the start of `mountpoint`.
pub(crate) fn visible_path(mountpoint: &Path, options: &MountOptions) -> PathBuf {
    let kept = mountpoint.ancestors().find(|dir| SharedMountDir::from_mountpoint(dir).is_some());
    match kept.and_then(|kept| mountpoint.strip_prefix(kept).ok()).zip(options.known_as.as_ref()) {
        Some((below, top)) => top.components().chain(below.components()).collect(),
        None => mountpoint.into(),
    }
}
