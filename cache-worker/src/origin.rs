//! Streams a range from an origin, and repeats the request if a bucket is unusually slow to answer
//! it (decision 0038).
//!
//! A bucket has many servers, so a second request is usually faster. It would only add to the load
//! of a NAS, or wait behind the first one in a rate limit.

use crate::flight::FileVersion;
use bytes::Bytes;
use efc_backend::ByteStream;
use efc_common::Result;
use efc_common::hedge::HedgeBudget;
use efc_common::metrics::counter;
use efc_common::throttle::Rates;
use efc_common::usage::Usage;
use futures::future::{pending, select_all};
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The most hedges for one wait. The first may be slow as well.
const HEDGES_MAX: u32 = 2;

/// The counters and limits of all reads from origins.
#[derive(Default)]
pub(crate) struct Origins {
    /// The number of range requests sent.
    pub(crate) requests: AtomicU64,
    /// The number of bytes received.
    pub(crate) bytes: AtomicU64,
    /// What was read for each dataset with a mirror since the last report, by the dataset's id.
    pub(crate) mirrored: Mutex<HashMap<u64, Usage>>,
    hedges: HedgeBudget,
    hedge_after: Duration,
}

/// One range that is being read.
pub(crate) struct OriginRead<'a> {
    origins: &'a Origins,
    file: &'a FileVersion,
    /// The part that has not arrived yet.
    left: Range<u64>,
    stream: Option<ByteStream>,
}

impl Origins {
    pub(crate) fn new(hedge_after: Duration) -> Origins {
        Origins { hedge_after, ..Origins::default() }
    }

    /// Prepares to read `range`, which must not be empty.
    pub(crate) fn read<'a>(&'a self, file: &'a FileVersion, range: Range<u64>) -> OriginRead<'a> {
        self.hedges.earn();
        OriginRead { origins: self, file, left: range, stream: None }
    }

    /// Takes the next piece of `stream`, or of a new request for `range`.
    async fn step(
        &self,
        file: &FileVersion,
        range: &Range<u64>,
        stream: Option<ByteStream>,
    ) -> Result<(Option<Bytes>, ByteStream)> {
        let mut stream = match stream {
            Some(stream) => stream,
            None => {
                self.requests.fetch_add(1, Relaxed);
                file.source.backend.read(&file.locator, &file.version, range.clone()).await?
            }
        };
        Ok((stream.next().await.transpose()?, stream))
    }

    /// Returns the first piece of a hedge for a wait that has `begun`. Never returns if the hedges
    /// fail or are not allowed.
    async fn hedge(&self, file: &FileVersion, range: &Range<u64>, begun: Instant) -> (Option<Bytes>, ByteStream) {
        let spec = &file.source.spec;
        let times = &file.source.answer_times;
        let is_bucket = !spec.kind.is_nas() && !spec.kind.is_local();
        if range.is_empty() || !is_bucket || !Rates::of(spec).is_ok_and(|rates| !rates.is_limited()) {
            return pending().await;
        }
        let attempt = |number: u32| async move {
            while begun.elapsed() < number * times.unusual().max(self.hedge_after) || !self.hedges.try_spend() {
                sleep(self.hedge_after / 4).await;
            }
            counter!("efc_hedges_total", "against" => "origin", "outcome" => "sent").increment(1);
            let Ok(step) = self.step(file, range, None).await else { return pending().await };
            counter!("efc_hedges_total", "against" => "origin", "outcome" => "won").increment(1);
            step
        };
        select_all((1..=HEDGES_MAX).map(|number| attempt(number).boxed())).await.0
    }
}

impl OriginRead<'_> {
    /// Returns the next piece, or `None` at the end of the origin's answer.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>> {
        let origins = self.origins;
        let is_first = self.stream.is_none();
        let begun = Instant::now();
        let left = self.left.clone();
        let mut first = pin!(origins.step(self.file, &left, self.stream.take()));
        let (piece, stream) = match timeout(origins.hedge_after, &mut first).await {
            Ok(step) => step?,
            Err(_) => tokio::select! {
                biased;
                step = first => step?,
                step = origins.hedge(self.file, &left, begun).boxed() => step,
            },
        };
        if is_first {
            self.file.source.answer_times.record(begun.elapsed());
        }
        let bytes = piece.as_ref().map_or(0, |piece| piece.len() as u64);
        origins.bytes.fetch_add(bytes, Relaxed);
        if let Some([from_mirror, from_source]) = self.file.source.backend.take_mirror_bytes() {
            let mut mirrored = origins.mirrored.lock();
            let usage = mirrored.entry(self.file.keep.dataset).or_default();
            usage.mirror_bytes += from_mirror;
            usage.unmirrored_bytes += from_source;
        }
        self.left.start += bytes;
        self.stream = Some(stream);
        Ok(piece)
    }
}
