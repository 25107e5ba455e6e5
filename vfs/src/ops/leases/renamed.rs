//! Propagates renames between mounts. A process whose working directory is renamed by another mount
//! can keep using it, and `getcwd` returns the new name. An open file follows too, because all its
//! leases go by its name.
//!
//! A locator is the address of a file at the origin. If locators are paths (`file`, object stores),
//! a rename invalidates every locator below the directory. The renaming mount therefore notifies
//! the others through the masters before it releases its leases. The masters deliver messages in
//! order, so another mount learns the new location before it is granted any of those leases. To a
//! mount that misses the message, the directory appears to be removed. Its open files are searched
//! for (see `missed.rs`).
//!
//! Any client can send such a message, also one without rights at the origin. A mount therefore
//! follows a rename only after the origin has confirmed it.

use super::freshness::LeaseContext;
use super::missed::Trail;
use super::recall::Recalls;
use crate::errors::unless_gone;
use crate::inodes::change::moved_below;
use crate::inodes::{Dentry, Inode, ROOT_ID};
use crate::ops::meta::Metadata;
use crate::ops::meta::invalidate::Outdated;
use crate::pending::{Overlay, has_moved, was_at};
use crate::validity::Floor;
use crate::{Notification, Origin};
use bytes::Bytes;
use efc_backend::DynBackend;
use efc_backend::objects::DynObjects;
use efc_client::master::MasterClient;
use efc_common::Result;
use efc_common::access::may_climb;
use efc_common::hint::Renamed;
use efc_common::identity::implied_id;
use efc_common::node::Node;
use efc_common::user::Actor;
use parking_lot::Mutex;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::info;

/// How long a rename and a recall wait for open files to follow. A flood of messages must not make
/// this mount miss its recalls.
pub(crate) const FOLLOW_TIMEOUT: Duration = Duration::from_secs(5);
const FOLLOW_POLL: Duration = Duration::from_millis(1);

/// A file, with its name and the locator of its directory.
pub(super) struct FoundFile {
    pub(super) dir: Bytes,
    pub(super) name: Bytes,
    pub(super) node: Node,
}

/// The state for exchanging rename messages with the other mounts of a source.
pub(crate) struct RenameChannel {
    pub(crate) master: MasterClient,
    /// A random id with which this mount recognizes its own messages.
    pub(crate) me: u64,
    /// The origin, if it is a bucket.
    pub(super) bucket: Option<(DynObjects, DynBackend)>,
    /// The old and the new locator of the directory in which a search has last found a file.
    pub(super) last_found: Mutex<Option<(Bytes, Bytes)>>,
    /// The locators of the last rename that the origin has not confirmed. The directory may have
    /// moved on before the check, and the next message then says where.
    unconfirmed: Mutex<Option<(Bytes, Bytes)>>,
    /// Each file that has followed a rename holds a clone, until it has its new open lease.
    following: Arc<()>,
    /// Each first lock on an object holds a clone, until the masters have it.
    pub(crate) locking: Arc<()>,
    /// Raised when a directory of a bucket moves. The open leases below it take a moment to follow.
    pub(crate) directory_moved: Mutex<Floor>,
}

impl RenameChannel {
    pub(crate) fn new(master: MasterClient, origin: &Origin) -> RenameChannel {
        let bucket = origin.objects.clone().map(|objects| (objects, origin.backend.clone()));
        RenameChannel {
            master,
            me: rand::random(),
            bucket,
            last_found: Mutex::default(),
            unconfirmed: Mutex::default(),
            following: Arc::default(),
            locking: Arc::default(),
            directory_moved: Mutex::default(),
        }
    }
}

impl LeaseContext {
    /// Waits until the open files have followed the rename hints that have arrived so far.
    pub(crate) async fn finish_following(&self) {
        let begun = Instant::now();
        let is_following = || self.leases.has_renames() || Arc::strong_count(&self.others.following) > 1;
        while is_following() && begun.elapsed() < FOLLOW_TIMEOUT {
            sleep(FOLLOW_POLL).await;
        }
    }
}

