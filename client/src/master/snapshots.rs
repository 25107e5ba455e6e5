//! The [`MasterClient`] calls about the snapshots of datasets.
//!
//! Each call fails with [`Kind::Unavailable`] if no master replies in time.

use super::{MasterClient, Route};
use efc_common::{Error, Kind, Result};
use efc_proto::control::Snapshot;

fn named(dataset: &str, name: &str) -> Snapshot {
    Snapshot { dataset: dataset.into(), name: name.into(), ..Snapshot::default() }
}

impl MasterClient {
    /// Records a snapshot whose index has been stored.
    ///
    /// # Errors
    /// Returns [`Kind::AlreadyExists`] if another snapshot has its name.
    pub async fn create_snapshot(&self, snapshot: &Snapshot) -> Result<()> {
        self.call(Route::Leader, snapshot, |mut c, r| async move { c.create_snapshot(r).await }).await.map(drop)
    }

    async fn find_snapshots(&self, wanted: Snapshot) -> Result<Vec<Snapshot>> {
        Ok(self.call(Route::Any, &wanted, |mut c, r| async move { c.list_snapshots(r).await }).await?.snapshots)
    }

    /// Returns the snapshots of a dataset, without their manifests.
    ///
    /// # Errors
    /// Fails if no master replies.
    pub async fn list_snapshots(&self, dataset: &str) -> Result<Vec<Snapshot>> {
        self.find_snapshots(named(dataset, "")).await
    }

    /// Returns one snapshot of a dataset. `wanted` is a name, a digest or `latest`.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if there is none.
    pub async fn get_snapshot(&self, dataset: &str, wanted: &str) -> Result<Snapshot> {
        let found = self.find_snapshots(named(dataset, wanted)).await?.pop();
        let text = || format!("dataset `{dataset}` has no snapshot `{wanted}`; see `efc snapshot list {dataset}`");
        match found {
            Some(snapshot) if !wanted.is_empty() => Ok(snapshot),
            _ => Err(Error::new(Kind::NotFound, text())),
        }
    }

    /// Removes the record of a snapshot, but not its index.
    ///
    /// # Errors
    /// Returns [`Kind::Busy`] if it is mounted, and [`Kind::NotFound`] if it does not exist.
    pub async fn delete_snapshot(&self, dataset: &str, name: &str) -> Result<()> {
        let snapshot = named(dataset, name);
        self.call(Route::Leader, &snapshot, |mut c, r| async move { c.delete_snapshot(r).await }).await.map(drop)
    }
}
