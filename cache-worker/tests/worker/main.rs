//! Integration tests for the cache worker, using both in-process workers and real processes. They
//! share one binary so that the support code is compiled only once.

mod data_plane;
mod frozen_disk;
mod process;
mod shared;
mod slow_link;
mod support;
