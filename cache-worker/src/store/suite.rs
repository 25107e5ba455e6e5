//! Store tests that run against real files for every kind of tier: memfd, tmpfs, disk and encrypted
//! disk. The other store tests also use the helpers defined here.

use std::collections::HashMap;
use std::os::fd::AsRawFd;
use std::path::Path;

use efc_common::block::GRANULE_BYTES;
use efc_common::checksum::granule_sums;
use efc_common::id::ContentId;
use proptest::prelude::*;

use super::*;

/// The kind of tier under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TierKind {
    Memfd,
    Tmpfs,
    Disk,
    Encrypted,
}

pub(super) const TIER_KINDS: [TierKind; 4] = [TierKind::Memfd, TierKind::Tmpfs, TierKind::Disk, TierKind::Encrypted];

impl TierKind {
    /// Creates a temporary directory on the right file system for this kind.
    pub(super) fn dir(self) -> tempfile::TempDir {
        match self {
            TierKind::Tmpfs => tempfile::tempdir_in("/dev/shm").expect("tmpfs"),
            // Use the test binary's directory, because /tmp may be a tmpfs.
            _ => {
                let exe = std::env::current_exe().expect("own path");
                tempfile::tempdir_in(exe.parent().expect("a directory")).expect("disk")
            }
        }
    }

    pub(super) fn config(self, dir: &Path, quota_bytes: u64) -> StoreConfig {
        let path = dir.to_path_buf();
        match self {
            TierKind::Memfd => {
                StoreConfig { memory: Some(MemoryTier { quota_bytes, path: None }), ..Default::default() }
            }
            TierKind::Tmpfs => {
                StoreConfig { memory: Some(MemoryTier { quota_bytes, path: Some(path) }), ..Default::default() }
            }
            TierKind::Disk | TierKind::Encrypted => StoreConfig {
                disks: vec![DiskTier { path, quota_bytes }],
                encrypt: self == TierKind::Encrypted,
                ..Default::default()
            },
        }
    }
}

/// Returns a store with a memory tier and one disk, whose quotas are in bytes.
pub(super) fn two_tiers(dir: &Path, memory: u64, disk: u64) -> StoreConfig {
    let mut config = TierKind::Memfd.config(dir, memory);
    config.disks = TierKind::Disk.config(dir, disk).disks;
    config
}

/// Opens a store and sets the encryption secret for dataset 0, which stands for "no dataset".
pub(super) fn open(config: StoreConfig) -> Result<Arc<Store>> {
    let store = Store::open(config)?;
    assert_eq!(store.set_secrets(vec![(0, secret(0))]), store.encrypts());
    Ok(store)
}

pub(super) fn secret(n: u8) -> Secret {
    Secret::from_bytes(&[n; 32]).expect("a secret")
}

pub(super) fn key(n: u64) -> SegmentKey {
    SegmentKey { content: ContentId::of(&[&(n / 64).to_le_bytes()]), index: (n % 64) as u32 }
}

/// Returns the expected content for key `n`. Each byte depends on the key and its offset.
pub(super) fn content(n: u64, len: usize) -> Bytes {
    let mut x = n.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut out = Vec::with_capacity(len + 8);
    while out.len() < len {
        x ^= x << 13;
        x ^= x >> 7;
        x ^= x << 17;
        out.extend_from_slice(&x.to_le_bytes());
    }
    out.truncate(len);
    out.into()
}

/// Returns the length for key `n`. Lengths are a mix of small, unaligned and full segments.
pub(super) fn len_of(n: u64) -> usize {
    let n = n.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 40;
    match n % 4 {
        0 => 1 + n as usize % 5000,
        1 => 1 + n as usize % SEGMENT_BYTES as usize,
        _ => SEGMENT_BYTES as usize,
    }
}

