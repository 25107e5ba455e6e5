//! Caches the directory listings of object stores, so that all clients share one listing from the
//! origin for as long as it is fresh.
//!
//! A walk fetches all pages of one directory. Its result is stored as encoded frame payloads, ready
//! to send. A mount that lists ahead of a program can limit a walk, or ask for a whole subtree.
//!
//! Invariants:
//! - A directory has at most one walk in flight. Other requests wait for that walk, and use its
//!   result only if it is fresh enough for them.
//! - A listing serves only the *audience* whose credentials have fetched it.
//! - Once a client reports a change to a directory, no audience gets an older listing of it.
//! - A listing's version is a hash of its entries, so equal listings have equal versions. A client
//!   that already has the current version gets a single small frame.
//! - The memory budget is a hard limit. The least recently used listings are evicted first. A walk
//!   fails if it exceeds its source's share of the half for running walks, and clients then list
//!   the directory themselves.

use crate::reply::Replier;
use crate::source::AttachedSource;
use bytes::{Bytes, BytesMut};
use efc_backend::ListPage;
use efc_common::checksum::crc32c;
use efc_common::fair::{FairShare, Portion};
use efc_common::id::SourceId;
use efc_common::metrics::counter;
use efc_common::node::{Entry, FileKind, Node};
use efc_common::task::TaskGroup;
use efc_common::units::show_bytes;
use efc_common::{Error, Kind, Result};
use efc_proto::convert::entry_to_wire;
use efc_proto::data;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use prost::Message as _;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

/// The target payload size of a frame. A payload exceeds it by at most one entry or one directory
/// of a subtree.
const BULK_BYTES: usize = 1 << 20;

/// The listing of a whole directory, encoded and ready to send.
pub(crate) struct EncodedListing {
    pub(crate) version: u64,
    /// See [`AttachedSource::identity`].
    pub(crate) identity: Option<SourceId>,
    /// The first file that has content.
    pub(crate) sample: Option<Node>,
    requested_at: Instant,
    /// Whether the listing can serve requests for attributes. This is true if the origin listed all
    /// attributes, or if the walk requested the missing ones separately.
    complete: bool,
    /// The encoded `Entries` messages and their checksums. There is always at least one.
    pub(crate) bulks: Vec<(Bytes, u32)>,
    bytes: usize,
}

impl EncodedListing {
    /// Returns the header fields that all frames of this listing have in common.
    pub(crate) fn head(&self) -> data::Listing {
        let age_ms = self.requested_at.elapsed().as_millis() as u64;
        data::Listing { version: self.version, age_ms, ..Default::default() }
    }

    /// Sends all frames, with the fields in `head`.
    pub(crate) async fn send(&self, to: &Replier, head: data::Listing) -> Result<()> {
        for (i, (bulk, sum)) in self.bulks.iter().enumerate() {
            to.bulk(data::Listing { last: i + 1 == self.bulks.len(), bulk_sum: *sum, ..head }, bulk.clone()).await?;
        }
        Ok(())
    }
}

/// The result of a walk, or `None` while it is still running.
type WalkResult = Option<std::result::Result<Arc<EncodedListing>, Arc<Error>>>;

/// Names one listing. The order keeps those of a directory, and of a tree, together.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    store: SourceId,
    dir: Bytes,
    is_subtree: bool,
    audience: SourceId,
}

impl Key {
    fn new(source: &AttachedSource, dir: &[u8], is_subtree: bool) -> Key {
        // A slice would keep the whole request alive.
        Key { store: source.store, dir: Bytes::copy_from_slice(dir), is_subtree, audience: source.audience }
    }

    /// Returns the memory that a slot with this key takes without its listing.
    fn bytes(&self) -> usize {
        self.dir.len() + size_of::<Key>() + size_of::<CachedDir>()
    }
}

#[derive(Default)]
struct CachedDir {
    listing: Option<Arc<EncodedListing>>,
    walk: Option<watch::Receiver<WalkResult>>,
    /// When a client last reported a change to the directory.
    changed: Option<Instant>,
    /// The table's use counter at the last access, for LRU eviction.
    used: u64,
}

#[derive(Default)]
struct ListingTable {
    slots: BTreeMap<Key, CachedDir>,
    bytes: usize,
    /// The sum of [`Key::bytes`].
    key_bytes: usize,
    uses: u64,
}

