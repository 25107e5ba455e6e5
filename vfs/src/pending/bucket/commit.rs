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

use super::drafts::failed_draft;
use super::file::{Base, Changes, FileInner, Layers, ObjectHandle, Presence};
use super::layout::{PUT_BYTES_MAX, PartLayout};
use super::offers::Proof;
use super::save::Save;
use super::stream::StreamingUpload;
use super::written::KnownRanges;
use super::{Core, absent_is_none, meta};
use crate::errors::is_gone;
use crate::pending::copy_name;
use crate::pending::extents::DirtyExtents;
use bytes::Bytes;
use efc_backend::objects::{Condition, Metadata};
use efc_common::events::{self, EventKind};
use efc_common::limit::Reservation;
use efc_common::metrics::counter;
use efc_common::node::Node;
use efc_common::order::Class;
use efc_common::{Error, Kind, Result};
use futures::TryStreamExt;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

/// The most attempts to save a conflict copy. An attempt fails if the other writer replaces its
/// object again while we read or copy it.
const COPIES_MAX: usize = 8;

impl ObjectHandle {
    /// Uploads all changes to the store. Does nothing if the file is clean. This publishes a draft
    /// too, which [`ObjectHandle::store`] does not.
    pub(super) async fn commit(&self, inner: &mut FileInner) -> Result<()> {
        if !inner.is_dirty() {
            return Ok(());
        }
        // A caller that commits a draft has no other way to go on.
        inner.save = inner.save.finished();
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
            if !stored.as_ref().is_err_and(|e| e.is(Kind::Conflict)) {
                return stored;
            }
            if self.core.adopt_attempt(inner, &earlier).await? {
                return self.core.store(inner).await;
            }
            self.core.append_to_remains(inner).await?.map_or(stored, Ok)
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
                counter!("efc_conflict_files_total").increment(1);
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
    /// Returns whether the file's users may get the bytes of another object with its key.
    pub(super) fn may_read(&self, theirs: &Metadata) -> bool {
        theirs.mode.is_none() || meta::is_alike(&self.metadata, theirs)
    }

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
        let theirs = theirs.filter(|(_, m)| self.extents.needs_base() && self.may_read(m)).map(|(node, _)| node);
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
        let (Condition::Version(version), Some(added)) = (condition, inner.appended()) else {
            return put(condition).await;
        };
        if !self.trusts_base(inner) || !self.store.limits().await?.overlooks_removal {
            return put(condition).await;
        }
        // A HEAD before each line would double the time of a logger, so it is sent alongside.
        let unless_replaced = Condition::VersionIfPresent(version.clone());
        let (found, stored) = futures::join!(self.store.objects.head(&inner.locator), put(&unless_replaced));
        let stored = stored?;
        if !found.is_err_and(|e| e.is(Kind::NotFound)) {
            return Ok(stored);
        }
        let _memory = self.reserve_upload(added.end - added.start).await;
        self.put_remains(inner, Vec::new(), added, &Condition::Version(stored.version)).await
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
}
