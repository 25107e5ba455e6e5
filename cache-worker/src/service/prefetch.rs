//! Prefetches the small files and blocks that mounts expect to read soon (decisions 0019 and 0032).
//!
//! Prefetching must not slow down real reads. In the slowest tier, it only uses free space and that
//! of data which nobody reads any more. It gets three quarters of the fetch slots, and three
//! eighths of the memory for data in flight. It is disabled for rate-limited sources, where it
//! would compete with real reads for the limit.
//!
//! On its way to a disk, a file passes through the memory tier like any other. The default eviction
//! policy keeps hot data there, whereas `lru` moves it to the disk.

use super::{ReadPlan, Service};
use crate::flight::{FileVersion, SegmentSource};
use efc_common::block::{BLOCK_BYTES, PREFETCH_FILE_BYTES_MAX, segment_len, segments};
use efc_common::fair::FairShare;
use efc_common::id::{ContentId, SegmentKey};
use efc_common::metrics::{Total, counter};
use efc_common::throttle::Rates;
use efc_common::{Error, Kind, Result};
use efc_proto::data::PrefetchStats;
use moka::sync::Cache;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Prefetched files are grouped into generations of this length. A file counts as wasted if it is
/// still unread when the next generation ends.
const GENERATION: Duration = Duration::from_secs(1800);
/// The maximum number of files tracked per generation. Tracking this many takes about 50 MiB.
const UNREAD_MAX: usize = 1 << 20;
/// A count of reads starts over after this long without any.
const TALLY_IDLE: Duration = Duration::from_secs(600);
const TALLIES_MAX: u64 = 1 << 15;

/// A segment of a large file, or with index 0 a whole small file.
type UnreadKey = (ContentId, u32);

/// The sizes of what was prefetched and has not been read yet, in two generations.
struct Unread {
    young: HashMap<UnreadKey, u32>,
    old: HashMap<UnreadKey, u32>,
    since: Instant,
}

impl Unread {
    fn has(&self, segment: &SegmentKey) -> bool {
        let keys = [(segment.content, segment.index), (segment.content, 0)];
        keys.iter().any(|key| self.young.contains_key(key) || self.old.contains_key(key))
    }
}

/// The limits and statistics of a worker's prefetches.
pub(crate) struct Prefetches {
    slots: FairShare,
    /// The share of the memory for data in flight that prefetches may use.
    buffers: FairShare,
    running_bytes: AtomicU64,
    /// Its holder is the next prefetch to start, and waits for `has_ended`.
    next_in_line: tokio::sync::Mutex<()>,
    has_ended: Notify,
    unread: Mutex<Unread>,
    tallies: Cache<ContentId, Arc<AtomicU64>>,
    fetched: Total,
    used: Total,
    wasted: Total,
}

/// Subtracts a file's size from `running_bytes` when its prefetch ends.
struct RunningPrefetch<'a>(&'a Prefetches, u64);

impl Drop for RunningPrefetch<'_> {
    fn drop(&mut self) {
        self.0.running_bytes.fetch_sub(self.1, Relaxed);
        self.0.has_ended.notify_one();
    }
}

impl Prefetches {
    /// Creates the state for a worker that sends up to `concurrency` concurrent requests to
    /// origins, and has `inflight_bytes` of memory for data in flight.
    pub(crate) fn new(concurrency: usize, inflight_bytes: u64) -> Prefetches {
        let total = |outcome: &'static str| Total::new(counter!("efc_prefetch_bytes_total", "outcome" => outcome));
        let [fetched, used, wasted] = ["fetched", "used", "wasted"].map(total);
        let unread = Mutex::new(Unread { young: HashMap::new(), old: HashMap::new(), since: Instant::now() });
        Prefetches {
            slots: FairShare::new(concurrency as u64 * 3 / 4),
            buffers: FairShare::new(inflight_bytes / 4 * 3),
            running_bytes: 0.into(),
            next_in_line: tokio::sync::Mutex::new(()),
            has_ended: Notify::new(),
            unread,
            tallies: Cache::builder().max_capacity(TALLIES_MAX).time_to_idle(TALLY_IDLE).build(),
            fetched,
            used,
            wasted,
        }
    }

