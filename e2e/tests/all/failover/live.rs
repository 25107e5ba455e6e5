//! Tests changing the options of a running mount with `efc set`. A change must apply to the current
//! mount process and to its successors.

use super::read::embedded;
use super::upgrade::efc_fuse;
use super::write::KEYS;
use efc_e2e::load::TIMEOUT;
use efc_e2e::{Cluster, Mount, WorkerSpec, s3_with_bucket, wait_for, within};
use efc_testkit::oss::Identity;
use efc_testkit::{assert_in_time, scratch};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::{self, File};
use std::io::Read;
use std::ops::Range;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

fn set(m: &Mount, args: &[&str]) {
    let out = efc_fuse(m, "set", args);
    assert!(out.status.success(), "{out:?}");
}

fn refused(m: &Mount, option: &str, code: i32, why: &str) {
    let out = efc_fuse(m, "set", &[option]);
    let message = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.code() == Some(code) && message.contains(why), "{option}: {out:?}");
}

/// Kills the mount process and waits until its successor is ready.
pub(super) fn kill_and_await_successor(m: &Mount) {
    signal_and_await_successor(m, Signal::SIGKILL);
}

/// Sends `signal` to the mount process and waits until its successor is ready.
pub(super) fn signal_and_await_successor(m: &Mount, signal: Signal) {
    let pid = m.pid();
    kill(Pid::from_raw(pid as i32), signal).expect("signal");
    // The successor exists for a moment before its control socket is ready.
    wait_for("another process", TIMEOUT, || Ok(m.pid() != pid && m.stats().is_ok())).expect("replaced");
}

fn number(m: &Mount, pointer: &str) -> u64 {
    let stats = m.stats().expect("stats");
    stats.pointer(pointer).and_then(|v| v.as_u64()).unwrap_or_else(|| panic!("no {pointer} in {stats}"))
}

#[test]
fn read_ahead_and_log_level_can_be_changed_at_runtime() {
    let dir = scratch("options").expect("scratch");
    let cluster =
        Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }]).expect("cluster");
    let source = format!("file://{}", dir.path().display());
    let m = Mount::start(&source, &["ro", &cluster.option()], &[]).expect("mount");
    let pid = m.pid();
    for (option, code, why) in [
        ("threads=3", 7, "--option threads=3"),
        ("readahead=much", 2, "readahead"),
        ("speed=3", 2, "unknown"),
        ("log_level=a=b=c", 2, "not a filter"),
        ("memory=1MiB", 2, "memory"),
        ("staging_size=1GiB", 1, "object stores"),
        ("cache_memory=1GiB", 1, "embedded worker"),
        ("secret=anonymous", 1, "object stores"),
    ] {
        refused(&m, option, code, why);
    }
    // Reads the start of a new file. The kernel alone asks for at most 4 MiB more.
    let await_read_ahead = |name: &str| {
        let path = m.path.join(name);
        std::fs::write(dir.path().join(name), vec![7; 40 << 20]).expect("write");
        let fetched = || cluster.metric("efc_origin_bytes_total", "");
        let wanted = fetched().expect("a metric") + f64::from(22 << 20);
        within(TIMEOUT, move || File::open(path)?.read_exact(&mut vec![0; 16 << 20])).expect("read");
        wait_for("the read-ahead", TIMEOUT, || Ok(fetched()? >= wanted)).expect("read ahead");
    };
    // Reads a new file and returns whether it was read ahead. The threshold is 5%, because even
    // without read-ahead a request may reuse the rest of the previous request's last block.
    let is_read_ahead = |name: &str| {
        let path = m.path.join(name);
        std::fs::write(dir.path().join(name), vec![7; 16 << 20]).expect("write");
        let bytes = || m.stats().expect("stats")["tiers"]["client"]["bytes"].as_u64().unwrap_or(0);
        let before = bytes();
        assert_eq!(within(TIMEOUT, move || std::fs::read(path)).expect("read").len(), 16 << 20);
        (bytes() - before) as f64 > 0.05 * f64::from(16 << 20)
    };
    let traced = || m.log().expect("log").matches(" TRACE ").count();
    await_read_ahead("one");
    assert_eq!(traced(), 0);
    set(&m, &["readahead=0", "log_level=info,h2=trace"]);
    assert!(!is_read_ahead("two"));
    wait_for("a new TRACE line in the log", TIMEOUT, || Ok(traced() > 0)).expect("traced");
    assert_eq!(m.pid(), pid);
    kill_and_await_successor(&m);
    let before = traced();
    assert!(!is_read_ahead("three"));
    wait_for("a new TRACE line in the log", TIMEOUT, || Ok(traced() > before)).expect("traced");
    // The options also survive a replacement of the supervisor.
    set(&m, &["readahead=16MiB", "log_level=info"]);
    m.kill_supervisor().expect("another supervisor");
    kill_and_await_successor(&m);
    let before = traced();
    await_read_ahead("four");
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(traced(), before);
    m.finish(&["the mount process is gone", "the supervisor of this mount died"]).expect("log");
}

