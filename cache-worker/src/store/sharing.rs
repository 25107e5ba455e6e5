//! The operations of a [`Store`] that let local clients read its memory tier directly.
//!
//! Each slot of the tier has a counter called a seal. A location is valid as long as that counter
//! is unchanged. See [`efc_proto::shared`] for the protocol.

use super::{Segment, Store, Tier};
use efc_common::id::SegmentKey;
use efc_proto::data::Location;
use std::os::fd::{AsFd, BorrowedFd};

impl Store {
    /// Returns the descriptors that let local clients read the memory tier directly, or `None` if
    /// it cannot be shared.
    pub fn shared_files(&self) -> Option<Vec<BorrowedFd<'_>>> {
        let share = self.tiers.memory.as_ref()?.share()?;
        Some(share.files.iter().map(|f| f.as_fd()).collect())
    }

    /// Returns the location of a segment in shared memory, without counting a hit or miss.
    pub fn location(&self, key: &SegmentKey) -> Option<Location> {
        Segment { entry: self.tiers.memory.as_ref()?.peek(key)? }.location()
    }

    /// Returns whether a segment that was just served from memory will probably stay there for the
    /// next few seconds. Set `is_new` if the segment was fetched rather than found.
    pub fn is_stable(&self, segment: &Segment, is_new: bool) -> bool {
        self.has_stable_memory(is_new) || (is_new && self.writer.keeps(&segment.entry))
    }

    /// Returns whether a new segment may soon be lost, because the memory tier is evicting and no
    /// disk keeps a copy.
    pub fn may_lose(&self, key: &SegmentKey) -> bool {
        self.tiers.disk_for(key).is_none() && !self.has_stable_memory(false)
    }

    fn has_stable_memory(&self, is_filling: bool) -> bool {
        self.tiers.memory.as_ref().is_some_and(|memory| memory.is_stable(is_filling))
    }

    /// Invalidates the locations that clients have for a segment. The segment stays cached.
    pub fn revoke_location(&self, key: &SegmentKey) {
        let Some(memory) = &self.tiers.memory else { return };
        if let Some((share, entry)) = memory.share().zip(memory.peek(key)) {
            share.seals.break_seal(entry.slot.into());
        }
    }

    /// Counts a client's direct read at offset `at` as a hit. The eviction policy ignores the hit
    /// if the slot's seal is no longer `seal`.
    pub fn touch(&self, at: u64, seal: u64) {
        if let Some(memory) = &self.tiers.memory {
            memory.touch(at, seal).inspect(|key| self.tiers.hit_on_disks(key, false));
            self.tiers.counters.looked_up(Tier::Memory, true);
        }
    }
}
