//! Serves a `Prefetch`: a batch of small files or blocks that a mount expects to read (decision
//! 0066).
//!
//! An item that this worker owns comes from the origin. Copies come from their owner, with one
//! request for all of them. The reply says where the small files are in shared memory.

use super::Service;
use crate::flight::FileVersion;
use efc_common::block::{PREFETCH_FILE_BYTES_MAX, segments};
use efc_common::{Error, Kind, Result};
use efc_proto::data::{self, Location, Prefetched};
use efc_proto::status::to_fail;
use futures::future::join_all;
use std::sync::Arc;

/// One item of a batch, which its sender may ask for.
pub(crate) struct BatchItem<'a> {
    pub(crate) file: FileVersion,
    pub(crate) read: &'a data::Read,
    /// Whether the sender can use locations.
    pub(crate) may_locate: bool,
}

/// An item, and what has been decided about it.
struct Plan<'a> {
    file: Arc<FileVersion>,
    read: &'a data::Read,
    may_locate: bool,
    may_copy: bool,
}

impl Service {
    /// Makes the store have as many of the `items` as it may, and returns the reply.
    pub(crate) async fn prefetch_batch(&self, items: Vec<BatchItem<'_>>) -> data::Data {
        let plans = Vec::from_iter(items.into_iter().map(|item| self.plan_item(item)));
        let missing = plans.iter().filter(|plan| plan.may_copy && !self.has_block(&plan.file, 0));
        self.fetcher.copy_files(&Vec::from_iter(missing.map(|plan| &*plan.file))).await;
        let outcomes = join_all(plans.iter().map(|plan| self.complete_item(plan))).await;
        let describe = |(plan, outcome): (&Plan<'_>, Result<bool>)| match outcome {
            Ok(was_fetched) => Prefetched { was_fetched, ..self.locate(plan).unwrap_or_default() },
            Err(e) => Prefetched { fail: Some(to_fail(&e, 0)), ..Prefetched::default() },
        };
        let files = plans.iter().zip(outcomes).map(describe).collect();
        let public = plans.iter().filter_map(|plan| self.public_id(&plan.file)).collect();
        data::Data { last: true, files, public, ..Default::default() }
    }

    fn plan_item<'a>(&self, BatchItem { mut file, read, may_locate }: BatchItem<'a>) -> Plan<'a> {
        let is_small = file.size <= PREFETCH_FILE_BYTES_MAX;
        let whole = segments(0..file.size);
        let may_copy = file.is_relayed && is_small && self.weigh(&mut file, read, whole, 0).0;
        file.keep.prefetched = !file.is_relayed;
        Plan { file: Arc::new(file), read, may_locate: may_locate && is_small, may_copy }
    }

    /// Fetches an item if it may, and returns whether it has.
    async fn complete_item(&self, plan: &Plan<'_>) -> Result<bool> {
        let Plan { file, read, .. } = plan;
        if self.has_block(file, read.offset) {
            // The owner's consent does not travel with a copy.
            if file.is_relayed && plan.may_locate && !self.fetcher.consents.allows(file) {
                Box::pin(self.fetcher.consents.confirm(file)).await?;
            }
            return Ok(false);
        }
        if read.via() == data::Via::CopyIfRoom && !plan.may_copy {
            return Err(Error::new(Kind::NoSpace, "the cache has no room for copies"));
        }
        if read.cached_only || file.is_relayed {
            return Err(Error::new(Kind::NotFound, "not in the cache"));
        }
        Box::pin(self.prefetch(file, read.offset)).await
    }

    /// Returns where a small file is, if all of it is in shared memory and the sender may read it.
    fn locate(&self, Plan { file, may_locate, .. }: &Plan<'_>) -> Option<Prefetched> {
        if !may_locate || !self.fetcher.consents.allows(file) {
            return None;
        }
        let location = |index| self.store.location(&file.key(index));
        let locations: Vec<Location> = segments(0..file.size).map(location).collect::<Option<_>>()?;
        // Check last, so that a concurrent first read either is seen here or revokes the locations.
        let content = if self.prefetches.is_unread(&file.key(0)) { file.content.0.to_vec() } else { Vec::new() };
        Some(Prefetched { locations, content: content.into(), ..Prefetched::default() })
    }
}
