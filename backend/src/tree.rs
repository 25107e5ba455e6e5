//! The write interface of origins that behave like a POSIX directory tree.
//!
//! The `nfs` and `file` backends implement [`Tree`] by writing through to the origin. Object store
//! backends offer [`crate::objects`] instead, on which a mount builds its own [`Tree`].
//!
//! Callers hold a lease, an exclusive right among EFC mounts, on whatever they change
//! (docs/design/leases.md). Only writers outside EFC can therefore change a directory concurrently.
//! Every call finishes within the source's `retry_timeout` option. Errors are final unless they are
//! marked [`efc_common::Retry::Later`].

use async_trait::async_trait;
use bytes::Bytes;
use efc_common::node::{Attr, FileKind, Node, SET_ID, Time};
use efc_common::{Error, Result};
use std::ops::Range;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

/// A description of a node to create.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewNode {
    /// The node's type and its type-specific data.
    pub kind: NewKind,
    /// The permission and set-id bits (0o7777), with the umask already applied. Ignored for
    /// symbolic links.
    pub mode: u32,
    /// The owner's user id. An NFS server may map the caller to another one.
    pub uid: u32,
    /// The group id. If the parent directory has the set-group-id bit, the node inherits the
    /// parent's group instead, and a new directory also inherits the bit.
    pub gid: u32,
}

impl NewNode {
    /// Returns the group and the mode that the node gets in a directory with the attributes
    /// `parent`.
    pub fn group_and_mode(&self, parent: &Attr) -> (u32, u32) {
        let inherits = parent.mode.unwrap_or(0) & libc::S_ISGID != 0;
        let bit = if inherits && self.kind == NewKind::Directory { libc::S_ISGID } else { 0 };
        let gid = if inherits { parent.gid.unwrap_or(self.gid) } else { self.gid };
        (gid, self.mode & 0o7777 | bit)
    }

    /// Returns what is left to set on a node that was created with the attributes `made`.
    pub(crate) fn lacking(&self, made: &Attr, parent: &Attr, sets_owner: bool) -> Change {
        let (gid, mode) = self.group_and_mode(parent);
        let has_mode = !matches!(self.kind, NewKind::Symlink(_));
        let uid = (sets_owner && made.uid != Some(self.uid)).then_some(self.uid);
        let gid = (sets_owner && made.gid != Some(gid)).then_some(gid);
        // A change of owner clears the set-id bits.
        let is_cleared = uid.or(gid).is_some() && mode & SET_ID != 0;
        Change {
            uid,
            gid,
            mode: (has_mode && (made.mode != Some(mode) || is_cleared)).then_some(mode),
            ..Change::default()
        }
    }
}

/// The type of a node to create.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NewKind {
    /// An empty regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link with this target.
    Symlink(Bytes),
    /// A FIFO.
    Fifo,
    /// A Unix domain socket.
    Socket,
    /// A character device with this device number (Linux `dev_t` encoding).
    CharDevice(u32),
    /// A block device with this device number.
    BlockDevice(u32),
}

impl NewKind {
    /// Returns whether `attr` has this type and this device number.
    pub(crate) fn describes(&self, attr: &Attr) -> bool {
        match self {
            NewKind::File => attr.kind == FileKind::File,
            NewKind::Directory => attr.kind == FileKind::Directory,
            NewKind::Symlink(_) => attr.kind == FileKind::Symlink,
            NewKind::Fifo => attr.kind == FileKind::Fifo,
            NewKind::Socket => attr.kind == FileKind::Socket,
            NewKind::CharDevice(n) => attr.kind == FileKind::CharDevice && attr.rdev == *n,
            NewKind::BlockDevice(n) => attr.kind == FileKind::BlockDevice && attr.rdev == *n,
        }
    }
}

/// A time to set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetTime {
    /// A specific time.
    At(Time),
    /// The current time on the origin's clock.
    Now,
}

/// The attributes to change. Fields that are `None` stay unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Change {
    /// Permission and set-id bits (0o7777).
    pub mode: Option<u32>,
    /// The owner's user id.
    pub uid: Option<u32>,
    /// The group id.
    pub gid: Option<u32>,
    /// The new size in bytes. The file is truncated, or extended with a hole.
    pub size: Option<u64>,
    /// Access time.
    pub atime: Option<SetTime>,
    /// Modification time.
    pub mtime: Option<SetTime>,
}

/// How `rename` treats an existing target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RenameMode {
    /// Replaces the target atomically, as POSIX requires.
    #[default]
    Replace,
    /// Fails with [`efc_common::Kind::AlreadyExists`]. NFSv3 cannot check this atomically, but the
    /// caller's lease makes it atomic among EFC clients.
    NoReplace,
    /// Swaps the source and the target. Fails with [`efc_common::Kind::Unsupported`] if the origin
    /// cannot do so.
    Exchange,
}

