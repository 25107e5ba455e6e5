//! Maps the kernel's node ids to the files and directories of the origin.
//!
//! On a read-only mount ([`InodeMode::Versions`]), an inode stands for one *version* of a file. A
//! file that changes at the origin gets a new inode, as if it had been replaced by a rename. The
//! kernel's pages therefore never mix versions and need no invalidation. An open file moves on to a
//! later version only if that agrees with what it has served (see `ops/data/versions.rs`).
//!
//! On a read-write mount ([`InodeMode::Follow`]), an inode *follows* the file across all its names
//! and versions. In both modes, a directory keeps its inode when its entries change.
//!
//! The file system calls [`Namespace::intern`] for each entry that it sends to the kernel, which
//! increments the inode's lookup count. FORGET decrements the count, and the inode is removed at
//! zero. An unknown id indicates a bug or a late request, and gets ESTALE.
//!
//! Most inodes are listed once and never used, so they are stored packed (see [`InodeState`]).
//! [`Namespace::in_use`] unpacks the inode of each request, and the last [`UNPACKED_MAX`] stay
//! unpacked.
//!
//! The lock order is a directory's `children`, then a shard of the table, then the state of an
//! inode. Two directories are locked in id order. No lock is held across an await.

pub mod change;
pub mod checkpoint;
mod children;
mod dir;
pub mod ends;
mod identity;
mod known;
pub mod listing;
pub mod pages;
mod provisional;
pub mod served;
mod state;
mod table;
#[cfg(test)]
pub(crate) mod tests;
mod times;
pub(crate) mod written;

use crate::journal::Journal;
use crate::validity::Stamp;
use bytes::Bytes;
use change::Update;
use checkpoint::{wire, wire_new};
use children::Children;
pub use dir::DirState;
use efc_common::identity::{Identity, is_provisional};
use efc_common::node::{Attr, FileKind, Node};
use ends::ServedEnds;
pub use known::REPLY_DELAY_MAX;
use parking_lot::{Mutex, RecursiveRwLockReadGuard, RwLock};
use state::InodeState;
pub use state::{ActiveState, InodeSnapshot};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use table::InodeTable;

/// The node id of the mount's root, as defined by the FUSE protocol.
pub const ROOT_ID: u64 = 1;
const SHARDS: u64 = 32;
/// The maximum number of inodes that stay unpacked.
const UNPACKED_MAX: usize = 1024;
/// The memory of an inode besides its packed name and node, in bytes.
const INODE_BYTES: usize = 206;
/// The memory of a listed name that has only an inode number, in bytes.
const PROMISE_BYTES: u64 = 30;
/// The memory that a typical [`ActiveState`] points to, in bytes.
const ACTIVE_HEAP_BYTES: usize = 256;

/// Selects what the inode of a file stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InodeMode {
    /// One version of the file (read-only mounts).
    Versions(Identity),
    /// The file itself, across all its versions (read-write mounts).
    Follow(Identity),
}

impl InodeMode {
    fn identity(self) -> Identity {
        match self {
            InodeMode::Versions(identity) | InodeMode::Follow(identity) => identity,
        }
    }
}

/// A name of an inode in a directory.
#[derive(Debug, Clone)]
pub struct Dentry {
    /// The parent directory.
    pub parent: Arc<Inode>,
    /// The name within the parent.
    pub name: Bytes,
}

impl Dentry {
    pub(crate) fn is(&self, dir: &Inode, name: &[u8]) -> bool {
        self.parent.id == dir.id && self.name == name
    }
}

/// A file or directory that the kernel knows by a node id.
#[derive(Debug)]
pub struct Inode {
    /// The node id.
    pub id: u64,
    /// The file type.
    pub kind: FileKind,
    /// How the origin identifies files.
    pub identity: Identity,
    state: RwLock<InodeState>,
    lookups: AtomicU64,
    /// A combination of [`STALE`], [`LOST`], [`READ`] and [`VERIFIED`].
    flags: AtomicU8,
    /// What has changed since the inode was made, so that the kernel's checks may rest on former
    /// values. See [`Inode::has_new_rights`] and [`Inode::has_new_owner`].
    new_rights: AtomicU8,
    /// The generation of the parent's name cache in which this inode was last seen (see
    /// `known.rs`).
    name_generation: AtomicU32,
    /// What a read-only mount has served at both ends of the file.
    pub ends: ServedEnds,
    /// The directory state, or `None` if the inode is not a directory.
    pub dir: Option<Box<DirState>>,
}

