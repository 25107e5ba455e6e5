//! Moves the segments of a file version into a [backing file](super::backing), and hands that out.
//!
//! An assembly fetches nothing, and needs little more space than the segments had. Each segment
//! stays readable throughout. An assembly that is dropped halfway can be resumed.

use super::backing::{BackingFile, twin};
use super::segment::SlabEntry;
use super::slab::{PutRequest, Slab};
use super::{BypassReason, CopyTerms, Segment, Store, Tier, Tiers};
use efc_common::block::{BLOCK_BYTES, SEGMENT_BYTES, segments};
use efc_common::id::{ContentId, SegmentKey};
use efc_common::{Error, Kind, Result};
use efc_proto::data::Backing;
use rustix::process::{Resource, getrlimit};
use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// A step writes a whole block at once, which gives the file large folios.
const STEP_SEGMENTS: usize = (BLOCK_BYTES / SEGMENT_BYTES) as usize;
/// How long a warm-up waits for space that readers hold.
const ROOM_TIMEOUT: Duration = Duration::from_secs(5);
const ROOM_POLL: Duration = Duration::from_millis(20);

/// The work that a backing file still needs. Only one may exist for a file at a time.
pub struct Assembly {
    tiers: Arc<Tiers>,
    slab: Arc<Slab>,
    file: Arc<BackingFile>,
    /// The segments that a previous process has put in the file.
    unverified: Vec<Segment>,
    /// The segments that the file lacks, in order. These guards keep them from being evicted.
    missing: VecDeque<Segment>,
    has_copies: bool,
    is_warmed: bool,
    is_ready: bool,
}

impl Tiers {
    fn backing(&self, content: ContentId) -> Option<(&Arc<Slab>, Arc<BackingFile>, bool)> {
        self.all().find_map(|tier| tier.backing(content).map(|(file, is_ready)| (tier, file, is_ready)))
    }

    /// Returns the segment in the slowest tier. One that only the memory tier has may be on trial
    /// there, and must not get past the disk's policy this way.
    fn admitted(&self, key: &SegmentKey) -> Option<Arc<SlabEntry>> {
        match self.disk_for(key) {
            Some(_) => self.disks.iter().find_map(|disk| disk.peek(key)),
            None => self.memory.as_ref()?.peek(key),
        }
    }

    /// Returns the tier for a new backing file of `size` bytes with these segments. Those from
    /// other disks must fit in its free space, unless they `may_evict`.
    fn tier_for(&self, segments: &[Arc<SlabEntry>], size: u64, may_evict: bool) -> Option<&Arc<Slab>> {
        let slowest = self.slowest_for(&segments.first()?.key)?.tier();
        let room = |tier: &Arc<Slab>| {
            let own = segments.iter().filter(|entry| entry.storage().tier == tier.tier());
            tier.space().free_bytes + own.map(|entry| u64::from(entry.len)).sum::<u64>()
        };
        let usable = self.all().filter(|tier| tier.tier().label() == slowest.label() && tier.can_back(size));
        usable.max_by_key(|tier| room(tier)).filter(|tier| may_evict || room(tier) >= size)
    }

    /// Returns the segments of a file that are not in its backing file, if all of them are cached.
    fn unassembled(&self, content: ContentId, size: u64) -> Option<Vec<Arc<SlabEntry>>> {
        let done = self.backing(content).map_or(0, |(_, file, _)| segments(0..file.bytes()).end);
        // A reader that is still at work lacks the end, so look there first.
        let keys = (done..segments(0..size).end).rev().map(|index| SegmentKey { content, index });
        let mut all = keys.map(|key| self.admitted(&key)).collect::<Option<Vec<_>>>()?;
        all.reverse();
        Some(all)
    }
}

impl Store {
    /// Returns the state of the backing file for a file version of `size` bytes.
    pub fn backing_state(&self, content: ContentId, size: u64) -> Backing {
        let known = self.tiers.backing(content);
        if self.encrypts() {
            return Backing::Encrypted;
        }
        match (self.tiers.unassembled(content, size), known) {
            (Some(_), Some((tier, ..))) if tier.has_expired(content) => Backing::Incomplete,
            (Some(_), Some((_, file, true))) if file.bytes() == size => Backing::Ready,
            (Some(segments), None) if self.tiers.tier_for(&segments, size, true).is_none() => Backing::Unfit,
            (Some(_), _) => Backing::Pending,
            (None, _) => Backing::Incomplete,
        }
    }

    /// Opens the backing file of a file version for reading, if it is ready, and returns it with
    /// its tier. It is not evicted while anybody has it open. May block on a disk.
    pub fn open_backing(&self, content: ContentId, size: u64) -> Option<(OwnedFd, Tier)> {
        let (tier, file, _) =
            self.tiers.backing(content).filter(|(_, file, is_ready)| *is_ready && file.bytes() == size)?;
        tier.hand_out(&file).zip(Some(tier.tier())).inspect(|(_, tier)| self.tiers.counters.looked_up(*tier, true))
    }

    /// Returns the content and the length of each backing file. A recovered one is handed out only
    /// after an [`Assembly`] has verified it.
    pub fn backings(&self) -> Vec<(ContentId, u64)> {
        self.tiers.all().flat_map(|tier| tier.backings()).collect()
    }

