//! Implements open, write, sync and the other operations on file handles, except for reads.
//!
//! Most of this code serves read-write mounts, where an inode *follows* its file from one version
//! to the next. An object store's files are staged locally until they are flushed.
//!
//! When the masters recall a lease (the right to cache a file), the mount must invalidate the
//! file's pages. The kernel keeps pages locked until their READ or WRITE is answered, so such a
//! request would deadlock if it waited for the recall. See `pages.rs` for how that is avoided.

use super::locks::Locks;
use super::open::{Handle, OpenFiles, Opening};
use super::pages::KernelView;
use super::uploads::WritePath;
use super::versions::CHANGES_MAX;
use crate::errors::{gone, is_gone, unless_gone};
use crate::inodes::change::ChangeGuard;
use crate::inodes::written::WrittenFiles;
use crate::inodes::{ActiveState, Inode, Namespace, ROOT_ID};
use crate::ops::dispatch::log;
use crate::ops::leases::freshness::{LeaseContext, Leasing, RequestGuards};
use crate::ops::meta::Metadata;
use crate::ops::meta::invalidate::Outdated;
use crate::ops::names::defer::Deferrals;
use crate::ops::names::quota::Quota;
use crate::ops::names::removed::{SillyDirs, remove_silly_renamed};
use crate::ops::takeover::failover::{Handover, TrackedRequest};
use crate::ops::takeover::recovery::Recovery;
use crate::pending::{WriteState, split};
use crate::read::source::DataSource;
use crate::validity::Freshness;
use crate::{Notification, OpenOut, WriteAt};
use bytes::Bytes;
use efc_backend::Right;
use efc_backend::objects::is_forbidden;
use efc_backend::tree::{Allocate, OpenFile};
use efc_common::lease::LeaseSpec;
use efc_common::node::{FileKind, Node};
use efc_common::order::Class;
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result};
use efc_proto::state::attempt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::{self, SeqCst};
use std::time::Duration;
use tokio::sync::OwnedRwLockWriteGuard;

/// The maximum number of attempts to read or refresh a file whose version keeps changing.
pub(crate) const VERSIONS_MAX: usize = 8;
/// How long the kernel's write-back of memory-mapped pages waits for a lease.
const WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a flush waits for the check that the directory of an unlisted file still exists.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the reply to a CREATE stands in for a question about the file's size.
const CREATE_IS_CURRENT: Duration = Duration::from_millis(100);

/// The most bytes that one COPY_FILE_RANGE copies, so that it cannot starve other requests.
const COPY_BYTES_MAX: u64 = 64 << 20;

/// Tells the inode's page state when a write ends, however it ends.
struct RunningWrite<'a>(&'a ActiveState);

impl Drop for RunningWrite<'_> {
    fn drop(&mut self) {
        self.0.pages.lock().end_write();
    }
}

/// Opens, writes and closes files.
pub(crate) struct FileIo {
    /// Set for a strict mount of a NAS.
    pub(crate) written: Option<WrittenFiles>,
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) source: Arc<DataSource>,
    pub(crate) files: Arc<OpenFiles>,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) quota: Arc<Quota>,
    pub(crate) leasing: Arc<Leasing>,
    pub(crate) handover: Arc<Handover>,
    pub(crate) kernel: Arc<KernelView>,
    pub(crate) locks: Arc<Locks>,
    pub(crate) meta: Arc<Metadata>,
    pub(crate) silly: Arc<SillyDirs>,
    pub(crate) recovery: Arc<Recovery>,
    pub(crate) deferrals: Arc<Deferrals>,
}

impl FileIo {
    /// Acquires the guards for the kernel's write-back of memory-mapped pages.
    ///
    /// A recall's page invalidation may be waiting for this write. To avoid a deadlock, the write
    /// proceeds without a lease during an invalidation, or after a short timeout.
    pub(crate) async fn guard_page_writeback(&self, inode: &Arc<Inode>) -> Result<RequestGuards> {
        let active = inode.active();
        tokio::select! {
            biased;
            guards = self.meta.guard_change(inode) => guards,
            () = self.kernel.wait_for(|| active.pages.lock().is_invalidating().then_some(())) => Ok(RequestGuards::none()),
            () = tokio::time::sleep(WRITE_BACK_TIMEOUT) => Ok(RequestGuards::none()),
        }
    }

