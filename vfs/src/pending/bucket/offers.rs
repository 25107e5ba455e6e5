//! Gives the workers what this mount has stored, so that its readers cause no request to the store
//! (decision 0041).
//!
//! No save waits for this. The offer of a large file begins only after the save has ended, and
//! under the name that the file has by then. The data comes from `written`. After a later rename,
//! it comes from what the workers have cached under the former name.
//!
//! Nothing depends on the outcome, so the first refusal or failure ends an offer.

use super::file::{Base, join};
use super::space::StagingSpace;
use super::staging::release_file;
use super::written::{Written, WrittenFiles};
use crate::pending::staged_file::StagedFile;
use bytes::Bytes;
use efc_backend::objects::{MARK, Metadata, UploadedPart, mark_of};
use efc_client::peers::{FileRef, Peers, ReadFlags, concat};
use efc_common::block::{BLOCK_BYTES, segment_range, segments};
use efc_common::node::Node;
use efc_common::order::Class;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result};
use efc_proto::data::Part;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::future::{pending, ready};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

/// How long after its last commit a save counts as ended. Programs rename their files by then.
const SAVE_GAP: Duration = Duration::from_secs(1);
/// How long an offer waits for the end of a save at most.
const PATIENCE: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(100);
/// How long a rename waits for the workers.
const CONSENT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the mount offers nothing after a worker has timed out, or could not verify the data
/// against the object's ETag.
const PAUSE: Duration = Duration::from_secs(30);
/// How long an exit waits for the remaining offers.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Further files are not offered.
const OFFERS_MAX: usize = 4096;
/// Each staging file takes a descriptor. Offers stop waiting once half of these are in use.
const HELD_FILES_MAX: usize = 128;
const CONCURRENT_SMALL_FILES: usize = 16;
const CONCURRENT_LARGE_FILES: usize = 2;
/// A renamed file counts as uncached once this many blocks in a row are.
const MISSES_MAX: u32 = 8;

/// What shows a worker on another host that this mount has uploaded an object, and which bytes.
#[derive(Default, Clone)]
pub(super) struct Proof {
    /// Its hash ends the object's write mark.
    pub(super) secret: [u8; 16],
    pub(super) parts: Vec<Part>,
}

impl Proof {
    /// Returns a new proof, and `metadata` with the write mark that it needs.
    pub(super) fn for_object(metadata: &Metadata) -> (Proof, Metadata) {
        let secret = rand::random::<[u8; 16]>();
        let mut marked = metadata.clone();
        let mark = match marked.other.get(MARK) {
            Some(fields) => format!("{fields}-{}", mark_of(&secret)),
            None => mark_of(&secret),
        };
        marked.other.insert(MARK.into(), mark);
        (Proof { secret, parts: Vec::new() }, marked)
    }
}

/// Describes the parts of an upload to the workers, from their `ranges` and their receipts.
pub(super) fn describe(ranges: impl Iterator<Item = (u32, Range<u64>)>, receipts: &[UploadedPart]) -> Vec<Part> {
    let mut parts = Vec::new();
    for ((_, range), receipt) in ranges.zip(receipts) {
        parts.push(Part { bytes: range.end - range.start, etag: receipt.etag.clone().into() });
    }
    parts
}

#[derive(Default)]
struct HeldTotals {
    files: AtomicUsize,
    bytes: AtomicU64,
}

/// Keeps the staging file of a stored object for its offer. No quota counts it any more.
pub(super) struct HeldFile {
    file: Option<Arc<StagedFile>>,
    bytes: u64,
    totals: Arc<HeldTotals>,
}

impl Drop for HeldFile {
    fn drop(&mut self) {
        if let Some(file) = self.file.take() {
            release_file(file);
        }
        self.totals.files.fetch_sub(1, Relaxed);
        self.totals.bytes.fetch_sub(self.bytes, Relaxed);
    }
}

/// One object that the workers are going to get.
struct Offer {
    node: Node,
    proof: Proof,
    held: Option<Arc<HeldFile>>,
    /// An object with the same content, which the workers may have cached.
    original: Option<Node>,
    cancelled: Notify,
}

/// Sends one mount's stored files to the workers' caches.
pub(super) struct Offers {
    peers: OnceLock<Peers>,
    written: Arc<WrittenFiles>,
    space: Arc<StagingSpace>,
    tasks: TaskGroup,
    /// The unfinished offers by their keys.
    open: Mutex<HashMap<Bytes, Arc<Offer>>>,
    held: Arc<HeldTotals>,
    small_files: Semaphore,
    large_files: Semaphore,
    /// When the last large file was stored, or a part of one was sent.
    last_save: Mutex<Instant>,
    paused_until: Mutex<Instant>,
    is_exiting: watch::Sender<bool>,
}

