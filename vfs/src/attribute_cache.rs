//! Caches the attributes that listings and inodes lack: an object's metadata, and ACLs.
//!
//! Every fact follows the rule of [`crate::validity`], and all share one part of the memory budget.
//! The entries are sorted, so an invalidation removes a subtree at once. `moka` does that in a
//! later scan, which skips the entries whose insertion it has not processed yet.

use crate::validity::{Floors, Stamp};
use bytes::Bytes;
use parking_lot::RwLock;
use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The number of invalidations that are remembered individually.
const FLOORS_MAX: usize = 256;
/// The memory that an entry takes besides its locator and its fact's own allocations.
const OVERHEAD_BYTES: usize = 400;

/// One kind of knowledge about a node.
pub(crate) trait Fact: Any + Send + Sync {
    /// Returns the memory that it has allocated.
    fn heap_bytes(&self) -> usize;

    /// Returns whether later evidence can show that it is still true. See
    /// [`AttributeCache::retire`].
    fn is_confirmable(&self) -> bool {
        false
    }
}

/// A locator and the kind of fact. `None` sorts before all kinds.
type FactKey = (Bytes, Option<TypeId>);

struct Cached {
    fact: Arc<dyn Fact>,
    stamp: Stamp,
    /// Its place in `Facts::by_age`.
    number: u64,
    bytes: u64,
}

struct Facts {
    by_key: BTreeMap<FactKey, Cached>,
    /// The facts that wait for a confirmation. Apart, they cost later recalls no time.
    retired: BTreeMap<FactKey, Cached>,
    /// The oldest entry is evicted first, because it is also the first to expire.
    by_age: BTreeMap<u64, FactKey>,
    bytes: u64,
    capacity: u64,
    /// An invalidation also removes the entries, so only new ones are checked against these.
    floors: Floors,
}

impl Facts {
    fn remove(&mut self, key: &FactKey) {
        if let Some(cached) = self.by_key.remove(key).or_else(|| self.retired.remove(key)) {
            self.by_age.remove(&cached.number);
            self.bytes -= cached.bytes;
        }
    }

    fn retire(&mut self, key: FactKey) {
        match self.by_key.remove(&key) {
            Some(cached) if cached.fact.is_confirmable() => _ = self.retired.insert(key, cached),
            Some(cached) => {
                self.by_age.remove(&cached.number);
                self.bytes -= cached.bytes;
            }
            None => {}
        }
    }

    fn shrink(&mut self) {
        while self.bytes > self.capacity
            && let Some((_, key)) = self.by_age.pop_first()
        {
            self.remove(&key);
        }
    }
}

fn keys_below(facts: &BTreeMap<FactKey, Cached>, prefix: &Bytes) -> Vec<FactKey> {
    let later = facts.range((prefix.clone(), None)..).map(|(key, _)| key.clone());
    later.take_while(|(locator, _)| locator.starts_with(prefix)).collect()
}

/// The facts about the nodes of one source, by locator and kind.
pub(crate) struct AttributeCache {
    facts: RwLock<Facts>,
    /// How long an object's metadata is believed.
    pub(crate) ttl: Duration,
}

impl AttributeCache {
    /// Creates a cache of `capacity` bytes.
    pub(crate) fn new(capacity: u64, ttl: Duration) -> Arc<AttributeCache> {
        let ttl = ttl.max(Duration::from_secs(1));
        let facts = Facts {
            by_key: BTreeMap::new(),
            retired: BTreeMap::new(),
            by_age: BTreeMap::new(),
            bytes: 0,
            capacity,
            floors: Floors::new(ttl, FLOORS_MAX),
        };
        Arc::new(AttributeCache { facts: facts.into(), ttl })
    }

    /// Sets the capacity in bytes.
    pub(crate) fn resize(&self, capacity: u64) {
        let mut facts = self.facts.write();
        facts.capacity = capacity;
        facts.shrink();
    }

    /// Returns a fact that has not been invalidated, and its stamp, which may have expired.
    pub(crate) fn get<F: Fact>(&self, locator: &Bytes) -> Option<(Arc<F>, Stamp)> {
        let facts = self.facts.read();
        let Cached { fact, stamp, .. } = facts.by_key.get(&(locator.clone(), Some(TypeId::of::<F>())))?;
        Some(((fact.clone() as Arc<dyn Any + Send + Sync>).downcast().ok()?, *stamp))
    }

    /// Returns a fact that may have expired or been retired. The caller must confirm it.
    pub(crate) fn last_known<F: Fact>(&self, locator: &Bytes) -> Option<Arc<F>> {
        let facts = self.facts.read();
        let key = (locator.clone(), Some(TypeId::of::<F>()));
        let cached = facts.by_key.get(&key).or_else(|| facts.retired.get(&key))?;
        (cached.fact.clone() as Arc<dyn Any + Send + Sync>).downcast().ok()
    }

