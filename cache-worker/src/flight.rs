//! Ensures that concurrent readers of a missing segment (256 KiB of a file) share one fetch.
//!
//! A [`Flight`] is one range request to the origin for consecutive segments of one file version.
//! Readers wait on it while [`crate::fetch`] fills it.
//!
//! Invariants:
//! - After a miss, a reader joins an existing flight, finds the segment in the store, or starts a
//!   new flight. One lock covers this decision. A flight stays in [`Flights`] until its segments
//!   have been offered to the store, so a reader cannot miss both the flight and the stored
//!   segment.
//! - Cancelling a reader does not cancel the flight.
//! - A failed flight returns its error to all waiters. The next request starts a new flight.

use crate::fetched::{Absence, FetchHistory};
use crate::source::AttachedSource;
use crate::store::{InsertOptions, Segment, Store};
use bytes::Bytes;
use efc_common::block::{SEGMENT_BYTES, segment_len, segment_range};
use efc_common::id::{ContentId, SegmentKey};
use efc_common::limit::Reservation;
use efc_common::metrics::{Counter, counter};
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result, span};
use efc_proto::{convert, data};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tracing::debug;

/// One version of one file at its source.
pub(crate) struct FileVersion {
    pub(crate) source: Arc<AttachedSource>,
    pub(crate) locator: Bytes,
    pub(crate) version: Bytes,
    pub(crate) size: u64,
    /// The cache key.
    pub(crate) content: ContentId,
    /// The options for caching the file's segments.
    pub(crate) keep: InsertOptions,
    /// For whom the origin is read.
    pub(crate) reader: Actor,
    /// Whether another worker owns the data, so that it must come from there.
    pub(crate) is_relayed: bool,
}

impl FileVersion {
    pub(crate) fn new(source: Arc<AttachedSource>, locator: Bytes, version: Bytes, size: u64) -> Self {
        let content = ContentId::new(source.id, &locator, &version, size);
        FileVersion {
            source,
            locator,
            version,
            size,
            content,
            keep: InsertOptions::default(),
            reader: Actor::default(),
            is_relayed: false,
        }
    }

    /// Returns the file as `read` asks for it.
    pub(crate) fn for_read(self, read: &data::Read, keep: InsertOptions) -> Self {
        let is_relayed = read.via().is_copy();
        FileVersion { keep, reader: convert::actor_from_wire(read.user.as_ref()), is_relayed, ..self }
    }

    pub(crate) fn key(&self, index: u32) -> SegmentKey {
        SegmentKey { content: self.content, index }
    }
}

/// A segment that a flight has received.
#[derive(Clone)]
pub(crate) enum FetchedSegment {
    /// The buffers received from the origin. They count against the process's memory budget until
    /// the last reference is dropped.
    Buffered { pieces: Arc<[Bytes]>, sums: Arc<[u32]>, hold: Arc<Reservation> },
    /// The segment is already in the store.
    Stored(Segment),
}

#[derive(Default)]
struct FlightState {
    filled: Vec<Option<FetchedSegment>>,
    /// One bit for each segment that a reader has waited for. The others wake nobody.
    awaited: u64,
    /// The number of leading segments that came from another worker.
    borrowed: usize,
    /// See [`InsertOptions::is_public`].
    is_public: bool,
    has_ended: bool,
    error: Option<Error>,
}

impl FlightState {
    /// Returns the segment at position `at` of the flight, or the reason why it is missing.
    fn segment(&self, at: usize) -> Result<&FetchedSegment> {
        let cancelled = || Error::new(Kind::Cancelled, "the fetch was cancelled");
        self.filled[at].as_ref().ok_or_else(|| self.error.as_ref().map_or_else(cancelled, Error::share))
    }
}

/// A range request to the origin that all readers of its segments share.
pub(crate) struct Flight {
    /// A random number other than 0, by which other workers name the flight.
    pub(crate) id: u64,
    pub(crate) file: Arc<FileVersion>,
    /// The indexes of the segments being fetched, which are all in one 4 MiB block.
    pub(crate) segments: Range<u32>,
    /// Why this worker lacks them.
    pub(crate) absence: Absence,
    state: Mutex<FlightState>,
    progress: Notify,
}

impl Flight {
    fn new(file: Arc<FileVersion>, segments: Range<u32>, fetched: &FetchHistory) -> Arc<Self> {
        let absences = segments.clone().map(|index| fetched.absence(&file.key(index)));
        let absence = absences.max().unwrap_or(Absence::NeverFetched);
        let state = FlightState { filled: vec![None; segments.len()], ..FlightState::default() };
        let id = rand::random_range(1..=u64::MAX);
        Arc::new(Flight { id, file, segments, absence, state: Mutex::new(state), progress: Notify::new() })
    }

