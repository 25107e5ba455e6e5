//! The backend for `file:///dir` sources.
//!
//! The directory must have the same content on every host, so it is either a shared mount or part
//! of a single-machine setup. This module implements reads. `change` implements namespace and
//! attribute changes, and `open` implements open files.
//!
//! A file's locator (its identifier) is its absolute path. Locators come from peers, so they are
//! opened with openat2(2) beneath the source's directory. A path cannot escape through `..`, a
//! symbolic link or a magic link, even if the tree changes concurrently.
//!
//! A version consists of the file id, ctime, mtime and size. It omits the device number, which
//! differs between hosts that mount the same share. A read keeps the file open and checks its
//! version before the first byte and after every chunk.
//!
//! All I/O runs on tokio's blocking threads, with bounded concurrency.

mod change;
mod open;
mod top;

use crate::{Backend, ByteStream, Capabilities, FsStats, ListPage, Right};
use async_trait::async_trait;
use bytes::{BufMut, Bytes, BytesMut};
use efc_common::id::SourceId;
use efc_common::node::{Attr, Entry, FileKind, LOCATOR_BYTES_MAX, Node, Time};
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, stream};
use rustix::fs::{
    Access, AtFlags, FileType, Mode, OFlags, RawDir, ResolveFlags, SeekFrom, Statx, StatxFlags, StatxTimestamp,
};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The maximum number of concurrent blocking calls.
const CALLS_MAX: usize = 32;
/// Bytes read at a time.
const CHUNK_BYTES: u64 = 1024 * 1024;
/// The number of chunks that one stream reads concurrently.
const READ_AHEAD: usize = 2;
/// The size of the getdents64(2) buffer. Each listing page holds one buffer of entries.
const PAGE_BYTES: usize = 64 * 1024;
/// The length of an encoded version.
const VERSION_BYTES: usize = 40;
/// The fields requested from statx(2).
const STAT: StatxFlags = StatxFlags::BASIC_STATS.union(StatxFlags::BTIME);
/// An odd hash multiplier that spreads small differences into the high bits.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// The backend for a local directory.
pub(crate) struct File {
    id: SourceId,
    root: Arc<Root>,
    permits: Arc<Semaphore>,
}

/// The source's directory, which no locator may escape.
struct Root {
    path: Vec<u8>,
}

impl File {
    /// Creates a backend for `spec.path`. [`Backend::root`] checks later that the directory exists.
    pub(crate) fn new(spec: &SourceSpec) -> File {
        File {
            id: spec.cache_id(),
            root: Arc::new(Root { path: spec.path.clone().into_bytes() }),
            permits: Arc::new(Semaphore::new(CALLS_MAX)),
        }
    }

    /// Runs blocking work off the async threads.
    async fn run<T: Send + 'static>(&self, work: impl FnOnce(&Root) -> Result<T> + Send + 'static) -> Result<T> {
        let root = self.root.clone();
        blocking(&self.permits, move || work(&root)).await
    }
}

async fn blocking<T: Send + 'static>(
    permits: &Arc<Semaphore>,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let stopping = |_| Error::new(Kind::Cancelled, "the file backend is stopping");
    let permit = permits.clone().acquire_owned().await.map_err(stopping)?;
    let job = move || {
        // Hold the permit until the work finishes, even if the caller is cancelled.
        let _permit = permit;
        work()
    };
    tokio::task::spawn_blocking(job)
        .await
        .map_err(|e| Error::new(Kind::Cancelled, "a file operation was cancelled").caused_by(e))?
}

