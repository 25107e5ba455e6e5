//! Evicts entries from a slab (one cache tier) when a new segment needs space or the tier shrinks.
//!
//! Eviction skips the entries that readers hold, because their slots could not be reclaimed yet.

use super::super::BypassReason;
use super::super::counters::Removal;
use super::super::policy::{Candidate, CopyTerms, ShareTerms};
use super::super::segment::SlabEntry;
use super::super::table::{SlabTable, candidate, cost};
use super::{INDEX_SLACK_SLOTS, PutRequest, SLOTS_MAX, Slab};
use efc_common::block::SEGMENT_BYTES;
use efc_common::id::SegmentKey;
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
    /// How much the tier can store before it has to evict more than copies.
    pub(in super::super) free_bytes: u64,
}

impl Slab {
    /// Returns whether an entry that was just used will probably stay for the next few seconds.
    /// `is_filling` means that the entry is new, so more inserts are likely to follow.
    pub(in super::super) fn is_stable(&self, is_filling: bool) -> bool {
        let s = self.state.lock();
        let has_space = !is_filling || self.space_of(&s).free_bytes >= STABLE_FREE_BYTES;
        has_space && self.clock.now_ms() >= s.evicted_ms + PRESSURE_MS
    }

    /// Returns the space available to entries in the table, after subtracting the metadata.
    pub(super) fn resident_limit(&self, s: &SlabTable) -> u64 {
        s.limit.saturating_sub(self.overhead_bytes(s.free.charged(None) + INDEX_SLACK_SLOTS))
    }

    /// Returns the space that the tier has for entries, and how much of it is free.
    pub(in super::super) fn space(&self) -> Space {
        self.space_of(&self.state.lock())
    }

    fn space_of(&self, s: &SlabTable) -> Space {
        let total_bytes = self.resident_limit(s);
        Space { total_bytes, free_bytes: total_bytes.saturating_sub(s.resident - s.policy.copy_bytes()) }
    }

    /// Like [`Slab::space`], within the limit of the share that has `label`.
    pub(in super::super) fn space_for(&self, label: u64) -> Space {
        let s = self.state.lock();
        let all = self.space_of(&s);
        let (limit, used) = s.policy.limit_of(label).unwrap_or((u64::MAX, 0));
        Space { total_bytes: all.total_bytes.min(limit), free_bytes: all.free_bytes.min(limit.saturating_sub(used)) }
    }

    /// See [`super::super::Store::has_abandoned`].
    pub(in super::super) fn has_abandoned(
        &self,
        key: &SegmentKey,
        label: u64,
        awaited: impl Fn(&SegmentKey) -> bool,
    ) -> bool {
        let s = self.state.lock();
        let awaited = |slot: u32| s.slots[slot as usize].as_ref().is_some_and(|entry| awaited(&entry.key));
        !self.ejected() && s.policy.has_abandoned(candidate(key, SEGMENT_BYTES, label, None), awaited)
    }

    /// Returns whether the tier would store a copy of `bytes`.
    pub(in super::super) fn takes_copy(&self, terms: CopyTerms, bytes: u64) -> bool {
        let mut s = self.state.lock();
        let full = s.resident + bytes > self.resident_limit(&s);
        !self.ejected() && s.policy.admit(Candidate { full, copy: Some(terms), ..Candidate::default() })
    }

    /// Removes the copies of hot blocks that nobody reads any more.
    pub(in super::super) fn drop_cooled(&self) {
        let cooled = |s: &SlabTable| Some(s.slots[s.policy.cooled()? as usize].as_ref()?.key);
        while let Some(key) = { cooled(&self.state.lock()) } {
            self.remove(&key, Removal::Ttl);
        }
    }

    /// Removes the entries whose TTL has ended. It looks at the entries only if one of them is due.
    pub(in super::super) fn drop_expired(&self) {
        let now = self.clock.now_ms();
        {
            let mut s = self.state.lock();
            if s.first_expiry_ms > now {
                return;
            }
            s.first_expiry_ms = u64::MAX;
        }
        let mut next = u64::MAX;
        self.remove_all(Removal::Ttl, |entry| {
            let expiry = entry.expiry_ms();
            if expiry > now {
                next = next.min(expiry);
            }
            expiry <= now
        });
        self.state.lock().expect_expiry(next);
    }

    /// Replaces the shares, and evicts what exceeds their limits.
    pub(in super::super) fn set_shares(&self, shares: &[ShareTerms]) {
        let mut guard = self.state.lock();
        let mut evicted = 0;
        let s = &mut *guard;
        s.policy.set_shares(shares);
        for slot in 0..s.slots.len() {
            let is_misplaced = |e: &&Arc<SlabEntry>| !e.pinned.load(Relaxed) && s.policy.is_misplaced(e.slot, e.label);
            s.slots[slot].as_ref().filter(is_misplaced).cloned().inspect(|entry| s.own(entry, false));
        }
        for &label in shares.iter().flat_map(|share| &share.labels) {
            let c = Candidate { label, ..Candidate::default() };
            while s.policy.exceeds_limit(c) && self.evict_one(s, c, &|_| true, &mut evicted) {}
        }
        drop(guard);
        self.free_evicted(evicted);
    }

