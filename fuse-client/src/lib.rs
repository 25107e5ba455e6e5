//! The mount process, which answers FUSE requests with data from the cache workers or the origin.
//!
//! [`kernel`] talks to `/dev/fuse`, `fuse` translates its requests, and [`efc_vfs`] executes them.
//!
//! Starting and running a mount:
//!
//! - [`cli`] defines the command line, and [`spec`] turns it into a validated description.
//! - [`launch`] starts a mount in the background, and [`resolve`] finds the sources to serve.
//! - `source` assembles the components that serve one source. `multi_source` combines several
//!   sources into one mount, and [`process`] runs the mount.
//! - [`cluster`] connects a source to the masters and workers. [`embedded`] starts a private
//!   cluster for a mount that has no masters.
//! - [`supervisor`] replaces a mount process that dies, and [`remembered`] lets the successor start
//!   without the masters.
//!
//! [`headless`] starts the same sources for a user that is not the kernel.
//!
//! Managing a running mount:
//!
//! - [`control`] and [`control_handler`] serve commands such as `efc stats`.
//! - `live` applies option changes, and [`telemetry`] feeds the dashboard.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod cli;
pub mod cluster;
pub mod control;
pub mod control_handler;
pub mod dirs;
pub mod embedded;
mod fuse;
pub mod headless;
pub mod kernel;
pub mod launch;
mod live;
mod multi_source;
pub mod options;
pub mod process;
mod program;
pub mod remembered;
pub mod resolve;
pub mod shared;
mod snapshot;
mod source;
pub mod spec;
pub mod stats;
pub mod supervisor;
pub mod telemetry;
pub mod upgrade;

#[global_allocator]
static ALLOCATOR: kernel::buffers::InboxAllocator = kernel::buffers::InboxAllocator;
