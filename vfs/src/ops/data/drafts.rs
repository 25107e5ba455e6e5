//! Decides when an open object is published.
//!
//! The kernel sends FLUSH for the close of every descriptor, and says only afterwards, with
//! RELEASE, that it was the last. A shell or NumPy closes duplicates long before the file is whole.
//! Waiting for RELEASE is no cure, because nobody would wait for the upload or get its error. The
//! mount therefore looks for the remaining descriptors itself.
//!
//! `pending/bucket/drafts.rs` says what a draft is. A file that is no draft and only grows is a
//! *log*, which is stored from time to time while it stays open.

use super::io::FileIo;
use super::open::Handle;
use crate::inodes::Inode;
use crate::ops::FsCore;
use crate::ops::leases::freshness::RequestGuards;
use crate::ops::meta::invalidate::Outdated;
use crate::pending::Failure;
use crate::{Closing, Holders};
use efc_backend::tree::OpenFile;
use efc_common::lease::Mode;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, stream};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tracing::debug;

/// How long a small log stays dirty at least. The check every ten seconds makes that 30 in a row.
const LOG_INTERVAL: Duration = Duration::from_secs(25);
/// Each store of a log makes a whole new object, so the interval grows with each such step in size.
const LOG_STEP_BYTES: u64 = 16 << 20;
const LOG_STEPS_MAX: u64 = 24;
const CONCURRENT_LOGS: usize = 16;
/// The most threads that a handle remembers as its writers.
const WRITERS_MAX: usize = 256;

/// What has been done through one handle. A takeover forgets it.
#[derive(Debug, Default)]
pub(crate) struct HandleUse {
    /// When the file was opened.
    opened: Option<Instant>,
    /// The threads that have written, each with its process if that is visible.
    writers: Vec<(u32, Option<u32>)>,
    /// When a write first found the file as it is at the store.
    dirty_since: Option<Instant>,
    /// When the opener closed the file that it had written, if only other processes hold it since.
    left_at: Option<Instant>,
    /// Whether a close has passed for the last one, and no write has followed.
    is_closed: bool,
    /// The error of the write that has made the draft fail.
    refusal: Option<Kind>,
}

impl HandleUse {
    pub(crate) fn opened_now() -> HandleUse {
        HandleUse { opened: Some(Instant::now()), ..HandleUse::default() }
    }

    pub(crate) fn inherited() -> HandleUse {
        HandleUse { dirty_since: Some(Instant::now()), ..HandleUse::default() }
    }

    fn processes(&self) -> Vec<u32> {
        let mut processes = Vec::from_iter(self.writers.iter().filter_map(|(_, process)| *process));
        processes.sort_unstable();
        processes.dedup();
        processes
    }
}

impl FileIo {
    /// Records that `thread` is about to write through `handle`.
    ///
    /// # Errors
    /// Repeats the error that has made a draft fail. The kernel turns an error in the middle of a
    /// large write into a short write, so the writer may not have seen it.
    pub(crate) fn begin_write(&self, handle: &Handle, thread: u32) -> Result<()> {
        if !self.writes.quirks.identifies_by_key {
            return Ok(());
        }
        let mut used = handle.used.lock();
        if let Some(kind) = used.refusal {
            return Err(Error::new(kind, "an earlier write has failed, so the file will not be stored"));
        }
        used.left_at = None;
        used.is_closed = false;
        if used.dirty_since.is_none() || handle.file.is_clean() {
            used.dirty_since = Some(Instant::now());
        }
        if used.writers.len() < WRITERS_MAX && used.writers.iter().all(|(known, _)| *known != thread) {
            let is_opener = thread != 0 && thread == handle.opening.by;
            let process = if is_opener { Some(thread) } else { self.kernel.downstream.process_of(thread) };
            used.writers.push((thread, process));
        }
        Ok(())
    }

    /// Fails a draft if the `outcome` of a change that would have reached the offset `end` is an
    /// error. Callers that are told "not supported" write the data another way.
    pub(crate) async fn fail_save_if_refused<T>(&self, handle: &Handle, end: u64, outcome: &Result<T>) {
        let Some(e) = outcome.as_ref().err().filter(|e| !e.is(Kind::Unsupported)) else { return };
        if self.fail_save(&handle.inode, &*handle.file, Failure::Write { end }).await {
            handle.used.lock().refusal = Some(e.kind());
        }
    }

