//! Reads a repository on the Hugging Face Hub (huggingface.co/docs/hub/api).
//!
//! [`Backend::root`] resolves the revision, and every locator starts with that commit. A mount thus
//! stays on its commit, also across a takeover, and nothing that it reads can change.
//!
//! A version is [`GIT_BLOB`] and Git's id of the file. For a file in Git LFS, that is the id of its
//! pointer, and a colon and the SHA-256 of the content follow.

mod whole;

use crate::checksum::{Hasher, Verifier, from_hex};
use crate::documents::DocumentMemory;
use crate::object::credentials::{Credentials, NO_TOKEN, bearer};
use crate::object::{Signer, bare_etag};
use crate::outgoing::{Host, Pools, RequestBody, pause_in, refusal_in};
use crate::{Backend, ByteStream, Capabilities, FsStats, ListPage};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::id::{GIT_BLOB, SourceId};
use efc_common::node::{Attr, Entry, Node, Time, VERSION_BYTES_MAX};
use efc_common::source::{SourceSpec, StaticKeys, is_commit};
use efc_common::span::{self, TimedSpan};
use efc_common::{Error, Kind, Result, Retry};
use futures::{StreamExt, TryStreamExt, stream};
use http::header::{AUTHORIZATION, CONTENT_RANGE, ETAG, HOST, LINK, LOCATION, PROXY_AUTHORIZATION, RANGE, USER_AGENT};
use http::{HeaderName, HeaderValue, Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use moka::future::Cache;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqsign_core::time::Timestamp;
use reqwest::Url;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use whole::{PausedDownloads, WholeFile};

const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');
const DOCUMENT_BYTES_MAX: usize = 64 << 20;
/// The most entries in one directory, and in all cached listings.
const ENTRIES_MAX: usize = 200_000;
/// In the cache, an entry counts once more for each such length of its path.
const ENTRY_BYTES: u32 = 256;
/// The Hub limits how often it is asked where a file is. Its answers are valid for an hour.
const LOCATION_TTL: Duration = Duration::from_secs(600);
const CACHED_MAX: u64 = 4096;
const REDIRECTS_MAX: usize = 10;
/// In a redirect, the hash of the file to which it leads.
const LINKED_ETAG: HeaderName = HeaderName::from_static("x-linked-etag");

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Revision {
    sha: String,
    last_modified: String,
}

impl Revision {
    /// Returns the commit and its time, if both are well formed.
    fn commit(self) -> Option<(String, Time)> {
        let secs = self.last_modified.parse::<Timestamp>().ok()?.as_second();
        is_commit(&self.sha).then_some((self.sha, Time { secs, nanos: 0 }))
    }
}

#[derive(Deserialize)]
struct TreeItem {
    #[serde(rename = "type")]
    kind: String,
    path: String,
    oid: String,
    size: u64,
    lfs: Option<LargeFile>,
}

#[derive(Deserialize)]
struct LargeFile {
    oid: String,
}

/// How the ranges of a file are requested.
///
/// If the Hub is asked with a range, it may sign an address for only that range. But a question
/// without one gets the whole file, unless it is redirected. The first question therefore has its
/// range, and shows whether a second one can get an address for all the others.
#[derive(Clone, Default, PartialEq)]
enum Route {
    #[default]
    Unknown,
    /// Each range needs a question to the Hub.
    Direct,
    /// The file is this many redirects away.
    Redirected(usize),
    /// Those redirects have led to this address, which serves any range.
    Located(usize, Url),
}

/// A successful response, and the way to it.
struct Reached {
    response: Response<Incoming>,
    url: Url,
    redirects: usize,
}

/// The backend for one repository.
pub(crate) struct Hub {
    spec: SourceSpec,
    pools: Pools,
    /// The pool of the endpoint, which alone gets the token.
    home: Arc<Host>,
    timeout: Duration,
    pub(crate) signer: Signer,
    /// By commit.
    times: Cache<String, Time>,
    listings: Cache<Bytes, Arc<Vec<Entry>>>,
    /// By file. Reads wait for the lock while one of them finds the route.
    routes: Cache<Bytes, Arc<Mutex<Route>>>,
    paused: Arc<PausedDownloads>,
}

fn is_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !name.contains(['/', '\0'])
}

