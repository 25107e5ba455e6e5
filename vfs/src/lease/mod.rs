//! The mount's side of the lease protocol. See `docs/design/leases.md`.
//!
//! A lease is the right to cache (shared) or change (exclusive) a *scope*: a directory, file or
//! subtree. The masters grant leases to the mount's session, and recall them when another mount
//! needs them.
//!
//! [`LeaseTable`] is a state machine that does no I/O and reads no clock. It takes [`Event`]s and
//! returns [`Effect`]s. [`Leases`] drives it and connects it to file operations, the masters and
//! the caches.
//!
//! - `driver` contains [`Leases`] and all I/O.
//! - `event` defines the table's inputs and outputs.
//! - `table` admits operations and requests missing leases.
//! - `directory` holds the state of one directory.
//! - `recall` handles grants and recalls.
//! - `bypass` lets readers run uncached during a recall.
//! - `split` keeps one busy file from delaying the recall of its directory.
//! - `session` handles renewals, leader changes and timers.
//!
//! The driver locks the table for one call at a time. On the fast path, an operation calls
//! [`LeaseTable::try_admit`] and later [`LeaseTable::done`], which cost a few map lookups. Other
//! operations go through [`Event::Acquire`]. [`Event::Tick`] arrives ten times per second.
//!
//! # Invariants
//!
//! - No lease is used after [`LeaseTable::valid_until`], and a late reply never revives invalidated
//!   data.
//! - A scope is released only after the operations that use it have finished, its changes are
//!   flushed, and its cached data is invalidated here and in the kernel.
//! - Of the leaders that have renewed this session, the table follows the one with the highest
//!   *term*, which is the number of its leader epoch. Leases that this leader has not confirmed
//!   keep their old expiry time. A new session may start with a lower term, because it may belong
//!   to a different cluster.
//! - No change starts shortly before the leases expire, because it could be cancelled halfway.

mod bypass;
mod directory;
mod driver;
mod event;
mod recall;
mod session;
mod split;
mod table;

pub use driver::{LeaseGuard, LeasedCache, Leases, Succession};
pub use event::{Admission, AdmissionFailure, Effect, Event, InvalidationTarget, OpId, RecallId};
pub use table::{Counts, LeaseTable, LeaseUse, TableConfig};

#[cfg(test)]
mod tests;
