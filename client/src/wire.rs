//! The client side of one data-plane connection to a worker.
//!
//! After the handshake, the client attaches each source under a number, called a slot, and can then
//! have many requests in flight. [`crate::peers`] pools these connections. Admin commands that
//! target a single worker may use one directly.
//!
//! - The caller's task writes its request directly to the socket, normally in one system call. A
//!   background task flushes any bytes that the socket does not accept, and all bytes over TLS.
//! - A reader task delivers replies directly to the waiting callers. It reads each payload ("bulk")
//!   into the buffer that the caller receives, without another copy.
//! - Each request limits the bytes and frames of its replies. If the worker exceeds a limit or
//!   sends a malformed frame, the connection closes and all pending requests get the error.
//! - A local worker shares its tiers during the handshake. Its replies may then contain locations
//!   instead of data.
//! - Dropping [`Replies`] cancels a request. Later replies to it are read and discarded.

mod descriptors;
mod handshake;

use crate::shared::SharedTiers;
use arc_swap::ArcSwapOption;
use bytes::{Buf, Bytes, BytesMut};
use descriptors::{Descriptors, UnixReader};
use efc_common::block::GRANULE_BYTES;
use efc_common::error::Context;
use efc_common::id::SourceId;
use efc_common::policy::CachePolicy;
use efc_common::source::{SourceSpec, StaticKeys};
use efc_common::span::{self, TimedSpan};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::data;
use efc_proto::frame::{self, BULK_BYTES_MAX, Frame, Message};
use efc_proto::status::from_fail;
use efc_trust::stream::{Halves, Stream};
use efc_trust::{Peer, Role, Trust};
pub(crate) use handshake::describe_source;
use handshake::{check_hello, greeting, hello};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWriteExt, BufReader};
use tokio::net::{TcpStream, tcp, unix};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::io::InspectReader;
use tracing::debug_span;

/// The maximum amount of request data queued for the socket.
const OUT_BYTES_MAX: usize = 4 << 20;
/// The size of the read buffer for headers and small messages. Large payloads bypass it.
const STAGE_BYTES: usize = 4096;
/// The receive buffer size for Unix sockets, which the kernel does not tune automatically.
const UNIX_BUFFER_BYTES: usize = 2 << 20;
/// What a request adds to a connection's load, apart from its bytes.
const REQUEST_LOAD_BYTES: usize = 32 << 10;
const NOT_RECEIVING: u64 = u64::MAX;

/// The id of the next request. All connections share it, so that the name of this process and an id
/// identify one request in the logs of both sides.
static NEXT_REQUEST: AtomicU64 = AtomicU64::new(1);

/// Where a worker listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Endpoint {
    /// A TCP address, given as `host:port`.
    Tcp(String),
    /// The path of a Unix socket on this host.
    Unix(PathBuf),
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Endpoint::Tcp(a) => f.write_str(a),
            Endpoint::Unix(p) => write!(f, "{}", p.display()),
        }
    }
}

/// The identity that a client presents in the handshake.
#[derive(Debug, Clone, Default)]
pub struct Identity {
    /// The cluster id, or an empty string if it is not known yet.
    pub cluster: String,
    /// The client's name, as `host:pid`.
    pub peer: String,
    /// The version of the workers' hash ring that the client knows.
    pub epoch: u64,
    /// The certificate and trusted authority for TCP connections.
    pub trust: Trust,
}

/// The sending side of a connection.
enum WriteHalf {
    Tcp(tcp::OwnedWriteHalf),
    Unix(unix::OwnedWriteHalf),
    /// Only the background task writes here, because rustls must be flushed after each write.
    Tls(tokio::sync::Mutex<tokio::io::WriteHalf<Stream>>),
}

