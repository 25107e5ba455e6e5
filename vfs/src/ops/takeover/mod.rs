//! Passes requests and open files from one mount process to the next.

pub(super) mod failover;
pub(super) mod recovery;
