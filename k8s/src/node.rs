//! The CSI node service, which kubelet calls to mount and unmount the volumes of pods.
//!
//! Normally the pods on a node share one mount, and each volume is a bind mount of it. A sidecar
//! volume instead has its own mount, served by a container in the pod.
//!
//! Every call must be idempotent. Kubelet retries until a call succeeds, and it repeats completed
//! calls after a timeout or after either side restarts.

use crate::fluid::Fluid;
use crate::guard::Guard;
use crate::keys::{self, Credential};
use crate::pod::{Pod, TOKENS};
use crate::volume::{VolumeSpec, key_in};
use crate::{InFlight, NodeArgs, access, certificate, required, status};
use efc_common::cli::LogArgs;
use efc_common::error::Reason;
use efc_common::{Error, Kind, Result};
use efc_fuse::kernel::{Mount, detach_all, usage};
use efc_fuse::launch;
use efc_fuse::shared::SharedMountDir;
use efc_fuse::supervisor::node::NodeSupervisor;
use efc_fuse::supervisor::sidecar::VOLUME;
use efc_fuse::telemetry::pods::PodNote;
use efc_proto::csi::node_server::Node;
use efc_proto::csi::node_service_capability::{Rpc, Type, rpc};
use efc_proto::csi::volume_capability::access_mode::Mode;
use efc_proto::csi::volume_usage::Unit;
use efc_proto::csi::{
    NodeGetCapabilitiesRequest, NodeGetCapabilitiesResponse, NodeGetInfoRequest, NodeGetInfoResponse,
    NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse, NodePublishVolumeRequest, NodePublishVolumeResponse,
    NodeServiceCapability, NodeStageVolumeRequest, NodeStageVolumeResponse, NodeUnpublishVolumeRequest,
    NodeUnpublishVolumeResponse, NodeUnstageVolumeRequest, NodeUnstageVolumeResponse, VolumeCapability, VolumeUsage,
};
use efc_source::options::{self, PodLabels};
use efc_source::spec::MountSpec;
use nix::mount::MsFlags;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::runtime::Handle;
use tonic::{Request, Response, Status};
use tracing::{info, warn};

/// Shorter than kubelet's own timeout of two minutes.
const CALL_TIMEOUT: Duration = Duration::from_secs(110);
/// How long one call waits for uploads. Kubelet then repeats it.
const UPLOADS_TIMEOUT: Duration = Duration::from_secs(100);
/// The name of the sidecar container, and of the emptyDir that it shares with the driver.
pub(crate) const SIDECAR: &str = "efc-sidecar";
/// How long to wait for a mount's usage statistics. Kubelet requests them again a minute later.
const STATS_TIMEOUT: Duration = Duration::from_secs(1);
const POD_NAME: &str = "csi.storage.k8s.io/pod.name";
const POD_UID: &str = "csi.storage.k8s.io/pod.uid";

type NodeResult<T> = std::result::Result<Response<T>, Status>;

/// The implementation of the CSI node service.
pub(crate) struct NodeService {
    args: Arc<NodeArgs>,
    guard: Arc<Guard>,
    in_flight: InFlight<PathBuf>,
}

impl NodeService {
    pub(crate) fn new(args: NodeArgs, guard: Arc<Guard>) -> NodeService {
        NodeService { args: Arc::new(args), guard, in_flight: InFlight::default() }
    }

    /// Runs `work` on a blocking thread. Fails if another operation on `target` is in flight.
    async fn run_exclusive<T: Send + 'static>(
        &self,
        target: &str,
        work: impl FnOnce(&Path) -> Result<T> + Send + 'static,
    ) -> std::result::Result<T, Status> {
        let target = PathBuf::from(target);
        let key = target.clone();
        let work = async move {
            let done = tokio::task::spawn_blocking(move || work(&target)).await;
            done.map_err(|e| Error::new(Kind::Io, "the driver failed").caused_by(e))?
        };
        self.in_flight.run(key, CALL_TIMEOUT, work).await
    }
}

/// A request to publish a volume at `target`.
struct Publication<'a> {
    node: &'a NodeArgs,
    guard: &'a Guard,
    request: &'a NodePublishVolumeRequest,
    capability: &'a VolumeCapability,
    pod: Pod<'a>,
    target: &'a Path,
}

