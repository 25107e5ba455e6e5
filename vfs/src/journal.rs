//! The journal records the state that a new mount process needs to resume the mount if this process
//! is killed. That state consists of open files, locks, the inodes known to the kernel, and the
//! changes that the origin does not have yet.
//!
//! The journal is an in-memory file (memfd). The supervisor, which restarts the mount process,
//! keeps it open. The file system must call [`Journal::commit`] before it sends a reply that
//! reveals new state to the kernel. FORGET has no reply, so its records may stay buffered.
//!
//! When the file has grown to several times the size of the state, it is *compacted* into a new
//! file. Copying millions of inodes at once would stop the mount for seconds, so each commit copies
//! one *batch* of them. Until the last batch, records about inodes that the new file already has go
//! to both files. A snapshot of all other state then completes the new file.
//!
//! ```text
//! file     "EFCN", format u32, frames
//! frame    length u32, records, !length u32
//! record   kind u8, length u32, content
//!
//! kind content                              meaning
//! 1    efc.state.Checkpoint                 the snapshot; only inodes may precede it
//! 2    efc.state.Inode                      a new inode with a lookup count of 1
//! 3    id u64                               the inode was looked up again
//! 4    id u64, count u64                    the kernel forgot `count` lookups
//! 5    id u64                               the origin no longer has this version
//! 6    efc.state.Inode                      the inode changed, except for its lookup count
//! 7    efc.state.Handle                     a file was opened
//! 8    fh u64                               a file was closed
//! 9    efc.state.SillyRenamed               an open file has a hidden name until its last close
//! 10   id u64                               the inode's last handle was closed
//! 11   efc.state.Locks                      one owner's current locks on one file
//! 12   efc.state.DirtyFile                  the current state of a dirty file
//! 13   number, start, end, secs, nanos u64  a range of a dirty file was written at this time
//! 14   number u64                           the dirty file was flushed or discarded
//! 15   (none)                               this file is obsolete; a newer one replaced it
//! 16   efc.state.Deferred                   a change that the NAS may lack, or its new state
//! 17   number u64                           the NAS has that change, or it was given up
//! 18   number, start, end u64               only the dirty file's upload has this range
//! 19   efc.state.Inode                      an inode that a compaction has copied, with its count
//! 20   efc.state.Locks                      like 11, for only some spans of the file
//! 129  efc.state.Name                       the kernel may cache this name as absent
//! 130  efc.state.DirtyFile.Part             the store has a part of a dirty file, or no longer
//! 131  (none)                               the kernel was told to send no more OPEN requests
//! 132  time u64                             the kernel may keep lent names until this time, in µs
//! ```
//! Integers are little-endian. An incomplete last frame is ignored, because the process died while
//! writing it and sent no reply that depends on it.
//!
//! Later versions can extend the format. Readers ignore extra bytes at the end of a record and skip
//! unknown kinds from 128 up. Any other unknown kind is an error.

mod file;

use bytes::Bytes;
use efc_common::lock::{Lock, LockSet, LockState};
use efc_common::node::Time;
use efc_common::{Error, Kind, Result};
use efc_proto::lock::{state_in, state_out};
use efc_proto::state;
use file::JournalFile;
use parking_lot::{Mutex, RecursiveRwLock, RecursiveRwLockReadGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;

const MAGIC: &[u8; 4] = b"EFCN";
/// The format version of the journal, its records and the staging files. A program with a different
/// format cannot take the mount over.
pub const FORMAT: u32 = 6;
const SNAPSHOT: u8 = 1;
const NODE: u8 = 2;
const SEEN: u8 = 3;
const FORGOTTEN: u8 = 4;
const STALE: u8 = 5;
const MOVED: u8 = 6;
const OPENED: u8 = 7;
const CLOSED: u8 = 8;
const SILLY_RENAMED: u8 = 9;
const UNUSED: u8 = 10;
const LOCKED: u8 = 11;
const DIRTY_FILE: u8 = 12;
const WROTE: u8 = 13;
const CLEAN: u8 = 14;
const SUPERSEDED: u8 = 15;
const DEFERRED: u8 = 16;
const SENT: u8 = 17;
const RELEASED: u8 = 18;
const COPIED: u8 = 19;
const LOCKED_PARTLY: u8 = 20;
/// The first record kind that a reader may skip if it does not know the kind.
const OPTIONAL: u8 = 128;
const ABSENT: u8 = 129;
const PART: u8 = 130;
const ENDED_OPENS: u8 = 131;
const LENT: u8 = 132;
/// A file is compacted once it exceeds both this many bytes and three times its first length.
const LENGTH_MIN: u64 = 4 << 20;
/// FORGET records are written once more than this many bytes are buffered, which limits how many a
/// crash can lose.
const WAITING_MAX: usize = 256;

/// A callback that passes a new journal file to the supervisor, replacing the previous one.
pub type KeepJournalFn = Box<dyn Fn(BorrowedFd<'_>) -> Result<()> + Send + Sync>;

/// The writer of a journal. Records are buffered until [`Journal::commit`].
pub struct Journal {
    keep: KeepJournalFn,
    log: Mutex<Log>,
    /// Locked for reading while journaled state changes, and for writing while it is copied.
    gate: RecursiveRwLock<()>,
}

impl std::fmt::Debug for Journal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Journal").field("end", &self.log.lock().file.end).finish_non_exhaustive()
    }
}

