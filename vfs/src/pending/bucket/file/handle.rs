//! Implements the operations on an open object store file. The parent module holds its state.

use super::{Changes, FILE_BYTES_MAX, FileInner, FileState, Presence, Save, gone_is_stale, join, too_large};
use crate::pending::bucket::drafts::failed_draft;
use crate::pending::bucket::meta::{self, now};
use crate::pending::bucket::xattrs::XattrChange;
use crate::pending::bucket::{Core, absent_is_none};
use crate::pending::extents::ContentRange;
use async_trait::async_trait;
use bytes::Bytes;
use efc_backend::objects::Metadata;
use efc_backend::tree::{Allocate, Change, OpenFile};
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use futures::future::try_join_all;
use std::any::Any;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

/// An unlinked open file is downloaded in chunks of this size.
const CHUNK_BYTES: u64 = 8 << 20;
const CONCURRENT_CHUNKS: usize = 8;
/// A file that takes a single batch of chunks is downloaded however slow the store is.
const ALWAYS_PRESERVED_BYTES: u64 = CHUNK_BYTES * CONCURRENT_CHUNKS as u64;
/// How long the download of a larger file may take. Other mounts wait for a lease meanwhile, and
/// the masters end the session of a mount that keeps them waiting for 30 s.
const PRESERVE_TIMEOUT: Duration = Duration::from_secs(20);

/// A handle that keeps a file in the file table, for a descriptor or for a single operation.
pub(in crate::pending::bucket) struct ObjectHandle {
    pub(in crate::pending::bucket) core: Arc<Core>,
    pub(in crate::pending::bucket) state: Arc<FileState>,
}

impl ObjectHandle {
    /// Creates a handle. The caller must hold the lock on `Core::files`.
    pub(in crate::pending::bucket) fn new(core: Arc<Core>, state: Arc<FileState>) -> ObjectHandle {
        state.opens.fetch_add(1, Relaxed);
        ObjectHandle { core, state }
    }

    /// Loads the file's metadata from the store, unless it is already loaded. Returns whether it
    /// had to be fetched.
    pub(in crate::pending::bucket) async fn ensure_loaded(&self) -> Result<bool> {
        let mut inner = self.state.inner.lock().await;
        self.follow_refresh(&mut inner).await?;
        if inner.is_loaded() { Ok(false) } else { self.load(&mut inner).await.map(|()| true) }
    }

    /// Loads a clean file without a request, if this mount has stored it at most `age_max` ago.
    /// Returns whether it did.
    ///
    /// The caller must hold the file's exclusive lease, so that no other mount has changed the file
    /// unnoticed. Other programs may have, so the next change must be conditional.
    pub(in crate::pending::bucket) async fn assume_own_commit(&self, age_max: Duration) -> bool {
        let mut inner = self.state.inner.lock().await;
        let is_adopted = self.adopt_own_commit(&mut inner, age_max);
        inner.is_base_assumed |= is_adopted;
        is_adopted
    }

    /// Like [`ObjectHandle::assume_own_commit`], for a caller that only reads the file. It gets
    /// what any other reader on this mount would get.
    pub(in crate::pending::bucket) async fn load_own_commit(&self) -> bool {
        let mut inner = self.state.inner.lock().await;
        let is_in_memory = self.core.written.is_in_memory(&inner.locator);
        is_in_memory && !inner.is_loaded() && self.adopt_own_commit(&mut inner, Duration::MAX)
    }

    fn adopt_own_commit(&self, inner: &mut FileInner, age_max: Duration) -> bool {
        let Some((node, age)) = self.core.written.latest(&inner.locator) else { return false };
        let Some(metadata) = self.core.entries.cached(&inner.locator, &node.version) else { return false };
        let is_same = !inner.is_loaded() || meta::compare(&inner.metadata, &metadata).is_proven_same_file();
        if age > age_max || !is_same || inner.is_dirty() || inner.is_removed() {
            return false;
        }
        self.adopt(inner, &node, metadata);
        true
    }

