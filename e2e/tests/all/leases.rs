//! Tests leases from a user's point of view.
//!
//! A lease is a time-limited right, granted by the masters, to cache or change data. A reader needs
//! one grant per directory and sends no requests once its caches are warm. Changes by one mount are
//! visible to the others. A change in flight is abandoned when its lease expires.

use efc_e2e::{Cluster, EVENTS_TOKEN, Mount, Source, WorkerSpec, metric, s3_with_bucket, wait_for, within};
use efc_testkit::oss::{Action, Fault, OssServer};
use efc_testkit::{Ganesha, assert_in_time, scratch};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const DIRS: usize = 10;
const FILES: usize = 50;

fn read_all(root: &Path) {
    for d in 0..DIRS {
        for f in 0..FILES {
            let bytes = fs::read(root.join(format!("d{d}/f{f}"))).expect("read");
            assert_eq!(bytes, content(d, f));
        }
    }
}

fn content(d: usize, f: usize) -> Vec<u8> {
    vec![(d * FILES + f) as u8; 3000 + f]
}

/// Reads all files twice and returns the FUSE requests of the second pass, by operation.
///
/// A few READ and GETATTR requests are ignored. The kernel may have evicted some pages, and on a
/// writable mount it refreshes the access time after reading them again.
fn warm(m: &Mount) -> BTreeMap<String, u64> {
    let path = m.path.clone();
    within(TIMEOUT, move || read_all(&path));
    let (before, _) = m.fuse_requests().expect("stats");
    let path = m.path.clone();
    within(TIMEOUT, move || read_all(&path));
    let (after, _) = m.fuse_requests().expect("stats");
    let more = |(op, n): (&String, &u64)| (op.clone(), n - before.get(op).copied().unwrap_or(0));
    let mut more: BTreeMap<String, u64> = after.iter().map(more).filter(|(_, n)| *n > 0).collect();
    let few = |n: &u64| *n <= (DIRS * FILES / 10) as u64;
    if more.get("read").is_none_or(few) {
        more.remove("read");
        more.retain(|op, n| op != "getattr" || !few(n));
    }
    more
}

#[test]
fn warm_reads_are_served_from_the_kernel_cache() {
    let s = s3_with_bucket();
    for d in 0..DIRS {
        (0..FILES).for_each(|f| s.put("b", format!("d{d}/f{f}"), content(d, f)));
    }
    let cluster =
        Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }]).expect("cluster");
    let (masters, endpoint) = (cluster.option(), format!("endpoint={}", s.endpoint()));
    let mount = |how: &str| {
        let options = [how, "consistency=strict", &masters, &endpoint, "region=us-east-1"];
        Mount::start("s3://b", &options, &s.target().env()).expect("mount")
    };
    let readers = [mount("ro"), mount("ro")];
    let writer = mount("rw");
    for m in &readers {
        assert_eq!(warm(m), BTreeMap::new(), "a warm pass on a read-only mount must cause no FUSE requests");
    }
    let files = (DIRS * FILES) as u64;
    // On a writable mount, the kernel refreshes the access time once after a READ.
    warm(&writer);
    let mut asked = warm(&writer);
    // The kernel looks up each file, and its directory unless that is lent (see `lent_names.rs`).
    let lookups = asked.remove("lookup").expect("lookups");
    assert!((files..=2 * files).contains(&lookups), "{lookups} lookups");
    let opens = BTreeMap::from([("open".to_string(), files), ("release".to_string(), files)]);
    assert_eq!(asked, opens, "a read-write mount must receive only lookups, opens and releases");
    // Within one lease period, each mount needs a grant for the root and for each directory. The
    // writer needs another one per directory for its open files.
    let grants = metric(&cluster.masters[0].http, "efc_master_lease_grants_total", "").expect("metric");
    assert!(grants <= (3 * (DIRS + 1) + DIRS) as f64, "{grants} grants");
    for m in readers.into_iter().chain([writer]) {
        m.finish(&[]).expect("log");
    }
}

