//! Determines who uses a mount, and why their calls are slow.
//!
//! The request path records per-thread counters in [`efc_vfs::waits`]. Once a second,
//! `threads` attributes them to workloads with the help of [`pods`].

pub(crate) mod calls;
pub(crate) mod causes;
pub(crate) mod diagnose;
pub mod pods;
pub(crate) mod threads;
