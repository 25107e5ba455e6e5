//! Assembles the components that serve one source.
//!
//! [`RunningSource`] combines a source's backend, its cluster connections and the file system that
//! uses both. After a crash or an upgrade, it starts from the state of the previous process.

use crate::ConnectedSource;
use crate::cluster::{ClusterLink, MountCluster};
use crate::export;
use crate::live::{LiveOptions, LiveTargets};
use crate::resolve::{Resolved, default_consistency, follows_cluster, resolve};
use crate::snapshot::MountedSnapshot;
use crate::spec::{MountSpec, Submount};
use efc_backend::DynBackend;
use efc_backend::connect::Connected;
use efc_client::peers::Peers;
use efc_common::id::ContentId;
use efc_common::node::{Attr, Node};
use efc_common::policy::Consistency;
use efc_common::source::{SourceKind, SourceSpec};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_vfs::{Config, Downstream, Failover, Origin, PassthroughMode, Vfs};
use futures::future::join_all;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for a source's tasks to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The mount or the gateway that starts a source.
pub struct SourceUser<'a> {
    /// What it serves.
    pub spec: &'a MountSpec,
    /// The consistency that [`resolve`] has chosen.
    pub consistency: Consistency,
    /// Its cluster.
    pub cluster: &'a MountCluster,
    /// The path at which the source appears.
    pub mountpoint: &'a Path,
    /// The path by which people know that place.
    pub shown_path: &'a Path,
    /// The number of sources that share the process's memory budget.
    pub source_count: u64,
    /// The cache that the source keeps valid.
    pub downstream: Arc<dyn Downstream>,
}

impl SourceUser<'_> {
    /// Returns a number that only this source of this mount has, in all of its processes.
    fn lock_client(&self) -> u128 {
        let key = self.cluster.remembered.owner_key().to_le_bytes();
        let place = self.mountpoint.strip_prefix(&self.spec.mountpoint).unwrap_or(self.mountpoint);
        u128::from_le_bytes(ContentId::of(&[b"locks", &key, place.as_os_str().as_encoded_bytes()]).0)
    }

    fn config(&self, kind: SourceKind) -> Config {
        let options = &self.spec.options;
        // An embedded cluster has no other mounts and no volumes. Tenants get no leases.
        let is_shared = !options.masters.is_empty();
        let revalidates_sooner = kind.is_nas() && self.consistency != Consistency::Immutable;
        let own = self.cluster.trust.own();
        let is_tenant = own.as_ref().is_some_and(|own| own.is_tenant());
        let follows = follows_cluster(options, self.consistency);
        let is_live_nas = revalidates_sooner && options.snapshot.is_none();
        let has_cluster_locks = is_shared && (self.consistency.is_strict() || follows && !is_tenant);
        let is_alone = !is_shared && self.consistency.is_strict() && !options.skips_cto;
        let is_close_to_open = matches!(self.consistency, Consistency::CloseToOpen(_));
        let config = Config {
            asks_at_open: is_live_nas && (is_alone && options.read_write || is_close_to_open),
            lock_client: is_live_nas.then(|| self.lock_client()),
            needs_lock_server: is_live_nas && !has_cluster_locks && !options.allows_local_locks,
            lease_space: None,
            consistency: self.consistency,
            outlasts_masters: false,
            // Only a cluster with certificates has tenants.
            tells_changes: options.read_write && is_shared && own.is_some(),
            watches_changes: follows && own.is_some(),
            ttl_min: if revalidates_sooner { options.ttl_min } else { Duration::MAX },
            read_write: options.read_write,
            writeback: options.writeback,
            write_replicas: options.write_replicas,
            is_sync: options.is_sync,
            checks_permissions: options.default_permissions,
            uses_acls: options.acls,
            protects_open_files: is_shared && !is_tenant,
            has_volumes: is_shared,
            workers_only: options.workers_only,
            ownership: options.ownership.clone(),
            memory_bytes: options.memory_bytes / self.source_count,
            staging_dir: options.staging_dir(),
            staging_bytes: options.staging_bytes,
            readahead_bytes: options.readahead_bytes,
            read_timeout: options.read_timeout,
            record: options.record.clone(),
            replay: options.replay.clone(),
            // The kernel refuses an image on a file system that passes files through.
            passthrough: if options.erofs { PassthroughMode::Off } else { options.passthrough },
        };
        if follows && !is_tenant { config.following_cluster() } else { config }
    }
}

