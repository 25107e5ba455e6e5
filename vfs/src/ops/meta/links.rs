//! Reads the targets of symbolic links.
//!
//! The kernel caches a target for as long as it knows the inode, and an invalidation would come too
//! late for the next call. An inode therefore stands for one target, and a link that takes its name
//! gets another inode (see [`efc_common::identity::Relation::Incompatible`]). Reading a target then
//! needs no lease.
//!
//! If the link is replaced between its lookup and READLINK, ESTALE makes the kernel start again. It
//! does that only once, so for a while lookups fetch the target of a link before they reply.

use super::Metadata;
use crate::attribute_cache::{AttributeCache, Fact};
use crate::inodes::Inode;
use crate::validity::{Floor, Stamp};
use bytes::Bytes;
use efc_common::id::ContentId;
use efc_common::node::{FileKind, Node};
use efc_common::{Kind, Result};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// How long lookups fetch targets. The kernel's second attempt may first have to wait for leases.
const FETCHING_TIME: Duration = Duration::from_secs(30);

/// What this process remembers about symbolic links.
pub(crate) struct Links {
    /// The targets by version. They have their own cache, which no invalidation reaches.
    pub(crate) targets: Arc<AttributeCache>,
    /// When READLINK last came too late. Its inode may have had no name left to remember.
    missed: Mutex<Floor>,
}

impl Links {
    pub(crate) fn new(bytes: u64) -> Links {
        Links { targets: AttributeCache::new(bytes, Duration::ZERO), missed: Mutex::default() }
    }
}

impl Fact for Bytes {
    fn heap_bytes(&self) -> usize {
        self.len()
    }
}

impl Metadata {
    /// Handles READLINK.
    pub(crate) async fn readlink(&self, inode: &Inode) -> Result<Bytes> {
        let target = self.target(&inode.current().node()).await;
        if target.as_ref().is_err_and(|e| e.is(Kind::Stale)) {
            self.links.missed.lock().raise();
            self.invalidate_path(inode);
        }
        target
    }

    fn link_id(&self, link: &Node) -> Bytes {
        Bytes::copy_from_slice(&ContentId::new(self.source.id(), &link.locator, &link.version, link.attr.size).0)
    }

    async fn target(&self, link: &Node) -> Result<Bytes> {
        if let Some((target, _)) = self.links.targets.get(&self.link_id(link)) {
            return Ok(Arc::unwrap_or_clone(target));
        }
        // Copy the bytes, because a slice could keep a large reply buffer alive.
        let target = Bytes::copy_from_slice(&self.source.readlink(link).await?);
        self.links.targets.insert(&self.link_id(link), target.clone(), Stamp::now(Duration::ZERO));
        Ok(target)
    }

    /// Returns whether a lookup that has found `node` must fetch its target before it replies.
    pub(crate) fn lacks_target(&self, node: &Node) -> bool {
        node.attr.kind == FileKind::Symlink
            && self.links.missed.lock().age() < FETCHING_TIME
            && self.links.targets.get::<Bytes>(&self.link_id(node)).is_none()
    }

    /// Fetches the target that a lookup lacks, and returns whether the link is gone already.
    pub(crate) async fn is_former_link(&self, node: &Node) -> bool {
        self.lacks_target(node) && self.target(node).await.is_err_and(|e| e.is(Kind::Stale))
    }
}
