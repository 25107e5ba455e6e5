//! Warms the cache by walking a directory tree and having the workers fetch every file. A walk can
//! also just measure how much of the tree is cached. No file data passes through the walking
//! process.
//!
//! Mounts, workers and Fluid `DataLoad` jobs all use this module. [`Loaded`] checks that a
//! warm-up's data is still cached when it ends.

use crate::Walker;
use crate::target::RecentDirs;
pub use crate::target::WarmTarget;
use crate::trace::{self, Trace, TraceName};
use bytes::Bytes;
use efc_client::peers::{FileRef, Peers, Replicas};
use efc_common::node::FileKind;
use efc_common::policy::PinMark;
use efc_common::read_list::{WHOLE, pieces};
use efc_common::units::show_bytes;
use efc_common::{Error, Kind, Result};
use efc_proto::telemetry::{Job, JobProgress};
use futures::future::{BoxFuture, join};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::mpsc;

/// The number of files loaded concurrently, and the number of concurrent blocks per file.
const FILLS: usize = 16;
/// The number of paths that are looked up at a time.
const LOOKUPS: usize = 32;
/// Listing may run this many files ahead of loading, so that the totals are known early.
const QUEUE_FILES: usize = 1 << 15;
/// Failures beyond this number are only counted.
const ERRORS_LISTED: usize = 20;
/// How many files a warm-up checks at its end. Workers evict warmed data in the order of its
/// arrival, so the first files vouch for the later ones.
const CHECKED_FILES_MAX: usize = 1 << 16;
/// The number of blocks that are checked concurrently.
const CHECKS: usize = 64;
/// The number of directories that are listed at a time.
const LISTINGS: usize = 8;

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

/// A file that a walk has found.
struct Queued {
    path: String,
    peers: Peers,
    file: FileRef,
    ranges: Vec<Range<u64>>,
}

/// The first files that a warm-up has loaded.
#[derive(Default)]
pub struct Loaded(Mutex<Vec<Queued>>);

/// The part of a warm-up's data that is no longer cached.
pub struct Lost {
    /// The number of incomplete files.
    pub files: u64,
    /// The size of the incomplete blocks.
    pub bytes: u64,
    /// The path of one of the files.
    pub path: String,
    /// The explanation for the user.
    pub error: Error,
}

impl Loaded {
    /// Records a file whose `ranges` were all loaded.
    pub fn add(&self, path: &str, peers: &Peers, file: &FileRef, ranges: &[Range<u64>]) {
        let mut files = self.0.lock();
        if files.len() < CHECKED_FILES_MAX {
            files.push(Queued { path: path.into(), peers: peers.clone(), file: file.clone(), ranges: ranges.into() });
        }
    }

    /// Asks the workers whether they still have the files. Returns `None` if they do.
    pub async fn check(&self) -> Option<Lost> {
        let files = std::mem::take(&mut *self.0.lock());
        let all = Vec::from_iter(files.iter().map(|queued| pieces(&queued.ranges, queued.file.size)));
        let blocks = all.into_iter().enumerate().flat_map(|(n, all)| std::iter::repeat(n).zip(all));
        let files = &files;
        let check = |(n, block): (usize, Range<u64>)| async move {
            (n, block.end - block.start, files[n].peers.is_cached(&files[n].file, block).await)
        };
        let mut answers = stream::iter(blocks).map(check).buffered(CHECKS).boxed();
        let mut last = None;
        let mut count = 0;
        let mut bytes = 0;
        let mut failure = None;
        while let Some((n, size, answer)) = answers.next().await {
            if !matches!(answer, Ok(true)) {
                count += u64::from(last.replace(n) != Some(n));
                bytes += size;
                failure = failure.or(answer.err());
            }
        }
        let lost = format!("at least {} in {count} files", show_bytes(bytes));
        let error = match failure {
            Some(e) => Error::new(e.kind(), format!("cannot confirm that {lost} is still cached")).caused_by(e),
            None => Error::new(
                Kind::NoSpace,
                format!(
                    "the data does not fit in the cache: {lost} was evicted again before the warm-up ended; warm up \
                     less, or give the workers more --cache-memory or --cache-dir (`efc cache stat` shows their space)"
                ),
            ),
        };
        Some(Lost { files: count, bytes, path: files[last?].path.clone(), error })
    }
}

