//! Guesses the blocks of a large file that is read in no useful order, such as the samples of an
//! HDF5 file or the tensors of a model. This module does no I/O.

use super::share::{Tally, credit};
use efc_common::block::BLOCK_BYTES;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// The reads and guesses in one large file, since its first miss.
#[derive(Debug)]
pub struct Blocks {
    pub(super) read_bytes: u64,
    pub(super) tally: Tally,
    /// Whether a read has waited for a slow origin.
    pub(super) is_slow: bool,
    /// Where the guesses start. Each mount has its own place, because its first read is random.
    first: u64,
    offered: u64,
    /// The offered blocks that a worker already had.
    pub(super) cached: u64,
}

impl Blocks {
    pub(super) fn new(offset: u64) -> Blocks {
        Blocks { read_bytes: 0, tally: Tally::default(), is_slow: false, first: offset / BLOCK, offered: 0, cached: 0 }
    }

    /// Returns the share of the file that all mounts have read.
    pub(super) fn share(&self, file_bytes: u64) -> f64 {
        (self.read_bytes + self.tally.others) as f64 / file_bytes as f64
    }

    /// Passes the offset of each further block to `take`, until that returns false, the credit is
    /// spent, or `ahead_max` more bytes have been offered than read.
    pub(super) fn offer(&mut self, file_bytes: u64, ahead_max: u64, mut take: impl FnMut(u64) -> bool) {
        let blocks = file_bytes.div_ceil(BLOCK);
        let bytes = credit(self.read_bytes, self.share(file_bytes)).saturating_add(BLOCK / 2);
        let allowed = blocks.min(bytes.min(self.read_bytes.saturating_add(ahead_max)) / BLOCK + self.cached);
        while self.offered < allowed && take((self.first + self.offered) % blocks * BLOCK) {
            self.offered += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 1,000 blocks are offered after this many were read here and elsewhere.
    fn offered(here: u64, elsewhere: u64, ahead_max: u64) -> usize {
        let (mut blocks, mut offsets) = (Blocks::new(700 * BLOCK), std::collections::HashSet::new());
        (blocks.read_bytes, blocks.tally.others) = (here * BLOCK, elsewhere * BLOCK);
        blocks.offer(1000 * BLOCK, ahead_max, |offset| offset < 1000 * BLOCK && offsets.insert(offset));
        offsets.len()
    }

    #[test]
    fn the_guesses_follow_the_share_that_the_cluster_has_read() {
        assert_eq!([10, 50, 100].map(|here| offered(here, 0, u64::MAX)), [1, 166, 1000]);
        assert_eq!(offered(10, 90, u64::MAX), 110);
        assert_eq!(offered(100, 0, 20 * BLOCK), 120);
    }
}