impl Metadata {
    /// Outdates what this process has cached at and below a directory whose locator has changed,
    /// and with it the keys of all leases there. Returns the inodes whose attributes were valid.
    pub(crate) fn outdate_tree(&self, top: &Arc<Inode>) -> Vec<Arc<Inode>> {
        let mut inodes = self.namespace.descend(top, |inode| self.invalidate(inode, Outdated::Replies));
        inodes.retain(|inode| {
            let was_valid = inode.is_name_verified() || inode.is_fresh();
            self.invalidate(inode, Outdated::Names);
            self.invalidate(inode, Outdated::Identity);
            was_valid
        });
        inodes
    }

    /// Moves an open file that has lost the name `former` to the place where the origin has it.
    pub(super) fn move_open_file(
        &self,
        leasing: &LeaseContext,
        inode: &Arc<Inode>,
        former: Option<Dentry>,
        FoundFile { dir, name, node }: FoundFile,
    ) {
        if inode.is_lost() {
            // No lease may have covered its pages, and the lease of its new name would vouch for
            // them.
            self.kernel.mark_pages_stale(inode);
        }
        match former.clone().zip(leasing.dir_at(&self.namespace, &dir)) {
            Some((at, parent)) => self.renamed((&at.parent, &at.name), (&parent, &name), &node),
            None => {
                self.namespace.relocate(inode, node.locator);
                self.namespace.detach_moved(inode, Some((dir, name)));
            }
        }
        inode.invalidate();
        self.files.with_trail(inode.id, |trail| *trail = Trail::default());
        // No recall has ended the old name, and a new writer there must not get this file.
        if let Some(at) = former
            && self.leasing.strict.is_none()
        {
            self.invalidate(&at.parent, Outdated::Names);
            self.invalidate_path(inode);
            self.kernel.notify(Notification::ExpireEntry { parent: at.parent.id, name: at.name });
        }
        self.handover.commit_journal();
        self.leasing.hold_open_lease_with(inode, leasing.others.following.clone());
    }
}

