//! Sends written data to workers: to the cache after an upload, and to other hosts before one
//! (decision 0041).

use super::pool::{Remote, SLOT};
use super::{FileRef, Peers, ReadFlags, no_worker, wire_read};
use crate::wire::describe_source;
use bytes::Bytes;
use efc_common::block::segment_range;
use efc_common::checksum::granule_sums;
use efc_common::id::WorkerId;
use efc_common::ring::RingKey;
use efc_common::{Error, Kind, Result};
use efc_proto::data;
use efc_proto::frame::Message;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message as _;
use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Offers and replicas may each have this much on its way, which leaves room for reads in the send
/// queue of one connection.
pub(super) const BYTES_IN_FLIGHT: usize = 3 << 19;
/// What a small message counts as.
const MESSAGE_BYTES_MIN: usize = 48 << 10;
const OFFER_TIMEOUT: Duration = Duration::from_secs(1);
const PART_TIMEOUT: Duration = Duration::from_secs(5);
/// The worker on this host trusts this user, so it takes several segments at once.
const LOCAL_SEGMENTS: usize = 8;

impl Peers {
    /// Gives the pool the `segments` of a file version, which must be in order. `read` supplies
    /// their data. This client has uploaded the version under the write mark of `secret`, in
    /// `parts` or at once.
    ///
    /// # Errors
    /// - [`Kind::NoSpace`] if a worker does not want one.
    /// - [`Kind::Timeout`] if a worker or the network is slow.
    /// - [`Kind::Unsupported`] if the object's ETag does not prove the data.
    pub async fn offer<F: Future<Output = Result<Bytes>>>(
        &self,
        file: &FileRef,
        (secret, parts): (&[u8], &[data::Part]),
        segments: Vec<u32>,
        read: impl Fn(Range<u64>) -> F,
    ) -> Result<()> {
        let first_owner = || self.inner.owners(RingKey::block(file.content, 0)).into_iter().next();
        let worker = &self.inner.host_worker().or_else(first_owner).ok_or_else(|| no_worker(None))?;
        let ends = parts.iter().scan(0, |end, part| {
            *end += part.bytes;
            Some(*end)
        });
        let ends = &Vec::from_iter(ends);
        let read = &read;
        let is_public = self.is_public(file.content);
        let offer = |index| async move {
            let range = segment_range(file.size, index);
            let data = read(range.clone()).await?;
            let segment = Some(wire_read(file, &range, ReadFlags::default()));
            let sums = granule_sums(&data);
            let bytes = data.len();
            let secret = Bytes::copy_from_slice(secret);
            let parts = if index == 0 { parts.to_vec() } else { Vec::new() };
            // The worker passes a whole part on before it answers its last segment.
            let ends_part = range.end == file.size || ends.binary_search(&range.end).is_ok();
            let limit = if ends_part && index > 0 { PART_TIMEOUT } else { OFFER_TIMEOUT };
            self.write(worker, data::Offer { segment, data, sums, secret, parts, is_public }.into(), bytes, limit).await
        };
        let at_once = if worker.is_beside() { LOCAL_SEGMENTS } else { 1 };
        stream::iter(segments).map(Ok).try_for_each_concurrent(at_once, offer).await
    }

    /// Returns up to `count` reachable workers for the replica set `set`. Each is on a host of its
    /// own, and none is on this one.
    pub fn replica_hosts(&self, set: u64, count: usize) -> Vec<WorkerId> {
        let ring = self.inner.ring.current();
        let mut hosts = HashSet::from([self.inner.options.host.clone()]);
        let ranked = ring.owners(RingKey(set), ring.members().len()).into_iter();
        let reachable = ranked.filter(|member| self.inner.pool.remote(member).check_circuit().is_ok());
        reachable.filter(|member| hosts.insert(member.host.clone())).take(count).map(|m| m.id.clone()).collect()
    }

    /// Changes a replica set at `worker`.
    ///
    /// # Errors
    /// Returns [`Kind::NoSpace`] if the worker has no room, or the reason why it cannot be used.
    pub async fn replicate(&self, worker: &WorkerId, request: data::Replicate) -> Result<()> {
        let ring = self.inner.ring.current();
        let left = || Error::new(Kind::Unavailable, "the worker has left the ring");
        let remote = self.inner.pool.remote(ring.member(&worker.0).ok_or_else(left)?);
        let bytes = request.encoded_len();
        self.write(&remote, request.into(), bytes, self.inner.options.deadline).await
    }

    /// Returns the source with this client's current keys.
    ///
    /// # Errors
    /// Fails if it cannot be encoded.
    pub async fn describe_source(&self) -> Result<data::Attach> {
        let source = self.inner.pool.source().ok_or_else(|| no_worker(None))?;
        describe_source(&source.spec, source.keys.as_ref(), source.cache).await
    }

    /// Lets the owner of `key` copy a file of this source, or else the next worker in the ring.
    /// Returns whether the source had a checksum for it, and what the worker has held back.
    ///
    /// # Errors
    /// Returns the error of the last worker that was asked.
    pub async fn transfer(&self, key: RingKey, request: data::Transfer) -> Result<(bool, Option<data::HeldCopy>)> {
        let frames = self
            .inner
            .request_owners(&self.inner.ring.current(), key, &data::Transfer { slot: SLOT, ..request }.into(), 0)
            .await?;
        match frames.first().map(|frame| &frame.message) {
            Some(Message::Data(reply)) => Ok((reply.is_verified, reply.held.as_deref().cloned())),
            _ => Err(Error::new(Kind::Corrupt, "the worker's reply to a copy is malformed")),
        }
    }

    async fn write(&self, remote: &Arc<Remote>, message: Message, bytes: usize, limit: Duration) -> Result<()> {
        let (conn, _) = remote.connection(false).await?;
        if !conn.takes_writes() {
            return Err(Error::new(Kind::Unsupported, "the worker takes no data from a tenant"));
        }
        self.inner.count_traffic(&conn, bytes);
        let in_flight = if matches!(message, Message::Offer(_)) { &self.inner.offers } else { &self.inner.replicas };
        // The semaphore is never closed.
        let _permit = in_flight.acquire_many(bytes.clamp(MESSAGE_BYTES_MIN, BYTES_IN_FLIGHT) as u32).await;
        let slow = |_| Error::new(Kind::Timeout, "the worker is slow to take data");
        timeout(limit, self.inner.request_one(remote, &message, 0)).await.map_err(slow)?.map(drop)
    }
}
