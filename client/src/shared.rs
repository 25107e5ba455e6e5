//! Reads segments directly from the tiers of a worker on the same host.
//!
//! The worker sends a segment's location, which consists of its slot, its offset in a shared file,
//! its checksums and its seal. The seal is a counter that the worker increments before it reuses
//! the slot. A copy is valid only if the seal matches both before and after the read. See
//! [`efc_proto::shared`] for the protocol.
//!
//! No read here waits for a disk. The worker loads a disk's pages before it sends their location.

use bytes::Bytes;
use efc_common::block::{GRANULE_BYTES, SEGMENT_BYTES};
use efc_common::checksum;
use efc_common::{Error, Kind, Result};
use efc_proto::data;
use efc_proto::shared::{Seals, WHOLE_FILES, in_whole_file, whole_place};
use rustix::pipe::{SpliceFlags, splice};
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

/// A read-only view of a local worker's tiers, received over one connection.
#[derive(Debug)]
pub struct SharedTiers(Vec<SharedTier>);

#[derive(Debug)]
struct SharedTier {
    terms: data::SharedDirectory,
    data: OwnedFd,
    seals: Seals,
    /// The tier is divided into slots of one segment each. If these files are present, they hold
    /// the odd-numbered slots, and `data` holds the rest.
    whole: Option<[OwnedFd; WHOLE_FILES]>,
    token: Option<OwnedFd>,
}

impl SharedTier {
    fn is_sealed(&self, location: &data::Location) -> bool {
        self.seals.get(location.at / SEGMENT_BYTES as u64) == Some(location.seal)
    }

    /// Returns whether what was just read at `location` is still that segment.
    fn is_unchanged(&self, location: &data::Location) -> bool {
        let has_name = |token| rustix::fs::fstat(token).is_ok_and(|status| status.st_nlink > 0);
        self.is_sealed(location) && self.token.as_ref().is_none_or(has_name)
    }

    /// Splicing needs a worker that frees a segment's pages without changing them, which it checks
    /// at startup. Elsewhere, the kernel may have put several segments in one huge page, and would
    /// free one by zeroing it in place.
    fn can_splice(&self, location: &data::Location) -> bool {
        let is_isolated = in_whole_file(location.at / SEGMENT_BYTES as u64) || location.appended_at != 0;
        (self.terms.can_splice || self.whole.is_some() && is_isolated) && self.is_sealed(location)
    }
}

impl SharedTiers {
    /// Creates the view from what the worker sent in the handshake.
    ///
    /// # Errors
    /// Fails if a file is missing, or if a seals file is invalid or cannot be mapped.
    pub fn new(directories: &[data::SharedDirectory], mut files: Vec<OwnedFd>) -> Result<Self> {
        let mut all = Vec::new();
        for &terms in directories.iter().rev() {
            let (Some(token), Some(seals), Some(data)) = (files.pop(), files.pop(), files.pop()) else {
                return Err(Error::new(Kind::Corrupt, "worker shared a tier without its files"));
            };
            all.push(SharedTier { terms, data, seals: Seals::open(&seals)?, whole: None, token: Some(token) });
        }
        let mut files = files.into_iter();
        if let Some((data, seals)) = files.next().zip(files.next()) {
            let terms = Default::default();
            let seals = Seals::open(&seals)?;
            all.push(SharedTier { terms, data, seals, whole: Vec::from_iter(files).try_into().ok(), token: None });
        }
        Ok(SharedTiers(all))
    }

    /// Reads and verifies the granules (16 KiB pieces of a segment) that cover `part`, and appends
    /// them to `out`.
    ///
    /// Returns the offset of `part` within the appended data. Returns `None` if the segment has
    /// been evicted or is damaged, in which case the caller must request its data from the worker.
    /// The worker then finds and removes any damage.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if the location is invalid.
    pub fn read(&self, location: &data::Location, part: Range<u32>, out: &mut Vec<u8>) -> Result<Option<usize>> {
        let (tier, file, at) = self.locate(location, &part)?;
        let first = part.start / GRANULE_BYTES;
        let wide = first * GRANULE_BYTES..part.end.next_multiple_of(GRANULE_BYTES).min(location.len);
        let start = out.len();
        let sums = &location.sums[first as usize..wide.end.div_ceil(GRANULE_BYTES) as usize];
        let is_valid = tier.is_sealed(location)
            && copy(file, at + wide.start as u64, wide.len(), tier.terms.may_block, out)
            && tier.is_unchanged(location)
            && checksum::verify(&out[start..], sums).is_ok();
        if !is_valid {
            out.truncate(start);
        }
        Ok(is_valid.then_some((part.start - wide.start) as usize))
    }

    /// Returns whether a segment is still in its tier, and the tier supports splicing.
    pub fn can_splice(&self, location: &data::Location) -> bool {
        self.tier(location).is_some_and(|tier| tier.can_splice(location))
    }

