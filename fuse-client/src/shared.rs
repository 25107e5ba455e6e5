//! One mount of a source for all who want it on a node (`-o subpath=DIR`): the mount itself is at a place of EFC's own, and what its users see are bind mounts of directories in it.
//! So a thousand pods that mount a thousand directories of a dataset have one client process, one cache of names and one session with the masters.
//!
//! ```text
//! /run/efc/shared/KEY/lock    held (flock) by who mounts, binds or ends it
//! /run/efc/shared/KEY/used    held while anything of a mount is bound that a container serves
//! /run/efc/shared/KEY/mnt     the mount
//! ```
//! KEY is made of the source and its options: other options, another mount. The supervisor of a shared mount ends it when nothing of it has been bound for a moment.

use crate::control::{self, Request};
use crate::kernel::{Mount, mounted_at};
use efc_common::id::{ContentId, hex};
use efc_common::{Error, Kind, Result};
use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MsFlags, mount};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat, openat2};
use std::fs::File;
use std::io::ErrorKind;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tracing::{info, warn};

/// A shared mount of which nothing is bound is kept so long: the next one may come at once.
const LINGER: Duration = Duration::from_secs(1);
/// For a shared mount to say that it serves.
const ANSWER_DEADLINE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(10);
/// A mount that nobody here uses any more ends within this time, or somebody has it in another mount namespace: nobody
/// knows for how long, so the next one need not wait.
const END_PATIENCE: Duration = Duration::from_secs(5);

/// Where a shared mount is.
#[derive(Debug, Clone)]
pub struct Place {
    dir: PathBuf,
}

impl Place {
    /// Of a source with these options.
    pub fn of(source: &str, options: &[String]) -> Place {
        let parts: Vec<&[u8]> =
            [source].into_iter().chain(options.iter().map(String::as_str)).map(str::as_bytes).collect();
        Place { dir: control::run_dir().join("shared").join(hex(&ContentId::of(&parts).0[..8])) }
    }

    /// That of a mountpoint, if it is a shared mount's own.
    pub fn at(mountpoint: &Path) -> Option<Place> {
        let dir = mountpoint.parent()?;
        let is_ours = mountpoint.file_name()? == "mnt" && dir.parent()? == control::run_dir().join("shared");
        is_ours.then(|| Place { dir: dir.into() })
    }

    /// The mount itself.
    pub fn mountpoint(&self) -> PathBuf {
        self.dir.join("mnt")
    }

    /// The certificate of a mount whose container has one of its own.
    pub(crate) fn certificate(&self) -> PathBuf {
        self.dir.join("pki")
    }

    /// The directory of the mount, with nothing else in it but what belongs to that.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Takes the mount for one process: nobody else may serve or end it. `None`: somebody has it.
    ///
    /// # Errors
    /// When the directory cannot be made.
    pub(crate) fn take(&self) -> Result<Option<Flock<File>>> {
        self.lock("lock", FlockArg::LockExclusiveNonblock)
    }

    /// The same, when whoever has it is done.
    ///
    /// # Errors
    /// As [`Place::take`].
    pub(crate) fn wait(&self) -> Result<Flock<File>> {
        self.lock("lock", FlockArg::LockExclusive)?
            .ok_or_else(|| Error::new(Kind::Busy, "another process has the mount"))
    }

