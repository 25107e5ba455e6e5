//! The latest runs of `efc sync --mirror` (decision 0045).

use super::command::RefusalKind;
use super::{CommandOutcome, Dataset, DatasetMount, State};
use efc_common::source::SourceSpec;
use efc_proto::telemetry::MirrorRun;

impl State {
    /// Returns the latest run for each source of `dataset` that has a mirror, or else an empty one.
    pub(crate) fn mirror_runs_of(&self, dataset: &Dataset) -> Vec<MirrorRun> {
        let has_mirror = |m: &&DatasetMount| SourceSpec::from_record(&m.source_json).is_ok_and(|s| s.mirror.is_some());
        let run = |m: &DatasetMount| {
            let recorded = self.mirror_runs.get(&dataset.id).and_then(|runs| runs.get(&m.path)).cloned();
            MirrorRun { dataset: dataset.id, path: m.path.clone(), ..recorded.unwrap_or_default() }
        };
        dataset.mounts.iter().filter(has_mirror).map(run).collect()
    }

    pub(super) fn record_mirror_run(&mut self, run: &MirrorRun) -> CommandOutcome {
        if !self.datasets.values().any(|d| d.id == run.dataset && d.mounts.iter().any(|m| m.path == run.path)) {
            return CommandOutcome::refused(RefusalKind::NotFound, "the dataset of this mirror no longer exists");
        }
        let latest = self.mirror_runs.entry(run.dataset).or_default().entry(run.path.clone()).or_default();
        // Runs may overlap, and end in any order.
        let complete_ms = latest.complete_ms.max(if run.is_complete { run.began_ms } else { 0 });
        if run.began_ms >= latest.began_ms {
            *latest = run.clone();
        }
        latest.complete_ms = complete_ms;
        CommandOutcome::Done
    }
}
