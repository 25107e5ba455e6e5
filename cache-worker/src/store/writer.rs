//! The store's background thread. It copies new segments from memory to disk, and promotes
//! frequently read segments from disk to memory.
//!
//! The queue of writes holds keys rather than entries, so it keeps no data in memory and needs no
//! size limit. The memory tier does not evict an entry before its copy is made, unless a disk hangs
//! ([`Writer::is_copying`]).
//!
//! A copy to disk costs about a fifth of the CPU time of a cold read. While segments keep arriving
//! and the memory tier has room for them, the thread therefore delays its copies. This leaves the
//! CPUs to a short burst of reads, such as loading a model. The total CPU time stays the same.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use efc_common::error::Context;
use efc_common::id::SegmentKey;
use efc_common::{Kind, Result};
use parking_lot::{Condvar, Mutex, MutexGuard, Once};

use super::Tiers;
use super::segment::{Segment, SlabEntry, Tier};
use super::slab::{Fetched, PutRequest, Slab};
use super::table::cost;

/// The maximum number of queued promotions.
const PROMOTIONS_MAX: usize = 64;
/// An idle queue keeps room for this many writes, and frees the rest of its memory.
const QUEUE_CAPACITY_IDLE: usize = 1024;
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

#[derive(Default)]
struct Queue {
    /// The keys and sizes of the memory entries to be written to disk, oldest first.
    writes: VecDeque<(SegmentKey, u64)>,
    /// The total size of `writes` and of the write in progress.
    backlog_bytes: u64,
    /// Disk entries to be copied to memory.
    promotions: VecDeque<Arc<SlabEntry>>,
    /// The key and the label of the entry being copied, and whether it is pinned.
    busy: Option<(SegmentKey, u64, bool)>,
    /// When the current copy started.
    busy_since: Option<Instant>,
    /// Whether the `busy` entry was removed from the store, so that its copy must be removed too.
    cancelled: bool,
    /// When the first and the latest segment arrived since the thread was last idle.
    burst: Option<(Instant, Instant)>,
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
}

/// Owns the background thread. Dropping it stops the thread after the current copy.
pub(super) struct Writer {
    state: Arc<WriterState>,
    thread: Option<JoinHandle<()>>,
    recovered: Once,
}

enum Job {
    /// Carries the bytes that the write adds to the backlog.
    Write(Arc<SlabEntry>, u64),
    Promote(Arc<SlabEntry>),
}

impl Writer {
    /// Starts the thread if the store has both memory and disk tiers.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub(super) fn start(tiers: Arc<Tiers>) -> Result<Self> {
        let needed = tiers.memory.is_some() && !tiers.disks.is_empty();
        let state =
            Arc::new(WriterState { tiers, queue: Mutex::default(), work: Condvar::new(), idle: Condvar::new() });
        let thread = if needed {
            let state = state.clone();
            let spawned = std::thread::Builder::new().name("efc-store".into()).spawn(move || state.run());
            Some(spawned.context("start the cache's disk writer")?)
        } else {
            None
        };
        Ok(Writer { state, thread, recovered: Once::new() })
    }

    /// Offers the memory entries that a previous process left, which makes them evictable in time.
    /// Call this when the disks can be written. Only the first call has an effect.
    pub(super) fn offer_recovered(&self) {
        self.recovered.call_once(|| {
            let keys = self.state.tiers.memory.iter().flat_map(|memory| memory.keys());
            for entry in keys.filter_map(|key| self.state.pending(&key)) {
                self.offer(&entry, Fetched::OnDemand);
            }
        });
    }

    /// Queues a memory entry for writing, if it is new and the disk's policy admits it.
    pub(super) fn offer(&self, entry: &SlabEntry, why: Fetched) {
        let tiers = &self.state.tiers;
        let Some((memory, disk)) = tiers.memory.as_ref().zip(tiers.disk_for(&entry.key)) else { return };
        if entry.offered.swap(true, Relaxed) {
            return;
        }
        if !(disk.admits(entry, Some(why)) || entry.pinned.load(Relaxed)) {
            return entry.copy_resolved.store(true, Relaxed);
        }
        let mut q = self.state.queue.lock();
        if q.push(entry.key, cost(entry.len), Instant::now()) {
            self.state.work.notify_one();
        }
        // While a disk hangs, queued entries are evicted and their keys would pile up.
        if q.is_hung() && q.backlog_bytes > 2 * memory.space().total_bytes {
            let mut seen = HashSet::new();
            q.retain_writes(|key| self.state.pending(key).is_some() && seen.insert(*key));
        }
    }

    /// Returns whether a new memory entry waits behind so many copies that it will not become
    /// evictable soon.
    pub(super) fn keeps(&self, entry: &SlabEntry) -> bool {
        !entry.copy_resolved.load(Relaxed) && self.backlog_bytes() >= LONG_BACKLOG_BYTES && self.is_copying()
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
            && !self.state.queue.lock().is_hung()
    }

    /// Queues a disk entry for promotion after a repeated hit, if the memory tier admits it.
    pub(super) fn promote(&self, entry: &Arc<SlabEntry>) {
        let Some(memory) = &self.state.tiers.memory else { return };
        if self.thread.is_none() || entry.offered.load(Relaxed) || !memory.admits(entry, None) {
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
        q.cancelled |= q.busy.is_some_and(|(k, ..)| k == *key);
        q.promotions.retain(|e| e.key != *key);
        // Searching the queue could take long, so the key stays in it until the thread skips it.
        self.state.pending(key).inspect(|entry| entry.copy_resolved.store(true, Relaxed));
    }

    /// Cancels the queued and running copies of all unpinned entries.
    pub(super) fn cancel_all(&self) {
        let mut q = self.state.queue.lock();
        q.cancelled |= q.busy.is_some_and(|(.., pinned)| !pinned);
        q.promotions.retain(|e| e.pinned.load(Relaxed));
        q.retain_writes(|key| {
            let Some(entry) = self.state.pending(key) else { return false };
            let is_pinned = entry.pinned.load(Relaxed);
            entry.copy_resolved.fetch_or(!is_pinned, Relaxed);
            is_pinned
        });
    }

    /// Cancels the running copy and the queued promotions of entries with one of these labels.
    pub(super) fn cancel_labelled(&self, labels: &HashSet<u64>) {
        let mut q = self.state.queue.lock();
        q.cancelled |= q.busy.is_some_and(|(_, label, _)| labels.contains(&label));
        q.promotions.retain(|e| !labels.contains(&e.label));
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

    /// Tells the thread to exit after the current copy.
    pub(super) fn stop(&self) {
        self.state.queue.lock().stop = true;
        self.state.work.notify_one();
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the cache's disk writer panicked");
        }
    }
}

