//! Asks workers in batches for small files and blocks that will be read soon (decision 0066).
//!
//! A worker on this host replies with the files' locations in its memory. Reading those files then
//! needs no further request.

use super::locations::Unread;
use super::pool::Remote;
use super::{FileRef, Peers, ReadFlags, no_worker, wire_read};
use crate::placement;
use crate::wire::unexpected;
use efc_common::Result;
use efc_common::block::BLOCK_BYTES;
use efc_common::id::ContentId;
use efc_common::ring::RingKey;
use efc_proto::data::{Prefetch, Prefetched, Read, Tally, Via};
use efc_proto::frame::{ITEMS_MAX, Message};
use efc_proto::status::from_fail;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

/// The most data that one batch names, so that a slow origin still delivers it within a deadline.
const BATCH_BYTES_MAX: u64 = 32 << 20;

/// A small file or a block to prefetch.
#[derive(Debug, Clone)]
pub struct PrefetchItem {
    /// The file.
    pub file: FileRef,
    /// The start of the block, in bytes.
    pub offset: u64,
    /// Whether the item may come from the origin.
    pub may_fetch: bool,
}

impl PrefetchItem {
    /// Returns the bytes of the file that the item covers.
    pub fn range(&self) -> Range<u64> {
        self.offset..self.file.size.min(self.offset + u64::from(BLOCK_BYTES))
    }

    fn bytes(&self) -> u64 {
        self.range().end - self.offset
    }

    fn key(&self) -> RingKey {
        RingKey::block(self.file.content, self.offset)
    }
}

/// When this host's worker copies a file that another worker owns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostCopy {
    /// It only says where its existing copy is.
    Never,
    /// The host has asked for the file before.
    IfRepeated,
    /// It has room that nobody is using.
    IfRoom,
}

impl Peers {
    /// Divides `all` into batches that have one owner each, and keeps their order within a batch.
    pub fn batches<T>(&self, all: Vec<T>, item_of: impl Fn(&T) -> &PrefetchItem) -> Vec<Vec<T>> {
        let zone = self.zone();
        let mut batches = Vec::<(Vec<T>, u64)>::new();
        let mut open = HashMap::new();
        for one in all {
            let item = item_of(&one);
            let owner = placement::first_owner(&zone.ring, item.key()).map(|owner| &owner.id);
            let has_room = |at: &usize| batches[*at].0.len() < ITEMS_MAX && batches[*at].1 < BATCH_BYTES_MAX;
            let at = open.get(&owner).copied().filter(has_room).unwrap_or(batches.len());
            if at == batches.len() {
                open.insert(owner, at);
                batches.push((Vec::new(), 0));
            }
            let (batch, bytes) = &mut batches[at];
            *bytes += item.bytes();
            batch.push(one);
        }
        batches.into_iter().map(|(batch, _)| batch).collect()
    }

    /// Returns whether the owner of an item is on another host.
    pub fn is_far(&self, item: &PrefetchItem) -> bool {
        self.first_owner(item).is_some_and(|owner| !owner.is_beside())
    }

    /// Returns whether this host has a worker that can keep copies.
    pub fn has_host_worker(&self) -> bool {
        self.inner.host_worker().is_some()
    }

    /// Returns whether [`Peers::read_shared`] has a location for a small file, which may be stale.
    pub fn is_located(&self, content: ContentId) -> bool {
        self.inner.locations.knows(content)
    }

    fn first_owner(&self, item: &PrefetchItem) -> Option<Arc<Remote>> {
        placement::first_owner(&self.zone().ring, item.key()).map(|owner| self.inner.pool.remote(owner))
    }

    /// Sends one of the [`Peers::batches`] to its owner. Returns for each item whether that has
    /// fetched it, or why it lacks it:
    ///
    /// - `NoSpace` if its cache is full.
    /// - `Busy` if the source has a rate limit.
    /// - `NotFound` if the item may not be fetched.
    ///
    /// # Errors
    /// Fails like a read.
    pub async fn prefetch(&self, batch: &[&PrefetchItem]) -> Result<Vec<Result<bool>>> {
        let owner = batch.first().and_then(|item| self.first_owner(item)).ok_or_else(|| no_worker(None))?;
        let items = batch.iter().map(|item| wire_item(item, !item.may_fetch, Via::Owner)).collect();
        self.send_batch(&owner, batch, items).await
    }

    /// Like [`Peers::prefetch`], but asks this host's worker for copies. Nothing comes from the
    /// origin.
    ///
    /// # Errors
    /// Fails like a read.
    pub async fn copy_to_host(&self, batch: &[&PrefetchItem], when: HostCopy) -> Result<Vec<Result<bool>>> {
        let host = self.inner.host_worker().ok_or_else(|| no_worker(None))?;
        let via = match when {
            HostCopy::Never => Via::Owner,
            HostCopy::IfRepeated => Via::CopyIfRepeated,
            HostCopy::IfRoom => Via::CopyIfRoom,
        };
        self.send_batch(&host, batch, batch.iter().map(|item| wire_item(item, true, via)).collect()).await
    }

    /// Adds `amount` to the count of what the clients of this source have lately read of a `set`,
    /// and returns the sum.
    ///
    /// # Errors
    /// Fails like a read.
    pub async fn tally(&self, set: ContentId, amount: u64) -> Result<u64> {
        let ring = self.inner.ring.current();
        let owner = placement::first_owner(&ring, RingKey::block(set, 0)).ok_or_else(|| no_worker(None))?;
        let tally = Tally { slot: super::pool::SLOT, set: set.0.to_vec().into(), amount };
        match self.ask(owner, &tally.into()).await?.pop().map(|frame| frame.message) {
            Some(Message::Data(reply)) => Ok(reply.total),
            other => Err(unexpected(&other)),
        }
    }

    /// Sends the `items` that stand for `batch`, and remembers the locations in the reply.
    async fn send_batch(
        &self,
        remote: &Arc<Remote>,
        batch: &[&PrefetchItem],
        items: Vec<Read>,
    ) -> Result<Vec<Result<bool>>> {
        remote.check_circuit()?;
        let are_copies = items.iter().any(|read| read.via().is_copy());
        let locations = self.inner.locations();
        let fetches = batch.iter().zip(&items).filter(|(_, read)| !read.cached_only);
        let expected = locations.owed.expect(fetches.map(|(item, _)| item.bytes()).sum());
        let (conn, mut frames) = self.inner.exchange(remote, &Prefetch { items }.into(), 0).await?;
        let reply = match frames.pop().map(|frame| frame.message) {
            Some(Message::Data(reply)) if reply.files.len() == batch.len() => reply,
            other => return Err(unexpected(&other)),
        };
        let note = |(item, outcome): (&&PrefetchItem, Prefetched)| {
            if let Some(fail) = &outcome.fail {
                return Err(from_fail(fail));
            }
            if outcome.was_fetched {
                expected.fetched(item.bytes());
            }
            let id = outcome.content[..].try_into().ok().map(ContentId);
            let unread = (id.is_some() || item.may_fetch && are_copies).then_some(Unread { id });
            locations.remember(item.file.content, 0, &outcome.locations, &conn, unread);
            Ok(outcome.was_fetched)
        };
        Ok(batch.iter().zip(reply.files).map(note).collect())
    }
}

fn wire_item(item: &PrefetchItem, cached_only: bool, via: Via) -> Read {
    Read { by_location: true, via: via.into(), ..wire_read(&item.file, &item.range(), ReadFlags { cached_only }) }
}
