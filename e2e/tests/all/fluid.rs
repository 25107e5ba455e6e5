//! Simulates how Fluid runs a CacheRuntime or a ThinRuntime.
//!
//! Each pod is a process with Fluid's environment variables and files. The pods of a CacheRuntime
//! also have their own addresses, and the test runs the commands of Fluid's controller in them. The
//! configuration formats are taken from Fluid's source code (v1.1.0-alpha).

use anyhow::{Context, Result, ensure};
use axum::extract::{Path as At, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::patch;
use axum::{Json, Router};
use efc_e2e::account::Account;
use efc_e2e::cgroup::Cgroup;
use efc_e2e::load::{Load, fsx};
use efc_e2e::net::Lan;
use efc_e2e::tree::listed;
use efc_e2e::{Cluster, Mount, Pki, WorkerSpec, kill, program, server_of, sized, wait_for, within};
use efc_testkit::ganesha::GaneshaOptions;
use efc_testkit::oss::{Identity, OssOptions, OssServer};
use efc_testkit::process::Guarded;
use efc_testkit::{Ganesha, assert_in_time, scratch};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(90);
/// How long a change may take to become visible. Fluid polls a pod every 20 s.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(30);
const FILE_BYTES: usize = 100 << 10;
const FILES: usize = 60;

/// A running pod with a single container.
struct RuntimePod {
    name: String,
    node: usize,
    process: Guarded,
}

/// A simulated CacheRuntime with a bucket and an NFS export as its origins.
struct Runtime {
    pods: Vec<RuntimePod>,
    lan: Lan,
    store: OssServer,
    nas: Ganesha,
    export: TempDir,
    dir: TempDir,
    pki: Pki,
}

impl Drop for Runtime {
    fn drop(&mut self) {
        self.pods.clear();
        for node in &self.lan.nodes {
            // The directory is missing if the test failed before creating it.
            let _ = fs::remove_dir_all(Path::new("/etc/netns").join(&node.name));
        }
    }
}

/// The names of all possible pods. Each has its own network namespace.
const NAMES: [&str; 8] =
    ["master-0", "master-1", "master-2", "worker-0", "worker-1", "worker-2", "worker-3", "client-x"];

impl Runtime {
    fn new() -> Runtime {
        let lan = Lan::new(NAMES.len()).expect("network namespaces");
        let dir = scratch("fluid").expect("scratch");
        let export = scratch("export").expect("scratch");
        let store = OssServer::start_with(OssOptions { host: Ipv4Addr::UNSPECIFIED, ..OssOptions::s3() }).expect("S3");
        for i in 0..FILES {
            store.put("b", format!("d{}/f{i}", i % 3), vec![i as u8; FILE_BYTES]);
            fs::write(export.path().join(format!("f{i}")), vec![i as u8; FILE_BYTES]).expect("write");
        }
        let nas = Ganesha::start_with(export.path(), &GaneshaOptions { everywhere: true, ..Default::default() })
            .expect("NFS");
        let pki = Pki::new(dir.path()).expect("certificates");
        let runtime = Runtime { pods: Vec::new(), lan, store, nas, export, dir, pki };
        // Provide the DNS names that a headless Service would.
        let names = NAMES.iter().enumerate().map(|(i, name)| {
            let (role, _) = name.split_once('-').expect("a role");
            format!("{} demo-{name} demo-{name}.svc-demo-{role}\n", runtime.lan.address(i))
        });
        let hosts: String = names.collect();
        for node in &runtime.lan.nodes {
            let own = Path::new("/etc/netns").join(&node.name);
            fs::create_dir_all(&own).expect("mkdir");
            fs::write(own.join("hosts"), format!("127.0.0.1 localhost\n{hosts}")).expect("write");
        }
        for (name, value) in [("ak", "efckey"), ("sk", "efcsecret")] {
            fs::write(runtime.dir.path().join(name), value).expect("write");
        }
        runtime
    }

    fn bucket(&self) -> Value {
        let key = |name| format!("/etc/fluid/secrets/s/{name}");
        json!({
            "mountPoint": "s3://b", "name": "bucket", "path": "/bucket",
            "options": { "endpoint": format!("http://{}:{}", self.lan.host(), self.store.addr().port()), "region": "us-east-1" },
            "encryptOptions": { "access-key": key("ak"), "secret-key": key("sk") },
        })
    }

    fn nas(&self) -> Value {
        let url = format!("nfs://{}:{}{}", self.lan.host(), self.nas.port(), self.nas.export().display());
        json!({ "mountPoint": url, "name": "nas", "path": "/nas", "options": { "mount_port": self.nas.mount_port().to_string() } })
    }

    fn target(&self) -> PathBuf {
        self.dir.path().join("cache-fuse")
    }

    /// Replaces the runtime's configuration file, as Fluid's controller does.
    fn write_config(&self, mounts: &[Value], workers: u32) {
        let component = |name: &str, replicas: u32| json!({ "enabled": true, "name": format!("demo-{name}"), "replicas": replicas, "service": { "name": format!("svc-demo-{name}") } });
        let mut master = component("master", 3);
        master["options"] = json!({ "pki": self.pki.of("master") });
        let mut worker = component("worker", workers);
        worker["tieredStoreLevels"] = json!([
            { "mountPaths": ["/mnt"], "mediumType": "MEM", "quotas": ["64Mi"], "high": "0.9", "low": "0.7" },
        ]);
        let config = json!({
            "mounts": mounts, "accessModes": ["ReadWriteMany"], "targetPath": self.target(),
            "master": master, "worker": worker, "client": component("client", 0),
        });
        let (file, new) = (self.dir.path().join("runtime.json"), self.dir.path().join("new.json"));
        fs::write(&new, config.to_string()).expect("write");
        fs::rename(new, file).expect("rename");
    }

    fn environment(&self, name: &str) -> Vec<(&'static str, String)> {
        let run = self.dir.path().join(name).join("run");
        let role = if name.starts_with("worker") { "worker" } else { "client" };
        vec![
            ("HOSTNAME", format!("demo-{name}")),
            ("FLUID_DATASET_NAME", "demo".into()),
            ("FLUID_DATASET_NAMESPACE", "default".into()),
            ("FLUID_RUNTIME_CONFIG_PATH", self.dir.path().join("runtime.json").display().to_string()),
            ("FLUID_RUNTIME_MOUNT_PATH", self.target().display().to_string()),
            ("FLUID_RUNTIME_COMPONENT_TYPE", name.split_once('-').expect("a role").0.into()),
            ("EFC_RUN_DIR", run.display().to_string()),
            // These match the settings of the CacheRuntimeClass.
            ("EFC_PKI", self.pki.of(role)),
            ("EFC_TRUST_DATASETS", "true".into()),
        ]
    }

    /// Starts a pod with its volumes in a private mount namespace. The client's target path is
    /// already a mount point, as it is under Fluid.
    fn start(&mut self, name: &str) {
        let node = NAMES.iter().position(|n| *n == name).expect("a Pod");
        let home = self.dir.path().join(name);
        fs::create_dir_all(home.join("run")).expect("mkdir");
        fs::create_dir_all(self.target()).expect("mkdir");
        let script = "mount -t tmpfs -o size=64M none /var/lib && mkdir -p /var/lib/efc && mount --bind \"$1\" \"$1\" && \
                      mkdir -p /var/lib/u/fluid/secrets/s /var/lib/w && cp /etc/hosts /var/lib/u && \
                      cp \"$1\"/../[as]k /var/lib/u/fluid/secrets/s && \
                      mount -t overlay -o lowerdir=/etc,upperdir=/var/lib/u,workdir=/var/lib/w none /etc && \
                      mount -t tmpfs -o size=96M none /mnt && exec \"$0\" fluid run";
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.lan.nodes[node].name, "sh", "-c", script]);
        command.arg(program("efc").expect("efc")).arg(self.target()).envs(self.environment(name));
        let process = Guarded::spawn(name, command, &home).expect("spawn");
        self.pods.push(RuntimePod { name: name.into(), node, process });
    }

    fn pod(&self, name: &str) -> &RuntimePod {
        self.pods.iter().find(|p| p.name == name).expect("a running pod")
    }

    fn log(&self, name: &str) -> String {
        fs::read_to_string(self.pod(name).process.log_path()).unwrap_or_default()
    }

    /// Runs `efc` in a pod, like `kubectl exec`.
    fn exec(&self, name: &str, args: &[&str], env: &[(&str, &str)]) -> Output {
        let pid = self.pod(name).process.pid().to_string();
        let mut command = Command::new("nsenter");
        command.args(["--target", &pid, "--mount", "--net"]).arg(program("efc").expect("efc")).args(args);
        command.envs(self.environment(name)).envs(env.iter().copied()).output().expect("run")
    }

    fn exec_json(&self, name: &str, args: &[&str]) -> Result<Value> {
        let out = self.exec(name, args, &[]);
        ensure!(out.status.success(), "{args:?}: {}", String::from_utf8_lossy(&out.stderr));
        serde_json::from_slice(&out.stdout).context("one JSON object")
    }

    /// Returns a path to the mount inside the client pod.
    fn mounted(&self) -> PathBuf {
        let pid = self.pod("client-x").process.pid();
        PathBuf::from(format!("/proc/{pid}/root{}", self.target().display()))
    }

    fn wait_names(&self, expected: &[&str]) {
        let dir = self.mounted();
        wait_for(&format!("{expected:?}"), UPDATE_TIMEOUT, || {
            let dir = dir.clone();
            Ok(within(TIMEOUT, move || listed(&dir)).is_ok_and(|names| names == expected))
        })
        .unwrap_or_else(|e| panic!("{e}: {}", self.log("client-x")));
    }

    fn workers(&self) -> usize {
        let stats =
            self.exec_json("master-0", &["workers", "--master", "demo-master-0.svc-demo-master:7480", "--json"]);
        let live =
            |all: Value| all["workers"].as_array().map_or(0, |w| w.iter().filter(|w| w["state"] == "live").count());
        stats.map_or(0, live)
    }
}

