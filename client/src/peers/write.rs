//! Sends written data to workers: to its owners after an upload, and to other hosts before one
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
use prost::Message as _;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Offers and replicas may each have this much on its way, which leaves room for reads in the send
/// queue of one connection.
pub(super) const BYTES_IN_FLIGHT: usize = 3 << 19;
/// What a small message counts as.
const MESSAGE_BYTES_MIN: usize = 48 << 10;
const OFFER_TIMEOUT: Duration = Duration::from_secs(1);

impl Peers {
    /// Gives its owner the segment `index` of a file version that this client has uploaded
    /// under the write mark of `secret`.
    ///
    /// # Errors
    /// Returns [`Kind::NoSpace`] if the worker does not want it, and [`Kind::Timeout`] if the
    /// worker or the network is slow.
    pub async fn offer(&self, file: &FileRef, secret: &[u8], index: u32, data: Bytes) -> Result<()> {
        let range = segment_range(file.size, index);
        let owner = self.inner.owners(RingKey::block(file.content, range.start)).into_iter().next();
        let (segment, sums) = (Some(wire_read(file, &range, ReadFlags::default())), granule_sums(&data));
        let (bytes, offer) = (data.len(), data::Offer { segment, data, sums, secret: Bytes::copy_from_slice(secret) });
        self.write(&owner.ok_or_else(|| no_worker(None))?, offer.into(), bytes).await
    }

    /// Returns up to `count` reachable workers for the replica set `set`. Each is on a host of its
    /// own, and none is on this one.
    pub fn replica_hosts(&self, set: u64, count: usize) -> Vec<WorkerId> {
        let (ring, mut hosts) = (self.inner.ring.current(), HashSet::from([self.inner.options.host.clone()]));
        let ranked = ring.owners(RingKey(set), ring.members().len()).into_iter();
        let reachable = ranked.filter(|member| self.inner.pool.remote(&ring, member).check_circuit().is_ok());
        reachable.filter(|member| hosts.insert(member.host.clone())).take(count).map(|m| m.id.clone()).collect()
    }

    /// Changes a replica set at `worker`.
    ///
    /// # Errors
    /// Returns [`Kind::NoSpace`] if the worker has no room, or the reason why it cannot be used.
    pub async fn replicate(&self, worker: &WorkerId, request: data::Replicate) -> Result<()> {
        let ring = self.inner.ring.current();
        let left = || Error::new(Kind::Unavailable, "the worker has left the ring");
        let remote = self.inner.pool.remote(&ring, ring.member(&worker.0).ok_or_else(left)?);
        let bytes = request.encoded_len();
        self.write(&remote, request.into(), bytes).await
    }

    /// Returns the source with this client's current keys.
    ///
    /// # Errors
    /// Fails if it cannot be encoded.
    pub async fn describe_source(&self) -> Result<data::Attach> {
        let (spec, keys) = self.inner.pool.source().ok_or_else(|| no_worker(None))?;
        describe_source(&spec, keys.as_ref(), self.inner.options.cache).await
    }

    /// Lets the owner of `key` copy a file of this source, or else the next worker in the ring.
    ///
    /// # Errors
    /// Returns the error of the last worker that was asked.
    pub async fn transfer(&self, key: RingKey, request: data::Transfer) -> Result<()> {
        self.inner.request_owners(key, &data::Transfer { slot: SLOT, ..request }.into(), 0).await.map(drop)
    }

    async fn write(&self, remote: &Arc<Remote>, message: Message, bytes: usize) -> Result<()> {
        if !remote.connection(false).await?.0.takes_writes() {
            return Err(Error::new(Kind::Unsupported, "the worker is too old, or takes no data from a tenant"));
        }
        let (in_flight, limit) = match message {
            Message::Offer(_) => (&self.inner.offers, OFFER_TIMEOUT),
            _ => (&self.inner.replicas, self.inner.options.deadline),
        };
        // The semaphore is never closed.
        let _permit = in_flight.acquire_many(bytes.clamp(MESSAGE_BYTES_MIN, BYTES_IN_FLIGHT) as u32).await;
        let slow = |_| Error::new(Kind::Timeout, "the worker is slow to take data");
        timeout(limit, self.inner.request_one(remote, &message, 0)).await.map_err(slow)?.map(drop)
    }
}
