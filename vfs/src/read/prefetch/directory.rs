//! Predicts which files of one directory will be read next. Files are identified by their index in
//! the listing. This module does no I/O.
//!
//! If files are read in listing order, the prefetches form a window ahead of the reader. If they
//! are read in random order, the predictor sweeps the directory as far as its credit goes. Only
//! reads trigger predictions, so prefetching stops when reading stops.

use efc_common::block::PREFETCH_FILE_BYTES_MAX;

/// Parallel readers finish out of order, so a read this close to the last one is still in order.
const NEAR: usize = 16;
/// A window needs this many reads in order.
const ORDERED_MIN: usize = 8;
/// After this many large files in order, read-ahead continues into the next ones by itself.
const ORDERED_LARGE_MIN: usize = 3;
/// The maximum window size in files.
pub(super) const WINDOW_MAX: usize = 256;
/// Each random read allows this many prefetches.
pub(super) const PREFETCHES_PER_READ: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FileState {
    Untouched,
    Prefetched,
    /// The file was predicted but needed no fetch. The page cache may hide its read.
    Cached,
    Read,
}

/// The order in which an application reads a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pattern {
    /// The reads follow the listing, and will reach the prefetched files within moments.
    Ordered,
    /// The reads move through the listing but skip many files, like one rank of a distributed job.
    /// Only other mounts will read the skipped files, so they belong in the workers' cache.
    Strided,
    /// The reads are in random order, and will probably cover the directory.
    Shuffled,
}

/// The reads and prefetches in one directory.
#[derive(Debug, Default)]
pub(super) struct DirPredictor {
    files: Vec<FileState>,
    pub(super) reads: usize,
    pub(super) read_bytes: u64,
    /// Whether the latest read was that of a large file.
    is_large: bool,
    /// The index of the latest read.
    latest: usize,
    /// Increases by one for each read in order, and halves for each read out of order.
    streak: usize,
    /// The index at which the sweep started. It is the index of a random read, so mounts that read
    /// the same directory start their sweeps at different files.
    sweep_start: Option<usize>,
    swept: usize,
    /// The total size of the files that were prefetched but not yet read.
    pub(super) ahead_bytes: u64,
}

impl DirPredictor {
    pub(super) fn new(files: usize) -> DirPredictor {
        DirPredictor { files: vec![FileState::Untouched; files], ..DirPredictor::default() }
    }

    pub(super) fn files(&self) -> usize {
        self.files.len()
    }

    /// Returns whether a file has not been read yet.
    pub(super) fn awaits(&self, index: usize) -> bool {
        self.files.get(index).is_some_and(|file| *file != FileState::Read)
    }

    /// Records a read that has waited, or would have without a prefetch. Returns whether it is the
    /// file's first.
    pub(super) fn read(&mut self, index: usize, bytes: u64) -> bool {
        match std::mem::replace(&mut self.files[index], FileState::Read) {
            FileState::Read => return false,
            FileState::Prefetched => self.ahead_bytes = self.ahead_bytes.saturating_sub(bytes),
            FileState::Cached | FileState::Untouched => {}
        }
        self.reads += 1;
        self.read_bytes = self.read_bytes.saturating_add(bytes);
        self.is_large = bytes > PREFETCH_FILE_BYTES_MAX;
        let is_in_order = index.abs_diff(self.latest) <= NEAR && !(self.is_large && index < self.latest);
        self.streak = if is_in_order { WINDOW_MAX.min(self.streak + 1) } else { self.streak / 2 };
        self.latest = index;
        true
    }

    /// Records a read that a cache served.
    pub(super) fn hit(&mut self, index: usize, bytes: u64) {
        self.withdraw(index, bytes, FileState::Read);
        self.files[index] = FileState::Read;
    }

    /// Withdraws a strided or shuffled prefetch that a worker has refused.
    pub(super) fn refused(&mut self, index: usize, bytes: u64) {
        self.withdraw(index, bytes, FileState::Untouched);
    }

    /// Withdraws the prefetch of a file that a worker already had.
    pub(super) fn was_cached(&mut self, index: usize, bytes: u64) {
        self.withdraw(index, bytes, FileState::Cached);
    }

    fn withdraw(&mut self, index: usize, bytes: u64, state: FileState) {
        if self.files[index] == FileState::Prefetched {
            self.files[index] = state;
            self.ahead_bytes = self.ahead_bytes.saturating_sub(bytes);
        }
    }