impl Publication<'_> {
    /// Mounts the volume, or renews its key if it is mounted.
    ///
    /// Kubelet repeats the call for running pods, and takes a final error to mean that nothing is
    /// mounted. A working mount therefore stays, even if the volume's attributes have changed or
    /// the API server is down.
    fn run(&self) -> Result<()> {
        match Mount::existing(self.target) {
            Err(_) => self.publish(false),
            Ok(there) if there.is_served_by_sidecar() || !there.is_dead() => {
                let renewed = self.volume().and_then(|(volume, credential)| {
                    credential.map_or(Ok(()), |credential| credential.renew(&volume, self.pod, self.target))
                });
                if let Err(e) = renewed {
                    warn!(target = %self.target.display(), error = %e, "the volume keeps its old access key");
                }
                Ok(())
            }
            // Containers only see the new mount after they restart.
            Ok(_) => self
                .publish(true)
                .map_err(|e| Error::new(Kind::Unavailable, "cannot replace the volume's dead mount").caused_by(e)),
        }
    }

    /// Returns the volume with the options of this node, and what opens its store.
    fn volume(&self) -> Result<(VolumeSpec, Option<Credential>)> {
        let mut volume = VolumeSpec::new(&self.request.volume_context, self.capability)?;
        if self.pod.has_inline_volume() {
            volume.check_inline()?;
            volume.withhold_node_identity();
            volume.confine_cache(self.pod.namespace());
            // A pod that mounts a dataset read-only needs only permission to read it. The mount
            // itself must then be read-only too, so that nothing can write on the pod's behalf.
            if self.request.readonly && volume.dataset().is_some() {
                volume.options.push("ro".into());
            }
        }
        if !self.node.master.is_empty() {
            volume.default_option("master", &self.node.master.join(";"));
            if self.node.trust.pki.is_some() {
                // Later options win. Insert `pki` first, so that a volume's `insecure` option
                // overrides it.
                volume.options.insert(0, format!("pki={}", certificate::directory().display()));
            }
        }
        if volume.by_sidecar {
            volume.options.extend(self.labels().options());
            volume.options.push(format!("sidecar={}", options::escaped(&sidecar_socket(self.target)?)));
        }
        let credential =
            Credential::of(&volume, key_in(&self.request.secrets)?.or(keys::staged(&self.request.volume_id)));
        Ok((volume, credential))
    }

    fn labels(&self) -> PodLabels {
        let pv = volume_of(self.target).unwrap_or_default().to_string_lossy().into();
        PodLabels { namespace: self.pod.namespace().into(), pod: self.pod.attribute(POD_NAME).into(), pv }
    }

    fn publish(&self, is_dead: bool) -> Result<()> {
        let target = self.target;
        let (mut volume, credential) = self.volume()?;
        if self.pod.has_inline_volume() {
            Handle::current().block_on(volume.check_identified(credential.is_some(), &self.node.inline_sources))?;
            Handle::current().block_on(access::check_pod(&volume, self.pod))?;
        }
        if let Some(credential) = &credential {
            let file = credential.install(&volume, self.pod, target)?;
            volume.default_option("passwd_file", &file.to_string_lossy());
        }
        if let Err(e) = self.mount(&volume, is_dead) {
            // Clean up now, because kubelet might never unpublish a volume that failed to mount.
            if let Err(e) = unpublish(target) {
                warn!(target = %target.display(), error = %e, "cannot clean up a volume that failed to mount");
            }
            let is_refused = self.pod.has_inline_volume() && volume.takes_key() && e.is(Kind::PermissionDenied);
            if credential.is_some() || !(is_refused || e.reason() == Some(Reason::NoCredentials)) {
                return Err(e);
            }
            let text = "the volume has no access key: name a Secret that has one in its nodePublishSecretRef, or a \
                        role in `roleArn`";
            return Err(Error::new(e.kind(), text).caused_by(e));
        }
        info!(volume = self.request.volume_id, source = volume.source, target = %target.display(), "published");
        Ok(())
    }

    fn mount(&self, volume: &VolumeSpec, is_dead: bool) -> Result<()> {
        let node = self.node;
        let target = self.target;
        if is_dead {
            detach_all(target)?;
        }
        let log = LogArgs { log_file: None, ..node.log.clone() };
        let spec = MountSpec::new(&volume.source, target, &volume.options, log, &Fluid)?;
        if self.capability.access_mode.unwrap_or_default().mode() == Mode::SingleNodeSingleWriter
            && let Ok(shared) = Mount::existing(&SharedMountDir::of(&spec).mountpoint())
            && shared.mountpoints()?.iter().any(|(place, _)| volume_of(place) == volume_of(target))
        {
            return Err(Error::new(Kind::Unsupported, "the volume is ReadWriteOncePod and another pod is using it"));
        }
        match fs_err::create_dir(target) {
            Err(e) if e.kind() != ErrorKind::AlreadyExists => {
                return Err(Error::from(e).with("target", target.display()));
            }
            _ => {}
        }
        let supervisor = NodeSupervisor { socket: node.supervisor.clone(), memory_limit: node.memory_limit.clone() };
        let launch::Mounted { served_at: mountpoint, doubts } = launch::mount(&spec, Some(&supervisor))?;
        if !doubts.is_empty() {
            Handle::current().block_on(self.guard.warn(&self.labels(), self.pod.attribute(POD_UID), &doubts));
        }
        if self.request.readonly {
            make_read_only(target)?;
        }
        if !volume.by_sidecar {
            let uid = self.pod.attribute(POD_UID).into();
            let writes_back = spec.options.writeback && !self.request.readonly;
            let note = PodNote { uid, mountpoint, labels: self.labels(), writes_back };
            if writes_back {
                Handle::current().block_on(self.guard.admit(&note.labels.namespace, &note.labels.pod, &note.uid));
            }
            if let Err(e) = note.write(target) {
                warn!(target = %target.display(), error = %e, "the dashboard will not know the pod of this volume");
            }
        }
        Ok(())
    }
}

