//! The type configuration for openraft, and aliases for its generic types.

use super::machine::Machine;
use crate::state::{Command, CommandOutcome};
use bytes::Bytes;
use openraft::type_config::alias;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A member of the group, as the membership log entries record it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Peer {
    /// The `host:port` of the member's gRPC service.
    pub(crate) addr: String,
    /// The random id of the member's data directory. A node that loses its data gets a new id, and
    /// Raft treats it as a different server.
    pub(crate) store: u64,
}

openraft::declare_raft_types!(
    /// openraft's parameters.
    pub(crate) TypeConfig:
        D = Command,
        R = CommandOutcome,
        NodeId = u64,
        Node = Peer,
);

pub(crate) type Raft = openraft::Raft<TypeConfig, Machine>;
pub(crate) type LogEntry = alias::EntryOf<TypeConfig>;
pub(crate) type LogId = alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = alias::VoteOf<TypeConfig>;
pub(crate) type Stored = alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
/// A snapshot whose data is an encoded [`State`](crate::state::State).
pub(crate) type Snapshot = alias::SnapshotOf<TypeConfig, Bytes>;

/// openraft logs the commands that it handles. Their content stays out, because some hold secrets.
impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("command")
    }
}