/// A directory in a bucket comes into existence with its first file. A mount of the parent must see
/// the new directory immediately, even if the parent's listing is already cached.
#[test]
fn a_directory_mounted_before_it_exists_appears_in_a_mount_of_its_parent() {
    let s = s3_with_bucket();
    let cluster =
        Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }]).expect("cluster");
    let (masters, endpoint) = (cluster.option(), format!("endpoint={}", s.endpoint()));
    let mount = |source: &str| {
        Mount::start(source, &["rw", &masters, &endpoint, "region=us-east-1"], &s.target().env()).expect("mount")
    };
    let (whole, below) = (mount("s3://b"), mount("s3://b/new/deep"));
    let (w, b) = (whole.path.clone(), below.path.clone());
    within(TIMEOUT, move || {
        let names = || names(fs::read_dir(&w).expect("list"));
        assert!(names().is_empty() && !w.join("new").exists());
        fs::write(b.join("f"), "made").expect("write");
        assert_eq!((names(), fs::read(w.join("new/deep/f")).expect("read")), (vec!["new".into()], b"made".to_vec()));
        fs::create_dir(b.join("d")).expect("mkdir");
        assert!(w.join("new/deep/d").is_dir());
    });
    for m in [whole, below] {
        m.finish(&[]).expect("log");
    }
}

/// Mounts a bucket twice, and runs `test` with the paths of the directory `d` in both mounts.
fn with_a_shared_directory(test: impl FnOnce(&OssServer, &Path, &Path) + Send + 'static) {
    let s = s3_with_bucket();
    let cluster =
        Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }]).expect("cluster");
    let (masters, endpoint) = (cluster.option(), format!("endpoint={}", s.endpoint()));
    // Some tests hold up a request for longer than the default timeout.
    let options = ["rw", &masters, &endpoint, "region=us-east-1", "timeout=60s"];
    let mount = || Mount::start("s3://b", &options, &s.target().env()).expect("mount");
    let mounts = [mount(), mount()];
    let [here, there] = [0, 1].map(|i| mounts[i].path.join("d"));
    let _server = within(TIMEOUT, move || {
        fs::create_dir(&here).expect("mkdir");
        test(&s, &here, &there);
        s
    });
    mounts.into_iter().for_each(|m| m.finish(&[]).expect("log"));
}

/// Creates the file `here/new`, and changes the directory through the other mount. That recalls the
/// lease of `here`. Runs `read` while the recall is uploading the file, which takes a second.
fn during_a_recall(s: &OssServer, here: &Path, there: &fs::File, read: impl FnOnce()) {
    let _dirty = fs::File::create(here.join("new")).expect("create");
    s.reset_stats();
    s.fault(Fault::on("put", Action::Latency { ms: 1000 }).keys("d/new").times(1));
    std::thread::scope(|scope| {
        scope.spawn(|| there.set_modified(std::time::UNIX_EPOCH).expect("change the directory"));
        wait_for("the recall to upload the file", TIMEOUT, || Ok(s.stats().of("put") > 0)).expect("recall");
        read();
    });
}

/// Sends only a lookup. Unlike `stat`, this does not go on to acquire the file's lease.
fn look_up(file: &Path) {
    fs::File::options().read(true).custom_flags(libc::O_PATH).open(file).expect("look up");
}

fn chmod(file: &Path, mode: u32) {
    fs::set_permissions(file, fs::Permissions::from_mode(mode)).expect("chmod");
}

fn mode(file: &Path) -> u32 {
    fs::metadata(file).expect("stat").mode() & 0o777
}

fn names(listing: fs::ReadDir) -> Vec<OsString> {
    listing.map(|e| e.expect("entry").file_name()).collect()
}

/// Readers do not wait for a recall. The store can therefore answer a listing before the recall has
/// uploaded a new file, and that answer can arrive after the recall has invalidated the directory.
#[test]
fn a_listing_that_overlaps_a_recall_includes_the_file_that_the_recall_uploads() {
    with_a_shared_directory(|s, here, there| {
        let there = fs::File::open(there).expect("open the directory");
        let listing = fs::read_dir(here).expect("open the directory");
        during_a_recall(s, here, &there, || {
            s.fault(Fault::on("list", Action::Pause { after_bytes: 0, ms: 2500 }).times(1));
            assert_eq!(names(listing), ["new"]);
        });
    });
}

#[test]
fn a_lookup_that_overlaps_a_recall_leaves_no_attributes_cached() {
    with_a_shared_directory(|s, here, there| {
        fs::write(here.join("f"), "same content").expect("write");
        // Recall the file's lease, so that the mount must ask the store for its attributes.
        chmod(&there.join("f"), 0o640);
        during_a_recall(s, here, &fs::File::open(there).expect("open the directory"), || {
            s.fault(Fault::on("head", Action::Latency { ms: 2500 }).keys("d/f").times(1));
            look_up(&here.join("f"));
        });
        chmod(&there.join("f"), 0o600);
        assert_eq!(mode(&here.join("f")), 0o600);
    });
}

