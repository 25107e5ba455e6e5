//! The operations of a [`Store`] that move segments to and from other workers.

use super::{CopyTerms, InsertOptions, Inserted, Segment, Store};
use efc_common::checksum;
use efc_common::id::SegmentKey;
use efc_common::{Error, Kind, Result};
use efc_proto::data::Put;
use std::cmp::Reverse;
use std::collections::HashSet;
use std::time::Duration;

impl Store {
    /// Looks up a segment without counting a hit or miss.
    pub fn peek(&self, key: &SegmentKey) -> Option<Segment> {
        let entry = self.tiers.all().find_map(|tier| tier.peek(key))?;
        (entry.expiry_ms() > self.tiers.clock.now_ms()).then_some(Segment { entry })
    }

    /// Returns the time on the store's clock, in Unix seconds.
    pub fn now_s(&self) -> u32 {
        self.tiers.clock.now_s()
    }

    /// Returns whether a tier has spare room for a copy of `bytes` that begins at `key`.
    pub fn takes_copy(&self, key: &SegmentKey, terms: CopyTerms, bytes: u64) -> bool {
        self.tiers.memory.iter().chain(self.tiers.disk_for(key)).any(|tier| tier.takes_copy(terms, bytes))
    }

    /// Returns the copies that have been read since the last call.
    pub fn take_copy_hits(&self) -> HashSet<SegmentKey> {
        self.tiers.all().flat_map(|tier| tier.take_copy_hits()).collect()
    }

    /// Tells the eviction policy that another worker's copy of `key` has been read.
    pub fn count_copy_hit(&self, key: &SegmentKey) {
        for tier in self.tiers.all() {
            drop(tier.get(key, true));
        }
    }

    /// Removes the copies of hot blocks that nobody reads any more. May block on a disk.
    pub fn drop_cooled(&self) {
        for tier in self.tiers.all() {
            tier.drop_cooled();
        }
    }

    /// Removes the segments whose TTL has ended. May block on a disk.
    pub fn drop_expired(&self) {
        for tier in self.tiers.all() {
            tier.drop_expired();
        }
    }

    /// Lets the tiers whose file systems were full use the room that they have now. May block on a
    /// disk.
    pub fn regrow(&self) {
        for tier in self.tiers.all() {
            tier.regrow();
        }
    }

    /// Returns each key that is no copy. Pinned ones come first, then those in memory, and within a
    /// tier those that its policy values most.
    pub fn hottest_first(&self) -> Vec<SegmentKey> {
        let mut all = Vec::new();
        for tier in self.tiers.all() {
            let is_memory = tier.tier() == super::Tier::Memory;
            all.extend(tier.heats().into_iter().map(|(key, heat)| (key, Reverse((heat.is_none(), is_memory, heat)))));
        }
        all.sort_unstable();
        all.dedup_by_key(|(key, _)| *key);
        all.sort_unstable_by_key(|(_, rank)| *rank);
        all.into_iter().map(|(key, _)| key).collect()
    }

    /// Returns about how much the segments of [`Store::hottest_first`] take. Memory mostly repeats
    /// what the disks have.
    pub fn owned_bytes(&self) -> u64 {
        let owned = |tier: &std::sync::Arc<super::Slab>| {
            let stats = tier.stats();
            if stats.segments == 0 { 0 } else { stats.used_bytes.saturating_sub(stats.copy_bytes) }
        };
        self.tiers.memory.iter().map(owned).sum::<u64>().max(self.tiers.disks.iter().map(owned).sum())
    }

    /// Reads a segment with all that another store needs to keep it on the same terms. Returns
    /// `None` if it cannot be read. May block on a disk.
    pub fn export(&self, segment: &Segment) -> Option<Put> {
        let t = &*self.tiers;
        let entry = &segment.entry;
        let left_ms = entry.expires_ms.saturating_sub(t.clock.now_ms()).max(1);
        let pin = t.all().find_map(|tier| tier.peek(&entry.key)?.pin());
        Some(Put {
            content: entry.key.content.0.to_vec().into(),
            index: entry.key.index,
            data: segment.read(0..segment.len()).ok()?,
            sums: segment.sums().to_vec(),
            pinned: pin.is_some(),
            pin: pin.map(Into::into),
            ttl_ms: if entry.expires_ms == 0 { 0 } else { left_ms },
            dataset: t.secrets.as_ref().and_then(|secrets| secrets.dataset_of(entry.secret)),
            label: entry.label,
            is_public: entry.is_public,
        })
    }

    /// Stores what [`Store::export`] has returned. May block on a disk.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if the data is damaged, and [`Kind::NoSpace`] if it is not stored.
    pub fn import(&self, key: SegmentKey, put: Put) -> Result<()> {
        checksum::verify(&put.data, &put.sums)?;
        // Under another secret, the data would outlive the deletion of its dataset.
        if self.encrypts() && put.dataset.is_none() {
            return Err(Error::new(Kind::NoSpace, "this worker encrypts, so it must know the segment's dataset"));
        }
        if !put.pinned && self.tiers.all().filter_map(|tier| tier.get(&key, true)).count() > 0 {
            return Ok(());
        }
        let ttl = (put.ttl_ms > 0).then(|| Duration::from_millis(put.ttl_ms));
        let dataset = put.dataset.unwrap_or(0);
        let Put { pinned, label, is_public, .. } = put;
        let mark = put.pin.unwrap_or_default().into();
        let options = InsertOptions { pinned, mark, ttl, dataset, label, is_public, ..Default::default() };
        match self.insert(key, &[put.data], &put.sums, options) {
            Inserted::Stored(_) => Ok(()),
            Inserted::Bypassed(why) => Err(Error::new(Kind::NoSpace, "not cached").with("reason", why.label())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{MemoryTier, StoreConfig};
    use bytes::Bytes;
    use efc_common::id::ContentId;

    #[test]
    fn segments_move_in_order_of_their_value_and_keep_their_terms() {
        let memory = Some(MemoryTier { quota_bytes: 8 << 20, path: None });
        let [from, to] = [(); 2].map(|()| Store::open(StoreConfig { memory: memory.clone(), ..Default::default() }));
        let from = from.expect("open");
        let to = to.expect("open");
        let key = |index| SegmentKey { content: ContentId::default(), index };
        let data = Bytes::from(vec![7; 200_000]);
        for index in 0..8 {
            let options = InsertOptions { pinned: index == 1, label: 9, ..Default::default() };
            from.insert(key(index), std::slice::from_ref(&data), &checksum::granule_sums(&data), options);
        }
        from.get(&key(3));
        assert_eq!(from.hottest_first()[..3], [1, 3, 7].map(key));

        let export = |index| from.export(&from.peek(&key(index)).expect("cached")).expect("read");
        let damaged = Put { data: vec![8; 200_000].into(), ..export(2) };
        assert!(to.import(key(2), damaged).is_err_and(|e| e.is(Kind::Corrupt)));
        [0, 1].into_iter().for_each(|index| to.import(key(index), export(index)).expect("import"));
        assert_eq!((to.evict_all(), to.hottest_first()), (1, vec![key(1)]));
        assert_eq!(to.remove_labelled(&[9].into()), 1);
    }
}
