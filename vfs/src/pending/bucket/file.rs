//! The state of an object store file that is open or dirty.
//!
//! All descriptors of a file share one [`FileState`], which survives renames and unlinks. A file's
//! content is its *base* (an object at the store) overlaid with locally *staged* writes. A *commit*
//! uploads the result, which becomes the new base.
//!
//! Operations hold the async lock on [`FileInner`], often across requests to the store. After a
//! change they must call [`FileState::publish`], so that lookups and the failover journal see it.

mod handle;
mod states;

pub(super) use handle::ObjectHandle;
pub(super) use states::{Changes, Presence};

use super::holes::zeros;
use super::meta::{self, now};
use super::save::Save;
use super::staging::Staging;
use super::stream::{Spare, StreamingUpload};
use super::{Core, split};
use crate::content_kind::ContentKind;
use crate::errors::gone_is_stale;
use crate::pending::extents::{ContentRange, DirtyExtents};
use crate::pending::{Lane, SaveProgress, edition};
use bytes::Bytes;
use efc_backend::objects::{Condition, MARK, Metadata, mark_of};
use efc_common::node::{Attr, Node, Time};
use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering::Relaxed};
use tokio::time::Instant;

/// The maximum file size, which is the lowest limit among the stores.
pub(super) const FILE_BYTES_MAX: u64 = 5 << 40;

/// How many commit attempts with an unknown result are remembered.
const ATTEMPTS_MAX: usize = 8;

/// The object version to which a file's local changes apply.
#[derive(Debug, Clone)]
pub(super) struct Base {
    pub(super) locator: Bytes,
    pub(super) version: Bytes,
    pub(super) mtime: Time,
}

impl Base {
    pub(super) fn of(node: &Node) -> Base {
        Base { locator: node.locator.clone(), version: node.version.clone(), mtime: node.attr.mtime }
    }
}

/// The mutable state of a file, protected by its async lock.
pub(super) struct FileInner {
    /// The file's id in the journal, which stays the same when the mount process is replaced.
    pub(super) number: u64,
    pub(super) locator: Bytes,
    pub(super) dir: Bytes,
    pub(super) name: Bytes,
    pub(super) changes: Changes,
    pub(super) presence: Presence,
    pub(super) save: Save,
    pub(super) base: Option<Base>,
    /// Whether the base is this mount's own last commit, and the store was not asked for a newer
    /// one.
    pub(super) is_base_assumed: bool,
    /// For a new file or a pending copy, the condition that its commit sends to the
    /// store.
    pub(super) condition: Condition,
    /// Whether this is a gateway's upload that has never been committed. If its commit fails, the
    /// client gets an error and still has the data. It is then discarded, so that a failed
    /// upload never appears later.
    pub(super) is_gateway_upload: bool,
    pub(super) metadata: Metadata,
    /// The ctime, if this mount has changed the file. It equals the mtime if a write came last.
    pub(super) changed: Option<Time>,
    pub(super) extents: DirtyExtents,
    pub(super) staging: Staging,
    pub(super) stream: Option<StreamingUpload>,
    /// The ids (marks) of the commit attempts whose result is unknown. See `begin_attempt`.
    pub(super) attempts: Vec<String>,
    /// The random values whose hashes are the marks of the latest attempt and of the next one. The
    /// mount reveals one to a worker to prove that it wrote the object (see `offers`).
    pub(super) secrets: [[u8; 16]; 2],
    /// The parts of the latest upload, until the workers have been offered them.
    pub(super) parts: Vec<efc_proto::data::Part>,
    /// Whether any of its writers has opened the file with `O_APPEND`.
    pub(super) is_opened_to_append: bool,
    /// Why the file was saved under another name or discarded. The next `fsync` or `close` reports
    /// this and clears it.
    pub(super) set_aside: Option<String>,
    /// A number that changes with every change to the content. It is unique across all files.
    pub(super) edition: u64,
}

/// A snapshot of a file's state that can be read without waiting for the async lock.
struct FileSnapshot {
    node: Node,
    /// When the file became dirty, if it is.
    dirty_since: Option<Instant>,
    presence: Presence,
    is_set_aside: bool,
    has_failed: bool,
    progress: SaveProgress,
    /// The locator of the source object, if the file is a pending copy.
    source: Option<Bytes>,
}

