//! Evicts entries from a slab (one cache tier) when a new segment needs space or the tier shrinks.
//!
//! Eviction only removes an entry from the table. The slot is reclaimed after the last reader drops
//! its guard. Until then, the entry is *in limbo*. Such entries must fit in the slab's `reserve`,
//! the part of the quota set aside for them.

use super::super::counters::Removal;
use super::super::policy::Candidate;
use super::super::segment::SlabEntry;
use super::super::table::{SlabTable, candidate, cost};
use super::super::{BypassReason, RESERVE_SHARE};
use super::{INDEX_SLACK_SLOTS, PutRequest, SLOTS_MAX, Slab};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// A tier counts as short of space for this long after an eviction.
const PRESSURE_MS: u64 = 2_000;
/// While a tier is being filled, [`Slab::is_stable`] requires this much free space. That is enough
/// for the read-ahead of a typical stream.
const STABLE_FREE_BYTES: u64 = 64 << 20;

/// The space that a tier has for entries.
pub(in super::super) struct Space {
    pub(in super::super) total_bytes: u64,
    /// How much the tier can store before it has to evict.
    pub(in super::super) free_bytes: u64,
}

impl Slab {
    /// Returns whether an entry that was just used will probably stay for the next few seconds.
    /// `is_filling` means that the entry is new, so more inserts are likely to follow.
    pub(in super::super) fn is_stable(&self, is_filling: bool) -> bool {
        let s = self.state.lock();
        let has_space = !is_filling || s.resident + STABLE_FREE_BYTES <= self.resident_limit(&s);
        has_space && self.clock.now_ms() >= s.evicted_ms + PRESSURE_MS
    }

    /// Returns the part of the quota that entries in limbo may use. It shrinks with the quota.
    pub(super) fn reserve(&self) -> u64 {
        self.reserve_max.min(self.quota.load(Relaxed) / RESERVE_SHARE)
    }

    /// Returns the space available to entries in the table, after subtracting the reserve and the
    /// metadata.
    pub(super) fn resident_limit(&self, s: &SlabTable) -> u64 {
        s.limit.saturating_sub(self.reserve() + self.overhead_bytes(s.free.charged(None) + INDEX_SLACK_SLOTS))
    }

    pub(in super::super) fn space(&self) -> Space {
        let s = self.state.lock();
        let total_bytes = self.resident_limit(&s);
        Space { total_bytes, free_bytes: total_bytes.saturating_sub(s.resident) }
    }

    /// Changes the quota, in bytes, and immediately evicts any excess. An entry stays for now if it
    /// is pinned, or if a reader still holds it and the reserve has no room for it.
    pub(in super::super) fn resize(&self, quota: u64) {
        let mut out = Vec::new();
        let mut guard = self.state.lock();
        let s = &mut *guard;
        self.quota.store(quota, Relaxed);
        s.limit = quota;
        s.policy.resize(quota.saturating_sub(self.reserve()));
        let limit = self.resident_limit(s);
        // The policy expects to be told which entry needs the space, so pass a placeholder.
        let anybody = Candidate { hash: 0, cost: 0, full: true, trial: false };
        while s.resident > limit && self.evict_one(s, anybody, &|_| true, &mut out) {}
        drop(guard);
        self.counters.removed(self.shared.tier, Removal::Capacity, out.len() as u64);
        drop(out);
        self.reclaim_all();
    }

    /// Frees space for `c` by evicting one entry that `can_evict` accepts. Appends that entry to
    /// `out`, or returns `false` if no entry qualifies.
    fn evict_one(
        &self,
        s: &mut SlabTable,
        c: Candidate,
        can_evict: &dyn Fn(&SlabEntry) -> bool,
        out: &mut Vec<Arc<SlabEntry>>,
    ) -> bool {
        let (slots, limbo) = (&s.slots, s.limbo);
        let mut usable = |id: u32| {
            let Some(e) = &slots[id as usize] else { return false };
            can_evict(e) && (Arc::strong_count(e) == 1 || limbo + cost(e.len) <= self.reserve())
        };
        let Some(id) = s.policy.victim(c, &mut usable) else { return false };
        if let Some(entry) = s.slots[id as usize].take() {
            s.map.remove(&entry.key);
            s.forget(&entry);
            s.evicted_ms = self.clock.now_ms();
            out.push(entry);
        }
        true
    }

    /// Evicts entries into `out` until `r` fits, and claims the space for it. Returns
    /// `Ok(Some(entry))` instead if the key is already stored.
    pub(super) fn claim(
        &self,
        r: &PutRequest<'_>,
        can_evict: &dyn Fn(&SlabEntry) -> bool,
        out: &mut Vec<Arc<SlabEntry>>,
    ) -> Result<Option<Arc<SlabEntry>>, BypassReason> {
        let bytes = cost(r.len);
        let mut guard = self.state.lock();
        let s = &mut *guard;
        if let Some(entry) = s.find(&r.key) {
            if self.is_readable(entry) {
                return Ok(Some(entry.clone()));
            }
            out.extend(s.unlink(&r.key));
        }
        let limit = self.resident_limit(s);
        let full = s.resident + bytes > limit || s.map.len() >= SLOTS_MAX as usize;
        if s.pinned + bytes > limit {
            return Err(BypassReason::Busy);
        }
        let c = Candidate { full, ..candidate(&r.key, r.len, r.trial) };
        if !r.admitted {
            s.policy.seen(c.hash);
            if !s.policy.admit(c) && !r.pinned {
                return Err(BypassReason::NotAdmitted);
            }
        }
        while s.resident + bytes > limit || s.map.len() >= SLOTS_MAX as usize {
            if !self.evict_one(s, c, can_evict, out) {
                return Err(BypassReason::Busy);
            }
        }
        s.resident += bytes;
        Ok(None)
    }
}
