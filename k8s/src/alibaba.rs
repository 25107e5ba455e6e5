//! Translates volumes that were written for Alibaba Cloud's OSS, NAS and StrmVol drivers. Users can
//! then migrate by changing only the driver name in their YAML (see `docs/guides/alibaba.md`).
//!
//! Attribute names are case-insensitive, as in those drivers. Attributes that only tune those
//! drivers are ignored. Attributes that affect which files are visible, or to whom, are translated
//! or rejected. Unlike those drivers, EFC also rejects unknown attributes. Names that contain a
//! slash belong to Kubernetes, and are skipped.

use crate::attributes::unknown;
use crate::identity::{CloudRole, PROVIDER, ROLE};
use efc_common::{Error, Kind, Result};
use efc_source::options;
use std::collections::{BTreeMap, HashMap};
use tracing::info;

/// Attributes that EFC recognises, but that the "unknown attribute" error does not list. Most only
/// tune Alibaba's drivers and are ignored.
const UNLISTED: [&str; 20] = [
    "fuseType",
    "fsType",
    "useSharedPath",
    "metricsTop",
    "dnsPolicy",
    "runtimeClass",
    "overlay",
    "directMode",
    "resourceLimit",
    "volumeAs",
    "volumeCapacity",
    "mode",
    "modeType",
    "archiveOnDelete",
    "allocateVolumeAs",
    "vers",
    "options",
    "otherOpts",
    "umask",
    "secretRef",
];
/// The attributes that the "unknown attribute" error lists as valid.
const KNOWN: [&str; 17] = [
    "bucket",
    "path",
    "url",
    "region",
    "sigVersion",
    "encrypted",
    "kmsKeyId",
    "authType",
    "roleName",
    "ramRole",
    ROLE,
    PROVIDER,
    "akId",
    "akSecret",
    "server",
    "mountProtocol",
    "mountType",
];
/// The ossfs options that EFC also supports.
const SHARED_OPTIONS: [&str; 6] = ["ro", "uid", "gid", "umask", "allow_other", "noexec"];

fn refused(name: &str, value: &str, cure: &str) -> Error {
    Error::new(Kind::Invalid, format!("`{name}: {value}` is not supported by EFC: {cure}"))
}

/// A volume expressed as an EFC source and mount options.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Translated {
    pub(crate) source: String,
    pub(crate) options: Vec<String>,
    /// An access key in the `passwd_file` format.
    pub(crate) key: Option<String>,
    pub(crate) role: Option<CloudRole>,
}

struct Attributes(BTreeMap<String, String>);

impl Attributes {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(&name.to_lowercase()).map(String::as_str).filter(|v| !v.is_empty())
    }
}

/// Translates the attributes of a volume or the parameters of a StorageClass. Returns `None` if
/// they are not in Alibaba's format.
///
/// # Errors
/// Returns [`Kind::Invalid`] for a setting that EFC does not support, and suggests an alternative.
pub(crate) fn translated(attributes: &HashMap<String, String>) -> Result<Option<Translated>> {
    let all = attributes.iter().filter(|(name, _)| !name.contains('/'));
    let all = Attributes(all.map(|(name, value)| (name.trim().to_lowercase(), value.trim().to_string())).collect());
    if all.get("source").is_some() || (all.get("bucket").is_none() && all.get("server").is_none()) {
        return Ok(None);
    }
    let known = [&KNOWN[..], &UNLISTED].concat();
    if let Some(name) = all.0.keys().find(|name| !known.iter().any(|k| k.eq_ignore_ascii_case(name))) {
        return Err(unknown("attributes", name, &KNOWN));
    }
    match all.get("bucket") {
        Some(bucket) => object_store(bucket, &all),
        None => nas(&all),
    }
    .map(Some)
}

