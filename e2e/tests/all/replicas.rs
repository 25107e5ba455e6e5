//! Tests that files closed with `write_replicas` outlive their writer's host (decision 0041).

use anyhow::{Context, Result, ensure};
use efc_backend::objects::Objects;
use efc_common::source::{SecretRef, SourceSpec, StaticKeys};
use efc_e2e::{Cluster, Mount, Worker, WorkerSpec, sized, wait_for, within};
use efc_testkit::{Action, Fault, OssOptions, OssServer, data};
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const REPLICATED: &str = "rw,writeback,write_replicas=2";
/// What each job leaves, with the sizes. `out-old` replaces an object.
const FILES: [(&str, usize); 5] =
    [("out-renamed", 5000), ("out-old", 300_000), ("out-synced", 70), ("out-shard", (9 << 20) + 1), ("out-done", 0)];

/// A bucket, and a cluster with a worker on each of the hosts `n1`, `n2` and so on.
struct ReplicaFixture {
    server: OssServer,
    cluster: Cluster,
}

fn content(job: &str, name: &str, size: usize) -> Vec<u8> {
    let mut bytes = vec![0; size];
    data::fill(data::seed_of(&Path::new(job).join(name)), 0, &mut bytes);
    bytes
}

impl ReplicaFixture {
    fn start(disks: &[&str]) -> Result<ReplicaFixture> {
        let on = |(disk, n): (&&str, u32)| WorkerSpec {
            memory: "32MiB".into(),
            disk: disk.to_string(),
            host: format!("n{n}"),
            ..Default::default()
        };
        let (server, workers) =
            (OssServer::start_with(OssOptions::s3())?, Vec::from_iter(disks.iter().zip(1..).map(on)));
        server.create_bucket("data");
        Ok(ReplicaFixture { server, cluster: Cluster::start(1, &workers)? })
    }

    fn mount(&self, host: &str, prefix: &str, options: &str) -> Result<Mount> {
        let (source, endpoint) = (format!("s3://data/{prefix}"), format!("endpoint={}", self.server.endpoint()));
        Mount::start_on(host, &source, &[&self.cluster.option(), &endpoint, options], &self.server.target().env())
    }

    /// Makes the store fail the uploads of a job's results.
    fn block(&self, job: &str) {
        for op in ["put", "initiate"] {
            let unavailable = Action::Status { status: 503, code: String::new() };
            self.server.fault(Fault::on(op, unavailable).keys(&format!("{job}/out-")));
        }
    }

    /// Runs a job, and cuts its power right after the last close.
    fn write_and_die(&self, job: &str, is_blocked: bool) -> Result<()> {
        let mut mount = self.mount("writer", job, REPLICATED)?;
        if is_blocked {
            self.block(job);
        }
        let (root, name) = (mount.path.clone(), job.to_string());
        within(TIMEOUT, move || {
            fs::write(root.join("removed"), "must not come back")?;
            fs::remove_file(root.join("removed"))?;
            for (file, size) in FILES {
                let path = root.join(if file == "out-renamed" { "temporary" } else { file });
                let mut open = fs::File::create(&path)?;
                open.write_all(&content(&name, file, size))?;
                (file == "out-synced").then(|| open.sync_all()).transpose()?;
                nix::unistd::close(open)?;
                (file == "out-renamed").then(|| fs::rename(&path, root.join(file))).transpose()?;
            }
            anyhow::Ok(())
        })?;
        mount.kill();
        ensure!(!is_blocked || self.server.get("data", format!("{job}/out-shard")).is_none(), "the store has it");
        Ok(())
    }

