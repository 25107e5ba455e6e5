//! Request signatures: AWS Signature Version 4 for S3, OSS header signatures V1 and V4.
//!
//! We implement these ourselves because the `reqsign` signers cannot handle keys or list prefixes
//! that are not UTF-8. The tests compare our signatures with theirs and with published examples.
//!
//! Only the `client` module signs requests. It passes exactly the data that it sends, so the
//! signature always matches the request.
//!
//! References:
//!
//! - AWS, "Signature Calculations for the Authorization Header: Transferring Payload in a Single
//!   Chunk".
//! - Alibaba Cloud OSS, "Include a V1 signature in the Authorization header" and "Include a V4
//!   signature in the Authorization header".

use aws_lc_rs::{digest, hmac};
use bytes::Bytes;
use efc_common::source::StaticKeys;
use efc_common::{Error, Kind, Result};
use http::HeaderMap;
use http::header::{AUTHORIZATION, CONTENT_TYPE, DATE, HeaderName, HeaderValue};
use md5::{Digest as _, Md5};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use reqsign_core::time::Timestamp;
use std::fmt::Write;
use std::time::{SystemTime, UNIX_EPOCH};

/// The SHA-256 of an empty body.
pub(crate) const EMPTY_SHA256: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

/// The placeholder for the hash of an unsigned body.
pub(crate) const UNSIGNED: &str = "UNSIGNED-PAYLOAD";

/// The header for the result of [`md5()`].
pub(crate) const CONTENT_MD5: HeaderName = HeaderName::from_static("content-md5");

/// The bytes to percent-encode in a query: all except letters, digits and `-_.~`.
const QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
/// Like [`QUERY`], but leaves slashes unencoded.
const PATH: &AsciiSet = &QUERY.remove(b'/');

/// The query parameters that we use and that an OSS V1 signature covers.
const V1_SUBRESOURCES: [&str; 10] = [
    "append",
    "bucketInfo",
    "continuation-token",
    "delete",
    "location",
    "partNumber",
    "position",
    "tagging",
    "uploadId",
    "uploads",
];

/// Percent-encodes raw bytes for a path, leaving slashes unchanged.
pub(crate) fn encode_path(bytes: &[u8]) -> String {
    percent_encode(bytes, PATH).to_string()
}

/// Percent-encodes raw bytes for a query.
pub(crate) fn encode_query(bytes: &[u8]) -> String {
    percent_encode(bytes, QUERY).to_string()
}

/// Returns the SHA-256 of a body in hexadecimal.
pub(crate) fn hash(pieces: &[Bytes]) -> String {
    let mut context = digest::Context::new(&digest::SHA256);
    pieces.iter().for_each(|p| context.update(p));
    efc_common::id::hex(context.finish().as_ref())
}

/// Returns the MD5 of a body in Base64, as Content-MD5 requires.
pub(crate) fn md5(pieces: &[Bytes]) -> String {
    let mut context = Md5::new();
    pieces.iter().for_each(|p| context.update(p));
    base64(&context.finalize())
}

/// A signature algorithm and, for V4, its signing region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Signature {
    /// AWS V4, service `s3`.
    S3 { region: String },
    /// OSS V1 (HMAC-SHA1).
    OssV1,
    /// OSS V4.
    OssV4 { region: String },
}

/// A request as it will be sent.
pub(crate) struct Target<'a> {
    /// The HTTP method.
    pub(crate) method: &'a str,
    /// Value of the Host header.
    pub(crate) host: &'a str,
    /// Path as sent, percent-encoded.
    pub(crate) path: &'a str,
    /// The unencoded `/bucket/key`.
    pub(crate) resource: &'a [u8],
    /// Encoded names and values, sorted by name.
    pub(crate) query: &'a [(String, String)],
    /// Hash of the body, or [`UNSIGNED`].
    pub(crate) payload: &'a str,
}

impl Signature {
    /// Adds the authentication headers. `headers` must already contain every header that needs to
    /// be signed.
    pub(crate) fn sign(
        &self,
        keys: &StaticKeys,
        now: SystemTime,
        target: &Target<'_>,
        headers: &mut HeaderMap,
    ) -> Result<()> {
        match self {
            Signature::S3 { region } => sign_s3(region, keys, now, target, headers),
            Signature::OssV1 => sign_oss_v1(keys, now, target, headers),
            Signature::OssV4 { region } => sign_oss_v4(region, keys, now, target, headers),
        }
    }
}

