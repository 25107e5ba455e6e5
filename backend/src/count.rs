//! Counts the requests sent to an origin.
//!
//! The counts are exported as the `efc_origin_*` metrics, and are available without Prometheus as
//! [`OriginStats`]. One call to a backend method counts as one request, even if a streamed NAS read
//! needs many READ calls.
//!
//! Requests are labelled in the origin's own terms:
//!
//! - Object stores use `get`, `head` and `list` for reads, and `put`, `part`, `complete`, `append`,
//!   `copy` and `delete` for changes.
//! - A NAS uses `read`, `lookup`, `getattr`, `readdir`, `write` and so on.
//! - All remaining requests are labelled `other`.

use crate::tree::around::Around;
use crate::{Backend, ByteStream, Capabilities, DynBackend, FsStats, ListPage};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::events::{self, EventKind};
use efc_common::id::SourceId;
use efc_common::metrics::{Total, counter, histogram};
use efc_common::node::Node;
use efc_common::{Error, Result};
use futures::StreamExt;
use metrics::{Counter, Histogram};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

/// A kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Request {
    Lookup,
    Getattr,
    List,
    Read,
    Create,
    Link,
    Remove,
    Rename,
    Setattr,
    Write,
    Sync,
    Put,
    Part,
    Complete,
    Append,
    Copy,
    Delete,
    Other,
}

/// All variants of [`Request`] in declaration order, because they index `Counters::series`.
const REQUESTS: [Request; 18] = [
    Request::Lookup,
    Request::Getattr,
    Request::List,
    Request::Read,
    Request::Create,
    Request::Link,
    Request::Remove,
    Request::Rename,
    Request::Setattr,
    Request::Write,
    Request::Sync,
    Request::Put,
    Request::Part,
    Request::Complete,
    Request::Append,
    Request::Copy,
    Request::Delete,
    Request::Other,
];

impl Request {
    fn label(self, objects: bool) -> &'static str {
        match (self, objects) {
            (Request::Lookup, false) => "lookup",
            (Request::Getattr, false) => "getattr",
            (Request::Getattr, true) => "head",
            (Request::List, false) => "readdir",
            // A lookup in an object store lists a few keys.
            (Request::Lookup | Request::List, true) => "list",
            (Request::Read, false) => "read",
            (Request::Read, true) => "get",
            (Request::Create, _) => "create",
            (Request::Link, _) => "link",
            (Request::Remove, _) => "remove",
            (Request::Rename, _) => "rename",
            (Request::Setattr, _) => "setattr",
            (Request::Write, _) => "write",
            (Request::Sync, _) => "sync",
            (Request::Put, _) => "put",
            (Request::Part, _) => "part",
            (Request::Complete, _) => "complete",
            (Request::Append, _) => "append",
            (Request::Copy, _) => "copy",
            (Request::Delete, _) => "delete",
            (Request::Other, _) => "other",
        }
    }

    /// Returns whether the request changes the origin.
    pub(crate) fn changes(self) -> bool {
        !matches!(self, Request::Lookup | Request::Getattr | Request::List | Request::Read | Request::Other)
    }
}

/// Totals for the requests sent to an origin since its backend was created.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OriginStats {
    /// The number of requests of each kind. Kinds with no requests are omitted.
    pub requests: BTreeMap<&'static str, u64>,
    /// Requests that failed.
    pub errors: u64,
    /// Requests that were retried after a transient error.
    pub retries: u64,
    /// Content bytes received.
    pub bytes: u64,
    /// Content bytes sent, in requests that succeeded.
    pub bytes_sent: u64,
}

/// Counters of one request kind.
struct Series {
    label: &'static str,
    requests: Total,
    retries: Counter,
    seconds: Histogram,
}

/// The counters of one origin, shared by all its decorators.
pub struct Counters {
    series: [Series; REQUESTS.len()],
    errors: AtomicU64,
    retries: AtomicU64,
    received_bytes: Total,
    sent_bytes: Total,
}

impl Counters {
    /// Creates counters. `capabilities` selects between object store labels and NAS labels.
    pub(crate) fn new(capabilities: Capabilities) -> Counters {
        let series = REQUESTS.map(|request| {
            let label = request.label(capabilities.shared_listing);
            Series {
                label,
                requests: Total::new(counter!("efc_origin_requests_total", "kind" => label)),
                retries: counter!("efc_origin_retries_total", "kind" => label),
                seconds: histogram!("efc_origin_request_seconds", "kind" => label),
            }
        });
        let zero = || AtomicU64::new(0);
        Counters {
            series,
            errors: zero(),
            retries: zero(),
            received_bytes: Total::new(counter!("efc_origin_bytes_total")),
            sent_bytes: Total::new(counter!("efc_origin_sent_bytes_total")),
        }
    }

