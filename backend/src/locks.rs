//! Advisory locks that a NAS keeps, and that therefore hold against all of its clients.

use async_trait::async_trait;
use bytes::Bytes;
use efc_common::Result;
use efc_common::lock::{Lock, LockOwner, LockSet};
use efc_common::user::Actor;

/// One owner of locks on one file.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct LockHolder {
    /// The file.
    pub locator: Bytes,
    /// The process or the open file.
    pub owner: LockOwner,
}

/// The server's answer to a request for a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The lock is held. This is the file's version afterwards, or empty if that is unknown.
    Granted(Bytes),
    /// Another owner has a conflicting lock.
    Denied,
}

/// The locks of one client at a server.
///
/// Calls wait for as long as the server is away. They must not be cancelled, because its state
/// would then be unknown. Calls for one [`LockHolder`] must not overlap.
#[async_trait]
pub trait LockServer: Send + Sync {
    /// Takes `lock` without waiting for other owners. The server checks the current [`Actor`].
    async fn lock(&self, holder: &LockHolder, lock: Lock) -> Result<Outcome>;

    /// Returns another owner's lock that conflicts with `lock`.
    async fn test(&self, holder: &LockHolder, lock: Lock) -> Result<Option<Lock>>;

    /// Unlocks the bytes `start..=end`.
    async fn unlock(&self, holder: &LockHolder, start: u64, end: u64);

    /// Frees all that the server keeps for `holder`.
    async fn close(&self, holder: &LockHolder);

    /// Returns what the server has granted to `holder`.
    fn held(&self, holder: &LockHolder) -> LockSet;

    /// Adopts the locks that an earlier process has held or asked for. Call this before the others.
    fn inherit(&self, holder: LockHolder, actor: Actor, held: LockSet);

    /// Keeps the locks alive, and reclaims them after a restart of the server. Call this every few
    /// seconds.
    async fn renew(&self);

    /// Returns the holders whose locks the server has given up since the last call.
    fn take_lost(&self) -> Vec<LockHolder>;
}
