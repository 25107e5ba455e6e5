//! When a certificate was granted and when it expires. [`crate::revocation`] explains grants.

use rustls::pki_types::UnixTime;
use std::time::Duration;
use webpki::{EndEntityCert, KeyUsage};

/// Starts the serial numbers that contain a grant time. The time and eight random bytes follow.
const SERIAL_MARKER: &[u8] = b"EFC1";
/// The last second of the year 9999.
const END_OF_TIME: u64 = 253_402_300_799;

/// The serial number and the times of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Issuance {
    /// The serial number.
    pub serial: Vec<u8>,
    /// When the holder was granted its role, in Unix microseconds. For a certificate from another
    /// tool, this is the start of its validity.
    pub granted_us: u64,
    /// The start of the validity in Unix seconds.
    pub begins: u64,
    /// The expiry time in Unix seconds.
    pub expires: u64,
}

impl Issuance {
    /// The value for a peer without a certificate.
    pub(crate) const NONE: Issuance = Issuance { serial: Vec::new(), granted_us: 0, begins: 0, expires: 0 };

    /// Returns a new serial number that records `granted_us`.
    pub(crate) fn new_serial(granted_us: u64) -> Vec<u8> {
        [SERIAL_MARKER, &granted_us.to_be_bytes(), &rand::random::<[u8; 8]>()].concat()
    }

    /// Reads a certificate. Returns `None` if its validity is malformed.
    pub(crate) fn of(certificate: &EndEntityCert<'_>) -> Option<Issuance> {
        // webpki exposes the validity only in its errors, so verify at extreme times.
        let limit = |seconds| {
            let at = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
            match certificate.verify_for_usage(&[], &[], &[], at, KeyUsage::client_auth(), None, None) {
                Err(webpki::Error::CertNotValidYet { not_before, .. }) => Some(not_before.as_secs()),
                Err(webpki::Error::CertExpired { not_after, .. }) => Some(not_after.as_secs()),
                Err(webpki::Error::InvalidCertValidity | webpki::Error::BadDerTime) => None,
                _ => Some(seconds),
            }
        };
        let serial = certificate.serial();
        let begins = limit(0)?;
        let granted_us = match serial.strip_prefix(SERIAL_MARKER).and_then(|rest| rest.split_first_chunk()) {
            Some((time, random)) if random.len() == 8 => u64::from_be_bytes(*time),
            _ => begins * 1_000_000,
        };
        Some(Issuance { serial: serial.into(), granted_us, begins, expires: limit(END_OF_TIME)? })
    }
}
