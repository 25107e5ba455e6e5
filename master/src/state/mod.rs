//! The state that Raft replicates: datasets, volumes, workers and client sessions.
//!
//! Only [`State::apply`] changes the state. It uses no I/O, clock or randomness, so all masters
//! that apply the same commands end up with identical state. Heartbeats and leadership are tracked
//! by the coordinator, which turns them into commands.
//!
//! Invariants:
//!
//! - The ring epoch increases by one exactly when the workers in the ring change, including their
//!   addresses, capacities and incarnations, or when [`Command::Revoke`] is applied. A restore
//!   and a rebuild also increase it.
//! - An incarnation number, which identifies one lifetime of a worker or session, is never reused.
//! - Encoding and then decoding the state yields the same state.

mod apply;
pub(crate) mod backup;
mod certificates;
mod command;
pub(crate) mod dataset;
mod mirror;
mod pin;
mod replicas;
mod ring_log;
#[cfg(test)]
mod samples;
mod share;
mod snapshot;
#[cfg(test)]
mod tests;
pub(crate) mod volume;

pub(crate) use certificates::SpentToken;
pub(crate) use command::{Command, CommandOutcome, SessionChange};
pub(crate) use pin::{PinPlace, PinRecord};
pub(crate) use replicas::{ReplicaSet, UploadOutcome};
pub(crate) use share::Share;
pub(crate) use snapshot::SnapshotRecord;
pub(crate) use volume::{VolumeRecord, VolumeUsageReport};

use efc_common::id::{Incarnation, RingEpoch, SessionId, WorkerId};
use efc_common::{Error, Kind, Result};
use efc_proto::telemetry::MirrorRun;
use efc_trust::at_rest::Secret;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// The format version, stored as the first byte of an encoded state or log entry.
pub(crate) const FORMAT: u8 = 1;

/// A registered cache worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WorkerRecord {
    pub(crate) id: WorkerId,
    /// The worker's current incarnation. Messages from older ones are rejected.
    pub(crate) incarnation: Incarnation,
    /// Data plane `host:port`.
    pub(crate) addr: String,
    /// Data-plane unix socket, empty if none.
    pub(crate) unix: String,
    /// Host name, to decide whether `unix` can be used.
    pub(crate) host: String,
    pub(crate) zone: String,
    pub(crate) capacity_bytes: u64,
    /// The `host:port` of the worker's metrics endpoint.
    pub(crate) metrics_addr: String,
    /// Whether the worker has left or expired.
    pub(crate) gone: bool,
    /// Whether an administrator has drained the worker. The worker stays drained across restarts,
    /// until an administrator undrains it.
    pub(crate) draining: bool,
    /// Whether the worker is shutting down. The next incarnation resets this.
    #[serde(default)]
    pub(crate) leaving: bool,
    /// Whether the worker is gone because it fell silent.
    #[serde(default)]
    pub(crate) has_expired: bool,
}

impl WorkerRecord {
    /// Returns whether the ring assigns data to this worker.
    pub(crate) fn in_ring(&self) -> bool {
        !self.gone && !self.is_draining()
    }

    /// Returns whether the worker is drained or shutting down. It may still serve reads, but is not
    /// in the ring.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining || self.leaving
    }
}

/// The details that a worker sends when it registers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Registration {
    pub(crate) id: WorkerId,
    pub(crate) addr: String,
    pub(crate) unix: String,
    pub(crate) host: String,
    pub(crate) zone: String,
    pub(crate) capacity_bytes: u64,
    pub(crate) metrics_addr: String,
}

/// One source in a dataset's tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DatasetMount {
    pub(crate) path: String,
    /// An `efc_common::source::SourceSpec` as JSON, validated when the dataset was created. It is
    /// stored as text so that masters need not understand the options of newer clients.
    pub(crate) source_json: String,
    /// Has no effect. The format of 1.0 has it, and fields are never removed.
    pub(crate) read_only: bool,
}

/// A named tree of sources.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Dataset {
    pub(crate) name: String,
    /// Assigned when the dataset is created.
    pub(crate) id: u64,
    pub(crate) mounts: Vec<DatasetMount>,
    /// The text form of an `efc_common::policy::Consistency`, such as `ttl=60` or `immutable`.
    pub(crate) consistency: String,
    /// The time to live of cached data. 0 means forever.
    pub(crate) cache_ttl_seconds: u64,
    pub(crate) cache_pin: bool,
    /// The creation time in Unix milliseconds, by the leader's clock.
    pub(crate) created_ms: u64,
    /// The number of changes since its creation.
    #[serde(default)]
    pub(crate) revision: u64,
}

/// One mount's registration with the masters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SessionRecord {
    pub(crate) id: SessionId,
    pub(crate) incarnation: Incarnation,
    pub(crate) client: String,
    pub(crate) dataset: String,
    /// How long the session's leases last without a renewal. 0 if the session does not use leases.
    #[serde(default)]
    pub(crate) lease_ms: u64,
    /// The name of the key that may use the session. See [`efc_proto::owner`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) owner: String,
    /// The NFS export that the mount uses, as it has described it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) export: String,
    /// Who holds the session's unflushed files, if anybody does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) replicas: Option<ReplicaSet>,
}

