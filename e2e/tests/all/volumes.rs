//! Tests volumes, which are directories with a quota and rate limits that all mounts enforce
//! together.

use efc_e2e::{Mount, Source, wait_for, within};
use nix::sys::statvfs::statvfs;
use serde_json::Value;
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);
const MIB: u64 = 1 << 20;
/// How long a changed limit or usage count may take to propagate.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `efc volume ARGS` against the cluster of `source`.
fn volume(source: &Source, args: &[&str]) -> Value {
    let (_, options) = source.address();
    let mut command = Command::new(efc_e2e::program("efc").expect("efc"));
    command.arg("volume").args(args).args(["--master", &source.cluster.master_addrs(), "--json"]);
    command.envs(source.target().iter().flat_map(|t| t.env()));
    if args[0] == "create" {
        command.args(options.iter().flat_map(|option| ["-o", option]));
    }
    let out = command.output().expect("run");
    assert!(out.status.success(), "{args:?}: {}", String::from_utf8_lossy(&out.stderr));
    serde_json::from_slice(&out.stdout).expect("JSON")
}

/// Creates the directory `team` through a mount and turns it into a volume with the given limits.
pub(crate) fn create_volume(source: &Source, mount: &Mount, limits: &[&str]) -> PathBuf {
    let dir = mount.path.join("team");
    let made = dir.clone();
    within(TIMEOUT, move || fs::create_dir(made).expect("mkdir"));
    let url = format!("{}/team", source.address().0);
    volume(source, &[&["create", "team", &url], limits].concat());
    let size = df(&mount.path).0;
    wait_for("the limit", UPDATE_TIMEOUT, || Ok(df(&dir).0 != size)).expect("the mount sees the limit");
    dir
}

fn is_full(e: &std::io::Error) -> bool {
    e.kind() == ErrorKind::QuotaExceeded
}

/// Writes until the volume is full. Returns the number of bytes written.
fn fill(path: &Path, piece: usize) -> u64 {
    let mut file = OpenOptions::new().create(true).append(true).open(path).expect("open");
    let (piece, mut written) = (vec![7; piece], 0);
    loop {
        match file.write(&piece) {
            Ok(n) => written += n as u64,
            Err(e) if is_full(&e) => return written,
            Err(e) => panic!("{}: {e}", path.display()),
        }
    }
}

/// Fills the volume with ten writers spread over `mounts`. Returns the number of bytes written.
fn fill_together(mounts: &[Mount], dir: &str) -> u64 {
    let writers: Vec<_> = (0..10)
        .map(|i| {
            let path = mounts[i % mounts.len()].path.join(dir).join(format!("f{i}"));
            thread::spawn(move || fill(&path, 128 << 10))
        })
        .collect();
    within(TIMEOUT, move || writers.into_iter().map(|w| w.join().expect("writer")).sum())
}

/// Returns the total and free space in MiB, as `df` shows them.
fn df(path: &Path) -> (u64, u64) {
    let path = path.to_path_buf();
    let stats = within(TIMEOUT, move || statvfs(&path).expect("statfs"));
    let unit = stats.fragment_size();
    (stats.blocks() * unit / MIB, stats.blocks_free() * unit / MIB)
}

fn writers_stop_at_the_limit(kind: &str) {
    let source = Source::new(kind);
    let mounts: Vec<Mount> = (0..3).map(|_| source.mount(&["rw"])).collect();
    let dir = create_volume(&source, &mounts[0], &["--size", "100MiB"]);
    // The other mounts learn about the volume at their next poll.
    for mount in &mounts {
        let team = mount.path.join("team");
        wait_for("the limit", UPDATE_TIMEOUT, || Ok(df(&team).0 == 100)).expect("the mount sees the limit");
    }
    let written = fill_together(&mounts, "team");
    assert!((99 * MIB..=100 * MIB).contains(&written), "{written}");
    wait_for("df", UPDATE_TIMEOUT, || {
        Ok(mounts.iter().all(|m| df(&m.path.join("team")) == (100, (100 * MIB - written) / MIB)))
    })
    .expect("the same everywhere");
    assert_ne!(df(&mounts[0].path).0, 100, "the source itself has no limit");

    volume(&source, &["set", "team", "--size", "150MiB"]);
    let resized = Instant::now();
    let late = mounts[2].path.join("team/late");
    wait_for("room", UPDATE_TIMEOUT, || {
        let late = late.clone();
        Ok(within(TIMEOUT, move || fill(&late, 1 << 20)) > 0)
    })
    .expect("the new limit holds");
    println!("{kind}: {written} bytes at the first limit; the new one held after {:?}", resized.elapsed());
    let more = fill_together(&mounts, "team");
    let all = volume(&source, &["show", "team"])["used"]["bytes"].as_u64().expect("used");
    let left = 150 * MIB - all;
    assert!(left < MIB, "{more} more, {left} left");

    // Removing a file frees its space.
    let first = dir.join("f0");
    within(TIMEOUT, move || {
        let length = fs::metadata(&first).expect("stat").len();
        fs::remove_file(&first).expect("unlink");
        let again = fill(&first, 64 << 10);
        assert!(again + (64 << 10) > length, "{again} of {length}");
    });
    for mount in mounts {
        mount.finish(&[]).expect("clean end");
    }
}

