//! The [`MasterClient`] calls that support the dashboard.
//!
//! Mounts and workers send reports and job progress, and poll for orders, which are actions that a
//! user requested in the dashboard. Masters request pages and history from each other.

use super::{MasterClient, Route};
use crate::channel::error_from_status;
use efc_common::Result;
use efc_proto::control::{Alert, ListAlertsRequest};
use efc_proto::telemetry::{
    HistoryChanges, HistoryCursor, Job, Order, OrderResult, PageReply, PageRequest, ReportReply, ReportRequest,
    Reporter,
};
use std::time::Duration;
use tonic::Request;

/// How long a master keeps [`MasterClient::next_order`] open.
pub const ORDER_POLL: Duration = Duration::from_secs(30);

impl MasterClient {
    /// Sends counters and status to the leader.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::Unavailable`] if no leader replies in time.
    pub async fn report(&self, report: &ReportRequest) -> Result<ReportReply> {
        self.call(Route::Leader, report, |mut c, r| async move { c.report(r).await }).await
    }

    /// Long-polls for the next order. If none arrives within [`ORDER_POLL`], returns an empty order
    /// whose action is `None`.
    ///
    /// # Errors
    /// Fails if the leader is unreachable or rejects the request.
    pub async fn next_order(&self, reporter: &Reporter) -> Result<Order> {
        self.call_within(Route::Leader, ORDER_POLL, reporter, |mut c, r| async move { c.next_order(r).await }).await
    }

    /// Reports the result of an order.
    ///
    /// # Errors
    /// Fails if the leader is unreachable or rejects the result.
    pub async fn finish_order(&self, result: &OrderResult) -> Result<()> {
        self.call(Route::Leader, result, |mut c, r| async move { c.finish_order(r).await }).await.map(drop)
    }

    /// Stores a job's progress and returns the masters' updated record of the job.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::NotFound`] if the masters no longer know the job.
    pub async fn update_job(&self, job: &Job) -> Result<Job> {
        self.call(Route::Leader, job, |mut c, r| async move { c.update_job(r).await }).await
    }

    /// Returns the cluster's current problems, worst first.
    ///
    /// # Errors
    /// Fails if no leader replies, or if the caller may not inspect the cluster.
    pub async fn list_alerts(&self) -> Result<Vec<Alert>> {
        let list = self.call(Route::Leader, &ListAlertsRequest {}, |mut c, r| async move { c.list_alerts(r).await });
        Ok(list.await?.alerts)
    }

    /// Requests a dashboard page from the master at `addr`. This is never retried, because a page
    /// request may perform an action.
    ///
    /// # Errors
    /// Fails if that master is unreachable or returns an error.
    pub async fn page_at(&self, addr: &str, page: PageRequest) -> Result<PageReply> {
        Ok(self.client(addr)?.page(self.timed(page)).await.map_err(|s| error_from_status(&s))?.into_inner())
    }

    /// Fetches the dashboard history changes after `cursor` from the master at `addr`, without
    /// retrying.
    ///
    /// # Errors
    /// Fails if that master is unreachable or returns an error.
    pub async fn history_at(&self, addr: &str, cursor: HistoryCursor) -> Result<HistoryChanges> {
        Ok(self.client(addr)?.copy_history(self.timed(cursor)).await.map_err(|s| error_from_status(&s))?.into_inner())
    }

    fn timed<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.deadline);
        request
    }
}
