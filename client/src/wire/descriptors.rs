//! Receives the descriptors that a local worker attaches to its frames (`SCM_RIGHTS`).
//!
//! They arrive with the first byte of their frame. Whoever decodes a frame that declares
//! descriptors therefore finds them at the front of the queue.

use efc_proto::shared::DESCRIPTORS_MAX;
use parking_lot::Mutex;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, recvmsg};
use std::collections::VecDeque;
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, Interest, ReadBuf};
use tokio::net::{UnixStream, unix};

/// The descriptors that no frame has claimed yet, oldest first.
pub(super) type Descriptors = Arc<Mutex<VecDeque<OwnedFd>>>;

/// Reads a Unix socket, and queues its descriptors.
pub(super) struct UnixReader(pub(super) unix::OwnedReadHalf, pub(super) Descriptors);

impl UnixReader {
    fn receive(&self, into: &mut [u8]) -> io::Result<usize> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let got = recvmsg(self.0.as_ref(), &mut [IoSliceMut::new(into)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
        let mut queue = self.1.lock();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(files) = message {
                queue.extend(files);
            }
        }
        // After a lost descriptor, a frame would get that of the next one.
        if got.flags.contains(ReturnFlags::CTRUNC) || queue.len() > DESCRIPTORS_MAX {
            return Err(io::Error::other("cannot receive the worker's descriptors; check `ulimit -n`"));
        }
        Ok(got.bytes)
    }
}

impl AsyncRead for UnixReader {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // A larger buffer is for one frame's payload. It gets no descriptor, and needs no zeroing.
        if buffer.remaining() > super::STAGE_BYTES {
            return Pin::new(&mut self.0).poll_read(cx, buffer);
        }
        let socket: &UnixStream = self.0.as_ref();
        loop {
            ready!(socket.poll_read_ready(cx))?;
            match socket.try_io(Interest::READABLE, || self.receive(buffer.initialize_unfilled())) {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                got => return Poll::Ready(got.map(|bytes| buffer.advance(bytes))),
            }
        }
    }
}
