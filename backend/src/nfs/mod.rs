//! A user-space client for NFS versions 3, 4.1 and 4.2.
//!
//! It needs neither the kernel's NFS client nor privileges, although it uses a reserved port when
//! permitted. Names and handles from the server are validated before use.
//!
//! This file implements [`Backend`]. A locator is a file handle, and a version consists of the
//! fileid, ctime, mtime and size. NFS has no conditional READ, so we compare the attributes in
//! each reply with the version and fail the stream on a mismatch. Reading needs only a handle, so
//! a worker does not call MOUNT to serve a cache miss.
//!
//! - `rpc` multiplexes calls over several TCP connections, which `host` opens.
//! - `listings` reads directories.
//! - `turns` shares the room for calls between files.
//! - `protocol` defines the calls that `v3` and `v4` implement.
//! - `status` maps NFS status codes to errors.
//! - `tree` and `open` implement the write interface and open files.

#[cfg(test)]
mod fake;
#[cfg(test)]
mod fuzz;
mod host;
mod listings;
mod open;
mod outgoing;
mod protocol;
mod rpc;
mod status;
mod tree;
mod turns;
mod v3;
mod v4;
mod xdr;

use crate::locks::LockServer;
use crate::{Backend, ByteStream, Capabilities, FsStats, ListPage, Overlap, Right};
use async_trait::async_trait;
use bytes::{BufMut, Bytes};
use efc_common::acl::Acls;
use efc_common::error::Context;
use efc_common::id::SourceId;
use efc_common::node::{Attr, Entry, FileKind, Node};
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result, Retry};
use futures::{StreamExt, TryStreamExt, stream};
use host::Endpoint;
use listings::Listings;
use parking_lot::Mutex;
use protocol::{IoSizes, LookupReply, Protocol, Stat};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::OnceCell;
use v3::Nfs3;
use v4::Nfs4;

/// The default number of connections to a server.
const CONNECTIONS: usize = 4;
/// The maximum value of the `connections` option.
const CONNECTIONS_MAX: usize = 64;
/// The maximum size of a READ or WRITE. The server's rtmax and wtmax may lower it.
const UNIT_BYTES_MAX: u32 = 1024 * 1024;
/// The number of concurrent READs per stream, which hides latency and keeps all connections busy.
const READ_AHEAD: usize = 4;
/// The number of concurrent LOOKUPs for directory entries that were listed without attributes.
const LOOKUPS: usize = 16;
/// The maximum number of directories between a source and the top of its export.
const DEPTH_MAX: usize = 256;
/// The length of an encoded version.
const VERSION_BYTES: usize = 32;

/// An NFS export.
pub(crate) struct Nfs {
    id: SourceId,
    shared: Arc<NfsState>,
    mount_port: Option<u16>,
    path: String,
    timeout: Duration,
    /// The major version that the option `vers` demands.
    version: Option<u32>,
    root: Mutex<Option<Bytes>>,
    /// This is known once the root is.
    has_acls: AtomicBool,
}

/// The state that the backend shares with its streams and open files.
struct NfsState {
    address: Endpoint,
    listings: Listings,
    v3: Nfs3,
    v4: Nfs4,
    /// This is known once the root is.
    has_xattrs: AtomicBool,
    /// Whether the version is 4.2. This is known once the root is.
    has_holes: AtomicBool,
    io_sizes: OnceLock<IoSizes>,
    /// The id of the file system at the top of the export. It is known once the root is.
    top_fsid: OnceCell<u64>,
    /// See [`crate::tree::Tree::changed_dir`].
    changed_dirs: Mutex<HashMap<Bytes, Stat>>,
}