impl ListingTable {
    /// Marks the slots of a `store` as changed, from the directory `first` on and for as long as
    /// they are `within` it. That covers all audiences.
    fn mark_changed(&mut self, store: SourceId, first: Bytes, within: impl Fn(&Key) -> bool, only_subtrees: bool) {
        let start = Key { store, dir: first, is_subtree: only_subtrees, audience: SourceId::default() };
        for (key, slot) in self.slots.range_mut(start..) {
            if key.store != store || !within(key) {
                return;
            }
            slot.changed = Some(Instant::now());
        }
    }
}

/// A worker's cache of directory listings.
pub(crate) struct Listings {
    table: Mutex<ListingTable>,
    budget: usize,
    deadline: Duration,
    tasks: TaskGroup,
    /// The bytes held by running walks. Walks and cached listings are each limited to
    /// `self.budget`, which is half of the total passed to [`Listings::new`].
    walking: FairShare,
    /// The number of pages requested from origins.
    pub(crate) requests: AtomicU64,
}

/// Whether a request can use a cached listing, must wait for a walk, or must start one.
enum ListingLookup {
    Fresh(Arc<EncodedListing>),
    Wait(watch::Receiver<WalkResult>),
    Walk(watch::Sender<WalkResult>, watch::Receiver<WalkResult>),
}

impl Listings {
    /// Creates a cache that uses at most `budget` bytes, half for cached listings and half for
    /// running walks. A walk times out after `deadline`.
    pub(crate) fn new(budget: u64, deadline: Duration, tasks: TaskGroup) -> Arc<Self> {
        Arc::new(Listings {
            table: Mutex::default(),
            budget: budget as usize / 2,
            deadline,
            tasks,
            walking: FairShare::new(budget / 2),
            requests: AtomicU64::new(0),
        })
    }

    /// Returns the requested listing and whether this call started a walk. The listing was
    /// requested from the origin at most `max_age_ms` before this call.
    ///
    /// If `attributes` is set, the walk also fetches the attributes that the origin's listing
    /// omits, within a time limit.
    pub(crate) async fn get(
        self: &Arc<Self>,
        source: Arc<AttachedSource>,
        request: &data::List,
    ) -> Result<(Arc<EncodedListing>, bool)> {
        if !source.backend.capabilities().shared_listing {
            return Err(Error::new(Kind::Unsupported, "listings of this source are not shared; list it at the origin"));
        }
        let key = Key::new(&source, &request.dir, request.subtree);
        let max_age = Duration::from_millis(request.max_age_ms);
        let called = Instant::now();
        let changed = self.table.lock().slots.get(&key).and_then(|s| s.changed);
        let fresh = |l: &EncodedListing| {
            // Measure the age at the time of the call. Otherwise, waiting for a slow walk would
            // make its result stale and trigger another walk.
            let is_young = called.saturating_duration_since(l.requested_at) <= max_age;
            let is_new = l.requested_at >= called || is_young && changed.is_none_or(|at| l.requested_at > at);
            is_new && (l.complete || !request.attributes)
        };
        let mut walked = false;
        loop {
            let mut outcome = match self.lookup(&key, fresh) {
                ListingLookup::Fresh(l) => {
                    if !walked {
                        counter!("efc_listing_requests_total", "outcome" => "hit").increment(1);
                    }
                    return Ok((l, walked));
                }
                ListingLookup::Wait(rx) => rx,
                ListingLookup::Walk(tx, rx) => {
                    counter!("efc_listing_requests_total", "outcome" => "miss").increment(1);
                    walked = true;
                    let me = self.clone();
                    let source = source.clone();
                    let request = data::List { dir: key.dir.clone(), ..request.clone() };
                    self.tasks.spawn_in_current_span(async move { me.walk(source, request, tx).await });
                    rx
                }
            };
            // The sender may be dropped when the worker stops.
            let done = outcome.wait_for(Option::is_some).await.map(|o| o.clone());
            match done {
                Ok(Some(Ok(listing))) if fresh(&listing) => return Ok((listing, walked)),
                // The walk started before this call and its result is too old or lacks attributes,
                // so try again.
                Ok(Some(Ok(_))) => {}
                // Another client's walk has reached that client's limit.
                Ok(Some(Err(e))) if e.context(LIMIT).is_some() && request.entries_max == 0 && !walked => {}
                Ok(Some(Err(e))) => return Err(e.share()),
                _ => return Err(Error::new(Kind::Cancelled, "the worker is stopping")),
            }
        }
    }

