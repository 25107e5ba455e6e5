//! What a `SOURCE` argument names: a store, a dataset of the cluster, or what Fluid asks for.

use crate::fluid;
use crate::options::MountOptions;
use efc_client::master::MasterClient;
use efc_common::error::Context as _;
use efc_common::policy::{CachePolicy, Consistency};
use efc_common::source::{self, SourceKind, SourceSpec, StaticKeys};
use efc_common::{Error, Kind, Result};
use efc_proto::control::Dataset;
use efc_proto::convert::cache_policy;
use efc_trust::{Peer, Trust};
use std::path::PathBuf;

/// What a `SOURCE` argument names.
#[derive(Debug, Clone, PartialEq)]
pub enum SourceArg {
    /// A store, directly.
    Store(SourceSpec),
    /// A dataset of the cluster, or one of its mounts.
    Dataset {
        /// Its name.
        name: String,
        /// Path of the mount in the dataset. `/`: all of them.
        path: String,
    },
    /// The mounts in a configuration file of Fluid, which may change.
    Fluid(PathBuf),
}

/// Parses the SOURCE argument.
///
/// # Errors
/// [`Kind::Invalid`] that says what to write.
pub fn parse_source(text: &str, options: &MountOptions) -> Result<SourceArg> {
    if let Some(path) = text.strip_prefix("fluid://") {
        return match path.starts_with('/') {
            true => Ok(SourceArg::Fluid(path.into())),
            false => Err(Error::new(Kind::Invalid, format!("source `{text}` must be fluid:///PATH/OF/THE/FILE"))),
        };
    }
    let Some(dataset) = text.strip_prefix("dataset://") else {
        return Ok(SourceArg::Store(SourceSpec::parse(text, options.source.clone(), options.secret.clone())?));
    };
    let (name, path) = dataset.split_once('/').unwrap_or((dataset, ""));
    if name.is_empty() {
        return Err(Error::new(Kind::Invalid, format!("source `{text}` has no dataset; write dataset://name")));
    }
    let is_up_to_the_mount = |name: &str| name == "prefetch" || source::RATES.contains(&name);
    if let Some(option) = options.source.keys().find(|name| !is_up_to_the_mount(name)) {
        let text = format!("option `{option}` is the dataset's here: leave it out (efc dataset show {name})");
        return Err(Error::new(Kind::Invalid, text));
    }
    if options.masters.is_empty() {
        return Err(Error::new(
            Kind::Invalid,
            format!("source `{text}` is a dataset of a cluster: give `-o master=HOST:PORT` or set EFC_MASTER"),
        ));
    }
    Ok(SourceArg::Dataset { name: name.into(), path: format!("/{}", path.trim_matches('/')) })
}

/// A source to mount, with everything that was looked up for it.
#[derive(Debug, Clone)]
pub struct Mounted {
    /// The source.
    pub spec: SourceSpec,
    /// Keys that travel with it.
    pub keys: Option<StaticKeys>,
    /// How workers keep what is read of it.
    pub cache: CachePolicy,
    /// What the masters are told is mounted: the name of a dataset, which then cannot be deleted,
    /// or the URL of a source.
    pub session: String,
}

/// A source that is seen at a path of the mount.
#[derive(Debug, Clone)]
pub(crate) struct Place {
    /// `/a/b`.
    pub(crate) path: String,
    /// Nothing is changed there, also on a read-write mount.
    pub(crate) read_only: bool,
    pub(crate) mounted: Mounted,
}

/// What the mount shows.
#[derive(Debug, Clone)]
pub(crate) enum Tree {
    /// One source is all of it.
    One(Box<Mounted>),
    /// Its sources are directories of it.
    Several(Vec<Place>),
}

impl Tree {
    /// A source at `/` has the mount to itself.
    fn of(places: Vec<Place>) -> Result<Tree> {
        match <[Place; 1]>::try_from(places) {
            Ok([only]) if only.path == "/" => Ok(Tree::One(Box::new(only.mounted))),
            Ok([only]) => Ok(Tree::Several(directories(vec![only])?)),
            Err(places) => Ok(Tree::Several(directories(places)?)),
        }
    }

