//! Creates, removes and renames files on an object store.
//!
//! A new file exists only locally until its first commit (upload).
//!
//! Two checks are skipped, because each would cost a request and the kernel has just done a lookup.
//! Creating a file does not check that the key is free, since the first commit is conditional.
//! Removing a file does not fail if the object is already gone.

use super::entries::{conflict_is_exists, exists};
use super::file::{FileInner, FileState, ObjectHandle, Presence};
use super::locked::is_locked;
use super::offers::Proof;
use super::rename_gate::RenameGuard;
use super::save::Save;
use super::{Core, Rename, Replaces, absent_is_none, meta, split};
use crate::errors::is_gone;
use bytes::Bytes;
use efc_backend::objects::Metadata;
use efc_backend::objects::{Condition, NativeRename, is_forbidden};
use efc_backend::tree::RenameMode;
use efc_common::node::Node;
use efc_common::{Kind, Result};
use std::sync::Arc;
use std::time::Duration;

/// For how long after its commit a file is renamed without asking for its metadata.
const JUST_STORED: Duration = Duration::from_secs(2);

impl ObjectHandle {
    /// Undoes `detach_file` if the file was changed after it was detached, and the store still has
    /// the version that the changes are based on.
    ///
    /// A file is detached when another mount is about to remove or replace it. If that operation
    /// fails, the file still has its name, and later writes must reach the store.
    pub(super) async fn try_reattach(&self, inner: &mut FileInner) -> Result<()> {
        if inner.presence != Presence::PerhapsRemoved || !inner.changes.has_any() {
            return Ok(());
        }
        let found = absent_is_none(self.core.entries.head(&inner.locator).await)?;
        // Another file with the same content has the same version.
        let version = found
            .filter(|(_, now)| meta::compare(&inner.metadata, now).is_proven_same_file())
            .map(|(node, _)| node.version);
        let has_key = version.is_some() && version == inner.base.as_ref().map(|base| base.version.clone());
        inner.presence = if has_key { Presence::Present } else { Presence::Removed };
        if has_key {
            let mut files = self.core.files.lock();
            files.entry(inner.locator.clone()).or_insert_with(|| self.state.clone());
        }
        self.state.publish(&self.core, inner);
        if has_key {
            // Changes to its attributes have left the directory alone meanwhile.
            self.core.entries.mark_dir(&inner.dir).await?;
        }
        Ok(())
    }
}

impl Core {
    pub(super) async fn create_file(self: &Arc<Self>, dir: &Bytes, name: &[u8], metadata: Metadata) -> Result<Node> {
        let locator = self.store.objects.child(dir, name, false)?;
        self.entries.check_name_free(dir, name)?;
        self.detach_removed(&locator).await?;
        let name = Bytes::copy_from_slice(name);
        let state = FileState::created(self, &locator, dir, &name, meta::with_new_id(metadata));
        {
            let mut files = self.files.lock();
            if files.contains_key(&locator) {
                return Err(exists());
            }
            files.insert(locator, state.clone());
        }
        self.entries.names.set_dirty(dir, &name, state.clone());
        Ok(state.node())
    }

    /// Frees the object key `locator` for a new file or link. The file table may still hold an old
    /// file whose object another client has deleted. Fails if the old file is dirty or its object
    /// still exists.
    pub(super) async fn detach_removed(self: &Arc<Self>, locator: &Bytes) -> Result<()> {
        if self.file(locator).is_none() {
            return Ok(());
        }
        let open = self.open_handle(locator);
        let mut inner = open.state.inner.lock().await;
        if inner.is_removed() {
            return Ok(());
        }
        if inner.is_dirty() || absent_is_none(self.entries.head(locator).await)?.is_some() {
            return Err(exists());
        }
        self.mark_removed(&open, &mut inner);
        Ok(())
    }

