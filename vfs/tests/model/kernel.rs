//! A model of how Linux uses a FUSE file system.
//!
//! It caches names and attributes for as long as the answers allow, and the target of a link until
//! it is invalidated. It locks directories, repeats a system call once after ESTALE, and resends
//! requests to the successor of a dead process. `kernel/pages.rs` adds the page cache.

mod pages;

pub(crate) use pages::{PAGE, UNAVOIDABLE_ZERO};

use crate::chance::{event, moment, pause};
use crate::process::ModelProcess;
use async_trait::async_trait;
use bytes::Bytes;
use efc_backend::tree::{Change, NewKind, NewNode, RenameMode};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_vfs::{
    Abilities, Answer, AttrOut, Buffers, Caller, Closing, Downstream, EntryOut, Holders, NodeAttr, Notification,
    OpenOut, ReadAt, Vfs, WriteAt,
};
use pages::Pages;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{RwLock, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};

/// A directory and a name in it.
pub(crate) type Place = (&'static str, &'static str);

/// How long a blocked notification holds up those behind it.
const BLOCKED_NOTIFICATION_TIME: Duration = Duration::from_millis(50);

/// The threads that send requests. One inside `open` and one that fills pages are told apart.
const ANY_THREAD: u32 = 1;
const OPENING_THREAD: u32 = 2;
const READING_THREAD: u32 = 3;
/// A forked child, which inherits descriptors and writes nothing.
const CHILD_THREAD: u32 = 4;

#[derive(Clone, Copy)]
struct CachedAttr {
    attr: NodeAttr,
    until: Instant,
    /// The tick of the last update or invalidation, which is `attr_version` in Linux.
    changed: u64,
    /// The tick of the last update by a reply with attributes.
    replied: u64,
    /// Whether a truncation or an extending write is running. No reply sets the size meanwhile.
    is_size_unstable: bool,
}

/// A node that the kernel knows. Dropping it sends FORGET.
pub(crate) struct KnownNode {
    id: u64,
    lookups: AtomicU64,
    attr: Mutex<CachedAttr>,
    pages: Pages,
    /// The target of a symbolic link, once it has been read.
    target: Mutex<Option<Bytes>>,
    /// Changes to a directory exclude its lookups, but not the revalidation of cached names.
    lock: RwLock<()>,
    forgets: mpsc::UnboundedSender<(u64, u64)>,
}

impl KnownNode {
    fn new(id: u64, attr: NodeAttr, forgets: mpsc::UnboundedSender<(u64, u64)>) -> Arc<KnownNode> {
        Arc::new(KnownNode {
            id,
            lookups: 0.into(),
            attr: Mutex::new(CachedAttr {
                attr,
                until: Instant::now(),
                changed: 0,
                replied: 0,
                is_size_unstable: false,
            }),
            pages: Pages::default(),
            target: None.into(),
            lock: RwLock::new(()),
            forgets,
        })
    }

    /// Fails unless the node is of this type.
    fn require(&self, type_bits: u32) -> Result<()> {
        let is_right = self.attr.lock().attr.mode & libc::S_IFMT == type_bits;
        is_right.then_some(()).ok_or_else(|| Error::new(Kind::Invalid, "the name is of another kind"))
    }
}

impl Drop for KnownNode {
    fn drop(&mut self) {
        let _ = self.forgets.send((self.id, *self.lookups.get_mut()));
    }
}

#[derive(Clone)]
struct CachedName {
    _parent: Arc<KnownNode>,
    node: Option<Arc<KnownNode>>,
    until: Instant,
    /// The tick at which the name was cached.
    born: u64,
}

/// An open file.
pub(crate) struct Descriptor {
    node: Arc<KnownNode>,
    /// `None` on a read-only mount, which gets no OPEN requests.
    fh: Option<u64>,
    /// Whether reads and writes bypass the page cache.
    is_direct: bool,
    appends: bool,
    /// Shared by the READs that run in the background.
    in_use: Arc<RwLock<()>>,
}

impl Descriptor {
    fn new(node: Arc<KnownNode>, open: Option<OpenOut>) -> Descriptor {
        let is_direct = open.is_some_and(|open| open.direct);
        Descriptor { node, fh: open.map(|open| open.fh), is_direct, appends: false, in_use: Arc::default() }
    }
}

