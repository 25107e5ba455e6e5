//! Takes the *open leases*, which tell a mount that another is about to remove one of its open
//! files.
//!
//! Opening a file takes the shared open lease on its name. Removing or replacing a file takes the
//! exclusive one, so the masters first recall the shared ones. Each mount then preserves its open
//! file (see `removed.rs`). A mount also gives up open leases for other reasons, for example
//! because it holds too many leases. It then takes them again.
//!
//! A strict mount acquires open leases together with its other leases. Any other read-write mount
//! must keep working without the masters, so it stops waiting for them and goes on unprotected.

use super::freshness::{LeaseContext, Leasing, RequestGuards};
use crate::inodes::Inode;
use crate::lease::LeaseGuard;
use efc_common::Result;
use efc_common::lease::{LeaseSpec, Mode, Scope};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// How long a mount that is not strict delays an open, and how long it waits for its first session.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait when reacquiring a lost open lease.
const LEASE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(20);

impl Leasing {
    /// Returns the mount's leases, whether or not it is strict.
    pub(crate) fn any(&self) -> Option<&LeaseContext> {
        self.strict.as_ref().or(self.opens_only.as_ref())
    }

    /// Returns guards that allow caching for the `ttl`. If the masters are reachable, they include
    /// the open leases among `needs`.
    pub(crate) async fn ttl_with_open_leases(
        &self,
        needs: impl FnOnce(&LeaseContext) -> Vec<LeaseSpec>,
    ) -> RequestGuards {
        let guards = self.ttl_only();
        let Some(leasing) = &self.opens_only else { return guards };
        let wants: Vec<_> = needs(leasing).into_iter().filter(|want| leasing.is_open_lease(&want.scope)).collect();
        let session_end = || leasing.leases.valid_until().max(leasing.started + OPEN_TIMEOUT);
        if wants.is_empty() || session_end() <= Instant::now() {
            return guards;
        }
        // A removal waits while other mounts preserve the file.
        let limit = if wants.iter().any(|want| want.mode == Mode::Exclusive) { leasing.timeout } else { OPEN_TIMEOUT };
        let without_session = async {
            while session_end() > Instant::now() {
                sleep_until(session_end()).await;
            }
        };
        tokio::select! {
            biased;
            guard = held(leasing, wants) => if let Ok(guard) = guard {
                guards.keep(guard);
            },
            _ = timeout(limit, without_session) => {}
        }
        guards
    }

    /// Guards a file's lease `want` and its `open` lease. A reader may bypass the recall of the
    /// first. It waits for the second, because that recall has already preserved the open files.
    pub(crate) async fn wait_with_open_lease(
        &self,
        leasing: &LeaseContext,
        want: Option<LeaseSpec>,
        open: Option<LeaseSpec>,
    ) -> Result<RequestGuards> {
        let begun = Instant::now();
        loop {
            let guards = self.wait_for_leases(leasing, want.iter().chain(&open).cloned().collect()).await?;
            let Some(open) = &open else { return Ok(guards) };
            if !guards.bypassing || begun.elapsed() >= LEASE_TIMEOUT {
                return Ok(guards);
            }
            if let Some(guard) = leasing.leases.try_guard(open) {
                guards.keep(guard);
                return Ok(guards);
            }
            drop(guards);
            drop(timeout(LEASE_TIMEOUT, held(leasing, vec![open.clone()])).await);
        }
    }

    /// Marks the open leases as in use so that they are not released as idle, and reacquires lost
    /// ones. `only` limits this to one file or directory.
    pub(crate) async fn hold_open_leases(&self, only: Option<&Scope>) {
        let Some(leasing) = self.any() else { return };
        let is_wanted = |want: &LeaseSpec| match only {
            Some(Scope::Dir(dir)) => want.scope.dir() == dir,
            Some(scope) => want.scope == *scope,
            None => true,
        };
        for inode in self.files.inodes() {
            let Some(want) = leasing.open_lease(&self.namespace, &inode).filter(is_wanted) else { continue };
            if !hold(leasing, want).await {
                // The masters are not responding. The next heartbeat tries again.
                return;
            }
        }
    }

    /// Waits until the mount that has begun to remove an object has succeeded or failed.
    /// A flush would otherwise take the removal for failed, and then conflict with it.
    pub(crate) async fn await_removal(&self, inode: &Inode) {
        let leasing = self.any().filter(|leasing| leasing.leases.valid_until() > Instant::now());
        let Some((leasing, at)) = leasing.zip(inode.last_dentry()) else { return };
        if let Some(want) = leasing.open_lease_at(&self.namespace, &at.parent, &at.name) {
            hold(leasing, want).await;
        }
    }

    /// Acquires the open lease of a file that had to be opened without it.
    pub(crate) fn hold_open_lease_later(self: &Arc<Self>, inode: &Inode) {
        self.hold_open_lease_with(inode, ());
    }

    /// Acquires the open leases of the objects in a directory that has just moved to `prefix`.
    pub(crate) fn hold_open_leases_below(self: &Arc<Self>, prefix: &[u8]) {
        let below = self.files.inodes().into_iter().filter(|inode| inode.locator().starts_with(prefix));
        for inode in below {
            self.hold_open_lease_later(&inode);
        }
    }

    /// Like [`Leasing::hold_open_lease_later`], and drops `pending` once the mount has the lease.
    pub(crate) fn hold_open_lease_with(self: &Arc<Self>, inode: &Inode, pending: impl Send + 'static) {
        let Some(want) = self.any().and_then(|l| l.open_lease(&self.namespace, inode)) else { return };
        let this = self.clone();
        self.tasks.spawn(async move {
            if let Some(leasing) = this.any() {
                hold(leasing, want).await;
            }
            drop(pending);
        });
    }
}

/// Acquires a shared lease, and returns `false` on timeout.
async fn hold(leasing: &LeaseContext, want: LeaseSpec) -> bool {
    timeout(LEASE_TIMEOUT, held(leasing, vec![want])).await.is_ok()
}

/// Waits until leases are held. Readers get a guard without them while a session starts or a recall
/// runs.
async fn held(leasing: &LeaseContext, wants: Vec<LeaseSpec>) -> Result<LeaseGuard> {
    loop {
        if let Some(guard) = Some(leasing.leases.guard(wants.clone()).await?).filter(|guard| !guard.is_uncached()) {
            return Ok(guard);
        }
        sleep(RETRY_PAUSE).await;
    }
}