/// The complete replicated state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct State {
    cluster: String,
    epoch: RingEpoch,
    /// The last incarnation number assigned to any worker or session.
    last_incarnation: u64,
    last_dataset: u64,
    last_session: u64,
    workers: BTreeMap<WorkerId, WorkerRecord>,
    datasets: BTreeMap<String, Dataset>,
    /// The secrets with which workers encrypt their disks, by dataset id. Id 0 is for data outside
    /// any dataset.
    #[serde(default)]
    secrets: BTreeMap<u64, Secret>,
    sessions: BTreeMap<SessionId, SessionRecord>,
    /// The leader epoch, which increases each time a master starts to lead. The Raft term is not
    /// enough, because a leader that restarts quickly keeps its term but has forgotten every lease.
    #[serde(default, rename = "office")]
    leader_epoch: u64,
    /// The volumes by id.
    #[serde(default)]
    volumes: BTreeMap<u64, VolumeRecord>,
    /// Counts changes to volumes, other than to their usage. It also supplies the ids of new
    /// volumes.
    #[serde(default)]
    volume_changes: u64,
    /// The number of usage reports applied so far.
    #[serde(default)]
    last_count: u64,
    #[serde(default)]
    certificates: certificates::Certificates,
    #[serde(default)]
    last_restore: backup::Progress,
    #[serde(default)]
    shares: BTreeMap<String, Share>,
    #[serde(default)]
    share_changes: u64,
    /// The snapshots of each dataset that has any, by the dataset's name.
    #[serde(default)]
    snapshots: BTreeMap<String, Vec<SnapshotRecord>>,
    /// The replica sets of sessions that have ended, by id.
    #[serde(default)]
    orphans: BTreeMap<u64, replicas::Orphan>,
    /// The ids of the latest orphans that workers have uploaded, oldest first.
    #[serde(default)]
    uploaded: VecDeque<u64>,
    #[serde(default)]
    ring_log: ring_log::RingLog,
    /// The latest run for each mirror, by the dataset's id and the source's path. A dataset gets
    /// another mirror only with a new id.
    #[serde(default)]
    mirror_runs: BTreeMap<u64, BTreeMap<String, MirrorRun>>,
    /// The pins of paths, by their tags.
    #[serde(default)]
    pins: BTreeMap<u16, PinRecord>,
    #[serde(default)]
    last_pin: u16,
    /// Counts the changes to datasets and pins.
    #[serde(default)]
    edits: u64,
}

impl State {
    /// Returns the cluster id, which is empty until the first leader has chosen it.
    pub(crate) fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Returns the version of the hash ring that assigns data to workers.
    pub(crate) fn epoch(&self) -> RingEpoch {
        self.epoch
    }

    /// Returns all workers in order of id, including those that are gone.
    pub(crate) fn workers(&self) -> impl Iterator<Item = &WorkerRecord> {
        self.workers.values()
    }

    /// Returns the worker with the given id.
    pub(crate) fn worker(&self, id: &WorkerId) -> Option<&WorkerRecord> {
        self.workers.get(id)
    }

    /// Returns the datasets by name.
    pub(crate) fn datasets(&self) -> &BTreeMap<String, Dataset> {
        &self.datasets
    }

    /// Returns a counter that increases whenever a dataset, a share or a pin changes.
    pub(crate) fn dataset_changes(&self) -> u64 {
        let deleted = self.last_dataset - self.datasets.len() as u64;
        self.last_dataset + deleted + self.share_changes + self.edits
    }

    /// Returns the disk encryption secrets by dataset id.
    pub(crate) fn secrets(&self) -> &BTreeMap<u64, Secret> {
        &self.secrets
    }

    /// Returns the dataset ids that have no secret yet. This may include 0, which stands for data
    /// outside any dataset.
    pub(crate) fn without_secret(&self) -> Vec<u64> {
        let ids = self.datasets.values().map(|d| d.id).chain([0]);
        ids.filter(|id| !self.secrets.contains_key(id)).collect()
    }

    /// Returns all volumes in order of creation.
    pub(crate) fn volumes(&self) -> impl Iterator<Item = &VolumeRecord> {
        self.volumes.values()
    }

    /// Returns the volume with the given id.
    pub(crate) fn volume(&self, id: u64) -> Option<&VolumeRecord> {
        self.volumes.get(&id)
    }

    /// Returns a counter that increases whenever a volume is created, reconfigured or deleted.
    pub(crate) fn volume_changes(&self) -> u64 {
        self.volume_changes
    }

    /// Returns the sessions by id.
    pub(crate) fn sessions(&self) -> &BTreeMap<SessionId, SessionRecord> {
        &self.sessions
    }

    /// Returns the number of the latest leader epoch.
    pub(crate) fn leader_epoch(&self) -> u64 {
        self.leader_epoch
    }

    /// Encodes the state for a snapshot.
    ///
    /// # Errors
    /// Only if serialisation fails, which it does not for these types.
    pub(crate) fn encode(&self) -> Result<Vec<u8>> {
        encode(self)
    }

    /// Decodes the state from a snapshot.
    ///
    /// # Errors
    /// [`Kind::Corrupt`] if the bytes are damaged or in an unknown format.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self> {
        decode(bytes)
    }
}

/// Encodes a value as the format byte followed by JSON. The data is small, and JSON tolerates
/// fields that are added later.
pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>> {
    let mut out = vec![FORMAT];
    serde_json::to_writer(&mut out, value).map_err(|e| Error::new(Kind::Io, "cannot encode a record").caused_by(e))?;
    Ok(out)
}

/// Inverse of [`encode`].
pub(crate) fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    match bytes.split_first() {
        Some((&FORMAT, json)) => serde_json::from_slice(json).map_err(|e| {
            Error::new(Kind::Corrupt, "a record does not parse: it was written by a newer version, or is damaged")
                .caused_by(e)
        }),
        Some((other, _)) => {
            Err(Error::new(Kind::Corrupt, format!("record format {other} is unknown to this version; upgrade EFC")))
        }
        None => Err(Error::new(Kind::Corrupt, "a record is empty")),
    }
}