    /// Handles OPEN.
    ///
    /// The kernel may have found the inode under a name that is outdated. ESTALE makes it look the
    /// name up again, and then open or create the right file.
    pub(crate) async fn open(&self, inode: &Arc<Inode>, how: Opening) -> Result<(OpenOut, RequestGuards)> {
        let mut attempts = 1..CHANGES_MAX;
        let opened = loop {
            let old = inode.current();
            let lost = match self.open_inode(inode, how).await {
                Err(e) if is_gone(&e) && !how.writes() => e,
                opened => break opened,
            };
            match Box::pin(self.open_newer(inode, how)).await {
                // Another open has given the inode the newer file first.
                Err(_) if !inode.change_since(&old).is_same_file_in_place() && attempts.next().is_some() => {}
                newer => break newer.map_err(|_| lost),
            }
        };
        if opened.is_ok() && how.reads() && self.kernel.lacks_growth(inode) {
            self.kernel.push_size(inode).await;
        }
        opened.map_err(|e| match e.kind() {
            Kind::NotFound if self.writes.quirks.identifies_by_key => {
                Error::new(Kind::Stale, "the file was removed since it was looked up").caused_by(e)
            }
            _ if is_forbidden(&e) => Error::new(Kind::PermissionDenied, "the store refuses this object").caused_by(e),
            Kind::IsADirectory | Kind::Invalid if inode.kind == FileKind::File && self.source.path_locators() => {
                Error::new(Kind::Stale, "the name no longer belongs to a regular file").caused_by(e)
            }
            _ => e,
        })
    }

    /// Opens the file that has taken the name of `inode` since the kernel's lookup.
    async fn open_newer(&self, inode: &Arc<Inode>, how: Opening) -> Result<(OpenOut, RequestGuards)> {
        let Some(at) = inode.last_dentry() else { return gone() };
        let active = inode.active();
        let old = inode.current();
        let guards = self.meta.guard_open_at(&at).await?;
        let _no_removal = self.files.hold_up_removal(Some(&at)).await;
        let _alone = active.following.lock().await;
        if !self.files.is_open(inode.id) {
            self.kernel.invalidate_all_pages(inode).await?;
            inode.forget_reads();
        }
        let file = if let Some(file) = self.files.any(inode.id)
            && !inode.change_since(&old).is_same_file_in_place()
        {
            file
        } else {
            self.meta.rebind_to_newer(inode).await?
        };
        self.kernel.invalidate_size(inode).await;
        self.source.users().check(inode, Right::Read).await?;
        // The kernel still has the former file's size, which direct reads ignore.
        let how = Opening { direct: self.kernel.maps_direct_files(), ..how };
        Ok((self.register_handle(inode, how, file), guards))
    }

