//! Lets local clients read the tiers of a [`Store`] directly (decisions 0006 and 0055).
//!
//! Each slot of a tier has a counter called a seal. A location is valid as long as that counter is
//! unchanged. See [`efc_proto::shared`] for the protocol.

use super::index::open_private;
use super::segment::{SlabStorage, slot_offset};
use super::slab::SLOTS_MAX;
use super::table::cost;
use super::whole::{WholeFiles, allocated_bytes};
use super::{Segment, Store, Tier};
use efc_common::Result;
use efc_common::id::SegmentKey;
use efc_proto::data::{Location, SharedDirectory};
use efc_proto::shared::{DESCRIPTORS_MAX, MEMORY_DIRECTORY, Seals, read_only};
use parking_lot::Mutex;
use rustix::fs::{Advice, Mode, OFlags, fadvise};
use rustix::io::{Errno, ReadWriteFlags};
use std::fs::File;
use std::io::{self, IoSliceMut};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

/// The name of the file whose removal tells clients that another worker has opened the tier.
pub(super) const TOKEN: &str = "token";
/// A hole of this size would hold the largest folio of any architecture.
const PROBE_BYTES: u64 = 1 << 30;

/// What local clients need to read one tier.
pub(super) struct TierShare {
    pub(super) seals: Seals,
    /// The number is 0 if the tier has no directory.
    pub(super) terms: SharedDirectory,
    /// Read-only descriptors of the data, the seals, and the [`WholeFiles`] or the token.
    files: Vec<OwnedFd>,
    /// The slots whose cached pages are a second copy, before and after the last
    /// [`Store::drop_doubled_pages`].
    doubled: Mutex<[Vec<u32>; 2]>,
}

impl TierShare {
    /// The tier can grow to the size of the machine's memory, and each slot uses at least one page.
    /// One seal per page is therefore enough. The [`WholeFiles`] take every other slot number,
    /// which doubles that count. Unused seals cost no memory.
    pub(super) fn of_memory(data: &File, whole: Option<&WholeFiles>, quota: u64) -> Result<TierShare> {
        let machine = rustix::system::sysinfo();
        let most = quota.max(machine.totalram as u64 * machine.mem_unit as u64);
        let slots = (most / 4096 + 1).min(SLOTS_MAX as u64) as u32;
        let (seals, seals_file) = Seals::create(slots * (1 + whole.is_some() as u32))?;
        let mut files = vec![read_only(data)?, seals_file];
        for file in whole.into_iter().flat_map(WholeFiles::files) {
            files.push(read_only(file)?);
        }
        Ok(TierShare { seals, files, terms: SharedDirectory::default(), doubled: Mutex::default() })
    }

    /// Shares the tier in `dir`. Returns `None` if a client might have to wait for its disk.
    pub(super) fn of_directory(tier: Tier, dir: &Path, data: &File, quota: u64) -> Result<Option<TierShare>> {
        let number = if let Tier::Disk(at) = tier { MEMORY_DIRECTORY + 1 + u32::from(at) } else { MEMORY_DIRECTORY };
        let may_block = rustix::fs::fstatfs(data).map_err(io::Error::from)?.f_type != libc::TMPFS_MAGIC;
        let probe = rustix::io::preadv2(data, &mut [IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT);
        if may_block && (tier == Tier::Memory || probe == Err(Errno::OPNOTSUPP))
            || number as usize >= DESCRIPTORS_MAX / 3
        {
            return Ok(None);
        }
        let mut share = TierShare::of_memory(data, None, quota)?;
        // Adjacent slots hold unrelated segments, so a client's read must not start a read-ahead.
        fadvise(&share.files[0], 0, None, Advice::Random).map_err(io::Error::from)?;
        share.files.push(read_only(open_private(&dir.join(TOKEN))?)?);
        let can_splice = tier == Tier::Memory && has_small_folios(dir).unwrap_or(false);
        Ok(Some(TierShare { terms: SharedDirectory { number, can_splice, may_block }, ..share }))
    }
}

/// Returns whether the tmpfs of `dir` allocates single pages. [`super::slab`] says why it must.
fn has_small_folios(dir: &Path) -> io::Result<bool> {
    let file = File::from(rustix::fs::open(dir, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR)?);
    file.set_len(PROBE_BYTES)?;
    rustix::io::pwrite(&file, &[0; 64 << 10], 0)?;
    rustix::io::pwrite(&file, &[0], PROBE_BYTES / 2)?;
    Ok(allocated_bytes(&file)? == cost(64 << 10) + cost(1))
}

impl SlabStorage {
    fn device_share(&self) -> Option<&TierShare> {
        self.share.as_ref().filter(|share| share.terms.may_block)
    }
}

impl Segment {
    /// Returns whether a client can read the segment in place only after [`Segment::load_pages`].
    pub fn needs_pages(&self) -> bool {
        self.entry.backing.is_none() && self.entry.storage().device_share().is_some()
    }

