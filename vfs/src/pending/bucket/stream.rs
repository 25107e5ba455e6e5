//! Uploads the parts of a large file before its commit.
//!
//! Each part is sent as soon as it has been written, and the commit then only sends the rest. The
//! store shows nothing until then. A part stays in staging too, so one that is overwritten is
//! simply sent again.
//!
//! When staging space runs out, uploaded parts are *released* from it. No store lets us read the
//! parts of an open upload, so whatever needs such bytes must commit the file first. The journal
//! has each part's *receipt* (its number and ETag), which lets the next mount process continue the
//! upload.

use super::Core;
use super::dirty_journal::DirtyJournal;
use super::file::{FileInner, ObjectHandle};
use super::layout::{PUT_BYTES_MAX, PartLayout};
use super::ledger::Upload;
use super::upload::is_upload_gone;
use crate::pending::extents::ContentRange;
use bytes::{Bytes, BytesMut};
use efc_backend::objects::{Metadata, UploadId, UploadedPart};
use efc_backend::payload::{Payload, SENDING_BYTES};
use efc_backend::upload::PART_BYTES_MIN;
use efc_common::{Error, Kind, Result, span};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// A smaller file takes little longer to PUT than a multipart upload takes to complete.
const AHEAD_BYTES_MIN: u64 = 4 << 20;
/// How long a write waits for the store to begin an upload.
const BEGIN_PATIENCE: Duration = Duration::from_secs(2);
/// One release frees about 1/N of a file's staged data. The rest can still be read and changed.
const RELEASED_SHARE: u64 = 8;

/// Which parts of a file may be released, from the most expendable on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Spare {
    /// Those that have been written whole, except the first. Many formats patch their header last.
    Whole = 2,
    /// Also the first part, and those with holes.
    Any = 1,
}

/// What the store has of an upload. The tasks that send its parts share this.
struct Receipts {
    /// The file's number.
    file: u64,
    upload: UploadId,
    journal: Option<Arc<DirtyJournal>>,
    /// The parts whose bytes have not changed since they were sent, with the ETag once it is known.
    parts: Mutex<BTreeMap<u32, Option<Bytes>>>,
    /// Held while a receipt or the whole file is journaled. Otherwise a receipt could be journaled
    /// after the file's record was built but before it was written, and that record would erase it.
    recording: Mutex<()>,
    /// Lets one part at a time wait for memory, so that other files get their turn.
    queue: tokio::sync::Mutex<()>,
    /// While this is set, parts that have waited for memory give up.
    is_settling: AtomicBool,
}

fn is_released(piece: &ContentRange) -> bool {
    matches!(piece, ContentRange::Released(_))
}

/// A multipart upload in progress.
pub(super) struct StreamingUpload {
    pub(super) upload: Upload,
    /// The metadata that the finished object will have, with its mark.
    pub(super) metadata: Metadata,
    pub(super) layout: PartLayout,
    /// Whether the request that completes the upload has been sent, and may have created the
    /// object. No part is sent until [`Core::find_completion`] has found out.
    pub(super) may_be_complete: bool,
    /// The version of another writer's object that has already been saved as a conflict copy. A
    /// retry of the commit does not copy it again.
    pub(super) displaced: Option<Bytes>,
    receipts: Arc<Receipts>,
    /// The latest task that has sent each part. A part must not be sent again while it runs.
    tasks: BTreeMap<u32, JoinHandle<Result<()>>>,
}

impl Drop for StreamingUpload {
    fn drop(&mut self) {
        for task in self.tasks.values() {
            task.abort();
        }
    }
}

