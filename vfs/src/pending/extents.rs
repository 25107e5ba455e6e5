//! Tracks which byte ranges of a dirty file differ from its *base*, the object that the changes
//! apply to. This module does no I/O, and the data itself is stored in `staging`.
//!
//! A byte inside an extent is *staged*. Any other byte comes from the base if its offset is below
//! `base_len`, and is zero otherwise. `base_len` is the smallest size that the file has had since
//! the base version.

use std::collections::BTreeMap;
use std::ops::Range;

/// A range of a file, tagged with the source of its bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ContentRange {
    /// The bytes are in staging, at the same offsets.
    Staged(Range<u64>),
    /// The bytes are in the base object, at the same offsets.
    Base(Range<u64>),
    /// The range is a hole.
    Zero(Range<u64>),
}

/// The size and the changed ranges of one file.
#[derive(Debug, Clone, Default)]
pub(super) struct DirtyExtents {
    size: u64,
    base_len: u64,
    /// Maps each extent's start to its end. Extents never touch or overlap.
    extents: BTreeMap<u64, u64>,
}

impl DirtyExtents {
    /// Creates the map for an unchanged file of `size` bytes.
    pub(super) fn new(size: u64) -> DirtyExtents {
        DirtyExtents { size, base_len: size, extents: BTreeMap::new() }
    }

    /// Returns the current file size.
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// Returns the length of the prefix of the base that is still part of the file.
    pub(super) fn base_len(&self) -> u64 {
        self.base_len
    }

    /// Switches to a different base of `size` bytes. This never increases `base_len`.
    pub(super) fn rebase(&mut self, size: u64) {
        self.base_len = self.base_len.min(size);
    }

    /// Returns the start and end of each staged extent, in order.
    pub(super) fn extents(&self) -> impl Iterator<Item = (u64, u64)> {
        self.extents.iter().map(|(start, end)| (*start, *end))
    }

    /// Returns the length of the contiguous staged range at the start of the file.
    pub(super) fn staged_to(&self) -> u64 {
        self.extents.get(&0).copied().unwrap_or(0)
    }

    /// Returns the number of bytes in `range` that are not staged yet.
    pub(super) fn growth(&self, range: &Range<u64>) -> u64 {
        let before = self.extents.range(..range.end).rev();
        let covered: u64 = before
            .take_while(|(_, end)| **end > range.start)
            .map(|(start, end)| (*end).min(range.end) - (*start).max(range.start))
            .sum();
        (range.end - range.start).saturating_sub(covered)
    }

    /// Marks `range` as staged, and extends the file if necessary.
    pub(super) fn write(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let Range { mut start, mut end } = range;
        while let Some((s, e)) = self.extents.range(..=end).next_back().map(|(s, e)| (*s, *e)) {
            if e < start {
                break;
            }
            (start, end) = (start.min(s), end.max(e));
            self.extents.remove(&s);
        }
        self.extents.insert(start, end);
        self.size = self.size.max(end);
    }

    /// Shrinks or extends the file. Returns the number of staged bytes that were cut off.
    pub(super) fn truncate(&mut self, size: u64) -> u64 {
        let mut freed = 0;
        while let Some((start, end)) = self.extents.range(..).next_back().map(|(s, e)| (*s, *e)) {
            if end <= size {
                break;
            }
            freed += end - start.max(size);
            if start < size {
                self.extents.insert(start, size);
            } else {
                self.extents.remove(&start);
            }
        }
        self.size = size;
        self.base_len = self.base_len.min(size);
        freed
    }

    /// Returns whether all of `range` comes from the base.
    pub(super) fn is_base(&self, range: &Range<u64>) -> bool {
        range.end <= self.base_len && self.extents.range(..range.end).next_back().is_none_or(|(_, e)| *e <= range.start)
    }

