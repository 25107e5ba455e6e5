//! The FUSE entry points of [`EfcFs`], which route each kernel request to its handler.
//!
//! These methods run on the kernel session's threads and must not block. They answer from the cache
//! if the required lease is already held. Otherwise they use the helpers in `dispatch.rs`, which
//! move a waiting request to a task.
//!
//! A lease guard delays the recall of a lease, and must stay alive until the reply is written.
//! Otherwise the recall could invalidate the kernel's cache first, and the late reply would refill
//! the cache with stale data. A reply that gives the kernel an inode or file handle must be
//! journaled first, so that the next mount process knows the id after a crash.

use super::change::NameInDir;
use super::errno::LockRefusal;
use super::freshness::RequestGuards;
use super::io::{regular, seek_by_size};
use super::open::Opening;
use super::{EfcFs, errno_of, log};
use crate::kernel::{
    AttrOut, Caller, CreateOut, DirReply, DuplicateRequestCache, EntryOut, Errno, FileSystem, LockOut, LockRange,
    LseekOut, Negotiated, OpenOut, Owner, ReadAt, ReadReply, Reply, SetAttr, StatfsOut, WriteAt, WriteOut, XattrReply,
};
use crate::namespace::Inode;
use crate::namespace::listing::Listing;
use crate::read::activity::ReadCall;
use crate::write::Ahead;
use bytes::Bytes;
use efc_backend::FsStats;
use efc_backend::tree::{NewKind, NewNode};
use efc_common::amount::Amount;
use efc_common::lease::Mode;
use efc_common::node::FileKind;
use efc_common::{Error, Kind, Result};
use std::ops::Range;
use std::sync::Arc;
use tracing::{info, trace};

impl FileSystem for EfcFs {
    fn duplicates(&self) -> Option<Arc<DuplicateRequestCache>> {
        self.shared.parts.failover.as_ref().map(|f| f.duplicates.clone())
    }

    fn init(&self, negotiated: &Negotiated) {
        info!(abi = ?negotiated.abi, adopted = negotiated.adopted, max_readahead = negotiated.max_readahead, "kernel session is up");
    }

    fn lookup(&self, _ctx: &Caller, parent: u64, name: &[u8], reply: Reply<EntryOut>) {
        let dir = match self.inode(parent) {
            Ok(d) if d.dir.is_some() => d,
            Ok(_) => return reply.error(Errno::ENOTDIR),
            Err(e) => return reply.error(errno_of(&e)),
        };
        let name = Bytes::copy_from_slice(name);
        if let Some(guards) = self.shared.try_guard_lookup(&dir, &name) {
            if let Some((entry, _guards)) = self.shared.lookup_cached(&dir, &name) {
                self.shared.commit_journal();
                return reply.ok(entry);
            }
            if let Some(found) = self.shared.parts.directories.find_cached(&dir, &name)
                && self.shared.is_newest(&dir, &name, found.seen.since)
            {
                let entry = self.shared.lookup_reply(&guards, &dir, &name, found);
                self.shared.commit_journal();
                return reply.ok(entry);
            }
        }
        self.dispatch("lookup", parent, reply, |s, dir| async move {
            let guards = s.guard_lookup(&dir, &name).await?;
            let mut found = s.parts.directories.find(&dir, &name, guards.freshness).await?;
            if !guards.is_uncached() && !s.is_newest(&dir, &name, found.seen.since) {
                found = s.parts.directories.find_at_origin(&dir, &name, guards.freshness).await?;
            }
            Ok((s.lookup_reply(&guards, &dir, &name, found), guards))
        });
    }

    fn forget(&self, node: u64, count: u64) {
        self.shared.forget(node, count);
    }

    fn getattr(&self, _ctx: &Caller, node: u64, reply: Reply<AttrOut>) {
        let inode = match self.inode(node) {
            Ok(inode) => inode,
            Err(e) => return reply.error(errno_of(&e)),
        };
        if self.shared.attr_is_known(&inode)
            && let Some(guards) = self.shared.try_guard_inode(&inode)
        {
            return reply.ok(self.shared.attr_out(&inode, &guards));
        }
        self.dispatch("getattr", node, reply, |s, inode| async move { s.getattr(&inode).await });
    }