    /// Opens the file that `inode` stands for, and never one that has taken its name.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] or [`Kind::NotFound`] if that file is gone, or if the kernel has
    /// checked outdated permissions. Returns the origin's error if it refuses the user.
    async fn open_inode(&self, inode: &Arc<Inode>, how: Opening) -> Result<(OpenOut, RequestGuards)> {
        if how.writes() {
            Box::pin(self.admit_writer(inode)).await?;
        }
        let guards = self.acquire_open_leases(inode).await?;
        self.check_access(inode, how, &guards).await?;

        // From here on, a removal on this mount waits, so that it sees the new handle and keeps the
        // file for it.
        let _no_removal = self.files.hold_up_removal(inode.last_dentry().as_ref()).await;
        // On a NAS, a removed file lives on under a hidden name while it is open. Ask now, because
        // another handle's RELEASE may remove that name while the origin opens the file.
        let had_hidden_name = self.files.hidden_names(inode.id) > 0;
        let checked = inode.current();
        let stamp = guards.freshness.stamp();
        let was_open = self.files.is_open(inode.id);
        let file = self.open_at_origin(inode, &checked.locator, how).await?;
        // A shared file has the attributes of its first open.
        let found = file.opened_node().filter(|_| !was_open).cloned();

        // Another request may be giving the inode a newer file. `file` would then be the wrong one.
        // The lock stays until the handle is registered, after which the inode keeps its file.
        let active = inode.active();
        let _not_rebinding = active.following.lock().await;
        if !inode.change_since(&checked).is_same_file() {
            return gone();
        }
        if let Some(found) = found {
            self.meta.notice_rewrite(inode, &found, stamp).await;
        }

        if !self.files.is_open(inode.id) {
            self.kernel.prepare_first_handle(inode).await;
        }
        let direct = self.kernel.is_direct(inode, how, guards.bypassing);
        let how = Opening { direct, ..how };
        if how.reads_directly() && !guards.bypassing {
            self.kernel.prepare_direct_reads(inode).await;
        }
        if guards.bypassing {
            // The leases are being recalled, so this request has run without its open lease.
            self.leasing.hold_open_lease_later(inode);
            // The recall may have found the file closed, and left its pages for the next open.
            inode.note_stale_pages();
        }
        let opened = self.register_handle(inode, how, file);

        // A NAS deletes a file with its last name, so a file that has lost its name needs a hidden
        // one. Only a strict mount always learns of that loss. For another, a hidden name now or at
        // the latest RELEASE is the only sign of it.
        let seems_removed = active.is_vanishing.swap(false, SeqCst) || had_hidden_name;
        let may_lack_name = inode.is_nameless() || seems_removed && self.leasing.strict.is_none();
        if may_lack_name && let Err(e) = Box::pin(self.keep_nameless(inode)).await {
            if !opened.keeps_pages {
                // The kernel will never get the reply that drops them.
                inode.note_stale_pages();
            }
            // The next OPEN must try again.
            active.is_vanishing.fetch_or(seems_removed, SeqCst);
            self.release(opened.fh).await;
            return Err(e);
        }
        Ok((opened, guards))
    }

    /// Acquires the file's lease, and the open lease whose recall warns of a removal.
    /// On a strict mount, this also refreshes the inode's attributes.
    async fn acquire_open_leases(&self, inode: &Arc<Inode>) -> Result<RequestGuards> {
        let looked_up = inode.current();
        // While the server lacks changes of this mount, its own view of the file is the newest.
        let asks = self.leasing.asks_at_open && !self.writes.changes.is_placeholder(&looked_up.version);
        let at = if asks { inode.dentry() } else { None };
        if at.is_some() {
            inode.set_name_verified(false);
            inode.expire();
        }
        let guards = self.meta.guard_open(inode).await?;
        if let Some(at) = &at
            && inode.dentry().is_none()
        {
            self.meta.invalidate(&at.parent, Outdated::Names);
            return gone();
        }
        // The kernel makes its inode some time after the reply to LOOKUP. A recall in between finds
        // no inode to invalidate, and the kernel then caches that reply's outdated attributes.
        if inode.current().attr != looked_up.attr && (asks || !self.files.is_open(inode.id)) {
            self.kernel.invalidate_size(inode).await;
        }
        Ok(guards)
    }

    /// Repeats the kernel's permission check where its cached attributes are not good enough, and
    /// asks the origin if that checks users itself.
    async fn check_access(&self, inode: &Arc<Inode>, how: Opening, guards: &RequestGuards) -> Result<()> {
        let users = self.source.users();
        if how.writes() {
            self.meta.check_before_writing(inode, guards).await?;
        } else {
            self.meta.check_before_reading(inode, guards.freshness).await?;
        }
        if how.reads() {
            users.check(inode, Right::Read).await?;
        }
        if how.writes() {
            users.check(inode, Right::Write).await?;
        }
        Ok(())
    }

