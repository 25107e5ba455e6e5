//! Waits for uploads: before a change that must not overtake them, on `sync`, and at shutdown.

use super::answer::{Answer, Held};
use super::freshness::RequestGuards;
use super::{FsCore, Vfs};
use crate::inodes::Inode;
use crate::pending::Ahead;
use efc_common::Result;
use futures::future::join_all;
use std::time::Duration;
use tokio::time::Instant;
use tracing::warn;

/// How long shutdown keeps retrying while no dirty file reaches the origin.
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(120);
const FINAL_FLUSH_RETRY_DELAY: Duration = Duration::from_secs(2);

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
        let Some(tree) = &self.parts.write_back else { return Ok(()) };
        tree.commit_ahead(ahead, own.map(|(dir, name)| (dir.locator(), name))).await
    }

    /// Flushes all dirty files, and retries for as long as that makes progress.
    pub(super) async fn flush_before_exit(&self) -> Result<()> {
        let Some(tree) = &self.parts.tree else { return Ok(()) };
        let (mut left, mut since) = (usize::MAX, Instant::now());
        while let Err(e) = tree.flush_all().await {
            let now = tree.pending().len();
            if now < left {
                (left, since) = (now, Instant::now());
            } else if since.elapsed() > FINAL_FLUSH_TIMEOUT {
                if let Some(tree) = &self.parts.write_back {
                    tree.abandon_dirty_files().await;
                }
                return Err(e);
            }
            warn!(error = %e, "cannot flush all dirty files to the origin; retrying before the mount process exits");
            tokio::time::sleep(FINAL_FLUSH_RETRY_DELAY).await;
        }
        Ok(())
    }
}