    fn setattr(&self, ctx: &Caller, node: u64, set: &SetAttr, reply: Reply<AttrOut>) {
        let set = *set;
        self.change_once(ctx, "setattr", node, reply, move |s, inode, request| async move {
            s.set_attr(&inode, set, request).await
        });
    }

    fn readlink(&self, _ctx: &Caller, node: u64, reply: Reply<Bytes>) {
        match self.inode(node) {
            Ok(i) if i.kind != FileKind::Symlink => reply.error(Errno::EINVAL),
            _ => self.dispatch("readlink", node, reply, |s, inode| async move {
                let guards = s.guard_inode(&inode, Mode::Shared).await?;
                Ok((s.parts.source.readlink(&inode.locator()).await?, guards))
            }),
        }
    }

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
        let name = Bytes::copy_from_slice(name);
        self.change_once(ctx, "mknod", parent, reply, move |s, dir, request| async move {
            s.create_node(NameInDir { dir, name }, new_special(mode, rdev, owner)?, request).await
        });
    }

    fn mkdir(&self, ctx: &Caller, parent: u64, name: &[u8], mode: u32, owner: Owner, reply: Reply<EntryOut>) {
        let name = Bytes::copy_from_slice(name);
        let new = NewNode { kind: NewKind::Directory, mode: mode & 0o7777, uid: owner.uid, gid: owner.gid };
        self.change_once(ctx, "mkdir", parent, reply, |s, dir, request| async move {
            s.create_node(NameInDir { dir, name }, new, request).await
        });
    }

    fn symlink(&self, ctx: &Caller, parent: u64, name: &[u8], target: &[u8], owner: Owner, reply: Reply<EntryOut>) {
        let name = Bytes::copy_from_slice(name);
        let what = NewKind::Symlink(Bytes::copy_from_slice(target));
        let new = NewNode { kind: what, mode: 0o777, uid: owner.uid, gid: owner.gid };
        self.change_once(ctx, "symlink", parent, reply, |s, dir, request| async move {
            s.create_node(NameInDir { dir, name }, new, request).await
        });
    }

    fn unlink(&self, ctx: &Caller, parent: u64, name: &[u8], reply: Reply<()>) {
        let name = Bytes::copy_from_slice(name);
        self.change_once(ctx, "unlink", parent, reply, |s, dir, request| async move {
            s.remove(NameInDir { dir, name }, false, request).await
        });
    }

    fn rmdir(&self, ctx: &Caller, parent: u64, name: &[u8], reply: Reply<()>) {
        let name = Bytes::copy_from_slice(name);
        self.change_once(ctx, "rmdir", parent, reply, |s, dir, request| async move {
            s.remove(NameInDir { dir, name }, true, request).await
        });
    }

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
        let (name, new_name) = (Bytes::copy_from_slice(name), Bytes::copy_from_slice(new_name));
        self.change_once(ctx, "rename", parent, reply, move |s, dir, request| async move {
            let to = NameInDir { dir: s.inode(new_parent)?, name: new_name };
            s.rename(NameInDir { dir, name }, to, flags, request).await
        });
    }

    fn link(&self, ctx: &Caller, node: u64, new_parent: u64, new_name: &[u8], reply: Reply<EntryOut>) {
        let name = Bytes::copy_from_slice(new_name);
        self.change_once(ctx, "link", node, reply, move |s, inode, request| async move {
            let at = NameInDir { dir: s.inode(new_parent)?, name };
            s.link(&inode, at, request).await
        });
    }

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
        let name = Bytes::copy_from_slice(name);
        let new = NewNode { kind: NewKind::File, mode: mode & 0o7777, uid: owner.uid, gid: owner.gid };
        let how = Opening { flags, by: ctx.pid, direct: false, unique: ctx.unique };
        self.change_once(ctx, "create", parent, reply, move |s, dir, request| async move {
            s.create(NameInDir { dir, name }, new, how, request).await
        });
    }

    fn open(&self, ctx: &Caller, node: u64, flags: i32, reply: Reply<OpenOut>) {
        if self.read_only() {
            // After ENOSYS, the kernel stops sending OPEN and keeps a file's pages between opens.
            return reply.error(Errno::ENOSYS);
        }
        let how = Opening { flags, by: ctx.pid, direct: false, unique: ctx.unique };
        self.dispatch("open", node, reply, move |s, inode| async move { s.open(&inode, how).await });
    }

    fn read(&self, ctx: &Caller, node: u64, fh: u64, at: ReadAt, reply: ReadReply) {
        let call = ReadCall { id: reply.id(), thread: ctx.pid, begun: std::time::Instant::now(), resent: ctx.resent };
        let inode = match self.inode(node).map_err(|e| errno_of(&e)).and_then(regular) {
            Ok(i) => i,
            Err(errno) => return reply.error(errno),
        };
        let Some(volume) = self.shared.volume_with_io_limits(&inode) else {
            return self.read_node(call, inode, fh, at, reply);
        };
        self.spawn(|shared| async move {
            volume.throttle(inode.size().saturating_sub(at.offset).min(at.size.into())).await;
            EfcFs { shared }.read_node(call, inode, fh, at, reply);
        });
    }

    fn write(&self, ctx: &Caller, node: u64, fh: u64, at: WriteAt, data: Bytes, reply: Reply<WriteOut>) {
        self.change_once(ctx, "write", node, reply, move |s, inode, request| async move {
            if let Some(volume) = s.volume_with_io_limits(&inode) {
                volume.throttle(data.len() as u64).await;
            }
            let (handle, length) = (s.files.get(fh)?, data.len() as u32);
            let write = async |guards: &RequestGuards| {
                s.check_locks(fh)?;
                guards.while_valid(s.write(&handle, at.offset, data, guards.freshness, &request)).await
            };
            let guards = if at.from_cache {
                let guards = s.guard_page_writeback(&inode).await?;
                write(&guards).await.map(|_| guards)?
            } else {
                let range = at.offset..at.offset + u64::from(length);
                s.write_with_pages((&inode, handle.opening.direct), range, write).await?
            };
            Ok((WriteOut(length), guards))
        });
    }

    fn flush(&self, ctx: &Caller, node: u64, fh: u64, lock_owner: u64, reply: Reply<()>) {
        if self.read_only() {
            return reply.error(Errno::ENOSYS);
        }
        let by = ctx.pid;
        self.dispatch("close", node, reply, move |s, inode| async move {
            let closed = s.closed_by(&*s.files.get(fh)?, by).await;
            s.unlock_owner(&inode, lock_owner).await;
            closed
        });
    }

    fn getlk(&self, _ctx: &Caller, node: u64, fh: u64, owner: u64, range: LockRange, reply: Reply<LockOut>) {
        self.lock("getlk", node, reply, move |s, inode| async move { s.test_lock(&inode, fh, owner, range).await });
    }

    fn setlk(&self, ctx: &Caller, node: u64, fh: u64, owner: u64, range: LockRange, wait: bool, reply: Reply<()>) {
        let (ctx, cancelled) = (*ctx, reply.cancelled(wait && range.kind != libc::F_UNLCK));
        self.lock("setlk", node, reply, move |s, inode| async move {
            tokio::select! {
                biased;
                done = s.set_lock(ctx, &inode, fh, owner, range, wait) => done,
                () = cancelled => Ok(Err(LockRefusal::Interrupted)),
            }
        });
    }

    fn fsync(&self, _ctx: &Caller, node: u64, fh: u64, datasync: bool, reply: Reply<()>) {
        if self.read_only() {
            return reply.error(Errno::ENOSYS);
        }
        self.dispatch("fsync", node, reply, move |s, _| async move { s.sync(&*s.files.get(fh)?, datasync).await });
    }

    fn fsyncdir(&self, _ctx: &Caller, node: u64, _fh: u64, _datasync: bool, reply: Reply<()>) {
        self.dispatch("fsyncdir", node, reply, |s, dir| async move {
            s.upload_ahead(Ahead::Below(&dir.locator()), None).await?;
            Ok(((), RequestGuards::none()))
        });
    }

    fn release(&self, _ctx: &Caller, _node: u64, fh: u64, _flags: i32, reply: Reply<()>) {
        self.spawn(|s| async move {
            s.unlock_handle(fh).await;
            s.release(fh).await;
            reply.ok(());
        });
    }

    fn fallocate(&self, _ctx: &Caller, node: u64, fh: u64, offset: u64, length: u64, mode: i32, reply: Reply<()>) {
        self.change("fallocate", node, reply, move |s, _| async move {
            let handle = s.files.get(fh)?;
            let guards = s.guard_change(&handle.inode).await?;
            s.check_locks(fh)?;
            guards.while_valid(s.allocate(&handle, offset..offset + length, mode, guards.freshness)).await?;
            Ok(((), guards))
        });
    }

    fn copy_file_range(
        &self,
        _ctx: &Caller,
        from: (u64, u64, u64),
        to: (u64, u64, u64),
        length: u64,
        reply: Reply<WriteOut>,
    ) {
        self.change("copy_file_range", to.0, reply, move |s, _| async move {
            let (source, target) = (s.files.get(from.1)?, s.files.get(to.1)?);
            // Taking the lease makes other mounts flush their changes to the source file.
            drop(s.guard_inode(&source.inode, Mode::Shared).await?);
            let guards = s.guard_change(&target.inode).await?;
            s.check_locks(from.1).and(s.check_locks(to.1))?;
            let copying = s.copy((&*source, from.2), (&*target, to.2), length, guards.freshness);
            let copied = guards.while_valid(copying).await?;
            Ok((WriteOut(copied), guards))
        });
    }

    fn opendir(&self, _ctx: &Caller, node: u64, _flags: i32, reply: Reply<OpenOut>) {
        let dir = match self.inode(node) {
            Ok(i) => i,
            Err(e) => return reply.error(errno_of(&e)),
        };
        if let Some(_guards) = self.shared.try_guard_names(&dir)
            && let Some(listing) = self.shared.parts.directories.snapshot(&dir)
        {
            return reply.ok(self.shared.open_dir(listing));
        }
        self.dispatch("opendir", node, reply, |s, dir| async move {
            let guards = s.guard_names(&dir).await?;
            let listing = s.parts.directories.list(&dir, guards.freshness).await?;
            Ok((s.open_dir(listing), guards))
        });
    }

    fn readdir(&self, _ctx: &Caller, node: u64, fh: u64, offset: u64, reply: DirReply) {
        let dir = match self.inode(node) {
            Ok(i) => i,
            Err(e) => return reply.error(errno_of(&e)),
        };
        let listing = self.shared.open_dirs.lock().get(&fh).cloned();
        // Reading from offset 0 again (rewinddir) must show the changes since the last listing.
        let current = |l: &Arc<Listing>| {
            let seen = l.seen();
            offset > 0
                || self.shared.parts.directories.is_current(&dir, seen.requested_at)
                    && self.shared.try_guard_names_since(&dir, seen.since).is_some()
        };
        if let Some(listing) = listing.filter(current) {
            return self.shared.fill_dir_reply(&dir, &listing, offset, reply);
        }
        // The listing is outdated or was lost with the previous mount process, so fetch a new one.
        self.spawn(|s| async move {
            let listed = async {
                let guards = s.guard_names(&dir).await?;
                Ok((s.parts.directories.list(&dir, guards.freshness).await?, guards))
            };
            match listed.await {
                Ok((listing, _guards)) => {
                    s.open_dirs.lock().insert(fh, listing.clone());
                    s.fill_dir_reply(&dir, &listing, offset, reply);
                }
                Err(e) => {
                    log("readdir", &dir, &e);
                    reply.error(errno_of(&e));
                }
            }
        });
    }

    fn releasedir(&self, _ctx: &Caller, _node: u64, fh: u64, reply: Reply<()>) {
        self.shared.open_dirs.lock().remove(&fh);
        reply.ok(());
    }

    fn statfs(&self, _ctx: &Caller, node: u64, reply: Reply<StatfsOut>) {
        self.dispatch("statfs", node, reply, |s, inode| async move {
            // An object key can be up to 1024 bytes long, and a Linux file name up to 255 bytes.
            let name_max = if s.parts.source.shared_listing() { 1024 } else { 255 };
            let mut stats = s.parts.source.statfs().await?;
            if let Some(usage) = s.volume_usage(&inode) {
                stats = apply_quota(stats, usage);
            }
            Ok((statfs_out(&stats, name_max), RequestGuards::none()))
        });
    }

    fn setxattr(&self, ctx: &Caller, node: u64, name: &[u8], value: &[u8], flags: i32, reply: Reply<()>) {
        let (name, value) = (Bytes::copy_from_slice(name), Bytes::copy_from_slice(value));
        self.change_once(ctx, "setxattr", node, reply, move |s, inode, request| async move {
            let guards = s.guard_change(&inode).await?;
            let set =
                guards.while_valid(request.begin(&s, None)?.set_xattr(&inode.locator(), &name, &value, flags)).await;
            inode.expire();
            set.map(|()| ((), guards))
        });
    }

    fn removexattr(&self, ctx: &Caller, node: u64, name: &[u8], reply: Reply<()>) {
        let name = Bytes::copy_from_slice(name);
        self.change_once(ctx, "removexattr", node, reply, move |s, inode, request| async move {
            let guards = s.guard_change(&inode).await?;
            let removed = guards.while_valid(request.begin(&s, None)?.remove_xattr(&inode.locator(), &name)).await;
            inode.expire();
            removed.map(|()| ((), guards))
        });
    }

    fn getxattr(&self, _ctx: &Caller, node: u64, name: &[u8], reply: XattrReply) {
        let name = Bytes::copy_from_slice(name);
        self.with_xattrs(node, reply, move |all| {
            let value = all.into_iter().find(|(n, _)| *n == name).map(|(_, v)| v);
            value.ok_or_else(|| Error::new(Kind::NoData, "no such attribute"))
        });
    }

    fn listxattr(&self, _ctx: &Caller, node: u64, reply: XattrReply) {
        self.with_xattrs(node, reply, |all| {
            let names: Vec<u8> = all.iter().flat_map(|(n, _)| n.iter().copied().chain([0])).collect();
            Ok(names.into())
        });
    }

    fn lseek(&self, _ctx: &Caller, node: u64, fh: u64, offset: i64, whence: i32, reply: Reply<LseekOut>) {
        let hole = match whence {
            libc::SEEK_DATA => false,
            libc::SEEK_HOLE => true,
            _ => return reply.error(Errno::EINVAL),
        };
        let inode = match self.inode(node) {
            Ok(i) => i,
            Err(e) => return reply.error(errno_of(&e)),
        };
        let Ok(offset) = u64::try_from(offset) else { return reply.error(Errno::ENXIO) };
        match self.shared.files.get(fh) {
            Ok(handle) => self.spawn(|s| async move {
                reply.end(s.seek(&handle, offset, hole).await.map(LseekOut));
            }),
            Err(_) => reply.end(seek_by_size(inode.size(), offset, hole).map(LseekOut)),
        }
    }
}