/// Reads and verifies all files of both sources. Returns their total size.
fn read_all(root: &Path) -> Result<usize> {
    let mut sum = 0;
    for i in 0..FILES {
        for path in [root.join(format!("bucket/d{}/f{i}", i % 3)), root.join(format!("nas/f{i}"))] {
            let bytes = fs::read(&path).with_context(|| path.display().to_string())?;
            ensure!(bytes == vec![i as u8; FILE_BYTES], "{} is wrong", path.display());
            sum += bytes.len();
        }
    }
    Ok(sum)
}

/// Spawns a thread that reads all files until `stop` is set. Also returns its count of rounds.
fn spawn_reader(root: PathBuf, stop: &Arc<AtomicBool>) -> (thread::JoinHandle<()>, Arc<AtomicU64>) {
    let (stop, rounds) = (stop.clone(), Arc::new(AtomicU64::new(0)));
    let count = rounds.clone();
    let reader = thread::spawn(move || {
        while !stop.load(Relaxed) {
            read_all(&root).unwrap_or_else(|e| panic!("{e:#}"));
            count.fetch_add(1, Relaxed);
        }
    });
    (reader, rounds)
}

#[test]
fn a_cache_runtime_serves_loads_scales_and_reports() {
    let mut r = Runtime::new();
    // Fluid mounts `pvc://` sources itself.
    let claim = json!({ "mountPoint": "pvc://other", "name": "other", "path": "/other" });
    r.write_config(&[r.bucket(), claim, r.nas()], 2);
    for name in ["master-0", "master-1", "master-2", "worker-0", "worker-1", "client-x"] {
        r.start(name);
    }
    wait_for("two workers", TIMEOUT, || Ok(r.workers() == 2)).unwrap_or_else(|e| panic!("{e}: {}", r.log("worker-0")));
    let list_workers = ["workers", "--master", "demo-master-0.svc-demo-master:7480"];
    let mut stranger = Command::new("ip");
    stranger.args(["netns", "exec", &r.lan.nodes[7].name]).arg(program("efc").expect("efc"));
    let unauthenticated = stranger.args(list_workers).arg("--insecure").output().expect("run");
    let message = String::from_utf8_lossy(&unauthenticated.stderr);
    assert!(
        !unauthenticated.status.success() && message.contains("demo-master-0"),
        "unexpected result without a certificate: {message}"
    );
    // The controller queries the first master, and binds the Dataset if the reply matches its spec.
    let mounted = r.exec_json("master-0", &["fluid", "mount-ufs"]).expect("mount-ufs");
    assert_eq!(mounted, json!({ "mounted": ["/bucket", "/nas"] }));
    r.wait_names(&["bucket", "nas"]);

    let load = r.exec("master-0", &["fluid", "dataload"], &[("FLUID_DATALOAD_DATA_PATH", "/")]);
    assert!(load.status.success(), "{}", String::from_utf8_lossy(&load.stderr));
    let missing = r.exec("master-0", &["fluid", "dataload"], &[("FLUID_DATALOAD_DATA_PATH", "/none")]);
    assert!(!missing.status.success());
    let before = r.store.stats().range_gets;
    let root = r.mounted();
    let all = within(TIMEOUT, move || read_all(&root)).expect("read");
    assert_eq!(all, 2 * FILES * FILE_BYTES);
    assert_eq!(r.store.stats().range_gets, before, "bytes that were loaded are fetched again");

    // Every master reports accurate numbers within a second.
    for name in ["master-0", "master-1", "master-2"] {
        wait_for("a count", UPDATE_TIMEOUT, || {
            Ok(r.exec_json(name, &["fluid", "report-summary"])?.get("fileNum").is_some())
        })
        .expect(name);
        let begun = Instant::now();
        let message = r.exec_json(name, &["fluid", "report-summary"]).expect("summary");
        assert_in_time("the summary", begun.elapsed(), Duration::from_secs(1));
        let total = format!("{:.2}MiB", all as f64 / f64::from(1 << 20));
        assert_eq!(
            (&message["fileNum"], &message["ufsTotal"]),
            (&json!((2 * FILES).to_string()), &json!(total)),
            "{message}"
        );
        // Allow for the header of each cached segment.
        let cached = message["cached"].as_str().and_then(|text| text.strip_suffix("MiB")?.parse::<f64>().ok());
        let off = cached.expect("MiB") * f64::from(1 << 20) / all as f64 - 1.0;
        assert!(off.abs() < 0.01 && message["cachedPercentage"] == "100.0%", "{message}");
    }

    // Add and remove workers and a source while the other sources are being read.
    let stop = Arc::new(AtomicBool::new(false));
    let (reader, rounds) = spawn_reader(r.mounted(), &stop);
    let extra =
        json!({ "mountPoint": format!("file://{}", r.export.path().display()), "name": "extra", "path": "/extra" });
    r.write_config(&[r.bucket(), r.nas(), extra], 4);
    r.start("worker-2");
    r.start("worker-3");
    wait_for("four workers", TIMEOUT, || Ok(r.workers() == 4)).expect("scaled out");
    r.wait_names(&["bucket", "extra", "nas"]);
    r.write_config(&[r.bucket(), r.nas()], 2);
    for name in ["worker-3", "worker-2"] {
        let at = r.pods.iter().position(|p| p.name == name).expect("runs");
        let mut pod = r.pods.remove(at);
        pod.process.signal(Signal::SIGTERM).expect("signal");
        assert!(pod.process.wait_exit(TIMEOUT).is_some_and(|s| s.success()), "{name} on node {}", pod.node);
    }
    wait_for("two workers", TIMEOUT, || Ok(r.workers() == 2)).expect("scaled in");
    r.wait_names(&["bucket", "nas"]);
    kill_under_writers(r.pod("client-x").process.pid(), vec![r.mounted().join("bucket"), r.mounted().join("nas")]);
    let seen = rounds.load(Relaxed);
    wait_for("more rounds", TIMEOUT, || Ok(rounds.load(Relaxed) > seen + 1)).expect("reads go on");
    stop.store(true, Relaxed);
    within(TIMEOUT, move || reader.join().expect("no error"));
}

