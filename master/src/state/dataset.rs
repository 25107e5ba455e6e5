//! Validates datasets. Callers must do this before proposing a new dataset, because the state
//! machine does not check it again.

use super::{Dataset, DatasetMount};
use efc_common::error::Context;
use efc_common::policy::Consistency;
use efc_common::source::{RATES, SourceSpec};
use efc_common::throttle::parse_rate;
use efc_common::{Error, Kind, Result};
use std::collections::BTreeSet;

const NAME_BYTES_MAX: usize = 63;
const MOUNTS_MAX: usize = 256;
const PATH_BYTES_MAX: usize = 4096;
const SOURCE_BYTES_MAX: usize = 64 << 10;
/// The maximum total size of a dataset's sources, which must fit into one log entry.
const SOURCES_BYTES_MAX: usize = 1 << 20;

fn invalid(message: String) -> Error {
    Error::new(Kind::Invalid, message)
}

/// Validates the fields that a client supplies.
///
/// # Errors
/// [`Kind::Invalid`], with a message that names the field and explains the fix.
pub(crate) fn check(d: &Dataset) -> Result<()> {
    check_name("dataset", &d.name)?;
    check_consistency(&d.consistency)?;
    if d.mounts.is_empty() || d.mounts.len() > MOUNTS_MAX {
        return Err(invalid(format!("dataset `{}` has {} mounts; give 1 to {MOUNTS_MAX}", d.name, d.mounts.len())));
    }
    let bytes: usize = d.mounts.iter().map(|m| m.source_json.len()).sum();
    if bytes > SOURCES_BYTES_MAX {
        return Err(invalid(format!(
            "dataset `{}` describes its sources in {bytes} bytes; the limit is {SOURCES_BYTES_MAX}",
            d.name
        )));
    }
    let mut paths = BTreeSet::new();
    for m in &d.mounts {
        check_path(&m.path)?;
        if !paths.insert(m.path.as_str()) {
            return Err(invalid(format!("two mounts have the path `{}`", m.path)));
        }
        check_source(&m.source_json).map_err(|e| e.with("mount", &m.path))?;
    }
    Ok(())
}

/// Validates the next revision of a dataset. Its mounts must be able to follow without moving to
/// other files.
///
/// # Errors
/// [`Kind::Invalid`] if it has other sources than `old`, or like [`check`].
pub(crate) fn check_change(old: &Dataset, new: &Dataset) -> Result<()> {
    check(new)?;
    let is_same = |(old, new): (&DatasetMount, &DatasetMount)| {
        let specs = [old, new].map(|mount| SourceSpec::from_record(&mount.source_json));
        old.path == new.path && matches!(specs, [Ok(old), Ok(new)] if old.is_same_but_for_access(&new))
    };
    if old.mounts.len() == new.mounts.len() && old.mounts.iter().zip(&new.mounts).all(is_same) {
        return Ok(());
    }
    Err(invalid(format!(
        "of a dataset's sources, only the credentials, {} can change; create another dataset for anything else",
        RATES.join(" and ")
    )))
}

/// Checks that `name` is a DNS label, so that it can also name a host, a PVC or a directory.
pub(crate) fn check_name(what: &str, name: &str) -> Result<()> {
    let inner = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    let bytes = name.as_bytes();
    let good = (1..=NAME_BYTES_MAX).contains(&bytes.len())
        && bytes.iter().all(|b| inner(*b))
        && !name.starts_with('-')
        && !name.ends_with('-');
    match good {
        true => Ok(()),
        false => Err(invalid(format!(
            "{what} name `{name}` must be 1 to {NAME_BYTES_MAX} characters from a-z, 0-9 and -, not beginning \
             or ending with -"
        ))),
    }
}

fn check_consistency(text: &str) -> Result<()> {
    text.parse::<Consistency>().map(drop)
}

