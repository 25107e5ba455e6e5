//! Staging, the local storage for written data that the object store does not have yet.
//!
//! A small file is staged in a slot of memory. A larger file is staged in its own unlinked sparse
//! file in the staging directory.
//!
//! Staged data survives a crash of the mount process if a supervisor holds the descriptors (see
//! `dirty_journal`). It never survives a host crash, so data is only durable once `close(2)` or
//! `fsync(2)` has committed it.
//!
//! While memory is plentiful, the buffers of the latest sequential writes are also retained, so
//! that a streaming upload does not have to read them back from disk.

use super::space::{Quota, StagingSpace};
use crate::pending::slots::{SLOT_BYTES, slot_offset};
use crate::pending::staged_file::{StagedFile, zero_file};
use bytes::Bytes;
use efc_common::{Error, Kind, Result};
use std::collections::VecDeque;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::time::Instant;

/// The limit on retained write buffers per file, which equals two upload parts.
const RECENT_BYTES_MAX: u64 = 16 << 20;

enum Backing {
    /// Nothing is staged.
    None,
    /// The slot number, and the number of bytes used in that slot.
    Memory(u32, u64),
    File {
        file: Arc<StagedFile>,
        in_memory: bool,
    },
}

impl Backing {
    /// Returns the quota to which this storage is charged.
    fn quota<'a>(&self, space: &'a StagingSpace) -> &'a Quota {
        match self {
            Backing::File { in_memory: false, .. } => &space.disk,
            _ => &space.memory,
        }
    }
}

/// The buffers of the latest contiguous writes. The same data is also in the staging file.
#[derive(Default)]
struct Recent {
    start: u64,
    end: u64,
    pieces: VecDeque<Bytes>,
}

impl Recent {
    fn forget(&mut self, space: &StagingSpace) {
        space.memory.release(self.end - self.start);
        *self = Recent::default();
    }

    /// Keeps `data`, which was written at `offset`.
    fn add(&mut self, space: &StagingSpace, offset: u64, data: Bytes) {
        let len = data.len() as u64;
        if offset != self.end {
            self.forget(space);
            self.start = offset;
            self.end = offset;
        }
        while !self.pieces.is_empty() && self.end - self.start + len > RECENT_BYTES_MAX {
            self.forget_first(space);
        }
        if len > RECENT_BYTES_MAX || space.is_scarce() || !space.memory.take(len) {
            return self.forget(space);
        }
        self.end += len;
        self.pieces.push_back(data);
    }

    fn forget_first(&mut self, space: &StagingSpace) {
        let len = self.pieces.pop_front().map_or(0, |p| p.len() as u64);
        self.start += len;
        space.memory.release(len);
    }

    /// Returns `range` if the buffers cover all of it.
    fn get(&self, range: &Range<u64>) -> Option<Vec<Bytes>> {
        if range.start < self.start || range.end > self.end {
            return None;
        }
        let mut at = self.start;
        let mut out = Vec::new();
        for piece in &self.pieces {
            let from = range.start.max(at);
            let to = range.end.min(at + piece.len() as u64);
            if from < to {
                out.push(piece.slice((from - at) as usize..(to - at) as usize));
            }
            at += piece.len() as u64;
        }
        Some(out)
    }
}

/// The staged data of one file, stored at its file offsets.
pub(super) struct Staging {
    space: Arc<StagingSpace>,
    /// The file's id in the journal.
    number: u64,
    store: Backing,
    /// The number of bytes charged to the quota.
    used: Arc<AtomicU64>,
    recent: Recent,
}

impl Staging {
    pub(super) fn new(space: Arc<StagingSpace>, number: u64) -> Staging {
        Staging { space, number, store: Backing::None, used: Arc::default(), recent: Recent::default() }
    }