/// The file is excluded from the recalled lease, so its reader must not bypass that recall.
#[test]
fn a_read_that_overlaps_a_recall_sees_the_unflushed_write_of_another_mount() {
    with_a_shared_directory(|s, here, there| {
        fs::write(here.join("f"), "old").expect("write");
        let reader = fs::File::open(here.join("f")).expect("open");
        let writer = fs::File::options().write(true).open(there.join("f")).expect("open");
        writer.write_all_at(b"new", 0).expect("write");
        during_a_recall(s, here, &fs::File::open(there).expect("open the directory"), || {
            let mut data = [0; 3];
            reader.read_exact_at(&mut data, 0).expect("read");
            assert_eq!(&data, b"new");
        });
    });
}

/// This mount never holds the lease of the entry, so the changes recall nothing from it.
#[test]
fn the_attributes_of_an_entry_are_not_cached_without_its_lease() {
    with_a_shared_directory(|_, here, there| {
        fs::write(here.join("f"), "same content").expect("write");
        fs::create_dir(there.join("sub")).expect("mkdir");
        for name in ["f", "sub"] {
            chmod(&there.join(name), 0o750);
            look_up(&here.join(name));
            chmod(&there.join(name), 0o700);
            assert_eq!(mode(&here.join(name)), 0o700, "{name}");
        }
        fs::create_dir(here.join("made")).expect("mkdir");
        chmod(&there.join("made"), 0o700);
        assert_eq!(mode(&here.join("made")), 0o700);
    });
}

#[test]
fn a_rename_moves_the_directory_and_not_the_object_of_the_same_name() {
    with_a_shared_directory(|s, here, there| {
        s.put("b", "d/a", "file");
        s.put("b", "d/a/f", "in the directory");
        // This mount has created the parent, and takes it for empty until its lease is recalled.
        fs::write(there.join("other"), "").expect("write");
        fs::rename(here.join("a"), here.join("b")).expect("rename");
        assert!(s.get("b", "d/a").is_some() && s.get("b", "d/b/f").is_some());
    });
}

/// The rename of a directory deletes the old keys before it records the new location.
#[test]
fn a_directory_keeps_its_entries_while_its_parent_is_renamed() {
    with_a_shared_directory(|s, here, _| {
        fs::create_dir(here.join("sub")).expect("mkdir");
        fs::write(here.join("sub/f"), "").expect("write");
        let listing = fs::read_dir(here.join("sub")).expect("open the directory");
        s.fault(Fault::on("delete_many", Action::Pause { after_bytes: 0, ms: 2000 }).times(1));
        std::thread::scope(|scope| {
            scope.spawn(|| fs::rename(here, here.with_file_name("e")).expect("rename"));
            wait_for("the old key to be deleted", TIMEOUT, || Ok(s.get("b", "d/sub/f").is_none())).expect("delete");
            assert_eq!(names(listing), ["f"]);
        });
    });
}

/// Renames `from` to `to` in the directory `here`, while the store holds up one request of the kind
/// `op` for `seconds`. Runs `meanwhile`, which must end before the rename does.
fn beside_a_rename(
    s: &OssServer,
    here: &Path,
    [from, to]: [&str; 2],
    (op, seconds): (&str, u64),
    meanwhile: impl Fn(),
) {
    s.reset_stats();
    s.fault(Fault::on(op, Action::Latency { ms: seconds * 1000 }).keys(&format!("d/{to}")).times(1));
    std::thread::scope(|scope| {
        let rename = scope.spawn(|| fs::rename(here.join(from), here.join(to)).expect("rename"));
        wait_for("the slow request", TIMEOUT, || Ok(s.stats().faults > 0)).expect("copy");
        meanwhile();
        assert!(!rename.is_finished() && s.keys("b").iter().any(|key| key.starts_with(format!("d/{from}").as_bytes())));
    });
}

/// Lists a directory with all attributes, reads a file in it and adds another.
fn use_directory(dir: &Path) {
    for entry in fs::read_dir(dir).expect("list") {
        fs::metadata(entry.expect("entry").path()).expect("stat");
    }
    assert_eq!(fs::read(dir.join("config")).expect("read"), b"config");
    fs::write(dir.join("log"), "log").expect("write");
}

