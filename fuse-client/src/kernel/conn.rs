//! A FUSE connection: its descriptor, its phase and the number of requests in flight. Replies and
//! notifications reach the kernel through this module.
//!
//! A connection passes through three phases:
//!
//! - *Serving*: requests are executed and answered.
//! - *Draining*: in-flight requests are still answered, but new ones are ignored.
//! - *Closed*: nothing is written, because the mount is gone or belongs to the next process.
//!
//! A connection returns to serving only if the request threads could not be stopped. Ignored
//! requests stay in the kernel's processing list until the next process answers them (see
//! [`super::adopt`]).

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{
    AtomicU8, AtomicU64,
    Ordering::{Relaxed, SeqCst},
};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use super::duplicates::DuplicateRequestCache;
use super::interrupts::{Interrupts, is_killed};
use super::metrics::Metrics;
use super::relay::NotifyRelay;
use super::requests::RequestLog;
use super::session::Ended;
use super::splice::PipedReply;

const SERVING: u8 = 0;
const DRAINING: u8 = 1;
const CLOSED: u8 = 2;

/// The bit that turns the id of a request into that of its INTERRUPT.
const INTERRUPT_BIT: u64 = 1;

/// The size of `fuse_out_header`.
pub(super) const HEADER_BYTES: usize = 16;

/// The number of slices that can be written without allocating. A 1 MiB read of 256 KiB segments
/// needs five.
const SLICES_INLINE: usize = 18;

pub(super) struct Conn {
    fd: OwnedFd,
    phase: AtomicU8,
    in_flight: AtomicU64,
    /// The number of requests accepted since the session started.
    total_requests: AtomicU64,
    idle_lock: Mutex<()>,
    idle: Condvar,
    pub(super) metrics: Metrics,
    /// The record of requests that must not run twice after a takeover.
    pub(super) duplicates: Option<Arc<DuplicateRequestCache>>,
    pub(super) requests: RequestLog,
    /// If set, another process sends notifications on behalf of this one.
    relay: Option<NotifyRelay>,
    pub(super) interrupts: Interrupts,
    pub(super) ended: watch::Sender<Option<Ended>>,
    /// Whether the reply to DESTROY must wait.
    delays_unmount: Mutex<bool>,
    unmount_allowed: Condvar,
}

impl Conn {
    pub(super) fn new(
        fd: OwnedFd,
        requests: RequestLog,
        duplicates: Option<Arc<DuplicateRequestCache>>,
        relay: Option<NotifyRelay>,
    ) -> Conn {
        Conn {
            fd,
            phase: AtomicU8::new(SERVING),
            in_flight: AtomicU64::new(0),
            total_requests: AtomicU64::new(0),
            idle_lock: Mutex::new(()),
            idle: Condvar::new(),
            metrics: Metrics::new(),
            duplicates,
            requests,
            relay,
            interrupts: Interrupts::default(),
            ended: watch::Sender::new(None),
            delays_unmount: Mutex::new(false),
            unmount_allowed: Condvar::new(),
        }
    }

    pub(super) fn fd(&self) -> &OwnedFd {
        &self.fd
    }

    /// Returns whether new requests may be executed.
    pub(super) fn serving(&self) -> bool {
        self.phase.load(SeqCst) == SERVING
    }

    /// Returns whether the connection has stopped sending replies.
    pub(super) fn is_closed(&self) -> bool {
        self.phase.load(SeqCst) == CLOSED
    }

    /// Returns whether the mount has been unmounted or aborted.
    pub(super) fn is_disconnected(&self) -> bool {
        let mut fds = [PollFd::new(self.fd.as_fd(), PollFlags::empty())];
        poll(&mut fds, PollTimeout::ZERO).is_ok_and(|errors| errors > 0)
    }

    /// Stops executing new requests.
    pub(super) fn start_draining(&self) {
        self.phase.fetch_max(DRAINING, SeqCst);
    }

    /// Stops sending replies and notifications.
    pub(super) fn close(&self) {
        self.phase.fetch_max(CLOSED, SeqCst);
        self.interrupts.wake();
    }

    /// Handles DESTROY, or the end of the request threads. If the session delays unmounting, this
    /// reports the unmount and blocks until [`Conn::delay_unmount`] ends the delay.
    pub(super) fn unmounting(&self) {
        let mut delays = self.delays_unmount.lock();
        if *delays && self.serving() {
            self.close();
            self.ended.send_replace(Some(Ended::Unmounted));
            self.unmount_allowed.wait_while(&mut delays, |delays| *delays);
        }
    }

