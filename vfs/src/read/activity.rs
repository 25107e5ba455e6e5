//! Records the recent reads of one source for the dashboard and `efc why`. This includes the latest
//! fetches, and samples of slow reads and cache misses.
//!
//! This code runs on the read path, so it holds its lock only briefly and uses bounded memory.

use crate::inodes::Inode;
use crate::waits::{RECENT, ThreadUsage, Waits};
use efc_common::Kind;
use efc_common::id::WorkerId;
use efc_common::metrics::{Counter, counter};
use efc_common::ring::RingKey;
use efc_common::units::now_us;
use efc_common::usage::ReadTier;
use efc_proto::telemetry::{ReadSample, Stages};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Reads have ended once nothing was fetched for this long.
const ENDED_AFTER: Duration = Duration::from_secs(3);
/// Fetches say nothing about the reads that follow a pause of this length.
const UNRELATED_AFTER: Duration = Duration::from_secs(30);
const FETCHES_MAX: usize = 256;
const SAMPLES_MAX: usize = 32;

/// One READ request from the kernel.
#[derive(Debug, Clone, Copy)]
pub struct ReadCall {
    /// The thread that reads, or 0 if it is not visible in the mount's pid namespace.
    pub thread: u32,
    /// When this process received the request.
    pub begun: Instant,
    /// Whether the kernel resent the request after the mount process was replaced.
    pub resent: bool,
}

/// Why bytes came from the origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Miss {
    /// The worker had never fetched the data before.
    First,
    /// The data was prefetched in time, so the read did not wait for the origin.
    Prefetched,
    /// The worker had fetched the data before, but no longer had it.
    Evicted,
    /// A command had evicted the data.
    Removed,
    /// The worker that owns the data is unreachable or has left the ring.
    OwnerDown(WorkerId),
    /// No worker could serve the read, so the mount read directly from the origin.
    Bypassed,
    /// The read failed.
    Failed(Kind),
}

/// The timing and outcome of one fetch.
#[derive(Debug, Clone)]
pub struct FetchTrace {
    /// When the fetch started.
    pub begun: Instant,
    /// The block's position on the hash ring, which determines the worker that caches it.
    pub key: RingKey,
    /// The slowest tier that delivered any of the data.
    pub tier: ReadTier,
    /// The time until the first bytes arrived.
    pub latency: Duration,
    /// The time until the last bytes arrived. It is only set if the origin or another host's worker
    /// sent a whole 4 MiB block for this fetch.
    pub block_time: Option<Duration>,
    /// The time spent in each stage.
    pub stages: Stages,
    /// The reason for the cache miss, if there was one.
    pub miss: Option<Miss>,
}

impl FetchTrace {
    /// Starts the trace of a new fetch.
    pub fn new(key: RingKey) -> FetchTrace {
        FetchTrace {
            begun: Instant::now(),
            key,
            tier: ReadTier::default(),
            latency: Duration::ZERO,
            block_time: None,
            stages: Stages::default(),
            miss: None,
        }
    }
}

/// A read that was sampled because it was slow or missed the cache.
#[derive(Debug, Clone)]
pub struct RememberedRead {
    /// The request.
    pub call: ReadCall,
    /// The fetch that the read waited for.
    pub fetch: Option<FetchTrace>,
    /// The stages and the miss reason are only filled in when the sample is shown.
    pub sample: ReadSample,
}

#[derive(Default)]
struct Recent {
    fetches: VecDeque<FetchTrace>,
    /// When the newest of `fetches` ended.
    fetched_at: Option<Instant>,
    /// The number of fetches in flight.
    running: usize,
    /// When a fetch last ended, or when the first of the running ones began.
    progress: Option<Instant>,
    /// The slowest reads, in descending order of duration.
    slowest: Vec<RememberedRead>,
    misses: VecDeque<RememberedRead>,
}

/// The recent reads of one source.
pub struct Activity {
    /// The counters of each thread, and the calls of all kinds.
    pub waits: Arc<Waits>,
    recent: Mutex<Recent>,
    /// Requests and bytes of each tier, for the mount's own `/metrics` and for `efc stats`.
    exported: [(Counter, Counter); ReadTier::ALL.len()],
}

impl Default for Activity {
    fn default() -> Activity {
        let export = |tier: ReadTier| match tier {
            ReadTier::PageCache => (Counter::noop(), Counter::noop()),
            _ => (
                counter!("efc_read_hits_total", "tier" => tier.name()),
                counter!("efc_read_bytes_total", "tier" => tier.name()),
            ),
        };
        Activity { waits: Arc::default(), recent: Mutex::default(), exported: ReadTier::ALL.map(export) }
    }
}

