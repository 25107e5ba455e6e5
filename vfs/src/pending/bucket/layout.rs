//! Divides a file into the parts of a multipart upload.
//!
//! Stores allow 10,000 parts, and an upload begins before the file's size is known. Short parts
//! let it start early and use many connections, so only a very large file gets long ones: after the
//! first 5,000, their length doubles every 500 parts.
//!
//! Some stores (Cloudflare R2) demand one length for all parts but the last. A probe finds that
//! out when a file first needs a longer part.

use super::holes::zeros;
use super::journal::TEMPORARY;
use super::store::{Store, check_deleted};
use efc_backend::objects::{Body, Condition, Metadata};
use efc_backend::upload::{PART_BYTES_MIN, PARTS_MAX, Parts, Upload};
use efc_common::{Kind, Result};
use std::ops::Range;

/// Files up to this size are uploaded with a single PUT.
pub(super) const PUT_BYTES_MAX: u64 = 16 << 20;
/// Each part costs a request, so a file that would need more parts gets longer ones.
const PARTS_WANTED: u64 = 1000;
/// A part that mixes old and new bytes passes through memory, so longer ones are avoided.
const PART_BYTES_WANTED: u64 = 64 << 20;
/// The longest part that every store takes. This is Azure's limit.
const PART_BYTES_MAX: u64 = 4000 << 20;
/// The largest base that is copied as one part.
const COPIED_PART_BYTES_MAX: u64 = 1 << 30;
/// How many parts have the first length.
const FIRST_PARTS: u32 = 5000;
/// How many parts have each further length.
const STEP_PARTS: u32 = 500;

/// The lengths of a file's parts. Their numbers start at 1.
#[derive(Debug, Clone, Copy)]
pub(super) struct PartLayout {
    pub(super) part_bytes: u64,
    /// Whether later parts are longer. It is decided when the file reaches them.
    pub(super) grows: Option<bool>,
}

impl PartLayout {
    /// Returns the layout for a file that has `size` bytes so far.
    pub(super) fn for_size(size: u64) -> PartLayout {
        let wanted = size.div_ceil(PARTS_WANTED).next_power_of_two().clamp(PART_BYTES_MIN, PART_BYTES_WANTED);
        let needed = size.div_ceil(FIRST_PARTS.into()).next_multiple_of(PART_BYTES_MIN);
        PartLayout { part_bytes: wanted.max(needed), grows: None }
    }

    /// Returns a layout whose first part is the base, and whose second part is the `added` range.
    /// Returns `None` if the second part would be the longer one, or if either is too long.
    pub(super) fn for_growth(added: Range<u64>) -> Option<PartLayout> {
        let fits = added.start <= COPIED_PART_BYTES_MAX && added.end - added.start <= added.start.min(PUT_BYTES_MAX);
        (fits && !added.is_empty()).then_some(PartLayout { part_bytes: added.start, grows: None })
    }

    /// Returns each run of parts of one length, as its first number, its bytes and that length.
    fn runs(self) -> impl Iterator<Item = (u32, Range<u64>, u64)> {
        let count = if self.grows == Some(true) { FIRST_PARTS } else { PARTS_MAX as u32 };
        let first = (1, 0..u64::from(count) * self.part_bytes, self.part_bytes);
        std::iter::successors(Some(first), |(number, bytes, length)| {
            let number = number + ((bytes.end - bytes.start) / length) as u32;
            let length = PART_BYTES_MAX.min(2 * length);
            (u64::from(number) <= PARTS_MAX)
                .then(|| (number, bytes.end..bytes.end + u64::from(STEP_PARTS) * length, length))
        })
    }

    /// Returns whether the parts suffice for a file of `size` bytes.
    pub(super) fn holds(self, size: u64) -> bool {
        self.runs().any(|(_, bytes, _)| size <= bytes.end)
    }

    /// Returns whether a file of `size` bytes needs [`PartLayout::grows`] to be decided.
    pub(super) fn is_undecided(self, size: u64) -> bool {
        self.grows.is_none() && size > self.part_bytes * u64::from(FIRST_PARTS)
    }

    /// Returns the number and the whole range of each part that overlaps `range`.
    pub(super) fn overlapping(self, range: Range<u64>) -> impl Iterator<Item = (u32, Range<u64>)> {
        self.runs().flat_map(move |(number, bytes, length)| {
            let [from, to] = [range.start, range.end].map(|at| at.clamp(bytes.start, bytes.end) - bytes.start);
            let part = move |n: u64| (number + n as u32, bytes.start + n * length..bytes.start + (n + 1) * length);
            (from / length..if from < to { to.div_ceil(length) } else { 0 }).map(part)
        })
    }

    /// Returns the number and range of each part of a file of `size` bytes.
    pub(super) fn parts(self, size: u64) -> impl Iterator<Item = (u32, Range<u64>)> {
        self.overlapping(0..size).map(move |(number, range)| (number, range.start..range.end.min(size)))
    }
}

impl Store {
    /// Returns whether the parts of an upload may differ in length.
    pub(super) async fn takes_longer_parts(&self) -> Result<bool> {
        let probe = async {
            let objects = &*self.objects;
            let locator = &self.removable_journal(&self.root, TEMPORARY).await?;
            let least = self.limits().await?.part_bytes_min;
            let metadata = &Metadata::default();
            let condition = &Condition::Any;
            let send = |id, number: u32, _| async move {
                let body = Body::from_iter(zeros([least, least + 1, 1][number as usize - 1]));
                objects.part(locator, &id, number, body.into()).await
            };
            Upload { objects, locator, metadata, condition, parts: Parts::new(3, 1), concurrency: 3 }.run(send).await?;
            check_deleted(objects.delete(std::slice::from_ref(locator)).await?)
        };
        match probe.await {
            Err(e) if e.is(Kind::Timeout) || e.is(Kind::Unavailable) => Err(e),
            tried => Ok(tried.inspect_err(|e| tracing::info!(error = %e, "all parts will have one length")).is_ok()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pending::bucket::file::FILE_BYTES_MAX;

    proptest::proptest! {
        #[test]
        fn parts_cover_every_size(size in 1u64..=FILE_BYTES_MAX, shift in 0u32..16) {
            for size in [(size >> shift).max(1), FILE_BYTES_MAX] {
                for layout in [PartLayout::for_size(size), PartLayout { grows: Some(true), ..PartLayout::for_size(1) }] {
                    let parts = Vec::from_iter(layout.parts(size));
                    assert!(layout.holds(size) && !layout.is_undecided(size) && parts.len() <= 10_000);
                    let mut end = 0;
                    for (expected, (number, range)) in (1..).zip(&parts) {
                        let length = range.end - range.start;
                        assert!(*number == expected && range.start == end && length <= PART_BYTES_MAX);
                        assert!(layout.grows.is_some() || length == layout.part_bytes || range.end == size);
                        end = range.end;
                    }
                    assert_eq!(end, size);
                    let last = layout.overlapping(size - 1..size).map(|(number, _)| number as usize);
                    assert_eq!(Vec::from_iter(last), [parts.len()]);
                }
            }
        }
    }
}
