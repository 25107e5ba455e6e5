//! Stores and queries the dashboard's usage counters over time.
//!
//! A *workload* is a pod or mount that uses a dataset. A *frame* holds the counters of all
//! workloads for one time span. The leader writes a frame every ten seconds, and finished frames
//! are summed into coarser *levels*. A frame's *weight* is the number of ten-second frames that it
//! contains.
//!
//! A query reads only the few frames that cover its period, so a query over 30 days costs about as
//! much as one over a day.

use super::history::{History, Series};
use efc_common::Result;
use efc_common::usage::{Usage, Workload};
use efc_proto::telemetry::UsageTable;
use efc_proto::usage::{RowFilter, UsageSums};
use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

pub(crate) const SECOND_US: u64 = 1_000_000;
pub(crate) const MINUTE_US: u64 = 60 * SECOND_US;
pub(crate) const HOUR_US: u64 = 60 * MINUTE_US;
pub(crate) const DAY_US: u64 = 24 * HOUR_US;

/// One resolution of the history.
#[derive(Debug, Clone, Copy)]
pub struct Level {
    /// The time that one frame covers, in microseconds.
    pub span_us: u64,
    /// How long this level's frames are kept, in microseconds.
    pub keep_us: u64,
}

impl Level {
    /// Returns the start of the frame that contains `time`.
    pub fn start_of(&self, time: u64) -> u64 {
        time - time % self.span_us
    }
}

/// All resolutions, finest first.
pub const LEVELS: [Level; 5] = [
    Level { span_us: 10 * SECOND_US, keep_us: HOUR_US },
    Level { span_us: MINUTE_US, keep_us: DAY_US },
    Level { span_us: 10 * MINUTE_US, keep_us: 30 * DAY_US },
    Level { span_us: HOUR_US, keep_us: 30 * DAY_US },
    Level { span_us: DAY_US, keep_us: 30 * DAY_US },
];

/// Selects per-workload or per-dataset frames. It is either [`Series::Workloads`] or
/// [`Series::Datasets`].
pub(crate) type Detail = fn(usize) -> Series;

/// One step of a chart.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Point {
    pub(crate) usage: Usage,
    /// The number of seconds over which `usage` was counted, or 0 if there was no leader.
    pub(crate) seconds: u64,
}

impl History {
    /// Stores a frame that begins at `start` (Unix microseconds), both per workload and per
    /// dataset.
    ///
    /// # Errors
    /// Fails if the database cannot be written.
    pub fn put_frame(&self, level: usize, start: u64, sums: UsageSums) -> Result<()> {
        let weight = LEVELS[level].span_us / LEVELS[0].span_us;
        let by_dataset = sums.rows().map(|(w, usage)| (Workload { dataset: w.dataset, ..Workload::default() }, usage));
        self.put(Series::Datasets(level), start, weight, &UsageSums::from_iter(by_dataset).into_table())?;
        self.put(Series::Workloads(level), start, weight, &sums.into_table())
    }

    fn frame(&self, series: Series, start: u64) -> Result<UsageTable> {
        UsageTable::parse(&self.record(series, start)?.unwrap_or_default().value)
    }

    /// Updates each coarse frame that has ended by summing its finer frames. Skips frames that are
    /// already up to date.
    pub(crate) fn roll_up(&self, now: u64) -> Result<()> {
        for detail in [Series::Workloads as Detail, Series::Datasets] {
            for (level, coarse) in LEVELS.iter().enumerate().skip(1) {
                let finer = Vec::from_iter(self.weights(detail(level - 1), 0..coarse.start_of(now)));
                let written = self.weights(detail(level), 0..now);
                for parts in finer.chunk_by(|a, b| coarse.start_of(a.0) == coarse.start_of(b.0)) {
                    let start = coarse.start_of(parts[0].0);
                    let weight = parts.iter().map(|(_, weight)| weight).sum();
                    // Write the frame if it is missing or incomplete. Skip it if it is older than
                    // all stored frames of its level, because that means it was evicted.
                    if written.get(&start) < Some(&weight) && written.keys().next() <= Some(&start) {
                        let frames = parts.iter().map(|(at, _)| (detail(level - 1), *at));
                        self.put(detail(level), start, weight, &self.add_up(frames, RowFilter::ALL)?.into_table())?;
                    }
                }
            }
        }
        Ok(())
    }

