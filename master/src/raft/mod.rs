//! Raft replication of the master's state. This is the only module that uses openraft and RocksDB.
//!
//! The rest of the master uses a [`RaftNode`] to propose commands, read the applied state and
//! change the group's membership.
//!
//! Invariants:
//!
//! - Votes and log entries are synced to disk before they are acknowledged.
//! - At startup, the state is rebuilt from the last snapshot and the log entries after it.
//! - A message is only accepted by the data directory that it is addressed to (`to_store`).

mod chunks;
mod db;
mod group;
mod log_store;
mod machine;
mod network;
mod node;
mod rebuild;
mod service;
mod table;
mod types;

pub(crate) use node::{RAFT_RUNTIME, RaftNode, Tuning};
pub(crate) use service::RaftService;
pub(crate) use table::LocalTable;