    fn free_evicted(&self, evicted: u64) {
        self.counters.removed(self.shared.tier, Removal::Capacity, evicted);
        self.reclaim_all();
    }

    /// Returns each key with its policy's heat, or with `None` if it is pinned. Leaves out copies.
    pub(in super::super) fn heats(&self) -> Vec<(SegmentKey, Option<u64>)> {
        let s = self.state.lock();
        let owned = s.slots.iter().flatten().filter(|e| e.copy().is_none());
        owned.map(|e| (e.key, (!e.pinned.load(Relaxed)).then(|| s.policy.heat(e.slot)))).collect()
    }

    /// Changes the quota, in bytes, and immediately evicts any excess. An entry stays for now if it
    /// is pinned or a reader holds it.
    pub(in super::super) fn resize(&self, quota: u64) {
        let mut evicted = 0;
        let mut guard = self.state.lock();
        let s = &mut *guard;
        self.quota.store(quota, Relaxed);
        s.limit = quota;
        s.policy.resize(quota);
        let limit = self.resident_limit(s);
        // The policy expects to be told which entry needs the space, so pass a placeholder.
        let anybody = Candidate { full: true, ..Candidate::default() };
        while s.resident > limit && self.evict_one(s, anybody, &|_| true, &mut evicted) {}
        drop(guard);
        self.free_evicted(evicted);
    }

    /// Frees space for `c` by evicting one entry that `can_evict` accepts. Returns `false` if no
    /// entry qualifies. It may instead find that a backing file is in use, and frees nothing then.
    ///
    /// The entry is dropped under the lock. Otherwise, another insert could claim some of its space
    /// before that can be reclaimed, and would be refused.
    fn evict_one(
        &self,
        s: &mut SlabTable,
        c: Candidate,
        can_evict: &dyn Fn(&SlabEntry) -> bool,
        evicted: &mut u64,
    ) -> bool {
        // The table holds one reference, and any other belongs to a reader. New readers need the
        // state lock to find the entry, so a count of one cannot rise after this check.
        let mut usable =
            |id: u32| s.slots[id as usize].as_ref().is_some_and(|e| can_evict(e) && Arc::strong_count(e) == 1);
        let Some(id) = s.policy.victim(c, &mut usable) else { return false };
        if s.park_if_needed(id) {
            return true;
        }
        if let Some(entry) = s.slots[id as usize].take() {
            s.map.remove(&entry.key);
            s.policy.evicted(id, cost(entry.len));
            s.forget(&entry);
            s.evicted_ms = self.clock.now_ms();
            *evicted += 1;
        }
        true
    }

    /// Evicts and counts entries until `r` fits, and claims the space for it. Returns
    /// `Ok(Some(entry))` instead if the key is already stored.
    pub(super) fn claim(
        &self,
        r: &PutRequest<'_>,
        can_evict: &dyn Fn(&SlabEntry) -> bool,
        evicted: &mut u64,
    ) -> Result<Option<Arc<SlabEntry>>, BypassReason> {
        let mut guard = self.state.lock();
        let s = &mut *guard;
        if let Some(entry) = s.find(&r.key).cloned() {
            if self.is_readable(&entry) {
                if r.copy.is_none() && entry.copy().is_some() {
                    s.own(&entry, r.warmed);
                }
                return Ok(Some(entry));
            }
            *evicted += u64::from(s.unlink(&r.key).is_some());
        }
        self.make_room(s, r, can_evict, evicted).map(|()| None)
    }

    /// Evicts and counts entries until `r` fits, and claims the space for it.
    pub(super) fn make_room(
        &self,
        s: &mut SlabTable,
        r: &PutRequest<'_>,
        can_evict: &dyn Fn(&SlabEntry) -> bool,
        evicted: &mut u64,
    ) -> Result<(), BypassReason> {
        let bytes = cost(r.len);
        let limit = self.resident_limit(s);
        let full = s.resident + bytes > limit || s.map.len() >= SLOTS_MAX as usize;
        if s.pinned + bytes > limit {
            return Err(BypassReason::Busy);
        }
        let c = Candidate { full, ..r.candidate() };
        if !r.admitted {
            s.policy.seen(c);
            if !s.policy.admit(c) && r.pin.is_none() {
                return Err(BypassReason::NotAdmitted);
            }
        }
        while s.resident + bytes > limit
            || s.map.len() >= SLOTS_MAX as usize
            || r.pin.is_none() && s.policy.exceeds_limit(c)
        {
            if !self.evict_one(s, c, can_evict, evicted) {
                return Err(BypassReason::Busy);
            }
        }
        s.resident += bytes;
        Ok(())
    }
}
