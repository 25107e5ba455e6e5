//! The interface through which the file system changes an origin.
//!
//! A [`ChangeLog`] decides when a change reaches the origin. The default methods suit a log that
//! holds nothing back, such as [`WriteThrough`].

use crate::inodes::Inode;
use crate::journal::Journal;
use crate::users::Users;
use crate::validity::Stamp;
use crate::{Keeper, MemoryShares};
use async_trait::async_trait;
use bytes::Bytes;
use efc_backend::tree::{Change, DynTree, NewNode, OpenFile, RenameMode};
use efc_client::peers::Peers;
use efc_common::amount::Amount;
use efc_common::node::{Node, Time};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::state::Checkpoint;
use std::collections::HashMap;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The ways in which an origin differs from a local file system. The operations must compensate for
/// them.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Quirks {
    /// Only its key identifies a file. Its id can change, and renaming a directory moves its keys
    /// one by one.
    pub identifies_by_key: bool,
    /// Others see a file's changes only once it is flushed, so it matters whose close does that.
    pub publishes_on_close: bool,
    /// Creating a name that exists, or removing one that does not, may succeed.
    pub ignores_name_conflicts: bool,
    /// A new file brings its missing ancestors into existence.
    pub implies_directories: bool,
    /// Versions do not depend on a clock, so even two quick writes never share one.
    pub has_exact_versions: bool,
    /// Opening a file for writing fetches its attributes from the origin.
    pub refreshes_on_open: bool,
    /// Writes to a small file are deferred, so copying it by read and write is faster than waiting
    /// for a server-side copy.
    pub defers_small_files: bool,
    /// A request may take effect after the process that sent it has died.
    pub is_remote: bool,
}

/// Where the latest changes to an open file are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteState {
    /// The origin has them, but may not have made them durable.
    Sent,
    /// Only this mount has them, so a flush changes the origin.
    Dirty,
    /// The log sends them in the background (write-behind), under the lease that was held when they
    /// were made.
    Behind,
    /// The log has flushed them.
    Clean,
}

/// How far the writer of a dirty object has come. See `bucket/save.rs`.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SaveProgress {
    /// Whether a writer has begun the file empty, it is no log, and nothing of it is published.
    pub(crate) is_begun: bool,
    /// Whether it is also so large that flushes leave it alone.
    pub(crate) is_draft: bool,
    /// Whether it will replace an object that is not empty.
    pub(crate) has_former: bool,
    /// Whether it has only grown, and may be stored while it is open.
    pub(crate) is_log: bool,
}

impl SaveProgress {
    /// Returns whether a flush would replace a whole file with a part of a draft.
    pub(crate) fn protects_former(self) -> bool {
        self.is_draft && self.has_former
    }
}

/// Why a file cannot be written whole.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Failure {
    /// A write that would have reached the offset `end` has returned an error.
    Write { end: u64 },
    /// A signal has killed the writer.
    Killed,
    /// The `open` that has truncated the file never returned.
    Abandoned,
    /// The masters have ended the mount's session, so the job may have moved on to another node.
    SessionEnded,
    /// The mount ends, or has lost the file's descriptors.
    Stopped,
}

impl Failure {
    /// Completes the sentence "The file was not stored, because".
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Failure::Write { .. } => "a write to it has failed",
            Failure::Killed | Failure::Abandoned => "a signal has killed its writer",
            Failure::SessionEnded => "its mount has lost the session with the masters",
            Failure::Stopped => "its mount has stopped before it was closed",
        }
    }
}

/// A dirty file, which has changes that have not reached the origin yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Pending {
    /// The path relative to the mounted directory.
    pub path: Bytes,
    /// The file's size in bytes.
    pub bytes: u64,
    /// How many of them the origin lacks. An object lacks all until it is complete.
    pub unsent_bytes: u64,
    /// When the oldest of the changes was made, or inherited from the previous process.
    pub since: Option<Instant>,
    /// When the file was closed, if its changes have waited for that.
    pub closed_at: Option<Instant>,
    /// The error from the last failed flush.
    pub error: Option<String>,
    /// Whether the flush needs no further call.
    pub is_closed: bool,
    /// Whether workers on other hosts have the changes.
    pub is_replicated: bool,
}