    /// Adopts data that the previous mount process staged. `bytes` is its total size, and `end` is
    /// its highest offset.
    pub(super) fn inherited(
        space: Arc<StagingSpace>,
        number: u64,
        location: StagedLocation,
        bytes: u64,
        end: u64,
    ) -> Staging {
        let (quota, store, held) = match location {
            StagedLocation::Slot(slot) => (&space.memory, Backing::Memory(slot, end), end),
            StagedLocation::File(file) => {
                let file = Arc::new(StagedFile::new(file.into(), &space.secret, number));
                (&space.disk, Backing::File { file, in_memory: false }, bytes)
            }
        };
        // The data already exists, so charge it even if it exceeds the quota.
        quota.used.fetch_add(held, Relaxed);
        Staging { space, number, store, used: Arc::new(held.into()), recent: Recent::default() }
    }

    /// Returns the usage counter, which other writers read without locking this file.
    pub(super) fn used(&self) -> &Arc<AtomicU64> {
        &self.used
    }

    /// Returns the slot that holds the data, if any.
    pub(super) fn slot(&self) -> Option<u32> {
        if let Backing::Memory(slot, _) = self.store { Some(slot) } else { None }
    }

    /// Returns whether the data is in its own staging file.
    pub(super) fn has_file(&self) -> bool {
        matches!(self.store, Backing::File { .. })
    }

    /// Returns that file.
    pub(super) fn file(&self) -> Option<Arc<StagedFile>> {
        if let Backing::File { file, .. } = &self.store { Some(file.clone()) } else { None }
    }

    /// Returns `range` if the retained write buffers cover all of it.
    pub(super) fn recent(&self, range: &Range<u64>) -> Option<Vec<Bytes>> {
        self.recent.get(range)
    }

    /// Gives up `range` of the staging file, which has `freed` staged bytes.
    pub(super) async fn release(&mut self, range: Range<u64>, freed: u64) {
        let Some(file) = self.file() else { return };
        self.store.quota(&self.space).release(freed);
        self.used.fetch_sub(freed, Relaxed);
        if let Err(e) = blocking(move || Ok(file.discard(range)?)).await {
            tracing::debug!(error = %e, "cannot punch a hole into a staging file; its space stays in use");
        }
        self.space.freed.send_replace(());
    }

    /// Stages `data` at `offset`. `grown` is the number of those bytes that were not staged before.
    pub(super) async fn write(&mut self, offset: u64, data: Bytes, grown: u64) -> Result<()> {
        self.reserve(offset + data.len() as u64, grown).await?;
        match &self.store {
            Backing::None => Ok(()),
            Backing::Memory(slot, _) => Ok(self.space.slots.file.write_all_at(&data, slot_offset(*slot) + offset)?),
            Backing::File { file, in_memory } => {
                if offset != self.recent.end {
                    self.recent.forget(&self.space);
                }
                let in_memory = *in_memory;
                let written = match self.space.on_this_thread(|| file.write(&data, offset)) {
                    Some(written) => written.map_err(Error::from),
                    None => {
                        let file = file.clone();
                        let data = data.clone();
                        blocking(move || Ok(file.write(&data, offset)?)).await
                    }
                };
                self.finish_write(written, grown)?;
                if !in_memory {
                    self.recent.add(&self.space, offset, data);
                }
                Ok(())
            }
        }
    }

    /// Stages zeros.
    pub(super) async fn zero(&mut self, range: Range<u64>, grown: u64) -> Result<()> {
        self.reserve(range.end, grown).await?;
        self.recent.forget(&self.space);
        match &self.store {
            Backing::None => Ok(()),
            Backing::Memory(slot, _) => {
                Ok(zero_file(&self.space.slots.file, slot_offset(*slot) + range.start..slot_offset(*slot) + range.end)?)
            }
            Backing::File { file, .. } => {
                let file = file.clone();
                let written = blocking(move || Ok(file.zero(range)?)).await;
                self.finish_write(written, grown)
            }
        }
    }

