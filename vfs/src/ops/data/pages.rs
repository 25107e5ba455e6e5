//! Keeps the kernel's page cache and file size correct.
//!
//! This module sends the notifications. What the kernel may hold of a file, and what may be sent
//! when, is decided by [`PageState`](crate::inodes::pages::PageState).
//!
//! A strict mount prefers direct I/O for files that are written, because it neither locks pages nor
//! trusts a cached size. Before Linux 6.6, such a handle refuses shared mappings. Handles that can
//! be mapped then use the page cache, which has three hazards:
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
use super::versions::CHANGES_MAX;
use crate::errors::gone;
use crate::inodes::pages::{PageEpoch, PageState, REPETITION_TIME, Verdict};
use crate::inodes::{ActiveState, Inode};
use crate::ops::leases::freshness::Leasing;
use crate::{Downstream, Notification};
use efc_common::{Kind, Result, span};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

/// How long to wait for the kernel to process one invalidation.
pub(crate) const KERNEL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a page invalidation before a waiting request may cut the wait short. This
/// is normally enough for a file without dirty pages.
const CLEAN_INVALIDATION_TIME: Duration = Duration::from_millis(50);
/// How long to wait for the kernel to invalidate pages that were read during a lease recall. A
/// timeout means that another read has locked the pages and is waiting for the lease.
const BYPASS_INVALIDATION_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a raised size may take to reach the kernel. It can be queued behind a few invalidations
/// that wait for a page, and each of those holds the queue up for a moment.
const RAISE_TIME: Duration = Duration::from_millis(200);
/// How long to wait for the kernel to invalidate a file's size. This invalidation takes no lock.
const SIZE_INVALIDATION_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a READ may hold notifications back. It could itself be waiting for their sender.
const HOLD_BACK_TIMEOUT: Duration = Duration::from_secs(5);
/// How often one READ waits for the kernel to process all notifications.
const FLUSHES_MAX: usize = 4;

/// Returns the notification that invalidates the attributes, and the pages from `offset` on.
fn pages_from(inode: &Inode, offset: u64) -> Notification {
    Notification::InvalidateInode { node: inode.id, offset: offset as i64, length: 0 }
}

/// Returns the notification that invalidates the attributes, and the pages of a nonempty `range`.
fn pages_in(inode: &Inode, range: Range<u64>) -> Notification {
    let length = (range.end - range.start) as i64;
    Notification::InvalidateInode { node: inode.id, offset: range.start as i64, length }
}

/// Returns the notification that invalidates only the attributes.
pub(crate) fn attributes_of(inode: &Inode) -> Notification {
    Notification::InvalidateInode { node: inode.id, offset: -1, length: 0 }
}

/// Keeps the kernel's caches in line with this file system.
pub(crate) struct KernelView {
    pub(crate) downstream: Arc<dyn Downstream>,
    /// Wakes [`KernelView::wait_for`] after a change to the page state of any inode.
    pub(crate) page_activity: Notify,
    pub(crate) files: Arc<OpenFiles>,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) leasing: Arc<Leasing>,
}

/// A READ for which the kernel has locked pages. The inode's page state knows of it until the drop.
pub(crate) struct LockedRead {
    kernel: Arc<KernelView>,
    inode: Arc<Inode>,
    active: Arc<ActiveState>,
    range: Range<u64>,
    verdict: Option<Verdict>,
}

