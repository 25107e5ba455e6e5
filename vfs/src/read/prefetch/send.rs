//! Passes prefetches on to the workers that own the data.
//!
//! A worker whose cache is full refuses to prefetch. If the application will need the refused data
//! within moments, the mount then loads it into its own read-ahead memory.

use super::directory::{DirPredictor, Pattern, WINDOW_MAX};
use super::{Obstacle, Prefetcher};
use crate::inodes::ActiveState;
use crate::share::Blocks;
use bytes::Bytes;
use efc_client::peers::{FileRef, PrefetchItem};
use efc_common::block::BLOCK_BYTES;
use efc_common::node::Entry;
use efc_common::{Kind, Result};
use futures::future::join_all;
use futures::{StreamExt, stream};
use std::ops::Range;
use std::sync::Weak;
use std::time::Duration;
use tokio::sync::mpsc;

/// The maximum number of files per request. A connection allows only a limited number of concurrent
/// requests, and batching leaves most of them for application reads.
const BATCH_FILES: usize = 8;
const CONCURRENT_BATCHES: usize = 24;
/// The number of files per batch that the mount loads concurrently. Each load is one request.
const LOADS_PER_BATCH: usize = 3;
/// How long a failed batch delays the next one.
const ERROR_PAUSE: Duration = Duration::from_secs(1);

/// Data that will probably be read.
pub(super) struct Prefetch {
    pub(super) file: FileRef,
    /// The prefetch covers each block that starts in this range.
    pub(super) range: Range<u64>,
    pub(super) reason: Reason,
    /// The application thread whose read led to this prefetch.
    pub(super) thread: u32,
}

#[derive(Clone)]
pub(super) enum Reason {
    /// The file is the entry `index` of the directory `dir`. `lookup` is set if its attributes are
    /// worth fetching too.
    Neighbour { dir: Bytes, index: usize, pattern: Pattern, lookup: Option<Box<Entry>> },
    /// The file's own reads are scattered.
    Scattered(Weak<ActiveState>),
}

impl Prefetch {
    fn pattern(&self) -> Option<Pattern> {
        if let Reason::Neighbour { pattern, .. } = self.reason { Some(pattern) } else { None }
    }

    /// Splits the prefetch into one for each block.
    fn into_blocks(mut self) -> impl Iterator<Item = Prefetch> {
        self.range.clone().step_by(BLOCK_BYTES as usize).map(move |start| {
            let range = start..self.file.size.min(start + BLOCK_BYTES as u64);
            let reason = self.reason.clone();
            if let Reason::Neighbour { lookup, .. } = &mut self.reason {
                *lookup = None;
            }
            Prefetch { file: self.file.clone(), range, reason, thread: self.thread }
        })
    }
}

/// Sends the queued prefetches until the prefetcher is dropped.
pub(super) async fn send_all(prefetcher: Weak<Prefetcher>, mut queued: mpsc::Receiver<Prefetch>) {
    let prefetcher = &prefetcher;
    let send = |batch| async move {
        if let Some(prefetcher) = prefetcher.upgrade() {
            Sender { prefetcher: &prefetcher }.send(batch).await;
        }
    };
    let blocks =
        stream::poll_fn(move |cx| queued.poll_recv(cx)).flat_map(|prefetch| stream::iter(prefetch.into_blocks()));
    blocks.ready_chunks(BATCH_FILES).for_each_concurrent(CONCURRENT_BATCHES, send).await;
}

struct Sender<'a> {
    prefetcher: &'a Prefetcher,
}