/// Checks that `path` is absolute, and has only one spelling.
pub(crate) fn check_path(path: &str) -> Result<()> {
    let parts_good = |rest: &str| {
        rest.split('/').all(|p| !p.is_empty() && p != "." && p != ".." && p.len() <= 255 && !p.contains('\0'))
    };
    let good = path.len() <= PATH_BYTES_MAX && (path == "/" || path.strip_prefix('/').is_some_and(parts_good));
    match good {
        true => Ok(()),
        false => Err(invalid(format!(
            "the path `{path}` must be `/` or absolute, without empty, `.` or `..` parts and without a trailing /"
        ))),
    }
}

/// Checks the source of a dataset or a pin.
pub(crate) fn check_source(json: &str) -> Result<()> {
    if json.len() > SOURCE_BYTES_MAX {
        return Err(invalid(format!("the source is {} bytes long; the limit is {SOURCE_BYTES_MAX}", json.len())));
    }
    let spec = SourceSpec::from_record(json)?;
    spec.prefetch_bytes()?;
    for name in RATES {
        spec.option(name).map(parse_rate).transpose().context(format!("option {name}"))?;
    }
    spec.check_canonical()
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_common::source::SecretRef;
    use std::collections::BTreeMap;

    fn source(url: &str, secret: SecretRef) -> String {
        let mut options = BTreeMap::new();
        if url.starts_with("oss") {
            options.insert("region".to_string(), "cn-hangzhou".to_string());
        }
        serde_json::to_string(&SourceSpec::parse(url, options, secret).expect("url")).expect("json")
    }

    fn dataset(name: &str, consistency: &str, mounts: &[(&str, String)]) -> Dataset {
        Dataset {
            name: name.into(),
            id: 0,
            mounts: mounts
                .iter()
                .map(|(p, s)| DatasetMount { path: (*p).into(), source_json: s.clone(), read_only: true })
                .collect(),
            consistency: consistency.into(),
            cache_ttl_seconds: 0,
            cache_pin: false,
            created_ms: 0,
            revision: 0,
        }
    }

    #[test]
    fn valid_datasets_are_accepted() {
        for url in ["s3://b/x/y", "s3://b", "oss://b/p", "nfs://nas/export", "nfs://[::1]:12049/e", "file:///data"] {
            let d = dataset(
                "a-1",
                "ttl=30",
                &[("/", source(url, SecretRef::Env)), ("/sub/x", source(url, SecretRef::Env))],
            );
            check(&d).unwrap_or_else(|e| panic!("{url}: {e}"));
        }
    }

    #[test]
    fn validation_errors_name_the_field() {
        let s = || source("s3://b", SecretRef::Anonymous);
        for name in ["", "-a", "a-", "A", "a_b", "a.b", &"x".repeat(64)] {
            assert!(
                check(&dataset(name, "immutable", &[("/", s())])).is_err_and(|e| e.message().contains("name")),
                "{name}"
            );
        }
        for c in ["", "strict=", "ttl=", "ttl=-1"] {
            assert!(check(&dataset("a", c, &[("/", s())])).is_err_and(|e| e.message().contains("consistency")), "{c}");
        }
        for p in ["", "x", "/x/", "//", "/a//b", "/..", "/a/./b", "/a\0"] {
            assert!(check(&dataset("a", "immutable", &[(p, s())])).is_err_and(|e| e.message().contains("path")), "{p}");
        }
        assert!(check(&dataset("a", "immutable", &[])).is_err());
        assert!(
            check(&dataset("a", "immutable", &[("/", s()), ("/", s())])).is_err_and(|e| e.message().contains("two"))
        );
        for secret in [SecretRef::Keys, SecretRef::Process("/bin/sh".into()), "files:/a:/b".parse().expect("files")] {
            let local = dataset("a", "immutable", &[("/", source("s3://b", secret))]);
            assert!(check(&local).is_err_and(|e| e.message().contains("cannot hold")));
        }
        assert!(check(&dataset("a", "immutable", &[("/", "{}".into())])).is_err());
        let odd = s().replace("\"b\"", "\"b/c\"");
        assert!(check(&dataset("a", "immutable", &[("/", odd)])).is_err());
    }
}
