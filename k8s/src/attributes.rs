//! The names of volume attributes and StorageClass parameters, and what their parsers share.
//!
//! Every mount option is also an attribute and a parameter, spelt in camel case.

use crate::identity::{PROVIDER, ROLE};
use efc_common::spelling::{camel_case, did_you_mean};
use efc_common::{Error, Kind, Result};
use efc_source::options;
use std::collections::HashMap;

/// The name of an attribute or a parameter, and its help as Markdown.
pub type Setting = (&'static str, &'static str);

const SOURCE: Setting = ("source", "An `s3://`, `oss://`, `nfs://`, `dataset://` or other URL, as for `efc mount`.");
const OPTIONS: Setting = ("options", "Comma-separated mount options, which may also go in `mountOptions`.");
const ROLE_ARN: Setting = (ROLE, "A cloud role that the pod's service account assumes, instead of a Secret.");
const PROVIDER_ARN: Setting =
    (PROVIDER, "The cluster's OIDC provider on Alibaba Cloud, if the chart does not name it.");

/// The `volumeAttributes` that are not mount options.
pub const ATTRIBUTES: &[Setting] = &[
    SOURCE,
    OPTIONS,
    ("subpath", "An existing directory of the source (default `/`)."),
    ("sidecar", "With `\"true\"`, a container in the pod serves the volume."),
    ("profile", "A note in which the controller explains the options that it chose. It has no effect."),
    ROLE_ARN,
    PROVIDER_ARN,
];

/// The `parameters` of a StorageClass that are not mount options.
pub const PARAMETERS: &[Setting] = &[
    SOURCE,
    OPTIONS,
    ("profile", "`training`, `serving` or `checkpoint`, from which the controller chooses options (default: none)."),
    (
        "pathPattern",
        "A claim's directory, which may contain `${pvc.namespace}`, `${pvc.name}` and `${pv.name}` (default \
         `${pv.name}`).",
    ),
    ("onDelete", "What happens to the directory of a deleted claim: `delete` (default), `keep` or `archive`."),
    ("mode", "The directory's mode in octal (default 0777)."),
    ("files", "The maximum number of files (default: no limit)."),
    ROLE_ARN,
    PROVIDER_ARN,
];

/// The prefixes of the attributes that Kubernetes adds itself.
const KUBERNETES_PREFIXES: [&str; 2] = ["csi.storage.k8s.io/", "storage.kubernetes.io/"];
/// The driver sets these mount options itself.
const RESERVED: [&str; 4] = ["subpath", "sidecar", "known_as", "label"];
/// The flags that a volume may have without naming them, so that leaving one out does not turn it
/// off.
const IMPLIED: [&str; 7] = ["ro", "rw", "writable", "acl", "async", "allow_other", "default_permissions"];

/// Returns the error for a `name` that is not in `known`, with a suggestion.
pub(crate) fn unknown(section: &str, name: &str, known: &[&str]) -> Error {
    let cure = did_you_mean(name, known, &format!("valid names are {}", known.join(", ")));
    Error::new(Kind::Invalid, format!("{section}: `{name}` is unknown; {cure}"))
}

/// Returns whether the attribute `name` is `"true"`.
///
/// # Errors
/// Returns [`Kind::Invalid`] for a value other than `"true"` and `"false"`.
pub(crate) fn flag(attributes: &HashMap<String, String>, name: &str) -> Result<bool> {
    match attributes.get(name).map(String::as_str) {
        Some("true") => Ok(true),
        None | Some("false") => Ok(false),
        Some(other) => Err(Error::new(Kind::Invalid, format!("{name}: `{other}` is neither \"true\" nor \"false\""))),
    }
}

/// Returns the mount options in `given`: its `options`, and then each one that it has by name.
///
/// # Errors
/// Returns [`Kind::Invalid`] for a name that is neither a mount option nor in `own`.
pub(crate) fn mount_options_in(section: &str, given: &HashMap<String, String>, own: &[Setting]) -> Result<Vec<String>> {
    let named = options::names().filter(|name| !RESERVED.contains(name));
    let named = Vec::from_iter(named.map(|option| (camel_case(option), option)));
    let own = Vec::from_iter(own.iter().map(|(name, _)| *name));
    let known = own.iter().copied().chain(named.iter().map(|(name, _)| name.as_str()));
    let mut ours = given.keys().filter(|name| !KUBERNETES_PREFIXES.iter().any(|prefix| name.starts_with(prefix)));
    if let Some(name) = ours.find(|name| !known.clone().any(|k| k == *name)) {
        let cure = did_you_mean(name, known, &format!("use a mount option in camel case, or {}", own.join(", ")));
        return Err(Error::new(Kind::Invalid, format!("{section}: `{name}` is unknown; {cure}")));
    }
    let mut all = Vec::from_iter(given.get("options").filter(|text| !text.is_empty()).cloned());
    for (name, option) in &named {
        let Some(value) = given.get(name) else { continue };
        if !options::OPTIONS.iter().any(|o| o.name == *option && o.value.is_empty()) {
            all.push(format!("{option}={}", options::escaped(value)));
        } else if flag(given, name)? {
            all.push(option.to_string());
        } else if IMPLIED.contains(option) {
            let text = format!("{section}: `{name}` can only be \"true\"; remove it, or set its opposite instead");
            return Err(Error::new(Kind::Invalid, text));
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options_of(pairs: &[(&str, &str)]) -> Result<Vec<String>> {
        let given = pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        mount_options_in("volumeAttributes", &given, ATTRIBUTES)
    }

    #[test]
    fn a_mount_option_is_an_attribute_in_camel_case() {
        let given = [
            ("options", "uid=1"),
            ("stagingSize", "1Gi"),
            ("writeback", "true"),
            ("erofs", "false"),
            ("sidecar", "true"),
            ("pathStyle", "false"),
            ("region", "a,passwd_file=/etc/shadow"),
        ];
        assert_eq!(
            options_of(&given).expect("options"),
            ["uid=1", "writeback", "staging_size=1Gi", "region=a\\,passwd_file=/etc/shadow", "path_style=false"]
        );
    }

    #[test]
    fn misspelt_and_ineffective_attributes_are_refused() {
        for (name, value, cure) in [
            ("staging_size", "1Gi", "did you mean `stagingSize`?"),
            ("subPath", "a", "did you mean `subpath`?"),
            ("sorce", "a", "did you mean `source`?"),
            ("knownAs", "/a", "use a mount option in camel case"),
            ("rw", "false", "can only be \"true\""),
            ("writeback", "yes", "neither"),
        ] {
            let error = options_of(&[(name, value)]).expect_err(name).to_string();
            assert!(error.contains(cure), "{error}");
        }
    }
}
