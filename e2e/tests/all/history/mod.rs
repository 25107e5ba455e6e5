//! Tests that two mounts with `consistency=strict`, or a mount and a gateway, are linearizable.
//!
//! Both mounts run random operations on a few files and directories (see `work`), and `check`
//! verifies the recorded history. Meanwhile, the test kills leaders. If the mounts run in separate
//! network namespaces, it also replaces all certificates and disconnects mounts from the masters.
//! `lost_session` does that in the middle of a write.
//!
//! - `EFC_E2E_LONG=1` runs a million operations and kills a leader every 20 s.
//! - `EFC_E2E_OPERATIONS=N` sets the number of operations.
//! - `EFC_SEED=N` seeds each thread's choice of operations.

mod check;
mod gateway;
mod kinds;
mod lost_session;
mod work;

use efc_e2e::net::Lan;
use efc_e2e::{Cluster, Gateway, Mount, WorkerSpec, s3_with_bucket, sized};
use efc_testkit::ganesha::Ganesha;
use efc_testkit::process::scratch;
use std::time::{Duration, Instant};
use work::Workload;

/// How long a mount stays disconnected. This is longer than a lease lasts.
const CUT: Duration = Duration::from_secs(14);
/// The time limit for one operation. It allows a disconnected mount to reconnect, open a session
/// and wait for other mounts' leases.
const SLOWEST: Duration = Duration::from_secs(60);

/// Returns the minimum number of operations in a run.
fn operations(short: u64) -> u64 {
    let asked = std::env::var("EFC_E2E_OPERATIONS").ok().and_then(|n| n.parse().ok());
    asked.unwrap_or(sized(1_000_000, short))
}

/// The cluster and network into which the test injects faults.
struct Scene {
    cluster: Cluster,
    /// One network namespace per mount, or `None` if the mounts use the test's own network.
    lan: Option<Lan>,
}

impl Scene {
    fn new(apart: bool) -> Scene {
        let lan = apart.then(|| Lan::new(2).expect("network namespaces"));
        let host = lan.as_ref().map_or("127.0.0.1".into(), Lan::host);
        let worker = WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() };
        Scene { cluster: Cluster::start_at(&host, 3, &[worker]).expect("cluster"), lan }
    }

    fn mount(&self, node: usize, source: &str, options: &[&str], env: &[(&str, &str)]) -> Mount {
        let masters = self.cluster.option();
        let mut all = vec!["rw", "consistency=strict", "umask=000", &masters];
        all.extend(options);
        match &self.lan {
            Some(lan) => Mount::start_in(&lan.nodes[node], source, &all, env).expect("mount"),
            None => Mount::start(source, &all, env).expect("mount"),
        }
    }

    fn kill_leader(&mut self) -> bool {
        let Ok(leader) = self.cluster.leader() else { return false };
        self.cluster.masters[leader].kill();
        std::thread::sleep(Duration::from_secs(1));
        self.cluster.start_masters().expect("the master comes back");
        true
    }

    /// Replaces the authority and all certificates, if there are any.
    fn replace_certificates(&self) {
        if let Some(pki) = &self.cluster.pki {
            pki.replace_authority(|_| Ok(())).expect("other certificates");
        }
    }

    /// Disconnects one mount from the masters until its leases have expired.
    fn cut_off(&self, node: usize) {
        if let Some(lan) = &self.lan {
            lan.nodes[node].cut(true).expect("cut");
            std::thread::sleep(CUT);
            lan.nodes[node].cut(false).expect("join");
        }
    }
}

fn run(scene: Scene, source: &str, options: &[&str], env: &[(&str, &str)], short: u64) {
    let (a, b) = (scene.mount(0, source, options, env), scene.mount(1, source, options, env));
    let work = Workload::start([a.path.clone(), b.path.clone()], None, operations(short), SLOWEST);
    let _scene = disturb(scene, work, source, short);
    a.unmount().expect("unmount");
    b.unmount().expect("unmount");
}