/// Repeatedly kills a client's mount process while fsx writes to each of `dirs`.
fn kill_under_writers(client: u32, dirs: Vec<PathBuf>) {
    let load = Load::start(dirs.len(), move |i| fsx(dirs[i].clone(), 11));
    for _ in 0..sized(50, 3) {
        kill(server_of(client).expect("a process"), Signal::SIGKILL).expect("killed");
        // The supervisor gives up after ten consecutive processes that each ran for less than 2 s.
        // A long run has more kills than that, so it waits longer between them.
        thread::sleep(Duration::from_millis(sized(2500, 500)));
        load.advance(1);
    }
    load.finish_within(TIMEOUT);
}

#[test]
fn a_thin_runtime_mounts_the_configured_sources() {
    let dir = scratch("thin").expect("scratch");
    let store = OssServer::start_with(OssOptions::s3()).expect("S3");
    store.put("b", "f", "bucket");
    let at = |name: &str| dir.path().join(name);
    for name in ["config", "secrets", "one", "two", "run"] {
        fs::create_dir(at(name)).expect("mkdir");
    }
    for (path, text) in [("secrets/ak", "efckey"), ("secrets/sk", "efcsecret"), ("one/f", "one"), ("two/f", "two")] {
        fs::write(at(path), text).expect("write");
    }
    let bucket = json!({
        "mountPoint": "s3://b", "name": "bucket",
        "options": {
            "endpoint": store.endpoint(), "region": "us-east-1",
            "access-key": "/etc/fluid/secrets/s/ak", "secret-key": "/etc/fluid/secrets/s/sk",
        },
    });
    let local = |name: &str| json!({ "mountPoint": format!("file://{}", at(name).display()), "name": name });
    let target = at("thin-fuse");
    let write_config = |mounts: &[Value]| {
        let config = json!({ "mounts": mounts, "targetPath": target, "accessModes": ["ReadWriteMany"] });
        fs::write(at("config/new"), config.to_string()).expect("write");
        fs::rename(at("config/new"), at("config/config.json")).expect("rename");
    };
    write_config(&[bucket.clone(), local("one")]);
    // The pod's files are under /etc/fluid, and its mount point does not exist yet.
    let script = "mount -t tmpfs none /mnt && mkdir /mnt/u /mnt/w && \
                  mount -t overlay -o lowerdir=/etc,upperdir=/mnt/u,workdir=/mnt/w none /etc && \
                  mkdir -p /etc/fluid/config /etc/fluid/secrets/s && mount --bind \"$1/config\" /etc/fluid/config && \
                  mount --bind \"$1/secrets\" /etc/fluid/secrets/s && mount -t tmpfs none /var/lib && exec \"$0\" fluid run";
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script]).arg(program("efc").expect("efc")).arg(dir.path());
    command.envs([("FLUID_RUNTIME_TYPE", "thin"), ("MOUNT_OPTIONS", "ro,cache_memory=64MiB")]);
    command.env("EFC_TRUST_DATASETS", "true");
    command.env("MOUNT_POINT", &target).env("EFC_RUN_DIR", at("run"));
    let mut pod = Guarded::spawn("thin", command, dir.path()).expect("spawn");
    let log = pod.log_path().to_path_buf();
    let is_up = || fs::read_to_string(&log).is_ok_and(|text| text.lines().any(|line| line == "mounted"));
    pod.wait_until("mounted", TIMEOUT, is_up).expect("mounted");
    // Fluid searches the mount table for the file system type of the ThinRuntimeProfile.
    let table = fs::read_to_string(format!("/proc/{}/mountinfo", pod.pid())).expect("mountinfo");
    let line = table.lines().find(|line| line.contains("thin-fuse ")).expect("the mount");
    assert!(line.contains(" - fuse.efc-thin "), "{line}");
    let root = PathBuf::from(format!("/proc/{}/root{}", pod.pid(), target.display()));
    let read = |path: &str| {
        let path = root.join(path);
        within(TIMEOUT, move || fs::read_to_string(path))
    };
    assert_eq!((read("bucket/f").expect("bucket"), read("one/f").expect("one")), ("bucket".into(), "one".into()));
    store.set_identities(vec![Identity::new("next", "nextsecret")]);
    [("secrets/sk", "nextsecret"), ("secrets/ak", "next")]
        .iter()
        .for_each(|(f, v)| fs::write(at(f), v).expect("write"));
    fs::write(root.join("bucket/new"), "written with the new key").expect("write");
    write_config(&[bucket, local("two")]);
    wait_for("the new mount", UPDATE_TIMEOUT, || Ok(read("two/f").is_ok_and(|text| text == "two"))).expect("updated");
    wait_for("the end of the old one", UPDATE_TIMEOUT, || Ok(read("one/f").is_err())).expect("updated");
    kill_under_writers(pod.pid(), vec![root.join("bucket"), root.join("two")]);
    pod.signal(Signal::SIGTERM).expect("signal");
    assert!(pod.wait_exit(TIMEOUT).is_some_and(|status| status.success()), "{}", pod.log_tail());
}