    /// The same, and makes nothing if the mount has ended by then.
    ///
    /// # Errors
    /// What the system said.
    pub(crate) fn wait_for_end(&self) -> Result<Option<Flock<File>>> {
        match File::open(self.dir.join("lock")) {
            Ok(file) => Ok(Flock::lock(file, FlockArg::LockExclusive).ok()),
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e.into()),
        }
    }

    /// Does any pod of this node have it? Only who keeps the mount can see that ([`Users::mark`]).
    pub(crate) fn is_used(&self) -> bool {
        self.lock("used", FlockArg::LockExclusiveNonblock).is_ok_and(|free| free.is_none())
    }

    /// None: somebody else has it, and it was not to be waited for.
    fn lock(&self, name: &str, how: FlockArg) -> Result<Option<Flock<File>>> {
        let path = self.dir.join(name);
        let with = |e: std::io::Error| Error::from(e).with("path", path.display());
        loop {
            std::fs::create_dir_all(&self.dir).map_err(with)?;
            let file = match File::create(&path) {
                Err(e) if e.kind() == ErrorKind::NotFound => continue,
                made => made.map_err(with)?,
            };
            let held = match Flock::lock(file, how) {
                Ok(held) => held,
                Err((_, nix::Error::EWOULDBLOCK)) => return Ok(None),
                Err((_, e)) => return Err(with(e.into())),
            };
            // Whoever ended the last mount has removed its file ([`Users::clear_away`]).
            let ours = held.metadata().map_err(with)?.ino();
            if std::fs::metadata(&path).is_ok_and(|there| there.ino() == ours) {
                return Ok(Some(held));
            }
        }
    }

    /// Makes sure that the mount is there, by `start` if it is not, and binds `sub` of it at `mountpoint`.
    ///
    /// # Errors
    /// What `start` said; [`Kind::NotFound`] for a directory that the source does not have; [`Kind::PermissionDenied`] for who may not mount.
    pub fn bind(&self, sub: &str, mountpoint: &Path, start: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        let root = self.mountpoint();
        // Until it is bound nobody may end it; others may bind it at the same time.
        let mut _held = self.lock("lock", FlockArg::LockShared)?;
        let mut dir = open_served(&root, sub)?;
        if dir.is_none() {
            drop(_held);
            _held = self.lock("lock", FlockArg::LockExclusive)?;
            // Somebody else may have started it meanwhile.
            dir = open_served(&root, sub)?;
        }
        if dir.is_none() {
            match Mount::existing(&root) {
                Ok(dead) => drop(dead.unmount(true)?),
                Err(_) => std::fs::create_dir_all(&root).map_err(|e| Error::from(e).with("path", root.display()))?,
            }
            start(&root)?;
            dir = open_served(&root, sub)?;
        }
        let dir = dir.ok_or_else(|| Error::new(Kind::Unavailable, "the mount ended as soon as it was there"))?;
        let from = format!("/proc/self/fd/{}", dir.as_raw_fd());
        mount(Some(from.as_str()), mountpoint, None::<&str>, MsFlags::MS_BIND, None::<&str>).map_err(|e| match e {
            nix::Error::EPERM => Error::new(Kind::PermissionDenied, "subpath= binds directories, which needs root"),
            e => Error::from(std::io::Error::from(e)).with("mountpoint", mountpoint.display()),
        })
    }
}

fn no_directory(sub: &str, e: std::io::Error) -> Error {
    // It leads out of the source, or is a file or nothing.
    let none = [libc::EXDEV, libc::ENOENT, libc::ENOTDIR, libc::ELOOP].map(Some).contains(&e.raw_os_error());
    if none {
        return Error::new(Kind::NotFound, format!("subpath={sub}: the source has no such directory")).caused_by(e);
    }
    Error::from(e).with("subpath", sub)
}

/// Opens the directory `sub` of a mount for a new user, who sees its current state and not what the
/// mount has cached for others. A process that is being replaced is waited for. `None`: nobody
/// serves the mount.
///
/// Kubelet asks for hundreds of volumes at once when a node starts, so this does not read the list
/// of mounts unless something is wrong.
///
/// # Errors
/// [`Kind::Timeout`] when the mount lives and does not answer; [`Kind::NotFound`] when the source
/// has no such directory.
fn open_served(root: &Path, sub: &str) -> Result<Option<OwnedFd>> {
    let is_plain = sub.split('/').all(|name| !matches!(name, "." | ".."));
    let refresh = Request::Refresh { path: if is_plain { sub } else { "" }.into() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let begun = Instant::now();
    let late = || Error::new(Kind::Timeout, "the mount does not answer");
    while mounted_at(root)?.is_some() {
        let left = ANSWER_DEADLINE.checked_sub(begun.elapsed()).ok_or_else(late)?;
        let asked = async { tokio::time::timeout(left, control::ask(root, &refresh, |_| {})).await };
        let said = runtime.block_on(asked).map_err(|_| late())?;
        // A process may still listen, and say anything, when its connection has ended. Nobody will
        // serve that one again.
        if !answers(root, left)? {
            return Ok(None);
        }
        match said {
            Ok(()) => return open_below(root, sub).map(Some),
            // The next process has yet to begin.
            Err(e) if e.is(Kind::NotFound) || e.is(Kind::Unavailable) => {}
            Err(e) => return Err(e),
        }
        std::thread::sleep(PAUSE);
    }
    Ok(None)
}

/// Does the mount answer? False when its connection has ended.
fn answers(root: &Path, patience: Duration) -> Result<bool> {
    let Some(device) = mounted_at(root)? else { return Ok(false) };
    match Mount::made(root, device)?.answers(patience) {
        Err(e) if e.is(Kind::Unavailable) => Ok(false),
        said => said.map(|()| true),
    }
}

fn open_below(root: &Path, sub: &str) -> Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let top = openat(CWD, root, flags, Mode::empty()).map_err(std::io::Error::from)?;
    let below = Path::new(".").join(sub.trim_start_matches('/'));
    let no_way_out = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    openat2(&top, &below, flags, Mode::empty(), no_way_out).map_err(|e| no_directory(sub, e.into()))
}

