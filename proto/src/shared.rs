//! The protocol with which clients read the tiers of a worker on the same host.
//!
//! A tier's data file is divided into slots of
//! [`SEGMENT_BYTES`](efc_common::block::SEGMENT_BYTES). Each slot has a *seal*, a counter in shared
//! memory. Once a client has received a segment's slot and seal value, it can read the segment
//! without contacting the worker for as long as the seal is unchanged.
//!
//! The seal works as a sequence lock (H.-J. Boehm, "Can seqlocks get along with programming
//! language memory models?", MSPC 2012). The worker increments ("breaks") the seal *before* it
//! changes the slot. The client checks the seal before and after copying the data, and accepts the
//! copy only if both checks match. Neither side waits, so a dead or paused client cannot block the
//! worker.
//!
//! A short segment may be stored at another offset than that of its slot, which its location then
//! names. The worker passes read-only descriptors for the data file and the seals file over its
//! Unix socket, attached to its `Hello`. The seals file is an array of native-endian `u64` values,
//! one per slot. Clients check that it cannot shrink (`F_SEAL_SHRINK`), which makes mapping it
//! safe. They read the data file with `pread` or `splice`, and never map it.
//!
//! The data file of a tier with a directory outlives the worker, but its seals do not. Such a tier
//! has a third file, the *token*, which the next worker unlinks before it changes any slot. A
//! client accepts a copy only if the token still has a name afterwards (decision 0055).

use efc_common::error::Context;
use efc_common::{Error, Kind, Result};
use rustix::fs::{
    MemfdFlags, Mode, OFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, ftruncate, memfd_create, open,
};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering, fence};

/// The number of the memory tier among the shared directories. The disks have higher ones.
pub const MEMORY_DIRECTORY: u32 = 1;
/// The most descriptors that one message can carry (`SCM_MAX_FD`).
pub const DESCRIPTORS_MAX: usize = 253;

/// The number of *whole files*, further data files that a worker may share. They use larger pages,
/// and hold the whole (full-size) segments. A file takes one write at a time, so there are several.
pub const WHOLE_FILES: usize = 8;

/// Returns whether `slot` belongs in a whole file.
pub fn in_whole_file(slot: u64) -> bool {
    slot % 2 == 1
}

/// Returns which whole file has `slot`, and at which offset. The files take the odd slots in turn,
/// and leave the room of one segment free before each.
pub fn whole_place(slot: u64) -> (usize, u64) {
    let number = slot / 2;
    let in_file = number / WHOLE_FILES as u64;
    (number as usize % WHOLE_FILES, (2 * in_file + 1) * u64::from(efc_common::block::SEGMENT_BYTES))
}

/// A memory mapping of a tier's seals.
#[derive(Debug)]
pub struct Seals {
    at: NonNull<AtomicU64>,
    slots: usize,
}

// SAFETY: `Seals` owns the mapping and only accesses it through atomics.
unsafe impl Send for Seals {}
// SAFETY: All shared access to the mapping is atomic.
unsafe impl Sync for Seals {}

