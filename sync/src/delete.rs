//! Deletes what only the destination has.
//!
//! The source may lie inside the destination under another address, such as a mount of the same
//! bucket. No identity holds across all such routes, so the source is also recognised by its files.

use crate::compare::Extra;
use crate::{SyncAction, SyncRun};
use efc_common::node::{Entry, FileKind, Node};
use efc_common::own_names::is_disposable;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, stream};
use std::collections::{HashMap, HashSet};

/// How many files of the source are remembered.
const SAMPLES_MAX: usize = 16;
/// How far a file's time may differ between routes. A mount shows the time of the last write until
/// it learns the time of the upload.
const TIME_DIFFERENCE_MAX_SECS: u64 = 60;

/// A file by which the source is recognised.
#[derive(Clone)]
pub(crate) struct Sample {
    path: Vec<u8>,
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
    pub(crate) fn sample(&self, path: &[u8], Node { attr, .. }: &Node) {
        let mut samples = self.samples.lock();
        if attr.kind == FileKind::File && samples.len() < SAMPLES_MAX {
            samples.push(Sample { path: path.into(), size: attr.size, mtime_secs: attr.mtime.secs });
        }
    }

    /// Fails if more than half of the samples are among `files`, below one directory.
    async fn check_samples(&self, files: &[Extra]) -> Result<()> {
        let (samples, mut counts) = (self.samples.lock().clone(), HashMap::<&[u8], usize>::new());
        for Extra { path, entry: Entry { node, .. }, .. } in files {
            for sample in samples.iter().filter(|sample| sample.size == node.attr.size) {
                let Some(dir) = path.strip_suffix(&sample.path[..]) else { continue };
                let mtime = self.to.complete(node.clone()).await?.attr.mtime;
                let count = counts.entry(dir).or_default();
                *count += usize::from(mtime.secs.abs_diff(sample.mtime_secs) <= TIME_DIFFERENCE_MAX_SECS);
                if 2 * *count > samples.len() {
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
        let (mut files, mut dirs, mut kept) = (Vec::new(), Vec::new(), HashSet::new());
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
                let below = self.note(path, self.list_destination(&node.locator).await);
                if below.is_none() || !self.options.filter.admits(path, false) {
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

    async fn delete(&self, Extra { path, dir, entry: Entry { name, node } }: &Extra) -> Result<()> {
        let remove = async {
            let removed = match (&self.to.origin.tree, &self.to.origin.objects) {
                (Some(tree), _) => tree.remove(dir, name, node.attr.kind == FileKind::Directory).await,
                (_, Some(objects)) => {
                    objects.delete_unchanged(std::slice::from_ref(node)).await?.pop().map_or(Ok(()), |(_, e)| Err(e))
                }
                _ => Ok(()),
            };
            removed.or_else(|e| if e.is(Kind::NotFound) { Ok(()) } else { Err(e) })
        };
        self.act(SyncAction::Delete, path, remove).await
    }
}