#[test]
fn file_writers_on_three_mounts_stop_at_the_limit() {
    writers_stop_at_the_limit("file");
}

#[test]
fn nfs_writers_on_three_mounts_stop_at_the_limit() {
    writers_stop_at_the_limit("nfs");
}

#[test]
fn s3_writers_on_three_mounts_stop_at_the_limit() {
    writers_stop_at_the_limit("s3");
}

/// Checks how each way of adding or removing data changes the volume's usage.
fn check_usage_accounting(kind: &str) {
    let source = Source::new(kind);
    let m = source.mount(&["rw"]);
    let dir = create_volume(&source, &m, &["--size", "10MiB", "--files", "20"]);
    let used = || {
        let used = &volume(&source, &["show", "team"])["used"];
        (used["bytes"].as_i64().expect("bytes"), used["files"].as_i64().expect("files"))
    };
    let counted = |what: &str, bytes: i64, files: i64| {
        wait_for(what, UPDATE_TIMEOUT, || Ok(used() == (bytes, files)))
            .unwrap_or_else(|e| panic!("{e}: {:?}, not {:?}", used(), (bytes, files)));
    };
    let work = |work: fn(PathBuf)| {
        let dir = dir.clone();
        within(TIMEOUT, move || work(dir));
    };
    work(|dir| {
        fs::create_dir(dir.join("d")).expect("mkdir");
        fs::write(dir.join("d/a"), vec![1; 1000]).expect("write");
        std::os::unix::fs::symlink("a", dir.join("d/l")).expect("symlink");
    });
    counted("a directory, a file and a link", 1000, 3);
    work(|dir| {
        let file = File::options().write(true).open(dir.join("d/a")).expect("open");
        file.write_all_at(&[2; 500], 0).expect("overwrite");
        file.set_len(5000).expect("extend");
        file.write_all_at(&[2; 500], 6000).expect("write past the end");
    });
    counted("a longer file", 6500, 3);
    work(|dir| {
        File::options().write(true).open(dir.join("d/a")).expect("open").set_len(200).expect("truncate");
        fs::write(dir.join("b"), vec![1; 300]).expect("write");
        fs::rename(dir.join("b"), dir.join("d/a")).expect("replace");
    });
    counted("a replaced file", 300, 3);
    work(|dir| {
        let top = dir.parent().expect("mount");
        fs::write(top.join("outside"), "x").expect("write outside");
        for (from, to) in [("outside", "team/in"), ("team/d/a", "out"), ("team/d", "out")] {
            let e = fs::rename(top.join(from), top.join(to)).expect_err("into another volume");
            assert_eq!(e.kind(), ErrorKind::CrossesDevices, "{from} {to}: {e}");
        }
        let e = fs::hard_link(top.join("outside"), dir.join("in")).expect_err("into another volume");
        assert_eq!(e.kind(), ErrorKind::CrossesDevices, "{e}");
        for busy in [fs::rename(&dir, top.join("else")), fs::remove_dir(&dir)] {
            assert_eq!(busy.expect_err("the volume itself").kind(), ErrorKind::ResourceBusy);
        }
        let file = File::options().write(true).open(dir.join("d/a")).expect("open");
        assert!(is_full(&file.set_len(11 << 20).expect_err("too long")));
        let made = (0..).take_while(|i| match File::create(dir.join(format!("n{i}"))) {
            Ok(_) => true,
            Err(e) if is_full(&e) => false,
            Err(e) => panic!("{e}"),
        });
        assert_eq!(made.count(), 17);
        assert!(is_full(&fs::create_dir(dir.join("e")).expect_err("no room")));
        assert_eq!(fs::metadata(dir.join("d/a")).expect("stat").size(), 300);
    });
    counted("all files", 300, 20);
    work(|dir| {
        fs::remove_dir_all(dir.join("d")).expect("rm -r");
        (0..17).for_each(|i| fs::remove_file(dir.join(format!("n{i}"))).expect("unlink"));
    });
    counted("nothing", 0, 0);
    m.finish(&[]).expect("clean end");
}

#[test]
fn usage_tracks_every_change_in_a_directory() {
    check_usage_accounting("file");
}

#[test]
fn usage_tracks_every_change_in_a_bucket() {
    check_usage_accounting("s3");
}

