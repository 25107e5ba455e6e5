//! Deletes what only the destination has.
//!
//! The source may lie inside the destination under another address, such as a mount of the same
//! bucket. No identity holds across all such routes, so the source is also recognised by its files.
//! An old copy looks the same, and a probe tells the two apart unless a cache is in the way.

use crate::compare::Extra;
use crate::gate::UsageAfter;
use crate::rights::is_on_fuse;
use crate::side::new_directory;
use crate::{SyncAction, SyncRun};
use bytes::Bytes;
use efc_backend::objects::{Condition, DynObjects, Metadata};
use efc_backend::tree::{NewKind, NewNode};
use efc_common::node::{Entry, FileKind, Node};
use efc_common::own_names::is_disposable;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, stream};
use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering::SeqCst;

/// How many files of the source are remembered.
const SAMPLES_MAX: usize = 16;
/// How far a file's time may differ between routes. A mount shows the time of the last write until
/// it learns the time of the upload.
const TIME_DIFFERENCE_MAX_SECS: u64 = 60;

/// A file by which the source is recognised.
#[derive(Clone)]
pub(crate) struct Sample {
    path: Vec<u8>,
    /// The locator of its directory.
    dir: Bytes,
    size: u64,
    mtime_secs: i64,
}

fn holds_the_source(dir: &[u8]) -> Error {
    let text = format!(
        "the source may lie inside the destination, at {}; nothing was deleted. If that is only an old copy, \
         remove it yourself",
        dir.escape_ascii()
    );
    Error::new(Kind::Invalid, text)
}

/// Adds the directories above `path` to `all`.
fn add_parents(all: &mut HashSet<Vec<u8>>, path: &[u8]) {
    all.extend((0..path.len()).filter(|at| path[*at] == b'/').map(|at| path[..at].to_vec()));
}

