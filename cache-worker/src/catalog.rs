//! Tracks which dataset each cached segment belongs to, so that a deleted dataset frees its space.
//!
//! A segment's key does not reveal its path. Each segment therefore carries a *label*, which is a
//! hash of the innermost dataset source that contains its file, or else of the source that it was
//! read through. Labels do not depend on the masters' ids, so they stay valid when the masters lose
//! their state.
//!
//! Only a deletion that this worker observes frees anything. Masters that have lost their state
//! know no datasets, and that must not empty the caches.

use efc_common::id::{ContentId, SourceId};
use efc_common::source::SourceSpec;
use efc_proto::control::Dataset;
use std::collections::{HashMap, HashSet};

/// The maximum number of deleted sources that wait for other datasets to be deleted too.
const DELETED_MAX: usize = 10_000;

/// A source that belongs, belonged or may come to belong to a dataset.
struct Known {
    spec: SourceSpec,
    label: u64,
    is_deleted: bool,
    /// Whether the source has only been read by its URL, and no dataset has contained it yet.
    is_loose: bool,
    /// Whether segments may carry the label.
    is_used: bool,
    /// Whether segments with this label may belong to a source that was later created inside it.
    is_mixed: bool,
}

/// Returns the label of a source, which is never 0.
pub(crate) fn label_of(store: SourceId, spec: &SourceSpec) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = ContentId::of(&[&store.0, spec.path.as_bytes()]).0;
    u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(1)
}

/// The sources of the cluster's datasets.
#[derive(Default)]
pub(crate) struct Catalog {
    /// The id of the cluster that reported the datasets, or `None` before the first report.
    cluster: Option<String>,
    /// The names of the datasets, by id.
    pub(crate) names: HashMap<u64, String>,
    stores: HashMap<SourceId, Vec<Known>>,
}

impl Catalog {
    pub(crate) fn has_dataset(&self, id: u64) -> bool {
        self.names.contains_key(&id)
    }

    /// Returns the label for a file that is read through `source`.
    pub(crate) fn label(&mut self, store: SourceId, source: &SourceSpec, locator: &[u8]) -> u64 {
        // An NFS file handle has no path, so the source's own path has to do.
        let has_file = |k: &&mut Known| match source.kind.is_nas() {
            true => k.spec.contains(source),
            false => k.spec.has_locator(locator),
        };
        let known = self.stores.get_mut(&store).into_iter().flatten().filter(|k| !k.is_deleted).filter(has_file);
        if let Some(innermost) = known.max_by_key(|k| k.spec.path.len()) {
            innermost.is_used = true;
            return innermost.label;
        }
        let label = label_of(store, source);
        if self.stores.len() < DELETED_MAX {
            let known = self.stores.entry(store).or_default();
            if known.len() < DELETED_MAX && known.iter().all(|k| k.label != label) {
                let spec = source.clone();
                known.push(Known { spec, label, is_deleted: true, is_loose: true, is_used: true, is_mixed: false });
            }
        }
        label
    }

    /// Records that segments with `label` have come from another worker.
    pub(crate) fn mark_used(&mut self, label: u64) {
        for k in self.stores.values_mut().flatten().filter(|k| k.label == label) {
            k.is_used = true;
        }
    }

    /// Takes the complete list of a cluster's datasets. Returns the labels of the segments that no
    /// dataset contains any more.
    pub(crate) fn update(&mut self, cluster: &str, datasets: &[Dataset]) -> HashSet<u64> {
        let is_first = self.cluster.replace(cluster.into()).as_deref() != Some(cluster);
        if is_first {
            self.stores.clear();
        }
        self.names = datasets.iter().map(|d| (d.id, d.name.clone())).collect();
        for k in self.stores.values_mut().flatten() {
            k.is_deleted = true;
        }
        let mounts = datasets.iter().flat_map(|d| &d.mounts);
        // An earlier process may have cached data under any of the first labels.
        for spec in mounts.filter_map(|m| SourceSpec::from_record(&m.source_json).ok()) {
            self.add(spec, is_first);
        }
        let mut freed = HashSet::new();
        let mut waiting = 0;
        for known in self.stores.values_mut() {
            let (deleted, live): (Vec<_>, Vec<_>) = std::mem::take(known).into_iter().partition(|k| k.is_deleted);
            for mut gone in deleted.into_iter().filter(|k| k.is_used) {
                gone.is_loose &= !live.iter().any(|k| k.spec.contains(&gone.spec));
                // Over NFS, a source's label also covers the sources inside it.
                let may_mix = gone.is_mixed || gone.spec.kind.is_nas();
                let covers = |k: &Known| k.spec.contains(&gone.spec) || may_mix && gone.spec.contains(&k.spec);
                if !gone.is_loose && !live.iter().any(covers) {
                    freed.insert(gone.label);
                } else if waiting < DELETED_MAX {
                    waiting += 1;
                    known.push(gone);
                }
            }
            known.extend(live);
        }
        self.stores.retain(|_, known| !known.is_empty());
        freed
    }

