//! Keeps half a checkpoint from replacing a whole one.
//!
//! A store replaces an object atomically. That helps only if nothing is committed before the writer
//! has finished. A large file that its writer began empty is therefore a *draft*, which recalls,
//! takeovers and background commits leave alone. `ops/data/drafts.rs` decides when a draft is
//! finished or has failed, and `docs/design/writes.md` draws the states.
//!
//! A draft that fails leaves its name at once, so that the former object shows again. If its writer
//! knows of the failure, it counts as removed. Otherwise it becomes a conflict file.

use super::file::{Changes, FileInner, ObjectHandle, Save};
use crate::pending::{Failure, SaveProgress, copy_name};
use efc_backend::objects::Condition;
use efc_common::amount::Amount;
use efc_common::events::{self, EventKind};
use efc_common::{Error, Kind, Result};
use tracing::warn;

/// The size from which a file is a draft. Other mounts see each write to a smaller one.
const DRAFT_BYTES_MIN: u64 = 1 << 20;

/// The error of each `close` and `fsync` of a failed draft.
pub(super) fn failed_draft() -> Error {
    Error::new(Kind::Io, "the file could not be written whole, so it was not stored; write it again")
}

impl FileInner {
    /// Returns whether only the end of its save may publish the file.
    ///
    /// That also holds for the first bytes of a file that replaces a large one. A reader could
    /// otherwise destroy a checkpoint in the moment after its truncation.
    pub(super) fn is_draft(&self) -> bool {
        let Save::Begun { former_bytes } = self.save else { return false };
        self.is_dirty() && self.extents.size().max(former_bytes.unwrap_or(0)) >= DRAFT_BYTES_MIN
    }

    /// Returns what `ops` must know to decide about a commit.
    pub(super) fn progress(&self) -> SaveProgress {
        let is_begun = self.is_dirty() && matches!(self.save, Save::Begun { .. });
        let has_only_grown = matches!(self.changes, Changes::Staged { has_only_grown: true });
        SaveProgress {
            is_begun,
            is_draft: self.is_draft(),
            has_former: matches!(self.save, Save::Begun { former_bytes: Some(1..) }),
            is_log: self.is_dirty() && has_only_grown && self.extents.size() > 0 && !self.is_draft(),
        }
    }

    /// Begins a save, because a writer is about to fill the file from nothing. Returns whether that
    /// is news to the journal.
    pub(super) fn begin_save(&mut self) -> bool {
        // A gateway's upload gets its name only when it is whole.
        let is_exempt = self.is_opened_to_append || self.is_removed() || super::is_upload(&self.name);
        if is_exempt || matches!(self.save, Save::Begun { .. }) {
            return false;
        }
        let has_object = !super::paths::is_local(self);
        self.save = Save::Begun { former_bytes: has_object.then(|| self.extents.size()) };
        true
    }

    /// Ends a save, so that the next commit publishes the file.
    pub(super) fn finish_save(&mut self) {
        if matches!(self.save, Save::Begun { .. }) {
            self.save = if self.is_draft() { Save::Finished } else { Save::None };
        }
    }

    /// Returns whether a file whose save has this `failure` must not take its name.
    fn is_spoiled_by(&self, failure: Failure) -> bool {
        let progress = self.progress();
        match failure {
            Failure::Write { end } => progress.is_draft || progress.is_begun && end >= DRAFT_BYTES_MIN,
            // What a killed program has written to a new name replaces nothing, and may be a log.
            Failure::Killed => progress.has_former && (progress.is_draft || self.extents.size() == 0),
            Failure::SessionEnded | Failure::Stopped => progress.is_draft,
        }
    }
}

impl ObjectHandle {
    /// See [`crate::pending::ChangeLog::finish_save`].
    pub(super) async fn finish_save(&self) {
        let mut inner = self.state.inner.lock().await;
        inner.finish_save();
        self.state.publish(&self.core, &inner);
    }

    /// See [`crate::pending::ChangeLog::fail_save`]. This waits for no request to the store.
    pub(super) async fn fail_save(&self, failure: Failure) -> Option<Amount> {
        let mut inner = self.state.inner.lock().await;
        let Save::Begun { former_bytes } = inner.save else { return None };
        if !inner.is_spoiled_by(failure) {
            return None;
        }
        let size = inner.extents.size();
        let why = failure.reason();
        let is_told = matches!(failure, Failure::Write { .. });
        // Released parts exist only in an upload, which cannot move to another key.
        let is_kept = !is_told && size > 0 && !inner.extents.has_released() && self.keep_draft(&mut inner, why).is_ok();
        if !is_kept {
            self.drop_draft(&mut inner, why);
        }
        if !is_told && size > 0 {
            events::record(EventKind::Conflict, format!("A file was not stored, because {why}. The log names it."));
        }
        let dropped = if is_kept { Amount::ZERO } else { Amount { bytes: size as i64, files: 1 } };
        let restored = former_bytes.map_or(Amount::ZERO, |bytes| Amount { bytes: bytes as i64, files: 1 });
        Some(dropped - restored)
    }

    /// Turns a draft into a new file with the name of a conflict file, and queues its commit.
    fn keep_draft(&self, inner: &mut FileInner, why: &str) -> Result<()> {
        let name = copy_name(&inner.name, "conflict", efc_backend::names::new_name_bytes_max(&inner.dir));
        let target = self.core.store.objects.child(&inner.dir, &name, false)?;
        self.leave_name(inner);
        let key = std::mem::replace(&mut inner.locator, target);
        inner.name = name;
        inner.base = None;
        inner.condition = Condition::Absent;
        inner.attempts.clear();
        inner.save = Save::None;
        inner.set_aside = Some(why.into());
        warn!(key = %key.escape_ascii(), "{}", inner.conflict(why));
        self.core.rekey(&key, &self.state, inner);
        self.core.record_now(inner);
        self.core.commit_soon(&self.state);
        Ok(())
    }

    /// Gives a draft up. Its descriptors keep its content until they are closed.
    pub(super) fn drop_draft(&self, inner: &mut FileInner, why: &str) {
        warn!(key = %inner.locator.escape_ascii(), "a file is not stored, because {why}; any former version stays");
        self.leave_name(inner);
        inner.save = Save::Failed;
        self.core.mark_removed(self, inner);
        self.core.record_now(inner);
    }

    /// Lets the name show what the store has, and aborts the file's upload in the background.
    fn leave_name(&self, inner: &mut FileInner) {
        self.core.entries.names.forget(&inner.dir, &inner.name);
        self.core.entries.metadata_cache.invalidate(&inner.locator);
        if let Some(stream) = inner.stream.take() {
            let core = self.core.clone();
            self.core.writeback.tasks.spawn(async move { core.abort_stream(stream).await });
        }
    }
}