/// The statuses of a Dataset and its ThinRuntime, keyed by resource kind.
type Statuses = Arc<Mutex<BTreeMap<String, Value>>>;

/// Returns a fake Kubernetes API that accepts status patches for `default/demo`.
fn api(statuses: Statuses) -> Router {
    let merge = async |State(known): State<Statuses>, At(kind): At<String>, headers: HeaderMap, body: String| {
        if headers.get("authorization").is_none_or(|value| value != Account::BEARER) {
            return Err(StatusCode::UNAUTHORIZED);
        }
        if headers.get("content-type").is_none_or(|value| value != "application/merge-patch+json") {
            return Err(StatusCode::UNSUPPORTED_MEDIA_TYPE);
        }
        let change: Value = serde_json::from_str(&body).map_err(|_| StatusCode::BAD_REQUEST)?;
        if let Some(status) = change.get("status") {
            known.lock().expect("lock").insert(kind, status.clone());
        }
        Ok(Json(change))
    };
    let path = "/apis/data.fluid.io/v1alpha1/namespaces/default/{kind}/demo/status";
    Router::new().route(path, patch(merge)).with_state(statuses)
}

#[test]
fn a_thin_runtime_reports_cache_statistics_to_kubernetes() {
    let worker = || WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() };
    let cluster = Cluster::start(1, &[worker(), worker()]).expect("cluster");
    let store = OssServer::start_with(OssOptions::s3()).expect("S3");
    // Another dataset on the same workers must not count.
    for name in ["a/f0", "a/f1", "a/d/f2", "a/d/f3", "b/f"] {
        store.put("b", name, vec![1; FILE_BYTES]);
    }
    let keys = [("AWS_ACCESS_KEY_ID", "efckey"), ("AWS_SECRET_ACCESS_KEY", "efcsecret")];
    let endpoint = format!("endpoint={}", store.endpoint());
    let other = Mount::start("s3://b", &["region=us-east-1", &endpoint, &cluster.option()], &keys).expect("mount");
    for name in ["a/f0", "b/f"] {
        let path = other.path.join(name);
        assert_eq!(within(TIMEOUT, move || fs::read(path)).expect("read").len(), FILE_BYTES);
    }

    let dir = scratch("columns").expect("scratch");
    let at = |name: &str| dir.path().join(name);
    for (name, text) in [("ak", "efckey"), ("sk", "efcsecret")] {
        fs::write(at(name), text).expect("write");
    }
    let target = at("thin/default/demo/thin-fuse");
    let bucket = json!({
        "mountPoint": "s3://b/a", "name": "bucket",
        "options": { "endpoint": store.endpoint(), "region": "us-east-1" },
        "encryptOptions": { "access-key": at("ak"), "secret-key": at("sk") },
    });
    let config = json!({ "mounts": [bucket], "targetPath": target, "accessModes": ["ReadOnlyMany"] });
    fs::write(at("config.json"), config.to_string()).expect("write");

    let statuses = Statuses::default();
    let account = Account::new().expect("account");
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).expect("listen");
    let port = listener.local_addr().expect("address").port();
    let (certificate, app) = (account.certificate(), api(statuses.clone()));
    runtime.spawn(async move { efc_trust::https::serve(listener, Some(&certificate), app).await });

    let script = format!("exec {} fluid run", program("efc").expect("efc").display());
    let mut command = account.pod(port, &script);
    command.envs([("FLUID_RUNTIME_TYPE", "thin"), ("FLUID_RUNTIME_NS", "default"), ("FLUID_RUNTIME_NAME", "demo")]);
    command.env("MOUNT_OPTIONS", cluster.option()).env("FLUID_RUNTIME_CONFIG_PATH", at("config.json"));
    // The key's files are not where Fluid would put them.
    command.env("EFC_RUN_DIR", at("run")).env("EFC_TRUST_DATASETS", "true");
    let mut pod = Guarded::spawn("thin", command, dir.path()).expect("spawn");
    let reported = || Ok(statuses.lock().expect("lock").contains_key("datasets"));
    wait_for("the columns", TIMEOUT, reported).unwrap_or_else(|e| panic!("{e}: {}", pod.log_tail()));

    let states = json!({
        "cached": "100.00KiB", "cachedPercentage": "25.0%", "cacheCapacity": "128.00MiB", "cacheHitRatio": "0.0%",
    });
    let statuses = statuses.lock().expect("lock").clone();
    assert_eq!(statuses["datasets"], json!({ "fileNum": "4", "ufsTotal": "400.00KiB", "cacheStates": states }));
    assert_eq!(statuses["thinruntimes"], json!({ "cacheStates": states }));
    pod.signal(Signal::SIGTERM).expect("signal");
    assert!(pod.wait_exit(TIMEOUT).is_some_and(|status| status.success()), "{}", pod.log_tail());
}

