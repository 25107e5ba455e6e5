//! The cache of segments (256 KiB pieces of files). It consists of an optional memory tier above
//! any number of disk tiers, and is keyed by [`SegmentKey`].
//!
//! The data under a key never changes and may be evicted at any time, so the store has to guarantee
//! integrity but not freshness. Each granule (16 KiB of a segment) has a CRC-32C, computed when the
//! data arrived from the origin.
//!
//! The service and the fetcher call this module. Lookups are synchronous and only access in-memory
//! tables, whereas [`Store::insert`] and [`Segment::read`] do file I/O.
//!
//! Segments move between the tiers as follows:
//! - A fetched segment goes to memory. If the disk's policy admits it, a background writer
//!   soon copies it to disk, so that the cache is still warm after a crash.
//! - The memory tier does not evict segments that are waiting to be copied. When only those and hot
//!   segments are left, new segments go straight to disk.
//! - A second hit on disk promotes a segment to memory, if the memory tier's policy admits it.
//!
//! A failed or full disk causes cache misses, never errors for the caller.

mod admin;
mod append;
mod assembly;
mod backing;
#[cfg(test)]
mod backing_tests;
#[cfg(test)]
mod classes;
mod counters;
mod encryption;
mod index;
mod mapping;
mod moving;
mod policy;
mod recover;
#[cfg(test)]
mod restart;
mod segment;
mod sharing;
mod slab;
mod stats;
#[cfg(test)]
mod suite;
mod table;
#[cfg(test)]
mod tiering;
mod whole;
mod writer;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use efc_common::block::SEGMENT_BYTES;
use efc_common::id::SegmentKey;
use efc_common::policy::PinMark;
use efc_common::units::show_bytes;
use efc_common::{Error, Kind, Result};

pub use assembly::Assembly;
pub use policy::{CopyTerms, Policy, ShareTerms};
pub use segment::{Segment, Tier};
pub use stats::{SegmentInfo, StoreStats, TierStats};

use counters::{Counters, Removal};
use efc_trust::at_rest::Secret;
use encryption::Secrets;
use segment::SlabEntry;
use slab::{Fetched, PutRequest, Slab, well_formed};
use writer::Writer;

/// The minimum quota of a tier. It covers a few segments, the index, and removed entries that are
/// still being read.
pub const QUOTA_BYTES_MIN: u64 = 4 << 20;

/// Runs `work` on a blocking thread. Use this for store operations that may wait for file I/O.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(|e| Error::new(Kind::Io, "cache task failed").caused_by(e))
}

/// The configuration of the memory tier.
#[derive(Debug, Clone)]
pub struct MemoryTier {
    /// The hard limit on the tier's size.
    pub quota_bytes: u64,
    /// A directory on tmpfs, whose contents survive a worker restart. If `None`, the tier uses
    /// unnamed files and always starts empty.
    pub path: Option<PathBuf>,
}

/// The configuration of one disk tier.
#[derive(Debug, Clone)]
pub struct DiskTier {
    /// A directory dedicated to this tier. It is created if missing.
    pub path: PathBuf,
    /// The hard limit on the tier's size, including its index.
    pub quota_bytes: u64,
}

/// The configuration of a [`Store`].
#[derive(Debug, Clone, Default)]
pub struct StoreConfig {
    /// The memory tier, if any.
    pub memory: Option<MemoryTier>,
    /// The disk tiers. Each one evicts and fails independently.
    pub disks: Vec<DiskTier>,
    /// The eviction policy used by every tier.
    pub policy: Policy,
    /// Whether to encrypt the disk tiers. If set, nothing is written to them until
    /// [`Store::set_secrets`] is called.
    pub encrypt: bool,
}

/// Options for storing a segment.
#[derive(Debug, Clone, Copy, Default)]
pub struct InsertOptions {
    /// Whether the segment is exempt from eviction and expiry.
    pub pinned: bool,
    /// Which pin holds it then.
    pub mark: PinMark,
    /// How long the entry lives after it is stored. If `None`, it never expires.
    pub ttl: Option<Duration>,
    /// The id of the dataset whose secret encrypts the segment on disk, or 0 for no dataset.
    pub dataset: u64,
    /// Identifies the segments that [`Store::remove_labelled`] removes together, or is 0.
    pub label: u64,
    /// Whether the object's stored mode is known to let everybody read it.
    pub is_public: bool,
    /// Whether a warm-up asked for the segment, so that the eviction policy must admit it.
    pub warmed: bool,
    /// Whether no reader has asked for the segment yet.
    pub prefetched: bool,
    /// Set if another worker owns the segment, so that it may only use spare room.
    pub copy: Option<CopyTerms>,
}

