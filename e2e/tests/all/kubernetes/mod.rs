//! Tests the Kubernetes integration. The tests in this file call the CSI node driver
//! (`efc csi node`) through a fake kubelet.

mod access;
mod chart;
mod controller;
mod credentials;
mod identity;
mod inject;
mod isolation;
mod kubelet;
mod restarts;
mod sidecar;
mod uploads;

use efc_e2e::cgroup::Cgroup;
use efc_e2e::{Cluster, WorkerSpec, within};
use efc_proto::csi::volume_capability::access_mode::Mode;
use efc_proto::csi::volume_usage::Unit;
use efc_proto::csi::{
    GetPluginInfoRequest, NodeGetCapabilitiesRequest, NodeGetInfoRequest, NodeGetVolumeStatsRequest,
    NodePublishVolumeRequest, NodeStageVolumeRequest, NodeUnpublishVolumeRequest, NodeUnstageVolumeRequest,
    ProbeRequest,
};
use efc_testkit::process::Guarded;
use efc_testkit::{OssOptions, OssServer, scratch};
use kubelet::{Kubelet, PersistentVolume, TIMEOUT};
use std::collections::HashMap;
use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::Instant;
use tonic::Code;

/// Starts a cluster and a node. Also returns a directory to mount and its source URL.
pub(crate) async fn rig() -> (Cluster, tempfile::TempDir, Kubelet, String) {
    let spec = WorkerSpec { memory: "64MiB".into(), ..WorkerSpec::default() };
    let cluster = Cluster::start(1, &[spec]).expect("cluster");
    let data = scratch("volume").expect("dir");
    let source = format!("file://{}", data.path().display());
    let kubelet = Kubelet::start(&cluster.master_addrs(), None).await.expect("kubelet");
    (cluster, data, kubelet, source)
}

pub(crate) fn read(path: &Path) -> String {
    let path = path.to_path_buf();
    within(TIMEOUT, move || fs::read_to_string(path)).expect("read")
}

