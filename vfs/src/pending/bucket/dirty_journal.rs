//! Records dirty files, so that the next mount process can resume them after a crash or an upgrade.
//!
//! A file is *dirty* while it has changes that the object store lacks. Every change to its state is
//! written to [`crate::journal`]. The data itself is *staged* locally, either in a slot of a shared
//! memfd or in a separate staging file. The supervisor, a process that outlives the mount process,
//! keeps those descriptors open.
//!
//! The journal must never refer to missing data. Data is therefore staged before it is recorded,
//! and freed only after [`DirtyJournal::commit`] has published the removal of its record. The
//! exception is a file that can no longer be restored anyway.

use super::file::{Base, Changes, FILE_BYTES_MAX, FileInner, Presence};
use super::layout::PartLayout;
use super::removals::Removal;
use super::save::Save;
use super::staging::{StagedLocation, Staging};
use super::stream::StreamingUpload;
use super::{Core, split};
use crate::journal::{self, Journal};
use crate::pending::edition;
use crate::pending::extents::DirtyExtents;
use bytes::Bytes;
use efc_backend::objects::{Condition, Metadata, UploadId, UploadedPart};
use efc_common::node::Time;
use efc_common::{Error, Kind, Result};
use efc_proto::state::{self, dirty_file::condition};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use tokio::time::Instant;

