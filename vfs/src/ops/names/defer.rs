//! Offers each change to the log, which may acknowledge it before the origin has it.

use super::change::NameInDir;
use crate::inodes::{Inode, Namespace};
use crate::ops::FsCore;
use crate::ops::data::open::{Handle, OpenFiles};
use crate::ops::data::pages::attributes_of;
use crate::ops::data::uploads::WritePath;
use crate::ops::meta::Metadata;
use crate::ops::meta::directory::Directories;
use crate::ops::meta::invalidate::Outdated;
use crate::pending::{KnownName, LogOwner, Proposal};
use crate::read::source::DataSource;
use bytes::Bytes;
use efc_backend::tree::{DynTree, NewNode, RenameMode};
use efc_common::Result;
use efc_common::identity::is_provisional;
use efc_common::lease::LeaseSpec;
use efc_common::node::{Node, Time};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// How an attempt to change names has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Sent,
    Deferred,
    /// The change may or may not have happened.
    Failed,
}

impl Outcome {
    pub(crate) fn of<T>(result: &Result<T>, is_deferred: bool) -> Outcome {
        match result {
            Ok(_) if is_deferred => Outcome::Deferred,
            Ok(_) => Outcome::Sent,
            Err(_) => Outcome::Failed,
        }
    }
}

/// Tells the log what the mount knows about a change.
pub(crate) struct Deferrals {
    /// Whether every change must be durable before it returns.
    pub(crate) is_sync: bool,
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) source: Arc<DataSource>,
    pub(crate) files: Arc<OpenFiles>,
    pub(crate) directories: Arc<Directories>,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) meta: Arc<Metadata>,
}

impl Deferrals {
    fn known<'a>(&self, at: &'a NameInDir) -> KnownName<'a> {
        let holder = self.namespace.child(&at.dir, &at.name);
        let is_open = holder.as_ref().is_some_and(|holder| self.files.is_open(holder.id));
        let is_free = self.meta.is_known_absent(&at.dir, &at.name);
        KnownName { dir: &at.dir, name: &at.name, holder, is_open, is_free }
    }

    /// Returns the changed node if the log has taken the change.
    pub(crate) async fn offer(&self, change: Proposal<'_>, may_defer: bool) -> Result<Option<Node>> {
        if may_defer { self.writes.changes.offer(change, self.source.users()).await } else { Ok(None) }
    }

    /// Writes to an open file. `now` is the file before the write, if the caller has just fetched
    /// it.
    pub(crate) async fn write(
        &self,
        handle: &Handle,
        now: Option<Node>,
        offset: u64,
        data: Bytes,
        must_send: bool,
    ) -> Result<Node> {
        let write = Proposal::Write { inode: &handle.inode, file: &*handle.file, now, offset, data: &data };
        if let Some(node) = self.offer(write, !must_send).await? {
            return Ok(node);
        }
        let node = handle.file.write(offset, data).await?;
        // The kernel leaves this to us for a file that bypasses its page cache.
        let flags = handle.opening.flags;
        if !self.writes.quirks.is_remote && (self.is_sync || flags & libc::O_DSYNC != 0) {
            return handle.file.sync(flags & libc::O_SYNC != libc::O_SYNC).await;
        }
        Ok(node)
    }

    /// Creates a regular file, and returns it with whether that was deferred. `may_defer` needs a
    /// name that is known to be free.
    pub(crate) async fn create(
        &self,
        tree: &DynTree,
        at: &NameInDir,
        new: &NewNode,
        may_defer: bool,
    ) -> Result<(Node, bool)> {
        let name = KnownName { dir: &at.dir, name: &at.name, holder: None, is_open: false, is_free: true };
        if let Some(node) = self.offer(Proposal::Create { at: name, new }, may_defer).await? {
            return Ok((node, true));
        }
        let node = tree.create(&at.dir.locator(), &at.name, new).await?;
        let is_deferred = is_provisional(&node.locator);
        if !is_deferred {
            self.writes.changes.note_created(&at.dir, new, &node);
        }
        Ok((node, is_deferred))
    }

    /// Tries to defer the removal of a name, which a lookup may just have `found`. If it returns
    /// false, the entry has no deferred changes left, and the caller must remove it.
    pub(crate) async fn remove(
        &self,
        at: &NameInDir,
        is_dir: bool,
        found: Option<&Node>,
        may_defer: bool,
    ) -> Result<bool> {
        let at = self.known(at);
        let holder = at.holder.clone();
        let is_empty = is_dir && holder.as_ref().is_some_and(|dir| self.directories.is_known_empty(dir));
        if self.offer(Proposal::Remove { at, is_dir, is_empty, found }, may_defer).await?.is_some() {
            return Ok(true);
        }
        self.flush(holder.as_deref(), true).await.map(|()| false)
    }

    /// Sends the deferred changes of a node, which `is_doomed` if it is about to lose a name.
    pub(crate) async fn flush(&self, inode: Option<&Inode>, is_doomed: bool) -> Result<()> {
        let Some(inode) = inode else { return Ok(()) };
        self.writes.changes.flush_node(&inode.locator(), is_doomed).await
    }

    /// Tries to defer a rename, and returns the moved file. If this returns `None`, neither entry
    /// has deferred changes left.
    pub(crate) async fn rename(
        &self,
        from: &NameInDir,
        to: &NameInDir,
        mode: RenameMode,
        may_defer: bool,
    ) -> Result<Option<Node>> {
        let from = self.known(from);
        let to = self.known(to);
        let moved = from.holder.clone();
        let target = to.holder.clone();
        if let Some(node) = self.offer(Proposal::Rename { from, to, mode }, may_defer).await? {
            return Ok(Some(node));
        }
        self.flush(moved.as_deref(), false).await?;
        self.flush(target.as_deref(), true).await.map(|()| None)
    }

    /// Updates what is cached about a directory after an attempt to change its names. The caller's
    /// guards allow caching for `ttl`.
    pub(crate) fn dir_changed(&self, dir: &Arc<Inode>, outcome: Outcome, ttl: Duration) {
        let before = dir.current();
        self.meta.invalidate(dir, Outdated::OwnChange { failed: outcome == Outcome::Failed });
        // The kernel asks for the attributes again before it lets anybody use the directory.
        match (outcome, self.meta.bucket_dir(dir)) {
            (Outcome::Failed, _) => {}
            (_, Some(state)) => state.times.lock().touch(),
            (Outcome::Deferred, None) => {
                let mut node = before.node();
                node.attr.mtime = Time::now();
                node.attr.ctime = node.attr.mtime;
                dir.defer_names(node.attr.mtime);
                dir.begin_change().finish(node, ttl.min(before.stamp.remaining()));
            }
            (Outcome::Sent, None) => {
                let after = self.writes.tree.as_ref().and_then(|tree| tree.changed_dir(&before.locator));
                if let Some(node) = after {
                    dir.begin_change().finish(node, ttl);
                }
            }
        }
    }
}

