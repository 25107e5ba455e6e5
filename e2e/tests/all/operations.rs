//! Tests what a cluster meets on a cloud and over a year: IPv6, ending certificates and
//! autoscalers.

use anyhow::{Context, Result, ensure};
use efc_e2e::net::Lan;
use efc_e2e::{Cluster, Mount, WorkerSpec, kill, wait_for, within};
use efc_testkit::http::{request, request_with};
use efc_testkit::scratch;
use nix::sys::signal::Signal;
use serde_json::Value;
use std::fs;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);

fn worker(args: &[&str]) -> WorkerSpec {
    let args = args.iter().map(ToString::to_string).collect();
    WorkerSpec { memory: "64MiB".into(), remote: true, args, ..WorkerSpec::default() }
}

#[test]
fn hosts_with_only_ipv6_share_files_through_a_worker() -> Result<()> {
    let lan = Lan::new(2)?;
    let host = lan.switch_to_ipv6()?;
    // Kubernetes gives a pod's address without brackets.
    let spec = worker(&["--allow-local-sources", "--advertise", &host]);
    let cluster = Cluster::start_at(&format!("[{host}]"), 1, &[spec])?;
    let dir = scratch("ipv6")?;
    let url = format!("file://{}", dir.path().display());
    fs::write(dir.path().join("data"), vec![7; 1 << 20])?;
    let writer = Mount::start_in(&lan.nodes[0], &url, &["rw", &cluster.option()], &[])?;
    let reader = Mount::start_in(&lan.nodes[1], &url, &["consistency=strict", &cluster.option()], &[])?;
    let [written, read] = [&writer, &reader].map(|mount| mount.path.clone());
    within(TIMEOUT, move || {
        fs::write(written.join("new"), "text")?;
        ensure!(fs::read_to_string(read.join("new"))? == "text" && fs::read(read.join("data"))? == vec![7; 1 << 20]);
        Ok(())
    })?;
    let cached = cluster.efc(&["cache", "stat", &format!("{url}/data")])?;
    assert_eq!(cached["cached_bytes"], 1 << 20, "{cached}");
    [writer, reader].into_iter().try_for_each(Mount::unmount)
}

#[test]
fn the_status_warns_of_a_certificate_that_ends_until_it_is_renewed() -> Result<()> {
    let cluster = Cluster::start_at("127.0.0.2", 1, &[worker(&[])])?;
    let pki = cluster.pki.as_ref().context("certificates")?;
    let warns = || anyhow::Ok(cluster.efc(&["status"])?["warnings"].to_string().contains("expires in 10 days"));
    ensure!(!warns()?);
    pki.run(&[
        "issue",
        "worker",
        "--shared",
        "--for",
        "10d",
        "--authority",
        &pki.of("authority"),
        "--to",
        &pki.of("worker"),
    ])?;
    wait_for("a warning", TIMEOUT, warns)?;
    pki.issue("worker", "worker")?;
    wait_for("its end", TIMEOUT, || Ok(!warns()?))
}

#[test]
fn a_worker_that_was_stopped_is_no_failure_and_can_be_forgotten() -> Result<()> {
    let mut cluster = Cluster::start(1, &[worker(&[]), worker(&[]), worker(&[])])?;
    let dashboard = format!("http://{}", cluster.masters[0].http);
    let page = |path: &str| anyhow::Ok(request("GET", &format!("{dashboard}{path}"), b"")?.ok()?.text());
    // The chart's pods get this signal, also when an autoscaler removes their node.
    kill(cluster.workers[0].child.as_ref().context("a worker")?.pid(), Signal::SIGUSR2)?;
    cluster.workers[1].kill();
    let alerts = || {
        let overview: Value = serde_json::from_str(&page("/?format=json")?)?;
        let line = |alert: &Value| format!("{} {}", alert["severity"], alert["text"]);
        anyhow::Ok(Vec::from_iter(overview["alerts"].as_array().context("alerts")?.iter().map(line)))
    };
    wait_for("two alerts", TIMEOUT, || Ok(alerts()?.len() == 2))?;
    assert_eq!(alerts()?, [r#""critical" "Worker w2 is down.""#, r#""notice" "Worker w1 was stopped.""#]);

    let nodes = page("/nodes")?;
    assert_eq!(nodes.matches(">Forget<").count(), 2, "{nodes}");
    let headers = [("content-type", "application/x-www-form-urlencoded"), ("origin", &dashboard)];
    assert_eq!(request_with("POST", &format!("{dashboard}/action"), &headers, b"do=forget&id=w1")?.status, 303);
    assert_eq!(alerts()?.len(), 1);
    Ok(())
}
