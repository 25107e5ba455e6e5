//! The objects through which the file system replies to FUSE requests. Each is used exactly once,
//! from any thread.
//!
//! Dropping a reply without using it is normally a bug, so it logs an error and sends EIO. The
//! exception is a session that is draining before a new mount process (the successor) takes over.
//! The request then stays unanswered, and the successor repeats it.

use std::io::IoSlice;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use bytes::Bytes;
use efc_common::span;
use efc_vfs::DirPage;

use super::conn::Conn;
use super::duplicates::RecordedReply;
use super::encode::{self, DIRENT_BYTES, ENTRY_BYTES, StackBuf};
use super::metrics::FuseOp;
use super::requests::LogSlot;
use super::splice::{PipedReply, ReadId};
use super::types::{
    AttrOut, CreateOut, EntryOut, Errno, IoctlOut, LockOut, LseekOut, NodeSpace, OpenOut, StatfsOut, WriteOut,
};

/// The bit that the kernel sets in the id of a resent request.
pub(super) const RESENT: u64 = 1 << 63;

/// The object through which `fuser` expects the reply to a request.
///
/// `fuser` remembers a request until this object is dropped, which sends EIO. That is harmless
/// after the real reply, because the kernel no longer knows the request. For a request that stays
/// unanswered, the object is leaked instead. It keeps `fuser`'s descriptor open, so
/// [`super::readers`] redirects that descriptor to /dev/null when the session ends.
#[derive(Default)]
pub(super) struct UnusedReply(Option<Box<dyn Send + Sync>>);

impl UnusedReply {
    pub(super) fn new(reply: impl Send + Sync + 'static) -> UnusedReply {
        UnusedReply(Some(Box::new(reply)))
    }

    fn dispose(&mut self) {
        // `fuser` would log both the drop and the kernel's refusal.
        tracing::dispatcher::with_default(&tracing::Dispatch::none(), || drop(self.0.take()));
    }
}

impl Drop for UnusedReply {
    fn drop(&mut self) {
        std::mem::forget(self.0.take());
    }
}

/// A request that has been read but not answered yet. Every reply type wraps one.
pub(super) struct PendingRequest {
    conn: Arc<Conn>,
    unique: u64,
    op: FuseOp,
    /// The source to which the node numbers in the reply belong.
    space: NodeSpace,
    taken_at: Instant,
    answered: bool,
    unused: UnusedReply,
    /// The copy of the request that a successor would find.
    logged: Option<LogSlot>,
}

impl PendingRequest {
    /// Takes responsibility for a request. `unique` is its raw id, including the `RESENT` bit.
    pub(super) fn new(
        conn: Arc<Conn>,
        unique: u64,
        op: FuseOp,
        unused: UnusedReply,
        logged: Option<LogSlot>,
    ) -> PendingRequest {
        conn.request_started();
        let space = NodeSpace::default();
        let taken_at = Instant::now();
        PendingRequest { conn, unique, op, space, taken_at, answered: false, unused, logged }
    }

    /// Creates a request that the kernel did not send, and whose reply is discarded.
    pub(super) fn unwanted(conn: Arc<Conn>, op: FuseOp) -> PendingRequest {
        PendingRequest::new(conn, 0, op, UnusedReply::default(), None)
    }

    /// Returns whether the kernel is still waiting for the reply, which starts with `payload`.
    fn claim(&self, payload: &[u8]) -> bool {
        self.unique != 0 && self.conn.interrupts.finish(self.unique, payload)
    }