    /// Handles the result of a write to the staging file. On failure, this releases the `grown`
    /// bytes that were reserved for it.
    fn finish_write(&mut self, written: Result<()>, grown: u64) -> Result<()> {
        let Err(e) = written else { return Ok(()) };
        self.recent.forget(&self.space);
        self.store.quota(&self.space).release(grown);
        if e.is(Kind::NoSpace) {
            *self.space.full.lock() = Some(Instant::now());
        }
        if self.used.fetch_sub(grown, Relaxed) == grown {
            // The staging file is empty. Release it, so that the next attempt can use memory
            // instead.
            self.release_backing();
        }
        Err(e.with("staging", self.space.dir.display()))
    }

    /// Releases the slot or staging file, without updating the quota.
    fn release_backing(&mut self) {
        match std::mem::replace(&mut self.store, Backing::None) {
            Backing::None => {}
            Backing::Memory(slot, _) => self.space.slots.release(slot),
            Backing::File { file, .. } => release_file(file),
        }
    }

    /// Returns the staging file if it is on the disk. Its data outlives [`Staging::clear`], but not
    /// a write.
    pub(super) fn disk_file(&self) -> Option<Arc<StagedFile>> {
        if let Backing::File { file, in_memory: false } = &self.store { Some(file.clone()) } else { None }
    }

    /// Reads staged data, from the retained write buffers if possible.
    pub(super) async fn pieces(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        match self.recent.get(&range) {
            Some(pieces) => Ok(pieces),
            None => Ok(vec![self.read(range).await?]),
        }
    }

    async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        match &self.store {
            Backing::Memory(slot, end) if range.end <= *end => self.space.read_slot(*slot, range),
            Backing::None | Backing::Memory(..) => Err(Error::new(Kind::Corrupt, "the range to read is not staged")),
            Backing::File { file, .. } => read_staged(file.clone(), range).await,
        }
    }

    /// Updates the quota after a truncation removed `freed` staged bytes.
    pub(super) fn free(&mut self, freed: u64) {
        self.recent.forget(&self.space);
        if self.has_file() {
            let freed = freed.min(self.used.load(Relaxed));
            self.store.quota(&self.space).release(freed);
            self.used.fetch_sub(freed, Relaxed);
        }
    }

    /// Discards all staged data, along with the file's journal record.
    pub(super) fn clear(&mut self) {
        self.recent.forget(&self.space);
        if let Some(journal) = self.space.journal() {
            journal.remove(self.number);
        }
        let space = self.space.clone();
        let held = self.used.swap(0, Relaxed);
        let quota = self.store.quota(&space);
        self.release_backing();
        quota.release(held);
        if held > 0 {
            self.space.freed.send_replace(());
        }
    }

    /// Reserves space for a write that ends at offset `end` and adds `grown` bytes.
    async fn reserve(&mut self, end: u64, grown: u64) -> Result<()> {
        if !self.has_file() {
            let have = if let Backing::Memory(_, end) = self.store { end } else { 0 };
            let more = end.saturating_sub(have);
            if end <= SLOT_BYTES && self.space.memory.take(more) {
                let slot = self.slot().unwrap_or_else(|| self.space.slots.take());
                self.store = Backing::Memory(slot, have + more);
                self.used.fetch_add(more, Relaxed);
                return Ok(());
            }
            self.move_to_file().await?;
        }
        if !self.store.quota(&self.space).take(grown) {
            return Err(staging_full());
        }
        self.used.fetch_add(grown, Relaxed);
        Ok(())
    }

    /// Moves the data from its slot into a staging file. That file is on disk, or in memory if the
    /// disk is full.
    async fn move_to_file(&mut self) -> Result<()> {
        if !self.space.is_disk_full() {
            match self.move_to(false).await {
                Err(e) if e.is(Kind::NoSpace) && self.space.is_disk_full() => {}
                other => return other,
            }
        }
        self.move_to(true).await
    }

    async fn move_to(&mut self, in_memory: bool) -> Result<()> {
        let (slot, bytes) = match self.store {
            Backing::Memory(slot, end) => (Some(slot), end),
            Backing::None => (None, 0),
            Backing::File { .. } => return Ok(()),
        };
        let quota = if in_memory { &self.space.memory } else { &self.space.disk };
        if !quota.take(bytes) {
            return Err(staging_full());
        }
        let space = self.space.clone();
        let number = self.number;
        let moved = blocking(move || {
            let file = space.file(in_memory, number)?;
            if let Some(slot) = slot {
                file.write(&space.read_slot(slot, 0..bytes)?, 0)?;
            }
            if let Some(journal) = space.journal() {
                journal.record_move(number, file.as_fd())?;
            }
            Ok(file)
        });
        match moved.await {
            Ok(file) => {
                if let Some(slot) = slot {
                    self.space.memory.release(bytes);
                    self.space.slots.release(slot);
                }
                self.store = Backing::File { file: Arc::new(file), in_memory };
                Ok(())
            }
            Err(e) => {
                quota.release(bytes);
                if e.is(Kind::NoSpace) && !in_memory {
                    *self.space.full.lock() = Some(Instant::now());
                }
                Err(e)
            }
        }
    }
}

