//! Handlers for multipart uploads.

use super::error::ApiError;
use super::object::{
    check_md5, check_metadata, check_overwrite, check_retention, copy_source, header_tags, kept_headers, parse_xml,
};
use super::request::{HandlerResult, Req};
use super::store::{BucketQuirk, Buckets, Object, Upload, UploadPart};
use super::{Dialect, Reply, bucket, bucket_mut};
use crate::sign::{hex, iso_date};
use crate::xml::Xml;
use bytes::Bytes;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

/// Returns the minimum size of every part except the last.
fn part_min_bytes(dialect: Dialect) -> u64 {
    match dialect {
        Dialect::Oss => 100 << 10,
        Dialect::S3 => 5 << 20,
    }
}

fn no_such_upload() -> ApiError {
    ApiError::new(404, "NoSuchUpload", "The specified upload does not exist.")
}

fn upload_of<'a>(req: &Req, state: &'a mut Buckets) -> Result<&'a mut Upload, ApiError> {
    let id = req.param("uploadId").unwrap_or("");
    let upload = bucket_mut(state, req)?.uploads.get_mut(id).ok_or_else(no_such_upload)?;
    if upload.key == req.key { Ok(upload) } else { Err(no_such_upload()) }
}

/// Handles `POST ?uploads`, which starts an upload.
pub(super) fn initiate(req: &Req, state: &mut Buckets) -> HandlerResult {
    check_metadata(req)?;
    let b = bucket_mut(state, req)?;
    check_overwrite(req, b, &req.key)?;
    let id = hex(&rand::random::<[u8; 16]>()).to_ascii_uppercase();
    let (headers, tags) = (kept_headers(req), header_tags(req));
    let upload = Upload {
        key: req.key.clone(),
        headers,
        tags,
        parts: BTreeMap::new(),
        started: SystemTime::now(),
        is_overtaken: false,
    };
    b.uploads.insert(id.clone(), upload);
    let url = req.param("encoding-type") == Some("url");
    let mut x = Xml::new("InitiateMultipartUploadResult", "");
    if url {
        x.text("EncodingType", "url");
    }
    x.text("Bucket", req.bucket_name()).key("Key", &req.key, url).text("UploadId", &id);
    Ok(Reply::new(200).xml(x.finish("InitiateMultipartUploadResult")))
}

fn part_number(req: &Req) -> Result<u32, ApiError> {
    match req.number("partNumber")? {
        Some(n @ 1..=10_000) => Ok(n as u32),
        _ => Err(ApiError::invalid_argument("Part number must be an integer between 1 and 10000.")),
    }
}

/// Handles `PUT ?partNumber&uploadId`, which uploads a part.
pub(super) fn part(req: &Req, state: &mut Buckets) -> HandlerResult {
    let number = part_number(req)?;
    check_md5(req)?;
    check_retention(req, bucket(state, req)?)?;
    let upload = upload_of(req, state)?;
    let part = UploadPart::new(req.dialect, req.body.clone());
    let mut reply = Reply::new(200).header("etag", format!("\"{}\"", part.etag));
    if req.dialect == Dialect::Oss {
        reply = reply.header("x-oss-hash-crc64ecma", part.crc64.to_string());
    }
    upload.parts.insert(number, part);
    Ok(reply)
}

/// Handles `PUT ?partNumber&uploadId` with a copy source, which copies a part from an object.
pub(super) fn part_copy(req: &Req, state: &mut Buckets) -> HandlerResult {
    let number = part_number(req)?;
    let source = copy_source(req, state)?;
    let (start, end) = match req.vendor_header("copy-source-range") {
        None => (0, source.size),
        Some(text) => copy_range(text, source.size)?,
    };
    let upload = upload_of(req, state)?;
    let part = UploadPart::new(req.dialect, Bytes::from(source.slice(start, end).concat()));
    let mut x = Xml::new("CopyPartResult", "");
    x.text("LastModified", &iso_date(part.modified)).text("ETag", &format!("\"{}\"", part.etag));
    let reply = Reply::new(200).header("etag", format!("\"{}\"", part.etag));
    upload.parts.insert(number, part);
    Ok(reply.xml(x.finish("CopyPartResult")))
}

