//! Decides where the data for a READ comes from.
//!
//! Reads normally use the caches, which are keyed by version. Just after a write, they skip the
//! caches and use the same [`OpenFile`] as the writes.

use super::io::VERSIONS_MAX;
use super::open::OpenFiles;
use super::pages::{KernelView, LockedRead, fetch_for_reply};
use super::uploads::WritePath;
use super::versions::CHANGES_MAX;
use crate::ReadAt;
use crate::errors::{gone, is_gone, unless_gone};
use crate::inodes::Inode;
use crate::ops::FsCore;
use crate::ops::answer::{Answer, Held};
use crate::ops::dispatch::log;
use crate::ops::leases::freshness::RequestGuards;
use crate::ops::meta::Metadata;
use crate::ops::names::quota::Quota;
use crate::read::activity::ReadCall;
use crate::read::announced::Announcements;
use crate::read::prefetch::Prefetcher;
use crate::read::traces::Traces;
use crate::read::{ReadTarget, Reader, TIMESTAMP_GRANULARITY_MAX};
use crate::streams::ReadPlan;
use crate::validity::Freshness;
use crate::waits::Call;
use bytes::Bytes;
use efc_backend::tree::OpenFile;
use efc_common::lease::Mode;
use efc_common::{Kind, Result};
use futures::future::{BoxFuture, OptionFuture};
use futures::{FutureExt, TryFutureExt};
use std::ops::Range;
use std::sync::Arc;
use tracing::trace;

/// Reads file data.
pub(crate) struct Reads {
    pub(crate) reader: Arc<Reader>,
    pub(crate) prefetcher: Arc<Prefetcher>,
    pub(crate) announcements: Arc<Announcements>,
    pub(crate) traces: Arc<Traces>,
    pub(crate) files: Arc<OpenFiles>,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) quota: Arc<Quota>,
    pub(crate) kernel: Arc<KernelView>,
    pub(crate) meta: Arc<Metadata>,
}

impl Reads {
    /// Handles READ for an inode that follows its file. `for_cache` means that the kernel has
    /// locked pages for this read.
    ///
    /// If the file is gone and nobody has read it, the one that has its name takes its place.
    /// Otherwise the caches may still have its last version.
    async fn read_following<R: ReadTarget>(
        &self,
        call: (ReadCall, R),
        inode: &Arc<Inode>,
        fh: u64,
        range: Range<u64>,
        for_cache: bool,
    ) -> Result<(R::Data, RequestGuards)> {
        let active = inode.active();
        for _ in 0..CHANGES_MAX {
            let old = inode.current();
            let was_read = inode.was_read();
            let lost = match self.read_leased(call, inode, fh, range.clone(), for_cache).await {
                Ok(read) if inode.note_read_of(&old) => return Ok(read),
                Err(e) if !is_gone(&e) || self.files.has_writer(inode.id) => return Err(e),
                other => other.err(),
            };
            // Another mount may be about to remove the newer file too. Strict ones check at OPEN.
            let needs_open_lease = lost.is_some() && self.meta.leasing.strict.is_none();
            let at = if needs_open_lease { inode.last_dentry() } else { None };
            let _open_lease =
                OptionFuture::from(at.as_ref().map(|at| self.meta.guard_open_at(at))).await.transpose()?;
            let no_removal = self.files.hold_up_removal(inode.last_dentry().as_ref()).await;
            let alone = active.following.lock().await;
            if let Some(e) = lost
                && inode.change_since(&old).is_same_file_in_place()
                && unless_gone(Box::pin(self.meta.rebind_to_newer(inode)).await)?.is_none()
            {
                drop((alone, no_removal));
                if self.writes.changes.is_placeholder(&inode.current().version) {
                    return Err(e);
                }
                inode.note_read();
                let data = self.read_cached(call, inode, range.start..range.end.min(inode.size()), None).await?;
                return Ok((data, RequestGuards::none()));
            }
            if !was_read {
                self.kernel.change_under_read(inode, old.attr.size).await;
            }
        }
        gone()
    }

