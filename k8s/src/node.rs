//! The calls of kubelet. It makes them again until they succeed, and also for what is done already: after its own
//! restart, after ours, and after an answer that came too late.

use crate::volume::{Volume, forget_key, keep_key, kept_key, key_in};
use crate::{NodeArgs, Turns, certificate, needed, status};
use efc_common::{Error, Kind, Result};
use efc_fuse::cli::MountArgs;
use efc_fuse::cli::mount::{mount, shared_place};
use efc_fuse::kernel::{Mount, detach_all, usage};
use efc_fuse::options;
use efc_fuse::supervisor::sidecar::VOLUME;
use efc_fuse::telemetry::pods::{PodLabels, PodNote};
use efc_proto::csi::node_server::Node;
use efc_proto::csi::node_service_capability::{Rpc, Type, rpc};
use efc_proto::csi::volume_capability::access_mode::Mode;
use efc_proto::csi::volume_usage::Unit;
use efc_proto::csi::{
    NodeGetCapabilitiesRequest, NodeGetCapabilitiesResponse, NodeGetInfoRequest, NodeGetInfoResponse,
    NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse, NodePublishVolumeRequest, NodePublishVolumeResponse,
    NodeServiceCapability, NodeStageVolumeRequest, NodeStageVolumeResponse, NodeUnpublishVolumeRequest,
    NodeUnpublishVolumeResponse, NodeUnstageVolumeRequest, NodeUnstageVolumeResponse, VolumeUsage,
};
use nix::mount::MsFlags;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tonic::{Request, Response, Status};
use tracing::{info, warn};

/// Kubelet gives up a call after two minutes.
const CALL_DEADLINE: Duration = Duration::from_secs(110);
/// The sidecar's container, and the emptyDir of the pod that it shares with the driver.
pub(crate) const SIDECAR: &str = "efc-sidecar";
/// A mount that says nothing for so long is not asked any further: kubelet asks again a minute later.
const ANSWER_PATIENCE: Duration = Duration::from_secs(1);

type Answer<T> = std::result::Result<Response<T>, Status>;

/// The node part of the driver.
pub(crate) struct Driver {
    args: Arc<NodeArgs>,
    turns: Turns<PathBuf>,
}

impl Driver {
    pub(crate) fn new(args: NodeArgs) -> Driver {
        Driver { args: Arc::new(args), turns: Turns::default() }
    }

    /// Does `work` at `place` in a thread of its own, when nothing else is being done there.
    async fn at<T: Send + 'static>(
        &self,
        place: &str,
        work: impl FnOnce(&Path) -> Result<T> + Send + 'static,
    ) -> std::result::Result<T, Status> {
        let place = PathBuf::from(place);
        let about = place.clone();
        let work = async move {
            let done = tokio::task::spawn_blocking(move || work(&place)).await;
            done.map_err(|e| Error::new(Kind::Io, "the driver failed").caused_by(e))?
        };
        self.turns.take(about, CALL_DEADLINE, work).await
    }
}

/// What `efc mount` is told to mount a volume.
fn mount_args(args: &NodeArgs, volume: &Volume, target: &Path) -> MountArgs {
    MountArgs {
        source: volume.source.clone(),
        mountpoint: target.into(),
        options: volume.options.clone(),
        foreground: false,
        supervisor: Some(args.supervisor.clone()),
        memory_limit: args.memory_limit.clone(),
        http: None,
        log: efc_common::cli::LogArgs { log_file: None, ..args.log.clone() },
        no_mtab: false,
        verbose: false,
        sloppy: false,
        fstype: None,
        daemon_child: false,
    }
}

fn publish(args: &MountArgs, mode: Mode, read_only: bool) -> Result<()> {
    let target = &args.mountpoint;
    if let Ok(there) = Mount::existing(target) {
        // Kubelet asks for what its pods have, after its own restart. Whatever the volume says by now, they keep that.
        if there.is_served_by_sidecar() || !there.is_dead() {
            return Ok(());
        }
        // A container that has it does not see what comes in its place, the next one does.
        detach_all(target)?;
    }
    if mode == Mode::SingleNodeSingleWriter
        && let Ok(shared) = Mount::existing(&shared_place(args.clone())?.mountpoint())
        && shared.places()?.iter().any(|(place, _)| volume_of(place) == volume_of(target))
    {
        return Err(Error::new(Kind::Unsupported, "the volume is for one pod (ReadWriteOncePod), and another has it"));
    }
    match std::fs::create_dir(target) {
        Err(e) if e.kind() != ErrorKind::AlreadyExists => return Err(Error::from(e).with("target", target.display())),
        _ => {}
    }
    let mounted = mount(args.clone()).and_then(|()| if read_only { make_read_only(target) } else { Ok(()) });
    mounted.inspect_err(|_| {
        // Kubelet need not call again after an error.
        if let Err(e) = withdraw(target) {
            warn!(target = %target.display(), error = %e, "something is left of a volume that could not be mounted");
        }
    })
}

