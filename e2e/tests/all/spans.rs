//! Follows a request through the logs, as the troubleshooting guide does.

use anyhow::{Context, Result, ensure};
use efc_e2e::{Cluster, Mount, WorkerSpec, program, s3_with_bucket, wait_for, within};
use efc_testkit::oss::{Action, Fault};
use serde_json::Value;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);
const FILTER: &str = "info,efc_request=debug";
/// How long the store pauses in the middle of the download.
const PAUSE_MS: u64 = 300;

/// Returns the first line of the mount's log that contains all `parts`, once there is one.
fn mount_line(mount: &Mount, parts: &[&str]) -> Result<String> {
    let mut found = None;
    wait_for(&format!("a line with {parts:?}"), TIMEOUT, || {
        let log = mount.log()?;
        found = log.lines().find(|line| parts.iter().all(|part| line.contains(part))).map(String::from);
        Ok(found.is_some())
    })?;
    found.context("no line")
}

/// Returns the value of the first field `name` in a line of text.
fn field<'a>(line: &'a str, name: &str) -> Result<&'a str> {
    let (_, rest) = line.split_once(&format!("{name}=")).with_context(|| format!("no {name} in {line}"))?;
    rest.split([' ', '}']).next().context("no value")
}

/// Returns the line of a worker's JSON log in which the innermost `span` of `request` says
/// `message`, once there is one.
fn worker_line(log: &Path, request: &str, span: &str, message: &str) -> Result<Value> {
    let is_wanted = |line: &Value| {
        line["spans"][0]["request"] == request && line["span"]["name"] == span && line["fields"]["message"] == message
    };
    let mut found = None;
    wait_for(&format!("`{message}` in the span `{span}` of {request}"), TIMEOUT, || {
        let text = std::fs::read_to_string(log)?;
        found = text.lines().filter_map(|line| serde_json::from_str(line).ok()).find(is_wanted);
        Ok(found.is_some())
    })?;
    found.context("no line")
}

#[test]
fn a_slow_read_can_be_followed_from_the_mount_to_the_store() -> Result<()> {
    let store = s3_with_bucket();
    store.put("b", "slow", vec![7; 100_000]);
    store.fault(Fault::on("get", Action::Pause { after_bytes: 1000, ms: PAUSE_MS }).keys("slow"));
    // The worker logs JSON and the mount logs text, so that the test covers both formats.
    let args = ["--log-level", FILTER, "--log-format", "json"].map(String::from).to_vec();
    let cluster = Cluster::start(1, &[WorkerSpec { memory: "64MiB".into(), args, ..WorkerSpec::default() }])?;
    let worker_log = cluster.workers[0].child.as_ref().context("no worker")?.log_path();
    let options = format!("ro,endpoint={},region=us-east-1,{}", store.endpoint(), cluster.option());
    let mount = Mount::start("s3://b", &[&options], &store.target().env())?;

    let path = mount.path.join("slow");
    let looked_up = path.clone();
    let inode = within(TIMEOUT, move || std::fs::metadata(looked_up))?.ino();
    ensure!(!mount.log()?.contains("fuse{"), "spans are on by default");
    let option = format!("log_level={FILTER}");
    ensure!(Command::new(program("efc")?).arg("set").arg(&mount.path).arg(option).status()?.success());
    ensure!(within(TIMEOUT, move || std::fs::read(path))?.len() == 100_000);

    let waiting = mount_line(&mount, &["op=read ", "waiting for data", "slow", "range=0.."])?;
    let read = format!("fuse{{id={} op=read inode={inode}}}", field(&waiting, "id")?);
    mount_line(&mount, &[&format!("{read}: efc_request: done elapsed_ms=")])?;
    let content = field(&waiting, "content")?;
    let fetching = mount_line(&mount, &[&read, ":worker{", "fetching", content])?;
    ensure!(field(&fetching, "to")? == cluster.workers[0].id, "{fetching}");
    let request = field(&fetching, "request")?;
    mount_line(&mount, &[&read, &format!("request={request} "), "done elapsed_ms="])?;

    let fetch = worker_line(worker_log, request, "serve", "fetching")?;
    ensure!(fetch["fields"]["content"] == content, "{fetch}");
    worker_line(worker_log, request, "serve", "done")?;
    let download = worker_line(worker_log, request, "store", "done")?;
    ensure!(download["span"]["key"] == "slow" && download["span"]["range"] == "bytes=0-99999", "{download}");
    // A lower bound holds on any machine.
    let elapsed_ms = download["fields"]["elapsed_ms"].as_f64().context("no duration")?;
    ensure!(elapsed_ms >= PAUSE_MS as f64, "the duration leaves out the download: {download}");
    mount.finish(&[])
}