    /// Returns the pattern of the reads, or `None` if they do not justify any prefetches.
    /// Unless the job `is_waiting`, only reads in order do.
    pub(super) fn pattern(&self, is_waiting: bool) -> Option<Pattern> {
        if self.is_large && self.streak >= ORDERED_LARGE_MIN {
            return None;
        }
        let behind = &self.files[self.latest.saturating_sub(NEAR)..=self.latest];
        let is_dense = || behind.iter().filter(|file| **file == FileState::Read).count() * 4 >= behind.len() * 3;
        if self.streak >= ORDERED_MIN && is_dense() {
            return Some(Pattern::Ordered);
        }
        if !is_waiting {
            return None;
        }
        Some(if self.streak >= ORDERED_MIN { Pattern::Strided } else { Pattern::Shuffled })
    }

    /// Predicts the files that follow the last read, and `growth` more for each read in order.
    /// `take` gets a file's index and the current `ahead_bytes`. It returns the number of bytes
    /// that it will fetch, or `None` to stop for now.
    pub(super) fn window(&mut self, growth: usize, mut take: impl FnMut(usize, u64) -> Option<u64>) {
        let length = WINDOW_MAX.min(growth * self.streak);
        // A window is refilled a quarter at a time, which makes batches.
        let mark = self.files.get(self.latest + length / 4 * 3);
        if !matches!(mark, Some(FileState::Prefetched | FileState::Cached)) {
            (self.latest..self.files.len()).take(length).all(|at| self.offer(at, &mut take));
        }
    }

    /// Makes the sweep look at all files again.
    pub(super) fn restart_sweep(&mut self) {
        self.swept = 0;
    }

    /// Continues the sweep over the wanted files for at most `steps`, which it counts down. Returns
    /// whether the sweep is complete. See [`DirPredictor::window`] for `take`.
    pub(super) fn sweep(
        &mut self,
        steps: &mut usize,
        is_wanted: impl Fn(usize) -> bool,
        mut take: impl FnMut(usize, u64) -> Option<u64>,
    ) -> bool {
        let count = self.files.len();
        let start = *self.sweep_start.get_or_insert(self.latest);
        while *steps > 0 && self.swept < count {
            let index = (start + self.swept) % count;
            let is_taken =
                self.files[index] != FileState::Untouched || !is_wanted(index) || self.offer(index, &mut take);
            (*steps, self.swept) = if is_taken { (*steps - 1, self.swept + 1) } else { (0, self.swept) };
        }
        self.swept == count
    }

    fn offer(&mut self, index: usize, take: &mut impl FnMut(usize, u64) -> Option<u64>) -> bool {
        if self.files[index] == FileState::Untouched {
            let Some(bytes) = take(index, self.ahead_bytes) else { return false };
            self.ahead_bytes += bytes;
            self.files[index] = FileState::Prefetched;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::share::{credit, share_of_files};
    use std::collections::HashSet;

    const FILES: usize = 10_000;

    /// Returns the number of unpredicted reads and the number of wasted prefetches.
    fn run(order: impl Iterator<Item = usize>, ahead_max: u64) -> (usize, usize) {
        let mut predictor = DirPredictor::new(FILES);
        let mut prefetched = HashSet::new();
        let mut missed = 0;
        for index in order {
            if !prefetched.remove(&index) {
                missed += 1;
            }
            predictor.read(index, 1);
            let pattern = predictor.pattern(true);
            let credit = credit(predictor.read_bytes, share_of_files(predictor.read_bytes, FILES));
            let most = if pattern == Some(Pattern::Shuffled) { ahead_max.min(credit) } else { ahead_max };
            let take = |index, ahead| (ahead < most).then(|| assert!(prefetched.insert(index))).map(|()| 1);
            match pattern {
                Some(Pattern::Shuffled) => _ = predictor.sweep(&mut { PREFETCHES_PER_READ }, |_| true, take),
                Some(_) => predictor.window(2, take),
                None => {}
            }
        }
        (missed, prefetched.len())
    }

    fn shuffled() -> impl Iterator<Item = usize> {
        (0..FILES).map(|i| i * 6181 % FILES)
    }

    #[test]
    fn an_epoch_is_predicted_in_any_order() {
        assert_eq!(run(0..FILES, u64::MAX), (ORDERED_MIN, 0));
        let (missed, wasted) = run(shuffled(), u64::MAX);
        assert!(missed < FILES / 13 && wasted == 0, "{missed} missed, {wasted} wasted");
    }

    #[test]
    fn waste_is_bounded() {
        assert!(run(shuffled().take(FILES / 100), u64::MAX).1 < FILES / 100 / 8);
        assert!(run(shuffled().take(FILES / 20), u64::MAX).1 < FILES / 6);
        assert!(run(0..FILES / 2, u64::MAX).1 <= WINDOW_MAX);
        assert_eq!(run(shuffled().take(FILES / 2), 10).1, 10);
    }
}
