//! Prefetches the small files of a directory before they are opened (decision 0019).
//!
//! An application that reads many small files waits one round trip to the origin for each. The read
//! path reports those cache misses here. This module guesses which files come next and asks the
//! workers that own them to fetch many at once. Cache hits are recorded, but cause no guesses.
//!
//! A worker whose cache is full refuses to prefetch. If the application reads nearly every file in
//! listing order, it will need the refused files within moments. The mount then loads them into its
//! own read-ahead memory.

mod guess;

use super::{CLOCK_TICK, Reader};
use crate::inodes::listing::Listing;
use crate::inodes::{Dentry, Inode};
use crate::read::activity::{FetchTrace, Miss};
use crate::streams::PART_BYTES;
use efc_client::peers::{FileRef, PrefetchItem};
use efc_common::block::PREFETCH_FILE_BYTES_MAX;
use efc_common::node::{FileKind, Node, Time};
use efc_common::task::TaskGroup;
use efc_common::{Kind, Result};
use futures::future::OptionFuture;
use futures::{StreamExt, stream};
use guess::{Guesser, OriginSpeed, Pattern, WINDOW_MAX};
use moka::sync::Cache;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};

/// An origin is slow if it takes at least this long to answer. A faster origin is about as good as
/// a cache disk, so a sweep only fills free memory from it.
const SLOW_US: u64 = 2000;
/// The length of the queue of guesses. Sweeps leave half of it to ordered reads.
const QUEUE_FILES: usize = 256;
/// The maximum number of files per request. A connection allows only a limited number of concurrent
/// requests, and batching leaves most of them for application reads.
const BATCH_FILES: usize = 8;
const CONCURRENT_BATCHES: usize = 16;
/// The limit for a fast origin, which needs few requests to stay busy. More would only spread the
/// work over more buffers than fit in the CPU's caches. With 16 batches, the worker used
/// an eighth more CPU time.
const FAST_CONCURRENT_BATCHES: usize = 4;
/// The number of files per batch that the mount loads concurrently. Each load is one request.
const LOADS_PER_BATCH: usize = 3;
/// How long a failed batch delays the next one.
const ERROR_PAUSE: Duration = Duration::from_secs(1);
/// The memory limit for all guessers. A guesser predicts the reads in one directory and needs one
/// byte per file.
const GUESSERS_BYTES: u64 = 8 << 20;

const _: () = assert!(PREFETCH_FILE_BYTES_MAX <= PART_BYTES);

/// A file that will probably be read.
struct Guess {
    file: FileRef,
    /// The guesser of the file's directory, and the file's index in it.
    guesser: Arc<Mutex<Guesser>>,
    index: usize,
    /// What the guesser knew when it made this guess.
    pattern: Pattern,
    origin: OriginSpeed,
    /// The application thread whose read led to this guess.
    thread: u32,
}

/// Passes guesses on to the workers.
struct Sender {
    reader: Arc<Reader>,
    fast_batches: Semaphore,
}

/// Prefetches for one source.
pub struct Prefetcher {
    sender: Arc<Sender>,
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
        let fast_batches = Semaphore::new(FAST_CONCURRENT_BATCHES);
        let sender = Arc::new(Sender { reader, fast_batches });
        let sending = sender.clone();
        tasks.spawn(async move { batches.for_each_concurrent(CONCURRENT_BATCHES, |batch| sending.send(batch)).await });
        let guessers = Cache::builder().weigher(|(_, files), _| *files as u32 + 512).max_capacity(GUESSERS_BYTES);
        Prefetcher { sender, guessers: guessers.time_to_idle(Duration::from_secs(600)).build(), queue, ahead_max }
    }

    /// Records that the start of a file was read from a cache, so that it does not look skipped.
    pub fn hit(&self, inode: &Inode, listing_of: impl FnOnce(&Inode) -> Option<Arc<Listing>>) {
        let Some(dentry) = self.dentry_if_eligible(inode) else { return };
        let Some(listing) = listing_of(&dentry.parent) else { return };
        let Some(guesser) = self.guessers.get(&(dentry.parent.id, listing.count())) else { return };
        if let Some(index) = listing.index_of(&dentry.name) {
            guesser.lock().hit(index, inode.size());
        }
    }

    fn dentry_if_eligible(&self, inode: &Inode) -> Option<Dentry> {
        (self.ahead_max > 0 && is_small(inode.size())).then(|| inode.dentry())?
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
        let Some(dentry) = self.dentry_if_eligible(inode) else { return };
        let Some(listing) = listing_of(&dentry.parent) else { return };
        let current = inode.current();
        let is_current = |index: &usize| listing.get(*index).node.version == current.version;
        let Some(index) = listing.index_of(&dentry.name).filter(is_current) else { return };
        let (reader, count) = (&self.sender.reader, listing.count());
        let shared = self.guessers.get_with((dentry.parent.id, count), || Arc::new(Guesser::new(count).into()));
        let mut guesser = shared.lock();
        let was_slow = (!matches!(fetch.miss, Some(Miss::Prefetched))).then_some(fetch.stages.origin_us >= SLOW_US);
        guesser.read(index, inode.size(), was_slow);
        // A parallel reader may have caused a guess of this file while it was being read. Cancel
        // that guess, so that the mount does not load the file again.
        reader.guessed.lock().remove(&current.id(reader.source.id()));
        let Some(pattern) = guesser.pattern() else {
            return;
        };
        let (has_timed_versions, origin) = (!reader.source.shared_listing(), guesser.origin_speed());
        guesser.guess(pattern, |index, ahead| {
            if pattern == Pattern::Shuffled && self.queue.capacity() <= QUEUE_FILES / 2 {
                return None;
            }
            let (slot, node) = (self.queue.try_reserve().ok()?, listing.get(index).node);
            let size = node.attr.size;
            if !can_prefetch(&node, has_timed_versions) {
                return Some(0);
            }
            if ahead + size > self.ahead_max {
                return None;
            }
            let file = FileRef::new(reader.source.id(), node);
            if pattern == Pattern::Ordered {
                reader.guessed.lock().insert(file.content);
            }
            slot.send(Guess { file, guesser: shared.clone(), index, pattern, origin, thread });
            Some(size)
        });
    }
}

