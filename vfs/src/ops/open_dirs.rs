//! Keeps the listings of the open directory handles.
//!
//! On a read-write mount, a position means the same in every listing of a directory. All its
//! handles therefore share the newest one, or else a user could pin one copy for each descriptor.

use super::readdir::OpenDir;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

/// Who has a listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Holder {
    /// All handles of the directory with this node id.
    Directory(u64),
    Handle(u64),
}

struct SharedListing {
    open: OpenDir,
    /// A listing that was asked for later has a larger number, and all that this one must show.
    number: u64,
    handles: usize,
}

#[derive(Default)]
pub(crate) struct OpenDirs {
    holders: HashMap<u64, Holder>,
    held: HashMap<Holder, SharedListing>,
}

impl OpenDirs {
    pub(crate) fn get(&self, fh: u64) -> Option<&OpenDir> {
        Some(&self.held.get(self.holders.get(&fh)?)?.open)
    }

    pub(crate) fn insert(&mut self, fh: u64, holder: Holder, number: u64, open: OpenDir) {
        let held = match self.held.entry(holder) {
            Entry::Vacant(free) => free.insert(SharedListing { open, number, handles: 0 }),
            Entry::Occupied(taken) if taken.get().number > number => taken.into_mut(),
            Entry::Occupied(taken) => {
                let held = taken.into_mut();
                *held = SharedListing { open, number, handles: held.handles };
                held
            }
        };
        held.handles += usize::from(self.holders.insert(fh, holder).is_none());
    }

    pub(crate) fn remove(&mut self, fh: u64) {
        if let Some(Entry::Occupied(mut held)) = self.holders.remove(&fh).map(|holder| self.held.entry(holder)) {
            held.get_mut().handles -= 1;
            if held.get().handles == 0 {
                held.remove();
            }
        }
    }

    pub(crate) fn largest_bytes(&self) -> Option<u64> {
        self.held.values().map(|held| held.open.listing.bytes()).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inodes::listing::Listing;
    use crate::validity::Freshness;
    use std::sync::Arc;

    #[tokio::test]
    async fn the_handles_of_a_directory_share_its_newest_listing() {
        let listings = [(); 3].map(|()| Arc::new(Listing::new(Default::default(), 0, Freshness::NONE.stamp())));
        let mut open = OpenDirs::default();
        for fh in [0, 2, 1] {
            open.insert(fh, Holder::Directory(7), fh, listings[fh as usize].clone().into());
        }
        open.remove(2);
        assert!(Arc::ptr_eq(&open.get(0).unwrap().listing, &listings[2]));
        assert_eq!(listings.each_ref().map(Arc::strong_count), [1, 1, 2]);
        open.remove(0);
        open.remove(1);
        assert_eq!(Arc::strong_count(&listings[2]), 1);
    }
}