/// Frees the space of a staging file, unless somebody else still reads it. Closing would not do,
/// because the supervisor may keep the file open a little longer.
pub(super) fn release_file(file: Arc<StagedFile>) {
    if let Some(file) = Arc::into_inner(file)
        && let Err(e) = file.clear()
    {
        tracing::debug!(error = %e, "cannot truncate a staging file; its space is released when it is closed");
    }
}

/// Reads `range` of a staging file on a thread that may block.
pub(super) async fn read_staged(file: Arc<StagedFile>, range: Range<u64>) -> Result<Bytes> {
    blocking(move || Ok(file.read(range)?)).await
}

fn staging_full() -> Error {
    Error::new(Kind::NoSpace, "the staging space is full; close some files or raise staging_size")
}

/// Where the previous mount process staged a file's data.
pub(super) enum StagedLocation {
    /// A slot in the shared memfd.
    Slot(u32),
    /// A separate staging file.
    File(OwnedFd),
}

impl Drop for Staging {
    fn drop(&mut self) {
        self.clear();
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|e| Error::new(Kind::Cancelled, "staging was interrupted").caused_by(e))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_disk_takes_at_most_one_thread_and_not_for_long() {
        let space = StagingSpace::new("unused".into(), 0, 0).expect("space");
        let slow_write = || {
            std::thread::sleep(std::time::Duration::from_millis(50));
            space.on_this_thread(|| "beside it")
        };
        assert_eq!(space.on_this_thread(slow_write), Some(None));
        assert_eq!(space.on_this_thread(|| "after it"), None);
    }

    #[tokio::test]
    async fn data_spills_to_disk_until_the_disk_quota_is_reached() {
        let dir = tempfile::tempdir().expect("dir");
        let space = StagingSpace::new(dir.path().join("s"), 1000, 4 << 20).expect("space");
        let mut a = Staging::new(space.clone(), 1);
        a.write(100, Bytes::from_static(b"hello"), 5).await.expect("memory");
        assert!(!dir.path().join("s").exists());
        a.write(900, Bytes::from(vec![7; 200]), 200).await.expect("disk");
        assert_eq!(&a.read(100..105).await.expect("read")[..], b"hello");
        assert!(a.read(900..1100).await.expect("read").iter().all(|b| *b == 7));
        a.zero(950..1000, 0).await.expect("zero");
        assert_eq!(a.read(949..951).await.expect("read")[..], [7, 0]);
        assert_eq!(space.memory.used.load(Relaxed), 0);
        let e = a.write(8 << 20, Bytes::from(vec![1; 5 << 20]), 5 << 20).await.expect_err("full");
        assert!(e.is(Kind::NoSpace), "{e}");
        assert_eq!(std::fs::read_dir(dir.path().join("s")).expect("dir").count(), 0);
        drop(a);
        assert_eq!(space.disk.used.load(Relaxed), 0);
    }
}