impl WriteHalf {
    fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            WriteHalf::Tcp(w) => w.try_write(bytes),
            WriteHalf::Unix(w) => w.try_write(bytes),
            WriteHalf::Tls(_) => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

/// A pending request, with the number of payload bytes and frames that it may still receive.
struct Waiter {
    replies: mpsc::UnboundedSender<Result<Frame>>,
    bulk_left: usize,
    frames_left: usize,
    /// The descriptor that came with the latest reply.
    file: Option<OwnedFd>,
    span: TimedSpan,
}

/// The state shared by a [`Connection`], its background tasks and its pending requests.
struct ConnectionState {
    endpoint: Endpoint,
    /// Outgoing bytes that the socket has not accepted yet.
    out: Mutex<BytesMut>,
    flush: Notify,
    half: WriteHalf,
    waiters: Mutex<HashMap<u64, Waiter>>,
    /// See [`Connection::load_bytes`].
    load_bytes: AtomicUsize,
    broken: OnceLock<Error>,
    /// The tiers that a local worker has shared. They are cleared when the connection breaks,
    /// because they would otherwise keep a dead worker's memory allocated.
    shared: ArcSwapOption<SharedTiers>,
    started: Instant,
    last_received_ms: AtomicU64,
    /// When the payload that is arriving began, or [`NOT_RECEIVING`].
    payload_began_ms: AtomicU64,
    /// How long the last payload took.
    payload_ms: AtomicU64,
}

/// An open connection to a worker. Dropping it fails the requests in flight.
pub struct Connection {
    inner: Arc<ConnectionState>,
    /// The name by which the worker knows this process.
    client: String,
    hello: data::Hello,
    peer: Peer,
    handshake_time: Duration,
    request_permits: Arc<Semaphore>,
    tasks: TaskGroup,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("worker", &self.hello.peer).field("endpoint", &self.inner.endpoint).finish()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.close(Error::new(Kind::Unavailable, "the connection to the worker was closed"));
    }
}

impl Connection {
    /// Connects and completes the handshake within `limit`.
    ///
    /// # Errors
    /// - [`Kind::Timeout`] or [`Kind::Unavailable`] if the worker is unreachable.
    /// - [`Kind::Unsupported`] if the protocol versions differ.
    /// - The worker's error if it rejects the client, such as [`Kind::PermissionDenied`] for a
    ///   client of another cluster.
    pub async fn open(endpoint: &Endpoint, me: &Identity, limit: Duration) -> Result<Arc<Connection>> {
        let opened = timeout(limit, Self::open_unbounded(endpoint, me)).await;
        opened
            .unwrap_or_else(|_| Err(Error::new(Kind::Timeout, "worker does not answer")))
            .map_err(|e| e.with("worker", endpoint))
    }

    async fn open_unbounded(endpoint: &Endpoint, me: &Identity) -> Result<Arc<Connection>> {
        match endpoint {
            Endpoint::Tcp(addr) => {
                let s = TcpStream::connect(addr).await.context("connect to worker")?;
                s.set_nodelay(true).context("set TCP_NODELAY")?;
                let mut s = me.trust.connect(s, Role::Worker).await?;
                s.write_all(&greeting(me, false)?).await.context("send handshake to worker")?;
                s.flush().await.context("send handshake to worker")?;
                let peer = s.peer().clone();
                match s.split() {
                    Halves::Clear(r, w) => {
                        Self::start(endpoint, me, r, WriteHalf::Tcp(w), peer, Descriptors::default()).await
                    }
                    Halves::Tls(r, w) => {
                        Self::start(endpoint, me, r, WriteHalf::Tls(w.into()), peer, Descriptors::default()).await
                    }
                }
            }
            Endpoint::Unix(path) => {
                let mut s = efc_common::net::connect_unix(path).await.context("connect to worker")?;
                // Ignore errors, because a smaller buffer only causes extra wake-ups.
                let _ = socket2::SockRef::from(&s).set_recv_buffer_size(UNIX_BUFFER_BYTES);
                s.write_all(&greeting(me, true)?).await.context("send handshake to worker")?;
                let (r, w) = s.into_split();
                let files = Descriptors::default();
                Self::start(endpoint, me, UnixReader(r, files.clone()), WriteHalf::Unix(w), Peer::LOCAL, files).await
            }
        }
    }

