//! The backend for object stores.
//!
//! S3 and OSS differ only in signatures, a few headers and error codes. `azure` and `google` have
//! what is different in those stores. This file implements [`Backend`]. A directory is a key prefix
//! that ends in `/`. It may have a *marker*, an empty object whose key is that prefix. Calls use a
//! single request where the protocol allows, and never send a HEAD for information that a listing
//! provides.
//!
//! This module does not retry transient errors, because a wrapper around the backend does.
//! [`Backend::read`] yields bytes of exactly the requested version, or fails.
//!
//! - `client` sends signed requests, using `sign`, `body`, `route` and `credentials`.
//!   `error` translates failures.
//! - `environment` reads the endpoint, region and keys from the user's environment.
//! - `list` parses XML listings, and `directory` converts them to pages with POSIX names
//!   ([`crate::names`]).
//! - `order` hides the differences in how stores order and cut their listings.
//! - `attributes` fetches and caches POSIX attributes, and `metadata` defines how they are stored.
//! - `version` encodes versions and locators. `listed` handles stores whose listings and GETs
//!   return different ETags, and `history` reads the versions that have been replaced. `sums` finds
//!   their checksums.
//! - `links` follows the symbolic links of OSS, and `minio` handles the directories of MinIO.
//! - `change` is the entry point for writes, which `put`, `multipart`, `copy` and `delete`
//!   implement. `document` handles their XML, and `probe` detects which preconditions the store
//!   enforces.

mod attributes;
mod azure;
mod change;
mod client;
pub(crate) mod copy;
pub(crate) mod credentials;
pub(crate) mod delete;
mod directory;
mod document;
mod environment;
mod error;
#[cfg(test)]
mod fuzz;
mod google;
mod headers;
mod history;
mod links;
mod list;
mod listed;
mod metadata;
mod minio;
pub(crate) mod multipart;
mod order;
mod ossutil;
mod probe;
mod profile;
mod put;
mod read;
mod rename;
mod route;
mod settings;
mod sign;
mod subtree;
mod sums;
mod version;
pub(crate) mod xattrs;

pub(crate) use azure::Blobs;
pub use copy::by_parts as copy_by_parts;
pub use credentials::{AssumedRole, BEARER, Signer, WebIdentity};
pub use directory::cursor_after;
pub use environment::{options_from_env, signing_keys_from_env};
pub use headers::STORE_TAGS;
pub(crate) use version::bare_etag;
pub use version::etag_of;

use crate::checksum::Verifier;
use crate::objects::{is_forbidden, marker_of, with_private_mode};
use crate::{Backend, ByteStream, Capabilities, FsStats, ListPage, SubtreePage, names, progress};
use async_trait::async_trait;
use bytes::Bytes;
use client::{BucketClient, Dialect};
use credentials::Credentials;
use directory::Cursor;
use efc_common::id::SourceId;
use efc_common::node::{FileKind, Node};
use efc_common::source::{OLD_VERSIONS, SourceSpec, StaticKeys};
use efc_common::{Error, Kind, Result};
use futures::TryStreamExt;
use http::{HeaderMap, header};
use list::ListResponse;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use version::{ETAG_BYTES_MAX, ParsedLocator, Version, parse_locator};

/// The header by which an EFC gateway is known.
pub const GATEWAY_HEADER: &str = "x-efc-gateway";
/// The number of keys per page, which is the maximum that stores return.
const PAGE_KEYS: usize = 1000;
/// The maximum length of a symbolic link's target (PATH_MAX).
const LINK_BYTES_MAX: u64 = 4096;

/// The backend for one bucket. It is cheap to create, because it connects on first use.
pub struct ObjectBackend {
    client: Arc<BucketClient>,
    source: SourceId,
    path: Bytes,
    conditions: tokio::sync::OnceCell<probe::Conditions>,
    /// Whether the store has rejected `If-None-Match` on a copy as unknown.
    rejects_copy_condition: AtomicBool,
    listed: listed::EtagMap,
    attribute_cache: parking_lot::RwLock<attributes::AttributeCache>,
    /// Set by the option `old_versions`.
    history: Option<history::VersionIds>,
    /// Whether the store has rejected ListObjectsV2 and accepted the first version.
    lacks_list_v2: AtomicBool,
    /// Whether the store has rejected DeleteObjects as unknown.
    lacks_batch_delete: AtomicBool,
    is_directory_bucket: bool,
}