    /// Checks that a job's files are at the store, and that a strict mount shows nothing else.
    fn check(&self, reader: &Mount, job: &str) -> Result<()> {
        for (name, size) in FILES {
            let (path, wanted) = (reader.path.join(job).join(name), content(job, name, size));
            let got = within(TIMEOUT, move || fs::read(path)).with_context(|| format!("{job}/{name}"))?;
            ensure!(got == wanted, "{job}/{name} through a mount");
            ensure!(self.server.get("data", format!("{job}/{name}")).is_some_and(|got| got == wanted), "{job}/{name}");
        }
        let keys = self.server.keys("data").into_iter().map(|key| String::from_utf8_lossy(&key).into_owned());
        let names = keys.filter_map(|key| Some(key.strip_prefix(job)?.strip_prefix('/')?.to_string()));
        let names = BTreeSet::from_iter(names.filter(|name| !name.is_empty() && !name.starts_with(".efc")));
        assert_eq!(names, BTreeSet::from(FILES.map(|(name, _)| name.to_string())));
        Ok(())
    }

    /// Begins a multipart upload as a program outside EFC would.
    fn begin_upload(&self, key: &'static str) -> Result<()> {
        let target = self.server.target();
        let options = [("endpoint".into(), target.endpoint), ("region".into(), target.region)];
        let spec = SourceSpec::parse("s3://data", options.into(), SecretRef::Keys)?;
        let keys = StaticKeys::parse(&format!("{}:{}", target.key_id, target.secret));
        tokio::runtime::Runtime::new()?.block_on(async {
            efc_backend::object::connect(&spec, keys.as_ref())?.begin(&key.into(), &Default::default()).await?;
            Ok(())
        })
    }

    fn replica_bytes(&self) -> Result<f64> {
        self.cluster.metric("efc_cache_replica_bytes", "")
    }
}

/// Half of the writers cannot reach the store before they die, and the others race with it.
#[test]
fn closed_files_outlive_their_writer_and_one_replica() -> Result<()> {
    // A worker keeps a set that the other has uploaded for over a minute.
    let mut f = ReplicaFixture::start(&["8GiB", "8GiB"])?;
    let (rounds, writers) = sized((10, 10), (2, 2));
    let jobs = Vec::from_iter((0..rounds * writers).map(|number| format!("job-{number}")));
    jobs.iter().for_each(|job| f.server.put("data", format!("{job}/out-old"), "the older version"));
    let reader = f.mount("reader", "", "ro,consistency=strict")?;
    for (round, jobs) in jobs.chunks(writers).enumerate() {
        for (job, number) in jobs.iter().zip(0..) {
            f.write_and_die(job, number % 2 == 0)?;
        }
        let victim = (round % 2 == 1).then_some(round / 2 % 2);
        victim.inspect(|victim| f.cluster.workers[*victim].kill());
        f.server.clear_faults();
        jobs.iter().try_for_each(|job| f.check(&reader, job))?;
        if let Some(victim) = victim {
            f.cluster.workers[victim].start()?;
            f.cluster.wait_ring(&["w1", "w2"])?;
        }
    }
    Ok(())
}

/// A lock passes on when its holder's session ends, which is before the workers have uploaded.
#[test]
fn the_next_holder_of_a_lock_reads_what_the_dead_one_has_synced() -> Result<()> {
    let f = ReplicaFixture::start(&["1GiB", "1GiB"])?;
    f.server.put("data", "job/out-counter", "1");
    let (reader, mut writer) = (f.mount("reader", "job", "rw")?, f.mount("writer", "job", REPLICATED)?);
    f.block("job");
    let paths = [&reader, &writer].map(|mount| mount.path.join("out-counter"));
    let (mut next, _holder) = within(TIMEOUT, move || {
        let [next, holder] = paths.map(|path| fs::File::options().read(true).write(true).open(path));
        let (next, mut holder) = (next?, holder?);
        next.lock()?;
        next.unlock()?;
        holder.lock()?;
        holder.write_all(b"2")?;
        holder.sync_all()?;
        anyhow::Ok((next, holder))
    })?;
    writer.kill();
    f.server.clear_faults();
    let found = within(TIMEOUT, move || next.lock().and_then(|()| std::io::read_to_string(&mut next)))?;
    assert_eq!(found, "2");
    Ok(())
}

