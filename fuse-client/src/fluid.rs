//! The configuration that Fluid writes for its runtimes: `runtime.json` of a CacheRuntime,
//! `config.json` of a ThinRuntime.
//!
//! Fluid replaces the file whenever the Dataset changes, so a mount reads it again
//! ([`crate::several`]). Fields are those of Fluid's `api/v1alpha1` and `pkg/ddc` (v1.0.8 and
//! v1.1.0-alpha): both files describe mounts alike, but a ThinRuntime has the paths of secrets
//! among the options, and leaves `path` out where it is `/NAME`.

use crate::resolve::{Mounted, Place};
use efc_client::warm::part_of;
use efc_common::policy::CachePolicy;
use efc_common::source::{self, Secret, SecretRef, SourceKind, SourceSpec, StaticKeys};
use efc_common::{Error, Kind, Result};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Longest file that is read, bytes: a ConfigMap has at most 1 MiB.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Where Fluid puts the secrets of a dataset.
const SECRETS: &str = "/etc/fluid/secrets/";
/// Options that are for Fluid itself begin with this.
const OF_FLUID: &str = "fluid.";
/// What users call the parts of a credential, once [`plain`] is done with it.
const KEY_ID: [&str; 4] = ["accesskey", "accesskeyid", "awsaccesskeyid", "akid"];
const KEY_SECRET: [&str; 5] = ["secretkey", "accesskeysecret", "secretaccesskey", "awssecretaccesskey", "aksecret"];
const TOKEN: [&str; 3] = ["sessiontoken", "securitytoken", "awssessiontoken"];

/// One configuration.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Config {
    /// What the dataset consists of.
    pub mounts: Vec<Mount>,
    /// `ReadOnlyMany` and the like, of the dataset.
    pub access_modes: Vec<String>,
    /// Where the file system is to be mounted.
    pub target_path: PathBuf,
    /// The masters of a CacheRuntime.
    pub master: Option<Component>,
    /// Its workers.
    pub worker: Option<Component>,
    /// Its clients.
    pub client: Option<Component>,
}

/// A mount of a dataset.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Mount {
    /// The source, as a URL.
    pub mount_point: String,
    /// Its options.
    pub options: BTreeMap<String, String>,
    /// Files that hold the values of further options.
    pub encrypt_options: BTreeMap<String, String>,
    /// Its name.
    pub name: String,
    /// Where it is seen; empty: `/NAME`.
    pub path: String,
    /// Nothing may be changed there.
    pub read_only: bool,
}

/// The masters, workers or clients of a CacheRuntime.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Component {
    /// Of its Pods, which have a number behind it.
    pub name: String,
    /// From the class, the runtime and the component, the latter first.
    pub options: BTreeMap<String, String>,
    /// How many there are to be.
    pub replicas: u32,
    /// Its headless Service.
    pub service: Service,
    /// Where it may cache.
    pub tiered_store_levels: Vec<Level>,
}

/// A Service.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Service {
    /// Its name.
    pub name: String,
}

/// A tier of a cache.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Level {
    /// Directories.
    pub mount_paths: Vec<PathBuf>,
    /// `MEM` or `HDD`: Fluid does not tell SSDs apart.
    pub medium_type: String,
    /// Kubernetes quantities, one for each directory.
    pub quotas: Vec<String>,
}

impl Config {
    /// Reads a configuration.
    ///
    /// # Errors
    /// [`Kind::NotFound`] without a file, [`Kind::Corrupt`] for one that is no such configuration.
    pub fn read(path: &Path) -> Result<Config> {
        use std::io::Read;
        let mut text = String::new();
        std::fs::File::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text))
            .map_err(|e| Error::from(e).with("path", path.display()))?;
        Config::parse(&text).map_err(|e| e.with("path", path.display()))
    }

    /// Parses a configuration.
    ///
    /// # Errors
    /// [`Kind::Corrupt`] for what is none.
    pub fn parse(text: &str) -> Result<Config> {
        serde_json::from_str(text).map_err(|e| {
            Error::new(Kind::Corrupt, "this is no configuration of a CacheRuntime or ThinRuntime of Fluid").caused_by(e)
        })
    }

    /// The mounts that are ours. Volumes of Kubernetes are mounted by Fluid itself.
    pub fn sources(&self) -> impl Iterator<Item = &Mount> {
        let is_fluids = |mount: &Mount| ["local://", "pvc://"].iter().any(|s| mount.mount_point.starts_with(s));
        self.mounts.iter().filter(move |mount| !is_fluids(mount))
    }

    /// The sources and where they are seen.
    ///
    /// # Errors
    /// [`Kind::Invalid`] that names the mount and what is wrong with it.
    pub(crate) fn places(&self) -> Result<Vec<Place>> {
        let place = |mount: &Mount| {
            let (spec, keys) = mount.source().map_err(|e| e.with("mount", &mount.name))?;
            let session = spec.url();
            let mounted = Mounted { spec, keys, cache: CachePolicy::default(), session };
            Ok(Place { path: mount.seen_at(), read_only: mount.read_only, mounted })
        };
        self.sources().map(place).collect()
    }
}

