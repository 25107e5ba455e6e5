//! Lists a whole source with many requests at a time, which the workers share.
//!
//! A bucket is listed without a delimiter, in ranges of keys that `split` chooses. Anything else is
//! walked directory by directory. So is a bucket that turns out not to list in byte order.
//!
//! Each request is for one page, and a worker keeps nothing. If a worker fails, another one or this
//! process repeats its request. The masters play no part.

use super::build::BuildProgress;
use super::page::{Content, KEY_BYTES_MAX, encode_record, key_in, key_of};
use super::sort::{Sorter, put_pair};
use super::split::Alphabet;
use bytes::Bytes;
use efc_backend::connect::Connected;
use efc_backend::object::cursor_after;
use efc_backend::objects::{marker_of, with_private_mode};
use efc_backend::{ListPage, names};
use efc_client::peers::Peers;
use efc_common::error::Context as _;
use efc_common::node::{Attr, FileKind, Node, Time, split_prefix};
use efc_common::own_names::is_own_name;
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result};
use futures::future::try_join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The most requests in flight. Each takes about a megabyte.
pub(super) const CONCURRENT_REQUESTS: usize = 64;
/// The fewest requests in flight, while there is work for them.
const REQUESTS_MIN: usize = 2;
/// A page that arrives within this time is never late.
const QUICK_PAGE: Duration = Duration::from_secs(1);
/// A page is always late after this time, which is a third of the default timeout.
const SLOW_PAGE: Duration = Duration::from_secs(5);
const RUN_BYTES: usize = 32 << 20;
/// The context of the error with which a scan of keys gives up.
const UNORDERED: &str = "unordered";

/// Returns whether `path` is one of EFC's own files, or below one.
fn is_reserved(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').any(is_own_name)
}

/// Returns the error for a name that a snapshot would lack. Its readers could not know of it.
pub(super) fn cannot_show(name: &[u8], why: &str) -> Error {
    let text = format!("a snapshot cannot hold `{}`: {why}; rename or remove it at the source", name.escape_ascii());
    Error::new(Kind::Invalid, text)
}

/// The number of requests that the store can answer at a time.
///
/// A small or busy store queues what it cannot serve. Too many requests would all time out, and
/// would hold up the jobs that use the store. So the window grows and shrinks as in TCP's slow
/// start (RFC 5681), with a late page in place of a loss.
#[derive(Debug)]
struct ScanWindow {
    size: usize,
    /// The time of the first page, which had no others beside it.
    alone: Option<Duration>,
}

impl ScanWindow {
    fn record(&mut self, took: Duration) {
        let is_late = took > (2 * *self.alone.get_or_insert(took)).clamp(QUICK_PAGE, SLOW_PAGE);
        self.size = if is_late { self.size / 2 } else { self.size + 1 }.clamp(REQUESTS_MIN, CONCURRENT_REQUESTS);
    }
}

/// One page to request, which starts at the cursor `from`.
enum Task {
    /// The keys after `after`, up to and including `until`.
    Keys {
        after: Bytes,
        until: Option<Bytes>,
        from: Option<Bytes>,
    },
    Dir {
        path: Vec<u8>,
        locator: Bytes,
        from: Option<Bytes>,
    },
}

/// What a page has yielded.
#[derive(Default)]
struct Found {
    /// The records under their keys. A directory may have several. An empty value under an empty
    /// name says that the directory's objects have attributes.
    pairs: Vec<u8>,
    files: u64,
    bytes: u64,
    /// The error for the first name that the index cannot hold.
    hidden: Option<Error>,
    next: Vec<Task>,
    /// The first key of a page of keys.
    first: Bytes,
    alphabet: Alphabet,
}

/// Lists one source.
pub(super) struct Scanner {
    source: SourceSpec,
    origin: Connected,
    workers: Option<Peers>,
    has_warned: AtomicBool,
    heads: Semaphore,
}

