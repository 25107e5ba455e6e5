//! Translates the callbacks of `fuser` into calls to [`FileSystem`]. This module contains no file
//! system logic.
//!
//! [`super::reply`] writes the replies, and then disposes of `fuser`'s own reply object (see
//! [`UnusedReply`]).

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use efc_backend::tree::{Change, SetTime};
use efc_common::node::Time;
use efc_common::span;
use fuser::{FileHandle, FileType, INodeNo, LockOwner, LockType, Mode, OpenFlags, SecurityContext, TimeOrNow, Whence};
use parking_lot::Mutex;
use tracing::debug_span;

use super::FileSystem;
use super::conn::Conn;
use super::init::{InitRecord, InitRequest};
use super::interrupts::Access;
use super::metrics::FuseOp;
use super::reply::{DirReply, PendingRequest, RESENT, ReadReply, Reply, UnusedReply, XattrReply};
use super::types::{Caller, Errno, LockRange, Owner, ReadAt, SetAttr, WriteAt};

/// The `ioctl` command `_IOC(_IOC_WRITE, 0xEF, 0xC0, length)`, without the length of its list.
const ANNOUNCE: u32 = 0x4000_efc0;
const IOCTL_SIZE_BITS: u32 = 0x3fff << 16;

/// Implements `fuser::Filesystem` on top of a [`FileSystem`].
pub(super) struct Adapter {
    pub(super) fs: Arc<dyn FileSystem>,
    pub(super) conn: Arc<Conn>,
    pub(super) want: InitRequest,
    /// The result of the INIT handshake, which the session reads once the handshake is complete.
    pub(super) agreed: Arc<Mutex<Option<InitRecord>>>,
    /// Whether the pids in requests can be looked up in this process's `/proc`.
    pub(super) sees_callers: bool,
}

impl Adapter {
    /// Returns `pid`, or 0 if this process cannot look up callers.
    fn visible_pid(&self, pid: u32) -> u32 {
        if self.sees_callers { pid } else { 0 }
    }

    /// Runs one operation on `node`.
    fn run(
        &self,
        req: &fuser::Request,
        op: FuseOp,
        node: INodeNo,
        reply: impl Send + Sync + 'static,
        call: impl FnOnce(&dyn FileSystem, &Caller, PendingRequest) + Send + 'static,
    ) {
        self.run_on(req, Access { op, nodes: [node.0, 0] }, None, reply, call);
    }

    /// Runs one operation that adds a name to `parent`. `other` is a further node that it uses.
    fn add_name(
        &self,
        req: &fuser::Request,
        (op, other): (FuseOp, Option<INodeNo>),
        (parent, name): (INodeNo, &OsStr),
        reply: impl Send + Sync + 'static,
        call: impl FnOnce(&dyn FileSystem, &Caller, &[u8], PendingRequest) + Send + 'static,
    ) {
        let name = Bytes::copy_from_slice(name.as_bytes());
        let access = Access { op, nodes: [parent.0, other.map_or(0, |node| node.0)] };
        self.run_on(req, access, Some((parent.0, name.clone())), reply, move |fs, c, s| call(fs, c, &name, s));
    }