    /// Returns a number that grows while a file's segments are read, or `None` if any is missing.
    pub fn read_count(&self, content: ContentId, size: u64) -> Option<u64> {
        let hits = |key| self.tiers.all().filter_map(|tier| tier.peek(&key)).map(|e| u64::from(e.hits())).sum::<u64>();
        Some(self.tiers.unassembled(content, size)?.iter().map(|entry| hits(entry.key)).sum())
    }

    /// Lets the backing files that programs have closed be evicted. Call this every second or so.
    /// May block on a disk.
    pub fn notice_closed_files(&self) {
        for tier in self.tiers.all() {
            tier.notice_closed_files();
        }
    }

    /// Begins to assemble or verify a backing file. Returns `None` unless its state is
    /// [`Backing::Pending`]. `is_warmed` means that a warm-up asks, for which segments that move
    /// between disks may evict others. May block on a disk.
    ///
    /// # Errors
    /// Fails if the file cannot be created, or if the store has too many.
    pub fn assemble(&self, content: ContentId, size: u64, is_warmed: bool) -> Result<Option<Assembly>> {
        let tiers = self.tiers.clone();
        let known = tiers.backing(content).map(|(tier, ..)| tier);
        let slab = known.or_else(|| tiers.tier_for(&tiers.unassembled(content, size)?, size, is_warmed));
        let slab = match slab {
            Some(slab) if self.backing_state(content, size) == Backing::Pending => slab.clone(),
            _ => return Ok(None),
        };
        // Each file takes a descriptor, and connections need the rest.
        let count = tiers.all().map(|tier| tier.backing_count() as u64).sum::<u64>();
        if known.is_none() && getrlimit(Resource::Nofile).current.is_some_and(|most| count >= most / 2) {
            return Err(Error::new(Kind::Exhausted, "the worker has too many backing files; raise its `ulimit -n`"));
        }
        let (file, mut present) = slab.begin_assembly(content)?;
        let missing =
            tiers.unassembled(content, size).filter(|rest| present.len() + rest.len() == segments(0..size).len());
        let Some(missing) = missing else {
            slab.end_assembly(&file, false);
            return Ok(None);
        };
        let missing = VecDeque::from_iter(missing.into_iter().map(|entry| Segment { entry }));
        let has_copies = present.iter().chain(&missing).any(|segment| segment.entry.copy().is_some());
        present.retain(|segment| !segment.entry.verified.load(Relaxed));
        Ok(Some(Assembly { tiers, slab, file, unverified: present, missing, has_copies, is_warmed, is_ready: false }))
    }
}

impl Assembly {
    /// Verifies or moves one block, and returns whether the file is ready. Blocks on the disk.
    ///
    /// # Errors
    /// Fails if a segment is damaged, or if the tier has no room for a block or cannot be written.
    pub fn step(&mut self) -> Result<bool> {
        if !self.unverified.is_empty() {
            let block = self.unverified.len().saturating_sub(STEP_SEGMENTS);
            for segment in self.unverified.drain(block..) {
                segment.read(0..segment.len())?;
            }
        } else if !self.missing.is_empty() {
            let block = Vec::from_iter(self.missing.drain(..self.missing.len().min(STEP_SEGMENTS)));
            self.append(block)?;
        } else {
            self.file.finish().inspect_err(|e| self.slab.give_up(&self.file, e))?;
            self.is_ready = true;
        }
        Ok(self.is_ready)
    }

    fn append(&self, block: Vec<Segment>) -> Result<()> {
        let mut data = Vec::with_capacity(BLOCK_BYTES as usize);
        let mut buffer = Vec::new();
        for segment in &block {
            segment.read_into(0..segment.len(), &mut buffer)?;
            data.extend_from_slice(&buffer);
        }
        let requests = Vec::from_iter(block.iter().map(|segment| self.request(&segment.entry)));
        let no_room = "the cache cannot store a backing file; see `efc cache stat`";
        let deadline = Instant::now() + ROOM_TIMEOUT;
        while let Err(why) = self.slab.append(&self.file, &requests, &data) {
            if why != BypassReason::Busy || !self.is_warmed || Instant::now() > deadline {
                return Err(Error::new(Kind::NoSpace, no_room).with("reason", why.label()));
            }
            std::thread::sleep(ROOM_POLL);
        }
        let moved = Vec::from_iter(requests.iter().map(|request| request.key));
        drop(requests);
        drop(block);
        for tier in self.tiers.all().filter(|tier| !Arc::ptr_eq(tier, &self.slab)) {
            for key in &moved {
                tier.discard(key);
            }
        }
        Ok(())
    }

    /// Describes a segment's entry in the file, which is kept on the same terms as before.
    fn request<'a>(&self, entry: &'a SlabEntry) -> PutRequest<'a> {
        let is_twin = self.has_copies && entry.copy().is_none();
        let content = if is_twin { twin(entry.key.content) } else { entry.key.content };
        PutRequest {
            key: SegmentKey { content, index: entry.key.index },
            pin: entry.pin().filter(|_| !self.has_copies),
            warmed: self.is_warmed,
            // A hot copy would end a minute after its last read.
            copy: self.has_copies.then(|| CopyTerms::repeated(self.tiers.clock.now_s())),
            ..PutRequest::moving(entry, &[])
        }
    }
}

impl Drop for Assembly {
    fn drop(&mut self) {
        self.slab.end_assembly(&self.file, self.is_ready);
    }
}
