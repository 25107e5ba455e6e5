//! Reads a range within one 4 MiB block from the cache workers, and verifies its checksums.
//!
//! The ring assigns each block to an ordered list of workers, its owners. The read goes to the
//! first owner. If that worker fails, the second owner serves the rest of the range. A local worker
//! may reply with locations in its shared memory instead of data.
//!
//! If the owner is on another host, this host's worker is first asked for a copy. The owner of a
//! hot block sends its readers to a copy too (decision 0040).

use super::payload::{Payload, SharedRun};
use super::pool::Remote;
use super::request::Hop;
use super::{
    Chunk, FileRef, PeersState, ReadFlags, Tier, count_error, next_owner_may_help, no_worker, reply_bytes, wire_read,
};
use crate::wire::{Connection, Replies, unexpected};
use efc_common::block::widen;
use efc_common::checksum;
use efc_common::ring::RingKey;
use efc_common::{Error, Kind, Result, span};
use efc_proto::data::{self, Via};
use efc_proto::frame::{Frame, Message};
use efc_proto::status::from_fail;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tracing::debug;

/// Yields the data of one read in order, as it arrives.
pub struct ReadStream {
    peers: Arc<PeersState>,
    file: FileRef,
    /// The range that has not been returned yet.
    left: Range<u64>,
    flags: ReadFlags,
    /// Set if data was evicted from shared memory before it could be read. Holds the tier that
    /// first served it, and the offset up to which chunks report that tier. From then on, the
    /// stream requests data instead of locations.
    evicted: Option<(u64, Tier)>,
    deadline: Instant,
    /// The workers that have not been tried yet. `None` before the first request.
    route: Option<VecDeque<Hop>>,
    /// The latest worker that was tried after the route.
    stand_in: Option<Arc<Remote>>,
    current: Option<ReadAttempt>,
    last_error: Option<Error>,
    failed_at: Option<Instant>,
}

/// A request in flight to one worker.
struct ReadAttempt {
    remote: Arc<Remote>,
    via: Via,
    conn: Arc<Connection>,
    replies: Replies,
    /// Whether the attempt uses a new connection, so that reconnecting would not help.
    fresh: bool,
    /// The range that the worker has yet to send, widened to whole granules (the 16 KiB pieces that
    /// have checksums).
    wide: Range<u64>,
}

impl ReadStream {
    pub(super) fn new(peers: Arc<PeersState>, file: FileRef, range: Range<u64>, flags: ReadFlags) -> Self {
        ReadStream {
            deadline: Instant::now() + peers.options.deadline,
            peers,
            file,
            left: range,
            flags,
            evicted: None,
            route: None,
            stand_in: None,
            current: None,
            last_error: None,
            failed_at: None,
        }
    }

    /// Returns the next chunk, or `None` at the end of the range.
    ///
    /// # Errors
    /// - [`Kind::Unavailable`] if no worker is available. The caller can read the remaining range
    ///   from the origin.
    /// - [`Kind::Timeout`] at the deadline.
    /// - The origin's error if the worker could not fetch the file.
    pub async fn next(&mut self) -> Result<Option<Chunk>> {
        let evicted = || Error::new(Kind::Unavailable, "the worker no longer has the data");
        let chunk = self.next_payload(false).await?;
        chunk.map(|chunk| chunk.try_map(|payload| payload.into_buffer().ok_or_else(evicted))).transpose()
    }

    /// Like [`ReadStream::next`], but may leave the data in a local worker's memory if `may_defer`
    /// is set.
    ///
    /// # Errors
    /// See [`ReadStream::next`].
    pub async fn next_payload(&mut self, may_defer: bool) -> Result<Option<Chunk<Payload>>> {
        while !self.left.is_empty() {
            let mut attempt = match self.current.take() {
                Some(c) => c,
                None => self.try_next_owner().await?,
            };
            let frame = self.next_frame(&mut attempt).await;
            let chunk = match frame {
                Ok(Frame { message: Message::Data(d), .. }) if d.spread > 0 && may_spread(attempt.via) => {
                    self.spread(attempt.remote, d.spread);
                    continue;
                }
                Ok(Frame { message: Message::Data(d), .. }) if d.shared_len > 0 => {
                    self.read_shared(&d, &mut attempt, may_defer)
                }
                other => {
                    other.and_then(|f| verify(f, &mut attempt.wide)?.try_map(|b| Ok(Payload::Buffer(b)))).map(Some)
                }
            };
            match chunk {
                Ok(None) => match self.request((attempt.remote, attempt.via), false).await {
                    Ok(c) => self.current = Some(c),
                    Err(e) => self.record_error(e, attempt.via)?,
                },
                Ok(Some(chunk)) => {
                    let cut = self.cut(chunk, attempt.remote.local());
                    self.current = Some(attempt);
                    if cut.is_some() {
                        return Ok(cut);
                    }
                }
                Err(e) => self.handle_failure(attempt, e).await?,
            }
        }
        Ok(None)
    }

