//! Decides which leases a request needs, and reacts when others want them or report a change.

mod flush;
pub(super) mod freshness;
pub(super) mod missed;
pub(super) mod news;
pub(super) mod open_leases;
pub(super) mod readers;
pub(super) mod recall;
pub(super) mod refresh;
pub(super) mod renamed;
mod search;
