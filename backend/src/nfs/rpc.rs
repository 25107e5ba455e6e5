//! An ONC RPC client over TCP (RFC 5531), with record marking and AUTH_SYS. It carries the NFS,
//! MOUNT and portmapper calls. Each call has the ids of the task's [`Actor`].
//!
//! An [`RpcClient`] spreads calls over several slots. Each slot manages one connection, which is
//! opened on first use and reopened after a failure. The slot's writer task takes calls from a
//! bounded queue and sends them in batches. A reader task per connection passes each reply to the
//! caller that waits for its transaction id (xid).
//!
//! Each call enforces its own timeout, which does not run while the call or those ahead of it are
//! being delivered. A timeout also closes the connection if no reply at all has arrived since the
//! call was sent. A failed call may have been executed unless its error is marked [`unsent`].
//!
//! Invariants:
//!
//! - A reply larger than [`REPLY_BYTES_MAX`] is rejected before memory is allocated for it.
//! - A broken connection fails every call that was sent on it. Higher layers can retry all of them.
//! - A cancelled caller leaves no entry in the table of waiting calls.
//! - A large READ reply gets its own buffer, and callers receive a slice of it. Only the start of
//!   the reply is copied (see [`SCRATCH_BYTES`]).
//! - WRITE data is not copied. It stays separate from its frame, and one vectored write sends both.

use super::host::Endpoint;
use super::outgoing::Outgoing;
use super::xdr::{Reader, garbled};
use crate::progress::{SendMeter, while_sending};
use crate::tree::unsent;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use efc_common::span::{self, TimedSpan};
use efc_common::task::TaskGroup;
use efc_common::user::{Actor, GROUPS_MAX, User};
use efc_common::{Error, Kind, Result};
use nfs3_types::rpc::{auth_unix, call_body, msg_body, opaque_auth, rpc_msg};
use nfs3_types::xdr_codec::{Opaque, Pack};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;

/// The maximum size of a reply: the largest READ (1 MiB) or directory page, plus headers.
pub(super) const REPLY_BYTES_MAX: usize = 1024 * 1024 + 64 * 1024;
/// The maximum number of calls in flight on one connection.
pub(super) const CALLS_MAX: usize = 64;
/// The size of the general receive buffer. It holds about 60 small replies, and limits how much of
/// a large reply is copied.
const SCRATCH_BYTES: usize = 8 * 1024;
/// The size at which the writer stops adding calls to a batch.
const BATCH_BYTES: usize = 64 * 1024;

/// The `accept_stat` in the error of a call that the server could not decode.
pub(super) const GARBAGE_ARGS: &str = "GARBAGE_ARGS";

/// Identifies an RPC program.
#[derive(Debug, Clone, Copy)]
pub(super) struct Program {
    /// The program number.
    pub(super) number: u32,
    /// The program version.
    pub(super) version: u32,
    /// The name used in error messages.
    pub(super) name: &'static str,
}

/// A call that is queued for a writer task.
struct QueuedCall {
    xid: u32,
    frame: BytesMut,
    /// Opaque data that follows the frame. The frame ends with the length of this data. XDR padding
    /// is added later, by [`Outgoing::put`].
    payload: Bytes,
    /// The arguments that follow the payload.
    tail: Vec<u8>,
    reply: oneshot::Sender<Result<Bytes>>,
}

/// A caller that waits for a reply.
struct Waiting {
    /// The sequence number of the connection on which the call was sent.
    connection: u64,
    sent: Instant,
    /// The offset in the connection's stream at which the call ends.
    end: u64,
    reply: oneshot::Sender<Result<Bytes>>,
}

/// The state shared by one connection's callers, writer task and reader task. It persists across
/// reconnects.
struct ConnectionSlot {
    address: Endpoint,
    timeout: Duration,
    permits: Semaphore,
    waiting: Mutex<HashMap<u32, Waiting>>,
    /// The time at which the last reply arrived.
    last_reply: Mutex<Instant>,
    /// The meter of the current connection.
    meter: Mutex<Weak<SendMeter>>,
    /// Signals the writer to close the connection.
    suspect: watch::Sender<u64>,
}

