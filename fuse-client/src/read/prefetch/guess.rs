//! Guesses which files of one directory will be read next. Files are known by their place in the
//! listing, and nothing here does I/O.
//!
//! Readers that follow the listing get a window ahead of them. Readers in random order look like a
//! shuffled epoch once they have read more than a sample, and then get the whole directory. Only a
//! read leads to new guesses, so the guessing stops when the readers do.

/// Parallel readers finish out of order, so a read this close to the last one is still in order.
const NEAR: usize = 16;
/// This many reads in order, or this many at all, are needed before the first guess.
const ORDERED_MIN: usize = 8;
const READS_MIN: usize = 16;
/// Random reads of up to one file in this many are a sample and not an epoch.
const SAMPLE_SHARE: usize = 80;
/// The window grows by two files with each read, up to this.
const WINDOW_MAX: usize = 256;
/// Each random read allows this many guesses.
const GUESSES_PER_READ: usize = 32;
/// After this many misses on files that were read before, the cache has lost the directory.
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
    /// The origin has proved slow enough for guesses to pay.
    is_worthwhile: bool,
    last: usize,
    /// Grows with each read in order, and halves with each other one.
    streak: usize,
    /// The sweep over all files starts at a random read, so mounts that share an epoch start apart.
    sweep_start: Option<usize>,
    swept: usize,
    /// The bytes that were guessed and not read yet.
    pub(super) ahead_bytes: u64,
}

impl Guesser {
    pub(super) fn new(files: usize) -> Guesser {
        Guesser { files: vec![FileState::Untouched; files], ..Guesser::default() }
    }

    /// Notes a read that the origin served, directly or through a guess.
    pub(super) fn read(&mut self, place: usize, bytes: u64, was_slow: bool) {
        match std::mem::replace(&mut self.files[place], FileState::Read) {
            FileState::Read if self.repeats == REPEATS_MAX => return *self = Guesser::new(self.files.len()),
            FileState::Read => return self.repeats += 1,
            FileState::Guessed => self.ahead_bytes = self.ahead_bytes.saturating_sub(bytes),
            FileState::Untouched => {}
        }
        self.reads += 1;
        self.slow_reads += usize::from(was_slow);
        self.is_worthwhile |= self.reads >= ORDERED_MIN && self.slow_reads * 8 >= self.reads * 7;
        self.streak = if place.abs_diff(self.last) <= NEAR { WINDOW_MAX.min(self.streak + 1) } else { self.streak / 2 };
        self.last = place;
    }

    /// Offers the next places to `take`, with the bytes that are ahead so far. `take` returns the
    /// bytes that it will fetch, or `None` if it can take no more now.
    pub(super) fn guess(&mut self, mut take: impl FnMut(usize, u64) -> Option<u64>) {
        let count = self.files.len();
        let mut offer = |place: &usize| {
            if self.files[*place] == FileState::Untouched {
                let Some(bytes) = take(*place, self.ahead_bytes) else { return false };
                self.ahead_bytes += bytes;
                self.files[*place] = FileState::Guessed;
            }
            true
        };
        if self.is_worthwhile && self.streak >= ORDERED_MIN {
            (self.last..count).take(WINDOW_MAX.min(2 * self.streak)).all(|place| offer(&place));
        } else if self.is_worthwhile && self.reads > READS_MIN.max(count / SAMPLE_SHARE) {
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

    /// The reads that no guess foresaw, and the guesses that nobody read.
    fn run(order: impl Iterator<Item = usize>, is_slow: bool, ahead_max: u64) -> (usize, usize) {
        let (mut guesser, mut guessed, mut missed) = (Guesser::new(FILES), HashSet::new(), 0);
        for place in order {
            let is_miss = !guessed.remove(&place);
            missed += usize::from(is_miss);
            guesser.read(place, 1, is_slow && is_miss);
            guesser.guess(|place, ahead| (ahead < ahead_max).then(|| assert!(guessed.insert(place))).map(|()| 1));
        }
        (missed, guessed.len())
    }

    fn shuffled() -> impl Iterator<Item = usize> {
        (0..FILES).map(|i| i * 6181 % FILES)
    }

    #[test]
    fn an_epoch_is_foreseen_in_any_order() {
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
    fn a_fast_origin_gets_no_guesses() {
        assert_eq!(run(0..FILES, false, u64::MAX), (FILES, 0));
    }
}
