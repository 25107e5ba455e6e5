//! Opens a dataset at its first request, and closes it when it is idle.
//!
//! An open dataset has a session, which keeps it from being deleted. A *bucket* is the name under
//! which clients find it: `DATASET`, or `DATASET.SNAPSHOT`, because S3 allows no `@`.

use crate::files::path::{Names, join, parse_key, segment_of};
use crate::files::{ClientId, FileTree, Status, not_found};
use crate::keys::Keys;
use efc_backend::names;
use efc_client::master::MasterClient;
use efc_common::cli::LogArgs;
use efc_common::node::Time;
use efc_common::policy::Consistency;
use efc_common::snapshot::AUTO;
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result};
use efc_source::RunningSource;
use efc_source::cluster::MountCluster;
use efc_source::spec::{MountSpec, Orchestrator};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

const IDLE: Duration = Duration::from_secs(60);
/// Further clients are counted together.
const CLIENTS_MAX: usize = 1000;
/// No process has such an id (see PID_MAX_LIMIT in proc(5)).
const FIRST_CLIENT: u32 = 1 << 23;

/// An open dataset.
pub(crate) struct ServedBucket {
    pub(crate) name: String,
    /// Each with its path in the dataset.
    pub(crate) sources: Vec<(String, RunningSource)>,
    pub(crate) trees: Vec<Arc<FileTree>>,
}

impl ServedBucket {
    /// Returns the source that has `path`, and the path within it.
    pub(crate) fn tree<'a>(&self, path: &'a Names) -> Result<(&Arc<FileTree>, &'a Names)> {
        self.trees.iter().find_map(|tree| Some((tree, path.strip_prefix(&tree.at[..])?))).ok_or_else(not_found)
    }

    /// Returns the next names on the way to the sources below `path`.
    fn leads_to(&self, path: &Names) -> Vec<String> {
        let next = self.trees.iter().filter_map(|tree| Some(format!("{}/", tree.at.strip_prefix(path)?.first()?)));
        std::collections::BTreeSet::from_iter(next).into_iter().collect()
    }

    /// See [`FileTree::status`].
    pub(crate) async fn status(&self, path: &Names) -> Result<Status> {
        match self.tree(path) {
            Ok((tree, path)) => tree.status(path).await,
            Err(e) if self.leads_to(path).is_empty() => Err(e),
            Err(_) => Ok(Status::of_virtual_dir()),
        }
    }

    /// Returns the path and the status of what an S3 key names. A bucket can have an object with
    /// the key of a directory, with or without its slash.
    pub(crate) async fn find_key(&self, key: &str) -> Result<(Vec<String>, Status)> {
        let path = parse_key(key)?;
        let status = self.status(&path).await?;
        if !status.is_dir {
            return Ok((path, status));
        }
        let (dir, last) = match path.split_last() {
            Some((last, dir)) if !key.ends_with('/') => (dir, last.as_str()),
            _ => (&path[..], ""),
        };
        let segment = if last.is_empty() { String::new() } else { segment_of(last) };
        for is_beside in [false, true] {
            let other = join(dir, &[&String::from_utf8_lossy(&names::encode(segment.as_bytes(), is_beside))]);
            match self.status(&other).await {
                Ok(object) if !object.is_dir => return Ok((other, object)),
                Err(e) if !matches!(e.kind(), Kind::NotFound | Kind::NameTooLong | Kind::Invalid) => return Err(e),
                Err(_) => break,
                Ok(_) => {}
            }
        }
        Ok((path, status))
    }

    /// See [`FileTree::list`].
    pub(crate) async fn list(&self, path: &Names, walks: bool) -> Result<Vec<String>> {
        match self.tree(path) {
            Ok((tree, path)) => tree.list(path, walks).await,
            Err(e) => Some(self.leads_to(path)).filter(|names| !names.is_empty()).ok_or(e),
        }
    }

    /// Returns whether a directory of `tree` must stay although it is empty, because it is the top
    /// of a mount, a dataset or a volume. In a bucket, those outlive their folder.
    pub(crate) async fn is_needed(&self, tree: &Arc<FileTree>, dir: &Names) -> bool {
        let mut pairs = self.sources.iter().zip(&self.trees);
        let Some(((_, source), _)) = pairs.find(|(_, one)| Arc::ptr_eq(one, tree)) else { return true };
        if source.kind.is_object_store() {
            return false;
        }
        let (_, has_volume) = tree.volumes_at(dir);
        let url = format!("{}/{}", source.url.trim_end_matches('/'), dir.join("/"));
        match urls_in_use(&source.cluster.master).await {
            Ok(urls) => has_volume || urls.iter().any(|used| used.trim_end_matches('/') == url),
            // An empty directory does less harm than a missing one.
            Err(_) => true,
        }
    }

    fn is_in_use(self: &Arc<Self>) -> bool {
        // A response that is being sent has only a file, which holds its tree.
        Arc::strong_count(self) > 1 || self.trees.iter().any(|tree| Arc::strong_count(tree) > 1)
    }

    async fn close(&self) {
        for (_, source) in &self.sources {
            if let Err(e) = source.shut_down().await {
                tracing::error!(bucket = self.name, error = %e, "cannot flush a dataset");
            }
        }
    }
}

