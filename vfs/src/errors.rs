//! Gives [`Kind::NotFound`] and [`Kind::Stale`] the meaning that they have for a caller.

use efc_common::{Error, Kind, Result};

pub(crate) fn absent_is_none<T>(found: Result<T>) -> Result<Option<T>> {
    match found {
        Err(e) if e.is(Kind::NotFound) => Ok(None),
        other => other.map(Some),
    }
}

/// Maps `NotFound` to `Stale`, because the file did exist when it was looked up.
pub(crate) fn gone_is_stale(e: Error) -> Error {
    if e.is(Kind::NotFound) { Error::new(Kind::Stale, "file is gone from the origin").caused_by(e) } else { e }
}

/// Returns whether `e` means that the origin no longer has a file or its version.
pub(crate) fn is_gone(e: &Error) -> bool {
    matches!(e.kind(), Kind::NotFound | Kind::Stale)
}

pub(crate) fn unless_gone<T>(found: Result<T>) -> Result<Option<T>> {
    found.map(Some).or_else(|e| if is_gone(&e) { Ok(None) } else { Err(e) })
}

pub(crate) fn gone<T>() -> Result<T> {
    Err(Error::new(Kind::Stale, "the file was removed or replaced while it was open"))
}
