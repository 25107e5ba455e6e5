//! The write half of a data-plane socket, over TCP or a Unix socket.
//!
//! Buffers are sent with vectored writes. Data in the cache's memory tier is sent from the tier's
//! file with `sendfile`, so it never passes through user space. On an encrypted connection, rustls
//! reads the data from a mapping of that file.
//!
//! Every write must make progress within the `stall` timeout, or the connection fails. This
//! prevents a peer that stops reading from tying up the worker's memory.

use bytes::{Bytes, BytesMut};
use efc_common::limit::Reservation;
use efc_proto::shared::DESCRIPTORS_MAX;
use efc_trust::stream::Stream;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use std::borrow::Cow;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::{TcpStream, UnixStream, tcp, unix};
use tokio::time::timeout;

use crate::store::Segment;

type TlsHalf = tokio::io::WriteHalf<Stream>;

/// The maximum number of slices per system call (`UIO_MAXIOV`).
const SLICES_MAX: usize = 1024;
/// Small frames share TLS records and system calls, until they add up to this much.
const TLS_GATHER_BYTES: usize = 48 << 10;

/// A contiguous part of a frame's payload.
pub(crate) enum PayloadPart {
    /// Data in a buffer.
    Bytes(Bytes),
    /// `len` bytes at offset `from` of a segment in a tier's file. Holding `segment` prevents that
    /// part of the file from being reused.
    Stored { segment: Segment, from: u32, len: u32 },
    /// A descriptor for a client on the Unix socket. It must be the only part of its frame.
    Descriptor(OwnedFd),
}

/// A frame waiting to be sent, with the memory reservations for its payload.
pub(crate) struct Outgoing {
    pub(crate) head: BytesMut,
    pub(crate) parts: Vec<PayloadPart>,
    pub(crate) _holds: Vec<Arc<Reservation>>,
}

/// The write half of a plain TCP, encrypted TCP or Unix connection.
pub(crate) enum WriteHalf {
    Tcp(tcp::OwnedWriteHalf),
    Tls(TlsHalf),
    Unix(unix::OwnedWriteHalf),
}

impl WriteHalf {
    /// Sends frames in order, with as few system calls as their parts allow.
    pub(crate) async fn send(&mut self, frames: &[Outgoing], stall: Duration) -> io::Result<()> {
        if let WriteHalf::Tls(half) = self {
            return send_tls(half, frames, stall).await;
        }
        let mut slices: Vec<IoSlice<'_>> = Vec::with_capacity(frames.len() * 2);
        for frame in frames {
            slices.push(IoSlice::new(&frame.head));
            for part in &frame.parts {
                match part {
                    PayloadPart::Bytes(b) => slices.push(IoSlice::new(b)),
                    PayloadPart::Descriptor(file) => {
                        slices.pop();
                        self.write_all(&mut slices, false, stall).await?;
                        self.send_files(&frame.head, &[file.as_fd()], stall).await?;
                    }
                    PayloadPart::Stored { segment, from, len } => {
                        self.write_all(&mut slices, true, stall).await?;
                        let (fd, start) = segment.file();
                        self.send_file(fd, start + *from as u64, *len as usize, stall).await?;
                    }
                }
            }
        }
        self.write_all(&mut slices, false, stall).await
    }

    /// Sends a small frame with `files` attached to its first byte (`SCM_RIGHTS`). This requires a
    /// Unix socket.
    pub(crate) async fn send_files(&self, head: &[u8], files: &[BorrowedFd<'_>], stall: Duration) -> io::Result<()> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let send = |fd: BorrowedFd<'_>| {
            let mut control = SendAncillaryBuffer::new(&mut space);
            control.push(SendAncillaryMessage::ScmRights(files));
            let n = rustix::net::sendmsg(fd, &[IoSlice::new(head)], &mut control, SendFlags::NOSIGNAL);
            n.map_err(io::Error::from)
        };
        let n = within(stall, self.when_writable(send)).await?;
        self.write_all(&mut vec![IoSlice::new(&head[n..])], false, stall).await
    }

    /// Writes and clears `slices`. Set `more` if further data follows immediately, so that the
    /// kernel does not send a partial packet.
    async fn write_all(&self, slices: &mut Vec<IoSlice<'_>>, more: bool, stall: Duration) -> io::Result<()> {
        let flags = if more { SendFlags::NOSIGNAL | SendFlags::MORE } else { SendFlags::NOSIGNAL };
        let mut rest = &mut slices[..];
        IoSlice::advance_slices(&mut rest, 0);
        while !rest.is_empty() {
            let batch = &rest[..rest.len().min(SLICES_MAX)];
            let send = |fd: BorrowedFd<'_>| {
                rustix::net::sendmsg(fd, batch, &mut SendAncillaryBuffer::default(), flags).map_err(io::Error::from)
            };
            let n = within(stall, self.when_writable(send)).await?;
            IoSlice::advance_slices(&mut rest, n);
        }
        slices.clear();
        Ok(())
    }

    async fn send_file(&self, file: BorrowedFd<'_>, mut at: u64, mut left: usize, stall: Duration) -> io::Result<()> {
        while left > 0 {
            let send = |fd: BorrowedFd<'_>| {
                let mut from = at;
                rustix::fs::sendfile(fd, file, Some(&mut from), left).map_err(io::Error::from)
            };
            let n = within(stall, self.when_writable(send)).await?;
            if n == 0 {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "cache file ends inside a segment"));
            }
            at += n as u64;
            left -= n;
        }
        Ok(())
    }

    async fn when_writable(&self, mut send: impl FnMut(BorrowedFd<'_>) -> io::Result<usize>) -> io::Result<usize> {
        match self {
            WriteHalf::Tls(_) => Err(io::Error::other("a TLS connection has no bare socket")),
            WriteHalf::Tcp(half) => {
                let s: &TcpStream = half.as_ref();
                s.async_io(Interest::WRITABLE, || send(s.as_fd())).await
            }
            WriteHalf::Unix(half) => {
                let s: &UnixStream = half.as_ref();
                s.async_io(Interest::WRITABLE, || send(s.as_fd())).await
            }
        }
    }
}

async fn send_tls(half: &mut TlsHalf, frames: &[Outgoing], stall: Duration) -> io::Result<()> {
    let mut parts = Vec::new();
    for frame in frames {
        parts.push(Cow::Borrowed(&frame.head[..]));
        for part in &frame.parts {
            parts.push(match part {
                PayloadPart::Bytes(bytes) => Cow::Borrowed(&bytes[..]),
                PayloadPart::Stored { segment, from, len } => segment.view(*from..from + len)?,
                PayloadPart::Descriptor(_) => return Err(io::ErrorKind::Unsupported.into()),
            });
        }
        if parts.iter().map(|part| part.len()).sum::<usize>() >= TLS_GATHER_BYTES {
            write_tls(half, &std::mem::take(&mut parts), stall).await?;
        }
    }
    write_tls(half, &parts, stall).await?;
    within(stall, half.flush()).await
}

async fn write_tls(half: &mut TlsHalf, parts: &[Cow<'_, [u8]>], stall: Duration) -> io::Result<()> {
    let mut slices: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        match within(stall, half.write_vectored(rest)).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            n => IoSlice::advance_slices(&mut rest, n),
        }
    }
    Ok(())
}

async fn within<T>(stall: Duration, write: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    match timeout(stall, write).await {
        Ok(n) => n,
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "peer stopped reading its replies")),
    }
}
