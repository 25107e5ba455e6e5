//! Caches object metadata (mode, owner and times) and applies attribute changes to it.
//!
//! The cache keeps the latest known version of each locator (object key). A directory's metadata is
//! stored in an empty *marker* object, whose absence is cached too. Other clients can change
//! metadata without changing the version, so entries expire after the mount's `ttl`.

use crate::validity::{Floors, Stamp};
use bytes::Bytes;
use efc_backend::objects::Metadata;
use efc_backend::tree::{Change, SetTime};
use efc_common::node::{FileKind, Node, Time};
use moka::sync::Cache;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// The memory limit of the cache.
const CACHE_BYTES_MAX: u64 = 32 << 20;
/// The number of invalidations that are remembered individually.
const FLOORS_MAX: usize = 256;
/// The metadata key of a file's id. Changes in place and renames keep the id, so an object with
/// another id is another file.
const FILE_ID: &str = "efc-file";

/// The cache entry for one file or directory.
#[derive(Debug, Clone)]
pub(super) struct CachedMetadata {
    /// Empty for a directory without a marker.
    pub(super) metadata: Metadata,
    /// Whether the object exists. For a directory, this refers to its marker.
    pub(super) exists: bool,
    pub(super) stamp: Stamp,
    /// Empty for a directory.
    version: Bytes,
}

/// A bounded cache keyed by locator.
pub(super) struct MetadataCache {
    cache: Cache<Bytes, Arc<CachedMetadata>>,
    /// An invalidation also removes the entries, so only new ones are checked against these.
    invalidated: Mutex<Floors>,
    ttl: Duration,
}

impl MetadataCache {
    pub(super) fn new(ttl: Duration) -> MetadataCache {
        let weigh = |locator: &Bytes, known: &Arc<CachedMetadata>| {
            let m = &known.metadata;
            let texts: usize = m.other.iter().chain(&m.headers).map(|(k, v)| k.len() + v.len() + 64).sum();
            u32::try_from(locator.len() + known.version.len() + texts + 400).unwrap_or(u32::MAX)
        };
        let ttl = ttl.max(Duration::from_secs(1));
        let builder = Cache::builder().weigher(weigh).max_capacity(CACHE_BYTES_MAX).time_to_live(ttl);
        let invalidated = Mutex::new(Floors::new(ttl, FLOORS_MAX));
        MetadataCache { cache: builder.support_invalidation_closures().build(), invalidated, ttl }
    }

    pub(super) fn get(&self, locator: &Bytes, version: &Bytes) -> Option<Arc<CachedMetadata>> {
        self.cache.get(locator).filter(|known| known.version == version && known.stamp.is_fresh())
    }

    /// Returns the entry for a directory.
    pub(super) fn dir(&self, locator: &Bytes) -> Option<Arc<CachedMetadata>> {
        self.get(locator, &Bytes::new())
    }

    /// Caches the result of a change that this mount has just made.
    pub(super) fn insert(&self, node: &Node, metadata: &Metadata, exists: bool) {
        self.insert_fetched(node, metadata, exists, Instant::now());
    }

    /// Caches the reply to a request that was sent at `asked`, unless the entry has been replaced
    /// or invalidated since.
    pub(super) fn insert_fetched(&self, node: &Node, metadata: &Metadata, exists: bool, asked: Instant) {
        let (key, version) = (node.locator.clone(), node.version.clone());
        let (invalidated, stamp) = (self.invalidated.lock(), Stamp::at(asked, self.ttl));
        let is_newest = || self.cache.get(&key).is_none_or(|known| !known.stamp.outranks(stamp));
        if invalidated.of(&node.locator).admits(asked) && is_newest() {
            self.cache.insert(key, Arc::new(CachedMetadata { metadata: metadata.clone(), exists, stamp, version }));
        }
    }

    /// Invalidates one locator.
    pub(super) fn invalidate(&self, locator: &Bytes) {
        let mut invalidated = self.invalidated.lock();
        invalidated.raise(locator, false);
        self.cache.invalidate(locator);
    }

    /// Invalidates all locators that start with `prefix`.
    pub(super) fn invalidate_below(&self, prefix: &Bytes) {
        let (mut invalidated, prefix) = (self.invalidated.lock(), prefix.clone());
        invalidated.raise(&prefix, true);
        let of = move |key: &Bytes, _: &Arc<CachedMetadata>| key.starts_with(&prefix);
        if let Err(e) = self.cache.invalidate_entries_if(of) {
            // This should not happen, because the cache is built with invalidation closures
            // enabled.
            tracing::error!(error = %e, "selective invalidation failed; clearing the metadata cache");
            self.cache.invalidate_all();
        }
    }
}