/// The state of one file.
pub(super) struct FileState {
    pub(super) number: u64,
    pub(super) inner: tokio::sync::Mutex<FileInner>,
    snapshot: Mutex<FileSnapshot>,
    /// The number of handles. Only changed while `Core::files` is locked.
    opens: AtomicUsize,
    /// The lane of those who have changed it since it was clean.
    lane: Mutex<Lane>,
    /// Whether a background task will commit this file.
    pub(super) queued: AtomicBool,
    /// Whether a refresh has asked for the object to be examined before the file's next use.
    pub(super) is_suspect: AtomicBool,
    /// How many times a background commit has been requested.
    pub(super) closes: AtomicUsize,
    /// The error of the last commit, if it failed.
    pub(super) failed: Mutex<Option<String>>,
    /// The staging space that this file uses, in bytes.
    pub(super) staged: Arc<AtomicU64>,
    /// The most expendable [`Spare`] parts that the file may have, or 0.
    pub(super) spare: AtomicU8,
}

impl FileState {
    /// Creates the state for an existing object, whose metadata is loaded on first use.
    pub(super) fn existing(core: &Core, locator: &Bytes) -> Arc<FileState> {
        let (dir, name) = split(locator);
        FileState::new(core, locator, &dir, &name, None)
    }

    /// Creates the state for a new file, which has no object yet.
    pub(super) fn created(
        core: &Core,
        locator: &Bytes,
        dir: &Bytes,
        name: &Bytes,
        metadata: Metadata,
    ) -> Arc<FileState> {
        FileState::new(core, locator, dir, name, Some(metadata))
    }

    fn new(core: &Core, locator: &Bytes, dir: &Bytes, name: &Bytes, new: Option<Metadata>) -> Arc<FileState> {
        let is_new = new.is_some();
        let number = core.next_number.fetch_add(1, Relaxed);
        let mut inner = FileInner {
            number,
            locator: locator.clone(),
            dir: dir.clone(),
            name: name.clone(),
            changes: if is_new { Changes::Staged { has_only_grown: true } } else { Changes::Unloaded },
            presence: Presence::Present,
            save: Save::None,
            base: None,
            is_base_assumed: false,
            condition: Condition::Absent,
            is_gateway_upload: is_new
                && super::is_upload(name)
                && core.space.journal().is_none()
                && !core.writeback.writes_back,
            changed: new.as_ref().and_then(|metadata| metadata.mtime),
            metadata: new.unwrap_or_default(),
            extents: DirtyExtents::new(0),
            staging: Staging::new(core.space.clone(), number),
            stream: None,
            attempts: Vec::new(),
            secrets: rand::random(),
            parts: Vec::new(),
            is_opened_to_append: false,
            set_aside: None,
            edition: edition(),
        };
        if is_new {
            inner.begin_save();
            core.record(&inner);
        }
        FileState::of(core, inner)
    }

    pub(super) fn of(core: &Core, inner: FileInner) -> Arc<FileState> {
        let shown = inner.snapshot(core);
        core.copies.fetch_add(usize::from(shown.source.is_some()), Relaxed);
        Arc::new(FileState {
            is_suspect: AtomicBool::new(false),
            number: inner.number,
            staged: inner.staging.used().clone(),
            spare: AtomicU8::new(Spare::Whole as u8),
            inner: tokio::sync::Mutex::new(inner),
            snapshot: Mutex::new(shown),
            opens: AtomicUsize::new(0),
            queued: AtomicBool::new(false),
            closes: AtomicUsize::new(0),
            failed: Mutex::default(),
            lane: Mutex::new(Lane::current()),
        })
    }

    pub(super) fn lane(&self) -> Lane {
        *self.lane.lock()
    }

    /// Records that the running request, which has a handle, is about to change the file.
    pub(super) fn join_current_lane(&self) {
        let is_shared = self.is_dirty() || self.opens.load(Relaxed) > 1;
        let mut lane = self.lane.lock();
        *lane = if is_shared { lane.union(Lane::current()) } else { Lane::current() };
    }

    /// Makes the next operation reload the file from the store, because other mounts may change it.
    /// A dirty file keeps its base, since its commit is conditional on that version.
    pub(super) async fn invalidate(&self) {
        let mut inner = self.inner.lock().await;
        if !inner.is_dirty() && !inner.is_removed() {
            inner.changes = Changes::Unloaded;
        }
    }

    /// Returns the node as of the last published change.
    pub(super) fn node(&self) -> Node {
        self.snapshot.lock().node.clone()
    }

    /// Returns whether the file has uncommitted changes.
    pub(super) fn is_dirty(&self) -> bool {
        self.dirty_since().is_some()
    }

    /// Returns how far the file's writer has come.
    pub(super) fn progress(&self) -> SaveProgress {
        self.snapshot.lock().progress
    }

    /// Returns when the oldest uncommitted change was made.
    pub(super) fn dirty_since(&self) -> Option<Instant> {
        self.snapshot.lock().dirty_since
    }

    /// Returns whether the content is clean, even if attributes are dirty. Returns false if the
    /// file is locked.
    pub(super) fn has_only_attributes(&self) -> bool {
        self.inner.try_lock().is_ok_and(|inner| !inner.changes.has_content())
    }

