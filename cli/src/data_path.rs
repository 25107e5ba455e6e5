//! Parses and resolves the three ways to name data: a path in a mount, `dataset://NAME/PATH` and
//! the URL of a store (decision 0058).

use crate::context::Context;
use crate::mounts;
use efc_backend::object::options_from_env;
use efc_catalog::warm::part_of;
use efc_client::master::MasterClient;
use efc_common::read_list::WHOLE;
use efc_common::snapshot::split;
use efc_common::source::{SecretRef, SourceSpec};
use efc_common::{Error, Kind, Result};
use efc_fuse::control::{self, Request, RunningMount};
use efc_fuse::kernel::MountInfo;
use efc_proto::control::{Dataset, DatasetRef, Mount};
use efc_proto::convert::cache_policy;
use efc_proto::telemetry::Target;
use efc_source::options::MountOptions;
use efc_source::resolve::resolve;
use efc_source::spec::{ResolvedSource, SourceArg, Submount};
use efc_sync::{SyncSide, TreeAddress};
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Where a [`DataPath`] starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Root {
    /// The name of a dataset, and any `@SNAPSHOT`.
    Dataset(String),
    /// The whole URL, because only the store knows whether it ends in a file.
    Store(String),
    /// The mountpoint of an EFC mount on this host.
    Mount(PathBuf),
}

/// A file or directory that a command names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DataPath {
    pub(crate) root: Root,
    /// The names below the root. They are bytes, because names at an origin need not be UTF-8.
    pub(crate) parts: Vec<Vec<u8>>,
    /// The bytes of each file that are meant.
    pub(crate) ranges: Vec<Range<u64>>,
}

impl DataPath {
    /// Parses an argument. A path means what its symbolic links lead to.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] for a malformed `dataset://`, or a path outside all EFC mounts.
    pub(crate) fn parse(text: impl AsRef<OsStr>) -> Result<DataPath> {
        DataPath::parse_with(&mounts::table()?, &follow_links(text.as_ref()))
    }

    /// Like [`DataPath::parse`], with a [`mounts::table`] that was read before. It follows no links
    /// within a mount, and so never waits for one.
    pub(crate) fn parse_with(table: &[MountInfo], text: &OsStr) -> Result<DataPath> {
        let shown = text.to_string_lossy();
        let invalid = |what: &str| Error::new(Kind::Invalid, format!("`{shown}` {what}"));
        let (root, parts) = if let Some(rest) = text.as_bytes().strip_prefix(b"dataset://") {
            let (name, path) = rest.split_at(rest.iter().position(|b| *b == b'/').unwrap_or(rest.len()));
            let name = str::from_utf8(name).ok().filter(|name| !name.is_empty());
            let name = name.ok_or_else(|| invalid("has no dataset name; use dataset://name/path"))?;
            (Root::Dataset(name.into()), names(path))
        } else if shown.contains("://") {
            (Root::Store(shown.to_string()), Vec::new())
        } else {
            let at = mounts::locate(table, Path::new(text))?;
            (Root::Mount(at.mountpoint), names(at.path))
        };
        if parts.iter().any(|name| name == b"." || name == b"..") {
            return Err(invalid("has `.` or `..` in its path; use a path without them"));
        }
        Ok(DataPath { root, parts, ranges: vec![WHOLE] })
    }

    /// Returns the path below the root, without a leading slash.
    pub(crate) fn relative(&self) -> String {
        show(&self.parts).split_off(1)
    }
}

impl fmt::Display for Root {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Root::Dataset(name) => write!(f, "dataset://{name}"),
            Root::Store(url) => f.write_str(url.trim_end_matches('/')),
            Root::Mount(mountpoint) => mountpoint.display().fmt(f),
        }
    }
}

impl fmt::Display for DataPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.root {
            Root::Store(url) => f.write_str(url),
            root => write!(f, "{root}{}", show(&self.parts)),
        }
    }
}

/// Returns where a path leads. A URL, or a path that leads nowhere, is returned as it is.
pub(crate) fn follow_links(text: &OsStr) -> OsString {
    if text.to_string_lossy().contains("://") {
        return text.into();
    }
    fs_err::canonicalize(Path::new(text)).map_or_else(|_| text.into(), Into::into)
}

/// Returns the URL of its directory and its name, if `url` names a file.
///
/// # Errors
/// Returns [`Kind::NotFound`] if it names nothing, or the store's error.
pub(crate) async fn split_file<'a>(url: &'a str, store: &StoreArgs) -> Result<Option<(&'a str, &'a str)>> {
    let address = TreeAddress { spec: store.source(url)?, below: Vec::new(), is_dataset: false };
    let is_file = SyncSide::find(address, false).await?.only.is_some();
    Ok(url.trim_end_matches('/').rsplit_once('/').filter(|_| is_file))
}

