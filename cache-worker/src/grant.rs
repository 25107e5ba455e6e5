//! Decides which source a caller gets, and with whose credentials the worker reads it.
//!
//! A source can name files, programs and roles of the worker's host: its `secret` and its
//! `ca_file`. The worker resolves such names only in two cases:
//!
//! - The caller is the worker's own user, on the Unix socket.
//! - An administrator chose them, in a dataset or in the worker's own configuration. The caller
//!   then gets exactly that source, and stays inside its directory tree.
//!
//! Every other caller must send its own keys and certificates.
//!
//! Only a dataset can name a mirror, because the worker reads it with the dataset's credentials.

use crate::datasets::{Datasets, keep_of};
use crate::source::{CA_FILE, checked_spec, refusal, self_contained};
use crate::store::InsertOptions;
use efc_common::Result;
use efc_common::policy::CachePolicy;
use efc_common::source::{CACHE_SCOPE, OLD_VERSIONS, SecretRef, SourceSpec};
use efc_proto::data::Attach;
use efc_trust::{Peer, Role};
use std::time::Duration;

/// What a caller gets for an `Attach` request.
pub(crate) struct SourceGrant {
    pub(crate) spec: SourceSpec,
    /// The caller's keys, or empty if the worker loads its own or needs none.
    pub(crate) keys_json: String,
    pub(crate) keep: InsertOptions,
    /// Whether the caller must stay below the source's path. All others share the whole store.
    pub(crate) is_confined: bool,
}

/// Returns whether the peer connected through the Unix socket, which only the worker's own user can
/// open.
pub(crate) fn is_own_user(peer: &Peer) -> bool {
    peer.ip.is_none()
}

/// Returns whether `secret` makes every process load the keys itself, even if it was sent some.
fn is_self_loaded(secret: &SecretRef) -> bool {
    matches!(secret, SecretRef::Dir(_) | SecretRef::Process(_) | SecretRef::Role(_) | SecretRef::Oidc)
}

impl SourceGrant {
    /// Decides what `peer` gets for `request`.
    ///
    /// # Errors
    /// Returns [`efc_common::Kind::PermissionDenied`] if the source is not the peer's, or needs
    /// something that the worker does not lend to it.
    pub(crate) async fn decide(datasets: &Datasets, peer: &Peer, request: &Attach) -> Result<SourceGrant> {
        let mut asked = checked_spec(&request.spec_json)?;
        let scope = asked.cache_scope();
        let mut mirror = asked.mirror.take();
        // A tenant gets its dataset's definition below, and must not choose a scope.
        let names_mirror = mirror.is_some() && !peer.is_tenant();
        if peer.is_tenant() {
            mirror = None;
        }
        if names_mirror {
            mirror = datasets.source_by_id(request, &asked).await.and_then(|defined| defined.mirror);
        }
        let ttl = (request.ttl_ms > 0).then(|| Duration::from_millis(request.ttl_ms));
        let keep = keep_of(CachePolicy { ttl, pin: request.pin, dataset: request.dataset, revision: 0 });
        let has_keys = !request.keys_json.is_empty();
        // The secret `env` stands for each caller's own keys, so a dataset lends nothing with it.
        // Administrators and other workers may still use this worker's, to warm the dataset up.
        let lacks_keys = |spec: &SourceSpec| {
            spec.needs_keys()
                && spec.secret == SecretRef::Env
                && !has_keys
                && !peer.is_one_of(&[Role::Admin, Role::Worker])
        };
        let has_snapshot = asked.option(OLD_VERSIONS) == Some("true");
        let grant = |mut spec: SourceSpec, keep, is_confined| {
            spec.mirror = spec.mirror.or(mirror.clone());
            if spec.mirror.is_none() && names_mirror {
                // The masters are away. The source's own bytes suit the mirror's readers too.
                spec.options.insert(CACHE_SCOPE.into(), scope.clone());
            }
            if has_snapshot {
                spec.allow_old_versions();
            }
            let keys_json = if is_self_loaded(&spec.secret) { String::new() } else { request.keys_json.clone() };
            Ok(SourceGrant { spec, keys_json, keep, is_confined })
        };
        if peer.is_tenant() {
            let (spec, keep) = datasets.of_tenant(peer, &asked, request).await?;
            return if lacks_keys(&spec) { Err(refusal("credentials", &spec)) } else { grant(spec, keep, true) };
        }
        if is_own_user(peer) {
            return grant(asked, keep, false);
        }
        let wants_keys = asked.needs_keys() && (!has_keys || is_self_loaded(&asked.secret));
        if wants_keys || (asked.option(CA_FILE).is_some() && request.ca_pem.is_empty()) {
            if datasets.is_configured(&asked) {
                return grant(asked, keep, true);
            }
            let defined = datasets.source_by_id(request, &asked).await;
            // The caller may not have heard of the dataset's new keys yet.
            let is_behind = datasets.revision_of(request.dataset) > request.dataset_revision;
            if let Some(spec) = defined.filter(|spec| (spec.secret == asked.secret || is_behind) && !lacks_keys(spec)) {
                let mut spec = spec.without_rates();
                spec.take_rates(&asked.options);
                return grant(spec, keep, true);
            }
        }
        grant(self_contained(asked, request)?, keep, false)
    }
}
