//! A slab, which implements one cache tier.
//!
//! A slab consists of a sparse file divided into 256 KiB slots, a table of the segments in those
//! slots, and a hard quota. The unused part of a slot is a hole, so a segment only takes its length
//! rounded up to 4 KiB. A slot is freed by punching a hole over it.
//!
//! Memory and disk tiers share this code. A memory tier may keep a slot's data at another offset
//! ([`super::append`]). A tier with a directory also keeps an index ([`super::index`]), from which
//! it recovers after a restart ([`super::recover`]).
//!
//! Invariants:
//! - Pages are never overwritten in place, because a socket may still refer to them after
//!   `sendfile`. A slot is punched before it is rewritten, and the socket keeps the old pages.
//! - No folio (a group of pages in the page cache) spans more than one slot. Otherwise, a punch
//!   would zero part of a folio in place. Disabled read-ahead and `huge=never` on tmpfs keep folios
//!   small. [`super::whole`] and [`super::append`] allow large folios that stay within a slot.
//! - The space used by the files, including the index, never grows beyond the quota. Space is
//!   reused only after it has been punched.
//! - The state lock is never held during I/O.
//! - A slot is not punched while a reader holds a guard on its entry. Eviction skips such an entry.
//!   If it is removed for another reason, it counts against the quota until its last guard is gone.
//! - In a shared tier, each slot has a counter called a seal. The seal is incremented
//!   ("broken") before the slot is punched, which tells local clients that the data is no longer
//!   valid ([`efc_proto::shared`]).

use std::collections::HashMap;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};

use efc_common::block::SEGMENT_BYTES;
use efc_common::id::{ContentId, SegmentKey};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::backing::BackingFile;
use super::counters::{Counters, Removal};
use super::encryption::{Encryption, tags_bytes};
use super::index::{Index, IndexRecord, index_bytes};
use super::mapping::Mapping;
use super::policy::{CopyTerms, Partitions, Policy};
use super::segment::{LargeFolios, SlabEntry, SlabStorage, Tier};
use super::sharing::TierShare;
use super::table::{SlabTable, SlotAllocator, cost};
use super::whole::MARKER_BYTES;
use super::{Clock, TierStats};

mod backed;
mod eviction;
mod failure;
mod insertion;
mod pins;

pub(super) use insertion::{Fetched, PutRequest, well_formed};

/// The maximum number of slots in a data file. ext4 limits a file to 16 TiB.
pub(super) const SLOTS_MAX: u32 = (1 << 26) - 1;
/// The maximum number of slots reclaimed in one batch.
const RECLAIM_MAX: usize = 1024;
/// The number of extra slots for which index (or marker) space is set aside, so that an insert does
/// not have to account for its own record.
pub(super) const INDEX_SLACK_SLOTS: u64 = 64;

/// The parameters for creating a [`Slab`].
pub(super) struct SlabSpec {
    pub(super) tier: Tier,
    pub(super) name: String,
    pub(super) quota: u64,
    pub(super) policy: Policy,
    pub(super) data: File,
    pub(super) folios: Option<LargeFolios>,
    pub(super) index: Option<Index>,
    /// Set if the tier encrypts its data.
    pub(super) encryption: Option<Encryption>,
    /// Set if local clients can read the tier directly.
    pub(super) share: Option<TierShare>,
    /// Where the tier keeps its backing files. Without a directory, they have no names.
    pub(super) backing_dir: Option<PathBuf>,
    pub(super) clock: Arc<Clock>,
    pub(super) counters: Arc<Counters>,
}

/// One memory or disk tier.
pub(super) struct Slab {
    shared: Arc<SlabStorage>,
    name: String,
    /// Only modified while `state` is locked.
    quota: AtomicU64,
    index: Option<Index>,
    backing_dir: Option<PathBuf>,
    clock: Arc<Clock>,
    counters: Arc<Counters>,
    ejected: AtomicBool,
    state: Mutex<SlabTable>,
    /// Held while slots are punched. An insert that needs their space then waits a few microseconds
    /// instead of bypassing the cache.
    reclaim: Mutex<()>,
    /// Stays the last field, because fields drop in order and `index` must be unlocked by then.
    pub(super) alive: watch::Sender<()>,
}

