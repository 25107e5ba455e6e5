//! Remembers which segments (256 KiB pieces of files) this worker has fetched before. Repeated
//! fetches show that the cache is too small, rather than just cold.
//!
//! The history is a direct-mapped table of 14-bit fingerprints. It forgets a segment when another
//! one takes its slot, and it mistakes one in 16,384 new segments for a known one.

use efc_common::id::SegmentKey;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The cache capacity per table slot. With this ratio and files of 100 KiB, the table can detect
/// repeated fetches in a dataset 40 times the size of the cache.
const CACHE_BYTES_PER_SLOT: u64 = 4 << 10;

/// Set in every slot that is in use.
const USED: u16 = 1;
/// Set if a command has evicted the segment since it was fetched.
const REMOVED: u16 = 2;

/// Why a worker lacks a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Absence {
    NeverFetched,
    /// It has expired, or has made room for others.
    NotKept,
    /// A command has evicted it.
    Removed,
}

/// An approximate set of the segments that were fetched before.
pub(crate) struct FetchHistory(Box<[AtomicU16]>);

impl FetchHistory {
    /// Creates a table for a cache of `capacity` bytes. The table uses between 128 KiB and 32 MiB.
    pub(crate) fn new(capacity: u64) -> FetchHistory {
        let slots = (capacity / CACHE_BYTES_PER_SLOT).clamp(1 << 16, 1 << 24);
        FetchHistory((0..slots).map(|_| AtomicU16::new(0)).collect())
    }

    fn slot(&self, key: &SegmentKey) -> (&AtomicU16, u16) {
        let hash = xxh3_64_with_seed(&key.content.0, key.index.into());
        (&self.0[hash as u32 as usize % self.0.len()], ((hash >> 48) as u16 | USED) & !REMOVED)
    }

    pub(crate) fn insert(&self, key: &SegmentKey) {
        let (slot, fingerprint) = self.slot(key);
        slot.store(fingerprint, Relaxed);
    }

    /// Records that a command has evicted a segment.
    pub(crate) fn mark_removed(&self, key: &SegmentKey) {
        let (slot, fingerprint) = self.slot(key);
        slot.store(fingerprint | REMOVED, Relaxed);
    }

    /// Records that a command has evicted everything.
    pub(crate) fn mark_all_removed(&self) {
        for slot in self.0.iter().filter(|slot| slot.load(Relaxed) != 0) {
            slot.fetch_or(REMOVED, Relaxed);
        }
    }

    pub(crate) fn absence(&self, key: &SegmentKey) -> Absence {
        let (slot, fingerprint) = self.slot(key);
        match slot.load(Relaxed) ^ fingerprint {
            0 => Absence::NotKept,
            REMOVED => Absence::Removed,
            _ => Absence::NeverFetched,
        }
    }
}