impl LockedRead {
    /// Returns whether the READ must fail although its data is at hand, so that the kernel repeats
    /// it. That happens only at or past the end of a file that has become shorter, where the reply
    /// could make the kernel show zeros. `inodes/pages.rs` has the sequence of events.
    ///
    /// Deciding can wait for the kernel. It also records a refusal in the inode's pages, so that
    /// the repetition is recognized.
    async fn must_repeat(&mut self) -> bool {
        let LockedRead { kernel, inode, active, range, .. } = &*self;
        let judge = || {
            let size = inode.size();
            active.pages.lock().judge(range, size)
        };
        let mut verdict = judge();
        if verdict == Verdict::FlushFirst {
            // READs take turns, because a second flush could overtake the repetition of the first.
            let _alone = active.flushing.lock().await;
            verdict = judge();
            // Another notification can follow the flush, and so make it useless.
            for _ in 0..FLUSHES_MAX {
                if verdict != Verdict::FlushFirst {
                    break;
                }
                kernel.flush_notifications(inode, false).await;
                verdict = judge();
            }
        }
        match verdict {
            Verdict::Answer => {}
            // `judge` has recorded the refusal.
            Verdict::Refuse => {}
            Verdict::AnswerUndisturbed => {
                kernel.hold_back(inode, |pages, size| pages.holds_reply(range.start, size)).await;
            }
            // The file keeps changing, or the kernel does not answer. The repetition may be
            // overtaken, but this READ already is.
            Verdict::FlushFirst => active.pages.lock().refuse(range),
        }
        if verdict != Verdict::Answer {
            debug!(target: span::TARGET, ?verdict, size = inode.size(), "the file has become shorter");
        }
        self.verdict = Some(verdict);
        matches!(verdict, Verdict::Refuse | Verdict::FlushFirst)
    }

    /// Waits until a truncation on this mount cannot make the kernel pad a short reply with zeros.
    async fn await_truncation(&self) {
        loop {
            let ended = self.kernel.page_activity.notified();
            let size = self.inode.size();
            let delay = self.active.pages.lock().truncation_delay(&self.range, size);
            if delay.is_zero() {
                return;
            }
            drop(timeout(delay, ended).await);
        }
    }

    /// Returns whether the drop must wait until the reply has been written.
    pub(crate) fn outlasts_reply(&self) -> bool {
        self.verdict == Some(Verdict::AnswerUndisturbed)
    }
}

/// Calls `fetch` for the data of a READ, and returns it once the kernel can take it without harm.
/// `locked` is `None` if the READ does not fill the page cache.
///
/// A short reply can wait for the kernel, and the file can grow meanwhile. The
/// kernel would show zeros in place of the new bytes, so the data is then fetched again.
///
/// # Errors
/// Returns the error of `fetch`, or [`Kind::Stale`] if the kernel must repeat the READ.
pub(crate) async fn fetch_for_reply<T, Fetch: Future<Output = Result<T>>>(
    locked: &mut Option<LockedRead>,
    mut fetch: impl FnMut() -> Fetch,
) -> Result<T> {
    let mut attempts = 1..CHANGES_MAX;
    loop {
        let data = fetch().await?;
        let Some(locked) = locked else { return Ok(data) };
        let size = locked.inode.size();
        locked.await_truncation().await;
        if locked.must_repeat().await {
            return gone();
        }
        if locked.inode.size() == size || attempts.next().is_none() {
            return Ok(data);
        }
        locked.verdict = None;
    }
}

impl Drop for LockedRead {
    fn drop(&mut self) {
        let size = self.inode.size();
        self.active.pages.lock().end_read(&self.range, self.verdict, size);
        if self.verdict != Some(Verdict::Answer) {
            self.kernel.page_activity.notify_waiters();
        }
    }
}

/// A truncation on this mount, which ends with the drop.
pub(crate) struct RunningTruncation<'a> {
    kernel: &'a KernelView,
    active: Arc<ActiveState>,
}

impl Drop for RunningTruncation<'_> {
    fn drop(&mut self) {
        self.active.pages.lock().end_truncation();
        self.kernel.page_activity.notify_waiters();
    }
}

/// Notifications about one file.
impl KernelView {
    /// Waits while `must_wait` holds for the inode's page state and size, but not for ever.
    async fn hold_back(&self, inode: &Inode, must_wait: impl Fn(&PageState, u64) -> bool) {
        let Some(active) = inode.active_if_any() else { return };
        let is_clear = || {
            let size = inode.size();
            !must_wait(&active.pages.lock(), size)
        };
        if is_clear() {
            return;
        }
        let cleared = async {
            // No event marks the end of the time in which a repetition is expected.
            while timeout(REPETITION_TIME / 2, self.wait_for(|| is_clear().then_some(()))).await.is_err() {}
        };
        if timeout(HOLD_BACK_TIMEOUT, cleared).await.is_err() {
            debug!(path = inode.path(), "a slow read has held the kernel's notifications back for too long");
        }
    }

