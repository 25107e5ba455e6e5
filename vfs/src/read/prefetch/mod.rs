//! Fetches data that no program has asked for yet (`docs/design/prefetch.md`).
//!
//! The read path reports each read here. Three predictors turn the reads into lists of items:
//!
//! - `directory` and `tree` predict files from the reads in their directory and around it. There is
//!   one such predictor for each [`Aim`].
//! - [`Blocks`] predicts the rest of a large file whose reads are scattered.
//! - `shards` predicts the next large files of a directory, for the mount's read-ahead memory.
//!
//! [`share`] limits the first two by how much of the data the whole cluster is consuming, and
//! `scheduler` sends their lists.

mod directory;
mod scheduler;
mod shards;
mod tree;

use super::Reader;
use crate::inodes::listing::Listing;
use crate::inodes::{Dentry, Inode};
use crate::read::activity::{FetchTrace, ReadCall};
use crate::share::{self, Blocks, Pause};
use crate::streams::PART_BYTES;
use async_trait::async_trait;
use bytes::Bytes;
use directory::Pattern;
use efc_client::peers::{HostCopy, PrefetchItem};
use efc_common::block::{BLOCK_BYTES, PREFETCH_FILE_BYTES_MAX, SEGMENT_BYTES};
use efc_common::id::ContentId;
use efc_common::node::{Entry, Node};
use efc_common::usage::ReadTier;
use parking_lot::{Mutex, MutexGuard};
use scheduler::{FileRoute, LIST_ITEMS, Prefetch, Reason, Urgency};
use std::cell::LazyCell;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::mpsc;
use tree::{Candidate, Demand, Predictor};

/// How many blocks of scattered files may wait in a lane.
const BLOCKS_QUEUED_MAX: usize = 192;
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

    /// Returns whether a lookup may have to wait although its directory is listed.
    fn has_slow_lookups(&self) -> bool;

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

/// Which wait a predictor of files saves. Each learns only from the reads that have had that wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Aim {
    /// The origin's answer. The files' owners fetch them.
    #[default]
    Origin,
    /// A request to a worker. Files that are cached come nearer, and no others are fetched.
    Worker,
    /// The attributes that a listing lacks.
    Lookup,
}

/// Prefetches for one source.
pub struct Prefetcher {
    reader: Arc<Reader>,
    listing_source: Arc<dyn ListingSource>,
    /// One for each [`Aim`].
    predictors: [Mutex<Predictor>; 3],
    /// One for each [`Urgency`].
    lanes: [mpsc::Sender<Prefetch>; 2],
    lookups: mpsc::Sender<(Bytes, Entry)>,
    /// Begins when this host's worker has no room for a copy.
    copy_pause: Mutex<Pause>,
    obstacle: Mutex<Option<Obstacle>>,
    ahead_max: u64,
}

impl Prefetcher {
    /// Starts a prefetcher that fetches at most `ahead_max` unread bytes for each directory,
    /// tree or large file.
    pub fn start(reader: Arc<Reader>, listing_source: Arc<dyn ListingSource>, ahead_max: u64) -> Arc<Prefetcher> {
        let (soon, queued_soon) = mpsc::channel(LIST_ITEMS);
        let (later, queued_later) = mpsc::channel(LIST_ITEMS);
        let (lookups, queued_lookups) = mpsc::channel(LIST_ITEMS);
        let me = Arc::new(Prefetcher {
            reader,
            listing_source,
            predictors: [Aim::Origin, Aim::Worker, Aim::Lookup].map(|aim| Predictor::new(aim).into()),
            lanes: [soon, later],
            lookups,
            copy_pause: Mutex::default(),
            obstacle: Mutex::default(),
            ahead_max,
        });
        let tasks = &me.reader.tasks;
        tasks.spawn(scheduler::run_lane(Arc::downgrade(&me), Urgency::Soon, queued_soon));
        tasks.spawn(scheduler::run_lane(Arc::downgrade(&me), Urgency::Later, queued_later));
        tasks.spawn(scheduler::run_lookups(Arc::downgrade(&me), queued_lookups));
        me
    }

