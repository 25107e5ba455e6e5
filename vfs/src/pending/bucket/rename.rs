//! Renames directories on an object store by copying every key and then deleting the originals.
//! Only a store with a hierarchical namespace moves a directory itself.
//!
//! A copy never replaces an object, and only the versions that were copied are deleted. If another
//! client writes below the target during the rename, the rename fails or merges with those keys. If
//! it writes below the source, its keys stay there. `rename_journal` explains how a rename that
//! breaks off leaves either the old tree or the new one.

use super::entries::exists;
use super::file::{Base, Changes, FileInner, FileState, ObjectHandle};
use super::journal::DEAD_AFTER;
use super::locked::check_unlocked;
use super::offers::Proof;
use super::rename_gate::RenameGuard;
use super::rename_journal::{CONCURRENT_KEYS, Originals, RenameJournal, Stamp, marked_directory, moved_key};
use super::{Core, Rename, absent_is_none, directory, meta, split};
use crate::pending::HeldLocks;
use bytes::Bytes;
use efc_backend::objects::{Condition, MARK, NativeRename};
use efc_backend::tree::RenameMode;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, stream};
use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// How long other mounts wait for the first copy to show the target, before a marker does that.
const FIRST_COPY_TIMEOUT: Duration = Duration::from_secs(1);

fn not_empty() -> Error {
    Error::new(Kind::NotEmpty, "the target is a directory that is not empty")
}

impl Core {
    /// Renames a directory. Returns its new node and a guard that blocks operations below its old
    /// location. Drop the guard once the new location has been recorded.
    pub(super) async fn rename_directory(
        self: &Arc<Self>,
        Rename { from, to, mode, shown, locks, .. }: Rename<'_>,
    ) -> Result<(Node, Option<RenameGuard<'_>>)> {
        let source = self.store.objects.child(from.0, from.1, true)?;
        let target = self.store.objects.child(to.0, to.1, true)?;
        if source == target {
            return Ok((directory(&source), None));
        }
        if target.starts_with(&source) {
            return Err(Error::new(Kind::Invalid, "a directory cannot be moved below itself"));
        }
        let examine = || async {
            let (at_source, at_target, is_empty) = futures::join!(
                self.store.backend.getattr(&source),
                self.store.backend.getattr(&target),
                self.entries.is_empty(&target)
            );
            Ok::<_, Error>((at_source, absent_is_none(at_target)?.is_some(), is_empty?))
        };
        let (mut at_source, mut replaces, mut is_empty) = examine().await?;
        if !is_empty {
            // The target may only hold the copies of an earlier attempt that broke off.
            if let Err(e) = self.renames.recover_between(from.0, to.0, Some(DEAD_AFTER)).await {
                tracing::warn!(error = %e, "cannot recover an interrupted rename");
            }
            (at_source, replaces, is_empty) = examine().await?;
        }
        at_source?;
        if mode == RenameMode::NoReplace && replaces {
            return Err(exists());
        }
        if !is_empty {
            return Err(not_empty());
        }
        // The copies are made at the store, so even a draft must be there first.
        let dirty = self.entries.names.dirty_files_below(&source);
        for file in &dirty {
            self.open_again(file).finish_save().await;
        }
        self.commit_all(dirty).await?;
        self.entries.keep_dir(from.0).await?;
        let marker = self.entries.marker(&source).await?.unwrap_or_default();
        let moved = if replaces { None } else { self.move_natively(from.0, &source, &target, locks).await? };
        let closed = match moved {
            Some(closed) => closed,
            None => {
                let mut journal = self.renames.begin_journal(from.0, to.0, &source, &target, replaces).await?;
                journal.locks = locks;
                *journal.unshown.lock() = shown;
                if replaces {
                    journal.note_shown();
                }
                self.move_keys(&journal).await?
            }
        };
        let node = meta::apply(directory(&target), &marker);
        self.entries.names.set_removed(from.0, &Bytes::copy_from_slice(from.1));
        self.entries.names.set_present(to.0, &Bytes::copy_from_slice(to.1), node.clone());
        Ok((node, Some(closed)))
    }

