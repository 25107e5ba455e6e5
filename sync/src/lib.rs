//! Makes one tree a copy of another, or fills a mirror (decision 0045).
//!
//! A run keeps no state. It compares both sides, and each file appears whole or not at all. The
//! next run therefore continues where this one was interrupted.
//!
//! - `side` finds the top of each tree.
//! - `compare` walks both trees, and `delete` removes what the source lacks.
//! - `mirror` finds the versions that a mirror lacks.
//! - `transfer` copies and verifies one file, here or on a worker. `attributes` sets the rest,
//!   as far as `rights` allows.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod attributes;
mod compare;
mod delete;
mod filter;
mod mirror;
mod rights;
mod side;
mod transfer;

pub use filter::PathFilter;
pub use mirror::Versions;
pub use side::SyncSide;
pub use transfer::Transfer;

use bytes::Bytes;
use efc_common::id::ContentId;
use efc_common::node::Time;
use efc_common::ring::RingKey;
use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Semaphore;

/// How long the workers may take to drop their listings of the destination.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(5);

/// What a run does about one path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncAction {
    /// Copies a file or a link.
    Copy,
    /// Creates a directory, or sets the mode, owner or time of something whose content is right.
    Update,
    /// Deletes what the source lacks.
    Delete,
    /// Nothing, because the file is the same on both sides.
    Keep,
}

/// Follows a run. Paths have the form `/a/b`.
pub trait Observer: Sync {
    /// Reports a file of this size that has to be copied.
    fn found(&self, bytes: u64);
    /// Reports that no more files will be found.
    fn all_found(&self);
    /// Reports further bytes that have been copied.
    fn copied(&self, bytes: u64);
    /// Reports what has been done, or what a dry run would do.
    fn acted(&self, action: SyncAction, path: &[u8]);
    /// Reports a failure. The run goes on with the other paths.
    fn failed(&self, path: &[u8], error: &Error);
}

/// The settings of a run.
#[derive(Debug, Clone, Default)]
pub struct SyncOptions {
    /// Changes nothing.
    pub dry_run: bool,
    /// Deletes what the source lacks, unless anything has failed or the source has no file.
    pub delete: bool,
    /// Compares the content of files that have the same size, instead of their times.
    pub checksum: bool,
    /// What to look at on both sides.
    pub filter: PathFilter,
    /// How many files are copied at a time.
    pub concurrency: usize,
}

/// One run.
pub struct SyncRun<'a> {
    from: &'a SyncSide,
    to: &'a SyncSide,
    options: &'a SyncOptions,
    observer: &'a dyn Observer,
    turns: Semaphore,
    /// The files that the source has, whether or not they are copied.
    files: AtomicU64,
    samples: Mutex<Vec<delete::Sample>>,
    has_failed: AtomicBool,
    has_warned: AtomicBool,
    /// The large objects that were written. An earlier attempt may have left parts of them.
    uploaded: Mutex<HashSet<Bytes>>,
}

impl<'a> SyncRun<'a> {
    /// Prepares a run.
    ///
    /// # Errors
    /// Fails if the destination is read-only, or if one side contains the other.
    pub fn new(
        from: &'a SyncSide,
        to: &'a SyncSide,
        options: &'a SyncOptions,
        observer: &'a dyn Observer,
    ) -> Result<Self> {
        if to.origin.tree.is_none() && to.origin.objects.is_none() {
            return Err(Error::new(Kind::Unsupported, format!("{}:// cannot be written to", to.spec.kind.scheme())));
        }
        let (source, destination) = (from.place(), to.place());
        if source.contains(&destination) || destination.contains(&source) {
            let text =
                format!("{} and {} overlap; choose a destination beside the source", source.url(), destination.url());
            return Err(Error::new(Kind::Invalid, text));
        }
        let (turns, (files, samples, has_failed, has_warned, uploaded)) =
            (Semaphore::new(options.concurrency.max(1)), Default::default());
        Ok(SyncRun { from, to, options, observer, turns, files, samples, has_failed, has_warned, uploaded })
    }

