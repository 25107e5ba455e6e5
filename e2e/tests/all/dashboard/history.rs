//! Tests that the dashboard's history survives failures of the masters that store it.

use super::*;
use efc_e2e::{Master, wait_for};
use efc_testkit::data::make_flat;
use efc_testkit::scratch;

const OVERVIEW: &str = "/?format=json&period=1h";

/// Reads all files, then waits until every running master shows the mount's total of bytes read.
fn read_and_compare(cluster: &Cluster, mount: &Mount) -> Result<()> {
    read_all(mount)?;
    let counted = fetched(&mount.stats()?["tiers"]);
    for master in cluster.masters.iter().filter(|master| master.child.is_some()) {
        let what = format!("{counted} bytes on the pages of master {}", master.node);
        wait_for(&what, TIMEOUT, || Ok(fetched(&json(&master.http, OVERVIEW)?["usage"]) == counted))?;
    }
    Ok(())
}

/// Waits until the masters have copied each other's history.
fn wait_for_copies(cluster: &Cluster) -> Result<()> {
    wait_for("equal histories", TIMEOUT, || {
        let sizes = cluster.masters.iter().map(|master| efc_e2e::metric(&master.http, "efc_master_history_bytes", ""));
        Ok(sizes.collect::<Result<Vec<_>>>()?.windows(2).all(|pair| pair[0] == pair[1]))
    })
}

#[test]
fn the_history_survives_a_dead_leader_a_restart_of_all_masters_and_a_lost_disk() -> Result<()> {
    let dir = scratch("history")?;
    make_flat(dir.path(), 10, 100_000)?;
    let mut cluster = Cluster::start(3, &[worker("16MiB")])?;
    let mount = Mount::start(&format!("file://{}", dir.path().display()), &[&cluster.option()], &[])?;
    read_and_compare(&cluster, &mount)?;
    wait_for_copies(&cluster)?;

    let leader = cluster.leader()?;
    cluster.masters[leader].kill();
    read_and_compare(&cluster, &mount)?;

    cluster.masters.iter_mut().for_each(Master::kill);
    read_all(&mount)?;
    cluster.start_masters()?;
    read_and_compare(&cluster, &mount)?;

    let overview = json(&cluster.masters[0].http, OVERVIEW)?;
    let steps =
        Vec::from_iter(items(&overview["timeline"]["tiers"][0]["bytes_per_s"]).skip_while(|step| step.is_null()));
    ensure!(overview["timeline"]["step"] == 10 && steps.len() >= 3, "{steps:?}");
    ensure!(steps.split(|step| !step.is_null()).all(|gap| gap.len() <= 2), "a gap of more than 20 s: {steps:?}");

    // Finally, wipe one master's disk and let that master copy the history back. Then kill the
    // other masters, so that it must answer from its own copy.
    wait_for_copies(&cluster)?;
    cluster.masters[2].kill_and_wipe()?;
    cluster.start_masters()?;
    wait_for_copies(&cluster)?;
    cluster.masters[..2].iter_mut().for_each(Master::kill);
    ensure!(fetched(&json(&cluster.masters[2].http, OVERVIEW)?["usage"]) == fetched(&overview["usage"]));
    Ok(())
}