impl Nfs {
    /// Creates a client for `spec` without connecting, so the server does not have to be up yet.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if an option is invalid. The message names it.
    pub(crate) fn new(spec: &SourceSpec, timeout: Duration) -> Result<Nfs> {
        let address = Endpoint::new(&spec.endpoint);
        let connections = number(spec, "connections", CONNECTIONS_MAX)?.unwrap_or(CONNECTIONS);
        let (version, minors) = match spec.option("vers") {
            None => (None, 1..=2),
            Some("3") => (Some(3), 1..=2),
            Some("4") => (Some(4), 1..=2),
            Some("4.1") => (Some(4), 1..=1),
            Some("4.2") => (Some(4), 2..=2),
            Some(other) => {
                let text = format!("option vers={other} is not supported; remove it, or use vers=3, 4.1 or 4.2");
                return Err(Error::new(Kind::Invalid, text));
            }
        };
        Ok(Nfs {
            id: spec.cache_id(),
            shared: Arc::new(NfsState {
                v3: Nfs3::new(&address, connections, timeout),
                v4: Nfs4::new(&address, connections, timeout, minors, spec.option("nfs_domain")),
                address,
                listings: Listings::new(),
                has_xattrs: AtomicBool::new(false),
                has_holes: AtomicBool::new(false),
                io_sizes: OnceLock::new(),
                top_fsid: OnceCell::new(),
                changed_dirs: Mutex::default(),
            }),
            mount_port: number(spec, "mount_port", u16::MAX as usize)?.map(|p| p as u16),
            path: spec.path.clone(),
            timeout,
            version,
            root: Mutex::new(None),
            has_acls: AtomicBool::new(false),
        })
    }

    /// Returns the root handle, mounting on first use. Concurrent callers may both mount, which is
    /// harmless.
    async fn root_handle(&self) -> Result<Bytes> {
        let known = self.root.lock().clone();
        match known {
            Some(handle) => Ok(handle),
            None => {
                let handle = self.mount().await?;
                match self.shared.of(&handle).acls(&handle).await {
                    Err(e) if e.retry() == Retry::Later => return Err(e),
                    acls => self.has_acls.store(acls.is_ok(), Relaxed),
                }
                *self.root.lock() = Some(handle.clone());
                Ok(handle)
            }
        }
    }

    async fn root_attributes(&self) -> Result<(Bytes, Stat)> {
        let handle = self.root_handle().await?;
        let attributes = self.shared.of(&handle).getattr(&handle).await?;
        Ok((handle, attributes))
    }

    /// Chooses the version, and returns the handle of the source's directory.
    ///
    /// Leases are keyed by handles, so all mounts of an export must make the same choice. They take
    /// version 4 only if the server has refused version 3, never because it was slow to answer.
    async fn mount(&self) -> Result<Bytes> {
        if self.version == Some(4) || self.version.is_none() && !self.shared.v3.is_offered().await? {
            return self.mount_v4().await;
        }
        match v3::mount::mount(&self.shared.address, self.mount_port, &self.path, self.timeout).await {
            Ok(export) => self.descend(export.handle, &export.subpath).await,
            Err(e) if self.version.is_none() && e.retry() == Retry::Never => self.mount_v4().await.map_err(|_| e),
            Err(e) => Err(e),
        }
    }

    async fn mount_v4(&self) -> Result<Bytes> {
        let handle = self.descend(self.shared.v4.top().await?, &self.path).await?;
        self.shared.has_holes.store(self.shared.v4.has_holes().await?, Relaxed);
        self.shared.has_xattrs.store(self.shared.v4.has_xattrs(&handle).await?, Relaxed);
        Ok(handle)
    }

    async fn descend(&self, mut handle: Bytes, path: &str) -> Result<Bytes> {
        for name in path.split('/').filter(|name| !matches!(*name, "" | ".")) {
            handle = self.shared.of(&handle).lookup(&handle, name.as_bytes()).await?.handle;
        }
        Ok(handle)
    }
}

/// Returns whether an NFS locator is one of version 4.
pub fn is_version_4(locator: &[u8]) -> bool {
    locator.starts_with(v4::LOCATOR_PREFIX)
}

/// Parses a numeric option that must be between 1 and `max`.
fn number(spec: &SourceSpec, name: &str, max: usize) -> Result<Option<usize>> {
    let Some(text) = spec.option(name) else { return Ok(None) };
    match text.parse() {
        Ok(n) if (1..=max).contains(&n) => Ok(Some(n)),
        _ => Err(Error::new(Kind::Invalid, format!("option {name}={text} must be a number from 1 to {max}"))),
    }
}