    /// Returns the origin's open file for a new handle of `inode`, whose locator is `locator`.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] if the locator leads to another file by now, or the origin's error.
    async fn open_at_origin(&self, inode: &Arc<Inode>, locator: &Bytes, how: Opening) -> Result<Arc<dyn OpenFile>> {
        // Only an open file still leads to a file that has lost its path.
        if self.meta.has_lost_locator(inode) && !self.files.is_open(inode.id) {
            return gone();
        }
        let mut known = self.reusable_file(inode, how);
        // Loggers reopen their file for each record. Other writers replace what they open, so they
        // must know of other programs' changes, which no lease reports.
        if how.appends() && self.holds_exclusive_lease(inode) {
            // This OPEN can overtake the last RELEASE. The file that it shares then needs the same.
            let reopened = self.writes.changes.reopen_own(locator).await?;
            known = known.or(reopened);
        }
        let file = match known {
            Some(file) => file,
            None => self.writes.tree()?.open(locator, how.writes()).await?,
        };
        if how.writes() {
            file.expect_appends(self.has_appender(inode, how)).await;
        }
        if inode.is_stale() {
            return gone();
        }
        if file.opened_node().is_some_and(|found| !inode.compare(found).is_same_file()) {
            // The kernel's second lookup must not find this inode again.
            self.meta.invalidate_path(inode);
            return gone();
        }
        // A writer's staged file has just been loaded, and its changes would go to that object.
        if how.writes()
            && let Some(staged) = file.staged_node()
        {
            let was_removed_elsewhere = staged.attr.nlink == 0 && !inode.is_nameless();
            if was_removed_elsewhere || !inode.compare(&staged).is_same_file() {
                return gone();
            }
        }
        Ok(file)
    }

    /// Returns the open file of the inode's other handles, if a new handle can share it.
    fn reusable_file(&self, inode: &Inode, how: Opening) -> Option<Arc<dyn OpenFile>> {
        let shared = self.files.any(inode.id)?;
        match shared.staged_node() {
            // The store no longer has this object, and a staged file has no access mode.
            Some(staged) if staged.attr.nlink == 0 => Some(shared),
            // Readers have kept a former writer's file open, and others may have changed the object
            // since. Opening it again reloads it.
            Some(_) if how.writes() && self.files.direct(inode).is_none() => None,
            _ => self.files.share(inode.id, how.writes()),
        }
    }

    /// Tries to give a hidden name to a file that was opened after it had lost its own. It may have
    /// moved, but it may also last only until some mount closes it. If the link fails, it is enough
    /// that the file still has some name.
    ///
    /// # Errors
    /// Returns [`Kind::Stale`] if the file is gone, or the origin's error.
    async fn keep_nameless(&self, inode: &Arc<Inode>) -> Result<()> {
        if !self.writes.needs_silly_rename() || self.files.hidden_names(inode.id) > 0 {
            return Ok(());
        }
        let dir = inode.last_dentry().map_or_else(|| self.namespace.root(), |at| at.parent).locator();
        let tree = self.writes.tree()?;
        let guards = RequestGuards::none();
        // Not every user may link to a file that they can read.
        let _ = self.source.users().housekeeper().run(self.silly.keep(tree, &guards, inode, &dir)).await;
        self.meta.invalidate(inode, Outdated::Identity);
        // A server still answers for a removed file until it closes its own descriptor.
        let lasts =
            self.files.hidden_names(inode.id) > 0 || self.source.getattr(&inode.locator()).await?.attr.nlink > 0;
        if lasts { Ok(()) } else { gone() }
    }

    /// Registers a handle and returns it with its flags for the kernel. A resent request gets the
    /// handle that the previous mount process created for it.
    pub(crate) fn register_handle(&self, inode: &Arc<Inode>, how: Opening, file: Arc<dyn OpenFile>) -> OpenOut {
        let (fh, how) = match self.files.opened_by(how.unique) {
            Some(handle) if handle.inode.id == inode.id => (handle.fh, handle.opening),
            _ => {
                let fh = self.files.next_handle.fetch_add(1, Ordering::Relaxed);
                self.namespace.record_identity(inode);
                let users = self.source.users();
                let actor = if how.writes() { Actor::kept() } else { users.housekeeper() };
                if how.reads() {
                    users.note_reader(inode, actor.clone());
                }
                self.files.insert(fh, inode.clone(), how, actor, file);
                (fh, how)
            }
        };
        let pages_old = inode.take_stale_pages();
        let direct = how.direct;
        let skips_flush = !how.needs_flush();
        OpenOut { fh, direct, keeps_pages: !direct && !pages_old, skips_flush, backing: 0 }
    }

