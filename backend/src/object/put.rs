//! Whole-object writes, appends, HEAD requests and write preconditions.
//!
//! Where possible, the store enforces preconditions through `If-None-Match: *`, `If-Match` or
//! `x-oss-forbid-overwrite`. `probe` detects which of these work. For example, OSS has no
//! `If-Match` for PUT. The fallback is a HEAD just before the change, which detects earlier writers
//! but not concurrent ones.
//!
//! Building the node for a new object needs no extra request. Its version consists of the size and
//! the ETag (see `version`), and the PUT response contains the ETag.

use super::client::{BucketClient, Dialect, StoreRequest};
use super::directory::{directory_node, file_node};
use super::list::Object;
use super::metadata::{self, DIRECTORY_TYPE};
use super::read::{ACCEPT_GZIP, is_packed};
use super::version::{ETAG_BYTES_MAX, ParsedLocator, Version, bare_etag, key_of, parse_date, parse_locator};
use super::{ObjectBackend, document, google, head_version, last_modified, sign};
use crate::objects::{Body, Condition, Metadata, TAGS_OF, body_bytes};
use bytes::Bytes;
use efc_common::node::{Node, Time};
use efc_common::{Error, Kind, Result, Retry};
use http::header::{self, HeaderName, HeaderValue};
use http::{HeaderMap, Method};
use percent_encoding::percent_decode_str;

/// The maximum size of a response body that should be empty.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

pub(super) type Headers = Vec<(HeaderName, HeaderValue)>;

impl BucketClient {
    /// Adds the storage class and encryption from the mount options, unless `headers` already sets
    /// them. As an exception, the mount's encryption setting replaces AES256 in `headers`. Stores
    /// apply AES256 by default, so it does not indicate a deliberate choice.
    pub(super) fn with_defaults(&self, key: &[u8], mut headers: Headers) -> Headers {
        let defaults = &self.defaults;
        let encryption = self.dialect.pick("x-amz-server-side-encryption", "x-oss-server-side-encryption");
        if defaults.iter().any(|(name, _)| name == encryption) {
            headers.retain(|(name, value)| name != encryption || value != "AES256");
        }
        let is_encrypted = headers.iter().any(|(name, _)| name == encryption);
        // EFC's own objects under `.efc/`, such as journals, must be readable immediately, so they
        // never get a storage class that could archive them.
        let is_journal = key.split(|b| *b == b'/').rev().nth(1) == Some(b".efc");
        let has_own = |name: &HeaderName| match name.as_str().starts_with(encryption) {
            true => is_encrypted,
            false => is_journal || headers.iter().any(|(own, _)| own == name),
        };
        let missing: Headers = defaults.iter().filter(|(name, _)| !has_own(name)).cloned().collect();
        headers.extend(missing);
        headers
    }

    /// Sends one PUT and returns the response headers.
    pub(super) async fn put_raw(&self, key: &[u8], headers: Headers, body: &[Bytes]) -> Result<HeaderMap> {
        let headers = self.with_defaults(key, headers);
        self.change(&StoreRequest { headers, body: body.to_vec().into(), ..StoreRequest::new(Method::PUT, key) }).await
    }

    /// Sends a request whose response has no content, and returns the response's headers.
    pub(super) async fn change(&self, call: &StoreRequest<'_>) -> Result<HeaderMap> {
        let (head, rest) = self.send(call).await?.into_parts();
        // Drain the body so that the connection can be reused.
        self.collect(rest, RESPONSE_BYTES_MAX).await.map(|_| head.headers)
    }

    /// Sends a DELETE. It also succeeds if the object or the upload is gone already.
    pub(super) async fn remove(&self, call: &StoreRequest<'_>) -> Result<()> {
        match self.change(call).await {
            Err(e) if e.is(Kind::NotFound) && e.context("code") != Some("NoSuchBucket") => Ok(()),
            answer => answer.map(drop),
        }
    }

