//! Serves the requests with which other workers move segments. See [`crate::neighbours`].

use super::frame::push_range;
use super::{Service, wire_tier};
use crate::flight::FetchedSegment;
use crate::reply::Replier;
use crate::socket::PayloadPart;
use crate::store::{Store, blocking};
use efc_common::block::{BLOCK_BYTES, SEGMENT_BYTES};
use efc_common::id::{ContentId, SegmentKey};
use efc_common::{Error, Kind, Result};
use efc_proto::data;
use std::sync::Arc;

const WORKER_ID_BYTES_MAX: usize = 253;

fn content_id(bytes: &[u8]) -> Result<ContentId> {
    bytes.try_into().map(ContentId).map_err(|_| Error::new(Kind::Invalid, "a content id must have 16 bytes"))
}

fn segment_key(id: &data::SegmentId) -> Result<SegmentKey> {
    Ok(SegmentKey { content: content_id(&id.content)?, index: id.index })
}

impl Service {
    /// Sends the requested segments up to the first one that is missing, or names a lender.
    pub(crate) async fn lend(&self, to: &Replier, request: data::Borrow) -> Result<()> {
        let end = data::Data { last: true, ..Default::default() };
        for hit in &request.hits {
            let key = segment_key(hit)?;
            self.store.count_copy_hit(&key);
            self.prefetches.record_read((key.content, key.index), true);
        }
        for (item, id) in (0..).zip(&request.batch) {
            self.lend_one(to, segment_key(id)?, 0, data::Data { item, ..Default::default() }).await?;
        }
        if request.count == 0 {
            return to.message(end).await;
        }
        let content = content_id(&request.content)?;
        let segments = request.first..request.first.saturating_add(request.count.min(BLOCK_BYTES / SEGMENT_BYTES));
        if let Some(borrower) = request.borrower.filter(|borrower| borrower.worker.len() <= WORKER_ID_BYTES_MAX) {
            // A copy has readers, so it counts as a hit. Those of a former owner have gone
            // elsewhere. A warm-up has none yet, and a hit would end the protection of its data.
            let find = if request.is_warmup { Store::peek } else { Store::get };
            if !segments.clone().all(|index| find(&self.store, &SegmentKey { content, index }).is_some()) {
                return to.message(end).await;
            }
            let lender = self.lenders.lock().choose(content, segments.clone(), borrower, self.store.now_s());
            if lender.is_some() {
                return to.message(data::Data { lender, ..end }).await;
            }
        }
        for index in segments.clone() {
            let head = data::Data { last: index + 1 == segments.end, ..Default::default() };
            if !self.lend_one(to, SegmentKey { content, index }, request.flight, head).await? {
                return to.message(end).await;
            }
        }
        Ok(())
    }

    /// Sends a segment from the store or from the flight with this id, with the other fields of
    /// `head`. Returns whether it was there.
    async fn lend_one(&self, to: &Replier, key: SegmentKey, flight: u64, head: data::Data) -> Result<bool> {
        let flight = self.fetcher.flights().find(&key, flight);
        let found = match &flight {
            Some(flight) => flight.ready(key.index).await.and_then(|()| flight.get(key.index)).ok(),
            None => self.store.peek(&key).map(FetchedSegment::Stored),
        };
        let is_public = match &found {
            Some(FetchedSegment::Stored(segment)) => segment.is_public(),
            _ => flight.is_some_and(|flight| flight.is_public()),
        };
        let public = Vec::from_iter(is_public.then(|| key.content.short()));
        // The budget for data in flight may be held by fetches that wait for the borrower.
        let mut parts = Vec::new();
        let mut holds = vec![Arc::new(to.window().reserve(SEGMENT_BYTES.into()).await)];
        let (sums, len, tier) = match found {
            Some(FetchedSegment::Stored(segment)) => {
                let sums = segment.sums().to_vec();
                let len = segment.len();
                let tier = wire_tier(segment.tier());
                parts.push(match segment.sendable() {
                    true => PayloadPart::Stored { segment, from: 0, len },
                    false => match self.read_tier(segment, 0..len).await {
                        Ok(bytes) => PayloadPart::Bytes(bytes),
                        Err(_) => return Ok(false),
                    },
                });
                (sums, len, tier)
            }
            Some(FetchedSegment::Buffered { pieces, sums, hold }) => {
                let len = pieces.iter().map(|piece| piece.len() as u32).sum();
                push_range(&pieces, &(0..len), &mut parts);
                holds.push(hold);
                (sums.to_vec(), len, data::Tier::Memory)
            }
            None => return Ok(false),
        };
        let offset = u64::from(key.index) * u64::from(SEGMENT_BYTES);
        let head = data::Data { offset, sums, tier: tier.into(), public, ..head };
        to.send(&head.into(), parts, len as usize, holds).await.map(|()| true)
    }

    /// Takes a consent from another worker, or tells it of one.
    pub(crate) async fn share_consent(&self, to: &Replier, request: data::Consent) -> Result<()> {
        let has_consent = self.fetcher.consents.answer(content_id(&request.token)?, request.is_given).await;
        to.message(data::Data { last: true, has_consent, ..Default::default() }).await
    }

    /// Stores a segment that another worker hands over.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if it is damaged, and [`Kind::NoSpace`] if it is not stored.
    pub(crate) async fn take_over(&self, to: &Replier, put: data::Put) -> Result<()> {
        let key = SegmentKey { content: content_id(&put.content)?, index: put.index };
        let store = self.store.clone();
        self.fetcher.catalog.lock().mark_used(put.label);
        blocking(move || store.import(key, put)).await??;
        to.message(data::Data { last: true, ..Default::default() }).await
    }
}
