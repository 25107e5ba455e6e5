//! Deletes objects in batches in the background, for strict mounts with write-back.
//!
//! Only a removal that follows a successful one is deferred. A single `rm` therefore still reports
//! the store's answer, and so does `rm -r` if the credentials may not delete anything.
//!
//! Nothing overtakes a removal, because programs remove a marker before they replace its data.
//! Every other change to the store first calls [`Entries::finish_removals`], and so does a recall.
//! That also keeps a removal from deleting a later object of this mount.
//!
//! Other programs take no leases, so each object is checked just before it is deleted. If it has
//! changed, or if the store refuses, the removal is dropped and the file reappears.
//!
//! All pending removals are dropped if the mount loses a lease before it can send them. Another
//! mount could then write the same bytes under the same name. That object would have the same
//! version, so it would pass the check and be deleted.

use super::entries::Entries;
use super::space::StagingSpace;
use super::{Core, Pending, directory, split};
use bytes::Bytes;
use efc_backend::objects::is_forbidden;
use efc_common::backoff::Backoff;
use efc_common::node::{FileKind, Node};
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::warn;

/// The number of pending removals at which the next one waits. Stores delete that many at once.
const PENDING_MAX: usize = 1000;
/// A removal is deferred if the last one was at most this long ago.
const SERIES_GAP: Duration = Duration::from_secs(1);
const CONCURRENT_CHECKS: usize = 64;
/// The initial delay after a failure. It doubles up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// An entry that is gone from this mount, but not from the store.
#[derive(Debug, Clone)]
pub(super) struct Removal {
    /// Its id in the journal. Later removals have higher numbers.
    pub(super) number: u64,
    pub(super) locator: Bytes,
    /// The version that may be deleted. It is empty for a directory.
    pub(super) version: Bytes,
    pub(super) since: Instant,
}

#[derive(Default)]
struct RemovalQueue {
    /// The removals by directory and name.
    pending: BTreeMap<(Bytes, Bytes), Removal>,
    /// When the last removal returned, unless the store has refused one since.
    last: Option<Instant>,
    /// When and why the last batch failed. It is still pending.
    failed: Option<(Instant, Error)>,
    /// A refusal that no `fsync` has reported yet.
    refused: Option<Error>,
    has_task: bool,
}

/// The removals that the store lacks.
pub(super) struct Removals {
    queue: Mutex<RemovalQueue>,
    /// Held while a batch is on its way.
    sending: tokio::sync::Mutex<()>,
    /// Cancels that batch.
    abandoned: Notify,
    space: Arc<StagingSpace>,
}

impl Removals {
    pub(super) fn new(space: Arc<StagingSpace>) -> Removals {
        Removals { queue: Mutex::default(), sending: tokio::sync::Mutex::default(), abandoned: Notify::new(), space }
    }

    /// Adds a removal that the journal already has.
    pub(super) fn insert(&self, removal: Removal) {
        self.queue.lock().pending.insert(split(&removal.locator), removal);
    }

    /// Records that a removal has succeeded, so that the next one may be deferred.
    pub(super) fn continue_series(&self) {
        self.queue.lock().last = Some(Instant::now());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.lock().pending.is_empty()
    }

    pub(super) fn has_name(&self, dir: &Bytes, name: &[u8]) -> bool {
        let queue = self.queue.lock();
        !queue.pending.is_empty() && queue.pending.contains_key(&(dir.clone(), Bytes::copy_from_slice(name)))
    }

    pub(super) fn find(&self, locator: &Bytes) -> Option<Removal> {
        self.queue.lock().pending.get(&split(locator)).filter(|removal| removal.locator == locator).cloned()
    }

    pub(super) fn names_in(&self, dir: &Bytes) -> Vec<Bytes> {
        let queue = self.queue.lock();
        let from_dir = queue.pending.range((dir.clone(), Bytes::new())..).map(|(place, _)| place);
        from_dir.take_while(|(of, _)| of == dir).map(|(_, name)| name.clone()).collect()
    }

    /// Returns the removals as `efc dirty` shows them, with paths relative to `root`.
    pub(super) fn pending(&self, root: &Bytes) -> Vec<Pending> {
        let queue = self.queue.lock();
        let error = queue.failed.as_ref().map(|(_, e)| e.to_string());
        let shown = |r: &Removal| Pending {
            since: Some(r.since),
            ..Pending::without_data(&r.locator[root.len()..], error.clone())
        };
        queue.pending.values().map(shown).collect()
    }

