//! The HTTP/1.1 client for one bucket, used only by [`super::ObjectBackend`].
//!
//! It builds, signs and sends requests. A failed response becomes an error with a kind, a retry
//! policy and a suggested fix. Retrying is left to the caller.
//!
//! It uses hyper directly, because reqwest only accepts `url::Url`. That type removes `.` and `..`
//! path segments even when they are encoded, which makes keys such as `a/../b` unreachable. hyper
//! also gives us its buffers without a copy.
//!
//! Invariants:
//!
//! - The bytes that are signed are exactly the bytes that are sent.
//! - The `timeout` option bounds every wait: connecting, sending each body chunk, and receiving the
//!   first and each later chunk of the response.
//! - Dropping the client closes its connections.
//!
//! An OSS signature never covers the body. An S3 signature covers either the body's SHA-256 or the
//! placeholder UNSIGNED-PAYLOAD. Over https we use the placeholder, as the SDKs do, because TLS
//! already protects the content. Over http we use the hash, because nothing else protects the
//! content and some servers require it. The `payload_hash` option overrides this choice. Small
//! bodies are always hashed.
//!
//! Buckets with a default retention period only accept uploads with a Content-MD5. The checksum is
//! expensive to compute, so the client omits it until the store rejects an upload for that reason.

use super::body::{Progress, RequestBody, total};
use super::credentials::{Credentials, LoadedKeys};
use super::error::{self, Label, StoreInfo};
use super::proxy::StoreConnector;
use super::settings::{
    check_bucket, connector, defaults, flag, host_name, invalid, path_style, signature, without_default_port,
};
use super::sign::{self, RequestSigner, Target};
use bytes::Bytes;
use efc_common::source::{SourceKind, SourceSpec, StaticKeys};
use efc_common::task::TaskGroup;
use efc_common::units::parse_duration;
use efc_common::{Error, Kind, Result, Retry};
use http::header::{CONTENT_LENGTH, HOST, PROXY_AUTHORIZATION, RANGE, USER_AGENT};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, Uri};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client as Engine;
use hyper_util::rt::TokioTimer;
use parking_lot::RwLock;
use std::borrow::Cow;
use std::fmt::{self, Display};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, timeout_at};
use tracing::trace;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15);
const DEFAULT_CONNECTIONS: usize = 128;
/// Stores close idle connections after 20 s (S3) to 60 s (OSS). We close them earlier, so that no
/// request is sent on a closing connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The most that one read takes from a socket. Fewer, larger reads cost less CPU time. A buffer
/// only grows to this size on a connection whose responses fill it.
const READ_BUFFER_BYTES: usize = 1 << 20;
/// The number of headers that the client adds to a typical request.
const COMMON_HEADERS: usize = 6;
/// The maximum size of an error body.
const ERROR_BYTES_MAX: usize = 64 << 10;
/// S3 bodies up to this size are always hashed. They include the XML documents, and hashing them is
/// cheap.
const HASH_ALWAYS_BYTES: u64 = 16 << 10;
/// Bodies of at least this size are hashed on a blocking thread.
const HASH_BLOCKING_BYTES: u64 = 1 << 20;

/// The protocol that a store uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// Amazon S3 and compatible stores.
    S3,
    /// The native protocol of Alibaba Cloud OSS.
    Oss,
}

impl Dialect {
    /// Returns the argument that matches this dialect.
    pub(crate) fn pick<T>(self, s3: T, oss: T) -> T {
        match self {
            Dialect::S3 => s3,
            Dialect::Oss => oss,
        }
    }
}

/// A request to the store, before it is encoded and signed.
pub(crate) struct StoreRequest<'a> {
    /// The HTTP method.
    pub(crate) method: Method,
    /// The unencoded object key. It is empty for requests to the bucket itself.
    pub(crate) key: &'a [u8],
    /// The query parameters, with unencoded values.
    pub(crate) query: &'a [(&'static str, &'a [u8])],
    /// The request-specific headers.
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
    /// The chunks of the body.
    pub(crate) body: &'a [Bytes],
    /// The time that the store may take to respond in addition to `timeout`.
    pub(crate) extra_timeout: Duration,
}