#[async_trait]
impl Backend for Nfs {
    fn source_id(&self) -> SourceId {
        self.id
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            is_index: false,
            hides_modes: false,
            is_gateway: false,
            shared_listing: false,
            path_locators: false,
            symlinks: true,
            xattr: self.shared.has_xattrs.load(Relaxed),
            system_xattr: false,
            acl: self.has_acls.load(Relaxed),
            checks_users: true,
            posix_attr: true,
            statfs: true,
        }
    }

    async fn root(&self) -> Result<Node> {
        let found = match self.root_attributes().await {
            // The export was recreated after we mounted it, so mount it again.
            Err(e) if e.is(Kind::Stale) => {
                *self.root.lock() = None;
                self.root_attributes().await
            }
            other => other,
        };
        let host = self.shared.address.host();
        let (handle, attributes) = found.context(format!("cannot open {} on {}", self.path, host))?;
        if attributes.attr.kind != FileKind::Directory {
            return Err(Error::new(Kind::NotADirectory, format!("{} on {} is not a directory", self.path, host)));
        }
        self.shared.find_top_file_system(&handle, attributes.fsid).await?;
        Ok(self.shared.node(handle, &attributes))
    }

    async fn lookup(&self, dir: &Bytes, name: &[u8]) -> Result<Node> {
        check_name(name)?;
        self.shared.resolve(dir, name).await
    }

    async fn getattr(&self, locator: &Bytes) -> Result<Node> {
        Ok(self.shared.node(locator.clone(), &self.shared.of(locator).getattr(locator).await?))
    }

    async fn list(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage> {
        let (listed, next) = self.shared.listings.page(self.shared.of(dir), dir, from).await?;
        let mut hidden = Vec::new();
        let mut shown = Vec::with_capacity(listed.len());
        for entry in listed {
            match invalid_name_reason(&entry.name) {
                Some(why) => hidden.push((entry.name, why)),
                None => shown.push(entry),
            }
        }
        let entries = stream::iter(shown)
            .map(|e| async move {
                match (e.handle, e.attributes) {
                    (Some(handle), Some(attributes)) => {
                        Ok(Some(Entry { name: e.name, node: self.shared.node(handle, &attributes) }))
                    }
                    _ => match self.shared.resolve(dir, &e.name).await {
                        Ok(node) => Ok(Some(Entry { name: e.name, node })),
                        // The entry was removed after the server listed it.
                        Err(gone) if gone.is(Kind::NotFound) => Ok(None),
                        Err(other) => Err(other),
                    },
                }
            })
            .buffered(LOOKUPS)
            .try_filter_map(|e| async move { Ok(e) })
            .try_collect()
            .await?;
        Ok(ListPage { entries, next, hidden, is_private: false })
    }

    async fn read(&self, locator: &Bytes, version: &Bytes, range: Range<u64>) -> Result<ByteStream> {
        let size = size_of(version)?;
        let range = range.start..range.end.min(size);
        if range.is_empty() {
            return Ok(stream::empty().boxed());
        }
        let unit = self.shared.io_sizes(locator).await?.read as u64;
        let shared = self.shared.clone();
        let locator = locator.clone();
        let version = version.clone();
        let cuts = stream::iter(split_range(range, unit)).map(move |piece| {
            let shared = shared.clone();
            let locator = locator.clone();
            let version = version.clone();
            async move { shared.read_piece(&locator, &version, piece).await }
        });
        Ok(cuts.buffered(READ_AHEAD).map_ok(|parts| stream::iter(parts.into_iter().map(Ok))).try_flatten().boxed())
    }

    async fn parent(&self, dir: &Bytes) -> Result<Node> {
        self.shared.resolve(dir, b"..").await
    }

    fn lock_server(&self, client: u128) -> Option<Arc<dyn LockServer>> {
        let is_v4 = self.root.lock().as_ref().is_some_and(|root| is_version_4(root));
        is_v4.then(|| self.shared.v4.lock_client(client) as Arc<dyn LockServer>)
    }

    async fn overlap_with(&self, other: &Bytes) -> Result<Overlap> {
        let own = self.root_handle().await?;
        match self.shared.of(other).getattr(other).await {
            Err(e) if e.retry() == Retry::Later => return Err(e),
            Err(_) => return Ok(Overlap::None),
            Ok(_) => {}
        }
        let is_nested = self.shared.is_within(&own, other).await? || self.shared.is_within(other, &own).await?;
        Ok(if is_nested { Overlap::SharesFiles } else { Overlap::SharesServer })
    }

    async fn readlink(&self, locator: &Bytes) -> Result<Bytes> {
        self.shared.of(locator).readlink(locator).await
    }

    async fn xattrs(&self, locator: &Bytes) -> Result<Vec<(Bytes, Bytes)>> {
        let Ok(nfs) = self.shared.with_xattrs() else { return Ok(Vec::new()) };
        nfs.xattrs(locator).await
    }

    async fn acls(&self, locator: &Bytes) -> Result<Acls> {
        if !self.has_acls.load(Relaxed) {
            return Ok(Acls::default());
        }
        match self.shared.of(locator).acls(locator).await {
            // An export can span several file systems, and a server may hide a list.
            Err(e) if matches!(e.kind(), Kind::Unsupported | Kind::PermissionDenied) => Ok(Acls::default()),
            acls => acls,
        }
    }

    async fn allows(&self, locator: &Bytes, right: Right) -> Result<bool> {
        let wanted = protocol::access_bits(right);
        match self.shared.of(locator).access(locator, wanted).await {
            Err(e) if e.is(Kind::PermissionDenied) => Ok(false),
            granted => Ok(granted? & wanted != 0),
        }
    }

    async fn statfs(&self) -> Result<FsStats> {
        let root = self.root_handle().await?;
        self.shared.of(&root).statfs(&root).await
    }
}

