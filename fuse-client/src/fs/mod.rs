//! Implements the FUSE operations for one source (a directory tree at an origin) of a mount.
//!
//! The kernel session calls [`EfcFs`] through [`requests`]. A request that needs no waiting is
//! answered on the session's thread. Any other request moves to a task, together with its reply.
//! This file holds the shared state and builds the replies for lookups and attributes.
//! [`io`] handles open files, and [`change`] modifies names and attributes.
//!
//! Two settings affect most operations:
//!
//! - A read-only mount has no [`FsParts::tree`]. It rejects changes with EROFS and needs no OPEN
//!   requests. Its inodes normally stand for one version of a file, whereas the inodes of a
//!   read-write mount *follow* a file across versions (see [`crate::namespace`]).
//! - With leases, cached metadata is valid only while the masters grant the right to cache it. Each
//!   request holds [`RequestGuards`] until its reply is written, which delays a recall of those
//!   leases. Without leases, only the `ttl` limits caching.

pub mod attr;
mod callers;
pub mod change;
pub mod directory;
mod dispatch;
pub mod errno;
pub mod failover;
mod freshness;
mod inline;
mod io;
mod locks;
mod names;
pub mod open;
mod open_leases;
mod pages;
mod quota;
mod readdir;
mod reads;
mod recall;
pub mod refresh;
mod removed;
mod renamed;
mod replaced;
pub(crate) mod requests;
mod times;
mod uploads;

pub(crate) use open_leases::needs_open_leases;

use crate::kernel::{AttrOut, EntryOut, NodeAttr, NodeSpace, Notification, Reply, Session, SourceNotifier};
use crate::lease::{self, Leases};
use crate::lock::InheritedLocks;
use crate::namespace::listing::Listing;
use crate::namespace::{Inode, Namespace, ROOT_ID, Seen};
use crate::read::Reader;
use crate::read::prefetch::Prefetcher;
use crate::read::source::DataSource;
use crate::volumes::Volumes;
use crate::write::ObjectTree;
use attr::Ownership;
use bytes::Bytes;
use directory::{Directories, LookupResult};
use dispatch::{errno_of, log};
use efc_backend::tree::DynTree;
use efc_client::lease::SessionIdentity;
use efc_client::master::MasterClient;
use efc_common::id::{Incarnation, SessionId};
use efc_common::node::{Attr, FileKind, Node};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use failover::{Failover, Recovery};
use freshness::{LeaseContext, RequestGuards};
use open::OpenFiles;
use parking_lot::Mutex;
use recall::RecallHandler;
use removed::SillyDirs;
use renamed::RenameChannel;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::{Notify, OnceCell};
use tracing::warn;

/// The attribute TTL for an inode that stands for one version of a NAS file. It can be long,
/// because those attributes never change.
const FILE_ATTR_TTL: Duration = Duration::from_secs(30 * 86400);
/// The name TTL for kernels that cannot expire a cached name on request (before Linux 6.2).
const FALLBACK_NAME_TTL: Duration = Duration::from_secs(1);
/// The preferred I/O size reported to applications, in bytes.
const IO_BYTES: u32 = 1 << 20;

/// The components and settings from which an [`EfcFs`] is built.
pub struct FsParts {
    /// The range of kernel node ids that belongs to this source.
    pub space: NodeSpace,
    /// The inodes, either new or restored from the previous mount process.
    pub namespace: Arc<Namespace>,
    /// Fetches metadata and file data.
    pub source: Arc<DataSource>,
    /// Caches directory listings.
    pub directories: Directories,
    /// Serves file reads.
    pub reader: Arc<Reader>,
    /// Fetches small files before they are read.
    pub prefetcher: Prefetcher,
    /// Enforces volume limits. `None` with an embedded cluster, which has no volumes.
    pub volumes: Option<Arc<Volumes>>,
    /// Applies changes to the origin. `None` on a read-only mount.
    pub tree: Option<DynTree>,
    /// The same tree, if it uploads closed files in the background.
    pub write_back: Option<ObjectTree>,
    /// Owner and mode options.
    pub ownership: Ownership,
    /// How long metadata may be cached.
    pub ttl: Duration,
    /// The memory budget for cached names, in bytes.
    pub names_bytes: u64,
    /// Owns the tasks that answer requests.
    pub tasks: TaskGroup,
    /// The lease settings, or `None` if the mount takes no leases.
    pub leases: Option<LeaseSetup>,
    /// Lets another process take over if this one dies. `None` disables failover.
    pub failover: Option<Failover>,
}

