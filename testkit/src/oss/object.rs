//! Handlers for operations on a single object: GET, HEAD, PUT, DELETE, append, copy, symlinks and
//! tags.

use super::Dialect;
use super::error::ApiError;
use super::request::{HandlerResult, Req};
use super::store::{Bucket, BucketQuirk, Buckets, Object, ObjectKind};
use super::{Reply, bucket, bucket_mut};
use crate::sign::{encode, http_date, parse_date};
use crate::xml::Xml;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use md5::{Digest, Md5};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

/// The standard headers that a PUT stores and every GET returns.
const KEPT_HEADERS: &[&str] =
    &["content-type", "cache-control", "content-disposition", "content-encoding", "content-language", "expires"];

/// Returns whether a header selects the storage class or encryption. Copies do not inherit these
/// headers.
fn is_storage_header(dialect: Dialect, name: &str) -> bool {
    name == dialect.header("storage-class") || name.starts_with(&dialect.header("server-side-encryption"))
}

/// Returns the request headers that are stored with the object.
pub(super) fn kept_headers(req: &Req) -> BTreeMap<String, String> {
    let meta = req.dialect.header("meta-");
    let is_kept = |n: &str| KEPT_HEADERS.contains(&n) || n.starts_with(&meta) || is_storage_header(req.dialect, n);
    let mut kept: BTreeMap<String, String> =
        req.headers.iter().filter(|(n, _)| is_kept(n)).map(|(n, v)| (n.clone(), v.clone())).collect();
    if kept.get("content-encoding").is_some_and(|v| v == "aws-chunked") {
        kept.remove("content-encoding");
    }
    let default = match req.dialect {
        Dialect::Oss => "application/octet-stream",
        Dialect::S3 => "binary/octet-stream",
    };
    kept.entry("content-type".into()).or_insert_with(|| default.into());
    kept
}

/// Checks the total size of the user metadata. S3 allows 2 KiB and OSS allows 8 KiB.
///
/// # Errors
/// Fails with `MetadataTooLarge` on S3 and `InvalidArgument` on OSS.
pub(super) fn check_metadata(req: &Req) -> Result<(), ApiError> {
    let meta = req.dialect.header("meta-");
    let size: usize = req.headers.iter().filter_map(|(n, v)| Some(n.strip_prefix(&meta)?.len() + v.len())).sum();
    match req.dialect {
        Dialect::S3 if size > 2 << 10 => Err(ApiError::new(
            400,
            "MetadataTooLarge",
            "Your metadata headers exceed the maximum allowed metadata size.",
        )),
        Dialect::Oss if size > 8 << 10 => Err(ApiError::invalid_argument("The user metadata is larger than 8 KB.")),
        _ => Ok(()),
    }
}

/// Rejects changes to an object that is under retention.
///
/// # Errors
/// Fails with `AccessDenied` on S3 (Object Lock) and `FileImmutable` on OSS.
pub(super) fn check_lock(dialect: Dialect, bucket: &Bucket, key: &[u8]) -> Result<(), ApiError> {
    match dialect {
        _ if !bucket.locked.contains(key) => Ok(()),
        Dialect::S3 => Err(ApiError::access_denied("Access Denied because object protected by object lock.")),
        Dialect::Oss => Err(ApiError::new(409, "FileImmutable", "The object you specified is immutable.")),
    }
}

/// Requires a checksum for uploads to a bucket with default retention, as S3 does.
pub(super) fn check_retention(req: &Req, bucket: &Bucket) -> Result<(), ApiError> {
    let has_checksum = req.headers.iter().any(|(n, _)| n == "content-md5" || n.starts_with("x-amz-checksum-"));
    if req.dialect == Dialect::Oss || !bucket.quirks.contains(&BucketQuirk::Retained) || has_checksum {
        return Ok(());
    }
    let message = "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with Object Lock \
        parameters";
    Err(ApiError::new(400, "InvalidRequest", message))
}

/// Rejects a body that does not match its Content-MD5.
pub(super) fn check_md5(req: &Req) -> Result<(), ApiError> {
    match req.header("content-md5") {
        Some(want) if BASE64_STANDARD.encode(Md5::digest(&req.body)) != want => {
            Err(ApiError::new(400, "InvalidDigest", "The Content-MD5 you specified did not match what was received."))
        }
        _ => Ok(()),
    }
}

