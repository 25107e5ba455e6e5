//! Checksums of file data.
//!
//! Each granule (16 KiB of a file) has a CRC-32C (Castagnoli), computed once when the data is
//! fetched from the origin. The checksum is cached and sent along with the data, and the reader
//! verifies it. The exception is data that never leaves the memory of its host (decision 0021).

use crate::block::GRANULE_BYTES;
use crate::{Error, Kind, Result};
use efc_crc::Crc32c;
pub use efc_crc::crc32c;

/// Returns one CRC-32C per granule of `bytes`. The last granule may be short.
pub fn granule_sums(bytes: &[u8]) -> Vec<u32> {
    bytes.chunks(GRANULE_BYTES as usize).map(crc32c).collect()
}

/// Computes granule checksums incrementally, for data that arrives in pieces.
#[derive(Debug, Default)]
pub struct GranuleHasher {
    digest: Crc32c,
    in_granule: usize,
    sums: Vec<u32>,
}

impl GranuleHasher {
    /// Adds the next piece of data.
    pub fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let n = bytes.len().min(GRANULE_BYTES as usize - self.in_granule);
            let part;
            (part, bytes) = bytes.split_at(n);
            if n == GRANULE_BYTES as usize {
                self.sums.push(crc32c(part));
                continue;
            }
            self.digest.update(part);
            self.in_granule += n;
            if self.in_granule == GRANULE_BYTES as usize {
                self.end_granule();
            }
        }
    }

    fn end_granule(&mut self) {
        self.sums.push(self.digest.finish());
        self.in_granule = 0;
    }

    /// Returns one checksum per granule and resets the hasher. The last granule may be short.
    pub fn finish(&mut self) -> Vec<u32> {
        if self.in_granule > 0 {
            self.end_granule();
        }
        std::mem::take(&mut self.sums)
    }
}

/// Verifies `bytes` against one checksum per granule.
///
/// # Errors
/// [`Kind::Corrupt`] if a checksum is wrong, or if the number of checksums differs from the number
/// of granules.
pub fn verify(bytes: &[u8], sums: &[u32]) -> Result<()> {
    if bytes.len().div_ceil(GRANULE_BYTES as usize) != sums.len() {
        return Err(Error::new(Kind::Corrupt, "checksum count does not match the data length")
            .with("bytes", bytes.len())
            .with("sums", sums.len()));
    }
    for (i, (chunk, want)) in bytes.chunks(GRANULE_BYTES as usize).zip(sums).enumerate() {
        if crc32c(chunk) != *want {
            return Err(Error::new(Kind::Corrupt, "data checksum does not match").with("granule", i));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc32c_matches_the_rfc_test_vector() {
        // RFC 3720, B.4: 32 bytes of zeroes.
        assert_eq!(crc32c(&[0u8; 32]), 0x8a91_36aa);
    }

    #[test]
    fn incremental_checksums_equal_one_shot_checksums() {
        let data: Vec<u8> = (0..70_001u32).map(|i| (i * 7) as u8).collect();
        let mut s = GranuleHasher::default();
        for piece in [1usize, 16_383, 16_384, 9_999].iter().cycle().scan(0, |at, n| {
            let from = *at;
            *at = (from + n).min(data.len());
            (from < data.len()).then_some(from..*at)
        }) {
            s.update(&data[piece]);
        }
        assert_eq!(s.finish(), granule_sums(&data));
        assert!(s.finish().is_empty());
    }

    #[test]
    fn a_flipped_bit_is_found() {
        let mut data = vec![7u8; 40_000];
        let sums = granule_sums(&data);
        assert_eq!(sums.len(), 3);
        assert!(verify(&data, &sums).is_ok());
        data[20_000] ^= 1;
        assert!(verify(&data, &sums).is_err_and(|e| e.is(Kind::Corrupt)));
        assert!(verify(&data, &sums[..2]).is_err());
    }
}
