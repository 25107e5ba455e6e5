//! Dynamic volumes: each claim of a StorageClass gets a directory of the source that the class names, with the claim's
//! size as its limit.
//!
//! The masters know the volumes (`efc volume list`), so the controller keeps nothing, and any number of them may run.
//! What takes longer than a call may, like removing a large directory, goes on, and the next call finds it done.

use crate::alibaba::translated;
use crate::profile::{Facts, Profile};
use crate::volume::{OF_KUBERNETES, key_in, mount_of, mount_options, unknown};
use crate::{ControllerArgs, Turns, needed, status};
use efc_client::master::MasterClient;
use efc_common::amount::{Amount, Pace};
use efc_common::error::Context;
use efc_common::source::{SecretRef, SourceSpec, StaticKeys};
use efc_common::units::parse_bytes;
use efc_common::{Error, Kind, Result};
use efc_fuse::options::MountOptions;
use efc_fuse::resolve::store_of;
use efc_fuse::volumes::origin::{Origin, no_archive};
use efc_proto::control::{Volume as Record, WorkerState};
use efc_proto::convert::{amount, amount_wire, pace, pace_wire};
use efc_proto::csi::controller_server::Controller;
use efc_proto::csi::controller_service_capability::{Rpc, Type, rpc};
use efc_proto::csi::validate_volume_capabilities_response::Confirmed;
use efc_proto::csi::{
    CapacityRange, ControllerExpandVolumeRequest, ControllerExpandVolumeResponse, ControllerGetCapabilitiesRequest,
    ControllerGetCapabilitiesResponse, ControllerModifyVolumeRequest, ControllerModifyVolumeResponse,
    ControllerServiceCapability, CreateVolumeRequest, CreateVolumeResponse, DeleteVolumeRequest, DeleteVolumeResponse,
    ValidateVolumeCapabilitiesRequest, ValidateVolumeCapabilitiesResponse, Volume, VolumeCapability,
};
use std::collections::HashMap;
use std::time::Duration;
use tonic::{Request, Response, Status};
use tracing::info;

/// The provisioner gives up a call after 15 s, the resizer after 10 s.
const CALL_DEADLINE: Duration = Duration::from_secs(9);
/// What `parameters` of a StorageClass may hold.
const PARAMETERS: [&str; 7] = ["source", "options", "profile", "pathPattern", "onDelete", "mode", "files"];
const PATTERN: &str = "${pv.name}";
/// Of a volume's directory: the pods that will use it are not known.
const MODE: &str = "0777";

type Answer<T> = std::result::Result<Response<T>, Status>;

/// The controller part of the driver.
pub(crate) struct Volumes {
    master: MasterClient,
    turns: Turns<String>,
    /// Of a mount, bytes; 0: not known.
    memory_limit: u64,
}

/// What a StorageClass says about its volumes.
#[derive(Debug, PartialEq, Eq)]
struct Class {
    source: String,
    options: Vec<String>,
    profile: Option<Profile>,
    /// Of the volume's directory below the source. `None`: all claims share the source itself, and have no limit.
    path: Option<String>,
    on_delete: String,
    mode: u32,
    files: i64,
}

fn invalid(text: String) -> Error {
    Error::new(Kind::Invalid, text)
}

