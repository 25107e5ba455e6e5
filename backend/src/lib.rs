//! Access to origins: NFS exports, object stores, the Hugging Face Hub and local directories.
//!
//! An origin is the storage that holds the authoritative data, and [`Backend`] is the trait for
//! reading from it. Workers call it on a cache miss. Mount processes call it for NAS metadata, and
//! for all reads while no worker is reachable. The traits for changing an origin are in [`tree`]
//! and [`objects`].
//!
//! The implementations are plain protocol clients. Retries, limits, counters and fault injection
//! are decorators around them, and [`connect()`] stacks them.
//!
//! One test suite (`tests/origins/suite.rs`) runs every implementation against a real server. It
//! selects tests by the declared [`Capabilities`].

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod around;
pub mod checksum;
pub mod connect;
pub mod count;
pub mod direct;
mod documents;
mod fault;
mod file;
mod hub;
mod limit;
pub mod locks;
pub mod mirror;
pub mod names;
mod nfs;
pub mod object;
pub mod objects;
pub mod outgoing;
mod paging;
pub mod payload;
pub mod progress;
pub mod publicity;
mod retry;
pub mod revisions;
pub mod tree;
pub mod upload;

pub use connect::connect;
pub use nfs::is_version_4;

use async_trait::async_trait;
use bytes::Bytes;
use checksum::Verifier;
use efc_common::Result;
use efc_common::acl::Acls;
use efc_common::id::SourceId;
use efc_common::identity::Identity;
use efc_common::node::{Entry, Node};
use futures::TryStreamExt;
use futures::stream::{self, BoxStream};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The features that an origin supports. Callers and tests branch on these flags, never on the kind
/// of source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Capabilities {
    /// Workers cache listings for the whole cluster. This is set for object stores, whose listings
    /// include sizes, times and versions without extra requests. NAS directories are cheap to list,
    /// so each client lists them itself.
    pub shared_listing: bool,
    /// Locators (file identifiers) are paths, so an entry's locator starts with that of its
    /// directory. If this is false, as for NFS, a file keeps its locator when it is moved.
    pub path_locators: bool,
    /// The origin supports symbolic links.
    pub symlinks: bool,
    /// The origin supports extended attributes.
    pub xattr: bool,
    /// Those include names that do not start with `user.`.
    pub system_xattr: bool,
    /// The origin supports POSIX ACLs.
    pub acl: bool,
    /// The origin checks each call against its [`efc_common::user::Actor`].
    pub checks_users: bool,
    /// The origin stores owners and modes natively.
    pub posix_attr: bool,
    /// `statfs` returns real numbers.
    pub statfs: bool,
    /// Names come from the index of a snapshot, so listing them costs the origin nothing.
    pub is_index: bool,
    /// Files can have modes that the listings do not show.
    pub hides_modes: bool,
    /// A response has shown that the origin is an EFC gateway, which caches names.
    pub is_gateway: bool,
}

impl Capabilities {
    /// Returns how the origin identifies its files.
    pub fn identity(self) -> Identity {
        if self.shared_listing {
            Identity::Key
        } else if self.path_locators || self.is_index {
            // An index keeps the file ids of any origin, but its locators may be paths.
            Identity::PathAndId
        } else {
            Identity::Handle
        }
    }
}

/// One page of a directory listing.
#[derive(Debug, Clone, Default)]
pub struct ListPage {
    /// Entries in the origin's order. Names are unique within a directory over all pages.
    pub entries: Vec<Entry>,
    /// Where the next page starts; `None` after the last. Opaque to the caller.
    pub next: Option<Bytes>,
    /// Names that exist at the origin but cannot be shown, each with the reason. The caller counts
    /// and logs them.
    pub hidden: Vec<(Bytes, &'static str)>,
    /// Whether a bucket's directory has a stored mode that may keep some users out. Only the first
    /// page says so.
    pub is_private: bool,
}

/// The result of one request for everything below a directory.
#[derive(Debug, Clone, Default)]
pub struct SubtreePage {
    /// The locator and all entries of each directory that the page covers completely.
    pub dirs: Vec<(Bytes, Vec<Entry>)>,
    /// Where the next page starts; `None` after the last. Opaque to the caller.
    pub next: Option<Bytes>,
}

/// The space and inode usage of an origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FsStats {
    /// The capacity in bytes.
    pub total_bytes: u64,
    /// The free space in bytes.
    pub free_bytes: u64,
    /// The space available to unprivileged users, in bytes.
    pub available_bytes: u64,
    /// The total number of inodes, or 0 if unknown.
    pub total_files: u64,
    /// The number of free inodes, or 0 if unknown.
    pub free_files: u64,
}

