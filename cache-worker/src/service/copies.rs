//! Applies [`crate::spread`] to reads: whether to make a copy, and whether to send a reader to one.

use super::{ReadPlan, Service};
use crate::flight::{FileVersion, SegmentSource};
use crate::store::CopyTerms;
use efc_proto::data::{Read, Via};
use std::ops::Range;

/// A copy that nobody has read for this long makes room for one that is only predicted.
const UNUSED_S: u32 = 3600;

impl Service {
    /// Records the demand for `segments`, and sets the terms of a copy in `file`. Returns whether
    /// missing segments may be fetched, and the value for `Data.spread` or 0.
    pub(super) fn weigh(&self, file: &mut FileVersion, read: &Read, segments: Range<u32>, reader: u16) -> (bool, u32) {
        let content = file.content;
        let first = file.key(segments.start);
        let record = |reader| self.demand.record(content, segments, reader, self.store.now_s());
        let has_room = |terms: &CopyTerms| self.store.takes_copy(&first, *terms, read.length.into());
        let terms = match read.via() {
            _ if read.fill_only => return (true, 0),
            Via::Owner => return (!read.cached_only, 0),
            via @ (Via::OwnerOrHost | Via::OwnerOrRing) => {
                let hot = record(reader).filter(|past| past.is_hot(via, read.length));
                return (!read.cached_only, hot.map_or(0, |past| past.readers));
            }
            Via::Copy => Some(CopyTerms::HOT),
            Via::CopyIfRepeated => record(0).map(|past| CopyTerms::repeated(past.read_s)).filter(has_room),
            Via::CopyIfRoom => Some(CopyTerms::repeated(self.store.now_s().saturating_sub(UNUSED_S))).filter(has_room),
        };
        file.keep.copy = terms;
        file.keep.pinned = false;
        (terms.is_some(), 0)
    }

    /// Waits for the fetches of a read, and returns whether other workers can then copy all of it.
    pub(super) async fn can_lend(&self, plan: &ReadPlan) -> bool {
        for piece in &plan.pieces {
            if let Some(SegmentSource::InFlight { flight, .. }) = piece {
                // The read itself reports the error.
                let _ = flight.ended().await;
            }
        }
        (plan.first..plan.end()).all(|index| self.store.contains(&plan.file.key(index)))
    }
}