pub(super) fn insert_with(store: &Store, n: u64, options: InsertOptions) -> Inserted {
    let bytes = content(n, len_of(n));
    // Split the data at an unaligned offset.
    let cut = bytes.len() / 3;
    store.insert(key(n), &[bytes.slice(..cut), bytes.slice(cut..)], &granule_sums(&bytes), options)
}

pub(super) fn insert(store: &Store, n: u64) -> Inserted {
    insert_with(store, n, InsertOptions::default())
}

pub(super) fn has_expected_content(segment: &Segment, n: u64) -> bool {
    let want = content(n, len_of(n));
    segment.key() == key(n) && segment.read(0..segment.len()).is_ok_and(|got| got == want)
}

pub(super) fn used(store: &Store) -> u64 {
    store.stats().tiers.iter().map(|t| t.used_bytes).sum()
}

/// Returns the disk space that the file system has allocated to the files in `dir`.
pub(super) fn occupied(dir: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    std::fs::read_dir(dir).expect("dir").map(|f| f.and_then(|f| f.metadata()).expect("file").blocks() * 512).sum()
}

#[test]
fn inserted_segments_can_be_read_back() {
    for place in TIER_KINDS {
        let dir = place.dir();
        let store = open(place.config(dir.path(), 64 << 20)).expect("open");
        assert!(store.get(&key(0)).is_none());
        for n in 0..50 {
            assert!(matches!(insert(&store, n), Inserted::Stored(s) if has_expected_content(&s, n)), "{place:?} {n}");
        }
        for n in 0..50 {
            let s = store.get(&key(n)).expect("stored");
            assert!(has_expected_content(&s, n) && s.sums() == granule_sums(&content(n, len_of(n))), "{place:?} {n}");
            let want = content(n, len_of(n));
            let g = GRANULE_BYTES as usize;
            for (from, to) in [(0, 1), (want.len() / 2, want.len()), (want.len().min(g) - 1, want.len().min(g + 1))] {
                assert_eq!(s.read(from as u32..to as u32).expect("read"), want[from..to], "{place:?} {n} {from}..{to}");
            }
            assert!(s.read(0..s.len() + 1).is_err_and(|e| e.is(Kind::Invalid)));
            assert_eq!(s.read(5.min(s.len())..5.min(s.len())).expect("empty"), Bytes::new());
            let (file, offset) = s.file();
            let mut raw = vec![0; want.len()];
            assert_eq!(rustix::io::pread(file, &mut raw[..], offset), Ok(want.len()));
            // One byte in 256 equals its ciphertext.
            if place != TierKind::Encrypted || want.len() >= 16 {
                let is_plain = raw == want;
                assert_eq!(is_plain, place != TierKind::Encrypted, "{place:?} {n}: must be plaintext unless encrypted");
            }
        }
        let stats = store.stats();
        assert_eq!((stats.tiers[0].segments, stats.hits, stats.misses), (50, 50, 1), "{place:?}");
        assert!(store.contains(&key(7)) && store.remove(&key(7)) && !store.remove(&key(7)) && !store.contains(&key(7)));
        assert!(matches!(
            store.insert(key(99), &[], &[], InsertOptions::default()),
            Inserted::Bypassed(BypassReason::Malformed)
        ));
        let long = content(1, SEGMENT_BYTES as usize + 1);
        let inserted =
            store.insert(key(99), std::slice::from_ref(&long), &granule_sums(&long), InsertOptions::default());
        assert!(matches!(inserted, Inserted::Bypassed(BypassReason::Malformed)));
    }
}