/// Tells the shared mount behind a volume which pod uses it.
fn note_pod(args: MountArgs, uid: String, labels: PodLabels) -> Result<()> {
    let target = args.mountpoint.clone();
    Ok(PodNote { uid, mountpoint: shared_place(args)?.mountpoint(), labels }.write(&target)?)
}

/// The directory of a volume in kubelet's directory of a pod, which is called as the PersistentVolume:
/// `pods/UID/volumes/kubernetes.io~csi/NAME/mount`.
fn volume_of(target: &Path) -> Option<&OsStr> {
    let dir = target.parent()?;
    (dir.parent()?.file_name()? == "kubernetes.io~csi").then(|| dir.file_name())?
}

/// Where the sidecar of a pod comes to serve a volume: in the emptyDir that it shares with us.
///
/// # Errors
/// [`Kind::Unavailable`] when there is none. Kubelet makes it at about the same time, and calls
/// again.
fn sidecar_socket(target: &Path) -> Result<String> {
    let volumes = target.ancestors().nth(3);
    let dir = volumes.map(|dir| dir.join("kubernetes.io~empty-dir").join(SIDECAR));
    match dir.zip(volume_of(target)).filter(|(dir, _)| dir.is_dir()) {
        Some((dir, name)) => Ok(format!("{}/{}.{VOLUME}", dir.display(), name.display())),
        None => {
            let text = format!(
                "the pod has no container {SIDECAR} with an emptyDir of that name: write them into it, or have them added \
                 (sidecars.webhook in the chart) and make the pod again"
            );
            Err(Error::new(Kind::Unavailable, text))
        }
    }
}

/// For one pod; others may write.
fn make_read_only(target: &Path) -> Result<()> {
    let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    nix::mount::mount(None::<&str>, target, None::<&str>, flags, None::<&str>)
        .map_err(|e| Error::from(std::io::Error::from(e)).with("target", target.display()))
}

/// Takes a volume from a pod. Kubelet must find neither mount nor directory there afterwards, or the pod never ends.
fn withdraw(target: &Path) -> Result<()> {
    PodNote::remove(target);
    match detach_all(target) {
        Err(e) if e.is(Kind::NotFound) => return Ok(()),
        other => other?,
    }
    match std::fs::remove_dir(target) {
        Err(e) if e.kind() == ErrorKind::DirectoryNotEmpty => set_aside(target),
        Err(e) if e.kind() != ErrorKind::NotFound => Err(Error::from(e).with("target", target.display())),
        _ => Ok(()),
    }
}

/// Somebody has written there while nothing was mounted. That is not ours to delete.
fn set_aside(target: &Path) -> Result<()> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    // Beside the directory of the pods, which is in the same file system.
    let pods = target.ancestors().find(|dir| dir.file_name().is_some_and(|n| n == "pods"));
    let place = pods.and_then(Path::parent).or(target.parent()).unwrap_or(target).join(format!("efc-found-{now}"));
    std::fs::rename(target, &place).map_err(|e| Error::from(e).with("target", target.display()))?;
    warn!(target = %target.display(), now_at = %place.display(), "files were written below a volume that was not mounted");
    Ok(())
}

