//! Rate limits and a fallback timeout for requests to an origin.
//!
//! The source options `request_rate` and `bandwidth` limit requests and bytes per second. Callers
//! that exceed a limit wait.
//!
//! A call, or the next chunk of a stream, fails if it stalls for 25% longer than the source's
//! `timeout`. Protocol clients enforce `timeout` themselves and report better errors. The fallback
//! catches the cases that they miss, such as a hung file system. It does not apply to syncs.

use crate::around::{Around, Call, Effort, Request};
use crate::{ByteStream, progress};
use efc_common::throttle::Throttle;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The limits that all interfaces of one origin share.
pub(crate) struct Limits {
    throttle: Arc<Throttle>,
    timeout: Duration,
}

impl Limits {
    /// Creates limits from a `throttle` and the source's `timeout` option.
    pub(crate) fn new(throttle: Arc<Throttle>, timeout: Duration) -> Limits {
        Limits { throttle, timeout: timeout + timeout / 4 }
    }
}

impl Around for Limits {
    async fn around<T: Send>(&self, request: Request, mut call: impl Call<T>) -> Result<T> {
        self.throttle.take_requests(1).await;
        // A sync waits for the origin's disks and can be slow, so only the caller's deadline bounds
        // it.
        if request == Request::Sync { call().await } else { within(self.timeout, call()).await }
    }

    async fn around_objects<T: Send>(&self, _request: Request, effort: Effort, mut call: impl Call<T>) -> Result<T> {
        progress::throttled(self.throttle.take(1, effort.bytes)).await;
        within(self.timeout * effort.requests + effort.extra, call()).await
    }

    async fn around_stream(self: Arc<Self>, _range: Range<u64>, open: impl Call<ByteStream>) -> Result<ByteStream> {
        let pieces = self.around(Request::Read, open).await?;
        let limited = stream::try_unfold((pieces, self), |(mut pieces, limits)| async move {
            let Some(piece) = within(limits.timeout, pieces.try_next()).await? else { return Ok(None) };
            limits.throttle.take_bytes(piece.len() as u64).await;
            Ok(Some((piece, (pieces, limits))))
        });
        Ok(limited.boxed())
    }

    async fn transferred(&self, _request: Request, bytes: u64) {
        progress::throttled(self.throttle.take_bytes(bytes)).await;
    }
}

/// Runs `call` until it has made no progress for `timeout`.
async fn within<T>(timeout: Duration, call: impl Future<Output = Result<T>>) -> Result<T> {
    let answer = progress::watch(&mut (Instant::now() + timeout), timeout, call).await;
    answer.unwrap_or_else(|| Err(Error::new(Kind::Timeout, format!("the origin sent nothing for {timeout:?}"))))
}
