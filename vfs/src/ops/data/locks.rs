//! Handles GETLK, SETLK and SETLKW by forwarding them to the masters through [`crate::lock`],
//! and to a NAS that keeps locks (see `nas_locks.rs`).
//!
//! A `flock` arrives as a whole-file lock whose owner is the open file. Locks owned by an open file
//! end on RELEASE. The POSIX locks of a process end when it closes any descriptor of the file,
//! which the kernel reports with FLUSH.
//!
//! Read-only handles skip FLUSH, because most are never locked (see
//! [`Opening::needs_flush`](super::open::Opening::needs_flush)). If a process does lock one, the
//! lock tracker polls its descriptor to detect the close. A read-only mount has no handles at all
//! (see `reader_locks.rs`).

use super::open::OpenFiles;
use super::pages::KernelView;
use super::server_locks::ServerLocks;
use super::uploads::WritePath;
use super::versions::Versions;
use crate::errors::unless_gone;
use crate::inodes::Inode;
use crate::lock::{LockTracker, Requester};
use crate::ops::Vfs;
use crate::ops::dispatch::log;
use crate::ops::leases::freshness::{Leasing, RequestGuards};
use crate::ops::meta::Metadata;
use crate::read::source::DataSource;
use crate::{Caller, LockRange, LockRefusal, LockResult, Locking};
use efc_common::identity::is_provisional;
use efc_common::lock::{Lock, LockFile, LockOwner, Verdict, WaitMode};
use efc_common::{Error, Kind, Result};
use std::sync::Arc;
use std::time::Duration;

/// Takes and releases advisory locks.
pub(crate) struct Locks {
    pub(crate) server: Option<Arc<ServerLocks>>,
    /// Whether all locks are refused, because they would not keep the origin's other clients out.
    pub(crate) refuses: bool,
    /// How long a request that does not wait for other owners may take.
    pub(crate) timeout: Duration,
    pub(crate) source: Arc<DataSource>,
    pub(crate) files: Arc<OpenFiles>,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) leasing: Arc<Leasing>,
    pub(crate) kernel: Arc<KernelView>,
    pub(crate) meta: Arc<Metadata>,
    pub(crate) versions: Arc<Versions>,
}

impl Vfs {
    /// Returns whether the user must pass advisory locks on, instead of keeping them to itself.
    pub fn takes_locks(&self) -> bool {
        self.shared.leasing.locks().is_some() || self.shared.locks.refuses
    }
}

impl Locks {
    /// Returns the tracker for a new request, or `None` if that must get ENOLCK.
    fn admit(&self) -> Option<&LockTracker> {
        if self.refuses {
            static EXPLAINED: std::sync::Once = std::sync::Once::new();
            EXPLAINED.call_once(|| {
                tracing::warn!(
                    "a lock is refused, because over NFSv3 it would not keep other hosts out; mount with vers=4, \
                     or with nolock if no other host uses the files"
                );
            });
            return None;
        }
        self.leasing.locks()
    }

    /// Finds the identity of a file for locking, which survives its renames while it is locked.
    /// Also returns the guards that keep other mounts from renaming an object.
    pub(crate) async fn identify(&self, inode: &Arc<Inode>, fh: u64) -> Result<(LockFile, Option<RequestGuards>)> {
        if !self.meta.namespace.follows() {
            return Ok((self.identify_version(inode).await?, None));
        }
        // A file that has been locked must not turn into another.
        inode.note_read();
        // Other mounts know a new file only by the identity that the server gives it.
        if is_provisional(&inode.locator()) {
            self.writes.changes.flush_node(&inode.locator(), false).await?;
        }
        let mut guards = None;
        let (locator, id) = match &self.writes.overlay {
            Some(overlay) => {
                // The lease comes after the news of a rename. Without it, the lock has to wait too.
                guards = self.meta.guard_without_pages(inode).await.ok();
                (inode.locator(), unless_gone(overlay.lock_id(&*self.files.get(fh)?.file).await)?)
            }
            None => (inode.locator(), Some(inode.attr().fileid).filter(|id| *id != 0)),
        };
        let file = self.name_file(&locator, id)?;
        self.files.set_lock_file(inode.id, (locator, file.clone()));
        Ok((file, guards))
    }

