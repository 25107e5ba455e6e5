//! Tests that readers see only delays when workers, masters or the origin crash, leave, return or
//! misbehave. Reads fail only if the origin stays broken until they time out.
//!
//! The readers verify every byte and bypass the page cache (see [`efc_e2e::reader`]).

use anyhow::{Context, Result, ensure};
use efc_client::master::MasterClient;
use efc_client::ring::ring_of;
use efc_common::id::{ContentId, RingEpoch};
use efc_common::ring::{Ring, RingKey};
use efc_e2e::reader::{FileList, ReadLoop, check_all, check_file};
use efc_e2e::{Cluster, Mount, WorkerSpec, sized, wait_for, within};
use efc_testkit::process::{Guarded, program, scratch};
use efc_testkit::{Action, Fault, OssOptions, OssServer, Profile, S3Ro, assert_in_time, data};
use efc_trust::Trust;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The timeout for every step of these tests.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Returns the configuration of a worker with a short drain timeout. Its memory tier is smaller
/// than the data, so reads keep hitting the disk tier.
fn worker() -> WorkerSpec {
    WorkerSpec {
        memory: "16MiB".into(),
        disk: "256MiB".into(),
        args: vec!["--drain-timeout".into(), "5s".into()],
        ..Default::default()
    }
}

/// Warnings that are expected when workers and masters die.
const CRASH_WARNINGS: &[&str] = &[
    "heartbeat failed; continuing to serve",
    "the masters removed this worker; registering again",
    "no master is reachable; using the last known ring",
    "masters do not answer; reads continue",
    "a master is unreachable",
    "expired because it stopped sending heartbeats",
    "no leader yet",
    "client::peers::pool: ",
];
/// Additional warnings that are expected when the masters lose their state.
const LOST_STATE: &[&str] = &[
    "the masters belong to another cluster now",
    "the session with the masters was lost",
    "cannot open a session with the masters; retrying",
    "the cluster has no worker: reads go to the origin until one registers",
    "no cache worker is available",
];
/// Warnings that are expected when the origin fails. After a worker fails to read from the origin,
/// the mount tries the origin itself.
const ORIGIN_TROUBLE: &[&str] = &[
    "origin request failed, retrying",
    "reads bypass the workers and go to the origin error=s3://data/ did not respond within the deadline",
    "operation failed",
];

fn small_set(root: &Path) -> Result<FileList> {
    data::make_tree(&root.join("data"), Profile::Small)?;
    Ok(Arc::new(data::plan(Profile::Small).into_iter().collect()))
}

fn mount(c: &Cluster, server: &S3Ro) -> Result<Mount> {
    let (endpoint, target) = (format!("endpoint={}", server.endpoint()), server.target());
    Mount::start("s3://data", &[&c.option(), &endpoint, "consistency=immutable"], &target.env())
}

