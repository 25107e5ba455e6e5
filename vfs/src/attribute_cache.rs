//! Caches the attributes that listings and inodes lack: an object's metadata, and ACLs.
//!
//! Every fact follows the rule of [`crate::validity`], and all share one part of the memory budget.

use crate::validity::{Floors, Stamp};
use bytes::Bytes;
use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use parking_lot::{Mutex, RwLock};
use std::any::{Any, TypeId};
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
}

#[derive(Clone)]
struct Cached {
    fact: Arc<dyn Fact>,
    stamp: Stamp,
}

type Entries = Cache<(TypeId, Bytes), Cached>;

/// The facts about the nodes of one source, by kind and locator.
pub(crate) struct AttributeCache {
    entries: RwLock<Entries>,
    /// An invalidation also removes the entries, so only new ones are checked against these.
    floors: Mutex<Floors>,
    /// How long an object's metadata is believed.
    pub(crate) ttl: Duration,
}

fn entries(bytes: u64) -> Entries {
    let weigh = |(_, locator): &(TypeId, Bytes), cached: &Cached| {
        u32::try_from(locator.len() + cached.fact.heap_bytes() + OVERHEAD_BYTES).unwrap_or(u32::MAX)
    };
    // Expired entries stay until they are evicted, and must not keep new ones out.
    let builder = Cache::builder().eviction_policy(EvictionPolicy::lru());
    builder.weigher(weigh).max_capacity(bytes).support_invalidation_closures().build()
}

impl AttributeCache {
    pub(crate) fn new(bytes: u64, ttl: Duration) -> Arc<AttributeCache> {
        let ttl = ttl.max(Duration::from_secs(1));
        Arc::new(AttributeCache { entries: entries(bytes).into(), floors: Floors::new(ttl, FLOORS_MAX).into(), ttl })
    }

    /// Sets the capacity in bytes. Changing it discards all entries.
    pub(crate) fn resize(&self, bytes: u64) {
        let mut current = self.entries.write();
        if current.policy().max_capacity() != Some(bytes) {
            *current = entries(bytes);
        }
    }

    /// Returns a fact that has not been invalidated, and its stamp, which may have expired.
    pub(crate) fn get<F: Fact>(&self, locator: &Bytes) -> Option<(Arc<F>, Stamp)> {
        let Cached { fact, stamp } = self.entries.read().get(&(TypeId::of::<F>(), locator.clone()))?;
        Some(((fact as Arc<dyn Any + Send + Sync>).downcast().ok()?, stamp))
    }

    /// Caches a reply, unless its entry has been replaced or invalidated since it was requested.
    pub(crate) fn insert<F: Fact>(&self, locator: &[u8], fact: F, stamp: Stamp) {
        // Copy the bytes, because a slice could keep a large reply buffer alive.
        let key = (TypeId::of::<F>(), Bytes::copy_from_slice(locator));
        let (floors, entries) = (self.floors.lock(), self.entries.read());
        let is_newest = || entries.get(&key).is_none_or(|known| known.stamp.asked <= stamp.asked);
        if floors.of(locator).admits(stamp.asked) && is_newest() {
            entries.insert(key, Cached { fact: Arc::new(fact), stamp });
        }
    }

    /// Invalidates one fact, and all replies in flight about its node.
    pub(crate) fn invalidate<F: Fact>(&self, locator: &Bytes) {
        let mut floors = self.floors.lock();
        floors.raise(locator, false);
        self.entries.read().invalidate(&(TypeId::of::<F>(), locator.clone()));
    }

    /// Invalidates all facts about the locators that start with `prefix`.
    pub(crate) fn invalidate_below(&self, prefix: &Bytes) {
        let (mut floors, entries, prefix) = (self.floors.lock(), self.entries.read(), prefix.clone());
        floors.raise(&prefix, true);
        // It fails only for a cache without invalidation closures.
        if entries.invalidate_entries_if(move |(_, locator), _| locator.starts_with(&prefix)).is_err() {
            entries.invalidate_all();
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
        let (cache, asked) = (AttributeCache::new(1 << 20, TTL), Instant::now());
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
        let entries = cache.entries.read();
        entries.run_pending_tasks();
        assert_eq!(entries.entry_count(), (100 << 10) / (OVERHEAD_BYTES as u64 + 4));
    }
}
