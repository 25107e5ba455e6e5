//! Maps NFS status codes to EFC errors. Version 4 (RFC 8881 section 15) keeps the numbers of
//! version 3 (RFC 1813 section 2.6).

use crate::tree::unsent;
use efc_common::{Error, Kind, Result, Retry};

/// Returns the name, error kind and retry policy for a status other than OK.
fn meaning(status: u32) -> (&'static str, Kind, Retry) {
    use Retry::{Later, Never};
    match status {
        1 => ("PERM", Kind::NotPermitted, Never),
        2 => ("NOENT", Kind::NotFound, Never),
        5 => ("IO", Kind::Io, Never),
        6 => ("NXIO", Kind::Io, Never),
        13 => ("ACCES", Kind::PermissionDenied, Never),
        17 => ("EXIST", Kind::AlreadyExists, Never),
        18 => ("XDEV", Kind::CrossDevice, Never),
        19 => ("NODEV", Kind::Io, Never),
        20 => ("NOTDIR", Kind::NotADirectory, Never),
        21 => ("ISDIR", Kind::IsADirectory, Never),
        22 => ("INVAL", Kind::Invalid, Never),
        27 => ("FBIG", Kind::TooLarge, Never),
        28 => ("NOSPC", Kind::NoSpace, Never),
        30 => ("ROFS", Kind::PermissionDenied, Never),
        31 => ("MLINK", Kind::TooManyLinks, Never),
        63 => ("NAMETOOLONG", Kind::NameTooLong, Never),
        66 => ("NOTEMPTY", Kind::NotEmpty, Never),
        69 => ("DQUOT", Kind::NoQuota, Never),
        // The handle's file no longer exists. The caller must look up the name again.
        70 => ("STALE", Kind::Stale, Never),
        71 => ("REMOTE", Kind::Unsupported, Never),
        10001 => ("BADHANDLE", Kind::Stale, Never),
        10002 => ("NOT_SYNC", Kind::Stale, Never),
        // A directory change invalidated the cookie. The caller must restart the listing.
        10003 => ("BAD_COOKIE", Kind::Stale, Never),
        10004 => ("NOTSUPP", Kind::Unsupported, Never),
        10005 => ("TOOSMALL", Kind::Io, Never),
        10006 => ("SERVERFAULT", Kind::Io, Never),
        10007 => ("BADTYPE", Kind::Invalid, Never),
        // The server is fetching the data from slow storage, or recalling a delegation.
        10008 => ("JUKEBOX", Kind::Unavailable, Later),
        10012 => ("LOCKED", Kind::PermissionDenied, Never),
        // The server has restarted, and waits for other clients to reclaim their locks.
        10013 => ("GRACE", Kind::Unavailable, Later),
        10014 => ("FHEXPIRED", Kind::Stale, Never),
        10015 => ("SHARE_DENIED", Kind::PermissionDenied, Never),
        10016 => ("WRONGSEC: the export demands Kerberos or TLS; allow sec=sys", Kind::PermissionDenied, Never),
        10019 => ("MOVED: EFC follows no referrals; mount the other server", Kind::Unsupported, Never),
        10022 => ("STALE_CLIENTID", Kind::Unavailable, Later),
        // The verifier of a listing's cookie is outdated.
        10027 => ("NOT_SAME", Kind::Stale, Never),
        10029 => ("SYMLINK", Kind::NotADirectory, Never),
        10032 => ("ATTRNOTSUPP", Kind::Unsupported, Never),
        10039 => ("BADOWNER: the server does not know the user or group; check -o nfs_domain", Kind::Io, Never),
        10040 => ("BADCHAR", Kind::Invalid, Never),
        10041 => ("BADNAME", Kind::Invalid, Never),
        10046 => ("FILE_OPEN", Kind::Busy, Never),
        10083 => ("WRONG_TYPE", Kind::Invalid, Never),
        10095 => ("NOXATTR", Kind::NoData, Never),
        10096 => ("XATTR2BIG", Kind::ValueTooLarge, Never),
        _ => ("UNKNOWN", Kind::Io, Never),
    }
}

/// Checks the status of `operation` in the major version `version`.
///
/// # Errors
/// Returns the corresponding error for any status other than OK.
pub(super) fn check(status: u32, version: u32, operation: impl std::fmt::Debug) -> Result<()> {
    match status {
        0 => Ok(()),
        status => {
            let (name, kind, retry) = meaning(status);
            let text = format!("{}: NFS{version}ERR_{name}", format!("{operation:?}").to_uppercase());
            let e = Error::new(kind, text).with_retry(retry).with("status", status);
            // A retryable status means that the server has not executed the call.
            Err(if retry == Retry::Later { unsent(e) } else { e })
        }
    }
}

/// Checks the server's own status, because a bad cookie has the kind `Stale` too.
pub(super) fn is_noent_or_stale(e: &Error) -> bool {
    matches!(e.context("status"), Some("2" | "70"))
}

/// Returns whether a listing must start again.
pub(super) fn is_bad_cookie(e: &Error) -> bool {
    matches!(e.context("status"), Some("10003" | "10027"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_map_to_error_kinds_and_keep_their_number() {
        let of = |n: u32| check(n, 3, "READ").map_err(|e| (e.kind(), e.retry()));
        assert_eq!(of(0), Ok(()));
        assert_eq!(of(10008), Err((Kind::Unavailable, Retry::Later)));
        assert_eq!(of(70), Err((Kind::Stale, Retry::Never)));
        // EPERM and EACCES map to different kinds.
        assert_eq!([of(1), of(13)].map(|e| e.map_err(|e| e.0)), [Err(Kind::NotPermitted), Err(Kind::PermissionDenied)]);
        let e = check(2313, 3, "READ").expect_err("unknown");
        assert_eq!((e.kind(), e.context("status")), (Kind::Io, Some("2313")));
    }
}
