//! Remembers the directory entries that this mount has changed. This *overlay* is applied on top of
//! the store's listings, which may not show the changes yet.
//!
//! A dirty file stays in the overlay until it is committed (uploaded), because the store does not
//! have its content. A change that has reached the store stays for as long as older listings may be
//! cached. Each such change has a timestamp, and overrides only the listings that were requested
//! earlier.
//!
//! A lease recall must not clear the overlay, because a listing that is still in flight may need
//! it. Other mounts change the directory only after that listing has finished. Their changes are
//! in later listings, which the overlay does not override.

use super::file::FileState;
use crate::validity::Floors;
use bytes::Bytes;
use efc_common::node::Node;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Expired entries are purged after this many changes.
const SWEEP_EVERY: usize = 1024;

enum NameState {
    Dirty(Arc<FileState>),
    Present(Node),
    Removed,
}

struct NameChange {
    state: NameState,
    at: Instant,
}

struct OverlayState {
    dirs: HashMap<Bytes, BTreeMap<Bytes, NameChange>>,
    /// The subtrees whose older listings are stale.
    replaced: Floors,
    /// The changed directories that have not been reported to the workers. The flag is true if the
    /// whole subtree changed.
    unreported: HashMap<Bytes, (Instant, bool)>,
    changes: usize,
}

/// The locally changed entries of all directories in a source.
pub(super) struct ChangedNames {
    inner: Mutex<OverlayState>,
    /// How long a change is remembered.
    ttl: Duration,
}

impl ChangedNames {
    /// Creates an overlay for listings that are cached for `ttl`.
    pub(super) fn new(ttl: Duration) -> ChangedNames {
        let ttl = ttl + Duration::from_secs(1);
        let replaced = Floors::new(ttl, usize::MAX);
        let state = OverlayState { dirs: HashMap::new(), replaced, unreported: HashMap::new(), changes: 0 };
        ChangedNames { inner: Mutex::new(state), ttl }
    }

    /// Records that `name` is a dirty file.
    pub(super) fn set_dirty(&self, dir: &Bytes, name: &Bytes, file: Arc<FileState>) {
        self.insert(dir, name, NameState::Dirty(file));
    }

    /// Records that `name` was created or committed at the store.
    pub(super) fn set_present(&self, dir: &Bytes, name: &Bytes, node: Node) {
        self.insert(dir, name, NameState::Present(node));
    }

    /// Records that `name` was removed.
    pub(super) fn set_removed(&self, dir: &Bytes, name: &Bytes) {
        self.insert(dir, name, NameState::Removed);
    }

    /// Records that the removal of `name` has reached the store, unless a new file has the name.
    pub(super) fn confirm_removed(&self, dir: &Bytes, name: &Bytes) {
        let mut inner = self.inner.lock();
        let known = inner.dirs.get(dir).and_then(|names| names.get(name));
        if !known.is_some_and(|c| matches!(c.state, NameState::Dirty(_))) {
            self.insert_locked(&mut inner, dir, name, NameState::Removed);
        }
    }

    fn insert(&self, dir: &Bytes, name: &Bytes, state: NameState) {
        self.insert_locked(&mut self.inner.lock(), dir, name, state);
    }

    fn insert_locked(&self, inner: &mut OverlayState, dir: &Bytes, name: &Bytes, state: NameState) {
        if !matches!(state, NameState::Dirty(_)) {
            let below = inner.unreported.get(dir).is_some_and(|(_, below)| *below);
            inner.unreported.insert(dir.clone(), (Instant::now(), below));
        }
        let entry = NameChange { state, at: Instant::now() };
        inner.dirs.entry(dir.clone()).or_default().insert(name.clone(), entry);
        inner.changes += 1;
        if inner.changes >= SWEEP_EVERY {
            inner.changes = 0;
            let old = |at: Instant| at.elapsed() > self.ttl;
            for names in inner.dirs.values_mut() {
                names.retain(|_, c| matches!(c.state, NameState::Dirty(_)) || !old(c.at));
            }
            inner.dirs.retain(|_, names| !names.is_empty());
            inner.replaced.sweep();
        }
    }

    /// Returns the local change to `name` that a listing requested at `requested_at` may lack.
    ///
    /// `Some(None)` means that the name was removed. `None` means that the listing can be trusted.
    pub(super) fn find(&self, dir: &Bytes, name: &[u8], requested_at: Instant) -> Option<Option<Node>> {
        self.inner.lock().dirs.get(dir)?.get(name)?.node(requested_at)
    }