/// Returns the key of the object with this locator.
fn object_key(locator: &Bytes) -> Bytes {
    locator.slice_ref(locator.strip_suffix(b"\0").unwrap_or(locator))
}

fn prefix_node(prefix: Bytes) -> Node {
    Node { locator: prefix, version: Bytes::new(), attr: Attr::prefix(Time::default()) }
}

impl Scanner {
    pub(super) fn new(source: SourceSpec, origin: Connected, workers: Option<Peers>) -> Arc<Scanner> {
        let workers = if source.kind.is_local() { None } else { workers };
        let heads = Semaphore::new(CONCURRENT_REQUESTS);
        Arc::new(Scanner { source, origin, workers, has_warned: AtomicBool::new(false), heads })
    }

    /// Returns all records.
    pub(super) async fn scan(self: &Arc<Self>, progress: &BuildProgress) -> Result<Sorter> {
        let top = self.origin.backend.root().await?;
        if self.source.kind.is_like_s3() {
            match self
                .run(
                    &prefix_node(top.locator.clone()),
                    Task::Keys { after: Bytes::new(), until: None, from: None },
                    progress,
                )
                .await
            {
                Err(e) if e.context(UNORDERED).is_some() || e.is(Kind::Unsupported) => {
                    tracing::warn!(reason = %e, "listing one directory after another, which is slower");
                }
                done => return done,
            }
        }
        self.run(&top, Task::Dir { path: Vec::new(), locator: top.locator.clone(), from: None }, progress).await
    }

    async fn run(self: &Arc<Self>, top: &Node, first: Task, progress: &BuildProgress) -> Result<Sorter> {
        let mut sorter = Sorter::new(RUN_BYTES)?;
        let mut sum = Found::default();
        self.add(&mut sum, b"", top);
        sorter.extend(&sum.pairs)?;
        let mut todo = vec![first];
        let mut running = JoinSet::new();
        let mut window = ScanWindow { size: REQUESTS_MIN, alone: None };
        loop {
            while running.len() < window.size
                && let Some(task) = todo.pop()
            {
                let page = self.clone().perform(task);
                let start = Instant::now();
                running.spawn(async move { (page.await, start.elapsed()) });
            }
            let Some(done) = running.join_next().await else { break };
            let (found, took) = done.map_err(|e| Error::new(Kind::Io, "a listing task failed").caused_by(e))?;
            let mut found = found?;
            if let Some(e) = found.hidden {
                return Err(e);
            }
            window.record(took);
            sorter.extend(&found.pairs)?;
            sum.alphabet.merge(found.alphabet);
            sum.files += found.files;
            sum.bytes = sum.bytes.saturating_add(found.bytes);
            progress.found_files.store(sum.files, Relaxed);
            progress.found_bytes.store(sum.bytes, Relaxed);
            if let [Task::Keys { after: last, until, .. }] = &mut found.next[..] {
                let idle = window.size.saturating_sub(running.len() + todo.len() + 1);
                let keys = sum.alphabet.split(&found.first, last, until.as_deref(), self.source.path.len(), idle);
                for after in keys.into_iter().rev() {
                    let from = Some(cursor_after(&after));
                    let until = until.replace(after.clone());
                    todo.push(Task::Keys { after, until, from });
                }
            }
            todo.extend(found.next);
        }
        sorter.finish()?;
        Ok(sorter)
    }