impl Root {
    /// Validates `locator` and returns its path relative to the root, or `.` for the root itself.
    fn relative_path<'a>(&self, locator: &'a [u8]) -> Result<&'a [u8]> {
        let outside = || Error::new(Kind::Invalid, format!("`{}` is not below {}", show(locator), show(&self.path)));
        let rest = locator.strip_prefix(&self.path[..]).ok_or_else(outside)?;
        let rest = match (rest, &self.path[..]) {
            (b"", _) => return Ok(b"."),
            (rest, b"/") => rest,
            (rest, _) => rest.strip_prefix(b"/").ok_or_else(outside)?,
        };
        let odd = |part: &[u8]| matches!(part, b"" | b"." | b"..");
        if rest.split(|b| *b == b'/').any(odd) || rest.contains(&0) {
            return Err(outside());
        }
        Ok(rest)
    }

    /// Opens `locator` without following symbolic links.
    fn open(&self, locator: &[u8], flags: OFlags) -> Result<OwnedFd> {
        let below = self.relative_path(locator)?;
        let root = top::open_top(&self.path)?;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        loop {
            match rustix::fs::openat2(&root, OsStr::from_bytes(below), flags, Mode::empty(), resolve) {
                // EAGAIN means that a rename raced with path resolution, so retry.
                Err(Errno::AGAIN | Errno::INTR) => {}
                // A path component has become a symbolic link, so the original file is gone.
                Err(Errno::LOOP | Errno::XDEV) => {
                    return Err(Error::new(Kind::Stale, "the path now passes through a symbolic link")
                        .with("path", show(locator)));
                }
                other => return other.map_err(|e| error(e, locator)),
            }
        }
    }

    fn node(&self, locator: &[u8]) -> Result<Node> {
        let fd = self.open(locator, OFlags::PATH)?;
        let stat = stat(&fd).map_err(|e| error(e, locator))?;
        Ok(node(Bytes::copy_from_slice(locator), &stat))
    }

    fn join(&self, dir: &[u8], name: &[u8]) -> Bytes {
        let mut path = BytesMut::with_capacity(dir.len() + 1 + name.len());
        path.put_slice(dir);
        if dir != b"/" {
            path.put_u8(b'/');
        }
        path.put_slice(name);
        path.freeze()
    }

    /// Validates `name` and returns its locator in `dir`.
    fn child(&self, dir: &[u8], name: &[u8]) -> Result<Bytes> {
        if name.is_empty() || matches!(name, b"." | b"..") || name.contains(&b'/') || name.contains(&0) {
            return Err(Error::new(Kind::Invalid, format!("`{}` is not a valid file name", show(name))));
        }
        let path = self.join(dir, name);
        if path.len() > LOCATOR_BYTES_MAX {
            return Err(Error::new(Kind::NameTooLong, format!("the path of `{}` is too long", show(name))));
        }
        Ok(path)
    }

    fn lookup(&self, dir: &[u8], name: &[u8]) -> Result<Node> {
        self.node(&self.child(dir, name)?)
    }

    fn list(&self, dir: &[u8], from: u64) -> Result<ListPage> {
        let fd = self.open(dir, OFlags::RDONLY | OFlags::DIRECTORY)?;
        rustix::fs::seek(&fd, SeekFrom::Start(from)).map_err(|e| error(e, dir))?;
        let mut buffer = Vec::with_capacity(PAGE_BYTES);
        let mut raw = RawDir::new(&fd, buffer.spare_capacity_mut());
        let mut page = ListPage::default();
        while let Some(entry) = raw.next() {
            let entry = entry.map_err(|e| error(e, dir))?;
            page.next = Some(Bytes::copy_from_slice(&entry.next_entry_cookie().to_be_bytes()));
            let name = entry.file_name();
            if !matches!(name.to_bytes(), b"." | b"..") {
                self.add(&fd, dir, name, &mut page)?;
            }
            if raw.is_buffer_empty() {
                return Ok(page);
            }
        }
        page.next = None;
        Ok(page)
    }

    fn add(&self, fd: &OwnedFd, dir: &[u8], name: &std::ffi::CStr, page: &mut ListPage) -> Result<()> {
        let locator = self.join(dir, name.to_bytes());
        let name_bytes = Bytes::copy_from_slice(name.to_bytes());
        if locator.len() > LOCATOR_BYTES_MAX {
            page.hidden.push((name_bytes, "path longer than 8192 bytes"));
            return Ok(());
        }
        match rustix::fs::statx(fd, name, AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT, STAT) {
            Ok(stat) => page.entries.push(Entry { name: name_bytes, node: node(locator, &stat) }),
            // The entry was removed after the directory was read.
            Err(Errno::NOENT) => {}
            Err(e) => return Err(error(e, &locator)),
        }
        Ok(())
    }

    /// Opens a regular file and checks that it still has `version`.
    fn open_version(&self, locator: &[u8], version: &[u8]) -> Result<OwnedFd> {
        // Without NONBLOCK a FIFO would wait for a writer.
        let fd = self.open(locator, OFlags::RDONLY | OFlags::NONBLOCK).map_err(|e| match e.kind() {
            // The caller has a version, so the file existed and has since been removed.
            Kind::NotFound | Kind::NotADirectory => Error::new(Kind::Stale, "the file is gone").caused_by(e),
            _ => e,
        })?;
        check_version(&fd, version, locator)?;
        Ok(fd)
    }

    fn readlink(&self, locator: &[u8]) -> Result<Bytes> {
        let fd = self.open(locator, OFlags::PATH)?;
        match rustix::fs::readlinkat(&fd, c"", Vec::new()) {
            Ok(target) => Ok(Bytes::from(target.into_bytes())),
            // readlinkat(2) returns these errors if the descriptor is not a symbolic link.
            Err(Errno::NOENT | Errno::INVAL) => {
                Err(Error::new(Kind::Invalid, format!("`{}` is not a symbolic link", show(locator))))
            }
            Err(e) => Err(error(e, locator)),
        }
    }

    fn allows(&self, locator: &[u8], right: Right) -> Result<bool> {
        let wanted = match right {
            Right::Read => Access::READ_OK,
            Right::Write => Access::WRITE_OK,
            Right::Search => Access::EXEC_OK,
        };
        let checked = self.open(locator, OFlags::PATH).and_then(|fd| {
            rustix::fs::access(format!("/proc/self/fd/{}", fd.as_raw_fd()), wanted).map_err(|e| error(e, locator))
        });
        checked.map(|()| true).or_else(|e| if e.is(Kind::PermissionDenied) { Ok(false) } else { Err(e) })
    }

    fn xattrs(&self, locator: &[u8]) -> Result<Vec<(Bytes, Bytes)>> {
        let fd = self.open(locator, OFlags::PATH)?;
        // The f*xattr calls reject O_PATH descriptors, and a normal open has side effects on
        // devices and FIFOs. Use the descriptor's magic link instead.
        let path = format!("/proc/self/fd/{}", fd.as_raw_fd());
        let mut buffer = vec![0u8; 64 * 1024];
        let names = match rustix::fs::listxattr(&path, &mut buffer[..]) {
            Ok(n) => buffer[..n].to_vec(),
            Err(Errno::OPNOTSUPP) => return Ok(Vec::new()),
            Err(e) => return Err(error(e, locator)),
        };
        let mut found = Vec::new();
        for name in names.split(|b| *b == 0).filter(|n| !n.is_empty()) {
            match rustix::fs::getxattr(&path, OsStr::from_bytes(name), &mut buffer[..]) {
                Ok(n) => found.push((Bytes::copy_from_slice(name), Bytes::copy_from_slice(&buffer[..n]))),
                // Skip attributes that were just removed or that we may not read.
                Err(Errno::NODATA | Errno::PERM | Errno::ACCESS) => {}
                Err(e) => return Err(error(e, locator)),
            }
        }
        Ok(found)
    }
}