    /// Returns a handle to the file that has this one's key now, and whether it has been fetched.
    /// An open file whose key another program has given to another file counts as removed.
    pub(in crate::pending::bucket) async fn into_current(self) -> Result<(ObjectHandle, bool)> {
        if self.ensure_loaded().await? {
            return Ok((self, true));
        }
        let mut inner = self.state.inner.lock().await;
        let is_clean = !inner.is_dirty() && !inner.is_removed();
        if is_clean {
            let (node, metadata) = self.core.entries.head(&inner.locator).await?;
            if !meta::compare(&inner.metadata, &metadata).is_proven_same_file() {
                self.core.mark_removed(&self, &mut inner);
                let new = self.core.open_handle(&inner.locator);
                drop(inner);
                return new.ensure_loaded().await.map(|is_fetched| (new, is_fetched));
            }
            self.adopt(&mut inner, &node, metadata);
        }
        drop(inner);
        Ok((self, is_clean))
    }

    /// Reloads the file's metadata unless the file is dirty or removed, and returns its node.
    pub(in crate::pending::bucket) async fn refresh(&self) -> Result<Node> {
        self.refresh_locked(&mut *self.state.inner.lock().await).await
    }

    async fn refresh_locked(&self, inner: &mut FileInner) -> Result<Node> {
        if !inner.is_removed() && !inner.is_dirty() {
            self.load(inner).await?;
        } else if inner.is_removed() && !inner.is_loaded() {
            return Err(Error::new(Kind::Stale, "the file is removed"));
        }
        Ok(inner.node(&self.core))
    }

    /// Discards all local changes. A file that has no object then no longer exists.
    pub(in crate::pending::bucket) async fn discard(&self) -> Result<()> {
        let mut inner = self.state.inner.lock().await;
        self.core.abort_upload(&mut inner).await;
        self.core.release_replicas(&inner).await;
        tracing::warn!(key = %inner.locator.escape_ascii(), "discarding the changes of a file");
        if inner.base.is_none() || absent_is_none(self.load(&mut inner).await)?.is_none() {
            inner.staging.clear();
            self.core.mark_removed(self, &mut inner);
            self.core.entries.names.set_removed(&inner.dir, &inner.name);
        }
        Ok(())
    }

    /// Resets the file to the store's current object, which discards any local changes.
    pub(in crate::pending::bucket) async fn load(&self, inner: &mut FileInner) -> Result<()> {
        self.core.entries.head(&inner.locator).await.map(|(node, metadata)| self.adopt(inner, &node, metadata))
    }

    pub(in crate::pending::bucket) fn adopt(&self, inner: &mut FileInner, node: &Node, metadata: Metadata) {
        let same = inner.base.as_ref().is_some_and(|b| b.version == node.version);
        if !same || inner.metadata != metadata {
            inner.changed = None;
        }
        inner.reset_to(node, metadata);
        self.state.publish(&self.core, inner);
    }

    /// Reloads a clean file if a refresh has marked it as suspect. The file stays as it is if its
    /// key now holds a different file.
    async fn follow_refresh(&self, inner: &mut FileInner) -> Result<()> {
        if self.state.is_suspect.swap(false, Relaxed) && inner.is_loaded() && !inner.is_dirty() && !inner.is_removed() {
            let found = absent_is_none(self.core.entries.head(&inner.locator).await);
            let found = found.inspect_err(|_| self.state.is_suspect.store(true, Relaxed))?;
            if let Some((node, metadata)) =
                found.filter(|(_, now)| meta::compare(&inner.metadata, now).is_proven_same_file())
            {
                self.adopt(inner, &node, metadata);
            }
        }
        Ok(())
    }

