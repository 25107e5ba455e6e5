//! Simulates how Fluid runs an EFCRuntime. Fluid starts each pod with `/entrypoint.sh VERB`,
//! and searches the mount table for the mount.
//!
//! The arguments are taken from Fluid's `efc` chart (v1.1.0-alpha). The variables and certificates
//! are those that EFC's operator adds.

use efc_e2e::net::Lan;
use efc_e2e::tree::listed;
use efc_e2e::{Pki, kill, program, server_of, sized, wait_for, within};
use efc_testkit::ganesha::GaneshaOptions;
use efc_testkit::process::Guarded;
use efc_testkit::{Ganesha, assert_in_time, scratch};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(60);
/// How quickly the mount must reappear after a client pod is replaced.
const REMOUNT_LIMIT: Duration = Duration::from_secs(5);
const NAMES: [&str; 4] = ["demo-master-0", "demo-worker-0", "demo-worker-1", "demo-fuse-x"];
const WORKER_PORT: u16 = 14555;

/// A simulated EFCRuntime over an NFS export, with one network namespace per pod.
struct Runtime {
    lan: Lan,
    nas: Ganesha,
    export: TempDir,
    dir: TempDir,
    pki: Pki,
}

impl Runtime {
    fn new() -> Runtime {
        let lan = Lan::new(NAMES.len()).expect("network namespaces");
        let (dir, export) = (scratch("efc-runtime").expect("scratch"), scratch("export").expect("scratch"));
        let nas = Ganesha::start_with(export.path(), &GaneshaOptions { everywhere: true, ..Default::default() });
        let names = NAMES.iter().enumerate().map(|(i, name)| format!("{} {name}\n", lan.address(i)));
        fs::write(dir.path().join("hosts"), format!("127.0.0.1 localhost\n{}", names.collect::<String>()))
            .expect("hosts");
        std::os::unix::fs::symlink(program("efc").expect("efc"), dir.path().join("entrypoint.sh")).expect("link");
        let pki = Pki::new(dir.path()).expect("certificates");
        Runtime { lan, nas: nas.expect("NFS"), export, dir, pki }
    }

    fn mountpoint(&self) -> PathBuf {
        self.dir.path().join("efc-fuse")
    }

    /// Starts a pod's container with the files that Fluid mounts into it.
    fn start(&self, name: &str, args: &[&str]) -> Guarded {
        let node = NAMES.iter().position(|n| *n == name).expect("a Pod");
        let home = self.dir.path().join(name);
        fs::create_dir_all(&home).expect("mkdir");
        let script = "mount -t tmpfs none /mnt && mkdir /mnt/u /mnt/w && \
                      mount -t overlay -o lowerdir=/etc,upperdir=/mnt/u,workdir=/mnt/w none /etc && \
                      cat \"$0/hosts\" > /etc/hosts && mkdir /etc/efc-pki && ln -s \"$MASTER_PKI\" /etc/efc-pki/master && \
                      mkdir -p /run/efc && mount -t tmpfs none /run/efc && mount -t tmpfs none /var/lib && \
                      exec \"$0/entrypoint.sh\" \"$@\"";
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.lan.nodes[node].name, "sh", "-c", script]).arg(self.dir.path()).args(args);
        command.env("POD_NAME", name).env("POD_IP", self.lan.address(node)).env("EFC_MASTER", "demo-master-0:7480");
        command.env("EFC_PKI", self.pki.of(if args[0] == "worker" { "worker" } else { "client" }));
        command.env("MASTER_PKI", self.pki.of("master"));
        Guarded::spawn(name, command, &home).expect("spawn")
    }

    fn start_worker(&self, name: &str) -> Guarded {
        // Both workers are on one host, and Fluid gives them the same directory there.
        let media = self.dir.path().join("shm/default/demo");
        let options =
            format!("cache_media={},server_port={WORKER_PORT},cache_capacity_gb=1,tmpfs=true", media.display());
        self.start(name, &["worker", &options])
    }

    /// Starts the client, and waits for its mount as Fluid does.
    fn start_client(&self) -> (Guarded, Duration) {
        let begun = Instant::now();
        let source = format!("{}:{}:{}/", self.lan.host(), self.nas.port(), self.nas.export().display());
        let options = format!(
            "g_tier_EnableClusterCache=true,g_tier_EnableClusterCachePrefetch=true,assign_uuid=default-demo-fuse,mount_port={},consistency=strict",
            self.nas.mount_port()
        );
        let mountpoint = self.mountpoint();
        let mut client = self.start("demo-fuse-x", &["fuse", &source, &mountpoint.display().to_string(), &options]);
        let table = format!("/proc/{}/mountinfo", client.pid());
        let is_there = || {
            let text = fs::read_to_string(&table).unwrap_or_default();
            let has = |word| text.lines().any(|l| l.contains("/efc-fuse ") && l.contains(word));
            has("fuse.aliyun-alinas-efc") && has("alifuse.aliyun-alinas-efc")
        };
        client.wait_until("the mount", TIMEOUT, is_there).expect("mounted");
        let took = begun.elapsed();
        let root = self.seen_by(&client);
        wait_for("an answer", TIMEOUT, || {
            let root = root.clone();
            Ok(within(TIMEOUT, move || listed(&root)).is_ok())
        })
        .expect("served");
        (client, took)
    }

    fn seen_by(&self, client: &Guarded) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{}", client.pid(), self.mountpoint().display()))
    }

    /// Runs a program in the pod, like `kubectl exec`.
    fn exec(&self, pod: &Guarded, program: &Path, args: &[&str]) -> std::process::Output {
        let mut command = Command::new("nsenter");
        command.args(["--target", &pod.pid().to_string(), "--mount", "--net"]).arg(program).args(args);
        command.output().expect("run")
    }
}

