//! The operations of a [`Vfs`], each of which routes a request to its handler.
//!
//! These methods never block. They answer from the cache if the required lease is already held.
//! Otherwise they leave the work to the [`Answer`].

use super::Vfs;
use super::answer::{Answer, Held};
use super::data::io::{VERSIONS_MAX, seek_by_size};
use super::data::open::Opening;
use super::data::passthrough::CACHED;
use super::dispatch::log;
use super::leases::freshness::RequestGuards;
use super::names::change::NameInDir;
use super::names::reserved::is_out_of_reach;
use super::readdir::OpenDir;
use crate::inodes::{Inode, ROOT_ID};
use crate::pending::{Ahead, Lane};
use crate::read::ReadTarget;
use crate::read::activity::ReadCall;
use crate::waits::Call;
use crate::{
    AttrOut, Caller, CreateOut, DirPage, EntryOut, LockRange, LockRefusal, LockResult, OpenOut, ReadAt, StatsOut,
    WriteAt,
};
use bytes::Bytes;
use efc_backend::tree::{Allocate, Change, NewKind, NewNode, RenameMode};
use efc_backend::{FsStats, Right};
use efc_common::amount::Amount;
use efc_common::lease::Mode;
use efc_common::node::FileKind;
use efc_common::user::Actor;
use efc_common::{Error, Kind};
use futures::future::{OptionFuture, join};
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::time::Instant;

/// Names and attributes.
impl Vfs {
    /// Looks up `name` in the directory `parent`. A missing name has an entry with node 0. Any
    /// other entry counts as one lookup, and its node stays valid until [`Vfs::forget`] undoes them
    /// all.
    pub fn lookup(&self, parent: u64, name: &[u8]) -> Answer<EntryOut> {
        self.lookup_for(0, parent, name)
    }

    /// Like [`Vfs::lookup`], for a `thread` whose system call can be seen.
    pub fn lookup_for(&self, thread: u32, parent: u64, name: &[u8]) -> Answer<EntryOut> {
        let s = &self.shared;
        let dir = match s.inode(parent) {
            Ok(dir) if dir.dir.is_some() => dir,
            Ok(_) => return Answer::failed(Error::new(Kind::NotADirectory, "not a directory")),
            Err(e) => return Answer::failed(e),
        };
        // The image of an older snapshot must still find all that its index has.
        if is_out_of_reach(name) && !s.source.is_index() {
            return Answer::unguarded(EntryOut::default());
        }
        let name = Bytes::copy_from_slice(name);
        let is_guarded = s.meta.is_guarded(&dir, &name);
        // On a close-to-open mount, a cached absence is no answer for an `open`.
        let asks = s.leasing.asks_at_open;
        let is_sure = move |entry: &EntryOut| entry.node != 0 || !asks;
        let mut may_be_cached = is_guarded;
        if !is_guarded && let Some((entry, guards)) = s.meta.look_up_now(&dir, &name) {
            if is_sure(&entry) {
                s.handover.commit_journal();
                return Answer::now(entry, guards);
            }
            may_be_cached = true;
        }
        s.dispatch("lookup", parent, move |s, dir| async move {
            if is_guarded {
                s.source.users().check_lookup(&dir).await?;
            }
            if may_be_cached
                && let Some(cached) = s.meta.look_up_now(&dir, &name)
                && (is_sure(&cached.0) || !s.kernel.downstream.may_open_existing(thread).await)
            {
                return Ok(cached);
            }
            if let Some(peeked) = s.meta.peek_entry(&dir, &name).await? {
                return Ok(peeked);
            }
            let guards = s.meta.guard_lookup(&dir, &name).await?;
            let (found, ()) =
                futures::join!(s.meta.look_up(&dir, &name, &guards), s.meta.renew_acls(thread, &dir, &guards));
            let mut found = found?;
            s.leasing.guard_link(&guards, found.node.as_ref()).await;
            if !guards.is_uncached() && !s.leasing.is_newest(&dir, &name, found.node.as_ref(), found.stamp) {
                found = s.directories.find_at_origin(&dir, &name, guards.freshness).await?;
            }
            for _ in 0..VERSIONS_MAX {
                let Some(node) = &found.node else { break };
                if !s.meta.is_former_link(node).await && !s.meta.contradicts(&dir, &name, node, found.stamp) {
                    break;
                }
                found = s.directories.find_at_origin(&dir, &name, guards.freshness).await?;
            }
            s.directories.check_length(&dir, &name, &found)?;
            Ok((s.meta.lookup_reply(&guards, &dir, &name, found), guards))
        })
    }

