//! Caches object metadata (mode, owner and times) and applies attribute changes to it.
//!
//! The cache keeps the latest known version of each locator (object key). A directory's metadata is
//! stored in an empty *marker* object, whose absence is cached too. Other clients can change
//! metadata without changing the version, so entries expire after the mount's `ttl`.

use crate::attribute_cache::{AttributeCache, Fact};
use crate::validity::Stamp;
use bytes::Bytes;
use efc_backend::objects::Metadata;
use efc_backend::tree::{Change, SetTime};
use efc_common::identity::{Comparison, Identity, implied_id};
use efc_common::node::{Attr, FileKind, Node, Time};
use std::sync::Arc;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

/// The metadata key of a file's id. Changes in place and renames keep the id, so an object with
/// another id is another file.
const FILE_ID: &str = "efc-file";
/// The metadata key that makes up for renames in a [`lock_id`].
const LOCK_OFFSET: &str = "efc-lock";
/// The metadata key that tells which locator the last rename has taken an object from.
const LAST_MOVE: &str = "efc-moved";
/// The metadata key for hashes of the versions that the last two renames have copied, because a
/// copy can get another ETag. Like any checksum, it is dropped when the content changes.
pub(super) const ORIGINALS: &str = "efc-checksum";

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
    /// The store's own time of the object, if any later change must give it another.
    settled_secs: Option<i64>,
}

impl Fact for CachedMetadata {
    fn heap_bytes(&self) -> usize {
        let texts = self.metadata.other.iter().chain(&self.metadata.headers);
        self.version.len() + texts.map(|(name, value)| name.len() + value.len() + 64).sum::<usize>()
    }

    fn is_confirmable(&self) -> bool {
        self.settled_secs.is_some()
    }
}

/// The objects' part of the [`AttributeCache`].
pub(super) struct MetadataCache(pub(super) Arc<AttributeCache>);

impl MetadataCache {
    pub(super) fn get(&self, locator: &Bytes, version: &Bytes) -> Option<Arc<CachedMetadata>> {
        let (known, stamp) = self.0.get::<CachedMetadata>(locator)?;
        (known.version == version && stamp.is_fresh()).then_some(known)
    }

    /// Returns the entry for a directory.
    pub(super) fn dir(&self, locator: &Bytes) -> Option<Arc<CachedMetadata>> {
        self.get(locator, &Bytes::new())
    }

    /// Returns the entry for a `listed` object however old it is, if the listing shows that the
    /// object is unchanged. New metadata keeps the version, but moves the store's time.
    pub(super) fn confirmed_by(&self, listed: &Node) -> Option<Arc<CachedMetadata>> {
        let known = self.0.last_known::<CachedMetadata>(&listed.locator)?;
        let is_unchanged = known.version == listed.version && known.settled_secs == Some(listed.attr.ctime.secs);
        is_unchanged.then_some(known)
    }

    /// Caches the result of a change that this mount has just made.
    pub(super) fn insert(&self, node: &Node, metadata: &Metadata, exists: bool) {
        self.insert_with(node, metadata, exists, Instant::now(), None);
    }

    /// Caches the reply to a request that was sent at `asked`, unless the entry has been replaced
    /// or invalidated since. The store's clock had reached `clock_secs` by then.
    pub(super) fn insert_fetched(
        &self,
        node: &Node,
        metadata: &Metadata,
        exists: bool,
        asked: Instant,
        clock_secs: i64,
    ) {
        // Times count whole seconds, so a change right after the upload can keep the time.
        let stored_secs = node.attr.ctime.secs;
        let is_settled = node.attr.kind != FileKind::Directory && stored_secs.saturating_add(1) < clock_secs;
        self.insert_with(node, metadata, exists, asked, is_settled.then_some(stored_secs));
    }

    fn insert_with(&self, node: &Node, metadata: &Metadata, exists: bool, asked: Instant, settled_secs: Option<i64>) {
        let stamp = Stamp::at(asked, self.0.ttl);
        let metadata = metadata.clone();
        let version = node.version.clone();
        self.0.insert(&node.locator, CachedMetadata { metadata, exists, stamp, version, settled_secs }, stamp);
    }

    pub(super) fn invalidate(&self, locator: &Bytes) {
        self.0.invalidate::<CachedMetadata>(locator);
    }

    /// Ends the entry for `only`, or else those below `dir`, until a listing confirms them.
    pub(super) fn retire(&self, dir: &Bytes, only: Option<&Bytes>) {
        match only {
            Some(locator) => self.0.retire::<CachedMetadata>(locator),
            None => self.0.retire_below(dir),
        }
    }

    /// Invalidates all locators that start with `prefix`.
    pub(super) fn invalidate_below(&self, prefix: &Bytes) {
        self.0.invalidate_below(prefix);
    }
}

pub(super) fn now() -> Time {
    Time::now()
}

/// Returns `node` with the attributes from `m`.
pub(super) fn apply(mut node: Node, m: &Metadata) -> Node {
    node.attr.fileid = number(m, FILE_ID);
    m.apply(node)
}