/// Spawns a thread that appends lines until `stop` is set and then returns their number.
fn spawn_appender(path: PathBuf, stop: &Arc<AtomicBool>) -> thread::JoinHandle<usize> {
    let stop = stop.clone();
    thread::spawn(move || {
        let mut file = File::options().create(true).append(true).open(path).expect("open");
        let mut lines = 0;
        while !stop.load(Relaxed) {
            writeln!(file, "{lines}").expect("append");
            lines += 1;
        }
        lines
    })
}

#[test]
fn an_efc_runtime_serves_and_its_client_may_be_killed() {
    let r = Runtime::new();
    fs::write(r.export.path().join("there"), "content").expect("write");
    let master = r.start("demo-master-0", &["master", "nas:/", "/efc/efc-master", "client_owner=default-demo-master"]);
    let line = || fs::read(format!("/proc/{}/cmdline", master.pid())).unwrap_or_default();
    wait_for("a master that Fluid takes for alive", TIMEOUT, || Ok(line().starts_with(b"master.py"))).expect("alive");
    let workers = ["demo-worker-0", "demo-worker-1"].map(|name| r.start_worker(name));
    let (mut client, _) = r.start_client();
    let (efc, mountpoint) = (program("efc").expect("efc"), r.mountpoint().display().to_string());
    wait_for("a mount with two workers", TIMEOUT, || {
        let stats = r.exec(&client, &efc, &["stats", &mountpoint, "--json"]);
        let stats: Value = serde_json::from_slice(&stats.stdout).unwrap_or_default();
        let ids: Vec<_> = stats["workers"].as_array().into_iter().flatten().map(|w| w["id"].clone()).collect();
        Ok(ids == ["demo-worker-0", "demo-worker-1"])
    })
    .unwrap_or_else(|e| panic!("{e}: {} {}", workers[1].log_tail(), client.log_tail()));
    let there = r.seen_by(&client).join("there");
    assert_eq!(within(TIMEOUT, move || fs::read_to_string(there)).expect("read"), "content");

    let stop = Arc::new(AtomicBool::new(false));
    let writer = spawn_appender(r.seen_by(&client).join("log"), &stop);
    for _ in 0..sized(50, 5) {
        kill(server_of(client.pid()).expect("a process"), Signal::SIGKILL).expect("killed");
        // The supervisor gives up after ten consecutive processes that each ran for less than 2 s.
        // A long run has more kills than that, so it waits longer between them.
        thread::sleep(Duration::from_millis(sized(2500, 500)));
    }
    stop.store(true, Relaxed);
    let lines = within(TIMEOUT, move || writer.join().expect("no error"));
    let expected: String = (0..lines).map(|n| format!("{n}\n")).collect();
    wait_for("all lines", TIMEOUT, || Ok(fs::read_to_string(r.export.path().join("log"))? == expected))
        .expect("written");

    // Kill the whole container and restart it, as Kubernetes would.
    let server = server_of(client.pid()).expect("a process");
    client.kill_hard();
    // The mount process may already have exited after losing its supervisor.
    let _ = kill(server, Signal::SIGKILL);
    let (mut client, took) = r.start_client();
    assert_in_time("mounting again", took, REMOUNT_LIMIT);
    let stopped =
        r.exec(&client, &r.dir.path().join("entrypoint.sh"), &["stop_fuse", &r.mountpoint().display().to_string()]);
    assert!(stopped.status.success(), "{}", String::from_utf8_lossy(&stopped.stderr));
    assert!(client.wait_exit(TIMEOUT).is_some_and(|s| s.success()), "{}", client.log_tail());
}
