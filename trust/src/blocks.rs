//! AES-256-XTS (IEEE 1619), for files that are written again and again at any place. It keeps the
//! length, and each block of 16 bytes can be changed by itself. So a process that dies while it
//! writes spoils no other byte. The price is that changes made by others are not noticed, only
//! turned into noise.
//!
//! Blocks of zeros stay zeros, so that holes can be read.

use crate::at_rest::Secret;
use aes::cipher::{BlockCipherDecrypt, BlockCipherEncrypt, KeyInit};
use aes::{Aes256, Block};

/// Bytes that are encrypted together.
pub const BLOCK_BYTES: usize = 16;
/// Blocks of a data unit. Each unit has a tweak of its own.
const UNIT_BLOCKS: u64 = 256;

/// Encrypts the blocks of one file.
pub struct Blocks {
    data: Aes256,
    tweak: Aes256,
}

impl Blocks {
    /// With keys made of `secret` for this file alone.
    pub fn new(secret: &Secret, file: u64) -> Blocks {
        let [data, tweak] = [b"data", b"unit"].map(|what| secret.derive(&[what, &file.to_le_bytes()[..]].concat()));
        Blocks { data: Aes256::new(&data.into()), tweak: Aes256::new(&tweak.into()) }
    }

    /// Encrypts whole blocks in place, the first of which is number `first` of the file.
    pub fn encrypt(&self, first: u64, data: &mut [u8]) {
        self.each_unit(first, data, |blocks| self.data.encrypt_blocks(blocks));
    }

    /// The other way round.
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
            add(tweak, unit);
            work(Block::slice_as_chunks_mut(unit).0);
            add(tweak, unit);
            for hole in holes {
                unit[hole * BLOCK_BYTES..][..BLOCK_BYTES].fill(0);
            }
            at += (unit.len() / BLOCK_BYTES) as u64;
            data = rest;
        }
    }

    /// What is added to a block before and after it is encrypted.
    fn tweak_of(&self, block: u64) -> u128 {
        let mut unit = Block::from(u128::from(block / UNIT_BLOCKS).to_le_bytes());
        self.tweak.encrypt_block(&mut unit);
        (0..block % UNIT_BLOCKS).fold(u128::from_le_bytes(unit.into()), |tweak, _| next(tweak))
    }
}

/// The tweak of the next block: multiplied by x in GF(2^128).
fn next(tweak: u128) -> u128 {
    (tweak << 1) ^ (0x87 * (tweak >> 127))
}

fn add(mut tweak: u128, data: &mut [u8]) {
    for block in data.as_chunks_mut::<BLOCK_BYTES>().0 {
        *block = (u128::from_le_bytes(*block) ^ tweak).to_le_bytes();
        tweak = next(tweak);
    }
}

/// The blocks of zeros.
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

    /// The tenth example of IEEE 1619: 512 bytes as unit 255.
    #[test]
    fn it_is_the_standard() {
        let data = hex::<32>("2718281828459045235360287471352662497757247093699959574966967627");
        let tweak = hex::<32>("3141592653589793238462643383279502884197169399375105820974944592");
        let blocks = Blocks { data: Aes256::new(&data.into()), tweak: Aes256::new(&tweak.into()) };
        let plain: Vec<u8> = (0..=255).chain(0..=255).collect();
        let mut sealed = plain.clone();
        blocks.encrypt(255 * UNIT_BLOCKS, &mut sealed);
        assert_eq!(sealed[..32], hex::<32>("1c3b3a102f770386e4836c99e370cf9bea00803f5e482357a4ae12d414a3e63b"));
        assert_eq!(sealed[480..], hex::<32>("773dad38014bd2092fa755c824bb5e54c4f36ffda9fcea70b9c6e693e148c151"));
        blocks.decrypt(255 * UNIT_BLOCKS, &mut sealed);
        assert_eq!(sealed, plain);
    }

    #[test]
    fn parts_are_changed_by_themselves_and_holes_stay() {
        let secret = Secret::random();
        let blocks = Blocks::new(&secret, 1);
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
        Blocks::new(&secret, 2).encrypt(300, &mut other);
        assert_ne!(other, whole);
        blocks.decrypt(300 + 1, &mut whole[16..48]);
        assert_eq!(whole[16..48], plain[16..48]);
    }
}
