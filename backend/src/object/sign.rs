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

use crate::payload::Payload;
use aws_lc_rs::{digest, hmac};
use base64::prelude::{BASE64_STANDARD, Engine};
use efc_common::id::hex;
use efc_common::source::StaticKeys;
use efc_common::{Error, Kind, Result};
use http::HeaderMap;
use http::header::{AUTHORIZATION, CONTENT_TYPE, DATE, HeaderName, HeaderValue};
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use reqsign_core::time::Timestamp;
use std::fmt::Write;
use std::sync::Arc;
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
const V1_SUBRESOURCES: [&str; 14] = [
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
    "versionId",
    "versioning",
    "versions",
    "x-oss-rename",
];

/// Percent-encodes raw bytes for a path, leaving slashes unchanged.
pub(crate) fn encode_path(bytes: &[u8]) -> String {
    percent_encode(bytes, PATH).collect()
}

/// Percent-encodes raw bytes for a query.
pub(crate) fn encode_query(bytes: &[u8]) -> String {
    percent_encode(bytes, QUERY).to_string()
}

/// Returns the SHA-256 of a body in hexadecimal.
pub(crate) fn hash(body: Payload) -> Result<String> {
    let mut context = digest::Context::new(&digest::SHA256);
    for chunk in body {
        context.update(&chunk?);
    }
    Ok(hex(context.finish().as_ref()))
}

/// Returns the MD5 of a body in Base64, as Content-MD5 requires.
pub(crate) fn md5(body: Payload) -> Result<String> {
    let mut context = Md5::new();
    for chunk in body {
        context.update(&chunk?);
    }
    Ok(BASE64_STANDARD.encode(context.finalize()))
}

/// A signature algorithm and, for V4, its signing region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Signature {
    /// AWS V4, service `s3`.
    S3 { region: String },
    /// AWS V4, service `s3express`. Directory buckets accept that in place of a session.
    S3Express { region: String },
    /// OSS V1 (HMAC-SHA1).
    OssV1,
    /// OSS V4.
    OssV4 { region: String },
}

/// A request as it will be sent.
pub(crate) struct Target<'a> {
    /// The HTTP method.
    pub(crate) method: &'a str,
    /// The value of the Host header.
    pub(crate) host: &'a [u8],
    /// The percent-encoded path.
    pub(crate) path: &'a str,
    pub(crate) bucket: &'a str,
    /// The unencoded object key.
    pub(crate) key: &'a [u8],
    /// The encoded names and values, sorted by name.
    pub(crate) query: &'a [(String, String)],
    /// The hash of the body, or [`UNSIGNED`].
    pub(crate) payload: &'a str,
}

impl Target<'_> {
    /// Returns the unencoded `/bucket/key`, which OSS signs instead of the path.
    fn resource(&self) -> Vec<u8> {
        [b"/", self.bucket.as_bytes(), b"/", self.key].concat()
    }
}

/// Signs the requests to one bucket.
pub(crate) struct RequestSigner {
    pub(crate) signature: Signature,
    /// Deriving a V4 key takes four HMACs, so requests within the same second share the result.
    latest: Mutex<Option<Arc<V4Key>>>,
}

impl RequestSigner {
    pub(crate) fn new(signature: Signature) -> RequestSigner {
        RequestSigner { signature, latest: Mutex::default() }
    }

    /// Adds the authentication headers. `headers` must already contain every header that needs to
    /// be signed.
    pub(crate) fn sign(
        &self,
        keys: &StaticKeys,
        now: SystemTime,
        target: &Target<'_>,
        headers: &mut HeaderMap,
    ) -> Result<()> {
        match &self.signature {
            Signature::S3 { region } => sign_s3(&self.v4_key(&S3_V4, region, keys, now), target, headers),
            Signature::S3Express { region } => {
                sign_s3(&self.v4_key(&S3_EXPRESS_V4, region, keys, now), target, headers)
            }
            Signature::OssV1 => sign_oss_v1(keys, now, target, headers),
            Signature::OssV4 { region } => sign_oss_v4(&self.v4_key(&OSS_V4, region, keys, now), target, headers),
        }
    }