    /// Invalidates the listing of `dir` after a client has changed it. If `below` is set, this also
    /// covers all its subdirectories.
    pub(crate) fn invalidate(&self, source: &AttachedSource, dir: &Bytes, below: bool) {
        let mut table = self.table.lock();
        let is_covered = |key: &Key| if below { key.dir.starts_with(dir) } else { key.dir == dir };
        table.mark_changed(source.store, dir.clone(), is_covered, false);
        for end in (0..dir.len()).filter(|end| *end == 0 || dir[end - 1] == b'/') {
            let ancestor = dir.slice(..end);
            table.mark_changed(source.store, ancestor.clone(), |key| key.dir == ancestor, true);
        }
    }

    fn lookup(&self, key: &Key, fresh: impl Fn(&EncodedListing) -> bool) -> ListingLookup {
        let mut t = self.table.lock();
        t.uses += 1;
        let now = t.uses;
        if !t.slots.contains_key(key) {
            t.key_bytes += key.bytes();
        }
        let slot = t.slots.entry(key.clone()).or_default();
        slot.used = now;
        if let Some(l) = slot.listing.as_ref().filter(|l| fresh(l)) {
            return ListingLookup::Fresh(l.clone());
        }
        if let Some(rx) = slot.walk.as_ref().filter(|rx| rx.has_changed().is_ok()) {
            return ListingLookup::Wait(rx.clone());
        }
        let (tx, rx) = watch::channel(None);
        slot.walk = Some(rx.clone());
        ListingLookup::Walk(tx, rx)
    }

    async fn walk(&self, source: Arc<AttachedSource>, request: data::List, tx: watch::Sender<WalkResult>) {
        let requested_at = Instant::now();
        let pages = match request.subtree {
            true => self.subtree(&source, &request.dir).await,
            false => self.pages(&source, &request).await,
        };
        let identity = source.identity;
        let outcome = pages.map(|pages| Arc::new(EncodedListing { requested_at, identity, ..pages })).map_err(Arc::new);
        self.finish_walk(&Key::new(&source, &request.dir, request.subtree), outcome.as_ref().ok());
        tx.send_replace(Some(outcome));
    }

    /// Sends one request for a page to the origin.
    async fn request<T>(&self, page: impl Future<Output = Result<T>>) -> Result<T> {
        self.requests.fetch_add(1, Relaxed);
        let late = |_| Error::new(Kind::Timeout, "the origin did not list the directory in time");
        timeout(self.deadline, page).await.map_err(late)?
    }

    /// Fetches one page for the builder of a snapshot, and keeps nothing.
    pub(crate) async fn scan(&self, source: &AttachedSource, request: data::Scan) -> Result<EncodedListing> {
        let objects = if request.flat { source.objects().await? } else { None };
        let mut page = match objects {
            Some(objects) => self.request(objects.keys_below(&request.dir, request.from)).await?,
            None if request.flat => return Err(Error::new(Kind::Invalid, "only a bucket has keys")),
            None => self.request(source.backend.list(&request.dir, request.from)).await?,
        };
        let mut encoder = Encoder::default();
        let next = page.next.take();
        encoder.add(page);
        encoder.part.next = next;
        encoder.part_bytes += 1;
        Ok(encoder.finish())
    }

    /// Fetches pages of a subtree for as long as that beats listing its directories in parallel.
    async fn subtree(&self, source: &AttachedSource, dir: &Bytes) -> Result<EncodedListing> {
        let mut encoder = Encoder { complete: true, ..Encoder::default() };
        let mut from = None;
        let mut counted = self.walking.nothing(source.caller);
        for _ in 0..SUBTREE_PAGES_MAX {
            let page = self.request(source.backend.list_subtree(dir, from)).await?;
            from = if page.dirs.len() >= SUBTREE_DIRS_MIN { page.next } else { None };
            for (dir, entries) in page.dirs {
                encoder.directory(dir, &entries);
            }
            // Nobody waits for a subtree, so it leaves half of the memory to other walks.
            if from.is_none() || !encoder.count_in(&mut counted) || self.walking.used() > self.budget as u64 / 2 {
                break;
            }
        }
        Ok(encoder.finish())
    }