pub(crate) struct Kernel {
    mount: usize,
    /// Whether this is Linux 6.6 or later, and not 6.1. See [`Abilities`].
    is_recent: bool,
    pub(crate) process: watch::Sender<Option<ModelProcess>>,
    root: Arc<KnownNode>,
    nodes: Mutex<BTreeMap<u64, Weak<KnownNode>>>,
    names: Mutex<BTreeMap<(u64, Bytes), CachedName>>,
    /// The path of each handle, and when the call that opened it began.
    pub(crate) handles: Mutex<BTreeMap<u64, (Place, Duration)>>,
    /// Orders requests and updates.
    ticks: AtomicU64,
    /// The number of READs that have been sent for the page cache.
    pub(crate) page_reads: AtomicU64,
    /// The files whose size the reply that is being applied has changed.
    resized: Mutex<Vec<Arc<KnownNode>>>,
    /// Who keeps the file that is being closed, and whether a signal has killed its closer.
    closing: Mutex<(Holders, bool)>,
    /// Held by the notification whose turn it is.
    notifying: tokio::sync::Mutex<()>,
}

fn absent() -> Error {
    Error::new(Kind::NotFound, "ENOENT")
}

/// Runs a system call, and after ESTALE runs it again without trusting cached names.
async fn system_call<T>(call: impl AsyncFn(bool) -> Result<T>) -> Result<T> {
    match call(false).await {
        Err(e) if e.is(Kind::Stale) => call(true).await,
        done => done,
    }
}

/// Requests and caches.
impl Kernel {
    pub(crate) fn new(mount: usize, is_recent: bool) -> Arc<Kernel> {
        let (forgets, mut forgotten) = mpsc::unbounded_channel();
        let root = KnownNode::new(Vfs::ROOT, NodeAttr { mode: libc::S_IFDIR, ..NodeAttr::default() }, forgets);
        let kernel = Arc::new(Kernel {
            mount,
            is_recent,
            process: Default::default(),
            nodes: Mutex::new(BTreeMap::from([(root.id, Arc::downgrade(&root))])),
            root,
            names: Default::default(),
            handles: Default::default(),
            ticks: Default::default(),
            page_reads: Default::default(),
            resized: Default::default(),
            closing: Mutex::new((Holders::Nobody, false)),
            notifying: Default::default(),
        });
        let forgetting = kernel.clone();
        tokio::spawn(async move {
            while let Some((node, count)) = forgotten.recv().await {
                forgetting.serving().await.vfs.forget(node, count);
            }
        });
        kernel
    }

    /// Waits until a process serves the mount.
    pub(crate) async fn serving(&self) -> ModelProcess {
        let mut process = self.process.subscribe();
        process.wait_for(Option::is_some).await.ok().and_then(|process| process.clone()).expect("a process")
    }

    fn tick(&self) -> u64 {
        self.ticks.fetch_add(1, Relaxed) + 1
    }

    /// Sends a request until a process answers it. `apply` runs as a part of the reply, and gets
    /// the tick at which the request was first sent.
    async fn request<T: Send + 'static, U: Send + 'static>(
        self: &Arc<Self>,
        send: impl Fn(&Vfs, &Caller) -> Answer<T>,
        apply: impl FnOnce(&Kernel, T, u64) -> U + Clone + Send + 'static,
    ) -> Result<U> {
        // A real clock would have moved since the event that led to this request.
        sleep(Duration::from_millis(1)).await;
        let mut by = Caller { pid: ANY_THREAD, unique: self.tick(), ..Caller::default() };
        loop {
            let ModelProcess { vfs, tasks, keeper } = self.serving().await;
            let (reply, replied) = oneshot::channel();
            let kernel = self.clone();
            let apply = apply.clone();
            let alive = tasks.clone();
            send(&vfs, &by).deliver(move |result| {
                if !alive.is_stopped() {
                    keeper.attempts.lock().remove(&by.unique);
                    let result = result.map(|value| apply(&kernel, value, by.unique));
                    let _ = reply.send((result, std::mem::take(&mut *kernel.resized.lock())));
                }
            });
            tokio::select! {
                biased;
                Ok((result, resized)) = replied => {
                    for node in resized {
                        node.pages.invalidate(0..u64::MAX).await;
                    }
                    return result;
                }
                () = tasks.stopped() => by.resent = true,
            }
            event!("    m{} resends a request", self.mount);
        }
    }

