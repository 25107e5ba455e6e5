//! The arguments and results of a file system's operations.

use efc_common::node::Time;
use std::time::Duration;

/// The most efficient size of a read or a write, in bytes.
pub const IO_BYTES: u32 = 1 << 20;

/// Starts the names under which a gateway keeps unfinished uploads. They are hidden like those of
/// removed files, unless a [`DirPage`] asks for them.
pub const UPLOAD_PREFIX: &str = ".efc-removed-upload";

/// Identifies a request and the process that made it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Caller {
    /// The caller's pid, or 0 if the caller is unknown.
    pub pid: u32,
    /// The request id, which must be unique. It stays the same when a new process takes over.
    pub unique: u64,
    /// Whether the kernel is resending a request that an earlier mount process did not answer. That
    /// process may have executed it.
    pub resent: bool,
    /// The caller's uid and gid, if the request states them.
    pub ids: Option<(u32, u32)>,
    /// The bits to clear in the mode of a new node, unless its directory has a default ACL.
    pub umask: u32,
}

/// Attributes of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NodeAttr {
    /// The inode number (`st_ino`).
    pub ino: u64,
    /// The size in bytes.
    pub size: u64,
    /// The allocated size in 512-byte units (`st_blocks`).
    pub blocks: u64,
    /// The time of the last access.
    pub atime: Time,
    /// The time of the last content change.
    pub mtime: Time,
    /// The time of the last attribute change.
    pub ctime: Time,
    /// Type and permission bits (`st_mode`).
    pub mode: u32,
    /// The number of hard links.
    pub nlink: u32,
    /// The owner's user id.
    pub uid: u32,
    /// The group id.
    pub gid: u32,
    /// The device number, if this is a device file.
    pub rdev: u32,
    /// The preferred I/O size in bytes (`st_blksize`).
    pub blksize: u32,
}

/// The result of a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct EntryOut {
    /// The node id. Zero marks a *negative* entry, which caches "no such name" for `entry_ttl`.
    pub node: u64,
    /// The node's attributes. They are ignored in a negative entry.
    pub attr: NodeAttr,
    /// How long the kernel may cache the name.
    pub entry_ttl: Duration,
    /// How long the kernel may cache the attributes.
    pub attr_ttl: Duration,
}

/// Attributes, and how long they are valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AttrOut {
    /// The node's attributes.
    pub attr: NodeAttr,
    /// How long the kernel may cache the attributes.
    pub ttl: Duration,
}

/// An open file or directory, and how the kernel must treat it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OpenOut {
    /// The handle for all later requests.
    pub fh: u64,
    /// Whether reads and writes must bypass the page cache.
    pub direct: bool,
    /// Whether the pages cached by earlier opens are still valid.
    pub keeps_pages: bool,
    /// Whether a close needs no flush.
    pub skips_flush: bool,
    /// If nonzero, the file that the kernel reads instead. See
    /// [`Downstream::open_backing`](crate::Downstream::open_backing).
    pub backing: u32,
}

/// A file that was created and opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CreateOut {
    /// The new directory entry.
    pub entry: EntryOut,
    /// The open file.
    pub open: OpenOut,
}

/// The parameters of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadAt {
    /// The offset of the first byte.
    pub offset: u64,
    /// The number of bytes to read.
    pub size: u32,
    /// Whether the read fills the page cache, in which case the pages stay locked until the reply.
    pub for_cache: bool,
}

/// The parameters of a write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WriteAt {
    /// The offset of the first byte.
    pub offset: u64,
    /// Whether the kernel is writing back pages that were changed through a memory mapping. It
    /// holds those pages until the write completes.
    pub from_cache: bool,
    /// Whether the data belongs at the end of the file. The flags of the OPEN do not tell, because
    /// `fcntl` can change `O_APPEND`, and a mapping ignores it.
    pub appends: bool,
    /// Whether the file has `O_SYNC`, `O_DSYNC` or `O_DIRECT`, so that a NAS must get the data now.
    pub is_sync: bool,
    /// The id with which the writer's process will close the file. Only direct writes have it.
    pub lock_owner: Option<u64>,
}

/// Receives one page of a directory's entries, which begin with `.` and `..`.
pub trait DirPage: Send + 'static {
    /// Returns whether entries should carry attributes. Each entry with a node id then counts as a
    /// lookup. Other entries have only an inode number and a file type.
    fn plus(&self) -> bool;

    /// Returns whether to include the names that start with [`UPLOAD_PREFIX`].
    fn shows_uploads(&self) -> bool {
        false
    }

    /// Returns whether an entry with this name fits in the page.
    fn fits(&self, name: &[u8]) -> bool;

    /// Adds an entry that fits. A listing resumes after it at `next_offset`.
    fn add(&mut self, name: &[u8], next_offset: u64, entry: &EntryOut);
}

/// Collects all names with their entries.
impl DirPage for Vec<(Vec<u8>, EntryOut)> {
    fn plus(&self) -> bool {
        true
    }

    fn fits(&self, _: &[u8]) -> bool {
        true
    }

    fn add(&mut self, name: &[u8], _: u64, entry: &EntryOut) {
        self.push((name.to_vec(), *entry));
    }
}

/// An advisory lock on a range of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LockRange {
    /// The offset of the first byte.
    pub start: u64,
    /// The offset of the last byte (inclusive).
    pub end: u64,
    /// `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
    pub kind: i32,
    /// The pid of the lock's holder, or 0 if it is unknown.
    pub pid: u32,
}

/// The reason why an advisory lock was not granted. These outcomes are not logged as failures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockRefusal {
    /// Another owner holds a conflicting lock.
    Held,
    /// Waiting would cause a deadlock.
    Deadlock,
    /// The waiting thread received a signal.
    Interrupted,
    /// The masters are unreachable, or there are too many locks.
    Unavailable,
}

/// The result of a lock request, or the reason why it was refused.
pub type LockResult<T> = Result<T, LockRefusal>;

/// The reply to STATFS.
#[derive(Debug, Clone, Copy)]
pub struct StatsOut {
    /// The capacity and the free space of the source, or of the node's volume.
    pub space: efc_backend::FsStats,
    /// How many bytes a new name in the directory may have.
    pub name_bytes_max: usize,
}
