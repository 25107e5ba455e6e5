//! Paths from the network, checked so that none can leave its dataset.

use efc_backend::names::{self, Segment};
use efc_common::access::may_climb;
use efc_common::own_names::is_own_name;
use efc_common::{Error, Kind, Result};

/// The names from the top of a dataset, or of one of its sources, to a file.
pub(crate) type Names = [String];

/// Returns whether a client may see and use a name.
///
/// EFC's own names are hidden, and a name with `%efc-` can stand for a key such as `..`.
/// Some stores and proxies also find `..` behind backslashes or further percent-encoding.
pub(crate) fn is_public(name: &str) -> bool {
    // A NAS may ignore case, and a proxy may find a slash in a backslash or in `%2f`.
    let first = name.split(['\\', '%']).next().unwrap_or(name).to_ascii_lowercase();
    let is_harmless = |Segment { bytes, .. }| bytes != b"." && !bytes.contains(&0) && !may_climb(&bytes);
    !is_own_name(first.as_bytes()) && names::decode(name.as_bytes()).is_some_and(is_harmless)
}

/// Returns the error for a listing that has met a name which is not public.
pub(crate) fn unlistable(path: &str) -> Error {
    let text = format!("a listing cannot show {path:?}; rename it through a mount, or list another prefix");
    Error::new(Kind::Invalid, text)
}

/// Returns the part of a key that a name stands for. That of an unusable one is not public.
pub(crate) fn segment_of(name: &str) -> String {
    let segment = names::decode(name.as_bytes()).and_then(|segment| String::from_utf8(segment.bytes).ok());
    segment.unwrap_or_else(|| format!("{name}\0"))
}

/// Like [`parse`], for an S3 key. Its names are those that a mount shows for it.
pub(crate) fn parse_key(key: &str) -> Result<Vec<String>> {
    let name = |segment: &str| String::from_utf8_lossy(&names::encode(segment.as_bytes(), false)).into_owned();
    parse(&Vec::from_iter(key.split_terminator('/').map(name)).join("/"))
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
            "a path cannot have `//`, `.`, `..` or one of EFC's own names, such as `.efc-index`",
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
        for good in ["", "a", "a/b c/", "...", ".efcrc", "..a/%41", ".hidden/a\\b"] {
            assert_eq!(parse(good).expect(good).join("/"), good.trim_end_matches('/'));
        }
        let climbing = ["..", "a/../b", "./a", "/a", "a//b", "/", "%2e%2e/a", "a/..\\b", "%252e%252e", "%efc-dotdot"];
        for bad in climbing.into_iter().chain([".efc-index/x", ".efc%2fx", "a/.EFC-removed-1", "a\0"]) {
            assert!(parse(bad).is_err(), "{bad}");
        }
        assert_eq!(parse_key("a//%efc-dot/").expect("a key"), ["a", "%efc-empty", "%efc-lit-dot"]);
        assert!(["a/../b", "./a", "a\0", "/.efc/x"].iter().all(|bad| parse_key(bad).is_err()));
    }
}
