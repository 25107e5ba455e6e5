//! Waits for uploads: before a change that must not overtake them, and on `sync`.

use crate::inodes::Inode;
use crate::ops::Vfs;
use crate::ops::answer::{Answer, Held};
use crate::ops::leases::freshness::RequestGuards;
use crate::pending::{Ahead, ChangeLog, Overlay, Quirks, WriteState};
use crate::waits::Call;
use efc_backend::tree::{DynTree, OpenFile};
use efc_common::{Error, Kind, Result};
use futures::future::join_all;
use std::sync::Arc;

impl Vfs {
    /// Uploads all files that have been closed in `sources`.
    ///
    /// # Errors
    /// Returns the first error, after all sources have been tried.
    pub async fn upload_closed(sources: &[Vfs]) -> Result<()> {
        join_all(sources.iter().map(|fs| fs.shared.writes.sync(Ahead::All))).await.into_iter().collect()
    }

    /// Runs [`Vfs::upload_closed`] as an operation of the first source.
    pub fn sync_all(sources: Vec<Vfs>) -> Answer<()> {
        let Some(first) = sources.first().cloned() else { return Answer::unguarded(()) };
        Answer::later(&first.shared, Some(Call::new("sync", Vfs::ROOT)), |_| async move {
            Ok(Held::new(Vfs::upload_closed(&sources).await?, RequestGuards::none()))
        })
    }
}

/// The way by which changes reach the origin.
pub(crate) struct WritePath {
    /// Decides when changes reach the origin.
    pub(crate) changes: Arc<dyn ChangeLog>,
    /// The tree of `changes`. `None` on a read-only mount.
    pub(crate) tree: Option<DynTree>,
    /// The overlay of `changes`.
    pub(crate) overlay: Option<Arc<dyn Overlay>>,
    /// The quirks of `tree`.
    pub(crate) quirks: Quirks,
    /// Whether `changes` keeps its order by [`crate::pending::Lane`].
    pub(crate) has_lanes: bool,
}

impl WritePath {
    /// Returns the writable tree, or an error on a read-only mount.
    pub(crate) fn tree(&self) -> Result<&DynTree> {
        self.tree.as_ref().ok_or_else(|| Error::new(Kind::Unsupported, "the mount is read-only"))
    }

    /// Returns whether only this mount has the latest changes to `file`.
    pub(crate) fn is_dirty(&self, file: &dyn OpenFile) -> bool {
        self.changes.content(file) == WriteState::Dirty
    }

    /// Uploads the closed files that a change must not overtake. `own` is the directory and name of
    /// the file that the change makes, moves or removes.
    ///
    /// Call this before acquiring leases, so that the wait does not delay a recall.
    pub(crate) async fn upload_ahead(&self, ahead: Ahead<'_>, own: Option<(&Inode, &[u8])>) -> Result<()> {
        self.changes.flush_ahead(ahead, own.map(|(dir, name)| (dir.locator(), name))).await
    }

    /// Waits until all removals are durable, and the names and closed files that `files` selects.
    pub(crate) async fn sync(&self, files: Ahead<'_>) -> Result<()> {
        self.changes.flush_removals().await?;
        self.changes.flush_ahead(files, None).await?;
        if let Some(tree) = &self.tree {
            tree.sync(if let Ahead::Below(dir) = files { Some(dir) } else { None }).await?;
        }
        self.changes.take_refusal(files)
    }

    /// Returns whether the origin deletes an open file when its last name is removed.
    pub(crate) fn needs_silly_rename(&self) -> bool {
        self.tree().is_ok_and(|tree| !tree.keeps_removed())
    }
}
