//! Retries transient origin errors and resumes broken streams.
//!
//! Only errors marked [`Retry::Later`](Verdict::Later) are retried. Once the source's
//! `retry_timeout` has passed without progress, the call fails with a timeout marked `Never`, so
//! this layer never returns `Later`. Retries use exponential backoff with full jitter (AWS
//! Architecture Blog, "Exponential Backoff And Jitter", 2015).
//!
//! After a broken connection, the next attempt avoids the pool of connections. Some stores close
//! connections without notice, and a call of several requests could meet one in every attempt.
//!
//! A broken stream resumes at the same offset and version, so no bytes are fetched twice. Its retry
//! deadline starts at a failure, and is cleared when data arrives.
//!
//! [`Backend::root`] is retried only for the source's `timeout` rather than its `retry_timeout`,
//! because a mount calls it at startup while a user waits for the result.

pub(crate) mod objects;
pub(crate) mod tree;

use crate::around::{Around, Call, Request};
use crate::count::Counters;
use crate::outgoing::{AFTER_BREAK, is_break};
use crate::{Backend, ByteStream, Capabilities, DynBackend, FsStats, ListPage, Right, SubtreePage, progress};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::acl::Acls;
use efc_common::backoff::Backoff;
use efc_common::id::SourceId;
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

/// A [`Backend`] decorator that retries transient errors.
pub(crate) struct Retry {
    inner: DynBackend,
    policy: Arc<Policy>,
    root_timeout: Duration,
}

/// The retry policy that all interfaces and streams of one source share.
pub(crate) struct Policy {
    source: String,
    deadline: Duration,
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
        let pause = self.backoff.pause().mul_f64(rand::random::<f64>()).min(self.end - now);
        self.last = Some(e);
        sleep(pause).await;
        Ok(())
    }

    fn annotate(&self, e: Error) -> Error {
        e.with("attempts", self.attempts).with("elapsed", format!("{:.1?}", self.began.elapsed()))
    }
}

impl Policy {
    /// Creates a policy that retries for up to `deadline`. `source` names the origin in messages.
    pub(crate) fn new(source: String, deadline: Duration, counters: Arc<Counters>) -> Policy {
        Policy { source, deadline, counters, warned: Mutex::new(None) }
    }

    /// Returns how long a call, including its retries, may make no progress.
    pub(crate) fn deadline(&self) -> Duration {
        self.deadline
    }

    async fn retry<T, C>(&self, request: Request, mut call: impl FnMut() -> C) -> Result<T>
    where
        C: Future<Output = Result<T>>,
    {
        let mut outage = Outage::new(self.deadline);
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
        self.retry(request, call).await
    }
}

impl Retry {
    /// Wraps `inner`. `root_timeout` limits how long [`Backend::root`] is retried.
    pub(crate) fn new(inner: DynBackend, policy: Arc<Policy>, root_timeout: Duration) -> Retry {
        Retry { inner, policy, root_timeout }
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
    outage: Option<Outage>,
}

impl Resumable {
    /// Returns the next chunk, or `None` when the range is complete.
    async fn next(&mut self) -> Result<Option<Bytes>> {
        while !self.rest.is_empty() {
            let e = match self.pull().await {
                Ok(piece) => {
                    self.rest.start += piece.len() as u64;
                    self.outage = None;
                    return Ok(Some(piece));
                }
                Err(e) => e,
            };
            self.pieces = None;
            let outage = self.outage.get_or_insert_with(|| {
                // The failed read counts as the first attempt of this outage.
                let mut outage = Outage::new(self.policy.deadline);
                outage.attempts = 1;
                outage
            });
            outage.failed(&self.policy, Request::Read, e).await?;
        }
        Ok(None)
    }