struct Log {
    file: JournalFile,
    /// The length of the file with its snapshot.
    snapshot_end: u64,
    /// Records that are not in the file yet.
    waiting: Vec<u8>,
    compaction: Option<Box<Compaction>>,
}

/// The next file, and the batches of inodes that it still lacks.
struct Compaction {
    next: Log,
    batches: BTreeSet<u64>,
}

impl Log {
    fn create() -> Result<Log> {
        let file = JournalFile::create(&[&MAGIC[..], &FORMAT.to_le_bytes()].concat())?;
        Ok(Log { file, snapshot_end: 0, waiting: Vec::new(), compaction: None })
    }

    /// Completes a new file with `snapshot`, and passes it to `keep`.
    fn complete(mut self, snapshot: &state::Checkpoint, keep: &KeepJournalFn) -> Result<Log> {
        self.message(SNAPSHOT, snapshot);
        // Replay takes deferred changes only from records of their own.
        for change in &snapshot.deferred {
            self.message(DEFERRED, change);
        }
        self.write()?;
        self.snapshot_end = self.file.end;
        self.waiting = Vec::new();
        keep(self.file.as_fd())?;
        Ok(self)
    }

    fn needs_compaction(&self) -> bool {
        self.compaction.is_some() || self.file.end > LENGTH_MIN.max(3 * self.snapshot_end)
    }

    /// Adds a record about the inode `id` to each file that needs it.
    fn about(&mut self, id: u64, add: impl Fn(&mut Log)) {
        add(self);
        if let Some(compaction) = self.compaction.as_mut().filter(|c| !c.batches.contains(&(id / BATCH_IDS))) {
            add(&mut compaction.next);
        }
    }

    fn message(&mut self, kind: u8, message: &impl prost::Message) {
        self.waiting.push(kind);
        self.waiting.extend((message.encoded_len() as u32).to_le_bytes());
        // Encoding fails only if the buffer is full, and a `Vec` grows as needed.
        let _ = message.encode(&mut self.waiting);
    }

    fn numbers(&mut self, kind: u8, numbers: &[u64]) {
        self.waiting.push(kind);
        self.waiting.extend((size_of_val(numbers) as u32).to_le_bytes());
        for n in numbers {
            self.waiting.extend(n.to_le_bytes());
        }
    }

    fn write(&mut self) -> Result<()> {
        if self.waiting.is_empty() {
            return Ok(());
        }
        self.file.append(&self.waiting)?;
        self.waiting.clear();
        Ok(())
    }
}

impl Journal {
    /// Creates a journal that starts with `snapshot`.
    ///
    /// # Errors
    /// Fails if there is no memory for the file or if `keep` fails.
    pub fn new(snapshot: &state::Checkpoint, keep: KeepJournalFn) -> Result<Journal> {
        let log = Log::create()?.complete(snapshot, &keep)?;
        Ok(Journal { keep, log: Mutex::new(log), gate: RecursiveRwLock::default() })
    }

