//! Lists the dirty files, and remembers which pods have changed them.
//!
//! The pods of a node share a mount, and a pod that ends must wait only for its own uploads. The
//! record is a hint that may be incomplete, for example after a takeover. A file without known
//! authors therefore counts as everybody's.

use crate::ops::{FsCore, Vfs};
use crate::pending::Pending;
use crate::{Caller, Downstream};
use efc_common::Result;
use efc_proto::telemetry::Backlog;
use moka::sync::Cache;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a path is remembered although it is neither dirty nor open. It may be about to be.
const KEPT_FOR: Duration = Duration::from_secs(5);
/// The fewest paths that are worth pruning.
const PRUNE_MIN: usize = 4096;
/// How long the pod of a thread is cached. Thread ids take far longer to come round again.
const THREAD_TTL: Duration = Duration::from_secs(1);
const THREADS_MAX: u64 = 1024;
const FLUSH_RETRY_DELAY: Duration = Duration::from_secs(5);

/// A file with changes that the origin does not have.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Dirty {
    /// The path relative to the mount point.
    pub path: String,
    /// The file size in bytes.
    pub bytes: u64,
    /// The reason why flushing failed, if it did.
    pub error: Option<String>,
    /// Whether the flush needs no further call, such as a `close`.
    pub closed: bool,
    /// Whether workers on other hosts have the changes.
    pub replicated: bool,
    /// The UIDs of the pods that made the changes. It is empty unless all of them are known.
    pub pods: Vec<String>,
}

#[derive(Clone)]
struct Record {
    /// An empty UID stands for a caller outside any known pod.
    pods: Vec<String>,
    at: Instant,
}

#[derive(Default)]
struct Paths {
    /// The keys have no slash at either end.
    all: BTreeMap<String, Record>,
    /// How many were left after the last pruning, if there has been one.
    kept: Option<usize>,
}

impl Paths {
    fn note(&mut self, path: String, pods: &[String]) {
        let record = self.all.entry(path).or_insert_with(|| Record { pods: Vec::new(), at: Instant::now() });
        record.at = Instant::now();
        for pod in pods {
            if !record.pods.contains(pod) {
                record.pods.push(pod.clone());
            }
        }
    }

    /// Records a rename. The old names stay, because it may fail.
    fn note_move(&mut self, from: &str, to: &str, pods: &[String]) {
        self.note(from.into(), pods);
        // `0` follows `/`.
        let below = self.all.range(format!("{from}/")..format!("{from}0"));
        let moved = Vec::from_iter(
            below
                .chain(self.all.get_key_value(from))
                .map(|(path, record)| (path[from.len()..].to_string(), [&record.pods[..], pods].concat())),
        );
        for (rest, pods) in moved {
            self.note(format!("{to}{rest}"), &pods);
        }
    }

    fn pods(&self, path: &str) -> Vec<String> {
        let pods = self.all.get(path.trim_matches('/')).map(|record| record.pods.clone());
        pods.filter(|pods| !pods.contains(&String::new())).unwrap_or_default()
    }
}

/// The pods that have changed each path of a mount with `writeback`.
pub(crate) struct Authors {
    paths: Mutex<Paths>,
    threads: Cache<u32, Arc<[String]>>,
    downstream: Arc<dyn Downstream>,
    /// Held while the open files of ended pods are flushed.
    flushing: Arc<tokio::sync::Mutex<()>>,
}

impl Authors {
    pub(crate) fn new(downstream: Arc<dyn Downstream>) -> Authors {
        let threads = Cache::builder().max_capacity(THREADS_MAX).time_to_live(THREAD_TTL).build();
        Authors { paths: Mutex::default(), threads, downstream, flushing: Arc::default() }
    }

    fn pods_of(&self, by: &Caller) -> Arc<[String]> {
        self.threads.get_with(by.pid, || match self.downstream.pods_of(by.pid) {
            pods if pods.is_empty() => [String::new()].into(),
            pods => pods.into(),
        })
    }
}

fn text(pending: &Pending) -> String {
    String::from_utf8_lossy(&pending.path).into_owned()
}

impl FsCore {
    fn path_of(&self, node: u64, name: &[u8]) -> Option<String> {
        let path = format!("{}/{}", self.namespace.get(node)?.path(), String::from_utf8_lossy(name));
        Some(path.trim_matches('/').into())
    }

    /// Records that `by` changes `name` in the directory `node`, or `node` itself if `name` is
    /// empty.
    pub(crate) fn note_author(&self, by: &Caller, node: u64, name: &[u8]) {
        let Some(authors) = &self.authors else { return };
        let path = self.path_of(node, name);
        let pods = authors.pods_of(by);
        if let Some(path) = path {
            self.paths(authors).note(path, &pods);
        }
    }

    /// Like [`FsCore::note_author`], for a rename.
    pub(crate) fn note_mover(&self, by: &Caller, from: (u64, &[u8]), to: (u64, &[u8])) {
        let Some(authors) = &self.authors else { return };
        if let Some((from, to)) = self.path_of(from.0, from.1).zip(self.path_of(to.0, to.1)) {
            let pods = authors.pods_of(by);
            self.paths(authors).note_move(&from, &to, &pods);
        }
    }

