//! Passes requests and open files from one mount process to the next.

mod cleanup;
pub(super) mod failover;
pub(super) mod recovery;
