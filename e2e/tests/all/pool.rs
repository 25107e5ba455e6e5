//! Tests the pool of several workers: its copies and shares, and that neither a slow worker nor a
//! planned change to the ring costs the readers much.

use anyhow::{Context, Result, ensure};
use efc_common::hedge::AFTER_VARIABLE;
use efc_e2e::reader::{FileList, ReadLoop, check_all, check_file};
use efc_e2e::{Cluster, Mount, WorkerSpec, wait_for, within};
use efc_testkit::{Action, Fault, OssOptions, OssServer, data};
use nix::sys::signal::Signal;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);
const MOVED: &str = "efc_cache_moved_bytes_total";
const SENT: &str = "efc_cache_sent_bytes_total";
const WARNINGS: &[&str] = &["client::peers::pool: "];

/// A bucket with small files and one of several blocks, and a cluster that reads it.
struct PoolFixture {
    server: OssServer,
    files: FileList,
    cluster: Cluster,
    mount: Mount,
}

fn worker(args: &[&str]) -> WorkerSpec {
    let args = args.iter().map(|arg| arg.to_string()).collect();
    WorkerSpec { memory: "128MiB".into(), remote: true, args, ..Default::default() }
}

/// Returns `count` workers on the hosts `n1`, `n2` and so on.
fn hosts(count: usize) -> Vec<WorkerSpec> {
    let on = |n| WorkerSpec { host: format!("n{n}"), remote: false, ..worker(&["--allow-local-sources"]) };
    (1..=count).map(on).collect()
}

fn content(path: &Path, size: u64) -> Vec<u8> {
    let mut bytes = vec![0; size as usize];
    data::fill(data::seed_of(path), 0, &mut bytes);
    bytes
}

fn mount_on(host: &str, cluster: &Cluster, server: &OssServer, options: &str, env: &[(&str, &str)]) -> Result<Mount> {
    let (endpoint, target) = (format!("endpoint={}", server.endpoint()), server.target());
    Mount::start_on(host, "s3://data", &[&cluster.option(), &endpoint, options], &[&target.env()[..], env].concat())
}

/// Creates a dataset of `count` local files of 1 MiB.
fn dataset(cluster: &Cluster, name: &str, count: usize) -> Result<FileList> {
    let (dir, files) = (cluster.dir().join(name), (0..count).map(|i| (PathBuf::from(format!("f{i:03}")), 1 << 20)));
    std::fs::create_dir(&dir)?;
    files.clone().try_for_each(|(path, size)| std::fs::write(dir.join(&path), content(&path, size)))?;
    cluster.efc(&["dataset", "create", name, &format!("file://{}", dir.display()), "--consistency", "immutable"])?;
    // A file that has just changed is not cached.
    std::thread::sleep(Duration::from_millis(2100));
    Ok(Arc::new(files.collect()))
}

fn read(mount: &Mount, files: &FileList) -> Result<()> {
    let (root, files) = (mount.path.clone(), files.clone());
    within(TIMEOUT, move || check_all(&root, &files, 2))
}

impl PoolFixture {
    fn start(workers: &[WorkerSpec], env: &[(&str, &str)]) -> Result<PoolFixture> {
        let server = OssServer::start_with(OssOptions::s3())?;
        let size = |i| if i == 0 { 17 << 20 } else { 30_000 };
        let files = Arc::new(Vec::from_iter((0..80).map(|i| (PathBuf::from(format!("f{i:02}")), size(i)))));
        for (path, size) in &*files {
            server.put("data", path.as_os_str().as_encoded_bytes(), content(path, *size));
        }
        let cluster = Cluster::start(1, workers)?;
        let mount = mount_on("n1", &cluster, &server, "consistency=immutable", env)?;
        Ok(PoolFixture { server, files, cluster, mount })
    }

    /// Reads all files, and returns how many GET requests that has caused.
    fn gets(&self) -> Result<u64> {
        let before = self.server.stats().range_gets;
        read(&self.mount, &self.files)?;
        Ok(self.server.stats().range_gets - before)
    }

    /// Waits until the mount and all workers use the ring of `ids`.
    fn wait_ring(&self, ids: &[&str]) -> Result<()> {
        self.cluster.wait_ring(ids)?;
        let epoch = self.cluster.efc(&["workers"])?["ring_epoch"].as_u64().context("epoch")?;
        wait_for("the new ring", TIMEOUT, || {
            let mut running = self.cluster.workers.iter().filter(|w| w.child.is_some());
            let has_it = |w: &efc_e2e::Worker| w.metric("efc_ring_epoch", "").is_ok_and(|e| e == epoch as f64);
            Ok(running.all(has_it) && self.mount.stats()?["ring_epoch"] == epoch)
        })
    }

