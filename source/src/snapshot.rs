//! Chooses the snapshot that a mount shows, and keeps it from being deleted meanwhile.
//!
//! The kernel caches a snapshot's names for ever. A successor must therefore show the same one,
//! even if `latest` has moved on.

use crate::cluster::ClusterLink;
use crate::dirs::default_data_dir;
use crate::remembered::Remembered;
use crate::review::require_objects;
use crate::spec::{MountSpec, SourceArg};
use efc_backend::connect::Connected;
use efc_catalog::snapshot::{
    Checksums, Index, IndexStore, Manifest, SnapshotBackend, SnapshotBuilder, index_store, open_index,
};
use efc_client::lease::SessionIdentity;
use efc_client::master::MasterClient;
use efc_client::peers::Peers;
use efc_common::snapshot::{AUTO, LATEST, join, of_url};
use efc_common::source::{SecretRef, SourceSpec};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::control::Snapshot;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::{Mutex, watch};
use tracing::{info, warn};

/// The pages of the index may take 1/N of the mount's memory budget.
const MEMORY_SHARE: u64 = 8;
/// The name of the snapshot that `snapshot=auto` creates.
const FIRST: &str = "first";

/// Finds the snapshots of one source.
struct Finder {
    wanted: String,
    /// Set if the masters know the snapshots.
    dataset: Option<String>,
    source: SourceSpec,
    origin: Connected,
    /// From the option `index`.
    location: Option<SourceSpec>,
    /// Holds the index of `snapshot=auto` if the source is read-only.
    private_dir: PathBuf,
    peers: Peers,
    master: MasterClient,
    memory_bytes: u64,
    reads_acls: bool,
}

impl Finder {
    async fn store(&self, location: Option<SourceSpec>) -> Result<Arc<IndexStore>> {
        index_store(&self.source, &self.origin, location.or(self.location.clone()), Some(&self.peers)).await
    }

    async fn find(&self) -> Result<Snapshot> {
        if let Some(dataset) = &self.dataset {
            return self.master.get_snapshot(dataset, &self.wanted).await;
        }
        let wanted = if self.wanted == AUTO { LATEST } else { &self.wanted };
        self.store(None).await?.find(wanted).await?.to_wire(None)
    }

    async fn find_or_create(&self) -> Result<Snapshot> {
        match self.find().await {
            Err(e) if self.wanted == AUTO && (e.is(Kind::NotFound) || e.is(Kind::PermissionDenied)) => {}
            found => return found,
        }
        require_objects(&self.source, &self.origin, &self.origin.backend.root().await?).await?;
        info!(source = self.source.url(), "the source has no snapshot yet, so this mount creates one");
        let refusal = match self.create(None).await {
            // Another mount was faster.
            Err(e) if e.is(Kind::AlreadyExists) => return self.find().await,
            Err(e) if e.context("index").is_some() => e,
            created => return created,
        };
        warn!(reason = %refusal, "keeping a private index, which each new mount builds again");
        fs_err::create_dir_all(&self.private_dir)?;
        let url = format!("file://{}", self.private_dir.display());
        let private = SourceSpec::parse(&url, Default::default(), SecretRef::Env)?;
        self.store(Some(private.clone())).await?.delete("", FIRST).await?;
        self.create(Some(private)).await
    }

    async fn create(&self, location: Option<SourceSpec>) -> Result<Snapshot> {
        let source = &self.source;
        let origin = &self.origin;
        let store = &self.store(location.clone()).await?;
        let workers = Some(&self.peers);
        let progress = &Default::default();
        let reads_acls = self.reads_acls;
        let checksums = Checksums::IfQuick;
        let builder =
            SnapshotBuilder { source, origin, workers, store, shares_pages: false, reads_acls, checksums, progress };
        builder.build("", FIRST).await?.to_wire(location.as_ref())
    }

    async fn open(&self, snapshot: &Snapshot) -> Result<Index> {
        let bytes = self.memory_bytes / MEMORY_SHARE;
        let index =
            open_index(snapshot, self.location.clone(), &self.source, &self.origin, Some(&self.peers), bytes).await?;
        let Manifest { name, digest, files, hidden, .. } = index.manifest();
        info!(name, digest, files, "showing a snapshot");
        if *hidden > 0 {
            warn!(name, hidden, "the snapshot lacks names of its source; create a new one");
        }
        Ok(index)
    }
}

/// The snapshot of a running mount.
pub struct MountedSnapshot {
    /// Its tree.
    pub backend: Arc<SnapshotBackend>,
    finder: Finder,
    remembered: Arc<Remembered>,
    /// The name of the snapshot.
    name: watch::Sender<String>,
    is_view: bool,
    moving: Mutex<()>,
}

