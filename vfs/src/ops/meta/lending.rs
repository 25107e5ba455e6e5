//! Lends the kernel of a strict read-write mount the names of busy directories (decision 0069).
//!
//! Such a name cannot be taken back, so whatever could outdate it must wait until it has timed out.

use super::Metadata;
use crate::inodes::{DirState, Inode};
use crate::ops::leases::freshness::LeaseContext;
use crate::validity::Floor;
use efc_common::lease::LeaseSpec;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// How long the whole mount lends nothing after a wait. The waits of a command such as `rm -r`
/// would otherwise add up, one for each level.
const MOUNT_PAUSE: Duration = Duration::from_secs(10);
/// The most subtree leases to keep after their renames. The masters grant only a few hundred.
const KEPT_SUBTREES_MAX: usize = 4;

pub(crate) struct Lending {
    waited: Mutex<Floor>,
    kept_subtrees: Arc<Semaphore>,
}

impl Default for Lending {
    fn default() -> Lending {
        Lending { waited: Mutex::default(), kept_subtrees: Arc::new(Semaphore::new(KEPT_SUBTREES_MAX)) }
    }
}

impl Metadata {
    /// Returns whether the kernel can keep names only until they time out (see `inodes/known.rs`).
    pub(super) fn lends_names(&self) -> bool {
        self.leasing.strict.is_some() && self.namespace.follows() && self.kernel.notifier().is_some()
    }

    /// Returns the lifetime for the name of a subdirectory of `dir`, which is `valid` for so long.
    pub(super) fn lend_name(&self, dir: &DirState, valid: Duration) -> Duration {
        let is_paused = || self.lending.waited.lock().age() < MOUNT_PAUSE;
        let lifetime = dir.lend(valid, self.ttl, is_paused);
        if !lifetime.is_zero() {
            self.namespace.record_lending();
        }
        lifetime
    }

    /// Returns how much longer the kernel may keep names of these `dirs`, if it has any.
    fn recall_lent_names(&self, dirs: &[Arc<Inode>]) -> Option<Duration> {
        if !self.lends_names() {
            return None;
        }
        let left = dirs.iter().filter_map(|inode| Some(inode.dir.as_ref()?.recall_lent()));
        let longest = left.max().filter(|longest| !longest.is_zero())?;
        self.lending.waited.lock().raise();
        Some(longest)
    }

    /// Waits until the kernel has none of the names that these `dirs` have lent.
    pub(crate) async fn await_lent_names(&self, dirs: &[Arc<Inode>]) {
        if let Some(left) = self.recall_lent_names(dirs) {
            sleep(left).await;
        }
    }

    /// Keeps other mounts out of the directory `top`, which this mount has just renamed, until the
    /// names lent below it have timed out. Its subtree lease spares the rename that wait.
    pub(crate) async fn protect_lent_names(&self, top: &Arc<Inode>) {
        let Some(left) = self.recall_lent_names(&self.namespace.descend(top, |_| ())) else { return };
        let end = Instant::now() + left;
        let needs = |b: &LeaseContext| Ok(vec![LeaseSpec::subtree(b.dir(&self.namespace, top)?)]);
        if let Ok(permit) = self.lending.kept_subtrees.clone().try_acquire_owned()
            && let Ok(Ok(guards)) = timeout_at(end, self.acquire(&[], &needs)).await
            && !guards.is_uncached()
        {
            // An upgrade must not release the lease early.
            self.tasks.spawn_graceful(async move {
                sleep_until(end).await;
                drop((guards, permit));
            });
        } else {
            sleep_until(end).await;
        }
    }
}