    fn finish(self) -> Result<()> {
        self.mount.finish(WARNINGS)?;
        self.cluster.check_logs(&[])
    }
}

#[test]
fn planned_changes_to_the_ring_fetch_nothing_again() -> Result<()> {
    let mut p = PoolFixture::start(&[worker(&[]), worker(&[]), worker(&[])], &[])?;
    ensure!(p.gets()? >= 80 && p.gets()? == 0, "the first pass fills the cache");

    p.cluster.add_worker(&worker(&[]))?;
    p.wait_ring(&["w1", "w2", "w3", "w4"])?;
    assert_eq!(p.gets()?, 0, "after a worker has joined");
    ensure!(p.cluster.workers[3].metric(MOVED, "borrowed")? > 0.0);

    p.cluster.workers[0].drain()?;
    p.wait_ring(&["w2", "w3", "w4"])?;
    assert_eq!(p.gets()?, 0, "after SIGTERM");

    p.cluster.efc(&["workers", "drain", "w2"])?;
    p.wait_ring(&["w3", "w4"])?;
    assert_eq!(p.gets()?, 0, "during a drain");
    wait_for("a hand-over", TIMEOUT, || Ok(p.cluster.workers[1].metric(MOVED, "handed_over")? > 0.0))?;
    p.cluster.workers[1].drain()?;

    for restarted in [2, 3] {
        p.cluster.workers[restarted].drain()?;
        p.cluster.workers[restarted].start()?;
        p.wait_ring(&["w3", "w4"])?;
        assert_eq!(p.gets()?, 0, "after a restart without a disk");
    }

    p.cluster.workers[2].kill();
    p.cluster.workers[3].kill();
    // This uses up what the mount has loaded ahead.
    p.gets()?;
    ensure!(p.gets()? >= 80, "the reads must have depended on the workers");
    p.mount.finish(&[WARNINGS, &["reads bypass the workers"]].concat())
}

#[test]
fn a_worker_that_stutters_is_avoided_reported_and_used_again() -> Result<()> {
    let p = PoolFixture::start(&[worker(&[]), worker(&[]), worker(&[])], &[(AFTER_VARIABLE, "300ms")])?;
    p.gets()?;
    let (reader, victim) = (ReadLoop::start(&p.mount.path, &p.files, 1), &p.cluster.workers[0]);
    let process = victim.child.as_ref().context("w1 does not run")?;
    wait_for("a report about the worker", TIMEOUT, || {
        process.signal(Signal::SIGSTOP)?;
        std::thread::sleep(Duration::from_millis(1500));
        process.signal(Signal::SIGCONT)?;
        let w1 = &p.cluster.efc(&["workers"])?["workers"][0];
        std::thread::sleep(Duration::from_millis(200));
        Ok(w1["state"] == "live" && w1["avoided_by"] == 1)
    })?;
    ensure!(p.mount.log()?.contains("much slower than the others"));
    let served = || victim.metric("efc_cache_served_bytes_total", "");
    let before = served()?;
    wait_for("reads from the worker", TIMEOUT, || Ok(served()? > before + 1e5))?;
    reader.stop(TIMEOUT)?;
    // On a busy machine, a file's other owner can lag at the same time.
    p.mount.finish(&[WARNINGS, &["reads bypass the workers"]].concat())?;
    p.cluster.check_logs(&[])
}

#[test]
fn a_request_that_the_store_holds_back_is_repeated() -> Result<()> {
    let p = PoolFixture::start(&[WorkerSpec { hedges: true, ..worker(&[]) }], &[])?;
    let hedges = || p.cluster.metric("efc_hedges_total", "outcome=\"won\"");
    p.gets()?;
    for stall in [Action::Latency { ms: 600_000 }, Action::Pause { after_bytes: 10_000, ms: 600_000 }] {
        let before = hedges()?;
        p.cluster.efc(&["cache", "evict", "--all"])?;
        p.server.fault(Fault::on("get", stall).keys("f7").times(2));
        p.gets()?;
        ensure!(hedges()? > before);
        assert_eq!(p.cluster.metric("efc_origin_retries_total", "")?, 0.0, "no request has had to time out");
    }
    p.finish()
}

#[test]
fn a_host_keeps_a_copy_of_what_it_reads_again() -> Result<()> {
    let p = PoolFixture::start(&hosts(3), &[])?;
    p.gets()?;
    assert_eq!(p.cluster.metric(MOVED, "copied")?, 0.0, "one read is no reason for a copy");
    assert_eq!(p.gets()?, 0);
    let sent = p.cluster.metric(SENT, "")?;
    assert_eq!((p.gets()?, p.cluster.metric(SENT, "")?), (0, sent), "the third pass stays on the host");
    ensure!(sent > 0.0 && p.cluster.workers[0].metric(MOVED, "copied")? == p.cluster.metric(MOVED, "copied")?);
    p.finish()
}

