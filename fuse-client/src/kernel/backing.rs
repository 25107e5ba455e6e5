//! Registers the backing files that the kernel reads in place of a mount's own (Linux 6.9).
//!
//! Their ids belong to the connection, so they outlive this process. See
//! `Documentation/filesystems/fuse-passthrough.rst` in Linux.

use super::Session;
use efc_common::error::Context;
use efc_common::{Error, Result};
use std::collections::HashSet;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

/// How many ids before the next one a successor examines. Each takes one system call.
const STRAY_IDS_MAX: u32 = 1 << 14;

mod ioctls {
    // `fuse_backing_map` has a descriptor and twelve bytes of zeros.
    nix::ioctl_write_ptr!(open, 229, 1, [i32; 4]);
    nix::ioctl_write_ptr!(close, 229, 2, u32);
}

impl Session {
    /// Returns whether the connection supports backing files.
    pub fn passes_through(&self) -> bool {
        self.init_record().granted & fuser::InitFlags::FUSE_PASSTHROUGH.bits() != 0
    }

    /// Registers a backing file, and returns its id.
    ///
    /// # Errors
    /// Fails without `CAP_SYS_ADMIN`, or if the file is on a stacked file system.
    pub fn open_backing(&self, file: BorrowedFd<'_>) -> Result<u32> {
        // SAFETY: The kernel only reads the array.
        let id = unsafe { ioctls::open(self.fd().as_raw_fd(), &[file.as_raw_fd(), 0, 0, 0]) };
        id.map(i32::cast_unsigned).map_err(|errno| Error::from(io::Error::from(errno))).context(
            "the kernel refuses this node's copy, which needs CAP_SYS_ADMIN and a cache directory outside overlayfs",
        )
    }

    /// Forgets a backing file, if `id` is one.
    pub fn close_backing(&self, id: u32) {
        // SAFETY: The kernel only reads the number.
        let _ = unsafe { ioctls::close(self.fd().as_raw_fd(), &id) };
    }

    /// Forgets the recent backing files that are not `in_use`. A predecessor can die between
    /// opening or closing one and journaling that, and the file would then keep its space.
    pub fn close_stray_backings(&self, in_use: &HashSet<u32>) {
        let probe = rustix::fs::memfd_create("efc-probe", rustix::fs::MemfdFlags::CLOEXEC).ok();
        // The kernel assigns ids in rising order.
        let Some(latest) = probe.and_then(|file| self.open_backing(file.as_fd()).ok()) else { return };
        let recent = latest.saturating_sub(STRAY_IDS_MAX)..=latest;
        for id in recent.filter(|id| !in_use.contains(id)) {
            self.close_backing(id);
        }
    }
}