    fn send(&mut self, error: Option<Errno>, payload: &[IoSlice<'_>]) {
        // The kernel would treat an out-of-range errno as success, or reject it and leave the
        // caller waiting forever.
        let errno = error.map(|e| if (1..=511).contains(&e.0) { e } else { Errno::EIO });
        // No application expects ENOENT from I/O on an open file.
        let is_io = matches!(self.op, FuseOp::Read | FuseOp::Write | FuseOp::Flush | FuseOp::Fsync | FuseOp::Fallocate);
        let errno = errno.map(|e| if is_io && e.0 == libc::ENOENT { Errno(libc::ESTALE) } else { e });
        self.conn.metrics.count_reply(self.op, errno);
        if !self.claim(payload.first().map_or(&[], |first| first)) {
            return self.finish(Ok(()), errno);
        }
        if let Some(duplicates) = &self.conn.duplicates
            && self.op.may_be_non_idempotent()
        {
            duplicates.finish(self.unique & !RESENT, errno.map_or(0, |e| e.0), payload);
        }
        let sent = self.conn.reply(self.unique, errno.map_or(0, |e| e.0), payload);
        self.finish(sent, errno);
    }

    /// Completes the request after an attempt to send its reply.
    fn finish(&mut self, sent: std::io::Result<()>, errno: Option<Errno>) {
        self.answered = true;
        if let Err(e) = sent {
            tracing::error!(op = self.op.name(), error = %e, "the kernel refused a reply; the caller gets EIO");
            if let Err(e) = self.conn.reply(self.unique, libc::EIO, &[]) {
                tracing::error!(op = self.op.name(), error = %e, "the kernel refused EIO as well; the caller hangs");
            }
        }
        // If the connection is closed, the reply was not sent, so keep the records for the
        // successor.
        if !self.conn.is_closed() {
            self.unused.dispose();
            if let Some(duplicates) = &self.conn.duplicates
                && self.op.may_be_non_idempotent()
            {
                duplicates.release(self.unique & !RESENT);
            }
            if let Some(logged) = self.logged.take() {
                self.conn.requests.release(logged);
            }
        }
        self.conn.metrics.time_reply(self.op, self.taken_at);
        if self.unique != 0 {
            span::log_done(self.taken_at, errno.map(|e| e.0));
        }
    }

    /// Sends the reply that the previous process recorded for this resent request. If there is
    /// none, returns the request so that it can be executed.
    pub(super) fn replay_recorded_reply(self) -> Option<PendingRequest> {
        let Some(duplicates) = &self.conn.duplicates else { return Some(self) };
        duplicates.resent().taken.fetch_add(1, Relaxed);
        match duplicates.take(self.unique & !RESENT) {
            Some(RecordedReply { errno: 0, payload }) => self.bytes(&payload),
            Some(RecordedReply { errno, .. }) => self.error(Errno(errno)),
            None => return Some(self),
        }
        None
    }

    fn fixed(mut self, fill: impl FnOnce(&mut StackBuf)) {
        let mut out = StackBuf::new();
        fill(&mut out);
        self.send(None, &[IoSlice::new(out.as_slice())]);
    }

    fn bytes(mut self, bytes: &[u8]) {
        self.send(None, &[IoSlice::new(bytes)]);
    }

    pub(super) fn error(mut self, errno: Errno) {
        self.send(Some(errno), &[]);
    }
}

/// A reply that a mount with several sources can route to one of them.
pub trait RoutableReply: Sized {
    /// Makes the reply interpret node numbers as belonging to `space`.
    #[must_use]
    fn within(self, space: NodeSpace) -> Self;

    /// Replies with an error.
    fn refuse(self, errno: Errno);
}

macro_rules! within {
    ($([$($of:tt)*] $reply:ty;)+) => {$(
        impl$($of)* RoutableReply for $reply {
            fn within(mut self, space: NodeSpace) -> Self {
                self.slot.space = space;
                self
            }

            fn refuse(self, errno: Errno) {
                self.error(errno);
            }
        }
    )+};
}

within! {
    [<T>] Reply<T>;
    [] ReadReply;
    [] XattrReply;
    [] DirReply;
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        if !self.answered && self.conn.serving() {
            tracing::error!(
                op = self.op.name(),
                unique = self.unique,
                "request dropped without a reply; the caller gets EIO"
            );
            self.send(Some(Errno::EIO), &[]);
        } else if !self.answered {
            self.claim(&[]);
        }
        self.conn.request_finished();
    }
}

/// The reply to a request that returns a `T` on success.
pub struct Reply<T> {
    slot: PendingRequest,
    payload: PhantomData<fn(T)>,
}

