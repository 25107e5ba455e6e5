//! Runs the benchmark of the masters on a small cluster.

use efc_bench::masters::{ClusterSize, run};

#[test]
fn a_small_crowd_outlives_a_storm_a_ring_change_and_the_leader() -> anyhow::Result<()> {
    let cost = run(ClusterSize { workers: 20, mounts: 40, leases: 3, storm: 20, seconds: 0 })?;
    assert_eq!(cost.evictions, 0);
    Ok(())
}