    fn note<T>(&self, path: &[u8], outcome: Result<T>) -> Option<T> {
        let failed = |e: &Error| {
            self.has_failed.store(true, Relaxed);
            self.observer.failed(path, e);
        };
        outcome.inspect_err(failed).ok()
    }

    /// Awaits `work` unless this is a dry run, and reports it.
    async fn act(&self, action: SyncAction, path: &[u8], work: impl Future<Output = Result<()>>) -> Result<()> {
        if !self.options.dry_run {
            work.await?;
        }
        self.observer.acted(action, path);
        Ok(())
    }

    /// Returns whether the run may delete. A source that looks empty may only have lost its mount.
    fn may_delete(&self) -> Result<bool> {
        if self.options.delete && self.files.load(Relaxed) == 0 && !self.has_failed.load(Relaxed) {
            let text = format!(
                "{} has no files, so nothing was deleted; check the source and the filters",
                self.from.place().url()
            );
            return Err(Error::new(Kind::NotFound, text));
        }
        if self.options.delete && self.has_failed.load(Relaxed) {
            tracing::warn!("nothing is deleted, because some paths have failed");
        }
        Ok(self.options.delete && !self.has_failed.load(Relaxed))
    }

    /// Copies a file on a worker. If that fails, this process tries it, and its error counts.
    async fn copy(&self, path: &[u8], order: Transfer) -> Result<()> {
        let Transfer { file, dir, name, is_bare, kept_acls, .. } = &order;
        let size = file.attr.size;
        self.observer.found(size);
        let work = async {
            let Time { secs, nanos } = file.attr.mtime;
            if nanos == 0 && Time::now().secs.abs_diff(secs) <= 1 && !is_bare {
                // No later run would notice a change within the same second.
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
            if let Some(objects) = self.to.origin.objects.as_ref().filter(|_| size > transfer::CHUNK_BYTES) {
                self.uploaded.lock().insert(objects.child(dir, name, false)?);
            }
            let workers = self.from.workers.as_ref().zip(self.to.workers.as_ref());
            if let Some((workers, destination)) = workers.filter(|_| kept_acls.is_empty()) {
                let (remote, key) = (order.another_attempt(), RingKey::block(ContentId::of(&[dir, name]), 0));
                let Err(e) = workers.transfer(key, remote.to_wire(destination.describe_source().await?)).await else {
                    self.observer.copied(size);
                    return Ok(());
                };
                if !self.has_warned.swap(true, Relaxed) {
                    tracing::warn!(error = %e, "a worker could not copy a file; this process copies such files itself");
                }
                remote.remove_temporary(&self.to.origin).await;
            }
            order.run(&self.from.origin, &self.to.origin, &|bytes| self.observer.copied(bytes)).await
        };
        self.act(SyncAction::Copy, path, work).await
    }

    /// Aborts the uploads of attempts that have died, and tells the workers about the changes.
    async fn finish(&self) {
        let Some(objects) = self.to.origin.objects.as_ref().filter(|_| !self.options.dry_run) else { return };
        let uploaded = std::mem::take(&mut *self.uploaded.lock());
        let abort = async {
            for upload in objects.open_uploads().await?.iter().filter(|upload| uploaded.contains(&upload.locator)) {
                objects.abort(&upload.locator, &upload.id).await?;
            }
            Ok::<_, Error>(())
        };
        if !uploaded.is_empty()
            && let Err(e) = abort.await
        {
            tracing::warn!(error = %e, "cannot look for unfinished uploads");
        }
        if let Some(workers) = &self.to.workers {
            drop(tokio::time::timeout(NOTICE_TIMEOUT, workers.changed(&self.to.spec.path.clone().into(), true)).await);
        }
    }
}
