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
//! already fetched these attributes for most entries.

use crate::inodes::listing::Listing;
use crate::inodes::{DirState, Inode, ROOT_ID};
use crate::pending::{Overlay, RESERVED_PREFIX};
use crate::read::source::DataSource;
use crate::validity::{Floor, Floors, Freshness, Stamp};
use bytes::Bytes;
use efc_common::node::{Entry, FileKind, Node};
use efc_common::{Error, Kind, Result};
use moka::sync::Cache;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of refreshed directories that are tracked individually.
const REFRESHED_MAX: usize = 1024;

/// The result of a lookup.
pub(super) struct LookupResult {
    /// The node, or `None` if the name does not exist.
    pub(super) node: Option<Node>,
    /// When the result was fetched and how long it is valid.
    pub(super) stamp: Stamp,
}

/// The cache of directory listings.
pub(super) struct Directories {
    source: Arc<DataSource>,
    overlay: Option<Arc<dyn Overlay>>,
    /// Listings by inode id. A resize replaces the whole cache. Every access holds the lock, so an
    /// invalidation cannot go to one cache while lookups use the other.
    cache: RwLock<Cache<u64, CachedListing>>,
    /// These floors outlive inodes, because the workers may still have older listings.
    refreshed: Mutex<Floors>,
}

/// A listing and the locator (key, file handle or path) that it was fetched from. A rename can
/// change a directory's locator.
type CachedListing = (Bytes, Arc<Listing>);

fn cache(bytes: u64) -> Cache<u64, CachedListing> {
    let weigh = |_: &u64, (_, l): &CachedListing| u32::try_from(l.bytes() + 256).unwrap_or(u32::MAX);
    Cache::builder().weigher(weigh).max_capacity(bytes).build()
}

impl Directories {
    /// Creates a cache for up to `bytes` of listings, each valid for `ttl` after it was fetched.
    pub(super) fn new(source: Arc<DataSource>, overlay: Option<Arc<dyn Overlay>>, bytes: u64, ttl: Duration) -> Self {
        // A new mount must not use older listings that workers fetched for other mounts.
        let mut refreshed = Floors::new(ttl, REFRESHED_MAX);
        refreshed.raise(&Bytes::new(), true);
        Directories { source, overlay, cache: RwLock::new(cache(bytes)), refreshed: Mutex::new(refreshed) }
    }

    /// Sets the capacity in bytes. Changing it discards all cached listings.
    pub(super) fn resize(&self, bytes: u64) {
        let mut current = self.cache.write();
        if current.policy().max_capacity() != Some(bytes) {
            *current = cache(bytes);
        }
    }

    /// Returns the unused capacity in bytes.
    pub(super) fn free_bytes(&self) -> u64 {
        let cache = self.cache.read();
        cache.policy().max_capacity().unwrap_or_default().saturating_sub(cache.weighted_size())
    }

    /// Returns the cached listing if it is still valid, without applying the overlay.
    fn cached(&self, dir: &Inode) -> Option<Arc<Listing>> {
        let (locator, listing) = self.cache.read().get(&dir.id)?;
        (locator == dir.locator() && self.is_valid(dir, listing.stamp())).then_some(listing)
    }

    /// Returns whether a listing of `dir` has neither expired nor been invalidated.
    pub(super) fn is_valid(&self, dir: &Inode, stamp: Stamp) -> bool {
        stamp.is_fresh() && dir.dir.as_ref().is_some_and(|state| self.floor(state, &dir.locator()).admits(stamp.asked))
    }

    /// Returns the highest floor that applies to the listing of a directory.
    fn floor(&self, state: &DirState, locator: &Bytes) -> Floor {
        let replaced = Floor::from(self.overlay.as_ref().and_then(|o| o.replaced(locator)));
        let own = state.names_floor().max(replaced);
        own.max(self.refreshed.lock().of(locator))
    }