    /// Returns whether this file is a pending copy of `locator` or of any object below it.
    pub(super) fn is_copy_of(&self, locator: &Bytes) -> bool {
        let shown = self.snapshot.lock();
        shown.source.as_ref().is_some_and(|s| s == locator || locator.ends_with(b"/") && s.starts_with(locator))
    }

    /// Returns whether the file has a handle.
    pub(super) fn is_open(&self) -> bool {
        self.opens.load(Relaxed) > 0
    }

    /// Returns whether the file has more than one handle.
    pub(super) fn is_shared(&self) -> bool {
        self.opens.load(Relaxed) > 1
    }

    /// Publishes the current state to the journal, the snapshot and `Entries::names`, which
    /// overlays this mount's changes on the store's listings. Returns the file's node.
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
        let mut next = inner.snapshot(core);
        let node = next.node.clone();
        let was = {
            let mut shown = self.snapshot.lock();
            match (shown.source.is_some(), next.source.is_some()) {
                (false, true) => core.copies.fetch_add(1, Relaxed),
                (true, false) => core.copies.fetch_sub(1, Relaxed),
                _ => 0,
            };
            next.dirty_since = next.dirty_since.map(|now| shown.dirty_since.unwrap_or(now));
            std::mem::replace(&mut *shown, next).dirty_since.is_some()
        };
        if was && !inner.is_dirty() {
            core.writeback.order.leave(self);
        }
        if inner.is_removed() {
            return node;
        }
        match (inner.is_dirty(), was) {
            (true, _) => core.entries.names.set_dirty(&inner.dir, &inner.name, self.clone()),
            (false, true) => core.entries.names.set_present(&inner.dir, &inner.name, node.clone()),
            (false, false) => {}
        }
        node
    }
}

impl FileInner {
    pub(super) fn is_dirty(&self) -> bool {
        !self.is_removed() && self.changes.has_any()
    }

    /// Returns whether the file counts as removed, even if that is not certain.
    pub(super) fn is_removed(&self) -> bool {
        self.presence != Presence::Present
    }

    /// Returns whether the base, the size and the metadata are valid.
    pub(super) fn is_loaded(&self) -> bool {
        !matches!(self.changes, Changes::Unloaded)
    }

    fn snapshot(&self, core: &Core) -> FileSnapshot {
        FileSnapshot {
            node: self.node(core),
            dirty_since: self.is_dirty().then(Instant::now),
            presence: self.presence,
            is_set_aside: self.set_aside.is_some(),
            has_failed: self.save == Save::Failed,
            progress: self.progress(),
            source: self.source(),
        }
    }

    /// Returns the error for a file that has been stored under another name, or a dropped upload.
    pub(super) fn conflict(&self, why: &str) -> Error {
        if self.is_gateway_upload {
            return Error::new(Kind::Unavailable, format!("the upload was not stored: {why}"));
        }
        Error::new(Kind::Conflict, format!("{why}; the local content was saved as {}", self.name.escape_ascii()))
    }

    /// Returns the file's node. While the content is dirty, each edition has its own version.
    pub(super) fn node(&self, core: &Core) -> Node {
        let version = match &self.base {
            Some(base) if !self.changes.has_content() => base.version.clone(),
            _ => core.dirty_version(self.edition),
        };
        let mtime = self.base.as_ref().map(|b| b.mtime).unwrap_or_default();
        let mut attr = Attr::object(self.extents.size(), mtime);
        attr.ctime = self.changed.unwrap_or(mtime);
        attr.nlink = u32::from(!self.is_removed());
        meta::apply(Node { locator: self.locator.clone(), version, attr }, &self.metadata)
    }

    /// Discards all staged data and makes `node` the base of a clean file.
    pub(super) fn reset_to(&mut self, node: &Node, metadata: Metadata) {
        self.base = Some(Base::of(node));
        self.is_base_assumed = false;
        self.extents = DirtyExtents::new(node.attr.size);
        self.staging.clear();
        self.attempts.clear();
        self.stream = None;
        self.is_gateway_upload = false;
        self.metadata = metadata;
        self.changes = Changes::Clean;
        self.save = Save::None;
    }

    /// Returns what must hold at the store for the changes to apply.
    pub(super) fn commit_condition(&self) -> Condition {
        match &self.base {
            Some(base) if !self.changes.has_foreign_base() => Condition::Version(base.version.clone()),
            _ => self.condition.clone(),
        }
    }

    /// Starts a commit attempt. Returns the file's metadata with a unique mark, which later shows
    /// whether this attempt created the object.
    pub(super) fn begin_attempt(&mut self) -> Metadata {
        if self.changes.has_content() {
            self.metadata.forget_content(!self.extents.needs_base());
        }
        self.secrets = [self.secrets[1], rand::random()];
        let mark = mark_of(&self.secrets[0]);
        let mut metadata = self.metadata.clone();
        metadata.other.insert(MARK.into(), mark.clone());
        self.note_attempt(mark);
        metadata
    }

