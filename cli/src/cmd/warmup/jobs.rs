//! Starts, lists, follows and cancels the warm-ups that the masters know.

use super::WarmupArgs;
use crate::context::Context;
use crate::data_path::DataPath;
use crate::dataset::{check_exists, cluster_of};
use crate::output::{ago, percent};
use crate::progress::Progress;
use crate::table::TextTable;
use efc_client::master::MasterClient;
use efc_common::units::show_bytes;
use efc_common::{Error, Kind, Result};
use efc_proto::telemetry::job::State;
use efc_proto::telemetry::{Job, JobProgress};
use serde::Serialize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const FOLLOW_EVERY: Duration = Duration::from_millis(500);
const JOBS_SHOWN: usize = 50;

/// One warm-up in the JSON output.
#[derive(Debug, Serialize)]
struct JobRow {
    /// Its number, which is also its start as Unix time in microseconds.
    id: u64,
    /// The name of a dataset, or the URL of a source.
    dataset: String,
    path: String,
    /// `running`, `done`, `cancelled` or `failed`.
    state: &'static str,
    author: String,
    #[serde(flatten)]
    progress: JobProgress,
}

/// The JSON output of `efc warmup --background` and `--list`.
#[derive(Debug, Serialize)]
struct JobList {
    jobs: Vec<JobRow>,
}

impl From<Job> for JobRow {
    fn from(job: Job) -> JobRow {
        let state = job.state_name();
        let Job { id, dataset, path, author, progress, .. } = job;
        JobRow { id, dataset, path, state, author, progress: progress.unwrap_or_default() }
    }
}

impl JobRow {
    fn shown_path(&self) -> String {
        format!("{}{}", self.dataset.trim_end_matches('/'), self.path.trim_end_matches('/'))
    }
}

pub(super) async fn start(context: &Context, args: &WarmupArgs) -> Result<()> {
    let paths = args.paths.iter().map(DataPath::parse).collect::<Result<Vec<_>>>()?;
    let cluster = cluster_of(context, &paths).await?;
    let mut targets = Vec::new();
    for path in &paths {
        check_exists((context, &args.store), &cluster, path).await?;
        targets.extend(path.targets(context, &args.store).await?);
    }
    let mut jobs = Vec::new();
    for target in targets {
        jobs.push(cluster.master.start_job(&Job { replicas: args.replicas().0, ..Job::of(target) }).await?.into());
    }
    let line =
        |job: &JobRow| format!("job {0} warms {1}; follow it with `efc warmup --follow {0}`", job.id, job.shown_path());
    context.print(&JobList { jobs }, |list| Vec::from_iter(list.jobs.iter().map(line)).join("\n"))
}

pub(super) async fn list(context: &Context) -> Result<()> {
    let mut all = context.master()?.list_jobs().await?;
    all.retain(|job| !job.measure);
    all.sort_by_key(|job| job.state() != State::Running);
    context.print(&JobList { jobs: all.into_iter().take(JOBS_SHOWN).map(Into::into).collect() }, |list| {
        let mut table = TextTable::new(&["JOB", "PATH", "STATE", "SIZE", "CACHED", "STARTED", "ERROR"]);
        for job in &list.jobs {
            let JobProgress { bytes, bytes_total, errors, .. } = &job.progress;
            let [size, cached] = [show_bytes(*bytes_total), percent(*bytes, *bytes_total)];
            table.row([
                job.id.to_string(),
                job.shown_path(),
                job.state.into(),
                size,
                cached,
                ago(job.id / 1000),
                errors.join("; "),
            ]);
        }
        table.to_string()
    })
}

async fn find(master: &MasterClient, id: u64) -> Result<Job> {
    let missing = || Error::new(Kind::NotFound, format!("there is no job {id}; `efc warmup --list` shows all"));
    master.list_jobs().await?.into_iter().find(|job| job.id == id).ok_or_else(missing)
}

pub(super) async fn follow(context: &Context, id: u64) -> Result<()> {
    let master = context.master()?;
    let progress = Progress::new();
    let mut job = find(&master, id).await?;
    let until_ended = async {
        while job.state() == State::Running {
            let now = job.progress.clone().unwrap_or_default();
            let counters = [&progress.files, &progress.files_total, &progress.bytes, &progress.bytes_total];
            for (counter, value) in counters.into_iter().zip([now.files, now.files_total, now.bytes, now.bytes_total]) {
                counter.store(value, Relaxed);
            }
            if now.all_found {
                progress.all_found();
            }
            tokio::time::sleep(FOLLOW_EVERY).await;
            job = find(&master, id).await?;
        }
        Ok(())
    };
    progress.drive(until_ended).await?;
    let state = job.state();
    let row = JobRow::from(job);
    context.print(&row, |JobRow { state, progress: p, .. }| {
        let [bytes, fetched] = [p.bytes, p.origin_bytes].map(show_bytes);
        format!(
            "job {id} ({state}): warmed {} of {} files, {bytes}, {fetched} of it from the origin",
            p.files, p.files_total
        )
    })?;
    match state {
        State::Done => Ok(()),
        State::Running => Err(Error::new(Kind::Cancelled, format!("job {id} goes on in the background"))),
        State::Cancelled => Err(Error::new(Kind::Cancelled, "an operator has cancelled the warm-up")),
        State::Failed => {
            Err(Error::new(Kind::Io, format!("the warm-up has failed: {}", row.progress.errors.join("; "))))
        }
    }
}

pub(super) async fn cancel(context: &Context, id: u64) -> Result<()> {
    let fields = [("do", "cancel"), ("id", &id.to_string())];
    crate::cmd::dashboard::request(&context.master()?, efc_master::dashboard::ACTION_PATH, &fields).await?;
    context.print(&serde_json::json!({ "cancelled": id }), |_| format!("job {id} is cancelled"))
}
