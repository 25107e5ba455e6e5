//! Caches directory listings and resolves names for LOOKUP and READDIR.
//!
//! A listing is an immutable snapshot of a directory. On a cache miss, listings of object stores
//! come from the workers, which share them between mounts. Other listings (NAS, `file`) come from
//! the origin.
//!
//! A read-write mount of an object store keeps a listing after its own changes. The *tree*, through
//! which the mount writes to the origin, records those changes in an *overlay*. Applying the
//! overlay to an older listing adds the changes that the listing missed.
//!
//! Object listings can lack modes, owners and symbolic link types. The mount fetches the missing
//! attributes of an entry when its name is looked up. For read-only mounts, the workers have
//! already fetched these attributes for most entries. A listing for READDIR is *brief* and goes
//! without them, until a lookup needs one.

use super::list_ahead::ListAhead;
use super::listing_cache::ListingCache;
use super::renewals::Renewals;
use crate::inodes::listing::Listing;
use crate::inodes::{DirState, Inode};
use crate::ops::leases::freshness::Leasing;
use crate::pending::Overlay;
use crate::read::prefetch::ListingSource;
use crate::read::source::{DataSource, ListLimits};
use crate::validity::{Floor, Floors, Freshness, Stamp};
use async_trait::async_trait;
use bytes::Bytes;
use efc_backend::names;
use efc_catalog::{ENTRIES_MAX, PAGE_ENTRIES, WHOLE_MAX};
use efc_client::peers::ListAhead as Wanted;
use efc_common::lease::{FileKey, LeaseSpec};
use efc_common::node::{Attr, Entry, FileKind, Node, Time};
use efc_common::{Error, Kind, Result};
use efc_proto::convert::valid_name;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of refreshed directories that are tracked individually.
const REFRESHED_MAX: usize = 1024;
/// The number of lookups in an unchanged NFS directory at which it is listed.
const LOOKUPS_MIN: u32 = 4;
/// About this many entries of a listing cost the server as much as one lookup with its round trip.
const ENTRIES_PER_LOOKUP: u32 = 64;
/// The same two numbers for a snapshot, whose pages hold hundreds of entries and are shared by the
/// cluster.
const INDEXED_PER_LOOKUP: (u32, u32) = (2, 4096);
/// How many entries of a bucket's directory are worth listing from its Nth lookup on. One `stat` in
/// a huge directory then stays cheap, and a job soon has the listing.
const BUCKET_ENTRIES: [(u32, u32); 4] =
    [(0, PAGE_ENTRIES), (4, 16 * PAGE_ENTRIES), (32, WHOLE_MAX), (1024, ENTRIES_MAX)];
/// After this many new names with less than this time between them, the mount is filling
/// directories.
const FILLING: (u32, Duration) = (3, Duration::from_secs(1));
/// The most entries that are prefetched while a directory is being filled. They save lookups
/// only for a few seconds.
const CHANGING_ENTRIES_MAX: u32 = 8192;
/// Each entry of a worker's reply needs this much of the cache's capacity, which is about four
/// times its size.
const SHARED_ENTRY_BYTES: u64 = 768;

/// The result of a lookup.
pub(crate) struct LookupResult {
    /// The node, or `None` if the name does not exist.
    pub(crate) node: Option<Node>,
    /// When the result was fetched and how long it is valid.
    pub(crate) stamp: Stamp,
}

/// The cache of directory listings.
pub(crate) struct Directories {
    source: Arc<DataSource>,
    overlay: Option<Arc<dyn Overlay>>,
    leasing: Arc<Leasing>,
    pub(crate) cache: Arc<ListingCache>,
    pub(crate) ahead: Arc<ListAhead>,
    renewals: Arc<Renewals>,
    /// These floors outlive inodes, because the workers may still have older listings.
    refreshed: Mutex<Floors>,
    /// The length of the latest run of new names, and its end.
    creations: Mutex<(u32, Floor)>,
}