/// An RPC client with several connections to one server program.
pub(super) struct RpcClient {
    program: Program,
    address: Endpoint,
    timeout: Duration,
    /// The name of this host, which is part of each credential.
    host: Vec<u8>,
    slots: Vec<(Arc<ConnectionSlot>, mpsc::Sender<QueuedCall>)>,
    next_slot: AtomicUsize,
    xid: AtomicU32,
    tasks: TaskGroup,
}

/// Removes a call from the table of waiting calls on drop, even if the caller was cancelled.
struct WaitingGuard<'a>(&'a ConnectionSlot, u32);

impl Drop for WaitingGuard<'_> {
    fn drop(&mut self) {
        self.0.waiting.lock().remove(&self.1);
    }
}

impl RpcClient {
    /// Creates a client for `program` at `address`. It does not connect until the
    /// first call. `timeout` applies to each call and each connection attempt.
    pub(super) fn new(program: Program, address: &Endpoint, connections: usize, timeout: Duration) -> RpcClient {
        let tasks = TaskGroup::new();
        let slots = (0..connections.max(1)).map(|_| {
            let slot = Arc::new(ConnectionSlot {
                address: address.clone(),
                timeout,
                permits: Semaphore::new(CALLS_MAX),
                waiting: Mutex::default(),
                last_reply: Mutex::new(Instant::now()),
                meter: Mutex::default(),
                suspect: watch::Sender::new(0),
            });
            let (queue, calls) = mpsc::channel(CALLS_MAX);
            tasks.spawn(write_calls(slot.clone(), calls, tasks.clone()));
            (slot, queue)
        });
        RpcClient {
            program,
            address: address.clone(),
            timeout,
            host: host_name(),
            slots: slots.collect(),
            next_slot: AtomicUsize::new(0),
            xid: AtomicU32::new(rand::random()),
            tasks,
        }
    }

    pub(super) fn connections(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn address(&self) -> &Endpoint {
        &self.address
    }

    /// Returns how long a call may normally stall.
    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Calls `procedure` and returns a reader positioned at its results.
    ///
    /// # Errors
    /// - [`Kind::Unavailable`] if the server is unreachable or the connection broke.
    /// - [`Kind::Timeout`] if the server did not reply in time.
    /// - [`Kind::PermissionDenied`] if the server rejected our credential.
    /// - [`Kind::Unsupported`] if the program or procedure is unknown.
    /// - [`Kind::Corrupt`] if the reply is malformed.
    pub(super) async fn call(&self, procedure: u32, arguments: &impl Pack) -> Result<Reader> {
        self.call_with(procedure, arguments, Bytes::new(), &[], self.timeout).await
    }

    /// Like [`Self::call`], but sends `payload` after `arguments`, which must end with the
    /// payload's length. `tail` has any further arguments. The call may stall for `patience`.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::call`].
    pub(super) async fn call_with(
        &self,
        procedure: u32,
        arguments: &impl Pack,
        payload: Bytes,
        tail: &[u8],
        patience: Duration,
    ) -> Result<Reader> {
        let connection = self.next_slot.fetch_add(1, Relaxed) % self.slots.len();
        self.call_over(connection, procedure, arguments, payload, tail, patience).await
    }

    /// Like [`Self::call_with`], on the connection with this index.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::call`].
    pub(super) async fn call_over(
        &self,
        connection: usize,
        procedure: u32,
        arguments: &impl Pack,
        payload: Bytes,
        tail: &[u8],
        patience: Duration,
    ) -> Result<Reader> {
        let (slot, queue) = &self.slots[connection];
        let xid = self.xid.fetch_add(1, Relaxed);
        let _span = TimedSpan::begin(tracing::debug_span!(
            target: span::TARGET,
            "rpc",
            xid,
            program = self.program.name,
            procedure,
            to = %self.address,
        ));
        let frame = self.encode(xid, procedure, arguments, payload.len() + tail.len())?;
        let _forget = WaitingGuard(slot, xid);
        let answer =
            while_sending(patience, || slot.delivered(xid), exchange(slot, queue, xid, frame, payload, tail)).await;
        let Some(answer) = answer else {
            slot.close_if_silent(xid);
            let text = format!("{} at {} did not answer within {patience:?}", self.program.name, self.address);
            return Err(Error::new(Kind::Timeout, text));
        };
        accepted(answer?, self.program).map_err(|e| e.with("server", &self.address))
    }

    fn encode(&self, xid: u32, procedure: u32, arguments: &impl Pack, payload: usize) -> Result<BytesMut> {
        let message = rpc_msg {
            xid,
            body: msg_body::CALL(call_body {
                rpcvers: nfs3_types::rpc::RPC_VERSION_2,
                prog: self.program.number,
                vers: self.program.version,
                proc: procedure,
                cred: credential(&self.host, Actor::current().ids()),
                verf: opaque_auth::default(),
            }),
        };
        let head = message.packed_size() + arguments.packed_size();
        let len = head + payload.next_multiple_of(4);
        let mut frame = BytesMut::with_capacity(head + 4).writer();
        let packed = (|| {
            // The record mark holds the length and the last-fragment bit. We send only one
            // fragment.
            (len as u32 | 1 << 31).pack(&mut frame)?;
            message.pack(&mut frame)?;
            arguments.pack(&mut frame)
        })();
        packed.map_err(|e| Error::new(Kind::Invalid, format!("cannot encode a call: {e}")))?;
        Ok(frame.into_inner())
    }
}

impl Drop for RpcClient {
    fn drop(&mut self) {
        self.tasks.cancel();
    }
}

impl ConnectionSlot {
    /// Returns how many bytes the server has received, up to the end of the call `xid`.
    fn delivered(&self, xid: u32) -> Option<u64> {
        let end = self.waiting.lock().get(&xid).map_or(u64::MAX, |w| w.end);
        Some(self.meter.lock().upgrade()?.delivered().min(end))
    }

