//! Translates FUSE requests into operations of the file system.
//!
//! These methods run on the kernel session's threads and must not block. After ENOSYS, the kernel
//! stops sending a request.

use super::errno::{errno_of, lock_errno};
use super::{FuseFs, callers, send, send_as};
use crate::kernel::{
    AttrOut, Caller, CreateOut, DirReply, DuplicateRequestCache, EntryOut, Errno, FileSystem, IoctlOut, LockOut,
    LockRange, LseekOut, OpenOut, Owner, PipedReply, ReadAt, ReadData, ReadId, ReadReply, Reply, Session, SetAttr,
    StatfsOut, WriteAt, WriteOut, XattrReply,
};
use bytes::Bytes;
use efc_backend::FsStats;
use efc_backend::tree::{Allocate, NewKind, NewNode, RenameMode};
use efc_client::peers::Payload;
use efc_vfs::{Answer, IO_BYTES, ReadTarget, Vfs};
use std::sync::Arc;

impl FileSystem for FuseFs {
    fn duplicates(&self) -> Option<Arc<DuplicateRequestCache>> {
        self.duplicates.clone()
    }

    fn attach(&self, session: &Arc<Session>) {
        self.kernel.attach(session);
    }

    fn lookup(&self, ctx: &Caller, parent: u64, name: &[u8], reply: Reply<EntryOut>) {
        send(self.by(ctx, parent, self.vfs.lookup_for(ctx.pid, parent, name)), reply);
    }

    fn forget(&self, node: u64, count: u64) {
        self.vfs.forget(node, count);
    }

    fn getattr(&self, ctx: &Caller, node: u64, reply: Reply<AttrOut>) {
        send(self.by(ctx, node, self.vfs.getattr_by(ctx, node)), reply);
    }

    fn setattr(&self, ctx: &Caller, node: u64, set: &SetAttr, reply: Reply<AttrOut>) {
        self.change(ctx, node, reply, |vfs| vfs.setattr(ctx, node, set.change, set.fh));
    }

    fn readlink(&self, ctx: &Caller, node: u64, reply: Reply<Bytes>) {
        send(self.by(ctx, node, self.vfs.readlink(node)), reply);
    }

    fn mknod(&self, ctx: &Caller, dir: u64, name: &[u8], mode: u32, owner: Owner, rdev: u32, reply: Reply<EntryOut>) {
        let kind = match mode & libc::S_IFMT {
            0 | libc::S_IFREG => NewKind::File,
            libc::S_IFIFO => NewKind::Fifo,
            libc::S_IFSOCK => NewKind::Socket,
            libc::S_IFCHR => NewKind::CharDevice(rdev),
            libc::S_IFBLK => NewKind::BlockDevice(rdev),
            _ => return reply.error(Errno::EINVAL),
        };
        let ctx = &creator(ctx, owner);
        self.change(ctx, dir, reply, |vfs| vfs.make(ctx, dir, name, new_node(kind, mode, owner)));
    }

    fn mkdir(&self, ctx: &Caller, dir: u64, name: &[u8], mode: u32, owner: Owner, reply: Reply<EntryOut>) {
        let ctx = &creator(ctx, owner);
        self.change(ctx, dir, reply, |vfs| vfs.make(ctx, dir, name, new_node(NewKind::Directory, mode, owner)));
    }

    fn symlink(&self, ctx: &Caller, dir: u64, name: &[u8], target: &[u8], owner: Owner, reply: Reply<EntryOut>) {
        let kind = NewKind::Symlink(Bytes::copy_from_slice(target));
        let ctx = &creator(ctx, owner);
        self.change(ctx, dir, reply, |vfs| vfs.make(ctx, dir, name, new_node(kind, 0o777, owner)));
    }

    fn unlink(&self, ctx: &Caller, dir: u64, name: &[u8], reply: Reply<()>) {
        self.change(ctx, dir, reply, |vfs| vfs.remove(ctx, dir, name, false));
    }

    fn rmdir(&self, ctx: &Caller, dir: u64, name: &[u8], reply: Reply<()>) {
        self.change(ctx, dir, reply, |vfs| vfs.remove(ctx, dir, name, true));
    }

    fn rename(&self, ctx: &Caller, dir: u64, name: &[u8], to: u64, new_name: &[u8], flags: u32, reply: Reply<()>) {
        let mode = match flags {
            0 => RenameMode::Replace,
            libc::RENAME_NOREPLACE => RenameMode::NoReplace,
            libc::RENAME_EXCHANGE => RenameMode::Exchange,
            _ => return reply.error(Errno::EINVAL),
        };
        self.change(ctx, dir, reply, |vfs| vfs.rename(ctx, (dir, name), (to, new_name), mode));
    }

    fn link(&self, ctx: &Caller, node: u64, dir: u64, name: &[u8], reply: Reply<EntryOut>) {
        self.change(ctx, dir, reply, |vfs| vfs.link(ctx, node, dir, name));
    }