impl Slab {
    /// Creates an empty slab. Use [`Slab::adopt`] to add recovered entries.
    pub(super) fn new(spec: SlabSpec) -> Arc<Self> {
        let free = SlotAllocator::new(spec.folios.is_some());
        let policy = Partitions::new(spec.policy, spec.quota, spec.clock.clone());
        Arc::new_cyclic(|weak| Slab {
            shared: Arc::new(SlabStorage {
                tier: spec.tier,
                mapping: spec.index.is_none().then(Mapping::default),
                is_stacked: rustix::fs::fstatfs(&spec.data).is_ok_and(|fs| fs.f_type == libc::OVERLAYFS_SUPER_MAGIC),
                data: spec.data,
                folios: spec.folios,
                share: spec.share,
                encryption: spec.encryption,
                freed: Mutex::new(Vec::new()),
                errors: AtomicU32::new(0),
                slab: weak.clone(),
            }),
            name: spec.name,
            quota: AtomicU64::new(spec.quota),
            index: spec.index,
            backing_dir: spec.backing_dir,
            clock: spec.clock,
            counters: spec.counters,
            ejected: AtomicBool::new(false),
            state: Mutex::new(SlabTable::new(policy, spec.quota, free)),
            reclaim: Mutex::new(()),
            alive: watch::Sender::new(()),
        })
    }

    /// Adds the entries recovered at startup, which must be sorted oldest first. The files have
    /// `slots` slots, and all slots not in `found` must be holes. `backings` has the file of each
    /// record that names one.
    pub(super) fn adopt(
        &self,
        found: &[(u32, IndexRecord)],
        slots: u32,
        backings: HashMap<ContentId, Arc<BackingFile>>,
    ) {
        let mut s = self.state.lock();
        s.slots.resize(slots as usize, None);
        for (slot, r) in found {
            let copy = (r.is_copy && !r.pinned).then(|| CopyTerms::repeated(0));
            s.used += cost(r.len);
            s.resident += cost(r.len);
            s.generation = s.generation.max(r.generation);
            let backing = if r.is_backed { backings.get(&r.key.content).cloned() } else { None };
            let entry = Arc::new(SlabEntry::new(&self.shared, *slot, backing, r, copy, false));
            s.link(entry.clone(), entry.candidate());
        }
        // Reverse the list, so that low slots are reused first and the files stay short.
        let free = (0..slots).rev().filter(|i| s.slots[*i as usize].is_none()).collect();
        s.free.adopt(slots, free);
    }

    /// Looks up an entry and reports the hit to the eviction policy. An expired entry is removed
    /// and treated as a miss.
    ///
    /// The returned flag is true if the policy counted a new access, rather than a continuation of
    /// the previous one. A lookup `as_owner` makes a copy an ordinary entry, because it may be the
    /// last one.
    pub(super) fn get(&self, key: &SegmentKey, as_owner: bool) -> Option<(Arc<SlabEntry>, bool)> {
        let mut s = self.state.lock();
        let entry = s.find(key).filter(|e| self.is_readable(e))?.clone();
        if !entry.pinned.load(Relaxed) {
            if entry.expiry_ms() <= self.clock.now_ms() {
                drop(entry);
                let gone = s.unlink(key);
                drop(s);
                self.counters.removed(self.shared.tier, Removal::Ttl, gone.is_some() as u64);
                return None;
            }
            if as_owner && entry.copy().is_some() {
                s.own(&entry, false);
                return Some((entry, true));
            }
            return Some((entry.clone(), s.hit(&entry)));
        }
        Some((entry, false))
    }

