//! Divides the entries of a tier between copies and shares (decisions 0040 and 0042).
//!
//! A *copy* is data whose owner is another worker. It takes only free space or that of older
//! copies, and is the first to go.
//!
//! Each share has an eviction policy of its own, and so has all data outside any share. Nothing is
//! set aside. When the tier is full, the part that is furthest above its reservation gives way.

use super::list::Lists;
use super::{Candidate, EvictionPolicy, Policy, VICTIM_SCAN_MAX, build};
use crate::store::Clock;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::num::NonZeroU32;
use std::sync::Arc;

/// The lists of copies: for this host's repeated reads, for a hot block, and those that must stay.
const REPEATED: u8 = 0;
const HOT: u8 = 1;
const PARKED: u8 = 2;
/// A hot copy is dropped once nobody has read it for this long.
const COOLED_S: u32 = 60;
/// A part that nobody has read for this long gives up what it has beyond its reservation first.
const IDLE_S: u32 = 300;
/// After this long, it lends its reservation too.
const LENDS_S: u32 = 3600;

/// Which other copies a new copy may displace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyTerms(pub(in crate::store) NonZeroU32);

impl CopyTerms {
    /// The terms for a block that many hosts read now. It displaces any other copy.
    pub const HOT: CopyTerms = CopyTerms(NonZeroU32::MAX);

    /// Returns the terms for data that this host last read at `read_s` on
    /// [`crate::store::Store::now_s`]. It displaces only copies that nobody has read since, so
    /// epochs over too much data keep a part.
    pub fn repeated(read_s: u32) -> CopyTerms {
        CopyTerms(NonZeroU32::new(read_s).unwrap_or(NonZeroU32::MIN))
    }
}

/// What a share gets of each tier.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ShareTerms {
    /// The share's name, which is not empty.
    pub name: String,
    /// The labels of its segments. See [`crate::store::InsertOptions::label`].
    pub labels: Vec<u64>,
    /// The fraction of the tier that others do not evict.
    pub reserve: f64,
    /// The largest fraction of the tier that it may use.
    pub limit: Option<f64>,
}

/// The entries of one share, or of none.
struct Part {
    terms: ShareTerms,
    policy: Box<dyn EvictionPolicy>,
    bytes: u64,
    read_s: u32,
    /// The slot of each of the policy's ids. A policy needs memory up to its highest id, so a share
    /// numbers its entries densely. The first part uses the slots themselves.
    slots: Vec<u32>,
    free_ids: Vec<u32>,
}

/// Chooses what a tier admits and evicts. Entries are named by their slots.
pub(in crate::store) struct Partitions {
    kind: Policy,
    capacity: u64,
    clock: Arc<Clock>,
    /// The first part has the data outside any share. A later one without a name is unused.
    parts: Vec<Part>,
    by_label: HashMap<u64, usize>,
    /// The part and the id of each slot that belongs to a share.
    places: HashMap<u32, (usize, u32)>,
    /// The first stamp of a copy is the time of its last use.
    copies: Lists<3>,
}

impl Partitions {
    pub(in crate::store) fn new(kind: Policy, capacity: u64, clock: Arc<Clock>) -> Partitions {
        let mut all = Partitions {
            kind,
            capacity,
            clock,
            parts: Vec::new(),
            by_label: HashMap::default(),
            places: HashMap::default(),
            copies: Lists::default(),
        };
        all.add_part();
        all
    }

    fn add_part(&mut self) -> usize {
        let policy = build(self.kind, self.capacity);
        let read_s = self.clock.now_s();
        self.parts.push(Part {
            terms: ShareTerms::default(),
            policy,
            bytes: 0,
            read_s,
            slots: Vec::new(),
            free_ids: Vec::new(),
        });
        self.parts.len() - 1
    }

    fn part_of(&self, label: u64) -> usize {
        self.by_label.get(&label).copied().unwrap_or(0)
    }

    fn place(&self, slot: u32) -> (usize, u32) {
        self.places.get(&slot).copied().unwrap_or((0, slot))
    }

    fn bytes_of(&self, fraction: f64) -> u64 {
        (self.capacity as f64 * fraction) as u64
    }

    /// Replaces the shares. The caller must then move each entry that [`Self::is_misplaced`].
    pub(in crate::store) fn set_shares(&mut self, shares: &[ShareTerms]) {
        for part in &mut self.parts[1..] {
            part.terms = shares.iter().find(|share| share.name == part.terms.name).cloned().unwrap_or_default();
        }
        self.by_label.clear();
        for share in shares {
            let unused = || (1..self.parts.len()).find(|at| self.parts[*at].terms.name.is_empty());
            let known = self.parts.iter().position(|part| part.terms.name == share.name).or_else(unused);
            let at = known.unwrap_or_else(|| self.add_part());
            self.parts[at].terms = share.clone();
            for label in &share.labels {
                self.by_label.entry(*label).or_insert(at);
            }
        }
        self.resize(self.capacity);
    }

