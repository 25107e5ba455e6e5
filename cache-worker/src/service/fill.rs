//! Loads ranges into the cache for a warm-up. A range counts as loaded only if it is then cached.

use super::{ReadPlan, Service, file_version, origin_bytes};
use crate::flight::{FileVersion, Flight, SegmentSource};
use crate::reply::Replier;
use crate::source::AttachedSource;
use crate::store::{InsertOptions, blocking};
use efc_common::block::{BLOCK_BYTES, SEGMENT_BYTES, segments};
use efc_common::policy::PinMark;
use efc_common::{Error, Kind, Result};
use efc_proto::data;
use std::sync::Arc;

impl Service {
    /// Loads a range into the cache. The reply contains a byte count but no data. With
    /// `cached_only`, this only checks that the range is cached, which does not count as a read.
    ///
    /// # Errors
    /// Returns [`Kind::NoSpace`] if the cache does not hold the whole range afterwards.
    pub(crate) async fn fill(
        &self,
        to: &Replier,
        source: Arc<AttachedSource>,
        keep: InsertOptions,
        read: &data::Read,
    ) -> Result<()> {
        let mut reply = data::Data { offset: read.offset, last: true, ..Default::default() };
        reply.set_tier(data::Tier::Memory);
        let file = file_version(source.clone(), &read.locator, &read.version, read.size)?;
        let range = read.offset..read.offset.saturating_add(read.length.min(BLOCK_BYTES).into()).min(read.size);
        if range.is_empty() {
            return Err(Error::new(Kind::Invalid, "the range to load is empty, or outside the file"));
        }
        let keys = Vec::from_iter(segments(range.clone()).map(|index| file.key(index)));
        let missing = Vec::from_iter(keys.iter().filter(|key| !self.store.contains(key)));
        let pin = read.pin.map(PinMark::from);
        let missing_bytes = (range.end - range.start).min(missing.len() as u64 * u64::from(SEGMENT_BYTES));
        let mut is_cached = match missing.first() {
            None if read.cached_only || pin.is_some() => true,
            Some(_) if read.cached_only => false,
            // Each round of the pin would otherwise fetch the same data in vain.
            Some(key) if pin.is_some() && !self.store.has_room_to_pin(key, missing_bytes) => false,
            _ => {
                let keep = pin.map_or(keep, |mark| InsertOptions { pinned: true, mark, ..keep });
                let plan = || self.plan_read(source.clone(), InsertOptions { warmed: true, ..keep }, read, 0, 0);
                // The first attempt may join a reader's fetch, whose data the cache may refuse.
                let (is_cached, has_joined) = self.load(plan()?, &mut reply).await?;
                is_cached || has_joined && self.load(plan()?, &mut reply).await?.0
            }
        };
        if pin.is_some() && !read.cached_only {
            let store = self.store.clone();
            is_cached &= blocking(move || keys.iter().filter(|key| store.pin(key, pin)).count() == keys.len()).await?;
        }
        if !is_cached {
            let text = "a worker cannot cache the data, because it is too small, or full of pinned data or \
                open files, or its disks fail; see `efc cache stat`";
            return Err(Error::new(Kind::NoSpace, text));
        }
        to.message(reply).await
    }

    /// Fetches the missing segments. Returns whether all segments are cached now, and whether any
    /// of them came from another request's fetch.
    async fn load(&self, mut w: ReadPlan, reply: &mut data::Data) -> Result<(bool, bool)> {
        self.start(&mut w);
        // If the file was prefetched, mark it as used now. Otherwise, the first read after this
        // warm-up would count as served from the origin instead of as a hit.
        self.record_request(&w, |_| true);
        let mut before: Option<&Arc<Flight>> = None;
        let mut has_joined = false;
        for piece in w.pieces.iter().flatten() {
            let SegmentSource::InFlight { flight, started } = piece else { continue };
            if before.replace(flight).is_some_and(|b| Arc::ptr_eq(b, flight)) {
                continue;
            }
            flight.ended().await?;
            reply.set_tier(data::Tier::Origin);
            has_joined |= !started;
        }
        reply.filled += origin_bytes(&w.own_flights());
        let store = self.store.clone();
        // The plan keeps the segments from being evicted meanwhile.
        let rewarm = move |file: &FileVersion, index| store.rewarm(&file.key(index), file.keep);
        Ok((blocking(move || (w.first..w.end()).all(|index| rewarm(&w.file, index))).await?, has_joined))
    }
}
