//! Implements [`Tree`] and [`ChangeLog`] for [`ObjectTree`].

use super::conflicts::is_below;
use super::file::FileState;
use super::file::ObjectHandle;
use super::xattrs::{self, XattrChange};
use super::{Ahead, ObjectTree, absent_is_none, directory, is_dirty_version, not_supported, split};
use super::{ChangeLog, Overlay, Pending, Proposal, Quirks, Rename, WriteState, entries, prepared};
use crate::pending::Lane;
use crate::pending::{Failure, SaveProgress};
use crate::pending::{ORDER_PREFIX, Unflushed, Wanted};
use crate::users::Users;
use async_trait::async_trait;
use bytes::Bytes;
use efc_backend::Backend as _;
use efc_backend::tree::{Change, DynTree, NewKind, NewNode, OpenFile, RenameMode, Tree};
use efc_common::amount::Amount;
use efc_common::node::{FileKind, Node};
use efc_common::{Error, Kind, Result};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tracing::warn;

impl ObjectTree {
    /// Keeps a rename or a link from standing in for a marker that would be held back.
    fn check_marker(&self, dir: &[u8]) -> Result<()> {
        if self.core.writeback.writes_back { self.core.conflicts.check_marker(dir) } else { Ok(()) }
    }

    async fn is_at_store(&self, dir: &Bytes, name: &[u8]) -> Result<bool> {
        let locator = self.core.store.objects.child(dir, name, false)?;
        Ok(absent_is_none(self.core.entries.head(&locator).await)?.is_some())
    }

    async fn change(&self, locator: &Bytes, change: &Change, xattr: Option<&XattrChange<'_>>) -> Result<Node> {
        let ([locator], _guard) = self.core.rename_gate.enter([locator.clone()]).await;
        let locator = &locator;
        if locator.is_empty() || locator.ends_with(b"/") {
            self.core.commit_ahead(None, Lane::current(), Ahead::Large, None).await?;
            return self.core.entries.set_directory(locator, change, xattr).await;
        }
        if change.size.is_some() {
            let (dir, name) = split(locator);
            self.core.flush_copies(&dir, &name).await?;
        }
        let open = self.core.open_handle(locator);
        open.state.join_current_lane();
        open.ensure_loaded().await?;
        let node = open.change(change, xattr, true).await?;
        // The first attempt has left the file dirty. `change` then relies on the close of any other
        // handle, but a reader's close commits nothing.
        let is_repeated = self.is_in_doubt && !self.core.writeback.writes_back;
        if is_repeated && open.state.is_dirty() && !open.state.inner.lock().await.changes.has_content() {
            return open.sync(false).await;
        }
        Ok(node)
    }

    async fn change_xattr(&self, locator: &Bytes, name: &[u8], to: Option<(&[u8], i32)>) -> Result<()> {
        let xattr = XattrChange { name, to, is_in_doubt: self.is_in_doubt, limits: self.core.store.limits().await? };
        self.change(locator, &Change::default(), Some(&xattr)).await.map(drop)
    }

    /// Returns whether `node` looks like the result of creating `new`.
    async fn matches_new_node(&self, node: &Node, new: &NewNode) -> Result<bool> {
        let kind = match &new.kind {
            NewKind::File => FileKind::File,
            NewKind::Directory => FileKind::Directory,
            NewKind::Symlink(target) if node.attr.kind == FileKind::Symlink => {
                return Ok(self.readlink(&node.locator).await? == *target);
            }
            _ => return Ok(false),
        };
        let owner = (node.attr.uid, node.attr.gid) == (Some(new.uid), Some(new.gid));
        let is_empty = kind == FileKind::Directory || node.attr.size == 0;
        Ok(node.attr.kind == kind && owner && is_empty && node.attr.mode == Some(new.mode & 0o7777))
    }
}

#[async_trait]
impl Tree for ObjectTree {
    fn keeps_removed(&self) -> bool {
        true
    }

    fn child(&self, dir: &Bytes, name: &[u8]) -> Option<Bytes> {
        self.core.store.objects.child(dir, name, false).ok()
    }

    fn in_doubt(&self) -> Option<DynTree> {
        Some(Arc::new(ObjectTree { core: self.core.clone(), is_in_doubt: true }))
    }

