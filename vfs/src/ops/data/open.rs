//! Tracks the open file handles of a read-write mount.
//!
//! The kernel uses a handle from OPEN or CREATE until RELEASE. The handles of an inode share one
//! open file at the origin. While an inode has a writer, reads go directly to that file, because
//! every write creates a new version and cached data would never be reused.
//!
//! The table also tracks *silly-renamed* files, which were unlinked while open and keep a hidden
//! name until their last close. Handles and hidden names are journaled, so that a successor process
//! can restore them.

use super::writers::HandleUse;
use crate::LockTable;
use crate::inodes::{Dentry, Inode};
use crate::journal::Journal;
use crate::ops::leases::missed::Trail;
use bytes::Bytes;
use efc_backend::tree::OpenFile;
use efc_common::lock::LockFile;
use efc_common::user::{Actor, User};
use efc_common::{Error, Kind, Result};
use efc_proto::{convert, state};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard};
use tokio::time::Instant;

/// How a file is opened, and by whom.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Opening {
    /// `open(2)` flags.
    pub(crate) flags: i32,
    /// The id of the opening thread or its process, or 0 if the mount's pid namespace lacks it.
    pub(crate) by: u32,
    /// Whether I/O bypasses the kernel's page cache.
    pub(crate) direct: bool,
    /// The kernel's id for the request that opened the file.
    pub(crate) unique: u64,
}

impl Opening {
    /// Returns whether the file is opened for writing.
    pub(crate) fn writes(self) -> bool {
        self.flags & libc::O_ACCMODE != libc::O_RDONLY
    }

    /// Returns whether the file is opened for reading.
    pub(crate) fn reads(self) -> bool {
        self.flags & libc::O_ACCMODE != libc::O_WRONLY
    }

    /// Returns whether the file is opened for appending.
    pub(crate) fn appends(self) -> bool {
        self.writes() && self.flags & libc::O_APPEND != 0
    }

    /// Returns whether the kernel should send FLUSH on every close.
    ///
    /// A read-only handle would need FLUSH only to release POSIX locks. Few such handles are ever
    /// locked, so the mount detects their close by polling `/proc` instead. A process that is not
    /// visible in the mount's pid namespace cannot be polled and still needs FLUSH.
    pub(crate) fn needs_flush(self) -> bool {
        self.writes() || self.by == 0
    }

    /// Returns whether reads bypass the kernel's cached pages and file size.
    pub(crate) fn reads_directly(self) -> bool {
        self.direct && self.reads()
    }
}

/// A handle the kernel holds.
pub(crate) struct Handle {
    /// The handle number.
    pub(crate) fh: u64,
    /// The inode that was opened.
    pub(crate) inode: Arc<Inode>,
    /// How the file was opened, and by whom.
    pub(crate) opening: Opening,
    /// The open file at the origin.
    pub(crate) file: Arc<dyn OpenFile>,
    /// Who opened the file. The origin must check that user, whoever uses the handle.
    pub(crate) actor: Actor,
    /// Serializes appends to the inode, so that its size cannot change between the query and the
    /// write.
    pub(crate) append: Arc<tokio::sync::Mutex<()>>,
    /// Whether a write through this handle has failed.
    pub(crate) has_failed: AtomicBool,
    /// Who has written through this handle, if its file is an object.
    pub(crate) used: Arc<Mutex<HandleUse>>,
}

impl Handle {
    /// Returns whether the handle is open for writing.
    pub(crate) fn writes(&self) -> bool {
        self.opening.writes()
    }
}

/// The hidden location of a file that was unlinked while open. Without a name, the origin would
/// delete the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SillyRenamed {
    /// The locator of the directory.
    pub(crate) dir: Bytes,
    /// The hidden name in that directory.
    pub(crate) name: Bytes,
    /// Who may remove it, or `None` for the mount itself.
    pub(crate) user: Option<User>,
}

/// The state that all handles of one inode share.
struct OpenNode {
    handles: u32,
    writers: u32,
    direct_readers: u32,
    /// Whether a handle has used the page cache. Opening a file for direct I/O drops older pages.
    uses_pages: bool,
    file: Arc<dyn OpenFile>,
    writable: bool,
    append: Arc<tokio::sync::Mutex<()>>,
    hidden: Vec<SillyRenamed>,
    /// Hidden names that may exist, because the attempt to create them had an unknown outcome.
    maybe_hidden: Vec<SillyRenamed>,
    /// Whether the supervisor (the process that restarts the mount process) holds a descriptor of
    /// the file for a successor.
    kept: bool,
    /// How the masters know the file at this locator, once a lock on it has been asked for.
    lock_file: Option<(Bytes, LockFile)>,
    trail: Trail,
    /// When a handle was last opened although the file had been read before.
    reopened: Option<Instant>,
}

