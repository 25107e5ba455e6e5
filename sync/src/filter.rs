//! Selects paths by glob patterns.

use efc_common::{Error, Kind, Result};
use globset::{GlobBuilder, GlobSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// The paths that a run looks at. The default admits all.
#[derive(Debug, Clone, Default)]
pub struct PathFilter {
    include: GlobSet,
    exclude: GlobSet,
}

fn compile(patterns: &[String]) -> Result<GlobSet> {
    let invalid = |e| Error::new(Kind::Invalid, "a filter is malformed").caused_by(e);
    let mut all = GlobSet::builder();
    for pattern in patterns.iter().map(|pattern| pattern.trim_end_matches('/')) {
        let anywhere = if pattern.contains('/') { "" } else { "**/" };
        for below in ["", "/**"] {
            let glob = format!("{anywhere}{}{below}", pattern.trim_start_matches("./").trim_start_matches('/'));
            all.add(GlobBuilder::new(&glob).literal_separator(true).build().map_err(invalid)?);
        }
    }
    all.build().map_err(invalid)
}

impl PathFilter {
    /// A pattern without a slash matches a name at any depth, and any other starts at the top. It
    /// also matches everything below. `exclude` wins, and an empty `include` admits every file.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] for a malformed pattern.
    pub fn new(include: &[String], exclude: &[String]) -> Result<PathFilter> {
        Ok(PathFilter { include: compile(include)?, exclude: compile(exclude)? })
    }

    /// `path` has the form `/a/b`. A directory may hold included files, so only `exclude` stops it.
    pub(crate) fn admits(&self, path: &[u8], is_dir: bool) -> bool {
        let path = OsStr::from_bytes(path.strip_prefix(b"/").unwrap_or(path));
        !self.exclude.is_match(path) && (is_dir || self.include.is_empty() || self.include.is_match(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_match_at_any_depth_and_paths_from_the_top() {
        let filter =
            PathFilter::new(&["*.jpg".into(), "/meta/".into()], &["tmp".into(), "a/*.jpg".into()]).expect("globs");
        let admitted = |path: &str| filter.admits(path.as_bytes(), false);
        assert!(["/x.jpg", "/a/b/x.jpg", "/b/a/x.jpg", "/meta/deep/x"].into_iter().all(admitted));
        assert!(!["/x.png", "/a/x.jpg", "/b/tmp/x.jpg", "/b/meta/x"].into_iter().any(admitted));
        assert!(filter.admits(b"/b", true) && !filter.admits(b"/b/tmp", true));
        assert!(PathFilter::new(&["[".into()], &[]).is_err_and(|e| e.is(Kind::Invalid)));
    }
}
