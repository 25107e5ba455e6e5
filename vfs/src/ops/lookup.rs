//! Saves the lookups of a read-write mount of a bucket from waiting for one HEAD after another.
//!
//! Listings lack modes and owners, so each lookup needs the metadata of its object. Programs such
//! as `rm -r`, `ls -l` and `tar` list a directory and then look its entries up in that order. A
//! lookup that continues such a run also fetches the attributes of the next files.

use super::directory::LookupResult;
use super::freshness::RequestGuards;
use super::meta::Metadata;
use crate::inodes::Inode;
use crate::inodes::listing::Listing;
use bytes::Bytes;
use efc_common::Result;
use efc_common::node::{FileKind, Node};
use futures::future::{join, join_all};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The number of entries by which a lookup looks ahead.
const ENTRIES_AHEAD: usize = 64;
/// How long a lookup waits for the attributes of other files. Its guards must outlast those
/// requests, so that a recall invalidates what they have cached.
const AHEAD_TIMEOUT: Duration = Duration::from_secs(1);

impl Metadata {
    /// Returns whether a lookup needs the origin's consent, even if the name is cached.
    ///
    /// A known directory needs none. A refusal would make the kernel detach it from the users who
    /// work or have mounts there. What it holds is still guarded.
    pub(super) fn is_guarded(&self, dir: &Arc<Inode>, name: &Bytes) -> bool {
        self.source.users().guards_names(dir) && self.namespace.child(dir, name).is_none_or(|known| known.dir.is_none())
    }

    /// Looks up a name for the kernel, under `guards`. Adds the guards for whatever else it caches.
    pub(super) async fn look_up(&self, dir: &Inode, name: &Bytes, guards: &RequestGuards) -> Result<LookupResult> {
        let directories = &self.directories;
        if self.is_close_to_open {
            return directories.complete(directories.find_at_origin(dir, name, guards.freshness).await?).await;
        }
        let Some(overlay) = self.writes.overlay.as_ref().filter(|_| !guards.is_uncached()) else {
            return directories.find(dir, name, guards.freshness).await;
        };
        let Some(listing) = directories.get_for_lookup(dir, guards.freshness).await? else {
            return directories.find_at_origin(dir, name, guards.freshness).await;
        };
        let mut found = directories.find_in(dir, name, &listing);
        let mut ahead = Vec::new();
        match found.node.as_ref().filter(|node| overlay.complete_now(node, found.stamp).is_none()) {
            // Without the directory's own lease, the kernel would ask for its attributes again.
            Some(node) if node.attr.kind == FileKind::Directory => {
                if let Some(own) = self.leasing.guard_if_quick(&node.locator).await {
                    found.stamp.grants = own.freshness.since;
                    guards.keep_with(own);
                }
            }
            Some(_) => ahead = self.files_ahead(dir, name, &listing, guards),
            None => {}
        }
        let others = join_all(ahead.into_iter().map(|node| overlay.complete(node)));
        join(directories.complete(found), tokio::time::timeout(AHEAD_TIMEOUT, others)).await.0
    }

    /// Returns the files after `name` whose attributes are missing, if a program seems to be going
    /// through the listing.
    fn files_ahead(&self, dir: &Inode, name: &[u8], listing: &Listing, guards: &RequestGuards) -> Vec<Node> {
        if !dir.dir.as_ref().is_some_and(|state| state.was_listed.load(Relaxed)) {
            return Vec::new();
        }
        let Some(overlay) = &self.writes.overlay else { return Vec::new() };
        let (locator, stamp) = (dir.locator(), listing.stamp());
        let is_missing = |name: &[u8], node: &Node| {
            overlay.find_overlay(&locator, name, stamp.asked).is_none() && overlay.complete_now(node, stamp).is_none()
        };
        let (before, after) = listing.around(name);
        let previous = before.take(ENTRIES_AHEAD).find(|e| e.node.attr.kind != FileKind::Directory);
        if previous.is_some_and(|e| is_missing(&e.name, &e.node)) {
            return Vec::new();
        }
        let files = after.take(ENTRIES_AHEAD).filter(|e| e.node.attr.kind != FileKind::Directory);
        files
            .filter(|e| is_missing(&e.name, &e.node))
            .filter(|e| self.leasing.guard_entry(guards, dir, (&e.name, &e.node), guards.freshness.since))
            .map(|e| e.node)
            .collect()
    }
}