    /// Returns a guard that blocks compactions. Hold it while changing state and recording the
    /// change.
    pub fn changing(&self) -> RecursiveRwLockReadGuard<'_, ()> {
        self.gate.read()
    }

    /// Records that an inode was returned to the kernel for the first time.
    pub fn node(&self, node: &state::Inode) {
        self.log.lock().about(node.id, |log| log.message(NODE, node));
    }

    /// Records the new state of a known inode. Its lookup count stays the same.
    pub fn moved(&self, node: &state::Inode) {
        self.log.lock().about(node.id, |log| log.message(MOVED, node));
    }

    /// Records another lookup of an inode.
    pub fn seen(&self, id: u64) {
        self.log.lock().about(id, |log| log.numbers(SEEN, &[id]));
    }

    /// Records that the kernel may cache a name as absent.
    pub fn absent(&self, name: &state::Name) {
        self.log.lock().about(name.parent, |log| log.message(ABSENT, name));
    }

    /// Records until when the kernel may keep the names that it has been lent.
    pub fn lent(&self, until_us: u64) {
        self.log.lock().numbers(LENT, &[until_us]);
    }

    /// Records that a file was opened.
    pub fn opened(&self, handle: &state::Handle) {
        self.log.lock().message(OPENED, handle);
    }

    /// Records that a file handle was closed.
    pub fn closed(&self, fh: u64) {
        self.log.lock().numbers(CLOSED, &[fh]);
    }

    /// Records that the kernel is about to be told to send no more OPEN requests.
    pub fn ended_opens(&self) {
        self.log.lock().numbers(ENDED_OPENS, &[]);
    }

    /// Records that an open file is about to be silly-renamed, which hides it until its last close.
    pub fn silly_renamed(&self, renamed: &state::SillyRenamed) {
        self.log.lock().message(SILLY_RENAMED, renamed);
    }

    /// Records that an inode has no open handles and no silly-renamed names left.
    pub fn unused(&self, node: u64) {
        self.log.lock().numbers(UNUSED, &[node]);
    }

    /// Records the locks that one owner now holds on one file.
    pub fn locks(&self, locks: &state::Locks) {
        let is_partial = locks.state.as_ref().is_some_and(|state| state.is_partial);
        self.log.lock().message(if is_partial { LOCKED_PARTLY } else { LOCKED }, locks);
    }

    /// Records the current state of a dirty file.
    pub fn dirty_file(&self, dirty_file: &state::DirtyFile) {
        self.log.lock().message(DIRTY_FILE, dirty_file);
    }

    /// Records a write to the dirty file `number`.
    pub fn wrote(&self, number: u64, range: &Range<u64>, time: Time) {
        let numbers = [number, range.start, range.end, time.secs.cast_unsigned(), time.nanos.into()];
        self.log.lock().numbers(WROTE, &numbers);
    }

    /// Records the store's receipt for a part of a dirty file.
    pub fn part(&self, part: &state::dirty_file::Part) {
        self.log.lock().message(PART, part);
    }

    /// Records that `range` of the dirty file `number` has left staging.
    pub fn released(&self, number: u64, range: &Range<u64>) {
        self.log.lock().numbers(RELEASED, &[number, range.start, range.end]);
    }

    /// Records that the dirty file `number` was flushed or is no longer needed.
    pub fn mark_clean(&self, number: u64) {
        self.log.lock().numbers(CLEAN, &[number]);
    }

    /// Records a change that the NAS may lack. It replaces any record with the same number.
    pub fn deferred(&self, change: &state::Deferred) {
        self.log.lock().message(DEFERRED, change);
    }

    /// Records that the change `number` no longer has to be sent.
    pub fn sent(&self, number: u64) {
        self.log.lock().numbers(SENT, &[number]);
    }

    /// Records that the kernel forgot `count` lookups of an inode.
    pub fn forgotten(&self, id: u64, count: u64) {
        let mut log = self.log.lock();
        log.about(id, |log| log.numbers(FORGOTTEN, &[id, count]));
        if log.waiting.len() > WAITING_MAX
            && let Err(e) = log.write()
        {
            tracing::error!(error = %e, "cannot write forgotten inodes to the journal; a successor would keep them");
        }
    }

    /// Records that the origin now has a different version of an inode.
    pub fn stale(&self, id: u64) {
        self.log.lock().about(id, |log| log.numbers(STALE, &[id]));
    }

    /// Writes all buffered records to the file. Call this before sending a reply that depends on
    /// them. Returns `true` if the file has grown enough to need [`Journal::compact`].
    ///
    /// # Errors
    /// Fails if there is no memory to extend the file.
    pub fn commit(&self) -> Result<bool> {
        let mut log = self.log.lock();
        log.write()?;
        Ok(log.needs_compaction())
    }

    /// Copies one batch of `namespace` to the next file. After the last one, this adds the `rest`
    /// of the state, switches to that file and marks the old one as obsolete.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Journal::new`]. The old file then stays in use.
    pub fn compact(&self, namespace: &impl Batched, rest: impl FnOnce() -> state::Checkpoint) -> Result<()> {
        let alone = self.gate.write();
        let mut log = self.log.lock();
        let mut compaction = match log.compaction.take() {
            Some(compaction) => compaction,
            None if log.needs_compaction() => {
                Box::new(Compaction { next: Log::create()?, batches: namespace.batches() })
            }
            None => return Ok(()),
        };
        if let Some(batch) = compaction.batches.pop_first() {
            let state::Checkpoint { inodes, absent, .. } = namespace.checkpoint_batch(batch);
            for inode in &inodes {
                compaction.next.message(COPIED, inode);
            }
            for name in &absent {
                compaction.next.message(ABSENT, name);
            }
            compaction.next.write()?;
        }
        if !compaction.batches.is_empty() {
            log.compaction = Some(compaction);
            return Ok(());
        }
        let mut before = std::mem::replace(&mut *log, compaction.next.complete(&rest(), &self.keep)?);
        before.numbers(SUPERSEDED, &[]);
        let marked = before.write();
        // Closing a large file takes a while.
        drop((log, alone));
        marked
    }
}

/// The number of consecutive node ids that a compaction copies together.
pub(crate) const BATCH_IDS: u64 = 2048;

/// Inodes that a compaction can copy a batch at a time.
pub trait Batched {
    /// Returns the batches that have inodes.
    fn batches(&self) -> BTreeSet<u64>;

    /// Returns a checkpoint with only the inodes of one batch.
    fn checkpoint_batch(&self, batch: u64) -> state::Checkpoint;
}

/// Updates the extents, size and timestamps of a dirty file for a write to `range`.
pub fn apply_write(file: &mut state::DirtyFile, range: &Range<u64>, time: Time) {
    let time = Some(state::Time { secs: time.secs, nanos: time.nanos });
    let metadata = file.metadata.get_or_insert_default();
    metadata.mtime = time;
    metadata.ctime = None;
    file.changed = time;
    file.data_dirty = true;
    file.size = file.size.max(range.end);
    if !range.is_empty() {
        file.extents.extend([range.start, range.end]);
    }
}

fn corrupt(what: &'static str) -> Error {
    Error::new(Kind::Corrupt, format!("cannot read the predecessor's journal: {what}"))
}

