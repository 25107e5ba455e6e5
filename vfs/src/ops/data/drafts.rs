//! Decides when an open object is published.
//!
//! The kernel sends FLUSH for the close of every descriptor, and says only afterwards, with
//! RELEASE, that it was the last. Waiting for RELEASE would leave nobody to wait for the upload or
//! to get its error. A file is therefore published once its writers have closed it (see
//! `writers.rs`).
//!
//! `pending/bucket/save.rs` says what a draft is. A file that is no draft and only grows is stored
//! from time to time while it stays open.

use super::io::FileIo;
use super::open::{Handle, Opening};
use super::writers::{HandlePhase, Sender};
use crate::content_kind::LINE_BYTES_MAX;
use crate::inodes::Inode;
use crate::ops::FsCore;
use crate::ops::leases::freshness::RequestGuards;
use crate::ops::meta::invalidate::Outdated;
use crate::pending::Failure;
use crate::{Closing, Holders};
use efc_backend::tree::OpenFile;
use efc_common::lease::Mode;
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

impl FileIo {
    /// Records that `thread` is about to change the size of a file through `handle`. `table` is the
    /// kernel's id of its descriptors.
    pub(crate) fn note_writer(&self, handle: &Handle, thread: u32, table: Option<u64>) {
        if self.writes.quirks.publishes_on_close {
            handle.used.lock().add_writer(thread, table, || self.kernel.downstream.process_of(thread));
        }
    }

    /// Like [`FileIo::note_writer`], for a write.
    ///
    /// # Errors
    /// Repeats the error that has made a draft fail. The kernel turns an error in the middle of a
    /// large write into a short write, so the writer may not have seen it.
    pub(crate) fn begin_write(&self, handle: &Handle, thread: u32, table: Option<u64>) -> Result<()> {
        self.note_writer(handle, thread, table);
        let mut used = handle.used.lock();
        if let HandlePhase::Refused(kind) = used.phase {
            return Err(Error::new(kind, "an earlier write has failed, so the file will not be stored"));
        }
        used.phase = HandlePhase::Writing;
        if used.dirty_since.is_none() || handle.file.is_clean() {
            used.dirty_since = Some(Instant::now());
        }
        Ok(())
    }

    /// Returns whether anybody has the file open for appending, once it is opened as `how` says.
    pub(super) fn has_appender(&self, inode: &Inode, how: Opening) -> bool {
        let appends = |other: &Arc<Handle>| other.opening.appends() && other.used.lock().phase != HandlePhase::Closed;
        how.appends() || self.files.writers_of(inode.id, 1).iter().any(appends)
    }

    /// Fails a draft if the `outcome` of a change that would have reached the offset `end` is an
    /// error. Callers that are told "not supported" write the data another way.
    pub(crate) async fn fail_save_if_refused<T>(&self, handle: &Handle, end: u64, outcome: &Result<T>) {
        let Some(e) = outcome.as_ref().err().filter(|e| !e.is(Kind::Unsupported)) else { return };
        if self.fail_save(&handle.inode, &*handle.file, Failure::Write { end }).await {
            handle.used.lock().phase = HandlePhase::Refused(e.kind());
        }
    }

    /// Takes its name from a draft that has this `failure`. The former object shows again.
    /// Returns whether that has happened.
    async fn fail_save(&self, inode: &Arc<Inode>, file: &dyn OpenFile, failure: Failure) -> bool {
        if !self.writes.changes.progress(file).is_begun {
            return false;
        }
        if matches!(failure, Failure::Killed) {
            self.writes.changes.settle_kind(file).await;
        }
        let Some(freed) = self.writes.changes.fail_save(file, failure).await else { return false };
        self.quota.credit_removal(inode, freed);
        self.meta.give_up_name(inode);
        self.handover.commit_journal();
        true
    }

    /// Handles FLUSH, which reports that `thread` has closed a descriptor in its `table`.
    pub(crate) async fn closed_by(&self, handle: &Handle, thread: u32, table: u64) -> Result<((), RequestGuards)> {
        if !self.writes.quirks.publishes_on_close || !handle.writes() {
            return self.close(handle, handle.file.close()).await;
        }
        let closer = Sender { thread, process: self.kernel.downstream.process_of(thread), table: Some(table) };
        let is_writer = {
            let mut used = handle.used.lock();
            if used.phase == HandlePhase::Opening {
                used.phase = HandlePhase::Open;
            }
            used.is_writer(closer)
        };
        let is_begun = self.writes.changes.progress(&*handle.file).is_begun;
        if is_begun && self.has_killed_writer(handle, closer, is_writer) && self.may_finish(handle) {
            self.fail_save(&handle.inode, &*handle.file, Failure::Killed).await;
        }
        // A clean file has nothing to publish, and any close of it may report an earlier error.
        let is_last = match self.writes.is_dirty(&*handle.file) {
            true if is_writer => self.is_last_close(handle, closer).await,
            true => false,
            false => handle.used.lock().close(closer),
        };
        if is_last {
            if self.may_finish(handle) {
                self.writes.changes.finish_save(&*handle.file).await;
            }
            let mut used = handle.used.lock();
            if !matches!(used.phase, HandlePhase::Refused(_)) {
                used.phase = HandlePhase::Closed;
            }
        } else if self.writes.is_dirty(&*handle.file) {
            return Ok(((), RequestGuards::none()));
        }
        self.close(handle, handle.file.close()).await
    }

