//! Caches the locations of segments in the shared memory of local workers, so that rereading a
//! segment needs no request.
//!
//! The cache has a fixed number of entries and needs no invalidation messages. Each location
//! includes a seal, a counter that the worker changes before it reuses the memory. A read detects a
//! stale entry by comparing the cached seal with the current one.
//!
//! A full cache replaces a random entry. That needs no bookkeeping on reads, and still gives hits
//! when repeated scans exceed the cache. A lost entry only costs one request.
//!
//! Direct reads are reported to the workers at least once per second, for their eviction policies
//! and statistics.

use super::owed::OwedBytes;
use super::payload::{Payload, SharedRun};
use crate::wire::Connection;
use efc_common::block::{SEGMENT_BYTES, segments};
use efc_common::id::ContentId;
use efc_common::metrics::{Counter, counter};
use efc_proto::data;
use efc_proto::shared::MEMORY_DIRECTORY;
use indexmap::IndexMap;
use parking_lot::{Mutex, RwLock};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// The approximate memory use of one entry, including its checksums.
const ENTRY_BYTES: u64 = 300;
/// The interval between reports to the workers.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How long the report of a prefetched file's first read waits for other reads. Until it arrives,
/// the worker would count another client's read as the first.
const FIRST_READ_DELAY: Duration = Duration::from_millis(20);
/// The maximum number of segments in a report. Reads of further segments are not counted as hits,
/// so a report is due early when it is a quarter full.
const TOUCHED_MAX: usize = 4096;

/// The result of a read that needed no request.
#[derive(Debug)]
pub struct DirectRead<T> {
    /// What the caller extracted from the payloads.
    pub data: T,
    /// Whether this is the first read of data that was prefetched from the origin.
    pub prefetched: bool,
}

/// Marks a segment that was prefetched from the origin, and that this client has not read yet.
#[derive(Clone, Copy)]
pub(super) struct Unread {
    /// The worker's id for the file, unless it only has a copy.
    pub(super) id: Option<ContentId>,
}

/// The location of a segment in the memory that was shared over `conn`.
struct CachedLocation {
    conn: Weak<Connection>,
    /// The one location, in the form that a [`SharedRun`] shares.
    location: Arc<[data::Location]>,
    unread: Mutex<Option<Unread>>,
    /// The number of bytes read since the last report.
    unreported: AtomicU64,
}

/// Segment locations, keyed by content id and segment index.
pub(super) struct LocationCache {
    known: RwLock<IndexMap<(ContentId, u32), Arc<CachedLocation>, foldhash::fast::RandomState>>,
    capacity: usize,
    touched: Mutex<Vec<Arc<CachedLocation>>>,
    /// The unreported first reads of prefetched segments. There is at most one for each entry.
    first_reads: Mutex<Vec<(Weak<Connection>, data::Touch)>>,
    report_due: Notify,
    pub(super) owed: OwedBytes,
    direct_reads: Counter,
}

impl LocationCache {
    /// Creates a cache that uses about `bytes` of memory when it is full.
    pub(super) fn new(bytes: u64) -> Self {
        LocationCache {
            known: RwLock::default(),
            capacity: usize::try_from(bytes / ENTRY_BYTES).unwrap_or(usize::MAX),
            touched: Mutex::default(),
            first_reads: Mutex::default(),
            report_due: Notify::new(),
            owed: OwedBytes::default(),
            direct_reads: counter!("efc_fuse_direct_reads_total"),
        }
    }

    /// Caches the locations of consecutive segments of `content`, starting with the one that
    /// contains `offset`.
    pub(super) fn remember(
        &self,
        content: ContentId,
        offset: u64,
        locations: &[data::Location],
        conn: &Arc<Connection>,
        unread: Option<Unread>,
    ) {
        let first = (offset / SEGMENT_BYTES as u64) as u32;
        // A disk's pages are cached only for the read that has asked for them.
        for (index, location) in (first..).zip(locations).filter(|(_, at)| at.directory <= MEMORY_DIRECTORY) {
            let known = CachedLocation {
                conn: Arc::downgrade(conn),
                location: [location.clone()].into(),
                unread: unread.into(),
                unreported: AtomicU64::new(0),
            };
            let mut all = self.known.write();
            if all.len() >= self.capacity && !all.is_empty() && !all.contains_key(&(content, index)) {
                let victim = rand::random_range(0..all.len());
                all.swap_remove_index(victim);
            }
            all.insert((content, index), Arc::new(known));
        }
    }

