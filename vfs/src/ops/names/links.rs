//! Implements LINK.
//!
//! On a NAS, the new name leads to the same inode. A bucket makes a new file with the same content
//! (see `pending/bucket/links.rs`), so its link follows the rules for creating a name.

use super::change::{Edits, NameInDir, already_exists};
use super::quota::usage_of;
use crate::EntryOut;
use crate::errors::gone;
use crate::inodes::Inode;
use crate::ops::leases::freshness::{LeaseContext, RequestGuards};
use crate::ops::meta::invalidate::Outdated;
use crate::ops::takeover::failover::TrackedRequest;
use crate::pending::Ahead;
use efc_common::lease::Mode;
use efc_common::{Error, Kind, Result};
use std::sync::Arc;

impl Edits {
    /// Handles LINK.
    pub(crate) async fn link(
        &self,
        inode: &Arc<Inode>,
        at: NameInDir,
        thread: u32,
        request: TrackedRequest,
    ) -> Result<(EntryOut, RequestGuards)> {
        self.check_new_name(&at)?;
        self.quota.check_same_volume(inode, &at.dir)?;
        if self.writes.quirks.identifies_by_key {
            self.io.end_save_for_link(inode, thread).await?;
            return Box::pin(self.link_object(inode, at, request)).await;
        }
        let needs = |b: &LeaseContext| {
            let mut wants = self.leasing.inode_leases(b, inode)?;
            wants.push(self.leasing.names_lease(b, &at.dir)?);
            Ok(wants)
        };
        let guards = self.meta.acquire(std::slice::from_ref(inode), &needs).await?;
        let change = inode.begin_change();
        let file = inode.locator();
        let dir = at.dir.locator();
        self.directories.will_change(&at.dir, Some(&at.name));
        let linked = guards.while_valid(request.begin(&self.handover, None)?.link(&file, &dir, &at.name)).await;
        self.dir_changed(&at.dir, &linked, &guards);
        let node = linked?;
        change.finish(node.clone(), guards.freshness.ttl);
        self.namespace.note_links(inode, &node.attr);
        let entry = self.add_entry(&guards, &at, &node, guards.freshness.stamp()).1;
        if self.leasing.strict.is_some() {
            // A hard-linked file has its own lease key, so the old lease no longer covers it.
            self.meta.invalidate(inode, Outdated::Identity);
        }
        Ok((entry, guards))
    }

    /// Handles LINK on a bucket.
    async fn link_object(
        &self,
        inode: &Arc<Inode>,
        at: NameInDir,
        request: TrackedRequest,
    ) -> Result<(EntryOut, RequestGuards)> {
        let Some(source) = inode.dentry() else { return gone() };
        // Git links its read-only objects into a clone to share them, and fails if the link is
        // another file. If the link is refused, it makes the copy itself.
        if source.parent.id != at.dir.id && self.meta.ownership.permissions(&inode.attr()) & 0o222 == 0 {
            return Err(Error::new(Kind::NotPermitted, "a bucket cannot share a file between directories"));
        }
        self.writes.upload_ahead(Ahead::All, Some((&source.parent, &source.name))).await?;
        self.meta.await_closed_elsewhere(&at.dir).await?;
        // The link only reads the file. An exclusive lease would publish another mount's draft.
        let needs = |b: &LeaseContext| {
            let mut wants = self.new_name_leases(b, &at)?;
            wants.extend(b.target(&self.namespace, inode)?.spec(Mode::Shared));
            Ok(wants)
        };
        let guards = self.meta.acquire(std::slice::from_ref(inode), &needs).await?;
        self.reveal_draft(&at, &guards).await?;
        if !request.is_in_doubt() && self.object_exists(&at, &guards).await? {
            return Err(self.refuse(&at, already_exists()));
        }
        self.check_object(inode, true, &guards).await?;
        if inode.is_nameless() {
            return gone();
        }
        let reservation = self.quota.reserve_usage(&at.dir, usage_of(&inode.attr())).await?;
        let tree = request.begin(&self.handover, None)?;
        self.directories.will_change(&at.dir, Some(&at.name));
        let linked = guards.while_valid(tree.link(&inode.locator(), &at.dir.locator(), &at.name)).await;
        self.dir_changed(&at.dir, &linked, &guards);
        let node = linked?;
        reservation.commit(usage_of(&node.attr));
        let (_, entry) = self.add_entry(&guards, &at, &node, guards.freshness.stamp());
        Ok((entry, guards))
    }
}