    /// Locks out direct readers during a content change, on mounts with leases.
    ///
    /// Hold the guard until the inode has its new attributes. Direct readers then see data and
    /// attributes change together, even if they open the file during the change.
    pub(crate) async fn lock_content(&self, inode: &Inode) -> Option<OwnedRwLockWriteGuard<()>> {
        if self.leasing.strict.is_some() { Some(inode.active().content.clone().write_owned().await) } else { None }
    }

    /// Handles WRITE and returns the range that it has written. Writes are never partial.
    pub(crate) async fn write(
        &self,
        handle: &Handle,
        WriteAt { offset, appends, is_sync, .. }: WriteAt,
        data: Bytes,
        freshness: Freshness,
        request: &TrackedRequest,
    ) -> Result<Range<u64>> {
        if !handle.writes() {
            return Err(Error::new(Kind::Invalid, "the file is not open for writing"));
        }
        // Without a lease, no recall would make the log send the data.
        let len = data.len() as u64;
        let must_send = is_sync || freshness.ttl.is_zero();
        let inode = &handle.inode;
        if appends && self.writes.changes.progress(&*handle.file).is_begun {
            // `fcntl` has set the flag since the open.
            handle.file.expect_appends(true).await;
        }
        if appends {
            self.recovery.wait_for_inherited_appends(request, inode.id).await;
        }
        let _only_one = if appends { Some(handle.append.lock().await) } else { None };
        let _content_lock = self.lock_content(inode).await;
        if !appends {
            let reservation = self.quota.reserve_growth(inode, inode.size(), offset + len).await?;
            let change = inode.begin_change();
            self.written.as_ref().inspect(|written| written.add(inode, offset, &data));
            let node = self.deferrals.write(handle, None, offset, data, must_send).await?;
            reservation.commit(&node);
            change.finish(node, freshness.ttl);
            return Ok(offset..offset + len);
        }
        let now = match self.just_created(handle) {
            Some(node) => node,
            None => handle.file.attr().await?,
        };
        if self.meta.notice_replacement(inode, &now) {
            return gone();
        }
        let mut end = now.attr.size;
        let reservation = self.quota.reserve_growth(inode, end, end + len).await?;
        let change = inode.begin_change();
        if let Some(at) = request.appended_at()
            && can_repeat_append(&*handle.file, at, &data, end).await?
        {
            end = at;
        }
        request.begin(
            &self.handover,
            Some(attempt::What::Append(attempt::Append { node: inode.id, offset: end, length: len })),
        )?;
        self.written.as_ref().inspect(|written| written.add(inode, end, &data));
        let node = self.deferrals.write(handle, Some(now), end, data, must_send).await?;
        reservation.commit(&node);
        change.finish(node, freshness.ttl);
        self.recovery.appended(request);
        if end != offset {
            // The data was appended at a different offset than the kernel assumed.
            let pages = Notification::InvalidateInode { node: inode.id, offset: offset.min(end) as i64, length: 0 };
            self.kernel.send_later(inode, pages);
        }
        Ok(end..end + len)
    }

    /// Returns the empty file that `handle` has just created on a NAS. As in Linux's client, the
    /// server's reply to that says where the first append goes.
    fn just_created(&self, handle: &Handle) -> Option<Node> {
        let known = handle.inode.current();
        let is_recent = known.stamp.is_fresh() && known.stamp.asked.elapsed() < CREATE_IS_CURRENT;
        let is_new = handle.opening.flags & libc::O_CREAT != 0 && known.attr.size == 0;
        (is_new && is_recent && !self.source.path_locators()).then(|| known.node())
    }

