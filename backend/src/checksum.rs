//! Compares a file's content with a checksum from its origin or from a snapshot.

use crate::ByteStream;
use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use bytes::Bytes;
use crc_fast::CrcAlgorithm;
use efc_common::{Error, Kind, Result};
use futures::TryStreamExt;
use md5::{Digest, Md5};

/// Hashing fewer bytes costs less than a change of threads.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// The most parts of a multipart upload.
const PARTS_MAX: usize = 10_000;

/// The functions that are strong enough to prove two contents equal. A CRC of 32 bits is not,
/// because all files that end with their own CRC have the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Algorithm {
    /// SHA-256.
    Sha256,
    /// MD5.
    Md5,
    /// The MD5 of the MD5s of the parts, as in S3's ETag of a multipart upload.
    Md5OfParts,
    /// The CRC of OSS.
    Crc64Xz,
    /// The CRC of S3.
    Crc64Nvme,
}

impl Algorithm {
    /// All of them in declaration order. Indexes store the position, so never reorder.
    pub const ALL: [Algorithm; 5] = [Self::Sha256, Self::Md5, Self::Md5OfParts, Self::Crc64Xz, Self::Crc64Nvme];
}

/// A checksum of every byte of a file, in a form that can be stored.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Checksum {
    /// Its function.
    pub algorithm: Algorithm,
    /// Its value.
    pub sum: Bytes,
    /// The sizes of the parts. The last one repeats up to the end of the file.
    pub part_bytes: Vec<u64>,
}

impl Checksum {
    /// Reads `content` and returns its SHA-256.
    ///
    /// # Errors
    /// Returns the error of `content`.
    pub async fn of(content: ByteStream) -> Result<Checksum> {
        let context = digest(Context::new(&SHA256), content, Context::update).await?;
        let sum = Bytes::copy_from_slice(context.finish().as_ref());
        Ok(Checksum { algorithm: Algorithm::Sha256, sum, part_bytes: Vec::new() })
    }

    /// Returns the checksum that an ETag seems to be, if it is of an upload in one piece. Only a
    /// match proves anything, because an ETag can be any text.
    pub fn of_etag(etag: &str) -> Option<Checksum> {
        let (algorithm, sum, part_bytes) = match etag.strip_suffix("-1") {
            Some(sum) => (Algorithm::Md5OfParts, sum, vec![u64::MAX]),
            None => (Algorithm::Md5, etag, Vec::new()),
        };
        Some(Checksum { algorithm, sum: from_hex(sum, 16)?.into(), part_bytes })
    }

    /// Reads `content`, which has `size` bytes, and returns whether it has this checksum.
    ///
    /// # Errors
    /// Returns the error of `content`.
    pub async fn is_of(&self, size: u64, content: ByteStream) -> Result<bool> {
        let hasher = match self.algorithm {
            Algorithm::Sha256 => Hasher::sha256(),
            Algorithm::Md5 => Hasher::md5(),
            Algorithm::Crc64Xz => Hasher::crc(CrcAlgorithm::Crc64Xz),
            Algorithm::Crc64Nvme => Hasher::crc(CrcAlgorithm::Crc64Nvme),
            Algorithm::Md5OfParts => match self.parts_of(size) {
                Some(sizes) => Hasher::parts(&sizes),
                None => return Ok(false),
            },
        };
        Ok(digest(hasher, content, Hasher::update).await?.gives(&self.sum))
    }

    /// Returns the size of each part, or `None` if the parts cannot cover `size` bytes.
    fn parts_of(&self, size: u64) -> Option<Vec<u64>> {
        let mut sizes = Vec::new();
        let mut left = size;
        while left > 0 && sizes.len() < PARTS_MAX {
            let part = left.min(*self.part_bytes.get(sizes.len()).or(self.part_bytes.last())?);
            sizes.push(part);
            left -= part;
        }
        (left == 0).then_some(sizes)
    }
}