    /// Completes the handshake after the client's `Hello` was sent, and starts the background
    /// tasks.
    async fn start<R>(
        endpoint: &Endpoint,
        me: &Identity,
        reader: R,
        half: WriteHalf,
        peer: Peer,
        files: Descriptors,
    ) -> Result<Arc<Connection>>
    where
        R: AsyncRead + Unpin + Send + 'static,
    {
        let inner = Arc::new(ConnectionState {
            endpoint: endpoint.clone(),
            out: Mutex::default(),
            flush: Notify::new(),
            half,
            waiters: Mutex::default(),
            load_bytes: AtomicUsize::new(0),
            broken: OnceLock::new(),
            shared: ArcSwapOption::empty(),
            started: Instant::now(),
            last_received_ms: AtomicU64::new(0),
            payload_began_ms: AtomicU64::new(NOT_RECEIVING),
            payload_ms: AtomicU64::new(0),
        });
        let receiver = inner.clone();
        let mark_received = move |_: &[u8]| receiver.last_received_ms.store(receiver.age_ms(), Relaxed);
        let mut reader = BufReader::with_capacity(STAGE_BYTES, InspectReader::new(reader, mark_received));
        let tasks = TaskGroup::new();
        let flusher = inner.clone();
        tasks.spawn(async move { flusher.flush_loop().await });
        // If the handshake fails, this guard cancels the flush task, which releases `inner`.
        let stop = tasks.token().drop_guard();
        let hello = check_hello(frame::read_frame(&mut reader).await?)?;
        let handshake_time = inner.started.elapsed();
        let tiers = Vec::from_iter(files.lock().drain(..));
        let shared = hello.share.then(|| SharedTiers::new(&hello.directories, tiers)).and_then(|shared| {
            shared.inspect_err(|e| tracing::warn!(error = %e, "cannot read the local worker's tiers directly")).ok()
        });
        let request_permits = Arc::new(Semaphore::new(hello.requests as usize));
        let read_side = inner.clone();
        tasks.spawn(async move {
            let why = match read_side.read_loop(&mut reader, &files).await {
                Ok(()) => Error::new(Kind::Unavailable, "worker closed the connection"),
                Err(e) => e,
            };
            read_side.fail(why);
        });
        stop.disarm();
        inner.share(shared);
        Ok(Arc::new(Connection { inner, client: me.peer.clone(), hello, peer, handshake_time, request_permits, tasks }))
    }

    /// Returns the id that the worker reported in the handshake.
    pub fn worker(&self) -> &str {
        &self.hello.peer
    }

    /// Returns the worker's identity, as far as a certificate has proved it.
    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Returns the worker's cluster id, which is empty for a standalone worker.
    pub fn cluster(&self) -> &str {
        &self.hello.cluster
    }

    /// Returns whether the worker accepts written data from this client.
    pub(crate) fn takes_writes(&self) -> bool {
        self.hello.takes_writes
    }

    /// Returns the worker's tiers if they are shared and the connection is healthy. Hold the
    /// result for one read only, because it keeps the memory allocated even if the worker dies.
    pub fn shared(&self) -> Option<Arc<SharedTiers>> {
        self.inner.shared.load_full()
    }

    /// Sends a message that has no reply.
    ///
    /// # Errors
    /// Fails if the connection is broken or its send buffer is full.
    pub fn notify(&self, message: impl Into<Message>) -> Result<()> {
        self.inner.write(frame::encode_head(0, 0, &message.into(), 0)?)
    }

    /// Returns the error that broke the connection, or `None` if it is healthy.
    pub fn broken(&self) -> Option<Error> {
        self.inner.broken.get().map(Error::share)
    }

    /// Closes the connection and fails all pending requests with `why`.
    pub fn close(&self, why: Error) {
        self.inner.fail(why);
        self.tasks.cancel();
    }

    /// Returns the time since data last arrived on this connection.
    pub fn silent_for(&self) -> Duration {
        let last_received = Duration::from_millis(self.inner.last_received_ms.load(Relaxed));
        self.inner.started.elapsed().saturating_sub(last_received)
    }

    /// Returns the bytes that the unfinished requests send and expect.
    pub(crate) fn load_bytes(&self) -> usize {
        self.inner.load_bytes.load(Relaxed)
    }

