//! Parses a *read list*, which names files and ranges for an announcement or a warm-up.
//!
//! Each line is a path, or a path, an offset and a length with tabs between them. The numbers are
//! decimal and count bytes.

use crate::block::{FILE_BYTES_MAX, SEGMENT_BYTES, split_blocks};
use crate::{Error, Kind, Result};
use std::ops::Range;

/// The range of a line that has only a path.
pub const WHOLE: Range<u64> = 0..FILE_BYTES_MAX;

const QUOTED_BYTES_MAX: usize = 200;

/// Returns the path and the range of one line, which has no line feed.
///
/// # Errors
/// Returns [`Kind::Invalid`], with the line in the message.
pub fn parse_line(line: &[u8]) -> Result<(&[u8], Range<u64>)> {
    let number = |text: &[u8]| str::from_utf8(text).ok()?.trim().parse::<u64>().ok();
    let range = |offset: u64, length| Some(offset..offset.checked_add(length).filter(|end| *end <= WHOLE.end)?);
    let parsed = match Vec::from_iter(line.split(|byte| *byte == b'\t'))[..] {
        // A spreadsheet saves empty cells too.
        [path] | [path, b""] | [path, b"", b""] => Some((path, WHOLE)),
        [path, offset, length] => number(offset).zip(number(length)).and_then(|(a, b)| Some((path, range(a, b)?))),
        _ => None,
    };
    parsed.filter(|(path, _)| !path.is_empty() && !path.contains(&0)).ok_or_else(|| {
        let text = "is neither a path, nor a path, an offset and a length with tabs between them";
        Error::new(Kind::Invalid, format!("`{}` {text}", line[..line.len().min(QUOTED_BYTES_MAX)].escape_ascii()))
    })
}

/// Returns what a cache must hold for these `ranges` of a file of `size` bytes, in order. Each
/// piece consists of whole segments, and lies within one block.
pub fn pieces(ranges: &[Range<u64>], size: u64) -> impl Iterator<Item = Range<u64>> + use<> {
    let segment = u64::from(SEGMENT_BYTES);
    let mut merged = Vec::<Range<u64>>::new();
    let mut inside = Vec::from_iter(ranges.iter().map(|r| r.start..r.end.min(size)).filter(|r| !r.is_empty()));
    inside.sort_unstable_by_key(|range| range.start);
    for range in inside {
        let wide = range.start / segment * segment..range.end.next_multiple_of(segment).min(size);
        match merged.last_mut().filter(|last| last.end >= wide.start) {
            Some(last) => last.end = last.end.max(wide.end),
            None => merged.push(wide),
        }
    }
    merged.into_iter().flat_map(split_blocks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_a_path_and_perhaps_a_range() {
        assert_eq!(parse_line(b"a b/\xff").ok(), Some((&b"a b/\xff"[..], WHOLE)));
        assert_eq!(parse_line(b"a \t\t").ok(), Some((&b"a "[..], WHOLE)));
        assert_eq!(parse_line(b"a\t5\t10").ok(), Some((&b"a"[..], 5..15)));
        for line in ["", "\t1\t2", "a\t1", "a\t1\t2\t3", "a\t-1\t2", "a\t1\t18446744073709551615", "a\0b"] {
            assert!(parse_line(line.as_bytes()).is_err_and(|e| e.is(Kind::Invalid)), "{line:?}");
        }
    }

    #[test]
    fn ranges_are_widened_merged_and_cut() {
        const KIB: u64 = 1 << 10;
        let ranges = [4000 * KIB..9000 * KIB, 300 * KIB..301 * KIB, 1..2, 700 * KIB..700 * KIB, 6000 * KIB..6001 * KIB];
        let expected = [0..512 * KIB, 3840 * KIB..4096 * KIB, 4096 * KIB..5000 * KIB];
        assert_eq!(Vec::from_iter(pieces(&ranges, 5000 * KIB)), expected);
    }
}
