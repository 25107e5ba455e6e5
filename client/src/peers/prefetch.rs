//! Asks workers to load small files into the cache before they are read.

use super::{FileRef, Peers, ReadFlags, wire_read};
use efc_common::Result;
use efc_proto::data::ReadMany;
use futures::future::join_all;
use std::collections::BTreeMap;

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
            let new = || (self.inner.pool.remote(&ring, owner), ReadMany::default());
            let (_, batch) = batches.entry(owner.id.clone()).or_insert_with(new);
            batch.prefetch.push(wire_read(file, &(0..file.size), ReadFlags::default()));
        }
        let sent = batches.into_values().map(|(remote, batch)| async move {
            remote.check_circuit()?;
            self.inner.request_one(&remote, &batch.into(), 0).await.map(drop)
        });
        join_all(sent).await.into_iter().collect()
    }
}
