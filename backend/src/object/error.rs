//! Translates object store failures into EFC errors.
//!
//! The HTTP status and error code determine the error kind and whether to retry. Users see these
//! messages when a mount fails, so they are all defined here. They name the bucket or endpoint and
//! suggest a fix.

use super::list::{Element, each_element};
use base64::prelude::{BASE64_STANDARD, Engine};
use efc_common::error::Reason;
use efc_common::{Error, Kind, Retry};
use http::{HeaderMap, StatusCode};
use parking_lot::RwLock;
use serde_json::Value;
use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

/// The details about a store that error messages include.
#[derive(Debug)]
pub(crate) struct StoreInfo {
    /// The bucket's name.
    pub(crate) bucket: String,
    /// `http[s]://host[:port][/path]`.
    pub(crate) endpoint: String,
    /// Where the credentials come from, without any secret.
    pub(crate) credentials: Label,
}

/// A description of the credentials, which is updated when they are replaced.
#[derive(Debug, Clone)]
pub(crate) struct Label(Arc<RwLock<String>>);

impl Label {
    pub(crate) fn new(text: impl Into<String>) -> Label {
        Label(Arc::new(RwLock::new(text.into())))
    }

    pub(crate) fn replace(&self, text: impl Into<String>) {
        *self.0.write() = text.into();
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.read())
    }
}

/// The fields of an error document that we use.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Document {
    pub(crate) code: String,
    pub(crate) message: String,
    pub(crate) region: String,
    pub(crate) endpoint: String,
    pub(crate) request_id: String,
}

/// The maximum number of characters that we quote from a server's text.
const QUOTE_CHARS: usize = 300;

impl Document {
    /// Parses an error body. All fields are empty if there is no error document, as for HEAD.
    pub(crate) fn parse(body: &[u8]) -> Document {
        let mut d = Document::default();
        // Keep any fields that were parsed before a syntax error.
        let _ = each_element(&String::from_utf8_lossy(body), |e| {
            if let Element::End([_, name], value) = e {
                let value: String = value.trim().chars().take(QUOTE_CHARS).collect();
                match name.as_str() {
                    "Code" => d.code = value,
                    "Message" => d.message = value,
                    "Region" => d.region = value,
                    "Endpoint" => d.endpoint = value,
                    "RequestId" => d.request_id = value,
                    _ => {}
                }
            }
            Ok(())
        });
        // Google answers in JSON.
        if let Some(text) =
            serde_json::from_slice::<Value>(body).ok().as_ref().and_then(|v| v["error"]["message"].as_str())
        {
            d.message = text.chars().take(QUOTE_CHARS).collect();
            d.code = "Refused".into();
        }
        d
    }

    /// Returns whether the temporary credentials have expired.
    pub(crate) fn has_expired(&self) -> bool {
        matches!(self.code.as_str(), "ExpiredToken" | "TokenRefreshRequired" | "SecurityTokenExpired")
    }

    /// Returns whether the credentials have expired or are unknown, which can mean that they were
    /// just rotated. Some stores keep a key's id when they replace its secret.
    pub(crate) fn wants_fresh_credentials(&self) -> bool {
        let is_unknown = matches!(self.code.as_str(), "InvalidToken" | "InvalidSecurityToken" | "InvalidAccessKeyId");
        is_unknown || self.has_expired() || self.code == "SignatureDoesNotMatch"
    }

    /// Returns whether an upload was rejected for lacking a checksum. Stores use different codes
    /// for this, so the message is checked too.
    pub(crate) fn wants_md5(&self) -> bool {
        self.message.to_ascii_lowercase().contains("content-md5") || self.code == "MissingContentMD5"
    }
}

