//! The files of one source, by their paths.
//!
//! [`Vfs`] relies on its user for what a kernel does. It must keep the nodes that it works with,
//! check permissions with [`Vfs::permit`], change one directory at a time, and look a path up again
//! after [`Kind::Stale`].
//!
//! The lock order is `files`, `removals` and then `dirs`, by ascending node id.

mod change;
mod described;
mod draft;
pub(crate) mod path;
mod read;

pub(crate) use described::{Attributes, CHECKSUM, MTIME, TAGS, UPLOAD};
pub(crate) use draft::{Draft, Expected};
pub(crate) use read::FileBody;

use bytes::Bytes;
use efc_backend::Right;
use efc_backend::object::etag_of;
use efc_common::id::ContentId;
use efc_common::node::Time;
use efc_common::own_names::is_own_name;
use efc_common::source::SourceKind;
use efc_common::{Error, Kind, Result};
use efc_vfs::{Caller, DirPage, EntryOut, LockTable, NodeAttr, UPLOAD_PREFIX, Vfs};
use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use path::{Names, is_public};
use std::collections::VecDeque;
use std::string::FromUtf8Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::RwLock;

/// The mode of the directories that a new file needs.
const DIR_MODE: u32 = 0o755;
/// The most symbolic links in one path, as in Linux.
const LINKS_MAX: u32 = 40;
/// The context of an error that a walk has met behind a symbolic link.
const LINK: &str = "link";
/// How often a request starts again because its file has changed.
const ATTEMPTS: usize = 16;
/// The file system caches only what it has a node for, so recent nodes stay this long.
const NODE_IDLE: Duration = Duration::from_secs(60);
/// The memory of a recent node with a long name, here and in the file system.
const NODE_BYTES: u64 = 1 << 10;
/// An upload that began this long ago was left by a gateway that has died.
const DRAFT_SECS_MAX: i64 = 86_400;

/// Stands for a client in the dashboard's counters, as a thread does in those of a mount.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ClientId(pub(crate) u32);

impl ClientId {
    fn call(self) -> Caller {
        static REQUESTS: AtomicU64 = AtomicU64::new(1);
        Caller { pid: self.0, unique: REQUESTS.fetch_add(1, Relaxed), ..Caller::default() }
    }
}

/// One lookup of a node, which dropping undoes.
struct Lookup(Vfs, u64);

impl Drop for Lookup {
    fn drop(&mut self) {
        self.0.forget(self.1, 1);
    }
}

/// A node that stays valid, with the attributes that it was found with.
#[derive(Clone)]
struct Pinned {
    id: u64,
    attr: NodeAttr,
    _lookup: Option<Arc<Lookup>>,
}

impl Pinned {
    fn is(&self, kind: u32) -> bool {
        self.attr.mode & libc::S_IFMT == kind
    }
}

/// What a client learns about a regular file or a directory.
#[derive(Debug, Clone, Default)]
pub(crate) struct Status {
    pub(crate) is_dir: bool,
    pub(crate) attr: NodeAttr,
    /// Changes with the content. Only that of a bucket's object can be an MD5, and any other ends
    /// in `-1`, which tells S3 clients so.
    pub(crate) etag: String,
    version: Bytes,
}

impl Status {
    /// Returns the time that S3 clients see. An uploader can set `mtime` to the past, and a client
    /// that compares times would then keep the former content.
    pub(crate) fn last_modified(&self) -> Time {
        self.attr.mtime.max(self.attr.ctime)
    }

    /// Describes a directory that only leads to sources.
    pub(crate) fn of_virtual_dir() -> Status {
        Status { is_dir: true, attr: NodeAttr { mode: 0o555, ..NodeAttr::default() }, ..Status::default() }
    }
}

/// What a walk does about a missing name.
#[derive(Clone, Copy, PartialEq)]
enum IfMissing {
    Fail,
    /// Returns the directory that lacks it.
    Stop,
    /// Creates a directory with this mode.
    Create(u32),
}

/// Collects the names in a directory, each with whether it is a directory.
#[derive(Default)]
struct NamesPage {
    names: Vec<(Vec<u8>, bool)>,
    next: u64,
    max: usize,
}

impl DirPage for NamesPage {
    fn plus(&self) -> bool {
        false
    }

    fn shows_uploads(&self) -> bool {
        true
    }

    fn fits(&self, _: &[u8]) -> bool {
        self.names.len() < self.max
    }

    fn add(&mut self, name: &[u8], next_offset: u64, entry: &EntryOut) {
        self.next = next_offset;
        if name != b"." && name != b".." {
            self.names.push((name.into(), entry.attr.mode & libc::S_IFMT == libc::S_IFDIR));
        }
    }
}

/// Returns a name for an upload that tells when it began.
pub(crate) fn new_id() -> String {
    format!("{:010x}{:022x}", Time::now().secs, rand::random::<u128>() >> 40)
}