impl Queue {
    fn is_idle(&self) -> bool {
        self.writes.is_empty() && self.promotions.is_empty() && self.busy.is_none()
    }

    fn is_hung(&self) -> bool {
        self.busy_since.is_some_and(|since| since.elapsed() >= HANG_TIMEOUT)
    }

    fn begin(&mut self, entry: &SlabEntry) {
        self.busy = Some((entry.key, entry.label, entry.pinned.load(Relaxed)));
        self.busy_since = Some(Instant::now());
        self.cancelled = false;
    }

    fn retain_writes(&mut self, mut keep: impl FnMut(&SegmentKey) -> bool) {
        self.writes.retain(|(key, bytes)| {
            let is_kept = keep(key);
            self.backlog_bytes -= if is_kept { 0 } else { *bytes };
            is_kept
        });
    }

    /// Queues a write as part of the current burst. Returns whether the thread should wake up.
    fn push(&mut self, key: SegmentKey, bytes: u64, now: Instant) -> bool {
        let before = self.backlog_bytes;
        self.writes.push_back((key, bytes));
        self.backlog_bytes += bytes;
        self.burst.get_or_insert((now, now)).1 = now;
        before == 0 || before / RECHECK_BYTES != self.backlog_bytes / RECHECK_BYTES
    }

    /// Returns when the current burst stops delaying writes, or `None` if it does not delay them.
    fn delayed_until(&self, now: Instant) -> Option<Instant> {
        let (first, latest) = self.burst?;
        if self.flushing != 0 || self.backlog_bytes >= BURST_BYTES_MAX {
            return None;
        }
        Some((first + BURST_MAX).min(latest + BURST_GAP)).filter(|until| now < *until)
    }
}

impl Job {
    fn entry(&self) -> &Arc<SlabEntry> {
        let (Job::Write(e, _) | Job::Promote(e)) = self;
        e
    }

