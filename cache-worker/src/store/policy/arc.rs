//! The adaptive replacement cache policy, ARC (Megiddo and Modha, FAST 2003), with entries weighted
//! by size.
//!
//! List T1 holds entries that were accessed once, and T2 holds entries that were accessed again.
//! The ghost lists B1 and B2 remember keys evicted from T1 and T2. A request for a ghost key
//! adjusts the target size of T1.
//!
//! The paper adjusts the target before it chooses victims. This code waits until the key has been
//! inserted, because an insert can still fail after its victims are chosen.

use std::collections::HashMap;

use super::list::Lists;
use super::{Candidate, EvictionPolicy, VICTIM_SCAN_MAX};

const RECENT: u8 = 0;
const FREQUENT: u8 = 1;

/// The ARC state. `live` holds T1 and T2, indexed by slot. `ghosts` holds B1 and B2, indexed by ids
/// that the policy allocates itself.
pub(super) struct Arc {
    capacity: u64,
    /// The target size of T1, in bytes.
    target: u64,
    live: Lists<2>,
    ghosts: Lists<2>,
    ghost_of: HashMap<u32, u32>,
    ghosts_free: Vec<u32>,
    next_ghost_id: u32,
}

impl Arc {
    /// Creates the policy for a tier of `capacity` bytes.
    pub(super) fn new(capacity: u64) -> Self {
        Arc {
            capacity,
            target: 0,
            live: Lists::default(),
            ghosts: Lists::default(),
            ghost_of: HashMap::new(),
            ghosts_free: Vec::new(),
            next_ghost_id: 0,
        }
    }

    fn ghost_list(&self, hash: u32) -> Option<u8> {
        self.ghosts.get(*self.ghost_of.get(&hash)?).map(|n| n.list)
    }

    fn add_ghost(&mut self, hash: u32, cost: u32, list: u8) {
        self.drop_ghost(hash);
        let ghost_id = self.ghosts_free.pop().unwrap_or_else(|| {
            self.next_ghost_id += 1;
            self.next_ghost_id - 1
        });
        self.ghosts.add(ghost_id, list, hash, cost, [0; 2]);
        self.ghost_of.insert(hash, ghost_id);
    }

    fn drop_ghost(&mut self, hash: u32) {
        if let Some(ghost_id) = self.ghost_of.remove(&hash) {
            self.ghosts.unlink(ghost_id);
            self.ghosts_free.push(ghost_id);
        }
    }

    /// Removes ghosts until T1 and B1 fit within the capacity, and all four lists fit within twice
    /// the capacity.
    fn trim(&mut self) {
        while self.live.bytes(RECENT) + self.ghosts.bytes(RECENT) > self.capacity {
            let Some(g) = self.ghosts.get(self.ghosts.tail(RECENT)) else { break };
            self.drop_ghost(g.hash);
        }
        let all = |a: &Arc| (0..2).map(|l| a.live.bytes(l) + a.ghosts.bytes(l)).sum::<u64>();
        while all(self) > 2 * self.capacity {
            let Some(g) = self.ghosts.get(self.ghosts.tail(FREQUENT)) else { break };
            self.drop_ghost(g.hash);
        }
    }
}

impl EvictionPolicy for Arc {
    fn resize(&mut self, capacity: u64) {
        self.capacity = capacity;
        self.target = self.target.min(capacity);
        self.trim();
    }

    fn admit(&mut self, _: Candidate) -> bool {
        true
    }

    fn insert(&mut self, id: u32, c: Candidate) {
        let b1 = self.ghosts.bytes(RECENT);
        let b2 = self.ghosts.bytes(FREQUENT);
        let step = |more: u64, less: u64| c.cost as u64 * (more / less.max(1)).max(1);
        let list = match self.ghost_list(c.hash) {
            Some(RECENT) => {
                self.target = (self.target + step(b2, b1)).min(self.capacity);
                FREQUENT
            }
            Some(_) => {
                self.target = self.target.saturating_sub(step(b1, b2));
                FREQUENT
            }
            None => RECENT,
        };
        self.drop_ghost(c.hash);
        self.live.add(id, list, c.hash, c.cost, [0; 2]);
        self.trim();
    }

    fn hit(&mut self, id: u32) -> bool {
        self.live.move_to(id, FREQUENT);
        true
    }

    fn remove(&mut self, id: u32) {
        self.live.unlink(id);
    }

    fn victim(&mut self, c: Candidate, usable: &mut dyn FnMut(u32) -> bool) -> Option<u32> {
        let recent = self.live.bytes(RECENT);
        let from_recent = recent > self.target || recent == self.target && self.ghost_list(c.hash) == Some(FREQUENT);
        let order = if from_recent { [RECENT, FREQUENT] } else { [FREQUENT, RECENT] };
        let (id, list) = order.into_iter().find_map(|l| Some((self.live.oldest(l, VICTIM_SCAN_MAX, usable)?, l)))?;
        let node = *self.live.get(id)?;
        self.live.unlink(id);
        self.add_ghost(node.hash, node.cost, list);
        self.trim();
        Some(id)
    }

    fn seen(&mut self, _: Candidate) {}

    #[cfg(test)]
    fn memory_bytes(&self) -> usize {
        self.live.memory_bytes() + self.ghosts.memory_bytes() + self.ghost_of.capacity() * 9
    }
}
