//! Uploads a large file while it is still being written.
//!
//! If a file is written sequentially from the start, each full part of a multipart upload is sent
//! while the next one is written. The commit on `close` or `fsync` then only sends the rest.
//!
//! Uploaded data stays in local staging until that commit, so a part that is overwritten later is
//! simply sent again.
//!
//! Some stores (Cloudflare R2) demand one length for all parts but the last. An upload therefore
//! chooses its length when it begins, from the file's size at that time. If the file outgrows the
//! 10,000 parts that stores allow, the upload begins again with longer parts.

use super::file::{FILE_BYTES_MAX, FileInner, ObjectHandle};
use super::ledger::{Ledger, Upload};
use super::store::Store;
use efc_backend::objects::{Metadata, UploadedPart};
use efc_backend::upload::{PART_BYTES_MIN, PARTS_MAX, Parts};
use efc_common::{Error, Kind, Result};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;

/// Files up to this size are uploaded with a single PUT.
pub(super) const PUT_BYTES_MAX: u64 = 16 << 20;
/// Each part costs a request, so a file that would need more parts gets longer ones.
const PARTS_WANTED: u64 = 1000;
/// The largest base that is copied as one part.
const COPIED_PART_BYTES_MAX: u64 = 1 << 30;
/// The number of bytes in flight that one permit of [`Uploads`] allows.
const UPLOAD_UNIT: u64 = 1 << 20;
/// The number of upload permits, which allows 64 MiB in flight.
const UPLOAD_UNITS: usize = 64;
/// A part is held in memory while it is sent, so it must fit in the budget for uploads.
pub(super) const PART_BYTES_MAX: u64 = UPLOAD_UNITS as u64 * UPLOAD_UNIT;

/// The division of a file into parts of one length.
#[derive(Debug, Clone, Copy)]
pub(super) struct PartLayout {
    part_bytes: u64,
}

impl PartLayout {
    fn for_size(size: u64) -> PartLayout {
        PartLayout { part_bytes: size.div_ceil(PARTS_WANTED).next_power_of_two().clamp(PART_BYTES_MIN, PART_BYTES_MAX) }
    }

    /// Returns a layout whose first part is the base, and whose second part is the `added` range.
    /// Returns `None` if the second part would be the longer one, or if either is too long.
    pub(super) fn for_growth(added: Range<u64>) -> Option<PartLayout> {
        let fits = added.start <= COPIED_PART_BYTES_MAX && added.end - added.start <= added.start.min(PUT_BYTES_MAX);
        (fits && !added.is_empty()).then_some(PartLayout { part_bytes: added.start })
    }

    fn holds(self, size: u64) -> bool {
        size <= self.part_bytes * PARTS_MAX
    }

    /// Returns the byte range of a part. Part numbers start at 1.
    fn range(self, number: u32) -> Range<u64> {
        let end = u64::from(number) * self.part_bytes;
        end - self.part_bytes..end
    }

    /// Returns the number and range of each part of a file of `size` bytes.
    pub(super) fn parts(self, size: u64) -> impl Iterator<Item = (u32, Range<u64>)> {
        Parts::new(size, self.part_bytes).iter()
    }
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
    pub(super) layout: PartLayout,
    sent: BTreeMap<u32, SentPart>,
    next: u32,
}

impl StreamingUpload {
    /// Creates the state of an upload for a file that has `size` bytes so far.
    pub(super) fn new(upload: Upload, metadata: Metadata, size: u64) -> StreamingUpload {
        StreamingUpload { upload, metadata, layout: PartLayout::for_size(size), sent: BTreeMap::new(), next: 1 }
    }

