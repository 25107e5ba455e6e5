//! Remembers the directory entries that this mount has changed. This *overlay* is applied on top of
//! the store's listings, which may not show the changes yet.
//!
//! A dirty file stays in the overlay until it is committed (uploaded), because the store does not
//! have its content. A change that has reached the store stays for as long as older listings may be
//! cached. Each such change has a timestamp, and overrides only the listings that were requested
//! earlier.
//!
//! If the changes outgrow their memory, the overlay outdates the listings of their directories, and
//! then drops them early.
//!
//! A lease recall must not clear the overlay, because a listing that is still in flight may need
//! it. Other mounts change the directory only after that listing has finished. Their changes are
//! in later listings, which the overlay does not override.

use super::file::FileState;
use crate::validity::{Floor, Floors};
use bytes::Bytes;
use efc_common::node::Node;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Expired entries are purged after this many changes.
const SWEEP_EVERY: usize = 1024;
/// How long a change outlasts the listings that lack it. A lookup may just have chosen one.
const GRACE: Duration = Duration::from_secs(1);
/// The memory that one change takes, in bytes.
const CHANGE_BYTES: u64 = 640;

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
    /// The directories whose older listings are stale, because their changes take too much memory.
    crowded: HashMap<Bytes, Floor>,
    /// The subtrees whose changes somebody needs, since when, and for how long.
    needed: Vec<(Bytes, Instant, Weak<()>)>,
    /// The memory that the changes took in the last sweep, and the most that they may, in bytes.
    bytes: u64,
    capacity: u64,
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
        let ttl = ttl + GRACE;
        let replaced = Floors::new(ttl, usize::MAX);
        let capacity = u64::MAX;
        let state = OverlayState {
            dirs: HashMap::default(),
            replaced,
            crowded: HashMap::default(),
            needed: Vec::new(),
            bytes: 0,
            capacity,
            unreported: HashMap::default(),
            changes: 0,
        };
        ChangedNames { inner: Mutex::new(state), ttl }
    }

    /// Sets the capacity in bytes.
    pub(super) fn resize(&self, bytes: u64) {
        self.inner.lock().capacity = bytes;
    }

    /// Returns about how much memory the changes take, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.inner.lock().bytes
    }

    /// Keeps all further changes below `prefix` for as long as the result lives.
    pub(super) fn keep(&self, prefix: &Bytes) -> Arc<()> {
        let guard = Arc::new(());
        let needed = &mut self.inner.lock().needed;
        needed.retain(|(.., guard)| guard.strong_count() > 0);
        needed.push((prefix.clone(), Instant::now(), Arc::downgrade(&guard)));
        guard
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

    /// Records that only a new listing can tell what has `name`.
    pub(super) fn forget(&self, dir: &Bytes, name: &Bytes) {
        let mut inner = self.inner.lock();
        if let Some(names) = inner.dirs.get_mut(dir) {
            names.remove(name);
        }
        inner.crowded.entry(dir.clone()).or_default().raise();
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
            inner.sweep(self.ttl);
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

    /// Like `floor`, but also covers the listings of `dir` for which changes may have been dropped.
    pub(super) fn listing_floor(&self, dir: &[u8]) -> Option<Instant> {
        let inner = self.inner.lock();
        inner.replaced.of(dir).max(inner.crowded.get(dir).copied().unwrap_or_default()).raised()
    }
}

impl OverlayState {
    /// Drops the changes that no valid listing lacks, and keeps the others within the capacity.
    fn sweep(&mut self, ttl: Duration) {
        let now = Instant::now();
        let mut kept = 0;
        let mut droppable = Vec::new();
        self.needed.retain(|(.., guard)| guard.strong_count() > 0);
        for (dir, names) in &mut self.dirs {
            let needed = self.needed.iter().find(|(prefix, ..)| dir.starts_with(prefix)).map(|(_, since, _)| *since);
            let floor = self.crowded.get(dir).copied().unwrap_or_default();
            let is_settled = floor.age() > GRACE;
            let mut count = 0;
            names.retain(|_, NameChange { state, at }| {
                let must_stay = matches!(state, NameState::Dirty(_)) || needed.is_some_and(|since| *at >= since);
                let is_kept = must_stay || now - *at <= ttl && (floor.admits(*at) || !is_settled);
                count += u64::from(is_kept && !must_stay);
                is_kept
            });
            kept += names.len() as u64;
            droppable.extend((count > 0 && is_settled && needed.is_none()).then(|| (dir.clone(), count)));
        }
        // The other half is for the changes that come during the grace period.
        if droppable.iter().map(|(_, count)| count * CHANGE_BYTES).sum::<u64>() > self.capacity / 2 {
            for (dir, _) in droppable {
                self.crowded.entry(dir).or_default().raise();
            }
        }
        self.changes = 0;
        self.bytes = kept * CHANGE_BYTES;
        self.dirs.retain(|_, names| !names.is_empty());
        self.crowded.retain(|_, floor| floor.age() <= ttl);
        self.replaced.sweep();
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_full_overlay_outdates_the_listings_before_it_drops_their_changes() {
        let names = ChangedNames::new(Duration::from_secs(3600));
        let dir = Bytes::from("d/");
        let capacity = 4 * SWEEP_EVERY as u64 * CHANGE_BYTES;
        names.resize(capacity);
        let mut changes = Vec::new();
        for n in 0..20 * SWEEP_EVERY {
            changes.push((Bytes::from(n.to_string()), Instant::now()));
            names.set_removed(&dir, &changes[n].0);
            tokio::time::advance(Duration::from_millis(2)).await;
            assert!(names.bytes() <= capacity);
        }
        let floor = Floor::from(names.listing_floor(&dir));
        assert!(changes.iter().all(|(name, at)| names.find(&dir, name, *at).is_some() || !floor.admits(*at)));
        assert!(names.floor(&dir).is_none() && names.listing_floor(b"other/").is_none());
        // A listing or a rename that is in flight keeps the changes, even beyond the TTL.
        let _kept = names.keep(&dir);
        let begun = Instant::now();
        for (name, _) in &changes {
            names.set_removed(&dir, name);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!((names.all(&dir, begun).len(), names.listing_floor(&dir)), (changes.len(), None));
    }
}
