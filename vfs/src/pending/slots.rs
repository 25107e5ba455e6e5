//! Memory for unflushed data that outlives this process.
//!
//! The data lies in *slots* of one sparse memfd, which the supervisor keeps open. The memfd is
//! accessed with system calls rather than mapped, because the data has to be copied either way.

use efc_common::Result;
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};
use std::collections::HashSet;
use std::fs::File;

/// The size of a slot.
pub(super) const SLOT_BYTES: u64 = 1 << 20;

/// The memfd, and its slot allocator.
#[derive(Debug)]
pub(super) struct Slots {
    pub(super) file: File,
    free: Mutex<FreeSlots>,
}

#[derive(Debug, Default)]
struct FreeSlots {
    /// The first slot that has never been used.
    next: u32,
    free: Vec<u32>,
}

impl Slots {
    pub(super) fn new() -> Result<Slots> {
        let file = memfd_create("efc-staging", MemfdFlags::CLOEXEC).map_err(std::io::Error::from)?;
        Ok(Slots { file: file.into(), free: Mutex::default() })
    }

    /// Adopts the previous mount process's memfd, and frees all slots that are not in `used`.
    pub(super) fn inherited(file: File, used: &HashSet<u32>) -> Result<Slots> {
        let next = used.iter().max().map_or(0, |last| last + 1);
        file.set_len(slot_offset(next))?;
        let slots = Slots { file, free: Mutex::new(FreeSlots { next, free: Vec::new() }) };
        for n in (0..next).filter(|n| !used.contains(n)) {
            slots.release(n);
        }
        Ok(slots)
    }

    pub(super) fn take(&self) -> u32 {
        let mut free = self.free.lock();
        free.free.pop().unwrap_or_else(|| {
            free.next += 1;
            free.next - 1
        })
    }

    pub(super) fn release(&self, slot: u32) {
        // A failure only wastes memory, because the old contents are never read.
        if let Err(e) =
            fallocate(&self.file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, slot_offset(slot), SLOT_BYTES)
        {
            tracing::debug!(error = %e, "cannot release the memory of a staging slot");
        }
        self.free.lock().free.push(slot);
    }
}

/// Returns the offset of a slot in the memfd.
pub(super) fn slot_offset(slot: u32) -> u64 {
    u64::from(slot) * SLOT_BYTES
}
