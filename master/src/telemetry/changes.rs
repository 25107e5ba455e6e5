//! Records Raft commands as dashboard events.
//!
//! The gRPC service, the dashboard and the coordinator all propose commands through
//! [`Telemetry::propose`], so a change is recorded no matter where it came from.

use super::{EVENTS_QUEUED_MAX, Telemetry};
use crate::state::dataset::check_change;
use crate::state::{Command, CommandOutcome, Dataset, State, UploadOutcome};
use efc_common::events::EventKind::{self, Change, Death, Failover, Join, Leave};
use efc_common::id::{Incarnation, SessionId};
use efc_common::{Error, Kind, Result};

/// Returns whether another process has a session for the same mount.
///
/// If a mount uses no leases and its process is replaced, the new process opens a new session and
/// lets the old session expire. The mount itself stays up, so neither the opening nor the expiry
/// should produce an event. The search would slow a large cluster down, which gets the events.
fn has_other_session(state: &State, client: &str) -> bool {
    // A client is `HOST:PID:MOUNTPOINT`.
    let [host, _, mountpoint] = Vec::from_iter(client.splitn(3, ':'))[..] else { return false };
    let is_twin = |other: &str| other != client && other.splitn(3, ':').step_by(2).eq([host, mountpoint]);
    state.sessions().len() <= 2000
        && state.sessions().values().any(|session| session.client.starts_with(host) && is_twin(&session.client))
}

/// Returns the kind, text and link of the event for a command, given the state before it is
/// applied.
fn describe(command: &Command, state: &State) -> Option<(EventKind, String, &'static str)> {
    let mount = |id| state.sessions().get(id).map(|s| format!("The mount of {} at {}", s.dataset, s.client));
    Some(match command {
        Command::RegisterWorker(w) => (Join, format!("Worker {} joined from {}.", w.id, w.addr), "/nodes"),
        Command::LeaveWorker { id, .. } => (Leave, format!("Worker {id} left."), "/nodes"),
        Command::ExpireWorker { id, .. } => {
            (Death, format!("Worker {id} fell silent and was taken out of the ring."), "/nodes")
        }
        Command::ForgetWorker { id, .. } => (Change, format!("Forgot worker {id}."), "/nodes"),
        Command::Revoke { roles, name, .. } => {
            let holder = if name.is_empty() { "no name" } else { name };
            (Change, format!("Revoked the certificates for {holder} ({}).", roles.join(", ")), "")
        }
        Command::DrainWorker { id, incarnation: Incarnation(0), draining } => {
            (Change, format!("{} worker {id}.", if *draining { "Drained" } else { "Undrained" }), "/nodes")
        }
        Command::CreateDataset(d) => (Change, format!("Created dataset {}.", d.name), "/datasets"),
        Command::ChangeDataset(d) => (Change, format!("Changed dataset {}.", d.name), "/datasets"),
        Command::AddPin(pin) => (Change, format!("Added a pin in {}.", pin.target.dataset), "/datasets"),
        Command::DeleteDataset { name } => (Change, format!("Deleted dataset {name}."), "/datasets"),
        Command::CreateSnapshot(s) => (Change, format!("Created snapshot {}@{}.", s.dataset, s.name), "/datasets"),
        Command::DeleteSnapshot { dataset, name } => {
            (Change, format!("Deleted snapshot {dataset}@{name}."), "/datasets")
        }
        Command::SetShare(share) => (Change, format!("Set share {}.", share.name), "/datasets"),
        Command::DeleteShare { name } => (Change, format!("Deleted share {name}."), "/datasets"),
        Command::EndUpload { worker, outcome: UploadOutcome::Uploaded, .. } => {
            (Failover, format!("Worker {worker} finished the uploads of a dead mount."), "/nodes")
        }
        Command::EndUpload { worker, outcome: UploadOutcome::Refused, .. } => {
            (Failover, format!("Worker {worker} cannot upload the files of a dead mount. Its log says why."), "/nodes")
        }
        Command::CreateVolume(v) => (Change, format!("Created volume {}.", v.name), ""),
        Command::ChangeVolume { name, .. } => (Change, format!("Changed the limits of volume {name}."), ""),
        Command::DeleteVolume { name } => (Change, format!("Deleted volume {name}."), ""),
        Command::Restore { progress, .. } if progress.is_finished => (Change, "Restored a backup.".into(), "/datasets"),
        Command::OpenSession { client, dataset, resume: SessionId(0), .. } if !has_other_session(state, client) => {
            (Join, format!("A mount of {dataset} joined from {client}."), "/mounts")
        }
        Command::CloseSession { session, .. } => (Leave, format!("{} left.", mount(session)?), "/mounts"),
        Command::ExpireSession { session, .. } if !has_other_session(state, &state.sessions().get(session)?.client) => {
            (Death, format!("{} fell silent and lost its session.", mount(session)?), "/mounts")
        }
        _ => return None,
    })
}

impl Telemetry {
    /// Validates and stores the next revision of a dataset.
    ///
    /// # Errors
    /// See [`check_change`] and [`Command::ChangeDataset`].
    pub(crate) async fn change_dataset(&self, new: Dataset, author: &str) -> Result<Dataset> {
        let missing = Error::new(Kind::NotFound, format!("dataset `{}` does not exist", new.name));
        self.node.linearizable().await?;
        let Some(old) = self.node.read(|s| s.datasets().get(&new.name).cloned()) else { return Err(missing) };
        check_change(&old, &new)?;
        match self.propose(Command::ChangeDataset(new), author).await? {
            CommandOutcome::Dataset(stored) => Ok(stored),
            _ => Err(missing),
        }
    }

    /// Proposes a command and records an event if it succeeds. `author` is only recorded for
    /// operators' changes.
    ///
    /// # Errors
    /// See [`crate::raft::RaftNode::propose`].
    pub(crate) async fn propose(&self, command: Command, author: &str) -> Result<CommandOutcome> {
        // The event of a session costs a look at all others, which a storm of mounts cannot afford.
        let is_dropped = matches!(command, Command::OpenSession { .. } | Command::ExpireSession { .. })
            && self.queued_events.lock().len() >= EVENTS_QUEUED_MAX;
        let event = self.node.read(|state| if is_dropped { None } else { describe(&command, state) });
        let outcome = self.node.propose(command).await?;
        match event {
            Some((Change, text, link)) => self.change(author, &text, link),
            Some((kind, text, link)) => self.event(kind, &text, link),
            None => {}
        }
        Ok(outcome)
    }
}
