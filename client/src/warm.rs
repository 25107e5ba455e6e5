//! Warm-ups: a walk over a tree that has the workers fetch each file, or only asks them how much
//! of it they have. No file bytes pass through the process that walks.
//!
//! Mounts, workers and Fluid's DataLoad all use this walk. [`track`] shows one on the dashboard.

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

/// Files that are filled at the same time, and blocks of each of them.
const FILLS: usize = 16;
/// The listing runs this many files ahead of the filling, so that the totals are known early.
const QUEUE_FILES: usize = 1 << 15;
/// Failures beyond this number are only counted.
const ERRORS_LISTED: usize = 20;
/// How often the masters hear of a job's progress.
const UPDATE_EVERY: Duration = Duration::from_secs(1);

/// The directories of a source.
#[async_trait]
pub trait Names: Send + Sync {
    /// The current entries of the directory with this locator.
    async fn entries(&self, dir: &Bytes) -> Result<Vec<Entry>>;

    /// One entry of that directory.
    async fn child(&self, dir: &Bytes, name: &[u8]) -> Result<Node>;
}

/// A file or a directory of one source.
pub struct Tree {
    /// The directories of the source.
    pub names: Arc<dyn Names>,
    /// The workers that cache the source.
    pub peers: Peers,
    /// The root of the source.
    pub root: Node,
    /// Where the source appears in its mount or dataset, for messages.
    pub at: String,
    /// The path below `root`.
    pub path: String,
}

impl Tree {
    /// Looks its path up.
    ///
    /// # Errors
    /// [`Kind::NotFound`], [`Kind::Invalid`] for `..`, or the error of the origin.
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

/// The part of `path` that lies in a source that appears at `at`, which has no trailing slash. It
/// is empty if the whole source lies below `path`, and `None` if the two do not overlap.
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

/// A file that waits to be filled.
struct Queued {
    path: String,
    peers: Peers,
    file: FileRef,
}

/// One walk. The default one warms everything that it finds.
#[derive(Default)]
pub struct Walk {
    measure: bool,
    files_max: Option<u64>,
    progress: Mutex<JobProgress>,
}

impl Walk {
    /// The walk that a job asks for.
    pub fn for_job(job: &Job) -> Walk {
        Walk { measure: job.measure, files_max: Some(job.files_max).filter(|n| *n > 0), ..Walk::default() }
    }

    /// How far it has come.
    pub fn progress(&self) -> JobProgress {
        self.progress.lock().clone()
    }

    /// Counts a path that failed.
    pub fn fail(&self, path: &str, e: &Error) {
        let mut progress = self.progress.lock();
        progress.failed += 1;
        if progress.errors.len() < ERRORS_LISTED {
            progress.errors.push(format!("{path}: {e}"));
        }
    }

    /// Walks the trees. A path that fails is counted, and the walk goes on.
    pub fn run<'a>(&'a self, trees: &'a [Tree]) -> BoxFuture<'a, ()> {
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

    /// Like [`Walk::run`], and calls `show` with the progress five times a second.
    pub async fn run_showing(&self, trees: &[Tree], mut show: impl FnMut(JobProgress)) {
        let mut work = self.run(trees);
        while tokio::time::timeout(Duration::from_millis(200), &mut work).await.is_err() {
            show(self.progress());
        }
    }

    fn has_enough(&self) -> bool {
        self.files_max.is_some_and(|max| self.progress.lock().files_total >= max)
    }

    async fn list(&self, tree: &Tree, queue: &mpsc::Sender<Queued>) {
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
                    let _ = queue.send(Queued { path, peers: tree.peers.clone(), file: node.into() }).await;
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
            // After a change of the ring, two workers may have the same segment.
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

/// Runs `work` and tells the masters its `progress`. Returns `None` if an operator cancelled the
/// job. The work goes on while the masters are away.
pub async fn track<T>(
    master: &MasterClient,
    mut job: Job,
    progress: impl Fn() -> JobProgress,
    work: impl Future<Output = T>,
) -> Option<T> {
    if job.id == 0 {
        match master.update_job(&job).await {
            Ok(created) => job = created,
            // Tenants may warm their datasets, but may not create jobs.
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
        tracing::debug!(error = %e, "the masters did not hear that a job has ended");
    }
    Some(outcome)
}
