//! Serves one data-plane connection, over which a client reads file data and listings.
//!
//! After the handshake, a read loop dispatches requests and a write loop sends replies as they
//! become ready. The client first attaches each source (a directory tree at an origin) under a
//! number, called a slot. Later requests refer to the source by its slot.
//!
//! Invariants:
//! - Memory use is bounded by backpressure. A request beyond the limit of [`REQUESTS_MAX`] blocks
//!   the read loop until another request ends. At most [`REPLIES_MAX`] frames wait to be sent.
//!   Buffered reply data is reserved from a per-connection budget, the window.
//! - A peer that sends a malformed frame, or a reply instead of a request, is disconnected and
//!   counted in the metrics. Lengths from the peer are checked before anything is allocated.
//! - Closing a connection cancels its requests, but not the origin fetches that they started.

mod rules;

use crate::flight::FileVersion;
use crate::grant::{SourceGrant, is_own_user};
use crate::reply::Replier;
use crate::server::{REQUESTS_MAX, Server};
use crate::service::{BatchItem, ReadPlan, file_version};
use crate::socket::{Outgoing, WriteHalf};
use crate::source::AttachedSource;
use crate::store::{InsertOptions, blocking};
use bytes::Bytes;
use efc_common::fair::{CallerId, Portion};
use efc_common::limit::ByteBudget;
use efc_common::metrics::counter;
use efc_common::span::{self, TimedSpan};
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::data;
use efc_proto::frame::{self, Head, Message, PROTOCOL_VERSION};
use efc_proto::status::to_fail;
use efc_sync::Transfer;
use efc_trust::Peer;
use futures::StreamExt;
use parking_lot::Mutex;
use rules::{WRITERS, rule};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout, timeout_at};
use tracing::debug_span;

/// The maximum number of reply frames queued for the socket.
const REPLIES_MAX: usize = 16;
/// The maximum amount of buffered reply data per connection.
const WINDOW_BYTES: u64 = 8 << 20;
/// The least memory that a request with a task of its own counts for.
const REQUEST_BYTES_MIN: u64 = 4 << 10;
/// The maximum number of sources attached per connection.
const SLOTS_MAX: usize = 64;
/// The maximum length of a client's name in the log.
const CLIENT_CHARS_MAX: usize = 256;
/// How long a frame may take to arrive after its first byte.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of reads in a batch that are served concurrently.
const BATCH_CONCURRENCY: usize = 16;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for requests that do not specify one.
const REQUEST_TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// An attached source, with the terms of its [`SourceGrant`].
struct GrantedSource {
    source: Arc<AttachedSource>,
    keep: InsertOptions,
    is_confined: bool,
}

/// A connection after its handshake.
pub(crate) struct Conn {
    server: Arc<Server>,
    peer: Peer,
    caller: CallerId,
    /// Whether the peer received the tiers' descriptors and can read them directly.
    shares_memory: bool,
    /// The client's name, escaped for the log.
    client: String,
    /// A hash of the client's name.
    reader: u16,
    /// The dataset of the source that was attached last, whose share pays for the replies.
    dataset: AtomicU64,
    slots: Mutex<HashMap<u32, GrantedSource>>,
    request_permits: Arc<Semaphore>,
    out: mpsc::Sender<Outgoing>,
    window: ByteBudget,
    tasks: TaskGroup,
}