    /// Adds references to the pages of `part` to `pipe`, without reading or verifying them. The
    /// pages keep their content even if the worker evicts the segment afterwards.
    ///
    /// Returns `false` if the segment has been evicted, the location is invalid, the pipe is full,
    /// or the tier does not [support this](Self::can_splice). The pipe may then hold wrong data.
    pub fn splice(&self, location: &data::Location, part: Range<u32>, pipe: BorrowedFd<'_>) -> bool {
        let Ok((tier, file, start)) = self.locate(location, &part) else { return false };
        let mut at = start + u64::from(part.start);
        tier.can_splice(location)
            && splice(file, Some(&mut at), pipe, None, part.len(), SpliceFlags::NONBLOCK) == Ok(part.len())
            && tier.is_unchanged(location)
    }

    fn tier(&self, location: &data::Location) -> Option<&SharedTier> {
        self.0.iter().find(|tier| tier.terms.number == location.directory)
    }

    /// Returns the tier, file and offset of a segment, after checking that it contains `part`.
    fn locate(&self, location: &data::Location, part: &Range<u32>) -> Result<(&SharedTier, &OwnedFd, u64)> {
        let valid = location.len <= SEGMENT_BYTES
            && location.sums.len() == location.len.div_ceil(GRANULE_BYTES) as usize
            && [location.at, location.appended_at].iter().all(|at| at.is_multiple_of(SEGMENT_BYTES as u64));
        let contains_part = !part.is_empty() && part.end <= location.len;
        let tier = match self.tier(location) {
            Some(tier) if valid && contains_part => tier,
            _ => {
                return Err(Error::new(Kind::Corrupt, "worker sent an invalid memory location")
                    .with("at", location.at)
                    .with("bytes", location.len)
                    .with("part", format!("{}..{}", part.start, part.end)));
            }
        };
        let slot = location.at / SEGMENT_BYTES as u64;
        Ok(match &tier.whole {
            Some(files) if in_whole_file(slot) => {
                let (file, at) = whole_place(slot);
                (tier, &files[file], at)
            }
            _ if location.appended_at == 0 => (tier, &tier.data, location.at),
            _ => (tier, &tier.data, location.appended_at),
        })
    }

    /// Reads `bytes` bytes at file offset `offset` into one buffer. `locations` lists the
    /// consecutive segments that cover the range. Returns `None` if any of them has been evicted.
    ///
    /// # Errors
    /// See [`SharedTiers::read`].
    pub fn read_run(&self, locations: &[data::Location], offset: u64, bytes: usize) -> Result<Option<Bytes>> {
        let wrong = || {
            Error::new(Kind::Corrupt, "worker sent memory locations that do not match the range").with("bytes", bytes)
        };
        let mut out = Vec::with_capacity(bytes);
        for location in locations {
            let at = offset.checked_add(out.len() as u64).ok_or_else(wrong)?;
            let from = (at % SEGMENT_BYTES as u64) as u32;
            let left = bytes.checked_sub(out.len()).ok_or_else(wrong)?.min(SEGMENT_BYTES as usize) as u32;
            let to = from.saturating_add(left).min(location.len);
            let ends_a_granule = to.is_multiple_of(GRANULE_BYTES) || to == location.len;
            if !from.is_multiple_of(GRANULE_BYTES) || from >= to || !ends_a_granule {
                return Err(wrong());
            }
            if self.read(location, from..to, &mut out)?.is_none() {
                return Ok(None);
            }
        }
        if out.len() != bytes {
            return Err(wrong());
        }
        Ok(Some(out.into()))
    }
}

