//! The mount process, which answers FUSE requests with data from the cache workers or the origin.
//!
//! [`kernel`] talks to `/dev/fuse`, `fuse` translates its requests, and [`efc_vfs`] executes them.
//!
//! Starting and running a mount:
//!
//! - [`cli`] defines the command line, and [`launch`] starts a mount in the background.
//! - `source` connects a source of [`efc_source`] to the kernel. `multi_source` combines several
//!   sources into one mount, and [`process`] runs the mount.
//! - [`supervisor`] replaces a mount process that dies.
//!
//! Managing a running mount:
//!
//! - [`control`] and [`control_handler`] serve commands such as `efc stats`.
//! - [`telemetry`] feeds the dashboard.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod cli;
pub mod control;
pub mod control_handler;
pub mod dirs;
mod fuse;
pub mod kernel;
pub mod launch;
mod multi_source;
pub mod process;
pub mod questions;
pub mod shared;
mod source;
pub mod stats;
pub mod supervisor;
pub mod telemetry;
pub mod upgrade;

#[global_allocator]
static ALLOCATOR: kernel::buffers::InboxAllocator = kernel::buffers::InboxAllocator;
