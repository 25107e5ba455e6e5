//! Tests `efc csi controller`, which creates volumes for claims. The tests call it as the
//! Kubernetes provisioner and resizer do.

use super::kubelet::{Kubelet, PersistentVolume, TIMEOUT};
use super::{read, rig};
use anyhow::Result;
use efc_e2e::{program, wait_for, within};
use efc_proto::csi::controller_client::ControllerClient;
use efc_proto::csi::controller_service_capability::{Type, rpc};
use efc_proto::csi::identity_client::IdentityClient;
use efc_proto::csi::volume_content_source::{SnapshotSource, Type as Content};
use efc_proto::csi::{
    CapacityRange, ControllerExpandVolumeRequest, ControllerGetCapabilitiesRequest, ControllerModifyVolumeRequest,
    CreateVolumeRequest, DeleteVolumeRequest, GetPluginCapabilitiesRequest, ValidateVolumeCapabilitiesRequest,
    VolumeContentSource,
};
use efc_testkit::process::Guarded;
use efc_testkit::weed::Weed;
use efc_testkit::{OssOptions, OssServer, S3Target};
use std::collections::HashMap;
use std::fs;
use std::io::{ErrorKind, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

const MIB: i64 = 1 << 20;
/// How long mounts may take to learn about new limits.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);

struct Provisioner {
    _process: Guarded,
    client: ControllerClient<Channel>,
    identity: IdentityClient<Channel>,
    parameters: HashMap<String, String>,
}

impl Provisioner {
    fn start(dir: &Path, master: &str, parameters: &[(&str, &str)]) -> Result<Provisioner> {
        let socket = dir.join("controller.sock");
        let mut command = Command::new(program("efc")?);
        command.args(["csi", "controller", "--memory-limit", "4GiB", "--master", master, "--endpoint"]).arg(&socket);
        let process = Guarded::spawn("controller", command, dir)?;
        wait_for("the controller", TIMEOUT, || Ok(std::os::unix::net::UnixStream::connect(&socket).is_ok()))?;
        let channel = Endpoint::from_shared(format!("unix:{}", socket.display()))?.connect_lazy();
        Ok(Provisioner {
            _process: process,
            client: ControllerClient::new(channel.clone()),
            identity: IdentityClient::new(channel),
            parameters: parameters.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect(),
        })
    }

    fn create_request(&self, name: &str, mib: i64) -> CreateVolumeRequest {
        CreateVolumeRequest {
            name: name.into(),
            capacity_range: Some(CapacityRange { required_bytes: mib * MIB, limit_bytes: 0 }),
            volume_capabilities: vec![PersistentVolume::new("", "").capability()],
            parameters: self.parameters.clone(),
            ..Default::default()
        }
    }

    /// Creates a volume and returns the PersistentVolume that the provisioner would record.
    async fn create(&self, wanted: CreateVolumeRequest) -> Result<PersistentVolume, Status> {
        let made = self.client.clone().create_volume(wanted).await?.into_inner().volume.expect("a volume");
        Ok(PersistentVolume { id: made.volume_id, attributes: made.volume_context, ..PersistentVolume::new("", "") })
    }

    async fn delete(&self, id: &str) -> Result<(), Status> {
        let request = DeleteVolumeRequest { volume_id: id.into(), ..Default::default() };
        self.client.clone().delete_volume(request).await.map(drop)
    }

    async fn expand(&self, id: &str, mib: i64) -> Result<i64, Status> {
        let capacity_range = Some(CapacityRange { required_bytes: mib * MIB, limit_bytes: 0 });
        let request = ControllerExpandVolumeRequest { volume_id: id.into(), capacity_range };
        Ok(self.client.clone().controller_expand_volume(request).await?.into_inner().capacity_bytes / MIB)
    }

    async fn modify(&self, id: &str, mutable_parameters: HashMap<String, String>) -> Result<(), Status> {
        let request = ControllerModifyVolumeRequest { volume_id: id.into(), mutable_parameters };
        self.client.clone().controller_modify_volume(request).await.map(drop)
    }
}

fn code<T>(reply: Result<T, Status>) -> Code {
    reply.err().map_or(Code::Ok, |e| e.code())
}

/// Checks the CSI controller service in the same way as the specification's own test suite.
#[tokio::test(flavor = "multi_thread")]
async fn the_controller_conforms_to_the_csi_specification() {
    let (cluster, data, kubelet, source) = rig().await;
    let p = Provisioner::start(kubelet.dir.path(), &cluster.master_addrs(), &[("source", &source)]).expect("start");
    let can = p.identity.clone().get_plugin_capabilities(GetPluginCapabilitiesRequest {}).await.expect("capabilities");
    assert_eq!(can.into_inner().capabilities.len(), 2);
    let can = p.client.clone().controller_get_capabilities(ControllerGetCapabilitiesRequest {}).await.expect("calls");
    let can = can.into_inner().capabilities.into_iter().filter_map(|c| c.r#type);
    let can = can.map(|Type::Rpc(rpc)| rpc.r#type());
    let expected = [
        rpc::Type::CreateDeleteVolume,
        rpc::Type::ExpandVolume,
        rpc::Type::ModifyVolume,
        rpc::Type::SingleNodeMultiWriter,
    ];
    assert_eq!(can.collect::<Vec<_>>(), expected);

    let good = p.create_request("v", 10);
    let snapshot = Content::Snapshot(SnapshotSource { snapshot_id: "s".into() });
    for (wanted, expected) in [
        (CreateVolumeRequest { name: String::new(), ..good.clone() }, Code::InvalidArgument),
        (CreateVolumeRequest { volume_capabilities: Vec::new(), ..good.clone() }, Code::InvalidArgument),
        (CreateVolumeRequest { parameters: HashMap::new(), ..good.clone() }, Code::InvalidArgument),
        (
            CreateVolumeRequest { mutable_parameters: HashMap::from([("x".into(), "y".into())]), ..good.clone() },
            Code::InvalidArgument,
        ),
        (
            CreateVolumeRequest {
                volume_content_source: Some(VolumeContentSource { r#type: Some(snapshot) }),
                ..good.clone()
            },
            Code::NotFound,
        ),
        (good.clone(), Code::Ok),
        (good.clone(), Code::Ok),
        (p.create_request("v", 20), Code::AlreadyExists),
        (p.create_request(&"n".repeat(128), 0), Code::Ok),
    ] {
        assert_eq!(code(p.create(wanted.clone()).await), expected, "{wanted:?}");
    }
    assert!(data.path().join("v").is_dir());

    let validate = async |id: &str, volume_capabilities| {
        let request =
            ValidateVolumeCapabilitiesRequest { volume_id: id.into(), volume_capabilities, ..Default::default() };
        p.client.clone().validate_volume_capabilities(request).await
    };
    let all = good.volume_capabilities.clone();
    assert_eq!(code(validate("", all.clone()).await), Code::InvalidArgument);
    assert_eq!(code(validate("v", Vec::new()).await), Code::InvalidArgument);
    assert_eq!(code(validate("unknown", all.clone()).await), Code::NotFound);
    assert!(validate("v", all).await.expect("good").into_inner().confirmed.is_some());

    assert_eq!(code(p.expand("", 1).await), Code::InvalidArgument);
    assert_eq!(code(p.expand("unknown", 1).await), Code::NotFound);
    assert_eq!([p.expand("v", 30).await.expect("larger"), p.expand("v", 20).await.expect("smaller")], [30, 30]);

    let limits = |name: &str| HashMap::from([(name.to_string(), "1MiB".to_string())]);
    for (id, parameters, expected) in [
        ("", limits("bandwidth"), Code::InvalidArgument),
        ("unknown", limits("bandwidth"), Code::NotFound),
        ("v", limits("iops"), Code::InvalidArgument),
        ("v", limits("bandwidth"), Code::Ok),
        ("v", limits("readahead"), Code::Ok),
    ] {
        assert_eq!(code(p.modify(id, parameters).await), expected, "{id}");
    }
    let limits = &cluster.efc(&["volume", "show", "v"]).expect("volume")["io_limits"];
    assert_eq!(limits["bandwidth"], MIB, "limits that a call omits must be kept");
    assert_eq!(limits["readahead"], MIB);

    assert_eq!(code(p.delete("").await), Code::InvalidArgument);
    for id in ["unknown \u{1f4be}", "v", "v", &"n".repeat(128)] {
        assert_eq!(code(p.delete(id).await), Code::Ok, "{id}");
    }
    assert_eq!(fs::read_dir(data.path()).expect("list").count(), 0);
}

/// Writes until the volume is full.
fn fill(path: &Path) -> i64 {
    let path = path.to_path_buf();
    within(TIMEOUT, move || {
        let mut file = fs::File::options().create(true).append(true).open(path).expect("open");
        let mut written = 0;
        loop {
            match file.write(&[1; 1 << 16]) {
                Ok(n) => written += n as i64,
                Err(e) if e.kind() == ErrorKind::QuotaExceeded => return written,
                Err(e) => panic!("{e}"),
            }
        }
    })
}

/// Runs a claim through its whole lifecycle, repeating calls to check that they are idempotent.
#[tokio::test(flavor = "multi_thread")]
async fn a_claim_gets_a_directory_with_its_size_as_limit() {
    let (cluster, data, kubelet, source) = rig().await;
    let parameters = [
        ("source", source.as_str()),
        ("pathPattern", "${pvc.namespace}/${pvc.name}"),
        ("profile", "training"),
        ("onDelete", "archive"),
        ("csi.storage.k8s.io/pvc/name", "data"),
        ("csi.storage.k8s.io/pvc/namespace", "ml"),
    ];
    let p = Provisioner::start(kubelet.dir.path(), &cluster.master_addrs(), &parameters).expect("start");
    let volume = run_claim_lifecycle(&p, &kubelet).await;
    let reasons = &volume.attributes["profile"];
    assert!(reasons.contains("enough for all of the volume"), "{reasons}");
    // A later claim with the same name is archived too.
    p.create(p.create_request("pvc-2", 10)).await.expect("create");
    p.delete("pvc-2").await.expect("delete");
    let names = fs::read_dir(data.path().join("ml")).expect("list").map(|e| e.expect("entry").file_name());
    let mut names: Vec<_> = names.collect();
    names.sort();
    assert_eq!(names, ["archived-data", "archived-data-2"]);
    assert_eq!(fs::read_to_string(data.path().join("ml/archived-data/note")).expect("read"), "kept");
}

async fn run_claim_lifecycle(p: &Provisioner, kubelet: &Kubelet) -> PersistentVolume {
    let mut volume = p.create(p.create_request("pvc-1", 10)).await.expect("create");
    for _ in 0..3 {
        volume = p.create(p.create_request("pvc-1", 10)).await.expect("again");
        kubelet.stage(&volume).await.expect("stage");
    }
    let (at, other) = (
        kubelet.publish(&volume, "a", false).await.expect("publish"),
        kubelet.publish(&volume, "b", false).await.expect("publish"),
    );
    let note = at.join("note");
    within(TIMEOUT, move || fs::write(note, "kept")).expect("write");
    assert_eq!(read(&other.join("note")), "kept");
    let written = fill(&at.join("full"));
    assert!((99 * MIB / 10..=10 * MIB).contains(&written), "{written}");
    assert_eq!(p.expand("pvc-1", 15).await.expect("expand"), 15);
    let begun = Instant::now();
    wait_for("the new limit", UPDATE_TIMEOUT, || Ok(fill(&other.join("more")) > 0)).expect("no remount needed");
    println!("the new limit held after {:?}", begun.elapsed());
    for pod in ["a", "b", "b"] {
        kubelet.unpublish(&volume, pod).await.expect("unpublish");
    }
    kubelet.unstage(&volume).await.expect("unstage");
    for _ in 0..3 {
        p.delete("pvc-1").await.expect("delete");
    }
    volume
}

/// Checks that an unprivileged user can write to a new claim, because most containers run as one.
async fn check_unprivileged_write(target: &S3Target) {
    let (cluster, _data, kubelet, _) = rig().await;
    let options = format!("endpoint={},region={}", target.endpoint, target.region);
    let parameters = [("source", "s3://claims/dir"), ("options", options.as_str())];
    let p = Provisioner::start(kubelet.dir.path(), &cluster.master_addrs(), &parameters).expect("start");
    let secrets = HashMap::from([("akId".into(), target.key_id.clone()), ("akSecret".into(), target.secret.clone())]);
    let wanted = CreateVolumeRequest { secrets: secrets.clone(), ..p.create_request("pvc-1", 10) };
    let volume = PersistentVolume { secrets: secrets.clone(), ..p.create(wanted).await.expect("create") };
    kubelet.stage(&volume).await.expect("stage");
    let at = kubelet.publish(&volume, "a", false).await.expect("publish");
    let mut command = Command::new("timeout");
    command.args(["60", "sh", "-c", "mkdir d && echo x >d/f && cat d/f"]).uid(65534).gid(65534).current_dir(at);
    let out = command.output().expect("sh");
    assert_eq!(String::from_utf8_lossy(&[out.stdout, out.stderr].concat()), "x\n");
    kubelet.unpublish(&volume, "a").await.expect("unpublish");
    kubelet.unstage(&volume).await.expect("unstage");
    let request = DeleteVolumeRequest { volume_id: "pvc-1".into(), secrets };
    p.client.clone().delete_volume(request).await.expect("delete");
}

#[test]
fn any_user_can_write_to_a_claim_on_a_bucket() {
    // The server has its own Tokio runtime, so it must be started outside of ours.
    let server = OssServer::start_with(OssOptions::s3()).expect("server");
    server.create_bucket("claims");
    tokio::runtime::Runtime::new().expect("runtime").block_on(check_unprivileged_write(&server.target()));
    assert!(server.keys("claims").is_empty(), "objects were left in the bucket");
}

#[test]
fn any_user_can_write_to_a_claim_in_a_store_without_directory_modes() {
    let server = Weed::start().expect("server");
    server.target().create_bucket("claims").expect("bucket");
    tokio::runtime::Runtime::new().expect("runtime").block_on(check_unprivileged_write(&server.target()));
}