#[test]
fn small_entries_use_little_space_and_eviction_frees_it() {
    for place in [TierKind::Tmpfs, TierKind::Disk] {
        let dir = place.dir();
        let store = open(place.config(dir.path(), 16 << 20)).expect("open");
        let small = content(1, 100);
        for n in 0..1000 {
            let done =
                store.insert(key(n), std::slice::from_ref(&small), &granule_sums(&small), InsertOptions::default());
            assert!(matches!(done, Inserted::Stored(_)));
        }
        let stats = &store.stats().tiers[0];
        assert!(stats.used_bytes >= 1000 * 4096 && stats.used_bytes < 1000 * 4096 + 200_000, "{place:?} {stats:?}");
        sync(dir.path());
        assert!(occupied(dir.path()) <= stats.used_bytes + 65_536, "{place:?} {} {stats:?}", occupied(dir.path()));
        assert_eq!(store.evict_all(), 1000);
        assert!(used(&store) < 200_000, "{place:?} {}", used(&store));
        sync(dir.path());
        assert!(occupied(dir.path()) < 300_000, "{place:?} {}", occupied(dir.path()));
    }
}

/// Syncs all files in `dir`, which forces any delayed allocation.
fn sync(dir: &Path) {
    for f in std::fs::read_dir(dir).expect("dir") {
        std::fs::File::open(f.expect("entry").path()).and_then(|f| f.sync_all()).expect("sync");
    }
}

#[test]
fn entries_expire_after_their_ttl_unless_pinned() {
    for place in TIER_KINDS {
        let dir = place.dir();
        let store = open(place.config(dir.path(), 16 << 20)).expect("open");
        let for_a_minute = InsertOptions { ttl: Some(Duration::from_secs(60)), ..Default::default() };
        insert_with(&store, 1, for_a_minute);
        insert_with(&store, 2, InsertOptions { pinned: true, ..for_a_minute });
        insert_with(
            &store,
            3,
            InsertOptions { pinned: false, ttl: Some(Duration::from_secs(600)), ..Default::default() },
        );
        store.tiers.clock.ahead_ms.store(59_000, Relaxed);
        assert!((1..4).all(|n| store.get(&key(n)).is_some()), "{place:?}");
        store.tiers.clock.ahead_ms.store(61_000, Relaxed);
        let found: Vec<_> = (1..4).filter(|n| store.get(&key(*n)).is_some()).collect();
        assert_eq!(found, [2, 3], "{place:?}");
        assert!(matches!(insert(&store, 1), Inserted::Stored(s) if has_expected_content(&s, 1)), "{place:?}");
    }
}

#[test]
fn expired_entries_leave_although_nobody_reads_them() {
    for place in TIER_KINDS {
        let dir = place.dir();
        let store = open(place.config(dir.path(), 16 << 20)).expect("open");
        for (n, seconds) in [(1, Some(60)), (2, Some(60)), (3, Some(600)), (4, None)] {
            let ttl = seconds.map(Duration::from_secs);
            insert_with(&store, n, InsertOptions { ttl, pinned: n == 2, ..Default::default() });
        }
        let left_after = |seconds: u64| {
            store.tiers.clock.ahead_ms.store(seconds * 1000, Relaxed);
            store.drop_expired();
            Vec::from_iter((1..5).filter(|n| store.contains(&key(*n))))
        };
        assert_eq!(left_after(0), [1, 2, 3, 4], "{place:?}");
        assert_eq!(left_after(61), [2, 3, 4], "{place:?}");
        assert!(store.pin(&key(2), None));
        assert_eq!(left_after(62), [3, 4], "{place:?}");
        assert_eq!(left_after(601), [4], "{place:?}");
    }
}

#[test]
fn pinned_entries_stay_and_are_listed() {
    for place in TIER_KINDS {
        let dir = place.dir();
        let store = open(place.config(dir.path(), 8 << 20)).expect("open");
        for n in 0..8 {
            insert_with(&store, n, InsertOptions { pinned: n % 2 == 0, ..Default::default() });
        }
        assert!(
            store.pin(&key(1), Some(Default::default()))
                && store.pin(&key(0), None)
                && !store.pin(&key(60), Some(Default::default()))
        );
        for n in 64..400 {
            insert(&store, n);
        }
        let want = [1, 2, 4, 6];
        let pinned: Vec<_> =
            store.content_segments(key(0).content, 1 << 40).into_iter().filter(|s| s.pinned).map(|s| s.index).collect();
        assert_eq!(pinned, want, "{place:?}");
        store.evict_all();
        let left: Vec<_> =
            store.content_segments(key(0).content, 64 * SEGMENT_BYTES as u64).iter().map(|s| s.index).collect();
        assert_eq!(left, want, "{place:?}");
        assert!(want.iter().all(|n| has_expected_content(&store.get(&key(*n as u64)).expect("pinned"), *n as u64)));
        let bytes: u64 = want.iter().map(|n| table::cost(len_of(*n as u64) as u32)).sum();
        assert_eq!(store.stats().tiers[0].pinned_bytes, bytes, "{place:?}");
    }
}

