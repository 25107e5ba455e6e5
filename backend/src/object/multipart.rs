//! Multipart uploads: starting, uploading and copying parts, completing, aborting and listing.
//!
//! These methods implement the multipart calls of [`crate::objects::Objects`]. The checks on a
//! copy's source version are also used by `copy`.

use super::ObjectBackend;
use super::client::StoreRequest;
use super::document::{self, element};
use super::list::decode_key;
use super::put::{Headers, if_match, loses_tags, map_condition_error};
use super::version::{Version, bare_etag, key_of};
use crate::objects::{Condition, Metadata, OpenUpload, UploadId, UploadedPart};
use crate::payload::Payload;
use bytes::Bytes;
use efc_common::node::{Node, Time};
use efc_common::{Error, Kind, Result, Retry};
use http::Method;
use http::header::{self, HeaderName, HeaderValue};
use reqsign_core::time::Timestamp;
use std::ops::Range;
use std::time::Duration;

/// The time allowed for completing an upload, in addition to the source's `timeout` option. Stores
/// assemble the object before they respond.
pub(crate) const COMPLETE_EXTRA_TIMEOUT: Duration = Duration::from_secs(60);
/// The minimum expected speed of a server-side copy, in bytes per second. Slower copies time out.
const COPY_RATE: u64 = 64 << 20;

const GONE: &str = "the source of the copy changed or was removed";

impl ObjectBackend {
    /// See [`crate::objects::Objects::begin`].
    pub(super) async fn begin_upload(&self, locator: &Bytes, m: &Metadata) -> Result<UploadId> {
        let key = key_of(locator)?;
        let headers = self.client.with_defaults(key, self.client.metadata_headers(locator, m)?);
        let call =
            |headers| StoreRequest { query: &[("uploads", b"")], headers, ..StoreRequest::new(Method::POST, key) };
        let answer = match self.client.tags(key, m).await? {
            None => self.client.send(&call(headers)).await?,
            Some(tags) => match self.client.send(&call([headers.clone(), vec![tags]].concat())).await {
                Err(e) if loses_tags(&e) => self.client.send(&call(headers)).await?,
                answer => answer?,
            },
        };
        let (_, mut fields) = document::fields(&self.client, answer, "InitiateMultipartUploadResult").await?;
        match fields.remove("UploadId") {
            Some(id) if !id.is_empty() => Ok(UploadId(id)),
            _ => Err(Error::new(Kind::Corrupt, "the store returned no id for a new upload").with_retry(Retry::Later)),
        }
    }

    /// See [`crate::objects::Objects::part`].
    pub(super) async fn upload_part(
        &self,
        locator: &Bytes,
        upload: &UploadId,
        number: u32,
        body: Payload,
    ) -> Result<UploadedPart> {
        let text = number.to_string();
        let query = part_query(&text, upload);
        let call = StoreRequest { query: &query, body, ..StoreRequest::new(Method::PUT, key_of(locator)?) };
        part_of(number, self.client.change(&call).await?.get(header::ETAG).map(HeaderValue::as_bytes))
    }

    /// See [`crate::objects::Objects::part_copy`].
    pub(super) async fn copy_part(
        &self,
        locator: &Bytes,
        upload: &UploadId,
        number: u32,
        source: &Bytes,
        version: &Bytes,
        range: Range<u64>,
    ) -> Result<UploadedPart> {
        self.check_source(source, version).await?;
        self.copy_part_raw(locator, upload, number, source, &Version::decode(version)?, range)
            .await
            .map_err(map_copy_error)
    }

    /// Sends UploadPartCopy without checking the source's version first.
    pub(super) async fn copy_part_raw(
        &self,
        locator: &Bytes,
        upload: &UploadId,
        number: u32,
        source: &Bytes,
        version: &Version,
        range: Range<u64>,
    ) -> Result<UploadedPart> {
        if range.is_empty() || range.end > version.size {
            let Range { start, end } = range;
            let message = format!("range {start}..{end} is empty or outside the source's {} bytes", version.size);
            return Err(Error::new(Kind::Invalid, message));
        }
        let text = number.to_string();
        let query = part_query(&text, upload);
        let mut headers = self.source_headers(source, version)?;
        let bytes = format!("bytes={}-{}", range.start, range.end - 1);
        let name = self.client.dialect.pick("x-amz-copy-source-range", "x-oss-copy-source-range");
        let bytes = HeaderValue::from_str(&bytes).map_err(|_| Error::new(Kind::Invalid, "invalid copy range"))?;
        headers.push((HeaderName::from_static(name), bytes));
        let extra_timeout = copy_extra_timeout(range.end - range.start);
        let call =
            StoreRequest { query: &query, headers, extra_timeout, ..StoreRequest::new(Method::PUT, key_of(locator)?) };
        let answer = self.client.send(&call).await?;
        let (head, fields) = document::fields(&self.client, answer, "CopyPartResult").await?;
        let etag = fields.get("ETag").map(String::as_bytes).or(head.get(header::ETAG).map(HeaderValue::as_bytes));
        part_of(number, etag)
    }

