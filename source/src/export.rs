//! Decides how a mount speaks to an NFS export: in which version, and under which leases.
//!
//! Leases are keyed by handles, in a *lease space* that comes from the server's name. A mount
//! therefore shows its server the top directories of the cluster's other mounts. If the server
//! knows one, the mount takes over its lease space. If they share files, it also takes its version.

use crate::ConnectedSource;
use crate::cluster::MountCluster;
use crate::options::MountOptions;
use efc_backend::checksum::from_hex;
use efc_backend::{Overlap, is_version_4};
use efc_client::master::MasterClient;
use efc_common::error::Context as _;
use efc_common::id::{SourceId, hex};
use efc_common::{Error, Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use std::fmt;

/// The number of exports that are compared concurrently.
const COMPARISONS: usize = 16;

/// How one mount uses an export.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Export {
    pub(crate) lease_space: SourceId,
    /// The locator of the mount's top directory.
    top: Vec<u8>,
}

impl fmt::Display for Export {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", hex(&self.lease_space.0), hex(&self.top))
    }
}

impl Export {
    fn parse(text: &str) -> Option<Export> {
        let (space, top) = text.split_once(' ')?;
        Some(Export {
            lease_space: SourceId(from_hex(space, 16)?.try_into().ok()?),
            top: from_hex(top, top.len() / 2)?,
        })
    }

    fn of(source: &ConnectedSource, lease_space: SourceId) -> Export {
        Export { lease_space, top: source.root.as_ref().map_or_default(|root| root.locator.to_vec()) }
    }

    fn version(&self) -> &'static str {
        if is_version_4(&self.top) { "4" } else { "3" }
    }
}

/// Connects `source` in the version that it must use, and returns its export. Returns `None` for
/// other origins, for snapshots and for tenants, which all take no leases on an export.
///
/// # Errors
/// Returns [`Kind::Conflict`] if it could not share its leases with mounts of the same files, or
/// the error of the masters or the server.
pub(crate) async fn settle(
    source: &mut ConnectedSource,
    cluster: &MountCluster,
    options: &MountOptions,
    is_successor: bool,
) -> Result<Option<Export>> {
    let spec = source.mounted.spec.clone();
    if !spec.kind.is_nas() || source.root.is_none() || cluster.trust.own().is_some_and(|own| own.is_tenant()) {
        return Ok(None);
    }
    let mut export = Export::of(source, spec.id());
    if is_successor {
        // The kernel knows the predecessor's handles.
        if let Some(known) = cluster.remembered.export(&spec.url()).as_deref().and_then(Export::parse) {
            if known.version() != export.version() && may_take(source, known.version()) {
                source.switch_version(known.version()).await?;
            }
            export = Export::of(source, known.lease_space);
        }
        return Ok(Some(export));
    }
    // Only version 4 has locks. As in nfs(5), an option for the MOUNT service asks for version 3.
    let prefers_4 = options.masters.is_empty() || options.replaces_kernel_client();
    let has_choice = spec.option("vers").is_none() && spec.option("mount_port").is_none();
    if prefers_4 && has_choice && export.version() == "3" {
        match source.switch_version("4").await {
            Err(e) if e.is(Kind::Timeout) => return Err(e),
            Err(e) => tracing::info!(source = spec.url(), error = %e, "using NFSv3, because version 4 fails"),
            Ok(()) => export = Export::of(source, spec.id()),
        }
    }
    if !options.masters.is_empty() {
        export = join(source, &cluster.master()?).await?;
    }
    cluster.remembered.keep_export(spec.url(), export.to_string())?;
    Ok(Some(export))
}

/// Returns whether `source` may leave its version for `version`. Version 4 has all that version 3
/// has, so it may override `vers`. The other way would lose the locks at the server.
fn may_take(source: &ConnectedSource, version: &str) -> bool {
    version == "4" || source.mounted.spec.option("vers").is_none()
}

/// Compares `source` with the exports in use, until the masters know of no further one.
async fn join(source: &mut ConnectedSource, master: &MasterClient) -> Result<Export> {
    let mut own = Export::of(source, source.mounted.spec.id());
    let mut has_company = false;
    let mut has_switched = false;
    let mut compared = Vec::new();
    loop {
        let texts = master.join_export(own.to_string(), compared.clone()).await;
        let texts = texts.context(format!("contact the masters {}", master.addrs().join(", ")))?;
        if texts.is_empty() {
            return Ok(own);
        }
        let others = Vec::from_iter(texts.iter().filter_map(|text| Export::parse(text)));
        has_company |= others.iter().any(|other| other.lease_space == own.lease_space);
        let differs = |other: &Export| other.lease_space != own.lease_space || other.version() != own.version();
        let different = Vec::from_iter(others.into_iter().filter(differs));
        let backend = &source.origin.backend;
        let compare =
            async |other: Export| Ok::<_, Error>((backend.overlap_with(&other.top.clone().into()).await?, other));
        let mut found: Vec<_> = stream::iter(different).map(compare).buffered(COMPARISONS).try_collect().await?;
        found.retain(|(overlap, _)| *overlap != Overlap::None);
        found.sort_by_key(|(overlap, _)| *overlap != Overlap::SharesFiles);
        compared.extend(texts);
        for (overlap, other) in found {
            if !std::mem::replace(&mut has_company, true) {
                own.lease_space = other.lease_space;
            }
            if overlap != Overlap::SharesFiles {
                continue;
            }
            if other.lease_space != own.lease_space {
                return Err(conflict(
                    source,
                    "under several names that share no leases; mount those of one name again",
                ));
            }
            if other.version() != own.version() {
                let version = other.version();
                if std::mem::replace(&mut has_switched, true) || !may_take(source, version) {
                    return Err(conflict(source, &format!("over NFSv{version}; use vers={version} on all of them")));
                }
                tracing::info!(source = source.mounted.spec.url(), version, "using the NFS version of other mounts");
                source.switch_version(version).await?;
                own = Export::of(source, own.lease_space);
                compared.clear();
                break;
            }
        }
    }
}

fn conflict(source: &ConnectedSource, how: &str) -> Error {
    let text = format!("this mount would miss the changes and locks of other mounts, which use the same files {how}");
    Error::new(Kind::Conflict, text).with("source", source.mounted.spec.url())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_export_survives_its_text() {
        let export = Export { lease_space: SourceId([7; 16]), top: b"\xffnfs4\0".into() };
        assert_eq!((Export::parse(&export.to_string()).as_ref(), export.version()), (Some(&export), "4"));
        assert_eq!(Export::parse("07 00"), None);
    }
}