impl Directories {
    /// Creates a cache for up to `bytes` of listings. `may_prefetch` allows it to list ahead.
    pub(crate) fn new(
        source: Arc<DataSource>,
        overlay: Option<Arc<dyn Overlay>>,
        leasing: Arc<Leasing>,
        bytes: u64,
        may_prefetch: bool,
    ) -> Self {
        // A new mount must not use older listings that workers fetched for other mounts.
        let mut refreshed = Floors::new(leasing.usual.ttl, REFRESHED_MAX);
        refreshed.raise(&Bytes::new(), true);
        let cache = Arc::new(ListingCache::new(bytes));
        let ahead = Arc::new(ListAhead::new(source.clone(), leasing.clone(), cache.clone(), may_prefetch));
        let renewals = Renewals::start(source.clone(), leasing.clone(), cache.clone(), may_prefetch);
        Directories {
            renewals,
            source,
            overlay,
            leasing,
            cache,
            ahead,
            refreshed: Mutex::new(refreshed),
            creations: Mutex::default(),
        }
    }

    /// Returns the cached listing if it is still valid, without applying the overlay.
    fn cached(&self, dir: &Inode) -> Option<Arc<Listing>> {
        let cached = self.cache.get(&dir.locator()).filter(|cached| cached.owner == Some(dir.id))?;
        self.is_valid(dir, cached.listing.stamp()).then_some(cached.listing)
    }

    /// Returns whether a listing of `dir` has neither expired nor been invalidated.
    pub(crate) fn is_valid(&self, dir: &Inode, stamp: Stamp) -> bool {
        stamp.of(&dir.current().attr).is_fresh() && self.admits(dir, stamp.asked)
    }

    /// Returns the highest floor that applies to the listing of a directory.
    fn floor(&self, state: &DirState, locator: &Bytes) -> Floor {
        let replaced = Floor::from(self.overlay.as_ref().and_then(|o| o.replaced(locator)));
        let own = state.names_floor().max(replaced);
        own.max(self.refreshed.lock().of(locator))
    }

    /// Returns whether no recall or refresh has outdated what was `asked` about the names in `dir`.
    pub(crate) fn admits(&self, dir: &Inode, asked: Instant) -> bool {
        dir.dir.as_ref().is_some_and(|state| self.floor(state, &dir.locator()).admits(asked))
    }

    /// Applies this mount's own changes to a listing, and adds the unflushed names of others.
    fn with_overlay(&self, dir: &Inode, listing: Arc<Listing>) -> Arc<Listing> {
        let asked = listing.stamp().asked;
        let changes = self.overlay.as_ref().map_or(Vec::new(), |o| o.overlay(&dir.locator(), asked));
        let mut unflushed = self.leasing.unflushed_elsewhere(dir, Some(asked));
        // Any client can report a name as unflushed.
        let is_possible = |name: &Bytes| valid_name(name) && name.len() <= names::NAME_BYTES_MAX;
        unflushed.retain(|file| is_possible(file.as_bytes()) && listing.find(file.as_bytes()).is_none());
        if changes.is_empty() && unflushed.is_empty() {
            return listing;
        }
        // Only a lookup gets their attributes. The size says that they are no symbolic links.
        let attr = Attr { partial: true, ..Attr::object(u32::MAX.into(), Time::default()) };
        let node = Node { locator: Bytes::new(), version: Bytes::new(), attr };
        let unflushed = unflushed.iter().map(|file| Entry { name: file.as_bytes().clone(), node: node.clone() });
        let ours = changes.iter().filter_map(|(name, ours)| {
            let node = self.owner_of_name(ours.clone()?, listing.find(name).map(|e| e.node), asked);
            Some(Entry { name: name.clone(), node })
        });
        Arc::new(listing.changed(changes.iter().map(|(name, _)| &name[..]), ours.chain(unflushed)))
    }

