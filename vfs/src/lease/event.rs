//! The inputs ([`Event`]) and outputs ([`Effect`]) of the [`super::LeaseTable`] state machine.
//!
//! The table does no I/O. Its driver performs each effect and reports the result as another event.
//! Events from the masters name an *incarnation*, which is one lifetime of the mount's session, so
//! that the table can ignore outdated ones.

use efc_common::id::Incarnation;
use efc_common::lease::{LeaseNotice, LeaseRequest, LeaseSpec, Moment, Scope};

/// Identifies an operation. The caller assigns the number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u64);

/// Matches a flush or invalidation with the event that reports its completion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct RecallId(pub u64);

/// An input to the lease table.
#[derive(Debug, Clone)]
pub enum Event {
    /// A session was opened.
    SessionUp {
        /// The new incarnation.
        incarnation: Incarnation,
        /// The term of the leader that answered.
        term: u64,
        /// When the request was sent.
        sent: Moment,
    },
    /// This process took over a session. The kernel's caches must be invalidated before the next
    /// incarnation opens. This event must precede all others.
    Inherited {
        /// The incarnation of the previous process.
        incarnation: Incarnation,
    },
    /// The leader renewed the session.
    Renewed {
        /// The renewed incarnation.
        incarnation: Incarnation,
        /// The term of the leader that answered.
        term: u64,
        /// When the request was sent.
        sent: Moment,
    },
    /// The leader refused a renewal, which ends the incarnation.
    SessionRefused {
        /// The refused incarnation.
        incarnation: Incarnation,
    },
    /// A master sent a grant, recall or refusal.
    Notice {
        /// The incarnation that the notice is addressed to.
        incarnation: Incarnation,
        /// The message.
        notice: LeaseNotice,
    },
    /// An operation needs leases that [`super::LeaseTable::try_admit`] could not provide.
    Acquire {
        /// The new operation.
        op: OpId,
        /// All leases that the operation must hold together.
        needs: Vec<LeaseSpec>,
    },
    /// An admitted operation has finished.
    Done {
        /// The finished operation.
        op: OpId,
    },
    /// An operation stopped waiting before it was admitted.
    GiveUp {
        /// The cancelled operation.
        op: OpId,
    },
    /// An [`Effect::Flush`] has finished, successfully or not.
    Flushed {
        /// The id from the effect.
        recall: RecallId,
        /// The flushed scope.
        scope: Scope,
    },
    /// An [`Effect::Invalidate`] has finished.
    Invalidated {
        /// The id from the effect.
        recall: RecallId,
        /// The invalidated data.
        target: InvalidationTarget,
    },
    /// The mount is shutting down, so all waiting operations must fail.
    Close,
    /// Time has passed.
    Tick,
}

/// How an admitted operation may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// The operation runs under leases until [`Event::Done`]. Its changes must finish before the
    /// leases expire.
    Leased {
        /// When the leases expire unless they are renewed.
        until: Moment,
    },
    /// The operation must read from the origin and leave nothing cached after [`Event::Done`]. The
    /// leases that it bypasses are not released until then.
    Uncached,
}

/// The cached data to invalidate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InvalidationTarget {
    /// The data in one scope.
    Scope(Scope),
    /// The data that readers loaded into this process while they bypassed the recall of a scope.
    Bypassed(Scope),
    /// All cached data.
    All,
}

/// The reason why an operation was not admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdmissionFailure {
    /// Too many operations are already waiting.
    TooMany,
    /// The mount is shutting down.
    Closed,
}

/// An action that the driver must perform for the lease table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Send this request to the leader.
    Send(LeaseRequest),
    /// Let the operation run.
    Admit {
        /// The admitted operation.
        op: OpId,
        /// Whether the operation runs under leases or uncached.
        how: Admission,
    },
    /// Fail the operation.
    Fail {
        /// The rejected operation.
        op: OpId,
        /// The reason for the failure.
        why: AdmissionFailure,
    },
    /// Flush all changes in a scope to the origin, then report [`Event::Flushed`].
    Flush {
        /// The id to pass back in the event.
        recall: RecallId,
        /// The scope to flush.
        scope: Scope,
    },
    /// Invalidate names, attributes and pages, including the kernel's, then report
    /// [`Event::Invalidated`].
    Invalidate {
        /// The id to pass back in the event.
        recall: RecallId,
        /// The data to invalidate.
        target: InvalidationTarget,
    },
    /// Open a new incarnation. The old one has no cached data or running operations left.
    SessionLost {
        /// The incarnation that has ended.
        incarnation: Incarnation,
    },
}
