//! The write path for object stores (see docs/design/leases.md).
//!
//! An object store can only replace whole objects. [`ObjectTree`] builds a writable directory tree
//! on top of that for read-write mounts of `s3://` and `oss://`. Writes are *staged* in local
//! memory or on local disk, and the file is *dirty* until a *commit* turns it into an object. A
//! directory is a key prefix, and its attributes are stored in an optional empty *marker* object.
//!
//! - `tree` is the interface that the rest of the mount uses.
//! - `file` implements the operations on a file, and `extents` tracks which bytes have changed.
//! - `staging` stores those bytes, and `pressure` frees staging space when it runs out.
//! - `commit` uploads a file on `close` or `fsync`. `writeback` does so in the background,
//!   and `order` keeps later changes from overtaking it.
//! - `stream` uploads large files while they are written, and `ledger` records open uploads.
//! - `holes` and `copies` use server-side copies for sparse files and for whole-file copies.
//! - `names` tracks local changes that listings may not show yet, and `meta` caches modes, owners
//!   and times. `view` combines both with the contents of the store.
//! - `store` is the bucket, and `entries` changes its directories and links.
//! - `paths` creates, removes and renames files. `prepared` copies large files ahead of that.
//! - `rename` moves directories, while `rename_gate` blocks conflicting operations. Its
//!   `rename_journal` and the `ledger` are each a `journal` at the store, for crash recovery.
//! - `dirty_journal` records dirty files, so that the next mount process (the successor) can resume
//!   them after a crash or an upgrade.
//!
//! Locators are object keys. A dirty file has a version that is only meaningful to this mount,
//! while a clean file has the store's version.
//!
//! The lock order is `rename_gate`, then each file's `inner` in key order, then `files`, then
//! `names`. Only the first two may be held across an await.

mod commit;
mod copies;
mod dirty_journal;
mod entries;
mod extents;
mod file;
mod holes;
mod journal;
mod ledger;
mod meta;
mod names;
mod order;
mod paths;
mod prepared;
mod pressure;
mod rename;
mod rename_gate;
mod rename_journal;
mod staged_file;
mod staging;
mod store;
mod stream;
#[cfg(test)]
mod tests;
mod tree;
mod view;
mod writeback;

pub use dirty_journal::DirtyJournal;
pub use order::Ahead;
pub use staging::StagingSpace;

use bytes::Bytes;
use efc_backend::DynBackend;
use efc_backend::objects::DynObjects;
use efc_backend::tree::OpenFile;
use efc_common::node::Node;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::state;
use entries::Entries;
use file::{FileInner, FileState, ObjectHandle};
use parking_lot::Mutex;
use prepared::PreparedCopies;
use rename_gate::RenameGate;
use rename_journal::Renames;
use staging::StagedLocation;
use std::collections::HashMap;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use store::Store;
use stream::Uploads;
use tokio::sync::Notify;
use writeback::WritebackQueue;

/// Names with this prefix in the mount's root are reserved for EFC and hidden from listings.
pub const RESERVED_PREFIX: &[u8] = b".efc";
/// How long a new mount process waits for inherited dirty files to be committed. The predecessor's
/// leases keep other mounts from changing those files, but expire 10 s after their last renewal.
const RESUME_TIMEOUT: Duration = Duration::from_secs(4);
/// The prefix of a dirty file's version. No store produces versions that start with it.
const DIRTY_VERSION_PREFIX: &[u8] = b"\xffdraft-";

/// Returns whether `version` identifies local content that the store does not have yet.
pub fn is_dirty_version(version: &Bytes) -> bool {
    version.starts_with(DIRTY_VERSION_PREFIX)
}

/// The open and dirty files of an [`ObjectTree`], and the parts that take them to the store.
struct Core {
    store: Arc<Store>,
    entries: Arc<Entries>,
    uploads: Arc<Uploads>,
    renames: Renames,
    prepared: Arc<PreparedCopies>,
    /// The files that are open or dirty, by key.
    files: Mutex<HashMap<Bytes, Arc<FileState>>>,
    rename_gate: RenameGate,
    space: Arc<StagingSpace>,
    writeback: WritebackQueue,
    /// The number of files with a pending server-side copy.
    copies: AtomicUsize,
    /// A random id of this process, which makes dirty versions unique.
    instance: u64,
    next_number: AtomicU64,
    /// The predecessor's files by number, kept until its handles have been reopened.
    inherited: Mutex<HashMap<u64, Arc<FileState>>>,
}