    /// Fetches the tags of the object `key` and returns a header that applies them to its next
    /// version. Stores preserve tags only when copying. Returns `None` if `m` indicates no tags or
    /// the credentials do not allow reading them.
    ///
    /// If `m` names another object in [`TAGS_OF`], the tags come from that object instead.
    pub(super) async fn tags(&self, key: &[u8], m: &Metadata) -> Result<Option<(HeaderName, HeaderValue)>> {
        if !m.headers.contains_key(metadata::tag_count(self.dialect)) {
            return Ok(None);
        }
        let other: Option<Vec<u8>> = m.headers.get(TAGS_OF).map(|text| percent_decode_str(text).collect());
        let key = other.as_deref().unwrap_or(key);
        let answer = match self
            .send(&StoreRequest { query: &[("tagging", b"")], ..StoreRequest::new(Method::GET, key) })
            .await
        {
            Err(e) if e.is(Kind::NotFound) || loses_tags(&e) => return Ok(None),
            answer => answer?,
        };
        let mut text = String::new();
        document::elements(self, answer, "Tagging", |path, value| {
            let start = match path.last().map(String::as_str) {
                Some("Key") if text.is_empty() => "",
                Some("Key") => "&",
                Some("Value") => "=",
                _ => return,
            };
            text.push_str(start);
            text.push_str(&sign::encode_query(value.as_bytes()));
        })
        .await?;
        let name = HeaderName::from_static(self.dialect.pick("x-amz-tagging", "x-oss-tagging"));
        Ok(Some((name, sign::header_value(&text)?)))
    }

    /// Encodes metadata as headers. A directory marker gets the directory content type by default.
    pub(super) fn metadata_headers(&self, locator: &[u8], m: &Metadata) -> Result<Headers> {
        let mut headers = metadata::headers(self.dialect, m)?;
        if m.content_type.is_none() && matches!(parse_locator(locator), ParsedLocator::Directory(_)) {
            headers.push((header::CONTENT_TYPE, HeaderValue::from_static(DIRECTORY_TYPE)));
        }
        Ok(headers)
    }

    /// Returns the header that enforces [`Condition::Absent`].
    pub(super) fn absent_header(&self) -> (HeaderName, HeaderValue) {
        self.dialect.pick(
            (header::IF_NONE_MATCH, HeaderValue::from_static("*")),
            (HeaderName::from_static("x-oss-forbid-overwrite"), HeaderValue::from_static("true")),
        )
    }
}

impl ObjectBackend {
    /// See [`crate::objects::Objects::put`].
    pub(super) async fn put_object(
        &self,
        locator: &Bytes,
        body: Body,
        m: &Metadata,
        condition: &Condition,
    ) -> Result<Node> {
        let key = key_of(locator)?;
        let headers = self.client.metadata_headers(locator, m)?;
        let tags = self.client.tags(key, m).await?;
        let put = |more: Headers| self.put_tagged(key, [headers.clone(), more].concat(), tags.clone(), &body);
        let answer = self.conditionally(locator, condition, put).await;
        let answer = answer.map_err(|e| map_condition_error(e, condition))?;
        let drops_metadata = answer.get(header::SERVER).is_some_and(|name| name.as_bytes().starts_with(b"SeaweedFS"));
        if drops_metadata
            && matches!(parse_locator(locator), ParsedLocator::Directory(_))
            && let Some(content_type) = metadata::in_content_type(self.client.dialect, m)?
        {
            self.client.put_raw(key, vec![(header::CONTENT_TYPE, content_type)], &body).await?;
        }
        self.written(locator, &answer, None, body_bytes(&body)).await
    }

    async fn put_tagged(
        &self,
        key: &[u8],
        headers: Headers,
        tags: Option<(HeaderName, HeaderValue)>,
        body: &[Bytes],
    ) -> Result<HeaderMap> {
        if let Some(tags) = tags {
            match self.client.put_raw(key, [headers.clone(), vec![tags]].concat(), body).await {
                Err(e) if loses_tags(&e) => {}
                answer => return answer,
            }
        }
        self.client.put_raw(key, headers, body).await
    }

