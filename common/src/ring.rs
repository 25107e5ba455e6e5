//! The consistent-hash ring, which assigns file blocks and directory listings to cache workers.
//!
//! A [`Ring`] is immutable. When the membership changes, it is replaced by a new one with a higher
//! epoch.
//!
//! The algorithm is weighted rendezvous hashing (Thaler & Ravishankar 1998, with weights as in
//! Schindelhauer & Schomaker 2005). Each member scores `-weight / ln(h)`, where `h` in (0, 1) is a
//! hash of the key and the member. The members with the highest scores own the key.
//!
//! This moves as few keys as possible. A new member takes a share of `weight / total`, and exactly
//! those keys move back when it leaves. There are no virtual nodes to tune. A lookup costs about 5
//! ns per member, which is fine for a few hundred workers.

use crate::block::block_of;
use crate::id::{ContentId, RingEpoch, WorkerId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// One worker in the ring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The worker's stable name. Placement depends only on this and on `weight`.
    pub id: WorkerId,
    /// Data-plane address `host:port`.
    pub addr: String,
    /// The data-plane Unix socket for clients on the same host, or empty if there is none.
    pub unix: String,
    /// The host the worker runs on, to decide whether `unix` can be used.
    pub host: String,
    /// The availability zone, empty if unknown.
    pub zone: String,
    /// The capacity in MiB, at least 1. The worker's share of keys is proportional to it.
    pub weight: u64,
}

/// An immutable ring of one epoch.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Ring {
    epoch: RingEpoch,
    members: Vec<Member>,
    seeds: Vec<u64>,
}

impl Ring {
    /// Builds a ring. The order of `members` does not affect placement. If an id occurs twice, the
    /// first member is kept.
    pub fn new(epoch: RingEpoch, mut members: Vec<Member>) -> Self {
        members.sort_by(|a, b| a.id.cmp(&b.id));
        members.dedup_by(|b, a| a.id == b.id);
        let seeds = members.iter().map(|m| xxh3_64(m.id.0.as_bytes())).collect();
        Ring { epoch, members, seeds }
    }

    /// Returns the epoch, which increases with every change to the ring.
    pub fn epoch(&self) -> RingEpoch {
        self.epoch
    }

    /// Returns all members, sorted by id.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the member with this id.
    pub fn member(&self, id: &str) -> Option<&Member> {
        self.members.binary_search_by(|member| member.id.0.as_str().cmp(id)).ok().map(|at| &self.members[at])
    }

    /// Returns the capacity of all members in bytes.
    pub fn capacity_bytes(&self) -> u64 {
        self.members.iter().fold(0, |sum, m| m.weight.saturating_mul(1 << 20).saturating_add(sum))
    }

    /// Returns the ring from which a reader in `zone` gets file data. That is the whole ring if the
    /// zone is unknown or has no members.
    ///
    /// A key's first owner in the whole ring is also the first in its own zone. A reader without a
    /// zone therefore causes no further copy.
    pub fn in_zone(&self, zone: &str) -> Ring {
        let members = Vec::from_iter(self.members.iter().filter(|member| member.zone == zone).cloned());
        if zone.is_empty() || members.is_empty() {
            return self.clone();
        }
        Ring::new(self.epoch, members)
    }

    /// Returns the members' zones. One of them is empty if a member has none.
    pub fn zones(&self) -> BTreeSet<&str> {
        self.members.iter().map(|member| member.zone.as_str()).collect()
    }

    /// Returns whether the ring has no members.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns up to `n` owners of `key`, in order of preference.
    pub fn owners(&self, key: RingKey, n: usize) -> Vec<&Member> {
        let mut best: Vec<(f64, usize)> = Vec::with_capacity(n + 1);
        for (i, (member, seed)) in self.members.iter().zip(&self.seeds).enumerate() {
            let score = score(key, *seed, member.weight);
            let at = best.partition_point(|(s, _)| *s >= score);
            if at < n {
                best.insert(at, (score, i));
                best.truncate(n);
            }
        }
        best.into_iter().map(|(_, i)| &self.members[i]).collect()
    }
}