    async fn read_leased<R: ReadTarget>(
        &self,
        call: (ReadCall, R),
        inode: &Arc<Inode>,
        fh: u64,
        range: Range<u64>,
        for_cache: bool,
    ) -> Result<(R::Data, RequestGuards)> {
        let active = inode.active();
        let guards = if for_cache {
            active.pages.lock().set_read_waiting(&range, true);
            self.kernel.page_activity.notify_waiters();
            let guards = self.meta.guard_inode(inode, Mode::Shared).await;
            active.pages.lock().set_read_waiting(&range, false);
            guards?
        } else {
            self.meta.guard_without_pages(inode).await?
        };
        let direct = self.files.get(fh).is_ok_and(|h| h.opening.direct);
        let _whole = if direct { Some(active.content.read().await) } else { None };
        let mut attempts = 1..CHANGES_MAX;
        loop {
            if for_cache {
                active.pages.lock().filling(&range);
            }
            let data = self.read_now(call, inode, fh, range.clone(), guards.freshness).await?;
            let is_outdated = for_cache && active.pages.lock().is_outdated(&range);
            if !is_outdated || attempts.next().is_none() {
                return Ok((data, guards));
            }
        }
    }

    async fn read_now<R: ReadTarget>(
        &self,
        call: (ReadCall, R),
        inode: &Arc<Inode>,
        fh: u64,
        range: Range<u64>,
        freshness: Freshness,
    ) -> Result<R::Data> {
        for _ in 0..VERSIONS_MAX {
            if let Some(data) = inode.read_written(&range).filter(|_| !freshness.ttl.is_zero()) {
                return Ok(R::copied(data));
            }
            if let Some(file) = self.uncached(inode) {
                let size = inode.size();
                let data = self.read_open(inode, &*file, range.clone()).await?;
                // Another client has shortened the file. The page state must hear of that before
                // the kernel does, which could otherwise fill the rest with zeros.
                let is_cut = range.start + (data.len() as u64) < range.end.min(size).min(inode.size());
                if is_cut && unless_gone(self.meta.refresh(inode, freshness).await)?.is_some() {
                    continue;
                }
                return Ok(R::copied(vec![data]));
            }
            if self.writes.changes.is_placeholder(&inode.current().version) {
                // Write-back or a previous mount process has flushed the file.
                self.meta.resolve_placeholder(inode, freshness).await?;
                if self.is_behind(inode) {
                    break;
                }
            }
            match self.read_stored(call, inode, range.clone()).await {
                // A removal has overtaken this read, and has preserved the content.
                Err(e) if is_gone(&e) && self.uncached(inode).is_some() => {}
                Err(e) if e.is(Kind::Stale) && !inode.is_stale() => {
                    Box::pin(self.meta.follow_change(inode, freshness)).await?;
                }
                other => return other,
            }
        }
        // The file has no fixed version, so read it without the caches.
        let handle = self.files.get(fh)?;
        Ok(R::copied(vec![self.read_open(inode, &*handle.file, range).await?]))
    }

    /// Reads a file that the origin has. What this mount has just stored needs no request.
    async fn read_stored<R: ReadTarget>(
        &self,
        call: (ReadCall, R),
        inode: &Inode,
        range: Range<u64>,
    ) -> Result<R::Data> {
        let now = inode.current();
        let range = range.start..range.end.min(now.attr.size);
        if !range.is_empty() && self.writes.changes.remembers(&now.locator, &now.version, range.clone()) {
            return self.writes.changes.read_written(&now.locator, &now.version, range).await.map(R::copied);
        }
        self.read_cached(call, inode, range, None).await
    }

    /// Returns whether a NAS may lack the file's latest version.
    fn is_behind(&self, inode: &Inode) -> bool {
        !self.writes.quirks.identifies_by_key && self.writes.changes.is_placeholder(&inode.current().version)
    }