    /// Prepares a file for the deletion of its object, so that open descriptors keep working.
    async fn detach(&self, open: &ObjectHandle, inner: &mut FileInner) -> Result<()> {
        self.restart_upload(inner).await;
        if !open.state.is_shared() {
            return Ok(());
        }
        // Open descriptors need the whole content in staging, but released parts cannot be read
        // from an open upload. Commit the file so that they can be downloaded, if they will fit.
        let fits = inner.extents.size() <= self.space.disk_bytes() / 4 * 3;
        if inner.extents.has_released() && fits {
            open.commit(inner).await?;
        }
        if !inner.is_loaded() {
            match open.load(inner).await {
                Err(e) if e.is(Kind::NotFound) || is_forbidden(&e) => return Ok(()),
                loaded => loaded?,
            }
        }
        match open.preserve_content(inner).await {
            // Another client has already replaced or deleted the object.
            Err(e) if e.is(Kind::Stale) => Ok(()),
            other => other,
        }
    }

    /// Detaches a file from its name before another mount removes or replaces it. Open descriptors
    /// keep working. Pending changes are committed first, because the other mount's operation may
    /// fail.
    pub(super) async fn detach_file(self: &Arc<Self>, locator: &Bytes) -> Result<()> {
        if self.file(locator).is_none() {
            return Ok(());
        }
        let open = self.open_handle(locator);
        open.commit_predecessors().await?;
        let mut inner = open.state.inner.lock().await;
        if !inner.is_removed() {
            open.commit(&mut inner).await?;
            let detached = self.detach(&open, &mut inner).await;
            // `detach` may have cached the object's metadata without a lease. If the other mount
            // replaces it with the same bytes, the version stays, and that entry would look valid.
            self.entries.metadata_cache.invalidate(locator);
            detached?;
            inner.presence = Presence::PerhapsRemoved;
            self.mark_removed(&open, &mut inner);
        }
        Ok(())
    }

    /// Runs the future `taking`, which deletes or overwrites a file's object. Call `detach` first.
    ///
    /// The file is journaled as removed first, so it stays removed if this process crashes midway.
    async fn unlink_with<T>(
        &self,
        open: &ObjectHandle,
        inner: &mut FileInner,
        taking: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        inner.presence = Presence::Removed;
        self.record_now(inner);
        // From now on, readers must use the preserved content. Those of a dirty file already do.
        if !open.state.is_dirty() {
            open.state.publish(self, inner);
        }
        let taken = taking.await;
        if taken.is_err() {
            inner.presence = Presence::Present;
            open.state.publish(self, inner);
        }
        taken
    }

    /// Marks a file as removed and takes it out of the file table, because its object has been or
    /// is about to be deleted or replaced.
    pub(super) fn mark_removed(&self, open: &ObjectHandle, inner: &mut FileInner) {
        if inner.presence == Presence::Present {
            inner.presence = Presence::Removed;
        }
        open.state.publish(self, inner);
        let mut files = self.files.lock();
        if files.get(&inner.locator).is_some_and(|s| Arc::ptr_eq(s, &open.state)) {
            files.remove(&inner.locator);
        }
    }

    pub(super) async fn remove_file(self: &Arc<Self>, dir: &Bytes, name: &[u8]) -> Result<()> {
        let locator = self.store.objects.child(dir, name, false)?;
        let known = Bytes::copy_from_slice(name);
        if self.file(&locator).is_some() {
            let open = self.open_handle(&locator);
            let mut inner = open.state.inner.lock().await;
            if !inner.is_removed() {
                self.detach(&open, &mut inner).await?;
                if !is_local(&inner) {
                    self.unlink_with(&open, &mut inner, self.entries.remove_one(dir, &locator)).await?;
                }
                self.mark_removed(&open, &mut inner);
                self.entries.names.set_removed(dir, &known);
                self.offers.removed(&locator);
                self.abort_upload(&mut inner).await;
                self.release_replicas(&inner).await;
                return Ok(());
            }
        }
        self.entries.remove_one(dir, &locator).await?;
        self.entries.names.set_removed(dir, &known);
        self.offers.removed(&locator);
        Ok(())
    }

