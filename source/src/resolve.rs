//! Resolves the `SOURCE` argument of `efc mount` into the sources to serve.
//!
//! The argument is the URL of an origin, a dataset registered with the masters, or a file with a
//! list of sources. The last two may contain several sources, each of which becomes a directory of
//! the mount.

use crate::options::MountOptions;
use crate::remembered::Remembered;
use crate::spec::{ResolvedSource, SourceArg, Submount, parse_source};
use efc_client::master::MasterClient;
use efc_common::error::Context as _;
use efc_common::policy::Consistency;
use efc_common::source::SourceSpec;
use efc_common::{Error, Kind, Result};
use efc_proto::control::Dataset;
use efc_proto::convert::cache_policy;
use efc_trust::{Peer, Trust};

/// How the sources of a mount are arranged.
#[derive(Debug, Clone)]
pub enum MountLayout {
    /// A single source forms the whole mount.
    One(Box<ResolvedSource>),
    /// Each source is a directory in the mount.
    Several(Vec<Submount>),
}

impl MountLayout {
    /// Builds the layout. A source at `/` must be the only one.
    fn of(submounts: Vec<Submount>) -> Result<MountLayout> {
        match <[Submount; 1]>::try_from(submounts) {
            Ok([only]) if only.path == "/" => Ok(MountLayout::One(Box::new(only.mounted))),
            Ok([only]) => Ok(MountLayout::Several(check_submounts(vec![only])?)),
            Err(submounts) => Ok(MountLayout::Several(check_submounts(submounts)?)),
        }
    }

    /// Returns each source with its path. The only one is at `/`.
    pub fn into_submounts(self) -> Vec<Submount> {
        match self {
            MountLayout::One(only) => vec![Submount { path: "/".into(), read_only: false, mounted: *only }],
            MountLayout::Several(places) => places,
        }
    }

    /// Returns all sources.
    pub fn sources(&self) -> impl Iterator<Item = &ResolvedSource> {
        let (one, several) = match self {
            MountLayout::One(mounted) => (Some(&**mounted), &[][..]),
            MountLayout::Several(places) => (None, &places[..]),
        };
        one.into_iter().chain(several.iter().map(|p| &p.mounted))
    }
}

/// Checks that all paths are valid and that no source is nested inside another.
///
/// # Errors
/// Returns [`Kind::Invalid`] with the offending path.
pub fn check_submounts(submounts: Vec<Submount>) -> Result<Vec<Submount>> {
    for (at, Submount { path, .. }) in submounts.iter().enumerate() {
        let is_name = |name: &str| !matches!(name, "" | "." | "..") && name.len() <= 255;
        if !path.strip_prefix('/').is_some_and(|path| path.split('/').all(is_name)) {
            let text = format!(
                "`{path}` is not a valid path in a mount with several sources; give each a path of its own, \
                 such as /NAME"
            );
            return Err(Error::new(Kind::Invalid, text));
        }
        let is_in =
            |other: &Submount| path.strip_prefix(&other.path).is_some_and(|p| p.is_empty() || p.starts_with('/'));
        if let Some((_, other)) = submounts.iter().enumerate().find(|(n, other)| *n != at && is_in(other)) {
            let text =
                format!("the source at `{path}` would be inside the one at `{}`: give it another path", other.path);
            return Err(Error::new(Kind::Invalid, text));
        }
    }
    Ok(submounts)
}

/// The result of resolving a `SOURCE` argument.
pub struct Resolved {
    /// The sources.
    pub tree: MountLayout,
    /// The consistency of all of them.
    pub consistency: Consistency,
    /// Whether the mount is writable. A read-only source at `/` overrides `-o rw`.
    pub read_write: bool,
    /// Whether it takes leases, and so shares the cluster's locks.
    pub has_leases: bool,
}

/// Resolves a `SOURCE` argument, which may be a dataset, to exactly one source.
///
/// # Errors
/// Returns [`Kind::NotFound`] for an unknown dataset. Returns [`Kind::Invalid`] if the argument or
/// options are invalid, or if there are several sources.
pub async fn resolve_single(source: &str, options: &MountOptions) -> Result<SourceSpec> {
    match resolve(&parse_source(source, options)?, options, &Remembered::default()).await?.tree {
        MountLayout::One(mounted) => Ok(mounted.spec),
        MountLayout::Several(places) => {
            let paths: Vec<&str> = places.iter().map(|p| p.path.as_str()).collect();
            let text = format!("`{source}` has several sources at {}; select one with {source}/PATH", paths.join(", "));
            Err(Error::new(Kind::Invalid, text))
        }
    }
}

