//! Implements the operations of a file system.
//!
//! [`start`] builds a [`Vfs`], and [`requests`] has one method for each of its operations.
//! This file holds the shared state and builds the replies for lookups and attributes.
//! [`io`] handles open files, and [`change`] modifies names and attributes.
//!
//! Two settings affect most operations:
//!
//! - A read-only mount has no [`FsParts::tree`]. It rejects changes and needs no open
//!   handles. Its inodes normally stand for one version of a file, whereas the inodes of a
//!   read-write mount *follow* a file across versions (see [`crate::inodes`]).
//! - With leases, cached metadata is valid only while the masters grant the right to cache it. Each
//!   request holds [`RequestGuards`] until its reply is written, which delays a recall of those
//!   leases. Without leases, only the `ttl` limits caching.

mod answer;
mod change;
mod directory;
mod dispatch;
mod failover;
mod freshness;
mod inline;
mod io;
mod locks;
mod names;
mod open;
mod open_leases;
mod pages;
mod quota;
mod readdir;
mod reads;
mod recall;
mod refresh;
mod removed;
mod renamed;
mod replaced;
mod requests;
mod start;
mod times;
mod uploads;

pub use answer::Answer;
pub use refresh::Dirty;

use crate::attr::{self, Ownership};
use crate::inodes::listing::Listing;
use crate::inodes::{Inode, Namespace, ROOT_ID, Seen};
use crate::lease;
use crate::pending::{ChangeLog, Overlay, Quirks};
use crate::read::Reader;
use crate::read::prefetch::Prefetcher;
use crate::read::source::DataSource;
use crate::volumes::Volumes;
use crate::{AttrOut, Downstream, EntryOut, IO_BYTES, NodeAttr, Notification};
use bytes::Bytes;
use directory::{Directories, LookupResult};
use dispatch::log;
use efc_backend::tree::DynTree;
use efc_common::node::{Attr, FileKind, Node};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use failover::{Journaling, Recovery};
use freshness::{LeaseContext, RequestGuards};
use open::OpenFiles;
use parking_lot::Mutex;
use removed::SillyDirs;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, OnceCell};
use tokio::time::Instant;
use tracing::warn;

/// The attribute TTL for an inode that stands for one version of a NAS file. It can be long,
/// because those attributes never change.
const FILE_ATTR_TTL: Duration = Duration::from_secs(30 * 86400);
/// The name TTL for kernels that cannot expire a cached name on request (before Linux 6.2).
const FALLBACK_NAME_TTL: Duration = Duration::from_secs(1);

/// The components and settings from which a [`Vfs`] is built.
struct FsParts {
    /// The inodes, either new or restored from the previous mount process.
    namespace: Arc<Namespace>,
    /// Fetches metadata and file data.
    source: Arc<DataSource>,
    /// Caches directory listings.
    directories: Directories,
    /// Serves file reads.
    reader: Arc<Reader>,
    /// Fetches small files before they are read.
    prefetcher: Prefetcher,
    /// Enforces volume limits. `None` with an embedded cluster, which has no volumes.
    volumes: Option<Arc<Volumes>>,
    /// Decides when changes reach the origin.
    changes: Arc<dyn ChangeLog>,
    /// The tree of `changes`. `None` on a read-only mount.
    tree: Option<DynTree>,
    /// The overlay of `changes`.
    overlay: Option<Arc<dyn Overlay>>,
    /// The quirks of `tree`.
    quirks: Quirks,
    /// Owner and mode options.
    ownership: Ownership,
    /// How long metadata may be cached.
    ttl: Duration,
    /// Owns the tasks that answer requests.
    tasks: TaskGroup,
    /// The cache that must follow every invalidation.
    downstream: Arc<dyn Downstream>,
    /// Lets another process take over if this one dies. `None` disables failover.
    failover: Option<Journaling>,
}

/// The file system of one source, which is a directory tree at an origin. Clones share their state.
#[derive(Clone)]
pub struct Vfs {
    shared: Arc<FsCore>,
}

/// The state that [`Vfs`] shares with its tasks. Submodules implement the operations on it.
struct FsCore {
    parts: FsParts,
    runtime: tokio::runtime::Handle,
    open_dirs: Mutex<HashMap<u64, Arc<Listing>>>,
    files: OpenFiles,
    next_handle: AtomicU64,
    recovery: Recovery,
    /// Wakes [`FsCore::wait_for`] when a page invalidation starts or may have become blocked.
    page_activity: Notify,
    names_bytes: AtomicU64,
    /// `None` unless the mount is strict.
    leasing: Option<LeaseContext>,
    /// The leases of a mount that is not strict, which are all open leases (see `open_leases.rs`).
    opens_only: Option<LeaseContext>,
    silly_dirs: SillyDirs,
    /// Set once the mounted directory of a bucket has been found or created.
    root_exists: OnceCell<()>,
}