/// The reader inside the target recalls a lease for longer than the leader would wait for a silent
/// mount. The loss of the session would show in the mount's log.
#[test]
fn a_long_directory_rename_blocks_only_its_own_trees_and_keeps_its_session() {
    with_a_shared_directory(|s, here, there| {
        fs::write(here.join("config"), "config").expect("write");
        fs::create_dir(here.join("saving")).expect("mkdir");
        fs::write(here.join("saving/weights"), "weights").expect("write");
        let inside = there.join("best/weights");
        let reader = std::sync::Mutex::new(None);
        beside_a_rename(s, here, ["saving", "best"], ("copy", 45), || {
            wait_for("the target's marker", TIMEOUT, || Ok(s.get("b", "d/best/").is_some())).expect("marker");
            use_directory(there);
            let inside = inside.clone();
            *reader.lock().expect("lock") = Some(std::thread::spawn(move || fs::read(inside)));
        });
        let read = reader.into_inner().expect("lock").expect("reader").join().expect("thread");
        assert_eq!(read.expect("no mount may see half of the target"), b"weights");
        assert_eq!(names(fs::read_dir(there).expect("list")).iter().filter(|name| *name == "saving").count(), 0);
    });
}

#[test]
fn a_directory_without_a_marker_takes_its_new_name_before_its_first_copy() {
    with_a_shared_directory(|s, here, there| {
        s.put("b", "d/saving/inner/weights", b"weights".to_vec());
        fs::write(there.join("config"), "config").expect("write");
        fs::write(here.join("log"), "log").expect("write");
        beside_a_rename(s, here, ["saving", "best"], ("copy", 8), || {
            use_directory(there);
            assert!(there.join("best").is_dir());
        });
    });
}

#[test]
fn no_file_takes_the_name_that_a_directory_is_moving_to() {
    with_a_shared_directory(|s, here, there| {
        fs::create_dir(here.join("saving")).expect("mkdir");
        fs::write(there.join("log"), "log").expect("write");
        let rivals = std::sync::Mutex::new(Vec::new());
        beside_a_rename(s, here, ["saving", "best"], ("put", 3), || {
            let (file, link) = (there.join("best"), there.join("best"));
            let write = std::thread::spawn(move || fs::write(file, "file"));
            let link = std::thread::spawn(move || std::os::unix::fs::symlink("log", link));
            rivals.lock().expect("lock").extend([write, link]);
        });
        assert!(rivals.into_inner().expect("lock").into_iter().all(|rival| rival.join().expect("thread").is_err()));
        assert_eq!(s.get("b", "d/best"), None);
    });
}

/// Saving the open file takes longer than the leader would wait for a silent mount.
#[test]
fn a_slow_copy_of_a_removed_open_file_keeps_its_session() {
    with_a_shared_directory(|s, here, there| {
        fs::write(there.join("f"), vec![7; 2 << 20]).expect("write");
        let open = fs::File::open(here.join("f")).expect("open");
        s.fault(Fault::on("get", Action::Latency { ms: 40_000 }).keys("d/f").times(1));
        fs::remove_file(there.join("f")).expect("unlink");
        assert_eq!((s.stats().faults, s.get("b", "d/f")), (1, None));
        assert_eq!(open.read_at(&mut [0; 2], 1 << 20).expect("read"), 2);
    });
}

#[test]
fn the_rename_of_a_large_file_does_not_block_its_directory() {
    with_a_shared_directory(|s, here, there| {
        fs::write(here.join("config"), "config").expect("write");
        fs::File::create(here.join("new")).and_then(|f| f.set_len(65 << 20)).expect("write");
        beside_a_rename(s, here, ["new", "model"], ("part_copy", 10), || use_directory(there));
        assert_eq!(fs::metadata(there.join("model")).expect("stat").len(), 65 << 20);
        assert!(!there.join("new").exists());
    });
}

