//! The in-memory table of a slab (one cache tier). It maps keys to slots, accounts for space, and
//! keeps the eviction policy informed. The slab's state lock protects it, and it does no I/O.
//!
//! An entry is either in both `map` and `slots` or in neither. The policy tracks every such entry
//! unless it is pinned or parked (see [`super::backing`]).

use std::collections::HashMap;
use std::collections::HashSet;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, LazyLock};

use efc_common::id::{ContentId, SegmentKey};

use super::backing::Backed;
use super::policy::{Candidate, CopyTerms, Partitions};
use super::segment::SlabEntry;
use super::whole::WholeFiles;

/// The allocation unit of a tmpfs, which is at least that of a disk. Some arm64 kernels have pages
/// of 64 KiB, so that small files would otherwise take many times their quota.
// SAFETY: sysconf has no preconditions.
static PAGE_BYTES: LazyLock<u64> = LazyLock::new(|| unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.max(4096) as u64);

/// Returns the space that an entry of `len` bytes occupies.
pub(super) fn cost(len: u32) -> u64 {
    (len as u64).next_multiple_of(*PAGE_BYTES)
}

/// A cheap hasher. Keys already contain a hash, so folding their bytes is enough.
#[derive(Default)]
pub(super) struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn write(&mut self, bytes: &[u8]) {
        for c in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..c.len()].copy_from_slice(c);
            self.0 = (self.0.rotate_left(5) ^ u64::from_le_bytes(word)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }
    }

    fn finish(&self) -> u64 {
        self.0 ^ self.0 >> 32
    }
}

/// Returns the hash by which eviction policies identify a key.
pub(super) fn key_hash(key: &SegmentKey) -> u32 {
    use std::hash::Hash;
    let mut h = KeyHasher::default();
    key.hash(&mut h);
    (h.finish() >> 16) as u32
}

pub(super) type KeyMap = HashMap<SegmentKey, u32, BuildHasherDefault<KeyHasher>>;

/// Allocates slots (numbered regions of the data file), reusing punched ones before new ones. A
/// slot is *punched* once its space has been freed by punching a hole in the file.
///
/// If the tier has a separate file for full-size segments ([`super::whole`]), the allocator is
/// `split`. Full-size segments then get odd slots, and shorter ones get even slots.
pub(super) struct SlotAllocator {
    punched: [Vec<u32>; 2],
    /// The first slot of each kind that was never used.
    next: [u32; 2],
    split: bool,
}

impl SlotAllocator {
    /// Creates an allocator for an empty file.
    pub(super) fn new(split: bool) -> SlotAllocator {
        SlotAllocator { punched: Default::default(), next: [0, 1], split }
    }

    /// Restores the state for a recovered file with `slots` slots. `free` lists the unused ones,
    /// and its last element is allocated first.
    pub(super) fn adopt(&mut self, slots: u32, free: Vec<u32>) {
        debug_assert!(!self.split, "a recovered tier has only one data file");
        self.punched[0] = free;
        self.next[0] = slots;
    }

    fn kind(&self, whole: bool) -> usize {
        (self.split && whole) as usize
    }

    /// Allocates a slot. `whole` is true for a full-size segment.
    pub(super) fn take(&mut self, whole: bool) -> u32 {
        let kind = self.kind(whole);
        self.punched[kind].pop().unwrap_or_else(|| {
            let slot = self.next[kind];
            self.next[kind] += 1 + self.split as u32;
            slot
        })
    }

    /// Makes a punched slot available again.
    pub(super) fn release(&mut self, slot: u32) {
        self.punched[self.kind(WholeFiles::has(slot))].push(slot);
    }

    /// Returns the number of slots whose overhead counts against the quota. Normally, every slot
    /// ever used needs an index record. If the allocator is `split`, every odd slot ever used needs
    /// a marker (a padding page in [`super::whole`]) instead.
    ///
    /// If `taking` is `Some(whole)`, the count includes any new slot that [`SlotAllocator::take`]
    /// would add.
    pub(super) fn charged(&self, taking: Option<bool>) -> u64 {
        let used = if self.split { self.next[1] / 2 } else { self.next[0] };
        used as u64 + taking.is_some_and(|whole| self.punched[self.kind(whole)].is_empty()) as u64
    }

    #[cfg(test)]
    fn memory_bytes(&self) -> usize {
        self.punched.iter().map(|l| l.capacity() * size_of::<u32>()).sum()
    }
}

/// The entries and space accounting of one slab.
pub(super) struct SlabTable {
    pub(super) map: KeyMap,
    pub(super) slots: Vec<Option<Arc<SlabEntry>>>,
    pub(super) free: SlotAllocator,
    pub(super) policy: Partitions,
    /// The effective quota. It is lowered when the file system runs out of space.
    pub(super) limit: u64,
    /// An upper bound on the bytes that the data file occupies now. It includes writes in progress,
    /// and removed entries whose slots have not been punched yet.
    pub(super) used: u64,
    /// The size of the entries in the table, plus the space claimed by inserts in progress.
    pub(super) resident: u64,
    pub(super) pinned: u64,
    /// The number of entries that each pin holds.
    pub(super) pin_tags: HashMap<u16, u64>,
    pub(super) generation: u64,
    /// When an entry was last evicted to free space, on the store's clock.
    pub(super) evicted_ms: u64,
    /// No entry expires before this time.
    pub(super) first_expiry_ms: u64,
    /// The copies that have been read since their owners were last told.
    pub(super) copy_hits: HashSet<SegmentKey>,
    pub(super) backed: HashMap<ContentId, Backed>,
    /// The backing files whose entries are gone, but whose space is not free yet.
    pub(super) retired: Vec<Backed>,
}