    pub(in crate::store) fn is_misplaced(&self, slot: u32, label: u64) -> bool {
        self.copies.get(slot).is_none() && self.place(slot).0 != self.part_of(label)
    }

    pub(in crate::store) fn resize(&mut self, capacity: u64) {
        self.capacity = capacity;
        for part in &mut self.parts {
            part.policy.resize((capacity as f64 * part.terms.limit.unwrap_or(1.0).min(1.0)) as u64);
        }
    }

    /// Returns each share's name with the bytes that it uses.
    pub(in crate::store) fn share_bytes(&self) -> impl Iterator<Item = (&str, u64)> {
        self.parts.iter().map(|part| (part.terms.name.as_str(), part.bytes)).filter(|(name, _)| !name.is_empty())
    }

    pub(in crate::store) fn copy_bytes(&self) -> u64 {
        self.copies.bytes(REPEATED) + self.copies.bytes(HOT)
    }

    /// Returns the limit of the share that has `label` and the bytes that it uses, if it has one.
    pub(in crate::store) fn limit_of(&self, label: u64) -> Option<(u64, u64)> {
        let part = &self.parts[self.part_of(label)];
        Some((self.bytes_of(part.terms.limit?), part.bytes))
    }

    /// Returns whether `c` needs an eviction from its own share, however empty the tier is.
    pub(in crate::store) fn exceeds_limit(&self, c: Candidate) -> bool {
        c.copy.is_none() && self.limit_of(c.label).is_some_and(|(limit, used)| used + u64::from(c.cost) > limit)
    }

    /// Returns the parts that may give way to `c`, in order.
    fn donors(&self, c: Candidate) -> Vec<usize> {
        let own = self.part_of(c.label);
        let now = self.clock.now_s();
        let rank = |at: usize| {
            let part = &self.parts[at];
            let idle_s = if at == own { 0 } else { now.saturating_sub(part.read_s) };
            let reserve = if idle_s < LENDS_S { self.bytes_of(part.terms.reserve) } else { 0 };
            let excess = part.bytes.saturating_sub(reserve);
            (excess > 0 || at == own).then_some((Reverse((idle_s >= IDLE_S, excess)), at))
        };
        let mut ranked = Vec::from_iter((0..self.parts.len()).filter_map(rank));
        ranked.sort_unstable();
        ranked.into_iter().map(|(_, at)| at).collect()
    }

    /// Returns the least recently used copy that `terms` may displace.
    fn spare(&self, terms: CopyTerms, usable: &mut dyn FnMut(u32) -> bool) -> Option<u32> {
        let tails = [REPEATED, HOT].map(|list| self.copies.oldest(list, VICTIM_SCAN_MAX, usable));
        let (used_s, slot) = tails
            .into_iter()
            .flatten()
            .filter_map(|at| Some((self.copies.get(at)?.stamps[0], at)))
            .min_by_key(|tail| tail.0)?;
        (used_s < terms.0.get()).then_some(slot)
    }

    /// Returns a hot copy that nobody reads any more.
    pub(in crate::store) fn cooled(&self) -> Option<u32> {
        let slot = self.copies.tail(HOT);
        self.copies.get(slot).filter(|node| self.clock.now_s().saturating_sub(node.stamps[0]) > COOLED_S).map(|_| slot)
    }

    /// See [`EvictionPolicy::admit`].
    pub(in crate::store) fn admit(&mut self, c: Candidate) -> bool {
        if let Some(terms) = c.copy {
            return !c.full || self.spare(terms, &mut |_| true).is_some();
        }
        let own = self.part_of(c.label);
        let full = self.exceeds_limit(c) || c.full && self.copy_bytes() == 0 && self.donors(c).first() == Some(&own);
        self.parts[own].policy.admit(Candidate { full, ..c })
    }

    /// Returns whether `c` would take the place of data that nobody reads any more, and that is not
    /// `awaited`.
    pub(in crate::store) fn has_abandoned(&self, c: Candidate, awaited: impl Fn(u32) -> bool) -> bool {
        let own = self.part_of(c.label);
        let donor = if self.exceeds_limit(c) { Some(own) } else { self.donors(c).first().copied() };
        let Some(part) = donor.map(|at| &self.parts[at]) else { return false };
        if donor != Some(own) {
            return self.clock.now_s().saturating_sub(part.read_s) >= IDLE_S;
        }
        part.policy.abandoned_for(c).is_some_and(|id| !awaited(if own == 0 { id } else { part.slots[id as usize] }))
    }

