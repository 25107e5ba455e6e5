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

use super::{Core, RESERVED_PREFIX, absent_is_none, meta};
use bytes::Bytes;
use efc_backend::objects::{Condition, Metadata};
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use futures::TryStreamExt;
use serde::Serialize;
use std::time::Duration;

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
        /// The time of the last write, in Unix seconds.
        written: i64,
        /// The JSON content.
        text: Vec<u8>,
    },
}

/// Returns the cutoff in Unix time. Heartbeats at or before the cutoff have expired.
pub(super) fn dead_before(dead_after: Duration) -> i64 {
    meta::now().secs.saturating_sub(i64::try_from(dead_after.as_secs()).unwrap_or(i64::MAX))
}

impl Core {
    /// Returns the key prefix of all journals of this kind.
    pub(super) fn journals(&self, kind: &str) -> Bytes {
        [&self.root[..], RESERVED_PREFIX, b"/", kind.as_bytes()].concat().into()
    }

    /// Returns a unique key that starts with [`Core::own_journals`].
    pub(super) fn new_journal(&self, kind: &str) -> Bytes {
        let own = self.own_journals(kind);
        [&own[..], format!("{:016x}", rand::random::<u64>()).as_bytes()].concat().into()
    }

    /// Returns the key prefix of this mount's journals. The prefix stays the same when the mount
    /// process is replaced.
    pub(super) fn own_journals(&self, kind: &str) -> Bytes {
        self.journals(&format!("{kind}{:016x}-", self.owner))
    }

    /// Writes a journal and returns its new version. Fails with [`Kind::Conflict`] if another mount
    /// has claimed it.
    pub(super) async fn put_journal(
        &self,
        locator: &Bytes,
        record: &impl Serialize,
        condition: &Condition,
    ) -> Result<Bytes> {
        let text = serde_json::to_vec(record)
            .map_err(|e| Error::new(Kind::Corrupt, "a journal cannot be written").caused_by(e))?;
        Ok(self.objects.put(locator, vec![text.into()], &Metadata::default(), condition).await?.version)
    }

    /// Returns the status of a journal. It counts as abandoned if it has not been written for
    /// `dead_after`.
    pub(super) async fn find_journal(&self, locator: &Bytes, dead_after: Duration) -> Result<JournalStatus> {
        let Some((node, _)) = absent_is_none(self.objects.head(locator).await)? else { return Ok(JournalStatus::Gone) };
        if node.attr.mtime.secs > dead_before(dead_after) {
            return Ok(JournalStatus::Alive);
        }
        let read = self.backend.read(locator, &node.version, 0..node.attr.size).await?;
        let text = read.try_collect::<Vec<_>>().await?.concat();
        Ok(JournalStatus::Dead { version: node.version, written: node.attr.mtime.secs, text })
    }

    /// Lists all objects below a directory, recursively.
    pub(super) async fn nodes_below(&self, dir: &Bytes) -> Result<Vec<Node>> {
        let (mut all, mut from) = (Vec::new(), None);
        loop {
            let page = self.objects.keys_below(dir, from).await?;
            all.extend(page.entries.into_iter().map(|e| e.node));
            from = page.next;
            if from.is_none() {
                return Ok(all);
            }
        }
    }
}
