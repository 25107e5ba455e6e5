//! Authenticated encryption of data on disk, using AES-256-GCM.
//!
//! A [`Secret`] is never used as a key directly. Each item of data gets its own key, derived from
//! the secret and a salt (HKDF, RFC 5869). Any number of processes can therefore share a secret
//! without ever reusing the same key and nonce.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hkdf::{HKDF_SHA256, Prk};
use efc_common::{Error, Kind, Result};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The length of an authentication tag.
pub const TAG_BYTES: usize = 16;
const SECRET_BYTES: usize = 32;
const LENGTHS_FIT: &str = "keys and hashes have 32 bytes";

/// A root secret from which encryption keys are derived.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret([u8; SECRET_BYTES]);

impl Secret {
    /// Generates a random secret.
    pub fn random() -> Secret {
        Secret(rand::random())
    }

    /// Restores a secret from the output of [`Secret::bytes`].
    ///
    /// # Errors
    /// Returns [`Kind::Corrupt`] if the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Result<Secret> {
        let bytes = bytes.try_into().map_err(|_| Error::new(Kind::Corrupt, "the secret has the wrong length"))?;
        Ok(Secret(bytes))
    }

    /// Returns the raw bytes, for passing the secret to another process.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns a nonzero id that identifies the secret without revealing it.
    pub fn id(&self) -> u32 {
        let hash = digest(&SHA256, &[b"efc secret id".as_slice(), &self.0].concat());
        hash.as_ref().iter().take(4).fold(0, |id, byte| id << 8 | u32::from(*byte)).max(1)
    }

    /// Derives the cipher for one item of data. Never use the same `salt` for two items.
    pub fn cipher(&self, salt: &[u8]) -> Cipher {
        let key = UnboundKey::new(&AES_256_GCM, &self.derive(salt)).expect(LENGTHS_FIT);
        Cipher(LessSafeKey::new(key))
    }

    /// Derives a key that is specific to `purpose`.
    pub(crate) fn derive(&self, purpose: &[u8]) -> [u8; SECRET_BYTES] {
        let mut derived = [0; SECRET_BYTES];
        let prk = Prk::new_less_safe(HKDF_SHA256, &self.0);
        prk.expand(&[purpose], HKDF_SHA256).and_then(|okm| okm.fill(&mut derived)).expect(LENGTHS_FIT);
        derived
    }
}

/// Omits the value, so that it never appears in a log.
impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// The key for one item of data, which may be encrypted in several parts.
pub struct Cipher(LessSafeKey);

impl Cipher {
    /// Encrypts one part in place and returns its authentication tag. Every part, and every version
    /// of a part, needs a different `nonce`.
    ///
    /// # Errors
    /// Returns [`Kind::Invalid`] if the part is larger than 64 GiB.
    pub fn seal(&self, nonce: [u8; 12], part: &mut [u8]) -> Result<[u8; TAG_BYTES]> {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag = self.0.seal_in_place_separate_tag(nonce, Aad::empty(), part);
        let tag = tag.map_err(|_| Error::new(Kind::Invalid, "the data is too large to encrypt in one call"))?;
        let mut out = [0; TAG_BYTES];
        out.copy_from_slice(tag.as_ref());
        Ok(out)
    }

    /// Decrypts one part in place. Returns `false` if the part was modified or was encrypted with
    /// another key. The caller must then discard `part`.
    #[must_use]
    pub fn open(&self, nonce: [u8; 12], part: &mut [u8], tag: [u8; TAG_BYTES]) -> bool {
        let nonce = Nonce::assume_unique_for_key(nonce);
        self.0.open_in_place_separate_tag(nonce, Aad::empty(), &tag, part).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_secret_salt_and_nonce_open_a_part() {
        let secret = Secret::random();
        let other = Secret::random();
        let text = b"what nobody else may read".to_vec();
        let mut sealed = text.clone();
        let tag = secret.cipher(b"salt").seal([1; 12], &mut sealed).expect("sealed");
        assert_ne!(sealed, text);
        let open = |secret: &Secret, salt: &[u8], nonce, flip: u8| {
            let mut part = sealed.clone();
            part[3] ^= flip;
            secret.cipher(salt).open(nonce, &mut part, tag).then_some(part)
        };
        assert_eq!(open(&secret, b"salt", [1; 12], 0), Some(text));
        assert_eq!(open(&other, b"salt", [1; 12], 0), None);
        assert_eq!(open(&secret, b"other", [1; 12], 0), None);
        assert_eq!(open(&secret, b"salt", [2; 12], 0), None);
        assert_eq!(open(&secret, b"salt", [1; 12], 1), None);
    }

    #[test]
    fn a_secret_round_trips_and_is_never_printed() {
        let secret = Secret([7; 32]);
        assert_eq!(format!("{secret:?}"), "Secret");
        let json = serde_json::to_string(&secret).expect("serialize");
        assert_eq!(serde_json::from_str::<Secret>(&json).expect("read"), secret);
        assert_eq!(Secret::from_bytes(secret.bytes()).expect("read"), secret);
        assert!(Secret::from_bytes(&[7; 31]).is_err());
        assert!(secret.id() != 0 && secret.id() == Secret([7; 32]).id() && secret.id() != Secret([8; 32]).id());
    }
}
