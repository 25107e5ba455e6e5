//! Admits a segment to a slab (one cache tier), and writes it to a free slot.
//!
//! A segment becomes visible only after its data and its index record have been written.

use super::super::BypassReason;
use super::super::counters::Removal;
use super::super::index::IndexRecord;
use super::super::policy::{Candidate, CopyTerms};
use super::super::segment::{FreedSlot, SlabEntry, Tier, sum_count};
use super::super::table::{candidate, cost};
use super::{SLOTS_MAX, Slab};
use efc_common::block::{GRANULES_PER_SEGMENT, SEGMENT_BYTES};
use efc_common::id::SegmentKey;
use efc_common::policy::PinMark;
use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Why a segment has come from the origin.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum Fetched {
    OnDemand,
    ByPrefetch,
}

/// A segment to store, with its metadata.
#[derive(Clone, Copy)]
pub(in super::super) struct PutRequest<'a> {
    pub(in super::super) key: SegmentKey,
    pub(in super::super) pieces: &'a [&'a [u8]],
    pub(in super::super) len: u32,
    pub(in super::super) sums: &'a [u32],
    pub(in super::super) pin: Option<PinMark>,
    pub(in super::super) expires_ms: u64,
    /// See [`SlabEntry::secret`].
    pub(in super::super) secret: u32,
    /// See [`super::super::InsertOptions::label`].
    pub(in super::super) label: u64,
    /// See [`super::super::InsertOptions::is_public`].
    pub(in super::super) is_public: bool,
    /// See [`Candidate::warmed`].
    pub(in super::super) warmed: bool,
    /// See [`Candidate::prefetched`].
    pub(in super::super) prefetched: bool,
    /// See [`Candidate::hits`].
    pub(in super::super) hits: u8,
    /// See [`Candidate::trial`].
    pub(in super::super) trial: bool,
    /// See [`Candidate::spares_hot`].
    pub(in super::super) spares_hot: bool,
    /// See [`Candidate::copy`].
    pub(in super::super) copy: Option<CopyTerms>,
    /// Whether [`Slab::admits`] has already accepted this key.
    pub(in super::super) admitted: bool,
}

impl<'a> PutRequest<'a> {
    /// Describes an admitted entry that goes to another place with the data `pieces`.
    pub(in super::super) fn moving(entry: &'a SlabEntry, pieces: &'a [&'a [u8]]) -> Self {
        PutRequest {
            key: entry.key,
            pieces,
            len: entry.len,
            sums: entry.sums(),
            pin: None,
            expires_ms: entry.expires_ms,
            secret: entry.secret,
            label: entry.label,
            is_public: entry.is_public,
            warmed: false,
            prefetched: false,
            hits: entry.hits(),
            trial: false,
            spares_hot: false,
            copy: entry.copy(),
            admitted: true,
        }
    }

    pub(super) fn record(&self, generation: u64, encrypted: bool) -> IndexRecord {
        let PutRequest { key, len, pin, expires_ms, secret, label, .. } = *self;
        let is_copy = self.copy.is_some();
        let mut sums = [0; GRANULES_PER_SEGMENT];
        sums[..self.sums.len()].copy_from_slice(self.sums);
        IndexRecord {
            key,
            len,
            pinned: pin.is_some(),
            pin_tag: pin.unwrap_or_default().tag,
            encrypted,
            is_copy,
            is_backed: false,
            is_public: self.is_public,
            generation,
            expires_ms,
            secret,
            label,
            sums,
        }
    }

    pub(super) fn candidate(&self) -> Candidate {
        let PutRequest { spares_hot, warmed, prefetched, hits, trial, .. } = *self;
        Candidate {
            spares_hot,
            warmed,
            prefetched,
            hits,
            trial,
            ..candidate(&self.key, self.len, self.label, self.copy)
        }
    }
}

impl Slab {
    /// Stores a segment. If space is needed, evicts entries that `can_evict` accepts. The segment
    /// becomes visible only after it has been written.
    pub(in super::super) fn put(
        &self,
        r: &PutRequest<'_>,
        can_evict: &dyn Fn(&SlabEntry) -> bool,
    ) -> Result<Arc<SlabEntry>, BypassReason> {
        if self.ejected() {
            return Err(BypassReason::Ejected);
        }
        let sealer = match &self.shared.encryption {
            Some(e) => Some((e, e.secrets.get(r.secret).ok_or(BypassReason::NoSecret)?)),
            None => None,
        };
        let mut evicted = 0;
        let claimed = self.claim(r, can_evict, &mut evicted);
        self.counters.removed(self.shared.tier, Removal::Capacity, evicted);
        if let Some(existing) = claimed? {
            if r.pin.is_some() {
                self.pin(&r.key, r.pin);
            }
            return Ok(existing);
        }
        self.reclaim();
        let (slot, generation) = self.take_slot(r.len, r.len == SEGMENT_BYTES)?;
        let record = &r.record(generation, sealer.is_some());
        let written = match sealer {
            Some((encryption, secret)) => {
                encryption.seal(slot, &secret, r.pieces).and_then(|sealed| self.write(slot, record, &[&sealed]))
            }
            None => self.write(slot, record, r.pieces),
        };
        if let Err(e) = written {
            self.release_slot(slot, r.len);
            self.io_error(&e);
            return Err(BypassReason::IoError);
        }
        self.shared.errors.store(0, Relaxed);
        self.publish(slot, record, r)
    }