    async fn create(&self, dir: &Bytes, name: &[u8], new: &NewNode) -> Result<Node> {
        let ([dir], guard) = self.core.rename_gate.enter([dir.clone()]).await;
        let dir = &dir;
        let marker = self.core.entries.visible_marker(dir).await?;
        let inherited = || xattrs::inherited(marker.as_ref(), new.mode, new.kind == NewKind::Directory);
        let new = &entries::inherit_group(new, marker.clone());
        if !entries::has_default_attributes(new) {
            self.core.entries.mark_dir(dir).await?;
        }
        let created = match &new.kind {
            // The predecessor may have created this file and died before replying. If
            // `finish_resume` then committed the file, it exists as an empty object.
            NewKind::File if self.is_in_doubt && self.is_at_store(dir, name).await? => Err(entries::exists()),
            NewKind::File => {
                self.core.create_file(dir, name, entries::metadata(new, libc::S_IFREG, inherited()?)).await
            }
            NewKind::Directory => {
                self.core.entries.create_directory(dir, name, entries::metadata(new, libc::S_IFDIR, inherited()?)).await
            }
            NewKind::Symlink(target) => {
                self.check_marker(dir)?;
                match self.core.detach_removed(&self.core.store.objects.child(dir, name, false)?).await {
                    Ok(()) => self.core.entries.create_link(dir, name, target, new).await,
                    Err(e) => Err(e),
                }
            }
            NewKind::Fifo => Err(not_supported("FIFOs")),
            NewKind::Socket => Err(not_supported("sockets")),
            NewKind::CharDevice(_) | NewKind::BlockDevice(_) => Err(not_supported("device nodes")),
        };
        drop(guard);
        match created {
            Err(e) if self.is_in_doubt && e.is(Kind::AlreadyExists) => {
                let node = self.lookup(dir, name).await?;
                if self.matches_new_node(&node, new).await? { Ok(node) } else { Err(e) }
            }
            other => other,
        }
    }

    async fn link(&self, file: &Bytes, dir: &Bytes, name: &[u8]) -> Result<Node> {
        self.check_marker(dir)?;
        let ([file, dir], _guard) = self.core.rename_gate.enter([file.clone(), dir.clone()]).await;
        self.core.link_file(&file, &dir, name, self.is_in_doubt).await
    }

    async fn remove(&self, dir: &Bytes, name: &[u8], directory: bool) -> Result<()> {
        self.core.flush_copies(dir, name).await?;
        let ([dir], _guard) = self.core.rename_gate.enter([dir.clone()]).await;
        if directory {
            self.core.entries.remove_directory(&dir, name).await
        } else {
            self.core.remove_file(&dir, name).await
        }
    }

    async fn rename(&self, from: (&Bytes, &[u8]), to: (&Bytes, &[u8]), mode: RenameMode) -> Result<Node> {
        let is_in_doubt = self.is_in_doubt;
        let replaces = super::Replaces::Anything;
        let rename = Rename { from, to, mode, is_dir: false, is_in_doubt, replaces, shown: None, locks: None };
        self.rename_then(rename, &|_| ()).await
    }

    async fn set_attr(&self, locator: &Bytes, change: &Change) -> Result<Node> {
        self.change(locator, change, None).await
    }

    async fn set_xattr(&self, locator: &Bytes, name: &[u8], value: &[u8], flags: i32) -> Result<()> {
        self.change_xattr(locator, name, Some((value, flags))).await
    }

    async fn remove_xattr(&self, locator: &Bytes, name: &[u8]) -> Result<()> {
        self.change_xattr(locator, name, None).await
    }

    async fn open(&self, locator: &Bytes, write: bool) -> Result<Arc<dyn OpenFile>> {
        if write {
            let (dir, name) = split(locator);
            self.core.flush_copies(&dir, &name).await?;
        }
        let ([locator], _guard) = self.core.rename_gate.enter([locator.clone()]).await;
        let open = self.core.open_handle(&locator);
        if write {
            open.state.join_current_lane();
            open.refresh().await?;
        }
        Ok(Arc::new(open))
    }
}

#[async_trait]
impl ChangeLog for ObjectTree {
    fn tree(&self) -> Option<DynTree> {
        Some(Arc::new(self.clone()))
    }

    fn quirks(&self) -> Quirks {
        Quirks {
            identifies_by_key: true,
            publishes_on_close: true,
            ignores_name_conflicts: true,
            implies_directories: true,
            has_exact_versions: true,
            refreshes_on_open: true,
            defers_small_files: self.core.writeback.writes_back,
            is_remote: true,
        }
    }

    fn as_overlay(&self) -> Option<Arc<dyn Overlay>> {
        Some(Arc::new(self.clone()))
    }

    fn content(&self, file: &dyn OpenFile) -> WriteState {
        if file.is_clean() { WriteState::Clean } else { WriteState::Dirty }
    }

    fn progress(&self, file: &dyn OpenFile) -> SaveProgress {
        file.as_any().downcast_ref::<ObjectHandle>().map(|open| open.state.progress()).unwrap_or_default()
    }

    async fn finish_save(&self, file: &dyn OpenFile) {
        if let Some(open) = file.as_any().downcast_ref::<ObjectHandle>().filter(|open| open.state.progress().is_begun) {
            open.finish_save().await;
        }
    }

