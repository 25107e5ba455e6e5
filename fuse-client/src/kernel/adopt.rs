//! Adopts a FUSE connection whose INIT handshake was completed by an earlier session, usually in a
//! process that has since crashed or been upgraded.
//!
//! The kernel sends INIT only once per connection, but `fuser` requires a handshake. The saved INIT
//! request is therefore replayed over a SEQPACKET socket pair that stands in for /dev/fuse.
//! Afterwards, `dup3` replaces the socket with the real connection.
//!
//! The predecessor has read requests that it never answered. They arrive again in one of two ways:
//!
//! - Since Linux 6.9, the RESEND notification makes the kernel requeue them. It must be sent
//!   *before* the request threads start, or requests that they had already read would run twice.
//! - On older kernels they come from the predecessor's [`super::requests`] log, and follow INIT
//!   through the socket.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use efc_common::{Error, Kind, Result};
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socketpair};

use super::FileSystem;
use super::conn::{Conn, is_awaited};
use super::init::InitRecord;
use super::readers::{replace_fd, wake_threads};
use super::requests::{self, RequestLog, Unanswered};
use super::session::{Session, SessionConfig, handshake};

/// `FUSE_NOTIFY_RESEND` of `enum fuse_notify_code` (Linux 6.9).
const NOTIFY_RESEND: i32 = 7;
/// How long the request threads may take to read the replayed requests.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(20);
const REPLAY_PAUSE: Duration = Duration::from_micros(200);

/// What an earlier session has left of a running mount.
#[derive(Debug)]
pub struct Predecessor {
    /// The /dev/fuse descriptor.
    pub connection: OwnedFd,
    /// The result of the handshake.
    pub record: InitRecord,
    /// The file of [`Session::request_log`].
    pub request_log: Option<File>,
}

/// Starts serving a running mount. The file system must already know every node id and handle that
/// the kernel may use.
///
/// If the session has a [`Session::request_log`], `keep` receives it before any request is read.
///
/// # Errors
/// Returns [`Kind::Unsupported`] if this version cannot use the record, or the error of `keep` or
/// of a failed system call.
pub fn adopt(
    fs: Arc<dyn FileSystem>,
    from: Predecessor,
    config: &SessionConfig,
    keep: impl FnOnce(BorrowedFd<'_>) -> Result<()>,
) -> Result<Arc<Session>> {
    let Predecessor { connection, record, request_log } = from;
    record.check()?;
    let unanswered = match request_log {
        Some(log) => requests::unanswered(&log, |unique| is_awaited(&connection, unique))?,
        None => Unanswered::new(),
    };
    let log = RequestLog::new(config.threads, &unanswered)?;
    let conn = Arc::new(Conn::new(connection, log, fs.duplicates(), config.relay.clone()));
    let pair = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None);
    let (ours, stand_in) = pair.map_err(io::Error::from)?;
    send(&ours, &record.replay(), SendFlags::empty()).map_err(io::Error::from)?;
    // Ignore the result of this handshake. Only `record` reflects what the kernel agreed to.
    let (session, _) = handshake(&fs, &conn, config, stand_in)?;
    recv(&ours, &mut [0; 1], RecvFlags::empty()).map_err(io::Error::from)?;
    if record.has_resend() {
        replace_fd(conn.fd(), session.as_fd().as_raw_fd())?;
        // After an unmount, the session ends at once, and its process stores the dirty files.
        if let Err(e) = conn.notify(NOTIFY_RESEND, &[], false)
            && !conn.is_disconnected()
        {
            return Err(Error::new(Kind::Io, "the kernel does not resend the unanswered requests").caused_by(e));
        }
        conn.delay_unmount(config.delays_unmount);
        return Session::serve(fs, conn, record, true, session);
    }
    // A request that is missing from the log cannot be replayed, and its caller must not hang.
    for unique in conn.duplicates.iter().flat_map(|d| d.inherited()).filter(|id| !unanswered.contains_key(id)) {
        conn.reply(unique, libc::EIO, &[])?;
    }
    keep(conn.requests.fd())?;
    let stand_in = session.as_fd().try_clone_to_owned()?;
    let number = session.as_fd().as_raw_fd();
    conn.delay_unmount(config.delays_unmount);
    let session = Session::serve(fs, conn.clone(), record, true, session)?;
    let replay = Replay { conn: &conn, ours, deadline: Instant::now() + REPLAY_TIMEOUT };
    replay.feed(&unanswered, stand_in)?;
    replace_fd(conn.fd(), number)?;
    // The socket closes when the last thread that was blocked on it has moved on.
    while replay.forward_replies()? {
        wake_threads();
        replay.pause()?;
    }
    for unique in unanswered.keys() {
        conn.repeat_interrupt(*unique);
    }
    Ok(session)
}

/// The kernel's side of the socket that stands in for /dev/fuse.
struct Replay<'a> {
    conn: &'a Conn,
    ours: OwnedFd,
    deadline: Instant,
}

impl Replay<'_> {
    /// Sends the requests, and waits until the threads have read them from `stand_in`.
    fn feed(&self, unanswered: &Unanswered, stand_in: OwnedFd) -> io::Result<()> {
        let mut messages = unanswered.values().map(|request| requests::split_data(request).0).peekable();
        while messages.peek().is_some() || rustix::io::ioctl_fionread(&stand_in)? > 0 {
            self.forward_replies()?;
            match messages.peek().map(|message| send(&self.ours, message, SendFlags::DONTWAIT)) {
                Some(Ok(_)) => drop(messages.next()),
                None | Some(Err(Errno::AGAIN)) => self.pause()?,
                Some(Err(e)) => return Err(e.into()),
            }
        }
        Ok(())
    }

    /// Passes on the replies that `fuser` itself has sent, which have no payload. Returns whether
    /// the socket is still open.
    fn forward_replies(&self) -> io::Result<bool> {
        let mut reply = [0; 256];
        loop {
            match recv(&self.ours, &mut reply, RecvFlags::DONTWAIT) {
                Ok((0, _)) => return Ok(false),
                Ok((length, _)) => self.conn.reply_encoded(&reply[..length])?,
                Err(Errno::AGAIN) => return Ok(true),
                Err(e) => return Err(e.into()),
            }
        }
    }

    fn pause(&self) -> io::Result<()> {
        std::thread::sleep(REPLAY_PAUSE);
        let late = || io::Error::new(io::ErrorKind::TimedOut, "the previous process's requests were not read in time");
        if Instant::now() < self.deadline { Ok(()) } else { Err(late()) }
    }
}
