//! Frees staging space (the local storage for unflushed writes) when it runs out.
//!
//! A writer first takes the space of stored files that wait for the cache (see `offers`). It then
//! waits for closed files, or releases parts that the store has (see `stream`). Only if neither
//! helps is a file committed before it is closed, because that shows it half written. The largest
//! file goes first each time, but never a draft that would replace a former object. This module
//! never waits for another file's lock, so writers cannot deadlock.

use super::Core;
use super::file::{FileInner, FileState, ObjectHandle};
use super::stream::Spare;
use bytes::Bytes;
use efc_backend::upload::PART_BYTES_MIN;
use efc_common::{Kind, Result};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long a writer waits for space before it looks at the other files again.
const PAUSE: Duration = Duration::from_millis(100);
/// A write fails with ENOSPC if nothing is uploaded and no space is freed for this long.
const SPACE_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of trying to free space without committing an open file.
#[derive(PartialEq, Eq)]
enum Room {
    Freed,
    /// Other tasks will free some.
    Coming,
    None,
}

impl ObjectHandle {
    /// Stages `data` in `range`, or zeros if `data` is `None`. Frees or waits for space if
    /// necessary, but releases no part of `busy`.
    pub(super) async fn stage_or_wait(
        &self,
        inner: &mut FileInner,
        range: Range<u64>,
        busy: &Range<u64>,
        data: Option<Bytes>,
    ) -> Result<()> {
        let mut freed = self.core.space.freed();
        let mut since = Instant::now();
        while let Err(e) = inner.stage(range.clone(), data.clone()).await {
            if !e.is(Kind::NoSpace) || since.elapsed() > SPACE_TIMEOUT {
                return Err(e);
            }
            let room = self.find_room(inner, busy).await?;
            if room == Room::Freed || freed.has_changed().unwrap_or(false) {
                freed.mark_unchanged();
                since = Instant::now();
                continue;
            }
            let others = self.core.staged(&self.state);
            let largest =
                others.iter().find(|(_, file)| !file.progress().protects_former()).map_or(0, |(held, _)| *held);
            let own = inner.staging.used().load(Relaxed);
            // The upload that this file must not overtake will free space too.
            let must_wait = room == Room::Coming || self.core.writeback.order.is_blocked(&self.state);
            let may_commit = inner.is_dirty() && !inner.progress().protects_former();
            if own > 0 && own >= largest && may_commit && !must_wait {
                tracing::info!(key = %inner.locator.escape_ascii(), error = %e, "staging is full; committing a \
                    file before it is closed");
                self.commit(inner).await?;
            } else if others.is_empty() && !must_wait {
                return Err(e);
            } else if timeout(PAUSE, freed.changed()).await.is_err()
                && (room == Room::Coming || !self.core.commit_largest(&self.state).await)
                && !self.core.is_uploading()
            {
                continue;
            }
            since = Instant::now();
        }
        Ok(())
    }

    async fn find_room(&self, inner: &mut FileInner, busy: &Range<u64>) -> Result<Room> {
        let core = &self.core;
        if core.offers.release_files().await {
            return Ok(Room::Freed);
        }
        for spare in [Spare::Whole, Spare::Any] {
            let is_closed = |(_, file): &(u64, Arc<FileState>)| core.writeback.order.is_due(file);
            let (closed, mut open): (Vec<_>, Vec<_>) = core.staged(&self.state).into_iter().partition(is_closed);
            open.retain(|(held, file)| *held >= PART_BYTES_MIN && file.spare.load(Relaxed) >= spare as u8);
            let others =
                closed.iter().map(|(held, _)| *held).sum::<u64>().max(open.first().map_or(0, |(held, _)| *held));
            let is_first = inner.extents.has_released() || inner.staging.used().load(Relaxed) >= others;
            if is_first && self.release_parts(inner, spare, busy).await? {
                return Ok(Room::Freed);
            }
            for (_, file) in &open {
                let Ok(mut other) = file.inner.try_lock() else { continue };
                match core.open_again(file).release_parts(&mut other, spare, &(0..0)).await {
                    Ok(true) => return Ok(Room::Freed),
                    Ok(false) => {}
                    Err(e) => *file.failed.lock() = Some(e.to_string()),
                }
            }
            // Other files hold space that will be freed. A closed file is being uploaded. The
            // writer of a locked file will release its own parts, or unlock it before our next try.
            if others > 0 {
                return Ok(Room::Coming);
            }
        }
        Ok(Room::None)
    }
}

impl Core {
    /// Returns whether content is on its way to the store, and no commit is failing.
    fn is_uploading(&self) -> bool {
        self.space.is_uploading() && self.files.lock().values().all(|file| file.failed.lock().is_none())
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
            if self.writeback.order.is_blocked(&state) || inner.progress().protects_former() {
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
