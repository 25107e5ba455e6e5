//! Types and utilities that all EFC processes share: identifiers, block arithmetic, the
//! consistent-hash ring, errors, budgets, configuration, logging, metrics and task ownership.
//!
//! This crate opens no sockets and knows no storage protocol. Use [`task`] to spawn background
//! tasks.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod access;
pub mod acl;
pub mod alloc;
pub mod amount;
pub mod backoff;
pub mod block;
pub mod checksum;
pub mod cli;
pub mod entries;
pub mod error;
pub mod events;
pub mod fair;
pub mod hedge;
pub mod hint;
pub mod host;
pub mod id;
pub mod identity;
pub mod lease;
pub mod limit;
pub mod lock;
pub mod log;
pub mod metrics;
pub mod net;
pub mod node;
pub mod order;
pub mod own_names;
pub mod packed;
pub mod parent;
pub mod passwd;
pub mod policy;
pub mod printable;
pub mod read_list;
pub mod recent;
pub mod ring;
pub mod sharded;
pub mod snapshot;
pub mod source;
pub mod span;
pub mod spelling;
pub mod task;
pub mod text_file;
pub mod throttle;
pub mod units;
pub mod usage;
pub mod user;

pub use error::{Error, Kind, Result, Retry};
