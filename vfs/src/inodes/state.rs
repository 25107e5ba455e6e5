//! Stores the mutable state of an inode: its names, locator, version and attributes.
//!
//! A mount can have millions of inodes, so the state is normally packed (see
//! [`efc_common::packed`]). The namespace unpacks the inodes that requests are using. State that
//! only I/O or hard links need is allocated on demand, in [`ActiveState`].

use super::change::Changes;
use super::pages::PageState;
use super::served::Served;
use super::{Dentry, Inode};
use crate::share::Blocks;
use crate::streams::Streams;
use crate::validity::{Floor, Stamp};
use bytes::Bytes;
use efc_common::id::{ContentId, SourceId};
use efc_common::identity::is_provisional;
use efc_common::node::{Attr, Entry, FileKind, Node, Time};
use efc_common::packed::{base_of, pack, put_bytes, take_bytes, unpack};
use efc_common::user::Actor;
use parking_lot::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

/// An immutable snapshot of an inode's metadata. An update replaces the whole snapshot.
#[derive(Debug)]
pub struct InodeSnapshot {
    /// The locator with which the backend finds the file.
    pub locator: Bytes,
    /// The version of the file's content. Empty for directories.
    pub version: Bytes,
    /// The file's attributes.
    pub attr: Attr,
    /// When the attributes were requested, and how long they are valid.
    pub stamp: Stamp,
    /// Whether the stored mode of this version was found to let everybody read it.
    pub(crate) is_public: bool,
    /// The primary name, which is empty if the inode has no name.
    pub(super) name: Bytes,
    id: OnceLock<ContentId>,
}

impl InodeSnapshot {
    fn new(name: Bytes, node: Node, stamp: Stamp, is_public: bool) -> Arc<InodeSnapshot> {
        let Node { locator, version, attr } = node;
        Arc::new(InodeSnapshot { locator, version, attr, stamp, is_public, name, id: OnceLock::new() })
    }

    /// Returns the id of this content in the cache, computing it on first use.
    pub fn id(&self, source: SourceId) -> ContentId {
        *self.id.get_or_init(|| ContentId::new(source, &self.locator, &self.version, self.attr.size))
    }

    /// Returns `node` with this snapshot's locator, and with its file id if the node is older than
    /// that.
    pub(super) fn with_identity(&self, mut node: Node) -> Node {
        if is_provisional(&node.locator) {
            node.attr.fileid = self.attr.fileid;
        }
        Node { locator: self.locator.clone(), ..node }
    }

    fn is_version(&self, node: &Node) -> bool {
        self.version == node.version && self.locator == node.locator && self.attr.ctime == node.attr.ctime
    }

    /// Converts the snapshot to the origin's representation.
    pub fn node(&self) -> Node {
        Node { locator: self.locator.clone(), version: self.version.clone(), attr: self.attr.clone() }
    }
}

/// A parent directory and the locator prefix of its children. Siblings share it to save memory.
#[derive(Debug)]
pub(super) struct ParentDir {
    dir: Arc<Inode>,
    base: Bytes,
}

impl ParentDir {
    fn of(d: &Dentry, locator: &[u8]) -> Arc<ParentDir> {
        let base = base_of(locator, &d.name);
        let new = || Arc::new(ParentDir { dir: d.parent.clone(), base: Bytes::copy_from_slice(base) });
        let Some(state) = &d.parent.dir else { return new() };
        let mut last = state.shared_parent.lock();
        if let Some(parent) = last.upgrade().filter(|p| p.base == base) {
            return parent;
        }
        let parent = new();
        *last = Arc::downgrade(&parent);
        parent
    }
}

#[derive(Debug)]
enum Form {
    /// The stamp, the name and the node. One more byte follows if the version is public.
    Packed(Box<[u8]>),
    Unpacked(Arc<InodeSnapshot>),
}

/// The metadata and names of an inode.
#[derive(Debug)]
pub(super) struct InodeState {
    /// The parent of the primary name, or `None` if the inode has no name.
    parent: Option<Arc<ParentDir>>,
    form: Form,
    pub(super) active: Option<Arc<ActiveState>>,
}

