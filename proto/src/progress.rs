//! Describes drains, pins and jobs, in the same words for the command line and the dashboard.

use crate::control::{Handover, Pin, WorkerInfo, WorkerState};
use crate::telemetry::job::State;
use crate::telemetry::{Job, Target};
use efc_common::units::show_bytes;

impl Handover {
    /// Says what the cluster loses by the drain, if anything.
    pub fn warning(&self) -> Option<String> {
        let lost = self.offered - self.taken.min(self.offered);
        if lost > 0 {
            let all = self.segments;
            return Some(format!(
                "No other worker has taken {lost} of its {all} segments, so they will be fetched again."
            ));
        }
        let short = show_bytes(self.shortfall_bytes);
        let text = || format!("Its data does not fit: the other workers lack {short}, and evict as much of their own.");
        (self.shortfall_bytes > 0).then(text)
    }
}

impl WorkerInfo {
    /// Returns how far the worker has come in handing its cache over.
    pub fn handover(&self) -> Option<Handover> {
        self.load?.handover.filter(|_| self.state() == WorkerState::WorkerDraining)
    }

    /// Returns whether the worker is drained, and has nothing more to give to the cluster.
    pub fn is_safe_to_stop(&self) -> bool {
        self.handover().is_some_and(|handover| handover.is_done) && !self.is_needed
    }

    /// Returns the state as people read it, such as `live` or `draining, 40%`.
    pub fn describe_state(&self) -> String {
        match (self.state(), self.handover()) {
            (WorkerState::WorkerLive, _) if self.avoided_by > 0 => "degraded".into(),
            (WorkerState::WorkerLive, _) => "live".into(),
            (WorkerState::WorkerDraining, _) if self.is_safe_to_stop() => "drained, safe to stop".into(),
            (_, Some(Handover { is_done: true, .. })) => "draining, uploads a dead mount's files".into(),
            (_, Some(handover)) => format!("draining, {}%", 100 * handover.offered / handover.segments.max(1)),
            (WorkerState::WorkerDraining, None) => "draining".into(),
            (WorkerState::WorkerGone, None) => "gone".into(),
            (WorkerState::WorkerUnknown, None) => "unknown".into(),
        }
    }
}

impl Pin {
    /// Returns `waiting`, `loading`, `incomplete` or `cached`.
    pub fn state(&self) -> &'static str {
        match &self.progress {
            None => "waiting",
            Some(_) if self.is_loading => "loading",
            Some(progress) if progress.failed > 0 => "incomplete",
            Some(progress) if progress.bytes < progress.bytes_total => "loading",
            Some(_) => "cached",
        }
    }
}

impl Job {
    /// Returns a job that works on `target`.
    pub fn of(target: Target) -> Job {
        let Target { dataset, path, snapshot, source_json } = target;
        Job { dataset, path, snapshot, source_json, ..Job::default() }
    }

    /// Returns what the job works on.
    pub fn target(&self) -> Target {
        let Job { dataset, path, snapshot, source_json, .. } = self.clone();
        Target { dataset, path, snapshot, source_json }
    }

    /// Returns whether the masters have started the job by themselves, and so do not record it.
    pub fn is_automatic(&self) -> bool {
        self.files_max > 0 || self.pin.is_some()
    }

    /// Returns `running`, `done`, `cancelled` or `failed`.
    pub fn state_name(&self) -> &'static str {
        match self.state() {
            State::Running => "running",
            State::Done => "done",
            State::Cancelled => "cancelled",
            State::Failed => "failed",
        }
    }
}