impl Member {
    /// Returns the member's claim to `key`. The owners are the members with the highest.
    pub fn score(&self, key: RingKey) -> f64 {
        score(key, xxh3_64(self.id.0.as_bytes()), self.weight)
    }
}

fn score(key: RingKey, seed: u64, weight: u64) -> f64 {
    // Map 53 bits of the hash into the open interval (0, 1), so that the logarithm is finite and
    // negative.
    let h = xxh3_64_with_seed(&key.0.to_le_bytes(), seed) >> 11;
    let unit = (h as f64 + 0.5) / (1u64 << 53) as f64;
    -(weight.max(1) as f64) / unit.ln()
}

/// A position on the ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RingKey(pub u64);

impl RingKey {
    /// Returns the key of the 4 MiB block that contains byte `offset` of `content`.
    pub fn block(content: ContentId, offset: u64) -> Self {
        RingKey(xxh3_64_with_seed(&content.0, block_of(offset) as u64))
    }

    /// Returns the key for the listing of the directory at `locator` in `source`.
    pub fn directory(source: crate::id::SourceId, locator: &[u8]) -> Self {
        RingKey(xxh3_64(&ContentId::of(&[b"dir", &source.0, locator]).0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::HashMap;

    fn ring(weights: &[u64]) -> Ring {
        let members = weights
            .iter()
            .enumerate()
            .map(|(i, w)| Member {
                id: WorkerId(format!("w{i}")),
                addr: format!("h{i}:1"),
                unix: String::new(),
                host: String::new(),
                zone: String::new(),
                weight: *w,
            })
            .collect();
        Ring::new(RingEpoch(1), members)
    }

    fn place(r: &Ring, keys: u64) -> Vec<WorkerId> {
        (0..keys).map(|k| r.owners(RingKey(xxh3_64(&k.to_le_bytes())), 1)[0].id.clone()).collect()
    }

    #[test]
    fn a_fourth_worker_takes_a_quarter_of_the_keys_and_returns_them_on_leaving() {
        let three = place(&ring(&[100, 100, 100]), 40_000);
        let four = place(&ring(&[100, 100, 100, 100]), 40_000);
        let moved = three.iter().zip(&four).filter(|(a, b)| a != b).count();
        assert!((8_800..11_200).contains(&moved), "{moved} of 40000 moved");
        assert!(three.iter().zip(&four).all(|(a, b)| a == b || b.0 == "w3"));
        assert_eq!(place(&ring(&[100, 100, 100]), 40_000), three);
    }

    #[test]
    fn share_follows_weight() {
        let mut count: HashMap<WorkerId, u32> = HashMap::new();
        for id in place(&ring(&[100, 200, 700]), 50_000) {
            *count.entry(id).or_default() += 1;
        }
        for (id, want) in [("w0", 5_000.0), ("w1", 10_000.0), ("w2", 35_000.0)] {
            let got = count[&WorkerId(id.into())] as f64;
            assert!((got / want - 1.0).abs() < 0.06, "{id}: {got} for {want}");
        }
    }

    proptest! {
        #[test]
        fn owners_are_distinct_and_the_second_takes_over(n in 1usize..8, key: u64) {
            let r = ring(&vec![10; n]);
            let two = r.owners(RingKey(key), 2);
            prop_assert_eq!(two.len(), n.min(2));
            if n >= 2 {
                prop_assert_ne!(&two[0].id, &two[1].id);
                let rest = r.members().iter().filter(|m| m.id != two[0].id).cloned().collect();
                let without = Ring::new(RingEpoch(2), rest);
                prop_assert_eq!(&without.owners(RingKey(key), 1)[0].id, &two[1].id);
            }
        }
    }

    #[test]
    fn empty_ring_owns_nothing() {
        assert!(Ring::default().owners(RingKey(1), 2).is_empty());
    }
}