    /// Returns an entry for the root, for a user that shows it as a subdirectory. That user may
    /// cache the name for `ttl`.
    pub fn lookup_root(&self, ttl: Duration) -> Answer<EntryOut> {
        self.shared.dispatch("lookup", ROOT_ID, move |s, root| async move {
            let (AttrOut { attr, ttl: attr_ttl }, guards) = if let Some(guards) = s.leasing.try_guard_inode(&root)
                && s.meta.attr_is_known(&root)
            {
                (s.meta.attr_out(&root, &guards), guards)
            } else {
                s.meta.getattr(&root).await?
            };
            Ok((EntryOut { node: ROOT_ID, attr, entry_ttl: ttl, attr_ttl }, guards))
        })
    }

    /// Undoes `count` lookups of `node`.
    pub fn forget(&self, node: u64, count: u64) {
        self.shared.recovery.forget(node, count);
    }

    /// Returns the attributes of a node.
    pub fn getattr(&self, node: u64) -> Answer<AttrOut> {
        let s = &self.shared;
        s.with_inode(node, |inode| {
            if s.meta.may_grow(&inode) {
                if let Some(guards) = s.leasing.guard_if_held(&inode)
                    && inode.is_fresh()
                    && !inode.has_stale_pages()
                {
                    return Answer::now(s.meta.attr_out(&inode, &guards), guards);
                }
                return s.dispatch("getattr", node, |s, inode| async move { s.versions.getattr(&inode).await });
            }
            if s.meta.attr_is_known(&inode)
                && let Some(guards) = s.leasing.try_guard_inode(&inode)
            {
                return Answer::now(s.meta.attr_out(&inode, &guards), guards);
            }
            s.dispatch("getattr", node, |s, inode| async move { s.meta.getattr(&inode).await })
        })
    }

    /// Like [`Vfs::getattr`], for a kernel, which also asks in order to open a file.
    /// [`Kind::Stale`] then asks for a new lookup.
    pub fn getattr_by(&self, by: &Caller, node: u64) -> Answer<AttrOut> {
        let s = &self.shared;
        let is_in_doubt = |inode: &Arc<Inode>| s.meta.unread.is_in_doubt(inode) || s.may_have_lost_name(inode);
        if !s.namespace.get(node).is_some_and(|inode| is_in_doubt(&inode)) {
            return self.getattr(node);
        }
        let thread = by.pid;
        s.dispatch("getattr", node, move |s, inode| async move { s.getattr_before_open(&inode, thread).await })
    }

    /// Changes attributes. `fh` is the handle if the call was made on an open file.
    pub fn setattr(&self, by: &Caller, node: u64, change: Change, fh: Option<u64>) -> Answer<AttrOut> {
        let thread = by.pid;
        self.shared.change_once(by, "setattr", (node, b""), move |s, inode, request| async move {
            let handle = fh.and_then(|fh| s.files.get(fh).ok());
            // After a failed direct write, the kernel truncates the file to the size that it last
            // knew (`fuse_do_truncate`). That would cut off what other mounts have written since.
            let has_failed = change.size.is_some() && handle.as_ref().is_some_and(|h| h.has_failed.load(SeqCst));
            if has_failed && s.kernel.downstream.is_writing(thread).await {
                return s.meta.getattr(&inode).await;
            }
            let Some(handle) = handle else { return s.edits.set_attr(&inode, thread, change, fh, request).await };
            if change.size.is_some() {
                s.io.note_writer(&handle, thread, None);
            }
            let changed = handle.actor.clone().run(s.edits.set_attr(&inode, thread, change, fh, request)).await;
            if let Some(end) = change.size.filter(|size| *size > inode.size()) {
                s.io.fail_save_if_refused(&handle, end, &changed).await;
            }
            changed
        })
    }

