//! Finds the checksum that a store keeps for the whole of an object.
//!
//! An ETag is an MD5 only under the conditions in Amazon's "Checking object integrity", so a
//! checksum that the store names as such comes first.

use super::client::{Dialect, StoreRequest};
use super::read::ACCEPT_GZIP;
use super::version::Version;
use super::{ObjectBackend, google, head_version};
use crate::checksum::{Hasher, Verifier, from_hex};
use base64::prelude::{BASE64_STANDARD, Engine};
use crc_fast::CrcAlgorithm::{Crc32Iscsi, Crc32IsoHdlc, Crc64Nvme, Crc64Xz};
use efc_common::{Kind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Method};

const CONCURRENT_HEADS: usize = 32;
const OSS_CRC: &str = "x-oss-hash-crc64ecma";
pub(super) const CRC32C: &str = "x-amz-checksum-crc32c";

fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Returns the cheapest checksum that is named in `headers`.
fn named(headers: &HeaderMap, has_parts: bool) -> Option<Verifier> {
    if let Ok(sum) = text(headers, OSS_CRC).parse::<u64>() {
        return Some(Verifier::new(OSS_CRC, sum.to_be_bytes().into(), vec![Hasher::crc(Crc64Xz)]));
    }
    // The other type is a checksum of the checksums of the parts.
    if has_parts && text(headers, "x-amz-checksum-type") != "FULL_OBJECT" {
        return None;
    }
    let kinds = [
        ("x-amz-checksum-crc64nvme", Hasher::crc(Crc64Nvme)),
        (CRC32C, Hasher::crc(Crc32Iscsi)),
        ("x-amz-checksum-crc32", Hasher::crc(Crc32IsoHdlc)),
        ("x-amz-checksum-sha256", Hasher::sha256()),
        ("x-amz-checksum-sha1", Hasher::sha1("")),
        ("content-md5", Hasher::md5()),
    ];
    kinds.into_iter().find_map(|(name, hasher)| {
        let sum = BASE64_STANDARD.decode(text(headers, name)).ok().filter(|sum| !sum.is_empty())?;
        Some(Verifier::new(name, sum, vec![hasher]))
    })
}

impl ObjectBackend {
    /// Describes an object, or one of its parts.
    async fn head_with_sums(&self, key: &[u8], part: Option<u32>) -> Result<HeaderMap> {
        let mut call = StoreRequest::new(Method::HEAD, key);
        let part = part.map(|number| number.to_string());
        let query = Vec::from_iter(part.iter().map(|number| ("partNumber", number.as_bytes())));
        call.query = &query;
        match self.client.dialect {
            Dialect::Google => return google::head(&self.client, key).await,
            Dialect::S3 => {
                call.headers.push((HeaderName::from_static("x-amz-checksum-mode"), HeaderValue::from_static("ENABLED")))
            }
            Dialect::Oss | Dialect::Azure => {}
        }
        call.headers.extend((!self.client.is_original()).then_some(ACCEPT_GZIP));
        Ok(self.client.send(&call).await?.into_parts().0.headers)
    }

    /// Returns the size of each of `count` parts, or `None` if the store does not tell.
    async fn part_sizes(&self, key: &[u8], count: u32) -> Result<Option<Vec<u64>>> {
        let size_of = |number| async move {
            let headers = match self.head_with_sums(key, Some(number)).await {
                // SeaweedFS and moto answer 500 for a part that is empty or missing.
                Err(e) if e.retry() == efc_common::Retry::Never || e.context("status") == Some("500") => {
                    return Ok(None);
                }
                headers => headers?,
            };
            let is_part = text(&headers, "x-amz-mp-parts-count").parse() == Ok(count);
            let size = if is_part { text(&headers, "content-length").parse().ok() } else { None };
            Ok::<Option<u64>, efc_common::Error>(size)
        };
        let Some(first) = size_of(1).await? else { return Ok(None) };
        let rest: Vec<_> = stream::iter(2..=count).map(size_of).buffered(CONCURRENT_HEADS).try_collect().await?;
        Ok([Some(first)].into_iter().chain(rest).collect())
    }

    /// See [`crate::Backend::verifier`]. The store describes only the current version.
    pub(super) async fn find_verifier(&self, key: &[u8], version: &Version) -> Result<Option<Verifier>> {
        // OSS sends the link's own checksum.
        if version.is_link() {
            return Ok(None);
        }
        let headers = match self.head_with_sums(key, None).await {
            Err(e) if e.is(Kind::NotFound) => return Ok(None),
            headers => headers?,
        };
        if !head_version(&headers).is_ok_and(|found| found.encode() == version.encode()) {
            return Ok(None);
        }
        let etag = String::from_utf8_lossy(&version.etag);
        let (sum, count) = etag.split_once('-').map_or((&*etag, None), |(sum, count)| (sum, Some(count)));
        if let Some(verifier) = named(&headers, count.is_some()) {
            return Ok(Some(verifier));
        }
        let is_md5 = match text(&headers, "x-amz-server-side-encryption") {
            _ if self.client.dialect != Dialect::S3 || text(&headers, "x-amz-storage-class") == "EXPRESS_ONEZONE" => {
                false
            }
            "" => true,
            // Other stores may hash the encrypted bytes.
            encryption => encryption == "AES256" && self.client.is_amazon(),
        };
        if !is_md5 {
            return Ok(None);
        }
        let Some(sum) = from_hex(sum, 16) else { return Ok(None) };
        let hasher = match count.map(str::parse) {
            None => Some(Hasher::md5()),
            // Stores end an ETag in `-1` to say that it is no MD5.
            Some(Ok(count @ 2..=10_000)) => {
                let is_whole =
                    |sizes: &Vec<u64>| sizes.iter().try_fold(version.size, |n, size| n.checked_sub(*size)) == Some(0);
                self.part_sizes(key, count).await?.filter(is_whole).map(|sizes| Hasher::parts(&sizes))
            }
            Some(_) => None,
        };
        Ok(hasher.map(|hasher| Verifier::new("ETag", sum, vec![hasher])))
    }
}