impl Vfs {
    /// The node id of the top directory.
    pub const ROOT: u64 = ROOT_ID;

    /// Returns whether all changes are refused.
    pub fn is_read_only(&self) -> bool {
        self.shared.parts.tree.is_none()
    }

    /// Returns whether any file has a handle.
    pub fn has_open_files(&self) -> bool {
        !self.shared.files.inodes().is_empty()
    }

    /// Returns whether no file is open and the kernel has forgotten the root. No process can then
    /// have its working directory in this source.
    pub fn is_unused(&self) -> bool {
        let Some(notifier) = self.shared.notifier().filter(|_| self.shared.files.is_empty()) else { return false };
        // A file that was open when the source was removed stays cached, and keeps the root.
        let nodes =
            self.shared.parts.namespace.all().iter().map(|inode| inode.id).take(names::BATCH as usize).collect();
        self.shared.notify_kernel(Notification::Prune { nodes });
        notifier.holds(ROOT_ID).is_ok_and(|held| !held)
    }

    /// Returns the lease statistics, or `None` without strict consistency.
    pub fn leases(&self) -> Option<lease::Counts> {
        self.shared.leasing.as_ref().map(|b| b.leases.counts())
    }

    /// Returns the number of inodes that have not been forgotten.
    pub fn inode_count(&self) -> u64 {
        self.shared.parts.namespace.len()
    }

    /// Returns the top directory as the origin describes it.
    pub fn root(&self) -> Node {
        let now = self.shared.parts.namespace.root().current();
        Node { locator: now.locator.clone(), version: now.version.clone(), attr: now.attr.clone() }
    }

    /// Returns the way to the workers and the origin, which bypasses this file system's caches.
    pub fn source(&self) -> &Arc<DataSource> {
        &self.shared.parts.source
    }

    /// Returns the reader that serves file data.
    pub fn reader(&self) -> &Reader {
        &self.shared.parts.reader
    }

    /// Commits the journal for a successor, after this process has stopped answering requests.
    pub fn commit_journal(&self) {
        self.shared.commit_journal();
    }
}

impl FsCore {
    /// Returns the downstream, or `None` if it has no cache to notify.
    fn notifier(&self) -> Option<&dyn Downstream> {
        self.parts.downstream.abilities().map(|_| &*self.parts.downstream)
    }

    fn inode(&self, id: u64) -> Result<Arc<Inode>> {
        self.parts.namespace.in_use(id).ok_or_else(|| Error::new(Kind::Stale, "unknown node id").with("node", id))
    }

    fn node_attr(&self, id: u64, attr: &Attr) -> NodeAttr {
        let own = &self.parts.ownership;
        let has_hidden = attr.kind == FileKind::File && self.parts.tree.is_some();
        let hidden = if has_hidden { self.files.hidden_names(id) } else { 0 };
        NodeAttr {
            ino: id,
            size: attr.size,
            blocks: attr::blocks(attr),
            atime: attr.atime.unwrap_or(attr.mtime),
            mtime: attr.mtime,
            ctime: attr.ctime,
            mode: attr::type_bits(attr.kind) | own.permissions(attr),
            nlink: attr.nlink.saturating_sub(hidden),
            uid: own.uid(attr),
            gid: own.gid(attr),
            rdev: attr.rdev,
            blksize: IO_BYTES,
        }
    }

    /// Builds a directory entry for the kernel and counts one lookup of its inode.
    fn entry(
        &self,
        guards: &RequestGuards,
        dir: &Arc<Inode>,
        (name, node): (&Bytes, &Node),
        seen: Seen,
    ) -> (Arc<Inode>, EntryOut) {
        let cacheable = self.guard_entry(guards, dir, (name, node), seen.since);
        // The overlay caches an object's attributes too. If this request does not hold the entry's
        // lease, no recall would invalidate them.
        if let Some(overlay) = self.parts.overlay.as_ref().filter(|_| !cacheable)
            && !self.guard_entry(guards, dir, (name, node), guards.freshness.since)
        {
            overlay.forget_attributes(node);
        }
        let of_attr = if cacheable { seen } else { seen.expired() };
        if self.parts.quirks.identifies_by_key
            && let Some(known) = self.parts.namespace.child(dir, name).filter(|known| self.files.is_open(known.id))
            && !known.is_outdated(of_attr)
        {
            self.notice_replacement(&known, node);
        }
        let (inode, moved) = self.parts.namespace.intern(dir, name, node, of_attr);
        if moved {
            self.mark_pages_stale(&inode);
        }
        if let Some(leasing) = self.leasing.as_ref().filter(|_| cacheable) {
            inode.name_verified.store(true, Ordering::Release);
            // `target` indexes the inode by its lease key, which lets a recall find the inode.
            drop(leasing.target(&self.parts.namespace, &inode));
        }
        // If an inode stands for one version, any write makes the name refer to a new inode. The
        // name can then be cached only under a lease on the file.
        let holds = cacheable || inode.dir.is_some() || self.parts.namespace.follows();
        if holds
            && !guards.is_uncached()
            && self.remembers_names()
            && let Some(state) = &dir.dir
        {
            state.cache_present(&inode, seen.requested_at, self.parts.ttl);
        }
        let mut entry = self.entry_out(&inode, cacheable || self.guard_cached_attr(guards, &inode), seen.fresh_until);
        if !holds {
            entry.entry_ttl = Duration::ZERO;
        }
        if dir.dir.as_ref().is_some_and(|state| state.outdates(seen)) {
            (entry.entry_ttl, entry.attr_ttl) = (Duration::ZERO, Duration::ZERO);
        }
        (inode, entry)
    }