#[test]
fn a_shuffled_epoch_needs_few_requests_from_any_host() -> Result<()> {
    const FILES: usize = 1500;
    let server = OssServer::start_with(OssOptions::s3())?;
    let files: FileList =
        Arc::new((0..FILES).map(|n| (PathBuf::from(format!("f{:04}", n * 619 % FILES)), 3000)).collect());
    for (path, size) in &*files {
        server.put("data", path.as_os_str().as_encoded_bytes(), content(path, *size));
    }
    let cluster = Cluster::start(1, &hosts(3))?;
    let requests = || anyhow::Ok(cluster.metric("efc_data_requests_total", "op=\"Read\"")? as usize);
    // The first host finds the cache cold, and the last one has no worker.
    for host in ["n1", "n2", "elsewhere"] {
        let mount = mount_on(host, &cluster, &server, "consistency=immutable", &[])?;
        let before = requests()?;
        read(&mount, &files)?;
        let single = requests()? - before;
        ensure!(single < FILES / 2, "{host}: {single} requests for {FILES} files");
        mount.finish(&[])?;
    }
    assert_eq!(server.stats().range_gets, FILES as u64);
    assert_eq!(cluster.workers[2].metric(MOVED, "copied")?, 0.0, "nobody has read on that host");
    cluster.check_logs(&[])
}

#[test]
fn a_hot_block_is_served_by_several_workers() -> Result<()> {
    let p = PoolFixture::start(&hosts(3), &[])?;
    p.server.put("data", "hot", content(Path::new("hot"), 100_000));
    let start = |n| mount_on(&format!("reader{n}"), &p.cluster, &p.server, "consistency=immutable", &[]);
    // The count of readers halves periodically. Ten reach all workers only if it does not do so
    // during the reads, whereas 13 reach them after one halving at any point.
    let (mounts, file) = ((0..13).map(start).collect::<Result<Vec<_>>>()?, Arc::new(vec![("hot".into(), 100_000)]));
    mounts.iter().try_for_each(|mount| read(mount, &file))?;
    let sent = p.cluster.workers.iter().map(|w| w.metric(SENT, "")).collect::<Result<Vec<_>>>()?;
    // A worker serves four readers. If the count halves from eight to four, the first copy serves
    // four more, and then lends the block to the next worker.
    ensure!(sent.iter().all(|bytes| (1.0..=950_000.0).contains(bytes)), "{sent:?}");
    assert_eq!(p.server.stats().range_gets, 1);
    mounts.into_iter().try_for_each(|mount| mount.finish(&[]))?;
    p.finish()
}

#[test]
fn small_files_come_from_other_hosts_ahead_of_their_reader() -> Result<()> {
    let mut p = PoolFixture::start(&[worker(&[]), worker(&[])], &[])?;
    p.gets()?;
    let (reader, before) =
        (mount_on("n2", &p.cluster, &p.server, "consistency=immutable", &[])?, p.server.stats().range_gets);
    let in_order = |files: &[(PathBuf, u64)]| {
        let (root, files) = (reader.path.clone(), files.to_vec());
        within(TIMEOUT, move || files.iter().try_for_each(|(path, size)| check_file(&root, path, *size)))
    };
    let sent = p.cluster.metric(SENT, "")?;
    in_order(&p.files[1..21])?;
    wait_for("a batch", TIMEOUT, || Ok(p.cluster.metric(SENT, "")? >= sent + 60.0 * 30_000.0))?;
    p.cluster.workers.iter_mut().for_each(efc_e2e::Worker::kill);
    in_order(&p.files[21..36])?;
    assert_eq!(p.server.stats().range_gets, before);
    reader.finish(WARNINGS)?;
    p.mount.finish(WARNINGS)
}

#[test]
fn a_warm_up_with_replicas_fetches_once() -> Result<()> {
    let cluster = Cluster::start(1, &hosts(3))?;
    let (files, size) = (dataset(&cluster, "model", 9)?, 9 << 20);
    for (how, fetched, copies) in [("--replicas=2", size, 1), ("--everywhere", 0, 2)] {
        assert_eq!(cluster.efc(&["warmup", how, "dataset://model"])?["origin_bytes"], fetched);
        assert_eq!(cluster.metric(MOVED, "copied")?, f64::from(size * copies));
        assert_eq!(cluster.efc(&["cache", "stat", "dataset://model"])?["cached_bytes"], size);
        // Data that has been read can give way to any miss, even before its warm-up has ended.
        assert!(fetched == 0 || cluster.metric("efc_cache_requests_total", "outcome=\"hit\"")? == 0.0);
    }
    let (mount, sent) =
        (Mount::start_on("n2", "dataset://model", &[&cluster.option()], &[])?, cluster.metric(SENT, "")?);
    read(&mount, &files)?;
    assert_eq!(cluster.metric(SENT, "")?, sent, "the first read is local");
    mount.finish(&[])
}

