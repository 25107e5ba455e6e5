//! Selects paths by glob patterns.
//!
//! rclone and the AWS CLI read the same flags in different ways. A list of rules gets the meaning
//! that one of them gives it, or is refused.

use efc_common::{Error, Kind, Result};
use globset::{GlobBuilder, GlobMatcher};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// The paths that a run looks at. The default admits all.
#[derive(Debug, Clone, Default)]
pub struct PathFilter {
    rules: Vec<FilterRule>,
}

#[derive(Debug, Clone)]
struct FilterRule {
    includes: bool,
    is_for_dirs: bool,
    itself: GlobMatcher,
    below: GlobMatcher,
    /// The text with which each matching path begins.
    start: String,
    /// The most names that a path can have if it matches `itself`.
    depth_max: usize,
}

impl FilterRule {
    fn new(includes: bool, pattern: &str) -> Result<FilterRule> {
        let invalid = |what: &str| Error::new(Kind::Invalid, format!("the filter `{pattern}` {what}"));
        let is_rooted = pattern.starts_with('/');
        let body = pattern.trim_end_matches('/');
        let is_path = body.contains('/');
        let body = body.trim_start_matches("./").trim_start_matches('/');
        if body.is_empty() || body.contains("{{") {
            return Err(invalid("is no glob; write one such as '*.jpg' or /train"));
        }
        if is_rooted && body.split('/').any(|name| name.contains("**") && name != "**") {
            return Err(invalid("has `**` within a name; write it between slashes, as in '/train/**/*.jpg'"));
        }
        let compile = |end: &str| {
            let glob = format!("{}{body}{end}", if is_path { "" } else { "**/" });
            let built = GlobBuilder::new(&glob).literal_separator(is_rooted || !is_path).build();
            built.map(|glob| glob.compile_matcher()).map_err(|e| invalid("is malformed").caused_by(e))
        };
        let start = match body.find(['*', '?', '[', '{', '\\']) {
            _ if !is_path => String::new(),
            Some(at) => body[..at].to_owned(),
            None => format!("{body}/"),
        };
        Ok(FilterRule {
            includes,
            is_for_dirs: pattern.ends_with('/'),
            itself: compile("")?,
            below: compile("/**")?,
            start,
            depth_max: if is_rooted && !body.contains("**") { body.split('/').count() } else { usize::MAX },
        })
    }

    /// Returns whether a path inside `dir` may match, given that `dir` itself does not.
    fn may_match_inside(&self, dir: &[u8]) -> bool {
        let dir = [dir.strip_prefix(b"/").unwrap_or(dir), b"/"].concat();
        let start = self.start.as_bytes();
        let depth = dir.iter().filter(|byte| **byte == b'/').count();
        (start.starts_with(&dir) || dir.starts_with(start)) && depth < self.depth_max
    }
}

