//! Starts and tracks *jobs*, which are walks that load or measure a tree.
//!
//! The masters have no keys for any store, so a mount or a worker runs each job. If that process
//! falls silent, another takes the job over. What is already cached costs it no second fetch. Only
//! the job of a command that walks by itself ends with its process.

use super::Telemetry;
use super::frames::SECOND_US;
use super::history::Series;
use super::reports::{LiveMount, worker_address};
use efc_common::events::EventKind;
use efc_common::source::{SecretRef, SourceSpec};
use efc_common::units::now_us;
use efc_common::{Error, Kind, Result};
use efc_proto::telemetry::job::State;
use efc_proto::telemetry::order::Action;
use efc_proto::telemetry::{Job, Order};
use prost::Message;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::block_in_place;

/// A job has lost its process if it reports no progress for this long.
pub(super) const SILENCE_US: u64 = 15 * SECOND_US;
/// A job that has lost this many processes may be what kills them.
const STARTS_MAX: u32 = 8;
const WATCH_EVERY: Duration = Duration::from_secs(3);
const JOB_BYTES_MAX: usize = 16 << 10;

/// Returns whether a mount can see the files of a job.
fn can_run(mount: &LiveMount, job: &Job) -> bool {
    let has_source = |url: &String| url.contains("://") && Path::new(&job.dataset).starts_with(url);
    let has_files = mount.has_all_of(&job.dataset) || mount.status.datasets.iter().any(has_source);
    has_files && job.snapshot.is_empty() && mount.option("snapshot").is_none() && !mount.is_tenant && !mount.is_silent()
}

fn failed(mut job: Job, reason: String) -> Job {
    job.set_state(State::Failed);
    let progress = job.progress.get_or_insert_default();
    progress.failed += 1;
    progress.errors = vec![reason];
    job
}

impl Telemetry {
    /// Returns the id of the process that suits a job best. A mount is sure to have the origin's
    /// credentials, but one with a rate limit has no time to spare.
    fn runner_for(&self, job: &Job) -> Result<String> {
        let (workers, sources) = self.node.read(|s| {
            let mounts = s.datasets().get(&job.dataset).map(|dataset| &dataset.mounts);
            let sources = mounts.map(|all| Vec::from_iter(all.iter().map(|mount| mount.source_json.clone())));
            (Vec::from_iter(s.workers().filter(|w| w.in_ring()).map(|w| worker_address(&w.id.0))), sources)
        });
        if workers.is_empty() {
            return Err(Error::new(Kind::Unavailable, "no worker is in the ring; start one with `efc worker`"));
        }
        let is_open_to_workers = sources.is_some() || job.may_use_worker && !job.source_json.is_empty();
        let mut specs =
            sources.iter().flatten().chain([&job.source_json]).filter_map(|s| SourceSpec::from_record(s).ok());
        let may_lack_access =
            specs.any(|spec| spec.kind.is_local() || spec.needs_keys() && spec.secret == SecretRef::Env);
        let mounts = self.mounts().into_iter().filter(|mount| can_run(mount, job));
        let mounts = mounts.map(|mount| (if mount.is_rate_limited() { 1 } else { 3 }, mount.id.clone()));
        let workers =
            workers.into_iter().filter(|_| is_open_to_workers).map(|id| (if may_lack_access { 0 } else { 2 }, id));
        let best = mounts.chain(workers).max_by_key(|(rank, id)| (self.is_polling(id), *rank, rand::random::<u32>()));
        let text = "no mount of this source can load it; mount it, or make it a dataset";
        best.map(|(_, id)| id).ok_or_else(|| Error::new(Kind::Unavailable, text))
    }

    /// Starts a warm-up or a measurement that a user has asked for, and returns its record.
    pub(crate) async fn start_for_user(&self, job: Job) -> Result<Job> {
        self.node.require_leader()?;
        let runner = self.runner_for(&job)?;
        let job = self.update_job(Job { id: 0, starts: 1, ..job })?;
        self.give(job.clone(), Ok(runner)).await?;
        let text = format!("Started a {} of {}.", if job.measure { "measurement" } else { "warm-up" }, job.dataset);
        self.change(&job.author, &text, "/datasets");
        self.await_second_copy().await;
        Ok(job)
    }