/// Parses `bytes=first-last` into start and exclusive end offsets. Both bounds are required and
/// must be within the source.
fn copy_range(text: &str, size: u64) -> Result<(u64, u64), ApiError> {
    let invalid = || ApiError::new(400, "InvalidArgument", "The copy source range is not valid for the source object.");
    let (first, last) = text.strip_prefix("bytes=").and_then(|r| r.split_once('-')).ok_or_else(invalid)?;
    let (first, last): (u64, u64) = (first.parse().map_err(|_| invalid())?, last.parse().map_err(|_| invalid())?);
    if first > last || last >= size {
        return Err(invalid());
    }
    Ok((first, last + 1))
}

#[derive(Deserialize)]
struct Complete {
    #[serde(rename = "Part", default)]
    parts: Vec<CompletePart>,
}

#[derive(Deserialize)]
struct CompletePart {
    #[serde(rename = "PartNumber")]
    number: u32,
    #[serde(rename = "ETag")]
    etag: String,
}

/// Handles `POST ?uploadId`, which completes an upload.
pub(super) fn complete(req: &Req, state: &mut Buckets) -> HandlerResult {
    let dialect = req.dialect;
    let all =
        dialect == Dialect::Oss && req.vendor_header("complete-all").is_some_and(|v| v.eq_ignore_ascii_case("yes"));
    let upload = upload_of(req, state)?;
    let wanted = if all {
        upload.parts.iter().map(|(n, p)| CompletePart { number: *n, etag: p.etag.clone() }).collect()
    } else {
        parse_xml::<Complete>(&req.body)?.parts
    };
    if dialect == Dialect::S3 && upload.is_overtaken && req.header("if-none-match").is_some() {
        let message = "The key was deleted during this upload. Begin a new one.";
        return Err(ApiError::new(409, "ConditionalRequestConflict", message));
    }
    let started = upload.started;
    let mut object = assemble(dialect, upload, &wanted)?;
    let b = bucket_mut(state, req)?;
    if b.quirks.contains(&BucketQuirk::DatedByStart) {
        object.modified = started;
    }
    check_overwrite(req, b, &req.key)?;
    b.uploads.remove(req.param("uploadId").unwrap_or(""));
    let url = req.param("encoding-type") == Some("url");
    let mut x = Xml::new("CompleteMultipartUploadResult", "");
    if url {
        x.text("EncodingType", "url");
    }
    x.text("Location", &format!("http://{}{}", req.host, req.raw_path)).text("Bucket", req.bucket_name());
    x.key("Key", &req.key, url).text("ETag", &format!("\"{}\"", object.etag));
    let mut reply = Reply::new(200).header("etag", format!("\"{}\"", object.etag));
    reply = reply.xml(x.finish("CompleteMultipartUploadResult"));
    if dialect == Dialect::Oss {
        reply = reply.header("x-oss-hash-crc64ecma", object.crc64.to_string());
    }
    b.objects.insert(req.key.clone(), Arc::new(object));
    Ok(reply)
}

fn assemble(dialect: Dialect, upload: &Upload, wanted: &[CompletePart]) -> Result<Object, ApiError> {
    if wanted.is_empty() {
        return Err(ApiError::new(400, "MalformedXML", "You must specify at least one part."));
    }
    if wanted.windows(2).any(|w| w[0].number >= w[1].number) {
        return Err(ApiError::new(400, "InvalidPartOrder", "The list of parts was not in ascending order."));
    }
    let mut parts = Vec::with_capacity(wanted.len());
    for w in wanted {
        let fits = |p: &&UploadPart| p.etag.eq_ignore_ascii_case(w.etag.trim_matches('"'));
        let part = upload.parts.get(&w.number).filter(fits).ok_or_else(|| {
            let message = "One or more of the specified parts could not be found or its ETag did not match.";
            ApiError::new(400, "InvalidPart", message).detail("PartNumber", w.number.to_string())
        })?;
        parts.push(part);
    }
    let (_, front) = parts.split_last().expect("at least one part was asked for");
    if front.iter().any(|p| p.size < part_min_bytes(dialect)) {
        return Err(ApiError::new(400, "EntityTooSmall", "Your proposed upload is smaller than the minimum allowed."));
    }
    let object = Object::assembled(dialect, &parts, upload.headers.clone());
    Ok(Object { tags: upload.tags.clone(), ..object })
}