    /// Returns the cached listing of a directory, even if it is stale.
    pub(super) fn latest(&self, dir: &Inode) -> Option<Arc<Listing>> {
        self.cache.read().get(&dir.id).map(|(_, listing)| listing)
    }

    /// Returns whether `name` is internal to EFC and must be hidden.
    fn is_internal(&self, dir: &Inode, name: &[u8]) -> bool {
        dir.id == ROOT_ID && name.starts_with(RESERVED_PREFIX) && self.source.shared_listing()
    }

    /// Applies this mount's own changes to a listing and removes internal names.
    fn with_overlay(&self, dir: &Inode, listing: Arc<Listing>) -> Arc<Listing> {
        let asked = listing.stamp().asked;
        let changes = self.overlay.as_ref().map_or(Vec::new(), |o| o.overlay(&dir.locator(), asked));
        let has_own = dir.id == ROOT_ID && listing.names().any(|name| self.is_internal(dir, &name));
        if changes.is_empty() && !has_own {
            return listing;
        }
        let changes: BTreeMap<Bytes, Option<Node>> = changes.into_iter().collect();
        let kept = |e: &Entry| !changes.contains_key(&e.name) && !self.is_internal(dir, &e.name);
        let mut entries: Vec<Entry> = listing.entries().filter(kept).collect();
        entries.extend(changes.into_iter().filter_map(|(name, node)| Some(Entry { name, node: node? })));
        Arc::new(Listing::new(entries, listing.version, listing.stamp()))
    }

    /// Looks up a name in the overlay, falling back to `listing`.
    fn find_in(&self, dir: &Inode, name: &[u8], listing: &Listing) -> LookupResult {
        let (stamp, listed) = (listing.stamp(), listing.find(name).map(|e| e.node));
        let node = match self.overlay.as_ref().and_then(|o| o.find_overlay(&dir.locator(), name, stamp.asked)) {
            // If a file and a directory share a name, the directory keeps it and the file appears
            // under another name.
            Some(Some(ours)) if ours.attr.kind != FileKind::Directory => match listed {
                Some(listed) if listed.attr.kind == FileKind::Directory => Some(listed),
                _ => Some(ours),
            },
            Some(ours) => ours,
            None => listed,
        };
        LookupResult { node: node.filter(|_| !self.is_internal(dir, name)), stamp }
    }

    /// Looks up a name without I/O. Returns `None` if there is no valid listing or attributes are
    /// missing.
    pub(super) fn find_cached(&self, dir: &Inode, name: &[u8]) -> Option<LookupResult> {
        let found = self.find_in(dir, name, &*self.cached(dir)?);
        let Some(node) = &found.node else { return Some(found) };
        self.complete_now(node, found.stamp).map(|(node, stamp)| LookupResult { node: Some(node), stamp })
    }

    /// Returns the cached listing with the overlay applied, if it is still valid.
    pub(super) fn snapshot(&self, dir: &Inode) -> Option<Arc<Listing>> {
        Some(self.with_overlay(dir, self.cached(dir)?))
    }

    /// Returns whether a listing requested at `asked` includes all known changes. Always false if
    /// there is an overlay.
    pub(super) fn is_current(&self, dir: &Inode, asked: Instant) -> bool {
        self.overlay.is_none() && dir.dir.as_ref().is_some_and(|d| d.names_floor().admits(asked))
    }