/// How `fallocate` changes a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Allocate {
    /// Reserves space for the range.
    Reserve {
        /// Keeps the file's size instead of growing it to the end of the range.
        keep_size: bool,
    },
    /// Frees the range, which then reads as zeros. The size does not change.
    PunchHole,
    /// Fills the range with zeros.
    Zero {
        /// Keeps the file's size instead of growing it to the end of the range.
        keep_size: bool,
    },
}

/// POSIX-style write access to an origin. It uses the same locators as [`crate::Backend`].
#[async_trait]
pub trait Tree: Send + Sync + 'static {
    /// Returns whether an [`OpenFile`] keeps working after its last name is removed. If not, the
    /// caller must silly-rename an open file (move it to a hidden name) instead of removing it.
    fn keeps_removed(&self) -> bool {
        false
    }

    /// Returns whether the origin may keep and report holes. If not, nothing is worth sending to it
    /// ahead of [`OpenFile::seek`] or [`OpenFile::allocate`].
    fn has_holes(&self) -> bool {
        false
    }

    /// Returns the locator of `name` in `dir`, or `None` if locators are not paths. This lets the
    /// caller reach a hard-linked file through another name after one name is removed.
    fn child(&self, dir: &Bytes, name: &[u8]) -> Option<Bytes> {
        let _ = (dir, name);
        None
    }

    /// Returns a view of this tree for crash recovery, or `None` if the tree has no such view. Use
    /// it to repeat calls that the crashed process may already have made.
    ///
    /// The view treats even the first attempt like a retry after a lost reply. If a name already
    /// exists or is already gone, the view checks whether the earlier call explains that. It also
    /// sets the owner and mode of a partly created node. The view cannot tell whether a
    /// [`RenameMode::Exchange`] has already happened, so it repeats the swap.
    fn in_doubt(&self) -> Option<DynTree> {
        None
    }

    /// Returns the directory `dir` as the latest change to its names has left it, if the origin's
    /// reply said so. This sends no request. Call it once, right after such a change.
    fn changed_dir(&self, _dir: &Bytes) -> Option<Node> {
        None
    }

    /// Creates `name` in `dir`. Fails with [`efc_common::Kind::AlreadyExists`] if the name exists.
    async fn create(&self, dir: &Bytes, name: &[u8], new: &NewNode) -> Result<Node>;

    /// Creates a hard link to `file` as `name` in `dir`. Returns the updated node, with the locator
    /// of the new name.
    async fn link(&self, file: &Bytes, dir: &Bytes, name: &[u8]) -> Result<Node>;

    /// Removes `name` from `dir`. Fails with `IsADirectory` or `NotADirectory` if the entry's type
    /// does not match `directory`.
    async fn remove(&self, dir: &Bytes, name: &[u8], directory: bool) -> Result<()>;

    /// Renames an entry. `from` and `to` are each a directory and a name. Returns the updated node,
    /// with the locator of the new name.
    async fn rename(&self, from: (&Bytes, &[u8]), to: (&Bytes, &[u8]), mode: RenameMode) -> Result<Node>;

    /// Changes attributes and returns the updated node. If the origin needs several steps, they run
    /// in the order size, owner, mode, times.
    async fn set_attr(&self, locator: &Bytes, change: &Change) -> Result<Node>;

    /// Sets an extended attribute or an ACL, with `flags` as in `setxattr(2)`. Fails with
    /// [`efc_common::Kind::Unsupported`] if the origin has no extended attributes.
    async fn set_xattr(&self, locator: &Bytes, name: &[u8], value: &[u8], flags: i32) -> Result<()>;

    /// Removes an extended attribute.
    async fn remove_xattr(&self, locator: &Bytes, name: &[u8]) -> Result<()>;

    /// Makes the names in the directory `dir` durable, or all changes if it is `None`. Origins that
    /// do so before they reply to a change have nothing to do.
    async fn sync(&self, _dir: Option<&[u8]>) -> Result<()> {
        Ok(())
    }

    /// Opens a regular file for reading, and also for writing if `write` is set. The file stays
    /// usable after a rename. For removal, see [`Tree::keeps_removed`].
    async fn open(&self, locator: &Bytes, write: bool) -> Result<Arc<dyn OpenFile>>;

    /// Opens a node of any type to change its attributes, and its content if `write` is set.
    ///
    /// Whoever may write a directory can put another node at a path. A local tree therefore fails
    /// with [`efc_common::Kind::Stale`] unless it finds the node that had the attributes `seen`.
    /// A directory may have got another owner, and on FUSE only its type is checked.
    async fn hold(&self, locator: &Bytes, _seen: &Attr, write: bool) -> Result<Arc<dyn OpenFile>> {
        self.open(locator, write).await
    }

    /// Rebuilds an open file from the [`OpenFile::descriptor`] of a previous process, which opened
    /// it as `locator`. Returns `None` if this tree does not use descriptors.
    fn reopen(&self, fd: OwnedFd, locator: &Bytes) -> Option<Arc<dyn OpenFile>> {
        let _ = (fd, locator);
        None
    }
}

/// Marks an error to show that the call was not executed. Either it was never sent, or the origin
/// reported that it did nothing.
pub(crate) fn unsent(e: Error) -> Error {
    if e.context("executed").is_some() { e } else { e.with("executed", "no") }
}

