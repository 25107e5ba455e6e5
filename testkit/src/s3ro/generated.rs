//! Buckets whose objects are computed from their numbers, and take no space.
//!
//! The bucket `generated-FILES-EACH` has FILES objects, in directories of EACH. Object 1234 of
//! `generated-5000-1000` is `d000001/img_000001234.jpg`. Its content is its ETag, repeated.

use super::{Counters, Head, byte_range, send_error, send_response};
use std::fmt::Write as _;
use std::io::Write as _;
use std::net::TcpStream;
use std::sync::atomic::Ordering::Relaxed;

/// One in this many objects changes with each edit.
const EDITED_ONE_IN: u64 = 10_000;

pub(super) struct GeneratedBucket {
    files: u64,
    each: u64,
    edition: u64,
}

/// The finalizer of SplitMix64 (Steele, Lea and Flood, 2014). Real ETags do not compress either.
fn mix(number: u64) -> u64 {
    let bits = number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let bits = (bits ^ bits >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let bits = (bits ^ bits >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ bits >> 31
}

fn size(number: u64) -> u64 {
    1000 + mix(number) % 100_000
}

impl GeneratedBucket {
    pub(super) fn named(name: &str, edition: u64) -> Option<GeneratedBucket> {
        let (files, each) = name.strip_prefix("generated-")?.split_once('-')?;
        Some(GeneratedBucket { files: files.parse().ok()?, each: each.parse().ok().filter(|each| *each > 0)?, edition })
    }

    fn key(&self, number: u64) -> String {
        format!("d{:06}/img_{number:09}.jpg", number / self.each)
    }

    fn etag(&self, number: u64) -> String {
        let edition = if number % EDITED_ONE_IN == EDITED_ONE_IN / 2 { self.edition } else { 0 };
        format!("{:016x}{:016x}", mix(!number), mix(number + ((edition + 1) << 40)))
    }

    /// Returns the number of the first object whose key is not `is_before` the wanted one.
    fn first(&self, is_before: impl Fn(&[u8]) -> bool) -> u64 {
        let mut range = 0..self.files;
        while !range.is_empty() {
            let middle = range.start.midpoint(range.end);
            range = if is_before(self.key(middle).as_bytes()) { middle + 1..range.end } else { range.start..middle };
        }
        range.start
    }

    fn list(&self, head: &Head) -> String {
        let param = |name| head.param(name).unwrap_or_default();
        let (prefix, after) =
            (param("prefix"), param("continuation-token").max(param("marker")).max(param("start-after")));
        let limit = str::from_utf8(param("max-keys")).ok().and_then(|text| text.parse().ok()).unwrap_or(1000).min(1000);
        let is_folded = !param("delimiter").is_empty() && !prefix.contains(&b'/');
        let mut number = self.first(|key| key < prefix || key <= after);
        let end = self.first(|key| key < prefix || key.starts_with(prefix));
        let mut out = String::from("<ListBucketResult>");
        for _ in 0..limit {
            if number >= end {
                break;
            }
            let (key, etag, size) = (self.key(number), self.etag(number), size(number));
            _ = match key.split_once('/').filter(|_| is_folded) {
                Some((dir, _)) => write!(out, "<CommonPrefixes><Prefix>{dir}/</Prefix></CommonPrefixes>"),
                None => write!(
                    out,
                    "<Contents><Key>{key}</Key><LastModified>2026-01-01T00:00:00.000Z</LastModified>\
                     <ETag>&quot;{etag}&quot;</ETag><Size>{size}</Size><StorageClass>STANDARD</StorageClass></Contents>"
                ),
            };
            number = if is_folded { (number + 1).next_multiple_of(self.each) } else { number + 1 };
        }
        if number < end && limit > 0 {
            let token = self.key(number - 1);
            _ = write!(out, "<IsTruncated>true</IsTruncated><NextContinuationToken>{token}</NextContinuationToken>");
        }
        out + "</ListBucketResult>"
    }

    pub(super) fn respond(
        &self,
        mut stream: &TcpStream,
        counters: &Counters,
        head: &Head,
        key: &[u8],
    ) -> std::io::Result<()> {
        let head_only = head.method == "HEAD";
        if key.is_empty() {
            let is_list =
                !head_only && ["location", "versioning", "versions"].iter().all(|name| head.param(name).is_none());
            if is_list { &counters.list } else { &counters.other }.fetch_add(1, Relaxed);
            let body = if is_list { self.list(head) } else { "<Empty/>".into() };
            return send_response(stream, 200, "application/xml", &body, head_only);
        }
        if head_only { &counters.head } else { &counters.get }.fetch_add(1, Relaxed);
        let number = self.first(|other| other < key);
        if number == self.files || self.key(number).as_bytes() != key {
            return send_error(stream, 404, "NoSuchKey", head_only);
        }
        let (etag, size) = (self.etag(number), size(number));
        if head.if_match.as_ref().is_some_and(|wanted| wanted.trim_matches('"') != etag) {
            return send_error(stream, 412, "PreconditionFailed", head_only);
        }
        let Some((start, end)) = byte_range(head.range.as_deref(), size) else {
            return send_error(stream, 416, "InvalidRange", head_only);
        };
        let status = if head.range.is_some() { 206 } else { 200 };
        let mut response = format!(
            "HTTP/1.1 {status} -\r\nETag: \"{etag}\"\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n\
             Content-Range: bytes {start}-{}/{size}\r\nContent-Length: {}\r\n\r\n",
            end - 1,
            end - start
        );
        if !head_only {
            counters.bytes.fetch_add(end - start, Relaxed);
            response += &etag.repeat(end as usize / etag.len() + 1)[start as usize..end as usize];
        }
        stream.write_all(response.as_bytes())
    }
}
