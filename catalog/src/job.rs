//! Runs the masters' jobs in a mount or a worker, and reports the progress of any walk to them.

use crate::warm::{Walk, WarmTarget, part_of};
use efc_client::master::MasterClient;
use efc_common::policy::CachePolicy;
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result};
use efc_proto::convert::cache_policy;
use efc_proto::telemetry::job::State;
use efc_proto::telemetry::{Job, JobProgress};
use std::time::Duration;

/// How often a job's progress is sent to the masters.
const UPDATE_EVERY: Duration = Duration::from_secs(1);

/// The part of one source that a job covers.
pub struct JobPart {
    /// The source.
    pub spec: SourceSpec,
    /// How workers cache it.
    pub cache: CachePolicy,
    /// See [`WarmTarget::at`].
    pub at: String,
    /// See [`WarmTarget::path`].
    pub path: String,
}

/// Returns what a job covers of its dataset, or of the source that it describes.
///
/// # Errors
/// Fails if the masters do not know the dataset, or if a source is malformed.
pub async fn parts_of(master: &MasterClient, job: &Job) -> Result<Vec<JobPart>> {
    let (sources, cache) = match job.source_json.as_str() {
        "" => {
            let dataset = master.get_dataset(&job.dataset).await?;
            let cache = cache_policy(&dataset);
            (Vec::from_iter(dataset.mounts.into_iter().map(|mount| (mount.path, mount.source_json))), cache)
        }
        json => (vec![(String::new(), json.into())], CachePolicy::default()),
    };
    let mut parts = Vec::new();
    for (at, json) in sources {
        let at = at.trim_end_matches('/');
        let Some(path) = part_of(at, &job.path) else { continue };
        let spec = SourceSpec::from_record(&json)?;
        spec.check_canonical()?;
        parts.push(JobPart { spec, cache, at: at.into(), path });
    }
    Ok(parts)
}

/// Runs a job of the masters over `trees`, and reports its progress to them.
pub async fn run_job(master: &MasterClient, job: &Job, trees: impl Future<Output = Result<Vec<WarmTarget>>>) {
    let walk = Walk::of_job(job);
    let work = async {
        let trees = trees.await?;
        let first = trees.first().ok_or_else(|| Error::new(Kind::NotFound, "the dataset has no such path"))?;
        walk.run(&trees).await;
        let Some(mark) = job.pin.filter(|_| walk.has_seen_all()) else { return Ok(()) };
        // A round that has been displaced would unpin what its successor has marked.
        master.update_job(&Job { progress: Some(walk.progress()), ..job.clone() }).await?;
        first.peers.release(mark.into()).await
    };
    let work = async { work.await.inspect_err(|e| walk.fail(&format!("{}{}", job.dataset, job.path), e)) };
    track(master, job.clone(), || walk.progress(), work).await;
}

/// Returns whether the masters' `answer` to an update says that `job` should end.
fn is_called_off(job: &Job, answer: Result<Job>) -> bool {
    match answer {
        Ok(stored) => stored.state() == State::Cancelled,
        // They have given the job to another process.
        Err(e) if e.is(Kind::PermissionDenied) => job.starts > 0,
        Err(e) => e.is(Kind::NotFound) && job.is_automatic(),
    }
}

/// Runs `work` while reporting its `progress` to the masters. Returns `None` if they call the job
/// off. The work continues while the masters are unreachable.
pub async fn track<T>(
    master: &MasterClient,
    mut job: Job,
    progress: impl Fn() -> JobProgress,
    work: impl Future<Output = T>,
) -> Option<T> {
    if job.id == 0 {
        match master.update_job(&job).await {
            Ok(created) => job = created,
            // Tenants (clients restricted to named datasets) may warm their datasets, but may not
            // create jobs. If the job cannot be created, do the work without reporting it.
            Err(_) => return Some(work.await),
        }
    }
    let called_off = async {
        loop {
            tokio::time::sleep(UPDATE_EVERY).await;
            let update = Job { progress: Some(progress()), ..job.clone() };
            if is_called_off(&job, master.update_job(&update).await) {
                return;
            }
        }
    };
    let outcome = tokio::select! {
        outcome = work => outcome,
        () = called_off => return None,
    };
    let failed = job.progress.insert(progress()).failed > 0;
    job.set_state(if failed { State::Failed } else { State::Done });
    if let Err(e) = master.update_job(&job).await {
        tracing::debug!(error = %e, "cannot report the end of a job to the masters");
    }
    Some(outcome)
}
