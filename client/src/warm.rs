//! Warms the cache by walking a directory tree and having the workers fetch every file. A walk can
//! also just measure how much of the tree is cached. No file data passes through the walking
//! process.
//!
//! Mounts, workers and Fluid `DataLoad` jobs all use this module. [`track`] reports a walk's
//! progress to the dashboard.

use crate::master::MasterClient;
use crate::peers::{FileRef, Peers};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::block::split_blocks;
use efc_common::node::{Entry, FileKind, Node};
use efc_common::{Error, Kind, Result};
use efc_proto::data::manage::Action;
use efc_proto::telemetry::job::State;
use efc_proto::telemetry::{Job, JobProgress};
use futures::future::{BoxFuture, join};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// The number of files loaded concurrently, and the number of concurrent blocks per file.
const FILLS: usize = 16;
/// Listing may run this many files ahead of loading, so that the totals are known early.
const QUEUE_FILES: usize = 1 << 15;
/// Failures beyond this number are only counted.
const ERRORS_LISTED: usize = 20;
/// How often a job's progress is sent to the masters.
const UPDATE_EVERY: Duration = Duration::from_secs(1);

/// Reads the directories of a source for a walk.
#[async_trait]
pub trait DirReader: Send + Sync {
    /// Returns the current entries of the directory with locator `dir`.
    async fn entries(&self, dir: &Bytes) -> Result<Vec<Entry>>;

    /// Looks up `name` in the directory with locator `dir`.
    async fn child(&self, dir: &Bytes, name: &[u8]) -> Result<Node>;
}

/// A file or directory tree to walk, within one source.
pub struct WarmTarget {
    /// Reads the source's directories.
    pub names: Arc<dyn DirReader>,
    /// The workers that cache the source.
    pub peers: Peers,
    /// The root of the source.
    pub root: Node,
    /// Where the source appears in its mount or dataset, for messages.
    pub at: String,
    /// The path to walk, relative to `root`.
    pub path: String,
}

impl WarmTarget {
    /// Resolves `path` to a node.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if the path does not exist, [`Kind::Invalid`] if it contains
    /// `..`, or the origin's error.
    pub async fn resolve(&self) -> Result<Node> {
        let mut node = self.root.clone();
        for name in self.path.split('/').filter(|name| !matches!(*name, "" | ".")) {
            if name == ".." {
                return Err(Error::new(Kind::Invalid, "write the path without `..`"));
            }
            node = self.names.child(&node.locator, name.as_bytes()).await?;
        }
        Ok(node)
    }
}

/// Returns `path` relative to a source that is mounted at `at`, which must have no trailing slash.
/// Returns an empty string if `path` covers the whole source, and `None` if the two do not overlap.
pub fn part_of(at: &str, path: &str) -> Option<String> {
    let path = match path.trim_matches('/') {
        "" => String::new(),
        path => format!("/{path}"),
    };
    let rest = |path: &str, above: &str| {
        let rest = path.strip_prefix(above)?;
        (rest.is_empty() || rest.starts_with('/')).then(|| rest.to_string())
    };
    rest(&path, at).or_else(|| rest(at, &path).map(|_| String::new()))
}

/// A file that has been found but not yet loaded.
struct Queued {
    path: String,
    peers: Peers,
    file: FileRef,
}

/// The settings and progress of one walk. By default, a walk warms every file that it finds.
#[derive(Default)]
pub struct Walk {
    measure: bool,
    files_max: Option<u64>,
    progress: Mutex<JobProgress>,
}

impl Walk {
    /// Creates a walk with the settings of `job`.
    pub fn for_job(job: &Job) -> Walk {
        Walk { measure: job.measure, files_max: Some(job.files_max).filter(|n| *n > 0), ..Walk::default() }
    }

    /// Returns a snapshot of the progress.
    pub fn progress(&self) -> JobProgress {
        self.progress.lock().clone()
    }

    /// Records a failure for `path`.
    pub fn fail(&self, path: &str, e: &Error) {
        let mut progress = self.progress.lock();
        progress.failed += 1;
        if progress.errors.len() < ERRORS_LISTED {
            progress.errors.push(format!("{path}: {e}"));
        }
    }