impl Mount {
    /// Where it is seen in the dataset: `/`, or a path without a slash at its end.
    pub fn seen_at(&self) -> String {
        let path = if self.path.is_empty() { &self.name } else { &self.path };
        format!("/{}", path.trim_matches('/'))
    }

    /// What a path of the dataset means for this mount: the path below its source, empty for all of
    /// it. `None`: nothing.
    pub fn part_of(&self, path: &str) -> Option<String> {
        part_of(self.seen_at().trim_end_matches('/'), path)
    }

    /// The source, and its keys if they are not in files.
    ///
    /// # Errors
    /// [`Kind::Invalid`] that names the option.
    pub fn source(&self) -> Result<(SourceSpec, Option<StaticKeys>)> {
        let mut options = BTreeMap::new();
        let [mut id, mut secret, mut token] = [const { String::new() }; 3];
        for (name, value) in self.options.iter().chain(&self.encrypt_options) {
            let part = match plain(name) {
                _ if name.starts_with(OF_FLUID) => continue,
                n if KEY_ID.contains(&n.as_str()) => &mut id,
                n if KEY_SECRET.contains(&n.as_str()) => &mut secret,
                n if TOKEN.contains(&n.as_str()) => &mut token,
                n => match source::OPTIONS.iter().find(|o| plain(o.name) == n) {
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
                let text = "access-key and secret-key belong together: give both, in encryptOptions";
                return Err(Error::new(Kind::Invalid, text));
            }
        };
        let spec = SourceSpec::parse(&self.mount_point, options, SecretRef::Env)?;
        match spec.kind {
            SourceKind::Oss | SourceKind::S3 => Ok((SourceSpec { secret: reference, ..spec }, keys)),
            SourceKind::File | SourceKind::Nfs => Ok((spec, None)),
        }
    }
}

/// Why a mount of a dataset cannot have the option `name`.
fn unknown(name: &str) -> Error {
    let text = if crate::options::OPTIONS.iter().any(|o| o.name == name) {
        format!(
            "option `{name}` is for the whole dataset: write it among the options of `client` in the CacheRuntime, \
or of `fuse` in the ThinRuntime"
        )
    } else {
        let all: Vec<&str> = source::OPTIONS.iter().map(|o| o.name).collect();
        format!("option `{name}` is unknown; there are access-key, secret-key, session-token, {}", all.join(", "))
    };
    Error::new(Kind::Invalid, text)
}

/// A name of an option without what differs between the tools that users come from:
/// `fs.oss.accessKeyId`, `access-key-id`.
fn plain(name: &str) -> String {
    let last = name.rsplit('.').next().unwrap_or(name);
    last.chars().filter(|c| !matches!(c, '-' | '_')).map(|c| c.to_ascii_lowercase()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As the controllers of v1.1.0-alpha write it.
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
    fn a_cache_runtime_has_its_mounts_as_directories() {
        let config = Config::parse(CACHE).expect("config");
        let places = config.places().expect("places");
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
        let source = |options: &str| Config::parse(&text(options)).expect("config").places();
        let files =
            r#"{"fs.s3.accessKeyId":"/etc/fluid/secrets/s/ak","fs.s3.accessKeySecret":"/etc/fluid/secrets/s/sk"}"#;
        let places = source(files).expect("files");
        assert_eq!((places[0].path.as_str(), &places[0].mounted.keys), ("/data", &None));
        assert_eq!(places[0].mounted.spec.secret.to_string(), "files:/etc/fluid/secrets/s/ak:/etc/fluid/secrets/s/sk");
        // Where Fluid is told to keep the configuration in a Secret.
        let plain =
            source(r#"{"access-key":"id","secret-key":"/secret","fluid.fuse.hostvolume":"/x"}"#).expect("plain");
        assert_eq!(plain[0].mounted.keys.as_ref().map(|k| (k.id.as_str(), k.secret.expose())), Some(("id", "/secret")));
        for (options, said) in [
            (r#"{"access-key":"id"}"#, "belong together"),
            (r#"{"speed":"high"}"#, "`speed` is unknown"),
            (r#"{"uid":"1000"}"#, "options of `client`"),
        ] {
            let e = source(options).expect_err("invalid").to_string();
            assert!(e.contains(said) && e.contains("data"), "{e}");
        }
    }

    #[test]
    fn a_path_is_in_a_source_or_above_it() {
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
    fn other_files_are_refused() {
        assert!(Config::parse("{\"mounts\":3}").is_err_and(|e| e.is(Kind::Corrupt)));
        assert!(Config::read(Path::new("/none")).is_err_and(|e| e.is(Kind::NotFound)));
    }
}
