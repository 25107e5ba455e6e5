//! Tests the eviction policies against synthetic access traces, without files or locks.

use std::collections::HashMap;
use std::ops::Range;

use super::*;

/// A simulated cache that tracks keys and sizes but stores no data.
struct Sim {
    policy: Box<dyn EvictionPolicy>,
    capacity: u64,
    used: u64,
    trial: bool,
    warms: bool,
    is_prefetching: bool,
    slot_of: HashMap<u64, u32>,
    key_of: HashMap<u32, (u64, u32)>,
    free: Vec<u32>,
}

const UNIT: u32 = 4096;

fn mix(mut x: u64) -> u64 {
    x = (x ^ x >> 30).wrapping_add(0x9e37_79b9_7f4a_7c15).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ x >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ x >> 31
}

impl Sim {
    fn new(policy: Policy, entries: u32, trial: bool) -> Self {
        let capacity = entries as u64 * UNIT as u64;
        Sim {
            policy: build(policy, capacity),
            capacity,
            used: 0,
            trial,
            warms: false,
            is_prefetching: false,
            slot_of: HashMap::new(),
            key_of: HashMap::new(),
            free: (0..entries * 2).rev().collect(),
        }
    }

    /// Simulates one access and returns whether it was a hit.
    fn access(&mut self, key: u64, cost: u32) -> bool {
        if let Some(id) = self.slot_of.get(&key) {
            self.policy.hit(*id);
            return true;
        }
        let full = self.used + cost as u64 > self.capacity;
        let c = Candidate {
            hash: mix(key) as u32,
            cost,
            full,
            trial: self.trial,
            warmed: self.warms,
            prefetched: self.is_prefetching,
            ..Candidate::default()
        };
        self.policy.seen(c);
        if !self.policy.admit(c) {
            return false;
        }
        while self.used + cost as u64 > self.capacity {
            let id = self.policy.victim(c, &mut |_| true).expect("something to evict");
            let (gone, gone_cost) = self.key_of.remove(&id).expect("victims are entries that were inserted");
            self.slot_of.remove(&gone);
            self.used -= gone_cost as u64;
            self.free.push(id);
        }
        let id = self.free.pop().expect("a slot");
        self.policy.insert(id, c);
        self.slot_of.insert(key, id);
        self.key_of.insert(id, (key, cost));
        self.used += cost as u64;
        false
    }

    /// Stores `key` ahead of its reader if abandoned data makes room, and returns whether it did.
    fn prefetch(&mut self, key: u64) -> bool {
        let c = Candidate { hash: mix(key) as u32, cost: UNIT, ..Candidate::default() };
        self.is_prefetching = !self.slot_of.contains_key(&key) && self.policy.abandoned_for(c).is_some();
        if self.is_prefetching {
            self.access(key, UNIT);
        }
        std::mem::take(&mut self.is_prefetching)
    }

    /// Reads an epoch while 32 of its files are prefetched for each read. Returns the hit rate and
    /// the fetches for each file. As with many ranks, the prefetches include the files that were
    /// read.
    fn pass_with_prefetches(
        &mut self,
        files: Range<u64>,
        seed: u64,
        others: &mut dyn Iterator<Item = u64>,
    ) -> [f64; 2] {
        let mut hits = 0;
        let mut fetches = 0;
        let mut sweep = files.clone().peekable();
        let order = shuffled(files, seed);
        for key in &order {
            *if self.access(*key, UNIT) { &mut hits } else { &mut fetches } += 1;
            self.pass(others.next());
            for _ in 0..32 {
                let is_cached = sweep.peek().is_some_and(|next| self.slot_of.contains_key(next));
                fetches += u32::from(sweep.next_if(|next| is_cached || self.prefetch(*next)).is_some() && !is_cached);
            }
        }
        [hits, fetches].map(|count| f64::from(count) / order.len() as f64)
    }

    /// Accesses all `keys` and returns the hit rate.
    fn pass(&mut self, keys: impl IntoIterator<Item = u64>) -> f64 {
        let mut hits = 0u32;
        let mut all = 0u32;
        for k in keys {
            hits += self.access(k, UNIT) as u32;
            all += 1;
        }
        hits as f64 / all as f64
    }

    /// Returns a cache of the default policy after three shuffled epochs over each of `jobs`.
    fn after(jobs: &[Range<u64>], trial: bool) -> Self {
        let mut sim = Sim::new(Policy::ScanResistant, ENTRIES, trial);
        jobs.iter().for_each(|job| (0..3).for_each(|e| _ = sim.pass(shuffled(job.clone(), e))));
        sim
    }

