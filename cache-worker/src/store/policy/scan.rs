//! The default eviction policy, W-TinyLFU (Einziger, Friedman and Manes, 2017), with entries
//! weighted by size.
//!
//! New entries start in a small LRU window. An entry that leaves the window enters the main cache
//! only if it was accessed more often than the resident entry that it would displace. The main
//! cache is a segmented LRU, in which a hit moves an entry from the probation list to the protected
//! list.
//!
//! This implementation differs from the paper in three ways:
//! - A candidate's access count must exceed the resident's by [`LEAD_MIN`]. During a pass over a
//!   dataset, the visited keys are one count ahead of the rest, so a lead of one means nothing.
//!   Because residents win ties and near-ties, a scan does not flush the main cache.
//! - Closely spaced hits on an entry count once. A client that reads a segment in 16 pieces has
//!   accessed it only once.
//! - Entries cannot leave the window while they are being read or wait for their copy to disk. A
//!   new entry then displaces a resident. It spares hot residents if it can go to a disk.

use super::list::{Lists, NONE};
use super::sketch::Sketch;
use super::{Candidate, EvictionPolicy, VICTIM_SCAN_MAX};

const WINDOW: u8 = 0;
const PROBATION: u8 = 1;
const PROTECTED: u8 = 2;
/// The margin by which a candidate's access count must exceed the resident's.
const LEAD_MIN: u64 = 2;
/// The number of hits that make an entry hot. A prefetched entry gets one from its first read.
const HOT_HITS_MIN: u8 = 2;
/// The number of counted accesses to other keys that must separate two hits on an entry for the
/// second hit to count. Caches with few entries use a lower threshold.
const CORRELATED_MAX: u32 = 64;
/// The window is normally 1% of the capacity. To leave space for read-ahead, a small window is
/// enlarged to this size, but never beyond a sixteenth of the capacity.
const WINDOW_BYTES_MIN: u64 = 16 << 20;

/// The W-TinyLFU state of one tier.
pub(super) struct ScanResistant {
    lists: Lists<3>,
    sketch: Sketch,
    window_bytes: u64,
    protected_bytes: u64,
    /// A logical clock that advances with every counted access.
    now: u32,
}

/// Returns the sizes of the window and the protected list, in bytes.
fn parts(capacity: u64) -> (u64, u64) {
    let window = (capacity / 100).max(WINDOW_BYTES_MIN.min(capacity / 16));
    (window, (capacity - window) / 5 * 4)
}

impl ScanResistant {
    /// Creates the policy for a tier of `capacity` bytes.
    pub(super) fn new(capacity: u64) -> Self {
        let (window_bytes, protected_bytes) = parts(capacity);
        ScanResistant { lists: Lists::default(), sketch: Sketch::default(), window_bytes, protected_bytes, now: 0 }
    }

    /// Returns the main cache's next victim, which is the less frequently used of the oldest
    /// probation entry and the oldest protected entry.
    ///
    /// If the protected list were exempt, a dataset that is no longer used would stay there while
    /// new entries compete for probation.
    fn main_tail(&self, usable: &mut dyn FnMut(u32) -> bool) -> Option<u32> {
        let mut tail = |list| self.lists.oldest(list, VICTIM_SCAN_MAX, usable);
        let (probation, protected) = (tail(PROBATION), tail(PROTECTED));
        let count = |id: &u32| self.lists.get(*id).map_or(0, |n| self.sketch.estimate(n.hash));
        [probation, protected].into_iter().flatten().min_by_key(count)
    }

    /// Returns the main cache's next victim among the entries that are not hot.
    fn cold_tail(&mut self, usable: &mut dyn FnMut(u32) -> bool) -> Option<u32> {
        // Hot entries would otherwise gather at the tails and hide the cold ones from the search.
        for list in [PROBATION, PROTECTED] {
            for _ in 0..VICTIM_SCAN_MAX {
                let id = self.lists.tail(list);
                if !self.is_hot(id) {
                    break;
                }
                self.lists.move_to(id, list);
            }
        }
        self.main_tail(&mut |id| usable(id) && !self.is_hot(id))
    }

