//! Commits (uploads) closed files in the background.
//!
//! With the `writeback` option, every closed file is committed this way. Without the option, only
//! timestamp changes on a recently written file are deferred. Copying tools close a file, set its
//! times, set its mode and rename it, and each step would cost a server-side copy. A short delay
//! lets the timestamp change share one copy with the chmod or rename that follows.
//!
//! `fsync`, an unmount and a lease recall (another mount's request for the file) all wait for the
//! deferred changes. With a supervisor, those changes survive a crash of the mount process, but not
//! of the host. A failed commit is retried, and the next `fsync` reports the error. If the queue is
//! full, callers commit their files themselves.

use super::Core;
use super::file::{FileState, ObjectHandle};
use efc_backend::tree::OpenFile;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use futures::future::ready;
use futures::{StreamExt, stream};
use std::sync::Arc;
use std::sync::atomic::{
    AtomicUsize,
    Ordering::{Relaxed, SeqCst},
};
use std::time::Duration;
use tokio::sync::Semaphore;
use tracing::warn;

const CONCURRENT_COMMITS: usize = 64;
/// The maximum number of queued files.
const WAITING_MAX: usize = 10_000;
/// How long a timestamp change waits for the next step of a copying tool.
const TIMESTAMP_DELAY: Duration = Duration::from_secs(1);
/// The initial delay after a failure. It doubles up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Limits the number of queued and running background commits.
pub(super) struct WritebackQueue {
    /// Whether the `writeback` option is set.
    pub(super) writes_back: bool,
    tasks: TaskGroup,
    permits: Semaphore,
    waiting: AtomicUsize,
}

impl WritebackQueue {
    pub(super) fn new(tasks: TaskGroup, writes_back: bool) -> WritebackQueue {
        WritebackQueue { writes_back, tasks, permits: Semaphore::new(CONCURRENT_COMMITS), waiting: AtomicUsize::new(0) }
    }
}

impl Core {
    /// Queues a dirty file for a background commit. Returns false if write-back is off, the queue
    /// is full or staging memory is low. The caller must then commit the file itself.
    pub(super) fn commit_later(self: &Arc<Self>, state: &Arc<FileState>) -> bool {
        self.writeback.writes_back && self.enqueue(state, Duration::ZERO)
    }

    /// Queues a delayed commit of a closed file whose only changes are timestamps. Returns false if
    /// the queue is full or staging memory is low.
    pub(super) fn commit_times_later(self: &Arc<Self>, state: &Arc<FileState>) -> bool {
        self.enqueue(state, TIMESTAMP_DELAY)
    }

    fn enqueue(self: &Arc<Self>, state: &Arc<FileState>, delay: Duration) -> bool {
        let queue = &self.writeback;
        if queue.waiting.load(Relaxed) >= WAITING_MAX || self.space.is_scarce() {
            return false;
        }
        state.closes.fetch_add(1, SeqCst);
        if !state.queued.swap(true, SeqCst) {
            queue.waiting.fetch_add(1, Relaxed);
            queue.tasks.spawn(commit_in_background(self.clone(), state.clone(), delay));
        }
        true
    }

    /// Returns a new handle to a file, even if it has been unlinked.
    pub(super) fn open_again(self: &Arc<Self>, state: &Arc<FileState>) -> ObjectHandle {
        let _files = self.files.lock();
        ObjectHandle::new(self.clone(), state.clone())
    }

    /// Commits files concurrently. Returns the first error after all have been attempted.
    pub(super) async fn commit_all(self: &Arc<Self>, files: Vec<Arc<FileState>>) -> Result<()> {
        let commit = |state| async move { self.open_again(&state).sync(false).await.err() };
        let failed: Vec<Error> =
            stream::iter(files).map(commit).buffer_unordered(CONCURRENT_COMMITS).filter_map(ready).collect().await;
        failed.into_iter().next().map_or(Ok(()), Err)
    }
}

async fn commit_in_background(core: Arc<Core>, state: Arc<FileState>, delay: Duration) {
    let queue = &core.writeback;
    tokio::time::sleep(delay).await;
    let mut pause = PAUSE_MIN;
    // The semaphore is never closed.
    while let Ok(permit) = queue.permits.acquire().await {
        let closes = state.closes.load(SeqCst);
        let outcome = core.open_again(&state).sync(false).await;
        drop(permit);
        match outcome {
            Ok(_) if try_dequeue(&state, closes) => break,
            Ok(_) => continue,
            // Another writer changed the object. The commit has already saved any local content
            // under another name and logged it, so there is nothing to retry.
            Err(e) if e.is(Kind::Conflict) && try_dequeue(&state, closes) => break,
            Err(e) if pause == PAUSE_MIN => {
                let key = state.node().locator;
                warn!(key = %key.escape_ascii(), error = %e, "a closed file is not at the store yet; retrying");
            }
            Err(_) => {}
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
    queue.waiting.fetch_sub(1, Relaxed);
}

/// Takes the file off the queue and returns whether its background task may exit.
///
/// `closes` is the value of `state.closes` before the last commit. A different value means that the
/// file was closed again and needs another commit. If that close found `queued` still set, it
/// spawned no task, so this task must continue. If it found `queued` cleared, it set the flag again
/// and spawned a new task, so this task may exit.
fn try_dequeue(state: &FileState, closes: usize) -> bool {
    state.queued.store(false, SeqCst);
    state.closes.load(SeqCst) == closes || state.queued.swap(true, SeqCst)
}