    /// Looks up a name in the overlay, falling back to `listing`.
    pub(crate) fn find_in(&self, dir: &Inode, name: &[u8], listing: &Listing) -> LookupResult {
        let stamp = listing.stamp();
        let listed = listing.find(name).map(|e| e.node);
        let node = match self.overlay.as_ref().and_then(|o| o.find_overlay(&dir.locator(), name, stamp.asked)) {
            Some(ours) => ours.map(|ours| self.owner_of_name(ours, listed, stamp.asked)),
            None => listed,
        };
        LookupResult { node, stamp }
    }

    /// Chooses between this mount's entry and the one in a listing that was requested at `asked`.
    ///
    /// If a file and a directory share a name, the directory keeps it and the file appears under
    /// another name. That is no longer so once the directory has been removed or renamed.
    fn owner_of_name(&self, ours: Node, listed: Option<Node>, asked: Instant) -> Node {
        let is_dir = |node: &Node| node.attr.kind == FileKind::Directory;
        let is_gone = |dir: &Node| self.overlay.as_ref().is_some_and(|o| o.has_removed(&dir.locator, asked));
        listed.filter(|listed| is_dir(listed) && !is_dir(&ours) && !is_gone(listed)).unwrap_or(ours)
    }

    /// Looks up a name without I/O. Returns `None` if there is no valid listing or attributes are
    /// missing.
    pub(crate) fn find_cached(&self, dir: &Inode, name: &[u8]) -> Option<LookupResult> {
        let listing = self.cached(dir)?;
        self.renewals.used(dir, &listing);
        let found = self.find_in(dir, name, &listing);
        let Some(node) = &found.node else {
            // A program that opens a NAS file by name must find what another host has just made.
            let was_listed = dir.dir.as_ref().is_some_and(|state| state.was_listed.load(Relaxed));
            return (was_listed && !self.leasing.asks_at_open || self.source.shared_listing()).then_some(found);
        };
        let (node, stamp) = self.complete_now(node, found.stamp)?;
        let is_too_recent = stamp.is_fresh() && !stamp.of(&node.attr).is_fresh();
        (!is_too_recent).then_some(LookupResult { node: Some(node), stamp })
    }

    /// Fails if a name was not `found` and is too long to create, which a listing does not tell.
    pub(crate) fn check_length(&self, dir: &Inode, name: &[u8], found: &LookupResult) -> Result<()> {
        if found.node.is_none() && name.len() > self.source.name_bytes_max(&dir.locator()) {
            return Err(Error::new(Kind::NameTooLong, "the name is too long for the source"));
        }
        Ok(())
    }

    /// Returns the cached listing with the overlay applied, if it is still valid.
    pub(crate) fn snapshot(&self, dir: &Inode) -> Option<Arc<Listing>> {
        Some(self.with_overlay(dir, self.cached(dir)?))
    }

    /// Returns whether a listing requested at `asked` includes all known changes. Always false if
    /// there is an overlay.
    pub(crate) fn is_current(&self, dir: &Inode, asked: Instant) -> bool {
        self.overlay.is_none() && dir.dir.as_ref().is_some_and(|d| d.names_floor().admits(asked))
    }

    /// Like [`Directories::complete_now`], for an entry of a snapshot that may lack this mount's
    /// latest changes.
    pub(crate) fn complete_listed(&self, dir: &Inode, entry: Entry, stamp: Stamp) -> Option<(Node, Stamp)> {
        let ours = self.overlay.as_ref().and_then(|o| o.find_overlay(&dir.locator(), &entry.name, stamp.asked));
        let is_dir = |node: &Node| node.attr.kind == FileKind::Directory;
        let node = match ours {
            Some(ours) => ours.filter(|ours| is_dir(ours) == is_dir(&entry.node))?,
            None => entry.node,
        };
        self.complete_now(&node, stamp)
    }

