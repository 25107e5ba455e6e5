//! Renames directories on an object store by copying every key and then deleting the originals.
//!
//! A journal object, `.efc/rename-ID` in the mount's root, records the source, target and phase.
//! Recovery after a crash therefore leaves either the old tree or the new one:
//!
//! - In phase `copying` the source is complete, so recovery deletes the copies.
//! - In phase `copied` the target is complete, so recovery deletes the rest of the source.
//!
//! The renaming mount (the owner) rewrites the journal every few seconds as a heartbeat. Each write
//! is conditional on the journal's previous version. Another mount claims an abandoned journal with
//! the same conditional write. If the old owner is still copying, its next write of the journal
//! fails, so it never deletes a source key. On a store without conditional writes (OSS), the
//! version is checked just before the write instead.
//!
//! Keys that other clients create below the source during the rename are not moved.

use super::file::{FileInner, FileState, ObjectHandle};
use super::journal::JournalStatus;
use super::paths::exists;
use super::rename_gate::RenameGuard;
use super::{Core, ObjectTree, absent_is_none, directory, meta};
use bytes::Bytes;
use efc_backend::objects::Condition;
use efc_common::node::Node;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The name prefix of rename journals.
const KIND: &str = "rename-";
const CONCURRENT_COPIES: usize = 32;
/// How often the owner rewrites its journal.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// A journal without a heartbeat for this long is abandoned.
pub(super) const DEAD_AFTER: Duration = Duration::from_secs(60);
/// The number of keys per delete request.
const BATCH: usize = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Phase {
    Copying,
    Copied,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct RenameRecord {
    source: Vec<u8>,
    target: Vec<u8>,
    phase: Phase,
    /// A random value, so that every write produces a new object version.
    beat: u64,
}

/// A rename journal that this mount owns.
struct Journal {
    locator: Bytes,
    version: Bytes,
    record: RenameRecord,
    written: Instant,
}

impl Journal {
    async fn begin(core: &Core, source: &Bytes, target: &Bytes) -> Result<Journal> {
        let locator = core.new_journal(KIND);
        let record = RenameRecord { source: source.to_vec(), target: target.to_vec(), phase: Phase::Copying, beat: 0 };
        let mut journal = Journal { locator, version: Bytes::new(), record, written: Instant::now() };
        journal.write(core, &Condition::Absent).await?;
        Ok(journal)
    }

    async fn write(&mut self, core: &Core, condition: &Condition) -> Result<()> {
        self.record.beat = rand::random();
        self.version = core.put_journal(&self.locator, &self.record, condition).await?;
        self.written = Instant::now();
        Ok(())
    }

    /// Rewrites the journal if a heartbeat is due. Fails with [`Kind::Conflict`] if another mount
    /// has claimed it.
    async fn beat(&mut self, core: &Core) -> Result<()> {
        if self.written.elapsed() < HEARTBEAT_INTERVAL {
            return Ok(());
        }
        let ours = Condition::Version(self.version.clone());
        self.write(core, &ours).await
    }

    async fn advance(&mut self, core: &Core, phase: Phase) -> Result<()> {
        self.record.phase = phase;
        let ours = Condition::Version(self.version.clone());
        self.write(core, &ours).await
    }

    async fn end(self, core: &Core) -> Result<()> {
        Core::check_deleted(core.objects.delete(&[self.locator]).await?)
    }
}

/// The keys that were copied, with their versions.
type Copied = HashMap<Bytes, Bytes>;

/// Replaces the prefix `from` of `key` with `to`.
fn moved_key(key: &Bytes, from: &[u8], to: &[u8]) -> Bytes {
    [to, key.strip_prefix(from).unwrap_or(key)].concat().into()
}

impl Core {
    /// Renames a directory. Returns its new node and a guard that blocks operations below its old
    /// location. Drop the guard once the new location has been recorded.
    pub(super) async fn rename_directory(
        self: &Arc<Self>,
        from: (&Bytes, &[u8]),
        to: (&Bytes, &[u8]),
        no_replace: bool,
    ) -> Result<(Node, Option<RenameGuard<'_>>)> {
        let (source, target) = (self.objects.child(from.0, from.1, true)?, self.objects.child(to.0, to.1, true)?);
        if source == target {
            return Ok((directory(&source), None));
        }
        if target.starts_with(&source) {
            return Err(Error::new(Kind::Invalid, "a directory cannot be moved below itself"));
        }
        self.backend.getattr(&source).await?;
        if no_replace && absent_is_none(self.backend.getattr(&target).await)?.is_some() {
            return Err(exists());
        }
        if !self.is_empty(&target).await? {
            return Err(Error::new(Kind::NotEmpty, "the target is a directory that is not empty"));
        }
        self.commit_all(self.names.dirty_files_below(&source)).await?;
        self.keep_dir(from.0).await?;
        let closed = self.move_keys(&source, &target).await?;
        self.metadata_cache.touch_dir(from.0);
        self.metadata_cache.touch_dir(to.0);
        let marker = self.marker(&target).await?.unwrap_or_default();
        let node = meta::apply(directory(&target), &marker);
        self.names.set_removed(from.0, &Bytes::copy_from_slice(from.1));
        self.names.set_present(to.0, &Bytes::copy_from_slice(to.1), node.clone());
        Ok((node, Some(closed)))
    }

    async fn move_keys(self: &Arc<Self>, source: &Bytes, target: &Bytes) -> Result<RenameGuard<'_>> {
        let mut journal = Journal::begin(self, source, target).await?;
        let mut copied = Copied::new();
        let mut closed = match self.copy_and_follow(&mut journal, source, target, &mut copied).await {
            Ok(closed) => closed,
            Err(e) if journal.record.phase == Phase::Copying => {
                // Roll back, as recovery would.
                let undone = self.remove_duplicates(target, source).await;
                if undone.is_ok() && !e.is(Kind::Conflict) {
                    journal.end(self).await?;
                }
                return Err(e);
            }
            Err(e) => return Err(e),
        };
        for batch in copied.into_keys().collect::<Vec<_>>().chunks(BATCH) {
            Core::check_deleted(self.objects.delete(batch).await?)?;
            journal.beat(self).await?;
        }
        journal.end(self).await?;
        closed.is_moved = true;
        Ok(closed)
    }

    /// Copies everything below `source`, and points all open files at the copies.
    ///
    /// Copying a large directory is slow, so the first pass allows concurrent changes. The
    /// directory is then blocked, and a second pass copies the keys that changed in the meantime.
    async fn copy_and_follow(
        self: &Arc<Self>,
        journal: &mut Journal,
        source: &Bytes,
        target: &Bytes,
        copied: &mut Copied,
    ) -> Result<RenameGuard<'_>> {
        let begun = Instant::now();
        let mut is_whole = self.copy_below(journal, source, target, copied).await?;
        let closed = self.rename_gate.close(source, target).await;
        let files = self.files_below(source);
        let mut locked = Vec::with_capacity(files.len());
        for file in &files {
            let mut inner = file.state.inner.lock().await;
            // A writer may hold the next file's lock while it waits for local staging space. Commit
            // (upload) this file first to free its space, or both tasks would be stuck.
            file.commit(&mut inner).await?;
            journal.beat(self).await?;
            locked.push(inner);
        }
        if let Some(changed) = self.names.changed_below(source, begun) {
            copied.retain(|key, _| !changed.contains(key));
            is_whole = false;
        }
        if !is_whole && !self.copy_below(journal, source, target, copied).await? {
            return Err(Error::new(Kind::Busy, "other mounts are changing files below the directory"));
        }
        journal.advance(self, Phase::Copied).await?;
        for dir in [source, target] {
            self.metadata_cache.invalidate_dir(dir);
            self.names.invalidate_subtree(dir);
        }
        for (file, mut inner) in files.iter().zip(locked) {
            self.follow(&file.state, &mut inner, source, target);
        }
        Ok(closed)
    }

    /// Updates the keys of an open or dirty file after its directory was renamed.
    fn follow(&self, file: &Arc<FileState>, inner: &mut FileInner, source: &Bytes, target: &Bytes) {
        if inner.removed || !inner.locator.starts_with(source) {
            return;
        }
        let was = inner.locator.clone();
        inner.locator = moved_key(&was, source, target);
        inner.dir = moved_key(&inner.dir, source, target);
        let now = inner.locator.clone();
        inner.base.iter_mut().for_each(|base| base.locator = now.clone());
        // A clean file reloads the copy's metadata on its next use.
        inner.loaded = inner.is_dirty();
        self.rekey(&was, file, inner);
    }

    /// Updates caches and open files after another mount renamed a directory.
    pub(super) fn renamed_elsewhere(self: &Arc<Self>, source: &Bytes, target: &Bytes) {
        for dir in [source, target] {
            self.metadata_cache.invalidate(dir, None);
            self.names.invalidate_subtree(dir);
        }
        for file in self.files_below(source) {
            if let Ok(mut inner) = file.state.inner.try_lock() {
                self.follow(&file.state, &mut inner, source, target);
                continue;
            }
            let (core, source, target) = (self.clone(), source.clone(), target.clone());
            tokio::spawn(async move {
                let mut inner = file.state.inner.lock().await;
                core.follow(&file.state, &mut inner, &source, &target);
            });
        }
    }

    /// Returns handles to the open or dirty files below `dir`, in key order.
    fn files_below(self: &Arc<Self>, dir: &Bytes) -> Vec<ObjectHandle> {
        let files = self.files.lock();
        let mut below: Vec<_> = files.iter().filter(|(key, _)| key.starts_with(dir)).collect();
        below.sort_by_key(|(key, _)| *key);
        below.into_iter().map(|(_, file)| ObjectHandle::new(self.clone(), file.clone())).collect()
    }

    /// Copies the keys below `source`, skipping the versions in `copied`, and updates `copied`.
    ///
    /// Earlier copies of keys that no longer exist are deleted. Returns false if a file was missed
    /// because it changed concurrently.
    async fn copy_below(
        &self,
        journal: &mut Journal,
        source: &Bytes,
        target: &Bytes,
        copied: &mut Copied,
    ) -> Result<bool> {
        let mut before = std::mem::take(copied);
        let is_whole = AtomicBool::new(true);
        let mut from = None;
        loop {
            let page = self.objects.keys_below(source, from).await?;
            if let Some((key, why)) = page.hidden.first() {
                let text = format!("a key in the directory cannot be moved: {}: {why}", key.escape_ascii());
                return Err(Error::new(Kind::Unsupported, text));
            }
            let has_failed = &AtomicBool::new(false);
            let is_whole = &is_whole;
            let copies = page.entries.into_iter().map(|e| {
                let node = e.node;
                let is_copied = before.remove(&node.locator).is_some_and(|version| version == node.version);
                async move {
                    if has_failed.load(Relaxed) {
                        return Ok(None);
                    }
                    let to = moved_key(&node.locator, source, target);
                    let done = if is_copied { Ok(()) } else { self.copy_key(&node, &to).await };
                    match done {
                        Ok(()) => Ok(Some((node.locator, node.version))),
                        Err(e) if e.is(Kind::Stale) || e.is(Kind::NotFound) => {
                            is_whole.store(false, Relaxed);
                            Ok(None)
                        }
                        Err(e) => Err(e),
                    }
                }
            });
            let mut copies = stream::iter(copies).buffer_unordered(CONCURRENT_COPIES);
            let mut failed = None;
            // After a failure, wait for the copies in flight. The caller's rollback would miss a
            // copy that completes later.
            while let Some(done) = copies.next().await {
                match done {
                    Ok(key) => copied.extend(key),
                    Err(e) => drop(failed.get_or_insert(e)),
                }
                if failed.is_none() {
                    failed = journal.beat(self).await.err();
                }
                has_failed.store(failed.is_some(), Relaxed);
            }
            if let Some(e) = failed {
                return Err(e);
            }
            from = page.next;
            if from.is_none() {
                break;
            }
        }
        let gone: Vec<Bytes> = before.into_keys().map(|key| moved_key(&key, source, target)).collect();
        for batch in gone.chunks(BATCH) {
            Core::check_deleted(self.objects.delete(batch).await?)?;
        }
        Ok(is_whole.into_inner())
    }

    async fn copy_key(&self, node: &Node, to: &Bytes) -> Result<()> {
        let from = &node.locator;
        // An empty object whose key ends with a slash is the marker of a directory. The locator of
        // such an object is its key followed by a NUL byte.
        let dir = from.strip_suffix(b"\0").filter(|key| key.ends_with(b"/") && node.attr.size == 0);
        let Some(dir) = dir else {
            return self.objects.copy((from, &node.version), to, None, &Condition::Any).await.map(drop);
        };
        // SeaweedFS cannot copy markers, so write a new marker instead.
        let metadata = self.marker(&from.slice_ref(dir)).await?.unwrap_or_default();
        self.objects.put(to, Vec::new(), &metadata, &Condition::Any).await.map(drop)
    }

    async fn all_below(&self, dir: &Bytes) -> Result<Vec<Bytes>> {
        Ok(self.nodes_below(dir).await?.into_iter().map(|n| n.locator).collect())
    }

    /// Deletes each key below `of` that also exists, with the same relative path, below `keep`.
    async fn remove_duplicates(&self, of: &Bytes, keep: &Bytes) -> Result<()> {
        let kept: HashSet<Bytes> = self.all_below(keep).await?.iter().map(|k| moved_key(k, keep, of)).collect();
        let doubles: Vec<Bytes> = self.all_below(of).await?.into_iter().filter(|k| kept.contains(k)).collect();
        for batch in doubles.chunks(BATCH) {
            Core::check_deleted(self.objects.delete(batch).await?)?;
        }
        Ok(())
    }

    /// Completes or rolls back the rename in an abandoned journal. Returns false if its owner
    /// appears to be alive.
    async fn recover(&self, locator: &Bytes, dead_after: Duration) -> Result<bool> {
        let (version, text) = match self.find_journal(locator, dead_after).await? {
            JournalStatus::Gone => return Ok(true),
            JournalStatus::Alive => return Ok(false),
            JournalStatus::Dead { version, text, .. } => (version, text),
        };
        let record: RenameRecord = serde_json::from_slice(&text)
            .map_err(|e| Error::new(Kind::Corrupt, "cannot parse a rename journal").caused_by(e))?;
        let (source, target) = (Bytes::from(record.source.clone()), Bytes::from(record.target.clone()));
        if !source.starts_with(&self.root) || !target.starts_with(&self.root) || source == target {
            return Err(Error::new(Kind::Corrupt, "a journal names keys outside the mount"));
        }
        let mut journal = Journal { locator: locator.clone(), version, record, written: Instant::now() };
        let phase = journal.record.phase;
        journal.advance(self, phase).await?;
        let finished = phase == Phase::Copied;
        tracing::info!(source = %source.escape_ascii(), target = %target.escape_ascii(), finished, "recovering an interrupted rename");
        match phase {
            Phase::Copying => self.remove_duplicates(&target, &source).await?,
            Phase::Copied => self.remove_duplicates(&source, &target).await?,
        }
        for dir in [&source, &target] {
            self.metadata_cache.invalidate_dir(dir);
            self.names.invalidate_subtree(dir);
        }
        journal.end(self).await?;
        Ok(true)
    }
}

