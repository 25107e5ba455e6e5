//! Assembles the components that serve one source of a mount.
//!
//! A source is a directory tree at an origin. [`Source`] combines its backend, its cluster
//! connections and the file system that uses both. A mount has one source or several (see
//! [`crate::multi_source`]), each of which runs from [`Source::start`] to [`Source::end`].
//!
//! After a crash or an upgrade, a source starts from the state that the previous mount process (the
//! predecessor) stored with the supervisor.

use crate::cluster::{Cluster, ClusterLink};
use crate::fs::directory::Directories;
use crate::fs::failover::{Failover, Inherited, session_from};
use crate::fs::{EfcFs, FsParts, LeaseSetup, needs_open_leases};
use crate::journal::{self, Journal};
use crate::kernel::{DuplicateRequestCache, NodeSpace};
use crate::live::{LiveOptions, LiveTargets, MemoryShares};
use crate::lock::InheritedLocks;
use crate::namespace::{InodeMode, Namespace};
use crate::options::MountOptions;
use crate::read::prefetch::Prefetcher;
use crate::read::source::DataSource;
use crate::read::{ReadConfig, Reader};
use crate::spec::{MountSpec, ResolvedSource};
use crate::supervisor::channel::SourceItem;
use crate::supervisor::{InheritedSource, SourceLink, SupervisorLink};
use crate::volumes::Volumes;
use crate::write::{DirtyJournal, ObjectTree, StagingSpace};
use bytes::Bytes;
use efc_backend::DynBackend;
use efc_backend::connect::{Connected, connect_counted};
use efc_backend::object::Signer;
use efc_backend::tree::DynTree;
use efc_client::peers::Peers;
use efc_common::limit::ByteBudget;
use efc_common::node::Node;
use efc_common::policy::Consistency;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::state::Checkpoint;
use futures::{StreamExt, stream};
use std::collections::HashMap;
use std::fs::File;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for a source's tasks to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopping source may take to report its last changes to the workers.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a directory must stay unchanged before its changes are reported to the workers.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// How many directories are reported at the same time.
const REPORT_CONCURRENCY: usize = 16;

/// A source that is connected to its origin but not yet served.
pub(crate) struct ConnectedSource {
    mounted: ResolvedSource,
    origin: Connected,
    root: Node,
}

impl ConnectedSource {
    /// Connects to the origin and fetches the root directory. A source that `resumes` an earlier
    /// mount process waits for revoked keys to be replaced, as that process would have done.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] for an invalid option or credential, or the origin's error.
    pub(crate) async fn new(mut mounted: ResolvedSource, resumes: bool) -> Result<ConnectedSource> {
        let origin = connect_counted(&mounted.spec, mounted.keys.as_ref()).await?;
        origin.signer.iter().filter(|_| resumes).for_each(Signer::assume_accepted);
        let root = origin.backend.root().await?;
        if let Some(signer) = &origin.signer {
            mounted.keys = signer.keys_to_send().await?;
        }
        Ok(ConnectedSource { mounted, origin, root })
    }

    pub(crate) fn is_object_store(&self) -> bool {
        self.origin.objects.is_some()
    }
}

/// The settings and shared components that a source gets from its mount.
pub(crate) struct SourceContext<'a> {
    pub(crate) spec: &'a MountSpec,
    pub(crate) consistency: Consistency,
    pub(crate) cluster: &'a Cluster,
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
    /// Returns whether the source takes leases. Without strict consistency, it takes them only to
    /// protect open files from other mounts. Tenants get no leases.
    fn takes_leases(&self, tree: Option<&DynTree>) -> bool {
        let is_tenant = self.cluster.trust.own().is_some_and(|own| own.is_tenant());
        let is_shared = !self.spec.options.masters.is_empty() && !is_tenant;
        self.consistency.is_strict() || is_shared && tree.is_some_and(needs_open_leases)
    }
}

/// The components from which a source's file system is built.
struct SourceParts {
    mounted: ResolvedSource,
    shares: MemoryShares,
    tree: Option<DynTree>,
    cluster: ClusterLink,
    volumes: Option<Arc<Volumes>>,
    data: Arc<DataSource>,
    namespace: Namespace,
    failover: Option<Failover>,
    targets: LiveTargets,
}

