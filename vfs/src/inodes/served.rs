//! Remembers what programs may have seen of a file, and lets an inode move on while that allows it.
//!
//! The kernel serves its pages without asking, so whatever a READ has returned counts as seen. Most
//! files are read whole or not at all, and then one flag says everything.

use super::{Dentry, Inode, InodeSnapshot, LOST, Namespace, READ, STALE};
use crate::pending::ObjectIdentity;
use crate::validity::Stamp;
use bytes::Bytes;
use efc_client::peers::FileRef;
use efc_common::block::SEGMENT_BYTES;
use efc_common::identity::rights;
use efc_common::node::{Attr, Node};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire};

/// The unit in which reads are remembered. The workers cache the same unit.
pub const SEGMENT: u64 = SEGMENT_BYTES as u64;
/// One version leaves at most this many segments to compare, which is all of 16 GiB.
const WITNESSES_MAX: u64 = 1 << 16;
/// The bits of `Inode::new_rights`.
const ANY_RIGHT: u8 = 1;
const OWNER: u8 = 2;
const UNTOLD_OWNER: u8 = 4;

/// What is known about the bytes of a segment that was served.
#[derive(Debug, Clone)]
pub enum Witness {
    /// They belong to this version, which the workers may still have.
    Version(Arc<FileRef>),
    /// They have this hash.
    Hash(u64),
    /// Nobody has them any more.
    Lost,
}

/// The segments that a read-only mount has served of one inode. If there are none although the
/// inode [was read](Inode::was_read), that means all of them.
#[derive(Debug, Default)]
pub struct Served {
    /// A sparse bitmap of the segments of the current version that have no witness yet.
    recent: BTreeMap<u64, u64>,
    recent_count: u64,
    /// The end and the witness of each other segment, by its offset.
    pub witnesses: BTreeMap<u64, (u64, Witness)>,
    /// Whether the file has grown under its readers before.
    pub is_log: bool,
    /// Where the file has ended for the kernel, if it has grown since.
    pub former_end: Option<u64>,
    /// The last version that differed from what was served.
    pub rejected: Option<Bytes>,
    /// The last version that was searched for in vain.
    pub missing: Option<Bytes>,
    /// Whether only its content has identified the object under a new key. It may be another file,
    /// so its readers must see no later version.
    pub may_be_twin: bool,
    /// Whether more was served than has witnesses.
    pub is_incomplete: bool,
    /// The identity of an object, which no listing has.
    pub(crate) identity: Option<ObjectIdentity>,
}

impl Served {
    pub(super) fn is_empty(&self) -> bool {
        self.recent.is_empty() && self.witnesses.is_empty()
    }

    fn add(&mut self, range: &Range<u64>, size: u64) {
        for index in range.start / SEGMENT..range.end.div_ceil(SEGMENT) {
            let word = self.recent.entry(index / 64).or_default();
            self.recent_count += !*word >> (index % 64) & 1;
            *word |= 1 << (index % 64);
        }
        if self.witnesses.is_empty() && self.recent_count == size.div_ceil(SEGMENT) {
            self.recent = BTreeMap::new();
            self.recent_count = 0;
        }
    }
}

impl Inode {
    /// Records that `range` of the version `of` is about to be served. Returns false if the inode
    /// has moved on, so that the data must be read again.
    pub fn note_served(&self, of: &InodeSnapshot, range: &Range<u64>) -> bool {
        let active = self.active();
        let mut served = active.served.lock();
        if !self.is_still(of) {
            return false;
        }
        let is_whole = !self.set(READ) || of.attr.size <= SEGMENT;
        if !(is_whole && served.is_empty()) {
            served.add(range, of.attr.size);
        }
        true
    }

    /// Like [`Inode::note_read`], but returns false if the inode may no longer be that `file`.
    pub fn note_read_of(&self, file: &InodeSnapshot) -> bool {
        let state = self.state.read();
        let is_same = self.identity.compare(file, &*state.content()).is_same_file_in_place();
        if is_same {
            self.note_read();
        }
        is_same
    }

    /// Returns all served segments in order. `file` is the current version.
    pub fn witnesses(&self, file: FileRef) -> Vec<(Range<u64>, Witness)> {
        let active = self.active();
        let file = Arc::new(file);
        let served = &mut *active.served.lock();
        let is_whole = served.is_empty() && self.was_read();
        let count = if is_whole { file.size.div_ceil(SEGMENT) } else { std::mem::take(&mut served.recent_count) };
        let step = count.div_ceil(WITNESSES_MAX).max(1) as usize;
        served.is_incomplete |= step > 1;
        let indexes = if is_whole {
            Vec::from_iter((0..count).rev().step_by(step))
        } else {
            let bits = |(at, word): (u64, u64)| (0..64).filter(move |n| word >> n & 1 == 1).map(move |n| at * 64 + n);
            let all = std::mem::take(&mut served.recent).into_iter().flat_map(bits);
            all.rev().step_by(step).collect()
        };
        for start in indexes.into_iter().map(|index| index * SEGMENT) {
            let end = file.size.min(start + SEGMENT);
            if !matches!(served.witnesses.get(&start), Some((known, Witness::Hash(_))) if *known == end) {
                served.witnesses.insert(start, (end, Witness::Version(file.clone())));
            }
        }
        served.witnesses.iter().map(|(start, (end, witness))| (*start..*end, witness.clone())).collect()
    }