impl ObjectBackend {
    /// Returns a handle to this backend's credentials.
    pub fn signer(&self) -> Signer {
        self.client.keys.clone()
    }
}

/// Creates the backend for a source in an object store.
///
/// This does no network I/O and needs no tokio runtime until the first request. `keys` are the
/// literal keys passed with the source. They were either given directly
/// ([`efc_common::source::SecretRef::Keys`]) or read from the environment by the mount process.
///
/// # Errors
/// Returns [`Kind::Invalid`] for an invalid option or a missing credential. The message names it
/// and suggests a fix.
pub fn connect(spec: &SourceSpec, keys: Option<&StaticKeys>) -> Result<ObjectBackend> {
    let credentials = Credentials::new(spec, keys)?;
    let client = Arc::new(BucketClient::new(spec, credentials)?);
    let path = Bytes::copy_from_slice(spec.path.as_bytes());
    Ok(ObjectBackend {
        client,
        source: spec.cache_id(),
        path,
        conditions: tokio::sync::OnceCell::default(),
        rejects_copy_condition: AtomicBool::default(),
        listed: listed::EtagMap::default(),
        attribute_cache: parking_lot::RwLock::default(),
        history: settings::flag(spec, OLD_VERSIONS)?.unwrap_or(false).then(Default::default),
        lacks_list_v2: AtomicBool::default(),
        lacks_batch_delete: AtomicBool::new(!spec.kind.is_like_s3()),
        is_directory_bucket: spec.is_directory_bucket(),
    })
}

#[async_trait]
impl Backend for ObjectBackend {
    fn source_id(&self) -> SourceId {
        self.source
    }

    fn limit_cache(&self, bytes: u64) {
        *self.attribute_cache.write() = attributes::AttributeCache::new(bytes);
    }

    fn capabilities(&self) -> Capabilities {
        let keys =
            Capabilities { shared_listing: true, path_locators: true, hides_modes: true, ..Capabilities::default() };
        Capabilities { xattr: true, acl: true, is_gateway: self.client.is_gateway.load(Relaxed), ..keys }
    }

    /// Checks the bucket, access key and endpoint with GetBucketLocation, which avoids a LIST or
    /// HEAD. If that call is forbidden or unsupported, lists one key instead. A prefix with no keys
    /// counts as an empty directory.
    async fn root(&self) -> Result<Node> {
        let check = async {
            if self.is_directory_bucket || matches!(self.client.dialect, Dialect::Azure | Dialect::Google) {
                return self.list_keys(&self.path, false, 1, "").await.map(drop);
            }
            self.client.get(b"", &[("location", b"")]).await.map(drop)
        };
        match check.await {
            Ok(()) => {
                let mut root = directory::directory_node(self.path.to_vec(), 0);
                // Defer reading the marker until a caller needs the attributes.
                root.attr.partial = true;
                Ok(root)
            }
            Err(e) if is_location_call_rejected(&e) => {
                let listing = self.list_keys(&self.path, false, 1, "").await?;
                let mut root = directory::directory_node(self.path.to_vec(), marker_mtime(&self.path, &listing));
                root.attr.partial = self.path.is_empty() || has_marker(&self.path, &listing);
                Ok(root)
            }
            Err(e) => Err(e),
        }
    }

