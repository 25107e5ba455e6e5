//! Decides which cached small files to fetch from other hosts ahead of a reader. Files are
//! identified by their index in the listing. This module does no I/O.
//!
//! A cache hit on another host costs a round trip for each file. A reader that takes nearly every
//! file of a directory in order therefore gets the next ones in batches.

use std::collections::VecDeque;
use std::ops::Range;

/// How many readers are followed.
const RUNS_MAX: usize = 32;
/// Parallel readers finish out of order, so a read this close to the furthest one continues a run.
const NEAR: usize = 16;
/// A run is dense if it has read this many of the last [`NEAR`] files.
const DENSE: u32 = 12;
/// The window grows by this many files with each read, up to its maximum.
const GROWTH: usize = 4;
const WINDOW_MAX: usize = 256;

/// Reads that move through one directory.
struct Run {
    dir: u64,
    furthest: usize,
    /// Bit N is set if the file N before the furthest one was read.
    seen: u16,
    reads: usize,
    /// The end of what has been fetched.
    fetched: usize,
}

/// The latest runs of one source, newest first.
#[derive(Default)]
pub(super) struct Follower(VecDeque<Run>);

impl Follower {
    /// Returns whether somebody reads the directory `dir` from other hosts.
    pub(super) fn follows(&self, dir: u64) -> bool {
        self.0.iter().any(|run| run.dir == dir)
    }

    /// Records a read of the file `index`. `room` is the largest window, which is 0 if the file was
    /// on this host. Returns the files to fetch, which may go beyond the end of the listing.
    pub(super) fn read(&mut self, dir: u64, index: usize, room: usize) -> Option<Range<usize>> {
        let known = self.0.iter().position(|run| run.dir == dir && run.furthest.abs_diff(index) < NEAR);
        let new = Run { dir, furthest: index, seen: 0, reads: 0, fetched: 0 };
        let mut run = known.and_then(|at| self.0.remove(at)).unwrap_or(new);
        run.seen <<= index.saturating_sub(run.furthest);
        run.furthest = run.furthest.max(index);
        run.seen |= 1 << (run.furthest - index);
        run.reads += 1;
        let window = WINDOW_MAX.min(GROWTH * run.reads).min(room);
        let next = run.fetched.max(run.furthest + 1)..run.furthest + 1 + window;
        let is_due = run.seen.count_ones() >= DENSE && next.len() > window / 4;
        run.fetched = if is_due { next.end } else { run.fetched };
        self.0.truncate(RUNS_MAX - 1);
        self.0.push_front(run);
        is_due.then_some(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    /// Returns the number of reads that had to wait, of batches, and of files fetched in vain.
    fn run(order: impl Iterator<Item = usize>) -> (usize, usize, usize) {
        let mut follower = Follower::default();
        let mut fetched = HashSet::new();
        let mut waits = 0;
        let mut batches = 0;
        for index in order {
            waits += usize::from(!fetched.remove(&index));
            if let Some(batch) = follower.read(1, index, usize::MAX) {
                batches += 1;
                fetched.extend(batch);
            }
        }
        (waits, batches, fetched.len())
    }

    #[test]
    fn readers_in_order_get_batches() {
        let (waits, batches, wasted) = run(0..10_000);
        assert!(waits == DENSE as usize && batches < 200 && wasted <= WINDOW_MAX, "{waits}, {batches}, {wasted}");
        assert!(run((0..10_000).map(|n| n ^ 3)).0 < 20, "threads that overtake each other");
        assert!(run((0..10_000).map(|n| n / 2 + n % 2 * 5000)).0 < 30, "two readers far apart");
    }

    #[test]
    fn other_readers_cause_no_fetch() {
        assert_eq!(run((0..5000).map(|n| n * 2)), (5000, 0, 0));
        assert_eq!(run((0..6400).map(|n| n * 3957 % 6400)), (6400, 0, 0));
    }
}