impl Activity {
    /// Counts bytes that a tier delivered for a thread.
    pub fn delivered(&self, thread: u32, tier: ReadTier, bytes: u64) {
        self.count(thread, tier, bytes, 0);
    }

    /// Counts a read that a tier has answered without a fetch.
    pub fn served(&self, thread: u32, tier: ReadTier, bytes: u64) {
        self.count(thread, tier, bytes, bytes);
    }

    fn count(&self, thread: u32, tier: ReadTier, bytes: u64, served_bytes: u64) {
        let (requests, total) = &self.exported[tier as usize];
        requests.increment(1);
        total.increment(bytes);
        self.waits.count(thread, |counted| {
            counted.usage[tier].requests += 1;
            counted.usage[tier].bytes += bytes;
            counted.served_bytes += served_bytes;
        });
    }

    /// Notes that a fetch begins. [`Activity::fetch_ends`] must follow.
    pub fn fetch_begins(&self, at: Instant) {
        let mut recent = self.recent.lock();
        recent.running += 1;
        recent.progress.get_or_insert(at);
    }

    /// Notes that a fetch is over, whatever its outcome.
    pub fn fetch_ends(&self) {
        let mut recent = self.recent.lock();
        recent.running -= 1;
        recent.progress = (recent.running > 0).then(Instant::now);
    }

    /// Returns how long fetches have been in flight without any of them finishing.
    pub fn stalled_for(&self) -> Duration {
        self.recent.lock().progress.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Remembers a fetch that has ended.
    pub fn fetched(&self, trace: FetchTrace) {
        let mut recent = self.recent.lock();
        let is_related = recent.fetched_at.replace(Instant::now()).is_some_and(|at| trace.begun < at + UNRELATED_AFTER);
        recent.fetches.truncate(if is_related { FETCHES_MAX - 1 } else { 0 });
        recent.fetches.push_front(trace);
    }

    /// Counts a read whose `fetch` had all the data without sending a request.
    pub fn fetched_at_once(&self, call: ReadCall, inode: &Inode, range: Range<u64>, fetch: FetchTrace) {
        self.delivered(call.thread, fetch.tier, range.end - range.start);
        self.fetched(fetch.clone());
        self.waited(call, inode, range, Some(fetch));
    }

    /// Counts a read that waited for `fetch`, and remembers it if it was slow or a miss.
    pub fn waited(&self, call: ReadCall, inode: &Inode, range: Range<u64>, fetch: Option<FetchTrace>) {
        let bytes = range.end - range.start;
        let total_us = call.begun.elapsed().as_micros() as u64;
        self.waits.waited_for(call.thread, fetch.as_ref().map_or(ReadTier::Client, |f| f.tier), bytes);
        let is_miss = fetch.as_ref().is_some_and(|f| f.miss.is_some());
        let is_slow = self.recent.lock().slowest.get(SAMPLES_MAX - 1).is_none_or(|r| r.sample.total_us < total_us);
        if !is_miss && !is_slow {
            return;
        }
        let sample = ReadSample {
            at_us: now_us(),
            path: inode.path(),
            offset: range.start,
            bytes,
            total_us,
            ..Default::default()
        };
        let read = RememberedRead { call, fetch, sample };
        let mut recent = self.recent.lock();
        if is_slow {
            let index = recent.slowest.partition_point(|r| r.sample.total_us >= total_us);
            recent.slowest.insert(index, read.clone());
            recent.slowest.truncate(SAMPLES_MAX);
        }
        if is_miss {
            recent.misses.truncate(SAMPLES_MAX - 1);
            recent.misses.push_front(read);
        }
    }

    /// Returns and resets the counters of all threads, and expires old fetches and slow reads.
    pub fn take_threads(&self) -> Vec<(u32, ThreadUsage)> {
        let mut recent = self.recent.lock();
        recent.fetches.retain(|f| f.begun.elapsed() < RECENT);
        recent.slowest.retain(|r| r.call.begun.elapsed() < RECENT);
        drop(recent);
        self.waits.take_threads()
    }

    /// Returns whether a fetch is running or has just ended.
    pub fn is_reading(&self) -> bool {
        let recent = self.recent.lock();
        recent.running > 0 || recent.fetched_at.is_some_and(|at| at.elapsed() < ENDED_AFTER)
    }

    /// Returns the latest fetches, newest first.
    pub fn fetches(&self) -> Vec<FetchTrace> {
        self.recent.lock().fetches.iter().cloned().collect()
    }

    /// Returns the slowest reads and the latest misses.
    pub fn samples(&self) -> [Vec<RememberedRead>; 2] {
        let recent = self.recent.lock();
        [recent.slowest.clone(), recent.misses.iter().cloned().collect()]
    }
}
