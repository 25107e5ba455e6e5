//! Prefetches the small files of a directory before they are opened (decision 0019).
//!
//! An application that reads many small files waits one round trip to the origin for each. The read
//! path reports those cache misses here, but not the hits. This module guesses which files come
//! next and asks the workers that own them to fetch many at once.
//!
//! A worker whose cache is full refuses to prefetch. If the application reads in listing order, it
//! will need the refused files within moments. The mount then loads them into its own read-ahead
//! memory.

mod guess;

use super::Reader;
use super::parts::PART_BYTES;
use super::source::File;
use crate::namespace::Inode;
use crate::namespace::listing::Listing;
use crate::telemetry::activity::FetchTrace;
use efc_common::Kind;
use efc_common::block::PREFETCH_FILE_BYTES_MAX;
use efc_common::id::ContentId;
use efc_common::node::{FileKind, Node, Time};
use efc_common::task::TaskGroup;
use futures::{StreamExt, stream};
use guess::{Guesser, WINDOW_MAX};
use moka::sync::Cache;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// The minimum origin latency at which prefetching a whole directory pays off. With a faster
/// origin, readers are limited by the CPU.
const SLOW_US: u64 = 2000;
const QUEUE_FILES: usize = 128;
/// The maximum number of files per request. A connection allows only a limited number of concurrent
/// requests, and batching leaves most of them for application reads.
const BATCH_FILES: usize = 8;
const CONCURRENT_BATCHES: usize = 16;
/// The number of files per batch that the mount loads concurrently. Each load is one request.
const LOADS_PER_BATCH: usize = 3;
/// The pause after a worker has refused a batch, for example because its cache is full.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
/// The memory limit for all guessers. A guesser predicts the reads in one directory and needs one
/// byte per file.
const GUESSERS_BYTES: u64 = 8 << 20;

const _: () = assert!(PREFETCH_FILE_BYTES_MAX <= PART_BYTES);

/// A file that will probably be read.
struct Guess {
    file: File,
    /// Whether the application is reading in listing order and is about to reach this file.
    is_imminent: bool,
    /// The application thread whose read led to this guess.
    thread: u32,
}

/// Prefetches for one source.
pub struct Prefetcher {
    reader: Arc<Reader>,
    /// One guesser per directory, keyed by its inode number and entry count.
    guessers: Cache<(u64, usize), Arc<Mutex<Guesser>>>,
    queue: mpsc::Sender<Guess>,
    ahead_max: u64,
}

impl Prefetcher {
    /// Starts a prefetcher that fetches at most `ahead_max` unread bytes per directory.
    pub fn start(reader: Arc<Reader>, ahead_max: u64, tasks: &TaskGroup) -> Prefetcher {
        let (queue, mut queued) = mpsc::channel(QUEUE_FILES);
        let batches = stream::poll_fn(move |cx| queued.poll_recv(cx)).ready_chunks(BATCH_FILES);
        let sender = reader.clone();
        tasks.spawn(batches.for_each_concurrent(CONCURRENT_BATCHES, move |batch| send(sender.clone(), batch)));
        let guessers = Cache::builder().weigher(|(_, files), _| *files as u32 + 512).max_capacity(GUESSERS_BYTES);
        Prefetcher { reader, guessers: guessers.time_to_idle(Duration::from_secs(600)).build(), queue, ahead_max }
    }

    /// Records that the start of a file was read from the origin, and queues new guesses.
    ///
    /// `listing_of` returns a directory's listing. A stale listing is harmless, because versions
    /// that no longer exist are not fetched.
    pub fn missed(
        &self,
        inode: &Inode,
        fetch: &FetchTrace,
        thread: u32,
        listing_of: impl FnOnce(&Inode) -> Option<Arc<Listing>>,
    ) {
        let Some(dentry) = inode.dentry().filter(|_| self.ahead_max > 0 && is_small(inode.size())) else { return };
        let Some(listing) = listing_of(&dentry.parent) else { return };
        let is_current = |index: &usize| listing.get(*index).node.version == inode.current().version;
        let Some(index) = listing.index_of(&dentry.name).filter(is_current) else { return };
        let count = listing.count();
        let guesser = self.guessers.get_with((dentry.parent.id, count), || Arc::new(Guesser::new(count).into()));
        let mut guesser = guesser.lock();
        guesser.read(index, inode.size(), fetch.stages.origin_us >= SLOW_US);
        // A parallel reader may have caused a guess of this file while it was being read. Cancel
        // that guess, so that the mount does not load the file again.
        self.reader.guessed.lock().remove(&self.reader.source.file(inode).content);
        let is_imminent = guesser.is_ordered();
        let has_timed_versions = !self.reader.source.shared_listing();
        guesser.guess(|index, ahead| {
            let (slot, node) = (self.queue.try_reserve().ok()?, listing.get(index).node);
            let size = node.attr.size;
            if node.attr.kind != FileKind::File || !is_small(size) || (has_timed_versions && is_recent(&node)) {
                return Some(0);
            }
            if ahead + size > self.ahead_max {
                return None;
            }
            let content = ContentId::new(self.reader.source.id(), &node.locator, &node.version);
            let file = File { content, size, reference: node.into() };
            self.reader.guessed.lock().insert(file.content);
            slot.send(Guess { file, is_imminent, thread });
            Some(size)
        });
    }
}

/// Returns whether a file is small enough that its first read would fetch all of it anyway.
fn is_small(size: u64) -> bool {
    (1..=PREFETCH_FILE_BYTES_MAX).contains(&size)
}

/// Returns whether a file on a NAS may still change without getting a new version, because the
/// server's clock may not have ticked since its last change.
fn is_recent(node: &Node) -> bool {
    Time::now().secs.abs_diff(node.attr.ctime.secs) <= 1
}

/// Asks the workers to prefetch `batch`. If their caches are full, loads the imminent files itself.
async fn send(reader: Arc<Reader>, batch: Vec<Guess>) {
    let files = Vec::from_iter(batch.iter().map(|guess| guess.file.reference.clone()));
    let refusal = reader.source.peers().prefetch(&files).await.err();
    let is_full = refusal.as_ref().is_some_and(|e| e.is(Kind::NoSpace));
    // `WINDOW_MAX` guessed files must fit in half of the memory budget for reads. Otherwise, later
    // files would evict earlier ones before they are read.
    let size_max = reader.budget.total() / 2 / WINDOW_MAX as u64;
    let (to_load, finished): (Vec<_>, Vec<_>) =
        batch.into_iter().partition(|guess| is_full && guess.is_imminent && guess.file.size <= size_max);
    for guess in finished {
        reader.guessed.lock().remove(&guess.file.content);
    }
    if let Some(e) = refusal.filter(|_| to_load.is_empty()) {
        tracing::debug!(error = %e, "a prefetch was refused");
        return tokio::time::sleep(REFUSED_PAUSE).await;
    }
    let load = |guess: Guess| reader.load_guess(guess.file, guess.thread);
    stream::iter(to_load).for_each_concurrent(LOADS_PER_BATCH, load).await;
}
