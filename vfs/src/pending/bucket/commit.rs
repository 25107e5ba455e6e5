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
//! A conflict ends differently for a file with *released* parts. Those parts have left staging and
//! exist only in its multipart upload (see `stream`), which cannot move to another key. A draft
//! is then given up. For any other file, the other writer's object becomes the conflict copy.
//!
//! A commit can succeed even though its reply is lost. The retry then finds a new object version,
//! which looks like a conflict. To recognize its own object, each attempt puts a unique *mark* in
//! the object's metadata.

use super::append::is_rejection;
use super::drafts::failed_draft;
use super::file::{Base, Changes, FileInner, Layers, ObjectHandle, Presence, Save, parts_lost};
use super::layout::{PUT_BYTES_MAX, PartLayout};
use super::ledger::Upload;
use super::offers::{Proof, describe};
use super::store::check_deleted;
use super::stream::StreamingUpload;
use super::written::KnownRanges;
use super::{Core, absent_is_none, meta};
use crate::errors::is_gone;
use crate::pending::copy_name;
use crate::pending::extents::DirtyExtents;
use bytes::Bytes;
use efc_backend::objects::{Condition, MARK, Metadata, UploadedPart};
use efc_backend::upload::CONCURRENT_COPIES;
use efc_common::events::{self, EventKind};
use efc_common::limit::Reservation;
use efc_common::node::Node;
use efc_common::order::Class;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

/// The number of parts that one commit assembles concurrently.
pub(super) const CONCURRENT_PARTS: usize = 8;
/// The most attempts to save a conflict copy. An attempt fails if the other writer replaces its
/// object again while we read or copy it.
const COPIES_MAX: usize = 8;

/// Returns whether the store says that an upload has been completed or aborted.
pub(super) fn is_upload_gone(e: &Error) -> bool {
    e.context("code") == Some("NoSuchUpload")
}