    fn known(&self, id: u64) -> Option<Arc<KnownNode>> {
        self.nodes.lock().get(&id)?.upgrade()
    }

    /// Caches attributes, unless the node has been updated or invalidated since the tick `sent`.
    fn cache_attr(&self, node: &Arc<KnownNode>, AttrOut { attr, ttl }: AttrOut, sent: u64) {
        let mut cached = node.attr.lock();
        assert_eq!(cached.attr.mode & libc::S_IFMT, attr.mode & libc::S_IFMT, "node {} changes its kind", node.id);
        if cached.changed > sent || cached.is_size_unstable {
            return;
        }
        if cached.attr.size != attr.size {
            event!("    m{} takes the size {} from a reply", self.mount, attr.size);
            self.note_new_size(node);
        }
        let now = self.tick();
        *cached = CachedAttr { attr, until: Instant::now() + ttl, changed: now, replied: now, ..*cached };
    }

    fn expire_attr(&self, node: &KnownNode) {
        let mut cached = node.attr.lock();
        cached.until = Instant::now();
        cached.changed = self.tick();
    }

    /// Counts the lookup that `entry` stands for, and caches its attributes.
    fn node_of(&self, entry: &EntryOut, sent: u64) -> Option<Arc<KnownNode>> {
        let id = Some(entry.node).filter(|id| *id != 0)?;
        let node = self.known(id).unwrap_or_else(|| KnownNode::new(id, entry.attr, self.root.forgets.clone()));
        self.nodes.lock().insert(id, Arc::downgrade(&node));
        node.lookups.fetch_add(1, Relaxed);
        self.cache_attr(&node, AttrOut { attr: entry.attr, ttl: entry.attr_ttl }, sent);
        Some(node)
    }

    fn cache_name(&self, dir: &Arc<KnownNode>, name: Bytes, entry: &EntryOut, sent: u64) -> Option<Arc<KnownNode>> {
        let (node, until) = (self.node_of(entry, sent), Instant::now() + entry.entry_ttl);
        let cached = CachedName { _parent: dir.clone(), node: node.clone(), until, born: self.tick() };
        self.names.lock().insert((dir.id, name), cached);
        node
    }

    /// Returns what a cached name stands for, if it is valid or the file system confirms it.
    async fn revalidate(self: &Arc<Self>, dir: u64, name: &'static str, force: bool) -> Result<Option<CachedName>> {
        let Some(cached) = self.names.lock().get(&(dir, name.into())).cloned() else { return Ok(None) };
        if cached.until > Instant::now() && !force {
            return Ok(Some(cached));
        }
        let Some(id) = cached.node.as_ref().map(|node| node.id) else { return Ok(None) };
        let compare = move |k: &Kernel, entry: EntryOut, sent| {
            k.node_of(&entry, sent).filter(|node| node.id == id).map(|_| Instant::now() + entry.entry_ttl)
        };
        let renewed = self.request(|vfs, _| vfs.lookup(dir, name.as_bytes()), compare).await?;
        if renewed.is_some_and(|until| until > Instant::now()) {
            // The calling thread may have to wait for a core, and no lock holds notifications back.
            pause(&[0, 0, 300]).await;
        }
        let mut names = self.names.lock();
        match (names.get_mut(&(dir, name.into())).filter(|now| now.born == cached.born), renewed) {
            (Some(now), Some(until)) => now.until = until,
            (Some(_), None) => drop(names.remove(&(dir, name.into()))),
            (None, _) => {}
        }
        Ok(renewed.map(|_| cached))
    }