impl Recalls {
    /// Applies another mount's rename hint, if the origin confirms it.
    pub(crate) async fn apply_remote_rename(&self, renamed: &Renamed) {
        let Some(leasing) = self.leasing.any() else { return };
        if renamed.source != self.source.origin() || renamed.by == leasing.others.me || !self.stays_inside(renamed) {
            return;
        }
        let is_object = self.source.shared_listing() && !renamed.from.ends_with(b"/");
        if self.follow_files(leasing, renamed).await || is_object || self.leasing.strict.is_none() {
            return;
        }
        let via = &renamed.from;
        let to = &renamed.to;
        if self.source.shared_listing() {
            leasing.others.directory_moved.lock().raise();
        }
        let known_at = |locator: &Bytes| leasing.dir_at(&self.namespace, locator).filter(|dir| dir.id != ROOT_ID);
        let earlier = leasing.others.unconfirmed.lock().take_if(|(_, end)| *end == *via);
        let from = match &earlier {
            Some((start, _)) if known_at(via).is_none() => start,
            _ => via,
        };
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
            return info!(path = moved.path(), ?is_true, "the origin does not confirm a rename hint");
        }
        self.namespace.moved_away(&moved, renamed.to.clone());
        if from != to {
            // The rename has recalled the leases, but requests may have used the old place since.
            self.meta.outdate_tree(&moved);
        }
        self.leasing.hold_open_leases_below(to);
        if let Some(above) = self.path_of(&renamed.dir) {
            let path = above.join(OsStr::from_bytes(&renamed.name));
            let namespace = self.namespace.clone();
            let renamed = renamed.clone();
            let rename = move || {
                if let (Some(old), Some(parent)) = (moved.dentry(), namespace.dir_at(&renamed.dir)) {
                    namespace.renamed((&old.parent, &old.name), (&parent, &renamed.name), renamed.to);
                }
            };
            self.kernel.downstream.follow_rename(path, Box::new(rename));
        }
    }

    /// Lets the open files follow that a rename has moved, unless a known directory takes them
    /// along. Returns whether one of them was renamed itself.
    async fn follow_files(&self, leasing: &LeaseContext, Renamed { from: via, to, dir, name, .. }: &Renamed) -> bool {
        let earlier = leasing.others.unconfirmed.lock().clone().filter(|(_, end)| end == via).map(|(start, _)| start);
        let mut is_file = false;
        for inode in self.files.inodes().into_iter().filter(|inode| !inode.is_stale()) {
            let was = inode.locator();
            if was == via || Some(&was) == earlier.as_ref() {
                is_file = true;
                let active = inode.active();
                active.has_missed_rename.store(true, SeqCst);
                if self.follow_file(leasing, &inode, to, dir, name).await {
                    active.has_missed_rename.store(false, SeqCst);
                } else {
                    *leasing.others.unconfirmed.lock() = Some((was, to.clone()));
                }
            } else if let Some(to) = moved_below(&was, via, to)
                && inode.is_lost()
                && self.source.path_locators()
            {
                let (dir, name) = leasing.split(&to);
                self.follow_file(leasing, &inode, &to, &dir, &name).await;
            }
        }
        is_file
    }

    /// Lets an open file follow to the locator `to`, if the origin has it there as `name` in `dir`.
    async fn follow_file(
        &self,
        leasing: &LeaseContext,
        inode: &Arc<Inode>,
        to: &Bytes,
        dir: &Bytes,
        name: &Bytes,
    ) -> bool {
        let found = match &self.writes.overlay {
            Some(overlay) => {
                self.follow_object(leasing, &**overlay, inode, to).await.map(|node| (inode.dentry(), node))
            }
            None => self.meta.name_checker(inode).run(self.confirm_move(inode, to, dir, name)).await,
        };
        let Some((former, node)) = found else { return false };
        self.meta.move_open_file(leasing, inode, former, FoundFile { dir: dir.clone(), name: name.clone(), node });
        true
    }

    /// Checks that a file system has a file at its new place. Returns its node there, and the name
    /// that it has lost if it had any.
    async fn confirm_move(
        &self,
        inode: &Inode,
        to: &Bytes,
        dir: &Bytes,
        name: &Bytes,
    ) -> Option<(Option<Dentry>, Node)> {
        let node = self
            .source
            .lookup(dir, name)
            .await
            .ok()
            .filter(|node| node.locator == to && inode.compare(node).is_proven_same_file())?;
        // The message may be about another hard link, or name the same place in another way.
        for at in inode.dentries() {
            let there = unless_gone(self.source.lookup(&at.parent.locator(), &at.name).await).ok()?;
            if there.is_none_or(|node| !inode.compare(&node).is_proven_same_file()) {
                return Some((Some(at), node));
            }
        }
        inode.is_nameless().then_some((None, node))
    }

    /// Redirects an open object if its file id has moved to the key `to`, and returns its node.
    async fn follow_object(
        &self,
        leasing: &LeaseContext,
        overlay: &dyn Overlay,
        inode: &Inode,
        to: &Bytes,
    ) -> Option<Node> {
        let old = self.files.any(inode.id).filter(|file| file.is_clean()).map(|_| inode.current())?;
        let find = async |key: &Bytes| {
            let found = unless_gone(self.source.getattr(key).await);
            found.map(|node| {
                node.inspect(|node| overlay.forget_attributes(node))
                    .filter(|node| inode.compare(node).is_proven_same_file())
            })
        };
        let (Ok(None), Ok(Some(node))) = futures::join!(find(&old.locator), find(to)) else { return None };
        // Identical uploads share an id, and one with other rights must not pass for this file.
        if old.attr.fileid == implied_id(&old.version) && !self.meta.shows_alike(&old.attr, &node.attr) {
            let (_, metadata) = leasing.others.bucket.as_ref()?.0.head(to).await.ok()?;
            was_at(&metadata, to, &old.locator).then_some(())?;
        }
        overlay.follow_file(&old.locator, to).await;
        Some(node)
    }

    /// Returns whether a file system has the directory `moved` under the name in its hint.
    async fn has_new_name(&self, moved: &Inode, renamed: &Renamed) -> Result<bool> {
        let known = moved.attr();
        let found = Actor::owning(&known).run(self.source.lookup(&renamed.dir, &renamed.name)).await?;
        Ok(found.locator == renamed.to && moved.compare(&found).is_proven_same_file())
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
