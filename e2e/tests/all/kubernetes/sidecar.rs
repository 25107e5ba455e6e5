//! Tests volumes whose mount process runs in an unprivileged sidecar container of the application's
//! pod.

use super::kubelet::{Kubelet, PersistentVolume, TIMEOUT};
use super::{read, rig};
use efc_e2e::cgroup::Cgroup;
use efc_e2e::load::{Load, fio, fsx, git};
use efc_e2e::net::Lan;
use efc_e2e::{Caller, Cluster, Pki, WorkerSpec, kill, program, s3_with_bucket, server_of, sized, wait_for, within};
use efc_testkit::oss::{OssOptions, OssServer};
use efc_testkit::process::Guarded;
use efc_testkit::{Ganesha, assert_in_time, scratch};
use nix::sys::signal::Signal;
use rand::RngExt;
use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tonic::Code;

/// How quickly the sidecar must exit after the pod's main containers.
const EXIT_LIMIT: Duration = Duration::from_secs(5);

/// A pod with a sidecar container and the emptyDir that the sidecar shares with the driver.
pub(crate) struct SidecarPod {
    name: &'static str,
    /// `runAsUser` of the sidecar.
    user: u32,
    shared: PathBuf,
    pub(crate) container: Cgroup,
}

impl SidecarPod {
    pub(crate) fn new(kubelet: &Kubelet, name: &'static str, user: u32) -> SidecarPod {
        let shared = kubelet.dir.path().join("pods").join(name).join("volumes/kubernetes.io~empty-dir/efc-sidecar");
        fs::create_dir_all(&shared).expect("emptyDir");
        fs::set_permissions(&shared, fs::Permissions::from_mode(0o777)).expect("chmod");
        SidecarPod { name, user, shared, container: Cgroup::new() }
    }

    /// Returns a shell command that runs `efc sidecar` without capabilities, in new PID and mount
    /// namespaces.
    fn command_line(&self, args: &str) -> String {
        let (user, shared, efc) = (self.user, self.shared.display(), program("efc").expect("program"));
        let drop = format!(
            "setpriv --reuid {user} --regid {user} --clear-groups --no-new-privs --bounding-set=-all --inh-caps=-all"
        );
        let inside = format!(
            "mkdir -p /run/efc && mount --bind {shared} /run/efc && exec env -u EFC_RUN_DIR {drop} {} sidecar {args}",
            efc.display()
        );
        let enter = self.container.enter();
        format!("( {enter} && exec unshare --pid --fork --kill-child --mount-proc sh -c '{inside}' )")
    }

    /// Runs the container and restarts it when it fails, as kubelet does.
    ///
    /// A shell loop handles the restarts. A program spawned by the test process would block while
    /// nothing serves the mount (see [`kill`]).
    pub(crate) fn start(&self, logs: &Path) -> Guarded {
        let mut kubelet = Command::new("sh");
        kubelet.args(["-c", &format!("until {}; do sleep 0.05; done", self.command_line("--log-level info"))]);
        let sidecar = Guarded::spawn("sidecar", kubelet, logs).expect("sidecar");
        self.wait_served();
        sidecar
    }

    /// Waits until the sidecar's startup probe succeeds.
    pub(crate) fn wait_served(&self) {
        let served = || Ok(Command::new("sh").args(["-c", &self.command_line("--check")]).output()?.status.success());
        wait_for("a sidecar that serves", TIMEOUT, served).expect("served");
    }
}

/// Sends SIGTERM to the container's first process and returns how long it took to exit.
fn stop(sidecar: &mut Guarded) -> Duration {
    let begun = Instant::now();
    let first = server_of(sidecar.pid()).and_then(server_of).expect("the first process");
    kill(first, Signal::SIGTERM).expect("send SIGTERM");
    assert!(sidecar.wait_exit(TIMEOUT).is_some_and(|status| status.success()), "{}", sidecar.log_tail());
    begun.elapsed()
}