/// Checks retention and the request's conditions for overwriting `key`. OSS ignores
/// `forbid-overwrite` in a versioned bucket, where a write only adds a version.
pub(super) fn check_overwrite(req: &Req, bucket: &Bucket, key: &[u8]) -> Result<(), ApiError> {
    check_lock(req.dialect, bucket, key)?;
    if bucket.quirks.contains(&BucketQuirk::Versioned) && req.dialect == Dialect::Oss {
        return Ok(());
    }
    let existing = bucket.objects.get(key);
    if existing.is_some() && req.vendor_header("forbid-overwrite") == Some("true") && req.dialect == Dialect::Oss {
        let message = "The object you specified already exists and can not be overwritten.";
        return Err(ApiError::new(409, "FileAlreadyExists", message));
    }
    if req.dialect == Dialect::S3 {
        if existing.is_some() && req.header("if-none-match") == Some("*") {
            return Err(ApiError::precondition_failed("If-None-Match"));
        }
        match (req.header("if-match"), existing) {
            (Some(_), None) if bucket.quirks.contains(&BucketQuirk::OverlooksRemoval) => {}
            (Some(_), None) => return Err(ApiError::no_such_key(key)),
            (Some(v), Some(o)) if !etag_listed(v, &o.etag) => return Err(ApiError::precondition_failed("If-Match")),
            _ => {}
        }
    }
    Ok(())
}

fn etag_listed(list: &str, etag: &str) -> bool {
    list.split(',').any(|t| t.trim() == "*" || t.trim().trim_matches('"') == etag)
}

/// Evaluates the conditional headers of a read, and returns a 304 reply if the object is not
/// modified. A `prefix` such as `x-oss-copy-source-` selects the conditions on a copy's source.
fn check_conditions(req: &Req, prefix: &str, object: &Object) -> Result<Option<Reply>, ApiError> {
    let header = |name: &str| req.header(&format!("{prefix}{name}"));
    let modified = object.modified.duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs() as i64);
    let not_modified = || {
        Reply::new(304)
            .header("etag", format!("\"{}\"", object.etag))
            .header("last-modified", http_date(object.modified))
    };
    if header("if-match").is_some_and(|v| !etag_listed(v, &object.etag)) {
        return Err(ApiError::precondition_failed("If-Match"));
    }
    if header("if-match").is_none() && header("if-unmodified-since").and_then(parse_date).is_some_and(|t| modified > t)
    {
        return Err(ApiError::precondition_failed("If-Unmodified-Since"));
    }
    if let Some(v) = header("if-none-match") {
        return Ok(etag_listed(v, &object.etag).then(not_modified));
    }
    Ok(header("if-modified-since").and_then(parse_date).is_some_and(|t| modified <= t).then(not_modified))
}

/// Looks up a key, following at most one symlink. Also returns whether it followed one.
fn resolve<'a>(bucket: &'a Bucket, key: &[u8]) -> Result<(&'a Arc<Object>, bool), ApiError> {
    let object = bucket.objects.get(key).ok_or_else(|| ApiError::no_such_key(key))?;
    let Some(target) = &object.target else { return Ok((object, false)) };
    let missing = || ApiError::new(404, "SymlinkTargetNotExist", "The symlink target object does not exist.");
    let found = bucket.objects.get(target).ok_or_else(missing)?;
    if found.target.is_some() {
        return Err(ApiError::new(400, "InvalidTargetType", "The symlink's target is a symlink."));
    }
    Ok((found, true))
}

/// The bytes that a `Range` header selects.
#[derive(Debug, PartialEq, Eq)]
enum ResolvedRange {
    Whole,
    Part(u64, u64),
    Unsatisfiable,
}

/// Resolves a `Range` header against an object of `size` bytes.
///
/// S3 follows RFC 9110. OSS only does so with `x-oss-range-behavior: standard`. Otherwise it
/// ignores a range that extends beyond the object, and returns the whole object with status 200.
fn range_of(header: Option<&str>, size: u64, standard: bool) -> ResolvedRange {
    let parsed = || -> Option<(Option<u64>, Option<u64>)> {
        let (first, last) = header?.trim().strip_prefix("bytes=")?.split_once('-')?;
        let number = |s: &str| if s.is_empty() { Some(None) } else { s.parse().ok().map(Some) };
        Some((number(first)?, number(last)?))
    };
    let (start, end) = match parsed() {
        None | Some((None, None)) => return ResolvedRange::Whole,
        Some((Some(first), Some(last))) if last < first => return ResolvedRange::Whole,
        Some((Some(first), last)) => (first, last.map_or(size, |l| l.saturating_add(1))),
        Some((None, Some(suffix))) if standard || suffix <= size => (size.saturating_sub(suffix), size),
        Some((None, Some(_))) => return ResolvedRange::Whole,
    };
    if start >= size {
        return if standard { ResolvedRange::Unsatisfiable } else { ResolvedRange::Whole };
    }
    if end > size && !standard {
        return ResolvedRange::Whole;
    }
    ResolvedRange::Part(start, end.min(size))
}

