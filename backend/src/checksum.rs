//! Compares a download with the checksum that its origin keeps.

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use crc_fast::CrcAlgorithm;
use md5::{Digest, Md5};

/// A hash function and its state.
pub(crate) enum Hasher {
    Md5(Md5),
    Sha(Box<Context>),
    Crc(Box<crc_fast::Digest>),
    /// S3's ETag of a multipart upload: the MD5 of the MD5s of its parts.
    Parts {
        whole: Md5,
        part: Md5,
        /// The bytes that each remaining part lacks, from the last one to the current one.
        left: Vec<u64>,
    },
}

impl Hasher {
    pub(crate) fn md5() -> Hasher {
        Hasher::Md5(Md5::new())
    }

    /// Starts a SHA-1 with `header`.
    pub(crate) fn sha1(header: &str) -> Hasher {
        let mut context = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
        context.update(header.as_bytes());
        Hasher::Sha(context.into())
    }

    pub(crate) fn sha256() -> Hasher {
        Hasher::Sha(Context::new(&SHA256).into())
    }

    pub(crate) fn crc(algorithm: CrcAlgorithm) -> Hasher {
        Hasher::Crc(crc_fast::Digest::new(algorithm).into())
    }

    pub(crate) fn parts(sizes: &[u64]) -> Hasher {
        Hasher::Parts { whole: Md5::new(), part: Md5::new(), left: sizes.iter().rev().copied().collect() }
    }

    fn update(&mut self, mut bytes: &[u8]) {
        match self {
            Hasher::Md5(state) => state.update(bytes),
            Hasher::Sha(state) => state.update(bytes),
            Hasher::Crc(state) => state.update(bytes),
            Hasher::Parts { whole, part, left } => {
                while let Some(lacking) = left.last_mut() {
                    let (taken, rest) = bytes.split_at(bytes.len().min(*lacking as usize));
                    part.update(taken);
                    *lacking -= taken.len() as u64;
                    bytes = rest;
                    if *lacking > 0 {
                        break;
                    }
                    whole.update(std::mem::take(part).finalize());
                    left.pop();
                }
            }
        }
    }

    fn gives(self, expected: &[u8]) -> bool {
        match self {
            Hasher::Md5(state) | Hasher::Parts { whole: state, .. } => state.finalize()[..] == *expected,
            Hasher::Sha(state) => state.finish().as_ref() == expected,
            Hasher::Crc(state) => state.finalize() == expected.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte)),
        }
    }
}

/// Checks the whole content of one version of a file.
pub struct Verifier {
    /// The origin's name for the checksum, for messages.
    pub name: &'static str,
    expected: Vec<u8>,
    /// The ways in which the origin may have computed it.
    hashers: Vec<Hasher>,
}

impl Verifier {
    pub(crate) fn new(name: &'static str, expected: Vec<u8>, hashers: Vec<Hasher>) -> Verifier {
        Verifier { name, expected, hashers }
    }

    /// Returns the check of an ETag that looks like an MD5. Only a match proves anything, because
    /// an ETag can be any text.
    pub fn of_etag(etag: &str) -> Option<Verifier> {
        Some(Verifier::new("ETag", from_hex(etag, 16)?, vec![Hasher::md5()]))
    }

    /// Adds the next bytes of the file.
    pub fn update(&mut self, bytes: &[u8]) {
        for hasher in &mut self.hashers {
            hasher.update(bytes);
        }
    }

    /// Returns whether the bytes have the origin's checksum.
    pub fn matches(self) -> bool {
        self.hashers.into_iter().any(|hasher| hasher.gives(&self.expected))
    }
}

/// Decodes the hexadecimal form of so many `bytes`.
pub(crate) fn from_hex(text: &str, bytes: usize) -> Option<Vec<u8>> {
    let digits = text.chars().map(|digit| digit.to_digit(16)).collect::<Option<Vec<_>>>()?;
    (digits.len() == 2 * bytes).then(|| digits.chunks(2).map(|pair| (pair[0] << 4 | pair[1]) as u8).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sums come from `md5sum`, `git hash-object` and the catalogue of CRCs.
    #[test]
    fn each_kind_of_checksum_accepts_only_its_content() {
        let kinds = || {
            [
                (Hasher::md5(), "25f9e794323b453885f5181f1b624d0b"),
                (Hasher::sha1("blob 9\0"), "e2e107ac61ac259b87c544f6e7a4eb03422c6c21"),
                (Hasher::crc(CrcAlgorithm::Crc32Iscsi), "e3069283"),
                (Hasher::crc(CrcAlgorithm::Crc64Nvme), "ae8b14860a799888"),
                (Hasher::crc(CrcAlgorithm::Crc64Xz), "995dc9bbdf1939fa"),
                (Hasher::parts(&[2, 3, 4]), "48b015481585af52ecb6452e69469b3f"),
            ]
        };
        for (end, is_right) in [("789", true), ("780", false), ("78", false)] {
            for (hasher, sum) in kinds() {
                let mut verifier = Verifier::new("sum", from_hex(sum, sum.len() / 2).unwrap(), vec![hasher]);
                ["123456", end].iter().for_each(|piece| verifier.update(piece.as_bytes()));
                assert_eq!(verifier.matches(), is_right, "{sum} with {end}");
            }
        }
    }
}
