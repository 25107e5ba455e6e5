//! The guards that operations hold on leases, and their wait for one.

use super::LeaseDriver;
use crate::lease::event::{Admission, Event, OpId};
use crate::lease::table::LeaseUse;
use crate::validity::{Floor, GrantCount};
use efc_common::Result;
use efc_common::lease::{Moment, Scope};
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Whether a guard came from the fast path or from a queued operation.
pub(super) enum GuardKind {
    Quick(Option<LeaseUse>),
    Op(OpId),
}

/// The state that a waiting operation receives when it is admitted.
pub(super) struct GuardState {
    pub(super) how: Admission,
    pub(super) generation: u64,
    pub(super) grants: GrantCount,
}

/// An operation's permission to run. Recalls wait until the guard is dropped.
#[must_use = "the lease can be released as soon as the guard is dropped"]
pub struct LeaseGuard {
    pub(super) shared: Arc<LeaseDriver>,
    pub(super) kind: GuardKind,
    pub(super) how: Admission,
    /// The value of `LeaseTable::generation` when the guard was issued.
    pub(super) generation: u64,
    pub(super) grants: GrantCount,
}

/// Cancels a waiting operation if its future is dropped before the reply arrives.
pub(super) struct LeaseWaiter {
    pub(super) shared: Arc<LeaseDriver>,
    pub(super) op: OpId,
    pub(super) reply: oneshot::Receiver<Result<GuardState>>,
    pub(super) finished: bool,
}

impl Drop for LeaseWaiter {
    fn drop(&mut self) {
        if self.finished {
            return;
        }
        let mut inner = self.shared.inner.lock();
        let event = match inner.waiters.remove(&self.op) {
            Some(_) => Event::GiveUp { op: self.op },
            // The reply raced with the cancellation. `Done` is harmless if the operation failed.
            None => Event::Done { op: self.op },
        };
        self.shared.feed(&mut inner, event);
    }
}

impl LeaseGuard {
    /// Returns whether the operation must read from the origin and must not cache the result.
    /// Otherwise it runs under leases, and its changes must finish before they expire.
    pub fn is_uncached(&self) -> bool {
        self.how == Admission::Uncached
    }

    /// Waits until the guard's leases expire or the session is lost. Never returns for an uncached
    /// operation.
    pub async fn expired(&self) {
        if self.is_uncached() {
            return std::future::pending().await;
        }
        loop {
            let until = {
                let inner = self.shared.inner.lock();
                if inner.table.generation == self.generation { inner.table.valid_until() } else { Moment::ZERO }
            };
            if until <= self.shared.now() {
                return;
            }
            tokio::time::sleep_until(self.shared.base + until).await;
        }
    }

    /// Of several leases, stops guarding those that are `unneeded`.
    pub fn narrow(&self, unneeded: impl Fn(&Scope) -> bool) {
        if let GuardKind::Op(op) = self.kind {
            let mut inner = self.shared.inner.lock();
            let mut effects = Vec::new();
            inner.table.narrow(self.shared.now(), op, unneeded, &mut effects);
            self.shared.apply_effects(&mut inner, effects);
        }
    }

    /// Returns the mount's grant count at the time when the guard was issued.
    pub fn grants(&self) -> GrantCount {
        self.grants
    }

    /// Returns whether the lease of a guard from [`super::Leases::try_guard`] has been held since
    /// the mount had accepted that many `grants`.
    pub fn was_held_at(&self, grants: GrantCount) -> bool {
        matches!(&self.kind, GuardKind::Quick(Some(lease)) if lease.since.grants <= grants)
    }

    /// Returns whether this guard on a directory also guards reads of all its files. A page of a
    /// listing then needs no guard for each of them, which would cost time and fragment the heap.
    pub(crate) fn has_files(&self) -> bool {
        matches!(&self.kind, GuardKind::Quick(Some(lease)) if lease.has_files)
    }

    /// Returns the floor of the facts for which such a guard's lease vouches, although they may be
    /// older than the lease. The leader has said that nobody has changed them since.
    pub fn floor(&self) -> Floor {
        match &self.kind {
            GuardKind::Quick(Some(lease)) => Some(self.shared.base + lease.since.quiet_from).into(),
            _ => Some(Instant::now()).into(),
        }
    }

    /// Returns whether the guard's leases are still valid, so that data read under them may be
    /// cached. Cache the data before dropping the guard.
    pub fn holds(&self) -> bool {
        if self.is_uncached() {
            return false;
        }
        let inner = self.shared.inner.lock();
        inner.table.generation == self.generation && self.shared.now() < inner.table.valid_until()
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        let mut inner = self.shared.inner.lock();
        match &mut self.kind {
            GuardKind::Quick(guard) => {
                let mut effects = Vec::new();
                if let Some(guard) = guard.take() {
                    inner.table.done(self.shared.now(), guard, &mut effects);
                }
                self.shared.apply_effects(&mut inner, effects);
            }
            GuardKind::Op(op) => self.shared.feed(&mut inner, Event::Done { op: *op }),
        }
        if inner.closed {
            self.shared.idle.notify_one();
        }
    }
}