/// A running source.
pub(crate) struct Source {
    pub(crate) fs: Arc<EfcFs>,
    pub(crate) data: Arc<DataSource>,
    pub(crate) namespace: Arc<Namespace>,
    /// The memory budget for reads.
    pub(crate) budget: ByteBudget,
    pub(crate) live: Arc<LiveOptions>,
    pub(crate) cluster: ClusterLink,
    /// The write path, if this is a read-write mount of an object store.
    object_tree: Option<ObjectTree>,
    tasks: TaskGroup,
}

impl Source {
    /// Starts serving a source. After a takeover, `saved` holds the predecessor's state.
    ///
    /// The source receives no requests until [`EfcFs::set_session`] has been called.
    ///
    /// # Errors
    /// Fails if the options are invalid, or if the origin or the masters return an error.
    pub(crate) async fn start(
        context: SourceContext<'_>,
        opened: ConnectedSource,
        saved: Option<InheritedSource>,
    ) -> Result<Source> {
        let tasks = TaskGroup::new();
        let started = Self::start_with(context, opened, saved, tasks.clone()).await;
        if started.is_err() {
            tasks.cancel();
        }
        started
    }

    async fn start_with(
        mut context: SourceContext<'_>,
        opened: ConnectedSource,
        saved: Option<InheritedSource>,
        tasks: TaskGroup,
    ) -> Result<Source> {
        let options = &context.spec.options;
        let ConnectedSource { mounted, origin, root } = opened;
        let root_locator = root.locator.clone();
        let ttl = context.consistency.ttl();
        let shares = MemoryShares::of(
            options.memory_bytes / context.source_count,
            options.read_write && origin.objects.is_some(),
        );
        let inherited = saved.as_ref().and_then(|l| l.nodes.as_ref()).map(journal::read).transpose()?;
        let mut saved = saved.unwrap_or_default();
        let (signer, limits) = (origin.signer.clone(), origin.limits.clone());
        let OriginHandles { backend, tree, object_tree } = if options.read_write {
            let before = saved.staging.as_ref().zip(inherited.as_ref());
            writable(origin, &root, options, (ttl, shares.staged), before, &tasks)?
        } else {
            OriginHandles { backend: origin.backend, tree: None, object_tree: None }
        };
        let paths = backend.capabilities().path_locators;
        let nodes = match (&tree, &object_tree) {
            (None, _) => InodeMode::Versions,
            (_, None) => InodeMode::Follow { paths },
            _ => InodeMode::Objects,
        };
        let (at, resumes) = (context.mountpoint, inherited.is_some() && !context.consistency.is_strict());
        let cluster =
            ClusterLink::new(context.cluster, options, &mounted, at, shares.locations, resumes, &tasks).await?;
        if !context.takes_leases(tree.as_ref()) {
            cluster.keep_session(&tasks);
        }
        let store = context.supervisor.take().map(|held| SourceLink::new(held, context.space));
        let volumes = (!options.masters.is_empty())
            .then(|| Volumes::new(&cluster.master, &mounted.spec, saved.volumes.take()))
            .transpose()?;
        if let Some(volumes) = &volumes {
            // Quotas must be known before the first write. Readers need not wait for the masters.
            volumes.learn(options.read_write || !resumes, &tasks).await;
            if let Some(store) = &store {
                store.keep(SourceItem::Volumes, "", Some(volumes.tally()))?;
            }
            tasks.spawn_graceful(volumes.clone().run_reports(tasks.clone()));
        }
        let data = Arc::new(DataSource::new(backend, cluster.peers.clone(), options.workers_only));

        let mut namespace = match &inherited {
            Some(state) => Namespace::restore(state, nodes)?,
            None => Namespace::new(root, nodes),
        };
        let failover = store
            .zip(context.duplicates.take())
            .map(|by| Self::start_failover(by, &mut namespace, inherited.as_ref(), &mut saved, object_tree.clone()));
        let failover = failover.transpose()?;
        if let Some(tree) = &object_tree {
            tree.recover(&tasks).await;
            // A predecessor may have died before it reported its changes.
            let changed = inherited.is_some().then(|| root_locator.clone());
            tasks.spawn(Self::keep_reporting_changes(tree.clone(), cluster.peers.clone(), changed));
        }
        let budget = ByteBudget::new(shares.read);
        let (peers, sizes) = (cluster.peers.clone(), context.cluster.sizes());
        let targets = LiveTargets { object_tree, budget, peers, signer, limits, sizes };
        let parts = SourceParts { mounted, shares, tree, cluster, volumes, data, namespace, failover, targets };
        Self::start_file_system(context, parts, inherited, saved, tasks).await
    }

