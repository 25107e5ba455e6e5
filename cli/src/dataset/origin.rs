//! Connects to one source of a dataset, and lists and looks up paths in it.
//!
//! A *mount* here is an entry in a dataset's definition, which attaches a source at a path. The
//! *origin* is the storage behind the source, and a *locator* is the opaque handle by which its
//! backend finds a file.

use super::CONCURRENT_LISTINGS;
use crate::data_path::{Sources, names, show};
use efc_backend::DynBackend;
use efc_backend::connect::Connected;
use efc_catalog::snapshot::SnapshotBackend;
use efc_catalog::{Catalog, Walker};
use efc_client::cluster::ClusterView;
use efc_client::peers::{Peers, PeersOptions};
use efc_client::ring::RingWatch;
use efc_common::id::SourceId;
use efc_common::node::Node;
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result};
use efc_proto::control::Snapshot;
use efc_source::ConnectedSource;
use efc_source::snapshot::open_index;
use efc_source::spec::Submount;
use std::sync::Arc;
use std::time::Duration;

const INDEX_CACHE_BYTES: u64 = 32 << 20;

/// One source of a dataset, with connections to its origin and to the workers that cache it.
pub(crate) struct DatasetSource {
    /// The path at which the source appears in the dataset.
    pub(crate) path: Vec<Vec<u8>>,
    /// The id under which the workers cache this source.
    pub(crate) id: SourceId,
    /// The client for the origin.
    pub(crate) backend: DynBackend,
    /// The client for the workers.
    pub(crate) peers: Peers,
    /// Lists through the workers, or at the origin if none responds.
    pub(crate) catalog: Catalog,
    /// Whether the dataset's policy requires pinning the files that a warm-up loads.
    pub(crate) pin: bool,
    /// The maximum age of a cached listing under the dataset's consistency setting.
    pub(super) max_age: Duration,
}

/// Returns the tree of a snapshot of `source`, whose index is read through `workers` if possible.
///
/// # Errors
/// Fails if the index cannot be read.
pub(crate) async fn open_snapshot(
    snapshot: &Snapshot,
    source: &SourceSpec,
    origin: &Connected,
    workers: Option<&Peers>,
) -> Result<Arc<SnapshotBackend>> {
    let index = open_index(snapshot, None, source, origin, workers, INDEX_CACHE_BYTES).await?;
    Ok(SnapshotBackend::new(index, origin.backend.clone()))
}

impl DatasetSource {
    /// Connects to the origin of one of `sources`. Its names come from their snapshot, if any.
    ///
    /// # Errors
    /// Fails if the backend rejects the options or credentials.
    pub(crate) async fn open(
        cluster: &ClusterView,
        ring: &Arc<RingWatch>,
        sources: &Sources,
        place: &Submount,
    ) -> Result<Arc<DatasetSource>> {
        let mut mounted = place.mounted.clone();
        // Workers compare the path of a tenant's source with that of its dataset.
        if sources.snapshot.is_some() || sources.dataset.is_none() {
            mounted.spec.path = mounted.spec.canonical_path();
        }
        if sources.snapshot.is_some() {
            mounted.spec.allow_old_versions();
        }
        let id = mounted.spec.cache_id();
        let source = ConnectedSource::for_command(mounted).await?;
        let peers = source.peers(ring.clone(), cluster.me.clone(), PeersOptions::default());
        let mut backend = source.origin.backend.clone();
        if let Some(wanted) = &sources.snapshot {
            let text = "the masters do not know the snapshots of a URL; name the URL itself, or use a dataset";
            let dataset = sources.dataset.as_ref().ok_or_else(|| Error::new(Kind::Unsupported, text))?;
            let snapshot = cluster.master.get_snapshot(&dataset.name, wanted).await?;
            backend = open_snapshot(&snapshot, &source.mounted.spec, &source.origin, Some(&peers)).await?;
        }
        Ok(Arc::new(DatasetSource {
            path: names(&place.path),
            id,
            catalog: Catalog::shared(backend.clone(), &peers, false),
            backend,
            peers,
            pin: place.mounted.cache.pin,
            max_age: sources.consistency.ttl(),
        }))
    }

    pub(super) fn walker(&self) -> Walker<'_> {
        Walker { catalog: &self.catalog, max_age: self.max_age, concurrency: CONCURRENT_LISTINGS }
    }

    /// Looks up the path `parts`, relative to the root of the source.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] with the path up to the first missing component.
    pub(crate) async fn resolve(&self, parts: &[Vec<u8>]) -> Result<Node> {
        let mut node = self.backend.root().await?;
        for (i, part) in parts.iter().enumerate() {
            node = self.backend.lookup(&node.locator, part).await.map_err(|e| lookup_error(e, &parts[..=i]))?;
        }
        Ok(node)
    }
}

/// Rewrites a lookup error so that it names the path.
pub(super) fn lookup_error(e: Error, parts: &[Vec<u8>]) -> Error {
    match e.kind() {
        Kind::NotFound => Error::new(Kind::NotFound, format!("there is no {} at the origin", show(parts))),
        Kind::NotADirectory => {
            Error::new(Kind::NotADirectory, format!("a parent of {} is not a directory", show(parts)))
        }
        _ => e,
    }
}
