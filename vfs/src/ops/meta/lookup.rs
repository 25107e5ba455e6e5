//! Saves the lookups of a read-write mount of a bucket from waiting for one HEAD after another.
//!
//! Listings lack modes and owners, so each lookup needs the metadata of its object. Programs such
//! as `rm -r`, `ls -l` and `tar` list a directory and then look its entries up in that order. A
//! lookup that continues such a run also fetches the attributes of the next files. It does so once
//! for each file, so that a store that is too busy to answer gets no more requests for that.

use super::Metadata;
use super::directory::LookupResult;
use crate::EntryOut;
use crate::inodes::Inode;
use crate::inodes::listing::Listing;
use crate::ops::leases::freshness::RequestGuards;
use bytes::Bytes;
use efc_common::Result;
use efc_common::node::{Entry, FileKind};
use futures::future::{Either, join_all, select};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

/// The number of entries by which a lookup looks ahead.
const ENTRIES_AHEAD: usize = 64;
/// Once a lookup has its own attributes, it waits as long again for those of other files, within
/// these limits. Its guards must outlast those requests, so that a recall invalidates what they
/// have cached.
const AHEAD_WAIT_MIN: Duration = Duration::from_secs(1);
const AHEAD_WAIT_MAX: Duration = Duration::from_secs(5);

/// Returns the entries after `name` that are missing something, if a program seems to be going
/// through the listing. It then has not skipped the entry before. Only those that it `counts`
/// matter.
pub(crate) fn entries_ahead(
    listing: &Listing,
    name: &[u8],
    counts: impl Fn(&Entry) -> bool,
    is_missing: impl Fn(&Entry) -> bool,
) -> Vec<Entry> {
    let (before, after) = listing.around(name);
    if before.take(ENTRIES_AHEAD).find(&counts).is_some_and(|previous| is_missing(&previous)) {
        return Vec::new();
    }
    after.take(ENTRIES_AHEAD).filter(|entry| counts(entry) && is_missing(entry)).collect()
}

/// Runs a request's `own` fetch together with those for the entries ahead.
pub(crate) async fn with_others<T>(own: impl Future<Output = T>, others: impl Iterator<Item: Future>) -> T {
    let begun = Instant::now();
    match select(pin!(own), pin!(join_all(others))).await {
        Either::Left((result, others)) => {
            _ = tokio::time::timeout(begun.elapsed().clamp(AHEAD_WAIT_MIN, AHEAD_WAIT_MAX), others).await;
            result
        }
        Either::Right((_, own)) => own.await,
    }
}

impl Metadata {
    /// Returns whether a lookup needs the origin's consent, even if the name is cached.
    ///
    /// A known directory needs none. A refusal would make the kernel detach it from the users who
    /// work or have mounts there. What it holds is still guarded.
    pub(crate) fn is_guarded(&self, dir: &Arc<Inode>, name: &Bytes) -> bool {
        self.source.users().guards_names(dir) && self.namespace.child(dir, name).is_none_or(|known| known.dir.is_none())
    }

    /// Answers a lookup from the caches, if it can. The caller must commit the journal.
    pub(crate) fn look_up_now(&self, dir: &Arc<Inode>, name: &Bytes) -> Option<(EntryOut, RequestGuards)> {
        let guards = self.leasing.try_guard_lookup(dir, name)?;
        if self.is_close_to_open {
            return None;
        }
        if let Some((entry, own)) = self.lookup_cached(dir, name) {
            if let Some(own) = own {
                guards.keep_with(own);
            }
            return Some((entry, guards));
        }
        let found = self.directories.find_cached(dir, name).filter(|found| {
            self.leasing.is_newest(dir, name, found.node.as_ref(), found.stamp)
                && self.directories.check_length(dir, name, found).is_ok()
                && !found.node.as_ref().is_some_and(|node| self.lacks_target(node))
        })?;
        Some((self.lookup_reply(&guards, dir, name, found), guards))
    }

    /// Looks up a name for the kernel, under `guards`. Adds the guards for whatever else it caches.
    pub(crate) async fn look_up(&self, dir: &Inode, name: &Bytes, guards: &RequestGuards) -> Result<LookupResult> {
        let directories = &self.directories;
        if self.is_close_to_open {
            return directories.complete(directories.find_at_origin(dir, name, guards.freshness).await?).await;
        }
        let overlay = match &self.writes.overlay {
            Some(overlay) if !guards.is_uncached() => overlay,
            _ => return directories.find(dir, name, guards.freshness).await,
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
        let others = ahead.clone().into_iter().map(|file| overlay.complete(file.node));
        let found = with_others(directories.complete(found), others).await;
        let failed = ahead.iter().rfind(|file| overlay.complete_now(&file.node, listing.stamp()).is_none());
        if let Some(position) = failed.and_then(|file| listing.position(&file.name, true))
            && let Some(state) = &dir.dir
        {
            state.failed_ahead.fetch_max(position, Relaxed);
        }
        found
    }

    /// Returns the files after `name` whose attributes are missing, if a program seems to be going
    /// through the listing.
    fn files_ahead(&self, dir: &Inode, name: &[u8], listing: &Listing, guards: &RequestGuards) -> Vec<Entry> {
        let Some(state) = dir.dir.as_ref().filter(|state| state.was_listed.load(Relaxed)) else { return Vec::new() };
        let Some(overlay) = &self.writes.overlay else { return Vec::new() };
        let locator = dir.locator();
        let stamp = listing.stamp();
        let is_missing = |e: &Entry| {
            overlay.find_overlay(&locator, &e.name, stamp.asked).is_none()
                && overlay.complete_now(&e.node, stamp).is_none()
        };
        let files = entries_ahead(listing, name, |e| e.node.attr.kind != FileKind::Directory, is_missing);
        let is_leased = |e: &Entry| self.leasing.guard_entry(guards, dir, &e.name, &e.node, guards.freshness.stamp());
        let is_untried = |e: &Entry| listing.position(&e.name, true) > Some(state.failed_ahead.load(Relaxed));
        files.into_iter().filter(is_untried).filter(is_leased).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_other_files_follows_the_speed_of_the_store() {
        for (own_ms, other_ms, is_awaited) in
            [(5, 900, true), (5, 1200, false), (3000, 5000, true), (9000, 15_000, false)]
        {
            let has_arrived = Cell::new(false);
            let other = async {
                sleep(Duration::from_millis(other_ms)).await;
                has_arrived.set(true);
            };
            with_others(sleep(Duration::from_millis(own_ms)), std::iter::once(other)).await;
            assert_eq!(has_arrived.get(), is_awaited, "{own_ms} ms and {other_ms} ms");
        }
    }
}
