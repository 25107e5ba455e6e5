//! Starts the sources of a mount without mounting them.
//!
//! A gateway thus gets the sessions, leases, quotas, snapshots and renewed keys of a mount from the
//! same code. It has no supervisor, because its clients repeat their requests.

use crate::cluster::MountCluster;
use crate::kernel::NodeSpace;
use crate::resolve::{MountLayout, Resolved, default_consistency, resolve};
use crate::source::{ConnectedSource, Source, SourceContext};
use crate::spec::{MountSpec, Submount};
use efc_common::Result;
use efc_common::source::SourceKind;
use efc_vfs::Vfs;

/// One running source.
pub struct HeadlessSource {
    /// Where it appears in its dataset, such as `/` or `/a/b`.
    pub path: String,
    /// The kind of its origin.
    pub kind: SourceKind,
    source: Source,
}

impl HeadlessSource {
    /// Starts the sources that `spec` names. Its mount point only labels their sessions.
    ///
    /// # Errors
    /// Fails in the same cases as a mount.
    pub async fn start_all(spec: &MountSpec, cluster: &MountCluster) -> Result<Vec<HeadlessSource>> {
        let (cluster, options) = (&cluster.for_another(), &spec.options);
        let Resolved { tree, mut consistency, .. } = resolve(&spec.parsed_source, options, &cluster.remembered).await?;
        if options.consistency.is_none() && !options.masters.is_empty() {
            // Its clients expect to read what any writer has just written.
            consistency =
                default_consistency(Some(consistency), true, cluster.trust.own().is_some_and(|own| own.is_tenant()));
        }
        let places = match tree {
            MountLayout::One(only) => vec![Submount { path: "/".into(), read_only: false, mounted: *only }],
            MountLayout::Several(places) => places,
        };
        let (mut started, source_count, mountpoint) =
            (Vec::<HeadlessSource>::new(), places.len() as u64, &spec.mountpoint);
        for Submount { path, mounted, .. } in places {
            let (kind, space) = (mounted.spec.kind, NodeSpace::default());
            let context = SourceContext {
                spec,
                consistency,
                cluster,
                supervisor: None,
                duplicates: None,
                mountpoint,
                space,
                source_count,
            };
            match async { Source::start(context, ConnectedSource::new(mounted, options, false).await?, None).await }
                .await
            {
                Ok(source) => {
                    source.vfs.begin();
                    started.push(HeadlessSource { path, kind, source });
                }
                Err(e) => {
                    // Nothing has been written yet.
                    futures::future::join_all(started.iter().map(HeadlessSource::stop)).await;
                    return Err(e);
                }
            }
        }
        Ok(started)
    }

    /// Returns the file system.
    pub fn vfs(&self) -> &Vfs {
        &self.source.vfs
    }

    /// Returns the name of the dataset, or the URL of the source.
    pub fn dataset(&self) -> &str {
        &self.source.cluster.who.dataset
    }

    /// Flushes the source, and ends its session.
    ///
    /// # Errors
    /// See [`Vfs::shut_down`].
    pub async fn stop(&self) -> Result<()> {
        let flushed = self.source.vfs.shut_down().await;
        self.source.stop().await;
        flushed
    }
}
