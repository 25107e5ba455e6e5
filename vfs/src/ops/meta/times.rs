//! Keeps the modification times of a bucket's directories current (see `inodes/times.rs`).

use super::Metadata;
use crate::inodes::{DirState, Inode};
use crate::ops::leases::freshness::RequestGuards;
use efc_common::node::Attr;
use std::time::Duration;

/// How long `stat` waits for a listing. If that takes longer, the time moves as a precaution.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

impl Metadata {
    /// Returns the state of `inode` if it is a directory in a bucket.
    pub(crate) fn bucket_dir<'a>(&self, inode: &'a Inode) -> Option<&'a DirState> {
        let state = inode.dir.as_deref()?;
        if self.source.shared_listing() { Some(state) } else { None }
    }

    /// For a directory in a bucket, returns `attr` with the times to show and how long they hold.
    pub(crate) fn dir_times(&self, inode: &Inode, attr: &Attr) -> Option<(Attr, Duration)> {
        let attr = self.bucket_dir(inode)?.times.lock().apply(attr);
        Some((attr, self.compared_for(inode)))
    }

    /// Returns how much longer the names of a directory count as unchanged.
    fn compared_for(&self, inode: &Inode) -> Duration {
        match self.bucket_dir(inode).and_then(|state| state.times.lock().compared()) {
            Some(stamp) if self.directories.is_valid(inode, stamp) => stamp.remaining(),
            Some(_) => Duration::ZERO,
            None => Duration::MAX,
        }
    }

    /// Returns whether a directory must be listed before its time is known.
    pub(crate) fn needs_comparing(&self, inode: &Inode) -> bool {
        self.compared_for(inode).is_zero()
    }

    /// Moves a directory's time if its names have changed since an application listed them.
    pub(crate) async fn compare_names(&self, inode: &Inode, guards: &RequestGuards) {
        let Some(state) = self.bucket_dir(inode) else { return };
        if !self.needs_comparing(inode) {
            return;
        }
        let listed = tokio::time::timeout(LIST_TIMEOUT, self.directories.list(inode, guards.freshness)).await;
        let mut times = state.times.lock();
        match listed {
            // A local change has moved or set the time in the meantime.
            _ if times.compared().is_none() => {}
            Ok(Ok(listing)) => times.compare(&listing),
            _ => times.touch(),
        }
    }
}