#[test]
fn reads_survive_crashes_and_membership_changes() -> Result<()> {
    let dir = scratch("faults")?;
    let files = small_set(dir.path())?;
    let round = files.len() as u64;
    let server = S3Ro::start(dir.path(), Duration::ZERO)?;
    let mut c = Cluster::start(3, &[worker(), worker(), worker()])?;
    let m = mount(&c, &server)?;
    let reader = ReadLoop::start(&m.path, &files, 2);
    reader.advance(round, TIMEOUT).context("first round")?;

    c.workers[0].kill();
    reader.advance(round, TIMEOUT).context("a worker was killed")?;
    c.wait_ring(&["w2", "w3"])?;
    reader.advance(round, TIMEOUT).context("the ring has two workers")?;
    c.workers[0].start()?;
    c.wait_ring(&["w1", "w2", "w3"])?;
    reader.advance(round, TIMEOUT).context("the worker is back")?;

    let leader = c.leader()?;
    c.masters[leader].kill();
    reader.advance(round, TIMEOUT).context("the leader was killed")?;
    wait_for("a new leader", TIMEOUT, || Ok(c.leader().is_ok_and(|l| l != leader)))?;
    c.start_masters()?;

    // Even the short outage is longer than the masters' heartbeat timeout.
    let outage = Duration::from_secs(sized(60, 15));
    c.masters.iter_mut().for_each(|m| m.kill());
    let dead_since = Instant::now();
    while dead_since.elapsed() < outage {
        reader.advance(1, TIMEOUT).context("all masters are dead")?;
    }
    c.start_masters()?;
    c.wait_ring(&["w1", "w2", "w3"])?;
    reader.advance(round, TIMEOUT).context("the masters are back")?;

    c.workers[1].drain()?;
    c.wait_ring(&["w1", "w3"])?;
    reader.advance(round, TIMEOUT).context("a worker was drained")?;
    c.workers[1].start()?;
    c.wait_ring(&["w1", "w2", "w3"])?;
    c.add_worker(&worker())?;
    c.wait_ring(&["w1", "w2", "w3", "w4"])?;
    reader.advance(round, TIMEOUT).context("a worker was added")?;

    let looped = reader.stop(TIMEOUT)?;
    println!("{} files read, the slowest in {:?}", looped.files, looped.slowest);
    let stats = m.stats()?;
    let errors: u64 = stats["ops"].as_object().context("ops")?.values().filter_map(|o| o["errors"].as_u64()).sum();
    assert_eq!(errors, 0, "{stats}");
    m.finish(CRASH_WARNINGS)?;
    c.check_logs(CRASH_WARNINGS)
}

/// Waits until the size of the disk tiers has not changed for a second.
fn wait_for_disk_writes(c: &Cluster) -> Result<()> {
    let mut last = (f64::NAN, Instant::now());
    wait_for("an idle disk writer", TIMEOUT, || {
        let used = c.metric("efc_cache_used_bytes", "tier=\"disk\"")?;
        if used != last.0 {
            last = (used, Instant::now());
        }
        Ok(last.1.elapsed() > Duration::from_secs(1))
    })
}

#[test]
fn a_killed_worker_comes_back_warm_from_its_disk() -> Result<()> {
    let dir = scratch("faults")?;
    let files = small_set(dir.path())?;
    let server = S3Ro::start(dir.path(), Duration::ZERO)?;
    let mut c = Cluster::start(1, &[worker(), worker(), worker()])?;
    let m = mount(&c, &server)?;
    let read = |m: &Mount| {
        let (root, files) = (m.path.clone(), files.clone());
        within(TIMEOUT, move || check_all(&root, &files, 2))
    };
    read(&m)?;
    wait_for_disk_writes(&c)?;
    let stored = c.workers[0].metric("efc_cache_used_bytes", "tier=\"disk\"")?;
    c.workers[0].kill();
    c.wait_ring(&["w2", "w3"])?;
    c.workers[0].start()?;
    c.wait_ring(&["w1", "w2", "w3"])?;
    m.finish(CRASH_WARNINGS)?;
    // Use a new mount, which has not marked the worker as dead.
    let m = mount(&c, &server)?;
    read(&m)?;
    let served = |tier: &str| c.workers[0].metric("efc_cache_served_bytes_total", &format!("tier=\"{tier}\""));
    let (memory, disk, origin) = (served("memory")?, served("disk")?, served("origin")?);
    println!(
        "the restarted worker had {stored} on its disk, served {memory} from memory, {disk} from disk, {origin} from the origin"
    );
    // Every stored byte is read once. Allow some slack, because the tier rounds each size up.
    assert!(memory + disk >= 0.99 * stored - 524_288.0, "{stored} bytes on its disk, {memory} and {disk} served");
    assert!(stored > 0.0 && origin <= 0.01 * (memory + disk + origin), "{memory} {disk} {origin}");
    m.finish(&[])?;
    c.check_logs(CRASH_WARNINGS)
}

