//! The protocol between a supervisor and its mount process.
//!
//! The supervisor keeps the [`Item`]s that a successor needs to take the mount over after a crash
//! or upgrade. The two processes communicate over a SEQPACKET socket. Each message is one packet of
//! JSON, optionally with a descriptor attached.
//!
//! ```text
//! From the supervisor:
//!   kept { items, past }      the first message, followed by a keep for each item
//!   event                     a takeover has completed
//!   upgrade                   a signal has requested an upgrade
//!   leave                     finish in-flight requests and exit without unmounting
//!
//! From the mount process:
//!   kept, keep ..., ready     the complete state, sent to a replacement supervisor
//!   keep { item, text } + fd  store or replace an item
//!   drop { item }             discard an item
//!   ready                     the mount responds
//!   upgrade { ... }           replace this process with another program
//!   options                   start successors with these options as well
//!   left                      all state is recorded and the process is exiting
//!   bye { code, text, gist }  the process is exiting on request or after an error
//! ```
//! Before `kept`, a pod's sidecar receives its `certificate`, if any, and then
//! `serve { source, options }` with the access key (see [`super::pod`]). The `kept` message to a
//! sidecar carries the socket for relaying kernel notifications (see
//! [`crate::kernel::NotifyRelay`]).

use efc_common::error::Gist;
use efc_common::{Error, Kind, Result};
use efc_vfs::SourceItem;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The maximum size of a message. It is below the default size of a socket buffer.
const MESSAGE_BYTES_MAX: usize = 128 << 10;

/// Limits on the history, which must fit in one message.
const EVENTS_MAX: usize = 50;
const PAUSES_MAX: usize = 1000;
/// The maximum length of an event's text in characters.
const EVENT_TEXT_MAX: usize = 300;

/// Names a piece of state that a supervisor keeps for the next mount process.
///
/// A supervisor outlives the upgrade of its mount, and refuses an item that it cannot parse. The
/// serialized names must therefore stay those of the previous release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Item {
    /// The /dev/fuse fd.
    Connection,
    /// The result of the FUSE handshake ([`crate::kernel::InitRecord`]), as text.
    Init,
    /// The file of the [`crate::kernel::DuplicateRequestCache`].
    #[serde(rename = "outcomes")]
    Duplicates,
    /// The list of sources as text, if the mount can have several (see [`crate::multi_source`]).
    Sources,
    /// An item of the source with this [`crate::kernel::NodeSpace`].
    Of(u16, SourceItem),
    /// The write end of the pipe that keeps the embedded cluster running (see
    /// [`efc_source::embedded`]).
    Lifeline,
    /// The lock file of the embedded cluster's data directory.
    DataDir,
    /// The address and process ids of the embedded cluster, as text.
    Cluster,
    /// The supervisor's own state, as text. The supervisor stores this item with its service
    /// manager (systemd or `efc supervisor`), and never sends it to a mount process.
    Memory,
}

impl Item {
    /// Returns whether all items that a takeover needs are present, according to `is_there`.
    pub fn are_enough(is_there: impl Fn(Item) -> bool) -> bool {
        let has_sources = is_there(Item::Of(0, SourceItem::Nodes)) || is_there(Item::Sources);
        is_there(Item::Connection) && is_there(Item::Init) && has_sources
    }
}

/// A record of the replacement of a mount process or supervisor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The time of the event in seconds since the Unix epoch.
    pub at: u64,
    /// The kind of event:
    ///
    /// - `crash` or `hang`: the mount process died or stopped responding.
    /// - `failed`: a successor could not take over.
    /// - `upgrade`: a new program took over.
    /// - `upgrade_failed`: an upgrade was rolled back.
    /// - `restart`: the service manager restarted both processes, or a sidecar was restarted.
    /// - `supervisor`: only the supervisor was replaced.
    pub what: String,
    /// The pid of the process that served the mount after the event.
    pub pid: u32,
    /// How long the mount was not served.
    pub pause_ms: u64,
    /// Human-readable details.
    pub text: String,
    /// The id of the related upgrade, or 0.
    pub upgrade: u64,
}

/// The history of a mount's takeovers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverHistory {
    /// The number of takeovers for each reason.
    pub failovers: BTreeMap<String, u64>,
    /// The most recent events, oldest first.
    pub events: Vec<Event>,
    /// How long the mount was not served during each recent takeover.
    pub pauses_ms: Vec<u64>,
}

impl FailoverHistory {
    /// Counts a takeover.
    pub fn count(&mut self, reason: &str) {
        *self.failovers.entry(reason.into()).or_default() += 1;
    }

