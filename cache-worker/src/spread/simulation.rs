//! Simulates a thousand hosts that load one cold model, on a virtual clock.
//!
//! The ring, [`Demand`], [`Lenders`] and the choice of a relay are the real ones. The transport is
//! a model: each host and the store send one block at a time, and every message has a latency.

use super::*;
use efc_client::placement;
use efc_common::id::{RingEpoch, WorkerId};
use efc_common::ring::{Member, Ring, RingKey};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cmp::Reverse;
use std::collections::BinaryHeap;

const HOSTS: usize = 1000;
const BLOCKS: usize = 32;
const READ_AHEAD: usize = 8;
const LATENCY_US: u64 = 200;
/// The time for one block at 10 Gbit/s, and from the store.
const SEND_US: u64 = 3400;
const FETCH_US: u64 = 40_000;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Arrival {
    /// The read arrives at the owner.
    Read,
    /// The request for a copy arrives at this worker.
    Relay(usize),
    /// That worker's `Borrow` arrives at the owner.
    Borrow(usize),
}

struct World {
    ring: Ring,
    owners: HashMap<usize, usize>,
    has_workers: bool,
    demand: Demand,
    lenders: Vec<Lenders>,
    /// When each worker has each block.
    has: HashMap<(usize, usize), u64>,
    /// When each host's link is free. The last is the store's.
    free_us: Vec<u64>,
    sent: HashMap<(usize, usize), u32>,
}

fn index(member: &Member) -> usize {
    member.id.0.parse().expect("a number")
}

impl World {
    /// Sends `block` once `from` has it, and returns when it has arrived.
    fn send(&mut self, from: usize, block: usize, now_us: u64) -> u64 {
        let (ready_us, takes_us) = if from == HOSTS { (0, FETCH_US) } else { (self.has[&(from, block)], SEND_US) };
        *self.sent.entry((from, block)).or_default() += 1;
        self.free_us[from] = self.free_us[from].max(ready_us).max(now_us) + takes_us;
        self.free_us[from] + LATENCY_US
    }

    /// Returns the time of the next step, or of the read's end.
    fn step(&mut self, now_us: u64, host: usize, block: usize, step: Arrival) -> (u64, Option<Arrival>) {
        let content = ContentId::default();
        let now_s = (now_us / 1_000_000) as u32;
        let key = RingKey::block(content, (block as u64) << 22);
        let segments = block as u32 * 16..block as u32 * 16 + 16;
        let first = || index(placement::first_owner(&self.ring, key).expect("an owner"));
        let owner = *self.owners.entry(block).or_insert_with(first);
        match step {
            Arrival::Read => {
                if !self.has.contains_key(&(owner, block)) {
                    let fetched_us = self.send(HOSTS, block, now_us);
                    self.has.insert((owner, block), fetched_us);
                }
                let cached_us = self.has[&(owner, block)].max(now_us);
                if self.has_workers && host == owner {
                    return (cached_us, None);
                }
                let via = if self.has_workers { Via::OwnerOrHost } else { Via::OwnerOrRing };
                let past = self.demand.record(content, segments, host as u16, now_s);
                let Some(hot) = past.filter(|past| past.is_hot(via, BLOCK_BYTES)) else {
                    return (self.send(owner, block, now_us), None);
                };
                let far = || index(placement::relay(&self.ring, key, hot.readers).expect("a relay"));
                (cached_us + LATENCY_US, Some(Arrival::Relay(if self.has_workers { host } else { far() })))
            }
            Arrival::Relay(worker) | Arrival::Borrow(worker) if self.has.contains_key(&(worker, block)) => {
                let has_us = self.has[&(worker, block)].max(now_us);
                (if self.has_workers { has_us } else { self.send(worker, block, now_us) }, None)
            }
            Arrival::Relay(worker) => (now_us + LATENCY_US, Some(Arrival::Borrow(worker))),
            Arrival::Borrow(worker) => {
                let borrower = Lender { worker: worker.to_string(), flight: 0, keeps: true };
                let lender = self.lenders[owner].choose(content, segments, borrower, now_s);
                let from = lender.map_or(owner, |lender| lender.worker.parse().expect("a number"));
                let has_us = self.send(from, block, now_us + 2 * LATENCY_US);
                self.has.insert((worker, block), has_us);
                (has_us, Some(Arrival::Relay(worker)))
            }
        }
    }
}

/// Starts the hosts within `spread_us`. Returns how often the store has sent the model, how often
/// the busiest host has, and how often any host has sent one block.
fn load(has_workers: bool, spread_us: u64) -> (f64, f64, u32) {
    let member = |n: usize| {
        let (addr, unix, host, zone) = Default::default();
        Member { id: WorkerId(n.to_string()), addr, unix, host, zone, weight: 1 }
    };
    let ring = Ring::new(RingEpoch(1), (0..HOSTS).map(member).collect());
    let lenders = (0..HOSTS).map(|_| Lenders::default());
    let has = HashMap::new();
    let sent = HashMap::new();
    let free_us = vec![0; HOSTS + 1];
    let mut world = World {
        ring,
        owners: HashMap::new(),
        has_workers,
        demand: Demand::new(0),
        lenders: lenders.collect(),
        has,
        free_us,
        sent,
    };
    let mut rng = StdRng::seed_from_u64(1);
    let mut due = BinaryHeap::new();
    let mut done = 0;
    for host in 0..HOSTS {
        let start_us = rng.random_range(0..=spread_us);
        due.extend((0..READ_AHEAD).map(|block| Reverse((start_us, host, block, Arrival::Read))));
    }
    while let Some(Reverse((now_us, host, block, step))) = due.pop() {
        match world.step(now_us, host, block, step) {
            (at_us, Some(next)) => due.push(Reverse((at_us, host, block, next))),
            (at_us, None) => {
                done += 1;
                due.extend(
                    (block + READ_AHEAD < BLOCKS).then(|| Reverse((at_us, host, block + READ_AHEAD, Arrival::Read))),
                );
            }
        }
    }
    assert_eq!(done, HOSTS * BLOCKS);
    let sent =
        |from: usize| (0..BLOCKS).map(move |block| (from, block)).filter_map(|key| world.sent.get(&key).copied());
    let models = |from| f64::from(sent(from).sum::<u32>()) / BLOCKS as f64;
    (models(HOSTS), (0..HOSTS).map(models).fold(0.0, f64::max), (0..HOSTS).flat_map(sent).max().unwrap_or(0))
}

#[test]
fn a_thousand_hosts_copy_a_model_from_each_other() {
    for (has_workers, spread_s) in [(true, 0), (true, 60), (false, 0)] {
        let (store, host, block) = load(has_workers, spread_s * 1_000_000);
        println!(
            "{has_workers} {spread_s} s: the store sends {store} models, a host {host:.2}, one block {block} times"
        );
        // A relay without readers of its own sends each block to four of them and to two workers.
        assert!(store == 1.0 && host <= 5.0 && block <= if has_workers { 5 } else { 6 });
    }
}
