//! Benchmarks EFC against other file systems in a single run, using the same data and server.
//!
//! A *tool* is a file system under test, and a *peer* is any tool that EFC is compared with.
//! `README.md` explains every reported number.
//!
//! - [`data`] generates the files.
//! - [`run`] runs each test on each tool, always with a fresh mount and an empty cache.
//! - [`work`] reads the files and verifies their content.
//! - [`proc`] measures the CPU time of the tools' daemons.
//! - [`report`] turns the measurements into tables, ratios and JSON.
//! - [`floors`] checks them against EFC's targets.
//!
//! All tools must do the same work in the same run, and every byte read must be verified. Every
//! access to a mount has a timeout. A run leaves nothing behind, even if it fails.

pub mod ballast;
mod buffer;
pub mod cli;
pub mod dashboard;
pub mod data;
pub mod floors;
pub mod juicefs;
pub mod masters;
pub mod proc;
pub mod report;
pub mod run;
pub mod tool;
pub mod training;
pub mod work;
pub mod writes;