/// Splits a locator, which may come from a peer, into its commit and its path.
fn split(locator: &[u8]) -> Result<(&str, &str)> {
    let parts = str::from_utf8(locator).ok().and_then(|text| text.split_once('/'));
    let parts = parts.filter(|(commit, path)| is_commit(commit) && path.split_terminator('/').all(is_name));
    parts.ok_or_else(|| Error::new(Kind::Invalid, "not a path in a repository"))
}

/// Returns the end of a URL for `path`, with a leading slash unless it is empty.
fn encoded(path: &str) -> String {
    path.split_terminator('/').map(|name| format!("/{}", utf8_percent_encode(name, SEGMENT))).collect()
}

/// Returns the URL of the page after `url`, given the `Link` header. A mirror passes on links to
/// the Hub itself, so only the cursor counts.
fn next_page(url: &str, links: &str) -> Option<String> {
    let link = links.split('<').find(|link| link.contains("rel=\"next\""))?;
    let (_, query) = link.split('>').next()?.split_once('?')?;
    Some(format!("{}?{query}", url.split('?').next()?))
}

/// Returns the entries of the directory `path`, or `None` if one of them is malformed.
fn entries_of(items: Vec<TreeItem>, commit: &str, path: &str, time: Time) -> Option<Vec<Entry>> {
    let mut entries = Vec::new();
    for item in items {
        // Some mirrors list the whole tree.
        let Some(name) = item.path.strip_prefix(path).filter(|name| is_name(name)) else { continue };
        let version =
            format!("{GIT_BLOB}{}{}", item.oid, item.lfs.map(|lfs| format!(":{}", lfs.oid)).unwrap_or_default());
        let (slash, version, attr) = match item.kind.as_str() {
            "directory" => ("/", Bytes::new(), Attr::prefix(time)),
            _ if item.oid.is_empty() || version.len() > VERSION_BYTES_MAX => return None,
            _ => ("", version.into(), Attr::object(item.size, time)),
        };
        let node = Node { locator: format!("{commit}/{}{slash}", item.path).into(), version, attr };
        entries.push(Entry { name: Bytes::copy_from_slice(name.as_bytes()), node });
    }
    Some(entries)
}

fn parse(url: &str) -> Result<Url> {
    url.parse().map_err(|e| Error::new(Kind::Invalid, format!("`{url}` is not a valid address")).caused_by(e))
}

/// Returns `host[:port]`.
fn authority(url: &Url) -> &str {
    url.authority().rsplit('@').next().unwrap_or_default()
}

impl Hub {
    pub(crate) fn new(spec: &SourceSpec, keys: Option<&StaticKeys>, timeout: Duration) -> Result<Hub> {
        let pools = Pools::new(spec);
        let endpoint = parse(&spec.endpoint)?;
        let weight = |_: &Bytes, entries: &Arc<Vec<Entry>>| {
            entries.iter().map(|entry| 1 + entry.node.locator.len() as u32 / ENTRY_BYTES).sum::<u32>() + 1
        };
        Ok(Hub {
            spec: spec.clone(),
            home: pools.host(endpoint.scheme(), authority(&endpoint))?,
            pools,
            timeout,
            signer: Signer::new(Credentials::new(spec, keys)?),
            times: Cache::new(CACHED_MAX),
            listings: Cache::builder().max_capacity(ENTRIES_MAX as u64).weigher(weight).build(),
            routes: Cache::builder().max_capacity(CACHED_MAX).time_to_live(LOCATION_TTL).build(),
            paused: Arc::default(),
        })
    }

    fn api(&self, rest: &str) -> String {
        let kind = if self.spec.bucket.matches('/').count() == 1 { "models/" } else { "" };
        format!("{}/api/{kind}{}/{rest}", self.spec.endpoint, self.spec.bucket)
    }