impl Seals {
    /// Creates zeroed seals for `slots` slots. Also returns a read-only descriptor for clients.
    ///
    /// # Errors
    /// Fails if the memfd cannot be created, mapped or reopened.
    pub fn create(slots: u32) -> Result<(Seals, OwnedFd)> {
        let make = || -> io::Result<OwnedFd> {
            let file = memfd_create("efc-seals", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
            ftruncate(&file, slots.max(1) as u64 * 8)?;
            fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
            Ok(file)
        };
        let file = make().context("create the seals file")?;
        let seals = Self::map(&file, slots.max(1) as usize, ProtFlags::READ | ProtFlags::WRITE)?;
        Ok((seals, read_only(&file)?))
    }

    /// Maps a worker's seals file for reading.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if the file is too small or is not protected against shrinking.
    pub fn open(file: &OwnedFd) -> Result<Seals> {
        let sealed = fcntl_get_seals(file).is_ok_and(|s| s.contains(SealFlags::SHRINK));
        let bytes = rustix::fs::fstat(file).map_err(io::Error::from).context("stat the seals file")?.st_size;
        if !sealed || bytes < 8 {
            return Err(Error::new(Kind::Corrupt, "worker shared an invalid seals file"));
        }
        Self::map(file, bytes as usize / 8, ProtFlags::READ)
    }

    fn map(file: &OwnedFd, slots: usize, access: ProtFlags) -> Result<Seals> {
        // SAFETY: This creates a new mapping, so no references into it exist. The file cannot
        // shrink below `slots` seals.
        let at = unsafe { mmap(std::ptr::null_mut(), slots * 8, access, MapFlags::SHARED, file, 0) };
        let at = at.map_err(io::Error::from).context("map the seals")?;
        let at = NonNull::new(at.cast()).ok_or_else(|| Error::new(Kind::Io, "seals mapped at address zero"))?;
        Ok(Seals { at, slots })
    }

    fn seal(&self, slot: u64) -> Option<&AtomicU64> {
        let slot = usize::try_from(slot).ok().filter(|s| *s < self.slots)?;
        // SAFETY: The index is within the mapping, which lives as long as `self`. The address is
        // aligned, because it is a multiple of 8 bytes from a page boundary.
        Some(unsafe { self.at.add(slot).as_ref() })
    }

    /// Returns the current seal of `slot`, or `None` if the slot is out of range.
    pub fn get(&self, slot: u64) -> Option<u64> {
        // The fence orders the caller's earlier data reads before this load. The acquire load
        // orders later reads after it.
        fence(Ordering::Acquire);
        Some(self.seal(slot)?.load(Ordering::Acquire))
    }

    /// Increments the seal of `slot`. Only the worker may call this, and it must do so before it
    /// modifies the slot.
    pub fn break_seal(&self, slot: u64) {
        if let Some(seal) = self.seal(slot) {
            seal.fetch_add(1, Ordering::SeqCst);
            fence(Ordering::SeqCst);
        }
    }
}

impl Drop for Seals {
    fn drop(&mut self) {
        // SAFETY: `self` owns the mapping, and no references into it remain.
        let unmapped = unsafe { munmap(self.at.as_ptr().cast(), self.slots * 8) };
        debug_assert!(unmapped.is_ok());
    }
}

/// Opens a new, read-only descriptor for the same file.
///
/// # Errors
/// Fails if `/proc` is not mounted.
pub fn read_only(file: impl AsFd) -> Result<OwnedFd> {
    let path = format!("/proc/self/fd/{}", file.as_fd().as_raw_fd());
    let opened = open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
    opened.map_err(io::Error::from).context("open a shared file for reading")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sides_see_one_seal_and_only_the_worker_can_break_it() {
        let (worker, file) = Seals::create(10).expect("create");
        let client = Seals::open(&file).expect("open");
        assert_eq!(
            (client.get(3), client.get(9), client.get(10), client.get(u64::MAX)),
            (Some(0), Some(0), None, None)
        );
        worker.break_seal(3);
        worker.break_seal(10);
        assert_eq!((client.get(3), client.get(2)), (Some(1), Some(0)));
        assert!(rustix::io::pwrite(&file, &[1], 0).is_err(), "the client's descriptor should be read-only");
        assert!(Seals::map(&file, 10, ProtFlags::READ | ProtFlags::WRITE).is_err());
    }

    #[test]
    fn a_file_that_could_shrink_is_not_mapped() {
        let file = memfd_create("plain", MemfdFlags::CLOEXEC).expect("memfd");
        ftruncate(&file, 4096).expect("size");
        assert!(Seals::open(&file).is_err_and(|e| e.is(Kind::Corrupt)));
        let (zero, _) = Seals::create(0).expect("create with zero slots");
        assert_eq!(zero.get(0), Some(0));
    }
}
