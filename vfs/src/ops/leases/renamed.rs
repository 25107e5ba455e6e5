//! Propagates directory renames between mounts. A process whose working directory is renamed by
//! another mount can keep using it, and `getcwd` returns the new name. An open object follows too.
//!
//! A locator is the address of a file at the origin. If locators are paths (`file`, object stores),
//! a rename invalidates every locator below the directory. The renaming mount therefore notifies
//! the others through the masters before it releases its leases. The masters deliver messages in
//! order, so another mount learns the new location before it is granted any of those leases. To a
//! mount that misses the message, the directory appears to be removed.
//!
//! Any client can send such a message, also one without rights at the origin. A mount therefore
//! follows a rename only after the origin has confirmed it.

use super::freshness::LeaseContext;
use super::recall::Recalls;
use crate::Origin;
use crate::errors::unless_gone;
use crate::inodes::{Inode, ROOT_ID};
use crate::pending::{has_moved, split};
use bytes::Bytes;
use efc_backend::DynBackend;
use efc_backend::objects::DynObjects;
use efc_client::master::MasterClient;
use efc_common::Result;
use efc_common::access::may_climb;
use efc_common::hint::Renamed;
use efc_common::node::Node;
use efc_common::user::Actor;
use parking_lot::Mutex;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tracing::info;

/// The state for exchanging rename messages with the other mounts of a source.
pub(crate) struct RenameChannel {
    pub(crate) master: MasterClient,
    /// A random id with which this mount recognizes its own messages.
    pub(crate) me: u64,
    /// The origin, if it is a bucket.
    bucket: Option<(DynObjects, DynBackend)>,
    /// The locators of the last rename that the origin has not confirmed. The directory may have
    /// moved on before the check, and the next message then says where.
    unconfirmed: Mutex<Option<(Bytes, Bytes)>>,
}

impl RenameChannel {
    pub(crate) fn new(master: MasterClient, origin: &Origin) -> RenameChannel {
        let bucket = origin.objects.clone().map(|objects| (objects, origin.backend.clone()));
        RenameChannel { master, me: rand::random(), bucket, unconfirmed: Mutex::default() }
    }
}

impl Recalls {
    /// Applies a directory rename that another mount has announced, if the origin confirms it.
    pub(crate) async fn apply_remote_rename(&self, renamed: &Renamed) {
        let Some(leasing) = &self.leasing.strict else { return };
        if renamed.source != self.source.id() || renamed.by == leasing.others.me || !self.stays_inside(renamed) {
            return;
        }
        if self.source.shared_listing() && !renamed.from.ends_with(b"/") {
            return self.follow_object(leasing, renamed).await.unwrap_or_default();
        }
        let (via, to) = (&renamed.from, &renamed.to);
        let known_at = |locator: &Bytes| leasing.dir_at(&self.namespace, locator).filter(|dir| dir.id != ROOT_ID);
        let earlier = leasing.others.unconfirmed.lock().take_if(|(_, end)| *end == *via);
        let from = &earlier.filter(|_| known_at(via).is_none()).map_or(via.clone(), |(start, _)| start);
        let moved = known_at(from);
        let is_true = match (&self.writes.overlay, &moved, &leasing.others.bucket) {
            (Some(overlay), ..) => overlay.follow_rename([from, via, to], moved.as_deref()).await,
            (None, None, _) => Ok(false),
            // Only a write shows whether a store moves directories by itself.
            (None, Some(moved), Some((objects, backend))) => {
                has_moved((&**objects, &**backend), [from, via, to], moved.stored_time(), async { Ok(false) }).await
            }
            (None, Some(moved), None) => self.has_new_name(moved, renamed).await,
        };
        let Some(moved) = moved else { return };
        if !matches!(is_true, Ok(true)) {
            *leasing.others.unconfirmed.lock() = Some((from.clone(), to.clone()));
            return info!(path = moved.path(), ?is_true, "the origin does not confirm an announced rename");
        }
        self.namespace.moved_away(&moved, renamed.to.clone());
        if let Some(above) = self.path_of(&renamed.dir) {
            let path = above.join(OsStr::from_bytes(&renamed.name));
            let (namespace, renamed) = (self.namespace.clone(), renamed.clone());
            let rename = move || {
                if let (Some(old), Some(parent)) = (moved.dentry(), namespace.dir_at(&renamed.dir)) {
                    namespace.renamed((&old.parent, &old.name), (&parent, &renamed.name), renamed.to);
                }
            };
            self.kernel.downstream.follow_rename(path, Box::new(rename));
        }
    }

