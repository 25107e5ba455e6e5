//! What the file system needs from its user, whose cache it must keep correct.
//!
//! The user is normally a kernel, and the comments in this crate call it so. It caches names,
//! attributes and pages for as long as the answers allow, and cannot check them by itself.

use crate::lock::Descriptor;
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::{Error, Kind, Result};
use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::time::Duration;

/// A message that updates the kernel's caches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notification {
    /// Invalidates a node's attributes and, optionally, a range of its cached pages.
    InvalidateInode {
        /// The node id.
        node: u64,
        /// The start of the range. A negative value invalidates only the attributes.
        offset: i64,
        /// The length of the range in bytes. Zero means up to the end of the file.
        length: i64,
    },
    /// Makes the kernel look a name up again on its next use. Open files and mounts below the name
    /// are unaffected. The kernel locks the directory, so this waits for all in-flight changes in
    /// it. Requires [`Abilities::expires_names`].
    ExpireEntry {
        /// The node id of the directory.
        parent: u64,
        /// The name in that directory.
        name: Bytes,
    },
    /// Makes the kernel drop a name at once, so that it forgets the node with its last close. This
    /// detaches what is mounted on the name, and waits like [`Notification::ExpireEntry`].
    DropEntry {
        /// The node id of the directory.
        parent: u64,
        /// The name in that directory.
        name: Bytes,
    },
    /// Raises the size of a file, if the kernel knows a smaller one. This waits for the lock of the
    /// last page, but only after the size has changed.
    RaiseSize {
        /// The node id.
        node: u64,
        /// The size in bytes.
        size: u64,
    },
    /// Makes the kernel forget the nodes that are unused. It keeps open files, mount points, and
    /// directories with entries in use. Requires Linux 6.18.
    Prune {
        /// The node ids.
        nodes: Vec<u64>,
    },
}

/// What a downstream cache can do.
#[derive(Debug, Clone, Copy)]
pub struct Abilities {
    /// Whether it supports [`Notification::ExpireEntry`] (Linux 6.2).
    pub expires_names: bool,
    /// Whether it allows shared mappings of files that use direct I/O (Linux 6.6).
    pub maps_direct_files: bool,
    /// The unit in which it locks and invalidates data, in bytes.
    pub page_bytes: u32,
}

/// The system call with which a thread requests an advisory lock.
#[derive(Debug, PartialEq)]
pub enum Locking {
    /// A POSIX `fcntl` lock, which the process loses when it closes the file.
    Process(Descriptor),
    /// An `fcntl` lock that belongs to the open file description (OFD) with this descriptor.
    OpenFile(u32),
    /// A `flock` lock through this descriptor.
    Flock(u32),
}

/// What decides whether a file keeps its set-id bits when a caller changes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetIdRights {
    /// The caller has `CAP_FSETID`.
    Privileged,
    /// The caller is in the file's group.
    Member,
    /// Neither is known to be true.
    Unprivileged,
}

/// The close of one descriptor of a file that is open for writing.
#[derive(Debug, Clone)]
pub struct Closing {
    /// The thread that closes it.
    pub thread: u32,
    /// The file's inode number.
    pub ino: u64,
    /// Its size.
    pub bytes: u64,
    /// The process that has opened it.
    pub opener: u32,
    /// How long ago it was opened, if nobody has written it since. It may be meant for a child.
    pub unwritten_for: Option<Duration>,
}

/// Who still has a descriptor for writing a file after a close.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holders {
    /// Nobody was found.
    Nobody,
    /// The closing process has a duplicate.
    Closer,
    /// Another process has one, and may yet write or pass it on.
    Others,
    /// The processes cannot be seen.
    Unknown,
}

