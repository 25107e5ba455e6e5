//! AES-256-XTS (IEEE 1619) encryption for files that are overwritten at arbitrary offsets.
//!
//! XTS preserves the length of the data, and each 16-byte block can be rewritten independently. A
//! process that crashes during a write therefore corrupts no other block. The drawback is that
//! tampering is not detected: a modified block just decrypts to garbage.
//!
//! All-zero blocks are left unchanged, so that holes in sparse files read as zeros.

use crate::at_rest::Secret;
use aes::cipher::{BlockCipherDecrypt, BlockCipherEncrypt, KeyInit};
use aes::{Aes256, Block};

/// The size of an AES block, the smallest unit that can be encrypted.
pub const BLOCK_BYTES: usize = 16;
/// The number of blocks in an XTS data unit. Each unit has its own initial tweak.
const UNIT_BLOCKS: u64 = 256;

/// Encrypts and decrypts the blocks of one file.
pub struct XtsCipher {
    data: Aes256,
    tweak: Aes256,
}

impl XtsCipher {
    /// Derives keys from `secret` that are unique to the file with the id `file`.
    pub fn new(secret: &Secret, file: u64) -> XtsCipher {
        let [data, tweak] = [b"data", b"unit"].map(|what| secret.derive(&[what, &file.to_le_bytes()[..]].concat()));
        XtsCipher { data: Aes256::new(&data.into()), tweak: Aes256::new(&tweak.into()) }
    }

    /// Encrypts whole blocks in place. `data` starts at block number `first` of the file.
    pub fn encrypt(&self, first: u64, data: &mut [u8]) {
        self.each_unit(first, data, |blocks| self.data.encrypt_blocks(blocks));
    }

    /// Decrypts whole blocks in place. `data` starts at block number `first` of the file.
    pub fn decrypt(&self, first: u64, data: &mut [u8]) {
        self.each_unit(first, data, |blocks| self.data.decrypt_blocks(blocks));
    }

    fn each_unit(&self, first: u64, mut data: &mut [u8], work: impl Fn(&mut [Block])) {
        let mut at = first;
        while data.len() >= BLOCK_BYTES {
            let left = (UNIT_BLOCKS - at % UNIT_BLOCKS) as usize * BLOCK_BYTES;
            let (unit, rest) = data.split_at_mut(left.min(data.len()));
            let tweak = self.tweak_of(at);
            let holes = holes(unit);
            xor_tweaks(tweak, unit);
            work(Block::slice_as_chunks_mut(unit).0);
            xor_tweaks(tweak, unit);
            for hole in holes {
                unit[hole * BLOCK_BYTES..][..BLOCK_BYTES].fill(0);
            }
            at += (unit.len() / BLOCK_BYTES) as u64;
            data = rest;
        }
    }

    /// Returns the tweak that is XORed into a block before and after the AES operation.
    fn tweak_of(&self, block: u64) -> u128 {
        let mut unit = Block::from(u128::from(block / UNIT_BLOCKS).to_le_bytes());
        self.tweak.encrypt_block(&mut unit);
        (0..block % UNIT_BLOCKS).fold(u128::from_le_bytes(unit.into()), |tweak, _| next(tweak))
    }
}

/// Returns the next block's tweak by multiplying by x in GF(2^128).
fn next(tweak: u128) -> u128 {
    (tweak << 1) ^ (0x87 * (tweak >> 127))
}

fn xor_tweaks(mut tweak: u128, data: &mut [u8]) {
    for block in data.as_chunks_mut::<BLOCK_BYTES>().0 {
        *block = (u128::from_le_bytes(*block) ^ tweak).to_le_bytes();
        tweak = next(tweak);
    }
}

/// Returns the indices of the all-zero blocks.
fn holes(data: &[u8]) -> Vec<usize> {
    let blocks = data.as_chunks::<BLOCK_BYTES>().0.iter();
    blocks.enumerate().filter(|(_, block)| **block == [0; BLOCK_BYTES]).map(|(n, _)| n).collect()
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
        let blocks = XtsCipher { data: Aes256::new(&data.into()), tweak: Aes256::new(&tweak.into()) };
        let plain: Vec<u8> = (0..=255).chain(0..=255).collect();
        let mut sealed = plain.clone();
        blocks.encrypt(255 * UNIT_BLOCKS, &mut sealed);
        assert_eq!(sealed[..32], hex::<32>("1c3b3a102f770386e4836c99e370cf9bea00803f5e482357a4ae12d414a3e63b"));
        assert_eq!(sealed[480..], hex::<32>("773dad38014bd2092fa755c824bb5e54c4f36ffda9fcea70b9c6e693e148c151"));
        blocks.decrypt(255 * UNIT_BLOCKS, &mut sealed);
        assert_eq!(sealed, plain);
    }

    #[test]
    fn blocks_are_independent_and_holes_stay_zero() {
        let secret = Secret::random();
        let blocks = XtsCipher::new(&secret, 1);
        let mut plain: Vec<u8> = (0..20_000u32).map(|n| n as u8).collect();
        plain[4080..8208].fill(0);
        let mut whole = plain.clone();
        blocks.encrypt(300, &mut whole);
        assert!(whole[4080..8208].iter().all(|b| *b == 0) && whole[..4080] != plain[..4080]);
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