/// Injects faults until the workload is done, and checks its history.
fn disturb(mut scene: Scene, work: Workload, source: &str, short: u64) -> Scene {
    let every = Duration::from_secs(sized(20, 6));
    let (mut last, mut kills, mut cuts) = (Instant::now(), 0, 0);
    while !work.is_done() {
        std::thread::sleep(Duration::from_millis(200));
        if last.elapsed() < every {
            continue;
        }
        // Every peer that reconnects after the fault must use the new certificates.
        scene.replace_certificates();
        // Disconnect a mount after the first leader kill, and again after every ten kills.
        if scene.lan.is_some() && kills % 10 == 1 && cuts * 10 < kills {
            scene.cut_off(cuts % 2);
            cuts += 1;
        } else {
            kills += usize::from(scene.kill_leader());
        }
        if kills > 0 && (cuts > 0 || scene.lan.is_none()) {
            work.allow_stop();
        }
        last = Instant::now();
    }
    let done = work.finish();
    println!(
        "{source}: {} operations, {} violations, {kills} leaders killed, {cuts} mounts cut off, slowest {:?}, seed {}",
        done.operations,
        done.violations.len(),
        done.slowest,
        done.seed
    );
    println!("{}", done.by_kind());
    assert!(done.violations.is_empty(), "not linearizable (seed {}):\n{}", done.seed, done.violations.join("\n"));
    assert!(done.operations >= operations(short) && kills > 0, "{} operations, {kills} kills", done.operations);
    scene
}

fn run_with_gateway(source: &str, options: &[&str], env: &[(&str, &str)]) {
    let scene = Scene::new(false);
    let (mount, masters) = (scene.mount(0, source, options, env), scene.cluster.master_addrs());
    let args = ["--master", &masters, "-o", "rw", "-o", &options.join(","), &format!("data={source}")];
    let gateway = Gateway::start(&args, env).expect("a gateway");
    let paths = [mount.path.clone(), mount.path.clone()];
    let _scene =
        disturb(scene, Workload::start(paths, Some(gateway.addr.clone()), operations(2_000), SLOWEST), source, 2_000);
    mount.unmount().expect("unmount");
}

#[test]
fn a_mount_and_a_gateway_of_an_nfs_export_are_linearizable() {
    let dir = scratch("origin").expect("scratch");
    let server = Ganesha::start(dir.path()).expect("ganesha");
    run_with_gateway(&server.url(), &[&format!("mount_port={}", server.mount_port())], &[]);
}

#[test]
fn a_mount_and_a_gateway_of_a_bucket_are_linearizable() {
    let server = s3_with_bucket();
    run_with_gateway("s3://b", &[&format!("endpoint={}", server.endpoint())], &server.target().env());
}

#[test]
fn two_mounts_of_a_directory_are_linearizable_while_leaders_die() {
    let dir = scratch("origin").expect("scratch");
    run(Scene::new(true), &format!("file://{}", dir.path().display()), &[], &[], 6_000);
}

fn run_over_nfs(kind: &str, option: &str) {
    let dir = scratch("origin").expect("scratch");
    let server = Ganesha::of_kind(kind, dir.path()).expect("a kind of NFS");
    let port = format!("mount_port={}", server.mount_port());
    run(Scene::new(false), &server.url(), &[&port, option], &[], 4_000);
}

#[test]
fn two_mounts_of_an_nfs_export_are_linearizable() {
    run_over_nfs("nfs", "rw");
}

#[test]
fn two_mounts_over_nfs4_are_linearizable() {
    run_over_nfs("nfs4", "rw");
}

#[test]
fn two_mounts_of_an_nfs_export_are_linearizable_with_writeback() {
    run_over_nfs("nfs", "writeback");
}

#[test]
fn two_mounts_of_a_bucket_are_linearizable() {
    let server = s3_with_bucket();
    let endpoint = format!("endpoint={}", server.endpoint());
    let keys = server.target();
    run(Scene::new(false), "s3://b", &[&endpoint, "region=us-east-1"], &keys.env(), 3_000);
}

/// Readers and writers use the page cache here, as before Linux 6.6.
#[test]
fn two_mounts_are_linearizable_on_the_baseline_kernel() {
    let dir = scratch("origin").expect("scratch");
    run(Scene::new(false), &format!("file://{}", dir.path().display()), &["baseline_kernel"], &[], 3_000);
}