/// Builds the error for a failed response, and also returns the parsed error document.
pub(crate) fn refused(about: &StoreInfo, status: StatusCode, headers: &HeaderMap, body: &[u8]) -> (Error, Document) {
    // The response to a HEAD has no body, so OSS sends the document in a header.
    let in_header = headers.get("x-oss-err").and_then(|text| BASE64_STANDARD.decode(text).ok());
    let mut d = Document::parse(in_header.as_deref().filter(|_| body.is_empty()).unwrap_or(body));
    if let Some(code) = headers.get("x-ms-error-code").and_then(|v| v.to_str().ok()) {
        d.code = super::azure::usual_code(code).chars().take(QUOTE_CHARS).collect();
    } else if status == StatusCode::UNAUTHORIZED && d.code == "Refused" {
        d.code = "InvalidToken".into();
    }
    for name in ["x-amz-request-id", "x-oss-request-id", "x-ms-request-id"] {
        if d.request_id.is_empty()
            && let Some(v) = headers.get(name).and_then(|v| v.to_str().ok())
        {
            d.request_id = v.chars().take(QUOTE_CHARS).collect();
        }
    }
    if d.region.is_empty()
        && let Some(v) = headers.get("x-amz-bucket-region").and_then(|v| v.to_str().ok())
    {
        d.region = v.chars().take(QUOTE_CHARS).collect();
    }
    let mut error = by_code(about, status, headers, &d).unwrap_or_else(|| by_status(about, status, &d));
    // MinIO names a minute even while it starts, which takes seconds.
    let pause = if d.code == "XMinioServerNotInitialized" { None } else { crate::outgoing::pause_in(headers) };
    error = error.with("status", status.as_u16()).with_retry_after(pause);
    if !d.code.is_empty() {
        error = error.with("code", &d.code);
    }
    if d.code == "InvalidRequest" && d.message.contains("Server Side Encryption") {
        error = error.because(Reason::CustomerKey);
    }
    if !d.request_id.is_empty() {
        error = error.with("request_id", &d.request_id);
    }
    (error, d)
}

/// Returns whether the store may not know the kind of request that it has refused.
pub(crate) fn is_unknown_request(e: &Error) -> bool {
    let is_malformed = e.is(Kind::Invalid) && e.context("status") == Some("400");
    e.is(Kind::Unsupported) || is_malformed && e.context("code") != Some("InvalidBucketName")
}

