//! The client library for an EFC cluster, used by mounts, workers and the command line.
//!
//! [`master`] calls the masters, and [`ring`] tracks their assignment of file blocks to cache
//! workers. [`peers`] reads data from those workers, and [`lease`] maintains a mount's lease
//! stream.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod agent;
pub mod channel;
pub mod cluster;
pub mod lease;
pub mod master;
pub mod peers;
pub mod placement;
pub mod ring;
pub mod shared;
pub mod wire;
pub mod zone;
