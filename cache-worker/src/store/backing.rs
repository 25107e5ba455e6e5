//! Backing files, each of which holds a whole file version for the kernel to read (decision 0056).
//!
//! A backing file is another place for a tier's segments. Its entries have slots, index records and
//! checksums like all others, so quotas, shares, pins and eviction need no rules of their own.
//!
//! Invariants:
//! - The file has the segments from the first on, without gaps. Those bytes never change, because
//!   the kernel would read a hole as zeros. The file is freed only by unlinking it.
//! - When one entry leaves the table, all of them do, and the file is *retired*.
//! - Eviction frees nothing while a program has the file open. A victim's file is then *parked*,
//!   which hides its entries from the policy until the last close.
//! - A copy is evicted first, and must not take this worker's own segments with it. In a file with
//!   copies, those keep their slots, and the file has a *twin* of each under another key.

use super::index::open_private;
use super::segment::{SlabEntry, slot_offset};
use super::table::{SlabTable, cost};
use super::whole::large_folio_file;
use efc_common::id::{ContentId, SegmentKey, hex};
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, Mode, OFlags};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{SystemTime, UNIX_EPOCH};

/// The `fcntl` command that chooses the signal for a broken lease.
const F_SETSIG: i32 = 10;

/// Returns the id under which a backing file holds twins of the segments of `content`.
pub(super) fn twin(content: ContentId) -> ContentId {
    ContentId(content.0.map(|byte| !byte))
}

/// The size and the ctime of a file, which show whether another program has changed it.
type Status = (u64, i64, i64);

fn status(file: &File) -> io::Result<Status> {
    file.metadata().map(|now| (now.len(), now.ctime(), now.ctime_nsec()))
}

fn reopen(file: &File, flags: OFlags) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(format!("/proc/self/fd/{}", file.as_raw_fd()), flags | OFlags::CLOEXEC, Mode::empty())?)
}

/// An open backing file.
pub(super) struct BackingFile {
    pub(super) content: ContentId,
    pub(super) file: File,
    /// It is `None` once the file has no name.
    path: Mutex<Option<PathBuf>>,
    /// What this process's last change has left.
    status: Mutex<Status>,
}

impl BackingFile {
    fn new(content: ContentId, file: File, path: Option<PathBuf>) -> io::Result<BackingFile> {
        Ok(BackingFile { content, status: status(&file)?.into(), file, path: path.into() })
    }

    /// Creates an empty file in `dir`, or in memory.
    pub(super) fn create(dir: Option<&Path>, content: ContentId) -> io::Result<BackingFile> {
        let Some(dir) = dir else {
            let memfd = |_| rustix::fs::memfd_create("efc-cache", MemfdFlags::CLOEXEC).map(File::from);
            // The kernel does not count the first descriptor of a memfd as an open.
            return Self::new(content, reopen(&large_folio_file().or_else(memfd)?, OFlags::RDWR)?.into(), None);
        };
        let path = dir.join(hex(&content.0));
        fs_err::create_dir_all(dir)?;
        if path.exists() {
            fs_err::remove_file(&path)?;
        }
        Self::new(content, open_private(&path)?, Some(path))
    }

    /// Opens a file that a previous process has left, unless it disagrees with the index and length
    /// of its recorded `segments`.
    pub(super) fn recover(path: &Path, content: ContentId, mut segments: Vec<(u32, u32)>) -> Option<BackingFile> {
        segments.sort_unstable();
        let follow = |end: u64, (index, len): &(u32, u32)| (slot_offset(*index) == end).then(|| end + u64::from(*len));
        let end = segments.iter().try_fold(0, follow).filter(|end| *end > 0)?;
        let backing = Self::new(content, open_private(path).ok()?, Some(path.into())).ok()?;
        // A crash can leave a block without its records.
        if backing.bytes() > end && backing.is_open_elsewhere() == Some(false) {
            backing.change(|file| file.set_len(end)).ok()?;
        }
        (backing.bytes() == end).then_some(backing)
    }

    /// Returns the length of the file.
    pub(super) fn bytes(&self) -> u64 {
        self.status.lock().0
    }

    /// Returns whether no other program has changed the file.
    pub(super) fn is_intact(&self) -> bool {
        let known = self.status.lock();
        status(&self.file).is_ok_and(|now| now == *known)
    }

    fn change(&self, change: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
        if !self.is_intact() {
            return Err(io::Error::other("another program has changed a backing file"));
        }
        let outcome = change(&self.file);
        let now = status(&self.file)?;
        *self.status.lock() = now;
        outcome
    }

    /// Appends `data`, or nothing.
    pub(super) fn append(&self, data: &[u8]) -> io::Result<()> {
        let end = self.bytes();
        self.change(|file| file.write_all_at(data, end).inspect_err(|_| drop(file.set_len(end))))?;
        super::sharing::start_writing(&self.file, end, data.len() as u64);
        Ok(())
    }

    /// Makes sure that the disk has the data, because no later read would notice a lost write. An
    /// mtime of zero then shows mounts that the file is unchanged.
    pub(super) fn finish(&self) -> io::Result<()> {
        self.file.sync_data()?;
        self.change(|file| file.set_modified(UNIX_EPOCH))
    }

    /// Tells the mounts that have the file open to give it to no further program.
    pub(super) fn mark_damaged(&self) {
        // A disk that refuses this fails their reads too.
        let _ = self.file.set_modified(SystemTime::now());
    }