/// Replays a journal file and returns the resulting state.
///
/// # Errors
/// Returns [`Kind::Corrupt`] if the file is not a journal of this format or is inconsistent.
pub fn read(file: &File) -> Result<state::Checkpoint> {
    let length = file.metadata()?.len();
    let mut bytes = vec![0; usize::try_from(length).map_err(|_| corrupt("the file is too large"))?];
    file.read_exact_at(&mut bytes, 0)?;
    parse(&bytes)
}

fn parse(bytes: &[u8]) -> Result<state::Checkpoint> {
    let mut rest = bytes.strip_prefix(MAGIC).ok_or_else(|| corrupt("wrong magic number"))?;
    let format = take_u32(&mut rest)?;
    if format != FORMAT {
        return Err(corrupt("unknown format").with("format", format));
    }
    let mut replay = ReplayState::default();
    while let Some(mut records) = take_frame(&mut rest)? {
        while let Some((kind, after)) = records.split_first() {
            records = after;
            let length = take_u32(&mut records)? as usize;
            let (content, after) = records.split_at_checked(length).ok_or_else(|| corrupt("truncated record"))?;
            records = after;
            replay.apply(*kind, content)?;
        }
    }
    replay.checkpoint()
}

/// The state built from the records that have been replayed so far.
#[derive(Default)]
struct ReplayState {
    format: Option<u32>,
    next_id: u64,
    /// Each inode with its lookup count. The count can be negative for a moment, because threads
    /// may record a lookup and a FORGET out of order.
    nodes: BTreeMap<u64, (state::Inode, i128)>,
    handles: BTreeMap<u64, state::Handle>,
    silly_renamed: BTreeMap<u64, Vec<state::SillyRenamed>>,
    locks: BTreeMap<(Vec<u8>, u64), (state::Locks, LockState, LockSet)>,
    dirty_files: BTreeMap<u64, state::DirtyFile>,
    deferred: BTreeMap<u64, state::Deferred>,
    absent: BTreeSet<(u64, Bytes)>,
    owner: u64,
    staging_secret: Bytes,
    has_ended_opens: bool,
    lent_until_us: u64,
}

impl ReplayState {
    fn apply(&mut self, kind: u8, mut content: &[u8]) -> Result<()> {
        match kind {
            SNAPSHOT if self.format.is_none() => {
                let c: state::Checkpoint = decode(content)?;
                self.next_id = c.next_id;
                self.format = Some(c.format);
                self.has_ended_opens = c.has_ended_opens;
                self.lent_until_us = c.lent_until_us;
                self.nodes.extend(c.inodes.into_iter().map(|i| (i.id, (i.clone(), i.lookups.into()))));
                self.handles.extend(c.handles.into_iter().map(|h| (h.fh, h)));
                for p in c.silly_renamed {
                    self.silly_renamed.entry(p.node).or_default().push(p);
                }
                for l in c.locks {
                    self.lock(l)?;
                }
                self.dirty_files.extend(c.dirty_files.into_iter().map(|d| (d.number, d)));
                self.absent.extend(c.absent.into_iter().map(|at| (at.parent, at.name)));
                self.owner = c.owner;
                self.staging_secret = c.staging_secret;
            }
            NODE | COPIED => {
                let node: state::Inode = decode(content)?;
                self.next_id =
                    self.next_id.max(node.id.checked_add(1).ok_or_else(|| corrupt("node id is out of range"))?);
                let lookups = if kind == NODE { 1 } else { node.lookups.into() };
                self.nodes.insert(node.id, (node, lookups));
            }
            SEEN => self.known(take_u64(&mut content)?)?.1 += 1,
            FORGOTTEN => {
                let id = take_u64(&mut content)?;
                let count = take_u64(&mut content)?;
                self.known(id)?.1 -= i128::from(count);
            }
            // An operation can still update an inode that the kernel has already forgotten.
            STALE => {
                if let Some((node, _)) = self.nodes.get_mut(&take_u64(&mut content)?) {
                    node.stale = true;
                }
            }
            MOVED => {
                let node: state::Inode = decode(content)?;
                if let Some((known, _)) = self.nodes.get_mut(&node.id) {
                    *known = node;
                }
            }
            OPENED => {
                let handle: state::Handle = decode(content)?;
                self.handles.insert(handle.fh, handle);
            }
            CLOSED => drop(self.handles.remove(&take_u64(&mut content)?)),
            SILLY_RENAMED => {
                let renamed: state::SillyRenamed = decode(content)?;
                self.silly_renamed.entry(renamed.node).or_default().push(renamed);
            }
            UNUSED => drop(self.silly_renamed.remove(&take_u64(&mut content)?)),
            LOCKED | LOCKED_PARTLY => self.lock(decode(content)?)?,
            DIRTY_FILE => {
                let file: state::DirtyFile = decode(content)?;
                self.dirty_files.insert(file.number, file);
            }
            WROTE => {
                let file = self.dirty_file(take_u64(&mut content)?)?;
                let start = take_u64(&mut content)?;
                let end = take_u64(&mut content)?;
                let secs = take_u64(&mut content)?.cast_signed();
                let nanos = take_u64(&mut content)? as u32;
                apply_write(file, &(start..end), Time { secs, nanos });
            }
            RELEASED => {
                let file = self.dirty_file(take_u64(&mut content)?)?;
                file.released.extend([take_u64(&mut content)?, take_u64(&mut content)?]);
            }
            ENDED_OPENS => self.has_ended_opens = true,
            LENT => self.lent_until_us = self.lent_until_us.max(take_u64(&mut content)?),
            PART => {
                let part: state::dirty_file::Part = decode(content)?;
                self.dirty_file(part.file)?.upload.as_mut().ok_or_else(|| corrupt("unknown upload"))?.parts.push(part);
            }
            CLEAN => drop(self.dirty_files.remove(&take_u64(&mut content)?)),
            DEFERRED => {
                let change: state::Deferred = decode(content)?;
                self.deferred.insert(change.number, change);
            }
            SENT => drop(self.deferred.remove(&take_u64(&mut content)?)),
            ABSENT => {
                let at: state::Name = decode(content)?;
                self.absent.insert((at.parent, at.name));
            }
            SUPERSEDED => return Err(corrupt("it continues in another file, which is lost")),
            OPTIONAL.. => {}
            _ => return Err(corrupt("unknown record")),
        }
        Ok(())
    }