/// The state that an inode needs only while it is in use or has several names.
#[derive(Debug, Default)]
pub struct ActiveState {
    /// The sequential read streams of the file.
    pub streams: Mutex<Streams>,
    /// The progress of prefetching the whole file, once a read has waited for the origin.
    pub blocks: Mutex<Option<Box<Blocks>>>,
    /// What the kernel's page cache may hold of the file. Lock nothing else while holding this.
    pub pages: Mutex<PageState>,
    /// Held by the READ that waits for the kernel to process all notifications.
    pub flushing: tokio::sync::Mutex<()>,
    /// With leases, writers lock this exclusively and direct readers share it. Readers thus see
    /// only complete changes that the attributes already reflect.
    pub content: Arc<tokio::sync::RwLock<()>>,
    /// Held while this mount renames the file, until the namespace has the new name.
    pub renaming: tokio::sync::Mutex<()>,
    pub(super) changes: Mutex<Changes>,
    /// Whether the file had pending changes when its leases ended. Others may not know them.
    pub may_be_unlisted: AtomicBool,
    /// The user who has last opened the file for reading, if the origin needs to know.
    pub reader: Mutex<Option<Actor>>,
    /// What a read-only mount has served of the file.
    pub served: Mutex<Served>,
    /// Held while the inode moves on to another version or file, until the kernel knows that.
    pub following: tokio::sync::Mutex<()>,
    /// Whether the file had a hidden name when a handle was last released, and so may vanish.
    pub is_vanishing: AtomicBool,
    /// The name that the inode has lost last, while it has none.
    pub(super) former: Mutex<Option<Dentry>>,
    /// Whether the file's latest rename hint has not been confirmed.
    pub has_missed_rename: AtomicBool,
    /// The locator of the directory and the name that another mount has given a lost inode.
    pub moved_to: Mutex<Option<(Bytes, Bytes)>>,
    /// The provisional locator that the inode has had.
    pub(super) born_as: Mutex<Option<Bytes>>,
    /// The server's ctime after a deferred change, and the one that programs have seen instead.
    pub(super) shown_ctime: Mutex<Option<(Time, Time)>>,
    /// The ctime of a directory before a deferred change to its names, and the time of that change.
    pub(super) deferred_names: Mutex<Option<(Time, Time)>>,
    /// The inode's names other than the primary one.
    links: Mutex<Vec<Dentry>>,
    /// Lets the namespace count the states that outlast the use of their inodes.
    counted: OnceLock<Arc<()>>,
}

impl ActiveState {
    /// Returns whether this state can be discarded without losing anything. The caller must prevent
    /// new references to it.
    fn can_discard(self: &Arc<Self>, size: u64) -> bool {
        Arc::strong_count(self) == 1
            && Arc::strong_count(&self.content) == 1
            && self.pages.lock().can_discard()
            && self.changes.lock().can_discard()
            && self.links.lock().is_empty()
            && self.served.try_lock().is_some_and(|served| served.is_empty() && served.identity.is_none())
            && self.moved_to.lock().is_none()
            && self.streams.lock().are_finished(size)
    }
}

impl InodeState {
    pub(super) fn new(first: Option<Dentry>, node: Node, stamp: Stamp) -> InodeState {
        let mut state = InodeState { parent: None, form: Form::Packed(Box::default()), active: None };
        state.put(first, node, stamp, false);
        state
    }

    pub(super) fn content(&self) -> Arc<InodeSnapshot> {
        match &self.form {
            Form::Unpacked(content) => content.clone(),
            Form::Packed(packed) => {
                let mut from = &packed[..];
                let stamp = Stamp::unpack(&mut from);
                let name = take_bytes(&mut from);
                let base = self.parent.as_ref().map_or(&[][..], |p| &p.base[..]);
                let Entry { name, node } = unpack(&mut from, base, &[name]);
                InodeSnapshot::new(name, node, stamp, !from.is_empty())
            }
        }
    }

    pub(super) fn stamp(&self) -> Stamp {
        match &self.form {
            Form::Unpacked(content) => content.stamp,
            Form::Packed(packed) => Stamp::unpack(&mut &packed[..]),
        }
    }

    /// Replaces the metadata and keeps the names.
    pub(super) fn set(&mut self, node: Node, stamp: Stamp) {
        let old = self.content();
        let old_size = old.attr.size;
        if node.attr.kind == FileKind::File && node.attr.size < old_size {
            self.active().pages.lock().shrunk();
        }
        if let Some(active) = &self.active {
            active.pages.lock().changed(&(old_size.min(node.attr.size)..old_size.max(node.attr.size)));
        }
        let is_public = old.is_public && old.is_version(&node);
        self.put(self.first(), node, stamp, is_public);
    }

    /// Records that everybody may read `node`, unless the inode has moved on to another version.
    pub(super) fn set_public(&mut self, node: &Node) {
        let now = self.content();
        if now.is_version(node) {
            self.put(self.first(), now.node(), now.stamp, true);
        }
    }

    fn put(&mut self, first: Option<Dentry>, node: Node, stamp: Stamp, is_public: bool) {
        let stamp = stamp.of(&node.attr);
        self.parent = first.as_ref().map(|d| ParentDir::of(d, &node.locator));
        let name = first.map_or_else(Bytes::new, |d| d.name);
        self.form = match self.form {
            Form::Unpacked(_) => Form::Unpacked(InodeSnapshot::new(name, node, stamp, is_public)),
            Form::Packed(_) => Form::Packed(self.packed(&name, &node, stamp, is_public)),
        };
    }