/// Checks the CSI node service in the same way as the specification's own test suite.
#[tokio::test(flavor = "multi_thread")]
async fn the_driver_conforms_to_the_csi_specification() {
    let (_cluster, data, kubelet, source) = rig().await;
    let (mut node, mut identity) = (kubelet.node.clone(), kubelet.identity.clone());
    let info = identity.get_plugin_info(GetPluginInfoRequest {}).await.expect("info").into_inner();
    assert_eq!((info.name.as_str(), info.vendor_version.is_empty()), ("csi.efc.io", false));
    assert_eq!(identity.probe(ProbeRequest {}).await.expect("probe").into_inner().ready, Some(true));
    assert_eq!(node.node_get_info(NodeGetInfoRequest {}).await.expect("info").into_inner().node_id, "n1");
    let can = node.node_get_capabilities(NodeGetCapabilitiesRequest {}).await.expect("capabilities").into_inner();
    assert_eq!(can.capabilities.len(), 4);

    let volume = PersistentVolume::new("v", &source);
    let (id, path) = ("v".to_string(), data.path().display().to_string());
    let (capability, context) = (Some(volume.capability()), volume.attributes.clone());
    let stage = NodeStageVolumeRequest {
        volume_id: id.clone(),
        staging_target_path: path.clone(),
        volume_capability: capability.clone(),
        volume_context: context.clone(),
        ..Default::default()
    };
    for incomplete in [
        NodeStageVolumeRequest { volume_id: String::new(), ..stage.clone() },
        NodeStageVolumeRequest { staging_target_path: String::new(), ..stage.clone() },
        NodeStageVolumeRequest { volume_capability: None, ..stage.clone() },
    ] {
        assert_eq!(node.node_stage_volume(incomplete).await.expect_err("incomplete").code(), Code::InvalidArgument);
    }
    let publish = NodePublishVolumeRequest {
        volume_id: id.clone(),
        staging_target_path: path.clone(),
        target_path: format!("{path}/target"),
        volume_capability: capability,
        volume_context: context,
        ..Default::default()
    };
    for (incomplete, code) in [
        (NodePublishVolumeRequest { volume_id: String::new(), ..publish.clone() }, Code::InvalidArgument),
        (NodePublishVolumeRequest { target_path: String::new(), ..publish.clone() }, Code::InvalidArgument),
        (NodePublishVolumeRequest { volume_capability: None, ..publish.clone() }, Code::InvalidArgument),
        (NodePublishVolumeRequest { staging_target_path: String::new(), ..publish.clone() }, Code::FailedPrecondition),
    ] {
        assert_eq!(node.node_publish_volume(incomplete).await.expect_err("incomplete").code(), code);
    }
    for (volume_id, target_path) in [("", "/t"), ("v", "")] {
        let (volume_id, target_path) = (volume_id.to_string(), target_path.to_string());
        let unstage =
            NodeUnstageVolumeRequest { volume_id: volume_id.clone(), staging_target_path: target_path.clone() };
        assert_eq!(node.node_unstage_volume(unstage).await.expect_err("incomplete").code(), Code::InvalidArgument);
        let stats = NodeGetVolumeStatsRequest { volume_id: volume_id.clone(), volume_path: target_path.clone() };
        assert_eq!(node.node_get_volume_stats(stats).await.expect_err("incomplete").code(), Code::InvalidArgument);
        let unpublish = NodeUnpublishVolumeRequest { volume_id, target_path };
        assert_eq!(node.node_unpublish_volume(unpublish).await.expect_err("incomplete").code(), Code::InvalidArgument);
    }
    let nowhere = NodeGetVolumeStatsRequest { volume_id: id.clone(), volume_path: path };
    assert_eq!(node.node_get_volume_stats(nowhere).await.expect_err("not mounted").code(), Code::NotFound);

    let volume = PersistentVolume { mode: Mode::SingleNodeSingleWriter, ..volume };
    // Every call must be idempotent.
    for _ in 0..3 {
        kubelet.stage(&volume).await.expect("stage");
    }
    for _ in 0..3 {
        kubelet.publish(&volume, "a", false).await.expect("publish");
    }
    let refused = kubelet.publish(&volume, "b", false).await.expect_err("a single-writer volume");
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    // The single-writer limit applies per volume, not per source.
    let other = PersistentVolume { id: "w".into(), ..volume.clone() };
    kubelet.stage(&other).await.expect("stage");
    kubelet.publish(&other, "b", false).await.expect("publish");
    kubelet.unpublish(&other, "b").await.expect("unpublish");
    kubelet.unstage(&other).await.expect("unstage");
    let volume_path = kubelet.target(&volume, "a").display().to_string();
    let stats = NodeGetVolumeStatsRequest { volume_id: id, volume_path };
    let usage = node.node_get_volume_stats(stats).await.expect("stats").into_inner().usage;
    assert_eq!(usage.iter().map(|u| u.unit()).collect::<Vec<_>>(), [Unit::Bytes, Unit::Inodes]);
    assert!(usage.iter().all(|u| u.total > 0 && u.used <= u.total), "{usage:?}");
    for _ in 0..3 {
        kubelet.unpublish(&volume, "a").await.expect("unpublish");
    }
    kubelet.unstage(&volume).await.expect("unstage");
    kubelet.stop_driver().expect("ended");
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_share_a_volume_and_survive_a_driver_restart() {
    let (_cluster, data, kubelet, source) = rig().await;
    fs::create_dir(data.path().join("d")).expect("mkdir");
    let mut volume = PersistentVolume::new("v", &source);
    volume.attributes.insert("subpath".into(), "d".into());
    volume.group = "4711".into();
    kubelet.stage(&volume).await.expect("stage");
    let writer = kubelet.publish(&volume, "writer", false).await.expect("publish");
    let reader = kubelet.publish(&volume, "reader", true).await.expect("publish");
    let mut open = fs::File::create(writer.join("f")).expect("create");
    open.write_all(b"one ").expect("write");
    kubelet.replace_driver().expect("another driver");
    open.write_all(b"two").expect("write");
    drop(open);
    assert_eq!(read(&reader.join("f")), "one two");
    assert_eq!(fs::read_to_string(data.path().join("d/f")).expect("at the source"), "one two");
    let refused = fs::write(reader.join("g"), "x").expect_err("read-only for this pod");
    assert_eq!(refused.raw_os_error(), Some(nix::libc::EROFS));
    let meta = fs::metadata(reader.join("f")).expect("attributes");
    let mode = std::os::unix::fs::PermissionsExt::mode(&meta.permissions());
    assert_eq!((std::os::unix::fs::MetadataExt::gid(&meta), mode & 0o060), (4711, 0o060));

    // Publish for many pods concurrently, and then repeat every call.
    let pods: Vec<String> = (0..200).map(|i| format!("pod-{i}")).collect();
    let publish = async |pod: &String| {
        let begun = Instant::now();
        let target = kubelet.publish(&volume, pod, false).await.expect("publish");
        (begun.elapsed(), target)
    };
    let (mut took, targets): (Vec<_>, Vec<_>) =
        futures::future::join_all(pods.iter().map(publish)).await.into_iter().unzip();
    took.sort();
    futures::future::join_all(pods.iter().map(publish)).await;
    assert!(targets.iter().all(|target| read(&target.join("f")) == "one two"));
    let [half, most, last] = [100, 198, 199].map(|i| took[i]);
    println!("time to publish: median {half:?}, 99th percentile {most:?}, slowest {last:?}");
    for pod in pods.iter().map(String::as_str).chain(["reader", "writer"]) {
        kubelet.unpublish(&volume, pod).await.expect("unpublish");
    }
    kubelet.unstage(&volume).await.expect("unstage");
    kubelet.wait_unmounted().expect("nothing is left");
}

#[test]
fn a_bucket_is_opened_with_the_key_in_the_volumes_secret() {
    // The server has its own Tokio runtime, so it must be started outside of ours.
    let server = OssServer::start_with(OssOptions::s3()).expect("server");
    server.put("there", b"f", "content");
    tokio::runtime::Runtime::new().expect("runtime").block_on(open_with_secrets(&server));
}

async fn open_with_secrets(server: &OssServer) {
    let (_cluster, _data, kubelet, _) = rig().await;
    let target = server.target();
    let key = |secret: &str| {
        HashMap::from([("akId".into(), target.key_id.clone()), ("akSecret".to_string(), secret.to_string())])
    };
    let mut volume = PersistentVolume::new("v", "s3://there");
    volume.flags = vec![format!("endpoint={}", server.endpoint())];
    for at_stage in [true, false] {
        let (good, none) = (key(&target.secret), HashMap::new());
        (volume.stage_secrets, volume.secrets) = if at_stage { (good, none) } else { (none, good) };
        kubelet.stage(&volume).await.expect("stage");
        let at = kubelet.publish(&volume, "p", false).await.expect("publish");
        assert_eq!(read(&at.join("f")), "content");
        // Each key gets its own mount, so a pod cannot benefit from another pod's key.
        let other = PersistentVolume { secrets: key("wrong"), ..volume.clone() };
        let refused = kubelet.publish(&other, "q", false).await.expect_err("a wrong key");
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
        kubelet.unpublish(&volume, "p").await.expect("unpublish");
        kubelet.unstage(&volume).await.expect("unstage");
    }
}

#[test]
fn every_call_returns_when_the_store_is_down() {
    let server = OssServer::start_with(OssOptions::s3()).expect("server");
    server.put("there", b"f", "content");
    tokio::runtime::Runtime::new().expect("runtime").block_on(call_with_dead_store(server));
}

async fn call_with_dead_store(mut server: OssServer) {
    let (_cluster, _data, kubelet, _) = rig().await;
    let target = server.target();
    let mut volume = PersistentVolume::new("v", "s3://there");
    volume.flags = vec![format!("endpoint={},timeout=2s,retry_timeout=4s", server.endpoint())];
    volume.secrets = HashMap::from([("akId".into(), target.key_id), ("akSecret".into(), target.secret)]);
    kubelet.stage(&volume).await.expect("stage");
    let at = kubelet.publish(&volume, "p", false).await.expect("publish");
    assert_eq!(read(&at.join("f")), "content");
    server.kill();
    // Publishing may succeed or fail, depending on the mount's cache. It must not hang.
    let other = tokio::time::timeout(TIMEOUT, kubelet.publish(&volume, "q", false)).await.expect("an answer");
    println!("another pod: {other:?}");
    let stats = NodeGetVolumeStatsRequest { volume_id: "v".into(), volume_path: at.display().to_string() };
    let stats = tokio::time::timeout(TIMEOUT, kubelet.node.clone().node_get_volume_stats(stats)).await;
    println!("stats: {:?}", stats.expect("an answer"));
    for pod in ["p", "q"] {
        let gone = tokio::time::timeout(TIMEOUT, kubelet.unpublish(&volume, pod)).await.expect("an answer");
        gone.expect("unpublish should succeed while the store is down");
    }
    kubelet.unstage(&volume).await.expect("unstage");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_publish_names_the_cause_and_leaves_nothing_behind() {
    let (_cluster, _data, kubelet, source) = rig().await;
    let with = |name: &str, value: &str| {
        let mut volume = PersistentVolume::new("v", &source);
        volume.attributes.insert(name.into(), value.into());
        volume
    };
    for (volume, code, word) in [
        (with("sorce", "x"), Code::InvalidArgument, "`sorce`"),
        (with("options", "nonsense"), Code::InvalidArgument, "nonsense"),
        (with("subpath", "none"), Code::NotFound, "subpath=none"),
        (PersistentVolume::new("v", "file:///none"), Code::NotFound, "/none"),
        (PersistentVolume::new("v", "nfs://127.0.0.1:9/export?"), Code::Unavailable, "127.0.0.1"),
    ] {
        let mut volume = volume;
        if volume.attributes["source"].starts_with("nfs") {
            volume.flags = vec!["timeout=1s,retry_timeout=1s,mount_port=9".into()];
        }
        let refused = kubelet.publish(&volume, "p", false).await.expect_err(word);
        assert!(refused.code() == code && refused.message().contains(word), "{word}: {refused}");
        assert!(!kubelet.target(&volume, "p").exists(), "{word}: a directory is left");
    }
    // Files that a container wrote to the unmounted target are preserved and do not block the pod's
    // deletion.
    let volume = PersistentVolume::new("v", &source);
    let target = kubelet.target(&volume, "p");
    fs::create_dir_all(&target).expect("mkdir");
    fs::write(target.join("stray"), "written").expect("write");
    kubelet.unpublish(&volume, "p").await.expect("unpublish");
    let kept = fs::read_dir(kubelet.dir.path())
        .expect("list")
        .flatten()
        .find(|e| e.file_name().to_string_lossy().starts_with("efc-found-"));
    assert_eq!(fs::read_to_string(kept.expect("kept").path().join("stray")).expect("read"), "written");
}

/// Publishes `volume` to the pod `team/POD`, and runs `script` in that pod's cgroup and directory.
async fn run_pod(
    (cluster, kubelet): (&Cluster, &Kubelet),
    volume: &mut PersistentVolume,
    pod: &str,
    script: &str,
) -> anyhow::Result<(Guarded, Cgroup)> {
    let uid = format!("{}-{pod}", std::process::id());
    let info = [("name", pod), ("namespace", "team"), ("uid", &uid)];
    volume.attributes.extend(info.map(|(name, value)| (format!("csi.storage.k8s.io/pod.{name}"), value.into())));
    let at = kubelet.publish(volume, pod, false).await?;
    let group = Cgroup::named(&format!("kubepods-pod{}.slice", uid.replace('-', "_")));
    let mut command = std::process::Command::new("sh");
    command.args(["-c", &format!("{} && cd {} && {script}", group.enter(), at.display())]);
    Ok((Guarded::spawn(pod, command, cluster.dir())?, group))
}

#[tokio::test(flavor = "multi_thread")]
async fn short_processes_on_a_shared_mount_count_for_their_pod() -> anyhow::Result<()> {
    let (cluster, data, kubelet, source) = rig().await;
    let mut volume = PersistentVolume::new("v", &source);
    (1..=20).try_for_each(|i| fs::write(data.path().join(i.to_string()), "\n"))?;
    kubelet.stage(&volume).await?;
    let script = "for i in $(seq 20); do (read line < $i; sleep 0.4); done";
    let idle = run_pod((&cluster, &kubelet), &mut volume, "idle", "true").await?;
    let busy = run_pod((&cluster, &kubelet), &mut volume, "busy", script).await?;
    // The mount misses the first few. A look each second would find only eight in all.
    efc_e2e::wait_for("the reads of the short processes", TIMEOUT, || {
        let usage = &cluster.efc(&["top", "--filter", "team/busy"])?["workloads"]["rows"][0]["usage"];
        let tiers = usage.as_object().into_iter().flatten().filter(|(tier, _)| *tier != "page_cache");
        Ok(tiers.filter_map(|(_, counted)| counted["bytes"].as_u64()).sum::<u64>() >= 14)
    })?;
    drop((idle, busy));
    for pod in ["idle", "busy"] {
        kubelet.unpublish(&volume, pod).await?;
    }
    kubelet.wait_unmounted()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dashboard_distinguishes_the_pods_of_a_shared_mount() -> anyhow::Result<()> {
    let (cluster, data, kubelet, source) = rig().await;
    let (mut volume, pods) = (PersistentVolume::new("v", &source), [("small", 10_000), ("large", 90_000)]);
    pods.iter().try_for_each(|(pod, bytes)| fs::write(data.path().join(pod), vec![1; *bytes]))?;
    kubelet.stage(&volume).await?;
    let mut running = Vec::new();
    for (pod, _) in pods {
        // The first read of the file comes from the origin, and all later ones from the page cache.
        let reader = "import sys, time\nwhile open(sys.argv[1]).read(): time.sleep(0.5)";
        let script = format!("exec python3 -c '{reader}' {pod}");
        running.push(run_pod((&cluster, &kubelet), &mut volume, pod, &script).await?);
    }
    for (pod, bytes) in pods {
        efc_e2e::wait_for(&format!("the reads of {pod}"), TIMEOUT, || {
            let row = &cluster.efc(&["top", "--filter", &format!("team/{pod}")])?["workloads"]["rows"][0];
            let (origin, kernel) = (&row["usage"]["origin"]["bytes"], row["usage"]["page_cache"]["bytes"].as_u64());
            Ok(row["workload"]["pv"] == "v" && *origin == bytes && kernel >= Some(bytes as u64))
        })?;
    }
    drop(running);
    for (pod, _) in pods {
        kubelet.unpublish(&volume, pod).await?;
    }
    kubelet.wait_unmounted()
}

#[test]
fn a_strmvol_volume_builds_its_snapshot_and_a_view_reuses_it() {
    let server = OssServer::start().expect("server");
    server.put("imagenet", b"data/n01/f", "content");
    tokio::runtime::Runtime::new().expect("runtime").block_on(publish_snapshots(&server)).expect("publish");
}

async fn publish_snapshots(server: &OssServer) -> anyhow::Result<()> {
    let ((_cluster, _data, kubelet, _), target) = (rig().await, server.target());
    let stage_secrets = HashMap::from([("akId".into(), target.key_id), ("akSecret".into(), target.secret)]);
    let volume = |id: &str, attributes: &[(&str, &str)]| {
        let attributes = attributes.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        PersistentVolume { attributes, stage_secrets: stage_secrets.clone(), ..PersistentVolume::new(id, "") }
    };
    let (url, region) = (&target.endpoint[..], &target.region[..]);
    let place = [("bucket", "imagenet"), ("path", "/data"), ("url", url), ("region", region)];
    let theirs = volume("theirs", &[&place[..], &[("directMode", "false"), ("resourceLimit", "4c8g")]].concat());
    let options = format!("endpoint={url},region={region}");
    let view = volume(
        "view",
        &[("source", "oss://imagenet/data"), ("options", &options), ("snapshot", "latest"), ("erofs", "true")],
    );
    for volume in [&theirs, &view] {
        kubelet.stage(volume).await?;
        let at = kubelet.publish(volume, "p", true).await?;
        server.put("imagenet", b"data/later", "not in the snapshot");
        assert_eq!(kubelet.publish(volume, "p", true).await?, at);
        assert_eq!((read(&at.join("n01/f")), efc_e2e::tree::listed(&at)?), ("content".into(), vec!["n01".into()]));
        assert_eq!(nix::sys::statfs::statfs(&at)?.filesystem_type().0 == 0xE0F5_E1E2, volume.id == "view");
        kubelet.unpublish(volume, "p").await?;
        kubelet.unstage(volume).await?;
    }
    kubelet.wait_unmounted()
}
