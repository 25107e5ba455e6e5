//! Connects to one source of a dataset, and lists and looks up paths in it.
//!
//! A *mount* here is an entry in a dataset's definition, which attaches a source at a path. The
//! *origin* is the storage behind the source, and a *locator* is the opaque handle by which its
//! backend finds a file.

use super::CONCURRENT_LISTINGS;
use crate::data_path::{Sources, names, show};
use efc_backend::DynBackend;
use efc_catalog::snapshot::open_tree;
use efc_catalog::{Catalog, Walker};
use efc_client::cluster::ClusterView;
use efc_client::peers::{Peers, PeersOptions};
use efc_client::ring::RingWatch;
use efc_common::id::SourceId;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use efc_source::ConnectedSource;
use efc_source::spec::Submount;
use std::sync::Arc;
use std::time::Duration;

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
        let peers = source.peers(ring.clone(), cluster.me.clone(), PeersOptions::for_management());
        let mut backend = source.origin.backend.clone();
        if let Some(wanted) = &sources.snapshot {
            let text = "the masters do not know the snapshots of a URL; name the URL itself, or use a dataset";
            let dataset = sources.dataset.as_ref().ok_or_else(|| Error::new(Kind::Unsupported, text))?;
            let snapshot = cluster.master.get_snapshot(&dataset.name, wanted).await?;
            backend = open_tree(&snapshot, &source.mounted.spec, &source.origin, Some(&peers)).await?;
        }
        Ok(Arc::new(DatasetSource {
            path: names(&place.path),
            id,
            catalog: Catalog::shared(backend.clone(), &peers, false),
            backend,
            peers,
            pin: place.mounted.cache.pin,
        }))
    }

    pub(super) fn walker(&self) -> Walker<'_> {
        // The files may have just been written, so no cached listing will do.
        Walker { catalog: &self.catalog, max_age: Duration::ZERO, concurrency: CONCURRENT_LISTINGS }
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
