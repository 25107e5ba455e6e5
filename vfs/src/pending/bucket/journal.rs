//! Recovery journals, which are stored as objects under `.efc/` in the mount's root.
//!
//! A journal describes work in progress, such as a directory rename or open uploads, so that any
//! mount can finish or undo it after a crash. These journals are unrelated to the local failover
//! journal in [`crate::journal`].
//!
//! The owner rewrites its journal every few seconds as a heartbeat. The write succeeds only if
//! nobody else has changed the journal. A journal without a recent heartbeat counts as abandoned. A
//! recovering mount first claims it with the same conditional write, which makes the old owner's
//! next write fail.
//!
//! The store's clock can differ from ours by any amount. A journal's age is therefore measured
//! against the time that the store gives to a new object.

use super::store::{Store, check_deleted};
use super::{ObjectTree, absent_is_none};
use bytes::Bytes;
use efc_backend::objects::{Condition, Metadata};
use efc_common::node::Time;
use efc_common::task::TaskGroup;
use efc_common::{Kind, Result};
use std::time::Duration;
use tokio::sync::{OnceCell, oneshot};

/// A journal without a heartbeat for this long is abandoned.
pub(super) const DEAD_AFTER: Duration = Duration::from_secs(60);
/// The name prefix of temporary objects, which any mount may delete once they are old.
pub(super) const TEMPORARY: &str = "probe-";
/// How long a new mount waits for recovery. The recovery of a large rename continues afterwards.
const RECOVERY_WAIT: Duration = Duration::from_secs(10);

/// The status of a journal at the store.
pub(super) enum JournalStatus {
    /// The journal has been deleted.
    Gone,
    /// The journal has a recent heartbeat.
    Alive,
    /// The journal has been abandoned.
    Dead {
        /// The version to use as the condition when claiming the journal.
        version: Bytes,
        /// The time of the last write on the store's clock, in Unix seconds.
        written: i64,
        /// The JSON content.
        text: Vec<u8>,
    },
}

/// Decides which of the journals in one directory are abandoned, for one round of recovery.
pub(super) struct Expiry<'a> {
    store: &'a Store,
    home: &'a Bytes,
    dead_after: Duration,
    /// The store's time. Most rounds find no journal, so it is read on first use.
    now: OnceCell<Time>,
}

impl<'a> Expiry<'a> {
    pub(super) fn new(store: &'a Store, home: &'a Bytes, dead_after: Duration) -> Expiry<'a> {
        Expiry { store, home, dead_after, now: OnceCell::new() }
    }

    /// Returns whether `time`, which is on the store's clock, is at least `dead_after` ago.
    pub(super) async fn has_passed(&self, time: Time) -> Result<bool> {
        if self.dead_after.is_zero() {
            return Ok(true);
        }
        let now = self.now.get_or_try_init(|| self.read_clock()).await?;
        Ok(u64::try_from(now.secs.saturating_sub(time.secs)).is_ok_and(|age| age >= self.dead_after.as_secs()))
    }

    /// The `Date` header would be cheaper, but it may come from a proxy with yet another clock.
    async fn read_clock(&self) -> Result<Time> {
        let objects = &self.store.objects;
        let locator = self.store.removable_journal(self.home, TEMPORARY).await?;
        objects.put(&locator, Vec::new(), &Metadata::default(), &Condition::Any).await?;
        let found = objects.head(&locator).await;
        check_deleted(objects.delete(&[locator]).await?)?;
        Ok(found?.0.attr.mtime)
    }

    /// Returns the status of a journal.
    pub(super) async fn find_journal(&self, locator: &Bytes) -> Result<JournalStatus> {
        let found = absent_is_none(self.store.objects.head(locator).await)?;
        let Some((node, _)) = found else { return Ok(JournalStatus::Gone) };
        if !self.has_passed(node.attr.mtime).await? {
            return Ok(JournalStatus::Alive);
        }
        let text = self.store.read_journal(&node).await?;
        Ok(JournalStatus::Dead { version: node.version, written: node.attr.mtime.secs, text })
    }
}

impl ObjectTree {
    /// Recovers abandoned renames and uploads at mount time, and starts the heartbeat of the ledger
    /// (this mount's record of open uploads). Recovery repeats in the background until no journals
    /// remain, and starts again if one of this mount's own renames breaks off.
    ///
    /// A successor does not wait for the first round, because its applications are already paused.
    /// That round follows the recovery of its own renames, which needs their journals for itself.
    pub(super) async fn recover(&self, tasks: &TaskGroup, has_predecessor: bool) {
        tasks.spawn(self.clone().run_ledger_heartbeat());
        let tree = self.clone();
        let (first_round, first_round_ended) = oneshot::channel::<()>();
        tasks.spawn(async move {
            if has_predecessor {
                tree.core.resumed.notified().await;
            }
            let mut is_done = tree.recover_once().await;
            drop(first_round);
            loop {
                if is_done {
                    tree.core.renames.abandoned.notified().await;
                }
                tokio::time::sleep(DEAD_AFTER).await;
                is_done = tree.recover_once().await;
            }
        });
        if !has_predecessor {
            let _ = tokio::time::timeout(RECOVERY_WAIT, first_round_ended).await;
        }
    }

    /// Runs one round of recovery and logs failures. Returns true if nothing is left to recover.
    async fn recover_once(&self) -> bool {
        let is_done = |what: &str, left: Result<usize>| match left {
            Ok(left) => left == 0,
            // Credentials that are limited to some directories leave the journals to other mounts.
            Err(e) if e.is(Kind::PermissionDenied) => {
                tracing::info!(error = %e, "not permitted to {what}");
                true
            }
            Err(e) => {
                tracing::warn!(error = %e, "cannot {what}");
                false
            }
        };
        is_done("recover an interrupted rename", self.recover_renames(DEAD_AFTER).await)
            & is_done("abort the uploads of dead mounts", self.sweep_uploads(DEAD_AFTER).await)
    }
}