    /// Returns the byte range of the file that this flight fetches.
    pub(crate) fn range(&self) -> Range<u64> {
        let first = segment_range(self.file.size, self.segments.start);
        first.start..segment_range(self.file.size, self.segments.end - 1).end
    }

    /// Returns the position of segment `index` within this flight.
    fn position(&self, index: u32) -> usize {
        (index - self.segments.start) as usize
    }

    /// Records that everybody may read the file.
    pub(crate) fn set_public(&self) {
        self.state.lock().is_public = true;
    }

    /// See [`InsertOptions::is_public`]. This is known once a segment has arrived.
    pub(crate) fn is_public(&self) -> bool {
        self.state.lock().is_public
    }

    /// Waits for segment `index`.
    pub(crate) async fn ready(&self, index: u32) -> Result<()> {
        let at = self.position(index);
        let outcome = |s: &mut FlightState| {
            s.awaited |= 1 << at;
            (s.filled[at].is_some() || s.has_ended).then(|| s.segment(at).map(|_| ()))
        };
        self.wait_for(outcome).await
    }

    /// Waits until the fetch has ended and its segments have been offered to the store.
    pub(crate) async fn ended(&self) -> Result<()> {
        self.wait_for(|s| s.has_ended.then(|| s.error.as_ref().map_or(Ok(()), |e| Err(e.share())))).await
    }

    async fn wait_for(&self, outcome: impl Fn(&mut FlightState) -> Option<Result<()>>) -> Result<()> {
        loop {
            // Subscribe first, so that a change right after the check is not missed.
            let changed = self.progress.notified();
            if let Some(outcome) = outcome(&mut self.state.lock()) {
                return outcome;
            }
            changed.await;
        }
    }

    /// Records that the first `count` segments come from another worker.
    pub(crate) fn set_borrowed(&self, count: usize) {
        self.state.lock().borrowed = count;
    }

    /// Returns the part of [`Flight::range`] that comes from the origin, which may be empty.
    pub(crate) fn origin_range(&self) -> Range<u64> {
        let range = self.range();
        let borrowed = self.state.lock().borrowed as u64;
        range.end.min(range.start + borrowed * u64::from(SEGMENT_BYTES))..range.end
    }

    /// Returns the tier that clients are told for segment `index`, once it is ready.
    pub(crate) fn tier(&self, index: u32) -> data::Tier {
        if self.position(index) < self.state.lock().borrowed { data::Tier::Memory } else { data::Tier::Origin }
    }

    /// Returns whether the store lacks a segment that has arrived.
    pub(crate) fn has_buffers(&self) -> bool {
        self.state.lock().filled.iter().any(|segment| matches!(segment, Some(FetchedSegment::Buffered { .. })))
    }

    fn finish(&self) {
        self.state.lock().has_ended = true;
        self.progress.notify_waiters();
    }

    pub(crate) fn is_ready(&self, index: u32) -> bool {
        self.state.lock().filled[self.position(index)].is_some()
    }

    /// Returns segment `index`. Call this only once the segment is ready or the flight has ended.
    pub(crate) fn get(&self, index: u32) -> Result<FetchedSegment> {
        self.state.lock().segment(self.position(index)).cloned()
    }

    /// Publishes a segment and wakes its waiters. Segments must be published in order. Publishing
    /// a segment again releases its buffers once it has been stored.
    pub(crate) fn put(&self, index: u32, filled: FetchedSegment) {
        let at = self.position(index);
        let mut state = self.state.lock();
        state.filled[at] = Some(filled);
        if state.awaited & 1 << at != 0 {
            drop(state);
            self.progress.notify_waiters();
        }
    }
}

/// Where a request gets one of its segments from.
#[derive(Clone)]
pub(crate) enum SegmentSource {
    /// The segment is in a cache tier.
    Stored(Segment),
    /// The segment is being fetched. `started` is true if this request started the flight.
    InFlight { flight: Arc<Flight>, started: bool },
}

impl SegmentSource {
    /// See [`InsertOptions::is_public`].
    pub(crate) fn is_public(&self) -> bool {
        match self {
            SegmentSource::Stored(segment) => segment.is_public(),
            SegmentSource::InFlight { flight, .. } => flight.is_public(),
        }
    }

    /// Returns the flight if this request started it.
    pub(crate) fn own_flight(&self) -> Option<&Arc<Flight>> {
        match self {
            SegmentSource::InFlight { flight, started: true } => Some(flight),
            _ => None,
        }
    }
}