/// Handles GET and HEAD on an object.
pub(super) fn get(req: &Req, state: &Buckets) -> HandlerResult {
    let (object, linked) = resolve(bucket(state, req)?, &req.key)?;
    if let Some(not_modified) = check_conditions(req, "", object)? {
        return Ok(not_modified);
    }
    let oss = req.dialect == Dialect::Oss;
    let standard = !oss || req.vendor_header("range-behavior") == Some("standard");
    let part = req.number("partNumber")?.filter(|_| !oss && !object.part_ends.is_empty()).map(|number| {
        let end_of =
            |number: u64| number.checked_sub(1).map_or(Some(0), |at| object.part_ends.get(at as usize).copied());
        let range = end_of(number.wrapping_sub(1)).zip(end_of(number));
        range.map_or(ResolvedRange::Unsatisfiable, |(start, end)| ResolvedRange::Part(start, end))
    });
    let is_part = part.is_some();
    let (status, start, end) = match part.unwrap_or_else(|| range_of(req.header("range"), object.size, standard)) {
        ResolvedRange::Whole => (200, 0, object.size),
        ResolvedRange::Part(start, end) => (206, start, end),
        ResolvedRange::Unsatisfiable => {
            let message = "The requested range cannot be satisfied.";
            return Err(
                ApiError::new(416, "InvalidRange", message).header("content-range", format!("bytes */{}", object.size))
            );
        }
    };
    let mut reply = Reply::new(status)
        .header("etag", format!("\"{}\"", object.etag))
        .header("last-modified", http_date(object.modified))
        .header("accept-ranges", "bytes");
    if status == 206 {
        reply = reply.header("content-range", format!("bytes {start}-{}/{}", end - 1, object.size));
    }
    if is_part {
        reply = reply.header("x-amz-mp-parts-count", object.part_ends.len().to_string());
    }
    for (name, value) in &object.headers {
        let wanted = req.param(&format!("response-{name}")).unwrap_or(value);
        reply = reply.header(name, wanted);
    }
    if !object.tags.is_empty() {
        reply = reply.header(&req.dialect.header("tagging-count"), object.tags.len().to_string());
    }
    if oss {
        let kind = if linked { ObjectKind::Symlink } else { object.kind };
        reply = reply.header("x-oss-object-type", kind.name());
        if !object.headers.contains_key("x-oss-storage-class") {
            reply = reply.header("x-oss-storage-class", "Standard");
        }
        reply = reply.header("x-oss-hash-crc64ecma", object.crc64.to_string());
        if object.kind == ObjectKind::Appendable {
            reply = reply.header("x-oss-next-append-position", object.size.to_string());
        }
    }
    Ok(reply.chunks(object.slice(start, end), end - start))
}

/// Handles `HEAD ?objectMeta`, which returns minimal metadata without following symlinks.
pub(super) fn object_meta(req: &Req, state: &Buckets) -> HandlerResult {
    let object = bucket(state, req)?.objects.get(&req.key).ok_or_else(|| ApiError::no_such_key(&req.key))?;
    Ok(Reply::new(200)
        .header("etag", format!("\"{}\"", object.etag))
        .header("last-modified", http_date(object.modified))
        .header("x-oss-hash-crc64ecma", object.crc64.to_string())
        .chunks(object.slice(0, object.size), object.size))
}

fn stored(dialect: Dialect, object: &Object) -> Reply {
    let reply = Reply::new(200).header("etag", format!("\"{}\"", object.etag));
    match dialect {
        Dialect::Oss => reply.header("x-oss-hash-crc64ecma", object.crc64.to_string()),
        Dialect::S3 => reply,
    }
}