    /// Returns whether the inode's cached attributes are still valid. If so, adds the guard of its
    /// lease to `guards`.
    fn guard_cached_attr(&self, guards: &RequestGuards, inode: &Inode) -> bool {
        if guards.is_uncached() || inode.current().fresh_until <= Instant::now() {
            return false;
        }
        self.guard_if_held(inode).map(|own| guards.keep_with(own)).is_some()
    }

    fn entry_out(&self, inode: &Inode, cacheable: bool, fresh_until: Instant) -> EntryOut {
        let (attr, attr_ttl) = self.attr_and_ttl(inode, time_left(fresh_until));
        let attr_ttl = if cacheable { attr_ttl } else { Duration::ZERO };
        EntryOut { node: inode.id, attr, entry_ttl: self.name_ttl(fresh_until), attr_ttl }
    }

    /// Returns how long the kernel may cache a name. `inodes/known.rs` explains the cases.
    fn name_ttl(&self, fresh_until: Instant) -> Duration {
        match (&self.leasing, self.can_expire_names()) {
            (_, true) => time_left(fresh_until),
            (Some(_), false) => Duration::ZERO,
            (None, false) => time_left(fresh_until).min(FALLBACK_NAME_TTL),
        }
    }

    /// Returns whether the kernel can be asked to expire a name without risking a deadlock.
    fn can_expire_names(&self) -> bool {
        (self.leasing.is_none() || self.parts.tree.is_none())
            && self.parts.downstream.abilities().is_some_and(|can| can.expires_names)
    }

    /// Returns whether lookups use individually cached names. Sources whose listings are shared
    /// between mounts use the listings instead.
    fn remembers_names(&self) -> bool {
        self.leasing.is_some() && !self.parts.source.shared_listing()
    }

    /// Answers a lookup from the names cached under the lease on `dir`. The caller must hold the
    /// returned guards until the reply is written.
    fn lookup_cached(&self, dir: &Inode, name: &[u8]) -> Option<(EntryOut, Option<RequestGuards>)> {
        if !self.remembers_names() {
            return None;
        }
        let ttl = self.parts.ttl;
        if let Some(inode) = self.parts.namespace.find_known(dir, name, ttl) {
            let guards = self.guard_if_held(&inode);
            return Some((self.entry_out(&inode, guards.is_some(), inode.current().fresh_until), guards));
        }
        dir.dir.as_ref()?.is_absent(name, ttl).then(|| (EntryOut::default(), None))
    }

    /// Returns the attributes for the kernel and how long it may cache them. On a read-only mount,
    /// `dir_ttl` applies to directories and to everything in an object store.
    fn attr_and_ttl(&self, inode: &Inode, dir_ttl: Duration) -> (NodeAttr, Duration) {
        let now = inode.current();
        let ttl = match (self.parts.namespace.follows(), inode.kind) {
            // Other mounts' writes can outdate the size of a file that several mounts use, or that
            // is read with direct I/O. The kernel must not cache that size.
            (true, FileKind::File) if self.files.is_read_directly(inode.id) || self.is_contended(inode) => {
                Duration::ZERO
            }
            (true, _) => time_left(now.fresh_until),
            // An object's attributes can change while its version stays the same.
            (false, kind) if kind == FileKind::Directory || self.parts.source.shared_listing() => dir_ttl,
            (false, _) => FILE_ATTR_TTL,
        };
        match self.dir_times(inode, &now.attr) {
            Some((attr, valid)) => (self.node_attr(inode.id, &attr), ttl.min(valid)),
            None => (self.node_attr(inode.id, &now.attr), ttl),
        }
    }