    /// Returns whether the store itself verifies that a copy's source has this version.
    async fn verifies_copy_source(&self, version: &Bytes) -> Result<bool> {
        Ok(self.conditions().await?.source && !Version::decode(version)?.etag.is_empty())
    }

    /// Checks with HEAD that a copy's source still has `version`, unless the store verifies that
    /// itself.
    pub(super) async fn check_source(&self, source: &Bytes, version: &Bytes) -> Result<()> {
        if Version::decode(version)?.past().is_some() || self.verifies_copy_source(version).await? {
            return Ok(());
        }
        let known = self.check(source, &Condition::Version(version.clone())).await;
        known.map_err(|e| if e.is(Kind::Conflict) { Error::new(Kind::Stale, GONE).caused_by(e) } else { e })
    }

    /// Like [`Self::check_source`], but always sends a HEAD and returns the source's metadata.
    pub(super) async fn source_metadata(&self, source: &Bytes, version: &Bytes) -> Result<Metadata> {
        match self.head_object(source).await {
            Ok((node, metadata)) if node.version == *version || self.verifies_copy_source(version).await? => {
                Ok(metadata)
            }
            Ok(_) => Err(Error::new(Kind::Stale, GONE)),
            Err(e) if e.is(Kind::NotFound) => Err(Error::new(Kind::Stale, GONE).caused_by(e)),
            Err(e) => Err(e),
        }
    }

    /// Returns the headers that identify a copy's source and require it to have `version`.
    pub(super) fn source_headers(&self, source: &Bytes, version: &Version) -> Result<Headers> {
        let dialect = self.client.dialect;
        let mut from = format!("/{}/{}", self.client.about.bucket, super::sign::encode_path(key_of(source)?));
        if let Some((_, id)) = version.past() {
            from = format!("{from}?versionId={}", super::sign::encode_query(id.as_bytes()));
        }
        let from = HeaderValue::from_str(&from)
            .map_err(|_| Error::new(Kind::Invalid, "the copy source cannot be sent in a header"))?;
        let name = dialect.pick("x-amz-copy-source", "x-oss-copy-source");
        let mut headers = vec![(HeaderName::from_static(name), from)];
        if !version.etag.is_empty() && version.past().is_none() {
            let name = dialect.pick("x-amz-copy-source-if-match", "x-oss-copy-source-if-match");
            headers.push(if_match(HeaderName::from_static(name), &version.etag)?);
        }
        Ok(headers)
    }

    /// See [`crate::objects::Objects::complete`]. The response lacks the object's size, so this
    /// also sends a HEAD.
    pub(super) async fn complete_upload(
        &self,
        locator: &Bytes,
        upload: &UploadId,
        parts: &[UploadedPart],
        condition: &Condition,
    ) -> Result<Node> {
        let complete = |headers: Headers| self.complete_raw(locator, upload, parts, headers);
        let done = self.conditionally(locator, condition, complete).await;
        let etag = done.map_err(|e| match e.context("code") {
            // Another client has deleted the key since the upload began, or has written it while S3
            // was assembling the parts. A retry cannot succeed, because S3 requires a new upload.
            Some("ConditionalRequestConflict") => {
                Error::new(Kind::Conflict, "somebody else changed the object meanwhile")
                    .with("code", "ConditionalRequestConflict")
                    .caused_by(e)
            }
            _ => map_condition_error(e, condition),
        })?;
        let node = self.head_object(locator).await?.0;
        let replaced = match Version::decode(&node.version) {
            Ok(v) => !etag.is_empty() && v.etag != etag,
            // A directory's node has no version.
            Err(_) => false,
        };
        if replaced {
            return Err(Error::new(Kind::Stale, "the object was replaced right after its upload was completed"));
        }
        Ok(node)
    }

