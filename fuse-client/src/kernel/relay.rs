//! Relays the kernel notifications of a mount process in a container through its supervisor, which
//! runs outside the container.
//!
//! A mount process that sent its own notifications could deadlock:
//!
//! 1. A notification waits for a page that is locked until a READ is answered.
//! 2. The process is killed before it answers. It cannot exit while the notification waits.
//! 3. The next container would answer the READ, but starts only after the old one has exited.
//!
//! The supervisor therefore writes the notification. The mount process waits for the result on a
//! socket, where it can still be killed.

use nix::sys::socket::{AddressFamily, ControlMessage, MsgFlags, SockFlag, SockType, sendmsg, socketpair};
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

/// The socket over which notifications are passed to the supervisor.
#[derive(Debug, Clone)]
pub struct NotifyRelay(Arc<OwnedFd>);

impl NotifyRelay {
    /// Wraps the socket that the supervisor provided (see [`crate::supervisor`]).
    pub fn new(socket: OwnedFd) -> NotifyRelay {
        NotifyRelay(Arc::new(socket))
    }

    /// Asks the supervisor whether a thread has been killed, because this container cannot see it.
    /// The question is only the thread's id, which is shorter than any notification.
    pub(super) fn is_killed(&self, thread: u32) -> bool {
        self.write(&[IoSlice::new(&thread.to_ne_bytes())]).is_ok()
    }

    /// Asks the supervisor to write `message` to the FUSE connection, and waits for the result.
    ///
    /// # Errors
    /// Returns the error of the supervisor's write, or ENOTCONN if the supervisor exits without
    /// replying.
    pub(super) fn write(&self, message: &[IoSlice<'_>]) -> io::Result<()> {
        let (ours, theirs) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
        let fds = [theirs.as_raw_fd()];
        sendmsg::<()>(self.0.as_raw_fd(), message, &[ControlMessage::ScmRights(&fds)], MsgFlags::MSG_NOSIGNAL, None)?;
        drop(theirs);
        let mut errno = [0; 4];
        match nix::unistd::read(&ours, &mut errno)? {
            4 => match i32::from_ne_bytes(errno) {
                0 => Ok(()),
                errno => Err(io::Error::from_raw_os_error(errno)),
            },
            _ => Err(io::Error::from_raw_os_error(libc::ENOTCONN)),
        }
    }
}
