//! The memory and disk space that the dirty files of a source share.
//!
//! When the memory quota is exhausted, files move to disk. When the disk quota is exhausted, the
//! `pressure` module makes room. If the disk itself is full, files are staged in memory.
//!
//! Three eighths of the memory are for data on its way to the store. Small files have their own
//! part of that, so they never wait for a checkpoint.

use super::dirty_journal::DirtyJournal;
use crate::pending::slots::{SLOT_BYTES, Slots, slot_offset};
use crate::pending::staged_file::{StagedFile, read_whole};
use bytes::Bytes;
use efc_common::limit::ByteBudget;
use efc_common::{Error, Result};
use efc_proto::state;
use efc_trust::at_rest::Secret;
use fs_err::os::unix::fs::OpenOptionsExt;
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::File;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// A disk that was full is tried again after this time.
const FULL_PAUSE: Duration = Duration::from_secs(1);
/// A write to the page cache that takes longer has waited for the disk.
const SLOW_WRITE: Duration = Duration::from_millis(20);
/// How long writes stay off the callers' threads after such a wait.
const SLOW_PAUSE: Duration = Duration::from_secs(1);

/// The memory and disk space that all dirty files of a source share.
pub(super) struct StagingSpace {
    pub(super) dir: PathBuf,
    /// The secret that encrypts staging files. The next mount process inherits it.
    pub(super) secret: Secret,
    pub(super) memory: Quota,
    pub(super) disk: Quota,
    /// For the bodies of uploads up to a slot's size, and for larger ones.
    uploads: [ByteBudget; 2],
    pub(super) slots: Slots,
    /// When a write last failed because the disk itself was full.
    pub(super) full: Mutex<Option<Instant>>,
    /// When a write last kept its caller's thread waiting. Such a write holds this lock.
    slow: Mutex<Option<Instant>>,
    pub(super) freed: watch::Sender<()>,
    /// The journal of dirty files, if failover is enabled.
    journal: OnceLock<Arc<DirtyJournal>>,
}

pub(super) struct Quota {
    pub(super) used: AtomicU64,
    total: AtomicU64,
}

impl Quota {
    pub(super) fn take(&self, bytes: u64) -> bool {
        let fits = |used: u64| used.checked_add(bytes).filter(|n| *n <= self.total.load(Relaxed));
        self.used.try_update(Relaxed, Relaxed, fits).is_ok()
    }

    pub(super) fn release(&self, bytes: u64) {
        self.used.fetch_sub(bytes, Relaxed);
    }
}

/// Divides `memory` bytes among staged data, small uploads and large uploads.
fn divide(memory: u64) -> (u64, [u64; 2]) {
    (memory / 8 * 5, [memory / 16, memory / 16 * 5])
}

impl StagingSpace {
    /// Creates a space of `memory` bytes in memory and `disk` bytes in `dir`. The directory is
    /// created on first use.
    ///
    /// # Errors
    /// Fails if the memfd cannot be created.
    pub(super) fn new(dir: PathBuf, memory: u64, disk: u64) -> Result<Arc<StagingSpace>> {
        Ok(Arc::new(StagingSpace::with(dir, memory, disk, Slots::new()?, Secret::random())))
    }

    /// Like [`Self::new`], but resumes from the previous mount process's memfd and checkpoint.
    ///
    /// # Errors
    /// Fails if the checkpoint's secret is invalid or the memfd cannot be resized.
    pub(super) fn inherited(
        dir: PathBuf,
        memory: u64,
        disk: u64,
        file: File,
        state: &state::Checkpoint,
    ) -> Result<Arc<StagingSpace>> {
        let used = state.dirty_files.iter().filter_map(|d| d.slot).collect();
        let secret = Secret::from_bytes(&state.staging_secret)?;
        Ok(Arc::new(StagingSpace::with(dir, memory, disk, Slots::inherited(file, &used)?, secret)))
    }

    fn with(dir: PathBuf, memory: u64, disk: u64, slots: Slots, secret: Secret) -> StagingSpace {
        let quota = |total| Quota { used: AtomicU64::new(0), total: AtomicU64::new(total) };
        let (memory, uploads) = divide(memory);
        StagingSpace {
            dir,
            secret,
            uploads: uploads.map(ByteBudget::new),
            memory: quota(memory),
            disk: quota(disk),
            slots,
            full: Mutex::default(),
            slow: Mutex::default(),
            freed: watch::Sender::new(()),
            journal: OnceLock::new(),
        }
    }