    /// Lets an open object follow its rename, if its file id has moved from one key to the other.
    async fn follow_object(&self, leasing: &LeaseContext, renamed: &Renamed) -> Option<()> {
        let (overlay, Renamed { from: via, to, dir, name, .. }) = (self.writes.overlay.as_ref()?, renamed);
        let open_at = |key: &Bytes| {
            let (dir, name) = split(key);
            let named = leasing.dir_at(&self.namespace, &dir).and_then(|dir| self.namespace.child(&dir, &name));
            let lost = || self.files.inodes().into_iter().find(|inode| inode.is_lost() && inode.locator() == key);
            named.or_else(lost).filter(|known| self.files.any(known.id).is_some_and(|file| file.is_clean()))
        };
        let earlier = leasing.others.unconfirmed.lock().take_if(|(_, end)| *end == *via);
        let inode = open_at(via).or_else(|| open_at(&earlier?.0))?;
        let old = inode.current();
        let is_it = |node: &Node| inode.has_same_fileid(node) && self.meta.shows_alike(&old.attr, &node.attr);
        let find = async |key: &Bytes| {
            let found = unless_gone(self.source.getattr(key).await);
            found.map(|node| node.inspect(|node| overlay.forget_attributes(node)).filter(is_it))
        };
        let (Ok(None), Ok(Some(node))) = futures::join!(find(&old.locator), find(to)) else {
            *leasing.others.unconfirmed.lock() = Some((old.locator.clone(), to.clone()));
            return None;
        };
        overlay.follow_file(&old.locator, to).await;
        match inode.dentry().zip(leasing.dir_at(&self.namespace, dir)) {
            Some((at, parent)) => self.meta.renamed((&at.parent, &at.name), (&parent, name), &node),
            None => {
                self.namespace.relocate(&inode, to.clone());
                self.namespace.detach_name(&inode);
            }
        }
        inode.invalidate();
        self.handover.commit_journal();
        self.leasing.hold_open_lease_later(&inode);
        Some(())
    }

    /// Returns whether a file system has the directory `moved` under its announced name.
    async fn has_new_name(&self, moved: &Inode, renamed: &Renamed) -> Result<bool> {
        let known = moved.attr();
        let found = Actor::owning(&known).run(self.source.lookup(&renamed.dir, &renamed.name)).await?;
        Ok(found.locator == renamed.to && found.attr.fileid == known.fileid && known.fileid != 0)
    }

    fn stays_inside(&self, Renamed { from, to, dir, name, .. }: &Renamed) -> bool {
        if !self.source.path_locators() {
            return to == from;
        }
        let root = self.namespace.root().locator();
        let [root, path, dir, name] = [&root, to, dir, name].map(|bytes| Path::new(OsStr::from_bytes(bytes)));
        path.parent() == Some(dir)
            && path.file_name() == Some(name.as_os_str())
            && dir.starts_with(root)
            && !may_climb(to)
    }

    /// Returns the path of the directory at `locator`, relative to the mount point.
    fn path_of(&self, locator: &Bytes) -> Option<PathBuf> {
        if let Some(known) = self.namespace.dir_at(locator) {
            return Some(known.names_from_root().iter().map(|name| OsStr::from_bytes(name)).collect());
        }
        let root = self.namespace.root().locator();
        let below = Path::new(OsStr::from_bytes(locator)).strip_prefix(OsStr::from_bytes(&root)).ok()?;
        self.source.path_locators().then(|| below.into())
    }
}
