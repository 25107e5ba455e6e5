//! Creates, removes and renames files on an object store, and creates and removes directories.
//!
//! A directory is a key prefix with an optional empty *marker* object, which holds its attributes.
//! A new file exists only locally until its first commit (upload).
//!
//! Two checks are skipped, because each would cost a request and the kernel has just done a lookup.
//! Creating a file does not check that the key is free, since the first commit is conditional.
//! Removing a file does not fail if the object is already gone.

use super::file::{FileInner, FileState, ObjectHandle};
use super::rename_gate::RenameGuard;
use super::{Core, absent_is_none, directory, meta, not_supported, split};
use bytes::Bytes;
use efc_backend::objects::{ATTRIBUTES_FLAG, Condition, Metadata, is_forbidden, marker_of};
use efc_backend::tree::{Change, NewKind, NewNode};
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tracing::warn;

/// Applies set-group-id inheritance from the parent's metadata `dir`. If the parent has that bit,
/// new entries get its group, and new directories also get the bit.
pub(super) fn inherit_group(new: &NewNode, dir: Option<Metadata>) -> NewNode {
    let mut new = new.clone();
    if let Some(Metadata { mode: Some(mode), gid: Some(gid), .. }) = dir
        && mode & libc::S_ISGID != 0
    {
        new.gid = gid;
        if new.kind == NewKind::Directory {
            new.mode |= libc::S_ISGID;
        }
    }
    new
}

/// Returns whether `new` has the mode and owner that readers assume for an object without metadata.
pub(super) fn has_default_attributes(new: &NewNode) -> bool {
    let mode = match new.kind {
        NewKind::File => 0o644,
        NewKind::Directory => 0o755,
        _ => return false,
    };
    let ours = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
    new.mode & 0o7777 == mode && (new.uid, new.gid) == ours
}

fn metadata(new: &NewNode, kind: u32) -> Metadata {
    Metadata {
        mode: Some(kind | new.mode & 0o7777),
        uid: Some(new.uid),
        gid: Some(new.gid),
        mtime: Some(meta::now()),
        ..Metadata::default()
    }
}

pub(super) fn exists() -> Error {
    Error::new(Kind::AlreadyExists, "an entry with this name already exists")
}

fn conflict_is_exists(e: Error) -> Error {
    if e.is(Kind::Conflict) { exists().caused_by(e) } else { e }
}

/// Returns an instant one day ago. With this cutoff, the overlay (`names.find`) returns the changes
/// that this mount has committed, as well as its dirty files.
fn long_ago() -> Instant {
    let now = Instant::now();
    now.checked_sub(Duration::from_secs(86400)).unwrap_or(now)
}

impl ObjectHandle {
    /// Undoes `detach_file` if the file was changed after it was detached, and the store still has
    /// the version that the changes are based on.
    ///
    /// A file is detached when another mount is about to remove or replace it. If that operation
    /// fails, the file still has its name, and later writes must reach the store.
    pub(super) async fn try_reattach(&self, inner: &mut FileInner) -> Result<()> {
        if !inner.presumed_removed || !(inner.data_dirty || inner.meta_dirty) {
            return Ok(());
        }
        let version = absent_is_none(self.core.head(&inner.locator).await)?.map(|(node, _)| node.version);
        inner.removed = version.is_none() || version != inner.base.as_ref().map(|base| base.version.clone());
        inner.presumed_removed = false;
        if !inner.removed {
            let mut files = self.core.files.lock();
            files.entry(inner.locator.clone()).or_insert_with(|| self.state.clone());
        }
        self.state.publish(&self.core, inner);
        Ok(())
    }
}

impl Core {
    /// Returns whether this mount recently wrote the file, which implies permission to change it.
    pub(super) fn has_written(&self, inner: &FileInner) -> bool {
        matches!(self.names.find(&inner.dir, &inner.name, long_ago()), Some(Some(_)))
    }

    /// Fails if a dirty file (one with uncommitted local changes) has this name.
    ///
    /// Files that this mount has already committed are ignored, because another mount may have
    /// removed them since. If such a file still exists, the kernel's preceding lookup finds it, or
    /// the conditional write of the new entry fails.
    fn check_name_free(&self, dir: &Bytes, name: &[u8]) -> Result<()> {
        match self.names.find(dir, name, Instant::now()) {
            Some(Some(_)) => Err(exists()),
            _ => Ok(()),
        }
    }

