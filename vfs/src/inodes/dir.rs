//! The state that only directories have, and the times from which their cached facts count.

use super::children::Children;
use super::state::ParentDir;
use super::{known, times};
use crate::validity::Stamp;
use bytes::Bytes;
use efc_common::lease::DirKey;
use parking_lot::Mutex;
use std::sync::Weak;
use std::time::Duration;
use tokio::time::Instant;

/// The additional state of a directory's inode.
#[derive(Debug, Default)]
pub struct DirState {
    pub(super) children: Mutex<Children>,
    /// The parent reference and locator prefix that the children share.
    pub(super) shared_parent: Mutex<Weak<ParentDir>>,
    /// Held by the task that fetches the listing. Other tasks wait and then check the cache again.
    pub refresh: tokio::sync::Mutex<()>,
    /// Listings requested before this time are stale.
    invalidated_at: Mutex<Option<Instant>>,
    /// Replies to requests that were sent before this time must not be cached, for the directory
    /// and for its entries.
    refreshed_at: Mutex<Option<Instant>>,
    pub(super) known: Mutex<known::KnownNames>,
    /// The times that the directory shows, if it is in a bucket.
    pub times: Mutex<times::DirTimes>,
    /// The directory's lease key, with the locator from which it was derived.
    pub lease_key: Mutex<Option<(Bytes, DirKey)>>,
}

impl DirState {
    /// Marks all existing listings as stale. Returns false and does nothing if that was already
    /// done less than `pause` ago.
    pub fn invalidate_throttled(&self, pause: Duration) -> bool {
        let mut at = self.invalidated_at.lock();
        if at.is_some_and(|t| t.elapsed() < pause) {
            return false;
        }
        *at = Some(Instant::now());
        true
    }

    /// Marks all existing listings as stale and clears the cache of absent names.
    pub fn changed(&self) {
        *self.invalidated_at.lock() = Some(Instant::now());
        self.forget_absent();
    }

    /// Like [`DirState::changed`], but also outdates the attributes that are being fetched. Call
    /// this before collecting the cached entries to invalidate, so that none arrives afterwards.
    pub fn refresh(&self) {
        *self.refreshed_at.lock() = Some(Instant::now());
        self.changed();
    }

    /// Returns whether [`DirState::refresh`] has outdated the reply to a request.
    pub fn outdates(&self, stamp: Stamp) -> bool {
        self.refreshed_at.lock().is_some_and(|at| stamp.asked <= at)
    }

    /// Returns whether a request sent to the origin at `asked` is newer than all known changes.
    pub fn is_newer_than_changes(&self, asked: Instant) -> bool {
        self.invalidated_at.lock().is_none_or(|t| asked > t)
    }

    /// Returns the maximum acceptable age of a listing: `ttl`, or the time since the last
    /// invalidation if that is shorter.
    pub fn max_age(&self, ttl: Duration) -> Duration {
        self.invalidated_at.lock().map_or(ttl, |t| ttl.min(t.elapsed()))
    }
}