    /// Returns the target of a symbolic link, which never changes. [`Kind::Stale`] asks for a new
    /// lookup.
    pub fn readlink(&self, node: u64) -> Answer<Bytes> {
        if self.shared.inode(node).is_ok_and(|inode| inode.kind != FileKind::Symlink) {
            return Answer::failed(Error::new(Kind::Invalid, "not a symbolic link"));
        }
        self.shared.dispatch("readlink", node, |s, inode| async move {
            Ok((s.meta.readlink(&inode).await?, RequestGuards::none()))
        })
    }

    /// Creates a node of any kind without opening it. The entry counts as a lookup.
    pub fn make(&self, by: &Caller, parent: u64, name: &[u8], new: NewNode) -> Answer<EntryOut> {
        let at = (parent, name);
        let name = Bytes::copy_from_slice(name);
        let umask = by.umask;
        let operation = match new.kind {
            NewKind::Directory => "mkdir",
            NewKind::Symlink(_) => "symlink",
            _ => "mknod",
        };
        self.shared.change_once(by, operation, at, move |s, dir, request| async move {
            s.edits.create_node(NameInDir { dir, name }, new, umask, request).await
        })
    }

    /// Removes an empty directory if `is_dir` is set, and otherwise any other node.
    pub fn remove(&self, by: &Caller, parent: u64, name: &[u8], is_dir: bool) -> Answer<()> {
        let at = (parent, name);
        let name = Bytes::copy_from_slice(name);
        self.shared.change_once(by, if is_dir { "rmdir" } else { "unlink" }, at, move |s, dir, request| async move {
            s.edits.remove(NameInDir { dir, name }, is_dir, request).await
        })
    }

    /// Renames an entry. `from` and `to` are each a directory and a name in it.
    pub fn rename(&self, by: &Caller, from: (u64, &[u8]), to: (u64, &[u8]), mode: RenameMode) -> Answer<()> {
        self.rename_checked(by, from, to, mode, None)
    }

    /// Like [`Vfs::rename`], but fails with [`Kind::Conflict`] unless `to` is a file with this
    /// version. With leases, no other mount can change it in between.
    pub fn replace(&self, by: &Caller, from: (u64, &[u8]), to: (u64, &[u8]), version: Bytes) -> Answer<()> {
        self.rename_checked(by, from, to, RenameMode::Replace, Some(version))
    }

    fn rename_checked(
        &self,
        by: &Caller,
        from: (u64, &[u8]),
        to: (u64, &[u8]),
        mode: RenameMode,
        expected: Option<Bytes>,
    ) -> Answer<()> {
        let name = Bytes::copy_from_slice(from.1);
        let new_parent = to.0;
        let new_name = Bytes::copy_from_slice(to.1);
        self.shared.note_mover(by, from, to);
        let news = self.shared.begin_news(to.0, to.1);
        self.shared.change_once(by, "rename", from, move |s, dir, request| async move {
            let _news = news;
            let to = NameInDir { dir: s.inode(new_parent)?, name: new_name };
            s.source.users().check_path(&to.dir).await?;
            s.edits.rename(NameInDir { dir, name }, to, mode, expected, request).await
        })
    }

    /// Creates a hard link to `node`. The entry counts as a lookup.
    pub fn link(&self, by: &Caller, node: u64, parent: u64, name: &[u8]) -> Answer<EntryOut> {
        let name = Bytes::copy_from_slice(name);
        self.shared.note_author(by, parent, &name);
        let news = self.shared.begin_news(parent, &name);
        let thread = by.pid;
        self.shared.change_once(by, "link", (node, b""), move |s, inode, request| async move {
            let _news = news;
            let at = NameInDir { dir: s.inode(parent)?, name };
            s.source.users().check_path(&at.dir).await?;
            s.edits.link(&inode, at, thread, request).await
        })
    }