    /// Opens the file for a mount. Fails unless programs could open it with `O_DIRECT` too.
    pub(super) fn open(&self) -> io::Result<OwnedFd> {
        reopen(&self.file, OFlags::RDONLY | OFlags::DIRECT)
    }

    pub(super) fn has_name(&self) -> bool {
        self.path.lock().is_some()
    }

    /// Removes the file's name, if it still has one.
    pub(super) fn unlink(&self) -> io::Result<()> {
        let path = self.path.lock().take();
        let removed = path.map_or(Ok(()), fs_err::remove_file);
        removed.or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
    }

    /// Returns whether a mount or a program has the file open, or `None` if that is unknown.
    ///
    /// The kernel refuses a write lease on such a file. Unlike a count of messages, that holds
    /// after any crash or restart.
    pub(super) fn is_open_elsewhere(&self) -> Option<bool> {
        // The end of a lease resets its signal to SIGIO, which would kill this process.
        static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
        let _alone = ONE_AT_A_TIME.lock();
        // SAFETY: None of these commands takes a pointer.
        let fcntl = |command, value: i32| match unsafe { libc::fcntl(self.file.as_raw_fd(), command, value) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error().kind()),
        };
        match fcntl(F_SETSIG, libc::SIGURG).and_then(|()| fcntl(libc::F_SETLEASE, libc::F_WRLCK)) {
            Ok(()) => fcntl(libc::F_SETLEASE, libc::F_UNLCK).ok().map(|()| false),
            Err(refusal) => (refusal == io::ErrorKind::WouldBlock).then_some(true),
        }
    }
}

/// What a tier's table knows of a backing file.
pub(super) struct Backed {
    pub(super) file: Arc<BackingFile>,
    pub(super) segments: u32,
    /// The space of its entries.
    pub(super) cost: u64,
    /// Whether this process has verified all of the file, and the disk has it.
    pub(super) is_ready: bool,
    pub(super) is_assembling: bool,
    /// How often it was handed out since nobody last had it open. A retired file with opens still
    /// counts as resident.
    pub(super) opens: u64,
    pub(super) is_parked: bool,
}

impl Backed {
    /// Counts one more entry.
    pub(super) fn add(&mut self, len: u32) {
        self.segments += 1;
        self.cost += cost(len);
    }
}

impl SlabTable {
    /// Returns the state of `file`. A new one counts as open, because it may have been recovered.
    pub(super) fn backed_of(&mut self, file: &Arc<BackingFile>) -> &mut Backed {
        let new = || Backed {
            file: file.clone(),
            segments: 0,
            cost: 0,
            is_ready: false,
            is_assembling: false,
            opens: 1,
            is_parked: false,
        };
        self.backed.entry(file.content).or_insert_with(new)
    }

    /// Returns the state of `file`, unless it has been retired.
    pub(super) fn live(&mut self, file: &Arc<BackingFile>) -> Option<&mut Backed> {
        self.backed.get_mut(&file.content).filter(|backed| Arc::ptr_eq(&backed.file, file))
    }

    /// Returns the entries in the backing file of `content`, in order.
    pub(super) fn entries_in(&self, content: ContentId) -> Vec<Arc<SlabEntry>> {
        let find = |index| {
            let keys = [content, twin(content)].map(|content| SegmentKey { content, index });
            keys.iter().find_map(|key| self.find(key).filter(|entry| entry.backing.is_some())).cloned()
        };
        (0..self.backed.get(&content).map_or(0, |backed| backed.segments)).filter_map(find).collect()
    }

    /// Removes all entries of `file`.
    pub(super) fn retire(&mut self, file: &Arc<BackingFile>) {
        if self.live(file).is_none() {
            return;
        }
        let entries = self.entries_in(file.content);
        let Some(backed) = self.backed.remove(&file.content) else { return };
        for entry in &entries {
            drop(self.unlink(&entry.key));
        }
        self.resident += if backed.opens > 0 { backed.cost } else { 0 };
        self.retired.push(backed);
    }

    /// Parks the backing file of the victim in `slot` if it must stay, and returns whether it did.
    pub(super) fn park_if_needed(&mut self, slot: u32) -> bool {
        let Some(file) = self.slots[slot as usize].as_ref().and_then(|entry| entry.backing.clone()) else {
            return false;
        };
        let entries = self.entries_in(file.content);
        let unpinned = Vec::from_iter(entries.iter().filter(|entry| !entry.pinned.load(Relaxed)));
        // A reader keeps the whole file on disk. The table and `entries` hold two references.
        let is_read = entries.iter().any(|entry| Arc::strong_count(entry) > 2);
        let backed = self.backed_of(&file);
        backed.is_parked = backed.opens > 0 || backed.is_assembling || is_read || unpinned.len() < entries.len();
        let is_parked = backed.is_parked;
        if is_parked {
            for entry in &unpinned {
                self.policy.park(entry.slot);
            }
        }
        is_parked
    }

    /// Lets the policy see the entries of a parked file again, as recently read ones.
    pub(super) fn unpark(&mut self, content: ContentId) {
        for entry in self.entries_in(content).iter().filter(|entry| !entry.pinned.load(Relaxed)) {
            self.policy.remove(entry.slot, cost(entry.len));
            self.policy.insert(entry.slot, entry.candidate());
        }
    }
}