/// The worker's active flights, indexed by segment.
pub(crate) struct Flights {
    store: Arc<Store>,
    active: Mutex<HashMap<SegmentKey, Arc<Flight>>>,
    pub(crate) fetched: Arc<FetchHistory>,
    joined: Counter,
}

impl Flights {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        let capacity = store.stats().tiers.iter().map(|tier| tier.capacity_bytes).sum();
        let fetched = Arc::new(FetchHistory::new(capacity));
        Flights { store, fetched, active: Mutex::default(), joined: counter!("efc_flight_waiters_total") }
    }

    /// Looks up segment `index` of `file` in the store. An entry of the wrong length counts as a
    /// miss.
    pub(crate) fn stored(&self, file: &FileVersion, index: u32) -> Option<Segment> {
        let key = file.key(index);
        let found = if file.is_relayed { self.store.get_copy(&key) } else { self.store.get(&key) }?;
        (found.len() == segment_len(file.size, index)).then_some(found)
    }

    /// Returns the flight with this id, if it has the segment `key`.
    pub(crate) fn find(&self, key: &SegmentKey, id: u64) -> Option<Arc<Flight>> {
        self.active.lock().get(key).filter(|flight| flight.id == id).cloned()
    }

    /// Fills every `None` in `pieces` with a stored segment, an existing flight or a new flight.
    /// `pieces` covers consecutive segments, starting at index `first`.
    ///
    /// Returns the guards of the new flights. The caller must run those flights.
    pub(crate) fn join(
        self: &Arc<Self>,
        file: &Arc<FileVersion>,
        first: u32,
        pieces: &mut [Option<SegmentSource>],
    ) -> Vec<FlightGuard> {
        let mut new = Vec::new();
        let mut active = self.active.lock();
        let mut run: Option<Range<u32>> = None;
        for (index, piece) in (first..).zip(pieces.iter_mut()) {
            if piece.is_none() {
                let key = file.key(index);
                // The buffers of a flight that lingers will never reach the store.
                if let Some(flight) = active.get(&key).filter(|f| !file.keep.warmed || !f.state.lock().has_ended) {
                    self.joined.increment(1);
                    debug!(target: span::TARGET, content = %file.content, range = ?flight.range(), "joining a fetch");
                    *piece = Some(SegmentSource::InFlight { flight: flight.clone(), started: false });
                } else if self.store.contains(&key) {
                    // The segment was stored after the caller's lookup.
                    *piece = self.stored(file, index).map(SegmentSource::Stored);
                }
            }
            match (&mut run, piece.is_none()) {
                (Some(r), true) => r.end = index + 1,
                (None, true) => run = Some(index..index + 1),
                (Some(_), false) => new.extend(run.take().map(|r| Flight::new(file.clone(), r, &self.fetched))),
                (None, false) => {}
            }
        }
        new.extend(run.map(|r| Flight::new(file.clone(), r, &self.fetched)));
        for flight in &new {
            for index in flight.segments.clone() {
                active.insert(file.key(index), flight.clone());
                pieces[(index - first) as usize] =
                    Some(SegmentSource::InFlight { flight: flight.clone(), started: true });
            }
        }
        drop(active);
        new.into_iter().map(|flight| FlightGuard { flights: self.clone(), flight }).collect()
    }
}

/// Ends a flight when dropped. Even if the fetch is cancelled or panics, its waiters wake up and
/// the next request can start a new flight.
pub(crate) struct FlightGuard {
    flights: Arc<Flights>,
    pub(crate) flight: Arc<Flight>,
}

impl FlightGuard {
    /// Ends the flight, passing `error` to its waiters if the fetch failed.
    pub(crate) fn end(self, error: Option<Error>) {
        if error.is_none() && !self.flight.file.is_relayed {
            for index in self.flight.segments.clone() {
                self.flights.fetched.insert(&self.flight.file.key(index));
            }
        }
        self.flight.state.lock().error = error;
    }

    /// Ends a flight that has succeeded, but lets readers join it for some more `time`.
    pub(crate) async fn linger(self, time: Duration) {
        self.flight.finish();
        tokio::time::sleep(time).await;
    }
}

impl Drop for FlightGuard {
    fn drop(&mut self) {
        let mut active = self.flights.active.lock();
        for key in self.flight.segments.clone().map(|index| self.flight.file.key(index)) {
            if active.get(&key).is_some_and(|flight| Arc::ptr_eq(flight, &self.flight)) {
                active.remove(&key);
            }
        }
        drop(active);
        self.flight.finish();
    }
}