    /// Lets the store move the directory `source` out of `dir`. Returns `None` if it cannot, or if
    /// a file would lose its locks.
    async fn move_natively(
        self: &Arc<Self>,
        dir: &Bytes,
        source: &Bytes,
        target: &Bytes,
        locks: Option<&dyn HeldLocks>,
    ) -> Result<Option<RenameGuard<'_>>> {
        if self.store.limits().await?.rename != NativeRename::ToFreeNames {
            return Ok(None);
        }
        let mut closed = self.rename_gate.close(source, target).await;
        let moving = async {
            if self.store.has_locked_below(locks, source).await? {
                return Ok(false);
            }
            self.entries.rename_natively(dir, (source, &Bytes::new()), target, &Condition::Absent).await
        };
        closed.is_moved = self.move_with_open_files(source, target, moving).await?;
        Ok(closed.is_moved.then_some(closed))
    }

    async fn move_keys(self: &Arc<Self>, journal: &RenameJournal<'_>) -> Result<RenameGuard<'_>> {
        let moved = async {
            let (mut closed, copied) = self.copy_and_follow(journal).await?;
            let left = journal.delete_originals(&copied).await?;
            if left > 0 {
                let source = journal.source.escape_ascii();
                tracing::warn!(%source, left, "other clients changed keys during a rename; they keep their old names");
            }
            closed.is_moved = true;
            Ok(closed)
        };
        let moved: Result<_> = journal.keep_alive(moved).await;
        if moved.is_ok() {
            journal.end().await?;
        } else if !journal.may_be_committed().await {
            // If this fails too, the journal stays for a later recovery.
            if journal.keep_alive(journal.roll_back(journal.check_owned().is_ok())).await.is_ok() {
                journal.end().await?;
            }
            journal.invalidate();
        }
        moved
    }

    /// Copies everything below the source, commits the journal and points all open files at the
    /// copies.
    ///
    /// Copying a large directory is slow, so the first pass allows concurrent changes. The
    /// directory is then blocked, and a second pass copies the keys that changed in the meantime.
    async fn copy_and_follow(self: &Arc<Self>, journal: &RenameJournal<'_>) -> Result<(RenameGuard<'_>, Originals)> {
        let source = &journal.source;
        let target = &journal.target;
        let _kept = self.entries.names.keep(source);
        let begun = Instant::now();
        let mut copied = Originals::new();
        let is_whole = journal.while_showing(journal.copy_below(&mut copied, &HashSet::new())).await?;
        let closed = self.rename_gate.close(source, target).await;
        let finish = async {
            let changed = self.entries.names.changed_below(source, begun);
            if (changed.is_some() || !is_whole)
                && !journal.copy_below(&mut copied, &changed.unwrap_or_default()).await?
            {
                return Err(Error::new(Kind::Busy, "other mounts are changing files below the directory"));
            }
            journal.commit().await.map(|()| true)
        };
        self.move_with_open_files(source, target, finish).await?;
        Ok((closed, copied))
    }

    /// Runs `moving` while the files below `source` are clean and locked. If it returns true, they
    /// follow to `target`. The caller has closed the rename gate.
    async fn move_with_open_files(
        self: &Arc<Self>,
        source: &Bytes,
        target: &Bytes,
        moving: impl Future<Output = Result<bool>>,
    ) -> Result<bool> {
        self.entries.finish_removals().await?;
        let files = self.files_below(source);
        let mut locked = Vec::with_capacity(files.len());
        for file in &files {
            let mut inner = file.state.inner.lock().await;
            // A writer may hold the next file's lock while it waits for local staging space. Commit
            // (upload) this file first to free its space, or both tasks would be stuck.
            file.commit(&mut inner).await?;
            locked.push(inner);
        }
        if !moving.await? {
            return Ok(false);
        }
        self.entries.invalidate_trees([source, target]);
        for (file, mut inner) in files.iter().zip(locked) {
            self.follow(&file.state, &mut inner, source, target);
        }
        Ok(true)
    }

    /// Updates the keys of an open or dirty file after it or its directory was renamed.
    pub(super) fn follow(&self, file: &Arc<FileState>, inner: &mut FileInner, source: &Bytes, target: &Bytes) {
        // An upload cannot move to another key.
        if inner.is_removed() || !inner.locator.starts_with(source) || inner.extents.has_released() {
            return;
        }
        let was = inner.locator.clone();
        inner.locator = moved_key(&was, source, target);
        match was == source {
            true => (inner.dir, inner.name) = split(target),
            false => inner.dir = moved_key(&inner.dir, source, target),
        }
        let now = inner.locator.clone();
        if let Some(base) = &mut inner.base {
            base.locator = now.clone();
        }
        // A clean file reloads the copy's metadata on its next use.
        if !inner.is_dirty() {
            inner.changes = Changes::Unloaded;
        }
        self.rekey(&was, file, inner);
    }

    /// Updates the open files after another mount has renamed a directory.
    pub(super) fn follow_other_mount(self: &Arc<Self>, source: &Bytes, target: &Bytes) {
        for file in self.files_below(source) {
            if let Ok(mut inner) = file.state.inner.try_lock() {
                self.follow(&file.state, &mut inner, source, target);
                continue;
            }
            let core = self.clone();
            let source = source.clone();
            let target = target.clone();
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
}

impl RenameJournal<'_> {
    fn note_shown(&self) {
        self.unshown.lock().take().inspect(|shown| shown.notify_one());
    }

    /// Runs `copying`, and gives the target a marker if the first copy is slow.
    async fn while_showing<T>(&self, copying: impl Future<Output = T>) -> T {
        let mut copying = pin!(copying);
        if let Ok(done) = tokio::time::timeout(FIRST_COPY_TIMEOUT, &mut copying).await {
            return done;
        }
        let showing = async {
            if self.unshown.lock().is_some() && self.copy_marker(&self.source, Stamp::NONE).await.is_ok() {
                self.note_shown();
            }
        };
        tokio::join!(biased; copying, showing).0
    }

    /// SeaweedFS cannot copy markers, so this writes a new one.
    async fn copy_marker(&self, dir: &Bytes, original: Stamp) -> Result<()> {
        let mut metadata = self.renames.entries.marker(dir).await?.unwrap_or_default();
        metadata.other.insert(MARK.into(), self.mark(original));
        self.renames.store.objects.put(&self.copy_of(dir), Vec::new(), &metadata, &Condition::Any).await.map(drop)
    }

    /// Copies the keys below the source and records them in `copied`. The versions that it already
    /// lists are skipped, unless their key is in `changed`.
    ///
    /// Earlier copies of keys that no longer exist are deleted. Returns false if a file was missed
    /// because it changed concurrently.
    async fn copy_below(&self, copied: &mut Originals, changed: &HashSet<Bytes>) -> Result<bool> {
        let mut before = std::mem::take(copied);
        let mut is_whole = true;
        let mut from = None;
        loop {
            let page = self.renames.store.objects.keys_below(&self.source, from).await?;
            if let Some((key, why)) = page.hidden.first() {
                let text = format!("a key in the directory cannot be moved: {}: {why}", key.escape_ascii());
                return Err(Error::new(Kind::Unsupported, text));
            }
            let mut missing = Vec::new();
            let mut outdated = Vec::new();
            for node in page.entries.into_iter().map(|e| e.node) {
                let is_changed = changed.contains(&marked_directory(&node).unwrap_or_else(|| node.locator.clone()));
                match before.remove(&node.locator) {
                    Some(stamp) if stamp == Stamp::of(&node) && !is_changed => {
                        copied.insert(node.locator, stamp);
                        continue;
                    }
                    Some(_) if marked_directory(&node).is_none() => outdated.push(self.copy_of(&node.locator)),
                    _ => {}
                }
                missing.push(node);
            }
            self.delete_copies(&outdated).await?;
            is_whole &= self.copy_all(missing, copied).await?;
            from = page.next;
            if from.is_none() {
                break;
            }
        }
        let gone: Vec<Bytes> = before.keys().rev().map(|key| self.copy_of(key)).collect();
        self.delete_copies(&gone).await?;
        Ok(is_whole)
    }

    /// Copies `nodes` and adds them to `copied`. Returns false if one of them has been replaced.
    async fn copy_all(&self, nodes: Vec<Node>, copied: &mut Originals) -> Result<bool> {
        let has_failed = &AtomicBool::new(false);
        let copy = |node: Node| async move {
            if has_failed.load(Relaxed) {
                return Ok(None);
            }
            self.copy_key(&node).await.map(|()| Some((node.locator.clone(), Stamp::of(&node))))
        };
        let mut copies = stream::iter(nodes).map(copy).buffer_unordered(CONCURRENT_KEYS);
        let mut is_whole = true;
        let mut failed = None;
        // After a failure, wait for the copies in flight. The rollback would miss a copy that
        // completes later.
        while let Some(done) = copies.next().await {
            match done.and_then(|original| self.check_owned().map(|()| original)) {
                Ok(original) => {
                    copied.extend(original);
                    self.note_shown();
                }
                Err(e) if e.is(Kind::Stale) || e.is(Kind::NotFound) => is_whole = false,
                Err(e) => {
                    has_failed.store(true, Relaxed);
                    failed.get_or_insert(e);
                }
            }
        }
        failed.map_or(Ok(is_whole), Err)
    }

    async fn copy_key(&self, node: &Node) -> Result<()> {
        let from = (&node.locator, &node.version);
        let to = self.copy_of(&node.locator);
        if let Some(dir) = marked_directory(node) {
            return self.copy_marker(&dir, Stamp::of(node)).await;
        }
        let (_, stored) = self.renames.store.objects.head(from.0).await?;
        let mut metadata = meta::renamed(node, stored.clone(), &to);
        metadata.other.insert(MARK.into(), self.mark(Stamp::of(node)));
        metadata.keep_tags_of(from.0);
        let copied = match self.renames.copies.copy(node, &to, &metadata, &Condition::Absent).await {
            // The metadata may leave no room for the mark. A recovery then keeps both objects.
            Err(e) if e.is(Kind::Invalid) => {
                check_unlocked(self.locks, node, &stored).await?;
                let copied = self.renames.store.objects.copy(from, &to, None, &Condition::Absent).await;
                copied.map(|copy| (copy, Proof::default()))
            }
            copied => copied,
        };
        let (copy, proof) = copied.map_err(|e| if e.is(Kind::Conflict) { not_empty().caused_by(e) } else { e })?;
        self.renames.offers.prepare_rename(node).await;
        self.renames.offers.copied(&Base::of(node), &copy, proof);
        Ok(())
    }
}
