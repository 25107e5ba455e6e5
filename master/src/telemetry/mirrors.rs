//! Tells how current the mirrors of a dataset are, and how much they serve.

use super::Telemetry;
use super::frames::DAY_US;
use super::history::Series;
use crate::state::{Command, Dataset};
use efc_common::Result;
use efc_common::units::now_us;
use efc_common::usage::Workload;
use efc_proto::telemetry::{MirrorRun, MirrorStatus};
use efc_proto::usage::RowFilter;

impl Telemetry {
    /// Records a run of `efc sync --mirror`.
    pub(crate) async fn record_mirror_run(&self, run: MirrorRun) -> Result<()> {
        // A time in the future would hide the following runs.
        let began_ms = run.began_ms.min(now_us() / 1000);
        self.node.propose(Command::RecordMirrorRun(MirrorRun { began_ms, ..run })).await.map(drop)
    }

    /// Returns the status of a dataset's mirrors, if it has any. Blocks on disk I/O.
    pub(crate) fn mirror_status(&self, dataset: &Dataset) -> Result<Option<MirrorStatus>> {
        let runs = self.node.read(|s| s.mirror_runs_of(dataset));
        let now = now_us();
        if runs.is_empty() {
            return Ok(None);
        }
        // Older reads belong to a deleted dataset of the same name.
        let period = dataset.created_ms.saturating_mul(1000).clamp(now - DAY_US, now)..now;
        let exact = Workload { dataset: dataset.name.as_str(), ..Workload::default() }.labels().map(|label| *label);
        let usage = self.history.sums(Series::Datasets, &period, RowFilter { exact, text: "" })?.0.total();
        Ok(Some(MirrorStatus { runs, mirror_bytes: usage.mirror_bytes, source_bytes: usage.unmirrored_bytes }))
    }
}
