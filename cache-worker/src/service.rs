//! Handles data-plane requests for file data, directory listings and cache administration.
//!
//! [`crate::conn`] passes decoded requests to this module. A read takes each segment (a 256 KiB
//! piece of a file) from a cache tier or from a flight (an origin fetch that readers share). The
//! segments are then grouped into reply frames.
//!
//! Data is copied as little as possible:
//! - A memory hit is sent with `sendfile`, without a copy in user space. A local client that shares
//!   the memory tier receives only the segment's location and reads the data itself.
//! - A disk hit is copied once, to verify its checksums. A local client does that itself.
//! - A miss is only copied inside the backend and by the write to the store.

mod admin;
mod backings;
mod batch;
mod copies;
mod exchange;
mod fill;
mod frame;
mod offers;
mod prefetch;

pub(crate) use batch::BatchItem;
pub(crate) use prefetch::Prefetches;

use crate::WorkerConfig;
use crate::consent::Right;
use crate::fetch::Fetcher;
use crate::fetched::Absence;
use crate::flight::{FetchedSegment, FileVersion, Flight, SegmentSource};
use crate::handles::Handles;
use crate::listing::Listings;
use crate::replicas::Replicas;
use crate::reply::Replier;
use crate::shares::Shares;
use crate::socket::PayloadPart;
use crate::source::{AttachedSource, Sources};
use crate::spread::{Demand, Lenders};
use crate::store::{InsertOptions, Segment, Store, Tier, blocking};
use bytes::Bytes;
use efc_common::block::{BLOCK_BYTES, FILE_BYTES_MAX, SEGMENT_BYTES, block_of, segment_range, segments, widen};
use efc_common::id::ContentId;
use efc_common::limit::ByteBudget;
use efc_common::metrics::{Total, counter};
use efc_common::node::{LOCATOR_BYTES_MAX, VERSION_BYTES_MAX};
use efc_common::{Error, Kind, Result};
use efc_proto::data;
use frame::{FRAME_BYTES, FrameBuilder, push_range, reserve_for_frame};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// How long a local client's read-ahead waits for the rest of a block, so that all its locations
/// fit in one frame. Each frame wakes both processes.
const BLOCK_WAIT: Duration = Duration::from_millis(20);
/// The maximum number of concurrent blocking reads from the tiers.
const TIER_READS_MAX: usize = 32;

/// Returns what some flights fetch from the origin.
fn origin_bytes(flights: &[Arc<Flight>]) -> u32 {
    flights.iter().map(|flight| flight.origin_range()).map(|range| (range.end - range.start) as u32).sum()
}

/// Counts the bytes served from each tier.
pub(crate) struct ServedCounters {
    bytes: [Total; 3],
    frames: AtomicU64,
}

impl ServedCounters {
    fn new() -> Self {
        let of = |tier: &'static str| Total::new(counter!("efc_cache_served_bytes_total", "tier" => tier));
        ServedCounters { bytes: ["memory", "disk", "origin"].map(of), frames: AtomicU64::new(0) }
    }

    fn add(&self, tier: data::Tier, bytes: usize) {
        let i = match tier {
            data::Tier::Disk => 1,
            data::Tier::Origin => 2,
            data::Tier::Memory | data::Tier::Unknown => 0,
        };
        self.bytes[i].increment(bytes as u64);
        self.frames.fetch_add(1, Relaxed);
    }

    /// Returns the number of frames sent.
    pub(crate) fn frames(&self) -> u64 {
        self.frames.load(Relaxed)
    }

    /// Returns the bytes served from memory, disk and the origin, in that order.
    pub(crate) fn bytes(&self) -> [u64; 3] {
        self.bytes.each_ref().map(Total::get)
    }
}

/// The request handlers and the state that all connections share.
pub(crate) struct Service {
    pub(crate) store: Arc<Store>,
    pub(crate) fetcher: Arc<Fetcher>,
    pub(crate) sources: Sources,
    pub(crate) listings: Arc<Listings>,
    pub(crate) budget: ByteBudget,
    pub(crate) served: ServedCounters,
    pub(crate) prefetches: Prefetches,
    pub(crate) shares: Arc<Shares>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) arrivals: offers::Arrivals,
    pub(crate) handles: Handles,
    /// See `WorkerLoad.removals`.
    pub(crate) removals: Arc<AtomicU64>,
    backings: backings::Backings,
    demand: Demand,
    lenders: Mutex<Lenders>,
    tier_reads: Arc<Semaphore>,
}

