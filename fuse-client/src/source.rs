//! One source that a mount serves: its origin, its link to the cluster, and the file system in
//! front of both. A mount has one source or several ([`crate::several`]), and each lives from
//! [`Source::start`] to [`Source::end`].

use crate::cli::MountArgs;
use crate::cluster::{Cluster, ClusterLink};
use crate::fs::directory::Directories;
use crate::fs::failover::{Failover, Inherited, session_from};
use crate::fs::{EfcFs, Parts, Strict};
use crate::journal::{self, Journal};
use crate::kernel::{NodeSpace, Outcomes};
use crate::live::{Live, Reach, Shares};
use crate::lock::LocksLeft;
use crate::namespace::{Namespace, Nodes};
use crate::options::MountOptions;
use crate::read::prefetch::Prefetcher;
use crate::read::source::DataSource;
use crate::read::{ReadConfig, Reader};
use crate::resolve::Mounted;
use crate::supervisor::line::Part;
use crate::supervisor::{Held, Keeper, LeftOfSource};
use crate::volumes::Volumes;
use crate::write::{Kept, ObjectTree, Space};
use efc_backend::DynBackend;
use efc_backend::connect::{Connected, connect_counted};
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

/// How long tasks of a source may take to end.
const STOP_PATIENCE: Duration = Duration::from_secs(5);
/// How long workers may take to hear what a source that ends has changed.
const TELL_PATIENCE: Duration = Duration::from_secs(1);
/// How long a directory must stay unchanged before workers are told about its changes.
const QUIET: Duration = Duration::from_secs(1);
/// How many directories are reported at the same time.
const CHANGES_AT_ONCE: usize = 16;

/// A source whose origin has answered.
pub(crate) struct Opened {
    mounted: Mounted,
    origin: Connected,
    root: Node,
}

impl Opened {
    /// Reaches the origin.
    ///
    /// # Errors
    /// [`Kind::Invalid`] naming the option or credential that makes no sense, else what the origin
    /// said.
    pub(crate) async fn new(mut mounted: Mounted) -> Result<Opened> {
        let origin = connect_counted(&mounted.spec, mounted.keys.as_ref()).await?;
        let root = origin.backend.root().await?;
        if let Some(signer) = &origin.signer {
            mounted.keys = signer.keys_to_send().await?;
        }
        Ok(Opened { mounted, origin, root })
    }

    /// Is it a bucket?
    pub(crate) fn is_object_store(&self) -> bool {
        self.origin.objects.is_some()
    }
}

/// What a source has of the mount that it belongs to.
pub(crate) struct Setting<'a> {
    pub(crate) args: &'a MountArgs,
    pub(crate) options: &'a MountOptions,
    pub(crate) consistency: Consistency,
    pub(crate) cluster: &'a Cluster,
    pub(crate) held: Option<Arc<Held>>,
    /// Of the kernel connection, if the mount outlives its process.
    pub(crate) outcomes: Option<Arc<Outcomes>>,
    /// Where the source is seen.
    pub(crate) mountpoint: &'a Path,
    pub(crate) space: NodeSpace,
    /// So many sources share the memory of the process.
    pub(crate) among: u64,
}

/// A source that is served.
pub(crate) struct Source {
    pub(crate) fs: Arc<EfcFs>,
    pub(crate) data: Arc<DataSource>,
    pub(crate) namespace: Arc<Namespace>,
    /// Of what is read.
    pub(crate) budget: ByteBudget,
    pub(crate) live: Arc<Live>,
    pub(crate) cluster: ClusterLink,
    /// Only a read-write mount of an object store has one.
    drafts: Option<ObjectTree>,
    tasks: TaskGroup,
}

impl Source {
    /// Begins to serve a source, or goes on with what a predecessor has `left` of it. Nothing is
    /// asked of it before the kernel session is there ([`EfcFs::set_session`]).
    ///
    /// # Errors
    /// What is wrong with the options; what origin or masters said.
    pub(crate) async fn start(of: Setting<'_>, opened: Opened, left: Option<LeftOfSource>) -> Result<Source> {
        let tasks = TaskGroup::new();
        let started = Self::start_with(of, opened, left, tasks.clone()).await;
        if started.is_err() {
            tasks.cancel();
        }
        started
    }

