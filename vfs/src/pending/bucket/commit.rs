//! Commits a dirty file, which turns its local changes into an object at the store.
//!
//! A file of up to 16 MiB takes one PUT. A larger file takes a multipart upload. Its unchanged
//! parts are copied on the server from the *base* (the object version that the changes apply to),
//! if the store can check that version. If only metadata changed, the object is copied onto itself.
//!
//! Every commit is conditional on the base version. If another writer replaced the object first,
//! the local content is saved as `NAME.efc-conflict-HOST-SECONDS-ID` and the caller gets
//! [`Kind::Conflict`]. Open descriptors then refer to that conflict copy. Any other failure leaves
//! the file dirty for the next attempt.
//!
//! A commit can succeed even though its reply is lost. The retry then finds a new object version,
//! which looks like a conflict. To recognize its own object, each attempt puts a unique *mark* in
//! the object's metadata.

use super::append::is_rejection;
use super::file::{Base, FileInner, ObjectHandle};
use super::store::check_deleted;
use super::stream::{PUT_BYTES_MAX, PartLayout, StreamingUpload};
use super::{Core, absent_is_none, meta};
use crate::errors::is_gone;
use crate::pending::copy_name;
use bytes::Bytes;
use efc_backend::objects::{Condition, Metadata, UploadedPart};
use efc_common::events::{self, EventKind};
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use efc_proto::data::Part;
use futures::future::OptionFuture;
use futures::{StreamExt, TryStreamExt, stream};
use std::ops::Range;

/// The number of parts that one commit uploads concurrently.
const CONCURRENT_PARTS: usize = 8;
/// How often a conflict copy is tried while others keep replacing the object that it builds on.
const COPIES_MAX: usize = 8;

impl ObjectHandle {
    /// Uploads all changes to the store. Does nothing if the file is clean.
    pub(super) async fn commit(&self, inner: &mut FileInner) -> Result<()> {
        if !inner.is_dirty() {
            return Ok(());
        }
        if self.core.conflicts.is_announced_by(inner) {
            return Err(self.set_aside(inner, "unordered", "a file that was closed earlier has lost its name").await);
        }
        let earlier = Vec::from_iter(inner.attempts.iter().cloned().chain(self.core.mark_of_replica(inner)));
        let upload = async {
            let stored = self.core.store(inner).await;
            if stored.as_ref().is_err_and(|e| e.is(Kind::Conflict)) && self.core.adopt_attempt(inner, &earlier).await? {
                return self.core.store(inner).await;
            }
            stored
        };
        let stored = self.core.unless_uploaded(&self.state, Box::pin(upload)).await;
        let had_failed =
            std::mem::replace(&mut *self.state.failed.lock(), stored.as_ref().err().map(ToString::to_string)).is_some();
        match stored {
            Ok(None) => {
                self.core.uploads.abort(inner).await;
                self.follow_store(inner).await?;
                self.core.release_replicas(inner).await;
                Ok(())
            }
            Ok(Some(node)) => {
                self.core.release_replicas(inner).await;
                let offered = self.core.offer(inner, &node);
                self.committed(inner, &node);
                self.state.publish(&self.core, inner);
                OptionFuture::from(offered).await;
                Ok(())
            }
            Err(e) if e.is(Kind::Conflict) && !inner.data_dirty => Err(self.discard_on_conflict(inner, e).await),
            Err(e) if e.is(Kind::Conflict) => Err(self.save_conflict_copy(inner).await),
            Err(e) => {
                // The caller gets only an errno, and a shell ignores even that from `close`.
                if !had_failed && !self.core.writeback.writes_back {
                    tracing::info!(key = %inner.locator.escape_ascii(), error = %e, "an upload failed");
                }
                Err(e)
            }
        }
    }

    /// Marks the file as clean after it has been stored as `node`.
    pub(super) fn committed(&self, inner: &mut FileInner, node: &Node) {
        let metadata = inner.metadata.clone();
        self.core.entries.metadata_cache.insert(node, &metadata, true);
        inner.reset_to(node, metadata);
    }

    /// Drops the local changes, for whatever the store has under the file's key.
    async fn follow_store(&self, inner: &mut FileInner) -> Result<()> {
        if absent_is_none(self.load(inner).await)?.is_none() {
            inner.removed = true;
            self.state.publish(&self.core, inner);
            self.core.entries.names.set_removed(&inner.dir, &inner.name);
        }
        Ok(())
    }

