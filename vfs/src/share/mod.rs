//! Decides how much may be prefetched, from the share of a *set* that has been read (decision
//! 0052). A set is the files of a directory or a tree, or the bytes of one file. This module does
//! no I/O.
//!
//! Nothing tells a shuffled epoch from a sample until the sample ends. The *credit* for unread
//! prefetches therefore starts at zero, and grows with the square of the share. A prefetch that is
//! used returns its credit.

mod blocks;

pub use blocks::Blocks;
use std::time::Duration;
use tokio::time::Instant;

/// The most bytes that may be prefetched and unread for each byte read. The ratio gets there once
/// 1/N of a set has been read, which pays for all the rest.
pub(crate) const RATIO_MAX: u64 = 11;
/// A mount reports its reads whenever they have grown by 1/N.
const REPORT_GROWTH: u64 = 8;

/// Returns how many bytes may be prefetched and unread, after `bytes` were read from a set of which
/// all readers together have consumed `share`.
pub(crate) fn credit(bytes: u64, share: f64) -> u64 {
    (bytes as f64 * RATIO_MAX as f64 * (share * RATIO_MAX as f64).min(1.0).powi(2)) as u64
}

/// Returns the share of `all` files for which `read` ones are evidence. A few reads land in any
/// small directory by chance, so this discounts a standard deviation and two more.
pub(crate) fn share_of_files(read: u64, all: usize) -> f64 {
    read.saturating_sub(read.isqrt() + 2) as f64 / all.max(1) as f64
}

/// What this mount has told the cluster about its reads of a set, and what it has learned. The unit
/// is the caller's.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    reported: u64,
    /// What other mounts have read.
    pub(crate) others: u64,
    /// `reported` and `others` at the first answer.
    first: Option<(u64, u64)>,
}

impl Tally {
    /// Returns how much to report now, if this mount's `own` total has grown by at least `step`.
    pub(crate) fn take_report(&mut self, own: u64, step: u64) -> Option<u64> {
        let news = own.saturating_sub(self.reported);
        (news >= step.max(self.reported / REPORT_GROWTH)).then(|| self.reported = own).map(|()| news)
    }

    /// Takes the cluster's answer to a report.
    pub(crate) fn answered(&mut self, total: u64) {
        // A lying worker must not cause an overflow.
        self.others = self.others.max(total.min(u64::MAX / 4).saturating_sub(self.reported));
        self.first.get_or_insert((self.reported, self.others));
    }

    /// Estimates how many mounts are reading the set now. Earlier epochs and jobs do not count.
    pub(crate) fn readers(&self) -> f64 {
        let Some((reported, others)) = self.first else { return 1.0 };
        1.0 + (self.others - others) as f64 / (self.reported - reported).max(1) as f64
    }
}

/// Holds prefetches back for a second after a worker has refused one. Its cache may have room by
/// then, and the refusal says nothing about a later job.
#[derive(Debug, Default)]
pub(crate) struct Pause {
    until: Option<Instant>,
}

impl Pause {
    pub(crate) fn begin(&mut self) {
        self.until = Some(Instant::now() + Duration::from_secs(1));
    }

    pub(crate) fn lasts(&self) -> bool {
        self.until.is_some_and(|until| Instant::now() < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_earns_little_and_an_epoch_earns_the_rest() {
        assert_eq!([1, 5, 10, 50].map(|percent| credit(100, f64::from(percent) / 100.0)), [13, 332, 1100, 1100]);
    }

    #[test]
    fn reports_add_up_and_become_rare() {
        let mut tally = Tally::default();
        let reports = Vec::from_iter((0..=1_000_000).filter_map(|own| tally.take_report(own, 4)));
        assert!(reports.len() < 100 && reports.iter().sum::<u64>() == tally.reported && tally.reported > 880_000);
        tally.answered(tally.reported + 7);
        assert_eq!((tally.others, tally.readers()), (7, 1.0));
        let news = tally.take_report(2_000_000, 4).expect("a report");
        tally.answered(tally.reported + 7 + 3 * news);
        assert_eq!(tally.readers(), 4.0);
    }
}