    fn create(&self, ctx: &Caller, dir: u64, name: &[u8], mode: u32, by: Owner, flags: i32, reply: Reply<CreateOut>) {
        let ctx = &creator(ctx, by);
        self.change(ctx, dir, reply, |vfs| vfs.create(ctx, dir, name, new_node(NewKind::File, mode, by), flags));
    }

    fn open(&self, ctx: &Caller, node: u64, flags: i32, reply: Reply<OpenOut>) {
        // ENOSYS cannot be taken back, and a mount of several sources may get one that needs opens.
        if self.is_alone && self.vfs.is_read_only() && !self.vfs.needs_opens() {
            return reply.error(Errno::ENOSYS);
        }
        send(self.by(ctx, node, self.vfs.open(ctx, node, flags)), reply);
    }

    fn read(&self, ctx: &Caller, node: u64, fh: u64, at: ReadAt, reply: ReadReply) {
        self.vfs.restore_reader(node, || self.actor(ctx, node));
        self.by(ctx, node, self.vfs.read(ctx, node, fh, at, reply.id())).deliver(|result| match result {
            Ok(data) => reply.data(data),
            Err(e) => reply.error(errno_of(e)),
        });
    }

    fn write(&self, ctx: &Caller, node: u64, fh: u64, at: WriteAt, data: Bytes, reply: Reply<WriteOut>) {
        if self.vfs.is_read_only() {
            return reply.error(Errno::EROFS);
        }
        let length = data.len() as u32;
        send_as(self.by(ctx, node, self.vfs.write(ctx, node, fh, at, data)), reply, move |()| Ok(WriteOut(length)));
    }

    fn flush(&self, ctx: &Caller, node: u64, fh: u64, lock_owner: u64, reply: Reply<()>) {
        if self.vfs.is_read_only() {
            return reply.error(Errno::ENOSYS);
        }
        send(self.vfs.flush(ctx, node, fh, lock_owner).for_thread(ctx.pid), reply);
    }

    fn getlk(&self, ctx: &Caller, node: u64, fh: u64, owner: u64, range: LockRange, reply: Reply<LockOut>) {
        send_as(self.by(ctx, node, self.vfs.test_lock(node, fh, owner, range)), reply, |had| had.map_err(lock_errno));
    }

    fn setlk(&self, ctx: &Caller, node: u64, fh: u64, owner: u64, range: LockRange, wait: bool, reply: Reply<()>) {
        let cancelled = reply.cancelled(wait && range.kind != libc::F_UNLCK);
        send_as(self.by(ctx, node, self.vfs.set_lock(ctx, (node, fh), owner, range, wait, cancelled)), reply, |had| {
            had.map_err(lock_errno)
        });
    }

    fn fsync(&self, ctx: &Caller, node: u64, fh: u64, datasync: bool, reply: Reply<()>) {
        if self.vfs.is_read_only() {
            return reply.error(Errno::ENOSYS);
        }
        send(self.vfs.fsync(node, fh, datasync).for_thread(ctx.pid), reply);
    }

    fn fsyncdir(&self, ctx: &Caller, node: u64, fh: u64, _datasync: bool, reply: Reply<()>) {
        let answer = if fh == 0 { Vfs::sync_all(vec![self.vfs.clone()]) } else { self.vfs.fsyncdir(node) };
        send(answer.for_thread(ctx.pid), reply);
    }

    fn release(&self, _ctx: &Caller, _node: u64, fh: u64, _flags: i32, reply: Reply<()>) {
        send(self.vfs.release(fh), reply);
    }

    fn fallocate(&self, ctx: &Caller, node: u64, fh: u64, offset: u64, length: u64, mode: i32, reply: Reply<()>) {
        let keep_size = mode & libc::FALLOC_FL_KEEP_SIZE != 0;
        let how = match mode & !libc::FALLOC_FL_KEEP_SIZE {
            0 => Allocate::Reserve { keep_size },
            libc::FALLOC_FL_ZERO_RANGE => Allocate::Zero { keep_size },
            libc::FALLOC_FL_PUNCH_HOLE if keep_size => Allocate::PunchHole,
            _ => return reply.error(Errno::EOPNOTSUPP),
        };
        self.change(ctx, node, reply, |vfs| vfs.allocate(ctx, node, fh, offset..offset + length, how));
    }

    fn copy_file_range(
        &self,
        ctx: &Caller,
        from: (u64, u64, u64),
        to: (u64, u64, u64),
        length: u64,
        reply: Reply<WriteOut>,
    ) {
        if self.vfs.is_read_only() {
            return reply.error(Errno::EROFS);
        }
        send_as(
            self.vfs.copy(ctx, to.0, (from.1, from.2), (to.1, to.2), length).for_thread(ctx.pid),
            reply,
            |copied| Ok(WriteOut(copied)),
        );
    }

    fn opendir(&self, ctx: &Caller, node: u64, _flags: i32, reply: Reply<OpenOut>) {
        send(self.by(ctx, node, self.vfs.opendir(node)), reply);
    }

    fn readdir(&self, ctx: &Caller, node: u64, fh: u64, offset: u64, reply: DirReply) {
        self.by(ctx, node, self.vfs.readdir(node, fh, offset, reply.page())).deliver(|result| match result {
            Ok(page) => reply.finish(page),
            Err(e) => reply.error(errno_of(e)),
        });
    }