#[derive(Default)]
struct Tables {
    handles: foldhash::HashMap<u64, Arc<Handle>>,
    nodes: foldhash::HashMap<u64, OpenNode>,
    /// Maps request ids to the handles that the previous mount process opened, because the kernel
    /// may resend those open requests.
    opened_by: foldhash::HashMap<u64, u64>,
    /// The silly renames in flight, with their node ids. The renaming task is responsible for
    /// cleanup, even if the file is closed in the meantime.
    moving: Vec<(u64, SillyRenamed)>,
}

impl Tables {
    fn insert(&mut self, handle: Handle) {
        let write = handle.writes();
        let file = &handle.file;
        let node = self.nodes.entry(handle.inode.id).or_insert_with(|| OpenNode {
            handles: 0,
            writers: 0,
            direct_readers: 0,
            uses_pages: false,
            file: file.clone(),
            writable: write,
            append: handle.append.clone(),
            hidden: Vec::new(),
            maybe_hidden: Vec::new(),
            kept: false,
            lock_file: None,
            trail: Trail::default(),
            reopened: None,
        });
        if handle.inode.was_read() {
            node.reopened = Some(Instant::now());
        }
        node.handles += 1;
        node.uses_pages |= !handle.opening.direct;
        node.writers += u32::from(write);
        node.direct_readers += u32::from(handle.opening.reads_directly());
        if write && !node.writable {
            node.file = file.clone();
            node.writable = true;
        }
        let append = node.append.clone();
        self.handles.insert(handle.fh, Arc::new(Handle { append, ..handle }));
    }
}

/// The cleanup that is due after the last handle of an inode was closed.
#[derive(Debug, Default)]
pub(crate) struct Leftover {
    /// The hidden names to remove.
    pub(crate) hidden: Vec<SillyRenamed>,
    /// The node id, if the supervisor holds a descriptor that must be closed.
    pub(crate) kept: Option<u64>,
}

/// All handles of a mount.
pub(crate) struct OpenFiles {
    tables: Mutex<Tables>,
    /// Orders the opens and removals of each name, which goes by its parent's node id. A removal
    /// thus knows of every handle for which it must keep the file.
    names: LockTable<(u64, Bytes)>,
    journal: Option<Arc<Journal>>,
    /// The number of the next handle, for files and directories.
    pub(crate) next_handle: AtomicU64,
}

impl OpenFiles {
    /// Creates an empty table that records its changes in `journal`.
    pub(crate) fn new(journal: Option<Arc<Journal>>) -> OpenFiles {
        OpenFiles { tables: Mutex::default(), names: LockTable::default(), journal, next_handle: first_handle().into() }
    }

    /// Keeps this mount from removing or replacing a name until the result is dropped. Take this
    /// before [`ActiveState::following`](crate::inodes::ActiveState::following).
    pub(crate) async fn hold_up_removal(&self, at: Option<&Dentry>) -> Option<OwnedRwLockReadGuard<()>> {
        Some(self.names.of((at?.parent.id, at?.name.clone())).read_owned().await)
    }

    /// Makes the opens of `name` in `dir` wait until the result is dropped.
    pub(crate) async fn hold_up_opens(&self, dir: &Inode, name: &Bytes) -> OwnedRwLockWriteGuard<()> {
        self.names.of((dir.id, name.clone())).write_owned().await
    }

    /// Restores a handle of the previous mount process.
    ///
    /// A handle's journal record refers to its dirty file by [`OpenFile::number`], and `file` has a
    /// new number in this process. The handle is therefore journaled again. Otherwise the next
    /// successor would resolve the old number to the wrong file.
    pub(crate) fn restore(&self, handle: &state::Handle, inode: Arc<Inode>, file: Arc<dyn OpenFile>) {
        let state::Handle { fh, flags, by, direct, unique, .. } = *handle;
        let actor = convert::actor_from_wire(handle.user.as_ref());
        self.insert(fh, inode, Opening { flags, by, direct, unique }, actor, file);
        let mut tables = self.tables.lock();
        tables.opened_by.insert(unique, fh);
        if let Some(restored) = tables.handles.get(&fh) {
            *restored.used.lock() = HandleUse::inherited(by);
        }
    }

    /// Restores a hidden name that the previous mount process created or was about to create.
    pub(crate) fn restore_silly_renamed(&self, hidden: &state::SillyRenamed) {
        if let Some(node) = self.tables.lock().nodes.get_mut(&hidden.node) {
            node.hidden.push(hidden.into());
        }
    }