#[test]
fn replicas_end_with_the_upload_and_the_store_stands_in_for_them() -> Result<()> {
    let f = ReplicaFixture::start(&["16MiB", "16MiB", ""])?;
    let write = |mount: &Mount, name: &str, size: usize| {
        let (path, bytes) = (mount.path.join(name), content("job", name, size));
        within(TIMEOUT, move || fs::write(path, bytes))?;
        anyhow::Ok(f.server.get("data", format!("job/{name}")).is_some())
    };
    let mount = f.mount("n3", "job", REPLICATED)?;
    f.block("job");
    ensure!(!write(&mount, "out-small", 100_000)? && f.replica_bytes()? > 200_000.0);
    f.server.clear_faults();
    wait_for("the release", TIMEOUT, || Ok(f.replica_bytes()? == 0.0))?;
    ensure!(f.server.get("data", "job/out-small").is_some());

    f.server.fault(Fault::on("put", Action::Latency { ms: 500 }));
    ensure!(write(&mount, "too-large", 5 << 20)?, "the workers have no room");
    assert_eq!(f.replica_bytes()?, 0.0);
    mount.finish(&["is not at the store yet", "origin request failed, retrying"])?;

    let mount = f.mount("n1", "job", REPLICATED)?;
    ensure!(write(&mount, "too-few", 10)?, "its own host and one without a disk do not count");
    ensure!(mount.log()?.contains("only 1 other hosts can take replicas"));
    mount.finish(&["cannot replicate writes"])?;
    let refused = f.mount("n1", "job", "rw,write_replicas=2").err().map(|e| format!("{e:#}"));
    ensure!(refused.is_some_and(|text| text.contains("with -o writeback")));
    Ok(())
}

#[test]
fn a_worker_recognizes_what_the_mount_has_stored_at_a_later_attempt() -> Result<()> {
    let f = ReplicaFixture::start(&["64MiB", "64MiB"])?;
    let mut mount = f.mount("writer", "job", REPLICATED)?;
    f.block("job");
    let root = mount.path.clone();
    let files = [("out-same", "ours"), ("out-other", "ours"), ("out-done", "")];
    within(TIMEOUT, move || files.iter().try_for_each(|(name, text)| fs::write(root.join(name), text)))?;
    mount.kill();
    // Neither object has a mark that the workers know.
    f.server.put("data", "job/out-same", "ours");
    f.server.put("data", "job/out-other", "OURS");
    f.server.clear_faults();
    let holds_nothing = |worker: &Worker| worker.metric("efc_cache_replica_bytes", "").is_ok_and(|n| n == 0.0);
    wait_for("the upload", TIMEOUT, || Ok(f.cluster.workers.iter().any(holds_nothing)))?;
    let keys = Vec::from_iter(f.server.keys("data").into_iter().filter(|key| key.starts_with(b"job/out-")));
    let has = |prefix: &str| keys.iter().any(|key| key.starts_with(prefix.as_bytes()));
    ensure!(keys.len() == 4 && has("job/out-other.efc-conflict-"), "{keys:?}");
    ensure!(
        has("job/out-done.efc-conflict-"),
        "the marker must not mark the other writer's file as complete: {keys:?}"
    );
    Ok(())
}