    /// Returns whether all of `range` is a hole.
    pub(super) fn is_hole(&self, range: &Range<u64>) -> bool {
        self.pieces(range.clone()) == [ContentRange::Zero(range.clone())]
    }

    /// Returns whether any byte of the file still comes from the base.
    pub(super) fn needs_base(&self) -> bool {
        self.base_len > 0 && self.pieces(0..self.base_len).iter().any(|p| matches!(p, ContentRange::Base(_)))
    }

    /// Clamps `range` to the file size and splits it by the source of its bytes, in order.
    pub(super) fn pieces(&self, range: Range<u64>) -> Vec<ContentRange> {
        let end = range.end.min(self.size);
        let mut at = range.start;
        let mut out = Vec::new();
        if at >= end {
            return out;
        }
        let first = self.extents.range(..=at).next_back().map_or(at, |(s, _)| *s);
        for (&s, &e) in self.extents.range(first..end) {
            if e <= at {
                continue;
            }
            self.gap(at..s.min(end), &mut out);
            let from = s.max(at);
            at = e.min(end);
            out.push(ContentRange::Staged(from..at));
        }
        self.gap(at..end, &mut out);
        out
    }

    fn gap(&self, range: Range<u64>, out: &mut Vec<ContentRange>) {
        if range.start >= range.end {
            return;
        }
        let base = range.end.min(self.base_len);
        if range.start < base {
            out.push(ContentRange::Base(range.start..base));
        }
        if range.start.max(base) < range.end {
            out.push(ContentRange::Zero(range.start.max(base)..range.end));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    #[derive(Debug, Clone)]
    enum ExtentOp {
        Write(u64, u64),
        Truncate(u64),
    }

    fn op() -> impl Strategy<Value = ExtentOp> {
        prop_oneof![3 => (0u64..60, 1u64..20).prop_map(|(at, n)| ExtentOp::Write(at, n)), 1 => (0u64..80).prop_map(ExtentOp::Truncate)]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        /// The model is a vector that records the source of each byte.
        #[test]
        fn extents_match_a_per_byte_model(base in 0u64..50, ops in vec(op(), 0..25), from in 0u64..90, len in 0u64..90) {
            let mut model = vec!['b'; base as usize];
            let mut extents = DirtyExtents::new(base);
            let mut staged = 0u64;
            for op in ops {
                match op {
                    ExtentOp::Write(at, n) => {
                        staged += extents.growth(&(at..at + n));
                        extents.write(at..at + n);
                        let end = (at + n) as usize;
                        model.resize(model.len().max(end), '0');
                        model[at as usize..end].fill('s');
                    }
                    ExtentOp::Truncate(size) => {
                        staged -= extents.truncate(size);
                        model.resize(size as usize, '0');
                    }
                }
                prop_assert_eq!(extents.size(), model.len() as u64);
                prop_assert_eq!(staged, model.iter().filter(|c| **c == 's').count() as u64);
            }
            let mut shown = Vec::new();
            for piece in extents.pieces(from..from + len) {
                let (c, r) = match piece {
                    ContentRange::Staged(r) => ('s', r),
                    ContentRange::Base(r) => ('b', r),
                    ContentRange::Zero(r) => ('0', r),
                };
                prop_assert_eq!(r.start, from + shown.len() as u64);
                prop_assert!(r.start < r.end);
                shown.extend(std::iter::repeat_n(c, (r.end - r.start) as usize));
            }
            let end = ((from + len) as usize).min(model.len());
            let wanted = model.get(from as usize..end).unwrap_or(&[]);
            prop_assert_eq!(&shown[..], wanted);
            if end as u64 == from + len && len > 0 {
                prop_assert_eq!(extents.is_base(&(from..from + len)), wanted.iter().all(|c| *c == 'b'));
                prop_assert_eq!(extents.is_hole(&(from..from + len)), wanted.iter().all(|c| *c == '0'));
            }
            prop_assert_eq!(extents.needs_base(), model.contains(&'b'));
        }
    }
}