/// What a source has in common with a directory that was reached in another way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overlap {
    /// The source's server does not know that directory.
    None,
    /// It serves that directory too, but neither lies within the other.
    SharesServer,
    /// One of the two directories lies within the other.
    SharesFiles,
}

/// Something that a user may be allowed to do with a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Right {
    /// Read a file, or list a directory.
    Read,
    /// Change a file, or the names in a directory.
    Write,
    /// Look up a name in a directory.
    Search,
}

/// The HTTP headers that are stored with a file, by their names in lower case. Those of user
/// metadata start with `x-amz-meta-` for every store.
pub type HttpHeaders = BTreeMap<String, String>;

/// The extended attribute that holds [`HttpHeaders`] as JSON. A bucket turns it into an object's
/// own headers.
pub const HTTP_XATTR: &[u8] = b"user.efc.http";

/// Returns the headers in [`HTTP_XATTR`].
pub fn headers_among(xattrs: &[(Bytes, Bytes)]) -> HttpHeaders {
    let json = xattrs.iter().find(|(name, _)| name == HTTP_XATTR);
    json.and_then(|(_, json)| serde_json::from_slice(json).ok()).unwrap_or_default()
}

/// A stream of file content, in file order and in chunks of any size.
///
/// The stream either yields exactly the requested range, truncated at the end of the file, or ends
/// with an error.
pub type ByteStream = BoxStream<'static, Result<Bytes>>;

/// Streams the whole content of a file.
pub type ContentOf<'a> = dyn Fn(Node) -> ByteStream + Sync + 'a;

/// Streams the whole content of `file` from `backend`.
pub fn content_of(backend: &DynBackend, file: Node) -> ByteStream {
    let backend = backend.clone();
    let read = async move { backend.read(&file.locator, &file.version, 0..file.attr.size).await };
    Box::pin(stream::once(read).try_flatten())
}