/// Returns whether the origin may have executed the failed call.
pub(crate) fn in_doubt(e: &Error) -> bool {
    e.retry() == efc_common::Retry::Later && e.context("executed") != Some("no")
}

/// A tree shared by many callers.
pub type DynTree = Arc<dyn Tree>;

/// An open file in a [`Tree`]. Calls may run concurrently. Returned nodes carry the locator with
/// which the file was opened.
#[async_trait]
pub trait OpenFile: Send + Sync + 'static {
    /// Reads the current content of `range`, stopping at the end of the file.
    async fn read(&self, range: Range<u64>) -> Result<Bytes>;

    /// Writes all of `data` at `offset` and returns the updated node. Other readers see the data
    /// once this returns. If the tree stages changes, other mounts see the data only after a flush.
    /// A crash of the origin can lose the data before the next [`OpenFile::sync`].
    async fn write(&self, offset: u64, data: Bytes) -> Result<Node>;

    /// Makes several writes, each an offset with its data, and makes them durable. They must not
    /// overlap, because they can run in any order. Returns the updated node.
    async fn write_durably(&self, writes: &[(u64, Bytes)]) -> Result<Node> {
        for (offset, data) in writes {
            self.write(*offset, data.clone()).await?;
        }
        self.sync(true).await
    }

    /// Makes all writes durable and returns the updated node. Fails if the origin has lost an
    /// earlier write.
    async fn sync(&self, data_only: bool) -> Result<Node>;

    /// Like [`OpenFile::sync`], for an application's call. It is enough that the writes are safe,
    /// even if the origin gets them later.
    async fn secure(&self, data_only: bool) -> Result<Node> {
        self.sync(data_only).await
    }

    /// Handles the close of one descriptor, with the close-to-open behaviour of kernel NFS clients.
    ///
    /// This flushes any writes that the origin would lose in a restart, and reports lost writes as
    /// an error. Returns the updated node if anything was flushed.
    async fn close(&self) -> Result<Option<Node>> {
        Ok(None)
    }

    /// Like [`OpenFile::close`], for a caller that can tell no program. An error that is reported
    /// only once stays for the other descriptors.
    async fn release(&self) -> Result<Option<Node>> {
        self.close().await
    }

    /// Returns whether the file's content matches the version in its node, so that reads may use
    /// the cache.
    fn is_clean(&self) -> bool {
        false
    }

    /// Returns the node that changes through this file would apply to, without asking the origin.
    /// Only trees that stage changes keep one.
    fn staged_node(&self) -> Option<Node> {
        None
    }

    /// Returns the file that [`Tree::open`] has found, if its locator is a path. A path can lead to
    /// another file than the one that the caller has looked up.
    fn opened_node(&self) -> Option<&Node> {
        None
    }

    /// Returns a descriptor that the next mount process can pass to [`Tree::reopen`]. Returns
    /// `None` if this tree needs no descriptors to reach unlinked files.
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    /// Returns an id that identifies the file across the processes of one mount, or 0 if only its
    /// locator identifies it.
    fn number(&self) -> u64 {
        0
    }

    /// Records whether the latest writer uses `O_APPEND`, so that it will probably keep growing.
    async fn expect_appends(&self, _appends: bool) {}

    /// Returns the current attributes. For an unlinked file, `nlink` is 0.
    async fn attr(&self) -> Result<Node>;

    /// Like [`Tree::set_attr`], but for the open file.
    async fn set_attr(&self, change: &Change) -> Result<Node>;

    /// Like [`Tree::set_xattr`] without flags, for a node from [`Tree::hold`].
    async fn set_xattr(&self, _name: &[u8], _value: &[u8]) -> Result<()> {
        Err(Error::new(efc_common::Kind::Unsupported, "this open file takes no extended attributes"))
    }

    /// Performs `fallocate(2)`, or fails with [`efc_common::Kind::Unsupported`] if the origin
    /// cannot.
    async fn allocate(&self, range: Range<u64>, how: Allocate) -> Result<Node>;

    /// Copies the range `from` of `source` to `offset` in this file, within the origin. Both files
    /// must belong to the same tree. Returns the number of bytes copied and the updated node.
    ///
    /// Fails with [`efc_common::Kind::Unsupported`] if the origin cannot copy. The caller then
    /// falls back to reading and writing.
    async fn copy(&self, source: &dyn OpenFile, from: Range<u64>, offset: u64) -> Result<(u64, Node)>;

    /// Returns the position of the next hole (if `hole` is set) or the next data, at or after
    /// `offset`.
    ///
    /// Fails with [`efc_common::Kind::NotFound`] if there is none, and with
    /// [`efc_common::Kind::Unsupported`] if the origin does not report holes.
    async fn seek(&self, offset: u64, hole: bool) -> Result<u64>;

    /// Returns `self` as `Any`, so that [`OpenFile::copy`] can downcast its source.
    fn as_any(&self) -> &dyn std::any::Any;
}
