//! Delivers *orders*, the dashboard's commands to mounts and workers. Also tracks *jobs*, the
//! warm-ups and measurements that some orders start.
//!
//! Mounts do not listen on a port, so each keeps a long poll open to the leader. An order fails
//! unless it is delivered to a poll within a few seconds. Orders are never queued, so they cannot
//! start long after they were issued.

use super::Telemetry;
use super::frames::SECOND_US;
use super::history::Series;
use super::reports::{address, worker_address};
use efc_client::master::ORDER_POLL;
use efc_common::units::now_us;
use efc_common::{Error, Kind, Result};
use efc_proto::telemetry::job::State;
use efc_proto::telemetry::order::Action;
use efc_proto::telemetry::{Job, Order, OrderResult, Reporter};
use efc_trust::Peer;
use prost::Message;
use rand::seq::IteratorRandom;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

/// The timeout for an order, whose result a browser waits for. If a remote browser has no client
/// certificate, the HTTP server closes the connection after ten seconds, so this must be shorter.
const ORDER_TIMEOUT: Duration = Duration::from_secs(7);
/// A job is shown as failed if it reports no progress for this long.
const JOB_SILENCE_US: u64 = 30 * SECOND_US;
const JOB_BYTES_MAX: usize = 16 << 10;

#[derive(Default)]
pub(super) struct Orders {
    /// The open long polls, by the id of the mount or worker.
    polls: HashMap<String, oneshot::Sender<Order>>,
    /// The callers that are waiting for a result, by order id.
    results: HashMap<u64, oneshot::Sender<OrderResult>>,
}

impl Orders {
    pub(super) fn forget_closed(&mut self) {
        self.polls.retain(|_, poll| !poll.is_closed());
        self.results.retain(|_, result| !result.is_closed());
    }
}

fn series_of(job: &Job) -> Series {
    if job.files_max > 0 { Series::Surveys } else { Series::Jobs }
}

impl Telemetry {
    /// Waits for the next order for a mount or worker. Returns an empty order if the poll times
    /// out. The job in an order then belongs to `owner`.
    pub(crate) async fn next_order(&self, peer: &Peer, owner: String, reporter: &Reporter) -> Result<Order> {
        let (poll, order) = oneshot::channel();
        self.orders.lock().polls.insert(address(peer, &owner, reporter)?, poll);
        // Check the leadership periodically. A watch would wake thousands of open polls for each
        // log entry.
        let deposed = async {
            while self.node.view().leads {
                sleep(Duration::from_secs(2)).await;
            }
        };
        tokio::select! {
            Ok(order) = order => {
                let given = order.job.clone().map(|job| self.update_job(Job { owner, ..job }));
                given.transpose().map(|_| order)
            }
            () = sleep(ORDER_POLL) => Ok(Order::default()),
            () = deposed => Err(self.node.not_leader()),
        }
    }

    /// Delivers the result of an order to the request that is waiting for it.
    pub(crate) fn finish_order(&self, result: OrderResult) {
        if let Some(page) = self.orders.lock().results.remove(&result.id) {
            // The dashboard request that was waiting for this result may have been cancelled.
            let _ = page.send(result);
        }
    }

    /// Sends an order to the mount with the given id, and returns its reply.
    pub(crate) async fn order(&self, mount: &str, action: Action, argument: &str) -> Result<String> {
        self.send(mount, Order { action: action.into(), argument: argument.into(), ..Order::default() }).await
    }

    async fn send(&self, to: &str, mut order: Order) -> Result<String> {
        // The id is random, so that only the recipient can submit the result.
        order.id = rand::random_range(1..=u64::MAX);
        let (page, result) = oneshot::channel();
        self.orders.lock().results.insert(order.id, page);
        let deliver = || self.orders.lock().polls.remove(to).is_some_and(|poll| poll.send(order.clone()).is_ok());
        let answered = async {
            while !deliver() {
                sleep(Duration::from_millis(20)).await;
            }
            result.await
        };
        match timeout(ORDER_TIMEOUT, answered).await {
            Ok(Ok(result)) if result.failed => Err(Error::new(Kind::Invalid, result.text)),
            Ok(Ok(result)) => Ok(result.text),
            _ => Err(Error::new(Kind::Timeout, "the process did not answer in time; run the command on its node")),
        }
    }

