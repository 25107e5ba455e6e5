//! Serves the requests with which other workers move segments (see [`crate::neighbours`]).

use super::{Service, blocking, wire_tier};
use crate::reply::Replier;
use crate::socket::PayloadPart;
use efc_common::block::{BLOCK_BYTES, SEGMENT_BYTES};
use efc_common::id::{ContentId, SegmentKey};
use efc_common::{Error, Kind, Result};
use efc_proto::data;
use std::sync::Arc;

fn content_id(bytes: &[u8]) -> Result<ContentId> {
    bytes.try_into().map(ContentId).map_err(|_| Error::new(Kind::Invalid, "a content id must have 16 bytes"))
}

impl Service {
    /// Sends the requested segments up to the first one that is missing. They do not count as hits,
    /// because the readers have gone to another worker.
    pub(crate) async fn lend(&self, to: &Replier, request: data::Borrow) -> Result<()> {
        let content = content_id(&request.content)?;
        let end = request.first.saturating_add(request.count.min(BLOCK_BYTES / SEGMENT_BYTES));
        for index in request.first..end {
            // The budget for data in flight may be held by fetches that wait for the borrower.
            let hold = Arc::new(to.window().reserve(SEGMENT_BYTES.into()).await);
            let found = match self.store.peek(&SegmentKey { content, index }) {
                Some(segment) => self.read_tier(segment.clone(), 0..segment.len()).await.ok().zip(Some(segment)),
                None => None,
            };
            let Some((bytes, segment)) = found else {
                return to.message(data::Data { last: true, ..Default::default() }).await;
            };
            let (offset, sums) = (u64::from(index) * u64::from(SEGMENT_BYTES), segment.sums().to_vec());
            let tier = wire_tier(segment.tier()).into();
            let head = data::Data { offset, sums, tier, last: index + 1 == end, ..Default::default() };
            to.send(&head.into(), vec![PayloadPart::Bytes(bytes)], segment.len() as usize, vec![hold]).await?;
        }
        Ok(())
    }

    /// Stores a segment that another worker hands over.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if it is damaged, and [`Kind::NoSpace`] if it is not stored.
    pub(crate) async fn take_over(&self, to: &Replier, put: data::Put) -> Result<()> {
        let (key, store) = (SegmentKey { content: content_id(&put.content)?, index: put.index }, self.store.clone());
        self.fetcher.catalog.lock().mark_used(put.label);
        blocking(move || store.import(key, put)).await??;
        to.message(data::Data { last: true, ..Default::default() }).await
    }
}
