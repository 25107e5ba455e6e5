//! Prevents the host's page faults from skewing measurements in a virtual machine.
//!
//! A virtual machine with free page reporting returns its free pages to the host within seconds.
//! The next access to such a page faults on the host. These faults cost about two seconds of CPU
//! per gigabyte of cold reads, and whichever tool runs first pays for them.
//!
//! Touching and freeing memory *before* a benchmark phase does not help, because the host reclaims
//! it during the phase. A [`Ballast`] therefore keeps the touched memory and frees it chunk by
//! chunk, as fast as the phase consumes memory. The kernel reuses the most recently freed pages
//! first, so the phase gets pages that the host still backs.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

const CHUNK_BYTES: usize = 64 << 20;
const PAGE_BYTES: usize = 4096;
/// How often to check the machine's free memory. Checks every 2 ms took 2% of two cores away from
/// the tool under test.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of chunks to free in addition to the memory that the phase has consumed.
const HEADROOM_CHUNKS: usize = 6;

/// Pre-faulted memory that is freed gradually. Dropping it frees the remainder.
pub struct Ballast {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Ballast {
    /// Allocates and touches `bytes`, capped at four fifths of the available memory. A background
    /// thread then frees chunks as the rest of the system allocates memory.
    pub fn new(bytes: u64) -> Ballast {
        let bytes = bytes.min(meminfo("MemAvailable:") / 5 * 4) as usize;
        let mut held: Vec<Vec<u8>> = (0..bytes / CHUNK_BYTES).map(|_| prefaulted_chunk()).collect();
        let stop = Arc::new(AtomicBool::new(false));
        let ended = stop.clone();
        let floor = meminfo("MemFree:");
        let run = move || {
            let mut released = 0;
            while !ended.load(Relaxed) && !held.is_empty() {
                // Work out how much the rest of the system has allocated. Free memory has fallen by
                // that amount, and risen by the chunks released so far.
                let taken = (floor + (released * CHUNK_BYTES) as u64).saturating_sub(meminfo("MemFree:"));
                while released * CHUNK_BYTES < taken as usize + HEADROOM_CHUNKS * CHUNK_BYTES && held.pop().is_some() {
                    released += 1;
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        };
        let thread = std::thread::Builder::new().name("ballast".into()).spawn(run).ok();
        Ballast { stop, thread }
    }
}

impl Drop for Ballast {
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
        if let Some(thread) = self.thread.take() {
            // The thread exits within one poll interval.
            let _ = thread.join();
        }
    }
}

/// Allocates a chunk and writes to each of its pages. A chunk is large enough to get its own
/// mapping from the allocator, so freeing it returns the memory to the kernel.
fn prefaulted_chunk() -> Vec<u8> {
    let mut chunk: Vec<u8> = Vec::with_capacity(CHUNK_BYTES);
    // Use huge pages, because chunks are freed during the measurement. Freeing small pages took 5%
    // of two cores away from the tool under test while it filled its cache.
    let start = chunk.as_mut_ptr().map_addr(|at| at.next_multiple_of(PAGE_BYTES));
    // SAFETY: The range is inside the chunk, and the advice does not change its contents.
    unsafe { libc::madvise(start.cast(), CHUNK_BYTES - PAGE_BYTES, libc::MADV_HUGEPAGE) };
    for page in chunk.spare_capacity_mut().chunks_mut(PAGE_BYTES) {
        page[0].write(1);
    }
    std::hint::black_box(chunk.as_ptr());
    chunk
}

/// Returns a value from `/proc/meminfo` in bytes, or 0 if it is missing.
fn meminfo(name: &str) -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kib = text.lines().find_map(|l| l.strip_prefix(name)?.split_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the resident memory of this process in bytes.
    fn resident() -> u64 {
        let text = fs::read_to_string("/proc/self/status").expect("status");
        let line = text.lines().find_map(|l| l.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse::<u64>().ok());
        line.expect("VmRSS") * 1024
    }

    #[test]
    fn memory_is_resident_until_it_is_dropped() {
        let before = resident();
        let chunk = prefaulted_chunk();
        assert!(resident() >= before + CHUNK_BYTES as u64 / 2, "the chunk's pages should be resident");
        drop(chunk);
        drop(Ballast::new(512 << 20));
        assert!(resident() < before + CHUNK_BYTES as u64, "dropping should free the memory");
        assert!(meminfo("MemFree:") > 0 && meminfo("Nonsense:") == 0);
    }
}