    /// Takes its name from a draft that has this `failure`. The former object shows again.
    /// Returns whether that has happened.
    async fn fail_save(&self, inode: &Arc<Inode>, file: &dyn OpenFile, failure: Failure) -> bool {
        if !self.writes.changes.progress(file).is_begun {
            return false;
        }
        let Some(freed) = self.writes.changes.fail_save(file, failure).await else { return false };
        self.quota.credit_removal(inode, freed);
        self.meta.give_up_name(inode);
        self.handover.commit_journal();
        true
    }

    /// Handles FLUSH, which reports that `thread` has closed a descriptor. Only the last close of
    /// an object publishes it, whichever process makes it.
    pub(crate) async fn closed_by(&self, handle: &Handle, thread: u32) -> Result<((), RequestGuards)> {
        if !self.writes.quirks.identifies_by_key || !handle.writes() {
            return self.close(handle, handle.file.close()).await;
        }
        if self.writes.changes.progress(&*handle.file).has_former && self.is_killed_writer(handle, thread) {
            self.fail_save(&handle.inode, &*handle.file, Failure::Killed).await;
        }
        // A clean file has nothing to publish, and any close of it may report an earlier error.
        if self.writes.is_dirty(&*handle.file) && !self.is_last_close(handle, thread).await {
            return Ok(((), RequestGuards::none()));
        }
        self.finish(handle, handle.file.close()).await
    }

    /// Makes the last close of `handle` with `closing`, which flushes its file.
    async fn finish(
        &self,
        handle: &Handle,
        closing: impl Future<Output = Result<Option<Node>>>,
    ) -> Result<((), RequestGuards)> {
        let may_finish = self.may_finish(handle);
        handle.used.lock().is_closed = true;
        if may_finish {
            self.writes.changes.finish_save(&*handle.file).await;
        }
        self.close(handle, closing).await
    }

    /// Returns whether a signal has killed the process of `thread`, and that has opened or written
    /// the file. A forked data loader may hold the descriptor too, and is often killed.
    fn is_killed_writer(&self, handle: &Handle, thread: u32) -> bool {
        let downstream = &self.kernel.downstream;
        let writers = handle.used.lock().processes();
        match downstream.process_of(thread) {
            Some(closer) => (closer == handle.opening.by || writers.contains(&closer)) && downstream.is_killed(thread),
            // Only a killed thread stops waiting for its FLUSH.
            None => thread != 0 && writers.iter().any(|writer| downstream.process_of(*writer).is_none()),
        }
    }

    /// Returns whether no other descriptor of `handle` remains. If this errs towards `false`,
    /// RELEASE publishes the file.
    async fn is_last_close(&self, handle: &Handle, thread: u32) -> bool {
        let closing = {
            let used = handle.used.lock();
            Closing {
                thread,
                ino: handle.inode.number(),
                opener: handle.opening.by,
                writers: used.processes(),
                age: used.opened.map(|opened| opened.elapsed()),
            }
        };
        let has_written = closing.writers.contains(&closing.opener);
        // The descriptors of two handles look alike.
        let is_alone = self.other_writers(handle).is_empty();
        let holders = if is_alone { self.kernel.downstream.holders(closing).await } else { Holders::Unknown };
        match holders {
            Holders::Nobody => true,
            Holders::Closer => false,
            Holders::Others => {
                if has_written && self.kernel.downstream.process_of(thread) == Some(handle.opening.by) {
                    handle.used.lock().left_at = Some(Instant::now());
                }
                false
            }
            Holders::Unknown => {
                let is_heir = self.kernel.downstream.is_same_process(handle.opening.by, thread) == Some(false);
                // For `>`, a shell closes a duplicate before the first write. That must not empty
                // the object.
                let is_emptied = self.writes.changes.progress(&*handle.file).has_former && handle.inode.size() == 0;
                !is_heir && !is_emptied
            }
        }
    }

    /// Returns the file's other handles for writing that have not had their last close.
    fn other_writers(&self, handle: &Handle) -> Vec<Arc<Handle>> {
        let mut others = self.files.writers_of(handle.inode.id, 2);
        others.retain(|other| other.fh != handle.fh && !other.used.lock().is_closed);
        others
    }

    /// Returns whether the end of `handle` is the end of its file's save.
    ///
    /// That of `touch` is not. Neither is a RELEASE that arrives after the next save has begun. A
    /// handle that is merely open for writing does not hold up the one that has written.
    fn may_finish(&self, handle: &Handle) -> bool {
        let is_writing = |handle: &Handle| {
            let used = handle.used.lock();
            !used.writers.is_empty() && !used.is_closed
        };
        let others = self.other_writers(handle);
        others.is_empty() || is_writing(handle) && !others.iter().any(|other| is_writing(other))
    }