impl EfcFs {
    fn read_node(&self, call: ReadCall, inode: Arc<Inode>, fh: u64, at: ReadAt, reply: ReadReply) {
        let range = at.offset..at.offset + at.size as u64;
        if !self.shared.parts.namespace.follows() {
            return self.read_version(call, inode, range, reply);
        }
        if let Some(guards) = self.shared.try_guard_inode(&inode)
            && self.shared.check_locks(fh).is_ok()
            && let Some(data) = self.shared.read_ready(call, &inode, range.clone(), at.for_cache)
        {
            reply.data(data);
            return drop(guards);
        }
        self.spawn(|s| async move {
            let read = s.read_following(call, &inode, fh, range.clone(), at.for_cache).await;
            match read.and_then(|read| s.check_locks(fh).map(|()| read)) {
                Ok((data, guards)) => {
                    trace!(path = inode.path(), ?range, got = data.bytes(), size = inode.size(), "read");
                    reply.data(data);
                    if guards.bypassing {
                        // This read ran during a recall, so its data must not stay cached. Even a
                        // direct I/O handle fills the page cache if the file is memory-mapped.
                        // `guards` delays the release of the lease until this invalidation ends.
                        s.invalidate_bypassed_pages(&inode, range).await;
                    }
                }
                Err(e) => {
                    s.report_failure("read", call.thread, &inode, &e);
                    reply.error(errno_of(&e));
                }
            }
        });
    }

