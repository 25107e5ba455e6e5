//! Tests backing files in every kind of tier.

use super::suite::{TierKind, content, open, two_tiers, used};
use super::*;
use efc_common::block::{segment_range, segments};
use efc_common::checksum::granule_sums;
use efc_common::id::ContentId;
use efc_proto::data::Backing;
use std::fs::File;
use std::os::unix::fs::FileExt;

const SIZE: u64 = (9 << 20) + 777;

fn id(n: u64) -> ContentId {
    ContentId::of(&[b"whole", &n.to_le_bytes()])
}

fn cache(store: &Store, n: u64, options: impl Fn(u32) -> InsertOptions) {
    let all = content(n, SIZE as usize);
    for index in segments(0..SIZE) {
        let range = segment_range(SIZE, index);
        let data = all.slice(range.start as usize..range.end as usize);
        let key = SegmentKey { content: id(n), index };
        store.insert(key, std::slice::from_ref(&data), &granule_sums(&data), options(index));
    }
    store.flush();
}

fn warm(store: &Store, n: u64, label: u64) {
    cache(store, n, |_| InsertOptions { warmed: true, label, ..Default::default() });
}

fn assemble(store: &Store, n: u64) -> Result<()> {
    let mut assembly = store.assemble(id(n), SIZE, false)?.expect("a pending file");
    while !assembly.step()? {}
    Ok(())
}

/// Opens the backing file without `O_DIRECT`.
fn opened(store: &Store, n: u64) -> Option<File> {
    let (file, _) = store.open_backing(id(n), SIZE)?;
    rustix::fs::fcntl_setfl(&file, rustix::fs::OFlags::empty()).expect("flags");
    Some(file.into())
}

fn is_right(file: &File, n: u64) -> bool {
    let mut got = vec![0; SIZE as usize];
    file.read_exact_at(&mut got, 0).is_ok() && got == content(n, SIZE as usize)
}

/// Returns how many segments ordinary readers get, after checking their bytes.
fn cached(store: &Store, n: u64) -> usize {
    let all = content(n, SIZE as usize);
    let read = |index| store.peek(&SegmentKey { content: id(n), index }).and_then(|s| s.read(0..s.len()).ok());
    let check =
        |(index, got): (u32, Bytes)| assert!(all[segment_range(SIZE, index).start as usize..].starts_with(&got));
    segments(0..SIZE).filter_map(|index| Some((index, read(index)?))).map(check).count()
}

fn path_in(dir: &std::path::Path, n: u64) -> PathBuf {
    dir.join("files").join(efc_common::id::hex(&id(n).0))
}

#[test]
fn an_open_file_keeps_its_bytes_and_its_space_until_its_last_close() {
    for kind in [TierKind::Memfd, TierKind::Tmpfs, TierKind::Disk] {
        let dir = kind.dir();
        let store = open(kind.config(dir.path(), 24 << 20)).expect("open");
        assert_eq!(store.backing_state(id(0), SIZE), Backing::Incomplete);
        warm(&store, 0, 0);
        assemble(&store, 0).expect("assemble");
        assert!(used(&store) < SIZE + (1 << 20), "{kind:?}: the data is stored twice");
        let file = opened(&store, 0).expect("ready");
        store.notice_closed_files();
        (1..5).for_each(|n| warm(&store, n, 0));
        assert_eq!((cached(&store, 0), cached(&store, 4)), (37, 37), "{kind:?}");

        store.evict_all();
        store.notice_closed_files();
        assert!(cached(&store, 0) == 0 && !path_in(dir.path(), 0).exists() && used(&store) > SIZE, "{kind:?}");
        (1..5).for_each(|n| warm(&store, n, 0));
        assert!(cached(&store, 3) < 37 && cached(&store, 4) == 37 && used(&store) <= 24 << 20, "{kind:?}");
        assert!(is_right(&file, 0), "{kind:?}");

        drop(file);
        assemble(&store, 4).expect("assemble");
        drop(opened(&store, 4).expect("ready"));
        store.notice_closed_files();
        (5..8).for_each(|n| warm(&store, n, 0));
        assert_eq!([4, 6, 7].map(|n| cached(&store, n)), [0, 37, 37], "{kind:?}");
    }
}

#[test]
fn a_reader_of_one_segment_does_not_keep_new_data_out() {
    let dir = TierKind::Disk.dir();
    let store = open(TierKind::Disk.config(dir.path(), 24 << 20)).expect("open");
    warm(&store, 0, 0);
    assemble(&store, 0).expect("assemble");
    let _reader = store.peek(&SegmentKey { content: id(0), index: 20 }).expect("cached");
    (1..5).for_each(|n| warm(&store, n, 0));
    assert_eq!(cached(&store, 4), 37);
}

#[test]
fn a_warm_up_waits_for_the_space_that_readers_hold() {
    let dir = TierKind::Disk.dir();
    let store = open(TierKind::Disk.config(dir.path(), 20 << 20)).expect("open");
    (0..2).for_each(|n| warm(&store, n, 0));
    let readers = Vec::from_iter(segments(0..SIZE).map(|index| store.peek(&SegmentKey { content: id(0), index })));
    assert!(assemble(&store, 1).is_err_and(|e| e.context("reason") == Some("busy")));
    std::thread::spawn(move || {
        std::thread::sleep(std::time::Duration::from_millis(500));
        drop(readers);
    });
    let mut assembly = store.assemble(id(1), SIZE, true).expect("begin").expect("a pending file");
    while !assembly.step().expect("step") {}
    drop(assembly);
    assert!(is_right(&opened(&store, 1).expect("ready"), 1));
}