    /// Looks a name up. `is_locked` says that the caller has locked `dir`.
    async fn lookup(
        self: &Arc<Self>,
        (dir, name): (&Arc<KnownNode>, &'static str),
        force: bool,
        is_locked: bool,
    ) -> Result<Option<Arc<KnownNode>>> {
        if let Some(cached) = self.revalidate(dir.id, name, force).await? {
            return Ok(cached.node);
        }
        let _shared = if is_locked { None } else { Some(dir.lock.read().await) };
        let parent = dir.clone();
        let cache = move |k: &Kernel, entry, sent| k.cache_name(&parent, name.into(), &entry, sent);
        self.request(|vfs, _| vfs.lookup(dir.id, name.as_bytes()), cache).await
    }

    async fn dir(self: &Arc<Self>, name: &'static str, force: bool) -> Result<Arc<KnownNode>> {
        match name {
            "" => Ok(self.root.clone()),
            name => self.lookup((&self.root, name), force, false).await?.ok_or_else(absent),
        }
    }

    async fn file(self: &Arc<Self>, (dir, name): Place, force: bool) -> Result<Arc<KnownNode>> {
        self.lookup((&self.dir(dir, force).await?, name), force, false).await?.ok_or_else(absent)
    }

    async fn attr(self: &Arc<Self>, node: &Arc<KnownNode>) -> Result<NodeAttr> {
        self.attr_for(ANY_THREAD, node).await
    }

    async fn attr_for(self: &Arc<Self>, thread: u32, node: &Arc<KnownNode>) -> Result<NodeAttr> {
        let CachedAttr { attr, until, .. } = *node.attr.lock();
        let target = node.clone();
        if until > Instant::now() {
            return Ok(attr);
        }
        let cache = move |k: &Kernel, out: AttrOut, sent| (k.cache_attr(&target, out, sent), out.attr).1;
        self.request(|vfs, by| vfs.getattr_by(&Caller { pid: thread, ..*by }, node.id), cache).await
    }

    async fn set_attr(self: &Arc<Self>, node: &Arc<KnownNode>, change: Change, fh: Option<u64>) -> Result<()> {
        let target = node.clone();
        let cache = move |k: &Kernel, out, sent| {
            k.cache_attr(&target, out, sent);
            if target.attr.lock().attr != out.attr {
                k.expire_attr(&target);
            }
        };
        self.request(|vfs, by| vfs.setattr(by, node.id, change, fh), cache).await
    }

    /// Forgets the names that are not in use, as under memory pressure.
    pub(crate) fn shrink(&self) {
        // A directory becomes unused only after its names have gone.
        for _ in 0..2 {
            self.names.lock().retain(|_, name| name.node.as_ref().is_some_and(|node| Arc::strong_count(node) > 1));
        }
    }

    /// Drops a file's pages, as under memory pressure.
    pub(crate) fn reclaim_pages(&self, file: &Descriptor) {
        file.node.pages.reclaim();
    }
}

/// System calls.
impl Kernel {
    pub(crate) async fn stat(self: &Arc<Self>, at: Place) -> Result<NodeAttr> {
        system_call(async |force| self.attr(&self.file(at, force).await?).await).await
    }

    pub(crate) async fn list(self: &Arc<Self>, dir: &'static str) -> Result<Vec<Bytes>> {
        let dir = self.dir(dir, false).await?;
        let fh = self.request(|vfs, _| vfs.opendir(dir.id), |_, open, _| open.fh).await?;
        pause(&[0, 0, 50]).await;
        let (_shared, parent) = (dir.lock.read().await, dir.clone());
        let cache = move |k: &Kernel, page: Vec<(Vec<u8>, EntryOut)>, sent| {
            let entries = page.into_iter().skip(2).map(|(name, entry)| (Bytes::from(name), entry));
            let cached = entries.inspect(|(name, entry)| {
                if entry.node != 0 {
                    k.cache_name(&parent, name.clone(), entry, sent);
                }
            });
            cached.map(|(name, _)| name).collect()
        };
        let names = self.request(|vfs, _| vfs.readdir(dir.id, fh, 0, Vec::new()), cache).await;
        self.serving().await.vfs.releasedir(fh);
        names
    }

    pub(crate) async fn open(self: &Arc<Self>, at: Place, flags: i32) -> Result<Descriptor> {
        let begun = moment();
        let file = system_call(async |force| self.open_node(self.file(at, force).await?, flags).await).await?;
        self.handles.lock().extend(file.fh.map(|fh| (fh, (at, begun))));
        Ok(file)
    }

    pub(crate) async fn open_node(self: &Arc<Self>, node: Arc<KnownNode>, flags: i32) -> Result<Descriptor> {
        node.require(libc::S_IFREG)?;
        // The kernel needs the mode to check permissions.
        self.attr_for(OPENING_THREAD, &node).await?;
        if self.serving().await.vfs.is_read_only() {
            return Ok(Descriptor::new(node, None));
        }
        let open = self.request(|vfs, by| vfs.open(by, node.id, flags), |_, open, _| open).await?;
        if !open.keeps_pages {
            node.pages.invalidate(0..u64::MAX).await;
        }
        Ok(Descriptor { appends: flags & libc::O_APPEND != 0, ..Descriptor::new(node, Some(open)) })
    }