    /// Describes the error that [`Removals::take_refusal`] would return.
    pub(super) fn lost(&self) -> Option<Pending> {
        self.queue.lock().refused.as_ref().map(|e| Pending::without_data(b"", Some(e.to_string())))
    }

    /// Returns, once, the error of a removal that the store has refused.
    pub(super) fn take_refusal(&self) -> Result<()> {
        self.queue.lock().refused.take().map_or(Ok(()), Err)
    }

    fn refused(&self, e: Error) {
        warn!(error = %e, "what was removed cannot be deleted, so it appears again");
        let mut queue = self.queue.lock();
        queue.last = None;
        queue.refused = Some(e);
    }
}

impl Core {
    /// Removes `node`, which a lookup under the directory's lease has just found, in the
    /// background. Returns false if the caller must remove it now.
    pub(super) async fn remove_later(self: &Arc<Self>, dir: &Bytes, name: &Bytes, node: &Node) -> Result<bool> {
        let entries = &self.entries;
        let is_dir = node.attr.kind == FileKind::Directory;
        let is_in_series = {
            let queue = entries.removals.queue.lock();
            queue.pending.len() < PENDING_MAX && queue.last.is_some_and(|last| last.elapsed() < SERIES_GAP)
        };
        // The name differs from the key if it is escaped, or if a rename has moved the directory.
        let is_plain = split(&node.locator) == (dir.clone(), name.clone());
        if !self.writeback.writes_back || !is_in_series || !is_plain || self.file(&node.locator).is_some() {
            return Ok(false);
        }
        if is_dir {
            entries.clear_for_removal(&node.locator).await?;
            entries.names.invalidate_subtree(&node.locator);
        }
        let number = self.next_number.fetch_add(1, Relaxed);
        let locator = node.locator.clone();
        let removal = Removal { number, locator, version: node.version.clone(), since: Instant::now() };
        if let Some(journal) = self.space.journal() {
            journal.record_removal(&removal);
        }
        entries.names.set_removed(dir, name);
        entries.removals.insert(removal);
        entries.removals.continue_series();
        self.start_removing();
        Ok(true)
    }

    /// Ensures that a task sends the pending removals.
    pub(super) fn start_removing(&self) {
        let mut queue = self.entries.removals.queue.lock();
        if !queue.pending.is_empty() && !std::mem::replace(&mut queue.has_task, true) {
            drop(queue);
            self.writeback.tasks.spawn(keep_removing(self.entries.clone()));
        }
    }
}

async fn keep_removing(entries: Arc<Entries>) {
    let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
    loop {
        if let Err(e) = entries.finish_removals().await {
            warn!(error = %e, "removed files are still at the store; retrying");
            tokio::time::sleep(backoff.pause()).await;
        }
        let mut queue = entries.removals.queue.lock();
        if queue.pending.is_empty() {
            queue.has_task = false;
            return;
        }
    }
}

impl Entries {
    /// Waits until the store has the removals that are pending now, or has refused them.
    ///
    /// # Errors
    /// Fails if the store cannot be reached. The removals then stay pending.
    pub(super) async fn finish_removals(&self) -> Result<()> {
        let removals = &self.removals;
        let begun = Instant::now();
        let Some(last) = removals.queue.lock().pending.values().map(|r| r.number).max() else { return Ok(()) };
        let _only_one = removals.sending.lock().await;
        let abandoned = removals.abandoned.notified();
        let mut batch: Vec<Removal> = {
            let queue = removals.queue.lock();
            if queue.pending.values().all(|r| r.number > last) {
                return Ok(());
            }
            // Each waiter would otherwise add its own timeout to the wait of those behind it.
            if let Some((_, e)) = queue.failed.as_ref().filter(|(at, _)| *at > begun) {
                return Err(e.share());
            }
            queue.pending.values().cloned().collect()
        };
        batch.sort_by_key(|removal| removal.number);
        let deleted = tokio::select! {
            biased;
            () = abandoned => return Ok(()),
            deleted = self.delete_batch(&batch) => deleted,
        };
        let is_complete = match deleted {
            Ok(is_complete) => is_complete,
            Err(e) if is_refusal(&e) => {
                removals.refused(e);
                false
            }
            Err(e) => {
                removals.queue.lock().failed = Some((Instant::now(), e.share()));
                return Err(e);
            }
        };
        removals.queue.lock().failed = None;
        self.end_removals(&batch, is_complete);
        Ok(())
    }

