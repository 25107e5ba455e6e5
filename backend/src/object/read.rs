//! Reads a range from one version of an object, with a single GET.
//!
//! A store serves each response from one version. To avoid mixing versions, it is therefore enough
//! to check the status, the ETag (or modification time) and the Content-Range before yielding any
//! data. The length is checked again as the data arrives. hyper's buffers are passed on without a
//! copy.
//!
//! A file always has the stored bytes. Some stores (Google's, Cloudflare's) unpack an object with
//! `Content-Encoding: gzip` unless the request accepts gzip, so we accept it. Some proxies then
//! pack other objects on the way. Such a response has the wrong length, and we ask again without.

use super::client::{BucketClient, Dialect, StoreRequest};
use super::version::{Version, bare_etag};
use super::{google, last_modified, links};
use crate::ByteStream;
use bytes::Bytes;
use efc_common::span::TimedSpan;
use efc_common::{Error, Kind, Result, Retry};
use futures::{StreamExt, stream};
use http::header::{self, HeaderName, HeaderValue};
use http::{HeaderMap, Method, StatusCode};
use hyper::body::Incoming;
use std::ops::Range;
use std::sync::Arc;

/// The header that keeps a store from unpacking an object.
pub(super) const ACCEPT_GZIP: (HeaderName, HeaderValue) = (header::ACCEPT_ENCODING, HeaderValue::from_static("gzip"));

/// Returns whether a response is packed with gzip, either as stored or on the way.
pub(super) fn is_packed(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_ENCODING).is_some_and(|v| v.as_bytes().ends_with(b"gzip"))
}

/// See [`crate::Backend::read`]. `id` is the store's id for a version that is not the current one.
pub(super) async fn read(
    client: &Arc<BucketClient>,
    key: &[u8],
    id: Option<&str>,
    version: &Version,
    range: Range<u64>,
) -> Result<(HeaderMap, ByteStream)> {
    if range.start > range.end || range.end > version.size {
        let Range { start, end } = range;
        return Err(Error::new(
            Kind::Invalid,
            format!("range {start}..{end} is outside of the file's {} bytes", version.size),
        ));
    }
    if range.is_empty() {
        return Ok((HeaderMap::new(), stream::empty().boxed()));
    }
    let mut headers =
        vec![(header::RANGE, header_value(format!("bytes={}-{}", range.start, range.end - 1).as_bytes())?)];
    let is_google = client.dialect == Dialect::Google;
    if is_google {
        headers.push(ACCEPT_GZIP);
    } else if !version.etag.is_empty() {
        headers.push((header::IF_MATCH, header_value(&[b"\"", version.store_etag(), b"\""].concat())?));
    }
    if client.dialect == Dialect::Oss {
        // Without this header, OSS returns the whole object for a range past the end.
        headers.push((HeaderName::from_static("x-oss-range-behavior"), HeaderValue::from_static("standard")));
    }
    let query = &match is_google {
        true => vec![google::CONTENT, ("generation", &version.etag[..])],
        false => Vec::from_iter(id.map(|id| ("versionId", id.as_bytes()))),
    };
    let get = |headers| async move {
        let call = StoreRequest { headers, query, ..StoreRequest::new(Method::GET, key) };
        let answer = client.send(&call).await;
        let answer = if version.is_broken_link() { answer.map_err(links::explain) } else { answer };
        answer.map_err(|e| match e.kind() {
            Kind::NotFound if e.context("code") != Some("NoSuchBucket") => stale("it was removed").caused_by(e),
            _ => e,
        })
    };
    let accepts = (!client.is_original()).then_some(ACCEPT_GZIP);
    let mut response = get(headers.iter().cloned().chain(accepts).collect()).await?;
    if !client.is_original()
        && is_packed(response.headers())
        && (!response.headers().contains_key(header::CONTENT_LENGTH)
            || check(response.status(), response.headers(), version, &range).is_err())
    {
        response = get(headers).await?;
    }
    if is_google {
        let generation = google::generation(client, key, response.headers()).await?;
        response.headers_mut().insert(header::ETAG, generation);
    }
    check(response.status(), response.headers(), version, &range)?;
    let (mut head, body) = response.into_parts();
    let span = head.extensions.remove().unwrap_or_default();
    let state = Body { client: Arc::clone(client), body, left: range.end - range.start, _span: span };
    Ok((head.headers, stream::try_unfold(state, Body::step).boxed()))
}

