//! The CSI controller service, which provisions volumes dynamically.
//!
//! A StorageClass names a *source*, which is a directory tree in a bucket or NFS export. Each claim
//! (PersistentVolumeClaim) gets its own directory there, with the claim's size as the quota. The
//! masters store the volumes (see `efc volume list`), so the controller is stateless and any number
//! of replicas may run. Slow work, such as deleting a large directory, continues after its call
//! times out, and a retry finds it done.

use crate::alibaba::translated;
use crate::attributes::{PARAMETERS, mount_options_in};
use crate::identity::CloudRole;
use crate::profile::{Profile, ProfileInputs};
use crate::volume::{key_in, mount_of, mount_options, with_key};
use crate::{ControllerArgs, InFlight, required, status};
use efc_client::master::MasterClient;
use efc_common::amount::{Amount, IoLimits};
use efc_common::error::Context;
use efc_common::source::kind_of;
use efc_common::source::{SecretRef, SourceSpec};
use efc_common::units::parse_bytes;
use efc_common::{Error, Kind, Result};
use efc_proto::control::{Volume as Record, WorkerState};
use efc_proto::convert::{amount, amount_wire, io_limits_from_wire, io_limits_to_wire};
use efc_proto::csi::controller_server::Controller;
use efc_proto::csi::controller_service_capability::{Rpc, Type, rpc};
use efc_proto::csi::validate_volume_capabilities_response::Confirmed;
use efc_proto::csi::{
    CapacityRange, ControllerExpandVolumeRequest, ControllerExpandVolumeResponse, ControllerGetCapabilitiesRequest,
    ControllerGetCapabilitiesResponse, ControllerModifyVolumeRequest, ControllerModifyVolumeResponse,
    ControllerServiceCapability, CreateVolumeRequest, CreateVolumeResponse, DeleteVolumeRequest, DeleteVolumeResponse,
    ValidateVolumeCapabilitiesRequest, ValidateVolumeCapabilitiesResponse, Volume, VolumeCapability,
};
use efc_source::options::MountOptions;
use efc_source::resolve::resolve_single;
use efc_vfs::volumes::origin::{VolumeOrigin, no_archive};
use std::collections::HashMap;
use std::time::Duration;
use tonic::{Request, Response, Status};
use tracing::info;

/// Shorter than the timeouts of the callers, csi-provisioner (15 s) and csi-resizer (10 s).
const CALL_TIMEOUT: Duration = Duration::from_secs(9);
const PATTERN: &str = "${pv.name}";
/// The default mode of a volume's directory. It is open to everyone, because the pods that will use
/// it are not known yet.
const DEFAULT_MODE: &str = "0777";

type ControllerResult<T> = std::result::Result<Response<T>, Status>;

/// The implementation of the CSI controller service.
pub(crate) struct ControllerService {
    master: MasterClient,
    in_flight: InFlight<String>,
    /// The memory limit of a mount in bytes, or 0 if unknown.
    memory_limit: u64,
}

/// The parameters of a StorageClass, resolved for one volume.
#[derive(Debug, PartialEq, Eq)]
struct ClassParameters {
    source: String,
    options: Vec<String>,
    profile: Option<Profile>,
    /// The role that pods assume. The controller has no pod's token, and uses its own credentials.
    role: Option<CloudRole>,
    /// The volume's directory, relative to the source. If `None`, all claims share the source
    /// itself and have no quota.
    path: Option<String>,
    on_delete: String,
    mode: u32,
    files: i64,
}

fn invalid(text: String) -> Error {
    Error::new(Kind::Invalid, text)
}