/// A validated read request, with the lookup result for each of its segments.
pub(crate) struct ReadPlan {
    file: Arc<FileVersion>,
    item: u32,
    /// The requested range, widened to whole granules (the 16 KiB pieces that have checksums).
    wide: Range<u64>,
    /// The index of the first segment in `pieces`.
    first: u32,
    pieces: Vec<Option<SegmentSource>>,
    cached_only: bool,
    by_location: bool,
    /// Whether the store is known to let the caller read the file.
    has_consent: bool,
    /// If nonzero, the reader is sent to a copy. See `Data.spread`.
    spread: u32,
}

impl ReadPlan {
    /// Returns the flights that this request has started.
    fn own_flights(&self) -> Vec<Arc<Flight>> {
        let mut own = Vec::from_iter(self.pieces.iter().flatten().filter_map(SegmentSource::own_flight).cloned());
        own.dedup_by(|a, b| Arc::ptr_eq(a, b));
        own
    }

    /// Returns whether all segments can be sent immediately, without a disk read, a fetch or a
    /// buffer.
    pub(crate) fn is_sendable(&self) -> bool {
        self.has_consent && self.pieces.iter().all(|p| matches!(p, Some(SegmentSource::Stored(s)) if s.sendable()))
    }

    /// Sets whether the reply may contain shared-memory locations instead of data.
    pub(crate) fn with_locations(self, by_place: bool) -> Self {
        ReadPlan { by_location: by_place, ..self }
    }

    /// Returns the requested range within segment `index`, relative to the start of the segment.
    fn part_of(&self, index: u32) -> Range<u32> {
        let all = segment_range(self.file.size, index);
        let from = self.wide.start.max(all.start) - all.start;
        let to = self.wide.end.min(all.end) - all.start;
        from as u32..to as u32
    }

    fn end(&self) -> u32 {
        self.first + self.pieces.len() as u32
    }
}

impl Service {
    pub(crate) fn new(
        store: Arc<Store>,
        fetcher: Arc<Fetcher>,
        sources: Sources,
        listings: Arc<Listings>,
        budget: ByteBudget,
        replicas: Arc<Replicas>,
        config: &WorkerConfig,
    ) -> Self {
        let tier_reads = Arc::new(Semaphore::new(TIER_READS_MAX));
        Service {
            store,
            fetcher,
            sources,
            listings,
            budget,
            served: ServedCounters::new(),
            prefetches: Prefetches::new(config.fetches_max() as usize, config.inflight_bytes),
            shares: Arc::new(Shares::new(config.bandwidth)),
            replicas,
            arrivals: Default::default(),
            handles: Handles::default(),
            removals: Arc::default(),
            backings: backings::Backings::new(config.unix.is_some()),
            demand: Demand::new(config.capacity()),
            lenders: Mutex::default(),
            tier_reads,
        }
    }

    /// Validates a read request and looks up its segments in the store. `reader` is a hash of the
    /// client's name.
    pub(crate) fn plan_read(
        &self,
        source: Arc<AttachedSource>,
        keep: InsertOptions,
        read: &data::Read,
        item: u32,
        reader: u16,
    ) -> Result<ReadPlan> {
        let mut file = file_version(source, &read.locator, &read.version, read.size)?.for_read(read, keep);
        let end = read.offset.checked_add(read.length as u64).filter(|e| *e <= read.size && *e > read.offset);
        let range = match end {
            Some(end) if block_of(read.offset) == block_of(end - 1) => read.offset..end,
            _ => {
                return Err(Error::new(Kind::Invalid, "a read must be within one 4 MiB block and within the file")
                    .with("offset", read.offset)
                    .with("length", read.length)
                    .with("size", read.size));
            }
        };
        let wide = widen(range, read.size);
        let indexes = segments(wide.clone());
        let (may_fetch, spread) = self.weigh(&mut file, read, indexes.clone(), reader);
        let flights = self.fetcher.flights();
        let pieces = indexes.clone().map(|i| flights.stored(&file, i).map(SegmentSource::Stored)).collect();
        Ok(ReadPlan {
            has_consent: self.fetcher.consents.allows(&file),
            file: Arc::new(file),
            item,
            wide,
            first: indexes.start,
            pieces,
            cached_only: !may_fetch,
            by_location: false,
            spread,
        })
    }

    /// Starts fetching the missing segments of a read, without waiting for them.
    pub(crate) fn start(&self, w: &mut ReadPlan) {
        if !w.cached_only {
            self.fetcher.fetch_missing(&w.file, w.first, &mut w.pieces, ());
        }
    }

