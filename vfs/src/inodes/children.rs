//! Finds the children of a directory by name.
//!
//! A listing must show an inode number even for a name whose attributes would cost a request. Such
//! a name has no inode, so it is *promised* the node id that its next inode will get. A promise
//! lasts as long as the directory's inode, and a successor does not inherit it.

use super::listing::Listing;
use super::{Inode, Namespace};
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;
use std::sync::atomic::Ordering::Relaxed;

/// Maps name hashes to the node ids of a directory's children. The inodes store the names
/// themselves.
///
/// The hashes are keyed and have 64 bits, so collisions are negligible. A collision would only give
/// one of the names a new inode on each lookup.
#[derive(Debug, Default)]
pub(super) struct Children {
    known: HashMap<u64, u64>,
    promised: HashMap<u64, u64>,
}

impl Children {
    fn key(name: &[u8]) -> u64 {
        static KEYS: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        KEYS.hash_one(name)
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<u64> {
        self.known.get(&Children::key(name)).copied()
    }

    pub(super) fn insert(&mut self, name: &[u8], id: u64) -> Option<u64> {
        self.known.insert(Children::key(name), id)
    }

    pub(super) fn remove(&mut self, name: &[u8]) -> Option<u64> {
        take(&mut self.known, name)
    }

    /// Removes a name if it still refers to inode `id`.
    pub(super) fn remove_node(&mut self, name: &[u8], id: u64) {
        if self.get(name) == Some(id) {
            self.remove(name);
        }
    }

    pub(super) fn ids(&self) -> Vec<u64> {
        self.known.values().copied().collect()
    }
}

/// Removes a name. The budget counts only names, so a table must not keep its largest size.
fn take(ids: &mut HashMap<u64, u64>, name: &[u8]) -> Option<u64> {
    let id = ids.remove(&Children::key(name))?;
    if ids.len() < ids.capacity() / 4 {
        ids.shrink_to_fit();
    }
    Some(id)
}

impl Namespace {
    /// Returns the inode number of `name`, and promises one if it has no inode. Returns `None` if
    /// `dir` is not a directory.
    pub fn promise_number(&self, dir: &Inode, name: &[u8]) -> Option<u64> {
        let mut children = dir.dir.as_ref()?.children.lock();
        if let Some(known) = children.get(name).and_then(|id| self.get(id)) {
            return Some(known.number());
        }
        let id = children.promised.entry(Children::key(name)).or_insert_with(|| {
            self.promises.fetch_add(1, Relaxed);
            self.next_id.fetch_add(1, Relaxed)
        });
        Some(*id)
    }

    /// Returns the node id for a new inode of `name`.
    pub(super) fn new_id(&self, children: &mut Children, name: &[u8]) -> u64 {
        let promised = take(&mut children.promised, name);
        if promised.is_some() {
            self.promises.fetch_sub(1, Relaxed);
        }
        // A successor takes the highest id of a name for its newest inode.
        match promised {
            Some(id) if children.get(name).is_none() => id,
            _ => self.next_id.fetch_add(1, Relaxed),
        }
    }

    /// Drops the promises to names that are no longer `listed`, once they outnumber the listing.
    pub fn trim_promises(&self, dir: &Inode, listed: Option<&Listing>) {
        let Some(state) = &dir.dir else { return };
        let mut children = state.children.lock();
        if children.promised.len() > listed.map_or(0, Listing::count) {
            let mut former = std::mem::take(&mut children.promised);
            if let Some(listed) = listed {
                children.promised.extend(listed.names().filter_map(|name| former.remove_entry(&Children::key(&name))));
            }
            self.promises.fetch_sub(former.len() as u64, Relaxed);
        }
    }

    /// Returns the number of promised node ids.
    pub fn promise_count(&self) -> u64 {
        self.promises.load(Relaxed)
    }
}
