//! Waits for uploads: before a change that must not overtake them, and on `sync`.

use super::answer::{Answer, Held};
use super::freshness::RequestGuards;
use super::{FsCore, Vfs};
use crate::inodes::Inode;
use crate::pending::Ahead;
use efc_common::Result;
use futures::future::join_all;

impl Vfs {
    /// Uploads all files that have been closed in `sources`.
    ///
    /// # Errors
    /// Returns the first error, after all sources have been tried.
    pub async fn upload_closed(sources: &[Vfs]) -> Result<()> {
        join_all(sources.iter().map(|fs| fs.shared.upload_ahead(Ahead::All, None))).await.into_iter().collect()
    }

    /// Runs [`Vfs::upload_closed`] as an operation of the first source.
    pub fn sync_all(sources: Vec<Vfs>) -> Answer<()> {
        let Some(first) = sources.first().cloned() else { return Answer::unguarded(()) };
        Answer::later(&first.shared, |_| async move {
            Ok(Held::new(Vfs::upload_closed(&sources).await?, RequestGuards::none()))
        })
    }
}

impl FsCore {
    /// Uploads the closed files that a change must not overtake. `own` is the directory and name of
    /// the file that the change moves or removes.
    ///
    /// Call this before acquiring leases, so that the wait does not delay a recall.
    pub(super) async fn upload_ahead(&self, ahead: Ahead<'_>, own: Option<(&Inode, &[u8])>) -> Result<()> {
        self.parts.changes.flush_ahead(ahead, own.map(|(dir, name)| (dir.locator(), name))).await
    }
}
