//! Assembles a file system from its components, and shuts it down.

use super::directory::Directories;
use super::failover::{Journaling, session_from};
use super::freshness::LeaseContext;
use super::open::OpenFiles;
use super::recall::RecallHandler;
use super::renamed::RenameChannel;
use super::{FsCore, FsParts, Vfs, names};
use crate::inodes::{InodeMode, Namespace};
use crate::journal;
use crate::lease::Leases;
use crate::lock::InheritedLocks;
use crate::pending::{ObjectTree, StagingSpace};
use crate::read::prefetch::Prefetcher;
use crate::read::source::DataSource;
use crate::read::{ReadConfig, Reader};
use crate::volumes::Volumes;
use crate::{Cluster, Config, Downstream, Failover, InheritedSource, Keeper, MemoryShares, Origin, SourceItem};
use bytes::Bytes;
use efc_backend::DynBackend;
use efc_backend::tree::DynTree;
use efc_client::lease::SessionIdentity;
use efc_client::master::MasterClient;
use efc_client::peers::Peers;
use efc_common::limit::ByteBudget;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::state::Checkpoint;
use futures::{StreamExt, stream};
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How long shutdown waits for the operations that still use a lease.
const LEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long shutdown may take to report the last changes to the workers.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a directory must stay unchanged before its changes are reported to the workers.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// How many directories are reported at the same time.
const REPORT_CONCURRENCY: usize = 16;

impl Vfs {
    /// Builds a file system whose background work runs in `tasks`, on the current runtime. After a
    /// takeover, this also restores the predecessor's state. Call [`Vfs::begin`] next.
    ///
    /// # Errors
    /// Fails if `config` does not suit the origin or the cluster, if the inherited state is
    /// corrupt, or with the error of the origin or the keeper.
    pub async fn new(
        config: &Config,
        origin: Origin,
        cluster: Cluster,
        downstream: Arc<dyn Downstream>,
        failover: Option<Failover>,
        tasks: &TaskGroup,
    ) -> Result<Vfs> {
        let (keeper, mut saved) = failover.map_or_else(Default::default, |f| (Some(f.keeper), f.inherited));
        let state = saved.nodes.as_ref().map(journal::read).transpose()?;
        let (ttl, shares) = (config.consistency.ttl(), config.shares(&origin));
        let masters =
            || cluster.masters.as_ref().ok_or_else(|| Error::new(Kind::Invalid, "the cluster has no masters"));
        let lessor = config.takes_leases(&origin).then(masters).transpose()?.cloned();
        let object_tree = object_tree(config, &origin, saved.staging.as_ref().zip(state.as_ref()), tasks)?;
        let (backend, tree, mode) = interfaces(config, &origin, object_tree.as_ref());
        let volumes = match config.has_volumes {
            true => Some(Volumes::new(&masters()?.0, &origin.spec, saved.volumes.take())?),
            false => None,
        };
        if let Some(volumes) = &volumes {
            // Quotas must be known before the first write. Readers need not wait for the masters.
            let waits = config.read_write || state.is_none() || config.consistency.is_strict();
            start_volumes(volumes, waits, keeper.as_deref(), tasks).await?;
        }
        let mut namespace = match &state {
            Some(state) => Namespace::restore(state, mode)?,
            None => Namespace::new(origin.root.clone(), mode),
        };
        let staged = std::mem::take(&mut saved.staged);
        let journaling =
            |keeper| Journaling::start(keeper, &mut namespace, object_tree.as_ref(), state.as_ref(), staged);
        let failover = keeper.map(journaling).transpose()?;
        if let Some(tree) = &object_tree {
            tree.recover(tasks).await;
            // A predecessor may have died before it reported its changes.
            let changed = state.is_some().then(|| origin.root.locator.clone());
            tasks.spawn(keep_reporting_changes(tree.clone(), cluster.peers.clone(), changed));
        }
        let source = Arc::new(DataSource::new(backend, cluster.peers, config.workers_only));
        let read = ReadConfig { readahead_bytes: config.readahead_bytes, deadline: config.read_timeout };
        let reader = Arc::new(Reader::new(source.clone(), ByteBudget::new(shares.read), tasks.clone(), read));
        let parts = FsParts {
            namespace: Arc::new(namespace),
            directories: Directories::new(source.clone(), tree.clone(), shares.listings, ttl),
            source,
            prefetcher: Prefetcher::start(reader.clone(), origin.spec.prefetch_bytes()?, tasks),
            reader,
            volumes,
            tree,
            write_back: object_tree.clone().filter(|_| config.writeback),
            object_tree,
            ownership: config.ownership.clone(),
            ttl,
            tasks: tasks.clone(),
            downstream,
            failover,
        };
        let shared = FsCore::new(parts, config, &origin, lessor, (&saved, state.as_ref()))?;
        if let Some(state) = state {
            shared.restore(state, saved.files).await?;
        }
        Ok(Vfs { shared })
    }

