//! Finds the children of a directory by name.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

/// Maps name hashes to the node ids of a directory's children. The inodes store the names
/// themselves.
///
/// The hashes are keyed and have 64 bits, so collisions are negligible. A collision would only give
/// one of the names a new inode on each lookup.
#[derive(Debug, Default)]
pub(super) struct Children(HashMap<u64, u64>);

impl Children {
    fn key(name: &[u8]) -> u64 {
        static KEYS: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        KEYS.hash_one(name)
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<u64> {
        self.0.get(&Children::key(name)).copied()
    }

    pub(super) fn insert(&mut self, name: &[u8], id: u64) -> Option<u64> {
        self.0.insert(Children::key(name), id)
    }

    pub(super) fn remove(&mut self, name: &[u8]) -> Option<u64> {
        self.0.remove(&Children::key(name))
    }

    /// Removes a name if it still refers to inode `id`.
    pub(super) fn remove_node(&mut self, name: &[u8], id: u64) {
        if self.get(name) == Some(id) {
            self.remove(name);
        }
    }

    pub(super) fn ids(&self) -> Vec<u64> {
        self.0.values().copied().collect()
    }
}
