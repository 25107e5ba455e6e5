//! The metadata of files and directories, as reported by an origin (the backing NFS export, bucket
//! or directory).
//!
//! Backends produce these types, and workers pass them on to the FUSE client unchanged.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::{SystemTime, UNIX_EPOCH};

/// Type of a file-system object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileKind {
    /// A regular file or an object.
    File,
    /// A directory or a key prefix.
    Directory,
    /// A symbolic link.
    Symlink,
    /// A FIFO. This and the following kinds only exist in NFS and `file` sources. The kernel opens
    /// them without involving EFC.
    Fifo,
    /// A socket.
    Socket,
    /// A character device.
    CharDevice,
    /// A block device.
    BlockDevice,
}

impl FileKind {
    /// All kinds in declaration order. Messages and indexes store the position, so never reorder.
    pub const ALL: [FileKind; 7] =
        [Self::File, Self::Directory, Self::Symlink, Self::Fifo, Self::Socket, Self::CharDevice, Self::BlockDevice];
}

/// The set-user-id and set-group-id bits of a mode.
pub const SET_ID: u32 = 0o6000;

/// Starts the names of files that were removed while open. They never appear in listings.
pub const HIDDEN_PREFIX: &[u8] = b".efc-removed-";

/// Splits a key after its last slash, into the prefix of its directory and the rest.
pub fn split_prefix(key: &[u8]) -> (&[u8], &[u8]) {
    key.split_at(key.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1))
}

/// A timestamp relative to the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Time {
    /// Whole seconds, negative before the epoch.
    pub secs: i64,
    /// Nanoseconds to add to `secs`, less than one billion.
    pub nanos: u32,
}

impl Time {
    /// Returns the current time.
    pub fn now() -> Time {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Time { secs: i64::try_from(since.as_secs()).unwrap_or(i64::MAX), nanos: since.subsec_nanos() }
    }
}

/// POSIX attributes as stored at the origin.
///
/// Plain objects have no owner or mode. Those fields are then `None`, and the mount fills them in
/// from its options.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attr {
    /// The file type.
    pub kind: FileKind,
    /// The size in bytes. For a symbolic link, this is the length of the target. For a directory,
    /// it is the origin's value or 0.
    pub size: u64,
    /// Last access, if the origin keeps it.
    pub atime: Option<Time>,
    /// Last modification of the content.
    pub mtime: Time,
    /// Last change of the attributes. Equals `mtime` if the origin has no ctime.
    pub ctime: Time,
    /// Permission bits and set-id bits (0o7777), if the origin has them.
    pub mode: Option<u32>,
    /// Owner, if the origin has one.
    pub uid: Option<u32>,
    /// Group, if the origin has one.
    pub gid: Option<u32>,
    /// Number of hard links, or 1 if the origin does not report it.
    pub nlink: u32,
    /// The origin's inode number (the NFS fileid), or 0 if there is none.
    pub fileid: u64,
    /// Bytes of storage used. If the origin does not report this, `size` is shown instead.
    pub used: Option<u64>,
    /// The device number as a Linux `dev_t`, or 0 if this is not a device.
    pub rdev: u32,
    /// Whether these attributes come from a listing and may be incomplete. The origin may store a
    /// different owner, mode or times, and the file may really be a symbolic link.
    pub partial: bool,
    /// Whether an object's metadata holds extended attributes. Other origins never set this.
    #[serde(default)]
    pub has_xattrs: bool,
}

/// Returns whether a stored mode, or the lack of one, lets everybody read.
pub fn is_public_mode(mode: Option<u32>) -> bool {
    mode.is_none_or(|mode| mode & 0o444 == 0o444)
}

impl Attr {
    /// Returns whether an object is known to have no mode or ACL that keeps a reader out.
    pub fn is_public(&self) -> bool {
        is_public_mode(self.mode) && !self.has_xattrs && !self.partial
    }

    /// Returns the attributes of a file in an object store.
    pub fn object(size: u64, mtime: Time) -> Self {
        Attr {
            kind: FileKind::File,
            size,
            atime: None,
            mtime,
            ctime: mtime,
            mode: None,
            uid: None,
            gid: None,
            nlink: 1,
            fileid: 0,
            used: None,
            rdev: 0,
            partial: false,
            has_xattrs: false,
        }
    }

    /// Returns the attributes of a directory (a key prefix) in an object store.
    pub fn prefix(mtime: Time) -> Self {
        Attr { kind: FileKind::Directory, nlink: 2, ..Attr::object(0, mtime) }
    }
}

/// A file, directory or link as the origin describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The bytes with which the backend finds the node: an object key, an NFS file handle or an
    /// absolute path. They are opaque outside the backend, and at most [`LOCATOR_BYTES_MAX`] long.
    pub locator: Bytes,
    /// Bytes that change whenever the content changes. They are opaque outside the backend, at most
    /// [`VERSION_BYTES_MAX`] long, and empty for directories.
    ///
    /// Object stores derive them from the ETag, size and mtime. NFS and `file` sources use the
    /// fileid, ctime, mtime and size.
    pub version: Bytes,
    /// The attributes at the time of the origin's reply.
    pub attr: Attr,
}

impl Node {
    /// Updates a node from a listing with attributes that were fetched later. Another version
    /// replaces it altogether, because its kind and its mode say nothing about the listed bytes.
    pub fn with_attributes(self, fetched: Node) -> Node {
        if self.attr.kind != FileKind::Directory && fetched.version != self.version {
            return fetched;
        }
        Node { attr: Attr { size: self.attr.size, ..fetched.attr }, ..self }
    }
}

/// The maximum length of a locator. It allows a Linux path (4,096 bytes) below a source directory
/// whose own path is just as long. S3 keys are shorter (1,024 bytes).
pub const LOCATOR_BYTES_MAX: usize = 8192;
/// The maximum length of a version.
pub const VERSION_BYTES_MAX: usize = 256;

/// A directory entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The name that applications see. It is never empty, `.` or `..`, and contains no `/` or NUL.
    pub name: Bytes,
    /// The node that the name refers to. If the origin lists names only (no READDIRPLUS), the
    /// backend looks each one up.
    pub node: Node,
}

/// An upper bound on the timestamp granularity of an origin, with a margin for scheduling delays.
/// Linux NFS servers tick every 1 to 10 ms.
pub const TIMESTAMP_GRANULARITY_MAX: std::time::Duration = std::time::Duration::from_secs(1);

impl Node {
    /// Returns whether this is a file that cannot change without getting a new version. If versions
    /// are timestamps, a file can change unnoticed until the server's clock has ticked.
    pub fn is_stable(&self, has_timed_versions: bool) -> bool {
        let is_recent = || Time::now().secs.abs_diff(self.attr.ctime.secs) <= TIMESTAMP_GRANULARITY_MAX.as_secs();
        self.attr.kind == FileKind::File && !(has_timed_versions && is_recent())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_has_just_changed_on_a_nas_is_not_stable() {
        let mut node = Node { locator: "f".into(), version: "1".into(), attr: Attr::object(1, Time::now()) };
        assert!(!node.is_stable(true) && node.is_stable(false));
        node.attr.ctime.secs -= 2;
        assert!(node.is_stable(true));
    }
}
