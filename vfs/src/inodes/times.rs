//! Gives the directories of a bucket a modification time that moves with their names.
//!
//! A store does not record when a directory changed, but programs rely on that time. Python, for
//! example, lists a directory of modules again only after its time has moved. The mount therefore
//! remembers a digest of the names that it has shown, and moves the time when a later listing
//! differs. Directories that nobody has listed cost nothing.

use super::listing::Listing;
use crate::validity::Stamp;
use efc_common::node::{Attr, Time};

/// The time of a directory that has none at the store: 1 January 2000. ZIP files cannot hold a time
/// before 1980. A constant is the same on every mount.
const UNKNOWN: Time = Time { secs: 946_684_800, nanos: 0 };

/// The times of one directory.
#[derive(Debug, Default)]
pub struct DirTimes {
    /// The last modification time that came from the store.
    stored: Option<Time>,
    /// When the names last changed, if that was after `stored` was set.
    moved: Option<Time>,
    /// The latest known change of any kind.
    changed: Time,
    /// The digest of the names that applications have seen, and when it was last confirmed.
    shown: Option<(u64, Stamp)>,
}

impl super::Inode {
    /// Returns the last modification time of a directory that came from the store.
    pub fn stored_time(&self) -> Option<Time> {
        self.dir.as_ref()?.times.lock().stored
    }
}

impl DirTimes {
    /// Moves the time, because the names have or may have changed.
    pub fn touch(&mut self) {
        let now = Time::now();
        self.moved = Some(now);
        self.changed = now;
        self.shown = None;
    }

    /// Makes the stored time count again, after this mount has set it.
    pub fn reset(&mut self) {
        self.moved = None;
        self.changed = Time::now();
        self.shown = None;
    }

    /// Records the directory's names, and moves the time if they have changed.
    pub fn compare(&mut self, listing: &Listing) {
        if self.shown.is_some_and(|(digest, _)| digest != listing.digest()) {
            self.touch();
        }
        self.shown = Some((listing.digest(), listing.stamp()));
    }

    /// Returns when the names were last compared, or `None` if their changes need not be noticed.
    pub fn compared(&self) -> Option<Stamp> {
        self.shown.map(|(_, stamp)| stamp)
    }

    /// Returns the store's attributes `attr` with the times that applications see.
    pub fn apply(&mut self, attr: &Attr) -> Attr {
        // Some requests return no times even though the directory has a marker.
        let has_times = attr.mtime != Time::default() || attr.ctime != Time::default();
        if has_times && self.stored.replace(attr.mtime) != Some(attr.mtime) {
            // Somebody has set the time, which tells programs as much as moving it would.
            self.moved = None;
            self.shown = None;
        }
        self.changed = self.changed.max(attr.ctime);
        Attr { mtime: self.moved.or(self.stored).unwrap_or(UNKNOWN), ctime: self.changed.max(UNKNOWN), ..attr.clone() }
    }
}
