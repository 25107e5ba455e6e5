//! Answers which names exist in a source.
//!
//! A [`Catalog`] lists directories, either at the origin or through the workers. [`Walker`] visits
//! a whole tree, and [`warm`] uses it to fill the cache. A [`trace`] limits that to what a job has
//! read. Nothing here changes the origin or keeps an answer.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod catalog;
mod target;
pub mod trace;
mod walk;
pub mod warm;

pub use catalog::Catalog;
pub use walk::Walker;