    /// Returns the size and usage of the origin, or of the volume that contains `node`.
    pub fn statfs(&self, node: u64) -> Answer<StatsOut> {
        self.shared.dispatch("statfs", node, |s, inode| async move {
            let stats = s.source.statfs().await?;
            let space = s.quota.volume_usage(&inode).map_or(stats, |(limit, used)| apply_quota(stats, limit, used));
            let name_bytes_max = s.source.name_bytes_max(&inode.locator());
            Ok((StatsOut { space, name_bytes_max }, RequestGuards::none()))
        })
    }
}

/// Directory handles.
impl Vfs {
    /// Lists a directory, and returns a handle to that listing.
    pub fn opendir(&self, node: u64) -> Answer<OpenOut> {
        let s = &self.shared;
        let fh = s.next_listing();
        s.with_inode(node, |dir| {
            if !s.leasing.asks_at_open
                && !s.source.users().needs_check(&dir, Right::Read)
                && s.meta.unconfirmed(&dir).is_empty()
                && let Some(guards) = s.leasing.try_guard_names(&dir)
                && let Some(listing) = s.directories.snapshot(&dir)
            {
                return Answer::now(s.open_dir(&dir, fh, listing.into()), guards);
            }
            s.dispatch("opendir", node, move |s, dir| async move {
                s.source.users().check(&dir, Right::Read).await?;
                let guards = s.meta.guard_listing(&dir).await?;
                let open = s.read_dir_at_open(&dir, guards.freshness).await?;
                Ok((s.open_dir(&dir, fh, open), guards))
            })
        })
    }

    /// Fills `page` with the entries from `offset` on, which is 0 or the offset of an earlier
    /// entry. An empty page marks the end.
    pub fn readdir<P: DirPage>(&self, node: u64, fh: u64, offset: u64, mut page: P) -> Answer<P> {
        let s = &self.shared;
        s.with_inode(node, |dir| {
            let open = s.open_dirs.lock().get(fh).cloned();
            // Reading from offset 0 again (rewinddir) must show the changes since the last listing.
            let current = |open: &&OpenDir| {
                let stamp = open.listing.stamp();
                offset > 0
                    || s.directories.is_current(&dir, stamp.asked)
                        && s.leasing.try_guard_names_since(&dir, stamp).is_some()
            };
            if let Some(open) = open.as_ref().filter(|open| open.covers(offset)).filter(current) {
                if let Err(e) = s.check_end(open, offset) {
                    log("readdir", &dir, &e);
                    return Answer::failed(e);
                }
                let guards = s.fill_page(&dir, open, offset, &mut page);
                return Answer::now(page, guards);
            }
            // The listing is outdated, used up, or was lost with the previous process.
            Answer::later(s, Some(Call::new("readdir", node)), |s| async move {
                let failed = |e: &Error| log("readdir", &dir, e);
                let number = s.next_listing();
                let names = s.meta.guard_listing(&dir).await.inspect_err(failed)?;
                let open = s.read_dir(&dir, offset, open, names.freshness).await.inspect_err(failed)?;
                s.keep_open_dir(fh, &dir, number, open.clone());
                s.check_end(&open, offset).inspect_err(failed)?;
                let guards = s.fill_page(&dir, &open, offset, &mut page);
                guards.keep_with(names);
                Ok(Held::new(page, guards))
            })
        })
    }

    /// Prepares for a walk of all below a directory that the caller has just listed.
    pub fn expect_walk(&self, node: u64) -> Answer<()> {
        self.shared.dispatch("readdir", node, |s, dir| async move {
            s.directories.ahead.list_below(&dir.locator()).await;
            Ok(((), RequestGuards::none()))
        })
    }

    /// Makes a directory's names durable, and waits until the origin has the closed files below it.
    pub fn fsyncdir(&self, node: u64) -> Answer<()> {
        self.shared.dispatch("fsyncdir", node, |s, dir| async move {
            s.writes.sync(Ahead::Below(&dir.locator())).await?;
            Ok(((), RequestGuards::none()))
        })
    }

