//! Parses the configuration files of Fluid, a Kubernetes operator for datasets.
//!
//! Fluid writes `runtime.json` for a CacheRuntime and `config.json` for a ThinRuntime. It replaces
//! the file whenever the Dataset changes, so a mount rereads it.
//!
//! The fields follow Fluid's `api/v1alpha1` and `pkg/ddc` (v1.0.8 and v1.1.0-alpha). Both files
//! describe mounts in the same way, except that a ThinRuntime lists the paths of secrets among the
//! options and omits `path` if it is `/NAME`.

use crate::untrusted;
use efc_catalog::warm::part_of;
use efc_common::source::{self, Secret, SecretRef, SourceSpec, StaticKeys};
use efc_common::spelling::did_you_mean;
use efc_common::{Error, Kind, Result};
use efc_source::options::PodLabels;
use efc_source::spec::{Orchestrator, ResolvedSource, Submount};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Maximum file size in bytes. A ConfigMap holds at most 1 MiB.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Where Fluid puts the secrets of a dataset.
const SECRETS: &str = "/etc/fluid/secrets/";
/// The variable by which a runtime's administrator declares that Datasets may use the node's files
/// and roles.
const TRUSTS_DATASETS: &str = "EFC_TRUST_DATASETS";
/// The prefix of options that are meant for Fluid itself.
const FLUID_OPTION_PREFIX: &str = "fluid.";
/// The accepted option names for each part of a credential, after [`normalize_name`].
const KEY_ID: [&str; 4] = ["accesskey", "accesskeyid", "awsaccesskeyid", "akid"];
const KEY_SECRET: [&str; 5] = ["secretkey", "accesskeysecret", "secretaccesskey", "awssecretaccesskey", "aksecret"];
const TOKEN: [&str; 3] = ["sessiontoken", "securitytoken", "awssessiontoken"];

/// Gives a mount the sources in a configuration file, as `fluid:///PATH/OF/THE/FILE`.
#[derive(Debug)]
pub struct Fluid;

impl Orchestrator for Fluid {
    fn scheme(&self) -> &'static str {
        "fluid"
    }

    fn sources(&self, file: &Path) -> Result<Vec<Submount>> {
        RuntimeConfig::read(file)?.submounts()
    }

    /// Fluid names a dataset's volume `NAMESPACE-NAME`.
    fn labels(&self) -> PodLabels {
        let first = |names: [&str; 2]| names.into_iter().find_map(|name| std::env::var(name).ok());
        let namespace = first(["FLUID_DATASET_NAMESPACE", "FLUID_RUNTIME_NS"]).unwrap_or_default();
        let pv = first(["FLUID_DATASET_NAME", "FLUID_RUNTIME_NAME"]).map(|name| format!("{namespace}-{name}"));
        PodLabels { namespace, pod: String::new(), pv: pv.unwrap_or_default() }
    }
}

/// The configuration of a Fluid runtime.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct RuntimeConfig {
    /// The sources that make up the dataset.
    pub(super) mounts: Vec<FluidMount>,
    /// The dataset's access modes, such as `ReadOnlyMany`.
    pub(super) access_modes: Vec<String>,
    /// Where the file system is to be mounted.
    pub(super) target_path: PathBuf,
    /// The masters of a CacheRuntime.
    pub(super) master: Option<Component>,
    /// The workers of a CacheRuntime.
    pub(super) worker: Option<Component>,
    /// The clients of a CacheRuntime.
    pub(super) client: Option<Component>,
}

/// One entry in the `mounts` list of a Fluid Dataset.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct FluidMount {
    /// The source, as a URL.
    pub(super) mount_point: String,
    /// The source options.
    pub(super) options: BTreeMap<String, String>,
    /// Files that hold the values of further options.
    pub(super) encrypt_options: BTreeMap<String, String>,
    /// The name of this entry.
    pub(super) name: String,
    /// The path of the source within the dataset. If empty, it is `/NAME`.
    pub(super) path: String,
    /// Whether the source is read-only.
    pub(super) read_only: bool,
}

/// The masters, workers or clients of a CacheRuntime.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Component {
    /// The name prefix of the component's pods. Each pod appends its ordinal.
    pub(super) name: String,
    /// The merged options of the runtime class, the runtime and the component. The component's
    /// options take precedence.
    pub(super) options: BTreeMap<String, String>,
    /// The desired number of pods.
    pub(super) replicas: u32,
    /// The component's headless Service.
    pub(super) service: Service,
    /// The cache tiers that the component may use.
    pub(super) tiered_store_levels: Vec<Level>,
}

/// A reference to a Kubernetes Service.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Service {
    /// The name of the Service.
    pub(super) name: String,
}

