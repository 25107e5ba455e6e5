//! Caches the locations of segments in the shared memory of local workers, so that rereading a
//! segment needs no request.
//!
//! The cache has a fixed number of entries and needs no invalidation messages. Each location
//! includes a seal, a counter that the worker changes before it reuses the memory. A read detects a
//! stale entry by comparing the cached seal with the current one.
//!
//! Direct reads are reported to the workers once per second, for their eviction policies and
//! statistics.

use crate::wire::Connection;
use bytes::Bytes;
use efc_common::block::{SEGMENT_BYTES, segments};
use efc_common::id::ContentId;
use efc_proto::data;
use moka::sync::Cache;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The interval between reports to the workers.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of segments reported per interval. Reads of further segments are not counted
/// as hits.
const TOUCHED_MAX: usize = 4096;

/// The location of a segment in the memory that was shared over `conn`.
struct CachedLocation {
    conn: Weak<Connection>,
    location: data::Location,
    /// The number of bytes read since the last report.
    unreported: AtomicU64,
}

/// Segment locations, keyed by content id and segment index.
pub(super) struct LocationCache {
    known: Cache<(ContentId, u32), Arc<CachedLocation>>,
    touched: Mutex<Vec<Arc<CachedLocation>>>,
}

impl LocationCache {
    /// Creates a cache for up to `entries` segments.
    pub(super) fn new(entries: u64) -> Self {
        LocationCache { known: Cache::new(entries), touched: Mutex::default() }
    }

    /// Caches the locations of consecutive segments of `content`, starting with the one that
    /// contains `offset`.
    pub(super) fn remember(
        &self,
        content: ContentId,
        offset: u64,
        locations: &[data::Location],
        conn: &Arc<Connection>,
    ) {
        let first = (offset / SEGMENT_BYTES as u64) as u32;
        for (index, location) in (first..).zip(locations) {
            let known = CachedLocation {
                conn: Arc::downgrade(conn),
                location: location.clone(),
                unreported: AtomicU64::new(0),
            };
            self.known.insert((content, index), Arc::new(known));
        }
    }

    /// Reads `range` from shared memory. Returns `None` if any segment's location is unknown or
    /// stale.
    pub(super) fn read(&self, content: ContentId, range: &Range<u64>) -> Option<Vec<Bytes>> {
        let mut pieces = Vec::with_capacity(1);
        for index in segments(range.clone()) {
            let known = self.known.get(&(content, index))?;
            let start = index as u64 * SEGMENT_BYTES as u64;
            let part = range.start.max(start) - start..range.end.min(start + SEGMENT_BYTES as u64) - start;
            let Some(bytes) = known.read(part.start as u32..part.end as u32) else {
                self.known.invalidate(&(content, index));
                return None;
            };
            pieces.push(bytes);
            if known.unreported.fetch_add(part.end - part.start, Relaxed) == 0 {
                let mut touched = self.touched.lock();
                if touched.len() < TOUCHED_MAX {
                    touched.push(known);
                } else {
                    // The report is full. Reset the count, so that the next read tries to queue the
                    // segment again.
                    known.unreported.store(0, Relaxed);
                }
            }
        }
        Some(pieces)
    }

    /// Periodically reports direct reads to the workers. Never returns.
    pub(super) async fn report_reads(self: Arc<Self>) {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            let mut of: HashMap<*const Connection, (Arc<Connection>, Vec<data::Touch>)> = HashMap::new();
            for known in std::mem::take(&mut *self.touched.lock()) {
                let touch = data::Touch {
                    at: known.location.at,
                    seal: known.location.seal,
                    bytes: known.unreported.swap(0, Relaxed),
                };
                if let Some(conn) = known.conn.upgrade() {
                    of.entry(Arc::as_ptr(&conn)).or_insert_with(|| (conn, Vec::new())).1.push(touch);
                }
            }
            for (conn, touches) in of.into_values() {
                // Reports are best effort, so ignore a broken connection.
                let _ = conn.notify(data::Touched { touches });
            }
        }
    }
}

impl CachedLocation {
    fn read(&self, part: Range<u32>) -> Option<Bytes> {
        let conn = self.conn.upgrade()?;
        let mut out = Vec::new();
        let len = part.len();
        // Treat a checksum mismatch as a miss. The caller then sends a normal request to the
        // worker.
        let at = conn.shared()?.read(&self.location, part, &mut out).ok()??;
        Some(Bytes::from(out).slice(at..at + len))
    }
}