impl LogOwner for Weak<FsCore> {
    fn has_leases(&self) -> bool {
        self.upgrade()
            .is_some_and(|s| s.leasing.strict.as_ref().is_none_or(|b| b.leases.valid_until() > Instant::now()))
    }

    fn stored(&self, inode: u64, node: &Node, last_change: Option<Time>) {
        if let Some((s, inode)) = self.upgrade().and_then(|s| s.namespace.get(inode).map(|inode| (s, inode))) {
            s.namespace.stored(&inode, node, last_change, |version| s.writes.changes.is_placeholder(version));
        }
    }

    fn outdate(&self, inode: u64, dirs: &[Bytes]) {
        let Some(s) = self.upgrade() else { return };
        let dirs = dirs.iter().filter_map(|dir| s.leasing.strict.as_ref()?.dir_at(&s.namespace, dir));
        for inode in dirs.chain(s.namespace.get(inode)) {
            s.meta.invalidate(&inode, Outdated::Names);
            s.meta.invalidate(&inode, Outdated::Identity);
            s.kernel.send_later(&inode, attributes_of(&inode));
        }
    }

    fn recall(&self, inode: u64, dirs: &[Bytes]) {
        let Some(s) = self.upgrade() else { return };
        let dirs = dirs.to_vec();
        s.tasks.clone().spawn(async move {
            let Some(leasing) = &s.leasing.strict else { return };
            let own = s.namespace.get(inode).and_then(|inode| s.leasing.inode_leases(leasing, &inode).ok());
            let names = dirs.iter().filter_map(|dir| leasing.key_of(dir).ok()).map(LeaseSpec::change);
            // Taking the leases recalls them from the other mounts. If the masters do not answer,
            // those mounts see the change when their TTL expires.
            drop(s.leasing.wait_for_leases(leasing, names.chain(own.unwrap_or_default()).collect()).await);
        });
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
