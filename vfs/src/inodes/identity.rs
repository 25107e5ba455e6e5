//! Decides which files an inode may stand for.
//!
//! [`Identity::compare`](efc_common::identity::Identity::compare) says whether a reply is of the
//! same file. This module adds what only an inode knows: what the kernel has been told about it.

use super::change::PEEKED;
use super::{Inode, InodeSnapshot};
use efc_common::identity::{Comparison, Description, Identity, Relation};
use efc_common::node::Node;

impl<'a> From<&'a InodeSnapshot> for Description<'a> {
    fn from(known: &'a InodeSnapshot) -> Description<'a> {
        Description { locator: &known.locator, version: &known.version, attr: &known.attr }
    }
}

impl Inode {
    /// Compares the file that the inode stands for with a `reply` from the origin.
    pub fn compare(&self, reply: &Node) -> Comparison {
        let comparison = self.compare_snapshot(&self.current(), reply);
        // The reply was made before the server had created the file and given it a handle.
        let has_moved = comparison.has_moved && !self.had_provisional_locator(&reply.locator);
        Comparison { has_moved, ..comparison }
    }

    /// Like [`Inode::compare`], for a caller that has locked the inode and taken its `known` state.
    pub(super) fn compare_snapshot(&self, known: &InodeSnapshot, reply: &Node) -> Comparison {
        let comparison = self.identity.compare(known, reply);
        // Another mount has described the file, and may have lied about its permissions. The kernel
        // may check by any reply that it has had, so other permissions need a new inode.
        let is_peeked = known.version == PEEKED || reply.version == PEEKED;
        if is_peeked && (comparison.rights_differ || known.attr.has_xattrs != reply.attr.has_xattrs) {
            return Comparison { relation: Relation::Incompatible, ..comparison };
        }
        comparison
    }

    /// Compares what the inode stood for `before` with what it stands for now.
    pub fn change_since(&self, before: &InodeSnapshot) -> Comparison {
        self.identity.compare(before, &*self.current())
    }

    /// Returns whether the inode still has the version and the locator that it had `before`.
    pub fn is_still(&self, before: &InodeSnapshot) -> bool {
        let change = self.change_since(before);
        change.relation == Relation::Unchanged && !change.has_moved
    }

    /// Returns whether a read-write mount may go on using this inode for `reply`.
    ///
    /// That holds for the same file. It also holds for another object with the same key, because
    /// every upload by another program is one. An open file gives up its name before that can
    /// happen (see `ops/meta/replaced.rs`).
    pub fn may_follow(&self, reply: &Node) -> bool {
        let comparison = self.compare(reply);
        match comparison.relation {
            _ if comparison.has_moved => false,
            Relation::Unchanged | Relation::NewVersion => true,
            Relation::OtherFile => {
                self.identity == Identity::Key && !comparison.rights_differ && !self.may_hide_other_rights(reply)
            }
            Relation::Incompatible => false,
        }
    }

    /// Returns whether a user could have passed the kernel's check of this inode without any right
    /// to `other`, although both have the same mode and owners. Either may have an ACL, or the
    /// check may date from before a `chmod` of the file or of a directory above it.
    fn may_hide_other_rights(&self, other: &Node) -> bool {
        let mut above = std::iter::successors(self.dentry(), |d| d.parent.dentry());
        self.current().attr.has_xattrs
            || other.attr.has_xattrs
            || self.has_new_rights()
            || above.any(|d| d.parent.has_new_rights())
    }

    /// Returns whether a read-only mount may go on using this inode for `reply`. The inode's state
    /// is `known`.
    pub(super) fn is_version(&self, known: &InodeSnapshot, reply: &Node) -> bool {
        let comparison = self.compare_snapshot(known, reply);
        if comparison.has_moved || self.is_stale() {
            return false;
        }
        if self.dir.is_some() {
            return comparison.relation != Relation::Incompatible;
        }
        // An object keeps its version in a chmod. The kernel can discard the attributes that a
        // lookup returns for a known inode, so new permissions need a new one, as on a NAS.
        comparison.relation == Relation::Unchanged && !comparison.rights_differ
    }
}