    /// Returns whether the first segment of `content` has a location, which may be stale.
    pub(super) fn knows(&self, content: ContentId) -> bool {
        self.known.read().contains_key(&(content, 0))
    }

    /// See [`super::Peers::read_shared`].
    pub(super) fn read<T>(
        &self,
        content: ContentId,
        range: &Range<u64>,
        take: impl FnOnce(Vec<Payload>) -> Option<T>,
    ) -> Option<DirectRead<T>> {
        let find = |index: u32| {
            let start = index as u64 * SEGMENT_BYTES as u64;
            let from = range.start.max(start);
            let to = range.end.min(start + SEGMENT_BYTES as u64);
            Some((self.known.read().get(&(content, index))?.clone(), (from - start) as usize..(to - start) as usize))
        };
        let parts: Vec<_> = segments(range.clone()).map(find).collect::<Option<_>>()?;
        let payloads = parts.iter().map(|(known, part)| {
            Payload::Shared(SharedRun::within(known.conn.clone(), known.location.clone(), part.clone()))
        });
        let Some(data) = take(payloads.collect()) else {
            for index in segments(range.clone()) {
                _ = self.known.write().swap_remove(&(content, index));
            }
            return None;
        };
        self.direct_reads.increment(1);
        let mut prefetched = false;
        for (known, part) in parts {
            prefetched |= self.count_read(known, part.len() as u64);
        }
        Some(DirectRead { data, prefetched })
    }

    /// Adds a read to the next report. Returns whether it counts as one from the origin.
    fn count_read(&self, known: Arc<CachedLocation>, bytes: u64) -> bool {
        let unread = known.unread.lock().take();
        let is_owed = unread.is_some() && self.owed.count_direct_read(known.location[0].len.into());
        if let Some(id) = unread.and_then(|unread| unread.id) {
            let touch = data::Touch { prefetched: id.0.to_vec().into(), ..known.touch(bytes) };
            self.first_reads.lock().push((known.conn.clone(), touch));
            self.report_due.notify_one();
        } else if known.unreported.fetch_add(bytes, Relaxed) == 0 {
            let mut touched = self.touched.lock();
            if touched.len() == TOUCHED_MAX / 4 {
                self.report_due.notify_one();
            }
            if touched.len() < TOUCHED_MAX {
                touched.push(known);
            } else {
                // The report is full. Reset the count, so that the next read tries to queue the
                // segment again.
                known.unreported.store(0, Relaxed);
            }
        }
        is_owed
    }

    /// Periodically reports direct reads to the workers. Never returns.
    pub(super) async fn keep_reporting(self: Arc<Self>) {
        loop {
            if timeout(REPORT_INTERVAL, self.report_due.notified()).await.is_ok() {
                sleep(FIRST_READ_DELAY).await;
            }
            self.report();
        }
    }

    /// Tells the workers about the direct reads since the last report.
    pub(super) fn report(&self) {
        let touched = std::mem::take(&mut *self.touched.lock());
        let touched = touched.iter().map(|known| (known.conn.clone(), known.touch(known.unreported.swap(0, Relaxed))));
        let first_reads = std::mem::take(&mut *self.first_reads.lock());
        let mut of: HashMap<*const Connection, (Arc<Connection>, Vec<data::Touch>)> = HashMap::new();
        for (conn, touch) in first_reads.into_iter().chain(touched) {
            if let Some(conn) = conn.upgrade() {
                of.entry(Arc::as_ptr(&conn)).or_insert_with(|| (conn, Vec::new())).1.push(touch);
            }
        }
        for (conn, touches) in of.into_values() {
            // Reports are best effort, so ignore a broken connection.
            let _ = conn.notify(data::Touched { touches });
        }
    }
}

impl CachedLocation {
    fn touch(&self, bytes: u64) -> data::Touch {
        data::Touch { at: self.location[0].at, seal: self.location[0].seal, bytes, ..Default::default() }
    }
}
