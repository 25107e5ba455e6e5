//! Takes an [`ObjectTree`] through start, takeover and exit.

use super::dirty_journal::{self, DirtyJournal};
use super::file::{FileInner, FileState};
use super::space::StagingSpace;
use super::staging::StagedLocation;
use super::{Ahead, ChangeLog, Lifecycle, ObjectTree, Replication};
use crate::attribute_cache::AttributeCache;
use crate::journal::Journal;
use crate::pending::Lane;
use crate::pending::{FINAL_FLUSH_TIMEOUT, Failure, flush_patiently};
use crate::{Config, Keeper, MemoryShares, Origin, SourceItem};
use async_trait::async_trait;
use bytes::Bytes;
use efc_backend::DynBackend;
use efc_backend::tree::OpenFile;
use efc_client::peers::Peers;
use efc_common::order::Class;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::state::Checkpoint;
use futures::future::join;
use futures::{StreamExt, stream};
use std::collections::HashMap;
use std::fs::File;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// How long a new mount process waits for inherited small files to be committed. It keeps their
/// leases, so the commits only matter if the leader changes at the same time.
pub(super) const RESUME_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an unmount waits for the upload ledger to be deleted.
const LEDGER_CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long shutdown may take to report the last changes to the workers.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a directory must stay unchanged before its changes are reported to the workers.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// How many directories are reported at the same time.
const REPORT_CONCURRENCY: usize = 16;

/// Does the work of [`crate::pending::open`] for a bucket.
pub(crate) fn open(
    config: &Config,
    origin: &Origin,
    attributes: &Arc<AttributeCache>,
    before: Option<(&File, &Checkpoint)>,
    tasks: &TaskGroup,
) -> Result<(Arc<dyn ChangeLog>, DynBackend)> {
    let Some(objects) = origin.objects.clone() else {
        return Err(Error::new(Kind::Unsupported, "sources of this kind cannot be written to; mount with -o ro"));
    };
    let dir = config.staging_dir.clone();
    let memory = config.shares(origin).staged;
    let space = match before {
        Some((file, state)) => StagingSpace::inherited(dir, memory, config.staging_bytes, file.try_clone()?, state)?,
        None => StagingSpace::new(dir, memory, config.staging_bytes)?,
    };
    let owner = before.map_or_else(rand::random, |(_, state)| state.owner);
    let stores = (objects, origin.backend.clone());
    let root = origin.root.locator.clone();
    let cache = (attributes.clone(), config.consistency.ttl());
    let tree = ObjectTree::new(stores, root, space, cache, tasks, config.writeback, owner);
    tree.core.entries.names.resize(config.shares(origin).names);
    Ok((Arc::new(tree.clone()), Arc::new(tree)))
}

impl ObjectTree {
    /// Starts recording dirty files in `journal`, and restores those in the checkpoint `before`.
    /// `files` holds the predecessor's staging files by file number.
    pub(super) fn start_journal(
        &self,
        journal: Arc<DirtyJournal>,
        before: &Checkpoint,
        mut files: HashMap<u64, OwnedFd>,
    ) {
        let core = &self.core;
        core.space.set_journal(journal.clone());
        // Journaled handles still refer to the predecessor's file numbers, so do not reuse them.
        let of_handles = before.handles.iter().map(|h| h.dirty_file);
        let last = of_handles.chain(before.deferred.iter().map(|d| d.number)).max().unwrap_or(0);
        core.next_number.fetch_max(last.saturating_add(1), Relaxed);
        let records = &before.dirty_files;
        if !records.is_empty() {
            // Cached listings may predate the predecessor's last changes, so invalidate them.
            core.entries.names.invalidate_subtree(&core.store.root);
        }
        for record in records {
            core.next_number.fetch_max(record.number + 1, Relaxed);
            if let Some(removal) = dirty_journal::removal(record) {
                journal.record_removal(&removal);
                core.entries.removals.insert(removal);
                continue;
            }
            let file = files.remove(&record.number).map(StagedLocation::File);
            match FileInner::inherited(core, record, record.slot.map(StagedLocation::Slot).or(file)) {
                Ok(inner) => {
                    let file = FileState::of(core, inner);
                    if file.is_dirty() {
                        core.files.lock().insert(record.locator.clone(), file.clone());
                        core.entries.names.set_dirty(&record.dir, &record.name, file.clone());
                    }
                    core.inherited.lock().insert(record.number, file);
                }
                Err(e) => {
                    tracing::error!(key = %record.locator.escape_ascii(), error = %e, "cannot restore a dirty \
                        file; its changes are lost");
                    journal.remove_lost(record.number);
                }
            }
        }
        for number in files.into_keys() {
            journal.remove_lost(number);
        }
    }