    /// Returns the node with all its attributes, or `None` if they have to be fetched by a lookup.
    fn complete_now(&self, node: &Node, stamp: Stamp) -> Option<(Node, Stamp)> {
        match &self.overlay {
            Some(_) if node.locator.is_empty() && node.attr.partial => None,
            Some(overlay) => overlay.complete_now(node, stamp),
            None => (!node.attr.partial).then(|| (node.clone(), stamp)),
        }
    }

    /// Fetches the attributes that the result of [`Directories::find_in`] lacks.
    pub(crate) async fn complete(&self, found: LookupResult) -> Result<LookupResult> {
        let Some(node) = found.node else { return Ok(found) };
        if let Some((node, stamp)) = self.complete_now(&node, found.stamp) {
            return Ok(LookupResult { node: Some(node), stamp });
        }
        let whole = match &self.overlay {
            Some(overlay) => overlay.complete(node).await,
            None => self.source.complete(node).await,
        };
        let node = match whole {
            Ok(node) => Some(node),
            Err(e) if e.is(Kind::NotFound) => None,
            Err(e) => return Err(e),
        };
        Ok(LookupResult { node, stamp: found.stamp })
    }

    /// Returns a fresh listing with the overlay applied. Concurrent callers share one fetch.
    ///
    /// # Errors
    /// Returns the error of the worker or origin, or [`Kind::TooLarge`] if the directory is too
    /// large to list.
    pub(crate) async fn list(&self, dir: &Inode, freshness: Freshness) -> Result<Arc<Listing>> {
        let listing = self.get_or_fetch(dir, freshness, None, true).await?;
        Ok(self.with_overlay(dir, listing))
    }

    /// Like [`Directories::list`], for a caller that can do without a listing of over `max`
    /// entries.
    pub(crate) async fn list_within(
        &self,
        dir: &Inode,
        freshness: Freshness,
        max: u32,
    ) -> Result<Option<Arc<Listing>>> {
        Ok(self.get_within(dir, freshness, max, true).await?.map(|listing| self.with_overlay(dir, listing)))
    }

    async fn get_within(
        &self,
        dir: &Inode,
        freshness: Freshness,
        max: u32,
        is_brief: bool,
    ) -> Result<Option<Arc<Listing>>> {
        // A directory that has been listed before is worth that again.
        let max = if self.cache.get(&dir.locator()).is_some() { ENTRIES_MAX } else { max };
        match self.get_or_fetch(dir, freshness, Some(max), is_brief).await {
            Err(e) if e.is(Kind::TooLarge) => Ok(None),
            listing => listing.map(Some),
        }
    }

    /// Returns the listing of a bucket's directory without the overlay, unless one name is cheaper.
    pub(crate) async fn get_for_lookup(&self, dir: &Inode, freshness: Freshness) -> Result<Option<Arc<Listing>>> {
        let lookups = dir.dir.as_ref().map_or(0, |state| state.count_lookup());
        let worth = BUCKET_ENTRIES.iter().rfind(|(from, _)| lookups >= *from);
        self.get_within(dir, freshness, worth.map_or(0, |(_, entries)| *entries), false).await
    }