/// Resolves a `SOURCE` argument, querying the masters or reading the list if necessary. A
/// `remembered` dataset is used without a query, because a running source follows its changes.
///
/// # Errors
/// Returns [`Kind::NotFound`] for an unknown dataset, or [`Kind::Invalid`] if the argument or
/// options are invalid.
pub async fn resolve(source: &SourceArg, options: &MountOptions, remembered: &Remembered) -> Result<Resolved> {
    let mut offered = None;
    let mut read_write = options.read_write;
    // A mount without masters needs no certificate.
    let trust = if options.masters.is_empty() { Trust::default() } else { options.trust.load()? };
    let mut tree = match source {
        SourceArg::Store(spec) => MountLayout::One(Box::new(ResolvedSource::new(spec.clone(), None))),
        SourceArg::Dataset { name, path } => {
            let master = MasterClient::new(options.masters.clone(), &trust)?;
            let dataset = match remembered.dataset() {
                Some(dataset) => dataset,
                None => master.get_dataset(name).await.context(format!("dataset `{name}` cannot be found"))?,
            };
            remembered.set_dataset(&dataset);
            if !dataset.consistency.is_empty() {
                offered = Some(dataset.consistency.parse()?);
            }
            dataset_layout(dataset, path, options)?
        }
        SourceArg::List(list) => {
            let places = list.read()?;
            read_write &= !places.iter().any(|place| place.path == "/" && place.read_only);
            MountLayout::of(places)?
        }
    };
    if options.snapshot.is_some() {
        let (MountLayout::One(mounted), false) = (&mut tree, matches!(source, SourceArg::List(_))) else {
            return Err(Error::new(Kind::Invalid, "a snapshot is of one source, and this mount has a list of them"));
        };
        mounted.spec.allow_old_versions();
    }
    let tenant = trust.own().filter(|own| own.is_tenant());
    // The kernel's client is close-to-open. A writable mount has leases too, for its own changes.
    if options.replaces_kernel_client() && options.masters.is_empty() && !read_write && !options.skips_cto {
        offered = Some(Consistency::CloseToOpen(Consistency::default().ttl()));
    }
    let consistency = options.consistency.unwrap_or(default_consistency(offered, read_write, tenant.is_some()));
    let consistency = options.ttl_max.map_or(consistency, |ttl| consistency.with_ttl(ttl));
    let has_leases = consistency.is_strict() || tenant.is_none() && follows_cluster(options, consistency);
    match (tenant, &mut tree) {
        // A tenant is a client that may only access specific datasets. Workers enforce this by
        // comparing the source's path with the dataset's, so the path must stay as it is.
        (Some(own), tree) => check_tenant(&own, tree, consistency, read_write)?,
        (None, MountLayout::One(mounted)) => mounted.spec.path = mounted.spec.canonical_path(),
        (None, MountLayout::Several(places)) => {
            for p in places {
                p.mounted.spec.path = p.mounted.spec.canonical_path();
            }
        }
    }
    Ok(Resolved { tree, consistency, read_write, has_leases })
}

/// Returns whether a mount with a TTL must also see the changes of its cluster, because it has not
/// asked for less. A read-only one takes leases for that, and a tenant is told of the changes.
pub(crate) fn follows_cluster(options: &MountOptions, consistency: Consistency) -> bool {
    let is_live = matches!(consistency, Consistency::Ttl(_)) && options.snapshot.is_none();
    is_live && options.consistency.is_none() && !options.masters.is_empty()
}

/// Returns the consistency of a mount whose options do not set one. `offered` is the consistency of
/// its dataset, if it has one.
///
/// Writers need leases to see each other's changes and locks. A read-write mount therefore turns a
/// TTL into `strict`, where the TTL applies only to changes that bypass EFC. Tenants are the
/// exception, because they cannot hold leases.
pub(crate) fn default_consistency(offered: Option<Consistency>, read_write: bool, is_tenant: bool) -> Consistency {
    match offered.unwrap_or_default() {
        Consistency::Ttl(ttl) if read_write && !is_tenant => Consistency::Strict(ttl),
        other => other,
    }
}

/// Fails early if the masters and workers would refuse this mount. A tenant is a client whose
/// certificate only gives access to specific datasets.
fn check_tenant(own: &Peer, tree: &MountLayout, consistency: Consistency, write: bool) -> Result<()> {
    for mounted in tree.sources() {
        own.check_dataset(&mounted.session, write)?;
    }
    if consistency.is_strict() {
        let text = "the mount of a tenant gets no leases, so it cannot be strict: use -o consistency=ttl=60";
        return Err(Error::new(Kind::Invalid, text));
    }
    Ok(())
}

