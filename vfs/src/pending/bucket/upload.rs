//! Commits a file as a multipart upload.
//!
//! Usually a commit opens an upload or continues the one that `stream` has begun, sends the missing
//! parts, and *completes* it. Completion is the request that creates the object.
//!
//! The store may complete the upload although the reply is lost or this process dies. A second
//! completion then fails, because the upload is gone or its condition no longer holds.
//! [`Core::find_completion`] recognizes our own object by its mark. [`Setback`] has the other
//! failures from which a commit recovers.

use super::Core;
use super::append::is_rejection;
use super::file::{Base, FileInner, Layers, parts_lost};
use super::layout::{PUT_BYTES_MAX, PartLayout};
use super::ledger::Upload;
use super::meta::now;
use super::offers::describe;
use super::store::check_deleted;
use crate::errors::is_gone;
use efc_backend::objects::{Condition, MARK, Metadata, UploadedPart};
use efc_backend::upload::CONCURRENT_COPIES;
use efc_common::node::{Node, Time};
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use std::ops::Range;

/// The number of parts that one commit assembles concurrently.
pub(super) const CONCURRENT_PARTS: usize = 8;
/// By how much an object's date may precede its last write. Stores count whole seconds.
const DATE_TOLERANCE_SECS: i64 = 2;

/// Why an upload was not completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Setback {
    /// This mount has stalled, so another one has taken it for dead and aborted the upload (see
    /// `ledger`).
    Aborted,
    /// Somebody has deleted or written the key since the upload began. Amazon then wants a new one.
    Overtaken,
    /// A part was sent, rewritten and sent again, and the first request reached the store last.
    OutdatedPart,
    Other,
}

/// What a commit does after a [`Setback`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Recovery {
    /// Sends all parts that are still staged again, because nobody knows which one is wrong.
    ResendParts,
    /// Begins a new upload. Staging and the base still have all bytes.
    Restart,
    /// Fails, because the upload had the only copy of some parts.
    ReportLoss,
    /// Fails with an error that the caller cannot take for another writer's change.
    ReportAborts,
    /// Fails with the store's error.
    PassOn,
}

impl Setback {
    fn of(e: &Error) -> Setback {
        match e.context("code") {
            Some("NoSuchUpload") => Setback::Aborted,
            Some("ConditionalRequestConflict") => Setback::Overtaken,
            Some("InvalidPart") => Setback::OutdatedPart,
            _ => Setback::Other,
        }
    }

    /// Decides how a commit goes on. It `may_repeat` only once.
    fn recovery(self, has_released: bool, may_repeat: bool) -> Recovery {
        match self {
            Setback::OutdatedPart if may_repeat => Recovery::ResendParts,
            Setback::Aborted | Setback::OutdatedPart if has_released => Recovery::ReportLoss,
            Setback::Aborted | Setback::Overtaken if may_repeat && !has_released => Recovery::Restart,
            Setback::Aborted => Recovery::ReportAborts,
            Setback::Overtaken | Setback::OutdatedPart | Setback::Other => Recovery::PassOn,
        }
    }
}

/// Returns whether the store says that an upload has been completed or aborted.
pub(super) fn is_upload_gone(e: &Error) -> bool {
    Setback::of(e) == Setback::Aborted
}

impl Core {
    /// Commits the file as a multipart upload, and returns the new object.
    ///
    /// # Errors
    /// Returns [`Kind::Conflict`] or [`Kind::Stale`] if another writer has changed the object, and
    /// [`parts_lost`] if released parts cannot be recovered. Passes on the store's other errors.
    pub(super) async fn upload(&self, inner: &mut FileInner, condition: &Condition) -> Result<Node> {
        // Ask first, because `end_upload` turns released parts into ranges of the base.
        let is_all_new = !inner.extents.needs_base();
        let has_released = inner.extents.has_released();
        let (node, mut given) = self.upload_content(inner, condition.clone()).await?;
        // An object gets the metadata that its upload began with. If the file's metadata has
        // changed since, as after a `chmod`, the object must be copied onto itself to update it.
        inner.metadata.forget_content(is_all_new);
        given.other.remove(MARK);
        let wanted = inner.metadata.clone();
        let lacks_only_time = given.mtime.is_none() && Metadata { mtime: wanted.mtime, ..given.clone() } == wanted;
        if lacks_only_time && wanted.mtime == inner.changed && self.is_dated_by(&node, inner.changed) {
            inner.metadata.mtime = None;
        } else if given != wanted {
            let ours = Condition::Version(node.version.clone());
            match self.copy_from(inner, (&node.locator, &node.version), &ours).await {
                // The file was stored, and has been replaced since. Its released parts are gone
                // with it, so a conflict file could not be whole.
                Err(e) if has_released && (e.is(Kind::Conflict) || is_gone(&e)) => {}
                copied => return copied,
            }
        }
        Ok(node)
    }

