//! Where bytes wait that the store does not have yet: small files in memory, larger ones in an unlinked sparse file of the staging directory.
//!
//! Both are bounded for the whole mount. When the memory is spent, a file goes to disk. When the
//! disk is spent, files go to the store before their time (`room`). When others have filled the
//! disk, files wait in memory.
//!
//! What is staged outlives the process where somebody holds it (`kept`), and never the node: a file
//! is at the store when `close(2)` or `fsync(2)` has said so.
//!
//! The memory is one sparse file in memory (memfd) of slots of 1 MiB, a file of the mount in each. It is read and written by system calls: a copy is made in any case.
//!
//! What was written last, in order, is also kept as it came, as long as memory is not scarce: who uploads behind the writer sends these very bytes.

use super::kept::Kept;
use super::staged_file::{StagedFile, read_whole, zero_file};
use bytes::Bytes;
use efc_common::{Error, Kind, Result};
use efc_proto::state;
use efc_trust::at_rest::Secret;
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};
use std::collections::{HashSet, VecDeque};
use std::fs::{File, OpenOptions};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Files up to this length may stay in memory, bytes.
const MEMORY_FILE_MAX: u64 = 1 << 20;
/// Of a file on disk at most so many bytes are kept as they came: two parts of an upload.
const RECENT_BYTES_MAX: u64 = 16 << 20;
/// A disk that was full is tried again after this time.
const FULL_PAUSE: Duration = Duration::from_secs(1);

/// Room for all staged bytes of a mount.
#[derive(Debug)]
pub struct Space {
    dir: PathBuf,
    /// Encrypts what is in files, through all processes of the mount.
    secret: Secret,
    memory: Quota,
    disk: Quota,
    slots: Slots,
    /// When the disk itself was found full.
    full: Mutex<Option<Instant>>,
    freed: watch::Sender<()>,
    /// Who is told of what is staged.
    kept: OnceLock<Arc<Kept>>,
}

/// The memory.
#[derive(Debug)]
struct Slots {
    file: File,
    free: Mutex<FreeSlots>,
}

#[derive(Debug, Default)]
struct FreeSlots {
    /// From here on none was ever used.
    next: u32,
    free: Vec<u32>,
}

impl Slots {
    fn new() -> Result<Slots> {
        let file = memfd_create("efc-drafts", MemfdFlags::CLOEXEC).map_err(std::io::Error::from)?;
        Ok(Slots { file: file.into(), free: Mutex::default() })
    }

    /// Those of a predecessor, of which some are in use.
    fn inherited(file: File, used: &HashSet<u32>) -> Result<Slots> {
        let next = used.iter().max().map_or(0, |last| last + 1);
        file.set_len(at(next))?;
        let slots = Slots { file, free: Mutex::new(FreeSlots { next, free: Vec::new() }) };
        (0..next).filter(|n| !used.contains(n)).for_each(|n| slots.give(n));
        Ok(slots)
    }

    fn take(&self) -> u32 {
        let mut free = self.free.lock();
        free.free.pop().unwrap_or_else(|| {
            free.next += 1;
            free.next - 1
        })
    }

    fn give(&self, slot: u32) {
        // What is left there costs memory, and is never read.
        if let Err(e) =
            fallocate(&self.file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at(slot), MEMORY_FILE_MAX)
        {
            tracing::debug!(error = %e, "memory of a draft is not given back");
        }
        self.free.lock().free.push(slot);
    }
}

/// Where a slot lies.
fn at(slot: u32) -> u64 {
    u64::from(slot) * MEMORY_FILE_MAX
}

#[derive(Debug)]
struct Quota {
    used: AtomicU64,
    total: AtomicU64,
}

impl Quota {
    fn take(&self, bytes: u64) -> bool {
        let fits = |used: u64| used.checked_add(bytes).filter(|n| *n <= self.total.load(Relaxed));
        self.used.fetch_update(Relaxed, Relaxed, fits).is_ok()
    }

    fn give(&self, bytes: u64) {
        self.used.fetch_sub(bytes, Relaxed);
    }
}

impl Space {
    /// At most `memory` bytes in memory and `disk` bytes in `dir`, which is made when it is needed.
    ///
    /// # Errors
    /// Want of memory or descriptors.
    pub fn new(dir: PathBuf, memory: u64, disk: u64) -> Result<Arc<Space>> {
        Ok(Arc::new(Space::with(dir, memory, disk, Slots::new()?, Secret::random())))
    }

