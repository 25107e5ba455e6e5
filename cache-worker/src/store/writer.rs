//! The store's background thread. It copies new segments from memory to disk, and promotes
//! frequently read segments from disk to memory.
//!
//! A queued entry keeps its memory allocated even if it is evicted. The queue is therefore limited
//! to the part of the memory quota that is reserved for such entries ([`super::reserve`]).
//!
//! Reads must never wait for a cache disk, so a segment is skipped when the queue is full. Once the
//! thread is idle, it sweeps the memory tier for skipped segments. Skipped segments are not evicted
//! in the meantime ([`Writer::is_copying`]).
//!
//! A copy to disk costs about a fifth of the CPU time of a cold read. While segments keep arriving
//! and the memory tier has room for them, the thread therefore delays its copies. This leaves the
//! CPUs to a short burst of reads, such as loading a model. The total CPU time stays the same.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use efc_common::error::Context;
use efc_common::id::SegmentKey;
use efc_common::{Kind, Result};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::Tiers;
use super::segment::{Segment, SlabEntry, Tier};
use super::slab::{PutRequest, Slab};
use super::table::cost;

/// The maximum number of queued promotions.
const PROMOTIONS_MAX: usize = 64;
/// The thread's `nice(2)` increment. On Linux, it only affects the calling thread.
const NICE: i32 = 10;
/// A disk is considered hung if one copy takes longer than this.
const HANG_TIMEOUT: Duration = Duration::from_secs(5);
/// A burst of new segments has ended once none has arrived for this long.
const BURST_GAP: Duration = Duration::from_millis(100);
/// The longest time for which a burst delays its copies.
const BURST_MAX: Duration = Duration::from_secs(5);
/// The most bytes whose copies a burst delays. A stopping worker has a few seconds to write them.
const BURST_BYTES_MAX: u64 = 1 << 30;
/// A backlog of this size outlasts all the read-ahead of a mount with the default memory budget.
const LONG_BACKLOG_BYTES: u64 = 512 << 20;
/// During a burst, the thread checks the memory tier's free space after every so many bytes.
const RECHECK_BYTES: u64 = 16 << 20;
/// The number of slots that a sweep scans each time it locks the memory tier.
const SWEEP_SLOTS: u32 = 4096;

#[derive(Default)]
struct Queue {
    /// Memory entries to be written to disk.
    writes: VecDeque<Arc<SlabEntry>>,
    /// The total size of `writes` and of the write in progress.
    writes_bytes: u64,
    /// Disk entries to be copied to memory.
    promotions: VecDeque<Arc<SlabEntry>>,
    /// The slot at which the sweep for skipped entries resumes, or `None` if no sweep is needed.
    sweep: Option<u32>,
    /// The size of the entries skipped during this sweep. If there are any, another must follow.
    skipped_bytes: u64,
    /// The key of the entry being copied, and whether it is pinned.
    busy: Option<(SegmentKey, bool)>,
    /// When the current copy started.
    busy_since: Option<Instant>,
    /// Whether the `busy` entry was removed from the store, so that its copy must be removed too.
    cancelled: bool,
    /// When the first and the latest segment arrived since the thread was last idle.
    burst: Option<(Instant, Instant)>,
    /// An upper bound on the bytes that still have to be written, including skipped entries.
    backlog_bytes: u64,
    /// The number of callers that are waiting in [`Writer::flush`].
    flushing: usize,
    stop: bool,
}

struct WriterState {
    tiers: Arc<Tiers>,
    queue: Mutex<Queue>,
    /// Signalled when work is queued or the thread must stop.
    work: Condvar,
    /// Signalled when no work is left.
    idle: Condvar,
    bytes_max: u64,
}

/// Owns the background thread. Dropping it stops the thread after the current copy.
pub(super) struct Writer {
    state: Arc<WriterState>,
    thread: Option<JoinHandle<()>>,
}

enum Job {
    Write(Arc<SlabEntry>),
    Promote(Arc<SlabEntry>),
}

