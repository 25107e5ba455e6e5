//! Encodes and decodes `fattr4`: a bitmap, and then the values in the order of their bits (RFC 8881
//! section 5).

use super::compound::locator;
use super::owners::{Ids, Names, Table};
use crate::FsStats;
use crate::nfs::protocol::{IoSizes, Stat, device};
use crate::nfs::xdr::{Encoder, Reader, garbled};
use crate::tree::{Change, SetTime};
use bytes::Bytes;
use efc_common::acl::Acls;
use efc_common::node::{Attr, FileKind, Time};
use efc_common::{Error, Kind, Result};

pub(super) const TYPE: u128 = 1 << 1;
const SIZE: u128 = 1 << 4;
const FSID: u128 = 1 << 8;
const RDATTR_ERROR: u128 = 1 << 11;
pub(super) const ACL: u128 = 1 << 12;
const ACL_SUPPORT: u128 = 1 << 13;
const FILEHANDLE: u128 = 1 << 19;
const FILEID: u128 = 1 << 20;
const FILES_FREE: u128 = 1 << 22;
const FILES_TOTAL: u128 = 1 << 23;
const MAXREAD: u128 = 1 << 30;
const MAXWRITE: u128 = 1 << 31;
const MODE: u128 = 1 << 33;
const NUMLINKS: u128 = 1 << 35;
const OWNER: u128 = 1 << 36;
const OWNER_GROUP: u128 = 1 << 37;
const RAWDEV: u128 = 1 << 41;
const SPACE_AVAIL: u128 = 1 << 42;
const SPACE_FREE: u128 = 1 << 43;
const SPACE_TOTAL: u128 = 1 << 44;
const SPACE_USED: u128 = 1 << 45;
const TIME_ACCESS: u128 = 1 << 47;
const TIME_ACCESS_SET: u128 = 1 << 48;
const TIME_METADATA: u128 = 1 << 52;
const TIME_MODIFY: u128 = 1 << 53;
const TIME_MODIFY_SET: u128 = 1 << 54;
pub(super) const XATTR_SUPPORT: u128 = 1 << 82;

/// Without these, a file has no version and no permissions.
const ESSENTIAL: u128 = TYPE | SIZE | FSID | FILEID | MODE | OWNER | OWNER_GROUP | TIME_METADATA | TIME_MODIFY;
pub(super) const STAT: u128 = ESSENTIAL | NUMLINKS | RAWDEV | SPACE_USED | TIME_ACCESS;
pub(super) const ENTRY: u128 = STAT | RDATTR_ERROR | FILEHANDLE;
pub(super) const USAGE: u128 = FILES_FREE | FILES_TOTAL | SPACE_AVAIL | SPACE_FREE | SPACE_TOTAL;
pub(super) const ACLS: u128 = ACL | ACL_SUPPORT;
pub(super) const IO_SIZES: u128 = MAXREAD | MAXWRITE;

/// The values of `nfs_ftype4`, starting at 1.
const KINDS: [FileKind; 7] = [
    FileKind::File,
    FileKind::Directory,
    FileKind::BlockDevice,
    FileKind::CharDevice,
    FileKind::Symlink,
    FileKind::Socket,
    FileKind::Fifo,
];
/// The id of every owner that we cannot map. No process has it, whereas many run as `nobody`.
const UNMAPPED: u32 = u32::MAX - 1;

/// The attributes in one reply. Those that it lacks have neutral values.
pub(super) struct Values {
    present: u128,
    stat: Stat,
    pub(super) handle: Option<Bytes>,
    pub(super) usage: FsStats,
    pub(super) io_sizes: IoSizes,
    pub(super) has_xattrs: bool,
    /// See [`super::acl::decode`].
    pub(super) acls: Option<(Acls, bool)>,
    /// Whether ACLs can both allow and deny.
    pub(super) has_acls: bool,
}

impl Values {
    pub(super) fn decode(r: &mut Reader, ids: &Ids) -> Result<Values> {
        let present = read_bitmap(r)?;
        let r = &mut Reader(r.opaque(usize::MAX)?);
        let stat = Stat { attr: Attr { partial: false, ..Attr::object(0, Time { secs: 0, nanos: 0 }) }, fsid: 0 };
        let io_sizes = IoSizes { read: u32::MAX, write: u32::MAX };
        let mut v = Values {
            present,
            stat,
            handle: None,
            usage: FsStats::default(),
            io_sizes,
            has_xattrs: false,
            acls: None,
            has_acls: false,
        };
        let attr = &mut v.stat.attr;
        let mut left = present;
        while left != 0 {
            match 1 << left.trailing_zeros() {
                TYPE => attr.kind = *KINDS.get(r.u32()?.wrapping_sub(1) as usize).ok_or_else(|| garbled("a type"))?,
                SIZE => attr.size = r.u64()?,
                FSID => v.stat.fsid = r.u64()?.rotate_left(32) ^ r.u64()?,
                RDATTR_ERROR => r.skip(4)?,
                ACL => v.acls = Some(super::acl::decode(r, ids)?),
                ACL_SUPPORT => v.has_acls = r.u32()? & 3 == 3,
                FILEHANDLE => v.handle = Some(locator(r)?),
                FILEID => attr.fileid = r.u64()?,
                FILES_FREE => v.usage.free_files = r.u64()?,
                FILES_TOTAL => v.usage.total_files = r.u64()?,
                MAXREAD => v.io_sizes.read = r.u64()?.try_into().unwrap_or(u32::MAX),
                MAXWRITE => v.io_sizes.write = r.u64()?.try_into().unwrap_or(u32::MAX),
                MODE => attr.mode = Some(r.u32()? & 0o7777),
                NUMLINKS => attr.nlink = r.u32()?,
                OWNER => attr.uid = Some(id_of(ids, Table::Users, &r.opaque(usize::MAX)?)),
                OWNER_GROUP => attr.gid = Some(id_of(ids, Table::Groups, &r.opaque(usize::MAX)?)),
                RAWDEV => attr.rdev = device([r.u32()?, r.u32()?]),
                SPACE_AVAIL => v.usage.available_bytes = r.u64()?,
                SPACE_FREE => v.usage.free_bytes = r.u64()?,
                SPACE_TOTAL => v.usage.total_bytes = r.u64()?,
                SPACE_USED => attr.used = Some(r.u64()?),
                TIME_ACCESS => attr.atime = Some(time(r)?),
                TIME_METADATA => attr.ctime = time(r)?,
                TIME_MODIFY => attr.mtime = time(r)?,
                XATTR_SUPPORT => v.has_xattrs = r.bool()?,
                _ => return Err(garbled(&format!("attribute {} was not requested", left.trailing_zeros()))),
            }
            left &= left - 1;
        }
        Ok(v)
    }