/// Handles PUT on an object.
pub(super) fn put(req: &Req, state: &mut Buckets) -> HandlerResult {
    check_md5(req)?;
    check_metadata(req)?;
    let bucket = bucket_mut(state, req)?;
    check_retention(req, bucket)?;
    check_overwrite(req, bucket, &req.key)?;
    let mut object = Object::normal(req.dialect, req.body.clone(), kept_headers(req));
    object.tags = header_tags(req);
    let reply = stored(req.dialect, &object);
    bucket.objects.insert(req.key.clone(), Arc::new(object));
    Ok(reply)
}

/// Handles DELETE on an object. Deleting a missing object succeeds.
pub(super) fn delete(req: &Req, state: &mut Buckets) -> HandlerResult {
    let bucket = bucket_mut(state, req)?;
    check_delete(req.dialect, bucket, &req.key, req.header("if-match"))?;
    bucket.delete(&req.key);
    Ok(Reply::new(204))
}

/// Checks retention and the ETag that a deletion expects. OSS ignores that condition.
pub(super) fn check_delete(dialect: Dialect, bucket: &Bucket, key: &[u8], etag: Option<&str>) -> Result<(), ApiError> {
    check_lock(dialect, bucket, key)?;
    match (etag.filter(|_| dialect == Dialect::S3), bucket.objects.get(key)) {
        (Some(etag), Some(o)) if !etag_listed(etag, &o.etag) => Err(ApiError::precondition_failed("If-Match")),
        _ => Ok(()),
    }
}

/// Handles `POST ?append&position=N`.
pub(super) fn append(req: &Req, state: &mut Buckets) -> HandlerResult {
    if bucket(state, req)?.quirks.contains(&BucketQuirk::AppendOverwrites) {
        return put(req, state);
    }
    let position = req.number("position")?.ok_or_else(|| ApiError::invalid_argument("position is missing."))?;
    check_md5(req)?;
    check_metadata(req)?;
    if position > 0 && req.headers.iter().any(|(n, _)| n.starts_with("x-oss-meta-")) {
        return Err(ApiError::invalid_argument("User metadata can be given to the first append only."));
    }
    let bucket = bucket_mut(state, req)?;
    check_overwrite(req, bucket, &req.key)?;
    let existing = bucket.objects.get(&req.key);
    if existing.is_some_and(|o| o.kind != ObjectKind::Appendable) {
        return Err(ApiError::new(409, "ObjectNotAppendable", "The object is not appendable."));
    }
    let (length, crc64) = existing.map_or((0, 0), |o| (o.size, o.crc64));
    if position != length {
        let message = "Position is not equal to file length.";
        return Err(ApiError::new(409, "PositionNotEqualToLength", message)
            .header("x-oss-next-append-position", length.to_string())
            .header("x-oss-hash-crc64ecma", crc64.to_string()));
    }
    let object = match existing {
        Some(o) => o.appended(req.dialect, req.body.clone()),
        None => {
            let mut fresh = Object::normal(req.dialect, Bytes::new(), kept_headers(req));
            fresh.kind = ObjectKind::Appendable;
            fresh.appended(req.dialect, req.body.clone())
        }
    };
    let reply = stored(req.dialect, &object).header("x-oss-next-append-position", object.size.to_string());
    bucket.objects.insert(req.key.clone(), Arc::new(object));
    Ok(reply)
}

/// Moves an object, or all keys of a directory, to a name that must be free.
pub(super) fn rename(req: &Req, state: &mut Buckets) -> HandlerResult {
    let bucket = bucket_mut(state, req)?;
    if !bucket.quirks.contains(&BucketQuirk::Hierarchical) {
        return Err(ApiError::new(400, "OperationNotSupported", "The bucket has no hierarchical namespace."));
    }
    let source: Vec<u8> = percent_decode_str(req.vendor_header("rename-source").unwrap_or("")).collect();
    let keys_of = |name: &[u8]| -> Vec<Vec<u8>> {
        let is_part = |key: &&Vec<u8>| key.strip_prefix(name).is_some_and(|rest| matches!(rest, [] | [b'/', ..]));
        bucket.objects.keys().filter(is_part).cloned().collect()
    };
    let moved = keys_of(&source);
    if moved.is_empty() {
        return Err(ApiError::new(404, "NoSuchKey", "The source does not exist."));
    }
    if !keys_of(&req.key).is_empty() {
        return Err(ApiError::new(409, "FileAlreadyExists", "The destination exists."));
    }
    for key in moved {
        let object = bucket.objects.remove(&key);
        bucket.objects.extend(object.map(|object| ([&req.key, &key[source.len()..]].concat(), object)));
    }
    Ok(Reply::new(200))
}

