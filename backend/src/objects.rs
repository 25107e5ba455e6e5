//! The write interface of object stores: whole objects, multipart uploads, server-side copies and
//! metadata.
//!
//! The file system (`vfs/src/pending/`) translates POSIX writes into these calls. Most calls
//! correspond to one request.
//!
//! A node returned by a change has the same locator and version as in a later listing. If the store
//! reports no modification time, the node uses the time of the response, which may be off by a
//! second. This does not affect the version (see `object/version.rs`).
//!
//! Errors are final unless they are marked [`efc_common::Retry::Later`].
//! [`efc_common::Kind::Conflict`] means that a condition failed and nothing was changed.

use crate::payload::Payload;
use crate::revisions::{HistoryCursor, HistoryPage, Revision};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::error::Reason;
use efc_common::node::{FileKind, Node, Time, is_public_mode};
use efc_common::{Error, Kind, Result};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use rustix::fs::FileType;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The header for what a gateway knows about the content, which has this key in the object too.
pub const CONTENT_FACTS: &str = "efc-content";
/// The metadata key for extended attributes.
pub(crate) const XATTR_KEY: &str = "xattr";

/// The metadata key for a write mark, a random id of the change that created an object.
///
/// The retry layer adds a mark so that it can recognize its own change after a lost reply. It
/// strips the mark from the [`Metadata`] that it returns. A caller that must recognize a change
/// even after a crash supplies its own mark ([`new_mark`]) and checks it with `made_by`.
pub const MARK: &str = "efc-write";

/// A pseudo-header in [`Metadata::headers`] for multipart copies. Its value is the percent-encoded
/// key of the object whose tags the copy inherits. If the header is absent, the tags come from the
/// object being replaced.
pub(crate) const TAGS_OF: &str = "tags-of";

/// Returns a new, unique write mark. See [`MARK`].
pub fn new_mark() -> String {
    format!("{:016x}", rand::random::<u64>())
}

/// Returns the write mark for a random `secret`. It is a hash, so the writer can later prove to a
/// worker that it has made the object.
pub fn mark_of(secret: &[u8]) -> String {
    efc_common::id::ContentId::of(&[MARK.as_bytes(), secret]).to_string()[..16].into()
}

/// Returns whether a write `mark` proves that the holder of `secret` has made its object. The mark
/// of a copy in a directory's rename begins with other fields.
pub fn is_mark_of(mark: &str, secret: &[u8]) -> bool {
    mark.rsplit('-').next() == Some(&mark_of(secret))
}

/// The metadata key that flags a directory whose objects have POSIX attributes. See
/// [`Metadata::signals_attributes`].
pub const ATTRIBUTES_FLAG: &str = "efc-attributes";

/// Returns the locator of a directory's marker, the empty object that represents the directory. The
/// root of a bucket has no key, so it uses the marker of EFC's internal `.efc/` directory. Any
/// other locator is returned as it is.
pub fn marker_of(dir: &Bytes) -> Bytes {
    if dir.is_empty() { Bytes::from_static(b".efc/") } else { dir.clone() }
}

/// What a store can rename in one atomic step. See [`Objects::rename`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum NativeRename {
    /// Nothing. A rename must copy and delete.
    #[default]
    Nothing,
    /// Single objects, even over an existing one (S3's RenameObject).
    Objects,
    /// Objects and directories, if the new name is free (OSS with a hierarchical namespace).
    ToFreeNames,
}

/// The features and size limits of an object store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObjectLimits {
    /// The minimum size in bytes of every part of a multipart upload except the last.
    pub part_bytes_min: u64,
    /// The maximum number of parts in an upload.
    pub parts_max: u32,
    /// The size in bytes of the largest object that one request copies.
    pub copy_bytes_max: u64,
    /// Whether the store supports AppendObject (OSS), and can also copy the resulting objects.
    pub append: bool,
    /// What the store renames itself.
    pub rename: NativeRename,
    /// Whether the store can copy a range of another object into a part (UploadPartCopy) and
    /// verifies the source version while doing so.
    ///
    /// Otherwise, a HEAD checks the version just before the copy. That is too weak for assembling
    /// an object from files that may be changing.
    pub compose: bool,
    /// Whether the store enforces [`Condition::Absent`] on PUT and on completing an upload.
    ///
    /// S3 uses `If-None-Match: *`. OSS uses forbid-overwrite, which versioned buckets ignore.
    /// S3-compatible servers vary, so support is probed once.
    ///
    /// If this is false, an extra HEAD checks the condition just before the change. The HEAD
    /// detects earlier writers but not concurrent ones. Fewer stores enforce conditions on a copy,
    /// so [`Objects::copy`] always sends the HEAD as well.
    pub conditional: bool,
    /// Like `conditional`, but for [`Condition::Version`] (`If-Match`). Always false for OSS.
    pub conditional_version: bool,
    /// Whether that condition passes if the object has been removed, as on MinIO.
    /// [`Condition::Version`] then costs a HEAD before the change.
    pub overlooks_removal: bool,
    /// Whether the store is known to let these credentials delete.
    pub has_deleted: bool,
    /// The most bytes in the keys and values of an object's user metadata.
    pub metadata_bytes_max: usize,
    /// Whether a key of user metadata need not be an identifier, as it must on Azure.
    pub takes_any_key: bool,
}

