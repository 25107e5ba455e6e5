//! Who may talk to whom. All links between processes are encrypted and authenticated by TLS 1.3,
//! with certificates of the cluster's own authority on both sides.
//!
//! - [`role`]: what a certificate makes of its holder.
//! - [`files`]: the certificate of this process, which may be replaced while the process runs.
//! - [`authority`]: makes certificates.
//! - [`stream`]: TLS for gRPC and HTTP; [`http`]: the HTTP servers of all processes.
//! - [`login`]: how a browser proves a role.
//! - [`link`] and [`record`]: TLS for the data plane, where every copy counts.
//! - [`at_rest`] and [`blocks`]: encryption of what lies on disks.
//!
//! Processes on the same host trust each other: what comes over the loopback or a unix socket needs
//! no certificate.

pub mod at_rest;
pub mod authority;
pub mod blocks;
pub mod files;
pub mod http;
pub mod link;
pub mod login;
pub mod record;
pub mod role;
pub mod stream;

pub use files::{Trust, TrustArgs};
pub use role::{Peer, Role};

/// Makes ring the TLS provider of this process, unless it has one.
pub fn install_ring() {
    let _ = ring_provider().install_default();
}

/// Cryptography by ring. rustls prefers aws-lc-rs, which also has key exchange that withstands
/// quantum computers, and which costs every build two minutes of C.
#[expect(deprecated, reason = "only because of that key exchange")]
pub fn ring_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}
