//! Eviction policies, which decide which entries a cache tier admits and evicts.
//!
//! A policy does no I/O and has no clock or lock. The tier calls it while holding its own state
//! lock. Entries are identified by slot number, so lists can be links within one array and a hit
//! never allocates.
//!
//! A policy may only choose a victim that was added by `insert` and not yet removed by `remove` or
//! `victim`. Pinned entries are never added.

mod arc;
mod history;
mod list;
mod lru;
mod partitions;
mod scan;
#[cfg(test)]
mod tests;

pub(super) use partitions::Partitions;
pub use partitions::{CopyTerms, ShareTerms};

/// Selects the eviction policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Policy {
    /// Evicts the data that no reader comes back for. Scans do not evict data that is in use, and
    /// epochs over more data than the cache holds keep a part of it cached.
    #[default]
    ScanResistant,
    /// Adaptive replacement (Megiddo and Modha, 2003).
    Arc,
    /// Evicts the least recently used entry.
    Lru,
}

/// A key that the tier is about to store.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Candidate {
    /// The hash of the key, which is the same in every tier of a process.
    pub(super) hash: u32,
    /// The space that the entry needs, in bytes.
    pub(super) cost: u32,
    /// Whether storing the entry requires an eviction.
    pub(super) full: bool,
    /// Whether the policy may admit the entry provisionally, into a small window of recent entries.
    /// If not, the entry must be more valuable than the one it displaces.
    pub(super) trial: bool,
    /// Whether the entry should rather go to a slower tier than displace data that is read often.
    pub(super) spares_hot: bool,
    /// Whether a slower tier already holds the entry, so that refusing it loses nothing.
    pub(super) promoted: bool,
    /// Whether a warm-up asked for the entry. The policy must admit it.
    pub(super) warmed: bool,
    /// Whether no reader has asked for the entry yet.
    pub(super) prefetched: bool,
    /// The hits that the entry had in a faster tier while it waited for this one.
    pub(super) hits: u8,
    /// See [`super::InsertOptions::label`].
    pub(super) label: u64,
    /// Set if the entry is a copy, which no [`EvictionPolicy`] sees.
    pub(super) copy: Option<CopyTerms>,
}

/// The interface between a tier and its eviction policy.
pub(super) trait EvictionPolicy: Send {
    /// Returns whether the candidate is worth storing.
    fn admit(&mut self, candidate: Candidate) -> bool;
    /// Returns an entry that nobody reads any more, and that would give way to `_prefetch`, if the
    /// policy knows that. The prefetch has not been seen yet.
    fn abandoned_for(&self, _prefetch: Candidate) -> Option<u32> {
        None
    }
    /// Starts tracking the entry in slot `id`, which was just stored, recovered, unpinned or
    /// warmed up.
    fn insert(&mut self, id: u32, candidate: Candidate);
    /// Records a hit on `id`. Returns `false` if the policy treats it as part of the previous
    /// access.
    fn hit(&mut self, id: u32) -> bool;
    /// Stops tracking `id`, because it was removed or pinned.
    fn remove(&mut self, id: u32);
    /// Chooses a `usable` entry to evict for `candidate`, and stops tracking it. Examines a bounded
    /// number of entries.
    fn victim(&mut self, candidate: Candidate, usable: &mut dyn FnMut(u32) -> bool) -> Option<u32>;
    /// Returns a number that is higher for entries that are read more, if the policy knows that.
    fn heat(&self, _id: u32) -> u64 {
        0
    }
    /// Sets the tier's capacity, in bytes.
    fn resize(&mut self, capacity: u64);
    /// Records an access to a key that is not in this tier. The data came from the origin or from
    /// another tier.
    fn seen(&mut self, candidate: Candidate);
    /// Returns the memory that the policy uses.
    #[cfg(test)]
    fn memory_bytes(&self) -> usize;
}

/// The maximum number of entries that `victim` examines per list.
const VICTIM_SCAN_MAX: usize = 256;

/// Creates the policy for a tier that holds `capacity` bytes of entries.
pub(super) fn build(policy: Policy, capacity: u64) -> Box<dyn EvictionPolicy> {
    match policy {
        Policy::ScanResistant => Box::new(scan::ScanResistant::new(capacity)),
        Policy::Arc => Box::new(arc::Arc::new(capacity)),
        Policy::Lru => Box::<lru::Lru>::default(),
    }
}
