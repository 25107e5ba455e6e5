//! Hints, which notify a mount that another client has changed something at the origin (the backing
//! storage).
//!
//! Object stores and other mounts send hints. A hint only makes a mount revalidate its cache
//! sooner or ask the origin about a rename, so a wrong hint costs time but never correctness.

use crate::id::SourceId;
use bytes::Bytes;
use std::time::Duration;

/// How long the leader holds a tenant's poll for changes.
pub const CHANGES_POLL: Duration = Duration::from_secs(10);
/// The maximum number of keys in one hint.
pub const HINT_KEYS_MAX: usize = 1000;

/// A directory that a mount has renamed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renamed {
    /// The source that contains the directory.
    pub source: SourceId,
    /// The random id of the mount that renamed the directory.
    pub by: u64,
    /// The directory's old locator (its key, file handle or path at the origin).
    pub from: Bytes,
    /// The directory's new locator.
    pub to: Bytes,
    /// The locator of the new parent directory.
    pub dir: Bytes,
    /// The directory's name in its new parent.
    pub name: Bytes,
}

/// A notice that objects in a bucket have changed, or that a directory was renamed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Hint {
    /// The bucket that contains the changed objects.
    pub bucket: String,
    /// The keys of the changed objects, at most [`HINT_KEYS_MAX`].
    pub keys: Vec<Bytes>,
    /// The renamed directory.
    pub renamed: Option<Renamed>,
}
