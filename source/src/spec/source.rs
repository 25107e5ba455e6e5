//! Parses the `SOURCE` argument of `efc mount`, and describes the sources that it stands for.

use crate::options::{MountOptions, PodLabels};
use efc_common::policy::CachePolicy;
use efc_common::source::{self, SourceSpec, StaticKeys};
use efc_common::{Error, Kind, Result};
use std::fmt::Debug;
use std::path::{Path, PathBuf};

/// A system that starts mounts and keeps their list of sources in a file, such as a Kubernetes
/// operator. The `SOURCE` of such a mount is `SCHEME:///PATH/OF/THE/FILE`.
pub trait Orchestrator: Debug + Sync {
    /// Returns the scheme of the sources that name such a file.
    fn scheme(&self) -> &'static str;

    /// Reads the current list of sources. A running mount calls this every second.
    ///
    /// # Errors
    /// Fails if the file is missing or invalid.
    fn sources(&self, file: &Path) -> Result<Vec<Submount>>;

    /// Returns the labels for a mount whose options set none.
    fn labels(&self) -> PodLabels;
}

/// A file with a list of sources, which may change while it is mounted.
#[derive(Debug, Clone)]
pub struct SourceList {
    file: PathBuf,
    orchestrator: &'static dyn Orchestrator,
}

impl SourceList {
    /// Returns the list that `source` names, or `None` if it has another scheme.
    fn parse(source: &str, orchestrator: &'static dyn Orchestrator) -> Result<Option<SourceList>> {
        let scheme = orchestrator.scheme();
        match source.split_once("://").filter(|(found, _)| *found == scheme) {
            None => Ok(None),
            Some((_, file)) if file.starts_with('/') => Ok(Some(SourceList { file: file.into(), orchestrator })),
            Some(_) => {
                Err(Error::new(Kind::Invalid, format!("source `{source}` must be {scheme}:///PATH/OF/THE/FILE")))
            }
        }
    }

    /// Returns the current list.
    ///
    /// # Errors
    /// See [`Orchestrator::sources`].
    pub fn read(&self) -> Result<Vec<Submount>> {
        self.orchestrator.sources(&self.file)
    }
}

/// A parsed `SOURCE` argument.
#[derive(Debug, Clone)]
pub enum SourceArg {
    /// The URL of an origin.
    Store(SourceSpec),
    /// A dataset registered with the masters, or one source within that dataset.
    Dataset {
        /// The name of the dataset.
        name: String,
        /// The path of one source within the dataset, or `/` for all of them.
        path: String,
    },
    /// The sources that an [`Orchestrator`] lists.
    List(SourceList),
}

impl SourceArg {
    /// Parses any `SOURCE` argument.
    ///
    /// # Errors
    /// See [`parse_source`].
    pub fn parse(text: &str, options: &MountOptions, orchestrator: &'static dyn Orchestrator) -> Result<SourceArg> {
        SourceList::parse(text, orchestrator)?.map_or_else(|| parse_source(text, options), |list| Ok(Self::List(list)))
    }
}

/// Parses a `SOURCE` argument that names an origin or a dataset.
///
/// # Errors
/// Returns [`Kind::Invalid`] if the argument is malformed or conflicts with `options`.
pub fn parse_source(text: &str, options: &MountOptions) -> Result<SourceArg> {
    let Some((name, path)) = source::dataset_of(text) else {
        let spec = SourceSpec::parse(text, options.source.clone(), options.secret.clone())?;
        if let Some(name) = &options.nfs_option
            && !spec.kind.is_nas()
        {
            return Err(Error::new(Kind::Invalid, format!("option `{name}` applies only to nfs:// sources")));
        }
        return Ok(SourceArg::Store(spec));
    };
    if name.is_empty() {
        return Err(Error::new(Kind::Invalid, format!("source `{text}` has no dataset; write dataset://name")));
    }
    let is_per_mount = |name: &str| name == "prefetch" || source::RATES.contains(&name);
    if let Some(option) = options.source.keys().find(|name| !is_per_mount(name)) {
        let text = format!("option `{option}` is set by the dataset; remove it (see efc dataset show {name})");
        return Err(Error::new(Kind::Invalid, text));
    }
    if options.masters.is_empty() {
        return Err(Error::new(
            Kind::Invalid,
            format!("source `{text}` is a dataset and needs a cluster; pass `-o master=HOST:PORT` or set EFC_MASTER"),
        ));
    }
    Ok(SourceArg::Dataset { name: name.into(), path: format!("/{}", path.trim_matches('/')) })
}

/// A source to mount, together with its credentials and cache policy.
#[derive(Debug, Clone, PartialEq)]
pub struct ResolvedSource {
    /// The URL and options of the source.
    pub spec: SourceSpec,
    /// The keys to send to workers along with the source.
    pub keys: Option<StaticKeys>,
    /// How workers cache the source's data.
    pub cache: CachePolicy,
    /// The dataset name or source URL that the mount's session reports to the masters. A dataset
    /// cannot be deleted while a session uses it.
    pub session: String,
}

impl ResolvedSource {
    /// Describes a source that belongs to no dataset.
    pub fn new(spec: SourceSpec, keys: Option<StaticKeys>) -> ResolvedSource {
        ResolvedSource { session: spec.url(), spec, keys, cache: CachePolicy::default() }
    }
}

/// A source that appears at a given path within the mount.
#[derive(Debug, Clone, PartialEq)]
pub struct Submount {
    /// The absolute path within the mount, such as `/a/b`.
    pub path: String,
    /// Whether the source is read-only even on a read-write mount.
    pub read_only: bool,
    /// The source.
    pub mounted: ResolvedSource,
}
