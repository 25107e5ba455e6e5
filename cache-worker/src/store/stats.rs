//! What a [`Store`] reports about itself.

use super::{Store, Tier};
use efc_common::metrics::gauge;
use std::sync::atomic::Ordering::Relaxed;

/// Describes a cached segment for admin commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentInfo {
    /// The index of the segment within its file.
    pub index: u32,
    /// The length in bytes.
    pub len: u32,
    /// The fastest tier that contains the segment.
    pub tier: Tier,
    /// Whether the segment is pinned in any tier.
    pub pinned: bool,
    /// Whether a pin of the masters holds it.
    pub is_managed: bool,
    /// Whether it is only a copy of another worker's segment.
    pub is_copy: bool,
}

/// A snapshot of one tier's usage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TierStats {
    /// The tier that these statistics describe.
    pub tier: Tier,
    /// The display name, either `memory` or `disk:PATH`.
    pub name: String,
    /// The tier's quota.
    pub capacity_bytes: u64,
    /// The part of the quota for which the file system has had no room.
    pub lacking_bytes: u64,
    /// The space in use, including the index.
    pub used_bytes: u64,
    /// The number of segments that lookups can find.
    pub segments: u64,
    /// The space used by pinned segments.
    pub pinned_bytes: u64,
    /// The space used by copies of other workers' data.
    pub copy_bytes: u64,
    /// Each share's name, with the space that it uses.
    pub share_bytes: Vec<(String, u64)>,
    /// Whether the tier was disabled after repeated I/O errors.
    pub ejected: bool,
}

/// The store's current usage, and its counters since it was opened.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StoreStats {
    /// The usage of each tier, starting with the memory tier.
    pub tiers: Vec<TierStats>,
    /// The number of lookups that found a segment.
    pub hits: u64,
    /// The number of lookups that found no segment.
    pub misses: u64,
    /// The number of segments and index records discarded after a checksum mismatch.
    pub corrupt: u64,
    /// The number of segments removed from a tier for any reason.
    pub evictions: u64,
    /// The number of inserts that did not store their segment.
    pub bypassed: u64,
}

impl Store {
    /// Returns the current statistics and updates the `efc_cache_used_bytes` and
    /// `efc_cache_capacity_bytes` gauges.
    ///
    /// This may block, because it also punches holes for removed entries whose last reader has
    /// finished.
    pub fn stats(&self) -> StoreStats {
        let tiers: Vec<TierStats> = self.tiers.all().map(|s| s.stats()).collect();
        for label in ["memory", "disk"] {
            let of =
                |f: fn(&TierStats) -> u64| tiers.iter().filter(|t| t.tier.label() == label).map(f).sum::<u64>() as f64;
            gauge!("efc_cache_used_bytes", "tier" => label).set(of(|t| t.used_bytes));
            gauge!("efc_cache_capacity_bytes", "tier" => label).set(of(|t| t.capacity_bytes - t.lacking_bytes));
        }
        gauge!("efc_cache_copy_bytes").set(tiers.iter().map(|t| t.copy_bytes).sum::<u64>() as f64);
        let c = &self.tiers.counters;
        StoreStats {
            tiers,
            hits: c.hits.load(Relaxed),
            misses: c.misses.load(Relaxed),
            corrupt: c.corrupt.load(Relaxed),
            evictions: c.evictions.load(Relaxed),
            bypassed: c.bypassed.load(Relaxed),
        }
    }
}