impl Class {
    fn new(name: &str, parameters: &HashMap<String, String>) -> Result<Class> {
        if let Some(theirs) = translated(parameters)? {
            let value = |wanted: &str| {
                let found = parameters.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted));
                found.map(|(_, value)| value.as_str())
            };
            let is_shared = matches!(value("volumeAs"), Some("sharepath" | "direct"));
            // As their drivers do it: directories of a NAS are kept aside, objects are not.
            let archives = theirs.source.starts_with("nfs://") && value("archiveOnDelete") != Some("false");
            return Ok(Class {
                source: theirs.source,
                options: theirs.options,
                profile: None,
                path: (!is_shared).then(|| name.into()),
                on_delete: if archives { "archive" } else { "delete" }.into(),
                mode: octal(value("mode").unwrap_or(MODE))?,
                files: 0,
            });
        }
        let is_ours = |name: &&String| !OF_KUBERNETES.iter().any(|p| name.starts_with(p));
        if let Some(name) = parameters.keys().filter(is_ours).find(|name| !PARAMETERS.contains(&name.as_str())) {
            return Err(unknown("parameters of the StorageClass", name, &PARAMETERS));
        }
        let value = |name: &str| parameters.get(name).map(String::as_str).filter(|v| !v.is_empty());
        let source = value("source").ok_or_else(|| {
            invalid("the StorageClass has no parameter `source`: write for example nfs://server/export".into())
        })?;
        let on_delete = value("onDelete").unwrap_or("delete");
        if on_delete == "archive" && (source.starts_with("s3://") || source.starts_with("oss://")) {
            return Err(no_archive());
        }
        let files = value("files").unwrap_or("0");
        Ok(Class {
            source: source.into(),
            options: value("options").into_iter().map(Into::into).collect(),
            profile: value("profile").map(str::parse).transpose()?,
            path: Some(path_of(value("pathPattern").unwrap_or(PATTERN), name, parameters)?),
            on_delete: on_delete.into(),
            mode: octal(value("mode").unwrap_or(MODE))?,
            files: files.parse().map_err(|e| invalid(format!("files `{files}` is no number")).caused_by(e))?,
        })
    }
}

fn octal(mode: &str) -> Result<u32> {
    let text = || invalid(format!("mode `{mode}` is no octal number, for example 0770"));
    u32::from_str_radix(mode, 8).map_err(|e| text().caused_by(e))
}

/// The directory that a pattern makes of the names of a claim.
fn path_of(pattern: &str, name: &str, parameters: &HashMap<String, String>) -> Result<String> {
    let mut path = pattern.replace(PATTERN, name);
    for (word, key) in [("${pvc.name}", "pvc/name"), ("${pvc.namespace}", "pvc/namespace")] {
        if path.contains(word) {
            let value = parameters.get(&format!("csi.storage.k8s.io/{key}")).ok_or_else(|| {
                invalid(format!("pathPattern has {word}, which the provisioner tells with --extra-create-metadata"))
            })?;
            path = path.replace(word, value);
        }
    }
    let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();
    if path.contains("${") || names.is_empty() || names.iter().any(|name| matches!(*name, "." | "..")) {
        let text = "use names, ${pvc.namespace}, ${pvc.name} and ${pv.name}, with / between them";
        return Err(invalid(format!("pathPattern `{pattern}` makes no path: {text}")));
    }
    Ok(names.join("/"))
}

/// The size that is asked for, bytes; 0: any.
fn size(range: Option<&CapacityRange>) -> Result<i64> {
    let CapacityRange { required_bytes, limit_bytes } = range.copied().unwrap_or_default();
    if required_bytes < 0 || limit_bytes < 0 || (limit_bytes > 0 && limit_bytes < required_bytes) {
        return Err(Error::new(Kind::OutOfRange, "the volume is to be larger than it may be"));
    }
    Ok(if required_bytes > 0 { required_bytes } else { limit_bytes })
}

/// A pace with the parameters of a VolumeAttributesClass; what they do not name stays.
fn changed(mut pace: Pace, parameters: &HashMap<String, String>) -> Result<Pace> {
    for (name, value) in parameters {
        pace.set(name, value).context("VolumeAttributesClass")?;
    }
    Ok(pace)
}

fn check_capabilities(capabilities: &[VolumeCapability]) -> Result<()> {
    if capabilities.is_empty() {
        return Err(invalid("volume_capabilities are missing".into()));
    }
    capabilities.iter().try_for_each(|capability| mount_of(capability).map(drop))
}

/// A source with the key of a secret.
fn with_key(spec: SourceSpec, key: Option<&str>) -> (SourceSpec, Option<StaticKeys>) {
    match key.and_then(StaticKeys::parse) {
        Some(keys) => (SourceSpec { secret: SecretRef::Keys, ..spec }, Some(keys)),
        None => (spec, None),
    }
}

