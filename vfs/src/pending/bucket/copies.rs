//! Turns whole-file copies (`cp`, `copy_file_range`) into server-side copies.
//!
//! `cp -p` sets attributes right after copying, and a store can only change an object's attributes
//! by copying it again. The copy is therefore deferred until the target is closed. Until then, the
//! target is a *pending copy*: it reads its content from the source's object. This mount commits
//! pending copies to the store before it changes their source. If another mount changes the source
//! first, the close fails with ESTALE.
//!
//! With write-back, the commit may happen long after the close, so the copy is made immediately.
//! A small file is read and written instead, because the program then waits for no change.
//!
//! A gateway's upload may be *joined* from several objects, one after the other. Its commit has the
//! store copy each as a part. It cannot be read or written until then, and no journal describes it.

use super::Core;
use super::append::is_rejection;
use super::file::{Base, Changes, FileInner, ObjectHandle};
use super::save::Save;
use super::upload::CONCURRENT_PARTS;
use crate::pending::extents::DirtyExtents;
use bytes::Bytes;
use efc_backend::objects::{Body, Condition, Metadata};
use efc_backend::tree::OpenFile;
use efc_backend::upload::{Parts, Upload};
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use futures::TryStreamExt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

impl FileInner {
    /// Returns the locator of the source object, if this file is a pending copy.
    pub(super) fn source(&self) -> Option<Bytes> {
        if !self.changes.has_foreign_base() || self.is_removed() {
            return None;
        }
        self.base.as_ref().map(|base| base.locator.clone())
    }

    /// Returns true if nothing was written to the file since it was copied.
    pub(super) fn is_copy(&self) -> bool {
        matches!(self.changes, Changes::Copy { is_written: false })
    }
}

impl ObjectHandle {
    /// See [`OpenFile::copy`].
    pub(super) async fn copy_whole(&self, source: &dyn OpenFile, from: Range<u64>, offset: u64) -> Result<(u64, Node)> {
        let unsupported = || Error::new(Kind::Unsupported, "the store can only copy a whole file into an empty file");
        let Some(source) = source.as_any().downcast_ref::<ObjectHandle>() else { return Err(unsupported()) };
        let joins = self.state.inner.lock().await.is_gateway_upload;
        if Arc::ptr_eq(&source.state, &self.state) || !joins && (from.start > 0 || offset > 0) {
            return Err(unsupported());
        }
        let (base, size) = {
            let inner = source.lock_loaded().await?;
            if inner.changes.has_content() || inner.is_removed() {
                return Err(unsupported());
            }
            (inner.base.clone().ok_or_else(unsupported)?, inner.extents.size())
        };
        if joins {
            let joined = self.join(base, from.start..from.end.min(size), offset).await?;
            return joined.ok_or_else(unsupported);
        }
        // With write-back, the copy below reaches the store at once.
        self.before_change().await?;
        self.core.commit_ahead(None, self.state.lane(), super::Ahead::Large, None).await?;
        let mut inner = self.lock_to_write(|_| false).await?;
        if from.end < size || inner.extents.size() > 0 || inner.is_removed() {
            return Err(unsupported());
        }
        self.core.abort_upload(&mut inner).await;
        let condition = inner.commit_condition();
        if !self.core.writeback.writes_back && !source.state.is_shared() {
            inner.condition = condition;
            inner.base = Some(base);
            inner.extents = DirtyExtents::new(size);
            inner.touch();
            inner.changes = Changes::Copy { is_written: false };
            // A copy is whole from the start.
            inner.save = Save::None;
            return Ok((size, self.state.publish(&self.core, &inner)));
        }
        self.core.entries.finish_removals().await?;
        let earlier = inner.attempts.clone();
        inner.touch();
        let node = match self.core.copy_from(&mut inner, (&base.locator, &base.version), &condition).await {
            Err(e) if e.is(Kind::Conflict) => {
                self.core.store.objects.made_by(&inner.locator, &earlier).await?.map(|(node, _)| node).ok_or(e)?
            }
            other => other?,
        };
        self.committed(&mut inner, &node);
        Ok((size, self.state.publish(&self.core, &inner)))
    }
}

impl ObjectHandle {
    /// Adds `range` of an object at `offset`, which must be the end. An object's ranges must come
    /// in order, from its start on.
    async fn join(&self, source: Base, range: Range<u64>, offset: u64) -> Result<Option<(u64, Node)>> {
        let limits = self.core.store.limits().await?;
        let mut inner = self.lock_loaded().await?;
        let mut joined = if let Changes::Joined(joined) = &inner.changes { joined.clone() } else { Vec::new() };
        let is_end = offset == inner.extents.size() && (offset == 0 || !joined.is_empty());
        if !limits.compose || !is_end || inner.base.is_some() || range.is_empty() {
            return Ok(None);
        }
        let is_full = joined.len() >= limits.parts_max as usize;
        match joined.last_mut() {
            Some((last, bytes)) if last.locator == source.locator && *bytes == range.start => *bytes = range.end,
            Some((_, bytes)) if *bytes < limits.part_bytes_min => return Ok(None),
            _ if range.start > 0 || is_full => return Ok(None),
            _ => joined.push((source, range.end)),
        }
        let added = range.end - range.start;
        inner.touch();
        inner.changes = Changes::Joined(joined);
        inner.extents = DirtyExtents::new(offset + added);
        Ok(Some((added, self.state.publish(&self.core, &inner))))
    }
}

impl Core {
    /// Makes one attempt to store the objects `joined` as one at `locator`.
    pub(super) async fn store_joined(
        &self,
        joined: &[(Base, u64)],
        locator: &Bytes,
        metadata: &Metadata,
        condition: &Condition,
    ) -> Result<Node> {
        let objects = &*self.store.objects;
        let copy = |id, number: u32, _| async move {
            let (Base { locator: source, version, .. }, bytes) = &joined[number as usize - 1];
            match objects.part_copy(locator, &id, number, (source, version), 0..*bytes).await {
                Err(e) if is_rejection(&e) => {}
                copied => return copied,
            }
            let _memory = self.reserve_upload(*bytes).await;
            let body: Body = self.store.backend.read(source, version, 0..*bytes).await?.try_collect().await?;
            objects.part(locator, &id, number, body.into()).await
        };
        let parts = Parts::new(joined.len() as u64, 1);
        let concurrency = CONCURRENT_PARTS;
        Ok(Upload { objects, locator, metadata, condition, parts, concurrency }.run(copy).await?.0)
    }

    /// Commits the pending copies of the entry `name` in `dir`, or of anything below that entry.
    pub(super) async fn flush_copies(self: &Arc<Self>, dir: &Bytes, name: &[u8]) -> Result<()> {
        if self.copies.load(Relaxed) == 0 {
            return Ok(());
        }
        let sources: Vec<Bytes> =
            [false, true].iter().filter_map(|d| self.store.objects.child(dir, name, *d).ok()).collect();
        let mut copies = self.entries.names.dirty_files_below(b"");
        copies.retain(|file| sources.iter().any(|s| file.is_copy_of(s)));
        self.commit_all(copies).await
    }
}