    /// Sends CompleteMultipartUpload and returns the new object's ETag.
    pub(super) async fn complete_raw(
        &self,
        locator: &Bytes,
        upload: &UploadId,
        parts: &[UploadedPart],
        mut headers: Headers,
    ) -> Result<Vec<u8>> {
        let mut xml = String::from("<CompleteMultipartUpload>");
        for part in parts {
            xml.push_str("<Part>");
            element(&mut xml, "PartNumber", &part.number.to_string());
            element(&mut xml, "ETag", &format!("\"{}\"", String::from_utf8_lossy(&part.etag)));
            xml.push_str("</Part>");
        }
        xml.push_str("</CompleteMultipartUpload>");
        headers.push((header::CONTENT_TYPE, HeaderValue::from_static("application/xml")));
        let call = StoreRequest {
            query: &[("uploadId", upload.0.as_bytes())],
            headers,
            body: vec![xml.into()].into(),
            extra_timeout: COMPLETE_EXTRA_TIMEOUT,
            ..StoreRequest::new(Method::POST, key_of(locator)?)
        };
        let answer = self.client.send(&call).await?;
        let (_, fields) = document::fields(&self.client, answer, "CompleteMultipartUploadResult").await?;
        Ok(fields.get("ETag").map(|e| bare_etag(e.as_bytes()).to_vec()).unwrap_or_default())
    }

