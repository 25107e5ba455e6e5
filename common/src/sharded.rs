//! Divides state that every request changes, so that requests on different cores rarely meet.

use parking_lot::{Mutex, MutexGuard};

/// The number of parts.
pub const SHARDS: usize = 32;

/// The alignment keeps two locks out of one pair of cache lines, which CPUs fetch together.
#[derive(Default)]
#[repr(align(128))]
struct Shard<T>(Mutex<T>);

/// [`SHARDS`] values of `T`, each with a lock of its own. A key always leads to the same one.
#[derive(Default)]
pub struct Sharded<T>(Box<[Shard<T>; SHARDS]>);

impl<T> Sharded<T> {
    /// Locks the part of `key`.
    pub fn lock(&self, key: u64) -> MutexGuard<'_, T> {
        // Fibonacci hashing also spreads keys that advance in steps, as request and thread ids do.
        let index = key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - SHARDS.ilog2());
        self.0[index as usize].0.lock()
    }

    /// Locks one part after the other.
    pub fn each(&self) -> impl Iterator<Item = MutexGuard<'_, T>> {
        self.0.iter().map(|shard| shard.0.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_advance_in_steps_use_all_parts() {
        for step in [1, 2, 16, 32, 1000] {
            let counts = Sharded::<u32>::default();
            (0..3200).for_each(|n| *counts.lock(n * step) += 1);
            assert!(counts.each().all(|count| (80..120).contains(&*count)), "{step}");
        }
    }
}