    /// Accesses all `keys`. After every `gap` of them, another job accesses the next of `others`.
    /// Returns the hit rate of `keys`.
    fn pass_beside(&mut self, keys: Vec<u64>, gap: usize, others: &mut dyn Iterator<Item = u64>) -> f64 {
        let mut hits = 0;
        for some in keys.chunks(gap) {
            hits += some.iter().filter(|key| self.access(**key, UNIT)).count();
            self.pass(others.next());
        }
        hits as f64 / keys.len() as f64
    }

    fn warm(&mut self, keys: Range<u64>, others: &mut dyn Iterator<Item = u64>) {
        for key in keys {
            self.warms = true;
            self.access(key, UNIT);
            self.warms = false;
            self.pass(others.next());
        }
    }

    /// Returns the share of `keys` that is cached.
    fn share(&self, keys: &Range<u64>) -> f64 {
        keys.clone().filter(|key| self.slot_of.contains_key(key)).count() as f64 / keys.clone().count() as f64
    }
}

/// Returns the numbers in `range`, shuffled deterministically by `seed`.
fn shuffled(range: Range<u64>, seed: u64) -> Vec<u64> {
    let mut keys: Vec<u64> = range.collect();
    for i in (1..keys.len()).rev() {
        keys.swap(i, (mix(mix(seed) ^ i as u64) % (i as u64 + 1)) as usize);
    }
    keys
}

const ENTRIES: u32 = 2000;
const POLICIES: [Policy; 3] = [Policy::ScanResistant, Policy::Arc, Policy::Lru];

/// Returns the mean hit rate of passes 5 to 16 over a dataset of four times the capacity.
fn epochs(policy: Policy, trial: bool, order: fn(Range<u64>, u64) -> Vec<u64>) -> f64 {
    let mut sim = Sim::new(policy, ENTRIES, trial);
    let rates: Vec<f64> = (0..16).map(|e| sim.pass(order(0..ENTRIES as u64 * 4, e))).collect();
    rates[4..].iter().sum::<f64>() / 12.0
}

#[test]
fn an_epoch_scan_keeps_its_hit_rate_with_the_default_policy_only() {
    let cyclic = |r: Range<u64>, _| r.collect();
    println!("passes over 4 times the capacity (best possible: 0.25)");
    println!("{:<16} {:>8} {:>8} {:>8}", "policy", "cyclic", "shuffled", "strict");
    for p in POLICIES {
        let c = epochs(p, true, cyclic);
        let s = epochs(p, true, shuffled);
        let t = epochs(p, false, shuffled);
        println!("{:<16} {c:>8.3} {s:>8.3} {t:>8.3}", format!("{p:?}"));
        match p {
            Policy::ScanResistant => assert!(c >= 0.2 && s >= 0.2 && t >= 0.2, "{c} {s} {t}"),
            Policy::Lru => assert!(c < 0.05, "{c}"),
            Policy::Arc => {}
        }
    }
}

/// Returns the keys of dataset `n`, whose size is given as a multiple of the capacity.
fn dataset(n: u64, size: f64) -> Range<u64> {
    n << 32..(n << 32) + (size * ENTRIES as f64) as u64
}

/// An order in which a job reads its keys in a given epoch.
type Order = fn(Range<u64>, u64) -> Vec<u64>;

const ORDERS: [(&str, Order); 3] = [
    ("cyclic", |keys, _| keys.collect()),
    ("shuffled", shuffled),
    ("shuffled shards", |keys, seed| {
        let shards = shuffled(0..(keys.end - keys.start).div_ceil(100), seed).into_iter();
        shards.flat_map(|shard| keys.clone().skip(100 * shard as usize).take(100)).collect()
    }),
];

/// Returns endless random picks from `keys`.
fn random(keys: &Range<u64>) -> impl Iterator<Item = u64> + use<> {
    let Range { start, end } = *keys;
    (0..).map(move |i| start + mix(i) % (end - start))
}

#[test]
fn a_new_job_replaces_finished_ones_in_its_first_epoch() {
    let histories = [&[1.1][..], &[0.5, 0.5], &[0.2; 6]];
    for (trial, (name, order)) in [true, false].into_iter().flat_map(|t| ORDERS.map(|o| (t, o))) {
        for (old, size) in histories.into_iter().flat_map(|old| [0.25, 0.7, 0.9, 1.5, 4.0].map(|s| (old, s))) {
            let old_jobs = Vec::from_iter((1..).zip(old).map(|(n, size)| dataset(n, *size)));
            let mut sim = Sim::after(&old_jobs, trial);
            let best = f64::min(1.0 / size, 1.0);
            let rates = [0, 1, 2, 3, 4].map(|e| sim.pass(order(dataset(0, size), e)) / best);
            // The last of several small jobs may only be pausing, so it keeps its reserve at first.
            let first = if old.len() > 1 && size > 0.7 { 2 } else { 1 };
            let least = if size < 4.0 { 0.85 } else { 0.65 };
            assert!(rates[first..].iter().all(|r| *r >= least), "{name}, {trial}, {old:?}, {size}: {rates:.2?}");
        }
    }
}