    fn v4_key(&self, scheme: &V4Scheme, region: &str, keys: &StaticKeys, now: SystemTime) -> Arc<V4Key> {
        let secs = now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let mut latest = self.latest.lock();
        latest.take_if(|key| key.secs != secs || key.keys != *keys);
        latest.get_or_insert_with(|| Arc::new(V4Key::derive(scheme, region, keys, secs))).clone()
    }
}

/// The constants in which the V4 signatures of S3 and OSS differ.
struct V4Scheme {
    algorithm: &'static str,
    secret_prefix: &'static str,
    service: &'static str,
    terminator: &'static str,
    payload_header: &'static str,
    date_header: &'static str,
    token_header: &'static str,
}

const S3_V4: V4Scheme = V4Scheme {
    algorithm: "AWS4-HMAC-SHA256",
    secret_prefix: "AWS4",
    service: "s3",
    terminator: "aws4_request",
    payload_header: "x-amz-content-sha256",
    date_header: "x-amz-date",
    token_header: "x-amz-security-token",
};
const S3_EXPRESS_V4: V4Scheme = V4Scheme { service: "s3express", ..S3_V4 };
const OSS_V4: V4Scheme = V4Scheme {
    algorithm: "OSS4-HMAC-SHA256",
    secret_prefix: "aliyun_v4",
    service: "oss",
    terminator: "aliyun_v4_request",
    payload_header: "x-oss-content-sha256",
    date_header: "x-oss-date",
    token_header: "x-oss-security-token",
};

impl V4Scheme {
    /// Adds the headers that every signed request needs.
    fn add_headers(&self, key: &V4Key, payload: &str, headers: &mut HeaderMap) -> Result<()> {
        put(headers, self.payload_header, payload)?;
        put(headers, self.date_header, &key.timestamp)?;
        put_token(headers, self.token_header, &key.keys)
    }
}

/// The parts of a V4 signature that depend only on the access keys and the time.
struct V4Key {
    keys: StaticKeys,
    /// The time in seconds since the Unix epoch.
    secs: u64,
    /// The time in ISO 8601 format.
    timestamp: String,
    /// The start of the Authorization header.
    credential: String,
    /// An HMAC with the signing key, which has already processed the start of the string to sign.
    mac: hmac::Context,
}

impl V4Key {
    fn derive(scheme: &V4Scheme, region: &str, keys: &StaticKeys, secs: u64) -> V4Key {
        let time = Timestamp::from_second(i64::try_from(secs).unwrap_or(0)).unwrap_or_default();
        let timestamp = time.format_iso8601();
        let date = time.format_date();
        let steps = [&date, region, scheme.service, scheme.terminator];
        let key_of = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let secret = key_of([scheme.secret_prefix, keys.secret.expose()].concat().as_bytes());
        let key = steps.iter().fold(secret, |key, step| key_of(hmac::sign(&key, step.as_bytes()).as_ref()));
        let algorithm = scheme.algorithm;
        let scope = steps.join("/");
        let mut mac = hmac::Context::with_key(&key);
        mac.update(format!("{algorithm}\n{timestamp}\n{scope}\n").as_bytes());
        let credential = format!("{algorithm} Credential={}/{scope}", keys.id);
        V4Key { keys: keys.clone(), secs, timestamp, credential, mac }
    }

    /// Returns the signature of the canonical request that consists of `parts`, one per line.
    fn sign(&self, parts: &[&[u8]]) -> String {
        let mut mac = self.mac.clone();
        mac.update(hex(digest::digest(&digest::SHA256, &parts.join(&b'\n')).as_ref()).as_bytes());
        hex(mac.sign().as_ref())
    }
}