    /// Handles READ for an inode that stands for one immutable version of a file.
    fn read_version(&self, call: ReadCall, inode: Arc<Inode>, range: Range<u64>, reply: ReadReply) {
        let range = range.start..range.end.min(inode.size());
        if range.is_empty() {
            return reply.bytes(&[]);
        }
        let (ready, plan) = self.shared.try_read(call, &inode, range.clone());
        if let Some(data) = ready {
            return reply.data(data);
        }
        self.spawn(|s| async move {
            match s.fetch(call, &inode, range, plan).await {
                Ok(data) => reply.data(data),
                Err(e) => {
                    s.report_failure("read", call.thread, &inode, &e);
                    if e.is(Kind::Stale) {
                        s.expire_stale_inode(&inode);
                    }
                    reply.error(errno_of(&e));
                }
            }
        });
    }

    fn with_xattrs(
        &self,
        node: u64,
        reply: XattrReply,
        pick: impl FnOnce(Vec<(Bytes, Bytes)>) -> Result<Bytes> + Send + 'static,
    ) {
        if !self.shared.parts.source.has_xattrs() {
            // After ENOSYS, the kernel stops sending this request.
            return reply.error(Errno::ENOSYS);
        }
        let inode = match self.inode(node) {
            Ok(i) => i,
            Err(e) => return reply.error(errno_of(&e)),
        };
        self.spawn(|s| async move {
            match s.parts.source.xattrs(&inode.locator()).await.and_then(pick) {
                Ok(value) => reply.value(&value),
                Err(e) => {
                    log("xattr", &inode, &e);
                    reply.error(errno_of(&e));
                }
            }
        });
    }
}