    /// Returns whether the close by `closer` shows that a signal has killed a writer.
    fn has_killed_writer(&self, handle: &Handle, closer: Sender, is_writer: bool) -> bool {
        let downstream = &self.kernel.downstream;
        // Only a killed thread stops waiting for its FLUSH.
        let may_have_ended = closer.thread != 0 && closer.process.is_none();
        let writers = handle.used.lock().open_processes();
        is_writer && downstream.is_killed(closer.thread)
            || may_have_ended && writers.iter().any(|writer| downstream.process_of(*writer).is_none())
    }

    /// Records a writer's close, and returns whether it was the last that matters. A shell or NumPy
    /// closes duplicates long before the file is whole. If this errs towards `false`, RELEASE
    /// publishes the file.
    async fn is_last_close(&self, handle: &Handle, closer: Sender) -> bool {
        let (opened, has_written) = {
            let used = handle.used.lock();
            (used.opened, used.phase == HandlePhase::Writing)
        };
        let closing = Closing {
            thread: closer.thread,
            ino: handle.inode.number(),
            bytes: handle.inode.size(),
            opener: handle.opening.by,
            unwritten_for: opened.filter(|_| !has_written).map(|opened| opened.elapsed()),
        };
        // The descriptors of two handles look alike.
        let is_alone = self.other_writers(handle).is_empty();
        let holders = if is_alone { self.kernel.downstream.holders(closing).await } else { Holders::Unknown };
        // For `>`, a shell closes a duplicate before the first write. That must not empty the
        // object.
        let is_emptied = self.writes.changes.progress(&*handle.file).has_former && handle.inode.size() == 0;
        match holders {
            Holders::Closer => false,
            Holders::Unknown if is_emptied => false,
            holders => handle.used.lock().close(closer) && holders != Holders::Others,
        }
    }

    /// Returns the file's other handles for writing that their writers have not closed.
    fn other_writers(&self, handle: &Handle) -> Vec<Arc<Handle>> {
        let mut others = self.files.writers_of(handle.inode.id, 2);
        others.retain(|other| other.fh != handle.fh && other.used.lock().phase != HandlePhase::Closed);
        others
    }

    /// Returns whether the end of `handle` is the end of its file's save.
    ///
    /// That of `touch` is not. Neither is a RELEASE that arrives after the next save has begun. A
    /// handle that is merely open for writing does not hold up the one that has written.
    fn may_finish(&self, handle: &Handle) -> bool {
        let is_writing = |handle: &Handle| handle.used.lock().phase == HandlePhase::Writing;
        let others = self.other_writers(handle);
        others.is_empty() || is_writing(handle) && !others.iter().any(|other| is_writing(other))
    }

    /// Ends the save of a handle that is being released. Returns false if the file's changes must
    /// be left to another handle. The kernel sends RELEASE late, so a logger may have opened and
    /// written the file again by then.
    pub(super) async fn end_handle(&self, handle: &Handle) -> bool {
        let phase = handle.used.lock().phase;
        if !self.writes.changes.progress(&*handle.file).is_begun {
            let is_writing = |other: &Arc<Handle>| other.used.lock().phase == HandlePhase::Writing;
            return phase != HandlePhase::Closed || !self.other_writers(handle).iter().any(is_writing);
        }
        if !handle.writes() || !self.may_finish(handle) {
            return false;
        }
        if phase == HandlePhase::Opening {
            self.fail_save(&handle.inode, &*handle.file, Failure::Abandoned).await;
        }
        self.writes.changes.finish_save(&*handle.file).await;
        true
    }

    /// Prepares an object for a link by `thread`, after which nobody can write it. Its own writer
    /// thus says that it is whole.
    ///
    /// # Errors
    /// Returns [`Kind::NotPermitted`] if another process is still writing it.
    pub(crate) async fn end_save_for_link(&self, inode: &Inode, thread: u32) -> Result<()> {
        let linker = Sender { thread, process: self.kernel.downstream.process_of(thread), table: None };
        let mut open = self.files.writers_of(inode.id, 1);
        open.retain(|handle| handle.used.lock().phase != HandlePhase::Closed);
        if open.iter().any(|handle| handle.used.lock().has_writer_besides(linker)) {
            return Err(Error::new(Kind::NotPermitted, "a bucket cannot link a file that is being written"));
        }
        for handle in open {
            self.writes.changes.finish_save(&*handle.file).await;
        }
        Ok(())
    }

    /// Returns whether this is a strict mount, and no other one may use the file at the moment.
    pub(super) fn holds_exclusive_lease(&self, inode: &Inode) -> bool {
        let held = || self.leasing.try_guard(|b| Ok(b.target(&self.namespace, inode)?.spec(Mode::Exclusive)));
        self.leasing.strict.is_some() && held().is_some()
    }

    /// Prepares an object for a new writer, whose changes must build on the latest save.
    pub(super) async fn admit_writer(&self, inode: &Arc<Inode>) -> Result<()> {
        let has_drafts = self.writes.quirks.publishes_on_close && self.leasing.strict.is_some();
        if !has_drafts || self.holds_exclusive_lease(inode) || inode.is_nameless() {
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

    /// Stores the open logs that are due.
    pub(crate) async fn store_logs(&self) {
        let mut due = self.files.all_writers();
        for handle in &due {
            let is_old = handle.used.lock().opened.is_none_or(|opened| opened.elapsed() >= LOG_INTERVAL);
            if is_old && handle.inode.size() < LINE_BYTES_MAX && self.writes.changes.progress(&*handle.file).is_draft {
                self.writes.changes.settle_kind(&*handle.file).await;
            }
        }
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
            self.finish_flush(&handle.inode, change, handle.file.sync(false).await?, &guards);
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