    /// Returns whether the RELEASE of `handle` must leave the file's changes to another handle. The
    /// kernel sends RELEASE late, so a logger may have opened and written the file again by then.
    pub(super) fn has_next_writer(&self, handle: &Handle) -> bool {
        if self.writes.changes.progress(&*handle.file).is_begun {
            return !self.may_finish(handle);
        }
        let has_written = |other: &Arc<Handle>| other.fh != handle.fh && !other.used.lock().writers.is_empty();
        let is_closed = handle.used.lock().is_closed;
        is_closed && self.files.writers_of(handle.inode.id, 2).iter().any(has_written)
    }

    /// Returns whether this is a strict mount, and no other one may use the file at the moment.
    pub(super) fn holds_exclusive_lease(&self, inode: &Inode) -> bool {
        let held = || self.leasing.try_guard(|b| Ok(b.target(&self.namespace, inode)?.spec(Mode::Exclusive)));
        self.leasing.strict.is_some() && held().is_some()
    }

    /// Prepares an object for a new writer, whose changes must build on the latest save.
    pub(super) async fn admit_writer(&self, inode: &Arc<Inode>) -> Result<()> {
        if !self.writes.quirks.identifies_by_key {
            return Ok(());
        }
        self.close_left(inode).await;
        if self.leasing.strict.is_none() || self.holds_exclusive_lease(inode) || inode.is_nameless() {
            return Ok(());
        }
        // This publishes another mount's draft. Nothing recalls the shared lease under which this
        // mount has cached the former object.
        let _guards = self.meta.guard_change(inode).await?;
        self.meta.invalidate(inode, Outdated::Attributes);
        if let Some((overlay, at)) = self.writes.overlay.as_ref().zip(inode.dentry()) {
            overlay.forget(&at.parent.locator(), Some(&at.name)).await;
        }
        Ok(())
    }

    /// Ends the saves of `inode` that their writers have closed, although idle children still have
    /// the descriptors. The file is about to be renamed or written anew.
    pub(crate) async fn close_left(&self, inode: &Inode) {
        for handle in self.files.writers_of(inode.id, 1) {
            if handle.used.lock().left_at.take().is_none() {
                continue;
            }
            // The last close tries again, and reports the error.
            if let Err(e) = self.finish(&handle, handle.file.release()).await {
                debug!(path = inode.path(), error = %e, "cannot store a file that its writer has closed");
            }
        }
    }

    /// Stores the open logs that are due.
    pub(crate) async fn store_logs(&self) {
        let mut due = self.files.all_writers();
        due.retain(|handle| self.is_due(handle));
        due.sort_by_key(|handle| handle.inode.id);
        due.dedup_by_key(|handle| handle.inode.id);
        let store = async |handle: Arc<Handle>| {
            // The next `close` or `fsync` tries again, and reports a conflict.
            if let Err(e) = self.store_open(&handle).await {
                debug!(path = handle.inode.path(), error = %e, "cannot store an open file");
            }
        };
        stream::iter(due).for_each_concurrent(CONCURRENT_LOGS, store).await;
    }

    fn is_due(&self, handle: &Handle) -> bool {
        if !self.writes.is_dirty(&*handle.file) {
            return false;
        }
        let used = handle.used.lock();
        // A process that was forked during a save holds its descriptor, perhaps for hours. The
        // writer has closed the file and relies on it.
        if used.left_at.is_some_and(|at| at.elapsed() >= LOG_INTERVAL) {
            return true;
        }
        let steps = handle.inode.size().div_ceil(LOG_STEP_BYTES).clamp(1, LOG_STEPS_MAX) as u32;
        let is_old = used.dirty_since.is_some_and(|since| since.elapsed() >= LOG_INTERVAL * steps);
        is_old && self.writes.changes.progress(&*handle.file).is_log
    }

    async fn store_open(&self, handle: &Handle) -> Result<()> {
        let guards = self.guard_flush(handle).await?;
        // The file may have become a draft during the wait for its lease.
        if self.is_due(handle) {
            self.writes.changes.finish_save(&*handle.file).await;
            let change = handle.inode.begin_change();
            change.finish(handle.file.sync(false).await?, guards.freshness.ttl);
        }
        Ok(())
    }
}

impl FsCore {
    /// Fails all drafts, because the masters have ended the session.
    pub(crate) async fn fail_drafts(&self) {
        for (inode, file) in self.files.writers() {
            self.io.fail_save(&inode, &*file, Failure::SessionEnded).await;
        }
    }
}