    /// Waits until a change to the kernel's attributes of `inode` can overtake no last attempt.
    pub(crate) async fn await_last_attempts(&self, inode: &Inode) {
        self.hold_back(inode, PageState::holds_notifications).await;
    }

    /// Sends a notification about `inode` once that harms no READ, and waits up to `limit` for the
    /// kernel to process it.
    ///
    /// # Errors
    /// See [`Downstream::notify`].
    pub(crate) async fn send(&self, inode: &Inode, what: Notification, limit: Duration) -> Result<PageEpoch> {
        let Some(notifier) = self.notifier() else { return Ok(PageEpoch::default()) };
        self.await_last_attempts(inode).await;
        let epoch = inode.active_if_any().map(|active| active.pages.lock().notifying());
        notifier.notify(what, limit).await?;
        Ok(epoch.unwrap_or_default())
    }

    /// Like [`KernelView::send`], but does not wait.
    pub(crate) fn send_later(self: &Arc<Self>, inode: &Arc<Inode>, what: Notification) {
        if let Some(active) = inode.active_if_any() {
            let size = inode.size();
            let mut pages = active.pages.lock();
            if pages.holds_notifications(size) {
                let kernel = self.clone();
                let inode = inode.clone();
                return self.leasing.tasks.spawn(async move {
                    drop(kernel.send(&inode, what, KERNEL_TIMEOUT).await);
                });
            }
            pages.notifying();
        }
        self.notify(what);
    }

    /// Waits until the kernel has processed all earlier notifications. They keep their order, so it
    /// is enough to wait for one more. `is_closed` means that nobody has the file open.
    async fn flush_notifications(&self, inode: &Inode, is_closed: bool) {
        if let Ok(epoch) = self.send(inode, attributes_of(inode), SIZE_INVALIDATION_TIMEOUT).await {
            inode.active().pages.lock().flushed(epoch, is_closed);
        }
    }

    /// Invalidates the kernel's cached attributes, so that it requests the file size again.
    pub(crate) async fn invalidate_size(&self, inode: &Inode) {
        if let Err(e) = self.send(inode, attributes_of(inode), SIZE_INVALIDATION_TIMEOUT).await {
            warn!(path = inode.path(), error = %e, "cannot invalidate the kernel's cached file size; it may be stale");
        }
    }

    /// Asks the kernel to invalidate an inode's pages. The next open invalidates them too, in case
    /// the notification is late or lost.
    pub(crate) fn mark_pages_stale(self: &Arc<Self>, inode: &Arc<Inode>) {
        inode.note_stale_pages();
        self.send_later(inode, pages_from(inode, 0));
    }

    /// Invalidates pages that a read has filled during a recall, or that a write has bypassed.
    ///
    /// Does nothing if an overlapping read is waiting for the lease. The kernel only requests pages
    /// that are not cached, so the old pages are already gone. The waiting read also holds page
    /// locks, which would block this call.
    pub(crate) async fn invalidate_bypassed_pages(&self, inode: &Inode, range: Range<u64>) {
        if range.is_empty() || inode.active().pages.lock().has_waiting_read(&range) {
            return;
        }
        match self.send(inode, pages_in(inode, range), BYPASS_INVALIDATION_TIMEOUT).await {
            // Another read is refilling the pages, so their old content is gone.
            Err(e) if e.is(Kind::Timeout) => debug!(path = inode.path(), "pages are held by another reader"),
            Err(e) => warn!(path = inode.path(), error = %e, "cannot invalidate the kernel's pages; they may be stale"),
            Ok(_) => {}
        }
    }

    /// Makes the kernel write back the pages that mappings have changed, and returns whether it
    /// did.
    pub(crate) async fn write_back_mappings(&self, inode: &Inode) -> bool {
        self.send(inode, pages_from(inode, 0), KERNEL_TIMEOUT).await.is_ok()
    }

