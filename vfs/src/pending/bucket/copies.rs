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

use super::Core;
use super::file::{FileInner, ObjectHandle};
use crate::pending::extents::DirtyExtents;
use bytes::Bytes;
use efc_backend::objects::Condition;
use efc_backend::tree::OpenFile;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

impl FileInner {
    /// Returns the locator of the source object, if this file is a pending copy.
    pub(super) fn source(&self) -> Option<Bytes> {
        self.base.as_ref().filter(|_| self.copied.is_some() && !self.removed).map(|base| base.locator.clone())
    }

    /// Returns true if nothing was written to the file since it was copied.
    pub(super) fn is_copy(&self) -> bool {
        self.copied == Some(self.edition)
    }
}

impl ObjectHandle {
    /// See [`OpenFile::copy`].
    pub(super) async fn copy_whole(&self, source: &dyn OpenFile, from: Range<u64>, offset: u64) -> Result<(u64, Node)> {
        let unsupported = || Error::new(Kind::Unsupported, "the store can only copy a whole file into an empty file");
        let Some(source) = source.as_any().downcast_ref::<ObjectHandle>() else { return Err(unsupported()) };
        if Arc::ptr_eq(&source.state, &self.state) || from.start > 0 || offset > 0 {
            return Err(unsupported());
        }
        let (base, size) = {
            let inner = source.lock_loaded().await?;
            let base = inner.base.clone().filter(|_| !inner.data_dirty && !inner.removed);
            (base.ok_or_else(unsupported)?, inner.extents.size())
        };
        // With write-back, the copy below reaches the store at once.
        self.before_change().await?;
        self.core.commit_ahead(None, super::Ahead::Large, None).await?;
        let mut inner = self.lock_loaded().await?;
        if from.end < size || inner.extents.size() > 0 || inner.removed {
            return Err(unsupported());
        }
        self.core.abort_upload(&mut inner).await;
        let condition = inner.base.as_ref().map_or(inner.condition.clone(), |b| Condition::Version(b.version.clone()));
        if !self.core.writeback.writes_back && !source.state.is_shared() {
            (inner.condition, inner.base, inner.extents) = (condition, Some(base), DirtyExtents::new(size));
            inner.touch();
            inner.copied = Some(inner.edition);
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

impl Core {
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
