//! Fetches missing segments (256 KiB pieces of a file) from other workers or the origin.
//!
//! Each [`Flight`] is one range request that all readers of its segments share. The response is
//! split into segments, checksummed and stored as it streams in.
//!
//! The data stays in the backend's buffers. Waiting readers are served from those buffers, and the
//! store saves them with one vectored write, so there is no intermediate copy. A fetch reserves its
//! size from the process's memory budget before it starts, which bounds memory use regardless of
//! the number of concurrent misses.

use crate::WorkerConfig;
use crate::catalog::Catalog;
use crate::consent::Consents;
use crate::flight::{FetchedSegment, FileVersion, Flight, FlightGuard, Flights, SegmentSource};
use crate::neighbours::{CopyRead, Neighbours, no_copy};
use crate::origin::{OriginRead, Origins};
use crate::spread::LINGER_S;
use crate::store::{CopyTerms, InsertOptions, Inserted, Segment, Store};
use bytes::Bytes;
use efc_backend::publicity;
use efc_common::block::{BLOCK_BYTES, segment_len, segments};
use efc_common::checksum::GranuleHasher;
use efc_common::fair::FairShare;
use efc_common::id::SegmentKey;
use efc_common::limit::{ByteBudget, Reservation};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result, span};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

/// The maximum number of pending disk writes per fetch.
const INSERTS_MAX: usize = 4;
/// The maximum number of concurrent disk writes, across all fetches, for segments that the memory
/// tier did not accept.
const DISK_WRITES_MAX: usize = 16;
/// How long a fetch waits for a disk write permit, and then for the write. After that, the disks
/// are considered hung, and later fetches do not wait at all until a disk write completes.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);

/// Where the data of a flight comes from.
enum Upstream<'a> {
    /// What former owners had, and then the rest.
    Origin(std::vec::IntoIter<Bytes>, Option<OriginRead<'a>>),
    Copy(CopyRead<'a>),
}

impl Upstream<'_> {
    async fn next(&mut self, deadline: Duration) -> Result<Option<Bytes>> {
        let stalled = |_| Error::new(Kind::Timeout, "the read from the origin timed out");
        match self {
            Upstream::Origin(borrowed, rest) => match (borrowed.next(), rest) {
                (None, Some(rest)) => timeout(deadline, rest.next()).await.map_err(stalled)?,
                (piece, _) => Ok(piece),
            },
            Upstream::Copy(copy) => Box::pin(copy.next()).await,
        }
    }
}

/// Runs a worker's fetches within its concurrency and memory limits.
pub(crate) struct Fetcher {
    flights: Arc<Flights>,
    store: Arc<Store>,
    budget: ByteBudget,
    /// The part of `budget` that hot blocks may keep if the store has no room for them.
    lingering: ByteBudget,
    fetch_permits: FairShare,
    /// Divides `budget` among the sources, so that a silent one cannot hold all of it.
    fetch_bytes: FairShare,
    /// Limits the writes to the memory tier. The file system would serialize those to one file
    /// anyway, but waiting here does not block a thread.
    memory_write: Semaphore,
    disk_writes: Arc<Semaphore>,
    disks_hang: Arc<AtomicBool>,
    deadline: Duration,
    tasks: TaskGroup,
    /// Labels the fetched segments.
    pub(crate) catalog: Arc<Mutex<Catalog>>,
    pub(crate) origins: Origins,
    /// A standalone worker has none.
    pub(crate) neighbours: Arc<OnceLock<Arc<Neighbours>>>,
    pub(crate) consents: Arc<Consents>,
}

