//! Defines [`Segment`], the guard through which callers read one cached segment.
//!
//! A tier (a slab) stores each segment in a fixed-size slot of a sparse file, and frees the slot by
//! punching a hole. A slot is neither punched nor reused while a guard exists. A read or `sendfile`
//! in progress therefore sees stable data, even if the entry is evicted meanwhile.
//!
//! Dropping a guard never does I/O. The last guard of an evicted entry only queues the slot for the
//! slab to reclaim.

use std::borrow::Cow;
use std::fmt;
use std::fs::File;
use std::ops::{Deref, Range};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use efc_common::block::{GRANULE_BYTES, GRANULES_PER_SEGMENT, SEGMENT_BYTES};
use efc_common::checksum::crc32c;
use efc_common::id::SegmentKey;
use efc_common::policy::PinMark;
use efc_common::{Error, Kind, Result};
use efc_proto::data;
use parking_lot::Mutex;

use super::append::Appender;
use super::backing::BackingFile;
use super::encryption::Encryption;
use super::index::IndexRecord;
use super::mapping::Mapping;
use super::policy::CopyTerms;
use super::sharing::TierShare;
use super::slab::Slab;
use super::whole::WholeFiles;

/// Identifies a cache tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Tier {
    /// The memory tier.
    Memory,
    /// The disk tier at this index in [`super::StoreConfig::disks`].
    Disk(u16),
}

impl Tier {
    /// Returns the metric label, either `memory` or `disk`.
    pub fn label(self) -> &'static str {
        match self {
            Tier::Memory => "memory",
            Tier::Disk(_) => "disk",
        }
    }
}

/// The layout of a memory tier that keeps its data in large folios (decision 0009).
pub(super) struct LargeFolios {
    /// Holds the odd-numbered slots.
    pub(super) whole: WholeFiles,
    /// Places the even-numbered slots in the tier's data file.
    pub(super) appender: Appender,
}

/// The files and state that a slab shares with its entries. It does not own any entries, which
/// avoids a reference cycle.
pub(super) struct SlabStorage {
    pub(super) tier: Tier,
    pub(super) data: File,
    /// Whether the tier is on overlayfs, whose files the kernel refuses for passthrough.
    pub(super) is_stacked: bool,
    pub(super) folios: Option<LargeFolios>,
    pub(super) share: Option<TierShare>,
    /// A tier with a directory is never mapped. If another program truncated its file, reading the
    /// mapping would raise SIGBUS.
    pub(super) mapping: Option<Mapping>,
    pub(super) encryption: Option<Encryption>,
    /// Slots that have no guards left and are waiting to be punched. Never acquire the slab's state
    /// lock while holding this one.
    pub(super) freed: Mutex<Vec<FreedSlot>>,
    /// The number of consecutive I/O errors.
    pub(super) errors: AtomicU32,
    pub(super) slab: Weak<Slab>,
}

impl SlabStorage {
    /// Returns the file that has the data of `slot`, and the offset there.
    pub(super) fn place(&self, slot: u32) -> (&File, u64) {
        match &self.folios {
            Some(folios) if WholeFiles::has(slot) => folios.whole.place(slot),
            Some(folios) => (&self.data, folios.appender.offset(slot)),
            None => (&self.data, slot_offset(slot)),
        }
    }

    /// Returns the files of full-size segments if they contain `slot`.
    pub(super) fn whole_for(&self, slot: u32) -> Option<&WholeFiles> {
        let folios = self.folios.as_ref()?;
        if WholeFiles::has(slot) { Some(&folios.whole) } else { None }
    }

    /// Returns the appender if it places the data of `slot`.
    pub(super) fn appender_for(&self, slot: u32) -> Option<&Appender> {
        let folios = self.folios.as_ref()?;
        if WholeFiles::has(slot) { None } else { Some(&folios.appender) }
    }
}

/// A slot that is waiting to be punched.
pub(super) struct FreedSlot {
    pub(super) slot: u32,
    /// It is 0 if the data was in a backing file.
    pub(super) len: u32,
}