    /// Resolves a conflict on a file whose only local changes are attributes, by discarding those
    /// changes. Returns the error to report.
    async fn discard_on_conflict(&self, inner: &mut FileInner, e: Error) -> Error {
        if let Err(other) = self.follow_store(inner).await {
            return other;
        }
        Error::new(
            Kind::Conflict,
            "another writer replaced the file, so the local changes to its attributes were discarded",
        )
        .caused_by(e)
    }

    /// Resolves a conflict by saving the local content under a new name. Returns the error to
    /// report.
    async fn save_conflict_copy(&self, inner: &mut FileInner) -> Error {
        // This comes first, because the files behind this one go on as soon as it is clean.
        if self.core.writeback.order.ticket(&self.state).is_some() {
            self.core.conflicts.insert(inner);
        }
        let text = "Two writers changed the same file. Both versions were kept, and the log names them.";
        events::record(EventKind::Conflict, text);
        self.set_aside(inner, "conflict", "another writer changed the file").await
    }

    /// Like [`ObjectHandle::save_copy`], and returns an error that says `why`. The caller may be a
    /// recall or another file, so the file's own `fsync` or `close` gets that error too.
    async fn set_aside(&self, inner: &mut FileInner, reason: &str, why: &str) -> Error {
        let key = inner.locator.clone();
        // This comes first, so that the file is journaled again as soon as it is clean.
        let earlier = inner.set_aside.replace(why.into());
        let mut saved = self.save_copy(inner, reason).await;
        for _ in 1..COPIES_MAX {
            if saved.as_ref().is_err_and(|e| e.is(Kind::Conflict)) {
                saved = self.save_copy(inner, reason).await;
            }
        }
        match saved {
            Ok(_) => {
                let e = inner.conflict(why);
                tracing::warn!(key = %key.escape_ascii(), "{e}");
                e
            }
            Err(other) => {
                inner.set_aside = earlier;
                tracing::warn!(error = %other, "cannot save the conflict copy of a file");
                other
            }
        }
    }

    /// Stores the local content as `NAME.efc-REASON-HOST-SECONDS-ID`, and returns that name. The
    /// file then stands for the copy.
    pub(super) async fn save_copy(&self, inner: &mut FileInner, reason: &str) -> Result<Bytes> {
        let name = copy_name(&inner.name, reason, efc_backend::names::NAME_BYTES_MAX);
        let before = (inner.locator.clone(), inner.name.clone(), inner.base.clone());
        let stored = async {
            inner.locator = self.core.store.objects.child(&inner.dir, &name, false)?;
            let theirs = absent_is_none(self.core.entries.head(&before.0).await)?;
            if inner.copied.is_some() {
                // This file is an uncommitted copy. Its base is the object being copied, which the
                // conflict does not affect.
            } else if inner.extents.needs_base() {
                // The base may no longer exist, so take unchanged ranges from the current object.
                let now = theirs.as_ref().map(|(node, _)| node.clone());
                inner.extents.rebase(now.as_ref().map_or(0, |n| n.attr.size));
                inner.base = now.map(|n| Base { locator: n.locator, version: n.version, mtime: n.attr.mtime });
            } else {
                inner.extents.rebase(0);
                inner.base = None;
            }
            (inner.data_dirty, inner.is_saving_copy) = (true, true);
            Ok((self.core.store_at(inner, &Condition::Absent).await?, theirs))
        };
        let stored = stored.await;
        inner.is_saving_copy = false;
        match stored {
            Ok((node, theirs)) => {
                inner.name = name.clone();
                self.committed(inner, &node);
                self.core.rekey(&before.0, &self.state, inner);
                self.core.record_now(inner);
                match theirs {
                    Some((node, m)) => {
                        self.core.entries.names.set_present(&inner.dir, &before.1, meta::apply(node, &m))
                    }
                    None => self.core.entries.names.set_removed(&inner.dir, &before.1),
                }
                self.core.release_replicas(inner).await;
                Ok(name)
            }
            Err(e) => {
                (inner.locator, inner.name, inner.base) = before;
                Err(e)
            }
        }
    }
}