/// Read-ahead leaves data in the memory of a local worker (decision 0020), so the data can be gone
/// by the time the kernel asks for it.
#[test]
fn a_stream_continues_when_its_read_ahead_is_evicted_or_the_worker_dies() -> Result<()> {
    const STEP: usize = 16 << 20;
    let dir = scratch("faults")?;
    let mut content = vec![0; 6 * STEP];
    data::fill(1, 0, &mut content);
    std::fs::create_dir(dir.path().join("data"))?;
    std::fs::write(dir.path().join("data/f"), &content)?;
    let server = S3Ro::start(dir.path(), Duration::ZERO)?;
    let mut c = Cluster::start(1, &[WorkerSpec { memory: "256MiB".into(), ..WorkerSpec::default() }])?;
    let m = mount(&c, &server)?;
    for (step, expected) in content.chunks(STEP).enumerate() {
        match step {
            1 => drop(c.efc(&["cache", "evict", "--all"])?),
            4 => {
                wait_for(
                    "a second fetch of evicted data",
                    TIMEOUT,
                    || Ok(server.stats().bytes > content.len() as u64),
                )?;
                c.workers[0].kill();
            }
            _ => {}
        }
        let (path, mut got) = (m.path.join("f"), vec![0; STEP]);
        let read = move || anyhow::Ok(File::open(path)?.read_exact_at(&mut got, (step * STEP) as u64).map(|()| got)?);
        ensure!(within(TIMEOUT, read)? == expected, "wrong bytes in step {step}");
    }
    m.finish(&[CRASH_WARNINGS, &["reads bypass the workers and go to the origin"]].concat())
}

/// Fetches the current ring from the masters.
fn ring(c: &Cluster) -> Result<Ring> {
    let master = MasterClient::new(c.masters.iter().map(|m| m.addr.clone()).collect(), &Trust::default())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(ring_of(&runtime.block_on(master.get_ring(RingEpoch(0), "", Duration::from_secs(5)))?))
}

fn placement(ring: &Ring) -> Vec<String> {
    let key = |i: u64| RingKey::block(ContentId::of(&[&i.to_le_bytes()]), 0);
    (0..20_000).filter_map(|i| Some(ring.owners(key(i), 1).first()?.id.0.clone())).collect()
}

#[test]
fn adding_a_worker_moves_few_keys_and_removing_it_moves_them_back() -> Result<()> {
    let mut c = Cluster::start(1, &[worker(), worker(), worker()])?;
    c.wait_ring(&["w1", "w2", "w3"])?;
    let three = placement(&ring(&c)?);
    c.add_worker(&worker())?;
    c.wait_ring(&["w1", "w2", "w3", "w4"])?;
    let four = placement(&ring(&c)?);
    let moved: Vec<&String> = three.iter().zip(&four).filter(|(a, b)| a != b).map(|(_, b)| b).collect();
    let share = moved.len() as f64 / three.len() as f64;
    assert!((0.15..=0.30).contains(&share), "{share} of the keys moved");
    assert!(moved.iter().all(|to| *to == "w4"), "keys moved between old workers");
    c.workers[3].drain()?;
    c.wait_ring(&["w1", "w2", "w3"])?;
    assert!(placement(&ring(&c)?) == three, "the keys did not come back");
    c.check_logs(&[])
}

/// Two workers with the same id must not keep pushing each other out of the ring.
#[test]
fn the_newer_of_two_workers_with_the_same_id_stays_in_the_ring() -> Result<()> {
    let c = Cluster::start(1, &[worker()])?;
    let mut command = Command::new(program("efc")?);
    command.args(["worker", "--id", "w1", "--master", &c.master_addrs()]);
    command.args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--cache-memory", "16MiB"]);
    let mut twin = Guarded::spawn("twin", command, c.dir())?;
    let first = c.workers[0].child.as_ref().context("w1 does not run")?.log_path().to_path_buf();
    twin.wait_until("the first to give way", TIMEOUT, || {
        std::fs::read_to_string(&first).is_ok_and(|log| log.contains("give each one its own --id"))
    })?;
    let registration =
        || c.efc(&["workers"]).map(|w| (w["workers"][0]["addr"].clone(), w["workers"][0]["incarnation"].clone()));
    let taken = registration()?;
    assert_ne!(taken.0, c.workers[0].addr.as_str());
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(registration()?, taken, "the workers keep replacing each other");
    c.check_logs(&["heartbeat failed; continuing to serve"])
}

