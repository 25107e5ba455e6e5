//! Sends READ replies through a pipe, so that their data is never copied into this process.
//!
//! `splice(2)` fills a pipe with references to a file's pages. Splicing the pipe into `/dev/fuse`
//! then copies those pages straight into the reader's page cache (decision 0021).
//!
//! A pipe has at most 256 buffers unless its owner has `CAP_SYS_RESOURCE`. Each page takes one
//! buffer and so does the header, which is one too many for the usual request of 1 MiB. The header
//! and the first pages of such a reply therefore enter the pipe through a socket, whose buffers
//! span several pages. If the kernel cannot allocate such a buffer, the pipe fills up and the
//! caller copies the data instead.

use super::conn::{HEADER_BYTES, out_header};
use parking_lot::Mutex;
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::LazyLock;
use std::time::Duration;

/// The capacity of a pipe, which is the default of `fs.pipe-max-size`.
const PIPE_BYTES: usize = 1 << 20;
/// The bytes at the start of a large reply that pass through the socket.
const HEAD_BYTES: usize = 16 << 10;

/// The most empty pipes to keep. Each core may need one, but all processes of a user share an
/// allowance of 64 pipes of this size (`fs.pipe-user-pages-soft`).
static IDLE_MAX: LazyLock<usize> = LazyLock::new(|| efc_common::host::cores().clamp(8, 32));
const IDLE_LIFETIME: Duration = Duration::from_millis(500);

/// Empty pipes, kept for later replies.
static IDLE: Mutex<Vec<Pipe>> = Mutex::new(Vec::new());

/// Closes the empty pipes twice a second, so that an idle mount holds none. Runs until the future
/// is dropped.
pub async fn close_idle_pipes() {
    loop {
        tokio::time::sleep(IDLE_LIFETIME).await;
        IDLE.lock().clear();
    }
}

/// Identifies the READ request that a [`PipedReply`] answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadId(pub(super) u64);

#[derive(Debug)]
struct Pipe {
    output: OwnedFd,
    input: OwnedFd,
    sockets: (UnixStream, UnixStream),
}

impl Pipe {
    fn new() -> io::Result<Pipe> {
        let (output, input) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
        fcntl_setpipe_size(&input, PIPE_BYTES)?;
        let sockets = UnixStream::pair()?;
        sockets.0.set_nonblocking(true)?;
        Ok(Pipe { output, input, sockets })
    }

    /// Adds `header` and `head` to the pipe in as few buffers as possible. Returns the number of
    /// bytes added.
    fn start(&self, header: &[u8], head: &[u8]) -> rustix::io::Result<usize> {
        if head.is_empty() {
            return rustix::io::write(&self.input, header);
        }
        let sent = rustix::io::writev(&self.sockets.0, &[IoSlice::new(header), IoSlice::new(head)])?;
        splice(&self.sockets.1, None, &self.input, None, sent, SpliceFlags::NONBLOCK)
    }
}

/// A complete reply to a READ that is waiting in a pipe.
#[derive(Debug)]
pub struct PipedReply {
    pipe: Pipe,
    pub(super) request: ReadId,
    pub(super) bytes: usize,
}

impl PipedReply {
    /// Returns how much of the start of a reply of `bytes` bytes must be passed to
    /// [`PipedReply::new`] in a buffer.
    pub fn head_bytes(bytes: usize) -> usize {
        if bytes > PIPE_BYTES - HEAD_BYTES { HEAD_BYTES } else { 0 }
    }

    /// Creates a reply of `bytes` bytes, which must not exceed the size of the request. The data
    /// starts with `head`. `fill` either adds exactly the rest to the pipe, or returns `false`.
    ///
    /// Returns `None` if `fill` fails or no pipe is available. The caller must then copy the data.
    pub fn new(
        request: ReadId,
        bytes: usize,
        head: &[u8],
        fill: impl FnOnce(BorrowedFd<'_>) -> bool,
    ) -> Option<PipedReply> {
        let idle = IDLE.lock().pop();
        let pipe = idle.or_else(|| Pipe::new().ok())?;
        let started = pipe.start(&out_header(0, request.0, bytes).ok()?, head) == Ok(HEADER_BYTES + head.len());
        (started && fill(pipe.input.as_fd())).then_some(PipedReply { pipe, request, bytes })
    }

    /// Sends the reply to `device`. After an error, the pipe is closed because it may not be empty.
    pub(super) fn send(self, device: &OwnedFd) -> io::Result<()> {
        // The device never accepts a partial message, so the byte count can be ignored.
        splice(&self.pipe.output, None, device, None, HEADER_BYTES + self.bytes, SpliceFlags::empty())?;
        let mut idle = IDLE.lock();
        if idle.len() < *IDLE_MAX {
            idle.push(self.pipe);
        }
        Ok(())
    }
}