#[async_trait]
impl Backend for File {
    fn source_id(&self) -> SourceId {
        self.id
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            is_index: false,
            hides_modes: false,
            is_gateway: false,
            shared_listing: false,
            path_locators: true,
            symlinks: true,
            xattr: true,
            system_xattr: true,
            acl: true,
            checks_users: false,
            posix_attr: true,
            statfs: true,
        }
    }

    async fn root(&self) -> Result<Node> {
        self.run(|root| root.node(&root.path)).await
    }

    async fn lookup(&self, dir: &Bytes, name: &[u8]) -> Result<Node> {
        let dir = dir.clone();
        let name = name.to_vec();
        self.run(move |root| root.lookup(&dir, &name)).await
    }

    async fn getattr(&self, locator: &Bytes) -> Result<Node> {
        let locator = locator.clone();
        self.run(move |root| root.node(&locator)).await
    }

    async fn list(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage> {
        let dir = dir.clone();
        let from = match from.as_deref().map(<[u8; 8]>::try_from) {
            None => 0,
            Some(Ok(cookie)) => u64::from_be_bytes(cookie),
            Some(Err(_)) => return Err(Error::new(Kind::Invalid, "invalid directory cursor")),
        };
        self.run(move |root| root.list(&dir, from)).await
    }

    async fn read(&self, locator: &Bytes, version: &Bytes, range: Range<u64>) -> Result<ByteStream> {
        let range = range.start..range.end.min(size_of(version)?);
        let fd = Arc::new({
            let locator = locator.clone();
            let version = version.clone();
            self.run(move |root| root.open_version(&locator, &version)).await?
        });
        let permits = self.permits.clone();
        let locator = locator.clone();
        let version = version.clone();
        let starts = range.clone().step_by(CHUNK_BYTES as usize);
        let chunks = stream::iter(starts).map(move |at| {
            let fd = fd.clone();
            let permits = permits.clone();
            let locator = locator.clone();
            let version = version.clone();
            let chunk = at..(at + CHUNK_BYTES).min(range.end);
            async move { blocking(&permits, move || read_chunk(&fd, &locator, &version, chunk)).await }
        });
        Ok(chunks.buffered(READ_AHEAD).boxed())
    }

    async fn readlink(&self, locator: &Bytes) -> Result<Bytes> {
        let locator = locator.clone();
        self.run(move |root| root.readlink(&locator)).await
    }

    async fn allows(&self, locator: &Bytes, right: Right) -> Result<bool> {
        let locator = locator.clone();
        self.run(move |root| root.allows(&locator, right)).await
    }

    async fn xattrs(&self, locator: &Bytes) -> Result<Vec<(Bytes, Bytes)>> {
        let locator = locator.clone();
        self.run(move |root| root.xattrs(&locator)).await
    }

    async fn statfs(&self) -> Result<FsStats> {
        self.run(|root| {
            let fd = root.open(&root.path, OFlags::PATH)?;
            let s = rustix::fs::fstatvfs(&fd).map_err(|e| error(e, &root.path))?;
            Ok(FsStats {
                total_bytes: s.f_blocks * s.f_frsize,
                free_bytes: s.f_bfree * s.f_frsize,
                available_bytes: s.f_bavail * s.f_frsize,
                total_files: s.f_files,
                free_files: s.f_ffree,
            })
        })
        .await
    }
}