impl Pending {
    /// Describes a change without data.
    pub(super) fn without_data(path: &[u8], error: Option<String>) -> Pending {
        Pending { path: Bytes::copy_from_slice(path), error, is_closed: true, ..Pending::default() }
    }
}

/// The closed files that a change waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ahead<'a> {
    /// The files above 1 MiB.
    Large,
    /// All files.
    All,
    /// The files whose keys have this prefix.
    Below(&'a [u8]),
}

/// Knows which objects have advisory locks, on any mount.
#[async_trait]
pub(crate) trait HeldLocks: Sync {
    /// Returns whether the file with this [`Overlay::lock_id`] may be locked. `None` stands for any
    /// file of the source.
    async fn is_locked(&self, id: Option<u64>) -> Result<bool>;
}

/// A request to rename an entry.
#[derive(Clone, Copy)]
pub(crate) struct Rename<'a> {
    /// The old directory and name.
    pub from: (&'a Bytes, &'a [u8]),
    /// The new directory and name.
    pub to: (&'a Bytes, &'a [u8]),
    /// What happens to an existing target.
    pub mode: RenameMode,
    /// Whether `from` was a directory when it was looked up. In an object store, a file can have
    /// the same name.
    pub is_dir: bool,
    /// Whether a previous process may already have made the request.
    pub is_in_doubt: bool,
    /// What the file may replace if it reaches the origin only later.
    pub replaces: Replaces,
    /// Notified when a directory that is being copied shows under its new name.
    pub shown: Option<&'a Notify>,
    /// The locks that the rename must not separate from their files.
    pub locks: Option<&'a dyn HeldLocks>,
}

/// What a dirty file may overwrite under its new name after a rename.
///
/// With write-back, the rename returns and its lease may be released before the file is uploaded.
/// Another strict mount can then write that name, and our late upload must not overwrite its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Replaces {
    /// Whatever it finds, because the mount promises no order among writers.
    Anything,
    /// Nothing, because the name is known to be free.
    Nothing,
    /// The file that has the name now.
    Current,
}

/// Takes the changes to one source, and owns those that the origin lacks.
#[async_trait]
pub(crate) trait ChangeLog: Lifecycle {
    /// Returns the tree that takes the changes, or `None` if the source is read-only.
    fn tree(&self) -> Option<DynTree>;

    /// Returns what the callers of that tree must allow for.
    fn quirks(&self) -> Quirks;