    /// Fetches and encodes all pages of a directory.
    async fn pages(&self, source: &AttachedSource, request: &data::List) -> Result<EncodedListing> {
        let mut encoder = Encoder { complete: true, ..Encoder::default() };
        let mut time_left = ATTRIBUTES_TIMEOUT;
        let mut from = None;
        let mut entries = 0;
        let mut heads = 0;
        let mut counted = self.walking.nothing(source.caller);
        loop {
            let mut page = self.request(source.backend.list(&request.dir, from.take())).await?;
            entries += page.entries.len();
            heads += page.entries.iter().filter(|e| request.attributes && e.node.attr.partial).count();
            let is_over = |count| (1..=count).contains(&(request.entries_max as usize));
            if is_over(entries) && page.next.is_some() || is_over(heads * ENTRIES_PER_HEAD) {
                return Err(Error::new(Kind::Busy, "the directory is too large to list ahead").with(LIMIT, entries));
            }
            if (1..=entries).contains(&(request.whole_max as usize)) && page.next.is_some() {
                return Err(
                    Error::new(Kind::TooLarge, "the directory is too large to list at once").with(LIMIT, entries)
                );
            }
            if !request.attributes {
                encoder.complete &= page.entries.iter().all(|e| !e.node.attr.partial);
            } else if !time_left.is_zero() {
                let begun = Instant::now();
                fetch_attributes(source, &mut page, begun + time_left).await;
                time_left = time_left.saturating_sub(begun.elapsed());
            }
            let next = page.next.clone();
            encoder.add(page);
            if !encoder.count_in(&mut counted) {
                return Err(Error::new(Kind::Exhausted, "the directory is too large for the worker's listing cache")
                    .with("budget", show_bytes(self.budget as u64)));
            }
            match next {
                None => return Ok(encoder.finish()),
                next => from = next,
            }
        }
    }

    /// Stores the result of a walk, and evicts the least recently used listings if the cache is
    /// full.
    fn finish_walk(&self, key: &Key, listing: Option<&Arc<EncodedListing>>) {
        let mut guard = self.table.lock();
        let t = &mut *guard;
        let Some(slot) = t.slots.get_mut(key) else { return };
        slot.walk = None;
        if let Some(new) = listing {
            t.bytes += new.bytes;
            t.bytes -= slot.listing.replace(new.clone()).map_or(0, |old| old.bytes);
        }
        if t.bytes > self.budget || t.key_bytes > KEY_BYTES_MAX {
            let mut by_age: Vec<(u64, Key)> =
                t.slots.iter().filter(|(_, s)| s.walk.is_none()).map(|(k, s)| (s.used, k.clone())).collect();
            by_age.sort_unstable_by_key(|(used, _)| *used);
            for (_, old) in by_age {
                // Evict down to 90%, so that the next insert does not have to sort again.
                if t.bytes <= self.budget / 10 * 9 && t.key_bytes <= KEY_BYTES_MAX / 10 * 9 {
                    break;
                }
                t.key_bytes -= old.bytes();
                t.bytes -= t.slots.remove(&old).and_then(|s| s.listing).map_or(0, |l| l.bytes);
            }
        }
    }

    /// Discards all cached listings. Running walks continue.
    pub(crate) fn clear(&self) {
        let mut t = self.table.lock();
        for s in t.slots.values_mut() {
            s.listing = None;
        }
        t.slots.retain(|_, s| s.walk.is_some());
        t.key_bytes = t.slots.keys().map(Key::bytes).sum();
        t.bytes = 0;
    }

    /// Returns the memory budget for cached listings.
    pub(crate) fn budget_bytes(&self) -> u64 {
        self.budget as u64
    }

    /// Returns the total size of the cached listings.
    pub(crate) fn bytes(&self) -> u64 {
        self.table.lock().bytes as u64
    }
}