    fn predictor(&self, aim: Aim) -> MutexGuard<'_, Predictor> {
        self.predictors[aim as usize].lock()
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
            // A disk has no locations that would save the request.
            let is_avoidable = |fetch: &FetchTrace| fetch.tier == ReadTier::RemoteWorker || fetch.stages.disk_us == 0;
            if is_miss {
                self.missed(call.thread, inode, &dentry);
            } else {
                self.hit(call.thread, inode, &dentry, fetch.is_some_and(is_avoidable));
            }
        }
    }

    /// Returns how many bytes may be loaded into this process ahead of one reader.
    fn memory_ahead(&self) -> u64 {
        self.reader.config.lock().readahead_bytes.min(self.reader.budget.total() / 2).min(self.ahead_max)
    }

    /// Records that a small file was read from a cache, with or without a request.
    fn hit(self: &Arc<Self>, thread: u32, inode: &Inode, dentry: &Dentry, was_requested: bool) {
        let dir = dentry.parent.locator();
        let knows = |aim| self.predictor(aim).knows(&dir);
        if !was_requested && !knows(Aim::Origin) && !knows(Aim::Worker) {
            return;
        }
        let Some((listing, index)) = self.place(inode, dentry) else { return };
        // The file must not look skipped.
        for aim in [Aim::Origin, Aim::Lookup] {
            self.predictor(aim).with_dir_predictor(&dir, index, |dir_predictor| dir_predictor.hit(index, inode.size()));
        }
        // A read that a prediction has saved its request moves the window on.
        if was_requested || self.predictor(Aim::Worker).awaits(&dir, index) {
            self.predict(Aim::Worker, thread, dentry, &listing, index);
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
        // A parallel reader may have caused a prefetch of this file while it was being read. Cancel
        // that prefetch, so that the mount does not load the file again.
        self.reader.cancel_prefetches([inode.current().id(self.reader.source.id())]);
        // The neighbours are probably as new, and a sweep would skip them for good.
        if !self.is_stable(&listing.get(index).node) {
            return;
        }
        self.predict(Aim::Origin, thread, dentry, &listing, index);
        if self.listing_source.has_slow_lookups() {
            self.predict(Aim::Lookup, thread, dentry, &listing, index);
        }
    }

    /// Tells one predictor that the file `index` of `listing` was read, and queues what it lists.
    fn predict(self: &Arc<Self>, aim: Aim, thread: u32, dentry: &Dentry, listing: &Listing, index: usize) {
        if self.reader.source.peers().is_rate_limited() {
            return;
        }
        let mut predictor = self.predictor(aim);
        let Some(scope) = self.enter(&mut predictor, dentry) else { return };
        let listings = |dir: &Bytes| self.listing_source.listing(dir);
        let host = LazyCell::new(|| self.host());
        let mut take = |file: Candidate| match aim {
            Aim::Lookup => self.queue_lookup(file),
            _ => self.queue_file(file, aim, *host, thread),
        };
        let outcome = predictor.read(scope, listing, index, &listings, &mut take);
        drop(predictor);
        if aim == Aim::Origin {
            self.note_share(outcome.share);
        }
        // Each mount has attributes of its own, so the reads of others say nothing about them.
        for (dir, extent, files) in outcome.reports.into_iter().filter(|_| aim != Aim::Lookup) {
            let set = ContentId::of(&[&dir, &[extent as u8, aim as u8]]);
            let me = self.clone();
            self.report(set, files, move |total| me.predictor(aim).answered(&dir, extent, total));
        }
    }

    fn host(&self) -> Host {
        Host {
            has_worker: self.reader.source.peers().has_host_worker(),
            has_room: !self.copy_pause.lock().lasts(),
            memory_bytes: self.memory_ahead(),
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
    fn queue_file(&self, candidate: Candidate, aim: Aim, host: Host, thread: u32) -> Option<u64> {
        let size = candidate.entry.node.attr.size;
        let is_whole = is_small(size) || aim == Aim::Origin && candidate.pattern == Pattern::Shuffled;
        // A window of large files would be huge.
        if size == 0 || !is_whole || !self.is_stable(&candidate.entry.node) {
            return Some(0);
        }
        let mut route = if is_small(size) { host.route(aim, &candidate) } else { FileRoute::default() };
        if aim == Aim::Worker && route == FileRoute::default() {
            return None;
        }
        let Candidate { dir, entry, index, pattern, ahead_bytes, .. } = candidate;
        let is_beyond = |limit| ahead_bytes.saturating_add(size) > limit;
        if aim == Aim::Origin {
            route.to_memory &= !is_beyond(host.memory_bytes);
        }
        if aim == Aim::Origin && is_beyond(self.ahead_max) || route.to_memory && is_beyond(host.memory_bytes) {
            return None;
        }
        let urgency = if pattern == Pattern::Ordered { Urgency::Soon } else { Urgency::Later };
        let blocks = size.div_ceil(BLOCK_BYTES.into()).min(LIST_ITEMS as u64 / 2);
        let slots = self.lanes[urgency as usize].try_reserve_many(blocks as usize).ok()?;
        let file = self.reader.source.file_to_prefetch(dir, entry);
        if aim == Aim::Worker && self.reader.source.peers().is_located(file.content) {
            return Some(0);
        }
        if urgency == Urgency::Soon || route.to_memory {
            self.reader.to_prefetch.lock().insert(file.content);
        }
        for (slot, offset) in slots.zip((0..size).step_by(BLOCK_BYTES as usize)) {
            let item = PrefetchItem { file: file.clone(), offset, may_fetch: aim == Aim::Origin };
            slot.send(Prefetch { item, route, reason: Reason::Neighbour { dir: dir.clone(), index, aim }, thread });
        }
        Some(size)
    }

    /// Queues the lookup of a file. See [`tree::Take`] for the result.
    fn queue_lookup(&self, Candidate { dir, entry, pattern, of_files, ahead_bytes, .. }: Candidate) -> Option<u64> {
        let size = entry.node.attr.size;
        let is_worthwhile = if pattern == Pattern::Ordered { is_small(size) } else { of_files <= LOOKUPS_MAX };
        if !is_worthwhile || !self.is_stable(&entry.node) {
            return Some(0);
        }
        if ahead_bytes.saturating_add(size) > self.ahead_max {
            return None;
        }
        self.lookups.try_send((dir.clone(), entry)).ok().map(|()| size)
    }

    /// Returns whether `node` is a file whose data may be fetched ahead.
    pub(crate) fn is_stable(&self, node: &Node) -> bool {
        let source = &self.reader.source;
        node.is_stable(!source.shared_listing()) && !source.is_placeholder(&node.version)
    }

    fn load_next_shards(&self, thread: u32, inode: &Inode, end: u64, bytes: u64, is_miss: bool) {
        let Some(dentry) = inode.dentry() else { return };
        let is_known = is_miss || self.predictor(Aim::Origin).knows(&dentry.parent.locator());
        if !is_known || self.reader.source.peers().is_rate_limited() {
            return;
        }
        let Some((listing, index)) = self.place(inode, &dentry) else { return };
        let node = |index: usize| (index < listing.count()).then(|| listing.get(index).node);
        let size_of =
            |index| node(index).filter(|n| self.is_stable(n)).map(|n| n.attr.size).filter(|n| *n > PART_BYTES);
        let memory = self.memory_ahead();
        let mut predictor = self.predictor(Aim::Origin);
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
            let urgency = if self.fits_in_memory(size) { Urgency::Soon } else { Urgency::Later };
            let lane = &self.lanes[urgency as usize];
            let take = |offset| {
                let item = PrefetchItem { file: file.clone(), offset, may_fetch: true };
                let reason = Reason::Scattered(Arc::downgrade(&active));
                let prefetch = Prefetch { item, route: FileRoute::default(), reason, thread };
                LIST_ITEMS - lane.capacity() < BLOCKS_QUEUED_MAX && lane.try_send(prefetch).is_ok()
            };
            if !blocks.pause.lasts() || urgency == Urgency::Soon {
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

/// Where this host can keep the small files of other hosts.
#[derive(Clone, Copy)]
struct Host {
    has_worker: bool,
    /// Whether its worker takes more copies.
    has_room: bool,
    /// See [`Prefetcher::memory_ahead`].
    memory_bytes: u64,
}

impl Host {
    fn route(self, aim: Aim, file: &Candidate) -> FileRoute {
        let is_ordered = file.pattern == Pattern::Ordered;
        let host = match aim {
            _ if !self.has_worker => None,
            _ if file.demand >= Demand::Often && self.has_room => Some(HostCopy::IfRoom),
            Aim::Worker if is_ordered => Some(HostCopy::IfRepeated),
            Aim::Worker => Some(HostCopy::Never),
            Aim::Origin | Aim::Lookup => None,
        };
        // A host's worker must see each read of a cold file, or it would not notice the second.
        let to_memory = match self.has_worker {
            true => is_ordered && aim == Aim::Worker,
            false => is_ordered || file.demand == Demand::All,
        };
        FileRoute { host, to_memory }
    }
}

fn is_small(size: u64) -> bool {
    (1..=PREFETCH_FILE_BYTES_MAX).contains(&size)
}
