//! Reads the body of a request, for both protocols.

use bytes::{Bytes, BytesMut};
use efc_common::{Error, Kind, Result};
use futures::stream::{self, BoxStream, Fuse};
use futures::{Stream, StreamExt, TryStreamExt};
use std::time::Duration;
use tokio::time::timeout;

/// How long a client may pause in the middle of a request's body.
const BODY_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the pieces of a request's body. A client that stalls would hold its staging space for
/// ever.
pub(crate) fn pieces<E>(
    body: impl Stream<Item = std::result::Result<Bytes, E>> + Send + Unpin + 'static,
) -> BoxStream<'static, Result<Bytes>>
where
    E: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let next = stream::try_unfold(body, |mut body| async move {
        let broken =
            |e| Error::new(Kind::Invalid, "the body is incomplete, or does not match its signature").caused_by(e);
        let piece = timeout(BODY_TIMEOUT, body.next())
            .await
            .map_err(|_| Error::new(Kind::Timeout, "the client sends nothing"))?;
        Ok(piece.transpose().map_err(broken)?.map(|piece| (piece, body)))
    });
    next.boxed()
}

/// Reads a body in portions that the client does not choose.
///
/// The portions are copies, because a piece of one byte can keep a whole receive buffer alive.
pub(crate) struct BodyReader<'a> {
    pieces: Fuse<BoxStream<'a, Result<Bytes>>>,
    rest: Bytes,
}

impl<'a> BodyReader<'a> {
    pub(crate) fn new(pieces: impl Stream<Item = Result<Bytes>> + Send + 'a) -> BodyReader<'a> {
        BodyReader { pieces: pieces.boxed().fuse(), rest: Bytes::new() }
    }

    /// Returns the next `count` bytes, or fewer at the end.
    pub(crate) async fn take(&mut self, count: usize) -> Result<Bytes> {
        self.until(None, count).await
    }

    /// Like [`BodyReader::take`], but stops after a line feed.
    pub(crate) async fn line(&mut self, max: usize) -> Result<Bytes> {
        self.until(Some(b'\n'), max).await
    }

    async fn until(&mut self, last: Option<u8>, max: usize) -> Result<Bytes> {
        let mut data = BytesMut::new();
        while data.len() < max && last.is_none_or(|last| data.last() != Some(&last)) {
            if self.rest.is_empty() {
                let Some(piece) = self.pieces.try_next().await? else { break };
                self.rest = piece;
            }
            let fits = self.rest.len().min(max - data.len());
            let end = last.and_then(|last| self.rest[..fits].iter().position(|byte| *byte == last));
            data.extend_from_slice(&self.rest.split_to(end.map_or(fits, |at| at + 1)));
        }
        Ok(data.freeze())
    }
}
