//! Uploads the holes of large sparse files, such as the result of `truncate -s 30G`.
//!
//! A temporary object of zeros is uploaded once, and the store copies it into each part of the
//! multipart upload that is a hole. If the store refuses, each part is uploaded from a small static
//! buffer.

use super::journal::TEMPORARY;
use super::store::Store;
use crate::pending::extents::DirtyExtents;
use bytes::Bytes;
use efc_backend::objects::{Condition, Metadata, UploadId, UploadedPart};
use efc_common::node::Node;
use efc_common::{Kind, Result, Retry};
use std::ops::Range;

/// Up to this many parts of zeros are uploaded directly, without a temporary object.
const SENT_MAX: usize = 2;

static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Returns `len` zero bytes without allocating memory for them.
pub(super) fn zeros(len: u64) -> impl Iterator<Item = Bytes> {
    let piece = ZEROS.len() as u64;
    (0..len).step_by(ZEROS.len()).map(move |at| Bytes::from_static(&ZEROS[..piece.min(len - at) as usize]))
}

impl Store {
    /// Uploads a temporary object of zeros that is as large as the largest hole among `parts`.
    /// Returns `None` if there are too few holes to benefit, or the credentials forbid it.
    pub(super) async fn upload_zero_object(
        &self,
        extents: &DirtyExtents,
        parts: &[(u32, Range<u64>)],
    ) -> Result<Option<Node>> {
        let holes = parts.iter().filter(|(_, range)| extents.is_hole(range)).map(|(_, range)| range.end - range.start);
        let (count, longest) = holes.fold((0, 0), |(count, longest), len| (count + 1, len.max(longest)));
        if count <= SENT_MAX {
            return Ok(None);
        }
        // If this mount dies, `sweep_probes` deletes objects with this prefix.
        let locator = match self.removable_journal(&self.root, TEMPORARY).await {
            Err(e) if e.is(Kind::PermissionDenied) => return Ok(None),
            locator => locator?,
        };
        let body = zeros(longest).collect();
        match self.objects.put(&locator, body, &Metadata::default(), &Condition::Any).await {
            Err(e) if e.is(Kind::PermissionDenied) => Ok(None),
            other => other.map(Some),
        }
    }

    /// Creates a part by copying from `zeros` on the server. Returns `None` if the store refuses.
    pub(super) async fn part_of_zeros(
        &self,
        locator: &Bytes,
        upload: &UploadId,
        number: u32,
        zeros: &Node,
        len: u64,
    ) -> Result<Option<UploadedPart>> {
        let from = (&zeros.locator, &zeros.version);
        match self.objects.part_copy(locator, upload, number, from, 0..len).await {
            Ok(part) => Ok(Some(part)),
            Err(e) if e.retry() == Retry::Later => Err(e),
            Err(e) => {
                tracing::debug!(error = %e, "the store cannot copy a part of zeros; uploading it instead");
                Ok(None)
            }
        }
    }
}
