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

use super::file::{FileState, ObjectHandle};
use super::order::CloseOrder;
use super::{Core, ObjectTree};
use efc_backend::tree::OpenFile;
use efc_common::backoff::Backoff;
use efc_common::fair::{CallerId, FairShare, Portion};
use efc_common::order::Class;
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
use tracing::warn;

pub(super) const CONCURRENT_COMMITS: usize = 64;
/// The number of queued files at which `close` starts to wait.
const WAITING_MAX: usize = 10_000;
/// The memory of a queued file's state, of its task and of the rest of its last page.
const WAITING_BYTES: u64 = 8 << 10;
/// How long a timestamp change waits for the next step of a copying tool.
const TIMESTAMP_DELAY: Duration = Duration::from_secs(1);
/// How long a closed file waits for its upload. Programs rename or remove a temporary file at once,
/// and the store then sees one request instead of four.
const RENAME_DELAY: Duration = Duration::from_millis(50);
/// The initial delay after a failure. It doubles up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Limits the number of queued and running background commits.
pub(super) struct WritebackQueue {
    /// Whether the `writeback` option is set.
    pub(super) writes_back: bool,
    pub(super) order: CloseOrder,
    pub(super) tasks: TaskGroup,
    permits: FairShare,
    waiting: AtomicUsize,
}

impl WritebackQueue {
    pub(super) fn new(tasks: TaskGroup, writes_back: bool) -> WritebackQueue {
        let order = CloseOrder::default();
        // A lane that is alone gets seven eighths.
        let permits = FairShare::new(CONCURRENT_COMMITS as u64 * 8 / 7 + 1);
        WritebackQueue { writes_back, order, tasks, permits, waiting: AtomicUsize::new(0) }
    }

    async fn permit_for(&self, file: &FileState) -> Portion {
        self.permits.take(CallerId::of(file.lane()), 1).await
    }
}

impl ObjectTree {
    /// Gives up on the dirty files, and logs each one. Those that only wait for another file are
    /// stored under a new name, because their own would break the order.
    pub(super) async fn abandon_dirty_files(&self) {
        let mut is_reachable = true;
        for file in self.core.entries.names.dirty_files_below(b"") {
            let is_held_back = self.core.writeback.order.is_blocked(&file);
            let open = self.core.open_again(&file);
            let mut inner = file.inner.lock().await;
            let key = inner.locator.escape_ascii().to_string();
            if self.core.is_replicated(&file) {
                warn!(key, "this file could not be stored; the workers that hold its replicas will go on trying");
                continue;
            }
            if is_reachable && is_held_back && inner.changes.has_content() && inner.extents.size() > 0 {
                match open.save_copy(&mut inner, "unordered").await {
                    Ok(name) => {
                        let name = name.escape_ascii();
                        tracing::error!(key, %name, "an earlier file cannot be stored, so this one was stored out of order");
                        continue;
                    }
                    Err(e) => is_reachable = e.is(Kind::PermissionDenied),
                }
            }
            tracing::error!(key, "the changes to this file could not be stored, and are lost");
        }
    }
}

impl Core {
    /// Queues a dirty file for a background commit. Returns false if write-back is off, the queue
    /// is full or staging memory is low. The caller must then commit the file itself.
    pub(super) fn commit_later(self: &Arc<Self>, state: &Arc<FileState>) -> bool {
        if !self.writeback.writes_back {
            return false;
        }
        // Queue the file even without room. If the caller's commit fails, later changes must still
        // wait for the file.
        let has_room = self.has_room();
        if let Some(journal) = self.space.journal()
            && Class::of_file(state.node().attr.size) == Class::Large
        {
            journal.record_close(state.number);
        }
        self.writeback.order.closed(state);
        self.enqueue(state, RENAME_DELAY);
        has_room
    }