/// A running source.
pub struct RunningSource {
    /// Its file system.
    pub vfs: Vfs,
    /// The kind of its origin.
    pub kind: SourceKind,
    /// The URL of its top directory at the origin.
    pub url: String,
    /// The source as it was started.
    pub spec: SourceSpec,
    /// The snapshot that it shows, if any.
    pub snapshot: Option<Arc<MountedSnapshot>>,
    /// Its changeable options.
    pub live: Arc<LiveOptions>,
    /// Its connections to the cluster.
    pub cluster: ClusterLink,
    /// Its background work.
    pub tasks: TaskGroup,
    /// The repository, if the source names a branch or a tag of one.
    branch: Option<DynBackend>,
    /// The origin itself, unless only the workers may ask it.
    origin: Option<Connected>,
}

/// Returns the top directory of the commit that `spec` names, if the workers have its listing.
async fn cached_commit(spec: &SourceSpec, workers: &Peers) -> Option<Node> {
    let locator = format!("{}/{}", spec.named_commit()?, spec.path).into();
    let listing = workers.list_within(&locator, Duration::MAX, 0, (u32::MAX, false)).await.ok()?;
    let attr = Attr::prefix(listing.entries.iter().next()?.node.attr.mtime);
    tracing::warn!(source = spec.url(), "the Hub does not answer; only what is cached can be read");
    Some(Node { locator, version: Default::default(), attr })
}

impl RunningSource {
    /// Starts a source. Call [`Vfs::begin`] next.
    ///
    /// # Errors
    /// Fails if the options are invalid, or if the origin or the masters return an error.
    pub async fn start(user: SourceUser<'_>, source: ConnectedSource, failover: Option<Failover>) -> Result<Self> {
        let tasks = TaskGroup::new();
        Self::start_with(user, source, failover, tasks.clone()).await.inspect_err(|_| tasks.cancel())
    }

    async fn start_with(
        user: SourceUser<'_>,
        mut source: ConnectedSource,
        mut failover: Option<Failover>,
        tasks: TaskGroup,
    ) -> Result<Self> {
        let kind = source.mounted.spec.kind;
        let url = source.mounted.spec.url();
        let options = &user.spec.options;
        let is_successor = failover.as_ref().is_some_and(|f| f.inherited.nodes.is_some());
        let export = export::settle(&mut source, user.cluster, options, is_successor).await?;
        let config = Config { lease_space: export.as_ref().map(|export| export.lease_space), ..user.config(kind) };
        let resumes = is_successor && !config.needs_masters();
        let locations = config.location_bytes();
        let mut cluster =
            ClusterLink::new(user.cluster, options, &source, user.shown_path, locations, resumes, &tasks).await?;
        cluster.master = cluster.master.with_export(export.map_or_default(|export| export.to_string()));
        let ConnectedSource { mounted, origin, root } = source;
        let snapshot = match &options.snapshot {
            Some(wanted) => {
                let remembered = user.cluster.remembered.clone();
                let origin = origin.clone();
                let opening = MountedSnapshot::open(
                    user.spec,
                    user.mountpoint,
                    remembered,
                    wanted,
                    &mounted.spec,
                    origin,
                    &cluster,
                );
                Some(opening.await?)
            }
            None => None,
        };
        let spec = mounted.spec.clone();
        let own_origin = (!options.workers_only).then(|| origin.clone());
        let Connected { backend, tree, objects, signer, .. } = origin;
        if let Some(signer) = &signer {
            tracing::info!(source = url, credentials = signer.identity(), "chose the credentials");
        }
        let branch = (kind == SourceKind::Hub && root.is_some()).then(|| backend.clone());
        let origin = match root {
            Some(root) => Origin { spec, root, backend, tree, objects },
            None => {
                let backend = snapshot.as_ref().map_or(backend, |snapshot| snapshot.backend.clone());
                let root = match backend.root().await {
                    Err(e) if e.is(Kind::Timeout) => cached_commit(&spec, &cluster.peers).await.ok_or(e)?,
                    root => root?,
                };
                Origin { spec, root, backend, tree: None, objects: None }
            }
        };
        match &snapshot {
            Some(snapshot) => snapshot.keep_session(&cluster, &tasks),
            None if config.takes_leases(&origin) => {}
            None => cluster.keep_session(&tasks),
        }
        if let Some(failover) = &mut failover
            && options.erofs
        {
            // The kernel knows none of the predecessor's inodes.
            failover.inherited = Default::default();
        }
        let has_staging = config.read_write && origin.objects.is_some();
        let peers = cluster.peers.clone();
        let members =
            efc_vfs::Cluster { peers: peers.clone(), masters: Some((cluster.master.clone(), cluster.who.clone())) };
        let vfs = Vfs::new(&config, origin, members, user.downstream, failover, &tasks).await?;
        let targets = LiveTargets { vfs: vfs.clone(), has_staging, peers, signer, sizes: user.cluster.sizes() };
        let spec = mounted.spec.clone();
        let remembered = user.cluster.remembered.clone();
        let live = Arc::new(LiveOptions::new(user.spec, mounted, user.source_count, targets, remembered));
        let following = live.clone();
        let master = cluster.master.clone();
        tasks.spawn(async move { following.follow_dataset(master).await });
        let sharing = live.clone();
        tasks.spawn(async move { sharing.share_keys().await });
        Ok(RunningSource { vfs, kind, url, spec, snapshot, live, cluster, tasks, branch, origin: own_origin })
    }