/// Extracts the PersistentVolume name from a target path of the form
/// `pods/UID/volumes/kubernetes.io~csi/NAME/mount`.
fn volume_of(target: &Path) -> Option<&OsStr> {
    let dir = target.parent()?;
    (dir.parent()?.file_name()? == "kubernetes.io~csi").then(|| dir.file_name())?
}

/// Returns the socket through which the pod's sidecar receives this volume. It is in the emptyDir
/// that the sidecar shares with the driver.
///
/// # Errors
/// Returns [`Kind::Unavailable`] if the emptyDir does not exist. Kubelet sets up a pod's volumes
/// concurrently, so the emptyDir may exist by the time kubelet retries.
fn sidecar_socket(target: &Path) -> Result<String> {
    let volumes = target.ancestors().nth(3);
    let dir = volumes.map(|dir| dir.join("kubernetes.io~empty-dir").join(SIDECAR));
    match dir.zip(volume_of(target)).filter(|(dir, _)| dir.is_dir()) {
        Some((dir, name)) => Ok(format!("{}/{}.{VOLUME}", dir.display(), name.display())),
        None => {
            let text = format!(
                "the pod has no container {SIDECAR} with an emptyDir of that name: add both to the pod, or \
                 enable sidecars.webhook in the chart and recreate the pod"
            );
            Err(Error::new(Kind::Unavailable, text))
        }
    }
}

/// Makes this pod's bind mount read-only. Other pods can still write.
fn make_read_only(target: &Path) -> Result<()> {
    let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    nix::mount::mount(None::<&str>, target, None::<&str>, flags, None::<&str>)
        .map_err(|e| Error::from(std::io::Error::from(e)).with("target", target.display()))
}

/// Unmounts a pod's volume and removes its directory. The pod cannot terminate while either exists.
fn unpublish(target: &Path) -> Result<()> {
    PodNote::remove(target);
    keys::release(target);
    match detach_all(target) {
        Err(e) if e.is(Kind::NotFound) => return Ok(()),
        other => other?,
    }
    match fs_err::remove_dir(target) {
        Err(e) if e.kind() == ErrorKind::DirectoryNotEmpty => set_aside(target),
        Err(e) if e.kind() != ErrorKind::NotFound => Err(Error::from(e).with("target", target.display())),
        _ => Ok(()),
    }
}

/// Moves a non-empty target directory out of the way. Its files were written while nothing was
/// mounted, so they are user data and must not be deleted.
fn set_aside(target: &Path) -> Result<()> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    // A rename cannot cross file systems, so move the target next to kubelet's `pods` directory.
    let pods = target.ancestors().find(|dir| dir.file_name().is_some_and(|n| n == "pods"));
    let destination =
        pods.and_then(Path::parent).or(target.parent()).unwrap_or(target).join(format!("efc-found-{now}"));
    fs_err::rename(target, &destination).map_err(|e| Error::from(e).with("target", target.display()))?;
    warn!(target = %target.display(), now_at = %destination.display(), "files were written below a volume that \
        was not mounted");
    Ok(())
}