/// Returns the usual HTTP status for an error code. This is for errors inside a 200 response, such
/// as one failed key in a batch or a copy that failed late.
pub(crate) fn status_of(code: &str) -> StatusCode {
    match code {
        "AccessDenied" => StatusCode::FORBIDDEN,
        "NoSuchKey" | "NoSuchUpload" | "NoSuchBucket" => StatusCode::NOT_FOUND,
        "PreconditionFailed" => StatusCode::PRECONDITION_FAILED,
        "ConditionalRequestConflict" | "OperationAborted" => StatusCode::CONFLICT,
        "NotImplemented" => StatusCode::NOT_IMPLEMENTED,
        "EntityTooSmall" | "MalformedXML" => StatusCode::BAD_REQUEST,
        code if code.starts_with("Invalid") => StatusCode::BAD_REQUEST,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Translates the error codes that are more specific than their HTTP status.
fn by_code(about: &StoreInfo, status: StatusCode, headers: &HeaderMap, d: &Document) -> Option<Error> {
    let StoreInfo { bucket, endpoint, credentials } = about;
    let denied = |what: String| Some(Error::new(Kind::PermissionDenied, what));
    match d.code.as_str() {
        "NoSuchBucket" => {
            Some(Error::new(Kind::NotFound, format!("bucket `{bucket}` does not exist at {endpoint}: check the name")))
        }
        "InvalidBucketName" => {
            Some(Error::new(Kind::Invalid, format!("`{bucket}` is not a bucket name: check the name")))
        }
        "InvalidAccessKeyId" => denied(format!(
            "{endpoint} does not know the access key id from {credentials}: check the key, or that it belongs \
             to this store"
        )),
        "SignatureDoesNotMatch" => denied(format!(
            "{endpoint} refused the signature: the access key secret from {credentials} is wrong, or the region \
             or `sig` option does not match the store"
        )),
        "RequestTimeTooSkewed" => denied(format!(
            "this machine's clock differs from {endpoint}'s{}: synchronise it (NTP)",
            skew(headers).map_or(String::new(), |s| format!(" by {s} s"))
        )),
        "ExpiredToken" | "TokenRefreshRequired" | "InvalidToken" | "SecurityTokenExpired" | "InvalidSecurityToken" => {
            denied(format!("the session token from {credentials} has expired or is not valid: renew the credentials"))
        }
        "PermanentRedirect" | "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException" => {
            Some(wrong_region(about, d))
        }
        // OSS reports a bucket in another region as AccessDenied.
        "AccessDenied" if !d.endpoint.is_empty() && !endpoint.ends_with(&d.endpoint) => Some(wrong_region(about, d)),
        "InvalidObjectState" => {
            Some(Error::new(Kind::Io, "the object is archived: restore it at the store before reading it"))
        }
        "UserDisable" => denied(format!("the account of the access key from {credentials} is disabled or overdue")),
        "FileAlreadyExists" | "ObjectAlreadyExists" => {
            Some(Error::new(Kind::Conflict, "the object exists already, nothing was overwritten"))
        }
        "PositionNotEqualToLength" => {
            Some(Error::new(Kind::Conflict, "the append position does not match: the object has another size"))
        }
        "ObjectNotAppendable" => {
            Some(Error::new(Kind::Unsupported, "cannot append because the object was not created by appending"))
        }
        "FileImmutable" => Some(Error::new(Kind::NotPermitted, "the object is under retention and cannot be changed")),
        "EntityTooLarge" => Some(Error::new(Kind::TooLarge, format!("{endpoint} does not accept objects this large"))),
        "KeyTooLongError" | "KeyTooLong" => {
            Some(Error::new(Kind::NameTooLong, format!("{endpoint} does not accept keys this long")))
        }
        // MinIO also refuses `.`, `..` and empty parts in this way, but no file has such a name.
        "XMinioInvalidObjectName" => {
            Some(Error::new(Kind::NameTooLong, format!("{endpoint} accepts no name of more than 255 bytes in a key")))
        }
        "BadDigest" | "InvalidDigest" | "XAmzContentSHA256Mismatch" => {
            let what = format!("the upload was corrupted in transit: {endpoint} received other bytes than were sent");
            Some(Error::new(Kind::Corrupt, what).with_retry(Retry::Later))
        }
        "XMinioStorageFull" | "InsufficientStorage" => Some(Error::new(Kind::NoSpace, format!("{endpoint} is full"))),
        "QuotaExceeded" | "BucketQuotaExceeded" | "XMinioAdminBucketQuotaExceeded" => {
            Some(Error::new(Kind::NoQuota, format!("the quota of bucket `{bucket}` is used up")))
        }
        "SlowDown" | "ServiceUnavailable" | "RequestLimitExceeded" | "ThrottlingException" | "QpsLimitExceeded" => {
            Some(Error::new(Kind::Unavailable, format!("{endpoint} is overloaded or limits our request rate")))
        }
        // Some stores send this code with status 400.
        "NotImplemented" => Some(by_status(about, StatusCode::NOT_IMPLEMENTED, d)),
        "RequestTimeout" => Some(Error::new(Kind::Timeout, format!("the request timed out at {endpoint}"))),
        "SecondLevelDomainForbidden" => Some(Error::new(
            Kind::Invalid,
            format!("{endpoint} requires the bucket in the host name: set path_style=false"),
        )),
        _ if status.is_redirection() && status != StatusCode::NOT_MODIFIED => Some(wrong_region(about, d)),
        _ => None,
    }
}

fn wrong_region(about: &StoreInfo, d: &Document) -> Error {
    let StoreInfo { bucket, endpoint, .. } = about;
    let (place, cure) = match (d.region.as_str(), d.endpoint.as_str()) {
        ("", "") => ("elsewhere".to_string(), "set endpoint= and region= to the bucket's own".to_string()),
        ("", e) => (format!("at {e}"), format!("set endpoint={}", e.strip_prefix(&format!("{bucket}.")).unwrap_or(e))),
        (r, _) => (format!("in region `{r}`"), format!("set region={r} and its endpoint")),
    };
    Error::new(Kind::Invalid, format!("bucket `{bucket}` is {place}, not at {endpoint}: {cure}"))
}

/// Returns the difference between the store's clock and ours, in seconds.
fn skew(headers: &HeaderMap) -> Option<u64> {
    let theirs = httpdate::parse_http_date(headers.get(http::header::DATE)?.to_str().ok()?).ok()?;
    let now = SystemTime::now();
    now.duration_since(theirs).or_else(|_| theirs.duration_since(now)).ok().map(|d| d.as_secs())
}

fn by_status(about: &StoreInfo, status: StatusCode, d: &Document) -> Error {
    let StoreInfo { bucket, endpoint, credentials } = about;
    let description = match (d.code.as_str(), d.message.as_str()) {
        ("", "") => String::new(),
        (c, "") => format!(" ({c})"),
        (c, m) => format!(" ({c}: {m})"),
    };
    let (kind, what) = match status.as_u16() {
        400 | 411 | 414 | 431 => {
            (Kind::Invalid, format!("{endpoint} rejected a request for bucket `{bucket}` as malformed{description}"))
        }
        401 | 403 => (
            Kind::PermissionDenied,
            format!(
                "{endpoint} refuses access to bucket `{bucket}` with the credentials from \
                 {credentials}{description}: check the key's policy"
            ),
        ),
        404 | 410 => (Kind::NotFound, format!("no such object in bucket `{bucket}`{description}")),
        405 | 501 => (Kind::Unsupported, format!("{endpoint} does not offer this request{description}")),
        408 => (Kind::Timeout, format!("the request timed out at {endpoint}{description}")),
        409 => (Kind::Busy, format!("{endpoint} is busy with a conflicting request{description}")),
        412 | 416 => (Kind::Stale, format!("the object changed{description}")),
        413 => (Kind::TooLarge, format!("{endpoint} does not accept requests this large{description}")),
        507 => (Kind::NoSpace, format!("{endpoint} is full{description}")),
        429 => (Kind::Unavailable, format!("{endpoint} limits our request rate{description}")),
        500..=599 => (Kind::Unavailable, format!("{endpoint} failed{description}")),
        _ => (Kind::Io, format!("{endpoint} returned an unexpected status{description}")),
    };
    let error = Error::new(kind, what);
    if status.as_u16() == 409 { error.with_retry(Retry::Later) } else { error }
}

/// Returns the TLS error in an error chain. An error wrapped in an `io::Error` is checked
/// separately, because `io::Error::source` skips it.
fn tls_error<'a>(e: &'a (dyn std::error::Error + 'static)) -> Option<&'a rustls::Error> {
    let carried = e.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
    e.downcast_ref().or_else(|| tls_error(carried?)).or_else(|| tls_error(e.source()?))
}

/// Builds the error for a connection that could not be opened or that broke.
pub(crate) fn unreachable(
    about: &StoreInfo,
    cause: impl std::error::Error + Send + Sync + 'static,
    connecting: bool,
) -> Error {
    if let Some(refusal) = crate::outgoing::refusal_in(&cause) {
        return refusal;
    }
    let endpoint = &about.endpoint;
    let mistake = match tls_error(&cause) {
        Some(rustls::Error::InvalidCertificate(_)) => Some(format!(
            "{endpoint} presented a certificate that is not trusted here: set ca_file= to its authority's PEM file"
        )),
        // We never fall back to plain HTTP ourselves, because an attacker could then force it.
        Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) if connecting => Some(format!(
            "{endpoint} does not speak TLS: if the store uses plain HTTP, set endpoint={}",
            endpoint.replacen("https://", "http://", 1)
        )),
        _ => None,
    };
    if let Some(what) = mistake {
        return Error::new(Kind::Invalid, what).caused_by(cause);
    }
    let what = if connecting {
        format!("cannot reach {endpoint}: check the endpoint, and the network from this machine")
    } else {
        format!("{endpoint} broke the connection")
    };
    Error::new(Kind::Unavailable, what).caused_by(cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn about() -> StoreInfo {
        StoreInfo { bucket: "b".into(), endpoint: "http://h".into(), credentials: Label::new("env") }
    }

    fn error_for(status: u16, body: &str) -> Error {
        refused(&about(), StatusCode::from_u16(status).expect("status"), &HeaderMap::new(), body.as_bytes()).0
    }

    fn code(status: u16, code: &str) -> Error {
        error_for(
            status,
            &format!(
                "<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>m</Message><RequestId>r</RequestId></Error>"
            ),
        )
    }

    #[test]
    fn responses_map_to_error_kinds_retry_policies_and_messages() {
        use Kind::*;
        use Retry::*;
        for (e, kind, retry, text) in [
            (code(404, "NoSuchBucket"), NotFound, Never, "bucket `b` does not exist at http://h: check the name"),
            (code(404, "NoSuchKey"), NotFound, Never, "no such object"),
            (code(403, "AccessDenied"), PermissionDenied, Never, "credentials from env"),
            (code(403, "InvalidAccessKeyId"), PermissionDenied, Never, "access key id from env"),
            (code(403, "SignatureDoesNotMatch"), PermissionDenied, Never, "secret from env"),
            (code(403, "RequestTimeTooSkewed"), PermissionDenied, Never, "clock"),
            (code(400, "ExpiredToken"), PermissionDenied, Never, "expired"),
            (code(503, "SlowDown"), Unavailable, Later, "overloaded"),
            (code(500, "InternalError"), Unavailable, Later, "failed"),
            (code(501, "NotImplemented"), Unsupported, Never, "does not offer"),
            (code(412, "PreconditionFailed"), Stale, Never, "changed"),
            (code(409, "OperationAborted"), Busy, Later, "busy"),
            (code(409, "ConditionalRequestConflict"), Busy, Later, "busy"),
            (code(409, "FileAlreadyExists"), Conflict, Never, "exists already"),
            (code(409, "PositionNotEqualToLength"), Conflict, Never, "another size"),
            (code(409, "ObjectNotAppendable"), Unsupported, Never, "appending"),
            (code(400, "EntityTooLarge"), TooLarge, Never, "this large"),
            (code(400, "KeyTooLongError"), NameTooLong, Never, "this long"),
            (code(400, "XMinioInvalidObjectName"), NameTooLong, Never, "255 bytes"),
            (code(400, "BadDigest"), Corrupt, Later, "other bytes"),
            (error_for(507, ""), NoSpace, Never, "full"),
            (error_for(502, "<html>"), Unavailable, Later, "failed"),
            (error_for(429, ""), Unavailable, Later, "rate"),
            (error_for(301, ""), Invalid, Never, "elsewhere"),
        ] {
            assert_eq!((e.kind(), e.retry()), (kind, retry), "{e}");
            assert!(e.to_string().contains(text), "{e} lacks `{text}`");
        }
    }

    #[test]
    fn a_wrong_region_error_names_the_right_region() {
        let e =
            error_for(403, "<Error><Code>AccessDenied</Code><Endpoint>oss-cn-beijing.aliyuncs.com</Endpoint></Error>");
        assert!(e.is(Kind::Invalid) && e.message().contains("endpoint=oss-cn-beijing.aliyuncs.com"), "{e}");
        let e = error_for(400, "<Error><Code>AuthorizationHeaderMalformed</Code><Region>eu-west-1</Region></Error>");
        assert!(e.message().contains("region `eu-west-1`"), "{e}");
        let mut headers = HeaderMap::new();
        headers.insert("x-amz-bucket-region", http::HeaderValue::from_static("ap-south-1"));
        let (e, _) = refused(&about(), StatusCode::MOVED_PERMANENTLY, &headers, b"");
        assert!(e.message().contains("ap-south-1"), "{e}");
    }
}