    /// Invalidates all of the kernel's pages of a file.
    ///
    /// The kernel first writes back dirty mapped pages, and those writes need no lease while this
    /// runs. Two requests that wait for the recalled lease can still block the invalidation, which
    /// the kernel then finishes after them:
    ///
    /// - A size change blocks the kernel's write-back. This function returns early.
    /// - A buffered write locks a page that holds nothing else. This function skips its range.
    pub(crate) async fn invalidate_all_pages(&self, inode: &Inode) -> Result<()> {
        let Some(can) = self.downstream.abilities() else { return Ok(()) };
        let active = inode.active();
        self.await_last_attempts(inode).await;
        active.pages.lock().begin_invalidation();
        self.page_activity.notify_waiters();
        let whole = async {
            let epoch = self.send(inode, pages_from(inode, 0), KERNEL_TIMEOUT).await?;
            active.pages.lock().dropped(epoch);
            Ok(())
        };
        let resize_waits = self.wait_for(|| active.pages.lock().has_waiting_resize().then_some(()));
        let around_write = async {
            let write = self.wait_for(|| active.pages.lock().blocking_write()).await;
            let page = u64::from(can.page_bytes);
            if write.start >= page {
                self.send(inode, pages_in(inode, 0..write.start / page * page), KERNEL_TIMEOUT).await?;
            }
            self.send(inode, pages_from(inode, write.end.next_multiple_of(page)), KERNEL_TIMEOUT).await.map(drop)
        };
        let held_up = async {
            sleep(CLEAN_INVALIDATION_TIME).await;
            tokio::select! {
                () = resize_waits => Ok(()),
                result = around_write => result,
            }
        };
        let result = tokio::select! {
            biased;
            result = whole => result,
            result = held_up => result,
        };
        active.pages.lock().end_invalidation();
        result
    }
}

/// The kernel's size of a file.
impl KernelView {
    /// Raises the kernel's size of a file, which leaves its last page incomplete.
    async fn raise_size(&self, inode: &Inode, size: u64, limit: Duration) -> Result<()> {
        // The file can become shorter during this wait.
        self.await_last_attempts(inode).await;
        let size = size.min(inode.size());
        let Some(notifier) = self.notifier().map(|_| self.downstream.clone()) else { return Ok(()) };
        let active = inode.active();
        active.pages.lock().begin_raise(size.saturating_sub(1)..size);
        // The kernel goes on with the notification if the caller stops waiting for it.
        let raise = Notification::RaiseSize { node: inode.id, size };
        let (done, outcome) = oneshot::channel();
        self.leasing.tasks.spawn(async move {
            let raised = notifier.notify(raise, limit).await;
            active.pages.lock().end_raise();
            drop(done.send(raised));
        });
        outcome.await.unwrap_or(Ok(()))
    }

    /// Tells the kernel about a file that had `old_size` when it sent a READ that is still waiting.
    /// The caller holds [`ActiveState::following`].
    pub(crate) async fn change_under_read(self: &Arc<Self>, inode: &Arc<Inode>, old_size: u64) {
        let size = inode.size();
        if inode.active().pages.lock().holds_notifications(size) {
            // It may be the caller's own READ that holds them back.
            self.send_later(inode, attributes_of(inode));
        } else {
            self.invalidate_size(inode).await;
        }
        if size > old_size && !inode.was_read() {
            // The size changes at once. The notification may then wait for the page of that READ.
            drop(self.raise_size(inode, size, CLEAN_INVALIDATION_TIME).await);
        }
    }

    /// Raises the kernel's size of a read-only file. Its last page goes first, because that has
    /// zeros in place of the new bytes.
    pub(crate) async fn show_growth(&self, inode: &Inode) {
        let size = inode.size();
        let active = inode.active();
        let former_end = active.served.lock().former_end.unwrap_or(0);
        let shown = async {
            self.send(inode, pages_from(inode, former_end), KERNEL_TIMEOUT).await?;
            self.raise_size(inode, size, KERNEL_TIMEOUT).await
        };
        if let Err(e) = shown.await {
            return debug!(path = inode.path(), error = %e, "cannot raise the kernel's file size");
        }
        let _no_growth = active.following.lock().await;
        let has_grown = inode.size() != size;
        active.served.lock().former_end = has_grown.then_some(size);
        if !has_grown {
            inode.take_stale_pages();
        }
    }