impl StreamingUpload {
    /// Creates the state of an upload of the file `number`. The store already has the `parts`.
    pub(super) fn new(
        core: &Core,
        number: u64,
        upload: Upload,
        metadata: Metadata,
        layout: PartLayout,
        parts: BTreeMap<u32, Option<Bytes>>,
    ) -> StreamingUpload {
        let journal = core.space.journal().cloned();
        let parts = parts.into();
        let receipts = Arc::new(Receipts {
            file: number,
            upload: upload.id.clone(),
            journal,
            parts,
            recording: Mutex::new(()),
            queue: tokio::sync::Mutex::new(()),
            is_settling: AtomicBool::new(false),
        });
        StreamingUpload {
            upload,
            metadata,
            layout,
            may_be_complete: false,
            displaced: None,
            receipts,
            tasks: BTreeMap::new(),
        }
    }

    /// Returns the receipts of the parts that the store has.
    pub(super) fn receipts(&self) -> Vec<UploadedPart> {
        let receipt = |(number, etag): (&u32, &Option<Bytes>)| {
            Some(UploadedPart { number: *number, etag: etag.as_ref()?.to_vec() })
        };
        self.receipts.parts.lock().iter().filter_map(receipt).collect()
    }

    /// Keeps receipts from arriving while the guard lives.
    pub(super) fn hold_receipts(&self) -> MutexGuard<'_, ()> {
        self.receipts.recording.lock()
    }

    /// Records a part that the caller has sent by itself.
    pub(super) fn add(&self, part: UploadedPart) {
        self.receipts.parts.lock().insert(part.number, Some(part.etag.into()));
    }

    /// Returns whether the store has a part.
    pub(super) fn has(&self, number: u32) -> bool {
        self.receipts.parts.lock().get(&number).is_some_and(Option::is_some)
    }

    /// Returns whether the store has a part, or it is on its way.
    fn expects(&self, number: u32) -> bool {
        let is_running = self.tasks.get(&number).is_some_and(|task| !task.is_finished());
        self.receipts.parts.lock().get(&number).is_some_and(|etag| etag.is_some() || is_running)
    }

    /// Returns whether the store has any of the file's present bytes, or will soon.
    pub(super) fn has_current_bytes(&self) -> bool {
        !self.receipts.parts.lock().is_empty()
    }

    /// Forgets the receipts of the parts that overlap `range`, so that they are sent again.
    pub(super) fn invalidate(&self, range: Range<u64>) {
        let Receipts { file, upload, journal, parts, .. } = &*self.receipts;
        let mut parts = parts.lock();
        for (number, _) in self.layout.overlapping(range) {
            if let (Some(Some(_)), Some(journal)) = (parts.remove(&number), journal) {
                journal.record_part(*file, upload, number, Bytes::new());
            }
        }
    }

    /// Waits for the parts that are on their way, and drops those that have not left yet.
    pub(super) async fn settle(&mut self) {
        /// Ends the state even if the caller is cancelled.
        struct Settling(Arc<Receipts>);
        impl Drop for Settling {
            fn drop(&mut self) {
                self.0.is_settling.store(false, Relaxed);
            }
        }
        self.receipts.is_settling.store(true, Relaxed);
        let _settling = Settling(self.receipts.clone());
        while let Some(number) = self.tasks.keys().next().copied() {
            // A part that has failed has no receipt, so it is sent again.
            _ = self.wait_for(number).await;
        }
    }

    /// Waits until a part is no longer on its way, and returns the outcome once.
    pub(super) async fn wait_for(&mut self, number: u32) -> Result<()> {
        let Some(task) = self.tasks.get_mut(&number) else { return Ok(()) };
        let outcome = task.await;
        self.tasks.remove(&number);
        outcome.map_err(|e| Error::new(Kind::Cancelled, "an upload was interrupted").caused_by(e))?
    }
}

impl FileInner {
    /// Returns the metadata of a new upload. `is_written` says that no further writes are expected.
    pub(super) fn begin_upload(&mut self, is_written: bool) -> Metadata {
        let mut metadata = self.begin_attempt();
        // The upload's metadata cannot be changed afterwards, but later writes will change the
        // mtime. Leave it out, so that the object shows the store's own timestamp.
        if !is_written {
            metadata.mtime = None;
        }
        metadata
    }