impl Fetcher {
    pub(crate) fn new(store: Arc<Store>, budget: ByteBudget, config: &WorkerConfig, tasks: TaskGroup) -> Arc<Self> {
        let neighbours = Arc::<OnceLock<_>>::default();
        Arc::new(Fetcher {
            consents: Consents::new(neighbours.clone(), tasks.clone()),
            flights: Arc::new(Flights::new(store.clone())),
            memory_write: Semaphore::new(store.memory_writers()),
            store,
            lingering: ByteBudget::new(budget.total() / 4),
            fetch_bytes: FairShare::new(budget.total()),
            budget,
            fetch_permits: FairShare::new(config.fetches_max()),
            disk_writes: Arc::new(Semaphore::new(DISK_WRITES_MAX)),
            disks_hang: Arc::default(),
            deadline: config.fetch_timeout,
            tasks,
            catalog: Arc::default(),
            origins: Origins::new(config.hedge_after),
            neighbours,
        })
    }

    pub(crate) fn flights(&self) -> &Arc<Flights> {
        &self.flights
    }

    /// Fills every `None` in `pieces` with a stored segment or a flight, starting new flights as
    /// needed. `pieces` covers consecutive segments of `file`, starting at index `first`.
    ///
    /// The new flights keep `permits` until they end.
    pub(crate) fn fetch_missing(
        self: &Arc<Self>,
        file: &Arc<FileVersion>,
        first: u32,
        pieces: &mut [Option<SegmentSource>],
        permits: impl Clone + Send + 'static,
    ) {
        for guard in self.flights.join(file, first, pieces) {
            self.tasks.spawn_in_current_span(self.clone().run(guard, permits.clone()));
        }
    }

    async fn run(self: Arc<Self>, guard: FlightGuard, _permits: impl Send) {
        let flight = &guard.flight;
        let range = flight.range();
        tracing::debug!(target: span::TARGET, content = %flight.file.content, ?range, "fetching");
        let caller = flight.file.source.caller;
        let turn = self.fetch_permits.take(caller, 1).await;
        let share = self.fetch_bytes.take(caller, range.end - range.start).await;
        let hold = Arc::new(self.budget.reserve(range.end - range.start).await);
        let outcome = flight.file.reader.clone().run(publicity::observe(self.stream(flight, hold))).await;
        if let Err(e) = &outcome {
            tracing::debug!(error = %e, source = %flight.file.source.id, "fetch failed");
        }
        drop((turn, share));
        let is_hot = outcome.is_ok() && flight.file.keep.copy == Some(CopyTerms::HOT) && flight.has_buffers();
        match is_hot.then(|| self.lingering.try_reserve(range.end - range.start)).flatten() {
            Some(_room) => guard.linger(Duration::from_secs(LINGER_S.into())).await,
            None => guard.end(outcome.err()),
        }
    }

    /// Copies small files that have one owner into the store, a block's worth at a time. A file
    /// that cannot be copied stays missing.
    pub(crate) async fn copy_files(&self, files: &[&FileVersion]) {
        let mut rest = files;
        while !rest.is_empty() {
            let mut bytes = 0;
            let fits = |file: &&&FileVersion| {
                bytes += file.size;
                bytes <= BLOCK_BYTES.into()
            };
            let (now, later) = rest.split_at(rest.iter().take_while(fits).count().max(1));
            if let Err(e) = self.copy_block(now).await {
                return tracing::debug!(error = %e, "cannot copy files from their owner");
            }
            rest = later;
        }
    }

    async fn copy_block(&self, files: &[&FileVersion]) -> Result<()> {
        let neighbours = self.neighbours.get().ok_or_else(no_copy)?;
        let wanted =
            Vec::from_iter(files.iter().flat_map(|file| segments(0..file.size).map(move |index| (file, index))));
        let keys =
            Vec::from_iter(wanted.iter().map(|(file, index)| (file.key(*index), segment_len(file.size, *index))));
        let bytes = files.iter().map(|file| file.size).sum();
        let _share = self.fetch_bytes.take(files[0].source.caller, bytes).await;
        let _hold = self.budget.reserve(bytes).await;
        let copies = neighbours.copy_batch(&keys).await?;
        let mut inserts = JoinSet::new();
        let turn = self.memory_write.acquire().await;
        for copy in copies {
            let (file, index) = wanted[copy.item];
            let is_public = neighbours.has_seen_public(file.content);
            let keep = InsertOptions { label: self.label(file), is_public, ..file.keep };
            let pieces = [copy.bytes];
            if self.store.insert_memory(file.key(index), &pieces, &copy.sums, keep).is_none() {
                inserts.spawn(self.insert_disk(file.key(index), (pieces.into(), copy.sums.into()), keep, drop));
            }
        }
        drop(turn);
        while inserts.join_next().await.is_some() {}
        Ok(())
    }

