//! Computes the owner, mode and block count that applications see.
//!
//! Mount options override the origin's values. Defaults apply when neither provides a value.

use crate::IO_BYTES;
use crate::read::source::DataSource;
use efc_common::node::{Attr, FileKind};

/// The smallest buffer with which `cat` and `cp` read anyway.
const SAMPLE_BYTES: u32 = 128 << 10;

/// Owner and mode options of a mount.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ownership {
    /// `uid=`: the owner of all files. Defaults to the origin's value, then to `mount_uid`.
    pub uid: Option<u32>,
    /// `gid=`: the group of all files. Defaults to `fs_group`, the origin's value or `mount_gid`,
    /// in that order.
    pub gid: Option<u32>,
    /// `fs_group=`: the group of all files, which also gets the owner's permissions.
    pub fs_group: Option<u32>,
    /// `file_mode=`: the permission bits of files. Defaults to the origin's value, then to 0644.
    pub file_mode: Option<u32>,
    /// `dir_mode=`: the permission bits of directories. Defaults to the origin's value, then
    /// to 0755.
    pub dir_mode: Option<u32>,
    /// `umask=`: the bits to clear in every mode.
    pub umask: u32,
    /// The user who created the mount.
    pub mount_uid: u32,
    /// The group of the user who created the mount.
    pub mount_gid: u32,
}

impl Ownership {
    /// Returns whether no option overrides the origin's owners and modes.
    pub fn has_no_overrides(&self) -> bool {
        *self == Ownership { mount_uid: self.mount_uid, mount_gid: self.mount_gid, ..Ownership::default() }
    }

    /// Returns the owner to report for `attr`.
    pub fn uid(&self, attr: &Attr) -> u32 {
        self.uid.or(attr.uid).unwrap_or(self.mount_uid)
    }

    /// Returns the group to report for `attr`.
    pub fn gid(&self, attr: &Attr) -> u32 {
        self.gid.or(self.fs_group).or(attr.gid).unwrap_or(self.mount_gid)
    }

    /// Returns the permission bits to report for `attr`, without the type bits.
    pub fn permissions(&self, attr: &Attr) -> u32 {
        let bits = match attr.kind {
            FileKind::Directory => self.dir_mode.or(attr.mode).unwrap_or(0o755),
            FileKind::Symlink => attr.mode.unwrap_or(0o777),
            _ => self.file_mode.or(attr.mode).unwrap_or(0o644),
        };
        let bits = bits & 0o7777 & !self.umask;
        if self.fs_group.is_some() { bits | (bits & 0o700) >> 3 } else { bits }
    }
}

/// Returns the `st_mode` type bits for `kind`.
pub(crate) fn type_bits(kind: FileKind) -> u32 {
    match kind {
        FileKind::File => libc::S_IFREG,
        FileKind::Directory => libc::S_IFDIR,
        FileKind::Symlink => libc::S_IFLNK,
        FileKind::Fifo => libc::S_IFIFO,
        FileKind::Socket => libc::S_IFSOCK,
        FileKind::CharDevice => libc::S_IFCHR,
        FileKind::BlockDevice => libc::S_IFBLK,
    }
}

/// Returns `st_blocks` in 512-byte units. Uses the file size if the origin does not report the
/// allocated space.
pub(crate) fn blocks(attr: &Attr) -> u64 {
    attr.used.unwrap_or(attr.size).div_ceil(512)
}

/// Returns `st_nlink`. A directory of a bucket has 1, which stands for "unknown". With 2, `find`
/// and Perl would conclude that it has no subdirectories.
pub(crate) fn links(attr: &Attr, source: &DataSource) -> u32 {
    if attr.kind == FileKind::Directory && !source.counts_subdirectories() { attr.nlink.min(1) } else { attr.nlink }
}

/// Returns `st_blksize`, which Python and C take as the size of their buffers.
///
/// A program that takes one line from a large file reads a whole buffer, so that must be small. A
/// new file is empty when it is opened, so its writer still gets a large one.
pub(crate) fn preferred_io_bytes(attr: &Attr) -> u32 {
    if attr.size > u64::from(IO_BYTES) { SAMPLE_BYTES } else { IO_BYTES }
}

#[cfg(test)]
mod tests {
    use super::*;
    use efc_common::node::Time;

    #[test]
    fn options_win_over_the_origin_and_the_origin_over_defaults() {
        let own = Ownership {
            uid: None,
            gid: Some(7),
            fs_group: None,
            file_mode: None,
            dir_mode: Some(0o700),
            umask: 0o022,
            mount_uid: 1000,
            mount_gid: 1000,
        };
        let object = Attr::object(1, Time::default());
        assert_eq!((own.uid(&object), own.gid(&object), own.permissions(&object)), (1000, 7, 0o644));
        let nas = Attr { uid: Some(5), gid: Some(6), mode: Some(0o777), ..object };
        assert_eq!((own.uid(&nas), own.gid(&nas), own.permissions(&nas)), (5, 7, 0o755));
        assert_eq!(own.permissions(&Attr::prefix(Time::default())), 0o700);
        let own = Ownership { gid: None, fs_group: Some(8), ..own };
        let script = Attr { mode: Some(0o744), ..nas };
        assert_eq!((own.gid(&script), own.permissions(&script)), (8, 0o774));
    }
}
