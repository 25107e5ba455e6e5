//! Servers and utilities for tests. This crate is never linked into the product.
//!
//! It implements two object stores ([`oss`], [`s3ro`]) and launches third-party servers
//! ([`emulators`], [`ganesha`], [`minio`], [`moto`], [`weed`]). Every `start` function blocks until
//! its server is ready. The server stops when it is dropped, including after a panic. Each one has
//! its own ports, so any number can run concurrently, in one test process or in several.
//!
//! `./run setup` installs the third-party servers. If one is missing, the error says to run that
//! command.

pub mod data;
mod docs;
pub mod emulators;
pub mod fuse;
pub mod ganesha;
pub mod http;
pub mod listing;
pub mod minio;
pub mod moto;
pub mod oss;
pub mod port;
pub mod process;
mod promise;
pub mod s3ro;
pub mod sign;
pub mod target;
pub mod venv;
pub mod weed;
pub mod xml;

pub use data::{Manifest, Profile, make_tree};
pub use docs::assert_documented;
pub use emulators::Emulator;
pub use fuse::FuseGuard;
pub use ganesha::{Ganesha, GaneshaOptions};
pub use minio::Minio;
pub use moto::Moto;
pub use oss::{Action, BucketQuirk, Dialect, Fault, Identity, OssOptions, OssServer};
pub use process::{Guarded, scratch};
pub use promise::assert_in_time;
pub use s3ro::{S3Ro, S3RoStats};
pub use target::S3Target;
pub use weed::Weed;
