//! Verifies the checksums that a client sends before or after a body, and joins those of parts.

use crate::files::{Attributes, CHECKSUM};
use base64::prelude::{BASE64_STANDARD, Engine};
use crc_fast::{CrcAlgorithm, checksum_combine};
use efc_common::id::hex;
use http::HeaderMap;
use md5::{Digest, Md5};
use s3s::checksum::ChecksumHasher;
use s3s::dto::ChecksumType;
use s3s::{S3Result, TrailingHeaders, s3_error};
use serde::{Deserialize, Serialize};

const CONTENT_MD5: &str = "content-md5";
pub(super) const TYPE: &str = "x-amz-checksum-type";
/// In the order of the fields in S3's documents.
pub(super) const NAMES: [&str; 5] = [
    "x-amz-checksum-crc32",
    "x-amz-checksum-crc32c",
    "x-amz-checksum-crc64nvme",
    "x-amz-checksum-sha1",
    "x-amz-checksum-sha256",
];
/// The first of [`NAMES`], each with its length in bytes.
const CRCS: [(CrcAlgorithm, usize); 3] =
    [(CrcAlgorithm::Crc32IsoHdlc, 4), (CrcAlgorithm::Crc32Iscsi, 4), (CrcAlgorithm::Crc64Nvme, 8)];

/// The running checksums of a body.
pub(super) struct Checksums {
    stated: HeaderMap,
    /// One of [`NAMES`] that is computed even if the client states none.
    wanted: Option<String>,
    others: ChecksumHasher,
    md5: Option<Md5>,
}

impl Checksums {
    /// Computes those that `headers` state, or declare as trailers. A `part` also needs an MD5, and
    /// the checksum of its upload.
    pub(super) fn new(headers: &HeaderMap, part: Option<&UploadChecksum>) -> Checksums {
        let trailer = headers.get("x-amz-trailer").and_then(|names| names.to_str().ok()).unwrap_or_default();
        let wanted = part.map(|upload| upload.name.clone());
        let [crc32, crc32c, crc64nvme, sha1, sha256] = NAMES.map(|name| {
            let is_in_trailer = trailer.split(',').any(|one| one.trim().eq_ignore_ascii_case(name));
            headers.contains_key(name) || is_in_trailer || wanted.as_deref() == Some(name)
        });
        let others = ChecksumHasher {
            crc32: crc32.then(Default::default),
            crc32c: crc32c.then(Default::default),
            crc64nvme: crc64nvme.then(Default::default),
            sha1: sha1.then(Default::default),
            sha256: sha256.then(Default::default),
            ..Default::default()
        };
        let md5 = (part.is_some() || headers.contains_key(CONTENT_MD5)).then(Md5::new);
        let wanted = wanted.filter(|name| !trailer.to_ascii_lowercase().split(',').any(|one| one.trim() == name));
        Checksums { stated: headers.clone(), wanted, others, md5 }
    }

    pub(super) fn update(&mut self, data: &[u8]) {
        self.others.update(data);
        if let Some(md5) = &mut self.md5 {
            md5.update(data);
        }
    }

    /// Returns the checksums by their headers, and the MD5 in hexadecimal if there is one.
    pub(super) fn verify(mut self, trailers: Option<&TrailingHeaders>) -> S3Result<(Attributes, String)> {
        self.stated.extend(trailers.and_then(TrailingHeaders::take).unwrap_or_default());
        let md5 = self.md5.map(|md5| md5.finalize().to_vec()).unwrap_or_default();
        if let Some(stated) = self.stated.get(CONTENT_MD5) {
            let stated = BASE64_STANDARD.decode(stated).ok().filter(|sum| sum.len() == md5.len());
            if stated.ok_or_else(|| s3_error!(InvalidDigest, "Content-MD5 is malformed"))? != md5 {
                return Err(s3_error!(BadDigest, "the body does not match its Content-MD5"));
            }
        }
        let sums = self.others.finalize();
        let mut confirmed = Attributes::new();
        let sums = [
            sums.checksum_crc32,
            sums.checksum_crc32c,
            sums.checksum_crc64nvme,
            sums.checksum_sha1,
            sums.checksum_sha256,
        ];
        for (name, sum) in NAMES.into_iter().zip(sums).filter_map(|(name, sum)| Some((name, sum?))) {
            if !self.stated.get(name).map_or(self.wanted.as_deref() == Some(name), |stated| *stated == sum) {
                return Err(s3_error!(BadDigest, "the body does not match its {name}"));
            }
            confirmed.insert(name.into(), sum);
        }
        Ok((confirmed, hex(&md5)))
    }
}

