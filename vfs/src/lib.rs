//! The file system of one source, as a library that knows nothing of FUSE.
//!
//! [`Vfs::new`] builds it from a [`Config`], an [`Origin`] and a [`Cluster`]. Each operation is a
//! method that returns an [`Answer`]. A user with its own cache implements [`Downstream`], and a
//! user that outlives its process implements [`Keeper`].
//!
//! Each of these modules uses only those below it:
//!
//! - `ops` takes the leases for an operation, calls the other modules and handles recalls.
//! - [`read`] fetches file data, and `pending` owns the changes that the origin lacks.
//! - [`lease`] tracks what may be cached and changed, and [`volumes`] enforces quotas.
//! - [`inodes`] maps node ids to names and attributes.
//! - [`journal`] records what a successor needs.
//! - [`waits`] counts how long applications wait.
//! - `erofs` describes a snapshot to the kernel.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod attr;
mod attribute_cache;
mod config;
mod content_kind;
mod downstream;
mod erofs;
mod errors;
pub mod inodes;
pub mod journal;
mod keeper;
pub mod lease;
mod lock;
mod lock_table;
mod ops;
mod pending;
pub mod read;
pub mod share;
pub mod streams;
mod types;
pub mod users;
pub mod validity;
pub mod volumes;
pub mod waits;

pub use attr::Ownership;
pub use config::{Cluster, Config, MemoryShares, Origin, PassthroughMode};
pub use downstream::{Abilities, Closing, Downstream, Holders, Locking, Notification, SetIdRights};
pub use keeper::{Failover, InheritedSource, Keeper, SourceItem};
pub use lock::Descriptor;
pub use lock_table::LockTable;
pub use ops::{Announcer, Answer, Dirty, Image, Vfs};
pub use read::{Buffers, ReadTarget};
pub use types::*;