/// Writes a file from the end to the beginning, which forces all of its data into staging (the
/// local storage for unflushed writes).
fn write_backwards(path: &Path, mib: u64) -> std::io::Result<()> {
    let file = File::create(path)?;
    for at in (0..mib).rev() {
        file.write_all_at(&[at as u8; 1 << 20], at << 20)?;
    }
    Ok(())
}

/// Returns the pid of a mount's embedded worker.
fn worker(m: &Mount) -> u32 {
    let [_, worker] = embedded(m);
    worker.expect("a worker")
}

#[test]
fn memory_staging_and_cache_sizes_can_be_changed_at_runtime() {
    const MIB: u64 = 1 << 20;
    let s = s3_with_bucket();
    (0..12u8).for_each(|i| s.put("b", format!("f{i}"), vec![i; 4 << 20]));
    let disk = scratch("disk").expect("scratch");
    let cache_dir = format!("cache_dir={}", disk.path().display());
    let endpoint = format!("endpoint={}", s.endpoint());
    let options = ["rw", &endpoint, "memory=64MiB", "cache_memory=64MiB", &cache_dir, "cache_size=64MiB"];
    let m = Mount::start("s3://b", &options, &KEYS).expect("mount");
    let read_all = || {
        let path = m.path.clone();
        within(TIMEOUT, move || {
            (0..12u8).for_each(|i| assert!(fs::read(path.join(format!("f{i}"))).expect("read") == vec![i; 4 << 20]));
        });
    };
    read_all();
    // Listings and writes each get a quarter of `memory`, names an eighth, attributes 1/16 and
    // locations 1/32. This budget is the remainder.
    assert_eq!(number(&m, "/budget/1"), 18 * MIB);
    set(&m, &["memory=256MiB"]);
    assert_eq!(number(&m, "/budget/1"), 72 * MIB);
    set(&m, &["memory=64MiB"]);
    assert_eq!(number(&m, "/budget/1"), 18 * MIB);
    read_all();
    // If the staging space cannot hold one part, a file is uploaded before it is closed.
    let early = |name: &str| {
        let (path, before) = (m.path.join(name), m.log().expect("log").matches("before it is closed").count());
        within(TIMEOUT, move || write_backwards(&path, 64)).expect("write");
        let stored = s.get("b", name).expect("stored");
        assert!(stored.len() == 64 << 20 && (0..64).all(|i| stored[i << 20] == i as u8));
        m.log().expect("log").matches("before it is closed").count() > before
    };
    assert!(!early("one"));
    set(&m, &["staging_size=7MiB"]);
    assert!(early("two"));
    set(&m, &["staging_size=1GiB"]);
    assert!(!early("three"));
    // Shrinking the embedded worker's tiers evicts the excess immediately.
    let capacity = || number(&m, "/workers/0/capacity_bytes");
    assert_eq!(capacity(), 128 * MIB);
    set(&m, &["cache_memory=32MiB", "cache_size=32MiB"]);
    assert_eq!(capacity(), 64 * MIB);
    assert!(number(&m, "/workers/0/used_bytes") <= 64 * MIB);
    read_all();
    set(&m, &["cache_memory=200MiB"]);
    assert_eq!(capacity(), 232 * MIB);
    refused(&m, "cache_memory=3MiB", 2, "cache_memory");
    refused(&m, "cache_size=1", 1, "too small");
    assert_eq!(capacity(), 232 * MIB);
    // The new sizes survive restarts of the worker and of the mount process.
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(worker(&m) as i32), nix::sys::signal::Signal::SIGKILL)
        .expect("kill");
    let is_back = || Ok(m.stats()?.pointer("/workers/0/capacity_bytes").is_some_and(|c| *c == 232 * MIB));
    wait_for("the worker", TIMEOUT, is_back).expect("back");
    kill_and_await_successor(&m);
    assert_eq!((capacity(), number(&m, "/budget/1")), (232 * MIB, 18 * MIB));
    // An upgrade can resize the worker without restarting it.
    let before = worker(&m);
    let out = efc_fuse(&m, "upgrade", &["--option", "cache_memory=100MiB"]);
    assert!(out.status.success(), "{out:?}");
    assert_eq!((capacity(), worker(&m)), (132 * MIB, before));
    read_all();
    m.finish(&["the mount process is gone", "embedded process exited", "client::peers::pool", "client::ring"])
        .expect("log");
}