/// A writable directory tree on an object store. Reads through it include local changes.
#[derive(Clone)]
pub struct ObjectTree {
    core: Arc<Core>,
    /// Whether operations may already have been applied by a mount process that died.
    is_in_doubt: bool,
}

impl ObjectTree {
    /// Creates a tree for the directory `root`, which writes and reads through `interfaces`.
    ///
    /// Names and metadata are cached for `ttl`. Background commits run in `tasks`, and
    /// `writes_back` enables them for every closed file. `owner` identifies the mount across
    /// takeovers.
    pub fn new(
        interfaces: (DynObjects, DynBackend),
        root: Bytes,
        space: Arc<StagingSpace>,
        ttl: Duration,
        tasks: &TaskGroup,
        writes_back: bool,
        owner: u64,
    ) -> ObjectTree {
        let store = Arc::new(Store::new(interfaces, root, owner));
        let (entries, uploads) = (Arc::new(Entries::new(store.clone(), ttl)), Arc::new(Uploads::new(store.clone())));
        let core = Core {
            renames: Renames { store: store.clone(), entries: entries.clone(), abandoned: Notify::new() },
            prepared: Arc::new(PreparedCopies::new(store.clone(), uploads.clone(), tasks.clone())),
            store,
            entries,
            uploads,
            files: Mutex::default(),
            rename_gate: RenameGate::default(),
            space,
            writeback: WritebackQueue::new(tasks.clone(), writes_back),
            copies: AtomicUsize::new(0),
            instance: rand::random(),
            next_number: AtomicU64::new(1),
            inherited: Mutex::default(),
        };
        ObjectTree { core: Arc::new(core), is_in_doubt: false }
    }