fn sign_s3(key: &V4Key, t: &Target<'_>, headers: &mut HeaderMap) -> Result<()> {
    S3_V4.add_headers(key, t.payload, headers)?;
    let signed = signed_headers(headers, |name| name.starts_with("x-amz-") || is_about_content(name), Some(t.host));
    let mut lines = header_lines(&signed);
    // AWS collapses consecutive spaces before signing, but OSS does not.
    lines.dedup_by(|a, b| (*a, *b) == (b' ', b' '));
    let names = Vec::from_iter(signed.iter().map(|(name, _)| *name)).join(";");
    let query = query(t.query, true);
    let [method, path, query, payload] = [t.method, t.path, &query, t.payload].map(str::as_bytes);
    let signature = key.sign(&[method, path, query, &lines, names.as_bytes(), payload]);
    authorize(headers, &[&key.credential, ", SignedHeaders=", &names, ", Signature=", &signature].concat())
}

fn sign_oss_v4(key: &V4Key, t: &Target<'_>, headers: &mut HeaderMap) -> Result<()> {
    OSS_V4.add_headers(key, UNSIGNED, headers)?;
    let lines =
        header_lines(&signed_headers(headers, |name| name.starts_with("x-oss-") || is_about_content(name), None));
    let path = encode_path(&t.resource());
    let query = query(t.query, false);
    let [method, path, query, payload] = [t.method, &path, &query, UNSIGNED].map(str::as_bytes);
    // The empty line is the list of additional signed headers.
    let signature = key.sign(&[method, path, query, &lines, b"", payload]);
    authorize(headers, &[&key.credential, ",Signature=", &signature].concat())
}

fn sign_oss_v1(keys: &StaticKeys, now: SystemTime, t: &Target<'_>, headers: &mut HeaderMap) -> Result<()> {
    let date = httpdate::fmt_http_date(now);
    put(headers, DATE.as_str(), &date)?;
    put_token(headers, OSS_V4.token_header, keys)?;
    let value = |name: &str| headers.get(name).map_or(&b""[..], HeaderValue::as_bytes);
    let mut text =
        [t.method.as_bytes(), value("content-md5"), value(CONTENT_TYPE.as_str()), date.as_bytes(), b""].join(&b'\n');
    text.extend(header_lines(&signed_headers(headers, |name| name.starts_with("x-oss-"), None)));
    text.extend(t.resource());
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
    let signature = BASE64_STANDARD.encode(hmac::sign(&key, &text));
    authorize(headers, &format!("OSS {}:{signature}", keys.id))
}

fn is_about_content(header: &str) -> bool {
    header == "content-type" || header == "content-md5"
}

/// Returns the headers to sign, sorted by name and including `host` if given.
fn signed_headers<'a>(
    headers: &'a HeaderMap,
    wanted: impl Fn(&str) -> bool,
    host: Option<&'a [u8]>,
) -> Vec<(&'a str, &'a [u8])> {
    let all = headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes().trim_ascii()));
    let mut signed = Vec::from_iter(all.filter(|(name, _)| wanted(name)).chain(host.map(|host| ("host", host))));
    signed.sort_unstable();
    signed
}

/// Returns one `name:value` line for each header.
fn header_lines(headers: &[(&str, &[u8])]) -> Vec<u8> {
    let mut text = Vec::with_capacity(headers.iter().map(|(name, value)| name.len() + value.len() + 2).sum());
    for (name, value) in headers {
        for part in [name.as_bytes(), b":", value, b"\n"] {
            text.extend_from_slice(part);
        }
    }
    text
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

/// Adds the session token if the keys are temporary.
fn put_token(headers: &mut HeaderMap, name: &'static str, keys: &StaticKeys) -> Result<()> {
    match keys.token.expose() {
        "" => Ok(()),
        token => put(headers, name, token),
    }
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

#[cfg(test)]
mod tests;