#[test]
fn a_job_that_returns_replaces_the_one_that_evicted_it() {
    for trial in [true, false] {
        let mut sim = Sim::after(&[dataset(1, 0.8), dataset(2, 1.0)], trial);
        let rates = [0, 1].map(|e| sim.pass(shuffled(dataset(1, 0.8), e)));
        assert!(rates[0] < 0.1 && rates[1] >= 0.9, "{trial}: {rates:?}");
    }
}

#[test]
fn a_scan_does_not_evict_a_set_that_is_being_read() {
    for (trial, size, gap) in [true, false].into_iter().flat_map(|t| [(t, 0.2, 50), (t, 0.5, 25), (t, 0.7, 5)]) {
        // Two readers that scan the same data hit each entry once, which must not make it hot.
        for lag in [None, Some(300)] {
            let hot = dataset(1, size);
            let scan = dataset(2, 5.0);
            let mut sim = Sim::after(&[dataset(3, 1.0), hot.clone()], trial);
            let keys = scan.flat_map(|key| [Some(key), lag.map(|lag| key - lag)]).flatten().collect();
            sim.pass_beside(keys, gap, &mut random(&hot));
            assert!(sim.share(&hot) >= 0.95, "{trial}, {size}, {lag:?}: {}", sim.share(&hot));
        }
    }
}

#[test]
fn a_small_hot_set_outlasts_a_scan_while_its_readers_pause() {
    for trial in [true, false] {
        let mut sim = Sim::after(&[dataset(3, 1.0), dataset(1, 0.2)], trial);
        sim.pass(0..5 * u64::from(ENTRIES));
        assert!(sim.share(&dataset(1, 0.2)) >= 0.95, "{trial}: {}", sim.share(&dataset(1, 0.2)));
    }
}

#[test]
fn a_new_job_takes_the_space_of_a_finished_job_and_not_of_a_running_one() {
    for (trial, gap) in [(true, 1), (true, 20), (false, 1), (false, 20)] {
        let running = dataset(1, 0.35);
        let new = dataset(2, 0.5);
        let mut sim = Sim::after(&[dataset(3, 1.0), running.clone()], trial);
        sim.pass_beside(shuffled(new.clone(), 0), gap, &mut (3..).flat_map(|e| shuffled(running.clone(), e)));
        let shares = [sim.share(&running), sim.share(&new)];
        assert!(shares[0] >= 0.97 && shares[1] >= 0.9, "{trial}, {gap}: {shares:?}");
    }
}

#[test]
fn a_warm_up_displaces_a_running_job_but_not_a_hot_set_that_is_in_use() {
    for trial in [true, false] {
        let large = dataset(1, 2.0);
        let hot = dataset(2, 0.2);
        let warmed = dataset(3, 0.4);
        let mut sim = Sim::after(std::slice::from_ref(&large), trial);
        sim.warm(warmed.clone(), &mut shuffled(large, 3).into_iter());
        assert_eq!(sim.share(&warmed), 1.0, "{trial}");

        let mut sim = Sim::after(std::slice::from_ref(&hot), trial);
        sim.warm(dataset(4, 3.0), &mut random(&hot));
        assert!(sim.share(&hot) >= 0.95, "{trial}: {}", sim.share(&hot));
        sim.warm(dataset(5, 1.0), &mut std::iter::empty());
        assert_eq!(sim.share(&dataset(5, 1.0)), 1.0, "{trial}");
    }
}

/// Generates `count` accesses to `n` keys, following a Zipf distribution with exponent 1.
fn zipf(n: u64, count: usize, seed: u64) -> Vec<u64> {
    let harmonic = (n as f64).ln();
    (0..count as u64)
        .map(|i| ((mix(seed.wrapping_mul(31) ^ i) >> 11) as f64 / (1u64 << 53) as f64 * harmonic).exp() as u64)
        .collect()
}

#[test]
fn on_skewed_requests_the_default_is_no_worse_than_lru() {
    let mut rates = HashMap::new();
    for p in POLICIES {
        let mut sim = Sim::new(p, ENTRIES, true);
        sim.pass(zipf(ENTRIES as u64 * 50, 200_000, 1));
        let rate = sim.pass(zipf(ENTRIES as u64 * 50, 200_000, 2));
        println!("zipf {p:?}: {rate:.3}");
        rates.insert(format!("{p:?}"), rate);
    }
    assert!(rates["ScanResistant"] >= rates["Lru"] && rates["Arc"] >= rates["Lru"], "{rates:?}");
}