    fn add_up(&self, frames: impl Iterator<Item = (Series, u64)>, filter: RowFilter<'_>) -> Result<UsageSums> {
        let mut sums = UsageSums::default();
        for (series, start) in frames {
            for (w, usage) in self.frame(series, start)?.matching(filter) {
                sums.add(w, usage);
            }
        }
        Ok(sums)
    }

    /// Selects non-overlapping frames that cover `period`, and returns the level, start and weight
    /// of each.
    ///
    /// A frame above level `coarsest`, or one that extends beyond the period, is only used if its
    /// finer frames have been deleted.
    fn cover(&self, detail: Detail, period: &Range<u64>, coarsest: usize) -> Vec<(usize, u64, u64)> {
        let all: Vec<_> = (0..LEVELS.len()).map(|level| self.weights(detail(level), 0..u64::MAX)).collect();
        let mut chosen = Vec::new();
        let mut taken = HashSet::new();
        for (level, this) in LEVELS.iter().enumerate().rev() {
            for (&start, &weight) in all[level].range(this.start_of(period.start)..period.end) {
                let end = start + this.span_us;
                let is_covered = (level + 1..LEVELS.len()).any(|l| taken.contains(&(l, LEVELS[l].start_of(start))));
                let fits = level <= coarsest && period.start <= start && end <= period.end;
                let has_finer = |finer: &BTreeMap<u64, u64>| {
                    let reaches_back = start < period.start && finer.range(..=period.start).next().is_some();
                    reaches_back || finer.range(start..end).map(|(_, weight)| weight).sum::<u64>() >= weight
                };
                if !is_covered && (fits || level == 0 || !has_finer(&all[level - 1])) {
                    taken.insert((level, start));
                    chosen.push((level, start, weight));
                }
            }
        }
        chosen
    }

    /// Returns the sums over `period`, and the time range that they actually cover. That range is
    /// wider if only coarse frames remain.
    pub(crate) fn sums(
        &self,
        detail: Detail,
        period: &Range<u64>,
        filter: RowFilter<'_>,
    ) -> Result<(UsageSums, Range<u64>)> {
        let mut frames = self.cover(detail, period, LEVELS.len());
        // The sums have a limited number of rows, and further workloads are merged. Add the newest
        // frames first, so that recent workloads get their own rows.
        frames.sort_unstable_by_key(|(_, start, _)| std::cmp::Reverse(*start));
        let widen = |all: Range<u64>, &(level, start, _): &(usize, u64, u64)| {
            all.start.min(start)..all.end.max(start + LEVELS[level].span_us)
        };
        let sums = self.add_up(frames.iter().map(|(level, start, _)| (detail(*level), *start)), filter)?;
        Ok((sums, frames.iter().fold(period.clone(), widen)))
    }

