//! Implements open, write, sync and the other operations on file handles, except for reads.
//!
//! Most of this code serves read-write mounts, where an inode *follows* its file from one version
//! to the next. An object store's files are staged locally until they are flushed.
//!
//! When the masters recall a lease (the right to cache a file), the mount must invalidate the
//! file's pages. The kernel keeps pages locked until their READ or WRITE is answered, so such a
//! request would deadlock if it waited for the recall. See `pages.rs` for how that is avoided.

use super::failover::TrackedRequest;
use super::freshness::RequestGuards;
use super::open::{Handle, Opening};
use super::removed::remove_silly_renamed;
use super::replaced::gone;
use super::{FsCore, log};
use crate::inodes::change::Update;
use crate::inodes::{Freshness, Inode};
use crate::pending::Content;
use crate::{Notification, OpenOut, WriteAt};
use bytes::Bytes;
use efc_backend::tree::{Allocate, DynTree, OpenFile};
use efc_common::lease::Mode;
use efc_common::node::Node;
use efc_common::{Error, Kind, Result};
use efc_proto::state::attempt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::OwnedRwLockWriteGuard;
use tokio::time::Instant;
use tracing::{debug, warn};

/// The maximum number of attempts to read or refresh a file whose version keeps changing.
pub(super) const VERSIONS_MAX: usize = 8;
/// How long the kernel's write-back of memory-mapped pages waits for a lease.
const WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for the kernel to invalidate pages that were read during a lease recall. A
/// timeout means that another read has locked the pages and is waiting for the lease.
const BYPASS_INVALIDATION_TIMEOUT: Duration = Duration::from_millis(300);

/// How long to wait for the kernel to invalidate a file's size. This invalidation takes no lock.
const SIZE_INVALIDATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The most bytes that one COPY_FILE_RANGE copies, so that it cannot starve other requests.
const COPY_BYTES_MAX: u64 = 64 << 20;

impl FsCore {
    /// Returns the writable tree, or an error on a read-only mount.
    pub(super) fn tree(&self) -> Result<&DynTree> {
        self.parts.tree.as_ref().ok_or_else(|| Error::new(Kind::Unsupported, "the mount is read-only"))
    }

