//! CRC-32C (Castagnoli), which covers all data that is read. It is a crate of its own, so that a
//! debug build has to optimise only these few lines.

#[cfg(target_arch = "x86_64")]
mod avx2;

use crc_fast::{CrcAlgorithm::Crc32Iscsi, Digest};

/// Returns the CRC-32C of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if let Some(sum) = avx2::crc32c(bytes) {
        return sum;
    }
    crc_fast::checksum(Crc32Iscsi, bytes) as u32
}

/// Computes the CRC-32C of data that arrives in pieces.
#[derive(Debug)]
pub struct Crc32c(Digest);

impl Default for Crc32c {
    fn default() -> Self {
        Crc32c(Digest::new(Crc32Iscsi))
    }
}

impl Crc32c {
    /// Adds the next piece.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the checksum and starts again.
    pub fn finish(&mut self) -> u32 {
        self.0.finalize_reset() as u32
    }
}
