//! AES-256-XTS (IEEE 1619) encryption for files that are overwritten at arbitrary offsets.
//!
//! XTS preserves the length of the data, and each 16-byte block can be rewritten independently. A
//! process that crashes during a write therefore corrupts no other block. The drawback is that
//! tampering is not detected: a modified block just decrypts to garbage.
//!
//! AWS-LC does all the cryptography. Every block is encrypted, also one of zeros. A block that was
//! never written decrypts to garbage, so callers must know where their holes are.

use crate::at_rest::Secret;
use aws_lc_sys::{
    EVP_CIPHER_CTX, EVP_CIPHER_CTX_free, EVP_CIPHER_CTX_new, EVP_Cipher, EVP_CipherInit_ex, EVP_aes_256_xts,
};
use std::ptr::{NonNull, null, null_mut};

/// The size of an AES block, the smallest unit that can be encrypted.
pub const BLOCK_BYTES: usize = 16;
/// The number of blocks in an XTS data unit. The unit's number is its tweak.
const UNIT_BLOCKS: u64 = 256;
const UNIT_BYTES: usize = UNIT_BLOCKS as usize * BLOCK_BYTES;

/// Encrypts and decrypts the blocks of one file.
pub struct XtsCipher {
    /// The key for the data, and the key for the tweaks.
    keys: [[u8; 32]; 2],
}

impl XtsCipher {
    /// Derives keys from `secret` that are unique to the file with the id `file`.
    pub fn new(secret: &Secret, file: u64) -> XtsCipher {
        XtsCipher { keys: [b"data", b"unit"].map(|what| secret.derive(&[what, &file.to_le_bytes()[..]].concat())) }
    }

    /// Encrypts whole blocks in place. `data` starts at block number `first` of the file.
    ///
    /// # Panics
    /// Panics if `data` ends within a block.
    pub fn encrypt(&self, first: u64, data: &mut [u8]) {
        XtsContext::new(self, true).run(first, data);
    }

    /// Decrypts whole blocks in place. `data` starts at block number `first` of the file.
    ///
    /// # Panics
    /// Panics if `data` ends within a block.
    pub fn decrypt(&self, first: u64, data: &mut [u8]) {
        XtsContext::new(self, false).run(first, data);
    }
}

/// AWS-LC's state for one key and one direction.
struct XtsContext(NonNull<EVP_CIPHER_CTX>);

impl XtsContext {
    fn new(cipher: &XtsCipher, encrypts: bool) -> XtsContext {
        aws_lc_rs::init();
        // SAFETY: The call has no preconditions.
        let context = XtsContext(NonNull::new(unsafe { EVP_CIPHER_CTX_new() }).expect("memory for a cipher"));
        let key = cipher.keys.as_flattened().as_ptr();
        // SAFETY: The context is valid, and the key has the 64 bytes that this cipher reads.
        let status = unsafe {
            EVP_CipherInit_ex(context.0.as_ptr(), EVP_aes_256_xts(), null_mut(), key, null(), encrypts.into())
        };
        assert_eq!(status, 1, "AWS-LC accepts any two keys that differ");
        context
    }

    fn run(mut self, first: u64, data: &mut [u8]) {
        assert!(data.len().is_multiple_of(BLOCK_BYTES), "XTS needs whole blocks");
        let skipped = (first % UNIT_BLOCKS) as usize * BLOCK_BYTES;
        let (head, rest) = data.split_at_mut(((UNIT_BYTES - skipped) % UNIT_BYTES).min(data.len()));
        if !head.is_empty() {
            // AWS-LC starts only at the beginning of a unit. No block depends on the ones before
            // it, so any bytes can stand in for those.
            let unit = &mut [0; UNIT_BYTES][..skipped + head.len()];
            unit[skipped..].copy_from_slice(head);
            self.unit(first / UNIT_BLOCKS, unit);
            head.copy_from_slice(&unit[skipped..]);
        }
        for (number, unit) in (first.div_ceil(UNIT_BLOCKS)..).zip(rest.chunks_mut(UNIT_BYTES)) {
            self.unit(number, unit);
        }
    }

    fn unit(&mut self, number: u64, data: &mut [u8]) {
        let context = self.0.as_ptr();
        let tweak = u128::from(number).to_le_bytes();
        let bytes = data.as_mut_ptr();
        // SAFETY: The context has a cipher, which reads 16 bytes of tweak. -1 keeps the direction.
        // The cipher may work in place, and touches only `data.len()` bytes.
        let is_done = unsafe {
            EVP_CipherInit_ex(context, null(), null_mut(), null(), tweak.as_ptr(), -1) == 1
                && EVP_Cipher(context, bytes, bytes, data.len()) == 1
        };
        assert!(is_done, "AWS-LC accepts any unit of whole blocks");
    }
}

impl Drop for XtsContext {
    fn drop(&mut self) {
        // SAFETY: The context is valid, and nothing else refers to it.
        unsafe { EVP_CIPHER_CTX_free(self.0.as_ptr()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex<const N: usize>(text: &str) -> [u8; N] {
        std::array::from_fn(|i| u8::from_str_radix(&text[2 * i..2 * i + 2], 16).expect("hex"))
    }

    /// Test vector 10 of IEEE 1619, which encrypts 512 bytes as data unit 255.
    #[test]
    fn output_matches_the_ieee_test_vector() {
        let data = hex::<32>("2718281828459045235360287471352662497757247093699959574966967627");
        let tweak = hex::<32>("3141592653589793238462643383279502884197169399375105820974944592");
        let blocks = XtsCipher { keys: [data, tweak] };
        let plain: Vec<u8> = (0..=255).chain(0..=255).collect();
        let mut sealed = plain.clone();
        blocks.encrypt(255 * UNIT_BLOCKS, &mut sealed);
        assert_eq!(sealed[..32], hex::<32>("1c3b3a102f770386e4836c99e370cf9bea00803f5e482357a4ae12d414a3e63b"));
        assert_eq!(sealed[480..], hex::<32>("773dad38014bd2092fa755c824bb5e54c4f36ffda9fcea70b9c6e693e148c151"));
        blocks.decrypt(255 * UNIT_BLOCKS, &mut sealed);
        assert_eq!(sealed, plain);
    }

    #[test]
    fn blocks_are_independent_and_zeros_are_encrypted() {
        let secret = Secret::random();
        let blocks = XtsCipher::new(&secret, 1);
        let mut plain: Vec<u8> = (0..20_000u32).map(|n| n as u8).collect();
        plain[4080..8208].fill(0);
        let mut whole = plain.clone();
        blocks.encrypt(300, &mut whole);
        assert!(whole.chunks(BLOCK_BYTES).zip(plain.chunks(BLOCK_BYTES)).all(|(sealed, plain)| sealed != plain));
        let mut parts = plain.clone();
        let mut at = 300;
        for part in parts.chunks_mut(48) {
            blocks.encrypt(at, part);
            at += 3;
        }
        assert_eq!(parts, whole);
        let mut other = plain.clone();
        XtsCipher::new(&secret, 2).encrypt(300, &mut other);
        assert_ne!(other, whole);
        blocks.decrypt(300 + 1, &mut whole[16..48]);
        assert_eq!(whole[16..48], plain[16..48]);
    }
}
