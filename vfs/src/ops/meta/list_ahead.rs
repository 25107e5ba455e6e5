//! Lists the directories of a tree before a program enters them (decision 0032).
//!
//! A program that enters two subdirectories of one parent is probably walking the tree. The other
//! subdirectories are then listed in parallel, in the order of a depth-first walk. A bucket can
//! also list hundreds of small directories with one request.
//!
//! Prefetches are paid from a credit, which a used prefetch refills several times over. A walk
//! therefore speeds up at once, whereas a program that visits a few scattered directories runs out
//! of credit.
//!
//! These listings have no inode whose floors could reject them. They share one floor instead, which
//! every invalidation of a directory raises.

use super::listing_cache::{CachedListing, ListingCache};
use crate::inodes::Inode;
use crate::inodes::listing::Listing;
use crate::ops::leases::freshness::Leasing;
use crate::read::source::DataSource;
use crate::validity::Floor;
use bytes::Bytes;
use efc_client::peers::ListAhead as Wanted;
use efc_common::metrics::counter;
use efc_common::node::FileKind;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The credit is counted in entries. Each request costs at least a full page of them.
const PAGE: i64 = 1000;
const CREDIT_FIRST: i64 = 64 * PAGE;
const CREDIT_MAX: i64 = 256 * PAGE;
/// A used prefetch earns this multiple of its cost.
const HIT_GAIN: i64 = 8;
/// A directory that was not prefetched earns 1/N of its cost, so that a new walk can start.
const MISS_SHARE: i64 = 4;
/// A prefetch is given up at this multiple of the cost of the last directory that was entered.
const SIZE_FACTOR: i64 = 4;
const CONCURRENT_PREFETCHES: u64 = 32;
const CONCURRENT_LEASES: usize = 128;
/// A listing in flight is not packed yet, and may be larger than expected. Each expected entry
/// therefore needs this much of the cache's capacity.
const ENTRY_BYTES: u64 = 512 * SIZE_FACTOR as u64;
/// The number of subdirectories from which a request for the whole subtree is worth a round trip.
const SUBTREE_DIRS_MIN: usize = 4;
/// A program that looks up names in this many subdirectories of one parent counts as walking.
const SPREAD_DIRS: u32 = 32;
/// The number of directories whose subdirectories wait to be listed. The last ones are dropped.
const CURSORS_MAX: usize = 4096;
/// Nothing is listed ahead while the cache has less room than this.
const FREE_BYTES_MIN: u64 = 1 << 20;

fn cost(listing: &Listing) -> i64 {
    PAGE.max(listing.count() as i64)
}

/// Orders the cursors: the newest evidence first, and then as a depth-first walk would. The path
/// has the READDIR position of each directory, and ends with `u64::MAX`.
type Rank = (Reverse<u64>, Vec<u64>);

fn below(rank: &Rank, position: u64) -> Rank {
    (rank.0, [&rank.1[..rank.1.len() - 1], &[position, u64::MAX]].concat())
}

/// A directory whose subdirectories are to be listed.
struct Cursor {
    dir: Bytes,
    /// The READDIR position of the last subdirectory that was handled.
    position: u64,
    subtree: Subtree,
}

/// The state of the request for everything below a cursor's directory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Subtree {
    Untried,
    Listed,
    /// The directories here are too large for such requests.
    Useless,
}

struct Walks {
    credit: i64,
    /// The expected cost of a directory.
    typical: i64,
    cursors: BTreeMap<Rank, Cursor>,
    triggers: u64,
    running: u64,
    /// The directories that are being listed, ahead or on demand.
    claimed: HashSet<Bytes>,
    /// The directories whose subtrees are being listed.
    subtrees: Vec<Bytes>,
    floor: Floor,
}

impl Walks {
    fn earn(&mut self, credit: i64) {
        self.credit = CREDIT_MAX.min(self.credit + credit);
    }

    fn push(&mut self, rank: Rank, cursor: Cursor) {
        self.cursors.insert(rank, cursor);
        if self.cursors.len() > CURSORS_MAX {
            self.cursors.pop_last();
        }
    }

