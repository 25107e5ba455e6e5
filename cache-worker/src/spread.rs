//! Decides when data deserves a copy, and which worker it is copied from (decision 0040). This
//! module does no I/O, and its times are seconds on the store's clock.
//!
//! [`Demand`] remembers recent reads. It shows a host's worker what that host reads repeatedly, and
//! an owner what many hosts read at once. The owner's [`Lenders`] then arrange the workers that
//! copy a block in a binary tree, so that none of them sends it often.

#[cfg(test)]
mod simulation;

use efc_client::placement::READERS_PER_COPY;
use efc_common::block::{BLOCK_BYTES, SEGMENT_BYTES};
use efc_common::id::{ContentId, SegmentKey};
use efc_proto::data::{Lender, Via};
use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The count of a segment's readers halves this often.
const HALF_LIFE_S: u32 = 10;
/// After this many readers, the owner sends a host to its own worker.
const HOT_READERS: u32 = 2;
/// Sending less than this costs the owner no more than sending the reader elsewhere.
const SPREAD_BYTES_MIN: u32 = 64 << 10;
/// How many workers copy a range from one lender.
const LOANS: u8 = 2;
/// How long a lender is named if it keeps its copy.
const KEPT_S: u32 = 600;
/// How long a worker without spare room holds a hot block for its readers.
pub(crate) const LINGER_S: u32 = 10;
/// The most lenders for one block, and the most that one generation of the table takes.
const BLOCK_LENDERS_MAX: usize = 1024;
const LENDERS_MAX: usize = 1 << 15;
/// The cache capacity for each slot of [`Demand`].
const CACHE_BYTES_PER_SLOT: u64 = 32 << 10;
/// The slots that a segment may use. With only one, two segments would displace each other in every
/// epoch, and neither would ever get a copy.
const WAYS: usize = 4;
const TIME_MASK: u32 = (1 << 20) - 1;
const READERS_MAX: u32 = (1 << 12) - 1;

/// The earlier reads of some segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Past {
    /// When the segment that has waited longest was last read.
    pub(crate) read_s: u32,
    /// How many other clients have lately read the most popular one.
    pub(crate) readers: u32,
}

impl Past {
    /// Returns whether the owner sends a reader of `bytes` to a copy.
    pub(crate) fn is_hot(self, via: Via, bytes: u32) -> bool {
        let readers_min = if via == Via::OwnerOrHost { HOT_READERS } else { READERS_PER_COPY };
        self.readers >= readers_min && bytes >= SPREAD_BYTES_MIN
    }
}

/// A set-associative table of recent reads. A full set forgets the segment that has waited longest.
///
/// From the highest bits down, a slot has 16 bits each for the segment's fingerprint and its last
/// reader, 12 for the count of readers, and 20 for the time.
pub(crate) struct Demand(Box<[[AtomicU64; WAYS]]>);

impl Demand {
    /// Creates a table for a cache of `capacity` bytes. It uses between 512 KiB and 32 MiB.
    pub(crate) fn new(capacity: u64) -> Demand {
        let slots = (capacity / CACHE_BYTES_PER_SLOT).clamp(1 << 16, 1 << 22) as usize;
        Demand((0..slots / WAYS).map(|_| Default::default()).collect())
    }

    /// Records a read, and returns the earlier ones if most of the `segments` have had any. The
    /// others may only be sharing their slots with other hot segments.
    pub(crate) fn record(&self, content: ContentId, segments: Range<u32>, reader: u16, now_s: u32) -> Option<Past> {
        let half = segments.len() / 2;
        let mut known = 0;
        let each = segments.filter_map(|index| self.record_one(SegmentKey { content, index }, reader, now_s));
        let merge = |a: Past, b: Past| Past { read_s: a.read_s.min(b.read_s), readers: a.readers.max(b.readers) };
        let past = each.inspect(|_| known += 1).reduce(merge)?;
        (known > half).then_some(past)
    }