/// Checks that a process keeps its working directory when another mount renames that directory or
/// its parent.
fn follow_a_renamed_directory(source: &str, options: &[&str], env: &[(&str, &str)]) {
    let cluster =
        Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }]).expect("cluster");
    let masters = cluster.option();
    let options = [&["rw", masters.as_str()], options].concat();
    let [here, there] = [(); 2].map(|()| Mount::start(source, &options, env).expect("mount"));
    let (h, t) = (here.path.clone(), there.path.clone());
    within(TIMEOUT, move || {
        fs::create_dir_all(t.join("a/b")).expect("mkdir");
        fs::create_dir(t.join("c")).expect("mkdir");
        let mut worker = Command::new("sleep").arg("100").current_dir(h.join("a/b")).spawn().expect("sleep");
        let cwd = format!("/proc/{}/cwd", worker.id());
        assert!(h.join("c").is_dir());
        for (n, (from, to, now)) in
            [("a/b", "a/new", "a/new"), ("a", "z", "z/new"), ("z/new", "c/b", "c/b")].into_iter().enumerate()
        {
            fs::rename(t.join(from), t.join(to)).expect("rename");
            if n == 1 {
                fs::create_dir(t.join(from)).expect("another directory of the former name");
            }
            // This path leads to the working directory, whatever its name is.
            fs::write(format!("{cwd}/{n}"), "made").expect("a new file in a renamed directory");
            assert_eq!(fs::read(t.join(now).join(n.to_string())).expect("read"), b"made");
            wait_for("the new name", TIMEOUT, || Ok(fs::read_link(&cwd)? == h.join(now))).expect("getcwd follows");
        }
        worker.kill().and_then(|()| worker.wait()).expect("end");
    });
    for m in [here, there] {
        m.finish(&[]).expect("log");
    }
}

#[test]
fn a_working_directory_follows_renames_over_file() {
    let dir = scratch("leases").expect("scratch");
    follow_a_renamed_directory(&format!("file://{}", dir.path().display()), &[], &[]);
}

#[test]
fn a_working_directory_follows_renames_over_nfs() {
    let dir = scratch("leases").expect("scratch");
    let server = Ganesha::start(dir.path()).expect("ganesha");
    follow_a_renamed_directory(&server.url(), &[&format!("mount_port={}", server.mount_port())], &[]);
}

#[test]
fn a_working_directory_follows_renames_over_s3() {
    let s = s3_with_bucket();
    follow_a_renamed_directory(
        "s3://b",
        &[&format!("endpoint={}", s.endpoint()), "region=us-east-1"],
        &s.target().env(),
    );
}

/// A change by one mount is visible to the other's next access, even if the kernel had cached the
/// old state. On a read-only mount, a file that was begun returns its first content or ESTALE.
#[test]
fn a_reader_sees_what_a_writer_changes() {
    let dir = scratch("leases").expect("scratch");
    let cluster =
        Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }]).expect("cluster");
    let (masters, source) = (cluster.option(), format!("file://{}", dir.path().display()));
    let writer = Mount::start(&source, &["rw", &masters], &[]).expect("mount");
    let reader = Mount::start(&source, &["ro", "consistency=strict", &masters], &[]).expect("mount");
    let (w, r) = (writer.path.clone(), reader.path.clone());
    within(TIMEOUT, move || {
        fs::write(w.join("f"), b"0000").expect("write");
        let open = fs::File::open(r.join("f")).expect("open");
        open.read_exact_at(&mut [0], 0).expect("read");
        for n in 1..50u32 {
            let text = format!("{n:04}");
            fs::write(w.join("f"), &text).expect("write");
            assert_eq!(fs::read_to_string(r.join("f")).expect("read"), text);
            let mut seen = [0; 4];
            match open.read_exact_at(&mut seen, 0) {
                Ok(()) => assert_eq!(&seen, b"0000"),
                Err(e) => assert_eq!(e.kind(), std::io::ErrorKind::StaleNetworkFileHandle),
            }
            let longer = fs::OpenOptions::new().append(true).open(w.join("f")).expect("open");
            longer.write_all_at(b"+", 0).expect("append");
            assert_eq!(fs::metadata(r.join("f")).expect("stat").len(), 5);
            fs::create_dir(w.join(format!("d{n}"))).expect("mkdir");
            assert!(r.join(format!("d{n}")).is_dir() && !r.join(format!("d{}", n + 1)).exists());
            assert_eq!(fs::read_dir(&r).expect("list").count() as u32, n + 1);
        }
    });
    reader.finish(&[]).expect("log");
    writer.finish(&[]).expect("log");
}

/// Runs `test` with the path of one file on each of two mounts.
fn with_one_file(kind: &str, option: &str, test: fn([&Path; 2])) {
    let source = Source::new(kind);
    let mounts = [(); 2].map(|()| source.mount(&["rw", option]));
    let [a, b] = [0, 1].map(|i| mounts[i].path.join("f"));
    within(TIMEOUT, move || test([&a, &b]));
    mounts.into_iter().for_each(|m| m.finish(&[]).expect("log"));
}