/// Returns the URLs that are mounted or registered anywhere in the cluster.
async fn urls_in_use(master: &MasterClient) -> Result<Vec<String>> {
    let mut urls = Vec::from_iter(master.list_sessions().await?.into_iter().map(|session| session.dataset));
    for dataset in master.list_datasets().await? {
        for mount in dataset.mounts {
            urls.push(SourceSpec::from_record(&mount.source_json)?.url());
        }
    }
    Ok(urls)
}

/// Who has sent a request.
#[derive(Debug, Clone)]
pub(crate) struct Requester {
    /// The id of a key that the client has proven to hold.
    pub(crate) key: Option<String>,
    pub(crate) address: IpAddr,
}

/// How the sources of a gateway are opened.
pub(crate) struct BucketSettings {
    /// Mount options.
    pub(crate) options: Vec<String>,
    pub(crate) log: LogArgs,
    pub(crate) orchestrator: &'static dyn Orchestrator,
    /// Stands for the mount point in sessions and in the dashboard.
    pub(crate) label: String,
}

impl BucketSettings {
    pub(crate) fn spec(&self, url: &str, may_write: bool) -> Result<MountSpec> {
        let options = Vec::from_iter(self.options.iter().cloned().chain((!may_write).then(|| "ro".into())));
        MountSpec::new(url, Path::new(&self.label), &options, self.log.clone(), self.orchestrator)
    }
}

type BucketSlot = Arc<OnceCell<Arc<ServedBucket>>>;

/// What the protocols share.
pub(crate) struct Gateway {
    pub(crate) settings: BucketSettings,
    pub(crate) keys: Keys,
    /// The URL of each bucket. If there are none, every dataset is a bucket.
    pub(crate) named: BTreeMap<String, String>,
    pub(crate) cluster: MountCluster,
    pub(crate) master: MasterClient,
    pub(crate) started: Time,
    /// By name, and by whether it is only a view. Each has the time of its last request.
    pub(crate) open: Mutex<HashMap<(String, bool), (BucketSlot, Instant)>>,
    pub(crate) clients: Mutex<HashMap<String, u32>>,
}

fn dataset_in(bucket: &str) -> &str {
    bucket.split('.').next().unwrap_or_default()
}

fn no_bucket(name: &str) -> Error {
    Error::new(Kind::NotFound, format!("there is no dataset or snapshot `{name}`")).with("bucket", name)
}

impl Gateway {
    /// Returns the buckets without those of snapshots, each with the time of its creation. The
    /// gateway's start stands in for one that it cannot know.
    pub(crate) async fn all_buckets(&self) -> Result<BTreeMap<String, Time>> {
        let ours = |name: &String| (name.clone(), self.started);
        let created = |ms: u64| Time { secs: (ms / 1000) as i64, nanos: 0 };
        Ok(match self.cluster.trust.own().filter(|own| own.is_tenant()) {
            _ if !self.named.is_empty() => self.named.keys().map(ours).collect(),
            Some(own) => own.datasets.iter().map(|permission| ours(&permission.dataset)).collect(),
            None => self.master.list_datasets().await?.into_iter().map(|d| (d.name, created(d.created_ms))).collect(),
        })
    }

    /// Returns those that `who` may read.
    pub(crate) async fn buckets(&self, who: &Requester) -> Result<BTreeMap<String, Time>> {
        let mut names = self.all_buckets().await?;
        names.retain(|name, _| self.keys.allow(who.key.as_deref(), dataset_in(name), false));
        Ok(names)
    }

    pub(crate) fn check_key(&self, key: Option<&str>, bucket: &str, writes: bool) -> Result<()> {
        if self.keys.allow(key, dataset_in(bucket), writes) {
            return Ok(());
        }
        let verb = if writes { "write" } else { "read" };
        Err(Error::new(Kind::PermissionDenied, format!("this key may not {verb} `{bucket}`")))
    }