    /// Starts a job on a mount of the dataset, or on a worker if no mount is suitable. Mounts are
    /// preferred because they are sure to have the origin's credentials.
    pub(crate) async fn start_job(&self, job: Job) -> Result<()> {
        self.node.require_leader()?;
        let mounts = self.mounts().into_iter().filter(|m| !m.is_tenant && m.has_all_of(&job.dataset));
        let workers =
            self.node.read(|s| Vec::from_iter(s.workers().filter(|w| w.in_ring()).map(|w| worker_address(&w.id.0))));
        let is_polling = |address: &String| self.orders.lock().polls.get(address).is_some_and(|poll| !poll.is_closed());
        let mount = mounts.filter(|m| !m.is_silent()).map(|m| m.id.clone()).max_by_key(is_polling);
        let runner = mount.or_else(|| workers.into_iter().choose(&mut rand::rng()));
        let runner = runner
            .ok_or_else(|| Error::new(Kind::Unavailable, "no worker is in the ring; start one with `efc worker`"))?;
        let mut job = self.update_job(job)?;
        if let Err(e) = self
            .send(&runner, Order { action: Action::RunJob.into(), job: Some(job.clone()), ..Order::default() })
            .await
        {
            job.set_state(State::Failed);
            job.progress.get_or_insert_default().errors.push(e.to_string());
            return self.update_job(job).and(Err(e));
        }
        Ok(())
    }

    /// Starts a job in the background. A failure to deliver it is recorded in the job.
    pub(crate) fn start_job_later(self: &Arc<Self>, job: Job) {
        let telemetry = self.clone();
        self.tasks.spawn(async move { drop(telemetry.start_job(job).await) });
    }

    /// Creates a job if its id is 0, and otherwise updates its state and progress. A finished job
    /// is left unchanged. Returns the stored job.
    pub(crate) fn update_job(&self, mut update: Job) -> Result<Job> {
        if let Some(progress) = &mut update.progress {
            progress.errors.truncate(1);
        }
        if update.encoded_len() > JOB_BYTES_MAX {
            return Err(Error::new(Kind::Invalid, "the description of the job is too long"));
        }
        block_in_place(|| {
            let _alone = self.updating_job.lock();
            let mut job = match update.id {
                0 => Job { id: self.unique_time(), state: State::Running.into(), ..update.clone() },
                _ => self.stored_job(&update)?,
            };
            if job.state() == State::Running {
                let updated_us = now_us().max(job.updated_us.saturating_add(1));
                let owner = if job.owner.is_empty() { update.owner } else { job.owner };
                job = Job { state: update.state, progress: update.progress.or(job.progress), updated_us, owner, ..job };
                self.history.put(series_of(&job), job.id, job.updated_us, &job)?;
            }
            Ok(job)
        })
    }

    /// Returns the record of the job that `update` is about. Blocks on disk I/O.
    pub(crate) fn stored_job(&self, update: &Job) -> Result<Job> {
        let missing = || Error::new(Kind::NotFound, format!("there is no job {}", update.id));
        self.history.get(series_of(update), update.id)?.ok_or_else(missing)
    }

    /// Returns all jobs, newest first. Blocks on disk I/O.
    pub(crate) fn jobs(&self) -> Result<Vec<Job>> {
        let mut jobs: Vec<Job> = self.history.newest_first([Series::Jobs, Series::Surveys])?;
        for job in jobs.iter_mut().filter(|j| j.state() == State::Running && j.updated_us < now_us() - JOB_SILENCE_US) {
            job.set_state(State::Failed);
            job.progress.get_or_insert_default().errors =
                vec!["The process that ran this job has stopped reporting. Start the job again.".into()];
        }
        Ok(jobs)
    }
}
