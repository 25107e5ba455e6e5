//! One function per FUSE operation: policy only. Answers that need no waiting are given on the kernel's thread; the others by a task that
//! keeps the reply.
//!
//! A read-only mount has no tree to change ([`Parts::tree`]): what would write is answered EROFS, and files need not be opened. Here are the operations that look; [`io`] has those on open files,
//! [`change`] those that change names and attributes.

mod answer;
pub mod attr;
mod belief;
mod callers;
pub mod change;
pub mod directory;
pub mod errno;
pub mod failover;
mod io;
mod locks;
mod names;
pub mod open;
mod recall;
pub mod refresh;
mod removed;
mod renamed;
pub(crate) mod requests;
mod room;

pub(crate) use callers::signals;

use crate::kernel::{
    AttrOut, DirReply, EntryOut, NodeAttr, NodeSpace, Notification, OpenOut, Reply, Session, SourceNotifier,
};
use crate::lease::{self, Leases};
use crate::lock::LocksLeft;
use crate::namespace::listing::Listing;
use crate::namespace::{Inode, Namespace, ROOT_ID, Seen};
use crate::read::Reader;
use crate::read::prefetch::Prefetcher;
use crate::read::source::DataSource;
use crate::volumes::Volumes;
use answer::{errno_of, log};
use attr::Ownership;
use belief::{Beliefs, Permit};
use bytes::Bytes;
use directory::{Directories, Found};
use efc_backend::tree::DynTree;
use efc_client::lease::Who;
use efc_client::master::MasterClient;
use efc_common::id::{Incarnation, SessionId};
use efc_common::lease::Mode;
use efc_common::node::{Attr, FileKind, Node};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use failover::{Begun, Failover};
use open::OpenFiles;
use parking_lot::Mutex;
use recall::FsHolder;
use removed::{HIDDEN_PREFIX, Refuge};
use renamed::Others;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::{Notify, OnceCell};
use tracing::warn;

/// The attributes of a node that names one version of a NAS file never change, so the kernel may
/// keep them for long.
const FILE_ATTR_TTL: Duration = Duration::from_secs(30 * 86400);
/// How long the end of a mount waits for an origin that does not take what was written, and how often it is tried.
const LAST_PATIENCE: Duration = Duration::from_secs(120);
const LAST_PAUSE: Duration = Duration::from_secs(2);
/// How long the kernel may believe a name if it cannot be told to look it up again (before Linux 6.2).
const UNTOLD_TTL: Duration = Duration::from_secs(1);
/// Preferred I/O size told to applications, bytes.
const IO_BYTES: u32 = 1 << 20;
/// Positions of a directory: `.`, `..`, then the entries ([`Listing::after`]).
const DOTS: u64 = 2;

/// What a source of a mount is made of.
pub struct Parts {
    /// Where the kernel's numbers of its nodes are.
    pub space: NodeSpace,
    /// Nodes, new or restored from a predecessor.
    pub namespace: Arc<Namespace>,
    /// Names and bytes.
    pub source: Arc<DataSource>,
    /// Listings.
    pub directories: Directories,
    /// Reads.
    pub reader: Reader,
    /// Fetches small files before they are read.
    pub prefetcher: Prefetcher,
    /// Directories with limits; `None`: the cluster is the mount's own, which has none.
    pub volumes: Option<Arc<Volumes>>,
    /// What changes names and files; `None`: a read-only mount.
    pub tree: Option<DynTree>,
    /// Owner and mode options.
    pub ownership: Ownership,
    /// How long names may be believed.
    pub ttl: Duration,
    /// Memory that names have for themselves, bytes.
    pub names_bytes: u64,
    /// Owner of the tasks that answer requests.
    pub tasks: TaskGroup,
    /// Leases decide what is believed, by these masters; `None`: the `ttl` alone does.
    pub strict: Option<Strict>,
    /// Another process goes on with the mount if this one dies; `None`: nobody does.
    pub failover: Option<Failover>,
}

/// What leases need.
pub struct Strict {
    /// The masters.
    pub master: MasterClient,
    /// Whose session it is.
    pub who: Who,
    /// The bucket that is mounted, if it is one.
    pub bucket: Option<String>,
    /// How long an operation waits for a lease before it fails.
    pub deadline: Duration,
    /// The last life of the predecessor's session.
    pub last: Option<(SessionId, Incarnation)>,
    /// Locks that it had.
    pub locks: Vec<LocksLeft>,
    /// The mount point.
    pub mountpoint: PathBuf,
}