/// The origin no longer has this version of the file. If the inode follows its file, another
/// client has removed or replaced that file.
const STALE: u8 = 1;
/// Another client has moved the file to an unknown location.
const LOST: u8 = 2;
/// A read has returned data, which applications or the kernel's pages may still hold.
const READ: u8 = 4;
/// See [`Inode::is_name_verified`].
const VERIFIED: u8 = 8;
/// This mount has changed the file.
const CHANGED: u8 = 16;
/// See [`Inode::number`].
const SHOWS_FILEID: u8 = 32;
const OWN_NUMBER: u8 = 64;
/// See [`Inode::has_stale_pages`].
const STALE_PAGES: u8 = 128;

impl Inode {
    fn new(id: u64, identity: Identity, name: Option<Dentry>, node: Node, stamp: Stamp, lookups: u64) -> Self {
        let kind = node.attr.kind;
        let flags = if is_provisional(&node.locator) { OWN_NUMBER } else { 0 }.into();
        Inode {
            id,
            kind,
            identity,
            state: RwLock::new(InodeState::new(name, node, stamp)),
            lookups: AtomicU64::new(lookups),
            flags,
            new_rights: AtomicU8::new(0),
            name_generation: AtomicU32::new(0),
            ends: ServedEnds::default(),
            dir: (kind == FileKind::Directory).then(Box::default),
        }
    }

    /// Returns a snapshot of the current locator, version and attributes.
    pub fn current(&self) -> Arc<InodeSnapshot> {
        self.state.read().content()
    }

    /// Records that everybody may read the version `node`.
    pub(crate) fn set_public(&self, node: &Node) {
        self.state.write().set_public(node);
    }

    /// Returns whether the cached attributes are valid, provided that their lease is held.
    pub fn is_fresh(&self) -> bool {
        self.state.read().stamp().is_fresh()
    }

    /// Returns the cached attributes.
    pub fn attr(&self) -> Attr {
        self.current().attr.clone()
    }

    /// Returns the size in bytes.
    pub fn size(&self) -> u64 {
        self.current().attr.size
    }

    /// Returns the locator with which the backend finds the file.
    pub fn locator(&self) -> Bytes {
        self.current().locator.clone()
    }

    /// Returns the inode's primary name and parent, or `None` for the root and for unlinked inodes.
    pub fn dentry(&self) -> Option<Dentry> {
        self.state.read().first()
    }

    /// Replaces the attributes and their stamp.
    pub fn set_attr(&self, attr: Attr, stamp: Stamp) {
        let mut state = self.state.write();
        let now = state.content();
        self.note_rights(&now.attr, &attr);
        state.set(Node { attr, ..now.node() }, stamp);
    }

    /// Returns all names of the inode.
    pub fn dentries(&self) -> Vec<Dentry> {
        self.state.read().names().collect()
    }

    /// Returns the path components from the mount point to this inode.
    pub fn names_from_root(&self) -> Vec<Bytes> {
        let mut names = Vec::new();
        let mut at = self.dentry();
        while let Some(d) = at {
            names.push(d.name);
            at = d.parent.dentry();
        }
        names.reverse();
        names
    }

    /// Returns the path within the mount, for use in messages. Invalid UTF-8 becomes U+FFFD.
    pub fn path(&self) -> String {
        let names = self.names_from_root();
        if names.is_empty() && self.id != ROOT_ID {
            return format!("(removed node {})", self.id);
        }
        let names: Vec<_> = names.iter().map(|name| String::from_utf8_lossy(name)).collect();
        format!("/{}", names.join("/"))
    }

    /// Returns the state for I/O on this inode, allocating it on first use.
    pub fn active(&self) -> Arc<ActiveState> {
        if let Some(active) = &self.state.read().active {
            return active.clone();
        }
        self.state.write().active()
    }