    fn known(&mut self, id: u64) -> Result<&mut (state::Inode, i128)> {
        self.nodes.get_mut(&id).ok_or_else(|| corrupt("unknown node"))
    }

    fn dirty_file(&mut self, number: u64) -> Result<&mut state::DirtyFile> {
        self.dirty_files.get_mut(&number).ok_or_else(|| corrupt("unknown dirty file"))
    }

    fn lock(&mut self, mut locks: state::Locks) -> Result<()> {
        let Some(state) = locks.state.take() else { return Ok(()) };
        let key = (state.file.to_vec(), state.owner);
        let mut state = state_in(state)?;
        let mut held = self.locks.remove(&key).map(|(.., held)| held).unwrap_or_default();
        held.replace(&state.spans.take().unwrap_or_else(|| vec![Lock::WHOLE]), std::mem::take(&mut state.held));
        if !held.is_empty() || !locks.locator.is_empty() {
            self.locks.insert(key, (locks, state, held));
        }
        Ok(())
    }

    fn checkpoint(self) -> Result<state::Checkpoint> {
        let format = self.format.ok_or_else(|| corrupt("the snapshot is missing"))?;
        let held = self.nodes.into_values().filter(|(_, lookups)| *lookups > 0);
        let inodes = held.map(|(i, lookups)| state::Inode { lookups: u64::try_from(lookups).unwrap_or(u64::MAX), ..i });
        let whole = |(locks, state, held): (state::Locks, LockState, LockSet)| state::Locks {
            state: Some(state_out(&LockState { held: held.locks().to_vec(), ..state })),
            ..locks
        };
        Ok(state::Checkpoint {
            format,
            next_id: self.next_id,
            inodes: inodes.collect(),
            handles: self.handles.into_values().collect(),
            silly_renamed: self.silly_renamed.into_values().flatten().collect(),
            locks: self.locks.into_values().map(whole).collect(),
            dirty_files: self.dirty_files.into_values().collect(),
            deferred: self.deferred.into_values().collect(),
            absent: self.absent.into_iter().map(|(parent, name)| state::Name { parent, name }).collect(),
            owner: self.owner,
            staging_secret: self.staging_secret,
            has_ended_opens: self.has_ended_opens,
            lent_until_us: self.lent_until_us,
        })
    }
}

/// Consumes the next frame and returns its records, or `None` if no complete frame is left.
fn take_frame<'a>(rest: &mut &'a [u8]) -> Result<Option<&'a [u8]>> {
    let mut at = *rest;
    let Ok(length) = take_u32(&mut at) else { return Ok(None) };
    let Some((records, mut end)) = at.split_at_checked(length as usize) else { return Ok(None) };
    let Ok(check) = take_u32(&mut end) else { return Ok(None) };
    if check != !length {
        return Err(corrupt("broken frame"));
    }
    *rest = end;
    Ok(Some(records))
}

fn decode<T: prost::Message + Default>(content: &[u8]) -> Result<T> {
    T::decode(content).map_err(|e| corrupt("cannot decode a record").caused_by(e))
}

fn take_u32(rest: &mut &[u8]) -> Result<u32> {
    let (number, after) = rest.split_first_chunk().ok_or_else(|| corrupt("truncated record"))?;
    *rest = after;
    Ok(u32::from_le_bytes(*number))
}

