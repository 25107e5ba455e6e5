//! Takes the advisory locks of a read-only mount (decision 0064).
//!
//! Its kernel reports neither OPEN nor a close, which is what makes a warm file free. The mount
//! must therefore find out by itself when a lock has ended with its descriptor. A [`Watch`] says
//! how, and stands in for the file handle.

use super::locks::Locks;
use super::versions::CHANGES_MAX;
use crate::errors::{gone, gone_is_stale};
use crate::inodes::{Inode, ROOT_ID};
use crate::lock::{Descriptions, LockTracker, Requester};
use crate::{Locking, Notification, SourceItem};
use efc_common::Result;
use efc_common::lock::{Lock, LockFile, LockOwner, Verdict, WaitMode};
use std::collections::{BTreeSet, HashMap};
use std::os::fd::AsFd;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::debug;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long an unseen program gets to unlock by itself. Afterwards, its file loses the page cache.
const UNSEEN_PATIENCE: Duration = Duration::from_secs(1);

/// How the mount learns that the owner of a lock has closed its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Watch {
    /// The tracker polls the descriptor of a process.
    Process = 1,
    /// [`Descriptions`] has its open file.
    Description = 2,
    /// The program cannot be seen. Its locks end when nobody has the inode open.
    Inode = 3,
}

const WATCH_BITS: u32 = 2;

impl Watch {
    /// Returns the handle for the locks on `node`. The journal keeps it for a successor.
    fn handle(self, node: u64) -> u64 {
        node << WATCH_BITS | self as u64
    }

    /// Returns the node of a `handle` of this kind.
    fn node(self, handle: u64) -> Option<u64> {
        Some(handle >> WATCH_BITS).filter(|node| self.handle(*node) == handle)
    }
}

/// The kernel gives the id of a closed description to the next one, which may be of another file.
fn token(owner: LockOwner, node: u64) -> u64 {
    owner.0 ^ node
}

impl Locks {
    /// Returns the node that was locked through `handle`.
    pub(super) fn node_of(&self, handle: u64) -> Option<u64> {
        match self.meta.namespace.follows() {
            true => self.files.get(handle).ok().map(|handle| handle.inode.id),
            false => Some(handle >> WATCH_BITS),
        }
    }

    /// Finds the identity under which read-write mounts lock the file of `inode`.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::Stale`] if an object has changed beyond recognition.
    pub(super) async fn identify_version(&self, inode: &Arc<Inode>) -> Result<LockFile> {
        let versions = &self.versions;
        if versions.objects.is_none() {
            return self.name_file(&inode.locator(), Some(inode.attr().fileid).filter(|id| *id != 0));
        }
        let active = inode.active();
        let _alone = active.following.lock().await;
        for _ in 0..CHANGES_MAX {
            match versions.identify(inode).await.map_err(gone_is_stale)? {
                Ok(identity) => return self.name_file(&inode.locator(), Some(identity.lock_id)),
                // What the program was told before its lock is not worth more than on a local disk.
                Err(newer) if !inode.was_read() && self.meta.may_show(inode, &newer).await? => {
                    versions.restart(inode, newer);
                    self.kernel.invalidate_size(inode).await;
                }
                Err(_) => break,
            }
        }
        gone()
    }

    /// Requests a lock for a `thread`, and shows it the newest content once it has that.
    pub(super) async fn lock_as_reader(
        &self,
        tracker: &LockTracker,
        (thread, mut by): (u32, Requester),
        inode: &Arc<Inode>,
        lock: Lock,
        wait_mode: WaitMode,
    ) -> Result<Verdict> {
        let locking = self.kernel.downstream.locking(thread).await;
        let watch = match locking {
            Some(Locking::Process(descriptor)) => {
                by.watched = Some(descriptor);
                Watch::Process
            }
            Some(Locking::Flock(descriptor) | Locking::OpenFile(descriptor)) => {
                self.watch_description(tracker, thread, descriptor, token(by.owner, inode.id)).await
            }
            None => Watch::Inode,
        };
        if watch == Watch::Inode && lock.exclusive {
            // A waiter would keep the inode open, and so the lock for which it waits.
            return Ok(Verdict::TooMany);
        }
        by.handle = watch.handle(inode.id);
        by.release_first = matches!(locking, Some(Locking::Flock(_))) && tracker.is_upgrade(&by, &lock);
        let mut verdict = self.acquire(tracker, &by, inode, lock, wait_mode).await?;
        // The holder may be a program of this mount that has just closed its file.
        if matches!(verdict, Verdict::Denied { .. }) && self.release_ended(tracker) {
            verdict = self.acquire(tracker, &by, inode, lock, wait_mode).await?;
        }
        if verdict == Verdict::Granted
            && self.server.is_none()
            && let Err(e) = self.versions.follow_under_lock(inode, false).await
        {
            let _ = tracker.unlock(&by.file, by.owner, lock.start, lock.end).await;
            return Err(e);
        }
        Ok(verdict)
    }