    /// Reads without the caches.
    async fn read_open(&self, inode: &Inode, file: &dyn OpenFile, range: Range<u64>) -> Result<Bytes> {
        let data = self.meta.source.users().reader(&inode.current().attr, Some(inode)).run(file.read(range)).await?;
        // An open object loads or preserves whatever its key holds at that time.
        let is_other = file.staged_node().is_some_and(|node| !inode.compare(&node).is_same_file());
        if is_other && !self.files.has_writer(inode.id) { gone() } else { Ok(data) }
    }

    /// Returns the open file to read from if current or recent writes rule out the caches.
    ///
    /// On a NAS, two writes within one [`TIMESTAMP_GRANULARITY_MAX`] can produce the same version.
    fn uncached(&self, inode: &Inode) -> Option<Arc<dyn OpenFile>> {
        if self.writes.quirks.has_exact_versions {
            // Object versions do not depend on a clock, so only dirty files bypass the caches.
            let any = || self.files.any(inode.id);
            return self.files.direct(inode).or_else(any).filter(|f| !f.is_clean());
        }
        if inode.is_racy(TIMESTAMP_GRANULARITY_MAX) {
            return self.files.any(inode.id);
        }
        self.files.direct(inode).filter(|_| !self.is_at_rest(inode))
    }

    /// Returns whether a NAS file that is open for writing has a leased version that can be cached.
    fn is_at_rest(&self, inode: &Inode) -> bool {
        self.writes.quirks.is_remote
            && self.meta.leasing.strict.is_some()
            && inode.is_fresh()
            && inode.is_settled()
            && !self.is_behind(inode)
            && !inode.is_nameless()
            && self.files.hidden_names(inode.id) == 0
    }

    /// Calls [`crate::read::Reader::try_read`] with the read-ahead size of the file's volume.
    fn try_read<R: ReadTarget>(
        &self,
        call: (ReadCall, R),
        inode: &Inode,
        range: Range<u64>,
    ) -> (Option<R::Data>, ReadPlan) {
        self.traces.read(inode, &range);
        self.announcements.read(inode, &range);
        let readahead = self.quota.volume_with_io_limits(inode).and_then(|volume| volume.readahead());
        let on_served = |fetch: Option<&_>| self.prefetcher.read(call.0, inode, range.clone(), fetch);
        let (data, plan) = self.reader.try_read(call, inode, range.clone(), readahead, on_served);
        if data.is_some() && plan == ReadPlan::Announced {
            self.announcements.served(inode, &range);
        }
        (data, plan)
    }

    /// Reads through the caches. `plan` is that of an attempt which has just missed.
    pub(crate) async fn read_cached<R: ReadTarget>(
        &self,
        call: (ReadCall, R),
        inode: &Inode,
        range: Range<u64>,
        plan: Option<ReadPlan>,
    ) -> Result<R::Data> {
        if range.is_empty() {
            return Ok(R::copied(Vec::new()));
        }
        let plan = match plan.map_or_else(|| self.try_read(call, inode, range.clone()), |plan| (None, plan)) {
            (Some(data), _) => return Ok(data),
            (None, plan) => plan,
        };
        let on_served = |fetch: Option<&_>| self.prefetcher.read(call.0, inode, range.clone(), fetch);
        let is_announced = plan == ReadPlan::Announced;
        let data = self.reader.read(call, inode, range.clone(), plan, on_served).await?;
        if is_announced {
            self.announcements.served(inode, &range);
        }
        Ok(data)
    }