impl NfsState {
    /// Returns the client for extended attributes, if the export has them.
    fn with_xattrs(&self) -> Result<&Nfs4> {
        let lacking = || Error::new(Kind::Unsupported, "extended attributes need -o vers=4.2 and a server with them");
        self.has_xattrs.load(Relaxed).then_some(&self.v4).ok_or_else(lacking)
    }

    /// Returns the client that allocates space and finds holes, if the version can.
    fn with_holes(&self) -> Result<&Nfs4> {
        let lacking = || Error::new(Kind::Unsupported, "allocating space and finding holes need -o vers=4.2");
        self.has_holes.load(Relaxed).then_some(&self.v4).ok_or_else(lacking)
    }

    /// Returns the version of NFS to which `handle` belongs.
    fn of(&self, handle: &[u8]) -> &dyn Protocol {
        if is_version_4(handle) { &self.v4 } else { &self.v3 }
    }

    /// Builds a node whose file id is unique in the whole export.
    ///
    /// An export can span several file systems, and each numbers its files independently. Files
    /// that are not on the top one therefore get the id of their file system mixed in.
    fn node(&self, locator: Bytes, a: &Stat) -> Node {
        let mut node = node(locator, a);
        if self.top_fsid.get().is_some_and(|top| *top != a.fsid) {
            let id = SourceId::of(&[&a.fsid.to_be_bytes(), &a.attr.fileid.to_be_bytes()]);
            node.attr.fileid = id.0.iter().fold(0, |n: u64, byte| n << 8 | u64::from(*byte));
        }
        node
    }

    /// Finds the file system at the top of the export, starting from the directory `root` on the
    /// file system `fsid`. Mounts of different subdirectories thus agree on every file id.
    async fn find_top_file_system(&self, root: &Bytes, fsid: u64) -> Result<()> {
        let climb = || async { Ok(self.above(root).await?.last().map_or(fsid, |(_, top)| top.fsid)) };
        self.top_fsid.get_or_try_init(climb).await.map(drop)
    }

    /// Returns the directories above `dir`, starting with its parent.
    async fn above(&self, dir: &Bytes) -> Result<Vec<(Bytes, Stat)>> {
        let mut found = Vec::<(Bytes, Stat)>::new();
        for _ in 0..DEPTH_MAX {
            let at = found.last().map_or(dir, |(handle, _)| handle);
            match self.of(at).lookup(at, b"..").await {
                Ok(LookupReply { handle, attributes: Some(a) }) if handle != at => found.push((handle, a)),
                Err(e) if e.retry() == Retry::Later => return Err(e),
                // A server either refuses to leave the export, or returns the same directory.
                _ => break,
            }
        }
        Ok(found)
    }

    /// Returns whether `dir` is `top` or lies below it. Their handles may be of different versions.
    ///
    /// The versions name file systems differently, so a directory is known by its file id and its
    /// ctime. That of `top` is fetched before and after, in case it changes.
    async fn is_within(&self, dir: &Bytes, top: &Bytes) -> Result<bool> {
        let before = self.of(top).getattr(top).await?.attr;
        let own = self.of(dir).getattr(dir).await?;
        let above = self.above(dir).await?;
        let after = self.of(top).getattr(top).await?.attr;
        let is_top = |a: &Stat| a.attr.fileid == before.fileid && (before.ctime..=after.ctime).contains(&a.attr.ctime);
        Ok(is_top(&own) || above.iter().any(|(_, attributes)| is_top(attributes)))
    }