    pub(super) async fn create_file(self: &Arc<Self>, dir: &Bytes, name: &[u8], new: &NewNode) -> Result<Node> {
        let locator = self.objects.child(dir, name, false)?;
        self.check_name_free(dir, name)?;
        self.detach_removed(&locator).await?;
        let name = Bytes::copy_from_slice(name);
        let state = FileState::created(self, &locator, (dir, &name), meta::with_new_id(metadata(new, libc::S_IFREG)));
        {
            let mut files = self.files.lock();
            if files.contains_key(&locator) {
                return Err(exists());
            }
            files.insert(locator, state.clone());
        }
        self.names.set_dirty(dir, &name, state.clone());
        Ok(state.node())
    }

    /// Frees the object key `locator` for a new file. The file table may still hold an old file
    /// whose object another client has deleted. Fails if the old file is dirty or its object still
    /// exists.
    async fn detach_removed(self: &Arc<Self>, locator: &Bytes) -> Result<()> {
        if self.file(locator).is_none() {
            return Ok(());
        }
        let open = self.open_handle(locator);
        let mut inner = open.state.inner.lock().await;
        if inner.removed {
            return Ok(());
        }
        if inner.is_dirty() || absent_is_none(self.head(locator).await)?.is_some() {
            return Err(exists());
        }
        self.mark_removed(&open, &mut inner);
        Ok(())
    }

    pub(super) async fn create_directory(&self, dir: &Bytes, name: &[u8], new: &NewNode) -> Result<Node> {
        let locator = self.objects.child(dir, name, true)?;
        self.check_name_free(dir, name)?;
        let metadata = metadata(new, libc::S_IFDIR);
        self.objects.put(&locator, Vec::new(), &metadata, &Condition::Absent).await.map_err(conflict_is_exists)?;
        let node = directory(&locator);
        // Invalidate the listings of any earlier directory with the same name.
        self.names.invalidate_subtree(&locator);
        self.record_created(dir, name, node, &metadata)
    }

    pub(super) async fn create_link(&self, dir: &Bytes, name: &[u8], target: &Bytes, new: &NewNode) -> Result<Node> {
        let locator = self.objects.child(dir, name, false)?;
        self.check_name_free(dir, name)?;
        let metadata = metadata(new, libc::S_IFLNK);
        let body = vec![target.clone()];
        let node = self.objects.put(&locator, body, &metadata, &Condition::Absent).await.map_err(conflict_is_exists)?;
        self.record_created(dir, name, node, &metadata)
    }

    fn record_created(&self, dir: &Bytes, name: &[u8], node: Node, metadata: &Metadata) -> Result<Node> {
        self.metadata_cache.insert(&node, metadata, true);
        let node = meta::apply(node, metadata);
        self.names.set_present(dir, &Bytes::copy_from_slice(name), node.clone());
        Ok(node)
    }