    /// Releases a directory handle.
    pub fn releasedir(&self, fh: u64) {
        self.shared.open_dirs.lock().remove(fh);
        self.shared.reads.announcements.close(fh);
    }
}

/// File handles. A read-only file system ignores the `fh` of a read.
impl Vfs {
    fn opening(&self, by: &Caller, flags: i32) -> Opening {
        let how = Opening { flags, by: by.pid, direct: false, unique: by.unique };
        // A close asks whether it comes from the opener's process, which may outlive the thread.
        let is_staged = how.writes() && self.shared.writes.quirks.publishes_on_close;
        let process = is_staged.then(|| self.shared.kernel.downstream.process_of(by.pid)).flatten();
        Opening { by: process.unwrap_or(by.pid), ..how }
    }

    /// Creates a file and opens it with the `flags` of `open(2)`. The entry counts as a lookup. If
    /// the name exists and `O_EXCL` is not set, [`Kind::Stale`] asks for a new lookup.
    pub fn create(&self, by: &Caller, parent: u64, name: &[u8], new: NewNode, flags: i32) -> Answer<CreateOut> {
        let at = (parent, name);
        let name = Bytes::copy_from_slice(name);
        let umask = by.umask;
        let how = self.opening(by, flags);
        self.shared.change_once(by, "create", at, move |s, dir, request| async move {
            s.edits.create(NameInDir { dir, name }, new, umask, how, request).await
        })
    }

    /// Opens a file with the `flags` of `open(2)`. [`Kind::Stale`] asks for a new lookup.
    ///
    /// A read-only file system checks the user and chooses a backing file here. See
    /// [`Vfs::needs_opens`].
    pub fn open(&self, by: &Caller, node: u64, flags: i32) -> Answer<OpenOut> {
        if self.is_read_only() {
            let s = &self.shared;
            let by = *by;
            return s.with_inode(node, |inode| {
                let is_large = s.passthrough.concerns(&inode);
                if !is_large && !s.source.users().needs_check(&inode, Right::Read) {
                    return Answer::unguarded(CACHED);
                }
                s.dispatch("open", node, move |s, inode| async move {
                    s.source.users().check(&inode, Right::Read).await?;
                    let opened = if is_large { s.passthrough.open(&inode, by, flags).await? } else { CACHED };
                    Ok((opened, RequestGuards::none()))
                })
            });
        }
        let how = self.opening(by, flags);
        if how.writes() {
            self.shared.note_author(by, node, b"");
        }
        let by = *by;
        self.shared.dispatch("open", node, move |s, inode| async move {
            let lane = if how.writes() { s.lane_of(&by, &inode) } else { Lane::default() };
            lane.run(s.io.open(&inode, how)).await
        })
    }

    /// Reads into the form that `to` chooses. Only the end of the file makes the result short.
    pub fn read<R: ReadTarget>(&self, by: &Caller, node: u64, fh: u64, at: ReadAt, to: R) -> Answer<R::Data> {
        let call = ReadCall { thread: by.pid, begun: Instant::now(), resent: by.resent };
        let s = &self.shared;
        s.with_inode(node, |inode| match (inode.kind, s.quota.volume_with_io_limits(&inode)) {
            (FileKind::File, None) if !s.source.peers().is_rate_limited() => s.read((call, to), inode, fh, at),
            (FileKind::File, volume) => Answer::later(s, Some(Call::new("read", node)), |s| async move {
                let bytes = inode.size().saturating_sub(at.offset).min(at.size.into());
                let of_volume = OptionFuture::from(volume.as_ref().map(|volume| volume.throttle(bytes)));
                join(of_volume, s.source.admit_read(bytes)).await;
                s.read((call, to), inode, fh, at).held().await
            }),
            (FileKind::Directory, _) => Answer::failed(Error::new(Kind::IsADirectory, "cannot read a directory")),
            _ => Answer::failed(Error::new(Kind::Invalid, "not a regular file")),
        })
    }

