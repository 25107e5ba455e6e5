//! Tests that the cluster keeps what operators declare: pins, warm-ups and edits of datasets.

use anyhow::{Context, Result, ensure};
use efc_e2e::{Cluster, Mount, WorkerSpec, s3_with_bucket, wait_for, within};
use efc_testkit::oss::{Action, Fault, Identity, OssServer};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const SHARDS: u64 = 12;
const SHARD_BYTES: u64 = 1 << 20;
const MODEL_BYTES: u64 = SHARDS * SHARD_BYTES;

/// The dataset `models`, whose directory `llama` has the shards.
struct Models {
    cluster: Cluster,
    store: OssServer,
}

impl Models {
    fn start(masters: usize, workers: usize) -> Result<Models> {
        let worker = WorkerSpec { memory: "64MiB".into(), remote: true, ..WorkerSpec::default() };
        let models = Models { cluster: Cluster::start(masters, &vec![worker; workers])?, store: s3_with_bucket() };
        (0..SHARDS).for_each(|shard| models.put(&format!("llama/{shard}"), 1));
        let endpoint = format!("endpoint={},region=us-east-1", models.store.endpoint());
        let target = models.store.target();
        let secret = models.save_keys("first", &target.key_id, &target.secret)?;
        models.cluster.efc(&["dataset", "create", "models", "s3://b", "-o", &endpoint, "--secret", &secret])?;
        models.cluster.efc(&["dataset", "set", "models", "--consistency", "ttl=2"])?;
        Ok(models)
    }

    fn save_keys(&self, name: &str, id: &str, secret: &str) -> Result<String> {
        let dir = self.cluster.dir().join(name);
        std::fs::create_dir(&dir)?;
        std::fs::write(dir.join("akId"), id)?;
        std::fs::write(dir.join("akSecret"), secret)?;
        Ok(format!("dir:{}", dir.display()))
    }

    fn put(&self, key: &str, version: u8) {
        self.store.put("b", key, vec![version; SHARD_BYTES as usize]);
    }

    fn stat(&self) -> Result<Value> {
        self.cluster.efc(&["cache", "stat", "dataset://models/llama"])
    }

    fn pinned_by_workers(&self) -> Result<u64> {
        let report = self.cluster.efc(&["cache", "stat"])?;
        let workers = report["workers"].as_array().context("workers")?;
        let tiers = workers.iter().flat_map(|worker| worker["tiers"].as_array().into_iter().flatten());
        tiers.map(|tier| tier["pinned_bytes"].as_u64().with_context(|| tier.to_string())).sum()
    }

    /// Waits until exactly `bytes` are pinned, and the masters know that.
    fn await_warm(&self, bytes: u64) -> Result<()> {
        wait_for(&format!("{bytes} pinned bytes"), TIMEOUT, || {
            let Ok(list) = self.cluster.efc(&["cache", "pins"]) else { return Ok(false) };
            let is_reported = list["pins"][0]["state"] == "cached" && list["pins"][0]["bytes"] == bytes;
            Ok(is_reported && self.stat()?["pinned_bytes"] == bytes && self.pinned_by_workers()? == bytes)
        })
    }
}

#[test]
fn data_whose_ttl_has_ended_is_not_reported_as_cached() -> Result<()> {
    let models = Models::start(1, 1)?;
    models.cluster.efc(&["dataset", "set", "models", "--ttl", "1s"])?;
    models.cluster.efc(&["warmup", "dataset://models/llama"])?;
    assert_eq!(models.store.stats().of("get"), SHARDS);
    wait_for("the end of the TTL", TIMEOUT, || Ok(models.stat()?["cached_bytes"] == 0))
}

#[test]
fn a_command_waits_for_a_worker_that_stutters_during_its_listing() -> Result<()> {
    // Either worker may own the listing.
    for stopped in 0..2 {
        let models = Models::start(1, 2)?;
        let worker = models.cluster.workers[stopped].child.as_ref().context("a running worker")?;
        models.store.reset_stats();
        models.store.fault(Fault::on("list", Action::Latency { ms: 2000 }).times(1));
        let stat = std::thread::scope(|scope| {
            let stat = scope.spawn(|| models.stat());
            wait_for("the listing", TIMEOUT, || Ok(models.store.stats().of("list") > 0))?;
            worker.signal(Signal::SIGSTOP)?;
            std::thread::sleep(Duration::from_millis(800));
            worker.signal(Signal::SIGCONT)?;
            stat.join().expect("no panic")
        })?;
        assert_eq!(stat["files"], SHARDS);
    }
    Ok(())
}