    async fn perform(self: Arc<Self>, task: Task) -> Result<Found> {
        match task {
            Task::Keys { after, until, from } => {
                let page = self.page(&self.source.path.clone().into(), from, true).await?;
                self.read_keys(page, after, until).await
            }
            Task::Dir { path, locator, from } => match self.page(&locator, from.clone(), false).await {
                // The directory was removed after its parent was listed.
                Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale) && from.is_none() && !path.is_empty() => {
                    Ok(Found::default())
                }
                page => {
                    let page = page.context(format!("cannot list {}/", path.escape_ascii()))?;
                    Ok(self.read_dir(page, path, locator))
                }
            },
        }
    }

    /// Fetches a page of the directory `dir`, or of all keys below it if it `is_flat`.
    async fn page(&self, dir: &Bytes, from: Option<Bytes>, is_flat: bool) -> Result<ListPage> {
        let mut refusal = None;
        if let Some(workers) = &self.workers {
            match workers.scan(dir, from.clone(), is_flat).await {
                Ok(listing) => {
                    let hidden =
                        listing.hidden.into_iter().map(|(name, _)| (name, "it cannot be shown as a file")).collect();
                    return Ok(ListPage {
                        entries: listing.entries.iter().collect(),
                        next: listing.next,
                        hidden,
                        is_private: false,
                    });
                }
                Err(e) => refusal = Some(e),
            }
        }
        let page = match &self.origin.objects {
            Some(objects) if is_flat => objects.keys_below(dir, from).await?,
            _ => self.origin.backend.list(dir, from).await?,
        };
        if let Some(e) = refusal
            && !self.has_warned.swap(true, Relaxed)
        {
            tracing::warn!(error = %e, "listing without the workers wherever they fail");
        }
        Ok(page)
    }

    /// Records the node at `path`, and returns whether the index can hold it.
    fn add(&self, found: &mut Found, path: &[u8], node: &Node) -> bool {
        let key = key_of(path);
        let is_file = node.attr.kind == FileKind::File;
        let is_short = key.len() + 16 <= KEY_BYTES_MAX && super::page::split_key(&key).1.len() <= names::NAME_BYTES_MAX;
        if !is_short || is_file && !self.source.has_locator(&node.locator) {
            found.hidden.get_or_insert_with(|| cannot_show(path, "its path is too long, or outside the source"));
            return false;
        }
        put_pair(&mut found.pairs, &key, &encode_record(&self.source, &key, node, Content::default()));
        found.files += u64::from(node.attr.kind != FileKind::Directory);
        found.bytes = found.bytes.saturating_add(if is_file { node.attr.size } else { 0 });
        true
    }

    fn read_dir(&self, page: ListPage, path: Vec<u8>, locator: Bytes) -> Found {
        let hidden = page.hidden.first().map(|(name, why)| cannot_show(name, why));
        let mut found = Found { hidden, ..Found::default() };
        for entry in page.entries {
            let path = [&path[..], b"/", &entry.name].concat();
            if !is_reserved(&path)
                && self.add(&mut found, &path, &entry.node)
                && entry.node.attr.kind == FileKind::Directory
            {
                found.next.push(Task::Dir { path, locator: entry.node.locator, from: None });
            }
        }
        // A cursor can expire, so the rest of this directory comes first.
        found.next.extend(page.next.map(|next| Task::Dir { path, locator, from: Some(next) }));
        found
    }

    async fn read_keys(&self, page: ListPage, after: Bytes, until: Option<Bytes>) -> Result<Found> {
        let is_inside = |key: &Bytes| until.as_ref().is_none_or(|until| key <= until);
        let hidden = page.hidden.iter().find(|(key, _)| is_inside(key)).map(|(key, why)| cannot_show(key, why));
        let mut found = Found { hidden, ..Found::default() };
        let mut last = after;
        // The latest directory, as its prefix and its path.
        let mut dir = (Bytes::from(self.source.path.clone()), Some(Vec::new()));
        let mut markers = Vec::new();
        for (at, entry) in page.entries.iter().enumerate() {
            let key = object_key(&entry.node.locator);
            if key <= last || !key.starts_with(self.source.path.as_bytes()) {
                let e = Error::new(Kind::Unsupported, "the store does not list its keys in byte order");
                return Err(e.with(UNORDERED, key.escape_ascii()));
            }
            if at == 0 {
                found.first = key.clone()
            } else {
                found.alphabet.learn(&last, &key)
            }
            last = key.clone();
            if !is_inside(&key) {
                continue;
            }
            let prefix = key.slice(..split_prefix(&key).0.len());
            if prefix != dir.0 {
                dir = (prefix.clone(), self.enter(&mut found, &prefix, &dir.0));
            }
            if key == prefix {
                let is_of_top = key == marker_of(&Bytes::new());
                markers.extend(dir.1.clone().or(is_of_top.then(Vec::new)).map(|path| (path, prefix)));
            }
            if let Some(path) = &dir.1
                && (key != dir.0 || entry.node.attr.size > 0)
            {
                let path = [&path[..], b"/", &entry.name].concat();
                _ = !is_reserved(&path) && self.add(&mut found, &path, &entry.node);
            }
        }
        for pairs in try_join_all(markers.into_iter().map(|(path, prefix)| self.read_marker(path, prefix))).await? {
            found.pairs.extend(pairs);
        }
        if page.next.is_some() && until.as_ref().is_none_or(|until| last < until) {
            found.next.push(Task::Keys { after: last, until, from: page.next });
        }
        Ok(found)
    }

    /// Records the directories down to `prefix` that do not contain the `previous` one. Returns the
    /// path of the last, unless it is left out.
    fn enter(&self, found: &mut Found, prefix: &Bytes, previous: &[u8]) -> Option<Vec<u8>> {
        let mut path = Vec::new();
        let mut end = self.source.path.len();
        for segment in prefix[end..].split_inclusive(|byte| *byte == b'/') {
            path.push(b'/');
            path.extend_from_slice(&names::encode(&segment[..segment.len() - 1], false));
            end += segment.len();
            let is_known = previous.starts_with(&prefix[..end]) && path.len() < names::NAME_BYTES_MAX;
            if is_reserved(&path) || !is_known && !self.add(found, &path, &prefix_node(prefix.slice(..end))) {
                return None;
            }
        }
        Some(path)
    }

    /// Returns the pairs for what the marker at `prefix` says about the directory at `path`.
    async fn read_marker(&self, path: Vec<u8>, prefix: Bytes) -> Result<Vec<u8>> {
        let Some(objects) = &self.origin.objects else { return Ok(Vec::new()) };
        let mut found = Found::default();
        // The semaphore is never closed.
        let _turn = self.heads.acquire().await;
        let (node, has_attributes) = match objects.head(&prefix).await {
            Ok((node, metadata)) => (metadata.apply(node), metadata.signals_attributes()),
            Err(e) if e.is(Kind::NotFound) => return Ok(Vec::new()),
            Err(e) if e.is(Kind::PermissionDenied) => (with_private_mode(prefix_node(prefix.clone())), true),
            Err(e) => return Err(e),
        };
        // The marker of a bucket's top has a key of its own.
        let locator = if path.is_empty() { self.source.path.clone().into() } else { prefix };
        self.add(&mut found, &path, &Node { locator, ..node });
        if has_attributes {
            put_pair(&mut found.pairs, &key_in(&path, b""), b"");
        }
        Ok(found.pairs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the windows for a store that serves `lanes` pages at a time, each in `page`.
    fn windows(page: Duration, lanes: usize) -> Vec<usize> {
        let mut window = ScanWindow { size: REQUESTS_MIN, alone: None };
        window.record(page);
        Vec::from_iter((0..500).map(|_| {
            window.record(page * u32::try_from(window.size.div_ceil(lanes)).unwrap());
            window.size
        }))
    }

    #[test]
    fn a_store_that_keeps_up_gets_all_requests_however_far_away_it_is() {
        for page in [Duration::from_millis(5), Duration::from_secs(3)] {
            assert!(windows(page, 1000)[CONCURRENT_REQUESTS..].iter().all(|size| *size == CONCURRENT_REQUESTS));
        }
    }

    #[test]
    fn a_store_that_queues_gets_only_a_few_requests() {
        assert_eq!(windows(Duration::from_millis(400), 1).into_iter().max(), Some(3));
    }
}