/// The metadata of one stored segment. The slab's table holds a reference until the entry is
/// removed, and each guard holds another.
pub(super) struct SlabEntry {
    shared: Arc<SlabStorage>,
    /// The file that has the data. The slot is then a hole, and only identifies the entry.
    pub(super) backing: Option<Arc<BackingFile>>,
    pub(super) key: SegmentKey,
    pub(super) slot: u32,
    pub(super) len: u32,
    /// The expiry time on the store's clock, or 0 for no expiry.
    pub(super) expires_ms: u64,
    /// The id of the secret that encrypts the segment on disk. It is 0 if encryption is off, or if
    /// the segment was cached in memory before the worker received its dataset's secret.
    pub(super) secret: u32,
    /// See [`super::InsertOptions::label`].
    pub(super) label: u64,
    /// See [`super::InsertOptions::is_public`].
    pub(super) is_public: bool,
    sums: [u32; GRANULES_PER_SEGMENT],
    pub(super) pinned: AtomicBool,
    /// The tag and the round of a [`PinMark`]. Only modified while the slab's state is locked.
    mark: [AtomicU16; 2],
    /// The [`CopyTerms`] of a copy, or 0. Only modified while the slab's state is locked.
    pub(super) copy: AtomicU32,
    /// The number of hits, up to 255. The second one may promote a disk entry to memory.
    hits: AtomicU8,
    /// For a memory entry, whether a disk tier has been asked to store a copy. For a disk entry,
    /// whether it is queued for promotion.
    pub(super) offered: AtomicBool,
    /// For a memory entry, whether the copy to disk has completed, failed or been declined.
    pub(super) copy_resolved: AtomicBool,
    /// Whether all granules (16 KiB pieces) are known to match their checksums, because this
    /// process wrote or verified them.
    pub(super) verified: AtomicBool,
}

impl SlabEntry {
    /// `verified` means that the data in `slot` is known to match the checksums.
    pub(super) fn new(
        shared: &Arc<SlabStorage>,
        slot: u32,
        backing: Option<Arc<BackingFile>>,
        r: &IndexRecord,
        copy: Option<CopyTerms>,
        verified: bool,
    ) -> Self {
        SlabEntry {
            shared: shared.clone(),
            backing,
            key: r.key,
            slot,
            len: r.len,
            expires_ms: r.expires_ms,
            secret: r.secret,
            label: r.label,
            is_public: r.is_public,
            sums: r.sums,
            pinned: AtomicBool::new(r.pinned),
            mark: [r.pin_tag, 0].map(AtomicU16::new),
            copy: AtomicU32::new(copy.map_or(0, |terms| terms.0.get())),
            hits: AtomicU8::new(0),
            offered: AtomicBool::new(false),
            copy_resolved: AtomicBool::new(false),
            verified: AtomicBool::new(verified),
        }
    }

    pub(super) fn storage(&self) -> &SlabStorage {
        &self.shared
    }

    /// Returns which pin holds the entry, if it is pinned.
    pub(super) fn pin(&self) -> Option<PinMark> {
        let [tag, round] = self.mark.each_ref().map(|part| part.load(Relaxed));
        self.pinned.load(Relaxed).then_some(PinMark { tag, round })
    }

    pub(super) fn set_pin(&self, pin: Option<PinMark>) {
        let mark = pin.unwrap_or_default();
        self.mark[0].store(mark.tag, Relaxed);
        self.mark[1].store(mark.round, Relaxed);
        self.pinned.store(pin.is_some(), Relaxed);
    }

    pub(super) fn copy(&self) -> Option<CopyTerms> {
        std::num::NonZeroU32::new(self.copy.load(Relaxed)).map(CopyTerms)
    }

    /// Counts a hit, and returns the number of earlier ones.
    pub(super) fn count_hit(&self) -> u8 {
        self.hits.try_update(Relaxed, Relaxed, |hits| hits.checked_add(1)).unwrap_or(u8::MAX)
    }

    pub(super) fn hits(&self) -> u8 {
        self.hits.load(Relaxed)
    }

    pub(super) fn sums(&self) -> &[u32] {
        &self.sums[..sum_count(self.len)]
    }
}

impl Drop for SlabEntry {
    fn drop(&mut self) {
        let len = if self.backing.is_some() { 0 } else { self.len };
        self.shared.freed.lock().push(FreedSlot { slot: self.slot, len });
    }
}

