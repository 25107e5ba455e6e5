//! Counts the requests sent to an origin.
//!
//! The counts are exported as the `efc_origin_*` metrics, and are available without Prometheus as
//! [`OriginStats`]. One call to an interface counts as one request, even if it needs several, as a
//! streamed NAS read does.
//!
//! Requests are labelled in the origin's own terms:
//!
//! - Object stores use `get`, `head` and `list` for reads, and `put`, `part`, `complete`, `append`,
//!   `copy` and `delete` for changes.
//! - A NAS uses `read`, `lookup`, `getattr`, `readdir`, `write` and so on.
//! - All remaining requests are labelled `other`.

use crate::around::{Around, Call, Effort, Request};
use crate::{ByteStream, Capabilities};
use efc_common::events::{self, EventKind};
use efc_common::metrics::{Total, counter, histogram};
use efc_common::usage::{DOWNLOADED_BYTES, DOWNLOADS};
use efc_common::{Error, Kind, Result, Retry};
use futures::StreamExt;
use metrics::{Counter, Histogram};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

/// All variants of [`Request`] in declaration order, because they index `Counters::series`.
/// Each has its label for a NAS and its label for an object store.
const REQUESTS: [(Request, &str, &str); 18] = [
    // A lookup in an object store lists a few keys.
    (Request::Lookup, "lookup", "list"),
    (Request::Getattr, "getattr", "head"),
    (Request::List, "readdir", "list"),
    (Request::Read, "read", "get"),
    (Request::Create, "create", "create"),
    (Request::Link, "link", "link"),
    (Request::Remove, "remove", "remove"),
    (Request::Rename, "rename", "rename"),
    (Request::Setattr, "setattr", "setattr"),
    (Request::Write, "write", "write"),
    (Request::Sync, "sync", "sync"),
    (Request::Put, "put", "put"),
    (Request::Part, "part", "part"),
    (Request::Complete, "complete", "complete"),
    (Request::Append, "append", "append"),
    (Request::Copy, "copy", "copy"),
    (Request::Delete, "delete", "delete"),
    (Request::Other, "other", "other"),
];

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
    /// The latest request that the origin has refused or could not answer, and when that was.
    failure: Mutex<Option<(Instant, Kind, String)>>,
}

impl Counters {
    /// Creates counters. `capabilities` selects between object store labels and NAS labels.
    pub(crate) fn new(capabilities: Capabilities) -> Counters {
        let series = REQUESTS.map(|(_, of_nas, of_store)| {
            let label = if capabilities.shared_listing { of_store } else { of_nas };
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
            failure: Mutex::default(),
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

    /// Returns why the origin has refused or could not answer an attempt `since` then. A call that
    /// is still being retried shows its reason only here.
    pub fn failure_since(&self, since: Instant) -> Option<Error> {
        let failure = self.failure.lock();
        failure.as_ref().filter(|(at, ..)| *at >= since).map(|(_, kind, text)| Error::new(*kind, text.clone()))
    }

    /// Records a retry.
    pub(crate) fn retried(&self, request: Request) {
        self.retries.fetch_add(1, Relaxed);
        self.series[request as usize].retries.increment(1);
    }

    fn sent(&self, request: Request) {
        self.series[request as usize].requests.increment(1);
        if request == Request::Read {
            DOWNLOADS.fetch_add(1, Relaxed);
        }
    }

    fn received(&self, bytes: u64) {
        self.received_bytes.increment(bytes);
        DOWNLOADED_BYTES.fetch_add(bytes, Relaxed);
    }

    fn record_latency(&self, request: Request, began: Instant) {
        self.series[request as usize].seconds.record(began.elapsed().as_secs_f64());
    }

    fn failed(&self, request: Request, e: &Error) {
        self.errors.fetch_add(1, Relaxed);
        let label = self.series[request as usize].label;
        counter!("efc_origin_errors_total", "kind" => label, "error" => e.kind().name()).increment(1);
        if e.is(Kind::PermissionDenied) || e.retry() == Retry::Later {
            *self.failure.lock() = Some((Instant::now(), e.kind(), e.message().into()));
        }
        if e.is(Kind::PermissionDenied) {
            events::record(
                EventKind::Refusal,
                "The origin refused access. Check the credentials and their permissions.",
            );
        }
    }
}

impl Around for Counters {
    async fn around<T: Send>(&self, request: Request, mut call: impl Call<T>) -> Result<T> {
        let began = Instant::now();
        self.sent(request);
        let answer = call().await;
        self.record_latency(request, began);
        answer.inspect_err(|e| self.failed(request, e))
    }

    async fn around_objects<T: Send>(&self, request: Request, effort: Effort, call: impl Call<T>) -> Result<T> {
        self.around(request, call).await.inspect(|_| self.sent_bytes.increment(effort.bytes))
    }

    async fn around_stream(self: Arc<Self>, _range: Range<u64>, mut open: impl Call<ByteStream>) -> Result<ByteStream> {
        let began = Instant::now();
        self.sent(Request::Read);
        let stream = open().await.inspect_err(|e| {
            self.record_latency(Request::Read, began);
            self.failed(Request::Read, e);
        })?;
        let mut first = true;
        let counted = stream.inspect(move |piece| {
            if std::mem::take(&mut first) {
                self.record_latency(Request::Read, began);
            }
            match piece {
                Ok(bytes) => self.received(bytes.len() as u64),
                Err(e) => self.failed(Request::Read, e),
            }
        });
        Ok(counted.boxed())
    }

    async fn transferred(&self, request: Request, bytes: u64) {
        if request == Request::Read {
            self.received(bytes);
        } else {
            self.sent_bytes.increment(bytes);
        }
    }
}