impl ClassParameters {
    fn new(name: &str, parameters: &HashMap<String, String>) -> Result<ClassParameters> {
        if let Some(theirs) = translated(parameters)? {
            let value = |wanted: &str| {
                let found = parameters.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted));
                found.map(|(_, value)| value.as_str())
            };
            let is_shared = matches!(value("volumeAs"), Some("sharepath" | "direct"));
            let is_nas = kind_of(&theirs.source).is_some_and(|kind| kind.is_nas());
            // Like Alibaba's drivers, archive NAS directories by default but delete objects.
            let archives = is_nas && value("archiveOnDelete") != Some("false");
            return Ok(ClassParameters {
                source: theirs.source,
                options: theirs.options,
                profile: None,
                role: theirs.role,
                path: (!is_shared).then(|| name.into()),
                on_delete: if archives { "archive" } else { "delete" }.into(),
                mode: octal(value("mode").unwrap_or(DEFAULT_MODE))?,
                files: 0,
            });
        }
        let options = mount_options_in("parameters of the StorageClass", parameters, PARAMETERS)?;
        let value = |name: &str| parameters.get(name).map(String::as_str).filter(|v| !v.is_empty());
        let source = value("source").ok_or_else(|| {
            invalid("the StorageClass has no parameter `source`: set it to a URL such as nfs://server/export".into())
        })?;
        let on_delete = value("onDelete").unwrap_or("delete");
        if on_delete == "archive" && kind_of(source).is_some_and(|kind| kind.is_object_store()) {
            return Err(no_archive());
        }
        let files = value("files").unwrap_or("0");
        Ok(ClassParameters {
            source: source.into(),
            options,
            profile: value("profile").map(str::parse).transpose()?,
            role: CloudRole::of(value),
            path: Some(path_of(value("pathPattern").unwrap_or(PATTERN), name, parameters)?),
            on_delete: on_delete.into(),
            mode: octal(value("mode").unwrap_or(DEFAULT_MODE))?,
            files: files.parse().map_err(|e| invalid(format!("files `{files}` is not a number")).caused_by(e))?,
        })
    }
}

fn octal(mode: &str) -> Result<u32> {
    let text = || invalid(format!("mode `{mode}` is not an octal number such as 0770"));
    u32::from_str_radix(mode, 8).map_err(|e| text().caused_by(e))
}

/// Expands `pathPattern` with the names of the volume and its claim.
fn path_of(pattern: &str, name: &str, parameters: &HashMap<String, String>) -> Result<String> {
    let mut path = pattern.replace(PATTERN, name);
    for (word, key) in [("${pvc.name}", "pvc/name"), ("${pvc.namespace}", "pvc/namespace")] {
        if path.contains(word) {
            let value = parameters.get(&format!("csi.storage.k8s.io/{key}")).ok_or_else(|| {
                invalid(format!(
                    "pathPattern uses {word}, which requires running the provisioner with --extra-create-metadata"
                ))
            })?;
            path = path.replace(word, value);
        }
    }
    let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();
    if path.contains("${") || names.is_empty() || names.iter().any(|name| matches!(*name, "." | "..")) {
        let text = "use names, ${pvc.namespace}, ${pvc.name} and ${pv.name}, with / between them";
        return Err(invalid(format!("pathPattern `{pattern}` is not a valid path: {text}")));
    }
    Ok(names.join("/"))
}

/// Returns the requested size in bytes, or 0 for no limit.
fn size(range: Option<&CapacityRange>) -> Result<i64> {
    let CapacityRange { required_bytes, limit_bytes } = range.copied().unwrap_or_default();
    if required_bytes < 0 || limit_bytes < 0 || (limit_bytes > 0 && limit_bytes < required_bytes) {
        return Err(Error::new(Kind::OutOfRange, "the requested capacity is negative or exceeds its limit"));
    }
    Ok(if required_bytes > 0 { required_bytes } else { limit_bytes })
}

/// Applies the parameters of a VolumeAttributesClass to `limits`, leaving other limits unchanged.
fn apply_limits(mut limits: IoLimits, parameters: &HashMap<String, String>) -> Result<IoLimits> {
    for (name, value) in parameters {
        limits.set(name, value).context("VolumeAttributesClass")?;
    }
    Ok(limits)
}

fn check_capabilities(capabilities: &[VolumeCapability]) -> Result<()> {
    if capabilities.is_empty() {
        return Err(invalid("volume_capabilities are missing".into()));
    }
    for capability in capabilities {
        mount_of(capability)?;
    }
    Ok(())
}

