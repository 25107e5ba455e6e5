//! Black-box tests of real master processes. They cover the Raft group, leases, workers and
//! sessions.

mod group;
mod harness;
mod leases;
mod members;
