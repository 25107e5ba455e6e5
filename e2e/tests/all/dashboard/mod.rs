//! Tests the dashboard's statistics, diagnoses, history and access control on real clusters.

mod access;
mod browser;
mod causes;
mod history;
mod self_help;
mod verdicts;
mod waits;

use anyhow::{Context, Result, ensure};
use efc_e2e::{Cluster, Mount, WorkerSpec, program, within};
use efc_testkit::S3Ro;
use efc_testkit::data::regular_files;
use rustix::fs::{Advice, fadvise};
use serde_json::Value;
use std::fs::File;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);

fn worker(memory: &str) -> WorkerSpec {
    WorkerSpec { memory: memory.into(), ..WorkerSpec::default() }
}

/// Fetches a page from the master at the address `http` and returns its body.
fn get(http: &str, path: &str) -> Result<String> {
    Ok(efc_testkit::http::request("GET", &format!("http://{http}{path}"), b"")?.ok()?.text())
}

fn json(http: &str, path: &str) -> Result<Value> {
    Ok(serde_json::from_str(&get(http, path)?)?)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Runs `efc` and returns its standard output.
fn efc(args: &[&str]) -> Result<String> {
    let out = Command::new(program("efc")?).args(args).output()?;
    ensure!(out.status.success(), "efc {args:?}: {}", String::from_utf8_lossy(&out.stderr));
    Ok(String::from_utf8(out.stdout)?)
}

fn path_of(mount: &Mount) -> Result<&str> {
    mount.path.to_str().context("a mountpoint in UTF-8")
}

fn create_dataset(cluster: &Cluster, name: &str, source: &str, origin: &S3Ro) -> Result<()> {
    let endpoint = format!("endpoint={}", origin.endpoint());
    cluster.efc(&["dataset", "create", name, source, "-o", &endpoint, "--secret", "anonymous"]).map(drop)
}

fn mount_for_pod(cluster: &Cluster, dataset: &str, pod: &str) -> Result<Mount> {
    let labels = format!("label=namespace=research,label=pod={pod}");
    Mount::start(&format!("dataset://{dataset}"), &[&cluster.option(), &labels], &[])
}

/// Reads a file, and removes it from the page cache.
fn read_uncached(path: &std::path::Path) -> Result<()> {
    let mut file = File::open(path)?;
    std::io::copy(&mut file, &mut std::io::sink())?;
    Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
}

/// Reads every file of a mount, and leaves none in the page cache.
fn read_all(mount: &Mount) -> Result<()> {
    let root = mount.path.clone();
    within(TIMEOUT, move || regular_files(&root)?.iter().try_for_each(|path| read_uncached(&root.join(path))))
}

/// Returns the bytes fetched from workers and the origin. Accepts the `tiers` object of a mount's
/// statistics or the dashboard's `usage` object.
fn fetched(tiers: &Value) -> u64 {
    ["local_worker", "remote_worker", "origin"].iter().filter_map(|tier| tiers[tier]["bytes"].as_u64()).sum()
}

#[test]
fn the_grafana_board_and_the_alert_rules_use_only_metrics_that_exist() -> Result<()> {
    let board: Value = serde_json::from_str(include_str!("../../../../k8s/chart/grafana.json"))?;
    let queries = items(&board["panels"]).flat_map(|panel| items(&panel["targets"])).filter_map(|t| t["expr"].as_str());
    let queries = queries.chain([include_str!("../../../../k8s/chart/alerts.yaml")]);
    let words = queries.flat_map(|query| query.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'));
    let names: Vec<&str> = words.filter(|word| word.starts_with("efc_")).collect();
    ensure!(names.len() > 10, "{names:?}");
    for name in names {
        ensure!(efc_common::metrics::TABLE.iter().any(|metric| metric.name == name), "there is no metric {name}");
    }
    Ok(())
}

#[test]
fn every_page_shows_a_running_cluster() -> Result<()> {
    let dir = efc_testkit::scratch("pages")?;
    efc_testkit::data::make_flat(&dir.path().join("faces"), 5, 10_000)?;
    let origin = S3Ro::start(dir.path(), Duration::ZERO)?;
    let cluster = Cluster::start(1, &[worker("16MiB")])?;
    create_dataset(&cluster, "faces", "s3://faces", &origin)?;
    let mount = mount_for_pod(&cluster, "faces", "trainer-0")?;
    read_all(&mount)?;
    let http = &cluster.masters[0].http;
    let pages = [
        ("/", "Hit rate"),
        ("/workloads", "research"),
        ("/mounts", "trainer-0"),
        ("/datasets", "faces"),
        ("/nodes", "w1"),
        ("/why", "<form"),
        ("/events", "w1"),
    ];
    for (page, text) in pages {
        // Mounts and workers report in the background.
        efc_e2e::wait_for(&format!("`{text}` on {page}"), TIMEOUT / 4, || Ok(get(http, page)?.contains(text)))?;
    }
    mount.finish(&[])
}
