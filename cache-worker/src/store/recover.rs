//! Opens cache tiers and recovers the segments that a previous process left in them.
//!
//! A tier with a directory has a sparse data file, with one slot per segment, and an index, with
//! one record per slot. Recovery makes the two consistent regardless of how the last process
//! exited. Afterwards, every used slot has a valid record, every other slot is a hole, and the tier
//! is within its quota.
//!
//! Recovery does not read segment data. Each granule (16 KiB of data) is verified later, when it is
//! read.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;

use efc_common::error::Context;
use efc_common::id::{ContentId, SegmentKey};
use efc_common::{Error, Kind, Result};

use super::append::Appender;
use super::backing::{BackingFile, twin};
use super::counters::{Counters, Removal};
use super::encryption::{Encryption, Secrets, tags_bytes};
use super::index::{Index, IndexContents, IndexRecord, index_bytes, open_private};
use super::policy::Policy;
use super::segment::{LargeFolios, Tier, slot_offset};
use super::sharing::{TOKEN, TierShare};
use super::slab::{INDEX_SLACK_SLOTS, Slab, SlabSpec, punch};
use super::table::cost;
use super::whole::WholeFiles;
use super::{Clock, DiskTier, MemoryTier, check_quota};

/// Opens tiers with the settings that all tiers of a store share.
pub(super) struct Opener {
    pub(super) policy: Policy,
    pub(super) clock: Arc<Clock>,
    pub(super) counters: Arc<Counters>,
    /// The dataset secrets, or `None` if encryption is off.
    pub(super) secrets: Option<Arc<Secrets>>,
}

/// Creates the data file of a memory tier that has no directory, with large folios if possible.
fn memory_files() -> Result<(File, Option<LargeFolios>)> {
    match WholeFiles::create().and_then(|whole| Ok((whole, Appender::create()?))) {
        Ok((whole, (appender, data))) => Ok((data, Some(LargeFolios { whole, appender }))),
        Err(e) => {
            tracing::info!(error = %e, "large folios are unavailable, so the memory tier will be slower");
            let fd = rustix::fs::memfd_create("efc-cache", rustix::fs::MemfdFlags::CLOEXEC);
            Ok((fd.map_err(std::io::Error::from).context("create the cache's memory file")?.into(), None))
        }
    }
}

fn warn_unshared(e: &Error) {
    tracing::warn!(error = %e, "cannot share a cache tier with mounts on this host");
}

impl Opener {
    /// Opens the memory tier.
    pub(super) fn memory(&self, m: &MemoryTier) -> Result<Arc<Slab>> {
        check_quota("memory", m.quota_bytes)?;
        match &m.path {
            None => {
                let (data, folios) = memory_files()?;
                let mut spec =
                    SlabSpec { folios, ..self.spec(Tier::Memory, "memory".into(), m.quota_bytes, data, None) };
                let whole = spec.folios.as_ref().map(|folios| &folios.whole);
                spec.share = TierShare::of_memory(&spec.data, whole, m.quota_bytes).inspect_err(warn_unshared).ok();
                Ok(Slab::new(spec))
            }
            Some(path) => self.directory(Tier::Memory, "memory".into(), path, m.quota_bytes),
        }
    }

    /// Opens a disk tier. If the disk is faulty, full or read-only, returns an ejected (disabled)
    /// tier.
    pub(super) fn disk(&self, d: &DiskTier, position: u16) -> Result<Arc<Slab>> {
        let name = format!("disk:{}", d.path.display());
        check_quota(&name, d.quota_bytes)?;
        let tier = Tier::Disk(position);
        match self.directory(tier, name.clone(), &d.path, d.quota_bytes) {
            Err(e) if e.is(Kind::Io) || e.is(Kind::NoSpace) => {
                tracing::error!(tier = name, error = %e, "cannot open a cache disk and will not use it; repair \
                    it and restart the worker");
                let nothing = fs_err::File::open("/dev/null")?.into();
                let slab = Slab::new(self.spec(tier, name, d.quota_bytes, nothing, None));
                slab.eject();
                Ok(slab)
            }
            other => other.map_err(|e| e.with("cache_dir", d.path.display())),
        }
    }

