//! The state and operations of an object store file that is open or dirty.
//!
//! All descriptors of a file share one [`FileState`], which survives renames and unlinks. A file's
//! content is its *base* (an object at the store) overlaid with locally *staged* writes. A *commit*
//! uploads the result, which becomes the new base.
//!
//! Operations hold the async lock on [`FileInner`], often across requests to the store. After a
//! change they must call [`FileState::publish`], so that lookups and the failover journal see it.

use super::extents::{ContentRange, DirtyExtents};
use super::holes::zeros;
use super::meta::{self, now};
use super::staging::{StagedLocation, Staging};
use super::stream::StreamingUpload;
use super::{Core, absent_is_none, split};
use async_trait::async_trait;
use bytes::Bytes;
use efc_backend::objects::{Condition, MARK, Metadata, new_mark};
use efc_backend::tree::{Allocate, Change, OpenFile};
use efc_common::node::{Attr, Node, Time};
use efc_common::{Error, Kind, Result};
use efc_proto::state;
use futures::TryStreamExt;
use parking_lot::Mutex;
use std::any::Any;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};

/// The maximum file size, which is 1,000 upload parts of 8 MiB plus 9,000 of 64 MiB.
pub(super) const FILE_BYTES_MAX: u64 = (1000 * 8 + 9000 * 64) << 20;
/// An open file up to this size is copied to staging when it is unlinked. Reading a larger unlinked
/// file fails with ESTALE.
const PRESERVE_BYTES_MAX: u64 = 64 << 20;

/// How many commit attempts with an unknown result are remembered.
const ATTEMPTS_MAX: usize = 8;

/// The object version to which a file's local changes apply.
#[derive(Debug, Clone)]
pub(super) struct Base {
    pub(super) locator: Bytes,
    pub(super) version: Bytes,
    pub(super) mtime: Time,
}

/// The mutable state of a file, protected by its async lock.
pub(super) struct FileInner {
    /// The file's id in the journal, which stays the same when the mount process is replaced.
    pub(super) number: u64,
    pub(super) locator: Bytes,
    pub(super) dir: Bytes,
    pub(super) name: Bytes,
    /// Whether the base, size and metadata are valid. True once they have been fetched from the
    /// store, or if the file was created locally.
    pub(super) loaded: bool,
    pub(super) base: Option<Base>,
    /// For a new file or a pending copy (see `copied`), the condition that its commit sends to the
    /// store.
    pub(super) condition: Condition,
    /// Set for a *pending copy*, an uncommitted file whose base is another file's object. Holds the
    /// value that `edition` had when the two were identical.
    pub(super) copied: Option<u64>,
    pub(super) metadata: Metadata,
    pub(super) changed: Option<Time>,
    pub(super) extents: DirtyExtents,
    pub(super) staging: Staging,
    pub(super) data_dirty: bool,
    pub(super) meta_dirty: bool,
    pub(super) stream: Option<StreamingUpload>,
    /// The ids (marks) of the commit attempts whose result is unknown. See `begin_attempt`.
    pub(super) attempts: Vec<String>,
    pub(super) removed: bool,
    /// Whether `removed` was only set because another mount was about to remove or replace the
    /// file. That operation may have failed.
    pub(super) presumed_removed: bool,
    /// A number that changes with every change to the content. It is unique across all files.
    pub(super) edition: u64,
}

/// A snapshot of a file's state that can be read without waiting for the async lock.
struct FileSnapshot {
    node: Node,
    dirty: bool,
    presumed_removed: bool,
    /// The locator of the source object, if the file is a pending copy.
    source: Option<Bytes>,
}

/// The state of one file.
pub(super) struct FileState {
    number: u64,
    pub(super) inner: tokio::sync::Mutex<FileInner>,
    snapshot: Mutex<FileSnapshot>,
    /// The number of handles. Only changed while `Core::files` is locked.
    opens: AtomicUsize,
    /// Whether a background task will commit this file.
    pub(super) queued: AtomicBool,
    /// How many times a background commit has been requested.
    pub(super) closes: AtomicUsize,
    /// The error of the last commit, if it failed.
    pub(super) failed: Mutex<Option<String>>,
    /// A conflict that occurred when this file was committed to free staging space for another
    /// file. The next `fsync` or `close` reports the conflict.
    pub(super) deferred_error: Mutex<Option<Error>>,
    /// The staging space that this file uses, in bytes.
    pub(super) staged: Arc<AtomicU64>,
}