    pub(super) fn delay_unmount(&self, delays: bool) {
        *self.delays_unmount.lock() = delays;
        self.unmount_allowed.notify_all();
    }

    /// Returns whether the thread that sent a request has been killed.
    pub(super) fn is_killed(&self, thread: u32) -> bool {
        self.relay.as_ref().map_or_else(|| is_killed(thread), |relay| relay.is_killed(thread))
    }

    /// Returns to the serving phase after a failed attempt to stop the request threads.
    pub(super) fn serve_again(&self) {
        self.phase.store(SERVING, SeqCst);
    }

    pub(super) fn in_flight(&self) -> u64 {
        self.in_flight.load(SeqCst)
    }

    pub(super) fn total_requests(&self) -> u64 {
        self.total_requests.load(Relaxed)
    }

    pub(super) fn request_started(&self) {
        self.total_requests.fetch_add(1, Relaxed);
        self.in_flight.fetch_add(1, SeqCst);
    }

    pub(super) fn request_finished(&self) {
        // `SeqCst` orders this with `start_draining`. Either this thread sees the new phase and
        // wakes the waiter, or the waiter sees the new count.
        if self.in_flight.fetch_sub(1, SeqCst) == 1 && !self.serving() {
            let _guard = self.idle_lock.lock();
            self.idle.notify_all();
        }
    }

    /// Waits until no request is in flight, and returns `false` on timeout. Call this after
    /// [`Conn::start_draining`].
    pub(super) fn wait_idle(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let mut guard = self.idle_lock.lock();
        while self.in_flight() != 0 {
            if self.idle.wait_until(&mut guard, deadline).timed_out() {
                return self.in_flight() == 0;
            }
        }
        true
    }

