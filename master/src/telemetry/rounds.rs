//! Remembers what the leader's latest walks have found in the cache, and whether that still holds.
//!
//! The masters do not track files. All figures about a dataset's or a pin's cached share come from
//! here. They are only in memory, so a new leader walks again.

use super::Telemetry;
use super::jobs::SILENCE_US;
use efc_common::events::EventKind;
use efc_common::units::now_us;
use efc_proto::telemetry::Job;
use efc_proto::telemetry::job::State;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// An automatic measurement stops after this many files, to limit the load on the origin.
const SURVEY_FILES_MAX: u64 = 100_000;
const SURVEYS_MAX: usize = 4;
/// A walk that takes longer is repeated only after [`REST`] times its duration.
const QUICK_US: u64 = 1_000_000;
pub(super) const REST: u64 = 20;

/// What a walk finds out.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Topic {
    /// How much of this dataset or source is cached.
    Share(String),
    /// How much of the pin with this tag is.
    Pin(u32),
}

impl Topic {
    fn of(job: &Job) -> Option<Topic> {
        let is_whole = job.path.trim_matches('/').is_empty();
        job.pin
            .map(|mark| Topic::Pin(mark.tag))
            .or_else(|| (job.measure && is_whole).then(|| Topic::Share(job.dataset.clone())))
    }
}

/// Changes whenever the pool may have lost data at a stroke: the ring's epoch, and the number of
/// evictions by commands.
pub(super) type PoolStamp = (u64, u64);

/// One walk, and the pool that it began with.
#[derive(Clone)]
pub(super) struct Round {
    pub(super) job: Job,
    pub(super) stamp: PoolStamp,
}

impl Round {
    pub(super) fn took_us(&self) -> u64 {
        self.job.updated_us.saturating_sub(self.job.id)
    }

    pub(super) fn age_us(&self) -> u64 {
        now_us().saturating_sub(self.job.updated_us)
    }
}

/// The walks about one topic.
#[derive(Clone, Default)]
pub(super) struct Walks {
    pub(super) running: Option<Round>,
    pub(super) last: Option<Round>,
}

/// The result of [`Telemetry::survey`].
pub(crate) struct Survey {
    /// One for each dataset.
    pub(crate) measurements: Vec<Option<Job>>,
    /// Whether some are still being measured.
    pub(crate) is_pending: bool,
}

pub(super) type Rounds = HashMap<Topic, Walks>;

impl Telemetry {
    pub(super) fn pool_stamp(&self) -> PoolStamp {
        (self.node.read(|s| s.epoch().0), self.heartbeats.removals())
    }

    /// Returns the walks about `topic`, without any that has lost its process or its dataset.
    pub(super) fn walks(&self, topic: &Topic) -> Walks {
        let Walks { running, last } = self.rounds.lock().get(topic).cloned().unwrap_or_default();
        let is_current = |round: &Round| self.is_of_current_dataset(&round.job);
        Walks {
            running: running.filter(|round| round.age_us() < SILENCE_US).filter(is_current),
            last: last.filter(is_current),
        }
    }

    /// Returns how many walks of such a topic are running.
    pub(super) fn count_running(&self, is_counted: fn(&Topic) -> bool) -> usize {
        let rounds = self.rounds.lock();
        let running =
            rounds.iter().filter(|(topic, _)| is_counted(topic)).filter_map(|(_, walks)| walks.running.as_ref());
        running.filter(|round| round.age_us() < SILENCE_US).count()
    }

    pub(super) fn running_round(&self, update: &Job) -> Option<Job> {
        let rounds = self.rounds.lock();
        Some(rounds.get(&Topic::of(update)?)?.running.as_ref()?.job.clone()).filter(|job| job.id == update.id)
    }

    /// Records the progress of a job, if it is about a topic. A later job displaces an earlier one.
    pub(super) fn note_round(&self, job: &Job) {
        let Some(topic) = Topic::of(job) else { return };
        let now = self.pool_stamp();
        let mut rounds = self.rounds.lock();
        let walks = rounds.entry(topic).or_default();
        let stamp = match &walks.running {
            Some(running) if running.job.id > job.id => return,
            Some(running) if running.job.id == job.id => running.stamp,
            _ => now,
        };
        walks.running = Some(Round { job: job.clone(), stamp });
        let had_failed = walks.last.as_ref().is_some_and(|last| last.job.state() == State::Failed);
        match job.state() {
            State::Running => {}
            State::Cancelled => walks.running = None,
            State::Done | State::Failed => walks.last = walks.running.take(),
        }
        if job.pin.is_some() && job.state() == State::Failed && !had_failed {
            self.event(EventKind::Failure, &format!("A pin in {} cannot be loaded.", job.dataset), "/datasets");
        }
    }

    /// Returns the latest measurement of a dataset or a source, unless the pool has changed since.
    pub(crate) fn measurement(&self, dataset: &str) -> Option<Job> {
        let last = self.walks(&Topic::Share(dataset.into())).last?;
        (last.stamp == self.pool_stamp()).then_some(last.job)
    }

    /// Starts to measure those of `datasets` whose figures are older than `fresh_us`, as far as
    /// there is room. Returns whether a figure from before `since_us` is about to be replaced.
    pub(super) fn start_surveys(self: &Arc<Self>, datasets: &[String], fresh_us: u64, since_us: u64) -> bool {
        if !self.node.view().leads {
            return false;
        }
        let stamp = self.pool_stamp();
        let is_fresh = |last: &Round| {
            let rest_us = if last.took_us() < QUICK_US { 0 } else { REST * last.took_us() };
            // A job's id is the time at which it began.
            last.stamp == stamp && (last.job.id >= since_us || last.age_us() < rest_us.max(fresh_us))
        };
        let mut is_pending = false;
        for dataset in datasets {
            let walks = self.walks(&Topic::Share(dataset.clone()));
            if walks.last.as_ref().is_some_and(is_fresh) {
                continue;
            }
            is_pending = true;
            if walks.running.is_none() && self.count_running(|topic| matches!(topic, Topic::Share(_))) < SURVEYS_MAX {
                let files_max = SURVEY_FILES_MAX;
                self.start_round(Job { dataset: dataset.clone(), measure: true, files_max, ..Job::default() });
            }
        }
        is_pending
    }

    /// Measures `datasets` for somebody who is looking at them, and waits for at most `patience`.
    pub(crate) async fn survey(self: &Arc<Self>, datasets: &[String], patience: Duration) -> Survey {
        let since_us = now_us();
        let deadline = Instant::now() + patience;
        loop {
            // These come first, so that a change of the pool cannot void them after the check.
            let measurements = Vec::from_iter(datasets.iter().map(|dataset| self.measurement(dataset)));
            let is_running = self.start_surveys(datasets, 0, since_us);
            let is_current = datasets.iter().zip(&measurements).all(|(name, job)| self.measurement(name) == *job);
            let is_pending = is_running || !is_current;
            if !is_pending || Instant::now() > deadline {
                return Survey { measurements, is_pending };
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
}
