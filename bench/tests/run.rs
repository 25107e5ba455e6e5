//! Tests a complete benchmark run. The file system under test is a bind mount of the data
//! directory, so FUSE is not needed.
#![allow(clippy::unwrap_used)]

use efc_bench::data::{BenchData, DataPlan};
use efc_bench::run::{Phase, RunSettings, Test, run};
use efc_bench::tool::Tool;
use efc_bench::{proc, report};
use efc_testkit::S3Ro;
use std::sync::Arc;
use std::time::Duration;

fn settings(dir: &std::path::Path, peer: &str) -> RunSettings {
    RunSettings {
        dir: dir.into(),
        tools: vec![Tool::peer(peer, &Default::default()).unwrap()],
        tests: Test::ALL.to_vec(),
        peers_skip: Vec::new(),
        rounds: 2,
        random: Duration::from_millis(50),
        readers: 4,
        phases: vec![Phase::Second, Phase::Warm, Phase::Hot],
    }
}

#[test]
fn a_peer_runs_every_test_and_leaves_nothing_behind() {
    let dir = efc_testkit::scratch("bench-run").unwrap();
    let plan = DataPlan { big_bytes: 4 << 20, small_files: 20, tree_files: 30 };
    let data = Arc::new(BenchData::generate(&dir.path().join("origin"), plan).unwrap());
    let server = S3Ro::start(&dir.path().join("origin"), Duration::ZERO).unwrap();
    let settings = settings(dir.path(), "bound=mount --bind {datadir} {mountpoint}");
    let all = run(&settings, &server, &data, |_| {}).unwrap();
    assert_eq!(all.len(), 2 * 7 * 3, "two rounds of seven tests in three phases");
    assert!(all.iter().all(|m| m.ops > 0 && m.seconds > 0.0 && m.origin.get == 0));
    let rows = report::rows(&all);
    assert_eq!(rows.len(), 21);
    let sequential = rows.iter().find(|r| r.test == Test::Seq && r.phase == Phase::Hot).unwrap();
    assert!(sequential.rate > 0.0 && sequential.rounds == 2);
    assert!(!dir.path().join("node").exists());
    assert!(!proc::is_mounted(&dir.path().join("node/mnt")));
}

#[test]
fn a_wrong_byte_fails_the_run_and_leaves_no_mount() {
    let dir = efc_testkit::scratch("bench-wrong").unwrap();
    let plan = DataPlan { big_bytes: 1 << 20, small_files: 3, tree_files: 3 };
    let data = Arc::new(BenchData::generate(&dir.path().join("origin"), plan).unwrap());
    let server = S3Ro::start(&dir.path().join("origin"), Duration::ZERO).unwrap();
    std::fs::write(data.dir.join(&data.small[1].path), vec![0; data.small[1].size as usize]).unwrap();
    let settings = settings(dir.path(), "bound=mount --bind {datadir} {mountpoint}");
    let e = format!("{:#}", run(&settings, &server, &data, |_| {}).unwrap_err());
    assert!(e.contains("wrong bytes in small/00001.dat") && e.contains("bound"), "{e}");
    assert!(!proc::is_mounted(&dir.path().join("node/mnt")));
}
