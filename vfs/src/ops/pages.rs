//! Keeps the kernel's page cache and file size correct while a strict mount's file is written.
//!
//! Direct I/O is the simple way, because it neither locks pages nor trusts a cached size. Before
//! Linux 6.6, such a handle refuses shared mappings. Handles that can be mapped then use the page
//! cache, which has three hazards:
//!
//! - A *buffered* write can keep a page locked while it waits for a lease. A recall must therefore
//!   invalidate around that page.
//! - The kernel copies a buffered write into its pages before it sends it. If a recall drops those
//!   pages, a reader can refill them with the old data.
//! - The kernel discards a new file size if an invalidation overtakes it.
//!
//! A direct write leaves old pages behind on those kernels. On newer ones, a concurrent reader can
//! refill them.

use super::FsCore;
use super::freshness::RequestGuards;
use super::open::Opening;
use crate::inodes::{ActiveState, Inode, PendingWrite};
use crate::{Downstream, Notification};
use efc_common::Result;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tracing::debug;

/// How long to wait for the kernel to process one invalidation.
pub(super) const KERNEL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a page invalidation before a waiting request may cut the wait short. This
/// is normally enough for a file without dirty pages.
const CLEAN_INVALIDATION_TIME: Duration = Duration::from_millis(50);

/// Clears [`ActiveState::write`] when a write ends. The kernel sends one at a time for each file.
struct Registration(Arc<ActiveState>);

impl Drop for Registration {
    fn drop(&mut self) {
        *self.0.write.lock() = None;
    }
}

impl FsCore {
    fn maps_direct_files(&self) -> bool {
        self.parts.downstream.abilities().is_none_or(|can| can.maps_direct_files)
    }

    /// Returns whether a handle must bypass the kernel's page cache. This applies only with leases.
    /// `bypassing` means that the file is being opened during a recall.
    ///
    /// Writers use direct I/O, and so do readers if several mounts contend for the file. Where that
    /// would forbid mappings, only write-only and appending handles do. The kernel would cache an
    /// append at the size that it last knew.
    pub(super) fn is_direct(&self, inode: &Inode, how: Opening, bypassing: bool) -> bool {
        if self.leasing.is_none() {
            false
        } else if self.maps_direct_files() {
            bypassing || how.writes() || self.is_contended(inode)
        } else {
            how.flags & libc::O_ACCMODE == libc::O_WRONLY || how.writes() && how.flags & libc::O_APPEND != 0
        }
    }

    /// Acquires the guards for an application's write of `range`, and runs `write`, which returns
    /// the range that it has written. Afterwards, the kernel has no older data in that range.
    pub(super) async fn write_with_pages(
        &self,
        (inode, is_direct): (&Arc<Inode>, bool),
        range: Range<u64>,
        write: impl AsyncFnOnce(&RequestGuards) -> Result<Range<u64>>,
    ) -> Result<RequestGuards> {
        if self.leasing.is_none() {
            let guards = self.guard_change(inode).await?;
            return write(&guards).await.map(|_| guards);
        }
        let active = Registration(inode.active());
        *active.0.write.lock() =
            Some(PendingWrite { range: range.clone(), blocks_recalls: !is_direct, refilled: None });
        if !is_direct {
            self.page_activity.notify_waiters();
        } else if self.files.uses_pages(inode.id) && !self.maps_direct_files() {
            // A dirty mapped page would later overwrite this write, so have it written back now.
            self.invalidate_bypassed_pages(inode, range).await;
        }
        let guards = self.guard_change(inode).await?;
        active.0.write.lock().iter_mut().for_each(|pending| pending.blocks_recalls = false);
        let written = write(&guards).await?;
        let outdated = if is_direct {
            self.files.uses_pages(inode.id).then_some(written)
        } else {
            active.0.has_no_pages.store(false, SeqCst);
            active.0.write.lock().as_ref().and_then(|pending| pending.refilled.clone())
        };
        if let Some(outdated) = outdated {
            self.invalidate_bypassed_pages(inode, outdated).await;
        }
        Ok(guards)
    }