/// Splits a path into its names.
pub(crate) fn names(path: impl AsRef<[u8]>) -> Vec<Vec<u8>> {
    path.as_ref().split(|b| *b == b'/').filter(|name| !name.is_empty()).map(Into::into).collect()
}

/// Formats names as `/a/b`, or as `/` if there are none.
pub(crate) fn show(parts: &[Vec<u8>]) -> String {
    format!("/{}", String::from_utf8_lossy(&parts.join(&b'/')))
}

/// The options for a source that a command names by its URL.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct StoreArgs {
    /// Options of the store (see `efc mount --help`), comma separated; may be repeated
    #[arg(short, long = "option", value_name = "OPTIONS")]
    options: Vec<String>,
    /// Where a bucket's credentials are: env (default), dir:/path, role[:NAME], oidc or anonymous
    #[arg(long, value_name = "REF")]
    secret: Option<String>,
}

impl StoreArgs {
    /// Returns these options, followed by `more`.
    pub(crate) fn with(&self, more: &[String]) -> StoreArgs {
        StoreArgs { options: [&self.texts(), more].concat(), secret: None }
    }

    fn texts(&self) -> Vec<String> {
        self.options.iter().cloned().chain(self.secret.iter().map(|secret| format!("secret={secret}"))).collect()
    }

    /// Parses the options, and refuses those that only a mount would use.
    pub(crate) fn parse(&self) -> Result<MountOptions> {
        if self.options == ["json"] {
            return Err(Error::new(Kind::Invalid, "-o takes the options of a store; use --json for JSON output"));
        }
        let options = MountOptions::parse(&self.texts(), (0, 0))?;
        match options.given.iter().find(|name| !["secret", "passwd_file", "acl", "noacl"].contains(name)) {
            Some(name) => Err(Error::new(Kind::Invalid, format!("option `{name}` is only for mounts; remove it"))),
            None => Ok(options),
        }
    }

    /// Returns whether there are options that tell how to reach a store.
    pub(crate) fn is_given(&self) -> Result<bool> {
        self.parse().map(|options| !options.source.is_empty() || options.secret != SecretRef::Env)
    }

    /// Fails if there are such options, although `what` has no use for them.
    pub(crate) fn refuse_for(&self, what: impl fmt::Display) -> Result<()> {
        let text = || format!("{what} takes no options; -o and --secret are for the URL of a store");
        if self.is_given()? { Err(Error::new(Kind::Invalid, text())) } else { Ok(()) }
    }

    /// Parses the options, and adds those that the environment sets for the store at `url`.
    pub(crate) fn parse_for(&self, url: &str) -> Result<MountOptions> {
        let mut options = self.parse()?;
        options.source.extend(options_from_env(url, &options.source)?);
        Ok(options)
    }

    /// Returns the source at `url`, with these options and those of the environment.
    pub(crate) fn source(&self, url: &str) -> Result<SourceSpec> {
        let options = self.parse_for(url)?;
        SourceSpec::parse(url, options.source, options.secret)
    }
}

/// Parses an argument that names a whole dataset, as `NAME` or `dataset://NAME`.
pub(crate) fn dataset_name(text: &str) -> std::result::Result<String, std::convert::Infallible> {
    Ok(text.strip_prefix("dataset://").map_or(text, |name| name.trim_end_matches('/')).into())
}

/// Fetches the definition of the dataset `name` from the masters. It may end in `@SNAPSHOT`.
///
/// # Errors
/// Returns [`Kind::NotFound`], with a hint on listing datasets, if it does not exist.
pub(crate) async fn get(master: &MasterClient, name: &str) -> Result<Dataset> {
    find(master, name, false).await
}

/// Like [`get`], and can add how current the mirrors are.
pub(crate) async fn find(master: &MasterClient, name: &str, with_mirror_status: bool) -> Result<Dataset> {
    let name = split(name).0;
    match master.find_dataset(&DatasetRef { name: name.into(), id: 0, with_mirror_status }).await {
        Err(e) if e.is(Kind::NotFound) => Err(Error::new(
            Kind::NotFound,
            format!("there is no dataset `{name}`; `efc dataset list` shows all datasets"),
        )),
        other => other,
    }
}

/// Parses the source of one of a dataset's mounts.
///
/// # Errors
/// See [`SourceSpec::from_record`].
pub(crate) fn source_of(dataset: &str, mount: &Mount) -> Result<SourceSpec> {
    SourceSpec::from_record(&mount.source_json).map_err(|e| e.with("dataset", dataset).with("mount", &mount.path))
}