/// Reads `range`, stopping early only at the end of the file.
fn read_full(fd: &OwnedFd, locator: &[u8], range: Range<u64>) -> Result<Vec<u8>> {
    let len = (range.end - range.start) as usize;
    let mut data = Vec::with_capacity(len);
    while data.len() < len {
        let at = range.start + data.len() as u64;
        match rustix::io::pread(fd, rustix::buffer::spare_capacity(&mut data), at) {
            Ok(0) => break,
            Ok(_) | Err(Errno::INTR) => {}
            Err(e) => return Err(error(e, locator)),
        }
    }
    // The buffer's capacity may exceed `len`, in which case we may have read too much.
    data.truncate(len);
    Ok(data)
}

/// Reads `range` and then checks that the file still has `version`.
fn read_chunk(fd: &OwnedFd, locator: &[u8], version: &[u8], range: Range<u64>) -> Result<Bytes> {
    let len = (range.end - range.start) as usize;
    let data = read_full(fd, locator, range)?;
    check_version(fd, version, locator)?;
    if data.len() < len {
        return Err(Error::new(Kind::Io, "the file is shorter than its reported size").with("path", show(locator)));
    }
    Ok(Bytes::from(data))
}

/// Fails unless `fd` is a regular file that has `version`.
fn check_version(fd: &OwnedFd, version: &[u8], locator: &[u8]) -> Result<()> {
    let stat = stat(fd).map_err(|e| error(e, locator))?;
    if version_of(&stat) != version {
        return Err(Error::new(Kind::Stale, "the file changed").with("path", show(locator)));
    }
    match FileType::from_raw_mode(stat.stx_mode.into()) {
        FileType::RegularFile => Ok(()),
        _ => Err(Error::new(Kind::Invalid, format!("`{}` is not a regular file", show(locator)))),
    }
}

/// Returns the attributes of `fd`, which may be an `O_PATH` descriptor.
fn stat(fd: impl AsFd) -> rustix::io::Result<Statx> {
    rustix::fs::statx(fd, c"", AtFlags::EMPTY_PATH, STAT)
}

