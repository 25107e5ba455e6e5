//! The read-only NFSv3 procedures (RFC 1813 section 3).
//!
//! Each function encodes its arguments, makes one call and decodes the reply. The modifying
//! procedures are in `changes`.

use super::mount::HANDLE_BYTES_MAX;
use super::rpc::{Program, RpcClient};
use super::status::check;
use super::xdr::{Reader, garbled};
use bytes::Bytes;
use efc_common::{Error, Kind, Result};
use nfs3_types::nfs3::{
    FSINFO3args, FSINFO3resok, FSSTAT3args, FSSTAT3resok, GETATTR3args, LOOKUP3args, READ3args, READDIRPLUS3args,
    READLINK3args, cookieverf3, diropargs3, fattr3, filename3, nfs_fh3,
};
use nfs3_types::xdr_codec::Opaque;

/// The NFS program.
pub(super) const NFS: Program = Program { number: 100_003, version: 3, name: "NFSv3" };

const GETATTR: u32 = 1;
const LOOKUP: u32 = 3;
const READLINK: u32 = 5;
const READ: u32 = 6;
const READDIRPLUS: u32 = 17;
const FSSTAT: u32 = 18;
const FSINFO: u32 = 19;

/// The maximum length of a symbolic link's target.
const TARGET_BYTES_MAX: usize = 4096;
/// The `dircount` and `maxcount` of a READDIRPLUS. The first limits names and cookies only. The
/// second also covers attributes and handles.
const PAGE_BYTES: (u32, u32) = (64 * 1024, 256 * 1024);

/// A LOOKUP reply. The server may omit the attributes.
pub(super) struct LookupReply {
    pub(super) handle: Bytes,
    pub(super) attributes: Option<fattr3>,
}

/// One entry of a READDIRPLUS reply.
pub(super) struct ReaddirEntry {
    pub(super) name: Bytes,
    pub(super) handle: Option<Bytes>,
    pub(super) attributes: Option<fattr3>,
}

/// A position in a directory: the cookie of the last entry seen and the server's cookie verifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct DirCursor {
    pub(super) cookie: u64,
    pub(super) verifier: [u8; 8],
}

/// One READDIRPLUS reply.
pub(super) struct ReaddirReply {
    pub(super) entries: Vec<ReaddirEntry>,
    pub(super) next: Option<DirCursor>,
}

/// One READ reply.
pub(super) struct ReadReply {
    pub(super) attributes: Option<fattr3>,
    /// A slice of the reply frame.
    pub(super) data: Bytes,
    pub(super) eof: bool,
}

/// Validates a file handle and converts it to a call argument.
pub(super) fn fh(handle: &[u8]) -> Result<nfs_fh3> {
    if handle.is_empty() || handle.len() > HANDLE_BYTES_MAX {
        return Err(Error::new(Kind::Invalid, format!("invalid NFSv3 file handle ({} bytes)", handle.len())));
    }
    Ok(nfs_fh3 { data: Opaque::owned(handle.to_vec()) })
}

/// Decodes a file handle. It is copied, because a slice would keep the whole reply in memory for
/// the inode's lifetime.
pub(super) fn handle(r: &mut Reader) -> Result<Bytes> {
    let handle = r.opaque(HANDLE_BYTES_MAX)?;
    if handle.is_empty() {
        return Err(garbled("an empty file handle"));
    }
    Ok(Bytes::copy_from_slice(&handle))
}

/// Fetches the attributes of `object`.
pub(super) async fn getattr(client: &RpcClient, object: &[u8]) -> Result<fattr3> {
    let mut r = client.call(GETATTR, &GETATTR3args { object: fh(object)? }).await?;
    check(&mut r, "GETATTR")?;
    r.fixed()
}

/// Looks up `name` in `dir`.
pub(super) async fn lookup(client: &RpcClient, dir: &[u8], name: &[u8]) -> Result<LookupReply> {
    let what = diropargs3 { dir: fh(dir)?, name: filename3(Opaque::borrowed(name)) };
    let mut r = client.call(LOOKUP, &LOOKUP3args { what }).await?;
    check(&mut r, "LOOKUP")?;
    Ok(LookupReply { handle: handle(&mut r)?, attributes: r.optional()? })
}

/// Reads the target of a symbolic link.
pub(super) async fn readlink(client: &RpcClient, link: &[u8]) -> Result<Bytes> {
    let mut r = client.call(READLINK, &READLINK3args { symlink: fh(link)? }).await?;
    check(&mut r, "READLINK")?;
    r.optional::<fattr3>()?;
    let target = r.opaque(TARGET_BYTES_MAX)?;
    if target.is_empty() || target.contains(&0) {
        return Err(garbled("a link target that is empty or contains a NUL"));
    }
    Ok(Bytes::copy_from_slice(&target))
}