    pub(crate) fn stats(&self) -> PrefetchStats {
        PrefetchStats {
            fetched_bytes: self.fetched.get(),
            used_bytes: self.used.get(),
            wasted_bytes: self.wasted.get(),
        }
    }

    /// Adds to the count of a `set`, and returns the sum. Each source `url` has its own counts, so
    /// a tenant can neither see nor raise those of another dataset.
    pub(crate) fn tally(&self, url: &str, set: &[u8], amount: u64) -> u64 {
        let count = self.tallies.get_with(ContentId::of(&[url.as_bytes(), set]), Arc::default);
        count.fetch_add(amount, Relaxed).wrapping_add(amount)
    }

    /// Records a read and returns whether it is the first read of a prefetched file. `still_cached`
    /// means that the read did not have to start its own fetch.
    pub(crate) fn record_read(&self, key: UnreadKey, still_cached: bool) -> bool {
        let mut unread = self.unread.lock();
        let size = unread.young.remove(&key).or_else(|| unread.old.remove(&key));
        size.inspect(|size| if still_cached { &self.used } else { &self.wasted }.increment((*size).into())).is_some()
    }

    /// Returns whether a segment was prefetched, and nobody has read it.
    pub(super) fn is_unread(&self, segment: &SegmentKey) -> bool {
        self.unread.lock().has(segment)
    }

    /// Starts a new generation when one is due, and counts the files of the oldest one as wasted.
    pub(crate) fn expire(&self) {
        let mut unread = self.unread.lock();
        if unread.since.elapsed() >= GENERATION {
            let next = Unread { old: std::mem::take(&mut unread.young), young: HashMap::new(), since: Instant::now() };
            let expired = std::mem::replace(&mut *unread, next).old;
            drop(unread);
            self.wasted.increment(expired.into_values().map(u64::from).sum());
        }
    }
}

impl Service {
    /// Records a read request, and returns whether it is the first read of prefetched data.
    /// `still_cached` takes the index of a piece. See [`Prefetches::record_read`].
    pub(super) fn record_request(&self, plan: &ReadPlan, still_cached: impl Fn(usize) -> bool) -> bool {
        let file = &plan.file;
        if file.size > PREFETCH_FILE_BYTES_MAX {
            let record = |(piece, index)| self.prefetches.record_read((file.content, index), still_cached(piece));
            return (plan.first..plan.end()).enumerate().map(record).filter(|is_first| *is_first).count() > 0;
        }
        let is_first = self.prefetches.record_read((file.content, 0), still_cached(0));
        if is_first {
            // The mount that prefetched the file may know its location, and would count its own
            // read as the first one too.
            for index in segments(0..file.size) {
                self.store.revoke_location(&file.key(index));
            }
        }
        is_first
    }

    /// Returns whether the store has all of the block at `offset`.
    pub(super) fn has_block(&self, file: &FileVersion, offset: u64) -> bool {
        let end = file.size.min(offset.saturating_add(BLOCK_BYTES.into()));
        offset < end && segments(offset..end).all(|index| self.store.contains(&file.key(index)))
    }

    /// Adds `bytes` to the running prefetches, and returns their sum. A full tier takes only a few
    /// at a time, so this waits for others to end. A refusal would stop the mount's prefetches.
    async fn take_turn(&self, key: &SegmentKey, label: u64, bytes: u64) -> u64 {
        let all = &self.prefetches;
        let _turn = all.next_in_line.lock().await;
        loop {
            let running = all.running_bytes.load(Relaxed) + bytes;
            let is_alone = running == bytes;
            if is_alone
                || running <= self.store.replaceable_bytes(key, label)
                || self.store.has_space(key, label, running)
            {
                return all.running_bytes.fetch_add(bytes, Relaxed) + bytes;
            }
            all.has_ended.notified().await;
        }
    }