/// Returns the source of a dataset that can have snapshots.
///
/// # Errors
/// Returns [`Kind::Unsupported`] if it has several.
pub(crate) fn only_source(dataset: &Dataset) -> Result<SourceSpec> {
    let [only] = &dataset.mounts[..] else {
        let text = format!("a snapshot is of one source, and dataset `{}` has several", dataset.name);
        return Err(Error::new(Kind::Unsupported, text));
    };
    source_of(&dataset.name, only)
}

/// What a [`Root`] stands for.
#[derive(Default)]
pub(crate) struct Sources {
    /// Each source, with its path below the root.
    pub(crate) places: Vec<Submount>,
    pub(crate) dataset: Option<Dataset>,
    /// The snapshot of `dataset` that is meant.
    pub(crate) snapshot: Option<String>,
}

/// A path within one source.
pub(crate) struct Located {
    pub(crate) spec: SourceSpec,
    /// The path within `spec`.
    pub(crate) below: Vec<String>,
    pub(crate) dataset: Option<Dataset>,
    /// The path of `spec` below the root.
    pub(crate) at: String,
    pub(crate) snapshot: Option<String>,
}

impl Located {
    /// Returns the source whose top is this path.
    pub(crate) fn into_source(mut self) -> SourceSpec {
        for name in self.below {
            let top = &self.spec.path;
            self.spec.path = match self.spec.kind.takes_keys() {
                true => format!("{top}{name}/"),
                false => format!("{}/{name}", top.trim_end_matches('/')),
            };
        }
        SourceSpec { path: self.spec.canonical_path(), ..self.spec }
    }
}

impl Root {
    /// Returns whether this is a mount that belongs to another user, or lies outside this Pod.
    pub(crate) fn is_foreign(&self) -> bool {
        matches!(self, Root::Mount(mountpoint) if !control::may_control(mountpoint))
    }

    /// Returns a client for the masters of the mount, or else for those of the command.
    pub(crate) async fn master(&self, context: &Context) -> Result<MasterClient> {
        let Root::Mount(mountpoint) = self else { return context.master() };
        let mount: RunningMount = control::query(mountpoint, &Request::Status).await?;
        MasterClient::new(mount.masters, &context.trust.load()?)
    }

    /// Asks the masters or the mount for the sources. It sends nothing to an origin.
    ///
    /// # Errors
    /// Returns [`Kind::NotFound`] for an unknown dataset, or [`Kind::Invalid`] for a wrong option.
    pub(crate) async fn sources(&self, context: &Context, store: &StoreArgs) -> Result<Sources> {
        match self {
            Root::Store(url) => {
                let mounted = ResolvedSource::new(store.source(url)?, None);
                let places = vec![Submount { path: "/".into(), read_only: false, mounted }];
                Ok(Sources { places, ..Sources::default() })
            }
            Root::Dataset(name) => {
                store.refuse_for(self)?;
                let dataset = get(&context.master()?, name).await?;
                let mut places = Vec::new();
                for mount in &dataset.mounts {
                    let spec = source_of(&dataset.name, mount)?;
                    let cache = cache_policy(&dataset);
                    let mounted = ResolvedSource { spec, keys: None, cache, session: dataset.name.clone() };
                    places.push(Submount { path: mount.path.clone(), read_only: false, mounted });
                }
                let snapshot = split(name).1.map(Into::into);
                Ok(Sources { places, dataset: Some(dataset), snapshot })
            }
            Root::Mount(mountpoint) => sources_of_mount(mountpoint, context, store).await,
        }
    }
}

/// Resolves the mount's `SOURCE` as the mount has done. Keys in its environment stay its own.
async fn sources_of_mount(mountpoint: &Path, context: &Context, store: &StoreArgs) -> Result<Sources> {
    let mount: RunningMount = control::query(mountpoint, &Request::Status).await?;
    store.parse()?;
    let options = MountOptions::parse(&[mount.options, store.texts()].concat(), (0, 0))?;
    let source = SourceArg::parse(&mount.source, &options, &efc_k8s::Fluid)?;
    let resolved = resolve(&source, &options, &Default::default()).await?;
    let dataset = match &source {
        SourceArg::Dataset { name, .. } => {
            Some(get(&MasterClient::new(mount.masters, &context.trust.load()?)?, name).await?)
        }
        _ => None,
    };
    let snapshot = mount.snapshot.and_then(|shown| Some(shown.rsplit_once('@')?.1.into()));
    let mut places = resolved.tree.into_submounts();
    // The cache knows a file by its handle, which depends on the version.
    for place in places.iter_mut().filter(|place| mount.nfs4.contains(&place.mounted.spec.url())) {
        if matches!(place.mounted.spec.option("vers"), None | Some("3")) {
            place.mounted.spec.options.insert("vers".into(), "4".into());
        }
    }
    Ok(Sources { places, dataset, snapshot })
}