    /// Returns a fresh listing. A `limit` that has failed before is not tried again.
    async fn get_or_fetch(
        &self,
        dir: &Inode,
        freshness: Freshness,
        limit: Option<u32>,
        is_brief: bool,
    ) -> Result<Arc<Listing>> {
        let Some(state) = &dir.dir else {
            return Err(Error::new(Kind::NotADirectory, "not a directory").with("path", dir.path()));
        };
        let leased = dir.locator();
        let cached = || self.cached(dir).filter(|listing| !freshness.ttl.is_zero() && (is_brief || !listing.is_brief));
        if let Some(l) = cached() {
            return Ok(l);
        }
        let check_size = || match limit.is_some_and(|limit| state.entries_min.load(Relaxed) >= limit) {
            true => Err(Error::new(Kind::TooLarge, "directory has too many entries to list")),
            false => Ok(()),
        };
        check_size()?;
        let _only_one = self.ahead.claim(&leased).await;
        if let Some(l) = cached() {
            return Ok(l);
        }
        check_size()?;
        let _kept = self.overlay.as_ref().map(|overlay| overlay.keep_changes(&leased));
        // A rename of this directory or an ancestor deletes the old keys before it updates the
        // locator. The listing is therefore valid only if no such rename overlapped it.
        loop {
            let begun = Instant::now();
            if let Some(overlay) = &self.overlay {
                overlay.wait_for_renames(&dir.locator()).await;
            }
            let locator = dir.locator();
            // The caller's lease does not cover the new location of a renamed directory.
            let freshness =
                if locator == leased { self.leasing.for_listing(&locator, freshness) } else { Freshness::NONE };
            let may_cache = !freshness.ttl.is_zero();
            if let Some(listing) = may_cache.then(|| self.adopt_prefetched(dir, &locator)).flatten() {
                return Ok(listing);
            }
            let is_walking = may_cache && self.ahead.miss(dir);
            let listing = self.fetch(dir, state, &locator, freshness, limit.unwrap_or(ENTRIES_MAX), is_brief).await;
            if self.overlay.as_ref().and_then(|o| o.replaced(&locator)).is_none_or(|at| at < begun) {
                let listing = Arc::new(listing?);
                if may_cache {
                    self.cache.insert(&locator, Some(dir.id), listing.clone());
                    self.ahead.listed(&locator, &listing, is_walking);
                }
                return Ok(listing);
            }
        }
    }

    /// Fetches a listing that is newer than all known changes to the directory.
    async fn fetch(
        &self,
        dir: &Inode,
        state: &DirState,
        locator: &Bytes,
        freshness: Freshness,
        max: u32,
        is_brief: bool,
    ) -> Result<Listing> {
        let known = self.listing(locator);
        let max_age = freshness.max_age.min(self.floor(state, locator).age());
        // Read-only mounts come in thousands, so they always share their listings.
        let limits = match self.overlay {
            None => ListLimits { is_brief, ..max.into() },
            Some(_) => {
                let fitting = u32::try_from(self.cache.capacity() / SHARED_ENTRY_BYTES).unwrap_or(u32::MAX);
                ListLimits { shared_max: fitting.max(PAGE_ENTRIES), ..max.into() }
            }
        };
        match self.source.list(locator, freshness, max_age, known.as_deref(), limits).await {
            Err(e) if e.is(Kind::TooLarge) => {
                state.entries_min.fetch_max(max, Relaxed);
                Err(e)
            }
            Err(e) if e.is(Kind::Stale) && self.is_removed(dir).await => {
                Err(Error::new(Kind::NotFound, "another client has removed the directory").caused_by(e))
            }
            listing => listing.inspect(|listing| {
                // Each lookup would fetch a listing again that the cache cannot hold.
                let fits = listing.bytes() <= self.cache.capacity();
                state.entries_min.store(if fits { 0 } else { u32::MAX }, Relaxed);
            }),
        }
    }

    /// Looks up a name, using a listing if possible.
    ///
    /// # Errors
    /// Fails like [`Directories::list`]. A missing name is not an error.
    pub(crate) async fn find(&self, dir: &Inode, name: &[u8], freshness: Freshness) -> Result<LookupResult> {
        if !freshness.ttl.is_zero()
            && let Some(found) = self.find_cached(dir, name)
        {
            return Ok(found);
        }
        if self.source.shared_listing()
            && !freshness.ttl.is_zero()
            && let Some(listing) = self.get_for_lookup(dir, freshness).await?
        {
            return self.complete(self.find_in(dir, name, &listing)).await;
        }
        if !freshness.ttl.is_zero()
            && self.list_for_lookups(dir, freshness).await
            && let Some(found) = self.find_cached(dir, name)
        {
            return Ok(found);
        }
        self.find_at_origin(dir, name, freshness).await
    }

