//! Spans, which name the request that a log line belongs to.
//!
//! Each FUSE request has a span, and so has each request to a worker or a store. They all have the
//! debug level and the target [`TARGET`], so one filter turns them on. While they are off, nothing
//! is formatted or allocated. Never put a credential or a URL into a span, because a URL may be
//! signed.
//!
//! A request logs `done` with its duration when it ends. The closing of its span would be too late
//! for that, because the read-ahead that a request has started keeps the span open.

use crate::task::Task;
use std::sync::Arc;
use std::time::Instant;
use tracing::{Instrument, Span, debug};

/// The target of all spans, and of the lines that are needed to follow a request.
pub const TARGET: &str = "efc_request";

/// The span of a request that ends when the last clone of this value is dropped.
///
/// Futures hold it while they wait, so it is only one pointer. That is null while spans are off.
#[derive(Debug, Clone, Default)]
pub struct TimedSpan(Option<Arc<Running>>);

#[derive(Debug)]
struct Running {
    span: Span,
    begun: Instant,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.span.in_scope(|| log_done(self.begun, None));
    }
}

impl TimedSpan {
    /// Starts to time the request that `span` describes.
    pub fn begin(span: Span) -> TimedSpan {
        if span.is_disabled() {
            return TimedSpan(None);
        }
        TimedSpan(Some(Arc::new(Running { span, begun: Instant::now() })))
    }

    /// Returns whether the request is being logged.
    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Calls `log` inside the span, unless the span is off.
    pub fn note(&self, log: impl FnOnce()) {
        if let Some(running) = &self.0 {
            running.span.in_scope(log);
        }
    }

    /// Makes `task` run inside the span, and ends the request with the task.
    pub(crate) fn around(self, task: Task) -> Task {
        let Some(running) = self.0 else { return task };
        Box::pin(async move {
            task.instrument(running.span.clone()).await;
            drop(running);
        })
    }
}

/// Logs the end of the request whose span is the current one. `errno` is its error, if it has one.
pub fn log_done(begun: Instant, errno: Option<i32>) {
    debug!(target: TARGET, elapsed_ms = begun.elapsed().as_micros() as f64 / 1000.0, errno, "done");
}

/// Makes `task` run inside the current span. Without a span, it returns `task` as it is.
pub fn carry(task: Task) -> Task {
    let span = Span::current();
    if span.is_disabled() {
        return task;
    }
    Box::pin(task.instrument(span))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::level_filters::LevelFilter;
    use tracing_subscriber::layer::SubscriberExt as _;

    #[test]
    fn a_span_that_is_off_neither_formats_nor_boxes() {
        tracing::subscriber::with_default(tracing_subscriber::registry().with(LevelFilter::INFO), || {
            let field = || -> u64 { panic!("a field was evaluated") };
            let span = TimedSpan::begin(tracing::debug_span!(target: TARGET, "test", field = field()));
            span.note(|| panic!("a note was logged"));

            let task: Task = Box::pin(std::future::ready(()));
            let address = std::ptr::from_ref(&*task);
            let task = span.around(carry(task));
            assert!(std::ptr::addr_eq(address, std::ptr::from_ref(&*task)));
        });
    }
}
