//! Commits a file that has only grown by appending to its object, on stores that can do that.
//!
//! OSS appends only to an object that was created by appending. Such objects are slower to read,
//! so only files that are created with `O_APPEND` become one. Their metadata is fixed when they are
//! created. It therefore has no modification time, and the store's own timestamp applies.
//!
//! An append cannot carry a mark (see `commit`). Its attempt is recorded as the range and the hash
//! of its bytes instead, which can be compared with the object after a crash.

use super::file::FileInner;
use super::layout::PUT_BYTES_MAX;
use super::{Core, absent_is_none, meta};
use bytes::Bytes;
use efc_backend::objects::{Condition, Metadata};
use efc_common::node::Node;
use efc_common::{Error, Kind, Result, Retry};
use futures::TryStreamExt;
use std::ops::Range;
use xxhash_rust::xxh3::Xxh3;

impl FileInner {
    /// Returns the range that was added to the base, if no other content has changed.
    pub(super) fn added(&self) -> Option<Range<u64>> {
        let kept = self.extents.base_len();
        let size = self.extents.size();
        (self.changes.has_content() && !self.changes.has_foreign_base() && self.extents.is_base(&(0..kept)))
            .then_some(kept..size)
    }
}

fn attempt_name(range: &Range<u64>, data: &[Bytes]) -> String {
    let mut hash = Xxh3::new();
    for piece in data {
        hash.update(piece);
    }
    format!("append-{}-{}-{:032x}", range.start, range.end, hash.digest128())
}

fn attempt_range(name: &str) -> Option<Range<u64>> {
    let mut numbers = name.strip_prefix("append-")?.split('-').map(str::parse);
    Some(numbers.next()?.ok()?..numbers.next()?.ok()?)
}

impl Core {
    /// Makes one commit attempt by appending. Returns `None` if the object must be replaced
    /// instead. Fails with [`Kind::Conflict`] if `condition` does not hold.
    pub(super) async fn append(&self, inner: &mut FileInner, condition: &Condition) -> Result<Option<Node>> {
        let Some(range) = inner.added().filter(|range| range.end - range.start <= PUT_BYTES_MAX) else {
            return Ok(None);
        };
        let is_candidate = match condition {
            Condition::Absent => inner.is_opened_to_append && inner.base.is_none(),
            Condition::Version(_) | Condition::VersionIfPresent(_) => inner.is_opened_to_append || range.start > 0,
            Condition::Any => false,
        };
        let has_set_time = inner.metadata.mtime != inner.changed;
        if !is_candidate || has_set_time || inner.stream.is_some() || !self.store.limits().await?.append {
            return Ok(None);
        }
        let mut metadata = Metadata { mtime: None, ..inner.metadata.clone() };
        metadata.forget_content(false);
        let _permit = self.reserve_upload(range.end - range.start).await;
        // The store checks only the position.
        match (absent_is_none(self.store.objects.head(&inner.locator).await)?, condition) {
            (None, Condition::Absent) => {}
            (Some((node, stored)), Condition::Version(version)) if node.version == version => {
                if node.attr.size != range.start || range.is_empty() || !has_same_attributes(&stored, &metadata) {
                    return Ok(None);
                }
            }
            _ => return Err(Error::new(Kind::Conflict, "somebody else changed the object meanwhile")),
        }
        let body = inner.content(self, range.clone()).await?;
        inner.note_attempt(attempt_name(&range, &body));
        self.record_now(inner);
        match self.store.objects.append(&inner.locator, range.start, body, &metadata).await {
            Ok(node) => {
                inner.metadata = metadata;
                Ok(Some(node))
            }
            // The object may be of the wrong type or too large. If this attempt has nevertheless
            // changed it, the condition of the next one fails.
            Err(e) if is_rejection(&e) => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Returns the file's object if its last change was one of the appends in `attempts`.
    pub(super) async fn appended_by(&self, inner: &FileInner, attempts: &[String]) -> Result<Option<Node>> {
        let ranges: Vec<_> = attempts.iter().filter_map(|name| attempt_range(name)).collect();
        if ranges.is_empty() {
            return Ok(None);
        }
        let found = absent_is_none(self.store.objects.head(&inner.locator).await)?;
        let Some((node, _)) = found.filter(|(_, stored)| meta::compare(&inner.metadata, stored).is_proven_same_file())
        else {
            return Ok(None);
        };
        for range in ranges.into_iter().filter(|range| range.end == node.attr.size) {
            let mut data = Vec::new();
            if !range.is_empty() {
                data =
                    self.store.backend.read(&node.locator, &node.version, range.clone()).await?.try_collect().await?;
            }
            if attempts.contains(&attempt_name(&range, &data)) {
                return Ok(Some(node));
            }
        }
        Ok(None)
    }
}

/// Compares what this mount can change. The store adds headers of its own, such as a content type.
fn has_same_attributes(stored: &Metadata, wanted: &Metadata) -> bool {
    // A reader that looks for a renamed object also compares the size.
    let others = stored.other.iter().filter(|(key, _)| *key != super::meta::ORIGINALS);
    stored.attributes() == wanted.attributes() && others.eq(&wanted.other)
}

pub(super) fn is_rejection(e: &Error) -> bool {
    let kinds = [Kind::Unsupported, Kind::Invalid, Kind::TooLarge, Kind::NotPermitted, Kind::PermissionDenied];
    e.retry() == Retry::Never && kinds.contains(&e.kind())
}
