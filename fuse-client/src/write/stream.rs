//! Uploads a large file while it is still being written.
//!
//! If a file is written sequentially from the start, each full part of a multipart upload is sent
//! while the next one is written. The commit on `close` or `fsync` then only sends the rest.
//!
//! Uploaded data stays in local staging until that commit, so a part that is overwritten later is
//! simply sent again. Parts have fixed offsets. The first 1,000 are 8 MiB each, and the rest 64
//! MiB.

use super::file::ObjectHandle;
use super::file::{FILE_BYTES_MAX, FileInner};
use super::ledger::Upload;
use super::{Core, UPLOAD_UNIT};
use efc_backend::objects::{Metadata, UploadedPart};
use efc_common::{Error, Kind, Result};
use std::collections::BTreeMap;
use std::ops::Range;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinHandle;

/// Files up to this size are uploaded with a single PUT.
pub(super) const PUT_BYTES_MAX: u64 = 16 << 20;
const SMALL_PARTS: u64 = 1000;
const SMALL: u64 = 8 << 20;
const LARGE: u64 = 64 << 20;

/// Returns the byte range of a part. Part numbers start at 1.
pub(super) fn part_range(number: u32) -> Range<u64> {
    let n = u64::from(number) - 1;
    if n < SMALL_PARTS {
        return n * SMALL..(n + 1) * SMALL;
    }
    let start = SMALL_PARTS * SMALL + (n - SMALL_PARTS) * LARGE;
    start..start + LARGE
}

/// Returns the number and range of each part of a file of `size` bytes.
pub(super) fn parts(size: u64) -> impl Iterator<Item = (u32, Range<u64>)> {
    let ranges = (1u32..).map(|n| (n, part_range(n)));
    ranges.take_while(move |(_, r)| r.start < size).map(move |(n, r)| (n, r.start..r.end.min(size)))
}

struct SentPart {
    task: JoinHandle<Result<UploadedPart>>,
    /// False if the part's range has been modified since it was sent.
    valid: bool,
}

/// A multipart upload in progress.
pub(super) struct StreamingUpload {
    pub(super) upload: Upload,
    /// The metadata that the finished object will have. It is fixed when the upload starts.
    pub(super) metadata: Metadata,
    sent: BTreeMap<u32, SentPart>,
    next: u32,
}

impl StreamingUpload {
    pub(super) fn new(upload: Upload, metadata: Metadata) -> StreamingUpload {
        StreamingUpload { upload, metadata, sent: BTreeMap::new(), next: 1 }
    }

    /// Invalidates the sent parts that overlap `range`.
    pub(super) fn invalidate(&mut self, range: &Range<u64>) {
        for (number, sent) in &mut self.sent {
            let part = part_range(*number);
            sent.valid &= range.end <= part.start || part.end <= range.start;
        }
    }

    /// Waits for the upload of a part. Returns `None` if it was never sent or has been invalidated.
    ///
    /// An invalidated part is awaited too, so that it cannot arrive after its replacement.
    pub(super) async fn part(&mut self, number: u32) -> Result<Option<UploadedPart>> {
        let Some(sent) = self.sent.remove(&number) else { return Ok(None) };
        let outcome = sent.task.await;
        match (sent.valid, outcome) {
            (false, _) => Ok(None),
            (true, Ok(part)) => part.map(Some),
            (true, Err(e)) => Err(Error::new(Kind::Cancelled, "an upload was interrupted").caused_by(e)),
        }
    }

    /// Cancels the part uploads in flight and waits for their tasks to stop.
    pub(super) async fn cancel_parts(&mut self) {
        for (_, sent) in std::mem::take(&mut self.sent) {
            sent.task.abort();
            // The result does not matter, because the upload is being aborted.
            let _ = sent.task.await;
        }
    }
}

impl Core {
    /// Waits until the limit on in-flight uploads has room for another `bytes` bytes.
    pub(super) async fn upload_permit(&self, bytes: u64) -> Result<OwnedSemaphorePermit> {
        let units = bytes.div_ceil(UPLOAD_UNIT).clamp(1, super::UPLOAD_UNITS as u64) as u32;
        let permit = self.uploads.clone().acquire_many_owned(units).await;
        permit.map_err(|e| Error::new(Kind::Cancelled, "the mount is stopping").caused_by(e))
    }

    /// Aborts the file's multipart upload, if it has one.
    pub(super) async fn abort_upload(&self, inner: &mut FileInner) {
        let Some(mut stream) = inner.stream.take() else { return };
        stream.cancel_parts().await;
        match self.objects.abort(&inner.locator, &stream.upload.id).await {
            Ok(()) => self.forget_upload(&stream.upload),
            // The upload stays in the ledger (the record of open uploads), so a later mount will
            // abort it.
            Err(e) => tracing::debug!(error = %e, "cannot abort an upload"),
        }
    }
}

impl ObjectHandle {
    /// Starts uploading the full parts of a sequentially written file. An error does not fail the
    /// write, because the later commit either sends the data again or reports the error.
    pub(super) async fn advance(&self, inner: &mut FileInner) {
        let staged = inner.extents.staged_to();
        if inner.removed || inner.extents.needs_base() || staged <= PUT_BYTES_MAX || staged > FILE_BYTES_MAX {
            return;
        }
        if let Err(e) = self.send_full(inner, staged).await {
            tracing::info!(error = %e, "streaming upload failed; the commit will upload the whole file");
            self.core.abort_upload(inner).await;
        }
    }

    async fn send_full(&self, inner: &mut FileInner, staged: u64) -> Result<()> {
        let core = &self.core;
        if inner.stream.is_none() {
            if part_range(1).end < core.limits().await?.part_bytes_min {
                return Ok(());
            }
            // The final modification time is not known yet, so rely on the store's timestamp.
            let marked = Metadata { mtime: None, ..inner.begin_attempt() };
            let upload = core.begin_upload(&inner.locator, &marked).await?;
            let metadata = Metadata { mtime: None, ..inner.metadata.clone() };
            inner.stream = Some(StreamingUpload::new(upload, metadata));
        }
        while let Some(next) = inner.stream.as_ref().map(|s| s.next) {
            let range = part_range(next);
            if range.end > staged {
                break;
            }
            let permit = core.upload_permit(range.end - range.start).await?;
            let data = inner.staging.pieces(range).await?;
            let Some(stream) = &mut inner.stream else { break };
            let (objects, locator, upload) = (core.objects.clone(), inner.locator.clone(), stream.upload.id.clone());
            let send = async move {
                let _permit = permit;
                objects.part(&locator, &upload, next, data).await
            };
            stream.sent.insert(next, SentPart { task: tokio::spawn(send), valid: true });
            stream.next = next + 1;
        }
        Ok(())
    }
}