    /// Opens a bucket for a client. The error for a missing one has the context `bucket`.
    pub(crate) async fn bucket(
        &self,
        who: &Requester,
        name: &str,
        writes: bool,
    ) -> Result<(Arc<ServedBucket>, ClientId)> {
        self.check_key(who.key.as_deref(), name, writes)?;
        let bucket = self.open(name).await?;
        if writes && bucket.trees.iter().any(|tree| tree.is_read_only()) {
            let text =
                format!("`{name}` is read-only: writing needs a gateway with -o rw, and a source that takes writes");
            return Err(Error::new(Kind::PermissionDenied, text));
        }
        let mut clients = self.clients.lock();
        let mut label = format!("{}@{}", who.key.as_deref().unwrap_or("anonymous"), who.address);
        if clients.len() >= CLIENTS_MAX && !clients.contains_key(&label) {
            label = "other clients".into();
        }
        let next = FIRST_CLIENT + clients.len() as u32;
        Ok((bucket, ClientId(*clients.entry(label).or_insert(next))))
    }

    pub(crate) async fn open(&self, name: &str) -> Result<Arc<ServedBucket>> {
        self.open_as(name, false).await
    }

    /// Returns the bucket in which to list a whole tree. See [`FileTree::lists_slowly`].
    pub(crate) async fn for_walks(&self, bucket: Arc<ServedBucket>) -> Result<Arc<ServedBucket>> {
        let is_slow = bucket.trees.iter().any(|tree| tree.lists_slowly());
        if is_slow { self.open_as(&bucket.name, true).await } else { Ok(bucket) }
    }

    async fn open_as(&self, name: &str, is_view: bool) -> Result<Arc<ServedBucket>> {
        let is_name = name.len() < 200
            && name.split('.').all(|part| !part.is_empty())
            // That name would index the source, and store the index there.
            && name.split_once('.').is_none_or(|(_, snapshot)| snapshot != AUTO)
            && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
        let url = match self.named.get(name) {
            Some(url) => url.clone(),
            None if self.named.is_empty() && is_name => format!("dataset://{}", name.replacen('.', "@", 1)),
            None => return Err(no_bucket(name)),
        };
        let slot = {
            let mut open = self.open.lock();
            let (slot, used) = open.entry((name.into(), is_view)).or_insert_with(|| (Arc::default(), Instant::now()));
            *used = Instant::now();
            slot.clone()
        };
        let url = &url;
        let start = |may_write| async move {
            let mut spec = self.settings.spec(url, may_write)?;
            if is_view && spec.options.masters.is_empty() {
                // With a cluster, that is the default anyway.
                spec.options.consistency.get_or_insert(Consistency::Strict(Consistency::default().ttl()));
            }
            RunningSource::start_all(&spec, &self.cluster).await
        };
        let open = || async {
            let may_write = !is_view && efc_common::source::snapshot_of(url).is_none();
            let sources = match start(may_write).await {
                // The source or the gateway's certificate may allow only reading.
                Err(e) if may_write && matches!(e.kind(), Kind::Unsupported | Kind::PermissionDenied) => {
                    start(false).await
                }
                started => started,
            };
            let sources = sources.map_err(|e| if e.is(Kind::NotFound) { no_bucket(name).caused_by(e) } else { e })?;
            let trees =
                sources.iter().map(|(path, source)| FileTree::new(path, source.vfs.clone(), source.kind)).collect();
            tracing::info!(bucket = name, "opened a dataset");
            Ok(Arc::new(ServedBucket { name: name.into(), sources, trees }))
        };
        slot.get_or_try_init(open).await.cloned()
    }

    pub(crate) fn all_open(&self) -> Vec<Arc<ServedBucket>> {
        self.open.lock().values().filter_map(|(slot, _)| slot.get().cloned()).collect()
    }

    /// Closes the buckets that no request uses, unless one came within [`IDLE`] and this gateway
    /// `goes_on`. Returns whether none is left.
    pub(crate) async fn close_unused(&self, goes_on: bool) -> bool {
        let is_unused = |_: &(String, bool), (slot, used): &mut (BucketSlot, Instant)| {
            let is_in_use = Arc::strong_count(slot) > 1 || slot.get().is_some_and(ServedBucket::is_in_use);
            !is_in_use && (!goes_on || slot.get().is_none() || used.elapsed() > IDLE)
        };
        let unused =
            Vec::from_iter(self.open.lock().extract_if(is_unused).filter_map(|(_, (slot, _))| slot.get().cloned()));
        futures::future::join_all(unused.iter().map(|bucket| bucket.close())).await;
        self.open.lock().is_empty()
    }
}
