//! Assembles a file system from its components, and shuts it down.

use super::data::authors::Authors;
use super::data::io::FileIo;
use super::data::locks::Locks;
use super::data::modes::OpenModes;
use super::data::open::OpenFiles;
use super::data::pages::KernelView;
use super::data::passthrough::{self, Passthrough};
use super::data::reads::Reads;
use super::data::server_locks::ServerLocks;
use super::data::uploads::WritePath;
use super::data::versions::Versions;
use super::leases::freshness::{LeaseContext, Leasing};
use super::leases::readers;
use super::leases::recall::Recalls;
use super::leases::renamed::RenameChannel;
use super::meta::Metadata;
use super::meta::acls::AclCache;
use super::meta::directory::Directories;
use super::meta::links::Links;
use super::meta::unread::UnreadFiles;
use super::names::change::Edits;
use super::names::defer::Deferrals;
use super::names::quota::Quota;
use super::names::removed::SillyDirs;
use super::takeover::failover::{Handover, Journaling, check_inherited_removals, session_from};
use super::takeover::recovery::Recovery;
use super::{FsCore, Vfs, budget};
use crate::attribute_cache::AttributeCache;
use crate::inodes::written::WrittenFiles;
use crate::inodes::{InodeMode, Namespace};
use crate::lease::{Leases, TableConfig};
use crate::lock::{InheritedLocks, LockTracker};
use crate::read::announced::Announcements;
use crate::read::prefetch::Prefetcher;
use crate::read::source::DataSource;
use crate::read::traces::Traces;
use crate::read::{ReadConfig, Reader};
use crate::users::Users;
use crate::validity::Freshness;
use crate::volumes::Volumes;
use crate::{Cluster, Config, Downstream, Failover, Keeper, MemoryShares, Origin, SourceItem, journal, pending};
use efc_backend::is_version_4;
use efc_backend::locks::LockServer;
use efc_client::lease::StandIn;
use efc_common::limit::ByteBudget;
use efc_common::policy::Consistency;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, OnceCell};