fn sign_s3(region: &str, keys: &StaticKeys, now: SystemTime, t: &Target<'_>, headers: &mut HeaderMap) -> Result<()> {
    let time = SigningTime::at(now);
    put(headers, "x-amz-content-sha256", t.payload)?;
    put(headers, "x-amz-date", &time.long)?;
    if !keys.token.expose().is_empty() {
        put(headers, "x-amz-security-token", keys.token.expose())?;
    }
    let wanted = |name: &str| name.starts_with("x-amz-") || name == "content-type" || name == "content-md5";
    let mut signed = canonical_headers(headers, wanted, Some(t.host));
    for (_, value) in &mut signed {
        // AWS collapses consecutive spaces before signing, but OSS does not.
        value.dedup_by(|a, b| (*a, *b) == (b' ', b' '));
    }
    let names = signed.iter().map(|(n, _)| n.as_str()).collect::<Vec<_>>().join(";");
    let mut request = format!("{}\n{}\n{}\n", t.method, t.path, query(t.query, true)).into_bytes();
    push_headers(&mut request, &signed);
    request.extend_from_slice(format!("\n{names}\n{}", t.payload).as_bytes());
    let scope = format!("{}/{region}/s3/aws4_request", time.short);
    let signature = v4_signature(
        b"AWS4",
        keys,
        [&time.short, region, "s3", "aws4_request"],
        "AWS4-HMAC-SHA256",
        &time,
        &scope,
        &request,
    );
    authorize(
        headers,
        &format!("AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={signature}", keys.id),
    )
}

fn sign_oss_v4(
    region: &str,
    keys: &StaticKeys,
    now: SystemTime,
    t: &Target<'_>,
    headers: &mut HeaderMap,
) -> Result<()> {
    let time = SigningTime::at(now);
    put(headers, "x-oss-content-sha256", UNSIGNED)?;
    put(headers, "x-oss-date", &time.long)?;
    if !keys.token.expose().is_empty() {
        put(headers, "x-oss-security-token", keys.token.expose())?;
    }
    let default = |name: &str| name.starts_with("x-oss-") || name == "content-type" || name == "content-md5";
    let signed = canonical_headers(headers, default, None);
    let mut request = format!("{}\n{}\n{}\n", t.method, encode_path(t.resource), query(t.query, false)).into_bytes();
    push_headers(&mut request, &signed);
    // The empty line is the list of additional signed headers.
    request.extend_from_slice(format!("\n\n{UNSIGNED}").as_bytes());
    let scope = format!("{}/{region}/oss/aliyun_v4_request", time.short);
    let steps = [time.short.as_str(), region, "oss", "aliyun_v4_request"];
    let signature = v4_signature(b"aliyun_v4", keys, steps, "OSS4-HMAC-SHA256", &time, &scope, &request);
    authorize(headers, &format!("OSS4-HMAC-SHA256 Credential={}/{scope},Signature={signature}", keys.id))
}

fn sign_oss_v1(keys: &StaticKeys, now: SystemTime, t: &Target<'_>, headers: &mut HeaderMap) -> Result<()> {
    let date = httpdate::fmt_http_date(now);
    put(headers, DATE.as_str(), &date)?;
    if !keys.token.expose().is_empty() {
        put(headers, "x-oss-security-token", keys.token.expose())?;
    }
    let value = |name: &str| headers.get(name).map_or(&b""[..], HeaderValue::as_bytes);
    let mut text =
        [t.method.as_bytes(), value("content-md5"), value(CONTENT_TYPE.as_str()), date.as_bytes(), b""].join(&b'\n');
    push_headers(&mut text, &canonical_headers(headers, |name| name.starts_with("x-oss-"), None));
    text.extend_from_slice(t.resource);
    let mut mark = b'?';
    for (name, value) in t.query.iter().filter(|(n, _)| V1_SUBRESOURCES.contains(&n.as_str())) {
        text.push(mark);
        mark = b'&';
        text.extend_from_slice(name.as_bytes());
        if !value.is_empty() {
            text.push(b'=');
            text.extend(percent_encoding::percent_decode_str(value));
        }
    }
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, keys.secret.expose().as_bytes());
    let signature = base64(hmac::sign(&key, &text).as_ref());
    authorize(headers, &format!("OSS {}:{signature}", keys.id))
}