    /// Builds the reply to a lookup. The caller must commit the failover journal before sending it.
    fn lookup_reply(&self, guards: &RequestGuards, dir: &Arc<Inode>, name: &Bytes, found: LookupResult) -> EntryOut {
        match found.node {
            Some(node) => self.entry(guards, dir, (name, &node), found.seen).1,
            None => {
                let (asked, ttl) = (found.seen.requested_at, self.name_ttl(found.seen.fresh_until));
                let names = dir.dir.as_ref().filter(|_| !guards.is_uncached());
                let entry_ttl =
                    names.map_or(Duration::ZERO, |names| names.cache_absent(name, asked, self.parts.ttl, ttl));
                EntryOut { entry_ttl, ..EntryOut::default() }
            }
        }
    }

    /// Returns whether GETATTR can be answered without a request to the origin.
    fn attr_is_known(&self, inode: &Inode) -> bool {
        self.has_stored_attr(inode) && !self.needs_comparing(inode) && !self.may_lose_size(inode)
    }

    /// Returns whether the cached copy of the origin's attributes is complete and valid.
    fn has_stored_attr(&self, inode: &Inode) -> bool {
        if self.parts.namespace.follows() {
            return inode.current().fresh_until > Instant::now();
        }
        // One version of a file never changes, but a NAS directory can. A directory in an object
        // store has all its attributes after a lookup. The root is never looked up, so its
        // attributes may still be partial.
        inode.kind != FileKind::Directory || self.parts.source.shared_listing() && !inode.current().attr.partial
    }

    async fn getattr(&self, inode: &Arc<Inode>) -> Result<(AttrOut, RequestGuards)> {
        let guards = tokio::select! {
            biased;
            guards = self.guard_without_pages(inode) => guards,
            attr = self.attributes_without_lease(inode) => return Ok((attr, RequestGuards::none())),
        };
        let guards = match guards {
            // Another client removed the file after the lookup. Report a link count of zero, as
            // other file systems do for an unlinked file.
            Err(e)
                if matches!(e.kind(), Kind::NotFound | Kind::Stale)
                    && self.leasing.is_some()
                    && inode.id != ROOT_ID =>
            {
                let attr = Attr { nlink: 0, ..inode.attr() };
                let gone = AttrOut { attr: self.node_attr(inode.id, &attr), ttl: Duration::ZERO };
                return Ok((gone, RequestGuards::none()));
            }
            guards => guards?,
        };
        if self.has_stored_attr(inode) {
            // Only the time of a directory can be outdated.
        } else if !self.parts.namespace.follows() {
            let fresh = self.parts.source.getattr(&inode.locator()).await?;
            if fresh.attr.kind == FileKind::Directory {
                inode.set_attr(fresh.attr, guards.freshness.seen().fresh_until);
            }
        } else if self.leasing.is_none() {
            self.refresh(inode, guards.freshness).await?;
        }
        self.compare_names(inode, &guards).await;
        if self.may_lose_size(inode) {
            self.push_size(inode).await;
        }
        Ok((self.attr_out(inode, &guards), guards))
    }

    fn attr_out(&self, inode: &Inode, guards: &RequestGuards) -> AttrOut {
        let (attr, ttl) = self.attr_and_ttl(inode, self.parts.ttl);
        AttrOut { attr, ttl: if guards.is_uncached() { Duration::ZERO } else { ttl } }
    }

    /// Sends a notification to the kernel without waiting for it.
    fn notify_kernel(&self, what: Notification) {
        if let Some(notifier) = self.notifier()
            && let Err(e) = notifier.try_notify(what)
            // Kernels that lack this notification get short TTLs instead.
            && !e.is(Kind::Unsupported)
        {
            warn!(error = %e, "cannot invalidate the kernel's cache; it may be stale until its TTL expires");
        }
    }

    /// Invalidates the names cached in `inode` and in its parent after another client replaced
    /// `inode`. The kernel retries the path lookup before it reports ESTALE, and that retry must
    /// not hit the cache.
    fn invalidate_path(&self, inode: &Inode) {
        self.parts.directories.forget(inode);
        if let Some(d) = inode.dentry() {
            self.parts.directories.forget(&d.parent);
        }
    }

    /// Marks an inode whose version no longer exists at the origin. The kernel's entry is expired,
    /// so that the next open finds the new version.
    fn expire_stale_inode(&self, inode: &Arc<Inode>) {
        if !self.parts.namespace.mark_stale(inode) {
            return;
        }
        for d in inode.dentries() {
            self.parts.directories.invalidate_throttled(&d.parent);
            self.notify_kernel(Notification::ExpireEntry { parent: d.parent.id, name: d.name });
        }
    }
}

/// Returns the time that remains before `until`.
fn time_left(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now())
}
