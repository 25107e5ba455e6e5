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
//! - The `timeout` option bounds every wait: for the connection, for the store to acknowledge more
//!   of the body, and for the first and each later chunk of the response.
//! - Dropping the client closes its connections.
//!
//! An OSS signature never covers the body. An S3 signature covers either the body's SHA-256 or the
//! placeholder UNSIGNED-PAYLOAD. Over https we use the placeholder, as the SDKs do, because TLS
//! already protects the content. Over http we use the hash, because some servers require it, unless
//! a signed Content-MD5 protects the content. The `payload_hash` option overrides this choice.
//! Small bodies are always hashed.
//!
//! Buckets with a default retention period only accept uploads with a Content-MD5. The checksum is
//! expensive to compute, so the client omits it until the store rejects an upload for that reason.

use super::credentials::{Credentials, LoadedKeys, Signer, bearer};
use super::error::{self, StoreInfo};
use super::put::response_date;
use super::route::Route;
use super::settings::{check_bucket, defaults, flag, host_name, path_style, signature, split_endpoint};
use super::sign::{self, RequestSigner, Signature, Target};
use super::{azure, google};
use crate::documents::DocumentMemory;
use crate::outgoing::{Pools, RequestBody, invalid, request_timeout};
use crate::payload::Payload;
use crate::progress::{self, SendMeter};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use efc_common::error::Reason;
use efc_common::fair::CallerId;
use efc_common::node::Time;
use efc_common::source::{SourceKind, SourceSpec, amazon};
use efc_common::span::{self, TimedSpan};
use efc_common::usage::{STORE_HEADS, STORE_LISTS, STORE_WRITES};
use efc_common::{Error, Kind, Result, Retry};
use http::header::{AUTHORIZATION, CONTENT_LENGTH, HOST, PROXY_AUTHORIZATION, RANGE, USER_AGENT};
use http::uri::PathAndQuery;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::client::legacy::connect::capture_connection;
use percent_encoding::percent_decode_str;
use std::borrow::Cow;
use std::fmt::{self, Display};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::sync::{OnceLock, Weak};
use std::time::{Duration, UNIX_EPOCH};
use tracing::{debug, debug_span, trace};

/// The maximum number of redirects that one request follows.
const REDIRECTS_MAX: usize = 4;
/// The internal endpoint of OSS is silent outside its region. This allows for one lost packet.
const INTERNAL_TIMEOUT: Duration = Duration::from_secs(2);
/// A smaller difference between two clocks does not explain a refused signature.
const SKEW_SECS_MIN: u64 = 10;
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
    /// Azure's Blob service.
    Azure,
    /// The JSON API of Google Cloud Storage.
    Google,
}

impl Dialect {
    /// Returns `oss` for OSS, and otherwise `s3`.
    pub(crate) fn pick<T>(self, s3: T, oss: T) -> T {
        if self == Dialect::Oss { oss } else { s3 }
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
    /// The body.
    pub(crate) body: Payload,
    /// The time that the store may take to respond in addition to `timeout`.
    pub(crate) extra_timeout: Duration,
}

impl<'a> StoreRequest<'a> {
    /// Creates a request with no parameters, headers or body.
    pub(crate) fn new(method: Method, key: &'a [u8]) -> StoreRequest<'a> {
        StoreRequest {
            method,
            key,
            query: &[],
            headers: Vec::new(),
            body: Payload::default(),
            extra_timeout: Duration::ZERO,
        }
    }

    /// Counts the request for the dashboard, unless it is a download. One call to the backend can
    /// send several, and the cloud bills each.
    fn count(&self) {
        let counter = match self.method {
            Method::GET if self.key.is_empty() => &STORE_LISTS,
            Method::GET => return,
            Method::HEAD => &STORE_HEADS,
            _ => &STORE_WRITES,
        };
        counter.fetch_add(1, Relaxed);
    }

    /// Returns the value of the `Range` header.
    fn range(&self) -> Option<&str> {
        let (_, value) = self.headers.iter().find(|(name, _)| name == RANGE)?;
        value.to_str().ok()
    }
}

/// Formats the method, key, parameters and preconditions for logs.
impl Display for StoreRequest<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.key.escape_ascii())?;
        for (name, value) in self.query {
            write!(f, " {name}={}", value.escape_ascii())?;
        }
        let conditions = self.headers.iter().filter(|(name, _)| name.as_str().contains("if-"));
        for (name, value) in conditions {
            write!(f, " {name}: {}", value.as_bytes().escape_ascii())?;
        }
        Ok(())
    }
}