impl Writer {
    /// Starts the thread if the store has both memory and disk tiers.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub(super) fn start(tiers: Arc<Tiers>, bytes_max: u64) -> Result<Self> {
        let needed = tiers.memory.is_some() && !tiers.disks.is_empty();
        let state = Arc::new(WriterState {
            tiers,
            queue: Mutex::new(Queue::default()),
            work: Condvar::new(),
            idle: Condvar::new(),
            bytes_max,
        });
        let thread = if needed {
            let state = state.clone();
            let spawned = std::thread::Builder::new().name("efc-store".into()).spawn(move || state.run());
            Some(spawned.context("start the cache's disk writer")?)
        } else {
            None
        };
        Ok(Writer { state, thread })
    }

    /// Queues a new memory entry for writing if the disk's policy admits it. The policy is
    /// consulted once per entry, and only when the queue has space.
    pub(super) fn offer(&self, entry: Arc<SlabEntry>) {
        if self.thread.is_some() {
            let (mut q, bytes) = (self.state.queue.lock(), cost(entry.len));
            if q.arrived(bytes, Instant::now()) {
                self.state.work.notify_one();
            }
            // Do not overtake skipped entries. If the newest data were copied first, it would also
            // be evicted first, before read-ahead has used it.
            if q.sweep.is_some() && q.backlog_bytes > self.state.bytes_max {
                q.skipped_bytes += bytes;
                return;
            }
            drop(q);
            self.state.offer(entry);
        }
    }

    /// Returns whether a new memory entry waits behind so many copies that it will not become
    /// evictable soon.
    pub(super) fn keeps(&self, entry: &SlabEntry) -> bool {
        !entry.offered.load(Relaxed) && self.backlog_bytes() >= LONG_BACKLOG_BYTES && self.is_copying()
    }

    /// Returns an upper bound on the bytes that are waiting to be copied to the disks.
    pub(super) fn backlog_bytes(&self) -> u64 {
        self.state.queue.lock().backlog_bytes
    }

    /// Returns whether pending copies to disk can be expected to finish. This is false if there is
    /// no healthy disk or a disk is hung.
    pub(super) fn is_copying(&self) -> bool {
        self.thread.is_some()
            && self.state.tiers.disks.iter().any(|d| !d.ejected())
            && self.state.queue.lock().busy_since.is_none_or(|t| t.elapsed() < HANG_TIMEOUT)
    }

    /// Queues a disk entry for promotion after a repeated hit, if the memory tier admits it.
    pub(super) fn promote(&self, entry: &Arc<SlabEntry>) {
        let Some(memory) = &self.state.tiers.memory else { return };
        if self.thread.is_none() || entry.offered.load(Relaxed) || !memory.admits(&entry.key, entry.len, false) {
            return;
        }
        let mut q = self.state.queue.lock();
        if q.promotions.len() < PROMOTIONS_MAX && !entry.offered.swap(true, Relaxed) {
            q.promotions.push_back(entry.clone());
            self.state.work.notify_one();
        }
    }

    /// Cancels the queued and running copies of a key that is being removed.
    pub(super) fn cancel(&self, key: &SegmentKey) {
        let mut q = self.state.queue.lock();
        q.cancelled |= q.busy.is_some_and(|(k, _)| k == *key);
        q.drop_where(|e| e.key == *key);
    }

    /// Cancels the queued and running copies of all unpinned entries.
    pub(super) fn cancel_all(&self) {
        let mut q = self.state.queue.lock();
        q.cancelled |= q.busy.is_some_and(|(_, pinned)| !pinned);
        q.drop_where(|e| !e.pinned.load(Relaxed));
    }

    /// Starts any delayed copies, and waits until there is no work.
    pub(super) fn flush(&self) {
        let mut q = self.state.queue.lock();
        q.flushing += 1;
        self.state.work.notify_one();
        while self.thread.is_some() && !q.is_idle() {
            self.state.idle.wait(&mut q);
        }
        q.flushing -= 1;
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.state.queue.lock().stop = true;
        self.state.work.notify_one();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the cache's disk writer panicked");
        }
    }
}

impl Queue {
    fn is_idle(&self) -> bool {
        self.writes.is_empty() && self.promotions.is_empty() && self.busy.is_none() && self.sweep.is_none()
    }

    fn drop_where(&mut self, gone: impl Fn(&SlabEntry) -> bool) {
        let freed = &mut self.writes_bytes;
        self.writes.retain(|e| {
            let keep = !gone(e);
            if !keep {
                *freed -= cost(e.len);
            }
            keep
        });
        self.promotions.retain(|e| !gone(e));
    }