/// The metadata stored with an object.
///
/// The mode, owner and times are stored as decimal user metadata. This is the layout of s3fs and
/// ossfs, which rclone also reads.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct Metadata {
    /// `st_mode`, including the type bits that identify symbolic links and directory markers. A
    /// link's target is stored as the object's content.
    pub mode: Option<u32>,
    /// The owner's user id.
    pub uid: Option<u32>,
    /// The group id.
    pub gid: Option<u32>,
    /// The modification time. If absent, the store's own timestamp applies.
    pub mtime: Option<Time>,
    /// The explicitly set access time. Reads do not update it.
    pub atime: Option<Time>,
    /// The time of the last metadata change, if it was after the last content change.
    pub ctime: Option<Time>,
    /// `Content-Type`.
    pub content_type: Option<String>,
    /// All other user metadata, preserved unchanged. Keys are in lower case and have no
    /// `x-amz-meta-` prefix.
    pub other: BTreeMap<String, String>,
    /// Other stored headers that a copy with new metadata would lose, keyed by lower-case name.
    ///
    /// These are `cache-control`, `content-disposition`, `content-encoding`, `content-language`,
    /// `expires`, the storage class and the encryption settings. A nonzero tag count is included
    /// too, so that the client knows to fetch the tags.
    pub headers: BTreeMap<String, String>,
    /// Whether all this was given for content that the store has yet to get, so that
    /// [`Metadata::forget_content`] must spare it.
    #[serde(skip)]
    pub is_described: bool,
}

impl Metadata {
    /// Returns whether this directory marker signals that the directory's objects have POSIX
    /// attributes.
    ///
    /// Listings do not include attributes, and one HEAD per object is expensive, so readers fetch
    /// attributes only if this is true. Writers flag the marker before they store non-default
    /// attributes. Other programs that store attributes also set them on markers, so any attribute
    /// on the marker counts as a flag.
    pub fn signals_attributes(&self) -> bool {
        let times = [self.mtime, self.atime, self.ctime].iter().any(Option::is_some);
        times || self.mode.or(self.uid).or(self.gid).is_some() || self.other.contains_key(ATTRIBUTES_FLAG)
    }

    /// Returns a copy with only as much as [`Metadata::apply`] and
    /// [`Metadata::signals_attributes`] need.
    pub fn attributes(&self) -> Metadata {
        let kept = [ATTRIBUTES_FLAG, XATTR_KEY].into_iter().filter(|key| self.other.contains_key(*key));
        let other = kept.map(|key| (key.into(), String::new())).collect();
        let Metadata { mode, uid, gid, mtime, atime, ctime, .. } = *self;
        Metadata { mode, uid, gid, mtime, atime, ctime, other, ..Metadata::default() }
    }

    /// Returns whether neither the mode nor an ACL keeps anybody from reading the object.
    pub fn is_public(&self) -> bool {
        is_public_mode(self.mode) && !self.other.contains_key(XATTR_KEY)
    }

    /// Returns whether reading the object needs a right at a key service, which HEAD does not.
    pub fn needs_key_service(&self) -> bool {
        self.headers.iter().any(|(name, value)| {
            name.ends_with("-server-side-encryption") && value.to_ascii_lowercase().contains("kms")
        })
    }

    /// Returns `node` with these attributes applied.
    pub fn apply(&self, mut node: Node) -> Node {
        let attr = &mut node.attr;
        if let Some(mode) = self.mode {
            attr.mode = Some(mode & 0o7777);
            if attr.kind == FileKind::File && FileType::from_raw_mode(mode) == FileType::Symlink {
                attr.kind = FileKind::Symlink;
            }
        }
        attr.uid = self.uid.or(attr.uid);
        attr.gid = self.gid.or(attr.gid);
        attr.mtime = self.mtime.unwrap_or(attr.mtime);
        attr.atime = self.atime.or(attr.atime);
        attr.ctime = attr.ctime.max(attr.mtime.min(Time::now())).max(self.ctime.unwrap_or_default());
        attr.partial = false;
        attr.has_xattrs = self.other.contains_key(XATTR_KEY);
        node
    }