/// The kind of checksum that a multipart upload and each of its parts have.
#[derive(Serialize, Deserialize)]
pub(super) struct UploadChecksum {
    /// One of [`NAMES`].
    pub(super) name: String,
    /// Whether it is a checksum of the content, and not one of the parts' checksums.
    is_full: bool,
}

impl UploadChecksum {
    /// Takes what a client has asked for. The defaults are those of Amazon S3.
    pub(super) fn new(algorithm: Option<&str>, kind: Option<&str>) -> S3Result<UploadChecksum> {
        let name = format!("{CHECKSUM}{}", algorithm.unwrap_or("crc64nvme").to_ascii_lowercase());
        let is_full = kind.map_or(name == NAMES[2], |kind| kind == ChecksumType::FULL_OBJECT);
        match NAMES[..if is_full { CRCS.len() } else { NAMES.len() }].contains(&name.as_str()) {
            true => Ok(UploadChecksum { name, is_full }),
            false => Err(s3_error!(InvalidRequest, "the checksum is unknown, or only a CRC can have its type")),
        }
    }

    pub(super) fn kind(&self) -> &'static str {
        if self.is_full { ChecksumType::FULL_OBJECT } else { ChecksumType::COMPOSITE }
    }

    /// Returns `sum` in its place among the fields of a document.
    pub(super) fn fields(&self, sum: &str) -> [Option<String>; 5] {
        NAMES.map(|name| (name == self.name).then(|| sum.into()))
    }

    /// Returns the checksum of an object from the checksums and the sizes of its parts.
    pub(super) fn join<'a>(&self, parts: impl ExactSizeIterator<Item = (&'a str, u64)>) -> S3Result<String> {
        let count = parts.len();
        let parts = parts.map(|(sum, size)| (BASE64_STANDARD.decode(sum).unwrap_or_default(), size));
        if let Some((_, (crc, bytes))) =
            NAMES.into_iter().zip(CRCS).find(|(name, _)| *name == self.name && self.is_full)
        {
            let number = |sum: &[u8]| sum.iter().fold(0, |number: u64, byte| number << 8 | u64::from(*byte));
            let whole = parts.fold(0, |whole, (sum, size)| checksum_combine(crc, whole, number(&sum), size));
            return Ok(BASE64_STANDARD.encode(&whole.to_be_bytes()[8 - bytes..]));
        }
        let mut sums = Checksums::new(&HeaderMap::new(), Some(self));
        for (sum, _) in parts {
            sums.update(&sum);
        }
        Ok(format!("{}-{count}", sums.verify(None)?.0.remove(&self.name).unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_crcs_of_parts_join_to_that_of_the_content() {
        for algorithm in ["CRC32", "CRC32C", "CRC64NVME"] {
            let upload = UploadChecksum::new(Some(algorithm), Some("FULL_OBJECT")).unwrap();
            let sum = |text: &str| {
                let mut sums = Checksums::new(&HeaderMap::new(), Some(&upload));
                sums.update(text.as_bytes());
                sums.verify(None).unwrap().0.remove(&upload.name).unwrap()
            };
            let parts = ["first", " and second", ""].map(|text| (sum(text), text.len() as u64));
            let joined = upload.join(parts.iter().map(|(sum, size)| (&sum[..], *size))).unwrap();
            assert_eq!(joined, sum("first and second"), "{algorithm}");
        }
    }
}