#[tonic::async_trait]
impl Node for Driver {
    /// Only keeps the volume's key: the first pod's call mounts it, because some users have the key there.
    async fn node_stage_volume(&self, request: Request<NodeStageVolumeRequest>) -> Answer<NodeStageVolumeResponse> {
        let request = request.into_inner();
        needed("volume_id", &request.volume_id)?;
        needed("staging_target_path", &request.staging_target_path)?;
        let capability = request.volume_capability;
        let capability = capability.ok_or_else(|| Status::invalid_argument("volume_capability is missing"))?;
        Volume::new(&request.volume_context, &capability).map_err(|e| status(&e))?;
        if let Some(key) = key_in(&request.secrets).map_err(|e| status(&e))? {
            keep_key(&request.volume_id, &key).map_err(|e| status(&e))?;
        }
        Ok(Response::new(NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> Answer<NodeUnstageVolumeResponse> {
        let request = request.into_inner();
        needed("volume_id", &request.volume_id)?;
        needed("staging_target_path", &request.staging_target_path)?;
        forget_key(&request.volume_id);
        Ok(Response::new(NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Answer<NodePublishVolumeResponse> {
        let request = request.into_inner();
        let id = needed("volume_id", &request.volume_id)?.to_string();
        let target = needed("target_path", &request.target_path)?;
        let capability = request.volume_capability;
        let capability = capability.ok_or_else(|| Status::invalid_argument("volume_capability is missing"))?;
        let is_inline = request.volume_context.get("csi.storage.k8s.io/ephemeral").is_some_and(|v| v == "true");
        if request.staging_target_path.is_empty() && !is_inline {
            return Err(Status::failed_precondition("staging_target_path is missing: the volume was not staged"));
        }
        let mut volume = Volume::new(&request.volume_context, &capability).map_err(|e| status(&e))?;
        if is_inline {
            volume.check_inline().map_err(|e| status(&e))?;
        }
        let key = key_in(&request.secrets).map_err(|e| status(&e))?;
        let args = self.args.clone();
        let mode = capability.access_mode.unwrap_or_default().mode();
        self.at(target, move |target| {
            let key = key.or_else(|| kept_key(&id)).or_else(|| volume.key.take());
            if let Some(key) = &key {
                volume.use_key(key)?;
            }
            if !args.master.is_empty() {
                volume.default_option("master", &args.master.join(";"));
                if args.trust.pki.is_some() {
                    // The option `insecure` of a volume comes after it, and wins.
                    volume.options.insert(0, format!("pki={}", certificate::directory().display()));
                }
            }
            let of_pod = |name| {
                request.volume_context.get(&format!("csi.storage.k8s.io/pod.{name}")).cloned().unwrap_or_default()
            };
            let pv = volume_of(target).unwrap_or_default().to_string_lossy().into();
            let labels = PodLabels { namespace: of_pod("namespace"), pod: of_pod("name"), pv };
            if volume.by_sidecar {
                volume.options.extend(labels.options());
                volume.options.push(format!("sidecar={}", options::escaped(&sidecar_socket(target)?)));
            }
            let args = mount_args(&args, &volume, target);
            publish(&args, mode, request.readonly).map_err(|e| match key {
                None if e.to_string().contains("no credentials from") => {
                    let text = "the volume has no access key: name a Secret that has one in its nodePublishSecretRef";
                    Error::new(e.kind(), text).caused_by(e)
                }
                _ => e,
            })?;
            if !volume.by_sidecar
                && let Err(e) = note_pod(args, of_pod("uid"), labels)
            {
                warn!(target = %target.display(), error = %e, "the dashboard will not know the pod of this volume");
            }
            info!(volume = id, source = volume.source, target = %target.display(), "published");
            Ok(())
        })
        .await?;
        Ok(Response::new(NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Answer<NodeUnpublishVolumeResponse> {
        let request = request.into_inner();
        let id = needed("volume_id", &request.volume_id)?.to_string();
        let target = needed("target_path", &request.target_path)?;
        self.at(target, move |target| {
            withdraw(target)?;
            info!(volume = id, target = %target.display(), "withdrawn");
            Ok(())
        })
        .await?;
        Ok(Response::new(NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<NodeGetVolumeStatsRequest>,
    ) -> Answer<NodeGetVolumeStatsResponse> {
        let request = request.into_inner();
        needed("volume_id", &request.volume_id)?;
        let path = PathBuf::from(needed("volume_path", &request.volume_path)?);
        let ask = move || {
            if Mount::existing(&path)?.is_served_by_sidecar() {
                return Ok(None);
            }
            let late = || Error::new(Kind::Timeout, format!("{} does not answer", path.display()));
            usage(&path, ANSWER_PATIENCE)?.ok_or_else(late).map(Some)
        };
        let said = tokio::task::spawn_blocking(ask).await;
        let said = said.map_err(|e| Status::internal(e.to_string()))?.map_err(|e| status(&e))?;
        let Some(said) = said else { return Ok(Response::new(NodeGetVolumeStatsResponse::default())) };
        let usage = |unit: Unit, total: u64, free: u64, available: u64, size: u64| VolumeUsage {
            unit: unit.into(),
            total: (total * size) as i64,
            used: (total.saturating_sub(free) * size) as i64,
            available: (available * size) as i64,
        };
        let bytes = usage(Unit::Bytes, said.f_blocks, said.f_bfree, said.f_bavail, said.f_frsize);
        let inodes = usage(Unit::Inodes, said.f_files, said.f_ffree, said.f_favail, 1);
        Ok(Response::new(NodeGetVolumeStatsResponse { usage: vec![bytes, inodes] }))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Answer<NodeGetCapabilitiesResponse> {
        let all = [
            rpc::Type::StageUnstageVolume,
            rpc::Type::GetVolumeStats,
            rpc::Type::SingleNodeMultiWriter,
            rpc::Type::VolumeMountGroup,
        ];
        let capabilities = all.map(|t| NodeServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: t.into() })) });
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities: capabilities.into() }))
    }

    async fn node_get_info(&self, _: Request<NodeGetInfoRequest>) -> Answer<NodeGetInfoResponse> {
        let node_id = self.args.node_id.clone();
        Ok(Response::new(NodeGetInfoResponse { node_id, max_volumes_per_node: 0 }))
    }
}
