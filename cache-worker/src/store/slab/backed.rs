//! The operations of a slab (one cache tier) on its [backing files](super::super::backing).

use super::super::backing::{Backed, BackingFile};
use super::super::counters::Removal;
use super::super::segment::{FreedSlot, SlabEntry};
use super::super::table::cost;
use super::super::{BypassReason, Segment};
use super::{PutRequest, Slab};
use efc_common::block::BLOCK_BYTES;
use efc_common::id::{ContentId, SegmentKey};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

impl Slab {
    /// Returns the content and the length of each backing file.
    pub(in super::super) fn backings(&self) -> Vec<(ContentId, u64)> {
        let files = Vec::from_iter(self.state.lock().backed.values().map(|backed| backed.file.clone()));
        files.iter().map(|file| (file.content, file.bytes())).collect()
    }

    /// Returns the number of backing files that this tier keeps open.
    pub(in super::super) fn backing_count(&self) -> usize {
        let s = self.state.lock();
        s.backed.len() + s.retired.len()
    }

    /// Returns the backing file of `content`, and whether it is ready at its present length.
    pub(in super::super) fn backing(&self, content: ContentId) -> Option<(Arc<BackingFile>, bool)> {
        self.state.lock().backed.get(&content).map(|backed| (backed.file.clone(), backed.is_ready))
    }

    /// Returns whether this tier could have a backing file of `size` bytes that the kernel accepts.
    pub(in super::super) fn can_back(&self, size: u64) -> bool {
        !self.shared.is_stacked && !self.ejected() && size + u64::from(BLOCK_BYTES) <= self.space().total_bytes
    }

    /// Returns whether any segment in the backing file of `content` has expired.
    pub(in super::super) fn has_expired(&self, content: ContentId) -> bool {
        let entries = self.state.lock().entries_in(content);
        let now = self.clock.now_ms();
        entries.iter().any(|entry| entry.expiry_ms() <= now)
    }

    /// Opens a ready backing file for a mount, and counts that as a read of each segment. Returns
    /// `None` if the file has expired or changed.
    pub(in super::super) fn hand_out(&self, file: &Arc<BackingFile>) -> Option<OwnedFd> {
        if !file.is_intact() {
            self.drop_damaged(file);
            return None;
        }
        let opened = file.open().inspect_err(|e| tracing::debug!(error = %e, "cannot open a backing file")).ok()?;
        let has_expired = self.has_expired(file.content);
        let mut s = self.state.lock();
        let mut entries = s.entries_in(file.content);
        entries.retain(|entry| !entry.pinned.load(Relaxed));
        if has_expired {
            s.retire(file);
            self.counters.removed(self.shared.tier, Removal::Ttl, entries.len() as u64);
        }
        s.live(file)?.opens += 1;
        for entry in &entries {
            _ = s.hit(entry);
        }
        Some(opened)
    }

    fn drop_damaged(&self, file: &Arc<BackingFile>) {
        let first = self.state.lock().entries_in(file.content).into_iter().next();
        let is_own = |entry: &Arc<SlabEntry>| entry.backing.as_ref().is_some_and(|own| Arc::ptr_eq(own, file));
        first.filter(is_own).inspect(|entry| self.drop_corrupt(entry));
    }

    /// Finds the backing files that programs have closed, and lets them be evicted again.
    pub(in super::super) fn notice_closed_files(&self) {
        let open =
            |backed: &Backed| (backed.opens > 0 || backed.is_parked).then(|| (backed.file.clone(), backed.opens));
        let s = self.state.lock();
        let mut all = Vec::from_iter(s.backed.values().chain(&s.retired).filter_map(open));
        drop(s);
        all.retain(|(file, _)| file.is_open_elsewhere() != Some(true));
        for (file, opens) in all {
            let s = &mut *self.state.lock();
            if let Some(backed) = s.live(&file).filter(|backed| backed.opens == opens) {
                backed.opens = 0;
                if std::mem::take(&mut backed.is_parked) {
                    s.unpark(file.content);
                }
            } else if let Some(backed) = s.retired.iter_mut().find(|backed| Arc::ptr_eq(&backed.file, &file)) {
                s.resident -= if std::mem::take(&mut backed.opens) > 0 { backed.cost } else { 0 };
            }
        }
        self.reclaim();
    }