    /// Opens the session with the masters and starts the background tasks. Call this once, as soon
    /// as the [`Downstream`] can take notifications.
    pub fn begin(&self) {
        let shared = &self.shared;
        shared.forget_lost_nodes();
        let _entered = shared.runtime.enter();
        shared.parts.tasks.spawn(names::keep_within_budget(Arc::downgrade(shared)));
        if let Some(leasing) = shared.any_leasing() {
            leasing.leases.begin();
        }
        if !self.is_read_only() {
            shared.parts.tasks.spawn(FsCore::maintain_open_files(Arc::downgrade(shared)));
        }
    }

    /// Changes [`Config::memory_bytes`] and [`Config::staging_bytes`].
    pub fn resize(&self, memory_bytes: u64, staging_bytes: u64) {
        let parts = &self.shared.parts;
        let shares = MemoryShares::of(memory_bytes, parts.object_tree.is_some());
        parts.reader.budget().resize(shares.read);
        parts.directories.resize(shares.listings);
        self.shared.names_bytes.store(shares.names, Relaxed);
        if let Some(tree) = &parts.object_tree {
            tree.space().resize(shares.staged, staging_bytes);
        }
    }

    /// Flushes all dirty files and then releases the leases. Call this after the last operation,
    /// and before the tasks are stopped.
    ///
    /// # Errors
    /// Returns the flush error if it persists. The unflushed changes are then lost.
    pub async fn shut_down(&self) -> Result<()> {
        let (shared, peers) = (&self.shared, self.source().peers());
        peers.report_reads();
        let flushed = shared.flush_before_exit().await;
        if let Some(tree) = shared.parts.tree.as_ref().filter(|_| shared.needs_silly_rename()) {
            shared.remove_empty_silly_dirs(tree).await;
        }
        if let Some(leasing) = shared.any_leasing() {
            leasing.leases.close(LEASE_TIMEOUT).await;
        }
        if let Some(tree) = &shared.parts.object_tree {
            let _ = tokio::time::timeout(REPORT_TIMEOUT, report_changes(tree, peers, Duration::ZERO)).await;
        }
        flushed
    }
}

impl FsCore {
    /// Joins the parts. With a `lessor`, this also prepares the session that [`Vfs::begin`] opens.
    fn new(
        parts: FsParts,
        config: &Config,
        origin: &Origin,
        lessor: Option<(MasterClient, SessionIdentity)>,
        (saved, state): (&InheritedSource, Option<&Checkpoint>),
    ) -> Result<Arc<FsCore>> {
        let last = saved.session.as_deref().map(session_from).transpose()?;
        let locks = state.iter().flat_map(|s| &s.locks).map(InheritedLocks::new).collect::<Result<_>>()?;
        Ok(Arc::new_cyclic(|shared| {
            let mut context = lessor.map(|(master, who)| {
                let holder = Arc::new(RecallHandler::new(shared.clone()));
                let succession = parts.failover.as_ref().map(|f| f.succession(last, locks));
                let others = RenameChannel::new(master.clone());
                LeaseContext::new(
                    Leases::start(master, who, Default::default(), holder, &parts.tasks, succession),
                    parts.source.id(),
                    Some(origin.spec.bucket.clone()).filter(|bucket| !bucket.is_empty()),
                    parts.source.path_locators(),
                    config.needs_open_leases(origin),
                    config.read_timeout,
                    others,
                )
            });
            FsCore {
                leasing: context.take_if(|_| config.consistency.is_strict()),
                opens_only: context,
                files: OpenFiles::new(parts.failover.as_ref().map(|f| f.journal.clone())),
                parts,
                runtime: tokio::runtime::Handle::current(),
                open_dirs: Default::default(),
                recovery: Default::default(),
                page_activity: Default::default(),
                silly_dirs: Default::default(),
                root_exists: Default::default(),
                names_bytes: AtomicU64::new(config.shares(origin).names),
                next_handle: AtomicU64::new(first_handle()),
            }
        }))
    }
}