/// Was anything mounted or unmounted since the last look through this descriptor?
fn has_changed(mounts: &File) -> bool {
    let mut changed = [PollFd::new(mounts.as_fd(), PollFlags::POLLPRI)];
    poll(&mut changed, PollTimeout::ZERO).is_ok_and(|n| n > 0)
}

/// Looks whether anything of a shared mount is bound, for its supervisor.
pub struct Users {
    place: Place,
    /// The kernel says by it that something was mounted or unmounted.
    mounts: File,
    /// Since when nothing is bound.
    idle: Option<Instant>,
    /// The mount that is looked after: there may be another at this place later.
    mount: Option<Mount>,
    /// It is unmounted. Until it has ended, or for a while, nobody may begin another.
    last: Option<(Instant, Option<Flock<File>>)>,
    /// Something is bound, and whoever serves the mount is told so ([`Users::mark`]).
    used: Option<Flock<File>>,
    /// Tells [`Users::mark`] what `mounts` tells [`Users::look`]. `None` before the first look.
    changes: Option<File>,
}

impl Users {
    /// Of the shared mount at `mountpoint`, if it is one.
    ///
    /// # Errors
    /// When the kernel does not tell what is mounted.
    pub fn of(mountpoint: &Path) -> Result<Option<Users>> {
        let Some(place) = Place::at(mountpoint) else { return Ok(None) };
        let mounts = File::open("/proc/self/mountinfo")?;
        let idle = Some(Instant::now());
        Ok(Some(Users { place, mounts, idle, mount: None, last: None, used: None, changes: None }))
    }

    /// To be called again and again: ends the mount when nobody uses it any more.
    pub fn look(&mut self) {
        if let Some((since, held)) = &mut self.last {
            if since.elapsed() > END_PATIENCE {
                *held = None;
            }
            return;
        }
        if !has_changed(&self.mounts) && self.idle.is_none_or(|t| t.elapsed() < LINGER) {
            return;
        }
        match self.end_if_unused() {
            Ok(()) => {}
            Err(e) => warn!(error = %e, "a shared mount that nobody uses stays"),
        }
    }

    /// Tells whoever serves the mount whether anything of it is bound ([`Place::is_used`]).
    ///
    /// # Errors
    /// When the mounts cannot be read.
    pub(crate) fn mark(&mut self) -> Result<()> {
        match &self.changes {
            Some(changes) if !has_changed(changes) => return Ok(()),
            Some(_) => {}
            None => self.changes = Some(File::open("/proc/self/mountinfo")?),
        }
        let is_used = Mount::existing(&self.place.mountpoint())?.places()?.len() > 1;
        if is_used != self.used.is_some() {
            self.used = if is_used { self.place.lock("used", FlockArg::LockShared)? } else { None };
        }
        Ok(())
    }

    /// Removes what was made for the mount, which has ended.
    pub(crate) fn clear_away(self) {
        let held = self.last.and_then(|(_, held)| held).or_else(|| self.place.take().ok().flatten());
        // Another process goes on here.
        let Some(_held) = held else { return };
        let mountpoint = self.place.mountpoint();
        // What is missing is as good as removed, and what stays is in nobody's way.
        let _ = std::fs::remove_file(control::socket_path(&mountpoint));
        let _ = std::fs::remove_dir(mountpoint);
        let _ = std::fs::remove_dir_all(self.place.certificate());
        ["used", "lock"].iter().for_each(|name| drop(std::fs::remove_file(self.place.dir.join(name))));
        let _ = std::fs::remove_dir(&self.place.dir);
    }

    fn end_if_unused(&mut self) -> Result<()> {
        if self.mount.is_none() {
            self.mount = Mount::existing(&self.place.mountpoint()).ok();
        }
        let Some(mount) = self.mount.as_ref().filter(|m| m.is_mounted().unwrap_or(false)) else { return Ok(()) };
        if mount.places()?.len() > 1 {
            self.idle = None;
            return Ok(());
        }
        if self.idle.get_or_insert_with(Instant::now).elapsed() < LINGER {
            return Ok(());
        }
        // Anew, whatever comes of it.
        self.idle = Some(Instant::now());
        let Some(held) = self.place.lock("lock", FlockArg::LockExclusiveNonblock)? else { return Ok(()) };
        if mount.places()?.len() == 1 {
            info!("nothing of the shared mount is bound any more");
            mount.unmount(false)?;
            self.last = Some((Instant::now(), Some(held)));
        }
        Ok(())
    }
}
