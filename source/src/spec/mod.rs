//! [`MountSpec`], the validated description of a mount.
//!
//! The command line and the CSI driver each build one, and everything below them takes it. A mount
//! consists of several processes, so a spec can also be turned back into a command line.

mod source;

pub use source::{Orchestrator, ResolvedSource, SourceArg, SourceList, Submount, parse_source};

use crate::options::{MountOptions, escaped, master_option, split, trust_option, with_absolute_paths};
use efc_backend::object::options_from_env;
use efc_common::cli::{LogArgs, absolute_path};
use efc_common::error::Context as _;
use efc_common::log::Format;
use efc_common::policy::Consistency;
use efc_common::snapshot::AUTO;
use efc_common::source::{dataset_of, snapshot_of};
use efc_common::{Error, Kind, Result};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// What to mount, where, and how. It does not depend on the working directory or on the caller's
/// choice of cluster in the environment, which later processes of the mount do not share.
#[derive(Debug, Clone)]
pub struct MountSpec {
    /// The `SOURCE` argument as the user gave it.
    pub source: String,
    /// What that argument stands for.
    pub parsed_source: SourceArg,
    /// An absolute path. For a gateway, it only labels the sessions.
    pub mountpoint: PathBuf,
    /// The options in `-o` syntax, one per element.
    pub option_texts: Vec<String>,
    /// The same, parsed.
    pub options: MountOptions,
    /// Where and what to log.
    pub log: LogArgs,
    /// The address on which to serve metrics.
    pub http: Option<String>,
    orchestrator: &'static dyn Orchestrator,
}

impl MountSpec {
    /// Validates a mount. `options` are `-o` arguments.
    ///
    /// # Errors
    /// Names the invalid source or option, or the missing parent of the mountpoint.
    pub fn new(
        source: &str,
        mountpoint: &Path,
        options: &[String],
        mut log: LogArgs,
        orchestrator: &'static dyn Orchestrator,
    ) -> Result<MountSpec> {
        let mountpoint = absolute(mountpoint)?;
        let mut option_texts = with_absolute_paths(options)?;
        log.log_file = log.log_file.map(absolute_path).transpose()?;
        option_texts.extend(masters_from_env(options).as_deref().map(master_option));
        let who = (rustix::process::getuid().as_raw(), rustix::process::getgid().as_raw());
        let mut options = MountOptions::parse(&[&orchestrator.labels().options()[..], &option_texts].concat(), who)?;
        // The trust settings may come from `EFC_PKI` or `EFC_INSECURE`. Record them as an option.
        if !options.masters.is_empty() {
            option_texts.extend(trust_option(&options.trust).filter(|o| !option_texts.contains(o)));
        }
        for (name, value) in options_from_env(source, &options.source)? {
            option_texts.push(format!("{name}={}", escaped(&value)));
            options.source.insert(name, value);
        }
        settle_snapshot(source, &mut options)?;
        let parsed_source = SourceArg::parse(source, &options, orchestrator)?;
        let source = source.into();
        Ok(MountSpec { source, parsed_source, mountpoint, option_texts, options, log, http: None, orchestrator })
    }

    /// Describes a mount of the same source at another place, with other options.
    ///
    /// # Errors
    /// See [`MountSpec::new`].
    pub fn moved_to(&self, mountpoint: &Path, options: &[String]) -> Result<MountSpec> {
        let moved = MountSpec::new(&self.source, mountpoint, options, self.log.clone(), self.orchestrator)?;
        // A shared mount is recognised by its path, so links in the path must stay.
        Ok(MountSpec { mountpoint: mountpoint.into(), http: self.http.clone(), ..moved })
    }

    /// Returns the command line for another process of the same mount.
    pub fn command_line(&self) -> Vec<OsString> {
        let mut all: Vec<OsString> = vec!["mount".into(), self.source.clone().into(), self.mountpoint.clone().into()];
        let mut with = |name: &str, value: OsString| all.extend([name.into(), value]);
        with("--log-level", self.log.log_level.clone().into());
        with("--log-format", if self.log.log_format == Format::Json { "json" } else { "text" }.into());
        if let Some(file) = &self.log.log_file {
            with("--log-file", file.into());
        }
        if let Some(address) = &self.http {
            with("--http", address.into());
        }
        for o in &self.option_texts {
            with("-o", o.into());
        }
        all
    }
}

/// Returns the value of `EFC_MASTER` if it names the mount's cluster, because no option does.
pub fn masters_from_env(options: &[String]) -> Option<String> {
    let has_option = split(options).iter().any(|(name, _)| name == "master");
    std::env::var("EFC_MASTER").ok().filter(|masters| !has_option && !masters.trim().is_empty())
}

/// Makes `path` absolute and resolves symbolic links in its parent.
///
/// The last component is never accessed, because it may be a dead mount.
pub fn absolute(path: &Path) -> Result<PathBuf> {
    let path = absolute_path(path)?;
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => {
            let parent =
                fs_err::canonicalize(parent).context(format!("mountpoint {} cannot be found", path.display()))?;
            Ok(parent.join(name))
        }
        _ => Ok(path),
    }
}

/// Takes the snapshot from `dataset://NAME@SNAPSHOT`, and checks the options that concern it.
fn settle_snapshot(source: &str, options: &mut MountOptions) -> Result<()> {
    let refuse = |text: &str| Err(Error::new(Kind::Invalid, text));
    let named = snapshot_of(source).map(String::from);
    if named.is_some() && options.snapshot.is_some() && named != options.snapshot {
        return refuse("the source and the option `snapshot` name different snapshots");
    }
    options.snapshot = named.or(options.snapshot.take());
    match options.snapshot.as_deref() {
        None if options.erofs || options.index.is_some() => {
            refuse("`erofs` and `index` are for snapshots; mount dataset://NAME@SNAPSHOT, or add -o snapshot=NAME")
        }
        None => Ok(()),
        Some("") => refuse("the snapshot has no name; `efc snapshot list` shows all"),
        Some(_) if options.read_write => refuse("a snapshot is read-only; remove -o rw"),
        Some(_) if options.record.is_some() || options.replay.is_some() => {
            refuse("a snapshot has no traces; remove `record` and `replay`, or mount the source itself")
        }
        Some(_) if options.erofs && options.sidecar.is_some() => refuse("a sidecar cannot serve -o erofs"),
        Some(wanted) if options.index.is_some() && dataset_of(source).is_some() && wanted != AUTO => {
            refuse("the masters know where a dataset's snapshots are; remove -o index")
        }
        Some(_) => {
            options.consistency = Some(Consistency::Immutable);
            options.ttl_max = None;
            Ok(())
        }
    }
}