    /// Calls `send` with the headers that enforce `condition`.
    ///
    /// A HEAD misses concurrent writers, so a store that could not be probed gets the header too.
    /// If it refuses, another HEAD tells whether it meant the condition or the header itself.
    pub(super) async fn conditionally<T, C: Future<Output = Result<T>>>(
        &self,
        locator: &Bytes,
        condition: &Condition,
        send: impl Fn(Headers) -> C,
    ) -> Result<T> {
        let headers = self.condition(locator, condition).await?;
        if let Some(untested) = self.untested_header(condition)? {
            match send(vec![untested]).await {
                // A demand for a checksum, for example, says nothing about the header.
                Err(e) if e.retry() == Retry::Later => return Err(e),
                Err(e) if matches!(e.kind(), Kind::Stale | Kind::Unsupported | Kind::Invalid) => {}
                answer => return answer,
            }
            self.check(locator, condition).await?;
        }
        send(headers).await
    }

    fn untested_header(&self, condition: &Condition) -> Result<Option<(HeaderName, HeaderValue)>> {
        let is_untested = self.conditions.get().is_some_and(|known| known.is_untested);
        match condition {
            Condition::Absent if is_untested => Ok(Some(self.client.absent_header())),
            Condition::Version(version) | Condition::VersionIfPresent(version)
                if is_untested && self.client.dialect == Dialect::S3 =>
            {
                let etag = Version::decode(version)?.store_etag().to_vec();
                if etag.is_empty() { Ok(None) } else { if_match(header::IF_MATCH, &etag).map(Some) }
            }
            _ => Ok(None),
        }
    }

    /// Returns the headers that make the store enforce `condition`. If the store cannot, checks the
    /// condition now with HEAD and returns no headers.
    async fn condition(&self, locator: &Bytes, condition: &Condition) -> Result<Headers> {
        match condition {
            Condition::Any => Ok(Vec::new()),
            Condition::Absent if self.conditions().await?.absent => Ok(vec![self.client.absent_header()]),
            Condition::Version(version) | Condition::VersionIfPresent(version) => {
                let etag = Version::decode(version)?.store_etag().to_vec();
                if !etag.is_empty() && self.client.dialect == Dialect::S3 && self.conditions().await?.version {
                    if matches!(condition, Condition::Version(_)) && !self.conditions().await?.removal {
                        self.check(locator, condition).await?;
                    }
                    return Ok(vec![if_match(header::IF_MATCH, &etag)?]);
                }
                self.check(locator, condition).await.map(|()| Vec::new())
            }
            Condition::Absent => self.check(locator, condition).await.map(|()| Vec::new()),
        }
    }

    /// Checks `condition` with HEAD, and fails with [`Kind::Conflict`] if it does not hold.
    pub(super) async fn check(&self, locator: &Bytes, condition: &Condition) -> Result<()> {
        if *condition == Condition::Any {
            return Ok(());
        }
        let found = match self.head_object(locator).await {
            Ok((node, _)) => Some(node.version),
            Err(e) if e.is(Kind::NotFound) => None,
            Err(e) => return Err(e),
        };
        match (condition, found) {
            (Condition::Any, _) | (Condition::Absent, None) => Ok(()),
            (Condition::Version(wanted) | Condition::VersionIfPresent(wanted), Some(found)) if *wanted == found => {
                Ok(())
            }
            (Condition::Absent, Some(_)) => Err(Error::new(Kind::Conflict, "the object exists already")),
            (Condition::Version(_) | Condition::VersionIfPresent(_), _) => {
                Err(Error::new(Kind::Conflict, "the object no longer has the expected version"))
            }
        }
    }

    /// Builds the node for a newly written object from the response headers. `etag` is the ETag
    /// from the response body, if any. Falls back to HEAD if there is no usable ETag.
    pub(super) async fn written(
        &self,
        locator: &Bytes,
        headers: &HeaderMap,
        etag: Option<&str>,
        size: u64,
    ) -> Result<Node> {
        let etag = etag.map(str::as_bytes).or(headers.get(header::ETAG).map(HeaderValue::as_bytes));
        let etag = etag.map(bare_etag).unwrap_or_default().to_vec();
        if etag.is_empty() || etag.len() > ETAG_BYTES_MAX {
            return Ok(self.head_object(locator).await?.0);
        }
        let mtime_secs = last_modified(headers).or_else(|| response_date(headers)).unwrap_or_else(|| Time::now().secs);
        Ok(node_of(locator, Version { size, mtime_secs, etag }))
    }