#[test]
fn an_open_file_counts_against_its_share() {
    let dir = TierKind::Disk.dir();
    let store = open(two_tiers(dir.path(), 8 << 20, 64 << 20)).expect("open");
    store.set_shares(&[ShareTerms { name: "a".into(), labels: vec![7], reserve: 0.0, limit: Some(0.25) }]);
    warm(&store, 0, 7);
    assemble(&store, 0).expect("assemble");
    assert_eq!(store.stats().tiers[0].segments, 0, "the memory tier has kept a second copy");
    let _file = opened(&store, 0).expect("ready");
    (1..4).for_each(|n| warm(&store, n, 7));
    let on_disk = &store.stats().tiers[1];
    assert!(on_disk.share_bytes[0].1 > 15 << 20 && on_disk.used_bytes < 17 << 20, "{on_disk:?}");
    assert_eq!(cached(&store, 0), 37);
}

#[test]
fn a_file_with_copies_gives_way_first_and_leaves_the_owned_segments() {
    let dir = TierKind::Disk.dir();
    let config = TierKind::Disk.config(dir.path(), 24 << 20);
    let store = open(config.clone()).expect("open");
    cache(&store, 0, |index| InsertOptions { copy: (index >= 16).then_some(CopyTerms::HOT), ..Default::default() });
    assemble(&store, 0).expect("assemble");
    drop(store);
    let store = open(config).expect("reopen");
    assemble(&store, 0).expect("verify");
    assert!(is_right(&opened(&store, 0).expect("ready"), 0));
    store.notice_closed_files();
    (1..3).for_each(|n| cache(&store, n, |_| InsertOptions::default()));
    assert_eq!([0, 1, 2].map(|n| cached(&store, n)), [16, 37, 37]);
}

#[test]
fn an_assembly_resumes_after_a_crash_within_a_block() {
    let dir = TierKind::Disk.dir();
    let config = TierKind::Disk.config(dir.path(), 24 << 20);
    let store = open(config.clone()).expect("open");
    warm(&store, 0, 0);
    assert!(!store.assemble(id(0), SIZE, false).expect("begin").expect("pending").step().expect("step"));
    drop(store);
    let file = File::options().write(true).open(path_in(dir.path(), 0)).expect("open");
    file.write_all_at(&[1; 5000], 4 << 20).expect("write");
    drop(file);
    let store = open(config).expect("reopen");
    assert!(cached(&store, 0) == 37 && opened(&store, 0).is_none());
    assemble(&store, 0).expect("resume");
    assert!(is_right(&opened(&store, 0).expect("ready"), 0));
}

#[test]
fn a_damaged_file_is_never_handed_out() {
    let damages: [fn(&File); 3] = [
        |file| file.write_all_at(b"wrong", 5 << 20).expect("write"),
        |file| slab::punch(file, 1 << 20, 1).expect("punch"),
        |file| file.set_len(SIZE - 1).expect("truncate"),
    ];
    for (damage, restarts) in damages.into_iter().flat_map(|damage| [(damage, false), (damage, true)]) {
        let dir = TierKind::Disk.dir();
        let config = TierKind::Disk.config(dir.path(), 24 << 20);
        let mut store = open(config.clone()).expect("open");
        warm(&store, 0, 0);
        assemble(&store, 0).expect("assemble");
        // An old kernel's ctime only moves with the timer's tick.
        std::thread::sleep(Duration::from_millis(20));
        let file = File::options().write(true).open(path_in(dir.path(), 0)).expect("open");
        damage(&file);
        if restarts {
            // A failing disk leaves the mtime alone, but never changes the length.
            let is_rot = file.metadata().expect("stat").len() == SIZE;
            is_rot.then(|| file.set_modified(UNIX_EPOCH).expect("set the mtime"));
            drop(store);
            store = open(config).expect("reopen");
            assert!(store.backing_state(id(0), SIZE) == Backing::Incomplete || assemble(&store, 0).is_err());
        }
        assert!(opened(&store, 0).is_none() && cached(&store, 0) == 0);
        assert!(file.metadata().and_then(|now| now.modified()).is_ok_and(|mtime| mtime != UNIX_EPOCH));
        drop(file);
        store.notice_closed_files();
        assert!(used(&store) < 1 << 20 && !path_in(dir.path(), 0).exists());
    }
}

#[test]
fn segments_move_between_disks_only_into_free_space() {
    let dir = TierKind::Disk.dir();
    let disks = |quota_bytes| ["a", "b"].map(|name| DiskTier { path: dir.path().join(name), quota_bytes }).into();
    let store = open(StoreConfig { disks: disks(8 << 20), ..Default::default() }).expect("open");
    warm(&store, 0, 0);
    assert_eq!(store.backing_state(id(0), SIZE), Backing::Unfit);
    drop(store);
    let store = open(StoreConfig { disks: disks(18 << 20), ..Default::default() }).expect("open");
    assemble(&store, 0).expect("assemble");
    cache(&store, 1, |_| InsertOptions { pinned: true, ..Default::default() });
    (2..9).for_each(|n| warm(&store, n, 0));
    assert_eq!(store.backing_state(id(1), SIZE), Backing::Pending);
    assert!(store.assemble(id(1), SIZE, false).expect("look").is_none());
    assert!(store.assemble(id(1), SIZE, true).expect("begin").is_some());
}