    /// Names the reader of a file that a previous process has opened on a read-only file system.
    pub fn restore_reader(&self, node: u64, actor: impl FnOnce() -> Actor) {
        let users = self.shared.source.users();
        let Some(inode) =
            (users.limits_root() && self.is_read_only()).then(|| self.shared.namespace.get(node)).flatten()
        else {
            return;
        };
        if users.is_private(&inode.current().attr) && inode.active().reader.lock().is_none() {
            users.note_reader(&inode, actor());
        }
    }

    /// Writes all of `data`.
    pub fn write(&self, by: &Caller, node: u64, fh: u64, at: WriteAt, data: Bytes) -> Answer<()> {
        // The path was checked at the open, and the kernel writes mapped pages back as root.
        let thread = by.pid;
        let request = self.shared.handover.track(by);
        self.shared.dispatch("write", node, move |s, inode| async move {
            if let Some(volume) = s.quota.volume_with_io_limits(&inode) {
                volume.throttle(data.len() as u64).await;
            }
            let handle = s.files.get(fh)?;
            let range = at.offset..at.offset + data.len() as u64;
            let bytes = range.end - range.start;
            let write = async |guards: &RequestGuards| {
                s.locks.check_locks(fh)?;
                let writing = pin!(handle.actor.clone().run(s.io.write(&handle, at, data, guards.freshness, &request)));
                match at.from_cache {
                    // As on a local disk, a write through a mapping leaves the mode alone.
                    true => guards.while_valid(writing).await,
                    false => s.io.edit_content(&inode, thread, guards, writing).await,
                }
            };
            let end = range.end;
            let guards = if at.from_cache {
                let guards = s.io.guard_page_writeback(&inode).await?;
                let written = write(&guards).await;
                s.io.fail_save_if_refused(&handle, end, &written).await;
                written.map(|_| guards)?
            } else {
                s.io.begin_write(&handle, thread, at.lock_owner)?;
                let written = s.io.write_with_pages(&inode, handle.opening.direct, range, write).await;
                handle.has_failed.fetch_or(written.is_err(), SeqCst);
                s.io.fail_save_if_refused(&handle, end, &written).await;
                written?
            };
            s.source.activity.waits.count(thread, |counted| counted.usage.written_bytes += bytes);
            Ok(((), guards))
        })
    }

    /// Reserves or frees space.
    pub fn allocate(&self, by: &Caller, node: u64, fh: u64, range: Range<u64>, how: Allocate) -> Answer<()> {
        let thread = by.pid;
        self.shared.dispatch("fallocate", node, move |s, _| async move {
            let handle = s.files.get(fh)?;
            s.io.note_writer(&handle, thread, None);
            let end = range.end;
            let allocate = async {
                let guards = s.meta.guard_change(&handle.inode).await?;
                s.locks.check_locks(fh)?;
                let allocating = s.io.allocate(&handle, range, how, guards.freshness);
                s.io.edit_content(&handle.inode, thread, &guards, allocating).await?;
                Ok(((), guards))
            };
            let allocated = allocate.await;
            s.io.fail_save_if_refused(&handle, end, &allocated).await;
            allocated
        })
    }

    /// Copies up to `length` bytes into `node`, and returns their number. `from` and `to` are each
    /// a handle and an offset.
    pub fn copy(&self, by: &Caller, node: u64, from: (u64, u64), to: (u64, u64), length: u64) -> Answer<u32> {
        let thread = by.pid;
        self.shared.dispatch("copy_file_range", node, move |s, _| async move {
            let source = s.files.get(from.0)?;
            let target = s.files.get(to.0)?;
            s.io.begin_write(&target, thread, None)?;
            let copy = async {
                // Taking the lease makes other mounts flush their changes to the source file.
                drop(s.meta.guard_inode(&source.inode, Mode::Shared).await?);
                let guards = s.meta.guard_change(&target.inode).await?;
                s.locks.check_locks(from.0).and(s.locks.check_locks(to.0))?;
                let copying = s.io.copy((&*source, from.1), (&*target, to.1), length, guards.freshness);
                Ok((s.io.edit_content(&target.inode, thread, &guards, copying).await?, guards))
            };
            let copied: efc_common::Result<_> = copy.await;
            let end = to.1.saturating_add(length.min(source.inode.size()));
            s.io.fail_save_if_refused(&target, end, &copied).await;
            let (copied, guards) = copied?;
            s.source.activity.waits.count(thread, |counted| counted.usage.written_bytes += u64::from(copied));
            Ok((copied, guards))
        })
    }