#[test]
fn a_warm_up_with_replicas_outlasts_a_worker() -> Result<()> {
    let mut cluster = Cluster::start(1, &hosts(3))?;
    dataset(&cluster, "model", 9)?;
    cluster.workers[2].kill();
    cluster.efc(&["warmup", "--everywhere", "dataset://model"])?;
    assert_eq!(cluster.ring_members()?, ["w1", "w2"]);
    assert_eq!(cluster.efc(&["warmup", "--everywhere", "dataset://model"])?["origin_bytes"], 0);
    Ok(())
}

#[test]
fn a_warm_up_with_replicas_waits_for_an_owner_that_returns() -> Result<()> {
    let mut cluster = Cluster::start(1, &hosts(3))?;
    dataset(&cluster, "model", 30)?;
    let mut absent = cluster.workers.remove(2);
    absent.kill();
    let back = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_secs(2));
        absent.start().map(|()| absent)
    });
    let warmed = cluster.efc(&["warmup", "--everywhere", "dataset://model"]);
    cluster.workers.push(back.join().expect("restart the worker")?);
    assert_eq!(warmed?["origin_bytes"], 30 << 20);
    assert_eq!(cluster.efc(&["cache", "stat", "dataset://model"])?["segments"], 3 * 30 * 4);
    Ok(())
}

#[test]
fn the_readers_of_a_new_checkpoint_cause_no_get() -> Result<()> {
    let p = PoolFixture::start(&hosts(2), &[])?;
    let [writer, reader] = ["n1", "n2"].map(|host| mount_on(host, &p.cluster, &p.server, "rw", &[]));
    let (writer, reader) = (writer?, reader?);
    let files = Arc::new(vec![(PathBuf::from("meta.json"), 700), ("shard".into(), (17 << 20) + 5)]);
    let (root, written) = (writer.path.clone(), files.clone());
    within(TIMEOUT, move || {
        anyhow::Ok(written.iter().try_for_each(|(path, size)| std::fs::write(root.join(path), content(path, *size)))?)
    })?;
    wait_for("the upload to the workers", TIMEOUT, || {
        Ok(p.cluster.metric(MOVED, "uploaded")? == f64::from((17 << 20) + 705))
    })?;
    read(&reader, &files)?;
    assert_eq!(p.server.stats().range_gets, 0);
    [writer, reader].into_iter().try_for_each(|mount| mount.finish(&[]))?;
    p.finish()
}

#[test]
fn a_reservation_outlasts_scans_and_a_limit_holds() -> Result<()> {
    let small = WorkerSpec { memory: "16MiB".into(), ..worker(&["--allow-local-sources"]) };
    let cluster = Cluster::start(1, &[small.clone(), small])?;
    let (kept, scan) = (dataset(&cluster, "kept", 12)?, dataset(&cluster, "scan", 96)?);
    let [job, other] =
        ["kept", "scan"].map(|name| Mount::start(&format!("dataset://{name}"), &[&cluster.option()], &[]));
    let (job, other) = (job?, other?);
    let used = |share: usize| cluster.efc(&["share", "list"]).map(|all| all["shares"][share]["used_bytes"].as_u64());
    let cached = || cluster.efc(&["cache", "stat", "dataset://kept"]).map(|stat| stat["cached_bytes"].as_u64());
    let crowd_out = || {
        read(&job, &kept)?;
        read(&other, &scan)?;
        // Unlike a scan, a warm-up may evict anything. It fails, because it does not fit.
        ensure!(cluster.efc(&["warmup", "dataset://scan"]).is_err());
        cached()
    };
    ensure!(crowd_out()? < Some(6 << 20), "without a share, the other job takes the cache");

    cluster.efc(&["share", "set", "kept", "--reserve", "24MiB"])?;
    cluster.efc(&["cache", "evict", "--all"])?;
    read(&job, &kept)?;
    wait_for("the share", TIMEOUT, || Ok(used(0)? >= Some(12 << 20)))?;
    assert_eq!(crowd_out()?, Some(12 << 20));

    cluster.efc(&["share", "set", "scan", "--limit", "64MiB"])?;
    wait_for("the use of the idle reservation", TIMEOUT, || Ok(used(1)? > Some(12 << 20)))?;
    cluster.efc(&["share", "set", "scan", "--limit", "4MiB"])?;
    wait_for("the limit", TIMEOUT, || Ok(used(1)? <= Some(4 << 20)))?;
    read(&other, &scan)?;
    ensure!(used(1)? <= Some(4 << 20));
    [job, other].into_iter().try_for_each(|mount| mount.finish(&[]))
}
