//! What a process leaves for its successor, apart from the state of its file systems.

use efc_common::Result;
use std::os::fd::{BorrowedFd, OwnedFd};

/// An embedded cluster that has outlived the mount process that started it.
#[derive(Debug)]
pub struct Orphaned {
    /// The write end of the pipe that keeps the children running.
    pub lifeline: OwnedFd,
    /// The lock file of the data directory, still locked.
    pub lock: OwnedFd,
    /// The master's address and the children's process ids, as JSON.
    pub running: String,
}

/// Outlives this process, and gives what it has kept to the next one.
pub trait SuccessorStore: Send + Sync {
    /// Keeps the descriptors of an embedded cluster. See [`Orphaned`].
    ///
    /// # Errors
    /// Fails if they cannot be passed on.
    fn keep_cluster(&self, lifeline: BorrowedFd<'_>, lock: BorrowedFd<'_>) -> Result<()>;

    /// Keeps [`Orphaned::running`].
    ///
    /// # Errors
    /// Fails if the text cannot be passed on.
    fn keep_running(&self, running: &str) -> Result<()>;

    /// Discards all that concerns an embedded cluster, which exits once no process has its
    /// lifeline open.
    fn release_cluster(&self);

    /// Keeps the masters' answers (see [`crate::remembered`]).
    ///
    /// # Errors
    /// Fails if the text cannot be passed on.
    fn keep_masters_answers(&self, text: &str) -> Result<()>;

    /// Returns the answers that a predecessor has kept.
    fn masters_answers(&self) -> Option<Vec<u8>>;
}