/// The settings and progress of one walk. By default, a walk warms every file that it finds.
#[derive(Default)]
pub struct Walk {
    trace: Option<TraceName>,
    /// The ranges to load of some files, by [`WarmTarget::shown`]. Other files are loaded whole.
    pub ranges: HashMap<String, Vec<Range<u64>>>,
    replicas: Replicas,
    measure: bool,
    files_max: Option<u64>,
    /// Set for the round of a pin.
    pin: Option<PinMark>,
    /// Whether a failure may have kept the walk from data that is cached.
    has_gaps: AtomicBool,
    progress: Mutex<JobProgress>,
    loaded: Loaded,
}

impl Walk {
    /// Creates a walk that loads each block into `replicas` workers. With a `trace`, it loads only
    /// what that has recorded.
    pub fn of(trace: Option<TraceName>, replicas: Replicas) -> Walk {
        Walk { trace, replicas, ..Walk::default() }
    }

    /// Creates the walk for a job of the masters.
    pub(crate) fn of_job(job: &Job) -> Walk {
        let files_max = Some(job.files_max).filter(|n| *n > 0);
        let pin = job.pin.map(Into::into);
        Walk { measure: job.measure, files_max, pin, ..Walk::of(None, Replicas(job.replicas)) }
    }

    /// Returns whether the walk has come to all cached data of its trees.
    pub(crate) fn has_seen_all(&self) -> bool {
        !self.has_gaps.load(Relaxed)
    }

    /// Returns a snapshot of the progress.
    pub fn progress(&self) -> JobProgress {
        self.progress.lock().clone()
    }

    pub(crate) fn fail(&self, path: &str, e: &Error) {
        self.has_gaps.fetch_or(!leaves_no_gap(e), Relaxed);
        let mut progress = self.progress.lock();
        progress.failed += 1;
        if progress.errors.len() < ERRORS_LISTED {
            progress.errors.push(format!("{path}: {e}"));
        }
    }

    pub(crate) fn run<'a>(&'a self, trees: &'a [WarmTarget]) -> BoxFuture<'a, ()> {
        if let Some(name) = &self.trace {
            return self.replay(name, trees).boxed();
        }
        let (queue, mut queued) = mpsc::channel(QUEUE_FILES);
        let list = async move {
            // A few paths are not worth the listing of a large directory.
            let recent = (trees.len() >= LOOKUPS / 2).then(RecentDirs::default);
            stream::iter(trees).for_each_concurrent(LOOKUPS, |tree| self.list(tree, recent.as_ref(), &queue)).await;
            let is_complete = !self.has_enough();
            self.progress.lock().all_found = is_complete;
        };
        let queued = stream::poll_fn(move |cx| queued.poll_recv(cx));
        let fill = queued.for_each_concurrent(FILLS, move |next: Queued| async move {
            match self.visit(&next).await {
                Ok(()) => {
                    if !self.measure && self.pin.is_none() {
                        self.loaded.add(&next.path, &next.peers, &next.file, &next.ranges);
                    }
                    self.progress.lock().files += 1;
                }
                Err(e) => self.fail(&next.path, &e),
            }
        });
        let check = async move {
            let Some(lost) = self.loaded.check().await else { return };
            self.fail(&lost.path, &lost.error);
            let mut progress = self.progress.lock();
            progress.files -= lost.files;
            progress.bytes -= lost.bytes;
        };
        join(list, fill).then(|_| check).boxed()
    }

    /// Loads the ranges of a trace. A source from which the job has read nothing has none.
    async fn replay(&self, name: &TraceName, trees: &[WarmTarget]) {
        let mut is_found = false;
        for tree in trees {
            let trace = Trace::load(name, tree).await.inspect_err(|e| self.fail(&format!("{}/", tree.at), e));
            is_found |= !matches!(trace, Ok(None));
            let Ok(Some(trace)) = trace else { continue };
            let trace = trace.resolve(tree).await;
            let mut left = HashMap::<Bytes, usize>::new();
            for (path, ..) in trace.ranges() {
                *left.entry(path).or_default() += 1;
            }
            self.progress.lock().files_total += left.len() as u64;
            self.progress.lock().bytes_total += trace.ranges().map(|(.., range)| range.end - range.start).sum::<u64>();
            let fill = |(path, file, range): (Bytes, FileRef, Range<u64>)| async move {
                (path, self.fill(&tree.peers, &file, range).await)
            };
            let mut filled = stream::iter(trace.ranges()).map(fill).buffer_unordered(trace::FILLS).boxed();
            while let Some((path, outcome)) = filled.next().await {
                match (outcome, left.get_mut(&path)) {
                    (Ok(()), Some(1)) => self.progress.lock().files += 1,
                    (Ok(()), Some(count)) => *count -= 1,
                    (Err(e), Some(_)) => {
                        left.remove(&path);
                        self.fail(&format!("{}{}", tree.at, String::from_utf8_lossy(&path)), &e);
                    }
                    (_, None) => {}
                }
            }
        }
        self.progress.lock().all_found = true;
        if !is_found {
            let text = format!("there is no trace `{name}`; record one by running the job with `-o record={name}`");
            self.fail(&name.file(), &Error::new(Kind::NotFound, text));
        }
    }