/// Starts an S3 server with fault injection and stores sixteen 1 MiB files in it.
fn faulty_origin() -> Result<(OssServer, FileList)> {
    let server = OssServer::start_with(OssOptions::s3())?;
    let files: Vec<(PathBuf, u64)> = (0..16).map(|i| (format!("f{i:02}").into(), 1 << 20)).collect();
    for (path, size) in &files {
        let mut bytes = vec![0; *size as usize];
        data::fill(data::seed_of(path), 0, &mut bytes);
        server.put("data", path.as_os_str().as_encoded_bytes(), bytes);
    }
    Ok((server, Arc::new(files)))
}

fn faulty_mount(c: &Cluster, server: &OssServer, more: &[&str]) -> Result<Mount> {
    let (endpoint, option, target) = (format!("endpoint={}", server.endpoint()), c.option(), server.target());
    let mut options = vec![option.as_str(), &endpoint, "consistency=immutable", "timeout=2s"];
    options.extend(more);
    Mount::start("s3://data", &options, &target.env())
}

/// Reads wait out several seconds of faults and then succeed. The faults are 503 errors, delayed
/// replies, stalled or truncated bodies, and dropped connections.
#[test]
fn reads_survive_temporary_origin_failures() -> Result<()> {
    let (server, files) = faulty_origin()?;
    let c = Cluster::start(1, &[worker(), worker()])?;
    let m = faulty_mount(&c, &server, &[])?;
    let while_ = Duration::from_secs(sized(30, 6));
    let busy = Action::Status { status: 503, code: String::new() };
    server.fault(Fault::on("*", busy).lasting(while_));
    let faults = [
        Fault::on("get", Action::Latency { ms: 20_000 }).times(3),
        Fault::on("get", Action::Pause { after_bytes: 300_000, ms: 20_000 }).times(2),
        Fault::on("get", Action::Reset { after_bytes: 300_000 }).times(4),
        Fault::on("get", Action::Truncate { after_bytes: 500_000 }).times(4),
        Fault::on("*", Action::Drop).times(4),
    ];
    let begun = Instant::now();
    let (root, list) = (m.path.clone(), files.clone());
    let first = within(TIMEOUT, move || check_all(&root, &list, 1));
    first.context("503 from all operations")?;
    assert!(begun.elapsed() >= while_, "read within {:?}, the origin refused for {while_:?}", begun.elapsed());
    for fault in faults {
        let what = format!("{:?}", fault.action);
        c.efc(&["cache", "evict", "--all"])?;
        let struck = server.stats().faults;
        server.fault(fault);
        let (root, list) = (m.path.clone(), files.clone());
        within(TIMEOUT, move || check_all(&root, &list, 2)).context(what.clone())?;
        assert!(server.stats().faults > struck, "{what} was never triggered");
        server.clear_faults();
    }
    m.finish(ORIGIN_TROUBLE)?;
    c.check_logs(ORIGIN_TROUBLE)
}

