//! Detects the FUSE features of the running kernel for `efc doctor`.
//!
//! The kernel advertises most features in its INIT request. To obtain one, the probe creates a FUSE
//! superblock without mounting it (`fsopen`, Linux 5.2), reads the request, and discards the
//! superblock.

use fs_err as fs;
use std::os::fd::AsFd;

use efc_common::{Error, Kind, Result};
use fuser::InitFlags;
use nix::poll::{PollFd, PollFlags, poll};
use rustix::mount::{FsOpenFlags, fsconfig_create, fsconfig_set_string, fsopen};
use serde::Serialize;

use super::init::InitRecord;
use super::mount::open_device;
use super::notify::PRUNE_ABI_MINOR;
use super::settings::max_pages_limit;

/// The first minor protocol version in which `fuseblk` mounts get SYNCFS.
const SYNCFS_ABI_MINOR: u32 = 45;

/// The FUSE features that the kernel supports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct KernelFeatures {
    /// The protocol version as `(major, minor)`.
    pub abi: (u32, u32),
    /// The kernel can resend unanswered requests to a new mount process, so the mount need not
    /// keep a copy of them (Linux 6.9).
    pub resend: bool,
    /// Files that use direct I/O allow shared mappings (Linux 6.6).
    pub direct_mmap: bool,
    /// `sync` and `sync -f` wait for a mount that has a block device (Linux 6.18).
    pub syncfs: bool,
    /// The kernel can be asked to forget unused inodes (Linux 6.18).
    pub prune: bool,
    /// A dentry can be expired without affecting open files below it (Linux 6.2).
    pub expire_only: bool,
    /// A cached read-only file can be opened, read and closed without any request.
    pub no_open: bool,
    /// Directory listings can include attributes.
    pub readdirplus: bool,
    /// Idmapped mounts work, so containers with a user namespace see the right owners (Linux 6.12).
    pub idmap: bool,
    /// Reads of node-local files can bypass the mount process (Linux 6.9).
    pub passthrough: bool,
    /// The kernel can deliver requests over io_uring, and the module parameter `enable_uring` is
    /// on.
    pub io_uring: bool,
    /// The maximum request size in pages (`fs.fuse.max_pages_limit`), or `None` if it is fixed
    /// at 256.
    pub max_pages_limit: Option<u32>,
}

impl KernelFeatures {
    /// Probes the kernel. This requires permission to mount and has no lasting effect.
    ///
    /// # Errors
    /// Returns [`Kind::Unsupported`] if /dev/fuse or FUSE is missing or the kernel is older than
    /// 5.2. Returns [`Kind::PermissionDenied`] without CAP_SYS_ADMIN.
    pub fn probe() -> Result<KernelFeatures> {
        let device = open_device()?;
        let failed = |e: rustix::io::Errno| {
            let kind = match e {
                rustix::io::Errno::PERM | rustix::io::Errno::ACCESS => Kind::PermissionDenied,
                _ => Kind::Unsupported,
            };
            Error::new(kind, "cannot create a FUSE superblock; probing needs root and Linux 5.2")
                .caused_by(std::io::Error::from(e))
        };
        let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC).map_err(failed)?;
        let number = std::os::fd::AsRawFd::as_raw_fd(&device).to_string();
        for (key, value) in [("fd", number.as_str()), ("rootmode", "40000"), ("user_id", "0"), ("group_id", "0")] {
            fsconfig_set_string(context.as_fd(), key, value).map_err(failed)?;
        }
        fsconfig_create(context.as_fd()).map_err(failed)?;
        let mut ready = [PollFd::new(device.as_fd(), PollFlags::POLLIN)];
        if poll(&mut ready, 5_000u16).map_err(std::io::Error::from)? == 0 {
            return Err(Error::new(Kind::Timeout, "the kernel sent no INIT request"));
        }
        // Even for INIT, the kernel requires a buffer that fits its largest header.
        let mut request = vec![0u8; 64 << 10];
        let len = nix::unistd::read(&device, &mut request).map_err(std::io::Error::from)?;
        let (abi, offered) = InitRecord::offered_by(&request[..len])?;
        Ok(Self::from_offer(abi, offered))
    }

    /// Derives the features from the version and flags of an INIT request.
    pub fn from_offer(abi: (u32, u32), offered: u64) -> KernelFeatures {
        let has = |flag: InitFlags| offered & flag.bits() != 0;
        KernelFeatures {
            abi,
            resend: has(InitFlags::FUSE_HAS_RESEND),
            direct_mmap: has(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP),
            syncfs: abi.1 >= SYNCFS_ABI_MINOR,
            prune: abi.1 >= PRUNE_ABI_MINOR,
            expire_only: has(InitFlags::FUSE_HAS_EXPIRE_ONLY),
            no_open: has(InitFlags::FUSE_NO_OPEN_SUPPORT),
            readdirplus: has(InitFlags::FUSE_DO_READDIRPLUS),
            idmap: has(InitFlags::FUSE_ALLOW_IDMAP),
            passthrough: has(InitFlags::FUSE_PASSTHROUGH),
            io_uring: has(InitFlags::FUSE_OVER_IO_URING) && uring_enabled(),
            max_pages_limit: max_pages_limit(),
        }
    }
}

fn uring_enabled() -> bool {
    fs::read_to_string("/sys/module/fuse/parameters/enable_uring").is_ok_and(|v| v.trim() == "Y")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_become_features() {
        let old = KernelFeatures::from_offer((7, 31), InitFlags::FUSE_DO_READDIRPLUS.bits());
        assert!(old.readdirplus && !old.resend && !old.prune && !old.passthrough && !old.io_uring);
        let new =
            KernelFeatures::from_offer((7, 45), (InitFlags::FUSE_HAS_RESEND | InitFlags::FUSE_PASSTHROUGH).bits());
        assert!(new.resend && new.prune && new.passthrough && !new.readdirplus);
    }
}