impl FileState {
    /// Creates the state for an existing object, whose metadata is loaded on first use.
    pub(super) fn existing(core: &Core, locator: &Bytes) -> Arc<FileState> {
        let (dir, name) = split(locator);
        FileState::new(core, locator, (&dir, &name), None)
    }

    /// Creates the state for a new file, which has no object yet.
    pub(super) fn created(core: &Core, locator: &Bytes, at: (&Bytes, &Bytes), metadata: Metadata) -> Arc<FileState> {
        FileState::new(core, locator, at, Some(metadata))
    }

    fn new(core: &Core, locator: &Bytes, (dir, name): (&Bytes, &Bytes), new: Option<Metadata>) -> Arc<FileState> {
        let is_new = new.is_some();
        let number = core.next_number.fetch_add(1, Relaxed);
        let inner = FileInner {
            number,
            locator: locator.clone(),
            dir: dir.clone(),
            name: name.clone(),
            loaded: is_new,
            base: None,
            condition: Condition::Absent,
            copied: None,
            metadata: new.unwrap_or_default(),
            changed: is_new.then(now),
            extents: DirtyExtents::new(0),
            staging: Staging::new(core.space.clone(), number),
            data_dirty: is_new,
            meta_dirty: is_new,
            stream: None,
            attempts: Vec::new(),
            removed: false,
            presumed_removed: false,
            edition: meta::edition(),
        };
        if is_new {
            core.record(&inner);
        }
        FileState::of(core, inner)
    }

    /// Restores a file from the previous mount process's journal. `location` holds its staged data.
    ///
    /// # Errors
    /// See [`FileInner::inherited`].
    pub(super) fn inherited(
        core: &Core,
        record: &state::DirtyFile,
        location: Option<StagedLocation>,
    ) -> Result<Arc<FileState>> {
        Ok(FileState::of(core, FileInner::inherited(core, record, location)?))
    }

    fn of(core: &Core, inner: FileInner) -> Arc<FileState> {
        let shown = FileSnapshot {
            node: inner.node(core),
            dirty: inner.is_dirty(),
            presumed_removed: inner.presumed_removed,
            source: inner.source(),
        };
        core.copies.fetch_add(usize::from(shown.source.is_some()), Relaxed);
        Arc::new(FileState {
            number: inner.number,
            staged: inner.staging.used().clone(),
            inner: tokio::sync::Mutex::new(inner),
            snapshot: Mutex::new(shown),
            opens: AtomicUsize::new(0),
            queued: AtomicBool::new(false),
            closes: AtomicUsize::new(0),
            failed: Mutex::default(),
            deferred_error: Mutex::default(),
        })
    }

    /// Makes the next operation reload the file from the store, because other mounts may change it.
    /// A dirty file keeps its base, since its commit is conditional on that version.
    pub(super) async fn invalidate(&self) {
        let mut inner = self.inner.lock().await;
        if !inner.is_dirty() && !inner.removed {
            inner.loaded = false;
        }
    }

    /// Returns the node as of the last published change.
    pub(super) fn node(&self) -> Node {
        self.snapshot.lock().node.clone()
    }

    /// Returns whether the file has uncommitted changes.
    pub(super) fn is_dirty(&self) -> bool {
        self.snapshot.lock().dirty
    }

    /// Returns whether the content is clean, even if attributes are dirty. Returns false if the
    /// file is locked.
    pub(super) fn has_only_attributes(&self) -> bool {
        self.inner.try_lock().is_ok_and(|inner| !inner.data_dirty)
    }

    /// Returns whether this file is a pending copy of `locator` or of any object below it.
    pub(super) fn is_copy_of(&self, locator: &Bytes) -> bool {
        let shown = self.snapshot.lock();
        shown.source.as_ref().is_some_and(|s| s == locator || locator.ends_with(b"/") && s.starts_with(locator))
    }

    pub(super) fn is_open(&self) -> bool {
        self.opens.load(Relaxed) > 0
    }

    /// Returns whether the file has more than one handle.
    pub(super) fn is_shared(&self) -> bool {
        self.opens.load(Relaxed) > 1
    }

    /// Publishes the current state to the journal, the snapshot and `Core::names`, which overlays
    /// this mount's changes on the store's listings. Returns the file's node.
    pub(super) fn publish(self: &Arc<Self>, core: &Core, inner: &FileInner) -> Node {
        core.record(inner);
        self.update_snapshot(core, inner)
    }