#[test]
fn a_view_shows_the_current_content_of_a_reused_slot() {
    for place in [TierKind::Memfd, TierKind::Tmpfs] {
        let dir = place.dir();
        let store = open(place.config(dir.path(), 4 << 20)).expect("open");
        // About 35 MiB pass through the tier, so every slot is reused.
        for n in 0..200 {
            let Inserted::Stored(segment) = insert(&store, n) else { panic!("{place:?}: {n} was not stored") };
            let from = segment.len() / 3;
            let len = segment.len();
            let view = segment.view(from..len).expect("view");
            assert!(*view == content(n, len_of(n))[from as usize..], "{place:?} {n}");
            let is_mapped = matches!(view, std::borrow::Cow::Borrowed(_));
            assert_eq!(is_mapped, place == TierKind::Memfd && len == SEGMENT_BYTES, "{place:?} {n}");
        }
    }
}

#[test]
fn when_everything_is_pinned_or_held_inserts_are_bypassed() {
    for place in TIER_KINDS {
        let dir = place.dir();
        let store = open(place.config(dir.path(), 4 << 20)).expect("open");
        let whole: Vec<u64> = (0..200).filter(|n| len_of(*n) == SEGMENT_BYTES as usize).collect();
        let mut held = Vec::new();
        for n in &whole[..30] {
            if let Inserted::Stored(s) = insert(&store, *n) {
                held.push((*n, s));
            }
        }
        assert!(held.len() >= 12, "{place:?} {}", held.len());
        assert!(matches!(
            insert(&store, whole[40]),
            Inserted::Bypassed(BypassReason::Busy | BypassReason::NotAdmitted)
        ));
        assert!(used(&store) <= 4 << 20);
        assert!(held.iter().all(|(n, s)| has_expected_content(s, *n) && store.contains(&key(*n))), "{place:?}");
        held.clear();
        assert!(matches!(
            insert_with(&store, whole[41], InsertOptions { pinned: true, ..Default::default() }),
            Inserted::Stored(_)
        ));
        for n in &whole[50..90] {
            insert_with(&store, *n, InsertOptions { pinned: true, ..Default::default() });
        }
        assert!(matches!(insert(&store, whole[100]), Inserted::Bypassed(BypassReason::Busy)), "{place:?}");
    }
}

#[test]
fn evicted_segment_stays_readable_and_counted_until_its_guard_is_dropped() {
    for place in TIER_KINDS {
        let dir = place.dir();
        let store = open(place.config(dir.path(), 8 << 20)).expect("open");
        insert(&store, 3);
        let guard = store.get(&key(3)).expect("stored");
        let before = used(&store);
        assert!(store.remove(&key(3)) && store.get(&key(3)).is_none());
        assert_eq!(used(&store), before, "{place:?}: a removed segment must count as used while it is held");
        for n in 64..300 {
            insert(&store, n);
        }
        assert!(has_expected_content(&guard, 3), "{place:?}");
        let full = store.evict_all();
        assert!(full > 0 && used(&store) >= table::cost(guard.len()));
        drop(guard);
        assert!(used(&store) < before, "{place:?}");
    }
}

