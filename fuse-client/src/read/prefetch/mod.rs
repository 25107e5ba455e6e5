//! Prefetch across small files (decision 0019).
//!
//! A reader of small files waits one round trip to the origin for each of them. The mount sees
//! those misses, guesses the next files, and has their owners fetch many at once. Cache hits never
//! come here, and no prefetched bytes are held in this process.

mod guess;

use super::parts::PART_BYTES;
use crate::namespace::Inode;
use crate::namespace::listing::Listing;
use crate::telemetry::activity::FetchTrace;
use efc_client::peers::{FileRef, Peers};
use efc_common::node::FileKind;
use efc_common::task::TaskGroup;
use futures::{StreamExt, stream};
use guess::Guesser;
use moka::sync::Cache;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Below this, the readers keep the processors busy without help.
const SLOW_US: u64 = 2000;
const QUEUE_FILES: usize = 128;
/// A batch takes one of the request slots of a connection, and real reads need the others.
const BATCH_FILES: usize = 8;
const BATCHES_AT_ONCE: usize = 12;
/// The pause after a worker has refused a batch, for example because its cache is full.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
/// A guesser takes a byte for each file.
const GUESSERS_BYTES: u64 = 8 << 20;

/// Prefetches for one source.
pub struct Prefetcher {
    /// By the directory's inode and its number of entries.
    guessers: Cache<(u64, usize), Arc<Mutex<Guesser>>>,
    queue: mpsc::Sender<FileRef>,
    ahead_max: u64,
}

impl Prefetcher {
    /// Starts one that keeps at most `ahead_max` unread bytes of a directory in the cache.
    pub fn start(peers: Peers, ahead_max: u64, tasks: &TaskGroup) -> Prefetcher {
        let (queue, mut queued) = mpsc::channel(QUEUE_FILES);
        let batches = stream::poll_fn(move |cx| queued.poll_recv(cx)).ready_chunks(BATCH_FILES);
        tasks.spawn(batches.for_each_concurrent(BATCHES_AT_ONCE, move |batch| send(peers.clone(), batch)));
        let guessers = Cache::builder().weigher(|(_, files), _| *files as u32 + 512).max_capacity(GUESSERS_BYTES);
        Prefetcher { guessers: guessers.time_to_idle(Duration::from_secs(600)).build(), queue, ahead_max }
    }

    /// Learns from a read at the start of a file that came from the origin. `listing_of` finds the
    /// listing of a directory. An old one will do, because a version that is gone is not fetched.
    pub fn missed(&self, inode: &Inode, fetch: &FetchTrace, listing_of: impl FnOnce(&Inode) -> Option<Arc<Listing>>) {
        let Some(dentry) = inode.dentry().filter(|_| self.ahead_max > 0 && is_small(inode.size())) else { return };
        let Some(listing) = listing_of(&dentry.parent) else { return };
        let is_current = |place: &usize| listing.get(*place).node.version == inode.now().version;
        let Some(place) = listing.place_of(&dentry.name).filter(is_current) else { return };
        let count = listing.count();
        let guesser = self.guessers.get_with((dentry.parent.id, count), || Arc::new(Guesser::new(count).into()));
        let mut guesser = guesser.lock();
        guesser.read(place, inode.size(), fetch.stages.origin_us >= SLOW_US);
        guesser.guess(|place, ahead| {
            let (slot, node) = (self.queue.try_reserve().ok()?, listing.get(place).node);
            let size = node.attr.size;
            if node.attr.kind != FileKind::File || !is_small(size) {
                return Some(0);
            }
            (ahead + size <= self.ahead_max).then(|| slot.send(node.into())).map(|()| size)
        });
    }
}

/// The first read of such a file fetches all of it anyway.
fn is_small(size: u64) -> bool {
    (1..=PART_BYTES).contains(&size)
}

async fn send(peers: Peers, batch: Vec<FileRef>) {
    if let Err(e) = peers.prefetch(&batch).await {
        tracing::debug!(error = %e, "a prefetch was refused");
        tokio::time::sleep(REFUSED_PAUSE).await;
    }
}
