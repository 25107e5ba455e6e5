//! Asks workers to fetch small files before anybody reads them.

use super::{FileRef, Peers, ReadFlags, wire_read};
use efc_common::Result;
use efc_proto::data::ReadMany;
use futures::future::join_all;
use std::collections::BTreeMap;

impl Peers {
    /// Has the first owner of each file fetch it. There may be up to 128 files of up to 1 MiB each.
    ///
    /// # Errors
    /// [`efc_common::Kind::Busy`] if a worker has no room or rate to spare, and those of a read.
    pub async fn prefetch(&self, files: &[FileRef]) -> Result<()> {
        let (ring, mut batches) = (self.inner.ring.current(), BTreeMap::new());
        for file in files {
            let Some(owner) = ring.owners(self.inner.block_key(file, 0), 1).pop() else { continue };
            let new = || (self.inner.pool.remote(&ring, owner), ReadMany::default());
            let (_, batch) = batches.entry(owner.id.clone()).or_insert_with(new);
            batch.prefetch.push(wire_read(file, &(0..file.size), ReadFlags::default()));
        }
        let sent = batches.into_values().map(|(remote, batch)| async move {
            remote.closed_circuit()?;
            self.inner.ask_one(&remote, &batch.into(), 0).await.map(drop)
        });
        join_all(sent).await.into_iter().collect()
    }
}
