//! The index file, which lets a tier recover its segments after a restart.
//!
//! A tier's data file (its slab) is divided into slots of one segment each. The index has one
//! fixed-size record per slot. See `docs/reference/formats.md` for the layout.
//!
//! A record must be written after its data, and cleared before its slot is freed or reused. A
//! killed process therefore never leaves a record without data. It may leave data without a record,
//! which the next start frees.
//!
//! After a power failure, records and data may disagree. Each record has a checksum, and so does
//! each granule (16 KiB of data). If a read finds a mismatch, the segment is discarded.

use fs_err::OpenOptions;
use fs_err::os::unix::fs::OpenOptionsExt;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use efc_common::block::{GRANULE_BYTES, GRANULES_PER_SEGMENT, SEGMENT_BYTES};
use efc_common::checksum::crc32c;
use efc_common::error::Context;
use efc_common::id::{ContentId, SegmentKey};
use efc_common::{Error, Kind, Result};

use super::segment::sum_count;

/// The offset of the first record.
const HEADER_BYTES: u64 = 4096;
const RECORD_BYTES: usize = 128;
const MAGIC: [u8; 8] = *b"EFCSLAB1";
const STATE_LIVE: u8 = 1;
const FLAG_PINNED: u8 = 1;
const FLAG_ENCRYPTED: u8 = 2;
const FLAG_COPY: u8 = 4;
const FLAG_BACKED: u8 = 8;
const FLAG_PUBLIC: u8 = 16;
/// The offset of a record's own checksum.
const CRC_AT: usize = RECORD_BYTES - 4;
/// The number of records per read during recovery.
const BATCH: usize = 8192;

/// Describes the segment stored in one slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct IndexRecord {
    pub(super) key: SegmentKey,
    pub(super) len: u32,
    pub(super) pinned: bool,
    /// See [`efc_common::policy::PinMark::tag`].
    pub(super) pin_tag: u16,
    pub(super) encrypted: bool,
    /// Whether the segment was stored as a copy.
    pub(super) is_copy: bool,
    /// Whether the data is in a backing file instead of the slot.
    pub(super) is_backed: bool,
    /// See [`super::InsertOptions::is_public`].
    pub(super) is_public: bool,
    /// Increases with every insert into the slab. It orders entries by age and identifies the newer
    /// of two records with the same key.
    pub(super) generation: u64,
    /// The expiry time in Unix milliseconds, or 0 for no expiry.
    pub(super) expires_ms: u64,
    /// The id of the secret that encrypts the segment.
    pub(super) secret: u32,
    /// See [`super::InsertOptions::label`].
    pub(super) label: u64,
    pub(super) sums: [u32; GRANULES_PER_SEGMENT],
}

/// Returns the disk space that the index needs for `slots` slots.
pub(super) fn index_bytes(slots: u64) -> u64 {
    HEADER_BYTES + (slots * RECORD_BYTES as u64).next_multiple_of(4096)
}

/// An open index file, locked against other processes.
pub(super) struct Index {
    file: File,
}

/// The contents of an index file when it was opened.
#[derive(Default)]
pub(super) struct IndexContents {
    /// The valid records and their slots.
    pub(super) live: Vec<(u32, IndexRecord)>,
    /// The slots whose record is neither empty nor valid.
    pub(super) damaged: Vec<u32>,
    /// Whether the file had an unknown format and was reset.
    pub(super) reset: bool,
}