/// The result of an insert.
#[derive(Debug, Clone)]
pub enum Inserted {
    /// The segment was stored, or was already present.
    Stored(Segment),
    /// The segment was not stored, so the caller must serve its own copy. The store has already
    /// counted this in its metrics.
    Bypassed(BypassReason),
}

/// Why a segment was not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum BypassReason {
    /// No space can be freed, because all candidates are pinned, being read or not yet on disk.
    Busy,
    /// The eviction policy prefers the existing entries.
    NotAdmitted,
    /// The file system failed.
    IoError,
    /// The tier was disabled after I/O errors.
    Ejected,
    /// The disks cannot keep up with the writes.
    DiskQueue,
    /// The disks are encrypted, and the dataset's secret is unknown.
    NoSecret,
    /// The segment is empty, is too large, or has the wrong number of checksums.
    Malformed,
}

impl BypassReason {
    /// Returns the metric label for this reason.
    pub fn label(self) -> &'static str {
        match self {
            BypassReason::Busy => "busy",
            BypassReason::NotAdmitted => "not_admitted",
            BypassReason::IoError => "io_error",
            BypassReason::Ejected => "ejected",
            BypassReason::DiskQueue => "disk_queue",
            BypassReason::NoSecret => "no_secret",
            BypassReason::Malformed => "malformed",
        }
    }
}

/// A monotonic millisecond clock that starts at the Unix time when the store was opened.
pub(crate) struct Clock {
    start: Instant,
    start_unix_ms: u64,
    /// An offset that lets tests advance the clock.
    ahead_ms: AtomicU64,
}

impl Clock {
    fn new() -> Self {
        let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Clock { start: Instant::now(), start_unix_ms: unix.as_millis() as u64, ahead_ms: AtomicU64::new(0) }
    }

    fn now_ms(&self) -> u64 {
        self.start_unix_ms + self.start.elapsed().as_millis() as u64 + self.ahead_ms.load(Relaxed)
    }

    fn now_s(&self) -> u32 {
        (self.now_ms() / 1000) as u32
    }
}

/// The state shared between the [`Store`] and its background writer.
struct Tiers {
    memory: Option<Arc<Slab>>,
    disks: Vec<Arc<Slab>>,
    /// The quotas of `disks`, used as weights when assigning keys to disks.
    weights: Vec<u64>,
    clock: Arc<Clock>,
    counters: Arc<Counters>,
    /// The dataset secrets, or `None` if encryption is off.
    secrets: Option<Arc<Secrets>>,
}

/// The cache of one worker.
pub struct Store {
    tiers: Arc<Tiers>,
    writer: Writer,
}

impl Store {
    /// Opens the tiers and recovers the segments stored on disk or tmpfs. A disk that is faulty,
    /// full or read-only is disabled and does not cause an error.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] for an invalid configuration and [`Kind::Busy`] if another process
    /// uses a directory. Also fails if a directory cannot be created or opened.
    pub fn open(config: StoreConfig) -> Result<Arc<Store>> {
        if config.memory.is_none() && config.disks.is_empty() {
            return Err(Error::new(Kind::Invalid, "the cache has no tier; give it a memory quota or a disk directory"));
        }
        let clock = Arc::new(Clock::new());
        let counters = Arc::new(Counters::new());
        let secrets = config.encrypt.then(Arc::<Secrets>::default);
        let opener = recover::Opener {
            policy: config.policy,
            clock: clock.clone(),
            counters: counters.clone(),
            secrets: secrets.clone(),
        };
        let memory = config.memory.as_ref().map(|m| opener.memory(m)).transpose()?;
        let mut disks = Vec::new();
        for (i, d) in config.disks.iter().enumerate() {
            disks.push(opener.disk(d, i as u16)?);
        }
        let weights = config.disks.iter().map(|d| d.quota_bytes).collect();
        let tiers = Arc::new(Tiers { memory, disks, weights, clock, counters, secrets });
        let writer = Writer::start(tiers.clone())?;
        if !config.encrypt {
            writer.offer_recovered();
        }
        Ok(Arc::new(Store { tiers, writer }))
    }