/// Returns the layout of the whole dataset if `path` is `/`, and otherwise that of the source at
/// `path`. If the dataset has only one source, that source forms the whole mount regardless of its
/// path.
fn dataset_layout(dataset: Dataset, path: &str, options: &MountOptions) -> Result<MountLayout> {
    let cache = cache_policy(&dataset);
    let Dataset { name, mounts, .. } = dataset;
    let mut submounts = Vec::new();
    for mount in mounts {
        let mut spec = SourceSpec::from_record(&mount.source_json).context(format!("dataset `{name}`"))?;
        // Credentials that a dataset cannot hold are the mount's own.
        if !options.secret.is_recordable() && spec.needs_keys() {
            spec.secret = options.secret.clone();
        }
        spec.options.extend(options.source.clone());
        let mounted = ResolvedSource { spec, keys: None, cache, session: name.clone() };
        submounts.push(Submount { path: mount.path, read_only: false, mounted });
    }
    if path == "/" {
        return match <[Submount; 1]>::try_from(submounts) {
            Ok([only]) => Ok(MountLayout::One(Box::new(only.mounted))),
            Err(submounts) => MountLayout::of(submounts),
        };
    }
    let paths: Vec<String> = submounts.iter().map(|p| p.path.clone()).collect();
    let found = submounts.into_iter().find(|p| p.path == path).ok_or_else(|| {
        let text = format!("dataset `{name}` has no mount at {path}, only at {}", paths.join(", "));
        Error::new(Kind::NotFound, text)
    })?;
    Ok(MountLayout::One(Box::new(found.mounted)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::PodLabels;
    use crate::spec::{MountSpec, Orchestrator};
    use efc_common::cli::LogArgs;
    use std::collections::BTreeMap;
    use std::path::Path;

    #[test]
    fn submount_paths_must_be_valid_and_disjoint() {
        let tree = |paths: &[&str]| {
            let spec = SourceSpec::parse("file:///x", BTreeMap::new(), Default::default()).expect("source");
            let mounted = ResolvedSource::new(spec, None);
            let place = |path: &&str| Submount { path: (*path).into(), read_only: false, mounted: mounted.clone() };
            MountLayout::of(paths.iter().map(place).collect())
        };
        assert!(matches!(tree(&["/"]), Ok(MountLayout::One(_))));
        for several in [&[][..], &["/a"], &["/a", "/b/c", "/b/d", "/ab"]] {
            assert!(
                matches!(tree(several), Ok(MountLayout::Several(places)) if places.len() == several.len()),
                "{several:?}"
            );
        }
        for bad in [&["/", "/a"][..], &["/a", "/a/b"], &["/a", "/a"], &["/a//b"], &["/.."], &["a"]] {
            assert!(tree(bad).is_err_and(|e| e.is(Kind::Invalid)), "{bad:?}");
        }
    }

    #[test]
    fn a_read_write_mount_of_a_dataset_is_strict_by_default() {
        for (offered, read_write, is_tenant, expected) in [
            (None, false, false, "ttl=60"),
            (None, true, false, "strict"),
            (Some("ttl=5"), false, false, "ttl=5"),
            (Some("ttl=5"), true, false, "strict=5"),
            (Some("ttl=5"), true, true, "ttl=5"),
            (Some("immutable"), true, false, "immutable"),
        ] {
            let parse = |text: &str| text.parse::<Consistency>().expect("a consistency level");
            assert_eq!(default_consistency(offered.map(parse), read_write, is_tenant), parse(expected), "{offered:?}");
        }
    }

    /// Lists one source, with this path and this `read_only` flag.
    #[derive(Debug)]
    struct OneSource(&'static str, bool);

    impl Orchestrator for OneSource {
        fn scheme(&self) -> &'static str {
            "list"
        }

        fn sources(&self, _: &Path) -> Result<Vec<Submount>> {
            let spec = SourceSpec::parse("nfs://n/e", BTreeMap::new(), Default::default())?;
            Ok(vec![Submount { path: self.0.into(), read_only: self.1, mounted: ResolvedSource::new(spec, None) }])
        }

        fn labels(&self) -> PodLabels {
            PodLabels::default()
        }
    }

    #[tokio::test]
    async fn a_read_only_listed_source_at_the_root_makes_the_mount_read_only() {
        let log = LogArgs { log_level: "info".into(), log_format: efc_common::log::Format::Text, log_file: None };
        for (list, writable) in
            [(&OneSource("/", true), false), (&OneSource("/", false), true), (&OneSource("/a", true), true)]
        {
            let spec = MountSpec::new("list:///f", Path::new("/mnt"), &["rw".into()], log.clone(), list).expect("spec");
            let resolved = resolve(&spec.parsed_source, &spec.options, &Remembered::default()).await.expect("resolved");
            assert_eq!(resolved.read_write, writable, "{list:?}");
        }
    }
}
