//! The part of a mount or a worker that talks to the dashboard. It sends a report every ten
//! seconds, and carries out the orders that it polls for.
//!
//! Nothing that serves files waits for it. While the masters are away, the counters add up in the
//! process and arrive later.

use crate::master::MasterClient;
use crate::warm::{self, Tree};
use async_trait::async_trait;
use efc_common::task::TaskGroup;
use efc_common::{Error, Kind, Result, Retry, events};
use efc_proto::telemetry::order::Action;
use efc_proto::telemetry::{Event, Job, Order, OrderResult, ReportReply, ReportRequest, Reporter};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::sleep;

/// The pause after a call that failed.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// Orders that run at the same time. A job counts only until it has started.
const ORDERS_MAX: usize = 4;

/// The process that an [`Agent`] speaks for.
#[async_trait]
pub trait Subject: Send + Sync + 'static {
    /// Its status, and its counters since the last call.
    async fn report(&self) -> ReportRequest;

    /// Receives the leader's answer to a report.
    fn acknowledged(&self, _reply: ReportReply) {}

    /// Carries out an order, and returns the text for the page.
    async fn obey(&self, action: Action, argument: &str) -> Result<String>;

    /// The trees that a job has to walk.
    async fn trees(&self, job: &Job, tasks: &TaskGroup) -> Result<Vec<Tree>>;
}

/// Reports for a [`Subject`] and takes its orders.
pub struct Agent {
    master: MasterClient,
    reporter: Reporter,
    subject: Arc<dyn Subject>,
    /// A report that may not have arrived. It is sent again unchanged, so that it counts once.
    unacknowledged: Mutex<Option<ReportRequest>>,
}

impl Agent {
    /// Starts an agent that runs until `tasks` stop.
    pub fn start(master: MasterClient, reporter: Reporter, subject: Arc<dyn Subject>, tasks: &TaskGroup) -> Arc<Agent> {
        let agent = Arc::new(Agent { master, reporter, subject, unacknowledged: Mutex::default() });
        let reporting = agent.clone();
        tasks.spawn(async move {
            loop {
                // Sessions and heartbeats already warn when the masters are away.
                let sent =
                    reporting.report(false).await.inspect_err(|e| tracing::debug!(error = %e, "a report failed"));
                sleep(sent.unwrap_or(RETRY_PAUSE)).await;
            }
        });
        tasks.spawn(agent.clone().take_orders(tasks.clone()));
        agent
    }

    /// Sends a report now, and returns when the next one is due. `last` announces an unmount.
    ///
    /// # Errors
    /// The error of the masters.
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
        let reporter = Some(self.reporter.clone());
        let report =
            slot.insert(ReportRequest { reporter, id: rand::random(), events: events.collect(), last, ..report });
        let reply = self.master.report(report).await?;
        *slot = None;
        let next = Duration::from_millis(reply.next_ms.clamp(100, 60_000));
        self.subject.acknowledged(reply);
        Ok(next)
    }

    async fn take_orders(self: Arc<Self>, tasks: TaskGroup) {
        let turns = Arc::new(Semaphore::new(ORDERS_MAX));
        while let Ok(turn) = turns.clone().acquire_owned().await {
            match self.master.next_order(&self.reporter).await {
                Ok(order) if order.id == 0 => {}
                Ok(order) => {
                    let (agent, group) = (self.clone(), tasks.clone());
                    tasks.spawn(async move {
                        agent.obey(order, &group).await;
                        drop(turn);
                    });
                }
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    async fn obey(self: Arc<Self>, mut order: Order, tasks: &TaskGroup) {
        let outcome = match order.job.take() {
            Some(job) => {
                tasks.spawn(self.clone().run(job));
                Ok(String::new())
            }
            None => self.subject.obey(order.action(), &order.argument).await,
        };
        let result =
            OrderResult { id: order.id, failed: outcome.is_err(), text: outcome.unwrap_or_else(|e| e.to_string()) };
        if let Err(e) = self.master.finish_order(&result).await {
            tracing::debug!(error = %e, "the result of an order was not delivered");
        }
    }

    async fn run(self: Arc<Self>, job: Job) {
        let tasks = TaskGroup::new();
        let _stop = tasks.token().drop_guard();
        let walk = warm::Walk::for_job(&job);
        let work = async {
            match self.subject.trees(&job, &tasks).await {
                Ok(trees) if trees.is_empty() => {
                    walk.fail(&job.path, &Error::new(Kind::NotFound, "the dataset has no such path"))
                }
                Ok(trees) => walk.run(&trees).await,
                Err(e) => walk.fail(&job.dataset, &e),
            }
        };
        warm::track(&self.master, job.clone(), || walk.progress(), work).await;
    }
}
