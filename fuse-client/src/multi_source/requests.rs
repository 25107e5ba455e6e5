//! The FUSE operations of a mount with several sources.
//!
//! Each request is forwarded to the source that owns its node id. Requests for *virtual
//! directories* (the root and any other directories above the sources) are answered here.

use super::{MultiSourceFs, NAME_TTL, ROOT, VirtualEntry};
use crate::fuse::{FuseFs, send, statfs_out};
use crate::kernel::{
    AttrOut, Caller, CreateOut, DirReply, DuplicateRequestCache, EntryOut, Errno, FileSystem, IoctlOut, LockOut,
    LockRange, LseekOut, NodeAttr, NodeSpace, OpenOut, Owner, ReadAt, ReadReply, Reply, RoutableReply, Session,
    SetAttr, StatfsOut, WriteAt, WriteOut, XattrReply,
};
use bytes::Bytes;
use efc_backend::FsStats;
use efc_vfs::{DirPage, Vfs};
use futures::future::join_all;
use std::sync::Arc;
use tracing::Instrument;

/// The maximum name length in a virtual directory, in bytes.
const NAME_MAX: u32 = 255;

/// Returns whether `node` is a virtual directory.
fn is_virtual(node: u64) -> bool {
    NodeSpace::split(node).0 == NodeSpace::default()
}

/// Returns the id of `other` within its source, if `other` and `node` belong to the same source.
fn id_in_same_source(node: u64, other: u64) -> Option<u64> {
    let (space, _) = NodeSpace::split(node);
    let (other, id) = NodeSpace::split(other);
    (space == other).then_some(id)
}

impl FileSystem for MultiSourceFs {
    fn duplicates(&self) -> Option<Arc<DuplicateRequestCache>> {
        self.mount.duplicates.clone()
    }

    fn attach(&self, session: &Arc<Session>) {
        let state = self.state.write();
        // Sources that start later get the session in `reconcile`.
        let _ = self.session.set(Arc::downgrade(session));
        for source in state.sources.values() {
            source.fs.attach(session);
        }
    }

    fn lookup(&self, ctx: &Caller, parent: u64, name: &[u8], reply: Reply<EntryOut>) {
        if !is_virtual(parent) {
            return self.route(parent, Errno::ESTALE, reply, |fs, parent, reply| fs.lookup(ctx, parent, name, reply));
        }
        let state = self.state.read();
        let named = std::str::from_utf8(name).ok().and_then(|name| state.names(parent)?.get(name).copied());
        match named {
            None => reply.error(Errno::ENOENT),
            Some(VirtualEntry::Missing(errno)) => reply.error(errno),
            Some(VirtualEntry::Dir(node)) => {
                let attr = state.attr(node);
                let ttl = NAME_TTL;
                reply.ok(EntryOut { node, attr, entry_ttl: ttl, attr_ttl: ttl });
            }
            Some(VirtualEntry::Source(space)) => match state.sources.get(&space).cloned() {
                Some(source) => {
                    drop(state);
                    send(source.vfs.lookup_root(NAME_TTL).for_thread(ctx.pid), reply.within(NodeSpace(space)));
                }
                None => reply.error(Errno::EIO),
            },
        }
    }

    fn forget(&self, node: u64, count: u64) {
        let (space, id) = NodeSpace::split(node);
        let source = self.state.read().sources.get(&space.0).cloned();
        if let Some(source) = source {
            source.fs.forget(id, count);
        }
    }

    fn getattr(&self, ctx: &Caller, node: u64, reply: Reply<AttrOut>) {
        if is_virtual(node) {
            let state = self.state.read();
            return reply.ok(AttrOut { attr: state.attr(node), ttl: NAME_TTL });
        }
        self.route(node, Errno::ESTALE, reply, |fs, node, reply| fs.getattr(ctx, node, reply));
    }

    fn setattr(&self, ctx: &Caller, node: u64, set: &SetAttr, reply: Reply<AttrOut>) {
        self.route_write(node, reply, |fs, node, reply| fs.setattr(ctx, node, set, reply));
    }

    fn readlink(&self, ctx: &Caller, node: u64, reply: Reply<Bytes>) {
        self.route(node, Errno::EINVAL, reply, |fs, node, reply| fs.readlink(ctx, node, reply));
    }

    fn mknod(&self, ctx: &Caller, dir: u64, name: &[u8], mode: u32, owner: Owner, rdev: u32, reply: Reply<EntryOut>) {
        self.route_write(dir, reply, |fs, dir, reply| fs.mknod(ctx, dir, name, mode, owner, rdev, reply));
    }

    fn mkdir(&self, ctx: &Caller, dir: u64, name: &[u8], mode: u32, owner: Owner, reply: Reply<EntryOut>) {
        self.route_write(dir, reply, |fs, dir, reply| fs.mkdir(ctx, dir, name, mode, owner, reply));
    }

    fn unlink(&self, ctx: &Caller, dir: u64, name: &[u8], reply: Reply<()>) {
        self.route_write(dir, reply, |fs, dir, reply| fs.unlink(ctx, dir, name, reply));
    }

