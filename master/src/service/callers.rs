//! Tells the handlers who is calling. [`crate::rules`] has already admitted the call.

use super::MasterService;
use efc_common::access::Access;
use efc_common::{Error, Kind, Result};
use efc_proto::owner::{KEY_HEADER, owner_of};
use efc_trust::Peer;
use tonic::Request;

/// Returns the identity of the caller.
///
/// # Errors
/// [`Kind::PermissionDenied`] if the connection did not attach an identity to the request.
pub(super) fn caller<T>(r: &Request<T>) -> Result<Peer> {
    let found = r.extensions().get::<Peer>().cloned();
    found.ok_or_else(|| Error::new(Kind::PermissionDenied, "the caller's identity is unknown"))
}

/// Returns the caller's name for use in dashboard events.
pub(super) fn author<T>(r: &Request<T>) -> String {
    r.extensions().get::<Peer>().map(ToString::to_string).unwrap_or_default()
}

/// Returns the name of the caller's owner key. It is empty if there is none, and then owns nothing.
pub(super) fn owner<T>(r: &Request<T>) -> String {
    r.metadata().get(KEY_HEADER).and_then(|key| owner_of(key.as_bytes()).ok()).unwrap_or_default()
}

impl MasterService {
    /// Returns the sources that a tenant may use, or `None` if the caller is not a tenant and so is
    /// unrestricted.
    pub(super) fn access<T>(&self, r: &Request<T>) -> Result<Option<Access>> {
        let caller = caller(r)?;
        if !caller.is_tenant() {
            return Ok(None);
        }
        let mut access = Access::default();
        self.node.read(|s| {
            // A missing or deleted dataset grants no access.
            let known = caller.datasets.iter().filter_map(|p| Some((s.datasets().get(&p.dataset)?, p.write)));
            let mut sources = known.flat_map(|(d, write)| d.mounts.iter().map(move |m| (&m.source_json, write)));
            sources.try_for_each(|(source, write)| access.add(source, write))
        })?;
        Ok(Some(access))
    }
}