    /// Caches a reply, unless its entry has been replaced or invalidated since it was requested.
    pub(crate) fn insert<F: Fact>(&self, locator: &[u8], fact: F, stamp: Stamp) {
        // Copy the bytes, because a slice could keep a large reply buffer alive.
        let key = (Bytes::copy_from_slice(locator), Some(TypeId::of::<F>()));
        let bytes = (locator.len() + fact.heap_bytes() + OVERHEAD_BYTES) as u64;
        let mut facts = self.facts.write();
        let is_newest = facts.by_key.get(&key).is_none_or(|known| known.stamp.asked <= stamp.asked);
        if is_newest && facts.floors.of(locator).admits(stamp.asked) {
            facts.remove(&key);
            let number = facts.by_age.last_key_value().map_or(0, |(last, _)| last + 1);
            facts.by_age.insert(number, key.clone());
            facts.by_key.insert(key, Cached { fact: Arc::new(fact), stamp, number, bytes });
            facts.bytes += bytes;
            facts.shrink();
        }
    }

    /// Invalidates one fact, and all replies in flight about its node.
    pub(crate) fn invalidate<F: Fact>(&self, locator: &Bytes) {
        let mut facts = self.facts.write();
        facts.floors.raise(locator, false);
        facts.remove(&(locator.clone(), Some(TypeId::of::<F>())));
    }

    /// Invalidates all facts about the locators that start with `prefix`.
    pub(crate) fn invalidate_below(&self, prefix: &Bytes) {
        let mut facts = self.facts.write();
        facts.floors.raise(prefix, true);
        for key in [keys_below(&facts.by_key, prefix), keys_below(&facts.retired, prefix)].concat() {
            facts.remove(&key);
        }
    }

    /// Like [`AttributeCache::invalidate`], but keeps a confirmable fact for
    /// [`AttributeCache::last_known`]. The end of a lease does not mean that anything has changed.
    pub(crate) fn retire<F: Fact>(&self, locator: &Bytes) {
        let mut facts = self.facts.write();
        facts.floors.raise(locator, false);
        facts.retire((locator.clone(), Some(TypeId::of::<F>())));
    }

    /// Retires all facts about the locators that start with `prefix`.
    pub(crate) fn retire_below(&self, prefix: &Bytes) {
        let mut facts = self.facts.write();
        facts.floors.raise(prefix, true);
        for key in keys_below(&facts.by_key, prefix) {
            facts.retire(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::Instant;

    const TTL: Duration = Duration::from_secs(60);

    impl Fact for u32 {
        fn heap_bytes(&self) -> usize {
            0
        }
    }

    #[test]
    fn a_reply_in_flight_undoes_neither_an_invalidation_nor_a_change() {
        let cache = AttributeCache::new(1 << 20, TTL);
        let asked = Instant::now();
        let arrive = |locator: &'static str| {
            cache.insert(locator.as_bytes(), 0o644u32, Stamp::at(asked, TTL));
            cache.get::<u32>(&locator.into()).map(|(mode, _)| *mode)
        };
        cache.invalidate_below(&"d/".into());
        cache.insert(b"e/changed", 0o600u32, Stamp::at(asked + Duration::from_millis(1), TTL));
        assert_eq!(["d/f", "e/changed", "e/other"].map(arrive), [None, Some(0o600), Some(0o644)]);
        (0..FLOORS_MAX).for_each(|n| cache.invalidate_below(&format!("x{n}/").into()));
        assert_eq!(arrive("d/f"), None, "an invalidation counts after it has left the list");
    }

    #[test]
    fn the_entries_stay_within_the_budget() {
        let cache = AttributeCache::new(1 << 20, TTL);
        cache.resize(100 << 10);
        (0..10_000u32).for_each(|n| cache.insert(&n.to_be_bytes(), n, Stamp::now(TTL)));
        assert_eq!(cache.facts.read().by_key.len(), (100 << 10) / (OVERHEAD_BYTES + 4));
    }

    #[test]
    fn an_invalidation_removes_exactly_its_subtree() {
        let cache = AttributeCache::new(1 << 20, TTL);
        let all = ["d", "d/", "d/e/f", "d0"];
        all.iter().for_each(|locator| cache.insert(locator.as_bytes(), 0u32, Stamp::now(TTL)));
        cache.invalidate_below(&"d/".into());
        assert_eq!(all.map(|locator| cache.get::<u32>(&locator.into()).is_some()), [true, false, false, true]);
    }
}