    /// Looks a path up in a thread that gets no core to apply the reply until `meanwhile` is over.
    pub(crate) async fn stall_after_lookup(self: &Arc<Self>, at: Place, meanwhile: impl Future) -> Arc<KnownNode> {
        let dir = self.dir(at.0, false).await.expect("a directory");
        let reply = self.request(|vfs, _| vfs.lookup(dir.id, at.1.as_bytes()), |_, entry, sent| (entry, sent));
        let (entry, sent) = reply.await.expect("lookup");
        meanwhile.await;
        self.cache_name(&dir, at.1.into(), &entry, sent).expect("a node")
    }

    pub(crate) async fn fstat(self: &Arc<Self>, file: &Descriptor) -> Result<NodeAttr> {
        self.attr(&file.node).await
    }

    pub(crate) async fn create(self: &Arc<Self>, at @ (dir, name): Place, mode: u32) -> Result<Descriptor> {
        system_call(async |force| {
            let dir = self.dir(dir, force).await?;
            let (_alone, parent) = (dir.lock.write().await, dir.clone());
            if self.lookup((&dir, name), force, true).await?.is_some() {
                return Err(Error::new(Kind::AlreadyExists, "EEXIST"));
            }
            let (new, flags) = (NewNode { kind: NewKind::File, mode, uid: 0, gid: 0 }, libc::O_RDWR | libc::O_EXCL);
            let send = |vfs: &Vfs, by: &Caller| vfs.create(by, dir.id, name.as_bytes(), new.clone(), flags);
            self.request(send, move |k, made, sent| {
                let node = k.cache_name(&parent, name.into(), &made.entry, sent).expect("a new node");
                k.handles.lock().insert(made.open.fh, (at, moment()));
                Descriptor::new(node, Some(made.open))
            })
            .await
        })
        .await
    }

    /// Makes a directory or a symbolic link.
    pub(crate) async fn make(self: &Arc<Self>, (dir, name): Place, kind: NewKind, mode: u32) -> Result<()> {
        let new = NewNode { kind, mode, uid: 0, gid: 0 };
        system_call(async |force| {
            let dir = self.dir(dir, force).await?;
            let (_alone, parent) = (dir.lock.write().await, dir.clone());
            if self.lookup((&dir, name), force, true).await?.is_some() {
                return Err(Error::new(Kind::AlreadyExists, "EEXIST"));
            }
            let cache = move |k: &Kernel, entry, sent| drop(k.cache_name(&parent, name.into(), &entry, sent));
            self.request(|vfs, by| vfs.make(by, dir.id, name.as_bytes(), new.clone()), cache).await
        })
        .await
    }

    pub(crate) async fn readlink(self: &Arc<Self>, at: Place) -> Result<Bytes> {
        system_call(async |force| {
            let node = self.file(at, force).await?;
            node.require(libc::S_IFLNK)?;
            let (cached, link) = (node.target.lock().clone(), node.clone());
            let cache = move |_: &Kernel, target: Bytes, _| link.target.lock().insert(target).clone();
            match cached {
                Some(target) => Ok(target),
                None => self.request(|vfs, _| vfs.readlink(node.id), cache).await,
            }
        })
        .await
    }

    /// Reads a whole file without the page cache.
    pub(crate) async fn read(self: &Arc<Self>, file: &Descriptor) -> Result<Bytes> {
        self.attr(&file.node).await?;
        let (fh, at) = (file.fh.unwrap_or(0), ReadAt { offset: 0, size: 4096, for_cache: false });
        self.request(|vfs, by| vfs.read(by, file.node.id, fh, at, Buffers), |_, data, _| data.concat().into()).await
    }

    /// Writes without the page cache.
    pub(crate) async fn write(self: &Arc<Self>, file: &Descriptor, offset: u64, data: Bytes) -> Result<()> {
        let (node, fh, at) = (file.node.clone(), file.fh.expect("a handle"), WriteAt { offset, ..WriteAt::default() });
        self.request(|vfs, by| vfs.write(by, file.node.id, fh, at, data.clone()), move |k, (), _| k.expire_attr(&node))
            .await
    }

