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

    let expected = [
        (&orphaned, 1, "orphaned", "worker-down", "Worker w2 is down, so"),
        (&distant, 1, "far", "slow-origin", "The origin is slow"),
        (&large, 2, "large", "cache-too-small", "does not fit in the cache"),
    ];
    let http = &cluster.masters[0].http;
    for (mount, epochs, dataset, cause, text) in expected {
        (0..epochs).try_for_each(|_| read_all(mount))?;
        // Reads that have ended get no diagnosis, so one more read precedes each question.
        let while_reading = |what: &str, check: &dyn Fn() -> Result<bool>| {
            wait_for(&format!("{cause} for {dataset} in {what}"), TIMEOUT, || {
                read_uncached(&mount.path.join("00000.dat"))?;
                // This command also makes the mount send a report.
                Ok(efc(&["why", path_of(mount)?])?.contains(text) && check()?)
            })
        };
        while_reading("the alerts", &|| {
            let overview = json(http, "/?format=json")?;
            let alerts =
                items(&overview["alerts"]).filter(|a| a["subject"] == format!("{dataset} on research/{dataset}"));
            Ok(alerts.map(|alert| &alert["cause"]).eq([cause]))
        })?;
        while_reading("the overview", &|| Ok(get(http, "/")?.contains(text)))?;
        while_reading("the metrics", &|| Ok(efc_e2e::metric(http, "efc_master_alerts", cause)? == 1.0))?;
        while_reading("the masters' answer", &|| {
            Ok(cluster.efc(&["why", &format!("dataset://{dataset}")])?["mounts"][0]["diagnoses"][0]["cause"] == cause)
        })?;
    }
    wait_for("the end of the diagnoses", TIMEOUT, || {
        Ok(items(&json(http, "/?format=json")?["alerts"]).all(|alert| alert["subject"] == ""))
    })?;
    let slowest = &cluster.efc(&["why", "dataset://far"])?["mounts"][0]["slowest"][0];
    ensure!(slowest["stages"]["origin_us"].as_u64() >= Some(190_000) && slowest["miss"] != "", "{slowest}");
    ensure!(get(http, "/events?kind=death")?.contains("Worker w2 fell silent"));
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
    ensure!(top.starts_with("The workers' cache served 0% of the 293") && top.contains(root), "{top}");
    ensure!(get(&http, "/")?.contains("efc top --period 5m"), "the default period should fit the reads");
    ensure!(efc(&["logs", root])?.contains("mounted"));
    ensure!(fetched(&serde_json::from_str::<Value>(&efc(&["bundle", root])?)?["stats"]["tiers"]) == 300_000);

    mount.kill_server();
    wait_for("the failover", TIMEOUT, || Ok(json(&http, "/?format=json")?["usage"]["failovers"] == 1))?;
    ensure!(get(&http, "/events")?.contains("The mount process was replaced (crash)"));
    mount.unmount()
}