/// A tier of a cache.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Level {
    /// The directories that store the tier.
    pub(super) mount_paths: Vec<PathBuf>,
    /// `MEM` or `HDD`. Fluid reports SSDs as `HDD`.
    pub(super) medium_type: String,
    /// The size of each directory, as a Kubernetes quantity.
    pub(super) quotas: Vec<String>,
}

impl RuntimeConfig {
    /// Reads a configuration.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] if the file is missing, or [`Kind::Corrupt`] if it is invalid.
    pub(super) fn read(path: &Path) -> Result<RuntimeConfig> {
        use std::io::Read;
        let mut text = String::new();
        fs_err::File::open(path)?.take(FILE_BYTES_MAX).read_to_string(&mut text)?;
        RuntimeConfig::parse(&text).map_err(|e| e.with("path", path.display()))
    }

    /// Parses a configuration.
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if `text` is not a valid configuration.
    pub(super) fn parse(text: &str) -> Result<RuntimeConfig> {
        serde_json::from_str(text).map_err(|e| {
            Error::new(Kind::Corrupt, "not a valid configuration for a Fluid CacheRuntime or ThinRuntime").caused_by(e)
        })
    }

    /// Returns the mounts that EFC serves. Fluid mounts `local://` and `pvc://` volumes itself.
    pub(super) fn sources(&self) -> impl Iterator<Item = &FluidMount> {
        let is_fluids = |mount: &FluidMount| ["local://", "pvc://"].iter().any(|s| mount.mount_point.starts_with(s));
        self.mounts.iter().filter(move |mount| !is_fluids(mount))
    }

    /// Returns each source together with its path in the dataset.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] with the name of the first invalid mount.
    fn submounts(&self) -> Result<Vec<Submount>> {
        let submount = |mount: &FluidMount| {
            let (spec, keys) = mount.source().map_err(|e| e.with("mount", &mount.name))?;
            let mounted = ResolvedSource::new(spec, keys);
            Ok(Submount { path: mount.dataset_path(), read_only: mount.read_only, mounted })
        };
        self.sources().map(submount).collect()
    }
}

impl FluidMount {
    /// Returns this mount's absolute path within the dataset. Only the root ends with a slash.
    pub(super) fn dataset_path(&self) -> String {
        let path = if self.path.is_empty() { &self.name } else { &self.path };
        format!("/{}", path.trim_matches('/'))
    }

    /// Translates a path in the dataset into a path within this source.
    ///
    /// Returns an empty string if `path` covers the whole source, or `None` if they do not overlap.
    pub(super) fn part_of(&self, path: &str) -> Option<String> {
        part_of(self.dataset_path().trim_end_matches('/'), path)
    }

    /// Returns the source, along with its keys if they are given inline rather than in files.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if an option is unknown or invalid, and [`Kind::PermissionDenied`]
    /// if the source asks for something of the node.
    pub(super) fn source(&self) -> Result<(SourceSpec, Option<StaticKeys>)> {
        let (spec, keys) = self.source_as_written()?;
        // Whoever mounts a list by hand could mount each of its sources too.
        let is_in_fluid = std::env::vars_os().any(|(name, _)| name.as_encoded_bytes().starts_with(b"FLUID_"));
        if !is_in_fluid || std::env::var(TRUSTS_DATASETS).is_ok_and(|value| value == "true") {
            return Ok((spec, keys));
        }
        confine(spec, keys)
    }

    /// Returns the source without any check, so it must not be opened.
    pub(super) fn source_as_written(&self) -> Result<(SourceSpec, Option<StaticKeys>)> {
        let mut options = BTreeMap::new();
        let [mut id, mut secret, mut token] = [const { String::new() }; 3];
        for (name, value) in self.options.iter().chain(&self.encrypt_options) {
            let part = match normalize_name(name) {
                _ if name.starts_with(FLUID_OPTION_PREFIX) => continue,
                n if KEY_ID.contains(&n.as_str()) => &mut id,
                n if KEY_SECRET.contains(&n.as_str()) => &mut secret,
                n if TOKEN.contains(&n.as_str()) => &mut token,
                n => match source::OPTIONS.iter().find(|o| normalize_name(o.name) == n) {
                    Some(known) => options.entry(known.name.to_string()).or_default(),
                    None => return Err(unknown(name)),
                },
            };
            part.clone_from(value);
        }
        let is_file = |value: &String| value.starts_with(SECRETS) || self.encrypt_options.values().any(|v| v == value);
        let (reference, keys) = match (id.is_empty(), secret.is_empty()) {
            (true, true) => (SecretRef::Env, None),
            (false, false) if is_file(&id) && is_file(&secret) => (SecretRef::Files([id, secret, token]), None),
            (false, false) if !is_file(&id) && !is_file(&secret) => {
                let keys = StaticKeys { id, secret: Secret::new(secret), token: Secret::new(token) };
                (SecretRef::Keys, Some(keys))
            }
            _ => {
                let text = "access-key and secret-key belong together: set both in encryptOptions";
                return Err(Error::new(Kind::Invalid, text));
            }
        };
        let spec = SourceSpec::parse(&self.mount_point, options, SecretRef::Env)?;
        Ok(if spec.kind.takes_keys() { (SourceSpec { secret: reference, ..spec }, keys) } else { (spec, None) })
    }
}

