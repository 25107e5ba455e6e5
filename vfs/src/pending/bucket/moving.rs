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
use super::file::{Base, FileInner};
use super::ledger::Upload;
use super::meta;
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
        let deleted = self.entries.delete_one(&inner.dir, &source).await;
        let old = inner.stream.take();
        if let Some(old) = &old {
            self.ledger.forget(&old.upload);
        }
        if let Err(e) = deleted {
            // The file's commit must replace what has stayed behind.
            meta::move_lock(&mut inner.metadata, target, &source);
            inner.base = Some(Base::of(&object));
            self.record_now(inner);
            if let Ok((upload, _)) = &copied {
                self.abort_at_store(upload).await;
            }
            return Err(e);
        }
        inner.locator = target.clone();
        match (copied, old) {
            (Ok((upload, parts)), Some(old)) => {
                let parts = parts.into_iter().map(|part| (part.number, Some(part.etag.into()))).collect();
                inner.stream = Some(StreamingUpload::new(self, inner.number, upload, metadata, old.layout, parts));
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
    ) -> Result<(Upload, Vec<UploadedPart>)> {
        let upload = self.ledger.begin(target, metadata).await?;
        match self.store.copy_parts(object, &upload, parts).await {
            Ok(parts) => Ok((upload, parts)),
            Err(e) => {
                self.abort_at_store(&upload).await;
                Err(e)
            }
        }
    }
}