    fn spec(&self, tier: Tier, name: String, quota: u64, data: File, index: Option<Index>) -> SlabSpec {
        let clock = self.clock.clone();
        let counters = self.counters.clone();
        SlabSpec {
            tier,
            name,
            quota,
            policy: self.policy,
            data,
            folios: None,
            index,
            encryption: None,
            share: None,
            backing_dir: None,
            clock,
            counters,
        }
    }

    fn directory(&self, tier: Tier, name: String, path: &Path, quota: u64) -> Result<Arc<Slab>> {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .context(format!("create cache directory {}", path.display()))?;
        // Open the index first, because its lock also protects the data file.
        let (index, found) = Index::open(&path.join("index"))?;
        // Mounts must stop trusting the former worker's seals before any slot changes.
        if path.join(TOKEN).exists() {
            fs_err::remove_file(path.join(TOKEN))?;
        }
        let data = open_private(&path.join("data")).context("open cache data file")?;
        // Disable the kernel's read-ahead, because adjacent slots hold segments of unrelated files.
        rustix::fs::fadvise(&data, 0, None, rustix::fs::Advice::Random)
            .map_err(std::io::Error::from)
            .context("fadvise")?;
        let data_bytes = data.metadata().context("stat cache data file")?.len();
        check_punch(&data, data_bytes)?;
        let secrets = if tier == Tier::Memory { None } else { self.secrets.as_ref() };
        let tags = path.join("tags");
        let encryption = secrets.map(|s| Encryption::open(&tags, s.clone())).transpose()?;
        if encryption.is_none() && tags.exists() {
            fs_err::remove_file(&tags).context("remove the tags of a cache that was encrypted")?;
        }
        let mut plan = self.plan(&found, data_bytes, quota, encryption.is_some());
        let backing_dir = path.join("files");
        let backings = plan.keep_backings(&backing_dir).context("recover the cache's backing files")?;
        if found.reset {
            tracing::warn!(tier = name, "cache index has an unknown format; the cache starts empty");
        }
        self.counters.corrupt(tier, found.damaged.len() as u64);
        self.counters.removed(tier, Removal::Corrupt, found.damaged.len() as u64);
        self.counters.removed(tier, Removal::Ttl, plan.expired);
        self.counters.removed(tier, Removal::Capacity, plan.over_quota);
        repair(&data, &index, &plan).context("repair cache files")?;
        encryption.as_ref().map_or(Ok(()), |e| e.truncate(plan.slots)).context("repair cache files")?;
        tracing::info!(
            tier = name,
            segments = plan.keep.len(),
            damaged = found.damaged.len(),
            expired = plan.expired,
            over_quota = plan.over_quota,
            encryption_changed = plan.encryption_changed,
            "cache tier opened"
        );
        let share = encryption.is_none().then(|| TierShare::of_directory(tier, path, &data, quota));
        let share = share.and_then(|share| share.inspect_err(warn_unshared).ok()?);
        let spec = self.spec(tier, name, quota, data, Some(index));
        let slab = Slab::new(SlabSpec { encryption, share, backing_dir: Some(backing_dir), ..spec });
        slab.adopt(&plan.keep, plan.slots, backings);
        Ok(slab)
    }

    /// Decides which records to keep.
    fn plan(&self, found: &IndexContents, data_bytes: u64, quota: u64, encrypted: bool) -> RecoveryPlan {
        let mut plan = RecoveryPlan { dead: found.damaged.clone(), ..RecoveryPlan::default() };
        let now = self.clock.now_ms();
        // Sort pinned records first and then newest first, so that the oldest are discarded if the
        // quota is exceeded.
        let mut live = found.live.clone();
        live.sort_unstable_by_key(|(_, r)| (!r.pinned, std::cmp::Reverse(r.generation)));
        let mut seen: HashSet<SegmentKey> = HashSet::with_capacity(live.len());
        let slots_seen = live.iter().map(|(s, _)| *s as u64 + 1).max().unwrap_or(0);
        let slots = slots_seen + INDEX_SLACK_SLOTS;
        let overhead = index_bytes(slots) + if encrypted { tags_bytes(slots) } else { 0 };
        let capacity = quota.saturating_sub(overhead);
        let mut used = 0;
        for (slot, r) in live {
            if !r.is_backed && slot_offset(slot) + r.len as u64 > data_bytes || !seen.insert(r.key) {
                plan.dead.push(slot);
            } else if r.encrypted != encrypted {
                plan.encryption_changed += 1;
                plan.dead.push(slot);
            } else if !r.pinned && r.expires_ms != 0 && r.expires_ms <= now {
                plan.expired += 1;
                plan.dead.push(slot);
            } else if used + cost(r.len) > capacity {
                plan.over_quota += 1;
                plan.dead.push(slot);
            } else {
                used += cost(r.len);
                plan.keep.push((slot, r));
            }
        }
        // Sort oldest first, so that the eviction policy sees the original insertion order.
        plan.keep.sort_unstable_by_key(|(_, r)| r.generation);
        plan.slots = plan.keep.iter().map(|(s, _)| s + 1).max().unwrap_or(0);
        plan
    }
}

