//! The calls behind the dashboard: reports, orders, jobs and pages.

use super::{MasterClient, Who};
use crate::channel::of_transport;
use efc_common::Result;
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
    /// [`efc_common::Kind::Unavailable`] without a leader, as for all calls here.
    pub async fn report(&self, report: &ReportRequest) -> Result<ReportReply> {
        self.call(Who::Leader, report, |mut c, r| async move { c.report(r).await }).await
    }

    /// Waits for an order. After [`ORDER_POLL`] it returns one whose action is `None`.
    ///
    /// # Errors
    /// The error of the masters.
    pub async fn next_order(&self, reporter: &Reporter) -> Result<Order> {
        self.call_within(Who::Leader, ORDER_POLL, reporter, |mut c, r| async move { c.next_order(r).await }).await
    }

    /// Answers an order.
    ///
    /// # Errors
    /// The error of the masters.
    pub async fn finish_order(&self, result: &OrderResult) -> Result<()> {
        self.call(Who::Leader, result, |mut c, r| async move { c.finish_order(r).await }).await.map(drop)
    }

    /// Stores the progress of a job, and returns the job as the masters have it.
    ///
    /// # Errors
    /// [`efc_common::Kind::NotFound`] if the masters have forgotten it.
    pub async fn update_job(&self, job: &Job) -> Result<Job> {
        self.call(Who::Leader, job, |mut c, r| async move { c.update_job(r).await }).await
    }

    /// Has the master at `addr` render a page. It makes one attempt, since a page may be an action.
    ///
    /// # Errors
    /// The error of that master or of the connection.
    pub async fn page_at(&self, addr: &str, page: PageRequest) -> Result<PageReply> {
        Ok(self.client(addr)?.page(self.timed(page)).await.map_err(|s| of_transport(&s))?.into_inner())
    }

    /// The changes to the history of the master at `addr` after `cursor`. It makes one attempt.
    ///
    /// # Errors
    /// The error of that master or of the connection.
    pub async fn history_at(&self, addr: &str, cursor: HistoryCursor) -> Result<HistoryChanges> {
        Ok(self.client(addr)?.copy_history(self.timed(cursor)).await.map_err(|s| of_transport(&s))?.into_inner())
    }

    /// Makes the next call to `addr` look the name up again. It may lead to another host by now.
    pub fn disconnect(&self, addr: &str) {
        self.shared.known.lock().channels.remove(addr);
    }

    fn timed<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.deadline);
        request
    }
}