#[tonic::async_trait]
impl Node for NodeService {
    /// Only validates the volume and saves its access key. Mounting waits for the first publish
    /// call, because some users supply the key there.
    async fn node_stage_volume(&self, request: Request<NodeStageVolumeRequest>) -> NodeResult<NodeStageVolumeResponse> {
        let request = request.into_inner();
        required("volume_id", &request.volume_id)?;
        required("staging_target_path", &request.staging_target_path)?;
        let capability = request.volume_capability;
        let capability = capability.ok_or_else(|| Status::invalid_argument("volume_capability is missing"))?;
        VolumeSpec::new(&request.volume_context, &capability).map_err(|e| status(&e))?;
        if let Some(key) = key_in(&request.secrets).map_err(|e| status(&e))? {
            keys::save_staged(&request.volume_id, &key).map_err(|e| status(&e))?;
        }
        Ok(Response::new(NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> NodeResult<NodeUnstageVolumeResponse> {
        let request = request.into_inner();
        required("volume_id", &request.volume_id)?;
        required("staging_target_path", &request.staging_target_path)?;
        keys::forget_staged(&request.volume_id);
        Ok(Response::new(NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> NodeResult<NodePublishVolumeResponse> {
        let mut request = request.into_inner();
        required("volume_id", &request.volume_id)?;
        let target = required("target_path", &request.target_path)?.to_string();
        let capability = request.volume_capability.take();
        let capability = capability.ok_or_else(|| Status::invalid_argument("volume_capability is missing"))?;
        if request.staging_target_path.is_empty() && !Pod(&request.volume_context).has_inline_volume() {
            return Err(Status::failed_precondition("staging_target_path is missing: the volume was not staged"));
        }
        // The tokens are among the secrets if the CSIDriver has `serviceAccountTokenInSecrets`.
        request.volume_context.extend(request.secrets.remove_entry(TOKENS));
        let node = self.args.clone();
        let guard = self.guard.clone();
        self.run_exclusive(&target, move |target| {
            let pod = Pod(&request.volume_context);
            Publication { node: &node, guard: &guard, request: &request, capability: &capability, pod, target }.run()
        })
        .await?;
        Ok(Response::new(NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> NodeResult<NodeUnpublishVolumeResponse> {
        let request = request.into_inner();
        let id = required("volume_id", &request.volume_id)?.to_string();
        let target = required("target_path", &request.target_path)?;
        let guard = self.guard.clone();
        self.run_exclusive(target, move |target| {
            // The bind mount keeps the mount trying, and keeps its key.
            if PodNote::read(target).is_some_and(|note| note.writes_back) {
                Handle::current().block_on(guard.wait_until_stored(target, UPLOADS_TIMEOUT))?;
            }
            unpublish(target)?;
            info!(volume = id, target = %target.display(), "withdrawn");
            Ok(())
        })
        .await?;
        Ok(Response::new(NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<NodeGetVolumeStatsRequest>,
    ) -> NodeResult<NodeGetVolumeStatsResponse> {
        let request = request.into_inner();
        required("volume_id", &request.volume_id)?;
        let path = PathBuf::from(required("volume_path", &request.volume_path)?);
        let query = move || {
            if Mount::existing(&path)?.is_served_by_sidecar() {
                return Ok(None);
            }
            let late = || Error::new(Kind::Timeout, format!("{} does not answer", path.display()));
            usage(&path, STATS_TIMEOUT)?.ok_or_else(late).map(Some)
        };
        let stats = tokio::task::spawn_blocking(query).await;
        let stats = stats.map_err(|e| Status::internal(e.to_string()))?.map_err(|e| status(&e))?;
        let Some(stats) = stats else { return Ok(Response::new(NodeGetVolumeStatsResponse::default())) };
        let usage = |unit: Unit, total: u64, free: u64, available: u64, size: u64| VolumeUsage {
            unit: unit.into(),
            total: (total * size) as i64,
            used: (total.saturating_sub(free) * size) as i64,
            available: (available * size) as i64,
        };
        let bytes = usage(Unit::Bytes, stats.f_blocks, stats.f_bfree, stats.f_bavail, stats.f_frsize);
        let inodes = usage(Unit::Inodes, stats.f_files, stats.f_ffree, stats.f_favail, 1);
        Ok(Response::new(NodeGetVolumeStatsResponse { usage: vec![bytes, inodes] }))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> NodeResult<NodeGetCapabilitiesResponse> {
        let all = [
            rpc::Type::StageUnstageVolume,
            rpc::Type::GetVolumeStats,
            rpc::Type::SingleNodeMultiWriter,
            rpc::Type::VolumeMountGroup,
        ];
        let capabilities = all.map(|t| NodeServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: t.into() })) });
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities: capabilities.into() }))
    }

    async fn node_get_info(&self, _: Request<NodeGetInfoRequest>) -> NodeResult<NodeGetInfoResponse> {
        let node_id = self.args.node.clone();
        Ok(Response::new(NodeGetInfoResponse { node_id, max_volumes_per_node: 0 }))
    }
}