    /// Returns the time of the most recent failed attempt. Callers use it to tell the time lost to
    /// retries from the time that the successful attempt took.
    pub fn failed_at(&self) -> Option<Instant> {
        self.failed_at
    }

    /// Returns the range that has not been read yet. After an error, the caller must read that
    /// range from elsewhere.
    pub fn remaining(&self) -> Range<u64> {
        self.left.clone()
    }

    /// Reads the rest of the range and returns one chunk per reply frame.
    ///
    /// # Errors
    /// See [`ReadStream::next`].
    pub async fn collect(mut self) -> Result<Vec<Chunk>> {
        let mut out = Vec::new();
        while let Some(c) = self.next().await? {
            out.push(c);
        }
        Ok(out)
    }

    /// Waits for the next frame of `attempt`. If a hedge brings it, that becomes the attempt.
    async fn next_frame(&mut self, attempt: &mut ReadAttempt) -> Result<Frame> {
        let this = &*self;
        let second = this.route.iter().flatten().next().map(|hop| async move {
            let mut other = Box::pin(this.request(hop.clone(), false)).await?;
            match Box::pin(this.peers.next_frame(&other.conn, &mut other.replies)).await? {
                Frame { message: Message::Fail(f), .. } => Err(from_fail(&f)),
                frame => Ok((frame, Some(other))),
            }
        });
        let first = async { Ok((this.peers.next_frame(&attempt.conn, &mut attempt.replies).await?, None)) };
        let (frame, other) = this.peers.hedged(&attempt.remote, first, second).await?;
        if let Some(other) = other {
            // The first worker stays as the fallback, in case it is not avoided.
            let first = std::mem::replace(attempt, other);
            let route = self.route.get_or_insert_default();
            route.pop_front();
            route.push_back((first.remote, first.via));
            self.failed_at = Some(Instant::now());
        }
        Ok(frame)
    }

    fn key(&self) -> RingKey {
        RingKey::block(self.file.content, self.left.start)
    }

    /// Tries a copy next, because `owner` has had so many other `readers`.
    fn spread(&mut self, owner: Arc<Remote>, readers: u32) {
        let relay = self.peers.relay(self.key(), readers);
        let route = self.route.get_or_insert_default();
        route.push_front((owner, Via::Owner));
        if let Some(relay) = relay {
            route.push_front((relay, Via::Copy));
        }
    }

    async fn try_next_owner(&mut self) -> Result<ReadAttempt> {
        loop {
            let key = self.key();
            let route = self.route.get_or_insert_with(|| self.peers.route(key, self.flags));
            let mut stand_in = || self.peers.stand_in(&self.peers.zone.current().ring, key, &mut self.stand_in);
            let Some((remote, via)) = route.pop_front().or_else(|| Some((stand_in()?, Via::Owner))) else {
                return Err(no_worker(self.last_error.take()));
            };
            match self.request((remote, via), false).await {
                Ok(c) => return Ok(c),
                Err(e) => self.record_error(e, via)?,
            }
        }
    }

    async fn request(&self, (remote, via): Hop, mut fresh: bool) -> Result<ReadAttempt> {
        let read = data::Read { via: via.into(), ..wire_read(&self.file, &self.left, self.flags) };
        let message = data::Read { by_location: self.evicted.is_none(), ..read }.into();
        let bulk_max = reply_bytes(&self.file, &self.left);
        let (conn, replies) = self.peers.send(&remote, &message, self.deadline, bulk_max, &mut fresh).await?;
        replies.note(|| debug!(target: span::TARGET, content = %self.file.content, range = ?self.left, "fetching"));
        Ok(ReadAttempt { remote, via, conn, replies, fresh, wide: widen(self.left.clone(), self.file.size) })
    }

    /// Handles a failed attempt. If a pooled connection broke, retries the same worker on a new
    /// one. Otherwise the stream moves on to the next owner, or returns the error if failing over
    /// cannot help.
    async fn handle_failure(&mut self, attempt: ReadAttempt, e: Error) -> Result<()> {
        if attempt.conn.broken().is_some() {
            if !attempt.fresh {
                self.failed_at = Some(Instant::now());
                match self.request((attempt.remote, attempt.via), true).await {
                    Ok(c) => {
                        self.current = Some(c);
                        return Ok(());
                    }
                    Err(e) => return self.record_error(e, attempt.via),
                }
            }
            attempt.remote.trip(&e);
        }
        self.record_error(e, attempt.via)
    }