    fn broken(&self, e: impl std::error::Error + Send + Sync + 'static) -> Error {
        let text = format!("cannot read from {}", self.spec.endpoint);
        refusal_in(&e).unwrap_or_else(|| Error::new(Kind::Unavailable, text).caused_by(e))
    }

    fn malformed(&self, what: &str) -> Error {
        Error::new(Kind::Corrupt, format!("{} has sent {what}", self.spec.endpoint)).with_retry(Retry::Later)
    }

    /// Sends one GET. No error may quote `url`, because a URL on the CDN holds a signature.
    async fn send(&self, host: &Host, url: &Url, range: Option<&Range<u64>>) -> Result<Response<Incoming>> {
        let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
        let mut request = Request::get(format!("{}://{}{}{query}", url.scheme(), authority(url), url.path()))
            .header(HOST, &host.name)
            .header(USER_AGENT, HeaderValue::from_static(concat!("efc/", env!("CARGO_PKG_VERSION"))));
        let keys = self.signer.keys_to_send().await?;
        if let Some(keys) = keys.filter(|keys| host.base == self.home.base && keys.secret.expose() != NO_TOKEN) {
            request = request.header(AUTHORIZATION, bearer(&keys)?);
        }
        if let Some(auth) = &host.proxy_auth {
            request = request.header(PROXY_AUTHORIZATION, auth);
        }
        if let Some(range) = range {
            request = request.header(RANGE, format!("bytes={}-{}", range.start, range.end - 1));
        }
        let request = request.body(RequestBody::default()).map_err(|_| self.malformed("a malformed address"))?;
        // The rest of the URL stays out of the log, because a redirect leads to a signed one.
        let _span = TimedSpan::begin(tracing::debug_span!(
            target: span::TARGET,
            "hub",
            host = url.host_str(),
            range = range.map(tracing::field::debug),
        ));
        let response = tokio::time::timeout(self.timeout, host.request(request)).await;
        response.map_err(|e| self.broken(e))?.map_err(|e| self.broken(e))
    }

    /// Follows redirects from `url`. The first `unranged` requests go without the `range`. The
    /// response inherits the first [`LINKED_ETAG`] on the way.
    async fn get(&self, mut url: Url, range: Option<&Range<u64>>, unranged: usize) -> Result<Reached> {
        let mut host = self.home.clone();
        let mut hash = None;
        for redirects in 0..=REDIRECTS_MAX {
            host = self.pools.redirected(&host, url.scheme(), authority(&url))?;
            let mut response = self.send(&host, &url, range.filter(|_| redirects >= unranged)).await?;
            hash = hash.or(response.headers_mut().remove(LINKED_ETAG));
            let location = if response.status().is_redirection() { response.headers().get(LOCATION) } else { None };
            let Some(location) = location else {
                response.headers_mut().extend(hash.map(|hash| (LINKED_ETAG, hash)));
                return Ok(Reached { response: self.successful(response)?, url, redirects });
            };
            let next = str::from_utf8(location.as_bytes()).ok().and_then(|location| url.join(location).ok());
            let next = next.filter(|next| matches!(next.scheme(), "http" | "https"));
            url = next.ok_or_else(|| self.malformed("a malformed redirect"))?;
            // The connection can only be used again once the body has been read.
            _ = tokio::time::timeout(self.timeout, response.into_body().frame()).await;
        }
        Err(self.malformed("redirects without end"))
    }

    fn successful(&self, response: Response<Incoming>) -> Result<Response<Incoming>> {
        let SourceSpec { endpoint, bucket, .. } = &self.spec;
        let status = response.status().as_u16();
        let (kind, text) = match status {
            200 | 206 => return Ok(response),
            401 | 403 => (
                Kind::PermissionDenied,
                format!(
                    "{endpoint} refuses access to `{bucket}`: check the name, and set HF_TOKEN if it is private or gated"
                ),
            ),
            404 => (Kind::NotFound, format!("{endpoint} has no such repository, revision or path: check `{bucket}`")),
            408 | 429 | 500.. => (Kind::Unavailable, format!("{endpoint} is overloaded or limits our request rate")),
            _ => (Kind::Io, format!("{endpoint} returned an unexpected status")),
        };
        Err(Error::new(kind, text).with("status", status).with_retry_after(pause_in(response.headers())))
    }