    /// Returns the data if it is already in memory and the file is not being written.
    fn read_ready<R: ReadTarget>(
        &self,
        call: (ReadCall, R),
        inode: &Inode,
        range: Range<u64>,
        for_cache: bool,
    ) -> Option<R::Data> {
        if self.uncached(inode).is_some() || self.is_behind(inode) || inode.read_written(&(0..1)).is_some() {
            return None;
        }
        let now = inode.current();
        let end = range.end.min(now.attr.size);
        if range.start >= end || end < range.end && inode.active().pages.lock().needs_judging() {
            return None;
        }
        if self.writes.changes.remembers(&now.locator, &now.version, range.start..end) {
            return None;
        }
        if for_cache {
            inode.active().pages.lock().filling(&range);
        }
        match self.try_read(call, inode, range.start..end).0 {
            Some(data) if inode.note_read_of(&now) => Some(data),
            _ => None,
        }
    }
}

impl FsCore {
    /// Handles READ for a regular file.
    pub(crate) fn read<R: ReadTarget>(
        self: &Arc<Self>,
        call: (ReadCall, R),
        inode: Arc<Inode>,
        fh: u64,
        at: ReadAt,
    ) -> Answer<R::Data> {
        let range = at.offset..at.offset + at.size as u64;
        if !self.namespace.follows() {
            return self.read_version(call, inode, range, at.for_cache);
        }
        if let Some(guards) = self.leasing.try_guard_inode(&inode)
            && self.locks.check_locks(fh).is_ok()
            && let Some(data) = self.reads.read_ready(call, &inode, range.clone(), at.for_cache)
        {
            return Answer::now(data, guards);
        }
        let mut locked = if at.for_cache { self.kernel.begin_read(&inode, range.clone(), call.0.thread) } else { None };
        Answer::later(self, Some(Call::new("read", inode.id)), |s| async move {
            let fetch = || async {
                let read = s.reads.read_following(call, &inode, fh, range.clone(), at.for_cache).await;
                let read = read.and_then(|read| s.locks.check_locks(fh).map(|()| read));
                read.inspect_err(|e| log("read", &inode, e))
            };
            let (value, guards) = fetch_for_reply(&mut locked, fetch).await?;
            trace!(path = inode.path(), ?range, size = inode.size(), "read");
            if !guards.bypassing {
                return Ok(Held { value, afterwards: after_reply(locked), guards });
            }
            // A read that ran during a recall must not leave its data cached. Even a direct I/O
            // handle fills the page cache if the file is memory-mapped. `guards` delays the release
            // of the lease until this invalidation ends.
            let invalidate = async move {
                drop(locked);
                s.kernel.invalidate_bypassed_pages(&inode, range).await;
            };
            Ok(Held { value, afterwards: Some(invalidate.boxed()), guards })
        })
    }

    /// Handles READ on a read-only mount.
    fn read_version<R: ReadTarget>(
        self: &Arc<Self>,
        call: (ReadCall, R),
        inode: Arc<Inode>,
        wanted: Range<u64>,
        for_cache: bool,
    ) -> Answer<R::Data> {
        let now = inode.current();
        let mut plan = None;
        let range = wanted.start..wanted.end.min(now.attr.size);
        if !range.is_empty() && (range == wanted || !inode.active().pages.lock().may_be_too_large()) {
            match self.reads.try_read(call, &inode, range.clone()) {
                (Some(data), _) if inode.note_served(&now, &range) => return Answer::unguarded(data),
                (_, missed) => plan = Some(missed),
            }
        }
        let mut locked = if for_cache { self.kernel.begin_read(&inode, wanted.clone(), call.0.thread) } else { None };
        Answer::later(self, Some(Call::new("read", inode.id)), |s| async move {
            let fetch =
                || s.versions.read(call, &inode, wanted.clone(), plan.take()).inspect_err(|e| log("read", &inode, e));
            let data = fetch_for_reply(&mut locked, fetch).await?;
            Ok(Held { value: data, afterwards: after_reply(locked), guards: RequestGuards::none() })
        })
    }
}

/// Returns the work that ends a READ after its reply, if it must stay registered until then.
fn after_reply(locked: Option<LockedRead>) -> Option<BoxFuture<'static, ()>> {
    let locked = locked.filter(LockedRead::outlasts_reply)?;
    Some(async move { drop(locked) }.boxed())
}
