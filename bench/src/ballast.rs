//! Prevents the host's page faults from skewing measurements in a virtual machine.
//!
//! A virtual machine with free page reporting returns its free pages to the host within seconds.
//! The next access to such a page faults on the host. These faults cost about two seconds of CPU
//! per gigabyte of cold reads, and whichever tool runs first pays for them.
//!
//! Touching and freeing memory before a phase does not help, because the host reclaims it during
//! the phase. However, the kernel only reports free blocks of at least 2 MiB. A [`Ballast`]
//! therefore touches its memory, and then frees all but one page of each such block. The kernel
//! allocates from the smallest free blocks first, so the phase gets pages that the host backs.

use std::mem::MaybeUninit;

use efc_testkit::process::proc_bytes;

use crate::buffer::PAGE_BYTES;

/// The size of a huge page, which is also the smallest free block that the kernel reports.
const BLOCK_BYTES: usize = 2 << 20;

/// Keeps pre-faulted memory free for the phase, until it is dropped.
pub struct Ballast {
    _memory: Vec<u8>,
}

impl Ballast {
    /// Prepares `bytes` of memory, capped at four fifths of the available memory.
    pub fn new(bytes: u64) -> Ballast {
        let available = proc_bytes("/proc/meminfo", "MemAvailable").unwrap_or(0);
        let mut memory = Vec::<u8>::with_capacity(bytes.min(available / 5 * 4) as usize);
        let all = memory.spare_capacity_mut();
        let start = all.as_ptr().align_offset(BLOCK_BYTES).min(all.len());
        let aligned = &mut all[start..];
        // A huge page is one block of physical memory, and is much faster to fault in.
        advise(aligned, libc::MADV_HUGEPAGE);
        aligned.chunks_mut(PAGE_BYTES).for_each(|page| _ = page[0].write(1));
        std::hint::black_box(aligned.as_ptr());
        // Otherwise, khugepaged would fill the blocks again.
        advise(aligned, libc::MADV_NOHUGEPAGE);
        for block in aligned.as_chunks_mut::<BLOCK_BYTES>().0 {
            let (kept, freed) = block.split_at_mut(PAGE_BYTES);
            // This advice splits the huge page. Without it, the kernel would put off freeing it.
            advise(kept, libc::MADV_COLD);
            advise(freed, libc::MADV_DONTNEED);
        }
        Ballast { _memory: memory }
    }
}

/// Calls `madvise(2)` on the whole pages at the start of `memory`. A failure only makes the
/// benchmark noisier, so it is ignored.
fn advise(memory: &mut [MaybeUninit<u8>], advice: libc::c_int) {
    // SAFETY: The range is inside `memory`, which may hold any content.
    unsafe { libc::madvise(memory.as_mut_ptr().cast(), memory.len() / PAGE_BYTES * PAGE_BYTES, advice) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ballast_touches_its_memory_and_keeps_almost_none_of_it() {
        const BYTES: u64 = 256 << 20;
        let status = |name| proc_bytes("/proc/self/status", name).expect("status");
        let before = status("VmRSS");
        let _ballast = Ballast::new(BYTES);
        assert!(status("VmHWM") >= BYTES * 7 / 8, "the memory should have been resident");
        assert!(status("VmRSS") < before + BYTES / 4, "the memory should be free again");
        drop(Ballast::new(0));
    }
}