    /// Returns the label for the segments of `file`.
    pub(crate) fn label(&self, file: &FileVersion) -> u64 {
        self.catalog.lock().label(file.source.store, &file.source.spec, &file.locator)
    }

    async fn upstream<'a>(&'a self, flight: &'a Flight) -> Result<Upstream<'a>> {
        if flight.file.is_relayed {
            flight.set_borrowed(flight.segments.len());
            return Ok(Upstream::Copy(self.neighbours.get().ok_or_else(no_copy)?.copy(flight)));
        }
        let borrowed = match self.neighbours.get() {
            Some(neighbours) => neighbours.borrow(flight).await,
            None => Vec::new(),
        };
        flight.set_borrowed(borrowed.len());
        let rest = Some(flight.origin_range()).filter(|range| !range.is_empty());
        Ok(Upstream::Origin(borrowed.into_iter(), rest.map(|range| self.origins.read(&flight.file, range))))
    }

    /// Records what the first piece of a flight proves, and returns whether the file is public.
    fn note_first_piece(&self, flight: &Flight) -> bool {
        let file = &flight.file;
        let is_public = if flight.origin_range() == flight.range() {
            self.consents.note_fetch(file);
            publicity::is_public()
        } else {
            self.neighbours.get().is_some_and(|neighbours| neighbours.has_seen_public(file.content))
        };
        if is_public {
            flight.set_public();
        }
        is_public
    }

    async fn stream(&self, flight: &Arc<Flight>, hold: Arc<Reservation>) -> Result<()> {
        let file = &flight.file;
        let mut upstream = self.upstream(flight).await?;
        let mut keep = InsertOptions { label: self.label(file), ..file.keep };
        let mut cutter = SegmentSplitter::default();
        let mut index = flight.segments.start;
        let mut inserts = JoinSet::new();
        let mut has_begun = false;
        while let Some(mut piece) = upstream.next(self.deadline).await? {
            if !has_begun {
                has_begun = true;
                keep.is_public = self.note_first_piece(flight);
            }
            while !piece.is_empty() {
                if index == flight.segments.end {
                    return Err(Error::new(Kind::Io, "the origin sent more data than requested"));
                }
                let Some((pieces, sums)) = cutter.take(&mut piece, segment_len(file.size, index) as usize) else {
                    break;
                };
                let key = file.key(index);
                let inserted = {
                    let _turn = self.memory_write.acquire().await;
                    self.store.insert_memory(key, &pieces, &sums, keep)
                };
                match inserted {
                    Some(Inserted::Stored(segment)) => flight.put(index, FetchedSegment::Stored(segment)),
                    // The segment was not cached. Serve the waiters from the buffers.
                    Some(Inserted::Bypassed(_)) => {
                        flight.put(index, FetchedSegment::Buffered { pieces, sums, hold: hold.clone() })
                    }
                    None => {
                        let fresh =
                            FetchedSegment::Buffered { pieces: pieces.clone(), sums: sums.clone(), hold: hold.clone() };
                        flight.put(index, fresh);
                        if inserts.len() >= INSERTS_MAX {
                            inserts.join_next().await;
                        }
                        let flight = flight.clone();
                        let stored = move |segment| flight.put(index, FetchedSegment::Stored(segment));
                        inserts.spawn(self.insert_disk(key, (pieces, sums), keep, stored));
                    }
                }
                index += 1;
            }
        }
        while inserts.join_next().await.is_some() {}
        if index < flight.segments.end {
            return Err(
                Error::new(Kind::Unavailable, "the origin sent less data than requested").with("segment", index)
            );
        }
        Ok(())
    }