impl Sender<'_> {
    /// Sends urgent prefetches separately, because one refused file fails a whole request.
    async fn send(&self, mut batch: Vec<Prefetch>) {
        let lookups = batch.iter_mut().filter_map(|prefetch| match &mut prefetch.reason {
            Reason::Neighbour { dir, lookup, .. } => Some((dir.clone(), *lookup.take()?)),
            Reason::Scattered(_) => None,
        });
        let lookups = join_all(lookups.map(|(dir, entry)| async move {
            self.prefetcher.listing_source.prepare_lookup(&dir, entry).await;
        }));
        let is_urgent = |prefetch: &Prefetch| match prefetch.pattern() {
            Some(pattern) => pattern == Pattern::Ordered,
            None => self.prefetcher.fits_in_memory(prefetch.file.size),
        };
        let (urgent, others) = batch.into_iter().partition(is_urgent);
        futures::join!(self.send_urgent(urgent), self.send_others(others), lookups);
    }

    /// Asks the workers to prefetch data that is about to be read. If their caches are full, loads
    /// it into the mount's own memory.
    async fn send_urgent(&self, batch: Vec<Prefetch>) {
        let reader = &self.prefetcher.reader;
        let outcome = self.request(&batch).await;
        let is_full = outcome.as_ref().is_err_and(|e| e.is(Kind::NoSpace));
        let fits = |prefetch: &Prefetch| match prefetch.reason {
            Reason::Neighbour { .. } => self.prefetcher.fits_in_memory(prefetch.file.size * WINDOW_MAX as u64),
            // A job can have many such files, whose blocks must not evict each other.
            Reason::Scattered(_) => self.prefetcher.fits_in_memory(reader.budget.used()),
        };
        let (to_load, finished): (Vec<_>, Vec<_>) = batch.into_iter().partition(|prefetch| is_full && fits(prefetch));
        for prefetch in &finished {
            reader.to_prefetch.lock().remove(&prefetch.file.content);
        }
        if outcome.is_err() && to_load.is_empty() {
            tokio::time::sleep(ERROR_PAUSE).await;
        }
        let load = |prefetch: Prefetch| async move {
            match prefetch.reason {
                Reason::Scattered(_) => reader.load(&prefetch.file, prefetch.range, prefetch.thread),
                Reason::Neighbour { .. } => reader.load_prefetch(prefetch.file, prefetch.thread).await,
            }
        };
        stream::iter(to_load).for_each_concurrent(LOADS_PER_BATCH, load).await;
    }

    /// Asks the workers to prefetch files that this mount may need much later or not at all.
    async fn send_others(&self, batch: Vec<Prefetch>) {
        match self.request(&batch).await {
            Ok(()) => {}
            Err(e) if e.is(Kind::NoSpace) || e.is(Kind::Busy) => {
                for prefetch in &batch {
                    self.pause(prefetch);
                    self.withdraw(prefetch, DirPredictor::refused);
                }
            }
            Err(_) => tokio::time::sleep(ERROR_PAUSE).await,
        }
    }

    /// Pauses the large file of a refused prefetch, or else the sweeps.
    fn pause(&self, prefetch: &Prefetch) {
        match &prefetch.reason {
            Reason::Neighbour { .. } => self.prefetcher.predictor.lock().pause.begin(),
            Reason::Scattered(file) => with_blocks(file, |blocks| blocks.pause.begin()),
        }
    }

    fn withdraw(&self, prefetch: &Prefetch, how: fn(&mut DirPredictor, usize, u64)) {
        if let Reason::Neighbour { dir, index, .. } = &prefetch.reason {
            self.prefetcher
                .predictor
                .lock()
                .with_dir_predictor(dir, *index, |dir_predictor| how(dir_predictor, *index, prefetch.file.size));
        }
    }

    async fn request(&self, batch: &[Prefetch]) -> Result<()> {
        if batch.is_empty() {
            return Ok(());
        }
        let item = |prefetch: &Prefetch| PrefetchItem { file: prefetch.file.clone(), offset: prefetch.range.start };
        let outcome = self.prefetcher.reader.source.peers().prefetch(&Vec::from_iter(batch.iter().map(item))).await;
        let mut obstacle = self.prefetcher.obstacle.lock();
        match &outcome {
            Ok(_) => _ = obstacle.take_if(|obstacle| matches!(obstacle, Obstacle::Refused(_))),
            Err(e) if e.is(Kind::NoSpace) => *obstacle = Some(Obstacle::Refused(e.to_string())),
            Err(_) => {}
        }
        drop(obstacle);
        let cached = outcome.inspect_err(|e| tracing::debug!(error = %e, "a prefetch was refused"))?;
        for prefetch in cached.into_iter().map(|index| &batch[index]) {
            match &prefetch.reason {
                Reason::Scattered(file) => with_blocks(file, |blocks| blocks.cached += 1),
                _ if prefetch.range.end == prefetch.file.size => self.withdraw(prefetch, DirPredictor::was_cached),
                _ => {}
            }
        }
        Ok(())
    }
}

/// Calls `edit` on the predictor of a large file, if that is still being read.
fn with_blocks(file: &Weak<ActiveState>, edit: impl FnOnce(&mut Blocks)) {
    if let Some(file) = file.upgrade()
        && let Some(blocks) = &mut *file.blocks.lock()
    {
        edit(blocks);
    }
}
