//! The leader's side of the lease protocol (see docs/design/leases.md).
//!
//! A lease lets a session (a mount) cache or change a directory, file or subtree. Leases are not
//! replicated. A new leader starts with an empty table, and the sessions reclaim the leases that
//! they hold.
//!
//! The [`Engine`] makes all decisions. [`Engine::on`] takes the time and an event and produces
//! effects, without doing I/O or reading a clock. The modules are:
//!
//! - `engine`: events, sessions and timers.
//! - `grant`: queues, grants and recalls.
//! - `subtree`: leases on whole subtrees.
//! - `claim`: reclaims after a leader change.
//! - `quiet`: when each directory could last be changed.
//! - `table`: the data structures for holders and waiters.
//! - `server`: owns the engine, feeds it events and executes its effects.
//! - `outbox`: the queues of messages to one session.
//! - `tasks`: the server's background tasks.
//!
//! These invariants hold even while a replaced leader still believes that it leads:
//!
//! - Two sessions never hold incompatible leases.
//! - Decisions based on *timeouts* need a Raft quorum. A silent session loses its leases only after
//!   its expiry is committed ([`Effect::Fence`], [`Event::SessionEnded`]). A new leader grants new
//!   leases only after proving that it still leads ([`Effect::Prove`], [`Event::Proved`]).
//! - Decisions based on a session's own *messages* need no quorum, because a session talks to one
//!   leader at a time.
//! - A request only waits for current holders and for earlier requests.

mod claim;
mod engine;
mod grant;
mod outbox;
mod quiet;
mod server;
mod subtree;
mod table;
mod tasks;

pub use engine::{Bounds, Counts, Effect, Engine, Event};
pub(crate) use outbox::OutgoingMessage;
pub(crate) use server::{LeaseServer, StreamHandle};
pub(crate) use tasks::{fence, prove, run_timers};

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