    /// Like [`Inode::active`], but allocates nothing.
    pub fn active_if_any(&self) -> Option<Arc<ActiveState>> {
        self.state.read().active.clone()
    }

    fn has(&self, flag: u8) -> bool {
        self.flags.load(Ordering::Acquire) & flag != 0
    }

    /// Sets a flag and returns true if it was not set before.
    fn set(&self, flag: u8) -> bool {
        self.flags.fetch_or(flag, Ordering::AcqRel) & flag == 0
    }

    /// Records that the kernel has read from the file.
    pub fn note_read(&self) {
        self.set(READ);
    }

    /// Records that the kernel has dropped the file's pages while nobody had it open.
    pub fn forget_reads(&self) {
        self.flags.fetch_and(!READ, Ordering::AcqRel);
    }

    /// Returns whether the kernel may hold pages of an older version, which the next open must
    /// drop.
    pub fn has_stale_pages(&self) -> bool {
        self.has(STALE_PAGES)
    }

    /// See [`Inode::has_stale_pages`].
    pub fn note_stale_pages(&self) {
        self.set(STALE_PAGES);
    }

    /// Like [`Inode::has_stale_pages`], for a caller that makes the kernel drop those pages.
    pub fn take_stale_pages(&self) -> bool {
        self.flags.fetch_and(!STALE_PAGES, Ordering::AcqRel) & STALE_PAGES != 0
    }

    /// Returns whether [`Namespace::mark_stale`] was called for this inode.
    pub fn is_stale(&self) -> bool {
        self.has(STALE)
    }

    /// Returns whether the kernel may hold pages of the file.
    pub fn was_read(&self) -> bool {
        self.has(READ)
    }

    /// Returns whether another client has moved the file to an unknown location.
    pub fn is_lost(&self) -> bool {
        self.has(LOST)
    }

    /// Increments the lookup count. Returns false if the count has already reached zero.
    fn try_add_lookup(&self) -> bool {
        self.lookups.try_update(Ordering::AcqRel, Ordering::Acquire, |n| (n > 0).then_some(n + 1)).is_ok()
    }
}

/// All inodes that the kernel may refer to.
#[derive(Debug)]
pub struct Namespace {
    mode: InodeMode,
    shards: Vec<RwLock<InodeTable>>,
    /// Maps the origin's file ids to the node ids of hard-linked and [`LOST`] files, so that all
    /// names of a file share one inode.
    linked: Mutex<HashMap<u64, u64>>,
    in_use: Mutex<VecDeque<Arc<Inode>>>,
    next_id: AtomicU64,
    count: AtomicU64,
    /// The memory that the inodes took when they were made.
    inode_bytes: AtomicU64,
    /// Each [`ActiveState`] of a packed inode has a clone.
    active: Arc<()>,
    promises: AtomicU64,
    /// See [`state::Checkpoint::lent_until_us`](efc_proto::state::Checkpoint::lent_until_us).
    lent_until_us: AtomicU64,
    journal: Option<Arc<Journal>>,
}

impl Namespace {
    /// Creates a namespace that contains only the root.
    pub fn new(root: Node, nodes: InodeMode) -> Self {
        let ns = Namespace::empty(ROOT_ID + 1, nodes);
        // The kernel never forgets the root.
        ns.insert(Arc::new(Inode::new(ROOT_ID, nodes.identity(), None, root, Stamp::now(Duration::ZERO), 1)));
        ns
    }

    fn empty(next_id: u64, nodes: InodeMode) -> Self {
        let shards = (0..SHARDS).map(|_| RwLock::default()).collect();
        Namespace {
            mode: nodes,
            shards,
            linked: Mutex::default(),
            in_use: Mutex::default(),
            next_id: AtomicU64::new(next_id),
            count: AtomicU64::new(0),
            inode_bytes: AtomicU64::new(0),
            active: Arc::default(),
            promises: AtomicU64::new(0),
            lent_until_us: AtomicU64::new(0),
            journal: None,
        }
    }

    /// Records all future changes in `journal`.
    pub fn set_journal(&mut self, journal: Arc<Journal>) {
        self.journal = Some(journal);
    }