    /// Appends an event, discarding the oldest one if the history is full.
    pub fn remember(&mut self, event: Event) {
        fn push<T>(all: &mut Vec<T>, one: T, most: usize) {
            if all.len() >= most {
                all.remove(0);
            }
            all.push(one);
        }
        if event.is_takeover() {
            push(&mut self.pauses_ms, event.pause_ms, PAUSES_MAX);
        }
        push(&mut self.events, event, EVENTS_MAX);
    }
}

impl Event {
    /// Creates an event with the current time. Long text is truncated.
    pub(super) fn new(what: &str, pid: u32, pause: Duration, text: &str, upgrade: u64) -> Event {
        let at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let text = text.chars().take(EVENT_TEXT_MAX).collect();
        Event { at, what: what.into(), pid, pause_ms: pause.as_millis() as u64, text, upgrade }
    }

    /// Returns whether the event replaced the mount process.
    pub fn is_takeover(&self) -> bool {
        self.what != "supervisor"
    }
}

/// A request to replace the mount process with another program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upgrade {
    /// The id by which the requester finds the resulting [`Event`].
    pub id: u64,
    /// Path of the program.
    pub program: String,
    /// Mount options (`name=value`) that override the current ones.
    pub options: Vec<String>,
}

/// A message between a supervisor and its mount process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Message {
    /// Carries the file with the certificate that a sidecar presents to masters and workers. It
    /// precedes [`Message::Serve`]. The file is rewritten when the certificate is renewed.
    Certificate,
    /// Specifies the source for a sidecar to serve. It carries the access key if the source needs
    /// one.
    Serve {
        /// The source, in the syntax of `efc mount`.
        source: String,
        /// Mount options.
        options: Vec<String>,
    },
    /// Stores an item. It carries the item's descriptor, if there is one.
    Keep {
        /// The item to store or replace.
        item: Item,
        /// The content of an item that has no descriptor.
        text: String,
    },
    /// Discards an item.
    Drop {
        /// The item to discard.
        item: Item,
    },
    /// Starts a transfer of all kept items.
    Kept {
        /// The number of [`Message::Keep`] messages that follow.
        items: usize,
        /// The mount's takeover history.
        past: FailoverHistory,
    },
    /// Reports a completed takeover.
    Event(Event),
    /// Requests an upgrade.
    Upgrade(Upgrade),
    /// Adds mount options with which successors are started.
    Options(Vec<String>),
    /// Requests that the mount process exit without unmounting.
    Leave,
    /// Reports that the mount process has recorded its state and is exiting without unmounting.
    Left,
    /// Reports that the mount responds.
    Ready,
    /// Reports that the mount process is exiting deliberately.
    Bye {
        /// The exit code.
        code: u8,
        /// The error message, if the process failed.
        text: Option<String>,
        /// What programs need to know about the error.
        gist: Gist,
    },
}

/// One end of the socket between a supervisor and its mount process.
#[derive(Debug)]
pub struct Channel {
    socket: OwnedFd,
}

impl Channel {
    pub(super) fn new(socket: OwnedFd) -> Channel {
        Channel { socket }
    }

    pub(super) fn socket(&self) -> &OwnedFd {
        &self.socket
    }

