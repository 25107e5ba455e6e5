//! Lets a command change an origin by itself, under the rules that hold for mounts.

use async_trait::async_trait;
use bytes::Bytes;
use efc_common::Result;
use efc_common::amount::Amount;
use efc_common::node::Node;
use futures::future::BoxFuture;

/// A change to one entry.
#[derive(Debug, Clone)]
pub struct EntryChange {
    /// The names from the top of the source to the entry.
    pub path: Vec<Bytes>,
    /// The locator of the entry's directory. It may be missing if only a directory's own attributes
    /// change.
    pub dir: Option<Bytes>,
    /// What the caller has last seen there.
    pub old: Option<Node>,
    /// What the entry counts towards a quota afterwards, unless that stays the same.
    pub usage: Option<Amount>,
}

/// Holds the leases and keeps the quotas of one source.
#[async_trait]
pub trait ChangeAdmitter: Send + Sync {
    /// Fails with [`efc_common::Kind::NoQuota`] if `change` would be refused now.
    async fn check_quota(&self, change: &EntryChange) -> Result<()>;

    /// Runs `work`, which makes `change`, and charges it. Other mounts wait meanwhile, so it must
    /// take no longer than a few requests.
    async fn admit(&self, change: &EntryChange, work: BoxFuture<'_, Result<()>>) -> Result<()>;
}