/// Returns when an upload began, or `None` if [`new_id`] has not made `id`.
pub(crate) fn begun_at(id: &str) -> Option<Time> {
    let secs = i64::from_str_radix(id.get(..10)?, 16).ok()?;
    (id.len() == 32 && id.bytes().all(|b| b.is_ascii_hexdigit())).then_some(Time { secs, nanos: 0 })
}

pub(crate) fn not_found() -> Error {
    Error::new(Kind::NotFound, "no such file or directory")
}

/// Returns whether the status of a listed name has failed because that is no file. It has just
/// gone, or is a special file, or a link that leads nowhere or out of reach.
pub(crate) fn is_no_file(e: &Error) -> bool {
    matches!(e.kind(), Kind::NotFound | Kind::NotADirectory)
        || e.is(Kind::PermissionDenied) && e.context(LINK).is_some()
}

/// Repeats `attempt` while it finds that a path has changed since its lookup.
async fn while_stale<T, F: Future<Output = Result<T>>>(mut attempt: impl FnMut() -> F) -> Result<T> {
    for _ in 1..ATTEMPTS {
        match attempt().await {
            Err(e) if e.is(Kind::Stale) => {}
            outcome => return outcome,
        }
    }
    attempt().await
}

/// The file system of one source.
pub(crate) struct FileTree {
    /// Where the source appears in its dataset.
    pub(crate) at: Vec<String>,
    vfs: Vfs,
    kind: SourceKind,
    recent: Cache<u64, Arc<Lookup>>,
    /// By path. A writer holds one until the origin has the file, so that readers see its version.
    files: LockTable<Vec<String>>,
    /// Held for writing while a directory goes away, and for reading while one gets a new name.
    removals: RwLock<()>,
    dirs: LockTable<u64>,
}

impl FileTree {
    pub(crate) fn new(at: &str, vfs: Vfs, kind: SourceKind) -> Arc<FileTree> {
        let recent = Cache::builder().max_capacity(vfs.names_bytes() / NODE_BYTES).time_to_idle(NODE_IDLE);
        Arc::new(FileTree {
            at: at.split('/').filter(|name| !name.is_empty()).map(Into::into).collect(),
            vfs,
            kind,
            recent: recent.eviction_policy(EvictionPolicy::lru()).build(),
            files: LockTable::default(),
            removals: RwLock::default(),
            dirs: LockTable::default(),
        })
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.vfs.is_read_only()
    }

    /// Returns whether this is a bucket that is written under leases. Each of its files costs a
    /// HEAD, which a read-only view with leases does without.
    pub(crate) fn lists_slowly(&self) -> bool {
        self.kind.is_object_store() && !self.is_read_only() && self.vfs.is_strict()
    }

    /// Returns whether the origin has the content that `status` describes.
    pub(crate) fn is_stored(&self, status: &Status) -> bool {
        !self.vfs.source().is_placeholder(&status.version)
    }

    /// See [`Vfs::volumes_at`].
    pub(crate) fn volumes_at(&self, path: &Names) -> (bool, bool) {
        self.vfs.volumes_at(&Vec::from_iter(path.iter().cloned().map(Bytes::from)))
    }

    /// Checks that the user may create `dir`, or a file in it.
    pub(crate) async fn permit_creation(&self, dir: &Names) -> Result<()> {
        let check = || async { self.vfs.permit(self.walk_to_dir(dir, IfMissing::Stop).await?.id, Right::Write).await };
        while_stale(check).await
    }

    fn pin(&self, entry: EntryOut) -> Pinned {
        let lookup = Arc::new(Lookup(self.vfs.clone(), entry.node));
        Pinned { id: entry.node, attr: entry.attr, _lookup: Some(self.recent.get_with(entry.node, || lookup)) }
    }

    async fn child(&self, dir: &Pinned, name: &str) -> Result<Option<Pinned>> {
        self.vfs.permit(dir.id, Right::Search).await?;
        let entry = self.vfs.lookup(dir.id, name.as_bytes()).await?;
        Ok((entry.node != 0).then(|| self.pin(entry)))
    }