    /// See [`EvictionPolicy::seen`].
    pub(in crate::store) fn seen(&mut self, c: Candidate) {
        if c.copy.is_none() {
            let own = self.part_of(c.label);
            self.parts[own].read_s = self.clock.now_s();
            self.parts[own].policy.seen(c);
        }
    }

    /// Starts to track an entry that is not tracked.
    pub(in crate::store) fn insert(&mut self, slot: u32, c: Candidate) {
        if let Some(terms) = c.copy {
            let list = if terms == CopyTerms::HOT { HOT } else { REPEATED };
            return self.copies.add(slot, list, c.hash, c.cost, [self.clock.now_s(), 0]);
        }
        let own = self.part_of(c.label);
        let part = &mut self.parts[own];
        let mut id = slot;
        if own != 0 {
            id = part.free_ids.pop().unwrap_or(part.slots.len() as u32);
            part.slots.resize(part.slots.len().max(id as usize + 1), 0);
            part.slots[id as usize] = slot;
            self.places.insert(slot, (own, id));
        }
        part.bytes += u64::from(c.cost);
        part.policy.insert(id, c);
    }

    /// See [`EvictionPolicy::hit`].
    pub(in crate::store) fn hit(&mut self, slot: u32) -> bool {
        let now = self.clock.now_s();
        if let Some(&node) = self.copies.get(slot) {
            self.copies.add(slot, node.list, node.hash, node.cost, [now, 0]);
            return true;
        }
        let (at, id) = self.place(slot);
        self.parts[at].read_s = now;
        self.parts[at].policy.hit(id)
    }

    /// See [`EvictionPolicy::heat`].
    pub(in crate::store) fn heat(&self, slot: u32) -> u64 {
        let (at, id) = self.place(slot);
        self.parts[at].policy.heat(id)
    }

    /// Stops tracking an entry of `cost` bytes that [`Self::victim`] has not chosen.
    pub(in crate::store) fn remove(&mut self, slot: u32, cost: u64) {
        if self.copies.get(slot).is_none() {
            let (at, id) = self.place(slot);
            self.parts[at].policy.remove(id);
        }
        self.evicted(slot, cost);
    }

    /// Stops offering an entry as a victim until it is inserted again. Its share still pays for it.
    pub(in crate::store) fn park(&mut self, slot: u32) {
        match self.copies.get(slot) {
            Some(_) => self.copies.move_to(slot, PARKED),
            None => {
                let (at, id) = self.place(slot);
                self.parts[at].policy.remove(id);
            }
        }
    }

    /// Stops tracking a victim of `cost` bytes.
    pub(in crate::store) fn evicted(&mut self, slot: u32, cost: u64) {
        if !self.copies.unlink(slot) {
            let (at, id) = self.places.remove(&slot).unwrap_or((0, slot));
            self.parts[at].bytes -= cost;
            self.parts[at].free_ids.extend((at != 0).then_some(id));
        }
    }

    /// Chooses a `usable` entry to evict for `c`. Call [`Self::evicted`] next.
    pub(in crate::store) fn victim(&mut self, c: Candidate, usable: &mut dyn FnMut(u32) -> bool) -> Option<u32> {
        let own = self.part_of(c.label);
        let exceeds_limit = self.exceeds_limit(c);
        let spare = if exceeds_limit { None } else { self.spare(c.copy.unwrap_or(CopyTerms::HOT), usable) };
        if spare.is_some() || c.copy.is_some() {
            return spare;
        }
        let anybody = Candidate { full: true, spares_hot: c.spares_hot, ..Candidate::default() };
        let donors = if exceeds_limit { vec![own] } else { self.donors(c) };
        donors.into_iter().find_map(|at| {
            let Part { policy, slots, .. } = &mut self.parts[at];
            let slot = |id: u32| if at == 0 { id } else { slots[id as usize] };
            policy
                .victim(if at == own { Candidate { full: true, ..c } } else { anybody }, &mut |id| usable(slot(id)))
                .map(slot)
        })
    }

    /// Returns the memory that the policies use.
    #[cfg(test)]
    pub(in crate::store) fn memory_bytes(&self) -> usize {
        self.parts.iter().map(|part| part.policy.memory_bytes()).sum::<usize>() + self.copies.memory_bytes()
    }
}
