//! Tests that a tier recovers after a clean exit, `kill -9` or file corruption, and that it copes
//! with a full file system or missing files.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::suite::*;
use super::*;

const PERSISTENT_KINDS: [TierKind; 3] = [TierKind::Tmpfs, TierKind::Disk, TierKind::Encrypted];

/// Returns the keys for which the store serves the correct content.
fn served(store: &Store, keys: std::ops::Range<u64>) -> Vec<u64> {
    keys.filter(|n| store.get(&key(*n)).is_some_and(|s| has_expected_content(&s, *n))).collect()
}

fn open_file(dir: &Path, name: &str) -> std::fs::File {
    std::fs::OpenOptions::new().read(true).write(true).open(dir.join(name)).expect(name)
}

#[test]
fn restart_keeps_segments_pins_and_expiry_times() {
    for place in PERSISTENT_KINDS {
        let dir = place.dir();
        let config = place.config(dir.path(), 64 << 20);
        let store = open(config.clone()).expect("open");
        for n in 0..300 {
            let ttl = Some(Duration::from_secs(600));
            insert_with(&store, n, InsertOptions { pinned: n == 5, ttl, ..Default::default() });
        }
        store.pin(&key(6), Some(Default::default()));
        insert_with(
            &store,
            300,
            InsertOptions { pinned: false, ttl: Some(Duration::from_nanos(1)), ..Default::default() },
        );
        let before = served(&store, 0..300);
        let stats = store.stats().tiers[0].clone();
        drop(store);
        let store = open(config).expect("reopen");
        let after = store.stats().tiers[0].clone();
        assert!(!store.get(&key(5)).expect("found").sendable(), "an unverified segment must not be sendable");
        assert_eq!(served(&store, 0..300), before, "{place:?}");
        assert!(
            before.len() as u64 >= 297 && store.get(&key(5)).expect("found").sendable() == (place == TierKind::Tmpfs)
        );
        assert!(store.get(&key(300)).is_none(), "{place:?}: the segment should have expired");
        assert_eq!(after.pinned_bytes, stats.pinned_bytes);
        assert!(after.used_bytes <= stats.used_bytes && store.stats().corrupt == 0, "{place:?}");
    }
}

#[test]
fn reopening_with_a_smaller_quota_keeps_new_and_pinned_segments() {
    for place in PERSISTENT_KINDS {
        let dir = place.dir();
        let store = open(place.config(dir.path(), 64 << 20)).expect("open");
        for n in 0..200 {
            insert_with(&store, n, InsertOptions { pinned: n == 0, ..Default::default() });
        }
        drop(store);
        let store = open(place.config(dir.path(), 8 << 20)).expect("reopen");
        let left = served(&store, 0..200);
        assert!(
            left.len() > 10 && left.contains(&0) && left.contains(&199) && !left.contains(&1),
            "{place:?} {left:?}"
        );
        assert!(used(&store) <= 8 << 20);
        store.evict_all();
        assert!(matches!(insert(&store, 500), Inserted::Stored(s) if has_expected_content(&s, 500)));
    }
}

#[test]
fn damaged_index_records_are_dropped_and_counted_and_the_rest_is_served() {
    for place in PERSISTENT_KINDS {
        let dir = place.dir();
        let store = open(place.config(dir.path(), 64 << 20)).expect("open");
        for n in 0..100 {
            insert(&store, n);
        }
        let before = served(&store, 0..100).len();
        assert_eq!(before, 100);
        drop(store);
        let index = open_file(dir.path(), "index");
        for (slot, at) in [(3u64, 0u64), (10, 9), (20, 70), (30, 127)] {
            let mut b = [0];
            index.read_exact_at(&mut b, 4096 + slot * 128 + at).expect("read");
            index.write_all_at(&[b[0] ^ 0x40], 4096 + slot * 128 + at).expect("write");
        }
        // Simulate a torn record, and a record written to the wrong slot.
        index.write_all_at(&[0; 64], 4096 + 40 * 128).expect("write");
        let mut moved = [0; 128];
        index.read_exact_at(&mut moved, 4096 + 50 * 128).expect("read");
        index.write_all_at(&moved, 4096 + 60 * 128).expect("write");
        drop(index);
        let store = open(place.config(dir.path(), 64 << 20)).expect("reopen");
        assert_eq!(store.stats().corrupt, 6, "{place:?}");
        let left = served(&store, 0..100);
        assert_eq!(left.len(), 94, "{place:?}");
        for n in (0..100).filter(|n| !left.contains(n)) {
            assert!(store.get(&key(n)).is_none(), "{place:?}: segment {n} has the wrong content");
            assert!(matches!(insert(&store, n), Inserted::Stored(s) if has_expected_content(&s, n)));
        }
        drop(store);
        // Replace the whole index with garbage.
        std::fs::write(dir.path().join("index"), content(1, 100_000)).expect("write");
        let store = open(place.config(dir.path(), 64 << 20)).expect("reopen");
        assert!(served(&store, 0..100).is_empty() && occupied(dir.path()) < 65_536, "{place:?}");
        assert!(matches!(insert(&store, 1), Inserted::Stored(s) if has_expected_content(&s, 1)));
    }
}