    /// Returns `false` if the entry is encrypted with an unknown secret. Either its dataset was
    /// deleted, or the masters have not sent the secrets yet.
    fn is_readable(&self, entry: &SlabEntry) -> bool {
        self.shared.encryption.as_ref().is_none_or(|e| e.secrets.has(entry.secret))
    }

    /// Finds an entry without counting a hit.
    pub(super) fn peek(&self, key: &SegmentKey) -> Option<Arc<SlabEntry>> {
        self.state.lock().find(key).filter(|e| self.is_readable(e)).cloned()
    }

    /// Reports a client's shared-memory read to the eviction policy, if the slot still holds the
    /// same segment. Returns the segment's key if the policy counted a new access.
    pub(super) fn touch(&self, at: u64, seal: u64) -> Option<SegmentKey> {
        let share = self.shared.share.as_ref()?;
        let slot = at / SEGMENT_BYTES as u64;
        let mut guard = self.state.lock();
        let s = &mut *guard;
        // A slot is reused only after its entry has left the table and its seal has been broken.
        // The lock keeps entries in the table, so a matching seal identifies the segment.
        let entry = s.slots.get(slot as usize)?.clone()?;
        let is_tracked = share.seals.get(slot) == Some(seal) && !entry.pinned.load(Relaxed);
        (is_tracked && s.hit(&entry)).then_some(entry.key)
    }

    /// Returns the copies that have been read since the last call.
    pub(super) fn take_copy_hits(&self) -> impl Iterator<Item = SegmentKey> {
        std::mem::take(&mut self.state.lock().copy_hits).into_iter()
    }

    /// Treats an entry as if a warm-up had just stored it. Returns whether it is present.
    pub(super) fn rewarm(&self, key: &SegmentKey) -> bool {
        let mut s = self.state.lock();
        let Some(entry) = s.find(key).filter(|e| self.is_readable(e)).cloned() else { return false };
        if !entry.pinned.load(Relaxed) {
            s.own(&entry, true);
        }
        true
    }

    /// Returns what local clients need to read the tier directly, if it can be shared.
    pub(super) fn share(&self) -> Option<&TierShare> {
        self.shared.share.as_ref()
    }

    pub(super) fn storage(&self) -> &SlabStorage {
        &self.shared
    }

    /// Informs the eviction policy that another tier served a request for `entry`.
    pub(super) fn seen(&self, entry: &SlabEntry) {
        self.state.lock().policy.seen(entry.candidate());
    }

    /// Reclaims all slots that are waiting to be punched.
    pub(super) fn reclaim_all(&self) {
        while !self.shared.freed.lock().is_empty() {
            self.reclaim();
        }
    }

    /// Reclaims one batch of freed slots, newest first, by clearing their records and punching
    /// them. The batch size is limited, so that an insert does not have to wait for a mass
    /// eviction.
    pub(super) fn reclaim(&self) {
        let _one_at_a_time = self.reclaim.lock();
        self.delete_retired();
        let freed = {
            let mut all = self.shared.freed.lock();
            let rest = all.len().saturating_sub(RECLAIM_MAX);
            all.split_off(rest)
        };
        if freed.is_empty() || self.ejected() {
            return;
        }
        let mut done = Vec::with_capacity(freed.len());
        for f in freed {
            if let Some(share) = &self.shared.share {
                share.seals.break_seal(f.slot as u64);
            }
            let cleared = self.index.as_ref().map_or(Ok(()), |i| i.clear(f.slot));
            let free = |()| {
                if f.len == 0 {
                    return Ok(());
                }
                let (file, at) = self.shared.place(f.slot);
                punch(file, at, 1)
            };
            match cleared.and_then(free) {
                Ok(()) => done.push(f),
                // The file system did not free the space, so it still counts as used.
                Err(e) => self.io_error(&e),
            }
        }
        let mut s = self.state.lock();
        for f in done {
            s.used -= cost(f.len);
            s.free.release(f.slot);
        }
    }