impl<'a> StoreRequest<'a> {
    /// Creates a request with no parameters, headers or body.
    pub(crate) fn new(method: Method, key: &'a [u8]) -> StoreRequest<'a> {
        StoreRequest { method, key, query: &[], headers: Vec::new(), body: &[], extra_timeout: Duration::ZERO }
    }
}

/// Formats the method, key, parameters and preconditions for logs.
impl Display for StoreRequest<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.key.escape_ascii())?;
        self.query.iter().try_for_each(|(name, value)| write!(f, " {name}={}", value.escape_ascii()))?;
        let conditions = self.headers.iter().filter(|(name, _)| name.as_str().contains("if-"));
        conditions.into_iter().try_for_each(|(name, value)| write!(f, " {name}: {}", value.as_bytes().escape_ascii()))
    }
}

/// The connection pool, credentials and request settings for one bucket.
pub(crate) struct BucketClient {
    engine: Engine<HttpsConnector<StoreConnector>, RequestBody>,
    /// The `Proxy-Authorization` header, if an HTTP proxy requires one.
    proxy_auth: Option<HeaderValue>,
    tasks: TaskGroup,
    signer: RequestSigner,
    /// Replacing the credentials does not affect requests that are already in flight.
    credentials: RwLock<Arc<Credentials>>,
    /// The scheme, host and port. The host includes the bucket unless `path_style` is set.
    base: Uri,
    /// The value of the Host header.
    host: HeaderValue,
    path_style: bool,
    hash_payload: bool,
    /// Whether the store has rejected an upload for lacking a Content-MD5.
    wants_md5: AtomicBool,
    timeout: Duration,
    /// The storage class and encryption headers that the mount options apply to new objects.
    pub(crate) defaults: Vec<(HeaderName, HeaderValue)>,
    requester_pays: bool,
    pub(crate) dialect: Dialect,
    pub(crate) about: StoreInfo,
}

impl Drop for BucketClient {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

/// Runs hyper's connection tasks in the client's group.
#[derive(Clone)]
struct Spawner(TaskGroup);

impl<F> hyper::rt::Executor<F> for Spawner
where
    F: Future + Send + 'static,
    F::Output: Send,
{
    fn execute(&self, future: F) {
        self.0.spawn(async {
            future.await;
        });
    }
}

impl BucketClient {
    /// Creates a client from the options of `spec`, without sending any request.
    pub(crate) fn new(spec: &SourceSpec, credentials: Credentials) -> Result<BucketClient> {
        let dialect = match spec.kind {
            SourceKind::S3 => Dialect::S3,
            SourceKind::Oss => Dialect::Oss,
            other => return Err(invalid(format!("{}:// is not an object store", other.scheme()))),
        };
        check_bucket(&spec.bucket)?;
        let timeout = spec.option("timeout").map_or(Ok(DEFAULT_TIMEOUT), parse_duration)?;
        let connections = match spec.option("connections") {
            None => DEFAULT_CONNECTIONS,
            Some(n) => (n.parse().ok().filter(|n| (1..=4096).contains(n)))
                .ok_or_else(|| invalid(format!("connections={n} must be a number from 1 to 4096")))?,
        };
        let (scheme, service) = (spec.endpoint.split_once("://"))
            .ok_or_else(|| invalid(format!("endpoint `{}` must be http[s]://host[:port]", spec.endpoint)))?;
        let path_style = path_style(spec, scheme, service)?;
        let hash_payload = flag(spec, "payload_hash")?.unwrap_or(scheme != "https");
        let host = if path_style { service.to_string() } else { format!("{}.{service}", spec.bucket) };
        let base: Uri = (format!("{scheme}://{host}").parse())
            .map_err(|e| invalid(format!("endpoint `{}` is not a valid address", spec.endpoint)).caused_by(e))?;
        let host = HeaderValue::try_from(without_default_port(&host, scheme))
            .map_err(|_| invalid(format!("`{host}` is not a valid host name")))?;
        let (connector, proxy_auth) = connector(spec, &base, timeout)?;
        let tasks = TaskGroup::new();
        let engine = Engine::builder(Spawner(tasks.clone()))
            .pool_max_idle_per_host(connections)
            .pool_idle_timeout(IDLE_TIMEOUT)
            .http1_max_buf_size(READ_BUFFER_BYTES)
            .pool_timer(TokioTimer::new())
            .build(connector);
        let about = StoreInfo {
            bucket: spec.bucket.clone(),
            endpoint: spec.endpoint.clone(),
            credentials: Label::new(credentials.label()),
        };
        let signer = RequestSigner::new(signature(spec, dialect, service)?);
        Ok(BucketClient {
            engine,
            proxy_auth,
            tasks,
            signer,
            credentials: RwLock::new(Arc::new(credentials)),
            base,
            host,
            path_style,
            hash_payload,
            wants_md5: AtomicBool::new(false),
            timeout,
            defaults: defaults(spec, dialect)?,
            requester_pays: flag(spec, "requester_pays")?.unwrap_or(false),
            dialect,
            about,
        })
    }