fn header_value(bytes: &[u8]) -> Result<HeaderValue> {
    HeaderValue::from_bytes(bytes).map_err(|_| Error::new(Kind::Invalid, "the version's ETag cannot be sent"))
}

fn stale(what: &str) -> Error {
    Error::new(Kind::Stale, format!("the object changed while it was read: {what}"))
}

/// Checks that the response headers match `version` and `range`.
fn check(status: StatusCode, headers: &HeaderMap, version: &Version, range: &Range<u64>) -> Result<()> {
    let etag = headers.get(header::ETAG).map_or(&b""[..], |v| bare_etag(v.as_bytes()));
    if !version.etag.is_empty() && etag != version.store_etag() {
        return Err(stale("its ETag differs"));
    }
    // Without an ETag, we can only compare the modification time.
    if version.etag.is_empty() && last_modified(headers) != Some(version.mtime_secs) {
        return Err(stale("its modification time differs"));
    }
    let text = |name: HeaderName| headers.get(name).and_then(|v| v.to_str().ok());
    if status == StatusCode::PARTIAL_CONTENT {
        let (first, last, total) = text(header::CONTENT_RANGE).and_then(content_range).ok_or_else(|| {
            Error::new(Kind::Corrupt, "a partial response has no valid Content-Range").with_retry(Retry::Later)
        })?;
        if total.is_some_and(|t| t != version.size) {
            return Err(stale("its length differs"));
        }
        if (first, last) != (range.start, range.end - 1) {
            let message = format!("requested bytes {}-{}, got {first}-{last}", range.start, range.end - 1);
            return Err(Error::new(Kind::Corrupt, message).with_retry(Retry::Later));
        }
    } else if *range != (0..version.size) {
        return Err(Error::new(Kind::Unsupported, "the server does not support range requests"));
    }
    match text(header::CONTENT_LENGTH).and_then(|v| v.parse::<u64>().ok()) {
        Some(length) if length != range.end - range.start && status != StatusCode::PARTIAL_CONTENT => {
            Err(stale("its length differs"))
        }
        Some(length) if length != range.end - range.start => Err(wrong_length()),
        _ => Ok(()),
    }
}

fn wrong_length() -> Error {
    Error::new(Kind::Corrupt, "the response length does not match the requested range").with_retry(Retry::Later)
}

/// Parses `bytes FIRST-LAST/TOTAL`, where TOTAL may be `*`.
pub(super) fn content_range(text: &str) -> Option<(u64, u64, Option<u64>)> {
    let (range, total) = text.trim().strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = range.split_once('-')?;
    let total = if total == "*" { None } else { Some(total.parse().ok()?) };
    Some((first.parse().ok()?, last.parse().ok()?, total))
}

/// A response body that is being streamed. It keeps the client, and thus the connection, alive.
struct Body {
    client: Arc<BucketClient>,
    body: Incoming,
    left: u64,
    /// Makes the request's duration in the log include the download.
    _span: TimedSpan,
}

impl Body {
    async fn step(mut self) -> Result<Option<(Bytes, Body)>> {
        match self.client.piece(&mut self.body).await? {
            Some(piece) => {
                self.left = self.left.checked_sub(piece.len() as u64).ok_or_else(wrong_length)?;
                Ok(Some((piece, self)))
            }
            None if self.left > 0 => {
                let message = format!("the response ended {} bytes early", self.left);
                Err(Error::new(Kind::Unavailable, message))
            }
            None => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_range_headers_are_parsed() {
        assert_eq!(content_range("bytes 0-9/10"), Some((0, 9, Some(10))));
        assert_eq!(content_range("bytes 5-9/*"), Some((5, 9, None)));
        for bad in ["", "bytes */10", "bytes 0-9", "items 0-9/10", "bytes a-9/10", "bytes 0-99999999999999999999/1"] {
            assert_eq!(content_range(bad), None, "{bad}");
        }
    }
}