/// The settings of a mount that uses leases.
pub struct LeaseSetup {
    /// Whether caching needs leases. If not, they only protect open files.
    pub strict: bool,
    /// The client for the masters.
    pub master: MasterClient,
    /// Identifies this mount when it opens a session.
    pub who: SessionIdentity,
    /// The name of the bucket, if the source is an object store.
    pub bucket: Option<String>,
    /// How long an operation waits for a lease before it fails.
    pub timeout: Duration,
    /// The session and last incarnation of the previous mount process.
    pub last: Option<(SessionId, Incarnation)>,
    /// The advisory locks that the previous mount process held.
    pub locks: Vec<InheritedLocks>,
    /// The mount point.
    pub mountpoint: PathBuf,
}

/// The file system for one source of a mount.
pub struct EfcFs {
    shared: Arc<FsCore>,
}

/// The state that [`EfcFs`] shares with its tasks. Submodules implement the operations on it.
struct FsCore {
    parts: FsParts,
    runtime: tokio::runtime::Handle,
    /// The kernel session. The reference is weak, because the session owns the file system.
    session: OnceLock<Weak<Session>>,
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

impl EfcFs {
    /// Creates the file system. Requests that have to wait run on `runtime`.
    pub fn new(mut parts: FsParts, runtime: tokio::runtime::Handle) -> Self {
        let (setup, names_bytes) = (parts.leases.take(), parts.names_bytes);
        let is_strict = setup.as_ref().is_some_and(|s| s.strict);
        let shared = Arc::new_cyclic(|shared| {
            let mut context = setup.map(|s| {
                let _entered = runtime.enter();
                let holder = Arc::new(RecallHandler::new(shared.clone()));
                let succession = parts.failover.as_ref().map(|f| f.succession(s.last, s.locks));
                let others = RenameChannel::new(s.master.clone(), s.mountpoint);
                let leases = Leases::start(s.master, s.who, lease::Config::default(), holder, &parts.tasks, succession);
                let opens = parts.tree.as_ref().is_some_and(needs_open_leases);
                LeaseContext::new(
                    leases,
                    parts.source.id(),
                    s.bucket,
                    parts.source.path_locators(),
                    opens,
                    s.timeout,
                    others,
                )
            });
            FsCore {
                leasing: context.take_if(|_| is_strict),
                opens_only: context,
                files: OpenFiles::new(parts.failover.as_ref().map(|f| f.journal.clone())),
                parts,
                runtime,
                session: OnceLock::new(),
                open_dirs: Mutex::default(),
                recovery: Recovery::default(),
                page_activity: Notify::new(),
                silly_dirs: SillyDirs::default(),
                root_exists: OnceCell::new(),
                names_bytes: AtomicU64::new(names_bytes),
                next_handle: AtomicU64::new(first_handle()),
            }
        });
        EfcFs { shared }
    }

    /// Flushes all dirty files and then releases the leases. Call this after the kernel session has
    /// ended. `timeout` limits the wait for operations that still use a lease.
    ///
    /// # Errors
    /// Returns the flush error if it persists. The unflushed changes are then lost.
    pub async fn shut_down(&self, timeout: Duration) -> Result<()> {
        let flushed = self.shared.flush_before_exit().await;
        if let Some(tree) = self.shared.parts.tree.as_ref().filter(|_| self.shared.needs_silly_rename()) {
            self.shared.remove_empty_silly_dirs(tree).await;
        }
        if let Some(leasing) = self.shared.any_leasing() {
            leasing.leases.close(timeout).await;
        }
        flushed
    }

    /// Returns whether any file is open. Always false on a read-only mount, which gets no OPEN.
    pub(crate) fn has_open_files(&self) -> bool {
        !self.shared.files.inodes().is_empty()
    }

    /// Returns the lease statistics, or `None` if the mount does not use leases.
    pub fn leases(&self) -> Option<lease::Counts> {
        self.shared.leasing.as_ref().map(|b| b.leases.counts())
    }