/// Gives all of `content` to a hash function. Large pieces go to a thread that may block.
async fn digest<S: Send + 'static>(mut state: S, mut content: ByteStream, update: fn(&mut S, &[u8])) -> Result<S> {
    while let Some(piece) = content.try_next().await? {
        if piece.len() <= INLINE_BYTES_MAX {
            update(&mut state, &piece);
            continue;
        }
        let hashing = tokio::task::spawn_blocking(move || {
            update(&mut state, &piece);
            state
        });
        state = hashing.await.map_err(|e| Error::new(Kind::Cancelled, "a checksum was abandoned").caused_by(e))?;
    }
    Ok(state)
}

/// A hash function and its state.
pub(crate) enum Hasher {
    Md5(Md5),
    Sha(Box<Context>),
    Crc(CrcAlgorithm, Box<crc_fast::Digest>),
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
        Hasher::Crc(algorithm, crc_fast::Digest::new(algorithm).into())
    }

    pub(crate) fn parts(sizes: &[u64]) -> Hasher {
        Hasher::Parts { whole: Md5::new(), part: Md5::new(), left: sizes.iter().rev().copied().collect() }
    }

    fn update(&mut self, mut bytes: &[u8]) {
        match self {
            Hasher::Md5(state) => state.update(bytes),
            Hasher::Sha(state) => state.update(bytes),
            Hasher::Crc(_, state) => state.update(bytes),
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
            Hasher::Crc(_, state) => {
                state.finalize() == expected.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
            }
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

    /// Returns the checksum that this unused verifier expects, if it has one of the [`Algorithm`]s.
    pub fn into_checksum(self) -> Option<Checksum> {
        let mut part_bytes = Vec::new();
        let algorithm = match self.hashers.first()? {
            Hasher::Md5(_) => Algorithm::Md5,
            Hasher::Sha(state) if *state.algorithm() == SHA256 => Algorithm::Sha256,
            Hasher::Crc(CrcAlgorithm::Crc64Xz, _) => Algorithm::Crc64Xz,
            Hasher::Crc(CrcAlgorithm::Crc64Nvme, _) => Algorithm::Crc64Nvme,
            Hasher::Parts { left, .. } if !left.contains(&0) => {
                part_bytes.extend(left.iter().rev());
                if matches!(part_bytes[..], [.., before, last] if last < before) {
                    part_bytes.pop();
                }
                while matches!(part_bytes[..], [.., before, last] if last == before) {
                    part_bytes.pop();
                }
                Algorithm::Md5OfParts
            }
            _ => return None,
        };
        Some(Checksum { algorithm, sum: self.expected.into(), part_bytes })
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
pub fn from_hex(text: &str, bytes: usize) -> Option<Vec<u8>> {
    let digits = text.chars().map(|digit| digit.to_digit(16)).collect::<Option<Vec<_>>>()?;
    (digits.len() == 2 * bytes).then(|| digits.chunks(2).map(|pair| (pair[0] << 4 | pair[1]) as u8).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stored_checksum_covers_every_byte() -> Result<()> {
        let content = |text: &'static str| -> ByteStream { Box::pin(futures::stream::iter([Ok(text.into())])) };
        for (sizes, stored) in [(&[4, 4, 1][..], &[4][..]), (&[3, 3, 3], &[3]), (&[2, 3, 4], &[2, 3, 4])] {
            let mut hasher = Hasher::parts(sizes);
            hasher.update(b"123456789");
            let Hasher::Parts { whole, .. } = hasher else { panic!("no parts") };
            let verifier = Verifier::new("ETag", whole.finalize().to_vec(), vec![Hasher::parts(sizes)]);
            let checksum = verifier.into_checksum().expect("a checksum");
            assert_eq!(checksum.part_bytes, stored);
            assert!(checksum.is_of(9, content("123456789")).await?);
            assert!(!checksum.is_of(9, content("123456780")).await?);
        }
        let nothing = Md5::new().finalize().to_vec().into();
        let empty_parts = Checksum { algorithm: Algorithm::Md5OfParts, sum: nothing, part_bytes: vec![0] };
        assert!(!empty_parts.is_of(9, content("123456789")).await?);
        let weak = Verifier::new("sum", vec![0; 4], vec![Hasher::crc(CrcAlgorithm::Crc32Iscsi)]);
        assert_eq!(weak.into_checksum(), None);
        Ok(())
    }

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
