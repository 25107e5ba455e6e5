//! The HTTP server of the test object store. It accepts connections, counts requests and applies
//! injected faults around the API handlers.
//!
//! [`OssServer`] also gives tests direct access to the buckets. That access bypasses
//! authentication, faults and counters.

use super::auth::authenticate;
use super::error::ApiError;
use super::fault::{Action, Fault, Faults, Stats, bump};
use super::request::Req;
use super::reset::{ResetSwitch, ResettableListener};
use super::store::{BucketQuirk, Buckets, Object};
use super::{Dialect, Identity, OssOptions, Reply, authorize, dispatch, operation};
use anyhow::{Context as _, Result};
use axum::Router;
use axum::body::Body;
use axum::extract::connect_info::ConnectInfo;
use axum::http::{Request, Response, StatusCode};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime};
use tokio::net::TcpListener;
use tokio::sync::oneshot;

/// The maximum size of a request body. OSS and S3 have the same limit for a single PUT.
const BODY_LIMIT_BYTES: usize = 5 << 30;
/// The maximum size of one piece of a response body. Small pieces keep counters and faults precise.
const PIECE_BYTES: usize = 256 << 10;

/// The state that all requests share.
#[derive(Debug)]
struct OssServerState {
    options: OssOptions,
    identities: Mutex<Vec<Identity>>,
    state: Mutex<Buckets>,
    faults: Mutex<Faults>,
    stats: Mutex<Stats>,
    bytes_out: AtomicU64,
    in_flight: AtomicU64,
    next_request: AtomicU64,
}

/// A running test object store. It stops on drop.
///
/// It has its own threads and Tokio runtime, so a test that pauses its clock or blocks its runtime
/// does not affect the server.
#[derive(Debug)]
pub struct OssServer {
    shared: Arc<OssServerState>,
    addr: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl OssServer {
    /// Starts an empty OSS server on a free loopback port, with the credentials
    /// `efckey`/`efcsecret` and the region `cn-hangzhou`.
    ///
    /// # Errors
    /// Fails if the port cannot be bound or a thread cannot be started.
    pub fn start() -> Result<OssServer> {
        OssServer::start_with(OssOptions::default())
    }

    /// Starts a server with the given options.
    ///
    /// # Errors
    /// See [`OssServer::start`].
    pub fn start_with(options: OssOptions) -> Result<OssServer> {
        let shared = Arc::new(OssServerState {
            identities: Mutex::new(options.identities.clone()),
            options,
            state: Mutex::default(),
            faults: Mutex::default(),
            stats: Mutex::default(),
            bytes_out: AtomicU64::new(0),
            in_flight: AtomicU64::new(0),
            next_request: AtomicU64::new(1),
        });
        let addr = SocketAddr::from((shared.options.host, shared.options.port));
        let mut server = OssServer { shared, addr, stop: None, thread: None };
        server.start_again()?;
        Ok(server)
    }

    /// Simulates a crash. Open connections are closed, pending requests are never executed, and new
    /// connections are refused. Stored objects are kept.
    pub fn kill(&mut self) {
        if let Some(stop) = self.stop.take() {
            let _ = stop.send(());
        }
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }

    /// Returns whether the server is running.
    pub fn is_up(&self) -> bool {
        self.thread.is_some()
    }

    /// Restarts the server at the same address after [`OssServer::kill`].
    ///
    /// # Errors
    /// See [`OssServer::start`].
    pub fn start_again(&mut self) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("oss-server")
            .enable_all()
            .build()
            .context("start a runtime")?;
        let listener = runtime.block_on(TcpListener::bind(self.addr));
        let listener = listener.with_context(|| format!("listen on {}", self.addr))?;
        self.addr = listener.local_addr()?;
        let (stop, stopped) = oneshot::channel();
        let app = {
            let shared = self.shared.clone();
            let handle = move |ConnectInfo(switch): ConnectInfo<ResetSwitch>, request: Request<Body>| {
                serve_request(shared.clone(), switch, request)
            };
            Router::new().fallback(handle).into_make_service_with_connect_info::<ResetSwitch>()
        };
        let run = move || {
            runtime.block_on(async move {
                tokio::select! {
                    _ = axum::serve(ResettableListener(listener), app) => {}
                    _ = stopped => {}
                }
            });
            // Close open connections abruptly, as a crash would.
            runtime.shutdown_background();
        };
        self.thread = Some(std::thread::Builder::new().name("oss-server".into()).spawn(run)?);
        self.stop = Some(stop);
        Ok(())
    }