    fn packed(&self, name: &[u8], node: &Node, stamp: Stamp, is_public: bool) -> Box<[u8]> {
        // Copy the result into an exact allocation. Shrinking the buffer would fragment the heap.
        let mut out = Vec::with_capacity(512);
        stamp.pack(&mut out);
        let base = self.parent.as_ref().map_or(&[][..], |p| &p.base[..]);
        put_bytes(&mut out, name);
        pack(&mut out, base, name, node);
        out.extend(is_public.then_some(1));
        Box::from(&out[..])
    }

    /// Unpacks the state for fast access. Returns false if it was already unpacked.
    pub(super) fn unpack(&mut self) -> bool {
        let is_packed = matches!(self.form, Form::Packed(_));
        if is_packed {
            self.form = Form::Unpacked(self.content());
        }
        is_packed
    }

    /// Returns the length of the packed name and node, or zero while they are unpacked.
    pub(super) fn packed_bytes(&self) -> usize {
        if let Form::Packed(packed) = &self.form { packed.len() } else { 0 }
    }

    pub(super) fn is_unpacked(&self) -> bool {
        matches!(self.form, Form::Unpacked(_))
    }

    /// Packs the state, and frees the [`ActiveState`]. One that is still needed gets a clone of
    /// `counter`.
    pub(super) fn pack(&mut self, counter: &Arc<()>) {
        let content = self.content();
        self.form = Form::Packed(self.packed(&content.name, &content.node(), content.stamp, content.is_public));
        if self.active.as_ref().is_some_and(|u| u.can_discard(content.attr.size)) {
            self.active = None;
        }
        if let Some(active) = &self.active {
            _ = active.counted.set(counter.clone());
        }
    }

    pub(super) fn active(&mut self) -> Arc<ActiveState> {
        self.active.get_or_insert_default().clone()
    }

    /// Returns the primary name.
    pub(super) fn first(&self) -> Option<Dentry> {
        let parent = self.parent.as_ref()?;
        let name = match &self.form {
            Form::Unpacked(content) => content.name.clone(),
            Form::Packed(packed) => {
                let mut from = &packed[..];
                Stamp::unpack(&mut from);
                Bytes::copy_from_slice(take_bytes(&mut from))
            }
        };
        Some(Dentry { parent: parent.dir.clone(), name })
    }

    pub(super) fn has_name(&self) -> bool {
        self.parent.is_some()
    }

    /// Returns the node id of the primary name's parent.
    pub(super) fn dir(&self) -> Option<u64> {
        self.parent.as_ref().map(|p| p.dir.id)
    }

    /// Returns whether `test` holds for the parent of any name.
    pub(super) fn any_parent(&self, test: impl Fn(&Inode) -> bool) -> bool {
        self.parent.as_ref().is_some_and(|p| test(&p.dir)) || self.links().iter().any(|d| test(&d.parent))
    }

    /// Returns the number of running local changes, and the floor that the last one has left.
    pub(super) fn changes(&self) -> (u32, Floor) {
        let changes = self.active.as_ref().map(|u| u.changes.lock());
        changes.map_or_else(Default::default, |c| (c.running, c.ended))
    }

    pub(super) fn links(&self) -> Vec<Dentry> {
        self.active.as_ref().map_or_else(Vec::new, |u| u.links.lock().clone())
    }

    /// Returns all names, starting with the primary one.
    pub(super) fn names(&self) -> impl Iterator<Item = Dentry> {
        self.first().into_iter().chain(self.links())
    }

    pub(super) fn add_name(&mut self, new: Dentry) {
        if self.names().any(|d| d.is(&new.parent, &new.name)) {
            return;
        }
        if self.has_name() {
            self.active().links.lock().push(new);
        } else {
            self.set_first(Some(new));
        }
    }

    pub(super) fn remove_name(&mut self, dir: &Inode, name: &[u8]) {
        if let Some(active) = &self.active {
            active.links.lock().retain(|d| !d.is(dir, name));
        }
        if self.first().is_some_and(|d| d.is(dir, name)) {
            let next = self.active.as_ref().and_then(|u| u.links.lock().pop());
            self.set_first(next);
        }
    }

    fn set_first(&mut self, first: Option<Dentry>) {
        let content = self.content();
        if first.is_none() || self.active.is_some() {
            let is_nameless_file = first.is_none() && content.attr.kind == FileKind::File;
            let former = if is_nameless_file { self.first() } else { None };
            *self.active().former.lock() = former;
        }
        self.put(first, content.node(), content.stamp, content.is_public);
    }
}