/// Serves a connection until it closes.
pub(crate) async fn serve<R>(server: Arc<Server>, reader: R, mut writer: WriteHalf, peer: Peer)
where
    R: AsyncRead + Unpin + Send + 'static,
{
    let caller = peer.caller();
    let Some(_place) = server.connection_places.try_take(caller, 1) else {
        let e = Error::new(Kind::Exhausted, "this caller has too many connections to the worker");
        return record_refusal("connections", &e.with("peer", &peer));
    };
    let mut reader = BufReader::with_capacity(4096, reader);
    let greeting = timeout(HANDSHAKE_TIMEOUT, handshake(&server, &mut reader, &mut writer, &peer)).await;
    let (shares_memory, name) = match greeting {
        Ok(Ok(Some(greeted))) => greeted,
        Ok(Ok(None)) => return,
        Ok(Err(e)) => return record_refusal("handshake", &e),
        Err(_) => return record_refusal("handshake", &Error::new(Kind::Timeout, "the handshake timed out")),
    };
    let (out, replies) = mpsc::channel(REPLIES_MAX);
    let tasks = TaskGroup::new();
    let stop = tasks.token().drop_guard();
    let conn = Arc::new(Conn {
        server,
        peer,
        caller,
        shares_memory,
        client: name.escape_debug().take(CLIENT_CHARS_MAX).collect(),
        reader: efc_common::checksum::crc32c(name.as_bytes()) as u16,
        dataset: AtomicU64::new(0),
        slots: Mutex::default(),
        request_permits: Arc::new(Semaphore::new(REQUESTS_MAX)),
        out,
        window: ByteBudget::new(WINDOW_BYTES),
        tasks: tasks.clone(),
    });
    let stall = conn.server.limits.stall;
    let writing = write_replies(writer, replies, stall);
    let reading = conn.read_requests(&mut reader);
    tokio::select! {
        end = reading => if let Err(e) = end {
            record_refusal(reason(&e), &e);
        },
        end = writing => if let Err(e) = end {
            counter!("efc_data_refused_total", "reason" => "stalled").increment(1);
            tracing::debug!(error = %e, "data-plane connection failed while sending a reply");
        },
    }
    drop(stop);
}

fn reason(e: &Error) -> &'static str {
    match e.kind() {
        Kind::Corrupt => "garbage",
        Kind::Timeout => "timeout",
        Kind::Invalid => "not_a_request",
        _ => "broken",
    }
}

/// Sends an unauthorized peer the reason why its connection is rejected.
pub(crate) async fn reject(mut writer: WriteHalf, e: &Error) {
    if let Ok(head) = frame::encode_head(0, 0, &to_fail(e, 0).into(), 0) {
        // The peer may have disconnected already.
        let _ = writer.send(&[Outgoing { head, parts: Vec::new(), _holds: Vec::new() }], HANDSHAKE_TIMEOUT).await;
    }
}

/// Counts and logs a connection that was closed because of an error.
pub(crate) fn record_refusal(why: &'static str, e: &Error) {
    counter!("efc_data_refused_total", "reason" => why).increment(1);
    tracing::debug!(reason = why, error = %e, "data-plane connection refused");
}

/// Performs the handshake. Returns whether the tiers were shared with the peer, and its name.
/// Returns `None` if the peer disconnected without sending anything.
async fn handshake<R: AsyncRead + Unpin>(
    server: &Server,
    reader: &mut R,
    writer: &mut WriteHalf,
    peer: &Peer,
) -> Result<Option<(bool, String)>> {
    let Some(head) = frame::read_head(reader, 0).await? else { return Ok(None) };
    let theirs = match head.message {
        Message::Hello(h) => h,
        m => return Err(Error::new(Kind::Corrupt, "peer did not start with a Hello message").with("message", m.name())),
    };
    let ours = server.cluster();
    let error = if theirs.protocol != PROTOCOL_VERSION {
        Some(
            Error::new(Kind::Unsupported, "worker uses a different protocol version; upgrade the older side")
                .with("ours", PROTOCOL_VERSION)
                .with("theirs", theirs.protocol),
        )
    } else if !ours.is_empty() && !theirs.cluster.is_empty() && ours != theirs.cluster {
        Some(
            Error::new(Kind::PermissionDenied, "worker belongs to another cluster; check the master addresses")
                .with("ours", &ours)
                .with("theirs", &theirs.cluster),
        )
    } else {
        None
    };
    // Sharing the tiers exposes nothing new, because the worker's own user could request the same
    // data.
    let may_share = theirs.share && is_own_user(peer) && error.is_none();
    let (files, directories) = if may_share { server.service.store.shared_files() } else { Default::default() };
    let files = Some(files).filter(|files| !files.is_empty());
    let share = files.is_some();
    let takes_writes = peer.is_one_of(WRITERS);
    let reply: Message = match &error {
        Some(e) => to_fail(e, 0).into(),
        None => data::Hello { share, directories, takes_writes, ..server.hello() }.into(),
    };
    let head = frame::encode_head(head.request, 0, &reply, 0)?;
    match &files {
        Some(files) => writer.send_files(&head, files, HANDSHAKE_TIMEOUT).await?,
        None => {
            let frames = [Outgoing { head, parts: Vec::new(), _holds: Vec::new() }];
            writer.send(&frames, HANDSHAKE_TIMEOUT).await?;
        }
    }
    error.map_or(Ok(Some((files.is_some(), theirs.peer))), Err)
}