fn object_store(bucket: &str, all: &Attributes) -> Result<Translated> {
    let url = all.get("url").ok_or_else(|| {
        Error::new(
            Kind::Invalid,
            "`url` is missing: the endpoint of OSS, for example oss-cn-hangzhou-internal.aliyuncs.com",
        )
    })?;
    let mut found = vec![format!("endpoint={}", options::escaped(url))];
    let mut take = |name: &str, option: &str| {
        found.extend(all.get(name).map(|value| format!("{option}={}", options::escaped(value))));
    };
    take("region", "region");
    take("sigVersion", "sig");
    take("kmsKeyId", "sse_kms_key");
    take("umask", "umask");
    found.extend(all.get("encrypted").map(|how| format!("sse={}", how.to_uppercase())));
    let mut role = None;
    match all.get("authType") {
        None => {}
        Some("rrsa") => {
            let value = |name: &str| match all.get(name) {
                None if name == ROLE => all.get("roleName"),
                given => given,
            };
            let nameless = || Error::new(Kind::Invalid, "`authType: rrsa` needs `roleName` or `roleArn`");
            role = Some(CloudRole::of(value).ok_or_else(nameless)?);
        }
        Some("sts") => {
            let role = all.get("ramRole").or(all.get("roleName")).map(|role| format!(":{role}")).unwrap_or_default();
            found.push(format!("secret=role{role}"));
        }
        Some(other) => {
            return Err(refused("authType", other, "use a Secret with an access key, `rrsa` or `sts`"));
        }
    }
    if let Some(name) = all.get("secretRef") {
        return Err(refused(
            "secretRef",
            name,
            "put an access key in the Secret, and name it in `nodePublishSecretRef`",
        ));
    }
    // `otherOpts` uses the ossfs syntax, such as `-o a -o b=1,c`.
    let texts = all.get("otherOpts").unwrap_or_default().split_whitespace();
    let texts: Vec<String> = texts.map(|word| word.strip_prefix("-o").unwrap_or(word).to_string()).collect();
    let (ours, others): (Vec<_>, Vec<_>) =
        options::split(&texts).into_iter().partition(|(name, _)| SHARED_OPTIONS.contains(&name.as_str()));
    if !others.is_empty() {
        let names: Vec<&str> = others.iter().map(|(name, _)| name.as_str()).collect();
        info!(bucket, ignored = names.join(","), "ignoring ossfs options that EFC does not need");
    }
    found.extend(ours.into_iter().map(|(name, value)| value.map_or(name.clone(), |v| format!("{name}={v}"))));
    found.extend(strmvol(all)?);
    let path = all.get("path").unwrap_or_default().trim_matches('/');
    let key = all.get("akId").zip(all.get("akSecret")).map(|(id, secret)| format!("{id}:{secret}\n"));
    Ok(Translated { source: format!("oss://{bucket}/{path}"), options: found, key, role })
}

/// Returns the options of a StrmVol volume, which only its two attributes tell from one of ossfs.
fn strmvol(all: &Attributes) -> Result<Vec<String>> {
    let direct = all.get("directMode");
    let limit = all.get("resourceLimit");
    let mut options = Vec::from_iter(direct.or(limit).map(|_| "snapshot=auto".to_string()));
    match direct {
        Some("true") => options.extend(["prefetch=off".into(), "readahead=0".into()]),
        None | Some("false") => {}
        Some(other) => return Err(refused("directMode", other, "write \"true\" or \"false\"")),
    }
    if let Some(limit) = limit {
        let number = |text: &str| text.parse::<u16>().ok().filter(|number| *number > 0);
        let parts = limit.strip_suffix('g').and_then(|rest| rest.split_once('c'));
        let parsed = parts.and_then(|(cores, gib)| number(cores).zip(number(gib)));
        let (cores, gib) = parsed.ok_or_else(|| refused("resourceLimit", limit, "write cores and GiB, as in 4c8g"))?;
        // The other half is left for the kernel's caches and the process itself.
        options.extend([format!("threads={}", cores.min(16)), format!("memory={}MiB", u32::from(gib) * 512)]);
    }
    Ok(options)
}

