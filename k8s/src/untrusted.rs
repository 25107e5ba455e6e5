//! The rules for a volume whose author is no administrator (decision 0063).
//!
//! Anyone who can create pods can declare an inline volume, and anyone who can create a Fluid
//! Dataset chooses its sources. Both are mounted by root on the node, with the node's certificate.
//! Such a volume therefore gets none of the node's files, programs or roles, and shares cached data
//! only within its namespace.

use efc_backend::object::signing_keys_from_env;
use efc_common::source::{CACHE_SCOPE, SecretRef, SourceKind, StaticKeys, dataset_of, kind_of};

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