    /// All sources.
    pub(crate) fn sources(&self) -> impl Iterator<Item = &Mounted> {
        let (one, several) = match self {
            Tree::One(mounted) => (Some(&**mounted), &[][..]),
            Tree::Several(places) => (None, &places[..]),
        };
        one.into_iter().chain(several.iter().map(|p| &p.mounted))
    }
}

/// Checks that each source can have a directory of its own.
///
/// # Errors
/// [`Kind::Invalid`] that names the path.
pub(crate) fn directories(places: Vec<Place>) -> Result<Vec<Place>> {
    for (at, Place { path, .. }) in places.iter().enumerate() {
        let is_name = |name: &str| !matches!(name, "" | "." | "..") && name.len() <= 255;
        if !path.strip_prefix('/').is_some_and(|path| path.split('/').all(is_name)) {
            let text = format!("a source cannot be at `{path}` beside others: give each a path of its own, /NAME");
            return Err(Error::new(Kind::Invalid, text));
        }
        let is_in = |other: &Place| path.strip_prefix(&other.path).is_some_and(|p| p.is_empty() || p.starts_with('/'));
        if let Some((_, other)) = places.iter().enumerate().find(|(n, other)| *n != at && is_in(other)) {
            let text =
                format!("the source at `{path}` would be inside the one at `{}`: give it another path", other.path);
            return Err(Error::new(Kind::Invalid, text));
        }
    }
    Ok(places)
}

/// What a `SOURCE` argument stands for now.
pub(crate) struct Resolved {
    pub(crate) tree: Tree,
    pub(crate) consistency: Consistency,
    /// The file that says which sources there are, if that may change.
    pub(crate) follows: Option<PathBuf>,
}

/// The store behind a source, which may be a dataset.
///
/// # Errors
/// What is wrong with the source or its options; [`Kind::NotFound`] for an unknown dataset;
/// [`Kind::Invalid`] for several stores.
pub async fn store_of(source: &str, options: &MountOptions) -> Result<SourceSpec> {
    match resolve(source, options).await?.tree {
        Tree::One(mounted) => Ok(mounted.spec),
        Tree::Several(places) => {
            let paths: Vec<&str> = places.iter().map(|p| p.path.as_str()).collect();
            let text = format!("`{source}` has several stores, at {}: name one, {source}/PATH", paths.join(", "));
            Err(Error::new(Kind::Invalid, text))
        }
    }
}

/// Looks up what a `SOURCE` argument stands for.
///
/// # Errors
/// As [`store_of`].
pub(crate) async fn resolve(source: &str, options: &MountOptions) -> Result<Resolved> {
    let (mut offered, mut follows) = (None, None);
    // Without masters there is nobody to show a certificate to.
    let trust = if options.masters.is_empty() { Trust::default() } else { options.trust.load()? };
    let mut tree = match parse_source(source, options)? {
        SourceArg::Store(spec) => {
            let session = spec.url();
            let mounted = Mounted { spec, keys: options.keys.clone(), cache: CachePolicy::default(), session };
            Tree::One(Box::new(mounted))
        }
        SourceArg::Dataset { name, path } => {
            let master = MasterClient::new(options.masters.clone(), &trust)?;
            let dataset = master.get_dataset(&name).await.context(format!("dataset `{name}` cannot be found"))?;
            if !dataset.consistency.is_empty() {
                offered = Some(dataset.consistency.parse()?);
            }
            of_dataset(dataset, &path, options)?
        }
        SourceArg::Fluid(file) => {
            let places = fluid::Config::read(&file)?.places()?;
            follows = Some(file);
            Tree::of(places)?
        }
    };
    let usual = if options.read_write { Consistency::strict() } else { Consistency::default() };
    let consistency = options.consistency.or(offered).unwrap_or(usual);
    match (trust.own().filter(|own| own.is_tenant()), &mut tree) {
        // Workers compare the path with that of the dataset.
        (Some(own), tree) => check_tenant(&own, tree, consistency, options.read_write)?,
        (None, Tree::One(mounted)) => mounted.spec.path = direct_path(&mounted.spec),
        (None, Tree::Several(places)) => {
            places.iter_mut().for_each(|p| p.mounted.spec.path = direct_path(&p.mounted.spec));
        }
    }
    Ok(Resolved { tree, consistency, follows })
}