    fn add(&mut self, spec: SourceSpec, is_used: bool) {
        let store = spec.id();
        let label = label_of(store, &spec);
        let known = self.stores.entry(store).or_default();
        if let Some(same) = known.iter_mut().find(|k| k.label == label) {
            return (same.is_deleted, same.is_loose) = (false, false);
        }
        if !is_used {
            for k in known.iter_mut().filter(|k| k.is_used && k.spec.contains(&spec)) {
                k.is_mixed = true;
            }
        }
        known.push(Known { spec, label, is_deleted: false, is_loose: false, is_used, is_mixed: false });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_proto::control::Mount;

    fn spec(url: &str) -> SourceSpec {
        SourceSpec::parse(url, Default::default(), Default::default()).expect(url)
    }

    fn update(catalog: &mut Catalog, cluster: &str, urls: &[&str]) -> HashSet<u64> {
        let mount = |url| Mount { source_json: serde_json::to_string(&spec(url)).expect("JSON"), ..Mount::default() };
        let datasets = urls.iter().map(|url| Dataset { mounts: vec![mount(url)], ..Dataset::default() });
        catalog.update(cluster, &Vec::from_iter(datasets))
    }

    fn read(catalog: &mut Catalog, url: &str, locator: &str) -> u64 {
        catalog.label(spec(url).id(), &spec(url), locator.as_bytes())
    }

    #[test]
    fn data_is_freed_when_the_last_dataset_that_contains_it_is_deleted() {
        let mut c = Catalog::default();
        update(&mut c, "c", &["s3://b", "s3://b/in", "s3://b/in", "s3://b/inner"]);
        let [outer, inner, other] = ["f", "in/f", "inner/f"].map(|key| read(&mut c, "s3://b", key));
        assert_eq!(update(&mut c, "c", &["s3://b", "s3://b/in"]), [].into());
        assert_eq!(update(&mut c, "c", &["s3://b/in"]), [outer, other].into());
        assert_eq!(update(&mut c, "c", &[]), [inner].into());
    }

    #[test]
    fn data_stays_if_an_inner_dataset_may_contain_it() {
        for (outer, inner, first) in [("s3://b", "s3://b/in", 1), ("nfs://n/e", "nfs://n/e/in", 2)] {
            let mut c = Catalog::default();
            update(&mut c, "c", &[outer, inner][..first]);
            let label = read(&mut c, outer, "in/f");
            update(&mut c, "c", &[outer, inner]);
            assert_eq!(update(&mut c, "c", &[inner]), [].into(), "{outer}");
            assert!(update(&mut c, "c", &[]).contains(&label), "{outer}");
        }
    }

    #[test]
    fn data_that_was_cached_before_its_dataset_existed_is_freed_with_it() {
        let mut c = Catalog::default();
        update(&mut c, "c", &[]);
        let [same, inner, _outer] = ["s3://b/d", "s3://b/d/in", "s3://b"].map(|url| read(&mut c, url, "d/in/f"));
        assert_eq!(update(&mut c, "c", &[]), [].into());
        assert_eq!(update(&mut c, "c", &["s3://b/d"]), [].into());
        assert_eq!(update(&mut c, "c", &[]), [same, inner].into());
    }

    #[test]
    fn masters_that_lost_their_state_free_nothing() {
        let mut c = Catalog::default();
        update(&mut c, "old", &["s3://b"]);
        let label = read(&mut c, "s3://b", "f");
        assert_eq!(update(&mut c, "new", &[]), [].into());
        update(&mut c, "new", &["s3://b"]);
        assert_eq!(read(&mut c, "s3://b", "g"), label);
    }
}
