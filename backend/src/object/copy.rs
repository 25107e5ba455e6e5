//! Server-side copies of objects.
//!
//! An object up to [`SINGLE_BYTES_MAX`] is copied with one request. A larger object is copied with
//! a multipart upload whose parts the store copies itself.
//!
//! [`by_parts`] accepts any [`Objects`], so that the wrapper that retries requests can pass itself
//! in. A transient failure then repeats one part instead of the whole copy.

use super::ObjectBackend;
use super::client::{Dialect, StoreRequest};
use super::multipart::{copy_extra_timeout, map_copy_error};
use super::version::{Version, key_of};
use super::{document, metadata};
use crate::objects::{Condition, Metadata, Objects};
use crate::upload::{CONCURRENT_COPIES, PART_BYTES_MIN, Parts, Upload};
use bytes::Bytes;
use efc_common::node::Node;
use efc_common::{Kind, Result};
use http::Method;
use http::header::{HeaderName, HeaderValue};
use reqsign_core::time::Timestamp;
use std::sync::atomic::Ordering::Relaxed;

/// The largest object that is copied with one request. This is OSS's limit. S3 allows five times as
/// much, but would take minutes to respond.
pub(crate) const SINGLE_BYTES_MAX: u64 = 1 << 30;
/// The default size of a copied part.
pub(crate) const PART_BYTES: u64 = 512 << 20;
/// The errors with which stores refuse a conditional copy.
const REFUSALS: [Kind; 3] = [Kind::Stale, Kind::Unsupported, Kind::Invalid];

/// Extracts the object's size from an encoded version.
pub(crate) fn size_of(version: &Bytes) -> Result<u64> {
    Ok(Version::decode(version)?.size)
}

impl ObjectBackend {
    /// Implements [`crate::objects::Objects::copy`] with a single CopyObject request.
    pub(super) async fn copy_object(
        &self,
        source: &Bytes,
        version: &Bytes,
        target: &Bytes,
        m: Option<&Metadata>,
        condition: &Condition,
    ) -> Result<Node> {
        let wanted = Version::decode(version)?;
        let dialect = self.client.dialect;
        let mut headers = self.source_headers(source, &wanted)?;
        let directive = HeaderName::from_static(dialect.pick("x-amz-metadata-directive", "x-oss-metadata-directive"));
        match m {
            Some(m) => {
                self.check_source(source, version).await?;
                headers.push((directive, HeaderValue::from_static("REPLACE")));
                headers.extend(self.client.metadata_headers(target, m)?);
            }
            None => {
                // The store copies all metadata except storage settings, such as the storage class
                // and encryption.
                let kept = self.source_metadata(source, version).await?;
                headers.push((directive, HeaderValue::from_static("COPY")));
                headers.extend(metadata::store_headers(dialect, &kept)?);
            }
        }
        self.check(target, condition).await?;
        let key = key_of(target)?;
        let extra_timeout = copy_extra_timeout(wanted.size);
        let mut call = StoreRequest::new(Method::PUT, key);
        call.headers = self.client.with_defaults(key, headers);
        call.extra_timeout = extra_timeout;
        // The HEAD above misses a writer that comes while the copy is in flight.
        let is_guarded = *condition == Condition::Absent && !self.rejects_copy_condition.load(Relaxed);
        if is_guarded {
            call.headers.push(self.client.absent_header());
        }
        let answer = match self.client.send(&call).await {
            // A failed condition, a replaced source and a store that does not know the header all
            // end here. Another HEAD and a copy without the header tell them apart.
            Err(e) if is_guarded && dialect == Dialect::S3 && REFUSALS.contains(&e.kind()) => {
                self.check(target, condition).await?;
                call.headers.pop();
                let answer = self.client.send(&call).await;
                self.rejects_copy_condition.fetch_or(answer.is_ok() && !e.is(Kind::Stale), Relaxed);
                answer
            }
            answer => answer,
        };
        let answer = answer.map_err(map_copy_error)?;
        let (mut head, fields) =
            document::fields(&self.client, answer, "CopyObjectResult").await.map_err(map_copy_error)?;
        let time = fields.get("LastModified").and_then(|t| t.trim().parse::<Timestamp>().ok());
        if let Some(value) = time.and_then(|t| http_date(t.as_second())) {
            head.insert(http::header::LAST_MODIFIED, value);
        }
        self.written(target, &head, fields.get("ETag").map(String::as_str), wanted.size).await
    }
}

pub(super) fn http_date(secs: i64) -> Option<HeaderValue> {
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(u64::try_from(secs).ok()?);
    HeaderValue::from_str(&httpdate::fmt_http_date(time)).ok()
}

/// Copies an object in parts of `part_bytes`. See [`Parts::new`].
///
/// # Errors
/// Fails in the same cases as [`Objects::copy`], and then aborts the upload.
pub async fn by_parts(
    objects: &dyn Objects,
    source: (&Bytes, &Bytes),
    target: &Bytes,
    m: Option<&Metadata>,
    condition: &Condition,
    part_bytes: u64,
) -> Result<Node> {
    let size = size_of(source.1)?;
    let found;
    let m = match m {
        Some(m) => m,
        None => {
            // This HEAD does not need to check the version, because each part copy does.
            let (_, mut kept) = objects.head(source.0).await?;
            kept.keep_tags_of(source.0);
            found = kept;
            &found
        }
    };
    // The parts of a link pass through memory.
    let part_bytes = if Version::decode(source.1)?.is_link() { PART_BYTES_MIN } else { part_bytes };
    let parts = Parts::new(size, part_bytes);
    let upload = Upload { objects, locator: target, metadata: m, condition, parts, concurrency: CONCURRENT_COPIES };
    let copy = |id, number, range| async move { objects.part_copy(target, &id, number, source, range).await };
    Ok(upload.run(copy).await?.0)
}
