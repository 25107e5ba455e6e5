//! Deals with open files that have been renamed without a hint reaching this mount.
//!
//! A mount hears no hints during a takeover or without a session, and a flood can drop them. The
//! leases of a file go by its name, so it would then lease the wrong one. It notices that under the
//! next lease, when the name no longer has the file, and searches the origin (see `search.rs`).
//!
//! An object that is not found counts as removed. A file of a file system can still be used, but
//! without a lease. That is all that a rename by an outside program allows. If another mount may
//! have renamed it, changes fail instead, because that mount relies on the leases.

use super::freshness::LeaseContext;
use super::renamed::{FOLLOW_TIMEOUT, FoundFile};
use crate::errors::{is_gone, unless_gone};
use crate::inodes::Inode;
use crate::ops::meta::Metadata;
use crate::ops::meta::invalidate::Outdated;
use crate::validity::{Freshness, GrantCount};
use efc_common::lease::{LeaseSpec, Mode};
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};
use tracing::info;

/// What a mount knows about the renames of an open file.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Trail {
    /// Whether the mount has been without a session since it last knew the file's name.
    may_lack_hint: bool,
    place: PlaceCheck,
}

/// Whether a file without a name is where its locator or a rename hint says.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum PlaceCheck {
    #[default]
    Due,
    /// It was there at this count of grants.
    Passed(GrantCount),
    /// It is not, and another search would be in vain.
    Failed,
}

impl Metadata {
    /// Records that the session has ended, and with it the hints.
    pub(super) fn note_missed_hints(&self) {
        let Some(leasing) = &self.leasing.strict else { return };
        for inode in self.files.inodes() {
            let has_place = !inode.is_nameless() || leasing.place_of_lost(&inode).is_some();
            self.files.with_trail(inode.id, |trail| {
                trail.may_lack_hint |= has_place && trail.place != PlaceCheck::Failed;
            });
        }
    }

    /// Searches for an open file unless the lookup of its name has `found` it. Returns whether the
    /// inode has moved.
    pub(crate) async fn follow_unless_found(
        &self,
        inode: &Arc<Inode>,
        found: Option<&Node>,
        freshness: Freshness,
    ) -> bool {
        let Some(leasing) = &self.leasing.strict else { return false };
        if !found.is_some_and(|node| inode.compare(node).is_same_file()) {
            return self.follow_open_file(leasing, inode).await;
        }
        if !freshness.ttl.is_zero() {
            self.files.with_trail(inode.id, |trail| *trail = Trail::default());
        }
        false
    }

    /// Checks the place of an open file without a name, whose lease the caller holds, and searches
    /// for the file if it is not there. Returns whether the inode has moved.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] if other mounts would not notice a change, or the origin's error.
    pub(crate) async fn follow_nameless(
        &self,
        leasing: &LeaseContext,
        inode: &Arc<Inode>,
        mode: Mode,
        freshness: Freshness,
    ) -> Result<bool> {
        let is_still_leased = |since| {
            let want = leasing.scope_of_lost(inode).map(|scope| LeaseSpec { scope, mode: Mode::Shared });
            want.is_some_and(|want| leasing.leases.try_guard_since(&want, since).is_some())
        };
        match self.files.with_trail(inode.id, |trail| trail.place) {
            None => return Ok(false),
            Some(PlaceCheck::Passed(since)) if is_still_leased(since) => return Ok(false),
            Some(PlaceCheck::Failed) => {}
            Some(_) if self.is_in_place(leasing, inode).await? => {
                let place = PlaceCheck::Passed(freshness.since);
                self.files.with_trail(inode.id, |trail| {
                    *trail = Trail { place, may_lack_hint: trail.may_lack_hint && freshness.ttl.is_zero() };
                });
                return Ok(false);
            }
            Some(_) if self.follow_open_file(leasing, inode).await => return Ok(true),
            Some(_) => {}
        }
        if mode == Mode::Exclusive && self.files.with_trail(inode.id, |trail| trail.may_lack_hint) == Some(true) {
            let text = "an open file was renamed while this mount had no session, and cannot be found; open it \
                under its new name";
            return Err(Error::new(Kind::Stale, text));
        }
        Ok(false)
    }

    /// Searches until `end` for a file that the previous mount process had open, and that is no
    /// longer at its path. Returns whether the inode has moved.
    pub(crate) async fn follow_inherited(&self, inode: &Arc<Inode>, end: Instant) -> bool {
        let Some(leasing) = self.leasing.any() else { return false };
        let is_removed = inode.is_nameless() && !inode.is_lost();
        self.source.path_locators() && !is_removed && self.follow_by_search(leasing, inode, end).await
    }

