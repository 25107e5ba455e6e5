//! Tests the `kernel` module against the real kernel. The tests mount an in-memory file system, run
//! real tools on it, and perform real takeovers.

mod mount;
mod notify;
mod support;
mod takeover;