    /// Records that a READ is about to fill the pages of `range`.
    pub(super) fn filling_pages(&self, inode: &Inode, range: &Range<u64>) {
        if self.leasing.is_none() {
            return;
        }
        let active = inode.active();
        active.has_no_pages.store(false, SeqCst);
        if let Some(write) = &mut *active.write.lock() {
            let both = range.start.max(write.range.start)..range.end.min(write.range.end);
            if !both.is_empty() {
                let before = write.refilled.take().unwrap_or(both.clone());
                write.refilled = Some(before.start.min(both.start)..before.end.max(both.end));
            }
        }
    }

    /// Returns whether an invalidation could make the kernel discard the size in a reply. It would
    /// then use the old size for reads, mappings and `SEEK_END`.
    pub(super) fn may_lose_size(&self, inode: &Inode) -> bool {
        self.leasing.is_some()
            && self.files.is_open(inode.id)
            && (inode.pages_stale.load(SeqCst) || self.is_contended(inode))
    }

    /// Raises the kernel's size of a file to the current one, which no invalidation can undo.
    pub(super) async fn push_size(&self, inode: &Inode) {
        let Some(notifier) = self.notifier() else { return };
        let active = inode.active();
        let no_truncation = active.content.read().await;
        let writing = || active.write.lock().as_ref().map(drop);
        // The old last page may still be cached, and would show zeros in place of this write.
        if writing().is_some() && self.files.uses_pages(inode.id) {
            return;
        }
        let raise = notifier.notify(Notification::RaiseSize { node: inode.id, size: inode.size() }, KERNEL_TIMEOUT);
        // A request that has locked the last page may be waiting for this one.
        let held_up = async {
            tokio::time::sleep(CLEAN_INVALIDATION_TIME).await;
            drop(no_truncation);
            self.wait_for(writing).await;
        };
        tokio::select! {
            biased;
            raised = raise => if let Err(e) = raised {
                debug!(path = inode.path(), error = %e, "cannot raise the kernel's file size");
            },
            () = held_up => {}
        }
    }

    /// Invalidates all of the kernel's pages of a file.
    ///
    /// The kernel first writes back dirty mapped pages. The inode's `invalidating` counter lets
    /// those writes proceed without a lease. Two requests that wait for the recalled lease can
    /// still block the invalidation, which the kernel then finishes after them:
    ///
    /// - A size change blocks the kernel's write-back. This function returns early.
    /// - A buffered write locks a page that holds nothing else. This function skips its range.
    pub(super) async fn invalidate_all_pages(&self, notifier: &dyn Downstream, inode: &Inode) -> Result<()> {
        let invalidate = |offset: u64, length: u64| {
            let pages = Notification::InvalidateInode { node: inode.id, offset: offset as i64, length: length as i64 };
            notifier.notify(pages, KERNEL_TIMEOUT)
        };
        let active = inode.active();
        active.invalidating.fetch_add(1, SeqCst);
        active.has_no_pages.store(true, SeqCst);
        self.page_activity.notify_waiters();
        let resize_waits = self.wait_for(|| (active.waiting_resizes.load(SeqCst) > 0).then_some(()));
        let around_write = async {
            let write = || active.write.lock().as_ref().filter(|w| w.blocks_recalls).map(|w| w.range.clone());
            let (write, page) =
                (self.wait_for(write).await, notifier.abilities().map_or(1, |can| can.page_bytes.into()));
            if write.start >= page {
                invalidate(0, write.start / page * page).await?;
            }
            invalidate(write.end.next_multiple_of(page), 0).await
        };
        let held_up = async {
            tokio::time::sleep(CLEAN_INVALIDATION_TIME).await;
            tokio::select! {
                () = resize_waits => Ok(()),
                result = around_write => result,
            }
        };
        let result = tokio::select! {
            biased;
            result = invalidate(0, 0) => result,
            result = held_up => result,
        };
        active.invalidating.fetch_sub(1, SeqCst);
        result
    }

    /// Waits until `check` returns a value, calling it whenever [`FsCore::page_activity`] is
    /// signalled.
    pub(super) async fn wait_for<T>(&self, check: impl Fn() -> Option<T>) -> T {
        loop {
            let notified = self.page_activity.notified();
            if let Some(value) = check() {
                return value;
            }
            notified.await;
        }
    }
}