/// Creates the volume's directory at the origin and registers the volume with the masters.
///
/// Returns the volume, and a `dir_mode` mount option if the origin does not store the directory's
/// mode.
async fn create(
    master: &MasterClient,
    mut record: Record,
    class: ClassParameters,
    key: Option<String>,
) -> Result<(Record, Option<String>)> {
    let masters = format!("master={}", master.addrs().join(";"));
    let options = MountOptions::parse(&mount_options(&class.source, &class.options, &masters), (0, 0))?;
    let spec = resolve_single(&class.source, &options).await?;
    // DeleteVolume needs the same credentials, but it gets only this record and the Secret.
    let secret = if spec.secret.is_recordable() { spec.secret.clone() } else { SecretRef::Env };
    record.source_json = serde_json::to_string(&SourceSpec { secret, ..spec.clone() })
        .map_err(|e| invalid(format!("source {}", class.source)).caused_by(e))?;
    let (spec, keys) = with_key(spec, key.as_deref());
    let origin = VolumeOrigin::connect(&spec, keys.as_ref()).await?;
    match master.get_volume(&record.name).await {
        // This is a retry. `create_volume` checks that the existing volume matches.
        Ok(_) => {}
        Err(e) if e.is(Kind::NotFound) => {
            if !origin.create(&record.path, class.mode).await? {
                record.used = amount_wire(origin.count(&record.path).await?);
            }
        }
        Err(e) => return Err(e),
    }
    let created = master.create_volume(record).await?;
    // Without this option, only root could write to a directory that has no stored mode.
    let mode = (!origin.has_mode(&created.path).await?).then(|| format!("dir_mode={:o}", class.mode));
    info!(volume = created.name, path = created.path, bytes = amount(created.limit).bytes, "created");
    Ok((created, mode))
}

async fn delete(master: &MasterClient, name: &str, key: Option<String>) -> Result<()> {
    let record = match master.get_volume(name).await {
        Err(e) if e.is(Kind::NotFound) => return Ok(()),
        other => other?,
    };
    if record.on_delete != "keep" {
        let spec = SourceSpec::from_record(&record.source_json).map_err(|e| e.with("volume", &record.name))?;
        let (spec, keys) = with_key(spec, key.as_deref());
        let origin = VolumeOrigin::connect(&spec, keys.as_ref()).await?;
        match record.on_delete.as_str() {
            "archive" => origin.archive(&record.path).await?,
            _ => origin.remove(&record.path).await?,
        }
    }
    match master.delete_volume(name).await {
        Err(e) if !e.is(Kind::NotFound) => return Err(e),
        _ => info!(volume = name, path = record.path, on_delete = record.on_delete, "deleted"),
    }
    Ok(())
}

impl ControllerService {
    pub(crate) fn new(args: &ControllerArgs) -> Result<ControllerService> {
        let memory_limit = args.memory_limit.as_deref().map(parse_bytes).transpose().context("--memory-limit")?;
        let master = MasterClient::new(args.master.clone(), &args.trust.load()?)?;
        Ok(ControllerService { master, in_flight: InFlight::default(), memory_limit: memory_limit.unwrap_or(0) })
    }

    /// Collects the inputs from which the StorageClass's `profile` chooses this volume's mount
    /// options.
    async fn facts(&self, volume: &Record) -> Result<ProfileInputs> {
        let all = self.master.list_workers().await?.workers;
        let live: Vec<u64> =
            all.iter().filter(|w| w.state() == WorkerState::WorkerLive).map(|w| w.capacity_bytes).collect();
        let limit = amount(volume.limit);
        let used = amount(volume.used);
        Ok(ProfileInputs {
            size: limit.bytes.max(0) as u64,
            files: used.files.max(limit.files).max(0) as u64,
            workers: live.len() as u64,
            cache: live.iter().sum(),
            memory_limit: self.memory_limit,
        })
    }
}

