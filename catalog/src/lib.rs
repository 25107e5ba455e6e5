//! Answers which names exist in a source.
//!
//! A [`Catalog`] lists directories, either at the origin or through the workers. [`Walker`] visits
//! a whole tree, and [`warm`] uses it to fill the cache. A [`trace`] limits that to what a job has
//! read, and [`job`] runs such walks for the masters. A [`snapshot`] records all names once, and
//! then answers without the origin.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod catalog;
pub mod job;
pub mod snapshot;
mod target;
pub mod trace;
mod walk;
pub mod warm;

pub use catalog::{Catalog, ENTRIES_MAX, PAGE_ENTRIES, WHOLE_MAX};
pub use walk::Walker;
