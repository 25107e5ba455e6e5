//! Reads the body of a request, for both protocols.

use bytes::Bytes;
use efc_common::{Error, Kind, Result};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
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
