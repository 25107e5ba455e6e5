//! Fetches data that no program has asked for yet (decisions 0019, 0032 and 0052).
//!
//! The read path reports each read here, and three signals lead to prefetches:
//!
//! - `directory` and `tree` predict files from the misses in their directory and around it. Cache
//!   hits are recorded, but cause no prefetches.
//! - [`Blocks`] predicts the rest of a large file whose reads are scattered.
//! - `shards` predicts the next large files of a directory, for the mount's read-ahead memory.
//!
//! [`share`] limits the first two by how much of the data the whole cluster is consuming.
//!
//! `send` asks the workers that own the predicted data to fetch it. `locate` saves the requests for
//! small files that a worker on this host has already, and `follow` saves the round trips for those
//! on other hosts.

mod directory;
mod follow;
mod locate;
mod send;
mod shards;
mod tree;

use super::{Reader, TIMESTAMP_GRANULARITY_MAX};
use crate::inodes::listing::Listing;
use crate::inodes::{Dentry, Inode};
use crate::read::activity::{FetchTrace, ReadCall};
use crate::share::{self, Blocks};
use crate::streams::PART_BYTES;
use async_trait::async_trait;
use bytes::Bytes;
use directory::Pattern;
use efc_client::peers::FileRef;
use efc_common::block::{PREFETCH_FILE_BYTES_MAX, SEGMENT_BYTES};
use efc_common::id::ContentId;
use efc_common::node::{Entry, FileKind, Node, Time};
use efc_common::usage::ReadTier;
use follow::Follower;
use locate::Locator;
use parking_lot::Mutex;
use send::{Prefetch, Reason};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tree::{Candidate, Predictor};

/// The length of the queue of prefetches. Sweeps leave half of it to ordered reads.
const QUEUE_FILES: usize = 256;
/// Reads say nothing about those that follow a time without misses of this length.
const IDLE: Duration = Duration::from_secs(600);
/// A sweep of more files than this does not fetch their attributes. Most of them would expire or be
/// evicted before their lookup.
const LOOKUPS_MAX: usize = 32_768;

const _: () = assert!(PREFETCH_FILE_BYTES_MAX <= PART_BYTES);

/// What the prefetcher needs to know about the names around a file.
#[async_trait]
pub trait ListingSource: Send + Sync + 'static {
    /// Returns the cached listing of the directory with the locator `dir`. A stale listing is
    /// harmless, because versions that no longer exist are not fetched.
    fn listing(&self, dir: &Bytes) -> Option<Arc<Listing>>;

    /// Fetches whatever a lookup of `entry` would have to wait for.
    async fn prepare_lookup(&self, dir: &Bytes, entry: Entry);
}

/// Why the latest misses were not prefetched.
#[derive(Debug, Clone, PartialEq)]
pub enum Obstacle {
    /// The option `prefetch` is `off`.
    Disabled,
    /// The source has a rate limit.
    RateLimited,
    /// A worker has refused a prefetch with this message.
    Refused(String),
    /// The mount has no listing of the files' directory.
    Unlisted,
    /// All mounts together have read only this share of the data, from 0 to 1.
    Sample(f64),
}

/// Prefetches for one source.
pub struct Prefetcher {
    reader: Arc<Reader>,
    listing_source: Arc<dyn ListingSource>,
    predictor: Mutex<Predictor>,
    locator: Mutex<Locator>,
    follower: Mutex<Follower>,
    last_miss: Mutex<Instant>,
    obstacle: Mutex<Option<Obstacle>>,
    queue: mpsc::Sender<Prefetch>,
    ahead_max: u64,
}

impl Prefetcher {
    /// Starts a prefetcher that fetches at most `ahead_max` unread bytes for each directory,
    /// tree or large file.
    pub fn start(reader: Arc<Reader>, listing_source: Arc<dyn ListingSource>, ahead_max: u64) -> Arc<Prefetcher> {
        let (queue, queued) = mpsc::channel(QUEUE_FILES);
        let last_miss = Instant::now().into();
        let me = Prefetcher {
            reader,
            listing_source,
            predictor: Mutex::default(),
            locator: Mutex::default(),
            follower: Mutex::default(),
            last_miss,
            obstacle: Mutex::default(),
            queue,
            ahead_max,
        };
        let me = Arc::new(me);
        me.reader.tasks.spawn(send::send_all(Arc::downgrade(&me), queued));
        me
    }

