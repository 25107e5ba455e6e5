//! Tests the freshness guarantees of docs/reference/semantics.md while another program changes the
//! bucket.

use efc_e2e::{Cluster, Mount, Source, WorkerSpec, refresh, s3_with_bucket, within};
use efc_testkit::assert_in_time;
use efc_testkit::oss::OssServer;
use std::os::unix::fs::{DirEntryExt, FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);

fn mount(s: &OssServer, consistency: &str) -> Mount {
    let (endpoint, consistency) = (format!("endpoint={}", s.endpoint()), format!("consistency={consistency}"));
    let keys = s.target();
    Mount::start("s3://b", &[&endpoint, &consistency, "cache_memory=64MiB"], &keys.env()).expect("mount")
}

/// Polls until `seen` returns true, and returns the elapsed time.
fn time_until(what: &str, limit: Duration, mut seen: impl FnMut() -> bool) -> Duration {
    let begun = Instant::now();
    while !seen() {
        assert_in_time(&format!("seeing {what}"), begun.elapsed(), limit);
        std::thread::sleep(Duration::from_millis(20));
    }
    begun.elapsed()
}

fn read(path: &Path) -> Option<Vec<u8>> {
    std::fs::read(path).ok()
}

#[test]
fn changes_are_seen_within_the_ttl() {
    let s = s3_with_bucket();
    s.put("b", "d/old", "one");
    s.put("b", "d/gone", "x");
    let m = mount(&s, "ttl=2");
    let path = m.path.clone();
    within(TIMEOUT, move || {
        let d = path.join("d");
        assert_eq!(read(&d.join("old")).as_deref(), Some(b"one".as_slice()));
        assert!(d.join("gone").exists() && !d.join("new").exists());
        let inode = std::fs::metadata(d.join("old")).expect("stat").ino();
        s.put("b", "d/old", "second");
        s.put("b", "d/new", "n");
        assert!(s.remove("b", "d/gone"));
        // The TTL is 2 s. The rest is slack for a busy machine.
        let limit = Duration::from_secs(4);
        time_until("changed content", limit, || read(&d.join("old")).as_deref() == Some(b"second"));
        time_until("new file", limit, || d.join("new").exists());
        time_until("removed file", limit, || !d.join("gone").exists());
        assert_ne!(std::fs::metadata(d.join("old")).expect("stat").ino(), inode, "a new version is a new inode");
    });
    m.unmount().expect("unmount");
}

/// A new mount must not use a listing that the worker cached for another mount just before.
#[test]
fn a_new_mount_sees_everything_that_existed_when_it_started() {
    let s = s3_with_bucket();
    s.put("b", "d/old", "x");
    let cluster =
        Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }]).expect("cluster");
    let (endpoint, master, keys) = (format!("endpoint={}", s.endpoint()), cluster.option(), s.target());
    let mount = |more| Mount::start("s3://b", &[&endpoint, &master, more], &keys.env()).expect("mount");
    let names = |m: &Mount, dir: &str| {
        let dir = m.path.join(dir);
        within(TIMEOUT, move || {
            let mut names: Vec<_> =
                std::fs::read_dir(dir).expect("list").map(|e| e.expect("entry").file_name()).collect();
            names.sort();
            names
        })
    };
    let (first, early) = (mount("consistency=ttl=3600"), mount("consistency=ttl=3600"));
    assert_eq!((names(&first, ""), names(&first, "d")), (vec!["d".into()], vec!["old".into()]));
    s.put("b", "d/new", "x");
    s.put("b", "next/f", "x");
    let second = mount("consistency=ttl=3600");
    assert_eq!(names(&second, ""), ["d", "next"]);
    assert_eq!((names(&second, "d"), names(&second, "next")), (vec!["new".into(), "old".into()], vec!["f".into()]));
    // Once a writer has changed a directory, other mounts must not get the outdated listing.
    let writer = mount("rw");
    assert_eq!(names(&writer, "d"), ["new", "old"]);
    let path = writer.path.clone();
    within(TIMEOUT, move || {
        std::fs::write(path.join("d/written"), "x").expect("write");
        std::fs::remove_file(path.join("d/old")).expect("remove");
    });
    writer.unmount().expect("unmount");
    assert_eq!(names(&early, "d"), ["new", "written"]);
    for m in [first, early, second] {
        m.unmount().expect("unmount");
    }
}

