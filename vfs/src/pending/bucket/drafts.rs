//! Begins and ends the saves of a file. `save` has the rules, and `ops/data/drafts.rs` decides when
//! a writer has finished or failed.
//!
//! A save that fails leaves its name at once, so that the former object shows again. Nothing of it
//! is stored.

use super::file::{Changes, FileInner, ObjectHandle, is_parts_lost, join};
use super::save::{DRAFT_BYTES_MIN, Save};
use crate::content_kind::{ContentKind, LINE_BYTES_MAX};
use crate::pending::{Failure, SaveProgress};
use efc_common::amount::Amount;
use efc_common::events::{self, EventKind};
use efc_common::metrics::counter;
use efc_common::{Error, Kind, Result};
use tracing::{debug, warn};

/// The error of each write, `close` and `fsync` of a failed draft.
pub(super) fn failed_draft() -> Error {
    Error::new(Kind::Io, "the file could not be written whole, so it was not stored; write it again")
}

impl FileInner {
    /// Returns whether only the end of its save may publish the file.
    pub(super) fn is_draft(&self) -> bool {
        self.is_dirty() && self.save.is_draft(self.extents.size())
    }

    /// Returns what `ops` must know to decide about a commit.
    pub(super) fn progress(&self) -> SaveProgress {
        let has_only_grown = matches!(self.changes, Changes::Staged { has_only_grown: true });
        SaveProgress {
            is_begun: self.is_dirty() && self.save.is_begun(),
            is_draft: self.is_draft(),
            has_former: self.save.former_bytes() > 0,
            is_log: self.is_dirty() && has_only_grown && !self.is_draft() && self.extents.size() > 0,
        }
    }

    /// Begins a save, because a writer is about to fill the file from nothing. Returns whether that
    /// is news to the journal.
    pub(super) fn begin_save(&mut self) -> bool {
        // A gateway's upload gets its name only when it is whole.
        let is_exempt = self.is_opened_to_append || self.is_removed() || super::is_upload(&self.name);
        // A failure could not bring back content that the store lacks.
        let discards_changes = self.changes.has_content() && self.extents.size() > 0 && self.save != Save::Finished;
        if is_exempt || discards_changes || self.save.is_begun() {
            return false;
        }
        let has_object = !super::paths::is_local(self);
        self.save = Save::begin(has_object.then(|| self.extents.size()));
        true
    }
}

impl ObjectHandle {
    /// Commits a closed checkpoint before a new save discards it, because that save may fail.
    ///
    /// # Errors
    /// Fails if the store does not take it, or one of the files before it.
    pub(super) async fn store_before_save(&self) -> Result<()> {
        if !self.state.is_dirty() {
            return Ok(());
        }
        let is_worth_it = {
            let inner = self.state.inner.lock().await;
            let is_closed = self.core.writeback.order.is_due(&self.state);
            inner.save == Save::Finished || is_closed && inner.extents.size() >= DRAFT_BYTES_MIN
        };
        if !is_worth_it {
            return Ok(());
        }
        match Box::pin(self.store()).await {
            Err(e) if !is_parts_lost(&e) => Err(e),
            _ => Ok(()),
        }
    }

    /// See [`crate::pending::ChangeLog::finish_save`].
    pub(super) async fn finish_save(&self) {
        let mut inner = self.state.inner.lock().await;
        inner.save = inner.save.finished();
        self.state.publish(&self.core, &inner);
    }

    /// See [`crate::pending::ChangeLog::settle_kind`].
    pub(super) async fn settle_kind(&self) {
        let mut inner = self.state.inner.lock().await;
        let head = 0..inner.save.former_bytes().min(LINE_BYTES_MAX);
        let Some(base) = inner.base.as_ref().filter(|_| inner.save.is_undecided() && !head.is_empty()) else { return };
        let kind = match self.core.read_stored(&base.locator, &base.version, head).await.map(join) {
            Ok(head) if ContentKind::is_log(&head) => ContentKind::Log,
            Ok(_) => ContentKind::Binary,
            Err(e) => return debug!(error = %e, "cannot tell whether a file replaces a log"),
        };
        inner.save = inner.save.knowing(kind);
        self.state.publish(&self.core, &inner);
    }

    /// See [`crate::pending::ChangeLog::fail_save`]. This waits for no request to the store.
    pub(super) async fn fail_save(&self, failure: Failure) -> Option<Amount> {
        let mut inner = self.state.inner.lock().await;
        let Save::Begun { former_bytes, .. } = inner.save else { return None };
        let size = inner.extents.size();
        if !inner.is_dirty() || !inner.save.is_spoiled_by(failure, size) {
            return None;
        }
        let why = failure.reason();
        self.drop_draft(&mut inner, why);
        if !matches!(failure, Failure::Write { .. }) && size > 0 {
            events::record(EventKind::Conflict, format!("A file was not stored, because {why}. The log names it."));
        }
        let restored = former_bytes.map_or(Amount::ZERO, |bytes| Amount { bytes: bytes as i64, files: 1 });
        Some(Amount { bytes: size as i64, files: 1 } - restored)
    }

    /// Gives a draft up, and aborts its upload in the background. Its descriptors keep its content
    /// until they are closed.
    pub(super) fn drop_draft(&self, inner: &mut FileInner, why: &str) {
        warn!(key = %inner.locator.escape_ascii(), "a file is not stored, because {why}; any former version stays");
        counter!("efc_failed_saves_total").increment(1);
        self.core.entries.names.forget(&inner.dir, &inner.name);
        self.core.entries.metadata_cache.invalidate(&inner.locator);
        if let Some(stream) = inner.stream.take() {
            let core = self.core.clone();
            self.core.writeback.tasks.spawn(async move { core.abort_stream(stream).await });
        }
        inner.save = Save::Failed;
        self.core.mark_removed(self, inner);
        self.core.record_now(inner);
    }
}
