//! Gives the workers what a commit has uploaded, so that its readers cause no request to the store
//! (decision 0041).
//!
//! This runs in the background, and only the commit of a large file waits briefly for it. Nothing
//! depends on the outcome, so the first refusal or failure ends it.

use super::Core;
use super::file::FileInner;
use super::space::StagingSpace;
use super::staging::StagedData;
use efc_client::peers::{FileRef, Peers};
use efc_common::block::{segment_range, segments};
use efc_common::node::Node;
use efc_common::order::Class;
use efc_common::{Error, Kind};
use efc_proto::data::Part;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout};

/// How long the commit of a large file waits for its offer. A reader that starts right after the
/// commit then finds the first segments cached.
const HEAD_START: Duration = Duration::from_secs(2);
/// How long the mount offers nothing after a worker has timed out, or could not verify the data
/// against the object's ETag.
const PAUSE: Duration = Duration::from_secs(30);
/// Each of these files may hold 1 MiB of memory. Further ones are not offered.
const CONCURRENT_FILES: usize = 32;

/// Sends one mount's uploaded files to the workers' caches.
pub(super) struct Offers {
    peers: Peers,
    files: Arc<Semaphore>,
    paused_until: Mutex<Instant>,
}

impl Offers {
    pub(super) fn new(peers: Peers) -> Arc<Offers> {
        Arc::new(Offers { peers, files: Semaphore::new(CONCURRENT_FILES).into(), paused_until: Instant::now().into() })
    }

    /// Sends the segments that lie within the `staged` extents.
    async fn send(
        &self,
        file: FileRef,
        secret: [u8; 16],
        parts: Vec<Part>,
        staged: Vec<(u64, u64)>,
        data: StagedData,
        space: &StagingSpace,
    ) {
        let file = &file;
        let data = &data;
        let size = file.size;
        let inside = move |(start, end): (u64, u64)| {
            let is_whole = move |index: &u32| (start..end).contains(&segment_range(size, *index).start);
            segments(start..end).filter(is_whole).filter(move |index| segment_range(size, *index).end <= end)
        };
        let read = |range| async move {
            // The data no longer counts against the quota, so it must give way to new writes.
            if space.free_bytes() < data.disk_bytes() {
                return Err(Error::new(Kind::NoSpace, "new writes need the staging space"));
            }
            data.read(range).await
        };
        let indexes = Vec::from_iter(staged.into_iter().flat_map(inside));
        if let Err(e) = self.peers.offer(file, (&secret, &parts), indexes, read).await {
            tracing::debug!(key = %file.locator.escape_ascii(), error = %e, "an upload did not go into the cache");
            if e.is(Kind::Timeout) || e.is(Kind::Unsupported) {
                *self.paused_until.lock() = Instant::now() + PAUSE;
            }
        }
    }
}

impl Core {
    /// Prepares to offer the content of a file that has been stored as `node`. The caller must
    /// clear the staged data before it changes the file, and only then await the result.
    pub(super) fn offer(&self, inner: &mut FileInner, node: &Node) -> Option<impl Future<Output = ()> + use<>> {
        let parts = std::mem::take(&mut inner.parts);
        // The parts of a gateway's upload are not read again.
        if inner.dir.split(|b| *b == b'/').any(super::is_upload) {
            return None;
        }
        let offers = self.offers.get().filter(|offers| *offers.paused_until.lock() <= Instant::now())?.clone();
        let permit = offers.files.clone().try_acquire_owned().ok()?;
        let data = inner.staging.share()?;
        if node.attr.size != inner.extents.size() {
            return None;
        }
        let file = FileRef::new(offers.peers.source(), node.clone());
        let staged = inner.extents.extents().collect();
        let space = self.space.clone();
        let tasks = self.writeback.tasks.clone();
        let secret = inner.secrets[0];
        let is_large = Class::of_file(file.size) == Class::Large;
        Some(async move {
            let (running, ended) = oneshot::channel::<()>();
            tasks.spawn(async move {
                offers.send(file, secret, parts, staged, data, &space).await;
                drop((running, permit));
            });
            if is_large {
                _ = timeout(HEAD_START, ended).await;
            }
        })
    }
}