#[test]
fn a_read_only_mount_shows_the_attributes_that_others_store() {
    let s = s3_with_bucket();
    for i in 0..200 {
        s.put("b", format!("uploaded/{i}"), "x");
    }
    let (endpoint, keys) = (format!("endpoint={}", s.endpoint()), s.target());
    let start = |more: &[&str]| {
        let options = [&[endpoint.as_str(), "cache_memory=64MiB"], more].concat();
        Mount::start("s3://b", &options, &keys.env()).expect("mount")
    };
    let writer = start(&["rw", "uid=0", "gid=0"]);
    let w = writer.path.clone();
    within(TIMEOUT, move || {
        std::fs::create_dir(w.join("blobs")).expect("mkdir");
        for (name, mode) in [("run", 0o755), ("blobs/key", 0o600), ("uploaded/new", 0o640)] {
            std::fs::write(w.join(name), "secret").expect("write");
            std::fs::set_permissions(w.join(name), std::fs::Permissions::from_mode(mode)).expect("chmod");
            let old = std::time::UNIX_EPOCH + Duration::from_millis(981_173_106_500);
            // A change of timestamps alone may be uploaded a second later unless it is synced.
            let file = std::fs::File::open(w.join(name)).expect("open");
            file.set_modified(old).and_then(|()| file.sync_all()).expect("touch");
        }
        std::os::unix::fs::symlink("blobs/key", w.join("link")).expect("symlink");
        std::fs::set_permissions(w.join("blobs"), std::fs::Permissions::from_mode(0o710)).expect("chmod");
    });
    let reader = start(&["consistency=ttl=2"]);
    let (r, w) = (reader.path.clone(), writer.path.clone());
    let s = within(TIMEOUT, move || {
        let shown = |at: &Path| {
            let m = std::fs::symlink_metadata(at).expect("stat");
            (m.mode(), m.uid(), m.gid(), m.len(), m.mtime(), m.mtime_nsec())
        };
        for name in ["run", "blobs/key", "uploaded/new", "link"] {
            assert_eq!(shown(&r.join(name)), shown(&w.join(name)), "{name}");
        }
        assert_eq!(shown(&r.join("blobs")).0, 0o40_710);
        assert_eq!(std::fs::read_link(r.join("link")).expect("readlink"), Path::new("blobs/key"));
        assert_eq!(read(&r.join("link")).as_deref(), Some(&b"secret"[..]));
        // A chmod changes neither the content nor the version, but must still become visible.
        std::fs::set_permissions(w.join("run"), std::fs::Permissions::from_mode(0o700)).expect("chmod");
        time_until("another mode", Duration::from_secs(6), || shown(&r.join("run")).0 == 0o100_700);
        s
    });
    for m in [writer, reader] {
        m.unmount().expect("unmount");
    }
    drop(s);
}

/// `efc refresh` makes external changes visible long before the TTL expires.
#[test]
fn refresh_shows_external_changes() {
    let s = s3_with_bucket();
    s.put("b", "d/f", "one");
    s.put("b", "d/sub/g", "one");
    let m = mount(&s, "ttl=3600");
    let path = m.path.clone();
    within(TIMEOUT, move || {
        let (f, g) = (path.join("d/f"), path.join("d/sub/g"));
        assert_eq!((read(&f).as_deref(), read(&g).as_deref()), (Some(&b"one"[..]), Some(&b"one"[..])));
        s.put("b", "d/f", "second");
        s.put("b", "d/sub/g", "second");
        s.put("b", "d/new", "n");
        assert_eq!(read(&f).as_deref(), Some(&b"one"[..]));
        assert!(!path.join("d/new").exists());
        let refresh = |at: &Path| {
            let program = efc_e2e::program("efc").expect("built");
            std::process::Command::new(program).arg("refresh").arg(at).output().expect("efc")
        };
        let out = refresh(&path.join("d"));
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
        assert_eq!((read(&f).as_deref(), read(&g).as_deref()), (Some(&b"second"[..]), Some(&b"second"[..])));
        assert!(path.join("d/new").exists());
        assert_eq!(refresh(Path::new("/proc")).status.code(), Some(3), "no EFC mount");
    });
    m.unmount().expect("unmount");
}