    /// The same, with the memory of a predecessor, and with what it wrote down.
    ///
    /// # Errors
    /// When it is none.
    pub fn inherited(
        dir: PathBuf,
        memory: u64,
        disk: u64,
        file: File,
        state: &state::Checkpoint,
    ) -> Result<Arc<Space>> {
        let used = state.drafts.iter().filter_map(|d| d.slot).collect();
        let secret = Secret::from_bytes(&state.staging_secret)?;
        Ok(Arc::new(Space::with(dir, memory, disk, Slots::inherited(file, &used)?, secret)))
    }

    fn with(dir: PathBuf, memory: u64, disk: u64, slots: Slots, secret: Secret) -> Space {
        let quota = |total| Quota { used: AtomicU64::new(0), total: AtomicU64::new(total) };
        Space {
            dir,
            secret,
            memory: quota(memory),
            disk: quota(disk),
            slots,
            full: Mutex::default(),
            freed: watch::Sender::new(()),
            kept: OnceLock::new(),
        }
    }

    /// From now on at most `memory` bytes in memory and `disk` bytes on disk. What is there already stays as long as it must.
    pub fn resize(&self, memory: u64, disk: u64) {
        self.memory.total.store(memory, Relaxed);
        self.disk.total.store(disk, Relaxed);
        self.freed.send_replace(());
    }

    /// Changes when there is more room than before.
    pub(super) fn freed(&self) -> watch::Receiver<()> {
        self.freed.subscribe()
    }

    /// What a successor needs to read the files.
    pub fn secret(&self) -> &Secret {
        &self.secret
    }

    /// The memory, for a successor.
    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.slots.file.as_fd()
    }

    /// From now on `kept` is told of what is staged.
    pub(super) fn tell(&self, kept: Arc<Kept>) {
        // Once, when the mount begins.
        let _ = self.kept.set(kept);
    }

    /// Who is told of what is staged.
    pub(super) fn kept(&self) -> Option<&Arc<Kept>> {
        self.kept.get()
    }

    /// Is half of the memory taken?
    pub(super) fn is_scarce(&self) -> bool {
        self.memory.used.load(Relaxed) > self.memory.total.load(Relaxed) / 2
    }

    /// Is the disk full, whatever the mount itself may use of it?
    fn is_disk_full(&self) -> bool {
        self.full.lock().is_some_and(|at| at.elapsed() < FULL_PAUSE)
    }

    /// A file without a name, to stage the file of this number.
    fn file(&self, in_memory: bool, number: u64) -> Result<StagedFile> {
        let encrypted = |file| StagedFile::new(file, &self.secret, number);
        if in_memory {
            let file = memfd_create("efc-draft", MemfdFlags::CLOEXEC).map_err(std::io::Error::from)?;
            return Ok(encrypted(file.into()));
        }
        let make = || {
            std::fs::create_dir_all(&self.dir)?;
            let path = self.dir.join(format!("draft-{:016x}", rand::random::<u64>()));
            let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path)?;
            std::fs::remove_file(&path)?;
            Ok::<_, std::io::Error>(file)
        };
        make().map(encrypted).map_err(|e| Error::from(e).with("staging", self.dir.display()))
    }
}

enum Store {
    /// Nothing is staged.
    None,
    /// In this slot, up to there.
    Memory(u32, u64),
    File {
        file: Arc<StagedFile>,
        in_memory: bool,
    },
}

impl Store {
    /// What it counts to.
    fn quota<'a>(&self, space: &'a Space) -> &'a Quota {
        match self {
            Store::File { in_memory: false, .. } => &space.disk,
            _ => &space.memory,
        }
    }
}

/// What was written last, without a gap: a copy of what is in the file.
#[derive(Default)]
struct Recent {
    start: u64,
    end: u64,
    pieces: VecDeque<Bytes>,
}

impl Recent {
    fn forget(&mut self, space: &Space) {
        space.memory.give(self.end - self.start);
        *self = Recent::default();
    }