    /// Returns the space that `slots` slots need for index records, encryption tags or markers.
    fn overhead_bytes(&self, slots: u64) -> u64 {
        match (&self.index, &self.shared.folios) {
            (Some(_), _) if self.shared.encryption.is_some() => index_bytes(slots) + tags_bytes(slots),
            (Some(_), _) => index_bytes(slots),
            (None, Some(_)) => slots * MARKER_BYTES,
            (None, None) => 0,
        }
    }

    /// Removes an entry and returns whether it was present.
    pub(super) fn remove(&self, key: &SegmentKey, why: Removal) -> bool {
        let gone = self.state.lock().unlink(key);
        let found = gone.is_some();
        drop(gone);
        self.counters.removed(self.shared.tier, why, found as u64);
        self.reclaim();
        found
    }

    /// Removes all entries that match `should_evict` and returns their number. Releases the lock
    /// between batches, so that other operations can proceed.
    pub(super) fn evict(&self, should_evict: impl Fn(&SlabEntry) -> bool) -> u64 {
        self.remove_all(Removal::Requested, should_evict)
    }

    fn remove_all(&self, why: Removal, mut should_evict: impl FnMut(&SlabEntry) -> bool) -> u64 {
        let mut count = 0;
        let mut from = 0;
        loop {
            let mut s = self.state.lock();
            let end = s.slots.len().min(from + RECLAIM_MAX);
            let Some(some) = s.slots.get(from..end).filter(|some| !some.is_empty()) else { break };
            let keys: Vec<SegmentKey> = some.iter().flatten().filter(|e| should_evict(e)).map(|e| e.key).collect();
            let gone: Vec<_> = keys.iter().filter_map(|k| s.unlink(k)).collect();
            drop(s);
            count += gone.len() as u64;
            from = end;
            drop(gone);
            self.reclaim();
        }
        self.counters.removed(self.shared.tier, why, count);
        count
    }

    /// Returns the keys of all entries.
    pub(super) fn keys(&self) -> Vec<SegmentKey> {
        self.state.lock().slots.iter().flatten().map(|entry| entry.key).collect()
    }

    /// Calls `each` for every entry of `content`, whose segments are `0..segments`.
    pub(super) fn of_content(&self, content: ContentId, segments: u32, each: &mut dyn FnMut(&SlabEntry)) {
        let s = self.state.lock();
        if segments as usize > s.map.len() {
            for e in s.slots.iter().flatten().filter(|e| e.key.content == content) {
                each(e);
            }
        } else {
            for e in (0..segments).filter_map(|index| s.find(&SegmentKey { content, index })) {
                each(e);
            }
        }
    }

    /// Returns whether the tier has been disabled.
    pub(super) fn ejected(&self) -> bool {
        self.ejected.load(Relaxed)
    }

    pub(super) fn tier(&self) -> Tier {
        self.shared.tier
    }

    /// Estimates the memory used by the table, entries and policy, including allocator rounding.
    #[cfg(test)]
    pub(super) fn memory_bytes(&self) -> usize {
        let s = self.state.lock();
        s.memory_bytes()
    }

    pub(super) fn stats(&self) -> TierStats {
        self.reclaim();
        let s = self.state.lock();
        TierStats {
            tier: self.shared.tier,
            name: self.name.clone(),
            capacity_bytes: self.quota.load(Relaxed),
            lacking_bytes: self.quota.load(Relaxed).saturating_sub(s.limit),
            used_bytes: s.used + self.overhead_bytes(s.free.charged(None)),
            segments: s.map.len() as u64,
            pinned_bytes: s.pinned,
            copy_bytes: s.policy.copy_bytes(),
            share_bytes: s.policy.share_bytes().map(|(name, bytes)| (name.into(), bytes)).collect(),
            ejected: self.ejected(),
        }
    }
}

/// Frees the space of `slots` slots, starting at `offset`, by punching a hole in the file.
pub(super) fn punch(data: &File, offset: u64, slots: u32) -> std::io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};
    let bytes = slots as u64 * SEGMENT_BYTES as u64;
    fallocate(data, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes)?;
    Ok(())
}