#[test]
fn refresh_expires_absent_names_after_the_directory_has_changed() {
    let s = s3_with_bucket();
    s.put("b", "d/f", "one");
    let m = mount(&s, "ttl=3600,rw");
    let dir = m.path.join("d");
    within(TIMEOUT, move || {
        assert!(!dir.join("theirs").exists());
        std::fs::write(dir.join("ours"), "ours").expect("write");
        s.put("b", "d/theirs", "theirs");
        refresh(&dir);
        assert!(dir.join("theirs").exists());
    });
    m.unmount().expect("unmount");
}

#[test]
fn refresh_expires_absent_names_from_before_a_takeover() {
    let s = s3_with_bucket();
    s.put("b", "d/f", "one");
    let m = mount(&s, "ttl=3600");
    let exists = |name: &str| {
        let path = m.path.join(name);
        within(TIMEOUT, move || path.exists())
    };
    assert!(!exists("d/late"));
    m.kill_server();
    assert!(!exists("d/other"), "the successor answers");
    s.put("b", "d/late", "two");
    refresh(&m.path.join("d"));
    assert!(exists("d/late"));
    m.finish(&["the mount process is gone"]).expect("unmount");
}

#[test]
fn refresh_shows_a_new_mode_of_unchanged_content() {
    let s = s3_with_bucket();
    s.put("b", "d/f", "same");
    let (m, other) = (mount(&s, "ttl=3600,rw"), mount(&s, "ttl=3600,rw"));
    let (here, there) = (m.path.join("d"), other.path.join("d"));
    within(TIMEOUT, move || {
        let modes = || [here.clone(), here.join("f")].map(|at| std::fs::metadata(at).expect("stat").mode() & 0o777);
        assert_eq!(modes(), [0o755, 0o644]);
        for at in [there.join("f"), there] {
            std::fs::set_permissions(at, std::fs::Permissions::from_mode(0o700)).expect("chmod");
        }
        refresh(&here);
        assert_eq!(modes(), [0o700, 0o700]);
    });
    for m in [m, other] {
        m.unmount().expect("unmount");
    }
}

#[test]
fn the_time_of_a_listed_directory_moves_with_its_names() {
    let source = Source::new("s3");
    source.s3.as_ref().expect("store").put("b", "d/uploaded", "x");
    let mounts = [&["rw"][..], &["rw"], &["consistency=strict"], &["consistency=ttl=0"]].map(|o| source.mount(o));
    let dirs = mounts.each_ref().map(|m| m.path.join("d"));
    within(TIMEOUT, move || {
        let times = || dirs.each_ref().map(|d| std::fs::metadata(d).and_then(|m| m.modified()).expect("stat"));
        let list = || {
            for entry in dirs.iter().flat_map(|d| std::fs::read_dir(d).expect("list")) {
                assert!(u32::try_from(entry.expect("entry").ino()).is_ok(), "32-bit programs could not list this");
            }
        };
        // A link flags the root, so that read-only mounts fetch the attributes of its entries.
        std::os::unix::fs::symlink("d", dirs[0].with_file_name("link")).expect("symlink");
        let year_1980 = std::time::UNIX_EPOCH + Duration::from_secs(315_532_800);
        assert!(times().iter().all(|time| *time > year_1980));
        for name in ["first", "second"] {
            let before = times();
            list();
            assert_eq!(times(), before, "listing is not a change");
            std::fs::write(dirs[0].join(name), "x").expect("write");
            assert!(times().iter().zip(before).all(|(now, before)| *now > before), "{name}");
        }
        // Copying tools set the time last, and it must stay.
        list();
        std::fs::write(dirs[0].join("last"), "x").expect("write");
        std::fs::File::open(&dirs[0]).and_then(|d| d.set_modified(year_1980)).expect("touch");
        assert_eq!(times(), [year_1980; 4]);
    });
    for m in mounts {
        m.finish(&[]).expect("log");
    }
}