fn node(locator: Bytes, s: &Statx) -> Node {
    let kind = match FileType::from_raw_mode(s.stx_mode.into()) {
        FileType::RegularFile => FileKind::File,
        FileType::Directory => FileKind::Directory,
        FileType::Symlink => FileKind::Symlink,
        FileType::Fifo => FileKind::Fifo,
        FileType::CharacterDevice => FileKind::CharDevice,
        FileType::BlockDevice => FileKind::BlockDevice,
        _ => FileKind::Socket,
    };
    let version = if kind == FileKind::Directory { Bytes::new() } else { Bytes::copy_from_slice(&version_of(s)) };
    let attr = Attr {
        kind,
        size: s.stx_size,
        mtime: time(&s.stx_mtime),
        ctime: time(&s.stx_ctime),
        mode: Some(u32::from(s.stx_mode) & 0o7777),
        uid: Some(s.stx_uid),
        gid: Some(s.stx_gid),
        nlink: s.stx_nlink,
        fileid: file_id_of(s),
        used: Some(s.stx_blocks * 512),
        atime: Some(time(&s.stx_atime)),
        rdev: rustix::fs::makedev(s.stx_rdev_major, s.stx_rdev_minor) as u32,
        partial: false,
        has_xattrs: false,
    };
    Node { locator, version, attr }
}

fn time(t: &StatxTimestamp) -> Time {
    Time { secs: t.tv_sec, nanos: t.tv_nsec }
}

/// Returns a unique file id.
///
/// File systems reuse inode numbers, so a mount could mistake a new file for a removed one. Mixing
/// in the birth time distinguishes them.
fn file_id_of(s: &Statx) -> u64 {
    let born = (s.stx_btime.tv_sec as u64).wrapping_mul(1_000_000_000).wrapping_add(s.stx_btime.tv_nsec.into());
    // Zero is reserved for origins that have no file ids.
    (s.stx_ino ^ born.wrapping_mul(SPREAD)).max(1)
}

/// Encodes the file id, ctime, mtime and size in big-endian order.
fn version_of(s: &Statx) -> [u8; VERSION_BYTES] {
    let mut token = [0; VERSION_BYTES];
    let mut out = &mut token[..];
    out.put_u64(file_id_of(s));
    for time in [&s.stx_ctime, &s.stx_mtime] {
        out.put_i64(time.tv_sec);
        out.put_u32(time.tv_nsec);
    }
    out.put_u64(s.stx_size);
    token
}

/// Extracts the file size from a version.
fn size_of(version: &[u8]) -> Result<u64> {
    match version.last_chunk::<8>() {
        Some(size) if version.len() == VERSION_BYTES => Ok(u64::from_be_bytes(*size)),
        _ => Err(Error::new(Kind::Invalid, format!("invalid version for a local file ({} bytes)", version.len()))),
    }
}

fn show(path: &[u8]) -> String {
    String::from_utf8_lossy(path).into_owned()
}

/// Maps an errno to an error kind. This is the only such table in the file backend.
fn kind_of(e: Errno) -> Kind {
    match e {
        Errno::NOENT => Kind::NotFound,
        Errno::EXIST => Kind::AlreadyExists,
        Errno::NOTDIR => Kind::NotADirectory,
        Errno::ISDIR => Kind::IsADirectory,
        Errno::ACCESS | Errno::ROFS => Kind::PermissionDenied,
        Errno::PERM => Kind::NotPermitted,
        Errno::NOTEMPTY => Kind::NotEmpty,
        Errno::FBIG => Kind::TooLarge,
        Errno::MLINK => Kind::TooManyLinks,
        Errno::XDEV => Kind::CrossDevice,
        Errno::DQUOT => Kind::NoQuota,
        Errno::NOSPC => Kind::NoSpace,
        Errno::NAMETOOLONG => Kind::NameTooLong,
        Errno::RANGE => Kind::OutOfRange,
        Errno::TOOBIG => Kind::ValueTooLarge,
        Errno::NODATA => Kind::NoData,
        Errno::STALE => Kind::Stale,
        Errno::BUSY | Errno::TXTBSY => Kind::Busy,
        Errno::INVAL => Kind::Invalid,
        Errno::OPNOTSUPP | Errno::NOSYS => Kind::Unsupported,
        Errno::TIMEDOUT => Kind::Timeout,
        Errno::MFILE | Errno::NFILE | Errno::NOMEM | Errno::AGAIN => Kind::Exhausted,
        Errno::HOSTUNREACH | Errno::NETUNREACH | Errno::NETDOWN | Errno::CONNRESET | Errno::NOTCONN => {
            Kind::Unavailable
        }
        _ => Kind::Io,
    }
}