/// The way to a bucket that Amazon has in another region than the endpoint's.
struct OtherRegion {
    route: Route,
    signer: RequestSigner,
}

/// The connection pool, credentials and request settings for one bucket.
pub(crate) struct BucketClient {
    pools: Pools,
    caller: CallerId,
    /// The route through the endpoint.
    route: Route,
    /// `None` unless the store signs like S3 or OSS.
    signer: Option<RequestSigner>,
    /// Replaces `route` and `signer`, once the store has named the region.
    other_region: OnceLock<OtherRegion>,
    /// The route inside the bucket's region of OSS, if the source names no endpoint.
    internal: Option<Route>,
    /// Whether that route answers. It then replaces `route`, whose traffic is billed.
    is_inside: tokio::sync::OnceCell<bool>,
    pub(crate) keys: Signer,
    /// The seconds by which the store's clock is ahead of ours, once it has refused our time.
    skew: AtomicI64,
    /// The `Date` of the latest response.
    store_time: AtomicI64,
    hash_payload: Option<bool>,
    has_tls: bool,
    /// Whether the store has rejected an upload for lacking a Content-MD5.
    wants_md5: AtomicBool,
    pub(crate) is_gateway: AtomicBool,
    pub(super) minio: super::minio::MinioSigns,
    timeout: Duration,
    /// The storage class and encryption headers that the mount options apply to new objects.
    pub(crate) defaults: Vec<(HeaderName, HeaderValue)>,
    requester_pays: bool,
    pub(crate) dialect: Dialect,
    pub(crate) about: StoreInfo,
}

impl BucketClient {
    /// Creates a client from the options of `spec`, without sending any request.
    pub(crate) fn new(spec: &SourceSpec, credentials: Credentials) -> Result<BucketClient> {
        let dialect = match spec.kind {
            SourceKind::S3 => Dialect::S3,
            SourceKind::Oss => Dialect::Oss,
            SourceKind::Azure => Dialect::Azure,
            SourceKind::Google => Dialect::Google,
            other => return Err(invalid(format!("{}:// is not an object store", other.scheme()))),
        };
        check_bucket(&spec.bucket)?;
        let (scheme, service, path) = split_endpoint(&spec.endpoint);
        let pools = Pools::new(spec);
        let mut path = Vec::from_iter(percent_decode_str(path));
        let has_path_style =
            dialect == Dialect::Azure || dialect != Dialect::Google && path_style(spec, scheme, service)?;
        if has_path_style {
            path.extend(format!("/{}", spec.bucket).bytes());
        }
        let route_through = |service: &str| {
            let has_own_host = dialect != Dialect::Google && !has_path_style;
            let name = if has_own_host { format!("{}.{service}", spec.bucket) } else { service.into() };
            pools.host(scheme, &name).map(|host| Route { host, path: sign::encode_path(&path) + "/" })
        };
        let route = route_through(service)?;
        let is_free_to_choose = dialect == Dialect::Oss && spec.option("endpoint").is_none();
        let region = service.strip_suffix(".aliyuncs.com").filter(|_| is_free_to_choose);
        let internal = region.map(|region| route_through(&format!("{region}-internal.aliyuncs.com"))).transpose()?;
        let keys = Signer::new(credentials);
        let about =
            StoreInfo { bucket: spec.bucket.clone(), endpoint: spec.endpoint.clone(), credentials: keys.label() };
        let signer =
            spec.kind.is_like_s3().then(|| signature(spec, dialect, service)).transpose()?.map(RequestSigner::new);
        Ok(BucketClient {
            caller: spec.caller(),
            pools,
            route,
            internal,
            is_inside: tokio::sync::OnceCell::new(),
            signer,
            other_region: OnceLock::new(),
            keys,
            skew: AtomicI64::new(0),
            store_time: AtomicI64::new(0),
            hash_payload: flag(spec, "payload_hash")?,
            has_tls: scheme == "https",
            wants_md5: AtomicBool::new(false),
            is_gateway: AtomicBool::new(false),
            minio: Default::default(),
            timeout: request_timeout(spec)?,
            defaults: defaults(spec, dialect)?,
            requester_pays: flag(spec, "requester_pays")?.unwrap_or(false),
            dialect,
            about,
        })
    }