#[tokio::test(flavor = "multi_thread")]
async fn programs_do_not_notice_that_their_sidecar_is_killed() {
    let (_cluster, _data, kubelet, _) = rig().await;
    let data = scratch("sidecar").expect("dir");
    fs::set_permissions(data.path(), fs::Permissions::from_mode(0o777)).expect("chmod");
    let server = Ganesha::start(data.path()).expect("ganesha");
    let mut volume = PersistentVolume::new("v", &server.url());
    volume.attributes.insert("sidecar".into(), "true".into());
    volume.attributes.insert("options".into(), format!("mount_port={}", server.mount_port()));
    kubelet.stage(&volume).await.expect("stage");
    let refused = kubelet.publish(&volume, "pod", false).await.expect_err("no emptyDir yet");
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");

    // The NFS server sees the sidecar's uid, so it must match the programs, which run as root.
    let pod = SidecarPod::new(&kubelet, "pod", 0);
    let at = kubelet.publish(&volume, pod.name, false).await.expect("publish");
    let mut sidecar = pod.start(kubelet.dir.path());
    let dirs = ["fsx", "fio", "git"].map(|name| at.join(name));
    let made = dirs.clone();
    within(TIMEOUT, move || made.iter().for_each(|dir| fs::create_dir(dir).expect("mkdir")));
    let load = Load::start(dirs.len(), move |program| {
        let path = dirs[program].clone();
        match program {
            0 => fsx(path, 23),
            1 => fio(path),
            _ => git(path),
        }
    });
    for _ in 0..sized(50, 3) {
        std::thread::sleep(Duration::from_millis(rand::rng().random_range(200..1500)));
        pod.container.kill();
        pod.wait_served();
        load.advance(5);
    }
    load.finish_within(TIMEOUT * 3);

    let last = at.join("last");
    within(TIMEOUT, move || fs::write(last, "written at the end").expect("write"));
    let took = stop(&mut sidecar);
    assert_in_time("the sidecar's exit", took, EXIT_LIMIT);
    assert_eq!(fs::read_to_string(data.path().join("last")).expect("at the source"), "written at the end");
    kubelet.unpublish(&volume, pod.name).await.expect("unpublish");
    kubelet.unstage(&volume).await.expect("unstage");
    kubelet.wait_unmounted().expect("nothing is left");
}

#[test]
fn a_sidecar_writes_to_a_bucket_with_the_key_of_the_volume() {
    // The server has its own Tokio runtime, so it must be started outside of ours.
    let server = s3_with_bucket();
    tokio::runtime::Runtime::new().expect("runtime").block_on(write_to_bucket(&server));
}

async fn write_to_bucket(server: &OssServer) {
    // The sidecar does not run as root, so it needs a certificate even on the masters' host.
    let lan = Lan::new(0).expect("network");
    let worker = WorkerSpec { memory: "64MiB".into(), remote: true, ..WorkerSpec::default() };
    let cluster = Cluster::start_at(&lan.host(), 1, &[worker]).expect("cluster");
    let certificate = cluster.pki.as_ref().map(|pki| pki.of("client").into());
    let kubelet = Kubelet::start(&cluster.master_addrs(), certificate).await.expect("kubelet");
    let target = server.target();
    let mut volume = PersistentVolume::new("v", "s3://b");
    volume.attributes.insert("sidecar".into(), "true".into());
    volume.flags = vec![format!("endpoint={}", server.endpoint()), "umask=000".into(), "writeback".into()];
    volume.secrets = HashMap::from([("akId".into(), target.key_id), ("akSecret".into(), target.secret)]);
    let pod = SidecarPod::new(&kubelet, "job", 65534);
    kubelet.stage(&volume).await.expect("stage");
    let at = kubelet.publish(&volume, pod.name, false).await.expect("publish");
    let mut sidecar = pod.start(kubelet.dir.path());
    let file = at.join("f");
    within(TIMEOUT, move || fs::write(file, vec![7; 3 << 20]).expect("write"));
    // With `writeback`, the upload may still be pending when the sidecar is stopped.
    let took = stop(&mut sidecar);
    assert_in_time("the sidecar's exit", took, EXIT_LIMIT);
    assert_eq!(server.get("b", b"f").map(|bytes| bytes.len()), Some(3 << 20));

    // If the container was only restarted, the pod's mount must still work.
    let sidecar = pod.start(kubelet.dir.path());
    assert_eq!(read(&at.join("f")).len(), 3 << 20);
    drop(sidecar);
    kubelet.unpublish(&volume, pod.name).await.expect("unpublish");
    kubelet.unstage(&volume).await.expect("unstage");
    kubelet.wait_unmounted().expect("nothing is left");
}

/// The sidecar cannot see the processes of the pod's other containers.
#[tokio::test(flavor = "multi_thread")]
async fn signals_end_the_waits_of_a_pod() {
    let mut server = tokio::task::block_in_place(|| OssServer::start_with(OssOptions::s3())).expect("server");
    server.create_bucket("b");
    server.put("b", "d/f", "stored");
    let (_cluster, _data, kubelet, _) = rig().await;
    let target = server.target();
    let mut volume = PersistentVolume::new("v", "s3://b");
    volume.attributes.insert("sidecar".into(), "true".into());
    volume.flags = vec![format!("endpoint={}", server.endpoint())];
    volume.secrets = HashMap::from([("akId".into(), target.key_id), ("akSecret".into(), target.secret)]);
    let pod = SidecarPod::new(&kubelet, "job", 0);
    kubelet.stage(&volume).await.expect("stage");
    let at = kubelet.publish(&volume, pod.name, false).await.expect("publish");
    let mut sidecar = pod.start(kubelet.dir.path());

    // `flock -w` gives up when an alarm interrupts its wait.
    let script = "test -d $0/d; exec flock $0/lock flock -w 0.2 -E 7 $0/lock true";
    assert_eq!(Caller::start(script, &at).and_then(Caller::await_exit).expect("interrupted").code(), Some(7));
    server.kill();
    let mut lister = Caller::start("exec ls $0/d", &at).expect("start");
    lister.await_blocked().and_then(|()| lister.signal(Signal::SIGKILL)).expect("kill");
    lister.await_exit().expect("gone");

    stop(&mut sidecar);
    kubelet.unpublish(&volume, pod.name).await.expect("unpublish");
    kubelet.unstage(&volume).await.expect("unstage");
    kubelet.wait_unmounted().expect("nothing is left");
}