impl ObjectHandle {
    /// Uploads all changes to the store. Does nothing if the file is clean. This publishes a draft
    /// too, which [`ObjectHandle::store`] does not.
    pub(super) async fn commit(&self, inner: &mut FileInner) -> Result<()> {
        if !inner.is_dirty() {
            return Ok(());
        }
        // A caller that commits a draft has no other way to go on.
        inner.finish_save();
        if self.core.conflicts.is_false_marker(inner) {
            return Err(self.set_aside(inner, "unordered", "a file that was closed earlier has lost its name").await);
        }
        // The reply to an earlier attempt may have been lost, or a worker may have uploaded the
        // file's replica. The commit then conflicts with our own object. These marks identify such
        // an object, so that the commit can be repeated on top of it.
        let earlier = Vec::from_iter(inner.attempts.iter().cloned().chain(self.core.mark_of_replica(inner)));
        let known = self.core.written.known_ranges(inner);
        let unchanged = if inner.changes.has_content() { None } else { inner.base.clone() };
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
            // The session has ended, and the workers have uploaded the file from its replicas.
            Ok(None) => {
                self.core.abort_upload(inner).await;
                self.follow_store(inner).await?;
                self.core.release_replicas(inner).await;
                Ok(())
            }
            Ok(Some(node)) => {
                self.core.release_replicas(inner).await;
                let proof = Proof { secret: inner.secrets[0], parts: std::mem::take(&mut inner.parts) };
                match unchanged {
                    Some(original) => self.core.offers.copied(&original, &node, proof),
                    None => self.core.remember(inner, &node, known, proof),
                }
                self.committed(inner, &node);
                self.state.publish(&self.core, inner);
                Ok(())
            }
            Err(e) if inner.is_gateway_upload && !super::is_upload(&inner.name) => {
                Err(self.drop_upload(inner, e).await)
            }
            Err(e) if e.is(Kind::Conflict) && !inner.changes.has_content() => {
                Err(self.discard_on_conflict(inner, e).await)
            }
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

    /// Discards a gateway's upload whose commit under its final name has failed with `e`.
    ///
    /// The client is told that the upload has failed, so no retry may store it later. If a recall
    /// has started this commit, the client does not see the returned error. The file's next
    /// `fsync` therefore fails too.
    async fn drop_upload(&self, inner: &mut FileInner, e: Error) -> Error {
        self.core.abort_upload(inner).await;
        inner.staging.clear();
        inner.set_aside = Some(e.to_string());
        self.core.mark_removed(self, inner);
        // Only a new listing can tell what has the name now.
        self.core.entries.names.set_removed(&inner.dir, &inner.name);
        self.core.entries.names.invalidate_listings(&inner.dir);
        if e.is(Kind::Conflict) { inner.conflict("its key or one of its parts has just changed") } else { e }
    }

    /// Discards the local changes, and reloads the file from the store. The file counts as removed
    /// if its key is empty, or holds another file with other permissions.
    async fn follow_store(&self, inner: &mut FileInner) -> Result<()> {
        let names = &self.core.entries.names;
        match absent_is_none(self.core.entries.head(&inner.locator).await)? {
            Some((node, theirs)) if meta::is_alike(&inner.metadata, &theirs) => self.adopt(inner, &node, theirs),
            Some((node, theirs)) => {
                self.core.mark_removed(self, inner);
                names.set_present(&inner.dir, &inner.name, meta::apply(node, &theirs));
            }
            None => {
                inner.presence = Presence::Removed;
                self.state.publish(&self.core, inner);
                names.set_removed(&inner.dir, &inner.name);
            }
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
        // Saving the copy makes this file clean, which unblocks the files that were closed after
        // it. A marker among them, such as `_SUCCESS`, would then mark the other writer's content
        // as complete. Record the conflict first, so that such a marker is held back.
        if self.core.writeback.order.ticket(&self.state).is_some() {
            self.core.conflicts.insert(inner);
        }
        if inner.save == Save::Finished && inner.extents.has_released() {
            events::record(EventKind::Conflict, "Two writers saved the same file. Only the first version was kept.");
            self.drop_draft(inner, "another writer has taken its name, and it did not fit into `staging_size`");
            return Error::new(Kind::Conflict, "another writer changed the file").caused_by(failed_draft());
        }
        let text = "Two writers changed the same file. Both versions were kept, and the log names them.";
        events::record(EventKind::Conflict, text);
        self.set_aside(inner, "conflict", "another writer changed the file").await
    }

    /// Saves the file under another name with [`ObjectHandle::save_copy`], and returns an error
    /// that says `why`.
    ///
    /// If a recall or another file has started this commit, the writer does not see that error. The
    /// file's next `fsync` or `close` therefore returns it too.
    async fn set_aside(&self, inner: &mut FileInner, reason: &str, why: &str) -> Error {
        let key = inner.locator.clone();
        // Saving the copy makes the file clean, and the journal drops a clean file unless this is
        // set. Set it first, or a crash in between would lose the error.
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

    /// Stores the local content as `NAME.efc-REASON-HOST-SECONDS-ID`, and returns that name. Open
    /// descriptors then refer to that copy.
    pub(super) async fn save_copy(&self, inner: &mut FileInner, reason: &str) -> Result<Bytes> {
        let name = copy_name(&inner.name, reason, efc_backend::names::new_name_bytes_max(&inner.dir));
        if inner.extents.has_released() {
            return self.displace(inner, &name).await.map(|()| inner.name.clone());
        }
        self.core.abort_upload(inner).await;
        let key = inner.locator.clone();
        let target = self.core.store.objects.child(&inner.dir, &name, false)?;
        let theirs = absent_is_none(self.core.entries.head(&key).await)?;
        let (extents, base) = inner.rebased_on(theirs.as_ref());
        // The journal keeps the original key until the copy exists. After a crash, the successor
        // then detects the conflict again and reports it.
        let metadata = self.core.mark(inner);
        let layers = Layers { extents: &extents, staging: &inner.staging, base: base.as_ref() };
        let node = self.core.store_new(layers, &target, &metadata).await.map_err(gone_is_conflict)?;

        let former_name = std::mem::replace(&mut inner.name, name.clone());
        inner.locator = target;
        self.committed(inner, &node);
        self.core.rekey(&key, &self.state, inner);
        self.core.record_now(inner);
        match theirs {
            Some((node, m)) => self.core.entries.names.set_present(&inner.dir, &former_name, meta::apply(node, &m)),
            None => self.core.entries.names.set_removed(&inner.dir, &former_name),
        }
        self.core.release_replicas(inner).await;
        Ok(name)
    }

    /// Resolves a conflict for a file with released parts, whose upload cannot move to another key.
    /// Copies the other writer's object to `name`, and then overwrites it with this file.
    async fn displace(&self, inner: &mut FileInner, name: &Bytes) -> Result<()> {
        let core = &self.core;
        let objects = &self.core.store.objects;
        let theirs = absent_is_none(core.entries.head(&inner.locator).await)?;
        let saved = inner.stream.as_ref().and_then(|stream| stream.displaced.clone());
        if let Some((node, metadata)) = theirs.as_ref().filter(|(node, _)| saved.as_ref() != Some(&node.version)) {
            let from = (&node.locator, &node.version);
            let to = objects.child(&inner.dir, name, false)?;
            let copy = objects.copy(from, &to, None, &Condition::Absent).await.map_err(gone_is_conflict)?;
            if let Some(stream) = &mut inner.stream {
                stream.displaced = Some(node.version.clone());
            }
            core.entries.names.set_present(&inner.dir, name, meta::apply(copy, metadata));
            tracing::warn!(key = %inner.locator.escape_ascii(), name = %name.escape_ascii(), "a file that did not fit \
                into staging keeps its name; the version that it replaces was saved under another");
        }
        let before = inner.base.clone();
        (inner.extents, inner.base) = inner.rebased_on(theirs.as_ref());
        let condition = theirs.map_or(Condition::Absent, |(node, _)| Condition::Version(node.version));
        let stored = core.store_at(inner, &condition).await;
        match &stored {
            Ok(node) => self.committed(inner, node),
            // With the other writer's object as its base, the next commit would succeed, and the
            // writer would never learn of the conflict.
            Err(_) if inner.extents.has_released() => inner.base = before,
            Err(_) => {}
        }
        self.state.publish(core, inner);
        stored.map(drop)
    }
}

fn gone_is_conflict(e: Error) -> Error {
    if is_gone(&e) { Error::new(Kind::Conflict, "the file was changed").caused_by(e) } else { e }
}

impl FileInner {
    /// Returns the extents and the base that the file has on top of the other writer's object.
    ///
    /// The ranges that this mount has not written came from the old base, which the other writer
    /// has replaced. They now come from `theirs`. If that is another file with other permissions,
    /// our user may have no right to read it, so they become zeros.
    fn rebased_on(&self, theirs: Option<&(Node, Metadata)>) -> (DirtyExtents, Option<Base>) {
        let mut extents = self.extents.clone();
        // The base of a pending copy is another file, which the conflict does not affect.
        if self.changes.has_foreign_base() {
            return (extents, self.base.clone());
        }
        let may_read = |m: &Metadata| m.mode.is_none() || meta::is_alike(&self.metadata, m);
        let theirs = theirs.filter(|(_, m)| self.extents.needs_base() && may_read(m)).map(|(node, _)| node);
        extents.rebase(theirs.map_or(0, |node| node.attr.size));
        (extents, theirs.map(Base::of))
    }
}

impl Core {
    /// Waits for the memory that a body of `bytes` takes.
    pub(super) async fn reserve_upload(&self, bytes: u64) -> Reservation {
        self.space.for_uploads(bytes).reserve(bytes).await
    }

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
        inner.base = Some(Base::of(&node));
        inner.changes.take_own_base();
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
        if let Changes::Joined(joined) = &inner.changes {
            let joined = joined.clone();
            let metadata = inner.begin_attempt();
            return self.store_joined(&joined, &inner.locator, &metadata, condition).await.map_err(gone_is_conflict);
        }
        if let Some(node) = self.append(inner, condition).await? {
            return Ok(node);
        }
        let outcome = match inner.base.clone() {
            Some(base) if !inner.changes.has_content() || inner.is_copy() => {
                self.copy_from(inner, (&base.locator, &base.version), condition).await
            }
            _ if inner.extents.size() <= PUT_BYTES_MAX
                && !inner.stream.as_ref().is_some_and(StreamingUpload::has_current_bytes)
                && self.layout_of_growth(inner).await?.is_none() =>
            {
                self.put_file(inner, condition).await
            }
            _ => self.upload(inner, condition).await,
        };
        outcome.map_err(gone_is_conflict)
    }

    /// Returns whether the file's base is assumed, and nothing has put that in doubt since.
    pub(super) fn trusts_base(&self, inner: &FileInner) -> bool {
        let is_cached = |base: &Base| self.entries.cached(&base.locator, &base.version).is_some();
        inner.is_base_assumed && inner.is_loaded() && !inner.is_removed() && inner.base.as_ref().is_some_and(is_cached)
    }

    /// Makes one commit attempt with a single PUT.
    async fn put_file(&self, inner: &mut FileInner, condition: &Condition) -> Result<Node> {
        self.abort_upload(inner).await;
        let metadata = self.mark(inner);
        let put = async |condition: &Condition| {
            self.put(inner.layers(), &inner.locator, &metadata, condition, inner.is_opened_to_append).await
        };
        match condition {
            // Another program may have removed the log before it was opened. That is no conflict,
            // because the `open` would have made a new one.
            Condition::Version(version) if self.trusts_base(inner) => {
                match put(&Condition::VersionIfPresent(version.clone())).await {
                    Err(e) if e.is(Kind::Conflict) => put(&Condition::Absent).await,
                    stored => stored,
                }
            }
            _ => put(condition).await,
        }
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

    /// Stores `content` with one request. A small file or a log then stays in memory.
    async fn put(
        &self,
        content: Layers<'_>,
        key: &Bytes,
        metadata: &Metadata,
        condition: &Condition,
        is_log: bool,
    ) -> Result<Node> {
        let size = content.extents.size();
        let _permit = self.reserve_upload(size).await;
        let body = if size > 0 { content.read(self, 0..size).await? } else { Vec::new() };
        let node = self.store.objects.put(key, body.clone(), metadata, condition).await?;
        if is_log || Class::of_file(size) != Class::Large {
            self.written.keep_whole(&node, &body);
        }
        Ok(node)
    }

    /// Keeps the `known` ranges of a file that has been stored as `node`, and offers them to the
    /// workers. The caller must clear the staged data before the file changes again.
    fn remember(&self, inner: &FileInner, node: &Node, known: KnownRanges, proof: Proof) {
        // The parts of a gateway's upload are not read again.
        if inner.dir.split(|b| *b == b'/').any(super::is_upload) || node.attr.size != inner.extents.size() {
            return;
        }
        let file = inner.staging.disk_file();
        let needs_file = self.written.keep_ranges(node, proof.parts.clone(), known, file.as_ref());
        let held = match file {
            Some(file) if needs_file => self.offers.hold(file, inner.staging.used().load(Relaxed)),
            _ => None,
        };
        self.offers.stored(node, proof, held, inner.is_opened_to_append);
    }

    /// Reads `range` of a stored object, and downloads only what this mount does not remember.
    pub(super) async fn read_stored(&self, locator: &Bytes, version: &Bytes, range: Range<u64>) -> Result<Vec<Bytes>> {
        let fetch = |range| async move { self.store.backend.read(locator, version, range).await?.try_collect().await };
        match self.written.get(locator, version) {
            Some(written) => written.read(range, fetch).await,
            None => fetch(range).await,
        }
    }

    /// Stores `content` under a `key` that no object has. Unlike a commit, no successor can
    /// continue this.
    pub(super) async fn store_new(&self, content: Layers<'_>, key: &Bytes, metadata: &Metadata) -> Result<Node> {
        let size = content.extents.size();
        if size <= PUT_BYTES_MAX {
            return self.put(content, key, metadata, &Condition::Absent, false).await;
        }
        let begun = self.prepared.begin(key, metadata).await?;
        let parts = Vec::from_iter(PartLayout::for_size(size).parts(size));
        let parts = self.upload_parts(content, &begun.upload, parts).await?;
        let node = self.store.objects.complete(key, &begun.upload.id, &parts, &Condition::Absent).await?;
        self.ledger.forget(&begun.upload);
        Ok(node)
    }

    /// Commits the file as a multipart upload, and returns the new object.
    ///
    /// Usually this opens an upload or continues the one that `stream` has begun, sends the missing
    /// parts, and *completes* it. Completion is the request that creates the object. The loop
    /// recovers from three failures:
    ///
    /// 1. The store completes the upload, but the reply is lost or this process dies. A second
    ///    completion then fails, because the upload is gone or `condition` no longer holds.
    ///    [`Core::find_completion`] recognizes our own object by its mark.
    /// 2. This mount stalls, so another mount takes it for dead and aborts the upload (see
    ///    `ledger`). All parts are sent again in a new upload.
    /// 3. A part is sent, rewritten and sent again, and the first request reaches the store last.
    ///    The store then has the old bytes, and rejects our ETag with `InvalidPart`.
    ///
    /// Failures 2 and 3 share a single retry.
    ///
    /// # Errors
    /// Returns [`Kind::Conflict`] or [`Kind::Stale`] if another writer has changed the object, and
    /// [`parts_lost`] if released parts cannot be recovered. Passes on the store's other errors.
    async fn upload(&self, inner: &mut FileInner, condition: &Condition) -> Result<Node> {
        let mut condition = condition.clone();
        let mut may_repeat = true;
        // Ask before the loop, because `end_upload` turns released parts into ranges of the base.
        let is_all_new = !inner.extents.needs_base();
        let has_released = inner.extents.has_released();
        // `given` is the metadata that the store has given the object.
        let (mut given, node) = loop {
            let mut failed = None;
            // If an earlier attempt has sent the completion, find out its result before sending
            // more.
            if !inner.may_be_complete() {
                let layout = if inner.stream.is_none() { self.layout_of_growth(inner).await? } else { None };
                self.open_upload(inner, layout, true).await?;
                match self.complete_upload(inner, &condition).await {
                    Ok(node) => break (self.end_upload(inner, &node), node),
                    Err(e) => failed = Some(e),
                }
            }
            let is_gone = failed.as_ref().is_some_and(is_upload_gone);
            // Our own earlier completion would explain a missing upload or a conflict. `failed` is
            // `None` if the step above was skipped.
            let is_in_doubt = is_gone || failed.as_ref().is_none_or(|e| e.is(Kind::Conflict));
            match (if is_in_doubt { self.find_completion(inner).await? } else { None }, failed) {
                // The upload was completed, and the object has the file's current content.
                (Some((node, Some(given))), _) => break (given, node),
                // It was completed, but the file has changed since. Replace that object.
                (Some((node, None)), _) => condition = Condition::Version(node.version),
                // The earlier completion had no effect, so continue the upload.
                (None, None) => {}
                // The upload was aborted, and it had the only copy of the released parts.
                (None, Some(e)) if is_gone && inner.extents.has_released() => return Err(parts_lost().caused_by(e)),
                // An outdated part has overwritten its replacement, and we do not know which. Send
                // all that are still staged again.
                (None, Some(e)) if e.context("code") == Some("InvalidPart") && std::mem::take(&mut may_repeat) => {
                    inner.doubt_staged_parts();
                }
                (None, Some(e)) if e.context("code") == Some("InvalidPart") && inner.extents.has_released() => {
                    return Err(parts_lost().caused_by(e));
                }
                (None, Some(e)) => {
                    self.restart_upload(inner).await;
                    // Only an aborted upload is retried here. Staging and the base still have all
                    // of its bytes.
                    if !is_gone {
                        return Err(e);
                    }
                    if !std::mem::take(&mut may_repeat) {
                        // The caller would take "not found" for another writer's change to the
                        // base.
                        return Err(Error::new(Kind::Unavailable, "the upload keeps being aborted").caused_by(e));
                    }
                }
            }
        };
        // An object gets the metadata that its upload began with. If the file's metadata has
        // changed since, as after a `chmod`, the object must be copied onto itself to update it.
        inner.metadata.forget_content(is_all_new);
        given.other.remove(MARK);
        let wanted = inner.metadata.clone();
        let late = Metadata { mtime: wanted.mtime, ..given.clone() };
        if given.mtime.is_none() && wanted.mtime == inner.changed && late == wanted {
            // Only the time of the last write is missing. The store's own timestamp is close
            // enough, so skip the copy.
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

    /// Returns a layout of two parts for a file that has only been appended to. The store copies
    /// the old bytes as the first part, so only the new bytes are uploaded.
    ///
    /// Returns `None` if the file or the store does not allow that. Only OSS accepts a first part
    /// as small as a typical log file. Elsewhere, one PUT is quicker while it suffices.
    async fn layout_of_growth(&self, inner: &FileInner) -> Result<Option<PartLayout>> {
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
    async fn upload_parts(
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