    fn releasedir(&self, _ctx: &Caller, _node: u64, fh: u64, reply: Reply<()>) {
        self.vfs.releasedir(fh);
        reply.ok(());
    }

    fn announce(&self, ctx: &Caller, node: u64, fh: u64, list: Bytes, reply: Reply<IoctlOut>) {
        let answer = self.vfs.announce((ctx, callers::announcer(ctx)), node, fh, list);
        send_as(self.by(ctx, node, answer), reply, |()| Ok(IoctlOut::default()));
    }

    fn ask(&self, node: u64, question: Bytes, reply: Reply<IoctlOut>) {
        self.desk.answer(Some((self.vfs.clone(), node)), &question, reply);
    }

    fn statfs(&self, ctx: &Caller, node: u64, reply: Reply<StatfsOut>) {
        let answer = self.vfs.statfs(node).for_thread(ctx.pid);
        send_as(answer, reply, |stats| Ok(statfs_out(&stats.space, stats.name_bytes_max as u32)));
    }

    fn setxattr(&self, ctx: &Caller, node: u64, name: &[u8], value: &[u8], flags: i32, reply: Reply<()>) {
        self.change(ctx, node, reply, |vfs| vfs.set_xattr(ctx, node, name, Some((value, flags))));
    }

    fn removexattr(&self, ctx: &Caller, node: u64, name: &[u8], reply: Reply<()>) {
        self.change(ctx, node, reply, |vfs| vfs.set_xattr(ctx, node, name, None));
    }

    fn getxattr(&self, ctx: &Caller, node: u64, name: &[u8], reply: XattrReply) {
        self.send_xattr(self.by(ctx, node, self.vfs.xattr_for(ctx.pid, node, name)), reply, |value| value);
    }

    fn listxattr(&self, ctx: &Caller, node: u64, reply: XattrReply) {
        let join = |names: Vec<Bytes>| Some(names.iter().flat_map(|name| name.iter().copied().chain([0])).collect());
        self.send_xattr(self.by(ctx, node, self.vfs.xattr_names(node)), reply, join);
    }

    fn lseek(&self, ctx: &Caller, node: u64, fh: u64, offset: i64, whence: i32, reply: Reply<LseekOut>) {
        let hole = match whence {
            libc::SEEK_DATA => false,
            libc::SEEK_HOLE => true,
            _ => return reply.error(Errno::EINVAL),
        };
        let Ok(offset) = u64::try_from(offset) else { return reply.error(Errno::ENXIO) };
        send_as(self.vfs.seek(node, fh, offset, hole).for_thread(ctx.pid), reply, |found| {
            found.map(LseekOut).ok_or(Errno::ENXIO)
        });
    }
}

impl FuseFs {
    fn send_xattr<T: Send + 'static>(&self, answer: Answer<T>, reply: XattrReply, value: fn(T) -> Option<Bytes>) {
        if self.is_alone && !self.vfs.has_xattrs() {
            return reply.error(Errno::ENOSYS);
        }
        answer.deliver(move |found| match found.map(value) {
            Ok(Some(value)) => reply.value(&value),
            Ok(None) => reply.error(Errno::ENODATA),
            Err(e) => reply.error(errno_of(e)),
        });
    }
}

impl ReadTarget for ReadId {
    type Data = ReadData;

    fn copied(buffers: Vec<Bytes>) -> ReadData {
        ReadData::Buffers(buffers)
    }

    fn spliced(self, payloads: &[Payload]) -> Option<ReadData> {
        let bytes = payloads.iter().map(Payload::bytes).sum();
        let mut head = Vec::new();
        let mut tails = Vec::with_capacity(payloads.len());
        for payload in payloads {
            let split = payload.bytes().min(PipedReply::head_bytes(bytes) - head.len());
            if split > 0 {
                head.extend_from_slice(&payload.slice(0..split).into_buffer()?);
            }
            tails.push(payload.slice(split..payload.bytes()));
        }
        PipedReply::new(self, bytes, &head, |pipe| tails.iter().all(|tail| tail.splice(pipe))).map(ReadData::Piped)
    }
}

/// Returns the caller of a request that creates a node for `owner`.
fn creator(ctx: &Caller, owner: Owner) -> Caller {
    Caller { ids: Some((owner.uid, owner.gid)), umask: owner.umask, ..*ctx }
}

fn new_node(kind: NewKind, mode: u32, Owner { uid, gid, .. }: Owner) -> NewNode {
    NewNode { kind, mode: mode & 0o7777, uid, gid }
}

pub(crate) fn statfs_out(f: &FsStats, name_max: u32) -> StatfsOut {
    const UNIT: u64 = 4096;
    StatfsOut {
        blocks: f.total_bytes / UNIT,
        blocks_free: f.free_bytes / UNIT,
        blocks_available: f.available_bytes / UNIT,
        files: f.total_files,
        files_free: f.free_files,
        block_size: IO_BYTES,
        fragment_size: UNIT as u32,
        name_max,
    }
}