/// A time in the two formats that V4 signatures need: a full ISO 8601 timestamp and a date.
struct SigningTime {
    long: String,
    short: String,
}

impl SigningTime {
    fn at(now: SystemTime) -> SigningTime {
        let secs = now.duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs());
        let stamp = Timestamp::from_second(i64::try_from(secs).unwrap_or(0)).unwrap_or_default();
        SigningTime { long: stamp.format_iso8601(), short: stamp.format_date() }
    }
}

/// Computes a V4 signature. Derives the signing key from the secret with one HMAC per step, then
/// signs a string that contains the hash of the canonical request.
fn v4_signature(
    first: &[u8],
    keys: &StaticKeys,
    steps: [&str; 4],
    algorithm: &str,
    time: &SigningTime,
    scope: &str,
    request: &[u8],
) -> String {
    let mut key = [first, keys.secret.expose().as_bytes()].concat();
    for step in steps {
        key = sha256_mac(&key, step.as_bytes()).as_ref().to_vec();
    }
    let hash = efc_common::id::hex(digest::digest(&digest::SHA256, request).as_ref());
    let text = format!("{algorithm}\n{}\n{scope}\n{hash}", time.long);
    efc_common::id::hex(sha256_mac(&key, text.as_bytes()).as_ref())
}

fn sha256_mac(key: &[u8], text: &[u8]) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text)
}

/// Returns the headers to sign, sorted by name and including `host` if given.
fn canonical_headers(headers: &HeaderMap, wanted: impl Fn(&str) -> bool, host: Option<&str>) -> Vec<(String, Vec<u8>)> {
    let mut out: Vec<(String, Vec<u8>)> = headers
        .iter()
        .filter(|(name, _)| wanted(name.as_str()))
        .map(|(name, value)| (name.as_str().to_string(), value.as_bytes().trim_ascii().to_vec()))
        .collect();
    out.extend(host.map(|h| ("host".to_string(), h.as_bytes().to_vec())));
    out.sort();
    out
}

fn push_headers(text: &mut Vec<u8>, headers: &[(String, Vec<u8>)]) {
    for (name, value) in headers {
        text.extend_from_slice(name.as_bytes());
        text.push(b':');
        text.extend_from_slice(value);
        text.push(b'\n');
    }
}

/// Builds a query string. An empty value is written as `name`, or as `name=` (the form that AWS
/// signs) if `always_equals` is set.
pub(crate) fn query(pairs: &[(String, String)], always_equals: bool) -> String {
    pairs.iter().fold(String::new(), |mut out, (name, value)| {
        if !out.is_empty() {
            out.push('&');
        }
        // Writing to a String cannot fail.
        let _ = write!(out, "{name}");
        if always_equals || !value.is_empty() {
            let _ = write!(out, "={value}");
        }
        out
    })
}

fn put(headers: &mut HeaderMap, name: &'static str, value: &str) -> Result<()> {
    headers.insert(HeaderName::from_static(name), header_value(value)?);
    Ok(())
}

fn authorize(headers: &mut HeaderMap, value: &str) -> Result<()> {
    let mut value = header_value(value)?;
    value.set_sensitive(true);
    headers.insert(AUTHORIZATION, value);
    Ok(())
}

/// Converts a credential or hash to a header value.
pub(crate) fn header_value(value: &str) -> Result<HeaderValue> {
    HeaderValue::from_str(value).map_err(|_| {
        Error::new(
            Kind::Invalid,
            "the access key id or token has characters that cannot be sent: check the credentials",
        )
    })
}

/// Encodes `bytes` as padded Base64.
fn base64(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut out = String::with_capacity(bytes.len().div_ceil(3) * 4);
    for chunk in bytes.chunks(3) {
        let word = chunk.iter().fold(0u32, |w, b| w << 8 | u32::from(*b)) << (8 * (3 - chunk.len()));
        for i in 0..4 {
            out.push(if i <= chunk.len() { char::from(DIGITS[(word >> (18 - 6 * i)) as usize & 63]) } else { '=' });
        }
    }
    out
}

#[cfg(test)]
mod tests;