    pub(super) fn stat(self) -> Result<Stat> {
        match ESSENTIAL & !self.present {
            0 => Ok(self.stat),
            missing => {
                let text = format!("the server omits NFSv4 attribute {}; try -o vers=3", missing.trailing_zeros());
                Err(Error::new(Kind::Unsupported, text))
            }
        }
    }
}

fn time(r: &mut Reader) -> Result<Time> {
    Ok(Time { secs: r.u64()? as i64, nanos: r.u32()?.min(999_999_999) })
}

/// Converts an owner or a group. Root is the same in every domain, because hosts that nobody has
/// configured seldom agree on one, and a container may have no user database.
fn id_of(ids: &Ids, table: Table, name: &[u8]) -> u32 {
    ids.of(table, name).unwrap_or(if name.starts_with(b"root@") { 0 } else { UNMAPPED })
}

/// Returns the owner and the group that `change` sets.
pub(super) fn ids_in(change: &Change) -> Vec<(Table, u32)> {
    change.uid.map(|id| (Table::Users, id)).into_iter().chain(change.gid.map(|id| (Table::Groups, id))).collect()
}

/// Returns the `nfs_ftype4` of `kind`.
pub(super) fn type_of(kind: FileKind) -> u32 {
    KINDS.iter().position(|k| *k == kind).map_or(0, |index| index as u32 + 1)
}

pub(super) fn read_bitmap(r: &mut Reader) -> Result<u128> {
    (0..r.u32()?).try_fold(0, |bits, index| match r.u32()? {
        0 => Ok(bits),
        word if index < 4 => Ok(bits | u128::from(word) << (32 * index)),
        _ => Err(garbled("an attribute that was not requested")),
    })
}

pub(super) fn write_bitmap(w: &mut Encoder, bits: u128) -> &mut Encoder {
    let count = (u128::BITS - bits.leading_zeros()).div_ceil(32);
    (0..count).fold(w.words(&[count]), |w, index| w.words(&[(bits >> (32 * index)) as u32]))
}

/// Encodes the attributes to set.
pub(super) fn write_change(w: &mut Encoder, change: &Change, names: &Names) {
    let mut bits = 0;
    let mut values = Encoder::default();
    if let Some(size) = change.size {
        bits |= SIZE;
        values.u64(size);
    }
    if let Some(mode) = change.mode {
        bits |= MODE;
        values.words(&[mode & 0o7777]);
    }
    for (bit, table, id) in [(OWNER, Table::Users, change.uid), (OWNER_GROUP, Table::Groups, change.gid)] {
        let Some(id) = id else { continue };
        bits |= bit;
        values.opaque(names.of(table, id).as_bytes());
    }
    for (bit, time) in [(TIME_ACCESS_SET, change.atime), (TIME_MODIFY_SET, change.mtime)] {
        match time {
            None => continue,
            Some(SetTime::Now) => values.words(&[0]),
            Some(SetTime::At(t)) => values.words(&[1]).u64(t.secs as u64).words(&[t.nanos]),
        };
        bits |= bit;
    }
    write_bitmap(w, bits).opaque(&values.0);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nfs::xdr::words;
    use proptest::prelude::*;

    #[test]
    fn a_file_without_a_version_is_refused() {
        let values = Values::decode(&mut words(&[1, TYPE as u32, 4, 1]), &Ids::default()).expect("a type");
        assert!(values.stat().is_err_and(|e| e.is(Kind::Unsupported)));
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_values_never_panics(
            bits in any::<u128>(),
            list in proptest::collection::vec(prop_oneof![0u32..8, any::<u32>()], 0..60),
        ) {
            let mut w = Encoder::default();
            write_bitmap(&mut w, bits & (ENTRY | USAGE | IO_SIZES | ACLS)).opaque(&words(&list).0);
            let _ = Values::decode(&mut Reader(w.0.into()), &Ids::default());
            let _ = Values::decode(&mut words(&list), &Ids::default());
        }
    }
}