    /// Returns a JSON document, and the URL of its next page.
    async fn document<T: DeserializeOwned>(
        &self,
        url: &str,
        memory: &mut DocumentMemory,
    ) -> Result<(T, Option<String>)> {
        let response = self.get(parse(url)?, None, 0).await?.response;
        let mut body = Vec::new();
        let next = response.headers().get(LINK).and_then(|links| next_page(url, links.to_str().ok()?));
        let mut pieces = response.into_body().into_data_stream();
        while let Some(piece) = pieces.try_next().await.map_err(|e| self.broken(e))? {
            memory.add(piece.len())?;
            body.extend_from_slice(&piece);
            if body.len() > DOCUMENT_BYTES_MAX {
                return Err(self.malformed("a document without end"));
            }
        }
        Ok((serde_json::from_slice(&body).map_err(|e| self.malformed("a malformed document").caused_by(e))?, next))
    }

    /// Returns the commit of a revision, and its time.
    async fn resolve(&self, revision: &str) -> Result<(String, Time)> {
        let url = self.api(&format!("revision/{}", utf8_percent_encode(revision, SEGMENT)));
        let revision: Revision = self.document(&url, &mut DocumentMemory::new(self.spec.caller())).await?.0;
        let (sha, time) = revision.commit().ok_or_else(|| self.malformed("a malformed commit"))?;
        self.times.insert(sha.clone(), time).await;
        Ok((sha, time))
    }

    async fn directory(&self, locator: &Bytes) -> Result<Node> {
        let commit = split(locator)?.0;
        let time = match self.times.get(commit).await {
            Some(time) => time,
            None => self.resolve(commit).await?.1,
        };
        Ok(Node { locator: locator.clone(), version: Bytes::new(), attr: Attr::prefix(time) })
    }

    async fn entries(&self, dir: &Bytes) -> Result<Arc<Vec<Entry>>> {
        if !dir.ends_with(b"/") {
            return Err(Error::new(Kind::NotADirectory, "not a directory"));
        }
        self.listings.try_get_with_by_ref(dir, self.fetch_entries(dir)).await.map_err(|e| e.share())
    }

    async fn fetch_entries(&self, dir: &Bytes) -> Result<Arc<Vec<Entry>>> {
        let (commit, path) = split(dir)?;
        let time = self.directory(dir).await?.attr.mtime;
        let mut entries = Vec::new();
        let mut url = Some(self.api(&format!("tree/{commit}{}", encoded(path))));
        // The entries of all pages stay until the last one.
        let mut memory = DocumentMemory::new(self.spec.caller());
        let mut paging = crate::paging::Paging::default();
        while let Some(page) = url {
            let (items, next): (Vec<TreeItem>, _) = self.document(&page, &mut memory).await?;
            url = if items.is_empty() { None } else { next };
            if let Some(last) = items.last().filter(|_| url.is_some()) {
                paging.advance(last.path.as_bytes(), false)?;
            }
            crate::progress::report();
            entries.extend(entries_of(items, commit, path, time).ok_or_else(|| self.malformed("a malformed listing"))?);
            if entries.len() >= ENTRIES_MAX {
                return Err(Error::new(Kind::TooLarge, "the directory has too many entries").with("max", ENTRIES_MAX));
            }
        }
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        entries.dedup_by(|a, b| a.name == b.name);
        Ok(Arc::new(entries))
    }