    /// Returns whether the file may have an upload before its commit, if the store allows that.
    fn may_stream(&self) -> bool {
        // A gateway's upload gets its real key before it is committed.
        self.is_dirty() && self.staging.has_file() && !super::is_upload(&self.name)
    }

    /// See [`StreamingUpload::may_be_complete`].
    pub(super) fn may_be_complete(&self) -> bool {
        self.stream.as_ref().is_some_and(|stream| stream.may_be_complete)
    }

    /// Returns whether the file must be committed before `range` can be read or changed. That is so
    /// if the range has released bytes, or if the file would outgrow an upload that has any.
    pub(super) fn needs_commit_for(&self, range: Range<u64>) -> bool {
        let Some(stream) = &self.stream else { return false };
        if !self.extents.has_released() || self.is_removed() {
            return false;
        }
        !stream.layout.holds(range.end) || self.extents.pieces(range).iter().any(is_released)
    }

    /// Like [`FileInner::needs_commit_for`], for a truncation. Whole parts can be cut off.
    pub(super) fn needs_commit_to_cut(&self, size: u64) -> bool {
        let part = self.stream.as_ref().and_then(|stream| stream.layout.overlapping(size..size + 1).next());
        self.needs_commit_for(part.map_or(size, |(_, part)| part.start)..size)
    }

    /// Forgets the receipts of all parts that are not released, so that they are sent again. Call
    /// this when the store has rejected the ETag of an unknown part.
    pub(super) fn doubt_staged_parts(&mut self) {
        let Some(stream) = &mut self.stream else { return };
        stream.may_be_complete = false;
        for (_, part) in stream.layout.parts(self.extents.size()) {
            if !self.extents.pieces(part.clone()).iter().any(is_released) {
                stream.invalidate(part);
            }
        }
    }

    /// Returns the content of `range`, if it has staged bytes and needs nothing from the store.
    fn local_content(&self, range: Range<u64>) -> Option<Payload> {
        let file = self.staging.file()?;
        let mut holes = Vec::new();
        for piece in self.extents.pieces(range.clone()) {
            match piece {
                ContentRange::Staged(_) => {}
                ContentRange::Zero(hole) if hole != range => holes.push(hole),
                _ => return None,
            }
        }
        Some(Payload::local(range, move |chunk| {
            let mut data = BytesMut::from(file.read(chunk.clone())?);
            let at = |offset: u64| (offset.clamp(chunk.start, chunk.end) - chunk.start) as usize;
            for hole in &holes {
                data[at(hole.start)..at(hole.end)].fill(0);
            }
            Ok(data.freeze())
        }))
    }
}

impl Core {
    /// Ensures that the file has an open multipart upload.
    ///
    /// An existing upload is replaced if the file has been renamed, or has outgrown the upload's
    /// 10,000 parts. That fails if the upload has released parts.
    ///
    /// A new upload gets `layout`, if there is one. `is_written` says that no further writes are
    /// expected.
    pub(super) async fn open_upload(
        &self,
        inner: &mut FileInner,
        layout: Option<PartLayout>,
        is_written: bool,
    ) -> Result<()> {
        let size = inner.extents.size();
        if inner.stream.as_ref().is_some_and(|s| !s.layout.holds(size) || s.upload.locator != inner.locator) {
            self.restart_upload(inner).await;
        }
        match &mut inner.stream {
            Some(stream) if stream.upload.locator == inner.locator && stream.layout.holds(size) => {
                if !stream.layout.is_undecided(size) {
                    return Ok(());
                }
                stream.layout.grows = Some(self.store.takes_longer_parts().await?);
            }
            None if !inner.extents.has_released() => {
                self.entries.finish_removal_of(&inner.locator).await?;
                let metadata = inner.begin_upload(is_written);
                let upload = self.ledger.begin(&inner.locator, &metadata).await?;
                let layout = layout.unwrap_or(PartLayout::for_size(size));
                inner.stream =
                    Some(StreamingUpload::new(self, inner.number, upload, metadata, layout, BTreeMap::new()));
            }
            _ => return Err(super::file::parts_lost()),
        }
        self.record_now(inner);
        Ok(())
    }