/// Returns the number of checksums in a segment of `len` bytes.
pub(super) fn sum_count(len: u32) -> usize {
    len.div_ceil(GRANULE_BYTES) as usize
}

/// Returns the file offset at which a slot starts.
pub(super) fn slot_offset(slot: u32) -> u64 {
    slot as u64 * SEGMENT_BYTES as u64
}

/// A guard for a stored segment. The data stays readable until the last clone is dropped, even if
/// the store evicts the segment.
///
/// Hold a guard only while serving one reply, because it prevents the space from being reused.
#[derive(Clone)]
pub struct Segment {
    pub(super) entry: Arc<SlabEntry>,
}

impl Segment {
    /// See [`super::InsertOptions::is_public`].
    pub fn is_public(&self) -> bool {
        self.entry.is_public
    }

    /// Returns the segment's cache key.
    pub fn key(&self) -> SegmentKey {
        self.entry.key
    }

    /// Returns the length in bytes, which is never 0.
    #[allow(clippy::len_without_is_empty, reason = "never empty")]
    pub fn len(&self) -> u32 {
        self.entry.len
    }

    /// Returns one CRC-32C per 16 KiB granule. The last granule may be shorter.
    pub fn sums(&self) -> &[u32] {
        self.entry.sums()
    }

    /// Returns the tier that stores the segment.
    pub fn tier(&self) -> Tier {
        self.entry.shared.tier
    }

    /// Returns the file and offset of the segment's data, for use with `sendfile` or `pread` while
    /// this guard exists. Such reads skip verification, so check [`Segment::sendable`] first.
    pub fn file(&self) -> (BorrowedFd<'_>, u64) {
        let e = self.entry.deref();
        match &e.backing {
            Some(backing) => (backing.file.as_fd(), slot_offset(e.key.index)),
            None => {
                let (file, at) = e.shared.place(e.slot);
                (file.as_fd(), at)
            }
        }
    }

    /// Returns the location at which a local client can read the segment. Returns `None` unless the
    /// tier is shared. Data in memory must also be verified, because the client may not do that.
    pub fn location(&self) -> Option<data::Location> {
        let is_shown = self.entry.backing.is_none() && (self.sendable() || self.tier() != Tier::Memory);
        if !is_shown {
            return None;
        }
        let share = self.entry.shared.share.as_ref()?;
        let slot = self.entry.slot as u64;
        // This guard keeps the slot from being reused, so the seal belongs to this segment.
        let seal = share.seals.get(slot)?;
        let at = slot_offset(self.entry.slot);
        let sums = self.sums().to_vec();
        let appended_at = self.entry.shared.appender_for(self.entry.slot).map_or(0, |a| a.offset(self.entry.slot));
        Some(data::Location { at, seal, len: self.len(), sums, appended_at, directory: share.terms.number })
    }

    /// Returns whether the data may be sent without verifying its checksums.
    ///
    /// This is true in the memory tier if this process wrote the segment or has verified all of it.
    /// Disks can corrupt data at any time, so disk segments always need [`Segment::read`].
    pub fn sendable(&self) -> bool {
        self.tier() == Tier::Memory && self.entry.verified.load(Relaxed)
    }

