//! Sends what the predictors have listed to the workers, in batches (decision 0066).
//!
//! Items collect in a list while earlier ones are under way, and each list is divided by owner. A
//! batch first goes to its owner, which fetches what it lacks. It may then come nearer: into the
//! cache of this host's worker, or into the mount's read-ahead memory.
//!
//! There are two lanes, so that data for the next reads does not wait behind a sweep.

use super::directory::{DirPredictor, WINDOW_MAX};
use super::{Aim, Obstacle, Prefetcher};
use crate::inodes::ActiveState;
use crate::share::Blocks;
use bytes::Bytes;
use efc_client::peers::{HostCopy, PrefetchItem};
use efc_common::node::Entry;
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, stream};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::mpsc;

/// The length of a lane's queue, and so of a list. Up to 16 workers then get full batches.
pub(super) const LIST_ITEMS: usize = 2048;
/// The batches of one lane that are under way. A connection allows only a limited number of
/// concurrent requests, and most must stay for the programs' reads.
const CONCURRENT_BATCHES: usize = 16;
/// The same for the files whose attributes are being fetched.
const CONCURRENT_LOOKUPS: usize = 192;
/// The files of one batch that the mount loads concurrently if the workers have no room.
const LOADS_PER_BATCH: usize = 32;
/// How long a list that is not urgent may grow after its first item.
const LINGER: Duration = Duration::from_millis(20);
/// How long a failed batch delays the next one.
const ERROR_PAUSE: Duration = Duration::from_secs(1);

/// How soon the items of a lane will be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    /// Within moments. If the workers have no room, the mount loads the data itself.
    Soon,
    /// Much later, or only by other mounts.
    Later,
}

/// Data that will probably be read.
pub(super) struct Prefetch {
    pub(super) item: PrefetchItem,
    pub(super) route: FileRoute,
    pub(super) reason: Reason,
    /// The application thread whose read led to this prefetch.
    pub(super) thread: u32,
}

impl Prefetch {
    fn item(&self) -> &PrefetchItem {
        &self.item
    }
}

/// Where a small file goes from an owner on another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct FileRoute {
    /// What this host's worker is asked for.
    pub(super) host: Option<HostCopy>,
    /// Whether the mount loads the file, unless that worker has it.
    pub(super) to_memory: bool,
}

#[derive(Clone)]
pub(super) enum Reason {
    /// The file is the entry `index` of the directory `dir`.
    Neighbour { dir: Bytes, index: usize, aim: Aim },
    /// The file's own reads are scattered.
    Scattered(Weak<ActiveState>),
}

/// Sends the prefetches of one lane until the prefetcher is dropped.
pub(super) async fn run_lane(prefetcher: Weak<Prefetcher>, urgency: Urgency, queued: mpsc::Receiver<Prefetch>) {
    let prefetcher = &prefetcher;
    let next = |mut queued| async move {
        let list = next_list(&mut queued, urgency).await?;
        let batches = prefetcher.upgrade()?.reader.source.peers().batches(list, Prefetch::item);
        Some((stream::iter(batches), queued))
    };
    let send = |batch| async move {
        if let Some(prefetcher) = prefetcher.upgrade() {
            prefetcher.send(batch, urgency).await;
        }
    };
    let batches = stream::unfold(queued, next).flatten().boxed();
    batches.for_each_concurrent(CONCURRENT_BATCHES, send).await;
}

async fn next_list(queued: &mut mpsc::Receiver<Prefetch>, urgency: Urgency) -> Option<Vec<Prefetch>> {
    let mut list = vec![queued.recv().await?];
    if urgency == Urgency::Later && queued.len() < LIST_ITEMS / 2 {
        tokio::time::sleep(LINGER).await;
    }
    list.extend(std::iter::from_fn(|| queued.try_recv().ok()).take(LIST_ITEMS));
    Some(list)
}

/// Fetches the attributes of the queued entries until the prefetcher is dropped.
pub(super) async fn run_lookups(prefetcher: Weak<Prefetcher>, mut queued: mpsc::Receiver<(Bytes, Entry)>) {
    let prefetcher = &prefetcher;
    let prepare = |(dir, entry)| async move {
        if let Some(source) = prefetcher.upgrade().map(|prefetcher| Arc::clone(&prefetcher.listing_source)) {
            source.prepare_lookup(&dir, entry).await;
        }
    };
    stream::poll_fn(move |cx| queued.poll_recv(cx)).for_each_concurrent(CONCURRENT_LOOKUPS, prepare).await;
}

fn items<'a>(batch: &[&'a Prefetch]) -> Vec<&'a PrefetchItem> {
    batch.iter().map(|prefetch| &prefetch.item).collect()
}

/// Gives each of `count` items the error of a request that has failed as a whole.
fn each_outcome(reply: Result<Vec<Result<bool>>>, count: usize) -> Vec<Result<bool>> {
    reply.unwrap_or_else(|e| (0..count).map(|_| Err(e.share())).collect())
}

