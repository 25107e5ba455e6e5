//! What the file system needs in order to outlive its process. See `docs/design/failover.md`.

use efc_common::Result;
use efc_proto::state::Attempt;
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

/// How a file system survives the end of its process.
pub struct Failover {
    /// Keeps the state for a successor.
    pub keeper: Arc<dyn Keeper>,
    /// What the keeper has kept for the predecessor. It is empty if there was none.
    pub inherited: InheritedSource,
}

/// Keeps state outside this process, and remembers the requests that must not run twice. Requests
/// are identified by [`Caller::unique`](crate::Caller::unique).
pub trait Keeper: Send + Sync + 'static {
    /// Stores or replaces an item.
    ///
    /// # Errors
    /// Fails if a successor would not get the item.
    fn keep(&self, item: SourceItem, text: &str, fd: Option<BorrowedFd<'_>>) -> Result<()>;

    /// Discards an item.
    ///
    /// # Errors
    /// Fails if a successor might still get the item.
    fn discard(&self, item: SourceItem) -> Result<()>;

    /// Records that a request is about to change the origin. The record ends with the reply.
    ///
    /// # Errors
    /// Fails if there is no room for the record.
    fn begin(&self, unique: u64, attempt: Attempt) -> Result<()>;

    /// Returns the predecessor's record of a request that has been resent.
    fn begun_before(&self, unique: u64) -> Option<Attempt>;

    /// Returns all requests that the predecessor began but did not finish.
    fn unfinished(&self) -> Vec<(u64, Attempt)>;

    /// Returns the nodes in the replies that the predecessor may not have sent.
    fn promised_nodes(&self) -> HashSet<u64>;
}

/// Names a piece of state that a [`Keeper`] keeps. These names are part of the supervisor's
/// protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SourceItem {
    /// The journal ([`crate::journal`]).
    Nodes,
    /// The session with the masters, as text.
    Session,
    /// An open file that cannot be reopened, identified by its node id. It has been unlinked at the
    /// origin, or is a backing file. That of the root watches the open files that own locks.
    File(u64),
    /// The memory that holds unflushed data of dirty files.
    Staging,
    /// The disk file that holds the unflushed data of the dirty file with this number.
    Staged(u64),
    /// The record of how much of each volume's quota was used (see [`crate::volumes`]).
    Volumes,
}

/// The inherited state of one source.
#[derive(Debug, Default)]
pub struct InheritedSource {
    /// The failover journal, which records inodes, open files and locks.
    pub nodes: Option<File>,
    /// The session with the masters.
    pub session: Option<String>,
    /// Open files that cannot be reopened, keyed by node id.
    pub files: HashMap<u64, OwnedFd>,
    /// The memory that holds unflushed data of dirty files.
    pub staging: Option<File>,
    /// The staging files of dirty files whose data is on disk, keyed by dirty file number.
    pub staged: HashMap<u64, OwnedFd>,
    /// The record of how much of each volume's quota was used.
    pub volumes: Option<File>,
}
