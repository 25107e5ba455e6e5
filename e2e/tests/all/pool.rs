//! Tests that neither a slow worker nor a planned change to the ring costs the readers much.

use anyhow::{Context, Result, ensure};
use efc_common::hedge::AFTER_VARIABLE;
use efc_e2e::reader::{FileList, ReadLoop, check_all};
use efc_e2e::{Cluster, Mount, WorkerSpec, wait_for, within};
use efc_testkit::{Action, Fault, OssOptions, OssServer, data};
use nix::sys::signal::Signal;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);
const MOVED: &str = "efc_cache_moved_bytes_total";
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

impl PoolFixture {
    fn start(workers: &[WorkerSpec], env: &[(&str, &str)]) -> Result<PoolFixture> {
        let server = OssServer::start_with(OssOptions::s3())?;
        let size = |i| if i == 0 { 17 << 20 } else { 30_000 };
        let files = Arc::new(Vec::from_iter((0..80).map(|i| (PathBuf::from(format!("f{i:02}")), size(i)))));
        for (path, size) in &*files {
            let mut bytes = vec![0; *size as usize];
            data::fill(data::seed_of(path), 0, &mut bytes);
            server.put("data", path.as_os_str().as_encoded_bytes(), bytes);
        }
        let cluster = Cluster::start(1, workers)?;
        let (endpoint, target) = (format!("endpoint={}", server.endpoint()), server.target());
        let env = [&target.env()[..], env].concat();
        let mount = Mount::start("s3://data", &[&cluster.option(), &endpoint, "consistency=immutable"], &env)?;
        Ok(PoolFixture { server, files, cluster, mount })
    }

    /// Reads all files, and returns how many GET requests that has caused.
    fn gets(&self) -> Result<u64> {
        let (before, root, files) = (self.server.stats().range_gets, self.mount.path.clone(), self.files.clone());
        within(TIMEOUT, move || check_all(&root, &files, 2))?;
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
    p.finish()
}

#[test]
fn a_request_that_the_store_holds_back_is_repeated() -> Result<()> {
    let p = PoolFixture::start(&[worker(&["--hedge-after", "300ms"])], &[])?;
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