    fn rmdir(&self, ctx: &Caller, dir: u64, name: &[u8], reply: Reply<()>) {
        self.route_write(dir, reply, |fs, dir, reply| fs.rmdir(ctx, dir, name, reply));
    }

    fn symlink(&self, ctx: &Caller, dir: u64, name: &[u8], target: &[u8], owner: Owner, reply: Reply<EntryOut>) {
        self.route_write(dir, reply, |fs, dir, reply| fs.symlink(ctx, dir, name, target, owner, reply));
    }

    fn rename(&self, ctx: &Caller, dir: u64, name: &[u8], to: u64, new_name: &[u8], flags: u32, reply: Reply<()>) {
        self.route_write(dir, reply, |fs, from, reply| match id_in_same_source(dir, to) {
            Some(to) => fs.rename(ctx, from, name, to, new_name, flags, reply),
            None => reply.error(Errno::EXDEV),
        });
    }

    fn link(&self, ctx: &Caller, node: u64, dir: u64, name: &[u8], reply: Reply<EntryOut>) {
        self.route_write(node, reply, |fs, id, reply| match id_in_same_source(node, dir) {
            Some(dir) => fs.link(ctx, id, dir, name, reply),
            None => reply.error(Errno::EXDEV),
        });
    }

    fn create(
        &self,
        ctx: &Caller,
        dir: u64,
        name: &[u8],
        mode: u32,
        owner: Owner,
        flags: i32,
        reply: Reply<CreateOut>,
    ) {
        self.route_write(dir, reply, |fs, dir, reply| fs.create(ctx, dir, name, mode, owner, flags, reply));
    }

    fn open(&self, ctx: &Caller, node: u64, flags: i32, reply: Reply<OpenOut>) {
        let open = |fs: &FuseFs, node, reply| fs.open(ctx, node, flags, reply);
        match flags & libc::O_ACCMODE {
            libc::O_RDONLY => self.route(node, Errno::EISDIR, reply, open),
            _ => self.route_write(node, reply, open),
        }
    }

    fn read(&self, ctx: &Caller, node: u64, fh: u64, at: ReadAt, reply: ReadReply) {
        self.route(node, Errno::EISDIR, reply, |fs, node, reply| fs.read(ctx, node, fh, at, reply));
    }

    fn write(&self, ctx: &Caller, node: u64, fh: u64, at: WriteAt, data: Bytes, reply: Reply<WriteOut>) {
        self.route(node, Errno::EISDIR, reply, |fs, node, reply| fs.write(ctx, node, fh, at, data, reply));
    }

    fn release(&self, ctx: &Caller, node: u64, fh: u64, flags: i32, reply: Reply<()>) {
        self.route(node, Errno::EISDIR, reply, |fs, node, reply| fs.release(ctx, node, fh, flags, reply));
    }

    fn flush(&self, ctx: &Caller, node: u64, fh: u64, lock_owner: u64, reply: Reply<()>) {
        self.route(node, Errno::EISDIR, reply, |fs, node, reply| fs.flush(ctx, node, fh, lock_owner, reply));
    }

    fn fsync(&self, ctx: &Caller, node: u64, fh: u64, datasync: bool, reply: Reply<()>) {
        self.route(node, Errno::EISDIR, reply, |fs, node, reply| fs.fsync(ctx, node, fh, datasync, reply));
    }

    fn fsyncdir(&self, ctx: &Caller, node: u64, fh: u64, datasync: bool, reply: Reply<()>) {
        if is_virtual(node) {
            let sources: Vec<_> = self.sources().into_iter().map(|(_, source)| source.vfs.clone()).collect();
            return send(Vfs::sync_all(sources).for_thread(ctx.pid), reply);
        }
        self.route(node, Errno::ESTALE, reply, |fs, node, reply| fs.fsyncdir(ctx, node, fh, datasync, reply));
    }

    fn getlk(&self, ctx: &Caller, node: u64, fh: u64, owner: u64, range: LockRange, reply: Reply<LockOut>) {
        self.route(node, Errno::EOPNOTSUPP, reply, |fs, node, reply| fs.getlk(ctx, node, fh, owner, range, reply));
    }

    fn setlk(&self, ctx: &Caller, node: u64, fh: u64, owner: u64, range: LockRange, wait: bool, reply: Reply<()>) {
        self.route(node, Errno::EOPNOTSUPP, reply, |fs, node, reply| {
            fs.setlk(ctx, node, fh, owner, range, wait, reply)
        });
    }

    fn opendir(&self, ctx: &Caller, node: u64, flags: i32, reply: Reply<OpenOut>) {
        if is_virtual(node) {
            return reply.ok(OpenOut::default());
        }
        self.route(node, Errno::ESTALE, reply, |fs, node, reply| fs.opendir(ctx, node, flags, reply));
    }

