//! Tracks which certificates are revoked.
//!
//! A revocation names a role, a holder and a time. It covers every certificate of that holder that
//! was *granted* until then, so nobody has to record what an offline authority has issued.
//!
//! A renewed certificate keeps the grant time of its predecessor, and one from a join token that of
//! the token. A holder therefore cannot outrun a revocation. Only the authority's key or an
//! administrator can make a new grant.
//!
//! The masters own the list. Every process keeps a copy in its [`crate::Trust`].

use crate::role::{Peer, Role};
use std::collections::HashMap;

/// The revocations that a process knows.
#[derive(Default)]
pub(crate) struct Revocations {
    /// The time of the latest revocation of each holder, in Unix microseconds.
    times: HashMap<Role, HashMap<String, u64>>,
    pub(crate) last_us: u64,
}

impl Revocations {
    /// Records a revocation, and returns whether it is news.
    pub(crate) fn add(&mut self, role: &str, name: &str, at_us: u64) -> bool {
        let Some(role) = Role::from_name(role) else { return false };
        let holders = self.times.entry(role).or_default();
        let is_new = holders.get(name).is_none_or(|had| *had < at_us);
        if is_new {
            holders.insert(name.into(), at_us);
            self.last_us = self.last_us.max(at_us);
        }
        is_new
    }

    pub(crate) fn covers(&self, peer: &Peer) -> bool {
        let at_us = peer.standing.role().and_then(|role| self.times.get(&role)?.get(&peer.name));
        at_us.is_some_and(|at_us| peer.issuance.granted_us <= *at_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Trust;
    use crate::authority::{Authority, Subject};
    use efc_common::units::now_us;
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;
    use std::time::Duration;

    fn holder(pem: &str) -> Peer {
        let chain = [CertificateDer::from_pem_slice(pem.as_bytes()).expect("PEM")];
        Peer::from_certificates(None, Some(&chain)).expect("a role")
    }

    #[test]
    fn a_revocation_covers_the_earlier_grants_of_one_holder() {
        let authority = Authority::new().expect("authority");
        let trust = Trust::default();
        let issue = |role, name, granted_us| {
            let subject = Subject { granted_us, ..Subject::new(role, name) };
            holder(&authority.issue(&subject, Duration::from_secs(60)).expect("certificate").certificate)
        };
        trust.revoke([("worker", "a", 100), ("worker", "a", 5), ("a future role", "b", 200)]);
        assert!(trust.is_revoked(&issue(Role::Worker, "a", 100)));
        for (role, name, granted_us) in [(Role::Worker, "a", 101), (Role::Worker, "b", 1), (Role::Client, "a", 1)] {
            assert!(!trust.is_revoked(&issue(role, name, granted_us)), "{role} {name}");
        }
        assert_eq!(trust.last_revocation_us(), 100);
    }

    #[test]
    fn a_certificate_from_another_tool_is_granted_when_it_becomes_valid() {
        let mut params = rcgen::CertificateParams::new([Role::Client.dns_name()]).expect("names");
        params.not_before = std::time::SystemTime::now().into();
        let key = rcgen::KeyPair::generate().expect("key");
        let peer = holder(&params.self_signed(&key).expect("certificate").pem());
        let trust = Trust::default();
        trust.revoke([("client", "", now_us() - 60_000_000)]);
        assert!(!trust.is_revoked(&peer));
        trust.revoke([("client", "", now_us())]);
        assert!(trust.is_revoked(&peer));
    }

    #[test]
    fn fuzz_certificates() {
        let issued = Authority::new().and_then(|a| a.issue(&Subject::new(Role::Worker, "w1"), Duration::from_secs(60)));
        let seed = CertificateDer::from_pem_slice(issued.expect("a certificate").certificate.as_bytes()).expect("PEM");
        efc_samples::fuzz(&[seed], |bytes| {
            _ = Peer::from_certificates(None, Some(&[CertificateDer::from(bytes)]));
            _ = crate::authority::Certificate::from_token(&String::from_utf8_lossy(bytes));
        });
    }
}