    /// Handles a timed-out call. Closes the connection if no reply at all has arrived since the
    /// call was sent.
    fn close_if_silent(&self, xid: u32) {
        let sent = self.waiting.lock().get(&xid).map(|w| w.sent);
        if sent.is_some_and(|sent| *self.last_reply.lock() <= sent) {
            self.suspect.send_modify(|n| *n += 1);
        }
    }

    /// Adds a call to the table of waiting calls and appends its bytes to `out`, unless the caller
    /// was cancelled.
    fn register(&self, connection: u64, meter: &SendMeter, call: QueuedCall, out: &mut Outgoing) {
        if !call.reply.is_closed() {
            out.put(&call.frame, call.payload);
            out.put(&call.tail, Bytes::new());
            let end = meter.written() + out.remaining() as u64;
            self.waiting.lock().insert(call.xid, Waiting { connection, sent: Instant::now(), end, reply: call.reply });
        }
    }

    /// Fails the calls sent on `connection`.
    fn fail(&self, connection: u64, why: &str) {
        let lost: Vec<Waiting> = {
            let mut waiting = self.waiting.lock();
            waiting.extract_if(|_, w| w.connection == connection).map(|(_, w)| w).collect()
        };
        for w in lost {
            let text = format!("the connection to {} broke: {why}", self.address);
            // The caller may have been cancelled.
            let _ = w.reply.send(Err(Error::new(Kind::Unavailable, text)));
        }
    }
}

/// Queues a call on `slot` and waits for its reply.
async fn exchange(
    slot: &ConnectionSlot,
    queue: &mpsc::Sender<QueuedCall>,
    xid: u32,
    frame: BytesMut,
    payload: Bytes,
    tail: &[u8],
) -> Result<Bytes> {
    let stopping = || Error::new(Kind::Cancelled, "the NFS client is stopping");
    let _permit = slot.permits.acquire().await.map_err(|_| stopping())?;
    let (reply, answer) = oneshot::channel();
    queue.send(QueuedCall { xid, frame, payload, tail: tail.into(), reply }).await.map_err(|_| stopping())?;
    answer.await.map_err(|_| stopping())?
}

fn host_name() -> Vec<u8> {
    let mut host = fs_err::read("/proc/sys/kernel/hostname").unwrap_or_default();
    host.truncate(host.trim_ascii_end().len().min(255));
    host
}

/// Encodes an AUTH_SYS credential (RFC 5531 appendix A).
fn credential(host: &[u8], User { uid, gid, groups }: &User) -> opaque_auth<'static> {
    let gids = groups.iter().copied().take(GROUPS_MAX).collect();
    opaque_auth::auth_unix(&auth_unix { stamp: 0, machinename: Opaque::owned(host.into()), uid: *uid, gid: *gid, gids })
}