impl<T> Reply<T> {
    pub(super) fn new(slot: PendingRequest) -> Reply<T> {
        Reply { slot, payload: PhantomData }
    }

    /// Returns a future that resolves when the caller is killed or, with `by_any_signal`, when it
    /// receives a signal. The operation must then end at once, because its caller keeps waiting.
    pub fn cancelled(&self, by_any_signal: bool) -> impl Future<Output = ()> + Send + use<T> {
        let cancel = self.slot.conn.interrupts.cancellation(self.slot.unique, by_any_signal);
        async move { cancel.notified().await }
    }

    /// Replies with an error.
    pub fn error(self, errno: Errno) {
        self.slot.error(errno);
    }
}

/// A value that a [`Reply`] can carry.
pub trait ReplyPayload: Sized {
    /// Encodes and sends the payload. Only this module can do that, so the wire format is private.
    #[allow(private_interfaces)]
    fn send(self, slot: PendingRequest);
}

impl<T: ReplyPayload> Reply<T> {
    /// Replies with `value`.
    pub fn ok(self, value: T) {
        value.send(self.slot);
    }

    /// Replies with the value or the error in `outcome`.
    pub fn end(self, outcome: Result<T, Errno>) {
        match outcome {
            Ok(value) => self.ok(value),
            Err(errno) => self.error(errno),
        }
    }
}

macro_rules! fixed_answers {
    ($($type:ty => |$out:ident, $value:ident, $space:pat_param| $encode:expr;)+) => {$(
        #[allow(private_interfaces)]
        impl ReplyPayload for $type {
            fn send(self, slot: PendingRequest) {
                let $value = self;
                let $space = slot.space;
                slot.fixed(|$out| $encode);
            }
        }
    )+};
}

fixed_answers! {
    EntryOut => |out, v, space| encode::entry(out, &v, space);
    AttrOut => |out, v, space| encode::attr_out(out, &v, space);
    OpenOut => |out, v, _| encode::open(out, &v);
    CreateOut => |out, v, space| encode::create(out, &v, space);
    StatfsOut => |out, v, _| encode::statfs(out, &v);
    LseekOut => |out, v, _| encode::lseek(out, v);
    LockOut => |out, v, _| encode::lock(out, &v);
    WriteOut => |out, v, _| encode::write(out, v);
}

#[allow(private_interfaces)]
impl ReplyPayload for IoctlOut {
    fn send(self, mut slot: PendingRequest) {
        // All fields of `fuse_ioctl_out` are 0.
        slot.send(None, &[IoSlice::new(&[0; 16]), IoSlice::new(&self.0)]);
    }
}

#[allow(private_interfaces)]
impl ReplyPayload for () {
    fn send(self, mut slot: PendingRequest) {
        slot.send(None, &[]);
    }
}

#[allow(private_interfaces)]
impl ReplyPayload for Bytes {
    fn send(self, slot: PendingRequest) {
        slot.bytes(&self);
    }
}

/// The data with which a READ is answered.
#[derive(Debug)]
pub enum ReadData {
    /// Consecutive pieces in this process's memory.
    Buffers(Vec<Bytes>),
    /// Pages of another file, which only the kernel will copy.
    Piped(PipedReply),
}

/// The reply to READ.
pub struct ReadReply {
    slot: PendingRequest,
    size: usize,
}

impl ReadReply {
    pub(super) fn new(slot: PendingRequest, size: u32) -> ReadReply {
        ReadReply { slot, size: size as usize }
    }

    /// Replies with `data`, truncated to the requested size. A shorter reply indicates the end of
    /// the file.
    pub fn bytes(self, data: &[u8]) {
        self.slot.conn.metrics.read_bytes(data.len().min(self.size));
        self.slot.bytes(&data[..data.len().min(self.size)]);
    }

    /// Returns the id with which to create a [`PipedReply`] for this request.
    pub fn id(&self) -> ReadId {
        ReadId(self.slot.unique)
    }

