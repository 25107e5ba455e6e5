//! The in-memory buckets, objects and multipart uploads of the test object store.
//!
//! Objects are immutable and reference-counted, so a reader keeps its version even if the key is
//! replaced or deleted.

use super::Dialect;
use crate::sign::hex;
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, checksum, checksum_combine};
use md5::{Digest, Md5};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

/// The type of an object, as OSS reports it in `x-oss-object-type` and `<Type>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ObjectKind {
    /// Created by a single PUT.
    Normal,
    /// Created by appending.
    Appendable,
    /// Created by a multipart upload.
    Multipart,
    /// A link to another key.
    Symlink,
}

impl ObjectKind {
    /// Returns the name that the API uses.
    pub(super) fn name(self) -> &'static str {
        match self {
            ObjectKind::Normal => "Normal",
            ObjectKind::Appendable => "Appendable",
            ObjectKind::Multipart => "Multipart",
            ObjectKind::Symlink => "Symlink",
        }
    }
}

/// One version of an object.
#[derive(Debug, Clone)]
pub(super) struct Object {
    /// The content, in chunks.
    pub(super) chunks: Vec<Bytes>,
    /// The total length of the chunks.
    pub(super) size: u64,
    /// The ETag, without quotes.
    pub(super) etag: String,
    /// CRC-64/XZ, which OSS calls crc64ecma.
    pub(super) crc64: u64,
    /// The time of the last change.
    pub(super) modified: SystemTime,
    /// How the object was created.
    pub(super) kind: ObjectKind,
    /// The target key, if the object is a symlink.
    pub(super) target: Option<Vec<u8>>,
    /// The stored headers, such as Content-Type and user metadata, with lower-case names.
    pub(super) headers: BTreeMap<String, String>,
    /// The tags, as pairs of key and value.
    pub(super) tags: Vec<(String, String)>,
    /// The offset at which each part ends, if the object was uploaded in parts.
    pub(super) part_ends: Vec<u64>,
}

impl Object {
    /// Creates an object as a single PUT does.
    pub(super) fn normal(dialect: Dialect, body: Bytes, headers: BTreeMap<String, String>) -> Object {
        Object {
            size: body.len() as u64,
            etag: etag_text(dialect, &Md5::digest(&body)),
            crc64: checksum(CrcAlgorithm::Crc64Xz, &body),
            modified: SystemTime::now(),
            kind: ObjectKind::Normal,
            target: None,
            headers,
            tags: Vec::new(),
            part_ends: Vec::new(),
            chunks: if body.is_empty() { Vec::new() } else { vec![body] },
        }
    }

    /// Creates a symbolic link to the key `target`.
    pub(super) fn link(target: Vec<u8>, headers: BTreeMap<String, String>) -> Object {
        let etag = etag_text(Dialect::Oss, &Md5::digest(&target));
        let empty = Object::normal(Dialect::Oss, Bytes::new(), headers);
        Object { etag, kind: ObjectKind::Symlink, target: Some(target), ..empty }
    }

    /// Returns a copy of this object with `more` appended. As in OSS, the ETag changes but is not a
    /// digest of the content.
    pub(super) fn appended(&self, dialect: Dialect, more: Bytes) -> Object {
        let mut next = self.clone();
        let crc = checksum(CrcAlgorithm::Crc64Xz, &more);
        next.crc64 = checksum_combine(CrcAlgorithm::Crc64Xz, self.crc64, crc, more.len() as u64);
        next.size += more.len() as u64;
        next.etag = etag_text(dialect, &Md5::digest(format!("{}{}{}", self.etag, next.crc64, next.size)));
        next.modified = SystemTime::now();
        if !more.is_empty() {
            next.chunks.push(more);
        }
        next
    }

    /// Assembles an object from parts. Its ETag is the MD5 of the parts' MD5s, followed by the part
    /// count.
    pub(super) fn assembled(dialect: Dialect, parts: &[&UploadPart], headers: BTreeMap<String, String>) -> Object {
        let mut object = Object::normal(dialect, Bytes::new(), headers);
        object.kind = ObjectKind::Multipart;
        let mut md5 = Md5::new();
        for part in parts {
            object.crc64 = checksum_combine(CrcAlgorithm::Crc64Xz, object.crc64, part.crc64, part.size);
            object.size += part.size;
            object.part_ends.push(object.size);
            object.chunks.extend(part.chunks.iter().cloned());
            md5.update(part.md5);
        }
        object.etag = format!("{}-{}", etag_text(dialect, &md5.finalize()), parts.len());
        object
    }

    /// Returns the chunks of the range `start..end` without copying them.
    pub(super) fn slice(&self, start: u64, end: u64) -> Vec<Bytes> {
        let mut at = 0;
        let mut out = Vec::new();
        for chunk in &self.chunks {
            let next = at + chunk.len() as u64;
            if next > start && at < end {
                let (from, to) = (start.max(at) - at, end.min(next) - at);
                out.push(chunk.slice(from as usize..to as usize));
            }
            at = next;
        }
        out
    }

    /// Returns the whole content as one buffer.
    pub(super) fn content(&self) -> Bytes {
        match self.chunks.as_slice() {
            [one] => one.clone(),
            many => many.concat().into(),
        }
    }
}