/// Makes the directory of `record` in the class's source, and a volume of it. Gives the mount options that its
/// directory needs as well.
async fn create(
    master: &MasterClient,
    mut record: Record,
    class: Class,
    key: Option<String>,
) -> Result<(Record, Option<String>)> {
    let masters = format!("master={}", master.addrs().join(";"));
    let options = MountOptions::parse(&mount_options(&class.source, &class.options, &masters), (0, 0))?;
    let spec = store_of(&class.source, &options).await?;
    record.source_json = serde_json::to_string(&SourceSpec { secret: SecretRef::Env, ..spec.clone() })
        .map_err(|e| invalid(format!("source {}", class.source)).caused_by(e))?;
    let (spec, keys) = with_key(spec, key.as_deref());
    let origin = Origin::connect(&spec, keys.as_ref()).await?;
    match master.get_volume(&record.name).await {
        // Made by a call before this one. The masters compare it.
        Ok(_) => {}
        Err(e) if e.is(Kind::NotFound) => {
            if !origin.make(&record.path, class.mode).await? {
                record.used = amount_wire(origin.count(&record.path).await?);
            }
        }
        Err(e) => return Err(e),
    }
    let made = master.create_volume(record).await?;
    // Else nobody but root could write there.
    let mode = (!origin.has_mode(&made.path).await?).then(|| format!("dir_mode={:o}", class.mode));
    info!(volume = made.name, path = made.path, bytes = amount(made.limit).bytes, "created");
    Ok((made, mode))
}

