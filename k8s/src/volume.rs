//! Turns the attributes of a PersistentVolume or an inline volume into a source and mount options.

use crate::alibaba::{Translated, translated};
use crate::attributes::{ATTRIBUTES, flag, mount_options_in};
use crate::identity::CloudRole;
use crate::untrusted::{self, OpenSource};
use efc_common::snapshot::AUTO;
use efc_common::source::{CACHE_SCOPE, SecretRef, SourceSpec, StaticKeys, dataset_of, kind_of, snapshot_of};
use efc_common::{Error, Kind, Result, passwd};
use efc_proto::csi::VolumeCapability;
use efc_proto::csi::volume_capability::access_mode::Mode;
use efc_proto::csi::volume_capability::{AccessType, MountVolume};
use efc_source::options;
use std::collections::HashMap;

/// The options that decide whether a mount is writable. The last one wins.
const ACCESS_OPTIONS: [&str; 3] = ["ro", "rw", "writable"];
/// The accepted field names in a Secret, as [key id, key secret, optional session token].
const KEY_NAMES: [[&str; 3]; 5] = [
    ["akId", "akSecret", "securityToken"],
    ["AccessKeyId", "AccessKeySecret", "SecurityToken"],
    ["access-key-id", "access-key-secret", "session-token"],
    ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"],
    ["key_id", "access_key", "session_token"],
];

/// Returns the options needed to resolve `source`. The `masters` option is only added for a
/// dataset.
pub(crate) fn mount_options(source: &str, options: &[String], masters: &str) -> Vec<String> {
    let masters = dataset_of(source).map(|_| masters.to_string());
    options.iter().cloned().chain(masters).collect()
}

/// Describes how to mount a volume.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct VolumeSpec {
    /// The `SOURCE` argument for `efc mount`.
    pub(crate) source: String,
    /// The mount options. Later ones override earlier ones.
    pub(crate) options: Vec<String>,
    /// An access key from the attributes, in the `passwd_file` format.
    pub(crate) key: Option<String>,
    /// The role that the pod's service account assumes.
    pub(crate) role: Option<CloudRole>,
    /// Whether a sidecar container in the pod serves the mount.
    pub(crate) by_sidecar: bool,
}

/// Returns the file system settings of a capability.
///
/// # Errors
/// Returns [`Kind::Invalid`] if it requests a block device.
pub(crate) fn mount_of(capability: &VolumeCapability) -> Result<&MountVolume> {
    match &capability.access_type {
        Some(AccessType::Mount(mount)) => Ok(mount),
        _ => Err(Error::new(Kind::Invalid, "EFC only provides file systems; remove volumeMode: Block")),
    }
}

/// Parses attributes that are in EFC's own format rather than Alibaba's.
fn parse_native(attributes: &HashMap<String, String>) -> Result<Translated> {
    let options = mount_options_in("volumeAttributes", attributes, ATTRIBUTES)?;
    let source = attributes.get("source").filter(|s| !s.is_empty()).ok_or_else(|| {
        let text = "volumeAttributes has no `source`: set it to a URL such as s3://bucket/path or nfs://server/export";
        Error::new(Kind::Invalid, text)
    })?;
    let role = CloudRole::of(|name| attributes.get(name).map(String::as_str).filter(|v| !v.is_empty()));
    Ok(Translated { source: source.clone(), options, key: None, role })
}

impl VolumeSpec {
    /// Combines a volume's attributes with the access mode and mount flags in `capability`.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] with the name of the invalid attribute.
    pub(crate) fn new(attributes: &HashMap<String, String>, capability: &VolumeCapability) -> Result<VolumeSpec> {
        let Translated { source, options: mut all, key, role } = match translated(attributes)? {
            Some(theirs) => theirs,
            None => parse_native(attributes)?,
        };
        let mount = mount_of(capability)?;
        all.extend(mount.mount_flags.iter().cloned());
        let has_any =
            |all: &[String], names: &[&str]| options::split(all).iter().any(|(n, _)| names.contains(&n.as_str()));
        let mode = capability.access_mode.unwrap_or_default().mode();
        let has_snapshot = snapshot_of(&source).is_some() || has_any(&all, &["snapshot"]);
        if has_snapshot || matches!(mode, Mode::MultiNodeReaderOnly | Mode::SingleNodeReaderOnly) {
            all.push("ro".into());
        } else if !has_any(&all, &ACCESS_OPTIONS) {
            all.push("rw".into());
        }
        if !mount.volume_mount_group.is_empty() && !has_any(&all, &["gid", "fs_group"]) {
            all.push(format!("fs_group={}", mount.volume_mount_group));
        }
        let by_sidecar = flag(attributes, "sidecar")?;
        let subpath = attributes.get("subpath");
        if by_sidecar && subpath.is_some() {
            let text = "a sidecar volume cannot have a `subpath`; append the directory to `source` instead";
            return Err(Error::new(Kind::Invalid, text));
        }
        // With the `subpath` option, the volume becomes a bind mount of a mount that the node's
        // pods share. A sidecar's mount is private to its pod, so it must not have the option.
        if !by_sidecar {
            all.push(format!("subpath={}", options::escaped(subpath.map_or("/", String::as_str))));
        }
        Ok(VolumeSpec { source, options: all, key, role, by_sidecar })
    }

