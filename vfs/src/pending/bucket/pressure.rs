//! Frees staging space (the local storage for unflushed writes) when it runs out.
//!
//! Space is freed by committing (uploading) dirty files before they are closed, largest first. A
//! writer whose own file is the largest commits that file. Any other writer waits briefly for
//! space, and then commits the largest file that is not locked. This module never waits for another
//! file's lock, so writers cannot deadlock.

use super::Core;
use super::file::{FileInner, FileState, ObjectHandle};
use bytes::Bytes;
use efc_common::{Kind, Result};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

/// How long a writer waits for space before it commits another writer's file.
const PAUSE: Duration = Duration::from_millis(100);
/// A write fails with ENOSPC if nothing is uploaded and no space is freed for this long.
const SPACE_TIMEOUT: Duration = Duration::from_secs(60);

impl ObjectHandle {
    /// Stages `data` in `range`, or zeros if `data` is `None`. Frees or waits for space if
    /// necessary.
    pub(super) async fn stage_or_wait(
        &self,
        inner: &mut FileInner,
        range: Range<u64>,
        data: Option<Bytes>,
    ) -> Result<()> {
        let mut freed = self.core.space.freed();
        let mut since = Instant::now();
        while let Err(e) = inner.stage(range.clone(), data.clone()).await {
            let largest = self.core.staged(&self.state).first().map_or(0, |(held, _)| *held);
            let own = inner.staging.used().load(Relaxed);
            if !e.is(Kind::NoSpace) || since.elapsed() > SPACE_TIMEOUT {
                return Err(e);
            }
            // The upload that this file must not overtake will free space too.
            let is_blocked = self.core.writeback.order.is_blocked(&self.state);
            if own > 0 && own >= largest && inner.is_dirty() && !is_blocked {
                tracing::info!(key = %inner.locator.escape_ascii(), error = %e, "staging is full; committing a \
                    file before it is closed");
                self.commit(inner).await?;
            } else if largest == 0 && !is_blocked && !freed.has_changed().unwrap_or(false) {
                return Err(e);
            } else if tokio::time::timeout(PAUSE, freed.changed()).await.is_err()
                && !self.core.commit_largest(&self.state).await
                && !self.core.is_uploading()
            {
                continue;
            }
            since = Instant::now();
        }
        Ok(())
    }
}

impl Core {
    /// Returns whether content is on its way to the store, and no commit is failing.
    fn is_uploading(&self) -> bool {
        self.uploads.is_busy() && self.files.lock().values().all(|file| file.failed.lock().is_none())
    }

    /// Returns the other dirty files and their staged sizes, largest first. Files whose last commit
    /// failed are skipped.
    fn staged(&self, except: &Arc<FileState>) -> Vec<(u64, Arc<FileState>)> {
        let files = self.files.lock();
        let others = files.values().filter(|f| !Arc::ptr_eq(f, except) && f.is_dirty() && f.failed.lock().is_none());
        let mut staged: Vec<_> = others.map(|f| (f.staged.load(Relaxed), f.clone())).filter(|(n, _)| *n > 0).collect();
        staged.sort_by_key(|(held, _)| std::cmp::Reverse(*held));
        staged
    }

    /// Tries to commit the largest unlocked dirty file other than `except`. Returns false if there
    /// is none.
    pub(super) async fn commit_largest(self: &Arc<Self>, except: &Arc<FileState>) -> bool {
        for (_, state) in self.staged(except) {
            let Ok(mut inner) = state.inner.try_lock() else { continue };
            if self.writeback.order.is_blocked(&state) {
                continue;
            }
            tracing::info!(key = %inner.locator.escape_ascii(), "committing an open file to free staging space \
                for other writers");
            // The file's own writer learns of a conflict. Any other failure leaves the file as it
            // was, so a later commit can retry.
            let _ = self.open_again(&state).commit(&mut inner).await;
            return true;
        }
        false
    }
}