    /// Like `find`, but for all names in a directory.
    pub(super) fn all(&self, dir: &Bytes, requested_at: Instant) -> Vec<(Bytes, Option<Node>)> {
        let inner = self.inner.lock();
        let names = inner.dirs.get(dir).into_iter().flatten();
        names.filter_map(|(name, c)| Some((name.clone(), c.node(requested_at)?))).collect()
    }

    /// Returns whether `dir` has a dirty file, or a name that has changed since `since`.
    pub(super) fn has_changed(&self, dir: &Bytes, since: Instant) -> bool {
        self.inner.lock().dirs.get(dir).is_some_and(|names| names.values().any(|c| c.node(since).is_some()))
    }

    /// Returns the dirty files directly in `dir`, or only the one called `name` if that is given.
    pub(super) fn dirty_files_in(&self, dir: &[u8]) -> Vec<(Bytes, Arc<FileState>)> {
        let inner = self.inner.lock();
        let names = inner.dirs.get(dir).into_iter().flatten();
        names
            .filter_map(
                |(name, c)| {
                    if let NameState::Dirty(file) = &c.state { Some((name.clone(), file.clone())) } else { None }
                },
            )
            .collect()
    }

    /// Returns the dirty files in the subtree at `prefix`.
    pub(super) fn dirty_files_below(&self, prefix: &[u8]) -> Vec<Arc<FileState>> {
        let inner = self.inner.lock();
        let below = inner.dirs.iter().filter(|(dir, _)| dir.starts_with(prefix)).flat_map(|(_, names)| names.values());
        below.filter_map(|c| if let NameState::Dirty(file) = &c.state { Some(file.clone()) } else { None }).collect()
    }

    /// Records that a whole subtree has changed, which invalidates its overlay entries and all
    /// earlier listings.
    pub(super) fn invalidate_subtree(&self, prefix: &Bytes) {
        let mut inner = self.inner.lock();
        inner.dirs.retain(|dir, _| !dir.starts_with(prefix));
        inner.replaced.raise(prefix, true);
        inner.unreported.insert(prefix.clone(), (Instant::now(), true));
    }

    /// Like `invalidate_subtree`, but for a change that leaves this mount's own files in place. It
    /// also covers the listing that contains `prefix`.
    pub(super) fn invalidate_listings(&self, prefix: &Bytes) {
        let mut inner = self.inner.lock();
        inner.replaced.raise(prefix, true);
        inner.unreported.insert(prefix.clone(), (Instant::now(), true));
        inner.unreported.entry(super::split(prefix).0).or_insert((Instant::now(), false));
    }

    /// Removes and returns the unreported directories that have been idle for `quiet`.
    pub(super) fn take_unreported(&self, quiet: Duration) -> Vec<(Bytes, bool)> {
        let mut inner = self.inner.lock();
        let left_alone = inner.unreported.extract_if(|_, (at, _)| at.elapsed() >= quiet);
        left_alone.map(|(dir, (_, below))| (dir, below)).collect()
    }

    /// Returns the keys below `prefix` that were created or committed at or after `since`. Returns
    /// `None` if there were no changes of any kind.
    pub(super) fn changed_below(&self, prefix: &[u8], since: Instant) -> Option<HashSet<Bytes>> {
        let inner = self.inner.lock();
        let was_replaced = !inner.replaced.within(prefix).admits(since);
        let below = inner.dirs.iter().filter(|(dir, _)| dir.starts_with(prefix)).flat_map(|(_, names)| names.values());
        let mut changed = below.filter(|c| c.at >= since).peekable();
        (was_replaced || changed.peek().is_some()).then(|| {
            changed
                .filter_map(|c| if let NameState::Present(node) = &c.state { Some(node.locator.clone()) } else { None })
                .collect()
        })
    }

    /// Returns when a subtree that contains `dir` was last invalidated, if known. Listings
    /// requested before that time are stale.
    pub(super) fn floor(&self, dir: &[u8]) -> Option<Instant> {
        self.inner.lock().replaced.of(dir).raised()
    }
}

impl NameChange {
    fn node(&self, requested_at: Instant) -> Option<Option<Node>> {
        match &self.state {
            NameState::Dirty(file) => Some(Some(file.node())),
            _ if requested_at > self.at => None,
            NameState::Present(node) => Some(Some(node.clone())),
            NameState::Removed => Some(None),
        }
    }
}