    /// Walks the trees. A failed path is recorded and does not stop the walk.
    pub fn run<'a>(&'a self, trees: &'a [WarmTarget]) -> BoxFuture<'a, ()> {
        let (queue, mut queued) = mpsc::channel(QUEUE_FILES);
        let list = async move {
            for tree in trees {
                self.list(tree, &queue).await;
            }
            let is_complete = !self.has_enough();
            self.progress.lock().all_found = is_complete;
        };
        let queued = stream::poll_fn(move |cx| queued.poll_recv(cx));
        let fill = queued.for_each_concurrent(FILLS, move |next: Queued| async move {
            match self.visit(&next.peers, &next.file).await {
                Ok(()) => self.progress.lock().files += 1,
                Err(e) => self.fail(&next.path, &e),
            }
        });
        join(list, fill).map(drop).boxed()
    }

    /// Like [`Walk::run`], but also calls `show` with the progress five times per second.
    pub async fn run_showing(&self, trees: &[WarmTarget], mut show: impl FnMut(JobProgress)) {
        let mut work = self.run(trees);
        while tokio::time::timeout(Duration::from_millis(200), &mut work).await.is_err() {
            show(self.progress());
        }
    }

    fn has_enough(&self) -> bool {
        self.files_max.is_some_and(|max| self.progress.lock().files_total >= max)
    }

    async fn list(&self, tree: &WarmTarget, queue: &mpsc::Sender<Queued>) {
        let top = format!("{}{}", tree.at, tree.path.trim_end_matches('/'));
        let mut todo = match tree.resolve().await {
            Ok(node) => vec![(top, node)],
            Err(e) => return self.fail(&top, &e),
        };
        while let Some((path, node)) = todo.pop().filter(|_| !self.has_enough()) {
            match node.attr.kind {
                FileKind::Directory => match tree.names.entries(&node.locator).await {
                    Ok(entries) => {
                        let below = |e: Entry| (format!("{path}/{}", String::from_utf8_lossy(&e.name)), e.node);
                        todo.extend(entries.into_iter().rev().map(below));
                    }
                    Err(e) => self.fail(&path, &e),
                },
                FileKind::File => {
                    self.found(node.attr.size);
                    // The receiver lives until this sender is dropped.
                    let file = FileRef::new(tree.peers.source(), node);
                    let _ = queue.send(Queued { path, peers: tree.peers.clone(), file }).await;
                }
                _ => {}
            }
        }
    }

    fn found(&self, size: u64) {
        let mut progress = self.progress.lock();
        progress.files_total += 1;
        progress.bytes_total += size;
    }

    async fn visit(&self, peers: &Peers, file: &FileRef) -> Result<()> {
        if self.measure {
            // After workers join or leave, two of them may cache the same data, so the total can
            // exceed the file size.
            let cached = peers.manage(file, Action::Stat).await?.bytes.min(file.size);
            self.progress.lock().bytes += cached;
            return Ok(());
        }
        let blocks = stream::iter(split_blocks(0..file.size).map(Ok));
        let fill = blocks.try_for_each_concurrent(FILLS, |block| async move {
            let fetched = peers.fill(file, block.clone()).await?;
            let mut progress = self.progress.lock();
            progress.origin_bytes += fetched;
            progress.bytes += block.end - block.start;
            Ok(())
        });
        fill.await
    }
}

/// Runs `work` while reporting its `progress` to the masters. Returns `None` if an operator cancels
/// the job. The work continues while the masters are unreachable.
pub async fn track<T>(
    master: &MasterClient,
    mut job: Job,
    progress: impl Fn() -> JobProgress,
    work: impl Future<Output = T>,
) -> Option<T> {
    if job.id == 0 {
        match master.update_job(&job).await {
            Ok(created) => job = created,
            // Tenants (clients restricted to named datasets) may warm their datasets, but may not
            // create jobs. If the job cannot be created, do the work without reporting it.
            Err(_) => return Some(work.await),
        }
    }
    let cancelled = async {
        loop {
            tokio::time::sleep(UPDATE_EVERY).await;
            let update = Job { progress: Some(progress()), ..job.clone() };
            if master.update_job(&update).await.is_ok_and(|stored| stored.state() != State::Running) {
                return;
            }
        }
    };
    let outcome = tokio::select! {
        outcome = work => outcome,
        () = cancelled => return None,
    };
    let failed = job.progress.insert(progress()).failed > 0;
    job.set_state(if failed { State::Failed } else { State::Done });
    if let Err(e) = master.update_job(&job).await {
        tracing::debug!(error = %e, "cannot report the end of a job to the masters");
    }
    Some(outcome)
}
