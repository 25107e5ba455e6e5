//! Mounts that need a loop device.
//!
//! The kernel sends DESTROY and SYNCFS only to a mount of the type `fuseblk`. It never accesses
//! that mount's device, so an empty one will do (see docs/decisions/0027-waiting-and-killing.md).
//! EROFS needs a device for its image before Linux 6.12.

use fs_err::{self as fs, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::{Component, Path, PathBuf};

use efc_common::error::Context as _;
use efc_common::{Error, Kind};
use nix::mount::MsFlags;
use nix::sched::{CloneFlags, unshare};
use rustix::fs::{MemfdFlags, memfd_create};

/// `struct loop_config` of linux/loop.h, as 32-bit words. The first word is the backing file.
type LoopConfig = [u32; 76];
/// The index of `info.lo_flags` in a [`LoopConfig`].
const FLAGS_WORD: usize = 15;
/// Makes the kernel free the device after its last use.
const LO_FLAGS_AUTOCLEAR: u32 = 4;
const LO_FLAGS_READ_ONLY: u32 = 1;
/// Lets the device have several reads in flight.
const LO_FLAGS_DIRECT_IO: u32 = 16;
/// How often to ask for a free device. Another process can take it before this one does.
const ATTEMPTS_MAX: usize = 64;

nix::ioctl_none_bad!(get_free, 0x4C82);
nix::ioctl_write_ptr_bad!(configure, 0x4C0A, LoopConfig);

/// Calls `mount` with the path of a new loop device.
///
/// The mount table shows that path, and mount(8) compares it with /etc/fstab. If possible, the path
/// is therefore `name`, as a relative link to the device in a temporary directory below `scratch`.
///
/// # Errors
/// Fails if this process cannot get a loop device, or with the error of `mount`.
pub(super) fn with_device(
    name: &str,
    scratch: &Path,
    mount: impl FnOnce(&Path) -> nix::Result<()> + Send,
) -> io::Result<()> {
    let (device, _in_use) = attach(memfd_create("efc-mount", MemfdFlags::CLOEXEC)?.as_fd(), 0)?;
    let name = Path::new(name.trim_end_matches('/'));
    if name.file_name().is_none() || !name.components().all(|part| matches!(part, Component::Normal(_))) {
        return Ok(mount(&device)?);
    }
    let dir = scratch.join(format!("device-{:016x}", rand::random::<u64>()));
    let link = dir.join(name);
    let mount_by_link = || {
        fs::create_dir_all(link.parent().unwrap_or(&dir))?;
        fs::os::unix::fs::symlink(&device, &link)?;
        // This gives the thread a working directory of its own.
        unshare(CloneFlags::CLONE_FS)?;
        std::env::set_current_dir(&dir)?;
        Ok(mount(name)?)
    };
    let mounted = std::thread::scope(|scope| scope.spawn(mount_by_link).join());
    // A leftover link is harmless.
    let _ = fs::remove_dir_all(&dir);
    mounted.unwrap_or_else(|_| Err(io::Error::other("the mounting thread panicked")))
}

/// Mounts the EROFS file `image` at `target`. The mount table shows `image` as the source, or else
/// `link`, which is made to point to a loop device.
///
/// # Errors
/// Fails if the kernel has no EROFS, or cannot read the image.
pub(crate) fn mount_erofs(image: &Path, link: &Path, target: &Path, no_exec: bool) -> efc_common::Result<()> {
    let mut flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    flags.set(MsFlags::MS_NOEXEC, no_exec);
    let mount_from = |source: &Path| nix::mount::mount(Some(source), target, Some("erofs"), flags, None::<&str>);
    let on_device = || {
        let (device, _in_use) = attach(File::open(image)?.as_fd(), LO_FLAGS_READ_ONLY | LO_FLAGS_DIRECT_IO)?;
        // An earlier process may have left one.
        let _ = fs::remove_file(link);
        fs::os::unix::fs::symlink(device, link)?;
        let mounted = mount_from(link);
        fs::remove_file(link).and(mounted.map_err(io::Error::from))
    };
    let refuse = |text| Err(Error::new(Kind::Unsupported, format!("{text}, or mount without -o erofs")));
    match mount_from(image) {
        Err(nix::Error::ENOTBLK) => on_device().context("cannot mount the EROFS view on a loop device"),
        Err(nix::Error::ENODEV) => refuse("this kernel has no EROFS; load the module (modprobe erofs)"),
        Err(nix::Error::EPERM) => refuse("only root can mount EROFS; become root"),
        mounted => mounted.map_err(io::Error::from).context("cannot mount the EROFS view; see the mount's log"),
    }
}

/// Sets up a loop device, which exists while it is open or mounted.
fn attach(backing: BorrowedFd<'_>, flags: u32) -> io::Result<(PathBuf, File)> {
    let open = |path: &Path| File::options().read(true).write(true).open(path);
    let control = open(Path::new("/dev/loop-control"))?;
    let mut config: LoopConfig = [0; _];
    config[0] = backing.as_raw_fd() as u32;
    config[FLAGS_WORD] = flags | LO_FLAGS_AUTOCLEAR;
    for _ in 0..ATTEMPTS_MAX {
        // SAFETY: The descriptor is open, and the request has no argument.
        let path = PathBuf::from(format!("/dev/loop{}", unsafe { get_free(control.as_raw_fd()) }?));
        let device = open(&path)?;
        // SAFETY: The descriptor is open, and `config` has the size that the kernel reads.
        match unsafe { configure(device.as_raw_fd(), &config) } {
            Ok(_) => return Ok((path, device)),
            Err(nix::Error::EBUSY) => {}
            Err(e) => return Err(e.into()),
        }
    }
    Err(nix::Error::EBUSY.into())
}

/// Keeps this process's mount namespace alive until its descriptors are closed. Every process that
/// holds the connection of a `fuseblk` mount must call this.
///
/// The last process of a container takes the container's mounts with it, and the kernel does that
/// before it closes the process's files. The process would wait forever for its own reply to
/// DESTROY. With this reference, the connection is closed first.
pub fn pin_mount_namespace() {
    // Without /proc, the mount fails later with a better message.
    std::mem::forget(File::open("/proc/self/ns/mnt"));
}
