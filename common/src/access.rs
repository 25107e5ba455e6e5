//! Access control for tenants.
//!
//! A tenant is a client whose certificate names the datasets that it may use. It may only access
//! the sources (directory trees in the backing storage) of those datasets.

use crate::id::SourceId;
use crate::source::SourceSpec;
use crate::{Error, Kind, Result};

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
    fn a_source_overlaps_its_ancestors_and_descendants() {
        let store = source("s3://b").id();
        let (reads, writes) = (access("s3://b/team/a", false), access("s3://b/team/a", true));
        for (path, concerned) in [("", true), ("team", true), ("team/a/v", true), ("team/ab", false), ("x", false)] {
            let names: Vec<String> = path.split('/').filter(|n| !n.is_empty()).map(String::from).collect();
            assert_eq!(reads.overlaps(store, &names, false), concerned, "{path}");
            assert_eq!(writes.overlaps(store, &names, true), concerned, "{path}");
            assert!(!reads.overlaps(store, &names, true));
        }
    }
}