    /// Returns whether the endpoint is Amazon S3 itself rather than a compatible store.
    pub(crate) fn is_amazon(&self) -> bool {
        let host = host_name(self.host.to_str().unwrap_or_default());
        self.dialect == Dialect::S3 && (host.ends_with(".amazonaws.com") || host.ends_with(".amazonaws.com.cn"))
    }

    /// Returns whether the store is known to report the same ETags in listings and in GET
    /// responses.
    pub(crate) fn has_consistent_etags(&self) -> bool {
        self.dialect == Dialect::Oss || self.is_amazon()
    }

    /// Signs all future requests with the credentials of `other`.
    pub(crate) fn replace_credentials(&self, other: &BucketClient) {
        let credentials = other.credentials.read().clone();
        self.about.credentials.replace(credentials.label());
        *self.credentials.write() = credentials;
    }

    /// See [`super::Signer::keys_to_send`].
    pub(crate) async fn keys_to_send(&self) -> Result<Option<StaticKeys>> {
        let credentials = self.credentials.read().clone();
        credentials.keys_to_send().await
    }

    /// Sends `call`. A 2xx response is returned with its body unread, and any other status becomes
    /// an error.
    pub(crate) async fn send(&self, call: &StoreRequest<'_>) -> Result<Response<Incoming>> {
        let credentials = self.credentials.read().clone();
        let held = credentials.get().await?;
        let has_md5 = self.wants_md5.load(Relaxed);
        let mut response = self.exchange(call, held.as_deref()).await?;
        let mut reason = None;
        if let Some(held) = held.as_deref()
            && call.method == Method::HEAD
            && matches!(response.status().as_u16(), 400 | 403)
        {
            reason = self.head_error_body(call.key, held, response.status()).await;
            if reason.is_none() {
                response = self.exchange(call, Some(held)).await?;
            }
        }
        if response.status().is_success() {
            held.iter().for_each(|held| credentials.accepted(held));
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let body = match reason {
            Some(reason) => reason,
            // Even if the error body is cut short, the status is still usable.
            None => self.collect(body, ERROR_BYTES_MAX).await.unwrap_or_default(),
        };
        let (error, document) = error::refused(&self.about, head.status, &head.headers, &body);
        let renewed = match &held {
            Some(held) if document.wants_fresh_credentials() => credentials.refused(held, document.has_expired()),
            _ => false,
        };
        let lacks_md5 = !has_md5 && call.method == Method::PUT && document.wants_md5();
        if lacks_md5 && !self.wants_md5.swap(true, Relaxed) {
            tracing::info!(bucket = %self.about.bucket, "the bucket requires Content-MD5 on uploads; sending it \
                from now on");
        }
        Err(if renewed || lacks_md5 { error.with_retry(Retry::Later) } else { error })
    }

    /// Signs and sends a request, and waits for the response headers.
    async fn exchange(&self, call: &StoreRequest<'_>, held: Option<&LoadedKeys>) -> Result<Response<Incoming>> {
        let payload = match held {
            Some(_) => self.payload(call.body).await?,
            None => "".into(),
        };
        let md5 = match call.method {
            Method::PUT if self.wants_md5.load(Relaxed) => Some(hashed(call.body, sign::md5).await?),
            _ => None,
        };
        let request = self.request(call, held, &payload, md5)?;
        let progress = request.body().progress();
        trace!(request = %call, "sending request to the store");
        let answer = self.within(&progress, call.extra_timeout, self.engine.request(request)).await?.map_err(|e| {
            let connecting = e.is_connect();
            error::unreachable(&self.about, e, connecting)
        })?;
        trace!(request = %call, status = answer.status().as_u16(), "received response from the store");
        Ok(answer)
    }

    /// Returns the error body for a rejected HEAD.
    ///
    /// A HEAD response has no body, so it cannot report details such as expired keys. A GET for the
    /// same object fails for the same reason and does have a body. Returns `None` if the GET
    /// succeeds, which means that the problem has gone away.
    async fn head_error_body(&self, key: &[u8], held: &LoadedKeys, status: StatusCode) -> Option<Vec<u8>> {
        let first_byte = (RANGE, HeaderValue::from_static("bytes=0-0"));
        let call = StoreRequest { headers: vec![first_byte], ..StoreRequest::new(Method::GET, key) };
        match self.exchange(&call, Some(held)).await {
            Ok(answer) if answer.status().is_success() => None,
            Ok(answer) if answer.status() == status => {
                Some(self.collect(answer.into_body(), ERROR_BYTES_MAX).await.unwrap_or_default())
            }
            _ => Some(Vec::new()),
        }
    }

    /// Waits for `call`, and times out only if it stops making progress.
    async fn within<T>(
        &self,
        progress: &Progress,
        extra_timeout: Duration,
        call: impl Future<Output = T>,
    ) -> Result<T> {
        let extra_timeout = self.timeout + extra_timeout;
        let mut call = std::pin::pin!(call);
        loop {
            if let Ok(answer) = timeout_at(progress.last() + extra_timeout, &mut call).await {
                return Ok(answer);
            }
            if progress.last() + extra_timeout <= Instant::now() {
                let (endpoint, ms) = (&self.about.endpoint, extra_timeout.as_millis());
                return Err(Error::new(Kind::Timeout, format!("{endpoint} did not answer within {ms} ms")));
            }
        }
    }

    /// Returns the payload hash to sign. The module documentation explains the policy.
    async fn payload(&self, body: &[Bytes]) -> Result<Cow<'static, str>> {
        let size = total(body);
        match self.dialect {
            Dialect::Oss => Ok(sign::UNSIGNED.into()),
            Dialect::S3 if size == 0 => Ok(sign::EMPTY_SHA256.into()),
            Dialect::S3 if size > HASH_ALWAYS_BYTES && !self.hash_payload => Ok(sign::UNSIGNED.into()),
            Dialect::S3 => Ok(hashed(body, sign::hash).await?.into()),
        }
    }

