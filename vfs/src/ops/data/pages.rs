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

use super::open::{OpenFiles, Opening};
use super::uploads::WritePath;
use crate::inodes::{Inode, Shrink};
use crate::ops::leases::freshness::Leasing;
use crate::{Downstream, Notification};
use efc_common::{Kind, Result};
use futures::TryFutureExt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::{debug, warn};

/// How long to wait for the kernel to process one invalidation.
pub(crate) const KERNEL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a page invalidation before a waiting request may cut the wait short. This
/// is normally enough for a file without dirty pages.
const CLEAN_INVALIDATION_TIME: Duration = Duration::from_millis(50);
/// How long to wait for the kernel to invalidate pages that were read during a lease recall. A
/// timeout means that another read has locked the pages and is waiting for the lease.
const BYPASS_INVALIDATION_TIMEOUT: Duration = Duration::from_millis(300);
/// How long to wait for the kernel to invalidate a file's size. This invalidation takes no lock.
const SIZE_INVALIDATION_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the kernel may take to repeat a refused READ. It repeats none that no program needs.
const REPETITION_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps the kernel's caches in line with this file system.
pub(crate) struct KernelView {
    pub(crate) downstream: Arc<dyn Downstream>,
    /// Wakes [`KernelView::wait_for`] when a page invalidation starts or may have become blocked.
    pub(crate) page_activity: Notify,
    pub(crate) files: Arc<OpenFiles>,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) leasing: Arc<Leasing>,
}

impl KernelView {
    /// Invalidates pages that a read has filled during a recall, or that a write has bypassed.
    ///
    /// Does nothing if an overlapping read is waiting for the lease. The kernel only requests pages
    /// that are not cached, so the old pages are already gone. The waiting read also holds page
    /// locks, which would block this call.
    pub(crate) async fn invalidate_bypassed_pages(&self, inode: &Inode, range: Range<u64>) {
        if inode.active().waiting_reads.lock().iter().any(|r| r.start < range.end && range.start < r.end) {
            return;
        }
        let Some(notifier) = self.notifier() else { return };
        let length = (range.end - range.start) as i64;
        let pages = Notification::InvalidateInode { node: inode.id, offset: range.start as i64, length };
        match notifier.notify(pages, BYPASS_INVALIDATION_TIMEOUT).await {
            // Another read is refilling the pages, so their old content is gone.
            Err(e) if e.is(Kind::Timeout) => debug!(path = inode.path(), "pages are held by another reader"),
            Err(e) => warn!(path = inode.path(), error = %e, "cannot invalidate the kernel's pages; they may be stale"),
            Ok(()) => {}
        }
    }

    /// Asks the kernel to invalidate an inode's pages. The next open invalidates them too, in case
    /// the notification is late or lost.
    pub(crate) fn mark_pages_stale(&self, inode: &Inode) {
        inode.note_stale_pages();
        let pages = Notification::InvalidateInode { node: inode.id, offset: 0, length: 0 };
        if self.files.uses_pages(inode.id) {
            if self.awaits_repetition(inode) {
                // It would overtake that READ, and a second refusal would reach the program.
                let downstream = self.downstream.clone();
                return self.leasing.tasks.spawn(async move {
                    tokio::time::sleep(REPETITION_TIMEOUT).await;
                    drop(downstream.notify(pages, KERNEL_TIMEOUT).await);
                });
            }
            self.will_resize(inode, inode.active().has_shrunk.swap(false, SeqCst));
        }
        self.notify(pages);
    }

    /// Invalidates the kernel's cached attributes, so that it requests the file size again.
    pub(crate) async fn invalidate_size(&self, inode: &Inode) {
        let Some(notifier) = self.notifier() else { return };
        let attributes = Notification::InvalidateInode { node: inode.id, offset: -1, length: 0 };
        if let Err(e) = notifier.notify(attributes, SIZE_INVALIDATION_TIMEOUT).await {
            warn!(path = inode.path(), error = %e, "cannot invalidate the kernel's cached file size; it may be stale");
        }
    }

    /// Prepares for the invalidation of an inode that gets a new size while READs may be waiting.
    pub(crate) fn will_resize(&self, inode: &Inode, is_shorter: bool) {
        let active = inode.active();
        let mut shrink = active.shrink.lock();
        if self.notifier().is_some() && (is_shorter || shrink.is_some()) {
            *shrink = Some(Shrink::default());
        }
    }

    /// Returns whether [`KernelView::must_repeat`] forbids any invalidation for now.
    pub(crate) fn awaits_repetition(&self, inode: &Inode) -> bool {
        inode.active().shrink.lock().as_ref().is_some_and(|shrink| shrink.last_refusal.age() < REPETITION_TIMEOUT)
    }

