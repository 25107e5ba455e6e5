//! Keeps an open object from turning into the object that has taken its key.
//!
//! A store replaces the whole object both when a file is changed in place and when another file
//! takes its name. An open file must follow the first kind of change only. The two differ in the
//! file id, which the write path keeps in the object's metadata.
//!
//! Other mounts warn of a replacement (see `open_leases.rs`), so that the content can be saved in
//! time. This module handles the rest, where the old content survives only in caches.

use super::Metadata;
use super::invalidate::Outdated;
use crate::Notification;
use crate::errors::{gone, unless_gone};
use crate::inodes::change::moved_below;
use crate::inodes::{Dentry, Inode};
use crate::ops::data::io::VERSIONS_MAX;
use crate::ops::data::versions::CHANGES_MAX;
use crate::ops::leases::freshness::RequestGuards;
use crate::users::is_public;
use crate::validity::{Freshness, Stamp};
use async_trait::async_trait;
use bytes::Bytes;
use efc_backend::Right;
use efc_backend::tree::{Allocate, Change, DynTree, OpenFile};
use efc_common::acl::Acls;
use efc_common::identity::{Relation, rights};
use efc_common::node::{Attr, FileKind, Node};
use efc_common::{Kind, Result};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

impl Metadata {
    /// Returns whether the inode's locator may refer to another file by now.
    pub(crate) fn has_lost_locator(&self, inode: &Inode) -> bool {
        inode.is_nameless() && self.source.path_locators()
    }

    /// Separates an open inode from its key if the key now holds another file, `node`. Returns
    /// whether it did so.
    ///
    /// An inode whose content nobody has seen becomes the new file instead. Its readers opened it
    /// through an outdated listing, and need not fail if it has the size that they were told.
    /// Unless it is public and has the same rights, this is left to their first read.
    pub(crate) fn notice_replacement(&self, inode: &Arc<Inode>, node: &Node) -> bool {
        let is_replaced = self.writes.quirks.identifies_by_key && !inode.compare(node).is_same_file();
        if !is_replaced {
            return false;
        }
        let Some(file) = self.files.any(inode.id) else { return false };
        if is_public(&node.attr, Right::Read)
            && inode.may_follow(node)
            && !inode.was_read()
            && self.fits_inode(inode, node)
            && node.attr.size == inode.size()
            && self.files.direct(inode).is_none()
            && file.is_clean()
        {
            self.invalidate_path(inode);
            return false;
        }
        // A file that is not clean has its own content, or knows that it is removed.
        if file.is_clean() {
            self.files.replace(inode.id, Arc::new(LostFile::like(inode)));
        }
        self.give_up_name(inode);
        true
    }

    /// Makes an inode that nobody has read stand for the file that has taken its name, and returns
    /// that file. The kernel repeats an `open` only once, and a `read` never.
    ///
    /// A program that has the file open may have asked for its size, which must then stay.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] or [`Kind::NotFound`] if that cannot be, or the origin's error.
    pub(crate) async fn rebind_to_newer(&self, inode: &Arc<Inode>) -> Result<Arc<dyn OpenFile>> {
        let Some(at) = inode.last_dentry() else { return gone() };
        if inode.was_read() {
            return gone();
        }
        let mut attempts = 0..CHANGES_MAX;
        let (node, file) = loop {
            let node = self.find_newer(&at).await?;
            if let Some(overlay) = &self.writes.overlay {
                overlay.forget_attributes(&node);
            }
            if self.files.is_open(inode.id) && node.attr.size != inode.size() {
                self.give_up_name(inode);
                return gone();
            }
            let may_show = unless_gone(self.may_show(inode, &node).await)?;
            if may_show == Some(false) || self.writes.changes.is_placeholder(&node.version) || attempts.next().is_none()
            {
                return gone();
            }
            if let Some(file) = may_show.and(unless_gone(self.open_node(inode, self.writes.tree()?, &node).await)?) {
                break (node, file);
            }
        };
        // A cached listing would give the name back to the former file.
        self.invalidate(&at.parent, Outdated::Names);
        if self.files.is_bound(inode.id) || !self.namespace.rebind(inode, at, node) {
            return gone();
        }
        inode.invalidate();
        self.files.replace(inode.id, file.clone());
        self.handover.commit_journal();
        self.leasing.hold_open_lease_later(inode);
        Ok(file)
    }

