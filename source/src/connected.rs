//! Connects a source to its origin.

use crate::options::MountOptions;
use crate::spec::ResolvedSource;
use efc_backend::connect::{Connected, connect_counted};
use efc_client::peers::{Peers, PeersOptions};
use efc_client::ring::RingWatch;
use efc_client::wire::Identity;
use efc_common::Result;
use efc_common::node::Node;
use std::sync::Arc;

const FOR_EVER: &str = "3650d";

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
        // Workers keep the usual limit. When they give up, this process reads for itself.
        let mut own = mounted.spec.clone();
        own.options.extend(own.is_hard().then(|| ("retry_timeout".into(), FOR_EVER.into())));
        let origin = connect_counted(&own, mounted.keys.as_ref()).await?;
        if resumes && let Some(signer) = &origin.signer {
            signer.assume_accepted();
        }
        let is_frozen = options.snapshot.is_some() || own.named_commit().is_some();
        let root = if is_frozen { None } else { Some(origin.backend.root().await?) };
        ConnectedSource { mounted, origin, root }.with_keys().await
    }

    async fn with_keys(mut self) -> Result<ConnectedSource> {
        if let Some(signer) = &self.origin.signer {
            self.mounted.keys = signer.keys_to_send().await?;
        }
        Ok(self)
    }

    /// Returns a client for the workers that cache this source, under its own cache policy.
    pub fn peers(&self, ring: Arc<RingWatch>, me: Identity, options: PeersOptions) -> Peers {
        let ResolvedSource { spec, keys, cache, .. } = self.mounted.clone();
        Peers::new(ring, spec, keys, me, PeersOptions { cache, ..options })
    }
}