fn error(e: Errno, path: &[u8]) -> Error {
    Error::new(kind_of(e), format!("{}: {}", show(path), std::io::Error::from(e)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locators_stay_below_the_root() {
        let root = Root { path: b"/data/x".to_vec() };
        assert_eq!(root.relative_path(b"/data/x").expect("root"), b".");
        assert_eq!(root.relative_path(b"/data/x/a/..b").expect("below"), b"a/..b");
        for bad in [
            &b"/data"[..],
            b"/data/xy",
            b"/data/x/",
            b"/data/x/../y",
            b"/data/x/a/../../y",
            b"/data/x//etc",
            b"/data/x/a\0b",
            b"etc",
            b"",
        ] {
            assert!(root.relative_path(bad).is_err_and(|e| e.is(Kind::Invalid)), "{}", show(bad));
        }
        assert_eq!(Root { path: b"/".to_vec() }.relative_path(b"/etc/x").expect("below /"), b"etc/x");
    }

    fn backend(dir: &std::path::Path) -> File {
        let url = format!("file://{}", dir.display());
        let spec = SourceSpec::parse(&url, Default::default(), efc_common::source::SecretRef::Anonymous);
        File::new(&spec.expect("a source"))
    }

    fn locator(dir: &std::path::Path, below: &str) -> Bytes {
        Bytes::from(dir.join(below).into_os_string().into_encoded_bytes())
    }

    #[tokio::test]
    async fn symbolic_links_are_shown_and_never_followed() {
        let outside = tempfile::tempdir().expect("outside");
        std::fs::write(outside.path().join("secret"), "s").expect("secret");
        let dir = tempfile::tempdir().expect("dir");
        std::os::unix::fs::symlink(outside.path(), dir.path().join("door")).expect("link");
        std::os::unix::fs::symlink("/proc/self/root", dir.path().join("magic")).expect("link");
        let b = backend(dir.path());
        for (path, link) in [("door/secret", "door"), ("magic/etc/passwd", "magic")] {
            assert!(b.getattr(&locator(dir.path(), path)).await.is_err_and(|e| e.is(Kind::Stale)), "{path}");
            let node = b.getattr(&locator(dir.path(), link)).await.expect("the link itself");
            assert_eq!(node.attr.kind, FileKind::Symlink);
            assert!(b.lookup(&node.locator, b"x").await.is_err());
            assert!(b.list(&node.locator, None).await.is_err());
            assert!(b.read(&node.locator, &node.version, 0..1).await.is_err());
        }
    }

    #[tokio::test]
    async fn special_files_are_listed_and_never_block() {
        let dir = tempfile::tempdir().expect("dir");
        let fifo = dir.path().join("fifo");
        rustix::fs::mknodat(rustix::fs::CWD, &fifo, FileType::Fifo, Mode::RUSR, 0).expect("fifo");
        let b = backend(dir.path());
        let page = b.list(&locator(dir.path(), ""), None).await;
        assert!(page.is_err_and(|e| e.is(Kind::Invalid)), "a trailing slash should be rejected");
        let root = b.root().await.expect("root");
        let page = b.list(&root.locator, None).await.expect("list");
        let node = &page.entries[0].node;
        assert_eq!(node.attr.kind, FileKind::Fifo);
        assert_eq!(b.xattrs(&node.locator).await.expect("xattrs"), []);
        assert!(b.read(&node.locator, &node.version, 0..1).await.is_err());
        assert!(b.read(&root.locator, &node.version, 0..1).await.is_err_and(|e| e.is(Kind::Stale)));
    }

    #[tokio::test]
    async fn the_error_names_a_missing_root() {
        let dir = tempfile::tempdir().expect("dir");
        let e = backend(&dir.path().join("absent")).root().await.expect_err("absent");
        assert!(e.is(Kind::NotFound) && e.message().contains("absent"), "{e}");
        std::fs::write(dir.path().join("plain"), "").expect("file");
        assert!(backend(&dir.path().join("plain")).root().await.is_err_and(|e| e.is(Kind::NotADirectory)));
    }
}