    /// See [`crate::objects::Objects::abort`].
    pub(super) async fn abort_upload(&self, locator: &Bytes, upload: &UploadId) -> Result<()> {
        let query: &[(&'static str, &[u8])] = &[("uploadId", upload.0.as_bytes())];
        self.client.remove(&StoreRequest { query, ..StoreRequest::new(Method::DELETE, key_of(locator)?) }).await
    }

    /// See [`crate::objects::Objects::open_uploads`].
    pub(super) async fn list_uploads(&self) -> Result<Vec<OpenUpload>> {
        let found = self.uploads_below(&self.path).await?;
        if !found.is_empty() || self.path.is_empty() || self.client.is_original() {
            return Ok(found);
        }
        // MinIO takes the prefix for a whole key.
        match self.uploads_below(b"").await {
            Err(e) if e.is(Kind::PermissionDenied) => Ok(found),
            all => all,
        }
    }

    async fn uploads_below(&self, prefix: &[u8]) -> Result<Vec<OpenUpload>> {
        let mut all = Vec::new();
        let mut marker: Option<(Vec<u8>, String)> = None;
        let mut paging = crate::paging::Paging::default();
        loop {
            let page = self.uploads_page(prefix, marker.as_ref()).await?;
            let is_empty = page.uploads.is_empty();
            // Some servers ignore the prefix.
            all.extend(page.uploads.into_iter().filter(|u| u.locator.starts_with(&self.path)));
            let Some((key, id)) = &page.next else { return Ok(all) };
            paging.advance(&[key, id.as_bytes()].concat(), is_empty)?;
            marker = page.next;
        }
    }

    async fn uploads_page(&self, prefix: &[u8], marker: Option<&(Vec<u8>, String)>) -> Result<UploadsPage> {
        let mut query: Vec<(&'static str, &[u8])> =
            vec![("uploads", b""), ("encoding-type", b"url"), ("max-uploads", b"1000")];
        if !prefix.is_empty() {
            query.push(("prefix", prefix));
        }
        if let Some((key, id)) = marker {
            query.extend([("key-marker", &key[..]), ("upload-id-marker", id.as_bytes())]);
        }
        let answer = self.client.send(&StoreRequest { query: &query, ..StoreRequest::new(Method::GET, b"") }).await?;
        let mut page = UploadsPage::default();
        document::elements(&self.client, answer, "ListMultipartUploadsResult", |path, value| page.end(path, value))
            .await?;
        page.finish()
    }
}

/// The parser state and result for one page of ListMultipartUploads.
#[derive(Default)]
pub(super) struct UploadsPage {
    encoded: bool,
    truncated: bool,
    key_marker: String,
    id_marker: String,
    fields: [String; 3],
    raw: Vec<[String; 3]>,
    uploads: Vec<OpenUpload>,
    next: Option<(Vec<u8>, String)>,
}

impl UploadsPage {
    pub(super) fn end(&mut self, path: &[String], value: String) {
        let names: Vec<&str> = path.iter().skip(1).map(String::as_str).collect();
        match names.as_slice() {
            ["EncodingType"] => self.encoded = value == "url",
            ["IsTruncated"] => self.truncated = value.trim() == "true",
            ["NextKeyMarker"] => self.key_marker = value,
            ["NextUploadIdMarker"] => self.id_marker = value,
            ["Upload", "Key"] => self.fields[0] = value,
            ["Upload", "UploadId"] => self.fields[1] = value,
            ["Upload", "Initiated"] => self.fields[2] = value,
            ["Upload"] => self.raw.push(std::mem::take(&mut self.fields)),
            _ => {}
        }
    }

    pub(super) fn finish(mut self) -> Result<UploadsPage> {
        for [key, id, begun] in std::mem::take(&mut self.raw) {
            let key = decode_key(&key, self.encoded);
            // An upload with no start time counts as old, so that it gets cleaned up.
            let secs = begun.trim().parse::<Timestamp>().map_or(0, |t| t.as_second());
            let locator = if key.ends_with(b"/") { key.into() } else { super::version::file_locator(key) };
            self.uploads.push(OpenUpload { locator, id: UploadId(id), begun: Time { secs, nanos: 0 } });
        }
        if self.truncated {
            if self.key_marker.is_empty() {
                let message = "a truncated list of uploads has no NextKeyMarker";
                return Err(Error::new(Kind::Corrupt, message).with_retry(Retry::Later));
            }
            self.next = Some((decode_key(&self.key_marker, self.encoded), self.id_marker.clone()));
        }
        Ok(self)
    }
}

fn part_query<'a>(number: &'a str, upload: &'a UploadId) -> [(&'static str, &'a [u8]); 2] {
    [("partNumber", number.as_bytes()), ("uploadId", upload.0.as_bytes())]
}

fn part_of(number: u32, etag: Option<&[u8]>) -> Result<UploadedPart> {
    match etag.map(bare_etag) {
        Some(etag) if !etag.is_empty() => Ok(UploadedPart { number, etag: etag.to_vec() }),
        _ => Err(Error::new(Kind::Corrupt, "the store returned no ETag for an uploaded part").with_retry(Retry::Later)),
    }
}

/// Returns the time allowed in addition to `timeout` for a server-side copy of `bytes` bytes.
pub(crate) fn copy_extra_timeout(bytes: u64) -> Duration {
    Duration::from_secs(bytes / COPY_RATE)
}

/// Converts a copy error to `Stale` if it means that the source was changed or removed.
pub(super) fn map_copy_error(e: Error) -> Error {
    let gone = e.is(Kind::Stale) || (e.is(Kind::NotFound) && e.context("code") == Some("NoSuchKey"));
    if gone { Error::new(Kind::Stale, GONE).caused_by(e) } else { e }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_of_uploads_is_parsed() {
        let mut page = UploadsPage::default();
        let p = |names: &[&str]| names.iter().map(|n| n.to_string()).collect::<Vec<_>>();
        for (path, value) in [
            (&["R", "EncodingType"][..], "url"),
            (&["R", "Upload", "Key"], "a%2Fb+c"),
            (&["R", "Upload", "UploadId"], "u1"),
            (&["R", "Upload", "Initiated"], "2026-01-01T00:00:01.000Z"),
            (&["R", "Upload"], ""),
            (&["R", "Upload", "Key"], "d/"),
            (&["R", "Upload", "UploadId"], "u2"),
            (&["R", "Upload"], ""),
            (&["R", "IsTruncated"], "true"),
            (&["R", "NextKeyMarker"], "d/"),
            (&["R", "NextUploadIdMarker"], "u2"),
        ] {
            page.end(&p(path), value.to_string());
        }
        let page = page.finish().expect("page");
        let seen: Vec<_> = page.uploads.iter().map(|u| (&u.locator[..], u.id.0.as_str(), u.begun.secs)).collect();
        assert_eq!(seen, [(&b"a/b c"[..], "u1", 1_767_225_601), (b"d/", "u2", 0)]);
        assert_eq!(page.next, Some((b"d/".to_vec(), "u2".to_string())));
        assert!(UploadsPage { truncated: true, ..UploadsPage::default() }.finish().is_err());
    }
}
