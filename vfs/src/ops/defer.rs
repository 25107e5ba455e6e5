//! Decides which changes to a NAS are acknowledged before the server has them (decision 0036).
//!
//! A program can handle an error only while its call runs. A change is therefore deferred only if
//! we expect the server to take it: its names are known under a lease, and its user is known to
//! have the right. Everything else goes through the tree.

use super::FsCore;
use super::change::NameInDir;
use super::directory::Directories;
use super::invalidate::Outdated;
use super::meta::Metadata;
use super::open::{Handle, OpenFiles};
use super::uploads::WritePath;
use crate::Notification;
use crate::inodes::{Inode, Namespace};
use crate::pending::{Deferral, LogOwner, Place, WriteBehind};
use crate::read::source::DataSource;
use bytes::Bytes;
use efc_backend::Right;
use efc_backend::tree::{Change, DynTree, NewNode, RenameMode, SetTime};
use efc_common::Result;
use efc_common::node::{Attr, FileKind, Node, SET_ID, Time};
use efc_common::user::Actor;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Only the server knows how large a file may be, so it gets a write after a larger hole at once.
const HOLE_BYTES_MAX: u64 = 1 << 30;
/// The most users whose files are created in the background.
const CREATORS_MAX: usize = 4096;

/// How an attempt to change names has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Sent,
    Deferred,
    /// The change may or may not have happened.
    Failed,
}

impl Outcome {
    pub(super) fn of<T>(result: &Result<T>, is_deferred: bool) -> Outcome {
        match result {
            Ok(_) if is_deferred => Outcome::Deferred,
            Ok(_) => Outcome::Sent,
            Err(_) => Outcome::Failed,
        }
    }
}

fn place(at: &NameInDir) -> Place {
    Place::new(&at.dir.locator(), &at.name)
}

/// Passes changes to a log that writes behind, if the source has one.
pub(super) struct Deferrals {
    /// Whether every change must be durable before it returns.
    pub(super) is_sync: bool,
    /// Whether names, and the attributes of closed files, may be deferred too.
    pub(super) defers_names: bool,
    /// The owners that the server has given new files to. It may map other users.
    pub(super) creators: Mutex<HashSet<(u32, u32)>>,
    pub(super) namespace: Arc<Namespace>,
    pub(super) source: Arc<DataSource>,
    pub(super) files: Arc<OpenFiles>,
    pub(super) directories: Arc<Directories>,
    pub(super) writes: Arc<WritePath>,
    pub(super) meta: Arc<Metadata>,
}

impl Deferrals {
    fn log(&self) -> Option<&dyn WriteBehind> {
        self.writes.changes.as_write_behind().filter(|_| !self.is_sync)
    }

    /// Returns the log if a change to the name `at` may be deferred. `entry` has that name now.
    async fn log_for(&self, at: &NameInDir, entry: Option<&Inode>) -> Result<Option<&dyn WriteBehind>> {
        let Some(log) = self.log().filter(|log| self.defers_names && log.is_healthy()) else { return Ok(None) };
        if at.name.len() > libc::NAME_MAX as usize {
            return Ok(None);
        }
        let (dir, users) = (at.dir.current(), self.source.users());
        let is_sticky = dir.attr.mode.is_some_and(|mode| mode & libc::S_ISVTX != 0);
        let is_known =
            |entry: &Inode| entry.is_fresh() && !self.files.is_open(entry.id) && (!is_sticky || self.owns(entry));
        Ok((entry.is_none_or(is_known) && users.allows(&dir, Right::Write).await?).then_some(log))
    }

    /// Returns whether the server will treat the current actor as the owner of `inode`.
    fn owns(&self, inode: &Inode) -> bool {
        let uid = Actor::current().ids().uid;
        self.source.users().is_privileged() || uid != 0 && inode.current().attr.uid == Some(uid)
    }

