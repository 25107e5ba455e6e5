//! The commands that change the replicated state, and their outcomes.
//!
//! Commands are stored in the Raft log. Variants and fields may therefore only be added, never
//! renamed or removed, and new fields need a default (`docs/reference/formats.md`). The leader puts
//! any timestamps and random values into the command, so that applying it is deterministic.

use super::backup::{Item, Progress};
use super::{
    Dataset, PinPlace, PinRecord, Registration, ReplicaSet, Share, SnapshotRecord, SpentToken, UploadOutcome,
    VolumeRecord, VolumeUsageReport,
};
use efc_common::amount::{Amount, IoLimits};
use efc_common::id::{Incarnation, RingEpoch, SessionId, WorkerId};
use efc_common::lease::DirKey;
use efc_common::{Error, Kind};
use efc_proto::telemetry::MirrorRun;
use efc_trust::at_rest::Secret;
use serde::{Deserialize, Serialize};

/// A change to the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Sets the cluster id. Only the first such command has an effect.
    Found { cluster: String },
    /// Registers a worker with a new incarnation, a number that changes each time it registers.
    RegisterWorker(Registration),
    /// Takes a worker out of the ring, or puts it back.
    ///
    /// Incarnation 0 marks an administrator's request, which lasts until it is reverted. Otherwise
    /// the request comes from the worker, and lasts for that incarnation.
    DrainWorker { id: WorkerId, incarnation: Incarnation, draining: bool },
    /// Marks a worker as gone after a clean shutdown.
    LeaveWorker { id: WorkerId, incarnation: Incarnation },
    /// Removes the record of a worker that is gone, at an administrator's request. Also revokes the
    /// worker's certificates as of `at_us`, unless that is 0.
    ForgetWorker { id: WorkerId, at_us: u64 },
    /// Marks a worker as gone because its heartbeats have stopped.
    ExpireWorker { id: WorkerId, incarnation: Incarnation },
    /// Creates a dataset. The given `id` is ignored.
    CreateDataset(Dataset),
    /// Removes a dataset that no session uses.
    DeleteDataset { name: String },
    /// Stores encryption secrets by dataset id. Existing secrets are kept.
    MakeSecrets(Vec<(u64, Secret)>),
    /// Opens a new session if `resume` is 0, and otherwise starts a new incarnation of that
    /// session.
    ///
    /// When resuming, `incarnation` must be the session's current incarnation. Resuming changes
    /// that number, so a delayed duplicate of the command is refused.
    OpenSession {
        client: String,
        dataset: String,
        resume: SessionId,
        incarnation: Incarnation,
        /// The leader's lease period, or 0 for a session without leases.
        #[serde(default)]
        lease_ms: u64,
        /// The name of the caller's owner key.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        owner: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        export: String,
    },
    /// Ends a session because its client has unmounted.
    CloseSession { session: SessionId, incarnation: Incarnation },
    /// Ends a session that has stopped responding.
    ///
    /// For a session with leases, `leader_epoch` is the epoch in which the leader decided this. The
    /// command is refused if a later epoch has started. 0 skips this check.
    ExpireSession {
        session: SessionId,
        incarnation: Incarnation,
        #[serde(default, rename = "office")]
        leader_epoch: u64,
    },
    /// Starts a new leader epoch, the period in which one master leads.
    #[serde(rename = "TakeOffice")]
    StartEpoch,
    /// Creates a volume. The given `id` is ignored.
    CreateVolume(VolumeRecord),
    /// Changes a volume's quota (`limit`) or I/O limits (`io_limits`). `None` keeps the current
    /// value.
    ChangeVolume {
        name: String,
        limit: Option<Amount>,
        #[serde(rename = "pace")]
        io_limits: Option<IoLimits>,
    },
    /// Removes the record of a volume.
    DeleteVolume { name: String },
    /// Adds the mounts' usage reports to their volumes.
    CountVolumes(Vec<VolumeUsageReport>),
    /// Revokes the certificates that `name` was granted for any of `roles` until `at_us`.
    Revoke { roles: Vec<String>, name: String, at_us: u64 },
    /// Records the exchange of a join token at `now`, in Unix seconds.
    SpendToken { token: SpentToken, now: u64 },
    /// Adds one part of a backup.
    Restore { progress: Progress, items: Vec<Item> },
    /// Skips the numbers that the group may have handed out without this master's knowledge, before
    /// it was rebuilt.
    Rebuilt,
    /// Creates or replaces a share.
    SetShare(Share),
    /// Removes a share. Its data stays cached.
    DeleteShare { name: String },
    /// Replaces the replica set of a session. A set without workers removes it.
    SetReplicas { session: SessionId, incarnation: Incarnation, set: ReplicaSet },
    /// Records how a worker's upload of an orphaned replica set has ended.
    EndUpload { set: u64, worker: WorkerId, outcome: UploadOutcome },
    /// Records a snapshot of a dataset.
    CreateSnapshot(Box<SnapshotRecord>),
    /// Removes the record of a snapshot that no session uses.
    DeleteSnapshot { dataset: String, name: String },
    /// Records a run of `efc sync --mirror`. The given `complete_ms` is ignored.
    RecordMirrorRun(MirrorRun),
    /// Replaces the dataset that has the given name, id and revision.
    ChangeDataset(Dataset),
    /// Adds the pin of a path. The given `tag` is ignored.
    AddPin(Box<PinRecord>),
    /// Removes the pins of the paths at and below a place. The default place covers all.
    RemovePins(PinPlace),
}

