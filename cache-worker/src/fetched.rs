//! Remembers which segments this worker has fetched before. That tells a cache that is too small
//! from one that is only cold.
//!
//! It is a direct-mapped table of 16-bit fingerprints. It forgets a segment when another one takes
//! its slot, and it mistakes one new segment in 32,768 for a known one.

use efc_common::id::SegmentKey;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// With files of 100 KiB, the table then recognises a dataset of 40 times the cache.
const CACHE_BYTES_PER_SLOT: u64 = 4 << 10;

/// The segments that were fetched before.
pub(crate) struct Fetched(Box<[AtomicU16]>);

impl Fetched {
    /// A table for a cache of `capacity` bytes. It takes between 128 KiB and 32 MiB.
    pub(crate) fn new(capacity: u64) -> Fetched {
        let slots = (capacity / CACHE_BYTES_PER_SLOT).clamp(1 << 16, 1 << 24);
        Fetched((0..slots).map(|_| AtomicU16::new(0)).collect())
    }

    fn slot(&self, key: &SegmentKey) -> (&AtomicU16, u16) {
        let hash = xxh3_64_with_seed(&key.content.0, key.index.into());
        (&self.0[hash as u32 as usize % self.0.len()], (hash >> 48) as u16 | 1)
    }

    pub(crate) fn insert(&self, key: &SegmentKey) {
        let (slot, fingerprint) = self.slot(key);
        slot.store(fingerprint, Relaxed);
    }

    pub(crate) fn contains(&self, key: &SegmentKey) -> bool {
        let (slot, fingerprint) = self.slot(key);
        slot.load(Relaxed) == fingerprint
    }
}
