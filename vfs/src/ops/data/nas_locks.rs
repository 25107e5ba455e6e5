//! What a lock does beside the masters if the NAS keeps locks too.
//!
//! The server's other clients hold no leases. As in the kernel's client, a lock therefore shows the
//! newest content, and an unlock first sends the changes.

use super::locks::Locks;
use super::server_locks::ServerLocks;
use crate::inodes::Inode;
use crate::lock::{Key, LockTracker, Requester};
use bytes::Bytes;
use efc_backend::locks::{LockHolder, Outcome};
use efc_common::backoff::Backoff;
use efc_common::lock::{Lock, LockSet, Verdict, WaitMode};
use efc_common::user::Actor;
use efc_common::{Error, Kind, Result};
use std::sync::Arc;
use std::time::Duration;

/// The pauses between the attempts to get a lock that another client has.
const POLLS: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(250));

/// Takes a grant back unless the server has confirmed it.
struct Unconfirmed<'a> {
    tracker: &'a LockTracker,
    key: &'a Key,
    lock: Lock,
    before: Option<LockSet>,
}

impl Drop for Unconfirmed<'_> {
    fn drop(&mut self) {
        if let Some(before) = &self.before {
            self.tracker.take_back(self.key, self.lock, before);
        }
    }
}

impl Locks {
    /// Requests a lock from the masters and from the NAS. Dropping the future withdraws it.
    pub(super) async fn acquire(
        &self,
        tracker: &LockTracker,
        by: &Requester,
        inode: &Arc<Inode>,
        lock: Lock,
        wait_mode: WaitMode,
    ) -> Result<Verdict> {
        let Some(server) = &self.server else { return tracker.lock(by, lock, wait_mode).await };
        let key = by.key();
        if by.release_first {
            self.release_at_server(tracker, inode, &key, Lock::WHOLE).await?;
        }
        // A shared lock may replace an exclusive one, and the reply's version must include them.
        self.send_changes(inode).await?;
        let holder = LockHolder { locator: inode.locator(), owner: by.owner };
        let actor = self.source.users().housekeeper();
        let mut pauses = POLLS;
        let attempts = async {
            loop {
                let before = if by.release_first { LockSet::default() } else { tracker.held(&key, lock) };
                let verdict = tracker.lock(by, lock, wait_mode).await?;
                if verdict != Verdict::Granted {
                    return Ok(verdict);
                }
                let mut grant = Unconfirmed { tracker, key: &key, lock, before: Some(before) };
                if let Outcome::Granted(version) = self.lock_at_server(server, &grant, inode, &actor).await? {
                    self.show_newest(inode, &version).await?;
                    grant.before = None;
                    return Ok(verdict);
                }
                // A waiter must keep nobody out, so it has no grant while it polls.
                drop(grant);
                if wait_mode != WaitMode::Wait {
                    return Ok(Verdict::Denied { by: lock, pid: 0 });
                }
                loop {
                    tokio::time::sleep(pauses.pause()).await;
                    if server.test(&holder, actor.clone(), lock).await?.is_none() {
                        break;
                    }
                }
            }
        };
        attempts.await.or_else(|e: Error| {
            if !matches!(e.kind(), Kind::PermissionDenied | Kind::NotPermitted | Kind::Unsupported | Kind::Invalid) {
                return Err(e);
            }
            tracing::warn!(path = inode.path(), error = %e, "the NAS refuses a lock");
            Ok(Verdict::TooMany)
        })
    }

    async fn lock_at_server(
        &self,
        server: &Arc<ServerLocks>,
        grant: &Unconfirmed<'_>,
        inode: &Inode,
        actor: &Actor,
    ) -> Result<Outcome> {
        loop {
            let outcome = server.lock(grant.key, inode.locator(), actor.clone(), grant.lock).await?;
            // The holder may be a program of this mount that has just closed its file.
            if outcome != Outcome::Denied
                || !(self.release_ended(grant.tracker) | server.trim_file(&inode.locator()).await)
            {
                return Ok(outcome);
            }
        }
    }

    /// Makes sure that nothing older is read than the `version` that came with a new lock.
    async fn show_newest(&self, inode: &Arc<Inode>, version: &Bytes) -> Result<()> {
        let known = inode.current();
        let has_changed = known.version != version;
        if !self.meta.namespace.follows() {
            return self.versions.follow_under_lock(inode, has_changed).await;
        }
        if has_changed || !inode.is_settled() {
            inode.distrust_version();
        }
        if has_changed {
            inode.expire();
            let guards = self.meta.guard_without_pages(inode).await?;
            if self.leasing.strict.is_none() {
                self.meta.refresh(inode, guards.freshness).await?;
            }
        }
        // The pages may be from a moment in which two changes had one version.
        if has_changed || !inode.active().pages.lock().is_empty() {
            self.kernel.invalidate_all_pages(inode).await?;
        }
        Ok(())
    }

    /// Waits until the NAS has this mount's changes to a file.
    async fn send_changes(&self, inode: &Inode) -> Result<()> {
        if self.files.has_writer(inode.id) && !inode.active().pages.lock().is_empty() {
            self.kernel.write_back_mappings(inode).await;
        }
        self.writes.changes.flush_node(&inode.locator(), false).await
    }

    /// Sends the changes that an owner's locks within `span` have covered, and releases those at
    /// the NAS.
    pub(super) async fn release_at_server(
        &self,
        tracker: &LockTracker,
        inode: &Inode,
        key: &Key,
        span: Lock,
    ) -> Result<()> {
        let Some(server) = self.server.as_ref().filter(|_| !tracker.held(key, span).is_empty()) else { return Ok(()) };
        self.send_changes(inode).await?;
        // If the server is away for longer, the lock is trimmed when it is back.
        let holder = LockHolder { locator: inode.locator(), owner: key.1 };
        drop(tokio::time::timeout(self.timeout, server.unlock(&holder, span)).await);
        Ok(())
    }

    /// Looks for a conflicting lock at the masters and at the NAS.
    pub(super) async fn test(
        &self,
        tracker: &LockTracker,
        by: &Requester,
        inode: &Inode,
        lock: Lock,
    ) -> Result<Verdict> {
        let verdict = tracker.lock(by, lock, WaitMode::Test).await?;
        let Some(server) = self.server.as_ref().filter(|_| verdict == Verdict::Granted) else { return Ok(verdict) };
        let holder = LockHolder { locator: inode.locator(), owner: by.owner };
        let found = server.test(&holder, self.source.users().housekeeper(), lock).await?;
        Ok(found.map_or(verdict, |by| Verdict::Denied { by, pid: 0 }))
    }
}