#[test]
fn credentials_can_be_changed_at_runtime() {
    let s = s3_with_bucket();
    (0..8u8).for_each(|i| s.put("b", format!("f{i}"), vec![i; 100_000]));
    let dir = scratch("keys").expect("scratch");
    let keys = |name: &str, text: &str| -> PathBuf {
        let path = dir.path().join(name);
        fs::write(&path, text).expect("write");
        fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).expect("chmod");
        path
    };
    let option = |path: &Path| format!("passwd_file={}", path.display());
    let first = option(&keys("first", "efckey:efcsecret"));
    let (other, wrong) = (option(&keys("other", "otherkey:othersecret")), option(&keys("wrong", "otherkey:no")));
    let cluster =
        Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }]).expect("cluster");
    let options = ["rw", &format!("endpoint={}", s.endpoint()), &cluster.option(), &first];
    let m = Mount::start("s3://b", &options, &[]).expect("mount");
    let works = |n: u8| {
        let path = m.path.clone();
        within(TIMEOUT, move || {
            assert!(fs::read(path.join(format!("f{n}"))).expect("read") == vec![n; 100_000]);
            fs::write(path.join(format!("w{n}")), [n]).expect("write");
        });
        assert_eq!(s.get("b", format!("w{n}")).expect("stored")[..], [n]);
    };
    works(0);
    let pid = m.pid();
    let other_key = || Identity::new("otherkey", "othersecret");
    // The store does not know the new key yet, so the mount keeps the old one.
    refused(&m, &other, 1, "keeps its previous credentials");
    s.set_identities(vec![Identity::new("efckey", "efcsecret"), other_key()]);
    refused(&m, &wrong, 1, "keeps its previous credentials");
    refused(&m, "passwd_file=/none", 2, "passwd_file");
    works(1);
    set(&m, &[&other]);
    // Revoke the first key. Neither the mount process nor the worker may still be using it.
    s.set_identities(vec![other_key()]);
    works(2);
    assert_eq!(m.pid(), pid);
    assert!(number(&m, "/workers/0/origin_requests") > 0);
    kill_and_await_successor(&m);
    works(3);
    // Switch from a password file to a secret directory.
    let secret = dir.path().join("secret");
    fs::create_dir(&secret).expect("mkdir");
    fs::write(secret.join("access-key-id"), "thirdkey").expect("write");
    fs::write(secret.join("access-key-secret"), "thirdsecret").expect("write");
    s.set_identities(vec![other_key(), Identity::new("thirdkey", "thirdsecret")]);
    set(&m, &[&format!("secret=dir:{}", secret.display())]);
    s.set_identities(vec![Identity::new("thirdkey", "thirdsecret")]);
    fs::remove_file(dir.path().join("other")).expect("remove");
    works(4);
    kill_and_await_successor(&m);
    works(5);
    m.finish(&["the mount process is gone"]).expect("log");
}

