//! Groups the segments of a read into reply frames.

use crate::socket::PayloadPart;
use bytes::Bytes;
use efc_common::block::{GRANULE_BYTES, SEGMENT_BYTES};
use efc_common::limit::{ByteBudget, Reservation};
use efc_proto::data;
use std::ops::Range;
use std::sync::Arc;

/// The maximum payload of a reply frame. It is smaller than a 4 MiB block, so that a reader gets
/// the start of a block while the rest is being fetched.
pub(super) const FRAME_BYTES: usize = 1 << 20;

const _: () = assert!(FRAME_BYTES >= SEGMENT_BYTES as usize);

/// A reply frame under construction. It covers consecutive segments from one tier, and contains
/// either data or shared-memory locations, never both.
#[derive(Default)]
pub(super) struct FrameBuilder {
    pub(super) parts: Vec<PayloadPart>,
    pub(super) locations: Vec<data::Location>,
    pub(super) sums: Vec<u32>,
    pub(super) holds: Vec<Arc<Reservation>>,
    pub(super) bytes: usize,
    pub(super) tier: data::Tier,
    /// Whether the frame has locations, and all of them will probably stay valid.
    pub(super) is_stable: bool,
}

impl FrameBuilder {
    /// Returns whether `bytes` more bytes of data from `tier` can be added to this frame.
    pub(super) fn accepts(&self, tier: data::Tier, bytes: usize) -> bool {
        self.bytes == 0 || (self.tier == tier && self.locations.is_empty() && self.bytes + bytes <= FRAME_BYTES)
    }

    /// Adds a location, or returns `false` if it must go in the next frame. Stable locations may
    /// cover any number of bytes, because the client does not copy them at once.
    pub(super) fn try_add_location(
        &mut self,
        tier: data::Tier,
        part: &Range<u32>,
        at: data::Location,
        is_stable: bool,
    ) -> bool {
        let is_alike = (self.tier, self.is_stable) == (tier, is_stable) && !self.locations.is_empty();
        let fits = self.bytes == 0 || (is_alike && (is_stable || self.bytes + part.len() <= FRAME_BYTES));
        if fits {
            self.tier = tier;
            self.is_stable = is_stable;
            self.bytes += part.len();
            self.locations.push(at);
        }
        fits
    }

    pub(super) fn add(&mut self, tier: data::Tier, part: &Range<u32>, sums: &[u32]) {
        self.tier = tier;
        self.bytes += part.len();
        let first = part.start / GRANULE_BYTES;
        self.sums.extend_from_slice(&sums[first as usize..part.end.div_ceil(GRANULE_BYTES) as usize]);
    }
}

/// Reserves memory for one part of a frame. The first part waits for memory. For later parts, this
/// returns `None` instead of waiting, and the part goes in the next frame.
pub(super) async fn reserve_for_frame(budget: &ByteBudget, bytes: usize, first: bool) -> Option<Arc<Reservation>> {
    let hold = if first { Some(budget.reserve(bytes as u64).await) } else { budget.try_reserve(bytes as u64) };
    hold.map(Arc::new)
}

/// Appends the byte range `part` of the concatenated `pieces` to `out`, without copying.
pub(super) fn push_range(pieces: &[Bytes], part: &Range<u32>, out: &mut Vec<PayloadPart>) {
    let from = part.start as usize;
    let to = part.end as usize;
    let mut at = 0;
    for p in pieces {
        let start = from.max(at);
        let end = to.min(at + p.len());
        if start < end {
            out.push(PayloadPart::Bytes(p.slice(start - at..end - at)));
        }
        at += p.len();
    }
}