/// Checks the RPC header of a reply (RFC 5531 section 9) and returns a reader positioned at the
/// results.
pub(super) fn accepted(frame: Bytes, program: Program) -> Result<Reader> {
    let mut r = Reader(frame);
    // Skip the xid and the message type, which the reader task has already checked.
    r.u32()?;
    r.u32()?;
    match r.u32()? {
        0 => {}
        1 => {
            return Err(match (r.u32()?, r.u32()?) {
                (1, why) => Error::new(
                    Kind::PermissionDenied,
                    format!(
                        "{} refused our AUTH_SYS identity (auth_stat {why}); the export may demand Kerberos, \
                         which EFC does not speak",
                        program.name
                    ),
                ),
                _ => Error::new(Kind::Unsupported, format!("{} does not support RPC version 2", program.name)),
            });
        }
        other => return Err(garbled(&format!("reply_stat {other}"))),
    }
    r.u32()?;
    r.opaque(400)?;
    let refused = |kind, what: &str| {
        Err(Error::new(
            kind,
            format!("{} (program {} version {}) {what}", program.name, program.number, program.version),
        ))
    };
    match r.u32()? {
        0 => Ok(r),
        1 => refused(Kind::Unsupported, "is not available at this address; check the port"),
        2 => refused(Kind::Unsupported, "is only available in other versions"),
        3 => refused(Kind::Unsupported, "does not support the procedure"),
        4 => refused(Kind::Io, "could not decode our call").map_err(|e: Error| e.with("accept_stat", GARBAGE_ARGS)),
        5 => refused(Kind::Unavailable, "reported a temporary system error"),
        other => Err(garbled(&format!("accept_stat {other}"))),
    }
}

/// Runs the writer task of one slot for the lifetime of the client.
async fn write_calls(slot: Arc<ConnectionSlot>, mut calls: mpsc::Receiver<QueuedCall>, tasks: TaskGroup) {
    let mut number = 0u64;
    let mut suspect = slot.suspect.subscribe();
    while let Some(first) = calls.recv().await {
        if first.reply.is_closed() {
            continue;
        }
        number += 1;
        let stream = match slot.address.connect(slot.timeout).await {
            Ok(stream) => stream,
            Err(e) => {
                refuse(first, &e);
                while let Ok(next) = calls.try_recv() {
                    refuse(next, &e);
                }
                continue;
            }
        };
        suspect.mark_unchanged();
        let (read, mut write) = stream.into_split();
        let meter = SendMeter::new(write.as_ref());
        *slot.meter.lock() = Arc::downgrade(&meter);
        let (broken, mut is_broken) = oneshot::channel();
        tasks.spawn(read_replies(slot.clone(), number, read, broken));
        let mut out = Outgoing::default();
        slot.register(number, &meter, first, &mut out);
        let why = tokio::select! {
            // Check for failure first, so that queued calls are not sent on a broken connection.
            biased;
            why = &mut is_broken => why.unwrap_or_else(|_| "the reader stopped".into()),
            _ = suspect.changed() => "no reply arrived within the timeout".into(),
            why = send_all(&slot, number, &meter, &mut write, &mut calls, out) => why,
        };
        // The reader owns the other half of the socket, so dropping the write half is not enough.
        // Shut the socket down and stop the reader.
        let _ = write.shutdown().await;
        drop(is_broken);
        slot.fail(number, &why);
    }
}

fn refuse(call: QueuedCall, e: &Error) {
    // The caller may have been cancelled.
    let _ = call.reply.send(Err(unsent(e.share())));
}

