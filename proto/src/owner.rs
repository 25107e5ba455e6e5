//! Ties sessions, jobs and replica sets to the process that has made them.
//!
//! A certificate cannot do that, because all mounts of a node or a cluster may share one. Each
//! process therefore chooses a random *owner key*, and a mount passes it on to its successor.
//! Masters and workers keep only its hash.

use efc_common::id::ContentId;
use efc_common::{Error, Kind, Result};

/// The gRPC metadata that carries the key in every call to a master.
pub const KEY_HEADER: &str = "efc-owner-key";

/// Returns the public name of whoever has `key`, as 32 hexadecimal digits.
///
/// # Errors
/// Returns [`Kind::PermissionDenied`] if the key is empty.
pub fn owner_of(key: &[u8]) -> Result<String> {
    if key.is_empty() {
        return Err(Error::new(Kind::PermissionDenied, "the request has no owner key; upgrade EFC where it was sent"));
    }
    Ok(ContentId::of(&[KEY_HEADER.as_bytes(), key]).to_string())
}