    /// Handles FSYNC.
    pub(crate) async fn sync(&self, handle: &Handle, data_only: bool) -> Result<((), RequestGuards)> {
        self.locks.check_locks(handle.fh)?;
        self.writes.changes.finish_save(&*handle.file).await;
        self.hold_back_marker(handle).await?;
        let guards = self.guard_flush(handle).await?;
        self.locks.check_locks(handle.fh)?;
        let change = handle.inode.begin_change();
        self.finish_flush(&handle.inode, change, handle.file.secure(data_only).await?, &guards);
        Ok(((), guards))
    }

    /// Applies the result of a flush. It is shorter than the file if a log has been begun anew.
    pub(super) fn finish_flush(&self, inode: &Arc<Inode>, change: ChangeGuard, node: Node, guards: &RequestGuards) {
        let is_shorter = node.attr.size < inode.size();
        change.finish(node, guards.freshness.ttl);
        if is_shorter {
            self.kernel.mark_pages_stale(inode);
        }
    }

    /// Returns the directory of a dirty file, if the file is empty or not as `is_marker` says.
    fn dir_if_dirty(&self, handle: &Handle, is_marker: bool) -> Option<Arc<Inode>> {
        let class = Class::of_file(handle.inode.size());
        let is_dirty = (class == Class::Marker) == is_marker && self.writes.is_dirty(&*handle.file);
        if !is_dirty {
            return None;
        }
        Some(handle.inode.dentry()?.parent)
    }

    /// Keeps an empty file behind the files that other mounts have closed beside it.
    async fn hold_back_marker(&self, handle: &Handle) -> Result<()> {
        let Some(dir) = self.dir_if_dirty(handle, true) else { return Ok(()) };
        self.meta.await_closed_elsewhere(&dir).await
    }

    /// Creates a directory of a bucket if it does not exist.
    ///
    /// Its first file would create the directory implicitly, but other mounts would keep their old
    /// listings of its ancestors. Taking exclusive leases on the ancestors makes those mounts
    /// invalidate their listings.
    pub(crate) async fn ensure_dir(&self, dir: &Inode) -> Result<()> {
        let Some(leasing) = self.leasing.strict.as_ref().filter(|_| self.writes.quirks.implies_directories) else {
            return Ok(());
        };
        let mut wants = Vec::new();
        let mut below = dir.locator();
        while !below.is_empty() {
            let (above, name) = split(&below);
            match self.source.lookup(&above, &name).await {
                Err(e) if e.is(Kind::NotFound) => wants.push(LeaseSpec::change(leasing.key_of(&above)?)),
                // The access key may be restricted to the mounted directory.
                Err(e) if !e.is(Kind::PermissionDenied) => return Err(e),
                _ => break,
            }
            below = above;
        }
        if wants.is_empty() {
            return Ok(());
        }
        let guards = self.leasing.wait_for_leases(leasing, wants.clone()).await?;
        guards.while_valid(self.writes.changes.keep_dir(&dir.locator())).await?;
        for above in wants.iter().flat_map(|want| leasing.nodes(&self.namespace, want.scope.dir())) {
            self.meta.invalidate(&above, Outdated::Names);
        }
        Ok(())
    }

    /// Acquires the guards for a flush.
    ///
    /// Flushing staged data changes the origin, so it needs an exclusive lease. It does not need
    /// [`RequestGuards::while_valid`], because the upload fails if the object has changed. Other
    /// flushes need no lease, but the attributes that they return are cached only under a lease.
    pub(super) async fn guard_flush(&self, handle: &Handle) -> Result<RequestGuards> {
        let inode = &handle.inode;
        let active = handle.inode.active();
        if active.may_be_unlisted.load(Ordering::SeqCst) {
            // If another mount recalls one of these again, that flushes the file.
            let needs = |b: &LeaseContext| {
                let names = inode.dentry().map(|d| self.leasing.names_lease(b, &d.parent)).transpose()?;
                Ok(names.into_iter().chain(self.leasing.inode_leases(b, inode)?).collect())
            };
            self.meta.acquire(&[], &needs).await?;
            // Another mount may have removed a directory that looked empty. The file brings it back
            // anyway, so a store that is down must not hold up the close.
            if let Some(at) = inode.dentry().filter(|at| at.parent.id != ROOT_ID) {
                drop(tokio::time::timeout(RESTORE_TIMEOUT, Box::pin(self.ensure_dir(&at.parent))).await);
            }
            active.may_be_unlisted.store(false, Ordering::SeqCst);
        }
        if self.writes.is_dirty(&*handle.file) {
            let guards = self.meta.guard_change(inode).await?;
            if self.writes.quirks.identifies_by_key && inode.is_nameless() && !inode.is_lost() {
                self.leasing.await_removal(inode).await;
            }
            return Ok(guards);
        }
        Ok(self.leasing.guard_if_held(inode).unwrap_or_else(RequestGuards::none))
    }

