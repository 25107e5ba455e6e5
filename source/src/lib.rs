//! Starts the sources that a mount, a gateway or a command uses. It knows no kernel.
//!
//! A source is a directory tree at an origin. Every user gets its sessions, leases, quotas,
//! snapshots and renewed keys from the same code:
//!
//! - [`options`] and [`spec`] describe what to start, and [`resolve`] finds its sources.
//!   [`review`] looks for mistakes in them.
//! - [`ConnectedSource`] reaches an origin, and [`snapshot`] opens an index of it.
//! - [`cluster`] reaches the masters and workers. [`embedded`] starts a private cluster if there
//!   are none.
//! - [`RunningSource`] adds the file system, and [`live`] changes its options.
//!
//! A user that outlives its process implements [`SuccessorStore`]. [`remembered`] then lets the
//! successor start without the masters.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod cluster;
mod connected;
pub mod dirs;
pub mod embedded;
mod export;
pub mod live;
pub mod options;
pub mod program;
pub mod remembered;
pub mod resolve;
pub mod review;
mod running;
pub mod snapshot;
pub mod spec;
mod successor_store;

pub use connected::ConnectedSource;
pub use running::{RunningSource, SourceUser};
pub use successor_store::{Orphaned, SuccessorStore};
