//! Makes one tree a copy of another, or fills a mirror (decision 0045).
//!
//! A run keeps no state. It compares both sides, and each file appears whole or not at all. The
//! next run therefore continues where this one was interrupted.
//!
//! - `side` finds the top of each tree, and `links` follows the links of the source.
//! - `compare` walks both trees, and `delete` removes what the source lacks.
//! - `mirror` finds the versions that a mirror lacks.
//! - `transfer` copies and verifies one file, here or on a worker. `download` reads it, and
//!   `attributes` sets the rest, as far as `rights` allows.
//! - `undo` brings back what a bucket with versioning once had.
//! - `gate` takes the leases and the quota for each change to a dataset.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod attributes;
mod compare;
mod delete;
mod download;
mod filter;
mod gate;
mod links;
mod mirror;
mod rights;
mod side;
mod transfer;
mod undo;

pub use filter::PathFilter;
pub use mirror::Versions;
pub use side::{SyncSide, TreeAddress};
pub use tokio_util::sync::CancellationToken;
pub use transfer::Transfer;
pub use undo::{check_undo, undo};

use bytes::Bytes;
use efc_common::id::ContentId;
use efc_common::node::{FileKind, Node, Time};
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

/// What is worth knowing about a path, although it has not failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remark {
    /// It has left the source since it was listed.
    Vanished,
    /// It was downloaded from a store that has no checksum for it.
    Unverified,
    /// It is a symbolic link to something that is not copied.
    LeavesTree,
}

/// Follows a run. Paths have the form `/a/b`.
pub trait Observer: Sync {
    /// Reports a file of this size that has to be copied.
    fn found(&self, bytes: u64);
    /// Reports that no more files will be found.
    fn all_found(&self);
    /// Reports further bytes that have been copied.
    fn copied(&self, bytes: u64);
    /// Takes back a file that was found, and the bytes of it that were copied.
    fn given_up(&self, bytes: u64, copied: u64);
    /// Reports a remark.
    fn remarked(&self, remark: Remark, path: &[u8]);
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
    /// Accepts a download that differs from the source's checksum.
    pub ignores_checksums: bool,
    /// Ends the run as soon as it has removed its unfinished copies.
    pub stop: CancellationToken,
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
    /// Limits the files that are compared, as `copies` limits those that are copied.
    turns: Semaphore,
    copies: Semaphore,
    /// The files that the source has, whether or not they are copied.
    files: AtomicU64,
    samples: Mutex<Vec<delete::Sample>>,
    has_failed: AtomicBool,
    has_warned: AtomicBool,
    /// Whether a path has vanished.
    has_missed: AtomicBool,
    /// The large objects that were written. An earlier attempt may have left parts of them.
    uploaded: Mutex<HashSet<Bytes>>,
}

/// Returns whether a change of either tree since its listing can explain `e`.
fn is_race(e: &Error) -> bool {
    matches!(e.kind(), Kind::NotFound | Kind::Stale | Kind::NotADirectory | Kind::AlreadyExists | Kind::Conflict)
}

/// Returns whether the time of `file` has whole seconds, and a change at `now` could keep it.
fn may_change_unnoticed(file: &Node, now: Time) -> bool {
    file.attr.mtime.nanos == 0 && now.secs.abs_diff(file.attr.mtime.secs) <= 1
}

impl<'a> SyncRun<'a> {
    /// Prepares a run.
    ///
    /// # Errors
    /// Fails if the destination is read-only, if one side contains the other, or if a single file
    /// is to decide what is deleted.
    pub fn new(
        from: &'a SyncSide,
        to: &'a SyncSide,
        options: &'a SyncOptions,
        observer: &'a dyn Observer,
    ) -> Result<Self> {
        if to.origin.tree.is_none() && to.origin.objects.is_none() {
            return Err(Error::new(Kind::Unsupported, format!("{}:// cannot be written to", to.spec.kind.scheme())));
        }
        let source = from.place();
        let destination = to.place();
        if from.only.is_some() && options.delete {
            return Err(Error::new(Kind::Invalid, "--delete needs a directory as the source, but this is a file"));
        }
        let overlaps = [source.contains(&destination), destination.contains(&source)];
        // A snapshot does not change with its source.
        let is_live = !from.origin.backend.capabilities().is_index;
        if is_live && (overlaps == [true; 2] || from.only.is_none() && overlaps.contains(&true)) {
            let text =
                format!("{} and {} overlap; choose a destination beside the source", source.url(), destination.url());
            return Err(Error::new(Kind::Invalid, text));
        }
        Ok(SyncRun::unchecked(from, to, options, observer))
    }

    fn unchecked(from: &'a SyncSide, to: &'a SyncSide, options: &'a SyncOptions, observer: &'a dyn Observer) -> Self {
        let [turns, copies] = [(); 2].map(|()| Semaphore::new(options.concurrency.max(1)));
        SyncRun {
            from,
            to,
            options,
            observer,
            turns,
            copies,
            files: AtomicU64::default(),
            samples: Mutex::default(),
            has_failed: AtomicBool::default(),
            has_warned: AtomicBool::default(),
            has_missed: AtomicBool::default(),
            uploaded: Mutex::default(),
        }
    }

