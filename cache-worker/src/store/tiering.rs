//! Tests how segments move between the memory and disk tiers, and how much memory the store's
//! metadata uses.

use super::slab::SlabSpec;
use super::suite::*;
use super::*;

fn tier_of(store: &Store, n: u64) -> Option<Tier> {
    store.get(&key(n)).map(|s| {
        assert!(has_expected_content(&s, n), "{n}");
        s.tier()
    })
}

#[test]
fn segments_in_memory_are_copied_to_disk_and_survive_a_restart() {
    let dir = TierKind::Disk.dir();
    let store = open(two_tiers(dir.path(), 16 << 20, 128 << 20)).expect("open");
    for n in 0..200 {
        insert(&store, n);
        // Let the writer keep up, as it would with an origin that is slower than the disk.
        if n % 4 == 3 {
            store.flush();
        }
    }
    store.flush();
    let stats = store.stats();
    assert_eq!((stats.tiers[1].segments, stats.bypassed), (200, 0), "{stats:?}");
    assert!(stats.tiers.iter().all(|t| t.used_bytes <= t.capacity_bytes));
    assert!((0..200).all(|n| tier_of(&store, n).is_some()));
    drop(store);
    let store = open(two_tiers(dir.path(), 16 << 20, 128 << 20)).expect("reopen");
    assert!((0..200).all(|n| tier_of(&store, n) == Some(Tier::Disk(0))));
}

#[test]
fn slow_disk_writer_loses_nothing_and_memory_stays_within_quota() {
    let dir = TierKind::Disk.dir();
    let config = two_tiers(dir.path(), 8 << 20, 256 << 20);
    let store = open(config.clone()).expect("open");
    // Push about 70 MiB through 8 MiB of memory at full speed.
    for n in 0..400 {
        assert!(matches!(insert(&store, n), Inserted::Stored(s) if has_expected_content(&s, n)), "{n}");
        assert!(store.stats().tiers[0].used_bytes <= 8 << 20);
    }
    store.flush();
    assert_eq!(store.stats().bypassed, 0, "{:?}", store.stats());
    drop(store);
    let store = open(config).expect("reopen");
    assert_eq!((0..400).filter(|n| tier_of(&store, *n) != Some(Tier::Disk(0))).count(), 0);
}

#[test]
fn burst_that_fits_in_memory_eventually_reaches_the_disk() {
    let dir = TierKind::Disk.dir();
    let store = open(two_tiers(dir.path(), 32 << 20, 64 << 20)).expect("open");
    (0..110).for_each(|n| assert!(matches!(insert(&store, n), Inserted::Stored(_))));
    store.flush();
    let stats = store.stats();
    assert_eq!((stats.tiers[0].segments, stats.tiers[1].segments, stats.bypassed), (110, 110, 0), "{stats:?}");
}