    /// Returns for how long a payload has been arriving, if one is.
    pub(crate) fn receiving_for(&self) -> Option<Duration> {
        let began = self.inner.payload_began_ms.load(Relaxed);
        (began != NOT_RECEIVING).then(|| Duration::from_millis(self.inner.age_ms().saturating_sub(began)))
    }

    /// Returns how long the last payload took, or the current one if that is longer.
    pub(crate) fn payload_time(&self) -> Duration {
        Duration::from_millis(self.inner.payload_ms.load(Relaxed)).max(self.receiving_for().unwrap_or_default())
    }

    /// Returns how long the worker took to answer the first `Hello`.
    pub(crate) fn handshake_time(&self) -> Duration {
        self.handshake_time
    }

    /// Sends a request and returns the stream of its replies. Waits while the connection is at the
    /// worker's limit of concurrent requests. `bulk_max` limits the total payload of the replies.
    ///
    /// # Errors
    /// Returns [`Kind::Timeout`] if the request cannot be sent within `limit`, or the error that
    /// broke the connection.
    pub async fn request(&self, message: Message, limit: Duration, bulk_max: usize) -> Result<Replies> {
        let deadline = Instant::now() + limit;
        let permit = match self.request_permits.clone().try_acquire_owned() {
            Ok(p) => p,
            Err(_) => match timeout_at(deadline, self.request_permits.clone().acquire_owned()).await {
                Ok(Ok(p)) => p,
                _ => {
                    return Err(Error::new(
                        Kind::Timeout,
                        "timed out waiting for the worker to accept another request",
                    )
                    .with("worker", self.worker()));
                }
            },
        };
        self.start_request(&message, deadline, bulk_max, Some(permit))
    }

