//! The request and reply types of the [`super::FileSystem`] trait. They do not depend on `fuser`,
//! so the protocol layer can be replaced without changing any file system.

use efc_backend::tree::Change;

pub use efc_vfs::{AttrOut, Caller, CreateOut, EntryOut, LockRange, NodeAttr, OpenOut, ReadAt, WriteAt};

/// The node id of the root of every mount.
pub const ROOT_NODE: u64 = 1;

/// An error number as applications see it. It is always positive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Errno(pub i32);

impl Errno {
    /// No such file or directory.
    pub const ENOENT: Errno = Errno(libc::ENOENT);
    /// Input/output error.
    pub const EIO: Errno = Errno(libc::EIO);
    /// Permission denied.
    pub const EACCES: Errno = Errno(libc::EACCES);
    /// Not a directory.
    pub const ENOTDIR: Errno = Errno(libc::ENOTDIR);
    /// Is a directory.
    pub const EISDIR: Errno = Errno(libc::EISDIR);
    /// Invalid argument.
    pub const EINVAL: Errno = Errno(libc::EINVAL);
    /// Unsupported ioctl.
    pub const ENOTTY: Errno = Errno(libc::ENOTTY);
    /// Read-only file system.
    pub const EROFS: Errno = Errno(libc::EROFS);
    /// The buffer is too small.
    pub const ERANGE: Errno = Errno(libc::ERANGE);
    /// Not implemented. For many operations, this makes the kernel stop sending them.
    pub const ENOSYS: Errno = Errno(libc::ENOSYS);
    /// No such attribute.
    pub const ENODATA: Errno = Errno(libc::ENODATA);
    /// Not supported by this object.
    pub const EOPNOTSUPP: Errno = Errno(libc::EOPNOTSUPP);
    /// The handle refers to a file that no longer exists.
    pub const ESTALE: Errno = Errno(libc::ESTALE);
    /// Not on the same file system.
    pub const EXDEV: Errno = Errno(libc::EXDEV);
    /// No such device or address. For LSEEK, there is no data beyond the offset.
    pub const ENXIO: Errno = Errno(libc::ENXIO);

    /// Returns the symbolic name, such as `ENOENT`, for logs and metric labels.
    pub fn name(self) -> String {
        match nix::errno::Errno::from_raw(self.0) {
            nix::errno::Errno::UnknownErrno => format!("E{}", self.0),
            known => format!("{known:?}"),
        }
    }
}

/// The owner of a new file. On an idmapped mount, these are the caller's ids after mapping, which
/// the kernel sends only when a file is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    /// The user id.
    pub uid: u32,
    /// The group id.
    pub gid: u32,
    /// The creator's umask, which the kernel may not have applied.
    pub umask: u32,
}

/// Identifies the source to which a node belongs, since one mount can have several sources.
///
/// Each source numbers its own nodes from 1. In the ids that the kernel sees, the upper 16 bits
/// hold the space. Space 0 leaves numbers unchanged. It is used for a mount's only source, or for
/// the parent directories of several sources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct NodeSpace(pub u16);

impl NodeSpace {
    const SHIFT: u32 = 48;

    /// Splits a kernel node id into its space and the node's number within that space.
    pub fn split(node: u64) -> (NodeSpace, u64) {
        (NodeSpace((node >> Self::SHIFT) as u16), node & ((1 << Self::SHIFT) - 1))
    }

    /// Converts a number in this space to a kernel node id. Zero means "no node" and stays zero.
    /// It also converts inode numbers, which can have all 64 bits.
    pub fn node(self, id: u64) -> u64 {
        if id == 0 { 0 } else { (u64::from(self.0) << Self::SHIFT) ^ id }
    }
}

/// The reply to GETLK: the conflicting lock, or `F_UNLCK` if there is none.
pub type LockOut = LockRange;

/// The reply to STATFS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StatfsOut {
    /// The total size in units of `fragment_size`.
    pub blocks: u64,
    /// The number of free blocks.
    pub blocks_free: u64,
    /// The number of blocks available to unprivileged users.
    pub blocks_available: u64,
    /// The total number of inodes.
    pub files: u64,
    /// The number of free inodes.
    pub files_free: u64,
    /// The preferred I/O size in bytes.
    pub block_size: u32,
    /// The unit of the block counts in bytes.
    pub fragment_size: u32,
    /// The maximum length of a name in bytes.
    pub name_max: u32,
}

/// The reply to LSEEK: the resulting byte offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LseekOut(pub u64);

/// The reply to an IOCTL that returns 0, with the data for its caller.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IoctlOut(pub Vec<u8>);

/// The reply to WRITE and COPY_FILE_RANGE: the number of bytes written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteOut(pub u32);

/// The changes that SETATTR requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SetAttr {
    /// The new attributes.
    pub change: Change,
    /// The handle, if the call was made on an open file (ftruncate, fchmod).
    pub fh: Option<u64>,
}