    /// Changes the quotas, in bytes. Data that is already staged stays until it is committed.
    pub(super) fn resize(&self, memory: u64, disk: u64) {
        let (memory, uploads) = divide(memory);
        for (budget, bytes) in self.uploads.iter().zip(uploads) {
            budget.resize(bytes);
        }
        self.memory.total.store(memory, Relaxed);
        self.disk.total.store(disk, Relaxed);
        self.freed.send_replace(());
    }

    /// Returns a receiver that is notified when space becomes available.
    pub(super) fn freed(&self) -> watch::Receiver<()> {
        self.freed.subscribe()
    }

    /// Returns the secret that the next mount process needs to decrypt the staging files.
    pub(super) fn secret(&self) -> &Secret {
        &self.secret
    }

    /// Returns the memfd, for the supervisor to keep.
    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.slots.file.as_fd()
    }

    /// Starts recording staging changes in `journal`.
    pub(super) fn set_journal(&self, journal: Arc<DirtyJournal>) {
        // This is only called once, at mount time.
        let _ = self.journal.set(journal);
    }

    /// Returns the journal of dirty files, if failover is enabled.
    pub(super) fn journal(&self) -> Option<&Arc<DirtyJournal>> {
        self.journal.get()
    }

    /// Returns whether staged data takes more than half of the memory.
    pub(super) fn is_scarce(&self) -> bool {
        self.memory.used.load(Relaxed) > self.memory.total.load(Relaxed) / 5 * 4
    }

    /// Returns the bytes that staged data leaves unused until memory [is scarce](Self::is_scarce).
    pub(super) fn spare_memory(&self) -> u64 {
        if self.is_scarce() { 0 } else { self.memory.total.load(Relaxed) / 5 }
    }

    /// Returns the budget for the memory that an upload of `bytes` takes.
    pub(super) fn for_uploads(&self, bytes: u64) -> &ByteBudget {
        &self.uploads[usize::from(bytes > SLOT_BYTES)]
    }

    /// Returns whether content is on its way to the store.
    pub(super) fn is_uploading(&self) -> bool {
        self.uploads.iter().any(|budget| budget.used() > 0)
    }

    /// Returns the disk quota, in bytes.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.disk.total.load(Relaxed)
    }

    /// Returns the unused part of the disk quota, in bytes.
    pub(super) fn free_bytes(&self) -> u64 {
        self.disk.total.load(Relaxed).saturating_sub(self.disk.used.load(Relaxed))
    }

    /// Returns whether the disk itself was recently full, regardless of the quota.
    pub(super) fn is_disk_full(&self) -> bool {
        self.full.lock().is_some_and(|at| at.elapsed() < FULL_PAUSE)
    }

    /// Runs a `write` to a staging file at once, or returns `None` if another thread must run it.
    ///
    /// Such a write usually ends in the page cache, and the handoff would cost more than the write.
    /// But a slow disk must not take all the threads that answer requests. Only one at a time may
    /// therefore write, and none does for a while after a slow write.
    pub(super) fn on_this_thread<T>(&self, write: impl FnOnce() -> T) -> Option<T> {
        let mut slow = self.slow.try_lock()?;
        if slow.is_some_and(|at| at.elapsed() < SLOW_PAUSE) {
            return None;
        }
        let begun = Instant::now();
        let written = write();
        *slow = (begun.elapsed() > SLOW_WRITE).then(Instant::now);
        Some(written)
    }

    pub(super) fn read_slot(&self, slot: u32, range: Range<u64>) -> Result<Bytes> {
        let at = slot_offset(slot);
        Ok(read_whole(&self.slots.file, at + range.start..at + range.end)?.into())
    }

    /// Creates an anonymous staging file for the dirty file `number`.
    pub(super) fn file(&self, in_memory: bool, number: u64) -> Result<StagedFile> {
        let encrypted = |file| StagedFile::new(file, &self.secret, number);
        if in_memory {
            let file = memfd_create("efc-dirty", MemfdFlags::CLOEXEC).map_err(std::io::Error::from)?;
            return Ok(encrypted(file.into()));
        }
        let create = || {
            fs_err::create_dir_all(&self.dir)?;
            let path = self.dir.join(format!("dirty-{:016x}", rand::random::<u64>()));
            let file =
                fs_err::File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?.into_file();
            fs_err::remove_file(&path)?;
            Ok::<_, std::io::Error>(file)
        };
        create().map(encrypted).map_err(|e| Error::from(e).with("staging", self.dir.display()))
    }
}