    /// Ends a handle with `closing`, which flushes its file.
    pub(super) async fn close(
        &self,
        handle: &Handle,
        closing: impl Future<Output = Result<Option<Node>>>,
    ) -> Result<((), RequestGuards)> {
        if !handle.writes() {
            return Ok(((), RequestGuards::none()));
        }
        self.hold_back_marker(handle).await?;
        let guards = self.guard_flush(handle).await?;
        let change = handle.inode.begin_change();
        match closing.await? {
            Some(node) => self.finish_flush(&handle.inode, change, node, &guards),
            None => change.finish_unchanged(),
        }
        let Some(dir) = self.dir_if_dirty(handle, false) else { return Ok(((), guards)) };
        if self.writes.changes.order_name().is_none() {
            return Ok(((), guards));
        }
        drop(guards);
        self.meta.note_closed(&dir).await.map(|()| ((), RequestGuards::none()))
    }

    /// Handles RELEASE. The last handle of an unlinked file also removes its hidden names.
    pub(crate) async fn release(&self, fh: u64) {
        let Ok(handle) = self.files.get(fh) else { return };
        // Ask in this order, because the next writer registers before it makes the file dirty.
        let is_unsent = self.writes.changes.content(&*handle.file) != WriteState::Sent;
        if self.end_handle(&handle).await
            && is_unsent
            && let Err(e) = self.close(&handle, handle.file.release()).await
        {
            // No caller can receive this error. The data was written after the last flush, for
            // example through a mapping.
            log("release", &handle.inode, &e);
        }
        // Deferred writes would fail once the hidden name is gone.
        if self.files.hidden_names(handle.inode.id) > 0 {
            handle.inode.active().is_vanishing.store(true, SeqCst);
            if let Err(e) = self.deferrals.flush(Some(&handle.inode), true).await {
                log("release", &handle.inode, &e);
            }
        }
        let (handle, left) = self.files.remove(fh);
        let (Some(handle), Ok(tree)) = (handle, self.writes.tree()) else { return };
        if !left.hidden.is_empty() || left.kept.is_some() {
            // Journal the close before deleting the file. The next mount process would otherwise
            // report an open file as lost.
            self.handover.commit_journal();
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
            self.handover.drop_file(node);
        }
        self.handover.commit_journal();
    }

    /// Handles FALLOCATE.
    pub(crate) async fn allocate(
        &self,
        handle: &Handle,
        range: Range<u64>,
        how: Allocate,
        freshness: Freshness,
    ) -> Result<()> {
        let _content_lock = self.lock_content(&handle.inode).await;
        let grows = matches!(how, Allocate::Reserve { keep_size: false } | Allocate::Zero { keep_size: false });
        let reservation =
            self.quota.reserve_growth(&handle.inode, handle.inode.size(), if grows { range.end } else { 0 }).await?;
        let change = handle.inode.begin_change();
        handle.inode.forget_written();
        let node = handle.actor.clone().run(handle.file.allocate(range, how)).await?;
        reservation.commit(&node);
        change.finish(node, freshness.ttl);
        Ok(())
    }