    /// Remembers a commit attempt until its result is known.
    pub(super) fn note_attempt(&mut self, name: String) {
        if self.attempts.len() >= ATTEMPTS_MAX {
            self.attempts.remove(0);
        }
        self.attempts.push(name);
    }

    /// Sets the modification and change times to now.
    fn stamp(&mut self) {
        let time = now();
        self.metadata.mtime = Some(time);
        self.metadata.ctime = None;
        self.changed = Some(time);
    }

    /// Marks the content as changed.
    pub(super) fn touch(&mut self) {
        self.note_write(false);
    }

    /// Like [`FileInner::touch`], for a change that `keeps_bytes` if it only adds to the end.
    fn note_write(&mut self, keeps_bytes: bool) {
        self.stamp();
        self.changes.write(keeps_bytes);
        self.metadata.is_described = false;
        self.edition = edition();
    }

    /// Returns what the content consists of.
    pub(super) fn layers(&self) -> Layers<'_> {
        Layers { extents: &self.extents, staging: &self.staging, base: self.base.as_ref() }
    }

    /// See [`Layers::read`].
    pub(super) async fn content(&self, core: &Core, range: Range<u64>) -> Result<Vec<Bytes>> {
        self.layers().read(core, range).await
    }

    /// Stages `data` in `range`, or zeros if `data` is `None`, and records the extent.
    pub(super) async fn stage(&mut self, range: Range<u64>, data: Option<Bytes>) -> Result<()> {
        let grown = self.extents.growth(&range);
        // A write beyond the end also adds zeros to the former last part, so that part must be sent
        // again too.
        self.stream.as_ref().inspect(|stream| stream.invalidate(range.start.min(self.extents.size())..range.end));
        match data {
            Some(data) => self.staging.write(range.start, data, grown).await?,
            None => self.staging.zero(range.clone(), grown).await?,
        }
        self.extents.write(range);
        Ok(())
    }

    /// Returns whether this `size` only adds a hole to a file that has staged content already.
    fn is_extended_by(&self, size: u64) -> bool {
        matches!(self.changes, Changes::Staged { .. }) && (1..size).contains(&self.extents.size())
    }

    fn resize(&mut self, size: u64) {
        let old = self.extents.size();
        let freed = self.extents.truncate(size);
        self.staging.free(freed);
        self.stream.as_ref().inspect(|stream| stream.invalidate(old.min(size)..old.max(size)));
        self.touch();
        if size > old {
            self.save = self.save.knowing(ContentKind::Binary);
        }
        if size == 0 && !self.changes.has_foreign_base() {
            self.changes = Changes::Staged { has_only_grown: true };
        }
    }
}

/// A file's content, which is staged writes on top of an object.
#[derive(Clone, Copy)]
pub(super) struct Layers<'a> {
    /// Says where each range comes from.
    pub(super) extents: &'a DirtyExtents,
    pub(super) staging: &'a Staging,
    pub(super) base: Option<&'a Base>,
}

impl Layers<'_> {
    /// Reads `range`, which must be within the file.
    pub(super) async fn read(self, core: &Core, range: Range<u64>) -> Result<Vec<Bytes>> {
        let mut out = Vec::new();
        for piece in self.extents.pieces(range) {
            match piece {
                ContentRange::Staged(r) => out.extend(self.staging.pieces(r).await?),
                ContentRange::Zero(r) => out.extend(zeros(r.end - r.start)),
                ContentRange::Released(_) => return Err(parts_lost()),
                ContentRange::Base(r) => {
                    let Some(base) = self.base else {
                        return Err(Error::new(Kind::Stale, "the base object of the file is gone"));
                    };
                    out.extend(core.read_stored(&base.locator, &base.version, r).await.map_err(gone_is_stale)?);
                }
            }
        }
        Ok(out)
    }
}

pub(super) fn parts_lost() -> Error {
    let text = "the file did not fit into `staging_size`, and the upload that held the rest is gone; remove it and write it again";
    Error::new(Kind::Io, text).with("parts", "lost")
}

pub(super) fn is_parts_lost(e: &Error) -> bool {
    e.context("parts").is_some()
}

pub(super) fn too_large() -> Error {
    Error::new(Kind::TooLarge, format!("an object written by EFC has at most {FILE_BYTES_MAX} bytes"))
}

pub(super) fn join(pieces: Vec<Bytes>) -> Bytes {
    match pieces.len() {
        1 => pieces.into_iter().next().unwrap_or_default(),
        _ => pieces.concat().into(),
    }
}