    /// Waits for a disk write permit, writes a segment to disk, and passes it to `stored`.
    fn insert_disk<F: FnOnce(Segment) + Send + 'static>(
        &self,
        key: SegmentKey,
        (pieces, sums): SegmentBuffers,
        keep: InsertOptions,
        stored: F,
    ) -> impl Future<Output = ()> + Send + use<F> {
        let store = self.store.clone();
        let turns = self.disk_writes.clone();
        let hang = self.disks_hang.clone();
        async move {
            let max_wait = if hang.load(Relaxed) { Duration::ZERO } else { DISK_TIMEOUT };
            let report_hang = || {
                if !max_wait.is_zero() && !hang.swap(true, Relaxed) {
                    tracing::warn!("cache disks are not responding; fetched data is not cached until they recover");
                }
            };
            let Ok(Ok(turn)) = timeout(max_wait, turns.acquire_owned()).await else {
                report_hang();
                return store.count_disk_backlog();
            };
            let hang = hang.clone();
            let write = spawn_blocking(move || {
                let _turn = turn;
                if let Inserted::Stored(segment) = store.insert_disk(key, &pieces, &sums, keep) {
                    stored(segment);
                }
                hang.store(false, Relaxed);
            });
            match timeout(max_wait, write).await {
                Ok(Ok(())) => {}
                Ok(Err(e)) => tracing::error!(error = %e, "storing a segment failed"),
                // The write goes on in the background, and readers get the flight's buffers.
                Err(_) => report_hang(),
            }
        }
    }
}

/// The buffers of a complete segment and the checksums of its granules (16 KiB pieces).
type SegmentBuffers = (Arc<[Bytes]>, Arc<[u32]>);

/// Splits a stream of buffers into segments and checksums their granules.
#[derive(Default)]
struct SegmentSplitter {
    pieces: Vec<Bytes>,
    have: usize,
    sums: GranuleHasher,
}

impl SegmentSplitter {
    /// Moves bytes from `piece` into the current segment, and returns the segment once it has `len`
    /// bytes.
    fn take(&mut self, piece: &mut Bytes, len: usize) -> Option<SegmentBuffers> {
        let part = piece.split_to(piece.len().min(len - self.have));
        self.sums.update(&part);
        self.have += part.len();
        self.pieces.push(part);
        if self.have < len {
            return None;
        }
        self.have = 0;
        Some((std::mem::take(&mut self.pieces).into(), self.sums.finish().into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_common::checksum::granule_sums;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn splitter_yields_complete_segments_for_any_buffer_sizes(cuts in proptest::collection::vec(1usize..90_000, 1..40)) {
            let total: usize = cuts.iter().sum();
            let data = Bytes::from((0..total).map(|i| ((i * 31) >> 3) as u8).collect::<Vec<_>>());
            let size = total as u64;
            let mut cutter = SegmentSplitter::default();
            let mut at = 0;
            let mut index = 0;
            let mut got = Vec::new();
            for n in cuts {
                let mut piece = data.slice(at..at + n);
                at += n;
                while !piece.is_empty() {
                    let Some((pieces, sums)) = cutter.take(&mut piece, segment_len(size, index) as usize) else { break };
                    let whole = pieces.concat();
                    prop_assert_eq!(whole.len(), segment_len(size, index) as usize);
                    prop_assert_eq!(sums.to_vec(), granule_sums(&whole));
                    got.extend(whole);
                    index += 1;
                }
            }
            prop_assert_eq!(got, data.to_vec());
        }
    }
}