/// The cache and the callers that a file system serves.
///
/// The default methods describe a user that caches nothing, and `()` is such a user.
#[async_trait]
pub trait Downstream: Send + Sync + 'static {
    /// Returns `None` while there is no cache. The file system then sends no notifications.
    fn abilities(&self) -> Option<Abilities> {
        None
    }

    /// Queues a notification without waiting.
    ///
    /// # Errors
    /// Returns `Exhausted` if the queue is full, or any error of [`Downstream::notify`].
    fn try_notify(&self, _what: Notification) -> Result<()> {
        Ok(())
    }

    /// Waits up to `timeout` for the cache to apply a notification. The cache may in turn wait for
    /// the answers to its own requests.
    ///
    /// # Errors
    /// Returns `Timeout`, `Unsupported` for an unknown notification, or `Unavailable` if the cache
    /// is gone.
    async fn notify(&self, _what: Notification, _timeout: Duration) -> Result<()> {
        Ok(())
    }

    /// Returns whether the cache still refers to `node`. This must not wait.
    ///
    /// # Errors
    /// Fails if the cache cannot be asked.
    fn holds(&self, _node: u64) -> Result<bool> {
        Ok(true)
    }

    /// Makes the cache find a directory that another mount has moved to `path`, which is relative
    /// to the root. This must not wait. It calls `rename` while it holds the new parent, and then
    /// looks the path up.
    fn follow_rename(&self, _path: PathBuf, _rename: Box<dyn FnOnce() + Send>) {}

    /// Returns whether the cache may support [`Downstream::open_backing`].
    fn passes_through(&self) -> bool {
        false
    }

    /// Registers a file that the cache can read by itself, and returns its id, which is never 0.
    /// The id outlives this process.
    ///
    /// # Errors
    /// Fails if the cache refuses the file.
    fn open_backing(&self, _file: BorrowedFd<'_>) -> Result<u32> {
        Err(Error::new(Kind::Unsupported, "nothing can read a backing file"))
    }

    /// Forgets an id. Files that were opened with it stay readable.
    fn close_backing(&self, _id: u32) {}

    /// Returns the directories that are mounted on their own, as paths below the source's top. One
    /// that contains another comes first.
    fn bound_directories(&self) -> std::sync::Arc<[PathBuf]> {
        Default::default()
    }

    /// Returns the user of a calling thread on the host, or `None` if that is unknown.
    fn uid_of(&self, _thread: u32) -> Option<u32> {
        None
    }

    /// Returns the process of a calling thread, or `None` if that is unknown.
    fn process_of(&self, _thread: u32) -> Option<u32> {
        None
    }

    /// Returns the UIDs of the Kubernetes pods in which a calling thread runs. Pods can be nested.
    fn pods_of(&self, _thread: u32) -> Vec<String> {
        Vec::new()
    }

    /// Returns whether two calling threads belong to one process, or `None` if that is unknown.
    fn is_same_process(&self, _one: u32, _other: u32) -> Option<bool> {
        None
    }

    /// Returns whether a thread is known to have received a fatal signal.
    fn is_killed(&self, _thread: u32) -> bool {
        false
    }

    /// Looks for the descriptors that remain after a close.
    async fn holders(&self, _closing: Closing) -> Holders {
        Holders::Unknown
    }

    /// Returns the rights of `thread` to keep the set-id bits of a file of the group `_gid`.
    fn set_id_rights(&self, _thread: u32, _gid: u32) -> SetIdRights {
        SetIdRights::Unprivileged
    }

    /// Returns whether `thread` is known to lack the rights of the owner `_uid`.
    fn lacks_owner_rights(&self, _thread: u32, _uid: u32) -> bool {
        false
    }

    /// Returns whether `thread` is known to wait inside a call that writes.
    async fn is_writing(&self, _thread: u32) -> bool {
        false
    }

    /// Returns whether `thread` is known to wait inside a call that opens a file.
    async fn is_opening(&self, _thread: u32) -> bool {
        false
    }

    /// Returns whether `thread` may wait inside a call that opens a file without creating it.
    async fn may_open_existing(&self, _thread: u32) -> bool {
        true
    }

    /// Returns whether `thread` is known to wait inside a call that may create the file it opens.
    async fn is_creating(&self, _thread: u32) -> bool {
        false
    }

    /// Returns whether `thread` is known to wait inside a call that gets an extended attribute.
    async fn is_getting_xattr(&self, _thread: u32) -> bool {
        false
    }

    /// Returns how `thread` has requested the lock for which it waits, or `None` if that is
    /// unknown.
    async fn locking(&self, _thread: u32) -> Option<Locking> {
        None
    }
}

impl Downstream for () {}