fn nas(all: &Attributes) -> Result<Translated> {
    let server = all.get("server").unwrap_or_default();
    for (name, good, cure) in [
        ("mountProtocol", &["nfs", "efc", "alinas", "cpfs-nfs"][..], "mount it over NFS"),
        ("mountType", &["", "nfs"], "remove it to mount the directory without a loop device; EFC limits its size"),
    ] {
        if let Some(value) = all.get(name).filter(|value| !good.contains(value)) {
            return Err(refused(name, value, cure));
        }
    }
    let texts = all.get("options").into_iter().map(Into::into).chain(all.get("vers").map(|v| format!("vers={v}")));
    let options = texts.collect();
    // A StorageClass may list several servers. Volumes are created on the first.
    let (host, path) = match server.split(',').next().unwrap_or(server).split_once(":/") {
        Some((host, path)) => (host, path),
        None => (server, all.get("path").unwrap_or_default()),
    };
    Ok(Translated { source: format!("nfs://{host}/{}", path.trim_matches('/')), options, key: None, role: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translate(pairs: &[(&str, &str)]) -> Result<Option<Translated>> {
        translated(&pairs.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect())
    }

    #[test]
    fn alibaba_volumes_are_translated() {
        for (pairs, source, options) in [
            (
                &[
                    ("bucket", "b"),
                    ("url", " oss-cn-hangzhou.aliyuncs.com "),
                    ("path", "/a/b/"),
                    ("otherOpts", "-o umask=022 -o max_stat_cache_size=0,allow_other"),
                    ("fuseType", "ossfs2"),
                ][..],
                "oss://b/a/b",
                &["endpoint=oss-cn-hangzhou.aliyuncs.com", "umask=022", "allow_other"][..],
            ),
            (
                &[("BUCKET", "b"), ("URL", "http://h"), ("authtype", "sts"), ("ramRole", "r"), ("directMode", "false")],
                "oss://b/",
                &["endpoint=http://h", "secret=role:r", "snapshot=auto"],
            ),
            (
                &[("server", "x.nas.aliyuncs.com"), ("path", "/csi"), ("vers", "3"), ("options", "nolock,tcp,ro")],
                "nfs://x.nas.aliyuncs.com/csi",
                &["nolock,tcp,ro", "vers=3"],
            ),
            (&[("server", "x:/a/,y:/b"), ("volumeAs", "subpath"), ("mountProtocol", "efc")], "nfs://x/a", &[]),
        ] {
            let found = translate(pairs).expect("valid attributes").expect("an Alibaba volume");
            assert_eq!(
                (found.source.as_str(), found.options),
                (source, options.iter().map(|o| o.to_string()).collect())
            );
        }
        assert!(translate(&[("source", "s3://b")]).expect("valid attributes").is_none());
    }

    #[test]
    fn unsupported_settings_are_rejected_with_advice() {
        let bucket = [("bucket", "b"), ("url", "u")];
        for (pairs, word) in [
            ([&bucket[..], &[("authType", "csi-secret-store")]].concat(), "Secret"),
            ([&bucket[..], &[("authType", "rrsa")]].concat(), "roleName"),
            ([&bucket[..], &[("containerNetworkFileSystem", "x")]].concat(), "containernetworkfilesystem"),
            ([&bucket[..], &[("secretRef", "keys")]].concat(), "nodePublishSecretRef"),
            (vec![("bucket", "b")], "`url`"),
            (vec![("server", "h"), ("mountType", "losetup")], "losetup"),
            (vec![("server", "h"), ("mountProtocol", "cpfs")], "NFS"),
        ] {
            let e = translate(&pairs).expect_err(word);
            assert!(e.is(Kind::Invalid) && e.message().contains(word), "{e}");
        }
    }
}
