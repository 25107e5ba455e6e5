//! Connects a source to its origin.

use crate::options::MountOptions;
use crate::spec::ResolvedSource;
use efc_backend::connect::{Connected, connect_counted};
use efc_client::peers::{Peers, PeersOptions};
use efc_client::ring::RingWatch;
use efc_client::wire::Identity;
use efc_common::Result;
use efc_common::node::Node;
use efc_common::source::SourceSpec;
use std::sync::Arc;

const FOR_EVER: &str = "3650d";

/// Returns how a mount reaches its origin. Workers keep the usual limit for retries. When they give
/// up, the mount reads for itself.
fn for_mount(spec: &SourceSpec) -> SourceSpec {
    let mut own = spec.clone();
    own.options.extend(spec.is_hard().then(|| ("retry_timeout".into(), FOR_EVER.into())));
    own
}

/// A source that is connected to its origin.
pub struct ConnectedSource {
    /// The source, with the keys to send to the workers.
    pub mounted: ResolvedSource,
    /// The connection.
    pub origin: Connected,
    /// The top directory at the origin. A snapshot or a named commit may not need the origin.
    pub(crate) root: Option<Node>,
}

impl ConnectedSource {
    /// Connects for a command, which sends nothing to the origin yet.
    ///
    /// # Errors
    /// Fails if an option or credential is invalid.
    pub async fn for_command(mounted: ResolvedSource) -> Result<ConnectedSource> {
        let origin = connect_counted(&mounted.spec, mounted.keys.as_ref()).await?;
        ConnectedSource { mounted, origin, root: None }.with_keys().await
    }

    /// Connects for a file system, and fetches the root directory. A source that `resumes` an
    /// earlier mount process waits for revoked keys to be replaced, as that process would have.
    ///
    /// # Errors
    /// Fails if an option or credential is invalid, or with the origin's error.
    pub async fn new(mounted: ResolvedSource, options: &MountOptions, resumes: bool) -> Result<ConnectedSource> {
        let own = for_mount(&mounted.spec);
        let origin = connect_counted(&own, mounted.keys.as_ref()).await?;
        if resumes && let Some(signer) = &origin.signer {
            signer.assume_accepted();
        }
        let is_frozen = options.snapshot.is_some() || own.named_commit().is_some();
        let root = if is_frozen { None } else { Some(origin.backend.root().await?) };
        ConnectedSource { mounted, origin, root }.with_keys().await
    }

    /// Connects to an NFS export again, in another major `version`. Workers follow its locators.
    pub(crate) async fn switch_version(&mut self, version: &str) -> Result<()> {
        let mut own = for_mount(&self.mounted.spec);
        own.options.insert("vers".into(), version.into());
        let origin = connect_counted(&own, None).await?;
        self.root = Some(origin.backend.root().await?);
        self.origin = origin;
        Ok(())
    }

    async fn with_keys(mut self) -> Result<ConnectedSource> {
        if let Some(signer) = &self.origin.signer {
            self.mounted.keys = signer.keys_to_send().await?;
        }
        Ok(self)
    }

    /// Returns a client for the workers that cache this source, under its policy and its limits.
    pub fn peers(&self, ring: Arc<RingWatch>, me: Identity, options: PeersOptions) -> Peers {
        let ResolvedSource { spec, keys, cache, .. } = self.mounted.clone();
        Peers::new(
            ring,
            spec,
            keys,
            me,
            PeersOptions { cache, throttle: Some(self.origin.throttle.clone()), ..options },
        )
    }
}