impl Core {
    /// Checks whether an earlier, unconfirmed commit actually succeeded. If so, its object becomes
    /// the file's base.
    pub(super) async fn resolve_attempts(&self, inner: &mut FileInner) -> Result<()> {
        let attempts = inner.attempts.clone();
        self.adopt_attempt(inner, &attempts).await.map(drop)
    }

    /// Checks whether the current object carries the mark of one of `attempts`. If so, makes that
    /// object the base and returns true.
    async fn adopt_attempt(&self, inner: &mut FileInner, attempts: &[String]) -> Result<bool> {
        if attempts.is_empty() {
            return Ok(false);
        }
        let made = match self.store.objects.made_by(&inner.locator, attempts).await? {
            Some((node, _)) => Some(node),
            None => self.appended_by(inner, attempts).await?,
        };
        let Some(node) = made else { return Ok(false) };
        tracing::info!(key = %inner.locator.escape_ascii(), "an earlier commit of this file had succeeded");
        inner.base = Some(Base { locator: node.locator, version: node.version, mtime: node.attr.mtime });
        inner.copied = None;
        Ok(true)
    }

    async fn store(&self, inner: &mut FileInner) -> Result<Node> {
        let condition = inner.commit_condition();
        self.store_at(inner, &condition).await
    }

    /// Makes one commit attempt. Returns [`Kind::Conflict`] if `condition` does not hold or the
    /// base version no longer exists.
    async fn store_at(&self, inner: &mut FileInner, condition: &Condition) -> Result<Node> {
        self.entries.finish_removals().await?;
        if let Some(node) = self.append(inner, condition).await? {
            return Ok(node);
        }
        let outcome = match inner.base.clone() {
            Some(base) if !inner.data_dirty || inner.is_copy() => {
                self.copy_from(inner, (&base.locator, &base.version), condition).await
            }
            _ if inner.extents.size() <= PUT_BYTES_MAX && self.layout_of_growth(inner).await?.is_none() => {
                self.uploads.abort(inner).await;
                let metadata = self.mark(inner);
                self.put(inner, &metadata, condition).await
            }
            _ => self.upload(inner, condition).await,
        };
        outcome
            .map_err(|e| if is_gone(&e) { Error::new(Kind::Conflict, "the file was changed").caused_by(e) } else { e })
    }

    /// Returns the metadata for a new attempt, and journals its mark in case this process crashes.
    fn mark(&self, inner: &mut FileInner) -> Metadata {
        let metadata = inner.begin_attempt();
        self.record_now(inner);
        metadata
    }

    /// Makes one commit attempt by copying the object `from` at the store.
    pub(super) async fn copy_from(
        &self,
        inner: &mut FileInner,
        from: (&Bytes, &Bytes),
        condition: &Condition,
    ) -> Result<Node> {
        let metadata = self.mark(inner);
        self.store.objects.copy(from, &inner.locator, Some(&metadata), condition).await
    }

    async fn put(&self, inner: &FileInner, metadata: &Metadata, condition: &Condition) -> Result<Node> {
        let size = inner.extents.size();
        let _permit = self.uploads.permit(size).await?;
        let body = if size > 0 { inner.content(self, 0..size).await? } else { Vec::new() };
        self.store.objects.put(&inner.locator, body, metadata, condition).await
    }

    async fn upload(&self, inner: &mut FileInner, condition: &Condition) -> Result<Node> {
        let mut outcome = self.upload_once(inner, condition).await;
        if outcome.as_ref().is_err_and(|e| e.context("code") == Some("NoSuchUpload")) {
            // Another mount assumed that this one had died and aborted the upload.
            outcome = self.upload_once(inner, condition).await;
        }
        let (node, given) = outcome?;
        let wanted = inner.metadata.clone();
        let late = Metadata { mtime: wanted.mtime, ..given.clone() };
        if given.mtime.is_none() && wanted.mtime == inner.changed && late == wanted {
            // The object has the metadata from the start of the upload, and changing that takes a
            // server-side copy. Only the time of the last write is missing here. The store's own
            // timestamp is close enough, so skip the copy.
            inner.metadata.mtime = None;
        } else if given != wanted {
            let ours = Condition::Version(node.version.clone());
            return self.copy_from(inner, (&node.locator, &node.version), &ours).await;
        }
        Ok(node)
    }