#[test]
fn damaged_data_is_dropped_and_counted_and_the_rest_is_served() {
    for place in TIER_KINDS {
        let dir = place.dir();
        let store = open(place.config(dir.path(), 64 << 20)).expect("open");
        for n in 0..100 {
            insert(&store, n);
        }
        for n in [7, 50, 99] {
            let s = store.get(&key(n)).expect("stored");
            let (file, offset) = s.file();
            let mut last = [0];
            let at = offset + s.len() as u64 - 1;
            rustix::io::pread(file, &mut last, at).expect("read");
            rustix::io::pwrite(file, &[last[0] ^ 1], at).expect("damage");
        }
        for n in 0..100 {
            let s = store.get(&key(n)).expect("the corruption should go unnoticed until a read");
            match s.read(s.len() - 1..s.len()) {
                Ok(_) => assert!(![7, 50, 99].contains(&n)),
                Err(e) => assert!([7, 50, 99].contains(&n) && e.is(Kind::Corrupt), "{place:?} {n} {e}"),
            }
        }
        assert_eq!(store.stats().corrupt, 3, "{place:?}");
        assert_eq!(served(&store, 0..100).len(), 97, "{place:?}");
        assert!(store.get(&key(7)).is_none());
        assert!(matches!(insert(&store, 7), Inserted::Stored(s) if has_expected_content(&s, 7)));
    }
}

#[test]
fn recovery_discards_segments_of_a_truncated_or_missing_data_file() {
    for place in PERSISTENT_KINDS {
        let dir = place.dir();
        let store = open(place.config(dir.path(), 64 << 20)).expect("open");
        for n in 0..40 {
            insert(&store, n);
        }
        drop(store);
        open_file(dir.path(), "data").set_len(20 * SEGMENT_BYTES as u64).expect("truncate");
        let store = open(place.config(dir.path(), 64 << 20)).expect("reopen");
        assert_eq!(served(&store, 0..40).len(), 20, "{place:?}");
        drop(store);
        std::fs::remove_file(dir.path().join("data")).expect("remove the data file");
        let store = open(place.config(dir.path(), 64 << 20)).expect("reopen");
        assert!(served(&store, 0..40).is_empty(), "{place:?}");
    }
}

/// Kills the child process on drop, so that a failing test does not leak it.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // These calls only fail if the child has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

const CHILD_DIR: &str = "EFC_TEST_STORE_DIR";
const CHILD_QUOTA: u64 = 24 << 20;

/// Runs in the child process until it is killed. Cycles through 300 keys in a tier that holds about
/// 160, and prints its progress.
fn insert_forever(dir: &Path) {
    let store = open(TierKind::Disk.config(dir, CHILD_QUOTA)).expect("open the store in the child");
    for n in (0..300).cycle() {
        if n % 17 == 0 {
            store.remove(&key(n / 2));
        }
        insert(&store, n);
        println!("\ninserted {n}");
    }
}

