//! Tunes glibc's allocator (`mallopt(3)`) for processes that pass large buffers between threads.

use crate::host::{cores, memory_limit_bytes};
use crate::metrics::gauge;
use std::sync::LazyLock;
use std::time::Duration;

/// An arena may keep 32 MiB that nobody uses, which is under 1% of this.
const BYTES_PER_ARENA: u64 = 4 << 30;

/// Configures the allocator to reuse large buffers.
///
/// With the defaults, every received 1 MiB buffer is mapped and faulted in again. In measurements,
/// this cost up to three times the CPU on the receive path.
///
/// Each arena has one lock, but also keeps freed buffers from the threads of other arenas. There is
/// one for each core, as far as memory allows. That needs a first call before other threads exist.
/// Allocations below `mmap_bytes` come from the heap. Up to `trim_bytes` of free memory stay at the
/// top of the heap.
pub fn tune(mmap_bytes: i32, trim_bytes: i32) {
    static ARENAS: LazyLock<i32> =
        LazyLock::new(|| (memory_limit_bytes() / BYTES_PER_ARENA).min(cores() as u64).max(2) as i32);
    // SAFETY: these calls only set allocator parameters. The first never changes, and glibc's own
    // `free` changes the others while threads allocate. A rejected value has no effect.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, *ARENAS);
        libc::mallopt(libc::M_TRIM_THRESHOLD, trim_bytes);
        libc::mallopt(libc::M_MMAP_THRESHOLD, mmap_bytes);
    }
}

/// Calls [`tune`] for a process with a memory budget.
///
/// Freed buffers stay resident between the cached names, so a small budget gets lower thresholds.
/// From 1 GiB, the mmap threshold is 16 MiB. The handshake's buffer in `fuser` must stay above it,
/// because a buffer from the heap would be zeroed in full and so become resident.
pub fn tune_for(budget_bytes: u64) {
    let mmap_bytes = (budget_bytes.min(1 << 30) / 64) as i32;
    tune(mmap_bytes, 2 * mmap_bytes);
}

/// How often to check whether the process is idle.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The process is idle if it uses less CPU time than this between two checks.
const IDLE_CPU_TIME: Duration = Duration::from_millis(50);
/// The most checks between two trims.
const UNTRIMMED_CHECKS_MAX: u32 = 12;

/// Returns free memory to the system (`malloc_trim(3)`) each time the process becomes idle, and
/// at least once a minute. Runs until the future is dropped.
///
/// Without that, every burst would leave its peak resident. Trimming blocks allocations for a few
/// milliseconds. So does measuring the heap, which therefore happens at the same times.
pub async fn keep_trimmed() {
    let mut before = cpu_time();
    let mut is_trimmed = false;
    let mut untrimmed = 0;
    loop {
        tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
        let now = cpu_time();
        let is_idle = now.saturating_sub(before) < IDLE_CPU_TIME;
        untrimmed += 1;
        if is_idle && !is_trimmed || untrimmed == UNTRIMMED_CHECKS_MAX {
            // SAFETY: the allocator only touches its free memory, and takes its own locks.
            unsafe { libc::malloc_trim(0) };
            gauge!("efc_heap_used_bytes").set(heap_bytes() as f64);
            untrimmed = 0;
        }
        before = now;
        is_trimmed = is_idle;
    }
}

/// Returns the bytes that are allocated. Resident memory also includes the gaps between them.
fn heap_bytes() -> usize {
    // SAFETY: the call only reads the allocator's state, under its own locks.
    let heap = unsafe { libc::mallinfo2() };
    heap.uordblks + heap.hblkhd
}

fn cpu_time() -> Duration {
    let mut t = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes one timespec to `t`. Every process has this clock.
    unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut t) };
    Duration::new(t.tv_sec.unsigned_abs(), u32::try_from(t.tv_nsec).unwrap_or(0))
}