    fn record_one(&self, key: SegmentKey, reader: u16, now_s: u32) -> Option<Past> {
        let hash = xxh3_64_with_seed(&key.content.0, key.index.into());
        let fingerprint = hash >> 48 | 1;
        let mut past = None;
        let age_s = |slot: u64| now_s.wrapping_sub(slot as u32) & TIME_MASK;
        let slot = self.0[hash as u32 as usize % self.0.len()].iter().max_by_key(|slot| {
            let old = slot.load(Relaxed);
            (old >> 48 == fingerprint, old == 0, age_s(old))
        })?;
        let update = |old: u64| {
            past = (old >> 48 == fingerprint).then(|| {
                let read_s = now_s.saturating_sub(age_s(old));
                let count = (old as u32 >> 20).checked_shr(now_s / HALF_LIFE_S - read_s / HALF_LIFE_S).unwrap_or(0);
                Past { read_s, readers: count.saturating_sub(u32::from((old >> 32) as u16 == reader)) }
            });
            // The count must keep changing, because it tells the readers which copy to use.
            let count =
                past.map_or(1, |past| if past.readers < READERS_MAX { past.readers + 1 } else { READERS_MAX / 2 });
            fingerprint << 48 | u64::from(reader) << 32 | u64::from(count << 20 | now_s & TIME_MASK)
        };
        slot.update(Relaxed, Relaxed, update);
        past
    }
}

/// A worker that others can copy some segments from.
struct Offer {
    lender: Lender,
    segments: Range<u32>,
    loans_left: u8,
    until_s: u32,
}

/// The workers that have copied an owner's blocks lately, in two generations.
#[derive(Default)]
pub(crate) struct Lenders {
    young: HashMap<(ContentId, u32), VecDeque<Offer>>,
    old: HashMap<(ContentId, u32), VecDeque<Offer>>,
    added: usize,
}

impl Lenders {
    /// Returns whom `borrower` should ask for `segments` of one block, or `None` for the owner.
    /// The borrower becomes a lender. It is only ever sent to an earlier one, so there are no
    /// cycles.
    pub(crate) fn choose(
        &mut self,
        content: ContentId,
        segments: Range<u32>,
        borrower: Lender,
        now_s: u32,
    ) -> Option<Lender> {
        self.added = (self.added + 1) % LENDERS_MAX;
        if self.added == 0 {
            self.old = std::mem::take(&mut self.young);
        }
        let key = (content, segments.start / (BLOCK_BYTES / SEGMENT_BYTES));
        let offers = self.young.entry(key).or_insert_with(|| self.old.remove(&key).unwrap_or_default());
        let overlaps = |offer: &Offer| offer.segments.start < segments.end && segments.start < offer.segments.end;
        offers
            .retain(|o| o.loans_left > 0 && o.until_s > now_s && !(overlaps(o) && o.lender.worker == borrower.worker));
        let covering = offers.iter_mut().find(|o| o.segments.start <= segments.start && segments.end <= o.segments.end);
        let chosen = covering.map(|offer| {
            offer.loans_left -= 1;
            offer.lender.clone()
        });
        if offers.len() < BLOCK_LENDERS_MAX {
            let until_s = now_s + if borrower.keeps { KEPT_S } else { LINGER_S / 2 };
            offers.push_back(Offer { lender: borrower, segments, loans_left: LOANS, until_s });
        }
        chosen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_segment_of_a_second_epoch_is_known() {
        let demand = Demand::new(0);
        let epoch = |now_s| (0..2000).filter_map(|n| demand.record(ContentId::default(), n..n + 1, 1, now_s)).count();
        assert_eq!([epoch(100), epoch(200)], [0, 2000]);
    }

    #[test]
    fn a_range_heats_with_other_readers_and_cools_with_time() {
        let demand = Demand::new(0);
        let read = |segments, reader, now_s| demand.record(ContentId::default(), segments, reader, now_s);
        let past = |read_s, readers| Some(Past { read_s, readers });
        assert_eq!([read(0..4, 1, 100), read(0..4, 1, 101), read(0..4, 1, 102)], [None, past(100, 0), past(101, 0)]);
        assert_eq!(
            [read(0..4, 2, 102), read(1..2, 3, 103), read(0..4, 4, 104)],
            [past(102, 1), past(102, 2), past(102, 3)]
        );
        assert_eq!(read(3..5, 5, 104), None, "half of the segments are new");
        assert_eq!(read(0..4, 6, 130), past(104, 0));
    }
}
