//! The read interface of [`ObjectTree`].
//!
//! A read-write mount reads an object store through this [`Backend`], which adds POSIX metadata,
//! symbolic links and uncommitted local changes. Metadata requests wait for any directory rename
//! that affects their key.

use super::file::ObjectHandle;
use super::{ObjectTree, Overlay, directory, has_moved, is_dirty_version, meta};
use crate::errors::gone;
use crate::inodes::Inode;
use crate::validity::Stamp;
use async_trait::async_trait;
use bytes::Bytes;
use efc_backend::objects::NativeRename;
use efc_backend::objects::{is_forbidden, with_private_mode};
use efc_backend::tree::{OpenFile, Tree};
use efc_backend::{Backend, ByteStream, Capabilities, FsStats, HttpHeaders, ListPage};
use efc_common::id::SourceId;
use efc_common::identity::{Identity, Relation};
use efc_common::node::{FileKind, Node};
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, stream};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::Instant;

impl ObjectTree {
    /// Fetches a file's node for its inode. The open file must not stay behind that inode, because
    /// it answers for it once the object is gone.
    async fn fetch_node(&self, locator: &Bytes) -> Result<Node> {
        let node = self.core.entries.head(locator).await.map(|(node, metadata)| meta::apply(node, &metadata))?;
        let is_earlier = |known: Node| {
            let comparison = Identity::Key.compare(&known, &node);
            comparison.relation == Relation::NewVersion && comparison.ids_match
        };
        if let Some(file) = self.core.file(locator).filter(|file| !file.is_dirty() && is_earlier(file.node())) {
            file.invalidate().await;
        }
        Ok(node)
    }
}

#[async_trait]
impl Backend for ObjectTree {
    fn source_id(&self) -> SourceId {
        self.core.store.backend.source_id()
    }

    fn limit_cache(&self, bytes: u64) {
        self.core.store.backend.limit_cache(bytes);
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { symlinks: true, posix_attr: true, ..self.core.store.backend.capabilities() }
    }

    async fn root(&self) -> Result<Node> {
        self.core.store.backend.root().await
    }

    async fn lookup(&self, dir: &Bytes, name: &[u8]) -> Result<Node> {
        let absent = || Error::new(Kind::NotFound, "no such name in this directory");
        let dir = &self.core.rename_gate.resolve(dir).await;
        match self.find_overlay(dir, name, Instant::now()) {
            Some(node) => node.ok_or_else(absent),
            None => self.complete(self.core.store.backend.lookup(dir, name).await?).await,
        }
    }

    async fn getattr(&self, locator: &Bytes) -> Result<Node> {
        let locator = &self.core.rename_gate.resolve(locator).await;
        if let Some(file) = self.core.file(locator).filter(|f| f.is_dirty()) {
            return Ok(file.node());
        }
        if !locator.is_empty() && !locator.ends_with(b"/") {
            match self.fetch_node(locator).await {
                Err(e) if is_forbidden(&e) => {}
                found => return found,
            }
        } else if let Some(metadata) = self.core.entries.visible_marker(locator).await? {
            return Ok(meta::apply(directory(locator), &metadata));
        } else if self.core.entries.is_in_use(locator) {
            return Ok(directory(locator));
        }
        self.core.store.backend.getattr(locator).await
    }

    async fn list(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage> {
        let dir = &self.core.rename_gate.resolve(dir).await;
        self.core.store.backend.list(dir, from).await
    }

    async fn read(&self, locator: &Bytes, version: &Bytes, range: Range<u64>) -> Result<ByteStream> {
        if !is_dirty_version(version) {
            return self.core.store.backend.read(locator, version, range).await;
        }
        // This is reached for a dirty file without an open handle, such as after a failed commit.
        let changed = || Error::new(Kind::Stale, "the file was changed");
        let open = self.core.file(locator).map(|_| self.core.open_handle(locator)).ok_or_else(changed)?;
        let wanted = range.end - range.start;
        let data = open.read(range).await?;
        if open.state.node().version != *version || data.len() as u64 != wanted {
            return Err(changed());
        }
        Ok(stream::once(async { Ok(data) }).boxed())
    }

    async fn readlink(&self, locator: &Bytes) -> Result<Bytes> {
        self.core.store.backend.readlink(&self.core.rename_gate.resolve(locator).await).await
    }

    async fn xattrs(&self, locator: &Bytes) -> Result<Vec<(Bytes, Bytes)>> {
        let locator = &self.core.rename_gate.resolve(locator).await;
        if locator.is_empty() || locator.ends_with(b"/") {
            return Ok(self.core.entries.visible_marker(locator).await?.unwrap_or_default().xattrs());
        }
        Ok(self.core.open_handle(locator).lock_loaded().await?.metadata.xattrs())
    }

    async fn http_headers(&self, file: &Node) -> Result<HttpHeaders> {
        let locator = &self.core.rename_gate.resolve(&file.locator).await;
        let metadata = self.core.open_handle(locator).lock_loaded().await?.metadata.clone();
        match metadata.has_tags() && !is_dirty_version(&file.version) {
            true => self.core.store.backend.http_headers(file).await,
            false => Ok(meta::as_stored(metadata, &file.version).http_headers()),
        }
    }

    async fn statfs(&self) -> Result<FsStats> {
        self.core.store.backend.statfs().await
    }
}

#[async_trait]
impl Overlay for ObjectTree {
    fn overlay(&self, dir: &Bytes, requested_at: Instant) -> Vec<(Bytes, Option<Node>)> {
        let removed = self.core.entries.removals.names_in(dir).into_iter().map(|name| (name, None));
        removed.chain(self.core.entries.names.all(dir, requested_at)).collect::<BTreeMap<_, _>>().into_iter().collect()
    }