#[test]
fn a_pinned_model_comes_back_and_each_lost_block_is_fetched_once() -> Result<()> {
    let mut models = Models::start(3, 3)?;
    models.cluster.efc(&["cache", "pin", "dataset://models/llama"])?;
    models.await_warm(MODEL_BYTES)?;
    assert_eq!(models.store.stats().of("get"), SHARDS);

    let fetched =
        |at: &usize| models.cluster.workers[*at].metric("efc_origin_bytes_total", "").expect("a metric") as u64;
    let fullest = (0..3).max_by_key(fetched).context("a worker")?;
    let lost = fetched(&fullest) / SHARD_BYTES;
    models.cluster.workers[fullest].kill();
    wait_for("a smaller ring", TIMEOUT, || Ok(models.cluster.ring_members()?.len() == 2))?;
    models.await_warm(MODEL_BYTES)?;
    assert_eq!(models.store.stats().of("get"), SHARDS + lost);

    let leader = models.cluster.leader()?;
    models.cluster.masters[leader].kill();
    models.put("llama/0", 2);
    models.put("llama/v2/new", 2);
    models.await_warm(MODEL_BYTES + SHARD_BYTES)?;
    assert_eq!(models.store.stats().of("get"), SHARDS + lost + 2);

    let keys = format!("dir:{}", models.cluster.dir().join("first").display());
    let endpoint = format!("endpoint={},region=us-east-1", models.store.endpoint());
    let by_url = models.cluster.efc(&["cache", "unpin", "s3://b/llama", "-o", &endpoint, "--secret", &keys])?;
    assert_eq!(by_url["segments"], 0, "the pin of the dataset should keep its data");

    models.store.remove("b", "llama/1");
    models.await_warm(MODEL_BYTES)?;
    models.cluster.efc(&["cache", "unpin", "dataset://models/llama"])?;
    wait_for("no pinned data", TIMEOUT, || Ok(models.pinned_by_workers()? == 0))?;
    assert_eq!(models.store.stats().of("get"), SHARDS + lost + 2);
    Ok(())
}

#[test]
fn a_warm_up_in_the_background_outlasts_the_leader_and_can_be_cancelled() -> Result<()> {
    let mut models = Models::start(3, 1)?;
    let start = |models: &Models| {
        let started = models.cluster.efc(&["warmup", "--background", "dataset://models/llama"])?;
        anyhow::Ok(started["jobs"][0]["id"].to_string())
    };
    models.store.fault(Fault::on("get", Action::Latency { ms: 5000 }));
    let cancelled = start(&models)?;
    models.cluster.efc(&["warmup", "--cancel", &cancelled])?;
    ensure!(
        models.cluster.efc(&["warmup", "--follow", &cancelled]).is_err_and(|e| e.to_string().contains("cancelled"))
    );

    let job = start(&models)?;
    let leader = models.cluster.leader()?;
    models.cluster.masters[leader].kill();
    models.store.clear_faults();
    wait_for("the job's end", TIMEOUT, || {
        Ok(models.cluster.efc(&["warmup", "--follow", &job]).is_ok_and(|job| job["state"] == "done"))
    })?;
    assert_eq!(models.stat()?["cached_bytes"], MODEL_BYTES);
    let list = models.cluster.efc(&["warmup", "--list"])?;
    assert_eq!([&list["jobs"][0]["state"], &list["jobs"][1]["state"]], ["done", "cancelled"]);
    Ok(())
}

#[test]
fn a_mounted_dataset_takes_new_keys_and_a_pin_and_keeps_its_cache() -> Result<()> {
    let models = Models::start(1, 1)?;
    let mount = Mount::start("dataset://models", &[&models.cluster.option(), "prefetch=off"], &[])?;
    let read = |name: &str| {
        let path = mount.path.join("llama").join(name);
        within(TIMEOUT, move || std::fs::read(path))
    };
    read("0")?;
    models.cluster.efc(&["snapshot", "create", "models", "v1"])?;

    let old = models.store.target();
    let new = Identity::new("SECONDKEY", "second-secret");
    models.store.set_identities(vec![Identity::new(&old.key_id, &old.secret), new.clone()]);
    let secret = models.save_keys("second", &new.key_id, &new.secret)?;
    models.cluster.efc(&["dataset", "set", "models", "--secret", &secret])?;
    // A read that has begun with the old keys keeps them.
    wait_for("the change", TIMEOUT, || Ok(mount.log()?.contains("the mount follows a change")))?;
    models.store.set_identities(vec![new]);
    read("1")?;
    models.store.reset_stats();
    models.cluster.efc(&["dataset", "set", "models", "--pin"])?;
    wait_for("the pinned model", TIMEOUT, || Ok(models.stat()?["pinned_bytes"] == MODEL_BYTES))?;
    assert_eq!(models.store.stats().of("get"), SHARDS - 2);
    ensure!(models.cluster.efc(&["snapshot", "list", "models"])?.to_string().contains("v1"));

    models.cluster.efc(&["dataset", "set", "models", "--no-pin"])?;
    wait_for("no pinned data", TIMEOUT, || Ok(models.pinned_by_workers()? == 0))?;
    ensure!(models.cluster.efc(&["dataset", "set", "models", "-o", "region=other"]).is_err());
    mount.unmount()
}