async fn delete(master: &MasterClient, name: &str, key: Option<String>) -> Result<()> {
    let record = match master.get_volume(name).await {
        Err(e) if e.is(Kind::NotFound) => return Ok(()),
        other => other?,
    };
    if record.on_delete != "keep" {
        let spec = SourceSpec::from_record(&record.source_json).map_err(|e| e.with("volume", &record.name))?;
        let (spec, keys) = with_key(spec, key.as_deref());
        let origin = Origin::connect(&spec, keys.as_ref()).await?;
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

impl Volumes {
    pub(crate) fn new(args: &ControllerArgs) -> Result<Volumes> {
        let memory_limit = args.memory_limit.as_deref().map(parse_bytes).transpose().context("--memory-limit")?;
        let master = MasterClient::new(args.master.clone(), &args.trust.load()?)?;
        Ok(Volumes { master, turns: Turns::default(), memory_limit: memory_limit.unwrap_or(0) })
    }

    /// What a profile's choice for this volume depends on.
    async fn facts(&self, volume: &Record) -> Result<Facts> {
        let all = self.master.list_workers().await?.workers;
        let live: Vec<u64> =
            all.iter().filter(|w| w.state() == WorkerState::WorkerLive).map(|w| w.capacity_bytes).collect();
        let (limit, used) = (amount(volume.limit), amount(volume.used));
        Ok(Facts {
            size: limit.bytes.max(0) as u64,
            files: used.files.max(limit.files).max(0) as u64,
            workers: live.len() as u64,
            cache: live.iter().sum(),
            memory_limit: self.memory_limit,
        })
    }
}

#[tonic::async_trait]
impl Controller for Volumes {
    async fn create_volume(&self, request: Request<CreateVolumeRequest>) -> Answer<CreateVolumeResponse> {
        let request = request.into_inner();
        let name = needed("name", &request.name)?.to_string();
        check_capabilities(&request.volume_capabilities).map_err(|e| status(&e))?;
        if request.volume_content_source.is_some() {
            return Err(Status::not_found("EFC has no snapshots and clones: leave out dataSource"));
        }
        let pace = changed(Pace::default(), &request.mutable_parameters).map_err(|e| status(&e))?;
        let bytes = size(request.capacity_range.as_ref()).map_err(|e| status(&e))?;
        let mut class = Class::new(&name, &request.parameters).map_err(|e| status(&e))?;
        let key = key_in(&request.secrets).map_err(|e| status(&e))?;
        let (source, profile, mut options) = (class.source.clone(), class.profile, class.options.clone());
        let mut volume_context = HashMap::from([("source".to_string(), source)]);
        let mut volume = Volume { volume_id: name.clone(), ..Volume::default() };
        if let Some(path) = class.path.take() {
            let record = Record {
                name,
                path,
                on_delete: class.on_delete.clone(),
                limit: amount_wire(Amount { bytes, files: class.files }),
                pace: pace_wire(pace),
                ..Record::default()
            };
            let master = self.master.clone();
            let work = async move { create(&master, record, class, key).await };
            let (made, mode) = self.turns.take(volume.volume_id.clone(), CALL_DEADLINE, work).await?;
            // What the StorageClass says comes later, and counts.
            options.splice(0..0, mode);
            if let Some(profile) = profile {
                let facts = self.facts(&made).await.map_err(|e| status(&e))?;
                let choice = profile.choose(&facts);
                options.insert(0, choice.options);
                volume_context.insert("profile".into(), choice.reasons);
            }
            volume.capacity_bytes = amount(made.limit).bytes;
            volume_context.insert("subpath".into(), made.path);
        }
        if !options.is_empty() {
            volume_context.insert("options".into(), options.join(","));
        }
        volume.volume_context = volume_context;
        Ok(Response::new(CreateVolumeResponse { volume: Some(volume) }))
    }

    async fn delete_volume(&self, request: Request<DeleteVolumeRequest>) -> Answer<DeleteVolumeResponse> {
        let request = request.into_inner();
        let name = needed("volume_id", &request.volume_id)?.to_string();
        let key = key_in(&request.secrets).map_err(|e| status(&e))?;
        let master = self.master.clone();
        let work = async move { delete(&master, &request.volume_id, key).await };
        self.turns.take(name, CALL_DEADLINE, work).await?;
        Ok(Response::new(DeleteVolumeResponse {}))
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<ValidateVolumeCapabilitiesRequest>,
    ) -> Answer<ValidateVolumeCapabilitiesResponse> {
        let request = request.into_inner();
        let name = needed("volume_id", &request.volume_id)?;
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
    ) -> Answer<ControllerGetCapabilitiesResponse> {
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
    ) -> Answer<ControllerExpandVolumeResponse> {
        let request = request.into_inner();
        let name = needed("volume_id", &request.volume_id)?;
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
    ) -> Answer<ControllerModifyVolumeResponse> {
        let request = request.into_inner();
        let name = needed("volume_id", &request.volume_id)?;
        let modify = async {
            let now = pace(self.master.get_volume(name).await?.pace);
            let new = changed(now, &request.mutable_parameters)?;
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

    fn class(pairs: &[(&str, &str)]) -> Result<Class> {
        Class::new("pvc-1", &pairs.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect())
    }

    #[test]
    fn claims_get_the_directory_that_the_pattern_makes() {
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
        let unknown = class(&[("source", "nfs://h/e"), ("pathPattern", "${pvc.name}")]).expect_err("not told");
        assert!(unknown.message().contains("--extra-create-metadata"));
    }

    #[test]
    fn classes_of_other_drivers_are_taken() {
        let nas = class(&[("server", "h:/a"), ("volumeAs", "subpath"), ("mode", "0755")]).expect("a class");
        assert_eq!((nas.source.as_str(), nas.on_delete.as_str(), nas.mode), ("nfs://h/a", "archive", 0o755));
        assert_eq!(nas.path.as_deref(), Some("pvc-1"));
        let oss = class(&[("bucket", "b"), ("url", "u"), ("volumeAs", "sharepath")]).expect("a class");
        assert_eq!((oss.source.as_str(), oss.path), ("oss://b/", None));
    }

    #[test]
    fn mistakes_in_a_class_are_named() {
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
    fn sizes_make_sense() {
        let size = |required_bytes, limit_bytes| size(Some(&CapacityRange { required_bytes, limit_bytes })).ok();
        assert_eq!(
            [size(5, 0), size(5, 9), size(0, 9), size(9, 5), size(-1, 0)],
            [Some(5), Some(5), Some(9), None, None]
        );
    }
}