    /// Finds the next hole, or the next data, from `offset` on. Returns `None` if there is none.
    pub fn seek(&self, node: u64, fh: u64, offset: u64, hole: bool) -> Answer<Option<u64>> {
        self.shared.with_inode(node, |inode| match self.shared.files.get(fh) {
            Ok(handle) => Answer::later(&self.shared, Some(Call::new("lseek", node)), |s| async move {
                Ok(Held::new(s.io.seek(&handle, offset, hole).await?, RequestGuards::none()))
            }),
            Err(_) => Answer::unguarded(seek_by_size(inode.size(), offset, hole)),
        })
    }

    /// Makes a file's writes durable.
    pub fn fsync(&self, node: u64, fh: u64, data_only: bool) -> Answer<()> {
        self.shared.dispatch("fsync", node, move |s, _| async move {
            let _news = s.begin_news(node, b"");
            s.io.sync(&*s.files.get(fh)?, data_only).await
        })
    }

    /// Handles the close of one descriptor of `fh`, which ends the POSIX locks of `lock_owner`.
    pub fn flush(&self, by: &Caller, node: u64, fh: u64, lock_owner: u64) -> Answer<()> {
        let by = by.pid;
        self.shared.dispatch("close", node, move |s, inode| async move {
            let closed = s.io.closed_by(&*s.files.get(fh)?, by, lock_owner).await;
            s.locks.unlock_owner(&inode, lock_owner).await;
            closed
        })
    }

    /// Releases a handle after its last close.
    pub fn release(&self, fh: u64) -> Answer<()> {
        if self.is_read_only() {
            return self.release_read_only(fh);
        }
        Answer::later(&self.shared, None, |s| async move {
            let writer = s.files.get(fh).ok().filter(|handle| handle.writes());
            let _news = writer.map(|handle| s.begin_news(handle.inode.id, b""));
            s.locks.unlock_handle(fh).await;
            s.io.release(fh).await;
            Ok(Held::new((), RequestGuards::none()))
        })
    }

    /// Returns another owner's lock that conflicts with `range`, or `F_UNLCK` if there is none.
    pub fn test_lock(&self, node: u64, fh: u64, owner: u64, range: LockRange) -> Answer<LockResult<LockRange>> {
        self.shared.dispatch("getlk", node, move |s, inode| async move {
            Ok((s.locks.test_lock(&inode, fh, owner, range).await?, RequestGuards::none()))
        })
    }

    /// Locks or unlocks a range for `owner`. If `wait` is set, waits for conflicting locks. The
    /// request is withdrawn when `cancelled` resolves.
    pub fn set_lock(
        &self,
        by: &Caller,
        (node, fh): (u64, u64),
        owner: u64,
        range: LockRange,
        wait: bool,
        cancelled: impl Future<Output = ()> + Send + 'static,
    ) -> Answer<LockResult<()>> {
        let by = *by;
        self.shared.dispatch("setlk", node, move |s, inode| async move {
            let done = tokio::select! {
                biased;
                done = s.locks.set_lock(by, &inode, fh, owner, range, wait) => done?,
                () = cancelled => Err(LockRefusal::Interrupted),
            };
            Ok((done, RequestGuards::none()))
        })
    }
}

/// Applies a volume's quota to the origin's statistics. The available space never exceeds that of
/// the origin.
fn apply_quota(origin: FsStats, limit: Amount, used: Amount) -> FsStats {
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