/// The hits on copies that are kept for one report.
const COPY_HITS_MAX: usize = 8192;

/// Describes a key to the eviction policy.
pub(super) fn candidate(key: &SegmentKey, len: u32, label: u64, copy: Option<CopyTerms>) -> Candidate {
    Candidate { hash: key_hash(key), cost: cost(len) as u32, label, copy, ..Candidate::default() }
}

impl SlabEntry {
    pub(super) fn candidate(&self) -> Candidate {
        candidate(&self.key, self.len, self.label, self.copy())
    }

    /// Returns when the entry's TTL ends, on the store's clock. A pinned entry never expires.
    pub(super) fn expiry_ms(&self) -> u64 {
        if self.expires_ms == 0 || self.pinned.load(Relaxed) { u64::MAX } else { self.expires_ms }
    }
}

impl SlabTable {
    /// Creates an empty table with a limit of `limit` bytes.
    pub(super) fn new(policy: Partitions, limit: u64, free: SlotAllocator) -> Self {
        SlabTable {
            map: KeyMap::default(),
            slots: Vec::new(),
            free,
            policy,
            limit,
            used: 0,
            resident: 0,
            pinned: 0,
            pin_tags: HashMap::new(),
            generation: 0,
            evicted_ms: 0,
            first_expiry_ms: u64::MAX,
            copy_hits: HashSet::new(),
            backed: HashMap::new(),
            retired: Vec::new(),
        }
    }

    /// Counts a read of an entry, and returns whether the policy takes it for a new access.
    pub(super) fn hit(&mut self, entry: &SlabEntry) -> bool {
        if entry.copy().is_some() && self.copy_hits.len() < COPY_HITS_MAX {
            self.copy_hits.insert(entry.key);
        }
        self.policy.hit(entry.slot)
    }

    /// Removes an entry from the table and the policy.
    pub(super) fn unlink(&mut self, key: &SegmentKey) -> Option<Arc<SlabEntry>> {
        let slot = self.map.remove(key)?;
        let entry = self.slots[slot as usize].take()?;
        if !entry.pinned.load(Relaxed) {
            self.policy.remove(slot, cost(entry.len));
        }
        self.forget(&entry);
        Some(entry)
    }

    /// Tracks an unpinned entry anew, as one that this worker owns.
    pub(super) fn own(&mut self, entry: &SlabEntry, warmed: bool) {
        self.policy.remove(entry.slot, cost(entry.len));
        entry.copy.store(0, Relaxed);
        self.policy.insert(entry.slot, Candidate { warmed, ..entry.candidate() });
    }

    /// Updates the byte counts for an entry that was just removed from the table and the policy. If
    /// it was in a backing file, the rest of that file goes too.
    pub(super) fn forget(&mut self, entry: &SlabEntry) {
        self.resident -= cost(entry.len);
        self.count_pin(entry, false);
        if let Some(backing) = &entry.backing {
            self.retire(backing);
        }
    }

    /// Adds a pinned entry to the totals, or takes it out of them.
    pub(super) fn count_pin(&mut self, entry: &SlabEntry, is_added: bool) {
        let Some(mark) = entry.pin() else { return };
        let entries = self.pin_tags.entry(mark.tag).or_default();
        if is_added {
            self.pinned += cost(entry.len);
            *entries += 1;
        } else {
            self.pinned -= cost(entry.len);
            *entries -= 1;
        }
        if *entries == 0 {
            self.pin_tags.remove(&mark.tag);
        }
    }

    /// Puts an entry into the table, and into the policy unless it is pinned.
    pub(super) fn link(&mut self, entry: Arc<SlabEntry>, candidate: Candidate) {
        let at = entry.slot as usize;
        if at >= self.slots.len() {
            self.slots.resize(at + 1, None);
        }
        self.map.insert(entry.key, entry.slot);
        self.count_pin(&entry, true);
        self.expect_expiry(entry.expiry_ms());
        if !entry.pinned.load(Relaxed) {
            self.policy.insert(entry.slot, candidate);
        }
        if let Some(backing) = &entry.backing {
            self.backed_of(backing).add(entry.len);
        }
        self.slots[at] = Some(entry);
    }

    pub(super) fn expect_expiry(&mut self, at_ms: u64) {
        self.first_expiry_ms = self.first_expiry_ms.min(at_ms);
    }

    pub(super) fn find(&self, key: &SegmentKey) -> Option<&Arc<SlabEntry>> {
        self.slots[*self.map.get(key)? as usize].as_ref()
    }

    /// Estimates the memory used by the table, entries and policy, including allocator rounding.
    #[cfg(test)]
    pub(super) fn memory_bytes(&self) -> usize {
        // `HashMap` has 8/7 of its capacity in buckets, rounded up to a power of two. Each bucket
        // has one control byte.
        let buckets = (self.map.capacity() * 8 / 7).next_power_of_two();
        let map = buckets * (size_of::<(SegmentKey, u32)>() + 1);
        let entry = (size_of::<SlabEntry>() + 2 * size_of::<usize>() + size_of::<usize>()).next_multiple_of(16);
        let lists = self.slots.capacity() * size_of::<Option<Arc<SlabEntry>>>() + self.free.memory_bytes();
        map + self.map.len() * entry + lists + self.policy.memory_bytes()
    }
}