impl SyncRun<'_> {
    /// Remembers a file of the source, unless there are enough.
    pub(crate) fn sample(&self, path: &[u8], dir: &Bytes, Node { attr, .. }: &Node) {
        let mut samples = self.samples.lock();
        if attr.kind == FileKind::File && samples.len() < SAMPLES_MAX && samples.iter().all(|old| old.path != path) {
            samples.push(Sample { path: path.into(), dir: dir.clone(), size: attr.size, mtime_secs: attr.mtime.secs });
        }
    }

    /// Returns whether the destination's directory `there` is certainly not the source's `here`.
    async fn are_apart(&self, here: &Bytes, there: &Bytes) -> Result<bool> {
        let can = self.from.origin.backend.capabilities();
        let is_mounted = self.from.has_met_fuse.load(SeqCst) || self.to.spec.kind.is_local() && is_on_fuse(there);
        let is_direct = !(is_mounted || can.is_index || can.is_gateway || self.from.follows_links);
        if !is_direct || self.options.dry_run {
            return Ok(is_direct);
        }
        // A mount on the way would hide one of EFC's own names.
        let name = Bytes::from(format!("efc-sync-probe-{:016x}", rand::random::<u64>()));
        let node = match (&self.to.origin.tree, &self.to.origin.objects) {
            (Some(tree), _) => {
                tree.create(there, &name, &NewNode { kind: NewKind::File, ..new_directory(0o600) }).await?
            }
            (_, Some(objects)) => {
                objects
                    .put(&objects.child(there, &name, false)?, Vec::new(), &Metadata::default(), &Condition::Any)
                    .await?
            }
            _ => return Ok(false),
        };
        let seen = self.from.origin.backend.lookup(here, &name).await;
        self.remove(there, &Entry { name, node }).await?;
        Ok(seen.is_err_and(|e| e.is(Kind::NotFound)))
    }

    /// Fails if more than half of the samples are among `files`, below one directory that may be
    /// the source.
    async fn check_samples(&self, files: &[Extra]) -> Result<()> {
        let samples = self.samples.lock().clone();
        let mut counts = HashMap::<&[u8], usize>::new();
        for Extra { path, dir: there, entry: Entry { node, .. } } in files {
            for sample in samples.iter().filter(|sample| sample.size == node.attr.size) {
                let Some(dir) = path.strip_suffix(&sample.path[..]) else { continue };
                let mtime = self.to.complete(node.clone()).await?.attr.mtime;
                if mtime.secs.abs_diff(sample.mtime_secs) > TIME_DIFFERENCE_MAX_SECS {
                    continue;
                }
                let count = counts.entry(dir).or_default();
                *count += 1;
                if *count == samples.len() / 2 + 1 && !self.are_apart(&sample.dir, there).await? {
                    return Err(holds_the_source(dir));
                }
            }
        }
        Ok(())
    }

    /// Deletes these and all below them. What the filter leaves out stays, with its directory.
    ///
    /// # Errors
    /// Deletes nothing if one of the directories has the identity of the `source`, or its files.
    pub(crate) async fn delete_all(&self, mut todo: Vec<Extra>, source: Option<String>) -> Result<()> {
        let mut files = Vec::new();
        let mut dirs = Vec::new();
        let mut kept = HashSet::new();
        while let Some(extra) = todo.pop() {
            let Extra { path, entry: entry @ Entry { name, node }, .. } = &extra;
            // The copies in a mirror have no path that a filter could match.
            let is_admitted = self.admits(path, entry) || !path.starts_with(b"/");
            if node.attr.kind != FileKind::Directory && (is_admitted || is_disposable(name)) {
                files.push(extra);
            } else if !is_admitted {
                add_parents(&mut kept, path);
            } else if source.is_some() && source == self.to.identity(node) {
                return Err(holds_the_source(path));
            } else {
                self.check_stop()?;
                let below = match self.list_destination(&node.locator).await {
                    // Another run has deleted it.
                    Err(e) if e.is(Kind::NotFound) || e.is(Kind::Stale) => continue,
                    listed => self.note(path, listed),
                };
                if below.is_none() || !self.options.filter.selects(path, true) {
                    add_parents(&mut kept, &[path, &b"/"[..]].concat());
                }
                todo.extend(below.into_iter().flatten().map(|(name, child)| Extra {
                    path: [&path[..], b"/", &name].concat(),
                    dir: node.locator.clone(),
                    entry: Entry { name, node: child },
                }));
                dirs.push(extra);
            }
        }
        self.check_samples(&files).await?;
        let delete = |extra: Extra| async move {
            self.note(&extra.path, self.delete(&extra).await).is_none().then_some(extra.path)
        };
        let mut outcomes = stream::iter(files).map(delete).buffer_unordered(self.options.concurrency.max(1));
        while let Some(failed) = outcomes.next().await {
            failed.inspect(|path| add_parents(&mut kept, path));
        }
        for dir in dirs.into_iter().rev() {
            if !kept.contains(&dir.path) {
                delete(dir).await.inspect(|path| add_parents(&mut kept, path));
            }
        }
        Ok(())
    }

    async fn remove(&self, dir: &Bytes, Entry { name, node }: &Entry) -> Result<()> {
        let removed = match (&self.to.origin.tree, &self.to.origin.objects) {
            (Some(tree), _) => tree.remove(dir, name, node.attr.kind == FileKind::Directory).await,
            (_, Some(objects)) => delete_object(objects, node).await,
            _ => Ok(()),
        };
        removed.or_else(|e| if e.is(Kind::NotFound) { Ok(()) } else { Err(e) })
    }

    async fn delete(&self, Extra { path, dir, entry }: &Extra) -> Result<()> {
        let gate = self.to.gate(path, Some(dir), Some(&entry.node), UsageAfter::Gone);
        self.act(SyncAction::Delete, path, gate.pass(self.remove(dir, entry))).await
    }
}

/// Deletes the object of `node`, unless it has changed.
pub(crate) async fn delete_object(objects: &DynObjects, node: &Node) -> Result<()> {
    objects.delete_unchanged(std::slice::from_ref(node)).await?.pop().map_or(Ok(()), |(_, e)| Err(e))
}
