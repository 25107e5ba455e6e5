//! Walks paths and streams the files under them to `efc warmup` and `efc cache`.
//!
//! A dataset consists of *mounts*, each of which attaches a source at a path. A deeper mount hides
//! whatever another source has at that path. A *locator* is the opaque handle by which a backend
//! finds a file or directory.

use super::DatasetSource;
use super::origin::lookup_error;
use crate::context::Context;
use crate::data_path::{DataPath, Root, StoreArgs, names, show, split_file};
use crate::progress::Progress;
use bytes::Bytes;
use efc_catalog::WHOLE_MAX;
use efc_client::cluster::ClusterView;
use efc_client::peers::FileRef;
use efc_client::ring::RingWatch;
use efc_common::node::{FileKind, Node};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use futures::StreamExt;
use futures::stream::{BoxStream, unfold};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// The maximum number of files that wait to be processed.
const QUEUE_CAPACITY: usize = 1 << 16;
/// The maximum number of directory locators to cache while resolving a list of paths.
const CACHED_LOCATORS_MAX: usize = 10_000;

/// A file that the walk found.
pub(crate) struct DatasetFile {
    /// The path to show in messages.
    pub(crate) path: String,
    /// The source that contains the file.
    pub(crate) origin: Arc<DatasetSource>,
    /// The file's locator, version and size.
    pub(crate) file: FileRef,
    /// See [`DataPath::ranges`].
    pub(crate) ranges: Vec<Range<u64>>,
}

/// The outputs of a walk. Files go to the queue, and `progress` counts both files and failures.
struct WalkOutput<'a> {
    files: mpsc::Sender<DatasetFile>,
    progress: &'a Progress,
}

/// A dataset with all its mounts connected.
pub(crate) struct DatasetTree {
    root: Root,
    origins: Vec<Arc<DatasetSource>>,
    /// The locators of resolved directories, keyed by mount index and path within the mount.
    locators: HashMap<(usize, Vec<Vec<u8>>), Bytes>,
    /// The most recent listing. Consecutive paths in one directory are resolved from it without
    /// further requests.
    last: Option<CachedListing>,
}

/// A directory's entries by name. `key` is the mount index and the path within the mount.
struct CachedListing {
    key: (usize, Vec<Vec<u8>>),
    nodes: HashMap<Bytes, Node>,
}

/// Connects to the cluster that caches `paths`.
///
/// # Errors
/// Returns [`Kind::Invalid`] if they may be in several clusters.
pub(crate) async fn cluster_of(context: &Context, paths: &[DataPath]) -> Result<ClusterView> {
    let Some(mount) = paths.iter().map(|path| &path.root).find(|root| matches!(root, Root::Mount(_))) else {
        return context.cluster().await;
    };
    if let Some(other) = paths.iter().find(|path| path.root != *mount) {
        let text = format!("{other} may be in another cluster than the mount {mount}; use a command for each");
        return Err(Error::new(Kind::Invalid, text));
    }
    ClusterView::connect(mount.master(context).await?).await
}

/// Checks that there is something at `path`.
///
/// # Errors
/// Returns [`Kind::NotFound`] if there is not, or the error of a source.
pub(crate) async fn check_exists(args: (&Context, &StoreArgs), cluster: &ClusterView, path: &DataPath) -> Result<()> {
    let tasks = TaskGroup::new();
    let _stop = tasks.token().drop_guard();
    let (mut tree, parts) = DatasetTree::open(args, cluster, &cluster.watch(&tasks), path).await?;
    if tree.origins.iter().any(|origin| origin.path.starts_with(&parts)) {
        return Ok(());
    }
    tree.resolve(&parts).await.map(drop)
}