fn take_u64(rest: &mut &[u8]) -> Result<u64> {
    let (number, after) = rest.split_first_chunk().ok_or_else(|| corrupt("truncated record"))?;
    *rest = after;
    Ok(u64::from_le_bytes(*number))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inodes::tests::{dir, file, skip_ids, stamp};
    use crate::inodes::{InodeMode, Namespace};
    use bytes::Bytes;
    use efc_common::identity::Identity;
    use proptest::prelude::*;
    use std::sync::Arc;

    /// Returns a fake supervisor that keeps the last file it receives.
    fn supervisor() -> (KeepJournalFn, Arc<Mutex<Option<File>>>) {
        let kept: Arc<Mutex<Option<File>>> = Arc::default();
        let keep = {
            let kept = kept.clone();
            Box::new(move |fd: BorrowedFd<'_>| {
                *kept.lock() = Some(File::from(fd.try_clone_to_owned()?));
                Ok(())
            })
        };
        (keep, kept)
    }

    /// Returns an empty namespace, its journal, and the supervisor's copy of the file.
    fn journaled_namespace(nodes: InodeMode) -> (Namespace, Arc<Journal>, Arc<Mutex<Option<File>>>) {
        let mut ns = Namespace::new(dir(""), nodes);
        let (keep, kept) = supervisor();
        let journal = Arc::new(Journal::new(&ns.checkpoint(), keep).expect("journal"));
        ns.set_journal(journal.clone());
        (ns, journal, kept)
    }

    /// Begins a compaction, or takes its next step.
    fn compact(journal: &Journal, ns: &Namespace) {
        let mut log = journal.log.lock();
        if log.compaction.is_none() {
            log.compaction = Some(Box::new(Compaction { next: Log::create().expect("file"), batches: ns.batches() }));
        }
        drop(log);
        journal.compact(ns, || ns.empty_checkpoint()).expect("compact");
    }

    /// Returns the file up to the end of its last frame.
    fn contents(kept: &Mutex<Option<File>>) -> Vec<u8> {
        let file = kept.lock();
        let file = file.as_ref().expect("journal file");
        let mut bytes = vec![0; file.metadata().expect("length").len() as usize];
        file.read_exact_at(&mut bytes, 0).expect("read");
        bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).expect("the mark at the end") - 3);
        bytes
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(100))]

        /// After any sequence of lookups, forgets and steps of compactions, a replay restores the
        /// namespace. A truncated last frame is ignored.
        #[test]
        fn replay_restores_the_namespace(
            ops in proptest::collection::vec((0u8..6, 0u8..3, 0u8..4, any::<bool>()), 0..120),
            cut in 0usize..40,
        ) {
            let (ns, journal, kept) = journaled_namespace(InodeMode::Versions(Identity::Key));
            let d = ns.intern(&ns.root(), &Bytes::from_static(b"d"), &dir("d/"), stamp()).0;
            let mut held = std::collections::BTreeMap::from([(d.id, 1u64)]);
            let mut forgotten = Vec::new();
            for (n, version, what, compacts) in ops {
                // Spread the inodes over many batches.
                skip_ids(&ns, BATCH_IDS / 4);
                match what {
                    0 => {
                        if let Some((&id, &count)) = held.iter().nth_back(n.into()) {
                            forgotten.extend(ns.get(id));
                            ns.forget(id, count);
                            held.remove(&id);
                        }
                    }
                    1 => {
                        let known = held.keys().nth_back(n.into()).and_then(|id| ns.get(*id));
                        known.into_iter().chain(forgotten.pop()).for_each(|inode| _ = ns.mark_stale(&inode));
                    }
                    _ => {
                        let parent = if what == 2 { ns.root() } else { d.clone() };
                        let name = Bytes::from(vec![b'a' + n]);
                        let i = ns.intern(&parent, &name, &file(&format!("{n}"), &format!("{version}")), stamp()).0;
                        *held.entry(i.id).or_default() += 1;
                    }
                }
                if compacts {
                    compact(&journal, &ns);
                }
            }
            journal.commit().expect("commit");
            let whole = contents(&kept);
            let back = Namespace::restore(&parse(&whole).expect("parse"), InodeMode::Versions(Identity::Key)).expect("restore");
            prop_assert_eq!(back.len(), ns.len());
            for (a, b) in ns.checkpoint().inodes.into_iter().zip(back.checkpoint().inodes) {
                prop_assert_eq!((a.id, a.lookups, a.stale, a.node), (b.id, b.lookups, b.stale, b.node));
            }
            // The journal stays readable wherever its last frame is truncated.
            ns.intern(&ns.root(), &Bytes::from_static(b"late"), &file("late", "1"), stamp());
            journal.commit().expect("commit");
            let longer = contents(&kept);
            let cut = longer.len() - cut.min(longer.len() - whole.len() - 1) - 1;
            if longer.starts_with(&whole) {
                prop_assert_eq!(parse(&longer[..cut]).expect("parse a truncated journal").inodes.len(), ns.all().len() - 1);
            }
        }
    }

    /// Parses a journal that consists of a snapshot followed by `records`.
    fn with_records(records: &[u8]) -> Result<state::Checkpoint> {
        let (ns, journal, kept) = journaled_namespace(InodeMode::Versions(Identity::Key));
        compact(&journal, &ns);
        let length = records.len() as u32;
        parse(&[&contents(&kept), &length.to_le_bytes()[..], records, &(!length).to_le_bytes()].concat())
    }

    #[test]
    fn optional_records_and_trailing_bytes_are_ignored() {
        let record = |kind: u8, content: &[u8]| [&[kind][..], &(content.len() as u32).to_le_bytes(), content].concat();
        let plain = with_records(&[]).expect("parse");
        assert_eq!(with_records(&record(200, b"what is this")).expect("skip an optional record"), plain);
        assert_eq!(with_records(&record(CLEAN, &[7; 24])).expect("ignore trailing bytes"), plain);
        assert!(with_records(&record(50, b"what is this")).is_err_and(|e| e.is(Kind::Corrupt)));
        assert!(with_records(&record(CLEAN, &[7; 4])).is_err_and(|e| e.is(Kind::Corrupt)));
        assert!(with_records(&record(200, b"what is this")[..9]).is_err_and(|e| e.is(Kind::Corrupt)));
    }

    #[test]
    fn a_compacted_journal_supersedes_the_old_file() {
        let (ns, journal, kept) = journaled_namespace(InodeMode::Versions(Identity::Key));
        let d = ns.intern(&ns.root(), &Bytes::from_static(b"d"), &dir("d/"), stamp()).0;
        journal.commit().expect("commit");
        let old = kept.lock().take();
        compact(&journal, &ns);
        assert!(read(&old.expect("journal file")).is_err_and(|e| e.to_string().contains("another file")));
        ns.intern(&d, &Bytes::from_static(b"f"), &file("d/f", "1"), stamp());
        journal.commit().expect("commit");
        assert_eq!(parse(&contents(&kept)).expect("parse").inodes, ns.checkpoint().inodes);
    }

    #[test]
    fn a_commit_copies_only_one_batch() {
        let (ns, journal, kept) = journaled_namespace(InodeMode::Versions(Identity::Key));
        let look_up = |n: u64| ns.intern(&ns.root(), &n.to_string().into(), &file(&"f".repeat(999), "1"), stamp());
        (0..3 * BATCH_IDS).for_each(|n| drop(look_up(n)));
        let mut steps = 0;
        while journal.commit().expect("commit") {
            journal.compact(&ns, || ns.empty_checkpoint()).expect("compact");
            [0, 2 * BATCH_IDS, 9 * BATCH_IDS + steps].into_iter().for_each(|n| drop(look_up(n)));
            steps += 1;
        }
        assert_eq!(steps, 4);
        assert!(parse(&contents(&kept)).expect("parse").inodes == ns.checkpoint().inodes);
    }

    #[test]
    fn children_of_a_forgotten_directory_are_restored() {
        let (ns, journal, kept) = journaled_namespace(InodeMode::Versions(Identity::Key));
        let d = ns.intern(&ns.root(), &Bytes::from_static(b"d"), &dir("d/"), stamp()).0;
        let f = ns.intern(&d, &Bytes::from_static(b"f"), &file("d/f", "1"), stamp()).0;
        ns.forget(d.id, 1);
        journal.commit().expect("commit");
        let back = Namespace::restore(&parse(&contents(&kept)).expect("parse"), InodeMode::Versions(Identity::Key))
            .expect("restore");
        assert_eq!(back.get(f.id).expect("restored inode").locator(), f.locator());
        // The restored namespace can itself be checkpointed and restored.
        assert!(
            Namespace::restore(&back.checkpoint(), InodeMode::Versions(Identity::Key))
                .expect("restore")
                .get(f.id)
                .is_some()
        );
    }

    #[test]
    fn renamed_inodes_are_restored_with_their_paths_and_locators() {
        let (ns, journal, kept) = journaled_namespace(InodeMode::Follow(Identity::PathAndId));
        let root = ns.root();
        let name = |n: &'static str| Bytes::from_static(n.as_bytes());
        let numbered = |locator: &str, fileid, nlink| {
            let mut node = file(locator, "1");
            node.attr.fileid = fileid;
            node.attr.nlink = nlink;
            node
        };
        let f = ns.intern(&root, &name("f"), &numbered("/f", 7, 1), stamp()).0;
        let old = ns.intern(&root, &name("g"), &numbered("/g", 8, 1), stamp()).0;
        // Move one file into a newer directory. Rename a second file over a third, then add a hard
        // link to it.
        let d = ns.intern(&root, &name("d"), &dir("/d"), stamp()).0;
        let e = ns.intern(&d, &name("e"), &numbered("/d/e", 9, 1), stamp()).0;
        ns.renamed((&root, b"f"), (&d, &name("f")), name("/d/f"));
        ns.renamed((&root, b"g"), (&d, &name("e")), name("/d/e"));
        ns.intern(&root, &name("link"), &numbered("/link", 8, 2), stamp());
        ns.refresh(&old, &numbered("/d/e", 8, 2), stamp());
        ns.intern(&root, &name("link"), &numbered("/link", 8, 2), stamp());
        ns.renamed((&root, b"d"), (&root, &name("h")), name("/h"));
        journal.commit().expect("commit");
        let back = Namespace::restore(&parse(&contents(&kept)).expect("parse"), InodeMode::Follow(Identity::PathAndId))
            .expect("restore");
        assert_eq!(back.checkpoint(), ns.checkpoint());
        let again = |id| back.get(id).expect("restored inode");
        assert_eq!((again(f.id).path(), again(f.id).locator()), ("/h/f".into(), name("/h/f")));
        assert_eq!((again(old.id).path(), again(old.id).locator()), ("/h/e".into(), name("/h/e")));
        assert!(again(e.id).is_nameless() && !again(e.id).is_lost());
        assert_eq!(back.child(&again(d.id), b"f").map(|i| i.id), Some(f.id));
        // Once its directory is forgotten, the location of a file is no longer valid.
        ns.forget(d.id, 1);
        journal.commit().expect("commit");
        let back = Namespace::restore(&parse(&contents(&kept)).expect("parse"), InodeMode::Follow(Identity::PathAndId))
            .expect("restore");
        assert!(back.get(f.id).expect("restored inode").is_lost());
    }

    #[test]
    fn replay_yields_the_latest_open_files_and_locks() {
        let (ns, journal, kept) = journaled_namespace(InodeMode::Follow(Identity::PathAndId));
        let handle =
            |fh| state::Handle { fh, node: 1, flags: 2, by: 3, direct: true, unique: fh, ..Default::default() };
        let locks = |owner, held: usize| {
            let range = efc_proto::control::LockRange { start: 0, end: 9, exclusive: true };
            let state = efc_proto::control::LockState { owner, held: vec![range; held], ..Default::default() };
            state::Locks { state: Some(state), handles: vec![owner], descriptor: 3, inode: owner, ..Default::default() }
        };
        let renamed = |node| state::SillyRenamed { node, dir: "/".into(), name: format!("p{node}").into(), user: None };
        (1..4).for_each(|fh| journal.opened(&handle(fh)));
        journal.closed(2);
        (1..3).for_each(|owner| journal.locks(&locks(owner, 1)));
        journal.locks(&locks(1, 0));
        (5..7).for_each(|node| journal.silly_renamed(&renamed(node)));
        journal.unused(5);
        journal.commit().expect("commit");
        let c = parse(&contents(&kept)).expect("parse");
        assert_eq!(c.handles, [handle(1), handle(3)]);
        assert_eq!((c.silly_renamed.clone(), c.locks.clone()), (vec![renamed(6)], vec![locks(2, 1)]));
        journal.log.lock().file.end += LENGTH_MIN;
        journal.compact(&ns, || state::Checkpoint { inodes: Vec::new(), ..c.clone() }).expect("compact");
        assert_eq!(parse(&contents(&kept)).expect("parse"), c);
    }

    #[test]
    fn absent_names_survive_a_compaction() {
        let (ns, journal, kept) = journaled_namespace(InodeMode::Versions(Identity::Key));
        let root = ns.root();
        let name = Bytes::from_static(b"missing");
        root.dir.as_ref().expect("a directory").inherit_absent(&name, std::time::Duration::from_secs(60));
        compact(&journal, &ns);
        assert_eq!(parse(&contents(&kept)).expect("parse").absent, [state::Name { parent: root.id, name }]);
    }

    #[test]
    fn a_failed_commit_keeps_its_records() {
        let (ns, journal, kept) = journaled_namespace(InodeMode::Versions(Identity::Key));
        ns.intern(&ns.root(), &Bytes::from_static(b"d"), &dir("d/"), stamp());
        let healthy = std::mem::replace(&mut journal.log.lock().file, JournalFile::full());
        journal.commit().expect_err("no space");
        journal.log.lock().file = healthy;
        journal.commit().expect("commit");
        assert_eq!(parse(&contents(&kept)).expect("parse").inodes, ns.checkpoint().inodes);
    }

    /// Returns a journal in which version 1.0 wrote every kind of record.
    fn sample() -> Vec<u8> {
        efc_samples::sample("journal.bin", || {
            let (ns, journal, kept) = journaled_namespace(InodeMode::Versions(Identity::Key));
            let add = |name: &'static str| ns.intern(&ns.root(), &name.into(), &file(name, "1"), stamp()).0;
            let [a, b, c] = ["a", "b", "c"].map(add);
            journal.seen(a.id);
            ns.mark_stale(&b);
            ns.forget(c.id, 1);
            journal.moved(ns.checkpoint().inodes.iter().find(|inode| inode.id == b.id).expect("b"));
            journal.locks(&state::Locks::default());
            for number in [1, 2] {
                journal.opened(&state::Handle { fh: number, node: a.id, ..Default::default() });
                journal.silly_renamed(&state::SillyRenamed { node: number, ..Default::default() });
                journal.dirty_file(&state::DirtyFile { number, ..Default::default() });
                journal.deferred(&state::Deferred { number, ..Default::default() });
            }
            journal.wrote(1, &(5..9), Time { secs: 3, nanos: 4 });
            [Journal::closed, Journal::unused, Journal::mark_clean, Journal::sent]
                .iter()
                .for_each(|end| end(&journal, 2));
            journal.commit().expect("commit");
            contents(&kept)
        })
    }

    #[test]
    fn the_journal_of_version_1_0_is_replayed() {
        let then = parse(&sample()).expect("parse");
        let inodes = Vec::from_iter(then.inodes.iter().map(|inode| (&inode.name[..], inode.lookups, inode.stale)));
        assert_eq!(inodes[1..], [(&b"a"[..], 2, false), (b"b", 1, true)]);
        let ([handle], [renamed], [dirty], [deferred]) =
            (&then.handles[..], &then.silly_renamed[..], &then.dirty_files[..], &then.deferred[..])
        else {
            panic!("one of each must remain: {then:?}");
        };
        assert_eq!([handle.fh, renamed.node, dirty.number, deferred.number], [1; 4]);
        assert_eq!((dirty.size, &dirty.extents[..]), (9, &[5, 9][..]));
        assert_eq!(Namespace::restore(&then, InodeMode::Versions(Identity::Key)).expect("restore").len(), 3);
    }

    #[test]
    fn fuzz_journal() {
        efc_samples::fuzz(&[sample()], |bytes| {
            _ = parse(bytes).and_then(|c| Namespace::restore(&c, InodeMode::Versions(Identity::Key)))
        });
    }
}
