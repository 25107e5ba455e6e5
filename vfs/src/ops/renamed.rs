//! Propagates directory renames between mounts. A process whose working directory is renamed by
//! another mount can keep using it, and `getcwd` returns the new name.
//!
//! A locator is the address of a file at the origin. If locators are paths (`file`, object stores),
//! a rename invalidates every locator below the directory. The renaming mount therefore notifies
//! the others through the masters before it releases its leases. The masters deliver messages in
//! order, so another mount learns the new location before it is granted any of those leases. To a
//! mount that misses the message, the directory appears to be removed.
//!
//! An object store renames by copying, which can take minutes. Other mounts must be able to use the
//! parent directories meanwhile, so the rename takes their leases only at its end.

use super::FsCore;
use super::change::NameInDir;
use super::freshness::{LeaseContext, RequestGuards};
use crate::AttrOut;
use crate::inodes::{Inode, ROOT_ID};
use bytes::Bytes;
use efc_client::master::MasterClient;
use efc_common::Result;
use efc_common::hint::{Hint, Renamed};
use efc_common::lease::LeaseSpec;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tracing::{debug, warn};

/// How long a rename waits for the masters to forward the message.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long `stat` waits for the lease of a bucket's directory before it asks the store instead.
const STAT_PATIENCE: Duration = Duration::from_millis(250);

/// The state for exchanging rename messages with the other mounts of a source.
pub(super) struct RenameChannel {
    master: MasterClient,
    /// A random id with which this mount recognizes its own messages.
    me: u64,
}

impl RenameChannel {
    pub(super) fn new(master: MasterClient) -> RenameChannel {
        RenameChannel { master, me: rand::random() }
    }
}

impl FsCore {
    /// Lets the tree copy a large file before its rename keeps other mounts out.
    pub(super) async fn prepare_rename(&self, from: &NameInDir, to: &NameInDir) -> Option<Box<dyn Send + Sync>> {
        let file = self.file_at(&from.dir, &from.name).pop()?;
        self.parts.changes.prepare_rename((&file.locator(), file.size()), (&to.dir.locator(), &to.name)).await
    }

    /// Acquires the guards for moving a directory of a bucket, and returns `None` for any other
    /// rename. They cover both trees, so that no other mount sees either of them half done.
    pub(super) async fn guard_subtrees(&self, from: &NameInDir, to: &NameInDir) -> Result<Option<RequestGuards>> {
        let is_directory = self.parts.namespace.child(&from.dir, &from.name).is_some_and(|moved| moved.dir.is_some());
        if !is_directory || self.leasing.is_none() || !self.parts.quirks.identifies_by_key {
            return Ok(None);
        }
        let tree = self.tree()?;
        let needs = |b: &LeaseContext| {
            let locators = [from, to].into_iter().filter_map(|at| tree.child(&at.dir.locator(), &at.name));
            locators.map(|locator| Ok(LeaseSpec::subtree(b.key_of(&locator)?))).collect()
        };
        self.acquire(&[], &needs).await.map(Some)
    }

    /// Adds the exclusive leases of both parents, which makes other mounts drop their listings. The
    /// rename has already happened, so a failure can only delay when they see it.
    pub(super) async fn add_parent_guards(&self, guards: &RequestGuards, from: &NameInDir, to: &NameInDir) {
        let needs = |b: &LeaseContext| Ok(vec![self.names_lease(b, &from.dir)?, self.names_lease(b, &to.dir)?]);
        match self.acquire(&[], &needs).await {
            Ok(parents) => guards.keep_with(parents),
            Err(e) => warn!(path = from.dir.path(), error = %e, "other mounts may see a rename late"),
        }
    }

    /// Returns the attributes of a bucket's directory whose lease is slow to come, because `ls -l`
    /// must not wait for another mount's rename. No mount stages changes to a directory, so the
    /// store is up to date. Never returns for other inodes, or if the store has no answer.
    pub(super) async fn attributes_without_lease(&self, inode: &Inode) -> AttrOut {
        if self.leasing.is_some() && inode.dir.is_some() && self.parts.source.shared_listing() {
            tokio::time::sleep(STAT_PATIENCE).await;
            if let Ok(node) = self.parts.source.getattr(&inode.locator()).await {
                self.parts.overlay.iter().for_each(|overlay| overlay.forget_attributes(&node));
                let attr = self.dir_times(inode, &node.attr).map_or(node.attr, |(attr, _)| attr);
                return AttrOut { attr: self.node_attr(inode.id, &attr), ttl: Duration::ZERO };
            }
        }
        std::future::pending().await
    }

    /// Notifies other mounts that the directory with locator `from` is now `name` in `dir`, with
    /// locator `to`.
    pub(super) async fn announce_rename(&self, from: Bytes, to: Bytes, (dir, name): (&Inode, &Bytes)) {
        let Some(leasing) = &self.leasing else { return };
        let (source, by) = (self.parts.source.id(), leasing.others.me);
        let renamed = Renamed { source, by, from, to, dir: dir.locator(), name: name.clone() };
        let hints = [Hint { renamed: Some(renamed), ..Hint::default() }];
        match tokio::time::timeout(ANNOUNCE_TIMEOUT, leasing.others.master.hint(&hints)).await {
            Ok(Ok(sessions)) => debug!(sessions, "notified other mounts of a directory rename"),
            Ok(Err(e)) => debug!(error = %e, "cannot notify other mounts of a directory rename"),
            Err(_) => debug!("timed out notifying other mounts of a directory rename"),
        }
    }

    /// Applies a directory rename that another mount has announced.
    pub(super) fn apply_remote_rename(&self, renamed: &Renamed) {
        let Some(leasing) = &self.leasing else { return };
        if renamed.source != self.parts.source.id() || renamed.by == leasing.others.me {
            return;
        }
        self.parts.changes.renamed_elsewhere(&renamed.from, &renamed.to);
        let namespace = &self.parts.namespace;
        let moved = leasing.dir_at(namespace, &renamed.from).filter(|dir| dir.id != ROOT_ID);
        let Some(moved) = moved else { return };
        namespace.moved_away(&moved, renamed.to.clone());
        if let Some(above) = self.path_of(&renamed.dir) {
            let path = above.join(OsStr::from_bytes(&renamed.name));
            let (namespace, renamed) = (namespace.clone(), renamed.clone());
            let rename = move || {
                if let (Some(old), Some(parent)) = (moved.dentry(), namespace.dir_at(&renamed.dir)) {
                    namespace.renamed((&old.parent, &old.name), (&parent, &renamed.name), renamed.to);
                }
            };
            self.parts.downstream.follow_rename(path, Box::new(rename));
        }
    }

    /// Returns the path of the directory at `locator`, relative to the mount point.
    fn path_of(&self, locator: &Bytes) -> Option<PathBuf> {
        if let Some(known) = self.parts.namespace.dir_at(locator) {
            return Some(known.names_from_root().iter().map(|name| OsStr::from_bytes(name)).collect());
        }
        let root = self.parts.namespace.root().locator();
        let below = Path::new(OsStr::from_bytes(locator)).strip_prefix(OsStr::from_bytes(&root)).ok()?;
        self.parts.source.path_locators().then(|| below.into())
    }
}