#[tonic::async_trait]
impl Controller for ControllerService {
    async fn create_volume(&self, request: Request<CreateVolumeRequest>) -> ControllerResult<CreateVolumeResponse> {
        let request = request.into_inner();
        let name = required("name", &request.name)?.to_string();
        check_capabilities(&request.volume_capabilities).map_err(|e| status(&e))?;
        if request.volume_content_source.is_some() {
            return Err(Status::not_found("EFC does not support snapshots or clones; remove dataSource"));
        }
        let limits = apply_limits(IoLimits::default(), &request.mutable_parameters).map_err(|e| status(&e))?;
        let bytes = size(request.capacity_range.as_ref()).map_err(|e| status(&e))?;
        let mut class = ClassParameters::new(&name, &request.parameters).map_err(|e| status(&e))?;
        let key = key_in(&request.secrets).map_err(|e| status(&e))?;
        let source = class.source.clone();
        let profile = class.profile;
        let mut options = class.options.clone();
        let mut volume_context = HashMap::from([("source".to_string(), source)]);
        volume_context.extend(class.role.take().into_iter().flat_map(CloudRole::attributes));
        let mut volume = Volume { volume_id: name.clone(), ..Volume::default() };
        if let Some(path) = class.path.take() {
            let record = Record {
                name,
                path,
                on_delete: class.on_delete.clone(),
                limit: amount_wire(Amount { bytes, files: class.files }),
                io_limits: io_limits_to_wire(limits),
                ..Record::default()
            };
            let master = self.master.clone();
            let work = async move { create(&master, record, class, key).await };
            let (created, mode) = self.in_flight.run(volume.volume_id.clone(), CALL_TIMEOUT, work).await?;
            // Insert generated options first, so that those of the StorageClass override them.
            options.splice(0..0, mode);
            if let Some(profile) = profile {
                let facts = self.facts(&created).await.map_err(|e| status(&e))?;
                let choice = profile.choose(&facts);
                options.insert(0, choice.options);
                volume_context.insert("profile".into(), choice.reasons);
            }
            volume.capacity_bytes = amount(created.limit).bytes;
            volume_context.insert("subpath".into(), created.path);
        }
        if !options.is_empty() {
            volume_context.insert("options".into(), options.join(","));
        }
        volume.volume_context = volume_context;
        Ok(Response::new(CreateVolumeResponse { volume: Some(volume) }))
    }

    async fn delete_volume(&self, request: Request<DeleteVolumeRequest>) -> ControllerResult<DeleteVolumeResponse> {
        let request = request.into_inner();
        let name = required("volume_id", &request.volume_id)?.to_string();
        let key = key_in(&request.secrets).map_err(|e| status(&e))?;
        let master = self.master.clone();
        let work = async move { delete(&master, &request.volume_id, key).await };
        self.in_flight.run(name, CALL_TIMEOUT, work).await?;
        Ok(Response::new(DeleteVolumeResponse {}))
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<ValidateVolumeCapabilitiesRequest>,
    ) -> ControllerResult<ValidateVolumeCapabilitiesResponse> {
        let request = request.into_inner();
        let name = required("volume_id", &request.volume_id)?;
        if request.volume_capabilities.is_empty() {
            return Err(Status::invalid_argument("volume_capabilities are missing"));
        }
        self.master.get_volume(name).await.map_err(|e| status(&e))?;
        Ok(Response::new(match check_capabilities(&request.volume_capabilities) {
            Ok(()) => {
                let confirmed = Confirmed {
                    volume_context: request.volume_context,
                    volume_capabilities: request.volume_capabilities,
                    parameters: request.parameters,
                    mutable_parameters: request.mutable_parameters,
                };
                ValidateVolumeCapabilitiesResponse { confirmed: Some(confirmed), message: String::new() }
            }
            Err(e) => ValidateVolumeCapabilitiesResponse { confirmed: None, message: e.message().into() },
        }))
    }

