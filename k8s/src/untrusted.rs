//! The rules for a volume whose author is no administrator (decision 0063).
//!
//! Anyone who can create pods can declare an inline volume, and anyone who can create a Fluid
//! Dataset chooses its sources. Both are mounted by root on the node, with the node's certificate.
//! Such a volume therefore gets none of the node's files, programs or roles, and shares cached data
//! only within its namespace.

use efc_backend::object::signing_keys_from_env;
use efc_common::source::{self, CACHE_SCOPE, SecretRef, SourceKind, SourceSpec, StaticKeys, dataset_of, kind_of};
use efc_common::{Error, Kind, Result};
use std::collections::BTreeMap;
use std::path::{Component, Path};
use std::time::Duration;

const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

/// The options that name files on the node, or the masters, which decide what the node mounts.
/// Others let the kernel parse what the author has chosen, or open another team's cache.
const PRIVILEGED_OPTIONS: [&str; 11] = [
    "index",
    "erofs",
    "passwd_file",
    "ca_file",
    "data_dir",
    "cache_dir",
    "staging",
    "sidecar",
    "master",
    "pki",
    CACHE_SCOPE,
];

/// Returns what the author of a volume may not have, or `None` if all of it is allowed. A volume
/// that is served `in_own_pod` has that pod's identity.
pub(crate) fn forbidden_part<'a>(
    source: &str,
    options: impl IntoIterator<Item = (&'a str, &'a str)>,
    in_own_pod: bool,
) -> Option<String> {
    if dataset_of(source).is_none() && kind_of(source).is_none_or(|kind| kind.is_local()) {
        return Some("a source on the node (file://, fluid://) or of an unknown kind".into());
    }
    for (name, value) in options {
        let is_own_secret = || match value.parse() {
            Ok(SecretRef::Anonymous | SecretRef::Env) => true,
            Ok(SecretRef::Role(_) | SecretRef::Oidc) => in_own_pod,
            _ => false,
        };
        if PRIVILEGED_OPTIONS.contains(&name) || name == "secret" && !is_own_secret() {
            return Some(format!("option `{name}`"));
        }
    }
    None
}

/// A source that every pod may mount without a key, with all that is below it. Such a store knows
/// only the node's address, and so cannot tell one team from another.
#[derive(Debug, Clone)]
pub(crate) struct OpenSource(SourceSpec);

impl OpenSource {
    /// Parses `URL`, or `URL endpoint=URL`.
    pub(crate) fn parse(text: &str) -> Result<OpenSource> {
        let (url, endpoint) = text.trim().split_once(" endpoint=").map_or((text.trim(), None), |(a, b)| (a, Some(b)));
        place(url, endpoint.map(|endpoint| ("endpoint", endpoint))).map(OpenSource)
    }

    pub(crate) fn admits<'a>(&self, source: &str, options: impl IntoIterator<Item = (&'a str, &'a str)>) -> bool {
        let Ok(wanted) = place(source, options) else { return false };
        let OpenSource(open) = self;
        let below = Path::new(&wanted.path).strip_prefix(&open.path);
        (wanted.kind, &wanted.endpoint, &wanted.bucket) == (open.kind, &open.endpoint, &open.bucket)
            && below.is_ok_and(|below| below.components().all(|name| matches!(name, Component::Normal(_))))
    }
}

/// Returns where a source is, by its URL and the options that choose its server.
fn place<'a>(url: &str, options: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<SourceSpec> {
    let chosen = options.into_iter().filter(|(name, _)| ["endpoint", "account", "nfs_port"].contains(name));
    let mut options = BTreeMap::from_iter(chosen.map(|(name, value)| (name.to_string(), value.to_string())));
    // A bucket's name is the same in all regions.
    if kind_of(url).is_some_and(SourceKind::is_like_s3) {
        options.insert("region".into(), "us-east-1".into());
    }
    SourceSpec::parse(url, options, SecretRef::Anonymous)
}

/// Returns whether a store at an endpoint of the author's choice serves a key that nobody has
/// issued. Such a store knows only the node's address, whatever key the volume brings.
///
/// # Errors
/// Fails if the store does not answer.
pub(crate) async fn takes_any_key<'a>(
    url: &str,
    options: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Result<bool> {
    let is_of_source = |name: &str| source::OPTIONS.iter().any(|option| option.name == name) && name != "secret";
    let chosen = options.into_iter().filter(|(name, _)| is_of_source(name));
    let options = BTreeMap::from_iter(chosen.map(|(name, value)| (name.to_string(), value.to_string())));
    if !options.contains_key("endpoint") {
        return Ok(false);
    }
    let spec = SourceSpec::parse(url, options, SecretRef::Keys)?;
    // Azure's keys are in Base64.
    let keys = StaticKeys::parse("efcprobe:bm9ib2R5IGhhcyB0aGlzIGtleQ==");
    let ask = async { efc_backend::connect(&spec, keys.as_ref()).await?.root().await };
    let late = |_| Error::new(Kind::Unavailable, "the store does not answer").with("source", url);
    match tokio::time::timeout(PROBE_TIMEOUT, ask).await.map_err(late)? {
        Ok(_) => Ok(true),
        Err(e) if matches!(e.kind(), Kind::Unavailable | Kind::Timeout) => Err(e),
        Err(_) => Ok(false),
    }
}

/// Returns the keys for a volume that brings none. Its author chooses the server, so these are only
/// keys that an administrator has put into this process's environment, and that no server learns.
pub(crate) fn lent_keys(kind: SourceKind) -> Option<StaticKeys> {
    signing_keys_from_env(kind)
}

/// Returns the [`CACHE_SCOPE`] for the volumes of a namespace. Whoever can create pods there can
/// read all its Secrets anyway.
pub(crate) fn cache_scope(namespace: &str) -> String {
    format!("namespace/{namespace}")
}

#[cfg(test)]
mod tests {
    use super::OpenSource;

    #[test]
    fn a_listed_source_opens_only_what_is_below_it() {
        let admits = |open: &str, source, options: &[(&str, &str)]| {
            OpenSource::parse(open).unwrap().admits(source, options.iter().copied())
        };
        for source in ["nfs://nas/public", "nfs://nas:2049/public/a/", "nfs://nas:/public/a"] {
            assert!(admits("nfs://nas/public/", source, &[("ro", "")]), "{source}");
        }
        for source in ["nfs://nas/", "nfs://nas/public-not", "nfs://nas/public/../team", "nfs://other/public"] {
            assert!(!admits("nfs://nas/public", source, &[]), "{source}");
        }
        let elsewhere = [("endpoint", "http://127.0.0.1:9000")];
        assert!(admits("s3://b", "s3://b/x", &[("region", "eu-west-1")]) && !admits("s3://b", "s3://b", &elsewhere));
        assert!(admits("s3://b endpoint=http://127.0.0.1:9000", "s3://b/x", &elsewhere));
    }
}
