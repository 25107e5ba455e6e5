//! Detects which write preconditions a store really enforces.
//!
//! Some S3-compatible servers silently ignore `If-None-Match` and `If-Match` on writes. Others
//! enforce them for PUT but not when completing an upload. Versioned OSS buckets ignore
//! forbid-overwrite. Some servers (moto) ignore the source version of a copy, which makes it unsafe
//! to assemble files from copied parts. MinIO ignores `If-Match` if the object has been removed.
//!
//! A store that imitates OSS may treat an append as an overwrite. A versioned OSS bucket can
//! append, but cannot copy the result, so such files could not be renamed.
//!
//! The probe runs once, when a conditional change, a copy or `limits` first needs its result. It
//! uses temporary keys and removes them afterwards. Amazon's own endpoints enforce everything and
//! are not probed. If the server rejects a header, that precondition counts as unsupported. If we
//! may not write or delete the key, all preconditions do.

use super::client::{Dialect, StoreRequest};
use super::put::{Headers, if_match, map_condition_error};
use super::version::Version;
use super::{ObjectBackend, document};
use crate::objects::{Condition, Metadata, NativeRename, ObjectLimits, UploadId, is_forbidden};
use crate::outgoing::{AFTER_BREAK, is_break};
use bytes::Bytes;
use efc_common::{Error, Kind, Result, Retry};
use futures::future::{join_all, try_join_all};
use futures::join;
use http::header::{self, HeaderName, HeaderValue};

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
    /// Whether the store appends, and verifies the position.
    pub(super) append: bool,
    /// What the store renames itself.
    pub(super) rename: NativeRename,
    /// Whether the probe was left out, so that the store may enforce more than this says.
    pub(super) is_untested: bool,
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
            metadata_bytes_max: self.client.dialect.pick(2 << 10, 8 << 10),
            takes_any_key: true,
            part_bytes_min: self.client.dialect.pick(5 << 20, 100 << 10),
            parts_max: 10_000,
            copy_bytes_max: super::copy::SINGLE_BYTES_MAX,
            append: conditions.append,
            rename: conditions.rename,
            compose: conditions.source,
            has_deleted: !conditions.is_untested && !self.client.is_amazon(),
            conditional: conditions.absent,
            conditional_version: conditions.version,
            overlooks_removal: conditions.version && !conditions.removal,
        })
    }

    /// Returns the preconditions that the store enforces, probing on first use.
    pub(super) async fn conditions(&self) -> Result<Conditions> {
        self.conditions.get_or_try_init(|| self.probe()).await.copied()
    }

    async fn probe(&self) -> Result<Conditions> {
        if self.client.is_amazon() {
            return Ok(Conditions {
                absent: true,
                version: true,
                removal: true,
                source: true,
                ..Conditions::default()
            });
        }
        let mut key = self.path.to_vec();
        key.extend_from_slice(format!(".efc/probe-{:016x}", rand::random::<u64>()).as_bytes());
        let locator = Bytes::from(key);
        let removed = Bytes::from([&locator[..], b"-removed"].concat());
        let delete_both = || async {
            let (one, other) = join!(resent(|| self.delete_one(&locator)), resent(|| self.delete_one(&removed)));
            one.and(other)
        };
        match delete_both().await {
            Err(e) if e.retry() == Retry::Later => return Err(e),
            Err(e) if is_forbidden(&e) || e.is(Kind::NotPermitted) || e.is(Kind::Unsupported) => {
                tracing::info!(error = %e, "not probing conditional writes, because the probe's objects would stay");
                return Ok(Conditions { is_untested: true, ..Conditions::default() });
            }
            _ => {}
        }
        let mut uploads = Vec::new();
        let (found, rename) =
            join!(self.try_conditions([&locator, &removed], &mut uploads), self.probe_rename(&locator));
        let found = found.and_then(|found| Ok(Conditions { rename: rename?, ..found }));
        // Clean up regardless of the result. A failed cleanup leaves only a few bytes, so a warning
        // is enough.
        let aborts = join_all(uploads.iter().map(|upload| resent(|| self.abort_upload(&locator, upload))));
        if let (_, Err(e)) = join!(aborts, delete_both()) {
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

    /// A mount's first change waits for the probe, so requests that cannot disturb each other are
    /// sent together.
    async fn try_conditions(&self, [locator, removed]: [&Bytes; 2], uploads: &mut Vec<UploadId>) -> Result<Conditions> {
        let body = [Bytes::from_static(BODY)];
        let metadata = Metadata::default();
        let is_s3 = self.client.dialect == Dialect::S3;
        let other = Condition::Version(Bytes::new());
        let put = |headers: Headers| {
            let body = &body;
            resent(move || self.client.put_raw(locator, headers.clone(), body))
        };
        let begin = |_| resent(|| self.begin_upload(locator, &metadata));
        let (first, begun) = join!(put(Vec::new()), join_all((0..2 + usize::from(is_s3)).map(begin)));
        uploads.extend(begun.iter().flatten().cloned());
        let first = first?;
        let ids = begun.into_iter().collect::<Result<Vec<_>>>()?;
        let known: Headers = first.get(header::ETAG).map(|etag| (header::IF_MATCH, etag.clone())).into_iter().collect();
        // A store that also rejects the correct ETag does not support the precondition.
        let accepts_known = async { Ok::<_, Error>(is_s3 && !refuses(put(known.clone()).await, &other)?) };

        let version = Version { size: BODY.len() as u64, mtime_secs: 0, etag: OTHER_ETAG.to_vec() };
        let copied = resent(|| self.copy_part_raw(locator, &ids[0], 1, locator, &version, 0..version.size));
        let parts =
            try_join_all(ids[1..].iter().map(|id| resent(|| self.upload_part(locator, id, 1, body.to_vec().into()))));
        let (accepts_known, copied, parts) = join!(accepts_known, copied, parts);
        let accepts_known = accepts_known?;
        let source = refuses(copied, &other)?;
        let parts = parts?;

        let enforces = |n: usize, header: (HeaderName, HeaderValue), condition: Condition| {
            let id = &ids[n + 1];
            let parts = &parts[n..=n];
            let put = &put;
            async move {
                let completed = resent(|| self.complete_raw(locator, id, parts, vec![header.clone()]));
                let (written, completed) = join!(put(vec![header.clone()]), completed);
                Ok::<_, Error>(refuses(written, &condition)? && refuses(completed, &condition)?)
            }
        };
        let wrong = if_match(header::IF_MATCH, OTHER_ETAG)?;
        let version = async { Ok::<_, Error>(accepts_known && enforces(1, wrong, other.clone()).await?) };
        let revive = || self.client.put_raw(removed, known.clone(), &body);
        let removal = async { Ok::<_, Error>(accepts_known && refuses(resent(revive).await, &other)?) };
        let absent = enforces(0, self.client.absent_header(), Condition::Absent);
        let (absent, version, removal) = join!(absent, version, removal);
        let mut found = Conditions { absent: absent?, version: version?, source, ..Conditions::default() };
        found.removal = found.version && removal?;
        if !is_s3 && found.absent {
            found.append = match self.try_append(locator).await {
                Err(e) if e.retry() == Retry::Never => false,
                appends => appends?,
            };
        }
        Ok(found)
    }

    async fn try_append(&self, locator: &Bytes) -> Result<bool> {
        let metadata = Metadata::default();
        let length = BODY.len() as u64;
        let append = |at| {
            let metadata = &metadata;
            resent(move || self.append_object(locator, at, vec![Bytes::from_static(BODY)], metadata))
        };
        resent(|| self.delete_one(locator)).await?;
        append(0).await?;
        append(length).await?;
        let (again, found) = join!(append(length), resent(|| self.head_object(locator)));
        let node = found?.0;
        let copy = Bytes::from([&locator[..], b"-copy"].concat());
        // Renames need a copy, and some versions of OSS refuse it for an appendable object.
        let headers = self.source_headers(locator, &Version::decode(&node.version)?)?;
        let call = StoreRequest { headers, ..StoreRequest::new(http::Method::PUT, &copy) };
        document::fields(&self.client, resent(|| self.client.send(&call)).await?, "CopyObjectResult").await?;
        resent(|| self.delete_one(&copy)).await?;
        Ok(refuses(again, &Condition::Any)? && node.attr.size == 2 * length)
    }
}

/// Sends a request again on a new connection if its connection breaks, where the retry layer would
/// repeat the whole probe. Every request of the probe may take effect twice.
pub(super) async fn resent<T, C: Future<Output = Result<T>>>(request: impl Fn() -> C) -> Result<T> {
    match request().await {
        Err(e) if is_break(&e) => {}
        answer => return answer,
    }
    AFTER_BREAK.scope(true, request()).await
}

/// Returns whether the request failed because of its precondition. A rejection of the header itself
/// counts as `false`.
fn refuses<T>(result: Result<T>, condition: &Condition) -> Result<bool> {
    match result.map_err(|e| map_condition_error(e, condition)) {
        Ok(_) => Ok(false),
        Err(e) if e.is(Kind::Conflict) => Ok(true),
        Err(e) if e.retry() == Retry::Later => Err(e),
        // The store had completed the upload before the connection broke.
        Err(e) if e.context("code") == Some("NoSuchUpload") => Ok(false),
        Err(e) if e.is(Kind::Unsupported) || e.is(Kind::Invalid) => Ok(false),
        Err(e) => Err(Error::new(e.kind(), "probing conditional writes failed").caused_by(e)),
    }
}