    /// Returns parts that spare a grown file the upload of its base, if the store can copy that.
    /// Only OSS takes parts small enough for this to help a log.
    async fn layout_of_growth(&self, inner: &FileInner) -> Result<Option<PartLayout>> {
        let Some((kept, layout)) = inner.added().and_then(|r| Some((r.start, PartLayout::for_growth(r)?))) else {
            return Ok(None);
        };
        let limits = self.store.limits().await?;
        Ok((limits.append && limits.compose && kept >= limits.part_bytes_min).then_some(layout))
    }

    async fn upload_once(&self, inner: &mut FileInner, condition: &Condition) -> Result<(Node, Metadata)> {
        self.uploads.abort_outgrown(inner).await;
        if inner.stream.is_none() {
            let layout = self.layout_of_growth(inner).await?;
            let metadata = inner.begin_attempt();
            let upload = self.uploads.ledger.begin(&inner.locator, &metadata).await?;
            let stream =
                inner.stream.insert(StreamingUpload::new(upload, inner.metadata.clone(), inner.extents.size()));
            stream.layout = layout.unwrap_or(stream.layout);
        }
        self.record_now(inner);
        let outcome = self.upload_parts(inner, condition).await;
        match &outcome {
            Ok(_) => drop(inner.stream.take().map(|s| self.uploads.ledger.forget(&s.upload))),
            Err(_) => self.uploads.abort(inner).await,
        }
        outcome
    }

    async fn upload_parts(&self, inner: &mut FileInner, condition: &Condition) -> Result<(Node, Metadata)> {
        let limits = self.store.limits().await?;
        let Some(mut upload) = inner.stream.take() else {
            return Err(Error::new(Kind::Io, "no upload is in progress"));
        };
        let mut done = Vec::new();
        let mut open = Vec::new();
        let mut failed = None;
        for (number, range) in upload.layout.parts(inner.extents.size()) {
            match upload.part(number).await {
                Ok(Some(part)) => done.push(part),
                Ok(None) => open.push((number, range)),
                Err(e) => failed = Some(e),
            }
        }
        let id = upload.upload.id.clone();
        let (given, layout) = (upload.metadata.clone(), upload.layout);
        inner.stream = Some(upload);
        if let Some(e) = failed {
            return Err(e);
        }
        let shared = &*inner;
        let zeros = self.store.upload_zero_object(&shared.extents, &open).await?;
        let sent = open.into_iter().map(|(number, range)| {
            let compose = limits.compose && (range.end - range.start >= limits.part_bytes_min);
            self.part(shared, &id, number, range, compose, zeros.as_ref())
        });
        let sent: Result<Vec<UploadedPart>> = stream::iter(sent).buffered(CONCURRENT_PARTS).try_collect().await;
        if let Some(zeros) = zeros {
            check_deleted(self.store.objects.delete(&[zeros.locator]).await?)?;
        }
        done.extend(sent?);
        done.sort_by_key(|part| part.number);
        let node = self.store.objects.complete(&inner.locator, &id, &done, condition).await?;
        let parts = layout.parts(inner.extents.size()).zip(done);
        inner.parts =
            parts.map(|((_, range), part)| Part { bytes: range.end - range.start, etag: part.etag.into() }).collect();
        Ok((node, given))
    }

    async fn part(
        &self,
        inner: &FileInner,
        upload: &efc_backend::objects::UploadId,
        number: u32,
        range: Range<u64>,
        compose: bool,
        zeros: Option<&Node>,
    ) -> Result<UploadedPart> {
        if let Some(base) = inner.base.as_ref().filter(|_| compose && inner.extents.is_base(&range)) {
            let from = (&base.locator, &base.version);
            match self.store.objects.part_copy(&inner.locator, upload, number, from, range.clone()).await {
                // Not every kind of object can be copied, but its bytes can be uploaded again.
                Err(e) if is_rejection(&e) => {}
                copied => return copied,
            }
        }
        let len = range.end - range.start;
        let is_hole = inner.extents.is_hole(&range);
        if let Some(zeros) = zeros.filter(|_| is_hole)
            && let Some(part) = self.store.part_of_zeros((&inner.locator, upload, number), zeros, len).await?
        {
            return Ok(part);
        }
        let _permit = if is_hole { None } else { Some(self.uploads.permit(len).await?) };
        let body = inner.content(self, range).await?;
        self.store.objects.part(&inner.locator, upload, number, body.into()).await
    }
}