    pub(crate) async fn truncate(self: &Arc<Self>, file: &Descriptor) -> Result<()> {
        self.set_attr(&file.node, Change { size: Some(0), ..Change::default() }, file.fh).await
    }

    pub(crate) async fn fsync(self: &Arc<Self>, file: &Descriptor) -> Result<()> {
        self.request(|vfs, _| vfs.fsync(file.node.id, file.fh.expect("a handle"), false), |_, (), _| ()).await
    }

    pub(crate) async fn fsync_dir(self: &Arc<Self>, dir: &'static str) -> Result<()> {
        let dir = self.dir(dir, false).await?;
        self.request(|vfs, _| vfs.fsyncdir(dir.id), |_, (), _| ()).await
    }

    /// Closes a file. RELEASE follows in the background.
    pub(crate) async fn close(self: &Arc<Self>, file: Descriptor) -> Result<()> {
        let Some(fh) = file.fh else { return Ok(()) };
        let flushed = self.request(|vfs, by| vfs.flush(by, file.node.id, fh, 1), |_, (), _| ()).await;
        let kernel = self.clone();
        tokio::task::spawn_local(async move {
            pause(&[0, 0, 20]).await;
            kernel.release(file).await;
        });
        flushed
    }

    /// Closes one of the writer's descriptors, which leaves these `holders`. The caller sends
    /// RELEASE.
    pub(crate) async fn close_as(self: &Arc<Self>, file: &Descriptor, holders: Holders, is_killed: bool) -> Result<()> {
        self.close_by(ANY_THREAD, file, (holders, is_killed)).await
    }

    /// Like `close_as`, for a child. The others may have lost their descriptors before they close.
    pub(crate) async fn close_in_child(self: &Arc<Self>, file: &Descriptor, is_killed: bool) {
        drop(self.close_by(CHILD_THREAD, file, (Holders::Nobody, is_killed)).await);
    }

    async fn close_by(self: &Arc<Self>, thread: u32, file: &Descriptor, closing: (Holders, bool)) -> Result<()> {
        let fh = file.fh.expect("a handle");
        *self.closing.lock() = closing;
        let send = |vfs: &Vfs, by: &Caller| vfs.flush(&Caller { pid: thread, ..*by }, file.node.id, fh, thread.into());
        let flushed = self.request(send, |_, (), _| ()).await;
        *self.closing.lock() = (Holders::Nobody, false);
        flushed
    }

    pub(crate) async fn release(self: &Arc<Self>, file: Descriptor) {
        let fh = file.fh.expect("a handle");
        drop(file.in_use.write().await);
        self.request(|vfs, _| vfs.release(fh), |_, (), _| ()).await.expect("release");
        self.handles.lock().remove(&fh);
    }

    pub(crate) async fn chmod(self: &Arc<Self>, at: Place, mode: u32) -> Result<()> {
        let change = Change { mode: Some(mode), ..Change::default() };
        system_call(async |force| self.set_attr(&self.file(at, force).await?, change, None).await).await
    }

    pub(crate) async fn remove(self: &Arc<Self>, (dir, name): Place, is_dir: bool) -> Result<()> {
        system_call(async |force| {
            let dir = self.dir(dir, force).await?;
            let (_alone, id) = (dir.lock.write().await, dir.id);
            let node = self.lookup((&dir, name), force, true).await?.ok_or_else(absent)?;
            assert_eq!(node.require(libc::S_IFDIR).is_ok(), is_dir, "m{} mistakes the kind of {name}", self.mount);
            let unlinked = move |k: &Kernel, (), _| {
                k.expire_attr(&node);
                k.names.lock().remove(&(id, name.into()));
            };
            self.request(|vfs, by| vfs.remove(by, id, name.as_bytes(), is_dir), unlinked).await
        })
        .await
    }

    /// Sends the RMDIR of a thread that has looked the name up earlier.
    pub(crate) async fn late_rmdir(self: &Arc<Self>, (dir, name): Place) -> Result<()> {
        let id = self.dir(dir, false).await?.id;
        self.request(|vfs, by| vfs.remove(by, id, name.as_bytes(), true), |_, (), _| ()).await
    }

