//! Runs the benchmark of the masters on a small cluster.

use efc_bench::masters::{ClusterSize, MountKind, run};

const SIZE: ClusterSize = ClusterSize { workers: 20, mounts: 40, leases: 3, storm: 20, seconds: 0 };

#[test]
fn a_small_crowd_outlives_a_storm_a_ring_change_and_the_leader() -> anyhow::Result<()> {
    let cost = run(SIZE, MountKind::Strict)?;
    assert_eq!((cost.evictions, cost.recall.holders), (0, 1));
    Ok(())
}

#[test]
fn a_writer_recalls_the_lease_of_each_read_only_mount() -> anyhow::Result<()> {
    let cost = run(SIZE, MountKind::ReadOnly)?;
    assert_eq!((cost.evictions, cost.recall.holders), (0, SIZE.mounts));
    Ok(())
}

#[test]
fn a_writer_recalls_nothing_from_ttl_mounts() -> anyhow::Result<()> {
    let cost = run(SIZE, MountKind::Ttl)?;
    assert_eq!((cost.evictions, cost.recall.holders), (0, 0));
    Ok(())
}