    fn start_request(
        &self,
        message: &Message,
        deadline: Instant,
        bulk_max: usize,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<Replies> {
        let request = NEXT_REQUEST.fetch_add(1, Relaxed);
        let span = TimedSpan::begin(debug_span!(
            target: span::TARGET,
            "worker",
            request = %format_args!("{}/{request}", self.client),
            op = %message.name(),
            to = %self.worker().escape_debug(),
        ));
        let left_ms = deadline.saturating_duration_since(Instant::now()).as_millis().clamp(1, u32::MAX as u128);
        let head = frame::encode_head(request, left_ms as u32, message, 0)?;
        let items = match message {
            Message::ReadMany(many) => many.items.len(),
            Message::Borrow(borrow) => borrow.batch.len().max(1),
            _ => 1,
        };
        let (tx, rx) = mpsc::unbounded_channel();
        // The byte and frame limits bound this channel, so the reader task never has to wait for a
        // slow caller.
        let frames_left = 2 * items + bulk_max / GRANULE_BYTES as usize + 2;
        let waiter = Waiter { replies: tx, bulk_left: bulk_max, frames_left, file: None, span };
        self.inner.waiters.lock().insert(request, waiter);
        // A listing may be huge, but hardly ever is.
        let expected = if matches!(message, Message::List(_) | Message::Scan(_)) { 0 } else { bulk_max };
        let load_bytes = REQUEST_LOAD_BYTES + head.len() + expected;
        self.inner.load_bytes.fetch_add(load_bytes, Relaxed);
        let replies =
            Replies { inner: self.inner.clone(), request, replies: rx, deadline, load_bytes, _permit: permit };
        // Check after registering the waiter, so that either a concurrent `fail` sees the waiter or
        // this check sees the error.
        match self.inner.broken.get() {
            Some(e) => Err(e.share()),
            None => self.inner.write(head).map(|()| replies),
        }
    }

    /// Attaches a source under `slot` for the lifetime of the connection. The worker caches the
    /// source's data according to `cache`.
    ///
    /// # Errors
    /// Fails if the worker rejects the source or the connection is broken.
    pub async fn attach(
        &self,
        slot: u32,
        spec: &SourceSpec,
        keys: Option<&StaticKeys>,
        cache: CachePolicy,
        limit: Duration,
    ) -> Result<SourceId> {
        let attach = data::Attach { slot, ..describe_source(spec, keys, cache).await? };
        let mut replies = self.request(attach.into(), limit, 0).await?;
        match replies.next().await?.message {
            Message::Attached(a) => match <[u8; 16]>::try_from(a.source_id.as_ref()) {
                Ok(id) => Ok(SourceId(id)),
                Err(_) => Err(Error::new(Kind::Corrupt, "worker sent a source id of the wrong length")),
            },
            Message::Fail(f) => Err(from_fail(&f)),
            m => Err(unexpected(&Some(m))),
        }
    }

    /// Checks that the worker is alive. A worker replies to this even while it waits for an origin.
    ///
    /// # Errors
    /// Returns [`Kind::Timeout`] after `limit`, or the error that broke the connection.
    pub async fn ping(&self, me: &Identity, limit: Duration) -> Result<()> {
        let mut replies = self.start_request(&hello(me, false).into(), Instant::now() + limit, 0, None)?;
        match replies.next().await?.message {
            Message::Hello(_) => Ok(()),
            Message::Fail(f) => Err(from_fail(&f)),
            m => Err(unexpected(&Some(m))),
        }
    }
}

/// Returns the error for a reply that is missing or has the wrong type.
pub(crate) fn unexpected(m: &Option<Message>) -> Error {
    let name = m.as_ref().map_or("none", Message::name);
    Error::new(Kind::Corrupt, "worker sent an unexpected reply").with("message", name)
}

/// The replies to one request, in the order that the worker sent them. Dropping this cancels the
/// request locally, without notifying the worker.
pub struct Replies {
    inner: Arc<ConnectionState>,
    request: u64,
    replies: mpsc::UnboundedReceiver<Result<Frame>>,
    deadline: Instant,
    load_bytes: usize,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Replies {
    /// Calls `log` inside the request's span, unless that is off.
    pub(crate) fn note(&self, log: impl FnOnce()) {
        // This spares the lock while spans are off.
        if !tracing::enabled!(target: span::TARGET, tracing::Level::DEBUG) {
            return;
        }
        let span = self.inner.waiters.lock().get(&self.request).map(|waiter| waiter.span.clone());
        if let Some(span) = span {
            span.note(log);
        }
    }

    /// Returns the descriptor that came with the latest reply.
    pub(crate) fn take_file(&self) -> Option<OwnedFd> {
        self.inner.waiters.lock().get_mut(&self.request)?.file.take()
    }

    /// Waits for the next frame. A `Fail` message is returned like any other frame. The caller must
    /// recognize the last frame itself.
    ///
    /// # Errors
    /// Returns [`Kind::Timeout`] at the request's deadline, or the error that broke the connection.
    pub async fn next(&mut self) -> Result<Frame> {
        match timeout_at(self.deadline, self.replies.recv()).await {
            Ok(Some(frame)) => frame,
            Ok(None) => Err(Error::new(Kind::Unavailable, "connection to the worker is closed")),
            Err(_) => {
                Err(Error::new(Kind::Timeout, "worker did not answer in time").with("worker", &self.inner.endpoint))
            }
        }
    }
}

impl Drop for Replies {
    fn drop(&mut self) {
        self.inner.load_bytes.fetch_sub(self.load_bytes, Relaxed);
        // The waiter may log the end of its span, which must not happen under the lock.
        let waiter = self.inner.waiters.lock().remove(&self.request);
        drop(waiter);
    }
}

impl ConnectionState {
    /// Writes `head` to the socket, queueing any bytes that the socket does not accept immediately.
    fn write(&self, head: BytesMut) -> Result<()> {
        let mut out = self.out.lock();
        if out.len() + head.len() > OUT_BYTES_MAX {
            return Err(Error::new(Kind::Exhausted, "too many requests are queued for the worker")
                .with("worker", &self.endpoint));
        }
        match self.write_or_queue(&mut out, head) {
            Ok(true) => Ok(()),
            Ok(false) => {
                drop(out);
                self.flush.notify_one();
                Ok(())
            }
            Err(e) => {
                drop(out);
                let e = Error::from(e);
                self.fail(e.share());
                Err(e)
            }
        }
    }