/// Returns whether a file is small enough that its first read would fetch all of it anyway.
fn is_small(size: u64) -> bool {
    (1..=PREFETCH_FILE_BYTES_MAX).contains(&size)
}

/// Returns whether `node` is a small file that cannot change without getting a new version. If
/// versions are timestamps, a file can change unnoticed until the server's clock has ticked.
fn can_prefetch(node: &Node, has_timed_versions: bool) -> bool {
    let is_recent = || Time::now().secs.abs_diff(node.attr.ctime.secs) <= CLOCK_TICK.as_secs();
    node.attr.kind == FileKind::File && is_small(node.attr.size) && !(has_timed_versions && is_recent())
}

impl Sender {
    /// Sends ordered guesses separately, because one refused file fails a whole request.
    async fn send(&self, batch: Vec<Guess>) {
        let (ordered, others) = batch.into_iter().partition(|guess| guess.pattern == Pattern::Ordered);
        futures::join!(self.send_ordered(ordered), self.send_others(others));
    }

    /// Asks the workers to prefetch files that are about to be read. If their caches are full,
    /// loads the files into the mount's own memory.
    async fn send_ordered(&self, batch: Vec<Guess>) {
        let outcome = self.request(&batch).await;
        let is_full = outcome.as_ref().is_err_and(|e| e.is(Kind::NoSpace));
        // `WINDOW_MAX` guessed files must fit in half of the memory budget for reads. Otherwise,
        // later files would evict earlier ones before they are read.
        let size_max = self.reader.budget.total() / 2 / WINDOW_MAX as u64;
        let (to_load, finished): (Vec<_>, Vec<_>) =
            batch.into_iter().partition(|guess| is_full && guess.file.size <= size_max);
        finished.iter().for_each(|guess| _ = self.reader.guessed.lock().remove(&guess.file.content));
        if outcome.is_err() && to_load.is_empty() {
            tokio::time::sleep(ERROR_PAUSE).await;
        }
        let load = |guess: Guess| self.reader.load_guess(guess.file, guess.thread);
        stream::iter(to_load).for_each_concurrent(LOADS_PER_BATCH, load).await;
    }

    /// Asks the workers to prefetch files that this mount may need much later or not at all. A
    /// refusal pauses only their directory, because other guesses may still succeed.
    async fn send_others(&self, batch: Vec<Guess>) {
        match self.request(&batch).await {
            Ok(()) => {}
            Err(e) if e.is(Kind::NoSpace) || e.is(Kind::Busy) => {
                batch.iter().for_each(|guess| guess.guesser.lock().refused(guess.index, guess.file.size));
            }
            Err(_) => tokio::time::sleep(ERROR_PAUSE).await,
        }
    }

    async fn request(&self, batch: &[Guess]) -> Result<()> {
        if batch.is_empty() {
            return Ok(());
        }
        let is_fast = batch.iter().all(|guess| guess.origin == OriginSpeed::Fast);
        let _turn = OptionFuture::from(is_fast.then(|| self.fast_batches.acquire())).await;
        let item = |guess: &Guess| PrefetchItem {
            file: guess.file.clone(),
            needs_memory: guess.pattern == Pattern::Shuffled && guess.origin != OriginSpeed::Slow,
        };
        let outcome = self.reader.source.peers().prefetch(&Vec::from_iter(batch.iter().map(item))).await;
        for index in outcome.inspect_err(|e| tracing::debug!(error = %e, "a prefetch was refused"))? {
            let guess = &batch[index];
            guess.guesser.lock().was_cached(guess.index, guess.file.size);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_has_just_changed_on_a_nas_is_not_prefetched() {
        let mut node = crate::inodes::tests::file("f", "1");
        (node.attr.size, node.attr.ctime) = (1, Time::now());
        assert!(!can_prefetch(&node, true) && can_prefetch(&node, false));
        node.attr.ctime.secs -= 2;
        assert!(can_prefetch(&node, true));
    }
}