    /// Requests a range of a file. `key` stands for its locator and its version.
    async fn download(
        &self,
        locator: &Bytes,
        version: &Bytes,
        key: &Bytes,
        range: &Range<u64>,
    ) -> Result<Response<Incoming>> {
        let shared = self.routes.get_with_by_ref(key, async { Arc::default() }).await;
        let mut route = shared.lock().await;
        let mut may_try_address = true;
        while let Route::Located(redirects, url) = route.clone() {
            drop(route);
            match self.get(url.clone(), Some(range), 0).await {
                Ok(reached) => return Ok(reached.response),
                Err(e) if e.retry_after().is_some() || !may_try_address => return Err(e),
                Err(_) => may_try_address = false,
            }
            route = shared.lock().await;
            // The address may have expired, and another read may have a new one already.
            if *route == Route::Located(redirects, url) {
                *route = Route::Redirected(redirects);
            }
        }
        if let Route::Redirected(redirects) = *route {
            match self.ask(locator, version, range, redirects).await {
                Ok(Reached { response, url, redirects }) => {
                    *route = if redirects == 0 { Route::Direct } else { Route::Located(redirects, url) };
                    return Ok(response);
                }
                // This server wants to see the range in the question.
                Err(e) if e.is(Kind::PermissionDenied) || e.is(Kind::Io) => *route = Route::Direct,
                Err(e) => return Err(e),
            }
        }
        let unknown = (*route == Route::Unknown).then_some(route);
        let Reached { response, redirects, .. } = self.ask(locator, version, range, 0).await?;
        if let Some(mut route) = unknown {
            *route = if redirects == 0 { Route::Direct } else { Route::Redirected(redirects) };
        }
        Ok(response)
    }

    /// Asks the Hub for a range of a file, as [`Hub::get`] does, and checks the file's version.
    async fn ask(&self, locator: &Bytes, version: &Bytes, range: &Range<u64>, unranged: usize) -> Result<Reached> {
        let (commit, path) = split(locator)?;
        let spec = &self.spec;
        let url = parse(&format!("{}/{}/resolve/{commit}{}", spec.endpoint, spec.bucket, encoded(path)))?;
        let reached = self.get(url, Some(range), unranged).await?;
        // Other commits share what is cached under this version, so a peer's word is not enough.
        // The Hub names the file's hash, which saves each worker a listing.
        let headers = reached.response.headers();
        let hash = headers.get(LINKED_ETAG).or(headers.get(ETAG));
        let is_named = hash.is_some_and(|hash| version.ends_with(&[b":", bare_etag(hash.as_bytes())].concat()));
        if version.starts_with(GIT_BLOB.as_bytes()) && !is_named && self.getattr(locator).await?.version != *version {
            return Err(Error::new(Kind::Stale, "the commit has another version of this file"));
        }
        Ok(reached)
    }
}

#[async_trait]
impl Backend for Hub {
    fn source_id(&self) -> SourceId {
        self.spec.cache_id()
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { shared_listing: true, path_locators: true, ..Capabilities::default() }
    }

    async fn root(&self) -> Result<Node> {
        let (commit, _) = self.resolve(self.spec.option("revision").unwrap_or("main")).await?;
        tracing::info!(repository = self.spec.bucket, commit, "resolved the revision");
        let root = self.getattr(&format!("{commit}/{}", self.spec.path).into()).await;
        root.map_err(|e| e.with("source", self.spec.url()))
    }

    async fn lookup(&self, dir: &Bytes, name: &[u8]) -> Result<Node> {
        let entries = self.entries(dir).await?;
        let found = entries.binary_search_by(|entry| entry.name[..].cmp(name));
        found
            .map(|at| entries[at].node.clone())
            .map_err(|_| Error::new(Kind::NotFound, "no such name in this directory"))
    }

    async fn getattr(&self, locator: &Bytes) -> Result<Node> {
        let Some(name) = split(locator)?.1.split_terminator('/').next_back() else {
            return self.directory(locator).await;
        };
        let dir = locator.slice(..locator.len() - name.len() - usize::from(locator.ends_with(b"/")));
        let node = self.lookup(&dir, name.as_bytes()).await?;
        if node.locator == locator { Ok(node) } else { Err(Error::new(Kind::NotADirectory, "not a directory")) }
    }