/// Returns the source object of a copy after checking the conditions on it.
pub(super) fn copy_source(req: &Req, state: &Buckets) -> Result<Arc<Object>, ApiError> {
    let text = req.vendor_header("copy-source").unwrap_or("");
    let decoded: Vec<u8> = percent_decode_str(text.trim_start_matches('/')).collect();
    let malformed = || ApiError::invalid_argument("The copy source must be /bucket/key.");
    let slash = decoded.iter().position(|b| *b == b'/').ok_or_else(malformed)?;
    let name = String::from_utf8_lossy(&decoded[..slash]);
    let from = state.get(name.as_ref()).ok_or_else(|| ApiError::no_such_bucket(&name))?;
    let (object, _) = resolve(from, &decoded[slash + 1..])?;
    match check_conditions(req, &req.dialect.header("copy-source-"), object)? {
        Some(_) => Err(ApiError::precondition_failed("copy-source")),
        None => Ok(object.clone()),
    }
}

/// Returns the size of the largest object that a single request can copy.
fn copy_max_bytes(dialect: Dialect) -> u64 {
    match dialect {
        Dialect::Oss => 1 << 30,
        Dialect::S3 => 5 << 30,
    }
}

/// Handles a PUT with a copy source.
pub(super) fn copy(req: &Req, state: &mut Buckets) -> HandlerResult {
    let source = copy_source(req, state)?;
    check_metadata(req)?;
    let replaces = req.vendor_header("metadata-directive").is_some_and(|d| d.eq_ignore_ascii_case("REPLACE"));
    let onto_itself = bucket(state, req)?.objects.get(&req.key).is_some_and(|o| Arc::ptr_eq(o, &source));
    if req.dialect == Dialect::S3 && onto_itself && !replaces {
        let message = "This copy request is illegal because it is trying to copy an object to itself without changing \
            the object's metadata.";
        return Err(ApiError::new(400, "InvalidRequest", message));
    }
    if source.size > copy_max_bytes(req.dialect) {
        return Err(ApiError::new(400, "InvalidRequest", "The specified copy source is larger than the maximum."));
    }
    let bucket = bucket_mut(state, req)?;
    check_overwrite(req, bucket, &req.key)?;
    let mut object = Object::clone(&source);
    object.modified = std::time::SystemTime::now();
    if req.dialect == Dialect::S3 && object.kind == ObjectKind::Multipart {
        // The copy is one piece, so its ETag is the hash of all its bytes.
        object = Object { tags: object.tags, ..Object::normal(req.dialect, source.content(), object.headers) };
    }
    if object.kind == ObjectKind::Appendable {
        if bucket.quirks.contains(&BucketQuirk::AppendedNotCopied) {
            return Err(ApiError::invalid_argument("An appendable object cannot be copied."));
        }
        object.kind = ObjectKind::Normal;
    }
    if replaces {
        object.headers = kept_headers(req);
    } else {
        object.headers.retain(|name, _| !is_storage_header(req.dialect, name));
        object.headers.extend(kept_headers(req).into_iter().filter(|(name, _)| is_storage_header(req.dialect, name)));
    }
    if req.vendor_header("tagging-directive").is_some_and(|d| d.eq_ignore_ascii_case("REPLACE")) {
        object.tags = header_tags(req);
    }
    let mut x = Xml::new("CopyObjectResult", "");
    x.text("LastModified", &crate::sign::iso_date(object.modified)).text("ETag", &format!("\"{}\"", object.etag));
    let reply = stored(req.dialect, &object).xml(x.finish("CopyObjectResult"));
    bucket.objects.insert(req.key.clone(), Arc::new(object));
    Ok(reply)
}

/// Handles `PUT ?symlink`.
pub(super) fn put_symlink(req: &Req, state: &mut Buckets) -> HandlerResult {
    let target = req.vendor_header("symlink-target").filter(|t| !t.is_empty());
    let target = target.ok_or_else(|| ApiError::invalid_argument("x-oss-symlink-target is missing."))?;
    let bucket = bucket_mut(state, req)?;
    check_overwrite(req, bucket, &req.key)?;
    let object = Object::link(percent_decode_str(target).collect(), kept_headers(req));
    let reply = Reply::new(200).header("etag", format!("\"{}\"", object.etag));
    bucket.objects.insert(req.key.clone(), Arc::new(object));
    Ok(reply)
}

