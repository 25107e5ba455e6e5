//! Walks `dataset://` paths and streams the files under them to `efc warmup` and `efc cache`.
//!
//! A dataset consists of *mounts*, each of which attaches a source at a path. A deeper mount hides
//! whatever another source has at that path. A *locator* is the opaque handle by which a backend
//! finds a file or directory.

use super::origin::lookup_error;
use super::{DatasetPath, DatasetSource, get, show};
use crate::progress::Progress;
use bytes::Bytes;
use efc_catalog::WHOLE_MAX;
use efc_client::cluster::ClusterView;
use efc_client::peers::FileRef;
use efc_client::ring::RingWatch;
use efc_common::node::{FileKind, Node};
use efc_common::snapshot::split;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use futures::StreamExt;
use futures::stream::{BoxStream, unfold};
use std::collections::HashMap;
use std::collections::hash_map::Entry as Slot;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::mpsc;

/// The maximum number of files that wait to be processed.
const QUEUE_CAPACITY: usize = 1 << 16;
/// The maximum number of directory locators to cache while resolving a list of paths.
const CACHED_LOCATORS_MAX: usize = 10_000;

/// A file that the walk found.
pub(crate) struct DatasetFile {
    /// The `dataset://name/path` to show in messages.
    pub(crate) path: String,
    /// The source that contains the file.
    pub(crate) origin: Arc<DatasetSource>,
    /// The file's locator, version and size.
    pub(crate) file: FileRef,
    /// See [`DatasetPath::ranges`].
    pub(crate) ranges: Vec<Range<u64>>,
}

/// The outputs of a walk. Files go to the queue, and `progress` counts both files and failures.
struct WalkOutput<'a> {
    files: mpsc::Sender<DatasetFile>,
    progress: &'a Progress,
}

/// A dataset with all its mounts connected.
pub(crate) struct DatasetTree {
    name: String,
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

/// Walks `paths` and streams the files to `work`.
///
/// `work` runs concurrently with the walk, at most [`QUEUE_CAPACITY`] files behind it. If a path
/// cannot be opened or listed, the walk records a failure in `progress` and continues.
pub(crate) async fn each_file<F>(cluster: &ClusterView, paths: &[DatasetPath], progress: &Progress, work: F)
where
    F: AsyncFnOnce(BoxStream<'static, DatasetFile>),
{
    let tasks = TaskGroup::new();
    let _stop = tasks.token().drop_guard();
    let ring = cluster.watch(&tasks);
    let (files, queue) = mpsc::channel(QUEUE_CAPACITY);
    let out = WalkOutput { files, progress };
    let walk = async move {
        let mut trees: HashMap<&str, DatasetTree> = HashMap::new();
        for path in paths {
            let tree = match trees.entry(path.name.as_str()) {
                Slot::Occupied(t) => t.into_mut(),
                Slot::Vacant(v) => match DatasetTree::open(cluster, &ring, &path.name).await {
                    Ok(t) => v.insert(t),
                    Err(e) => {
                        progress.fail(&path.to_string(), &e);
                        continue;
                    }
                },
            };
            tree.walk(path, &out).await;
        }
        progress.all_found();
    };
    let found = unfold(queue, |mut q| async move { q.recv().await.map(|f| (f, q)) }).boxed();
    tokio::join!(walk, work(found));
}

impl DatasetTree {
    /// Connects to every source of the dataset `name`.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] for an unknown dataset, or the error from connecting to a source.
    pub(crate) async fn open(cluster: &ClusterView, ring: &Arc<RingWatch>, name: &str) -> Result<DatasetTree> {
        let dataset = get(&cluster.master, name).await?;
        let mut origins = Vec::with_capacity(dataset.mounts.len());
        for mount in &dataset.mounts {
            let opened = DatasetSource::open(cluster, ring, &dataset, mount, split(name).1).await;
            origins.push(opened.map_err(|e| e.with("dataset", name).with("mount", &mount.path))?);
        }
        // Sort the deepest mounts first, so that the first match for a path is the visible one.
        origins.sort_by_key(|o| std::cmp::Reverse(o.path.len()));
        Ok(DatasetTree { name: name.into(), origins, locators: HashMap::new(), last: None })
    }

    /// Returns the source that contains the path `parts`, and the node at that path.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if the path does not exist.
    pub(crate) async fn resolve(&mut self, parts: &[Vec<u8>]) -> Result<(Arc<DatasetSource>, Node)> {
        let Some(at) = self.origins.iter().position(|o| parts.starts_with(&o.path)) else {
            let mounts: Vec<String> = self.origins.iter().map(|o| show(&o.path)).collect();
            let what =
                format!("dataset `{}` has nothing at {}; its mounts are {}", self.name, show(parts), mounts.join(", "));
            return Err(Error::new(Kind::NotFound, what));
        };
        let origin = self.origins[at].clone();
        let below = &parts[origin.path.len()..];
        let Some((name, parent)) = below.split_last() else {
            return Ok((origin.clone(), origin.backend.root().await?));
        };
        if self.last.as_ref().is_none_or(|l| l.key.0 != at || l.key.1 != parent) {
            let dir = self.directory(at, parent).await?;
            let listing = origin.catalog.list_if_small(&dir, origin.max_age, WHOLE_MAX).await;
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

    /// Sends all files at or under `path` to `out`. Stops early if the receiver is dropped.
    async fn walk(&mut self, path: &DatasetPath, out: &WalkOutput<'_>) {
        // Mounts under the path are visible even if the path itself does not exist.
        let below: Vec<Arc<DatasetSource>> = self
            .origins
            .iter()
            .filter(|o| o.path.len() > path.parts.len() && o.path.starts_with(&path.parts))
            .cloned()
            .collect();
        match self.resolve(&path.parts).await {
            Ok((origin, node)) => self.visit(&origin, &path.parts, (node, &path.ranges), out).await,
            Err(e) if e.is(Kind::NotFound) && !below.is_empty() => {}
            Err(e) => out.progress.fail(&self.url(&path.parts), &e),
        }
        for origin in below {
            match origin.backend.root().await {
                Ok(node) => self.visit(&origin, &origin.path, (node, &path.ranges), out).await,
                Err(e) => out.progress.fail(&self.url(&origin.path), &e),
            }
        }
    }

    /// Sends the files at or under `top`, whose path is `parts`, unless a deeper mount hides them.
    async fn visit(
        &self,
        origin: &Arc<DatasetSource>,
        parts: &[Vec<u8>],
        (top, ranges): (Node, &[Range<u64>]),
        out: &WalkOutput<'_>,
    ) {
        let deeper = self.origins.iter().filter_map(|o| o.path.strip_prefix(parts));
        let hidden = Vec::from_iter(deeper.map(|below| [b"/".to_vec(), below.join(&b'/')].concat()));
        let mut names = origin.walker().walk_except(top, |path| hidden.iter().any(|mount| mount == path));
        let url = self.url(parts);
        while !out.files.is_closed()
            && let Some((below, node)) = names.next().await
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
        format!("dataset://{}{}", self.name, show(parts))
    }
}