    /// Returns whether another tier's `entry` is missing and would be admitted directly, skipping
    /// the window for provisional entries (see [`Candidate::trial`]).
    ///
    /// For an entry that has just been `fetched`, this also counts an access to the key. Hits in
    /// other tiers are counted through `seen` instead.
    pub(in super::super) fn admits(&self, entry: &SlabEntry, fetched: Option<Fetched>) -> bool {
        let mut s = self.state.lock();
        let key = &entry.key;
        let len = entry.len;
        if self.ejected() || s.find(key).is_some_and(|e| self.is_readable(e)) {
            return false;
        }
        let full = s.resident + cost(len) > self.resident_limit(&s);
        let c = Candidate { full, promoted: self.tier() == Tier::Memory, ..entry.candidate() };
        if let Some(why) = fetched {
            s.policy.seen(Candidate { prefetched: why == Fetched::ByPrefetch, ..c });
        }
        s.policy.admit(c)
    }

    /// Allocates a free slot and counts the space that `claim` set aside as used. Returns the slot
    /// and its generation (a write sequence number). On failure, gives that space back. `whole` is
    /// passed to [`SlotAllocator::take`].
    pub(super) fn take_slot(&self, len: u32, whole: bool) -> Result<(u32, u64), BypassReason> {
        let bytes = cost(len);
        let mut s = self.state.lock();
        let slots = s.free.charged(Some(whole));
        if s.used + bytes + self.overhead_bytes(slots) > s.limit || slots > SLOTS_MAX as u64 {
            s.resident -= bytes;
            return Err(BypassReason::Busy);
        }
        s.used += bytes;
        s.generation += 1;
        Ok((s.free.take(whole), s.generation))
    }

    /// Writes `pieces` to the slot and then writes the index record. `pieces` is the data of `r`
    /// after any encryption.
    fn write(&self, slot: u32, record: &IndexRecord, pieces: &[&[u8]]) -> std::io::Result<()> {
        let mut slices: Vec<IoSlice<'_>> = pieces.iter().map(|p| IoSlice::new(p)).collect();
        let mut rest = &mut slices[..];
        let _appending = self.shared.appender_for(slot).map(|appender| appender.next(slot));
        let (file, mut at) = self.shared.place(slot);
        if let Some(whole) = self.shared.whole_for(slot) {
            whole.prepare(slot)?;
        }
        IoSlice::advance_slices(&mut rest, 0);
        while !rest.is_empty() {
            let batch = &rest[..rest.len().min(libc::UIO_MAXIOV as usize)];
            match rustix::io::pwritev(file, batch, at) {
                Ok(0) => return Err(std::io::ErrorKind::WriteZero.into()),
                Ok(n) => {
                    at += n as u64;
                    IoSlice::advance_slices(&mut rest, n);
                }
                Err(rustix::io::Errno::INTR) => {}
                Err(e) => return Err(e.into()),
            }
        }
        self.index.as_ref().map_or(Ok(()), |index| index.write(slot, record))
    }

    /// Makes a written slot visible to lookups.
    fn publish(&self, slot: u32, record: &IndexRecord, r: &PutRequest<'_>) -> Result<Arc<SlabEntry>, BypassReason> {
        let entry = Arc::new(SlabEntry::new(&self.shared, slot, None, record, r.copy, true));
        entry.set_pin(r.pin);
        let mut s = self.state.lock();
        // Give up if another writer stored the key first or the tier was ejected. Dropping the new
        // entry frees its slot, after the lock is released.
        let existing = s.find(&r.key).cloned();
        if existing.is_some() || self.ejected() {
            s.resident -= cost(r.len);
            return existing.ok_or(BypassReason::Ejected);
        }
        s.link(entry.clone(), r.candidate());
        Ok(entry)
    }

    /// Undoes `take_slot` after a failed write.
    fn release_slot(&self, slot: u32, len: u32) {
        self.shared.freed.lock().push(FreedSlot { slot, len });
        self.state.lock().resident -= cost(len);
        self.reclaim();
    }
}

/// Returns the total length of `pieces`, provided that the length is valid for a segment and `sums`
/// has one checksum per 16 KiB granule.
pub(in super::super) fn well_formed(pieces: &[&[u8]], sums: &[u32]) -> Option<u32> {
    let len: usize = pieces.iter().map(|p| p.len()).sum();
    let len = u32::try_from(len).ok().filter(|n| (1..=SEGMENT_BYTES).contains(n))?;
    (sum_count(len) == sums.len()).then_some(len)
}
