//! What the parsers of volume attributes and StorageClass parameters have in common.

use efc_common::{Error, Kind};

/// The prefixes of the attributes that Kubernetes adds itself.
pub(crate) const KUBERNETES_PREFIXES: [&str; 2] = ["csi.storage.k8s.io/", "storage.kubernetes.io/"];

/// Returns the error for a `name` that is not in `known`, with a suggestion.
pub(crate) fn unknown(section: &str, name: &str, known: &[&str]) -> Error {
    let meant = known.iter().find(|k| k.eq_ignore_ascii_case(name));
    let cure =
        meant.map_or_else(|| format!("valid names are {}", known.join(", ")), |k| format!("did you mean `{k}`?"));
    Error::new(Kind::Invalid, format!("{section}: `{name}` is unknown; {cure}"))
}