/// Hands the staging file for a file number to the supervisor. Passing `None` releases it.
pub(crate) type KeepFile = Box<dyn Fn(u64, Option<BorrowedFd<'_>>) -> Result<()> + Send + Sync>;

/// The last journaled state of a file.
struct JournaledFile {
    /// Everything except the extents.
    header: state::DirtyFile,
    extents: DirtyExtents,
}

#[derive(Default)]
struct JournaledFiles {
    records: HashMap<u64, JournaledFile>,
    /// The numbers of the files for which the supervisor holds a staging file.
    files: HashSet<u64>,
}

/// Writes the state of dirty files to the failover journal, and keeps a copy for checkpoints.
pub(super) struct DirtyJournal {
    journal: Arc<Journal>,
    keep_file: KeepFile,
    all: Mutex<JournaledFiles>,
}

impl DirtyJournal {
    /// Wraps `journal`, which must already contain the records of the previous mount process.
    pub(super) fn new(journal: Arc<Journal>, keep_file: KeepFile) -> DirtyJournal {
        DirtyJournal { journal, keep_file, all: Mutex::default() }
    }

    /// Returns the current record of every journaled file.
    pub(super) fn checkpoint(&self) -> Vec<state::DirtyFile> {
        self.all.lock().records.values().map(JournaledFile::to_record).collect()
    }

    /// Records the full state of a file.
    pub(super) fn record(&self, inner: &FileInner) {
        // A receipt that arrived between these two steps would be lost.
        let _no_receipts = inner.stream.as_ref().map(StreamingUpload::hold_receipts);
        self.insert(JournaledFile { header: head(inner), extents: inner.extents.clone() });
    }

    /// Records that a large file has been closed, so that a successor queues it.
    pub(super) fn record_close(&self, number: u64) {
        self.change(number, |written| {
            if std::mem::take(&mut written.header.unclosed) {
                self.journal.dirty_file(&written.to_record());
            }
        });
    }

    /// Returns whether a large file has not been closed since it became dirty.
    pub(super) fn is_unclosed(&self, number: u64) -> bool {
        self.all.lock().records.get(&number).is_some_and(|written| written.header.unclosed)
    }

    fn insert(&self, mut file: JournaledFile) {
        let _changing = self.journal.changing();
        let mut all = self.all.lock();
        file.header.unclosed = all.records.get(&file.header.number).is_none_or(|known| known.header.unclosed);
        self.journal.dirty_file(&file.to_record());
        all.records.insert(file.header.number, file);
    }

    /// Records a pending removal, and commits the journal. [`DirtyJournal::remove`] ends it.
    pub(super) fn record_removal(&self, removal: &Removal) {
        let (dir, name) = split(&removal.locator);
        let what = Some(condition::What::Version(removal.version.clone()));
        let header = state::DirtyFile {
            number: removal.number,
            locator: removal.locator.clone(),
            dir,
            name,
            condition: Some(state::dirty_file::Condition { what }),
            removed: true,
            ..state::DirtyFile::default()
        };
        self.insert(JournaledFile { header, extents: DirtyExtents::default() });
        self.commit();
    }

    /// Starts tracking an inherited file, whose record is already in the journal.
    pub(super) fn inherit(&self, inner: &FileInner, unclosed: bool) {
        let header = state::DirtyFile { unclosed, ..head(inner) };
        let mut all = self.all.lock();
        all.records.insert(inner.number, JournaledFile { header, extents: inner.extents.clone() });
        if inner.staging.has_file() {
            all.files.insert(inner.number);
        }
    }

    /// Records a write to `range`, which only extends the file if it is empty. Returns false if the
    /// caller must record the full state instead.
    pub(super) fn record_write(&self, inner: &FileInner, range: &Range<u64>) -> bool {
        let Some(time) = inner.changed else { return false };
        let _changing = self.journal.changing();
        let mut all = self.all.lock();
        let slot = inner.staging.slot();
        // Replay lets released ranges override all writes, and only a removed file has both.
        let is_simple =
            |w: &&mut JournaledFile| w.header.slot == slot && !(inner.is_removed() && w.extents.has_released());
        let Some(written) = all.records.get_mut(&inner.number).filter(is_simple) else { return false };
        self.journal.wrote(inner.number, range, time);
        journal::apply_write(&mut written.header, range, time);
        written.header.extents.clear();
        written.extents.write(range.clone());
        if range.end > written.extents.size() {
            _ = written.extents.truncate(range.end);
        }
        true
    }

    /// Records the `etag` of a part of the upload `id`, and commits the journal. An empty one voids
    /// the part.
    pub(super) fn record_part(&self, file: u64, id: &UploadId, number: u32, etag: Bytes) {
        self.change(file, |written| {
            if let Some(upload) = written.header.upload.as_mut().filter(|upload| upload.id == id.0) {
                self.journal.part(upload.parts.push_mut(state::dirty_file::Part { file, number, etag }));
            }
        });
    }

    /// Records that only the file's upload has `range`. Its space may be freed once this returns.
    pub(super) fn record_release(&self, number: u64, range: &Range<u64>) {
        self.change(number, |written| {
            written.extents.release(range.clone());
            self.journal.released(number, range);
        });
    }

    /// Records that a file's upload must not be continued.
    pub(super) fn forget_upload(&self, number: u64) {
        self.change(number, |written| {
            written.header.upload = None;
            self.journal.dirty_file(&written.to_record());
        });
    }

    /// Changes a file's record, if it has one, and commits the journal.
    fn change(&self, number: u64, change: impl FnOnce(&mut JournaledFile)) {
        {
            let _changing = self.journal.changing();
            self.all.lock().records.get_mut(&number).map(change);
        }
        self.commit();
    }

    /// Records that a file's data has moved from its memory slot to `file`. The slot may be freed
    /// once this returns.
    ///
    /// # Errors
    /// Fails if the descriptor cannot be sent to the supervisor.
    pub(super) fn record_move(&self, number: u64, file: BorrowedFd<'_>) -> Result<()> {
        (self.keep_file)(number, Some(file))?;
        self.all.lock().files.insert(number);
        self.change(number, |written| {
            written.header.slot = None;
            self.journal.dirty_file(&written.to_record());
        });
        Ok(())
    }

    /// Removes the record of a file whose changes were uploaded or discarded. Its staged data may
    /// be freed once this returns.
    pub(super) fn remove(&self, number: u64) {
        let (was_noted, has_file) = {
            let _changing = self.journal.changing();
            let mut all = self.all.lock();
            let was_noted = all.records.remove(&number).is_some();
            if was_noted {
                self.journal.mark_clean(number);
            }
            (was_noted, all.files.remove(&number))
        };
        if was_noted {
            self.commit();
        }
        if has_file && let Err(e) = (self.keep_file)(number, None) {
            tracing::warn!(number, error = %e, "a staged file stays open in the supervisor");
        }
    }

    /// Removes the record and the staging file of an inherited file that cannot be restored.
    pub(super) fn remove_lost(&self, number: u64) {
        self.journal.mark_clean(number);
        if let Err(e) = (self.keep_file)(number, None) {
            tracing::warn!(number, error = %e, "a staged file stays open in the supervisor");
        }
    }

    /// Makes all records so far visible to the next mount process.
    pub(super) fn commit(&self) {
        if let Err(e) = self.journal.commit() {
            tracing::error!(error = %e, "the journal cannot be written; the mount will not survive a crash of \
                this process");
        }
    }
}

impl JournaledFile {
    fn to_record(&self) -> state::DirtyFile {
        let extents = self.extents.extents().flat_map(|(start, end)| [start, end]).collect();
        state::DirtyFile {
            extents,
            released: self.extents.released().flat_map(|(start, end)| [start, end]).collect(),
            size: self.extents.size(),
            base_len: self.extents.base_len(),
            ..self.header.clone()
        }
    }
}

impl FileInner {
    /// Restores a file from the previous mount process's journal. `location` holds its staged data.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if the record is invalid or the staged data is missing.
    pub(super) fn inherited(
        core: &Core,
        record: &state::DirtyFile,
        location: Option<StagedLocation>,
    ) -> Result<FileInner> {
        let map = map(record)?;
        let staged: u64 = map.extents().map(|(start, end)| end - start).sum();
        let end = map.extents().last().map_or(0, |(_, end)| end);
        let number = record.number;
        let staging = match location {
            Some(location) => Staging::inherited(core.space.clone(), number, location, staged, end),
            None if end == 0 => Staging::new(core.space.clone(), number),
            None => return Err(Error::new(Kind::Corrupt, "the staged data is missing")),
        };
        let inner = FileInner {
            number,
            locator: record.locator.clone(),
            dir: record.dir.clone(),
            name: record.name.clone(),
            changes: changes(record),
            presence: presence(record),
            save: save(record),
            base: base(record),
            is_base_assumed: false,
            condition: condition(record),
            is_gateway_upload: false,
            metadata: metadata(&record.metadata),
            changed: time(record.changed),
            extents: map,
            staging,
            stream: upload(core, record)?,
            attempts: record.attempts.clone(),
            secrets: rand::random(),
            parts: Vec::new(),
            is_opened_to_append: record.is_opened_to_append,
            set_aside: record.set_aside.clone(),
            edition: edition(),
        };
        if let Some(journal) = core.space.journal() {
            journal.inherit(&inner, record.unclosed);
        }
        Ok(inner)
    }
}

/// Returns the pending removal that `record` stands for, if any. Its condition names the version to
/// delete. A file has such a condition only together with a base or with dirty data.
pub(super) fn removal(record: &state::DirtyFile) -> Option<Removal> {
    let Condition::Version(version) = condition(record) else { return None };
    let is_removal = record.removed && record.base.is_none() && !record.data_dirty;
    is_removal.then(|| Removal {
        number: record.number,
        locator: record.locator.clone(),
        version,
        since: Instant::now(),
    })
}

/// Converts a file's state to a journal record, without its size and extents.
fn head(inner: &FileInner) -> state::DirtyFile {
    let base = inner.base.as_ref().map(|b| state::dirty_file::Base {
        locator: b.locator.clone(),
        version: b.version.clone(),
        mtime: Some(wire_time(b.mtime)),
    });
    let what = match &inner.condition {
        Condition::Any => None,
        Condition::Absent => Some(condition::What::Absent(true)),
        Condition::Version(version) | Condition::VersionIfPresent(version) => {
            Some(condition::What::Version(version.clone()))
        }
    };
    state::DirtyFile {
        number: inner.number,
        locator: inner.locator.clone(),
        dir: inner.dir.clone(),
        name: inner.name.clone(),
        base,
        condition: Some(state::dirty_file::Condition { what }),
        metadata: Some(wire_metadata(&inner.metadata)),
        changed: inner.changed.map(wire_time),
        data_dirty: inner.changes.has_content(),
        meta_dirty: inner.changes.has_any(),
        removed: inner.is_removed(),
        name_released: inner.presence == Presence::PerhapsRemoved,
        set_aside: inner.set_aside.clone(),
        attempts: inner.attempts.clone(),
        save: wire_save(inner),
        is_opened_to_append: inner.is_opened_to_append,
        slot: inner.staging.slot(),
        upload: inner.stream.as_ref().map(|stream| wire_upload(inner.number, stream)),
        ..state::DirtyFile::default()
    }
}

fn changes(record: &state::DirtyFile) -> Changes {
    match &record.base {
        // The journal does not say whether a copy has been written, so assume that.
        Some(base) if record.data_dirty && base.locator != record.locator => Changes::Copy { is_written: true },
        // A large file with changes in place must not pass for a log.
        _ if record.data_dirty => {
            Changes::Staged { has_only_grown: record.extents.first().is_none_or(|start| *start >= record.base_len) }
        }
        // A file can be removed before it was ever loaded. It must not pass for an empty file.
        None => Changes::Unloaded,
        Some(_) if record.meta_dirty => Changes::Attributes,
        Some(_) => Changes::Clean,
    }
}

fn save(record: &state::DirtyFile) -> Save {
    match &record.save {
        None => Save::None,
        Some(save) if !save.is_finished => Save::Begun { former_bytes: save.former_bytes, is_binary: !save.may_be_log },
        Some(_) if record.removed => Save::Failed,
        Some(_) => Save::Finished,
    }
}

fn wire_save(inner: &FileInner) -> Option<state::dirty_file::Save> {
    match inner.save {
        Save::None => None,
        Save::Begun { former_bytes, is_binary } => {
            Some(state::dirty_file::Save { former_bytes, is_finished: false, may_be_log: !is_binary })
        }
        // The record of a removed file would say that it has failed.
        Save::Finished if inner.is_removed() => None,
        Save::Finished | Save::Failed => Some(state::dirty_file::Save { is_finished: true, ..Default::default() }),
    }
}

fn presence(record: &state::DirtyFile) -> Presence {
    match (record.removed, record.name_released) {
        (false, _) => Presence::Present,
        (true, true) => Presence::PerhapsRemoved,
        (true, false) => Presence::Removed,
    }
}

/// Decodes the object version to which the changes apply.
fn base(record: &state::DirtyFile) -> Option<Base> {
    let b = record.base.as_ref()?;
    Some(Base { locator: b.locator.clone(), version: b.version.clone(), mtime: time(b.mtime).unwrap_or_default() })
}

/// Decodes the precondition for the file's first commit.
fn condition(record: &state::DirtyFile) -> Condition {
    match record.condition.as_ref().and_then(|c| c.what.clone()) {
        None => Condition::Any,
        Some(condition::What::Absent(_)) => Condition::Absent,
        Some(condition::What::Version(version)) => Condition::Version(version),
    }
}

/// Decodes the size and the staged extents.
///
/// # Errors
/// Returns [`Kind::Corrupt`] if the extents are invalid.
fn map(record: &state::DirtyFile) -> Result<DirtyExtents> {
    let mut map = DirtyExtents::new(record.base_len);
    map.truncate(record.size);
    let range = |pair: &[u64]| match *pair {
        [start, end] if start < end && end <= record.size => Ok(start..end),
        _ => Err(Error::new(Kind::Corrupt, "a journaled extent is incomplete, empty or out of range")),
    };
    for pair in record.extents.chunks(2) {
        map.write(range(pair)?);
    }
    for pair in record.released.chunks(2) {
        _ = map.release(range(pair)?);
    }
    Ok(map)
}

/// Continues the upload of a file, if it has one.
fn upload(core: &Core, record: &state::DirtyFile) -> Result<Option<StreamingUpload>> {
    let Some(upload) = &record.upload else { return Ok(None) };
    if record.removed {
        return Ok(None);
    }
    if !(1..=FILE_BYTES_MAX).contains(&upload.part_bytes) {
        return Err(Error::new(Kind::Corrupt, "a journaled upload has parts of an impossible length"));
    }
    let mut parts = BTreeMap::from_iter(upload.parts.iter().map(|part| (part.number, Some(part.etag.clone()))));
    parts.retain(|_, etag| *etag != Some(Bytes::new()));
    let open = core.ledger.resume(&upload.locator, UploadId(upload.id.clone()), !record.released.is_empty());
    let layout = PartLayout { part_bytes: upload.part_bytes, grows: upload.grows };
    let mut stream = StreamingUpload::new(core, record.number, open, metadata(&upload.metadata), layout, parts);
    stream.may_be_complete = upload.may_be_complete;
    Ok(Some(stream))
}

fn wire_upload(file: u64, stream: &StreamingUpload) -> state::dirty_file::Upload {
    let part = |part: UploadedPart| state::dirty_file::Part { file, number: part.number, etag: part.etag.into() };
    state::dirty_file::Upload {
        id: stream.upload.id.0.clone(),
        locator: stream.upload.locator.clone(),
        metadata: Some(wire_metadata(&stream.metadata)),
        part_bytes: stream.layout.part_bytes,
        grows: stream.layout.grows,
        may_be_complete: stream.may_be_complete,
        parts: stream.receipts().into_iter().map(part).collect(),
    }
}

fn metadata(wire: &Option<state::Metadata>) -> Metadata {
    let m = wire.clone().unwrap_or_default();
    Metadata {
        mode: m.mode,
        uid: m.uid,
        gid: m.gid,
        mtime: time(m.mtime),
        atime: time(m.atime),
        ctime: time(m.ctime),
        content_type: m.content_type,
        other: m.other.into_iter().collect(),
        headers: m.headers.into_iter().collect(),
        is_described: false,
    }
}

fn wire_metadata(m: &Metadata) -> state::Metadata {
    state::Metadata {
        mode: m.mode,
        uid: m.uid,
        gid: m.gid,
        mtime: m.mtime.map(wire_time),
        atime: m.atime.map(wire_time),
        ctime: m.ctime.map(wire_time),
        content_type: m.content_type.clone(),
        other: m.other.clone().into_iter().collect(),
        headers: m.headers.clone().into_iter().collect(),
    }
}

fn wire_time(t: Time) -> state::Time {
    state::Time { secs: t.secs, nanos: t.nanos }
}

fn time(t: Option<state::Time>) -> Option<Time> {
    t.map(|t| Time { secs: t.secs, nanos: t.nanos })
}
