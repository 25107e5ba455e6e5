//! Decides when to ask a local worker for the locations of many small files. Files are identified
//! by their index in the listing. This module does no I/O.
//!
//! A request for one cached file costs more CPU time than the read itself, whereas a file whose
//! location is known needs none (decision 0006). A read that needed a request therefore asks where
//! its neighbours are. Those questions draw on a credit, which grows mainly when a location saves a
//! request. A sparse reader therefore wastes little.

use std::ops::Range;

/// The number of files that are located together. The credit is counted in files too.
const GROUP: usize = 64;
const CREDIT_MAX: usize = 16 * GROUP;
/// What a read earns if it needed a request, and if it did not.
const REQUEST_GAIN: usize = 2;
const SAVED_GAIN: usize = 16;

/// The credit of one source.
#[derive(Default)]
pub(super) struct Locator {
    /// The part of [`CREDIT_MAX`] that has been spent.
    spent: usize,
    /// The directory and the start of the latest group. Parallel readers enter it together.
    latest: Option<(u64, usize)>,
}

impl Locator {
    /// Records a read that needed no request.
    pub(super) fn saved(&mut self) {
        self.spent = self.spent.saturating_sub(SAVED_GAIN);
    }

    /// Records that the file `index` of the directory `dir` needed a request. Returns the files to
    /// locate, which may go beyond the end of the listing.
    pub(super) fn requested(&mut self, dir: u64, index: usize) -> Option<Range<usize>> {
        self.spent = self.spent.saturating_sub(REQUEST_GAIN);
        let start = index / GROUP * GROUP;
        if self.spent + GROUP > CREDIT_MAX || self.latest.replace((dir, start)) == Some((dir, start)) {
            return None;
        }
        self.spent += GROUP;
        Some(start..start + GROUP)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    /// Returns the number of reads that needed a request, and the number of located files.
    fn run(order: impl Iterator<Item = usize>) -> (usize, usize) {
        let mut locator = Locator::default();
        let mut known = HashSet::new();
        let mut requests = 0;
        for index in order {
            if known.contains(&index) {
                locator.saved();
            } else {
                requests += 1;
                known.extend(locator.requested(1, index).into_iter().flatten());
            }
        }
        (requests, known.len())
    }

    #[test]
    fn an_epoch_needs_few_requests_in_any_order() {
        assert_eq!(run(0..6400), (100, 6400));
        let (requests, located) = run((0..6400).map(|n| n * 3957 % 6400));
        assert!(requests < 640 && located == 6400, "{requests} requests");
    }

    #[test]
    fn a_sparse_reader_locates_few_files() {
        let (requests, located) = run((0..10_000).map(|n| n * 100));
        assert!(requests == 10_000 && located <= CREDIT_MAX + REQUEST_GAIN * requests, "{located} were located");
    }
}
