//! Keeps cached names and their inodes within the memory budget (the `memory` option).
//!
//! Names have their own share of the budget, and may also use most memory that reads and listings
//! leave free. An inode can be freed only after the kernel forgets it. When there are too many, a
//! background task therefore asks the kernel to forget unused ones. The kernel looks them up again
//! on demand.

use super::FsCore;
use crate::Notification;
use crate::inodes::ROOT_ID;
use efc_common::Kind;
use std::sync::Weak;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;
use tracing::{info, warn};

/// How often the names are counted.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How often a pass over all inodes may begin. Those that remain after one are probably in use.
const FULL_PASS_DELAY: Duration = Duration::from_secs(10);
/// Names borrow only half of the free memory up to twice this. Pruned inodes leave small holes in
/// the heap, in which the next large listing or read would find no room.
const UNLENT_BYTES_MAX: u64 = 16 << 20;
/// The number of node ids scanned for each notification.
pub(crate) const BATCH: u64 = 4096;
const KERNEL_TIMEOUT: Duration = Duration::from_secs(10);

impl FsCore {
    /// Returns the number of names that exceed the budget.
    fn surplus(&self) -> u64 {
        let reads = self.reads.reader.budget();
        let directories = &self.directories;
        let free = reads.total().saturating_sub(reads.used()) + directories.cache.free_bytes();
        let free = free - (free / 2).min(UNLENT_BYTES_MAX);
        // The cache counts neither arriving listings nor those that are too large for it.
        let open = self.open_dirs.lock().largest_bytes();
        let uncached = open.filter(|bytes| *bytes > directories.cache.capacity()).unwrap_or(0);
        let free = free.saturating_sub(self.source.catalog().bytes_in_flight() + uncached);
        let bytes = self.namespace.bytes();
        let changes = self.writes.overlay.as_ref().map_or(0, |o| o.bytes());
        (bytes + changes)
            .saturating_sub(self.names_bytes.load(Relaxed) + free)
            .div_ceil(bytes / self.namespace.len().max(1))
    }
}

/// Keeps the names within the budget until the kernel session ends. The oldest are pruned first.
pub(crate) async fn keep_within_budget(shared: Weak<FsCore>) {
    let first = ROOT_ID + 1;
    let mut next = first;
    let mut pass_begun = Instant::now();
    let mut has_logged = false;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(s) = shared.upgrade() else { return };
        let Some(notifier) = s.kernel.notifier() else { return };
        let mut surplus = s.surplus();
        if surplus > 0 && !std::mem::replace(&mut has_logged, true) {
            info!("cached names have filled the `memory` budget; the oldest will be looked up again when needed");
        }
        while surplus > 0 {
            let (nodes, after) = s.namespace.ids_from(next, BATCH);
            if after == next {
                // Until then, new inodes are pruned as they come.
                if pass_begun.elapsed() >= FULL_PASS_DELAY {
                    next = first;
                    pass_begun = Instant::now();
                }
                break;
            }
            next = after;
            surplus = surplus.saturating_sub(nodes.len() as u64);
            match notifier.notify(Notification::Prune { nodes }, KERNEL_TIMEOUT).await {
                Ok(_) => {}
                Err(e) if e.is(Kind::Unsupported) => {
                    return info!(error = %e, "cached names exceed the `memory` budget; this kernel frees them \
                        only under memory pressure");
                }
                Err(e) if e.is(Kind::Unavailable) => return,
                Err(e) => warn!(error = %e, "cannot ask the kernel to forget unused names"),
            }
        }
    }
}
