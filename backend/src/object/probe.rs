//! Detects which write preconditions a store really enforces.
//!
//! Some S3-compatible servers silently ignore `If-None-Match` and `If-Match` on writes. Others
//! enforce them for PUT but not when completing an upload. Versioned OSS buckets ignore
//! forbid-overwrite. Some servers (moto) ignore the source version of a copy, which makes it unsafe
//! to assemble files from copied parts. MinIO ignores `If-Match` if the object has been removed.
//!
//! The probe runs once, when a conditional change, a copy or `limits` first needs its result. It
//! uses a temporary key and removes it afterwards. Amazon's own endpoints enforce everything and
//! are not probed. If the server rejects a header, that precondition counts as unsupported. If we
//! may not write the key, all preconditions do.

use super::ObjectBackend;
use super::client::Dialect;
use super::put::{Headers, if_match, map_condition_error};
use super::route::{AFTER_BREAK, is_break};
use super::version::Version;
use crate::objects::{Condition, Metadata, ObjectLimits, UploadId, UploadedPart};
use bytes::Bytes;
use efc_common::{Error, Kind, Result, Retry};
use http::header;

/// The preconditions that the store enforces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Conditions {
    /// Whether the store enforces [`Condition::Absent`].
    pub(super) absent: bool,
    /// Whether the store enforces [`Condition::Version`].
    pub(super) version: bool,
    /// Whether [`Condition::Version`] also fails if the object has been removed.
    pub(super) removal: bool,
    /// Whether the store verifies the version of a copy's source.
    pub(super) source: bool,
}

/// The content of the temporary object.
const BODY: &[u8] = b"probe";
/// An ETag that no object has.
const OTHER_ETAG: &[u8] = b"00000000000000000000000000000000";

impl ObjectBackend {
    /// See [`crate::objects::Objects::limits`].
    pub(super) async fn object_limits(&self) -> Result<ObjectLimits> {
        let conditions = self.conditions().await?;
        Ok(ObjectLimits {
            part_bytes_min: self.client.dialect.pick(5 << 20, 100 << 10),
            part_bytes_max: 5 << 30,
            parts_max: 10_000,
            append: self.client.dialect == Dialect::Oss,
            compose: conditions.source,
            conditional: conditions.absent,
            conditional_version: conditions.version,
        })
    }

    /// Returns the preconditions that the store enforces, probing on first use.
    pub(super) async fn conditions(&self) -> Result<Conditions> {
        self.conditions.get_or_try_init(|| self.probe()).await.copied()
    }

    async fn probe(&self) -> Result<Conditions> {
        if self.client.is_amazon() {
            return Ok(Conditions { absent: true, version: true, removal: true, source: true });
        }
        let mut key = self.path.to_vec();
        key.extend_from_slice(format!(".efc/probe-{:016x}", rand::random::<u64>()).as_bytes());
        let locator = Bytes::from(key);
        let mut uploads = Vec::new();
        let found = self.try_conditions(&locator, &mut uploads).await;
        // Clean up regardless of the result. A failed cleanup leaves only a few bytes, so a warning
        // is enough.
        for upload in &uploads {
            let _ = resent(|| self.abort_upload(&locator, upload)).await;
        }
        if let Err(e) = resent(|| self.delete_one(&locator)).await {
            tracing::warn!(key = %locator.escape_ascii(), error = %e, "failed to remove the object used to \
                probe conditional writes");
        }
        match found {
            Err(e)
                if e.retry() == Retry::Never
                    && matches!(e.kind(), Kind::PermissionDenied | Kind::Unsupported | Kind::Invalid) =>
            {
                tracing::warn!(error = %e, "failed to probe conditional writes; checking preconditions with \
                    HEAD before each change");
                Ok(Conditions::default())
            }
            found => found.inspect(|c| tracing::debug!(absent = c.absent, version = c.version, "conditional writes")),
        }
    }