    fn beats(&self, candidate: u32, resident: u32) -> bool {
        self.sketch.estimate(candidate) >= self.sketch.estimate(resident) + LEAD_MIN
    }

    /// Returns whether an entry was read repeatedly, and its access count has not aged away.
    fn is_hot(&self, id: u32) -> bool {
        self.lists.get(id).is_some_and(|n| n.hits >= HOT_HITS_MIN && self.sketch.estimate(n.hash) > 0)
    }

    fn count(&mut self, hash: u32) {
        self.now = self.now.wrapping_add(1);
        self.sketch.increment(hash, self.lists.len());
    }

    /// Moves the oldest entries of list `from` to probation until the list fits within `limit`
    /// bytes.
    fn spill(&mut self, from: u8, limit: u64) {
        while self.lists.bytes(from) > limit {
            let id = self.lists.tail(from);
            if id == NONE {
                return;
            }
            self.lists.move_to(id, PROBATION);
        }
    }

    fn take(&mut self, id: u32) -> Option<u32> {
        self.lists.unlink(id).then_some(id)
    }
}

impl EvictionPolicy for ScanResistant {
    fn resize(&mut self, capacity: u64) {
        (self.window_bytes, self.protected_bytes) = parts(capacity);
        self.spill(PROTECTED, self.protected_bytes);
        self.spill(WINDOW, self.window_bytes);
    }

    fn admit(&mut self, c: Candidate) -> bool {
        if !c.full || c.trial {
            return true;
        }
        let resident = self.main_tail(&mut |_| true).and_then(|id| self.lists.get(id));
        resident.is_none_or(|r| self.beats(c.hash, r.hash))
    }

    fn insert(&mut self, id: u32, c: Candidate) {
        let list = if c.trial { WINDOW } else { PROBATION };
        self.lists.add(id, list, c.hash, c.cost, self.now);
        // An entry that skips the window has proved itself in another tier or an earlier process.
        if let Some(node) = self.lists.get_mut(id).filter(|_| !c.trial) {
            node.hits = HOT_HITS_MIN;
        }
        self.spill(WINDOW, self.window_bytes);
    }

    fn hit(&mut self, id: u32) -> bool {
        let period = (self.lists.len() as u32 / 8).min(CORRELATED_MAX);
        let now = self.now;
        let Some(node) = self.lists.get_mut(id) else { return false };
        let (list, hash) = (node.list, node.hash);
        let counted = now.wrapping_sub(node.stamp) >= period;
        if counted {
            node.stamp = now.wrapping_add(1);
            node.hits = node.hits.saturating_add(1);
            self.count(hash);
        }
        let to = if list == PROBATION && counted { PROTECTED } else { list };
        self.lists.move_to(id, to);
        self.spill(PROTECTED, self.protected_bytes);
        counted
    }

    fn remove(&mut self, id: u32) {
        self.lists.unlink(id);
    }

    fn victim(&mut self, c: Candidate, usable: &mut dyn FnMut(u32) -> bool) -> Option<u32> {
        // Compare with half the window, because inserts in progress are not in the list yet.
        if c.trial && self.lists.bytes(WINDOW) + c.cost as u64 > self.window_bytes / 2 {
            let Some(leaving) = self.lists.oldest(WINDOW, VICTIM_SCAN_MAX, usable) else {
                let resident = if c.spares_hot { self.cold_tail(usable) } else { self.main_tail(usable) };
                return self.take(resident?);
            };
            let Some(resident) = self.main_tail(usable) else { return self.take(leaving) };
            let hash = |id| self.lists.get(id).map_or(0, |n| n.hash);
            if !self.beats(hash(leaving), hash(resident)) {
                return self.take(leaving);
            }
            self.lists.move_to(leaving, PROBATION);
            return self.take(resident);
        }
        let main = self.main_tail(usable);
        let id = main.or_else(|| self.lists.oldest(WINDOW, VICTIM_SCAN_MAX, usable))?;
        self.take(id)
    }

    fn seen(&mut self, hash: u32) {
        self.count(hash);
    }

    #[cfg(test)]
    fn memory_bytes(&self) -> usize {
        self.lists.memory_bytes() + self.sketch.memory_bytes()
    }
}