/// Applies the rules of [`untrusted`] to a Dataset's source.
fn confine(mut spec: SourceSpec, mut keys: Option<StaticKeys>) -> Result<(SourceSpec, Option<StaticKeys>)> {
    let options = spec.options.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let mut forbidden = untrusted::forbidden_part(&spec.url(), options, false);
    if let SecretRef::Files(files) = &spec.secret {
        let is_own = |file: &String| file.starts_with(SECRETS) && file.split('/').all(|name| name != "..");
        if !files.iter().all(|file| file.is_empty() || is_own(file)) {
            forbidden = Some(format!("a key outside {SECRETS}"));
        }
    }
    if let Some(what) = forbidden {
        let text = format!(
            "{what} is not allowed in a Fluid Dataset; if only administrators create those, set \
             {TRUSTS_DATASETS}=true in the runtime's class or profile"
        );
        return Err(Error::new(Kind::PermissionDenied, text));
    }
    if spec.kind.takes_keys() && spec.secret == SecretRef::Env {
        keys = untrusted::lent_keys(spec.kind);
        spec.secret = if keys.is_some() { SecretRef::Keys } else { SecretRef::Anonymous };
    }
    // A CacheRuntime has a cluster of its own, whose pods do not all know their namespace.
    let is_thin = std::env::var_os("FLUID_RUNTIME_COMPONENT_TYPE").is_none();
    if is_thin {
        let namespace = std::env::var("FLUID_RUNTIME_NS").unwrap_or_default();
        spec.options.insert(source::CACHE_SCOPE.into(), untrusted::cache_scope(&namespace));
    }
    Ok((spec, keys))
}

/// Returns the error for an option that is not valid on a dataset's mount.
fn unknown(name: &str) -> Error {
    let text = if efc_source::options::OPTIONS.iter().any(|o| o.name == name) {
        format!(
            "option `{name}` applies to the whole dataset; move it to the options of `client` in the \
             CacheRuntime, or of `fuse` in the ThinRuntime"
        )
    } else {
        let all: Vec<&str> = source::OPTIONS.iter().filter(|o| !o.help.is_empty()).map(|o| o.name).collect();
        let all = [&["access-key", "secret-key", "session-token"], &all[..]].concat();
        let cure = did_you_mean(name, &all, &format!("valid options are {}", all.join(", ")));
        format!("option `{name}` is unknown; {cure}")
    };
    Error::new(Kind::Invalid, text)
}