    /// Costs one LIST, or two if many keys start with the name. The first lookup in a directory
    /// also sends a HEAD for the directory's marker.
    async fn lookup(&self, dir: &Bytes, name: &[u8]) -> Result<Node> {
        let ParsedLocator::Directory(prefix) = parse_locator(dir) else { return Err(not_a_directory()) };
        let absent = || Error::new(Kind::NotFound, "no such name in this directory");
        let segment = names::decode(name).ok_or_else(absent)?;
        let key = [prefix, &segment.bytes].concat();
        let below = [&key[..], b"/"].concat();
        let listing = match self.list_from_key(&key).await {
            Err(e) if e.is(Kind::Invalid) && key.len() > names::KEY_BYTES_MAX => return Err(absent()),
            listing => listing?,
        };
        let mut is_directory = listing.prefixes.contains(&below);
        if !is_directory && listing.next.is_some() {
            // `key-x` sorts before `key/`, so the directory may be beyond this page.
            let first = self.list_keys(&below, false, 1, "").await?;
            is_directory = !first.objects.is_empty() || !first.unusable.is_empty();
        }
        let object = listing.objects.into_iter().find(|o| o.key == key && (key != prefix || o.version.size > 0));
        let is_folder = object.as_ref().is_some_and(|object| object.version.etag == azure::FOLDER);
        let object = if is_folder { None } else { object };
        let node = match (segment.beside_directory, object, is_directory || is_folder) {
            (false, _, true) => directory::directory_node(below, 0),
            (false, Some(object), false) | (true, Some(object), true) => directory::file_node(object),
            _ => return Err(absent()),
        };
        self.complete_found(dir, node).await
    }

    /// Costs one HEAD. A directory without a marker also needs a LIST of one key. So does an object
    /// that we may not read, which gets a private mode.
    async fn getattr(&self, locator: &Bytes) -> Result<Node> {
        match parse_locator(locator) {
            // Only EFC writes a marker for the top of a bucket, and it does not write to Google.
            ParsedLocator::Directory([]) if self.client.dialect == Dialect::Google => {
                Ok(directory::directory_node(Vec::new(), 0))
            }
            ParsedLocator::Directory(prefix) => {
                let is_refused = match self.node_with_attributes(locator).await {
                    Err(e) if e.is(Kind::NotFound) => false,
                    Err(e) if e.is(Kind::PermissionDenied) || is_forbidden(&e) => true,
                    other => return other,
                };
                if prefix.is_empty() {
                    // The top of a bucket exists without any key.
                    return Ok(directory::directory_node(Vec::new(), 0));
                }
                let listing = if is_refused {
                    self.list_from_key(prefix).await?
                } else {
                    self.list_keys(prefix, false, 1, "").await?
                };
                if listing.len() == 0 && *prefix != self.path {
                    return Err(Error::new(Kind::NotFound, "no key has this prefix any more"));
                }
                let node = directory::directory_node(prefix.to_vec(), marker_mtime(prefix, &listing));
                Ok(if is_refused && has_marker(prefix, &listing) { with_private_mode(node) } else { node })
            }
            ParsedLocator::File(key) => match self.node_with_attributes(locator).await {
                Err(e) if is_forbidden(&e) => {
                    let listed = self.listed_object(key).await?.map(directory::file_node).map(with_private_mode);
                    listed.ok_or_else(|| Error::new(Kind::NotFound, "no such object").caused_by(e))
                }
                other => other,
            },
        }
    }