/// The file system of one mount.
pub struct EfcFs {
    shared: Arc<Shared>,
}

struct Shared {
    parts: Parts,
    runtime: tokio::runtime::Handle,
    /// Weak: the session owns the file system.
    session: OnceLock<Weak<Session>>,
    open_dirs: Mutex<HashMap<u64, Arc<Listing>>>,
    files: OpenFiles,
    next_handle: AtomicU64,
    begun: Begun,
    /// Told when the kernel is to drop pages, and when somebody waits who holds that up.
    crossed: Notify,
    names_bytes: AtomicU64,
    beliefs: Option<Beliefs>,
    refuge: Refuge,
    /// The mounted directory of a bucket was seen, or was made.
    root_is_there: OnceCell<()>,
}

impl EfcFs {
    /// The file system; its waiting answers run on `runtime`.
    pub fn new(mut parts: Parts, runtime: tokio::runtime::Handle) -> Self {
        let (strict, names_bytes) = (parts.strict.take(), parts.names_bytes);
        let shared = Arc::new_cyclic(|shared| Shared {
            beliefs: strict.map(|s| {
                let _entered = runtime.enter();
                let holder = Arc::new(FsHolder::new(shared.clone()));
                let succession = parts.failover.as_ref().map(|f| f.succession(s.last, s.locks));
                let others = Others::new(s.master.clone(), s.mountpoint);
                let leases = Leases::start(s.master, s.who, lease::Config::default(), holder, &parts.tasks, succession);
                let opens = parts.tree.as_ref().is_some_and(|t| t.drafts() || !t.keeps_removed());
                Beliefs::new(
                    leases,
                    parts.source.id(),
                    s.bucket,
                    parts.source.path_locators(),
                    opens,
                    s.deadline,
                    others,
                )
            }),
            files: OpenFiles::new(parts.failover.as_ref().map(|f| f.journal.clone())),
            parts,
            runtime,
            session: OnceLock::new(),
            open_dirs: Mutex::default(),
            begun: Begun::default(),
            crossed: Notify::new(),
            refuge: Refuge::default(),
            root_is_there: OnceCell::new(),
            names_bytes: AtomicU64::new(names_bytes),
            next_handle: AtomicU64::new(first_handle()),
        });
        EfcFs { shared }
    }

    /// The mount ends and its kernel session is over: what is not at the origin yet is brought there, then leases go back.
    ///
    /// # Errors
    /// What keeps changes from the origin after [`LAST_PATIENCE`]; they are lost.
    pub async fn end(&self, patience: Duration) -> Result<()> {
        let begun = Instant::now();
        let mut settled = Ok(());
        if let Some(tree) = &self.shared.parts.tree {
            settled = tree.settle_all().await;
            while let Err(e) = &settled
                && begun.elapsed() < LAST_PATIENCE
            {
                warn!(error = %e, "files are not at the origin yet; they are tried again before the mount's process ends");
                tokio::time::sleep(LAST_PAUSE).await;
                settled = tree.settle_all().await;
            }
        }
        if let Some(tree) = self.shared.parts.tree.as_ref().filter(|_| self.shared.forgets_removed()) {
            self.shared.remove_empty(tree).await;
        }
        if let Some(beliefs) = &self.shared.beliefs {
            beliefs.leases.close(patience).await;
        }
        settled
    }

    /// Does the kernel hold a file open? A read-only mount is not told.
    pub(crate) fn has_open_files(&self) -> bool {
        !self.shared.files.inodes().is_empty()
    }

    /// Leases that are held and operations that wait or run, on mounts that have leases.
    pub fn leases(&self) -> Option<lease::Counts> {
        self.shared.beliefs.as_ref().map(|b| b.leases.counts())
    }

    /// Gives the file system the way to tell the kernel that something changed. To be called once, when the session runs.
    pub fn set_session(&self, session: &Arc<Session>) {
        if self.shared.session.set(Arc::downgrade(session)).is_err() {
            warn!("a second session was offered and not taken");
        }
        self.shared.forget_lost_nodes();
        let _entered = self.shared.runtime.enter();
        self.shared.parts.tasks.spawn(names::keep_within_budget(Arc::downgrade(&self.shared)));
        if let Some(beliefs) = &self.shared.beliefs {
            beliefs.leases.begin();
        }
        if !self.read_only() {
            self.shared.parts.tasks.spawn(Shared::tend_removed(Arc::downgrade(&self.shared)));
        }
    }