    pub(crate) async fn rename(self: &Arc<Self>, from: Place, to: Place) -> Result<()> {
        system_call(async |force| {
            let (old, new) = (self.dir(from.0, force).await?, self.dir(to.0, force).await?);
            let mut locks = Vec::new();
            for dir in BTreeMap::from([(old.id, &old), (new.id, &new)]).into_values() {
                locks.push(dir.lock.write().await);
            }
            let moved = self.lookup((&old, from.1), force, true).await?.ok_or_else(absent)?;
            let replaced = self.lookup((&new, to.1), force, true).await?;
            let (old_id, parent) = (old.id, new.clone());
            let renamed = move |k: &Kernel, (), _| {
                replaced.iter().chain([&moved]).for_each(|node| k.expire_attr(node));
                let mut names = k.names.lock();
                let until = names.remove(&(old_id, from.1.into())).map_or(Instant::now(), |name| name.until);
                names.insert(
                    (parent.id, to.1.into()),
                    CachedName { _parent: parent, node: Some(moved), until, born: k.tick() },
                );
            };
            let (from, to) = ((old.id, from.1.as_bytes()), (new.id, to.1.as_bytes()));
            self.request(|vfs, by| vfs.rename(by, from, to, RenameMode::Replace), renamed).await
        })
        .await
    }
}

/// The kernel as one mount process sees it.
#[derive(Clone)]
pub(crate) struct Notifier {
    pub(crate) kernel: Arc<Kernel>,
    pub(crate) process: TaskGroup,
}

impl Notifier {
    /// Applies notifications in order, except that a blocked one is soon passed by the others.
    async fn apply(self, what: Notification) {
        let turn = self.kernel.notifying.lock().await;
        pause(&[0, 1, 10]).await;
        let mut applying = pin!(self.apply_now(what));
        let is_blocked = tokio::time::timeout(BLOCKED_NOTIFICATION_TIME, &mut applying).await.is_err();
        drop(turn);
        if is_blocked {
            applying.await;
        }
    }

    async fn apply_now(&self, what: Notification) {
        let kernel = &self.kernel;
        match what {
            _ if self.process.is_stopped() => {}
            Notification::InvalidateInode { node, offset, length } => {
                let Some(node) = kernel.known(node) else { return };
                event!("    m{} invalidates node {} from {offset}, {length} bytes", kernel.mount, node.id);
                kernel.expire_attr(&node);
                if let Ok(start) = u64::try_from(offset) {
                    *node.target.lock() = None;
                    node.pages.invalidate(start..if length > 0 { start + length as u64 } else { u64::MAX }).await;
                }
            }
            Notification::RaiseSize { node, size } => {
                let Some(node) = kernel.known(node) else { return };
                kernel.raise_size(&node, size).await;
            }
            Notification::ExpireEntry { parent, name } => {
                let Some(dir) = kernel.known(parent).filter(|_| kernel.is_recent) else { return };
                let _alone = dir.lock.write().await;
                if let Some(cached) = kernel.names.lock().get_mut(&(parent, name)) {
                    cached.until = Instant::now();
                }
            }
            Notification::Prune { .. } | Notification::DropEntry { .. } => {}
        }
    }
}

#[async_trait]
impl Downstream for Notifier {
    fn abilities(&self) -> Option<Abilities> {
        let is_recent = self.kernel.is_recent;
        Some(Abilities { expires_names: is_recent, maps_direct_files: is_recent, page_bytes: PAGE as u32 })
    }

    fn try_notify(&self, what: Notification) -> Result<()> {
        tokio::spawn(self.clone().apply(what));
        Ok(())
    }

    async fn notify(&self, what: Notification, timeout: Duration) -> Result<()> {
        let applied = tokio::time::timeout(timeout, tokio::spawn(self.clone().apply(what))).await;
        applied.map(drop).map_err(|_| Error::new(Kind::Timeout, "the kernel is waiting for a request"))
    }

    fn process_of(&self, thread: u32) -> Option<u32> {
        Some(thread)
    }

    fn is_killed(&self, _thread: u32) -> bool {
        self.kernel.closing.lock().1
    }

    async fn is_opening(&self, thread: u32) -> bool {
        thread == OPENING_THREAD
    }

    async fn holders(&self, _closing: Closing) -> Holders {
        self.kernel.closing.lock().0
    }

    fn holds(&self, node: u64) -> Result<bool> {
        Ok(self.kernel.known(node).is_some())
    }
}