/// Converts the arguments of MKNOD to a description of the new node.
///
/// # Errors
/// Returns [`Kind::Invalid`] if `mode` has a file type that MKNOD cannot create.
fn new_special(mode: u32, rdev: u32, owner: Owner) -> Result<NewNode> {
    let what = match mode & libc::S_IFMT {
        0 | libc::S_IFREG => NewKind::File,
        libc::S_IFIFO => NewKind::Fifo,
        libc::S_IFSOCK => NewKind::Socket,
        libc::S_IFCHR => NewKind::CharDevice(rdev),
        libc::S_IFBLK => NewKind::BlockDevice(rdev),
        _ => return Err(Error::new(Kind::Invalid, "invalid file type")),
    };
    Ok(NewNode { kind: what, mode: mode & 0o7777, uid: owner.uid, gid: owner.gid })
}

/// Applies a volume's quota to the origin's statistics. The available space never exceeds that of
/// the origin.
fn apply_quota(origin: FsStats, (limit, used): (Amount, Amount)) -> FsStats {
    let left = |limit: i64, used: i64| (limit - used).max(0) as u64;
    let mut stats = origin;
    if limit.bytes > 0 {
        stats.total_bytes = limit.bytes as u64;
        stats.free_bytes = left(limit.bytes, used.bytes);
        stats.available_bytes = stats.free_bytes.min(stats.available_bytes);
    }
    if limit.files > 0 {
        stats.total_files = limit.files as u64;
        stats.free_files = left(limit.files, used.files);
    }
    stats
}

pub(crate) fn statfs_out(f: &FsStats, name_max: u32) -> StatfsOut {
    const UNIT: u64 = 4096;
    StatfsOut {
        blocks: f.total_bytes / UNIT,
        blocks_free: f.free_bytes / UNIT,
        blocks_available: f.available_bytes / UNIT,
        files: f.total_files,
        files_free: f.free_files,
        block_size: super::IO_BYTES,
        fragment_size: UNIT as u32,
        name_max,
    }
}