    /// Starts the journal from the inherited checkpoint, or from a new one, and attaches it to
    /// `namespace`.
    fn start_failover(
        by: (SourceLink, Arc<DuplicateRequestCache>),
        namespace: &mut Namespace,
        inherited: Option<&Checkpoint>,
        saved: &mut InheritedSource,
        object_tree: Option<ObjectTree>,
    ) -> Result<Failover> {
        let failover = match inherited {
            Some(state) => start_journal(by, std::mem::take(&mut saved.staged), state, object_tree)?,
            None => {
                let state = match &object_tree {
                    Some(tree) => tree.checkpoint(namespace.checkpoint()),
                    None => namespace.checkpoint(),
                };
                start_journal(by, HashMap::new(), &state, object_tree)?
            }
        };
        namespace.set_journal(failover.journal.clone());
        Ok(failover)
    }

    /// Periodically reports changed directories to the workers. If `changed` is set, this first
    /// reports that directory and everything below it.
    async fn keep_reporting_changes(tree: ObjectTree, peers: Peers, changed: Option<Bytes>) {
        if let Some(root) = changed {
            peers.changed(&root, true).await;
        }
        loop {
            tokio::time::sleep(QUIET_PERIOD).await;
            report_changes(&tree, &peers, QUIET_PERIOD).await;
        }
    }

    /// Builds the file system from `parts` and restores the predecessor's state in it.
    async fn start_file_system(
        context: SourceContext<'_>,
        parts: SourceParts,
        inherited: Option<Checkpoint>,
        saved: InheritedSource,
        tasks: TaskGroup,
    ) -> Result<Source> {
        let SourceParts { mounted, shares, tree, cluster, volumes, data, namespace, failover, targets } = parts;
        let (options, ttl, strict) =
            (&context.spec.options, context.consistency.ttl(), context.consistency.is_strict());
        let (object_tree, budget) = (targets.object_tree.clone(), targets.budget.clone());
        let (namespace, takes_leases) = (Arc::new(namespace), context.takes_leases(tree.as_ref()));
        let last = saved.session.as_deref().map(session_from).transpose()?;
        let locks = inherited.iter().flat_map(|s| &s.locks).map(InheritedLocks::new).collect::<Result<_>>()?;
        let live = Arc::new(LiveOptions::new(
            context.spec,
            mounted.spec.clone(),
            mounted.keys.clone(),
            context.source_count,
            targets,
        ));
        let read = ReadConfig { readahead_bytes: options.readahead_bytes, deadline: options.read_timeout };
        let reader = Arc::new(Reader::new(data.clone(), budget.clone(), tasks.clone(), read));
        let fs = Arc::new(EfcFs::new(
            FsParts {
                space: context.space,
                namespace: namespace.clone(),
                source: data.clone(),
                directories: Directories::new(data.clone(), tree.clone(), shares.listings, ttl),
                reader: reader.clone(),
                prefetcher: Prefetcher::start(reader, mounted.spec.prefetch_bytes()?, &tasks),
                volumes,
                tree,
                write_back: object_tree.clone().filter(|_| options.writeback),
                ownership: options.ownership.clone(),
                ttl,
                names_bytes: shares.names,
                tasks: tasks.clone(),
                leases: takes_leases.then(|| LeaseSetup {
                    strict,
                    master: cluster.master.clone(),
                    who: cluster.who.clone(),
                    bucket: Some(mounted.spec.bucket.clone()).filter(|b| !b.is_empty()),
                    timeout: options.read_timeout,
                    last,
                    locks,
                    mountpoint: context.mountpoint.into(),
                }),
                failover,
            },
            tokio::runtime::Handle::current(),
        ));
        if let Some(state) = inherited {
            fs.restore(Inherited { state, files: saved.files }).await?;
        }
        let sharing = live.clone();
        tasks.spawn(async move { sharing.share_keys().await });
        Ok(Source { fs, data, namespace, budget, live, cluster, object_tree, tasks })
    }

