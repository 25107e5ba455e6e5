//! Handles the failures of a slab (one cache tier).
//!
//! An entry that is corrupt or unreadable is removed. A full file system lowers the tier's limit
//! until it has room again. Repeated I/O errors disable the tier.

use super::super::counters::Removal;
use super::super::segment::SlabEntry;
use super::{INDEX_SLACK_SLOTS, Slab};
use efc_common::block::SEGMENT_BYTES;
use efc_common::id::SegmentKey;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The number of consecutive I/O errors after which a tier is ejected (disabled).
const ERRORS_MAX: u32 = 8;
/// What a tier leaves of its file system when it grows again.
const SPARE_BYTES: u64 = 4 << 20;

impl Slab {
    /// Removes and counts an entry that failed checksum verification.
    pub(in super::super) fn drop_corrupt(&self, entry: &Arc<SlabEntry>) {
        if self.remove_exactly(entry) {
            self.counters.corrupt(self.shared.tier, 1);
            self.counters.removed(self.shared.tier, Removal::Corrupt, 1);
            tracing::warn!(tier = self.name, content = %entry.key.content, segment = entry.key.index,
                "cached segment does not match its checksum and will be fetched again");
        }
    }

    /// Removes an entry that could not be read, and records the I/O error.
    pub(in super::super) fn read_failed(&self, entry: &Arc<SlabEntry>, e: &std::io::Error) {
        if self.remove_exactly(entry) {
            self.counters.removed(self.shared.tier, Removal::IoError, 1);
        }
        self.io_error(e);
    }

    /// Removes this damaged entry, but not a newer entry with the same key.
    fn remove_exactly(&self, entry: &Arc<SlabEntry>) -> bool {
        if let Some(file) = &entry.backing {
            file.mark_damaged();
        }
        let mut s = self.state.lock();
        if !s.find(&entry.key).is_some_and(|e| Arc::ptr_eq(e, entry)) {
            return false;
        }
        let gone = s.unlink(&entry.key);
        drop(s);
        gone.is_some()
    }

    /// Records an I/O error, and ejects the tier after [`ERRORS_MAX`] consecutive errors.
    pub(super) fn io_error(&self, e: &std::io::Error) {
        if matches!(e.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded) {
            return self.shrink_to_fit();
        }
        let n = self.shared.errors.fetch_add(1, Relaxed) + 1;
        if n == 1 {
            tracing::warn!(tier = self.name, error = %e, "cache tier failed; the segment is bypassed");
        }
        if n >= ERRORS_MAX && !self.ejected.swap(true, Relaxed) {
            tracing::error!(tier = self.name, errors = n, error = %e,
                "cache tier disabled after repeated errors; replace the disk, then restart the worker");
            self.eject();
        }
    }

    /// Lowers the limit to what the tier uses, because its file system is full. New segments then
    /// evict others. One segment always fits the limit, so that writes are still attempted.
    fn shrink_to_fit(&self) {
        let mut s = self.state.lock();
        let slots = s.free.charged(None);
        let least = self.overhead_bytes(slots + INDEX_SLACK_SLOTS) + SEGMENT_BYTES as u64;
        let fitting = (s.used + self.overhead_bytes(slots)).max(least);
        if s.limit == self.quota.load(Relaxed) && fitting < s.limit {
            tracing::warn!(tier = self.name, "the file system of a cache tier is full; using less than its quota");
        }
        s.limit = s.limit.min(fitting);
    }

    /// Raises a lowered limit as far as the file system has room now. May block on a disk.
    pub(in super::super) fn regrow(&self) {
        if self.state.lock().limit >= self.quota.load(Relaxed) {
            return;
        }
        let Ok(fs) = rustix::fs::fstatvfs(&self.shared.data) else { return };
        // A tmpfs without a size reports no blocks.
        let free = if fs.f_blocks == 0 { u64::MAX } else { fs.f_bavail.saturating_mul(fs.f_frsize) };
        let mut s = self.state.lock();
        let used = s.used + self.overhead_bytes(s.free.charged(None));
        let fitting = used.saturating_add(free).saturating_sub(SPARE_BYTES);
        s.limit = s.limit.max(fitting).min(self.quota.load(Relaxed));
    }

    /// Disables the tier. It serves and stores nothing until the store is reopened.
    pub(in super::super) fn eject(&self) {
        self.ejected.store(true, Relaxed);
        let mut s = self.state.lock();
        let keys: Vec<SegmentKey> = s.map.keys().copied().collect();
        let gone: Vec<_> = keys.iter().filter_map(|k| s.unlink(k)).collect();
        drop(s);
        self.counters.removed(self.shared.tier, Removal::IoError, gone.len() as u64);
    }
}