/// Writes queued replies until all senders are dropped.
async fn write_replies(mut writer: WriteHalf, mut replies: mpsc::Receiver<Outgoing>, stall: Duration) -> Result<()> {
    let mut batch = Vec::with_capacity(REPLIES_MAX);
    while replies.recv_many(&mut batch, REPLIES_MAX).await > 0 {
        writer.send(&batch, stall).await?;
        batch.clear();
    }
    Ok(())
}

impl Conn {
    async fn read_requests<R: AsyncRead + Unpin>(self: &Arc<Self>, reader: &mut BufReader<R>) -> Result<()> {
        let idle = self.server.limits.idle;
        loop {
            match timeout(idle, reader.fill_buf()).await {
                Ok(Ok([])) => return Ok(()),
                Ok(Ok(_)) => {}
                // Peers often disconnect abruptly, so this is not worth reporting.
                Ok(Err(_)) => return Ok(()),
                Err(_) if self.request_permits.available_permits() < REQUESTS_MAX => continue,
                Err(_) => return Ok(()),
            }
            let late = |_| Error::new(Kind::Timeout, "timed out in the middle of a frame");
            let Some((head, memory)) = timeout(FRAME_TIMEOUT, self.read_request(reader)).await.map_err(late)?? else {
                return Ok(());
            };
            self.dispatch(head, memory).await?;
        }
    }

    /// Reads the next request, if there is one. A long one comes with its part of the memory for
    /// requests, and stays in the socket until it has got that.
    async fn read_request<R: AsyncRead + Unpin>(&self, reader: &mut R) -> Result<Option<(Head, Option<Portion>)>> {
        let Some(begun) = frame::begin_head(reader, 0).await? else { return Ok(None) };
        let mut memory = None;
        if begun.bytes() > REQUEST_BYTES_MIN {
            memory = Some(self.server.request_memory.take(self.caller, begun.bytes()).await);
        }
        Ok(Some((begun.finish(reader).await?, memory)))
    }

    /// Handles a request inline or spawns a task for it. An error closes the connection.
    async fn dispatch(self: &Arc<Self>, head: Head, memory: Option<Portion>) -> Result<()> {
        let span = TimedSpan::begin(debug_span!(
            target: span::TARGET,
            "serve",
            request = %format_args!("{}/{}", self.client, head.request),
            op = %head.message.name(),
        ));
        counter!("efc_data_requests_total", "op" => head.message.name()).increment(1);
        let link = self.peer.ip.map(|_| (self.server.service.shares.clone(), self.dataset.load(Relaxed)));
        let to = Replier::new(self.out.clone(), head.request, self.window.clone(), link);
        let requested = Duration::from_millis(head.deadline_ms as u64);
        let request_timeout = match head.message {
            _ if requested.is_zero() => REQUEST_TIMEOUT_DEFAULT,
            // A large file takes hours, and each of its requests has a timeout.
            Message::Transfer(_) => requested,
            _ => requested.min(REQUEST_TIMEOUT_MAX),
        };
        let deadline = Instant::now() + request_timeout;
        let mut looked_up = None;
        let Some((allowed, _)) = rule(&head.message) else {
            let text = "peer sent a reply instead of a request";
            return Err(Error::new(Kind::Invalid, text).with("message", head.message.name()));
        };
        if !self.peer.is_one_of(allowed) {
            to.fail(&self.server.trust.refused_role(&self.peer, head.message.name()), 0).await;
            return Ok(());
        }
        match &head.message {
            // After the handshake, a `Hello` is a liveness probe. It takes no request permit, so
            // that it is answered even while slow requests hold all permits.
            Message::Hello(_) => return to.message(self.server.hello()).await,
            Message::Read(read) if !read.fill_only => match self.plan_read(read, 0) {
                // All data is in memory and only the socket can block, so no task is needed.
                Ok(w) if w.is_sendable() && !to.is_paced() => {
                    if let Err(e) = self.server.service.serve_read(&to, w).await {
                        to.fail(&e, 0).await;
                    }
                    return Ok(());
                }
                // The task looks for a file handle that is not known yet.
                Err(e) if e.is(Kind::PermissionDenied) => {}
                other => looked_up = Some(other),
            },
            Message::Touched(t) => {
                if self.shares_memory {
                    self.server.service.touched(&t.touches);
                }
                return Ok(());
            }
            _ => {}
        }
        let Ok(turn) = self.request_permits.clone().acquire_owned().await else { return Ok(()) };
        let memory = match memory {
            Some(memory) => memory,
            None => self.server.request_memory.take(self.caller, REQUEST_BYTES_MIN).await,
        };
        let busy = self.server.begin_request();
        let me = self.clone();
        self.tasks.spawn_request(span, async move {
            let _held = (turn, memory, busy);
            let request = async {
                match (looked_up, head.message) {
                    (Some(w), _) => me.server.service.serve_read(&to, w?).await,
                    (None, message) => me.handle(&to, message, deadline).await,
                }
            };
            let outcome = timeout_at(deadline, request).await;
            if let Err(e) = outcome.unwrap_or_else(|_| Err(timeout_error())) {
                to.fail(&e, 0).await;
            }
        });
        Ok(())
    }

