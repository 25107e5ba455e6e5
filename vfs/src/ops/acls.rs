//! Caches POSIX ACLs.
//!
//! The kernel asks for an ACL whenever somebody other than the owner uses a node, and forgets it at
//! each lookup. Most nodes have none, and those requests must not reach the origin.
//!
//! A change to an ACL moves the ctime, so an entry is valid while the ctime stays. Writes and new
//! names move it too. An inode therefore also keeps its own entry for as long as it may keep any
//! attributes.

use super::freshness::RequestGuards;
use super::meta::Metadata;
use crate::inodes::Inode;
use crate::validity::{Floor, Stamp};
use bytes::Bytes;
use efc_backend::tree::{NewKind, NewNode};
use efc_common::Result;
use efc_common::acl::Acls;
use efc_common::node::{FileKind, Node, Time};
use futures::future::{join, join_all};
use moka::sync::Cache;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The memory limit of the cache.
const CACHE_BYTES_MAX: u64 = 16 << 20;
/// The number of entries whose lists are fetched together while a program follows a listing.
const ENTRIES_AHEAD: usize = 64;
/// How long a request waits for the lists of other nodes.
const AHEAD_TIMEOUT: Duration = Duration::from_secs(1);

struct CachedAcls {
    acls: Acls,
    /// The file id, the ctime and the version of the node that had them.
    of: (u64, Time, Bytes),
    /// The inode for which they were fetched, its mode, and when.
    owner: Option<(u64, Option<u32>, Stamp)>,
}

fn identity(node: &Node) -> (u64, Time, Bytes) {
    (node.attr.fileid, node.attr.ctime, Bytes::copy_from_slice(&node.version))
}

/// The ACLs of one source, by locator.
pub(super) struct AclCache {
    /// Whether the source has ACLs and the mount enforces them.
    pub(super) is_on: bool,
    cache: Cache<Bytes, Arc<CachedAcls>>,
    floor: Mutex<Floor>,
}

impl AclCache {
    pub(super) fn new(is_on: bool) -> AclCache {
        let weigh = |locator: &Bytes, cached: &Arc<CachedAcls>| {
            let lists = [&cached.acls.access, &cached.acls.default].into_iter().flatten();
            (locator.len() + 400 + lists.map(|acl| size_of_val(acl.rules())).sum::<usize>()) as u32
        };
        let cache = Cache::builder().weigher(weigh).max_capacity(CACHE_BYTES_MAX).build();
        AclCache { is_on, cache, floor: Mutex::default() }
    }

    /// Forgets the lists of `inode`, also those that are being fetched.
    pub(super) fn invalidate(&self, inode: &Inode) {
        if self.is_on {
            let mut floor = self.floor.lock();
            floor.raise();
            self.cache.invalidate(&inode.locator());
        }
    }

    fn get(&self, node: &Node, inode: Option<u64>) -> Option<Acls> {
        let cached = self.cache.get(&node.locator)?;
        let is_own = cached.owner.is_some_and(|(owner, mode, stamp)| {
            (Some(owner), mode) == (inode, node.attr.mode) && stamp.of(&node.attr).is_fresh()
        });
        (is_own || cached.of == identity(node)).then(|| cached.acls.clone())
    }

    /// Caches the lists that `node` had when they were requested at `stamp`.
    pub(super) fn insert(&self, node: &Node, inode: Option<u64>, acls: Acls, stamp: Stamp) {
        let floor = self.floor.lock();
        let owner = inode.filter(|_| floor.admits(stamp.asked)).map(|inode| (inode, node.attr.mode, stamp));
        if self.is_on {
            self.cache.insert(
                Bytes::copy_from_slice(&node.locator),
                Arc::new(CachedAcls { acls, of: identity(node), owner }),
            );
        }
    }
}

impl Metadata {
    /// Returns whether a node can have extended attributes, as far as its attributes tell.
    pub(super) fn may_have_xattrs(&self, node: &Node) -> bool {
        !self.source.shared_listing() || node.attr.has_xattrs || node.attr.partial
    }

    /// Returns the ACLs of `inode` if that needs no request. The caller holds its lease.
    pub(super) fn cached_acls(&self, inode: &Inode) -> Option<Acls> {
        let node = inode.current().node();
        if !self.acls.is_on || inode.kind == FileKind::Symlink || !self.may_have_xattrs(&node) {
            return Some(Acls::default());
        }
        self.acls.get(&node, Some(inode.id)).map(|acls| with_mode(acls, &node))
    }

    /// Returns the ACLs of `inode`, whose lease `guards` hold.
    pub(super) async fn acls_of(&self, inode: &Inode, guards: &RequestGuards) -> Result<Acls> {
        if let Some(acls) = self.cached_acls(inode).filter(|_| !guards.is_uncached() || !self.acls.is_on) {
            return Ok(acls);
        }
        let fetch = async |node: Node, inode: Option<u64>| {
            let stamp = guards.freshness.stamp();
            let acls =
                if self.may_have_xattrs(&node) { self.source.acls(&node.locator).await? } else { Acls::default() };
            self.acls.insert(&node, inode, acls.clone(), stamp);
            Ok(with_mode(acls, &node))
        };
        let others = join_all(self.nodes_ahead(inode).into_iter().map(|node| fetch(node, None)));
        join(fetch(inode.current().node(), Some(inode.id)), tokio::time::timeout(AHEAD_TIMEOUT, others)).await.0
    }

    /// Returns the neighbours of `inode` whose lists are missing, if a program seems to be going
    /// through the listing. Files in a local directory are not worth it.
    fn nodes_ahead(&self, inode: &Inode) -> Vec<Node> {
        let Some(d) = inode.dentry().filter(|_| !self.source.path_locators() || self.source.shared_listing()) else {
            return Vec::new();
        };
        let Some(cached) = self.directories.cache.get(&d.parent.locator()) else { return Vec::new() };
        let is_missing = |node: &Node| node.attr.kind != FileKind::Symlink && self.acls.get(node, None).is_none();
        let (mut before, after) = cached.listing.around(&d.name);
        if before.next().is_some_and(|entry| is_missing(&entry.node)) {
            return Vec::new();
        }
        let nodes = after.take(ENTRIES_AHEAD).map(|entry| entry.node);
        nodes.filter(|node| self.may_have_xattrs(node) && !node.attr.partial && is_missing(node)).collect()
    }

    /// Applies the default ACL of `dir` to the mode of `new`, or else the `umask`. Returns the
    /// lists that the node inherits.
    pub(super) async fn inherit(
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