    /// Makes a copy that gets this metadata keep the tags of the object at `source`.
    pub fn keep_tags_of(&mut self, source: &Bytes) {
        let key = source.strip_suffix(b"\0").unwrap_or(source);
        self.headers.insert(TAGS_OF.into(), percent_encode(key, NON_ALPHANUMERIC).to_string());
    }

    /// Removes metadata that describes the previous content.
    ///
    /// Checksums and a storage class that cannot be read are always removed. `is_new` means that
    /// the content was replaced entirely, so the content encoding and the encryption keys go too.
    pub fn forget_content(&mut self, is_new: bool) {
        const SUMS: [&str; 8] = ["md5", "sha1", "sha256", "sha512", "crc32", "crc64", "chksum", "checksum"];
        // The key prefixes used by S3 and OSS client-side encryption.
        const ENVELOPES: [&str; 2] = ["x-amz-", "client-side-encryption-"];
        const ARCHIVES: [&str; 5] = ["GLACIER", "DEEP_ARCHIVE", "Archive", "ColdArchive", "DeepColdArchive"];
        if self.is_described {
            return;
        }
        self.headers.retain(|name, value| !(name.ends_with("-storage-class") && ARCHIVES.contains(&value.as_str())));
        self.other.retain(|name, _| {
            let letters: String = name.chars().filter(char::is_ascii_alphanumeric).collect();
            // s3cmd keeps an MD5 among other attributes.
            let is_sum =
                SUMS.iter().any(|sum| letters.contains(sum)) || ["s3cmd-attrs", CONTENT_FACTS].contains(&name.as_str());
            let is_envelope = ENVELOPES.iter().any(|start| name.starts_with(start));
            !(is_sum || is_new && is_envelope)
        });
        if is_new {
            self.headers.remove("content-encoding");
        }
    }
}

/// The precondition for a change.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Condition {
    /// The change is unconditional.
    #[default]
    Any,
    /// The key must not exist.
    Absent,
    /// The key must hold this version.
    Version(Bytes),
    /// Like `Version`, but the store may also accept the change if the key does not exist. That
    /// saves a request on stores that cannot refuse it.
    VersionIfPresent(Bytes),
}

/// The id of a multipart upload.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct UploadId(pub String);

/// The store's receipt for an uploaded part, which is needed to complete the upload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadedPart {
    /// The part number, from 1 to [`ObjectLimits::parts_max`].
    pub number: u32,
    /// The part's ETag.
    pub etag: Vec<u8>,
}

/// A multipart upload that has been neither completed nor aborted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenUpload {
    /// The locator of the object being uploaded.
    pub locator: Bytes,
    /// The upload's id.
    pub id: UploadId,
    /// The time at which the upload started.
    pub begun: Time,
}

/// A request body as a list of chunks, which are sent in order without being concatenated.
pub type Body = Vec<Bytes>;