/// How long shutdown waits for the operations that still use a lease.
const LEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it waits for the origin to do what is merely nice to have.
const TIDYING_TIMEOUT: Duration = Duration::from_secs(10);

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
        let shares = config.shares(&origin);
        let masters =
            || cluster.masters.as_ref().ok_or_else(|| Error::new(Kind::Invalid, "the cluster has no masters"));
        let lessor = config.takes_leases(&origin).then(masters).transpose()?.cloned();
        let last = saved.session.as_deref().map(session_from).transpose()?;
        let stand_in = lessor.clone().zip(last).map(|((master, who), last)| StandIn::start(master, who, last, tasks));
        let state = saved.nodes.as_ref().map(journal::read).transpose()?;
        let (for_attributes, for_origin, _) = shares.split_attributes();
        let attributes = AttributeCache::new(for_attributes, config.consistency.ttl());
        origin.backend.limit_cache(for_origin);
        let before = saved.staging.as_ref().zip(state.as_ref());
        let (changes, backend) = pending::open(config, &origin, &attributes, before, tasks)?;
        let identity = origin.backend.capabilities().identity();
        let mode = if config.read_write { InodeMode::Follow(identity) } else { InodeMode::Versions(identity) };
        let volumes = match config.has_volumes {
            true => Some(Volumes::new(&masters()?.0, &origin.spec, saved.volumes.take())?),
            false => None,
        };
        if let Some(volumes) = &volumes {
            // Quotas must be known before the first write. Readers need not wait for the masters.
            let waits = config.read_write || state.is_none() || config.needs_masters();
            start_volumes(volumes, waits, keeper.as_deref(), tasks).await?;
        }
        let mut namespace = match &state {
            Some(state) => Namespace::restore(state, mode)?,
            None => Namespace::new(origin.root.clone(), mode),
        };
        let [before, now] = [&namespace.root().locator(), &origin.root.locator].map(|root| is_version_4(root));
        if origin.tree.is_some() && before != now {
            return Err(Error::new(
                Kind::Invalid,
                "a running mount cannot change between NFSv3 and NFSv4; mount it again",
            ));
        }
        let staged = std::mem::take(&mut saved.staged);
        let journaling = |keeper| Journaling::start(keeper, &mut namespace, &*changes, state.as_ref(), staged);
        let failover = keeper.map(journaling).transpose()?;
        if config.writeback
            && origin.tree.is_none()
            && let Some((master, _)) = &lessor
            && let Some(last) = last
        {
            check_inherited_removals(master, last, &*changes).await;
        }
        changes.start(&cluster.peers, state.is_some(), tasks).await;
        let traces = Traces::start(config, &origin, &cluster.peers, state.is_some(), tasks);
        let users = Users::of(config, &origin, backend.clone()).await?;
        let source = DataSource::new(backend, cluster.peers.clone(), config.workers_only);
        let source = Arc::new(source.of_mount(users, changes.clone(), config.lease_space));
        let readahead_bytes = config.readahead_bytes;
        let is_hard = origin.spec.is_hard();
        let records_ends = !config.read_write && !source.is_index();
        let read = ReadConfig { readahead_bytes, deadline: config.read_timeout, is_hard, records_ends };
        let reader = Arc::new(Reader::new(source.clone(), ByteBudget::new(shares.read), tasks.clone(), read));
        let ahead_max = origin.spec.prefetch_bytes()?;
        let has_lanes = config.writeback && origin.objects.is_some();
        let writes = WritePath {
            tree: changes.tree(),
            overlay: changes.as_overlay(),
            quirks: changes.quirks(),
            has_lanes,
            changes,
        };
        let mut locks = state.iter().flat_map(|s| &s.locks).map(InheritedLocks::new).collect::<Result<_>>()?;
        let lock_server = config.lock_client.and_then(|client| origin.backend.lock_server(client));
        let own_locks = (lock_server.is_some() && !config.consistency.is_strict())
            .then(|| LockTracker::new(None, failover.as_ref().map(|f| f.journal.clone()), std::mem::take(&mut locks)));
        let succession = failover.as_ref().map(|f| f.succession(last, stand_in, locks, state.is_some()));
        let base = Base {
            namespace,
            source,
            writes,
            volumes,
            failover,
            downstream,
            reader,
            ahead_max,
            traces,
            attributes,
            lock_server,
            own_locks,
        };
        let shared = Arc::new_cyclic(|shared: &Weak<FsCore>| {
            let leases = lessor.map(|(master, who)| {
                let holder = Arc::new(shared.clone());
                let opens = config.open_lease_space(&origin, base.source.origin());
                let table = match config.read_write {
                    true => TableConfig { opens, ..TableConfig::default() },
                    false => readers::table_config(config.consistency.ttl()),
                };
                let leases = Leases::start(master.clone(), who, table, holder, tasks, succession);
                LeaseContext::new(leases, &base.source, config, &origin, RenameChannel::new(master, &origin))
            });
            FsCore::new(base, leases, config, &origin, shares, tasks.clone())
        });
        shared.writes.changes.begin(Box::new(Arc::downgrade(&shared)));
        if config.tells_changes {
            tasks.spawn(FsCore::tell_changes(Arc::downgrade(&shared), masters()?.0.clone(), origin.spec.clone()));
        }
        if config.watches_changes {
            tasks.spawn(FsCore::watch_changes(Arc::downgrade(&shared), masters()?.0.clone(), origin.spec.clone()));
        }
        if let Some(((master, _), leasing)) = cluster.masters.zip(shared.leasing.any())
            && config.write_replicas > 0
        {
            let leases = leasing.leases.clone();
            let root = leasing.key_of(&origin.root.locator)?;
            let count = config.write_replicas as usize;
            let session = Box::new(move || leases.session());
            let peers = cluster.peers;
            let predecessor = last.map(|(session, _)| session);
            shared.writes.changes.replicate(pending::Replication { count, peers, master, root, session, predecessor });
        }
        if let Some(state) = state {
            shared.recovery.restore(state, saved.files).await?;
        }
        Ok(Vfs { shared })
    }

    /// Opens the session with the masters and starts the background tasks. Call this once, as soon
    /// as the [`Downstream`] can take notifications.
    pub fn begin(&self) {
        let shared = &self.shared;
        shared.recovery.forget_lost_nodes();
        let _entered = shared.runtime.enter();
        shared.tasks.spawn(budget::keep_within_budget(Arc::downgrade(shared)));
        if let Some(leasing) = shared.leasing.any() {
            leasing.leases.begin(shared.recovery.unflushed_leases());
        }
        if self.is_read_only() {
            shared.tasks.spawn(FsCore::expire_unread_files(Arc::downgrade(shared)));
        } else {
            shared.tasks.spawn(FsCore::maintain_open_files(Arc::downgrade(shared)));
        }
        if let Some(server) = &shared.locks.server {
            shared.tasks.spawn(ServerLocks::maintain(Arc::downgrade(server)));
        }
        if self.is_read_only() && shared.leasing.locks().is_some() {
            shared.tasks.spawn(Locks::release_unwatched(Arc::downgrade(&shared.locks)));
        }
    }

    /// Changes [`Config::memory_bytes`] and [`Config::staging_bytes`].
    pub fn resize(&self, memory_bytes: u64, staging_bytes: u64) {
        let shared = &self.shared;
        let shares = shared.writes.changes.resize(memory_bytes, staging_bytes);
        self.reader().budget().resize(shares.read);
        shared.directories.cache.resize(shares.listings);
        let (for_attributes, for_origin, for_links) = shares.split_attributes();
        shared.meta.acls.cache.resize(for_attributes);
        shared.source.limit_cache(for_origin);
        shared.meta.links.targets.resize(for_links);
        if let Some(written) = &shared.io.written {
            written.resize(shares.written());
        }
        shared.names_bytes.store(shares.names, Relaxed);
    }

    /// Returns the part of the memory budget that is for inodes, in bytes.
    pub fn names_bytes(&self) -> u64 {
        self.shared.names_bytes.load(Relaxed)
    }

    /// Flushes all dirty files and then releases the leases. Call this after the last operation,
    /// and before the tasks are stopped.
    ///
    /// # Errors
    /// Returns the flush error if it persists. The unflushed changes are then lost.
    pub async fn shut_down(&self) -> Result<()> {
        let shared = &self.shared;
        let peers = self.source().peers();
        peers.report_reads();
        let flushed = shared.writes.changes.flush_before_exit().await;
        if let Some(tree) = &shared.writes.tree
            && shared.writes.needs_silly_rename()
        {
            drop(tokio::time::timeout(TIDYING_TIMEOUT, shared.silly.tidy_up(tree)).await);
        }
        if let Some(leasing) = shared.leasing.any() {
            leasing.leases.close(LEASE_TIMEOUT).await;
        }
        shared.writes.changes.report_before_exit(peers).await;
        drop(tokio::time::timeout(TIDYING_TIMEOUT, self.save_trace()).await);
        flushed
    }
}

