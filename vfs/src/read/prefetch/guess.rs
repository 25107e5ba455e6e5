//! Guesses which files of one directory will be read next. Files are identified by their index in
//! the listing. This module does no I/O.
//!
//! If files are read in listing order, the guesses form a window ahead of the reader. If enough
//! files are read in random order, the guesser assumes a shuffled training epoch and sweeps the
//! whole directory. Only reads trigger guesses, so prefetching stops when reading stops.

/// Parallel readers finish out of order, so a read this close to the last one is still in order.
const NEAR: usize = 16;
/// A window needs `ORDERED_MIN` reads in order. A sweep needs more than `READS_MIN` reads in total.
const ORDERED_MIN: usize = 8;
const READS_MIN: usize = 16;
/// A sweep starts only after more than one in this many files has been read. An application that
/// reads fewer is probably just sampling the directory.
const SAMPLE_SHARE: usize = 80;
/// Replaces [`SAMPLE_SHARE`] unless the origin has proved slow. A sweep then saves less, so it
/// needs more evidence.
const FAST_SAMPLE_SHARE: usize = 16;
/// A read is a jump if it is far from each of this many previous reads. Several readers that move
/// through the listing do not jump.
const RECENT_READS: usize = 8;
/// A distance is far if it exceeds [`NEAR`] and 1/N of the directory.
const FAR_SHARE: usize = 64;
/// After a worker has refused a guess, all but ordered guesses pause for this many reads.
const REFUSED_READS: usize = 512;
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
    /// The file was guessed but needed no fetch. The page cache may hide its read.
    Cached,
    Read,
}

/// The order in which an application reads a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pattern {
    /// The reads follow the listing, and will reach the guessed files within moments.
    Ordered,
    /// The reads move through the listing but skip many files, like one rank of a distributed job.
    /// Only other mounts will read the skipped files, so they belong in the workers' cache.
    Strided,
    /// The reads are in random order, and will probably cover the directory.
    Shuffled,
}

/// What the reads have shown about the origin's latency.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OriginSpeed {
    /// Most timed reads were fast.
    Fast,
    /// There were too few timed reads, or they disagree.
    Unclear,
    /// Nearly all timed reads were slow at some point.
    Slow,
}

/// The reads and guesses in one directory.
#[derive(Debug, Default)]
pub(super) struct Guesser {
    files: Vec<FileState>,
    reads: usize,
    /// The number of reads that showed the origin's latency, and how many of those were slow.
    timed_reads: usize,
    slow_reads: usize,
    repeats: usize,
    /// Whether the origin has proved slow, because nearly all timed reads were.
    is_origin_slow: bool,
    /// The indexes of the latest reads, newest first.
    recent: [usize; RECENT_READS],
    jumps: usize,
    /// Increases by one for each read in order, and halves for each read out of order.
    streak: usize,
    /// The index at which the sweep started. It is the index of a random read, so mounts that read
    /// the same directory start their sweeps at different files.
    sweep_start: Option<usize>,
    swept: usize,
    /// The number of reads at which strided and shuffled guesses resume.
    paused_until: usize,
    /// The total size of the files that were guessed but not yet read.
    pub(super) ahead_bytes: u64,
}

impl Guesser {
    pub(super) fn new(files: usize) -> Guesser {
        Guesser { files: vec![FileState::Untouched; files], ..Guesser::default() }
    }

    /// Records a read whose data came from the origin, either directly or through a prefetch.
    /// `was_slow` is `None` if the read did not wait for the origin.
    pub(super) fn read(&mut self, index: usize, bytes: u64, was_slow: Option<bool>) {
        match std::mem::replace(&mut self.files[index], FileState::Read) {
            FileState::Read if self.repeats == REPEATS_MAX => return *self = Guesser::new(self.files.len()),
            FileState::Read => return self.repeats += 1,
            FileState::Guessed => self.ahead_bytes = self.ahead_bytes.saturating_sub(bytes),
            FileState::Cached => {}
            FileState::Untouched => {
                self.timed_reads += usize::from(was_slow.is_some());
                self.slow_reads += usize::from(was_slow == Some(true));
            }
        }
        self.reads += 1;
        self.is_origin_slow |= self.timed_reads >= ORDERED_MIN && self.slow_reads * 8 >= self.timed_reads * 7;
        let is_in_order = index.abs_diff(self.recent[0]) <= NEAR;
        self.streak = if is_in_order { WINDOW_MAX.min(self.streak + 1) } else { self.streak / 2 };
        let far = NEAR.max(self.files.len() / FAR_SHARE);
        self.jumps += usize::from(self.recent.iter().all(|other| index.abs_diff(*other) > far));
        self.recent.rotate_right(1);
        self.recent[0] = index;
    }

    /// Records a read that a cache served.
    pub(super) fn hit(&mut self, index: usize, bytes: u64) {
        self.withdraw(index, bytes, FileState::Read);
        self.files[index] = FileState::Read;
    }

    /// Withdraws a strided or shuffled guess that a worker has refused, and pauses such guesses.
    pub(super) fn refused(&mut self, index: usize, bytes: u64) {
        self.withdraw(index, bytes, FileState::Untouched);
        self.paused_until = self.reads + REFUSED_READS;
    }

    /// Withdraws the guess of a file that a worker already had.
    pub(super) fn was_cached(&mut self, index: usize, bytes: u64) {
        self.withdraw(index, bytes, FileState::Cached);
    }