    /// Releases the entry, and returns the bytes that leave the backlog.
    fn finish(self) -> u64 {
        match self {
            Job::Write(entry, bytes) => {
                entry.copy_resolved.store(true, Relaxed);
                bytes
            }
            Job::Promote(entry) => {
                entry.offered.store(false, Relaxed);
                0
            }
        }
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
                Job::Write(e, _) => self.tiers.disk_for(&e.key),
                Job::Promote(_) => self.tiers.memory.as_ref(),
            };
            if let Some(target) = target {
                self.copy(&job, target, &mut buffer);
            }
            let key = job.entry().key;
            // Drop the entry first, so that it can be evicted by the time that `flush` returns.
            let bytes = job.finish();
            let mut q = self.queue.lock();
            // Stay busy until a cancelled copy is gone, so that `flush` waits for its removal.
            if q.cancelled
                && let Some(target) = target
            {
                MutexGuard::unlocked(&mut q, || target.remove(&key, super::Removal::Requested));
            }
            q.backlog_bytes -= bytes;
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
            let delay = match q.delayed_until(Instant::now()) {
                Some(until) if has_room() => Some(until),
                _ => None,
            };
            let write = if delay.is_none() { self.next_write(&mut q) } else { None };
            if let Some(job) = write.or_else(|| q.promotions.pop_front().map(Job::Promote)) {
                q.begin(job.entry());
                return Some(job);
            }
            if let Some(until) = delay {
                self.work.wait_until(&mut q, until);
                continue;
            }
            q.burst = None;
            q.writes.shrink_to(QUEUE_CAPACITY_IDLE);
            self.idle.notify_all();
            self.work.wait(&mut q);
        }
    }

    /// Takes the oldest write that is still needed. The write stays in the backlog until it ends.
    fn next_write(&self, q: &mut Queue) -> Option<Job> {
        loop {
            let (key, bytes) = q.writes.pop_front()?;
            match self.pending(&key) {
                Some(entry) => return Some(Job::Write(entry, bytes)),
                None => q.backlog_bytes -= bytes,
            }
        }
    }

    /// Returns the memory entry of `key` if it still has to be copied to disk.
    fn pending(&self, key: &SegmentKey) -> Option<Arc<SlabEntry>> {
        self.tiers.memory.as_ref()?.peek(key).filter(|entry| !entry.copy_resolved.load(Relaxed))
    }

    /// Copies one segment to `target`. A copy that is declined or fails is abandoned. The
    /// `bypassed` counter only records failed writes to disk.
    fn copy(&self, job: &Job, target: &Slab, buffer: &mut Vec<u8>) {
        let entry = job.entry();
        let promote = matches!(job, Job::Promote(_));
        let pin = entry.pin().filter(|_| !promote);
        // The target may have filled up since its policy admitted the entry, so ask it again.
        if !(pin.is_some() || target.admits(entry, None)) {
            return;
        }
        let segment = Segment { entry: entry.clone() };
        if let Err(e) = segment.read_into(0..entry.len, buffer) {
            debug_assert!(!e.is(Kind::Invalid), "a whole segment is a valid range");
            return;
        }
        let pieces = [&buffer[..]];
        let hits = if promote { 0 } else { entry.hits() };
        let request = PutRequest { pin, hits, ..PutRequest::moving(entry, &pieces) };
        let can_evict = |e: &SlabEntry| !promote || e.copy_resolved.load(Relaxed);
        match target.put(&request, &can_evict) {
            Ok(copy) => {
                if promote { segment } else { Segment { entry: copy.clone() } }.note_doubled();
                // A memory copy of a disk entry need not be written to disk.
                copy.offered.store(promote, Relaxed);
                copy.copy_resolved.store(promote, Relaxed);
                if pin.is_some()
                    && let Some(memory) = &self.tiers.memory
                {
                    // Only the disk copy needs to stay pinned.
                    memory.pin(&entry.key, None);
                }
            }
            Err(reason) if target.tier() != Tier::Memory => self.tiers.counters.bypassed(reason),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::suite::{TierKind, content, insert, key, open, two_tiers};
    use super::super::{InsertOptions, Inserted};
    use super::*;
    use efc_common::checksum::granule_sums;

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
    fn a_hot_set_outlasts_a_scan_although_its_hits_came_before_its_copies() {
        let dir = TierKind::Disk.dir();
        let plain = InsertOptions::default();
        let store = open(two_tiers(dir.path(), 8 << 20, 32 << 20)).expect("open");
        // This thread stands in for a writer that gets the CPU only now and then.
        let state = &store.writer.state;
        let mut buffer = Vec::new();
        let mut catch_up = || {
            while let Some(job) = { state.next_write(&mut state.queue.lock()) } {
                state.copy(&job, &store.tiers.disks[0], &mut buffer);
                state.queue.lock().backlog_bytes -= job.finish();
            }
        };
        store.writer.stop();
        let bytes = content(1, 64 << 10);
        let read = |n| {
            if store.get(&key(n)).is_none() {
                store.insert(key(n), std::slice::from_ref(&bytes), &granule_sums(&bytes), plain);
            }
        };
        (0..3).for_each(|_| (0..100).for_each(read));
        for n in 1000..2500 {
            catch_up();
            read(n);
        }
        assert_eq!((0..100).filter(|n| !store.contains(&key(*n))).count(), 0);
    }

    #[test]
    fn a_hung_disk_neither_blocks_the_memory_tier_nor_grows_the_queue() {
        const QUOTA: u64 = 8 << 20;
        let dir = TierKind::Disk.dir();
        let store = open(two_tiers(dir.path(), QUOTA, 64 << 20)).expect("open");
        // A stopped thread stands in for one that is stuck in a write.
        store.writer.stop();
        store.writer.state.queue.lock().busy_since = Some(Instant::now() - HANG_TIMEOUT);
        for n in 0..400 {
            assert!(matches!(insert(&store, n), Inserted::Stored(s) if s.tier() == Tier::Memory), "{n}");
            assert!(store.writer.backlog_bytes() <= 2 * QUOTA);
        }
        let queue = store.writer.state.queue.lock();
        let is_queued = |key: &SegmentKey| queue.writes.iter().any(|(queued, _)| queued == key);
        assert!(store.tiers.memory.as_ref().expect("memory").keys().iter().all(is_queued));
    }
}