/// What the parts of [`FsCore`] are built on.
struct Base {
    namespace: Namespace,
    source: Arc<DataSource>,
    writes: WritePath,
    volumes: Option<Arc<Volumes>>,
    failover: Option<Journaling>,
    downstream: Arc<dyn Downstream>,
    reader: Arc<Reader>,
    /// The limit for prefetched data that is unread, in bytes.
    ahead_max: u64,
    traces: Arc<Traces>,
    attributes: Arc<AttributeCache>,
    lock_server: Option<Arc<dyn LockServer>>,
    own_locks: Option<LockTracker>,
}

/// Builds a part from the fields that it owns, and from clones of the parts that it `uses`.
macro_rules! part {
    ($name:ident { $($own:ident $(: $value:expr)?),* } uses $($other:ident),*) => {
        Arc::new($name { $($own $(: $value)?,)* $($other: $other.clone()),* })
    };
}

impl FsCore {
    fn new(
        base: Base,
        mut leases: Option<LeaseContext>,
        config: &Config,
        origin: &Origin,
        shares: MemoryShares,
        tasks: TaskGroup,
    ) -> FsCore {
        let Base {
            namespace,
            source,
            writes,
            volumes,
            failover,
            downstream,
            reader,
            ahead_max,
            traces,
            attributes,
            lock_server,
            own_locks,
        } = base;
        let ttl = config.consistency.ttl();
        let runtime = tokio::runtime::Handle::current();
        let namespace = Arc::new(namespace);
        let writes = Arc::new(writes);
        let files = Arc::new(OpenFiles::new(failover.as_ref().map(|f| f.journal.clone())));
        let strict = if config.consistency.is_strict() { leases.take() } else { None };
        let usual = Freshness { ttl_min: config.ttl_min, ..Freshness::from_ttl(ttl) };
        let leasing = part!(Leasing { strict, opens_only: leases, own_locks, asks_at_open: config.asks_at_open, usual }
            uses namespace, files, tasks);
        let overlay = writes.overlay.clone();
        let may_prefetch = ahead_max > 0;
        let directories =
            Arc::new(Directories::new(source.clone(), overlay, leasing.clone(), shares.listings, may_prefetch));
        let prefetcher = Prefetcher::start(reader.clone(), directories.clone(), ahead_max);
        let announcements = Announcements::new(reader.clone(), downstream.clone());
        let authors = config.writeback.then(|| Authors::new(downstream.clone()));
        let quota = part!(Quota { volumes } uses namespace, leasing);
        let modes = Arc::new(OpenModes::new(failover.as_ref().map(|f| f.journal.clone())));
        let handover = part!(Handover { failover } uses namespace, files, modes, writes, leasing);
        let kernel = part!(KernelView { page_activity: Notify::new() } uses downstream, files, writes, leasing);
        let is_close_to_open = matches!(config.consistency, Consistency::CloseToOpen(_));
        let acls = AclCache {
            is_on: config.uses_acls && config.keeps_permissions() && (source.has_acls() || source.hides_modes()),
            has_seen_any: false.into(),
            cache: attributes,
        };
        let (.., for_links) = shares.split_attributes();
        let links = Links::new(for_links);
        let is_writable = origin.tree.is_some() || origin.spec.kind.is_object_store();
        let may_change = is_writable && config.consistency != Consistency::Immutable && !source.is_index();
        let unread = UnreadFiles::new(!config.read_write && may_change);
        let ownership = config.ownership.clone();
        let meta = part!(Metadata { ownership, is_close_to_open, acls, lending: Default::default(), links, unread }
            uses namespace, source, files, directories, ttl, tasks, writes, leasing, handover, kernel);
        let silly = part!(SillyDirs { state: Default::default(), unordered: origin.tree.clone() }
            uses namespace, source, files, ttl, handover);
        let recovery = part!(Recovery { left: Default::default() }
            uses namespace, source, files, runtime, writes, leasing, handover, kernel, meta);
        let reads = part!(Reads { reader, prefetcher, announcements, traces } uses files, writes, quota, kernel, meta);
        let direct = if config.workers_only { None } else { Some(origin) };
        let nas = direct.and_then(|o| o.tree.clone());
        let objects = direct.and_then(|o| o.objects.clone());
        let versions = part!(Versions { nas, objects } uses source, kernel, meta, reads);
        let server = lock_server.map(|server| ServerLocks::new(server, handover.clone(), tasks.clone()));
        let refuses = config.needs_lock_server && server.is_none();
        let locks = part!(Locks { server, refuses, timeout: config.read_timeout }
            uses source, files, writes, leasing, kernel, meta, versions);
        let (obstacle, credit) = passthrough::terms(config, origin);
        let credit = credit.into();
        let refusal = Default::default();
        let timed_out = Default::default();
        let passthrough = part!(Passthrough { obstacle, credit, refusal, timed_out }
            uses source, modes, downstream, quota, handover, meta);
        let deferrals = part!(Deferrals { is_sync: config.is_sync }
            uses namespace, source, files, directories, writes, meta);
        let keeps_written = origin.spec.kind.is_nas() && config.consistency.is_strict();
        let written = keeps_written.then(|| WrittenFiles::new(shares.written()));
        let io = part!(FileIo { written }
            uses namespace, source, files, writes, quota, leasing, handover, kernel, locks, meta, silly, recovery,
            deferrals);
        let edits = part!(Edits { root_exists: OnceCell::new() }
            uses namespace, source, files, directories, writes, quota, leasing, handover, kernel, locks, meta, silly,
            recovery, io, deferrals);
        let recalls = part!(Recalls {}
            uses namespace, source, files, writes, leasing, handover, kernel, meta, silly, versions);
        FsCore {
            runtime,
            tasks,
            namespace,
            source,
            files,
            directories,
            writes,
            quota,
            leasing,
            handover,
            kernel,
            locks,
            meta,
            silly,
            recovery,
            reads,
            versions,
            passthrough,
            io,
            edits,
            recalls,
            authors,
            unreported: config.tells_changes.then(Default::default),
            open_dirs: Mutex::default(),
            names_bytes: shares.names.into(),
        }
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