    /// Like `publish`, but with a smaller journal record if the only change is a write to `range`.
    fn publish_write(self: &Arc<Self>, core: &Core, inner: &FileInner, range: &Range<u64>) -> Node {
        if !core.space.journal().is_some_and(|journal| journal.record_write(inner, range)) {
            core.record(inner);
        }
        self.update_snapshot(core, inner)
    }

    fn update_snapshot(self: &Arc<Self>, core: &Core, inner: &FileInner) -> Node {
        let node = inner.node(core);
        let was = {
            let mut shown = self.snapshot.lock();
            (shown.node, shown.presumed_removed) = (node.clone(), inner.presumed_removed);
            let source = std::mem::replace(&mut shown.source, inner.source());
            match (source.is_some(), shown.source.is_some()) {
                (false, true) => core.copies.fetch_add(1, Relaxed),
                (true, false) => core.copies.fetch_sub(1, Relaxed),
                _ => 0,
            };
            std::mem::replace(&mut shown.dirty, inner.is_dirty())
        };
        if inner.removed {
            return node;
        }
        match (inner.is_dirty(), was) {
            (true, _) => core.names.set_dirty(&inner.dir, &inner.name, self.clone()),
            (false, true) => core.names.set_present(&inner.dir, &inner.name, node.clone()),
            (false, false) => {}
        }
        node
    }
}

impl FileInner {
    pub(super) fn is_dirty(&self) -> bool {
        !self.removed && (self.data_dirty || self.meta_dirty)
    }

    /// Returns the file's node. While the content is dirty, each edition has its own version.
    pub(super) fn node(&self, core: &Core) -> Node {
        let version = match &self.base {
            Some(base) if !self.data_dirty => base.version.clone(),
            _ => core.dirty_version(self.edition),
        };
        let mtime = self.base.as_ref().map(|b| b.mtime).unwrap_or_default();
        let mut attr = Attr::object(self.extents.size(), mtime);
        attr.ctime = self.changed.unwrap_or(mtime);
        attr.nlink = u32::from(!self.removed);
        meta::apply(Node { locator: self.locator.clone(), version, attr }, &self.metadata)
    }

    /// Discards all staged data and makes `node` the base of a clean file.
    pub(super) fn reset_to(&mut self, node: &Node, metadata: Metadata) {
        self.base = Some(Base { locator: node.locator.clone(), version: node.version.clone(), mtime: node.attr.mtime });
        self.extents = DirtyExtents::new(node.attr.size);
        self.staging.clear();
        self.attempts.clear();
        self.copied = None;
        (self.metadata, self.loaded, self.data_dirty, self.meta_dirty) = (metadata, true, false, false);
    }

    /// Starts a commit attempt. Returns the file's metadata with a unique mark, which later shows
    /// whether this attempt created the object.
    pub(super) fn begin_attempt(&mut self) -> Metadata {
        if self.data_dirty {
            self.metadata.forget_content(!self.extents.needs_base());
        }
        let mark = new_mark();
        let mut metadata = self.metadata.clone();
        metadata.other.insert(MARK.into(), mark.clone());
        if self.attempts.len() >= ATTEMPTS_MAX {
            self.attempts.remove(0);
        }
        self.attempts.push(mark);
        metadata
    }

    /// Sets the modification and change times to now.
    fn stamp(&mut self) {
        let time = now();
        (self.metadata.mtime, self.metadata.ctime, self.changed) = (Some(time), None, Some(time));
    }

    /// Marks the content as changed.
    pub(super) fn touch(&mut self) {
        self.stamp();
        self.data_dirty = true;
        self.edition = meta::edition();
    }

    /// Reads `range`, which must be within the file, from staging and the base.
    pub(super) async fn content(&self, core: &Core, range: Range<u64>) -> Result<Vec<Bytes>> {
        let mut out = Vec::new();
        for piece in self.extents.pieces(range) {
            match piece {
                ContentRange::Staged(r) => out.extend(self.staging.pieces(r).await?),
                ContentRange::Zero(r) => out.extend(zeros(r.end - r.start)),
                ContentRange::Base(r) => {
                    let Some(base) = &self.base else {
                        return Err(Error::new(Kind::Stale, "the base object of the file is gone"));
                    };
                    let stream = core.backend.read(&base.locator, &base.version, r).await;
                    out.extend(stream.map_err(gone_is_stale)?.try_collect::<Vec<_>>().await.map_err(gone_is_stale)?);
                }
            }
        }
        Ok(out)
    }

