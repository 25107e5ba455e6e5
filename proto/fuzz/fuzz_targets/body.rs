// Checks the invariants of the frame decoder for arbitrary input. This file is shared by the fuzz
// target in `frame.rs` and by `proto/tests/frame_bytes.rs`.

use efc_proto::frame::{self, BULK_BYTES_MAX, HEADER_BYTES, META_BYTES_MAX};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

/// Polls a future once and returns its output. The future must not block, which holds for reads
/// from a slice.
fn now<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(t) => t,
        Poll::Pending => panic!("reading a slice never waits"),
    }
}

/// Decodes frames until the input ends or is rejected, and panics if an invariant is violated.
pub(crate) fn any_bytes(bytes: &[u8]) {
    let mut rest = bytes;
    loop {
        let before = rest;
        match now(frame::read_frame(&mut rest)) {
            Ok(None) => {
                assert!(before.is_empty(), "a clean EOF must be at the end of the input");
                return;
            }
            Err(_) => break,
            Ok(Some(f)) => {
                let read = before.len() - rest.len();
                assert!(read >= HEADER_BYTES && f.bulk.len() <= BULK_BYTES_MAX as usize);
                assert!(read - HEADER_BYTES - f.bulk.len() <= META_BYTES_MAX as usize);
                // Every decoded frame must survive a round trip.
                let head =
                    frame::encode_head(f.request, f.deadline_ms, &f.message, f.bulk.len()).expect("re-encode a frame");
                let again = [&head[..], &f.bulk[..]].concat();
                assert_eq!(now(frame::read_frame(&mut again.as_slice())).expect("decode").expect("a frame"), f);
            }
        }
    }
    // A reader that allows no payload must never accept a frame that has one.
    let mut rest = bytes;
    while let Ok(Some(head)) = now(frame::read_head(&mut rest, 0)) {
        assert_eq!(head.bulk_len, 0);
    }
}
