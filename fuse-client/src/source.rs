//! Connects a running source to the kernel and to the supervisor.
//!
//! A mount has one source or several (see [`crate::multi_source`]).

use crate::fuse::{FuseFs, ImageFs, KernelCache, SourceKeeper, report_resent};
use crate::kernel::{DuplicateRequestCache, NodeSpace};
use crate::questions::HelpDesk;
use crate::shared::visible_path;
use crate::supervisor::SupervisorLink;
use efc_catalog::warm::WarmTarget;
use efc_common::Result;
use efc_common::policy::Consistency;
use efc_source::cluster::MountCluster;
use efc_source::spec::MountSpec;
use efc_source::{ConnectedSource, RunningSource, SourceUser};
use efc_vfs::{Failover, Image, InheritedSource};
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

/// What all sources of a mount share.
pub(crate) struct MountContext {
    pub(crate) spec: MountSpec,
    pub(crate) consistency: Consistency,
    pub(crate) cluster: Arc<MountCluster>,
    pub(crate) supervisor: Option<Arc<SupervisorLink>>,
    /// The duplicate request cache of the FUSE connection, if failover is enabled.
    pub(crate) duplicates: Option<Arc<DuplicateRequestCache>>,
    pub(crate) desk: Arc<HelpDesk>,
}

/// A source that answers the kernel.
pub(crate) struct Source {
    running: RunningSource,
    pub(crate) fs: Arc<FuseFs>,
    /// With `erofs`, this answers the kernel instead of `fs`.
    pub(crate) image: Option<Arc<ImageFs>>,
}

impl Deref for Source {
    type Target = RunningSource;

    fn deref(&self) -> &RunningSource {
        &self.running
    }
}

impl Source {
    /// Returns the tree at `path` in this source, which is shown `at` a path of its own.
    pub(crate) fn tree(&self, at: String, path: String) -> WarmTarget {
        let names = self.vfs.source().catalog().clone();
        WarmTarget { names, peers: self.cluster.peers.clone(), root: self.vfs.root(), at, path }
    }
}

impl MountContext {
    /// Starts one of `source_count` sources, which appears at `mountpoint` with its nodes in
    /// `space`. After a takeover, `saved` holds the predecessor's state.
    ///
    /// The caller starts the background tasks of `vfs`, once the FUSE session is running.
    ///
    /// # Errors
    /// See [`RunningSource::start`].
    pub(crate) async fn start(
        &self,
        source: ConnectedSource,
        mountpoint: &Path,
        space: NodeSpace,
        source_count: u64,
        saved: Option<InheritedSource>,
    ) -> Result<Source> {
        let MountContext { spec, consistency, cluster, supervisor, duplicates, desk } = self;
        let inherited = saved.unwrap_or_default();
        let kernel = Arc::new(KernelCache::new(space, mountpoint.into()));
        let is_successor = inherited.nodes.is_some();
        let failover = supervisor.clone().zip(duplicates.clone()).map(|(link, duplicates)| {
            let keeper = SourceKeeper { supervisor: link, duplicates, space };
            Failover { keeper: Arc::new(keeper), inherited }
        });
        let consistency = *consistency;
        let shown_path = &visible_path(mountpoint, &spec.options);
        let downstream = kernel.clone();
        let user = SourceUser { spec, consistency, cluster, mountpoint, shown_path, source_count, downstream };
        let running = RunningSource::start(user, source, failover).await?;
        if is_successor && let Some(duplicates) = duplicates.clone() {
            running.tasks.spawn(report_resent(duplicates));
        }
        let vfs = running.vfs.clone();
        let is_alone = space == NodeSpace::default();
        let viewed = if spec.options.erofs { running.snapshot.as_ref() } else { None };
        let image = viewed.map(|snapshot| Image::new(vfs.clone(), snapshot.backend.index())).transpose();
        let image = image.inspect_err(|_| running.tasks.cancel())?.map(|image| Arc::new(ImageFs(image)));
        let fs = Arc::new(FuseFs { is_alone, vfs, kernel, duplicates: duplicates.clone(), desk: desk.clone() });
        Ok(Source { running, fs, image })
    }
}