    async fn list(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage> {
        let ParsedLocator::Directory(prefix) = parse_locator(dir) else { return Err(not_a_directory()) };
        let cursor = from.as_deref().map_or(Ok(Cursor::default()), Cursor::decode)?;
        let listing = self.list_keys(prefix, true, PAGE_KEYS, &cursor.token).await?;
        if from.is_none() && listing.len() == 0 && listing.next.is_none() && !prefix.is_empty() && *prefix != self.path
        {
            return Err(Error::new(Kind::NotFound, "no key has this prefix any more"));
        }
        let marker = match from {
            None => self.first_page_marker(prefix, &listing).await?,
            Some(_) => attributes::MarkerFacts::unread(cursor.has_attributes),
        };
        let has_attributes = marker.has_attributes;
        let mut page = directory::page(prefix, listing, Cursor { has_attributes, ..cursor });
        page.is_private = marker.is_private;
        if has_attributes {
            self.complete(&mut page);
        }
        Ok(page)
    }

    async fn list_subtree(&self, dir: &Bytes, from: Option<Bytes>) -> Result<SubtreePage> {
        let ParsedLocator::Directory(prefix) = parse_locator(dir) else { return Err(not_a_directory()) };
        let token = String::from_utf8_lossy(from.as_deref().unwrap_or_default());
        Ok(subtree::page(prefix, self.list_keys(prefix, false, PAGE_KEYS, &token).await?, from.is_none()))
    }

    async fn read(&self, locator: &Bytes, version: &Bytes, range: Range<u64>) -> Result<ByteStream> {
        let (headers, body) = self.get_range(locator, version, range).await?;
        crate::publicity::report(|| metadata::read(self.client.dialect, &headers).is_public());
        Ok(body)
    }

    async fn read_with_attributes(&self, file: &Node) -> Result<Option<(Node, Vec<Bytes>)>> {
        // Google's downloads lack the metadata, and an empty range needs no request.
        if self.client.dialect == Dialect::Google || file.attr.size == 0 {
            return Ok(None);
        }
        let (headers, body) = self.get_range(&file.locator, &file.version, 0..file.attr.size).await?;
        let content = body.inspect_ok(|_| progress::report()).try_collect().await?;
        Ok(Some((metadata::read(self.client.dialect, &headers).apply(file.clone()), content)))
    }

    async fn verifier(&self, file: &Node) -> Result<Option<Verifier>> {
        let version = Version::decode(&self.listed.version_for_get(&file.locator, &file.version))?;
        self.find_verifier(version::key_of(&file.locator)?, &version).await
    }

    /// Reads the target from the object's content. The stored mode must mark the object as a
    /// symbolic link.
    async fn readlink(&self, locator: &Bytes) -> Result<Bytes> {
        let node = self.node_with_attributes(locator).await?;
        if node.attr.kind != FileKind::Symlink {
            return Err(Error::new(Kind::Invalid, "the object is not a symbolic link"));
        }
        let target = self.read(locator, &node.version, 0..node.attr.size.min(LINK_BYTES_MAX)).await?;
        Ok(target.try_collect::<Vec<_>>().await?.concat().into())
    }

    async fn xattrs(&self, locator: &Bytes) -> Result<Vec<(Bytes, Bytes)>> {
        let object = marker_of(locator);
        match self.head_raw(version::key_of(&object)?).await {
            // The directory has no marker.
            Err(e) if e.is(Kind::NotFound) && object.ends_with(b"/") => Ok(Vec::new()),
            headers => Ok(metadata::read(self.client.dialect, &headers?).xattrs()),
        }
    }

    async fn http_headers(&self, Node { locator, version, .. }: &Node) -> Result<crate::HttpHeaders> {
        let replaced = || Error::new(Kind::Stale, "the object has been replaced or removed");
        let headers = self.head_raw(version::key_of(locator)?).await;
        let headers = headers.map_err(|e| if e.is(Kind::NotFound) { replaced().caused_by(e) } else { e })?;
        let found = head_version(&headers)?;
        if found.encode() != *version && self.as_listed(locator, found).await.encode() != *version {
            return Err(replaced());
        }
        let metadata = metadata::read(self.client.dialect, &headers);
        let tags = self.client.tags(version::key_of(locator)?, &metadata).await?;
        let tags = tags.map(|(_, tags)| (STORE_TAGS.into(), String::from_utf8_lossy(tags.as_bytes()).into()));
        Ok(metadata.http_headers().into_iter().chain(tags).collect())
    }

    async fn statfs(&self) -> Result<FsStats> {
        Err(Error::new(Kind::Unsupported, "object stores do not report a capacity"))
    }
}

impl ObjectBackend {
    /// Like [`Backend::read`], but also returns the headers of the response.
    async fn get_range(&self, locator: &Bytes, version: &Bytes, range: Range<u64>) -> Result<(HeaderMap, ByteStream)> {
        let ParsedLocator::File(key) = parse_locator(locator) else {
            return Err(Error::new(Kind::IsADirectory, "a directory cannot be read"));
        };
        let expected = Version::decode(&self.listed.version_for_get(locator, version))?;
        let id = self.history.as_ref().and_then(|ids| ids.get(locator, version));
        let refusal = match read::read(&self.client, key, id.as_deref(), &expected, range.clone()).await {
            Err(e) if e.is(Kind::Stale) => e,
            answer => return answer,
        };
        if let Some(expected) = self.find_get_version(locator, version).await {
            return read::read(&self.client, key, None, &Version::decode(&expected)?, range).await;
        }
        let id = self.find_in_history(locator, version).await?.ok_or(refusal)?;
        read::read(&self.client, key, Some(&id), &expected, range).await
    }