    /// Renames an entry, and calls `then` on success, before other operations on it resume.
    async fn rename_then(&self, rename: Rename<'_>, then: &(dyn for<'n> Fn(&'n Node) + Send + Sync)) -> Result<Node>;

    /// Returns the corrections to the origin's replies, if they can need any.
    fn as_overlay(&self) -> Option<Arc<dyn Overlay>> {
        None
    }

    /// Offers the log a change to acknowledge before the origin has it. The caller holds its
    /// leases, and the change is not in doubt. Returns the changed or new node, or `None` if the
    /// caller must send the change through the tree.
    ///
    /// # Errors
    /// Fails if the origin refuses earlier changes to the node.
    async fn offer(&self, _change: Proposal<'_>, _users: &Users) -> Result<Option<Node>> {
        Ok(None)
    }

    /// Reports that the origin has created the file `made` in `dir`, for the request `new`. The log
    /// compares the two, to learn whether it can predict the owner and mode of further files.
    fn note_created(&self, _dir: &Inode, _new: &NewNode, _made: &Node) {}

    /// Has [`LogOwner::stored`] called for an inode that was made from a node with changes.
    fn follow(&self, _inode: &Inode) {}

    /// Returns where the changes to one of the tree's open files are.
    fn content(&self, _file: &dyn OpenFile) -> WriteState {
        WriteState::Sent
    }

    /// Returns how far the writer of one of the tree's open files has come.
    fn progress(&self, _file: &dyn OpenFile) -> SaveProgress {
        SaveProgress::default()
    }

    /// Lets the next flush publish a file, even if it is a draft.
    async fn finish_save(&self, _file: &dyn OpenFile) {}

    /// Lets the object that a save replaces decide whether it is a log, if its own content does not
    /// show that yet.
    async fn settle_kind(&self, _file: &dyn OpenFile) {}

    /// Takes its name from a save, if this `failure` means that it must never be published.
    /// Returns the quota that this frees, which is negative if the former object takes more.
    async fn fail_save(&self, _file: &dyn OpenFile, _failure: Failure) -> Option<Amount> {
        None
    }

    /// Returns whether `version` stands for local content, and so means nothing to the origin.
    fn is_placeholder(&self, _version: &Bytes) -> bool {
        false
    }

    /// Returns whether the log has stored this `version` of a file, and still knows `range` of it
    /// better than the caches do. [`ChangeLog::read_written`] then reads it.
    fn remembers(&self, _locator: &Bytes, _version: &Bytes, _range: Range<u64>) -> bool {
        false
    }

    /// Reads a `range` within a file's `version`, from the origin where the log does not know it.
    async fn read_written(&self, _locator: &Bytes, _version: &Bytes, _range: Range<u64>) -> Result<Vec<Bytes>> {
        Err(Error::new(Kind::Unsupported, "this source remembers no content"))
    }

    /// Ensures that a directory exists even when it is empty. This matters only for
    /// object stores, where a directory otherwise vanishes with its last object.
    ///
    /// # Errors
    /// Returns the origin's error. It is not an error if the directory already exists or the access
    /// key may not create it.
    async fn keep_dir(&self, _dir: &Bytes) -> Result<()> {
        Ok(())
    }

    /// Opens a file for writing without asking the origin, if the log has stored it last. The
    /// caller must hold its exclusive lease.
    async fn reopen_own(&self, _locator: &Bytes) -> Result<Option<Arc<dyn OpenFile>>> {
        Ok(None)
    }

    /// Opens a new file if it reaches the origin only when it is flushed.
    async fn open_unflushed(&self, _new: &Node) -> Result<Option<Arc<dyn OpenFile>>> {
        Ok(None)
    }

    /// Does the part of a rename that other clients cannot see, and that therefore needs no lease.
    /// `file` is a locator and a size. Keep the result until the rename has ended.
    async fn prepare_rename(&self, _file: (&Bytes, u64), _to: (&Bytes, &[u8])) -> Option<Box<dyn Send + Sync>> {
        None
    }

    /// Returns the files with pending changes that may be in `dir`, each with its size.
    fn unflushed(&self, _dir: &Bytes) -> Vec<(Unflushed, u64)> {
        Vec::new()
    }

    /// Returns this mount's *order name*, if it keeps the order of write-back with other mounts. No
    /// file has that name. Another mount takes its lease to make this mount flush its closed files
    /// in a directory. See `ops/leases/flush.rs`.
    fn order_name(&self) -> Option<Bytes> {
        None
    }

    /// Returns whether `dir` has closed files that a recall of the order name would flush.
    fn has_closed(&self, _dir: &Bytes) -> bool {
        false
    }

    /// Flushes the `wanted` dirty files in `dir`, so that other mounts can see the changes.
    async fn flush(&self, _dir: &Bytes, _wanted: Wanted<'_>) -> Result<()> {
        Ok(())
    }

    /// Flushes the closed files that a change must not overtake. `own` is the directory and name of
    /// the file that the change makes, moves or removes, which need not be flushed under that name.
    async fn flush_ahead(&self, _ahead: Ahead<'_>, _own: Option<(Bytes, &[u8])>) -> Result<()> {
        Ok(())
    }

    /// Returns all dirty files, and the removals that the origin lacks.
    fn pending(&self) -> Vec<Pending> {
        Vec::new()
    }

    /// Returns what [`ChangeLog::take_refusal`] has yet to report. An unknown path is empty.
    fn lost(&self) -> Vec<Pending> {
        Vec::new()
    }

    /// Discards a dirty file's changes. The file reverts to the origin's version, or disappears if
    /// the origin has none. Fails with [`Kind::NotFound`] if the file has no local
    /// changes.
    async fn discard(&self, _path: &[u8]) -> Result<()> {
        Err(Error::new(Kind::NotFound, "this source is written through, so there are no local changes to discard"))
    }

    /// Detaches the file `name` from `dir` because another mount is about to remove or replace it.
    /// Open handles keep its content. Returns false if only the origin can keep that content.
    async fn detach_file(&self, _dir: &Bytes, _name: &[u8]) -> Result<bool> {
        Ok(false)
    }

    /// Waits until the origin has the deferred changes to a node, and to its entries if it is a
    /// directory.
    ///
    /// `is_doomed` means that the node is about to be unlinked or replaced. Changes that the origin
    /// refuses are then dropped, unless a marker or a removal waits for them. The call then also
    /// waits for the changes that a removal must not overtake.
    async fn flush_node(&self, _locator: &Bytes, _is_doomed: bool) -> Result<()> {
        Ok(())
    }

    /// Waits until the origin has the removals that [`ChangeLog::flush`] leaves out, or refuses
    /// them.
    async fn flush_removals(&self) -> Result<()> {
        Ok(())
    }

    /// Learns that the leases of the offered changes are ending. The log gives up those changes
    /// that could then destroy another mount's, or checks them before it sends them.
    fn lose_leases(&self) {}

    /// Fails once if the origin has refused an offered change, or if one of the closed `files` has
    /// lost its name or its changes.
    fn take_refusal(&self, _files: Ahead<'_>) -> Result<()> {
        Ok(())
    }
}

/// A name that is about to change, and what the mount knows about it under its lease.
pub(crate) struct KnownName<'a> {
    pub dir: &'a Inode,
    pub name: &'a Bytes,
    /// What has the name, if the kernel knows it.
    pub holder: Option<Arc<Inode>>,
    /// Whether the holder is open.
    pub is_open: bool,
    /// Whether nothing has the name.
    pub is_free: bool,
}

/// A change for [`ChangeLog::offer`].
pub(crate) enum Proposal<'a> {
    /// Creates a regular file that inherits no ACL.
    Create {
        at: KnownName<'a>,
        new: &'a NewNode,
    },
    /// `now` is the file before the write, if the caller has just fetched it.
    Write {
        inode: &'a Inode,
        file: &'a dyn OpenFile,
        now: Option<Node>,
        offset: u64,
        data: &'a Bytes,
    },
    SetAttr {
        inode: &'a Inode,
        change: &'a Change,
        has_writer: bool,
    },
    /// `is_empty` says that a directory is known to be empty. `found` is the result of a lookup
    /// that was just made.
    Remove {
        at: KnownName<'a>,
        is_dir: bool,
        is_empty: bool,
        found: Option<&'a Node>,
    },
    Rename {
        from: KnownName<'a>,
        to: KnownName<'a>,
        mode: RenameMode,
    },
}