    /// Walks the trees, and calls `show` with the progress five times per second. A failed path is
    /// recorded and does not stop the walk.
    pub async fn run_showing(&self, trees: &[WarmTarget], mut show: impl FnMut(JobProgress)) {
        let mut work = self.run(trees);
        while tokio::time::timeout(Duration::from_millis(200), &mut work).await.is_err() {
            show(self.progress());
        }
    }

    fn has_enough(&self) -> bool {
        self.files_max.is_some_and(|max| self.progress.lock().files_total >= max)
    }

    async fn list(&self, tree: &WarmTarget, recent: Option<&RecentDirs>, queue: &mpsc::Sender<Queued>) {
        let top = tree.shown();
        let ranges = self.ranges.get(&top).cloned().unwrap_or_else(|| vec![WHOLE]);
        // The files may have just been written, so no cached listing will do.
        let walker = Walker {
            catalog: &tree.names,
            max_age: Duration::ZERO,
            concurrency: if recent.is_some() { 1 } else { LISTINGS },
        };
        let mut names = match tree.resolve_with(recent).await {
            Ok(node) => walker.walk_visible(node, |_| false),
            Err(e) => return self.fail(&top, &e),
        };
        while !self.has_enough()
            && let Some((below, node)) = names.next().await
        {
            let path = format!("{top}{}", String::from_utf8_lossy(&below));
            match node {
                Ok(node) if node.attr.kind == FileKind::File => {
                    self.found(pieces(&ranges, node.attr.size).map(|piece| piece.end - piece.start).sum());
                    // A round leaves a file that is being written to the next one.
                    if self.pin.is_some() && !node.is_stable(!tree.names.backend.capabilities().shared_listing) {
                        continue;
                    }
                    let file = tree.peers.file(node, &tree.root.locator, &[tree.path.as_bytes(), &below].concat());
                    let file = FileRef { pin: self.pin, ..file };
                    // The receiver lives until this sender is dropped.
                    let _ = queue.send(Queued { path, peers: tree.peers.clone(), file, ranges: ranges.clone() }).await;
                }
                Ok(_) => {}
                Err(e) => self.fail(&path, &e),
            }
        }
    }

    fn found(&self, size: u64) {
        let mut progress = self.progress.lock();
        progress.files_total += 1;
        progress.bytes_total += size;
    }

    async fn visit(&self, Queued { peers, file, ranges, .. }: &Queued) -> Result<()> {
        if self.measure {
            let cached = peers.cached_bytes(file).await?;
            self.progress.lock().bytes += cached;
            return Ok(());
        }
        // The pin must keep the blocks that it has, even if others do not fit.
        let shortage = Mutex::new(Ok(()));
        let fill = |block| {
            self.fill(peers, file, block).map(|filled| match filled {
                Err(e) if self.pin.is_some() && e.is(Kind::NoSpace) => {
                    *shortage.lock() = Err(e);
                    Ok(())
                }
                filled => filled,
            })
        };
        stream::iter(pieces(ranges, file.size).map(Ok)).try_for_each_concurrent(FILLS, fill).await?;
        shortage.into_inner()?;
        finish(peers, file, ranges, self.replicas).await
    }

    async fn fill(&self, peers: &Peers, file: &FileRef, range: Range<u64>) -> Result<()> {
        let fetched = peers.fill_all_zones(file, range.clone(), self.replicas).await?;
        let mut progress = self.progress.lock();
        progress.origin_bytes += fetched;
        progress.bytes += range.end - range.start;
        Ok(())
    }
}

/// Returns whether an error only says that data is gone, outdated or not cached.
fn leaves_no_gap(e: &Error) -> bool {
    matches!(e.kind(), Kind::NotFound | Kind::Stale | Kind::NoSpace)
}

/// Prepares a file for passthrough after its `ranges` were loaded, if every worker has all of it.
///
/// # Errors
/// See [`Peers::assemble_everywhere`].
pub async fn finish(peers: &Peers, file: &FileRef, ranges: &[Range<u64>], replicas: Replicas) -> Result<()> {
    let is_whole = ranges.iter().any(|range| range.start == 0 && range.end >= file.size);
    if is_whole && replicas == Replicas::EVERYWHERE { peers.assemble_everywhere(file).await } else { Ok(()) }
}
