//! Guesses which files of one directory will be read next. Files are identified by their index in
//! the listing. This module does no I/O.
//!
//! If files are read in listing order, the guesses form a window ahead of the reader. If enough
//! files are read in random order from a slow origin, the guesser assumes a shuffled training epoch
//! and sweeps the whole directory. Only reads trigger guesses, so prefetching stops when reading
//! stops.

/// Parallel readers finish out of order, so a read this close to the last one is still in order.
const NEAR: usize = 16;
/// A window needs `ORDERED_MIN` reads in order. A sweep needs more than `READS_MIN` reads in total.
const ORDERED_MIN: usize = 8;
const READS_MIN: usize = 16;
/// A sweep starts only after more than one in this many files has been read. An application that
/// reads fewer is probably just sampling the directory.
const SAMPLE_SHARE: usize = 80;
/// The maximum window size in files. The window grows by two files per read.
pub(super) const WINDOW_MAX: usize = 256;
/// Each random read allows this many guesses.
const GUESSES_PER_READ: usize = 32;
/// After this many misses on files that were read before, assume that the directory was evicted and
/// start over.
const REPEATS_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FileState {
    Untouched,
    Guessed,
    Read,
}

/// The reads and guesses in one directory.
#[derive(Debug, Default)]
pub(super) struct Guesser {
    files: Vec<FileState>,
    reads: usize,
    slow_reads: usize,
    repeats: usize,
    /// Whether the origin has proved slow enough for a sweep to pay off.
    is_origin_slow: bool,
    last: usize,
    /// Increases by one for each read in order, and halves for each read out of order.
    streak: usize,
    /// The index at which the sweep started. It is the index of a random read, so mounts that read
    /// the same directory start their sweeps at different files.
    sweep_start: Option<usize>,
    swept: usize,
    /// The total size of the files that were guessed but not yet read.
    pub(super) ahead_bytes: u64,
}

impl Guesser {
    pub(super) fn new(files: usize) -> Guesser {
        Guesser { files: vec![FileState::Untouched; files], ..Guesser::default() }
    }

    /// Records a read whose data came from the origin, either directly or through a prefetch.
    pub(super) fn read(&mut self, index: usize, bytes: u64, was_slow: bool) {
        match std::mem::replace(&mut self.files[index], FileState::Read) {
            FileState::Read if self.repeats == REPEATS_MAX => return *self = Guesser::new(self.files.len()),
            FileState::Read => return self.repeats += 1,
            FileState::Guessed => self.ahead_bytes = self.ahead_bytes.saturating_sub(bytes),
            FileState::Untouched => {}
        }
        self.reads += 1;
        self.slow_reads += usize::from(was_slow);
        self.is_origin_slow |= self.reads >= ORDERED_MIN && self.slow_reads * 8 >= self.reads * 7;
        self.streak = if index.abs_diff(self.last) <= NEAR { WINDOW_MAX.min(self.streak + 1) } else { self.streak / 2 };
        self.last = index;
    }

    /// Returns whether the recent reads follow the listing. With a fast origin, a window only pays
    /// off if they also skip few files.
    pub(super) fn is_ordered(&self) -> bool {
        let recent = &self.files[self.last.saturating_sub(NEAR)..=self.last];
        let is_dense = || recent.iter().filter(|file| **file == FileState::Read).count() * 4 >= recent.len() * 3;
        self.streak >= ORDERED_MIN && (self.is_origin_slow || is_dense())
    }

    /// Calls `take` for each new guess, passing the file's index and the current `ahead_bytes`.
    /// `take` returns the number of bytes that it will fetch, or `None` to stop for now.
    pub(super) fn guess(&mut self, mut take: impl FnMut(usize, u64) -> Option<u64>) {
        let (count, is_ordered) = (self.files.len(), self.is_ordered());
        let mut offer = |index: &usize| {
            if self.files[*index] == FileState::Untouched {
                let Some(bytes) = take(*index, self.ahead_bytes) else { return false };
                self.ahead_bytes += bytes;
                self.files[*index] = FileState::Guessed;
            }
            true
        };
        if is_ordered {
            (self.last..count).take(WINDOW_MAX.min(2 * self.streak)).all(|index| offer(&index));
        } else if self.is_origin_slow && self.reads > READS_MIN.max(count / SAMPLE_SHARE) {
            let start = *self.sweep_start.get_or_insert(self.last);
            let next = (self.swept..count).map(|i| (start + i) % count);
            self.swept += next.take(GUESSES_PER_READ).take_while(offer).count();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    const FILES: usize = 10_000;

    /// Returns the number of unpredicted reads and the number of wasted guesses.
    fn run(order: impl Iterator<Item = usize>, is_slow: bool, ahead_max: u64) -> (usize, usize) {
        let (mut guesser, mut guessed, mut missed) = (Guesser::new(FILES), HashSet::new(), 0);
        for index in order {
            let is_miss = !guessed.remove(&index);
            missed += usize::from(is_miss);
            guesser.read(index, 1, is_slow && is_miss);
            guesser.guess(|index, ahead| (ahead < ahead_max).then(|| assert!(guessed.insert(index))).map(|()| 1));
        }
        (missed, guessed.len())
    }

    fn shuffled() -> impl Iterator<Item = usize> {
        (0..FILES).map(|i| i * 6181 % FILES)
    }

    #[test]
    fn an_epoch_is_predicted_in_any_order() {
        assert_eq!(run(0..FILES, true, u64::MAX), (ORDERED_MIN, 0));
        let (missed, wasted) = run(shuffled(), true, u64::MAX);
        assert!(missed < FILES / 30 && wasted == 0, "{missed} missed, {wasted} wasted");
    }

    #[test]
    fn waste_is_bounded() {
        assert_eq!(run(shuffled().take(FILES / 100), true, u64::MAX).1, 0);
        assert!(run(0..FILES / 2, true, u64::MAX).1 <= WINDOW_MAX);
        assert_eq!(run(shuffled().take(FILES / 2), true, 10).1, 10);
    }

    #[test]
    fn a_fast_origin_gets_a_window_but_no_sweep() {
        assert_eq!(run(0..FILES, false, u64::MAX), (ORDERED_MIN, 0));
        assert_eq!(run(shuffled(), false, u64::MAX), (FILES, 0));
        assert_eq!(run((0..FILES).step_by(2), false, u64::MAX), (FILES / 2, 0));
    }
}
