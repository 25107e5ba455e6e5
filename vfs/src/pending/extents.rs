//! Tracks which byte ranges of a dirty file differ from its *base*, the object that the changes
//! apply to. This module does no I/O, and the data itself is stored in `staging`.
//!
//! A byte inside an extent is *staged*, and one that has moved from there into an open upload is
//! *released*. Any other byte comes from the base if its offset is below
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
    /// The bytes are only in the parts of an open upload, which cannot be read.
    Released(Range<u64>),
    /// The range is a hole.
    Zero(Range<u64>),
}

/// The size and the changed ranges of one file.
#[derive(Debug, Clone, Default)]
pub(super) struct DirtyExtents {
    size: u64,
    base_len: u64,
    extents: Ranges,
    released: Ranges,
}

/// A set of ranges that never touch or overlap, as a map from each start to its end.
#[derive(Debug, Clone, Default)]
struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    fn insert(&mut self, Range { mut start, mut end }: Range<u64>) {
        while let Some((s, e)) = self.0.range(..=end).next_back().map(|(s, e)| (*s, *e)).filter(|(_, e)| *e >= start) {
            start = start.min(s);
            end = end.max(e);
            self.0.remove(&s);
        }
        self.0.insert(start, end);
    }

    /// Returns the number of bytes that were in the set.
    fn remove(&mut self, range: &Range<u64>) -> u64 {
        let mut removed = 0;
        while let Some((s, e)) = self.0.range(..range.end).next_back().map(|(s, e)| (*s, *e)) {
            if e <= range.start {
                break;
            }
            removed += e.min(range.end) - s.max(range.start);
            self.0.remove(&s);
            self.0.extend([(s, range.start), (range.end, e)].into_iter().filter(|(start, end)| start < end));
        }
        removed
    }

    /// Returns what the set has of `range`, in order.
    fn within(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let first = self.0.range(..=range.start).next_back().map_or(range.start, |(s, _)| *s);
        let clipped =
            self.0.range(first..range.end.max(first)).map(move |(s, e)| range.start.max(*s)..range.end.min(*e));
        clipped.filter(|part| !part.is_empty())
    }
}

impl DirtyExtents {
    /// Creates the map for an unchanged file of `size` bytes.
    pub(super) fn new(size: u64) -> DirtyExtents {
        DirtyExtents { size, base_len: size, ..DirtyExtents::default() }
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
        self.extents.0.iter().map(|(start, end)| (*start, *end))
    }

    /// Returns the start and end of each released range, in order.
    pub(super) fn released(&self) -> impl Iterator<Item = (u64, u64)> {
        self.released.0.iter().map(|(start, end)| (*start, *end))
    }

    pub(super) fn has_released(&self) -> bool {
        !self.released.0.is_empty()
    }

    /// Returns whether the extent that holds `range` has at least `bytes`.
    pub(super) fn has_extent_of(&self, range: &Range<u64>, bytes: u64) -> bool {
        self.extents.0.range(..=range.start).next_back().is_some_and(|(start, end)| end - start >= bytes)
    }

    /// Returns the number of bytes in `range` that are not staged yet.
    pub(super) fn growth(&self, range: &Range<u64>) -> u64 {
        range.end - range.start - self.extents.within(range.clone()).map(|part| part.end - part.start).sum::<u64>()
    }

    /// Marks `range` as staged, and extends the file if necessary.
    pub(super) fn write(&mut self, range: Range<u64>) {
        if !range.is_empty() {
            self.size = self.size.max(range.end);
            self.released.remove(&range);
            self.extents.insert(range);
        }
    }

    /// Marks `range` as released. Returns the number of staged bytes that it had.
    pub(super) fn release(&mut self, range: Range<u64>) -> u64 {
        self.released.insert(range.clone());
        self.extents.remove(&range)
    }

    /// Takes the released ranges from the base, which must be the object that their upload made.
    pub(super) fn find_released_in_base(&mut self) {
        self.base_len = std::mem::take(&mut self.released).0.into_values().fold(self.base_len, u64::max);
    }

    /// Shrinks or extends the file. Returns the number of staged bytes that were cut off.
    pub(super) fn truncate(&mut self, size: u64) -> u64 {
        self.size = size;
        self.base_len = self.base_len.min(size);
        self.released.remove(&(size..u64::MAX));
        self.extents.remove(&(size..u64::MAX))
    }

    /// Returns whether all of `range` comes from the base.
    pub(super) fn is_base(&self, range: &Range<u64>) -> bool {
        let lacks = |ranges: &Ranges| ranges.within(range.clone()).next().is_none();
        range.end <= self.base_len && lacks(&self.extents) && lacks(&self.released)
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
        let Range { start: mut at, end } = range.start..range.end.min(self.size);
        let mut out = Vec::new();
        for staged in self.extents.within(at..end).chain(std::iter::once(end..end)) {
            for released in self.released.within(at..staged.start) {
                self.gap(at..released.start, &mut out);
                at = released.end;
                out.push(ContentRange::Released(released));
            }
            self.gap(at..staged.start, &mut out);
            at = staged.end;
            out.extend((!staged.is_empty()).then_some(ContentRange::Staged(staged)));
        }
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
        Release(u64, u64),
        Truncate(u64),
    }

    fn op() -> impl Strategy<Value = ExtentOp> {
        prop_oneof![
            3 => (0u64..60, 1u64..20).prop_map(|(at, n)| ExtentOp::Write(at, n)),
            1 => (0u64..60, 1u64..20).prop_map(|(at, n)| ExtentOp::Release(at, n)),
            1 => (0u64..80).prop_map(ExtentOp::Truncate),
        ]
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
                    ExtentOp::Release(at, n) if at + n > extents.size() => {}
                    ExtentOp::Release(at, n) => {
                        staged -= extents.release(at..at + n);
                        model[at as usize..(at + n) as usize].fill('r');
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
                    ContentRange::Released(r) => ('r', r),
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