    /// Returns the address on which the server listens.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns the path-style endpoint, `http://HOST:PORT`.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.addr)
    }

    /// Returns the endpoint, the region and the first identity. The result can only send requests
    /// to a server with the S3 dialect.
    pub fn target(&self) -> crate::S3Target {
        let identities = self.shared.identities.lock();
        let (key_id, secret) = identities.first().map(|i| (i.key_id.clone(), i.secret.clone())).unwrap_or_default();
        crate::S3Target { endpoint: self.endpoint(), region: self.shared.options.region.clone(), key_id, secret }
    }

    /// Creates an empty private bucket, unless the bucket exists.
    pub fn create_bucket(&self, name: &str) {
        self.shared.state.lock().entry(name.to_string()).or_default();
    }

    /// Sets a bucket's ACL, for example to `public-read` or `private`.
    pub fn set_acl(&self, bucket: &str, acl: &str) {
        self.shared.state.lock().entry(bucket.to_string()).or_default().acl = acl.into();
    }

    /// Stores an object, creating the bucket if needed.
    pub fn put(&self, bucket: &str, key: impl AsRef<[u8]>, body: impl Into<Bytes>) {
        self.put_with(bucket, key, body, &[]);
    }

    /// Like [`OssServer::put`], with user metadata.
    pub fn put_with(&self, bucket: &str, key: impl AsRef<[u8]>, body: impl Into<Bytes>, metadata: &[(&str, String)]) {
        let mut headers = BTreeMap::from([("content-type".to_string(), "application/octet-stream".to_string())]);
        let header = |name| self.shared.options.dialect.header(&format!("meta-{name}"));
        headers.extend(metadata.iter().map(|(name, value)| (header(name), value.clone())));
        let object = Object::normal(self.shared.options.dialect, body.into(), headers);
        let mut state = self.shared.state.lock();
        state.entry(bucket.to_string()).or_default().objects.insert(key.as_ref().to_vec(), Arc::new(object));
    }

    /// Stores a symbolic link to the key `target`, creating the bucket if needed.
    pub fn link(&self, bucket: &str, key: &str, target: &str) {
        let link = Arc::new(Object::link(target.into(), BTreeMap::new()));
        self.shared.state.lock().entry(bucket.to_string()).or_default().objects.insert(key.into(), link);
    }

    /// Returns the content of an object.
    pub fn get(&self, bucket: &str, key: impl AsRef<[u8]>) -> Option<Bytes> {
        self.shared.state.lock().get(bucket)?.objects.get(key.as_ref()).map(|o| o.content())
    }

    /// Removes an object and returns whether it existed.
    pub fn remove(&self, bucket: &str, key: impl AsRef<[u8]>) -> bool {
        self.shared.state.lock().get_mut(bucket).is_some_and(|b| b.delete(key.as_ref()))
    }

    /// Puts a key under retention, so that requests cannot replace or delete it.
    pub fn lock(&self, bucket: &str, key: impl AsRef<[u8]>) {
        self.shared.state.lock().entry(bucket.to_string()).or_default().locked.insert(key.as_ref().to_vec());
    }

    /// Enables a quirk (a behavior that only some real buckets have) for a bucket.
    pub fn set(&self, bucket: &str, quirk: BucketQuirk) {
        self.shared.state.lock().entry(bucket.to_string()).or_default().quirks.insert(quirk);
    }

    /// Returns an object's stored headers, including its user metadata.
    pub fn headers(&self, bucket: &str, key: impl AsRef<[u8]>) -> Option<BTreeMap<String, String>> {
        self.shared.state.lock().get(bucket)?.objects.get(key.as_ref()).map(|o| o.headers.clone())
    }

    /// Replaces an object's tags with a single tag.
    pub fn tag(&self, bucket: &str, key: impl AsRef<[u8]>, name: &str, value: &str) {
        let mut state = self.shared.state.lock();
        let object = state.get_mut(bucket).and_then(|b| b.objects.get_mut(key.as_ref())).expect("an object");
        Arc::make_mut(object).tags = vec![(name.into(), value.into())];
    }

    /// Returns all keys of a bucket in sorted order.
    pub fn keys(&self, bucket: &str) -> Vec<Vec<u8>> {
        self.shared.state.lock().get(bucket).map_or_else(Vec::new, |b| b.objects.keys().cloned().collect())
    }

    /// Returns the number of unfinished multipart uploads in a bucket.
    pub fn open_uploads(&self, bucket: &str) -> usize {
        self.shared.state.lock().get(bucket).map_or(0, |b| b.uploads.len())
    }

    /// Returns the number of parts in a bucket's unfinished multipart uploads.
    pub fn open_parts(&self, bucket: &str) -> usize {
        self.shared.state.lock().get(bucket).map_or(0, |b| b.uploads.values().map(|u| u.parts.len()).sum())
    }

    /// Replaces the accepted credentials, to simulate key rotation or token expiry.
    pub fn set_identities(&self, identities: Vec<Identity>) {
        *self.shared.identities.lock() = identities;
    }

    /// Adds a fault injection rule.
    pub fn fault(&self, fault: Fault) {
        self.shared.faults.lock().add(fault);
    }

    /// Removes all fault rules. Requests that have already matched one are still affected.
    pub fn clear_faults(&self) {
        self.shared.faults.lock().clear();
    }

    /// Returns the request counters.
    pub fn stats(&self) -> Stats {
        self.shared.stats()
    }

    /// Zeroes the counters.
    pub fn reset_stats(&self) {
        self.shared.reset_stats();
    }

    /// Blocks forever. This is for programs that only run the server.
    pub fn join(mut self) {
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Drop for OssServer {
    fn drop(&mut self) {
        self.kill();
    }
}

impl OssServerState {
    fn stats(&self) -> Stats {
        Stats { bytes_out: self.bytes_out.load(Relaxed), ..self.stats.lock().clone() }
    }

    fn reset_stats(&self) {
        *self.stats.lock() = Stats::default();
        self.bytes_out.store(0, Relaxed);
    }

    /// Authenticates, authorizes and runs one operation.
    fn handle(&self, op: &str, req: &mut Req) -> Result<Reply, ApiError> {
        let identities = self.identities.lock().clone();
        let access = authenticate(req, &identities, &self.options.region)?;
        bump(&mut self.stats.lock().signatures, access.scheme.name());
        if req.vendor_header("content-sha256").is_some_and(|v| v.starts_with("STREAMING-")) {
            req.unchunk()?;
        }
        let mut state = self.state.lock();
        authorize(op, req, &access, &state)?;
        dispatch(op, req, &mut state, &self.options.region)
    }

    /// Inverts every byte of the requested object.
    fn mutate(&self, req: &Req) {
        let mut state = self.state.lock();
        let Some(slot) = state.get_mut(req.bucket_name()).and_then(|b| b.objects.get_mut(&req.key)) else { return };
        let flipped: Vec<u8> = slot.content().iter().map(|b| !b).collect();
        let mut changed = Object::normal(self.options.dialect, flipped.into(), slot.headers.clone());
        // Timestamps have a resolution of one second, so advance by at least that much.
        changed.modified = changed.modified.max(slot.modified + Duration::from_secs(1));
        *slot = Arc::new(changed);
    }
}

/// Serves one request, applying any faults that match it.
async fn serve_request(shared: Arc<OssServerState>, switch: ResetSwitch, request: Request<Body>) -> Response<Body> {
    let (parts, body) = request.into_parts();
    let Ok(body) = Limited::new(body, BODY_LIMIT_BYTES).collect().await else {
        return plain(StatusCode::BAD_REQUEST, "the request's body ended early or is too large\n".into());
    };
    let body = body.to_bytes();
    if let Some(side) = parts.uri.path().strip_prefix("/-/") {
        return serve_control(&shared, parts.method.as_str(), side, &body);
    }
    let open = InFlight::enter(shared.clone());
    let is_bucket = |name: &str| shared.state.lock().contains_key(name);
    let mut req = Req::new(shared.options.dialect, &shared.options.domain, &parts, body, is_bucket);
    let op = operation(&req);
    let actions = shared.faults.lock().take_actions(op, &req.key);
    {
        let mut stats = shared.stats.lock();
        bump(&mut stats.requests, op);
        stats.bytes_in += req.body.len() as u64;
        stats.range_gets += u64::from(op == "get" && req.header("range").is_some());
        stats.faults += u64::from(!actions.is_empty());
    }
    let mut forced = None;
    for action in &actions {
        match action {
            Action::Latency { ms } => tokio::time::sleep(Duration::from_millis(*ms)).await,
            Action::Mutate => shared.mutate(&req),
            Action::Status { status, code } => forced = Some(injected_error(*status, code)),
            Action::Drop => switch.cut(),
            _ => {}
        }
    }
    let result = match forced {
        Some(e) => Err(e),
        None => shared.handle(op, &mut req),
    };
    let request_id = format!("EFC{:021X}", shared.next_request.fetch_add(1, Relaxed));
    let mut reply = result.unwrap_or_else(|e| {
        bump(&mut shared.stats.lock().errors, &e.code);
        error_reply(&req, &e, &request_id)
    });
    if req.method == "HEAD" {
        reply.chunks.clear();
    }
    send(reply, request_id, actions, switch, open)
}

fn injected_error(status: u16, code: &str) -> ApiError {
    let usual = match status {
        403 => "AccessDenied",
        404 => "NoSuchKey",
        429 => "TooManyRequests",
        503 => "ServiceUnavailable",
        _ => "InternalError",
    };
    ApiError::new(status, if code.is_empty() { usual } else { code }, "An injected fault.")
}

/// Builds an error response. A HEAD response has no body, so OSS puts the error document in a
/// header.
fn error_reply(req: &Req, e: &ApiError, request_id: &str) -> Reply {
    let document = e.document(req.dialect, request_id, &req.host);
    let mut reply = Reply::new(e.status);
    for (name, value) in &e.headers {
        reply = reply.header(name, value.clone());
    }
    if req.dialect == Dialect::Oss {
        reply = reply.header("x-oss-ec", "0000-00000000");
        if req.method == "HEAD" {
            reply = reply.header("x-oss-err", BASE64_STANDARD.encode(&document));
        }
    }
    reply.xml(document)
}

fn plain(status: StatusCode, text: String) -> Response<Body> {
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = status;
    response
}

/// Serves the unsigned `/-/` endpoints, through which other processes control faults and counters.
fn serve_control(shared: &OssServerState, method: &str, path: &str, body: &[u8]) -> Response<Body> {
    let json = |value: serde_json::Result<String>| match value {
        Ok(text) => plain(StatusCode::OK, text + "\n"),
        Err(e) => plain(StatusCode::INTERNAL_SERVER_ERROR, format!("{e}\n")),
    };
    match (method, path) {
        ("GET", "stats") => json(serde_json::to_string(&shared.stats())),
        ("GET" | "POST", "reset") => {
            shared.reset_stats();
            plain(StatusCode::OK, String::new())
        }
        ("GET", "fault") => json(serde_json::to_string(&shared.faults.lock().list())),
        ("POST", "fault") => match serde_json::from_slice::<Fault>(body) {
            Ok(fault) => {
                shared.faults.lock().add(fault);
                plain(StatusCode::OK, String::new())
            }
            Err(e) => plain(StatusCode::BAD_REQUEST, format!("not a fault: {e}\n")),
        },
        ("DELETE", "fault") => {
            shared.faults.lock().clear();
            plain(StatusCode::OK, String::new())
        }
        _ => plain(StatusCode::NOT_FOUND, "GET stats, POST reset, GET|POST|DELETE fault\n".into()),
    }
}

/// A guard that counts a request as in flight. The response body owns the guard.
struct InFlight(Arc<OssServerState>);

impl InFlight {
    fn enter(shared: Arc<OssServerState>) -> InFlight {
        let now = shared.in_flight.fetch_add(1, Relaxed) + 1;
        let mut stats = shared.stats.lock();
        stats.in_flight_max = stats.in_flight_max.max(now);
        drop(stats);
        InFlight(shared)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Relaxed);
    }
}