/// Handles `DELETE ?uploadId`, which aborts an upload.
pub(super) fn abort(req: &Req, state: &mut Buckets) -> HandlerResult {
    upload_of(req, state)?;
    bucket_mut(state, req)?.uploads.remove(req.param("uploadId").unwrap_or(""));
    Ok(Reply::new(204))
}

/// Handles `GET ?uploadId`, which lists an upload's parts.
pub(super) fn list_parts(req: &Req, state: &mut Buckets) -> HandlerResult {
    let after = req.number("part-number-marker")?.unwrap_or(0) as u32;
    let limit = req.number("max-parts")?.unwrap_or(1000).min(1000) as usize;
    let id = req.param("uploadId").unwrap_or("").to_string();
    let upload = upload_of(req, state)?;
    let url = req.param("encoding-type") == Some("url");
    let mut rest = upload.parts.range(after + 1..);
    let shown: Vec<_> = rest.by_ref().take(limit).collect();
    let mut x = Xml::new("ListPartsResult", "");
    if url {
        x.text("EncodingType", "url");
    }
    x.text("Bucket", req.bucket_name()).key("Key", &req.key, url).text("UploadId", &id);
    x.value("PartNumberMarker", after).value("MaxParts", limit).value("IsTruncated", rest.next().is_some());
    x.value("NextPartNumberMarker", shown.last().map_or(after, |(n, _)| **n));
    for (number, part) in shown {
        x.open("Part").value("PartNumber", number).text("LastModified", &iso_date(part.modified));
        x.text("ETag", &format!("\"{}\"", part.etag)).value("Size", part.size);
        x.text("HashCrc64ecma", &part.crc64.to_string()).close("Part");
    }
    Ok(Reply::new(200).xml(x.finish("ListPartsResult")))
}

/// Handles `GET ?uploads`, which lists uploads by key and id. An upload whose key equals
/// `key-marker` is only included if its id sorts after `upload-id-marker`.
pub(super) fn list_uploads(req: &Req, state: &Buckets) -> HandlerResult {
    let b = bucket(state, req)?;
    let url = req.param("encoding-type") == Some("url");
    let prefix = req.param_bytes("prefix").unwrap_or(&[]);
    let limit = match req.number("max-uploads")?.unwrap_or(1000) {
        n @ 1..=1000 => n as usize,
        _ => return Err(ApiError::invalid_argument("Argument max-uploads must be an integer between 1 and 1000.")),
    };
    let (key_marker, id_marker) = (req.param_bytes("key-marker").unwrap_or(&[]), req.param("upload-id-marker"));
    let is_after_marker = |key: &[u8], id: &str| match id_marker.filter(|_| !key_marker.is_empty()) {
        Some(marker) => (key, id) > (key_marker, marker),
        None => key_marker.is_empty() || key > key_marker,
    };
    let mut uploads: Vec<_> =
        b.uploads.iter().filter(|(id, u)| u.key.starts_with(prefix) && is_after_marker(&u.key, id)).collect();
    uploads.sort_by(|a, b| (&a.1.key, a.0).cmp(&(&b.1.key, b.0)));
    let more = uploads.len() > limit;
    uploads.truncate(limit);
    let mut x = Xml::new("ListMultipartUploadsResult", "");
    if url {
        x.text("EncodingType", "url");
    }
    x.text("Bucket", req.bucket_name()).key("Prefix", prefix, url).value("MaxUploads", limit);
    x.value("IsTruncated", more).key("KeyMarker", key_marker, url).text("UploadIdMarker", id_marker.unwrap_or(""));
    match uploads.last().filter(|_| more) {
        Some((id, last)) => x.key("NextKeyMarker", &last.key, url).text("NextUploadIdMarker", id),
        None => x.text("NextKeyMarker", "").text("NextUploadIdMarker", ""),
    };
    for (id, upload) in uploads {
        x.open("Upload").key("Key", &upload.key, url).text("UploadId", id);
        x.text("StorageClass", "Standard").text("Initiated", &iso_date(upload.started)).close("Upload");
    }
    Ok(Reply::new(200).xml(x.finish("ListMultipartUploadsResult")))
}