    /// Lists a directory of a NAS or a snapshot in which a program looks up one name after another,
    /// and returns whether it has. Each attempt is limited to a multiple of the lookups that have
    /// led to it.
    async fn list_for_lookups(&self, dir: &Inode, freshness: Freshness) -> bool {
        let is_nfs = !self.source.shared_listing() && !self.source.path_locators();
        let Some(state) = &dir.dir else { return false };
        if !is_nfs || self.cached(dir).is_some() {
            return false;
        }
        let locator = dir.locator();
        let lookups = state.count_lookup();
        if self.adopt_prefetched(dir, &locator).is_some() {
            return true;
        }
        if !self.ahead.is_enabled {
            return false;
        }
        let (least, each) = if self.source.is_index() { INDEXED_PER_LOOKUP } else { (LOOKUPS_MIN, ENTRIES_PER_LOOKUP) };
        // A job that is spread over many directories would wait for several lookups in each.
        let is_spread = lookups == 1 && self.ahead.is_spread(dir) && self.ahead.miss(dir);
        let lookups = if is_spread { least } else { lookups };
        let entries = lookups.saturating_mul(each);
        if lookups < least || !lookups.is_power_of_two() || entries / 2 >= ENTRIES_MAX {
            return false;
        }
        let is_changing = state.names_floor().age() < FILLING.1;
        if entries <= state.entries_min.load(Relaxed) || is_changing && entries > CHANGING_ENTRIES_MAX {
            return false;
        }
        let listed = self.source.list_ahead(&locator, freshness, Duration::ZERO, Wanted::UpTo(entries)).await.pop();
        state.entries_min.store(if listed.is_some() { 0 } else { entries }, Relaxed);
        let Some((_, listing)) = listed else { return false };
        self.cache.insert(&locator, Some(dir.id), listing.clone());
        self.ahead.listed(&locator, &listing, is_spread);
        true
    }

    /// Makes a valid listing that was fetched ahead the directory's own.
    fn adopt_prefetched(&self, dir: &Inode, locator: &Bytes) -> Option<Arc<Listing>> {
        let listing = self.ahead.prefetched(dir, locator).filter(|listing| self.is_valid(dir, listing.stamp()))?;
        self.cache.insert(locator, Some(dir.id), listing.clone());
        self.ahead.hit(&listing);
        Some(listing)
    }

    /// Looks up a name at the origin, bypassing the cache.
    ///
    /// # Errors
    /// Returns the origin's error. A missing name is not an error.
    pub(crate) async fn find_at_origin(&self, dir: &Inode, name: &[u8], freshness: Freshness) -> Result<LookupResult> {
        let stamp = freshness.stamp();
        match self.source.lookup(&dir.locator(), name).await {
            Ok(node) => Ok(LookupResult { node: Some(node), stamp }),
            Err(e) if e.is(Kind::NotFound) => Ok(LookupResult { node: None, stamp }),
            Err(e) if e.is(Kind::Stale) && self.is_removed(dir).await => Ok(LookupResult { node: None, stamp }),
            Err(e) => Err(e),
        }
    }

    /// Returns whether a directory that the origin reports as stale was removed, as opposed to
    /// replaced.
    ///
    /// A removed directory has no entries. For a replaced one, callers return ESTALE, which makes
    /// the kernel look the name up again.
    pub(crate) async fn is_removed(&self, dir: &Inode) -> bool {
        let mut at = dir.dentry();
        while let Some(d) = at {
            match self.source.lookup(&d.parent.locator(), &d.name).await {
                Err(e) if e.is(Kind::Stale) => at = d.parent.dentry(),
                found => return found.is_err_and(|e| e.is(Kind::NotFound)),
            }
        }
        false
    }

    /// Outdates all listings of `locator`, and with `below` of all locators that start with it.
    pub(crate) fn raise_floor(&self, locator: &Bytes, below: bool) {
        self.refreshed.lock().raise(locator, below);
    }