impl DataPath {
    /// Describes this path for the masters. A mount of several URLs has a target for each.
    ///
    /// # Errors
    /// Fails like [`Root::sources`], or with [`Kind::Unsupported`] for the snapshot of a URL.
    pub(crate) async fn targets(&self, context: &Context, store: &StoreArgs) -> Result<Vec<Target>> {
        let Sources { places, dataset, snapshot, .. } = self.root.sources(context, store).await?;
        let path = show(&self.parts);
        let snapshot = snapshot.unwrap_or_default();
        if let Some(Dataset { name, mounts, .. }) = dataset {
            // A mount of one source shows that at its top, wherever the dataset has it.
            let at = match (&self.root, &places[..]) {
                (Root::Mount(_), [only]) if only.path == "/" => {
                    let is_it = |spec: SourceSpec| {
                        spec.id() == only.mounted.spec.id() && spec.canonical_path() == only.mounted.spec.path
                    };
                    let mount = mounts.iter().find(|mount| source_of(&name, mount).is_ok_and(is_it));
                    mount.map_or_default(|mount| names(&mount.path))
                }
                _ => Vec::new(),
            };
            let path = show(&[at, self.parts.clone()].concat());
            return Ok(vec![Target { dataset: name, path, snapshot, source_json: String::new() }]);
        }
        if !snapshot.is_empty() {
            return Err(Error::new(Kind::Unsupported, "the masters do not know the snapshots of a URL; use a dataset"));
        }
        let mut targets = Vec::new();
        for Submount { path: at, mounted: ResolvedSource { mut spec, .. }, .. } in places {
            let Some(mut below) = part_of(at.trim_end_matches('/'), &path) else { continue };
            // A pin can be removed after its files.
            let is_gone = |e: Error| if e.is(Kind::NotFound) { Ok(None) } else { Err(e) };
            if let Root::Store(url) = &self.root
                && let Some((above, name)) = split_file(url, store).await.or_else(is_gone)?
            {
                spec = store.source(above)?;
                below = name.into();
            }
            // The mount that loads it has its own keys.
            if !spec.secret.is_recordable() {
                spec.secret = SecretRef::Env;
            }
            let source_json = spec.to_record()?;
            targets.push(Target {
                dataset: spec.url(),
                path: show(&names(below)),
                snapshot: String::new(),
                source_json,
            });
        }
        Ok(targets)
    }

    /// Returns the one source that holds everything at this path.
    ///
    /// # Errors
    /// Fails like [`Root::sources`], or with [`Kind::Invalid`] if there is no such source.
    pub(crate) async fn locate(&self, context: &Context, store: &StoreArgs) -> Result<Located> {
        let Sources { places, dataset, snapshot, .. } = self.root.sources(context, store).await?;
        let inside = places.iter().filter_map(|place| Some((place, self.parts.strip_prefix(&names(&place.path)[..])?)));
        let whole = match &places[..] {
            [only] if self.parts.is_empty() => Some((only, &[][..])),
            _ => None,
        };
        let holds_another =
            |own: &Submount| places.iter().any(|p| p.path != own.path && names(&p.path).starts_with(&self.parts));
        let found = inside.min_by_key(|(_, rest)| rest.len()).or(whole).filter(|(own, _)| !holds_another(own));
        let (place, rest) = found.ok_or_else(|| {
            let paths = Vec::from_iter(places.iter().map(|place| place.path.as_str())).join(", ");
            Error::new(Kind::Invalid, format!("`{self}` is not within one source; it has several, at {paths}"))
        })?;
        let below = rest.iter().map(|name| String::from_utf8_lossy(name).into_owned()).collect();
        Ok(Located { spec: place.mounted.spec.clone(), below, dataset, at: place.path.clone(), snapshot })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_three_forms_are_told_apart() {
        let table = efc_fuse::kernel::parse_mountinfo(b"36 20 0:52 / /mnt rw - fuse.efc oss://b ro\n");
        let parse = |text: &[u8]| DataPath::parse_with(&table, OsStr::from_bytes(text));
        for (text, root, relative) in [
            ("dataset://x@v1//a/b/", Root::Dataset("x@v1".into()), "a/b"),
            ("dataset://x", Root::Dataset("x".into()), ""),
            ("s3://b/a", Root::Store("s3://b/a".into()), ""),
            ("/mnt/a/b", Root::Mount("/mnt".into()), "a/b"),
        ] {
            let path = parse(text.as_bytes()).expect(text);
            assert_eq!((path.relative().as_str(), path.root), (relative, root));
        }
        for bad in ["dataset://", "dataset:///a", "dataset://x/../y", "/proc"] {
            assert!(parse(bad.as_bytes()).is_err_and(|e| e.is(Kind::Invalid)), "{bad}");
        }
        assert_eq!(parse(b"dataset://x/\xff").expect("parse a non-UTF-8 path").parts, [b"\xff".to_vec()]);
    }
}