    /// Returns whether an invalidation could make the kernel discard the size in a reply. It would
    /// then use the old size for reads, mappings and `SEEK_END`.
    pub(crate) fn may_lose_size(&self, inode: &Inode) -> bool {
        let is_recalled = self.leasing.strict.is_some() && inode.has_stale_pages();
        self.files.is_open(inode.id) && (is_recalled || self.lacks_growth(inode) || self.leasing.is_contended(inode))
    }

    /// Returns whether the kernel may not know that another client has made the file longer.
    pub(crate) fn lacks_growth(&self, inode: &Inode) -> bool {
        inode.active_if_any().is_some_and(|active| active.pages.lock().may_be_too_small())
    }

    /// Raises the kernel's size of a file to the current one, which no invalidation can undo.
    pub(crate) async fn push_size(&self, inode: &Inode) {
        let active = inode.active();
        self.await_last_attempts(inode).await;
        let no_truncation = active.content.read().await;
        // The old last page may still be cached, and would show zeros in place of this write.
        let is_writing = active.pages.lock().is_writing();
        if is_writing && self.files.uses_pages(inode.id) {
            return;
        }
        let raise = self.raise_size(inode, inode.size(), KERNEL_TIMEOUT);
        // A request that has locked the last page may be waiting for this one.
        let may_be_blocked = || {
            let pages = active.pages.lock();
            (pages.is_writing() || pages.has_waiting_read(&(0..u64::MAX))).then_some(())
        };
        let held_up = async {
            sleep(RAISE_TIME).await;
            drop(no_truncation);
            self.wait_for(may_be_blocked).await;
        };
        tokio::select! {
            biased;
            raised = raise => if let Err(e) = raised {
                debug!(path = inode.path(), error = %e, "cannot raise the kernel's file size");
            },
            () = held_up => {}
        }
    }
}

/// Opens and reads.
impl KernelView {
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

    /// Makes the kernel forget the size of a file that gets its first direct reader. That reader
    /// sees each write at once, so `fstat` must not give it an older size. The kernel caches no
    /// size of a contended file.
    pub(crate) async fn prepare_direct_reads(&self, inode: &Inode) {
        if !self.leasing.is_contended(inode) && !self.files.is_read_directly(inode.id) {
            self.invalidate_size(inode).await;
        }
    }

    /// Prepares a closed file for its first handle. If it has become shorter, no READ is on its way
    /// yet, so none has to be refused later.
    pub(crate) async fn prepare_first_handle(&self, inode: &Inode) {
        if inode.has_stale_pages() {
            // The reply makes the kernel drop all pages, so nobody holds any of the file's bytes.
            inode.forget_reads();
        }
        let may_be_too_large = inode.active().pages.lock().may_be_too_large();
        if may_be_too_large {
            self.flush_notifications(inode, true).await;
        }
    }

    /// Makes short READs wait for the truncation that `thread` begins, until the result is dropped.
    pub(crate) fn begin_truncation(&self, inode: &Inode, thread: u32, size: u64) -> RunningTruncation<'_> {
        let active = inode.active();
        active.pages.lock().begin_truncation(thread, size);
        RunningTruncation { kernel: self, active }
    }

    /// Registers a READ by `thread` that fills the pages of `range`. Returns `None` if there is no
    /// page cache.
    pub(crate) fn begin_read(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        range: Range<u64>,
        thread: u32,
    ) -> Option<LockedRead> {
        let page_bytes = self.downstream.abilities()?.page_bytes;
        let active = inode.active();
        active.pages.lock().begin_read(range.clone(), page_bytes.into(), thread);
        Some(LockedRead { kernel: self.clone(), inode: inode.clone(), active, range, verdict: None })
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

/// What the kernel can do.
impl KernelView {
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

    /// Sends a notification without waiting. Use [`KernelView::send_later`] for a regular file.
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
}