    /// Returns `true` if the socket accepted all of `head`, and `false` if some of it was queued.
    fn write_or_queue(&self, out: &mut BytesMut, mut head: BytesMut) -> io::Result<bool> {
        if !out.is_empty() {
            out.extend_from_slice(&head);
            return Ok(false);
        }
        match self.half.try_write(&head) {
            Ok(n) if n == head.len() => return Ok(true),
            Ok(n) => head.advance(n),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
            Err(e) => return Err(e),
        }
        *out = head;
        Ok(false)
    }

    async fn flush_loop(&self) {
        loop {
            self.flush.notified().await;
            if let Err(e) = self.flush_once().await {
                return self.fail(e.into());
            }
        }
    }

    /// Sends the queue and frees its buffer, which could otherwise keep megabytes for each worker.
    async fn flush_once(&self) -> io::Result<()> {
        loop {
            match &self.half {
                WriteHalf::Tcp(w) => w.writable().await?,
                WriteHalf::Unix(w) => w.writable().await?,
                WriteHalf::Tls(w) => {
                    let bytes = std::mem::take(&mut *self.out.lock());
                    let mut w = w.lock().await;
                    w.write_all(&bytes).await?;
                    return w.flush().await;
                }
            }
            let out = &mut *self.out.lock();
            match self.half.try_write(out) {
                Ok(n) => out.advance(n),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => continue,
                Err(e) => return Err(e),
            }
            if out.is_empty() {
                *out = BytesMut::new();
                return Ok(());
            }
        }
    }

    async fn read_loop<R: AsyncRead + Unpin>(&self, from: &mut R, files: &Descriptors) -> Result<()> {
        while let Some(head) = frame::read_head(from, BULK_BYTES_MAX).await? {
            let has_file = matches!(&head.message, Message::Managed(managed) if managed.has_file);
            let file = has_file.then(|| files.lock().pop_front()).flatten();
            let wanted = {
                let mut waiters = self.waiters.lock();
                match waiters.get_mut(&head.request) {
                    None => None,
                    Some(w) if w.bulk_left < head.bulk_len || w.frames_left == 0 => {
                        return Err(Error::new(Kind::Corrupt, "worker sent more data than requested"));
                    }
                    Some(w) => {
                        w.bulk_left -= head.bulk_len;
                        w.frames_left -= 1;
                        w.file = file;
                        Some(w.replies.clone())
                    }
                }
            };
            let bulk = self.read_payload(from, head.bulk_len, wanted.is_some()).await?;
            let Some(replies) = wanted else { continue };
            let frame = Frame { request: head.request, deadline_ms: 0, message: head.message, bulk };
            // The caller may have cancelled the request in the meantime.
            let _ = replies.send(Ok(frame));
        }
        Ok(())
    }

    /// Reads or discards a payload of `len` bytes, and measures how long that takes.
    async fn read_payload<R: AsyncRead + Unpin>(&self, from: &mut R, len: usize, is_wanted: bool) -> Result<Bytes> {
        if len == 0 {
            return Ok(Bytes::new());
        }
        let began = self.age_ms();
        self.payload_began_ms.store(began, Relaxed);
        let bulk = match is_wanted {
            true => frame::read_bulk(from, len).await?,
            false => frame::skip_bulk(from, len).await.map(|()| Bytes::new())?,
        };
        self.payload_ms.store(self.age_ms() - began, Relaxed);
        self.payload_began_ms.store(NOT_RECEIVING, Relaxed);
        Ok(bulk)
    }

    fn age_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    fn share(&self, shared: Option<SharedTiers>) {
        self.shared.store(shared.map(Arc::new));
        // Check after storing, so that either a concurrent `fail` or this check clears the value.
        if self.broken.get().is_some() {
            self.shared.store(None);
        }
    }

    fn fail(&self, why: Error) {
        let why = self.broken.get_or_init(|| why);
        self.shared.store(None);
        let waiters = std::mem::take(&mut *self.waiters.lock());
        for w in waiters.into_values() {
            let _ = w.replies.send(Err(why.share()));
        }
    }
}