#[test]
fn bytes_in_flight_in_a_socket_survive_the_reuse_of_their_slot() {
    // Encrypted segments are never sent with `sendfile`.
    for place in TIER_KINDS.into_iter().filter(|place| *place != TierKind::Encrypted) {
        let dir = place.dir();
        let store = open(place.config(dir.path(), 4 << 20)).expect("open");
        let n = (0..).find(|n| len_of(*n) == SEGMENT_BYTES as usize).expect("a full-size segment");
        insert(&store, n);
        let (mut from, to) = std::os::unix::net::UnixStream::pair().expect("pair");
        rustix::net::sockopt::set_socket_send_buffer_size(&to, 4 << 20).expect("buffer");
        let sent = {
            let s = store.get(&key(n)).expect("stored");
            let (file, mut offset) = s.file();
            to.set_nonblocking(true).expect("nonblocking");
            rustix::fs::sendfile(&to, file, Some(&mut offset), s.len() as usize).expect("sendfile")
        };
        assert!(sent >= 65_536, "{sent}");
        store.evict_all();
        for n in 64..200 {
            insert(&store, n);
        }
        let mut got = vec![0; sent];
        std::io::Read::read_exact(&mut from, &mut got).expect("read");
        assert!(got == content(n, len_of(n))[..sent], "{place:?}: data queued in the socket changed");
    }
}

#[test]
fn concurrent_readers_and_writers_see_only_correct_data() {
    for place in TIER_KINDS {
        let dir = place.dir();
        let store = open(place.config(dir.path(), 8 << 20)).expect("open");
        let hits = AtomicU64::new(0);
        std::thread::scope(|scope| {
            for t in 0..4u64 {
                let store = &store;
                let hits = &hits;
                scope.spawn(move || {
                    let mut held = std::collections::VecDeque::new();
                    for i in 0..600u64 {
                        // The 100 keys total about 14 MiB, and the tier holds 8 MiB.
                        let n = (i * 7 + t * 13 + i * i % 5) % 100;
                        match store.get(&key(n)) {
                            Some(s) => {
                                hits.fetch_add(1, Relaxed);
                                held.push_back((n, s));
                            }
                            None => {
                                insert(store, n);
                            }
                        }
                        if i % 50 == 0 {
                            store.remove(&key((n + 1) % 100));
                        }
                        if held.len() > 5 {
                            let (n, s) = held.pop_front().expect("not empty");
                            assert!(has_expected_content(&s, n), "{place:?}: {n}");
                        }
                        if i % 100 == 0 {
                            assert!(used(store) <= 8 << 20, "{place:?}: over quota");
                        }
                    }
                });
            }
        });
        assert!(hits.load(Relaxed) > 100 && store.stats().corrupt == 0, "{place:?}");
        let entries = store.stats().tiers[0].segments;
        assert_eq!(store.evict_all(), entries);
        assert!(used(&store) < 200_000, "{place:?}: {} bytes leaked", used(&store));
    }
}

#[derive(Debug, Clone)]
enum StoreOp {
    Insert(u64, bool),
    Get(u64),
    Hold(u64),
    Release,
    Remove(u64),
    Pin(u64, bool),
    EvictAll,
    /// Sets the quota, in MiB.
    Resize(u64),
}

fn op() -> impl Strategy<Value = StoreOp> {
    let n = 0u64..60;
    prop_oneof![
        8 => (n.clone(), prop::bool::weighted(0.05)).prop_map(|(n, p)| StoreOp::Insert(n, p)),
        6 => n.clone().prop_map(StoreOp::Get),
        2 => n.clone().prop_map(StoreOp::Hold),
        2 => Just(StoreOp::Release),
        1 => n.clone().prop_map(StoreOp::Remove),
        1 => (n, any::<bool>()).prop_map(|(n, p)| StoreOp::Pin(n, p)),
        1 => (5u64..9).prop_map(StoreOp::Resize),
        1 => prop::bool::weighted(0.2).prop_map(|b| if b { StoreOp::EvictAll } else { StoreOp::Release }),
    ]
}