    /// Verifies the permissions by which the kernel has let a writer open a file. A strict mount
    /// saves that request if opening the file fetches its attributes anyway.
    ///
    /// # Errors
    /// See [`Metadata::check_permissions`].
    pub(crate) async fn check_before_writing(&self, inode: &Arc<Inode>, guards: &RequestGuards) -> Result<()> {
        if self.leasing.strict.is_some() && self.writes.quirks.refreshes_on_open {
            return Ok(());
        }
        self.check_permissions(inode, guards).await
    }

    /// Fetches what a mount must know before it opens a file for reading. A strict mount has done
    /// that when it took the file's lease.
    ///
    /// A file that has been read cannot turn into a newer one later. Its name is therefore looked
    /// up again if another mount has recalled the open lease since the last `open`.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] if the name has another file or object, or the origin's error.
    pub(crate) async fn check_before_reading(&self, inode: &Arc<Inode>, freshness: Freshness) -> Result<()> {
        if self.leasing.strict.is_some() {
            return Ok(());
        }
        let is_in_doubt = self.leasing.opens_only.is_some() && inode.was_read() && !inode.is_name_verified();
        if is_in_doubt && let Some(at) = inode.dentry() {
            // The inode must not follow its key here, because the kernel still trusts the old size.
            let node = self.find_newer(&at).await?;
            let by_key = self.writes.quirks.identifies_by_key;
            if !inode.may_follow(&node) || by_key && node.version != inode.current().version {
                return gone();
            }
        }
        if !inode.is_fresh() {
            self.refresh(inode, freshness).await?;
        }
        inode.set_name_verified(true);
        Ok(())
    }

    /// Looks a name up at the origin. A NAS can lose the file before it has sent the attributes.
    pub(crate) async fn find_newer(&self, at: &Dentry) -> Result<Node> {
        for _ in 0..VERSIONS_MAX {
            match self.source.lookup(&at.parent.locator(), &at.name).await {
                Err(e) if e.is(Kind::Stale) => {}
                found => return found,
            }
        }
        gone()
    }

    /// Opens `node`, a successor of `inode`, for reading. Its path may lead to another file by now.
    pub(crate) async fn open_node(&self, inode: &Inode, tree: &DynTree, node: &Node) -> Result<Arc<dyn OpenFile>> {
        let file = tree.open(&node.locator, false).await?;
        match file.opened_node() {
            Some(found) if !inode.identity.compare(node, found).is_same_file() => gone(),
            _ => Ok(file),
        }
    }

    /// Returns whether both have the same mode and owners. An object has those that it shows.
    pub(crate) fn shows_alike(&self, one: &Attr, other: &Attr) -> bool {
        let shown = |a| (self.ownership.permissions(a), self.ownership.uid(a), self.ownership.gid(a));
        match self.source.shared_listing() {
            true => shown(one) == shown(other),
            false => rights(one) == rights(other),
        }
    }

    /// Returns whether the kernel can take the kind and the size of `new` for an open inode.
    fn fits_inode(&self, inode: &Inode, new: &Node) -> bool {
        // Before Linux 6.3, a short read does not lower the size reliably. No flag marks that fix,
        // so one of Linux 6.6 stands for it.
        new.attr.kind == FileKind::File && (new.attr.size >= inode.size() || self.kernel.maps_direct_files())
    }

    /// Returns whether the kernel can be given the file `new` for `inode`. Whoever has passed its
    /// checks of the inode and the path must also have the right to read `new`.
    pub(crate) async fn may_show(&self, inode: &Inode, new: &Node) -> Result<bool> {
        if !self.fits_inode(inode, new) {
            return Ok(false);
        }
        let is_as_checked = |inode: &Inode, now: &Attr| !inode.has_new_rights() && self.shows_alike(&inode.attr(), now);
        let mut above = inode.last_dentry();
        while let Some(dir) = above.map(|d| d.parent) {
            let now = if dir.is_fresh() { dir.attr() } else { self.source.getattr(&dir.locator()).await?.attr };
            if !is_public(&now, Right::Search) && !is_as_checked(&dir, &now) {
                return Ok(false);
            }
            above = dir.dentry();
        }
        let has_acls = self.acls.is_on && self.may_have_xattrs(new);
        let acls = if has_acls { self.source.acls(&new.locator).await? } else { Acls::default() };
        if is_public(&new.attr, Right::Read) && acls.access.is_none() {
            // A change whose check has already passed must not gain any right either.
            return Ok(self.writes.tree.is_none() || self.shows_alike(&inode.attr(), &new.attr));
        }
        let checked = self.cached_acls(inode).or_else(|| (!self.acls.has_seen_any.load(Relaxed)).then(Acls::default));
        // The server may have judged the former file by more than the kernel knows.
        let is_judged = self.source.users().keeps_permissions() || !self.source.users().may_refuse();
        Ok(is_judged && is_as_checked(inode, &new.attr) && checked == Some(acls))
    }