impl PathFilter {
    /// Takes the patterns in their order, each with whether it includes. The last one that matches
    /// a path, or a directory above it, decides. A list that only includes leaves out all else.
    ///
    /// A pattern without a slash matches a name at any depth, and any other starts at the top. `*`
    /// matches slashes too, unless the pattern starts with one. A final slash asks for a directory.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] for a malformed pattern, or if the rules include and then exclude.
    pub fn new(rules: &[(bool, String)]) -> Result<PathFilter> {
        if rules.first().is_some_and(|(includes, _)| *includes) && rules.iter().any(|(includes, _)| !includes) {
            let text = "tools disagree about --include before --exclude; start with --exclude '*', and put the filter \
                        that should win last";
            return Err(Error::new(Kind::Invalid, text));
        }
        let rules = rules.iter().map(|(includes, pattern)| FilterRule::new(*includes, pattern));
        Ok(PathFilter { rules: rules.collect::<Result<_>>()? })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Returns whether the rules select `path`, and the rules after the one that has decided.
    fn decide(&self, path: &[u8], is_dir: bool) -> (bool, &[FilterRule]) {
        let path = OsStr::from_bytes(path.strip_prefix(b"/").unwrap_or(path));
        let matches = |rule: &FilterRule| {
            rule.below.is_match(path) || (is_dir || !rule.is_for_dirs) && rule.itself.is_match(path)
        };
        match self.rules.iter().rposition(matches) {
            Some(at) => (self.rules[at].includes, &self.rules[at + 1..]),
            None => (self.rules.first().is_none_or(|first| !first.includes), &self.rules),
        }
    }

    /// Returns whether the rules select `path` itself, which has the form `/a/b`.
    pub(crate) fn selects(&self, path: &[u8], is_dir: bool) -> bool {
        self.decide(path, is_dir).0
    }

    /// Like [`PathFilter::selects`], but also admits a directory that may hold selected files.
    pub(crate) fn admits(&self, path: &[u8], is_dir: bool) -> bool {
        let (is_selected, later) = self.decide(path, is_dir);
        is_selected || is_dir && later.iter().any(|rule| rule.includes && rule.may_match_inside(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(rules: &str) -> Result<PathFilter> {
        PathFilter::new(&Vec::from_iter(rules.split(' ').map(|rule| (rule.starts_with('+'), rule[1..].into()))))
    }

    #[test]
    fn filters_mean_what_rclone_or_the_aws_cli_make_of_them() {
        let paths = ["/x.jpg", "/x.png", "/tmp", "/a/x.jpg", "/a/tmp/x.jpg", "/b/a/x.jpg"];
        for (rules, wanted) in [
            ("+*.jpg", "/x.jpg /a/x.jpg /a/tmp/x.jpg /b/a/x.jpg"),
            ("-* +*.png", "/x.png"),
            ("-* +*.jpg -tmp", "/x.jpg /a/x.jpg /b/a/x.jpg"),
            ("-*.jpg +a/*", "/x.png /tmp /a/x.jpg /a/tmp/x.jpg"),
            ("+a/*.jpg", "/a/x.jpg /a/tmp/x.jpg"),
            ("+/a/*.jpg +/*.{png,gif}", "/x.png /a/x.jpg"),
            ("+tmp/", "/a/tmp/x.jpg"),
        ] {
            let filter = filter(rules).unwrap();
            let is_reached = |path: &&str| {
                let mut above = path.match_indices('/').skip(1).map(|(at, _)| &path[..at]);
                above.all(|dir| filter.admits(dir.as_bytes(), true)) && filter.admits(path.as_bytes(), false)
            };
            assert_eq!(Vec::from_iter(paths.into_iter().filter(is_reached)).join(" "), wanted, "{rules}");
        }
        assert!(!filter("-* +*.jpg -tmp").unwrap().admits(b"/a/tmp", true));
        for rules in ["+[", "+*.jpg -*", "-{{.*}}", "+/a/**.jpg", "-/"] {
            assert!(filter(rules).is_err_and(|e| e.is(Kind::Invalid)), "{rules}");
        }
    }

    #[test]
    fn a_directory_that_cannot_hold_a_match_is_left_out() {
        let dirs = ["/train", "/train/a", "/train/a/b", "/train2", "/val", "/val/train"];
        for (rules, wanted) in [
            ("+/train", "/train /train/a /train/a/b"),
            ("+/train/a/x.jpg", "/train /train/a"),
            ("+/train/*.jpg", "/train"),
            ("+train/*.jpg", "/train /train/a /train/a/b"),
            ("+/train/**/x.jpg", "/train /train/a /train/a/b"),
            ("+/tr*/x.jpg", "/train /train2"),
            ("+/*.jpg", ""),
            ("+/{val/train,none}/x.jpg", "/train /train/a /train2 /val /val/train"),
            ("-/val -/train +/train/a", "/train /train/a /train/a/b /train2"),
            ("+x.jpg", "/train /train/a /train/a/b /train2 /val /val/train"),
        ] {
            let filter = filter(rules).unwrap();
            let admitted = Vec::from_iter(dirs.into_iter().filter(|dir| filter.admits(dir.as_bytes(), true)));
            assert_eq!(admitted.join(" "), wanted, "{rules}");
        }
    }
}