impl ObjectTree {
    /// Recovers the directory renames that a previous process of this mount left unfinished.
    ///
    /// # Errors
    /// Returns the store's error, or [`Kind::Corrupt`] for an invalid journal.
    pub async fn recover_own_renames(&self) -> Result<()> {
        let core = &self.core;
        let own = core.own_journals(KIND);
        for locator in core.all_below(&core.journals("")).await?.iter().filter(|k| k.starts_with(&own)) {
            core.recover(locator, Duration::ZERO).await?;
        }
        Ok(())
    }

    /// Recovers the directory renames that have had no heartbeat for `dead_after`. Returns the
    /// number of renames that were skipped because they may still be running.
    ///
    /// # Errors
    /// Returns the store's error, or [`Kind::Corrupt`] for an invalid journal.
    pub async fn recover_renames(&self, dead_after: Duration) -> Result<usize> {
        let core = &self.core;
        let prefix = core.journals(KIND);
        let mut left = 0;
        for locator in core.all_below(&core.journals("")).await?.iter().filter(|k| k.starts_with(&prefix)) {
            left += usize::from(!core.recover(locator, dead_after).await?);
        }
        Ok(left)
    }

    /// Recovers abandoned renames and uploads at mount time, and starts the heartbeat of the ledger
    /// (this mount's record of open uploads). Recovery repeats in the background until no journals
    /// of other mounts remain.
    pub async fn recover(&self, tasks: &TaskGroup) {
        tasks.spawn(self.clone().run_ledger_heartbeat());
        if self.recover_once().await {
            return;
        }
        let tree = self.clone();
        tasks.spawn(async move {
            loop {
                tokio::time::sleep(DEAD_AFTER).await;
                if tree.recover_once().await {
                    return;
                }
            }
        });
    }

    /// Runs one round of recovery and logs failures. Returns true if nothing is left to recover.
    async fn recover_once(&self) -> bool {
        let renamed = self.recover_renames(DEAD_AFTER).await;
        let renamed = renamed.inspect_err(|e| tracing::warn!(error = %e, "cannot recover an interrupted rename"));
        let swept = self.sweep_uploads(DEAD_AFTER).await;
        let swept = swept.inspect_err(|e| tracing::warn!(error = %e, "cannot abort the uploads of dead mounts"));
        matches!((renamed, swept), (Ok(0), Ok(0)))
    }
}

/// Simulates a rename that was interrupted before it deleted anything.
#[cfg(test)]
pub(super) async fn interrupt_rename(core: &Core, source: &Bytes, target: &Bytes, copied: bool) {
    let mut journal = Journal::begin(core, source, target).await.expect("journal");
    core.copy_below(&mut journal, source, target, &mut Copied::new()).await.expect("copies");
    if copied {
        journal.advance(core, Phase::Copied).await.expect("advance");
    }
}