    pub(super) async fn flush_all(&self) -> Result<()> {
        self.core.entries.finish_removals().await?;
        let closed = self.core.commit_ahead(None, Lane::default(), Ahead::All, None).await;
        let mut rest = self.core.entries.names.dirty_files_below(b"");
        rest.retain(|file| closed.is_ok() || !self.core.writeback.order.is_blocked(file));
        closed.and(self.core.commit_all(rest).await)?;
        // If the ledger cannot be deleted now, the next mount cleans it up.
        let _ = tokio::time::timeout(LEDGER_CLEANUP_TIMEOUT, self.core.ledger.beat()).await;
        Ok(())
    }
}

#[async_trait]
impl Lifecycle for ObjectTree {
    fn checkpoint(&self, state: Checkpoint) -> Checkpoint {
        let space = &self.core.space;
        Checkpoint {
            dirty_files: space.journal().map(|journal| journal.checkpoint()).unwrap_or_default(),
            deferred: self.core.conflicts.checkpoint(),
            owner: self.core.store.owner,
            staging_secret: Bytes::copy_from_slice(space.secret().bytes()),
            ..state
        }
    }

    fn preserve(
        &self,
        keeper: &Arc<dyn Keeper>,
        journal: &Arc<Journal>,
        (before, staged): (&Checkpoint, HashMap<u64, OwnedFd>),
    ) -> Result<()> {
        keeper.keep(SourceItem::Staging, "", Some(self.core.space.fd()))?;
        self.core.conflicts.preserve(journal, &before.deferred);
        let keeper = keeper.clone();
        let keep_file = move |number, file: Option<BorrowedFd<'_>>| match file {
            Some(_) => keeper.keep(SourceItem::Staged(number), "", file),
            None => keeper.discard(SourceItem::Staged(number)),
        };
        self.start_journal(Arc::new(DirtyJournal::new(journal.clone(), Box::new(keep_file))), before, staged);
        Ok(())
    }

    async fn start(&self, peers: &Peers, has_predecessor: bool, tasks: &TaskGroup) {
        self.core.offers.start(peers.clone());
        self.recover(tasks, has_predecessor).await;
        // A predecessor may have died before it reported its changes.
        let changed = has_predecessor.then(|| self.core.store.root.clone());
        tasks.spawn(keep_reporting_changes(self.clone(), peers.clone(), changed));
    }

    fn replicate(&self, how: Replication) {
        self.start_replicating(how);
    }

    fn resume(&self, number: u64) -> Option<Arc<dyn OpenFile>> {
        let file = self.core.inherited.lock().get(&number).cloned()?;
        // A clean file is inherited if it has a conflict to report.
        if file.node().attr.nlink > 0 {
            self.core.files.lock().entry(file.node().locator).or_insert_with(|| file.clone());
        }
        Some(Arc::new(self.core.open_again(&file)))
    }

    async fn recover_own_renames(&self, from: &Bytes, to: &Bytes) -> Result<()> {
        self.core.renames.recover_between(from, to, None).await
    }

    async fn finish_resume(&self, all: bool) {
        self.core.resumed.notify_one();
        let inherited = std::mem::take(&mut *self.core.inherited.lock());
        let dirty: Vec<_> = inherited.into_values().filter(|f| f.is_dirty()).collect();
        for file in dirty.iter().filter(|file| !file.is_open()) {
            // No close will finish a draft whose descriptors could not be restored.
            self.core.open_again(file).fail_save(Failure::Stopped).await;
        }
        self.core.start_removing();
        self.core.requeue(dirty.clone());
        // Leave large files for later. Their upload would delay the takeover, and would expose a
        // file that is still being written.
        let is_quick = |file: &Arc<FileState>| {
            let is_small = Class::of_file(file.node().attr.size) != Class::Large || file.has_only_attributes();
            is_small && !self.core.writeback.order.is_behind_large(file)
        };
        let (now, later): (Vec<_>, Vec<_>) = dirty.into_iter().partition(|file| all && is_quick(file));
        for file in &later {
            // Without write-back, dirty content stays staged until the file is opened again, as it
            // would have without the takeover.
            if !self.core.writeback.writes_back && file.has_only_attributes() {
                self.core.commit_times_later(file);
            }
        }
        if now.is_empty() && self.core.entries.removals.is_empty() {
            return;
        }
        let files = now.len();
        let flushed = async {
            let (files, removals) =
                join(self.core.commit_all_to_the_end(now), self.core.entries.finish_removals()).await;
            files.and(removals)
        };
        match tokio::time::timeout(RESUME_TIMEOUT, flushed).await {
            Ok(Ok(())) => tracing::info!(files, "committed the inherited dirty files"),
            Ok(Err(e)) => tracing::warn!(error = %e, "an inherited dirty file is not at the store yet"),
            Err(_) => tracing::info!(files, "the inherited dirty files are still being committed"),
        }
    }

    fn resize(&self, memory_bytes: u64, staging_bytes: u64) -> MemoryShares {
        let shares = MemoryShares::of(memory_bytes, true);
        self.core.space.resize(shares.staged, staging_bytes);
        self.core.entries.names.resize(shares.names);
        shares
    }

    async fn flush_before_exit(&self) -> Result<()> {
        for file in self.core.entries.names.dirty_files_below(b"") {
            self.core.open_again(&file).fail_save(Failure::Stopped).await;
        }
        if let Err(e) = flush_patiently(FINAL_FLUSH_TIMEOUT, || self.flush_all(), || self.pending().len()).await {
            if self.core.writeback.writes_back {
                self.abandon_dirty_files().await;
            }
            return Err(e);
        }
        self.core.tidy_replicas(Duration::ZERO).await;
        self.take_refusal(Ahead::All)
    }

    async fn report_before_exit(&self, peers: &Peers) {
        let _ = tokio::time::timeout(REPORT_TIMEOUT, report_changes(self, peers, Duration::ZERO)).await;
        self.core.offers.finish().await;
    }
}

/// Periodically reports changed directories to the workers. If `changed` is set, this first reports
/// that directory and everything below it.
async fn keep_reporting_changes(tree: ObjectTree, peers: Peers, changed: Option<Bytes>) {
    if let Some(root) = changed {
        peers.changed(&root, true).await;
    }
    loop {
        tokio::time::sleep(QUIET_PERIOD).await;
        report_changes(&tree, &peers, QUIET_PERIOD).await;
    }
}

/// Tells the workers which directories this mount has changed, once each has been idle for `quiet`.
///
/// Workers cache listings. Without these reports, they would serve stale listings to mounts that do
/// not use `consistency=strict` until the `ttl` expires.
async fn report_changes(tree: &ObjectTree, peers: &Peers, quiet: Duration) {
    let changed = stream::iter(tree.core.entries.names.take_unreported(quiet));
    changed
        .for_each_concurrent(REPORT_CONCURRENCY, |(dir, below)| async move { peers.changed(&dir, below).await })
        .await;
}