    /// Locks the file, and loads its metadata if necessary.
    pub(in crate::pending::bucket) async fn lock_loaded(&self) -> Result<tokio::sync::MutexGuard<'_, FileInner>> {
        let mut inner = self.state.inner.lock().await;
        self.follow_refresh(&mut inner).await?;
        if !inner.is_loaded() {
            if inner.is_removed() {
                return Err(Error::new(Kind::Stale, "the file is removed"));
            }
            self.load(&mut inner).await.map_err(gone_is_stale)?;
        }
        Ok(inner)
    }

    /// Like `lock_loaded`, but commits the file first for as long as it `needs` that.
    pub(in crate::pending::bucket) async fn lock_whole(
        &self,
        needs: impl Fn(&FileInner) -> bool,
    ) -> Result<tokio::sync::MutexGuard<'_, FileInner>> {
        loop {
            let inner = self.lock_loaded().await?;
            if !needs(&inner) {
                return Ok(inner);
            }
            tracing::info!(key = %inner.locator.escape_ascii(), "a program needs bytes that have left staging; \
                committing a file before it is closed");
            drop(inner);
            self.finish_save().await;
            Box::pin(self.store()).await?;
        }
    }

    /// Locks the file for a commit, after committing the closed files that it must not overtake.
    async fn lock_in_order(&self) -> Result<tokio::sync::MutexGuard<'_, FileInner>> {
        loop {
            let ticket = self.commit_predecessors().await?;
            let inner = self.lock_loaded().await?;
            if !inner.is_dirty() || self.core.writeback.order.ticket(&self.state) == ticket {
                return Ok(inner);
            }
        }
    }

    /// Commits the file in its turn, unless it is a draft. Returns its node.
    pub(in crate::pending::bucket) async fn store(&self) -> Result<Node> {
        // A draft's writer may hold the lock for long, and nothing needs to go ahead of it.
        if self.state.progress().is_draft {
            return Ok(self.state.node());
        }
        let mut inner = self.lock_in_order().await?;
        self.try_reattach(&mut inner).await?;
        if !inner.is_draft() {
            self.commit(&mut inner).await?;
        }
        Ok(self.state.publish(&self.core, &inner))
    }

    /// Returns `outcome`, unless an earlier commit has hit a conflict that the application has not
    /// been told about. Returns that conflict instead, once. A failed draft always fails.
    async fn or_conflict<T>(&self, outcome: Result<T>) -> Result<T> {
        if self.state.snapshot.lock().has_failed {
            return outcome.and(Err(failed_draft()));
        }
        if !self.state.snapshot.lock().is_set_aside {
            return outcome;
        }
        let mut inner = self.state.inner.lock().await;
        let why = inner.set_aside.take();
        self.state.publish(&self.core, &inner);
        // An upload's own error says more.
        match why {
            Some(why) if outcome.is_ok() || !inner.is_gateway_upload => Err(inner.conflict(&why)),
            _ => outcome,
        }
    }

    /// Like `lock_whole`, for a change to the content.
    ///
    /// # Errors
    /// Also fails if the file's save has failed, or if it has another name that would not follow.
    pub(in crate::pending::bucket) async fn lock_to_write(
        &self,
        needs: impl Fn(&FileInner) -> bool,
    ) -> Result<tokio::sync::MutexGuard<'_, FileInner>> {
        let mut inner = self.lock_whole(needs).await?;
        if inner.save == Save::Failed {
            return Err(failed_draft());
        }
        self.core.check_unlinked(&mut inner).await?;
        Ok(inner)
    }

    /// Makes a file that is being written longer. This costs the same with any number of extents.
    fn extend(&self, inner: &mut FileInner, size: u64) -> Node {
        let save = inner.save;
        inner.resize(size);
        if inner.save != save {
            self.core.record(inner);
        }
        self.state.publish_write(&self.core, inner, &(size..size))
    }

    /// Changes attributes.
    ///
    /// `by_path` means that the caller has no descriptor, so no `close` will follow. The change is
    /// then committed or queued now, unless the file was already dirty and is open elsewhere.
    pub(in crate::pending::bucket) async fn change(
        &self,
        change: &Change,
        xattr: Option<&XattrChange<'_>>,
        by_path: bool,
    ) -> Result<Node> {
        let begins_save = change.size == Some(0) && !by_path;
        if begins_save {
            self.store_before_save().await?;
        }
        if change.size.is_some() {
            self.before_change().await?;
        }
        if change.size.is_some_and(|size| size > FILE_BYTES_MAX) {
            return Err(too_large());
        }
        let mut inner = match change.size {
            Some(size) => self.lock_to_write(|inner| inner.needs_commit_to_cut(size)).await?,
            None => self.lock_loaded().await?,
        };
        if let Some(size) = change.size
            && *change == (Change { size: Some(size), ..Change::default() })
            && !by_path
            && inner.is_extended_by(size)
        {
            return Ok(self.extend(&mut inner, size));
        }
        let defer_to_close = inner.is_dirty() || (!by_path && change.size.is_some());
        let may_delay = meta::sets_only_times(change)
            && xattr.is_none()
            && !inner.changes.has_content()
            && self.core.entries.has_written(&inner);
        if (begins_save || !by_path && change.size.is_some() && inner.extents.size() == 0) && inner.begin_save() {
            // The content that was closed is gone, and the next close queues the file again.
            self.core.writeback.order.leave(&self.state);
        }
        if let Some(size) = change.size {
            if size != inner.extents.size() || size == 0 && inner.base.is_none() {
                inner.resize(size);
            } else {
                // Build tools rely on the new time even when the length stays the same.
                inner.stamp();
                inner.changes.set_attributes();
            }
        }
        let is_custom = meta::sets_custom_attributes(change) || xattr.is_some_and(|xattr| xattr.headers().is_none());
        // A removed file is in no directory, and a marker would bring a removed directory back.
        if is_custom && !inner.is_removed() {
            self.core.entries.mark_dir(&inner.dir).await?;
        }
        xattr.map_or(Ok(()), |xattr| xattr.apply(&mut inner.metadata, libc::S_IFREG))?;
        if meta::change(&mut inner.metadata, libc::S_IFREG, change) || xattr.is_some() {
            inner.changes.set_attributes();
            inner.changed = Some(now());
        }
        self.state.publish(&self.core, &inner);
        // Replicas are made on `close`, and none follows a truncation by path. The workers would
        // keep the old content, so commit it now.
        let may_wait = change.size.is_none() || self.core.replicas.get().is_none();
        let try_queue = || {
            self.core.commit_later(&self.state) && may_wait || may_delay && self.core.commit_times_later(&self.state)
        };
        if inner.is_dirty() && (!defer_to_close || by_path && !self.state.is_shared()) && !(by_path && try_queue()) {
            if self.core.writeback.writes_back {
                drop(inner);
                inner = self.lock_in_order().await?;
            }
            self.commit(&mut inner).await?;
        }
        let node = self.state.publish(&self.core, &inner);
        if !inner.is_dirty() {
            self.core.entries.metadata_cache.insert(&node, &inner.metadata, true);
        }
        Ok(node)
    }

    /// Copies the ranges that still come from the base into staging, so that the file stays
    /// readable after its object is deleted.
    ///
    /// This gives up if staging space or time runs out. Reading the missing ranges then fails with
    /// ESTALE.
    pub(in crate::pending::bucket) async fn preserve_content(&self, inner: &mut FileInner) -> Result<()> {
        let mut chunks = Vec::new();
        for piece in inner.extents.pieces(0..inner.extents.base_len()) {
            let ContentRange::Base(r) = piece else { continue };
            chunks.extend(r.clone().step_by(CHUNK_BYTES as usize).map(|at| at..r.end.min(at + CHUNK_BYTES)));
        }
        let bytes: u64 = chunks.iter().map(|r| r.end - r.start).sum();
        let key = inner.locator.clone();
        let give_up = |why: &str| {
            tracing::info!(key = %key.escape_ascii(), bytes, why, "cannot keep a local copy of an unlinked open file");
            Ok(())
        };
        // A flush cannot free the copy, so a large one must leave room for writers.
        let is_large = bytes > ALWAYS_PRESERVED_BYTES;
        if is_large && bytes > self.core.space.free_bytes() / 2 {
            return give_up("it needs more than half of the free `staging_size`");
        }
        let begun = Instant::now();
        let batches = chunks.len().div_ceil(CONCURRENT_CHUNKS) as u32;
        for (done, batch) in (0..).zip(chunks.chunks(CONCURRENT_CHUNKS)) {
            // The kernel reports a close late, so the last reader may be gone by now.
            if !self.state.is_shared() {
                break;
            }
            let spent = begun.elapsed();
            if is_large && spent > PRESERVE_TIMEOUT / 4 && spent * batches > PRESERVE_TIMEOUT * done {
                return give_up("the download would take too long");
            }
            let fetched = try_join_all(batch.iter().map(|r| inner.content(&self.core, r.clone()))).await?;
            for (r, data) in batch.iter().zip(fetched.into_iter().map(join)) {
                while let Err(e) = inner.stage(r.clone(), Some(data.clone())).await {
                    if !e.is(Kind::NoSpace) {
                        return Err(e);
                    }
                    if !self.core.commit_largest(&self.state).await {
                        tracing::warn!(key = %key.escape_ascii(), error = %e, "no staging space to keep a local \
                            copy of an unlinked open file");
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }
}

impl Drop for ObjectHandle {
    fn drop(&mut self) {
        let mut files = self.core.files.lock();
        if self.state.opens.fetch_sub(1, Relaxed) > 1 || self.state.is_dirty() {
            return;
        }
        let locator = self.state.node().locator;
        if files.get(&locator).is_some_and(|s| Arc::ptr_eq(s, &self.state)) {
            files.remove(&locator);
        }
    }
}

#[async_trait]
impl OpenFile for ObjectHandle {
    async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        let within = |inner: &FileInner| range.start..range.end.min(inner.extents.size());
        let mut inner = self.lock_whole(|inner| inner.needs_commit_for(within(inner))).await?;
        let range = within(&inner);
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        match inner.content(&self.core, range.clone()).await {
            // A commit whose reply was lost may have replaced the base.
            Err(e) if e.is(Kind::Stale) && !inner.attempts.is_empty() => self.core.resolve_attempts(&mut inner).await?,
            content => return content.map(join),
        }
        Ok(join(inner.content(&self.core, range).await?))
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<Node> {
        self.before_change().await?;
        let end = offset.checked_add(data.len() as u64).filter(|end| *end <= FILE_BYTES_MAX);
        let range = offset..end.ok_or_else(too_large)?;
        let mut inner = self.lock_to_write(|inner| inner.needs_commit_for(range.clone())).await?;
        let size = inner.extents.size();
        let journaled = inner.save;
        if size == 0 {
            inner.begin_save();
        }
        inner.save = inner.save.written(size, offset, &data);
        if inner.save != journaled {
            self.core.record(&inner);
        }
        self.stage_or_wait(&mut inner, range.clone(), &range, Some(data)).await?;
        inner.note_write(offset >= size);
        self.advance(&mut inner, range.clone()).await;
        Ok(self.state.publish_write(&self.core, &inner, &range))
    }

    async fn sync(&self, _data_only: bool) -> Result<Node> {
        self.store().await
    }

    async fn secure(&self, _data_only: bool) -> Result<Node> {
        self.finish_save().await;
        let secured = match self.core.replicas.get() {
            None => self.or_conflict(self.store().await).await,
            Some(_) => self.close().await.map(|node| node.unwrap_or_else(|| self.state.node())),
        };
        // A conflict is also reported by the next `sync` of a directory above the file. Cancel that
        // report here, but not in `close`, whose errors shells ignore.
        secured.inspect_err(|e| {
            let _ = self.core.conflicts.take(|number, _| number == self.state.number && e.is(Kind::Conflict));
        })
    }

    async fn close(&self) -> Result<Option<Node>> {
        self.or_conflict(self.release().await).await
    }

    async fn release(&self) -> Result<Option<Node>> {
        if self.state.progress().is_draft {
            return Ok(None);
        }
        if let Some(replicas) = self.core.replicas.get()
            && self.state.is_dirty()
        {
            return self.replicate_or_commit(replicas).await;
        }
        let is_done = !self.state.is_dirty() || self.core.commit_later(&self.state);
        if is_done && self.state.snapshot.lock().presence != Presence::PerhapsRemoved {
            return Ok(None);
        }
        self.store().await.map(Some)
    }

    async fn expect_appends(&self, appends: bool) {
        let mut inner = self.state.inner.lock().await;
        inner.is_opened_to_append = appends;
        if appends {
            inner.save = inner.save.finished();
            self.state.publish(&self.core, &inner);
        }
    }

    fn is_clean(&self) -> bool {
        let shown = self.state.snapshot.lock();
        shown.dirty_since.is_none() && shown.node.attr.nlink > 0
    }

    fn staged_node(&self) -> Option<Node> {
        Some(self.state.node())
    }

    async fn attr(&self) -> Result<Node> {
        // Without the lock, a writer could load a new object before the file is marked as removed.
        let mut inner = self.state.inner.lock().await;
        if self.core.trusts_base(&inner) {
            return Ok(inner.node(&self.core));
        }
        if inner.is_opened_to_append && matches!(inner.changes, Changes::Clean) && !inner.is_removed() {
            // If another program has removed or emptied a log, the next commit begins it anew.
            let found = absent_is_none(self.core.entries.head(&inner.locator).await)?;
            let goes_on = |(node, metadata): &(Node, Metadata)| {
                node.attr.size >= inner.extents.size() || meta::compare(&inner.metadata, metadata).is_proven_same_file()
            };
            if let Some((node, metadata)) = found.filter(goes_on) {
                self.adopt(&mut inner, &node, metadata);
            }
            return Ok(inner.node(&self.core));
        }
        loop {
            let opens = self.state.opens.load(Relaxed);
            match self.refresh_locked(&mut inner).await {
                // A handle that was opened after the request may belong to a newer object.
                Err(e) if e.is(Kind::NotFound) && self.state.opens.load(Relaxed) > opens => {}
                // Another client deleted the object. Keep reporting the last known attributes.
                Err(e) if e.is(Kind::NotFound) && inner.is_loaded() => {
                    self.core.mark_removed(self, &mut inner);
                    return Ok(self.state.node());
                }
                other => return other,
            }
        }
    }

    async fn set_attr(&self, change: &Change) -> Result<Node> {
        self.change(change, None, false).await
    }

    async fn allocate(&self, range: Range<u64>, how: Allocate) -> Result<Node> {
        if range.end > FILE_BYTES_MAX {
            return Err(too_large());
        }
        self.before_change().await?;
        let changed = if matches!(how, Allocate::Reserve { .. }) { range.end..range.end } else { range.clone() };
        let mut inner = self.lock_to_write(|inner| inner.needs_commit_for(changed.clone())).await?;
        if matches!(how, Allocate::Reserve { keep_size: false }) && inner.is_extended_by(range.end) {
            return Ok(self.extend(&mut inner, range.end));
        }
        let size = inner.extents.size();
        if size == 0 {
            inner.begin_save();
        }
        let (zeros, new_size) = match how {
            Allocate::Reserve { keep_size: true } => return Ok(self.state.publish(&self.core, &inner)),
            Allocate::Reserve { keep_size: false } => (0..0, size.max(range.end)),
            Allocate::PunchHole | Allocate::Zero { keep_size: true } => (range.start..range.end.min(size), size),
            Allocate::Zero { keep_size: false } => (range.start..range.end.min(size), size.max(range.end)),
        };
        if zeros.start < zeros.end && zeros.end == size {
            // Truncating and extending creates a hole, which needs no staging space.
            inner.resize(zeros.start);
            inner.resize(size);
        } else if zeros.start < zeros.end {
            for piece in inner.extents.pieces(zeros) {
                let (ContentRange::Staged(range) | ContentRange::Base(range) | ContentRange::Released(range)) = piece
                else {
                    continue;
                };
                self.stage_or_wait(&mut inner, range, &changed, None).await?;
                inner.touch();
            }
        }
        if new_size != size {
            inner.resize(new_size);
        }
        inner.touch();
        Ok(self.state.publish(&self.core, &inner))
    }

    async fn copy(&self, source: &dyn OpenFile, from: Range<u64>, offset: u64) -> Result<(u64, Node)> {
        self.copy_whole(source, from, offset).await
    }

    async fn seek(&self, _offset: u64, _hole: bool) -> Result<u64> {
        Err(Error::new(Kind::Unsupported, "object stores do not track holes"))
    }

    fn number(&self) -> u64 {
        self.state.number
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}
