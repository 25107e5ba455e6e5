//! Locks things that have a name, but no place in memory of their own.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};
use tokio::sync::RwLock;

/// One lock for each key that is in use.
#[derive(Default)]
pub struct LockTable<K>(Mutex<HashMap<K, Weak<RwLock<()>>>>);

impl<K: Hash + Eq> LockTable<K> {
    /// Returns the lock of `key`, which lasts for as long as anybody refers to it.
    pub fn of(&self, key: K) -> Arc<RwLock<()>> {
        let mut all = self.0.lock();
        if all.len() == all.capacity() {
            all.retain(|_, lock| lock.strong_count() > 0);
        }
        let place = all.entry(key).or_default();
        let lock = place.upgrade().unwrap_or_default();
        *place = Arc::downgrade(&lock);
        lock
    }
}
