//! Remembers when each directory could last be changed.
//!
//! A grant says for how long its scope has been *quiet*. A read-only mount can then use a listing
//! that is older than its lease, such as one that a worker has fetched for another mount. Without
//! that, every mount would have to ask the store by itself.
//!
//! Directories share a fixed number of slots. A collision only makes a directory look less quiet.

use efc_common::lease::{DirKey, Moment, Scope};
use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

/// The moments at which exclusive leases have ended.
#[derive(Debug, Default)]
pub(super) struct LastChanges {
    slots: HashMap<u16, Moment>,
    /// Nothing is known about the time before this.
    pub(super) since: Moment,
}

fn slot(bytes: &[u8]) -> u16 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(bytes) as u16
}

impl LastChanges {
    /// Records that `scope` could be changed until `now`. A subtree counts for its whole source.
    pub(super) fn record(&mut self, scope: &Scope, now: Moment) {
        let slot = match scope {
            Scope::Dir(dir) | Scope::File(dir, _) => slot(dir.as_bytes()),
            Scope::Subtree(prefix) => slot(&prefix.source().0),
        };
        self.slots.insert(slot, now);
    }

    /// Returns a moment after which no exclusive lease on `dir` or one of its files has ended.
    pub(super) fn of(&self, dir: &DirKey) -> Moment {
        let slots = [slot(dir.as_bytes()), slot(&dir.source().0)];
        slots.iter().filter_map(|slot| self.slots.get(slot).copied()).fold(self.since, Moment::max)
    }
}