/// Builds the HTTP response, with a body that applies the fault `actions`.
fn send(reply: Reply, request_id: String, actions: Vec<Action>, switch: ResetSwitch, open: InFlight) -> Response<Body> {
    let dialect = open.0.options.dialect;
    let mut builder = Response::builder().status(reply.status).header("content-length", reply.length);
    let (id, server) = match dialect {
        Dialect::Oss => ("x-oss-request-id", "AliyunOSS"),
        Dialect::S3 => ("x-amz-request-id", "AmazonS3"),
    };
    builder = builder.header(id, request_id).header("server", server);
    builder = builder.header("date", crate::sign::http_date(SystemTime::now()));
    if dialect == Dialect::Oss {
        builder = builder.header("x-oss-server-time", "1");
    }
    for (name, value) in &reply.headers {
        builder = builder.header(name, value);
    }
    if matches!(reply.status, 204 | 304)
        && let Some(headers) = builder.headers_mut()
    {
        headers.remove("content-length");
    }
    let outlet = FaultyBody { chunks: reply.chunks.into(), actions, sent: 0, switch, open };
    let body = Body::from_stream(futures::stream::unfold(outlet, FaultyBody::next));
    builder.body(body).unwrap_or_else(|e| plain(StatusCode::INTERNAL_SERVER_ERROR, e.to_string()))
}

