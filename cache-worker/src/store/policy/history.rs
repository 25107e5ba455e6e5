//! Remembers when keys that are not in a tier were last requested, for the default eviction policy.
//!
//! The history is a direct-mapped table, so a key is forgotten when another key takes its slot. The
//! policy then treats it as new. A fixed sample of the keys is remembered for longer, which is
//! enough to show that a dataset much larger than the table is being read again.

/// The initial number of slots.
const SLOTS_MIN: usize = 1024;
/// The table doubles when it has fewer slots than this for each entry of the tier.
const SLOTS_PER_ENTRY_MIN: usize = 2;
/// One key in this many belongs to the sample, which has a quarter of the table to itself.
const SAMPLE: usize = 16;

/// The stamps of a key's latest requests, newest first. 0 stands for no request.
pub(super) type Stamps = [u32; 3];

/// The latest requests for some of the keys that a tier does not hold, indexed by key hash.
pub(super) struct History(Vec<(u32, Stamps)>);

impl Default for History {
    fn default() -> Self {
        History(vec![Default::default(); SLOTS_MIN])
    }
}

impl History {
    fn slot(&self, hash: u32) -> usize {
        // The hashes of a file's segments are evenly spaced, so they would all displace each other.
        let mixed = u64::from(hash).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mixed = ((mixed ^ mixed >> 32).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 32) as usize;
        let at = mixed / SAMPLE;
        let sampled = self.0.len() / 4;
        if mixed.is_multiple_of(SAMPLE) { at % sampled } else { sampled + at % (self.0.len() - sampled) }
    }

    /// Returns a key's stamps, which are all 0 if the key is unknown.
    pub(super) fn get(&self, hash: u32) -> Stamps {
        let (known, stamps) = self.0[self.slot(hash)];
        if known == hash { stamps } else { Stamps::default() }
    }

    /// Returns a key's stamps and forgets the key.
    pub(super) fn take(&mut self, hash: u32) -> Stamps {
        let stamps = self.get(hash);
        if stamps[0] != 0 {
            self.set(hash, Stamps::default());
        }
        stamps
    }

    pub(super) fn set(&mut self, hash: u32, stamps: Stamps) {
        let slot = self.slot(hash);
        self.0[slot] = (hash, stamps);
    }

    /// Grows the table to suit a tier that holds `entries` entries.
    pub(super) fn fit(&mut self, entries: usize) {
        if self.0.len() < entries * SLOTS_PER_ENTRY_MIN {
            let larger = vec![Default::default(); 2 * self.0.len()];
            let known = std::mem::replace(&mut self.0, larger).into_iter().filter(|(_, stamps)| stamps[0] != 0);
            for (hash, stamps) in known {
                self.set(hash, stamps);
            }
        }
    }

    /// Returns the memory that the table uses.
    #[cfg(test)]
    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&self.0[..])
    }
}