    /// Writes to an open file. `must_send` rules out a deferral. `now` is the file before the
    /// write, if the caller has just fetched it.
    pub(super) async fn write(
        &self,
        handle: &Handle,
        now: Option<Node>,
        (offset, data): (u64, Bytes),
        must_send: bool,
    ) -> Result<Node> {
        let inode = &handle.inode;
        let is_plain = |attr: &Attr| attr.mode.unwrap_or(0) & SET_ID == 0 && offset <= attr.size + HOLE_BYTES_MAX;
        if let Some(log) = self.log().filter(|_| !must_send && is_plain(&inode.current().attr)) {
            let known = match now.or_else(|| inode.is_fresh().then(|| inode.current().node())) {
                Some(node) => node,
                None => handle.file.attr().await?,
            };
            if let Some(node) = log.defer(inode, known, Deferral::Write { offset, data: data.clone() }).await? {
                return Ok(node);
            }
        }
        let node = handle.file.write(offset, data).await?;
        // The kernel leaves this to us for a file that bypasses its page cache.
        let flags = handle.opening.flags;
        if !self.writes.quirks.is_remote && (self.is_sync || flags & libc::O_DSYNC != 0) {
            return handle.file.sync(flags & libc::O_SYNC != libc::O_SYNC).await;
        }
        Ok(node)
    }

    /// Tries to defer a change of attributes, and returns the changed node.
    pub(super) async fn set_attr(&self, inode: &Inode, change: &Change) -> Result<Option<Node>> {
        let is_awaited =
            |log: &&dyn WriteBehind| self.files.has_writer(inode.id) || self.defers_names && log.is_healthy();
        let Some(log) = self.log().filter(is_awaited) else { return Ok(None) };
        let now = inode.current();
        let keeps_owner = change.uid.is_none_or(|uid| Some(uid) == now.attr.uid)
            && change.gid.is_none_or(|gid| Some(gid) == now.attr.gid);
        // NFSv3 would clamp other times.
        let is_exact = |time| !matches!(time, Some(SetTime::At(Time { secs, .. })) if u32::try_from(secs).is_err());
        let is_plain = change.size.is_none()
            && is_exact(change.atime)
            && is_exact(change.mtime)
            && matches!(inode.kind, FileKind::File | FileKind::Directory)
            && (change.mode.unwrap_or(0) | now.attr.mode.unwrap_or(0)) & SET_ID == 0;
        let is_allowed = || self.owns(inode) && (keeps_owner || self.source.users().is_privileged());
        if !(is_plain && inode.is_fresh() && is_allowed()) {
            return Ok(None);
        }
        log.defer(inode, now.node(), Deferral::SetAttr(*change)).await
    }

    /// Creates a regular file, and returns it with whether that was deferred.
    pub(super) async fn create(
        &self,
        tree: &DynTree,
        at: &NameInDir,
        new: &NewNode,
        may_defer: bool,
    ) -> Result<(Node, bool)> {
        let is_expected = || self.source.users().is_privileged() || self.creators.lock().contains(&(new.uid, new.gid));
        if may_defer
            && self.defers_names
            && new.mode & SET_ID == 0
            && is_expected()
            && let Some(log) = self.log_for(at, None).await?
            && let Some(node) =
                log.defer(&at.dir, at.dir.current().node(), Deferral::Create { at: place(at), new }).await?
        {
            return Ok((node, true));
        }
        let node = tree.create(&at.dir.locator(), &at.name, new).await?;
        let (mut creators, (gid, mode)) = (self.creators.lock(), new.group_and_mode(&at.dir.current().attr));
        let is_as_asked = [node.attr.uid, node.attr.gid, node.attr.mode] == [new.uid, gid, mode].map(Some);
        if self.defers_names && is_as_asked && creators.len() < CREATORS_MAX {
            creators.insert((new.uid, new.gid));
        }
        Ok((node, false))
    }

    /// Tries to defer the removal of a name. If it returns false, the entry has no deferred changes
    /// left, and the caller must remove it.
    pub(super) async fn remove(&self, at: &NameInDir, may_defer: bool) -> Result<bool> {
        let Some(entry) = self.namespace.child(&at.dir, &at.name) else { return Ok(false) };
        let is_last_name = |entry: &Arc<Inode>| match entry.dir {
            Some(_) => self.directories.is_known_empty(entry),
            None => entry.current().attr.nlink <= 1,
        };
        if may_defer
            && let Some(log) = self.log_for(at, Some(&entry)).await?
            && is_last_name(&entry)
            && log.defer(&entry, entry.current().node(), Deferral::Remove(place(at))).await?.is_some()
        {
            return Ok(true);
        }
        self.flush_doomed(&entry).await.map(|()| false)
    }

    /// Sends the deferred changes of a file that is about to lose a name.
    pub(super) async fn flush_doomed(&self, inode: &Inode) -> Result<()> {
        let Some(log) = self.writes.changes.as_write_behind() else { return Ok(()) };
        log.flush_doomed(&inode.locator()).await
    }