    /// Returns the handle that the previous mount process opened for request `unique`.
    pub(crate) fn opened_by(&self, unique: u64) -> Option<Arc<Handle>> {
        let t = self.tables.lock();
        t.handles.get(t.opened_by.get(&unique)?).cloned()
    }

    /// Returns the journal records for all handles and hidden names.
    pub(crate) fn checkpoint(&self) -> (Vec<state::Handle>, Vec<state::SillyRenamed>) {
        let t = self.tables.lock();
        let handles = t.handles.values().map(|h| wire(h)).collect();
        let hidden = t.nodes.iter().flat_map(|(node, n)| n.hidden.iter().chain(&n.maybe_hidden).map(|p| p.wire(*node)));
        (handles, hidden.chain(t.moving.iter().map(|(node, p)| p.wire(*node))).collect())
    }

    /// Returns the inode's open file for use by a new handle, if it allows the required access.
    pub(crate) fn share(&self, node: u64, write: bool) -> Option<Arc<dyn OpenFile>> {
        let t = self.tables.lock();
        t.nodes.get(&node).filter(|n| n.writable || !write).map(|n| n.file.clone())
    }

    /// Adds a handle. If it is the inode's first writer, `file` becomes the inode's shared file.
    pub(crate) fn insert(&self, fh: u64, inode: Arc<Inode>, opening: Opening, actor: Actor, file: Arc<dyn OpenFile>) {
        let has_failed = AtomicBool::new(false);
        let used = Arc::new(Mutex::new(HandleUse::opened_by(opening.by)));
        let handle = Handle { fh, inode, opening, file, actor, append: Arc::default(), has_failed, used };
        self.change(|t, journal| {
            if let Some(journal) = journal {
                journal.opened(&wire(&handle));
            }
            t.insert(handle);
        });
    }

    /// Makes all handles of an inode use `file` from now on.
    pub(crate) fn replace(&self, node: u64, file: Arc<dyn OpenFile>) {
        self.change(|t, journal| {
            for handle in t.handles.values_mut().filter(|h| h.inode.id == node) {
                let inode = handle.inode.clone();
                let append = handle.append.clone();
                let actor = handle.actor.clone();
                let has_failed = handle.has_failed.load(Relaxed).into();
                let used = handle.used.clone();
                *handle = Arc::new(Handle { inode, append, actor, file: file.clone(), has_failed, used, ..**handle });
                if let Some(journal) = journal {
                    journal.opened(&wire(handle));
                }
            }
            if let Some(shared) = t.nodes.get_mut(&node) {
                shared.file = file;
            }
        });
    }

