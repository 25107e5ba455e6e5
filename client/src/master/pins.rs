//! The [`MasterClient`] calls with which operators say what the cluster should keep cached.

use super::{MasterClient, Route};
use efc_common::Result;
use efc_proto::control::{ListJobsRequest, ListPinsRequest, Pin};
use efc_proto::telemetry::{Job, Target};

impl MasterClient {
    /// Has the cluster keep `target` cached.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::NotFound`] for an unknown dataset or snapshot.
    pub async fn add_pin(&self, target: &Target) -> Result<Pin> {
        self.call(Route::Leader, target, |mut c, r| async move { c.add_pin(r).await }).await
    }

    /// Removes and returns the pins at and below `target`. The default target covers all paths.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::Busy`] if another pin would still cover it.
    pub async fn remove_pins(&self, target: &Target) -> Result<Vec<Pin>> {
        Ok(self.call(Route::Leader, target, |mut c, r| async move { c.remove_pins(r).await }).await?.pins)
    }

    /// Returns all pins, and how much of each is cached.
    ///
    /// # Errors
    /// Fails if no leader replies.
    pub async fn list_pins(&self) -> Result<Vec<Pin>> {
        Ok(self.call(Route::Leader, &ListPinsRequest {}, |mut c, r| async move { c.list_pins(r).await }).await?.pins)
    }

    /// Starts a warm-up that outlasts this process.
    ///
    /// # Errors
    /// Fails if there is nobody to run it.
    pub async fn start_job(&self, job: &Job) -> Result<Job> {
        self.call(Route::Leader, job, |mut c, r| async move { c.start_job(r).await }).await
    }

    /// Returns the jobs that users have started, newest first.
    ///
    /// # Errors
    /// Fails if no leader replies.
    pub async fn list_jobs(&self) -> Result<Vec<Job>> {
        Ok(self.call(Route::Leader, &ListJobsRequest {}, |mut c, r| async move { c.list_jobs(r).await }).await?.jobs)
    }
}
