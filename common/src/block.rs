//! The units into which the cache divides a file, and arithmetic on them.
//!
//! - A *block* (4 MiB) is the unit that the hash ring assigns to a worker.
//! - A *segment* (256 KiB) is the unit that workers fetch, store and evict.
//! - A *granule* (16 KiB) has its own checksum and is the smallest unit of transfer.
//!
//! A random 4 KiB read therefore costs one 256 KiB range request to the origin (the backing
//! storage) on a miss. On a hit it transfers 16 KiB, which the reader verifies against a checksum
//! computed when the data was fetched.

use std::ops::Range;

/// The size of a granule, the unit of checksums and transfers.
pub const GRANULE_BYTES: u32 = 16 * 1024;
/// The size of a segment, the unit of fetching, storage and eviction.
pub const SEGMENT_BYTES: u32 = 256 * 1024;
/// The size of a block, the unit of placement on the ring.
pub const BLOCK_BYTES: u32 = 4 * 1024 * 1024;
/// The size from which a file is worth a backing file, which the kernel reads by itself.
pub const BACKING_BYTES_MIN: u64 = 32 << 20;
/// The size of the largest file that is prefetched before it is opened.
pub const PREFETCH_FILE_BYTES_MAX: u64 = 1 << 20;
/// Granules in a full segment.
pub const GRANULES_PER_SEGMENT: usize = (SEGMENT_BYTES / GRANULE_BYTES) as usize;
/// The maximum file size, about 1 PiB. It follows from 32-bit segment indexes.
pub const FILE_BYTES_MAX: u64 = SEGMENT_BYTES as u64 * u32::MAX as u64;

const _: () = assert!(SEGMENT_BYTES.is_multiple_of(GRANULE_BYTES) && BLOCK_BYTES.is_multiple_of(SEGMENT_BYTES));

/// Returns the index of the block that contains byte `offset`.
pub fn block_of(offset: u64) -> u32 {
    (offset / BLOCK_BYTES as u64) as u32
}

/// Returns the index of the segment that contains byte `offset`.
pub fn segment_of(offset: u64) -> u32 {
    (offset / SEGMENT_BYTES as u64) as u32
}

/// Returns the length of segment `index` in a file of `size` bytes, or 0 if the segment is past the
/// end.
pub fn segment_len(size: u64, index: u32) -> u32 {
    let start = index as u64 * SEGMENT_BYTES as u64;
    size.saturating_sub(start).min(SEGMENT_BYTES as u64) as u32
}

/// Returns the byte range of segment `index` in a file of `size` bytes.
pub fn segment_range(size: u64, index: u32) -> Range<u64> {
    let start = (index as u64 * SEGMENT_BYTES as u64).min(size);
    start..start + segment_len(size, index) as u64
}

/// Returns the indexes of the segments that cover the byte range `range`.
pub fn segments(range: Range<u64>) -> Range<u32> {
    if range.is_empty() {
        return 0..0;
    }
    segment_of(range.start)..segment_of(range.end - 1) + 1
}

/// Extends `range` to granule boundaries, but not past the file size `size`.
pub fn widen(range: Range<u64>, size: u64) -> Range<u64> {
    let g = GRANULE_BYTES as u64;
    let start = range.start / g * g;
    let end = range.end.div_ceil(g).saturating_mul(g).min(size);
    start..end.max(start)
}

/// Splits `range` at block boundaries and yields the pieces in order.
pub fn split_blocks(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let b = BLOCK_BYTES as u64;
    let mut at = range.start;
    std::iter::from_fn(move || {
        if at >= range.end {
            return None;
        }
        let end = ((at / b + 1) * b).min(range.end);
        let piece = at..end;
        at = end;
        Some(piece)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn blocks_cover_the_range_exactly(start in 0u64..1 << 30, len in 0u64..64 << 20) {
            let mut at = start;
            for p in split_blocks(start..start + len) {
                prop_assert_eq!(p.start, at);
                prop_assert!(p.end > p.start);
                prop_assert_eq!(block_of(p.start), block_of(p.end - 1));
                at = p.end;
            }
            prop_assert_eq!(at, start + len);
        }

        #[test]
        fn widened_range_covers_and_stays_inside(size in 1u64..1 << 24, a in 0u64..1 << 24, n in 1u64..1 << 20) {
            let start = a % size;
            let end = (start + n).min(size);
            let w = widen(start..end, size);
            prop_assert!(w.start <= start && w.end >= end && w.end <= size);
            prop_assert!(w.start.is_multiple_of(GRANULE_BYTES as u64));
            prop_assert!(w.end == size || w.end.is_multiple_of(GRANULE_BYTES as u64));
        }

        #[test]
        fn segment_lengths_sum_to_size(size in 0u64..1 << 26) {
            let sum: u64 = segments(0..size).map(|i| segment_len(size, i) as u64).sum();
            prop_assert_eq!(sum, size);
        }
    }
}