/// The usage count survives kills of the mount process and an outage of the masters. The writers
/// see no error, although the outage outlasts their leases.
#[test]
fn counts_survive_kills() {
    let mut source = Source::new("file");
    let m = source.mount(&["rw"]);
    let dir = create_volume(&source, &m, &["--size", "1GiB"]);
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..3)
        .map(|i| {
            let (path, stop) = (dir.join(format!("f{i}")), stop.clone());
            thread::spawn(move || {
                let mut file = File::create(&path).expect("create");
                while !stop.load(Relaxed) {
                    file.write_all(&[1; 10_000]).expect("write");
                    thread::sleep(Duration::from_millis(1));
                }
            })
        })
        .collect();
    for _ in 0..8 {
        thread::sleep(Duration::from_millis(700));
        m.kill_server();
    }
    // A mount process cannot start without the masters, so wait for the last successor's lease.
    let ready = dir.join("ready");
    within(TIMEOUT, move || File::create(ready).map(drop).expect("create"));
    source.cluster.masters[0].kill();
    let lost = "the session with the masters was lost";
    wait_for("the end of the lease", TIMEOUT, || Ok(m.log()?.contains(lost))).expect("outage");
    source.cluster.start_masters().expect("masters");
    thread::sleep(Duration::from_secs(1));
    stop.store(true, Relaxed);
    within(TIMEOUT, move || writers.into_iter().for_each(|w| w.join().expect("writer")));
    let origin = source.dir.path().join("team");
    let there: u64 =
        fs::read_dir(&origin).expect("list").map(|e| e.expect("entry").metadata().expect("stat").len()).sum();
    // A write that was in flight during a kill may be counted twice or not at all.
    let tolerance = 8 * 3 * 10_000;
    let used = || volume(&source, &["show", "team"])["used"]["bytes"].as_u64().expect("used");
    wait_for("the count", UPDATE_TIMEOUT, || Ok(used().abs_diff(there) <= tolerance))
        .unwrap_or_else(|e| panic!("{e}: {} bytes counted, {there} at the origin", used()));
    println!("{} counted, {there} there", used());
    let counted = volume(&source, &["count", "team"]);
    assert_eq!(counted["used"]["bytes"], there);
    let killed_at_its_start = "did not receive the state kept for it";
    m.finish(&["starting a successor", "masters do not answer", "no master is reachable", killed_at_its_start, lost])
        .expect("clean end");
}

/// The minimum time for transferring 16 MiB at 4 MiB/s. The first second's worth is allowed as a
/// burst.
const THROTTLED_MIN: Duration = Duration::from_millis(2900);

fn time_of(work: impl FnOnce() + Send + 'static) -> Duration {
    let begun = Instant::now();
    within(TIMEOUT, work);
    begun.elapsed()
}

#[test]
fn each_mount_enforces_the_rate_limit_of_a_volume() {
    let source = Source::new("file");
    let (writer, reader) = (source.mount(&["rw"]), source.mount(&["ro"]));
    let dir = create_volume(&source, &writer, &["--size", "1GiB"]);
    let (content, there) = (vec![7; 16 * MIB as usize], reader.path.join("team"));
    let write = |name: &str| {
        let (path, content) = (dir.join(name), content.clone());
        time_of(move || fs::write(path, content).expect("write"))
    };
    let read = |name: &str| {
        let path = there.join(name);
        time_of(move || assert_eq!(fs::read(path).expect("read").len() as u64, 16 * MIB))
    };
    write("first");
    write("second");
    let limits = &volume(&source, &["set", "team", "--bandwidth", "4MiB", "--readahead", "1MiB"])["io_limits"];
    assert_eq!(limits["bandwidth"], 4 * MIB);
    wait_for("throttling", UPDATE_TIMEOUT, || Ok(write("third") > THROTTLED_MIN)).expect("writes are throttled");
    assert!(read("first") > THROTTLED_MIN, "reads should be throttled too");
    let other = writer.path.join("other");
    assert!(
        time_of(move || fs::write(other, vec![7; 16 * MIB as usize]).expect("write")) < THROTTLED_MIN,
        "writes outside the volume should not be throttled"
    );
    volume(&source, &["set", "team", "--bandwidth", "0"]);
    wait_for("full speed", UPDATE_TIMEOUT, || Ok(write("third") < THROTTLED_MIN)).expect("writers are free again");
    for mount in [writer, reader] {
        mount.finish(&[]).expect("clean end");
    }
}

#[test]
fn a_quota_applies_through_every_path_to_the_directory() {
    let source = Source::new("file");
    let m = source.mount(&["rw"]);
    create_volume(&source, &m, &["--size", "10MiB"]);
    std::os::unix::fs::symlink("team", source.dir.path().join("link")).expect("symlink");
    for way in ["link", "team/../link", "./team"] {
        let url = format!("{}/{way}", source.address().0);
        let other = Mount::start(&url, &["rw", &source.cluster.option()], &[]).expect("mount");
        assert_eq!(df(&other.path).0, 10, "{way}");
        other.finish(&[]).expect("clean end");
    }
    m.finish(&[]).expect("clean end");
}
