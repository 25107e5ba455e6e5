//! Retries transient origin errors and resumes broken streams.
//!
//! Only errors marked [`Retry::Later`](Verdict::Later) are retried. Once the source's
//! `retry_timeout` has passed without progress, the call fails with a timeout marked `Never`, so
//! this layer never returns `Later`. Retries use exponential backoff with full jitter (AWS
//! Architecture Blog, "Exponential Backoff And Jitter", 2015).
//!
//! A server can name the pause itself. If that would end after the deadline, the call waits half of
//! the time that it has left, so that a guess of the server does not fail it.
//!
//! After a broken connection, the next attempt avoids the pool of connections. Some stores close
//! connections without notice, and a call of several requests could meet one in every attempt.
//!
//! A broken stream resumes at the same offset and version, so no bytes are fetched twice. Its retry
//! deadline starts at a failure, and is cleared when data arrives.
//!
//! `Backend::root` is retried only for the source's `timeout` rather than its `retry_timeout`,
//! because a mount calls it at startup while a user waits for the result.

pub(crate) mod objects;
pub(crate) mod tree;
mod window;

use crate::around::{Around, Call, Request};
use crate::count::Counters;
use crate::outgoing::{AFTER_BREAK, is_break};
use crate::{ByteStream, DynBackend, progress};
use bytes::Bytes;
use efc_common::backoff::Backoff;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result, Retry as Verdict};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The maximum delay before the first retry. It doubles with each attempt.
const PAUSE_START: Duration = Duration::from_millis(50);
/// The maximum delay before any retry.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// How many failed attempts postpone the deadline with their progress. Without a limit, a store
/// that fails at the end of every upload would be tried for ever.
const POSTPONING_ATTEMPTS: u32 = 3;
/// The minimum interval between warnings about one source.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// The retry policy that all interfaces and streams of one source share.
pub(crate) struct Policy {
    source: String,
    /// How long a call, including its retries, may make no progress.
    deadline: Duration,
    /// The same for [`crate::Backend::root`].
    root_timeout: Duration,
    counters: Arc<Counters>,
    warned: Mutex<Option<Instant>>,
}

/// The retry state for a series of consecutive failures.
pub(crate) struct Outage {
    began: Instant,
    end: Instant,
    patience: Duration,
    attempts: u32,
    backoff: Backoff,
    last: Option<Error>,
}

impl Outage {
    /// Starts a series of attempts that may last up to `deadline` without progress.
    pub(crate) fn new(deadline: Duration) -> Outage {
        let now = Instant::now();
        let backoff = Backoff::new(PAUSE_START, PAUSE_MAX);
        Outage { began: now, end: now + deadline, patience: deadline, attempts: 0, backoff, last: None }
    }

    /// Runs one attempt, and cancels it if the deadline passes and it makes no progress.
    pub(crate) async fn attempt<T>(&mut self, call: impl Future<Output = Result<T>>) -> Result<T> {
        self.attempts += 1;
        let mut end = self.end;
        let call = AFTER_BREAK.scope(self.last.as_ref().is_some_and(is_break), call);
        let answer = progress::watch(&mut end, self.patience, call).await;
        if self.attempts <= POSTPONING_ATTEMPTS {
            self.end = end;
        }
        answer.unwrap_or_else(|| Err(Error::new(Kind::Timeout, "no reply before the deadline")))
    }

    /// Handles a failed attempt. Sleeps until the next attempt is due, or returns an error if the
    /// failure is final or the deadline has passed.
    pub(crate) async fn failed(&mut self, policy: &Policy, request: Request, e: Error) -> Result<()> {
        if e.retry() == Verdict::Never {
            return Err(if self.attempts > 1 { self.annotate(e) } else { e });
        }
        let now = Instant::now();
        if now >= self.end {
            let cause = match self.last.take() {
                // The deadline cancelled this attempt, so the previous error is more informative.
                Some(last) if e.is(Kind::Timeout) => last,
                _ => e,
            };
            let text = format!("{} did not respond within the deadline", policy.source);
            return Err(self.annotate(Error::new(Kind::Timeout, text)).caused_by(cause).with_retry(Verdict::Never));
        }
        policy.warn(&e);
        policy.counters.retried(request);
        let left = self.end - now;
        let asked = e.retry_after().map(|asked| if asked < left { asked } else { PAUSE_MAX.max(left / 2) });
        let pause = asked.unwrap_or_default() + self.backoff.pause().mul_f64(rand::random::<f64>());
        self.last = Some(e);
        sleep(pause.min(left)).await;
        Ok(())
    }

    fn annotate(&self, e: Error) -> Error {
        e.with("attempts", self.attempts).with("elapsed", format!("{:.1?}", self.began.elapsed()))
    }
}