    pub(super) fn name_file(&self, locator: &[u8], id: Option<u64>) -> Result<LockFile> {
        LockFile::new(self.source.origin(), &id.map_or_else(|| locator.to_vec(), |id| id.to_be_bytes().to_vec()))
    }

    /// Returns the identity under which a file may be locked.
    fn lock_file(&self, inode: &Inode) -> Option<LockFile> {
        self.files.lock_file(inode).or_else(|| self.held_file(inode))
    }

    /// Returns the identity under which this mount holds or awaits a lock on a file.
    pub(crate) fn held_file(&self, inode: &Inode) -> Option<LockFile> {
        let mut holders = self.leasing.locks().into_iter().flat_map(LockTracker::holders);
        holders.find(|(fh, _)| self.node_of(*fh) == Some(inode.id)).map(|(_, file)| file)
    }

    pub(super) async fn requester(&self, inode: &Arc<Inode>, owner: u64, handle: u64, pid: u32) -> Result<Requester> {
        let file = match self.lock_file(inode) {
            Some(file) => file,
            None => self.identify(inode, handle).await?.0,
        };
        Ok(Requester { file, owner: LockOwner(owner), handle, pid, watched: None, release_first: false })
    }

    /// Handles GETLK. Returns a lock that conflicts with `range`, or F_UNLCK if there is none.
    pub(crate) async fn test_lock(
        &self,
        inode: &Arc<Inode>,
        fh: u64,
        owner: u64,
        range: LockRange,
    ) -> Result<LockResult<LockRange>> {
        let Some(tracker) = self.admit() else { return Ok(Err(LockRefusal::Unavailable)) };
        let lock = lock_from_range(range);
        let ask = async {
            let by = self.requester(inode, owner, fh, range.pid).await?;
            self.release_ended(tracker);
            self.test(tracker, &by, inode, lock).await
        };
        Ok(match tokio::time::timeout(self.timeout, ask).await {
            Err(_) | Ok(Ok(Verdict::TooMany | Verdict::Deadlock)) => Err(LockRefusal::Unavailable),
            Ok(Err(e)) => return Err(e),
            Ok(Ok(Verdict::Granted)) => Ok(LockRange { kind: libc::F_UNLCK, ..range }),
            Ok(Ok(Verdict::Denied { by, pid })) => {
                let kind = if by.exclusive { libc::F_WRLCK } else { libc::F_RDLCK };
                Ok(LockRange { start: by.start, end: by.end, kind, pid })
            }
        })
    }

    /// Handles SETLK and SETLKW. Dropping the future withdraws the request.
    pub(crate) async fn set_lock(
        &self,
        caller: Caller,
        inode: &Arc<Inode>,
        fh: u64,
        owner: u64,
        range: LockRange,
        wait: bool,
    ) -> Result<LockResult<()>> {
        if range.kind == libc::F_UNLCK {
            return self.unlock(inode, fh, LockOwner(owner), Lock::span(range.start, range.end)).await;
        }
        let Some(tracker) = self.admit() else { return Ok(Err(LockRefusal::Unavailable)) };
        let ask = async {
            let pinned = self.pin_key(inode, fh).await?;
            let mut by = self.requester(inode, owner, fh, range.pid).await?;
            let lock = lock_from_range(range);
            let wait_mode = if wait { WaitMode::Wait } else { WaitMode::Try };
            if !self.meta.namespace.follows() {
                return self.lock_as_reader(tracker, (caller.pid, by), inode, lock, wait_mode).await;
            }
            // Finding the kind of lock requires reading `/proc`, so do it only when it matters.
            let skips_flush = self.files.get(fh).is_ok_and(|handle| !handle.opening.needs_flush());
            if skips_flush || tracker.is_upgrade(&by, &lock) {
                match self.kernel.downstream.locking(caller.pid).await {
                    Some(Locking::Process(descriptor)) => {
                        by.watched = if skips_flush { Some(descriptor) } else { None }
                    }
                    Some(Locking::Flock(_)) => by.release_first = tracker.is_upgrade(&by, &lock),
                    Some(Locking::OpenFile(_)) | None => {}
                }
            }
            pinned.during(self.acquire(tracker, &by, inode, lock, wait_mode)).await
        };
        let verdict = tokio::select! {
            verdict = ask => verdict?,
            () = tokio::time::sleep(self.timeout), if !wait => return Ok(Err(LockRefusal::Unavailable)),
        };
        Ok(match verdict {
            Verdict::Granted => {
                for lost in self.losses_of(fh) {
                    tracker.forget_loss(lost);
                }
                Ok(())
            }
            Verdict::Denied { .. } => Err(LockRefusal::Held),
            Verdict::Deadlock => Err(LockRefusal::Deadlock),
            Verdict::TooMany => Err(LockRefusal::Unavailable),
        })
    }

