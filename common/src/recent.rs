//! A bounded map that forgets the entries that have not been used for longest.

use std::collections::HashMap;
use std::hash::Hash;

/// Keeps between `generation` and twice as many entries. It drops a whole generation at a time, so
/// an entry needs no place in a list.
#[derive(Debug)]
pub struct Recent<K, V> {
    young: HashMap<K, V>,
    old: HashMap<K, V>,
    generation: usize,
}

impl<K: Hash + Eq, V> Recent<K, V> {
    /// Creates an empty map, which takes no memory yet.
    pub fn new(generation: usize) -> Self {
        Recent { young: HashMap::new(), old: HashMap::new(), generation }
    }

    /// Adds or replaces an entry.
    pub fn insert(&mut self, key: K, value: V) {
        self.old.remove(&key);
        if self.young.len() >= self.generation && !self.young.contains_key(&key) {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(key, value);
    }

    /// Returns an entry, which counts as a use.
    pub fn get(&mut self, key: &K) -> Option<&mut V> {
        if !self.young.contains_key(key) {
            let (key, value) = self.old.remove_entry(key)?;
            self.insert(key, value);
        }
        self.young.get_mut(key)
    }

    /// Removes an entry.
    pub fn remove(&mut self, key: &K) {
        self.young.remove(key);
        self.old.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_in_use_outlasts_any_number_of_others() {
        let mut map = Recent::new(4);
        map.insert(0, ());
        for key in 1..100 {
            map.insert(key, ());
            assert!(map.get(&0).is_some());
            assert!(map.young.len() + map.old.len() <= 8);
        }
        assert!(map.get(&1).is_none());
    }
}
