//! The dashboard's pages, with one module per page.

pub(super) mod datasets;
pub(super) mod events;
pub(super) mod mounts;
pub(super) mod nodes;
pub(super) mod overview;
pub(super) mod why;
pub(super) mod workloads;