/// Read access to an origin.
///
/// A locator identifies a file, and a version identifies its content. Both are opaque to callers.
///
/// Calls may run concurrently, and each fails after the source's `retry_timeout` without progress.
/// A backend from [`connect()`] has already retried any transient error before it returns.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Returns the origin's identity. See [`efc_common::source::SourceSpec::id`].
    fn source_id(&self) -> SourceId;

    /// Returns the features that the origin supports.
    fn capabilities(&self) -> Capabilities;

    /// Limits the memory for the attributes that the backend caches, which may discard them.
    fn limit_cache(&self, _bytes: u64) {}

    /// Returns the bytes that came from the mirror and from the source since the last call, or
    /// `None` if there is no mirror.
    fn take_mirror_bytes(&self) -> Option<[u64; 2]> {
        None
    }

    /// Returns the directory at the source's path.
    ///
    /// Fails if the directory is missing or access is denied. A mount calls this to check its
    /// source, so errors name the bucket, host or path and suggest a fix.
    async fn root(&self) -> Result<Node>;

    /// Looks up `name` in the directory `dir`. Fails with [`efc_common::Kind::NotFound`] if there
    /// is no such entry.
    async fn lookup(&self, dir: &Bytes, name: &[u8]) -> Result<Node>;

    /// Fetches the current attributes of the node at `locator`.
    async fn getattr(&self, locator: &Bytes) -> Result<Node>;

    /// Returns one page of the directory `dir`. Pass `None` as `from` for the first page, and the
    /// previous page's `next` after that.
    async fn list(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage>;

    /// Lists many directories below `dir` with one request. `from` works as in [`Backend::list`].
    ///
    /// Each directory has the entries that `list` would return. Any directory can be missing, and
    /// an origin without such a request returns none.
    async fn list_subtree(&self, _dir: &Bytes, _from: Option<Bytes>) -> Result<SubtreePage> {
        Ok(SubtreePage::default())
    }

    /// Streams `range` from one version of a file. `range.end` must not exceed the size of that
    /// version.
    ///
    /// Fails with [`efc_common::Kind::Stale`] if the file has changed or changes during the read,
    /// so bytes of two versions are never mixed.
    async fn read(&self, locator: &Bytes, version: &Bytes, range: Range<u64>) -> Result<ByteStream>;

    /// Returns a small `file` of a listing with all its attributes and its content, if the origin
    /// sends both in one response. Fails like [`Backend::read`].
    async fn read_with_attributes(&self, _file: &Node) -> Result<Option<(Node, Vec<Bytes>)>> {
        Ok(None)
    }

    /// Returns a check of the whole content of `file`, if the origin keeps a checksum for that
    /// version.
    async fn verifier(&self, _file: &Node) -> Result<Option<Verifier>> {
        Ok(None)
    }

    /// Returns the origin's current version of a snapshot's `file`, whose own version is gone, if
    /// that has the same content. `path` has the form `/a/b`, and `content` reads the candidate.
    ///
    /// Fails with [`efc_common::Kind::Stale`] unless all of its bytes prove that.
    async fn stand_in(&self, _path: &[u8], _file: &Node, _content: &ContentOf<'_>) -> Result<Bytes> {
        Err(efc_common::Error::new(efc_common::Kind::Stale, "the file has changed"))
    }

    /// Returns the directory above `dir`, even outside the source. At the top of an export, that is
    /// `dir` itself or an error. Only NFS has this call, because its locators reveal no path.
    async fn parent(&self, _dir: &Bytes) -> Result<Node> {
        Err(efc_common::Error::new(efc_common::Kind::Unsupported, "only NFS finds the parent of a directory"))
    }

    /// Asks an NFS server about the locator of a directory, which may be from any server.
    async fn overlap_with(&self, _other: &Bytes) -> Result<Overlap> {
        Ok(Overlap::None)
    }

    /// Returns the origin's advisory locks, if it has any. Call [`Backend::root`] first. Processes
    /// with the same `client` number take over each other's locks.
    fn lock_server(&self, _client: u128) -> Option<Arc<dyn locks::LockServer>> {
        None
    }

    /// Returns the target of a symbolic link.
    async fn readlink(&self, locator: &Bytes) -> Result<Bytes>;

    /// Returns all extended attributes as name-value pairs. The list is empty if the origin does
    /// not support them. It may lack the ACLs.
    async fn xattrs(&self, locator: &Bytes) -> Result<Vec<(Bytes, Bytes)>>;

    /// Returns the headers of `file`. Fails with [`efc_common::Kind::Stale`] if it is an object
    /// that has been replaced.
    async fn http_headers(&self, file: &Node) -> Result<HttpHeaders> {
        Ok(headers_among(&self.xattrs(&file.locator).await?))
    }

    /// Returns the POSIX ACLs. This needs no permission on the node.
    async fn acls(&self, locator: &Bytes) -> Result<Acls> {
        Acls::among(&self.xattrs(locator).await?)
    }

    /// Returns whether the origin gives the current actor a right.
    async fn allows(&self, _locator: &Bytes, _right: Right) -> Result<bool> {
        Ok(true)
    }

    /// Returns the origin's space usage, or [`efc_common::Kind::Unsupported`] if it has no such
    /// concept.
    async fn statfs(&self) -> Result<FsStats>;
}

/// A backend shared by many readers.
pub type DynBackend = Arc<dyn Backend>;

/// Returns the pages of the directory `dir`. Each is requested only when the stream is polled.
pub fn pages<'a>(backend: &'a DynBackend, dir: &'a Bytes) -> BoxStream<'a, Result<ListPage>> {
    Box::pin(stream::try_unfold(Some(None), move |from| async move {
        let Some(from) = from else { return Ok(None) };
        let page = backend.list(dir, from).await?;
        let next = page.next.clone().map(Some);
        Ok(Some((page, next)))
    }))
}
