//! Divides a range of unknown keys, so that even one flat directory is listed in parallel. This
//! module does no I/O.
//!
//! A page shows at which position its keys differ, and with which characters. Later keys probably
//! differ at earlier positions, with the same characters: after `img_004999` come `img_005`,
//! `img_01` and `img_1`. A badly chosen split point costs one request, but never loses a key.

use bytes::Bytes;

/// The characters at which neighbouring keys have differed.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Alphabet(u128);

fn common_bytes(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

fn bits(bytes: impl IntoIterator<Item = u8>) -> u128 {
    bytes.into_iter().filter(u8::is_ascii_alphanumeric).fold(0, |all, byte| all | 1 << byte)
}

impl Alphabet {
    /// Learns from two keys that follow each other.
    pub(super) fn learn(&mut self, a: &[u8], b: &[u8]) {
        let at = common_bytes(a, b);
        self.0 |= bits([a.get(at), b.get(at)].into_iter().flatten().copied());
    }

    /// Adds what `other` has learnt. A letter that is no hexadecimal digit suggests words.
    pub(super) fn merge(&mut self, other: Alphabet) {
        self.0 |= other.0;
        for (first, past_hex, last) in [(b'a', b'g', b'z'), (b'A', b'G', b'Z')] {
            if self.0 & bits(past_hex..=last) != 0 {
                self.0 |= bits(first..=last);
            }
        }
    }

    fn has(self, byte: u8) -> bool {
        self.0 & bits([byte]) != 0
    }

    /// Returns up to `count` ascending keys between a page and `until`, which is `None` at the end
    /// of the source. `first` and `last` are the page's keys, of which `fixed` bytes never vary.
    pub(super) fn split(
        self,
        first: &[u8],
        last: &[u8],
        until: Option<&[u8]>,
        fixed: usize,
        count: usize,
    ) -> Vec<Bytes> {
        let mut keys = Vec::new();
        let start = until.map_or(0, |until| common_bytes(last, until)).max(fixed);
        // The earliest positions make the largest parts.
        for at in (start..common_bytes(first, last).min(last.len())).filter(|at| self.has(last[*at])) {
            let later = (last[at] + 1..128).filter(|byte| self.has(*byte)).map(|byte| [&last[..at], &[byte]].concat());
            // Stores refuse a marker that is not UTF-8.
            let fits = |key: &Vec<u8>| until.is_none_or(|until| &key[..] < until) && str::from_utf8(key).is_ok();
            let level = Vec::from_iter(later.filter(fits));
            let taken = level.len().min(count - keys.len());
            keys.extend((1..=taken).map(|part| Bytes::from(level[part * (level.len() + 1) / (taken + 1) - 1].clone())));
        }
        keys.sort();
        keys
    }
}