    async fn handle(self: &Arc<Self>, to: &Replier, message: Message, deadline: Instant) -> Result<()> {
        self.check_ownership(&message).await?;
        let service = &self.server.service;
        match message {
            Message::Attach(a) => {
                let grant = SourceGrant::decide(&self.server.datasets, &self.peer, &a).await?;
                let source = service.sources.attach(grant.spec, &grant.keys_json, Some(&self.peer)).await?;
                let source_id = Bytes::copy_from_slice(&source.id.0);
                self.server.datasets.learn(grant.keep.dataset, service).await;
                self.dataset.store(grant.keep.dataset, Relaxed);
                self.assign_slot(a.slot, GrantedSource { source, keep: grant.keep, is_confined: grant.is_confined })?;
                to.message(data::Attached { source_id }).await
            }
            Message::Read(read) if read.fill_only => {
                let (source, keep) = self.slot(read.slot, &read.locator)?;
                service.fill(to, source, keep, &read).await
            }
            Message::Read(read) => service.serve_read(to, self.plan_read(&read, 0)?).await,
            Message::Prefetch(batch) => {
                let item =
                    |read| Ok(BatchItem { file: self.file(read)?, read, may_locate: self.takes_locations(read) });
                let items = batch.items.iter().map(item).collect::<Result<_>>()?;
                to.message(service.prefetch_batch(items).await).await
            }
            Message::Tally(tally) => {
                let total = service.prefetches.tally(&self.source(tally.slot)?.spec.url(), &tally.set, tally.amount);
                to.message(data::Data { last: true, total, ..Default::default() }).await
            }
            Message::ReadMany(m) => self.serve_batch(to, m.items, deadline).await,
            Message::List(l) => service.list(to, self.slot(l.slot, &l.dir)?.0, l).await,
            Message::Scan(scan) => {
                let page = service.listings.scan(&self.slot(scan.slot, &scan.dir)?.0, scan).await?;
                page.send(to, page.head()).await
            }
            Message::Manage(m) => {
                let (source, keep) = self.slot(m.slot, &m.locator)?;
                service.manage(to, source, keep.mark, m).await
            }
            Message::Release(release) => {
                service.release(release.pin.unwrap_or_default().into()).await?;
                to.message(service.cache_stats().await).await
            }
            Message::Borrow(request) => service.lend(to, request).await,
            Message::Consent(request) => service.share_consent(to, request).await,
            Message::Put(put) => service.take_over(to, put).await,
            Message::Offer(mut offer) => {
                let read = offer.segment.take().unwrap_or_default();
                service.take_upload(self.file(&read)?, read.offset, offer, is_own_user(&self.peer)).await?;
                to.message(data::Data { last: true, ..Default::default() }).await
            }
            Message::Replicate(request) => {
                let replicas = service.replicas.clone();
                let cluster = self.server.cluster();
                blocking(move || replicas.change(&cluster, request)).await??;
                to.message(data::Data { last: true, ..Default::default() }).await
            }
            Message::Transfer(request) => self.transfer(to, request).await,
            Message::CacheStat(_) => {
                let mut stats = service.cache_stats().await;
                stats.share_bytes.retain(|_, _| !self.peer.is_tenant());
                to.message(stats).await
            }
            Message::EvictAll(_) => {
                service.evict_all().await;
                to.message(service.cache_stats().await).await
            }
            Message::Resize(r) => {
                service.resize(r).await?;
                to.message(service.cache_stats().await).await
            }
            m => Err(Error::new(Kind::Invalid, "not a request").with("message", m.name())),
        }
    }

