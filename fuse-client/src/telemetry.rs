//! Determines who reads from a mount, and why their reads are slow.
//!
//! The read path records per-thread counters in [`efc_vfs::read::activity`]. Once a second,
//! `threads` attributes them to workloads with the help of [`pods`].

pub(crate) mod diagnose;
pub mod pods;
pub(crate) mod threads;