#[test]
fn an_immutable_mount_never_revalidates() {
    let s = s3_with_bucket();
    s.put("b", "f", "one");
    let m = mount(&s, "immutable");
    let path = m.path.join("f");
    within(TIMEOUT, move || {
        assert_eq!(read(&path).as_deref(), Some(b"one".as_slice()));
        s.put("b", "f", "changed");
        s.reset_stats();
        std::thread::sleep(Duration::from_secs(2));
        assert_eq!(read(&path).as_deref(), Some(b"one".as_slice()));
        assert_eq!(s.stats().total(), 0, "the origin was asked");
    });
    m.unmount().expect("unmount");
}

const BIG: usize = 24 << 20;

fn version(n: u8) -> Vec<u8> {
    (0..BIG).map(|i| ((i >> 12) as u8).wrapping_mul(31).wrapping_add(n)).collect()
}

/// Reads a file in chunks and calls `change` partway through. Asserts that all data belongs to the
/// first version. Returns true if a read failed with ESTALE before the end of the file.
fn read_across_a_change(path: PathBuf, change: impl FnOnce()) -> bool {
    let (old, mut change) = (version(1), Some(change));
    let file = std::fs::File::open(&path).expect("open");
    let mut piece = vec![0; 64 << 10];
    for at in (0..BIG).step_by(piece.len()) {
        if at == 4 << 20
            && let Some(change) = change.take()
        {
            change();
        }
        match file.read_exact_at(&mut piece, at as u64) {
            Ok(()) => assert!(piece == old[at..at + piece.len()], "data from another version near {at}"),
            Err(e) => {
                assert_eq!(e.raw_os_error(), Some(nix::libc::ESTALE), "at {at}: {e}");
                return true;
            }
        }
    }
    false
}

#[test]
fn an_open_file_never_mixes_versions() {
    let s = s3_with_bucket();
    s.put("b", "big", version(1));
    // Disable read-ahead, so that most of the file is still uncached when it changes.
    let (endpoint, keys) = (format!("endpoint={}", s.endpoint()), s.target());
    let options = [endpoint.as_str(), "consistency=ttl=2", "cache_memory=64MiB", "readahead=0"];
    let m = Mount::start("s3://b", &options, &keys.env()).expect("mount");
    let path = m.path.join("big");
    within(TIMEOUT, move || {
        let stale = read_across_a_change(path.clone(), || s.put("b", "big", version(2)));
        assert!(stale, "expected ESTALE, because the old version is neither at the origin nor cached");
        let limit = Duration::from_secs(4);
        let took = time_until("the new version", limit, || read(&path).as_deref() == Some(version(2).as_slice()));
        assert_in_time("reading the new version", took, limit);
    });
    m.unmount().expect("unmount");
}

#[test]
fn an_open_directory_keeps_its_snapshot() {
    let s = s3_with_bucket();
    for i in 0..3000 {
        s.put("b", format!("d/{i:05}"), "x");
    }
    let m = mount(&s, "ttl=1");
    let path = m.path.join("d");
    within(TIMEOUT, move || {
        let mut open = std::fs::read_dir(&path).expect("list");
        let first = open.next().expect("entry").expect("entry").file_name();
        for i in 0..3000 {
            s.remove("b", format!("d/{i:05}"));
            s.put("b", format!("d/new{i:05}"), "y");
        }
        time_until("the new names in a fresh listing", Duration::from_secs(5), || {
            std::fs::read_dir(&path)
                .expect("list")
                .flatten()
                .all(|e| e.file_name().to_string_lossy().starts_with("new"))
        });
        let mut names: Vec<_> = open.map(|e| e.expect("entry").file_name()).collect();
        names.push(first);
        names.sort();
        let want: Vec<_> = (0..3000).map(|i| std::ffi::OsString::from(format!("{i:05}"))).collect();
        assert_eq!(names, want);
    });
    m.unmount().expect("unmount");
}