    /// Aborts the file's upload, so that the next commit begins a new one. Keeps an upload with
    /// released parts, because it has the only copy of them.
    pub(super) async fn restart_upload(&self, inner: &mut FileInner) {
        if !inner.extents.has_released() {
            self.abort_upload(inner).await;
        }
    }

    /// Aborts the file's upload, if it has one.
    pub(super) async fn abort_upload(&self, inner: &mut FileInner) {
        let Some(stream) = inner.stream.take() else { return };
        self.space.journal().inspect(|journal| journal.forget_upload(inner.number));
        self.abort_stream(stream).await;
    }

    /// Aborts an upload that no file has any more.
    pub(super) async fn abort_stream(&self, mut stream: StreamingUpload) {
        for task in stream.tasks.values() {
            task.abort();
        }
        for task in std::mem::take(&mut stream.tasks).into_values() {
            _ = task.await;
        }
        self.abort_at_store(&stream.upload).await;
    }

    /// Makes the store drop the parts of an upload.
    pub(super) async fn abort_at_store(&self, upload: &Upload) {
        match self.store.objects.abort(&upload.locator, &upload.id).await {
            Ok(()) => self.ledger.forget(upload),
            // The upload stays in the ledger, so a later mount will abort it.
            Err(e) => tracing::debug!(error = %e, "cannot abort an upload"),
        }
    }

    /// Begins an upload for a write that does not need it. Returns `None` if the file cannot have
    /// one, or if the store is slow to answer.
    ///
    /// In an outage, the request fails only after `retry_timeout`. It therefore goes on in the
    /// background, and no further write tries until it has ended.
    async fn begin_unless_stalled(self: &Arc<Self>, locator: Bytes, metadata: Metadata) -> Result<Option<Upload>> {
        let (begun, outcome) = oneshot::channel();
        let core = self.clone();
        let begin = async move {
            let mut upload = pin!(async {
                if !core.takes_streams().await? {
                    return Ok(None);
                }
                core.entries.finish_removal_of(&locator).await?;
                core.ledger.begin(&locator, &metadata).await.map(Some)
            });
            let unwanted = match timeout(BEGIN_PATIENCE, &mut upload).await {
                Ok(upload) => begun.send(upload).err(),
                Err(_) => {
                    core.stalled.fetch_add(1, Relaxed);
                    drop(begun);
                    let late = upload.await;
                    core.stalled.fetch_sub(1, Relaxed);
                    Some(late)
                }
            };
            if let Some(Ok(Some(upload))) = unwanted {
                core.abort_at_store(&upload).await;
            }
        };
        self.writeback.tasks.spawn(span::carry(Box::pin(begin)));
        outcome.await.unwrap_or(Ok(None))
    }