    /// Returns a snapshot of the counters.
    pub fn stats(&self) -> OriginStats {
        let mut requests = BTreeMap::new();
        for s in &self.series {
            let sent = s.requests.get();
            if sent > 0 {
                *requests.entry(s.label).or_default() += sent;
            }
        }
        OriginStats {
            requests,
            errors: self.errors.load(Relaxed),
            retries: self.retries.load(Relaxed),
            bytes: self.received_bytes.get(),
            bytes_sent: self.sent_bytes.get(),
        }
    }

    /// Records a retry.
    pub(crate) fn retried(&self, request: Request) {
        self.retries.fetch_add(1, Relaxed);
        self.series[request as usize].retries.increment(1);
    }

    fn sent(&self, request: Request) {
        self.series[request as usize].requests.increment(1);
    }

    fn record_latency(&self, request: Request, began: Instant) {
        self.series[request as usize].seconds.record(began.elapsed().as_secs_f64());
    }

    fn failed(&self, request: Request, e: &Error) {
        self.errors.fetch_add(1, Relaxed);
        let label = self.series[request as usize].label;
        counter!("efc_origin_errors_total", "kind" => label, "error" => e.kind().name()).increment(1);
        if e.is(efc_common::Kind::PermissionDenied) {
            events::record(
                EventKind::Refusal,
                "The origin refused access. Check the credentials and their permissions.",
            );
        }
    }

    fn received(&self, bytes: u64) {
        self.received_bytes.increment(bytes);
    }

    /// Records content bytes that the origin accepted.
    pub(crate) fn wrote(&self, bytes: u64) {
        self.sent_bytes.increment(bytes);
    }

    /// Runs `call` and records the request, its latency and any error.
    pub(crate) async fn count<T>(&self, request: Request, call: impl Future<Output = Result<T>>) -> Result<T> {
        let began = Instant::now();
        self.sent(request);
        let answer = call.await;
        self.record_latency(request, began);
        answer.inspect_err(|e| self.failed(request, e))
    }
}

impl Around for Counters {
    async fn around<T, F, C>(&self, request: Request, mut call: F) -> Result<T>
    where
        T: Send,
        F: FnMut() -> C + Send,
        C: Future<Output = Result<T>> + Send,
    {
        self.count(request, call()).await
    }

    async fn transferred(&self, request: Request, bytes: u64) {
        if request == Request::Read {
            self.received(bytes);
        } else {
            self.wrote(bytes);
        }
    }
}

/// A [`Backend`] decorator that records every call in [`Counters`].
pub(crate) struct Count {
    inner: DynBackend,
    counters: Arc<Counters>,
}

impl Count {
    pub(crate) fn new(inner: DynBackend, counters: Arc<Counters>) -> Count {
        Count { inner, counters }
    }
}

#[async_trait]
impl Backend for Count {
    fn source_id(&self) -> SourceId {
        self.inner.source_id()
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    async fn root(&self) -> Result<Node> {
        self.counters.count(Request::Other, self.inner.root()).await
    }

    async fn lookup(&self, dir: &Bytes, name: &[u8]) -> Result<Node> {
        self.counters.count(Request::Lookup, self.inner.lookup(dir, name)).await
    }

    async fn getattr(&self, locator: &Bytes) -> Result<Node> {
        self.counters.count(Request::Getattr, self.inner.getattr(locator)).await
    }

    async fn list(&self, dir: &Bytes, from: Option<Bytes>) -> Result<ListPage> {
        self.counters.count(Request::List, self.inner.list(dir, from)).await
    }

    async fn read(&self, locator: &Bytes, version: &Bytes, range: Range<u64>) -> Result<ByteStream> {
        let began = Instant::now();
        self.counters.sent(Request::Read);
        let counters = self.counters.clone();
        let stream = match self.inner.read(locator, version, range).await {
            Ok(stream) => stream,
            Err(e) => {
                counters.record_latency(Request::Read, began);
                counters.failed(Request::Read, &e);
                return Err(e);
            }
        };
        let mut first = true;
        let counted = stream.inspect(move |piece| {
            if std::mem::take(&mut first) {
                counters.record_latency(Request::Read, began);
            }
            match piece {
                Ok(bytes) => counters.received(bytes.len() as u64),
                Err(e) => counters.failed(Request::Read, e),
            }
        });
        Ok(counted.boxed())
    }

    async fn readlink(&self, locator: &Bytes) -> Result<Bytes> {
        self.counters.count(Request::Other, self.inner.readlink(locator)).await
    }

    async fn xattrs(&self, locator: &Bytes) -> Result<Vec<(Bytes, Bytes)>> {
        self.counters.count(Request::Other, self.inner.xattrs(locator)).await
    }

    async fn statfs(&self) -> Result<FsStats> {
        self.counters.count(Request::Other, self.inner.statfs()).await
    }
}
