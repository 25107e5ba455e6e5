//! The state that only directories have, and the floors of their cached facts.

use super::children::Children;
use super::state::ParentDir;
use super::{known, times};
use crate::validity::{Floor, Stamp};
use bytes::Bytes;
use efc_common::lease::DirKey;
use efc_common::node::Time;
use parking_lot::Mutex;
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use tokio::time::Instant;

/// The additional state of a directory's inode.
#[derive(Debug, Default)]
pub struct DirState {
    pub(super) children: Mutex<Children>,
    /// The parent reference and locator prefix that the children share.
    pub(super) shared_parent: Mutex<Weak<ParentDir>>,
    /// The subdirectory that was last listed on demand, and how many have been since `Floor`.
    entered: Mutex<(u64, u32, Floor)>,
    /// The number of lookups at the origin since the directory last changed.
    pub(super) lookups: AtomicU32,
    /// The number of subdirectories that have had a first lookup at the origin.
    visits: AtomicU32,
    /// A listing, by when it was requested, and the ctime that the directory had before that.
    ctime_of_listing: Mutex<Option<Box<(Instant, Time)>>>,
    /// The highest limit at which a listing was given up, since the last one that succeeded.
    pub entries_min: AtomicU32,
    /// The floor of the listing and of the results of lookups.
    names_floor: Mutex<Floor>,
    /// The floor of the attributes of the directory and of its entries.
    attributes_floor: Mutex<Floor>,
    pub(super) known: Mutex<known::KnownNames>,
    /// The times that the directory shows, if it is in a bucket.
    pub times: Mutex<times::DirTimes>,
    /// When the unflushed names of other mounts were last confirmed.
    pub confirmed: Mutex<Option<Box<Stamp>>>,
    /// Whether an application has read the directory's names.
    pub was_listed: AtomicBool,
    /// The last READDIR position whose attributes a lookup has fetched ahead in vain, since a
    /// program began to read the names.
    pub failed_ahead: AtomicU64,
    /// The directory's lease key, with the locator from which it was derived.
    pub lease_key: Mutex<Option<(Bytes, DirKey)>>,
}

impl DirState {
    /// Marks all existing listings as stale and clears the cache of absent names.
    pub fn changed(&self) {
        self.changed_here(false);
        self.forget_all();
    }

    /// Like [`DirState::changed`], for a change of this mount, which has noted the names. If it
    /// `is_filling` directories, the lookups go on counting towards a listing.
    pub fn changed_here(&self, is_filling: bool) {
        self.names_floor.lock().raise();
        self.forget_absent();
        if !is_filling {
            self.lookups.store(0, Relaxed);
        }
    }

    /// Counts a lookup at the origin, and returns how many there have been since the last change.
    pub fn count_lookup(&self) -> u32 {
        self.lookups.fetch_add(1, Relaxed).wrapping_add(1)
    }

    /// Counts a subdirectory's first lookup at the origin, and returns how many there have been.
    pub fn count_visit(&self) -> u32 {
        self.visits.fetch_add(1, Relaxed).wrapping_add(1)
    }

    /// Returns a ctime that the directory had before the listing that was requested at `listed`.
    /// The `ctime` that was requested at `seen` will do, and is then kept, unless it is too recent.
    pub fn ctime_before(&self, listed: Instant, ctime: Time, seen: Instant) -> Option<Time> {
        let mut kept = self.ctime_of_listing.lock();
        if seen <= listed {
            *kept = Some(Box::new((listed, ctime)));
        }
        kept.as_deref().filter(|(of, _)| *of == listed).map(|(_, ctime)| *ctime)
    }

    /// Like [`DirState::changed`], but also outdates the attributes that are being fetched. Call
    /// this before collecting the cached entries to invalidate, so that none arrives afterwards.
    pub fn refresh(&self) {
        self.attributes_floor.lock().raise();
        self.changed();
    }

    /// Returns whether [`DirState::refresh`] has outdated the reply to a request.
    pub fn outdates(&self, stamp: Stamp) -> bool {
        !self.attributes_floor.lock().admits(stamp.asked)
    }

    /// Records that the subdirectory at `position` is listed on demand. Returns how many have been
    /// since this directory's own listing was requested at `listed`, or 1 if it was the last one.
    pub fn enter(&self, position: u64, listed: Stamp) -> u32 {
        let (last, count, since) = &mut *self.entered.lock();
        if since.admits(listed.asked) {
            *last = u64::MAX;
            *count = 0;
            since.raise();
        }
        if std::mem::replace(last, position) == position {
            return 1;
        }
        *count = count.saturating_add(1);
        *count
    }

    /// Returns the floor of the listing and of the results of lookups.
    pub fn names_floor(&self) -> Floor {
        *self.names_floor.lock()
    }
}