    /// Queues the dirty files of the previous mount process, if write-back is on.
    ///
    /// The journal does not say when they were closed. It is safe to put the large files first and
    /// the empty ones last. Within each group, the time of the last change decides.
    pub(super) fn requeue(self: &Arc<Self>, mut files: Vec<Arc<FileState>>) {
        // Committing a large file that is still being written would expose it half written. Its
        // `close` will queue it.
        files.retain(|file| {
            let is_unclosed = self.space.journal().is_some_and(|journal| journal.is_unclosed(file.number));
            let is_large = Class::of_file(file.node().attr.size) == Class::Large;
            !(is_unclosed && file.is_open() && is_large || file.progress().is_draft)
        });
        files.sort_by_cached_key(|file| {
            let attr = file.node().attr;
            (Class::of_file(attr.size), attr.ctime.secs, attr.ctime.nanos)
        });
        for file in &files {
            self.commit_later(file);
        }
    }

    /// Queues a delayed commit of a closed file whose only changes are timestamps. Returns false if
    /// the queue is full or staging memory is low.
    pub(super) fn commit_times_later(self: &Arc<Self>, state: &Arc<FileState>) -> bool {
        let has_room = self.has_room();
        if has_room {
            self.enqueue(state, TIMESTAMP_DELAY);
        }
        has_room
    }

    fn has_room(&self) -> bool {
        self.writeback.waiting.load(Relaxed) < WAITING_MAX && !self.space.is_scarce()
    }

    fn enqueue(self: &Arc<Self>, state: &Arc<FileState>, delay: Duration) {
        let queue = &self.writeback;
        state.closes.fetch_add(1, SeqCst);
        if !state.queued.swap(true, SeqCst) {
            queue.waiting.fetch_add(1, Relaxed);
            self.space.memory.used.fetch_add(WAITING_BYTES, Relaxed);
            queue.tasks.spawn(commit_in_background(self.clone(), state.clone(), delay));
        }
    }

    /// Like [`Core::commit_all`], but the commits go on if the caller stops waiting.
    pub(super) async fn commit_all_to_the_end(self: &Arc<Self>, files: Vec<Arc<FileState>>) -> Result<()> {
        let core = self.clone();
        let (done, outcome) = tokio::sync::oneshot::channel();
        self.writeback.tasks.spawn(async move { drop(done.send(core.commit_all(files).await)) });
        outcome.await.map_err(|_| Error::new(Kind::Cancelled, "the mount is stopping"))?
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
    let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
    let mut is_logged = false;
    loop {
        let closes = state.closes.load(SeqCst);
        match commit_in_turn(&core, &state).await {
            Ok(()) if try_dequeue(&state, closes) => break,
            Ok(()) => continue,
            // Another writer changed the object. The commit has already saved any local content
            // under another name and logged it, so there is nothing to retry.
            Err(e) if e.is(Kind::Conflict) && try_dequeue(&state, closes) => break,
            Err(e) if !is_logged => {
                is_logged = true;
                let key = state.node().locator;
                warn!(key = %key.escape_ascii(), error = %e, "a closed file is not at the store yet; retrying");
            }
            Err(_) => {}
        }
        tokio::time::sleep(backoff.pause()).await;
    }
    queue.waiting.fetch_sub(1, Relaxed);
    core.space.memory.release(WAITING_BYTES);
}

/// The futures of commits are large, so a file that only waits does not allocate them.
async fn commit_in_turn(core: &Arc<Core>, state: &Arc<FileState>) -> Result<()> {
    let queue = &core.writeback;
    if !queue.writes_back {
        let _permit = queue.permit_for(state).await;
        return core.open_again(state).sync(false).await.map(drop);
    }
    if queue.order.is_blocked(state) {
        let _permit = queue.permit_for(state).await;
        if let Err(e) = Box::pin(core.open_again(state).send_ahead()).await {
            tracing::debug!(error = %e, "cannot send a file ahead of its commit");
        }
    }
    while let Some(ticket) = queue.order.turn(state).await {
        if queue.order.is_reopened(state) {
            tokio::time::sleep(RENAME_DELAY).await;
            continue;
        }
        let _permit = queue.permit_for(state).await;
        Box::pin(core.open_again(state).commit_ticket(ticket)).await?;
    }
    Ok(())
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
