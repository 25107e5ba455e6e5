//! Takes the uploaded parts of a file along when it is renamed before its commit.
//!
//! safetensors renames a model before it closes it, and with write-back any rename can come before
//! the commit. No store moves an upload to another key, or lets us read its parts. The rename
//! therefore does this, while its leases keep other mounts from seeing the old name:
//!
//! 1. It completes the upload with the parts that the store has, as an object under the old name.
//! 2. It has the store copy them into a new upload for the new name.
//! 3. It deletes that object.
//!
//! The new upload is invisible, so a draft stays one. Staging still has all the bytes, and the
//! commit sends them again if any of this fails.

use super::Core;
use super::file::FileInner;
use super::meta;
use super::prepared::UploadGuard;
use super::stream::StreamingUpload;
use bytes::Bytes;
use efc_backend::objects::{Condition, Metadata, UploadedPart};
use efc_common::node::Node;
use efc_common::{Result, Retry};
use std::ops::Range;
use tracing::debug;

impl Core {
    /// Gives a file that has no object the key `target`, and its upload too.
    ///
    /// # Errors
    /// Fails if the store may have an object under the old key. The file then keeps that key.
    pub(super) async fn move_unstored(&self, inner: &mut FileInner, target: &Bytes) -> Result<()> {
        let sent = self.complete_sent_parts(inner).await?;
        let source = inner.locator.clone();
        meta::move_lock(&mut inner.metadata, &source, target);
        let Some((object, parts)) = sent else {
            self.abort_upload(inner).await;
            inner.locator = target.clone();
            return Ok(());
        };
        // A time that the program has set is final, unlike the time of the latest write.
        let has_set_time = inner.metadata.mtime != inner.changed;
        let metadata = inner.begin_upload(has_set_time);
        let copied = self.copy_into_upload(&object, parts, target, &metadata).await;
        if let Err(e) = self.entries.delete_one(&inner.dir, &source).await {
            // The file's commit replaces what has stayed behind, and another rename deletes it.
            meta::move_lock(&mut inner.metadata, target, &source);
            return Err(e);
        }
        let old = inner.stream.take();
        if let Some(old) = &old {
            self.ledger.forget(&old.upload);
        }
        inner.locator = target.clone();
        match (copied, old) {
            (Ok((upload, parts)), Some(old)) => {
                let parts = parts.into_iter().map(|part| (part.number, Some(part.etag.into()))).collect();
                inner.stream =
                    Some(StreamingUpload::new(self, inner.number, upload.keep(), metadata, old.layout, parts));
            }
            (Err(e), _) => debug!(error = %e, "cannot copy the parts of a renamed file; sending them again"),
            (Ok(_), None) => {}
        }
        Ok(())
    }

    /// Completes the file's upload with the parts that have arrived. Returns that object, and the
    /// number and place of each part in it. Returns `None` if no object has been made.
    async fn complete_sent_parts(&self, inner: &mut FileInner) -> Result<Option<(Node, Vec<(u32, Range<u64>)>)>> {
        if !inner.stream.as_ref().is_some_and(StreamingUpload::has_current_bytes) {
            return Ok(None);
        }
        if !self.store.limits().await?.compose || self.store.check_renamable(&inner.dir).await.is_err() {
            return Ok(None);
        }
        let size = inner.extents.size();
        let Some(stream) = inner.stream.as_mut().filter(|stream| stream.upload.locator == inner.locator) else {
            return Ok(None);
        };
        stream.settle().await;
        let receipts = stream.receipts();
        let mut parts = Vec::new();
        let mut end = 0;
        for (number, range) in stream.layout.parts(size) {
            if stream.has(number) {
                let start = end;
                end += range.end - range.start;
                parts.push((number, start..end));
            }
        }
        if parts.is_empty() || parts.len() != receipts.len() {
            return Ok(None);
        }
        // A successor must look for the object, and then commits the file over it.
        stream.may_be_complete = true;
        let id = stream.upload.id.clone();
        self.record_now(inner);
        match self.store.objects.complete(&inner.locator, &id, &receipts, &Condition::Absent).await {
            Ok(object) => Ok(Some((object, parts))),
            Err(e) if e.retry() == Retry::Never => {
                debug!(error = %e, "cannot complete the upload of a renamed file; sending it again");
                Ok(None)
            }
            Err(e) => Err(e),
        }
    }

    async fn copy_into_upload(
        &self,
        object: &Node,
        parts: Vec<(u32, Range<u64>)>,
        target: &Bytes,
        metadata: &Metadata,
    ) -> Result<(UploadGuard, Vec<UploadedPart>)> {
        let begun = self.prepared.begin(target, metadata).await?;
        let parts = self.store.copy_parts(object, &begun.upload, parts).await?;
        Ok((begun, parts))
    }

    /// Deletes the object that an interrupted move has made of an unfinished file. The repeated
    /// rename would otherwise take it for a commit, and publish half a file under the new name.
    pub(super) async fn undo_interrupted_move(&self, inner: &mut FileInner) -> Result<()> {
        // A commit finishes the save before it completes an upload, so only a move leaves this.
        let was_moving = inner.may_be_complete() && inner.save.is_begun() && inner.base.is_none();
        if !was_moving {
            return Ok(());
        }
        self.abort_upload(inner).await;
        if self.store.objects.made_by(&inner.locator, &inner.attempts).await?.is_some() {
            self.entries.delete_one(&inner.dir, &inner.locator).await?;
        }
        inner.attempts.clear();
        self.record_now(inner);
        Ok(())
    }
}