    /// Returns the READ and WRITE sizes, querying the server on first use.
    async fn io_sizes(&self, handle: &[u8]) -> Result<IoSizes> {
        if let Some(known) = self.io_sizes.get() {
            return Ok(*known);
        }
        // Nobody waits for another caller's query, because that one's file may be stuck.
        let info = self.of(handle).io_sizes(handle).await?;
        let unit = |max: u32| max.clamp(4096, UNIT_BYTES_MAX);
        Ok(*self.io_sizes.get_or_init(|| IoSizes { read: unit(info.read), write: unit(info.write) }))
    }

    /// Returns the attributes from a reply, or fetches them if the server has left them out.
    async fn or_fetch(&self, handle: &[u8], sent: Option<Stat>) -> Result<Stat> {
        match sent {
            Some(attributes) => Ok(attributes),
            None => self.of(handle).getattr(handle).await,
        }
    }

    async fn resolve(&self, dir: &[u8], name: &[u8]) -> Result<Node> {
        let LookupReply { handle, attributes } = self.of(dir).lookup(dir, name).await?;
        let attributes = self.or_fetch(&handle, attributes).await?;
        Ok(self.node(handle, &attributes))
    }

    /// Reads `range`, continuing after short READs. Fails if the file no longer has `version`.
    async fn read_piece(&self, file: &Bytes, version: &Bytes, range: Range<u64>) -> Result<Vec<Bytes>> {
        let mut parts = Vec::with_capacity(1);
        let mut at = range.start;
        while at < range.end {
            let piece = self.of(file).read(file, at, (range.end - at) as u32).await?;
            let attributes = match piece.attributes {
                Some(a) => a,
                // A later GETATTR is just as good. If the version matches now, it also matched
                // during the READ.
                None => self.of(file).getattr(file).await?,
            };
            if version_of(&attributes.attr) != version[..] {
                return Err(Error::new(Kind::Stale, "the file changed while it was read").with("offset", at));
            }
            if piece.data.is_empty() {
                let what =
                    if piece.eof { "reported end of file before the file's stated size" } else { "sent no data" };
                return Err(Error::new(Kind::Io, format!("{} {what}", self.address)).with("offset", at));
            }
            at += piece.data.len() as u64;
            parts.push(piece.data);
        }
        Ok(parts)
    }
}

/// Returns the reason why `name` is not a valid file name, or `None` if it is valid.
fn invalid_name_reason(name: &[u8]) -> Option<&'static str> {
    match name {
        b"" => Some("empty name"),
        b"." | b".." => Some("`.` or `..`"),
        n if n.contains(&b'/') => Some("name contains `/`"),
        n if n.contains(&0) => Some("name contains NUL"),
        n if n.len() > 255 => Some("name longer than 255 bytes"),
        _ => None,
    }
}

/// Fails unless `name` is a valid file name.
fn check_name(name: &[u8]) -> Result<()> {
    match invalid_name_reason(name) {
        None => Ok(()),
        Some(why) => {
            let kind = if name.len() > 255 { Kind::NameTooLong } else { Kind::Invalid };
            Err(Error::new(kind, format!("invalid file name: {why}")))
        }
    }
}

fn node(locator: Bytes, Stat { attr, .. }: &Stat) -> Node {
    let version =
        if attr.kind == FileKind::Directory { Bytes::new() } else { Bytes::copy_from_slice(&version_of(attr)) };
    Node { locator, version, attr: attr.clone() }
}

/// Encodes the fileid, ctime, mtime and size in big-endian order.
fn version_of(a: &Attr) -> [u8; VERSION_BYTES] {
    let mut token = [0; VERSION_BYTES];
    let mut out = &mut token[..];
    out.put_u64(a.fileid);
    for t in [a.ctime, a.mtime] {
        out.put_u32(t.secs as u32);
        out.put_u32(t.nanos);
    }
    out.put_u64(a.size);
    token
}

/// Extracts the file size from a version.
fn size_of(version: &[u8]) -> Result<u64> {
    match version.last_chunk::<8>() {
        Some(size) if version.len() == VERSION_BYTES => Ok(u64::from_be_bytes(*size)),
        _ => Err(Error::new(Kind::Invalid, format!("invalid version for an NFS file ({} bytes)", version.len()))),
    }
}

/// Splits a range at multiples of `unit`.
fn split_range(range: Range<u64>, unit: u64) -> impl Iterator<Item = Range<u64>> {
    let border = move |at: u64| (at / unit + 1).saturating_mul(unit).min(range.end);
    let next = move |at: &u64| Some(border(*at));
    std::iter::successors(Some(range.start), next).take_while(move |at| *at < range.end).map(move |at| at..border(at))
}