    /// Replies to the request `unique` with `errno` (0 for success) and `payload`. Does nothing if
    /// the connection is closed.
    ///
    /// # Errors
    /// Returns the error of writev(2). An interrupt, abort or unmount can remove the request or the
    /// connection. That counts as success, because no caller is waiting for the reply.
    pub(super) fn reply(&self, unique: u64, errno: i32, payload: &[IoSlice<'_>]) -> io::Result<()> {
        self.reply_with(|| self.write_message(-errno, unique, payload))
    }

    /// Sends a reply that is already encoded with its header.
    pub(super) fn reply_encoded(&self, reply: &[u8]) -> io::Result<()> {
        self.reply_with(|| writev(&self.fd, &[IoSlice::new(reply)]))
    }

    /// Makes the kernel send the INTERRUPT of the request `unique` again, if it has sent one.
    pub(super) fn repeat_interrupt(&self, unique: u64) {
        // This fails if the request has been answered or was never interrupted.
        let _ = self.write_message(-libc::EAGAIN, unique | INTERRUPT_BIT, &[]);
    }

    /// Like [`Conn::reply`], but for a reply that is in a pipe.
    pub(super) fn reply_piped(&self, reply: PipedReply) -> io::Result<()> {
        self.reply_with(|| reply.send(&self.fd))
    }

    fn reply_with(&self, send: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        if self.is_closed() {
            return Ok(());
        }
        match send() {
            Err(e) if is_gone(&e) => Ok(()),
            other => other,
        }
    }

    /// Sends a notification with the given `fuse_notify_code`. With `faults`, an unreadable byte
    /// follows the payload.
    ///
    /// # Errors
    /// Returns ENOENT if the kernel does not know the node, ENOTCONN if the connection is closed,
    /// or another error of writev(2).
    pub(super) fn notify(&self, code: i32, payload: &[IoSlice<'_>], faults: bool) -> io::Result<()> {
        if self.is_closed() {
            return Err(io::Error::from_raw_os_error(libc::ENOTCONN));
        }
        let length = payload.iter().map(|s| s.len()).sum::<usize>() + usize::from(faults);
        let mut message = out_header(code, 0, length)?.to_vec();
        for s in payload {
            message.extend_from_slice(s);
        }
        match &self.relay {
            Some(relay) => relay.write(&[IoSlice::new(&message)]),
            None => write_notification(&self.fd, &message),
        }
    }

    /// Writes the header and the payload atomically.
    fn write_message(&self, error: i32, unique: u64, payload: &[IoSlice<'_>]) -> io::Result<()> {
        let header = out_header(error, unique, payload.iter().map(|s| s.len()).sum())?;
        if payload.len() < SLICES_INLINE {
            let mut slices = [IoSlice::new(&[]); SLICES_INLINE];
            slices[0] = IoSlice::new(&header);
            slices[1..=payload.len()].copy_from_slice(payload);
            writev(&self.fd, &slices[..=payload.len()])
        } else if payload.len() < libc::UIO_MAXIOV as usize {
            let mut slices = Vec::with_capacity(payload.len() + 1);
            slices.push(IoSlice::new(&header));
            slices.extend_from_slice(payload);
            writev(&self.fd, &slices)
        } else {
            // There are too many slices for one writev. This happens only with slices under 1 KiB.
            let mut whole = header.to_vec();
            for s in payload {
                whole.extend_from_slice(s);
            }
            writev(&self.fd, &[IoSlice::new(&whole)])
        }
    }
}

/// Writes a notification to the connection `fd`. If its header declares one more byte than it has,
/// an unreadable byte follows, with which `notify.rs` raises a file's size.
///
/// # Errors
/// Returns the error of writev(2), except for the fault that was asked for.
pub fn write_notification(fd: impl AsFd, message: &[u8]) -> io::Result<()> {
    let faults = message.first_chunk().is_some_and(|length| u32::from_ne_bytes(*length) as usize == message.len() + 1);
    let parts = [
        libc::iovec { iov_base: message.as_ptr().cast_mut().cast(), iov_len: message.len() },
        libc::iovec { iov_base: std::ptr::null_mut(), iov_len: usize::from(faults) },
    ];
    // SAFETY: the kernel only reads these addresses, and reports one that is not mapped.
    match nix::errno::Errno::result(unsafe { libc::writev(fd.as_fd().as_raw_fd(), parts.as_ptr(), 2) }) {
        Err(nix::errno::Errno::EFAULT) if faults => Ok(()),
        // Recent kernels answer so after an unmount.
        Err(nix::errno::Errno::EINVAL) if has_ended(&fd)? => Err(nix::errno::Errno::ENODEV.into()),
        written => Ok(written.map(drop)?),
    }
}

/// Returns whether the connection `fd` has been unmounted or aborted.
///
/// # Errors
/// Returns the error of poll(2).
pub fn has_ended(fd: impl AsFd) -> io::Result<bool> {
    // Poll without waiting, because every FUSE request would wake a waiting process.
    let mut fds = [PollFd::new(fd.as_fd(), PollFlags::empty())];
    poll(&mut fds, PollTimeout::ZERO)?;
    Ok(fds[0].revents().is_some_and(|e| e.contains(PollFlags::POLLERR)))
}

/// Returns whether the kernel waits for a reply to the request `unique` on the connection `fd`.
///
/// This sends a successful reply to the request's INTERRUPT. Such a reply has no effect, and fails
/// with ENOENT if the request is gone (see `fuse_dev_do_write` in fs/fuse/dev.c, Linux 4.20).
pub(super) fn is_awaited(fd: &OwnedFd, unique: u64) -> io::Result<bool> {
    match writev(fd, &[IoSlice::new(&out_header(0, unique | INTERRUPT_BIT, 0)?)]) {
        Err(e) if is_gone(&e) => Ok(false),
        sent => sent.map(|()| true),
    }
}

/// Encodes `fuse_out_header { len, error, unique }` for a payload of `bytes` bytes.
pub(super) fn out_header(error: i32, unique: u64, bytes: usize) -> io::Result<[u8; HEADER_BYTES]> {
    let len = u32::try_from(HEADER_BYTES + bytes).map_err(|_| io::Error::from_raw_os_error(libc::E2BIG))?;
    let mut header = [0u8; HEADER_BYTES];
    header[..4].copy_from_slice(&len.to_ne_bytes());
    header[4..8].copy_from_slice(&error.to_ne_bytes());
    header[8..].copy_from_slice(&unique.to_ne_bytes());
    Ok(header)
}

fn writev(fd: impl AsFd, slices: &[IoSlice<'_>]) -> io::Result<()> {
    // The device never accepts a partial message, so the byte count can be ignored.
    Ok(nix::sys::uio::writev(fd, slices).map(|_| ())?)
}

/// Returns whether `e` means that the request (ENOENT) or the whole connection no longer exists.
pub(super) fn is_gone(e: &io::Error) -> bool {
    matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ENODEV | libc::ENOTCONN | libc::ECONNABORTED | libc::EPERM))
}