/// Creates the tree that stages changes to an object store, if the file system needs one. After a
/// takeover, `before` holds the predecessor's staging memory and the checkpoint that describes it.
fn object_tree(
    config: &Config,
    origin: &Origin,
    before: Option<(&File, &Checkpoint)>,
    tasks: &TaskGroup,
) -> Result<Option<ObjectTree>> {
    if !config.read_write || origin.tree.is_some() {
        return Ok(None);
    }
    let Some(objects) = origin.objects.clone() else {
        return Err(Error::new(Kind::Unsupported, "sources of this kind cannot be written to; mount with -o ro"));
    };
    let (dir, memory) = (config.staging_dir.clone(), config.shares(origin).staged);
    let space = match before {
        Some((file, state)) => StagingSpace::inherited(dir, memory, config.staging_bytes, file.try_clone()?, state)?,
        None => StagingSpace::new(dir, memory, config.staging_bytes)?,
    };
    let owner = before.map_or_else(rand::random, |(_, state)| state.owner);
    let (stores, root) = ((objects, origin.backend.clone()), origin.root.locator.clone());
    Ok(Some(ObjectTree::new(stores, root, space, config.consistency.ttl(), tasks, config.writeback, owner)))
}

/// Returns the interfaces for reads and for changes, and what an inode stands for with them.
fn interfaces(
    config: &Config,
    origin: &Origin,
    staging: Option<&ObjectTree>,
) -> (DynBackend, Option<DynTree>, InodeMode) {
    let paths = origin.backend.capabilities().path_locators;
    match staging {
        Some(tree) => (Arc::new(tree.clone()), Some(Arc::new(tree.clone())), InodeMode::Objects),
        None if config.read_write => (origin.backend.clone(), origin.tree.clone(), InodeMode::Follow { paths }),
        None => (origin.backend.clone(), None, InodeMode::Versions),
    }
}

async fn start_volumes(
    volumes: &Arc<Volumes>,
    waits: bool,
    keeper: Option<&dyn Keeper>,
    tasks: &TaskGroup,
) -> Result<()> {
    volumes.learn(waits, tasks).await;
    if let Some(keeper) = keeper {
        keeper.keep(SourceItem::Volumes, "", Some(volumes.tally()))?;
    }
    tasks.spawn_graceful(volumes.clone().run_reports(tasks.clone()));
    Ok(())
}

/// Periodically reports changed directories to the workers. If `changed` is set, this first reports
/// that directory and everything below it.
async fn keep_reporting_changes(tree: ObjectTree, peers: Peers, changed: Option<Bytes>) {
    if let Some(root) = changed {
        peers.changed(&root, true).await;
    }
    loop {
        tokio::time::sleep(QUIET_PERIOD).await;
        report_changes(&tree, &peers, QUIET_PERIOD).await;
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

/// Returns the first handle number, which is the current time in microseconds.
///
/// The kernel may still send RELEASE for any handle of a previous mount process, so those numbers
/// must not be reused. That process also counted up from its start time. It opened fewer than one
/// file per microsecond, so its counter never caught up with the clock.
fn first_handle() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(1)
}
