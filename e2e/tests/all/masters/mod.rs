//! Black-box tests of real master processes. They cover the Raft group, leases, workers and
//! sessions, and the recovery from lost disks.

mod group;
mod harness;
mod leases;
mod members;
mod recovery;
mod sample;