#[test]
fn rate_limits_can_be_changed_at_runtime() {
    const MIB: usize = 1 << 20;
    let s = s3_with_bucket();
    (0..4u8).for_each(|i| s.put("b", format!("f{i}"), vec![i; 4 * MIB]));
    (0..80).for_each(|i| s.put("b", format!("d{i}/f"), vec![1]));
    let cluster =
        Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() }]).expect("cluster");
    let options = ["rw", &format!("endpoint={}", s.endpoint()), &cluster.option(), "bandwidth=1GiB"];
    let m = Mount::start("s3://b", &options, &KEYS).expect("mount");
    let pid = m.pid();
    refused(&m, "bandwidth=much", 2, "bandwidth");
    refused(&m, "request_rate=-1", 2, "request_rate");
    // The rate limiter allows a burst of one second's worth of bytes, so a limited transfer takes
    // at least `bytes / rate - 1` seconds.
    let read_of = |m: &Mount, name: &str, byte: u8| {
        let (path, began) = (m.path.join(name), Instant::now());
        within(TIMEOUT, move || assert!(fs::read(path).expect("read") == vec![byte; 4 * MIB]));
        began.elapsed().as_secs_f64()
    };
    let read = |n: u8| read_of(&m, &format!("f{n}"), n);
    let written = |name: &str| {
        let (path, began) = (m.path.join(name), Instant::now());
        within(TIMEOUT, move || fs::write(path, vec![9; 4 * MIB])).expect("write");
        assert_eq!(s.get("b", name).expect("stored").len(), 4 * MIB);
        began.elapsed().as_secs_f64()
    };
    let (unlimited, limited) = (0.0..2.0, 2.9..30.0);
    let checked = |took: f64, wanted: &Range<f64>| {
        assert!(took >= wanted.start, "{took} s is too fast for the limit");
        assert_in_time("moving 4 MiB", Duration::from_secs_f64(took), Duration::from_secs_f64(wanted.end));
    };
    checked(read(0), &unlimited);
    checked(written("w0"), &unlimited);
    // The mount process limits writes, and the worker limits reads.
    set(&m, &["bandwidth=1MiB"]);
    checked(read(1), &limited);
    checked(written("w1"), &limited);
    assert!(number(&m, "/workers/0/origin_bytes") >= 4 * MIB as u64);
    // A successor inherits the limit.
    kill_and_await_successor(&m);
    assert_ne!(m.pid(), pid);
    checked(read(2), &limited);
    set(&m, &["bandwidth=0"]);
    checked(read(3), &unlimited);
    // Lifting the limit wakes requests that were waiting under the old rate.
    set(&m, &["request_rate=1"]);
    let path = m.path.clone();
    let names = move |i: u32| fs::read_dir(path.join(format!("d{i}"))).expect("list").count();
    let lists = std::thread::spawn(move || (0..80).map(names).sum::<usize>());
    std::thread::sleep(Duration::from_secs(3));
    assert!(!lists.is_finished());
    set(&m, &["request_rate=0"]);
    assert_eq!(within(TIMEOUT, move || lists.join().expect("lists")), 80);
    // A mount's own limit overrides the limit of its dataset.
    let dir = scratch("dataset").expect("scratch");
    fs::write(dir.path().join("f"), vec![5; 4 * MIB]).expect("write");
    let source = format!("file://{}", dir.path().display());
    cluster.efc(&["dataset", "create", "data", &source, "-o", "bandwidth=1"]).expect("dataset");
    let of_dataset = Mount::start("dataset://data", &[&cluster.option(), "bandwidth=1MiB"], &[]).expect("mount");
    checked(read_of(&of_dataset, "f", 5), &limited);
    set(&of_dataset, &["bandwidth=0"]);
    fs::write(dir.path().join("g"), vec![6; 4 * MIB]).expect("write");
    checked(read_of(&of_dataset, "g", 6), &unlimited);
    of_dataset.finish(&[]).expect("log");
    m.finish(&["the mount process is gone"]).expect("log");
}