    /// Invalidates the sent parts that overlap `range`.
    pub(super) fn invalidate(&mut self, range: &Range<u64>) {
        for (number, sent) in &mut self.sent {
            let part = self.layout.range(*number);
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
}

/// The uploads of one mount.
pub(super) struct Uploads {
    store: Arc<Store>,
    pub(super) ledger: Ledger,
    permits: Arc<Semaphore>,
}

impl Uploads {
    pub(super) fn new(store: Arc<Store>) -> Uploads {
        Uploads { ledger: Ledger::new(store.clone()), store, permits: Arc::new(Semaphore::new(UPLOAD_UNITS)) }
    }

    /// Returns whether content is on its way to the store.
    pub(super) fn is_busy(&self) -> bool {
        self.permits.available_permits() < UPLOAD_UNITS
    }

    /// Waits until the limit on in-flight uploads has room for another `bytes` bytes.
    pub(super) async fn permit(&self, bytes: u64) -> Result<OwnedSemaphorePermit> {
        let units = bytes.div_ceil(UPLOAD_UNIT).clamp(1, UPLOAD_UNITS as u64) as u32;
        let permit = self.permits.clone().acquire_many_owned(units).await;
        permit.map_err(|e| Error::new(Kind::Cancelled, "the mount is stopping").caused_by(e))
    }

    /// Aborts the file's multipart upload if its parts are too short for the file's size.
    pub(super) async fn abort_outgrown(&self, inner: &mut FileInner) {
        if inner.stream.as_ref().is_some_and(|s| !s.layout.holds(inner.extents.size())) {
            self.abort(inner).await;
        }
    }

    /// Aborts the file's multipart upload, if it has one.
    pub(super) async fn abort(&self, inner: &mut FileInner) {
        let Some(stream) = inner.stream.take() else { return };
        for sent in stream.sent.into_values() {
            sent.task.abort();
            // The result does not matter, because the upload is being aborted.
            let _ = sent.task.await;
        }
        match self.store.objects.abort(&inner.locator, &stream.upload.id).await {
            Ok(()) => self.ledger.forget(&stream.upload),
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
        // The file gets its real key before it is committed.
        if super::is_upload(&inner.name) {
            return;
        }
        // A stream would make the writer wait for the store, which replicas are there to avoid.
        let may_replicate = || self.core.replicas.get().is_some_and(|replicas| replicas.is_ready());
        if inner.stream.is_none() && staged < self.core.space.free_bytes() && may_replicate() {
            return;
        }
        if let Err(e) = self.send_full(inner, staged).await {
            tracing::info!(error = %e, "streaming upload failed; the commit will upload the whole file");
            self.core.uploads.abort(inner).await;
        }
    }

    async fn send_full(&self, inner: &mut FileInner, staged: u64) -> Result<()> {
        let core = &self.core;
        core.uploads.abort_outgrown(inner).await;
        if inner.stream.is_none() {
            if PART_BYTES_MIN < core.store.limits().await?.part_bytes_min {
                return Ok(());
            }
            // The final modification time is not known yet, so rely on the store's timestamp.
            let marked = Metadata { mtime: None, ..inner.begin_attempt() };
            let upload = core.uploads.ledger.begin(&inner.locator, &marked).await?;
            let metadata = Metadata { mtime: None, ..inner.metadata.clone() };
            inner.stream = Some(StreamingUpload::new(upload, metadata, inner.extents.size()));
        }
        while let Some((next, range)) = inner.stream.as_ref().map(|s| (s.next, s.layout.range(s.next))) {
            if range.end > staged {
                break;
            }
            let permit = core.uploads.permit(range.end - range.start).await?;
            let data = inner.staging.pieces(range).await?;
            let Some(stream) = &mut inner.stream else { break };
            let (objects, locator, upload) =
                (core.store.objects.clone(), inner.locator.clone(), stream.upload.id.clone());
            let send = async move {
                let _permit = permit;
                objects.part(&locator, &upload, next, data.into()).await
            };
            stream.sent.insert(next, SentPart { task: tokio::spawn(send), valid: true });
            stream.next = next + 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn every_size_has_parts_of_one_length(size in 1u64..=FILE_BYTES_MAX, shift in 0u32..16) {
            for size in [(size >> shift).max(1), FILE_BYTES_MAX] {
                let layout = PartLayout::for_size(size);
                let lengths: Vec<u64> = layout.parts(size).map(|(_, range)| range.end - range.start).collect();
                let (last, most) = lengths.split_last().expect("a part");
                assert!(layout.holds(size) && lengths.len() <= 10_000 && lengths.iter().sum::<u64>() == size);
                assert!(most.iter().all(|length| *length == most[0] && length >= last));
            }
        }
    }
}