    fn withdraw(&mut self, index: usize, bytes: u64, state: FileState) {
        if self.files[index] == FileState::Guessed {
            self.files[index] = state;
            self.ahead_bytes = self.ahead_bytes.saturating_sub(bytes);
        }
    }

    pub(super) fn origin_speed(&self) -> OriginSpeed {
        match self.is_origin_slow {
            true => OriginSpeed::Slow,
            false if self.slow_reads * 2 < self.timed_reads => OriginSpeed::Fast,
            false => OriginSpeed::Unclear,
        }
    }

    /// Returns the pattern of the reads, or `None` if they do not justify any guesses.
    pub(super) fn pattern(&self) -> Option<Pattern> {
        let behind = &self.files[self.recent[0].saturating_sub(NEAR)..=self.recent[0]];
        let is_dense = || behind.iter().filter(|file| **file == FileState::Read).count() * 4 >= behind.len() * 3;
        if self.streak >= ORDERED_MIN && is_dense() {
            return Some(Pattern::Ordered);
        }
        if self.reads < self.paused_until {
            return None;
        }
        // With a fast origin, fetching the skipped files costs more than the window saves.
        if self.streak >= ORDERED_MIN && self.is_origin_slow {
            return Some(Pattern::Strided);
        }
        let share = if self.is_origin_slow { SAMPLE_SHARE } else { FAST_SAMPLE_SHARE };
        let is_due = self.reads > READS_MIN.max(self.files.len() / share);
        (is_due && (self.is_origin_slow || self.jumps * 2 > self.reads)).then_some(Pattern::Shuffled)
    }

    /// Calls `take` for each new guess, passing the file's index and the current `ahead_bytes`.
    /// `take` returns the number of bytes that it will fetch, or `None` to stop for now.
    pub(super) fn guess(&mut self, pattern: Pattern, mut take: impl FnMut(usize, u64) -> Option<u64>) {
        let count = self.files.len();
        let mut offer = |index: &usize| {
            if self.files[*index] == FileState::Untouched {
                let Some(bytes) = take(*index, self.ahead_bytes) else { return false };
                self.ahead_bytes += bytes;
                self.files[*index] = FileState::Guessed;
            }
            true
        };
        if pattern != Pattern::Shuffled {
            (self.recent[0]..count).take(WINDOW_MAX.min(2 * self.streak)).all(|index| offer(&index));
        } else {
            let start = *self.sweep_start.get_or_insert(self.recent[0]);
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
            guesser.read(index, 1, is_miss.then_some(is_slow));
            let Some(pattern) = guesser.pattern() else { continue };
            guesser
                .guess(pattern, |index, ahead| (ahead < ahead_max).then(|| assert!(guessed.insert(index))).map(|()| 1));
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
    fn files_that_another_mount_has_prefetched_do_not_make_the_origin_look_fast() {
        let mut guesser = Guesser::new(FILES);
        (0..100).for_each(|index| guesser.read(index, 1, None));
        assert_eq!(guesser.origin_speed(), OriginSpeed::Unclear);
        (100..100 + ORDERED_MIN).for_each(|index| guesser.read(index, 1, Some(true)));
        assert_eq!(guesser.origin_speed(), OriginSpeed::Slow);
    }

    #[test]
    fn waste_is_bounded() {
        assert_eq!(run(shuffled().take(FILES / 100), true, u64::MAX).1, 0);
        assert!(run(0..FILES / 2, true, u64::MAX).1 <= WINDOW_MAX);
        assert_eq!(run(shuffled().take(FILES / 2), true, 10).1, 10);
    }

    #[test]
    fn a_fast_origin_needs_more_evidence() {
        assert_eq!(run(0..FILES, false, u64::MAX), (ORDERED_MIN, 0));
        assert_eq!(run(shuffled().take(FILES / 20), false, u64::MAX), (FILES / 20, 0));
        let (missed, wasted) = run(shuffled(), false, u64::MAX);
        assert!(missed < FILES / 10 && wasted == 0, "{missed} missed, {wasted} wasted");
    }

    #[test]
    fn readers_that_move_through_the_listing_do_not_sweep_a_fast_origin() {
        let orders: [Vec<usize>; 4] = [
            (0..FILES).step_by(2).collect(),
            // One of eight ranks, whose four readers finish in reverse order.
            (0..FILES / 8 - 2).map(|i| (i ^ 3) * 8).collect(),
            // A sorted sample with uneven gaps.
            (0..FILES / 10).map(|i| i / 2 * 20 + i % 2).collect(),
            // Two sequential readers in different places.
            (0..800).map(|i| i % 2 * 5000 + i / 2).collect(),
        ];
        for order in orders {
            assert_eq!(run(order.iter().copied(), false, u64::MAX), (order.len(), 0), "{:?}", &order[..8]);
        }
    }

    #[test]
    fn a_refusal_frees_the_guess_and_pauses_the_sweep() {
        let (mut guesser, mut order, mut guessed) = (Guesser::new(FILES), shuffled(), Vec::new());
        order.by_ref().take(FILES / 10).for_each(|index| guesser.read(index, 1, Some(false)));
        guesser.guess(Pattern::Shuffled, |index, _| Some(1).inspect(|_| guessed.push(index)));
        guessed.iter().for_each(|index| guesser.refused(*index, 1));
        assert_eq!((guesser.ahead_bytes, guesser.pattern()), (0, None));
        order.take(REFUSED_READS).for_each(|index| guesser.read(index, 1, Some(false)));
        assert_eq!(guesser.pattern(), Some(Pattern::Shuffled));
    }
}