    /// Returns whether the endpoint is Amazon S3 itself rather than a compatible store.
    pub(crate) fn is_amazon(&self) -> bool {
        let host = host_name(self.route.host.name.to_str().unwrap_or_default());
        self.dialect == Dialect::S3 && (host.ends_with(".amazonaws.com") || host.ends_with(".amazonaws.com.cn"))
    }

    /// Returns whether the store speaks its own protocol. It then needs none of our workarounds for
    /// stores that imitate S3, such as those for differing ETags or for unpacked content.
    pub(crate) fn is_original(&self) -> bool {
        self.dialect != Dialect::S3 || self.is_amazon()
    }

    /// Returns a time that the store's clock has reached, in seconds.
    pub(crate) fn store_time(&self) -> i64 {
        self.store_time.load(Relaxed)
    }

    /// Sends `call`. A 2xx response is returned with its body unread, and any other status becomes
    /// an error.
    pub(crate) async fn send(&self, call: &StoreRequest<'_>) -> Result<Response<Incoming>> {
        let credentials = self.keys.credentials();
        let held = credentials.get().await?;
        let has_md5 = self.wants_md5.load(Relaxed);
        let skew = self.skew.load(Relaxed);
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
        self.store_time.store(response_date(response.headers()).unwrap_or(0), Relaxed);
        self.is_gateway.fetch_or(response.headers().contains_key(super::GATEWAY_HEADER), Relaxed);
        self.minio.note(response.headers());
        if response.status().is_success() {
            if let Some(held) = &held {
                credentials.accepted(held);
            }
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let body = match reason {
            Some(reason) => reason,
            // Even if the error body is cut short, the status is still usable.
            None => self.collect(body, ERROR_BYTES_MAX).await.unwrap_or_default(),
        };
        let (mut error, document) = error::refused(&self.about, head.status, &head.headers, &body);
        if head.headers.get("x-amz-delete-marker").is_some_and(|value| value == "true") {
            error = error.with(super::minio::DELETED, true);
        }
        // Each store has its own words for this, but the only argument that a HEAD can lack is the
        // object's encryption key. Without credentials, we have not asked for the code. Stores use
        // the same words for a key that is not UTF-8.
        let lacks_argument = str::from_utf8(call.key).is_ok()
            && (held.is_none() || matches!(document.code.as_str(), "InvalidRequest" | "InvalidArgument"));
        if call.method == Method::HEAD && head.status == StatusCode::BAD_REQUEST && lacks_argument {
            error = error.because(Reason::CustomerKey);
        }
        let renewed = match &held {
            Some(held) if document.wants_fresh_credentials() => credentials.refused(held, document.has_expired()),
            _ => false,
        };
        let lacks_md5 = !has_md5 && call.method == Method::PUT && document.wants_md5();
        if lacks_md5 && !self.wants_md5.swap(true, Relaxed) {
            tracing::info!(bucket = %self.about.bucket, "the bucket requires Content-MD5 on uploads; sending it \
                from now on");
        }
        let skewed = document.code == "RequestTimeTooSkewed" && self.follow_clock(&head.headers, skew);
        Err(if renewed || lacks_md5 || skewed { error.with_retry(Retry::Later) } else { error })
    }

    /// Signs future requests with the time in the store's response. Returns whether that changes
    /// anything for a request that was signed with the correction `used`.
    fn follow_clock(&self, headers: &HeaderMap, used: i64) -> bool {
        let skew = response_date(headers).map(|theirs| theirs - Time::now().secs);
        let skew = skew.filter(|skew| skew.abs_diff(used) >= SKEW_SECS_MIN);
        skew.inspect(|skew| self.skew.store(*skew, Relaxed)).is_some()
    }

    /// Signs and sends a request, follows redirects, and waits for the response headers.
    async fn exchange(&self, call: &StoreRequest<'_>, held: Option<&LoadedKeys>) -> Result<Response<Incoming>> {
        let payload = match held {
            Some(_) => self.payload(&call.body).await?,
            None => "".into(),
        };
        let md5 = match call.method {
            _ if call.body.md5.is_some() => call.body.md5.map(|md5| BASE64_STANDARD.encode(md5)),
            Method::PUT if self.wants_md5.load(Relaxed) => Some(hashed(&call.body, sign::md5).await?),
            _ => None,
        };
        let mut route = Cow::Borrowed(self.usual_route().await);
        for _ in 0..=REDIRECTS_MAX {
            let request = self.request(&route, call, held, &payload, md5.as_deref())?;
            let answer = self.transmit(&route, call, request).await?;
            if let Some(other) = self.follow_region(&answer)?
                && other.route.host.base != route.host.base
            {
                route = Cow::Borrowed(&other.route);
                continue;
            }
            match route.redirect(&self.pools, call.key, &answer)? {
                // Unlike a signature, a token would let the other host act in our name.
                Some(next) if held.is_some() && self.signer.is_none() && next.host.base != self.route.host.base => {
                    let endpoint = &self.about.endpoint;
                    let other = &next.host.base;
                    return Err(invalid(format!(
                        "{endpoint} redirects to {other}, which must not get its credentials: check endpoint="
                    )));
                }
                Some(next) => route = Cow::Owned(next),
                None => return Ok(answer),
            }
        }
        Err(invalid(format!("{} redirects in a circle: set endpoint= to the bucket's own", self.about.endpoint)))
    }

    async fn usual_route(&self) -> &Route {
        if let Some(internal) = &self.internal
            && *self.is_inside.get_or_init(|| self.answers(internal)).await
        {
            return internal;
        }
        self.other_region.get().map_or(&self.route, |other| &other.route)
    }

    /// Returns whether anything answers an unsigned request on the `internal` route.
    async fn answers(&self, internal: &Route) -> bool {
        let call = StoreRequest::new(Method::HEAD, b"");
        let ask = async { self.transmit(internal, &call, self.request(internal, &call, None, "", None)?).await };
        let answers = matches!(tokio::time::timeout(INTERNAL_TIMEOUT, ask).await, Ok(Ok(_)));
        if !answers {
            tracing::info!(
                endpoint = self.about.endpoint,
                "the internal endpoint does not answer; Alibaba Cloud \
                bills the traffic of the public one"
            );
        }
        answers
    }

    /// Returns the way to the bucket's own region, if `answer` is Amazon's refusal for another one.
    fn follow_region(&self, answer: &Response<Incoming>) -> Result<Option<&OtherRegion>> {
        if !matches!(answer.status().as_u16(), 301 | 400) {
            return Ok(None);
        }
        let named = answer.headers().get("x-amz-bucket-region").and_then(|value| value.to_str().ok());
        let Some((region, (service, tried))) = named.zip(amazon::parse_endpoint(&self.about.endpoint)) else {
            return Ok(None);
        };
        if region == tried || !amazon::is_region(region) {
            return Ok(None);
        }
        let endpoint = amazon::endpoint(service, region);
        let (scheme, service, _) = split_endpoint(&endpoint);
        let is_path_style = self.route.path != "/";
        let name = if is_path_style { service.into() } else { format!("{}.{service}", self.about.bucket) };
        let route =
            Route { host: self.pools.redirected(&self.route.host, scheme, &name)?, path: self.route.path.clone() };
        Ok(Some(self.other_region.get_or_init(|| {
            tracing::info!(bucket = %self.about.bucket, region, "following the bucket to its region");
            OtherRegion { route, signer: RequestSigner::new(Signature::S3 { region: region.into() }) }
        })))
    }

    /// Sends `request` and waits for the response headers for as long as its body moves.
    async fn transmit(
        &self,
        route: &Route,
        call: &StoreRequest<'_>,
        mut request: http::Request<RequestBody>,
    ) -> Result<Response<Incoming>> {
        let connection = capture_connection(&mut request);
        let delivered = || {
            let mut extras = Extensions::new();
            connection.connection_metadata().as_ref()?.get_extras(&mut extras);
            Some(extras.get::<Weak<SendMeter>>()?.upgrade()?.delivered())
        };
        let span = TimedSpan::begin(debug_span!(
            target: span::TARGET,
            "store",
            op = %call.method,
            key = %call.key.escape_ascii(),
            range = call.range(),
        ));
        trace!(request = %call, "sending request to the store");
        call.count();
        let patience = self.timeout + call.extra_timeout;
        let Some(answer) = progress::while_sending(patience, delivered, route.host.request(request)).await else {
            let endpoint = &self.about.endpoint;
            let ms = patience.as_millis();
            return Err(Error::new(Kind::Timeout, format!("{endpoint} did not answer within {ms} ms")));
        };
        let mut answer = answer.map_err(|e| {
            let connecting = e.is_connect();
            error::unreachable(&self.about, e, connecting)
        })?;
        let status = answer.status();
        trace!(request = %call, status = status.as_u16(), "received response from the store");
        span.note(|| debug!(target: span::TARGET, status = status.as_u16(), "answered"));
        // A download goes on after the headers, so its reader takes the span from here.
        if span.is_on() {
            answer.extensions_mut().insert(span);
        }
        // A store that refuses a request may leave its body unread and close the connection without
        // notice, as MinIO does after a failed precondition. The next request must not use it.
        if (status == StatusCode::PRECONDITION_FAILED || !status.is_success() && call.body.bytes() > 0)
            && let Some(connection) = connection.connection_metadata().as_ref()
        {
            connection.poison();
        }
        progress::report();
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

    /// Returns the payload hash to sign. The module documentation explains the policy.
    async fn payload(&self, body: &Payload) -> Result<Cow<'static, str>> {
        let size = body.bytes();
        let is_exposed = !self.has_tls && body.md5.is_none();
        match self.dialect {
            Dialect::S3 if size == 0 => Ok(sign::EMPTY_SHA256.into()),
            Dialect::S3 if size > HASH_ALWAYS_BYTES && !self.hash_payload.unwrap_or(is_exposed) => {
                Ok(sign::UNSIGNED.into())
            }
            Dialect::S3 => Ok(hashed(body, sign::hash).await?.into()),
            _ => Ok(sign::UNSIGNED.into()),
        }
    }

    /// Reads a whole body of at most `max` bytes.
    pub(crate) async fn collect(&self, mut body: Incoming, max: usize) -> Result<Vec<u8>> {
        let mut out = Vec::new();
        let mut memory = DocumentMemory::new(self.caller);
        while let Some(piece) = self.piece(&mut body).await? {
            if out.len() + piece.len() > max {
                let message = format!("{} sent a response of more than {max} bytes", self.about.endpoint);
                return Err(Error::new(Kind::Corrupt, message));
            }
            memory.add(piece.len())?;
            out.extend_from_slice(&piece);
            progress::report();
        }
        Ok(out)
    }

    /// Returns the next chunk of a response body, or `None` at the end.
    pub(crate) async fn piece(&self, body: &mut Incoming) -> Result<Option<Bytes>> {
        loop {
            let frame = tokio::time::timeout(self.timeout, body.frame()).await.map_err(|_| {
                let endpoint = &self.about.endpoint;
                let ms = self.timeout.as_millis();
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
        route: &Route,
        call: &StoreRequest<'_>,
        held: Option<&LoadedKeys>,
        payload: &str,
        md5: Option<&str>,
    ) -> Result<http::Request<RequestBody>> {
        if matches!(self.dialect, Dialect::Azure | Dialect::Google) && str::from_utf8(call.key).is_err() {
            return Err(invalid("the name of an object must be UTF-8".into()));
        }
        let mut path = match self.dialect {
            Dialect::Google => route.path.clone() + &google::path(&self.about.bucket, call),
            Dialect::Azure if call.key.is_empty() => route.path.trim_end_matches('/').into(),
            _ => route.path.clone() + &sign::encode_path(call.key),
        };
        let mut query: Vec<(String, String)> =
            call.query.iter().map(|(name, value)| ((*name).to_string(), sign::encode_query(value))).collect();
        query.sort();
        let mut headers = HeaderMap::with_capacity(call.headers.len() + COMMON_HEADERS);
        for (name, value) in &call.headers {
            headers.append(name, value.clone());
        }
        if let Some(md5) = md5 {
            headers.insert(sign::CONTENT_MD5, sign::header_value(md5)?);
        }
        if self.requester_pays {
            let name = self.dialect.pick("x-amz-request-payer", "x-oss-request-payer");
            headers.insert(HeaderName::from_static(name), HeaderValue::from_static("requester"));
        }
        let signer = self.other_region.get().map(|other| &other.signer).or(self.signer.as_ref());
        if let Some((held, signer)) = held.zip(signer) {
            let target = Target {
                method: call.method.as_str(),
                host: route.host.name.as_bytes(),
                path: &path,
                bucket: &self.about.bucket,
                key: call.key,
                query: &query,
                payload,
            };
            let secs = u64::try_from(Time::now().secs + self.skew.load(Relaxed)).unwrap_or(0);
            signer.sign(&held.keys, UNIX_EPOCH + Duration::from_secs(secs), &target, &mut headers)?;
        }
        headers.insert(HOST, route.host.name.clone());
        if let Some(auth) = &route.host.proxy_auth {
            headers.insert(PROXY_AUTHORIZATION, auth.clone());
        }
        headers.insert(USER_AGENT, HeaderValue::from_static(concat!("efc/", env!("CARGO_PKG_VERSION"))));
        if matches!(call.method, Method::PUT | Method::POST) {
            // hyper omits this header for an empty body, but stores answer 411 if it is missing.
            headers.insert(CONTENT_LENGTH, HeaderValue::from(call.body.bytes()));
        }
        if !query.is_empty() {
            path.extend(["?", &sign::query(&query, false)]);
        }
        let too_long = |e| invalid("the key is too long for a request".into()).caused_by(e);
        let mut uri = route.host.base.clone().into_parts();
        uri.path_and_query = Some(PathAndQuery::try_from(path).map_err(|e| too_long(http::Error::from(e)))?);
        let mut request = http::Request::builder()
            .method(call.method.clone())
            .uri(uri)
            .body(RequestBody::new(call.body.clone()))
            .map_err(too_long)?;
        *request.headers_mut() = headers;
        match (self.dialect, held.map(|held| &held.keys)) {
            (Dialect::Azure, keys) => azure::authorize(&mut request, keys)?,
            (Dialect::Google, Some(keys)) => _ = request.headers_mut().insert(AUTHORIZATION, bearer(keys)?),
            _ => {}
        }
        Ok(request)
    }
}

/// Hashes a body, on a blocking thread if it is large.
async fn hashed(body: &Payload, hash: fn(Payload) -> Result<String>) -> Result<String> {
    let body = body.clone();
    if body.bytes() < HASH_BLOCKING_BYTES && !body.is_local() {
        return hash(body);
    }
    let hashed = progress::throttled(tokio::task::spawn_blocking(move || hash(body))).await;
    hashed.map_err(|e| Error::new(Kind::Cancelled, "the process is stopping").caused_by(e))?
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
        for (url, options, address) in [
            ("s3://b", &[][..], "https://b.s3.us-east-1.amazonaws.com/"),
            ("s3://b.c", &[], "https://s3.us-east-1.amazonaws.com/b.c/"),
            ("s3://My_Data", &[], "https://s3.us-east-1.amazonaws.com/My_Data/"),
            ("s3://b", &[("endpoint", "http://minio:9000")], "http://minio:9000/b/"),
            ("s3://b", &[("endpoint", "http://minio:9000"), ("path_style", "false")], "http://b.minio:9000/"),
            ("s3://team:b", &[("endpoint", "http://h/storage/v1/s3/")], "http://h/storage/v1/s3/team%3Ab/"),
            ("s3://b", &[("endpoint", "h/a%20b"), ("path_style", "false")], "https://b.h/a%20b/"),
            ("oss://b", &[("region", "cn-hangzhou")], "https://b.oss-cn-hangzhou.aliyuncs.com/"),
            ("oss://b", &[("endpoint", "http://127.0.0.1:80"), ("sig", "v1")], "http://127.0.0.1:80/b/"),
            ("oss://b", &[("endpoint", "http://[::1]:80"), ("sig", "v1")], "http://[::1]:80/b/"),
        ] {
            let c = client(url, options).expect(url);
            let request = c.request(&c.route, &StoreRequest::new(Method::GET, b""), None, "", None).expect("request");
            assert_eq!(request.uri().to_string(), address, "{url} {options:?}");
        }
        let c = client("oss://b", &[("endpoint", "http://h:80"), ("sig", "v1")]).expect("c");
        assert_eq!(c.route.host.name, "b.h");
    }

    #[test]
    fn other_vendors_name_the_region_in_their_endpoints() {
        for (endpoint, region) in [
            ("s3.eu-central-003.backblazeb2.com", "eu-central-003"),
            ("s3.fr-par.scw.cloud:443/path", "fr-par"),
            ("nyc3.digitaloceanspaces.com", "nyc3"),
            ("space.compat.objectstorage.uk-london-1.oraclecloud.com", "uk-london-1"),
            ("s3.ap-south-2.unknown.example", "ap-south-2"),
            ("s3.wasabisys.com", "us-east-1"),
            ("s3.storage.corp.example", "us-east-1"),
        ] {
            let c = client("s3://b", &[("endpoint", &format!("http://{endpoint}"))]).expect(endpoint);
            assert_eq!(
                c.signer.as_ref().expect("a signer").signature,
                Signature::S3 { region: region.into() },
                "{endpoint}"
            );
        }
    }

    #[test]
    fn the_signing_region_comes_from_options_or_endpoint() {
        for (url, options, signature) in [
            (
                "s3://b",
                &[("endpoint", "https://s3.eu-west-1.amazonaws.com")][..],
                Signature::S3 { region: "eu-west-1".into() },
            ),
            ("s3://b--use1-az4--x-s3", &[], Signature::S3Express { region: "us-east-1".into() }),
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
            assert_eq!(
                client(url, options).expect(url).signer.as_ref().expect("a signer").signature,
                signature,
                "{options:?}"
            );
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
            let request = c.request(&c.route, &call, None, "", None).expect("request");
            assert_eq!(
                request.uri().path_and_query().expect("path").as_str(),
                format!("{path}?delimiter=%2F&prefix=a%20b")
            );
        }
    }
}
