//! Caches POSIX ACLs.
//!
//! The kernel asks for an ACL whenever somebody other than the owner uses a node, and forgets it at
//! each lookup. Most nodes have none, and those requests must not reach the origin.
//!
//! A change to an ACL moves the ctime, so an entry is valid while the ctime stays. Writes and new
//! names move it too. An inode therefore also keeps its own entry for as long as it may keep any
//! attributes.

use super::Metadata;
use super::lookup::{entries_ahead, with_others};
use crate::attribute_cache::{AttributeCache, Fact};
use crate::inodes::Inode;
use crate::ops::leases::freshness::RequestGuards;
use crate::validity::Stamp;
use bytes::Bytes;
use efc_backend::tree::{NewKind, NewNode};
use efc_common::Result;
use efc_common::acl::Acls;
use efc_common::node::{Entry, FileKind, Node, Time};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

struct CachedAcls {
    acls: Acls,
    /// The file id, the ctime and the version of the node that had them.
    of: (u64, Time, Bytes),
    /// The inode for which they were fetched, and its mode.
    owner: Option<(u64, Option<u32>)>,
}

impl Fact for CachedAcls {
    fn heap_bytes(&self) -> usize {
        [&self.acls.access, &self.acls.default].into_iter().flatten().map(|acl| size_of_val(acl.rules())).sum()
    }
}

fn identity(node: &Node) -> (u64, Time, Bytes) {
    (node.attr.fileid, node.attr.ctime, Bytes::copy_from_slice(&node.version))
}

/// The ACLs' part of the [`AttributeCache`].
pub(crate) struct AclCache {
    /// Whether the source has ACLs and the mount enforces them.
    pub(crate) is_on: bool,
    /// Whether any file has had an ACL, which the kernel may remember for longer than the cache.
    pub(crate) has_seen_any: AtomicBool,
    pub(crate) cache: Arc<AttributeCache>,
}

impl AclCache {
    /// Forgets the lists of `inode`, also those that are being fetched.
    pub(crate) fn invalidate(&self, inode: &Inode) {
        if self.is_on {
            self.cache.invalidate::<CachedAcls>(&inode.locator());
        }
    }

    pub(super) fn get(&self, node: &Node, inode: Option<u64>) -> Option<Acls> {
        let (cached, stamp) = self.cache.get::<CachedAcls>(&node.locator)?;
        let is_own = inode.is_some_and(|id| cached.owner == Some((id, node.attr.mode)));
        (is_own && stamp.of(&node.attr).is_fresh() || cached.of == identity(node)).then(|| cached.acls.clone())
    }

    /// Caches the lists that `node` had when they were requested at `stamp`.
    pub(crate) fn insert(&self, node: &Node, inode: Option<u64>, acls: Acls, stamp: Stamp) {
        if self.is_on {
            self.has_seen_any.fetch_or(acls.access.is_some() && node.attr.kind == FileKind::File, Relaxed);
            let owner = inode.map(|inode| (inode, node.attr.mode));
            self.cache.insert(&node.locator, CachedAcls { acls, of: identity(node), owner }, stamp);
        }
    }
}

impl Metadata {
    /// Returns whether a node can have extended attributes, as far as its attributes tell.
    pub(crate) fn may_have_xattrs(&self, node: &Node) -> bool {
        !self.source.shared_listing() && !self.source.is_index() || node.attr.has_xattrs || node.attr.partial
    }

    /// Returns the ACLs of `inode` if that needs no request. The caller holds its lease.
    pub(crate) fn cached_acls(&self, inode: &Inode) -> Option<Acls> {
        let node = inode.current().node();
        if !self.acls.is_on || inode.kind == FileKind::Symlink || !self.may_have_xattrs(&node) {
            return Some(Acls::default());
        }
        self.acls.get(&node, Some(inode.id)).map(|acls| with_mode(acls, &node))
    }

    /// Returns the ACLs of `inode`, whose lease `guards` hold.
    pub(crate) async fn acls_of(&self, inode: &Inode, guards: &RequestGuards) -> Result<Acls> {
        if let Some(acls) = self.cached_acls(inode)
            && (!guards.is_uncached() || !self.acls.is_on)
        {
            return Ok(acls);
        }
        let fetch = async |node: Node, inode: Option<u64>| {
            let stamp = guards.freshness.stamp();
            let acls =
                if self.may_have_xattrs(&node) { self.source.acls(&node.locator).await? } else { Acls::default() };
            self.acls.insert(&node, inode, acls.clone(), stamp);
            Ok(with_mode(acls, &node))
        };
        let others = self.nodes_ahead(inode).into_iter().map(|entry| fetch(entry.node, None));
        with_others(fetch(inode.current().node(), Some(inode.id)), others).await
    }

    /// Fetches the expired ACLs of a NAS directory beside a lookup in it, if `thread` is about to
    /// create the name. The create would wait for them.
    pub(crate) async fn renew_acls(&self, thread: u32, dir: &Inode, guards: &RequestGuards) {
        let is_writable_nas = self.writes.tree.is_some() && !self.source.path_locators();
        if !is_writable_nas || guards.is_uncached() || self.cached_acls(dir).is_some() {
            return;
        }
        if self.kernel.downstream.is_creating(thread).await {
            // The create reports any error.
            drop(self.acls_of(dir, guards).await);
        }
    }

    /// Returns the neighbours of `inode` whose lists are missing, if a program seems to be going
    /// through the listing. Files in a local directory are not worth it.
    fn nodes_ahead(&self, inode: &Inode) -> Vec<Entry> {
        let Some(d) = inode.dentry() else { return Vec::new() };
        if self.source.path_locators() && !self.source.shared_listing() {
            return Vec::new();
        }
        let Some(cached) = self.directories.cache.get(&d.parent.locator()) else { return Vec::new() };
        let is_missing = |e: &Entry| e.node.attr.kind != FileKind::Symlink && self.acls.get(&e.node, None).is_none();
        let mut ahead = entries_ahead(&cached.listing, &d.name, |_| true, is_missing);
        ahead.retain(|e| self.may_have_xattrs(&e.node) && !e.node.attr.partial);
        ahead
    }

    /// Applies the default ACL of `dir` to the mode of `new`, or else the `umask`. Returns the
    /// lists that the node inherits.
    pub(crate) async fn inherit(
        &self,
        dir: &Inode,
        new: &mut NewNode,
        umask: u32,
        guards: &RequestGuards,
    ) -> Result<Acls> {
        if matches!(new.kind, NewKind::Symlink(_)) {
            return Ok(Acls::default());
        }
        let parent = self.acls_of(dir, guards).await?;
        new.mode &= !parent.default.as_ref().map_or(umask & 0o777, |acl| !acl.mode() & 0o777);
        Ok(parent.inherited(new.mode, new.kind == NewKind::Directory))
    }
}

/// Applies any `chmod` that came after the lists.
fn with_mode(acls: Acls, node: &Node) -> Acls {
    Acls {
        access: acls.access.map(|acl| node.attr.mode.into_iter().fold(acl, |acl, mode| acl.with_mode(mode))),
        ..acls
    }
}