    /// Returns whether the store's date of an object can stand for the time of its `last_write`.
    /// Amazon dates an object by the start of its upload. The two clocks may differ.
    fn is_dated_by(&self, node: &Node, last_write: Option<Time>) -> bool {
        let secs_ago = last_write.map_or(0, |time| now().secs - time.secs);
        node.attr.mtime.secs + DATE_TOLERANCE_SECS >= self.store.objects.clock_secs() - secs_ago
    }

    /// Makes an object of the file's content, and returns it with the metadata that it has got.
    async fn upload_content(&self, inner: &mut FileInner, mut condition: Condition) -> Result<(Node, Metadata)> {
        let mut may_repeat = true;
        loop {
            let mut failed = None;
            // If an earlier attempt has sent the completion, find out its result before sending
            // more.
            if !inner.may_be_complete() {
                let layout = if inner.stream.is_none() { self.layout_of_growth(inner).await? } else { None };
                self.open_upload(inner, layout, true).await?;
                match self.complete_upload(inner, &condition).await {
                    Ok(node) => {
                        let given = self.end_upload(inner, &node);
                        return Ok((node, given));
                    }
                    Err(e) => failed = Some(e),
                }
            }
            // Our own earlier completion would explain a missing upload or a conflict.
            let is_in_doubt = failed.as_ref().is_none_or(|e| is_upload_gone(e) || e.is(Kind::Conflict));
            if is_in_doubt && let Some((node, given)) = self.find_completion(inner).await? {
                match given {
                    Some(given) => return Ok((node, given)),
                    None => condition = Condition::Version(node.version),
                }
            } else if let Some(e) = failed {
                self.prepare_retry(inner, e, may_repeat).await?;
                may_repeat = false;
            }
        }
    }

    /// Prepares another attempt after the error `e`, or returns the error that ends the commit.
    async fn prepare_retry(&self, inner: &mut FileInner, e: Error, may_repeat: bool) -> Result<()> {
        let recovery = Setback::of(&e).recovery(inner.extents.has_released(), may_repeat);
        match recovery {
            Recovery::ResendParts => inner.doubt_staged_parts(),
            _ => self.restart_upload(inner).await,
        }
        match recovery {
            Recovery::ResendParts | Recovery::Restart => Ok(()),
            Recovery::ReportLoss => Err(parts_lost().caused_by(e)),
            Recovery::ReportAborts => Err(Error::new(Kind::Unavailable, "the upload keeps being aborted").caused_by(e)),
            Recovery::PassOn => Err(e),
        }
    }

    /// Returns a layout of two parts for a file that has only been appended to. The store copies
    /// the old bytes as the first part, so only the new bytes are uploaded.
    ///
    /// Returns `None` if the file or the store does not allow that. Only OSS accepts a first part
    /// as small as a typical log file. Elsewhere, one PUT is quicker while it suffices.
    pub(super) async fn layout_of_growth(&self, inner: &FileInner) -> Result<Option<PartLayout>> {
        let Some((kept, layout)) = inner.added().and_then(|r| Some((r.start, PartLayout::for_growth(r)?))) else {
            return Ok(None);
        };
        let limits = self.store.limits().await?;
        let needs_parts = limits.append || inner.extents.size() > PUT_BYTES_MAX;
        Ok((needs_parts && limits.compose && kept >= limits.part_bytes_min).then_some(layout))
    }

    /// Checks whether a completion whose reply we never got has created the object. It has if the
    /// object carries the upload's mark.
    ///
    /// If so, makes that object the file's base and returns it. The metadata comes with it only if
    /// the object has the file's current content, so `None` there calls for another commit.
    pub(super) async fn find_completion(&self, inner: &mut FileInner) -> Result<Option<(Node, Option<Metadata>)>> {
        let Some(stream) = &mut inner.stream else { return Ok(None) };
        let size = inner.extents.size();
        let mark = Vec::from_iter(stream.metadata.other.get(MARK).cloned());
        let Some((node, _)) = self.store.objects.made_by(&inner.locator, &mark).await? else {
            stream.may_be_complete = false;
            return Ok(None);
        };
        let is_same = node.attr.size == size && stream.layout.parts(size).all(|(number, _)| stream.has(number));
        let given = self.end_upload(inner, &node);
        self.record_now(inner);
        Ok(Some((node, is_same.then_some(given))))
    }