    /// Attaches the kernel session, which carries notifications, and starts the background tasks.
    /// Call this once, when the session is running.
    pub fn set_session(&self, session: &Arc<Session>) {
        if self.shared.session.set(Arc::downgrade(session)).is_err() {
            warn!("ignoring a second kernel session");
        }
        self.shared.forget_lost_nodes();
        let _entered = self.shared.runtime.enter();
        self.shared.parts.tasks.spawn(names::keep_within_budget(Arc::downgrade(&self.shared)));
        if let Some(leasing) = self.shared.any_leasing() {
            leasing.leases.begin();
        }
        if !self.read_only() {
            self.shared.parts.tasks.spawn(FsCore::maintain_open_files(Arc::downgrade(&self.shared)));
        }
    }

    /// Answers a lookup of this source's root, which is a subdirectory in a multi-source mount. The
    /// kernel may cache the name for `ttl`.
    pub(crate) fn lookup_root(&self, ttl: Duration, reply: Reply<EntryOut>) {
        self.dispatch("lookup", ROOT_ID, reply, move |s, root| async move {
            let (AttrOut { attr, ttl: attr_ttl }, guards) =
                match s.try_guard_inode(&root).filter(|_| s.attr_is_known(&root)) {
                    Some(guards) => (s.attr_out(&root, &guards), guards),
                    None => s.getattr(&root).await?,
                };
            Ok((EntryOut { node: ROOT_ID, generation: 0, attr, entry_ttl: ttl, attr_ttl }, guards))
        });
    }

    /// Returns whether no file is open and the kernel has forgotten the root. No process can then
    /// have its working directory in this source.
    pub(crate) fn is_unused(&self) -> bool {
        let Some(notifier) = self.shared.notifier().filter(|_| self.shared.files.is_empty()) else { return false };
        // A file that was open when the source was removed stays cached, and keeps the root.
        let nodes =
            self.shared.parts.namespace.all().iter().map(|inode| inode.id).take(names::BATCH as usize).collect();
        self.shared.notify_kernel(Notification::Prune { nodes });
        notifier.holds(ROOT_ID).is_ok_and(|held| !held)
    }

    /// Sets the memory budget for cached names.
    pub fn resize_names(&self, bytes: u64) {
        self.shared.names_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the cache of directory listings.
    pub fn directories(&self) -> &Directories {
        &self.shared.parts.directories
    }

    /// Returns the reader that serves file data.
    pub fn reader(&self) -> &Reader {
        &self.shared.parts.reader
    }

    fn inode(&self, id: u64) -> Result<Arc<Inode>> {
        self.shared.inode(id)
    }

    fn read_only(&self) -> bool {
        self.shared.parts.tree.is_none()
    }
}

impl FsCore {
    /// Returns the sender for kernel notifications, or `None` if the kernel session is not running.
    fn notifier(&self) -> Option<SourceNotifier> {
        let session = self.session.get().and_then(Weak::upgrade)?;
        Some(SourceNotifier::new(session, self.parts.space))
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
        // The tree caches an object's attributes too. If this request does not hold the entry's
        // lease, no recall would invalidate them.
        if let Some(tree) = self.parts.tree.as_ref().filter(|t| !cacheable && t.stages_changes())
            && !self.guard_entry(guards, dir, (name, node), guards.freshness.since)
        {
            tree.forget_attributes(node);
        }
        let of_attr = if cacheable { seen } else { seen.expired() };
        if self.stages_writes()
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
        EntryOut { node: inode.id, generation: 0, attr, entry_ttl: self.name_ttl(fresh_until), attr_ttl }
    }

    /// Returns how long the kernel may cache a name. `namespace/known.rs` explains the cases.
    fn name_ttl(&self, fresh_until: Instant) -> Duration {
        match (&self.leasing, self.can_expire_names()) {
            (_, true) => time_left(fresh_until),
            (Some(_), false) => Duration::ZERO,
            (None, false) => time_left(fresh_until).min(FALLBACK_NAME_TTL),
        }
    }

    /// Returns whether the kernel can be asked to expire a name without risking a deadlock.
    fn can_expire_names(&self) -> bool {
        (self.leasing.is_none() || self.parts.tree.is_none()) && self.notifier().is_some_and(|n| n.has_expire_only())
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

/// Returns the first handle number, which is the current time in microseconds.
///
/// The kernel may still send RELEASE for any handle of a previous mount process, so those numbers
/// must not be reused. That process also counted up from its start time. It opened fewer than one
/// file per microsecond, so its counter never caught up with the clock.
fn first_handle() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(1)
}

/// Returns the time that remains before `until`.
fn time_left(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now())
}
