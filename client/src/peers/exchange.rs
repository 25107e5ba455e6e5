//! The requests with which workers move segments between each other (decisions 0039 and 0040).
//!
//! They share the mounts' pooled connections, circuit breakers and test for a worker that lags.

use super::pool::Remote;
use super::{PeersOptions, PeersState};
use crate::ring::RingWatch;
use crate::wire::{Connection, Identity, Replies};
use crate::zone::Zone;
use bytes::Bytes;
use efc_common::block::{SEGMENT_BYTES, segment_range};
use efc_common::checksum;
use efc_common::id::{ContentId, SegmentKey, WorkerId};
use efc_common::ring::Member;
use efc_common::{Error, Kind, Result};
use efc_proto::data;
use efc_proto::frame::{Frame, Message};
use efc_proto::status::from_fail;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// A worker's client for the other workers.
pub struct Exchange(Arc<PeersState>);

/// The replies to one `Borrow`.
pub struct Loan<'a> {
    peers: &'a PeersState,
    remote: Arc<Remote>,
    conn: Arc<Connection>,
    replies: Replies,
    size: u64,
    next: u32,
}

/// What a worker has answered.
pub enum Lent {
    /// The next segment, which has been verified.
    Segment(Bytes),
    /// The worker to ask instead.
    Elsewhere(data::Lender),
    /// The worker lacks the next segment.
    Nothing,
}

/// A verified segment from [`Exchange::borrow_batch`].
pub struct Borrowed {
    /// Its index in the request.
    pub item: usize,
    /// Its content.
    pub bytes: Bytes,
    /// The checksum of each granule.
    pub sums: Vec<u32>,
}

fn slow() -> Error {
    Error::new(Kind::Unavailable, "another worker is slow to answer")
}

fn wrong_segment() -> Error {
    Error::new(Kind::Corrupt, "a worker has sent another segment than requested")
}

impl Exchange {
    /// Creates a client that gives up on a worker that lags for `hedge_after`.
    pub fn new(ring: Arc<RingWatch>, me: Identity, zone: String, hedge_after: Duration) -> Exchange {
        let options =
            PeersOptions { hedge_after, connections_per_worker: 1, host: String::new(), zone, ..Default::default() };
        Exchange(PeersState::new(ring, None, me, options))
    }

    /// Returns the cache statistics of every worker.
    pub async fn cache_stat(&self) -> Vec<(WorkerId, Result<data::CacheStats>)> {
        super::Peers { inner: self.0.clone() }.cache_stat().await
    }

    /// Returns this worker's zone, and the workers with which it shares the blocks.
    pub fn zone(&self) -> Arc<Zone> {
        self.0.zone.current()
    }

    fn remote(&self, member: &Member) -> Arc<Remote> {
        self.0.pool.remote(member)
    }

    /// Returns whether `member` is neither down nor avoided.
    pub fn is_reachable(&self, member: &Member) -> bool {
        self.remote(member).check_circuit().is_ok()
    }

    /// Asks `member` for segments of a file of `size` bytes.
    ///
    /// # Errors
    /// Fails if the worker is unreachable, or if the request is not on its way within `limit`.
    pub async fn borrow(&self, member: &Member, request: data::Borrow, size: u64, limit: Duration) -> Result<Loan<'_>> {
        let remote = self.remote(member);
        let next = request.first;
        let bytes = request.count * SEGMENT_BYTES;
        let message = request.into();
        let deadline = Instant::now() + self.0.options.deadline;
        let mut fresh = false;
        let sent = timeout(limit, self.0.send(&remote, &message, deadline, bytes as usize, &mut fresh)).await;
        let (conn, replies) = sent.map_err(|_| slow())??;
        Ok(Loan { peers: &self.0, remote, conn, replies, size, next })
    }

    /// Returns those of the `segments` that `member` has. Each comes with its length.
    ///
    /// # Errors
    /// Fails if the worker is unreachable or sends wrong data, or after `limit`.
    pub async fn borrow_batch(
        &self,
        member: &Member,
        segments: &[(SegmentKey, u32)],
        limit: Duration,
    ) -> Result<Vec<Borrowed>> {
        let id =
            |(key, _): &(SegmentKey, u32)| data::SegmentId { content: key.content.0.to_vec().into(), index: key.index };
        let request = data::Borrow { batch: segments.iter().map(id).collect(), ..Default::default() };
        let bulk_max = segments.iter().map(|(_, len)| *len as usize).sum();
        let frames = self.request(member, request.into(), bulk_max, limit).await?;
        let verify = |Frame { message, bulk, .. }| match message {
            Message::Data(d) if segments.get(d.item as usize).is_some_and(|(_, len)| *len as usize == bulk.len()) => {
                checksum::verify(&bulk, &d.sums)?;
                Ok(Borrowed { item: d.item as usize, bytes: bulk, sums: d.sums })
            }
            _ => Err(wrong_segment()),
        };
        frames.into_iter().filter(|frame| !frame.bulk.is_empty()).map(verify).collect()
    }

    /// Sends a `Put`, or another request whose answer has no data.
    ///
    /// # Errors
    /// Returns [`Kind::NoSpace`] if the worker does not store a segment. Also fails after `limit`.
    pub async fn tell(&self, member: &Member, message: Message, limit: Duration) -> Result<()> {
        self.request(member, message, 0, limit).await.map(drop)
    }

    /// Sends a `Consent`, and returns whether `member` knows of it.
    ///
    /// # Errors
    /// Fails if the worker is unreachable, or after `limit`.
    pub async fn consent(&self, member: &Member, request: data::Consent, limit: Duration) -> Result<bool> {
        let frames = self.request(member, request.into(), 0, limit).await?;
        Ok(frames.iter().any(|frame| matches!(&frame.message, Message::Data(data) if data.has_consent)))
    }

    /// See [`super::Peers::is_public`].
    pub fn is_public(&self, content: ContentId) -> bool {
        self.0.is_public(content)
    }

    async fn request(&self, member: &Member, message: Message, bulk_max: usize, limit: Duration) -> Result<Vec<Frame>> {
        let remote = self.remote(member);
        let sent = timeout(limit, self.0.request_one(&remote, &message, bulk_max)).await;
        sent.inspect_err(|_| self.0.pool.avoid(&remote)).map_err(|_| slow())?
    }
}

impl Loan<'_> {
    /// Returns the next answer. A worker that lags or takes longer than `limit` is then avoided.
    ///
    /// # Errors
    /// Fails in those cases too.
    pub async fn next(&mut self, limit: Duration) -> Result<Lent> {
        let first = async { self.peers.next_frame(&self.conn, &mut self.replies).await.map(Some) };
        let frame = timeout(limit, self.peers.hedged(&self.remote, first, Some(async { Ok(None) }))).await;
        let frame =
            frame.inspect_err(|_| self.peers.pool.avoid(&self.remote)).map_err(|_| slow())??.ok_or_else(slow)?;
        let range = segment_range(self.size, self.next);
        match frame.message {
            Message::Data(d) if frame.bulk.is_empty() => Ok(d.lender.map_or(Lent::Nothing, Lent::Elsewhere)),
            Message::Data(d) if d.offset == range.start && frame.bulk.len() as u64 == range.end - range.start => {
                checksum::verify(&frame.bulk, &d.sums)?;
                self.next += 1;
                Ok(Lent::Segment(frame.bulk))
            }
            Message::Fail(fail) => Err(from_fail(&fail)),
            _ => Err(wrong_segment()),
        }
    }
}