    fn trigger(&mut self, cursor: Cursor) {
        if self.subtrees.iter().any(|top| cursor.dir.starts_with(top)) {
            return;
        }
        // Several cursors in one directory would all look at the same entries.
        self.cursors.retain(|_, other| other.dir != cursor.dir);
        self.triggers += 1;
        self.push((Reverse(self.triggers), vec![u64::MAX]), cursor);
    }
}

/// The sole right to list a directory.
pub(crate) struct Claim<'a>(&'a ListAhead, Bytes);

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.walks.lock().claimed.remove(&self.1);
        self.0.released.notify_waiters();
    }
}

/// Lists ahead for one source.
pub(crate) struct ListAhead {
    source: Arc<DataSource>,
    leasing: Arc<Leasing>,
    cache: Arc<ListingCache>,
    pub(crate) is_enabled: bool,
    walks: Mutex<Walks>,
    released: Notify,
}

impl ListAhead {
    pub(crate) fn new(source: Arc<DataSource>, leasing: Arc<Leasing>, cache: Arc<ListingCache>, is_on: bool) -> Self {
        let floor = Some(Instant::now()).into();
        let walks = Walks {
            credit: CREDIT_FIRST,
            typical: PAGE,
            cursors: BTreeMap::new(),
            triggers: 0,
            running: 0,
            claimed: HashSet::new(),
            subtrees: Vec::new(),
            floor,
        };
        ListAhead { source, leasing, cache, is_enabled: is_on, walks: walks.into(), released: Notify::new() }
    }

    /// Outdates everything that has been listed ahead, including the requests in flight.
    pub(crate) fn outdate(&self) {
        self.walks.lock().floor.raise();
    }

