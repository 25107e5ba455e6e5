//! Access control for tenants.
//!
//! A tenant is a client whose certificate names the datasets that it may use. It may only access
//! the sources (directory trees in the backing storage) of those datasets.

use crate::id::{COMMIT_CHARS, SourceId};
use crate::source::{SourceKind, SourceSpec};
use crate::{Error, Kind, Result};
use std::borrow::Cow;

/// The sources that a tenant may use. The default value allows nothing.
#[derive(Debug, Clone, Default)]
pub struct Access {
    sources: Vec<AllowedSource>,
}

#[derive(Debug, Clone)]
struct AllowedSource {
    id: SourceId,
    spec: SourceSpec,
    write: bool,
}

impl Access {
    /// Allows access to one source of a dataset. `write` also allows changes.
    ///
    /// # Errors
    /// [`Kind::Corrupt`] if `source_json` is not a [`SourceSpec`].
    pub fn add(&mut self, source_json: &str, write: bool) -> Result<()> {
        let malformed = |e| Error::new(Kind::Corrupt, "cannot parse the source of a dataset").caused_by(e);
        let spec: SourceSpec = serde_json::from_str(source_json).map_err(malformed)?;
        self.sources.push(AllowedSource { id: spec.id(), spec, write });
        Ok(())
    }

    /// Returns the allowed source with the same store and path as `source`. The result carries the
    /// options of its dataset.
    ///
    /// A subdirectory of an allowed source does not match, because it could be a link that points
    /// outside the source.
    pub fn find(&self, source: &SourceSpec) -> Option<&SourceSpec> {
        let id = source.id();
        self.sources.iter().find(|s| s.id == id && s.spec.path == source.path).map(|s| &s.spec)
    }

    /// Returns whether an allowed source contains the given directory or is inside it. `names`
    /// holds the components of the directory's path in `store`. If `write` is set, only writable
    /// sources count.
    pub fn overlaps(&self, store: SourceId, names: &[String], write: bool) -> bool {
        let is_one_in_other = |s: &AllowedSource| s.spec.names().zip(names).all(|(ours, theirs)| ours == theirs);
        self.sources.iter().any(|s| s.id == store && (s.write || !write) && is_one_in_other(s))
    }

    /// Like [`Access::overlaps`], for a `path` that must be inside the source. It has the form of
    /// [`SourceSpec::top`].
    pub fn contains(&self, store: SourceId, path: &[u8], write: bool) -> bool {
        let is_inside = |s: &AllowedSource| path_below(s.spec.top().as_bytes(), path).is_some();
        self.sources.iter().any(|s| s.id == store && (s.write || !write) && is_inside(s))
    }
}

/// Returns the rest of `path` if it is `top` or below it. Neither has a slash at either end.
pub fn path_below<'a>(top: &[u8], path: &'a [u8]) -> Option<&'a [u8]> {
    let rest = path.strip_prefix(top)?;
    if top.is_empty() || rest.is_empty() { Some(rest) } else { rest.strip_prefix(b"/") }
}

impl SourceSpec {
    /// Returns the path of the source in its store, without a slash at either end.
    pub fn top(&self) -> String {
        Vec::from_iter(self.names()).join("/")
    }

    /// Returns whether `locator` (a key, path or file handle) can only refer to something inside
    /// this source. Always true for NFS, whose file handles reveal no path. Workers ask the server.
    pub fn has_locator(&self, locator: &[u8]) -> bool {
        let commit = if self.kind == SourceKind::Hub { COMMIT_CHARS + 1 } else { 0 };
        match (self.kind, locator.get(commit..).unwrap_or_default().strip_prefix(self.path.as_bytes())) {
            (SourceKind::Nfs, _) => true,
            (_, None) => false,
            (SourceKind::File, Some(rest)) => {
                (self.path == "/" || matches!(rest, [] | [b'/', ..])) && !rest.split(|b| *b == b'/').any(|s| s == b"..")
            }
            // A key prefix already ends in a slash.
            (_, Some(rest)) => !may_climb(rest),
        }
    }
}

/// How many layers of percent-encoding a key may have.
const ENCODINGS_MAX: usize = 4;

/// Returns whether a store or a proxy might find a `..` segment in `key`.
///
/// Some of them decode a path more than once, split it at backslashes, trim spaces, or drop what
/// follows a `;`, `?`, `#` or NUL.
pub fn may_climb(key: &[u8]) -> bool {
    let mut key = Cow::Borrowed(key);
    for _ in 0..=ENCODINGS_MAX {
        match Cow::from(percent_encoding::percent_decode(&key)) {
            Cow::Owned(decoded) => key = Cow::Owned(decoded),
            Cow::Borrowed(plain) => {
                let mut names =
                    plain.split(|b| b"/\\".contains(b)).filter_map(|s| s.split(|b| b";?#\0".contains(b)).next());
                return names.any(|name| name.trim_ascii() == b"..");
            }
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn source(url: &str) -> SourceSpec {
        SourceSpec::parse(url, BTreeMap::new(), Default::default()).expect(url)
    }

    fn access(url: &str, write: bool) -> Access {
        let mut access = Access::default();
        access.add(&serde_json::to_string(&source(url)).expect("JSON"), write).expect(url);
        access
    }

    #[test]
    fn only_the_exact_source_is_allowed() {
        for (own, others) in [
            ("s3://b/team/a", &["s3://b/team/a/x", "s3://b", "s3://b/team/ab", "s3://c/team/a"][..]),
            ("nfs://n/e/a", &["nfs://n/e/a/../b", "nfs://n/e/ab", "nfs://m/e/a"]),
            ("file:///d", &["file:///", "file:///d/../x"]),
        ] {
            let access = access(own, false);
            assert_eq!(access.find(&source(own)), Some(&source(own)));
            others.iter().for_each(|url| assert_eq!(access.find(&source(url)), None, "{own} {url}"));
        }
    }

    #[test]
    fn no_spelling_of_a_parent_directory_leaves_a_source() {
        let bucket = source("s3://b/a");
        let dir = source("file:///a");
        for inside in ["a/", "a/f", "a/..f", "a/f..", "a/.../f", "a/100%", "a/x%20y/f"] {
            assert!(bucket.has_locator(inside.as_bytes()), "{inside}");
        }
        for parent in ["..", "x/../..", "%2e%2E", ".%2e", "%252e%252e", "%25252525252e.", "..;x", " .. ", "..%00"] {
            for separator in ["/", "\\", "%2f", "%5C"] {
                let key = format!("a/{parent}{separator}b/f");
                assert!(!bucket.has_locator(key.as_bytes()), "{key}");
            }
        }
        assert!(!bucket.has_locator(b"a/..") && !bucket.has_locator(b"ab/f"));
        assert!(dir.has_locator(b"/a/%2e%2e") && !dir.has_locator(b"/a/../b") && !dir.has_locator(b"/ab"));
    }

    #[test]
    fn a_source_overlaps_its_ancestors_and_descendants() {
        let store = source("s3://b").id();
        let reads = access("s3://b/team/a", false);
        let writes = access("s3://b/team/a", true);
        for (path, concerned) in [("", true), ("team", true), ("team/a/v", true), ("team/ab", false), ("x", false)] {
            let names: Vec<String> = path.split('/').filter(|n| !n.is_empty()).map(String::from).collect();
            assert_eq!(reads.overlaps(store, &names, false), concerned, "{path}");
            assert_eq!(writes.overlaps(store, &names, true), concerned, "{path}");
            assert!(!reads.overlaps(store, &names, true));
        }
    }
}
