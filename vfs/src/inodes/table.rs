//! A paged array that stores one shard of the namespace's inodes.
//!
//! Node ids are assigned sequentially, so pages of slots are densely filled. They need half the
//! memory of a hash table, and growing never moves an entry.

use super::Inode;
use foldhash::fast::FixedState;
use std::collections::HashMap;
use std::sync::Arc;

/// The number of slots in a page.
pub(super) const PAGE_SLOTS: u64 = 64;

#[derive(Debug)]
struct InodePage {
    used: u32,
    slots: [Option<Arc<Inode>>; PAGE_SLOTS as usize],
    /// What each inode has added to the namespace's memory. An inode has no room for this.
    bytes: [u16; PAGE_SLOTS as usize],
}

/// Maps an index within a shard to its inode. Empty pages are freed.
#[derive(Debug, Default)]
pub(super) struct InodeTable(HashMap<u64, Box<InodePage>, FixedState>);

impl InodeTable {
    pub(super) fn get(&self, number: u64) -> Option<&Arc<Inode>> {
        self.0.get(&(number / PAGE_SLOTS))?.slots[(number % PAGE_SLOTS) as usize].as_ref()
    }

    pub(super) fn insert(&mut self, number: u64, inode: Arc<Inode>, bytes: u16) {
        let new = || Box::new(InodePage { used: 0, slots: [const { None }; _], bytes: [0; _] });
        let page = self.0.entry(number / PAGE_SLOTS).or_insert_with(new);
        page.used += u32::from(page.slots[(number % PAGE_SLOTS) as usize].replace(inode).is_none());
        page.bytes[(number % PAGE_SLOTS) as usize] = bytes;
    }

    /// Removes an inode. If it was present, returns the `bytes` with which it was inserted.
    pub(super) fn remove(&mut self, number: u64) -> Option<u16> {
        let page = self.0.get_mut(&(number / PAGE_SLOTS))?;
        let slot = (number % PAGE_SLOTS) as usize;
        let bytes = page.slots[slot].take().map(|_| page.bytes[slot])?;
        page.used -= 1;
        if page.used == 0 {
            self.0.remove(&(number / PAGE_SLOTS));
        }
        Some(bytes)
    }

    /// Returns the numbers of the pages that have inodes.
    pub(super) fn pages(&self) -> impl Iterator<Item = u64> {
        self.0.keys().copied()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Inode>> {
        self.0.values().flat_map(|page| page.slots.iter().flatten())
    }
}