    /// Unlinks the retired files, and frees the space of those that nobody reads any more.
    pub(super) fn delete_retired(&self) {
        let files = Vec::from_iter(self.state.lock().retired.iter().map(|backed| backed.file.clone()));
        if files.is_empty() || self.ejected() {
            return;
        }
        for e in files.into_iter().filter_map(|file| file.unlink().err()) {
            self.io_error(&e);
        }
        // A file that was retired just now still has its name, and waits for the next call.
        let is_unused =
            |backed: &mut Backed| backed.opens == 0 && Arc::strong_count(&backed.file) == 1 && !backed.file.has_name();
        let unused = Vec::from_iter(self.state.lock().retired.extract_if(.., is_unused));
        let bytes: u64 = unused.into_iter().map(|backed| backed.cost).sum();
        self.state.lock().used -= bytes;
    }

    /// Starts or resumes the backing file of `content`. Returns it with the segments that it has.
    /// [`Slab::end_assembly`] must follow.
    pub(in super::super) fn begin_assembly(
        &self,
        content: ContentId,
    ) -> std::io::Result<(Arc<BackingFile>, Vec<Segment>)> {
        let mut s = self.state.lock();
        let file = match s.backed.get(&content) {
            Some(backed) => backed.file.clone(),
            None => {
                drop(s);
                // A retired file must lose its name first.
                self.reclaim();
                let file = Arc::new(BackingFile::create(self.backing_dir.as_deref(), content)?);
                s = self.state.lock();
                s.backed_of(&file).opens = 0;
                file
            }
        };
        let backed = s.backed_of(&file);
        backed.is_assembling = true;
        backed.is_ready = false;
        Ok((file, s.entries_in(content).into_iter().map(|entry| Segment { entry }).collect()))
    }

    /// Removes a segment that another tier's backing file has now. That is no eviction.
    pub(in super::super) fn discard(&self, key: &SegmentKey) {
        let gone = self.state.lock().unlink(key);
        drop(gone);
        self.reclaim();
    }

    /// Marks `file` as ready or not. A file without segments is deleted.
    pub(in super::super) fn end_assembly(&self, file: &Arc<BackingFile>, is_ready: bool) {
        let mut s = self.state.lock();
        let Some(backed) = s.live(file) else { return };
        backed.is_assembling = false;
        backed.is_ready = is_ready;
        if backed.segments == 0 {
            s.retire(file);
        }
    }

    /// Removes a backing file that cannot be trusted after the error `e`.
    pub(in super::super) fn give_up(&self, file: &Arc<BackingFile>, e: &std::io::Error) {
        self.state.lock().retire(file);
        self.io_error(e);
    }

    /// Appends `data` to `file`. `requests` describe its segments, each of which replaces any entry
    /// with its key in one step. Stores all of them or none.
    pub(in super::super) fn append(
        &self,
        file: &Arc<BackingFile>,
        requests: &[PutRequest<'_>],
        data: &[u8],
    ) -> Result<(), BypassReason> {
        let mut slots = Vec::new();
        let reserved = requests.iter().try_for_each(|r| {
            let mut evicted = 0;
            let claimed = self.make_room(&mut self.state.lock(), r, &|_| true, &mut evicted);
            self.counters.removed(self.shared.tier, Removal::Capacity, evicted);
            self.reclaim();
            claimed.and_then(|()| self.take_slot(r.len, false)).map(|slot| slots.push(slot))
        });
        let records = Vec::from_iter(requests.iter().zip(&slots).map(|(r, (slot, generation))| {
            (*slot, super::IndexRecord { is_backed: true, ..r.record(*generation, false) })
        }));
        let written = reserved.and_then(|()| {
            // A full disk leaves the file as it was, so the segments that have moved are not lost.
            let keep_if_intact = |e| if file.is_intact() { self.io_error(&e) } else { self.drop_damaged(file) };
            file.append(data).map_err(keep_if_intact).map_err(|()| BypassReason::IoError)?;
            let record = |(slot, record): &(u32, _)| self.index.as_ref().map_or(Ok(()), |i| i.write(*slot, record));
            records.iter().try_for_each(record).map_err(|e| self.give_up(file, &e)).map_err(|()| BypassReason::IoError)
        });
        let mut s = self.state.lock();
        let outcome = written.and_then(|()| s.live(file).map(drop).ok_or(BypassReason::Busy));
        for ((slot, record), r) in records.iter().zip(requests) {
            if outcome.is_err() {
                s.used -= cost(r.len);
                s.resident -= cost(r.len);
                self.shared.freed.lock().push(FreedSlot { slot: *slot, len: 0 });
                continue;
            }
            s.unlink(&r.key);
            let entry = SlabEntry::new(&self.shared, *slot, Some(file.clone()), record, r.copy, true);
            entry.copy_resolved.store(true, Relaxed);
            s.link(Arc::new(entry), r.candidate());
        }
        outcome
    }
}