/// Write access to an object store. It uses the same locators as [`crate::Backend`].
#[async_trait]
pub trait Objects: Send + Sync + 'static {
    /// Returns the store's features and limits. The first call probes for conditional writes,
    /// unless the kind of store already determines the result.
    async fn limits(&self) -> Result<ObjectLimits>;

    /// Returns the locator of the object `name` in `dir`, or of the prefix if `directory` is set.
    ///
    /// Fails with [`efc_common::Kind::Invalid`] if [`crate::names`] cannot decode the name, and
    /// with [`efc_common::Kind::NameTooLong`] if the key exceeds 1,024 bytes.
    ///
    /// The name `a%efc-file` maps to the object `a`, but the object has that name only while the
    /// prefix `a/` exists. Callers must check this before they create a file with such a name.
    fn child(&self, dir: &Bytes, name: &[u8], directory: bool) -> Result<Bytes>;

    /// Writes a whole object and returns its node. For a directory's locator, this writes the
    /// directory marker.
    async fn put(&self, locator: &Bytes, body: Body, metadata: &Metadata, condition: &Condition) -> Result<Node>;

    /// Begins a multipart upload.
    async fn begin(&self, locator: &Bytes, metadata: &Metadata) -> Result<UploadId>;

    /// Uploads a part, replacing any earlier part with the same number.
    async fn part(&self, locator: &Bytes, upload: &UploadId, number: u32, body: Payload) -> Result<UploadedPart>;

    /// Creates a part by copying `range` from `source`, which is a locator and a version.
    async fn part_copy(
        &self,
        locator: &Bytes,
        upload: &UploadId,
        number: u32,
        source: (&Bytes, &Bytes),
        range: Range<u64>,
    ) -> Result<UploadedPart>;

    /// Assembles the object from its parts and returns its node.
    async fn complete(
        &self,
        locator: &Bytes,
        upload: &UploadId,
        parts: &[UploadedPart],
        condition: &Condition,
    ) -> Result<Node>;

    /// Aborts an upload. Succeeds if the upload no longer exists.
    async fn abort(&self, locator: &Bytes, upload: &UploadId) -> Result<()>;

    /// Lists unfinished uploads under the mounted prefix, so that abandoned ones can be aborted.
    async fn open_uploads(&self) -> Result<Vec<OpenUpload>>;

    /// Appends `body` at `position`. Position 0 creates an appendable object with `metadata`, which
    /// later appends ignore.
    ///
    /// Fails with [`efc_common::Kind::Conflict`] if `position` is not the object's size. Fails with
    /// [`efc_common::Kind::Unsupported`] if the store cannot append or the object was not created
    /// by appending.
    async fn append(&self, locator: &Bytes, position: u64, body: Body, metadata: &Metadata) -> Result<Node>;

    /// Copies an object within the store, in parts if it is too large for one request.
    ///
    /// The copy keeps the source's metadata unless `metadata` is given, and gets the store's
    /// default ACL. `source` is a locator and a version. Fails with [`efc_common::Kind::Stale`] if
    /// that version has been replaced.
    async fn copy(
        &self,
        source: (&Bytes, &Bytes),
        target: &Bytes,
        metadata: Option<&Metadata>,
        condition: &Condition,
    ) -> Result<Node>;

    /// Moves an object or a directory atomically. An object keeps its version and its metadata.
    ///
    /// `source` is a locator and a version, which is empty for a directory. `condition` is `Any` or
    /// `Absent`. Fails with [`efc_common::Kind::Unsupported`] and changes nothing if the store has
    /// no such rename, or if a condition does not hold. The caller then copies and deletes.
    async fn rename(&self, source: (&Bytes, &Bytes), target: &Bytes, condition: &Condition) -> Result<()> {
        let _ = (source, target, condition);
        Err(Error::new(Kind::Unsupported, "the store cannot rename"))
    }

    /// Deletes objects in batches of 1,000, ignoring missing ones. Returns each failure with its
    /// index in `locators`.
    async fn delete(&self, locators: &[Bytes]) -> Result<Vec<(usize, Error)>>;

    /// Like [`Objects::delete`], but spares an object that no longer has its node's version, and
    /// reports it with [`efc_common::Kind::Conflict`].
    ///
    /// Many stores ignore the condition, so `nodes` must come from a listing or HEAD that has just
    /// been made. Directory markers are deleted without a condition.
    async fn delete_unchanged(&self, nodes: &[Node]) -> Result<Vec<(usize, Error)>>;

    /// Fetches the node and metadata of an object, or of a directory's marker, with HEAD.
    async fn head(&self, locator: &Bytes) -> Result<(Node, Metadata)>;

    /// Like [`Objects::head`], but also returns the object's write mark. See [`MARK`].
    async fn head_marked(&self, locator: &Bytes) -> Result<(Node, Metadata, Option<String>)> {
        let (node, mut metadata) = self.head(locator).await?;
        let mark = metadata.other.remove(MARK);
        Ok((node, metadata, mark))
    }

    /// Returns one page of a recursive listing in the store's order, for renaming or removing a
    /// directory.
    ///
    /// Every key is returned as an object, including the markers of `dir` and its subdirectories.
    /// An entry's name is only the last segment of its key, so locators are unique but names are
    /// not.
    async fn keys_below(&self, dir: &Bytes, from: Option<Bytes>) -> Result<crate::ListPage>;

    /// Returns a time that the store's clock has reached, in seconds since 1970, or 0.
    fn clock_secs(&self) -> i64 {
        0
    }

    /// Returns whether the bucket keeps the objects that are overwritten or deleted.
    async fn keeps_versions(&self) -> Result<bool> {
        Ok(false)
    }

    /// Returns one page of the revisions of all keys that start with `prefix`.
    async fn revisions(&self, prefix: &[u8], from: Option<&HistoryCursor>) -> Result<HistoryPage> {
        let _ = (prefix, from);
        Err(no_history())
    }

    /// Returns whether the versions of the object `key` keep a directory of the same name out of
    /// all listings.
    async fn hides_directory(&self, key: &[u8]) -> Result<bool> {
        let _ = key;
        Ok(false)
    }

    /// Fetches the metadata that a revision was written with, including its write mark.
    async fn metadata_of(&self, revision: &Revision) -> Result<Metadata> {
        let _ = revision;
        Err(no_history())
    }
}