    /// Returns the guard to hold while changing and journaling state.
    fn changing(&self) -> Option<RecursiveRwLockReadGuard<'_, ()>> {
        self.journal.as_ref().map(|j| j.changing())
    }

    /// Journals the current state of a changed inode.
    fn record(&self, inode: &Inode) {
        if let Some(journal) = &self.journal {
            journal.moved(&wire(inode));
        }
    }

    /// Returns the shard for a node id, and the id's index in that shard.
    fn shard(&self, id: u64) -> (&RwLock<InodeTable>, u64) {
        (&self.shards[(id % SHARDS) as usize], id / SHARDS)
    }

    /// Returns whether [`Inode::number`] is the origin's file id.
    pub fn shows_fileids(&self) -> bool {
        self.mode == InodeMode::Follow(Identity::Handle)
    }

    fn insert(&self, inode: Arc<Inode>) {
        if self.shows_fileids() {
            inode.set(SHOWS_FILEID);
        }
        let bytes = INODE_BYTES + inode.state.read().packed_bytes() + inode.dir.as_deref().map_or(0, size_of_val);
        let bytes = u16::try_from(bytes).unwrap_or(u16::MAX);
        self.inode_bytes.fetch_add(bytes.into(), Ordering::Relaxed);
        let (shard, number) = self.shard(inode.id);
        shard.write().insert(number, inode, bytes);
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the inode with this id.
    pub fn get(&self, id: u64) -> Option<Arc<Inode>> {
        let (shard, number) = self.shard(id);
        shard.read().get(number).cloned()
    }

    /// Returns the inode for a request and unpacks it. This may pack the oldest unpacked inode.
    pub fn in_use(&self, id: u64) -> Option<Arc<Inode>> {
        let inode = self.get(id)?;
        let is_open = inode.state.read().is_unpacked();
        if !is_open && inode.state.write().unpack() {
            let mut in_use = self.in_use.lock();
            in_use.push_back(inode.clone());
            let last = if in_use.len() > UNPACKED_MAX { in_use.pop_front() } else { None };
            drop(in_use);
            if let Some(last) = last {
                last.state.write().pack(&self.active);
            }
        }
        Some(inode)
    }

    /// Scans up to `count` ids, starting at `first`. Returns the ids that exist and the next id to
    /// scan.
    pub fn ids_from(&self, first: u64, count: u64) -> (Vec<u64>, u64) {
        let end = first.saturating_add(count).min(self.next_id.load(Ordering::Relaxed));
        let is_node = |id: &u64| {
            let (shard, number) = self.shard(*id);
            shard.read().get(number).is_some()
        };
        ((first..end).filter(is_node).collect(), end)
    }

    /// Returns the root inode.
    pub fn root(&self) -> Arc<Inode> {
        match self.get(ROOT_ID) {
            Some(root) => root,
            None => unreachable!("the root is inserted at construction and never forgotten"),
        }
    }

    /// Returns the number of inodes.
    pub fn len(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Returns the memory that the inodes and the promised numbers take, in bytes.
    pub fn bytes(&self) -> u64 {
        let active = (Arc::strong_count(&self.active) - 1) * (size_of::<ActiveState>() + ACTIVE_HEAP_BYTES);
        self.inode_bytes.load(Ordering::Relaxed) + self.promise_count() * PROMISE_BYTES + active as u64
    }

    /// Always returns false, because the root is never removed.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns whether inodes follow their files across versions.
    pub fn follows(&self) -> bool {
        matches!(self.mode, InodeMode::Follow(_))
    }

    /// Returns the inode for `name` in `dir`, which the origin describes as `node`. An existing
    /// inode is reused if it still matches.
    ///
    /// This increments the lookup count, so call it once for each entry sent to the kernel. The
    /// returned flag is true if the version has changed, which makes the kernel's pages stale.
    pub fn intern(&self, dir: &Arc<Inode>, name: &Bytes, node: &Node, stamp: Stamp) -> (Arc<Inode>, bool) {
        let Some(state) = &dir.dir else {
            unreachable!("names are interned in directories only");
        };
        let _changing = self.changing();
        let mut children = state.children.lock();
        let stamp = if state.outdates(stamp) { stamp.expired() } else { stamp };
        let known = children.get(name).and_then(|id| self.get(id));
        if let Some(known) = known {
            let now = known.current();
            let same = if self.follows() { known.may_follow(node) } else { known.is_version(&now, node) };
            if same && known.try_add_lookup() {
                if let Some(journal) = &self.journal {
                    journal.seen(known.id);
                }
                let moved = match self.mode {
                    InodeMode::Follow(_) => self.refresh(&known, node, stamp) == Update::NewVersion,
                    InodeMode::Versions(_) => {
                        // The listing of a parent can be older than a change to the directory.
                        if known.dir.is_some() && stamp.asked < now.stamp.asked {
                            return (known, false);
                        }
                        if known.dir.is_some() || now.attr != node.attr || stamp.outlasts(now.stamp) {
                            known.renew(&node.version, node.attr.clone(), stamp);
                        }
                        // A successor answers GETATTR from the journal, without asking the origin.
                        if node.attr != (Attr { atime: node.attr.atime, ..now.attr.clone() }) {
                            self.record(&known);
                        }
                        false
                    }
                };
                return (known, moved);
            }
            // An inode that stands for an old version keeps its name, because it may still be open.
            if self.follows() {
                known.state.write().remove_name(dir, name);
                self.record(&known);
            }
        }
        if let Some(other) = self.find_by_fileid(node)
            && other.try_add_lookup()
        {
            // The reply may be older than the removal of this name.
            if other.is_nameless() {
                other.invalidate();
            }
            other.state.write().add_name(Dentry { parent: dir.clone(), name: name.clone() });
            other.flags.fetch_and(!LOST, Ordering::AcqRel);
            children.insert(name, other.id);
            if !self.follows() {
                // The path of the first name may be gone, for example after its parent was renamed.
                other.relocate(node.locator.clone());
            }
            let moved = self.refresh(&other, node, stamp) == Update::NewVersion;
            if let Some(journal) = &self.journal {
                journal.seen(other.id);
            }
            self.record(&other);
            return (other, moved);
        }
        let id = self.new_id(&mut children, name);
        let dentry = Dentry { parent: dir.clone(), name: name.clone() };
        let inode = Arc::new(Inode::new(id, self.mode.identity(), Some(dentry), node.clone(), stamp, 1));
        self.insert(inode.clone());
        children.insert(name, id);
        if let Some(journal) = &self.journal {
            journal.node(&wire_new(id, dir.id, name, node));
        }
        drop(children);
        self.note_links(&inode, &node.attr);
        (inode, false)
    }

    /// Returns the inode of a name if the name cache is still valid for it and it is `wanted`.
    /// Increments the lookup count, like [`Namespace::intern`].
    pub fn find_known(
        &self,
        dir: &Inode,
        name: &[u8],
        ttl: Duration,
        wanted: impl Fn(&Inode) -> bool,
    ) -> Option<Arc<Inode>> {
        let state = dir.dir.as_ref()?;
        let _changing = self.changing();
        let children = state.children.lock();
        let inode = self.get(children.get(name)?)?;
        if inode.has(STALE) || !state.is_known(&inode, ttl) || !wanted(&inode) || !inode.try_add_lookup() {
            return None;
        }
        if let Some(journal) = &self.journal {
            journal.seen(inode.id);
        }
        Some(inode)
    }

    /// Returns the inode of a name, if the kernel knows it.
    pub fn child(&self, dir: &Inode, name: &[u8]) -> Option<Arc<Inode>> {
        let id = dir.dir.as_ref()?.children.lock().get(name)?;
        self.get(id)
    }

    /// Returns whether a lookup could still return `inode`, as far as the mount knows.
    pub fn has_name(&self, inode: &Inode) -> bool {
        let named = inode.dentry().and_then(|at| self.child(&at.parent, &at.name));
        !inode.is_stale() && named.is_some_and(|named| named.id == inode.id)
    }

    /// Returns the present and absent names that the kernel may have cached for a directory.
    /// Only the children that are `wanted` count.
    pub fn names(&self, dir: &Inode, wanted: impl Fn(&Inode) -> bool) -> Vec<Bytes> {
        let mut names = dir.dir.as_ref().map_or_else(Vec::new, |state| state.absent());
        for child in self.children(dir).into_iter().filter(|child| wanted(child)) {
            names.extend(child.state.read().names().filter(|d| d.parent.id == dir.id).map(|d| d.name));
        }
        names
    }

    /// Returns the directory at `locator`, if the kernel knows it. This scans all inodes.
    pub fn dir_at(&self, locator: &Bytes) -> Option<Arc<Inode>> {
        let is_it = |inode: &&Arc<Inode>| inode.dir.is_some() && inode.locator() == *locator;
        self.shards.iter().find_map(|shard| shard.read().iter().find(is_it).cloned())
    }

    /// Returns the children of a directory that the kernel knows.
    pub fn children(&self, dir: &Inode) -> Vec<Arc<Inode>> {
        let Some(state) = &dir.dir else { return Vec::new() };
        let ids = state.children.lock().ids();
        ids.into_iter().filter_map(|id| self.get(id)).collect()
    }

    /// Returns `top` and all its descendants that the kernel knows. Calls `enter` for each inode
    /// before it collects that inode's children.
    pub fn descend(&self, top: &Arc<Inode>, enter: impl Fn(&Inode)) -> Vec<Arc<Inode>> {
        let mut all = vec![top.clone()];
        let mut next = 0;
        while let Some(at) = all.get(next).cloned() {
            next += 1;
            enter(&at);
            all.extend(self.children(&at));
        }
        all
    }

    /// Subtracts `count` from the inode's lookup count, and returns the remaining count.
    pub fn forget(&self, id: u64, count: u64) -> u64 {
        self.forget_some(id, count, |known| {
            debug_assert!(known >= count, "kernel forgot {count} of {known} look-ups of node {id}");
            true
        })
        .unwrap_or(0)
    }

    /// Removes an inode that the kernel no longer holds and will not send FORGET for. Returns false
    /// and keeps the inode if its lookup count is no longer `count`.
    pub fn forget_all(&self, id: u64, count: u64) -> bool {
        self.forget_some(id, count, |known| known == count).is_some()
    }

    fn forget_some(&self, id: u64, count: u64, may: impl Fn(u64) -> bool) -> Option<u64> {
        let inode = self.get(id)?;
        if id == ROOT_ID {
            return None;
        }
        let _changing = self.changing();
        let take = |n: u64| (n > 0 && may(n)).then(|| n.saturating_sub(count));
        let before = inode.lookups.try_update(Ordering::AcqRel, Ordering::Acquire, take).ok()?;
        if let Some(journal) = &self.journal {
            journal.forgotten(id, count);
        }
        if before > count {
            return Some(before - count);
        }
        // The count is zero, so `try_add_lookup` cannot hand the inode out during its removal.
        let names: Vec<Dentry> = inode.state.read().names().collect();
        for d in names {
            if let Some(dir) = &d.parent.dir {
                // Only the inode knew that its entry in the listing is outdated.
                if inode.has(CHANGED) && inode.identity != Identity::Key {
                    dir.refresh();
                }
                dir.children.lock().remove_node(&d.name, id);
            }
        }
        self.trim_promises(&inode, None);
        if !self.linked.lock().is_empty() {
            let fileid = inode.current().attr.fileid;
            let mut linked = self.linked.lock();
            if linked.get(&fileid) == Some(&id) {
                linked.remove(&fileid);
            }
        }
        let (shard, number) = self.shard(id);
        if let Some(bytes) = shard.write().remove(number) {
            self.count.fetch_sub(1, Ordering::Relaxed);
            self.inode_bytes.fetch_sub(bytes.into(), Ordering::Relaxed);
        }
        Some(0)
    }

    /// Records that the origin no longer has this version. The next lookup creates a new inode,
    /// even if the listing is unchanged. Returns true on the first call.
    pub fn mark_stale(&self, inode: &Inode) -> bool {
        let first = inode.set(STALE);
        if first && let Some(journal) = &self.journal {
            journal.stale(inode.id);
        }
        first
    }

    /// Returns all inodes, sorted by id.
    pub fn all(&self) -> Vec<Arc<Inode>> {
        let mut all: Vec<_> = self.shards.iter().flat_map(|s| s.read().iter().cloned().collect::<Vec<_>>()).collect();
        all.sort_by_key(|i| i.id);
        all
    }
}