    /// See [`crate::objects::Objects::append`].
    pub(super) async fn append_object(&self, locator: &Bytes, position: u64, body: Body, m: &Metadata) -> Result<Node> {
        if self.client.dialect == Dialect::S3 {
            return Err(Error::new(Kind::Unsupported, "S3 cannot append to objects"));
        }
        let key = key_of(locator)?;
        let headers = match position {
            0 => self.client.with_defaults(key, self.client.metadata_headers(locator, m)?),
            _ => Vec::new(),
        };
        let at = position.to_string();
        let query: &[(&'static str, &[u8])] = &[("append", b""), ("position", at.as_bytes())];
        let call = StoreRequest { query, headers, body: body.into(), ..StoreRequest::new(Method::POST, key) };
        self.written(locator, &self.client.change(&call).await?, None, position + call.body.bytes()).await
    }

    /// See [`crate::objects::Objects::head`].
    pub(super) async fn head_object(&self, locator: &Bytes) -> Result<(Node, Metadata)> {
        let headers = self.head_raw(key_of(locator)?).await?;
        Ok((node_of(locator, head_version(&headers)?), metadata::read(self.client.dialect, &headers)))
    }

    /// Returns the headers of the object as it is stored. `read` explains the two requests.
    pub(super) async fn head_raw(&self, key: &[u8]) -> Result<HeaderMap> {
        if self.client.dialect == Dialect::Google {
            return google::head(&self.client, key).await;
        }
        let mut call = StoreRequest::new(Method::HEAD, key);
        if !self.client.is_original() {
            call.headers.push(ACCEPT_GZIP);
            let headers = self.client.send(&call).await?.into_parts().0.headers;
            let size = head_version(&headers).ok().map(|version| version.size);
            if !is_packed(&headers) || self.listed_object(key).await?.is_none_or(|o| Some(o.version.size) == size) {
                return Ok(headers);
            }
            call.headers.clear();
        }
        match self.client.send(&call).await {
            Ok(answer) => Ok(answer.into_parts().0.headers),
            Err(e) => self.head_of_broken_link(key, e).await,
        }
    }
}

/// Builds the node for the object or directory marker at `locator`.
pub(super) fn node_of(locator: &[u8], version: Version) -> Node {
    match parse_locator(locator) {
        ParsedLocator::Directory(prefix) => directory_node(prefix.to_vec(), version.mtime_secs),
        ParsedLocator::File(key) => file_node(Object { key: key.to_vec(), version }),
    }
}

/// Builds the header `name` with the quoted `etag` as its value.
pub(super) fn if_match(name: HeaderName, etag: &[u8]) -> Result<(HeaderName, HeaderValue)> {
    let value = HeaderValue::from_bytes(&[b"\"", etag, b"\""].concat());
    Ok((name, value.map_err(|_| Error::new(Kind::Invalid, "the version's ETag cannot be sent"))?))
}

/// Returns whether `e` means that tags are forbidden or unsupported, and logs a warning if so. The
/// write then continues without tags.
pub(super) fn loses_tags(e: &Error) -> bool {
    let loses = e.is(Kind::PermissionDenied) || e.is(Kind::Unsupported);
    if loses {
        tracing::warn!(error = %e, "an object may lose its tags: the credentials must be allowed to read and to \
            write tags");
    }
    loses
}

/// Converts the error from a conditional change to [`Kind::Conflict`] if the condition failed.
pub(super) fn map_condition_error(e: Error, condition: &Condition) -> Error {
    let failed = match condition {
        Condition::Any => false,
        Condition::Absent => e.is(Kind::Stale),
        Condition::Version(_) | Condition::VersionIfPresent(_) => {
            e.is(Kind::Stale) || (e.is(Kind::NotFound) && matches!(e.context("code"), None | Some("NoSuchKey")))
        }
    };
    if failed { Error::new(Kind::Conflict, "somebody else changed the object meanwhile").caused_by(e) } else { e }
}

/// Returns the response's `Date` header in seconds since the epoch.
pub(super) fn response_date(headers: &HeaderMap) -> Option<i64> {
    parse_date(headers.get(header::DATE)?.to_str().ok()?)
}