/// The result of applying a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CommandOutcome {
    /// Success without a value. Log entries without a command also yield this.
    Done,
    /// The worker's incarnation and the ring epoch after the command.
    Worker { incarnation: Incarnation, epoch: RingEpoch },
    /// The dataset that was created, found or removed.
    Dataset(Dataset),
    /// The pins that were added, found or removed.
    Pins(Vec<PinRecord>),
    /// The session that was opened.
    Session { session: SessionId, incarnation: Incarnation },
    /// The volume that was created, found, changed or removed.
    Volume(Box<VolumeRecord>),
    /// The number of the new leader epoch.
    #[serde(rename = "Office")]
    EpochStarted {
        #[serde(rename = "office")]
        leader_epoch: u64,
    },
    /// The command was refused and changed nothing.
    Refused { why: RefusalKind, message: String },
}

/// The start or end of a session's incarnation, or a consequence, as reported to the lease server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SessionChange {
    /// This incarnation has started and replaces the previous one.
    Begun(SessionId, Incarnation),
    /// This incarnation and all earlier ones have ended.
    Ended(SessionId, Incarnation),
    /// The new result of [`super::State::barred`]. It precedes the end that causes it.
    Barred(Vec<DirKey>),
}

/// Why a command was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RefusalKind {
    NotFound,
    AlreadyExists,
    Stale,
    Busy,
    Exhausted,
}

impl CommandOutcome {
    pub(super) fn refused(why: RefusalKind, message: impl Into<String>) -> Self {
        CommandOutcome::Refused { why, message: message.into() }
    }

    /// Converts a refusal into an [`Error`], and returns any other outcome unchanged.
    pub(crate) fn into_result(self) -> efc_common::Result<CommandOutcome> {
        match self {
            CommandOutcome::Refused { why, message } => {
                let kind = match why {
                    RefusalKind::NotFound => Kind::NotFound,
                    RefusalKind::AlreadyExists => Kind::AlreadyExists,
                    RefusalKind::Stale => Kind::Stale,
                    RefusalKind::Busy => Kind::Busy,
                    RefusalKind::Exhausted => Kind::Exhausted,
                };
                Err(Error::new(kind, message).with_retry(efc_common::Retry::Never))
            }
            o => Ok(o),
        }
    }
}
