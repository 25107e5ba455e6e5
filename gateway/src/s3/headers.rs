//! The headers that are stored with a file, and those that make a request conditional.

use super::tags;
use crate::files::{Attributes, CHECKSUM, Expected, MTIME, Status, TAGS};
use efc_common::node::Time;
use http::{HeaderMap, HeaderName, HeaderValue};
use s3s::dto::{ETag, ETagCondition, Owner, Timestamp};
use s3s::{S3Result, s3_error};
use std::time::{Duration, UNIX_EPOCH};

const STORED: [&str; 6] =
    ["content-type", "cache-control", "content-disposition", "content-encoding", "content-language", "expires"];
const USER: &str = "x-amz-meta-";
const DEFAULT_TYPE: &str = "application/octet-stream";
/// The end of the year 9999, after which S3 has no times.
const SECS_MAX: i64 = 253_402_300_799;

fn is_stored(name: &str) -> bool {
    STORED.contains(&name) || name.starts_with(USER)
}

/// Returns the headers of an upload that are worth storing.
pub(super) fn to_store(headers: &HeaderMap) -> Attributes {
    let kept =
        headers.iter().filter(|(name, _)| is_stored(name.as_str()) || *name == TAGS).filter_map(|(name, value)| {
            let value = String::from_utf8_lossy(value.as_bytes()).into_owned();
            match name.as_str() {
                TAGS if value.is_empty() => None,
                "content-type" if value == DEFAULT_TYPE => None,
                "content-encoding" => {
                    let codings =
                        Vec::from_iter(value.split(',').map(str::trim).filter(|coding| *coding != "aws-chunked"));
                    (!codings.is_empty()).then(|| (name.to_string(), codings.join(", ")))
                }
                _ => Some((name.to_string(), value)),
            }
        });
    kept.collect()
}

/// Returns the time that an uploader wants its file to have.
pub(super) fn mtime(attributes: &Attributes) -> Option<Time> {
    let text = attributes.get(MTIME)?;
    let (secs, fraction) = text.split_once('.').unwrap_or((text, ""));
    let secs = secs.parse().ok().filter(|secs| (0..=SECS_MAX).contains(secs))?;
    let nanos = format!("{fraction:0<9}").get(..9)?.parse().ok()?;
    Some(Time { secs, nanos })
}

/// Returns the stored headers of a file, and its checksums if the client `wants_sums`. The file's
/// own time replaces a stored one.
pub(super) fn stored(mut attributes: Attributes, status: &Status, wants_sums: bool) -> HeaderMap {
    let Time { secs, nanos } = status.attr.mtime;
    if !status.is_dir && mtime(&attributes).is_some_and(|time| time != status.attr.mtime) {
        attributes.insert(MTIME.into(), format!("{secs}.{nanos:09}"));
    }
    attributes.entry("content-type".into()).or_insert(DEFAULT_TYPE.into());
    let tags = attributes.get(TAGS).map_or(0, |text| tags::decode(text).len());
    // Whoever can write the file can also write its extended attribute.
    attributes.retain(|name, _| is_stored(name) || wants_sums && name.starts_with(CHECKSUM));
    attributes.extend((tags > 0).then(|| ("x-amz-tagging-count".into(), tags.to_string())));
    encode(attributes)
}

pub(super) fn encode(attributes: Attributes) -> HeaderMap {
    let header =
        |(name, value): (String, String)| Some((HeaderName::try_from(name).ok()?, HeaderValue::try_from(value).ok()?));
    attributes.into_iter().filter_map(header).collect()
}

/// Returns a time in whole seconds, as HTTP has them.
pub(super) fn timestamp(time: Time) -> Timestamp {
    (UNIX_EPOCH + Duration::from_secs(time.secs.clamp(0, SECS_MAX).unsigned_abs())).into()
}

/// Names a POSIX user as the owner of an object.
pub(super) fn owner(uid: u32) -> Option<Owner> {
    Some(Owner { id: Some(uid.to_string()), display_name: Some(uid.to_string()) })
}

pub(super) fn etag(status: &Status) -> Option<ETag> {
    Some(ETag::Strong(status.etag.clone()))
}

/// The conditions of a read.
pub(super) struct ReadConditions<'a> {
    pub(super) if_match: &'a Option<ETagCondition>,
    pub(super) if_none_match: &'a Option<ETagCondition>,
    pub(super) if_modified_since: &'a Option<Timestamp>,
    pub(super) if_unmodified_since: &'a Option<Timestamp>,
}

impl ReadConditions<'_> {
    pub(super) const NONE: Self =
        ReadConditions { if_match: &None, if_none_match: &None, if_modified_since: &None, if_unmodified_since: &None };

    /// Evaluates them in the order of RFC 9110, section 13.2.2.
    pub(super) fn check(&self, status: &Status) -> S3Result<()> {
        let matches = |wanted: &ETagCondition| wanted.as_etag().is_none_or(|etag| etag.value() == status.etag);
        let is_older = |since: &Timestamp| timestamp(status.last_modified()) <= *since;
        if self.if_match.as_ref().map(matches).or(self.if_unmodified_since.as_ref().map(is_older)) == Some(false) {
            return Err(s3_error!(PreconditionFailed, "the file has changed"));
        }
        if self.if_none_match.as_ref().map(matches).or(self.if_modified_since.as_ref().map(is_older)) == Some(true) {
            let mut unchanged = s3_error!(NotModified, "Not Modified");
            let etag = etag(status).and_then(|etag| etag.to_http_header().ok());
            unchanged.set_headers(etag.map(|etag| (http::header::ETAG, etag)).into_iter().collect());
            return Err(unchanged);
        }
        Ok(())
    }
}

/// Returns what a write with these conditions may replace.
pub(super) fn expected(if_match: &Option<ETagCondition>, if_none_match: &Option<ETagCondition>) -> S3Result<Expected> {
    match (if_match, if_none_match) {
        (None, None) => Ok(Expected::Anything),
        (None, Some(ETagCondition::Any)) => Ok(Expected::Nothing),
        (None, Some(ETagCondition::ETag(etag))) => Ok(Expected::Other(etag.value().into())),
        (Some(wanted), None) => Ok(Expected::File(wanted.as_etag().map(|etag| etag.value().into()))),
        _ => Err(s3_error!(NotImplemented, "a write takes either If-Match or If-None-Match")),
    }
}