    /// Makes one attempt to read a chunk, reopening the stream if necessary.
    async fn pull(&mut self) -> Result<Bytes> {
        match &mut self.outage {
            None => piece(&self.inner, &mut self.pieces, &self.locator, &self.version, &self.rest).await,
            Some(outage) => {
                let call = piece(&self.inner, &mut self.pieces, &self.locator, &self.version, &self.rest);
                outage.attempt(call).await
            }
        }
    }
}

async fn piece(
    inner: &DynBackend,
    pieces: &mut Option<ByteStream>,
    locator: &Bytes,
    version: &Bytes,
    rest: &Range<u64>,
) -> Result<Bytes> {
    let open = match pieces {
        Some(open) => open,
        None => pieces.insert(inner.read(locator, version, rest.clone()).await?),
    };
    match open.next().await {
        Some(Ok(piece)) if piece.len() as u64 > rest.end - rest.start => {
            Err(Error::new(Kind::Corrupt, "the origin sent more than the requested range"))
        }
        Some(piece) => piece,
        None => Err(Error::new(Kind::Unavailable, format!("the stream ended {} bytes early", rest.end - rest.start))),
    }
}

#[async_trait]
impl Backend for Retry {
    fn source_id(&self) -> SourceId {
        self.inner.source_id()
    }

    fn limit_cache(&self, bytes: u64) {
        self.inner.limit_cache(bytes);
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    async fn root(&self) -> Result<Node> {
        let mut outage = Outage::new(self.root_timeout);
        loop {
            match outage.attempt(self.inner.root()).await {
                Ok(node) => return Ok(node),
                Err(e) => outage.failed(&self.policy, Request::Other, e).await?,
            }
        }
    }

    async fn lookup(&self, dir: &Bytes, name: &[u8]) -> Result<Node> {
        self.policy.retry(Request::Lookup, || self.inner.lookup(dir, name)).await
    }

    async fn getattr(&self, locator: &Bytes) -> Result<Node> {
        self.policy.retry(Request::Getattr, || self.inner.getattr(locator)).await
    }

    async fn list(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage> {
        self.policy.retry(Request::List, || self.inner.list(dir, from.clone())).await
    }

    async fn list_subtree(&self, dir: &Bytes, from: Option<Bytes>) -> Result<SubtreePage> {
        self.policy.retry(Request::List, || self.inner.list_subtree(dir, from.clone())).await
    }

    async fn read(&self, locator: &Bytes, version: &Bytes, range: Range<u64>) -> Result<ByteStream> {
        let pieces = self.policy.retry(Request::Read, || self.inner.read(locator, version, range.clone())).await?;
        let stream = Resumable {
            inner: self.inner.clone(),
            policy: self.policy.clone(),
            locator: locator.clone(),
            version: version.clone(),
            rest: range,
            pieces: Some(pieces),
            outage: None,
        };
        let resumed = stream::unfold(Some(stream), |stream| async move {
            let mut stream = stream?;
            match stream.next().await {
                Ok(piece) => Some((Ok(piece?), Some(stream))),
                Err(e) => Some((Err(e), None)),
            }
        });
        Ok(resumed.boxed())
    }

    async fn parent(&self, dir: &Bytes) -> Result<Node> {
        self.policy.retry(Request::Lookup, || self.inner.parent(dir)).await
    }

    async fn readlink(&self, locator: &Bytes) -> Result<Bytes> {
        self.policy.retry(Request::Other, || self.inner.readlink(locator)).await
    }

    async fn xattrs(&self, locator: &Bytes) -> Result<Vec<(Bytes, Bytes)>> {
        self.policy.retry(Request::Other, || self.inner.xattrs(locator)).await
    }

    async fn acls(&self, locator: &Bytes) -> Result<Acls> {
        self.policy.retry(Request::Other, || self.inner.acls(locator)).await
    }

    async fn allows(&self, locator: &Bytes, right: Right) -> Result<bool> {
        self.policy.retry(Request::Other, || self.inner.allows(locator, right)).await
    }

    async fn statfs(&self) -> Result<FsStats> {
        self.policy.retry(Request::Other, || self.inner.statfs()).await
    }
}