/// Returns a new number that is unique in this process, to identify one state of a file's content.
pub(super) fn edition() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Relaxed)
}

pub(super) fn now() -> Time {
    Time::now()
}

/// Returns `node` with the attributes from `m`.
pub(super) fn apply(mut node: Node, m: &Metadata) -> Node {
    node.attr.fileid = m.other.get(FILE_ID).and_then(|id| u64::from_str_radix(id, 16).ok()).unwrap_or(0);
    m.apply(node)
}

/// Returns `m` with the id of a new file.
pub(super) fn with_new_id(mut m: Metadata) -> Metadata {
    m.other.insert(FILE_ID.into(), format!("{:016x}", rand::random::<u64>()));
    m
}

/// Returns whether both have the same file id.
pub(super) fn is_same_file(one: &Metadata, other: &Metadata) -> bool {
    one.other.get(FILE_ID) == other.other.get(FILE_ID)
}

/// Returns the id of an object that another program has stored. All mounts derive the same one.
pub(crate) fn implied_id(version: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(version)
}

/// Gives an object its [`implied_id`] if it has none. The first change in place stores it.
pub(super) fn ensure_id(node: &Node, m: &mut Metadata) {
    if node.attr.kind != FileKind::Directory {
        m.other.entry(FILE_ID.into()).or_insert_with(|| format!("{:016x}", implied_id(&node.version)));
    }
}

/// Returns whether `change` sets attributes that a listing of the store does not include. Read-only
/// mounts only fetch such attributes if the parent directory's marker has a flag, so the caller
/// must then set that flag.
///
/// Setting the modification time to now does not count, because the store's own timestamp is almost
/// the same.
pub(super) fn sets_custom_attributes(change: &Change) -> bool {
    let has_owner = change.uid.or(change.gid).is_some();
    change.mode.is_some() || has_owner || matches!(change.mtime, Some(SetTime::At(_)))
}

/// Returns whether `change` sets nothing but timestamps.
pub(super) fn sets_only_times(change: &Change) -> bool {
    let Change { mode, uid, gid, size, atime: _, mtime: _ } = change;
    mode.or(*uid).or(*gid).is_none() && size.is_none()
}

/// Applies everything in `change` except the size, and returns whether the store must be updated. A
/// new access time alone does not justify copying the object.
pub(super) fn change(m: &mut Metadata, kind: u32, change: &Change) -> bool {
    let time = |t: SetTime| match t {
        SetTime::At(t) => t,
        SetTime::Now => now(),
    };
    m.atime = change.atime.map(time).or(m.atime);
    let before = m.clone();
    if let Some(mode) = change.mode {
        let kind = m.mode.map(|m| m & libc::S_IFMT).filter(|k| *k != 0).unwrap_or(kind);
        m.mode = Some(kind | mode & 0o7777);
    }
    m.uid = change.uid.or(m.uid);
    m.gid = change.gid.or(m.gid);
    m.mtime = change.mtime.map(time).or(m.mtime);
    let changed = *m != before;
    if changed {
        m.ctime = Some(now());
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inodes::tests::file;

    #[test]
    fn a_reply_in_flight_undoes_neither_an_invalidation_nor_a_change() {
        let cache = MetadataCache::new(Duration::from_secs(60));
        let mode = |mode| Metadata { mode: Some(mode), ..Metadata::default() };
        let (refreshed, changed, other) = (file("d/f", "1"), file("e/changed", "1"), file("e/other", "1"));
        let asked = Instant::now();
        let arrive = |node: &Node| {
            cache.insert_fetched(node, &mode(0o644), true, asked);
            cache.get(&node.locator, &node.version).and_then(|known| known.metadata.mode)
        };
        cache.invalidate_below(&"d/".into());
        cache.insert_fetched(&changed, &mode(0o600), true, asked + Duration::from_millis(1));
        assert_eq!([&refreshed, &changed, &other].map(arrive), [None, Some(0o600), Some(0o644)]);
        (0..FLOORS_MAX).for_each(|n| cache.invalidate_below(&format!("x{n}/").into()));
        assert_eq!(arrive(&refreshed), None, "an invalidation counts after it has left the list");
    }
}