    /// Tells the kernel about a file that had `old_size` when it sent a READ that is still waiting.
    /// The caller holds [`ActiveState::following`](crate::inodes::ActiveState::following).
    pub(crate) async fn change_under_read(&self, inode: &Inode, old_size: u64) {
        let Some(notifier) = self.notifier() else { return };
        let size = inode.size();
        if !self.invalidate_size_once(inode).await && size >= old_size {
            self.invalidate_size(inode).await;
        }
        if size > old_size && !inode.was_read() {
            // The size changes at once. The notification may then wait for the page of that READ.
            drop(notifier.notify(Notification::RaiseSize { node: inode.id, size }, CLEAN_INVALIDATION_TIME).await);
        }
    }

    /// Invalidates the size once for each shrink, because a later invalidation could overtake a
    /// repeated READ. Those that are still queued go first. Returns false if there is no shrink.
    async fn invalidate_size_once(&self, inode: &Inode) -> bool {
        let was_invalidated =
            inode.active().shrink.lock().as_mut().map(|s| std::mem::replace(&mut s.is_invalidated, true));
        if was_invalidated == Some(false) {
            self.invalidate_size(inode).await;
        }
        was_invalidated.is_some()
    }

    /// Returns whether a READ that fills the pages of `range` must fail, so that it is sent again.
    /// It has arrived at `begun`.
    ///
    /// Only a short reply lowers the kernel's size while those pages are locked. The kernel ignores
    /// that reply's size, and shows zeros, if the attributes have changed since it sent the request
    /// (`fuse_read_update_size`). An invalidation changes them, and so does the reply to a READ
    /// further on. The kernel repeats a failed read-ahead page by page, without telling anybody.
    ///
    /// It reads an *incomplete* page only once, so a failure would reach the program. Short writes
    /// leave such pages, and so does [`KernelView::raise_size`].
    pub(crate) async fn must_repeat(&self, inode: &Inode, range: Range<u64>, begun: Instant) -> bool {
        let active = inode.active();
        let Some(can) = self.downstream.abilities() else { return false };
        if range.start > inode.size() {
            active.shrink.lock().get_or_insert_with(Shrink::settled);
        }
        let is_read_ahead = range.end - range.start > can.page_bytes.into();
        let Some(is_invalidated) = active.shrink.lock().as_ref().map(|shrink| shrink.is_invalidated) else {
            return false;
        };
        if range.end <= inode.size() || !is_read_ahead && !is_invalidated && self.files.writes_pages(inode.id) {
            return false;
        }
        let _alone = active.following.lock().await;
        self.invalidate_size_once(inode).await;
        let is_past_end = range.start > inode.size();
        let mut state = active.shrink.lock();
        let Some(shrink) = &mut *state else { return is_past_end && is_read_ahead };
        let is_first = !shrink.refused.iter().any(|earlier| earlier.start <= range.start && range.end <= earlier.end);
        let may_be_incomplete = shrink.is_settled && !is_read_ahead && !is_past_end;
        if is_first && !may_be_incomplete
            || is_past_end && is_read_ahead
            || !is_past_end && !shrink.lowered.admits(begun)
        {
            shrink.refused.extend(is_first.then_some(range));
            shrink.last_refusal.raise();
            return true;
        }
        shrink.lowered.raise();
        if !is_past_end {
            *state = None;
        }
        false
    }

    /// Raises the kernel's size of a file, which leaves its last page incomplete. Notifications
    /// keep their order, so this also settles an earlier shrink.
    async fn raise_size(notifier: &dyn Downstream, inode: &Inode, size: u64) -> Result<()> {
        notifier.notify(Notification::RaiseSize { node: inode.id, size }, KERNEL_TIMEOUT).await?;
        if let Some(shrink) = inode.active().shrink.lock().as_mut()
            && inode.size() == size
        {
            shrink.is_invalidated = true;
            shrink.is_settled = true;
        }
        Ok(())
    }

    /// Raises the kernel's size of a read-only file. Its last page goes first, because that has
    /// zeros in place of the new bytes.
    pub(crate) async fn show_growth(&self, inode: &Inode) {
        let node = inode.id;
        let size = inode.size();
        let active = inode.active();
        let offset = active.served.lock().former_end.unwrap_or(0) as i64;
        if let Some(notifier) = self.notifier() {
            let dropped = notifier.notify(Notification::InvalidateInode { node, offset, length: 0 }, KERNEL_TIMEOUT);
            if let Err(e) = dropped.and_then(|()| Self::raise_size(notifier, inode, size)).await {
                return debug!(path = inode.path(), error = %e, "cannot raise the kernel's file size");
            }
        }
        let _no_growth = active.following.lock().await;
        let has_grown = inode.size() != size;
        active.served.lock().former_end = has_grown.then_some(size);
        if !has_grown {
            inode.take_stale_pages();
        }
    }