    /// Starts to send a part from staging in the background, unless it is sent or in flight
    /// already.
    ///
    /// Returns false if the caller must send the part, because it needs bytes that are not in
    /// staging or is one hole.
    pub(super) async fn send_part(&self, inner: &mut FileInner, number: u32, range: Range<u64>) -> bool {
        let Some(stream) = &mut inner.stream else { return false };
        if stream.expects(number) {
            return true;
        }
        // The part may have been rewritten while its old bytes are still in flight. If that request
        // arrived last, the store would keep the old bytes. Wait for it, and ignore its result.
        _ = stream.wait_for(number).await;
        let Some(local) = inner.local_content(range.clone()) else { return false };
        // The buffers of the latest writes spare us reading and decrypting, while memory allows.
        let budget = self.space.for_uploads(PART_BYTES_MIN).clone();
        let bytes = range.end - range.start;
        let recent = match inner.staging.recent(&range) {
            Some(pieces) if 2 * (budget.used() + bytes) <= budget.total() => {
                budget.try_reserve(bytes).map(|reserved| (pieces.into(), reserved))
            }
            _ => None,
        };
        let Some(stream) = &mut inner.stream else { return false };
        self.offers.note_save();
        let objects = self.store.objects.clone();
        let locator = stream.upload.locator.clone();
        let receipts = stream.receipts.clone();
        receipts.parts.lock().insert(number, None);
        let send = async move {
            let Receipts { file, upload, journal, parts, recording, queue, is_settling } = &*receipts;
            let (body, _memory) = match recent {
                Some(recent) => recent,
                None => {
                    let _first = queue.lock().await;
                    (local, budget.reserve(SENDING_BYTES).await)
                }
            };
            if is_settling.load(Relaxed) {
                return Err(Error::new(Kind::Cancelled, "the file is being renamed"));
            }
            let etag = Bytes::from(objects.part(&locator, upload, number, body).await?.etag);
            let _recording = recording.lock();
            // The entry is gone if the part was rewritten while this request was in flight.
            if let Some(receipt) = parts.lock().get_mut(&number) {
                journal.as_ref().inspect(|journal| journal.record_part(*file, upload, number, etag.clone()));
                *receipt = Some(etag);
            }
            Ok(())
        };
        stream.tasks.insert(number, tokio::spawn(send));
        true
    }

    /// Returns whether the file may have an upload before its commit.
    async fn may_stream(&self, inner: &FileInner) -> Result<bool> {
        Ok(inner.may_stream() && self.takes_streams().await?)
    }

    async fn takes_streams(&self) -> Result<bool> {
        Ok(self.store.limits().await?.part_bytes_min <= PART_BYTES_MIN)
    }
}

impl ObjectHandle {
    /// Starts to send the parts that a write to `range` has filled. An error does not fail the
    /// write, because the commit sends whatever is missing.
    pub(super) async fn advance(&self, inner: &mut FileInner, range: Range<u64>) {
        let staged = inner.staging.used().load(Relaxed);
        self.state.spare.store(Spare::Whole as u8, Relaxed);
        // A file whose upload has begun is not replicated, so its `close` would wait for the store.
        // Begin no upload while the file can still be replicated.
        let may_replicate = || self.core.replicas.get().is_some_and(|replicas| replicas.is_ready());
        let range = match inner.stream {
            Some(_) => range,
            None if staged <= PUT_BYTES_MAX || staged < self.core.space.free_bytes() && may_replicate() => return,
            // Scattered writes fill no part, and are not worth a search of the whole file.
            None if !inner.extents.has_extent_of(&range, PART_BYTES_MIN) => return,
            None => 0..inner.extents.size(),
        };
        if let Err(e) = self.send_filled(inner, range).await {
            tracing::info!(error = %e, "cannot upload a file while it is written; its commit will try again");
        }
    }

    async fn send_filled(&self, inner: &mut FileInner, range: Range<u64>) -> Result<()> {
        let core = &self.core;
        if inner.may_be_complete() || !inner.may_stream() {
            return Ok(());
        }
        if inner.stream.is_none() && !inner.extents.has_released() {
            if core.stalled.load(Relaxed) > 0 {
                return Ok(());
            }
            let metadata = inner.begin_upload(false);
            let Some(upload) = core.begin_unless_stalled(inner.locator.clone(), metadata.clone()).await? else {
                // No object can have the mark of this attempt.
                inner.attempts.pop();
                return Ok(());
            };
            let layout = PartLayout::for_size(inner.extents.size());
            inner.stream = Some(StreamingUpload::new(core, inner.number, upload, metadata, layout, BTreeMap::new()));
            core.record_now(inner);
        }
        core.open_upload(inner, None, false).await?;
        let Some(layout) = inner.stream.as_ref().map(|stream| stream.layout) else { return Ok(()) };
        for (number, part) in layout.overlapping(range) {
            // Send each part only once here. Otherwise every small write into a full part would
            // upload all of it again. The commit sends the parts that have changed.
            let is_new = inner.stream.as_ref().is_some_and(|stream| !stream.tasks.contains_key(&number));
            if is_new && inner.extents.growth(&part) == 0 {
                self.core.send_part(inner, number, part).await;
            }
        }
        Ok(())
    }