#[test]
fn kill_9_in_mid_insert_leaves_a_cache_that_opens_and_is_right() {
    if let Some(dir) = std::env::var_os(CHILD_DIR) {
        return insert_forever(Path::new(&dir));
    }
    let dir = TierKind::Disk.dir();
    for round in 0..6 {
        let name = "store::restart::kill_9_in_mid_insert_leaves_a_cache_that_opens_and_is_right";
        let child = Command::new(std::env::current_exe().expect("own path"))
            .args(["--exact", name, "--nocapture"])
            .env(CHILD_DIR, dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .expect("child");
        let mut child = KillOnDrop(child);
        let out = BufReader::new(child.0.stdout.take().expect("stdout"));
        let lines = out.lines().map_while(std::result::Result::ok).filter(|l| l.starts_with("inserted "));
        assert_eq!(lines.take(150 + 61 * round).count(), 150 + 61 * round, "the child exited early");
        child.0.kill().expect("kill -9");
        child.0.wait().expect("reap");
        let store = open(TierKind::Disk.config(dir.path(), CHILD_QUOTA)).expect("reopen");
        let stats = store.stats();
        assert_eq!(stats.corrupt, 0, "round {round}");
        assert_eq!(served(&store, 0..300).len() as u64, stats.tiers[0].segments, "round {round}: wrong content");
        assert!(stats.tiers[0].segments > 80 && used(&store) <= CHILD_QUOTA, "round {round}: {stats:?}");
        let files = ["data", "index"].map(|f| std::fs::File::open(dir.path().join(f)).expect(f));
        files.iter().for_each(|f| f.sync_all().expect("sync"));
        let on_disk = occupied(dir.path());
        let counted = used(&store);
        assert!(on_disk <= counted + 65_536, "round {round}: {on_disk} bytes on disk, but only {counted} counted");
    }
}

/// A private tmpfs mount that is unmounted on drop.
struct TmpfsMount(tempfile::TempDir);

impl TmpfsMount {
    fn new(bytes: u64) -> Self {
        let dir = tempfile::tempdir().expect("tempdir");
        let options = std::ffi::CString::new(format!("size={bytes}")).expect("options");
        rustix::mount::mount("tmpfs", dir.path(), "tmpfs", rustix::mount::MountFlags::empty(), options.as_c_str())
            .expect("mounting a tmpfs needs root, as all tests of mounts do");
        TmpfsMount(dir)
    }

    fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for TmpfsMount {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(self.path(), rustix::mount::UnmountFlags::DETACH);
    }
}

#[test]
fn tier_shrinks_to_fit_a_file_system_smaller_than_its_quota() {
    let fs = TmpfsMount::new(8 << 20);
    let store = open(TierKind::Disk.config(&fs.path().join("cache"), 64 << 20)).expect("open");
    let mut reasons = Vec::new();
    for n in 0..300 {
        // Look up the key before inserting it, as a real reader would.
        if store.get(&key(n)).is_none()
            && let Inserted::Bypassed(r) = insert(&store, n)
        {
            reasons.push(r);
        }
        assert!(n < 300 && !store.stats().tiers[0].ejected, "ejected at {n}");
    }
    assert!(reasons.contains(&BypassReason::IoError), "the full file system should cause an I/O error");
    let failed = reasons.iter().filter(|r| **r == BypassReason::IoError).count();
    assert!(failed < 10, "{failed} of {} failed", reasons.len());
    assert_eq!(served(&store, 0..300).len() as u64, store.stats().tiers[0].segments);
    assert!(served(&store, 0..300).len() > 30);
}

#[test]
fn a_tier_uses_its_quota_again_once_its_file_system_has_room() {
    let fs = TmpfsMount::new(32 << 20);
    let store = open(TierKind::Disk.config(&fs.path().join("cache"), 16 << 20)).expect("open");
    let image = fs.path().join("image");
    std::fs::write(&image, content(1, 40 << 20)).expect_err("fill the disk");
    for n in 0..20 {
        assert!(matches!(insert(&store, n), Inserted::Bypassed(_)));
        store.regrow();
    }
    assert!(store.stats().tiers[0].lacking_bytes > 15 << 20);
    std::fs::remove_file(&image).expect("remove");
    store.regrow();
    assert_eq!(store.stats().tiers[0].lacking_bytes, 0);
    for n in 0..50 {
        insert(&store, n);
    }
    assert_eq!(served(&store, 0..50).len(), 50);
}

#[test]
fn memory_serves_while_a_disk_is_full() {
    let fs = TmpfsMount::new(8 << 20);
    let mut config = TierKind::Memfd.config(fs.path(), 16 << 20);
    config.disks = TierKind::Disk.config(&fs.path().join("cache"), 64 << 20).disks;
    let store = open(config.clone()).expect("open");
    std::fs::write(fs.path().join("others"), content(1, 6 << 20)).expect("fill most of the disk");
    // Fill the remaining space. This write is expected to fail.
    let rest = std::fs::write(fs.path().join("more"), content(1, 8 << 20));
    assert!(rest.is_err_and(|e| e.kind() == std::io::ErrorKind::StorageFull));
    for n in 0..40 {
        assert!(matches!(insert(&store, n), Inserted::Stored(s) if has_expected_content(&s, n)), "{n}");
        store.flush();
    }
    let stats = store.stats();
    assert!(stats.tiers[1].lacking_bytes > 60 << 20 && !stats.tiers[1].ejected, "{stats:?}");
    assert_eq!(served(&store, 20..40).len(), 20);
    drop(store);
    std::fs::remove_dir_all(fs.path().join("cache")).expect("remove");
    std::fs::write(fs.path().join("more2"), content(1, 1 << 20)).expect_err("still full");
    let store = open(config).expect("the store should open despite the full disk");
    assert!(store.stats().tiers[1].ejected && matches!(insert(&store, 1), Inserted::Stored(_)));
}

#[test]
fn invalid_configurations_fail_with_a_helpful_message() {
    let dir = TierKind::Disk.dir();
    let message = |config: StoreConfig| match open(config) {
        Ok(_) => panic!("the invalid configuration was accepted"),
        Err(e) => (e.kind(), e.to_string()),
    };
    assert!(message(StoreConfig::default()).1.contains("no tier"));
    let (kind, text) = message(TierKind::Disk.config(dir.path(), 1 << 20));
    assert!(kind == Kind::Invalid && text.contains("4 MiB"), "{text}");
    std::fs::write(dir.path().join("file"), b"x").expect("write");
    let (_, text) = message(TierKind::Disk.config(&dir.path().join("file/below"), 8 << 20));
    assert!(text.contains("file/below"), "{text}");
    let first = open(TierKind::Disk.config(dir.path(), 8 << 20)).expect("open");
    let (kind, text) = message(TierKind::Disk.config(dir.path(), 8 << 20));
    assert!(kind == Kind::Busy && text.contains("another worker"), "{text}");
    drop(first);
    assert!(open(TierKind::Disk.config(dir.path(), 8 << 20)).is_ok());
}

/// Returns the keys of a few short segments, which keep a sample small.
fn short_keys() -> impl Iterator<Item = u64> {
    (0..).filter(|n| len_of(*n) < 5000).take(3)
}

/// Returns a tar archive of the disk tier in which version 1.0 stored [`short_keys`].
fn sample_tier(place: TierKind) -> Vec<u8> {
    efc_samples::sample(&format!("cache-{place:?}.tar.gz").to_lowercase(), || {
        let dir = place.dir();
        let store = open(place.config(dir.path(), 64 << 20)).expect("open");
        short_keys().for_each(|n| _ = insert(&store, n));
        drop(store);
        Command::new("tar").args(["-cz", "."]).current_dir(&dir).output().expect("tar").stdout
    })
}

fn unpacked(archive: &[u8], place: TierKind) -> tempfile::TempDir {
    let dir = place.dir();
    let mut tar = Command::new("tar").arg("-xz").current_dir(&dir).stdin(Stdio::piped()).spawn().expect("tar");
    std::io::Write::write_all(&mut tar.stdin.take().expect("a pipe"), archive).expect("write");
    assert!(tar.wait().expect("wait").success());
    dir
}

#[test]
fn the_disk_cache_of_version_1_0_is_served() {
    for place in [TierKind::Disk, TierKind::Encrypted] {
        let dir = unpacked(&sample_tier(place), place);
        let store = open(place.config(dir.path(), 64 << 20)).expect("open");
        assert_eq!(served(&store, 0..100), Vec::from_iter(short_keys()), "{place:?}");
    }
}