    async fn start_with(
        of: Setting<'_>,
        opened: Opened,
        left: Option<LeftOfSource>,
        tasks: TaskGroup,
    ) -> Result<Source> {
        let options = of.options;
        let Opened { mounted, origin, root } = opened;
        let root_locator = root.locator.clone();
        let ttl = of.consistency.ttl();
        let shares = Shares::of(options.memory_bytes / of.among, options.read_write && origin.objects.is_some());
        let inherited = left.as_ref().and_then(|l| l.nodes.as_ref()).map(journal::read).transpose()?;
        let mut left = left.unwrap_or_default();
        let (signer, limits) = (origin.signer.clone(), origin.limits.clone());
        let Origin { backend, tree, drafts } = if options.read_write {
            let before = left.staging.as_ref().zip(inherited.as_ref());
            writable(origin, &root, options, (ttl, shares.staged), before, &tasks)?
        } else {
            Origin { backend: origin.backend, tree: None, drafts: None }
        };
        let strict = of.consistency.is_strict();
        let paths = backend.capabilities().path_locators;
        let nodes = if options.read_write { Nodes::Follow { paths } } else { Nodes::Versions };
        let cluster = ClusterLink::new(of.cluster, options, &mounted, of.mountpoint, &tasks).await?;
        if !strict {
            cluster.keep_session(&tasks);
        }
        let keeper = of.held.map(|held| Keeper::new(held, of.space));
        let volumes = match options.masters.is_empty() {
            true => None,
            false => Some(Volumes::new(&cluster.master, &mounted.spec, left.volumes.take()).await?),
        };
        if let Some(volumes) = &volumes {
            if let Some(keeper) = &keeper {
                keeper.keep(Part::Volumes, "", Some(volumes.tally()))?;
            }
            tasks.spawn_graceful(volumes.clone().tend(tasks.clone()));
        }
        let data = Arc::new(DataSource::new(backend, cluster.peers.clone(), options.workers_only));

        let mut namespace = match &inherited {
            Some(state) => Namespace::restore(state, nodes)?,
            None => Namespace::new(root, nodes),
        };
        let failover = match (keeper.zip(of.outcomes), &inherited) {
            (Some(by), Some(state)) => Some(failover(by, std::mem::take(&mut left.staged), state, drafts.clone())?),
            (Some(by), None) => {
                let state = match &drafts {
                    Some(tree) => tree.checkpoint(namespace.checkpoint()),
                    None => namespace.checkpoint(),
                };
                Some(failover(by, HashMap::new(), &state, drafts.clone())?)
            }
            (None, _) => None,
        };
        if let Some(failover) = &failover {
            namespace.write_down(failover.journal.clone());
        }
        if let Some(tree) = &drafts {
            tree.recover(&tasks).await;
            // A predecessor may have died before it reported its changes.
            let changed = inherited.is_some().then(|| root_locator.clone());
            let (tree, peers) = (tree.clone(), cluster.peers.clone());
            tasks.spawn(async move {
                if let Some(root) = changed {
                    peers.changed(&root, true).await;
                }
                loop {
                    tokio::time::sleep(QUIET).await;
                    tell_changes(&tree, &peers, QUIET).await;
                }
            });
        }
        let namespace = Arc::new(namespace);
        let last = left.session.as_deref().map(session_from).transpose()?;
        let locks = inherited.iter().flat_map(|s| &s.locks).map(LocksLeft::new).collect::<Result<_>>()?;
        let budget = ByteBudget::new(shares.read);
        let (peers, sizes) = (cluster.peers.clone(), of.cluster.sizes());
        let reach = Reach { drafts: drafts.clone(), budget: budget.clone(), peers, signer, limits, sizes };
        let live = Arc::new(Live::new(of.args, mounted.spec.clone(), mounted.keys.clone(), of.among, reach));
        let read = ReadConfig { readahead_bytes: options.readahead_bytes, deadline: options.read_deadline };
        let fs = Arc::new(EfcFs::new(
            Parts {
                space: of.space,
                namespace: namespace.clone(),
                source: data.clone(),
                directories: Directories::new(data.clone(), tree.clone(), shares.listings, ttl),
                reader: Reader::new(data.clone(), budget.clone(), tasks.clone(), read),
                prefetcher: Prefetcher::start(cluster.peers.clone(), mounted.spec.prefetch_bytes()?, &tasks),
                volumes,
                tree,
                ownership: options.ownership.clone(),
                ttl,
                names_bytes: shares.names,
                tasks: tasks.clone(),
                strict: strict.then(|| Strict {
                    master: cluster.master.clone(),
                    who: cluster.who.clone(),
                    bucket: Some(mounted.spec.bucket.clone()).filter(|b| !b.is_empty()),
                    deadline: options.read_deadline,
                    last,
                    locks,
                    mountpoint: of.mountpoint.into(),
                }),
                failover,
            },
            tokio::runtime::Handle::current(),
        ));
        if let Some(state) = inherited {
            fs.restore(Inherited { state, files: left.files }).await?;
        }
        let sharing = live.clone();
        tasks.spawn(async move { sharing.share_keys().await });
        Ok(Source { fs, data, namespace, budget, live, cluster, drafts, tasks })
    }

