//! Maps error kinds to the errno values that applications see. This is the only such mapping.

use crate::kernel::Errno;
use efc_common::{Error, Kind};
use efc_vfs::LockRefusal;

pub(super) fn errno_of(e: Error) -> Errno {
    Errno(errno(e.kind()))
}

/// Returns the errno for an error kind.
pub(crate) fn errno(kind: Kind) -> i32 {
    match kind {
        Kind::NotFound => libc::ENOENT,
        Kind::AlreadyExists => libc::EEXIST,
        Kind::NotADirectory => libc::ENOTDIR,
        Kind::IsADirectory => libc::EISDIR,
        // The origin rejected the mount's credentials. The application sees a permission error.
        Kind::PermissionDenied => libc::EACCES,
        Kind::Stale => libc::ESTALE,
        Kind::Invalid => libc::EINVAL,
        Kind::Unsupported => libc::EOPNOTSUPP,
        // Applications handle EIO, but few expect ETIMEDOUT from read(2).
        Kind::Timeout | Kind::Unavailable | Kind::Exhausted | Kind::NotLeader | Kind::Corrupt | Kind::Io => libc::EIO,
        Kind::Cancelled => libc::EINTR,
        Kind::NoSpace => libc::ENOSPC,
        Kind::NoData => libc::ENODATA,
        Kind::NameTooLong => libc::ENAMETOOLONG,
        Kind::Busy => libc::EBUSY,
        Kind::NotEmpty => libc::ENOTEMPTY,
        Kind::NotPermitted => libc::EPERM,
        Kind::TooLarge => libc::EFBIG,
        Kind::TooManyLinks => libc::EMLINK,
        Kind::CrossDevice => libc::EXDEV,
        Kind::NoQuota => libc::EDQUOT,
        // Another writer changed the file first, so this mount's data is not stored under the
        // file's name. Nothing was overwritten.
        Kind::Conflict => libc::ESTALE,
        Kind::Deadlock => libc::EDEADLK,
        // The mount was disconnected for longer than its lease lasted.
        Kind::Fenced => libc::EIO,
        Kind::OutOfRange => libc::ERANGE,
        Kind::ValueTooLarge => libc::E2BIG,
        // `Kind` is non-exhaustive. Any kind that is not listed above becomes an I/O error.
        _ => libc::EIO,
    }
}

/// Returns the errno for a refused lock.
pub(super) fn lock_errno(why: LockRefusal) -> Errno {
    Errno(match why {
        LockRefusal::Held => libc::EAGAIN,
        LockRefusal::Deadlock => libc::EDEADLK,
        LockRefusal::Interrupted => libc::EINTR,
        LockRefusal::Unavailable => libc::ENOLCK,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_never_map_to_success_or_enoent() {
        let kinds = [
            Kind::PermissionDenied,
            Kind::Stale,
            Kind::Timeout,
            Kind::Unavailable,
            Kind::Exhausted,
            Kind::Corrupt,
            Kind::Io,
            Kind::Cancelled,
        ];
        for k in kinds {
            assert!(errno(k) > 0 && errno(k) != libc::ENOENT, "{k:?}");
        }
        assert_eq!((errno(Kind::NotFound), errno(Kind::Stale)), (libc::ENOENT, libc::ESTALE));
    }
}
