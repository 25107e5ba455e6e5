//! File data that has either been received, or is still in the memory of a worker on this host.
//!
//! Read-ahead leaves data in the worker's memory and copies it only when the kernel asks for it.
//! That way, the copy is still in the CPU's cache when the kernel reads it (decision 0020). The
//! worker may evict the data before it is copied, so the caller must be ready to request it again.

use crate::wire::Connection;
use bytes::Bytes;
use efc_common::block::SEGMENT_BYTES;
use efc_proto::data::{Data, Location};
use std::ops::Range;
use std::sync::{Arc, Weak};

const SEGMENT: usize = SEGMENT_BYTES as usize;

/// A contiguous range of file data.
#[derive(Debug, Clone)]
pub enum Payload {
    /// Verified data in a buffer of this process.
    Buffer(Bytes),
    /// Data in the memory tier of a local worker.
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

    fn copy(&self) -> Option<Bytes> {
        let memory = self.conn.upgrade()?.shared()?;
        // The copy starts at a checksum boundary, which may be `skipped` bytes before the range.
        let (mut out, mut skipped) = (Vec::with_capacity(self.range.len()), None);
        for (location, start) in self.segments.iter().zip((0..).step_by(SEGMENT)) {
            let (from, to) = (self.range.start.max(start), self.range.end.min(start + SEGMENT));
            if from < to {
                let part = (from - start) as u32..(to - start) as u32;
                skipped.get_or_insert(memory.read(location, part, &mut out).ok()??);
            }
        }
        let skipped = skipped.unwrap_or(0);
        Some(Bytes::from(out).slice(skipped..skipped + self.range.len()))
    }
}