    /// Starts to send the parts of a closed file whose commit must wait for others.
    pub(super) async fn send_ahead(&self) -> Result<()> {
        let inner = &mut *self.state.inner.lock().await;
        if inner.staging.used().load(Relaxed) < AHEAD_BYTES_MIN && inner.stream.is_none() {
            return Ok(());
        }
        if inner.may_be_complete() || self.core.is_replicated(&self.state) || !self.core.may_stream(inner).await? {
            return Ok(());
        }
        self.core.open_upload(inner, None, true).await?;
        let Some(layout) = inner.stream.as_ref().map(|stream| stream.layout) else { return Ok(()) };
        for (number, range) in layout.parts(inner.extents.size()) {
            self.core.send_part(inner, number, range).await;
        }
        Ok(())
    }

    /// Uploads the file's first `spare` parts outside `busy`, and releases them from staging.
    /// Returns false if it has none.
    ///
    /// # Errors
    /// Fails if the store does not take such a part. Nothing is lost then.
    pub(super) async fn release_parts(&self, inner: &mut FileInner, spare: Spare, busy: &Range<u64>) -> Result<bool> {
        let core = &self.core;
        let size = inner.extents.size();
        if inner.may_be_complete() {
            core.find_completion(inner).await?;
        }
        let select = |inner: &FileInner| {
            let layout = inner.stream.as_ref().map(|stream| stream.layout).filter(|layout| layout.holds(size));
            let is_spare = |(number, part): &(u32, Range<u64>)| {
                let is_whole = *number > 1 && inner.extents.growth(part) == 0;
                let is_free = part.end <= size && (part.end <= busy.start || busy.end <= part.start);
                is_free && (is_whole || spare == Spare::Any && inner.local_content(part.clone()).is_some())
            };
            // An upload with released parts cannot be restarted with longer parts. Release nothing
            // if the current write already goes beyond what this layout can hold.
            let layout = Some(layout.unwrap_or(PartLayout::for_size(size))).filter(|layout| layout.holds(busy.end));
            Vec::from_iter(layout.into_iter().flat_map(|layout| layout.overlapping(0..size)).filter(is_spare))
        };
        if select(inner).is_empty() || !core.may_stream(inner).await? {
            self.state.spare.fetch_min(spare as u8 - 1, Relaxed);
            return Ok(false);
        }
        core.open_upload(inner, None, false).await?;
        let parts = select(inner);
        let mut wanted = inner.staging.used().load(Relaxed).div_ceil(RELEASED_SHARE);
        for (number, part) in parts.clone() {
            core.send_part(inner, number, part).await;
        }
        let has_released = inner.extents.has_released();
        let Some(stream) = &mut inner.stream else { return Ok(false) };
        let arrived = async {
            if let Some((first, _)) = parts.first() {
                stream.wait_for(*first).await?;
            }
            core.ledger.protect(&stream.upload, has_released).await
        };
        match arrived.await {
            Err(e) if is_upload_gone(&e) && core.find_completion(inner).await?.is_some() => return Ok(true),
            Err(e) if is_upload_gone(&e) && !has_released => {
                core.abort_upload(inner).await;
                return Ok(true);
            }
            Err(e) if is_upload_gone(&e) => return Err(super::file::parts_lost().caused_by(e)),
            arrived => arrived?,
        }
        *self.state.failed.lock() = None;
        for (number, part) in parts {
            let Some(stream) = inner.stream.as_mut().filter(|stream| wanted > 0 && stream.has(number)) else {
                continue;
            };
            stream.tasks.remove(&number);
            let freed = inner.extents.release(part.clone());
            core.space.journal().inspect(|journal| journal.record_release(inner.number, &part));
            inner.staging.release(part, freed).await;
            wanted = wanted.saturating_sub(freed);
        }
        Ok(true)
    }
}