    /// Returns `range` of a [sendable](Segment::sendable) segment, without a copy if possible.
    ///
    /// # Errors
    /// Fails if the tier's file cannot be read.
    ///
    /// # Panics
    /// Panics if the range is outside the segment.
    pub fn view(&self, range: Range<u32>) -> std::io::Result<Cow<'_, [u8]>> {
        let e = self.entry.deref();
        assert!(range.start <= range.end && range.end <= e.len, "{range:?} is outside the segment");
        // Short segments are copied. They are far apart in the file, so mapping them would need up
        // to a page table for each.
        if let Some(mapping) = &e.shared.mapping
            && e.len == SEGMENT_BYTES
            && e.backing.is_none()
            && let (file, offset) = self.file()
            // SAFETY: The segment fills its slot, and this guard keeps the slot from changing.
            && let Some(slot) = unsafe { mapping.slot(file, offset) }
        {
            return Ok(Cow::Borrowed(&slot[range.start as usize..range.end as usize]));
        }
        let mut out = Vec::new();
        self.pread(range.clone(), &mut out)?;
        if out.len() < range.len() {
            return Err(std::io::Error::new(std::io::ErrorKind::UnexpectedEof, "cache file ends inside a segment"));
        }
        Ok(Cow::Owned(out))
    }

    /// Reads `range` of the segment and verifies every granule that it overlaps. This call blocks.
    ///
    /// # Errors
    /// - [`Kind::Invalid`] if the range is outside the segment.
    /// - [`Kind::Corrupt`] if a checksum does not match. The store removes the segment and
    ///   records the corruption in its metrics.
    /// - [`Kind::Io`] if the read fails. Repeated failures disable the tier.
    ///
    /// Callers should treat the last two as a cache miss.
    pub fn read(&self, range: Range<u32>) -> Result<Bytes> {
        let mut out = Vec::new();
        let start = self.read_into(range.clone(), &mut out)?;
        Ok(Bytes::from(out).slice(start..start + range.len()))
    }

    /// Like [`Segment::read`], but replaces the contents of `out` with the granules that overlap
    /// `range`. Returns the offset in `out` at which `range` starts.
    ///
    /// # Errors
    /// See [`Segment::read`].
    pub(super) fn read_into(&self, range: Range<u32>, out: &mut Vec<u8>) -> Result<usize> {
        let e = self.entry.deref();
        if range.start > range.end || range.end > e.len {
            return Err(Error::new(Kind::Invalid, "range outside the segment")
                .with("range", format!("{}..{}", range.start, range.end))
                .with("bytes", e.len));
        }
        out.clear();
        if range.is_empty() {
            return Ok(0);
        }
        let first = range.start / GRANULE_BYTES;
        let wide = first * GRANULE_BYTES..range.end.next_multiple_of(GRANULE_BYTES).min(e.len);
        if let Err(io) = self.pread(wide.clone(), out) {
            return Err(self.failed(io));
        }
        let mut bad = out.len() != wide.len();
        if let Some(encryption) = &e.shared.encryption {
            match encryption.open_granules(e.slot, e.secret, first, out) {
                Ok(opened) => bad |= !opened,
                Err(io) => return Err(self.failed(io)),
            }
        }
        for (chunk, want) in out.chunks(GRANULE_BYTES as usize).zip(&e.sums[first as usize..]) {
            bad |= crc32c(chunk) != *want;
        }
        if bad {
            return Err(self.corrupt());
        }
        if e.shared.errors.load(Relaxed) != 0 {
            e.shared.errors.store(0, Relaxed);
        }
        if wide == (0..e.len) {
            e.verified.store(true, Relaxed);
        }
        Ok((range.start - wide.start) as usize)
    }

    /// Reads `range` into `out`, which must be empty. The result is short only if the file ends
    /// early.
    fn pread(&self, range: Range<u32>, out: &mut Vec<u8>) -> std::io::Result<()> {
        let (file, start) = self.file();
        out.reserve_exact(range.len());
        while out.len() < range.len() {
            let at = start + range.start as u64 + out.len() as u64;
            // The spare capacity may exceed the range. Any extra bytes are truncated below.
            match rustix::io::pread(file, rustix::buffer::spare_capacity(out), at) {
                Ok(0) => break,
                Ok(_) => {}
                Err(rustix::io::Errno::INTR) => {}
                Err(e) => return Err(e.into()),
            }
        }
        out.truncate(range.len());
        Ok(())
    }

    fn corrupt(&self) -> Error {
        if let Some(slab) = self.entry.shared.slab.upgrade() {
            slab.drop_corrupt(&self.entry);
        }
        Error::new(Kind::Corrupt, "cached segment does not match its checksum; dropped")
            .with("tier", self.tier().label())
            .with("content", self.entry.key.content)
            .with("segment", self.entry.key.index)
    }

    pub(super) fn failed(&self, io: std::io::Error) -> Error {
        if let Some(slab) = self.entry.shared.slab.upgrade() {
            slab.read_failed(&self.entry, &io);
        }
        Error::new(Kind::Io, "cache tier cannot be read").with("tier", self.tier().label()).caused_by(io)
    }
}

impl fmt::Debug for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Segment")
            .field("key", &self.key())
            .field("len", &self.len())
            .field("tier", &self.tier())
            .finish()
    }
}