/// A host directory whose mounts propagate between the host and its containers.
struct SharedHostDir(TempDir);

impl SharedHostDir {
    fn new() -> SharedHostDir {
        let node = SharedHostDir(scratch("node").expect("scratch"));
        let at = node.0.path();
        for args in [&["--bind", "."][..], &["--make-shared"]] {
            let mut mount = Command::new("mount");
            assert!(mount.args(args).arg(at).current_dir(at).status().expect("mount").success());
        }
        node
    }

    fn at(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn mounts(&self) -> usize {
        let below = format!(" {}/", self.0.path().display());
        fs::read_to_string("/proc/self/mountinfo").expect("mounts").matches(&below).count()
    }
}

impl Drop for SharedHostDir {
    fn drop(&mut self) {
        // A lazy unmount also detaches all nested mounts.
        let _ = Command::new("umount").arg("--lazy").arg(self.0.path()).status();
    }
}

/// The node supervisor keeps the mount alive while the client's container is replaced or killed,
/// for example by the OOM killer.
#[test]
fn applications_survive_restarts_of_the_client_container() {
    let args = vec!["--allow-local-sources".into()];
    let worker = WorkerSpec { memory: "64MiB".into(), args, ..WorkerSpec::default() };
    let lan = Lan::new(0).expect("a network");
    let cluster = Cluster::start_at(&lan.host(), 1, &[worker]).expect("cluster");
    let certificate = cluster.pki.as_ref().expect("certificates").of("client");
    let node = SharedHostDir::new();
    ["run", "data", "pod", "runtime-mnt"].iter().for_each(|name| fs::create_dir(node.at(name)).expect("mkdir"));
    let efc = program("efc").expect("efc");
    let socket = node.at("run/supervisor.sock");
    let mut service = Command::new(&efc);
    service.args(["supervisor", "--listen"]).arg(&socket).env("EFC_RUN_DIR", node.at("run"));
    let mut service = Guarded::spawn("supervisor", service, node.0.path()).expect("spawn");
    service.wait_until("listening", TIMEOUT, || UnixStream::connect(&socket).is_ok()).expect("listening");

    let target = node.at("runtime-mnt/thin-fuse");
    let source = json!({ "mountPoint": format!("file://{}", node.at("data").display()), "name": "data" });
    let config = json!({ "mounts": [source], "targetPath": target, "accessModes": ["ReadWriteMany"] });
    fs::write(node.at("config.json"), config.to_string()).expect("write");
    let mut clear = Command::new(&efc);
    clear.args(["fluid", "clear-mounts"]).arg(node.at("runtime-mnt")).env("EFC_RUN_DIR", node.at("run"));
    let mut clear = Guarded::spawn("clear-mounts", clear, node.0.path()).expect("spawn");
    let container = Cgroup::new();
    let start = || {
        // The path /srv/pki exists only inside the container.
        let inside = format!(
            "mount --make-private /proc && mount -t proc none /proc && mount -t tmpfs none /srv && \
             cp -r {certificate} /srv/pki && exec {} fluid run",
            efc.display()
        );
        let unshare = "unshare --pid --mount --propagation unchanged --fork --kill-child";
        let run = format!("until ( {} && exec {unshare} sh -c '{inside}' ); do sleep 0.05; done", container.enter());
        let mut kubelet = Command::new("sh");
        kubelet.args(["-c", &run]).envs([("FLUID_RUNTIME_TYPE", "thin"), ("FLUID_RUNTIME_NS", "default")]);
        kubelet.env("MOUNT_OPTIONS", format!("master={}", cluster.master_addrs())).env("EFC_PKI", "/srv/pki");
        kubelet.env("FLUID_RUNTIME_CONFIG_PATH", node.at("config.json"));
        kubelet.env("EFC_RUN_DIR", node.at("run")).env("POD_ROLE", "thin-fuse").env("EFC_TRUST_DATASETS", "true");
        Guarded::spawn("client", kubelet, node.0.path()).expect("spawn")
    };
    let mut client = start();
    let is_there = || Ok(fs::read_to_string("/proc/self/mountinfo")?.contains("/thin-fuse "));
    let is_gone = || Ok(!is_there()?);
    wait_for("the mount", TIMEOUT, is_there).unwrap_or_else(|e| panic!("{e}: {}", client.log_tail()));
    // The session must show the target path, because a runtime's clients find each other by it.
    let sessions = cluster.efc(&["sessions"]).expect("sessions").to_string();
    assert!(sessions.contains(&format!(":{}/data", target.display())), "{sessions}");
    let above = fs::metadata(node.at("runtime-mnt")).expect("the dataset's directory");
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&above) & 0o777, 0o700, "other users can reach the mount");
    // Bind the mount into a pod, as kubelet does.
    let pod = node.at("pod");
    assert!(Command::new("mount").arg("--bind").args([&target, &pod]).status().expect("mount").success());

    let dir = pod.join("data");
    let load = Load::start(1, move |_| fsx(dir.clone(), 31));
    load.advance(1);
    for _ in 0..sized(50, 3) {
        container.kill();
        load.advance(1);
    }
    // The client restores the mount if it is unmounted externally.
    assert!(Command::new("umount").arg(&target).status().expect("umount").success());
    wait_for("the mount", TIMEOUT, is_there).expect("mounted again");
    // The application's bind mount keeps working after the client receives SIGTERM. SIGKILL follows
    // when the grace period ends.
    let first = server_of(client.pid()).and_then(server_of).expect("the first process");
    kill(first, Signal::SIGTERM).expect("send SIGTERM");
    wait_for("the end of the mount for others", TIMEOUT, is_gone).expect("unmounted");
    load.advance(2);
    container.kill();
    load.advance(1);
    load.finish_within(TIMEOUT);

    assert!(Command::new("umount").arg(&pod).status().expect("umount").success());
    let first = server_of(client.pid()).and_then(server_of).expect("the first process");
    kill(first, Signal::SIGTERM).expect("send SIGTERM");
    assert!(client.wait_exit(TIMEOUT).is_some_and(|status| status.success()), "{}", client.log_tail());
    let shared = node.at("run/shared");
    let is_over = || Ok(node.mounts() == 0 && fs::read_dir(&shared)?.next().is_none());
    wait_for("the end of the mount", TIMEOUT, is_over).expect("nothing is left");

    // Without a node supervisor, the mount dies with the container. The dead mount must be removed
    // before the next container can find it.
    service.kill_hard();
    let mut client = start();
    wait_for("the mount", TIMEOUT, is_there).unwrap_or_else(|e| panic!("{e}: {}", client.log_tail()));
    client.kill_hard();
    container.kill();
    wait_for("the end of the mount", TIMEOUT, is_gone).unwrap_or_else(|e| panic!("{e}: {}", clear.log_tail()));
    clear.signal(Signal::SIGTERM).expect("signal");
    assert!(clear.wait_exit(TIMEOUT).is_some_and(|status| status.success()), "{}", clear.log_tail());
}
