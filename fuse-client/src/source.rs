//! Assembles the components that serve one source of a mount.
//!
//! A source is a directory tree at an origin. [`Source`] combines its backend, its cluster
//! connections and the file system that uses both. A mount has one source or several (see
//! [`crate::multi_source`]), each of which runs from [`Source::start`] to [`Source::stop`].
//!
//! After a crash or an upgrade, a source starts from the state that the previous mount process (the
//! predecessor) stored with the supervisor.

use crate::cluster::{ClusterLink, MountCluster};
use crate::fuse::{FuseFs, ImageFs, KernelCache, SourceKeeper, report_resent};
use crate::kernel::{DuplicateRequestCache, NodeSpace};
use crate::live::{LiveOptions, LiveTargets};
use crate::options::MountOptions;
use crate::snapshot::MountedSnapshot;
use crate::spec::{MountSpec, ResolvedSource};
use crate::supervisor::{SourceLink, SupervisorLink};
use efc_backend::connect::{Connected, connect_counted};
use efc_backend::object::Signer;
use efc_common::Result;
use efc_common::node::Node;
use efc_common::policy::Consistency;
use efc_common::source::SourceKind;
use efc_common::task::TaskGroup;
use efc_vfs::{Config, Failover, Image, InheritedSource, Origin, Vfs};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for a source's tasks to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const FOR_EVER: &str = "3650d";

/// A source that is connected to its origin but not yet served.
pub(crate) struct ConnectedSource {
    mounted: ResolvedSource,
    connected: Connected,
    /// The top directory at the origin. A snapshot has its own, and spares the origin the request.
    root: Option<Node>,
}

impl ConnectedSource {
    /// Connects to the origin and fetches the root directory. A source that `resumes` an earlier
    /// mount process waits for revoked keys to be replaced, as that process would have done.
    ///
    /// # Errors
    /// Fails if an option or credential is invalid, or with the origin's error.
    pub(crate) async fn new(
        mut mounted: ResolvedSource,
        options: &MountOptions,
        resumes: bool,
    ) -> Result<ConnectedSource> {
        // Workers keep the usual limit. When they give up, this process reads for itself.
        let mut own = mounted.spec.clone();
        own.options.extend(own.is_hard().then(|| ("retry_timeout".into(), FOR_EVER.into())));
        let connected = connect_counted(&own, mounted.keys.as_ref()).await?;
        connected.signer.iter().filter(|_| resumes).for_each(Signer::assume_accepted);
        let root = if options.snapshot.is_none() { Some(connected.backend.root().await?) } else { None };
        if let Some(signer) = &connected.signer {
            mounted.keys = signer.keys_to_send().await?;
        }
        Ok(ConnectedSource { mounted, connected, root })
    }

    pub(crate) fn is_local(&self) -> bool {
        self.mounted.spec.kind.is_local()
    }
}

/// The settings and shared components that a source gets from its mount.
pub(crate) struct SourceContext<'a> {
    pub(crate) spec: &'a MountSpec,
    pub(crate) consistency: Consistency,
    pub(crate) cluster: &'a MountCluster,
    pub(crate) supervisor: Option<Arc<SupervisorLink>>,
    /// The duplicate request cache of the FUSE connection, if failover is enabled.
    pub(crate) duplicates: Option<Arc<DuplicateRequestCache>>,
    /// The path at which the source appears.
    pub(crate) mountpoint: &'a Path,
    pub(crate) space: NodeSpace,
    /// The number of sources that share the process's memory budget.
    pub(crate) source_count: u64,
}

impl SourceContext<'_> {
    fn config(&self, kind: SourceKind) -> Config {
        let options = &self.spec.options;
        let shared = || crate::dirs::system_or_own("/var/tmp/efc", "staging");
        let default = || options.data_dir.as_ref().map_or_else(shared, |d| d.join("staging"));
        // An embedded cluster has no other mounts and no volumes. Tenants get no leases.
        let is_shared = !options.masters.is_empty();
        let revalidates_sooner = kind.is_nas() && self.consistency != Consistency::Immutable;
        Config {
            consistency: self.consistency,
            ttl_min: if revalidates_sooner { options.ttl_min } else { Duration::MAX },
            read_write: options.read_write,
            writeback: options.writeback,
            write_replicas: options.write_replicas,
            is_sync: options.is_sync,
            checks_permissions: options.default_permissions,
            uses_acls: options.acls,
            protects_open_files: is_shared && !self.cluster.trust.own().is_some_and(|own| own.is_tenant()),
            has_volumes: is_shared,
            workers_only: options.workers_only,
            ownership: options.ownership.clone(),
            memory_bytes: options.memory_bytes / self.source_count,
            staging_dir: options.staging.clone().unwrap_or_else(default),
            staging_bytes: options.staging_bytes,
            readahead_bytes: options.readahead_bytes,
            read_timeout: options.read_timeout,
            record: options.record.clone(),
            replay: options.replay.clone(),
        }
    }

    fn failover(&self, inherited: InheritedSource) -> Option<Failover> {
        let supervisor = SourceLink::new(self.supervisor.clone()?, self.space);
        let keeper = SourceKeeper { supervisor, duplicates: self.duplicates.clone()?, space: self.space };
        Some(Failover { keeper: Arc::new(keeper), inherited })
    }
}