    /// Fetches what is neither cached nor being fetched of the block at `offset`, and returns
    /// whether there was any. It also waits for the fetches of others, because copies may follow.
    /// This does not count as a hit for the eviction policy.
    ///
    /// # Errors
    /// Returns [`Kind::NoSpace`] if the cache is full of data in use, too many prefetched files are
    /// unread, or the file would be pinned. Returns [`Kind::Busy`] if the source is rate-limited.
    /// Errors from the origin are passed on.
    pub(super) async fn prefetch(&self, file: &Arc<FileVersion>, offset: u64) -> Result<bool> {
        let all = &self.prefetches;
        if offset >= file.size || !offset.is_multiple_of(BLOCK_BYTES.into()) {
            return Err(Error::new(Kind::Invalid, "a prefetch must start at a block of the file"));
        }
        let bytes = (file.size - offset).min(BLOCK_BYTES.into());
        if Rates::of(&file.source.spec)?.is_limited() {
            return Err(Error::new(Kind::Busy, "prefetch is disabled for a source with a rate limit"));
        }
        if file.keep.pinned {
            return Err(Error::new(Kind::NoSpace, "unused prefetches of a pinned dataset are never evicted"));
        }
        let slot = all.slots.take(file.source.caller, 1).await;
        // A file counts twice, because its connection's read buffer is up to twice as large.
        let permits = Arc::new((slot, all.buffers.take(file.source.caller, 2 * bytes).await));
        let missing =
            Vec::from_iter(segments(offset..offset + bytes).filter(|at| !self.store.contains(&file.key(*at))));
        let Some(first) = missing.first().map(|index| file.key(*index)) else { return Ok(false) };
        let label = self.fetcher.label(file);
        let running = self.take_turn(&first, label, bytes).await;
        let turn = RunningPrefetch(all, bytes);
        let mut started = Vec::new();
        let mut joined = Vec::new();
        {
            // Start the fetch under this lock, so that any reader joining the fetch also finds the
            // data in `unread`.
            let mut unread = all.unread.lock();
            let has_space = self.store.has_space(&first, label, running)
                || self.store.has_abandoned(&first, label, running, |other| unread.has(other));
            if !has_space || unread.young.len() >= UNREAD_MAX {
                return Err(Error::new(Kind::NoSpace, "the cache is full of data that is in use or still unread"));
            }
            for run in missing.chunk_by(|a, b| a + 1 == *b) {
                let mut pieces = vec![None; run.len()];
                // A fetch outlives this request if the client gives up, so it must own the permits.
                self.fetcher.fetch_missing(file, run[0], &mut pieces, permits.clone());
                for (index, piece) in run.iter().zip(pieces) {
                    match piece {
                        Some(SegmentSource::InFlight { flight, started: true }) => started.push((*index, flight)),
                        Some(SegmentSource::InFlight { flight, .. }) => joined.push(flight),
                        _ => {}
                    }
                }
            }
            for (index, size) in started.iter().filter_map(|(index, _)| Some((*index, unread_size(file, *index)?))) {
                all.fetched.increment(size.into());
                all.wasted.increment(unread.young.insert((file.content, index), size).unwrap_or(0).into());
            }
        }
        for (_, flight) in &started {
            let give_up = |_: &Error| {
                for (at, _) in &started {
                    all.record_read((file.content, *at), false);
                }
            };
            flight.ended().await.inspect_err(give_up)?;
        }
        drop((permits, turn));
        for flight in joined {
            flight.ended().await?;
        }
        Ok(!started.is_empty())
    }
}

/// Returns the bytes that segment `index` stands for in [`Unread`], if it has an entry.
fn unread_size(file: &FileVersion, index: u32) -> Option<u32> {
    match file.size > PREFETCH_FILE_BYTES_MAX {
        true => Some(segment_len(file.size, index)),
        false => (index == 0).then_some(file.size as u32),
    }
}
