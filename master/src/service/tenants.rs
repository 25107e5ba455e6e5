//! Restricts tenants to their own datasets and sessions.
//!
//! A tenant is a client whose certificate lists the datasets that it may use. [`crate::roles`]
//! decides which RPCs it may call, and this module checks the arguments.

use super::MasterService;
use efc_common::access::Access;
use efc_common::id::SessionId;
use efc_common::snapshot::split;
use efc_common::{Error, Kind, Result};
use efc_proto::control::OpenSessionRequest;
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

    /// Checks that the caller may open or resume the requested session.
    pub(super) fn check_opening(&self, r: &Request<OpenSessionRequest>) -> Result<()> {
        let (caller, wanted) = (caller(r)?, r.get_ref());
        caller.check_dataset(split(&wanted.dataset).0, false)?;
        if caller.is_tenant() && wanted.leases {
            return Err(Error::new(
                Kind::PermissionDenied,
                "a tenant cannot use leases: mount with consistency=ttl=60",
            ));
        }
        match wanted.resume {
            0 => Ok(()),
            session => self.check_session(r, session, wanted.incarnation),
        }
    }

    /// Checks that the caller may act on a session. Session ids are guessable, so a tenant is
    /// limited to sessions that belong to its datasets and use no leases.
    pub(super) fn check_session<T>(&self, r: &Request<T>, session: u64, incarnation: u64) -> Result<()> {
        let caller = caller(r)?;
        if !caller.is_tenant() {
            return Ok(());
        }
        self.node.require_leader()?;
        let is_own = self.node.read(|s| {
            let session = s.sessions().get(&SessionId(session));
            session.is_some_and(|s| {
                s.lease_ms == 0
                    && s.incarnation.0 == incarnation
                    && caller.check_dataset(split(&s.dataset).0, false).is_ok()
            })
        });
        match is_own {
            true => Ok(()),
            false => Err(Error::new(Kind::NotFound, format!("session {session} is not open; open a new one"))),
        }
    }
}
