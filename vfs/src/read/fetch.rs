//! Fetches one range of a file from the workers that cache its 4 MiB block, and falls back to the
//! origin.
//!
//! A worker's error only fails the fetch if the file's version no longer exists or `workers_only`
//! is set. Each fetch is traced, so that `efc why` can show where the time went.

use super::activity::{FetchTrace, Miss};
use super::source::DataSource;
use crate::errors::gone_is_stale;
use efc_backend::ByteStream;
use efc_client::peers::{Chunk, FileRef, Payload, ReadFlags, ReadStream, Tier};
use efc_common::block::BLOCK_BYTES;
use efc_common::ring::RingKey;
use efc_common::usage::ReadTier;
use efc_common::{Error, Kind, Result};
use futures::StreamExt;
use std::ops::Range;
use tokio::time::Instant;

/// Where a fetch is currently reading from.
enum FetchPhase {
    Start,
    Workers(Box<ReadStream>),
    Origin(Option<ByteStream>),
}

/// Streams the bytes of a range in order. The range lies within one block.
pub(super) struct Fetch<'a> {
    source: &'a DataSource,
    file: &'a FileRef,
    remaining: Range<u64>,
    thread: u32,
    step: FetchPhase,
    /// Whether the range is a whole block, all of which has crossed a network since it was
    /// requested.
    is_timed: bool,
    /// Whether a miss goes straight to the origin. A worker would fetch and cache whole segments.
    pub(super) is_exact: bool,
    /// Time up to this instant has been attributed to a stage of `trace`.
    traced_until: Instant,
    pub(super) trace: FetchTrace,
}

impl<'a> Fetch<'a> {
    /// Creates a fetch. Telemetry attributes its bytes to the application thread `thread`.
    pub(super) fn new(source: &'a DataSource, file: &'a FileRef, range: Range<u64>, thread: u32) -> Fetch<'a> {
        let trace = FetchTrace::new(RingKey::block(file.content, range.start));
        source.activity.fetch_begins(trace.begun);
        let step = FetchPhase::Start;
        let is_timed = range.end - range.start == u64::from(BLOCK_BYTES);
        Fetch {
            source,
            file,
            remaining: range,
            thread,
            step,
            is_timed,
            is_exact: false,
            traced_until: trace.begun,
            trace,
        }
    }

    /// Returns the next chunk, or `None` at the end of the range. With `may_defer`, the data may
    /// stay in the memory of a local worker.
    pub(super) async fn next(&mut self, may_defer: bool) -> Result<Option<Payload>> {
        while !self.remaining.is_empty() {
            match &mut self.step {
                // The file was written after the caller chose its version.
                FetchPhase::Start
                    if self.source.is_placeholder(&self.file.version) && !self.source.shared_listing() =>
                {
                    self.step = FetchPhase::Origin(None);
                }
                FetchPhase::Start => {
                    let flags = ReadFlags { cached_only: self.is_exact };
                    let chunks = self.source.peers().read(self.file, self.remaining.clone(), flags)?;
                    self.step = FetchPhase::Workers(Box::new(chunks));
                }
                FetchPhase::Workers(chunks) => match (chunks.next_payload(may_defer).await, chunks.failed_at()) {
                    (Ok(Some(chunk)), failed_at) => return Ok(Some(self.take_chunk(chunk, failed_at))),
                    (Ok(None), _) => self.bypass(Error::new(Kind::Unavailable, "the workers' reply ended early"))?,
                    (Err(e), _) => self.bypass(e)?,
                },
                FetchPhase::Origin(stream @ None) => {
                    let FileRef { locator, version, reader, .. } = self.file;
                    let bytes =
                        reader.clone().run(self.source.backend.read(locator, version, self.remaining.clone())).await;
                    *stream = Some(bytes.map_err(gone_is_stale)?);
                }
                FetchPhase::Origin(Some(bytes)) => {
                    let short = || Error::new(Kind::Io, "the origin returned fewer bytes than requested");
                    let piece =
                        self.file.reader.clone().run(bytes.next()).await.ok_or_else(short)?.map_err(gone_is_stale)?;
                    self.trace.stages.origin_us += self.lap(Instant::now());
                    return Ok(Some(self.deliver(ReadTier::Origin, Payload::Buffer(piece))));
                }
            }
        }
        Ok(None)
    }

    /// Advances `traced_until` to `until` and returns the difference in microseconds.
    fn lap(&mut self, until: Instant) -> u64 {
        let lap = until.saturating_duration_since(self.traced_until);
        self.traced_until += lap;
        lap.as_micros() as u64
    }

    pub(super) fn take_chunk(&mut self, chunk: Chunk<Payload>, failed_at: Option<Instant>) -> Payload {
        self.source.note_worker_reply();
        self.is_timed &= if chunk.tier == Tier::Origin { !chunk.head_start } else { !chunk.local };
        self.trace.stages.retries_us += failed_at.map_or(0, |at| self.lap(at));
        let lap = self.lap(Instant::now());
        let stages = &mut self.trace.stages;
        let at_worker = lap.min(chunk.spent.as_micros() as u64);
        stages.ring_us += lap - at_worker;
        match chunk.tier {
            Tier::Memory => stages.memory_us += at_worker,
            Tier::Disk => stages.disk_us += at_worker,
            Tier::Origin => {
                stages.origin_us += at_worker;
                self.missed(match chunk {
                    Chunk { prefetched: true, .. } => Miss::Prefetched,
                    Chunk { was_removed: true, .. } => Miss::Removed,
                    Chunk { refetched: true, .. } => Miss::Evicted,
                    _ => Miss::First,
                });
                return self.deliver(ReadTier::Origin, chunk.bytes);
            }
        }
        self.deliver(if chunk.local { ReadTier::LocalWorker } else { ReadTier::RemoteWorker }, chunk.bytes)
    }

    fn missed(&mut self, reason: Miss) {
        self.trace.tier = ReadTier::Origin;
        self.trace.miss.get_or_insert_with(|| match reason {
            Miss::Evicted | Miss::Removed | Miss::Prefetched => reason,
            _ => self.source.peers().unreachable_owner(self.trace.key).map_or(reason, Miss::OwnerDown),
        });
    }

    fn deliver(&mut self, tier: ReadTier, payload: Payload) -> Payload {
        if self.trace.latency.is_zero() {
            self.trace.latency = self.traced_until - self.trace.begun;
        }
        self.trace.tier = self.trace.tier.max(tier);
        self.remaining.start += payload.bytes() as u64;
        self.source.activity.delivered(self.thread, tier, payload.bytes() as u64);
        if self.remaining.is_empty() {
            self.trace.block_time = self.is_timed.then(|| self.traced_until - self.trace.begun);
            self.source.activity.fetched(self.trace.clone());
        }
        payload
    }

    /// Switches to the origin after the workers failed with `e`, if that is allowed.
    fn bypass(&mut self, e: Error) -> Result<()> {
        if self.is_exact && e.is(Kind::NotFound) {
            self.trace.stages.ring_us += self.lap(Instant::now());
            self.missed(Miss::First);
        } else {
            self.source.bypass_workers(gone_is_stale(e))?;
            self.trace.stages.retries_us += self.lap(Instant::now());
            self.missed(Miss::Bypassed);
        }
        self.step = FetchPhase::Origin(None);
        Ok(())
    }
}

impl Drop for Fetch<'_> {
    fn drop(&mut self) {
        self.source.activity.fetch_ends();
    }
}