    /// Returns whether an outdated reply has another file in place of a known one. It must not take
    /// the name from that file, and the name must not keep leading there either, so ask again.
    pub(crate) fn contradicts(&self, dir: &Inode, name: &Bytes, node: &Node, stamp: Stamp) -> bool {
        let Some(state) = &dir.dir else { return false };
        if !self.namespace.follows() {
            return false;
        }
        let known = || self.namespace.child(dir, name);
        match self.writes.quirks.identifies_by_key {
            true => {
                let Some(known) = known() else { return false };
                if known.may_follow(node) {
                    let is_other_file = known.compare(node).relation == Relation::OtherFile;
                    return is_other_file && state.outdates(stamp) && self.files.is_open(known.id);
                }
                let ours = self.writes.overlay.as_ref().and_then(|o| o.find_overlay(&dir.locator(), name, stamp.asked));
                ours.is_some() || known.is_outdated(stamp)
            }
            false => !state.names_floor().admits(stamp.asked) && known().is_some_and(|known| !known.may_follow(node)),
        }
    }

    /// Moves a name, whose entry is now `node`. A directory takes the lost files below it along.
    pub(crate) fn renamed(&self, from: (&Arc<Inode>, &Bytes), to: (&Arc<Inode>, &Bytes), node: &Node) {
        let moved = self.namespace.child(from.0, from.1);
        if let Some(dir) = moved.as_ref().filter(|moved| moved.dir.is_some() && self.source.path_locators()) {
            for lost in self.files.lost() {
                if let Some(now) = moved_below(&lost.locator(), &dir.locator(), &node.locator) {
                    self.namespace.relocate(&lost, now);
                }
            }
        }
        self.namespace.renamed((from.0, from.1), (to.0, to.1), node.locator.clone());
        if let Some(inode) = moved
            && self.writes.quirks.identifies_by_key
        {
            // If the name had another file by now, the next reply shows which.
            let is_same = inode.compare(node).ids_match || inode.current().version == node.version;
            inode.set_fileid(if is_same { node.attr.fileid } else { 0 });
            self.namespace.record_identity(&inode);
        }
    }

    /// Takes the name from an open object, because another client removes or replaces it.
    pub(crate) fn give_up_name(&self, inode: &Inode) {
        tracing::debug!(node = inode.id, path = inode.path(), "another client has removed or replaced an open file");
        // The kernel may open the inode again through a cached name.
        self.namespace.mark_stale(inode);
        let Some(d) = inode.dentry() else { return };
        self.namespace.removed(&d.parent, &d.name, |_, _| None);
        self.invalidate(&d.parent, Outdated::Names);
        if self.kernel.can_expire_names() {
            self.kernel.notify(Notification::ExpireEntry { parent: d.parent.id, name: d.name });
        }
    }
}

/// Stands in for an open file that the origin no longer has. I/O on it fails with ESTALE.
///
/// If its last node is known, it keeps those attributes, and reads can still use the caches.
pub(crate) struct LostFile(pub(crate) Option<Node>);

impl LostFile {
    pub(crate) fn like(inode: &Inode) -> LostFile {
        let now = inode.current();
        let attr = Attr { nlink: 0, ..now.attr.clone() };
        LostFile(Some(Node { locator: now.locator.clone(), version: now.version.clone(), attr }))
    }
}

#[async_trait]
impl OpenFile for LostFile {
    async fn read(&self, _range: Range<u64>) -> Result<Bytes> {
        gone()
    }

    async fn write(&self, _offset: u64, _data: Bytes) -> Result<Node> {
        gone()
    }

    /// A file with a known node was clean when it was lost, so it has nothing to flush.
    async fn sync(&self, _data_only: bool) -> Result<Node> {
        self.attr().await
    }

    fn is_clean(&self) -> bool {
        self.0.is_some()
    }

    async fn attr(&self) -> Result<Node> {
        self.0.clone().map_or_else(gone, Ok)
    }

    async fn set_attr(&self, _change: &Change) -> Result<Node> {
        gone()
    }

    async fn allocate(&self, _range: Range<u64>, _how: Allocate) -> Result<Node> {
        gone()
    }

    async fn copy(&self, _source: &dyn OpenFile, _from: Range<u64>, _offset: u64) -> Result<(u64, Node)> {
        gone()
    }

    async fn seek(&self, _offset: u64, _hole: bool) -> Result<u64> {
        gone()
    }

    fn as_any(&self) -> &dyn std::any::Any {
        self
    }
}
