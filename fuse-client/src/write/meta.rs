//! Caches object metadata (mode, owner and times) and applies attribute changes to it.
//!
//! Files are cached by locator (object key) and version, and directories by locator alone. A
//! directory's metadata is stored in an empty *marker* object, whose absence is cached too. Other
//! clients can change metadata without changing the version, so entries expire after the mount's
//! `ttl`.

use bytes::Bytes;
use efc_backend::objects::Metadata;
use efc_backend::tree::{Change, SetTime};
use efc_common::node::{Node, Time};
use moka::sync::Cache;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The memory limit of the cache.
const CACHE_BYTES_MAX: u64 = 32 << 20;

/// The cache entry for one file or directory.
#[derive(Debug, Clone)]
pub(super) struct CachedMetadata {
    /// Empty for a directory without a marker.
    pub(super) metadata: Metadata,
    /// Whether the object exists. For a directory, this refers to its marker.
    pub(super) exists: bool,
}

/// A bounded cache keyed by locator and version. Directories have an empty version.
pub(super) struct MetadataCache {
    cache: Cache<(Bytes, Bytes), Arc<CachedMetadata>>,
}

impl MetadataCache {
    pub(super) fn new(ttl: Duration) -> MetadataCache {
        let weigh = |(locator, version): &(Bytes, Bytes), known: &Arc<CachedMetadata>| {
            let m = &known.metadata;
            let texts: usize = m.other.iter().chain(&m.headers).map(|(k, v)| k.len() + v.len() + 64).sum();
            u32::try_from(locator.len() + version.len() + texts + 400).unwrap_or(u32::MAX)
        };
        let builder = Cache::builder().weigher(weigh).max_capacity(CACHE_BYTES_MAX);
        MetadataCache {
            cache: builder.time_to_live(ttl.max(Duration::from_secs(1))).support_invalidation_closures().build(),
        }
    }

    pub(super) fn get(&self, locator: &Bytes, version: &Bytes) -> Option<Arc<CachedMetadata>> {
        self.cache.get(&(locator.clone(), version.clone()))
    }

    /// Returns the entry for a directory.
    pub(super) fn dir(&self, locator: &Bytes) -> Option<Arc<CachedMetadata>> {
        self.get(locator, &Bytes::new())
    }

    pub(super) fn insert(&self, node: &Node, metadata: &Metadata, exists: bool) {
        let known = CachedMetadata { metadata: metadata.clone(), exists };
        self.cache.insert((node.locator.clone(), node.version.clone()), Arc::new(known));
    }

    /// Invalidates everything below `dir`, or just one locator if `only` is set.
    pub(super) fn invalidate(&self, dir: &Bytes, only: Option<Bytes>) {
        let dir = dir.clone();
        let of = move |(key, _): &(Bytes, Bytes), _: &Arc<CachedMetadata>| match &only {
            Some(only) => key == only,
            None => key.starts_with(&dir),
        };
        if let Err(e) = self.cache.invalidate_entries_if(of) {
            // This should not happen, because the cache is built with invalidation closures
            // enabled.
            tracing::error!(error = %e, "selective invalidation failed; clearing the metadata cache");
            self.cache.invalidate_all();
        }
    }

    pub(super) fn invalidate_node(&self, node: &Node) {
        self.cache.invalidate(&(node.locator.clone(), node.version.clone()));
    }

    pub(super) fn invalidate_dir(&self, locator: &Bytes) {
        self.cache.invalidate(&(locator.clone(), Bytes::new()));
    }

    /// Sets a directory's cached modification time to now, after this mount changed its entries.
    pub(super) fn touch_dir(&self, locator: &Bytes) {
        if let Some(known) = self.dir(locator) {
            let mut known = CachedMetadata::clone(&known);
            known.metadata.mtime = Some(now());
            self.cache.insert((locator.clone(), Bytes::new()), Arc::new(known));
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
pub(super) fn apply(node: Node, m: &Metadata) -> Node {
    m.apply(node)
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
