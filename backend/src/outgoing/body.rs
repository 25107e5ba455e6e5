//! A zero-copy HTTP request body.
//!
//! Only the kernel and TLS may copy the payload. The sockets support vectored writes, so hyper
//! passes our chunks to `writev` unchanged. The test in this file verifies that.

use crate::payload::Payload;
use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::task::{JoinHandle, spawn_blocking};

/// A request body that sends its chunks in order without concatenating them.
#[derive(Default)]
pub(crate) struct RequestBody {
    rest: Payload,
    reading: Option<JoinHandle<io::Result<Bytes>>>,
    left: u64,
}

impl RequestBody {
    pub(crate) fn new(payload: Payload) -> RequestBody {
        RequestBody { left: payload.bytes(), rest: payload, reading: None }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.reading.is_none() {
            self.reading = self.rest.next_read().map(spawn_blocking);
        }
        let chunk = match &mut self.reading {
            Some(reading) => Some(ready!(Pin::new(reading).poll(cx))?),
            None => self.rest.next(),
        };
        self.reading = None;
        Poll::Ready(chunk.map(|chunk| chunk.inspect(|chunk| self.left -= chunk.len() as u64).map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::body_bytes;
    use hyper_util::rt::TokioIo;
    use parking_lot::Mutex;
    use std::io::{IoSlice, Result};
    use std::ops::Range;
    use std::sync::Arc;
    use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

    /// The memory address ranges that were passed to the socket.
    type WrittenRanges = Arc<Mutex<Vec<Range<usize>>>>;

    /// A fake socket that records the addresses of written buffers and responds once the whole
    /// request has arrived.
    struct Recorder {
        written: WrittenRanges,
        expect: usize,
        responded: bool,
    }

    impl AsyncRead for Recorder {
        fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<Result<()>> {
            if self.responded || self.written.lock().iter().map(Range::len).sum::<usize>() < self.expect {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            self.responded = true;
            buf.put_slice(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n");
            Poll::Ready(Ok(()))
        }
    }

    impl AsyncWrite for Recorder {
        fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<Result<usize>> {
            self.poll_write_vectored(cx, &[IoSlice::new(buf)])
        }

        fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_write_vectored(
            self: Pin<&mut Self>,
            _cx: &mut Context<'_>,
            bufs: &[IoSlice<'_>],
        ) -> Poll<Result<usize>> {
            let mut written = self.written.lock();
            for b in bufs {
                let start = b.as_ptr() as usize;
                written.push(start..start + b.len());
            }
            Poll::Ready(Ok(bufs.iter().map(|b| b.len()).sum()))
        }

        fn is_write_vectored(&self) -> bool {
            true
        }
    }

    #[tokio::test]
    async fn hyper_sends_the_payload_without_copying_it() {
        let pieces: Vec<Bytes> = [1usize, 4096, 0, 300_000, 5 << 20, 77].iter().map(|n| vec![7u8; *n].into()).collect();
        let size = body_bytes(&pieces);
        let written = WrittenRanges::default();
        let io = Recorder { written: Arc::clone(&written), expect: size as usize, responded: false };
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(io)).await.expect("connect");
        let request = http::Request::put("/k").body(RequestBody::new(pieces.to_vec().into())).expect("request");
        tokio::select! {
            answer = sender.send_request(request) => assert_eq!(answer.expect("answer").status(), 200),
            _ = connection => panic!("the connection ended"),
        }
        let written = written.lock();
        let head: usize = written.iter().map(Range::len).sum::<usize>() - size as usize;
        assert!(head < 200, "too many bytes besides the payload: {head}");
        let ours = |w: &Range<usize>| {
            pieces.iter().any(|p| {
                let start = p.as_ptr() as usize;
                start <= w.start && w.end <= start + p.len()
            })
        };
        let direct: usize = written.iter().filter(|w| ours(w)).map(Range::len).sum();
        assert_eq!(direct as u64, size, "the whole payload must be written from the caller's buffers");
    }
}