    /// Keeps `data`, which was written at `offset`.
    fn add(&mut self, space: &Space, offset: u64, data: Bytes) {
        let len = data.len() as u64;
        if offset != self.end {
            self.forget(space);
            (self.start, self.end) = (offset, offset);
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

    fn forget_first(&mut self, space: &Space) {
        let len = self.pieces.pop_front().map_or(0, |p| p.len() as u64);
        self.start += len;
        space.memory.give(len);
    }

    /// The bytes of `range`, if all of them are here.
    fn get(&self, range: &Range<u64>) -> Option<Vec<Bytes>> {
        if range.start < self.start || range.end > self.end {
            return None;
        }
        let mut at = self.start;
        let mut out = Vec::new();
        for piece in &self.pieces {
            let (from, to) = (range.start.max(at), range.end.min(at + piece.len() as u64));
            if from < to {
                out.push(piece.slice((from - at) as usize..(to - at) as usize));
            }
            at += piece.len() as u64;
        }
        Some(out)
    }
}

/// The staged bytes of one file, each at its place.
pub(super) struct Staging {
    space: Arc<Space>,
    /// The file's number.
    number: u64,
    store: Store,
    /// What it takes, bytes.
    held: Arc<AtomicU64>,
    recent: Recent,
}

impl Staging {
    /// Nothing is staged.
    pub(super) fn new(space: Arc<Space>, number: u64) -> Staging {
        Staging { space, number, store: Store::None, held: Arc::default(), recent: Recent::default() }
    }

    /// What a predecessor has staged: `bytes`, up to `end`.
    pub(super) fn inherited(space: Arc<Space>, number: u64, place: Place, bytes: u64, end: u64) -> Staging {
        let (quota, store, held) = match place {
            Place::Slot(slot) => (&space.memory, Store::Memory(slot, end), end),
            Place::File(file) => {
                let file = Arc::new(StagedFile::new(file.into(), &space.secret, number));
                (&space.disk, Store::File { file, in_memory: false }, bytes)
            }
        };
        // It is there, whatever was granted.
        quota.used.fetch_add(held, Relaxed);
        Staging { space, number, store, held: Arc::new(held.into()), recent: Recent::default() }
    }

    /// How much it takes, for others to see.
    pub(super) fn held(&self) -> &Arc<AtomicU64> {
        &self.held
    }

    /// Where in memory it is.
    pub(super) fn slot(&self) -> Option<u32> {
        if let Store::Memory(slot, _) = self.store { Some(slot) } else { None }
    }

    /// Is it in a file?
    pub(super) fn has_file(&self) -> bool {
        matches!(self.store, Store::File { .. })
    }

    /// Stages `data` at `offset`; `grown` bytes of it were not staged before.
    pub(super) async fn write(&mut self, offset: u64, data: Bytes, grown: u64) -> Result<()> {
        self.room(offset + data.len() as u64, grown).await?;
        match &self.store {
            Store::None => Ok(()),
            Store::Memory(slot, _) => Ok(self.space.slots.file.write_all_at(&data, at(*slot) + offset)?),
            Store::File { file, in_memory } => {
                if offset != self.recent.end {
                    self.recent.forget(&self.space);
                }
                let (file, copy, in_memory) = (file.clone(), data.clone(), *in_memory);
                let written = blocking(move || file.write(&copy, offset)).await;
                self.written(written, grown)?;
                if !in_memory {
                    self.recent.add(&self.space, offset, data);
                }
                Ok(())
            }
        }
    }

    /// Stages zeros.
    pub(super) async fn zero(&mut self, range: Range<u64>, grown: u64) -> Result<()> {
        self.room(range.end, grown).await?;
        self.recent.forget(&self.space);
        match &self.store {
            Store::None => Ok(()),
            Store::Memory(slot, _) => {
                Ok(zero_file(&self.space.slots.file, at(*slot) + range.start..at(*slot) + range.end)?)
            }
            Store::File { file, .. } => {
                let file = file.clone();
                let written = blocking(move || file.zero(range)).await;
                self.written(written, grown)
            }
        }
    }

    /// What became of writing to the file; `grown` bytes more were taken for it.
    fn written(&mut self, written: Result<()>, grown: u64) -> Result<()> {
        let Err(e) = written else { return Ok(()) };
        self.recent.forget(&self.space);
        self.store.quota(&self.space).give(grown);
        if e.is(Kind::NoSpace) {
            *self.space.full.lock() = Some(Instant::now());
        }
        if self.held.fetch_sub(grown, Relaxed) == grown {
            // Nothing else is in it, so the next attempt may find another place.
            self.leave();
        }
        Err(e.with("staging", self.space.dir.display()))
    }

    /// Gives the room back that it is in.
    fn leave(&mut self) {
        match std::mem::replace(&mut self.store, Store::None) {
            Store::None => {}
            Store::Memory(slot, _) => self.space.slots.give(slot),
            // Who holds the file for a successor may do so for a moment longer.
            Store::File { file, .. } => {
                if let Err(e) = file.clear() {
                    tracing::debug!(error = %e, "the room of a staged file is not given back yet");
                }
            }
        }
    }

    /// Staged bytes, in as many pieces as they are at hand in.
    pub(super) async fn pieces(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        match self.recent.get(&range) {
            Some(pieces) => Ok(pieces),
            None => Ok(vec![self.read(range).await?]),
        }
    }

    async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        match &self.store {
            Store::Memory(slot, end) if range.end <= *end => {
                Ok(read_whole(&self.space.slots.file, at(*slot) + range.start..at(*slot) + range.end)?.into())
            }
            Store::None | Store::Memory(..) => Err(Error::new(Kind::Corrupt, "not staged")),
            Store::File { file, .. } => {
                let file = file.clone();
                blocking(move || file.read(range)).await
            }
        }
    }

    /// `freed` bytes are no longer staged.
    pub(super) fn free(&mut self, freed: u64) {
        self.recent.forget(&self.space);
        if self.has_file() {
            let freed = freed.min(self.held.load(Relaxed));
            self.store.quota(&self.space).give(freed);
            self.held.fetch_sub(freed, Relaxed);
        }
    }

    /// Forgets everything.
    pub(super) fn clear(&mut self) {
        self.recent.forget(&self.space);
        if let Some(kept) = self.space.kept() {
            kept.settled(self.number);
        }
        let (space, held) = (self.space.clone(), self.held.swap(0, Relaxed));
        let quota = self.store.quota(&space);
        self.leave();
        quota.give(held);
        if held > 0 {
            self.space.freed.send_replace(());
        }
    }

    async fn room(&mut self, end: u64, grown: u64) -> Result<()> {
        if !self.has_file() {
            let have = if let Store::Memory(_, end) = self.store { end } else { 0 };
            let more = end.saturating_sub(have);
            if end <= MEMORY_FILE_MAX && self.space.memory.take(more) {
                let slot = self.slot().unwrap_or_else(|| self.space.slots.take());
                self.store = Store::Memory(slot, have + more);
                self.held.fetch_add(more, Relaxed);
                return Ok(());
            }
            self.move_to_file().await?;
        }
        if !self.store.quota(&self.space).take(grown) {
            return Err(no_room());
        }
        self.held.fetch_add(grown, Relaxed);
        Ok(())
    }

    /// Moves what is staged into a file of its own: on disk, or in memory if the disk is full.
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
            Store::Memory(slot, end) => (Some(slot), end),
            Store::None => (None, 0),
            Store::File { .. } => return Ok(()),
        };
        let quota = if in_memory { &self.space.memory } else { &self.space.disk };
        if !quota.take(bytes) {
            return Err(no_room());
        }
        let (space, number) = (self.space.clone(), self.number);
        let moved = blocking(move || {
            let file = space.file(in_memory, number)?;
            if let Some(slot) = slot {
                file.write(&read_whole(&space.slots.file, at(slot)..at(slot) + bytes)?, 0)?;
            }
            if let Some(kept) = space.kept() {
                kept.moved(number, file.as_fd())?;
            }
            Ok::<_, Error>(file)
        });
        match moved.await {
            Ok(file) => {
                if let Some(slot) = slot {
                    self.space.memory.give(bytes);
                    self.space.slots.give(slot);
                }
                self.store = Store::File { file: Arc::new(file), in_memory };
                Ok(())
            }
            Err(e) => {
                quota.give(bytes);
                if e.is(Kind::NoSpace) && !in_memory {
                    *self.space.full.lock() = Some(Instant::now());
                }
                Err(e)
            }
        }
    }
}

fn no_room() -> Error {
    Error::new(Kind::NoSpace, "as much is staged as staging_size allows: close files, or raise it")
}

/// Where a predecessor has staged a file.
pub(super) enum Place {
    /// In memory.
    Slot(u32),
    /// On disk.
    File(OwnedFd),
}

impl Drop for Staging {
    fn drop(&mut self) {
        self.clear();
    }
}

async fn blocking<T, E>(work: impl FnOnce() -> std::result::Result<T, E> + Send + 'static) -> Result<T>
where
    T: Send + 'static,
    E: Into<Error> + Send + 'static,
{
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done.map_err(Into::into),
        Err(e) => Err(Error::new(Kind::Cancelled, "staging was interrupted").caused_by(e)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn memory_moves_move_to_disk_and_disk_ends() {
        let dir = tempfile::tempdir().expect("dir");
        let space = Space::new(dir.path().join("s"), 1000, 4 << 20).expect("space");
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
