//! `efc gateway`, which serves datasets over S3 and WebHDFS (decision 0044).
//!
//! To the cluster, a gateway is a mount of each dataset that it serves. All that a request leaves
//! behind is in the dataset, so any gateway can answer the next one.
//!
//! Each of these modules uses only those below it:
//!
//! - `serve` has the command line, and passes each request to its protocol.
//! - `s3` and `webhdfs` translate requests.
//! - `buckets` opens and closes datasets, `keys` says who may use them, and `report` tells the
//!   dashboard who does.
//! - `files` turns paths into calls of [`efc_vfs::Vfs`], as the kernel does for a mount.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod body;
mod buckets;
mod files;
mod keys;
mod report;
mod s3;
mod serve;
mod webhdfs;

pub use serve::GatewayArgs;
