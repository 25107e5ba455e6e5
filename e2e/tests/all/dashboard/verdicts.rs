//! Tests that commands, pages and metrics tell an operator the truth after things go wrong.

use super::*;
use efc_e2e::{Source, metric, wait_for};
use efc_testkit::data::make_flat;
use efc_testkit::process::run_to_end;
use efc_testkit::{scratch, venv};
use serde_json::json;

fn await_cause(mount: &Mount, cause: &str, mut provoke: impl FnMut()) -> Result<()> {
    let mut answer = String::new();
    let found = wait_for(cause, TIMEOUT / 2, || {
        provoke();
        answer = efc(&["why", path_of(mount)?, "--json"])?;
        Ok(serde_json::from_str::<Value>(&answer)?["mounts"][0]["diagnoses"][0]["cause"] == cause)
    });
    found.context(answer)
}

#[test]
fn why_names_an_eviction_and_revoked_keys() -> Result<()> {
    let source = Source::new("s3");
    let store = source.s3.as_ref().context("a bucket")?;
    (0..40).for_each(|number| store.put("b", number.to_string(), vec![1; 10_000]));
    let mount = source.mount(&["prefetch=off"]);
    store.fault(efc_testkit::oss::Fault::on("get", efc_testkit::oss::Action::Latency { ms: 20 }));
    await_cause(&mount, "evicted", || {
        source.cluster.efc(&["cache", "evict", "--all"]).and_then(|_| read_all(&mount)).expect("an epoch");
    })?;
    source.cluster.efc(&["cache", "evict", "--all"])?;
    store.set_identities(Vec::new());
    await_cause(&mount, "keys-refused", || assert!(read_uncached(&mount.path.join("1")).is_err()))?;
    mount.unmount()
}

#[test]
fn why_names_a_dead_nas() -> Result<()> {
    let mut source = Source::new("nfs");
    make_flat(source.dir.path(), 1, 10_000)?;
    let mount = source.mount(&[]);
    let nas = source.nfs.as_mut().context("a NAS")?;
    nas.kill();
    let path = mount.path.join("00000.dat");
    let reader = std::thread::spawn(move || std::fs::read(path));
    await_cause(&mount, "origin-down", || ())?;
    nas.restart()?;
    drop(within(TIMEOUT, move || reader.join().expect("a reader")));
    mount.unmount()
}

#[test]
fn a_drain_ends_when_it_is_safe_and_a_death_raises_an_alert() -> Result<()> {
    let dir = scratch("drain")?;
    make_flat(&dir.path().join("d"), 24, 1 << 20)?;
    let origin = S3Ro::start(dir.path(), Duration::ZERO)?;
    let elsewhere = |host: &str| WorkerSpec { remote: true, host: host.into(), ..worker("64MiB") };
    let mut cluster = Cluster::start(1, &[elsewhere("h1"), elsewhere("h2")])?;
    create_dataset(&cluster, "d", "s3://d", &origin)?;
    cluster.efc(&["warmup", "dataset://d"])?;

    assert_eq!(cluster.efc(&["workers", "drain", "w1"])?["detail"], "drained, safe to stop");
    // A memory tier keeps one page for each slot that it has used.
    ensure!(cluster.workers[0].metric("efc_cache_used_bytes", "")? <= 96.0 * 4096.0);
    cluster.workers[0].kill();
    assert_eq!(cluster.efc(&["cache", "stat", "dataset://d"])?["cached_bytes"], 24 << 20);

    cluster.add_worker(&WorkerSpec { memory: "8MiB".into(), ..elsewhere("h3") })?;
    cluster.wait_ring(&["w2", "w3"])?;
    wait_for("the load", TIMEOUT, || {
        Ok(cluster.efc(&["workers"])?["workers"][1]["used_bytes"].as_u64() >= Some(20 << 20))
    })?;
    cluster.efc(&["workers", "drain", "w2"])?;
    ensure!(cluster.efc(&["workers"])?["workers"][1]["warning"].is_string());
    cluster.efc(&["workers", "undrain", "w2"])?;

    cluster.efc(&["status", "--check"])?;
    cluster.workers[2].kill();
    wait_for("a warning", TIMEOUT, || {
        Ok(cluster.efc(&["status"])?["warnings"].to_string().contains("Worker w3 is down"))
    })?;
    ensure!(cluster.efc(&["status", "--check"]).is_err());
    assert_eq!(metric(&cluster.masters[0].http, "efc_master_alerts", "worker-gone")?, 1.0);
    Ok(())
}

#[test]
fn a_failed_warm_up_leaves_an_event_and_no_job_for_a_namesake() -> Result<()> {
    let dir = scratch("namesake")?;
    make_flat(&dir.path().join("d"), 1, 16 << 20)?;
    let origin = S3Ro::start(dir.path(), Duration::ZERO)?;
    let cluster = Cluster::start(1, &[worker("4MiB")])?;
    create_dataset(&cluster, "d", "s3://d", &origin)?;
    ensure!(cluster.efc(&["warmup", "dataset://d"]).is_err());
    let failures = || json(&cluster.masters[0].http, "/events?kind=failure&format=json");
    wait_for("the event", TIMEOUT, || Ok(items(&failures()?).count() == 1))?;
    assert_eq!(cluster.efc(&["warmup", "--list"])?["jobs"][0]["state"], "failed");

    cluster.efc(&["dataset", "delete", "d", "--yes"])?;
    create_dataset(&cluster, "d", "s3://d", &origin)?;
    assert_eq!(cluster.efc(&["warmup", "--list"])?["jobs"], json!([]));
    Ok(())
}

#[test]
fn the_pages_stay_true_in_chromium() -> Result<()> {
    let dir = scratch("verdicts")?;
    make_flat(&dir.path().join("d"), 40, 100_000)?;
    let origin = S3Ro::start(dir.path(), Duration::ZERO)?;
    let lan = efc_e2e::net::Lan::new(1)?;
    let on = |host: &str| WorkerSpec {
        remote: true,
        host: host.into(),
        args: vec![format!("--zone={}", &host[..1])],
        ..worker("32MiB")
    };
    let cluster = Cluster::start_at(&lan.host(), 1, &["a1", "a2", "b1"].map(on))?;
    create_dataset(&cluster, "images", "s3://d", &origin)?;
    let mounts = [mount_for_pod(&cluster, "images", "Trainer-0")?, mount_for_pod(&cluster, "images", "Trainer-0")?];
    mounts[0].wait_until_stable()?;
    let setting = json!({
        "url": format!("https://{}", cluster.masters[0].http),
        "efc": program("efc")?,
        "env": {"EFC_MASTER": cluster.master_addrs(), "EFC_PKI": cluster.pki.as_ref().context("certificates")?.of("admin")},
        "mounts": mounts.each_ref().map(|mount| &mount.path),
        "mount_pid": mounts[0].pid(),
        "worker_pid": cluster.workers[0].child.as_ref().context("a worker")?.pid(),
        "screenshots": concat!(env!("CARGO_MANIFEST_DIR"), "/../target/screenshots"),
    });
    let mut script = Command::new(venv::program("python")?);
    script.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/all/dashboard/verdicts.py")).arg(setting.to_string());
    run_to_end("browser", script, 2 * TIMEOUT)?;
    mounts.into_iter().try_for_each(Mount::unmount)
}