    /// Renames a file or directory and returns its new node.
    ///
    /// For a directory, this also returns a guard that blocks operations below it. Drop the guard
    /// once the new location has been recorded.
    pub(super) async fn rename(self: &Arc<Self>, rename: Rename<'_>) -> Result<(Node, Option<RenameGuard<'_>>)> {
        let Rename { from, to, mode, is_dir, is_in_doubt, replaces, .. } = rename;
        let no_replace = mode == RenameMode::NoReplace;
        if no_replace {
            self.entries.check_name_free(to.0, to.1)?;
        }
        if is_dir {
            match self.rename_directory(rename).await {
                Err(e) if e.is(Kind::NotFound) => {}
                other => return other,
            }
        }
        let source = self.store.objects.child(from.0, from.1, false)?;
        let target = self.store.objects.child(to.0, to.1, false)?;
        if source == target {
            return Ok((self.open_handle(&source).refresh().await?, None));
        }
        // Programs rename a file right after its close. The copy fails if another program has
        // replaced it in that moment, so the store need not be asked first.
        let has_lease = replaces != Replaces::Anything && !is_in_doubt;
        let open = self.open_handle(&source);
        if has_lease && open.assume_own_commit(JUST_STORED).await {
            match self.rename_file(open, true, &source, &target, rename).await {
                Err(e) if is_gone(&e) => self.entries.metadata_cache.invalidate(&source),
                renamed => return renamed.map(|node| (node, None)),
            }
        } else {
            drop(open);
        }
        let (moved, is_current) = match self.open_handle(&source).into_current().await {
            Err(e) if e.is(Kind::NotFound) => return self.rename_directory(rename).await,
            other => other?,
        };
        Ok((self.rename_file(moved, is_current, &source, &target, rename).await?, None))
    }

    /// Renames the file `moved` from the key `source` to `target`. `is_current` means that its
    /// metadata is up to date.
    async fn rename_file(
        self: &Arc<Self>,
        moved: ObjectHandle,
        is_current: bool,
        source: &Bytes,
        target: &Bytes,
        rename: Rename<'_>,
    ) -> Result<Node> {
        let Rename { from, to, mode, replaces, .. } = rename;
        let no_replace = mode == RenameMode::NoReplace;
        Box::pin(moved.keep_link_through_rename(to)).await?;
        let replaced = self.open_handle(target);
        // Lock both files in key order to avoid deadlocks.
        let (mut inner, mut old) = if source < target {
            let first = moved.state.inner.lock().await;
            (first, replaced.state.inner.lock().await)
        } else {
            let second = replaced.state.inner.lock().await;
            (moved.state.inner.lock().await, second)
        };
        self.undo_interrupted_move(&mut inner).await?;
        self.resolve_attempts(&mut inner).await?;
        // After a failed upload, the replicas could not follow the file to its new name.
        let is_stuck = !inner.attempts.is_empty() && self.mark_of_replica(&inner).is_some();
        if inner.base.is_some() || hides_object(&inner) || is_stuck || inner.extents.has_released() {
            moved.commit(&mut inner).await?;
        }
        self.detach(&replaced, &mut old).await?;
        if no_replace && inner.base.is_none() && absent_is_none(self.store.objects.head(target).await)?.is_some() {
            return Err(exists());
        }
        let condition = match replaces {
            _ if no_replace => Condition::Absent,
            Replaces::Nothing if inner.base.is_none() => Condition::Absent,
            Replaces::Current if inner.base.is_none() => current_state(self, target, &old).await?,
            _ => Condition::Any,
        };
        let is_unsaved = inner.save.is_begun() && inner.base.is_none();
        let former = match is_unsaved && !matches!(condition, Condition::Absent) {
            true => self.store.objects.head(target).await.ok(),
            false => None,
        };
        let moving = self.move_file(&moved, &mut inner, target, condition, is_current, rename);
        self.unlink_with(&replaced, &mut old, moving).await?;
        self.mark_removed(&replaced, &mut old);
        if is_unsaved && let Save::Begun { former_bytes, .. } = &mut inner.save {
            *former_bytes = former.map(|(node, _)| node.attr.size);
        }
        inner.dir = to.0.clone();
        inner.name = Bytes::copy_from_slice(to.1);
        self.rekey(source, &moved.state, &mut inner);
        self.entries.names.set_removed(from.0, &Bytes::copy_from_slice(from.1));
        if !inner.is_dirty() {
            self.entries.names.set_present(&inner.dir, &inner.name, inner.node(self));
        }
        self.abort_upload(&mut old).await;
        self.release_replicas(&old).await;
        moved.rename_replicas(&mut inner).await;
        Ok(inner.node(self))
    }

