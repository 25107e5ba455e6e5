//! Converts between the structures of NFSv3 (RFC 1813 sections 2.5 and 3) and our own.

use super::mount::HANDLE_BYTES_MAX;
use crate::nfs::protocol::{CreateReply, DirCursor, ReadReply, ReaddirEntry, ReaddirReply, Stat, device};
use crate::nfs::xdr::{Reader, garbled};
use crate::tree::{Change, SetTime};
use bytes::Bytes;
use efc_common::node::{Attr, FileKind, Time};
use efc_common::{Error, Kind, Result};
use nfs3_types::nfs3::{
    Nfs3Option, diropargs3, fattr3, filename3, ftype3, nfs_fh3, nfstime3, sattr3, set_atime, set_mtime, wcc_attr,
};
use nfs3_types::xdr_codec::Opaque;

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

pub(super) fn name_in<'a>((dir, name): (&[u8], &'a [u8])) -> Result<diropargs3<'a>> {
    Ok(diropargs3 { dir: fh(dir)?, name: filename3(Opaque::borrowed(name)) })
}

/// Decodes `post_op_attr`.
pub(super) fn attributes(r: &mut Reader) -> Result<Option<Stat>> {
    Ok(r.optional()?.map(stat))
}

/// Decodes `wcc_data` and returns only the attributes from after the change.
pub(super) fn after_change(r: &mut Reader) -> Result<Option<Stat>> {
    r.optional::<wcc_attr>()?;
    attributes(r)
}

pub(in crate::nfs) fn decode_read(mut r: Reader, requested: u32) -> Result<ReadReply> {
    let attributes = attributes(&mut r)?;
    let count = r.u32()?;
    let eof = r.bool()?;
    let data = r.opaque(requested as usize)?;
    if data.len() != count as usize {
        return Err(garbled(&format!("READ reports {count} bytes but contains {}", data.len())));
    }
    Ok(ReadReply { attributes, data, eof })
}

pub(in crate::nfs) fn decode_list(mut r: Reader, from: DirCursor) -> Result<ReaddirReply> {
    attributes(&mut r)?;
    ReaddirReply::decode(&mut r, from, |r| {
        // Accept any length, so that an overlong name is hidden instead of failing the listing.
        let _fileid = r.u64()?;
        let name = r.opaque(usize::MAX)?;
        let cookie = r.u64()?;
        let attributes = attributes(r)?;
        Ok((cookie, ReaddirEntry { name, attributes, handle: r.bool()?.then(|| handle(r)).transpose()? }))
    })
}

/// Decodes the reply to READDIR, which has neither handles nor attributes.
pub(in crate::nfs) fn decode_names(mut r: Reader, from: DirCursor) -> Result<ReaddirReply> {
    attributes(&mut r)?;
    ReaddirReply::decode(&mut r, from, |r| {
        let _fileid = r.u64()?;
        let name = r.opaque(usize::MAX)?;
        Ok((r.u64()?, ReaddirEntry { name, attributes: None, handle: None }))
    })
}

pub(in crate::nfs) fn decode_create(mut r: Reader) -> Result<CreateReply> {
    let handle = r.bool()?.then(|| handle(&mut r)).transpose()?;
    Ok(CreateReply { handle, attributes: attributes(&mut r)?, parent_attributes: after_change(&mut r)? })
}

fn time(t: nfstime3) -> Time {
    Time { secs: t.seconds.into(), nanos: t.nseconds.min(999_999_999) }
}

pub(in crate::nfs) fn stat(a: fattr3) -> Stat {
    let kind = match a.type_ {
        ftype3::NF3REG => FileKind::File,
        ftype3::NF3DIR => FileKind::Directory,
        ftype3::NF3LNK => FileKind::Symlink,
        ftype3::NF3BLK => FileKind::BlockDevice,
        ftype3::NF3CHR => FileKind::CharDevice,
        ftype3::NF3SOCK => FileKind::Socket,
        ftype3::NF3FIFO => FileKind::Fifo,
    };
    let attr = Attr {
        kind,
        size: a.size,
        mtime: time(a.mtime),
        ctime: time(a.ctime),
        mode: Some(a.mode & 0o7777),
        uid: Some(a.uid),
        gid: Some(a.gid),
        nlink: a.nlink,
        fileid: a.fileid,
        used: Some(a.used),
        atime: Some(time(a.atime)),
        rdev: device([a.rdev.specdata1, a.rdev.specdata2]),
        partial: false,
        has_xattrs: false,
    };
    Stat { attr, fsid: a.fsid }
}

pub(super) fn sattr(change: &Change) -> sattr3 {
    fn option<T: nfs3_types::xdr_codec::Pack + nfs3_types::xdr_codec::Unpack>(value: Option<T>) -> Nfs3Option<T> {
        value.map_or(Nfs3Option::None, Nfs3Option::Some)
    }
    sattr3 {
        mode: option(change.mode.map(|m| m & 0o7777)),
        uid: option(change.uid),
        gid: option(change.gid),
        size: option(change.size),
        atime: match change.atime {
            None => set_atime::DONT_CHANGE,
            Some(SetTime::Now) => set_atime::SET_TO_SERVER_TIME,
            Some(SetTime::At(t)) => set_atime::SET_TO_CLIENT_TIME(wire_time(t)),
        },
        mtime: match change.mtime {
            None => set_mtime::DONT_CHANGE,
            Some(SetTime::Now) => set_mtime::SET_TO_SERVER_TIME,
            Some(SetTime::At(t)) => set_mtime::SET_TO_CLIENT_TIME(wire_time(t)),
        },
    }
}

/// Converts a time to NFSv3's unsigned 32-bit seconds. Times before 1970 or after 2106 are clamped,
/// as in the kernel's client.
fn wire_time(t: Time) -> nfstime3 {
    match u32::try_from(t.secs) {
        Ok(seconds) => nfstime3 { seconds, nseconds: t.nanos.min(999_999_999) },
        Err(_) if t.secs < 0 => nfstime3 { seconds: 0, nseconds: 0 },
        Err(_) => nfstime3 { seconds: u32::MAX, nseconds: 0 },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nfs::xdr::words;

    #[test]
    fn read_data_is_a_slice_of_the_frame() {
        let frame = words(&[0, 4, 1, 4, 0x6162_6364]);
        let piece = decode_read(frame.clone(), 4).expect("decode the READ reply");
        assert_eq!((&piece.data[..], piece.eof), (&b"abcd"[..], true));
        assert_eq!(piece.data.as_ptr(), frame.0[16..].as_ptr());
        assert!(decode_read(frame, 3).is_err(), "a reply longer than requested should be rejected");
        assert!(decode_read(words(&[0, 5, 1, 4, 0]), 8).is_err(), "count and length differ");
    }

    #[test]
    fn a_listing_that_does_not_advance_is_rejected() {
        assert!(decode_list(words(&[0, 0, 0, 0, 0]), DirCursor::default()).is_err_and(|e| e.is(Kind::Corrupt)));
    }

    #[test]
    fn out_of_range_times_are_clamped() {
        let at = |secs| wire_time(Time { secs, nanos: 5 });
        assert_eq!((at(-1).seconds, at(7).seconds, at(7).nseconds, at(1 << 33).seconds), (0, 7, 5, u32::MAX));
    }
}