/// A response body that applies faults while it is streamed.
struct FaultyBody {
    chunks: std::collections::VecDeque<Bytes>,
    actions: Vec<Action>,
    sent: u64,
    switch: ResetSwitch,
    open: InFlight,
}

impl FaultyBody {
    async fn next(mut self) -> Option<(std::io::Result<Bytes>, FaultyBody)> {
        let mut limit = PIECE_BYTES as u64;
        let mut at = 0;
        while at < self.actions.len() {
            let end = match &self.actions[at] {
                Action::Reset { after_bytes }
                | Action::Truncate { after_bytes }
                | Action::Pause { after_bytes, .. } => *after_bytes,
                _ => u64::MAX,
            };
            if self.sent < end {
                limit = limit.min(end - self.sent);
                at += 1;
                continue;
            }
            // Let the server flush the earlier pieces before the fault takes effect.
            tokio::task::yield_now().await;
            match self.actions.remove(at) {
                Action::Pause { ms, .. } => tokio::time::sleep(Duration::from_millis(ms)).await,
                harm => {
                    if matches!(harm, Action::Reset { .. }) {
                        self.switch.cut();
                    }
                    self.chunks.clear();
                    self.actions.clear();
                    return Some((Err(std::io::Error::other("an injected fault")), self));
                }
            }
        }
        let mut front = self.chunks.pop_front()?;
        if front.len() as u64 > limit {
            let rest = front.split_off(limit as usize);
            self.chunks.push_front(rest);
        }
        for action in &self.actions {
            if let Action::Corrupt { at_byte } = action
                && let Some(i) = at_byte.checked_sub(self.sent).filter(|i| *i < front.len() as u64)
            {
                let mut bent = front.to_vec();
                bent[i as usize] = !bent[i as usize];
                front = bent.into();
            }
        }
        self.sent += front.len() as u64;
        self.open.0.bytes_out.fetch_add(front.len() as u64, Relaxed);
        Some((Ok(front), self))
    }
}