    /// Replies with `data`.
    ///
    /// # Panics
    /// Panics if `data` was piped for another request.
    pub fn data(mut self, data: ReadData) {
        match data {
            ReadData::Buffers(pieces) => self.slices(&pieces),
            ReadData::Piped(reply) => {
                assert_eq!(reply.request, self.id(), "the reply belongs to another request");
                self.slot.conn.metrics.spliced_bytes(reply.bytes);
                self.slot.conn.metrics.count_reply(self.slot.op, None);
                let sent = if self.slot.claim(&[]) { self.slot.conn.reply_piped(reply) } else { Ok(()) };
                self.slot.finish(sent, None);
            }
        }
    }

    /// Like [`ReadReply::bytes`], but sends several slices in one `writev` without copying them.
    fn slices(mut self, data: &[Bytes]) {
        let mut left = self.size;
        let mut payload = Vec::with_capacity(data.len());
        for piece in data.iter().filter(|p| !p.is_empty()) {
            let take = piece.len().min(left);
            payload.push(IoSlice::new(&piece[..take]));
            left -= take;
            if left == 0 {
                break;
            }
        }
        self.slot.conn.metrics.read_bytes(self.size - left);
        self.slot.send(None, &payload);
    }

    /// Replies with an error.
    pub fn error(self, errno: Errno) {
        self.slot.error(errno);
    }
}

/// The reply to GETXATTR and LISTXATTR.
pub struct XattrReply {
    slot: PendingRequest,
    size: u32,
}

impl XattrReply {
    pub(super) fn new(slot: PendingRequest, size: u32) -> XattrReply {
        XattrReply { slot, size }
    }

    /// Replies with `value`. Sends only its length if the caller queried the size, and ERANGE if
    /// the caller's buffer is too small.
    pub fn value(self, value: &[u8]) {
        match u32::try_from(value.len()) {
            Ok(len) if self.size == 0 => self.slot.fixed(|out| encode::xattr_size(out, len)),
            Ok(len) if len <= self.size => self.slot.bytes(value),
            _ => self.slot.error(Errno::ERANGE),
        }
    }

    /// Replies with an error.
    pub fn error(self, errno: Errno) {
        // ENOSYS would disable the operation for all other sources of the mount as well.
        let is_one_of_several = self.slot.space != NodeSpace::default();
        self.slot.error(if errno == Errno::ENOSYS && is_one_of_several { Errno::EOPNOTSUPP } else { errno });
    }
}

/// The reply to READDIR and READDIRPLUS.
pub struct DirReply {
    slot: PendingRequest,
    size: usize,
    plus: bool,
}

impl DirReply {
    pub(super) fn new(slot: PendingRequest, size: usize, plus: bool) -> DirReply {
        DirReply { slot, size, plus }
    }

    /// Returns an empty page of the requested size and form.
    pub fn page(&self) -> EncodedPage {
        let bytes = Vec::with_capacity(self.size.min(64 << 10));
        EncodedPage { bytes, size: self.size, plus: self.plus, space: self.slot.space }
    }

    /// Sends a page. An empty page marks the end of the directory.
    pub fn finish(self, page: EncodedPage) {
        self.slot.bytes(&page.bytes);
    }

    /// Replies with an error.
    pub fn error(self, errno: Errno) {
        self.slot.error(errno);
    }
}

/// Directory entries in the kernel's format.
pub struct EncodedPage {
    bytes: Vec<u8>,
    size: usize,
    plus: bool,
    space: NodeSpace,
}

impl DirPage for EncodedPage {
    fn plus(&self) -> bool {
        self.plus
    }

    fn fits(&self, name: &[u8]) -> bool {
        let head = if self.plus { ENTRY_BYTES + DIRENT_BYTES } else { DIRENT_BYTES };
        self.bytes.len() + (head + name.len()).next_multiple_of(8) <= self.size
    }

    fn add(&mut self, name: &[u8], next_offset: u64, entry: &EntryOut) {
        if self.plus {
            // The kernel expects `.` and `..` without a node id.
            let node = if matches!(name, b"." | b"..") { 0 } else { entry.node };
            encode::entry(&mut self.bytes, &EntryOut { node, ..*entry }, self.space);
        }
        encode::dirent(&mut self.bytes, self.space.node(entry.attr.ino), next_offset, entry.attr.mode, name);
    }
}