    /// Tries to defer the rename of a file within its directory, and returns the file. Any other
    /// rename can fail in ways that programs handle, such as with EXDEV. If this returns `None`,
    /// neither entry has deferred changes left.
    pub(super) async fn rename(
        &self,
        (from, to): (&NameInDir, &NameInDir),
        mode: RenameMode,
        may_defer: bool,
    ) -> Result<Option<Node>> {
        let (moved, target) = (self.namespace.child(&from.dir, &from.name), self.namespace.child(&to.dir, &to.name));
        let is_free = |target: &Option<Arc<Inode>>| match target {
            Some(target) => target.kind == FileKind::File && target.current().attr.nlink <= 1,
            None => self.meta.is_known_absent(&to.dir, &to.name),
        };
        if let Some(moved) =
            moved.as_ref().filter(|moved| may_defer && moved.kind == FileKind::File && moved.is_fresh())
            && from.dir.id == to.dir.id
            && mode == RenameMode::Replace
            && is_free(&target)
            && self.owns(moved)
            && let Some(log) = self.log_for(to, target.as_deref()).await?
        {
            let rename =
                Deferral::Rename { from: place(from), to: place(to), replaces: target.as_ref().map(|t| t.locator()) };
            if let Some(node) = log.defer(moved, moved.current().node(), rename).await? {
                return Ok(Some(node));
            }
        }
        if let Some((log, moved)) = self.writes.changes.as_write_behind().zip(moved) {
            log.flush_node(&moved.locator()).await?;
        }
        match target {
            Some(target) => self.flush_doomed(&target).await.map(|()| None),
            None => Ok(None),
        }
    }

    /// Updates what is cached about a directory after an attempt to change its names. The caller's
    /// guards allow caching for `ttl`.
    pub(super) fn dir_changed(&self, dir: &Arc<Inode>, outcome: Outcome, ttl: Duration) {
        let before = dir.current();
        self.meta.invalidate(dir, Outdated::OwnChange { failed: outcome == Outcome::Failed });
        // The kernel asks for the attributes again before it lets anybody use the directory.
        match outcome {
            Outcome::Deferred => {
                let mut node = before.node();
                node.attr.mtime = Time::now();
                node.attr.ctime = node.attr.mtime;
                dir.begin_change().finish(node, ttl.min(before.stamp.remaining()));
            }
            Outcome::Sent => {
                let after = self.writes.tree.as_ref().and_then(|tree| tree.changed_dir(&before.locator));
                after.into_iter().for_each(|node| dir.begin_change().finish(node, ttl));
                self.meta.bucket_dir(dir).inspect(|state| state.times.lock().touch());
            }
            Outcome::Failed => {}
        }
    }
}

impl LogOwner for Weak<FsCore> {
    fn has_leases(&self) -> bool {
        self.upgrade()
            .is_some_and(|s| s.leasing.strict.as_ref().is_none_or(|b| b.leases.valid_until() > Instant::now()))
    }

    fn stored(&self, inode: u64, node: &Node, is_clean: bool) {
        if let Some((s, inode)) = self.upgrade().and_then(|s| s.namespace.get(inode).map(|inode| (s, inode))) {
            s.namespace.stored(&inode, node, is_clean, |version| s.writes.changes.is_placeholder(version));
        }
    }

    fn outdate(&self, inode: u64, dirs: &[Bytes]) {
        let Some(s) = self.upgrade() else { return };
        let dirs = dirs.iter().filter_map(|dir| s.leasing.strict.as_ref()?.dir_at(&s.namespace, dir));
        for inode in dirs.chain(s.namespace.get(inode)) {
            s.meta.invalidate(&inode, Outdated::Names);
            s.meta.invalidate(&inode, Outdated::Identity);
            s.kernel.notify(Notification::InvalidateInode { node: inode.id, offset: -1, length: 0 });
        }
    }

    fn path(&self, inode: u64) -> Option<String> {
        Some(self.upgrade()?.namespace.get(inode)?.path())
    }

    fn dir_path(&self, dir: &Bytes) -> Option<String> {
        let s = self.upgrade()?;
        let leased = s.leasing.strict.as_ref().and_then(|leasing| leasing.dir_at(&s.namespace, dir));
        Some(leased.or_else(|| s.namespace.dir_at(dir))?.path())
    }
}