    /// Counts an error, and returns it if failing over cannot help.
    fn record_error(&mut self, e: Error, via: Via) -> Result<()> {
        // Most requests for a copy fail, because there is none.
        if via.is_copy() && !e.is(Kind::Corrupt) {
            return Ok(());
        }
        count_error(&e);
        self.failed_at = Some(Instant::now());
        if !next_owner_may_help(&e) {
            return Err(e);
        }
        if e.is(Kind::Corrupt) {
            tracing::warn!(error = %e, "data from a cache worker failed verification; trying the next owner");
        }
        self.last_error = Some(e);
        Ok(())
    }

    /// Returns the data at a reply's shared-memory locations, and remembers the locations. Returns
    /// `None` if a segment has been evicted since, in which case the rest must be requested again.
    fn read_shared(
        &mut self,
        d: &data::Data,
        attempt: &mut ReadAttempt,
        may_defer: bool,
    ) -> Result<Option<Chunk<Payload>>> {
        let end = d.offset.saturating_add(d.shared_len as u64);
        check_run(d, end, &attempt.wide)?;
        if self.evicted.is_some() {
            return Err(Error::new(Kind::Corrupt, "worker sent memory locations instead of the requested data"));
        }
        let deferred = if may_defer { SharedRun::of(d, &attempt.conn) } else { None };
        let read = match (attempt.conn.shared(), deferred) {
            (Some(_), Some(run)) => Some(Payload::Shared(run)),
            (Some(shared), None) => {
                shared.read_run(&d.locations, d.offset, d.shared_len as usize)?.map(Payload::Buffer)
            }
            (None, _) => None,
        };
        let Some(bytes) = read else {
            // A fetch continues after this frame. The retry finds that data cached too, although
            // it was fetched for this read.
            let end = if tier(d) == Tier::Origin { attempt.wide.end } else { end };
            self.evicted = Some((end, tier(d)));
            return Ok(None);
        };
        self.peers.locations().remember(self.file.content, d.offset, &d.locations, &attempt.conn, None);
        attempt.wide.start = end;
        Ok(Some(chunk(d, bytes)))
    }

    /// Trims a chunk to the remaining range, and advances that range.
    fn cut(&mut self, mut chunk: Chunk<Payload>, local: bool) -> Option<Chunk<Payload>> {
        let end = (chunk.offset + chunk.bytes.bytes() as u64).min(self.left.end);
        if end <= self.left.start {
            return None;
        }
        let from = (self.left.start - chunk.offset) as usize;
        chunk.bytes = chunk.bytes.slice(from..(end - chunk.offset) as usize);
        chunk.offset = self.left.start;
        chunk.local &= local;
        // Report the tier of the first reply. Data that was fetched for this read counts as origin
        // data, even if the retry found it on the worker's disk.
        if let Some((_, tier)) = self.evicted.filter(|(end, _)| chunk.offset < *end) {
            chunk.tier = tier;
        }
        self.left.start = end;
        Some(chunk)
    }
}

fn may_spread(via: Via) -> bool {
    matches!(via, Via::OwnerOrHost | Via::OwnerOrRing)
}

/// Verifies a reply frame's range and checksums, and advances `wide` past it.
pub(super) fn verify(frame: Frame, wide: &mut Range<u64>) -> Result<Chunk> {
    let d = match frame.message {
        Message::Data(d) => d,
        Message::Fail(f) => return Err(from_fail(&f)),
        m => return Err(unexpected(&Some(m))),
    };
    let end = d.offset.saturating_add(frame.bulk.len() as u64);
    check_run(&d, end, wide)?;
    checksum::verify(&frame.bulk, &d.sums).map_err(|e| e.with("offset", d.offset))?;
    wide.start = end;
    Ok(chunk(&d, frame.bulk))
}

/// Checks that `d.offset..end` is the next part of `wide`.
fn check_run(d: &data::Data, end: u64, wide: &Range<u64>) -> Result<()> {
    if d.offset != wide.start || end == d.offset || end > wide.end || (d.last && end != wide.end) {
        return Err(Error::new(Kind::Corrupt, "worker sent a different range than requested")
            .with("offset", d.offset)
            .with("end", end)
            .with("wanted", format!("{}..{}", wide.start, wide.end)));
    }
    Ok(())
}

fn chunk<D>(d: &data::Data, bytes: D) -> Chunk<D> {
    let spent = Duration::from_micros(d.spent_us.into());
    Chunk {
        offset: d.offset,
        bytes,
        tier: tier(d),
        local: !d.relayed,
        spent,
        refetched: d.refetched,
        was_removed: d.was_removed,
        prefetched: d.prefetched,
        head_start: d.head_start,
    }
}

fn tier(d: &data::Data) -> Tier {
    match d.tier() {
        data::Tier::Disk => Tier::Disk,
        data::Tier::Origin => Tier::Origin,
        data::Tier::Memory | data::Tier::Unknown => Tier::Memory,
    }
}