/// Opens the file before it is contended, so that the reader uses the page cache on every kernel.
fn read_behind_an_appender([a, b]: [&Path; 2]) {
    const APPENDS: u64 = 300;
    fs::write(b, [1]).expect("create");
    let (reader, size) = (fs::File::open(b).expect("open"), AtomicU64::new(1));
    std::thread::scope(|scope| {
        let appender = scope.spawn(|| {
            let file = fs::OpenOptions::new().append(true).open(a).expect("open");
            for _ in 0..APPENDS {
                file.write_all_at(&[1], 0).expect("append");
                size.fetch_add(1, SeqCst);
            }
        });
        while !appender.is_finished() {
            let (size, mut seen) = (size.load(SeqCst) as usize, vec![0; 4096]);
            let length = reader.read_at(&mut seen, 0).expect("read");
            assert!(length >= size && seen[..length].iter().all(|b| *b == 1), "{length} of {size} bytes");
        }
    });
}

#[test]
fn a_cached_reader_never_misses_a_finished_append() {
    with_one_file("file", "rw", read_behind_an_appender);
    with_one_file("s3", "baseline_kernel", read_behind_an_appender);
}

fn switch_to_appending_and_back([a, b]: [&Path; 2]) {
    let set = |file: &fs::File, flags| fcntl(file, FcntlArg::F_SETFL(flags)).map(drop).expect("fcntl");
    fs::write(a, "").expect("create");
    let files = [a, b].map(|path| fs::OpenOptions::new().read(true).write(true).open(path).expect("open"));
    files.iter().for_each(|file| set(file, OFlag::O_APPEND));
    for (digit, file) in (b'0'..=b'5').zip(files.iter().cycle()) {
        file.write_all_at(&[digit], 0).expect("append");
    }
    let opened_to_append = fs::OpenOptions::new().append(true).open(a).expect("open");
    set(&opened_to_append, OFlag::empty());
    opened_to_append.write_all_at(b"x", 1).expect("write");
    for path in [a, b] {
        assert_eq!(fs::read_to_string(path).expect("read"), "0x2345");
    }
}

#[test]
fn a_write_appends_if_its_descriptor_has_the_flag_at_that_time() {
    with_one_file("file", "rw", switch_to_appending_and_back);
    with_one_file("s3", "baseline_kernel", switch_to_appending_and_back);
}

/// Each mount counts in its own part of the file, and a reader on each mount checks both counters.
/// The counters share one page, and are repeated at the end of the file.
fn count_in_one_page(paths: [&Path; 2]) {
    const ROUNDS: u64 = 40;
    const FAR: u64 = 100_000;
    fs::write(paths[0], vec![0; FAR as usize + 16]).expect("create");
    let files = paths.map(|path| fs::OpenOptions::new().read(true).write(true).open(path).expect("open"));
    let counts = [AtomicU64::new(0), AtomicU64::new(0)];
    let check = |file: &fs::File| {
        for (at, count) in [0, 8, FAR, FAR + 8].into_iter().zip(counts.iter().cycle()) {
            let (written, mut seen) = (count.load(SeqCst), [0; 8]);
            file.read_exact_at(&mut seen, at).expect("read");
            assert!(u64::from_le_bytes(seen) >= written, "{seen:?} at {at} is older than {written}");
        }
    };
    let count = |me: usize| {
        for n in 1..=ROUNDS {
            for at in [0, FAR] {
                files[me].write_all_at(&n.to_le_bytes(), at + me as u64 * 8).expect("write");
            }
            counts[me].store(n, SeqCst);
            check(&files[me]);
        }
    };
    std::thread::scope(|scope| {
        let writers = [0, 1].map(|me| scope.spawn(move || count(me)));
        while !writers.iter().all(|writer| writer.is_finished()) {
            files.iter().for_each(check);
        }
    });
}

/// Before Linux 6.6, handles that can be mapped write through the page cache. A recall that waited
/// for such a write would time out, and log that.
#[test]
fn buffered_writers_on_two_mounts_see_each_other() {
    with_one_file("file", "baseline_kernel", count_in_one_page);
    with_one_file("s3", "baseline_kernel", count_in_one_page);
}

