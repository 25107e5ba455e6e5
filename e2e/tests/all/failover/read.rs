//! Tests failover of read-only mounts.

use efc_e2e::load::{Load, TIMEOUT};
use efc_e2e::{Cluster, Mount, WorkerSpec, s3_with_bucket, wait_for, within};
use efc_testkit::assert_in_time;
use efc_testkit::oss::OssServer;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const FILES: usize = 40;
const LEN: usize = 300_000;

fn content(i: usize) -> Vec<u8> {
    (0..LEN).map(|k| ((k * 31) ^ (i * 7)) as u8).collect()
}

/// Starts threads that read, list and look up files. They panic on any error.
fn load(path: &Path) -> Load {
    let path = path.to_path_buf();
    Load::start(4, move |t| {
        let path = path.clone();
        let mut i = t * 11;
        Box::new(move || {
            i = (i + 1) % FILES;
            step(t, i, &path);
        })
    })
}

fn step(thread: usize, i: usize, path: &Path) {
    if thread == 3 {
        let names = fs::read_dir(path.join("d")).expect("list").map(|e| e.expect("entry").file_name());
        assert_eq!(names.count(), FILES);
        let missing = fs::metadata(path.join(format!("d/none{i}")));
        assert_eq!(missing.err().map(|e| e.kind()), Some(std::io::ErrorKind::NotFound));
        return;
    }
    let file = File::open(path.join(format!("d/f{i:03}"))).expect("open");
    // Evict the file from the page cache, so that the read reaches the mount process.
    let _ = nix::fcntl::posix_fadvise(&file, 0, 0, nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    let mut got = vec![0; LEN];
    file.read_exact_at(&mut got, 0).expect("read");
    assert_eq!(got, content(i), "file {i}");
}

struct ReadFixture {
    mount: Mount,
    _cluster: Cluster,
    _store: OssServer,
}

fn rig() -> ReadFixture {
    let s = s3_with_bucket();
    (0..FILES).for_each(|i| s.put("b", format!("d/f{i:03}"), content(i)));
    let worker = WorkerSpec { memory: "128MiB".into(), ..WorkerSpec::default() };
    let cluster = Cluster::start(1, &[worker]).expect("cluster");
    let options = [&cluster.option(), &format!("endpoint={}", s.endpoint())[..], "region=us-east-1"];
    let mount = Mount::start("s3://b", &options, &s.target().env()).expect("mount");
    ReadFixture { mount, _cluster: cluster, _store: s }
}

fn inode_numbers(path: PathBuf) -> Vec<u64> {
    within(TIMEOUT, move || {
        (0..FILES).map(|i| fs::metadata(path.join(format!("d/f{i:03}"))).expect("stat").ino()).collect()
    })
}

#[test]
fn a_killed_mount_process_is_replaced_without_errors() {
    const KILLS: u64 = 12;
    let r = rig();
    let path = r.mount.path.clone();
    let before = inode_numbers(path.clone());
    let (held, mut listing) = within(TIMEOUT, {
        let path = path.clone();
        move || {
            let held = File::open(path.join("d/f001")).expect("open");
            let mut listing = fs::read_dir(path.join("d")).expect("list");
            listing.next().expect("an entry").expect("entry");
            (held, listing)
        }
    });
    let load = load(&path);
    for n in 0..KILLS {
        load.advance(10 + n * 3);
        let pid = r.mount.pid();
        r.mount.kill_server();
        wait_for("another mount process", TIMEOUT, || Ok(r.mount.pid() != pid)).expect("replaced");
        load.advance(20);
        if n % 4 == 3 {
            r.mount.wait_until_stable().expect("alive");
        }
    }
    println!("{KILLS} kills, longest step {:?}", load.finish());
    assert_eq!(inode_numbers(path.clone()), before, "inode numbers must not change");
    within(TIMEOUT, move || {
        let mut got = Vec::new();
        (&held).read_to_end(&mut got).expect("the open file should stay readable");
        assert_eq!(got, content(1));
        let rest: Vec<_> = listing.by_ref().map(|e| e.expect("continue the open listing").file_name()).collect();
        assert_eq!(rest.len(), FILES - 1);
    });
    r.mount.finish(&["the mount process is gone", "no supervisor"]).expect("log");
}

#[test]
fn a_mount_process_that_hangs_is_replaced() {
    let r = rig();
    let load = load(&r.mount.path);
    load.advance(20);
    let took = load.hang(&r.mount, 20).elapsed();
    println!("replaced after {took:?}, longest step {:?}", load.finish());
    assert_in_time("replacing a hung process", took, Duration::from_secs(12));
    r.mount.finish(&["the mount process is gone", "does not answer"]).expect("log");
}

#[test]
fn a_signal_to_either_process_unmounts() {
    for server in [false, true] {
        let r = rig();
        let (path, started) = (r.mount.path.clone(), r.mount.started());
        let pid = if server { r.mount.pid() } else { started };
        assert_eq!(server, pid != started, "the mount process and its supervisor must have different pids");
        kill(Pid::from_raw(pid as i32), Signal::SIGTERM).expect("signal");
        let mounted =
            || fs::read_to_string("/proc/self/mountinfo").expect("mounts").contains(&path.display().to_string());
        wait_for("the mount to go", TIMEOUT, || Ok(!mounted())).expect("unmounted");
        r.mount.wait_for_exit().expect("a clean exit");
    }
}

/// Returns the pids of a mount's embedded master and worker, in that order.
pub(super) fn embedded(mount: &Mount) -> [Option<u32>; 2] {
    let dir = mount.path.parent().expect("parent").display().to_string();
    let all = fs::read_dir("/proc").expect("proc").filter_map(|e| e.ok()?.file_name().to_str()?.parse::<u32>().ok());
    let lines = all.map(|pid| (pid, fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default()));
    let lines: Vec<_> = lines.map(|(pid, l)| (pid, String::from_utf8_lossy(&l).into_owned())).collect();
    ["master", "worker"].map(|role| {
        let is_it = |l: &str| l.split('\0').nth(1) == Some(role) && l.contains(&dir);
        lines.iter().find(|(_, l)| is_it(l)).map(|(pid, _)| *pid)
    })
}

/// The embedded cluster keeps running and keeps its memory tier when the mount process is killed or
/// upgraded.
#[test]
fn an_embedded_cluster_outlives_the_mount_process() {
    let s = s3_with_bucket();
    (0..FILES).for_each(|i| s.put("b", format!("d/f{i:03}"), content(i)));
    let options = [&format!("endpoint={}", s.endpoint())[..], "region=us-east-1", "cache_memory=128MiB"];
    let mut mount = Mount::start("s3://b", &options, &s.target().env()).expect("mount");
    let path = mount.path.clone();
    within(TIMEOUT, move || (0..FILES).for_each(|i| step(0, i, &path)));
    let fetched = |mount: &Mount| mount.stats().expect("stats")["workers"][0]["origin_bytes"].as_u64().expect("bytes");
    let (cluster, bytes) = (embedded(&mount), fetched(&mount));
    assert!(cluster.iter().all(Option::is_some) && bytes >= (FILES * LEN) as u64, "{cluster:?} {bytes}");
    let load = load(&mount.path);
    for _ in 0..4 {
        load.advance(20);
        load.kill(&mount);
        assert_eq!(embedded(&mount), cluster);
    }
    super::upgrade::upgrade(&mount, &efc_e2e::program("efc").expect("program"));
    load.advance(20);
    println!("longest step {:?}", load.finish());
    assert_eq!((embedded(&mount), fetched(&mount)), (cluster, bytes), "nothing may be fetched again");
    // A successor restarts the embedded processes even though it did not spawn them.
    for (n, pid) in cluster.into_iter().enumerate() {
        kill(Pid::from_raw(pid.expect("pid") as i32), Signal::SIGKILL).expect("kill");
        let is_replaced = || Ok(embedded(&mount)[n].is_some_and(|p| Some(p) != pid));
        wait_for("a replacement for the killed master or worker", TIMEOUT, is_replaced).expect("restart");
    }
    let path = mount.path.clone();
    wait_for("the worker", TIMEOUT, || Ok(mount.stats()?["workers"][0]["error"].is_null())).expect("serves");
    within(TIMEOUT, move || (0..FILES).for_each(|i| step(0, i, &path)));
    // The embedded cluster exits once both the supervisor and the mount process are gone.
    mount.kill();
    wait_for("the embedded cluster to exit", TIMEOUT, || Ok(embedded(&mount) == [None, None])).expect("ended");
}

#[test]
fn mounts_without_leases_are_taken_over_while_the_masters_are_down() -> anyhow::Result<()> {
    let worker = WorkerSpec { memory: "16MiB".into(), ..WorkerSpec::default() };
    let mut cluster = Cluster::start(1, std::slice::from_ref(&worker))?;
    let dir = efc_testkit::scratch("no-masters")?;
    let url = |name: &str| format!("file://{}", dir.path().join(name).display());
    for name in ["a", "b"] {
        fs::create_dir(dir.path().join(name))?;
        fs::write(dir.path().join(name).join("f"), content(0))?;
    }
    let mounts = ["a", "b"].map(|name| serde_json::json!({ "path": format!("/{name}"), "source": url(name) }));
    let definition = dir.path().join("dataset.json");
    fs::write(&definition, serde_json::json!({ "name": "both", "mounts": mounts }).to_string())?;
    cluster.efc(&["dataset", "create", "--from-file", &definition.display().to_string()])?;
    let start = |source: &str, options| Mount::start(source, &[&cluster.option(), options], &[]);
    let mounts = [
        (start("dataset://both", "ro,workers_only")?, "b/f"),
        (start("dataset://both/a", "rw,consistency=ttl=5")?, "f"),
        (start(&url("a"), "ro,workers_only")?, "f"),
    ];
    // Only the latest ring has a worker that is alive.
    cluster.add_worker(&worker)?;
    cluster.workers[0].drain()?;
    let epoch = cluster.efc(&["ring", "show"])?["epoch"].as_u64();
    for (mount, _) in &mounts {
        wait_for("the new ring", TIMEOUT, || Ok(mount.stats()?["ring_epoch"].as_u64() >= epoch))?;
    }
    cluster.masters[0].kill();

    let refused = super::upgrade::efc_fuse(&mounts[0].0, "upgrade", &[]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("an upgrade needs the masters"), "{refused:?}");
    // The second successor has only what the first one passed on.
    for takeovers in [1, 2] {
        mounts.iter().for_each(|(mount, _)| mount.kill_server());
        for (mount, _) in &mounts {
            wait_for("a successor", TIMEOUT, || Ok(mount.stats().is_ok_and(|s| s["takeovers"] == takeovers)))?;
        }
    }
    let written = mounts[1].0.path.join("new");
    within(TIMEOUT, move || fs::write(written, "x"))?;
    for (mount, file) in &mounts {
        let file = mount.path.join(file);
        assert!(within(TIMEOUT, move || fs::read(file))? == content(0));
    }
    cluster.start_masters()?;
    mounts.into_iter().try_for_each(|(mount, _)| mount.unmount())
}