    /// Returns why the latest misses were not prefetched, if anything is in the way.
    pub fn obstacle(&self) -> Option<Obstacle> {
        match self.ahead_max {
            0 => Some(Obstacle::Disabled),
            _ if self.reader.source.peers().is_rate_limited() => Some(Obstacle::RateLimited),
            _ => self.obstacle.lock().clone(),
        }
    }

    /// Records that `range` of a file was read, and queues new prefetches. `fetch` is what the read
    /// has waited for.
    pub fn read(self: &Arc<Self>, call: ReadCall, inode: &Inode, range: Range<u64>, fetch: Option<&FetchTrace>) {
        let size = inode.size();
        let is_miss = fetch.is_some_and(|fetch| fetch.miss.is_some());
        if self.ahead_max == 0 || size == 0 {
            return;
        }
        if size > PREFETCH_FILE_BYTES_MAX {
            self.read_large(call.thread, inode, &range, is_miss);
            // Looking at one read for each part keeps small reads cheap.
            let parts = range.end / PART_BYTES - range.start / PART_BYTES;
            let bytes = parts * PART_BYTES + if range.end == size { size % PART_BYTES } else { 0 };
            if bytes > 0 {
                self.load_next_shards(call.thread, inode, range.end, bytes, is_miss);
            }
        } else if let Some(dentry) = (range.start == 0).then(|| inode.dentry()).flatten() {
            if is_miss {
                self.missed(call.thread, inode, &dentry);
            } else {
                self.hit(&dentry, size);
            }
            match fetch {
                None => self.locator.lock().saved(),
                Some(FetchTrace { tier: ReadTier::LocalWorker, stages, .. }) if stages.disk_us == 0 => {
                    self.locate_neighbours(inode, &dentry);
                }
                Some(_) => {}
            }
            let is_far = fetch.is_some_and(|fetch| fetch.tier == ReadTier::RemoteWorker);
            if is_far || self.follower.lock().follows(dentry.parent.id) {
                self.follow(call.thread, inode, &dentry, is_far);
            }
        }
    }

    fn follow(&self, thread: u32, inode: &Inode, dentry: &Dentry, is_far: bool) {
        let Some((listing, index)) = self.place(inode, dentry) else { return };
        let reader = self.reader.clone();
        let mut memory = self.memory_ahead();
        let room = if is_far { memory / inode.size().max(1) } else { 0 };
        let Some(next) = self.follower.lock().read(dentry.parent.id, index, room as usize) else { return };
        let dir = dentry.parent.locator();
        let entries = (next.start..next.end.min(listing.count())).map(|index| listing.get(index));
        let small = entries.filter(|entry| is_small(entry.node.attr.size) && self.is_stable(&entry.node));
        let far = small
            .map(|entry| reader.source.file_to_prefetch(&dir, entry))
            .filter(|file| reader.source.peers().is_far(file));
        let fits = |file: &FileRef| memory.checked_sub(file.size).map(|left| memory = left).is_some();
        let files = Vec::from_iter(far.take_while(fits));
        reader.to_prefetch.lock().extend(files.iter().map(|file| file.content));
        let _entered = self.reader.runtime.enter();
        self.reader.tasks.spawn(async move { reader.gather(&files, thread).await });
    }

    /// Returns how many bytes may be loaded into this process ahead of one reader.
    fn memory_ahead(&self) -> u64 {
        self.reader.config.lock().readahead_bytes.min(self.reader.budget.total() / 2).min(self.ahead_max)
    }

    fn locate_neighbours(&self, inode: &Inode, dentry: &Dentry) {
        let Some((listing, index)) = self.place(inode, dentry) else { return };
        let Some(group) = self.locator.lock().requested(dentry.parent.id, index) else { return };
        let source = self.reader.source.clone();
        let dir = dentry.parent.locator();
        self.reader.tasks.spawn(async move {
            let entries = (group.start..group.end.min(listing.count())).map(|index| listing.get(index));
            let small = entries.filter(|e| e.node.attr.kind == FileKind::File && is_small(e.node.attr.size));
            if let Err(e) = source.peers().locate(small.map(|e| source.peers().file(e.node, &dir, &e.name))).await {
                tracing::debug!(error = %e, "a worker did not locate files");
            }
        });
    }

    /// Records that a small file was read from a cache, so that it does not look skipped.
    fn hit(&self, dentry: &Dentry, size: u64) {
        let dir = dentry.parent.locator();
        let is_known = self.predictor.lock().knows(&dir);
        if let Some(index) = is_known.then(|| self.listing_source.listing(&dir)?.index_of(&dentry.name)).flatten() {
            self.predictor.lock().with_dir_predictor(&dir, index, |dir_predictor| dir_predictor.hit(index, size));
        }
    }

