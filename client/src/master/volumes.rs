//! The [`MasterClient`] calls for volumes. A volume is a directory with a quota and rate limits
//! that all mounts enforce together.

use super::{MasterClient, Route};
use efc_common::Result;
use efc_common::amount::{Amount, IoLimits};
use efc_proto::control::{
    ChangeVolumeRequest, ListVolumesRequest, UseVolumesReply, UseVolumesRequest, Volume, VolumeRef,
};
use efc_proto::convert::{amount_wire, io_limits_to_wire};

impl MasterClient {
    /// Creates a volume, or returns the existing one if it is identical.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] for an invalid field. Returns [`Kind::AlreadyExists`] if a volume
    /// of that name has a different source or quota, or if another volume uses the directory.
    pub async fn create_volume(&self, volume: Volume) -> Result<Volume> {
        self.call(Route::Leader, &volume, |mut c, r| async move { c.create_volume(r).await }).await
    }

    /// Changes a volume's quota and rate limits. `None` leaves a setting unchanged.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] for an unknown volume, or [`Kind::Invalid`] for a negative quota.
    pub async fn change_volume(
        &self,
        name: &str,
        limit: Option<Amount>,
        io_limits: Option<IoLimits>,
    ) -> Result<Volume> {
        let request = ChangeVolumeRequest {
            name: name.into(),
            limit: limit.and_then(amount_wire),
            io_limits: io_limits.and_then(io_limits_to_wire),
        };
        self.call(Route::Leader, &request, |mut c, r| async move { c.change_volume(r).await }).await
    }

    /// Returns the volume called `name`.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if it does not exist.
    pub async fn get_volume(&self, name: &str) -> Result<Volume> {
        let request = VolumeRef { name: name.into() };
        self.call(Route::Any, &request, |mut c, r| async move { c.get_volume(r).await }).await
    }

    /// Returns all volumes in order of creation.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if no master replies in time.
    pub async fn list_volumes(&self) -> Result<Vec<Volume>> {
        let all = self.call(Route::Any, &ListVolumesRequest {}, |mut c, r| async move { c.list_volumes(r).await });
        Ok(all.await?.volumes)
    }

    /// Deletes a volume and returns its definition. The volume's directory is not removed.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if the volume does not exist.
    pub async fn delete_volume(&self, name: &str) -> Result<Volume> {
        let request = VolumeRef { name: name.into() };
        self.call(Route::Leader, &request, |mut c, r| async move { c.delete_volume(r).await }).await
    }

    /// Reports a mount's usage of its volumes and requests new allowances. An allowance is the
    /// amount that the mount may use without asking again.
    ///
    /// # Errors
    /// Returns [`Kind::Unavailable`] if no leader replies in time.
    pub async fn use_volumes(&self, request: UseVolumesRequest) -> Result<UseVolumesReply> {
        self.call(Route::Leader, &request, |mut c, r| async move { c.use_volumes(r).await }).await
    }
}