/// OSS writes ETags in upper case, S3 in lower case.
fn etag_text(dialect: Dialect, digest: &[u8]) -> String {
    match dialect {
        Dialect::Oss => hex(digest).to_ascii_uppercase(),
        Dialect::S3 => hex(digest),
    }
}

/// One part of an upload.
#[derive(Debug, Clone)]
pub(super) struct UploadPart {
    /// The content.
    pub(super) chunks: Vec<Bytes>,
    /// The size in bytes.
    pub(super) size: u64,
    /// The MD5 of the content.
    pub(super) md5: [u8; 16],
    /// The MD5 as an ETag.
    pub(super) etag: String,
    /// The CRC-64/XZ of the content.
    pub(super) crc64: u64,
    /// The time of the upload.
    pub(super) modified: SystemTime,
}

impl UploadPart {
    /// Creates a part and computes its checksums.
    pub(super) fn new(dialect: Dialect, body: Bytes) -> UploadPart {
        let digest = Md5::digest(&body);
        UploadPart {
            size: body.len() as u64,
            md5: digest.into(),
            etag: etag_text(dialect, &digest),
            crc64: checksum(CrcAlgorithm::Crc64Xz, &body),
            modified: SystemTime::now(),
            chunks: vec![body],
        }
    }
}

/// An unfinished upload.
#[derive(Debug)]
pub(super) struct Upload {
    /// The key of the resulting object.
    pub(super) key: Vec<u8>,
    /// The headers of the resulting object.
    pub(super) headers: BTreeMap<String, String>,
    /// The tags of the resulting object.
    pub(super) tags: Vec<(String, String)>,
    /// Parts by number.
    pub(super) parts: BTreeMap<u32, UploadPart>,
    /// The time at which the upload was initiated.
    pub(super) started: SystemTime,
    /// Whether its key has been deleted since then.
    pub(super) is_overtaken: bool,
}

/// An unusual behaviour of real stores that a test can enable for a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BucketQuirk {
    /// The bucket acts as if it were versioned, so OSS ignores `forbid-overwrite`. Old versions are
    /// not actually kept.
    Versioned,
    /// The bucket acts as if it had default retention, so S3 requires a checksum on uploads.
    /// Objects are not actually retained.
    Retained,
    /// Listings return different ETags than GET and HEAD do.
    OtherEtags,
    /// An append replaces the object, like a PUT.
    AppendOverwrites,
    /// An object that was made by appending cannot be copied.
    AppendedNotCopied,
    /// The bucket renames objects and directories, as with a hierarchical namespace on OSS.
    Hierarchical,
    /// Listings are in the order of a hash, in short pages of which the first is empty. A
    /// continuation token is a position.
    Unordered,
    /// An object that was uploaded in parts has the date of its upload's start, as at Amazon. That
    /// costs a slow writer a copy, so the counts of requests would depend on the machine's load.
    DatedByStart,
    /// An upload with `If-Match` succeeds if the object has been removed, as on MinIO.
    OverlooksRemoval,
}

/// A bucket.
#[derive(Debug)]
pub(super) struct Bucket {
    /// The creation time.
    pub(super) created: SystemTime,
    /// `private`, `public-read` or `public-read-write`.
    pub(super) acl: String,
    /// Objects by key.
    pub(super) objects: BTreeMap<Vec<u8>, Arc<Object>>,
    /// Uploads by id.
    pub(super) uploads: BTreeMap<String, Upload>,
    /// The keys under retention, which cannot be replaced or deleted.
    pub(super) locked: BTreeSet<Vec<u8>>,
    /// The enabled quirks.
    pub(super) quirks: BTreeSet<BucketQuirk>,
}

impl Bucket {
    /// Deletes an object, and returns whether it existed.
    pub(super) fn delete(&mut self, key: &[u8]) -> bool {
        for upload in self.uploads.values_mut().filter(|upload| upload.key == key) {
            upload.is_overtaken = true;
        }
        self.objects.remove(key).is_some()
    }
}

impl Default for Bucket {
    /// Creates an empty private bucket.
    fn default() -> Self {
        Bucket {
            created: SystemTime::now(),
            acl: "private".into(),
            objects: BTreeMap::new(),
            uploads: BTreeMap::new(),
            locked: BTreeSet::new(),
            quirks: BTreeSet::new(),
        }
    }
}

/// All buckets, keyed by name.
pub(super) type Buckets = BTreeMap<String, Bucket>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_and_checksums_span_chunks() {
        let whole = Object::normal(Dialect::Oss, Bytes::from_static(b"hello world"), BTreeMap::new());
        let empty = Object::normal(Dialect::Oss, Bytes::new(), BTreeMap::new());
        let pieces = empty.appended(Dialect::Oss, "hello ".into()).appended(Dialect::Oss, "world".into());
        assert_eq!((pieces.crc64, pieces.size), (whole.crc64, 11));
        for (start, end) in [(0, 11), (0, 0), (3, 8), (6, 11), (5, 6), (10, 11)] {
            let got = pieces.slice(start, end).concat();
            assert_eq!(got, b"hello world"[start as usize..end as usize], "{start}..{end}");
        }
        assert_eq!(pieces.content(), whole.content());
        // This is the check value of CRC-64/XZ from the CRC catalogue.
        assert_eq!(checksum(CrcAlgorithm::Crc64Xz, b"123456789"), 0x995d_c9bb_df19_39fa);
    }
}