    /// Stages `data` in `range`, or zeros if `data` is `None`, and records the extent.
    pub(super) async fn stage(&mut self, range: Range<u64>, data: Option<Bytes>) -> Result<()> {
        let grown = self.extents.growth(&range);
        match data {
            Some(data) => self.staging.write(range.start, data, grown).await?,
            None => self.staging.zero(range.clone(), grown).await?,
        }
        if let Some(stream) = &mut self.stream {
            stream.invalidate(&range);
        }
        self.extents.write(range);
        Ok(())
    }

    fn resize(&mut self, size: u64) {
        let old = self.extents.size();
        let freed = self.extents.truncate(size);
        self.staging.free(freed);
        if let Some(stream) = &mut self.stream {
            stream.invalidate(&(old.min(size)..u64::MAX));
        }
        self.touch();
    }
}

fn gone_is_stale(e: Error) -> Error {
    if e.is(Kind::NotFound) { Error::new(Kind::Stale, "the object is gone").caused_by(e) } else { e }
}

pub(super) fn join(pieces: Vec<Bytes>) -> Bytes {
    match pieces.len() {
        1 => pieces.into_iter().next().unwrap_or_default(),
        _ => pieces.concat().into(),
    }
}

/// A handle that keeps a file in the file table, for a descriptor or for a single operation.
pub(super) struct ObjectHandle {
    pub(super) core: Arc<Core>,
    pub(super) state: Arc<FileState>,
}

impl ObjectHandle {
    /// Creates a handle. The caller must hold the lock on `Core::files`.
    pub(super) fn new(core: Arc<Core>, state: Arc<FileState>) -> ObjectHandle {
        state.opens.fetch_add(1, Relaxed);
        ObjectHandle { core, state }
    }

    /// Loads the file's metadata from the store, unless it is already loaded.
    pub(super) async fn ensure_loaded(&self) -> Result<()> {
        let mut inner = self.state.inner.lock().await;
        if inner.loaded { Ok(()) } else { self.load(&mut inner).await }
    }

    /// Reloads the file's metadata unless the file is dirty or removed, and returns its node.
    pub(super) async fn refresh(&self) -> Result<Node> {
        let mut inner = self.state.inner.lock().await;
        if !inner.removed && !inner.is_dirty() {
            self.load(&mut inner).await?;
        }
        Ok(inner.node(&self.core))
    }

    /// Discards all local changes. Returns true if the file had no object and therefore no longer
    /// exists.
    pub(super) async fn discard(&self) -> Result<bool> {
        let mut inner = self.state.inner.lock().await;
        self.core.abort_upload(&mut inner).await;
        tracing::warn!(key = %inner.locator.escape_ascii(), "discarding the changes of a file");
        if inner.base.is_some() && absent_is_none(self.load(&mut inner).await)?.is_some() {
            return Ok(false);
        }
        inner.staging.clear();
        inner.removed = true;
        self.state.publish(&self.core, &inner);
        Ok(true)
    }

    /// Resets the file to the store's current object, which discards any local changes.
    pub(super) async fn load(&self, inner: &mut FileInner) -> Result<()> {
        let (node, metadata) = self.core.head(&inner.locator).await?;
        let same = inner.base.as_ref().is_some_and(|b| b.version == node.version);
        if !same || inner.metadata != metadata {
            inner.changed = None;
        }
        inner.reset_to(&node, metadata);
        self.state.publish(&self.core, inner);
        Ok(())
    }