impl MountedSnapshot {
    /// Opens the snapshot `wanted` of `source`, or the one that a predecessor has shown.
    pub(crate) async fn open(
        spec: &MountSpec,
        mountpoint: &Path,
        remembered: Arc<Remembered>,
        wanted: &str,
        source: &SourceSpec,
        origin: Connected,
        cluster: &ClusterLink,
    ) -> Result<Arc<MountedSnapshot>> {
        let options = &spec.options;
        let is_of_dataset = matches!(spec.parsed_source, SourceArg::Dataset { .. }) && wanted != AUTO;
        let finder = Finder {
            wanted: wanted.into(),
            dataset: is_of_dataset.then(|| cluster.who.dataset.clone()),
            source: source.clone(),
            origin,
            location: options.index.as_ref().map(|url| IndexStore::location(source, url)).transpose()?,
            private_dir: options.data_dir.clone().unwrap_or_else(|| default_data_dir(mountpoint)),
            peers: cluster.peers.clone(),
            master: cluster.master.clone(),
            memory_bytes: options.memory_bytes,
            reads_acls: options.acls,
        };
        let snapshot = match remembered.snapshot() {
            Some(snapshot) => snapshot,
            None => finder.find_or_create().await?,
        };
        let backend = SnapshotBackend::new(finder.open(&snapshot).await?, finder.origin.backend.clone());
        remembered.keep_snapshot(&snapshot)?;
        let name = watch::Sender::new(snapshot.name);
        let is_view = options.erofs;
        Ok(Arc::new(MountedSnapshot { backend, finder, remembered, name, is_view, moving: Mutex::default() }))
    }

    /// Returns the URL of the source with the snapshot's name, and the snapshot's digest.
    pub fn describe(&self) -> (String, String) {
        let index = self.backend.index();
        (join(&self.finder.source.url(), &index.manifest().name), index.manifest().digest.clone())
    }

    /// Returns the snapshot that a new mount with the same options would show, if it is another.
    pub(crate) async fn newer(&self) -> Result<Option<Snapshot>> {
        let latest = match self.finder.wanted.as_str() {
            LATEST => self.finder.find().await?,
            AUTO => match self.finder.find().await {
                // This mount's index is private.
                Err(e) if e.is(Kind::NotFound) || e.is(Kind::PermissionDenied) && self.is_private() => return Ok(None),
                found => found?,
            },
            _ => return Ok(None),
        };
        Ok(Some(latest).filter(|latest| self.remembered.snapshot().as_ref() != Some(latest)))
    }

    /// Returns whether `snapshot=auto` has had to keep the index on this host.
    fn is_private(&self) -> bool {
        self.remembered.snapshot().is_some_and(|shown| !shown.index_json.is_empty())
    }

    /// Moves to the latest snapshot, if the mount asks for that. The caller then invalidates all
    /// names.
    ///
    /// # Errors
    /// Fails if that snapshot cannot be opened, or if the mount is an EROFS view.
    pub async fn advance(&self) -> Result<()> {
        let _alone = self.moving.lock().await;
        let Some(latest) = self.newer().await? else { return Ok(()) };
        if self.is_view {
            let text = format!("an EROFS view cannot change; mount the snapshot `{}` by its name", latest.name);
            return Err(Error::new(Kind::Unsupported, text));
        }
        let index = self.finder.open(&latest).await?;
        self.remembered.keep_snapshot(&latest)?;
        self.backend.replace(index);
        self.name.send_replace(latest.name);
        Ok(())
    }

    /// Keeps a session that names the current snapshot, until `tasks` stop.
    pub(crate) fn keep_session(&self, cluster: &ClusterLink, tasks: &TaskGroup) {
        let who = cluster.who.clone();
        let master = cluster.master.clone();
        let mut name = self.name.subscribe();
        let group = tasks.clone();
        // Only `auto` mounts a dataset with a snapshot that belongs to its URL.
        let is_of_url = self.finder.dataset.is_none() && !who.dataset.contains("://");
        tasks.spawn_graceful(async move {
            while !group.is_stopped() {
                let shown = name.borrow_and_update().clone();
                let dataset = join(&who.dataset, &if is_of_url { of_url(&shown) } else { shown });
                let session = TaskGroup::new();
                let end = async {
                    tokio::select! {
                        Ok(()) = name.changed() => {}
                        () = group.stopped() => {}
                    }
                    session.cancel();
                };
                tokio::join!(
                    SessionIdentity { dataset, ..who.clone() }.keep_session(master.clone(), session.clone()),
                    end
                );
            }
        });
    }
}