    async fn list(&self, dir: &Bytes, _: Option<Bytes>) -> Result<ListPage> {
        Ok(ListPage { entries: self.entries(dir).await?.to_vec(), ..ListPage::default() })
    }

    async fn read(&self, locator: &Bytes, version: &Bytes, range: Range<u64>) -> Result<ByteStream> {
        if range.is_empty() {
            return Ok(stream::empty().boxed());
        }
        let key = Bytes::from([&locator[..], b"\0", version].concat());
        if let Some(file) = self.paused.resume(&key, &range) {
            return file.read(range, self.paused.clone()).await;
        }
        let response = self.download(locator, version, &key, &range).await?;
        let sent = response.headers().get(CONTENT_RANGE).and_then(|sent| sent.to_str().ok()).unwrap_or_default();
        let is_whole = response.status() == StatusCode::OK && sent.is_empty();
        let is_range = sent.starts_with(&format!("bytes {}-{}/", range.start, range.end - 1));
        let length = if is_whole { self.getattr(locator).await?.attr.size } else { range.end - range.start };
        let has_range = if is_whole { range.end <= length } else { is_range };
        if !has_range || response.body().size_hint().exact().is_some_and(|sent| sent != length) {
            return Err(self.malformed("another range than was requested"));
        }
        let broken = |e| Error::new(Kind::Unavailable, "a download broke off").caused_by(e);
        let pieces = response.into_body().into_data_stream().map_err(broken).boxed();
        match is_whole {
            true => WholeFile::new(key, length, pieces).read(range, self.paused.clone()).await,
            false => Ok(pieces),
        }
    }

    async fn verifier(&self, file: &Node) -> Result<Option<Verifier>> {
        let hashes = str::from_utf8(&file.version).ok().and_then(|version| version.strip_prefix(GIT_BLOB));
        Ok(hashes.and_then(|hashes| match hashes.split_once(':') {
            Some((_, sum)) => Some(Verifier::new("SHA-256", from_hex(sum, 32)?, vec![Hasher::sha256()])),
            None => {
                // A server that only imitates the Hub has no Git, and may hash the bare content.
                let hashers = vec![Hasher::sha1(&format!("blob {}\0", file.attr.size)), Hasher::sha1("")];
                Some(Verifier::new("id in Git", from_hex(hashes, 20)?, hashers))
            }
        }))
    }

    async fn readlink(&self, _: &Bytes) -> Result<Bytes> {
        Err(Error::new(Kind::Invalid, "a repository has no symbolic links"))
    }

    async fn xattrs(&self, _: &Bytes) -> Result<Vec<(Bytes, Bytes)>> {
        Ok(Vec::new())
    }

    async fn statfs(&self) -> Result<FsStats> {
        Err(Error::new(Kind::Unsupported, "a repository has no capacity"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_hub() {
        let commit = "a".repeat(efc_common::id::COMMIT_CHARS);
        let seeds = [
            &format!(r#"{{"sha":"{commit}","lastModified":"2026-01-01T00:00:01.000Z"}}"#),
            r#"[{"type":"file","path":"d/a","oid":"1","size":2},{"type":"directory","path":"d/.e","oid":"","size":0}]"#,
            r#"<http://elsewhere/tree?cursor=a>; rel="next""#,
        ];
        efc_samples::fuzz(&seeds, |bytes| {
            _ = serde_json::from_slice(bytes).map(Revision::commit);
            let next = next_page("http://hub/tree?cursor=0", &String::from_utf8_lossy(bytes));
            assert!(next.is_none_or(|url| url.starts_with("http://hub/tree?")));
            let items = serde_json::from_slice(bytes).unwrap_or_default();
            for entry in entries_of(items, &commit, "d/", Time::default()).unwrap_or_default() {
                assert!(split(&entry.node.locator).is_ok_and(|(_, path)| path.starts_with("d/")));
            }
        });
    }
}