    /// Adds a new segment to the current burst. Returns whether the thread should wake up.
    fn arrived(&mut self, bytes: u64, now: Instant) -> bool {
        let before = self.backlog_bytes;
        self.backlog_bytes += bytes;
        self.burst.get_or_insert((now, now)).1 = now;
        before == 0 || before / RECHECK_BYTES != self.backlog_bytes / RECHECK_BYTES
    }

    /// Returns when the current burst stops delaying writes, or `None` if it does not delay them.
    fn delayed_until(&self, now: Instant) -> Option<Instant> {
        let (first, latest) = self.burst.filter(|_| self.flushing == 0 && self.backlog_bytes < BURST_BYTES_MAX)?;
        Some((first + BURST_MAX).min(latest + BURST_GAP)).filter(|until| now < *until)
    }

    /// Ends a sweep, and returns the slot at which the next one starts if one is needed.
    fn end_sweep(&mut self) -> Option<u32> {
        let skipped = std::mem::take(&mut self.skipped_bytes);
        // The backlog still counts the entries that were declined or removed, so correct it.
        self.backlog_bytes = self.backlog_bytes.min(self.writes_bytes + skipped);
        (skipped > 0).then_some(0)
    }

    fn next(&mut self, may_write: bool) -> Option<Job> {
        let job = match self.writes.pop_front_if(|_| may_write) {
            Some(e) => Job::Write(e),
            None => Job::Promote(self.promotions.pop_front()?),
        };
        self.busy = Some((job.entry().key, job.entry().pinned.load(Relaxed)));
        self.busy_since = Some(Instant::now());
        self.cancelled = false;
        Some(job)
    }
}

impl Job {
    fn entry(&self) -> &Arc<SlabEntry> {
        let (Job::Write(e) | Job::Promote(e)) = self;
        e
    }
}

impl WriterState {
    fn run(&self) {
        // Lower the priority, because readers wait for fetches and connections but not for this
        // thread. Pending segments stay in memory while the CPUs are busy. If the call fails, the
        // thread runs at normal priority.
        let _ = rustix::process::nice(NICE);
        let mut buffer = Vec::new();
        while let Some(job) = self.wait() {
            let target = match &job {
                Job::Write(e) => self.tiers.disk_for(&e.key),
                Job::Promote(_) => self.tiers.memory.as_ref(),
            };
            if let Some(target) = target {
                self.copy(&job, target, &mut buffer);
            }
            let bytes = matches!(job, Job::Write(_)) as u64 * cost(job.entry().len);
            let key = job.entry().key;
            match &job {
                Job::Write(e) => e.copy_resolved.store(true, Relaxed),
                Job::Promote(e) => e.offered.store(false, Relaxed),
            }
            // Drop the entry first, so that its memory is released before the queue reports free
            // space.
            drop(job);
            let mut q = self.queue.lock();
            // Stay busy until a cancelled copy is gone, so that `flush` waits for its removal.
            if let Some(target) = target.filter(|_| q.cancelled) {
                MutexGuard::unlocked(&mut q, || target.remove(&key, super::Removal::Requested));
            }
            q.writes_bytes -= bytes;
            q.backlog_bytes = q.backlog_bytes.saturating_sub(bytes);
            q.busy = None;
            q.busy_since = None;
        }
    }

    fn wait(&self) -> Option<Job> {
        let mut q = self.queue.lock();
        loop {
            if q.stop {
                return None;
            }
            let has_room = || self.tiers.memory.as_ref().is_some_and(|memory| memory.is_stable(true));
            let delay = q.delayed_until(Instant::now()).filter(|_| has_room());
            if let Some(job) = q.next(delay.is_none()) {
                return Some(job);
            }
            if let Some(until) = delay {
                self.work.wait_until(&mut q, until);
                continue;
            }
            if let Some(from) = q.sweep {
                q.sweep = MutexGuard::unlocked(&mut q, || self.sweep(from)).or_else(|| q.end_sweep());
                continue;
            }
            (q.burst, q.backlog_bytes) = (None, 0);
            self.idle.notify_all();
            self.work.wait(&mut q);
        }
    }