impl Policy {
    /// Creates a policy that retries for up to `deadline`. `source` names the origin in messages.
    pub(crate) fn new(source: String, deadline: Duration, root_timeout: Duration, counters: Arc<Counters>) -> Policy {
        Policy { source, deadline, root_timeout, counters, warned: Mutex::new(None) }
    }

    /// Retries a call that is safe to repeat, until it has made no progress for `deadline`.
    async fn retry<T, C>(&self, request: Request, deadline: Duration, mut call: impl FnMut() -> C) -> Result<T>
    where
        C: Future<Output = Result<T>>,
    {
        let mut outage = Outage::new(deadline);
        loop {
            match outage.attempt(call()).await {
                Ok(answer) => return Ok(answer),
                Err(e) => outage.failed(self, request, e).await?,
            }
        }
    }

    fn warn(&self, e: &Error) {
        let now = Instant::now();
        {
            let mut warned = self.warned.lock();
            if warned.is_some_and(|at| now - at < WARN_EVERY) {
                return;
            }
            *warned = Some(now);
        }
        tracing::warn!(source = %self.source, error = %e, deadline = ?self.deadline, "origin request failed, retrying");
    }
}

impl Around for Policy {
    async fn around<T: Send>(&self, request: Request, call: impl Call<T>) -> Result<T> {
        self.retry(request, self.deadline, call).await
    }

    async fn around_root(&self, call: impl Call<Node>) -> Result<Node> {
        self.retry(Request::Other, self.root_timeout, call).await
    }

    async fn read(
        self: Arc<Self>,
        inner: &DynBackend,
        locator: &Bytes,
        version: &Bytes,
        range: Range<u64>,
    ) -> Result<ByteStream> {
        let pieces = self.retry(Request::Read, self.deadline, || inner.read(locator, version, range.clone())).await?;
        let inner = inner.clone();
        let locator = locator.clone();
        let version = version.clone();
        let stream = Resumable { inner, policy: self, locator, version, rest: range, pieces: Some(pieces) };
        Ok(stream::try_unfold(stream, Resumable::next).boxed())
    }
}

/// A stream that reopens itself at the current offset after a failure.
struct Resumable {
    inner: DynBackend,
    policy: Arc<Policy>,
    locator: Bytes,
    version: Bytes,
    rest: Range<u64>,
    pieces: Option<ByteStream>,
}

impl Resumable {
    /// Returns the next chunk, or `None` when the range is complete.
    async fn next(mut self) -> Result<Option<(Bytes, Resumable)>> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let mut pulled = self.pull().await;
        let mut outage = None;
        loop {
            let e = match pulled {
                Ok(piece) => {
                    self.rest.start += piece.len() as u64;
                    return Ok(Some((piece, self)));
                }
                Err(e) => e,
            };
            self.pieces = None;
            // The failed read counts as the first attempt of this outage.
            let outage = outage.get_or_insert_with(|| Outage { attempts: 1, ..Outage::new(self.policy.deadline) });
            outage.failed(&self.policy, Request::Read, e).await?;
            pulled = outage.attempt(self.pull()).await;
        }
    }

    /// Makes one attempt to read a chunk, reopening the stream if necessary.
    async fn pull(&mut self) -> Result<Bytes> {
        let open = match &mut self.pieces {
            Some(open) => open,
            None => self.pieces.insert(self.inner.read(&self.locator, &self.version, self.rest.clone()).await?),
        };
        let left = self.rest.end - self.rest.start;
        match open.next().await {
            Some(Ok(piece)) if piece.len() as u64 > left => {
                Err(Error::new(Kind::Corrupt, "the origin sent more than the requested range"))
            }
            Some(piece) => piece,
            None => Err(Error::new(Kind::Unavailable, format!("the stream ended {left} bytes early"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outgoing::pause_in;
    use http::HeaderMap;

    #[tokio::test(start_paused = true)]
    async fn a_call_waits_as_long_as_the_server_asks() {
        let minute = Duration::from_secs(60);
        let policy = Policy::new("store".into(), minute, minute, Arc::new(Counters::new(Default::default())));
        for (name, value, wanted) in [
            ("retry-after", "10", 10),
            ("retry-after", "Thu, 01 Jan 2026 00:00:20 GMT", 20),
            ("ratelimit", "\"resolvers\";r=0;t=7", 7),
            ("ratelimit", "\"resolvers\";r=5;t=7", 0),
            ("retry-after", "18446744073709551615", 30),
        ] {
            let all = [("date", "Thu, 01 Jan 2026 00:00:00 GMT"), (name, value)];
            let headers =
                HeaderMap::from_iter(all.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())));
            let mut refusal = Some(Error::new(Kind::Unavailable, "busy").with_retry_after(pause_in(&headers)).share());
            let began = Instant::now();
            policy
                .retry(Request::Read, minute, || std::future::ready(refusal.take().map_or(Ok(()), Err)))
                .await
                .unwrap();
            assert_eq!(began.elapsed().as_secs(), wanted, "{value}");
        }
    }
}