    async fn watch_description(&self, tracker: &LockTracker, thread: u32, descriptor: u32, token: u64) -> Watch {
        let Some(process) = self.kernel.downstream.process_of(thread) else { return Watch::Inode };
        let watched = async {
            let descriptions = self.descriptions(tracker)?;
            tokio::task::spawn_blocking(move || descriptions.watch(process, descriptor, token)).await?
        };
        let watched = watched.await.inspect_err(|e| debug!(error = %e, "cannot watch the open file of a lock"));
        watched.map_or(Watch::Inode, |()| Watch::Description)
    }

    /// Returns the watched descriptions. A successor gets them as the file of the root.
    fn descriptions(&self, tracker: &LockTracker) -> std::io::Result<Arc<Descriptions>> {
        if let Some(known) = tracker.descriptions.get() {
            return Ok(known.clone());
        }
        let new = Descriptions::new()?;
        let keep = || {
            if let Some(failover) = &self.meta.handover.failover
                && let Err(e) = failover.keeper.keep(SourceItem::File(ROOT_ID), "", Some(new.as_fd()))
            {
                tracing::warn!(error = %e, "after a takeover, locks would not end with a close");
            }
            Arc::new(new)
        };
        Ok(tracker.descriptions.get_or_init(keep).clone())
    }

    /// Releases the locks whose files have been closed, and returns whether there were any.
    pub(super) fn release_ended(&self, tracker: &LockTracker) -> bool {
        if self.meta.namespace.follows() {
            return tracker.release_closed();
        }
        let ended = |owners: &[(LockOwner, &BTreeSet<u64>)]| {
            let open = tracker.descriptions.get().and_then(|descriptions| descriptions.open().ok());
            let is_closed = |owner: LockOwner, handle: u64| match Watch::Description.node(handle).zip(open.as_ref()) {
                Some((node, open)) => !open.contains(&token(owner, node)),
                None => self.meta.namespace.get(handle >> WATCH_BITS).is_none(),
            };
            let has_ended = |at: &usize| owners[*at].1.iter().all(|handle| is_closed(owners[*at].0, *handle));
            (0..owners.len()).filter(has_ended).collect()
        };
        tracker.release_closed() | tracker.release_ended(ended)
    }

    /// Releases the locks of closed files until the file system stops.
    pub(crate) async fn release_unwatched(locks: Weak<Locks>) {
        // When each inode was first seen with an unseen program's lock, until it loses its names.
        let mut unseen = HashMap::<u64, Option<Instant>>::new();
        loop {
            sleep(POLL_INTERVAL).await;
            let Some(locks) = locks.upgrade() else { return };
            let Some(tracker) = locks.leasing.locks() else { return };
            if !tracker.is_empty() {
                locks.release_ended(tracker);
            }
            let nodes = tracker.holders().into_iter().filter_map(|(handle, _)| Watch::Inode.node(handle));
            unseen = nodes.map(|node| (node, unseen.get(&node).copied().unwrap_or(Some(Instant::now())))).collect();
            for (node, since) in &mut unseen {
                if since.take_if(|since| since.elapsed() >= UNSEEN_PATIENCE).is_some() {
                    locks.drop_names(*node);
                }
            }
        }
    }

    /// Makes the kernel forget an inode with its last close. Later opens get another one.
    fn drop_names(&self, node: u64) {
        let Some(inode) = self.meta.namespace.get(node) else { return };
        self.meta.namespace.mark_stale(&inode);
        for at in inode.dentries() {
            self.kernel.notify(Notification::DropEntry { parent: at.parent.id, name: at.name });
        }
    }
}