    /// Handles COPY_FILE_RANGE by copying within the origin.
    pub(crate) async fn copy(
        &self,
        from: (&Handle, u64),
        to: (&Handle, u64),
        length: u64,
        freshness: Freshness,
    ) -> Result<u32> {
        if self.writes.quirks.defers_small_files && Class::of_file(from.0.inode.size()) != Class::Large {
            return Err(Error::new(Kind::Unsupported, "the kernel copies a small file faster"));
        }
        let length = length.min(COPY_BYTES_MAX);
        let _content_lock = self.lock_content(&to.0.inode).await;
        let range = from.1..from.1 + length.min(from.0.inode.size().saturating_sub(from.1));
        let reservation =
            self.quota.reserve_growth(&to.0.inode, to.0.inode.size(), to.1 + (range.end - range.start)).await?;
        let change = to.0.inode.begin_change();
        let (copied, node) = to.0.file.copy(&*from.0.file, from.1..from.1 + length, to.1).await?;
        reservation.commit(&node);
        change.finish(node, freshness.ttl);
        Ok(copied as u32)
    }

    /// Handles LSEEK with SEEK_DATA or SEEK_HOLE.
    pub(crate) async fn seek(&self, handle: &Handle, offset: u64, hole: bool) -> Result<Option<u64>> {
        if self.writes.tree().is_ok_and(|tree| tree.has_holes()) && self.collect_writes(&handle.inode).await {
            match handle.actor.clone().run(handle.file.seek(offset, hole)).await {
                Err(e) if e.is(Kind::NotFound) => return Ok(None),
                Err(e) if e.is(Kind::Unsupported) => {}
                found => return found.map(Some),
            }
        }
        // The cached size may be from before a recall or a takeover.
        Ok(seek_by_size(self.meta.getattr(&handle.inode).await?.0.attr.size, offset, hole))
    }

    /// Makes mappings and other mounts hand over their writes, which would otherwise pass for
    /// holes. Returns whether they have.
    async fn collect_writes(&self, inode: &Arc<Inode>) -> bool {
        if self.files.has_writer(inode.id) && !self.kernel.write_back_mappings(inode).await {
            return false;
        }
        self.meta.guard_without_pages(inode).await.is_ok_and(|guards| !guards.bypassing && !inode.is_lost())
    }

    /// Acquires the guards for an application's write of `range`, and runs `write`, which returns
    /// the range that it has written. Afterwards, the kernel has no older data in that range.
    pub(crate) async fn write_with_pages(
        &self,
        inode: &Arc<Inode>,
        is_direct: bool,
        range: Range<u64>,
        write: impl AsyncFnOnce(&RequestGuards) -> Result<Range<u64>>,
    ) -> Result<RequestGuards> {
        let active = inode.active();
        active.pages.lock().begin_write(range.clone(), !is_direct);
        let _running = RunningWrite(&active);
        if self.leasing.strict.is_none() {
            let guards = self.meta.guard_change(inode).await?;
            // The write's new version hides others' changes to cached pages. A bucket would report
            // a conflict instead.
            if inode.was_read() && !self.writes.quirks.identifies_by_key {
                if !inode.is_fresh() {
                    unless_gone(Box::pin(self.meta.refresh(inode, guards.freshness)).await)?;
                }
                inode.note_stale_pages();
            }
            let written = write(&guards).await?;
            active.pages.lock().changed(&written);
            self.kernel.await_last_attempts(inode).await;
            return Ok(guards);
        }
        if !is_direct {
            self.kernel.page_activity.notify_waiters();
        } else if self.files.uses_pages(inode.id) && !self.kernel.maps_direct_files() {
            // A dirty mapped page would later overwrite this write, so have it written back now.
            self.kernel.invalidate_bypassed_pages(inode, range).await;
        }
        let guards = self.meta.guard_change(inode).await?;
        active.pages.lock().write_has_lease();
        let written = write(&guards).await?;
        active.pages.lock().changed(&written);
        if !is_direct {
            let refilled = active.pages.lock().wrote_pages();
            self.kernel.invalidate_bypassed_pages(inode, refilled).await;
        } else if self.files.uses_pages(inode.id) {
            self.kernel.invalidate_bypassed_pages(inode, written).await;
        }
        self.kernel.await_last_attempts(inode).await;
        Ok(guards)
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
pub(crate) fn seek_by_size(size: u64, offset: u64, hole: bool) -> Option<u64> {
    (offset < size).then_some(if hole { size } else { offset })
}
