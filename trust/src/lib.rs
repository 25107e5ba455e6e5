//! Authentication and encryption for EFC.
//!
//! Unless `--insecure` is set, connections between hosts use TLS 1.3. Both sides present a
//! certificate from the cluster's own authority (CA). Loopback and Unix socket connections need no
//! certificate. Over loopback, only root and the server's own user may administer the cluster.
//!
//! - [`role`] defines what a certificate permits its holder to do.
//! - [`files`] loads this process's certificate, and reloads it when it is replaced.
//! - [`authority`] issues certificates.
//! - [`stream`] provides TLS for gRPC and HTTP, and [`http`] runs every process's HTTP server.
//! - [`login`] lets a browser prove a role.
//! - [`link`] and [`record`] provide TLS with minimal copying for the data plane, which carries
//!   file data between mounts and workers.
//! - [`at_rest`] and [`blocks`] encrypt data on disk.

pub mod at_rest;
pub mod authority;
pub mod blocks;
pub mod files;
pub mod http;
pub mod link;
mod local;
pub mod login;
pub mod record;
pub mod role;
pub mod stream;

pub use files::{Trust, TrustArgs};
pub use role::{Peer, Role};