    /// Like [`Directories::complete_now`], for an entry of a snapshot that may lack this mount's
    /// latest changes.
    pub(super) fn complete_listed(&self, dir: &Inode, entry: Entry, stamp: Stamp) -> Option<(Node, Stamp)> {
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
            Some(overlay) => overlay.complete_now(node, stamp),
            None => (!node.attr.partial).then(|| (node.clone(), stamp)),
        }
    }

    async fn complete(&self, found: LookupResult) -> Result<LookupResult> {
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
    /// Returns the error of the worker or origin, or [`Kind::Exhausted`] if the directory is too
    /// large to list.
    pub(super) async fn list(&self, dir: &Inode, freshness: Freshness) -> Result<Arc<Listing>> {
        let listing = self.get_or_fetch(dir, freshness).await?;
        Ok(self.with_overlay(dir, listing))
    }

    async fn get_or_fetch(&self, dir: &Inode, freshness: Freshness) -> Result<Arc<Listing>> {
        let Some(state) = &dir.dir else {
            return Err(Error::new(Kind::NotADirectory, "not a directory").with("path", dir.path()));
        };
        let leased = dir.locator();
        let cached = || self.cached(dir).filter(|_| !freshness.ttl.is_zero());
        if let Some(l) = cached() {
            return Ok(l);
        }
        let _only_one = state.refresh.lock().await;
        if let Some(l) = cached() {
            return Ok(l);
        }
        // A rename of this directory or an ancestor deletes the old keys before it updates the
        // locator. The listing is therefore valid only if no such rename overlapped it.
        loop {
            let begun = Instant::now();
            if let Some(overlay) = &self.overlay {
                overlay.wait_for_renames(&dir.locator()).await;
            }
            let locator = dir.locator();
            // The caller's lease does not cover the new location of a renamed directory.
            let freshness = if locator == leased { freshness } else { Freshness::NONE };
            let listing = self.fetch(dir, state, &locator, freshness).await;
            if self.overlay.as_ref().and_then(|o| o.replaced(&locator)).is_none_or(|at| at < begun) {
                let listing = Arc::new(listing?);
                if !freshness.ttl.is_zero() {
                    self.cache.read().insert(dir.id, (locator, listing.clone()));
                }
                return Ok(listing);
            }
        }
    }

    /// Fetches a listing that is newer than all known changes to the directory.
    async fn fetch(&self, dir: &Inode, state: &DirState, locator: &Bytes, freshness: Freshness) -> Result<Listing> {
        let known = self.cache.read().get(&dir.id).filter(|(l, _)| l == locator).map(|(_, listing)| listing);
        let max_age = freshness.max_age.min(self.floor(state, locator).age());
        match self.source.list(locator, freshness, max_age, known.as_deref()).await {
            Err(e) if e.is(Kind::Stale) && self.is_removed(dir).await => {
                Err(Error::new(Kind::NotFound, "another client has removed the directory").caused_by(e))
            }
            listing => listing,
        }
    }

    /// Looks up a name, using a listing if possible.
    ///
    /// # Errors
    /// Fails like [`Directories::list`]. A missing name is not an error.
    pub(super) async fn find(&self, dir: &Inode, name: &[u8], freshness: Freshness) -> Result<LookupResult> {
        if !freshness.ttl.is_zero()
            && let Some(found) = self.find_cached(dir, name)
        {
            return Ok(found);
        }
        if self.source.shared_listing() && !freshness.ttl.is_zero() {
            match self.get_or_fetch(dir, freshness).await {
                Ok(l) => return self.complete(self.find_in(dir, name, &l)).await,
                // The directory is too large to list, so look up only this name.
                Err(e) if e.is(Kind::Exhausted) => {}
                Err(e) => return Err(e),
            }
        }
        self.find_at_origin(dir, name, freshness).await
    }

    /// Looks up a name at the origin, bypassing the cache.
    ///
    /// # Errors
    /// Returns the origin's error. A missing name is not an error.
    pub(super) async fn find_at_origin(&self, dir: &Inode, name: &[u8], freshness: Freshness) -> Result<LookupResult> {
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
    pub(super) async fn is_removed(&self, dir: &Inode) -> bool {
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
    pub(super) fn raise_floor(&self, locator: &Bytes, below: bool) {
        self.refreshed.lock().raise(locator, below);
    }

    /// Returns whether listings stay valid after this mount's own changes.
    pub(super) fn has_overlay(&self) -> bool {
        self.overlay.is_some()
    }

    /// Frees the memory of an outdated listing.
    pub(super) fn evict(&self, dir: &Inode) {
        self.cache.read().invalidate(&dir.id);
    }
}