    /// Locks the paths, after pruning them if that is due.
    fn paths<'a>(&self, authors: &'a Authors) -> MutexGuard<'a, Paths> {
        let paths = authors.paths.lock();
        if paths.kept.is_some_and(|kept| paths.all.len() <= PRUNE_MIN.max(kept * 2)) {
            return paths;
        }
        drop(paths);
        self.prune_authors(authors, &self.writes.changes.pending());
        authors.paths.lock()
    }

    /// Keeps only the paths that matter. One without a record, such as an inherited file, gets an
    /// unknown author. The next pod to change it would otherwise seem to be the only one.
    fn prune_authors(&self, authors: &Authors, pending: &[Pending]) {
        let open = self.files.inodes().into_iter().filter(|inode| self.files.has_writer(inode.id));
        let open = open.map(|inode| inode.path());
        let lost = self.writes.changes.lost();
        let needed = pending.iter().chain(&lost).map(text).chain(open);
        let mut needed: HashSet<String> = needed.map(|path| path.trim_matches('/').into()).collect();
        let mut paths = authors.paths.lock();
        paths.all.retain(|path, record| needed.remove(path) || record.at.elapsed() < KEPT_FOR);
        for path in needed {
            paths.note(path, &[String::new()]);
        }
        paths.kept = Some(paths.all.len());
    }

    fn with_authors(&self, files: Vec<Pending>) -> Vec<Dirty> {
        let paths = self.authors.as_ref().map(|authors| authors.paths.lock());
        let shown = |file: Pending| {
            let path = text(&file);
            let Pending { bytes, error, is_closed, is_replicated, .. } = file;
            let pods = paths.as_ref().map(|paths| paths.pods(&path)).unwrap_or_default();
            Dirty { path, bytes, error, closed: is_closed, replicated: is_replicated, pods }
        };
        let mut files = Vec::from_iter(files.into_iter().map(shown));
        drop(paths);
        files.sort_by(|a, b| a.path.cmp(&b.path));
        files
    }

    /// Flushes the open files that the `ended` pods have changed, and then forgets those authors.
    async fn flush_for(&self, authors: &Authors, ended: &[String]) -> Result<()> {
        let mut outcome = Ok(());
        for (inode, file) in self.files.writers() {
            let path = inode.path().trim_matches('/').to_string();
            if !authors.paths.lock().pods(&path).iter().any(|pod| ended.contains(pod)) {
                continue;
            }
            let flushed = self.recalls.flush_file(&inode, &*file).await;
            if let (Ok(()), Some(record)) = (&flushed, authors.paths.lock().all.get_mut(&path)) {
                record.pods.retain(|pod| !ended.contains(pod));
            }
            outcome = outcome.and(flushed);
        }
        outcome
    }
}

impl Vfs {
    /// Sums up the changes that the origins of `sources` lack.
    pub fn backlog<'a>(sources: impl IntoIterator<Item = &'a Vfs>) -> Backlog {
        let mut sum = Backlog::default();
        for file in sources.into_iter().flat_map(|fs| fs.shared.writes.changes.pending()) {
            let [age_us, due_age_us] = [file.since, file.since.max(file.closed_at)]
                .map(|since| since.map_or(0, |since| since.elapsed().as_micros() as u64));
            sum.files += 1;
            sum.bytes += file.unsent_bytes;
            sum.failed += u64::from(file.error.is_some());
            sum.age_us = sum.age_us.max(age_us);
            if file.is_closed || file.error.is_some() {
                sum.due_age_us = sum.due_age_us.max(due_age_us);
            }
        }
        sum
    }

    /// Lists the dirty files. If `discard` names a file, its changes are discarded first.
    ///
    /// # Errors
    /// Returns [`NotFound`](efc_common::Kind::NotFound) if that file is not dirty, and
    /// [`Unsupported`](efc_common::Kind::Unsupported) on a read-only mount.
    pub async fn dirty(&self, discard: Option<&str>) -> Result<Vec<Dirty>> {
        let s = &self.shared;
        s.writes.tree()?;
        if let Some(path) = discard {
            s.writes.changes.discard(path.trim_start_matches('/').as_bytes()).await?;
            s.recalls.forget_below(path.as_bytes()).await?;
        }
        let pending = s.writes.changes.pending();
        if let Some(authors) = &s.authors {
            s.prune_authors(authors, &pending);
        }
        Ok(s.with_authors(pending))
    }

    /// Lists the closed files that have lost their names or their changes, until `sync` has
    /// reported that.
    pub fn lost(&self) -> Vec<Dirty> {
        self.shared.with_authors(self.shared.writes.changes.lost())
    }

    /// Starts to flush what the `ended` pods have written to files that others keep open.
    pub fn flush_ended(&self, ended: &[String]) {
        let s = self.shared.clone();
        let ended = ended.to_vec();
        if ended.is_empty() {
            return;
        }
        let Some(authors) = &s.authors else { return };
        let Ok(turn) = authors.flushing.clone().try_lock_owned() else { return };
        self.shared.tasks.spawn(async move {
            // The list of dirty files shows the error.
            if let Some(authors) = &s.authors
                && s.flush_for(authors, &ended).await.is_err()
            {
                tokio::time::sleep(FLUSH_RETRY_DELAY).await;
            }
            drop(turn);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn authors_follow_renames_and_a_stranger_makes_a_file_everybodys() {
        let mut paths = Paths::default();
        for (path, pod) in [("d/f", "a"), ("d/g", ""), ("d-x", "c"), ("d0", "c"), ("e/f", "c")] {
            paths.note(path.into(), &[pod.into()]);
        }
        paths.note_move("d", "e", &["b".into()]);
        let pods = ["d/f", "e/", "e/f", "e/g", "e-x", "e0"].map(|path| paths.pods(path).concat());
        assert_eq!(pods, ["a", "b", "cab", "", "", ""]);
    }
}
