//! Verifies the checksums that a client sends before or after a body.

use base64::prelude::{BASE64_STANDARD, Engine};
use efc_common::id::hex;
use http::{HeaderMap, HeaderValue};
use md5::{Digest, Md5};
use s3s::checksum::ChecksumHasher;
use s3s::{S3Result, TrailingHeaders, s3_error};

const CONTENT_MD5: &str = "content-md5";
const NAMES: [&str; 5] = [
    "x-amz-checksum-crc32",
    "x-amz-checksum-crc32c",
    "x-amz-checksum-crc64nvme",
    "x-amz-checksum-sha1",
    "x-amz-checksum-sha256",
];

/// The running checksums of a body.
pub(super) struct Checksums {
    stated: HeaderMap,
    others: ChecksumHasher,
    md5: Option<Md5>,
}

impl Checksums {
    /// Computes those that `headers` state or announce, and the MD5 if the caller `needs_md5`.
    pub(super) fn new(headers: &HeaderMap, needs_md5: bool) -> Checksums {
        let trailer = headers.get("x-amz-trailer").and_then(|names| names.to_str().ok()).unwrap_or_default();
        let [crc32, crc32c, crc64nvme, sha1, sha256] = NAMES.map(|name| {
            headers.contains_key(name) || trailer.split(',').any(|one| one.trim().eq_ignore_ascii_case(name))
        });
        let others = ChecksumHasher {
            crc32: crc32.then(Default::default),
            crc32c: crc32c.then(Default::default),
            crc64nvme: crc64nvme.then(Default::default),
            sha1: sha1.then(Default::default),
            sha256: sha256.then(Default::default),
        };
        Checksums {
            stated: headers.clone(),
            others,
            md5: (needs_md5 || headers.contains_key(CONTENT_MD5)).then(Md5::new),
        }
    }

    pub(super) fn update(&mut self, data: &[u8]) {
        self.others.update(data);
        self.md5.iter_mut().for_each(|md5| md5.update(data));
    }

    /// Returns the headers that confirm the checksums, and the MD5 in hexadecimal if there is one.
    pub(super) fn verify(mut self, trailers: Option<&TrailingHeaders>) -> S3Result<(HeaderMap, String)> {
        self.stated.extend(trailers.and_then(TrailingHeaders::take).unwrap_or_default());
        let md5 = self.md5.map(|md5| md5.finalize().to_vec()).unwrap_or_default();
        if let Some(stated) = self.stated.get(CONTENT_MD5) {
            let stated = BASE64_STANDARD.decode(stated).ok().filter(|sum| sum.len() == md5.len());
            if stated.ok_or_else(|| s3_error!(InvalidDigest, "Content-MD5 is malformed"))? != md5 {
                return Err(s3_error!(BadDigest, "the body does not match its Content-MD5"));
            }
        }
        let (sums, mut confirmed) = (self.others.finalize(), HeaderMap::new());
        let sums = [
            sums.checksum_crc32,
            sums.checksum_crc32c,
            sums.checksum_crc64nvme,
            sums.checksum_sha1,
            sums.checksum_sha256,
        ];
        for (name, sum) in NAMES.into_iter().zip(sums).filter_map(|(name, sum)| Some((name, sum?))) {
            let stated = self.stated.get(name).filter(|stated| **stated == sum);
            confirmed.insert(
                name,
                HeaderValue::from(stated.ok_or_else(|| s3_error!(BadDigest, "the body does not match its {name}"))?),
            );
        }
        Ok((confirmed, hex(&md5)))
    }
}
