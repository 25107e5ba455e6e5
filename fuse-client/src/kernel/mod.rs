//! The interface to the kernel's FUSE driver, and the only module that uses the `fuser` crate.
//!
//! It mounts, runs the session's threads, adopts a running mount from an earlier process, and sends
//! notifications to the kernel. The rest of the crate implements [`FileSystem`] and sees only the
//! plain types in [`types`].
//!
//! `fuser` performs the INIT handshake and reads and decodes requests. [`reply`] writes the replies
//! directly to the descriptor, because `fuser` (as of 0.18) had no way to:
//!
//! - reply to a READ from several slices without copying,
//! - give names and attributes separate lifetimes in READDIRPLUS,
//! - encode times before 1970, or
//! - leave a request *unanswered*.
//!
//! The last point matters most. When another process takes the mount over, it gets exactly those
//! requests that were read but not answered.

mod adapter;
mod adopt;
mod backing;
mod block;
pub mod buffers;
mod conn;
mod duplicates;
mod encode;
mod features;
mod fusermount;
mod init;
mod interrupts;
mod metrics;
mod mount;
mod mountinfo;
mod notify;
mod readers;
mod relay;
mod reply;
mod requests;
mod session;
mod settings;
mod splice;
pub mod types;

pub use adopt::{Predecessor, adopt};
pub(crate) use block::mount_erofs;
pub use block::pin_mount_namespace;
pub use conn::{has_ended, write_notification};
pub use duplicates::{DuplicateRequestCache, ResendCounters};
pub use features::KernelFeatures;
pub use init::{INIT_RECORD_FORMAT, InitRecord};
pub(crate) use interrupts::is_killed;
pub use mount::{
    Mount, MountConfig, SIDECAR_SUBTYPE, Unmounted, abort_connection, check, detach_all, drop_thread_fds, serve, usage,
};
pub(crate) use mount::{efc_mounts, location_on_host};
pub use mountinfo::{MountInfo, parse_mountinfo};
pub(crate) use mountinfo::{VIEW, mounted_at, mounts_of};
pub use notify::{Notifier, NotifyOutcome};
pub use relay::NotifyRelay;
pub use reply::{DirReply, EncodedPage, ReadData, ReadReply, Reply, ReplyPayload, RoutableReply, XattrReply};
pub use session::{Drained, Ended, Session, SessionConfig};
pub use splice::{PipedReply, ReadId, close_idle_pipes};
pub use types::*;

use bytes::Bytes;
use std::sync::Arc;