#[test]
fn a_worker_that_dies_or_loses_its_turn_during_an_upload_leaves_no_parts() -> Result<()> {
    let mut f = ReplicaFixture::start(&["256MiB", "256MiB"])?;
    let mut mount = f.mount("writer", "job", REPLICATED)?;
    f.block("job");
    let path = mount.path.join("out-shard");
    within(TIMEOUT, move || fs::write(path, content("job", "out-shard", 20 << 20)))?;
    mount.kill();
    f.server.clear_faults();
    f.server.fault(Fault::on("complete", Action::Status { status: 503, code: String::new() }).keys("job/out-"));
    // A worker probes the store with uploads of its own, just before its first completion.
    let next_completion = |server: &OssServer| {
        let before = server.stats().of("complete");
        let is_past_probe = || server.stats().of("complete") > before + 2 && server.open_parts("data") == 3;
        wait_for("an upload that is complete but for its last request", TIMEOUT, || Ok(is_past_probe()))
    };
    next_completion(&f.server)?;
    f.begin_upload("job/out-shard")?;
    // The mount's last request may have arrived late, and begun an upload too.
    let others = f.server.open_uploads("data") - 1;
    let has_sent =
        |worker: &Worker| worker.metric("efc_origin_requests_total", r#"kind="part""#).is_ok_and(|n| n >= 3.0);
    let first = usize::from(has_sent(&f.cluster.workers[1]));
    f.cluster.workers[first].kill();
    wait_for("the second turn", TIMEOUT, || Ok(has_sent(&f.cluster.workers[1 - first])))?;
    next_completion(&f.server)?;
    f.cluster.workers[first].start()?;
    wait_for("the turn to go back", TIMEOUT, || Ok(has_sent(&f.cluster.workers[first])))?;
    f.server.clear_faults();
    wait_for("the upload", TIMEOUT, || Ok(f.server.get("data", "job/out-shard").is_some()))?;
    let open = || (f.server.open_uploads("data"), f.server.open_parts("data"));
    wait_for("only the others' uploads to stay", TIMEOUT, || Ok(open() == (others, 0)))?;
    let has_note = || f.server.keys("data").iter().any(|key| key.starts_with(b"job/.efc/worker-"));
    wait_for("the removal of the notes", TIMEOUT, || Ok(!has_note()))?;
    assert_eq!(f.server.keys("data").iter().filter(|key| key.starts_with(b"job/out-")).count(), 1, "a conflict file");
    Ok(())
}

#[test]
fn a_writer_that_comes_back_leaves_what_the_workers_have_uploaded() -> Result<()> {
    let f = ReplicaFixture::start(&["64MiB", "64MiB"])?;
    let mount = f.mount("writer", "job", &format!("{REPLICATED},no_failover"))?;
    f.block("job");
    let root = mount.path.clone();
    within(TIMEOUT, move || ["out-kept", "out-gone"].iter().try_for_each(|name| fs::write(root.join(name), "ours")))?;
    let pid = mount.pid();
    efc_e2e::kill(pid, Signal::SIGSTOP)?;
    f.server.clear_faults();
    let other = f.mount("other", "job", "rw")?;
    let root = other.path.clone();
    // The lease comes only after the workers' upload.
    within(TIMEOUT, move || fs::remove_file(root.join("out-gone")))?;
    other.unmount()?;
    efc_e2e::kill(pid, Signal::SIGCONT)?;
    let root = mount.path.clone();
    assert_eq!(within(TIMEOUT, move || fs::read_to_string(root.join("out-kept")))?, "ours");
    mount.unmount()?;
    let keys = Vec::from_iter(f.server.keys("data").into_iter().filter(|key| key.starts_with(b"job/out-")));
    assert_eq!(keys, [b"job/out-kept"]);
    Ok(())
}

#[test]
fn a_successor_releases_each_inherited_file() -> Result<()> {
    let f = ReplicaFixture::start(&["64MiB", "64MiB"])?;
    let mount = f.mount("writer", "job", REPLICATED)?;
    f.block("job");
    let root = mount.path.clone();
    within(TIMEOUT, move || fs::write(root.join("out-first"), vec![1; 500_000]))?;
    let root = mount.path.clone();
    within(TIMEOUT, move || fs::write(root.join("out-second"), "small"))?;
    ensure!(f.replica_bytes()? > 1e6);
    mount.kill_server();
    let unavailable = Action::Status { status: 503, code: String::new() };
    f.server.clear_faults();
    f.server.fault(Fault::on("put", unavailable).keys("job/out-second"));
    wait_for("the release", TIMEOUT, || Ok(f.replica_bytes()? < 100_000.0))?;
    f.server.clear_faults();
    mount.unmount()?;
    ensure!(f.replica_bytes()? == 0.0 && f.server.get("data", "job/out-second").is_some());
    Ok(())
}