    /// Sends the data of a read in order, as it becomes available.
    pub(crate) async fn serve_read(&self, to: &Replier, mut w: ReadPlan) -> Result<()> {
        self.start(&mut w);
        if w.pieces.iter().any(Option::is_none) {
            return Err(Error::new(Kind::NotFound, "not in the cache"));
        }
        // That is a wait for the origin, so the first frame reports it.
        let mut waiting_since = (!w.has_consent).then(Instant::now);
        if !w.has_consent {
            Box::pin(self.await_consent(&w)).await?;
        }
        if w.spread > 0 && self.can_lend(&w).await {
            return to.message(data::Data { item: w.item, spread: w.spread, last: true, ..Default::default() }).await;
        }
        self.load_pages(&w).await?;
        let existed = |piece: &Option<SegmentSource>| piece.as_ref().and_then(SegmentSource::own_flight).is_none();
        let is_first_use = self.record_request(&w, |index| existed(&w.pieces[index]));
        let head_start = w.pieces.iter().any(existed);
        let is_whole_block = w.wide.end - w.wide.start == u64::from(BLOCK_BYTES);
        let mut at = w.first;
        let mut was_stable = false;
        let own_flights = w.own_flights();
        while at < w.end() {
            let offset = segment_range(w.file.size, at).start + w.part_of(at).start as u64;
            let mut run = FrameBuilder::default();
            let begun = waiting_since.take().unwrap_or_else(Instant::now);
            let first = &w.pieces[(at - w.first) as usize];
            let absence = match first {
                Some(SegmentSource::InFlight { flight, .. }) => flight.absence,
                _ => Absence::NeverFetched,
            };
            let relayed = matches!(first, Some(SegmentSource::InFlight { flight, .. }) if flight.file.is_relayed);
            // The first segment goes out at once, so that its arrival shows the origin's latency.
            // Later segments wait for a whole frame.
            if at > w.first
                && let Some(SegmentSource::InFlight { flight, .. }) = first
            {
                wait_for_frame(flight, at..w.end(), is_whole_block && was_stable).await;
            }
            while at < w.end() && self.extend(&mut run, &mut w, at, to).await? {
                at += 1;
            }
            let last = at == w.end();
            let sums = std::mem::take(&mut run.sums);
            let places = std::mem::take(&mut run.locations);
            let (placed, bulk) = if places.is_empty() { (0, run.bytes) } else { (run.bytes as u32, 0) };
            // The first read of a prefetched file counts as served from the origin. The prefetch
            // hid the latency, but the origin still had to send the data.
            let prefetched = is_first_use && std::mem::replace(&mut run.tier, data::Tier::Origin) != data::Tier::Origin;
            let tier = run.tier.into();
            let spent_us = u32::try_from(begun.elapsed().as_micros()).unwrap_or(u32::MAX);
            let is_public = w.pieces[(at - 1 - w.first) as usize].as_ref().is_some_and(SegmentSource::is_public);
            let head = data::Data {
                public: Vec::from_iter(is_public.then(|| w.file.content.short())),
                item: w.item,
                offset,
                sums,
                last,
                tier,
                locations: places,
                shared_len: placed,
                spent_us,
                refetched: absence != Absence::NeverFetched,
                was_removed: absence == Absence::Removed,
                filled: if last { origin_bytes(&own_flights) } else { 0 },
                prefetched,
                head_start,
                stable: run.is_stable,
                relayed,
                ..Default::default()
            };
            was_stable = run.is_stable;
            self.served.add(run.tier, run.bytes);
            to.send(&head.into(), run.parts, bulk, run.holds).await?;
        }
        Ok(())
    }

    /// Waits until the store has let the caller read. A fetch with its own keys shows that.
    async fn await_consent(&self, w: &ReadPlan) -> Result<()> {
        let is_own = |file: &FileVersion| file.source.identity == w.file.source.identity;
        let own_fetch = (w.first..).zip(&w.pieces).find_map(|(index, piece)| match piece {
            Some(SegmentSource::InFlight { flight, .. }) if is_own(&flight.file) => Some((flight, index)),
            _ => None,
        });
        // A copy that has failed says nothing of the store.
        if let Some((flight, index)) = own_fetch
            && let Err(e) = flight.ready(index).await
            && !flight.file.is_relayed
        {
            return Err(e);
        }
        self.fetcher.consents.confirm(&w.file).await
    }

    /// Returns the short id of `file` if it is known to be public.
    pub(crate) fn public_id(&self, file: &FileVersion) -> Option<u64> {
        self.store.peek(&file.key(0)).filter(Segment::is_public).map(|_| file.content.short())
    }

