//! Keeps directory listings in memory, within one budget.

use crate::inodes::listing::Listing;
use bytes::Bytes;
use moka::sync::Cache;
use parking_lot::RwLock;
use std::sync::Arc;

/// A listing, which may be outdated.
#[derive(Clone)]
pub(crate) struct CachedListing {
    /// The inode whose floors have covered the listing. One that was listed ahead has none yet.
    pub(crate) owner: Option<u64>,
    pub(crate) listing: Arc<Listing>,
}

/// Listings by the locator (key, file handle or path) that they were fetched from.
///
/// A resize replaces the whole cache. Every access holds the lock, so an eviction cannot go to one
/// cache while lookups use the other.
pub(crate) struct ListingCache(RwLock<Cache<Bytes, CachedListing>>);

fn cache(bytes: u64) -> Cache<Bytes, CachedListing> {
    let weigh = |locator: &Bytes, cached: &CachedListing| {
        u32::try_from(cached.listing.bytes() + locator.len() as u64 + 256).unwrap_or(u32::MAX)
    };
    Cache::builder().weigher(weigh).max_capacity(bytes).build()
}

impl ListingCache {
    pub(crate) fn new(bytes: u64) -> ListingCache {
        ListingCache(RwLock::new(cache(bytes)))
    }

    /// Sets the capacity in bytes. Changing it discards all listings.
    pub(crate) fn resize(&self, bytes: u64) {
        let mut current = self.0.write();
        if current.policy().max_capacity() != Some(bytes) {
            *current = cache(bytes);
        }
    }

    /// Returns the capacity in bytes.
    pub(crate) fn capacity(&self) -> u64 {
        self.0.read().policy().max_capacity().unwrap_or_default()
    }

    /// Returns the unused capacity in bytes.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.capacity().saturating_sub(self.0.read().weighted_size())
    }

    pub(crate) fn get(&self, locator: &Bytes) -> Option<CachedListing> {
        self.0.read().get(locator)
    }

    pub(crate) fn insert(&self, locator: &[u8], owner: Option<u64>, listing: Arc<Listing>) {
        // Copy the bytes, because a slice could keep a large reply buffer alive.
        self.0.read().insert(Bytes::copy_from_slice(locator), CachedListing { owner, listing });
    }

    pub(crate) fn evict(&self, locator: &Bytes) {
        self.0.read().invalidate(locator);
    }
}
