//! Estimates how often each key was accessed recently, for the scan-resistant eviction policy.
//!
//! This is a count-min sketch (Cormode and Muthukrishnan, 2005) with 4-bit counters and
//! conservative update. Counts age by halving, as in TinyLFU (Einziger, Friedman and Manes, 2017).
//!
//! The trigger for halving is different. TinyLFU halves after a number of requests that is
//! proportional to the size of the *cache*. Depending on its size, a dataset is then forgotten
//! either too slowly or within a single pass.
//!
//! This sketch instead estimates the number of distinct keys, and halves when their *mean* count
//! reaches [`MEAN_MAX`]. Counts therefore measure passes over the dataset regardless of its size,
//! and a new dataset overtakes an old one within a few passes.

/// All counters are halved when the mean count of the known keys reaches this value.
const MEAN_MAX: u64 = 3;
/// The number of counters per key.
const ROWS: u32 = 4;
/// The number of counters that each row has in one word.
const PER_ROW: u64 = 4;
const COUNT_MAX: u64 = 15;
/// The initial size of the table, in 64-bit words.
const WORDS_MIN: usize = 256;
/// The maximum size of the table, in words per cache entry.
const WORDS_PER_ENTRY_MAX: usize = 4;

/// Approximate access counts, indexed by key hash.
pub(super) struct Sketch {
    /// Each word holds 16 counters. Row `r` uses counters `4r..4r + 4` of every word.
    words: Vec<u64>,
    /// The approximate number of keys with a nonzero count.
    distinct: u64,
    /// The approximate sum of all keys' counts.
    sum: u64,
}

impl Default for Sketch {
    fn default() -> Self {
        Sketch { words: vec![0; WORDS_MIN], distinct: 0, sum: 0 }
    }
}

impl Sketch {
    /// Returns the key's aged access count, which is at most 15. Collisions can make it too high.
    pub(super) fn estimate(&self, hash: u32) -> u64 {
        let spread = spread(hash);
        (0..ROWS).map(|r| self.count(self.position(spread, r))).min().unwrap_or(0)
    }

    /// Counts an access. `entries` is the current number of cache entries, which limits how far the
    /// table grows.
    pub(super) fn increment(&mut self, hash: u32, entries: usize) {
        let spread = spread(hash);
        let before = self.estimate(hash);
        if before < COUNT_MAX {
            // Update conservatively. Counters above the minimum are already inflated by other keys.
            for r in 0..ROWS {
                let (word, shift) = self.position(spread, r);
                if self.count((word, shift)) == before {
                    self.words[word] += 1 << shift;
                }
            }
            self.sum += 1;
            self.distinct += (before == 0) as u64;
        }
        let row = self.words.len() as u64 * PER_ROW;
        if self.distinct > row / 2 && self.words.len() < entries.saturating_mul(WORDS_PER_ENTRY_MAX) / 2 {
            // Doubling the table by copying it preserves all estimates, because each key maps to
            // one of two identical words.
            self.words.extend_from_within(..);
        } else if self.sum >= MEAN_MAX * self.distinct.max(64) || self.distinct >= row {
            self.halve();
        }
    }

    /// Returns the memory that the table uses.
    #[cfg(test)]
    pub(super) fn memory_bytes(&self) -> usize {
        self.words.capacity() * size_of::<u64>()
    }

    fn halve(&mut self) {
        let (mut before, mut after) = (0, 0);
        for w in &mut self.words {
            before += nonzero(*w);
            *w = *w >> 1 & 0x7777_7777_7777_7777;
            after += nonzero(*w);
        }
        self.distinct = self.distinct * after / before.max(1);
        self.sum /= 2;
    }

    /// Returns the word index and bit offset of a key's counter in `row`.
    fn position(&self, spread: u64, row: u32) -> (usize, u32) {
        let step = (spread >> 32) | 1;
        let at = spread.wrapping_add(step.wrapping_mul(row as u64 + 1));
        let word = at as usize & (self.words.len() - 1);
        let column = (spread >> (54 + 2 * row)) as u32 & 3;
        (word, 4 * (4 * row + column))
    }

    fn count(&self, (word, shift): (usize, u32)) -> u64 {
        self.words[word] >> shift & COUNT_MAX
    }
}

/// Returns the number of nonzero counters in a word.
fn nonzero(word: u64) -> u64 {
    let any = (word | word >> 1 | word >> 2 | word >> 3) & 0x1111_1111_1111_1111;
    any.count_ones() as u64
}

/// Expands a hash to 64 well-mixed bits with the SplitMix64 finalizer.
fn spread(hash: u32) -> u64 {
    let mut x = (hash as u64).wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ x >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ x >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ x >> 31
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_close_and_never_too_low_until_halved() {
        let mut s = Sketch::default();
        for _ in 0..2 {
            (0..400).for_each(|k| s.increment(k, 1000));
        }
        let exact = (0..400).filter(|k| s.estimate(*k) == 2).count();
        assert!((0..400).all(|k| s.estimate(k) >= 2));
        assert!(exact > 390, "{exact} of 400 exact");
        (0..400).for_each(|k| s.increment(k, 1000));
        assert!((0..400).all(|k| (1..=2).contains(&s.estimate(k))), "halved when the mean reached {MEAN_MAX}");
    }

    #[test]
    fn growing_changes_no_estimate() {
        let mut s = Sketch::default();
        (0..500).for_each(|k| s.increment(k, 1 << 20));
        let (words, before) = (s.words.len(), (0..500).map(|k| s.estimate(k)).collect::<Vec<_>>());
        let mut next = 1000;
        while s.words.len() == words {
            s.increment(next, 1 << 20);
            next += 1;
        }
        assert!((0..500).zip(before).all(|(k, b)| s.estimate(k) >= b));
        assert!(next < 2000, "grew late: {next}");
    }

    #[test]
    fn one_hit_keys_neither_saturate_the_sketch_nor_exceed_its_size_limit() {
        let mut s = Sketch::default();
        (0..200_000).for_each(|k| s.increment(k, 1024));
        assert!(s.memory_bytes() <= 1024 * WORDS_PER_ENTRY_MAX * 8, "{}", s.memory_bytes());
        let high = (200_000..210_000).filter(|k| s.estimate(*k) > 1).count();
        assert!(high < 1000, "{high} of 10000 unseen keys have a count above 1");
    }
}
