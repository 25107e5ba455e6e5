//! Fetches the files that mounts expect to read soon, as long as that harms nobody (decision 0019).
//!
//! A prefetch uses only free cache space and half of the fetch slots. A source with a rate limit
//! gets none, because it would take that rate from real reads.

use crate::flight::{FileVersion, Piece};
use crate::service::Service;
use efc_backend::limit::Rates;
use efc_common::block::segments;
use efc_common::id::ContentId;
use efc_common::metrics::{Counter, counter};
use efc_common::{Error, Kind, Result};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

const FILE_BYTES_MAX: u64 = 1 << 20;
/// A file that nobody has read after one to two of these periods counts as wasted.
const GENERATION: Duration = Duration::from_secs(1800);
/// The files of one generation take about 50 MiB at most.
const UNREAD_MAX: usize = 1 << 20;

/// The prefetched files that nobody has read yet, with their sizes.
struct Unread {
    young: HashMap<ContentId, u64>,
    old: HashMap<ContentId, u64>,
    since: Instant,
}

/// The limits and the accounts of all prefetches of a worker.
pub(crate) struct Prefetches {
    slots: Semaphore,
    running_bytes: AtomicU64,
    unread: Mutex<Unread>,
    fetched: Counter,
    used: Counter,
    wasted: Counter,
}

/// Bytes that are on their way into the cache.
struct RunningPrefetch<'a>(&'a AtomicU64, u64);

impl Drop for RunningPrefetch<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

impl Prefetches {
    /// For a worker that sends up to `concurrency` requests to origins at once.
    pub(crate) fn new(concurrency: usize) -> Prefetches {
        let [fetched, used, wasted] =
            ["fetched", "used", "wasted"].map(|outcome| counter!("efc_prefetch_bytes_total", "outcome" => outcome));
        let unread = Mutex::new(Unread { young: HashMap::new(), old: HashMap::new(), since: Instant::now() });
        Prefetches {
            slots: Semaphore::new(concurrency.div_ceil(2)),
            running_bytes: 0.into(),
            unread,
            fetched,
            used,
            wasted,
        }
    }

    /// Notes a read, and returns whether it is the first one of a prefetched file. `is_kept` says
    /// that the read did not have to start a fetch of its own.
    pub(crate) fn take(&self, file: &FileVersion, is_kept: bool) -> bool {
        let mut unread = self.unread.lock();
        let size = unread.young.remove(&file.content).or_else(|| unread.old.remove(&file.content));
        size.inspect(|size| if is_kept { &self.used } else { &self.wasted }.increment(*size)).is_some()
    }

    /// Gives up on the files that have been unread for long.
    pub(crate) fn expire(&self) {
        let mut unread = self.unread.lock();
        if unread.since.elapsed() >= GENERATION {
            let next = Unread { old: std::mem::take(&mut unread.young), young: HashMap::new(), since: Instant::now() };
            let expired = std::mem::replace(&mut *unread, next).old;
            drop(unread);
            self.wasted.increment(expired.values().sum());
        }
    }
}

impl Service {
    /// Fetches a whole small file unless it is cached. The eviction policy sees no hit.
    ///
    /// # Errors
    /// [`Kind::Busy`] if it would take room or rate from others, and the errors of the origin.
    pub(crate) async fn prefetch(&self, file: FileVersion) -> Result<()> {
        let (all, file) = (&self.prefetches, Arc::new(file));
        if !(1..=FILE_BYTES_MAX).contains(&file.size) {
            return Err(Error::new(Kind::Invalid, "only files of up to 1 MiB are prefetched"));
        }
        if Rates::of(&file.source.spec)? != Rates::default() {
            return Err(Error::new(Kind::Busy, "a source with a rate limit gets no prefetch"));
        }
        let _slot = all.slots.acquire().await;
        if self.store.contains(&file.key(0)) {
            return Ok(());
        }
        let running = all.running_bytes.fetch_add(file.size, Relaxed) + file.size;
        let _running = RunningPrefetch(&all.running_bytes, file.size);
        let mut pieces = vec![None; segments(0..file.size).len()];
        let has_room = self.store.has_room(&file.key(0), running);
        {
            // Under this lock, so that a reader who joins the fetch also finds the file here.
            let mut unread = all.unread.lock();
            if !has_room || unread.young.len() >= UNREAD_MAX {
                return Err(Error::new(Kind::Busy, "the cache has no free room for a prefetch"));
            }
            self.fetcher.complete(&file, 0, &mut pieces);
            if matches!(pieces[0], Some(Piece::Flying { started: true, .. })) {
                all.fetched.increment(file.size);
                all.wasted.increment(unread.young.insert(file.content, file.size).unwrap_or(0));
            }
        }
        for piece in pieces {
            if let Some(Piece::Flying { flight, started: true }) = piece {
                flight.ended().await.inspect_err(|_| _ = all.take(&file, false))?;
            }
        }
        Ok(())
    }
}