    /// Returns one chart point for each span of `level` in `period`, keyed by start time.
    pub(crate) fn timeline(
        &self,
        detail: Detail,
        period: &Range<u64>,
        level: usize,
        filter: RowFilter<'_>,
    ) -> Result<BTreeMap<u64, Point>> {
        let step = LEVELS[level];
        let times = (step.start_of(period.start)..period.end).step_by(step.span_us as usize);
        let mut points: BTreeMap<u64, Point> = times.map(|at| (at, Point::default())).collect();
        for (level, start, weight) in self.cover(detail, period, level) {
            let mut total = Usage::default();
            for (_, usage) in self.frame(detail(level), start)?.matching(filter) {
                total += usage;
            }
            // A coarse frame may span several points. Each point gets the frame's whole usage and
            // whole duration, and therefore shows the frame's average rate.
            for (_, point) in points.range_mut(step.start_of(start)..start + LEVELS[level].span_us) {
                point.usage += total;
                point.seconds += weight * LEVELS[0].span_us / SECOND_US;
            }
        }
        Ok(points)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_proto::telemetry::HistoryCursor;

    const TICK: u64 = LEVELS[0].span_us;
    /// Two hours around midnight, so that every level gets a frame.
    const RUN: Range<u64> = 100 * DAY_US - HOUR_US - 7 * TICK..100 * DAY_US + HOUR_US + 17 * TICK;
    const PODS: u64 = 20;

    /// Builds a history in which each pod has one error per tick.
    fn recorded(dir: &std::path::Path, budget: u64) -> Result<History> {
        let mut history = History::open(dir, 1)?;
        let mut one = Usage::default();
        history.budget = budget;
        one.errors = 1;
        let pods: Vec<String> = (0..PODS).map(|i| format!("pod-{i}")).collect();
        for start in RUN.step_by(TICK as usize) {
            let rows = pods.iter().map(|pod| (Workload { dataset: "d", pod, ..Workload::default() }, one));
            history.put_frame(0, start, rows.collect())?;
            history.roll_up(start + TICK)?;
            history.trim(start + TICK)?;
        }
        Ok(history)
    }

    fn assert_exact(history: &History) -> Result<()> {
        for minutes in [1, 5, 37, 60, 100, 2000] {
            let period = RUN.end - minutes * MINUTE_US..RUN.end;
            let (sums, covered) = history.sums(
                Series::Workloads,
                &period,
                RowFilter {
                    exact: Workload { pod: "pod-3", ..Workload::default() }.labels().map(|label| *label),
                    text: "",
                },
            )?;
            assert_eq!(sums.total().errors, (RUN.end - covered.start.max(RUN.start)) / TICK, "{minutes} minutes");
        }
        let points = history.timeline(Series::Datasets, &(RUN.end - HOUR_US..RUN.end), 0, RowFilter::ALL)?;
        assert_eq!(points.values().filter(|p| (p.usage.errors, p.seconds) == (PODS, 10)).count(), 360);
        Ok(())
    }

    #[test]
    fn a_full_history_loses_resolution_but_keeps_exact_totals() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let history = recorded(dir.path(), 100_000)?;
        assert!(history.bytes() <= 100_000 && history.weights(Series::Workloads(0), RUN).len() < 100);
        assert_exact(&history)
    }

    #[test]
    fn hours_are_evicted_before_days() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let mut history = History::open(dir.path(), 1)?;
        let pods: Vec<String> = (0..PODS).map(|i| format!("pod-{i}")).collect();
        for (day, level) in (70..100).flat_map(|day| [(day, 3), (day, 4)]) {
            let rows = pods.iter().map(|pod| (Workload { pod: pod.as_str(), ..Workload::default() }, Usage::default()));
            history.put_frame(level, day * DAY_US, rows.collect())?;
        }
        history.budget = history.bytes() * 3 / 4;
        history.trim(100 * DAY_US)?;
        assert!(history.bytes() <= history.budget);
        assert_eq!(history.weights(Series::Workloads(4), 0..u64::MAX).len(), 30);
        Ok(())
    }

    #[test]
    fn a_restarted_master_and_an_empty_one_have_the_same_history() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let other = tempfile::tempdir()?;
        drop(recorded(dir.path(), u64::MAX)?);
        let history = History::open(dir.path(), 1)?;
        let copy = History::open(other.path(), 2)?;
        let changes = history.changes(HistoryCursor::default())?;
        changes.records.iter().rev().try_for_each(|record| copy.merge(record))?;
        assert_eq!(history.changes(changes.next.unwrap_or_default())?.records, []);
        let hour = RUN.end - HOUR_US..RUN.end;
        assert_eq!(copy.sums(Series::Workloads, &hour, RowFilter::ALL)?.1, hour);
        assert_exact(&copy)
    }
}