/// Reads at most `count` bytes at `offset`.
pub(super) async fn read(client: &RpcClient, file: &[u8], offset: u64, count: u32) -> Result<ReadReply> {
    let mut r = client.call(READ, &READ3args { file: fh(file)?, offset, count }).await?;
    decode_read(&mut r, count)
}

fn decode_read(r: &mut Reader, requested: u32) -> Result<ReadReply> {
    check(r, "READ")?;
    let attributes = r.optional()?;
    let (count, eof) = (r.u32()?, r.bool()?);
    let data = r.opaque(requested as usize)?;
    if data.len() != count as usize {
        return Err(garbled(&format!("READ reports {count} bytes but contains {}", data.len())));
    }
    Ok(ReadReply { attributes, data, eof })
}

/// Reads one page of a directory with READDIRPLUS, starting at `cursor`.
pub(super) async fn list(client: &RpcClient, dir: &[u8], cursor: DirCursor) -> Result<ReaddirReply> {
    let arguments = READDIRPLUS3args {
        dir: fh(dir)?,
        cookie: cursor.cookie,
        cookieverf: cookieverf3(cursor.verifier),
        dircount: PAGE_BYTES.0,
        maxcount: PAGE_BYTES.1,
    };
    let mut r = client.call(READDIRPLUS, &arguments).await?;
    decode_list(&mut r, cursor)
}

fn decode_list(r: &mut Reader, from: DirCursor) -> Result<ReaddirReply> {
    check(r, "READDIRPLUS")?;
    r.optional::<fattr3>()?;
    let cookieverf3(verifier) = r.fixed()?;
    let mut cursor = DirCursor { cookie: from.cookie, verifier };
    let mut entries = Vec::new();
    while r.bool()? {
        r.u64()?;
        // Accept any length, so that an overlong name is hidden instead of failing the whole
        // listing.
        let name = r.opaque(usize::MAX)?;
        cursor.cookie = r.u64()?;
        let attributes = r.optional()?;
        let handle = if r.bool()? { Some(handle(r)?) } else { None };
        if !matches!(&name[..], b"." | b"..") {
            entries.push(ReaddirEntry { name: Bytes::copy_from_slice(&name), handle, attributes });
        }
    }
    let end = r.bool()?;
    if !end && cursor.cookie == from.cookie {
        return Err(garbled("a non-final directory page did not advance the cookie"));
    }
    Ok(ReaddirReply { entries, next: (!end).then_some(cursor) })
}

/// Fetches the file system's space and inode usage.
pub(super) async fn fsstat(client: &RpcClient, root: &[u8]) -> Result<FSSTAT3resok> {
    let mut r = client.call(FSSTAT, &FSSTAT3args { fsroot: fh(root)? }).await?;
    check(&mut r, "FSSTAT")?;
    r.fixed()
}

/// Fetches the file system's limits. Any handle in the file system works.
pub(super) async fn fsinfo(client: &RpcClient, object: &[u8]) -> Result<FSINFO3resok> {
    let mut r = client.call(FSINFO, &FSINFO3args { fsroot: fh(object)? }).await?;
    check(&mut r, "FSINFO")?;
    r.fixed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn words(list: &[u32]) -> Bytes {
        list.iter().flat_map(|w| w.to_be_bytes()).collect()
    }

    #[test]
    fn read_data_is_a_slice_of_the_frame() {
        let frame = words(&[0, 0, 4, 1, 4, 0x6162_6364]);
        let piece = decode_read(&mut Reader(frame.clone()), 4).expect("decode the READ reply");
        assert_eq!((&piece.data[..], piece.eof), (&b"abcd"[..], true));
        assert_eq!(piece.data.as_ptr(), frame[20..].as_ptr());
        assert!(decode_read(&mut Reader(frame), 3).is_err(), "a reply longer than requested should be rejected");
        assert!(decode_read(&mut Reader(words(&[0, 0, 5, 1, 4, 0])), 8).is_err(), "count and length differ");
    }

    #[test]
    fn a_listing_that_does_not_advance_is_rejected() {
        let frame = words(&[0, 0, 0, 0, 0, 0]);
        assert!(decode_list(&mut Reader(frame), DirCursor::default()).is_err_and(|e| e.is(Kind::Corrupt)));
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_replies_never_panics(list in proptest::collection::vec(prop_oneof![0u32..3, any::<u32>()], 0..80)) {
            let _ = decode_list(&mut Reader(words(&list)), DirCursor::default());
            let _ = decode_read(&mut Reader(words(&list)), 64);
        }
    }
}