    /// Makes the kernel drop the pages of the changed files that no lease covers. It would
    /// otherwise keep them for as long as their readers do not ask for attributes.
    pub(crate) async fn revalidate_unplaced(&self) {
        if self.writes.quirks.identifies_by_key {
            return;
        }
        for inode in self.files.inodes() {
            let is_unplaced = self.files.with_trail(inode.id, |trail| trail.place) == Some(PlaceCheck::Failed);
            if is_unplaced && inode.is_nameless() && self.files.uses_pages(inode.id) {
                // The readers get any error with their next request.
                drop(self.guard_inode(&inode, Mode::Shared).await);
            }
        }
    }

    /// Returns whether the origin has a lost file where its locator or a rename hint says.
    async fn is_in_place(&self, leasing: &LeaseContext, inode: &Inode) -> Result<bool> {
        if leasing.place_of_lost(inode).is_none() {
            return Ok(false);
        }
        let hinted = inode.active().moved_to.lock().clone().filter(|_| !self.source.path_locators());
        let ask = async {
            match hinted {
                Some((dir, name)) => self.source.lookup(&dir, &name).await,
                None => self.source.getattr(&inode.locator()).await,
            }
        };
        match self.name_checker(inode).run(ask).await {
            Ok(node) => Ok(inode.compare(&node).is_same_file()),
            // The user may have the file open without any right to its directory.
            Err(e) if e.is(Kind::PermissionDenied) => Ok(true),
            Err(e) if is_gone(&e) || e.is(Kind::NotADirectory) => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Searches for an open file that is not at its place, and returns whether the inode has moved.
    async fn follow_open_file(&self, leasing: &LeaseContext, inode: &Arc<Inode>) -> bool {
        let Some(file) = self.files.any(inode.id) else { return false };
        // A removed file needs no lease, and one with several names has a lease of its own. The
        // commit of a dirty object fails by itself if its key has changed hands.
        let has_one_name = match self.writes.quirks.identifies_by_key {
            true => file.is_clean() && (inode.is_lost() || !inode.is_nameless()),
            false if self.files.hidden_names(inode.id) > 0 => false,
            false => unless_gone(file.attr().await).map_or(true, |now| now.is_some_and(|now| now.attr.nlink == 1)),
        };
        if has_one_name && self.follow_by_search(leasing, inode, Instant::now() + FOLLOW_TIMEOUT).await {
            return true;
        }
        self.files.with_trail(inode.id, |trail| {
            *trail = Trail { place: PlaceCheck::Failed, may_lack_hint: trail.may_lack_hint && has_one_name };
        });
        false
    }

    /// Searches until `end` for the file of `inode`, and returns whether the inode has moved.
    async fn follow_by_search(&self, leasing: &LeaseContext, inode: &Arc<Inode>, end: Instant) -> bool {
        if inode.is_stale() {
            return false;
        }
        let known_place = || (inode.locator(), inode.dentry().map(|at| (at.parent.id, at.name)));
        let before = known_place();
        let found = timeout_at(end, self.name_checker(inode).run(self.search(leasing, inode))).await;
        // A hint, a lookup or another request's search has come first.
        if known_place() != before {
            return true;
        }
        let Some(place) = found.ok().flatten().filter(|place| self.free_name(leasing, inode, place)) else {
            info!(path = inode.path(), "an open file has lost its name, and no other can be found for it");
            return false;
        };
        if let Some(overlay) = &self.writes.overlay {
            overlay.follow_file(&before.0, &place.node.locator).await;
        }
        let former = inode.dentry();
        if let Some(at) = &former {
            // A cached listing would give the old name back to this inode.
            self.invalidate(&at.parent, Outdated::Names);
        }
        self.move_open_file(leasing, inode, former, place);
        true
    }

    /// Takes the name at `place` from any other inode that a lookup has made for the same file. The
    /// two would not see each other's writes. Returns false if that inode is open, or if a reader's
    /// inode has been rebound to its file, while an `open` of it may be on its way.
    fn free_name(&self, leasing: &LeaseContext, inode: &Inode, place: &FoundFile) -> bool {
        let Some(dir) = leasing.dir_at(&self.namespace, &place.dir) else { return true };
        let had_name = inode.last_dentry().is_some_and(|at| at.parent.id == dir.id && at.name == place.name);
        let is_rebound = had_name && !self.files.has_writer(inode.id);
        match self.namespace.child(&dir, &place.name).filter(|other| other.id != inode.id) {
            Some(other) if is_rebound || self.files.is_open(other.id) => return false,
            Some(other) => {
                self.namespace.removed(&dir, &place.name, |_, _| None);
                other.invalidate();
            }
            None => {}
        }
        true
    }
}
