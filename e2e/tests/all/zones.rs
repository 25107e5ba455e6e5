//! Tests that file data stays in its reader's zone (decision 0062).

use anyhow::{Result, ensure};
use efc_e2e::{Cluster, Mount, Source, WorkerSpec, metric, wait_for, within};
use serde_json::Value;
use std::process::{Command, Output};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const FILES: usize = 24;
const FILE_BYTES: usize = 300_000;
const DATA_BYTES: f64 = (FILES * FILE_BYTES) as f64;

fn content(number: usize) -> Vec<u8> {
    vec![number as u8; FILE_BYTES]
}

/// Starts a bucket, and the workers w1 and w2 in the zone `a` and w3 in `b`, each on its own host.
fn two_zones() -> Result<Source> {
    let worker = |host: &str| WorkerSpec {
        memory: "64MiB".into(),
        remote: true,
        host: host.into(),
        args: vec![format!("--zone={}", &host[..1])],
        ..WorkerSpec::default()
    };
    let source = Source { cluster: Cluster::start(1, &["a1", "a2", "b1"].map(worker))?, ..Source::new("s3") };
    for number in 0..FILES {
        source.s3.as_ref().expect("a bucket").put("b", format!("{number}"), content(number));
    }
    Ok(source)
}

fn check_files(mount: &Mount) -> Result<()> {
    let top = mount.path.clone();
    within(TIMEOUT, move || {
        for number in 0..FILES {
            ensure!(std::fs::read(top.join(number.to_string()))? == content(number), "file {number} differs");
        }
        Ok(())
    })
}

/// Reads all files through a new mount with `option`. Returns how often each zone has sent them.
fn epoch(source: &Source, option: &str) -> Result<[f64; 2]> {
    let sent = || -> Result<[f64; 2]> {
        let of = |at: usize| source.cluster.workers[at].metric("efc_cache_sent_bytes_total", "");
        // One test has stopped the third worker.
        Ok([of(0)? + of(1)?, of(2).unwrap_or(0.0)])
    };
    let before = sent()?;
    let mount = source.mount(&[option, "prefetch=off"]);
    check_files(&mount)?;
    mount.unmount()?;
    let after = sent()?;
    // Any worker may have sent the listing.
    Ok([0, 1].map(|zone| (100.0 * (after[zone] - before[zone]) / DATA_BYTES).round() / 100.0))
}

fn downloads(source: &Source) -> u64 {
    source.s3.as_ref().expect("a bucket").stats().of("get")
}

#[test]
fn each_zone_fetches_a_file_once_and_serves_only_its_own_mounts() -> Result<()> {
    let source = two_zones()?;
    for _ in 0..2 {
        assert_eq!(epoch(&source, "zone=a")?, [1.0, 0.0]);
        assert_eq!(epoch(&source, "zone=b")?, [0.0, 1.0]);
    }
    let [from_a, from_b] = epoch(&source, "ro")?;
    ensure!(from_a > 0.0 && from_b > 0.0, "a mount without a zone uses all workers");
    assert_eq!(source.cluster.metric("efc_origin_bytes_total", "")?, 2.0 * DATA_BYTES);
    Ok(())
}

/// Runs an `efc` command on the dataset `d`, with the keys of its bucket.
fn on_dataset(source: &Source, command: &[&str]) -> Result<Output> {
    let keys = source.target().expect("a bucket");
    let mut efc = Command::new(efc_e2e::program("efc")?);
    efc.args(command).args(["dataset://d", "--master", &source.cluster.master_addrs()]).envs(keys.env());
    Ok(efc.output()?)
}

#[test]
fn a_file_counts_as_cached_only_once_every_zone_has_it() -> Result<()> {
    let source = two_zones()?;
    source.create_dataset("d", &[])?;
    for (zone, share, whole_files) in [("zone=a", 0.5, 0), ("zone=b", 1.0, FILES)] {
        epoch(&source, zone)?;
        let report: Value = serde_json::from_slice(&on_dataset(&source, &["cache", "stat", "--json"])?.stdout)?;
        assert_eq!(report["cached_bytes"].as_f64(), Some(share * DATA_BYTES));
        assert_eq!(report["files_whole"], whole_files);
    }
    Ok(())
}

#[test]
fn a_warm_up_fills_every_zone() -> Result<()> {
    let source = two_zones()?;
    source.create_dataset("d", &[])?;
    ensure!(on_dataset(&source, &["warmup"])?.status.success());
    let before = downloads(&source);
    epoch(&source, "zone=a")?;
    epoch(&source, "zone=b")?;
    assert_eq!(downloads(&source), before);
    Ok(())
}

#[test]
fn a_failed_warm_up_names_the_zone() -> Result<()> {
    let mut source = two_zones()?;
    source.create_dataset("d", &[])?;
    let small = WorkerSpec { memory: "4MiB".into(), args: vec!["--zone=c".into()], ..WorkerSpec::default() };
    source.cluster.add_worker(&small)?;
    source.cluster.wait_ring(&["w1", "w2", "w3", "w4"])?;
    source.s3.as_ref().expect("a bucket").put("b", "large", vec![1; 16 << 20]);
    let output = on_dataset(&source, &["warmup"])?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(
        !output.status.success() && errors.contains("load into zone c") && errors.contains("too small"),
        "{errors}"
    );
    Ok(())
}

#[test]
fn a_zone_without_workers_reads_from_the_others_and_the_dashboard_counts_that() -> Result<()> {
    let mut source = two_zones()?;
    source.cluster.workers[2].drain()?;
    source.cluster.wait_ring(&["w1", "w2"])?;
    assert_eq!(epoch(&source, "zone=a")?[0], 1.0);
    assert_eq!(epoch(&source, "zone=b")?[0], 1.0);
    let crossed = || metric(&source.cluster.masters[0].http, "efc_cross_zone_bytes_total", "");
    wait_for("the report", TIMEOUT, || Ok(crossed()? >= DATA_BYTES))?;
    ensure!(crossed()? < 1.1 * DATA_BYTES, "only one of the two epochs has left its zone");
    Ok(())
}

#[test]
fn a_mount_warns_of_a_zone_that_no_worker_is_in() -> Result<()> {
    let source = two_zones()?;
    for (option, is_mistyped) in [("zone=a", false), ("zone=A", true)] {
        let mount = source.mount(&[option]);
        assert_eq!(mount.log()?.contains("this zone has no worker"), is_mistyped, "{option}");
        mount.unmount()?;
    }
    Ok(())
}

#[test]
fn a_change_in_one_zone_is_seen_in_another() -> Result<()> {
    let source = two_zones()?;
    let writer = source.mount(&["rw", "zone=a"]);
    let reader = source.mount(&["consistency=strict", "zone=b"]);
    check_files(&reader)?;
    let [written, read] = [&writer, &reader].map(|mount| mount.path.clone());
    within(TIMEOUT, move || {
        std::fs::write(written.join("0"), "changed")?;
        std::fs::write(written.join("new"), "new")?;
        assert_eq!(std::fs::read(read.join("0"))?, b"changed");
        assert_eq!(std::fs::read_dir(&read)?.count(), FILES + 1);
        anyhow::Ok(())
    })?;
    writer.unmount()?;
    reader.unmount()
}
