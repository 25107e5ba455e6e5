//! Tests that the dashboard's overview and `efc why` correctly diagnose slow mounts.

use super::*;
use efc_e2e::wait_for;
use efc_testkit::data::make_flat;
use efc_testkit::scratch;

/// A worker is killed first, which slows down one mount. The other two mounts also read blocks that
/// the dead worker owned, but their diagnoses must not blame it.
#[test]
fn three_slow_mounts_get_three_diagnoses() -> Result<()> {
    let dir = scratch("causes")?;
    let buckets = [("far", 24, 10_000), ("large", 120, 1 << 20), ("orphaned", 90, 10_000)];
    buckets.iter().try_for_each(|(name, files, size)| make_flat(&dir.path().join(name), *files, *size).map(drop))?;
    let (near, far) =
        (S3Ro::start(dir.path(), Duration::from_millis(20))?, S3Ro::start(dir.path(), Duration::from_millis(200))?);
    let mut cluster = Cluster::start(1, &[worker("16MiB"), worker("16MiB"), worker("16MiB")])?;
    let mount = |name, origin| {
        create_dataset(&cluster, name, &format!("s3://{name}"), origin)?;
        mount_for_pod(&cluster, name, name)
    };
    let (distant, large, orphaned) = (mount("far", &far)?, mount("large", &near)?, mount("orphaned", &near)?);

    read_all(&orphaned)?;
    cluster.workers[1].kill();
    cluster.wait_ring(&["w1", "w3"])?;
    [&orphaned, &distant, &large, &large].into_iter().try_for_each(read_all)?;

    let expected = [
        (&distant, "far", "slow-origin", "The origin is slow"),
        (&large, "large", "cache-too-small", "does not fit in the cache"),
        (&orphaned, "orphaned", "worker-down", "Worker w2 is down, so"),
    ];
    let http = &cluster.masters[0].http;
    for (mount, dataset, cause, text) in expected {
        wait_for(&format!("alert {cause} for {dataset}"), TIMEOUT, || {
            let overview = json(http, "/?format=json")?;
            let alerts =
                items(&overview["alerts"]).filter(|a| a["subject"] == format!("{dataset} on research/{dataset}"));
            Ok(alerts.map(|alert| &alert["cause"]).eq([cause]))
        })?;
        ensure!(get(http, "/")?.contains(text), "the overview lacks `{text}`");
        let local = efc(&["why", path_of(mount)?])?;
        ensure!(local.contains(text), "{local}");
        let remote = cluster.efc(&["why", &format!("dataset://{dataset}")])?;
        ensure!(remote["mounts"][0]["diagnoses"][0]["cause"] == cause, "{remote}");
    }
    let slowest = &cluster.efc(&["why", "dataset://far"])?["mounts"][0]["slowest"][0];
    ensure!(slowest["stages"]["origin_us"].as_u64() >= Some(190_000) && slowest["miss"] != "", "{slowest}");
    ensure!(get(http, "/events?kind=death")?.contains("Worker w2 fell silent"));
    ensure!(efc_e2e::metric(http, "efc_master_alerts", "slow-origin")? == 1.0);
    Ok(())
}

#[test]
fn a_mount_without_a_cluster_has_its_own_dashboard() -> Result<()> {
    let dir = scratch("embedded")?;
    make_flat(dir.path(), 3, 100_000)?;
    let mount = Mount::start(&format!("file://{}", dir.path().display()), &[], &[])?;
    let (root, file) = (path_of(&mount)?, format!("{}/00001.dat", path_of(&mount)?));
    read_all(&mount)?;
    let open = File::open(&file)?;
    let why = efc(&["why", &file])?;
    drop(open);
    ensure!(why.contains("Worker embedded has 97.7 KiB of 97.7 KiB.") && why.contains("first read"), "{why}");
    ensure!(why.contains(&format!("(process {}) has /00001.dat open", std::process::id())), "{why}");

    let url = efc(&["dashboard", root])?;
    let http = url.trim().replace("http://localhost", "127.0.0.1");
    wait_for("the reads", TIMEOUT, || Ok(fetched(&json(&http, "/?format=json")?["usage"]) == 300_000))?;
    let top = efc(&["top", root])?;
    ensure!(top.starts_with("The cache serves 0% of all bytes.") && top.contains(root), "{top}");
    ensure!(efc(&["logs", root])?.contains("mounted"));
    ensure!(fetched(&serde_json::from_str::<Value>(&efc(&["bundle", root])?)?["stats"]["tiers"]) == 300_000);

    mount.kill_server();
    wait_for("the failover", TIMEOUT, || Ok(json(&http, "/?format=json")?["usage"]["failovers"] == 1))?;
    ensure!(get(&http, "/events")?.contains("The mount process was replaced (crash)"));
    mount.unmount()
}
