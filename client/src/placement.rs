//! Chooses the workers that cache a block or a listing.
//!
//! Everything that reads from workers, or explains where data is, must make the same choice.

use efc_common::ring::{Member, Ring, RingKey};

/// How many workers a reader tries before it falls back to the origin.
const OWNERS: usize = 2;

/// Returns the workers that may hold `key`, in the order in which readers try them.
pub fn owners(ring: &Ring, key: RingKey) -> Vec<&Member> {
    ring.owners(key, OWNERS)
}

/// Returns the worker that holds `key` while all workers are reachable.
pub fn first_owner(ring: &Ring, key: RingKey) -> Option<&Member> {
    ring.owners(key, 1).pop()
}
