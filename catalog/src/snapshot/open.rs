//! Opens the index of a snapshot that the masters or a store have described.

use super::{Index, IndexStore, Manifest, SnapshotBackend};
use efc_backend::connect::Connected;
use efc_client::peers::Peers;
use efc_common::Result;
use efc_common::source::SourceSpec;
use efc_proto::control::Snapshot;
use std::sync::Arc;

/// The cache for the index of a snapshot that is only walked.
const WALK_CACHE_BYTES: u64 = 32 << 20;

/// Returns the store of a source's index, which is at `location` or else in the source itself.
///
/// # Errors
/// See [`IndexStore::new`].
pub async fn index_store(
    source: &SourceSpec,
    origin: &Connected,
    mut location: Option<SourceSpec>,
    workers: Option<&Peers>,
) -> Result<Arc<IndexStore>> {
    // Credentials that a dataset cannot hold are this process's own.
    if let Some(same) = location.as_mut().filter(|l| l.kind == source.kind && !source.secret.is_recordable()) {
        same.secret = source.secret.clone();
    }
    IndexStore::new(source, origin, location, workers).await
}

/// Opens the index of a snapshot of `source`, and caches up to `bytes` of it. It is read through
/// `workers` if possible. `location` is for a snapshot that names none.
///
/// # Errors
/// Fails if the index cannot be read.
pub async fn open_index(
    snapshot: &Snapshot,
    location: Option<SourceSpec>,
    source: &SourceSpec,
    origin: &Connected,
    workers: Option<&Peers>,
    bytes: u64,
) -> Result<Index> {
    let (manifest, own) = Manifest::from_wire(snapshot)?;
    Index::open(index_store(source, origin, own.or(location), workers).await?, source.clone(), manifest, bytes).await
}

/// Returns the tree of a snapshot of `source`, for a command or a job.
///
/// # Errors
/// See [`open_index`].
pub async fn open_tree(
    snapshot: &Snapshot,
    source: &SourceSpec,
    origin: &Connected,
    workers: Option<&Peers>,
) -> Result<Arc<SnapshotBackend>> {
    let index = open_index(snapshot, None, source, origin, workers, WALK_CACHE_BYTES).await?;
    Ok(SnapshotBackend::new(index, origin.backend.clone()))
}