    /// Returns whether listings stay valid after this mount's own changes.
    pub(crate) fn has_overlay(&self) -> bool {
        self.overlay.is_some()
    }

    /// Caches that a directory which this mount has just created is empty. `absent` is the stamp of
    /// the lookup in `parent` that found its name free, and `stamp` is that of the creation.
    pub(crate) fn created(&self, parent: &Inode, absent: Stamp, dir: &Inode, locator: Bytes, stamp: Stamp) {
        if self.is_valid(parent, absent) {
            let empty = Listing::new(Default::default(), 0, stamp.limited_by(absent));
            self.cache.insert(&locator, Some(dir.id), Arc::new(empty));
        }
    }

    /// Returns the state of `dir` if this mount keeps track of all its names. That needs a lease,
    /// and only saves round trips to an NFS server.
    fn tracked<'a>(&self, dir: &'a Inode) -> Option<&'a DirState> {
        let is_tracked = self.leasing.strict.is_some() && !self.source.path_locators();
        if is_tracked { dir.dir.as_deref() } else { None }
    }

    /// Keeps the names of a directory's listing before this mount changes them. `new` is the name
    /// that it may add. The caller holds the directory's lease.
    pub(crate) fn will_change(&self, dir: &Inode, new: Option<&[u8]>) {
        let Some(state) = self.tracked(dir) else { return };
        if let Some(listing) = self.cached(dir) {
            let ttl = listing.stamp().of(&dir.current().attr).remaining().min(self.leasing.usual.ttl_min);
            state.record_all_names(listing.count(), listing.names(), ttl);
        }
        if let Some(name) = new {
            state.note_name(name, true);
            let (count, last) = &mut *self.creations.lock();
            *count = if last.age() < FILLING.1 { count.saturating_add(1) } else { 1 };
            last.raise();
        }
    }

    /// Records that this mount has just made the empty directory `dir` on a NAS.
    pub(crate) fn made_empty(&self, dir: &Inode, freshness: Freshness) {
        let ttl = freshness.ttl.min(freshness.ttl_min);
        if let Some(state) = self.tracked(dir) {
            state.record_all_names(0, std::iter::empty(), ttl);
        }
    }

    /// Returns whether this mount is creating one name after another. A lookup that finds nothing
    /// is then probably the start of the next create. At other times, it may be a program that
    /// expects another host's file, so it must reach the server.
    pub(crate) fn is_filling(&self) -> bool {
        let (count, last) = *self.creations.lock();
        count >= FILLING.0 && last.age() < FILLING.1
    }

    /// Returns whether a directory on a NAS is known to be empty. The caller holds its lease.
    pub(crate) fn is_known_empty(&self, dir: &Inode) -> bool {
        self.will_change(dir, None);
        self.tracked(dir).is_some_and(|state| state.lacks(None))
    }

    /// Frees the memory of an outdated listing.
    pub(crate) fn evict(&self, dir: &Inode) {
        self.cache.evict(&dir.locator());
    }
}

#[async_trait]
impl ListingSource for Directories {
    fn listing(&self, dir: &Bytes) -> Option<Arc<Listing>> {
        self.cache.get(dir).map(|cached| cached.listing)
    }

    fn has_slow_lookups(&self) -> bool {
        self.overlay.is_some()
    }

    async fn prepare_lookup(&self, dir: &Bytes, entry: Entry) {
        let Some(overlay) = &self.overlay else { return };
        // Without the lease, no recall would invalidate the attributes.
        let guards =
            self.leasing.try_guard(|b| Ok(Some(LeaseSpec::read_file(b.key_of(dir)?, FileKey::new(entry.name)?))));
        if let Some(guards) = guards.filter(|guards| !guards.is_uncached())
            && overlay.complete_now(&entry.node, guards.freshness.stamp()).is_none()
        {
            // The lookup will report any error.
            drop(overlay.complete(entry.node).await);
        }
    }
}