    /// Waits for a pending removal of `locator`. Amazon refuses to complete an upload that began
    /// before its key was deleted.
    ///
    /// # Errors
    /// See [`Entries::finish_removals`].
    pub(super) async fn finish_removal_of(&self, locator: &Bytes) -> Result<()> {
        if self.removals.find(locator).is_some() { self.finish_removals().await } else { Ok(()) }
    }

    /// Gives up all pending removals, as if the store had refused them.
    pub(super) fn abandon_removals(&self) {
        let pending = Vec::from_iter(self.removals.queue.lock().pending.values().cloned());
        if !pending.is_empty() {
            self.end_removals(&pending, false);
            self.removals.space.journal().inspect(|journal| journal.commit());
            self.removals.abandoned.notify_waiters();
            let text = "the mount lost a lease before it could delete the files that were removed; remove them again";
            self.removals.refused(Error::new(Kind::Timeout, text).with("files", pending.len()));
        }
    }

    /// Gives up the removal of `locator`. Returns false if none is pending.
    pub(super) async fn discard_removal(&self, locator: &Bytes) -> bool {
        let _only_one = self.removals.sending.lock().await;
        self.removals.find(locator).map(|removal| self.end_removals(&[removal], false)).is_some()
    }

    /// Takes removals off the queue. Unless they are complete, the store decides what is left.
    fn end_removals(&self, removals: &[Removal], is_complete: bool) {
        for removal in removals {
            let place = split(&removal.locator);
            self.metadata_cache.invalidate(&removal.locator);
            self.names.confirm_removed(&place.0, &place.1);
            if removal.locator.ends_with(b"/") {
                self.names.invalidate_listings(&removal.locator);
            }
            if let Some(journal) = self.removals.space.journal() {
                journal.remove(removal.number);
            }
        }
        if !is_complete {
            self.names.invalidate_listings(&self.store.root);
        }
        let numbers: BTreeSet<u64> = removals.iter().map(|removal| removal.number).collect();
        self.removals.queue.lock().pending.retain(|_, removal| !numbers.contains(&removal.number));
    }

    /// Deletes the objects that still have their version. Returns false if any object stays.
    async fn delete_batch(&self, batch: &[Removal]) -> Result<bool> {
        let checks: Vec<_> = batch.iter().map(|removal| self.current_object(removal)).collect();
        let found: Vec<_> = stream::iter(checks).buffered(CONCURRENT_CHECKS).try_collect().await?;
        let mut unchanged = Vec::new();
        let mut is_complete = true;
        for (removal, node) in batch.iter().zip(found).filter_map(|(removal, node)| Some((removal, node?))) {
            if node.version == removal.version {
                unchanged.push(node);
            } else {
                warn!(key = %node.locator.escape_ascii(), "another writer has replaced a removed file, so it stays");
                is_complete = false;
            }
        }
        let parents: BTreeSet<Bytes> = unchanged.iter().map(|node| remaining_parent(batch, &node.locator)).collect();
        let markers: Vec<_> = parents.iter().map(|dir| self.keep_dir(dir)).collect();
        stream::iter(markers).buffer_unordered(CONCURRENT_CHECKS).try_collect::<()>().await?;
        for (_, e) in self.store.objects.delete_unchanged(&unchanged).await? {
            is_complete = false;
            if is_refusal(&e) {
                self.removals.refused(e);
            } else if !e.is(Kind::Conflict) {
                return Err(e);
            }
        }
        Ok(is_complete)
    }

    /// Returns the object that a removal would delete now, if there is one.
    async fn current_object(&self, removal: &Removal) -> Result<Option<Node>> {
        match self.store.objects.head(&removal.locator).await {
            Ok((node, _)) => Ok(Some(node)),
            Err(e) if e.is(Kind::NotFound) => Ok(None),
            // An object that we may not read can be removed too.
            Err(e) if is_forbidden(&e) => {
                Ok(Some(Node { version: removal.version.clone(), ..directory(&removal.locator) }))
            }
            Err(e) => Err(e),
        }
    }
}

/// Returns the nearest directory above `locator` that `batch` does not remove.
fn remaining_parent(batch: &[Removal], locator: &Bytes) -> Bytes {
    let mut dir = split(locator).0;
    while batch.iter().any(|removal| removal.locator == dir) {
        dir = split(&dir).0;
    }
    dir
}

fn is_refusal(e: &Error) -> bool {
    e.is(Kind::PermissionDenied) || e.is(Kind::NotPermitted)
}
