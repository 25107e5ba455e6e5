//! What a tenant may name in its calls. [`crate::roles`] says which calls it has at all.

use super::Door;
use efc_common::access::Access;
use efc_common::id::SessionId;
use efc_common::{Error, Kind, Result};
use efc_proto::control::OpenSessionRequest;
use efc_trust::Peer;
use tonic::Request;

/// Who calls.
///
/// # Errors
/// [`Kind::PermissionDenied`] if nobody has found that out.
pub(super) fn caller<T>(r: &Request<T>) -> Result<Peer> {
    let found = r.extensions().get::<Peer>().cloned();
    found.ok_or_else(|| Error::new(Kind::PermissionDenied, "it is not known who calls"))
}

/// How events name the caller.
pub(super) fn author<T>(r: &Request<T>) -> String {
    r.extensions().get::<Peer>().map(ToString::to_string).unwrap_or_default()
}

impl Door {
    /// The sources of the caller's datasets; `None` for those who are not limited to some.
    pub(super) fn access<T>(&self, r: &Request<T>) -> Result<Option<Access>> {
        let caller = caller(r)?;
        if !caller.is_tenant() {
            return Ok(None);
        }
        let mut access = Access::default();
        self.node.read(|s| {
            // A dataset that does not exist (any more) opens nothing.
            let known = caller.datasets.iter().filter_map(|p| Some((s.datasets().get(&p.dataset)?, p.write)));
            let mut sources = known.flat_map(|(d, write)| d.mounts.iter().map(move |m| (&m.source_json, write)));
            sources.try_for_each(|(source, write)| access.add(source, write))
        })?;
        Ok(Some(access))
    }

    /// Checks what a caller wants to open a session for.
    pub(super) fn check_opening(&self, r: &Request<OpenSessionRequest>) -> Result<()> {
        let (caller, wanted) = (caller(r)?, r.get_ref());
        caller.check_dataset(&wanted.dataset, false)?;
        if caller.is_tenant() && wanted.leases {
            return Err(Error::new(Kind::PermissionDenied, "a tenant gets no leases: mount with consistency=ttl=60"));
        }
        match wanted.resume {
            0 => Ok(()),
            session => self.check_session(r, session, wanted.incarnation),
        }
    }

    /// Checks that the caller may speak for a session. Numbers of sessions can be guessed, so a
    /// tenant reaches only those of its datasets, and none that has leases.
    pub(super) fn check_session<T>(&self, r: &Request<T>, session: u64, incarnation: u64) -> Result<()> {
        let caller = caller(r)?;
        if !caller.is_tenant() {
            return Ok(());
        }
        self.node.lead()?;
        let is_own = self.node.read(|s| {
            let session = s.sessions().get(&SessionId(session));
            session.is_some_and(|s| {
                s.lease_ms == 0 && s.incarnation.0 == incarnation && caller.check_dataset(&s.dataset, false).is_ok()
            })
        });
        match is_own {
            true => Ok(()),
            false => Err(Error::new(Kind::NotFound, format!("session {session} is not open; open a new one"))),
        }
    }
}