    /// Offers one batch of skipped memory entries to the disks. Returns the slot at which to
    /// resume.
    fn sweep(&self, from: u32) -> Option<u32> {
        let (entries, next) = self.tiers.memory.as_ref()?.not_offered(from, SWEEP_SLOTS, self.bytes_max / 2);
        entries.into_iter().for_each(|e| self.offer(e));
        next
    }

    /// Returns whether the queue can take `bytes` more. If not, schedules a sweep to find the
    /// skipped entry later.
    fn has_space(&self, bytes: u64) -> bool {
        let mut q = self.queue.lock();
        if q.writes_bytes + bytes <= self.bytes_max {
            return true;
        }
        if q.sweep.is_some() {
            q.skipped_bytes += bytes;
        } else {
            q.sweep = Some(0);
        }
        false
    }

    /// See [`Writer::offer`].
    fn offer(&self, entry: Arc<SlabEntry>) {
        let bytes = cost(entry.len);
        let Some(disk) = self.tiers.disk_for(&entry.key) else { return };
        if entry.offered.load(Relaxed) || !self.has_space(bytes) {
            return;
        }
        if entry.offered.swap(true, Relaxed) {
            return;
        }
        if !(disk.admits(&entry.key, entry.len, true) || entry.pinned.load(Relaxed)) {
            entry.copy_resolved.store(true, Relaxed);
            return;
        }
        let mut q = self.queue.lock();
        q.writes_bytes += bytes;
        q.writes.push_back(entry);
        // With other writes queued, the thread is either working or delaying them on purpose.
        if q.writes.len() == 1 {
            self.work.notify_one();
        }
    }

    /// Copies one segment to `target`. If the copy fails, it is abandoned. The `bypassed` counter
    /// records failed writes to disk, but not failed promotions.
    fn copy(&self, job: &Job, target: &Slab, buffer: &mut Vec<u8>) {
        let entry = job.entry();
        let promote = matches!(job, Job::Promote(_));
        if target.peek(&entry.key).is_some() {
            return;
        }
        let segment = Segment { entry: entry.clone() };
        if let Err(e) = segment.read_into(0..entry.len, buffer) {
            debug_assert!(!e.is(Kind::Invalid), "a whole segment is a valid range");
            return;
        }
        let request = PutRequest {
            key: entry.key,
            pieces: &[buffer],
            len: entry.len,
            sums: entry.sums(),
            pinned: !promote && entry.pinned.load(Relaxed),
            expires_ms: entry.expires_ms,
            secret: entry.secret,
            trial: false,
            admitted: true,
        };
        let can_evict = |e: &SlabEntry| !promote || e.copy_resolved.load(Relaxed);
        match target.put(&request, &can_evict) {
            Ok(copy) => {
                // A memory copy of a disk entry need not be written to disk.
                copy.offered.store(promote, Relaxed);
                copy.copy_resolved.store(promote, Relaxed);
                if request.pinned
                    && let Some(memory) = &self.tiers.memory
                {
                    // Only the disk copy needs to stay pinned.
                    memory.pin(&entry.key, false);
                }
            }
            Err(reason) if target.tier() != Tier::Memory => self.tiers.counters.bypassed(reason),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_delays_writes_until_it_pauses_or_grows_too_long_or_is_flushed() {
        let start = Instant::now();
        let burst = |length| Queue { burst: Some((start, start + length)), ..Queue::default() };
        let short = BURST_MAX / 2;
        assert_eq!(burst(short).delayed_until(start + short), Some(start + short + BURST_GAP));
        assert_eq!(burst(short).delayed_until(start + short + BURST_GAP), None);
        assert_eq!(burst(BURST_MAX).delayed_until(start + BURST_MAX), None);
        assert_eq!(Queue { backlog_bytes: BURST_BYTES_MAX, ..burst(short) }.delayed_until(start + short), None);
        assert_eq!(Queue { flushing: 1, ..burst(short) }.delayed_until(start + short), None);
    }

    #[test]
    fn a_finished_sweep_leaves_only_the_queued_and_skipped_entries_in_the_backlog() {
        let mut queue = Queue { backlog_bytes: 1000, writes_bytes: 20, skipped_bytes: 3, ..Queue::default() };
        assert_eq!((queue.end_sweep(), queue.backlog_bytes), (Some(0), 23));
        assert_eq!((queue.end_sweep(), queue.backlog_bytes), (None, 20));
    }
}