impl Offers {
    pub(super) fn new(written: Arc<WrittenFiles>, space: Arc<StagingSpace>, tasks: TaskGroup) -> Offers {
        Offers {
            peers: OnceLock::new(),
            written,
            space,
            tasks,
            open: Mutex::default(),
            held: Arc::default(),
            small_files: Semaphore::new(CONCURRENT_SMALL_FILES),
            large_files: Semaphore::new(CONCURRENT_LARGE_FILES),
            last_save: Instant::now().into(),
            paused_until: Instant::now().into(),
            is_exiting: watch::Sender::new(false),
        }
    }

    /// Names the workers. Nothing is offered before.
    pub(super) fn start(&self, peers: Peers) {
        _ = self.peers.set(peers);
    }

    /// Keeps a staging `file` of `bytes` for [`Offers::stored`], unless too many are kept.
    pub(super) fn hold(&self, file: Arc<StagedFile>, bytes: u64) -> Option<HeldFile> {
        let others = self.held.files.fetch_add(1, Relaxed);
        self.held.bytes.fetch_add(bytes, Relaxed);
        let held = HeldFile { file: Some(file), bytes, totals: self.held.clone() };
        (others < HELD_FILES_MAX).then_some(held)
    }

    /// Offers what `written` has of the new object `node`. A log will soon have another version.
    pub(super) fn stored(self: &Arc<Self>, node: &Node, proof: Proof, held: Option<HeldFile>, is_log: bool) {
        let offer =
            Offer { node: node.clone(), proof, held: held.map(Arc::new), original: None, cancelled: Notify::new() };
        self.begin(offer, is_log);
    }

    /// Makes sure that the workers will still give out what they have of `original` once a rename
    /// has deleted it. They need the store's consent, which they can get only while it exists.
    pub(super) async fn prepare_rename(&self, original: &Node) {
        let Some(peers) = self.peers.get() else { return };
        if Class::of_file(original.attr.size) != Class::Large || self.staged(original).is_some() {
            return;
        }
        let file = FileRef::new(peers.source(), original.clone());
        if let Ok(read) = peers.read(&file, 0..1, ReadFlags { cached_only: true }) {
            _ = timeout(CONSENT_TIMEOUT, Box::pin(read.collect())).await;
        }
    }

    /// Lets the data of `original` follow to `copy`, which the store has made from it.
    pub(super) fn copied(self: &Arc<Self>, original: &Base, copy: &Node, mut proof: Proof) {
        // Some stores give a copy the ETag that the original's parts have made.
        if let Some(written) = self.written.get(&original.locator, &copy.version) {
            proof.parts = written.parts.clone();
        }
        self.written.copied(original, copy, proof.parts.clone());
        let is_same_object = original.locator == copy.locator && original.version == copy.version;
        if is_same_object && !self.open.lock().contains_key(&copy.locator) {
            return;
        }
        let unfinished = self.cancel(&original.locator).filter(|offer| offer.node.version == original.version);
        let held = unfinished.as_ref().and_then(|offer| offer.held.clone());
        let cached = unfinished.and_then(|offer| offer.original.clone()).unwrap_or_else(|| Node {
            locator: original.locator.clone(),
            version: original.version.clone(),
            attr: copy.attr.clone(),
        });
        self.begin(Offer { node: copy.clone(), proof, held, original: Some(cached), cancelled: Notify::new() }, false);
    }

    /// Forgets the content of a key that has been removed.
    pub(super) fn removed(&self, locator: &Bytes) {
        self.cancel(locator);
        self.written.forget(locator);
    }

    /// Gives up the offers that keep staging files, because a write needs their space. Returns
    /// whether any space has been freed.
    pub(super) async fn release_files(&self) -> bool {
        let before = self.held.bytes.load(Relaxed);
        for (_, offer) in self.open.lock().extract_if(|_, offer| offer.held.is_some()) {
            offer.cancelled.notify_one();
        }
        let released = async {
            while self.held.bytes.load(Relaxed) > 0 {
                sleep(POLL / 100).await;
            }
        };
        _ = timeout(SAVE_GAP, released).await;
        self.held.bytes.load(Relaxed) < before
    }

    /// Sends the remaining offers at once, and waits briefly for them.
    pub(super) async fn finish(&self) {
        self.is_exiting.send_replace(true);
        let ended = async {
            while !self.open.lock().is_empty() {
                sleep(POLL / 10).await;
            }
        };
        _ = timeout(EXIT_TIMEOUT, ended).await;
    }

    fn cancel(&self, locator: &Bytes) -> Option<Arc<Offer>> {
        self.open.lock().remove(locator).inspect(|offer| offer.cancelled.notify_one())
    }

