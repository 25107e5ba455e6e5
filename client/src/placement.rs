//! Chooses the workers that cache a block or a listing.
//!
//! Everything that reads from workers, or explains where data is, must make the same choice.

use efc_common::id::WorkerId;
use efc_common::ring::{Member, Ring, RingKey};

/// How many workers a reader tries before it falls back to the origin.
const OWNERS: usize = 2;
/// How many of the workers that rank below an owner may have owned its data.
const FORMER_OWNERS: usize = 2;
/// How many hosts without a worker share one copy of a hot block. The owner serves as many itself.
pub const READERS_PER_COPY: u32 = 4;

/// Returns the workers that may hold `key`, in the order in which readers try them.
pub fn owners(ring: &Ring, key: RingKey) -> Vec<&Member> {
    ring.owners(key, OWNERS)
}

/// Returns the worker that holds `key` while all workers are reachable.
pub fn first_owner(ring: &Ring, key: RingKey) -> Option<&Member> {
    ring.owners(key, 1).pop()
}

/// Returns the workers that may have owned `key` before the worker `id`, the likeliest first.
/// `draining` holds the workers that are leaving `ring`.
pub fn former_owners(ring: &Ring, draining: &Ring, key: RingKey, id: &WorkerId) -> Vec<Member> {
    let owners = ring.owners(key, 1 + FORMER_OWNERS);
    // Readers come to any other owner only if the first one has failed them.
    let Some((me, others)) = owners.split_first().filter(|(first, _)| first.id == *id) else {
        return Vec::new();
    };
    let above = draining.owners(key, FORMER_OWNERS).into_iter().filter(|member| member.score(key) > me.score(key));
    above.chain(others.iter().copied()).cloned().collect()
}

/// Returns the worker that keeps a copy of `key` for a reader that has come after so many others.
pub fn relay(ring: &Ring, key: RingKey, readers: u32) -> Option<&Member> {
    let copy = (readers / READERS_PER_COPY).saturating_sub(1) as usize;
    ring.owners(key, 2 + copy.checked_rem(ring.members().len().checked_sub(1)?)?).pop()
}