    /// Adds segment `index` to the frame, or returns `false` if it must go in the next frame. Waits
    /// for a fetch only while the frame is empty.
    async fn extend(&self, run: &mut FrameBuilder, w: &mut ReadPlan, index: u32, to: &Replier) -> Result<bool> {
        let part = w.part_of(index);
        let empty = run.bytes == 0;
        let mut retries = 0;
        loop {
            let (tier, by_location, segment) = match w.pieces[(index - w.first) as usize].clone() {
                Some(SegmentSource::Stored(segment)) => (wire_tier(segment.tier()), w.by_location, segment),
                Some(SegmentSource::InFlight { flight, started }) => {
                    if !empty && !flight.is_ready(index) {
                        return Ok(false);
                    }
                    match flight.ready(index).await {
                        Ok(()) => {}
                        // Another request started the flight, with other credentials or for a copy.
                        Err(e)
                            if (e.is(Kind::PermissionDenied) || flight.file.is_relayed) && !started && retries == 0 =>
                        {
                            retries += 1;
                            self.retry_segment(w, index);
                            continue;
                        }
                        Err(e) => return Err(e),
                    }
                    let tier = flight.tier(index);
                    match flight.get(index)? {
                        FetchedSegment::Stored(segment) => {
                            // A location does not keep a segment cached. If the segment were lost
                            // before the client copied it, it would have to be fetched again.
                            (tier, w.by_location && !self.store.may_lose(&w.file.key(index)), segment)
                        }
                        FetchedSegment::Buffered { pieces, sums, hold } => {
                            if !run.accepts(tier, part.len()) {
                                return Ok(false);
                            }
                            let Some(window) = reserve_for_frame(to.window(), part.len(), empty).await else {
                                return Ok(false);
                            };
                            push_range(&pieces, &part, &mut run.parts);
                            run.holds.extend([window, hold]);
                            run.add(tier, &part, &sums);
                            return Ok(true);
                        }
                    }
                }
                None => return Err(Error::new(Kind::NotFound, "not in the cache")),
            };
            let location = by_location.then(|| segment.location()).flatten();
            match self.add_stored(run, segment, location, tier, &part, to).await {
                // The store has removed and counted the bad segment, so treat it as a miss.
                Err(e) if e.is(Kind::Corrupt) || e.is(Kind::Io) => retries += 1,
                added => return added,
            }
            if retries > 2 {
                return Err(Error::new(Kind::Unavailable, "reading this segment from the cache failed repeatedly"));
            }
            self.retry_segment(w, index);
        }
    }

    /// Looks up segment `index` again, and fetches it if it is missing.
    fn retry_segment(&self, w: &mut ReadPlan, index: u32) {
        let piece = &mut w.pieces[(index - w.first) as usize];
        *piece = None;
        if !w.cached_only {
            self.fetcher.fetch_missing(&w.file, index, std::slice::from_mut(piece), ());
        }
    }

    /// Adds a stored segment to the frame, or returns `false` if it must go in the next frame. In
    /// order of preference, the frame gets the shared-memory `location`, a range for `sendfile`, or
    /// a verified copy.
    async fn add_stored(
        &self,
        run: &mut FrameBuilder,
        segment: Segment,
        location: Option<data::Location>,
        tier: data::Tier,
        part: &Range<u32>,
        to: &Replier,
    ) -> Result<bool> {
        if let Some(location) = location {
            let is_stable = self.store.is_stable(&segment, tier == data::Tier::Origin);
            let is_added = run.try_add_location(tier, part, location, is_stable);
            if is_added {
                segment.note_doubled();
            }
            return Ok(is_added);
        }
        if !run.accepts(tier, part.len()) {
            return Ok(false);
        }
        if segment.sendable() {
            run.add(tier, part, segment.sums());
            run.parts.push(PayloadPart::Stored { segment, from: part.start, len: part.len() as u32 });
            return Ok(true);
        }
        let first = run.bytes == 0;
        let Some(window) = reserve_for_frame(to.window(), part.len(), first).await else { return Ok(false) };
        let Some(hold) = reserve_for_frame(&self.budget, part.len(), first).await else { return Ok(false) };
        let bytes = self.read_tier(segment.clone(), part.clone()).await?;
        run.add(tier, part, segment.sums());
        run.parts.push(PayloadPart::Bytes(bytes));
        run.holds.extend([window, hold]);
        Ok(true)
    }