    fn find_overlay(&self, dir: &Bytes, name: &[u8], requested_at: Instant) -> Option<Option<Node>> {
        self.core.entries.find(dir, name, requested_at)
    }

    async fn wait_for_renames(&self, dir: &Bytes) {
        self.core.rename_gate.resolve(dir).await;
    }

    async fn follow_rename(&self, [from, via, to]: [&Bytes; 3], moved: Option<&Inode>) -> Result<bool> {
        let entries = &self.core.entries;
        let store = &self.core.store;
        // The origin has not confirmed the rename hint yet. Invalidate only what can be fetched
        // again, and keep the record of this mount's dirty files.
        for dir in [from, to] {
            entries.metadata_cache.invalidate_below(dir);
            entries.names.invalidate_listings(dir);
        }
        let Some(moved) = moved else { return Ok(false) };
        let moves_natively = async { Ok(store.limits().await?.rename == NativeRename::ToFreeNames) };
        let is_true =
            has_moved((&*store.objects, &*store.backend), [from, via, to], moved.stored_time(), moves_natively).await?;
        if is_true {
            entries.invalidate_trees([from, to]);
            self.core.follow_other_mount(from, to);
        }
        Ok(is_true)
    }

    async fn follow_file(&self, from: &Bytes, to: &Bytes) {
        if let Some(file) = self.core.file(from) {
            self.core.follow(&file, &mut *file.inner.lock().await, from, to);
        }
    }

    async fn lock_id(&self, file: &dyn OpenFile) -> Result<u64> {
        let Some(file) = file.as_any().downcast_ref::<ObjectHandle>() else { return gone() };
        file.lock_loaded().await.map(|inner| meta::lock_id(&inner.locator, &inner.metadata))
    }

    fn replaced(&self, dir: &Bytes) -> Option<Instant> {
        self.core.entries.names.listing_floor(dir)
    }

    fn keep_changes(&self, dir: &Bytes) -> Arc<()> {
        self.core.entries.names.keep(dir)
    }

    fn bytes(&self) -> u64 {
        self.core.entries.names.bytes()
    }

    fn has_removed(&self, dir: &Bytes, requested_at: Instant) -> bool {
        // A finished removal moves from the queue to the floors. Check the queue first, or one that
        // finishes between the two checks would be missed.
        let entries = &self.core.entries;
        entries.removals.find(dir).is_some() || entries.names.floor(dir).is_some_and(|at| at >= requested_at)
    }

    fn complete_now(&self, node: &Node, stamp: Stamp) -> Option<(Node, Stamp)> {
        if is_dirty_version(&node.version) {
            return Some((node.clone(), stamp));
        }
        // A pending change of attributes keeps the version, so the cache has the former ones.
        let pending = self.core.file(&node.locator).filter(|file| file.is_dirty()).map(|file| file.node());
        if let Some(ours) = pending.filter(|ours| ours.version == node.version) {
            return Some((ours, stamp));
        }
        let cache = &self.core.entries.metadata_cache;
        if let Some(known) = cache.confirmed_by(node) {
            return Some((meta::apply(node.clone(), &known.metadata), stamp));
        }
        let known = cache.get(&node.locator, &node.version)?;
        Some((meta::apply(node.clone(), &known.metadata), stamp.limited_by(known.stamp)))
    }

    async fn complete(&self, node: Node) -> Result<Node> {
        if node.attr.kind == FileKind::Directory {
            return match self.core.entries.marker(&node.locator).await {
                Err(e) if is_forbidden(&e) => self.core.store.backend.getattr(&node.locator).await,
                marker => Ok(meta::apply(node, &marker?.unwrap_or_default())),
            };
        }
        match self.fetch_node(&node.locator).await {
            // The listing is all that we may know about this object.
            Err(e) if is_forbidden(&e) => Ok(with_private_mode(node)),
            found => found,
        }
    }

    fn forget_attributes(&self, node: &Node) {
        self.core.entries.metadata_cache.invalidate(&node.locator);
    }

    fn forget_attributes_below(&self, prefix: &Bytes) {
        self.core.entries.metadata_cache.invalidate_below(prefix);
        let files = self.core.files.lock();
        for (key, file) in files.iter() {
            if key.starts_with(prefix) {
                file.is_suspect.store(true, Relaxed);
            }
        }
    }

    async fn forget(&self, dir: &Bytes, name: Option<&[u8]>) {
        let only = name.and_then(|name| self.child(dir, name));
        self.core.entries.metadata_cache.retire(dir, only.as_ref());
        let files: Vec<_> = self.core.files.lock().iter().map(|(key, file)| (key.clone(), file.clone())).collect();
        for (_, file) in files.iter().filter(|(key, _)| only.as_ref().map_or(key.starts_with(dir), |o| o == key)) {
            // An upload may hold this file's lock for minutes, and the whole directory would wait
            // for it. Have the file checked at its next use instead.
            if only.is_none() && file.is_dirty() {
                file.is_suspect.store(true, Relaxed)
            } else {
                file.invalidate().await
            }
        }
    }
}