    /// Ends the file system. The kernel asks nothing of it any more.
    ///
    /// # Errors
    /// What keeps changes from the origin; they are lost.
    pub(crate) async fn end(&self) -> Result<()> {
        let kept = self.fs.end(STOP_PATIENCE).await;
        if let Some(tree) = &self.drafts {
            let told = tell_changes(tree, &self.cluster.peers, Duration::ZERO);
            let _ = tokio::time::timeout(TELL_PATIENCE, told).await;
        }
        kept
    }

    /// Stops what works for it. Reads under way are answered by now or never: nobody is left to
    /// hear them.
    pub(crate) async fn stop(&self) {
        self.tasks.shutdown(STOP_PATIENCE).await;
    }
}

/// Tells the workers which directories of a store this mount has changed, except those that
/// changed within the last `quiet`. Mounts without leases would otherwise use older listings for
/// their `ttl`.
async fn tell_changes(tree: &ObjectTree, peers: &Peers, quiet: Duration) {
    let changed = stream::iter(tree.take_changed(quiet));
    changed.for_each_concurrent(CHANGES_AT_ONCE, |(dir, below)| async move { peers.changed(&dir, below).await }).await;
}

/// What is mounted.
struct Origin {
    /// As it is looked at.
    backend: DynBackend,
    /// As it is changed.
    tree: Option<DynTree>,
    /// That of an object store.
    drafts: Option<ObjectTree>,
}

/// Begins to write down what a successor needs. `state`: what the journal begins with; `staged`:
/// files of the predecessor.
fn failover(
    (keeper, outcomes): (Keeper, Arc<Outcomes>),
    staged: HashMap<u64, OwnedFd>,
    state: &Checkpoint,
    drafts: Option<ObjectTree>,
) -> Result<Failover> {
    let keep_nodes = keeper.clone();
    let keep = move |fd: BorrowedFd<'_>| keep_nodes.keep(Part::Nodes, "", Some(fd));
    let journal = Arc::new(Journal::new(state, Box::new(keep))?);
    if let Some(tree) = &drafts {
        keeper.keep(Part::Staging, "", Some(tree.staging()))?;
        let keep_files = keeper.clone();
        let keep_file = move |number, file: Option<BorrowedFd<'_>>| match file {
            Some(_) => keep_files.keep(Part::Staged(number), "", file),
            None => keep_files.drop_part(Part::Staged(number)),
        };
        tree.keep(Arc::new(Kept::new(journal.clone(), Box::new(keep_file))), state, staged);
    }
    Ok(Failover { journal, outcomes, drafts, keeper })
}

/// A source that can be changed. `staged`: bytes of memory for files that are being written.
/// `before`: what a predecessor had staged, and what it had written down of that.
fn writable(
    origin: Connected,
    root: &Node,
    options: &MountOptions,
    (ttl, staged): (Duration, u64),
    before: Option<(&File, &Checkpoint)>,
    tasks: &TaskGroup,
) -> Result<Origin> {
    if origin.tree.is_some() {
        return Ok(Origin { backend: origin.backend, tree: origin.tree, drafts: None });
    }
    let Some(objects) = origin.objects else {
        return Err(Error::new(Kind::Unsupported, "sources of this kind cannot be written to; mount with -o ro"));
    };
    let default = || options.data_dir.as_ref().map_or_else(|| "/var/tmp/efc".into(), |d| d.join("staging"));
    let dir = options.staging.clone().unwrap_or_else(default);
    let space = match before {
        Some((file, state)) => Space::inherited(dir, staged, options.staging_bytes, file.try_clone()?, state)?,
        None => Space::new(dir, staged, options.staging_bytes)?,
    };
    let owner = before.map_or_else(rand::random, |(_, state)| state.owner);
    let stores = (objects, origin.backend);
    let tree = ObjectTree::new(stores, root.locator.clone(), space, ttl, tasks, options.writeback, owner);
    Ok(Origin { backend: Arc::new(tree.clone()), tree: Some(Arc::new(tree.clone())), drafts: Some(tree) })
}