const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// With short timeouts, reads fail promptly with EIO. The same files are readable again once the
/// origin recovers.
#[test]
fn reads_time_out_and_succeed_again_when_the_origin_recovers() -> Result<()> {
    let (server, files) = faulty_origin()?;
    let c = Cluster::start(1, &[worker(), worker()])?;
    let m = faulty_mount(&c, &server, &["retry_timeout=2s", &format!("read_timeout={}s", READ_TIMEOUT.as_secs())])?;
    let (path, size) = files[0].clone();
    let root = m.path.clone();
    // Cache the metadata first, so that only content requests fail.
    within(TIMEOUT, move || check_file(&root, &path, size))?;
    for action in [
        Action::Status { status: 500, code: String::new() },
        Action::Latency { ms: 60_000 },
        Action::Drop,
        Action::Pause { after_bytes: 0, ms: 60_000 },
    ] {
        c.efc(&["cache", "evict", "--all"])?;
        server.fault(Fault::on("get", action.clone()));
        for (path, _) in &files[..1] {
            let (at, begun) = (m.path.join(path), Instant::now());
            let failed = within(TIMEOUT, move || read_uncached(&at)).expect_err("the origin is broken");
            assert_eq!(failed.raw_os_error(), Some(nix::libc::EIO), "{action:?}: {failed}");
            // One application read causes up to two kernel reads. If the read-ahead fails, the
            // kernel immediately requests the page itself. Both must fit into one timeout.
            let most = READ_TIMEOUT + READ_TIMEOUT / 10 + Duration::from_secs(1);
            assert_in_time(&format!("EIO after {action:?}"), begun.elapsed(), most);
        }
        server.clear_faults();
        let (root, list) = (m.path.clone(), files.clone());
        within(TIMEOUT, move || check_all(&root, &list, 2)).with_context(|| format!("after {action:?}"))?;
    }
    m.finish(ORIGIN_TROUBLE)?;
    c.check_logs(ORIGIN_TROUBLE)
}

fn read_uncached(at: &Path) -> std::io::Result<Vec<u8>> {
    let mut file = std::fs::File::open(at)?;
    nix::fcntl::posix_fadvise(&file, 0, 0, nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
    let mut bytes = Vec::new();
    std::io::Read::read_to_end(&mut file, &mut bytes)?;
    Ok(bytes)
}

/// All masters lose their state, as they do when all their pods are deleted together. Existing
/// mounts and workers must continue with the new cluster.
#[test]
fn mounts_and_workers_rejoin_masters_that_lost_their_state() -> Result<()> {
    let dir = scratch("faults")?;
    for n in 0..100 {
        std::fs::create_dir_all(dir.path().join("data"))?;
        std::fs::write(dir.path().join(format!("data/{n}")), vec![n; 100_000])?;
    }
    let server = S3Ro::start(dir.path(), Duration::ZERO)?;
    let mut c = Cluster::start(1, &[worker()])?;
    // Raise the leader epoch, so that the new cluster starts below the epoch that the mounts know.
    for _ in 0..2 {
        c.masters[0].kill();
        c.start_masters()?;
    }
    let written = scratch("written")?;
    let source = format!("file://{}", written.path().display());
    let options = ["rw", &c.option()];
    let (writes, reads) = (Mount::start(&source, &options, &[])?, mount(&c, &server)?);
    let path = writes.path.clone();
    within(TIMEOUT, move || std::fs::write(path.join("before"), b"before"))?;

    c.masters[0].kill_and_wipe()?;
    c.start_masters()?;
    // No worker has registered yet.
    let another = Mount::start(&source, &options, &[])?;
    c.wait_ring(&["w1"])?;
    let (here, there) = (writes.path.clone(), another.path.clone());
    within(TIMEOUT, move || -> Result<()> {
        for n in 0..5u8 {
            std::fs::write(here.join("shared"), [n])?;
            ensure!(std::fs::read(there.join("shared"))? == [n]);
        }
        ensure!(std::fs::read(here.join("before"))? == b"before");
        Ok(())
    })?;
    let (mut next, mut asked) = (0..100, None);
    wait_for("a read through the worker", TIMEOUT, || {
        let path = reads.path.join(next.next().context("no unread file is left")?.to_string());
        within(TIMEOUT, move || std::fs::read(path))?;
        let before = asked.replace(reads.stats()?["origin_requests"]["get"].as_u64().unwrap_or(0));
        Ok(before == asked)
    })?;
    [writes, another, reads].into_iter().try_for_each(|m| m.finish(&[CRASH_WARNINGS, LOST_STATE].concat()))
}
