//! Extends read-ahead over the ends of large files that are read one after another. Files are
//! identified by their index in the listing. This module does no I/O.
//!
//! A *run* is a sequence of whole files at equal distances, such as the shards of one rank. Its
//! window is as large as what it has read, so a run that stops early wastes at most that much.

use crate::streams::PART_BYTES;
use std::ops::Range;

/// The number of runs that are tracked in a directory. The least recently used one is replaced.
const RUNS_MAX: usize = 16;
const WINDOW_MAX_BYTES: u64 = 64 << 20;

#[derive(Debug, Default)]
struct Run {
    /// The file that is being read, and its size.
    file: (usize, u64),
    /// The bytes read from that file, and from the earlier ones.
    bytes: (u64, u64),
    /// The distance from the previous file, or 0.
    stride: usize,
    is_proven: bool,
    /// The file and offset up to which data has been requested.
    ahead: (usize, u64),
}

impl Run {
    fn is_at_end(&self) -> bool {
        self.bytes.0 >= self.file.1 / 4 * 3
    }
}

/// The runs in one directory, least recently used first.
#[derive(Debug, Default)]
pub(super) struct Shards(Vec<Run>);

impl Shards {
    /// Records a read of `bytes` that ends at `end` of the file `index`, and returns the ranges of
    /// later files to load. `size_of` returns `None` for a file that must not be loaded. All runs
    /// together load at most `memory` bytes.
    pub(super) fn read(
        &mut self,
        index: usize,
        end: u64,
        bytes: u64,
        memory: u64,
        size_of: impl Fn(usize) -> Option<u64>,
    ) -> Vec<(usize, Range<u64>)> {
        let Some(size) = size_of(index) else { return Vec::new() };
        let mut run = self.take_run(index, size);
        run.bytes.0 += bytes;
        let sharers = 1 + self.0.iter().filter(|run| run.is_proven).count() as u64;
        let window = (run.bytes.0 + run.bytes.1).min(WINDOW_MAX_BYTES).min(memory / sharers);
        let mut left = window.saturating_sub(size.saturating_sub(end));
        let mut next = index;
        let mut loads = Vec::new();
        while run.is_proven && left >= PART_BYTES {
            next += run.stride;
            let Some(size) = size_of(next) else { break };
            // Whole blocks need the fewest requests.
            let until = size.min(left.next_multiple_of(efc_common::block::BLOCK_BYTES.into()));
            if (next, until) > run.ahead {
                loads.push((next, if run.ahead.0 == next { run.ahead.1 } else { 0 }..until));
                run.ahead = (next, until);
            }
            left = left.saturating_sub(size);
        }
        self.0.push(run);
        loads
    }

    /// Removes the run that reads the file `index` or continues with it, or creates one.
    fn take_run(&mut self, index: usize, size: u64) -> Run {
        if let Some(at) = self.0.iter().position(|run| run.file.0 == index) {
            return self.0.remove(at);
        }
        let ended = self.0.iter().enumerate().filter(|(_, run)| run.is_at_end() && run.file.0 < index);
        let best = ended.min_by_key(|(_, run)| (run.file.0 + run.stride != index, index - run.file.0));
        let Some((at, _)) = best else {
            self.0.drain(..self.0.len().saturating_sub(RUNS_MAX - 1));
            return Run { file: (index, size), ..Run::default() };
        };
        let old = self.0.remove(at);
        let stride = index - old.file.0;
        let is_proven = stride == old.stride || stride == 1 && old.stride == 0;
        let (before, ahead) = if is_proven { (old.bytes.0 + old.bytes.1, old.ahead) } else { Default::default() };
        Run { file: (index, size), bytes: (0, before), stride, is_proven, ahead }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const MIB: u64 = 1 << 20;

    /// Reads the first `mib` of files of 8 MiB. Returns how many MiB were not loaded ahead, and how
    /// many were loaded in vain.
    fn run(order: impl IntoIterator<Item = usize>, mib: u64) -> (usize, usize) {
        let mut shards = Shards::default();
        let mut loaded = BTreeSet::new();
        let mut missed = 0;
        for (index, part) in order.into_iter().flat_map(|index| (0..mib).map(move |part| (index, part))) {
            missed += usize::from(!loaded.remove(&(index, part)));
            for (next, range) in shards.read(index, (part + 1) * MIB, MIB, u64::MAX, |n| (n < 100).then_some(8 * MIB)) {
                (range.start / MIB..range.end / MIB).for_each(|part| assert!(loaded.insert((next, part))));
            }
        }
        (missed, loaded.len())
    }

    #[test]
    fn whole_files_at_equal_distances_are_loaded_ahead() {
        assert_eq!(run(0..100, 8), (16, 0));
        assert_eq!(run((3..100).step_by(8), 8), (24, 0));
    }

    #[test]
    fn waste_is_bounded() {
        assert_eq!(run(0..100, 1), (100, 0));
        assert_eq!(run([5, 40, 12, 77, 90], 8), (40, 0));
        assert_eq!(run(0..2, 8).1, 16);
        assert_eq!(run(0..50, 8).1, 64);
    }
}
