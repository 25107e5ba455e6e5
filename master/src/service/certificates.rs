//! Issues, renews and revokes certificates.
//!
//! Only an administrator grants an identity, by creating a join token. Everything else just passes
//! on the role, the name and the grant time that the caller already has.

use super::MasterService;
use super::convert::check_text;
use crate::state::{Command, SpentToken};
use efc_common::events::EventKind;
use efc_common::units::now_us;
use efc_common::{Error, Kind, Result};
use efc_proto::control::{CertifyReply, CertifyRequest, DatasetPermission, RevokeRequest, RingReply};
use efc_trust::authority::Subject;
use efc_trust::issuance::Issuance;
use efc_trust::role::{Permission, Standing};
use efc_trust::{Peer, Role};
use std::time::Duration;

/// The maximum lifetime of a certificate.
const LIFETIME_MAX: Duration = Duration::from_secs(365 * 86_400);

fn role_named(name: &str) -> Result<Role> {
    Role::from_name(name).ok_or_else(|| Error::new(Kind::Invalid, format!("there is no role `{name}`")))
}

/// Returns what `peer` gets for its request.
fn subject_for(peer: &Peer, r: &CertifyRequest) -> Result<Subject> {
    let refuse = |text: String| Err(Error::new(Kind::PermissionDenied, text).with("peer", peer));
    // A local caller without a certificate is trusted on this host only. Issuing a certificate to
    // that caller would give it access from any host.
    let Some(role) = peer.standing.role() else {
        return refuse(
            "requesting a certificate requires an existing one: use --pki, and name a master by an address other \
             than the loopback to renew its own"
                .into(),
        );
    };
    if !r.role.is_empty() {
        if !peer.is_one_of(&[Role::Admin]) {
            return refuse("only an administrator may create a join token".into());
        }
        let permission = |p: &DatasetPermission| Permission { dataset: p.dataset.clone(), write: p.write };
        let datasets = r.datasets.iter().map(permission).collect();
        return Ok(Subject { datasets, is_token: true, ..Subject::new(role_named(&r.role)?, &r.name) });
    }
    let is_free = peer.standing == Standing::Token(role) && peer.name.is_empty();
    if is_free && r.name.is_empty() {
        return refuse("a join token cannot yield a shared certificate; pass the name of this host".into());
    }
    if !is_free && r.name != peer.name {
        return refuse(format!("this certificate or token is for `{}`, not for `{}`", peer.name, r.name));
    }
    Ok(Subject { datasets: peer.datasets.clone(), granted_us: peer.issuance.granted_us, ..Subject::new(role, &r.name) })
}

/// Returns the longest lifetime of a certificate that `peer` gets for itself.
///
/// Whoever issued a certificate for less than the usual year has chosen its end, as for a guest.
/// Keeping only its length would not do, because the guest could renew it again and again.
fn lifetime_left_to(peer: &Peer) -> Duration {
    let Issuance { begins, expires, .. } = peer.issuance;
    let is_limited = expires.saturating_sub(begins) < LIFETIME_MAX.as_secs();
    let is_for_node = matches!(peer.standing, Standing::Token(Role::Master | Role::Worker | Role::Client));
    // The time of a node's token only limits when it may join.
    if is_limited && matches!(peer.standing, Standing::Certified(_) | Standing::Token(_)) && !is_for_node {
        return Duration::from_secs(expires.saturating_sub(now_us() / 1_000_000));
    }
    LIFETIME_MAX
}

impl MasterService {
    /// Creates a join token, exchanges one for a certificate, or renews a certificate.
    pub(super) async fn issue(&self, peer: &Peer, r: CertifyRequest) -> Result<CertifyReply> {
        let authority = self.authority.as_ref().ok_or_else(|| {
            let text = "this master does not issue certificates: start all masters with --authority DIR, or use `efc \
                 pki issue`";
            Error::new(Kind::Unavailable, text)
        })?;
        let subject = subject_for(peer, &r).inspect_err(|e| self.node.trust().refused(peer.ip, e))?;
        let lifetime = Duration::from_millis(r.validity_ms);
        if lifetime.is_zero() || lifetime > LIFETIME_MAX {
            return Err(Error::new(Kind::Invalid, "a certificate's lifetime must be positive and a year at most"));
        }
        let lifetime = if subject.is_token { lifetime } else { lifetime.min(lifetime_left_to(peer)) };
        // Sign first, so that an invalid request does not spend the token.
        let (authority, certificate) = authority.certify(&subject, lifetime, &r.public_key)?;
        let Subject { role, name, .. } = &subject;
        if peer.standing == Standing::Token(*role) {
            self.node.require_leader()?;
            let token = SpentToken {
                serial: peer.issuance.serial.clone(),
                granted_us: peer.issuance.granted_us,
                expires: peer.issuance.expires,
                role: role.to_string(),
                name: name.clone(),
                is_named: !peer.name.is_empty(),
                public_key: r.public_key.to_vec(),
            };
            self.node.propose(Command::SpendToken { token, now: now_us() / 1_000_000 }).await?;
        }
        tracing::info!(?subject, by = %peer, "issued a certificate");
        let holder = format!("{role} {name}");
        let holder = holder.trim_end();
        if subject.is_token {
            self.telemetry.change(&peer.to_string(), &format!("Created a join token for {holder}."), "");
        } else {
            let text = format!("Issued a certificate for {holder} at the request of {peer}.");
            self.telemetry.event(EventKind::Join, &text, "");
        }
        Ok(CertifyReply { authority, certificate })
    }

    /// Revokes the certificates and join tokens of one name.
    pub(super) async fn revoke_name(&self, peer: &Peer, r: RevokeRequest) -> Result<RingReply> {
        self.node.require_leader()?;
        check_text("name", &r.name)?;
        let roles = r.roles.iter().map(|role| role_named(role)).collect::<Result<Vec<_>>>()?;
        if roles.is_empty() {
            return Err(Error::new(Kind::Invalid, "a revocation needs at least one role"));
        }
        if peer.name == r.name && peer.standing.role().is_some_and(|own| roles.contains(&own)) {
            let text = "this would revoke the certificate that you are using: pass --role, or use an admin certificate \
                        with another name";
            return Err(Error::new(Kind::Invalid, text));
        }
        let command = Command::Revoke { roles: r.roles, name: r.name, at_us: now_us() };
        self.telemetry.propose(command, &peer.to_string()).await?;
        Ok(self.ring())
    }
}