    /// Checks the restrictions on an inline volume, which is declared in the pod itself.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`] with the name of the forbidden source or option.
    pub(crate) fn check_inline(&self) -> Result<()> {
        let options = options::split(&self.options);
        let options = options.iter().map(|(name, value)| (name.as_str(), value.as_deref().unwrap_or_default()));
        let Some(what) = untrusted::forbidden_part(&self.source, options, self.by_sidecar) else { return Ok(()) };
        let text = format!("{what} is not allowed in an inline volume; use a PersistentVolume");
        Err(Error::new(Kind::PermissionDenied, text))
    }

    /// Checks that an inline volume's store knows it by its key, or is among those that are `open`.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`] if it would reach its store only as the node.
    pub(crate) async fn check_identified(&self, has_key: bool, open: &[OpenSource]) -> Result<()> {
        let options = options::split(&self.options);
        let options = || options.iter().map(|(name, value)| (name.as_str(), value.as_deref().unwrap_or_default()));
        if self.dataset().is_some() || self.by_sidecar || open.iter().any(|open| open.admits(&self.source, options())) {
            return Ok(());
        }
        let problem = match has_key && self.takes_key() {
            true if !untrusted::takes_any_key(&self.source, options()).await? => return Ok(()),
            true => ", whose store checks no keys; ",
            false if self.takes_key() => " without a key; name a Secret with a key in its nodePublishSecretRef, ",
            false => " without a key; ",
        };
        let cure = "use a PersistentVolume, or have an administrator add it to the chart's `inlineSources`";
        Err(Error::new(
            Kind::PermissionDenied,
            format!("an inline volume may not mount {}{problem}{cure}", self.source),
        ))
    }

    /// Keeps the cached data of an inline volume to its `namespace`. A dataset needs no scope,
    /// because RBAC grants it.
    pub(crate) fn confine_cache(&mut self, namespace: &str) {
        if self.dataset().is_none() {
            self.options.push(format!("{CACHE_SCOPE}={}", options::escaped(&untrusted::cache_scope(namespace))));
        }
    }

    /// Keeps the node's identity from the mount of an inline volume, whose author chooses the
    /// server. The mount then has the key that the driver gives it, or none.
    ///
    /// An administrator has chosen the servers of a dataset, and a sidecar runs inside the pod.
    pub(crate) fn withhold_node_identity(&mut self) {
        let Some(kind) = kind_of(&self.source).filter(|kind| kind.takes_keys() && !self.by_sidecar) else { return };
        if !options::split(&self.options).contains(&("secret".into(), Some(SecretRef::Anonymous.to_string()))) {
            let lent = || untrusted::lent_keys(kind).map(|keys| passwd::line_for(&keys.id, keys.secret.expose(), ""));
            self.key = self.key.take().or_else(lent);
        }
        self.options.push(format!("secret={}", SecretRef::Anonymous));
    }

    /// Returns the name of the dataset, if the source is a dataset or a part of one.
    pub(crate) fn dataset(&self) -> Option<&str> {
        dataset_of(&self.source).map(|(name, _)| name)
    }

    /// Returns whether the source may need an access key.
    pub(crate) fn takes_key(&self) -> bool {
        self.dataset().is_some() || kind_of(&self.source).is_some_and(|kind| kind.takes_keys())
    }

    /// Returns whether the mount may write to its source. Even a read-only one stores its trace, or
    /// its first snapshot.
    pub(crate) fn is_writable(&self) -> bool {
        let names = Vec::from_iter(options::split(&self.options).into_iter().map(|(name, _)| name));
        names.iter().rfind(|name| ACCESS_OPTIONS.contains(&name.as_str())).is_some_and(|name| name != "ro")
            || names.iter().any(|name| name == "record")
            || snapshot_of(&self.source) == Some(AUTO)
            || options::split(&self.options).contains(&("snapshot".into(), Some(AUTO.into())))
    }