/// Handles `GET ?symlink`.
pub(super) fn get_symlink(req: &Req, state: &Buckets) -> HandlerResult {
    let object = bucket(state, req)?.objects.get(&req.key).ok_or_else(|| ApiError::no_such_key(&req.key))?;
    let target = object.target.as_ref();
    let target = target.ok_or_else(|| ApiError::new(400, "NotSymlink", "The object is not a symlink."))?;
    Ok(Reply::new(200)
        .header("x-oss-symlink-target", encode(target, true))
        .header("etag", format!("\"{}\"", object.etag))
        .header("last-modified", http_date(object.modified)))
}

/// Parses the tags in a request's tagging header.
pub(super) fn header_tags(req: &Req) -> Vec<(String, String)> {
    let text = |s: &str| percent_decode_str(s).decode_utf8_lossy().into_owned();
    let pairs = req.vendor_header("tagging").unwrap_or("").split('&').filter(|p| !p.is_empty());
    pairs.map(|p| p.split_once('=').map_or((text(p), String::new()), |(k, v)| (text(k), text(v)))).collect()
}

#[derive(Deserialize)]
struct Tagging {
    #[serde(rename = "TagSet")]
    set: TagSet,
}

#[derive(Deserialize)]
struct TagSet {
    #[serde(rename = "Tag", default)]
    tags: Vec<Tag>,
}

#[derive(Deserialize)]
struct Tag {
    #[serde(rename = "Key")]
    key: String,
    #[serde(rename = "Value", default)]
    value: String,
}

/// Handles GET, PUT and DELETE on `?tagging`.
pub(super) fn tagging(req: &Req, state: &mut Buckets) -> HandlerResult {
    let bucket = bucket_mut(state, req)?;
    let object = bucket.objects.get_mut(&req.key).ok_or_else(|| ApiError::no_such_key(&req.key))?;
    match req.method.as_str() {
        "GET" => {
            let mut x = Xml::new("Tagging", "");
            x.open("TagSet");
            for (key, value) in &object.tags {
                x.open("Tag").text("Key", key).text("Value", value).close("Tag");
            }
            x.close("TagSet");
            Ok(Reply::new(200).xml(x.finish("Tagging")))
        }
        "PUT" => {
            let parsed: Tagging = parse_xml(&req.body)?;
            let mut changed = Object::clone(object);
            changed.tags = parsed.set.tags.into_iter().map(|t| (t.key, t.value)).collect();
            *object = Arc::new(changed);
            Ok(Reply::new(200))
        }
        "DELETE" => {
            let mut changed = Object::clone(object);
            changed.tags.clear();
            *object = Arc::new(changed);
            Ok(Reply::new(204))
        }
        _ => Err(ApiError::method_not_allowed()),
    }
}

/// Parses an XML request body.
///
/// # Errors
/// Fails with `MalformedXML` if the body is invalid.
pub(super) fn parse_xml<T: serde::de::DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    let malformed =
        |e: String| ApiError::new(400, "MalformedXML", format!("The XML you provided was not well-formed: {e}"));
    let text = std::str::from_utf8(body).map_err(|e| malformed(e.to_string()))?;
    quick_xml::de::from_str(text).map_err(|e| malformed(e.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_follow_the_rules_of_each_store() {
        use ResolvedRange::{Part, Unsatisfiable, Whole};
        let cases = [
            ("bytes=0-9", Part(0, 10), Part(0, 10)),
            ("bytes=500-", Part(500, 1000), Part(500, 1000)),
            ("bytes=-100", Part(900, 1000), Part(900, 1000)),
            ("bytes=500-2000", Part(500, 1000), Whole),
            ("bytes=1000-2000", Unsatisfiable, Whole),
            ("bytes=-2000", Part(0, 1000), Whole),
            ("bytes=9-0", Whole, Whole),
            ("bytes=x-", Whole, Whole),
            ("lines=0-9", Whole, Whole),
            ("bytes=-", Whole, Whole),
        ];
        for (header, standard, oss) in cases {
            assert_eq!(range_of(Some(header), 1000, true), standard, "{header}");
            assert_eq!(range_of(Some(header), 1000, false), oss, "{header}");
        }
        assert_eq!(range_of(None, 0, true), Whole);
        assert_eq!(range_of(Some("bytes=0-0"), 0, true), Unsatisfiable);
    }
}
