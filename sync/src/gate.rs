//! Makes each visible change to a dataset under its leases and quotas.
//!
//! Data moves without them, because mounts wait for a lease. Only the last step passes the gate.

use crate::SyncSide;
use bytes::Bytes;
use efc_backend::direct::{ChangeAdmitter, EntryChange};
use efc_common::amount::Amount;
use efc_common::node::{Attr, FileKind, Node};
use efc_common::{Error, Kind, Result};
use std::sync::Arc;

/// What an entry counts towards a quota after a change.
#[derive(Clone, Copy)]
pub(crate) enum UsageAfter<'a> {
    Same,
    Like(&'a Attr),
    Gone,
}

/// The way to one entry. Outside a dataset, it is open.
#[derive(Clone, Default)]
pub(crate) struct Gate(Option<(Arc<dyn ChangeAdmitter>, EntryChange)>);

impl std::fmt::Debug for Gate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.as_ref().map(|(_, change)| change).fmt(f)
    }
}

impl SyncSide {
    /// Returns the gate for `path` in this tree. See [`EntryChange`] for `dir` and `old`.
    pub(crate) fn gate(
        &self,
        path: &[u8],
        dir: Option<&Bytes>,
        old: Option<&Node>,
        afterwards: UsageAfter<'_>,
    ) -> Gate {
        let usage = match afterwards {
            UsageAfter::Same => None,
            UsageAfter::Like(attr) => {
                Some(Amount { bytes: if attr.kind == FileKind::File { attr.size as i64 } else { 0 }, files: 1 })
            }
            UsageAfter::Gone => Some(Amount::ZERO),
        };
        Gate(self.admitter.clone().map(|admitter| {
            let names = path.split(|b| *b == b'/').filter(|name| !name.is_empty());
            let path = self.within.iter().map(String::as_bytes).chain(names).map(Bytes::copy_from_slice).collect();
            (admitter, EntryChange { path, dir: dir.cloned(), old: old.cloned(), usage })
        }))
    }
}

impl Gate {
    pub(crate) fn is_open(&self) -> bool {
        self.0.is_none()
    }

    pub(crate) fn for_removal(&self) -> Gate {
        Gate(self.0.clone().map(|(admitter, change)| (admitter, EntryChange { usage: Some(Amount::ZERO), ..change })))
    }

    /// Fails if the change would exceed a quota.
    pub(crate) async fn check_quota(&self) -> Result<()> {
        let Some((admitter, change)) = &self.0 else { return Ok(()) };
        admitter.check_quota(change).await
    }

    /// Runs `work`, which makes the change.
    pub(crate) async fn pass<T: Send>(&self, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
        let Some((admitter, change)) = &self.0 else { return work.await };
        let mut outcome = None;
        admitter.admit(change, Box::pin(async { work.await.map(|done| outcome = Some(done)) })).await?;
        outcome.ok_or_else(|| Error::new(Kind::Cancelled, "a change was not made"))
    }
}