    /// Starts all sources of `spec` for a user that caches nothing and has no successor. Returns
    /// each with its path in the dataset, such as `/` or `/a/b`.
    ///
    /// # Errors
    /// Fails in the same cases as a mount.
    pub async fn start_all(spec: &MountSpec, cluster: &MountCluster) -> Result<Vec<(String, RunningSource)>> {
        let cluster = &cluster.for_another();
        let options = &spec.options;
        let mountpoint = &*spec.mountpoint;
        let Resolved { tree, mut consistency, .. } = resolve(&spec.parsed_source, options, &cluster.remembered).await?;
        if options.consistency.is_none() && !options.masters.is_empty() {
            // Its clients expect to read what any writer has just written.
            let is_tenant = cluster.trust.own().is_some_and(|own| own.is_tenant());
            consistency = default_consistency(Some(consistency), true, is_tenant);
        }
        let places = tree.into_submounts();
        let mut started = Vec::<(String, RunningSource)>::new();
        let source_count = places.len() as u64;
        for Submount { path, mounted, .. } in places {
            let shown_path = mountpoint;
            let downstream = Arc::new(());
            let user = SourceUser { spec, consistency, cluster, mountpoint, shown_path, source_count, downstream };
            match async { Self::start(user, ConnectedSource::new(mounted, options, false).await?, None).await }.await {
                Ok(source) => {
                    source.vfs.begin();
                    started.push((path, source));
                }
                Err(e) => {
                    // Nothing has been written yet.
                    join_all(started.iter().map(|(_, source)| source.shut_down())).await;
                    return Err(e);
                }
            }
        }
        Ok(started)
    }

    /// Returns whether this is an NFS export that is used over version 4.
    pub fn is_nfs4(&self) -> bool {
        self.kind.is_nas() && efc_backend::is_version_4(&self.vfs.root().locator)
    }

    /// Returns the name of the dataset, or the URL of the source.
    pub fn dataset(&self) -> &str {
        &self.cluster.who.dataset
    }

    /// Names the snapshot or the commit that a new mount would show, if this source shows another.
    ///
    /// # Errors
    /// Fails if the masters or the origin cannot tell.
    pub async fn newer_version(&self) -> Result<Option<String>> {
        if let Some(snapshot) = &self.snapshot {
            return Ok(snapshot.newer().await?.map(|newer| format!("{}@{}", newer.name, newer.digest)));
        }
        let Some(repository) = &self.branch else { return Ok(None) };
        // Every locator of a repository starts with its commit.
        let top = repository.root().await?.locator;
        Ok((top != self.vfs.root().locator).then(|| top.escape_ascii().to_string()))
    }

    /// Sends the origin one request, and returns why that fails or gets no answer `within` a time.
    pub async fn probe_origin(&self, within: Duration) -> Option<Error> {
        let origin = self.origin.as_ref()?;
        let begun = std::time::Instant::now();
        match tokio::time::timeout(within, origin.backend.root()).await {
            Ok(answer) => answer.err(),
            Err(_) => origin.counters.failure_since(begun).or_else(|| {
                let silence = Error::new(Kind::Timeout, format!("no answer within {} s", within.as_secs()));
                (!origin.throttle.is_holding_back()).then_some(silence)
            }),
        }
    }

    /// Flushes the source, ends its session and stops it.
    ///
    /// # Errors
    /// See [`Vfs::shut_down`].
    pub async fn shut_down(&self) -> Result<()> {
        let flushed = self.vfs.shut_down().await;
        self.stop().await;
        flushed
    }

    /// Stops the source's background tasks. Reads in flight are abandoned, because nothing waits
    /// for their replies any more.
    pub async fn stop(&self) {
        self.tasks.shutdown(STOP_TIMEOUT).await;
    }
}
