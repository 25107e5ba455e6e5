//! Tells how current the mirrors of a dataset are, and how much they serve.

use super::Telemetry;
use super::frames::DAY_US;
use super::history::Series;
use crate::state::{Command, Dataset, State};
use efc_common::units::now_us;
use efc_common::usage::Workload;
use efc_common::{Error, Kind, Result};
use efc_proto::telemetry::{MirrorRun, MirrorStatus};
use efc_proto::usage::RowFilter;

impl Telemetry {
    /// Records a run of `efc sync --mirror`.
    ///
    /// A master stops at a command that it does not know, and scheduled runs go on during an
    /// upgrade. The first record therefore needs the word of every master.
    pub(crate) async fn record_mirror_run(&self, run: MirrorRun) -> Result<()> {
        self.node.require_leader()?;
        let view = self.node.view();
        let others = self.other_masters.lock().clone();
        let knows = |node| node == view.node || matches!(others.get(&node), Some(Some(s)) if s.knows_mirror_runs);
        if !self.node.read(State::has_mirror_runs) && !view.masters.iter().all(|master| knows(master.node)) {
            return Err(Error::new(Kind::Unsupported, "a master is too old or does not answer; see `efc status`"));
        }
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
