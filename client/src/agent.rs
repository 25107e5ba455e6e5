//! The dashboard agent that runs in every mount and worker. It sends the masters a report every ten
//! seconds, and polls them for orders, which are actions that a user requested in the dashboard.
//!
//! File operations never wait for the agent. While the masters are unreachable, counters accumulate
//! in the process and are reported later.

use crate::master::MasterClient;
use async_trait::async_trait;
use efc_common::task::TaskGroup;
use efc_common::usage::{CROSS_ZONE_BYTES, DOWNLOADED_BYTES, DOWNLOADS, STORE_HEADS, STORE_LISTS, STORE_WRITES};
use efc_common::{Result, Retry, events};
use efc_proto::telemetry::order::Action;
use efc_proto::telemetry::{Event, Job, Order, OrderResult, ReportReply, ReportRequest, Reporter, StoreRequests};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::sleep;

/// The delay before retrying a failed call.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The maximum number of concurrent orders. An order that starts a job, such as a warm-up, counts
/// only until the job has started.
const ORDERS_MAX: usize = 4;

/// The mount or worker that an [`Agent`] represents.
#[async_trait]
pub trait Subject: Send + Sync + 'static {
    /// Returns the current status, and the counters accumulated since the last call.
    async fn report(&self) -> ReportRequest;

    /// Handles the leader's reply to a report.
    fn acknowledged(&self, _reply: ReportReply) {}

    /// Executes an order and returns the text to show in the dashboard.
    async fn execute(&self, action: Action, argument: &str) -> Result<String>;

    /// Runs a job, such as a warm-up, and reports its progress to `master`.
    async fn run(&self, job: Job, master: &MasterClient);
}

/// Sends reports and executes orders on behalf of a [`Subject`].
pub struct Agent {
    master: MasterClient,
    reporter: Reporter,
    subject: Arc<dyn Subject>,
    /// A report that may not have arrived. It is resent unchanged, so that the leader can detect a
    /// duplicate.
    unacknowledged: Mutex<Option<ReportRequest>>,
}

impl Agent {
    /// Starts an agent that runs until `tasks` is cancelled.
    pub fn start(master: MasterClient, reporter: Reporter, subject: Arc<dyn Subject>, tasks: &TaskGroup) -> Arc<Agent> {
        let agent = Arc::new(Agent { master, reporter, subject, unacknowledged: Mutex::default() });
        let reporting = agent.clone();
        tasks.spawn(async move {
            loop {
                // Log quietly, because sessions and heartbeats already warn about unreachable
                // masters.
                let sent =
                    reporting.report(false).await.inspect_err(|e| tracing::debug!(error = %e, "a report failed"));
                sleep(sent.unwrap_or(RETRY_PAUSE)).await;
            }
        });
        tasks.spawn(agent.clone().poll_orders(tasks.clone()));
        agent
    }

    /// Sends a report and returns the delay until the next one. Set `last` to report an unmount,
    /// or a worker that stops on purpose.
    ///
    /// # Errors
    /// Fails if the masters are unreachable or reject the report.
    pub async fn report(&self, last: bool) -> Result<Duration> {
        let mut slot = self.unacknowledged.lock().await;
        if let Some(earlier) = &*slot
            && let Err(e) = self.master.report(earlier).await
            && e.retry() == Retry::Later
        {
            return Err(e);
        }
        *slot = None;
        let report = self.subject.report().await;
        let events =
            events::take().into_iter().map(|(kind, text)| Event { kind: kind.name().into(), text, ..Event::default() });
        let report = slot.insert(ReportRequest {
            reporter: Some(self.reporter.clone()),
            id: rand::random(),
            events: events.collect(),
            last,
            downloaded_bytes: DOWNLOADED_BYTES.swap(0, Relaxed),
            downloads: DOWNLOADS.swap(0, Relaxed),
            cross_zone_bytes: CROSS_ZONE_BYTES.swap(0, Relaxed),
            store_requests: Some(StoreRequests {
                heads: STORE_HEADS.swap(0, Relaxed),
                lists: STORE_LISTS.swap(0, Relaxed),
                writes: STORE_WRITES.swap(0, Relaxed),
            }),
            version: env!("CARGO_PKG_VERSION").into(),
            certificate_end: self.master.trust().certificate_end(),
            ..report
        });
        let reply = self.master.report(report).await?;
        *slot = None;
        let next = Duration::from_millis(reply.next_ms.clamp(100, 60_000));
        self.subject.acknowledged(reply);
        Ok(next)
    }

    async fn poll_orders(self: Arc<Self>, tasks: TaskGroup) {
        let turns = Arc::new(Semaphore::new(ORDERS_MAX));
        while let Ok(turn) = turns.clone().acquire_owned().await {
            match self.master.next_order(&self.reporter).await {
                Ok(order) if order.id == 0 => {}
                Ok(order) => {
                    let agent = self.clone();
                    let group = tasks.clone();
                    tasks.spawn(async move {
                        agent.execute(order, &group).await;
                        drop(turn);
                    });
                }
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    async fn execute(self: Arc<Self>, mut order: Order, tasks: &TaskGroup) {
        let outcome = match order.job.take() {
            Some(job) => {
                let agent = self.clone();
                tasks.spawn(async move { agent.subject.run(job, &agent.master).await });
                Ok(String::new())
            }
            None => self.subject.execute(order.action(), &order.argument).await,
        };
        let result =
            OrderResult { id: order.id, failed: outcome.is_err(), text: outcome.unwrap_or_else(|e| e.to_string()) };
        if let Err(e) = self.master.finish_order(&result).await {
            tracing::debug!(error = %e, "the result of an order was not delivered");
        }
    }
}