/// Walks `paths` and streams the files to `work`.
///
/// `work` runs concurrently with the walk, at most [`QUEUE_CAPACITY`] files behind it. If a path
/// cannot be opened or listed, the walk records a failure in `progress` and continues.
pub(crate) async fn each_file<F>(
    args: (&Context, &StoreArgs),
    cluster: &ClusterView,
    paths: &[DataPath],
    progress: &Progress,
    work: F,
) where
    F: AsyncFnOnce(BoxStream<'static, DatasetFile>),
{
    let tasks = TaskGroup::new();
    let _stop = tasks.token().drop_guard();
    let ring = cluster.watch(&tasks);
    let (files, queue) = mpsc::channel(QUEUE_CAPACITY);
    let out = WalkOutput { files, progress };
    let walk = async move {
        // A list of URLs can name any number of directories, so keep only the last tree open.
        let mut last: Option<DatasetTree> = None;
        for path in paths {
            let opened = match last.take().and_then(|tree| Some((tree.parts_of(path)?, tree))) {
                Some((parts, tree)) => Ok((tree, parts)),
                None => DatasetTree::open(args, cluster, &ring, path).await,
            };
            match opened {
                Ok((tree, parts)) => last.insert(tree).walk(&parts, &path.ranges, &out).await,
                Err(e) => progress.fail(&path.to_string(), &e),
            }
        }
        progress.all_found();
    };
    let found = unfold(queue, |mut q| async move { q.recv().await.map(|f| (f, q)) }).boxed();
    tokio::join!(walk, work(found));
}

impl DatasetTree {
    /// Connects to every source at the root of `path`. Also returns where `path` is in the tree.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] for an unknown dataset or a URL that names nothing, or the error
    /// from connecting to a source.
    pub(crate) async fn open(
        (context, store): (&Context, &StoreArgs),
        cluster: &ClusterView,
        ring: &Arc<RingWatch>,
        path: &DataPath,
    ) -> Result<(DatasetTree, Vec<Vec<u8>>)> {
        let mut root = path.root.clone();
        let mut parts = path.parts.clone();
        if let Root::Store(url) = &path.root
            && let Some((above, name)) = split_file(url, store).await?
        {
            root = Root::Store(above.into());
            parts = names(name);
        }
        let sources = root.sources(context, store).await?;
        let mut origins = Vec::new();
        for place in &sources.places {
            let opened = DatasetSource::open(cluster, ring, &sources, place).await;
            origins.push(opened.map_err(|e| e.with("source", place.mounted.spec.url()))?);
        }
        // Sort the deepest mounts first, so that the first match for a path is the visible one.
        origins.sort_by_key(|o| std::cmp::Reverse(o.path.len()));
        Ok((DatasetTree { root, origins, locators: HashMap::new(), last: None }, parts))
    }

    /// Returns where `path` is in this tree, if it is.
    fn parts_of(&self, path: &DataPath) -> Option<Vec<Vec<u8>>> {
        match &path.root {
            Root::Store(url) => url.strip_prefix(&format!("{}/", self.root)).map(names),
            root => (*root == self.root).then(|| path.parts.clone()),
        }
    }

    /// Returns the source that contains the path `parts`, and the node at that path.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if the path does not exist.
    pub(crate) async fn resolve(&mut self, parts: &[Vec<u8>]) -> Result<(Arc<DatasetSource>, Node)> {
        let Some(at) = self.origins.iter().position(|o| parts.starts_with(&o.path)) else {
            let mounts: Vec<String> = self.origins.iter().map(|o| show(&o.path)).collect();
            let what = format!("{} has nothing at {}; its mounts are {}", self.root, show(parts), mounts.join(", "));
            return Err(Error::new(Kind::NotFound, what));
        };
        let origin = self.origins[at].clone();
        let below = &parts[origin.path.len()..];
        let Some((name, parent)) = below.split_last() else {
            return Ok((origin.clone(), origin.backend.root().await?));
        };
        if self.last.as_ref().is_none_or(|l| l.key.0 != at || l.key.1 != parent) {
            let dir = self.directory(at, parent).await?;
            let listing = origin.catalog.list_if_small(&dir, Duration::ZERO, WHOLE_MAX).await;
            let Some(listing) = listing.map_err(|e| lookup_error(e, parent))? else {
                let node = origin.backend.lookup(&dir, name).await.map_err(|e| lookup_error(e, below))?;
                return Ok((origin, node));
            };
            let nodes = listing.entries.iter().map(|e| (e.name, e.node)).collect();
            self.last = Some(CachedListing { key: (at, parent.to_vec()), nodes });
        }
        let node = self.last.as_ref().and_then(|l| l.nodes.get(name.as_slice())).cloned();
        node.map(|n| (origin, n)).ok_or_else(|| lookup_error(Error::new(Kind::NotFound, ""), below))
    }

    async fn directory(&mut self, at: usize, parts: &[Vec<u8>]) -> Result<Bytes> {
        let key = (at, parts.to_vec());
        if let Some(locator) = self.locators.get(&key) {
            return Ok(locator.clone());
        }
        let node = self.origins[at].resolve(parts).await?;
        if self.locators.len() >= CACHED_LOCATORS_MAX {
            self.locators.clear();
        }
        self.locators.insert(key, node.locator.clone());
        Ok(node.locator)
    }

    /// Sends all files at or under `parts` to `out`. Stops early if the receiver is dropped.
    async fn walk(&mut self, parts: &[Vec<u8>], ranges: &[Range<u64>], out: &WalkOutput<'_>) {
        // Mounts under the path are visible even if the path itself does not exist.
        let below: Vec<Arc<DatasetSource>> =
            self.origins.iter().filter(|o| o.path.len() > parts.len() && o.path.starts_with(parts)).cloned().collect();
        match self.resolve(parts).await {
            Ok((origin, node)) => self.visit(&origin, parts, node, ranges, out).await,
            Err(e) if e.is(Kind::NotFound) && !below.is_empty() => {}
            Err(e) => out.progress.fail(&self.url(parts), &e),
        }
        for origin in below {
            match origin.backend.root().await {
                Ok(node) => self.visit(&origin, &origin.path, node, ranges, out).await,
                Err(e) => out.progress.fail(&self.url(&origin.path), &e),
            }
        }
    }

    /// Sends the files at or under `top`, whose path is `parts`, unless a deeper mount hides them.
    async fn visit(
        &self,
        origin: &Arc<DatasetSource>,
        parts: &[Vec<u8>],
        top: Node,
        ranges: &[Range<u64>],
        out: &WalkOutput<'_>,
    ) {
        let deeper = self.origins.iter().filter_map(|o| o.path.strip_prefix(parts));
        let hidden = Vec::from_iter(deeper.map(|below| [b"/".to_vec(), below.join(&b'/')].concat()));
        let mut found = origin.walker().walk_visible(top, |path| hidden.iter().any(|at| at == path));
        let url = self.url(parts);
        while !out.files.is_closed()
            && let Some((below, node)) = found.next().await
        {
            let path = match String::from_utf8_lossy(&below) {
                below if below.is_empty() => url.clone(),
                below => format!("{}{below}", url.trim_end_matches('/')),
            };
            match node {
                Ok(node) if node.attr.kind == FileKind::File => {
                    let file = FileRef::new(origin.backend.source_id(), node);
                    out.progress.found(ranges, file.size);
                    // Sending fails if the receiver was dropped, and then the loop stops.
                    let _ =
                        out.files.send(DatasetFile { path, origin: origin.clone(), file, ranges: ranges.into() }).await;
                }
                Ok(_) => {}
                Err(e) => out.progress.fail(&path, &e),
            }
        }
    }

    fn url(&self, parts: &[Vec<u8>]) -> String {
        format!("{}{}", self.root, show(parts))
    }
}