    async fn transfer(&self, to: &Replier, mut request: data::Transfer) -> Result<()> {
        let grant =
            SourceGrant::decide(&self.server.datasets, &self.peer, &request.to.take().unwrap_or_default()).await?;
        let transfer = Transfer::from_wire(request.clone())?;
        if grant.is_confined && !grant.spec.has_locator(&transfer.dir) {
            return Err(Error::new(Kind::PermissionDenied, format!("the copy is not below {}", grant.spec.url())));
        }
        let source = self.slot(request.slot, &transfer.file.locator)?.0;
        let sources = &self.server.service.sources;
        let target = sources.attach(grant.spec, &grant.keys_json, Some(&self.peer)).await?;
        // The copy outlives this request, so that it can remove its parts if the caller goes away.
        let stop = efc_sync::CancellationToken::new();
        let _stop = stop.clone().drop_guard();
        let copy = async move { transfer.run((source.origin().await?, target.origin().await?), &stop, &|_| ()).await };
        let (is_verified, held) =
            tokio::spawn(copy).await.map_err(|e| Error::new(Kind::Io, "a copy broke off").caused_by(e))??;
        counter!("efc_transfers_total").increment(1);
        to.message(data::Data { last: true, is_verified, held: held.map(Box::new), ..Default::default() }).await
    }

    /// Serves a batch of small reads. All fetches start first, so that they run concurrently. Each
    /// reply is sent as soon as it is ready.
    async fn serve_batch(self: &Arc<Self>, to: &Replier, items: Vec<data::Read>, deadline: Instant) -> Result<()> {
        if items.is_empty() {
            return Err(Error::new(Kind::Invalid, "a batch has no reads"));
        }
        let service = &self.server.service;
        let mut all: Vec<(u32, Result<ReadPlan>)> = Vec::with_capacity(items.len());
        for (item, read) in (0u32..).zip(&items) {
            all.push((item, self.plan_read(read, item)));
        }
        for (_, wanted) in &mut all {
            if let Ok(w) = wanted {
                service.start(w);
            }
        }
        // Serve memory hits first, in one pass and without a task per item.
        all.sort_by_key(|(_, w)| !w.as_ref().is_ok_and(ReadPlan::is_sendable));
        futures::stream::iter(all)
            .for_each_concurrent(BATCH_CONCURRENCY, |(item, wanted)| async move {
                let answered = async { service.serve_read(to, wanted?).await };
                let outcome = timeout_at(deadline, answered).await;
                if let Err(e) = outcome.unwrap_or_else(|_| Err(timeout_error())) {
                    to.fail(&e, item).await;
                }
            })
            .await;
        Ok(())
    }

    fn file(&self, read: &data::Read) -> Result<FileVersion> {
        let (source, keep) = self.slot(read.slot, &read.locator)?;
        Ok(file_version(source, &read.locator, &read.version, read.size)?.for_read(read, keep))
    }

    fn plan_read(&self, read: &data::Read, item: u32) -> Result<ReadPlan> {
        let (source, keep) = self.slot(read.slot, &read.locator)?;
        let wanted = self.server.service.plan_read(source, keep, read, item, self.reader)?;
        Ok(wanted.with_locations(self.takes_locations(read)))
    }

    /// Returns whether the reply to `read` may contain locations in shared memory.
    fn takes_locations(&self, read: &data::Read) -> bool {
        read.by_location && self.shares_memory
    }

    fn assign_slot(&self, slot: u32, attached: GrantedSource) -> Result<()> {
        let mut slots = self.slots.lock();
        if slots.len() >= SLOTS_MAX && !slots.contains_key(&slot) {
            return Err(
                Error::new(Kind::Exhausted, "too many sources are attached to this connection").with("most", SLOTS_MAX)
            );
        }
        slots.insert(slot, attached);
        Ok(())
    }
}

fn timeout_error() -> Error {
    Error::new(Kind::Timeout, "the request timed out on the worker")
}