    /// Returns the downstream, or `None` if it has no cache to notify.
    pub(crate) fn notifier(&self) -> Option<&dyn Downstream> {
        self.downstream.abilities().map(|_| &*self.downstream)
    }

    /// Returns whether the kernel can be asked to expire a name without risking a deadlock.
    pub(crate) fn can_expire_names(&self) -> bool {
        (self.leasing.strict.is_none() || self.writes.tree.is_none())
            && self.downstream.abilities().is_some_and(|can| can.expires_names)
    }

    /// Like [`KernelView::can_expire_names`], for the names in `dir`. The lookup of another mount's
    /// unflushed file can hold the directory's lock for as long as an upload takes.
    pub(crate) fn can_expire_names_in(&self, dir: &Inode) -> bool {
        self.can_expire_names() && self.leasing.unflushed_elsewhere(dir, None).is_empty()
    }

    /// Sends a notification to the kernel without waiting for it.
    pub(crate) fn notify(&self, what: Notification) {
        if let Some(notifier) = self.notifier()
            && let Err(e) = notifier.try_notify(what)
            // Kernels that lack this notification get short TTLs instead.
            && !e.is(Kind::Unsupported)
        {
            warn!(error = %e, "cannot invalidate the kernel's cache; it may be stale until its TTL expires");
        }
    }

    pub(crate) fn maps_direct_files(&self) -> bool {
        self.downstream.abilities().is_none_or(|can| can.maps_direct_files)
    }

    /// Returns whether a handle must bypass the kernel's page cache. This applies only with leases.
    /// `bypassing` means that the file is being opened during a recall.
    ///
    /// Writers use direct I/O, and so do readers if several mounts contend for the file. Where that
    /// would forbid mappings, only write-only and appending handles do. The kernel would cache an
    /// append at the size that it last knew.
    pub(crate) fn is_direct(&self, inode: &Inode, how: Opening, bypassing: bool) -> bool {
        if self.leasing.strict.is_none() {
            false
        } else if self.maps_direct_files() {
            bypassing || how.writes() || self.leasing.is_contended(inode)
        } else {
            how.flags & libc::O_ACCMODE == libc::O_WRONLY || how.writes() && how.flags & libc::O_APPEND != 0
        }
    }

    /// Makes the kernel forget the size of a file that gets its first direct reader. That reader sees
    /// each write at once, so `fstat` must not give it an older size. The kernel caches no size of a
    /// contended file.
    pub(crate) async fn prepare_direct_reads(&self, inode: &Inode) {
        if !self.leasing.is_contended(inode) && !self.files.is_read_directly(inode.id) {
            self.invalidate_size(inode).await;
        }
    }

    /// Records that a READ is about to fill the pages of `range`.
    pub(crate) fn filling_pages(&self, inode: &Inode, range: &Range<u64>) {
        if self.leasing.strict.is_none() {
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
    pub(crate) fn may_lose_size(&self, inode: &Inode) -> bool {
        self.leasing.strict.is_some()
            && self.files.is_open(inode.id)
            && (inode.has_stale_pages() || self.leasing.is_contended(inode))
    }

    /// Raises the kernel's size of a file to the current one, which no invalidation can undo.
    pub(crate) async fn push_size(&self, inode: &Inode) {
        let Some(notifier) = self.notifier() else { return };
        let active = inode.active();
        let no_truncation = active.content.read().await;
        let writing = || active.write.lock().as_ref().map(drop);
        // The old last page may still be cached, and would show zeros in place of this write.
        if writing().is_some() && self.files.uses_pages(inode.id) {
            return;
        }
        let raise = Self::raise_size(notifier, inode, inode.size());
        // A request that has locked the last page may be waiting for this one.
        let held_up = async {
            tokio::time::sleep(CLEAN_INVALIDATION_TIME).await;
            drop(no_truncation);
            self.wait_for(|| writing().or_else(|| active.waiting_reads.lock().first().map(drop))).await;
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
    pub(crate) async fn invalidate_all_pages(&self, notifier: &dyn Downstream, inode: &Inode) -> Result<()> {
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
            let write = self.wait_for(write).await;
            let page = notifier.abilities().map_or(1, |can| can.page_bytes.into());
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

    /// Waits until `check` returns a value, calling it whenever [`KernelView::page_activity`] is
    /// signalled.
    pub(crate) async fn wait_for<T>(&self, check: impl Fn() -> Option<T>) -> T {
        loop {
            let notified = self.page_activity.notified();
            if let Some(value) = check() {
                return value;
            }
            notified.await;
        }
    }
}