    /// Adds an option unless the volume has one of this name.
    pub(crate) fn default_option(&mut self, name: &str, value: &str) {
        if !options::split(&self.options).iter().any(|(n, _)| n == name) {
            self.options.push(format!("{name}={}", options::escaped(value)));
        }
    }
}

/// Extracts the access key from a Secret, in the `passwd_file` format. Returns `None` if the Secret
/// is empty.
///
/// # Errors
/// Returns [`Kind::Invalid`] if the Secret has no recognized key.
pub(crate) fn key_in(secrets: &HashMap<String, String>) -> Result<Option<String>> {
    if secrets.is_empty() {
        return Ok(None);
    }
    let value = |name: &str| secrets.get(name).map(|v| v.trim()).filter(|v| !v.is_empty());
    let key = KEY_NAMES.iter().find_map(|[id, secret, token]| {
        Some(passwd::line_for(value(id)?, value(secret)?, value(token).unwrap_or_default()))
    });
    key.map(Some).ok_or_else(|| {
        let names = KEY_NAMES.map(|[id, secret, _]| format!("{id} and {secret}")).join(", or ");
        Error::new(Kind::Invalid, format!("the secret has no access key: it needs {names}"))
    })
}

/// Configures `spec` to use the access key from a Secret, if there is one.
pub(crate) fn with_key(spec: SourceSpec, key: Option<&str>) -> (SourceSpec, Option<StaticKeys>) {
    match key {
        // A malformed key must fail, and not fall back to the identity of this process.
        Some(key) => (SourceSpec { secret: SecretRef::Keys, ..spec }, StaticKeys::parse(key)),
        None => (spec, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_proto::csi::volume_capability::AccessMode;

    fn texts(pairs: &[(&str, &str)]) -> HashMap<String, String> {
        pairs.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect()
    }

    fn used(mode: Mode, flags: &[&str], group: &str) -> VolumeCapability {
        let mount_flags = flags.iter().map(ToString::to_string).collect();
        let mount = MountVolume { fs_type: String::new(), mount_flags, volume_mount_group: group.into() };
        VolumeCapability {
            access_type: Some(AccessType::Mount(mount)),
            access_mode: Some(AccessMode { mode: mode.into() }),
        }
    }

    #[test]
    fn recording_a_trace_counts_as_writing() {
        for (name, value, writes) in [("replay", "t", false), ("record", "t", true), ("options", "record=t", true)] {
            let attributes = texts(&[("source", "dataset://d"), (name, value)]);
            let volume = VolumeSpec::new(&attributes, &used(Mode::MultiNodeReaderOnly, &[], "")).expect("a volume");
            assert!(volume.options.iter().any(|option| option.ends_with("=t")));
            assert_eq!(volume.is_writable(), writes, "{name}");
        }
    }

    #[test]
    fn attributes_and_access_become_options() {
        let attributes = texts(&[
            ("source", "s3://b/p"),
            ("options", "endpoint=http://h,umask=002"),
            ("subpath", "a,b"),
            ("csi.storage.k8s.io/pod.name", "p"),
        ]);
        let volume = |capability| VolumeSpec::new(&attributes, &capability).expect("a volume").options;
        let all = volume(used(Mode::MultiNodeMultiWriter, &["noatime,threads=4"], "7"));
        assert_eq!(all, ["endpoint=http://h,umask=002", "noatime,threads=4", "rw", "fs_group=7", "subpath=a\\,b"]);
        let all = volume(used(Mode::MultiNodeReaderOnly, &["rw", "gid=1"], "7"));
        assert_eq!(all, ["endpoint=http://h,umask=002", "rw", "gid=1", "ro", "subpath=a\\,b"]);
        let all = volume(used(Mode::SingleNodeWriter, &["ro"], ""));
        assert_eq!(all, ["endpoint=http://h,umask=002", "ro", "subpath=a\\,b"]);
    }

    #[test]
    fn errors_name_the_invalid_attribute() {
        let usual = used(Mode::MultiNodeMultiWriter, &[], "");
        for (attributes, capability, word) in [
            (texts(&[("sorce", "s3://b")]), usual.clone(), "`sorce`"),
            (texts(&[]), usual.clone(), "`source`"),
            (texts(&[("source", "s3://b")]), VolumeCapability::default(), "volumeMode"),
            (texts(&[("source", "s3://b"), ("sidecar", "yes")]), usual.clone(), "`yes`"),
            (texts(&[("source", "s3://b"), ("sidecar", "true"), ("subpath", "d")]), usual.clone(), "`subpath`"),
        ] {
            let e = VolumeSpec::new(&attributes, &capability).expect_err(word);
            assert!(e.is(Kind::Invalid) && e.message().contains(word), "{e}");
        }
        let e = key_in(&texts(&[("user", "a")])).expect_err("no key");
        assert!(e.is(Kind::Invalid) && e.message().contains("akId"), "{e}");
    }

    #[test]
    fn inline_volumes_cannot_refer_to_the_node() {
        let check = |source, options| {
            let volume = VolumeSpec::new(
                &texts(&[("source", source), ("options", options)]),
                &used(Mode::SingleNodeWriter, &[], ""),
            );
            volume.expect("a volume").check_inline()
        };
        for (source, options) in [
            ("file:///etc", ""),
            ("fluid:///var/lib/kubelet/pods/p/runtime.json", ""),
            ("s3://b", "passwd_file=/run/efc/keys/k"),
            ("s3://b", "secret=process:/bin/sh"),
            ("s3://b", "secret=dir:/etc"),
            ("s3://b", "secret=role:reader"),
            ("oss://b", "secret=oidc"),
            ("dataset://d", "rw,master=elsewhere:7480"),
            ("s3://b", "sidecar=/tmp/s"),
            ("dataset://d", "pki=/etc/efc/pki"),
        ] {
            assert!(check(source, options).is_err_and(|e| e.is(Kind::PermissionDenied)), "{source} {options}");
        }
        check("s3://b", "secret=anonymous,readahead=8MiB").expect("options that do not refer to the node");
    }

    #[test]
    fn keys_are_found_under_several_field_names() {
        let key = |pairs| key_in(&texts(pairs)).expect("a key");
        assert_eq!(key(&[]), None);
        assert_eq!(key(&[("akId", "a\n"), ("akSecret", " s")]).as_deref(), Some("a:s\n"));
        let temporary = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "s"), ("AWS_SESSION_TOKEN", "t")];
        assert_eq!(key(&temporary).as_deref(), Some(":a:s:t\n"));
    }

    #[test]
    fn a_malformed_key_does_not_select_the_identity_of_the_driver() {
        let spec = SourceSpec::parse("gs://b", Default::default(), SecretRef::Env).expect("a source");
        let (spec, keys) = with_key(spec, Some("::secret\n"));
        assert_eq!((spec.secret, keys), (SecretRef::Keys, None));
    }

    /// The author of a pod chooses the attributes of an inline volume, and with them its source and
    /// its mount options.
    #[test]
    fn fuzz_volumes_and_options() {
        let seeds = [
            "source s3://b/p\noptions rw,consistency=ttl=5,memory=1.5GiB,secret=env,endpoint=http://h:1\nrecord a\\,b",
            "source dataset://d@v1/a\nsubpath a/b\nwriteback true\nreadTimeout 5s\nroleArn arn:a",
            "bucket b\nurl oss-cn-a.aliyuncs.com\notherOpts -o uid=1,ro -oumask=022\nresourceLimit 4c8g",
            "server h:/e\noptions soft,timeo=5,nconnect=2\nvers 4.1",
            "source hf://datasets/o/m@refs%2Fpr/d",
        ];
        let capability = used(Mode::MultiNodeMultiWriter, &[], "5");
        efc_samples::fuzz(&seeds, |bytes| {
            let text = String::from_utf8_lossy(bytes);
            let attributes = texts(&Vec::from_iter(text.lines().filter_map(|line| line.split_once(' '))));
            let inline = VolumeSpec::new(&attributes, &capability).ok().filter(|spec| spec.check_inline().is_ok());
            let Some(mut inline) = inline else { return };
            inline.withhold_node_identity();
            let VolumeSpec { source, options, by_sidecar, .. } = inline;
            // The options are spelt out again on their way to the mount.
            let options = options::with_absolute_paths(&options).expect("options");
            let Ok(parsed) = options::MountOptions::parse(&options, (0, 0)) else { return };
            assert!(parsed.masters.is_empty() && parsed.staging.is_none() && parsed.index.is_none() && !parsed.erofs);
            assert!(parsed.secret.is_recordable() && !matches!(parsed.secret, SecretRef::Dir(_)));
            let spec = SourceSpec::parse(&source, parsed.source, parsed.secret);
            assert!(by_sidecar || !spec.is_ok_and(|spec| spec.needs_keys()));
        });
    }
}