    /// Handles F_UNLCK. The lock stays if the NAS refuses the changes that it covers.
    async fn unlock(&self, inode: &Inode, fh: u64, owner: LockOwner, span: Lock) -> Result<LockResult<()>> {
        let Some(tracker) = self.leasing.locks() else { return Ok(Ok(())) };
        for lost in self.losses_of(fh) {
            tracker.forget_loss(lost);
        }
        let Some(file) = self.lock_file(inode) else { return Ok(Ok(())) };
        let key = (file, owner);
        if tracker.may_unlock(&key, span.start, span.end) {
            self.release_at_server(tracker, inode, &key, span).await?;
        }
        Ok(tracker.unlock(&key.0, owner, span.start, span.end).await)
    }

    /// Releases all locks of an owner that has closed its file, whatever becomes of the changes.
    async fn unlock_all(&self, tracker: &LockTracker, inode: &Inode, file: &LockFile, owner: LockOwner) {
        if let Err(e) = self.release_at_server(tracker, inode, &(file.clone(), owner), Lock::WHOLE).await {
            log("unlock", inode, &e);
        }
        // This splits no range, so it cannot fail.
        let _ = tracker.unlock(file, owner, 0, u64::MAX).await;
    }

    /// Returns the handles with a lost lock among `fh` and the other handles that its process has
    /// of the same file. A POSIX lock covers I/O through all of them.
    fn losses_of(&self, fh: u64) -> Vec<u64> {
        let mut lost = self.leasing.locks().map_or_default(LockTracker::lost_handles);
        lost.retain(|other| {
            let (Ok(a), Ok(b)) = (self.files.get(fh), self.files.get(*other)) else { return false };
            a.fh == b.fh
                || a.inode.id == b.inode.id
                    && self.kernel.downstream.is_same_process(a.opening.by, b.opening.by) == Some(true)
        });
        lost
    }

    /// Fails if the handle's process has lost a lock on the file. Call this with the
    /// request's leases held, because a lost session is noticed before a new one grants any lease.
    pub(crate) fn check_locks(&self, fh: u64) -> Result<()> {
        if !self.losses_of(fh).is_empty() {
            let text = "the lock on this file was lost by the masters or the NAS; lock or close the file";
            return Err(Error::new(Kind::Fenced, text));
        }
        Ok(())
    }

    /// Releases a process's POSIX locks on a file when FLUSH reports a close.
    pub(crate) async fn unlock_owner(&self, inode: &Inode, owner: u64) {
        let Some(tracker) = self.leasing.locks().filter(|tracker| !tracker.is_empty()) else { return };
        if let Some(file) = self.lock_file(inode) {
            self.unlock_all(tracker, inode, &file, LockOwner(owner)).await;
        }
    }

    /// Releases the locks tied to a handle when RELEASE reports its final close.
    pub(crate) async fn unlock_handle(&self, fh: u64) {
        let Some(tracker) = self.leasing.locks() else { return };
        tracker.forget_loss(fh);
        if !tracker.is_empty()
            && let Ok(handle) = self.files.get(fh)
            && let Some(file) = self.lock_file(&handle.inode)
        {
            for owner in tracker.close(&file, fh) {
                self.unlock_all(tracker, &handle.inode, &file, owner).await;
            }
        }
    }
}

fn lock_from_range(range: LockRange) -> Lock {
    Lock { start: range.start, end: range.end, exclusive: range.kind == libc::F_WRLCK }
}