    async fn settle_kind(&self, file: &dyn OpenFile) {
        if let Some(open) = file.as_any().downcast_ref::<ObjectHandle>() {
            open.settle_kind().await;
        }
    }

    async fn fail_save(&self, file: &dyn OpenFile, failure: Failure) -> Option<Amount> {
        file.as_any().downcast_ref::<ObjectHandle>()?.fail_save(failure).await
    }

    fn is_placeholder(&self, version: &Bytes) -> bool {
        is_dirty_version(version)
    }

    fn remembers(&self, locator: &Bytes, version: &Bytes, range: Range<u64>) -> bool {
        self.core.written.get(locator, version).is_some_and(|written| written.serves(range))
    }

    async fn read_written(&self, locator: &Bytes, version: &Bytes, range: Range<u64>) -> Result<Vec<Bytes>> {
        self.core.read_stored(locator, version, range).await
    }

    async fn reopen_own(&self, locator: &Bytes) -> Result<Option<Arc<dyn OpenFile>>> {
        // Otherwise the flush would have to ask the store for the old bytes anyway.
        if !self.core.written.is_in_memory(locator) {
            return Ok(None);
        }
        let (dir, name) = split(locator);
        self.core.flush_copies(&dir, &name).await?;
        let ([locator], _guard) = self.core.rename_gate.enter([locator.clone()]).await;
        let open = self.core.open_handle(&locator);
        if open.assume_own_commit(Duration::MAX).await { Ok(Some(Arc::new(open))) } else { Ok(None) }
    }

    async fn open_unflushed(&self, new: &Node) -> Result<Option<Arc<dyn OpenFile>>> {
        self.open(&new.locator, true).await.map(Some)
    }

    async fn keep_dir(&self, dir: &Bytes) -> Result<()> {
        let core = &self.core;
        core.entries.metadata_cache.invalidate(dir);
        match core.entries.ensure_marker(dir).await {
            Ok(()) => {
                let (above, name) = split(dir);
                core.entries.names.set_present(&above, &name, directory(dir));
                Ok(())
            }
            // The credentials may allow writing files but not this marker, so carry on without it.
            Err(e) if e.is(Kind::PermissionDenied) => {
                let key = dir.escape_ascii();
                warn!(%key, error = %e, "cannot write the directory marker, so mounts of parent directories will see \
                    this directory late");
                Ok(())
            }
            Err(e) => Err(e),
        }
    }

    async fn prepare_rename(&self, (file, size): (&Bytes, u64), to: (&Bytes, &[u8])) -> Option<Box<dyn Send + Sync>> {
        let target = self.child(to.0, to.1)?;
        if size <= prepared::SINGLE_COPY_BYTES_MAX {
            return None;
        }
        let is_dirty = || self.core.file(file).is_some_and(|f| f.is_dirty());
        let cached = |version: &Bytes| self.core.entries.cached(file, version);
        self.core.entries.finish_removal_of(&target).await.ok()?;
        let prepared = self.core.prepared.prepare_copy(file, target, is_dirty, cached).await;
        let prepared = prepared.inspect_err(|e| tracing::debug!(error = %e, "cannot prepare a rename")).ok()??;
        Some(Box::new(prepared))
    }

