//! Raises the floors of cached metadata (see [`crate::validity`]).
//!
//! Recalls, lost sessions, refreshes, this mount's own changes and ESTALE all end in
//! [`Metadata::invalidate`]. The caller then tells the kernel, because only the caller knows
//! whether it may wait for the kernel's locks.

use super::Metadata;
use crate::Notification;
use crate::inodes::Inode;
use std::sync::Arc;
use std::time::Duration;

/// The minimum interval between two relistings of a directory that are triggered by stale files.
const RELIST_PAUSE: Duration = Duration::from_secs(1);

/// What can no longer be believed about an inode.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Outdated {
    /// Its attributes.
    Attributes,
    /// Its attributes, and that its name still refers to it.
    Identity,
    /// Its listing and the results of lookups, if it is a directory.
    Names,
    /// What this mount's attempt to change a directory's names has affected. If the attempt has
    /// `failed`, its outcome is unknown.
    OwnChange { failed: bool },
    /// A directory's listing, and all replies in flight about it and its entries.
    Replies,
    /// Like `Replies`, and also the listings that the workers have for its locator. `below`
    /// includes the descendants that have no inode, if locators are paths.
    Location { below: bool },
}

impl Metadata {
    /// Outdates what this process has cached about `inode`.
    pub(crate) fn invalidate(&self, inode: &Inode, what: Outdated) {
        let is_overlaid = matches!(what, Outdated::OwnChange { .. }) && self.directories.has_overlay();
        if inode.dir.is_some() && !is_overlaid && !matches!(what, Outdated::Attributes) {
            self.directories.ahead.outdate();
        }
        if matches!(what, Outdated::Attributes | Outdated::Identity) {
            self.acls.invalidate(inode);
        }
        match (what, &inode.dir) {
            (Outdated::Attributes, _) => inode.expire(),
            (Outdated::Identity, _) => inode.invalidate(),
            (Outdated::Location { below }, _) => {
                self.directories.raise_floor(&inode.locator(), below);
                self.invalidate(inode, Outdated::Replies);
            }
            (_, None) => {}
            (Outdated::Replies, Some(dir)) => dir.refresh(),
            (Outdated::Names, Some(dir)) => {
                dir.changed();
                dir.forget_names();
                self.directories.evict(inode);
            }
            (Outdated::OwnChange { failed }, Some(dir)) => {
                if !self.directories.has_overlay() {
                    dir.changed_here(self.directories.is_filling());
                    self.directories.evict(inode);
                }
                if failed {
                    dir.forget_names();
                }
                inode.expire();
            }
        }
    }

    /// Invalidates the names cached in `inode` and in its parent after another client replaced
    /// `inode`. The kernel retries the path lookup before it reports ESTALE, and that retry must
    /// not hit the cache.
    pub(crate) fn invalidate_path(&self, inode: &Inode) {
        self.invalidate(inode, Outdated::Names);
        if let Some(d) = inode.dentry() {
            self.invalidate(&d.parent, Outdated::Names);
        }
    }

    /// Marks an inode whose version no longer exists at the origin. The kernel's entry is expired,
    /// so that the next open finds the new version.
    pub(crate) fn expire_stale_inode(&self, inode: &Arc<Inode>) {
        if !self.namespace.mark_stale(inode) {
            return;
        }
        for d in inode.dentries() {
            if d.parent.dir.as_ref().is_some_and(|state| state.names_floor().age() >= RELIST_PAUSE) {
                self.invalidate(&d.parent, Outdated::Names);
            }
            self.kernel.notify(Notification::ExpireEntry { parent: d.parent.id, name: d.name });
        }
    }

    /// Like [`Metadata::expire_stale_inode`], for a program that gets ESTALE. It will open the file
    /// again at once, so no pause may keep the listing that has misled it.
    pub(crate) fn expire_lost_version(&self, inode: &Arc<Inode>) {
        if let Some(at) = inode.dentry() {
            self.invalidate(&at.parent, Outdated::Names);
        }
        self.expire_stale_inode(inode);
    }
}