    async fn try_conditions(&self, locator: &Bytes, uploads: &mut Vec<UploadId>) -> Result<Conditions> {
        let body = [Bytes::from_static(BODY)];
        let other = Condition::Version(Bytes::new());
        let put = |headers: Headers| {
            let body = &body;
            resent(move || self.client.put_raw(locator, headers.clone(), body))
        };
        let first = put(Vec::new()).await?;
        let again = put(vec![self.client.absent_header()]).await;
        let mut found = Conditions {
            absent: refuses(again.map_err(|e| map_condition_error(e, &Condition::Absent)))?,
            ..Conditions::default()
        };
        if self.client.dialect == Dialect::S3 {
            let wrong = put(vec![if_match(header::IF_MATCH, OTHER_ETAG)?]).await;
            found.version = refuses(wrong.map_err(|e| map_condition_error(e, &other)))?;
        }
        let known: Headers = first.get(header::ETAG).map(|etag| (header::IF_MATCH, etag.clone())).into_iter().collect();
        if found.version {
            // A store that also rejects the correct ETag does not support the precondition.
            found.version = !refuses(put(known.clone()).await.map_err(|e| map_condition_error(e, &other)))?;
        }
        let id = self.trial_upload(locator, uploads).await?.0;
        let version = Version { size: BODY.len() as u64, mtime_secs: 0, etag: OTHER_ETAG.to_vec() };
        let copied = resent(|| self.copy_part_raw(locator, &id, 1, (locator, &version), 0..version.size)).await;
        found.source = refuses(copied.map_err(|e| map_condition_error(e, &other)))?;
        for (honoured, header) in [
            (&mut found.absent, self.client.absent_header()),
            (&mut found.version, if_match(header::IF_MATCH, OTHER_ETAG)?),
        ] {
            if *honoured {
                let (id, part) = self.trial_upload(locator, uploads).await?;
                let parts = [part];
                let done = resent(|| self.complete_raw(locator, &id, &parts, vec![header.clone()])).await;
                *honoured = refuses(done.map_err(|e| map_condition_error(e, &other)))?;
            }
        }
        if found.version && resent(|| self.delete_one(locator)).await.is_ok() {
            found.removal = refuses(put(known).await.map_err(|e| map_condition_error(e, &other)))?;
        }
        Ok(found)
    }

    /// Starts an upload with one part, and adds its id to `uploads` for cleanup.
    async fn trial_upload(&self, locator: &Bytes, uploads: &mut Vec<UploadId>) -> Result<(UploadId, UploadedPart)> {
        let (metadata, body) = (Metadata::default(), [Bytes::from_static(BODY)]);
        let id = resent(|| self.begin_upload(locator, &metadata)).await?;
        uploads.push(id.clone());
        let part = resent(|| self.upload_part(locator, &id, 1, &body)).await?;
        Ok((id, part))
    }
}

/// Sends a request again on a new connection if its connection breaks, where the retry layer would
/// repeat the whole probe. Every request of the probe may take effect twice.
async fn resent<T, C: Future<Output = Result<T>>>(request: impl Fn() -> C) -> Result<T> {
    match request().await {
        Err(e) if is_break(&e) => {}
        answer => return answer,
    }
    AFTER_BREAK.scope(true, request()).await
}

/// Returns whether the request failed because of its precondition. A rejection of the header itself
/// counts as `false`.
fn refuses<T>(result: Result<T>) -> Result<bool> {
    match result {
        Ok(_) => Ok(false),
        Err(e) if e.is(Kind::Conflict) => Ok(true),
        Err(e) if e.retry() == Retry::Later => Err(e),
        // The store had completed the upload before the connection broke.
        Err(e) if e.context("code") == Some("NoSuchUpload") => Ok(false),
        Err(e) if e.is(Kind::Unsupported) || e.is(Kind::Invalid) => Ok(false),
        Err(e) => Err(Error::new(e.kind(), "probing conditional writes failed").caused_by(e)),
    }
}