    /// Starts one of the leader's own jobs in the background. A failure is recorded in the job.
    pub(super) fn start_round(self: &Arc<Self>, job: Job) {
        let Ok(job) = self.update_job(Job { starts: 1, ..job }) else { return };
        let this = self.clone();
        self.tasks.spawn(async move { drop(this.give(job.clone(), this.runner_for(&job)).await) });
    }

    async fn give(&self, job: Job, runner: Result<String>) -> Result<()> {
        let given = async { self.send_job(&runner?, &job).await }.await;
        given.or_else(|e| self.update_job(failed(job, e.to_string())).and(Err(e)))
    }

    async fn send_job(&self, runner: &str, job: &Job) -> Result<()> {
        let order = Order { action: Action::RunJob.into(), job: Some(job.clone()), ..Order::default() };
        self.send(runner, order).await.map(drop)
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
            let job = match update.id {
                0 => Job { id: self.unique_time(), state: State::Running.into(), ..update.clone() },
                _ => self.stored_job(&update)?,
            };
            if job.state() != State::Running {
                return Ok(job);
            }
            let owner = if job.owner.is_empty() { update.owner } else { job.owner };
            self.store_job(Job { state: update.state, progress: update.progress.or(job.progress), owner, ..job })
        })
    }

    /// The caller must hold `updating_job`. Blocks on disk I/O.
    fn store_job(&self, job: Job) -> Result<Job> {
        let job = Job { updated_us: now_us().max(job.updated_us.saturating_add(1)), ..job };
        self.note_round(&job);
        if job.is_automatic() {
            return Ok(job);
        }
        self.history.put(Series::Jobs, job.id, job.updated_us, &job)?;
        if job.state() == State::Failed {
            let what = if job.measure { "measurement" } else { "warm-up" };
            self.event(EventKind::Failure, &format!("The {what} of {} has failed.", job.dataset), "/datasets");
        }
        Ok(job)
    }

    /// Returns the record of the job that `update` is about. Blocks on disk I/O.
    pub(crate) fn stored_job(&self, update: &Job) -> Result<Job> {
        let stored = match update.is_automatic() {
            true => self.running_round(update),
            false => self.history.get(Series::Jobs, update.id)?,
        };
        stored.ok_or_else(|| Error::new(Kind::NotFound, format!("there is no job {}", update.id)))
    }

    /// Returns whether a job is not about a dataset that has been deleted, or about its namesake.
    pub(super) fn is_of_current_dataset(&self, job: &Job) -> bool {
        // A job's id is its start time.
        let created_ms = self.node.read(|s| s.datasets().get(&job.dataset).map(|dataset| dataset.created_ms));
        created_ms.map_or(job.dataset.contains("://"), |created_ms| created_ms <= job.id / 1000)
    }

    /// Returns the jobs that users have started, newest first. Blocks on disk I/O.
    pub(crate) fn jobs(&self) -> Result<Vec<Job>> {
        let mut jobs: Vec<Job> = self.history.newest_first([Series::Jobs])?;
        jobs.retain(|job| self.is_of_current_dataset(job));
        Ok(jobs)
    }

    /// Gives the jobs whose processes have fallen silent to others.
    pub(super) async fn watch_jobs(self: Arc<Self>) {
        // Nobody could report to this master before it led.
        let mut leads_since = now_us();
        loop {
            tokio::time::sleep(WATCH_EVERY).await;
            if !self.node.view().leads {
                leads_since = now_us();
                continue;
            }
            let is_silent =
                |job: &Job| job.state() == State::Running && job.updated_us.max(leads_since) + SILENCE_US < now_us();
            // The timer already reports a history that cannot be used.
            for job in block_in_place(|| self.jobs()).into_iter().flatten().filter(is_silent) {
                if let Err(e) = self.restart(job).await {
                    tracing::debug!(error = %e, "cannot start a job again");
                }
            }
        }
    }

    async fn restart(&self, job: Job) -> Result<()> {
        if !(1..STARTS_MAX).contains(&job.starts) {
            let reason = "The process that ran this job has stopped reporting. Start the job again.";
            return self.update_job(failed(job, reason.into())).map(drop);
        }
        let runner = self.runner_for(&job)?;
        let job = block_in_place(|| {
            let _alone = self.updating_job.lock();
            let job = self.stored_job(&job)?;
            match job.state() {
                State::Running => self.store_job(Job { owner: String::new(), starts: job.starts + 1, ..job }),
                _ => Err(Error::new(Kind::Stale, "the job has just ended")),
            }
        })?;
        self.send_job(&runner, &job).await
    }
}
