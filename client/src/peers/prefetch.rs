//! Asks workers to load small files into the cache before they are read.
//!
//! A worker on this host replies with the files' locations in its memory. Reading those files then
//! needs no further request.

use super::pool::Remote;
use super::{FileRef, Peers, ReadFlags, wire_read};
use efc_common::Result;
use efc_common::id::ContentId;
use efc_proto::data::{Read, ReadMany};
use efc_proto::frame::Message;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Peers {
    /// Asks the worker that owns each file to fetch it. Accepts up to 128 files of up to 1 MiB
    /// each.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::NoSpace`] if a worker's cache is full, and
    /// [`efc_common::Kind::Busy`] if the source is rate-limited. Can also fail like a read.
    pub async fn prefetch(&self, files: &[FileRef]) -> Result<()> {
        let (ring, mut batches) = (self.inner.ring.current(), BTreeMap::new());
        for file in files {
            let Some(owner) = ring.owners(self.inner.block_key(file, 0), 1).pop() else { continue };
            let new = || (self.inner.pool.remote(&ring, owner), Vec::new());
            batches.entry(&owner.id).or_insert_with(new).1.push(file);
        }
        let sent = batches.values().map(|(remote, files)| self.prefetch_at(remote, files));
        join_all(sent).await.into_iter().collect()
    }

    async fn prefetch_at(&self, remote: &Arc<Remote>, files: &[&FileRef]) -> Result<()> {
        remote.check_circuit()?;
        let read =
            |file: &&FileRef| Read { by_location: true, ..wire_read(file, &(0..file.size), ReadFlags::default()) };
        let request = ReadMany { prefetch: files.iter().map(read).collect(), ..ReadMany::default() };
        let (conn, frames) = self.inner.exchange(remote, &request.into(), 0).await?;
        for frame in frames {
            let Message::Data(reply) = frame.message else { continue };
            for (file, placed) in files.iter().zip(reply.files).filter(|(_, placed)| !placed.locations.is_empty()) {
                let id = placed.content[..].try_into().ok().map(ContentId);
                self.inner.locations().remember(self.inner.content(file), 0, &placed.locations, &conn, id);
            }
        }
        Ok(())
    }
}
