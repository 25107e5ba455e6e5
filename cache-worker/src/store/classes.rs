//! Tests how copies and shares divide the tiers.

use super::suite::*;
use super::tiering::{layouts, read_small};
use super::*;

fn cached(store: &Store, keys: std::ops::Range<u64>) -> usize {
    keys.filter(|n| store.contains(&key(*n))).count()
}

fn wait(store: &Store, seconds: u64) {
    store.tiers.clock.ahead_ms.fetch_add(seconds * 1000, Relaxed);
}

fn copy(terms: CopyTerms) -> InsertOptions {
    InsertOptions { copy: Some(terms), ..Default::default() }
}

fn labelled(label: u64) -> InsertOptions {
    InsertOptions { label, ..Default::default() }
}

#[test]
fn copies_take_only_spare_room_and_give_way_first() {
    let dir = TierKind::Disk.dir();
    for (layout, config) in layouts(dir.path()).into_iter().enumerate() {
        let store = open(config).expect("open");
        read_small(&store, 0..300, labelled(0));
        let repeated = copy(CopyTerms::repeated(store.now_s()));
        read_small(&store, 1000..1400, repeated);
        assert!(cached(&store, 1000..1150) == 150 && cached(&store, 1300..1400) == 0, "layout {layout}");
        read_small(&store, 2000..2400, copy(CopyTerms::HOT));
        assert_eq!((cached(&store, 0..300), cached(&store, 2300..2400)), (300, 100), "layout {layout}");

        store.take_copy_hits();
        [0, 2398, 2398].into_iter().for_each(|n| drop(store.get_copy(&key(n))));
        assert_eq!(store.take_copy_hits(), [key(2398)].into(), "layout {layout}");

        // A read for the owner shows that the copy may be the last one.
        store.get(&key(2399));
        wait(&store, 61);
        store.drop_cooled();
        assert_eq!(cached(&store, 2000..2400), 1, "layout {layout}");
        read_small(&store, 1000..1400, repeated);
        read_small(&store, 300..480, labelled(0));
        assert_eq!((cached(&store, 0..480), cached(&store, 2399..2400)), (480, 1), "layout {layout}");
    }
}

#[test]
fn a_reservation_outlasts_a_scan_until_it_is_idle() {
    let dir = TierKind::Disk.dir();
    for (layout, config) in layouts(dir.path()).into_iter().enumerate() {
        for reserve in [0.7, 0.0].into_iter().take(if layout == 0 { 2 } else { 1 }) {
            let store = open(config.clone()).expect("open");
            store.evict_all();
            read_small(&store, 0..340, labelled(7));
            store.set_shares(&[ShareTerms { name: "a".into(), labels: vec![7], reserve, limit: None }]);
            read_small(&store, 1000..2500, labelled(8));
            assert_eq!(cached(&store, 0..340) == 340, reserve > 0.0, "layout {layout}");
            wait(&store, 3601);
            read_small(&store, 3000..3500, labelled(8));
            assert_eq!(cached(&store, 0..340), 0, "layout {layout}");
        }
    }
}

#[test]
fn a_limit_holds_in_an_empty_cache_and_ends_with_its_share() {
    let dir = TierKind::Disk.dir();
    for (layout, config) in layouts(dir.path()).into_iter().enumerate() {
        let store = open(config).expect("open");
        let used = || store.stats().tiers.last().expect("a tier").share_bytes.clone();
        read_small(&store, 0..300, labelled(7));
        store.set_shares(&[ShareTerms { name: "a".into(), labels: vec![7], reserve: 0.0, limit: Some(0.25) }]);
        assert_eq!(used(), [("a".into(), 8 << 20)], "layout {layout}");
        let rates = [0; 3].map(|_| read_small(&store, 0..256, labelled(7)));
        assert!(used()[0].1 <= 8 << 20 && rates[2] > 0.4, "layout {layout}: {rates:?}");
        assert!(!store.has_space(&key(0), 7, 0) && store.has_space(&key(0), 8, 0));
        store.set_shares(&[]);
        (0..2).for_each(|_| _ = read_small(&store, 0..400, labelled(7)));
        assert_eq!((cached(&store, 0..400), used()), (400, vec![]), "layout {layout}");
    }
}
