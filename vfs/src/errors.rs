//! Gives [`Kind::NotFound`] the meaning that it has for a caller.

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