impl Index {
    /// Opens or creates the file and reads every record.
    ///
    /// # Errors
    /// Returns [`Kind::Busy`] if another worker has locked the file, or the file system's error.
    pub(super) fn open(path: &Path) -> Result<(Self, IndexContents)> {
        let file = open_private(path).context("open cache index")?;
        rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive).map_err(|errno| {
            let e = match errno {
                rustix::io::Errno::WOULDBLOCK => {
                    Error::new(Kind::Busy, "cache directory is in use by another worker; give each its own")
                }
                _ => Error::new(Kind::Io, "cannot lock the cache index").caused_by(std::io::Error::from(errno)),
            };
            e.with("index", path.display())
        })?;
        let index = Index { file };
        let mut found = IndexContents::default();
        let len = index.file.metadata().context("stat cache index")?.len();
        if len == 0 || !index.header_matches()? {
            found.reset = len > 0;
            index.reset()?;
        } else {
            index.read_all(len, &mut found)?;
        }
        Ok((index, found))
    }

    fn header() -> [u8; 28] {
        let mut h = [0; 28];
        h[..8].copy_from_slice(&MAGIC);
        h[8..12].copy_from_slice(&SEGMENT_BYTES.to_le_bytes());
        h[12..16].copy_from_slice(&GRANULE_BYTES.to_le_bytes());
        h[16..20].copy_from_slice(&(RECORD_BYTES as u32).to_le_bytes());
        let crc = crc32c(&h[..24]);
        h[24..].copy_from_slice(&crc.to_le_bytes());
        h
    }

    fn header_matches(&self) -> Result<bool> {
        let mut h = [0; 28];
        match self.file.read_exact_at(&mut h, 0) {
            Ok(()) => Ok(h == Self::header()),
            Err(e) if e.kind() == std::io::ErrorKind::UnexpectedEof => Ok(false),
            Err(e) => Err(e).context("read cache index header"),
        }
    }

    fn reset(&self) -> Result<()> {
        self.file.set_len(0).and_then(|()| self.file.set_len(HEADER_BYTES)).context("truncate cache index")?;
        self.file.write_all_at(&Self::header(), 0).context("write cache index header")
    }

    fn read_all(&self, len: u64, found: &mut IndexContents) -> Result<()> {
        let slots = len.saturating_sub(HEADER_BYTES) / RECORD_BYTES as u64;
        let slots = slots.min(super::slab::SLOTS_MAX as u64) as u32;
        let mut buf = vec![0; BATCH * RECORD_BYTES];
        let mut slot = 0;
        while slot < slots {
            let n = ((slots - slot) as usize).min(BATCH);
            let batch = &mut buf[..n * RECORD_BYTES];
            self.file.read_exact_at(batch, record_offset(slot)).context("read cache index")?;
            for raw in batch.as_chunks::<RECORD_BYTES>().0 {
                match decode(raw, slot) {
                    Some(Ok(record)) => found.live.push((slot, record)),
                    Some(Err(())) => found.damaged.push(slot),
                    None => {}
                }
                slot += 1;
            }
        }
        Ok(())
    }

    /// Writes a slot's record.
    pub(super) fn write(&self, slot: u32, record: &IndexRecord) -> std::io::Result<()> {
        self.file.write_all_at(&encode(record, slot), record_offset(slot))
    }

    /// Clears a slot's record.
    pub(super) fn clear(&self, slot: u32) -> std::io::Result<()> {
        self.file.write_all_at(&[0; RECORD_BYTES], record_offset(slot))
    }

    /// Truncates the file to `slots` records.
    pub(super) fn truncate(&self, slots: u32) -> std::io::Result<()> {
        self.file.set_len(record_offset(slots))
    }

    /// Updates the pin of a slot's record. Does nothing if the record is empty or damaged.
    pub(super) fn set_pinned(&self, slot: u32, pinned: bool, pin_tag: u16) -> std::io::Result<()> {
        let mut raw = [0; RECORD_BYTES];
        self.file.read_exact_at(&mut raw, record_offset(slot))?;
        match decode(&raw, slot) {
            Some(Ok(record)) => self.write(slot, &IndexRecord { pinned, pin_tag, ..record }),
            _ => Ok(()),
        }
    }
}

/// Opens or creates a file of a tier, which only the worker's user may read.
pub(super) fn open_private(path: &Path) -> std::io::Result<File> {
    Ok(OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?.into_file())
}

impl Drop for Index {
    fn drop(&mut self) {
        // Unlock explicitly, because a child process between fork and exec shares the descriptor
        // and would keep the lock. An error is harmless, because the lock is also released when the
        // last descriptor closes.
        let _ = rustix::fs::flock(&self.file, rustix::fs::FlockOperation::Unlock);
    }
}

fn record_offset(slot: u32) -> u64 {
    HEADER_BYTES + slot as u64 * RECORD_BYTES as u64
}