    async fn list_like_s3(&self, prefix: &[u8], fold: bool, max: usize, token: &str) -> Result<ListResponse> {
        let max = max.to_string();
        let marker = list::marker_in(token);
        let mut query: Vec<(&'static str, &[u8])> = vec![("encoding-type", b"url"), ("max-keys", max.as_bytes())];
        if !prefix.is_empty() {
            query.push(("prefix", prefix));
        }
        if fold {
            query.push(("delimiter", b"/"));
        }
        if let Some(marker) = &marker {
            query.push(("marker", marker));
            let mut page = self.list_page(&query).await?;
            // Some stores list a common prefix again for the keys below it.
            page.prefixes.retain(|prefix| prefix != marker);
            return Ok(page);
        }
        if !token.is_empty() {
            query.push(("continuation-token", token.as_bytes()));
        } else if self.lacks_list_v2.load(Relaxed) {
            return self.list_page(&query).await;
        }
        query.push(("list-type", b"2"));
        match self.list_page(&query).await {
            Err(e) if token.is_empty() && error::is_unknown_request(&e) => {
                query.pop();
                self.list_page(&query).await.inspect(|_| self.lacks_list_v2.store(true, Relaxed))
            }
            page => page,
        }
    }

    async fn list_page(&self, query: &[(&'static str, &[u8])]) -> Result<ListResponse> {
        let mut page = list::parse(&self.client.get(b"", query).await?)?;
        self.follow_links(&mut page).await?;
        Ok(page)
    }
}

fn not_a_directory() -> Error {
    Error::new(Kind::NotADirectory, "the object is not a directory")
}

/// Returns whether only the GetBucketLocation call was rejected, so that the bucket may still be
/// readable. This is false if the access key itself is invalid.
fn is_location_call_rejected(e: &Error) -> bool {
    let denied = e.is(Kind::PermissionDenied) && matches!(e.context("code"), None | Some("AccessDenied"));
    denied || error::is_unknown_request(e)
}

fn marker_mtime(prefix: &[u8], listing: &ListResponse) -> i64 {
    listing.objects.first().filter(|o| o.key == prefix && !prefix.is_empty()).map_or(0, |o| o.version.mtime_secs)
}

/// Returns whether the first page of a listing shows the marker of the directory `prefix`.
fn has_marker(prefix: &[u8], listing: &ListResponse) -> bool {
    listing.objects.first().is_some_and(|o| o.key == prefix)
}

/// Extracts the version from the headers of a HEAD or GET response.
fn head_version(headers: &HeaderMap) -> Result<Version> {
    let text = |name| headers.get(name).and_then(|v| v.to_str().ok());
    let bad = |what| Error::new(Kind::Corrupt, format!("the server's response has no usable {what}"));
    let size = text(header::CONTENT_LENGTH).and_then(|v| v.parse().ok()).ok_or_else(|| bad("Content-Length"))?;
    let mtime_secs = last_modified(headers).ok_or_else(|| bad("Last-Modified"))?;
    let etag = headers.get(header::ETAG).map_or(&b""[..], |v| bare_etag(v.as_bytes())).to_vec();
    let mut version = Version { size, mtime_secs, etag };
    if links::is_followed(headers) {
        version = version.through_link();
    }
    if version.etag.len() > ETAG_BYTES_MAX {
        return Err(bad("ETag"));
    }
    Ok(version)
}

fn last_modified(headers: &HeaderMap) -> Option<i64> {
    version::parse_date(headers.get(header::LAST_MODIFIED)?.to_str().ok()?)
}