    /// Forgets the completed upload, and makes its object `node` the file's base. Released parts
    /// are read from that object from now on. Returns the metadata that the upload began with.
    fn end_upload(&self, inner: &mut FileInner, node: &Node) -> Metadata {
        inner.base = Some(Base::of(node));
        inner.changes.take_own_base();
        inner.extents.find_released_in_base();
        let stream = inner.stream.take().inspect(|stream| self.ledger.forget(&stream.upload));
        stream.map(|stream| stream.metadata.clone()).unwrap_or_default()
    }

    /// Sends the parts that the store lacks, and completes the upload.
    async fn complete_upload(&self, inner: &mut FileInner, condition: &Condition) -> Result<Node> {
        let size = inner.extents.size();
        let layout = inner.stream.as_ref().ok_or_else(parts_lost)?.layout;
        // Parts that are in staging go out in background tasks. The `others` need bytes of the
        // base, or are holes.
        let mut sending = Vec::new();
        let mut others = Vec::new();
        for (number, range) in layout.parts(size) {
            match self.send_part(inner, number, range.clone()).await {
                true => sending.push(number),
                false => others.push((number, range)),
            }
        }
        let stream = inner.stream.as_ref().ok_or_else(parts_lost)?;
        for part in self.upload_parts(inner.layers(), &stream.upload, others).await? {
            stream.add(part);
        }
        let stream = inner.stream.as_mut().ok_or_else(parts_lost)?;
        for number in sending {
            stream.wait_for(number).await?;
        }
        let id = stream.upload.id.clone();
        let done = stream.receipts();
        if !done.iter().map(|part| part.number).eq(layout.parts(size).map(|(number, _)| number)) {
            return Err(Error::new(Kind::Cancelled, "an upload lacks parts"));
        }
        // If this process dies during the request, its successor must look for the object before it
        // sends more parts.
        stream.may_be_complete = true;
        self.record_now(inner);
        let node = self.store.objects.complete(&inner.locator, &id, &done, condition).await?;
        inner.parts = describe(layout.parts(size), &done);
        Ok(node)
    }

    /// Uploads the `parts` of `content`, each given by its number and its range.
    pub(super) async fn upload_parts(
        &self,
        content: Layers<'_>,
        upload: &Upload,
        parts: Vec<(u32, Range<u64>)>,
    ) -> Result<Vec<UploadedPart>> {
        let limits = self.store.limits().await?;
        let zeros = self.store.upload_zero_object(content.extents, &parts).await?;
        let mut copied = Vec::new();
        let mut assembled = Vec::new();
        for (number, range) in parts {
            let compose = limits.compose && (range.end - range.start >= limits.part_bytes_min);
            let list = if compose && content.extents.is_base(&range) { &mut copied } else { &mut assembled };
            list.push(self.part(content, upload, number, range, compose, zeros.as_ref()));
        }
        let copied = stream::iter(copied).buffer_unordered(CONCURRENT_COPIES);
        let assembled = stream::iter(assembled).buffer_unordered(CONCURRENT_PARTS);
        let mut sent: Result<Vec<UploadedPart>> = stream::select(copied, assembled).try_collect().await;
        if let Ok(parts) = &mut sent {
            parts.sort_by_key(|part| part.number);
        }
        if let Some(zeros) = zeros {
            check_deleted(self.store.objects.delete(&[zeros.locator]).await?)?;
        }
        sent
    }

    /// Uploads one part.
    ///
    /// The store copies an unchanged part from the base if `compose` is set, and a hole from the
    /// object `zeros`. Any other part is assembled in memory and sent.
    async fn part(
        &self,
        content: Layers<'_>,
        upload: &Upload,
        number: u32,
        range: Range<u64>,
        compose: bool,
        zeros: Option<&Node>,
    ) -> Result<UploadedPart> {
        if let Some(base) = content.base
            && compose
            && content.extents.is_base(&range)
        {
            let from = (&base.locator, &base.version);
            match self.store.objects.part_copy(&upload.locator, &upload.id, number, from, range.clone()).await {
                // Not every kind of object can be copied, but its bytes can be uploaded again.
                Err(e) if is_rejection(&e) => {}
                copied => return copied,
            }
        }
        let len = range.end - range.start;
        let is_hole = content.extents.is_hole(&range);
        if is_hole
            && let Some(zeros) = zeros
            && let Some(part) = self.store.part_of_zeros(&upload.locator, &upload.id, number, zeros, len).await?
        {
            return Ok(part);
        }
        let _permit = if is_hole { None } else { Some(self.reserve_upload(len).await) };
        let body = content.read(self, range).await?;
        self.store.objects.part(&upload.locator, &upload.id, number, body.into()).await
    }
}