/// Tells a tenant early what the masters and workers would refuse later.
fn check_tenant(own: &Peer, tree: &Tree, consistency: Consistency, write: bool) -> Result<()> {
    tree.sources().try_for_each(|mounted| own.check_dataset(&mounted.session, write))?;
    if consistency.is_strict() {
        let text = "the mount of a tenant gets no leases, so it cannot be strict: use -o consistency=ttl=60";
        return Err(Error::new(Kind::Invalid, text));
    }
    Ok(())
}

/// All mounts of a dataset, or the one at `path`. Its only one is the whole mount, whatever its
/// path.
fn of_dataset(dataset: Dataset, path: &str, options: &MountOptions) -> Result<Tree> {
    let cache = cache_policy(&dataset);
    let Dataset { name, mounts, .. } = dataset;
    let mut places = Vec::new();
    for mount in mounts {
        let mut spec = SourceSpec::from_record(&mount.source_json).context(format!("dataset `{name}`"))?;
        if matches!(options.secret, source::SecretRef::Files(_) | source::SecretRef::Process(_)) {
            spec.secret = options.secret.clone();
        }
        spec.options.extend(options.source.clone());
        let mounted = Mounted { spec, keys: options.keys.clone(), cache, session: name.clone() };
        places.push(Place { path: mount.path, read_only: false, mounted });
    }
    if path == "/" {
        return match <[Place; 1]>::try_from(places) {
            Ok([only]) => Ok(Tree::One(Box::new(only.mounted))),
            Err(places) => Tree::of(places),
        };
    }
    let paths: Vec<String> = places.iter().map(|p| p.path.clone()).collect();
    let found = places.into_iter().find(|p| p.path == path).ok_or_else(|| {
        let text = format!("dataset `{name}` has no mount at {path}, only at {}", paths.join(", "));
        Error::new(Kind::NotFound, text)
    })?;
    Ok(Tree::One(Box::new(found.mounted)))
}

/// The path of a source without detours. Volumes are found by it, and their limits must hold on
/// every way to them.
fn direct_path(spec: &SourceSpec) -> String {
    match spec.kind {
        // One that is not there is refused later, under the name that was given.
        SourceKind::File => std::fs::canonicalize(&spec.path)
            .ok()
            .and_then(|path| path.into_os_string().into_string().ok())
            .unwrap_or_else(|| spec.path.clone()),
        SourceKind::Nfs => {
            let mut names = Vec::new();
            for name in spec.path.split('/') {
                match name {
                    "" | "." => {}
                    ".." => drop(names.pop()),
                    name => names.push(name),
                }
            }
            format!("/{}", names.join("/"))
        }
        SourceKind::Oss | SourceKind::S3 => spec.path.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn sources_have_directories_of_their_own() {
        let tree = |paths: &[&str]| {
            let spec = SourceSpec::parse("file:///x", BTreeMap::new(), Default::default()).expect("source");
            let mounted = Mounted { spec, keys: None, cache: CachePolicy::default(), session: "x".into() };
            let place = |path: &&str| Place { path: (*path).into(), read_only: false, mounted: mounted.clone() };
            Tree::of(paths.iter().map(place).collect())
        };
        assert!(matches!(tree(&["/"]), Ok(Tree::One(_))));
        for several in [&[][..], &["/a"], &["/a", "/b/c", "/b/d", "/ab"]] {
            assert!(matches!(tree(several), Ok(Tree::Several(places)) if places.len() == several.len()), "{several:?}");
        }
        for bad in [&["/", "/a"][..], &["/a", "/a/b"], &["/a", "/a"], &["/a//b"], &["/.."], &["a"]] {
            assert!(tree(bad).is_err_and(|e| e.is(Kind::Invalid)), "{bad:?}");
        }
    }
}