#[test]
fn tier_can_be_resized_while_in_use() {
    for place in TIER_KINDS {
        let dir = place.dir();
        let config = place.config(dir.path(), 16 << 20);
        let is_memory = config.memory.is_some();
        let store = open(config).expect("open");
        let resize = |bytes: u64| store.resize(is_memory.then_some(bytes), (!is_memory).then_some(bytes));
        let kept = || (0..200).filter(|n| store.get(&key(*n)).is_some_and(|s| has_expected_content(&s, *n))).count();
        (0..200).for_each(|n| drop(insert(&store, n)));
        let before = kept();
        resize(4 << 20).expect("smaller");
        assert!(used(&store) <= 4 << 20, "{place:?}: {}", used(&store));
        let small = kept();
        assert!(small > 0 && small < before / 2, "{place:?}: {small} of {before}");
        resize(64 << 20).expect("larger");
        (0..200).for_each(|n| drop(insert(&store, n)));
        assert_eq!(kept(), 200, "{place:?}");
        // Invalid requests change nothing.
        assert!(resize(1 << 20).is_err_and(|e| e.is(Kind::Invalid)));
        let other = store.resize((!is_memory).then_some(64 << 20), is_memory.then_some(64 << 20));
        assert!(other.is_err_and(|e| e.is(Kind::Invalid) && e.message().contains("has no")));
        assert_eq!((kept(), store.stats().tiers[0].capacity_bytes), (200, 64 << 20));
    }
}

/// Runs `ops` against a store and checks it against a model that tracks which keys may be present
/// and which must be.
fn check_against_model(place: TierKind, policy: Policy, ops: Vec<StoreOp>) -> std::result::Result<(), TestCaseError> {
    let mut quota: u64 = 5 << 20;
    let dir = place.dir();
    let config = StoreConfig { policy, ..place.config(dir.path(), quota) };
    let is_memory = config.memory.is_some();
    let store = open(config).expect("open");
    // The value is true for pinned keys, which must be present.
    let mut model: HashMap<u64, bool> = HashMap::new();
    let mut held: Vec<(u64, Segment)> = Vec::new();
    for op in ops {
        match op {
            StoreOp::Insert(n, pinned) => {
                match insert_with(&store, n, InsertOptions { pinned, ..Default::default() }) {
                    Inserted::Stored(s) => {
                        prop_assert!(has_expected_content(&s, n));
                        let was = store
                            .content_segments(key(n).content, 1 << 40)
                            .into_iter()
                            .find(|i| i.index == key(n).index);
                        model.insert(n, was.is_some_and(|i| i.pinned));
                        prop_assert!(!pinned || model[&n], "{n} should be pinned");
                    }
                    Inserted::Bypassed(_) => prop_assert!(model.get(&n) != Some(&true), "a pinned key was bypassed"),
                }
            }
            StoreOp::Get(n) | StoreOp::Hold(n) => match store.get(&key(n)) {
                Some(s) => {
                    prop_assert!(
                        model.contains_key(&n) && has_expected_content(&s, n),
                        "{n} is unexpectedly present or has the wrong content"
                    );
                    if matches!(op, StoreOp::Hold(_)) && held.len() < 4 {
                        held.push((n, s));
                    }
                }
                None => prop_assert!(model.remove(&n) != Some(true), "{n} was pinned and is gone"),
            },
            StoreOp::Release => {
                if let Some((n, s)) = held.pop() {
                    prop_assert!(has_expected_content(&s, n), "held bytes of {n} changed");
                }
            }
            StoreOp::Remove(n) => {
                store.remove(&key(n));
                model.remove(&n);
            }
            StoreOp::Pin(n, pinned) => {
                if store.pin(&key(n), pinned.then(Default::default)) {
                    prop_assert!(model.insert(n, pinned).is_some());
                } else {
                    prop_assert!(model.remove(&n) != Some(true));
                }
            }
            StoreOp::EvictAll => {
                store.evict_all();
                model.retain(|_, pinned| *pinned);
            }
            StoreOp::Resize(mib) => {
                quota = mib << 20;
                // Held segments cannot be freed, so they could exceed the new quota.
                held.clear();
                store.resize(is_memory.then_some(quota), (!is_memory).then_some(quota)).expect("resize");
                prop_assert_eq!(store.stats().tiers[0].capacity_bytes, quota);
            }
        }
        // Pinned entries survive shrinking, even if they exceed the quota.
        let most = quota.max(store.stats().tiers[0].pinned_bytes + (1 << 20));
        prop_assert!(used(&store) <= most, "over quota: {}", used(&store));
    }
    prop_assert!(held.iter().all(|(n, s)| has_expected_content(s, *n)));
    prop_assert!(
        model
            .iter()
            .filter(|(_, p)| **p)
            .all(|(n, _)| store.get(&key(*n)).is_some_and(|s| has_expected_content(&s, *n)))
    );
    prop_assert_eq!(store.stats().corrupt, 0);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn a_store_agrees_with_a_naive_model(
        place in prop::sample::select(&TIER_KINDS[..]),
        policy in prop::sample::select(vec![Policy::ScanResistant, Policy::Arc, Policy::Lru]),
        ops in prop::collection::vec(op(), 1..200)
    ) {
        check_against_model(place, policy, ops)?;
    }
}