    /// Takes responsibility for a request from `fuser`, and runs it. The request does not run if
    /// the session is draining (finishing its requests before a new process takes over), or if the
    /// previous mount process recorded its reply.
    fn run_on(
        &self,
        req: &fuser::Request,
        access: Access,
        new_name: Option<(u64, Bytes)>,
        reply: impl Send + Sync + 'static,
        call: impl FnOnce(&dyn FileSystem, &Caller, PendingRequest) + Send + 'static,
    ) {
        let raw = req.request_id().0;
        let reply = UnusedReply::new(reply);
        let is_replayed = self.conn.requests.is_replayed(raw);
        let logged = if is_replayed { None } else { self.conn.requests.record() };
        if !self.conn.serving() {
            return;
        }
        let resent = is_replayed || raw & RESENT != 0;
        let pid = self.visible_pid(req.pid());
        let ids = req.uid().zip(req.gid());
        let caller = Caller { pid, unique: raw & !RESENT, resent, ids, umask: 0 };
        let inode = access.nodes[0];
        let span = debug_span!(target: span::TARGET, "fuse", id = caller.unique, op = %access.op.name(), inode);
        let _entered = span.clone().entered();
        let slot = PendingRequest::new(self.conn.clone(), raw, access.op, reply, logged);
        let Some(slot) = (if caller.resent { slot.replay_recorded_reply() } else { Some(slot) }) else { return };
        self.conn.interrupts.admit(&*self.fs, raw, req.pid(), access, new_name, move |fs| {
            // A request that was held back starts on another thread.
            let _entered = span.enter();
            match fs {
                Some(fs) => call(fs, &caller, slot),
                None => slot.error(Errno(libc::EINTR)),
            }
        });
    }
}

fn owner(o: fuser::Owner, umask: Mode) -> Owner {
    Owner { uid: o.uid, gid: o.gid, umask: permissions(umask) }
}

fn permissions(mode: Mode) -> u32 {
    mode.bits().into()
}

fn type_bits(kind: FileType) -> u32 {
    match kind {
        FileType::RegularFile => libc::S_IFREG,
        FileType::Directory => libc::S_IFDIR,
        FileType::Symlink => libc::S_IFLNK,
        FileType::NamedPipe => libc::S_IFIFO,
        FileType::Socket => libc::S_IFSOCK,
        FileType::CharDevice => libc::S_IFCHR,
        FileType::BlockDevice => libc::S_IFBLK,
    }
}

fn lock_kind(lock_type: LockType) -> i32 {
    match lock_type {
        LockType::Read => libc::F_RDLCK,
        LockType::Write => libc::F_WRLCK,
        LockType::Unlock => libc::F_UNLCK,
    }
}

fn time(t: SystemTime) -> Time {
    match t.duration_since(UNIX_EPOCH) {
        Ok(d) => Time { secs: d.as_secs() as i64, nanos: d.subsec_nanos() },
        Err(e) => {
            let d = e.duration();
            let borrow = i64::from(d.subsec_nanos() != 0);
            Time { secs: -(d.as_secs() as i64) - borrow, nanos: (1_000_000_000 - d.subsec_nanos()) % 1_000_000_000 }
        }
    }
}

fn set_time(t: TimeOrNow) -> SetTime {
    match t {
        TimeOrNow::SpecificTime(t) => SetTime::At(time(t)),
        TimeOrNow::Now => SetTime::Now,
    }
}

impl fuser::Filesystem for Adapter {
    fn init(&mut self, _req: &fuser::Request, config: &mut fuser::KernelConfig) -> io::Result<()> {
        *self.agreed.lock() = Some(self.want.negotiate(config));
        Ok(())
    }

    fn destroy(&self) {
        self.conn.unmounting();
    }

    fn interrupt(&self, _req: &fuser::Request, request: fuser::RequestId) -> Result<(), fuser::Errno> {
        // If the request is not registered yet, `fuser` calls this again when its handler returns.
        self.conn.interrupts.interrupt(request.0);
        Ok(())
    }

    fn lookup(&self, req: &fuser::Request, parent: INodeNo, name: &OsStr, reply: fuser::ReplyEntry) {
        let name = name.as_bytes().to_vec();
        self.run(req, FuseOp::Lookup, parent, reply, move |fs, c, s| fs.lookup(c, parent.0, &name, Reply::new(s)));
    }

    fn forget(&self, _req: &fuser::Request, ino: INodeNo, nlookup: u64) {
        // Handle FORGET even while draining, because the kernel never resends it.
        self.conn.metrics.forgotten(1);
        let access = Access { op: FuseOp::Forget, nodes: [ino.0, 0] };
        self.conn.interrupts.admit(&*self.fs, 0, 0, access, None, move |fs| {
            if let Some(fs) = fs {
                fs.forget(ino.0, nlookup);
            }
        });
    }