    /// Changes the memory and disk quotas, in bytes. `None` leaves a quota unchanged. May block
    /// while it evicts excess data.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] and changes nothing if the tier does not exist, if a quota is too
    /// small, or if a disk quota is given for a store with several disks.
    pub fn resize(&self, memory: Option<u64>, disk: Option<u64>) -> Result<()> {
        let none = |what: &str| Error::new(Kind::Invalid, format!("the worker has no {what} to resize"));
        let mut all = Vec::new();
        if let Some(quota) = memory {
            check_quota("memory", quota)?;
            all.push((self.tiers.memory.as_ref().ok_or_else(|| none("memory tier"))?, quota));
        }
        if let Some(quota) = disk {
            check_quota("disk", quota)?;
            let [tier] = &self.tiers.disks[..] else { return Err(none("single disk")) };
            all.push((tier, quota));
        }
        for (tier, quota) in all {
            tier.resize(quota);
        }
        Ok(())
    }

    /// Returns whether the store encrypts its disks and therefore needs [`Store::set_secrets`].
    pub fn encrypts(&self) -> bool {
        self.tiers.secrets.is_some()
    }

    /// Returns `true` if the dataset's secret is known or encryption is off.
    pub fn has_secret(&self, dataset: u64) -> bool {
        self.tiers.secrets.as_ref().is_none_or(|s| s.id_for(dataset) != 0)
    }

    /// Replaces all secrets with the given pairs of dataset id and secret. Returns `true` if the
    /// caller should now run [`Store::remove_deleted`].
    pub fn set_secrets(&self, all: Vec<(u64, Secret)>) -> bool {
        let Some(secrets) = &self.tiers.secrets else { return false };
        let has_deleted = secrets.replace(all);
        self.writer.offer_recovered();
        has_deleted
    }

    /// Removes all segments whose dataset secret no longer exists, including pinned ones. Blocks
    /// while it frees each segment's space by punching a hole in the tier's file.
    pub fn remove_deleted(&self) {
        let Some(secrets) = &self.tiers.secrets else { return };
        // This also removes segments that were cached before their secret was known, because
        // nothing links them to a dataset.
        let is_deleted = |e: &SlabEntry| !secrets.has(e.secret);
        let gone: u64 = self.tiers.all().map(|slab| slab.evict(is_deleted)).sum();
        if gone > 0 {
            tracing::info!(segments = gone, "removed the cached data of deleted datasets");
        }
    }

    /// Looks up a segment without doing I/O, and counts a hit or miss in
    /// `efc_cache_requests_total`. A repeated disk hit promotes the segment to memory in the
    /// background.
    pub fn get(&self, key: &SegmentKey) -> Option<Segment> {
        self.look_up(key, true)
    }

    /// Like [`Store::get`], for a segment that another worker owns. A miss is not counted.
    pub fn get_copy(&self, key: &SegmentKey) -> Option<Segment> {
        self.contains(key).then(|| self.look_up(key, false))?
    }

    fn look_up(&self, key: &SegmentKey, as_owner: bool) -> Option<Segment> {
        let t = &*self.tiers;
        if let Some(memory) = &t.memory {
            let found = memory.get(key, as_owner);
            t.counters.looked_up(Tier::Memory, found.is_some());
            if let Some((entry, counted)) = found {
                if counted {
                    entry.count_hit();
                    t.hit_on_disks(key, as_owner);
                }
                return Some(Segment { entry });
            }
        }
        if !t.disks.is_empty() {
            let found = t.disks.iter().find_map(|d| d.get(key, as_owner));
            t.counters.looked_up(Tier::Disk(0), found.is_some());
            if let Some((entry, counted)) = found {
                if counted && let Some(memory) = &t.memory {
                    memory.seen(&entry);
                }
                if entry.count_hit() > 0 {
                    self.writer.promote(&entry);
                }
                return Some(Segment { entry });
            }
        }
        t.counters.missed();
        None
    }

    /// Returns whether the slowest tier for `key` could store `bytes` more and still have an eighth
    /// free. Pending copies from memory count as stored. Prefetching leaves this margin for data
    /// that clients request. The limit of the share that has `label` applies too.
    pub fn has_space(&self, key: &SegmentKey, label: u64, bytes: u64) -> bool {
        let last = self.tiers.slowest_for(key);
        let bytes = bytes + self.writer.backlog_bytes() / self.tiers.disks.len().max(1) as u64;
        last.map(|tier| tier.space_for(label)).is_some_and(|space| bytes + space.total_bytes / 8 <= space.free_bytes)
    }

    /// Returns whether `key` with this `label` would replace a segment of the slowest tier that
    /// nobody reads any more, and that is not `awaited`. The `bytes` in flight must not exceed
    /// [`Store::replaceable_bytes`].
    pub fn has_abandoned(
        &self,
        key: &SegmentKey,
        label: u64,
        bytes: u64,
        awaited: impl Fn(&SegmentKey) -> bool,
    ) -> bool {
        bytes <= self.replaceable_bytes(key, label)
            && self.tiers.slowest_for(key).is_some_and(|tier| tier.has_abandoned(key, label, awaited))
    }

