//! Dashboard logins. A browser has no cluster certificate, so it presents a ticket instead.
//!
//! A ticket consists of a certificate and an expiry time, signed with the certificate's key. Any
//! master can verify it without shared state. The ticket does not contain the key, so a stolen one
//! gives access only to the dashboard, and only until it expires.

use crate::authority::Certificate;
use crate::files::Trust;
use crate::role::Peer;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use efc_common::{Error, Kind, Result};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use std::time::Duration;

/// How long a login lasts, unless its certificate expires earlier.
pub const TICKET_VALIDITY: Duration = Duration::from_secs(12 * 3600);
/// The prefix of every ticket. Nothing that TLS signs starts with it, so a ticket's signature
/// cannot be reused in a handshake, or vice versa.
const PREFIX: &str = "efclogin1";

impl Certificate {
    /// Signs a ticket that expires after `validity`.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if the certificate or its key is damaged.
    pub fn ticket(&self, validity: Duration) -> Result<String> {
        let sign = || {
            let provider = rustls::crypto::aws_lc_rs::default_provider();
            let certificate = CertificateDer::from_pem_slice(self.certificate.as_bytes()).ok()?;
            let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes()).ok()?;
            let schemes = provider.signature_verification_algorithms.supported_schemes();
            let signer = provider.key_provider.load_private_key(key).ok()?.choose_scheme(&schemes)?;
            let expires = UnixTime::now().as_secs() + validity.as_secs();
            let claim = format!("{PREFIX}.{expires}.{}", BASE64.encode(certificate));
            Some(format!("{claim}.{}", BASE64.encode(signer.sign(claim.as_bytes()).ok()?)))
        };
        sign().ok_or_else(|| Error::new(Kind::Invalid, "the certificate or its key is damaged"))
    }
}

impl Trust {
    /// Verifies a ticket and returns the identity of its holder.
    ///
    /// # Errors
    /// Returns [`Kind::PermissionDenied`] if the ticket is malformed, forged, expired, revoked or
    /// from another authority.
    pub fn check_ticket(&self, ticket: &str) -> Result<Peer> {
        let verify = || {
            let (claim, signature) = ticket.rsplit_once('.')?;
            let [PREFIX, expires, certificate] = claim.split('.').collect::<Vec<_>>()[..] else { return None };
            let certificate = CertificateDer::from(BASE64.decode(certificate).ok()?);
            let now = UnixTime::now();
            self.configs()?.verifier.verify_client_cert(&certificate, &[], now).ok()?;
            let holder = webpki::EndEntityCert::try_from(&certificate).ok()?;
            let signature = BASE64.decode(signature).ok()?;
            let algorithms = rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms.all;
            let is_signed =
                algorithms.iter().any(|a| holder.verify_signature(*a, claim.as_bytes(), &signature).is_ok());
            (is_signed && now.as_secs() < expires.parse().ok()?).then_some(certificate)
        };
        let refused =
            || Error::new(Kind::PermissionDenied, "the token is invalid, has expired or belongs to another cluster");
        let holder = Peer::from_certificates(None, Some(&[verify().ok_or_else(refused)?]))?;
        if self.is_revoked(&holder) {
            return Err(Error::new(Kind::PermissionDenied, "the token has been revoked"));
        }
        Ok(holder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Role;
    use crate::authority::{Authority, Subject};

    #[test]
    fn only_an_unexpired_ticket_signed_by_the_key_holder_is_accepted() -> Result<()> {
        let ours = Authority::new()?;
        let other = Authority::new()?;
        let dir = tempfile::tempdir()?;
        ours.issue(&Subject::new(Role::Master, "m"), TICKET_VALIDITY)?.write(dir.path())?;
        let trust = Trust::load(dir.path())?;
        let subject = Subject::new(Role::Admin, "ada");
        let ada = ours.issue(&subject, TICKET_VALIDITY)?;
        let untrusted = other.issue(&subject, TICKET_VALIDITY)?;
        assert_eq!(trust.check_ticket(&ada.ticket(TICKET_VALIDITY)?)?.to_string(), "admin ada");

        let expired = ada.ticket(Duration::ZERO)?;
        let extended = expired.replacen('.', ".9", 1);
        let forged = Certificate { key: untrusted.key.clone(), ..ada }.ticket(TICKET_VALIDITY)?;
        for bad in [expired, extended, forged, untrusted.ticket(TICKET_VALIDITY)?, String::new()] {
            assert!(trust.check_ticket(&bad).is_err_and(|e| e.is(Kind::PermissionDenied)), "{bad}");
        }
        let ticket = ours.issue(&subject, TICKET_VALIDITY)?.ticket(TICKET_VALIDITY)?;
        trust.revoke([("admin", "ada", subject.granted_us)]);
        assert!(trust.check_ticket(&ticket).is_err_and(|e| e.message().contains("revoked")));
        Ok(())
    }
}
