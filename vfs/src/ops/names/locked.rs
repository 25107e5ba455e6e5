//! Orders the renames of objects and their advisory locks.
//!
//! Some renames change the key under which the masters know an object's locks. They are fine while
//! nobody holds a lock, so such a rename asks the masters first (see `pending/bucket/locked.rs`).
//!
//! A first lock may be on its way to the masters at that moment. It therefore holds the file's
//! lease, which keeps the renames of other mounts waiting. This mount's own take it for granted.

use crate::inodes::Inode;
use crate::lock::Requester;
use crate::ops::data::locks::Locks;
use crate::ops::leases::freshness::RequestGuards;
use crate::pending::HeldLocks;
use async_trait::async_trait;
use efc_common::lock::{Lock, LockFile, LockOwner, Verdict, WaitMode};
use efc_common::{Error, Kind, Result};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// A request that has had no verdict for this long waits for a lock, which renames see instead.
const ARRIVAL_TIME: Duration = Duration::from_secs(1);

/// Keeps renames from changing the key of a file's locks.
#[derive(Default)]
pub(crate) struct PinnedKey {
    _guards: Option<RequestGuards>,
    _counted: Option<Arc<()>>,
}

impl PinnedKey {
    /// Runs the `request` for a lock, and keeps the key until the masters have it.
    pub(crate) async fn during<T>(self, request: impl Future<Output = T>) -> T {
        let mut request = pin!(request);
        if let Ok(verdict) = timeout(ARRIVAL_TIME, &mut request).await {
            return verdict;
        }
        drop(self);
        request.await
    }
}

impl Locks {
    /// Finds the key of an object again, unless a lock of this mount has kept it from changing.
    pub(crate) async fn pin_key(&self, inode: &Arc<Inode>, fh: u64) -> Result<PinnedKey> {
        let is_object = self.writes.quirks.identifies_by_key;
        let Some(leasing) = self.leasing.strict.as_ref().filter(|_| is_object) else { return Ok(PinnedKey::default()) };
        let is_removed = inode.is_nameless() && !inode.is_lost();
        if is_removed || self.held_file(inode).is_some() {
            return Ok(PinnedKey::default());
        }
        let _counted = Some(leasing.others.locking.clone());
        let (_, _guards) = self.identify(inode, fh).await?;
        Ok(PinnedKey { _guards, _counted })
    }
}

#[async_trait]
impl HeldLocks for Locks {
    async fn is_locked(&self, id: Option<u64>) -> Result<bool> {
        let Some(leasing) = self.leasing.any() else { return Ok(false) };
        if Arc::strong_count(&leasing.others.locking) > 1 {
            return Ok(true);
        }
        let source = self.source.origin();
        let file = match id {
            Some(id) => LockFile::new(source, &id.to_be_bytes())?,
            None => LockFile::any_of(source),
        };
        let owner = LockOwner(rand::random());
        let nobody = Requester { file, owner, handle: 0, pid: 0, watched: None, release_first: false };
        let all = Lock { start: 0, end: u64::MAX, exclusive: true };
        // A mount that is not strict goes on without the masters.
        let is_strict = self.leasing.strict.is_some();
        let session_left = leasing.leases.valid_until().saturating_duration_since(Instant::now());
        let limit = if is_strict { leasing.timeout } else { session_left };
        match timeout(limit, leasing.leases.locks().lock(&nobody, all, WaitMode::Test)).await {
            Ok(verdict) => Ok(verdict? != Verdict::Granted),
            Err(_) if is_strict => Err(Error::new(Kind::Timeout, "the masters do not say whether a file is locked")),
            Err(_) => Ok(false),
        }
    }
}