    /// Returns how many bytes may be on their way to replace abandoned segments. One segment says
    /// little about the next, so that is only an eighth of the slowest tier.
    pub fn replaceable_bytes(&self, key: &SegmentKey, label: u64) -> u64 {
        self.tiers.slowest_for(key).map_or(0, |tier| tier.space_for(label).total_bytes / 8)
    }

    /// Returns how many threads should write to the memory tier at once. Half of the cores stay for
    /// the readers.
    pub fn memory_writers(&self) -> usize {
        let has_whole_files = self.tiers.memory.as_ref().is_some_and(|tier| tier.storage().folios.is_some());
        if has_whole_files { (efc_common::host::cores() / 2).clamp(1, efc_proto::shared::WHOLE_FILES) } else { 1 }
    }

    /// Returns whether the memory tier could store `bytes` more without evicting anything.
    fn has_memory(&self, bytes: u64) -> bool {
        self.tiers.memory.as_ref().is_some_and(|tier| bytes <= tier.space().free_bytes)
    }

    /// Returns whether any tier contains `key`, without counting a hit or miss.
    pub fn contains(&self, key: &SegmentKey) -> bool {
        self.tiers.all().any(|s| s.peek(key).is_some())
    }

    /// Stores the concatenation of `pieces` as one segment. `sums` holds one CRC-32C per granule
    /// and is not verified here.
    ///
    /// May block on a disk write. A segment that cannot be stored is counted and reported as
    /// bypassed.
    pub fn insert(&self, key: SegmentKey, pieces: &[Bytes], sums: &[u32], options: InsertOptions) -> Inserted {
        match self.insert_memory(key, pieces, sums, options) {
            Some(inserted) => inserted,
            None => self.insert_disk(key, pieces, sums, options),
        }
    }

    /// Runs the part of [`Store::insert`] that never waits for a disk. Returns `None` if the caller
    /// should continue with [`Store::insert_disk`].
    pub fn insert_memory(
        &self,
        key: SegmentKey,
        pieces: &[Bytes],
        sums: &[u32],
        options: InsertOptions,
    ) -> Option<Inserted> {
        let t = &*self.tiers;
        let disk = t.disk_for(&key).is_some();
        let slices: Vec<&[u8]> = pieces.iter().map(|p| &p[..]).collect();
        let put = match (&t.memory, self.request(key, &slices, sums, options)) {
            (_, Err(reason)) => Err(reason),
            // A warm-up waits for the disk, so that it knows the outcome. It only uses free memory.
            (Some(memory), Ok(request)) if disk && options.warmed && !options.pinned => {
                if self.has_memory(request.len.into()) {
                    let _ = self.put_memory(memory, &PutRequest { warmed: false, ..request });
                }
                return None;
            }
            // Pinned data might not fit in memory, so it goes to disk if there is one.
            (Some(memory), Ok(request)) if !(disk && options.pinned) => self.put_memory(memory, &request),
            (None, Ok(_)) if !disk => Err(BypassReason::Ejected),
            _ => return None,
        };
        match put {
            Err(reason) if disk && reason != BypassReason::Malformed => None,
            put => Some(self.inserted(put)),
        }
    }

    /// Writes a segment directly to disk, blocking the caller. A pinned or warmed segment falls
    /// back to memory if the disk does not accept it.
    pub fn insert_disk(&self, key: SegmentKey, pieces: &[Bytes], sums: &[u32], options: InsertOptions) -> Inserted {
        let t = &*self.tiers;
        let slices: Vec<&[u8]> = pieces.iter().map(|p| &p[..]).collect();
        let put = self.request(key, &slices, sums, options).and_then(|request| {
            let disk = t.disk_for(&key).ok_or(BypassReason::Ejected);
            let put = disk.and_then(|d| d.put(&PutRequest { trial: false, ..request }, &|_| true));
            match (put, &t.memory) {
                (Err(_), Some(memory)) if options.pinned || options.warmed => self.put_memory(memory, &request),
                (put, _) => put,
            }
        });
        self.inserted(put)
    }

    /// Counts a segment that was not stored because the disks cannot keep up.
    pub fn count_disk_backlog(&self) {
        self.tiers.counters.bypassed(BypassReason::DiskQueue);
    }