    async fn rename_then(&self, rename: Rename<'_>, then: &(dyn for<'n> Fn(&'n Node) + Send + Sync)) -> Result<Node> {
        let Rename { from, to, mode, is_in_doubt, .. } = rename;
        if mode == RenameMode::Exchange {
            return Err(Error::new(Kind::Unsupported, "object stores cannot swap two names"));
        }
        self.check_marker(to.0)?;
        self.core.entries.finish_removals().await?;
        self.core.flush_copies(from.0, from.1).await?;
        self.core.flush_copies(to.0, to.1).await?;
        let ([from_dir, to_dir], guard) = self.core.rename_gate.enter([from.0.clone(), to.0.clone()]).await;
        let from = (&from_dir, from.1);
        let to = (&to_dir, to.1);
        if from_dir != to_dir {
            self.core.entries.mark_dir(&to_dir).await?;
        }
        let renamed = self.core.rename(Rename { from, to, ..rename }).await;
        drop(guard);
        let (node, _closed) = match renamed {
            Err(e) if is_in_doubt && e.is(Kind::NotFound) => (self.lookup(to.0, to.1).await.map_err(|_| e)?, None),
            other => other?,
        };
        then(&node);
        Ok(node)
    }

    fn unflushed(&self, dir: &Bytes) -> Vec<(Unflushed, u64)> {
        let dirty = self.core.entries.names.dirty_files_in(dir);
        dirty.into_iter().map(|(name, file)| (Unflushed::Name(name), file.node().attr.size)).collect()
    }

    fn has_closed(&self, dir: &Bytes) -> bool {
        self.core.entries.names.dirty_files_in(dir).iter().any(|(_, file)| self.core.writeback.order.is_due(file))
    }

    fn order_name(&self) -> Option<Bytes> {
        self.core.writeback.writes_back.then(|| format!("{ORDER_PREFIX}{:016x}", self.core.store.owner).into())
    }

    async fn flush(&self, dir: &Bytes, wanted: Wanted<'_>) -> Result<()> {
        let dirty = self.core.entries.names.dirty_files_in(dir).into_iter();
        self.core
            .commit_all(dirty.filter(|(name, _)| wanted(Unflushed::Name(name.clone()))).map(|(_, file)| file).collect())
            .await
    }

    fn pending(&self) -> Vec<Pending> {
        let pending = |file: Arc<FileState>| {
            let node = file.node();
            let path = node.locator.strip_prefix(&self.core.store.root[..]).unwrap_or(&node.locator);
            let error = file.failed.lock().clone();
            let is_closed = !file.is_open() || self.core.writeback.order.is_due(&file);
            let is_replicated = self.core.replicas.get().is_some_and(|replicas| replicas.has(&file));
            let path = Bytes::copy_from_slice(path);
            let bytes = node.attr.size;
            let since = file.dirty_since();
            let closed_at = self.core.writeback.order.closed_at(&file);
            Pending { path, bytes, unsent_bytes: bytes, since, closed_at, error, is_closed, is_replicated }
        };
        let removals = self.core.entries.removals.pending(&self.core.store.root);
        self.core.entries.names.dirty_files_below(b"").into_iter().map(pending).chain(removals).collect()
    }

    fn lost(&self) -> Vec<Pending> {
        let conflicts = self.core.conflicts.describe(&self.core.store.root);
        conflicts.into_iter().chain(self.core.entries.removals.lost()).collect()
    }

    async fn discard(&self, path: &[u8]) -> Result<()> {
        let key = [&self.core.store.root[..], path].concat();
        let file = self.core.entries.names.dirty_files_below(b"").into_iter().find(|f| f.node().locator == key);
        if file.is_none() && self.core.entries.discard_removal(&key.clone().into()).await {
            return Ok(());
        }
        let file = file.ok_or_else(|| Error::new(Kind::NotFound, "no file of this name has pending changes"))?;
        self.core.open_again(&file).discard().await
    }

    async fn detach_file(&self, dir: &Bytes, name: &[u8]) -> Result<bool> {
        self.core.detach_file(&self.core.store.objects.child(dir, name, false)?).await.map(|()| true)
    }

    async fn flush_ahead(&self, ahead: Ahead<'_>, own: Option<(Bytes, &[u8])>) -> Result<()> {
        if !self.core.writeback.writes_back {
            return Ok(());
        }
        let key = own.and_then(|(dir, name)| self.core.store.objects.child(&dir, name, false).ok());
        let own = key.as_ref().and_then(|key| self.core.file(key));
        // Removing a file that the store never had changes nothing there.
        let is_local = |file: &Arc<FileState>| file.inner.try_lock().is_ok_and(|inner| super::paths::is_local(&inner));
        if ahead == Ahead::Large && own.as_ref().is_some_and(is_local) {
            return Ok(());
        }
        self.core.commit_ahead(None, Lane::current(), ahead, own.as_deref()).await?;
        // If the renamed file has hit a conflict, its old name holds the other writer's content.
        // The rename would publish that as ours, so it fails once.
        let Some(moved) = key else { return Ok(()) };
        if ahead != Ahead::All {
            return Ok(());
        }
        let told = self.core.conflicts.take(|_, lost| matches!(lost.strip_prefix(&moved[..]), Some([] | [b'/', ..])));
        // Return EIO. A conflict would be ESTALE, on which the kernel repeats the rename without
        // telling the program.
        told.map_err(|e| Error::new(Kind::Io, "the rename would move another writer's file").caused_by(e))
    }

    /// Takes only removals, because the tree itself stages files.
    async fn offer(&self, change: Proposal<'_>, _users: &Users) -> Result<Option<Node>> {
        let Proposal::Remove { at, found: Some(node), .. } = change else { return Ok(None) };
        let dir = at.dir.locator();
        self.core.flush_copies(&dir, at.name).await?;
        let ([dir], _guard) = self.core.rename_gate.enter([dir]).await;
        Ok(self.core.remove_later(&dir, at.name, node).await?.then(|| node.clone()))
    }

    async fn flush_removals(&self) -> Result<()> {
        self.core.entries.finish_removals().await
    }

    fn lose_leases(&self) {
        self.core.entries.abandon_removals();
    }

    fn take_refusal(&self, files: Ahead<'_>) -> Result<()> {
        let dir = if let Ahead::Below(dir) = files { dir } else { &[][..] };
        self.core.conflicts.take(|_, key| is_below(key, dir)).and(self.core.entries.removals.take_refusal())
    }
}