#[test]
fn delayed_copies_reach_the_disk_without_a_flush() {
    let dir = TierKind::Disk.dir();
    let store = open(two_tiers(dir.path(), 256 << 20, 128 << 20)).expect("open");
    (0..300).for_each(|n| assert!(matches!(insert(&store, n), Inserted::Stored(_))));
    let deadline = Instant::now() + Duration::from_secs(60);
    while store.stats().tiers[1].segments < 300 {
        assert!(Instant::now() < deadline, "{:?}", store.stats());
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn delayed_copies_count_against_the_space_for_prefetching() {
    let dir = TierKind::Disk.dir();
    let store = open(two_tiers(dir.path(), 256 << 20, 32 << 20)).expect("open");
    let mut stored = 0;
    while store.has_space(&key(stored), 0, 0) {
        insert(&store, stored);
        stored += 1;
    }
    store.flush();
    let stats = store.stats();
    assert_eq!((stats.tiers[1].segments, stats.evictions), (stored, 0), "{stats:?}");
}

#[test]
fn memory_holds_as_much_with_a_disk_as_without_one() {
    let dir = TierKind::Disk.dir();
    let free = |config| open(config).expect("open").tiers.memory.as_ref().expect("memory").space().free_bytes;
    assert_eq!(free(two_tiers(dir.path(), 32 << 20, 64 << 20)), free(TierKind::Memfd.config(dir.path(), 32 << 20)));
}

#[test]
fn a_recovered_memory_tier_is_copied_to_disk_and_takes_new_segments() {
    for kind in [TierKind::Disk, TierKind::Encrypted] {
        let shm = TierKind::Tmpfs.dir();
        let dir = kind.dir();
        let memory = TierKind::Tmpfs.config(shm.path(), 8 << 20).memory;
        let config = StoreConfig { memory, ..kind.config(dir.path(), 64 << 20) };
        let store = open(StoreConfig { disks: Vec::new(), ..config.clone() }).expect("open");
        (0..100).for_each(|n| _ = insert(&store, n));
        let kept = store.stats().tiers[0].segments;
        drop(store);
        let store = open(config).expect("reopen");
        store.flush();
        assert_eq!((store.stats().tiers[1].segments, store.stats().bypassed), (kept, 0), "{kind:?}");
        for n in 100..120 {
            assert!(matches!(insert(&store, n), Inserted::Stored(s) if s.tier() == Tier::Memory), "{kind:?}: {n}");
            store.flush();
        }
    }
}

#[test]
fn disk_entry_is_promoted_on_its_second_hit() {
    let dir = TierKind::Disk.dir();
    let config = two_tiers(dir.path(), 16 << 20, 64 << 20);
    let store = open(config.clone()).expect("open");
    insert(&store, 1);
    insert(&store, 2);
    store.flush();
    drop(store);
    let store = open(config).expect("reopen");
    let on_disk = Some(Tier::Disk(0));
    assert_eq!((tier_of(&store, 1), tier_of(&store, 2)), (on_disk, on_disk));
    store.flush();
    assert_eq!(tier_of(&store, 1), on_disk, "one hit is not enough");
    store.flush();
    assert_eq!(tier_of(&store, 1), Some(Tier::Memory));
    assert!(store.get(&key(1)).expect("promoted").sendable());
    assert!(store.remove(&key(1)) && tier_of(&store, 1).is_none(), "the key should be removed from both tiers");
}

#[test]
fn a_scan_over_the_disk_does_not_churn_memory() {
    let dir = TierKind::Disk.dir();
    let store = open(two_tiers(dir.path(), 8 << 20, 128 << 20)).expect("open");
    let bytes = content(1, 16 << 10);
    let sums = efc_common::checksum::granule_sums(&bytes);
    let pass = || {
        let mut memory_hits = 0;
        for n in 0..2048 {
            match store.get(&key(n)) {
                Some(s) => memory_hits += (s.tier() == Tier::Memory) as u32,
                None => {
                    store.insert(key(n), std::slice::from_ref(&bytes), &sums, InsertOptions::default());
                }
            }
            if n % 32 == 0 {
                store.flush();
            }
        }
        memory_hits as f64 / 2048.0
    };
    (0..3).for_each(|_| {
        pass();
    });
    let before = store.stats().evictions;
    // Each pass reads 32 MiB, and memory holds about 8 MiB of that.
    let rates: Vec<f64> = (0..4).map(|_| pass()).collect();
    let moved = store.stats().evictions - before;
    assert!(rates.iter().all(|r| *r >= 0.8 * 8.0 / 32.0), "{rates:?}");
    assert!(moved < 4 * 2048 / 10, "{moved} entries moved in 4 passes");
}

/// Opens a store and reads the segments `0..100` repeatedly.
fn with_hot_segments(config: StoreConfig) -> Arc<Store> {
    let store = open(config).expect("open");
    (0..120).for_each(|n| _ = insert(&store, n));
    store.flush();
    (0..5).for_each(|_| (0..100).for_each(|n| _ = store.get(&key(n))));
    store
}

#[test]
fn a_scan_that_outruns_the_disk_writer_leaves_hot_data_in_memory() {
    let dir = TierKind::Disk.dir();
    let store = with_hot_segments(two_tiers(dir.path(), 32 << 20, 256 << 20));
    store.writer.stop();
    (1000..1400).for_each(|n| assert!(matches!(insert(&store, n), Inserted::Stored(_)), "{n}"));
    assert_eq!((0..100).filter(|n| tier_of(&store, *n) != Some(Tier::Memory)).count(), 0);
}

#[test]
fn a_stalled_reader_does_not_keep_new_data_out_of_a_hot_cache() {
    let dir = TierKind::Memfd.dir();
    let store = with_hot_segments(TierKind::Memfd.config(dir.path(), 32 << 20));
    let guards = Vec::from_iter((1000..1130).map(|n| insert(&store, n)));
    assert!(guards.iter().all(|inserted| matches!(inserted, Inserted::Stored(_))));
    assert!((0..100).any(|n| !store.contains(&key(n))), "the new segments should have needed the space");
}

#[test]
fn full_disk_rejects_segments_that_it_would_soon_evict() {
    let dir = TierKind::Disk.dir();
    let store = open(TierKind::Disk.config(dir.path(), 8 << 20)).expect("open");
    let whole: Vec<u64> = (0..2000).filter(|n| len_of(*n) == SEGMENT_BYTES as usize).take(120).collect();
    let mut before = 0;
    for pass in 0..4 {
        // The first pass looks like a new job, and replaces its own start.
        if pass == 1 {
            before = store.stats().evictions;
        }
        for n in &whole {
            if store.get(&key(*n)).is_none() {
                insert(&store, *n);
            }
        }
    }
    let stats = store.stats();
    assert!(stats.evictions - before < 20, "{} segments were written only to be evicted", stats.evictions - before);
    assert!(stats.bypassed > 200, "{stats:?}");
}

/// Returns configurations of the same capacity: memory only, disk only, and memory above a disk.
pub(super) fn layouts(dir: &std::path::Path) -> [StoreConfig; 3] {
    let [alone, below] = ["alone", "below"].map(|name| dir.join(name));
    [
        TierKind::Memfd.config(dir, 32 << 20),
        TierKind::Disk.config(&alone, 32 << 20),
        two_tiers(&below, 4 << 20, 32 << 20),
    ]
}

/// Reads `keys` as segments of 64 KiB, of which the layouts hold about 500. Returns the hit rate.
pub(super) fn read_small(store: &Store, keys: impl IntoIterator<Item = u64>, options: InsertOptions) -> f64 {
    let bytes = content(1, 64 << 10);
    let sums = efc_common::checksum::granule_sums(&bytes);
    let hits = Vec::from_iter(keys.into_iter().map(|n| {
        let is_hit = store.get(&key(n)).is_some();
        if !is_hit {
            store.insert(key(n), std::slice::from_ref(&bytes), &sums, options);
        }
        store.flush();
        is_hit
    }));
    hits.iter().filter(|hit| **hit).count() as f64 / hits.len() as f64
}

#[test]
fn a_finished_job_gives_way_and_a_scan_spares_the_next_one_in_every_layout() {
    let dir = TierKind::Disk.dir();
    for (layout, config) in layouts(dir.path()).into_iter().enumerate() {
        let store = open(config).expect("open");
        let plain = InsertOptions::default();
        (0..3).for_each(|_| _ = read_small(&store, 0..560, plain));
        let rates = [0; 3].map(|_| read_small(&store, 1000..1250, plain));
        assert!(rates[1] >= 0.9, "layout {layout}: {rates:?}");
        let beside = |n: u64| [Some(2000 + n), n.is_multiple_of(10).then_some(1000 + n * 37 / 10 % 250)];
        read_small(&store, (0..1500).flat_map(beside).flatten(), plain);
        let kept = (1000..1250).filter(|n| store.contains(&key(*n))).count();
        assert!(kept >= 225, "layout {layout}: {kept} of 250 segments outlasted the scan");

        read_small(&store, 5000..5350, InsertOptions { warmed: true, ..plain });
        assert!((5000..5350).all(|n| store.contains(&key(n))), "layout {layout}: a warm-up must be admitted");
    }
}

#[test]
fn labels_select_segments_in_every_tier_and_survive_a_restart() {
    let dir = TierKind::Disk.dir();
    let config = two_tiers(dir.path(), 16 << 20, 64 << 20);
    let mut store = open(config.clone()).expect("open");
    for n in 0..30 {
        insert_with(&store, n, InsertOptions { label: n % 3, pinned: n < 6, ..Default::default() });
    }
    for label in [2, 1] {
        store.remove_labelled(&[label].into());
        store.flush();
        assert!((0..30).all(|n| store.contains(&key(n)) == (n % 3 < label)), "{label}");
        drop(store);
        store = open(config.clone()).expect("reopen");
    }
}

#[test]
fn removed_keys_do_not_come_back_from_the_writer() {
    let dir = TierKind::Disk.dir();
    let store = open(two_tiers(dir.path(), 32 << 20, 64 << 20)).expect("open");
    for round in 0..20 {
        for n in 0..8 {
            insert(&store, n);
        }
        if round % 2 == 0 {
            (0..8).for_each(|n| assert!(store.remove(&key(n))));
        } else {
            store.evict_all();
        }
        store.flush();
        assert!((0..8).all(|n| !store.contains(&key(n))), "round {round}");
    }
    store.stats();
    assert!(used(&store) < 300_000, "{}", used(&store));
}

#[test]
fn pinned_segments_are_stored_on_disk_if_available() {
    let dir = TierKind::Disk.dir();
    let store = open(two_tiers(dir.path(), 4 << 20, 64 << 20)).expect("open");
    for n in 0..60 {
        assert!(
            matches!(insert_with(&store, n, InsertOptions { pinned: true, ..Default::default() }), Inserted::Stored(_)),
            "{n}"
        );
    }
    insert(&store, 100);
    store.flush();
    assert!(store.pin(&key(100), Some(Default::default())) && store.pin(&key(3), None));
    store.evict_all();
    let left: Vec<u64> = (0..128).filter(|n| tier_of(&store, *n).is_some()).collect();
    assert_eq!(left, (0..60).filter(|n| *n != 3).chain([100]).collect::<Vec<_>>());
    assert_eq!(store.stats().tiers[0].pinned_bytes, 0);
}

#[test]
fn keys_spread_over_disks_by_quota_and_a_failed_disk_loses_only_its_own() {
    let a = TierKind::Disk.dir();
    let b = TierKind::Disk.dir();
    let mut config = TierKind::Disk.config(a.path(), 64 << 20);
    config.disks.extend(TierKind::Disk.config(b.path(), 32 << 20).disks);
    let store = open(config.clone()).expect("open");
    for n in 0..200 {
        insert(&store, n);
    }
    let parts: Vec<u64> = store.stats().tiers.iter().map(|t| t.segments).collect();
    assert!(parts[0] + parts[1] == 200 && (110..160).contains(&parts[0]), "{parts:?}");
    drop(store);
    // Break the second disk by replacing its index with a symlink loop.
    std::fs::remove_file(b.path().join("index")).expect("remove");
    std::os::unix::fs::symlink("index", b.path().join("index")).expect("a link to itself");
    let store = open(config).expect("open despite the broken disk");
    let stats = store.stats();
    assert!(!stats.tiers[0].ejected && stats.tiers[1].ejected && stats.tiers[0].segments == parts[0], "{stats:?}");
    for n in 0..200 {
        assert!(store.get(&key(n)).is_some() || matches!(insert(&store, n), Inserted::Stored(_)), "{n}");
    }
}

#[test]
fn table_uses_at_most_340_bytes_per_segment() {
    for count in [10_000u32, 100_000, 230_000, 300_000] {
        let spec = SlabSpec {
            tier: Tier::Memory,
            name: "memory".into(),
            quota: 1 << 40,
            policy: Policy::ScanResistant,
            folios: None,
            data: tempfile::tempfile().expect("file"),
            index: None,
            encryption: None,
            share: None,
            backing_dir: None,
            clock: Arc::new(Clock::new()),
            counters: Arc::new(Counters::new()),
        };
        let slab = Slab::new(spec);
        let record = |n: u32| index::IndexRecord {
            key: key(n as u64),
            len: SEGMENT_BYTES,
            pinned: false,
            pin_tag: 0,
            encrypted: false,
            is_copy: false,
            is_backed: false,
            is_public: false,
            secret: 0,
            label: 0,
            generation: n as u64,
            expires_ms: 0,
            sums: [n; 16],
        };
        let records: Vec<_> = (0..count).map(|n| (n, record(n))).collect();
        slab.adopt(&records, count, Default::default());
        let each = slab.memory_bytes() as f64 / count as f64;
        println!("{count} segments: {each:.0} bytes of table, policy and checksums each");
        assert!(each <= 340.0, "{each}");
    }
}
