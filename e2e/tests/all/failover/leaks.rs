//! Tests that twenty takeovers (replacements of the mount process) leak no memory, descriptors,
//! threads or inodes.

use super::write::{TestOrigin, WriteFixture, changes, names, rig, trees};
use efc_e2e::load::Load;
use efc_e2e::within;
use nix::mount::{MsFlags, mount};
use std::time::Duration;

/// The tolerated variation in the memory usage of the mount process, in bytes.
const PROCESS_SLACK: u64 = 16 << 20;
const SUPERVISOR_SLACK: u64 = 1 << 20;
/// How long to wait before sampling. Idle threads exit and release their memory after 10 s.
const IDLE: Duration = Duration::from_secs(12);

#[derive(Debug)]
struct ResourceUsage {
    /// Anonymous and shared memory in bytes. The binary's pages are excluded, because the kernel
    /// loads and evicts them at any time.
    memory: u64,
    fds: u64,
    threads: u64,
}

/// Counts a process's descriptors, except for its connections to `store_port`. That pool is as
/// large as the latest burst of requests was.
fn descriptors(pid: u32, store_port: u16) -> u64 {
    let sockets = std::fs::read_to_string(format!("/proc/{pid}/net/tcp")).expect("sockets");
    let rows = sockets.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    let to_store = rows.filter(|row| row[2].ends_with(&format!(":{store_port:04X}")));
    let pooled = Vec::from_iter(to_store.map(|row| std::path::PathBuf::from(format!("socket:[{}]", row[9]))));
    let targets = std::fs::read_dir(format!("/proc/{pid}/fd")).expect("fds").flat_map(|fd| fd?.path().read_link());
    targets.filter(|target| !pooled.contains(target)).count() as u64
}

fn used(pid: u32, store_port: u16) -> ResourceUsage {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("status");
    let number = |name: &str| {
        let line = status.lines().find_map(|l| l.strip_prefix(name)).expect("line");
        line.trim().trim_end_matches(" kB").parse::<u64>().expect("number")
    };
    let fds = descriptors(pid, store_port);
    ResourceUsage { memory: (number("RssAnon:") + number("RssShmem:")) << 10, fds, threads: number("Threads:") }
}

#[derive(Debug)]
struct Sample {
    supervisor: ResourceUsage,
    process: ResourceUsage,
    inodes: u64,
}

fn sample(r: &WriteFixture) -> Sample {
    let port_of = |endpoint: String| endpoint.rsplit(':').next()?.parse().ok();
    let store_port = if let TestOrigin::Bucket(server) = &r.origin { port_of(server.endpoint()) } else { None };
    let (m, store_port) = (&r.mount, store_port.unwrap_or(0));
    // A remount makes the kernel evict this mount's dentries and send FORGET shortly afterwards.
    // `drop_caches` would affect all mounts and disturb other tests that count requests.
    let path = m.path.clone();
    let flags = MsFlags::MS_REMOUNT | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    within(Duration::from_secs(30), move || {
        mount(None::<&str>, &path, None::<&str>, flags, None::<&str>).expect("remount");
    });
    std::thread::sleep(IDLE);
    let inodes = m.stats().expect("stats")["inodes"].as_u64().expect("inodes");
    Sample { supervisor: used(m.supervisor(), 0), process: used(m.pid(), store_port), inodes }
}

fn work(r: &WriteFixture) -> Load {
    let (path, has_links) = (r.mount.path.clone(), r.has_links());
    Load::start(3, move |t| match t {
        0 => names(path.clone(), has_links),
        1 => changes(path.clone()),
        _ => trees(path.clone()),
    })
}

/// Runs a fixed workload and then takes a sample. Read-ahead data stays in memory, so samples are
/// comparable only after the same work.
fn used_by_work(r: &WriteFixture) -> Sample {
    let load = work(r);
    load.advance(600);
    load.finish();
    // The mount closes the pipes of its replies twice a second.
    std::thread::sleep(std::time::Duration::from_secs(1));
    sample(r)
}

fn takeovers(origin: &str) {
    let r = rig(origin, &[]);
    let before = used_by_work(&r);
    let load = work(&r);
    for n in 0..20 {
        if n % 5 == 4 {
            r.mount.wait_until_stable().expect("alive");
        }
        load.advance(60);
        load.kill(&r.mount);
    }
    load.finish();
    let after = used_by_work(&r);
    println!("{origin}: before {before:?}\n{origin}: after {after:?}");
    let both =
        [(&before.supervisor, &after.supervisor, SUPERVISOR_SLACK), (&before.process, &after.process, PROCESS_SLACK)];
    for (was, is, slack) in both {
        assert!(is.memory <= was.memory + slack, "memory: {was:?}, {is:?}");
        assert!(is.fds <= was.fds + 4, "descriptors: {was:?}, {is:?}");
        assert!(is.threads <= was.threads + 4, "threads: {was:?}, {is:?}");
    }
    assert_eq!(after.inodes, before.inodes, "inodes");
    r.unmount(&["the mount process is gone"]);
}

#[test]
fn twenty_takeovers_of_a_directory_leak_nothing() {
    takeovers("file");
}

#[test]
fn twenty_takeovers_of_a_bucket_leak_nothing() {
    takeovers("s3");
}

#[test]
fn listings_that_a_crash_interrupts_leak_no_inodes() {
    const FILES: usize = 300;
    let r = rig("file", &[]);
    let path = r.mount.path.clone();
    let load = Load::start(4, move |thread| {
        let dir = path.join(thread.to_string());
        std::fs::create_dir(&dir).expect("mkdir");
        (0..FILES).for_each(|n| std::fs::write(dir.join(n.to_string()), "").expect("create"));
        Box::new(move || assert_eq!(std::fs::read_dir(&dir).expect("list").count(), FILES))
    });
    for _ in 0..4 {
        load.advance(100);
        load.kill(&r.mount);
    }
    load.finish();
    assert_eq!(sample(&r).inodes, 1, "only the root should be left");
    r.unmount(&["the mount process is gone"]);
}