impl Prefetcher {
    /// Takes a batch whose items have one owner as far as their routes go.
    async fn send(&self, batch: Vec<Prefetch>, urgency: Urgency) {
        let is_far = batch.first().is_some_and(|first| self.reader.source.peers().is_far(&first.item));
        let (asked, mut cached): (Vec<_>, Vec<_>) =
            batch.iter().partition(|prefetch| prefetch.item.may_fetch || !is_far);
        let mut refused = Vec::new();
        let outcomes = self.ask_owner(&asked).await;
        for (prefetch, outcome) in asked.into_iter().zip(outcomes) {
            match outcome {
                Ok(_) => cached.push(prefetch),
                Err(e) if prefetch.item.may_fetch => refused.push((prefetch, e)),
                Err(_) => {}
            }
        }
        if is_far {
            self.bring_near(cached).await;
        }
        let has_failed = self.handle_refusals(refused, urgency).await;
        self.reader.cancel_prefetches(batch.iter().map(|prefetch| prefetch.item.file.content));
        if has_failed {
            tokio::time::sleep(ERROR_PAUSE).await;
        }
    }

    /// Returns the outcome for each item, and gives back the credit of those that needed no fetch.
    async fn ask_owner(&self, batch: &[&Prefetch]) -> Vec<Result<bool>> {
        if batch.is_empty() {
            return Vec::new();
        }
        let outcomes = each_outcome(self.reader.source.peers().prefetch(&items(batch)).await, batch.len());
        let fetches = || batch.iter().zip(&outcomes).filter(|(prefetch, _)| prefetch.item.may_fetch);
        if let Some(full) = fetches().find_map(|(_, outcome)| outcome.as_ref().err().filter(|e| e.is(Kind::NoSpace))) {
            *self.obstacle.lock() = Some(Obstacle::Refused(full.to_string()));
        } else if fetches().any(|(_, outcome)| outcome.is_ok()) {
            self.obstacle.lock().take_if(|obstacle| matches!(obstacle, Obstacle::Refused(_)));
        }
        for (prefetch, _) in fetches().filter(|(_, outcome)| matches!(outcome, Ok(false))) {
            match &prefetch.reason {
                Reason::Scattered(file) => with_blocks(file, |blocks| blocks.cached += 1),
                _ if prefetch.route.to_memory || prefetch.item.range().end < prefetch.item.file.size => {}
                _ => self.withdraw(prefetch, DirPredictor::was_cached),
            }
        }
        outcomes
    }

    /// Brings small files from their owner on another host to this host's worker, or to this mount.
    async fn bring_near(&self, mut left: Vec<&Prefetch>) {
        let peers = self.reader.source.peers();
        for when in [HostCopy::IfRoom, HostCopy::IfRepeated, HostCopy::Never] {
            let asked = Vec::from_iter(left.extract_if(.., |prefetch| prefetch.route.host == Some(when)));
            if asked.is_empty() {
                continue;
            }
            let outcomes = each_outcome(peers.copy_to_host(&items(&asked), when).await, asked.len());
            if outcomes.iter().any(|outcome| outcome.as_ref().is_err_and(|e| e.is(Kind::NoSpace))) {
                self.copy_pause.lock().begin();
            }
            left.extend(
                asked.into_iter().zip(outcomes).filter_map(|(prefetch, outcome)| outcome.is_err().then_some(prefetch)),
            );
        }
        left.retain(|prefetch| prefetch.route.to_memory);
        if let Some(first) = left.first() {
            let files = Vec::from_iter(left.iter().map(|prefetch| &prefetch.item.file));
            self.reader.gather(files, first.thread).await;
        }
    }

    /// Loads urgent data for which the workers have no room, and withdraws the rest. Returns
    /// whether the next batch would probably fail too.
    async fn handle_refusals(&self, refused: Vec<(&Prefetch, Error)>, urgency: Urgency) -> bool {
        let reader = &self.reader;
        let mut to_load = Vec::new();
        let mut has_failed = false;
        for (prefetch, e) in refused {
            tracing::trace!(error = %e, "a prefetch was refused");
            let fits = || match prefetch.reason {
                Reason::Neighbour { .. } => self.fits_in_memory(prefetch.item.file.size * WINDOW_MAX as u64),
                // A job can have many such files, whose blocks must not evict each other.
                Reason::Scattered(_) => self.fits_in_memory(reader.budget.used()),
            };
            match (urgency, e.kind()) {
                (Urgency::Soon, Kind::NoSpace) if fits() => to_load.push(prefetch),
                (Urgency::Later, Kind::NoSpace | Kind::Busy) => {
                    self.pause(prefetch);
                    self.withdraw(prefetch, DirPredictor::refused);
                }
                _ => has_failed = true,
            }
        }
        for some in to_load.chunks(LOADS_PER_BATCH) {
            let loads = Vec::from_iter(some.iter().map(|prefetch| self.load(prefetch)));
            futures::future::join_all(loads).await;
        }
        has_failed
    }

    async fn load(&self, Prefetch { item, reason, thread, .. }: &Prefetch) {
        match reason {
            Reason::Scattered(_) => self.reader.load(&item.file, item.range(), *thread),
            Reason::Neighbour { .. } => self.reader.load_prefetch(item.file.clone(), *thread).await,
        }
    }

    /// Pauses the large file of a refused prefetch, or else the sweeps.
    fn pause(&self, prefetch: &Prefetch) {
        match &prefetch.reason {
            Reason::Neighbour { aim, .. } => self.predictor(*aim).pause.begin(),
            Reason::Scattered(file) => with_blocks(file, |blocks| blocks.pause.begin()),
        }
    }

    fn withdraw(&self, prefetch: &Prefetch, how: fn(&mut DirPredictor, usize, u64)) {
        if let Reason::Neighbour { dir, index, aim, .. } = &prefetch.reason {
            let edit = |dir_predictor: &mut DirPredictor| how(dir_predictor, *index, prefetch.item.file.size);
            self.predictor(*aim).with_dir_predictor(dir, *index, edit);
        }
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
