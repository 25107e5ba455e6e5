//! Paths from the network, checked so that none can leave its dataset.

use efc_common::access::may_climb;
use efc_common::{Error, Kind, Result};

/// The names from the top of a dataset, or of one of its sources, to a file.
pub(crate) type Names = [String];

/// Returns whether a client may see and use a name.
///
/// Names that start with `.efc` are EFC's own, and those with `%efc-` stand for keys such as `..`.
/// Some stores and proxies also find `..` behind backslashes or further percent-encoding.
pub(crate) fn is_public(name: &str) -> bool {
    let is_own =
        name.as_bytes().get(..4).is_some_and(|start| start.eq_ignore_ascii_case(b".efc")) || name.contains("%efc-");
    !is_own && !matches!(name, "" | "." | "..") && !name.contains('\0') && !may_climb(name.as_bytes())
}

/// Splits a decoded path, which has no leading slash. It may be empty, or end in one slash.
///
/// # Errors
/// Returns [`Kind::Invalid`] or [`Kind::NameTooLong`] if a file system has no such path.
pub(crate) fn parse(path: &str) -> Result<Vec<String>> {
    if path.len() >= libc::PATH_MAX as usize {
        return Err(Error::new(Kind::NameTooLong, "the path is too long"));
    }
    let check = |name: &str| match is_public(name) {
        true => Ok(name.to_string()),
        false => Err(Error::new(
            Kind::Invalid,
            "a path cannot have `//`, `.`, `..`, `%efc-` or a name that starts with `.efc`",
        )),
    };
    path.split_terminator('/').map(check).collect()
}

/// Returns `path` with further names.
pub(crate) fn join(path: &Names, more: &[&str]) -> Vec<String> {
    path.iter().cloned().chain(more.iter().map(ToString::to_string)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_names_pass() {
        for good in ["", "a", "a/b c/", "...", "..a/%41", ".hidden/a\\b"] {
            assert_eq!(parse(good).expect(good).join("/"), good.trim_end_matches('/'));
        }
        let climbing = ["..", "a/../b", "./a", "/a", "a//b", "/", "%2e%2e/a", "a/..\\b", "%252e%252e", "%efc-dotdot"];
        for bad in climbing.into_iter().chain([".efc-index/x", "a/.EFC-removed-1", "a\0"]) {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