    fn request<'a>(
        &self,
        key: SegmentKey,
        pieces: &'a [&'a [u8]],
        sums: &'a [u32],
        options: InsertOptions,
    ) -> std::result::Result<PutRequest<'a>, BypassReason> {
        let len = well_formed(pieces, sums).ok_or(BypassReason::Malformed)?;
        let now_ms = self.tiers.clock.now_ms();
        let expires_ms = options.ttl.map_or(0, |ttl| now_ms.saturating_add(ttl.as_millis() as u64).max(1));
        let secret = self.tiers.secrets.as_ref().map_or(0, |s| s.id_for(options.dataset));
        Ok(PutRequest {
            key,
            pieces,
            len,
            sums,
            pin: options.pinned.then_some(options.mark),
            expires_ms,
            secret,
            label: options.label,
            is_public: options.is_public,
            warmed: options.warmed,
            prefetched: options.prefetched,
            hits: 0,
            trial: true,
            spares_hot: false,
            copy: options.copy,
            admitted: false,
        })
    }

    /// Stores a segment in memory and queues it to be copied to disk.
    ///
    /// Entries that are waiting for that copy are not evicted unless the disks hang. If the tier
    /// holds only those and hot entries, this call fails and the caller writes to disk itself. Slow
    /// disks therefore throttle fetches instead of losing fetched data.
    fn put_memory(&self, memory: &Slab, request: &PutRequest<'_>) -> std::result::Result<Arc<SlabEntry>, BypassReason> {
        let copies = self.writer.is_copying();
        let can_evict = |e: &SlabEntry| !copies || e.copy_resolved.load(Relaxed);
        let has_secret = self.tiers.secrets.as_ref().is_none_or(|secrets| secrets.has(request.secret));
        let spares_hot = copies && has_secret && request.pin.is_none() && self.writer.backlog_bytes() > 0;
        let entry = memory.put(&PutRequest { spares_hot, ..*request }, &can_evict)?;
        self.writer.offer(&entry, if request.prefetched { Fetched::ByPrefetch } else { Fetched::OnDemand });
        Ok(entry)
    }

    fn inserted(&self, put: std::result::Result<Arc<SlabEntry>, BypassReason>) -> Inserted {
        match put {
            Ok(entry) => Inserted::Stored(Segment { entry }),
            Err(reason) => {
                self.tiers.counters.bypassed(reason);
                Inserted::Bypassed(reason)
            }
        }
    }

    /// Blocks until the background writer is idle. Call this before exiting, so that the next
    /// process starts with a warm cache.
    pub fn flush(&self) {
        self.writer.flush();
    }

    /// Drops this reference, and waits until all other users have dropped theirs. The directories
    /// are then unlocked.
    pub(crate) async fn release(self: Arc<Self>) {
        let tiers: Vec<_> = self.tiers.all().map(|tier| tier.alive.subscribe()).collect();
        drop(self);
        for mut tier in tiers {
            while tier.changed().await.is_ok() {}
        }
    }
}

impl Tiers {
    /// Returns all tiers, starting with the memory tier.
    fn all(&self) -> impl Iterator<Item = &Arc<Slab>> {
        self.memory.iter().chain(&self.disks)
    }

    /// Reports a hit in memory to the disks, which would otherwise evict the hottest data first.
    fn hit_on_disks(&self, key: &SegmentKey, as_owner: bool) {
        self.disks.iter().find_map(|disk| disk.get(key, as_owner));
    }

    fn slowest_for(&self, key: &SegmentKey) -> Option<&Arc<Slab>> {
        self.disk_for(key).or(self.memory.as_ref())
    }

    /// Chooses the disk for a new key by weighted rendezvous hashing over the healthy disks. When a
    /// disk fails, only its own keys move.
    fn disk_for(&self, key: &SegmentKey) -> Option<&Arc<Slab>> {
        let hash = table::key_hash(key) as u64;
        let score = |i: usize| {
            let mixed = (hash ^ (i as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let unit = ((mixed >> 11) as f64 + 1.0) / (1u64 << 53) as f64;
            -(self.weights[i] as f64) / unit.ln()
        };
        let usable = self.disks.iter().enumerate().filter(|(_, d)| !d.ejected());
        usable.max_by(|(a, _), (b, _)| score(*a).total_cmp(&score(*b))).map(|(_, d)| d)
    }
}

/// Rejects a quota that is too small to hold a few segments.
fn check_quota(name: &str, quota: u64) -> Result<()> {
    if quota < QUOTA_BYTES_MIN {
        return Err(Error::new(
            Kind::Invalid,
            format!(
                "cache quota of {} for {name} is too small; give it at least {}",
                show_bytes(quota),
                show_bytes(QUOTA_BYTES_MIN)
            ),
        ));
    }
    const { assert!(QUOTA_BYTES_MIN >= 8 * SEGMENT_BYTES as u64) };
    Ok(())
}