    /// Fetches an inode's attributes from the origin. A new version invalidates the inode's pages.
    pub(super) async fn refresh(&self, inode: &Arc<Inode>, freshness: Freshness) -> Result<()> {
        let was_expired = inode.current().fresh_until <= Instant::now();
        for _ in 0..VERSIONS_MAX {
            match self.refresh_once(inode, freshness).await? {
                // The fetch raced with a local change, so try again.
                Update::Ignored if inode.current().fresh_until <= Instant::now() => {}
                Update::Ignored | Update::SameVersion => return Ok(()),
                Update::NewVersion if was_expired && self.leasing.is_some() => {
                    // The kernel's attributes have expired too, and the next open drops the pages.
                    // A needless invalidation would make the kernel discard the new size.
                    inode.pages_stale.store(true, Ordering::SeqCst);
                    if self.files.is_open(inode.id) && !inode.active().has_no_pages.load(Ordering::SeqCst) {
                        self.mark_pages_stale(inode);
                    }
                    return Ok(());
                }
                Update::NewVersion => {
                    self.mark_pages_stale(inode);
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    async fn refresh_once(&self, inode: &Arc<Inode>, freshness: Freshness) -> Result<Update> {
        let seen = freshness.seen();
        let placed = if self.needs_name_check(inode) { self.verify_name(inode, freshness).await? } else { None };
        let node = match (placed, self.files.direct(inode)) {
            (_, Some(file)) => file.attr().await?,
            (Some(node), None) => node,
            (None, None) => match self.parts.source.getattr(&inode.locator()).await {
                Ok(node) if !self.parts.namespace.is_same_file(inode, &node) => match self.files.any(inode.id) {
                    Some(file) => file.attr().await?,
                    None => return Err(Error::new(Kind::Stale, "the file has been replaced by another file")),
                },
                Err(e) if e.is(Kind::NotFound) || e.is(Kind::Stale) => match self.files.any(inode.id) {
                    // Another client removed the file, but it is still open here.
                    Some(file) => file.attr().await?,
                    None => return Err(e),
                },
                other => other?,
            },
        };
        // An open file has just moved on to `node`, so that reply counts even if it is outdated.
        let counts = self.files.direct(inode).is_some() || !inode.is_outdated(seen);
        if counts && self.notice_replacement(inode, &node) {
            return Ok(Update::Ignored);
        }
        let before = inode.attr().fileid;
        let update = self.parts.namespace.refresh(inode, &node, seen);
        if inode.attr().fileid != before && self.files.is_open(inode.id) {
            self.parts.namespace.record_identity(inode);
            self.commit_journal();
        }
        Ok(update)
    }

    /// Looks up a file by its known name, and returns `None` if it is no longer there. The file's
    /// lease depends on that name, and another client may have moved it.
    async fn verify_name(&self, inode: &Arc<Inode>, freshness: Freshness) -> Result<Option<Node>> {
        let Some(d) = inode.dentry() else { return Ok(None) };
        let found = match self.parts.source.lookup(&d.parent.locator(), &d.name).await {
            Ok(node) if self.parts.namespace.is_same_file(inode, &node) => Some(node),
            Ok(node) if self.parts.source.path_locators() && inode.has_same_fileid(&node) => {
                // The stored locator is the path of another hard link, which has been removed.
                self.parts.namespace.relocate(inode, node.locator.clone());
                Some(node)
            }
            Ok(_) => None,
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale | Kind::NotADirectory) => None,
            Err(e) => return Err(e),
        };
        match &found {
            Some(_) => inode.name_verified.store(!freshness.ttl.is_zero(), Ordering::Release),
            // The file was created here and has not been flushed yet.
            None if self.files.direct(inode).is_some_and(|f| self.is_dirty(&*f)) => {}
            None => {
                // A cached listing would give the name back to this inode.
                self.invalidate_path(inode);
                self.parts.namespace.detach_name(inode);
            }
        }
        Ok(found)
    }

    /// Refreshes an inode from the origin. Returns false if its name no longer refers to it.
    pub(super) async fn revalidate(&self, inode: &Arc<Inode>, freshness: Freshness) -> Result<bool> {
        if inode.dentry().is_none() || self.parts.quirks.identifies_by_key {
            self.refresh(inode, freshness).await?;
            return Ok(true);
        }
        let seen = freshness.seen();
        let Some(node) = self.verify_name(inode, freshness).await? else { return Ok(false) };
        if self.parts.namespace.refresh(inode, &node, seen) == Update::NewVersion {
            self.mark_pages_stale(inode);
        }
        Ok(true)
    }

    /// Returns whether only this mount has the latest changes to `file`.
    fn is_dirty(&self, file: &dyn OpenFile) -> bool {
        self.parts.changes.content(file) == Content::Dirty
    }

    /// Acquires the lease guards for changing an inode, and verifies its name if necessary.
    pub(super) async fn guard_change(&self, inode: &Arc<Inode>) -> Result<RequestGuards> {
        self.guard_inode(inode, Mode::Exclusive).await
    }

    /// Acquires the guards for the kernel's write-back of memory-mapped pages.
    ///
    /// A recall's page invalidation may be waiting for this write. To avoid a deadlock, the write
    /// proceeds without a lease during an invalidation, or after a short timeout.
    pub(super) async fn guard_page_writeback(&self, inode: &Arc<Inode>) -> Result<RequestGuards> {
        let active = inode.active();
        tokio::select! {
            biased;
            guards = self.guard_change(inode) => guards,
            () = self.wait_for(|| (active.invalidating.load(Ordering::SeqCst) > 0).then_some(())) => Ok(RequestGuards::none()),
            () = tokio::time::sleep(WRITE_BACK_TIMEOUT) => Ok(RequestGuards::none()),
        }
    }

    /// Invalidates pages that a read has filled during a recall, or that a write has bypassed.
    ///
    /// Does nothing if an overlapping read is waiting for the lease. The kernel only requests pages
    /// that are not cached, so the old pages are already gone. The waiting read also holds page
    /// locks, which would block this call.
    pub(super) async fn invalidate_bypassed_pages(&self, inode: &Inode, range: Range<u64>) {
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
    pub(super) fn mark_pages_stale(&self, inode: &Inode) {
        inode.pages_stale.store(true, Ordering::Release);
        self.notify_kernel(Notification::InvalidateInode { node: inode.id, offset: 0, length: 0 });
    }

    /// Handles OPEN.
    ///
    /// The kernel may have found the inode under a name that is outdated. ESTALE makes it look the
    /// name up again, and then open or create the right file.
    pub(super) async fn open(self: &Arc<Self>, inode: &Arc<Inode>, how: Opening) -> Result<(OpenOut, RequestGuards)> {
        self.open_inode(inode, how).await.map_err(|e| match e.kind() {
            Kind::NotFound if self.parts.quirks.identifies_by_key => {
                Error::new(Kind::Stale, "the file was removed since it was looked up").caused_by(e)
            }
            _ => e,
        })
    }

    async fn open_inode(self: &Arc<Self>, inode: &Arc<Inode>, how: Opening) -> Result<(OpenOut, RequestGuards)> {
        let write = how.writes();
        let guards = self.guard_open(inode).await?;
        if write && (self.leasing.is_none() || !self.parts.quirks.refreshes_on_open) {
            self.check_permissions(inode, &guards).await?;
        } else if self.leasing.is_none() && inode.current().fresh_until <= Instant::now() {
            self.refresh(inode, guards.freshness).await?;
        }
        let file = match self.files.share(inode.id, write) {
            Some(file) => file,
            None => self.tree()?.open(&inode.locator(), write).await?,
        };
        let is_other = |node: Node| self.is_other_file(inode, &node) || node.attr.nlink == 0 && !inode.is_nameless();
        if inode.is_stale() || write && file.staged_node().is_some_and(is_other) {
            return gone();
        }
        // A local directory opens whatever the path holds now, which must match the cached pages.
        let is_by_path = !self.parts.quirks.identifies_by_key && self.parts.source.path_locators();
        if is_by_path && !write && inode.was_read() && self.is_other_file(inode, &file.attr().await?) {
            return gone();
        }
        if inode.pages_stale.load(Ordering::Acquire) && !self.files.is_open(inode.id) {
            inode.forget_reads();
        }
        let how = Opening { direct: self.is_direct(inode, how, guards.bypassing), ..how };
        // A direct reader must not see a cached size. The kernel has no cached size if several
        // mounts contend for the file, or if the file already has a direct reader.
        if how.reads_directly()
            && !guards.bypassing
            && !self.is_contended(inode)
            && !self.files.is_read_directly(inode.id)
        {
            self.invalidate_size(inode).await;
        }
        if guards.bypassing {
            self.hold_open_lease_later(inode);
        }
        Ok((self.register_handle(inode, how, file), guards))
    }

    /// Invalidates the kernel's cached attributes, so that it requests the file size again.
    async fn invalidate_size(&self, inode: &Inode) {
        let Some(notifier) = self.notifier() else { return };
        let attributes = Notification::InvalidateInode { node: inode.id, offset: -1, length: 0 };
        if let Err(e) = notifier.notify(attributes, SIZE_INVALIDATION_TIMEOUT).await {
            warn!(path = inode.path(), error = %e, "cannot invalidate the kernel's cached file size; it may be stale");
        }
    }

    /// Registers a handle and returns it with its flags for the kernel. A resent request gets the
    /// handle that the previous mount process created for it.
    pub(super) fn register_handle(&self, inode: &Arc<Inode>, how: Opening, file: Arc<dyn OpenFile>) -> OpenOut {
        let (fh, how) = match self.files.opened_by(how.unique) {
            Some(handle) if handle.inode.id == inode.id => (handle.fh, handle.opening),
            _ => {
                let fh = self.next_handle.fetch_add(1, Ordering::Relaxed);
                self.parts.namespace.record_identity(inode);
                self.files.insert(fh, inode.clone(), how, file);
                (fh, how)
            }
        };
        let pages_old = inode.pages_stale.swap(false, Ordering::AcqRel);
        OpenOut { fh, direct: how.direct, keeps_pages: !how.direct && !pages_old, skips_flush: !how.needs_flush() }
    }

    /// Locks out direct readers during a content change, on mounts with leases.
    ///
    /// Hold the guard until the inode has its new attributes. Direct readers then see data and
    /// attributes change together, even if they open the file during the change.
    pub(super) async fn lock_content(&self, inode: &Inode) -> Option<OwnedRwLockWriteGuard<()>> {
        if self.leasing.is_some() { Some(inode.active().content.clone().write_owned().await) } else { None }
    }

    /// Handles WRITE and returns the range that it has written. Writes are never partial.
    pub(super) async fn write(
        &self,
        handle: &Handle,
        WriteAt { offset, appends, .. }: WriteAt,
        data: Bytes,
        freshness: Freshness,
        request: &TrackedRequest,
    ) -> Result<Range<u64>> {
        if !handle.writes() {
            return Err(Error::new(Kind::Invalid, "the file is not open for writing"));
        }
        let len = data.len() as u64;
        let inode = &handle.inode;
        if appends {
            self.wait_for_inherited_appends(request, inode.id).await;
        }
        let _only_one = if appends { Some(handle.append.lock().await) } else { None };
        let _content_lock = self.lock_content(inode).await;
        if !appends {
            let reservation = self.reserve_growth(inode, inode.size(), offset + len).await?;
            let change = inode.begin_change();
            let node = handle.file.write(offset, data).await?;
            reservation.commit(&node);
            change.finish(node, freshness.ttl);
            return Ok(offset..offset + len);
        }
        let now = handle.file.attr().await?;
        if self.notice_replacement(inode, &now) {
            return gone();
        }
        let mut end = now.attr.size;
        let reservation = self.reserve_growth(inode, end, end + len).await?;
        let change = inode.begin_change();
        if let Some(at) = request.appended_at()
            && can_repeat_append(&*handle.file, at, &data, end).await?
        {
            end = at;
        }
        request
            .begin(self, Some(attempt::What::Append(attempt::Append { node: inode.id, offset: end, length: len })))?;
        let node = handle.file.write(end, data).await?;
        reservation.commit(&node);
        change.finish(node, freshness.ttl);
        self.appended(request);
        if end != offset {
            // The data was appended at a different offset than the kernel assumed.
            self.notify_kernel(Notification::InvalidateInode {
                node: inode.id,
                offset: offset.min(end) as i64,
                length: 0,
            });
        }
        Ok(end..end + len)
    }

    /// Handles FSYNC.
    pub(super) async fn sync(&self, handle: &Handle, data_only: bool) -> Result<((), RequestGuards)> {
        let guards = self.guard_flush(handle).await?;
        self.check_locks(handle.fh)?;
        let change = handle.inode.begin_change();
        change.finish(handle.file.sync(data_only).await?, guards.freshness.ttl);
        Ok(((), guards))
    }

    /// Acquires the guards for a flush.
    ///
    /// Flushing staged data changes the origin, so it needs an exclusive lease. It does not need
    /// [`RequestGuards::while_valid`], because the upload fails if the object has changed. Other
    /// flushes need no lease, but the attributes that they return are cached only under a lease.
    async fn guard_flush(&self, handle: &Handle) -> Result<RequestGuards> {
        let inode = &handle.inode;
        if self.is_dirty(&*handle.file) {
            return self.guard_change(inode).await;
        }
        Ok(self.guard_if_held(inode).unwrap_or_else(RequestGuards::none))
    }

    /// Handles FLUSH, which reports that thread `by` closed a descriptor.
    ///
    /// Closing a staged file uploads it. A child process may close an inherited descriptor while
    /// its parent is still writing, which must not upload a partial file. As long as the opener is
    /// alive, closes by other processes are therefore ignored. RELEASE reports the final close.
    pub(super) async fn closed_by(&self, handle: &Handle, by: u32) -> Result<((), RequestGuards)> {
        let is_inherited = || self.parts.downstream.is_same_process(handle.opening.by, by) == Some(false);
        if self.is_dirty(&*handle.file) && is_inherited() {
            return Ok(((), RequestGuards::none()));
        }
        self.close(handle).await
    }

    async fn close(&self, handle: &Handle) -> Result<((), RequestGuards)> {
        if !handle.writes() {
            return Ok(((), RequestGuards::none()));
        }
        let guards = self.guard_flush(handle).await?;
        let change = handle.inode.begin_change();
        match handle.file.close().await? {
            Some(node) => change.finish(node, guards.freshness.ttl),
            None => change.finish_unchanged(),
        }
        Ok(((), guards))
    }

    /// Handles RELEASE. The last handle of an unlinked file also removes its hidden names.
    pub(super) async fn release(&self, fh: u64) {
        if let Ok(handle) = self.files.get(fh)
            && self.parts.changes.content(&*handle.file) != Content::Sent
            && let Err(e) = self.close(&handle).await
        {
            // No caller can receive this error. The data was written after the last flush, for
            // example through a mapping.
            log("release", &handle.inode, &e);
        }
        let (handle, left) = self.files.remove(fh);
        let (Some(handle), Ok(tree)) = (handle, self.tree()) else { return };
        if !left.hidden.is_empty() || left.kept.is_some() {
            // Journal the close before deleting the file. The next mount process would otherwise
            // report an open file as lost.
            self.commit_journal();
        }
        for hidden in &left.hidden {
            if let Err(e) = remove_silly_renamed(tree, hidden).await {
                log("release", &handle.inode, &e);
            }
        }
        if !left.hidden.is_empty() {
            self.files.cleared(handle.inode.id);
        }
        if let Some(node) = left.kept {
            self.drop_file(node);
        }
        self.commit_journal();
    }

    /// Handles FALLOCATE.
    pub(super) async fn allocate(
        &self,
        handle: &Handle,
        range: Range<u64>,
        how: Allocate,
        freshness: Freshness,
    ) -> Result<()> {
        let _content_lock = self.lock_content(&handle.inode).await;
        let grows = matches!(how, Allocate::Reserve { keep_size: false } | Allocate::Zero { keep_size: false });
        let reservation =
            self.reserve_growth(&handle.inode, handle.inode.size(), if grows { range.end } else { 0 }).await?;
        let change = handle.inode.begin_change();
        let node = handle.file.allocate(range, how).await?;
        reservation.commit(&node);
        change.finish(node, freshness.ttl);
        Ok(())
    }

    /// Handles COPY_FILE_RANGE by copying within the origin.
    pub(super) async fn copy(
        &self,
        from: (&Handle, u64),
        to: (&Handle, u64),
        length: u64,
        freshness: Freshness,
    ) -> Result<u32> {
        let length = length.min(COPY_BYTES_MAX);
        let _content_lock = self.lock_content(&to.0.inode).await;
        let range = from.1..from.1 + length.min(from.0.inode.size().saturating_sub(from.1));
        let reservation = self.reserve_growth(&to.0.inode, to.0.inode.size(), to.1 + (range.end - range.start)).await?;
        let change = to.0.inode.begin_change();
        let (copied, node) = to.0.file.copy(&*from.0.file, from.1..from.1 + length, to.1).await?;
        reservation.commit(&node);
        change.finish(node, freshness.ttl);
        Ok(copied as u32)
    }

    /// Handles LSEEK with SEEK_DATA or SEEK_HOLE.
    pub(super) async fn seek(&self, handle: &Handle, offset: u64, hole: bool) -> Result<Option<u64>> {
        match handle.file.seek(offset, hole).await {
            Ok(at) => Ok(Some(at)),
            Err(e) if e.is(Kind::NotFound) => Ok(None),
            Err(e) if e.is(Kind::Unsupported) => Ok(seek_by_size(handle.inode.size(), offset, hole)),
            Err(e) => Err(e),
        }
    }
}

/// Returns whether an append can be repeated at offset `at` after a crash interrupted it. `end` is
/// the file size.
///
/// That is safe if the file ends at `at` or continues with a prefix of `data`. Any other content
/// was appended by another writer.
async fn can_repeat_append(file: &dyn OpenFile, at: u64, data: &Bytes, end: u64) -> Result<bool> {
    if end <= at {
        return Ok(end == at);
    }
    let there = file.read(at..end.min(at + data.len() as u64)).await?;
    Ok(data.starts_with(&there))
}

/// Implements SEEK_DATA and SEEK_HOLE for a file without holes.
pub(super) fn seek_by_size(size: u64, offset: u64, hole: bool) -> Option<u64> {
    (offset < size).then_some(if hole { size } else { offset })
}