    fn check_stop(&self) -> Result<()> {
        if self.options.stop.is_cancelled() { Err(download::interrupted()) } else { Ok(()) }
    }

    fn note<T>(&self, path: &[u8], outcome: Result<T>) -> Option<T> {
        let failed = |e: &Error| {
            self.has_failed.store(true, Relaxed);
            if !e.is(Kind::Cancelled) || self.check_stop().is_ok() {
                self.observer.failed(path, e);
            }
        };
        outcome.inspect_err(failed).ok()
    }

    fn vanished(&self, path: &[u8]) {
        self.has_missed.store(true, Relaxed);
        self.observer.remarked(Remark::Vanished, path);
    }

    /// Awaits `work` unless this is a dry run, and reports it.
    async fn act(&self, action: SyncAction, path: &[u8], work: impl Future<Output = Result<()>>) -> Result<()> {
        self.check_stop()?;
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
        self.check_stop()?;
        if !self.options.filter.is_empty() && self.files.load(Relaxed) == 0 {
            tracing::warn!("no file matches the filters");
        }
        if self.options.delete && self.has_failed.load(Relaxed) {
            tracing::warn!("nothing is deleted, because some paths have failed");
        }
        Ok(self.options.delete && !self.has_failed.load(Relaxed))
    }

    /// Copies a file on a worker. If that fails, this process tries it, and its error counts.
    /// Returns whether the source had a checksum.
    async fn transfer(&self, order: &Transfer, progress: &(dyn Fn(u64) + Sync)) -> Result<bool> {
        let stop = &self.options.stop;
        let workers = self.from.workers.as_ref().zip(self.to.workers.as_ref());
        if let Some((workers, destination)) = workers
            && order.suits_worker(&self.to.origin)
        {
            let remote = order.another_attempt();
            let key = RingKey::block(ContentId::of(&[&order.dir, &order.name]), 0);
            let request = workers.transfer(key, remote.to_wire(destination.describe_source().await?));
            // The worker stops when this process goes away.
            let e = match stop.run_until_cancelled(request).await.ok_or_else(download::interrupted)? {
                Ok((is_verified, held)) => {
                    progress(order.file.attr.size);
                    if let Some(held) = held {
                        remote.publish(&self.to.origin, held, stop).await?;
                    }
                    return Ok(is_verified);
                }
                Err(e) => e,
            };
            if !is_race(&e) && !self.has_warned.swap(true, Relaxed) {
                tracing::warn!(error = %e, "a worker could not copy a file; this process copies such files itself");
            }
            remote.remove_temporary(&self.to.origin).await;
        }
        order.run((&self.from.origin, &self.to.origin), stop, progress).await.map(|(is_verified, _)| is_verified)
    }

    /// Copies a file, and once more if its bytes were damaged on the way.
    async fn copy(&self, path: &[u8], mut order: Transfer) -> Result<()> {
        // A mirror has checksums of its own, and its source may be down.
        order.ignores_checksums = self.options.ignores_checksums || self.from.spec.mirror.is_some();
        let Transfer { file, dir, name, is_bare, .. } = &order;
        let copied = AtomicU64::new(0);
        let size = file.attr.size;
        let observer = self.observer;
        observer.found(size);
        let progress = |bytes| {
            copied.fetch_add(bytes, Relaxed);
            observer.copied(bytes);
        };
        let work = async {
            if may_change_unnoticed(file, Time::now()) && !is_bare {
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
            // The semaphore is never closed.
            let _turn = self.copies.acquire().await;
            self.check_stop()?;
            order.gate.check_quota().await?;
            let is_verified = match self.transfer(&order, &progress).await {
                Err(e) if e.is(Kind::Corrupt) => {
                    observer.given_up(size, copied.swap(0, Relaxed));
                    observer.found(size);
                    let mut afresh = order.clone();
                    afresh.content = None;
                    self.transfer(&afresh, &progress).await?
                }
                outcome => outcome?,
            };
            let is_download = self.from.spec.kind.takes_keys() && file.attr.kind == FileKind::File && size > 0;
            if is_download && !is_verified {
                observer.remarked(Remark::Unverified, path);
            }
            if let Some(objects) = &self.to.origin.objects
                && size > download::CHUNK_BYTES
            {
                self.uploaded.lock().insert(objects.child(dir, name, false)?);
            }
            Ok(())
        };
        self.act(SyncAction::Copy, path, work).await.inspect_err(|_| observer.given_up(size, copied.load(Relaxed)))
    }

    /// Aborts the uploads of attempts that have died, and tells the workers about the changes.
    /// Another run that is still sending one of these files will find the finished copy.
    async fn finish(&self) {
        if self.options.dry_run {
            return;
        }
        let Some(objects) = &self.to.origin.objects else { return };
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