    /// Returns the listing that has the inode's current version, and its index there.
    fn place(&self, inode: &Inode, dentry: &Dentry) -> Option<(Arc<Listing>, usize)> {
        let listing = self.listing_source.listing(&dentry.parent.locator())?;
        let index = listing.index_of(&dentry.name)?;
        (listing.get(index).node.version == inode.current().version).then_some((listing, index))
    }

    fn enter(&self, predictor: &mut Predictor, dentry: &Dentry) -> Option<usize> {
        let ancestors = std::iter::successors(Some(dentry.parent.clone()), |dir| Some(dir.dentry()?.parent));
        predictor.enter(ancestors.map(|dir| dir.locator()), &|dir| self.listing_source.listing(dir))
    }

    /// Records that a file has come from the origin.
    fn missed(self: &Arc<Self>, thread: u32, inode: &Inode, dentry: &Dentry) {
        let Some((listing, index)) = self.place(inode, dentry) else {
            *self.obstacle.lock() =
                self.listing_source.listing(&dentry.parent.locator()).is_none().then_some(Obstacle::Unlisted);
            return;
        };
        let reader = &self.reader;
        let mut predictor = self.predictor.lock();
        if std::mem::replace(&mut *self.last_miss.lock(), Instant::now()).elapsed() > IDLE {
            predictor.forget();
        }
        // A parallel reader may have caused a prefetch of this file while it was being read. Cancel
        // that prefetch, so that the mount does not load the file again.
        reader.to_prefetch.lock().remove(&inode.current().id(reader.source.id()));
        let Some(scope) = self.enter(&mut predictor, dentry) else { return };
        let listings = |dir: &Bytes| self.listing_source.listing(dir);
        let outcome = predictor.read(scope, &listing, index, &listings, &mut |file| self.queue_file(file, thread));
        self.note_share(outcome.share);
        for (dir, extent, files) in outcome.reports {
            let set = ContentId::of(&[&dir, &[extent as u8]]);
            let me = self.clone();
            self.report(set, files, move |total| me.predictor.lock().answered(&dir, extent, total));
        }
    }

    /// Notes how much has been read of the data around a miss. A refusal stays the obstacle until a
    /// worker accepts a prefetch.
    fn note_share(&self, share: Option<f64>) {
        let mut obstacle = self.obstacle.lock();
        if !matches!(*obstacle, Some(Obstacle::Refused(_))) || share.is_some_and(|share| share::credit(1, share) == 0) {
            *obstacle = share.filter(|share| share::credit(1, *share) == 0).map(Obstacle::Sample);
        }
    }

    /// Adds to the cluster's count of the reads of a `set`, and passes the sum to `answered`.
    fn report(&self, set: ContentId, amount: u64, answered: impl FnOnce(u64) + Send + 'static) {
        let source = self.reader.source.clone();
        let _entered = self.reader.runtime.enter();
        self.reader.tasks.spawn(async move {
            match source.peers().tally(set, amount).await {
                Ok(total) => answered(total),
                Err(e) => tracing::debug!(error = %e, "a worker did not add up reads"),
            }
        });
    }

    /// Queues a file. See [`tree::Take`] for the result.
    fn queue_file(&self, candidate: Candidate, thread: u32) -> Option<u64> {
        let Candidate { dir, entry, index, pattern, of_files, ahead_bytes } = candidate;
        if pattern == Pattern::Shuffled && self.queue.capacity() <= QUEUE_FILES / 2 {
            return None;
        }
        let slot = self.queue.try_reserve().ok()?;
        let size = entry.node.attr.size;
        // A window of large files would be huge.
        if size == 0 || !is_small(size) && pattern != Pattern::Shuffled || !self.is_stable(&entry.node) {
            return Some(0);
        }
        if ahead_bytes.saturating_add(size) > self.ahead_max {
            return None;
        }
        let file = self.reader.source.file_to_prefetch(dir, entry.clone());
        if pattern == Pattern::Ordered {
            self.reader.to_prefetch.lock().insert(file.content);
        }
        let lookup = (pattern == Pattern::Ordered || of_files <= LOOKUPS_MAX).then(|| entry.into());
        let reason = Reason::Neighbour { dir: dir.clone(), index, pattern, lookup };
        slot.send(Prefetch { range: 0..size, file, thread, reason });
        Some(size)
    }