    /// Reads a whole body of at most `max` bytes.
    pub(crate) async fn collect(&self, mut body: Incoming, max: usize) -> Result<Vec<u8>> {
        let mut out = Vec::new();
        while let Some(piece) = self.piece(&mut body).await? {
            if out.len() + piece.len() > max {
                let message = format!("{} sent a response of more than {max} bytes", self.about.endpoint);
                return Err(Error::new(Kind::Corrupt, message));
            }
            out.extend_from_slice(&piece);
        }
        Ok(out)
    }

    /// Returns the next chunk of a response body, or `None` at the end.
    pub(crate) async fn piece(&self, body: &mut Incoming) -> Result<Option<Bytes>> {
        loop {
            let frame = tokio::time::timeout(self.timeout, body.frame()).await.map_err(|_| {
                let (endpoint, ms) = (&self.about.endpoint, self.timeout.as_millis());
                Error::new(Kind::Timeout, format!("{endpoint} sent nothing for {ms} ms in the middle of a response"))
            })?;
            match frame {
                None => return Ok(None),
                Some(Err(e)) => return Err(error::unreachable(&self.about, e, false)),
                // Skip trailers and empty frames.
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) if !data.is_empty() => return Ok(Some(data)),
                    _ => continue,
                },
            }
        }
    }

    /// Builds the HTTP request, and signs it unless access is anonymous.
    fn request(
        &self,
        call: &StoreRequest<'_>,
        held: Option<&LoadedKeys>,
        payload: &str,
        md5: Option<String>,
    ) -> Result<http::Request<RequestBody>> {
        let key = sign::encode_path(call.key);
        let mut path =
            if self.path_style { ["/", &self.about.bucket, "/", &key].concat() } else { ["/", &key].concat() };
        let mut query: Vec<(String, String)> =
            call.query.iter().map(|(name, value)| ((*name).to_string(), sign::encode_query(value))).collect();
        query.sort();
        let mut headers = HeaderMap::with_capacity(call.headers.len() + COMMON_HEADERS);
        call.headers.iter().for_each(|(name, value)| _ = headers.append(name, value.clone()));
        if let Some(md5) = md5 {
            headers.insert(sign::CONTENT_MD5, sign::header_value(&md5)?);
        }
        if self.requester_pays {
            let name = self.dialect.pick("x-amz-request-payer", "x-oss-request-payer");
            headers.insert(HeaderName::from_static(name), HeaderValue::from_static("requester"));
        }
        if let Some(held) = held {
            let target = Target {
                method: call.method.as_str(),
                host: self.host.as_bytes(),
                path: &path,
                bucket: &self.about.bucket,
                key: call.key,
                query: &query,
                payload,
            };
            self.signer.sign(&held.keys, SystemTime::now(), &target, &mut headers)?;
        }
        headers.insert(HOST, self.host.clone());
        if let Some(auth) = &self.proxy_auth {
            headers.insert(PROXY_AUTHORIZATION, auth.clone());
        }
        headers.insert(USER_AGENT, HeaderValue::from_static(concat!("efc/", env!("CARGO_PKG_VERSION"))));
        if matches!(call.method, Method::PUT | Method::POST) {
            // hyper omits this header for an empty body, but stores answer 411 if it is missing.
            headers.insert(CONTENT_LENGTH, HeaderValue::from(total(call.body)));
        }
        if !query.is_empty() {
            path.extend(["?", &sign::query(&query, false)]);
        }
        let too_long = |e| invalid("the key is too long for a request".into()).caused_by(e);
        let mut uri = self.base.clone().into_parts();
        uri.path_and_query = Some(PathAndQuery::try_from(path).map_err(|e| too_long(http::Error::from(e)))?);
        let mut request = http::Request::builder()
            .method(call.method.clone())
            .uri(uri)
            .body(RequestBody::new(call.body))
            .map_err(too_long)?;
        *request.headers_mut() = headers;
        Ok(request)
    }
}