    /// Flushes and shuts down the file system. The kernel must have stopped sending requests.
    ///
    /// # Errors
    /// Fails if changes could not be flushed to the origin. Those changes are lost.
    pub(crate) async fn end(&self) -> Result<()> {
        self.cluster.peers.report_reads();
        let flushed = self.fs.shut_down(STOP_TIMEOUT).await;
        if let Some(tree) = &self.object_tree {
            let report = report_changes(tree, &self.cluster.peers, Duration::ZERO);
            let _ = tokio::time::timeout(REPORT_TIMEOUT, report).await;
        }
        flushed
    }

    /// Stops the source's background tasks. Reads in flight are abandoned, because nothing waits
    /// for their replies any more.
    pub(crate) async fn stop(&self) {
        self.tasks.shutdown(STOP_TIMEOUT).await;
    }
}

/// Tells the workers which directories this mount has changed, once each has been idle for `quiet`.
///
/// Workers cache listings. Without these reports, they would serve stale listings to mounts that do
/// not use `consistency=strict` until the `ttl` expires.
async fn report_changes(tree: &ObjectTree, peers: &Peers, quiet: Duration) {
    let changed = stream::iter(tree.take_changed(quiet));
    changed
        .for_each_concurrent(REPORT_CONCURRENCY, |(dir, below)| async move { peers.changed(&dir, below).await })
        .await;
}

/// The interfaces through which a source accesses its origin.
struct OriginHandles {
    /// The interface for reads.
    backend: DynBackend,
    /// The interface for changes, if the mount is writable.
    tree: Option<DynTree>,
    /// The concrete type behind `tree`, if the origin is an object store.
    object_tree: Option<ObjectTree>,
}

/// Starts the journal, a log of the state that the next mount process needs in order to take over.
///
/// `state` is the initial checkpoint, and `staged` holds the predecessor's staging files.
fn start_journal(
    (store, duplicates): (SourceLink, Arc<DuplicateRequestCache>),
    staged: HashMap<u64, OwnedFd>,
    state: &Checkpoint,
    object_tree: Option<ObjectTree>,
) -> Result<Failover> {
    let keep_nodes = store.clone();
    let keep = move |fd: BorrowedFd<'_>| keep_nodes.keep(SourceItem::Nodes, "", Some(fd));
    let journal = Arc::new(Journal::new(state, Box::new(keep))?);
    if let Some(tree) = &object_tree {
        store.keep(SourceItem::Staging, "", Some(tree.staging()))?;
        let keep_files = store.clone();
        let keep_file = move |number, file: Option<BorrowedFd<'_>>| match file {
            Some(_) => keep_files.keep(SourceItem::Staged(number), "", file),
            None => keep_files.drop_part(SourceItem::Staged(number)),
        };
        tree.start_journal(Arc::new(DirtyJournal::new(journal.clone(), Box::new(keep_file))), state, staged);
    }
    Ok(Failover { journal, duplicates, object_tree, supervisor: store })
}

/// Opens an origin for writing.
///
/// `staged` is the memory budget for dirty data, in bytes. After a takeover, `before` holds the
/// predecessor's staging memory and the checkpoint that describes it.
fn writable(
    origin: Connected,
    root: &Node,
    options: &MountOptions,
    (ttl, staged): (Duration, u64),
    before: Option<(&File, &Checkpoint)>,
    tasks: &TaskGroup,
) -> Result<OriginHandles> {
    if origin.tree.is_some() {
        return Ok(OriginHandles { backend: origin.backend, tree: origin.tree, object_tree: None });
    }
    let Some(objects) = origin.objects else {
        return Err(Error::new(Kind::Unsupported, "sources of this kind cannot be written to; mount with -o ro"));
    };
    let shared = || crate::dirs::system_or_own("/var/tmp/efc", "staging");
    let default = || options.data_dir.as_ref().map_or_else(shared, |d| d.join("staging"));
    let dir = options.staging.clone().unwrap_or_else(default);
    let space = match before {
        Some((file, state)) => StagingSpace::inherited(dir, staged, options.staging_bytes, file.try_clone()?, state)?,
        None => StagingSpace::new(dir, staged, options.staging_bytes)?,
    };
    let owner = before.map_or_else(rand::random, |(_, state)| state.owner);
    let stores = (objects, origin.backend);
    let tree = ObjectTree::new(stores, root.locator.clone(), space, ttl, tasks, options.writeback, owner);
    Ok(OriginHandles { backend: Arc::new(tree.clone()), tree: Some(Arc::new(tree.clone())), object_tree: Some(tree) })
}
