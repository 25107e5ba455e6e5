//! Keeps a source's state with the supervisor, and its attempts in the duplicate request cache.

use crate::kernel::{DuplicateRequestCache, NodeSpace, ResendCounters};
use crate::supervisor::SupervisorLink;
use crate::supervisor::channel::Item;
use efc_common::Result;
use efc_common::metrics::counter;
use efc_proto::state::Attempt;
use efc_vfs::{Keeper, SourceItem};
use prost::Message as _;
use std::collections::HashSet;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tracing::info;

/// The delay before reporting the number of resent requests. The kernel resends them immediately.
const RESEND_REPORT_DELAY: Duration = Duration::from_secs(1);
/// How long to keep the predecessor's request records. No resend is expected after this time.
const RESEND_TIMEOUT: Duration = Duration::from_secs(60);

/// The keeper of the source whose nodes are in `space`. All sources share `duplicates`.
pub(crate) struct SourceKeeper {
    pub(crate) supervisor: Arc<SupervisorLink>,
    pub(crate) duplicates: Arc<DuplicateRequestCache>,
    pub(crate) space: NodeSpace,
}

impl Keeper for SourceKeeper {
    fn keep(&self, item: SourceItem, text: &str, fd: Option<BorrowedFd<'_>>) -> Result<()> {
        self.supervisor.keep(Item::Of(self.space.0, item), text, fd)
    }

    fn discard(&self, item: SourceItem) -> Result<()> {
        self.supervisor.drop_item(Item::Of(self.space.0, item))
    }

    fn begin(&self, unique: u64, attempt: Attempt) -> Result<()> {
        self.duplicates.begin(unique, &Attempt { source: self.space.0.into(), ..attempt }.encode_to_vec())
    }

    fn begun_before(&self, unique: u64) -> Option<Attempt> {
        self.duplicates.begun_before(unique).map(|text| Attempt::decode(text).unwrap_or_default())
    }

    fn unfinished(&self) -> Vec<(u64, Attempt)> {
        let all = self.duplicates.unfinished().filter_map(|(unique, text)| Some((unique, Attempt::decode(text).ok()?)));
        all.filter(|(_, attempt)| attempt.source == u32::from(self.space.0)).collect()
    }

    fn promised_nodes(&self) -> HashSet<u64> {
        let nodes = self.duplicates.first_words().into_iter().map(NodeSpace::split);
        nodes.filter_map(|(space, id)| (space == self.space).then_some(id)).collect()
    }
}

/// Reports how many requests the kernel has resent after a takeover, and later discards the records
/// of the others.
pub(crate) async fn report_resent(duplicates: Arc<DuplicateRequestCache>) {
    tokio::time::sleep(RESEND_REPORT_DELAY).await;
    let ResendCounters { taken, answered, in_doubt } = duplicates.resent();
    let taken = taken.load(Relaxed);
    let answered = answered.load(Relaxed);
    let in_doubt = in_doubt.load(Relaxed);
    info!(taken, answered, in_doubt, "the kernel resent requests after the takeover");
    for (how, count) in [("received", taken), ("answered", answered), ("in_doubt", in_doubt)] {
        counter!("efc_failover_resent_total", "how" => how).absolute(count);
    }
    tokio::time::sleep(RESEND_TIMEOUT).await;
    duplicates.discard_inherited();
}