/// Sends `out` and then keeps sending queued calls in batches. Returns the reason why it stopped.
async fn send_all(
    slot: &ConnectionSlot,
    connection: u64,
    meter: &SendMeter,
    write: &mut OwnedWriteHalf,
    calls: &mut mpsc::Receiver<QueuedCall>,
    mut out: Outgoing,
) -> String {
    loop {
        while out.has_remaining() {
            match while_sending(slot.timeout, || Some(meter.delivered()), write.write_buf(&mut out)).await {
                Some(Ok(bytes)) => meter.wrote(bytes),
                Some(Err(e)) => return e.to_string(),
                None => return format!("sending stalled for {:?}", slot.timeout),
            }
        }
        let Some(call) = calls.recv().await else { return "the client is stopping".into() };
        slot.register(connection, meter, call, &mut out);
        while out.remaining() < BATCH_BYTES
            && let Ok(call) = calls.try_recv()
        {
            slot.register(connection, meter, call, &mut out);
        }
    }
}

/// Runs the reader task of one connection until the connection closes.
async fn read_replies(
    slot: Arc<ConnectionSlot>,
    connection: u64,
    read: OwnedReadHalf,
    mut broken: oneshot::Sender<String>,
) {
    let mut records = Records { read, scratch: BytesMut::new() };
    let why = loop {
        let record = tokio::select! {
            record = records.next() => record,
            _ = broken.closed() => break "the writer closed it".to_string(),
        };
        let frame = match record {
            Ok(frame) => frame,
            Err(e) => break e.to_string(),
        };
        let mut r = Reader(frame.clone());
        let (Ok(xid), Ok(1)) = (r.u32(), r.u32()) else { break "the server sent an invalid RPC reply".into() };
        *slot.last_reply.lock() = Instant::now();
        let waiting = slot.waiting.lock().remove(&xid);
        // Discard the reply if its caller is no longer waiting.
        if let Some(w) = waiting {
            let _ = w.reply.send(Ok(frame));
        }
    };
    slot.fail(connection, &why);
    let _ = broken.send(why);
}

/// Splits a byte stream into records (RFC 5531 section 11).
struct Records {
    read: OwnedReadHalf,
    scratch: BytesMut,
}

impl Records {
    /// Returns the next record, with its fragments joined. An unfragmented record that is already
    /// in the scratch buffer is not copied.
    async fn next(&mut self) -> Result<Bytes> {
        let mut record = BytesMut::new();
        loop {
            while self.scratch.len() < 4 {
                self.fill().await?;
            }
            let mark = u32::from_be_bytes([self.scratch[0], self.scratch[1], self.scratch[2], self.scratch[3]]);
            let last = mark >> 31 == 1;
            let len = (mark & 0x7fff_ffff) as usize;
            if len > REPLY_BYTES_MAX - record.len() {
                return Err(garbled(&format!("a record of {len} bytes, at most {REPLY_BYTES_MAX} are allowed")));
            }
            if len == 0 && !last {
                return Err(garbled("an empty record fragment"));
            }
            let _ = self.scratch.split_to(4);
            if last && record.is_empty() && self.scratch.len() >= len {
                return Ok(self.scratch.split_to(len).freeze());
            }
            let have = self.scratch.len().min(len);
            record.reserve(len);
            record.extend_from_slice(&self.scratch.split_to(have));
            let mut rest = len - have;
            while rest > 0 {
                let n = self.read.read_buf(&mut (&mut record).limit(rest)).await?;
                if n == 0 {
                    return Err(closed());
                }
                rest -= n;
            }
            if last {
                return Ok(record.freeze());
            }
        }
    }

    async fn fill(&mut self) -> Result<()> {
        if self.scratch.capacity() - self.scratch.len() < 512 {
            self.scratch.reserve(SCRATCH_BYTES);
        }
        match self.read.read_buf(&mut self.scratch).await? {
            0 => Err(closed()),
            _ => Ok(()),
        }
    }
}

fn closed() -> Error {
    Error::new(Kind::Unavailable, "the server closed it")
}
