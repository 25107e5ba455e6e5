//! Parses `dataset://name/path` arguments and walks the files under such a path.
//!
//! A dataset consists of *mounts*, each of which attaches a source at a path. Directories of object
//! stores are listed through the workers, so the whole cluster shares one LIST. NAS directories are
//! listed directly at the origin.
//!
//! A walk guarantees the following:
//!
//! - It holds at most [`CONCURRENT_LISTINGS`] listings in memory, plus its output queue.
//! - It reports a path that fails and continues with the rest.
//! - It does not follow symbolic links, so it always terminates.
//! - A mount hides anything that another source has at the same path.

mod origin;
mod walk;

pub(crate) use origin::{DatasetSource, get, only_source, open_snapshot, source_of};
pub(crate) use walk::{DatasetFile, DatasetTree, each_file};

use efc_common::{Error, Kind, Result};
use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;

/// The maximum number of directories that a walk lists concurrently.
const CONCURRENT_LISTINGS: usize = 8;

/// A parsed `dataset://name/path`. The path is kept as bytes, because names at an origin need not
/// be UTF-8.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DatasetPath {
    /// The name of the dataset, and any `@SNAPSHOT`.
    pub(crate) name: String,
    /// The components of the path. Empty for the root of the dataset.
    pub(crate) parts: Vec<Vec<u8>>,
    /// The bytes of each file that are meant.
    pub(crate) ranges: Vec<std::ops::Range<u64>>,
}

impl DatasetPath {
    /// Parses `dataset://name[/path]`. Returns `None` if `text` lacks the `dataset://` prefix.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if the name is missing or the path contains `.` or `..`.
    pub(crate) fn parse(text: &OsStr) -> Result<Option<DatasetPath>> {
        let Some(rest) = text.as_bytes().strip_prefix(b"dataset://") else { return Ok(None) };
        let mut parts = rest.split(|b| *b == b'/').map(<[u8]>::to_vec);
        let invalid = |what: &str| Err(Error::new(Kind::Invalid, format!("`{}` {what}", text.to_string_lossy())));
        let name = String::from_utf8(parts.next().unwrap_or_default()).unwrap_or_default();
        if name.is_empty() {
            return invalid("has no dataset name; use dataset://name/path");
        }
        let parts: Vec<Vec<u8>> = parts.filter(|p| !p.is_empty()).collect();
        if parts.iter().any(|p| p.as_slice() == b"." || p.as_slice() == b"..") {
            return invalid("has `.` or `..` in its path; use a path without them");
        }
        Ok(Some(DatasetPath { name, parts, ranges: vec![efc_common::read_list::WHOLE] }))
    }

    /// Like [`DatasetPath::parse`], for commands that accept only dataset paths.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if `text` is not a valid dataset path.
    pub(crate) fn required(text: &OsStr) -> Result<DatasetPath> {
        DatasetPath::parse(text)?.ok_or_else(|| {
            let what = format!("`{}` is not a dataset path; use dataset://name/path", text.to_string_lossy());
            Error::new(Kind::Invalid, what)
        })
    }
}

impl fmt::Display for DatasetPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "dataset://{}{}", self.name, show(&self.parts))
    }
}

/// Formats path components as `/a/b`, or as `/` if there are none.
pub(crate) fn show(parts: &[Vec<u8>]) -> String {
    if parts.is_empty() {
        return "/".into();
    }
    parts.iter().map(|p| format!("/{}", String::from_utf8_lossy(p))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dataset_paths_are_parsed() {
        let parse = |t: &str| DatasetPath::parse(OsStr::new(t));
        let p = parse("dataset://x//a/b/").expect("parse").expect("dataset");
        assert_eq!((p.name.as_str(), p.to_string().as_str()), ("x", "dataset://x/a/b"));
        assert_eq!(parse("dataset://x").expect("parse").expect("dataset").parts, Vec::<Vec<u8>>::new());
        assert_eq!(parse("/mnt/x").expect("parse"), None);
        for bad in ["dataset://", "dataset:///a", "dataset://x/../y"] {
            assert!(parse(bad).is_err_and(|e| e.is(Kind::Invalid)), "{bad}");
        }
        assert!(DatasetPath::required(OsStr::new("/mnt")).is_err_and(|e| e.to_string().contains("dataset://")));
        let odd = DatasetPath::required(OsStr::from_bytes(b"dataset://x/\xff")).expect("parse a non-UTF-8 path");
        assert_eq!(odd.parts, [b"\xff".to_vec()]);
    }
}
