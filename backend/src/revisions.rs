//! What a bucket with versioning remembers of its keys.

use crate::paging::Paging;
use bytes::Bytes;
use efc_common::node::{Node, Time};

/// The key marker and the version id marker of a page. MinIO's key marker is not just a key.
pub(crate) type Markers = [Vec<u8>; 2];

/// The metadata key of an [`efc_common::own_names::DIRECTORY_RECORD`] that says since when the
/// directory had its attributes, in Unix seconds.
pub const RECORDED_SINCE: &str = "efc-since";

/// One write or deletion of a key.
#[derive(Debug, Clone)]
pub struct Revision {
    /// The whole key.
    pub key: Bytes,
    /// The store's id.
    pub id: String,
    /// When it was made, by the store's clock.
    pub made: Time,
    /// Whether nothing has followed it.
    pub is_latest: bool,
    /// What was written, and the version by which a copy finds it even now. A deletion has none.
    pub object: Option<(Node, Bytes)>,
}

/// Where a listing of revisions goes on.
#[derive(Debug, Clone)]
pub struct HistoryCursor {
    pub(crate) markers: Markers,
    pub(crate) paging: Paging,
}

/// Revisions by key, and the newest of each key first.
#[derive(Debug)]
pub struct HistoryPage {
    /// Those of the last key may continue on the next page.
    pub revisions: Vec<Revision>,
    /// `None` at the end.
    pub next: Option<HistoryCursor>,
}