#[test]
fn a_recency_bound_load_still_hits_through_the_window() {
    // The cache starts full of data that is no longer used. Each new key is then accessed exactly
    // three times, 20 keys apart.
    let mut sim = Sim::new(Policy::ScanResistant, ENTRIES, true);
    for e in 0..5 {
        sim.pass(0..ENTRIES as u64 + e);
    }
    let rate = sim.pass((0..60_000u64).map(|i| (1 << 32) + i / 3 - (i % 3) * 20 + 100));
    assert!(rate > 0.6, "{rate}");
}

#[test]
fn many_reads_of_one_entry_in_a_row_count_once() {
    let mut p = scan::ScanResistant::new(1 << 30);
    (0..1000).for_each(|id| p.insert(id, Candidate { hash: id, cost: 256 << 10, ..Candidate::default() }));
    assert!(p.hit(1), "a hit long after the insert should count");
    assert!(!(0..15).any(|_| p.hit(1)), "consecutive hits should count as one access");
    assert!((0..100).all(|i| p.hit(100 + i)));
    assert!(p.hit(1));
}

#[test]
fn a_candidate_can_spare_hot_residents_while_the_window_is_busy() {
    const RESIDENTS: u32 = 64;
    let mut p = scan::ScanResistant::new((2 * RESIDENTS * UNIT).into());
    let c = |n: u32| Candidate { hash: n, cost: UNIT, trial: true, spares_hot: true, ..Candidate::default() };
    (0..2 * RESIDENTS).for_each(|id| p.insert(id, c(id)));
    // A prefetched entry gets one hit from its first read, which does not make it hot.
    assert!((0..RESIDENTS).all(|id| p.hit(id)) && (0..RESIDENTS / 2).all(|id| p.hit(id)));
    let victims = Vec::from_iter(std::iter::from_fn(|| p.victim(c(1000), &mut |id| id < RESIDENTS)));
    assert_eq!(victims, Vec::from_iter(RESIDENTS / 2..RESIDENTS));
    assert!(p.victim(Candidate { spares_hot: false, ..c(1000) }, &mut |id| id == 0).is_some());
}

#[test]
fn victims_are_usable_and_never_chosen_twice() {
    for p in POLICIES {
        let mut policy = build(p, 1 << 20);
        let c = |n: u32| Candidate {
            hash: mix(n as u64) as u32,
            cost: UNIT,
            full: true,
            trial: n.is_multiple_of(2),
            warmed: n.is_multiple_of(5),
            ..Candidate::default()
        };
        for id in 0..200 {
            policy.insert(id, c(id));
        }
        (0..200).step_by(7).for_each(|id| policy.remove(id));
        let mut gone = std::collections::BTreeSet::new();
        while let Some(id) = policy.victim(c(1002), &mut |id| id % 3 == 0) {
            assert!(id % 3 == 0 && id % 7 != 0 && gone.insert(id), "{p:?}: {id}");
        }
        let expected = (0..200).filter(|id| id % 3 == 0 && id % 7 != 0).count();
        assert_eq!(gone.len(), expected, "{p:?}");
    }
}

#[test]
fn prefetches_replace_a_finished_job_but_no_data_that_is_in_use() {
    for trial in [true, false] {
        let old = 0..2400;
        let hot = 5000..5400;
        let none = &mut std::iter::empty();
        let [hits, fetches] =
            Sim::after(std::slice::from_ref(&old), trial).pass_with_prefetches(10_000..11_500, 0, none);
        assert!(hits > 0.85 && fetches <= 1.05, "a new job: {hits}, {fetches}");

        let mut sim = Sim::after(&[old, hot.clone()], trial);
        let readers = &mut (0..).flat_map(|epoch| shuffled(hot.clone(), epoch));
        let epochs = [0, 1, 2].map(|epoch| sim.pass_with_prefetches(10_000..18_000, epoch, readers));
        assert!(epochs.iter().all(|[_, fetches]| *fetches <= 1.05), "a dataset that is too large: {epochs:?}");
        assert!(epochs[2][1] <= 0.85, "it must keep a part cached: {epochs:?}");
        assert!(hot.clone().all(|key| sim.slot_of.contains_key(&key)), "a hot set has lost data");
    }
}

#[test]
fn a_burst_of_warmed_data_does_not_make_a_running_job_look_abandoned() {
    let running = dataset(1, 0.8);
    let mut sim = Sim::after(std::slice::from_ref(&running), false);
    sim.warm(dataset(2, 0.2), &mut std::iter::empty());
    sim.pass(dataset(3, 1.0).take(2));
    assert_eq!(sim.share(&running), 1.0);
}