    fn getattr(&self, req: &fuser::Request, ino: INodeNo, _fh: Option<FileHandle>, reply: fuser::ReplyAttr) {
        self.run(req, FuseOp::Getattr, ino, reply, move |fs, c, s| fs.getattr(c, ino.0, Reply::new(s)));
    }

    fn setattr(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        changes: fuser::SetAttr,
        fh: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: fuser::ReplyAttr,
    ) {
        let fuser::SetAttr { mode, uid, gid, size, atime, mtime, .. } = changes;
        let mode = mode.map(permissions);
        let atime = atime.map(set_time);
        let mtime = mtime.map(set_time);
        let set = SetAttr { change: Change { mode, uid, gid, size, atime, mtime }, fh: fh.map(|f| f.0) };
        self.run(req, FuseOp::Setattr, ino, reply, move |fs, c, s| fs.setattr(c, ino.0, &set, Reply::new(s)));
    }

    fn readlink(&self, req: &fuser::Request, ino: INodeNo, reply: fuser::ReplyData) {
        self.run(req, FuseOp::Readlink, ino, reply, move |fs, c, s| fs.readlink(c, ino.0, Reply::new(s)));
    }

    fn mknod(
        &self,
        req: &fuser::Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        by: fuser::Owner,
        _labels: &[SecurityContext<'_>],
        reply: fuser::ReplyEntry,
    ) {
        let mode = type_bits(kind) | permissions(mode);
        self.add_name(req, (FuseOp::Mknod, None), (parent, name), reply, move |fs, c, name, s| {
            fs.mknod(c, parent.0, name, mode, owner(by, umask), rdev, Reply::new(s))
        });
    }

    fn mkdir(
        &self,
        req: &fuser::Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        by: fuser::Owner,
        _labels: &[SecurityContext<'_>],
        reply: fuser::ReplyEntry,
    ) {
        self.add_name(req, (FuseOp::Mkdir, None), (parent, name), reply, move |fs, c, name, s| {
            fs.mkdir(c, parent.0, name, permissions(mode), owner(by, umask), Reply::new(s))
        });
    }

    fn unlink(&self, req: &fuser::Request, parent: INodeNo, name: &OsStr, reply: fuser::ReplyEmpty) {
        let name = name.as_bytes().to_vec();
        self.run(req, FuseOp::Unlink, parent, reply, move |fs, c, s| fs.unlink(c, parent.0, &name, Reply::new(s)));
    }

    fn rmdir(&self, req: &fuser::Request, parent: INodeNo, name: &OsStr, reply: fuser::ReplyEmpty) {
        let name = name.as_bytes().to_vec();
        self.run(req, FuseOp::Rmdir, parent, reply, move |fs, c, s| fs.rmdir(c, parent.0, &name, Reply::new(s)));
    }

    fn symlink(
        &self,
        req: &fuser::Request,
        parent: INodeNo,
        link_name: &OsStr,
        target: &Path,
        by: fuser::Owner,
        _labels: &[SecurityContext<'_>],
        reply: fuser::ReplyEntry,
    ) {
        let target = target.as_os_str().as_bytes().to_vec();
        self.add_name(req, (FuseOp::Symlink, None), (parent, link_name), reply, move |fs, c, name, s| {
            fs.symlink(c, parent.0, name, &target, owner(by, Mode::empty()), Reply::new(s))
        });
    }

    fn rename(
        &self,
        req: &fuser::Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: fuser::RenameFlags,
        _owner: Option<fuser::Owner>,
        reply: fuser::ReplyEmpty,
    ) {
        let name = name.as_bytes().to_vec();
        self.add_name(req, (FuseOp::Rename, Some(parent)), (newparent, newname), reply, move |fs, c, newname, s| {
            fs.rename(c, parent.0, &name, newparent.0, newname, flags.bits(), Reply::new(s))
        });
    }

    fn link(&self, req: &fuser::Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: fuser::ReplyEntry) {
        self.add_name(req, (FuseOp::Link, Some(ino)), (newparent, newname), reply, move |fs, c, newname, s| {
            fs.link(c, ino.0, newparent.0, newname, Reply::new(s))
        });
    }

    fn open(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        reply: fuser::ReplyOpen,
    ) {
        self.run(req, FuseOp::Open, ino, reply, move |fs, c, s| fs.open(c, ino.0, flags.0, Reply::new(s)));
    }

    fn read(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: fuser::ReplyData,
    ) {
        // The kernel names a lock owner only in direct reads (`fuse_send_read` in fs/fuse/file.c).
        let at = ReadAt { offset, size, for_cache: lock_owner.is_none() };
        self.run(req, FuseOp::Read, ino, reply, move |fs, c, s| fs.read(c, ino.0, fh.0, at, ReadReply::new(s, size)));
        if !at.for_cache {
            // The kernel never interrupts an asynchronous read, but a killed process waits for it.
            self.conn.interrupts.interrupt(req.request_id().0);
        }
    }

    fn write(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: fuser::WriteFlags,
        flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: fuser::ReplyWrite,
    ) {
        let from_cache = write_flags.contains(fuser::WriteFlags::FUSE_WRITE_CACHE);
        let has = |bits: i32| !from_cache && flags.0 & bits != 0;
        let at = WriteAt {
            offset,
            from_cache,
            appends: has(libc::O_APPEND),
            is_sync: has(libc::O_DSYNC | libc::O_DIRECT),
            lock_owner: lock_owner.map(|owner| owner.0),
        };
        let inherited = self.conn.requests.take_data(req.request_id().0);
        let data = inherited.unwrap_or_else(|| Bytes::copy_from_slice(data));
        // A change may be waiting for the kernel's write-back, so never delay that.
        let node = if at.from_cache { INodeNo(0) } else { ino };
        self.run(req, FuseOp::Write, node, reply, move |fs, c, s| fs.write(c, ino.0, fh.0, at, data, Reply::new(s)));
    }

    fn flush(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        reply: fuser::ReplyEmpty,
    ) {
        self.run(req, FuseOp::Flush, ino, reply, move |fs, c, s| fs.flush(c, ino.0, fh.0, lock_owner.0, Reply::new(s)));
    }

    fn release(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: fuser::ReplyEmpty,
    ) {
        self.run(req, FuseOp::Release, ino, reply, move |fs, c, s| fs.release(c, ino.0, fh.0, flags.0, Reply::new(s)));
    }

    fn getlk(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        lock_type: LockType,
        reply: fuser::ReplyLock,
    ) {
        let range = LockRange { start, end, kind: lock_kind(lock_type), pid: 0 };
        self.run(req, FuseOp::Getlk, ino, reply, move |fs, c, s| {
            fs.getlk(c, ino.0, fh.0, lock_owner.0, range, Reply::new(s))
        });
    }

    fn setlk(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        lock_type: LockType,
        pid: u32,
        sleep: bool,
        reply: fuser::ReplyEmpty,
    ) {
        let range = LockRange { start, end, kind: lock_kind(lock_type), pid: self.visible_pid(pid) };
        self.run(req, FuseOp::Setlk, ino, reply, move |fs, c, s| {
            fs.setlk(c, ino.0, fh.0, lock_owner.0, range, sleep, Reply::new(s))
        });
    }

    fn fsync(&self, req: &fuser::Request, ino: INodeNo, fh: FileHandle, datasync: bool, reply: fuser::ReplyEmpty) {
        self.run(req, FuseOp::Fsync, ino, reply, move |fs, c, s| fs.fsync(c, ino.0, fh.0, datasync, Reply::new(s)));
    }

    fn opendir(&self, req: &fuser::Request, ino: INodeNo, flags: OpenFlags, reply: fuser::ReplyOpen) {
        self.run(req, FuseOp::Opendir, ino, reply, move |fs, c, s| fs.opendir(c, ino.0, flags.0, Reply::new(s)));
    }

    fn readdir(&self, req: &fuser::Request, ino: INodeNo, fh: FileHandle, offset: u64, reply: fuser::ReplyDirectory) {
        let size = reply.remaining_capacity();
        self.run(req, FuseOp::Readdir, ino, reply, move |fs, c, s| {
            fs.readdir(c, ino.0, fh.0, offset, DirReply::new(s, size, false))
        });
    }

    fn readdirplus(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: fuser::ReplyDirectoryPlus,
    ) {
        let size = reply.remaining_capacity();
        self.run(req, FuseOp::Readdirplus, ino, reply, move |fs, c, s| {
            fs.readdir(c, ino.0, fh.0, offset, DirReply::new(s, size, true))
        });
    }

    fn releasedir(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        reply: fuser::ReplyEmpty,
    ) {
        self.run(req, FuseOp::Releasedir, ino, reply, move |fs, c, s| fs.releasedir(c, ino.0, fh.0, Reply::new(s)));
    }

    fn fsyncdir(&self, req: &fuser::Request, ino: INodeNo, fh: FileHandle, datasync: bool, reply: fuser::ReplyEmpty) {
        self.run(req, FuseOp::Fsyncdir, ino, reply, move |fs, c, s| {
            fs.fsyncdir(c, ino.0, fh.0, datasync, Reply::new(s))
        });
    }

    fn syncfs(&self, req: &fuser::Request, ino: INodeNo, reply: fuser::ReplyEmpty) {
        self.run(req, FuseOp::Fsyncdir, ino, reply, move |fs, c, s| fs.fsyncdir(c, ino.0, 0, false, Reply::new(s)));
    }

    fn statfs(&self, req: &fuser::Request, ino: INodeNo, reply: fuser::ReplyStatfs) {
        self.run(req, FuseOp::Statfs, ino, reply, move |fs, c, s| fs.statfs(c, ino.0, Reply::new(s)));
    }

    fn setxattr(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: fuser::XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: fuser::ReplyEmpty,
    ) {
        let name = name.as_bytes().to_vec();
        let value = value.to_vec();
        self.run(req, FuseOp::Setxattr, ino, reply, move |fs, c, s| {
            fs.setxattr(c, ino.0, &name, &value, flags.bits(), Reply::new(s))
        });
    }

    fn getxattr(&self, req: &fuser::Request, ino: INodeNo, name: &OsStr, size: u32, reply: fuser::ReplyXattr) {
        let name = name.as_bytes().to_vec();
        self.run(req, FuseOp::Getxattr, ino, reply, move |fs, c, s| {
            fs.getxattr(c, ino.0, &name, XattrReply::new(s, size))
        });
    }

    fn listxattr(&self, req: &fuser::Request, ino: INodeNo, size: u32, reply: fuser::ReplyXattr) {
        self.run(req, FuseOp::Listxattr, ino, reply, move |fs, c, s| fs.listxattr(c, ino.0, XattrReply::new(s, size)));
    }

    fn removexattr(&self, req: &fuser::Request, ino: INodeNo, name: &OsStr, reply: fuser::ReplyEmpty) {
        let name = name.as_bytes().to_vec();
        self.run(req, FuseOp::Removexattr, ino, reply, move |fs, c, s| fs.removexattr(c, ino.0, &name, Reply::new(s)));
    }

    /// After ENOSYS, every `access(2)` succeeds on a mount without `default_permissions`.
    fn access(&self, req: &fuser::Request, ino: INodeNo, _mask: fuser::AccessFlags, reply: fuser::ReplyEmpty) {
        self.run(req, FuseOp::Access, ino, reply, |_, _, s| s.error(Errno::ENOSYS));
    }

    fn create(
        &self,
        req: &fuser::Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        by: fuser::Owner,
        _labels: &[SecurityContext<'_>],
        reply: fuser::ReplyCreate,
    ) {
        self.add_name(req, (FuseOp::Create, None), (parent, name), reply, move |fs, c, name, s| {
            fs.create(c, parent.0, name, permissions(mode), owner(by, umask), flags.0, Reply::new(s))
        });
    }

    fn ioctl(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: fuser::IoctlFlags,
        cmd: u32,
        in_data: &[u8],
        _out_size: u32,
        reply: fuser::ReplyIoctl,
    ) {
        let data = Bytes::copy_from_slice(in_data);
        self.run(req, FuseOp::Ioctl, ino, reply, move |fs, c, s| match cmd {
            crate::questions::COMMAND => fs.ask(ino.0, data, Reply::new(s)),
            _ if cmd & !IOCTL_SIZE_BITS == ANNOUNCE => fs.announce(c, ino.0, fh.0, data, Reply::new(s)),
            _ => s.error(Errno::ENOTTY),
        });
    }

    /// After ENOSYS, the kernel reports files as always ready.
    fn poll(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        _fh: FileHandle,
        _events: fuser::PollEvents,
        _notifier: Option<fuser::PollNotifier>,
        reply: fuser::ReplyPoll,
    ) {
        self.run(req, FuseOp::Poll, ino, reply, |_, _, s| s.error(Errno::ENOSYS));
    }

    fn fallocate(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: fuser::FallocateFlags,
        reply: fuser::ReplyEmpty,
    ) {
        self.run(req, FuseOp::Fallocate, ino, reply, move |fs, c, s| {
            fs.fallocate(c, ino.0, fh.0, offset, length, mode.bits(), Reply::new(s))
        });
    }

    fn lseek(
        &self,
        req: &fuser::Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        whence: Whence,
        reply: fuser::ReplyLseek,
    ) {
        let whence = match whence {
            Whence::Data => libc::SEEK_DATA,
            Whence::Hole => libc::SEEK_HOLE,
        };
        self.run(req, FuseOp::Lseek, ino, reply, move |fs, c, s| {
            fs.lseek(c, ino.0, fh.0, offset.cast_signed(), whence, Reply::new(s))
        });
    }

    fn copy_file_range(
        &self,
        req: &fuser::Request,
        ino_in: INodeNo,
        fh_in: FileHandle,
        offset_in: u64,
        ino_out: INodeNo,
        fh_out: FileHandle,
        offset_out: u64,
        len: u64,
        _flags: fuser::CopyFileRangeFlags,
        reply: fuser::ReplyCopyFileRange,
    ) {
        let from = (ino_in.0, fh_in.0, offset_in);
        let to = (ino_out.0, fh_out.0, offset_out);
        let access = Access { op: FuseOp::CopyFileRange, nodes: [ino_in.0, ino_out.0] };
        self.run_on(req, access, None, reply, move |fs, c, s| fs.copy_file_range(c, from, to, len, Reply::new(s)));
    }

    // ENOSYS makes the kernel stop sending the following requests. It falls back from STATX to
    // GETATTR and refuses O_TMPFILE. The default methods of `fuser` would also log a warning.

    fn statx(
        &self,
        _req: &fuser::Request,
        _ino: INodeNo,
        _fh: Option<FileHandle>,
        _mask: fuser::StatxMask,
        reply: fuser::ReplyStatx,
    ) {
        reply.error(fuser::Errno::ENOSYS);
    }

    fn tmpfile(
        &self,
        _req: &fuser::Request,
        _parent: INodeNo,
        _mode: Mode,
        _umask: Mode,
        _flags: OpenFlags,
        _kill_suid_gid: bool,
        _by: fuser::Owner,
        _labels: &[SecurityContext<'_>],
        reply: fuser::ReplyCreate,
    ) {
        reply.error(fuser::Errno::ENOSYS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn times_before_the_epoch_have_non_negative_nanoseconds() {
        assert_eq!(time(UNIX_EPOCH - Duration::new(1, 200_000_000)), Time { secs: -2, nanos: 800_000_000 });
        assert_eq!(time(UNIX_EPOCH - Duration::new(3, 0)), Time { secs: -3, nanos: 0 });
        assert_eq!(time(UNIX_EPOCH + Duration::new(3, 5)), Time { secs: 3, nanos: 5 });
    }
}