/// Normalizes an option name so that the spellings of other tools match. For example,
/// `fs.oss.accessKeyId` and `access-key-id` both become `accesskeyid`.
fn normalize_name(name: &str) -> String {
    let last = name.rsplit('.').next().unwrap_or(name);
    last.chars().filter(|c| !matches!(c, '-' | '_')).map(|c| c.to_ascii_lowercase()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A CacheRuntime configuration as written by Fluid v1.1.0-alpha.
    const CACHE: &str = r#"{"mounts":[
        {"mountPoint":"s3://bkt/prefix","options":{"endpoint":"http://minio:9000","path-style":"true"},
         "encryptOptions":{"access-key":"/etc/fluid/secrets/sec/ak","secret-key":"/etc/fluid/secrets/sec/sk"},
         "name":"bucket","path":"/bucket"},
        {"mountPoint":"nfs://10.0.0.1:/export","name":"nas","path":"/nas/all","readOnly":true},
        {"mountPoint":"pvc://other","name":"other","path":"/other"}],
        "accessModes":["ReadWriteMany"],"targetPath":"/runtime-mnt/cache/default/demo/cache-fuse",
        "master":{"enabled":true,"name":"demo-master","options":{"m":"1"},"replicas":3,"service":{"name":"svc-demo-master"}},
        "worker":{"enabled":true,"name":"demo-worker","replicas":2,"service":{"name":"svc-demo-worker"},
          "tieredStoreLevels":[{"mountPaths":["/dev/shm"],"mediumType":"MEM","quotas":["4Gi"],"high":"0.9","low":"0.7"}]}}"#;

    #[test]
    fn cache_runtime_mounts_become_directories() {
        let config = RuntimeConfig::parse(CACHE).expect("config");
        let places = config.submounts().expect("submounts");
        let seen: Vec<_> = places.iter().map(|p| (p.path.as_str(), p.read_only, p.mounted.spec.url())).collect();
        assert_eq!(
            seen,
            [("/bucket", false, "s3://bkt/prefix/".into()), ("/nas/all", true, "nfs://10.0.0.1:2049/export".into())]
        );
        let spec = &places[0].mounted.spec;
        assert_eq!(spec.option("path_style"), Some("true"));
        assert_eq!(spec.secret.to_string(), "files:/etc/fluid/secrets/sec/ak:/etc/fluid/secrets/sec/sk");
        let master = config.master.expect("masters");
        assert_eq!(
            (master.name.as_str(), master.replicas, master.service.name.as_str()),
            ("demo-master", 3, "svc-demo-master")
        );
        assert!(config.client.is_none());
    }

    #[test]
    fn a_thin_runtime_has_secrets_among_the_options() {
        let text =
            |options: &str| format!(r#"{{"mounts":[{{"mountPoint":"s3://b","options":{options},"name":"data"}}]}}"#);
        let source = |options: &str| RuntimeConfig::parse(&text(options)).expect("config").submounts();
        let files =
            r#"{"fs.s3.accessKeyId":"/etc/fluid/secrets/s/ak","fs.s3.accessKeySecret":"/etc/fluid/secrets/s/sk"}"#;
        let places = source(files).expect("files");
        assert_eq!((places[0].path.as_str(), &places[0].mounted.keys), ("/data", &None));
        assert_eq!(places[0].mounted.spec.secret.to_string(), "files:/etc/fluid/secrets/s/ak:/etc/fluid/secrets/s/sk");
        // The keys are inline if Fluid is configured to store the configuration in a Secret.
        let plain =
            source(r#"{"access-key":"id","secret-key":"/secret","fluid.fuse.hostvolume":"/x"}"#).expect("plain");
        assert_eq!(plain[0].mounted.keys.as_ref().map(|k| (k.id.as_str(), k.secret.expose())), Some(("id", "/secret")));
        for (options, expected) in [
            (r#"{"access-key":"id"}"#, "belong together"),
            (r#"{"speed":"high"}"#, "`speed` is unknown"),
            (r#"{"uid":"1000"}"#, "options of `client`"),
        ] {
            let e = source(options).expect_err("invalid").to_string();
            assert!(e.contains(expected) && e.contains("data"), "{e}");
        }
    }

    #[test]
    fn a_dataset_gets_nothing_of_its_node() {
        let source = |mount: &str| {
            let config = RuntimeConfig::parse(&format!(r#"{{"mounts":[{{{mount}}}]}}"#)).expect("config");
            let (spec, keys) = config.mounts[0].source_as_written()?;
            confine(spec, keys)
        };
        let own = r#""access-key":"/etc/fluid/secrets/s/ak","secret-key":"/etc/fluid/secrets/s/sk""#;
        for mount in [
            r#""mountPoint":"file:///run/efc""#,
            r#""mountPoint":"s3://b","options":{"ca-file":"/run/efc/pki/tls.key"}"#,
            r#""mountPoint":"s3://b","options":{"cacheScope":"namespace/other"}"#,
            &format!(r#""mountPoint":"s3://b","options":{{{own},"session-token":"/run/efc/keys/key"}}"#),
            &format!(r#""mountPoint":"s3://b","options":{{{}}}"#, own.replace("/s/", "/../../../run/")),
            r#""mountPoint":"s3://b","encryptOptions":{"access-key":"/run/a","secret-key":"/run/b"}"#,
        ] {
            assert!(source(mount).is_err_and(|e| e.is(Kind::PermissionDenied)), "{mount}");
        }
        assert_eq!(source(r#""mountPoint":"gs://b""#).expect("allowed").0.secret, SecretRef::Anonymous);
    }

    #[test]
    fn part_of_maps_paths_inside_or_above_a_source() {
        for (at, path, part) in [
            ("/a", "/a/b/", Some("/b")),
            ("/a", "a", Some("")),
            ("/a/b", "/a", Some("")),
            ("/a", "/", Some("")),
            ("", "/x", Some("/x")),
            ("/a", "/ab", None),
            ("/ab", "/a", None),
        ] {
            assert_eq!(part_of(at, path).as_deref(), part, "{path} for {at}");
        }
    }

    #[test]
    fn invalid_or_missing_config_is_rejected() {
        assert!(RuntimeConfig::parse("{\"mounts\":3}").is_err_and(|e| e.is(Kind::Corrupt)));
        assert!(RuntimeConfig::read(Path::new("/none")).is_err_and(|e| e.is(Kind::NotFound)));
    }

    #[test]
    fn fuzz_fluid() {
        efc_samples::fuzz(&[include_str!("golden/config.json"), include_str!("golden/runtime.json")], |bytes| {
            let mounts =
                RuntimeConfig::parse(&String::from_utf8_lossy(bytes)).into_iter().flat_map(|config| config.mounts);
            mounts.for_each(|mount| _ = (mount.source(), mount.part_of("/a/b")));
        });
    }
}