fn encode(r: &IndexRecord, slot: u32) -> [u8; RECORD_BYTES] {
    let mut b = [0; RECORD_BYTES];
    b[0] = STATE_LIVE;
    b[1] = (FLAG_PINNED * r.pinned as u8) | (FLAG_ENCRYPTED * r.encrypted as u8) | (FLAG_COPY * r.is_copy as u8);
    b[1] |= (FLAG_BACKED * r.is_backed as u8) | (FLAG_PUBLIC * r.is_public as u8);
    b[2..4].copy_from_slice(&r.pin_tag.to_le_bytes());
    b[4..8].copy_from_slice(&r.len.to_le_bytes());
    b[8..24].copy_from_slice(&r.key.content.0);
    b[24..28].copy_from_slice(&r.key.index.to_le_bytes());
    b[28..32].copy_from_slice(&slot.to_le_bytes());
    b[32..40].copy_from_slice(&r.generation.to_le_bytes());
    b[40..48].copy_from_slice(&r.expires_ms.to_le_bytes());
    for (to, sum) in b[48..112].as_chunks_mut().0.iter_mut().zip(&r.sums) {
        *to = sum.to_le_bytes();
    }
    b[112..116].copy_from_slice(&r.secret.to_le_bytes());
    b[116..124].copy_from_slice(&r.label.to_le_bytes());
    let crc = crc32c(&b[..CRC_AT]);
    b[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
    b
}

/// Decodes a record. Returns `None` if it is empty and `Some(Err(()))` if it is damaged.
fn decode(b: &[u8], slot: u32) -> Option<std::result::Result<IndexRecord, ()>> {
    if b.iter().all(|x| *x == 0) {
        return None;
    }
    let u32_at = |at: usize| u32::from_le_bytes([b[at], b[at + 1], b[at + 2], b[at + 3]]);
    let u64_at = |at: usize| u32_at(at) as u64 | (u32_at(at + 4) as u64) << 32;
    let len = u32_at(4);
    let sound = b[0] == STATE_LIVE && u32_at(CRC_AT) == crc32c(&b[..CRC_AT]) && u32_at(28) == slot;
    if !sound || !(1..=SEGMENT_BYTES).contains(&len) {
        return Some(Err(()));
    }
    let mut content = ContentId::default();
    content.0.copy_from_slice(&b[8..24]);
    let mut sums = [0; GRANULES_PER_SEGMENT];
    for (i, sum) in sums.iter_mut().enumerate().take(sum_count(len)) {
        *sum = u32_at(48 + 4 * i);
    }
    Some(Ok(IndexRecord {
        key: SegmentKey { content, index: u32_at(24) },
        len,
        pinned: b[1] & FLAG_PINNED != 0,
        pin_tag: u16::from_le_bytes([b[2], b[3]]),
        encrypted: b[1] & FLAG_ENCRYPTED != 0,
        is_copy: b[1] & FLAG_COPY != 0,
        is_backed: b[1] & FLAG_BACKED != 0,
        is_public: b[1] & FLAG_PUBLIC != 0,
        generation: u64_at(32),
        expires_ms: u64_at(40),
        secret: u32_at(112),
        label: u64_at(116),
        sums,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn records_round_trip_and_any_flipped_bit_is_found(
            content: [u8; 16], index: u32, len in 1u32..=SEGMENT_BYTES, pinned: bool, encrypted: bool, generation: u64,
            is_public: bool, pin_tag: u16,
            expires_ms: u64, secret: u32, label: u64, seed: u32, slot in 0u32..1 << 20, bit in 0usize..RECORD_BYTES * 8
        ) {
            let mut sums = [0; GRANULES_PER_SEGMENT];
            for (i, s) in sums.iter_mut().enumerate().take(sum_count(len)) {
                *s = seed.wrapping_mul(i as u32 + 1);
            }
            let key = SegmentKey { content: ContentId(content), index };
            let is_copy = seed % 2 == 0;
            let is_backed = seed % 3 == 0;
            let r = IndexRecord { key, len, pinned, pin_tag, encrypted, is_copy, is_backed, is_public, generation, expires_ms, secret, label, sums };
            let mut raw = encode(&r, slot);
            prop_assert_eq!(decode(&raw, slot), Some(Ok(r)));
            prop_assert_eq!(decode(&raw, slot + 1), Some(Err(())), "a record in the wrong slot must be rejected");
            raw[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(decode(&raw, slot), Some(Err(())));
        }
    }

    #[test]
    fn open_refuses_a_locked_index_and_resets_an_unknown_format() {
        let dir = tempfile::tempdir().expect("tempdir");
        let path = dir.path().join("index");
        let (index, found) = Index::open(&path).expect("fresh");
        assert!(found.live.is_empty() && !found.reset);
        assert!(Index::open(&path).is_err_and(|e| e.is(Kind::Busy)));
        drop(index);
        std::fs::write(&path, b"something else").expect("write");
        let (_index, found) = Index::open(&path).expect("reset");
        assert!(found.reset);
    }

    #[test]
    fn fuzz_cache_records() {
        efc_samples::fuzz(&[[STATE_LIVE, 0, 0, 0, 9]], |bytes| {
            let mut raw = [0; RECORD_BYTES];
            raw.iter_mut().zip(bytes).for_each(|(to, from)| *to = *from);
            let sum = crc32c(&raw[..CRC_AT]);
            raw[CRC_AT..].copy_from_slice(&sum.to_le_bytes());
            if let Some(Ok(record)) = decode(&raw, 0) {
                assert_eq!(decode(&encode(&record, 0), 0), Some(Ok(record)));
            }
        });
    }
}
