//! Takes the leases and the quota for changes that a command makes at the origin itself.
//!
//! The command goes by locators, so nothing here has an inode, and nothing is cached.

use super::quota::usage_of;
use crate::errors::absent_is_none;
use crate::ops::Vfs;
use crate::volumes::VolumeAccount;
use async_trait::async_trait;
use efc_backend::direct::{ChangeAdmitter, EntryChange};
use efc_common::Result;
use efc_common::amount::Amount;
use efc_common::node::{FileKind, Node};
use futures::future::{BoxFuture, OptionFuture};
use std::sync::Arc;
use tokio::sync::Mutex;

/// Held during a change to a name of a file that has several.
static LINKS: Mutex<()> = Mutex::const_new(());

fn growth(change: &EntryChange, old: Option<&Node>) -> Amount {
    change.usage.map_or(Amount::ZERO, |new| new - old.map_or(Amount::ZERO, |old| usage_of(&old.attr)))
}

impl Vfs {
    fn charged_volume(&self, change: &EntryChange) -> Option<Arc<VolumeAccount>> {
        let (_, dir) = change.path.split_last()?;
        if change.usage.is_some() { self.shared.quota.volumes.as_ref()?.at(|| dir.to_vec()) } else { None }
    }
}

#[async_trait]
impl ChangeAdmitter for Vfs {
    async fn check_quota(&self, change: &EntryChange) -> Result<()> {
        let Some(volume) = self.charged_volume(change) else { return Ok(()) };
        self.shared.quota.reserve_in(volume, growth(change, change.old.as_ref())).await.map(drop)
    }

    async fn admit(&self, change: &EntryChange, work: BoxFuture<'_, Result<()>>) -> Result<()> {
        let s = &self.shared;
        let EntryChange { path, dir, old, usage } = change;
        if *usage == Some(Amount::ZERO) && old.as_ref().is_some_and(|old| old.attr.kind == FileKind::Directory) {
            s.quota.check_no_volume_at(path)?;
        }
        let guards = match &s.leasing.strict {
            Some(leasing) => s.leasing.wait_for_leases(leasing, leasing.for_direct(change)?).await?,
            None => s.leasing.ttl_only(),
        };
        let (Some(volume), Some((dir, name))) = (self.charged_volume(change), dir.as_ref().zip(path.last())) else {
            return guards.while_valid(work).await;
        };
        // Only the last name of a file frees its bytes.
        let is_linked = old.as_ref().is_some_and(|old| old.attr.kind != FileKind::Directory && old.attr.nlink > 1);
        let _alone = OptionFuture::from(is_linked.then(|| LINKS.lock())).await;
        // Another writer may have changed the entry since the caller has seen it.
        let growth = growth(change, absent_is_none(s.source.lookup(dir, name).await)?.as_ref());
        let reservation = s.quota.reserve_in(volume, growth).await?;
        guards.while_valid(work).await.map(|()| reservation.commit(growth))
    }
}