/// The file system, as a [`ChangeLog`] sees it. Inodes are named by their ids, and may be gone.
pub(crate) trait LogOwner: Send + Sync {
    /// Returns whether the leases under which changes were taken still hold.
    fn has_leases(&self) -> bool;

    /// Reports that the origin has `node`. If it lacks no other change, `last_change` is the ctime
    /// that the log gave the last one.
    fn stored(&self, inode: u64, node: &Node, last_change: Option<Time>);

    /// Invalidates an inode and the directories at some locators, because a change has failed.
    fn outdate(&self, inode: u64, dirs: &[Bytes]);

    /// Makes other mounts drop what they have cached of an inode and of some directories, because a
    /// change has reached the origin after its lease had ended.
    fn recall(&self, inode: u64, dirs: &[Bytes]);

    /// Returns the path of an inode within the mount.
    fn path(&self, inode: u64) -> Option<String>;

    /// Like [`LogOwner::path`], for the directory at a locator.
    fn dir_path(&self, dir: &Bytes) -> Option<String>;
}

/// What a [`ChangeLog`] does when its process starts, takes over from another, or ends.
#[async_trait]
pub(crate) trait Lifecycle: Send + Sync + 'static {
    /// Adds the state that a successor needs to a checkpoint.
    fn checkpoint(&self, state: Checkpoint) -> Checkpoint {
        state
    }

    /// Starts to record pending changes in `journal`, and to leave their data with `keeper`. Also
    /// restores the predecessor's changes from its checkpoint and its staging files.
    ///
    /// Call this before making any change. Then call [`Lifecycle::resume`] for each inherited
    /// handle, and finally [`Lifecycle::finish_resume`].
    fn preserve(
        &self,
        _keeper: &Arc<dyn Keeper>,
        _journal: &Arc<Journal>,
        _before: (&Checkpoint, HashMap<u64, OwnedFd>),
    ) -> Result<()> {
        Ok(())
    }

    /// Recovers what dead mounts left at the origin, and starts the background work.
    async fn start(&self, _peers: &Peers, _has_predecessor: bool, _tasks: &TaskGroup) {}

    /// Starts to send offered changes. Call this once, before anything waits for them.
    fn begin(&self, _owner: Box<dyn LogOwner>) {}

    /// Lets `close` and `fsync` return once workers have replicas of the file. Call this before
    /// `resume`.
    fn replicate(&self, _how: super::Replication) {}

    /// Reopens the inherited file with this number. Returns `None` if the journal did not have it.
    fn resume(&self, _number: u64) -> Option<Arc<dyn OpenFile>> {
        None
    }

    /// Finishes or undoes a rename from the directory `from` to the directory `to` that the
    /// predecessor left half done.
    async fn recover_own_renames(&self, _from: &Bytes, _to: &Bytes) -> Result<()> {
        Ok(())
    }

    /// Finishes a takeover after all inherited handles have been reopened.
    ///
    /// A mount with leases sets `all`, to flush the inherited changes and wait briefly for them. If
    /// the leader changes at the same time, it does not know the inherited leases, and other mounts
    /// would miss those changes.
    ///
    /// A bucket's log leaves out large files. Without `all`, it flushes files only by write-back. A
    /// NAS's log always flushes everything.
    async fn finish_resume(&self, _all: bool) {}

    /// Takes the log's share of new budgets, and returns how the memory is divided.
    fn resize(&self, memory_bytes: u64, _staging_bytes: u64) -> MemoryShares {
        MemoryShares::of(memory_bytes, false)
    }

    /// Flushes all dirty files, and retries for as long as that makes progress.
    async fn flush_before_exit(&self) -> Result<()> {
        Ok(())
    }

    /// Tells the workers about the last changes.
    async fn report_before_exit(&self, _peers: &Peers) {}
}