    fn begin(self: &Arc<Self>, offer: Offer, is_log: bool) {
        self.cancel(&offer.node.locator);
        let Some(peers) = self.peers.get().cloned() else { return };
        let is_large = Class::of_file(offer.node.attr.size) == Class::Large;
        if is_large && !is_log {
            self.note_save();
        }
        let offer = Arc::new(offer);
        {
            let mut open = self.open.lock();
            if offer.node.attr.size == 0 || open.len() >= OFFERS_MAX {
                return;
            }
            open.insert(offer.node.locator.clone(), offer.clone());
        }
        let offers = self.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                biased;
                () = offer.cancelled.notified() => {}
                () = offers.until_space_is_needed(&offer) => {}
                () = offers.send_in_turn(&peers, &offer, is_large, is_log) => {}
            }
            let mut open = offers.open.lock();
            if open.get(&offer.node.locator).is_some_and(|latest| Arc::ptr_eq(latest, &offer)) {
                open.remove(&offer.node.locator);
            }
        });
    }

    /// Returns once the offer's staging file must give way to new writes.
    async fn until_space_is_needed(&self, offer: &Offer) {
        if offer.held.is_none() {
            return pending().await;
        }
        while self.space.free_bytes() >= self.held.bytes.load(Relaxed) && !self.space.is_disk_full() {
            sleep(POLL).await;
        }
    }

    /// Records that a save is going on. A slow writer has no part in flight for most of the time.
    pub(super) fn note_save(&self) {
        *self.last_save.lock() = Instant::now();
    }

    /// Returns whether offers should leave the CPU and the network to a save.
    fn yields_to_save(&self) -> bool {
        let is_saving = self.space.is_uploading() || self.last_save.lock().elapsed() < SAVE_GAP;
        is_saving && self.held.files.load(Relaxed) < HELD_FILES_MAX / 2
    }

    async fn send_in_turn(&self, peers: &Peers, offer: &Offer, is_large: bool, is_log: bool) {
        let begun = Instant::now();
        let mut is_exiting = self.is_exiting.subscribe();
        if is_log {
            _ = timeout(SAVE_GAP, is_exiting.wait_for(|is_exiting| *is_exiting)).await;
        }
        // The semaphores are never closed.
        let _turn = if is_large { &self.large_files } else { &self.small_files }.acquire().await;
        while is_large && self.yields_to_save() && begun.elapsed() < PATIENCE && !*is_exiting.borrow() {
            sleep(POLL).await;
        }
        if Instant::now() < *self.paused_until.lock() {
            return;
        }
        if let Err(e) = Box::pin(self.send(peers, offer)).await {
            tracing::debug!(key = %offer.node.locator.escape_ascii(), error = %e, "an upload did not go into the cache");
            // Nobody may know the parts behind a copy's ETag, which says nothing about new uploads.
            if e.is(Kind::Timeout) || e.is(Kind::Unsupported) && offer.original.is_none() {
                *self.paused_until.lock() = Instant::now() + PAUSE;
            }
        }
    }

    /// Returns what `written` knows of `node`, if that includes some of its bytes.
    fn staged(&self, node: &Node) -> Option<Arc<Written>> {
        self.written.get(&node.locator, &node.version).filter(|written| !written.staged().is_empty())
    }

    async fn send(&self, peers: &Peers, offer: &Offer) -> Result<()> {
        let file = FileRef::new(peers.source(), offer.node.clone());
        if offer.node.attr.is_public() {
            peers.set_public(file.content);
        }
        match (self.staged(&offer.node), &offer.original) {
            (Some(written), _) => send_written(peers, &file, &offer.proof, &written).await,
            (None, Some(original)) => {
                let original = FileRef::new(peers.source(), original.clone());
                send_cached(peers, &file, &offer.proof, &original).await
            }
            (None, None) => Ok(()),
        }
    }
}

/// Sends the segments that lie within the staged ranges.
async fn send_written(peers: &Peers, file: &FileRef, proof: &Proof, written: &Written) -> Result<()> {
    let mut indexes = Vec::new();
    for staged in written.staged() {
        for index in segments(staged.clone()) {
            let segment = segment_range(file.size, index);
            if staged.start <= segment.start && segment.end <= staged.end {
                indexes.push(index);
            }
        }
    }
    let gone = |_| ready(Err(Error::new(Kind::NotFound, "the staged data is gone")));
    let read = |range| async move { written.read(range, gone).await.map(join) };
    peers.offer(file, (&proof.secret, &proof.parts), indexes, read).await
}

/// Sends the blocks that the workers have cached of `original`.
async fn send_cached(peers: &Peers, file: &FileRef, proof: &Proof, original: &FileRef) -> Result<()> {
    let mut misses = 0;
    for start in (0..file.size).step_by(BLOCK_BYTES as usize) {
        let block = start..file.size.min(start + u64::from(BLOCK_BYTES));
        let data = match peers.read(original, block.clone(), ReadFlags { cached_only: true })?.collect().await {
            Ok(chunks) => concat(&chunks),
            Err(e) if e.is(Kind::NotFound) && misses + 1 < MISSES_MAX => {
                misses += 1;
                continue;
            }
            Err(e) => return Err(e),
        };
        misses = 0;
        let read =
            |range: Range<u64>| ready(Ok(data.slice((range.start - start) as usize..(range.end - start) as usize)));
        peers.offer(file, (&proof.secret, &proof.parts), segments(block).collect(), read).await?;
    }
    Ok(())
}