/// Appends `len` bytes at offset `at` of `file` to `out`, and returns whether it has got them all.
/// If the file `may_block`, it yields only the pages that are cached.
fn copy(file: &OwnedFd, at: u64, len: usize, may_block: bool, out: &mut Vec<u8>) -> bool {
    out.reserve(len);
    let target = libc::iovec { iov_base: out.spare_capacity_mut().as_mut_ptr().cast(), iov_len: len };
    let flags = if may_block { libc::RWF_NOWAIT } else { 0 };
    // SAFETY: `target` lies within the spare capacity of `out`.
    let count = unsafe { libc::preadv2(file.as_raw_fd(), &target, 1, at.cast_signed(), flags) };
    let is_complete = usize::try_from(count) == Ok(len);
    if is_complete {
        // SAFETY: The kernel has filled these bytes.
        unsafe { out.set_len(out.len() + len) };
    }
    is_complete
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_common::checksum::granule_sums;
    use efc_proto::shared::read_only;
    use rustix::fs::{MemfdFlags, memfd_create};

    const SLOT: u64 = SEGMENT_BYTES as u64;

    /// Creates a memory tier whose three slots hold a 600,000-byte file. Also returns the content
    /// and the segment locations.
    fn memory() -> (OwnedFd, Seals, SharedTiers, Vec<u8>, Vec<data::Location>) {
        let file = memfd_create("data", MemfdFlags::CLOEXEC).expect("memfd");
        let (seals, seals_file) = Seals::create(3).expect("seals");
        let content: Vec<u8> = (0..600_000u32).map(|i| ((i * 7) >> 5) as u8).collect();
        let place = |(i, bytes): (usize, &[u8])| {
            // Store the segments in reverse order.
            let at = (2 - i as u64) * SLOT;
            rustix::io::pwrite(&file, bytes, at).expect("write");
            data::Location { at, len: bytes.len() as u32, sums: granule_sums(bytes), ..Default::default() }
        };
        let places = content.chunks(SLOT as usize).enumerate().map(place).collect();
        let shared = SharedTiers::new(&[], vec![read_only(&file).expect("reopen"), seals_file]).expect("shared");
        (file, seals, shared, content, places)
    }

    #[test]
    fn read_spanning_several_segments_returns_verified_data() {
        let (_file, _seals, shared, content, places) = memory();
        let all = shared.read_run(&places, 0, content.len()).expect("read").expect("sealed");
        assert_eq!(all, content);
        let some = shared.read_run(&places[..2], 16384, 294_912).expect("read").expect("sealed");
        assert_eq!(some, content[16384..16384 + 294_912]);
        let mut out = Vec::new();
        let at = shared.read(&places[2], 20_000..20_100, &mut out).expect("read").expect("sealed");
        assert_eq!(out[at..at + 100], content[2 * SLOT as usize + 20_000..][..100]);
    }

    #[test]
    fn neither_a_damaged_nor_an_evicted_segment_is_read() {
        let (file, seals, shared, _, places) = memory();
        rustix::io::pwrite(&file, b"other", places[0].at + 5).expect("write");
        assert!(shared.read(&places[0], 0..10, &mut Vec::new()).expect("no error").is_none());
        seals.break_seal(places[2].at / SLOT);
        assert!(shared.read(&places[2], 0..10, &mut Vec::new()).expect("no error").is_none());
        assert!(shared.read_run(&places[1..2], SLOT, 98_304).expect("read").is_some());
    }

    #[test]
    fn reader_never_accepts_data_that_is_being_overwritten() {
        let (file, seals, shared, _, _) = memory();
        // The checksums describe the garbage, so only the seal can reject it.
        let zero = vec![0u8; 4096];
        let place = |seal| data::Location { seal, len: 4096, sums: granule_sums(&[7; 4096]), ..Default::default() };
        rustix::io::pwrite(&file, &zero, 0).expect("write");
        let stop = std::sync::atomic::AtomicBool::new(false);
        std::thread::scope(|s| {
            s.spawn(|| {
                // The slot contains garbage only while the seal is odd.
                while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                    seals.break_seal(0);
                    rustix::io::pwrite(&file, &[7; 4096], 0).expect("write");
                    rustix::io::pwrite(&file, &zero, 0).expect("write");
                    seals.break_seal(0);
                    // On a busy machine, a reader runs only while this thread does not.
                    std::thread::yield_now();
                }
            });
            let mut tried = 0;
            let mut accepted = 0;
            let end = std::time::Instant::now() + std::time::Duration::from_secs(2);
            while tried < 100_000 && std::time::Instant::now() < end {
                let seal = seals.get(0).expect("slot");
                if seal.is_multiple_of(2) {
                    tried += 1;
                    accepted += shared.read(&place(seal), 0..4096, &mut Vec::new()).expect("valid").is_some() as u32;
                }
            }
            stop.store(true, std::sync::atomic::Ordering::Relaxed);
            assert!(tried > 0 && accepted == 0, "{accepted} of {tried}");
        });
    }

    #[test]
    fn invalid_locations_are_rejected() {
        let (_file, _seals, shared, _, places) = memory();
        let p = &places[0];
        let bad = [
            data::Location { at: 1, ..p.clone() },
            data::Location { directory: 2, ..p.clone() },
            data::Location { appended_at: u64::MAX, ..p.clone() },
            data::Location { len: u32::MAX, ..p.clone() },
            data::Location { sums: vec![1], ..p.clone() },
        ];
        for place in bad {
            assert!(shared.read(&place, 0..10, &mut Vec::new()).is_err_and(|e| e.is(Kind::Corrupt)), "{place:?}");
        }
        assert!(shared.read(&places[2], 0..SEGMENT_BYTES, &mut Vec::new()).is_err(), "past the end of the segment");
        assert!(shared.read_run(&places, 5, 100).is_err(), "starts inside a granule");
        assert!(shared.read_run(&places[..1], 0, 300_000).is_err(), "too few locations");
        assert!(shared.read_run(&places, 0, 100_000).is_err(), "ends inside a granule");
        assert!(shared.read_run(&places, u64::MAX - 16_383, 100_000).is_err(), "the offset overflows");
        let past = data::Location { at: 100 * SLOT, ..p.clone() };
        assert!(shared.read(&past, 0..10, &mut Vec::new()).expect("an unknown slot is not an error").is_none());
    }
}