    /// Starts recording dirty files in `journal`, and restores those of the predecessor.
    ///
    /// `before` is the predecessor's checkpoint, and `files` holds its staging files by file
    /// number. Call this before making any change. Then call [`ObjectTree::resume`] for each
    /// inherited handle, and finally [`ObjectTree::finish_resume`].
    pub fn start_journal(
        &self,
        journal: Arc<DirtyJournal>,
        before: &state::Checkpoint,
        mut files: HashMap<u64, OwnedFd>,
    ) {
        let core = &self.core;
        core.space.set_journal(journal.clone());
        // Journaled handles still refer to the predecessor's file numbers, so do not reuse them.
        let last = before.handles.iter().map(|h| h.dirty_file).max().unwrap_or(0);
        core.next_number.fetch_max(last.saturating_add(1), Relaxed);
        let records = &before.dirty_files;
        if !records.is_empty() {
            // Cached listings may predate the predecessor's last changes, so invalidate them.
            core.entries.names.invalidate_subtree(&core.store.root);
        }
        for record in records {
            core.next_number.fetch_max(record.number + 1, Relaxed);
            let file = files.remove(&record.number).map(StagedLocation::File);
            match FileState::inherited(core, record, record.slot.map(StagedLocation::Slot).or(file)) {
                Ok(file) => {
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
        files.into_keys().for_each(|number| journal.remove_lost(number));
    }

    /// Reopens the inherited file with this number. Returns `None` if the journal did not have it.
    pub fn resume(&self, number: u64) -> Option<Arc<dyn OpenFile>> {
        let file = self.core.inherited.lock().get(&number).cloned()?;
        Some(Arc::new(self.core.open_again(&file)))
    }

    /// Finishes a takeover after all inherited handles have been reopened.
    ///
    /// If `all` is set, every dirty file is committed now. A mount that uses leases needs this: the
    /// new process holds none yet, so other mounts can change the files once the predecessor's
    /// leases expire. If `all` is not set, only write-back commits them, in the background.
    pub async fn finish_resume(&self, all: bool) {
        let inherited = std::mem::take(&mut *self.core.inherited.lock());
        let dirty: Vec<_> = inherited.into_values().filter(|f| f.is_dirty()).collect();
        self.core.requeue(dirty.clone());
        let (now, later): (Vec<_>, Vec<_>) = dirty.into_iter().partition(|_| all);
        for file in later.iter().filter(|f| !f.is_open()) {
            // Without write-back, dirty content stays staged until the file is opened again, as it
            // would have without the takeover.
            if !self.core.writeback.writes_back && file.has_only_attributes() {
                self.core.commit_times_later(file);
            }
        }
        if now.is_empty() {
            return;
        }
        let files = now.len();
        match tokio::time::timeout(RESUME_TIMEOUT, self.core.commit_all_to_the_end(now)).await {
            Ok(Ok(())) => tracing::info!(files, "committed the inherited dirty files"),
            Ok(Err(e)) => tracing::warn!(error = %e, "an inherited dirty file is not at the store yet"),
            Err(_) => tracing::warn!(
                files,
                "files that were being written are slow to upload; other mounts may change them before they are \
                 committed"
            ),
        }
    }

    /// Adds the state that a successor needs for this tree to a checkpoint.
    pub fn checkpoint(&self, state: state::Checkpoint) -> state::Checkpoint {
        let space = &self.core.space;
        state::Checkpoint {
            dirty_files: space.journal().map(|journal| journal.checkpoint()).unwrap_or_default(),
            owner: self.core.store.owner,
            staging_secret: Bytes::copy_from_slice(space.secret().bytes()),
            ..state
        }
    }

    /// Returns the directories that this mount has changed and not yet reported. A directory is
    /// held back until it has been idle for `quiet`. The flag is true if the whole subtree changed.
    pub fn take_changed(&self, quiet: Duration) -> Vec<(Bytes, bool)> {
        self.core.entries.names.take_unreported(quiet)
    }

    /// Returns the staging space.
    pub fn space(&self) -> &StagingSpace {
        &self.core.space
    }

    /// Returns the memfd that holds the staged data of small files, for the supervisor to keep.
    pub fn staging(&self) -> BorrowedFd<'_> {
        self.core.space.fd()
    }
}

impl Core {
    /// Records a file's current state in the journal, or removes its record if it is clean.
    fn record(&self, inner: &FileInner) {
        let Some(journal) = self.space.journal() else { return };
        if inner.is_dirty() || inner.removed { journal.record(inner) } else { journal.remove(inner.number) }
    }

    /// Like `record`, but also commits the journal. Call this before a step that a successor must
    /// know about.
    fn record_now(&self, inner: &FileInner) {
        self.record(inner);
        if let Some(journal) = self.space.journal() {
            journal.commit();
        }
    }

    /// Returns the version of a dirty file. `edition` is a number that identifies its current
    /// content.
    fn dirty_version(&self, edition: u64) -> Bytes {
        let text = format!("{:016x}-{edition}", self.instance);
        [DIRTY_VERSION_PREFIX, text.as_bytes()].concat().into()
    }

    /// Returns a handle to the file at `locator`, and adds the file to the table if necessary.
    fn open_handle(self: &Arc<Self>, locator: &Bytes) -> ObjectHandle {
        let mut files = self.files.lock();
        let state = files.entry(locator.clone()).or_insert_with(|| FileState::existing(self, locator)).clone();
        ObjectHandle::new(self.clone(), state)
    }

    /// Returns the state of the file at `locator`, if it is open or dirty.
    fn file(&self, locator: &Bytes) -> Option<Arc<FileState>> {
        self.files.lock().get(locator).cloned()
    }
}

/// Returns a directory node with default attributes.
fn directory(locator: &Bytes) -> Node {
    let attr = efc_common::node::Attr::prefix(Default::default());
    Node { locator: locator.clone(), version: Bytes::new(), attr }
}

/// Splits a locator into its parent directory and its name.
pub(crate) fn split(locator: &Bytes) -> (Bytes, Bytes) {
    let key = locator.strip_suffix(b"\0").or(locator.strip_suffix(b"/")).unwrap_or(locator);
    let at = key.iter().rposition(|b| *b == b'/').map_or(0, |at| at + 1);
    let name = efc_backend::names::encode(&key[at..], false).into_owned();
    (locator.slice(..at), name.into())
}

fn absent_is_none<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(e) if e.is(Kind::NotFound) => Ok(None),
        Err(e) => Err(e),
    }
}

fn not_supported(what: &str) -> Error {
    Error::new(Kind::NotPermitted, format!("object stores have no {what}"))
}