    /// Prepares a file for the deletion of its object, so that open descriptors keep working.
    async fn detach(&self, open: &ObjectHandle, inner: &mut FileInner) -> Result<()> {
        self.abort_upload(inner).await;
        if !open.state.is_shared() {
            return Ok(());
        }
        if !inner.loaded {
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
        if !inner.removed {
            open.commit(&mut inner).await?;
            self.detach(&open, &mut inner).await?;
            inner.presumed_removed = true;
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
        inner.removed = true;
        self.record_now(inner);
        let taken = taking.await;
        if taken.is_err() {
            inner.removed = false;
            open.state.publish(self, inner);
        }
        taken
    }

    /// Marks a file as removed and takes it out of the file table, because its object has been or
    /// is about to be deleted or replaced.
    pub(super) fn mark_removed(&self, open: &ObjectHandle, inner: &mut FileInner) {
        inner.removed = true;
        open.state.publish(self, inner);
        let mut files = self.files.lock();
        if files.get(&inner.locator).is_some_and(|s| Arc::ptr_eq(s, &open.state)) {
            files.remove(&inner.locator);
        }
    }

    pub(super) async fn remove_file(self: &Arc<Self>, dir: &Bytes, name: &[u8]) -> Result<()> {
        let locator = self.objects.child(dir, name, false)?;
        let known = Bytes::copy_from_slice(name);
        if self.file(&locator).is_some() {
            let open = self.open_handle(&locator);
            let mut inner = open.state.inner.lock().await;
            if !inner.removed {
                self.detach(&open, &mut inner).await?;
                if !inner.loaded || inner.base.is_some() || !inner.attempts.is_empty() || hides_object(&inner) {
                    self.unlink_with(&open, &mut inner, self.delete_one(dir, &locator)).await?;
                }
                self.mark_removed(&open, &mut inner);
                self.names.set_removed(dir, &known);
                return Ok(());
            }
        }
        self.delete_one(dir, &locator).await?;
        self.names.set_removed(dir, &known);
        Ok(())
    }

    async fn delete_one(&self, dir: &Bytes, locator: &Bytes) -> Result<()> {
        // Give the parent a marker so that it outlives its last entry. Skip this if the object is
        // already gone, because another client may have removed the parent too.
        let is_kept = self.metadata_cache.dir(dir).is_some_and(|k| k.exists);
        if !is_kept {
            match self.objects.head(locator).await {
                Err(e) if e.is(Kind::NotFound) => {}
                Err(e) if !is_forbidden(&e) => return Err(e),
                _ => self.keep_dir(dir).await?,
            }
        }
        Core::check_deleted(self.objects.delete(std::slice::from_ref(locator)).await?)?;
        Ok(())
    }

    /// Returns whether `dir` has neither local dirty files nor entries at the store.
    pub(super) async fn is_empty(&self, dir: &Bytes) -> Result<bool> {
        if !self.names.dirty_files_in(dir, None).is_empty() {
            return Ok(false);
        }
        let mut from = None;
        loop {
            let Some(page) = absent_is_none(self.backend.list(dir, from).await)? else { return Ok(true) };
            if !page.entries.is_empty() || !page.hidden.is_empty() {
                return Ok(false);
            }
            from = page.next;
            if from.is_none() {
                return Ok(true);
            }
        }
    }

    pub(super) async fn remove_directory(&self, dir: &Bytes, name: &[u8]) -> Result<()> {
        let locator = self.objects.child(dir, name, true)?;
        if !self.is_empty(&locator).await? {
            return Err(Error::new(Kind::NotEmpty, "the directory is not empty"));
        }
        self.delete_one(dir, &locator).await?;
        self.metadata_cache.invalidate_dir(&locator);
        self.names.invalidate_subtree(&locator);
        self.names.set_removed(dir, &Bytes::copy_from_slice(name));
        Ok(())
    }

    /// Flags a directory's marker, so that readers fetch the POSIX attributes of its objects (see
    /// [`Metadata::signals_attributes`]). Call this before storing attributes that differ from the
    /// defaults.
    pub(super) async fn mark_dir(&self, dir: &Bytes) -> Result<()> {
        let locator = marker_of(dir);
        let there = self.marker(&locator).await?;
        if there.as_ref().is_some_and(Metadata::signals_attributes) {
            return Ok(());
        }
        let condition = if there.is_some() { Condition::Any } else { Condition::Absent };
        let mut metadata = there.unwrap_or_default();
        metadata.other.insert(ATTRIBUTES_FLAG.into(), "1".into());
        match self.objects.put(&locator, Vec::new(), &metadata, &condition).await {
            Ok(_) => self.metadata_cache.insert(&directory(&locator), &metadata, true),
            // Another mount created the marker first.
            Err(e) if e.is(Kind::Conflict) => self.metadata_cache.invalidate_dir(&locator),
            // The credentials may allow writing files but not this marker, so carry on without it.
            Err(e) if e.is(Kind::PermissionDenied) => {
                let key = locator.escape_ascii();
                warn!(%key, error = %e, "cannot write the directory marker, so read-only mounts will not show \
                    modes, owners or links in its directory");
                self.metadata_cache.insert(&directory(&locator), &metadata, true);
            }
            Err(e) => return Err(e),
        }
        Ok(())
    }

    /// Changes a directory's attributes by rewriting its marker.
    pub(super) async fn set_directory(&self, locator: &Bytes, change: &Change) -> Result<Node> {
        let kept = self.marker(locator).await?;
        let mut there = kept.is_some();
        let mut metadata = kept.unwrap_or_default();
        if meta::change(&mut metadata, libc::S_IFDIR, change) {
            if !locator.is_empty() {
                let (dir, name) = split(locator);
                if meta::sets_custom_attributes(change) && dir.len() >= self.root.len() {
                    self.mark_dir(&dir).await?;
                }
                self.objects.put(locator, Vec::new(), &metadata, &Condition::Any).await?;
                self.names.set_present(&dir, &name, meta::apply(directory(locator), &metadata));
            } else if change.mode.is_some() || change.uid.is_some() || change.gid.is_some() {
                return Err(not_supported("attributes for a bucket's root; mount a subdirectory instead"));
            }
            there = true;
        }
        // Any access time, and any time of a bucket's root, is only cached locally. The call must
        // still succeed, because tools that copy a tree set these times as their last step.
        self.metadata_cache.insert(&directory(locator), &metadata, there);
        Ok(meta::apply(directory(locator), &metadata))
    }

    /// Renames a file or directory and returns its new node.
    ///
    /// For a directory, this also returns a guard that blocks operations below it. Drop the guard
    /// once the new location has been recorded.
    pub(super) async fn rename(
        self: &Arc<Self>,
        from: (&Bytes, &[u8]),
        to: (&Bytes, &[u8]),
        no_replace: bool,
        is_dir: bool,
        is_in_doubt: bool,
    ) -> Result<(Node, Option<RenameGuard<'_>>)> {
        if no_replace {
            self.check_name_free(to.0, to.1)?;
        }
        if is_dir {
            match self.rename_directory(from, to, no_replace).await {
                Err(e) if e.is(Kind::NotFound) => {}
                other => return other,
            }
        }
        let (source, target) = (self.objects.child(from.0, from.1, false)?, self.objects.child(to.0, to.1, false)?);
        if source == target {
            return Ok((self.open_handle(&source).refresh().await?, None));
        }
        let (moved, replaced) = (self.open_handle(&source), self.open_handle(&target));
        match moved.ensure_loaded().await {
            Err(e) if e.is(Kind::NotFound) => {
                drop((moved, replaced));
                return self.rename_directory(from, to, no_replace).await;
            }
            other => other?,
        }
        // Lock both files in key order to avoid deadlocks.
        let (mut inner, mut old) = if source < target {
            let first = moved.state.inner.lock().await;
            (first, replaced.state.inner.lock().await)
        } else {
            let second = replaced.state.inner.lock().await;
            (moved.state.inner.lock().await, second)
        };
        self.resolve_attempts(&mut inner).await?;
        if inner.base.is_some() && inner.is_dirty() {
            moved.commit(&mut inner).await?;
        }
        self.detach(&replaced, &mut old).await?;
        let moving = self.move_file(&moved, &mut inner, &target, no_replace, is_in_doubt);
        self.unlink_with(&replaced, &mut old, moving).await?;
        self.mark_removed(&replaced, &mut old);
        (inner.dir, inner.name) = (to.0.clone(), Bytes::copy_from_slice(to.1));
        self.rekey(&source, &moved.state, &mut inner);
        self.names.set_removed(from.0, &Bytes::copy_from_slice(from.1));
        if !inner.is_dirty() {
            self.names.set_present(&inner.dir, &inner.name, inner.node(self));
        }
        Ok((inner.node(self), None))
    }

    /// Moves a file's content to the key `target`. If `is_in_doubt` is set, a previous mount
    /// process may already have made the copy.
    async fn move_file(
        &self,
        open: &ObjectHandle,
        inner: &mut FileInner,
        target: &Bytes,
        no_replace: bool,
        is_in_doubt: bool,
    ) -> Result<()> {
        let condition = if no_replace { Condition::Absent } else { Condition::Any };
        let Some(base) = inner.base.clone() else {
            if no_replace && absent_is_none(self.objects.head(target).await)?.is_some() {
                return Err(exists());
            }
            if hides_object(inner) {
                self.delete_one(&inner.dir.clone(), &inner.locator.clone()).await?;
            }
            self.abort_upload(inner).await;
            inner.condition = condition;
            inner.locator = target.clone();
            return Ok(());
        };
        let from = (&base.locator, &base.version);
        let copied = self.copy_renamed(from, target, &condition).await;
        let node = match copied.map_err(conflict_is_exists) {
            Err(e) if is_in_doubt && e.is(Kind::AlreadyExists) => {
                let there = absent_is_none(self.objects.head(target).await)?.map(|(node, _)| node);
                there.filter(|node| node.version == base.version).ok_or(e)?
            }
            other => other?,
        };
        self.delete_one(&inner.dir.clone(), &inner.locator.clone()).await?;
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

/// Returns whether a new file was renamed onto a key that may still hold an older object. Only the
/// file's first commit replaces that object. If the file is removed or renamed again before that
/// commit, the caller must delete the older object.
fn hides_object(file: &FileInner) -> bool {
    file.base.is_none() && matches!(file.condition, Condition::Any)
}