fn number(m: &Metadata, key: &str) -> u64 {
    m.other.get(key).and_then(|text| u64::from_str_radix(text, 16).ok()).unwrap_or(0)
}

fn set_number(m: &mut Metadata, key: &str, number: u64) {
    m.other.insert(key.into(), format!("{number:016x}"));
}

/// Returns `m` with the id of a new file.
pub(super) fn with_new_id(mut m: Metadata) -> Metadata {
    set_number(&mut m, FILE_ID, rand::random());
    m
}

/// Returns `m` with the id that a link to its file gets at `target`. The id is no random one, so
/// that a successor can recognise the link.
pub(super) fn with_id_of_link(mut m: Metadata, target: &[u8]) -> Metadata {
    let id = implied_id(&[&number(&m, FILE_ID).to_le_bytes(), target].concat());
    set_number(&mut m, FILE_ID, id);
    m
}

/// Compares the file with the metadata `ours` with the object that has its key now.
pub(super) fn compare(ours: &Metadata, theirs: &Metadata) -> Comparison {
    let attr = |m: &Metadata| {
        let blank = Attr::object(0, Time::default());
        Attr { fileid: number(m, FILE_ID), mode: m.mode, uid: m.uid, gid: m.gid, ..blank }
    };
    Identity::Key.compare(&attr(ours), &attr(theirs))
}

/// Returns whether a descriptor of the file with the metadata `ours` may reach the object that has
/// taken its key. Nobody has checked its user's rights to a different file.
pub(super) fn is_alike(ours: &Metadata, theirs: &Metadata) -> bool {
    let comparison = compare(ours, theirs);
    comparison.is_proven_same_file() || !comparison.rights_differ && ours.xattrs() == theirs.xattrs()
}

/// Gives an object its [`implied_id`] if it has none. The first change in place stores it.
pub(super) fn ensure_id(node: &Node, m: &mut Metadata) {
    if node.attr.kind != FileKind::Directory && !m.other.contains_key(FILE_ID) {
        set_number(m, FILE_ID, implied_id(&node.version));
    }
}

/// Undoes [`ensure_id`] for the object with this `version`.
pub(super) fn as_stored(mut m: Metadata, version: &[u8]) -> Metadata {
    if number(&m, FILE_ID) == implied_id(version) {
        m.other.remove(FILE_ID);
    }
    m
}

/// Returns what identifies the object at `locator` for advisory locks.
///
/// The file id would not do. Objects with the same content share an implied one, and other programs
/// copy a stored one. The key tells those apart, and [`move_lock`] undoes its change in a rename.
pub(super) fn lock_id(locator: &[u8], m: &Metadata) -> u64 {
    number(m, FILE_ID) ^ xxh3_64(locator) ^ number(m, LOCK_OFFSET)
}

/// What tells the file in an object from all others, through its changes in place and its renames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ObjectIdentity {
    pub(crate) file_id: u64,
    pub(crate) lock_id: u64,
}

impl ObjectIdentity {
    /// Returns the identity of the object `node`, which has the metadata `m`.
    pub(crate) fn of(node: &Node, mut m: Metadata) -> ObjectIdentity {
        ensure_id(node, &mut m);
        ObjectIdentity { file_id: number(&m, FILE_ID), lock_id: lock_id(&node.locator, &m) }
    }
}

/// Keeps the [`lock_id`] of a file that moves from one locator to another.
pub(super) fn move_lock(m: &mut Metadata, from: &[u8], to: &[u8]) {
    let step = xxh3_64(from) ^ xxh3_64(to);
    let earlier = number(m, LOCK_OFFSET);
    set_number(m, LOCK_OFFSET, earlier ^ step);
    // The offset says the same after a first rename, and metadata has little room.
    if earlier != 0 {
        set_number(m, LAST_MOVE, step);
    }
}

/// Returns whether renames have brought the object with the metadata `m` from `former` to `now`.
/// Only its first locator and the one before its last rename are known.
pub(crate) fn was_at(m: &Metadata, now: &[u8], former: &[u8]) -> bool {
    let way = xxh3_64(now) ^ xxh3_64(former);
    [LOCK_OFFSET, LAST_MOVE].into_iter().any(|key| number(m, key) == way)
}

/// Returns the metadata `m` of the object `original` for its copy at `target`, in a rename.
pub(super) fn renamed(original: &Node, mut m: Metadata, target: &[u8]) -> Metadata {
    ensure_id(original, &mut m);
    move_lock(&mut m, &original.locator, target);
    let earlier = m.other.get(ORIGINALS).and_then(|hashes| hashes.get(..16)).unwrap_or_default();
    m.other.insert(ORIGINALS.into(), format!("{:016x}{earlier}", xxh3_64(&original.version)));
    m
}

/// Returns whether a rename has made the object with the metadata `m` from `version`.
pub(crate) fn is_renamed_copy(m: &Metadata, version: &[u8]) -> bool {
    m.other.get(ORIGINALS).is_some_and(|hashes| hashes.contains(&format!("{:016x}", xxh3_64(version))))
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
