//! The log of an object store.
//!
//! An object store can only replace whole objects. [`ObjectTree`] builds a writable directory tree
//! on top of that for read-write mounts of `s3://` and `oss://`. Writes are *staged* in local
//! memory or on local disk, and the file is *dirty* until a *commit* turns it into an object. A
//! directory is a key prefix, and its attributes are stored in an optional empty *marker* object.
//!
//! - `tree` takes the changes.
//! - `file` implements the operations on a file, and `staging` stores the bytes that have
//!   changed. They share a `space`, which `pressure` frees when it runs out.
//! - `commit` uploads a file on `close` or `fsync`. `writeback` does so in the background,
//!   and `order` keeps later changes from overtaking it. `removals` deletes in the background.
//! - `drafts` keeps a large file from the store until its writer has finished.
//! - `conflicts` remembers the closed files that have lost their names to other writers.
//! - `replicas` copies closed files to workers until they are stored.
//! - `written` remembers what has just been stored, and `offers` fills the cache with it.
//! - `stream` uploads large files while they are written, in the parts of their `layout`. `ledger`
//!   records open uploads.
//! - `append` uploads only the end of a file that has grown.
//! - `holes` and `copies` use server-side copies for sparse files and for whole-file copies.
//! - `names` tracks local changes that listings may not show yet, and `meta` caches modes, owners
//!   and times, and `xattrs` adds extended attributes. `view` combines them with the store.
//! - `store` is the bucket, and `entries` changes its directories and links.
//! - `paths` creates, removes and renames files. `prepared` copies large files ahead of that.
//! - `moving` takes the uploaded parts of a renamed file to its new key.
//! - `links` makes the exclusive copies that stand in for hard links.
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

mod append;
mod commit;
mod conflicts;
mod copies;
mod dirty_journal;
mod drafts;
mod entries;
mod file;
mod holes;
mod journal;
mod layout;
mod ledger;
mod lifecycle;
mod links;
mod locked;
mod meta;
mod moving;
mod names;
mod offers;
mod order;
mod paths;
mod prepared;
mod pressure;
mod remains;
mod removals;
mod rename;
mod rename_gate;
mod rename_journal;
mod replicas;
mod save;
mod space;
mod staging;
mod store;
mod stream;
#[cfg(test)]
mod tests;
mod tree;
mod upload;
mod view;
mod writeback;
mod written;
mod xattrs;

pub(super) use lifecycle::open;
pub(crate) use meta::{ObjectIdentity, is_renamed_copy, was_at};
pub(crate) use rename_journal::has_moved;
pub(crate) use replicas::Replication;

use super::{
    Ahead, ChangeLog, DIRTY_VERSION_PREFIX, Lifecycle, Overlay, Pending, Proposal, Quirks, Rename, Replaces,
    WriteState, absent_is_none, false_marker_error, is_dirty_version,
};
use crate::attribute_cache::AttributeCache;
use bytes::Bytes;
use efc_backend::DynBackend;
use efc_backend::objects::DynObjects;
use efc_common::node::{Node, split_prefix};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind};
use entries::Entries;
use file::{FileInner, FileState, ObjectHandle};
use ledger::Ledger;
use offers::Offers;
use parking_lot::Mutex;
use prepared::PreparedCopies;
use rename_gate::RenameGate;
use rename_journal::Renames;
use space::StagingSpace;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use store::Store;
use tokio::sync::Notify;
use writeback::WritebackQueue;
use written::WrittenFiles;

pub(crate) fn is_upload(name: &[u8]) -> bool {
    name.starts_with(crate::UPLOAD_PREFIX.as_bytes())
}

/// The open and dirty files of an [`ObjectTree`], and the parts that take them to the store.
struct Core {
    store: Arc<Store>,
    entries: Arc<Entries>,
    ledger: Arc<Ledger>,
    renames: Renames,
    prepared: Arc<PreparedCopies>,
    /// The files that are open or dirty, by key.
    files: Mutex<HashMap<Bytes, Arc<FileState>>>,
    rename_gate: RenameGate,
    space: Arc<StagingSpace>,
    writeback: WritebackQueue,
    conflicts: conflicts::Conflicts,
    written: Arc<WrittenFiles>,
    offers: Arc<Offers>,
    replicas: OnceLock<replicas::Replicator>,
    /// The number of files with a pending server-side copy.
    copies: AtomicUsize,
    /// The number of requests that writes have stopped waiting for. See `stream`.
    stalled: AtomicUsize,
    /// A random id of this process, which makes dirty versions unique.
    instance: u64,
    next_number: AtomicU64,
    /// The predecessor's files by number, kept until its handles have been reopened.
    inherited: Mutex<HashMap<u64, Arc<FileState>>>,
    /// Signalled once a successor has recovered its predecessor's renames and open files.
    resumed: Notify,
}

/// A writable directory tree on an object store. Reads through it include local changes.
#[derive(Clone)]
struct ObjectTree {
    core: Arc<Core>,
    /// Whether operations may already have been applied by a mount process that died.
    is_in_doubt: bool,
}

impl ObjectTree {
    /// Creates a tree for the directory `root`, which writes and reads through `interfaces`.
    ///
    /// `cache` holds metadata, and has the TTL of names. Background commits run in `tasks`, and
    /// `writes_back` enables them for every closed file. `owner` identifies the mount across
    /// takeovers.
    fn new(
        interfaces: (DynObjects, DynBackend),
        root: Bytes,
        space: Arc<StagingSpace>,
        cache: (Arc<AttributeCache>, Duration),
        tasks: &TaskGroup,
        writes_back: bool,
        owner: u64,
    ) -> ObjectTree {
        let (objects, backend) = interfaces;
        let (cache, ttl) = cache;
        let store = Arc::new(Store::new(objects, backend, root, owner));
        let entries = Arc::new(Entries::new(store.clone(), cache, ttl, space.clone()));
        let ledger = Arc::new(Ledger::new(store.clone()));
        let prepared = Arc::new(PreparedCopies::new(store.clone(), ledger.clone(), tasks.clone()));
        let written = Arc::new(WrittenFiles::new(space.clone()));
        let offers = Arc::new(Offers::new(written.clone(), space.clone(), tasks.clone()));
        let core = Core {
            renames: Renames {
                store: store.clone(),
                entries: entries.clone(),
                copies: prepared.clone(),
                offers: offers.clone(),
                abandoned: Notify::new(),
            },
            prepared,
            store,
            entries,
            ledger,
            files: Mutex::default(),
            rename_gate: RenameGate::default(),
            space,
            writeback: WritebackQueue::new(tasks.clone(), writes_back),
            conflicts: Default::default(),
            written,
            offers,
            replicas: OnceLock::new(),
            copies: AtomicUsize::new(0),
            stalled: AtomicUsize::new(0),
            instance: rand::random(),
            next_number: AtomicU64::new(1),
            inherited: Mutex::default(),
            resumed: Notify::new(),
        };
        ObjectTree { core: Arc::new(core), is_in_doubt: false }
    }
}

impl Core {
    /// Records a file's current state in the journal, or removes a record that nobody needs.
    fn record(&self, inner: &FileInner) {
        let Some(journal) = self.space.journal() else { return };
        if inner.is_dirty() || inner.is_removed() || inner.set_aside.is_some() {
            journal.record(inner)
        } else {
            journal.remove(inner.number)
        }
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
    let (dir, name) = split_prefix(key);
    (locator.slice(..dir.len()), efc_backend::names::encode(name, false).into_owned().into())
}

fn not_supported(what: &str) -> Error {
    Error::new(Kind::NotPermitted, format!("object stores have no {what}"))
}
