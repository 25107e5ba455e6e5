//! The calls that both versions of NFS offer, in terms that belong to neither.

use super::xdr::{Reader, garbled};
use crate::tree::{Change, NewKind};
use crate::{FsStats, Right};
use async_trait::async_trait;
use bytes::Bytes;
use efc_common::Result;
use efc_common::acl::{Acl, Acls};
use efc_common::node::Attr;

/// The maximum length of a symbolic link's target.
const TARGET_BYTES_MAX: usize = 4096;
/// The `dircount` and `maxcount` of a page of a directory. The first limits names and cookies only.
/// The second also covers attributes and handles.
pub(super) const PAGE_BYTES: (u32, u32) = (64 * 1024, 256 * 1024);

/// A token by which the server tells one of its lives or listings from another.
pub(super) type Verifier = [u8; 8];

/// The attributes of a file, whose id is unique only within the file system `fsid`.
#[derive(Debug, Clone)]
pub(super) struct Stat {
    pub(super) attr: Attr,
    pub(super) fsid: u64,
}

/// The result of a lookup.
pub(super) struct LookupReply {
    pub(super) handle: Bytes,
    pub(super) attributes: Option<Stat>,
}

/// One entry of a directory.
pub(super) struct ReaddirEntry {
    pub(super) name: Bytes,
    pub(super) handle: Option<Bytes>,
    pub(super) attributes: Option<Stat>,
}

/// A position in a directory: the cookie of the last entry seen and the server's cookie verifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct DirCursor {
    pub(super) cookie: u64,
    pub(super) verifier: Verifier,
}

/// One page of a directory.
pub(super) struct ReaddirReply {
    pub(super) entries: Vec<ReaddirEntry>,
    pub(super) next: Option<DirCursor>,
}

impl ReaddirReply {
    /// Decodes the page that follows `from`. `entry` decodes one entry and its cookie.
    pub(super) fn decode(
        r: &mut Reader,
        from: DirCursor,
        entry: impl Fn(&mut Reader) -> Result<(u64, ReaddirEntry)>,
    ) -> Result<ReaddirReply> {
        let mut cursor = DirCursor { cookie: from.cookie, verifier: r.array()? };
        let mut entries = Vec::new();
        while r.bool()? {
            let (cookie, entry) = entry(r)?;
            cursor.cookie = cookie;
            if !matches!(&entry.name[..], b"." | b"..") {
                entries.push(ReaddirEntry { name: Bytes::copy_from_slice(&entry.name), ..entry });
            }
        }
        let end = r.bool()?;
        if !end && cursor.cookie == from.cookie {
            return Err(garbled("a non-final directory page did not advance the cookie"));
        }
        Ok(ReaddirReply { entries, next: (!end).then_some(cursor) })
    }
}

/// The result of a read.
pub(super) struct ReadReply {
    /// The attributes after the read. Owners that have names are not mapped.
    pub(super) attributes: Option<Stat>,
    /// A slice of the reply frame.
    pub(super) data: Bytes,
    pub(super) eof: bool,
}

/// The result of creating a node.
pub(super) struct CreateReply {
    pub(super) handle: Option<Bytes>,
    pub(super) attributes: Option<Stat>,
    /// The attributes of the directory afterwards.
    pub(super) parent_attributes: Option<Stat>,
}

/// The result of a write.
pub(super) struct WriteReply {
    pub(super) attributes: Option<Stat>,
    /// The number of bytes written, from one up to the number sent.
    pub(super) count: usize,
    /// Whether the data is already on stable storage.
    pub(super) stable: bool,
    /// If this changes between replies, the server may have lost uncommitted data.
    pub(super) verifier: Verifier,
}

impl WriteReply {
    /// Decodes everything but the attributes, for a write of `sent` bytes.
    pub(super) fn decode(r: &mut Reader, sent: usize, must_be_stable: bool) -> Result<WriteReply> {
        let count = r.u32()? as usize;
        let stable = r.u32()? != 0;
        let verifier = r.array()?;
        if count == 0 || count > sent {
            return Err(garbled(&format!("WRITE accepted {count} of {sent} bytes")));
        }
        if must_be_stable && !stable {
            return Err(garbled("a stable WRITE was not committed"));
        }
        Ok(WriteReply { attributes: None, count, stable, verifier })
    }
}

/// The most bytes in one read and in one write.
#[derive(Debug, Clone, Copy)]
pub(super) struct IoSizes {
    pub(super) read: u32,
    pub(super) write: u32,
}

/// One version of NFS. No method retries, and a server may omit whatever is optional in a result.
#[async_trait]
pub(super) trait Protocol: Send + Sync {
    async fn getattr(&self, object: &[u8]) -> Result<Stat>;

    /// Looks up `name` in `dir`. It may be `..`.
    async fn lookup(&self, dir: &[u8], name: &[u8]) -> Result<LookupReply>;

    async fn readlink(&self, link: &[u8]) -> Result<Bytes>;