/// A file system as the kernel sees it.
///
/// Methods run on the session's request threads and must not block for long. A method may keep
/// `reply` and complete it later from any thread. Dropping a reply without completing it sends EIO
/// and logs an error. The exception is a session that is draining for a handover, which leaves the
/// request to the next process.
///
/// The default methods implement a read-only mount. They refuse changes with EROFS and answer most
/// optional operations with ENOSYS, after which the kernel stops sending that operation.
#[allow(clippy::too_many_arguments, unused_variables)] // The arguments mirror the FUSE protocol.
pub trait FileSystem: Send + Sync + 'static {
    /// Returns the cache in which the file system records requests that must not run twice. The
    /// session stores their replies there and replays those that the previous mount process
    /// recorded.
    fn duplicates(&self) -> Option<Arc<DuplicateRequestCache>> {
        None
    }

    /// Receives the session before its first request.
    ///
    /// Requests pile up during a takeover, so a successor gets them at once. Without the session,
    /// it would take the close of a killed writer for a normal one, and publish half a checkpoint.
    fn attach(&self, session: &Arc<Session>) {}

    /// Looks up `name` in the directory `parent`. For a missing name, reply with ENOENT, which the
    /// kernel does not cache, or with an entry for node 0, which it does.
    fn lookup(&self, ctx: &Caller, parent: u64, name: &[u8], reply: Reply<EntryOut>);

    /// Subtracts `count` from the lookup count of `node`. This request has no reply and is never
    /// resent.
    fn forget(&self, node: u64, count: u64);

    /// Gets the attributes of a node.
    fn getattr(&self, ctx: &Caller, node: u64, reply: Reply<AttrOut>);

    /// Reads the target of a symbolic link.
    fn readlink(&self, ctx: &Caller, node: u64, reply: Reply<Bytes>);

    /// Opens a file. After ENOSYS, the kernel stops sending OPEN and RELEASE for this mount. It
    /// then reads files with handle 0 and keeps their cached pages.
    fn open(&self, ctx: &Caller, node: u64, flags: i32, reply: Reply<OpenOut>);

    /// Reads the range `at`. A short reply indicates the end of the file.
    fn read(&self, ctx: &Caller, node: u64, fh: u64, at: ReadAt, reply: ReadReply);

    /// Releases a handle after its last close. Errors do not reach the application.
    fn release(&self, ctx: &Caller, node: u64, fh: u64, flags: i32, reply: Reply<()>) {
        reply.ok(());
    }

    /// Handles the close of one descriptor that refers to `fh`.
    fn flush(&self, ctx: &Caller, node: u64, fh: u64, lock_owner: u64, reply: Reply<()>) {
        reply.error(Errno::ENOSYS);
    }

    /// Finds another owner's lock that conflicts with `range`.
    fn getlk(&self, ctx: &Caller, node: u64, fh: u64, owner: u64, range: LockRange, reply: Reply<LockOut>) {
        reply.error(Errno::ENOSYS);
    }

    /// Locks or unlocks a range for `owner`. If `wait` is set, waits for conflicting locks.
    fn setlk(&self, ctx: &Caller, node: u64, fh: u64, owner: u64, range: LockRange, wait: bool, reply: Reply<()>) {
        reply.error(Errno::ENOSYS);
    }

    /// Opens a directory. After ENOSYS, the kernel stops sending OPENDIR and caches directory
    /// entries until they are invalidated.
    fn opendir(&self, ctx: &Caller, node: u64, flags: i32, reply: Reply<OpenOut>);

    /// Fills a page with directory entries, starting at `offset`. The offset is 0 or the
    /// `next_offset` of an earlier entry. An empty page marks the end. With READDIRPLUS,
    /// each entry except `.` and `..` counts as a lookup.
    fn readdir(&self, ctx: &Caller, node: u64, fh: u64, offset: u64, reply: DirReply);

    /// Releases a directory handle after its last close.
    fn releasedir(&self, ctx: &Caller, node: u64, fh: u64, reply: Reply<()>) {
        reply.ok(());
    }

    /// Takes a list of what the caller will read below the directory that `fh` has open.
    fn announce(&self, ctx: &Caller, node: u64, fh: u64, list: Bytes, reply: Reply<IoctlOut>) {
        reply.error(Errno::ENOTTY);
    }

    /// Answers a [`crate::questions::Question`] about an open file or directory.
    fn ask(&self, node: u64, question: Bytes, reply: Reply<IoctlOut>) {
        reply.error(Errno::ENOTTY);
    }

    /// Flushes a directory to stable storage. SYNCFS arrives as a flush of the root with the handle
    /// 0. The kernel treats ENOSYS as success.
    fn fsyncdir(&self, ctx: &Caller, node: u64, fh: u64, datasync: bool, reply: Reply<()>) {
        reply.error(Errno::ENOSYS);
    }

    /// Gets the size and usage of the file system.
    fn statfs(&self, ctx: &Caller, node: u64, reply: Reply<StatfsOut>);

    /// Gets the value of an extended attribute. Applications see ENOSYS as EOPNOTSUPP.
    fn getxattr(&self, ctx: &Caller, node: u64, name: &[u8], reply: XattrReply) {
        reply.error(Errno::ENOSYS);
    }

    /// Lists the names of the extended attributes, each terminated by NUL.
    fn listxattr(&self, ctx: &Caller, node: u64, reply: XattrReply) {
        reply.error(Errno::ENOSYS);
    }

    /// Handles SEEK_DATA and SEEK_HOLE. After ENOSYS, the kernel assumes that files have no holes.
    fn lseek(&self, ctx: &Caller, node: u64, fh: u64, offset: i64, whence: i32, reply: Reply<LseekOut>) {
        reply.error(Errno::ENOSYS);
    }

    /// Flushes a file to stable storage. The kernel treats ENOSYS as success.
    fn fsync(&self, ctx: &Caller, node: u64, fh: u64, datasync: bool, reply: Reply<()>) {
        reply.error(Errno::ENOSYS);
    }

    /// Changes attributes.
    fn setattr(&self, ctx: &Caller, node: u64, set: &SetAttr, reply: Reply<AttrOut>) {
        reply.error(Errno::EROFS);
    }

    /// Creates a regular or special file.
    fn mknod(
        &self,
        ctx: &Caller,
        parent: u64,
        name: &[u8],
        mode: u32,
        owner: Owner,
        rdev: u32,
        reply: Reply<EntryOut>,
    ) {
        reply.error(Errno::EROFS);
    }

    /// Creates a directory.
    fn mkdir(&self, ctx: &Caller, parent: u64, name: &[u8], mode: u32, owner: Owner, reply: Reply<EntryOut>) {
        reply.error(Errno::EROFS);
    }

    /// Removes a file.
    fn unlink(&self, ctx: &Caller, parent: u64, name: &[u8], reply: Reply<()>) {
        reply.error(Errno::EROFS);
    }

    /// Removes a directory.
    fn rmdir(&self, ctx: &Caller, parent: u64, name: &[u8], reply: Reply<()>) {
        reply.error(Errno::EROFS);
    }

    /// Creates a symbolic link `name` that points to `target`.
    fn symlink(&self, ctx: &Caller, parent: u64, name: &[u8], target: &[u8], owner: Owner, reply: Reply<EntryOut>) {
        reply.error(Errno::EROFS);
    }

    /// Renames an entry. `flags` has the same meaning as in `renameat2(2)`.
    fn rename(
        &self,
        ctx: &Caller,
        parent: u64,
        name: &[u8],
        new_parent: u64,
        new_name: &[u8],
        flags: u32,
        reply: Reply<()>,
    ) {
        reply.error(Errno::EROFS);
    }

    /// Creates a hard link to `node`.
    fn link(&self, ctx: &Caller, node: u64, new_parent: u64, new_name: &[u8], reply: Reply<EntryOut>) {
        reply.error(Errno::EROFS);
    }

    /// Creates and opens a file.
    fn create(
        &self,
        ctx: &Caller,
        parent: u64,
        name: &[u8],
        mode: u32,
        owner: Owner,
        flags: i32,
        reply: Reply<CreateOut>,
    ) {
        reply.error(Errno::EROFS);
    }

    /// Writes `data` at `at.offset`.
    fn write(&self, ctx: &Caller, node: u64, fh: u64, at: WriteAt, data: Bytes, reply: Reply<WriteOut>) {
        reply.error(Errno::EROFS);
    }

    /// Sets an extended attribute. `flags` has the same meaning as in `setxattr(2)`.
    fn setxattr(&self, ctx: &Caller, node: u64, name: &[u8], value: &[u8], flags: i32, reply: Reply<()>) {
        reply.error(Errno::EROFS);
    }

    /// Removes an extended attribute.
    fn removexattr(&self, ctx: &Caller, node: u64, name: &[u8], reply: Reply<()>) {
        reply.error(Errno::EROFS);
    }

    /// Reserves or frees space. `mode` has the same meaning as in `fallocate(2)`.
    fn fallocate(&self, ctx: &Caller, node: u64, fh: u64, offset: u64, length: u64, mode: i32, reply: Reply<()>) {
        reply.error(Errno::EROFS);
    }

    /// Copies data between two open files. `from` and `to` are `(node, handle, offset)`.
    fn copy_file_range(
        &self,
        ctx: &Caller,
        from: (u64, u64, u64),
        to: (u64, u64, u64),
        length: u64,
        reply: Reply<WriteOut>,
    ) {
        reply.error(Errno::EROFS);
    }
}