/// Hashes a body, on a blocking thread if it is large.
async fn hashed(body: &[Bytes], hash: fn(&[Bytes]) -> String) -> Result<String> {
    if total(body) < HASH_BLOCKING_BYTES {
        return Ok(hash(body));
    }
    let body = body.to_vec();
    let hashed = tokio::task::spawn_blocking(move || hash(&body)).await;
    hashed.map_err(|e| Error::new(Kind::Cancelled, "the process is stopping").caused_by(e))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::sign::Signature;
    use efc_common::source::SecretRef;

    fn client(url: &str, options: &[(&str, &str)]) -> Result<BucketClient> {
        let options = options.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect();
        let spec = SourceSpec::parse(url, options, SecretRef::Anonymous)?;
        BucketClient::new(&spec, Credentials::new(&spec, None)?)
    }

    #[test]
    fn the_addressing_style_depends_on_endpoint_and_bucket() {
        for (url, options, base, path_style) in [
            ("s3://b", &[][..], "https://b.s3.us-east-1.amazonaws.com", false),
            ("s3://b.c", &[], "https://s3.us-east-1.amazonaws.com", true),
            ("s3://b", &[("endpoint", "http://minio:9000")], "http://minio:9000", true),
            ("s3://b", &[("endpoint", "http://minio:9000"), ("path_style", "false")], "http://b.minio:9000", false),
            ("oss://b", &[("region", "cn-hangzhou")], "https://b.oss-cn-hangzhou.aliyuncs.com", false),
            ("oss://b", &[("endpoint", "http://127.0.0.1:80"), ("sig", "v1")], "http://127.0.0.1:80", true),
            ("oss://b", &[("endpoint", "http://[::1]:80"), ("sig", "v1")], "http://[::1]:80", true),
        ] {
            let c = client(url, options).expect(url);
            assert_eq!((c.base.to_string(), c.path_style), (format!("{base}/"), path_style), "{url} {options:?}");
        }
        assert_eq!(client("oss://b", &[("endpoint", "http://h:80"), ("sig", "v1")]).expect("c").host, "b.h");
    }

    #[test]
    fn the_signing_region_comes_from_options_or_endpoint() {
        for (url, options, signature) in [
            (
                "s3://b",
                &[("endpoint", "https://s3.eu-west-1.amazonaws.com")][..],
                Signature::S3 { region: "eu-west-1".into() },
            ),
            ("s3://b", &[("endpoint", "http://h")], Signature::S3 { region: "us-east-1".into() }),
            ("s3://b", &[("endpoint", "https://s3.amazonaws.com")], Signature::S3 { region: "us-east-1".into() }),
            (
                "s3://b",
                &[("endpoint", "https://s3.dualstack.eu-west-1.amazonaws.com")],
                Signature::S3 { region: "eu-west-1".into() },
            ),
            (
                "s3://b",
                &[("endpoint", "https://s3-fips.dualstack.us-gov-west-1.amazonaws.com:443")],
                Signature::S3 { region: "us-gov-west-1".into() },
            ),
            (
                "s3://b",
                &[("endpoint", "https://bucket.vpce-0a1b2c-3d4e-5.s3.us-east-2.vpce.amazonaws.com")],
                Signature::S3 { region: "us-east-2".into() },
            ),
            (
                "s3://b",
                &[("endpoint", "https://s3.cn-north-1.amazonaws.com.cn")],
                Signature::S3 { region: "cn-north-1".into() },
            ),
            (
                "s3://b",
                &[("endpoint", "https://s3-us-west-2.amazonaws.com")],
                Signature::S3 { region: "us-west-2".into() },
            ),
            (
                "oss://b",
                &[("endpoint", "https://cn-hangzhou.oss.aliyuncs.com")],
                Signature::OssV4 { region: "cn-hangzhou".into() },
            ),
            (
                "oss://b",
                &[("endpoint", "oss-cn-beijing-internal.aliyuncs.com")],
                Signature::OssV4 { region: "cn-beijing".into() },
            ),
            (
                "oss://b",
                &[("endpoint", "http://h"), ("region", "oss-cn-x")],
                Signature::OssV4 { region: "cn-x".into() },
            ),
            ("oss://b", &[("endpoint", "http://h"), ("sig", "v1")], Signature::OssV1),
        ] {
            assert_eq!(client(url, options).expect(url).signer.signature, signature, "{options:?}");
        }
    }

    #[test]
    fn invalid_options_are_rejected_with_a_helpful_message() {
        for (url, options, text) in [
            ("oss://b", &[("endpoint", "https://oss-accelerate.aliyuncs.com")][..], "region="),
            ("s3://b", &[("sig", "v1")], "use v4"),
            ("s3://b", &[("connections", "0")], "connections=0"),
            ("s3://b", &[("path_style", "yes")], "path_style=yes"),
            ("s3://b", &[("payload_hash", "md5")], "payload_hash=md5"),
            ("s3://b", &[("requester_pays", "yes")], "requester_pays=yes"),
            ("s3://b", &[("storage_class", "two\nlines")], "storage_class="),
            ("s3://b", &[("sse", "AES256"), ("sse_kms_key", "k")], "sse_kms_key"),
            ("s3://b", &[("ca_file", "/nonexistent.pem")], "/nonexistent.pem"),
            ("s3://a?b", &[], "bucket name"),
        ] {
            let e = client(url, options).err().expect(text);
            assert!(e.is(Kind::Invalid) && e.to_string().contains(text), "{e}");
        }
    }

    #[test]
    fn keys_are_sent_without_path_normalization() {
        let c = client("s3://b", &[("endpoint", "http://h:1")]).expect("client");
        for (key, path) in [
            (&b"a/../b/./c"[..], "/b/a/../b/./c"),
            (b"..", "/b/.."),
            (b"//x//", "/b///x//"),
            (b"\xff\n\0 +?#%", "/b/%FF%0A%00%20%2B%3F%23%25"),
        ] {
            let call = StoreRequest {
                query: &[("prefix", b"a b"), ("delimiter", b"/")],
                ..StoreRequest::new(Method::GET, key)
            };
            let request = c.request(&call, None, "", None).expect("request");
            assert_eq!(
                request.uri().path_and_query().expect("path").as_str(),
                format!("{path}?delimiter=%2F&prefix=a%20b")
            );
        }
    }
}