    /// Replaces the attributes and their stamp, unless the inode has left `version`.
    pub fn renew(&self, version: &Bytes, attr: Attr, stamp: Stamp) {
        let mut state = self.state.write();
        let now = state.content();
        if now.version == version {
            self.note_rights(&now.attr, &attr);
            state.set(Node { attr, ..now.node() }, stamp);
        }
    }

    /// Replaces the version with another name for the same content.
    pub fn set_version(&self, version: Bytes) {
        let mut state = self.state.write();
        let now = state.content();
        state.set(Node { version, ..now.node() }, now.stamp);
    }

    pub(super) fn note_rights(&self, old: &Attr, new: &Attr) {
        if !old.partial && rights(old) != rights(new) {
            self.new_rights.fetch_or(ANY_RIGHT, AcqRel);
        }
    }

    /// Records the owner in a reply from the origin.
    pub(super) fn note_owner(&self, old: &Attr, new: &Attr) {
        if !old.partial && old.uid != new.uid {
            self.new_rights.fetch_or(OWNER | UNTOLD_OWNER, AcqRel);
        }
    }

    /// Returns whether the mode or an owner has changed since the inode was made.
    pub fn has_new_rights(&self) -> bool {
        self.new_rights.load(Acquire) & ANY_RIGHT != 0
    }

    /// Returns whether another client has changed the owner since then.
    pub fn has_new_owner(&self) -> bool {
        self.new_rights.load(Acquire) & OWNER != 0
    }

    /// Returns whether the kernel has got no attributes since such a change.
    pub fn is_owner_untold(&self) -> bool {
        self.new_rights.load(Acquire) & UNTOLD_OWNER != 0
    }

    /// Records that the kernel is about to get the attributes.
    pub fn tell_owner(&self) {
        if self.is_owner_untold() {
            self.new_rights.fetch_and(!UNTOLD_OWNER, AcqRel);
        }
    }

    /// Returns the inode's name, or the last one that it had.
    pub fn last_dentry(&self) -> Option<Dentry> {
        self.dentry().or_else(|| self.active().former.lock().clone())
    }
}

impl Namespace {
    /// Moves an inode of a read-only mount on to the version `node`. Returns false if anything has
    /// been served since [`Inode::witnesses`].
    pub fn advance(&self, inode: &Inode, node: Node, stamp: Stamp) -> bool {
        let _changing = self.changing();
        let active = inode.active();
        let served = active.served.lock();
        if !served.recent.is_empty() || served.is_empty() && inode.was_read() {
            return false;
        }
        inode.note_rights(&inode.attr(), &node.attr);
        inode.state.write().set(node, stamp);
        self.record(inode);
        true
    }

    /// Like [`Namespace::advance`], whatever has been served. The caller must drop the pages.
    pub fn restart(&self, inode: &Inode, node: Node, stamp: Stamp) {
        let _changing = self.changing();
        let active = inode.active();
        let mut served = active.served.lock();
        *served = Served { identity: served.identity, ..Served::default() };
        inode.note_rights(&inode.attr(), &node.attr);
        inode.state.write().set(node, stamp);
        self.record(inode);
    }

    /// Makes an inode of a read-write mount stand for `node`, which has taken its name `at`. The
    /// inode is lost if that name has another one by now. Returns false if it has been read.
    pub fn rebind(&self, inode: &Inode, at: Dentry, node: Node) -> bool {
        let _changing = self.changing();
        let Some(dir) = &at.parent.dir else { return false };
        let mut children = dir.children.lock();
        let mut state = inode.state.write();
        if inode.was_read() || !state.links().is_empty() {
            return false;
        }
        // Replies about the former file may still be on their way.
        state.active().changes.lock().ended.raise();
        if node.attr.size > state.content().attr.size {
            state.active().pages.lock().grown();
        }
        let stamp = state.stamp().expired();
        state.set(node, stamp);
        inode.flags.fetch_and(!(STALE | LOST), AcqRel);
        if children.get(&at.name).is_none_or(|id| id == inode.id) {
            children.insert(&at.name, inode.id);
            state.add_name(at.clone());
        } else {
            state.remove_name(&at.parent, &at.name);
            inode.set(LOST);
        }
        drop((state, children));
        self.linked.lock().retain(|_, id| *id != inode.id);
        self.record(inode);
        true
    }
}