fn no_history() -> Error {
    Error::new(Kind::Unsupported, "EFC cannot read earlier versions from this kind of store")
}

impl dyn Objects {
    /// Returns the object if it was created by a change with one of these write marks. See
    /// [`MARK`].
    pub async fn made_by(&self, locator: &Bytes, marks: &[String]) -> Result<Option<(Node, Metadata)>> {
        match self.head_marked(locator).await {
            Ok((node, metadata, mark)) => Ok(mark.is_some_and(|m| marks.contains(&m)).then_some((node, metadata))),
            Err(e) if e.is(Kind::NotFound) => Ok(None),
            Err(e) => Err(e),
        }
    }
}

/// An object store shared by many callers.
pub type DynObjects = Arc<dyn Objects>;

/// Returns whether the store refuses to show one object although it accepts our credentials. The
/// object may belong to another account, or need an encryption key that we lack.
pub fn is_forbidden(e: &Error) -> bool {
    match e.context("code") {
        _ if e.reason() == Some(Reason::CustomerKey) => true,
        Some(code) if code != "AccessDenied" && !code.starts_with("KMS") => false,
        _ => e.is(Kind::PermissionDenied) && e.context("status").is_some(),
    }
}

/// Checks that a temporary object could be removed again, before one is written. No request tells
/// that, so this deletes the key `unused`.
///
/// # Errors
/// Returns [`Kind::PermissionDenied`] if the store refuses, or the error of an outage.
pub async fn check_deletable(objects: &dyn Objects, unused: &Bytes) -> Result<()> {
    let Some((_, e)) = objects.delete(std::slice::from_ref(unused)).await?.pop() else { return Ok(()) };
    match e.kind() {
        Kind::PermissionDenied | Kind::NotPermitted | Kind::Unsupported => {
            Err(Error::new(Kind::PermissionDenied, "the store would not let us delete a temporary object").caused_by(e))
        }
        Kind::Timeout | Kind::Unavailable => Err(e),
        _ => Ok(()),
    }
}

/// Returns `node` with a mode that admits only the mount's owner, for an object whose attributes
/// the store refuses to show. The refusal may pass, and the default mode would then expose the
/// content of a private file.
pub fn with_private_mode(mut node: Node) -> Node {
    node.attr.mode = Some(if node.attr.kind == FileKind::Directory { 0o700 } else { 0o600 });
    node.attr.partial = false;
    node
}

/// Returns the total length of `body`.
pub fn body_bytes(body: &[Bytes]) -> u64 {
    body.iter().map(|piece| piece.len() as u64).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_content_leaves_an_archive_and_keeps_any_other_class() {
        for (class, is_kept) in [("GLACIER", false), ("ColdArchive", false), ("GLACIER_IR", true), ("IA", true)] {
            let mut m =
                Metadata { headers: [("x-amz-storage-class".into(), class.into())].into(), ..Metadata::default() };
            m.forget_content(false);
            assert_eq!(!m.headers.is_empty(), is_kept, "{class}");
        }
    }

    #[test]
    fn forget_content_removes_metadata_about_the_old_content() {
        let names = |m: &Metadata| m.other.keys().chain(m.headers.keys()).cloned().collect::<Vec<_>>().join(" ");
        let all = "author git-branch md5chksum s3cmd-attrs sha-256 x-amz-iv x-amz-unencrypted-content-md5";
        let mut m = Metadata {
            other: all.split(' ').map(|name| (name.to_string(), "v".to_string())).collect(),
            headers: ["cache-control", "content-encoding"].map(|name| (name.to_string(), "v".to_string())).into(),
            ..Metadata::default()
        };
        m.forget_content(false);
        assert_eq!(
            names(&m),
            "author git-branch x-amz-iv cache-control content-encoding",
            "a partial change should keep the encoding and encryption metadata"
        );
        m.forget_content(true);
        assert_eq!(names(&m), "author git-branch cache-control");
    }
}