    /// Locks the file, and loads its metadata if necessary.
    pub(super) async fn lock_loaded(&self) -> Result<tokio::sync::MutexGuard<'_, FileInner>> {
        let mut inner = self.state.inner.lock().await;
        if !inner.loaded {
            if inner.removed {
                return Err(Error::new(Kind::Stale, "the file is removed"));
            }
            self.load(&mut inner).await.map_err(gone_is_stale)?;
        }
        Ok(inner)
    }

    /// Changes attributes.
    ///
    /// `by_path` means that the caller has no descriptor, so no `close` will follow. The change is
    /// then committed or queued now, unless the file was already dirty and is open elsewhere.
    pub(super) async fn change(&self, change: &Change, by_path: bool) -> Result<Node> {
        let mut inner = self.lock_loaded().await?;
        let defer_to_close = inner.is_dirty() || (!by_path && change.size.is_some());
        let may_delay = meta::sets_only_times(change) && !inner.data_dirty && self.core.has_written(&inner);
        if let Some(size) = change.size {
            if size > FILE_BYTES_MAX {
                return Err(too_large());
            }
            if size != inner.extents.size() || size == 0 && inner.base.is_none() {
                inner.resize(size);
            } else {
                // Build tools rely on the new time even when the length stays the same.
                inner.stamp();
                inner.meta_dirty = true;
            }
        }
        if meta::sets_custom_attributes(change) {
            self.core.mark_dir(&inner.dir).await?;
        }
        if meta::change(&mut inner.metadata, libc::S_IFREG, change) {
            (inner.meta_dirty, inner.changed) = (true, Some(now()));
        }
        self.state.publish(&self.core, &inner);
        let try_queue =
            || self.core.commit_later(&self.state) || may_delay && self.core.commit_times_later(&self.state);
        if inner.is_dirty() && (!defer_to_close || by_path && !self.state.is_shared()) && !(by_path && try_queue()) {
            self.commit(&mut inner).await?;
        }
        let node = self.state.publish(&self.core, &inner);
        if !inner.is_dirty() {
            self.core.metadata_cache.insert(&node, &inner.metadata, true);
        }
        Ok(node)
    }

    /// Copies the ranges that still come from the base into staging, so that the file stays
    /// readable after its object is deleted.
    pub(super) async fn preserve_content(&self, inner: &mut FileInner) -> Result<()> {
        let range = 0..inner.extents.base_len();
        if range.end > PRESERVE_BYTES_MAX {
            tracing::info!(key = %inner.locator.escape_ascii(), "an unlinked open file is too large to keep a \
                local copy");
            return Ok(());
        }
        for piece in inner.extents.pieces(range) {
            let ContentRange::Base(r) = piece else { continue };
            let data = join(inner.content(&self.core, r.clone()).await?);
            while let Err(e) = inner.stage(r.clone(), Some(data.clone())).await {
                if !e.is(Kind::NoSpace) {
                    return Err(e);
                }
                if !self.core.commit_largest(&self.state).await {
                    tracing::warn!(key = %inner.locator.escape_ascii(), error = %e, "no staging space to keep a \
                        local copy of an unlinked open file");
                    return Ok(());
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

pub(super) fn too_large() -> Error {
    Error::new(Kind::TooLarge, format!("an object written by EFC has at most {FILE_BYTES_MAX} bytes"))
}

#[async_trait]
impl OpenFile for ObjectHandle {
    async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        let inner = self.lock_loaded().await?;
        let range = range.start..range.end.min(inner.extents.size());
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        Ok(join(inner.content(&self.core, range).await?))
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<Node> {
        let mut inner = self.lock_loaded().await?;
        match offset.checked_add(data.len() as u64) {
            Some(end) if end <= FILE_BYTES_MAX => {}
            _ => return Err(too_large()),
        }
        let range = offset..offset + data.len() as u64;
        self.stage_or_wait(&mut inner, range.clone(), Some(data)).await?;
        inner.touch();
        self.advance(&mut inner).await;
        Ok(self.state.publish_write(&self.core, &inner, &range))
    }

    async fn sync(&self, _data_only: bool) -> Result<Node> {
        self.take_deferred_error()?;
        let mut inner = self.lock_loaded().await?;
        self.try_reattach(&mut inner).await?;
        self.commit(&mut inner).await?;
        Ok(self.state.publish(&self.core, &inner))
    }

    async fn close(&self) -> Result<Option<Node>> {
        self.take_deferred_error()?;
        let is_done = !self.state.is_dirty() || self.core.commit_later(&self.state);
        if is_done && !self.state.snapshot.lock().presumed_removed {
            return Ok(None);
        }
        self.sync(false).await.map(Some)
    }

    fn is_clean(&self) -> bool {
        let shown = self.state.snapshot.lock();
        !shown.dirty && shown.node.attr.nlink > 0
    }

    async fn attr(&self) -> Result<Node> {
        match self.refresh().await {
            // Another client deleted the object. Keep reporting the last known attributes.
            Err(e) if e.is(Kind::NotFound) => {
                let mut inner = self.state.inner.lock().await;
                if !inner.loaded {
                    return Err(e);
                }
                inner.removed = true;
                Ok(self.state.publish(&self.core, &inner))
            }
            other => other,
        }
    }

    async fn set_attr(&self, change: &Change) -> Result<Node> {
        self.change(change, false).await
    }

    async fn allocate(&self, range: Range<u64>, how: Allocate) -> Result<Node> {
        if range.end > FILE_BYTES_MAX {
            return Err(too_large());
        }
        let mut inner = self.lock_loaded().await?;
        let size = inner.extents.size();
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
            self.stage_or_wait(&mut inner, zeros, None).await?;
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