    /// Has the kernel cache the disk segments that a local client is going to read in place. The
    /// client then never waits for a disk, and this worker sees the disk's failures.
    async fn load_pages(&self, w: &ReadPlan) -> Result<()> {
        let on_disk = |(index, piece): (u32, &Option<SegmentSource>)| match piece {
            Some(SegmentSource::Stored(s)) if w.by_location && s.needs_pages() => Some((s.clone(), w.part_of(index))),
            _ => None,
        };
        let parts = Vec::from_iter((w.first..).zip(&w.pieces).filter_map(on_disk));
        if parts.is_empty() { Ok(()) } else { self.on_tier(move || Segment::load_pages(&parts)).await }
    }

    async fn read_tier(&self, segment: Segment, part: Range<u32>) -> Result<Bytes> {
        self.on_tier(move || segment.read(part)).await?
    }

    /// Runs a blocking read of a tier.
    async fn on_tier<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        let gone = |_| Error::new(Kind::Cancelled, "the worker is stopping");
        let turn = self.tier_reads.clone().acquire_owned().await.map_err(gone)?;
        blocking(move || (read(), turn).0).await
    }

    /// Records the reads that a client made directly from shared memory.
    pub(crate) fn touched(&self, touches: &[data::Touch]) {
        // Each segment of a file has a touch of its own.
        let mut first_reads = HashSet::new();
        for t in touches {
            self.store.touch(t.at, t.seal);
            let prefetched = t.prefetched[..].try_into().ok().map(ContentId);
            first_reads.extend(prefetched.filter(|content| self.prefetches.record_read((*content, 0), true)));
            let is_first = prefetched.is_some_and(|content| first_reads.contains(&content));
            self.served.add(if is_first { data::Tier::Origin } else { data::Tier::Memory }, t.bytes as usize);
        }
    }

    pub(crate) async fn list(&self, to: &Replier, source: Arc<AttachedSource>, request: data::List) -> Result<()> {
        if request.dir.len() > LOCATOR_BYTES_MAX {
            return Err(Error::new(Kind::Invalid, "directory locator is too long").with("bytes", request.dir.len()));
        }
        if request.changed {
            self.listings.invalidate(&source, &request.dir, request.below);
            return to.message(data::Listing { last: true, ..Default::default() }).await;
        }
        let (listing, origin) = self.listings.get(source.clone(), &request).await?;
        let right = if request.subtree { Right::ListSubtree } else { Right::List };
        if listing.identity == source.identity {
            self.fetcher.consents.note_listing(&source, right, &request.dir);
        } else {
            let sample =
                listing.sample.clone().map(|n| FileVersion::new(source.clone(), n.locator, n.version, n.attr.size));
            self.fetcher.consents.confirm_listing(&source, (right, &request.dir), sample).await?;
        }
        let mut head = listing.head();
        head.origin = origin;
        if request.known == listing.version && request.known != 0 {
            head.unchanged = true;
            head.last = true;
            return to.message(head).await;
        }
        listing.send(to, head).await
    }
}

/// Waits until `flight` has enough of `segments` to fill a frame, which saves messages. A local
/// client's read-ahead can take all of them in one frame. The caller must check for errors itself.
async fn wait_for_frame(flight: &Flight, segments: Range<u32>, is_local_read_ahead: bool) {
    let end = segments.end.min(flight.segments.end);
    if is_local_read_ahead {
        let _ = timeout(BLOCK_WAIT, flight.ready(end - 1)).await;
    }
    let frame_end = (segments.start + 1).next_multiple_of(FRAME_BYTES as u32 / SEGMENT_BYTES);
    let _ = flight.ready(frame_end.min(end) - 1).await;
}

fn wire_tier(tier: Tier) -> data::Tier {
    match tier {
        Tier::Memory => data::Tier::Memory,
        Tier::Disk(_) => data::Tier::Disk,
    }
}

pub(crate) fn file_version(
    source: Arc<AttachedSource>,
    locator: &Bytes,
    version: &Bytes,
    size: u64,
) -> Result<FileVersion> {
    if locator.is_empty() || locator.len() > LOCATOR_BYTES_MAX || version.len() > VERSION_BYTES_MAX {
        return Err(Error::new(Kind::Invalid, "the locator or version has an invalid length")
            .with("locator", locator.len())
            .with("version", version.len()));
    }
    if size > FILE_BYTES_MAX {
        return Err(Error::new(Kind::Invalid, "file is too large").with("size", size));
    }
    // Copy the locator and version, so that a fetch does not keep the whole request frame alive.
    Ok(FileVersion::new(source, Bytes::copy_from_slice(locator), Bytes::copy_from_slice(version), size))
}