    /// Runs a journaled change with the tables locked.
    fn change<T>(&self, change: impl FnOnce(&mut MutexGuard<'_, Tables>, Option<&Journal>) -> T) -> T {
        let _changing = self.journal.as_ref().map(|j| j.changing());
        change(&mut self.tables.lock(), self.journal.as_deref())
    }

    /// Returns the handle with number `fh`.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] if the handle is not open.
    pub(crate) fn get(&self, fh: u64) -> Result<Arc<Handle>> {
        let t = self.tables.lock();
        t.handles.get(&fh).cloned().ok_or_else(|| Error::new(Kind::Stale, "unknown file handle"))
    }

    /// Returns the open file if operations must go through it, because the inode has a writer or
    /// was unlinked.
    pub(crate) fn direct(&self, inode: &Inode) -> Option<Arc<dyn OpenFile>> {
        let t = self.tables.lock();
        let node = t.nodes.get(&inode.id)?;
        (node.writers > 0 || !node.hidden.is_empty() || inode.is_nameless()).then(|| node.file.clone())
    }

    /// Returns the number of hidden names of an inode, which its reported link count must exclude.
    pub(crate) fn hidden_names(&self, node: u64) -> u32 {
        self.tables.lock().nodes.get(&node).map_or(0, |n| n.hidden.len() as u32)
    }

    /// Returns the locators of the silly-rename directories that may contain this mount's open
    /// files, each with its user.
    pub(crate) fn silly_dirs(&self) -> HashMap<Bytes, Option<User>> {
        let t = self.tables.lock();
        let hidden = t.nodes.values().flat_map(|n| n.hidden.iter().chain(&n.maybe_hidden));
        hidden
            .chain(t.moving.iter().map(|(_, p)| p))
            .filter(|p| p.is_in_silly_dir())
            .map(|p| (p.dir.clone(), p.user.clone()))
            .collect()
    }

    /// Returns whether an open file has a hidden name in `dir`.
    pub(crate) fn hides_in(&self, dir: &Bytes) -> bool {
        self.tables.lock().nodes.values().flat_map(|n| n.hidden.iter().chain(&n.maybe_hidden)).any(|p| p.dir == *dir)
    }

    /// Returns all open inodes.
    pub(crate) fn inodes(&self) -> Vec<Arc<Inode>> {
        let t = self.tables.lock();
        let mut seen = HashSet::new();
        t.handles.values().filter(|h| seen.insert(h.inode.id)).map(|h| h.inode.clone()).collect()
    }

    /// Returns the open inodes whose place is unknown.
    pub(crate) fn lost(&self) -> Vec<Arc<Inode>> {
        let t = self.tables.lock();
        let mut seen = HashSet::new();
        t.handles.values().filter(|h| h.inode.is_lost() && seen.insert(h.inode.id)).map(|h| h.inode.clone()).collect()
    }

    /// Returns the inode's open file, regardless of its access mode.
    pub(crate) fn any(&self, node: u64) -> Option<Arc<dyn OpenFile>> {
        self.tables.lock().nodes.get(&node).map(|n| n.file.clone())
    }

    /// Returns how the masters know an open file, if that was found under its current locator.
    pub(crate) fn lock_file(&self, inode: &Inode) -> Option<LockFile> {
        let (locator, file) = self.tables.lock().nodes.get(&inode.id)?.lock_file.clone()?;
        (locator == inode.locator()).then_some(file)
    }

    /// Remembers the result for [`OpenFiles::lock_file`] until the last close.
    pub(crate) fn set_lock_file(&self, node: u64, found: (Bytes, LockFile)) {
        if let Some(open) = self.tables.lock().nodes.get_mut(&node) {
            open.lock_file = Some(found);
        }
    }

    /// Runs `change` on what is known about the renames of a file, if it is open.
    pub(crate) fn with_trail<T>(&self, node: u64, change: impl FnOnce(&mut Trail) -> T) -> Option<T> {
        self.tables.lock().nodes.get_mut(&node).map(|open| change(&mut open.trail))
    }

    /// Returns one of the users who have the inode open.
    pub(crate) fn opener(&self, node: u64) -> Actor {
        let t = self.tables.lock();
        t.handles.values().find(|h| h.inode.id == node).map(|h| h.actor.clone()).unwrap_or_default()
    }

    /// Returns whether the inode is open for writing.
    pub(crate) fn has_writer(&self, node: u64) -> bool {
        self.tables.lock().nodes.get(&node).is_some_and(|n| n.writers > 0)
    }

    /// Returns whether the inode must keep standing for its present file, because that has a writer
    /// or a hidden name. Such a name would otherwise pass for one of the next file.
    pub(crate) fn is_bound(&self, node: u64) -> bool {
        let t = self.tables.lock();
        t.nodes.get(&node).is_some_and(|n| n.writers > 0 || !n.hidden.is_empty())
            || t.moving.iter().any(|(other, _)| *other == node)
    }

    /// Returns the inodes that are open for writing, with their open files.
    ///
    /// Each file is looked up in its turn. A caller that waits for one file must not keep the
    /// others beyond their close, because an open object stands for its key.
    pub(crate) fn writers(&self) -> impl Iterator<Item = (Arc<Inode>, Arc<dyn OpenFile>)> {
        let t = self.tables.lock();
        let mut seen = HashSet::new();
        let writers = t.handles.values().filter(|h| h.writes() && seen.insert(h.inode.id));
        let inodes = Vec::from_iter(writers.map(|h| h.inode.clone()));
        inodes.into_iter().filter_map(|inode| self.any(inode.id).map(|file| (inode, file)))
    }

    /// Returns all handles that are open for writing.
    pub(crate) fn all_writers(&self) -> Vec<Arc<Handle>> {
        self.tables.lock().handles.values().filter(|handle| handle.writes()).cloned().collect()
    }

    /// Returns the handles of an inode that are open for writing, if there are `at_least` so many.
    pub(crate) fn writers_of(&self, node: u64, at_least: u32) -> Vec<Arc<Handle>> {
        let tables = self.tables.lock();
        if tables.nodes.get(&node).is_none_or(|node| node.writers < at_least) {
            return Vec::new();
        }
        tables.handles.values().filter(|handle| handle.inode.id == node && handle.writes()).cloned().collect()
    }

    /// Returns whether any handle reads the inode with direct I/O.
    pub(crate) fn is_read_directly(&self, node: u64) -> bool {
        self.tables.lock().nodes.get(&node).is_some_and(|n| n.direct_readers > 0)
    }

    /// Returns whether the inode is open, and reads may be served from the page cache.
    pub(crate) fn uses_pages(&self, node: u64) -> bool {
        self.tables.lock().nodes.get(&node).is_some_and(|n| n.uses_pages)
    }

    /// Returns whether a handle that was opened after `time` may have got data from before it.
    pub(crate) fn was_reopened_since(&self, node: u64, time: Instant) -> bool {
        self.tables.lock().nodes.get(&node).is_some_and(|n| n.reopened > Some(time))
    }

    /// Returns whether the inode has an open handle.
    pub(crate) fn is_open(&self, node: u64) -> bool {
        self.tables.lock().nodes.contains_key(&node)
    }

    /// Records a hidden name before it is created. [`OpenFiles::finish_silly_rename`] must follow.
    pub(crate) fn begin_silly_rename(&self, node: u64, hidden: &SillyRenamed) {
        self.change(|t, journal| {
            t.moving.push((node, hidden.clone()));
            if let Some(journal) = journal {
                journal.silly_renamed(&hidden.wire(node));
            }
        });
    }

    /// Records a hidden name. Pass false for `is_there` if it is unknown whether the name exists,
    /// for example because creating it failed.
    ///
    /// Returns false if the file was closed in the meantime. The caller must then remove the name.
    pub(crate) fn finish_silly_rename(&self, node: u64, hidden: &SillyRenamed, is_there: bool) -> bool {
        let mut t = self.tables.lock();
        t.moving.retain(|(_, p)| p != hidden);
        let Some(n) = t.nodes.get_mut(&node) else { return false };
        let places = if is_there { &mut n.hidden } else { &mut n.maybe_hidden };
        places.push(hidden.clone());
        true
    }

    /// Records that the supervisor is about to get a descriptor of the inode. Returns false if the
    /// supervisor already has a descriptor or the inode is not open.
    pub(crate) fn keep(&self, node: u64) -> bool {
        self.tables.lock().nodes.get_mut(&node).is_some_and(|n| !std::mem::replace(&mut n.kept, true))
    }

    /// Removes and returns a handle. The [`Leftover`] is empty unless it was the inode's last
    /// handle.
    pub(crate) fn remove(&self, fh: u64) -> (Option<Arc<Handle>>, Leftover) {
        self.change(|t, journal| {
            let Some(handle) = t.handles.remove(&fh) else { return (None, Leftover::default()) };
            t.opened_by.remove(&handle.opening.unique);
            let id = handle.inode.id;
            let mut left = Leftover::default();
            if let Some(node) = t.nodes.get_mut(&id) {
                node.handles -= 1;
                node.writers -= u32::from(handle.writes());
                node.direct_readers -= u32::from(handle.opening.reads_directly());
                if node.handles == 0
                    && let Some(mut node) = t.nodes.remove(&id)
                {
                    node.hidden.append(&mut node.maybe_hidden);
                    left = Leftover { hidden: node.hidden, kept: node.kept.then_some(id) };
                }
            }
            if let Some(journal) = journal {
                journal.closed(fh);
            }
            (Some(handle), left)
        })
    }

    /// Journals that the hidden names of an inode have been removed.
    pub(crate) fn cleared(&self, node: u64) {
        if let Some(journal) = &self.journal {
            journal.unused(node);
        }
    }

    /// Returns the number of open handles.
    pub(crate) fn len(&self) -> usize {
        self.tables.lock().handles.len()
    }

    /// Returns whether no handle is open.
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl From<&state::SillyRenamed> for SillyRenamed {
    fn from(hidden: &state::SillyRenamed) -> SillyRenamed {
        let user = convert::actor_from_wire(hidden.user.as_ref()).user().cloned();
        SillyRenamed { dir: hidden.dir.clone(), name: hidden.name.clone(), user }
    }
}

impl SillyRenamed {
    fn wire(&self, node: u64) -> state::SillyRenamed {
        let user = convert::actor_to_wire(&self.user.clone().into());
        state::SillyRenamed { node, dir: self.dir.clone(), name: self.name.clone(), user }
    }
}

fn wire(handle: &Handle) -> state::Handle {
    let Opening { flags, by, direct, unique } = handle.opening;
    let dirty_file = handle.file.number();
    let user = convert::actor_to_wire(&handle.actor);
    state::Handle { fh: handle.fh, node: handle.inode.id, flags, by, direct, unique, dirty_file, user, backing: 0 }
}

/// Returns the first handle number, which is the current time in microseconds.
///
/// The kernel may still send RELEASE for any handle of a previous mount process, so those numbers
/// must not be reused. That process also counted up from its start time. It opened fewer than one
/// file per microsecond, so its counter never caught up with the clock.
fn first_handle() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(1)
}