    /// Moves a file's content to the key `target`. `is_current` means that its metadata has just
    /// been fetched. If `is_in_doubt` is set, a previous mount process may have made the copy.
    async fn move_file(
        &self,
        open: &ObjectHandle,
        inner: &mut FileInner,
        target: &Bytes,
        condition: Condition,
        is_current: bool,
        Rename { is_in_doubt, locks, .. }: Rename<'_>,
    ) -> Result<()> {
        let Some(base) = inner.base.clone() else {
            Box::pin(self.move_unstored(inner, target)).await?;
            inner.condition = condition;
            return Ok(());
        };
        let from = (&base.locator, &base.version);
        let original = Node { locator: base.locator.clone(), version: base.version.clone(), ..inner.node(self) };
        self.offers.prepare_rename(&original).await;
        if self.store.limits().await?.rename != NativeRename::Nothing
            && !is_locked(locks, &original, &inner.metadata).await?
            && self.entries.rename_natively(&inner.dir, from, target, &condition).await?
        {
            inner.locator = target.clone();
            let node = inner.node(self);
            self.offers.copied(&base, &node, Proof::default());
            open.committed(inner, &node);
            inner.changed = Some(meta::now());
            return Ok(());
        }
        self.store.check_renamable(&inner.dir).await?;
        let current = is_current.then_some(&inner.metadata);
        let copied = self.prepared.copy_renamed(&original, target, current, &condition, locks).await;
        let (node, proof) = match copied.map_err(conflict_is_exists) {
            Err(e) if is_in_doubt && e.is(Kind::AlreadyExists) => {
                let there = absent_is_none(self.store.objects.head(target).await)?.map(|(node, _)| node);
                (there.filter(|node| node.version == base.version).ok_or(e)?, Some(Proof::default()))
            }
            other => other?,
        };
        if let Err(e) = self.entries.delete_one(&inner.dir.clone(), &inner.locator.clone()).await {
            // The copy stays, and other mounts will see it.
            let (dir, name) = split(target);
            self.entries.metadata_cache.invalidate(target);
            self.entries.names.set_present(&dir, &name, node);
            return Err(e);
        }
        if proof.is_some() {
            inner.metadata = meta::renamed(&original, inner.metadata.clone(), target);
        }
        self.offers.copied(&base, &node, proof.unwrap_or_default());
        self.offers.removed(&base.locator);
        inner.locator = target.clone();
        open.committed(inner, &node);
        inner.changed = Some(meta::now());
        Ok(())
    }

    /// Updates the file table after a file's key changed from `from` to `inner.locator`.
    pub(super) fn rekey(&self, from: &Bytes, state: &Arc<FileState>, inner: &mut FileInner) {
        {
            let mut files = self.files.lock();
            if files.get(from).is_some_and(|s| Arc::ptr_eq(s, state)) {
                files.remove(from);
            }
            files.insert(inner.locator.clone(), state.clone());
        }
        state.publish(self, inner);
    }
}

/// Returns a condition that holds until somebody changes the key `locator`, whose file is `file`.
async fn current_state(core: &Core, locator: &Bytes, file: &FileInner) -> Result<Condition> {
    if file.is_dirty() && file.base.is_none() && file.attempts.is_empty() {
        return Ok(file.condition.clone());
    }
    match absent_is_none(core.store.objects.head(locator).await) {
        Err(e) if is_forbidden(&e) => Ok(Condition::Any),
        found => Ok(found?.map_or(Condition::Absent, |(node, _)| Condition::Version(node.version))),
    }
}

/// Returns whether a new file was renamed onto a key that may still hold an older object. Only the
/// file's first commit replaces that object.
fn hides_object(file: &FileInner) -> bool {
    file.base.is_none() && !matches!(file.condition, Condition::Absent)
}

/// Returns whether the store has nothing under a file's key.
pub(super) fn is_local(file: &FileInner) -> bool {
    file.is_loaded() && file.base.is_none() && file.attempts.is_empty() && !hides_object(file)
}