/// External changes to a bucket take up to a minute to appear, unless the store sends an event.
#[test]
fn bucket_events_make_external_changes_visible_immediately() {
    let s = s3_with_bucket();
    s.put("b", "m/d/old", "one");
    let worker = WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() };
    let cluster = Cluster::start(3, &[worker]).expect("cluster");
    let (masters, endpoint) = (cluster.option(), format!("endpoint={}", s.endpoint()));
    let mount = |how: &str| {
        let options = [how, "consistency=strict", &masters, &endpoint, "region=us-east-1"];
        Mount::start("s3://b/m", &options, &s.target().env()).expect("mount")
    };
    let mounts = [mount("ro"), mount("rw")];
    let paths: Vec<_> = mounts.iter().map(|m| m.path.join("d")).collect();
    let look = |path: &Path| {
        let path = path.to_path_buf();
        within(TIMEOUT, move || {
            let names = fs::read_dir(&path).expect("list").count();
            (names, fs::read_to_string(path.join("old")).expect("read"), path.join("new").exists())
        })
    };
    let before = (1, "one".to_string(), false);
    paths.iter().for_each(|p| assert_eq!(look(p), before));
    s.put("b", "m/d/old", "other");
    s.put("b", "m/d/new", "x");
    paths.iter().for_each(|p| assert_eq!(look(p), before, "no event has been sent yet"));
    let post = |master: usize, token: &str, body: &str| {
        let url = format!("http://{}/events?token={token}", cluster.masters[master].http);
        let mut curl = Command::new("curl");
        let response = curl.args(["-sS", "-w", "%{http_code}", "-d", body, &url]).output().expect("curl");
        let text = String::from_utf8(response.stdout).expect("text");
        let (text, status) = text.rsplit_once('\n').expect("a line and a status");
        (status.parse::<u16>().expect("status"), text.to_string())
    };
    let record = |key: &str| format!(r#"{{"s3":{{"bucket":{{"name":"b"}},"object":{{"key":"{key}"}}}}}}"#);
    let body = format!(r#"{{"Records":[{},{}]}}"#, record("m/d/old"), record("m/d/new"));
    assert_eq!(post(0, "guess", &body).0, 403);
    assert_eq!(post(0, EVENTS_TOKEN, "nothing").0, 400);
    paths.iter().for_each(|p| assert_eq!(look(p), before));
    // A follower accepts events too.
    let follower = (cluster.leader().expect("leader") + 1) % 3;
    let (status, text) = post(follower, EVENTS_TOKEN, &body);
    assert_eq!((status, text.trim()), (200, "2 keys, 2 mounts"));
    let after = (2, "other".to_string(), true);
    for p in &paths {
        wait_for("the change to be seen", Duration::from_secs(5), || Ok(look(p) == after)).expect("seen");
    }
    mounts.into_iter().for_each(|m| m.finish(&[]).expect("log"));
}

/// An origin cannot reject a mount that has lost its lease. So before the lease expires, the mount
/// itself must fail any change that a call still waits for.
#[test]
fn a_change_does_not_outlive_its_lease() {
    let dir = scratch("leases").expect("scratch");
    let server = Ganesha::start(dir.path()).expect("ganesha");
    let worker = WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() };
    let mut cluster = Cluster::start(1, &[worker]).expect("cluster");
    let (masters, port) = (cluster.option(), format!("mount_port={}", server.mount_port()));
    let m = Mount::start(&server.url(), &["rw", &masters, &port, "retry_timeout=120s"], &[]).expect("mount");
    let path = m.path.join("f");
    let file = within(TIMEOUT, move || {
        fs::write(&path, b"before").expect("write");
        fs::OpenOptions::new().write(true).custom_flags(libc::O_DSYNC).open(&path).expect("open")
    });
    server.freeze().expect("freeze");
    cluster.masters[0].kill();
    let (file, took) = within(TIMEOUT, move || {
        let begun = std::time::Instant::now();
        file.write_all_at(b"during", 0).expect_err("the write must fail before the lease expires");
        (file, begun.elapsed())
    });
    assert_in_time("failing a write within its lease", took, Duration::from_secs(10));
    server.thaw().expect("thaw");
    cluster.start_masters().expect("master");
    within(TIMEOUT, move || {
        file.write_all_at(b"after.", 0).expect("with a new lease");
    });
    assert_eq!(fs::read(dir.path().join("f")).expect("origin"), b"after.");
    m.unmount().expect("unmount");
}
