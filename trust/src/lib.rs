//! Authentication and encryption for EFC.
//!
//! Unless `--insecure` is set, connections between hosts use TLS 1.3. Both sides present a
//! certificate from the cluster's own authority (CA). That holds for the loopback too.
//! Only a worker's Unix socket needs none. A cluster without certificates stays on one host, where
//! it trusts only root and its own user.
//!
//! - [`role`] defines what a certificate permits its holder to do.
//! - [`files`] loads this process's certificate, and reloads it when it is replaced.
//! - [`authority`] issues certificates, and [`revocation`] tracks the revoked ones.
//! - [`link`] performs the handshakes, and [`stream`] carries the traffic through rustls.
//! - [`http`] runs every process's HTTP server.
//! - [`login`] lets a browser prove a role.
//! - [`at_rest`] and [`blocks`] encrypt data on disk.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod at_rest;
pub mod authority;
pub mod blocks;
pub mod files;
pub mod http;
pub mod https;
pub mod issuance;
pub mod link;
mod local;
pub mod login;
pub mod revocation;
pub mod role;
pub mod strangers;
pub mod stream;

pub use files::{Trust, TrustArgs, ends_soon};
pub use role::{Peer, Role};