    fn readdir(&self, ctx: &Caller, node: u64, fh: u64, offset: u64, reply: DirReply) {
        if !is_virtual(node) {
            return self.route(node, Errno::ESTALE, reply, |fs, node, reply| fs.readdir(ctx, node, fh, offset, reply));
        }
        let state = self.state.read();
        let names = state.names(node).unwrap_or_default();
        let dots = [(".", node), ("..", node)];
        // The entries carry no attributes. The kernel sends a lookup if it needs them.
        let named = names.into_iter().map(|(name, named)| match named {
            VirtualEntry::Dir(id) => (name, id),
            VirtualEntry::Source(space) => (name, NodeSpace(space).node(ROOT)),
            // An unavailable source has no inode, so use a number that no inode has.
            VirtualEntry::Missing(_) => (name, u64::MAX),
        });
        let mut page = reply.page();
        for (at, (name, ino)) in dots.into_iter().chain(named).enumerate().skip(offset as usize) {
            let entry =
                EntryOut { attr: NodeAttr { ino, mode: libc::S_IFDIR, ..NodeAttr::default() }, ..EntryOut::default() };
            if !page.fits(name.as_bytes()) {
                break;
            }
            page.add(name.as_bytes(), at as u64 + 1, &entry);
        }
        reply.finish(page);
    }

    fn releasedir(&self, ctx: &Caller, node: u64, fh: u64, reply: Reply<()>) {
        if is_virtual(node) {
            return reply.ok(());
        }
        self.route(node, Errno::ESTALE, reply, |fs, node, reply| fs.releasedir(ctx, node, fh, reply));
    }

    fn announce(&self, ctx: &Caller, node: u64, fh: u64, list: Bytes, reply: Reply<IoctlOut>) {
        self.route(node, Errno::ENOTTY, reply, |fs, node, reply| fs.announce(ctx, node, fh, list, reply));
    }

    fn ask(&self, node: u64, question: Bytes, reply: Reply<IoctlOut>) {
        match is_virtual(node) {
            true => self.mount.desk.answer(None, &question, reply),
            false => self.route(node, Errno::ESTALE, reply, |fs, node, reply| fs.ask(node, question, reply)),
        }
    }

    fn statfs(&self, ctx: &Caller, node: u64, reply: Reply<StatfsOut>) {
        if !is_virtual(node) {
            return self.route(node, Errno::ESTALE, reply, |fs, node, reply| fs.statfs(ctx, node, reply));
        }
        let sources = self.sources();
        let work = async move {
            let all = join_all(sources.iter().map(|(_, source)| source.vfs.source().statfs())).await;
            // Sources whose statfs fails are left out of the sum.
            let sum = all.into_iter().flatten().fold(FsStats::default(), |sum, one| FsStats {
                total_bytes: sum.total_bytes.saturating_add(one.total_bytes),
                free_bytes: sum.free_bytes.saturating_add(one.free_bytes),
                available_bytes: sum.available_bytes.saturating_add(one.available_bytes),
                total_files: sum.total_files.saturating_add(one.total_files),
                free_files: sum.free_files.saturating_add(one.free_files),
            });
            reply.ok(statfs_out(&sum, NAME_MAX));
        };
        self.runtime.spawn(work.in_current_span());
    }

    fn setxattr(&self, ctx: &Caller, node: u64, name: &[u8], value: &[u8], flags: i32, reply: Reply<()>) {
        self.route_write(node, reply, |fs, node, reply| fs.setxattr(ctx, node, name, value, flags, reply));
    }

    fn removexattr(&self, ctx: &Caller, node: u64, name: &[u8], reply: Reply<()>) {
        self.route_write(node, reply, |fs, node, reply| fs.removexattr(ctx, node, name, reply));
    }

    fn getxattr(&self, ctx: &Caller, node: u64, name: &[u8], reply: XattrReply) {
        self.route(node, Errno::ENODATA, reply, |fs, node, reply| fs.getxattr(ctx, node, name, reply));
    }

    fn listxattr(&self, ctx: &Caller, node: u64, reply: XattrReply) {
        if is_virtual(node) {
            return reply.value(&[]);
        }
        self.route(node, Errno::ESTALE, reply, |fs, node, reply| fs.listxattr(ctx, node, reply));
    }

    fn lseek(&self, ctx: &Caller, node: u64, fh: u64, offset: i64, whence: i32, reply: Reply<LseekOut>) {
        self.route(node, Errno::EINVAL, reply, |fs, node, reply| fs.lseek(ctx, node, fh, offset, whence, reply));
    }

    fn fallocate(&self, ctx: &Caller, node: u64, fh: u64, offset: u64, length: u64, mode: i32, reply: Reply<()>) {
        self.route_write(node, reply, |fs, node, reply| fs.fallocate(ctx, node, fh, offset, length, mode, reply));
    }

    fn copy_file_range(
        &self,
        ctx: &Caller,
        from: (u64, u64, u64),
        to: (u64, u64, u64),
        length: u64,
        reply: Reply<WriteOut>,
    ) {
        self.route_write(to.0, reply, |fs, target, reply| match id_in_same_source(to.0, from.0) {
            Some(node) => {
                fs.copy_file_range(ctx, (node, from.1, from.2), (target, to.1, to.2), length, reply);
            }
            // The kernel falls back to reading and writing.
            None => reply.error(Errno::EXDEV),
        });
    }
}