    /// Answers a look-up of the root itself, which is a directory of a mount with several sources. The name may be believed for `ttl`.
    pub(crate) fn lookup_root(&self, ttl: Duration, reply: Reply<EntryOut>) {
        self.answer("lookup", ROOT_ID, reply, move |s, root| async move {
            let (AttrOut { attr, ttl: attr_ttl }, permit) = match s.quick_node(&root).filter(|_| s.attr_is_known(&root))
            {
                Some(permit) => (s.attr_out(&root, &permit), permit),
                None => s.getattr(&root).await?,
            };
            Ok((EntryOut { node: ROOT_ID, generation: 0, attr, entry_ttl: ttl, attr_ttl }, permit))
        });
    }

    /// Has nobody anything open here or a working directory, and does the kernel remember nothing?
    pub(crate) fn is_unused(&self) -> bool {
        let is_held = self.shared.notifier().map(|notifier| notifier.holds(ROOT_ID));
        self.shared.files.is_empty() && is_held.is_some_and(|held| held.is_ok_and(|held| !held))
    }

    /// From now on names have this memory for themselves.
    pub fn resize_names(&self, bytes: u64) {
        self.shared.names_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Names.
    pub fn directories(&self) -> &Directories {
        &self.shared.parts.directories
    }

    /// Serves reads.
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

impl Shared {
    /// Tells the kernel what it should know. `None` as long as the kernel session is not there, and after its end.
    fn notifier(&self) -> Option<SourceNotifier> {
        let session = self.session.get().and_then(Weak::upgrade)?;
        Some(SourceNotifier::new(session, self.parts.space))
    }

    fn inode(&self, id: u64) -> Result<Arc<Inode>> {
        self.parts.namespace.in_use(id).ok_or_else(|| Error::new(Kind::Stale, "node is not known").with("node", id))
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

    /// Interns an entry that is being sent to the kernel.
    fn entry(
        &self,
        permit: &Permit,
        dir: &Arc<Inode>,
        (name, node): (&Bytes, &Node),
        seen: Seen,
    ) -> (Arc<Inode>, EntryOut) {
        let believed = self.believes_entry(permit, dir, (name, node), seen.since);
        let of_attr = if believed { seen } else { seen.doubted() };
        let (inode, moved) = self.parts.namespace.intern(dir, name, node, of_attr);
        if moved {
            self.pages_are_old(&inode);
        }
        if let Some(beliefs) = self.beliefs.as_ref().filter(|_| believed) {
            inode.placed.store(true, Ordering::Release);
            // So that a directory which is leased already is found by its key.
            drop(beliefs.own(&self.parts.namespace, &inode));
        }
        // Where a node is one version, the name holds only as long as nobody writes to the file.
        let holds = believed || inode.dir.is_some() || self.parts.namespace.follows();
        if holds
            && !permit.is_doubtful()
            && self.remembers_names()
            && let Some(state) = &dir.dir
        {
            state.saw(&inode, seen.asked, self.parts.ttl);
        }
        let mut entry = self.entry_out(&inode, believed || self.is_believed(permit, &inode), seen.fresh_until);
        if !holds {
            entry.entry_ttl = Duration::ZERO;
        }
        (inode, entry)
    }

    /// Are the attributes of a node believed by an earlier answer? Then the permission is kept.
    fn is_believed(&self, permit: &Permit, inode: &Inode) -> bool {
        if permit.is_doubtful() || inode.now().fresh_until <= Instant::now() {
            return false;
        }
        self.held(inode).map(|own| permit.keep_with(own)).is_some()
    }

    fn entry_out(&self, inode: &Inode, believed: bool, fresh_until: Instant) -> EntryOut {
        let (attr, attr_ttl) = self.attr_and_ttl(inode, left(fresh_until));
        let attr_ttl = if believed { attr_ttl } else { Duration::ZERO };
        EntryOut { node: inode.id, generation: 0, attr, entry_ttl: self.name_ttl(fresh_until), attr_ttl }
    }

    /// How long the kernel may believe a name. See `namespace/known.rs`.
    fn name_ttl(&self, fresh_until: Instant) -> Duration {
        match (&self.beliefs, self.can_expire_names()) {
            (_, true) => left(fresh_until),
            (Some(_), false) => Duration::ZERO,
            (None, false) => left(fresh_until).min(UNTOLD_TTL),
        }
    }

    /// Can the kernel be told to look a name up again, without waiting for ourselves?
    fn can_expire_names(&self) -> bool {
        (self.beliefs.is_none() || self.parts.tree.is_none()) && self.notifier().is_some_and(|n| n.has_expire_only())
    }

    /// Are look-ups answered by the names that are known one by one? Where listings are shared between
    /// mounts, those answer.
    fn remembers_names(&self) -> bool {
        self.beliefs.is_some() && !self.parts.source.shared_listing()
    }

    /// The answer for a name that is known under the lease on `dir`. The guards are to be kept until
    /// it is written.
    fn known(&self, dir: &Inode, name: &[u8]) -> Option<(EntryOut, Option<Permit>)> {
        if !self.remembers_names() {
            return None;
        }
        let ttl = self.parts.ttl;
        if let Some(inode) = self.parts.namespace.find_known(dir, name, ttl) {
            let permit = self.held(&inode);
            return Some((self.entry_out(&inode, permit.is_some(), inode.now().fresh_until), permit));
        }
        dir.dir.as_ref()?.is_absent(name, ttl).then(|| (EntryOut::default(), None))
    }

    /// Attributes for the kernel and how long it may believe them. On a read-only mount, `dir_ttl`
    /// is used for directories and for everything in an object store.
    fn attr_and_ttl(&self, inode: &Inode, dir_ttl: Duration) -> (NodeAttr, Duration) {
        let now = inode.now();
        let ttl = match (self.parts.namespace.follows(), inode.kind) {
            // Who reads directly sees a length that the kernel does not know of.
            (true, FileKind::File) if self.files.is_read_directly(inode.id) || self.is_contended(inode) => {
                Duration::ZERO
            }
            (true, _) => left(now.fresh_until),
            // The attributes of an object can change without its version.
            (false, kind) if kind == FileKind::Directory || self.parts.source.shared_listing() => dir_ttl,
            (false, _) => FILE_ATTR_TTL,
        };
        (self.node_attr(inode.id, &now.attr), ttl)
    }

    /// The answer for a name; to be written down before it is sent.
    fn found(&self, permit: &Permit, dir: &Arc<Inode>, name: &Bytes, found: Found) -> EntryOut {
        match found.node {
            Some(node) => self.entry(permit, dir, (name, &node), found.seen).1,
            None => {
                let remembered = !permit.is_doubtful()
                    && dir.dir.as_ref().is_some_and(|d| d.saw_none(name, found.seen.asked, self.parts.ttl));
                let entry_ttl = if remembered { self.name_ttl(found.seen.fresh_until) } else { Duration::ZERO };
                EntryOut { entry_ttl, ..EntryOut::default() }
            }
        }
    }

    /// Can GETATTR be answered without asking the origin?
    fn attr_is_known(&self, inode: &Inode) -> bool {
        if self.parts.namespace.follows() {
            return inode.now().fresh_until > Instant::now();
        }
        // In an object store, look-ups return all attributes, but the root is never looked up. The
        // attributes of a NAS directory change without its name.
        inode.kind != FileKind::Directory || self.parts.source.shared_listing() && !inode.now().attr.partial
    }

    async fn getattr(&self, inode: &Arc<Inode>) -> Result<(AttrOut, Permit)> {
        let permit = match self.node(inode, Mode::Shared).await {
            // It was there when its name was looked up, and others have removed it since: as any file system tells of what has no name any more.
            Err(e)
                if matches!(e.kind(), Kind::NotFound | Kind::Stale)
                    && self.beliefs.is_some()
                    && inode.id != ROOT_ID =>
            {
                let attr = Attr { nlink: 0, ..inode.attr() };
                let gone = AttrOut { attr: self.node_attr(inode.id, &attr), ttl: Duration::ZERO };
                return Ok((gone, Permit::none()));
            }
            permit => permit?,
        };
        if !self.parts.namespace.follows() {
            let fresh = self.parts.source.getattr(&inode.locator()).await?;
            if fresh.attr.kind == FileKind::Directory {
                inode.set_attr(fresh.attr, permit.belief.seen().fresh_until);
            }
        } else if self.beliefs.is_none() {
            self.refresh(inode, permit.belief).await?;
        }
        Ok((self.attr_out(inode, &permit), permit))
    }

    fn attr_out(&self, inode: &Inode, permit: &Permit) -> AttrOut {
        let (attr, ttl) = self.attr_and_ttl(inode, self.parts.ttl);
        AttrOut { attr, ttl: if permit.is_doubtful() { Duration::ZERO } else { ttl } }
    }

    /// Tells the kernel without waiting.
    fn tell(&self, what: Notification) {
        if let Some(notifier) = self.notifier()
            && let Err(e) = notifier.try_tell(what)
            // Kernels that cannot be told are given short times instead.
            && !e.is(Kind::Unsupported)
        {
            warn!(error = %e, "the kernel keeps something old until its time is over");
        }
    }

    fn open_dir(&self, listing: Arc<Listing>) -> OpenOut {
        let fh = self.next_handle.fetch_add(1, Ordering::Relaxed);
        self.open_dirs.lock().insert(fh, listing);
        OpenOut { fh, flags: 0 }
    }

    /// Fills a page of a directory. What is still true of its listing goes out with attributes.
    fn fill(&self, dir: &Arc<Inode>, listing: &Listing, offset: u64, mut reply: DirReply) {
        let permit = self.is_continuous(dir, listing.seen().since);
        let parent = dir.dentry().map_or(dir.id, |d| d.parent.id);
        let seen = listing.seen();
        // `.` and `..` give a number and a type only: node 0 tells the kernel that they are no look-ups.
        let dot = |ino| EntryOut {
            attr: NodeAttr { ino, mode: libc::S_IFDIR, ..NodeAttr::default() },
            ..EntryOut::default()
        };
        let dots = [(b".".as_slice(), dir.id), (b"..".as_slice(), parent)];
        for (i, (name, id)) in dots.into_iter().enumerate().skip(offset.min(DOTS) as usize) {
            if !reply.add(name, i as u64 + 1, &dot(id)) {
                return reply.finish();
            }
        }
        // Without attributes the number is a hint; the look-up that follows gives the node.
        let hint =
            |mode| EntryOut { attr: NodeAttr { ino: u64::MAX, mode, ..NodeAttr::default() }, ..EntryOut::default() };
        let mut name = Vec::new();
        for (next, place) in listing.after(offset.saturating_sub(DOTS), self.parts.namespace.follows()) {
            let (kind, size, partial) = listing.peek(place, &mut name);
            if name.starts_with(HIDDEN_PREFIX) {
                continue;
            }
            // A look-up is counted only for what really goes out.
            if !reply.fits(&name) {
                break;
            }
            let entry = if reply.plus() || self.parts.tree.is_some() {
                let e = listing.get(place);
                match (self.parts.directories.complete_now(e.node), &permit) {
                    (Some(node), Some(permit)) if reply.plus() => self.entry(permit, dir, (&e.name, &node), seen).1,
                    (whole, _) => hint(type_hint((kind, size), whole.map(|node| node.attr.kind))),
                }
            } else {
                hint(type_hint((kind, size), (!partial).then_some(kind)))
            };
            reply.add(&name, next + DOTS, &entry);
        }
        self.write_down();
        reply.finish();
    }

    /// Others have put something else in the place of a node. The kernel asks for the names on the
    /// way to it once more before it reports ESTALE, so they must not be answered from memory.
    fn forget_way_to(&self, inode: &Inode) {
        self.parts.directories.forget(inode);
        if let Some(d) = inode.dentry() {
            self.parts.directories.forget(&d.parent);
        }
    }

    /// The file is no longer what its node says. The kernel looks the name up again, so that the next open finds the new version.
    fn gone_stale(&self, inode: &Arc<Inode>) {
        if !self.parts.namespace.mark_stale(inode) {
            return;
        }
        if let Some(d) = inode.dentry() {
            self.parts.directories.distrust(&d.parent);
            self.tell(Notification::ExpireEntry { parent: d.parent.id, name: d.name });
        }
    }
}

/// The type to show of an entry whose attributes are not sent: 0, unknown, for what may turn out to be a symbolic link.
fn type_hint((kind, size): (FileKind, u64), whole: Option<FileKind>) -> u32 {
    match whole {
        Some(kind) => attr::type_bits(kind),
        None if kind == FileKind::File && size <= libc::PATH_MAX as u64 => 0,
        None => attr::type_bits(kind),
    }
}

/// Handles of a predecessor are not given again, also those that were closed: their RELEASE may still come. Nobody opens a million files a second, so what counts from the time in
/// microseconds is ahead of what was counted from an earlier one.
fn first_handle() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(1)
}

/// How long until then.
fn left(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now())
}
