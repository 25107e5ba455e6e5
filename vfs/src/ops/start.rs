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
use crate::pending;
use crate::read::prefetch::Prefetcher;
use crate::read::source::DataSource;
use crate::read::{ReadConfig, Reader};
use crate::volumes::Volumes;
use crate::{Cluster, Config, Downstream, Failover, InheritedSource, Keeper, Origin, SourceItem};
use efc_client::lease::SessionIdentity;
use efc_client::master::MasterClient;
use efc_common::limit::ByteBudget;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::state::Checkpoint;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How long shutdown waits for the operations that still use a lease.
const LEASE_TIMEOUT: Duration = Duration::from_secs(5);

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
        let (changes, backend) = pending::open(config, &origin, saved.staging.as_ref().zip(state.as_ref()), tasks)?;
        let mode = match config.read_write {
            true if changes.quirks().identifies_by_key => InodeMode::Objects,
            true => InodeMode::Follow { paths: origin.backend.capabilities().path_locators },
            false => InodeMode::Versions,
        };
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
        let journaling = |keeper| Journaling::start(keeper, &mut namespace, &*changes, state.as_ref(), staged);
        let failover = keeper.map(journaling).transpose()?;
        changes.start(&cluster.peers, state.is_some(), tasks).await;
        let source = Arc::new(DataSource::new(backend, cluster.peers, config.workers_only));
        let read = ReadConfig { readahead_bytes: config.readahead_bytes, deadline: config.read_timeout };
        let reader = Arc::new(Reader::new(source.clone(), ByteBudget::new(shares.read), tasks.clone(), read));
        let parts = FsParts {
            namespace: Arc::new(namespace),
            directories: Directories::new(source.clone(), changes.as_overlay(), shares.listings, ttl),
            source,
            prefetcher: Prefetcher::start(reader.clone(), origin.spec.prefetch_bytes()?, tasks),
            reader,
            volumes,
            tree: changes.tree(),
            overlay: changes.as_overlay(),
            quirks: changes.quirks(),
            changes,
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
        let shares = parts.changes.resize(memory_bytes, staging_bytes);
        parts.reader.budget().resize(shares.read);
        parts.directories.resize(shares.listings);
        self.shared.names_bytes.store(shares.names, Relaxed);
    }

    /// Flushes all dirty files and then releases the leases. Call this after the last operation,
    /// and before the tasks are stopped.
    ///
    /// # Errors
    /// Returns the flush error if it persists. The unflushed changes are then lost.
    pub async fn shut_down(&self) -> Result<()> {
        let (shared, peers) = (&self.shared, self.source().peers());
        peers.report_reads();
        let flushed = shared.parts.changes.flush_before_exit().await;
        if let Some(tree) = shared.parts.tree.as_ref().filter(|_| shared.needs_silly_rename()) {
            shared.remove_empty_silly_dirs(tree).await;
        }
        if let Some(leasing) = shared.any_leasing() {
            leasing.leases.close(LEASE_TIMEOUT).await;
        }
        shared.parts.changes.report_before_exit(peers).await;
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

/// Returns the first handle number, which is the current time in microseconds.
///
/// The kernel may still send RELEASE for any handle of a previous mount process, so those numbers
/// must not be reused. That process also counted up from its start time. It opened fewer than one
/// file per microsecond, so its counter never caught up with the clock.
fn first_handle() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(1)
}