    /// Waits until nobody else is listing the directory at `locator`.
    pub(crate) async fn claim(&self, locator: &Bytes) -> Claim<'_> {
        loop {
            let released = self.released.notified();
            match self.try_claim(locator) {
                Some(claim) => return claim,
                None => released.await,
            }
        }
    }

    fn try_claim(&self, locator: &Bytes) -> Option<Claim<'_>> {
        let is_free = self.walks.lock().claimed.insert(locator.clone());
        is_free.then(|| Claim(self, locator.clone()))
    }

    /// Returns the prefetched listing of `dir`, if the shared floor and the leases allow it. The
    /// caller must check the directory's own floors.
    pub(crate) fn prefetched(&self, dir: &Inode, locator: &Bytes) -> Option<Arc<Listing>> {
        let CachedListing { listing, .. } = self.cache.get(locator).filter(|cached| cached.owner.is_none())?;
        let is_current = self.walks.lock().floor.admits(listing.stamp().asked);
        (is_current && self.leasing.try_guard_names_since(dir, listing.stamp()).is_some()).then_some(listing)
    }

    /// Records that a program has entered a directory that was listed ahead.
    pub(crate) fn hit(self: &Arc<Self>, listing: &Listing) {
        counter!("efc_fuse_listings_ahead_total", "outcome" => "used").increment(1);
        self.walks.lock().earn(HIT_GAIN * cost(listing));
        self.advance();
    }

    /// Records the first lookup in `dir`, and returns whether many of its siblings have had one.
    pub(crate) fn is_spread(&self, dir: &Inode) -> bool {
        let Some(dentry) = dir.dentry() else { return false };
        dentry.parent.dir.as_ref().is_some_and(|parent| parent.count_visit() >= SPREAD_DIRS)
    }

    /// Records that a program waits for the listing of `dir`. Returns whether it seems to walk.
    pub(crate) fn miss(self: &Arc<Self>, dir: &Inode) -> bool {
        let may_prefetch = self.is_enabled && !self.source.peers().is_rate_limited();
        if !may_prefetch {
            return false;
        }
        let Some(dentry) = dir.dentry() else { return false };
        let Some(parent) = &dentry.parent.dir else { return false };
        let Some(cached) = self.cache.get(&dentry.parent.locator()) else { return false };
        // A directory keeps its position, but not its id, when the kernel forgets it.
        let position = cached.listing.position(&dentry.name, self.leasing.namespace.follows()).unwrap_or(0);
        let is_first = match parent.enter(position, cached.listing.stamp()) {
            1 => return false,
            entered => entered == 2,
        };
        let subtree = if is_first { Subtree::Untried } else { Subtree::Listed };
        self.walks.lock().trigger(Cursor { dir: dentry.parent.locator(), position, subtree });
        self.advance();
        true
    }

    /// Records the listing for which a program has waited. `is_walking` is what `miss` returned.
    pub(crate) fn listed(self: &Arc<Self>, locator: &Bytes, listing: &Listing, is_walking: bool) {
        let mut walks = self.walks.lock();
        walks.typical = cost(listing);
        if is_walking {
            walks.earn(cost(listing) / MISS_SHARE);
            if !listing.subdirs().is_empty() {
                walks.trigger(Cursor { dir: locator.clone(), position: 0, subtree: Subtree::Untried });
            }
            drop(walks);
            self.advance();
        }
    }

    fn current(&self, locator: &Bytes, floor: Floor) -> Option<Arc<Listing>> {
        let CachedListing { owner, listing } = self.cache.get(locator)?;
        (listing.stamp().is_fresh() && (owner.is_some() || floor.admits(listing.stamp().asked))).then_some(listing)
    }

    /// Starts as many prefetches as the credit allows.
    fn advance(self: &Arc<Self>) {
        let mut walks = self.walks.lock();
        let by_name = self.leasing.namespace.follows();
        let has_room = self.cache.free_bytes() >= FREE_BYTES_MIN;
        let floor = walks.floor;
        let running_max = (self.cache.capacity() / ENTRY_BYTES / walks.typical as u64).clamp(1, CONCURRENT_PREFETCHES);
        while has_room && walks.running < running_max && walks.credit >= walks.typical {
            let Some((rank, mut cursor)) = walks.cursors.pop_first() else { break };
            let Some(listing) = self.current(&cursor.dir, floor).filter(|l| !l.subdirs().is_empty()) else { continue };
            let is_missing = |index: usize| {
                listing.kind(index) == FileKind::Directory
                    && self.current(&listing.get(index).node.locator, floor).is_none()
            };
            let mut missing = listing.after(cursor.position, by_name).filter(|(_, index)| is_missing(*index));
            let me = self.clone();
            let paid = walks.typical;
            // A strict writer needs a directory's lease before it asks, so it must know the names.
            let may_flatten = cursor.subtree == Subtree::Untried && (!by_name || self.leasing.strict.is_none());
            let Some((position, index)) = missing.next() else { continue };
            if may_flatten && self.source.shared_listing() && missing.nth(SUBTREE_DIRS_MIN - 2).is_some() {
                walks.subtrees.push(cursor.dir.clone());
                self.leasing.tasks.spawn(async move { me.finish(paid, me.list_subtree(rank, cursor).await) });
            } else {
                let subtree = if cursor.subtree == Subtree::Useless { Subtree::Useless } else { Subtree::Untried };
                let child = Cursor { dir: listing.get(index).node.locator, position: 0, subtree };
                let child_rank = below(&rank, position);
                cursor.position = position;
                walks.push(rank, cursor);
                let list = async move { me.finish(paid, me.list_dir(child_rank, child, paid).await) };
                self.leasing.tasks.spawn(self.source.users().housekeeper().run(list));
            }
            walks.running += 1;
            walks.credit -= paid;
        }
    }

    fn finish(self: &Arc<Self>, paid: i64, cost: i64) {
        let mut walks = self.walks.lock();
        walks.running -= 1;
        walks.earn(paid - cost);
        drop(walks);
        self.advance();
    }

    /// Lists the directory of `cursor`, queues its subdirectories, and returns the cost.
    async fn list_dir(&self, rank: Rank, cursor: Cursor, typical: i64) -> i64 {
        // A program that holds the lease may wait for the claim, so the lease must come first.
        let Some(guards) = self.leasing.guard_locator(&cursor.dir).await else { return 0 };
        let floor = self.walks.lock().floor;
        let Some(_claim) = self.try_claim(&cursor.dir) else { return 0 };
        if self.current(&cursor.dir, floor).is_some() {
            return 0;
        }
        let wanted = Wanted::UpTo(u32::try_from(SIZE_FACTOR * typical).unwrap_or(u32::MAX));
        let freshness = self.leasing.for_listing(&cursor.dir, guards.freshness);
        let listed = self.source.list_ahead(&cursor.dir, freshness, floor.age(), wanted).await;
        let Some((_, listing)) = listed.first() else { return SIZE_FACTOR * typical };
        self.keep(listing, rank, cursor);
        cost(listing)
    }

    /// Lists what one request yields below the directory of `cursor`, and returns the cost.
    async fn list_subtree(&self, rank: Rank, cursor: Cursor) -> i64 {
        let floor = self.walks.lock().floor;
        let listed = self.fetch_subtree(&cursor.dir, floor).await;
        let entries: usize = listed.iter().map(|(_, listing)| listing.count()).sum();
        let subtree = if listed.is_empty() { Subtree::Useless } else { Subtree::Listed };
        // Children come first, so that no cursor looks for a listing that is about to be stored.
        for (order, (dir, listing)) in listed.into_iter().enumerate().rev() {
            if self.current(&dir, floor).is_none() {
                self.keep(&listing, below(&below(&rank, 0), order as u64), Cursor { dir, position: 0, subtree });
            }
        }
        let mut walks = self.walks.lock();
        walks.subtrees.retain(|top| *top != cursor.dir);
        walks.push(rank, Cursor { subtree, ..cursor });
        PAGE.max(entries as i64)
    }

    /// Lists the subtree below `dir` for a user who is about to walk it, unless it is cached.
    pub(crate) async fn list_below(&self, dir: &Bytes) {
        let floor = self.walks.lock().floor;
        let Some(own) = self.current(dir, floor) else { return };
        if !self.is_enabled || !self.source.shared_listing() {
            return;
        }
        let mut subdirs = (0..own.count()).filter(|index| own.kind(*index) == FileKind::Directory);
        let mut is_missing = |index| self.current(&own.get(index).node.locator, floor).is_none();
        if !subdirs.any(&mut is_missing) || !subdirs.any(is_missing) || self.cache.free_bytes() < FREE_BYTES_MIN {
            return;
        }
        let listed = self.fetch_subtree(dir, floor).await;
        for (below, listing) in listed.into_iter().filter(|(below, _)| self.current(below, floor).is_none()) {
            self.cache.insert(&below, None, listing);
        }
    }

    /// Returns the listings that one request yields below `dir`, and takes their leases.
    async fn fetch_subtree(&self, dir: &Bytes, floor: Floor) -> Vec<(Bytes, Arc<Listing>)> {
        let list = |freshness, max_age| self.source.list_ahead(dir, freshness, max_age, Wanted::Subtree);
        let listed = list(self.leasing.ttl_only().freshness, floor.age()).await;
        if self.leasing.strict.is_none() {
            return listed;
        }
        let lease = |(below, _): (Bytes, _)| async move { drop(self.leasing.guard_locator(&below).await) };
        stream::iter(listed.clone()).for_each_concurrent(CONCURRENT_LEASES, lease).await;
        if listed.iter().all(|(below, listing)| self.leasing.vouches_for_listing(below, listing.stamp())) {
            return listed;
        }
        // These listings have merely named the directories, and the next ones follow the leases.
        match self.leasing.guard_locator(dir).await {
            Some(guards) => list(guards.freshness, Duration::ZERO).await,
            None => Vec::new(),
        }
    }

    fn keep(&self, listing: &Arc<Listing>, rank: Rank, cursor: Cursor) {
        counter!("efc_fuse_listings_ahead_total", "outcome" => "fetched").increment(1);
        self.cache.insert(&cursor.dir, None, listing.clone());
        if !listing.subdirs().is_empty() {
            self.walks.lock().push(rank, cursor);
        }
    }
}