    /// Sends `message`. The message and `fd` are delivered even if this process dies immediately
    /// afterwards.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if the other end is closed, and [`Kind::Io`] otherwise.
    pub fn send(&self, message: &Message, fd: Option<BorrowedFd<'_>>) -> Result<()> {
        let text = serde_json::to_vec(message)
            .map_err(|e| Error::new(Kind::Invalid, "cannot encode a supervisor message").caused_by(e))?;
        let raw: Vec<RawFd> = fd.iter().map(AsRawFd::as_raw_fd).collect();
        let control: &[ControlMessage<'_>] = if raw.is_empty() { &[] } else { &[ControlMessage::ScmRights(&raw)] };
        match sendmsg::<()>(self.socket.as_raw_fd(), &[IoSlice::new(&text)], control, MsgFlags::MSG_NOSIGNAL, None) {
            Ok(_) => Ok(()),
            Err(Errno::EINTR) => self.send(message, fd),
            Err(e @ (Errno::EPIPE | Errno::ECONNRESET | Errno::ECONNREFUSED | Errno::ENOTCONN)) => {
                Err(Error::new(Kind::Unavailable, "the other end of the supervisor channel is closed").caused_by(e))
            }
            Err(e) => Err(Error::new(Kind::Io, "cannot send a message on the supervisor channel").caused_by(e)),
        }
    }

    /// Returns whether [`Self::receive`] would return without blocking.
    ///
    /// # Errors
    /// Returns the error of poll(2).
    pub(super) fn has_more(&self) -> Result<bool> {
        is_readable(self.socket.as_fd())
    }

    /// Waits for a message. Returns `None` if the other end is closed.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if the packet is not a valid message.
    pub fn receive(&self) -> Result<Option<(Message, Option<OwnedFd>)>> {
        let (bytes, mut fds) = match receive_packet(self.socket.as_fd(), MESSAGE_BYTES_MAX) {
            Err(Errno::ECONNRESET) => return Ok(None),
            other => other.map_err(io::Error::from)?,
        };
        if bytes.is_empty() {
            return Ok(None);
        }
        let message = serde_json::from_slice(&bytes)
            .map_err(|e| Error::new(Kind::Corrupt, "invalid message on the supervisor channel").caused_by(e))?;
        Ok(Some((message, fds.pop())))
    }
}

/// Returns whether the socket has a pending packet or was closed by its peer.
pub(super) fn is_readable(socket: BorrowedFd<'_>) -> Result<bool> {
    let mut fds = [PollFd::new(socket, PollFlags::POLLIN)];
    Ok(poll(&mut fds, PollTimeout::ZERO).map_err(io::Error::from)? > 0)
}

/// Waits up to `timeout_ms` for input on any of `fds`, and returns which of them have some.
pub(crate) fn wait_for_input(fds: &[BorrowedFd<'_>], timeout_ms: u16) -> Result<Vec<bool>> {
    let mut fds = Vec::from_iter(fds.iter().map(|fd| PollFd::new(*fd, PollFlags::POLLIN)));
    match poll(&mut fds, timeout_ms) {
        Ok(_) | Err(Errno::EINTR) => Ok(fds.iter().map(|fd| fd.any().unwrap_or(false)).collect()),
        Err(e) => Err(io::Error::from(e).into()),
    }
}

/// Receives a packet of up to `max_bytes` with its descriptors. An empty packet means that the peer
/// closed the socket.
pub(super) fn receive_packet(socket: BorrowedFd<'_>, max_bytes: usize) -> nix::Result<(Vec<u8>, Vec<OwnedFd>)> {
    let mut bytes = vec![0; max_bytes];
    let mut space = nix::cmsg_space!([RawFd; 4]);
    let mut fds: Vec<OwnedFd> = Vec::new();
    let length = {
        let mut parts = [IoSliceMut::new(&mut bytes)];
        let got = loop {
            match recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC) {
                Err(Errno::EINTR) => {}
                other => break other?,
            }
        };
        for control in got.cmsgs()? {
            if let ControlMessageOwned::ScmRights(raw) = control {
                // SAFETY: The kernel has just created these descriptors, so they have no other
                // owner.
                fds.extend(raw.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
            }
        }
        got.bytes
    };
    bytes.truncate(length);
    Ok((bytes, fds))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
    use std::fs::File;
    use std::io::Read;

    fn pair() -> (Channel, Channel) {
        let pair = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC).expect("pair");
        (Channel::new(pair.0), Channel::new(pair.1))
    }

    #[test]
    fn a_sent_descriptor_outlives_its_sender() {
        let (a, b) = pair();
        let dir = tempfile::tempdir().expect("dir");
        std::fs::write(dir.path().join("f"), "hello").expect("write");
        let file = File::open(dir.path().join("f")).expect("open");
        let keep = Message::Keep { item: Item::Of(2, SourceItem::Nodes), text: String::new() };
        a.send(&keep, Some(file.as_fd())).expect("send");
        a.send(&Message::Ready, None).expect("send");
        drop((a, file));
        let (message, fd) = b.receive().expect("receive").expect("a message");
        assert_eq!(message, keep);
        let mut text = String::new();
        File::from(fd.expect("fd")).read_to_string(&mut text).expect("read");
        assert_eq!(text, "hello");
        assert!(b.has_more().expect("poll"));
        assert!(matches!(b.receive(), Ok(Some((Message::Ready, None)))));
        assert!(matches!(b.receive(), Ok(None)), "the channel should be closed");
        assert!(b.send(&Message::Ready, None).is_err_and(|e| e.is(Kind::Unavailable)));
    }

    #[test]
    fn the_largest_history_fits_in_one_message() {
        let (a, b) = pair();
        let text = "\u{1}".repeat(EVENT_TEXT_MAX);
        let event = Event { at: u64::MAX, what: "upgrade_failed".into(), pid: 1, pause_ms: 99_999, text, upgrade: 1 };
        let mut past = FailoverHistory::default();
        (0..2 * PAUSES_MAX).for_each(|_| past.remember(event.clone()));
        assert_eq!((past.events.len(), past.pauses_ms.len()), (EVENTS_MAX, PAUSES_MAX));
        let kept = Message::Kept { items: 1, past };
        a.send(&kept, None).expect("send");
        assert_eq!(b.receive().expect("receive").map(|(message, _)| message), Some(kept));
    }

    #[test]
    fn garbage_is_refused() {
        let (a, b) = pair();
        nix::unistd::write(a.socket(), b"{\"keep\":").expect("write");
        assert!(b.receive().is_err_and(|e| e.is(Kind::Corrupt)));
    }
}