/// A running source.
pub(crate) struct Source {
    pub(crate) vfs: Vfs,
    pub(crate) fs: Arc<FuseFs>,
    pub(crate) snapshot: Option<Arc<MountedSnapshot>>,
    /// With `erofs`, this answers the kernel instead of `fs`.
    pub(crate) image: Option<Arc<ImageFs>>,
    pub(crate) live: Arc<LiveOptions>,
    pub(crate) cluster: ClusterLink,
    tasks: TaskGroup,
}

impl Source {
    /// Starts serving a source. After a takeover, `saved` holds the predecessor's state.
    ///
    /// The source receives no requests until [`FuseFs::set_session`] has been called.
    ///
    /// # Errors
    /// Fails if the options are invalid, or if the origin or the masters return an error.
    pub(crate) async fn start(
        context: SourceContext<'_>,
        opened: ConnectedSource,
        saved: Option<InheritedSource>,
    ) -> Result<Source> {
        let tasks = TaskGroup::new();
        let started = Self::start_with(context, opened, saved.unwrap_or_default(), tasks.clone()).await;
        if started.is_err() {
            tasks.cancel();
        }
        started
    }

    async fn start_with(
        context: SourceContext<'_>,
        ConnectedSource { mounted, connected, root }: ConnectedSource,
        mut saved: InheritedSource,
        tasks: TaskGroup,
    ) -> Result<Source> {
        let (config, at, is_successor) = (context.config(mounted.spec.kind), context.mountpoint, saved.nodes.is_some());
        let (options, resumes) = (&context.spec.options, is_successor && !config.consistency.is_strict());
        let cluster =
            ClusterLink::new(context.cluster, options, &mounted, at, config.location_bytes(), resumes, &tasks).await?;
        let snapshot = match &options.snapshot {
            Some(wanted) => {
                let (remembered, origin) = (context.cluster.remembered.clone(), (&mounted.spec, connected.clone()));
                Some(MountedSnapshot::open((context.spec, at), remembered, wanted, origin, &cluster).await?)
            }
            None => None,
        };
        let (spec, Connected { backend, tree, objects, signer, limits, .. }) = (mounted.spec.clone(), connected);
        let origin = match root {
            Some(root) => Origin { spec, root, backend, tree, objects },
            None => {
                let backend = snapshot.as_ref().map_or(backend, |snapshot| snapshot.backend.clone());
                Origin { spec, root: backend.root().await?, backend, tree: None, objects: None }
            }
        };
        match &snapshot {
            Some(snapshot) => snapshot.keep_session(&cluster, &tasks),
            None if config.takes_leases(&origin) => {}
            None => cluster.keep_session(&tasks),
        }
        if options.erofs {
            // The kernel knows none of the predecessor's inodes.
            saved = InheritedSource::default();
        }
        let has_staging = config.read_write && origin.objects.is_some();
        let (peers, kernel) = (cluster.peers.clone(), Arc::new(KernelCache::new(context.space, at.into())));
        let members =
            efc_vfs::Cluster { peers: peers.clone(), masters: Some((cluster.master.clone(), cluster.who.clone())) };
        let vfs = Vfs::new(&config, origin, members, kernel.clone(), context.failover(saved), &tasks).await?;
        if let Some(duplicates) = context.duplicates.clone().filter(|_| is_successor) {
            tasks.spawn(report_resent(duplicates));
        }
        let targets =
            LiveTargets { vfs: vfs.clone(), has_staging, peers, signer, limits, sizes: context.cluster.sizes() };
        let live = Arc::new(LiveOptions::new(context.spec, mounted.spec, mounted.keys, context.source_count, targets));
        let sharing = live.clone();
        tasks.spawn(async move { sharing.share_keys().await });
        let fs = Arc::new(FuseFs {
            is_alone: context.space == NodeSpace::default(),
            vfs: vfs.clone(),
            kernel,
            duplicates: context.duplicates,
        });
        let image = snapshot
            .as_ref()
            .filter(|_| options.erofs)
            .map(|snapshot| Image::new(vfs.clone(), snapshot.backend.index()));
        let image = image.transpose()?.map(|image| Arc::new(ImageFs(image)));
        Ok(Source { vfs, fs, snapshot, image, live, cluster, tasks })
    }

    /// Stops the source's background tasks. Reads in flight are abandoned, because nothing waits
    /// for their replies any more.
    pub(crate) async fn stop(&self) {
        self.tasks.shutdown(STOP_TIMEOUT).await;
    }
}
