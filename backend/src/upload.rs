//! Writes an object in parts, for every caller that knows its size beforehand.

use crate::objects::{Condition, Metadata, Objects, UploadId, UploadedPart};
use bytes::Bytes;
use efc_common::Result;
use efc_common::node::Node;
use futures::{StreamExt, TryStreamExt, stream};
use std::ops::Range;

/// The number of parts in an upload that every store allows.
pub const PARTS_MAX: u64 = 10_000;
/// The shortest part. It is a whole number of cache blocks.
pub const PART_BYTES_MIN: u64 = 8 << 20;
/// How many parts of one object a store is asked to copy at once. The retry layer lowers that for
/// all objects together if the store throttles, as it does for uploads.
pub const CONCURRENT_COPIES: usize = 64;

/// The division of an object into parts of one length.
#[derive(Debug, Clone, Copy)]
pub struct Parts {
    size: u64,
    part_bytes: u64,
}

impl Parts {
    /// Divides `size` bytes into parts of `wanted` bytes. If that would take too many parts, their
    /// length is the shortest multiple of [`PART_BYTES_MIN`] that does not.
    pub fn new(size: u64, wanted: u64) -> Parts {
        let needed = size.div_ceil(PARTS_MAX);
        Parts {
            size,
            part_bytes: if wanted >= needed.max(1) { wanted } else { needed.max(1).next_multiple_of(PART_BYTES_MIN) },
        }
    }

    /// Returns the number and the range of each part. Numbers start at 1.
    pub fn iter(self) -> impl Iterator<Item = (u32, Range<u64>)> {
        let starts = (0..self.size.div_ceil(self.part_bytes)).map(move |n| n * self.part_bytes);
        (1..).zip(starts.map(move |start| start..self.size.min(start.saturating_add(self.part_bytes))))
    }
}

/// A multipart upload that has yet to begin.
pub struct Upload<'a> {
    /// The store.
    pub objects: &'a dyn Objects,
    /// The object to write.
    pub locator: &'a Bytes,
    /// Its metadata.
    pub metadata: &'a Metadata,
    /// What must hold when the object appears.
    pub condition: &'a Condition,
    /// Its parts.
    pub parts: Parts,
    /// How many parts are sent at the same time.
    pub concurrency: usize,
}

impl Upload<'_> {
    /// Writes the object, and returns it with the store's receipts in order. `send` gives the store
    /// one part, by its number and its range.
    ///
    /// # Errors
    /// Returns the first error of `send` or of the store, after it has aborted the upload.
    pub async fn run<F>(self, send: impl Fn(UploadId, u32, Range<u64>) -> F) -> Result<(Node, Vec<UploadedPart>)>
    where
        F: Future<Output = Result<UploadedPart>>,
    {
        let (id, sent) = self.send(send).await?;
        let node = self.objects.complete(self.locator, &id, &sent, self.condition).await;
        Ok((or_abort(self.objects, self.locator, &id, node).await?, sent))
    }

    /// Like [`Upload::run`], but leaves the completion to the caller.
    ///
    /// # Errors
    /// See [`Upload::run`].
    pub async fn send<F>(&self, send: impl Fn(UploadId, u32, Range<u64>) -> F) -> Result<(UploadId, Vec<UploadedPart>)>
    where
        F: Future<Output = Result<UploadedPart>>,
    {
        let id = self.objects.begin(self.locator, self.metadata).await?;
        let sends = Vec::from_iter(self.parts.iter().map(|(number, range)| send(id.clone(), number, range)));
        let sent = stream::iter(sends).buffered(self.concurrency).try_collect().await;
        or_abort(self.objects, self.locator, &id, sent).await.map(|sent| (id, sent))
    }
}

/// Aborts an upload if one of its steps has failed.
///
/// # Errors
/// Returns the error in `outcome`.
pub async fn or_abort<T>(objects: &dyn Objects, locator: &Bytes, id: &UploadId, outcome: Result<T>) -> Result<T> {
    if outcome.is_err()
        && let Err(e) = objects.abort(locator, id).await
    {
        tracing::debug!(key = %locator.escape_ascii(), error = %e, "cannot abort a failed upload");
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_the_object_and_grow_only_when_they_must() {
        assert_eq!(Vec::from_iter(Parts::new(25, 10).iter()), [(1, 0..10), (2, 10..20), (3, 20..25)]);
        let lengths = |size| Parts::new(size, PART_BYTES_MIN).iter().map(|(_, part)| part.end - part.start).max();
        let most = PARTS_MAX * PART_BYTES_MIN;
        assert_eq!([0, most, most + 1].map(lengths), [None, Some(PART_BYTES_MIN), Some(2 * PART_BYTES_MIN)]);
    }
}