    /// Finds `path`. It follows a symbolic link only if that stays inside the source.
    async fn walk(&self, path: &Names, if_missing: IfMissing) -> Result<Pinned> {
        let leaves = || {
            Error::new(Kind::PermissionDenied, "a symbolic link leads out of the dataset, or in a circle")
                .with(LINK, "outside")
        };
        let mut here =
            Pinned { id: Vfs::ROOT, attr: NodeAttr { mode: libc::S_IFDIR, ..NodeAttr::default() }, _lookup: None };
        let mut above = Vec::new();
        let mut todo = VecDeque::from(path.to_vec());
        let mut links = 0;
        while let Some(name) = todo.pop_front() {
            if !here.is(libc::S_IFDIR) {
                return Err(Error::new(Kind::NotADirectory, "a part of the path is not a directory"));
            }
            if name == ".." {
                here = above.pop().ok_or_else(leaves)?;
                continue;
            }
            let found = self.child(&here, &name).await.map_err(|e| if links > 0 { e.with(LINK, "inside") } else { e });
            let next = match (found?, if_missing) {
                (Some(next), _) => next,
                (None, IfMissing::Fail) => return Err(not_found()),
                (None, IfMissing::Stop) => return Ok(here),
                (None, IfMissing::Create(mode)) => self.make_dir(&here, &name, mode).await?,
            };
            if !next.is(libc::S_IFLNK) {
                above.push(std::mem::replace(&mut here, next));
                continue;
            }
            let target = self.vfs.readlink(next.id).await?;
            links += 1;
            let target = str::from_utf8(&target).ok().filter(|target| !target.starts_with('/') && links <= LINKS_MAX);
            for name in target.ok_or_else(leaves)?.rsplit('/').filter(|name| !matches!(*name, "" | ".")) {
                todo.push_front((name == ".." || is_public(name)).then(|| name.into()).ok_or_else(leaves)?);
            }
        }
        Ok(here)
    }

    async fn walk_to_dir(&self, path: &Names, if_missing: IfMissing) -> Result<Pinned> {
        let dir = self.walk(path, if_missing).await?;
        if dir.is(libc::S_IFDIR) {
            Ok(dir)
        } else {
            Err(Error::new(Kind::NotADirectory, "a part of the path is not a directory"))
        }
    }

    async fn status_of(&self, node: &Pinned) -> Result<Status> {
        if !node.is(libc::S_IFDIR) && !node.is(libc::S_IFREG) {
            return Err(not_found());
        }
        let mut attr = self.vfs.getattr(node.id).await?.attr;
        let known = self.vfs.known(node.id).ok_or_else(not_found)?;
        if !node.is(libc::S_IFDIR) {
            // The version may have changed since the reply.
            attr.size = known.attr.size;
            attr.mtime = known.attr.mtime;
            attr.ctime = known.attr.ctime;
        }
        let of_store = if self.kind.is_like_s3() { etag_of(&known.version) } else { None };
        let etag = of_store.unwrap_or_else(|| format!("{}-1", ContentId::of(&[&known.version])));
        Ok(Status { is_dir: node.is(libc::S_IFDIR), attr, etag, version: known.version })
    }

    /// Describes a regular file or a directory.
    pub(crate) async fn status(&self, path: &Names) -> Result<Status> {
        let _complete = self.files.of(path.into()).read_owned().await;
        while_stale(|| async { self.status_of(&self.walk(path, IfMissing::Fail).await?).await }).await
    }

    /// Returns up to `max` names, which include those of uploads.
    async fn all_names(&self, dir: &Pinned, max: usize) -> Result<Vec<(Vec<u8>, bool)>> {
        self.vfs.permit(dir.id, Right::Read).await?;
        let handle = self.vfs.opendir(dir.id).await?.fh;
        let read = async {
            let mut page = NamesPage { max, ..NamesPage::default() };
            loop {
                let offset = page.next;
                page = self.vfs.readdir(dir.id, handle, offset, page).await?;
                if page.next == offset || page.names.len() >= max {
                    return Ok(page.names);
                }
            }
        };
        let names = read.await;
        self.vfs.releasedir(handle);
        names
    }

    /// Returns a directory's names, each with whether it is a directory. One that is not UTF-8 gets
    /// a NUL, which no path may have.
    async fn entries(&self, path: &Names) -> Result<(Vec<(String, bool)>, Pinned)> {
        while_stale(|| async {
            let dir = self.walk_to_dir(path, IfMissing::Fail).await?;
            let unusable = |e: FromUtf8Error| format!("{}\0", String::from_utf8_lossy(e.as_bytes()));
            let text = |(name, is_dir)| (String::from_utf8(name).unwrap_or_else(unusable), is_dir);
            Ok((self.all_names(&dir, usize::MAX).await?.into_iter().map(text).collect(), dir))
        })
        .await
    }

    /// Returns the sorted names in a directory, which need not be public. Those of directories end
    /// in `/`. A caller that `walks` will list those too.
    pub(crate) async fn list(&self, path: &Names, walks: bool) -> Result<Vec<String>> {
        let (all, dir) = self.entries(path).await?;
        let mut names = Vec::new();
        if walks {
            self.vfs.expect_walk(dir.id).await?;
        }
        for (name, is_dir) in all {
            let begun = name.strip_prefix(UPLOAD_PREFIX).and_then(begun_at);
            if begun.is_some_and(|at| Time::now().secs - at.secs > DRAFT_SECS_MAX) && !self.is_read_only() {
                // Another gateway may have been faster.
                _ = self.remove_in(&dir, &name).await;
            }
            names.extend((!is_own_name(name.as_bytes())).then(|| if is_dir { name + "/" } else { name }));
        }
        names.sort_unstable();
        Ok(names)
    }
}