/// Fetches the attributes that are missing from `page`, stopping at `end`. Clients fetch any
/// remaining attributes on demand.
async fn fetch_attributes(source: &AttachedSource, page: &mut ListPage, end: Instant) {
    let partial: Vec<&mut Entry> = page.entries.iter_mut().filter(|e| e.node.attr.partial).collect();
    let requests = stream::iter(partial).for_each_concurrent(ATTRIBUTES_CONCURRENCY, |entry| async move {
        // Ignore errors here. A client will see the error when it looks up the name.
        if let Ok(node) = source.backend.getattr(&entry.node.locator).await {
            entry.node = entry.node.clone().with_attributes(node);
        }
    });
    let _ = timeout_at(end, requests).await;
}

/// The total time that a walk may spend fetching attributes.
const ATTRIBUTES_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of concurrent attribute requests per walk.
const ATTRIBUTES_CONCURRENCY: usize = 64;

/// The context of the error with which a walk stops at its `entries_max`.
const LIMIT: &str = "entries_max";
/// An entry whose attributes need a request of their own counts this many times towards that limit.
const ENTRIES_PER_HEAD: usize = 256;
/// A walk of a subtree ends after this many pages, or after one with fewer directories than a mount
/// lists in parallel.
const SUBTREE_PAGES_MAX: usize = 16;
const SUBTREE_DIRS_MIN: usize = 32;

/// The memory for the slots themselves, which is enough for about 100,000 directories.
const KEY_BYTES_MAX: usize = 20 << 20;

/// Encodes listing pages into frame payloads.
#[derive(Default)]
struct Encoder {
    bulks: Vec<(Bytes, u32)>,
    part: data::Entries,
    part_bytes: usize,
    bytes: usize,
    complete: bool,
    sample: Option<Node>,
    hash: xxhash_rust::xxh3::Xxh3Default,
}

impl Encoder {
    /// Grows `memory` to what has been encoded, and returns whether the walk may have that much.
    fn count_in(&self, memory: &mut Portion) -> bool {
        let bytes = (self.bytes + self.part_bytes) as u64;
        memory.try_grow(bytes.saturating_sub(memory.units()))
    }

    fn add(&mut self, page: ListPage) {
        self.part.is_private |= page.is_private;
        for e in &page.entries {
            self.entry(e);
        }
        for (name, reason) in page.hidden {
            self.part_bytes += name.len() + reason.len() + 16;
            self.part.hidden.push(data::Hidden { name, reason: reason.into() });
            self.end_part_if(BULK_BYTES);
        }
    }

    fn entry(&mut self, e: &Entry) {
        if self.sample.is_none() && e.node.attr.kind == FileKind::File && e.node.attr.size > 0 {
            // A slice would keep the whole page alive.
            let [locator, version] = [&e.node.locator, &e.node.version].map(|bytes| Bytes::copy_from_slice(bytes));
            self.sample = Some(Node { locator, version, attr: e.node.attr.clone() });
        }
        let wire = entry_to_wire(e);
        let bytes = wire.encoded_len() + 8;
        self.part_bytes += bytes;
        self.part.entries.push(wire);
        self.end_part_if(BULK_BYTES);
    }

    fn directory(&mut self, dir: Bytes, entries: &[Entry]) {
        let wire = data::Directory { dir, entries: entries.iter().map(entry_to_wire).collect() };
        self.part_bytes += wire.encoded_len() + 8;
        self.part.below.push(wire);
        self.end_part_if(BULK_BYTES);
    }

    fn end_part_if(&mut self, bytes: usize) {
        if self.part_bytes < bytes {
            return;
        }
        let part = std::mem::take(&mut self.part);
        let mut bulk = BytesMut::with_capacity(part.encoded_len());
        // Encoding cannot fail, because a `BytesMut` grows as needed.
        let _ = part.encode(&mut bulk);
        let bulk = bulk.freeze();
        self.hash.update(&bulk);
        self.bytes += bulk.len();
        self.part_bytes = 0;
        self.bulks.push((bulk.clone(), crc32c(&bulk)));
    }

    fn finish(mut self) -> EncodedListing {
        if self.bulks.is_empty() || self.part_bytes > 0 {
            self.end_part_if(0);
        }
        // On the wire, version 0 means that the client has no listing.
        let version = self.hash.digest().max(1);
        let Encoder { bulks, bytes, complete, sample, .. } = self;
        let bytes = bytes + size_of::<EncodedListing>() + 256;
        EncodedListing { version, identity: None, sample, requested_at: Instant::now(), complete, bulks, bytes }
    }
}