    /// Returns whether `node` is a file whose data may be fetched ahead.
    pub(crate) fn is_stable(&self, node: &Node) -> bool {
        let source = &self.reader.source;
        is_stable(node, !source.shared_listing()) && !source.is_placeholder(&node.version)
    }

    fn load_next_shards(&self, thread: u32, inode: &Inode, end: u64, bytes: u64, is_miss: bool) {
        let Some(dentry) = inode.dentry() else { return };
        let is_known = is_miss || self.predictor.lock().knows(&dentry.parent.locator());
        if !is_known || self.reader.source.peers().is_rate_limited() {
            return;
        }
        let Some((listing, index)) = self.place(inode, &dentry) else { return };
        let node = |index: usize| (index < listing.count()).then(|| listing.get(index).node);
        let size_of =
            |index| node(index).filter(|n| self.is_stable(n)).map(|n| n.attr.size).filter(|n| *n > PART_BYTES);
        let memory = self.memory_ahead();
        let mut predictor = self.predictor.lock();
        let Some(scope) = self.enter(&mut predictor, &dentry) else { return };
        let loads = predictor.shards(scope).read(index, end, bytes, memory, size_of);
        drop(predictor);
        for (index, range) in loads {
            self.reader.load(
                &self.reader.source.file_to_prefetch(&dentry.parent.locator(), listing.get(index)),
                range,
                thread,
            );
        }
    }

    /// Records a read of a large file. It counts for its directory once half of it has been read.
    fn read_large(self: &Arc<Self>, thread: u32, inode: &Inode, range: &Range<u64>, is_miss: bool) {
        let active = inode.active();
        let size = inode.size();
        let mut slot = active.blocks.lock();
        if is_miss && slot.is_none() {
            *slot = Some(Blocks::new(range.start).into());
        }
        let Some(blocks) = slot.as_mut() else { return };
        let was_read = blocks.read_bytes >= size / 2;
        blocks.read(range);
        let is_read = blocks.read_bytes >= size / 2;
        if active.streams.lock().are_scattered(blocks.read_bytes, size) {
            let file = self.reader.source.file(inode);
            if let Some(bytes) = blocks.tally.take_report(blocks.read_bytes, SEGMENT_BYTES.into()) {
                let active = active.clone();
                let answered = move |total| {
                    if let Some(blocks) = &mut *active.blocks.lock() {
                        blocks.tally.answered(total);
                    }
                };
                self.report(file.content, bytes, answered);
            }
            self.note_share(Some(blocks.share(size)));
            let take = |offset| {
                let reason = Reason::Scattered(Arc::downgrade(&active));
                let prefetch = Prefetch { file: file.clone(), range: offset..offset + 1, thread, reason };
                self.queue.capacity() > QUEUE_FILES / 4 && self.queue.try_send(prefetch).is_ok()
            };
            if !blocks.pause.lasts() || self.fits_in_memory(size) {
                blocks.offer(size, self.ahead_max, take);
            }
        }
        slot.take_if(|blocks| blocks.read_bytes >= size);
        drop(slot);
        if let Some(dentry) = (is_read && !was_read).then(|| inode.dentry()).flatten() {
            self.missed(thread, inode, &dentry);
        }
    }

    /// Returns whether prefetches of this size fit in half of the memory budget for reads.
    /// Otherwise, later ones would evict earlier ones before they are read.
    fn fits_in_memory(&self, bytes: u64) -> bool {
        bytes <= self.reader.budget.total() / 2
    }
}

fn is_small(size: u64) -> bool {
    (1..=PREFETCH_FILE_BYTES_MAX).contains(&size)
}

/// Returns whether `node` is a file that cannot change without getting a new version. If versions
/// are timestamps, a file can change unnoticed until the server's clock has ticked.
fn is_stable(node: &Node, has_timed_versions: bool) -> bool {
    let is_recent = || Time::now().secs.abs_diff(node.attr.ctime.secs) <= TIMESTAMP_GRANULARITY_MAX.as_secs();
    node.attr.kind == FileKind::File && !(has_timed_versions && is_recent())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_has_just_changed_on_a_nas_is_not_prefetched() {
        let mut node = crate::inodes::tests::file("f", "1");
        node.attr.size = 1;
        node.attr.ctime = Time::now();
        assert!(!is_stable(&node, true) && is_stable(&node, false));
        node.attr.ctime.secs -= 2;
        assert!(is_stable(&node, true));
    }
}
