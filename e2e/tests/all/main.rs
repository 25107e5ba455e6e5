//! The end-to-end tests. They form one program, because linking dominates the time to build them.
//!
//! `cargo test` runs them as threads of one process. A test must therefore not change the process's
//! environment, or assume that the pid identifies the test.

mod admin;
mod behind;
mod changes;
mod cluster;
mod conformance;
mod consistency;
mod containers;
mod contract;
mod crash;
mod dashboard;
mod efc_runtime;
mod environment;
mod failover;
mod faults;
mod fluid;
mod gateway;
mod history;
mod jobs;
mod kinds;
mod kubernetes;
mod lease_sim;
mod leases;
mod locks;
mod masters;
mod memory;
mod mount_errors;
mod node;
mod oddities;
mod others;
mod outside;
mod ownership;
mod permissions;
mod pool;
mod power_cut;
mod prefetch;
mod programs;
mod replicas;
mod requests;
mod rolling;
mod secrets;
mod several;
mod shared;
mod snapshots;
mod splice;
mod stores;
mod sync;
mod traces;
mod trust;
mod unordered;
mod users;
mod volumes;
mod write;
mod writeback;