    /// Waits until the kernel has cached the given parts of disk segments, without copying them. A
    /// segment that cannot be read is removed.
    pub fn load_pages(parts: &[(Segment, Range<u32>)]) {
        let Ok(nowhere) = rustix::fs::open("/dev/null", OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty()) else {
            return;
        };
        // The disk gets all requests at once. The second loop reports any failure.
        for (segment, part) in parts {
            let (file, at) = segment.file();
            let _ = fadvise(file, at + u64::from(part.start), NonZeroU64::new(part.len() as u64), Advice::WillNeed);
        }
        for (segment, part) in parts {
            let (file, start) = segment.file();
            let mut at = start + u64::from(part.start);
            let end = start + u64::from(part.end);
            while let left @ 1.. = (end - at) as usize {
                match rustix::fs::sendfile(&nowhere, file, Some(&mut at), left) {
                    Ok(1..) | Err(Errno::INTR) => {}
                    Ok(0) => break,
                    Err(e) => {
                        segment.failed(e.into());
                        break;
                    }
                }
            }
        }
    }

    /// Notes that a mount or the memory tier has the data of a disk segment too, so that the kernel
    /// need not keep its pages.
    pub fn note_doubled(&self) {
        if let Some(share) = self.entry.storage().device_share()
            && self.entry.backing.is_none()
        {
            share.doubled.lock()[1].push(self.entry.slot);
        }
    }
}

impl Store {
    /// Returns the descriptors that let local clients read the tiers directly, in the order of the
    /// protocol, and the tiers with a directory among them.
    pub fn shared_files(&self) -> (Vec<BorrowedFd<'_>>, Vec<SharedDirectory>) {
        let all = || self.tiers.all().filter_map(|tier| tier.share());
        let directories = all().map(|share| share.terms).filter(|terms| terms.number != 0);
        (all().flat_map(|share| &share.files).map(AsFd::as_fd).collect(), directories.collect())
    }

    /// Drops the disks' cached pages that were a second copy before the previous call. Readers have
    /// taken them by now. Call this every few seconds. May block on a disk.
    pub fn drop_doubled_pages(&self) {
        for storage in self.tiers.disks.iter().map(|disk| disk.storage()) {
            let Some(share) = storage.device_share() else { continue };
            let (mut due, mut recent) = {
                let [older, newer] = &mut *share.doubled.lock();
                (std::mem::replace(older, newer.clone()), std::mem::take(newer))
            };
            let each_run = |slots: &mut [u32], call: &dyn Fn(u64, u64)| {
                slots.sort_unstable();
                let runs = slots.chunk_by(|one, next| *next <= one + 1);
                for run in runs {
                    call(slot_offset(run[0]), slot_offset(run[run.len() - 1] + 1 - run[0]));
                }
            };
            // Both calls are hints. Dirty pages cannot be dropped, so they are written first.
            each_run(&mut due, &|at, bytes| _ = fadvise(&storage.data, at, NonZeroU64::new(bytes), Advice::DontNeed));
            each_run(&mut recent, &|at, bytes| start_writing(&storage.data, at, bytes));
        }
    }

    /// Returns the location of a segment in shared memory, without counting a hit or miss.
    pub fn location(&self, key: &SegmentKey) -> Option<Location> {
        Segment { entry: self.tiers.memory.as_ref()?.peek(key)? }.location()
    }

    /// Returns whether a segment that was just served will probably stay in its tier for the next
    /// few seconds. Set `is_new` if the segment was fetched rather than found.
    pub fn is_stable(&self, segment: &Segment, is_new: bool) -> bool {
        match segment.tier() {
            Tier::Memory => self.has_stable_memory(is_new) || (is_new && self.writer.keeps(&segment.entry)),
            Tier::Disk(at) => self.tiers.disks[usize::from(at)].is_stable(is_new),
        }
    }

    /// Returns whether a new segment may soon be lost, because the memory tier is evicting and no
    /// disk keeps a copy.
    pub fn may_lose(&self, key: &SegmentKey) -> bool {
        self.tiers.disk_for(key).is_none() && !self.has_stable_memory(false)
    }

    fn has_stable_memory(&self, is_filling: bool) -> bool {
        self.tiers.memory.as_ref().is_some_and(|memory| memory.is_stable(is_filling))
    }

    /// Invalidates the locations that clients have for a segment. The segment stays cached.
    pub fn revoke_location(&self, key: &SegmentKey) {
        let Some(memory) = &self.tiers.memory else { return };
        if let Some((share, entry)) = memory.share().zip(memory.peek(key)) {
            share.seals.break_seal(entry.slot.into());
        }
    }

    /// Counts a client's direct read at offset `at` as a hit. The eviction policy ignores the hit
    /// if the slot's seal is no longer `seal`.
    pub fn touch(&self, at: u64, seal: u64) {
        if let Some(memory) = &self.tiers.memory {
            memory.touch(at, seal).inspect(|key| self.tiers.hit_on_disks(key, false));
            self.tiers.counters.looked_up(Tier::Memory, true);
        }
    }
}

/// Starts to write a range's dirty pages to the disk, without waiting for them.
pub(super) fn start_writing(file: &File, at: u64, bytes: u64) {
    // SAFETY: The call takes no pointers.
    unsafe {
        libc::sync_file_range(file.as_raw_fd(), at.cast_signed(), bytes.cast_signed(), libc::SYNC_FILE_RANGE_WRITE)
    };
}
