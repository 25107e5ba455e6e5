//! Splits a snapshot into chunks that fit into messages, and joins them again.
//!
//! The leader sends the chunks in order, each after the reply to the one before. After any error,
//! it starts a new transfer from the first chunk.

use super::types::{Snapshot, SnapshotMeta, Vote};
use bytes::Bytes;
use efc_common::{Error, Kind, Result};
use serde::{Deserialize, Serialize};

const CHUNK_BYTES: usize = 1 << 20;

/// Describes one chunk of a snapshot. The chunk's bytes travel beside it, outside the JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ChunkHeader {
    /// The sender's vote.
    pub(super) vote: Vote,
    meta: SnapshotMeta,
    /// A random id. It keeps a late chunk of an abandoned transfer out of the next one.
    transfer: u64,
    /// The chunk's position in the snapshot, in bytes.
    offset: usize,
    /// The size of the whole snapshot in bytes.
    total: usize,
}

/// Returns the chunks of a new transfer of `snapshot`. There is at least one.
pub(super) fn split(vote: Vote, snapshot: Snapshot) -> Vec<(ChunkHeader, Bytes)> {
    let transfer = rand::random();
    let total = snapshot.snapshot.len();
    let mut chunks = Vec::new();
    for offset in (0..total.max(1)).step_by(CHUNK_BYTES) {
        let header = ChunkHeader { vote, meta: snapshot.meta.clone(), transfer, offset, total };
        let end = total.min(offset + CHUNK_BYTES);
        chunks.push((header, snapshot.snapshot.slice(offset..end)));
    }
    chunks
}

/// The part of a snapshot that has arrived. A new transfer replaces an unfinished one.
#[derive(Default)]
pub(super) struct PartialSnapshot {
    transfer: u64,
    bytes: Vec<u8>,
}

impl PartialSnapshot {
    /// Adds a chunk, and returns the snapshot if it is now complete.
    ///
    /// # Errors
    /// [`Kind::Invalid`] unless the chunk starts a transfer or is the next one of the current
    /// transfer.
    pub(super) fn add(&mut self, header: &ChunkHeader, data: &[u8]) -> Result<Option<Snapshot>> {
        if header.offset == 0 {
            *self = PartialSnapshot { transfer: header.transfer, bytes: Vec::new() };
        }
        let is_next = header.transfer == self.transfer && header.offset == self.bytes.len();
        if !is_next || header.offset + data.len() > header.total {
            return Err(Error::new(Kind::Invalid, "this chunk does not continue the snapshot that is arriving"));
        }
        self.bytes.extend_from_slice(data);
        if self.bytes.len() < header.total {
            return Ok(None);
        }
        let bytes = std::mem::take(&mut self.bytes);
        Ok(Some(Snapshot { meta: header.meta.clone(), snapshot: bytes.into() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunks_of(bytes: &[u8]) -> Vec<(ChunkHeader, Bytes)> {
        let snapshot = Snapshot { meta: SnapshotMeta::default(), snapshot: Bytes::copy_from_slice(bytes) };
        split(Vote::new_committed(1, 1), snapshot)
    }

    #[test]
    fn only_the_last_chunk_completes_a_snapshot() {
        for size in [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES] {
            let bytes: Vec<u8> = (0..size).map(|i| (i % 251) as u8).collect();
            let mut chunks = chunks_of(&bytes);
            let (last_header, last_data) = chunks.pop().expect("a chunk");
            let mut partial = PartialSnapshot::default();
            for (header, data) in &chunks {
                assert!(partial.add(header, data).expect("the next chunk").is_none());
            }
            let whole = partial.add(&last_header, &last_data).expect("the last chunk").expect("a snapshot");
            assert!(whole.snapshot == bytes, "{size} bytes");
        }
    }

    #[test]
    fn late_skipped_and_repeated_chunks_are_rejected() {
        let abandoned = chunks_of(&vec![1; 3 * CHUNK_BYTES]);
        let current = chunks_of(&vec![2; 3 * CHUNK_BYTES]);
        let mut partial = PartialSnapshot::default();
        let mut add = |(header, data): &(ChunkHeader, Bytes)| partial.add(header, data);
        add(&abandoned[0]).expect("a first chunk");
        add(&current[0]).expect("a first chunk");
        assert!(add(&abandoned[1]).is_err());
        assert!(add(&current[2]).is_err());
        add(&current[1]).expect("the next chunk");
        assert!(add(&current[1]).is_err());
        let whole = add(&current[2]).expect("the last chunk").expect("a snapshot");
        assert!(whole.snapshot == vec![2; 3 * CHUNK_BYTES]);
    }
}