/// A file with pending changes, as its log knows it.
pub(crate) enum Unflushed {
    /// By its name in the directory at hand.
    Name(Bytes),
    /// By its node id, which is 0 if the log does not know it.
    Inode(u64),
}

/// Selects some of those files.
pub(crate) type Wanted<'a> = &'a (dyn Fn(Unflushed) -> bool + Sync);

/// Corrects and completes what the origin says about names and attributes.
#[async_trait]
pub(crate) trait Overlay: Send + Sync + 'static {
    /// Returns the local changes that the origin's listing of `dir` may lack. `requested_at` is
    /// when that listing was requested. Each name maps to its current node, or to `None` if it has
    /// been removed.
    fn overlay(&self, dir: &Bytes, requested_at: Instant) -> Vec<(Bytes, Option<Node>)>;

    /// Like [`Overlay::overlay`], but for one name. The outer `None` means that the origin's reply
    /// needs no correction.
    fn find_overlay(&self, dir: &Bytes, name: &[u8], requested_at: Instant) -> Option<Option<Node>>;

    /// Waits while a rename of `dir` or one of its ancestors has left its entries incomplete.
    async fn wait_for_renames(&self, dir: &Bytes);

    /// Handles a rename hint for a directory. `locators` are the one that this mount knows, the one
    /// before the last rename, and the new one. If this mount has the directory as the inode
    /// `moved`, asks the origin to confirm the rename. If it does, redirects the open files below
    /// the directory and returns true.
    async fn follow_rename(&self, locators: [&Bytes; 3], moved: Option<&Inode>) -> Result<bool>;

    /// Redirects the open file at `from`, which another mount has renamed.
    async fn follow_file(&self, from: &Bytes, to: &Bytes);

    /// Returns what identifies an open file for advisory locks, on every mount and under all its
    /// later names. Fails with [`Kind::Stale`] if the file is gone.
    async fn lock_id(&self, file: &dyn OpenFile) -> Result<u64>;

    /// Returns the time before which listings of `dir` are entirely invalid, because it was
    /// replaced or the overlay has no room for its changes.
    fn replaced(&self, dir: &Bytes) -> Option<Instant>;

    /// Keeps the overlay's changes to `dir` from being evicted while the result lives. Evicting
    /// them would invalidate the listings that they correct.
    fn keep_changes(&self, dir: &Bytes) -> Arc<()>;

    /// Returns about how much memory the overlay takes, in bytes.
    fn bytes(&self) -> u64;

    /// Returns whether a listing that was requested at `requested_at` may show the directory `dir`
    /// although it has been removed or renamed.
    fn has_removed(&self, dir: &Bytes, requested_at: Instant) -> bool;

    /// Returns `node` with the attributes that listings omit: mode, owner, times and whether it is
    /// a symbolic link. `stamp` is the listing's, and comes back shortened if the attributes expire
    /// first. Returns `None` if this would need a request to the origin.
    fn complete_now(&self, node: &Node, stamp: Stamp) -> Option<(Node, Stamp)>;

    /// Fetches the attributes that [`Overlay::complete_now`] lacks. Fails with [`Kind::NotFound`]
    /// if the node no longer exists.
    async fn complete(&self, node: Node) -> Result<Node>;

    /// Invalidates the cached attributes of one node, because other mounts may change them.
    fn forget_attributes(&self, node: &Node);

    /// Invalidates the cached attributes of all nodes whose locators start with `prefix`. This
    /// includes the attributes that are being fetched, and those of open files.
    fn forget_attributes_below(&self, prefix: &Bytes);

    /// Invalidates cached state for the files in `dir`, or only for the file `name`, because other
    /// mounts may now change them.
    async fn forget(&self, dir: &Bytes, name: Option<&[u8]>);
}

/// Sends every change to the origin before it returns. A read-only source has no tree.
pub(super) struct WriteThrough(pub(super) Option<DynTree>);

impl Lifecycle for WriteThrough {}

#[async_trait]
impl ChangeLog for WriteThrough {
    fn tree(&self) -> Option<DynTree> {
        self.0.clone()
    }

    fn quirks(&self) -> Quirks {
        Quirks::default()
    }

    async fn rename_then(&self, rename: Rename<'_>, then: &(dyn for<'n> Fn(&'n Node) + Send + Sync)) -> Result<Node> {
        let tree = self.0.as_ref().ok_or_else(|| Error::new(Kind::Unsupported, "the mount is read-only"))?;
        let doubtful = if rename.is_in_doubt { tree.in_doubt() } else { None };
        doubtful.as_ref().unwrap_or(tree).rename(rename.from, rename.to, rename.mode).await.inspect(then)
    }
}