/// For each policy, repeatedly reads a dataset four times the size of the quota through a real
/// store.
#[test]
fn an_epoch_scan_over_four_times_the_quota_keeps_its_hit_rate() {
    println!("hit rate in passes 3 to 6; the data is 4 times the quota, in 4 KiB segments (best possible: 0.25)");
    for policy in [Policy::ScanResistant, Policy::Arc, Policy::Lru] {
        let dir = TierKind::Memfd.dir();
        let store = open(StoreConfig { policy, ..TierKind::Memfd.config(dir.path(), 8 << 20) }).expect("open");
        let bytes = content(1, 4096);
        let sums = granule_sums(&bytes);
        let mut before = 0;
        for pass in 0..6 {
            if pass == 2 {
                before = store.stats().hits;
            }
            for n in 0..8192 {
                if store.get(&key(n)).is_none() {
                    store.insert(key(n), std::slice::from_ref(&bytes), &sums, InsertOptions::default());
                }
            }
        }
        let rate = (store.stats().hits - before) as f64 / (4.0 * 8192.0);
        println!("{:<16} {rate:.3}", format!("{policy:?}"));
        match policy {
            Policy::ScanResistant => assert!(rate >= 0.8 * 0.25, "{rate}"),
            Policy::Lru => assert!(rate < 0.05, "{rate}"),
            Policy::Arc => {}
        }
    }
}

#[test]
fn failing_disk_is_bypassed_and_then_ejected() {
    let dir = TierKind::Disk.dir();
    let store = open(TierKind::Disk.config(dir.path(), 16 << 20)).expect("open");
    insert(&store, 1);
    let held = store.get(&key(1)).expect("stored");
    // Redirect the store's descriptor, so that writes fail and reads return nothing.
    let null = std::fs::File::open("/dev/null").expect("null");
    let fd = held.file().0.as_raw_fd();
    // SAFETY: Both descriptors are open. `dup2` replaces `fd` atomically, so the store still owns a
    // valid descriptor.
    assert_eq!(unsafe { libc::dup2(null.as_raw_fd(), fd) }, fd);
    let reasons: Vec<_> = (10..30)
        .map(|n| match insert(&store, n) {
            Inserted::Bypassed(reason) => reason,
            Inserted::Stored(_) => panic!("stored on a broken disk"),
        })
        .collect();
    assert_eq!(reasons[0], BypassReason::IoError);
    assert_eq!(reasons[19], BypassReason::Ejected);
    assert!(store.stats().tiers[0].ejected && store.get(&key(1)).is_none() && store.stats().bypassed == 20);
    assert!(held.read(0..held.len()).is_err());
}