#[derive(Default)]
struct RecoveryPlan {
    /// The slots and records to keep, oldest first.
    keep: Vec<(u32, IndexRecord)>,
    /// Slots whose record has to be cleared.
    dead: Vec<u32>,
    /// The number of slots to which the files are truncated.
    slots: u32,
    expired: u64,
    over_quota: u64,
    /// The number of records written before encryption was switched on or off.
    encryption_changed: u64,
}

impl RecoveryPlan {
    /// Opens the backing files in `dir` whose records are all kept. Discards the other files, and
    /// the records without a file.
    fn keep_backings(&mut self, dir: &Path) -> std::io::Result<HashMap<ContentId, Arc<BackingFile>>> {
        let mut records = HashMap::<ContentId, Vec<&IndexRecord>>::new();
        for (_, r) in self.keep.iter().filter(|(_, r)| r.is_backed) {
            records.entry(r.key.content).or_default().push(r);
        }
        let mut files = HashMap::new();
        for entry in fs_err::read_dir(dir).into_iter().flatten() {
            let path = entry?.path();
            let content = path.file_name().and_then(|name| u128::from_str_radix(name.to_str()?, 16).ok());
            let file = content.and_then(|content| {
                let content = ContentId(content.to_be_bytes());
                let own = [content, twin(content)].into_iter().flat_map(|id| records.get(&id)).flatten();
                BackingFile::recover(&path, content, own.map(|r| (r.key.index, r.len)).collect())
            });
            match file.map(Arc::new) {
                Some(file) => files.extend([file.content, twin(file.content)].map(|id| (id, file.clone()))),
                None => fs_err::remove_file(path)?,
            }
        }
        let orphans = self.keep.extract_if(.., |(_, r)| r.is_backed && !files.contains_key(&r.key.content));
        self.dead.extend(orphans.map(|(slot, _)| slot));
        Ok(files)
    }
}

/// Clears discarded records, truncates the files after the last used slot, and punches a hole in
/// every unused slot. This also frees the data of an insert that was interrupted before it wrote
/// its record.
fn repair(data: &File, index: &Index, plan: &RecoveryPlan) -> std::io::Result<()> {
    for slot in plan.dead.iter().filter(|s| **s < plan.slots) {
        index.clear(*slot)?;
    }
    index.truncate(plan.slots)?;
    data.set_len(slot_offset(plan.slots))?;
    let mut live: Vec<u32> = plan.keep.iter().filter(|(_, r)| !r.is_backed).map(|(s, _)| *s).collect();
    live.push(plan.slots);
    live.sort_unstable();
    let mut next = 0;
    for slot in live {
        if slot > next {
            punch(data, slot_offset(next), slot - next)?;
        }
        next = slot + 1;
    }
    Ok(())
}

/// Checks that the file system supports hole punching.
fn check_punch(data: &File, data_bytes: u64) -> Result<()> {
    let past_end = (data_bytes / slot_offset(1) + 1) as u32;
    punch(data, slot_offset(past_end), 1).map_err(|e| match e.kind() {
        std::io::ErrorKind::Unsupported => Error::new(
            Kind::Invalid,
            "the cache directory's file system cannot punch holes; use ext4, xfs, btrfs or tmpfs",
        ),
        _ => Error::from(e),
    })
}
