//! Asks workers to load small files and blocks into the cache before they are read.
//!
//! A worker on this host replies with the files' locations in its memory. Reading those files then
//! needs no further request. The same reply can be asked for files that are cached already.

use super::pool::Remote;
use super::{FileRef, Peers, ReadFlags, wire_read};
use crate::placement;
use efc_common::block::BLOCK_BYTES;
use efc_common::id::ContentId;
use efc_common::ring::RingKey;
use efc_common::{Error, Kind, Result};
use efc_proto::data::{Read, ReadMany, Tally};
use efc_proto::frame::Message;
use futures::future::{join_all, try_join_all};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A small file or a block to prefetch.
#[derive(Debug, Clone)]
pub struct PrefetchItem {
    /// The file.
    pub file: FileRef,
    /// The start of the block, in bytes.
    pub offset: u64,
}

/// The items for one worker, each with its index among all items.
type Batch<'a> = (Arc<Remote>, Vec<(usize, &'a PrefetchItem)>);

impl Peers {
    /// Asks the worker that owns each item to fetch it. Accepts up to 128 items. Returns the
    /// indexes of the items that were already cached or being fetched.
    ///
    /// # Errors
    /// Returns [`Kind::NoSpace`] if a worker's cache is full, and
    /// [`Kind::Busy`] if the source is rate-limited. Can also fail like a read.
    pub async fn prefetch(&self, items: &[PrefetchItem]) -> Result<Vec<usize>> {
        let request = |prefetch| ReadMany { prefetch, ..ReadMany::default() };
        let sent = self.by_owner(items).map(|batch| self.send_batch(batch, request));
        Ok(join_all(sent).await.into_iter().collect::<Result<Vec<_>>>()?.concat())
    }

    /// Asks the workers on this host where they keep these small files, for [`Peers::read_shared`].
    /// Accepts up to 128 files, and fetches nothing.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if a worker is too old. Can also fail like a read.
    pub async fn locate(&self, files: impl Iterator<Item = FileRef>) -> Result<()> {
        let unknown = files.filter(|file| !self.inner.locations.knows(file.content));
        let items = Vec::from_iter(unknown.map(|file| PrefetchItem { file, offset: 0 }));
        let request = |locate| ReadMany { locate, ..ReadMany::default() };
        let host = self.inner.host_worker();
        let beside =
            |(owner, items): (Arc<Remote>, _)| Some((if owner.is_beside() { owner } else { host.clone()? }, items));
        let mut local: Vec<Batch<'_>> = Vec::new();
        for (worker, items) in self.by_owner(&items).filter_map(beside) {
            match local.iter_mut().find(|(known, _)| Arc::ptr_eq(known, &worker)) {
                Some((_, all)) => all.extend(items),
                None => local.push((worker, items)),
            }
        }
        try_join_all(local.into_iter().map(|batch| self.send_batch(batch, request))).await.map(drop)
    }

    /// Adds `amount` to the count of what the clients of this source have lately read of a `set`,
    /// and returns the sum.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if the worker is too old. Can also fail like a read.
    pub async fn tally(&self, set: ContentId, amount: u64) -> Result<u64> {
        let ring = self.inner.ring.current();
        let owner = placement::first_owner(&ring, RingKey::block(set, 0));
        let remote = self.inner.pool.remote(owner.ok_or_else(|| Error::new(Kind::Unavailable, "no worker"))?);
        remote.check_circuit()?;
        let tally = Some(Tally { slot: super::pool::SLOT, set: set.0.to_vec().into(), amount });
        let (_, frames) = self.inner.exchange(&remote, &ReadMany { tally, ..ReadMany::default() }.into(), 0).await?;
        Ok(frames
            .iter()
            .map(|frame| if let Message::Data(reply) = &frame.message { reply.total } else { 0 })
            .max()
            .unwrap_or(0))
    }

    fn by_owner<'a>(&self, items: &'a [PrefetchItem]) -> impl Iterator<Item = Batch<'a>> + use<'a> {
        let zone = self.zone();
        let mut batches = BTreeMap::new();
        for (index, item) in items.iter().enumerate() {
            let key = RingKey::block(item.file.content, item.offset);
            let Some(owner) = placement::first_owner(&zone.ring, key) else { continue };
            let new = || (self.inner.pool.remote(owner), Vec::new());
            batches.entry(&owner.id).or_insert_with(new).1.push((index, item));
        }
        Vec::from_iter(batches.into_values()).into_iter()
    }

    /// Remembers the locations in the reply, and returns the indexes of the cached items.
    async fn send_batch(&self, (remote, items): Batch<'_>, request: fn(Vec<Read>) -> ReadMany) -> Result<Vec<usize>> {
        remote.check_circuit()?;
        let read = |(_, item): &(usize, &PrefetchItem)| Read {
            by_location: true,
            ..wire_read(
                &item.file,
                &(item.offset..item.file.size.min(item.offset + BLOCK_BYTES as u64)),
                ReadFlags::default(),
            )
        };
        let request = request(items.iter().map(read).collect());
        let (conn, frames) = self.inner.exchange(&remote, &request.into(), 0).await?;
        let mut cached = Vec::new();
        for frame in frames {
            let Message::Data(reply) = frame.message else { continue };
            for ((index, item), placed) in items.iter().zip(reply.files) {
                cached.extend(placed.was_cached.then_some(*index));
                let id = placed.content[..].try_into().ok().map(ContentId);
                self.inner.locations().remember(item.file.content, 0, &placed.locations, &conn, id);
            }
        }
        Ok(cached)
    }
}
