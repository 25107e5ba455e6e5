//! The file data that reads return. It has either been received, or is still in the memory of a
//! worker on this host.
//!
//! Reads leave data in the worker's memory until the kernel asks for it (decision 0020). The mount
//! can then usually pass it on without a copy (decision 0021). The worker may evict the data in the
//! meantime, so the caller must be ready to request it again.

use crate::shared::SharedTiers;
use crate::wire::Connection;
use bytes::Bytes;
use efc_common::Result;
use efc_common::block::SEGMENT_BYTES;
use efc_proto::data::{Data, Location};
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Weak};
use std::time::Duration;

const SEGMENT: usize = SEGMENT_BYTES as usize;

/// Where a worker found the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Tier {
    /// The worker's memory tier.
    Memory,
    /// One of the worker's disk tiers.
    Disk,
    /// The origin, from which the worker had to fetch the data.
    Origin,
}

/// A contiguous range of file data, and where it came from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk<D = Bytes> {
    /// The file offset of the first byte.
    pub offset: u64,
    /// The file data.
    pub bytes: D,
    /// Where the worker found the data.
    pub tier: Tier,
    /// Whether the worker is on this host, and did not have to ask another.
    pub local: bool,
    /// How long the worker waited for the tier.
    pub spent: Duration,
    /// Whether the worker had fetched this data before but no longer had it cached.
    pub refetched: bool,
    /// Whether that was because a command had evicted it.
    pub was_removed: bool,
    /// Whether the data was prefetched from the origin before this read requested it.
    pub prefetched: bool,
    /// Whether part of the requested range was already cached or being fetched.
    pub head_start: bool,
}

impl<D> Chunk<D> {
    /// Converts the data, and keeps the other fields.
    ///
    /// # Errors
    /// Returns the error of `convert`.
    pub fn try_map<T>(self, convert: impl FnOnce(D) -> Result<T>) -> Result<Chunk<T>> {
        let Chunk { offset, bytes, tier, local, spent, refetched, was_removed, prefetched, head_start } = self;
        Ok(Chunk { offset, bytes: convert(bytes)?, tier, local, spent, refetched, was_removed, prefetched, head_start })
    }
}

/// The data of a chunk that may not have been copied yet.
#[derive(Debug, Clone)]
pub enum Payload {
    /// Verified data in a buffer of this process.
    Buffer(Bytes),
    /// Data in a tier of a local worker.
    Shared(SharedRun),
}

/// A range within consecutive segments in a local worker's memory.
#[derive(Debug, Clone)]
pub struct SharedRun {
    /// The reference is weak, so that unread data cannot keep a dead worker's memory allocated.
    conn: Weak<Connection>,
    segments: Arc<[Location]>,
    /// The range in bytes, relative to the start of the first segment.
    range: Range<usize>,
}

impl Payload {
    /// Returns the length in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Payload::Buffer(buffer) => buffer.len(),
            Payload::Shared(run) => run.range.len(),
        }
    }

    /// Returns the bytes in `range`, without copying them.
    ///
    /// # Panics
    /// Panics if `range` is not within the payload.
    pub fn slice(&self, range: Range<usize>) -> Payload {
        assert!(range.start <= range.end && range.end <= self.bytes(), "{range:?} is outside the payload");
        match self {
            Payload::Buffer(buffer) => Payload::Buffer(buffer.slice(range)),
            Payload::Shared(run) => {
                let range = run.range.start + range.start..run.range.start + range.end;
                Payload::Shared(SharedRun { range, ..run.clone() })
            }
        }
    }

    /// Returns the data in a buffer. Returns `None` if the worker no longer has it, or if it does
    /// not match its checksums.
    pub fn into_buffer(self) -> Option<Bytes> {
        match self {
            Payload::Buffer(buffer) => Some(buffer),
            Payload::Shared(run) => run.copy(),
        }
    }

    /// Returns whether the data is still in a memory tier that supports [`Payload::splice`].
    pub fn can_splice(&self) -> bool {
        let Payload::Shared(run) = self else { return false };
        run.memory().is_some_and(|memory| run.parts().all(|(location, _)| memory.can_splice(location)))
    }

    /// Adds the data to `pipe` without copying or verifying it. Returns `false` if that fails, in
    /// which case the pipe's content must be discarded. See [`SharedTiers::splice`].
    pub fn splice(&self, pipe: BorrowedFd<'_>) -> bool {
        let Payload::Shared(run) = self else { return false };
        run.memory().is_some_and(|memory| run.parts().all(|(location, part)| memory.splice(location, part, pipe)))
    }
}

impl SharedRun {
    /// Returns the data of `reply` without reading it. Returns `None` if it should be copied at
    /// once, because it may be evicted soon or does not start at a segment boundary.
    pub(super) fn of(reply: &Data, conn: &Arc<Connection>) -> Option<SharedRun> {
        let bytes = reply.shared_len as usize;
        let fits = reply.offset.is_multiple_of(SEGMENT as u64) && reply.locations.len() == bytes.div_ceil(SEGMENT);
        let run = || SharedRun { conn: Arc::downgrade(conn), segments: reply.locations[..].into(), range: 0..bytes };
        (reply.stable && fits).then(run)
    }

    /// Returns `part` of a single segment.
    pub(super) fn within(conn: Weak<Connection>, segment: Arc<[Location]>, part: Range<usize>) -> SharedRun {
        SharedRun { conn, segments: segment, range: part }
    }

    /// Yields each segment that overlaps the range, with the part of it that is in the range.
    fn parts(&self) -> impl Iterator<Item = (&Location, Range<u32>)> {
        self.segments.iter().zip((0..).step_by(SEGMENT)).filter_map(|(location, start)| {
            let from = self.range.start.max(start);
            let to = self.range.end.min(start + SEGMENT);
            (from < to).then(|| (location, (from - start) as u32..(to - start) as u32))
        })
    }

    fn memory(&self) -> Option<Arc<SharedTiers>> {
        self.conn.upgrade()?.shared()
    }

    fn copy(&self) -> Option<Bytes> {
        let memory = self.memory()?;
        // The copy starts at a checksum boundary, which may be `skipped` bytes before the range.
        let mut out = Vec::with_capacity(self.range.len());
        let mut skipped = None;
        for (location, part) in self.parts() {
            skipped.get_or_insert(memory.read(location, part, &mut out).ok()??);
        }
        let skipped = skipped.unwrap_or(0);
        Some(Bytes::from(out).slice(skipped..skipped + self.range.len()))
    }
}
