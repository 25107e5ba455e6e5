//! The operations of a [`Store`] that an administrator's commands cause.

use super::counters::Removal;
use super::{InsertOptions, Inserted, Segment, SegmentInfo, ShareTerms, Store};
use efc_common::block::segments;
use efc_common::id::{ContentId, SegmentKey};
use efc_common::policy::PinMark;
use std::collections::HashSet;
use std::sync::atomic::Ordering::Relaxed;

impl Store {
    /// Treats a cached segment as if a warm-up had just stored it in the slowest tier. Returns
    /// `false` if it is not cached. May block on a disk write.
    pub fn rewarm(&self, key: &SegmentKey, options: InsertOptions) -> bool {
        let t = &*self.tiers;
        if t.disks.iter().any(|disk| disk.rewarm(key)) {
            return true;
        }
        let Some(memory) = &t.memory else { return false };
        let Some(entry) = memory.peek(key).filter(|_| t.disk_for(key).is_some()) else { return memory.rewarm(key) };
        let options = InsertOptions { label: entry.label, ..options };
        if entry.copy().is_some() {
            memory.get(key, true);
        }
        let segment = Segment { entry };
        let copy = |bytes| matches!(self.insert_disk(*key, &[bytes], segment.sums(), options), Inserted::Stored(_));
        segment.read(0..segment.len()).is_ok_and(copy)
    }

    /// Replaces the shares. Blocks while it evicts what exceeds their limits.
    pub fn set_shares(&self, shares: &[ShareTerms]) {
        for tier in self.tiers.all() {
            tier.set_shares(shares);
        }
    }

    /// Leaves `bytes` of the first disk's quota to other files, instead of what it has left before.
    /// Returns `false` if the disk has failed, or needs the space for pinned data. May block.
    pub fn set_aside(&self, bytes: u64) -> bool {
        let Some((disk, quota)) = self.tiers.disks.first().zip(self.tiers.weights.first()) else { return false };
        let left = quota.saturating_sub(bytes);
        let stats = disk.stats();
        let fits = !stats.ejected && (left >= stats.capacity_bytes || left >= stats.pinned_bytes);
        if fits && left != stats.capacity_bytes {
            disk.resize(left);
        }
        fits
    }

    /// Returns the secret for data outside any dataset, if the store encrypts and has received it.
    pub fn common_secret(&self) -> Option<efc_trust::at_rest::Secret> {
        self.tiers.secrets.as_ref().and_then(|secrets| secrets.get(secrets.id_for(0)))
    }

    /// Removes all segments with one of these labels, including pinned ones, and returns the number
    /// of copies removed. Blocks while it punches a hole for each copy.
    pub fn remove_labelled(&self, labels: &HashSet<u64>) -> u64 {
        let evict = |slab: &std::sync::Arc<super::Slab>| {
            let removed = slab.evict(|e| labels.contains(&e.label));
            self.writer.cancel_labelled(labels);
            removed
        };
        // Memory comes first and last, because the writer copies in both directions.
        self.tiers.all().chain(&self.tiers.memory).map(evict).sum()
    }

    /// Removes a segment from every tier and returns whether it was present. Blocks while it frees
    /// the space by punching a hole in the tier's file.
    pub fn remove(&self, key: &SegmentKey) -> bool {
        self.writer.cancel(key);
        let mut found = false;
        for slab in self.tiers.all() {
            found |= slab.remove(key, Removal::Requested);
        }
        found
    }

    /// Pins a segment without moving it, or unpins it for `None`. Returns `false` if it is not
    /// cached. Blocks on a small disk write.
    pub fn pin(&self, key: &SegmentKey, pin: Option<PinMark>) -> bool {
        if pin.is_none() {
            // Use `count` rather than `any`, so that every copy is unpinned.
            return self.tiers.all().filter(|s| s.pin(key, None)).count() > 0;
        }
        let t = &*self.tiers;
        t.disks.iter().chain(&t.memory).any(|tier| tier.pin(key, pin))
    }

    /// Unpins the segments whose marks are `released`, and returns their number. They stay cached.
    /// Blocks on a small disk write for each.
    pub fn release_pins(&self, released: impl Fn(PinMark) -> bool) -> u64 {
        self.tiers.all().map(|tier| tier.release(&released)).sum()
    }

    /// Returns the tags of the pins that hold any segment.
    pub fn pin_tags(&self) -> HashSet<u16> {
        self.tiers.all().flat_map(|tier| tier.pin_tags()).collect()
    }

    /// Returns whether a tier could pin `bytes` more, beginning at `key`.
    pub fn has_room_to_pin(&self, key: &SegmentKey, bytes: u64) -> bool {
        self.tiers.memory.iter().chain(self.tiers.disk_for(key)).any(|tier| tier.has_room_to_pin(bytes))
    }

    /// Removes what a drained worker no longer needs: the segments that others have `taken`, and
    /// all copies. Blocks while it punches a hole for each.
    pub fn remove_handed_over(&self, taken: &HashSet<SegmentKey>) {
        // Memory comes first and last, because the writer copies in both directions.
        for tier in self.tiers.all().chain(&self.tiers.memory) {
            tier.evict(|entry| entry.copy().is_some() || taken.contains(&entry.key));
        }
    }

    /// Removes all unpinned segments and returns the number of copies removed. Blocks while it
    /// punches a hole for each copy, which takes seconds for millions of them.
    pub fn evict_all(&self) -> u64 {
        self.writer.cancel_all();
        self.tiers.all().map(|s| s.evict(|e| !e.pinned.load(Relaxed))).sum()
    }

    /// Returns the cached segments of a file version of `size` bytes, sorted by index and without
    /// duplicates. Does not count hits or misses.
    pub fn content_segments(&self, content: ContentId, size: u64) -> Vec<SegmentInfo> {
        let mut out: std::collections::BTreeMap<u32, SegmentInfo> = Default::default();
        for slab in self.tiers.all() {
            slab.of_content(content, segments(0..size).end, &mut |e| {
                let pinned = e.pinned.load(Relaxed);
                let info = SegmentInfo {
                    index: e.key.index,
                    len: e.len,
                    tier: slab.tier(),
                    pinned,
                    is_managed: e.pin().is_some_and(|mark| mark.tag != 0),
                    is_copy: e.copy().is_some(),
                };
                out.entry(info.index).or_insert(info).pinned |= pinned;
            });
        }
        out.into_values().collect()
    }
}