/// When the grace period ends, kubelet kills the remaining programs and stops the sidecar at the
/// same time.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_program_does_not_block_pod_termination() {
    let (_cluster, _data, kubelet, source) = rig().await;
    let mut volume = PersistentVolume::new("v", &source);
    volume.attributes.insert("sidecar".into(), "true".into());
    kubelet.stage(&volume).await.expect("stage");
    for (name, is_late) in [("pod", false), ("late", true)] {
        let pod = SidecarPod::new(&kubelet, name, 0);
        let at = kubelet.publish(&volume, pod.name, false).await.expect("publish");
        let mut sidecar = pod.start(kubelet.dir.path());
        let mut writer = Command::new("sh");
        writer.args(["-c", &format!("while :; do echo x > {}/f; done", at.display())]);
        let mut writer = writer.spawn().expect("writer");
        let written = at.join("f");
        wait_for("a file", TIMEOUT, || Ok(written.exists())).expect("written");
        if is_late {
            // Stop the sidecar first, so that the writer is blocked in a FUSE request when it is
            // killed.
            stop(&mut sidecar);
            writer.kill().expect("killed");
        } else {
            writer.kill().expect("killed");
            stop(&mut sidecar);
        }
        let begun = Instant::now();
        wait_for("the end of the program", TIMEOUT, || Ok(writer.try_wait()?.is_some())).expect("ended");
        println!("{name}: the program ended after {:?}", begun.elapsed());
        kubelet.unpublish(&volume, pod.name).await.expect("unpublish");
    }
    kubelet.unstage(&volume).await.expect("unstage");
    kubelet.wait_unmounted().expect("nothing is left");
}

/// Node mounts and sidecars both authenticate with the node's certificate, and pick up its
/// replacement.
#[tokio::test(flavor = "multi_thread")]
async fn mounts_and_sidecars_have_the_certificate_of_the_node() {
    let lan = Lan::new(0).expect("network");
    let args = vec!["--allow-local-sources".to_string()];
    let worker = WorkerSpec { memory: "64MiB".into(), remote: true, args, ..WorkerSpec::default() };
    let mut cluster = Cluster::start_at(&lan.host(), 1, &[worker]).expect("cluster");
    let pki = cluster.pki.take().expect("certificates");
    let kubelet = Kubelet::start(&cluster.master_addrs(), Some(pki.of("client").into())).await.expect("kubelet");
    let data = scratch("volume").expect("dir");
    let source = format!("file://{}", data.path().display());

    let (by_node, mut by_sidecar) = (PersistentVolume::new("node", &source), PersistentVolume::new("sidecar", &source));
    by_sidecar.attributes.insert("sidecar".into(), "true".into());
    let pod = SidecarPod::new(&kubelet, "pod", 0);
    let mut targets = Vec::new();
    for volume in [&by_node, &by_sidecar] {
        kubelet.stage(volume).await.expect("stage");
        targets.push(kubelet.publish(volume, pod.name, false).await.expect("publish"));
    }
    let sidecar = pod.start(kubelet.dir.path());

    // A mount would silently read from the origin if the worker rejected the mount's certificate.
    let served = |cluster: &Cluster| cluster.metric("efc_cache_served_bytes_total", "").expect("metric");
    let text = "x".repeat(3 << 20);
    let reads = |cluster: &Cluster, at: &Path, name: &str| {
        fs::write(data.path().join(name), &text).expect("write");
        let before = served(cluster);
        assert!(read(&at.join(name)) == text);
        served(cluster) >= before + text.len() as f64
    };
    for (i, at) in targets.iter().enumerate() {
        assert!(reads(&cluster, at, &format!("first{i}")), "{} does not read from workers", at.display());
    }

    let next = Pki::new(&cluster.dir().join("next")).expect("certificates");
    for role in ["admin", "master", "worker", "client"] {
        for file in ["ca.crt", "tls.crt", "tls.key"] {
            let [from, to] = [&next, &pki].map(|pki| Path::new(&pki.of(role)).join(file));
            fs::copy(from, to).expect("copy");
        }
    }
    // Restart the worker, so that every peer has to reconnect with the new certificates.
    cluster.workers[0].kill();
    cluster.workers[0].start().expect("worker");
    for (i, at) in targets.iter().enumerate() {
        let mut tries = 0..;
        let follows = || Ok(reads(&cluster, at, &format!("next{i}-{:?}", tries.next())));
        wait_for("a mount that shows the new certificate", TIMEOUT, follows).expect("follows");
    }
    drop(sidecar);
    for volume in [&by_node, &by_sidecar] {
        kubelet.unpublish(volume, pod.name).await.expect("unpublish");
        kubelet.unstage(volume).await.expect("unstage");
    }
    kubelet.wait_unmounted().expect("nothing is left");
}
