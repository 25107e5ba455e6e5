//! The [`MasterClient`] calls about the pool of workers: its ring, its shares and its replicated
//! writes.
//!
//! Each call fails with [`efc_common::Kind::Unavailable`] if no master replies in time.

use super::{MasterClient, Route};
use efc_common::Result;
use efc_common::id::RingEpoch;
use efc_proto::control::{
    CheckReplicasReply, CheckReplicasRequest, GetRingRequest, ListDatasetsReply, ListDatasetsRequest, ReplicaSet,
    RingReply, Share,
};
use std::time::Duration;

impl MasterClient {
    /// Long-polls for the ring. Returns immediately if the ring is newer than `known` or the
    /// masters belong to a different `cluster`. Otherwise waits up to `wait` for a change.
    ///
    /// This client's [`efc_trust::Trust`] also learns which certificates are revoked.
    ///
    /// # Errors
    /// Fails if no master replies.
    pub async fn get_ring(&self, known: RingEpoch, cluster: &str, wait: Duration) -> Result<RingReply> {
        self.poll_ring((known, cluster), wait, false).await
    }

    /// Like [`MasterClient::get_ring`], but the reply may hold only the changes since `known`.
    ///
    /// # Errors
    /// Fails if no master replies.
    pub async fn get_ring_changes(&self, known: RingEpoch, cluster: &str, wait: Duration) -> Result<RingReply> {
        self.poll_ring((known, cluster), wait, true).await
    }

    async fn poll_ring(&self, known: (RingEpoch, &str), wait: Duration, takes_changes: bool) -> Result<RingReply> {
        let wait_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
        let request = GetRingRequest { known_epoch: known.0.0, wait_ms, cluster: known.1.into(), takes_changes };
        let ring = self.call_within(Route::Any, wait, &request, |mut c, r| async move { c.get_ring(r).await }).await?;
        self.learn_revocations(&ring);
        Ok(ring)
    }

    /// Returns all datasets and shares, sorted by name.
    ///
    /// # Errors
    /// Fails if no master replies.
    pub async fn list_datasets_and_shares(&self) -> Result<ListDatasetsReply> {
        self.call(Route::Any, &ListDatasetsRequest {}, |mut c, r| async move { c.list_datasets(r).await }).await
    }

    /// Creates or replaces a share.
    ///
    /// # Errors
    /// Fails if a field is invalid, or if a dataset does not exist or belongs to another share.
    pub async fn set_share(&self, share: &Share) -> Result<Share> {
        self.call(Route::Leader, share, |mut c, r| async move { c.set_share(r).await }).await
    }

    /// Deletes a share.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::NotFound`] if it does not exist.
    pub async fn delete_share(&self, name: &str) -> Result<()> {
        let share = Share { name: name.into(), ..Share::default() };
        self.call(Route::Leader, &share, |mut c, r| async move { c.delete_share(r).await }).await.map(drop)
    }

    /// Records which workers hold the unflushed files of a session.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::NotFound`] or [`efc_common::Kind::Stale`] if that incarnation of
    /// the session has ended.
    pub async fn set_replicas(&self, set: &ReplicaSet) -> Result<()> {
        self.call(Route::Leader, set, |mut c, r| async move { c.set_replicas(r).await }).await.map(drop)
    }

    /// Returns the replica set of `session`, and whether workers have uploaded the set `id`.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::NotFound`] unless `session` is 0 or an open one of this client.
    pub async fn get_replicas(&self, session: u64, id: u64) -> Result<ReplicaSet> {
        let asked = ReplicaSet { session, id, ..ReplicaSet::default() };
        self.call(Route::Leader, &asked, |mut c, r| async move { c.get_replicas(r).await }).await
    }

    /// Reports the replica sets that a worker holds, and returns what it must do with them.
    ///
    /// # Errors
    /// Fails if no leader replies.
    pub async fn check_replicas(&self, request: &CheckReplicasRequest) -> Result<CheckReplicasReply> {
        self.call(Route::Leader, request, |mut c, r| async move { c.check_replicas(r).await }).await
    }
}