    /// Reads at most `count` bytes at `offset`.
    async fn read(&self, file: &[u8], offset: u64, count: u32) -> Result<ReadReply>;

    /// Reads the page of `dir` that follows `cursor`.
    async fn list(&self, dir: &[u8], cursor: DirCursor) -> Result<ReaddirReply>;

    /// Returns the usage of the file system that holds `object`.
    async fn statfs(&self, object: &[u8]) -> Result<FsStats>;

    /// Returns the limits of the file system that holds `object`.
    async fn io_sizes(&self, object: &[u8]) -> Result<IoSizes>;

    /// Returns those of the rights `wanted`, as from [`access_bits`], that the caller has.
    async fn access(&self, object: &[u8], wanted: u32) -> Result<u32>;

    /// Fails with [`efc_common::Kind::Unsupported`] if the file system has no ACLs.
    async fn acls(&self, object: &[u8]) -> Result<Acls>;

    /// Replaces both ACLs.
    async fn set_acls(&self, object: &[u8], is_dir: bool, access: &Acl, default: Option<&Acl>) -> Result<()>;

    /// Creates a node at a directory and name, unless that name exists.
    async fn create(&self, at: (&[u8], &[u8]), kind: &NewKind, with: &Change) -> Result<CreateReply>;

    /// Removes a name, but only if its type matches `directory`. Returns the new attributes of
    /// `dir`.
    async fn remove(&self, dir: &[u8], name: &[u8], directory: bool) -> Result<Option<Stat>>;

    /// Renames an entry. `from` and `to` are each a directory and a name. Returns the new
    /// attributes of the second directory.
    async fn rename(&self, from: (&[u8], &[u8]), to: (&[u8], &[u8])) -> Result<Option<Stat>>;

    /// Creates a hard link, and returns the file's new attributes.
    async fn link(&self, file: &[u8], dir: &[u8], name: &[u8]) -> Result<Option<Stat>>;

    async fn setattr(&self, object: &[u8], change: &Change) -> Result<Option<Stat>>;

    /// Writes a prefix of `data`. If `stable` is set, it reaches stable storage before the reply.
    async fn write(&self, file: &[u8], offset: u64, data: Bytes, stable: bool) -> Result<WriteReply>;

    /// Commits a whole file. Earlier writes are durable only if they returned the same verifier.
    async fn commit(&self, file: &[u8]) -> Result<(Option<Stat>, Verifier)>;
}

/// Returns the bits of ACCESS of which a right needs one. A program that may only be executed must
/// still be read.
pub(super) fn access_bits(right: Right) -> u32 {
    const EXECUTE: u32 = 0x20;
    match right {
        Right::Read => 1 | EXECUTE,
        Right::Search => 2,
        // MODIFY and EXTEND.
        Right::Write => 4 | 8,
    }
}

/// Decodes the target of a symbolic link.
pub(super) fn link_target(r: &mut Reader) -> Result<Bytes> {
    let target = r.opaque(TARGET_BYTES_MAX)?;
    if target.is_empty() || target.contains(&0) {
        return Err(garbled("a link target that is empty or contains a NUL"));
    }
    Ok(Bytes::copy_from_slice(&target))
}

/// Returns `stable_how` for a write: FILE_SYNC or UNSTABLE.
pub(super) fn stable_how(stable: bool) -> u32 {
    if stable { 2 } else { 0 }
}

/// Encodes a device number in Linux's 32-bit format, which puts the 12 major bits between the low 8
/// and high 12 minor bits.
pub(super) fn device([major, minor]: [u32; 2]) -> u32 {
    minor & 0xff | (major & 0xfff) << 8 | (minor & 0xfff00) << 12
}

/// Splits a device number into major and minor. This is the inverse of [`device`].
pub(super) fn major_and_minor(device: u32) -> [u32; 2] {
    [device >> 8 & 0xfff, device & 0xff | device >> 12 & 0xfff00]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nfs::xdr::words;
    use efc_common::Kind;

    #[test]
    fn device_numbers_round_trip() {
        for n in [0, 0x103, 0x801, 0xf_ffff, u32::MAX, 0x1234_5678] {
            assert_eq!(device(major_and_minor(n)), n, "{n:x}");
        }
    }

    #[test]
    fn an_impossible_write_reply_is_rejected() {
        let written = WriteReply::decode(&mut words(&[5, 0, 1, 2]), 8, false).expect("written");
        assert_eq!((written.count, written.stable, written.verifier), (5, false, [0, 0, 0, 1, 0, 0, 0, 2]));
        assert!(WriteReply::decode(&mut words(&[8, 2, 1, 2]), 8, true).expect("written").stable);
        for (count, stable) in [(0, false), (9, false), (8, true)] {
            let refused = WriteReply::decode(&mut words(&[count, 0, 1, 2]), 8, stable);
            assert!(refused.is_err_and(|e| e.is(Kind::Corrupt)), "{count}");
        }
    }
}
