//! Predicts the blocks of a large file that is read in no useful order, such as the samples of an
//! HDF5 file or the tensors of a model. This module does no I/O.
//!
//! The kernel reads a whole window around a page fault, however little the program needs. It adds a
//! second one as soon as the program reads on. A *place*, which is a run of adjacent reads, thus
//! counts in full only if it is too short for a fault, or has two windows.

use super::{Pause, Tally, credit};
use crate::streams::KERNEL_WINDOW_BYTES;
use efc_common::block::{BLOCK_BYTES, SEGMENT_BYTES};
use std::ops::Range;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// The lengths of a place that may be only one page fault, or two that overlap. Two whole windows
/// can lack a few pages, because `memcpy` touches both ends of its source first.
const FAULT_BYTES: Range<u64> = KERNEL_WINDOW_BYTES..2 * KERNEL_WINDOW_BYTES - SEGMENT_BYTES as u64;
/// Who reads in more places than this is not just looking, so all of them count in full. That
/// limits how much longer an epoch over small mapped samples waits for its prefetches.
const PLACES_MAX: usize = 128;

/// The reads and prefetches in one large file, since its first miss.
#[derive(Debug)]
pub struct Blocks {
    pub(crate) read_bytes: u64,
    pub(crate) tally: Tally,
    pub(crate) pause: Pause,
    /// Where the prefetches start. Each mount has its own place, because its first read is random.
    first: u64,
    /// From the lowest byte that was read to the highest.
    span: Range<u64>,
    /// The places that were read, the latest one last. `None` once they are too many.
    places: Option<Vec<Range<u64>>>,
    /// The blocks that the prefetches have passed, and those of them that were offered.
    passed: u64,
    offered: u64,
    /// The offered blocks that a worker already had.
    pub(crate) cached: u64,
}

impl Blocks {
    pub(crate) fn new(offset: u64) -> Blocks {
        Blocks {
            read_bytes: 0,
            tally: Tally::default(),
            pause: Pause::default(),
            first: offset / BLOCK,
            span: offset..offset,
            places: Some(Vec::new()),
            passed: 0,
            offered: 0,
            cached: 0,
        }
    }

    pub(crate) fn read(&mut self, range: &Range<u64>) {
        self.read_bytes += range.end - range.start;
        self.span = self.span.start.min(range.start)..self.span.end.max(range.end);
        if let Some(places) = &mut self.places {
            let touching = places.extract_if(.., |place| place.start <= range.end && range.start <= place.end);
            let joined = touching.fold(range.clone(), |a, b| a.start.min(b.start)..a.end.max(b.end));
            places.push(joined);
        }
        self.places.take_if(|places| places.len() > PLACES_MAX);
    }

    /// Returns how many of the bytes that were read the program has probably needed.
    fn needed_bytes(&self) -> u64 {
        let mut lengths = self.places.iter().flatten().map(|place| place.end - place.start);
        // The requests for the latest place may still be arriving.
        let latest = lengths.next_back().filter(|bytes| *bytes < FAULT_BYTES.end);
        let faults = lengths.filter(|bytes| FAULT_BYTES.contains(bytes)).chain(latest);
        self.read_bytes - faults.map(|bytes| bytes.saturating_sub(SEGMENT_BYTES.into())).sum::<u64>()
    }

    /// Returns the share of the file that all mounts have read.
    pub(crate) fn share(&self, file_bytes: u64) -> f64 {
        (self.needed_bytes() + self.tally.others) as f64 / file_bytes as f64
    }

    /// Passes the offset of each further block to `take`, until that returns false, the credit is
    /// spent, or `ahead_max` more bytes have been offered than read. Blocks far outside the
    /// span of the reads are left out, because a job may use only one part of a file.
    pub(crate) fn offer(&mut self, file_bytes: u64, ahead_max: u64, mut take: impl FnMut(u64) -> bool) {
        let blocks = file_bytes.div_ceil(BLOCK);
        let bytes = credit(self.needed_bytes(), self.share(file_bytes)).saturating_add(BLOCK / 2);
        let allowed = blocks.min(bytes.min(self.read_bytes.saturating_add(ahead_max)) / BLOCK + self.cached);
        let margin = (self.span.end - self.span.start) / 2;
        while self.offered < allowed && self.passed < blocks {
            let offset = (self.first + self.passed) % blocks * BLOCK;
            let is_near = offset + BLOCK + margin > self.span.start && offset < self.span.end + margin;
            if is_near && !take(offset) {
                return;
            }
            self.passed += 1;
            self.offered += u64::from(is_near);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 1,000 blocks are offered after this many were read here and elsewhere.
    fn offered(here: u64, elsewhere: u64, ahead_max: u64) -> usize {
        let mut blocks = Blocks::new(700 * BLOCK);
        let mut offsets = std::collections::HashSet::new();
        blocks.read_bytes = here * BLOCK;
        blocks.tally.others = elsewhere * BLOCK;
        blocks.span = 0..1000 * BLOCK;
        blocks.offer(1000 * BLOCK, ahead_max, |offset| offset < 1000 * BLOCK && offsets.insert(offset));
        offsets.len()
    }

    #[test]
    fn the_prefetches_follow_the_share_that_the_cluster_has_read() {
        assert_eq!([10, 50, 100].map(|here| offered(here, 0, u64::MAX)), [1, 166, 1000]);
        assert_eq!(offered(10, 90, u64::MAX), 110);
        assert_eq!(offered(100, 0, 20 * BLOCK), 120);
    }

    /// Returns how many blocks are offered while the kernel reads `bytes` in each of `places`.
    fn offered_for_places(places: u64, bytes: u64, file_blocks: u64) -> u64 {
        let mut blocks = Blocks::new(0);
        for start in (0..places).map(|n| n * 37 % (file_blocks / 2) * 2 * BLOCK) {
            for at in (start..start + bytes).step_by(SEGMENT_BYTES as usize) {
                blocks.read(&(at..(start + bytes).min(at + u64::from(SEGMENT_BYTES))));
                blocks.offer(file_blocks * BLOCK, u64::MAX, |_| true);
            }
        }
        blocks.offered
    }

    #[test]
    fn a_few_page_faults_earn_little_but_tensors_and_epochs_earn_the_rest() {
        assert_eq!(offered_for_places(12, KERNEL_WINDOW_BYTES, 48), 0);
        assert!(offered_for_places(100, KERNEL_WINDOW_BYTES, 400) < 5);
        assert!(offered_for_places(12, KERNEL_WINDOW_BYTES * 2 - 4096, 48) > 45);
        assert!(offered_for_places(24, KERNEL_WINDOW_BYTES / 2, 48) > 45);
        assert!(offered_for_places(130, KERNEL_WINDOW_BYTES, 400) > 390);
    }

    #[test]
    fn the_prefetches_stay_near_the_reads() {
        let mut blocks = Blocks::new(0);
        let mut offsets = Vec::new();
        blocks.read(&(0..100 * BLOCK));
        blocks.offer(1000 * BLOCK, u64::MAX, |offset| (offsets.push(offset / BLOCK), true).1);
        assert_eq!(offsets, Vec::from_iter(0..150));
    }
}