    async fn controller_get_capabilities(
        &self,
        _: Request<ControllerGetCapabilitiesRequest>,
    ) -> ControllerResult<ControllerGetCapabilitiesResponse> {
        let all = [
            rpc::Type::CreateDeleteVolume,
            rpc::Type::ExpandVolume,
            rpc::Type::ModifyVolume,
            rpc::Type::SingleNodeMultiWriter,
        ];
        let capabilities =
            all.map(|t| ControllerServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: t.into() })) });
        Ok(Response::new(ControllerGetCapabilitiesResponse { capabilities: capabilities.into() }))
    }

    async fn controller_expand_volume(
        &self,
        request: Request<ControllerExpandVolumeRequest>,
    ) -> ControllerResult<ControllerExpandVolumeResponse> {
        let request = request.into_inner();
        let name = required("volume_id", &request.volume_id)?;
        let range = request.capacity_range.ok_or_else(|| Status::invalid_argument("capacity_range is missing"))?;
        let bytes = size(Some(&range)).map_err(|e| status(&e))?;
        let expand = async {
            let now = amount(self.master.get_volume(name).await?.limit);
            if now.bytes == 0 || now.bytes >= bytes {
                return Ok(now.bytes.max(bytes));
            }
            self.master.change_volume(name, Some(Amount { bytes, ..now }), None).await.map(|_| bytes)
        };
        let capacity_bytes = expand.await.map_err(|e: Error| status(&e))?;
        info!(volume = name, bytes = capacity_bytes, "expanded");
        Ok(Response::new(ControllerExpandVolumeResponse { capacity_bytes, node_expansion_required: false }))
    }

    async fn controller_modify_volume(
        &self,
        request: Request<ControllerModifyVolumeRequest>,
    ) -> ControllerResult<ControllerModifyVolumeResponse> {
        let request = request.into_inner();
        let name = required("volume_id", &request.volume_id)?;
        let modify = async {
            let now = io_limits_from_wire(self.master.get_volume(name).await?.io_limits);
            let new = apply_limits(now, &request.mutable_parameters)?;
            self.master.change_volume(name, None, Some(new)).await
        };
        modify.await.map_err(|e| status(&e))?;
        info!(volume = name, parameters = ?request.mutable_parameters, "modified");
        Ok(Response::new(ControllerModifyVolumeResponse {}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class(pairs: &[(&str, &str)]) -> Result<ClassParameters> {
        ClassParameters::new("pvc-1", &pairs.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect())
    }

    #[test]
    fn path_pattern_determines_the_directory_of_a_claim() {
        let claim = [("csi.storage.k8s.io/pvc/name", "data"), ("csi.storage.k8s.io/pvc/namespace", "ml")];
        let path = |pattern| {
            let all = [&[("source", "nfs://h/e"), ("pathPattern", pattern)], &claim[..]].concat();
            class(&all).map(|c| c.path).map_err(|e| e.kind())
        };
        for (pattern, expected) in [
            ("/${pvc.namespace}/${pvc.name}/", "ml/data"),
            ("", "pvc-1"),
            ("k8s/${pvc.name}-${pv.name}", "k8s/data-pvc-1"),
        ] {
            assert_eq!(path(pattern), Ok(Some(expected.to_string())));
        }
        for bad in ["/", "../x", "a/./b", "${pvc.uid}"] {
            assert_eq!(path(bad), Err(Kind::Invalid), "{bad}");
        }
        let unknown = class(&[("source", "nfs://h/e"), ("pathPattern", "${pvc.name}")]).expect_err("no PVC name");
        assert!(unknown.message().contains("--extra-create-metadata"));
    }

    #[test]
    fn alibaba_storage_classes_are_accepted() {
        let nas = class(&[("server", "h:/a"), ("volumeAs", "subpath"), ("mode", "0755")]).expect("a class");
        assert_eq!((nas.source.as_str(), nas.on_delete.as_str(), nas.mode), ("nfs://h/a", "archive", 0o755));
        assert_eq!(nas.path.as_deref(), Some("pvc-1"));
        let oss = class(&[("bucket", "b"), ("url", "u"), ("volumeAs", "sharepath")]).expect("a class");
        assert_eq!((oss.source.as_str(), oss.path), ("oss://b/", None));
        let rrsa = class(&[("bucket", "b"), ("url", "u"), ("authType", "rrsa"), ("roleName", "r")]).expect("a class");
        assert_eq!(
            Vec::from_iter(rrsa.role.expect("a role").attributes()),
            [(crate::identity::ROLE.into(), "r".into())]
        );
    }

    #[test]
    fn errors_name_the_invalid_parameter() {
        for (pairs, word) in [
            (&[("source", "nfs://h/e"), ("ondelete", "keep")][..], "`onDelete`"),
            (&[], "`source`"),
            (&[("source", "nfs://h/e"), ("mode", "rwx")], "octal"),
            (&[("source", "s3://b"), ("onDelete", "archive")], "keep"),
        ] {
            let e = class(pairs).expect_err(word);
            assert!(e.message().contains(word), "{e}");
        }
    }

    #[test]
    fn capacity_ranges_are_validated() {
        let size = |required_bytes, limit_bytes| size(Some(&CapacityRange { required_bytes, limit_bytes })).ok();
        assert_eq!(
            [size(5, 0), size(5, 9), size(0, 9), size(9, 5), size(-1, 0)],
            [Some(5), Some(5), Some(9), None, None]
        );
    }
}
